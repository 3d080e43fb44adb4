//! Tests of operations on a real single-node mesh and scheduler, with a fake engine that runs no
//! containers.

mod answers;
mod backups;
mod jobs;
mod networks;
mod projects;
mod releases;
mod rollbacks;
mod tables;

use super::Context;
use access::Role;
use base::Clock;
use base::journal::Journal;
use base::tables::shared::{KV, ROLLOUTS, SERVICES, STACKS, VOLUME_HOMES};
use client::view::{ApiTokenAsk, BackupAsk, TokenMade};
use client::{Problem, ProblemKind, Request as _, request};
use cluster::{Handle, Input, Startup};
use futures::StreamExt as _;
use operation::{Event, Operation, Principal, tokens};
use p2p::Mesh;
use p2p::mesh::Actor;
use p2p::supervisor::Supervisor;
use p2p::table::{Body as RowBody, Key, Table};
use serde::Serialize;
use serde_json::Value;
use service::{Level, Mode, NodeFacts, Port, ServiceRow, ServiceSpec};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use testnode::idle::Idle;
use tokio::sync::mpsc;

struct Bench {
    context: Arc<Context>,
    /// Number of events that operations sent directly to the scheduler instead of writing to the
    /// replicated table. Expected to stay zero.
    pushed: Arc<AtomicUsize>,
    _folder: tempfile::TempDir,
    _tasks: Supervisor,
}

impl Bench {
    async fn start() -> Self {
        Self::start_at(Clock::start()).await
    }

    async fn start_at(clock: Clock) -> Self {
        Self::start_with(clock, Level::OWN).await
    }

