//! Tests of the restore of a backup file, where it meets losses, secrets, jobs and the registry.

mod releases;

use super::Context;
use base::tables::shared::{ROLLOUTS, SERVICES};
use client::{Binary, request};
use cluster::hosted;
use cluster::hosted::Entry;
use oci::Digest;
use operation::losses;
use p2p::table::{Body, Table};
use serde_json::{from_value, json};
use service::{LossRow, Mode, Schedule, ServiceRow, ServiceSpec};
use std::sync::Arc;
use testnode::Bench;
use testnode::samples::{create, restore, spec, update};

/// Starts a bench that also has the operations of this crate.
async fn start() -> (Bench, Arc<Context>) {
    let mut bench = Bench::start().await;
    let backups = crate::backups::start(&mut bench.node, bench.shared.secrets().clone()).await.unwrap();
    let members = Arc::new(members::Context {
        shared: Arc::clone(&bench.shared),
        images: Arc::clone(&bench.images),
        storage: Arc::clone(&bench.storage),
        traffic: Arc::clone(&bench.traffic),
        backups: Arc::new(backups.clone()),
        tls_endpoint: None,
        consul_url: None,
        state: Default::default(),
    });
    let context = Arc::new(Context {
        shared: Arc::clone(&bench.shared),
        images: Arc::clone(&bench.images),
        storage: Arc::clone(&bench.storage),
        members,
        services: Arc::clone(&bench.services),
        backups,
        state: Default::default(),
    });
    super::serve(&mut bench.operations, &context);
    (bench, context)
}

#[tokio::test]
async fn an_acknowledged_loss_does_not_return() {
    let (old, _) = start().await;
    let loss = LossRow::new("data", "event", "a standby was promoted".to_owned(), 1);
    losses::record(&old.shared, &loss).await.unwrap();
    let backup = old.call(request::Backup).await.unwrap().0;
    let (new, _) = start().await;
    new.call(restore(Binary(backup.clone()))).await.unwrap();
    for bench in [&old, &new] {
        bench.call(request::LossAcknowledge { name: loss.name.clone() }).await.unwrap();
        bench.call(restore(Binary(backup.clone()))).await.unwrap();
        assert!(bench.shared.mesh.rows(Table::LOSS).await.unwrap().is_empty());
    }
}

#[tokio::test]
async fn a_removed_secret_is_named_when_it_returns() {
    let (bench, _) = start().await;
    let body = from_value(json!({"name": "key", "data": "YQ=="})).unwrap();
    bench.call(request::SecretCreate { dry_run: false, body }).await.unwrap();
    let body = bench.call(request::Backup).await.unwrap();
    bench.call(request::SecretRemove { name: "key".to_owned(), dry_run: false }).await.unwrap();
    let warnings = bench.call(restore(body)).await.unwrap().warnings;
    assert!(warnings.iter().any(|line| line.contains("gets them back") && line.ends_with(": key")), "{warnings:?}");
}

