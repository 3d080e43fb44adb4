//! Tests of the releases that meet after a partition.

use super::{migrate, migration};
use base::tables::shared::STACKS;
use client::request;
use p2p::table::{Body, Key, Table};
use scheduler::release::Driver;
use serde_json::json;
use service::stack::ReleaseState::Succeeded;
use service::stack::{ReleaseState, StackRow};
use service::{Mode, ServiceSpec};
use testnode::Bench;
use testnode::releases::{deploy, merge, repeat_rotation, round, with_key};
use testnode::samples::{create, spec};

#[tokio::test]
async fn a_merge_repeats_a_rotation_once_its_rows_have_arrived() {
    let bench = Bench::start().await;
    bench.create_key().await;
    bench.call(with_key("a:1", json!({}))).await.unwrap();
    bench.end_releases().await;
    let mesh = &bench.shared.mesh;
    let mut lost = STACKS.get(mesh, "shop").await.unwrap().unwrap();
    let file = bench.begin_rotation("Yg==").await;
    lost.add_rotation(file.clone());
    let piece = mesh.rows_with(Table::STACK, "shop/", true).await.unwrap().remove(0);
    mesh.delete(piece.key.clone(), None).await.unwrap();
    let mut driver = Driver::default();
    assert!(merge(&bench.services, &lost, &mut driver).await.is_err());
    mesh.put(piece.key, piece.body).await.unwrap();
    merge(&bench.services, &lost, &mut driver).await.unwrap();
    let release = bench.call(request::StackGet { name: "shop".into() }).await.unwrap().releases.remove(1);
    assert!(release.state == ReleaseState::Running && release.definition.versions.contains(&file.version));
}

#[tokio::test]
async fn services_get_the_rotation_that_has_won_a_conflict_but_not_the_value_of_a_deploy() {
    let bench = Bench::start().await;
    bench.deploy_key("YQ==").await;
    let record = async || bench.shared.mesh.get(Key::global(Table::SECRET, "name/key")).await.unwrap().unwrap();
    let lost = record().await;
    let deployed = bench.key_of("web").await;
    let file = bench.begin_rotation("Yg==").await;
    repeat_rotation(&bench.services, &lost).await.unwrap();
    bench.end_releases().await;
    assert_eq!(bench.key_of("web").await, deployed);

    let key = STACKS.key("shop");
    let mut row: StackRow = STACKS.get(&bench.shared.mesh, "shop").await.unwrap().unwrap();
    row.add_rotation(file.clone());
    bench.shared.mesh.put(key.clone(), Body::json(&row).unwrap()).await.unwrap();
    bench.shared.handle.barrier.pass().await;
    repeat_rotation(&bench.services, &lost).await.unwrap();
    bench.end_releases().await;
    assert_eq!(bench.key_of("web").await, file.version);
    // An operator's rollback is not undone.
    bench.roll_back(Some(1)).await;
    assert_eq!(bench.key_of("web").await, deployed);
    bench.shared.mesh.put(key, Body::json(&row).unwrap()).await.unwrap();
    bench.shared.handle.barrier.pass().await;
    assert_eq!(repeat_rotation(&bench.services, &lost).await.unwrap(), None);
}

const SERVICES: [&str; 3] = ["api", "db", "web"];

#[tokio::test]
async fn a_repetition_keeps_an_update_and_a_removal_of_the_other_side_and_says_so() {
    let bench = Bench::start().await;
    let winner = bench.deploy_on_both_sides(async || {}, &SERVICES).await;
    bench.edit("api", |spec| spec.template.container.image = "fix:1".into()).await;
    bench.edit("stuck", |spec| spec.mode = Mode::Replicated { replicas: 0 }).await;
    bench.call(request::ServiceRemove { name: "db".into() }).await.unwrap();
    bench.heal(&winner).await;
    bench.end_releases().await;
    assert_eq!(bench.image_of("api").await.unwrap(), "fix:1");
    assert_eq!(bench.image_of("db").await, None);
    assert_eq!(bench.image_of("web").await.unwrap(), "a:2");
    let release = bench.stack_row().await.current;
    assert!(release.state == ReleaseState::Failed && release.message.contains("but api, db, "), "{release:?}");
    assert!(release.message.contains("--prune has kept stuck,"), "{release:?}");

    bench.roll_back(Some(2)).await;
    for name in SERVICES {
        assert_eq!(bench.image_of(name).await.unwrap(), "a:2");
        assert!(!bench.stack_row().await.has_missed(bench.shown(name).await.unwrap().direct_changes.settings_ms));
    }
}

#[tokio::test]
async fn a_repetition_keeps_a_count_and_restores_a_pruned_service() {
    let bench = Bench::start().await;
    let winner = bench.deploy_on_both_sides(async || {}, &["api", "web"]).await;
    assert_eq!(bench.image_of("db").await, None);
    bench.edit("api", |spec| spec.mode = Mode::Replicated { replicas: 4 }).await;
    bench.edit("web", |spec| spec.template.force += 1).await;
    bench.heal(&winner).await;
    for name in SERVICES {
        assert_eq!(bench.image_of(name).await.unwrap(), "a:2");
    }
    assert_eq!(bench.shown("api").await.unwrap().spec.replicas(), Some(4));
}

#[tokio::test]
async fn a_deploy_is_repeated_whole_although_the_update_of_one_service_has_followed_it() {
    let bench = Bench::start().await;
    let fix = async || bench.edit("api", |spec| spec.template.container.image = "fix:1".into()).await;
    let winner = bench.deploy_on_both_sides(fix, &SERVICES).await;
    assert!(winner.is_running());
    bench.heal(&winner).await;
    assert_eq!(bench.image_of("api").await.unwrap(), "fix:1");
    assert_eq!(bench.image_of("web").await.unwrap(), "a:2");
}

