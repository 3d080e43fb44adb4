//! Tests of the releases of stacks. No container runs, so only services without replicas are ready.

mod merges;

use super::own_context;
use crate::operations::secrets;
use base::tables::shared::{SERVICES, STACKS};
use client::{ProblemKind, request};
use operation::{Call, Principal};
use p2p::mesh::Actor;
use p2p::table::{Body, Table};
use serde_json::{Value, from_value, json};
use service::stack::ReleaseState::Succeeded;
use service::stack::{FileVersion, RELEASES_MAX, ReleaseState, StackRow};
use service::{FileKind, FileRef, Mode, ServiceSpec};
use testnode::Bench;
use testnode::releases::{deploy, key_update, round, sweep, with_key};
use testnode::samples::{create, spec, update};

#[tokio::test]
async fn a_staged_release_is_stored_first_and_ends_with_a_new_deploy_or_its_stack() {
    let bench = Bench::start().await;
    let ordered = || json!({"depends_on": {"web": {"db": {"condition": "healthy"}}}});
    bench.call(deploy(&[("web", "a:1", 0), ("db", "a:1", 1)], ordered())).await.unwrap();
    assert!(bench.shown("db").await.is_none());
    assert!(round(&bench.services, "shop").await);
    assert!(bench.shown("db").await.is_some() && bench.shown("web").await.is_none());

    bench.call(deploy(&[("web", "a:1", 0), ("db", "a:1", 0)], ordered())).await.unwrap();
    round(&bench.services, "shop").await;
    assert_eq!(bench.release_states().await, [ReleaseState::Replaced, ReleaseState::Succeeded]);

    bench.call(deploy(&[("web", "a:2", 0), ("db", "a:2", 0)], ordered())).await.unwrap();
    bench.call(request::StackRemove { name: "shop".into(), dry_run: false, progress: false }).await.unwrap();
    assert!(!round(&bench.services, "shop").await);
    assert!(bench.shown("db").await.is_none());
    assert_eq!(bench.stack_rows().await, 0);
}

#[tokio::test]
async fn a_stack_of_an_unknown_version_is_reported() {
    let bench = Bench::start().await;
    bench.call(deploy(&[("web", "a:1", 0)], json!({"on_failure": "rollback"}))).await.unwrap();
    let mesh = &bench.shared.mesh;
    let key = STACKS.key("shop");
    let mut row: Value = mesh.get(key.clone()).await.unwrap().unwrap().body.parse().unwrap();
    row["v"] = json!(99);
    mesh.put(key, Body::json(&row).unwrap()).await.unwrap();
    let is_named = |(_, reason): &(String, String)| reason.contains("cannot continue its release");
    bench.eventually(async || mesh.status().await.unwrap().quarantined.iter().any(is_named)).await;
}

#[tokio::test]
async fn a_plan_names_a_count_that_will_fall() {
    let bench = Bench::start().await;
    bench.call(deploy(&[("web", "a:1", 1)], json!({}))).await.unwrap();
    let mut scaled = bench.shown("web").await.unwrap().spec;
    scaled.mode = Mode::Replicated { replicas: 4 };
    bench.call(update(scaled)).await.unwrap();
    let plan = request::StackDeploy { dry_run: true, ..deploy(&[("web", "a:1", 1)], json!({})) };
    let warnings = bench.call(plan).await.unwrap().warnings;
    assert!(warnings.iter().any(|text| text.contains("web will fall from 4 to 1 replicas")), "{warnings:?}");
}

#[tokio::test]
async fn a_plan_fails_if_the_deploy_would_be_refused() {
    let bench = Bench::start().await;
    let files = json!({"files": [{"kind": "secret", "name": "key", "data": "YQ=="}]});
    let request = |dry_run| request::StackDeploy { dry_run, ..with_key("a:1", files.clone()) };
    bench.call(request(true)).await.unwrap();
    bench.call(create(spec("a:1", 0))).await.unwrap();
    assert_eq!(
        bench.call(request(true)).await.unwrap_err().detail,
        bench.call(request(false)).await.unwrap_err().detail
    );
}

#[tokio::test]
async fn a_cycle_is_refused_before_anything_is_stored() {
    let bench = Bench::start().await;
    let cyclic = json!({"depends_on": {"web": {"db": {}}, "db": {"web": {}}}});
    let problem = bench.call(deploy(&[("web", "a:1", 0), ("db", "a:1", 0)], cyclic)).await.unwrap_err();
    assert!(problem.detail.contains("db -> web -> db"), "{problem}");
    assert_eq!(bench.stack_rows().await, 0);
}

