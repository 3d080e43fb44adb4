//! Tests of a developer's operations that reach the objects of another project.

use base::tables::shared::VOLUME_HOMES;
use client::{Binary, request};
use operation::{Principal, losses, store_shares};
use p2p::table::{Body, Table};
use serde_json::{from_value, json};
use service::{LossRow, Mode, Schedule, ServiceSpec};
use testnode::samples::{create, spec};
use testnode::{Bench, operator};

fn developer() -> Principal {
    let projects = [("shop".to_owned(), access::ProjectRole::Developer)].into();
    Principal { rights: access::Rights { mesh: None, projects }, ..operator("ben") }
}

#[tokio::test]
async fn a_developer_cannot_give_up_a_foreign_volume_through_a_service_of_its_project() {
    let bench = Bench::start().await;
    let home = json!({"v": 1, "volume": "bank_data", "slot": 0, "node": "0123456789abcdef", "since_ms": 0});
    let key = VOLUME_HOMES.key("bank_data/0");
    bench.shared.mesh.put(key, Body::json(&home).unwrap()).await.unwrap();
    let mut side = ServiceSpec { name: "shop_side".to_owned(), ..spec("a:1", 1) };
    let mounts = json!([{"kind": "volume", "source": "bank_data", "target": "/data"}]);
    side.template.container.mounts = from_value(mounts).unwrap();
    bench.call(create(side)).await.unwrap();
    let give_up = request::ServiceNewVolumes { name: "shop_side".to_owned(), await_update: false, dry_run: false };
    let refusal = bench.call_as(&developer(), give_up.clone()).await.unwrap_err();
    assert!(refusal.detail.contains("needs an operator"), "{refusal}");
    bench.call(give_up).await.unwrap();
}

#[tokio::test]
async fn a_developer_cannot_end_the_backups_of_a_foreign_volume() {
    let bench = Bench::start().await;
    let mut side = ServiceSpec { name: "shop_side".to_owned(), ..spec("a:1", 1) };
    let mounts = json!([{"kind": "volume", "source": "bank_data", "target": "/data"}]);
    side.template.container.mounts = from_value(mounts).unwrap();
    side.backup = Some(service::BackupPolicy { schedule: "1h".to_owned(), ..service::BackupPolicy::default() });
    bench.call(create(side)).await.unwrap();
    let remove = || request::ServiceRemove { name: "shop_side".to_owned() };
    let refusal = bench.call_as(&developer(), remove()).await.unwrap_err();
    assert!(refusal.detail.contains("needs an operator"), "{refusal}");
    bench.call(remove()).await.unwrap();
}

#[tokio::test]
async fn a_developer_stores_only_the_share_of_its_project() {
    let bench = Bench::start().await;
    let put =
        |number: usize| request::KvPut { key: format!("shop/{number}"), over: None, body: Binary(vec![0; 250 << 10]) };
    for number in (0..32).chain([0]) {
        bench.call_as(&developer(), put(number)).await.unwrap();
    }
    let refusal = bench.call_as(&developer(), put(32)).await.unwrap_err();
    assert!(refusal.detail.contains("bytes of keys"), "{refusal}");

    for (caller, count, fits) in [(developer(), 250, true), (developer(), 251, false), (operator("me"), 251, true)] {
        let call = caller.authorize(&put(0)).unwrap();
        let checked =
            store_shares::check_new_files(&bench.shared, &call, service::FileKind::Config, "shop_new", count).await;
        assert_eq!(checked.is_ok(), fits, "{count}");
    }

    bench.call(create(ServiceSpec { name: "shop_side".to_owned(), ..spec("a:1", 1) })).await.unwrap();
    let call = developer().authorize(&put(0)).unwrap();
    let kind = service::FileKind::Secret;
    let old = service::stack::FileVersion { kind, name: "shop_key".to_owned(), version: "1".to_owned() };
    bench.shared.secrets().write_version(&old, b"a").await.unwrap();
    for (bytes, fits) in [(63 << 20, true), (64 << 20, false)] {
        let checked = store_shares::check_value_bytes(&bench.shared, &call, kind, "shop_new", bytes).await;
        assert_eq!(checked.is_ok(), fits, "{bytes}");
    }
    for (name, fits) in [("shop_side", true), ("shop_new", false)] {
        let checked =
            store_shares::check_object(&bench.shared, Some("shop"), Table::SERVICE, name, Some(32 << 20)).await;
        assert_eq!(checked.is_ok(), fits, "{name}");
    }
}