#[tokio::test]
async fn a_running_rotation_goes_on_and_repeats_the_deploy_before_it() {
    let bench = Bench::start().await;
    let winner = bench.deploy_on_both_sides(async || drop(bench.rotate("Yg==").await), &SERVICES).await;
    assert!(winner.is_running());
    bench.heal(&winner).await;
    bench.end_releases().await;
    let release = bench.stack_row().await.current;
    assert_eq!((release.id, release.state), (winner.current.id, Succeeded));
    assert_eq!(bench.image_of("api").await.unwrap(), "a:2");
    assert_eq!(bench.key_of("web").await, bench.current_key().await);
}

#[tokio::test]
async fn a_repetition_replaces_only_the_changes_that_its_deploy_knew_whatever_the_clocks_say() {
    let bench = Bench::start().await;
    let mark = async |name: &str, time| {
        let mut service = bench.shown(name).await.unwrap();
        service.direct_changes.settings_ms = Some(time);
        bench.shared.mesh.put(base::tables::shared::SERVICES.key(name), Body::json(&service).unwrap()).await.unwrap();
        bench.shared.handle.barrier.pass().await;
    };
    bench.call(deploy(&[("api", "a:0", 0)], json!({}))).await.unwrap();
    mark("api", u64::MAX).await;
    let winner = bench.deploy_on_both_sides(async || {}, &SERVICES).await;
    mark("api", u64::MAX).await;
    mark("db", 1).await;
    bench.heal(&winner).await;
    assert_eq!(bench.image_of("api").await.unwrap(), "a:2");
    assert_eq!(bench.image_of("db").await.unwrap(), "a:3");
}

#[tokio::test]
async fn a_repetition_does_not_pass_over_a_migration_that_was_removed() {
    let bench = Bench::start().await;
    migrate(&bench, "a:1", "YQ==", "done").await;
    bench.call(migration("a:2", "YQ==")).await.unwrap();
    let has_begun = async || round(&bench.services, "shop").await && bench.image_of("migrate").await.unwrap() == "a:2";
    bench.eventually(has_begun).await;
    let mut loser = bench.stack_row().await;
    loser.current.id = "other".into();
    bench.call(request::ServiceRemove { name: "migrate".into() }).await.unwrap();
    bench.heal(&loser).await;
    bench.end_releases().await;
    assert_eq!(bench.image_of("migrate").await, None);
    assert_eq!(bench.image_of("web").await.unwrap(), "a:1");
}

#[tokio::test]
async fn a_repetition_prunes_the_services_of_the_losing_deploy_but_not_those_of_an_operator() {
    let bench = Bench::start().await;
    let winner = bench.deploy_on_both_sides(async || {}, &SERVICES).await;
    let labels = bench.shown("api").await.unwrap().spec.labels;
    bench.call(create(ServiceSpec { name: "own".into(), labels, ..spec("a:1", 0) })).await.unwrap();
    bench.heal(&winner).await;
    bench.end_releases().await;
    assert!(bench.shown("stuck").await.is_none() && bench.shown("own").await.is_some());
    let release = bench.stack_row().await.current;
    assert!(release.state == Succeeded && release.message.contains("--prune has kept own,"), "{release:?}");
}

#[tokio::test]
async fn a_repetition_passes_a_removed_service_and_its_job_but_repeats_no_old_prune() {
    let bench = Bench::start().await;
    migrate(&bench, "a:1", "YQ==", "done").await;
    let shared = bench.stack_row().await;
    migrate(&bench, "a:2", "YQ==", "failed").await;
    let winner = bench.stack_row().await;
    bench.put_stack_row(&shared).await;
    let losing = deploy(&[("web", "a:3", 0), ("stuck", "a:3", 1)], json!({}));
    bench.call(request::StackDeploy { prune: false, ..losing }).await.unwrap();
    let mut loser = bench.stack_row().await;
    loser.current.state = ReleaseState::Failed;
    bench.call(request::ServiceRemove { name: "api".into() }).await.unwrap();
    bench.put_stack_row(&winner).await;
    bench.heal(&loser).await;
    bench.end_releases().await;
    assert_eq!(bench.image_of("web").await.unwrap(), "a:1");
    assert!(bench.shown("api").await.is_none() && bench.shown("stuck").await.is_some());
}

#[tokio::test]
async fn a_repetition_keeps_an_update_that_the_losing_deploy_has_built_on() {
    let bench = Bench::start().await;
    let winner = bench.deploy_on_both_sides(async || {}, &SERVICES).await;
    bench.edit("api", |spec| spec.template.container.image = "fix:1".into()).await;
    let mut losing = deploy(&[("api", "fix:1", 0), ("stuck", "a:3", 1)], json!({}));
    losing.body.services[0].labels.insert("new".into(), "label".into());
    bench.call(losing).await.unwrap();
    bench.heal(&winner).await;
    assert_eq!(bench.image_of("api").await.unwrap(), "fix:1");
}

#[tokio::test]
async fn a_running_deploy_fails_if_it_meets_a_success_that_has_lost() {
    let bench = Bench::start().await;
    for image in ["a:1", "a:2"] {
        bench.call(deploy(&[("web", image, 0)], json!({}))).await.unwrap();
        bench.end_releases().await;
    }
    let mut other = bench.stack_row().await;
    other.current.id = "other".into();
    bench.call(deploy(&[("web", "a:3", 1)], json!({}))).await.unwrap();
    bench.heal(&other).await;
    bench.edit("web", |spec| spec.mode = Mode::Replicated { replicas: 0 }).await;
    bench.end_releases().await;
    let release = bench.stack_row().await.current;
    assert!(release.state == ReleaseState::Failed && release.message.contains("a mix of both"), "{release:?}");
}