#[tokio::test]
async fn the_history_is_bounded_skips_unchanged_deploys_and_restores_pruned_services() {
    let bench = Bench::start().await;
    for version in 0..RELEASES_MAX + 3 {
        bench.call(deploy(&[("web", &format!("a:{version}"), 0)], json!({}))).await.unwrap();
        bench.eventually(async || !round(&bench.services, "shop").await).await;
    }
    assert_eq!(bench.stack_rows().await, 1 + RELEASES_MAX);
    let other = || deploy(&[("api", "a:1", 0)], json!({}));
    assert!(bench.call(other()).await.unwrap().release.is_some());
    assert!(bench.call(other()).await.unwrap().release.is_none());
    let rollback =
        request::StackRollback { name: "shop".into(), to: None, prune: true, dry_run: false, progress: false };
    bench.call(rollback).await.unwrap();
    round(&bench.services, "shop").await;
    assert_eq!(bench.shown("web").await.unwrap().spec.template.container.image, format!("a:{}", RELEASES_MAX + 2));
    assert!(bench.shown("api").await.is_none());
}

#[tokio::test]
async fn a_definition_larger_than_a_row_is_split() {
    let bench = Bench::start().await;
    let mut request = deploy(&[], json!({"on_failure": "rollback"}));
    for number in 0..8 {
        let mut spec = ServiceSpec { name: format!("s{number}"), ..spec("a:1", 0) };
        let noise: String = (0..1_000).map(|_| kernel::random::new_id()).collect();
        spec.template.container.env = vec![format!("NOISE={noise}")];
        request.body.services.push(spec);
    }
    bench.call(request).await.unwrap();
    assert!(bench.stack_rows().await > 2);
    round(&bench.services, "shop").await;
    assert_eq!(bench.release_states().await, [ReleaseState::Succeeded]);
}

#[tokio::test]
async fn a_rollback_takes_back_the_deployed_value_of_a_secret_that_only_its_stack_uses() {
    let bench = Bench::start().await;
    let versions = [bench.deploy_key("YQ==").await, bench.deploy_key("Yg==").await];
    for (release, version) in (1..).zip(&versions) {
        bench.roll_back(Some(release)).await;
        assert_eq!([bench.current_key().await, bench.key_of("web").await], [version.as_str(); 2]);
    }
    let mut outside = ServiceSpec { name: "outside".into(), ..spec("a:1", 0) };
    outside.template.files = vec![FileRef::new(FileKind::Secret, "key")];
    bench.call(create(outside)).await.unwrap();
    bench.roll_back(Some(1)).await;
    assert_eq!(bench.key_of("web").await, versions[0]);
    assert_eq!([bench.current_key().await, bench.key_of("outside").await], [versions[1].as_str(); 2]);
}

#[tokio::test]
async fn a_rollback_makes_no_value_current_that_a_rotation_has_replaced() {
    let bench = Bench::start().await;
    bench.deploy_key("YQ==").await;
    let rotated = bench.rotate("Yg==").await;
    bench.end_releases().await;
    bench.roll_back(None).await;
    assert_eq!(bench.deploy_key("Yg==").await, rotated);
    bench.roll_back(Some(3)).await;
    assert_eq!(bench.current_key().await, rotated);
}

#[tokio::test]
async fn a_refused_release_stores_no_quota_secret_or_network() {
    let bench = Bench::start().await;
    bench.call(create(spec("a:1", 0))).await.unwrap();
    for on_failure in ["rollback", "stop"] {
        let more = json!({
            "on_failure": on_failure, "quota": {"replicas": 5}, "networks": [{"name": "shop_back"}],
            "files": [{"kind": "secret", "name": "shop_key", "data": "YQ=="}],
        });
        assert_eq!(bench.call(deploy(&[("web", "a:1", 0)], more)).await.unwrap_err().kind, ProblemKind::Conflict);
        assert!(bench.call(request::QuotaList).await.unwrap().is_empty());
        for table in [Table::SECRET, Table::NETWORK] {
            assert!(bench.shared.mesh.rows(table).await.unwrap().iter().all(|row| !row.key.id.contains("shop_")));
        }
    }
}

