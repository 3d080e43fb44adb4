//! Tests of one-off tasks and scheduled jobs, where they meet other operations.

use client::request;
use serde_json::{from_value, json};
use service::{STACK_LABEL, Schedule, ServiceSpec};
use testnode::Bench;
use testnode::samples::{create, spec};

#[tokio::test]
async fn a_task_mounts_the_volume_of_its_service_and_ignores_a_changed_config() {
    let bench = Bench::start().await;
    let body = from_value(json!({"name": "key", "data": "YQ=="})).unwrap();
    bench.call(request::ConfigCreate { dry_run: false, body }).await.unwrap();
    let mut web = spec("a:1", 0);
    web.template.files = from_value(json!([{"kind": "config", "source": "key"}])).unwrap();
    let mounts = json!([{"kind": "volume", "source": "{{.Service.Name}}-{{.Task.Slot}}", "target": "/data"}]);
    web.template.container.mounts = from_value(mounts).unwrap();
    assert_eq!(bench.start_task(web).await.template.container.mounts[0].source, "web-1");

    let body = from_value(json!({"data": "Yg=="})).unwrap();
    let change = request::ConfigUpdate { name: "key".into(), generation: None, dry_run: false, body };
    assert_eq!(bench.call(change).await.unwrap().updated_services, ["web"]);
}

#[tokio::test]
async fn a_deploy_does_not_prune_a_task() {
    let bench = Bench::start().await;
    let web = ServiceSpec { labels: [(STACK_LABEL.to_owned(), "shop".to_owned())].into(), ..spec("a:1", 0) };
    let task = bench.start_task(web).await;
    let body = from_value(json!({"services": [spec("a:2", 0)], "resolve_image": "never"})).unwrap();
    let name = "shop".to_owned();
    let deploy = request::StackDeploy { name, prune: true, dry_run: true, progress: false, body };
    let steps = json!(bench.call(deploy).await.unwrap().steps).to_string();
    assert!(steps.contains("web") && !steps.contains(&task.name), "{steps}");
}

#[tokio::test]
async fn the_removal_of_a_stack_harms_only_the_jobs_that_stay() {
    let bench = Bench::start().await;
    let job = |name: &str, schedule| ServiceSpec {
        mode: Schedule::MODE,
        schedule: Some(schedule),
        ..ServiceSpec::new(name, "a:1")
    };
    let in_shop = |spec| ServiceSpec { labels: [(STACK_LABEL.to_owned(), "shop".to_owned())].into(), ..spec };
    let first = Schedule { cron: vec!["0 0 29 2 *".to_owned()], ..Schedule::default() };
    let after = Schedule { after: vec!["first".to_owned()], ..Schedule::default() };
    for spec in [in_shop(job("first", first)), in_shop(job("inner", after.clone())), job("outer", after)] {
        bench.call(create(spec)).await.unwrap();
    }
    let remove = |dry_run| request::StackRemove { name: "shop".to_owned(), dry_run, progress: false };
    let effects = bench.call(remove(true)).await.unwrap().effects;
    assert!(effects.len() == 1 && effects[0].is_harm() && effects[0].subject.name == "outer", "{effects:?}");
    assert_eq!(bench.call(remove(false)).await.unwrap().warnings, [effects[0].text.as_str()]);
}
