//! Tests of the API through its sockets, on a real node with a fake engine.

mod readers;

use crate::served::Served;
use client::remote::{Trust, connect_tls};
use client::view::{ApiTokenAsk, ResolveImage, StackDefinition, TokenAsk};
use client::{Client, Request as _, request};
use http_body_util::Full;
use p2p::mesh::Intent;
use std::sync::Arc;
use std::time::Duration;
use testnode::idle::Idle;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

struct Bench {
    client: Client,
    process: node::Process,
    runtime: tokio::runtime::Runtime,
    _folder: tempfile::TempDir,
}

impl Bench {
    fn start() -> Self {
        Self::start_as("n1", Intent::ResumeOrCreate)
    }

    fn add_worker(&self) -> Self {
        let body = TokenAsk { role: p2p::membership::Role::Worker, ..TokenAsk::default() };
        Self::start_as("n2", Intent::Join(self.client.call(&request::TokenCreate { body }).unwrap().token))
    }

    fn start_as(name: &str, intent: Intent) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let address = "127.0.0.1:0".to_owned();
        let mesh = p2p::mesh::Config {
            dir: folder.path().join("mesh"),
            name: name.to_owned(),
            intent,
            listen: vec![address.clone()],
            level: service::Level::OWN.0,
            ..Default::default()
        };
        let socket = folder.path().join("socket");
        let client = Client::new(socket.clone());
        let options = cluster::Options {
            mesh,
            socket,
            capacity: None,
            generic_resources: [].into(),
            acme: None,
            range: None,
            is_lan_trusted: false,
            gelf: None,
            consul_url: None,
            consul_dns: None,
        };
        let listen = crate::ApiListen { address, folder: folder.path().join("api"), names: Vec::new() };
        let journal = Arc::new(base::journal::Journal::new(base::Clock::start()));
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let process = runtime.block_on(async {
            let listeners = crate::Listeners::bind(&options.socket, name, Some(listen)).unwrap();
            let engine = Arc::new(Idle::default());
            let mut process = node::Process::start(options, listeners.tls_endpoint(), engine, journal).await.unwrap();
            let node::Features { shared, operations, storage, replicas, monitoring, teams, .. } =
                process.features().clone();
            let node = crate::Node { shared, operations, storage, replicas, monitoring, teams };
            listeners.serve(node, Vec::new(), process.tasks_mut()).await.unwrap();
            process
        });
        Self { client, process, runtime, _folder: folder }
    }
}

#[test]
fn a_node_has_an_operation_for_every_served_endpoint() {
    let bench = Bench::start();
    for Served { endpoint, .. } in Served::all() {
        assert!(bench.process.features().operations.contains(endpoint), "no feature adds {}", endpoint.name);
    }
}

/// The form for a single host would answer too, but without the checks that concern the mesh.
#[test]
fn a_node_runs_its_own_form_of_an_operation_that_has_two() {
    fn endpoint_of<R: client::Request>() -> &'static client::endpoint::Endpoint {
        R::ENDPOINT
    }

    let bench = Bench::start();
    let mut endpoints = vec![endpoint_of::<request::ProjectLimitsSet>()];
    endpoints.extend(client::repository_endpoints!(endpoint_of));
    endpoints.extend(client::volume_endpoints!(endpoint_of));
    endpoints.extend(client::project_endpoints!(endpoint_of));
    for endpoint in endpoints {
        assert!(!bench.process.features().operations.runs_on_fleet(endpoint), "{}", endpoint.name);
    }
}

#[test]
fn a_creation_answers_201_unless_it_is_a_dry_run() {
    let bench = Bench::start();
    for (dry_run, status) in [(true, 200), (false, 201), (false, 409)] {
        let create =
            request::ServiceCreate { dry_run, resolve: Some(false), body: service::ServiceSpec::new("web", "a:1") };
        let response = serve::blocking::send(bench.client.connect().unwrap(), create.to_http().unwrap(), None);
        assert_eq!(response.unwrap().status(), status);
    }
}

#[test]
fn a_watch_resumes_from_the_last_event_id() {
    let bench = Bench::start();
    let mut last_id = String::new();
    for key in ["a", "b/c d"] {
        let watch = request::KvList { prefix: None, watch: true };
        bench
            .client
            .call(&request::KvPut { key: key.to_owned(), over: None, body: client::Binary(Vec::new()) })
            .unwrap();
        let mut events = bench.client.events(&watch, &last_id).unwrap();
        let row = events.find(|event| event.kind == "row").unwrap();
        assert_eq!(serde_json::from_str::<client::view::KvView>(&row.data).unwrap().key, key);
        if last_id.is_empty() {
            assert_eq!(events.next().unwrap().kind, "synced");
        }
        last_id = events.last_id;
    }
}