#[tokio::test]
async fn a_deploy_may_pass_a_port_to_a_later_service_but_not_publish_it_twice() {
    let bench = Bench::start().await;
    let request = |ports: &[(&str, u16)]| {
        let mut request = deploy(&Vec::from_iter(ports.iter().map(|(name, _)| (*name, "a:1", 0))), json!({}));
        for (spec, (_, published)) in request.body.services.iter_mut().zip(ports) {
            spec.ports = vec![from_value(json!({"target": 80, "published": published})).unwrap()];
        }
        request
    };
    assert_eq!(bench.call(request(&[("a", 8080), ("b", 8080)])).await.unwrap_err().kind, ProblemKind::Conflict);
    assert_eq!(bench.stack_rows().await, 0);
    bench.call(request(&[("a", 8080)])).await.unwrap();
    bench.call(request(&[("a", 8081), ("b", 8080)])).await.unwrap();
}

#[tokio::test]
async fn a_failed_job_runs_again_even_if_no_service_waits_for_it() {
    let bench = Bench::start().await;
    let request = |dry_run| {
        let mut request = deploy(&[("seed", "a:1", 1)], json!({"on_failure": "rollback"}));
        request.body.services[0].mode = Mode::ReplicatedJob { completions: 1, max_concurrent: 0 };
        request::StackDeploy { dry_run, ..request }
    };
    bench.call(request(false)).await.unwrap();
    bench.run_job("seed", "failed").await;
    let action = async || bench.call(request(true)).await.unwrap().steps[0].action;
    bench.eventually(async || action().await == client::view::StackAction::Update).await;
}

/// Returns a deploy of the jobs `a` and `b` with these schedules.
fn jobs(schedules: [Value; 2], more: Value) -> request::StackDeploy {
    let mut request = deploy(&[("a", "a:1", 1), ("b", "a:1", 1)], more);
    for (spec, schedule) in request.body.services.iter_mut().zip(schedules) {
        spec.mode = service::Schedule::MODE;
        spec.schedule = Some(from_value(schedule).unwrap());
    }
    request
}

#[tokio::test]
async fn a_bad_schedule_is_refused_before_any_service_changes() {
    let bench = Bench::start().await;
    for (schedule, reason) in [
        (json!({"cron": ["R2/2020-01-01/P1D"]}), "never fires"),
        (json!({"cron": ["@daily"], "history": 0}), "schedule.history"),
        (json!({"after": ["a"]}), "wait for each other"),
    ] {
        let problem = bench.call(jobs([json!({"after": ["b"]}), schedule], json!({}))).await.unwrap_err();
        assert!(problem.detail.contains(reason), "{problem}");
        assert_eq!(bench.stack_rows().await, 0);
    }
}

#[tokio::test]
async fn a_release_may_reverse_the_order_of_two_jobs() {
    let bench = Bench::start().await;
    let daily = || json!({"cron": ["@daily"]});
    bench.call(jobs([daily(), json!({"after": ["a"]})], json!({}))).await.unwrap();
    bench.call(jobs([json!({"after": ["b"]}), daily()], json!({}))).await.unwrap();
    assert_eq!(bench.shown("a").await.unwrap().spec.schedule.unwrap().after, ["b"]);
}

#[tokio::test]
async fn a_sleeping_service_without_a_route_is_refused_before_any_service_changes() {
    let bench = Bench::start().await;
    let mut request = deploy(&[("db", "a:1", 0), ("web", "a:1", 1)], json!({}));
    request.body.services[1].autoscale = Some(service::Autoscale { min: 0, max: 1, ..service::Autoscale::default() });
    let problem = bench.call(request).await.unwrap_err();
    assert!(problem.detail.contains("only a route wakes"), "{problem}");
    assert!(bench.shown("db").await.is_none());
}

#[tokio::test]
async fn a_waiting_deploy_uses_a_rotated_secret_and_only_the_rollback_of_a_rotation_undoes_it() {
    let bench = Bench::start().await;
    bench.create_key().await;
    let request = |image: &str| with_key(image, json!({"on_failure": "rollback"}));
    bench.call(request("a:1")).await.unwrap();
    let second = bench.rotate("Yg==").await;
    bench.end_releases().await;
    assert_eq!((bench.key_of("web").await, bench.release_states().await), (second.clone(), vec![Succeeded]));

    bench.rotate("Yw==").await;
    bench.end_releases().await;
    bench.roll_back(None).await;
    assert_eq!(bench.key_of("web").await, second);

    bench.call(request("a:2")).await.unwrap();
    bench.end_releases().await;
    let fourth = bench.rotate("ZA==").await;
    bench.end_releases().await;
    bench.roll_back(Some(1)).await;
    assert_eq!(bench.shown("web").await.unwrap().spec.template.container.image, "a:1");
    assert_eq!(bench.key_of("web").await, fourth);
}

