//! Tests of the releases of stacks. No container runs, so only services without replicas are ready.

use super::*;
use crate::operation::stacks::driver::round;
use serde_json::{from_value, json};
use service::stack::{RELEASES_MAX, ReleaseState};

fn deploy(services: &[(&str, &str, u32)], more: Value) -> request::StackDeploy {
    let each =
        |(name, image, replicas): &(&str, &str, u32)| ServiceSpec { name: (*name).into(), ..spec(image, *replicas) };
    let mut body = more;
    body["services"] = json!(Vec::from_iter(services.iter().map(each)));
    body["resolve_image"] = json!("never");
    let body = from_value(body).unwrap();
    let name = "shop".to_owned();
    request::StackDeploy { name, prune: true, dry_run: false, progress: false, body }
}

impl Bench {
    async fn release_states(&self) -> Vec<ReleaseState> {
        let view = self.call(request::StackGet { name: "shop".into() }).await.unwrap();
        view.releases.iter().map(|release| release.state).collect()
    }

    async fn stack_rows(&self) -> usize {
        self.context.mesh.rows(Table::STACK).await.unwrap().len()
    }
}

#[tokio::test]
async fn a_staged_release_is_stored_first_and_ends_with_a_new_deploy_or_its_stack() {
    let bench = Bench::start().await;
    let ordered = || json!({"depends_on": {"web": {"db": {"condition": "healthy"}}}});
    bench.call(deploy(&[("web", "a:1", 0), ("db", "a:1", 1)], ordered())).await.unwrap();
    assert!(bench.shown("db").await.is_none());
    assert!(round(&bench.context, "shop").await);
    assert!(bench.shown("db").await.is_some() && bench.shown("web").await.is_none());

    bench.call(deploy(&[("web", "a:1", 0), ("db", "a:1", 0)], ordered())).await.unwrap();
    round(&bench.context, "shop").await;
    assert_eq!(bench.release_states().await, [ReleaseState::Replaced, ReleaseState::Succeeded]);

    bench.call(deploy(&[("web", "a:2", 0), ("db", "a:2", 0)], ordered())).await.unwrap();
    bench.call(request::StackRemove { name: "shop".into(), dry_run: false, progress: false }).await.unwrap();
    assert!(!round(&bench.context, "shop").await);
    assert!(bench.shown("db").await.is_none());
    assert_eq!(bench.stack_rows().await, 0);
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
        bench.eventually(async || !round(&bench.context, "shop").await).await;
    }
    assert_eq!(bench.stack_rows().await, 1 + RELEASES_MAX);
    let other = || deploy(&[("api", "a:1", 0)], json!({}));
    assert!(bench.call(other()).await.unwrap().release.is_some());
    assert!(bench.call(other()).await.unwrap().release.is_none());
    let rollback =
        request::StackRollback { name: "shop".into(), to: None, prune: true, dry_run: false, progress: false };
    bench.call(rollback).await.unwrap();
    round(&bench.context, "shop").await;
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
    round(&bench.context, "shop").await;
    assert_eq!(bench.release_states().await, [ReleaseState::Succeeded]);
}

#[tokio::test]
async fn a_restored_release_does_not_continue() {
    let bench = Bench::start().await;
    bench.call(deploy(&[("web", "a:1", 0)], json!({"on_failure": "rollback"}))).await.unwrap();
    let body = bench.call(request::Backup).await.unwrap();
    bench.call(request::StackRemove { name: "shop".into(), dry_run: false, progress: false }).await.unwrap();
    bench.call(request::Restore { body }).await.unwrap();
    assert!(!round(&bench.context, "shop").await);
    assert_eq!(bench.release_states().await, [ReleaseState::Failed]);
}

#[tokio::test]
async fn a_restore_keeps_to_the_quota_of_a_stack() {
    let bench = Bench::start().await;
    bench.call(deploy(&[("web", "a:1", 3)], json!({}))).await.unwrap();
    let body = bench.call(request::Backup).await.unwrap();
    bench.call(deploy(&[("api", "a:1", 0)], json!({}))).await.unwrap();
    let quota = service::Quota { replicas: Some(2), ..Default::default() };
    bench.call(request::QuotaSet { stack: "shop".into(), body: quota }).await.unwrap();
    let problem = bench.call(request::Restore { body }).await.unwrap_err();
    assert!(problem.detail.contains("would exceed its quota"), "{problem}");
    assert!(bench.shown("web").await.is_none());
}

#[tokio::test]
async fn a_refused_release_stores_no_quota() {
    let bench = Bench::start().await;
    bench.call(create(spec("a:1", 0))).await.unwrap();
    let request = deploy(&[("web", "a:1", 0)], json!({"on_failure": "rollback", "quota": {"replicas": 5}}));
    assert_eq!(bench.call(request).await.unwrap_err().kind, ProblemKind::Conflict);
    assert!(bench.call(request::QuotaList).await.unwrap().is_empty());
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
    round(&bench.context, "shop").await;
    let job = bench.shown("seed").await.unwrap();
    let results = json!({
        "v": 1, "service_id": job.id, "revision": job.spec.revision(), "generation": 1, "message": "",
        "state": service::RolloutState::Completed, "started_ms": 0, "changed_ms": 0,
        "failed": [service::Slot::Number(0)],
    });
    bench.context.mesh.put(Key::global(Table::ROLLOUT, "seed"), RowBody::json(&results).unwrap()).await.unwrap();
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
async fn a_waiting_deploy_uses_a_rotated_secret_and_a_rollback_does_not() {
    let bench = Bench::start().await;
    let body = from_value(json!({"name": "key", "data": "YQ=="})).unwrap();
    let old = bench.call(request::SecretCreate { dry_run: false, body }).await.unwrap().file.version;
    let mut request = deploy(&[("web", "a:1", 0)], json!({"on_failure": "rollback"}));
    let file = json!({"kind": service::FileKind::Secret, "source": "key", "version": old});
    request.body.services[0].template.files = vec![from_value(file).unwrap()];
    bench.call(request).await.unwrap();
    let rotate = async |data: &str| {
        let body = from_value(json!({"data": data})).unwrap();
        let request =
            request::SecretUpdate { name: "key".into(), generation: None, dry_run: false, skip_stack: None, body };
        bench.call(request).await.unwrap().file.version
    };
    let new = rotate("Yg==").await;
    round(&bench.context, "shop").await;
    assert_eq!(bench.shown("web").await.unwrap().spec.template.files[0].version, new);

    let rollback =
        request::StackRollback { name: "shop".into(), to: Some(1), prune: false, dry_run: false, progress: false };
    bench.call(rollback).await.unwrap();
    rotate("Yw==").await;
    round(&bench.context, "shop").await;
    assert_eq!(bench.shown("web").await.unwrap().spec.template.files[0].version, old);
}