#[tokio::test]
async fn a_release_is_checked_against_the_shares_as_a_whole() {
    let bench = Bench::start().await;
    for (count, expressions, networks, refusal) in [
        (1_000, 2, 2, ""),
        (1_001, 0, 0, "1000 services"),
        (900, 3, 0, "points of schedules"),
        (41, 0, 62, "networks in all services"),
    ] {
        let specs = Vec::from_iter((0..count).map(|number| {
            let mut job = ServiceSpec { name: format!("shop_{number}"), ..spec("a:1", 1) };
            job.template.container.labels.insert(service::PROJECT_LABEL.to_owned(), "shop".to_owned());
            job.template.overlays = (0..networks).map(|at| (format!("shop_{at}"), Default::default())).collect();
            job.schedule = Some(Schedule { cron: vec!["* * * * *".to_owned(); expressions], ..Schedule::default() });
            job
        }));
        let checked = store_shares::check_release(&bench.shared, &Vec::from_iter(&specs)).await;
        let detail = checked.err().map(|problem| problem.detail).unwrap_or_default();
        assert!(detail.contains(refusal) && detail.is_empty() == refusal.is_empty(), "{count}: {detail}");
    }
}

#[tokio::test]
async fn a_wrong_name_lists_the_losses_of_the_callers_projects() {
    let bench = Bench::start().await;
    for volume in ["shop_a", "bank_a"] {
        losses::record(&bench.shared, &LossRow::new(volume, "event", "cause".to_owned(), 1)).await.unwrap();
    }
    let acknowledge = request::LossAcknowledge { name: "shop_a".to_owned() };
    let refusal = bench.call_as(&developer(), acknowledge).await.unwrap_err();
    assert!(refusal.detail.contains("shop_a/") && !refusal.detail.contains("bank"), "{refusal}");
}

#[tokio::test]
async fn a_developer_acknowledges_only_the_loss_of_its_own_volumes() {
    let bench = Bench::start().await;
    for (other, is_allowed) in [("shop_b", true), ("bank_b", false)] {
        let loss = LossRow::new("shop_a", other, format!("the standby of {other} was promoted"), 1);
        let loss = LossRow { volumes: ["shop_a".to_owned(), other.to_owned()].into(), ..loss };
        losses::record(&bench.shared, &loss).await.unwrap();
        let mut conditions =
            bench.shared.query(|core, now| Vec::from_iter(core.conditions(now).all().cloned())).await.unwrap();
        client::permission::Visible::restrict(&mut conditions, &developer().rights);
        let shown = conditions.iter().find(|condition| condition.subject.name == loss.name).unwrap();
        assert_eq!(shown.cause.contains(other), is_allowed, "{shown:?}");
        let result = bench.call_as(&developer(), request::LossAcknowledge { name: loss.name }).await;
        assert_eq!(result.is_ok(), is_allowed, "{result:?}");
    }
}

#[tokio::test]
async fn the_plan_of_a_removal_warns_of_a_foreign_job_without_its_name() {
    let bench = Bench::start().await;
    let first = Schedule { cron: vec!["0 0 29 2 *".to_owned()], ..Schedule::default() };
    let second = Schedule { after: ["shop_job".to_owned()].into(), ..Schedule::default() };
    for (name, schedule) in [("shop_job", first), ("bank_report", second)] {
        let job = ServiceSpec { mode: Schedule::MODE, schedule: Some(schedule), ..ServiceSpec::new(name, "a:1") };
        bench.call(create(job)).await.unwrap();
    }
    let removal = request::ServiceRemovalPlan { name: "shop_job".to_owned() };
    let plan = bench.call_as(&developer(), removal).await.unwrap();
    assert!(plan.has_harm() && !format!("{plan:?}").contains("bank"), "{plan:?}");
}

#[test]
fn only_the_files_of_a_confined_replica_have_a_total_limit() {
    let mut own = spec("a:1", 1);
    assert!(secrets::check_total(&own, 17 << 20).is_ok());
    confinement::adopt("shop", &mut own);
    assert_eq!([16 << 20, 17 << 20].map(|bytes| secrets::check_total(&own, bytes).is_ok()), [true, false]);
}

#[tokio::test]
async fn a_developer_neither_starts_an_unconfined_job_nor_gives_up_its_volume() {
    let bench = Bench::start().await;
    let mut job = ServiceSpec { name: "shop_job".to_owned(), ..spec("a:1", 1) };
    job.mode = Mode::ReplicatedJob { completions: 1, max_concurrent: 0 };
    job.schedule = Some(Schedule { cron: vec!["@yearly".to_owned()], ..Schedule::default() });
    let mounts = json!([{"kind": "volume", "source": "shop_data", "target": "/data"}]);
    job.template.container.mounts = from_value(mounts).unwrap();
    bench.call(create(job)).await.unwrap();
    let name = || "shop_job".to_owned();
    let developer = &developer();
    bench.call_as(developer, request::JobPause { name: name() }).await.unwrap();
    let forget = request::HomeForget { volume: "shop_data".to_owned(), node: Some("n1".to_owned()) };
    for refusal in [
        bench.call_as(developer, request::JobRun { name: name() }).await.unwrap_err(),
        bench.call_as(developer, request::JobResume { name: name() }).await.unwrap_err(),
        bench.call_as(developer, forget).await.unwrap_err(),
    ] {
        assert!(refusal.detail.contains("needs an operator"), "{refusal}");
    }
}