/// Returns a deploy in which `web` waits for the job `migrate`, and that for `api`. All three use
/// the stack's secret `key`, whose value is `data`.
fn migration(image: &str, data: &str) -> request::StackDeploy {
    let more = json!({
        "on_failure": "rollback", "files": [{"kind": "secret", "name": "key", "data": data}],
        "depends_on": {"migrate": {"api": {}}, "web": {"migrate": {"condition": "completed"}}},
    });
    let mut request = deploy(&[("migrate", image, 1), ("api", image, 0), ("web", image, 0)], more);
    request.body.services[0].mode = Mode::ReplicatedJob { completions: 1, max_concurrent: 0 };
    for spec in &mut request.body.services {
        spec.template.files = vec![FileRef::new(FileKind::Secret, "key")];
    }
    request
}

/// Deploys [`migration`], and gives its job the result `list`.
async fn migrate(bench: &Bench, image: &str, data: &str, list: &str) {
    bench.call(migration(image, data)).await.unwrap();
    end_migration(bench, image, list).await;
}

async fn end_migration(bench: &Bench, image: &str, list: &str) {
    let has_job = async || {
        round(&bench.services, "shop").await;
        bench.shown("migrate").await.is_some_and(|job| job.spec.template.container.image == image)
    };
    bench.eventually(has_job).await;
    bench.run_job("migrate", list).await;
    bench.end_releases().await;
}

#[tokio::test]
async fn a_rotation_is_a_release_and_neither_it_nor_the_next_deploy_repeats_a_job() {
    let bench = Bench::start().await;
    migrate(&bench, "a:1", "YQ==", "done").await;
    let rotated = bench.rotate("Yg==").await;
    bench.end_releases().await;
    assert_eq!(bench.release_states().await, [Succeeded; 2]);
    assert_eq!([bench.key_of("api").await, bench.key_of("web").await], [rotated.as_str(); 2]);
    bench.call(migration("a:1", "Yg==")).await.unwrap();
    bench.end_releases().await;
    assert_eq!(bench.shown("migrate").await.unwrap().generation, 1);
}

#[tokio::test]
async fn a_deploy_and_its_plan_warn_before_they_replace_a_rotated_value() {
    let bench = Bench::start().await;
    let warns = async |data: &str, dry_run: bool| {
        let more = json!({"files": [{"kind": "secret", "name": "key", "data": data}]});
        let change = bench.call(request::StackDeploy { dry_run, ..with_key("a:1", more) }).await.unwrap();
        bench.end_releases().await;
        change.warnings.iter().any(|warning| warning.contains("secret key was rotated"))
    };
    assert!(!warns("YQ==", false).await);
    bench.rotate("Yg==").await;
    bench.end_releases().await;
    assert!(!warns("Yg==", true).await);
    assert!(warns("YQ==", true).await);
    assert!(warns("YQ==", false).await);
    assert!(!warns("Yw==", true).await);
}

#[tokio::test]
async fn an_automatic_rollback_undoes_only_what_its_release_has_changed() {
    let bench = Bench::start().await;
    migrate(&bench, "a:1", "YQ==", "done").await;
    let rotated = bench.rotate("Yg==").await;
    bench.end_releases().await;
    let mut web = bench.shown("web").await.unwrap().spec;
    web.template.force += 1;
    let untouched = bench.call(update(web)).await.unwrap().service.generation;

    migrate(&bench, "a:2", "Yw==", "failed").await;
    assert_eq!(bench.release_states().await, [Succeeded, Succeeded, ReleaseState::Failed, Succeeded]);
    assert_eq!(bench.shown("web").await.unwrap().generation, untouched);
    assert_eq!(bench.shown("api").await.unwrap().spec.template.container.image, "a:1");
    let current = bench.call(request::SecretGet { name: "key".into() }).await.unwrap().version;
    assert_eq!([bench.key_of("api").await, bench.key_of("web").await, current], [rotated.as_str(); 3]);
}

