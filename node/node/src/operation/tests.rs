//! API tests against a real single-node mesh and scheduler, with a fake engine that runs no
//! containers.

use super::*;
use crate::cluster::{facts, tables, writer};
use crate::host::idle::Idle;
use crate::host::traits::Engine;
use crate::{Driver, Input};
use p2p::supervisor::Supervisor;
use p2p::table::{Body as RowBody, Key, Table};
use scheduler::core::{Config, Core};
use service::{Mode, NodeFacts, Port, ServiceRow, ServiceSpec};
use std::sync::atomic::AtomicUsize;
use std::time::Duration;
use tokio::sync::{Notify, mpsc};

struct Bench {
    context: Arc<Context>,
    /// Number of events that API handlers sent directly to the scheduler instead of writing to the
    /// replicated table. Expected to stay zero.
    pushed: Arc<AtomicUsize>,
    folder: tempfile::TempDir,
    _tasks: Supervisor,
}

impl Bench {
    async fn start() -> Self {
        Self::start_at(Clock::start()).await
    }

    async fn start_at(clock: Clock) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let config = p2p::mesh::Config {
            dir: folder.path().join("mesh"),
            name: "n1".to_owned(),
            listen: vec!["127.0.0.1:0".to_owned()],
            ..p2p::mesh::Config::default()
        };
        let mesh = Mesh::start(config).await.unwrap();
        let me = mesh.id().to_string();
        let (inputs, receiver) = mpsc::channel(1_024);
        let mut tasks = Supervisor::default();
        let handle = Handle { inputs, tasks: tasks.spawner() };
        let journal = Arc::new(Journal::new(clock));
        let facts = NodeFacts { v: 1, name: "n1".to_owned(), ..NodeFacts::default() };
        let port: Arc<dyn Engine> = Arc::new(Idle::default());
        let secrets = crate::secrets::Secrets::start(&mesh, folder.path()).await.unwrap();
        let worker = Worker::new(me.clone(), facts.clone(), port, handle.clone(), mesh.clone(), secrets);
        let volumes = Volumes {
            mesh: mesh.clone(),
            port: worker.port(),
            copies: Arc::default(),
            fetches: worker.fetches(),
            tasks: tasks.spawner(),
        };
        let driver = Driver {
            core: Core::new(Config { me: me.clone(), seed: 1 }, clock.now()),
            clock,
            me: me.clone(),
            handle: handle.clone(),
            writer: writer::Writer::start(mesh.clone(), &mut tasks),
            mesh: mesh.clone(),
            worker: worker.clone(),
            calls: std::collections::HashMap::new(),
            call_serial: 0,
            changed: Arc::new(Notify::new()),
            edge: Edge::new(None),
            ready: tokio::sync::watch::channel(false).0,
            settled: false,
        };
        tokio::spawn(driver.run(receiver));
        tokio::spawn(tables::follow(mesh.clone(), handle.clone()));
        tokio::spawn(worker.clone().watch());
        facts::announce(&mesh, &handle, &me, &facts).await.unwrap();
        let (outer, mut asked) = mpsc::channel(1_024);
        let pushed = Arc::new(AtomicUsize::new(0));
        let counted = Arc::clone(&pushed);
        tokio::spawn(async move {
            while let Some(input) = asked.recv().await {
                counted.fetch_add(usize::from(matches!(input, Input::Event(_))), Ordering::Relaxed);
                let _ = handle.inputs.send(input).await;
            }
        });
        let (ended, _) = oneshot::channel();
        let handle = Handle { inputs: outer, tasks: tasks.spawner() };
        let socket = folder.path().join("socket");
        let certificates = Certificates::start(&mesh, worker.secrets().clone(), clock, None).await.unwrap();
        let process = NodeProcess::new(mesh.clone(), handle.clone(), Edge::new(None), None);
        let context = Context::new(
            mesh,
            handle,
            worker,
            certificates,
            journal,
            Pushes::new(),
            volumes,
            Edge::new(None),
            Fleet::new(None, Some(process)),
            clock,
            ended,
            socket,
            None,
        );
        Self { context, pushed, folder, _tasks: tasks }
    }

    fn call(&self, path: &[(&'static str, &str)], body: &impl Serialize) -> Call {
        Call {
            path: path.iter().map(|(part, value)| (*part, (*value).to_owned())).collect(),
            query: BTreeMap::from([("resolve".to_owned(), "0".to_owned())]),
            body: serde_json::to_vec(body).unwrap(),
            last_event_id: None,
            actor: Actor { who: "me".to_owned(), from: "here".to_owned() },
        }
    }

    async fn shown(&self, name: &str) -> Option<ServiceRow> {
        let name = name.to_owned();
        self.context.handle.query(move |core, _| core.service(&name).map(|(row, _)| row.clone())).await.unwrap()
    }

    async fn eventually(&self, what: impl AsyncFn() -> bool) {
        let wait = async {
            while !what().await {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(20), wait).await.expect("the condition holds within 20 s");
    }
}

fn spec(image: &str, replicas: u32) -> ServiceSpec {
    let mut spec = ServiceSpec::new("web", image);
    spec.mode = Mode::Replicated { replicas };
    spec
}

#[tokio::test]
async fn api_writes_reach_the_scheduler_only_through_the_table() {
    let bench = Bench::start().await;
    services::create(&bench.context, &bench.call(&[], &spec("a:1", 1))).await.unwrap();
    assert_eq!(bench.shown("web").await.unwrap().generation, 1, "the answer shows what was written");
    services::update(&bench.context, &bench.call(&[("name", "web")], &spec("a:2", 1))).await.unwrap();
    assert_eq!(bench.shown("web").await.unwrap().generation, 2);
    let patch = bench.call(&[("node", "n1")], &serde_json::json!({"availability": "drain"}));
    bench.eventually(async || nodes::find(&bench.context, "n1").await.is_ok()).await;
    nodes::patch(&bench.context, &patch).await.unwrap();
    let node = nodes::find(&bench.context, "n1").await.unwrap();
    assert_eq!(node.availability, service::Availability::Drain);
    services::remove(&bench.context, &bench.call(&[("name", "web")], &())).await.unwrap();
    assert_eq!(bench.shown("web").await, None);
    assert_eq!(bench.pushed.load(Ordering::Relaxed), 0, "a row pushed in late would undo a newer one");
}

#[tokio::test]
async fn rollback_after_scaling_restores_the_previous_template() {
    let bench = Bench::start().await;
    let web = [("name", "web")];
    services::create(&bench.context, &bench.call(&[], &spec("a:1", 0))).await.unwrap();
    services::update(&bench.context, &bench.call(&web, &spec("a:2", 1))).await.unwrap();
    services::update(&bench.context, &bench.call(&web, &spec("a:2", 3))).await.unwrap();
    services::rollback(&bench.context, &bench.call(&web, &())).await.unwrap();
    let row = bench.shown("web").await.unwrap();
    assert_eq!((row.spec.template.container.image.as_str(), row.spec.mode), ("a:1", Mode::Replicated { replicas: 3 }));
}

#[tokio::test]
async fn update_rejects_a_field_that_services_do_not_support() {
    let bench = Bench::start().await;
    let mut web = spec("a:1", 1);
    services::create(&bench.context, &bench.call(&[], &web)).await.unwrap();
    web.template.container.privileged = true;
    assert!(services::update(&bench.context, &bench.call(&[("name", "web")], &web)).await.is_err());
}

#[tokio::test]
async fn dry_run_of_giving_up_a_volume_is_not_journaled() {
    use tracing::instrument::WithSubscriber as _;
    use tracing_subscriber::layer::SubscriberExt as _;

    let bench = Bench::start().await;
    // Record the volume as stored on a node outside the mesh, so that the volume counts as
    // unavailable.
    let home = serde_json::json!({"v": 1, "volume": "data", "slot": 0, "node": "0123456789abcdef", "since_ms": 0});
    bench.context.mesh.put(Key::global(Table::VOLUME_HOME, "data/0"), RowBody::json(&home).unwrap()).await.unwrap();
    let mut web = spec("a:1", 1);
    let mount = r#"{"kind": "volume", "source": "data", "target": "/data"}"#;
    web.template.container.mounts.push(serde_json::from_str(mount).unwrap());
    services::create(&bench.context, &bench.call(&[], &web)).await.unwrap();
    let mut call = bench.call(&[("name", "web")], &());
    call.query.insert("dry_run".to_owned(), "1".to_owned());
    bench.eventually(async || homes::give_up(&bench.context, &call).await.is_ok()).await;
    let log = tracing_subscriber::registry().with(bench.context.journal.layer());
    homes::give_up(&bench.context, &call).with_subscriber(log).await.unwrap();
    assert_eq!(bench.context.journal.next(), 1, "the journal must stay empty");
}

#[tokio::test]
async fn a_service_whose_row_is_not_understood_can_be_removed() {
    let bench = Bench::start().await;
    let row = serde_json::json!({
        "v": 2, "id": "x", "generation": 1, "spec": spec("a:1", 1), "created_ms": 0, "updated_ms": 0
    });
    let key = Key::global(Table::SERVICE, "web");
    bench.context.mesh.put(key.clone(), RowBody::json(&row).unwrap()).await.unwrap();
    services::remove(&bench.context, &bench.call(&[("name", "web")], &())).await.unwrap();
    assert_eq!(bench.context.mesh.get(key).await.unwrap(), None);
}

#[tokio::test]
async fn only_one_of_two_concurrent_services_gets_a_port() {
    let bench = Bench::start().await;
    let request = |name: &str| {
        let mut spec = ServiceSpec::new(name, "a:1");
        spec.ports = vec![Port::new(8080, 80)];
        bench.call(&[], &spec)
    };
    let (first, second) = (request("one"), request("two"));
    let made = futures::join!(services::create(&bench.context, &first), services::create(&bench.context, &second));
    assert_eq!(usize::from(made.0.is_ok()) + usize::from(made.1.is_ok()), 1);
}

#[tokio::test]
async fn tokens_expire_by_the_system_clock_and_revocation_ends_watches() {
    // Simulate a system clock that was two hours slow at startup and has since been corrected.
    let late = Clock { base_ms: Clock::start().base_ms - 7_200_000, ..Clock::start() };
    let bench = Bench::start_at(late).await;
    let hour = serde_json::json!({"role": "operator", "ttl_ms": 3_600_000});
    let made = keys::create(&bench.context, &bench.call(&[], &hour)).await.unwrap();
    let made = made.into_body().collect().await.unwrap().to_bytes();
    let text = serde_json::from_slice::<serde_json::Value>(&made).unwrap()["token"].as_str().unwrap().to_owned();
    let headers =
        hyper::HeaderMap::from_iter([(hyper::header::AUTHORIZATION, format!("Bearer {text}").parse().unwrap())]);
    let (id, _) = keys::caller(&bench.context, keys::bearer(&headers)).await.unwrap();
    let row = bench.context.mesh.get(Key::global(Table::API_TOKEN, &id)).await.unwrap().unwrap();
    let row: serde_json::Value = row.body.parse().unwrap();
    assert!(row["expires_ms"].as_u64().unwrap() > Clock::start().unix_ms() + 3_000_000, "an hour from now, everywhere");
    assert!(keys::stands(&bench.context, &keys::actor(&id)).await);
    assert!(keys::stands(&bench.context, "uid 0").await);
    keys::revoke(&bench.context, &bench.call(&[("id", &id)], &())).await.unwrap();
    assert!(!keys::stands(&bench.context, &keys::actor(&id)).await);
}

#[tokio::test]
async fn api_token_cannot_grant_a_higher_role_than_its_node() {
    let bench = Bench::start().await;
    let ask = async |role: &str, who: &str| {
        let mut call = bench.call(&[], &serde_json::json!({"role": role}));
        call.actor.who = who.to_owned();
        mesh::token_create(&bench.context, &call).await.map(|_| ()).map_err(|problem| problem.response("1").status())
    };
    // Create two API tokens: one issued by a node that has left the mesh, and one issued by this
    // node (role: operator).
    let row = serde_json::json!({
        "v": 1, "role": "operator", "expires_ms": 0, "verifier": "", "created_ms": 1, "issuer": "uid 0",
        "node": "00000000000000aa",
    });
    bench.context.mesh.put(Key::global(Table::API_TOKEN, "of-a-member"), RowBody::json(&row).unwrap()).await.unwrap();
    let _ = keys::create(&bench.context, &bench.call(&[], &serde_json::json!({"role": "operator"}))).await.unwrap();
    let keys = bench.context.mesh.rows(Table::API_TOKEN).await.unwrap();
    let own = keys.iter().find(|row| row.key.id != "of-a-member").unwrap().key.id.clone();
    assert_eq!(ask("operator", &keys::actor("of-a-member")).await, Err(hyper::StatusCode::FORBIDDEN));
    assert_eq!(ask("member", &keys::actor("of-a-member")).await, Ok(()));
    assert_eq!(ask("operator", &keys::actor(&own)).await, Ok(()));
    assert_eq!(ask("operator", "uid 0").await, Ok(()));
}

#[tokio::test]
async fn table_watch_resumes_from_the_last_event_id() {
    let bench = Bench::start().await;
    let put =
        async |key: &str| drop(bench.context.mesh.put(Key::global(Table::KV, key), RowBody(vec![b'1'])).await.unwrap());
    put("a").await;
    put("b").await;
    // Watches the key-value store until the `synced` event. Returns each event as "TYPE KEY", and
    // the id of the last event.
    let watch = async |last: Option<String>| {
        let mut call = bench.call(&[], &());
        call.query = BTreeMap::from([("watch".to_owned(), "1".to_owned())]);
        call.last_event_id = last;
        let mut body = kv::list(&bench.context, &call).await.unwrap().into_body();
        let mut text = String::new();
        while !text.contains("event: synced") {
            let frame = tokio::time::timeout(Duration::from_secs(20), body.frame()).await.expect("in time");
            text += std::str::from_utf8(frame.unwrap().unwrap().data_ref().unwrap()).unwrap();
        }
        let kinds: Vec<String> = text
            .split("\n\n")
            .filter_map(|event| {
                let kind = event.lines().find_map(|line| line.strip_prefix("event: "))?;
                let data = event.lines().find_map(|line| line.strip_prefix("data: "))?;
                let data: serde_json::Value = serde_json::from_str(data).ok()?;
                Some(format!("{kind} {}", data["key"].as_str().unwrap_or_default()).trim().to_owned())
            })
            .collect();
        (kinds, text.lines().filter_map(|line| line.strip_prefix("id: ")).next_back().unwrap().to_owned())
    };
    let (first, id) = watch(None).await;
    assert_eq!(first, ["row a", "row b", "synced"]);
    bench.context.mesh.delete(Key::global(Table::KV, "a"), None).await.unwrap();
    put("c").await;
    let (since, _) = watch(Some(id)).await;
    assert_eq!(since, ["gone a", "row c", "synced"]);
    let (anew, _) = watch(Some("1-1".to_owned())).await;
    assert_eq!(anew, ["reset", "row b", "row c", "synced"]);
}

#[tokio::test]
async fn labels_and_availability_use_separate_rows() {
    let bench = Bench::start().await;
    bench.eventually(async || nodes::find(&bench.context, "n1").await.is_ok()).await;
    let id = nodes::find(&bench.context, "n1").await.unwrap().id;
    // Start with a node record in the format of older versions, with availability and labels stored
    // together.
    let old = serde_json::json!({"v": 1, "availability": "pause", "labels": {"rack": "1", "disk": "ssd"}});
    bench.context.mesh.put(Key::global(Table::NODE_POLICY, &id), RowBody::json(&old).unwrap()).await.unwrap();
    let patch = async |request: serde_json::Value| {
        nodes::patch(&bench.context, &bench.call(&[("node", "n1")], &request)).await.unwrap();
    };
    patch(serde_json::json!({"label_add": {"rack": "2"}, "label_rm": ["disk"]})).await;
    patch(serde_json::json!({"availability": "drain"})).await;
    let node = nodes::find(&bench.context, "n1").await.unwrap();
    assert_eq!((node.availability, node.labels), (service::Availability::Drain, [("rack".into(), "2".into())].into()));
    let rows = bench.context.mesh.rows(Table::NODE_POLICY).await.unwrap();
    assert_eq!(rows.len(), 2);
    assert!(bench.context.mesh.conflicts().await.unwrap().is_empty());
}

#[tokio::test]
async fn a_process_in_an_instance_is_reached_over_tls_too() {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio_rustls::rustls::pki_types::{CertificateDer, pem::PemObject as _};
    use tokio_rustls::rustls::{ClientConfig, RootCertStore, crypto::ring};
    let bench = Bench::start().await;
    let operator = serde_json::json!({"role": "operator"});
    let made = keys::create(&bench.context, &bench.call(&[], &operator)).await.unwrap();
    let made = made.into_body().collect().await.unwrap().to_bytes();
    let made: serde_json::Value = serde_json::from_slice(&made).unwrap();
    // Put the instance on a node outside the mesh. The exec stream then returns an error message,
    // and receiving that message proves that the HTTP upgrade worked.
    let row = crate::samples::row("i1", "00000000000000ab", service::Phase::Running);
    bench.context.handle.event(scheduler::core::Event::Instance(Box::new(row))).await;

    let listener = tls::open("127.0.0.1:0", bench.folder.path(), "n1", &[]).unwrap();
    let told = listener.told.clone();
    tokio::spawn(tls::serve(listener, Vec::new(), Arc::clone(&bench.context)));
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(&told.certificate).unwrap()).unwrap();
    let config = ClientConfig::builder_with_provider(Arc::new(ring::default_provider()));
    let config = config.with_safe_default_protocol_versions().unwrap();
    let config = Arc::new(config.with_root_certificates(roots).with_no_client_auth());
    let stream = tokio::net::TcpStream::connect(told.url.strip_prefix("https://").unwrap()).await.unwrap();
    let name = "localhost".try_into().unwrap();
    let mut stream = tokio_rustls::TlsConnector::from(config).connect(name, stream).await.unwrap();
    let (token, upgrade) = (made["token"].as_str().unwrap(), scheduler::exec::UPGRADE);
    let head = format!(
        "POST /v1/instances/i1/exec HTTP/1.1\r\nhost: n1\r\nauthorization: Bearer {token}\r\nconnection: upgrade\r\nupgrade: {upgrade}\r\n\r\n"
    );
    stream.write_all(head.as_bytes()).await.unwrap();
    let mut said = Vec::new();
    let read = stream.read_to_end(&mut said);
    let _ = tokio::time::timeout(Duration::from_secs(20), read).await.expect("it ends");
    let said = String::from_utf8_lossy(&said);
    assert!(said.starts_with("HTTP/1.1 101") && said.contains("its node: "), "{said}");
}

#[test]
fn unknown_body_field_is_rejected_by_name() {
    let read = |body: &str| {
        let call = Call {
            path: BTreeMap::new(),
            query: BTreeMap::new(),
            body: body.into(),
            last_event_id: None,
            actor: Actor::default(),
        };
        call.service().map(drop).map_err(|problem| format!("{problem:?}"))
    };
    let spec = |limits: &str| {
        format!(r#"{{"name": "web", "template": {{"image": "a", "resources": {{"limits": {limits}}}}}}}"#)
    };
    assert_eq!(read(&spec(r#"{"memory_bytes": 1}"#)), Ok(()));
    let refused = read(&spec(r#"{"memory": 1}"#)).unwrap_err();
    assert!(refused.contains("template.resources.limits.memory"), "{refused}");
}

/// Formats a response for a snapshot, replacing ids, times and addresses with `…`.
async fn document(answer: Result<hyper::Response<Body>, Problem>) -> String {
    fn fix(value: &mut serde_json::Value) {
        const DIFFERENT: [&str; 7] =
            ["id", "at_ms", "created_ms", "updated_ms", "addresses", "virtual_addresses", "version"];
        match value {
            serde_json::Value::Object(fields) => {
                for (name, value) in fields {
                    if DIFFERENT.contains(&name.as_str()) {
                        *value = "…".into();
                    }
                    fix(value);
                }
            }
            serde_json::Value::Array(values) => values.iter_mut().for_each(fix),
            _ => (),
        }
    }
    let response = answer.unwrap_or_else(|problem| problem.response("1"));
    let status = response.status();
    let bytes = response.into_body().collect().await.unwrap().to_bytes();
    let mut value = serde_json::from_slice(&bytes).unwrap();
    fix(&mut value);
    format!("{status}\n{value:#}\n")
}

#[tokio::test]
async fn answers_about_a_service() {
    let bench = Bench::start().await;
    let call = bench.call(&[], &spec("registry.example/web:1", 0));
    insta::assert_snapshot!("create_a_service", document(services::create(&bench.context, &call).await).await);
    insta::assert_snapshot!("create_a_service_twice", document(services::create(&bench.context, &call).await).await);
    let unknown = bench.call(&[], &serde_json::json!({"name": "web", "replicas": 2}));
    insta::assert_snapshot!(
        "create_with_an_unknown_field",
        document(services::create(&bench.context, &unknown).await).await
    );
    let missing = bench.call(&[("name", "shop")], &());
    insta::assert_snapshot!(
        "remove_what_is_not_there",
        document(services::remove(&bench.context, &missing).await).await
    );
}

#[tokio::test]
async fn an_answer_about_a_node() {
    let bench = Bench::start().await;
    bench.eventually(async || nodes::find(&bench.context, "n1").await.is_ok()).await;
    bench.context.handle.event(scheduler::core::Event::Observation(Default::default())).await;
    let node = nodes::find(&bench.context, "n1").await;
    insta::assert_snapshot!(document(node.map(|node| reply::json(200, &node))).await);
}