    /// Starts a node that announces `level`.
    async fn start_with(clock: Clock, level: Level) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let mut options = testnode::options(folder.path());
        options.mesh.level = level.0;
        let mesh = Mesh::start(options.mesh.clone()).await.unwrap();
        let (mut node, inputs) = Startup::new(options, mesh, Arc::new(Idle::default()), clock);
        let facts = NodeFacts { v: 1, name: "n1".to_owned(), ..NodeFacts::default() };
        let secrets = secrets::start(&mut node).await.unwrap();
        let identity = cluster::accounts::start(&mut node).await.unwrap();
        let routes = traffic::routes::start(&mut node, secrets.clone(), identity.clone()).await.unwrap();
        let pushes = images::start(&mut node, secrets.clone(), Arc::default()).await.unwrap();
        let locks = cluster::locks::start(&mut node).await.unwrap();
        let templates = replicas::templates::Templates::start(&node, locks.clone()).await.unwrap();
        let backups = data::backups::start(&mut node, secrets.clone()).await.unwrap();
        let registry = images::registry::start(&mut node).await.unwrap();
        let runner =
            replicas::instances::start(&mut node, facts.clone(), secrets, templates, &pushes, registry.clone());
        let runner = runner.await.unwrap();
        let volumes = storage::volumes::start(&mut node, runner.fetches()).await.unwrap();
        let journal = Arc::new(Journal::new(clock));
        let fleet =
            fleet::start(&mut node, None, routes.edge.clone(), None, identity, Arc::clone(&journal)).await.unwrap();
        let writer = cluster::start(&mut node);
        crate::start(
            &mut node,
            inputs,
            &facts,
            runner.clone(),
            routes.edge.clone(),
            traffic::network::Network::detached(),
            &writer,
        )
        .await
        .unwrap();
        let Startup { options, mesh, handle, tasks, .. } = node;
        let version = handle.version.clone();
        let barrier = handle.barrier.clone();
        let (outer, mut received) = mpsc::channel(1_024);
        let pushed = Arc::new(AtomicUsize::new(0));
        let counted = Arc::clone(&pushed);
        tokio::spawn(async move {
            while let Some(input) = received.recv().await {
                counted.fetch_add(usize::from(matches!(input, Input::Event(_))), Ordering::Relaxed);
                let _ = handle.inputs.send(input).await;
            }
        });
        let context = Arc::new(Context {
            alerts: Default::default(),
            controllers: node.controllers,
            locks,
            catalog: Default::default(),
            registrations: discovery::registrations::Registrations::new(Default::default(), base::Clock::start(), None),
            mesh,
            handle: Handle { inputs: outer, tasks: tasks.spawner(), version, barrier },
            runner,
            certificates: routes.certificates,
            journal,
            pushes,
            registry,
            volumes,
            backups,
            edge: routes.edge,
            network: traffic::network::Network::detached(),
            fleet,
            clock,
            socket: options.socket,
            tls_endpoint: None,
            consul_url: None,
            shutdown: mpsc::channel(1).0,
            state: Default::default(),
        });
        Self { context, pushed, _folder: folder, _tasks: tasks }
    }

    async fn call<R: Operation>(&self, request: R) -> Result<R::Response, Problem> {
        // Unoptimized, a long test with these large futures would overflow its thread's stack.
        Box::pin(self.context.call(&operator("me"), request)).await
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

fn operator(who: &str) -> Principal {
    Principal::new(Actor { who: who.to_owned(), from: "here".to_owned() }, access::Rights::of(Role::Operator))
}

fn create(body: ServiceSpec) -> request::ServiceCreate {
    request::ServiceCreate { dry_run: false, resolve: Some(false), body }
}

fn update(body: ServiceSpec) -> request::ServiceUpdate {
    request::ServiceUpdate { name: body.name.clone(), generation: None, dry_run: false, resolve: Some(false), body }
}

fn restore(body: client::Binary) -> request::Restore {
    request::Restore { dry_run: false, replace: false, all_tags: false, body }
}

fn patch(body: Value) -> request::NodePatch {
    request::NodePatch { node: "n1".to_owned(), body: serde_json::from_value(body).unwrap() }
}

fn api_token(ttl_ms: Option<u64>) -> request::ApiTokenCreate {
    request::ApiTokenCreate { body: ApiTokenAsk { role: Role::Operator, ttl_ms } }
}

fn parse_service(body: &str) -> Result<(), Problem> {
    request::ServiceCreate::from_http(&client::endpoint::Input { body: body.into(), ..Default::default() }).map(drop)
}

fn spec(image: &str, replicas: u32) -> ServiceSpec {
    let mut spec = ServiceSpec::new("web", image);
    spec.mode = Mode::Replicated { replicas };
    spec
}

#[tokio::test]
async fn a_service_is_refused_while_a_member_is_below_its_level() {
    let bench = Bench::start_with(Clock::start(), Level(0)).await;
    let name = bench.context.mesh.members().await.unwrap().remove(0).name;
    let detail = bench.call(create(spec("a:1", 1))).await.unwrap_err().detail;
    let expected = format!("service web: it needs level 1, but the mesh works at level 0; upgrade shoal on {name},");
    assert!(detail.starts_with(&expected), "{detail}");
    assert_eq!(bench.shown("web").await, None);
}

#[tokio::test]
async fn api_writes_reach_the_scheduler_only_through_the_table() {
    let bench = Bench::start().await;
    bench.call(create(spec("a:1", 1))).await.unwrap();
    assert_eq!(bench.shown("web").await.unwrap().generation, 1, "the answer shows what was written");
    bench.call(update(spec("a:2", 1))).await.unwrap();
    assert_eq!(bench.shown("web").await.unwrap().generation, 2);

    bench.eventually(async || operation::nodes::find(&bench.context, "n1").await.is_ok()).await;
    bench.call(patch(serde_json::json!({"availability": "drain"}))).await.unwrap();
    let node = operation::nodes::find(&bench.context, "n1").await.unwrap();
    assert_eq!(node.availability, service::Availability::Drain);
    bench.call(request::ServiceRemove { name: "web".to_owned() }).await.unwrap();
    assert_eq!(bench.shown("web").await, None);
    assert_eq!(bench.pushed.load(Ordering::Relaxed), 0, "a row pushed in late would undo a newer one");
}

#[tokio::test]
async fn a_write_is_visible_after_the_barrier() {
    let bench = Bench::start().await;
    bench.call(create(spec("a:1", 1))).await.unwrap();
    bench.context.mesh.delete(SERVICES.key("web"), None).await.unwrap();
    bench.context.handle.barrier.pass().await;
    assert!(bench.context.query(|core, _| core.service("web").is_none()).await.unwrap());
}

#[tokio::test]
async fn rollback_after_scaling_restores_the_previous_template() {
    let bench = Bench::start().await;

    bench.call(create(spec("a:1", 0))).await.unwrap();
    bench.call(update(spec("a:2", 1))).await.unwrap();
    bench.call(update(spec("a:2", 3))).await.unwrap();
    bench.call(request::ServiceRollback { name: "web".to_owned(), ..Default::default() }).await.unwrap();
    let row = bench.shown("web").await.unwrap();
    assert_eq!((row.spec.template.container.image.as_str(), row.spec.mode), ("a:1", Mode::Replicated { replicas: 3 }));
}

#[tokio::test]
async fn update_rejects_a_field_that_services_do_not_support() {
    let bench = Bench::start().await;
    let mut web = spec("a:1", 1);
    bench.call(create(web.clone())).await.unwrap();
    web.template.container.publish_all = true;
    assert!(bench.call(update(web)).await.is_err());
}

#[tokio::test]
async fn dry_run_of_giving_up_a_volume_is_not_journaled() {
    use tracing::instrument::WithSubscriber as _;
    use tracing_subscriber::layer::SubscriberExt as _;

    let bench = Bench::start().await;
    // Record the volume as stored on a node outside the mesh, so that the volume counts as
    // unavailable.
    let home = serde_json::json!({"v": 1, "volume": "data", "slot": 0, "node": "0123456789abcdef", "since_ms": 0});
    bench.context.mesh.put(VOLUME_HOMES.key("data/0"), RowBody::json(&home).unwrap()).await.unwrap();
    let mut web = spec("a:1", 1);
    let mount = r#"{"kind": "volume", "source": "data", "target": "/data"}"#;
    web.template.container.mounts.push(serde_json::from_str(mount).unwrap());
    bench.call(create(web)).await.unwrap();
    let give_up = request::ServiceNewVolumes { name: "web".to_owned(), await_update: true, dry_run: true };
    bench.eventually(async || bench.call(give_up.clone()).await.is_ok()).await;
    let log = tracing_subscriber::registry().with(bench.context.journal.layer());
    bench.call(give_up.clone()).with_subscriber(log).await.unwrap();
    assert_eq!(bench.context.journal.next(), 1, "the journal must stay empty");

    // The replica waits for an update, until a second request says that none follows.
    for await_update in [true, false] {
        bench.call(request::ServiceNewVolumes { await_update, dry_run: false, ..give_up.clone() }).await.unwrap();
        bench.context.handle.barrier.pass().await;
        let awaiting = bench.context.query(|core, _| core.homes_awaiting_update("web").len()).await.unwrap();
        assert_eq!(awaiting, usize::from(await_update));
    }
}

#[tokio::test]
async fn the_node_refuses_harm_that_its_caller_has_not_confirmed() {
    let bench = Bench::start().await;
    let node = bench.context.id().to_string();
    let home = serde_json::json!({"v": 1, "volume": "data", "slot": 0, "node": node, "since_ms": 0});
    bench.context.mesh.put(VOLUME_HOMES.key("data/0"), RowBody::json(&home).unwrap()).await.unwrap();
    let mut web = spec("a:1", 1);
    let mount = r#"{"kind": "volume", "source": "data", "target": "/data"}"#;
    web.template.container.mounts.push(serde_json::from_str(mount).unwrap());
    bench.call(create(web)).await.unwrap();
    bench.eventually(async || operation::nodes::find(&bench.context, "n1").await.is_ok()).await;
    assert!(bench.call(request::Leave { dry_run: true, confirm: false }).await.unwrap().has_harm());
    let refusal = bench.call(request::Leave::default()).await.unwrap_err().detail;
    assert!(refusal.contains("volume data has its only data on n1"), "{refusal}");
    let refusal = bench.call(patch(serde_json::json!({"availability": "drain"}))).await.unwrap_err().detail;
    assert!(refusal.contains("volume data (web.1)"), "{refusal}");
    bench.call(patch(serde_json::json!({"availability": "drain", "volumes": "leave"}))).await.unwrap();
    assert!(!bench.call(request::Down { dry_run: true, ..Default::default() }).await.unwrap().has_harm());

    bench.call(request::ServiceRemove { name: "web".to_owned() }).await.unwrap();
    let drain = request::NodeDrainPlan { node: "n1".to_owned(), volumes: Some(client::view::VolumesAtDrain::Move) };
    let effects = bench.call(drain).await.unwrap().effects;
    assert!(effects.iter().any(|effect| effect.text.starts_with("volume data stays on n1")), "{effects:?}");
}

#[tokio::test]
async fn a_node_shows_its_stop_to_other_members_but_not_a_dry_run() {
    let bench = Bench::start().await;
    for (dry_run, count) in [(true, 0), (false, 1)] {
        bench.call(request::Down { dry_run, ..Default::default() }).await.unwrap();
        assert_eq!(bench.call(request::Status).await.unwrap().departing.len(), count);
    }
}

#[tokio::test]
async fn a_service_whose_row_is_not_understood_can_be_removed() {
    let bench = Bench::start().await;
    let row = serde_json::json!({
        "v": 3, "id": "x", "generation": 1, "spec": spec("a:1", 1), "created_ms": 0, "updated_ms": 0
    });
    let key = SERVICES.key("web");
    bench.context.mesh.put(key.clone(), RowBody::json(&row).unwrap()).await.unwrap();
    bench.call(request::ServiceRemove { name: "web".to_owned() }).await.unwrap();
    assert_eq!(bench.context.mesh.get(key).await.unwrap(), None);
}

#[tokio::test]
async fn only_one_of_two_concurrent_services_gets_a_port() {
    let bench = Bench::start().await;
    let request = |name: &str| {
        let mut spec = ServiceSpec::new(name, "a:1");
        spec.ports = vec![Port::new(8080, 80)];
        bench.call(create(spec))
    };
    let made = futures::join!(request("one"), request("two"));
    assert_eq!(usize::from(made.0.is_ok()) + usize::from(made.1.is_ok()), 1);
}

#[tokio::test]
async fn tokens_expire_by_the_system_clock_and_revocation_ends_watches() {
    // Simulate a system clock that was two hours slow at startup and has since been corrected.
    let late = Clock { base_ms: Clock::start().base_ms - 7_200_000, ..Clock::start() };
    let bench = Bench::start_at(late).await;
    let TokenMade { token, id } = bench.call(api_token(Some(3_600_000))).await.unwrap();
    let authenticate =
        || tokens::authenticate(&bench.context, tokens::Credentials::Bearer(&token), [10, 0, 0, 1].into());
    let caller = Principal::of(authenticate().await.unwrap(), "here".to_owned());
    assert!(caller.actor.who == format!("api token {id}") && caller.rights.is_operator());
    let events = bench.context.events(&caller, &Default::default(), None).unwrap();
    let row = bench.context.mesh.get(Key::global(Table::API_TOKEN, &id)).await.unwrap().unwrap();
    let row: serde_json::Value = row.body.parse().unwrap();
    assert!(row["expires_ms"].as_u64().unwrap() > Clock::start().unix_ms() + 3_000_000, "an hour from now, everywhere");
    bench.call(request::ApiTokenRevoke { id: id.clone() }).await.unwrap();
    tokio::time::timeout(Duration::from_secs(20), events.count()).await.expect("the stream ends");
    assert!(authenticate().await.is_err());
}

#[tokio::test]
async fn a_caller_whose_token_is_revoked_waits_for_no_lock() {
    let bench = Bench::start().await;
    let acquire = |number: u8, wait_ms| {
        let id = format!("8f14e45f-ceea-467f-a0e6-{number:012}");
        let body = client::view::LockClaim { id, holder: "test".to_owned(), ttl_ms: 600_000 };
        request::LockAcquire { name: "deploy".to_owned(), wait_ms, body }
    };
    assert!(bench.call(acquire(1, None)).await.unwrap().acquired);
    let id = bench.call(api_token(None)).await.unwrap().id;
    let credential = Some(access::Credential::of(access::Subject::ApiToken { id: id.clone() }));
    let waiter = Principal { credential, ..operator("ben") };
    assert!(!bench.context.call(&waiter, acquire(2, None)).await.unwrap().acquired);
    bench.call(request::ApiTokenRevoke { id }).await.unwrap();
    let refusal = bench.context.call(&waiter, acquire(2, Some(20_000))).await.unwrap_err();
    assert!(refusal.detail.contains("ended during the wait"), "{refusal}");
}

#[tokio::test]
async fn api_token_cannot_grant_a_higher_role_than_its_node() {
    let bench = Bench::start().await;
    let ask = async |role: &str, id: Option<&str>| {
        let credential = id.map(|id| access::Credential::of(access::Subject::ApiToken { id: id.to_owned() }));
        let body = serde_json::from_value(serde_json::json!({"role": role})).unwrap();
        bench
            .context
            .call(&Principal { credential, ..operator("me") }, request::TokenCreate { body })
            .await
            .map(drop)
            .map_err(|problem| problem.kind)
    };
    // Create two API tokens: one issued by a node that has left the mesh, and one issued by this
    // node (role: operator).
    let row = serde_json::json!({
        "v": 1, "role": "operator", "expires_ms": 0, "verifier": "", "created_ms": 1, "issuer": "uid 0",
        "node": "00000000000000aa",
    });
    bench.context.mesh.put(Key::global(Table::API_TOKEN, "of-a-member"), RowBody::json(&row).unwrap()).await.unwrap();
    let own = bench.call(api_token(None)).await.unwrap().id;
    assert_eq!(ask("operator", Some("of-a-member")).await, Err(ProblemKind::Forbidden));
    assert_eq!(ask("member", Some("of-a-member")).await, Ok(()));
    assert_eq!(ask("operator", Some(&own)).await, Ok(()));
    assert_eq!(ask("operator", None).await, Ok(()));
}

#[tokio::test]
async fn table_watch_resumes_from_the_last_event_id() {
    let bench = Bench::start().await;
    let put = async |key: &str| drop(bench.context.mesh.put(KV.key(key), RowBody(vec![b'1'])).await.unwrap());
    put("a").await;
    put("b").await;
    // Watches the key-value store until the `synced` event. Returns each event as "TYPE KEY", and
    // the id of the last event.
    let watch = async |last: Option<String>| {
        let mut events = bench.context.watch_keys(&operator("me"), Default::default(), last).await.unwrap();
        let mut kinds = Vec::new();
        loop {
            let event = tokio::time::timeout(Duration::from_secs(20), events.next()).await.expect("in time");
            let Event::Data { id, kind, json } = event.unwrap() else { continue };
            let data: Value = serde_json::from_str(&json).unwrap();
            kinds.push(format!("{kind} {}", data["key"].as_str().unwrap_or_default()).trim().to_owned());
            if kind == "synced" {
                return (kinds, id.unwrap());
            }
        }
    };
    let (first, id) = watch(None).await;
    assert_eq!(first, ["row a", "row b", "synced"]);
    bench.context.mesh.delete(KV.key("a"), None).await.unwrap();
    put("c").await;
    let (since, _) = watch(Some(id)).await;
    assert_eq!(since, ["gone a", "row c", "synced"]);
    let (anew, _) = watch(Some("1-1".to_owned())).await;
    assert_eq!(anew, ["reset", "row b", "row c", "synced"]);
}

#[tokio::test]
async fn labels_and_availability_use_separate_rows() {
    let bench = Bench::start().await;
    bench.eventually(async || operation::nodes::find(&bench.context, "n1").await.is_ok()).await;
    let patch = async |request: serde_json::Value| {
        bench.call(patch(request)).await.unwrap();
    };
    patch(serde_json::json!({"availability": "pause", "label_add": {"rack": "1", "disk": "ssd"}})).await;
    patch(serde_json::json!({"label_add": {"rack": "2"}, "label_rm": ["disk"]})).await;
    patch(serde_json::json!({"availability": "drain"})).await;
    let node = operation::nodes::find(&bench.context, "n1").await.unwrap();
    assert_eq!((node.availability, node.labels), (service::Availability::Drain, [("rack".into(), "2".into())].into()));
    let rows = bench.context.mesh.rows(Table::NODE_POLICY).await.unwrap();
    assert_eq!(rows.len(), 2);
    assert!(bench.context.mesh.conflicts().await.unwrap().is_empty());
}

#[tokio::test]
async fn exec_reports_an_unreachable_node() {
    use tokio::io::AsyncReadExt as _;
    let bench = Bench::start().await;
    let row = testnode::samples::row("i1", "00000000000000ab", service::Phase::Running);
    bench.context.handle.event(scheduler::core::Event::Instance(Box::new(row))).await;
    let mut connection = bench.context.exec(&operator("me"), request::Exec { id: "i1".to_owned() }).await.unwrap();
    tokio::spawn(connection.server);
    let mut frames = Vec::new();
    let _ = tokio::time::timeout(Duration::from_secs(20), connection.stream.read_to_end(&mut frames))
        .await
        .expect("it ends");
    let text = String::from_utf8_lossy(&frames);
    assert!(text.contains("its node: ") && text.contains("shoal node ls") && !text.contains("/shoal/"), "{text}");
}

#[tokio::test]
async fn operations_authorize_their_callers() {
    let bench = Bench::start().await;
    let reader = Principal { rights: access::Rights::of(Role::Reader), ..operator("me") };
    assert_eq!(bench.context.call(&reader, create(spec("a:1", 1))).await.unwrap_err().kind, ProblemKind::Forbidden);
    assert_eq!(bench.context.call(&reader, request::ServiceList).await, Ok(Vec::new()));
    let page = Principal { is_page: true, ..operator("me") };
    assert_eq!(bench.context.call(&page, api_token(None)).await.unwrap_err().kind, ProblemKind::Forbidden);
}

#[tokio::test]
async fn actions_without_a_row_are_audited_even_if_they_fail() {
    let bench = Bench::start().await;
    let _ = bench.call(request::Backup).await;
    let _ = bench.call(request::BackupWithKeys { body: BackupAsk { passphrase: String::new() } }).await;
    let _ = bench.call(request::VolumeRemove::default()).await;
    let _ = bench.call(request::VolumeCopy::default()).await;
    let _ = bench.context.volume_content(&operator("me"), Default::default()).await;
    let _ = bench.context.exec(&operator("me"), Default::default()).await;
    let _ = bench.call(request::Down::default()).await;
    let rows = bench.context.mesh.rows(Table::AUDIT).await.unwrap();
    assert_eq!(rows.iter().filter(|row| row.body.parse::<Value>().unwrap()["who"] == "me").count(), 7);
}

#[test]
fn unknown_body_field_is_rejected_by_name() {
    let spec = |limits: &str| {
        format!(r#"{{"name": "web", "template": {{"image": "a", "resources": {{"limits": {limits}}}}}}}"#)
    };
    assert_eq!(parse_service(&spec(r#"{"memory_bytes": 1}"#)), Ok(()));
    let refused = parse_service(&spec(r#"{"memory": 1}"#)).unwrap_err();
    assert!(refused.detail.contains("template.resources.limits.memory"), "{refused}");
}

/// Formats a response for a snapshot, replacing ids, times and addresses with `…`.
fn document(status: u16, answer: Result<impl Serialize, Problem>) -> String {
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
    let (status, mut value) = match answer {
        Ok(value) => (status, serde_json::json!(value)),
        Err(problem) => (problem.kind as u16, serde_json::json!(problem.document(Some("1")))),
    };
    let status = hyper::StatusCode::from_u16(status).unwrap();
    fix(&mut value);
    format!("{status}\n{value:#}\n")
}

#[tokio::test]
async fn answers_about_a_service() {
    let bench = Bench::start().await;
    let web = || bench.call(create(spec("registry.example/web:1", 0)));
    insta::assert_snapshot!("create_a_service", document(201, web().await));
    insta::assert_snapshot!("create_a_service_twice", document(201, web().await));
    let unknown = parse_service(r#"{"name":"web","replicas":2}"#);
    insta::assert_snapshot!("create_with_an_unknown_field", document(201, unknown));
    let missing = bench.call(request::ServiceRemove { name: "shop".to_owned() }).await;
    insta::assert_snapshot!("remove_what_is_not_there", document(200, missing));
}

#[tokio::test]
async fn an_answer_about_a_node() {
    let bench = Bench::start().await;
    bench.eventually(async || operation::nodes::find(&bench.context, "n1").await.is_ok()).await;
    bench.context.handle.event(scheduler::core::Event::Observation(Default::default())).await;
    let node = operation::nodes::find(&bench.context, "n1").await;
    insta::assert_snapshot!(document(200, node));
}

#[tokio::test]
async fn an_image_is_in_use_from_its_resolution_until_its_service_is_gone() {
    let bench = Bench::start().await;
    let image = "localhost/a:1";
    let lists = async |wanted: &[&str]| bench.call(request::RegistryInUse).await.is_ok_and(|all| all == wanted);
    bench.call(request::ImagePin { image: image.to_owned() }).await.unwrap();
    bench.eventually(async || lists(&[image]).await).await;
    bench.call(create(spec(image, 0))).await.unwrap();
    assert!(lists(&[image]).await);
    bench.context.mesh.delete(SERVICES.key("web"), None).await.unwrap();
    assert!(lists(&[]).await);
}