#[tokio::test]
async fn an_automatic_rollback_keeps_an_update_that_came_before_the_step_of_its_service() {
    let bench = Bench::start().await;
    migrate(&bench, "a:1", "YQ==", "done").await;
    bench.call(migration("a:2", "YQ==")).await.unwrap();
    let mut api = bench.shown("api").await.unwrap().spec;
    api.template.container.image = "b:1".into();
    let warnings = bench.call(update(api)).await.unwrap().warnings;
    assert!(warnings.iter().any(|text| text.contains("will replace this change")), "{warnings:?}");
    end_migration(&bench, "a:2", "failed").await;
    assert_eq!(bench.release_states().await, [Succeeded, ReleaseState::Failed, Succeeded]);
    assert_eq!(bench.shown("api").await.unwrap().spec.template.container.image, "b:1");
}

#[tokio::test]
async fn an_automatic_rollback_keeps_a_count_that_was_set_after_the_step_of_its_service() {
    let bench = Bench::start().await;
    migrate(&bench, "a:1", "YQ==", "done").await;
    bench.call(migration("a:2", "YQ==")).await.unwrap();
    let has_image = async |service: &str, image: &str| {
        round(&bench.services, "shop").await;
        bench.shown(service).await.is_some_and(|row| row.spec.template.container.image == image)
    };
    bench.eventually(async || has_image("migrate", "a:2").await).await;
    let mode = Mode::Replicated { replicas: 2 };
    bench.call(update(ServiceSpec { mode, ..bench.shown("api").await.unwrap().spec })).await.unwrap();
    bench.run_job("migrate", "failed").await;
    bench.eventually(async || has_image("api", "a:1").await).await;
    assert_eq!(bench.shown("api").await.unwrap().spec.mode, mode);
}

#[tokio::test]
async fn a_change_after_the_rollback_of_a_service_does_not_save_its_release() {
    let bench = Bench::start().await;
    for (image, replicas) in [("a:1", 0), ("a:2", 1)] {
        bench.call(deploy(&[("web", image, 0), ("db", "a:1", replicas)], json!({}))).await.unwrap();
    }
    bench.call(request::ServiceRollback { name: "web".to_owned(), revision: Some(1), dry_run: false }).await.unwrap();
    let mut later = bench.shown("web").await.unwrap().spec;
    later.template.container.image = "a:3".to_owned();
    bench.call(update(later)).await.unwrap();
    bench.end_releases().await;
    assert_eq!(bench.release_states().await.last(), Some(&ReleaseState::Failed));
}

#[tokio::test]
async fn a_rotation_does_not_repeat_a_step_that_was_rolled_back() {
    let bench = Bench::start().await;
    bench.create_key().await;
    for (image, replicas) in [("a:1", 0), ("a:2", 1)] {
        let mut request = with_key(image, json!({}));
        request.body.services.push(ServiceSpec { name: "db".into(), ..spec("a:1", replicas) });
        bench.call(request).await.unwrap();
    }
    bench.call(request::ServiceRollback { name: "web".to_owned(), revision: Some(1), dry_run: false }).await.unwrap();
    let has_failed = async || {
        round(&bench.services, "shop").await;
        bench.release_states().await.contains(&ReleaseState::Failed)
    };
    let (rotated, ()) = tokio::join!(bench.rotate("Yg=="), bench.eventually(has_failed));
    round(&bench.services, "shop").await;
    assert_eq!(bench.key_of("web").await, rotated);
    assert_eq!(bench.shown("web").await.unwrap().spec.template.container.image, "a:1");
}

#[tokio::test]
async fn a_rollback_keeps_a_value_that_was_rotated_while_no_service_used_it() {
    let bench = Bench::start().await;
    bench.create_key().await;
    bench.call(with_key("a:1", json!({}))).await.unwrap();
    bench.call(deploy(&[("api", "a:1", 0)], json!({}))).await.unwrap();
    let rotated = bench.rotate("Yg==").await;
    assert_eq!(bench.release_states().await.len(), 2);
    bench.roll_back(Some(1)).await;
    assert_eq!(bench.key_of("web").await, rotated);
}

#[tokio::test]
async fn the_rollback_of_a_second_rotation_does_not_forget_the_first() {
    let bench = Bench::start().await;
    bench.create_key().await;
    bench.call(with_key("a:1", json!({}))).await.unwrap();
    bench.end_releases().await;
    let first = bench.rotate("Yg==").await;
    bench.end_releases().await;
    bench.rotate("Yw==").await;
    bench.end_releases().await;
    for to in [2, 1] {
        bench.roll_back(Some(to)).await;
        assert_eq!(bench.key_of("web").await, first, "release {to}");
    }
}

