//! Tests of the operations on services, on a node that runs no containers.

mod jobs;
mod projects;
mod releases;
mod rollbacks;

use base::Clock;
use base::tables::shared::{SERVICES, VOLUME_HOMES};
use client::{Problem, Request as _, request};
use p2p::table::Body;
use serde::Serialize;
use serde_json::{Value, json};
use service::{Level, Mode, Port, ServiceSpec};
use std::sync::Arc;
use std::time::Duration;
use testnode::samples::{create, spec, update};
use testnode::{Bench, operator};

/// Returns a context for private functions. That of the bench belongs to another build of this
/// crate, and the two share no state.
fn own_context(bench: &Bench) -> Arc<super::Context> {
    Arc::new(super::Context {
        shared: Arc::clone(&bench.shared),
        images: Arc::clone(&bench.images),
        storage: Arc::clone(&bench.storage),
        traffic: Arc::clone(&bench.traffic),
        replicas: Arc::clone(&bench.replicas),
        backups: Arc::new(testnode::NoBackups),
        state: Default::default(),
    })
}

fn parse_service(body: &str) -> Result<(), Problem> {
    request::ServiceCreate::from_http(&client::endpoint::Input { body: body.into(), ..Default::default() }).map(drop)
}

#[tokio::test]
async fn a_service_is_refused_while_a_member_is_below_its_level() {
    let bench = Bench::start_with(Clock::start(), Level(0)).await;
    let name = bench.shared.mesh.members().await.unwrap().remove(0).name;
    let detail = bench.call(create(spec("a:1", 1))).await.unwrap_err().detail;
    let expected = format!("service web: it needs level 1, but the mesh works at level 0; upgrade shoal on {name},");
    assert!(detail.starts_with(&expected), "{detail}");
    assert_eq!(bench.shown("web").await, None);
}

#[tokio::test]
async fn a_write_is_visible_after_the_barrier() {
    let bench = Bench::start().await;
    bench.call(create(spec("a:1", 1))).await.unwrap();
    bench.shared.mesh.delete(SERVICES.key("web"), None).await.unwrap();
    bench.shared.handle.barrier.pass().await;
    assert!(bench.shared.query(|core, _| core.service("web").is_none()).await.unwrap());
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
    let home = json!({"v": 1, "volume": "data", "slot": 0, "node": "0123456789abcdef", "since_ms": 0});
    bench.shared.mesh.put(VOLUME_HOMES.key("data/0"), Body::json(&home).unwrap()).await.unwrap();
    let mut web = spec("a:1", 1);
    let mount = r#"{"kind": "volume", "source": "data", "target": "/data"}"#;
    web.template.container.mounts.push(serde_json::from_str(mount).unwrap());
    bench.call(create(web)).await.unwrap();
    let give_up = request::ServiceNewVolumes { name: "web".to_owned(), await_update: true, dry_run: true };
    bench.eventually(async || bench.call(give_up.clone()).await.is_ok()).await;
    let log = tracing_subscriber::registry().with(bench.journal.layer());
    bench.call(give_up.clone()).with_subscriber(log).await.unwrap();
    assert_eq!(bench.journal.next(), 1, "the journal must stay empty");

    // The replica waits for an update, until a second request says that none follows.
    for await_update in [true, false] {
        bench.call(request::ServiceNewVolumes { await_update, dry_run: false, ..give_up.clone() }).await.unwrap();
        bench.shared.handle.barrier.pass().await;
        let awaiting = bench.shared.query(|core, _| core.homes_awaiting_update("web").len()).await.unwrap();
        assert_eq!(awaiting, usize::from(await_update));
    }
}

#[tokio::test]
async fn a_service_whose_row_is_not_understood_can_be_removed() {
    let bench = Bench::start().await;
    let row = json!({
        "v": 3, "id": "x", "generation": 1, "spec": spec("a:1", 1), "created_ms": 0, "updated_ms": 0
    });
    let key = SERVICES.key("web");
    bench.shared.mesh.put(key.clone(), Body::json(&row).unwrap()).await.unwrap();
    bench.call(request::ServiceRemove { name: "web".to_owned() }).await.unwrap();
    assert_eq!(bench.shared.mesh.get(key).await.unwrap(), None);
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
async fn exec_reports_an_unreachable_node() {
    use tokio::io::AsyncReadExt as _;
    let bench = Bench::start().await;
    let row = testnode::samples::row("i1", "00000000000000ab", service::Phase::Running);
    bench.shared.handle.event(scheduler::core::Event::Instance(Box::new(row))).await;
    let mut connection = bench.replicas.exec(&operator("me"), request::Exec { id: "i1".to_owned() }).await.unwrap();
    tokio::spawn(connection.server);
    let mut frames = Vec::new();
    let _ = tokio::time::timeout(Duration::from_secs(20), connection.stream.read_to_end(&mut frames))
        .await
        .expect("it ends");
    let text = String::from_utf8_lossy(&frames);
    assert!(text.contains("its node: ") && text.contains("shoal node ls") && !text.contains("/shoal/"), "{text}");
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
    fn fix(value: &mut Value) {
        const DIFFERENT: [&str; 7] =
            ["id", "at_ms", "created_ms", "updated_ms", "addresses", "virtual_addresses", "version"];
        match value {
            Value::Object(fields) => {
                for (name, value) in fields {
                    if DIFFERENT.contains(&name.as_str()) {
                        *value = "…".into();
                    }
                    fix(value);
                }
            }
            Value::Array(values) => values.iter_mut().for_each(fix),
            _ => (),
        }
    }
    let (status, mut value) = match answer {
        Ok(value) => (status, json!(value)),
        Err(problem) => (problem.kind as u16, json!(problem.document(Some("1")))),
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
    bench.eventually(async || operation::nodes::find(&bench.shared, "n1").await.is_ok()).await;
    bench.shared.handle.event(scheduler::core::Event::Observation(Default::default())).await;
    let node = operation::nodes::find(&bench.shared, "n1").await;
    insta::assert_snapshot!(document(200, node));
}