#[tokio::test]
async fn a_tag_returns_only_with_its_image() {
    let (bench, _) = start().await;
    let mesh = &bench.shared.mesh;
    let media_type = "application/vnd.oci.image.index.v1+json";
    let index = format!(r#"{{"schemaVersion":2,"mediaType":"{media_type}","manifests":[]}}"#);
    let store = bench.images.registry.leased_store().await.unwrap();
    store.put(media_type, index.as_bytes()).unwrap();
    let keys = ["held", "lost"].map(|tag| hosted::ENTRIES.key(&hosted::tag_id("shop/api", tag)));
    for (key, content) in keys.iter().zip([index.as_str(), "lost"]) {
        let digest = Digest::sha256(content.as_bytes());
        let size = content.len() as u64;
        let entry = Entry { v: 1, digest, media_type: media_type.to_owned(), size, subject: None, pushed: 1 };
        mesh.put(key.clone(), Body::json(&entry).unwrap()).await.unwrap();
    }
    let backup = bench.call(request::Backup).await.unwrap().0;
    for key in keys {
        mesh.delete(key, None).await.unwrap();
    }
    let tags = async || Vec::from_iter(mesh.rows(Table::REGISTRY).await.unwrap().into_iter().map(|row| row.key.id));
    let warnings = bench.call(restore(Binary(backup.clone()))).await.unwrap().warnings;
    assert!(warnings.iter().any(|line| line.starts_with("1 images of registry repository shop/api")), "{warnings:?}");
    assert_eq!(tags().await, ["shop/api:held"]);
    bench.call(request::Restore { all_tags: true, ..restore(Binary(backup)) }).await.unwrap();
    assert_eq!(tags().await.len(), 2);
}

#[tokio::test]
async fn a_restored_service_that_lacks_the_current_value_of_a_secret_is_named() {
    let (old, _) = start().await;
    let body = from_value(json!({"name": "key", "data": "YQ=="})).unwrap();
    old.call(request::SecretCreate { dry_run: false, body }).await.unwrap();
    let mut web = spec("a:1", 0);
    web.template.files = vec![service::FileRef::new(service::FileKind::Secret, "key")];
    old.call(create(web)).await.unwrap();
    // The rotation has stored its value, and has yet to reach the service.
    old.begin_rotation("Yg==").await;
    let body = old.call(request::Backup).await.unwrap();
    let (new, _) = start().await;
    let warnings = new.call(restore(body)).await.unwrap().warnings;
    assert!(warnings.iter().any(|line| line.contains("web does not use the current value")), "{warnings:?}");
}

#[tokio::test]
async fn a_restore_repeats_no_task_and_keeps_the_log_of_a_job() {
    let (bench, _) = start().await;
    let task = bench.start_task(spec("a:1", 0)).await;
    let schedule = Some(Schedule { cron: vec!["0 0 29 2 *".to_owned()], ..Schedule::default() });
    bench.call(create(ServiceSpec { mode: Schedule::MODE, schedule, ..ServiceSpec::new("job", "a:1") })).await.unwrap();
    bench.call(request::JobPause { name: "job".to_owned() }).await.unwrap();
    let body = bench.call(request::Backup).await.unwrap();
    bench.call(request::ServiceRemove { name: task.name.clone() }).await.unwrap();
    bench.call(request::JobResume { name: "job".to_owned() }).await.unwrap();
    let log = async || bench.shared.mesh.get(ROLLOUTS.key("job")).await.unwrap().unwrap().body.0;
    let before = log().await;
    bench.call(restore(body)).await.unwrap();
    assert!(bench.shown(&task.name).await.is_none());
    assert_eq!(log().await, before);
}

fn migration(image: &str) -> ServiceSpec {
    ServiceSpec { mode: Mode::ReplicatedJob { completions: 1, max_concurrent: 0 }, ..spec(image, 0) }
}

async fn stored_job(bench: &Bench) -> ServiceRow {
    SERVICES.parse(&bench.shared.mesh.get(SERVICES.key("web")).await.unwrap().unwrap()).unwrap()
}

/// Restores the job `web` twice, checks that its task has a result, and returns its row.
async fn restore_job(bench: &Bench, backup: Vec<u8>) -> ServiceRow {
    bench.call(restore(Binary(backup.clone()))).await.unwrap();
    let job = stored_job(bench).await;
    let results = ROLLOUTS.parse(&bench.shared.mesh.get(ROLLOUTS.key("web")).await.unwrap().unwrap()).unwrap();
    assert_eq!((&results.service_id, results.generation), (&job.id, job.generation));
    assert_eq!((results.revision, results.done.len() + results.failed.len()), (job.spec.revision(), 1));
    let is_seen = async || bench.shown("web").await.is_some_and(|shown| shown.generation == job.generation);
    bench.eventually(is_seen).await;
    assert_eq!(bench.call(restore(Binary(backup))).await.unwrap().done.count, Some(0));
    job
}

#[tokio::test]
async fn a_job_that_has_changed_is_restored_as_a_later_run_that_has_ended() {
    let (bench, _) = start().await;
    bench.call(create(migration("a:1"))).await.unwrap();
    let backup = bench.call(request::Backup).await.unwrap().0;
    bench.call(update(migration("a:2"))).await.unwrap();
    let before = stored_job(&bench).await;
    let after = restore_job(&bench, backup).await;
    assert_eq!((&after.id, after.spec.template.container.image.as_str()), (&before.id, "a:1"));
    assert!(after.generation > before.generation + 1 && after.spec.template.force > before.spec.template.force + 1);
}

#[tokio::test]
async fn a_job_that_was_created_again_gets_the_saved_results() {
    for image in ["a:1", "a:2"] {
        let (bench, _) = start().await;
        let mut often_run = migration("a:1");
        often_run.template.force = 9;
        bench.call(create(often_run)).await.unwrap();
        let backup = bench.call(request::Backup).await.unwrap().0;
        bench.call(request::ServiceRemove { name: "web".to_owned() }).await.unwrap();
        bench.call(create(migration(image))).await.unwrap();
        let before = stored_job(&bench).await;
        let after = restore_job(&bench, backup).await;
        assert_eq!((&after.id, after.spec.template.container.image.as_str()), (&before.id, "a:1"));
        assert_eq!(after == before, image == "a:1");
    }
}

#[tokio::test]
async fn a_restored_global_job_does_not_run_on_the_new_nodes() {
    let (old, _) = start().await;
    old.call(create(ServiceSpec { mode: Mode::GlobalJob, ..ServiceSpec::new("job", "a:1") })).await.unwrap();
    let body = old.call(request::Backup).await.unwrap();
    let (new, _) = start().await;
    new.eventually(async || new.shared.handle.query(|core, _| core.nodes().count()).await == Some(1)).await;
    let warnings = new.call(restore(body)).await.unwrap().warnings;
    assert!(warnings.iter().any(|line| line.contains("service update --force job")), "{warnings:?}");
    let row = new.shared.mesh.get(ROLLOUTS.key("job")).await.unwrap().unwrap();
    let results = ROLLOUTS.parse(&row).unwrap();
    assert!(results.failed.contains(&service::Slot::Node(service::NodeId::new(new.shared.id()))));
}

#[tokio::test]
async fn a_restore_leaves_the_first_count_of_an_autoscaled_service_alone() {
    let (bench, _) = start().await;
    let autoscale = service::Autoscale { min: 1, max: 3, cpu_percent: Some(50), ..service::Autoscale::default() };
    let scaled = |count| create(ServiceSpec { autoscale: Some(autoscale.clone()), ..spec("a:1", count) });
    bench.call(scaled(1)).await.unwrap();
    let body = bench.call(request::Backup).await.unwrap();
    bench.call(request::ServiceRemove { name: "web".to_owned() }).await.unwrap();
    bench.call(scaled(2)).await.unwrap();
    assert!(bench.call(restore(body)).await.unwrap().failures.is_empty());
    assert_eq!(bench.shown("web").await.unwrap().spec.replicas(), Some(2));
}