#[tokio::test]
async fn a_rotation_fails_if_its_value_is_replaced_meanwhile() {
    let bench = Bench::start().await;
    bench.create_key().await;
    bench.call(with_key("a:1", json!({}))).await.unwrap();
    let state = async || {
        let record = bench.shared.secrets().get(FileKind::Secret, "key").await;
        record.unwrap().unwrap().state(FileKind::Secret)
    };
    let first = state().await;
    let turn = bench.services.state.releases.of("shop").lock_owned().await;
    let overtake = async {
        bench.eventually(async || state().await != first).await;
        secrets::select(&own_context(&bench), &Call::of_controller("releases"), &first, None).await.unwrap();
        drop(turn);
    };
    let (change, ()) = tokio::join!(bench.call(key_update("Yg==")), overtake);
    assert_eq!(change.unwrap().failures, ["another command has changed secret key at the same moment"]);
}

#[tokio::test]
async fn a_member_cannot_restore_a_network_that_needs_an_operator() {
    let bench = Bench::start().await;
    bench.call(deploy(&[], json!({"networks": [{"name": "foreign"}]}))).await.unwrap();
    bench.call(deploy(&[], json!({}))).await.unwrap();
    let projects = [("shop".to_owned(), access::ProjectRole::Developer)].into();
    let member = Principal::new(Actor::default(), access::Rights { mesh: None, projects });
    let request =
        request::StackRollback { name: "shop".into(), to: Some(1), prune: false, dry_run: false, progress: false };
    assert_eq!(bench.call_as(&member, request).await.unwrap_err().kind, ProblemKind::Forbidden);
}

#[tokio::test]
async fn a_change_that_joins_a_release_deletes_old_definitions() {
    let bench = Bench::start().await;
    bench.create_key().await;
    bench.call(with_key("a:1", json!({"on_failure": "rollback"}))).await.unwrap();
    let old = STACKS.key("shop/00000000000100000000/0000");
    bench.shared.mesh.put(old.clone(), Body(vec![0])).await.unwrap();
    bench.rotate("Yg==").await;
    assert!(bench.shared.mesh.get(old).await.unwrap().is_none());
    assert_eq!(bench.release_states().await, [ReleaseState::Running]);
}

#[tokio::test]
async fn changes_of_single_services_share_a_release_until_one_changes_again() {
    let bench = Bench::start().await;
    let member = |name: &str, image: &str, replicas| {
        let labels = [(service::STACK_LABEL.to_owned(), "shop".to_owned())].into();
        ServiceSpec { name: name.to_owned(), labels, ..spec(image, replicas) }
    };
    for name in ["db", "web"] {
        bench.call(create(member(name, "a:1", 0))).await.unwrap();
    }
    bench.call(update(member("db", "a:1", 1))).await.unwrap();
    bench.call(update(member("web", "a:2", 0))).await.unwrap();
    let releases = bench.call(request::StackGet { name: "shop".into() }).await.unwrap().releases;
    assert_eq!(Vec::from_iter(releases.iter().map(|it| it.changes.as_str())), ["create db, create web", "update web"]);
    for name in ["db", "web"] {
        bench.call(request::ServiceRemove { name: name.into() }).await.unwrap();
    }
    assert_eq!(bench.stack_rows().await, 0);
}

#[tokio::test]
async fn a_refused_service_keeps_a_new_value_only_from_its_dependants() {
    let bench = Bench::start().await;
    bench.create_key().await;
    let services = [("api", "a:1", 0), ("db", "a:1", 0), ("web", "a:1", 0)];
    let mut request = deploy(&services, json!({"depends_on": {"web": {"api": {}}}}));
    for spec in &mut request.body.services {
        spec.template.files = vec![FileRef::new(FileKind::Secret, "key")];
    }
    bench.call(request).await.unwrap();
    bench.end_releases().await;
    let old = bench.key_of("db").await;
    // A newer build may write a placeholder for which this node refuses every change.
    let mut api = bench.shown("api").await.unwrap();
    api.spec.template.container.env = vec!["A={{.Unknown}}".to_owned()];
    bench.shared.mesh.put(SERVICES.key("api"), Body::json(&api).unwrap()).await.unwrap();
    bench.shared.handle.barrier.pass().await;
    let change = bench.call(key_update("Yg==")).await.unwrap();
    assert!(matches!(&change.failures[..], [text] if text.contains("service api")), "{:?}", change.failures);
    bench.end_releases().await;
    assert_eq!(bench.key_of("db").await, change.file.version);
    assert_eq!([bench.key_of("api").await, bench.key_of("web").await], [old.as_str(); 2]);
    assert_eq!(bench.release_states().await, [Succeeded, ReleaseState::Failed]);
}