#[test]
fn a_connection_is_upgraded_over_tls_too() {
    let bench = Bench::start();
    let body = ApiTokenAsk { role: access::Role::Operator, ttl_ms: None };
    let token = bench.client.call(&request::ApiTokenCreate { body }).unwrap().token;
    let api = bench.client.call(&request::Status).unwrap().api.unwrap();
    let port = api.url.rsplit(':').next().unwrap().parse().unwrap();
    let trust = Trust::Ca(std::fs::read_to_string(api.certificate).unwrap());
    let mut request = request::VolumeContent { node: "self".to_owned(), volume: None }.to_http().unwrap();
    request.headers_mut().insert("authorization", format!("Bearer {token}").parse().unwrap());
    bench.runtime.block_on(async {
        let stream = connect_tls("localhost", port, &trust).await.unwrap();
        let response = serve::client::send(stream, request.map(Full::from)).await.unwrap();
        assert_eq!(response.status(), 101);
        let mut stream = hyper_util::rt::TokioIo::new(hyper::upgrade::on(response).await.unwrap());
        stream.write_u8(7).await.unwrap();
        stream.flush().await.unwrap();
        let echo = tokio::time::timeout(Duration::from_secs(20), stream.read_u8()).await.expect("in time");
        assert_eq!(echo.unwrap(), 7);
    });
}

#[test]
fn a_worker_refuses_requests_for_which_it_lacks_the_rows() {
    let member = Bench::start();
    let remove = request::StackRemove { name: "shop".to_owned(), dry_run: true, progress: false };
    let worker = member.add_worker();
    let refusal = "this node is a worker; ask a member";
    assert_eq!(worker.client.call(&request::ServiceList).unwrap_err().to_string(), refusal);
    assert_eq!(worker.client.call(&remove).unwrap_err().to_string(), refusal);
    let remove = request::StackRemove { progress: true, ..remove };
    assert_eq!(worker.client.call_with_progress(&remove, drop).unwrap_err().to_string(), refusal);
}

#[test]
fn a_deploy_reports_each_step_and_takes_none_if_one_is_refused() {
    let bench = Bench::start();
    let spec = |name| service::ServiceSpec::new(name, "a:1");
    bench.client.call(&request::ServiceCreate { dry_run: false, resolve: Some(false), body: spec("taken") }).unwrap();
    let deploy = |names: &[&'static str]| {
        let services = names.iter().copied().map(spec).collect();
        let body = StackDefinition {
            services,
            networks: Vec::new(),
            files: Vec::new(),
            resolve_image: ResolveImage::Never,
            quota: None,
            depends_on: Default::default(),
            on_failure: service::stack::OnFailure::Stop,
            commit: None,
        };
        let request =
            request::StackDeploy { name: "shop".to_owned(), prune: false, dry_run: false, progress: true, body };
        let mut reported = Vec::new();
        let result = bench.client.call_with_progress(&request, |part| reported.extend(part.steps));
        (reported.iter().map(ToString::to_string).collect::<Vec<_>>(), result)
    };
    let (reported, result) = deploy(&["app"]);
    assert_eq!((reported, result.unwrap().steps.len()), (vec!["create    app".to_owned()], 1));
    let (reported, result) = deploy(&["app", "db", "taken"]);
    assert_eq!((reported.len(), result.unwrap_err().status()), (0, Some(409)));
    assert_eq!(deploy(&["app", "db"]).0, ["unchanged app", "create    db"]);
}

#[test]
fn a_join_token_with_the_role_reader_is_refused_with_the_alternatives() {
    let error = serde_json::from_str::<TokenAsk>(r#"{"role": "reader"}"#).unwrap_err().to_string();
    assert!(error.contains("`worker`") && error.contains("/v1/api-tokens"), "{error}");
    let ask: TokenAsk = serde_json::from_str(r#"{"role": "worker"}"#).unwrap();
    assert_eq!(ask.role, p2p::membership::Role::Worker);
}

#[test]
fn the_node_exits_with_the_name_of_a_failed_api_task() {
    for name in ["API", "API over TLS", "API for members"] {
        let mut bench = Bench::start();
        bench.process.tasks_mut().abort(name);
        let deadline = async { tokio::time::sleep(Duration::from_secs(20)).await };
        let outcome = bench.runtime.block_on(bench.process.run(deadline, |_, _| {}));
        assert!(matches!(&outcome, Err(node::NodeError::Task(exit)) if exit.task == name), "{name}: {outcome:?}");
    }
}