#[tokio::test]
async fn a_deploy_does_not_replace_a_value_that_is_on_its_way_to_the_stack() {
    let bench = Bench::start().await;
    let request = |image: &str| with_key(image, json!({"files": [{"kind": "secret", "name": "key", "data": "YQ=="}]}));
    bench.call(request("a:1")).await.unwrap();
    bench.end_releases().await;
    let file = bench.begin_rotation("Yg==").await;
    assert_eq!(bench.call(request("a:2")).await.unwrap_err().kind, ProblemKind::Conflict);
    assert_eq!(bench.rotate("Yg==").await, file.version);
    bench.end_releases().await;
    assert_eq!(bench.key_of("web").await, file.version);
}

#[tokio::test]
async fn a_deploy_takes_over_a_value_that_was_rotated_after_its_checks() {
    let bench = Bench::start().await;
    let more = json!({"on_failure": "rollback", "files": [{"kind": "secret", "name": "key", "data": "YQ=="}]});
    bench.call(with_key("a:1", more)).await.unwrap();
    let current = async || bench.call(request::SecretGet { name: "key".into() }).await.unwrap().version;
    // The release returns to the moment before its first step.
    let key = STACKS.key("shop");
    let mut row: StackRow = STACKS.get(&bench.shared.mesh, "shop").await.unwrap().unwrap();
    row.prepares = true;
    row.found = vec![FileVersion { kind: FileKind::Secret, name: "key".into(), version: current().await }];
    bench.shared.mesh.put(key, Body::json(&row).unwrap()).await.unwrap();
    let file = bench.begin_rotation("Yg==").await;
    bench.end_releases().await;
    assert_eq!([bench.key_of("web").await, current().await], [file.version.as_str(); 2]);
}

#[tokio::test]
async fn a_deploy_replaces_a_value_that_an_earlier_deploy_selects_after_its_checks() {
    let bench = Bench::start().await;
    let state =
        async || bench.shared.secrets().get(FileKind::Secret, "key").await.unwrap().unwrap().state(FileKind::Secret);
    let mut states = Vec::new();
    for data in ["YQ==", "Yg==", "Yw=="] {
        let more = json!({"on_failure": "rollback", "files": [{"kind": "secret", "name": "key", "data": data}]});
        bench.call(with_key("a:1", more)).await.unwrap();
        states.push(state().await);
    }
    // The last release returns to the moment before its first step.
    let key = STACKS.key("shop");
    let mut row: StackRow = STACKS.get(&bench.shared.mesh, "shop").await.unwrap().unwrap();
    row.prepares = true;
    row.found = vec![states[0].file.clone()];
    bench.shared.mesh.put(key, Body::json(&row).unwrap()).await.unwrap();
    secrets::select(&own_context(&bench), &Call::of_controller("releases"), &states[1], None).await.unwrap();
    bench.end_releases().await;
    assert_eq!(state().await, states[2]);
    assert_eq!(bench.key_of("web").await, states[2].file.version);
}

#[tokio::test]
async fn two_stacks_that_use_each_others_secrets_deploy_new_values_at_once() {
    let bench = Bench::start().await;
    let request = |own: &str, data: &str, used: Option<&str>| {
        let mut files = vec![json!({"kind": "secret", "name": own, "data": data})];
        files.extend(used.map(|name| json!({"kind": "secret", "name": name})));
        let mut request = deploy(&[(own, "a:1", 0)], json!({"files": files}));
        request.body.services[0].template.files = Vec::from_iter(used.map(|name| FileRef::new(FileKind::Secret, name)));
        request::StackDeploy { name: own.to_owned(), ..request }
    };
    for (own, used) in [("left", None), ("right", Some("left")), ("left", Some("right"))] {
        bench.call(request(own, "YQ==", used)).await.unwrap();
    }
    let (left, right) = tokio::join!(
        bench.call(request("left", "Yg==", Some("right"))),
        bench.call(request("right", "Yg==", Some("left")))
    );
    assert!(left.unwrap().release.is_some() && right.unwrap().release.is_some());
    let has_ended =
        async || ![round(&bench.services, "left").await, round(&bench.services, "right").await].contains(&true);
    bench.eventually(has_ended).await;
    for (service, used) in [("left", "right"), ("right", "left")] {
        assert_eq!(
            bench.key_of(service).await,
            bench.call(request::SecretGet { name: used.into() }).await.unwrap().version
        );
    }
}

#[tokio::test]
async fn a_staged_deploy_warns_of_the_update_of_a_service_outside_the_stack() {
    let bench = Bench::start().await;
    let files = |data: &str| json!([{"kind": "secret", "name": "key", "data": data}]);
    let request = |data: &str| with_key("a:1", json!({"on_failure": "rollback", "files": files(data)}));
    bench.call(request("YQ==")).await.unwrap();
    bench.end_releases().await;
    let mut db = ServiceSpec { name: "db".into(), ..spec("a:1", 0) };
    db.template.files = vec![FileRef::new(FileKind::Secret, "key")];
    db.template.container.mounts = from_value(json!([{"kind": "volume", "source": "db", "target": "/db"}])).unwrap();
    db.update.order = service::UpdateOrder::StartFirst;
    bench.call(create(db)).await.unwrap();
    let warnings = bench.call(request("Yg==")).await.unwrap().warnings;
    assert!(warnings.iter().any(|text| text.contains("db uses stop-first")), "{warnings:?}");
}

#[tokio::test]
async fn the_second_sweep_deletes_the_rows_of_a_release_that_never_began() {
    let bench = Bench::start().await;
    bench.create_key().await;
    bench.call(with_key("a:1", json!({}))).await.unwrap();
    bench.end_releases().await;
    bench.begin_rotation("Yg==").await;
    let context = &bench.services;
    let count = async || context.mesh.rows(Table::SECRET).await.unwrap().len() + bench.stack_rows().await;
    let used = count().await;
    for name in ["key", "new"] {
        let file = FileVersion { kind: FileKind::Secret, name: name.into(), version: "1".into() };
        context.secrets().write_version(&file, b"value").await.unwrap();
    }
    context.mesh.put(STACKS.key("new/1/0000"), Body(vec![0])).await.unwrap();
    let found = sweep(context, &Default::default()).await.unwrap();
    assert_eq!(count().await, used + 3);
    sweep(context, &found).await.unwrap();
    assert_eq!(count().await, used);
}

#[tokio::test]
async fn a_rollback_takes_back_the_value_of_a_secret_that_only_a_job_uses() {
    let bench = Bench::start().await;
    let deploy_value = async |image: &str, data: &str, list: &str| {
        let mut request = migration(image, data);
        request.body.on_failure = service::stack::OnFailure::Stop;
        request.body.services[1..].iter_mut().for_each(|spec| spec.template.files.clear());
        bench.call(request).await.unwrap();
        end_migration(&bench, image, list).await;
        bench.current_key().await
    };
    let first = deploy_value("a:1", "YQ==", "done").await;
    assert_ne!(deploy_value("a:2", "Yg==", "failed").await, first);
    bench.roll_back(None).await;
    assert_eq!(bench.current_key().await, first);

    let rotated = bench.rotate("Yw==").await;
    bench.end_releases().await;
    deploy_value("a:3", "ZA==", "done").await;
    bench.roll_back(Some(1)).await;
    assert_eq!(bench.current_key().await, rotated);
}

#[tokio::test]
async fn a_deploy_and_a_rotation_name_the_times_of_their_writes() {
    let bench = Bench::start().await;
    bench.create_key().await;
    let steps = bench.call(with_key("a:1", json!({}))).await.unwrap().steps;
    let written = steps.iter().find(|step| step.name == "web").unwrap().written_ms;
    assert_eq!(written, Some(bench.shown("web").await.unwrap().updated_ms));
    let mut outside = ServiceSpec { name: "outside".into(), ..spec("a:1", 0) };
    outside.template.files = vec![FileRef::new(FileKind::Secret, "key")];
    bench.call(create(outside)).await.unwrap();
    let written = bench.call(key_update("Yg==")).await.unwrap().written_ms;
    assert_eq!(written["outside"], bench.shown("outside").await.unwrap().updated_ms);
}
