//! Tests of one-off tasks and scheduled jobs, where they meet other operations.

use super::*;
use serde_json::{from_value, json};
use service::{STACK_LABEL, Schedule};

impl Bench {
    async fn start_task(&self, service: ServiceSpec) -> ServiceSpec {
        self.call(create(service)).await.unwrap();
        let start = request::TaskStart { name: "web".to_owned(), body: client::view::TaskCreate::default() };
        self.call(start).await.unwrap().service.spec
    }
}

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
async fn a_restore_repeats_no_task_and_keeps_the_log_of_a_job() {
    let bench = Bench::start().await;
    let task = bench.start_task(spec("a:1", 0)).await;
    let schedule = Some(Schedule { cron: vec!["0 0 29 2 *".to_owned()], ..Schedule::default() });
    bench.call(create(ServiceSpec { mode: Schedule::MODE, schedule, ..ServiceSpec::new("job", "a:1") })).await.unwrap();
    bench.call(request::JobPause { name: "job".to_owned() }).await.unwrap();
    let body = bench.call(request::Backup).await.unwrap();
    bench.call(request::ServiceRemove { name: task.name.clone() }).await.unwrap();
    bench.call(request::JobResume { name: "job".to_owned() }).await.unwrap();
    let log = async || bench.context.mesh.get(ROLLOUTS.key("job")).await.unwrap().unwrap().body.0;
    let before = log().await;
    bench.call(restore(body)).await.unwrap();
    assert!(bench.shown(&task.name).await.is_none());
    assert_eq!(log().await, before);
}

#[tokio::test]
async fn a_restored_global_job_does_not_run_on_the_new_nodes() {
    let old = Bench::start().await;
    old.call(create(ServiceSpec { mode: Mode::GlobalJob, ..ServiceSpec::new("job", "a:1") })).await.unwrap();
    let body = old.call(request::Backup).await.unwrap();
    let new = Bench::start().await;
    new.eventually(async || new.context.handle.query(|core, _| core.nodes().count()).await == Some(1)).await;
    let warnings = new.call(restore(body)).await.unwrap().warnings;
    assert!(warnings.iter().any(|line| line.contains("service update --force job")), "{warnings:?}");
    let row = new.context.mesh.get(ROLLOUTS.key("job")).await.unwrap().unwrap();
    let results = ROLLOUTS.parse(&row).unwrap();
    assert!(results.failed.contains(&service::Slot::Node(service::NodeId::new(new.context.id()))));
}

#[tokio::test]
async fn a_restore_leaves_the_first_count_of_an_autoscaled_service_alone() {
    let bench = Bench::start().await;
    let autoscale = service::Autoscale { min: 1, max: 3, cpu_percent: Some(50), ..service::Autoscale::default() };
    let scaled = |count| create(ServiceSpec { autoscale: Some(autoscale.clone()), ..spec("a:1", count) });
    bench.call(scaled(1)).await.unwrap();
    let body = bench.call(request::Backup).await.unwrap();
    bench.call(request::ServiceRemove { name: "web".to_owned() }).await.unwrap();
    bench.call(scaled(2)).await.unwrap();
    assert!(bench.call(restore(body)).await.unwrap().failures.is_empty());
    assert_eq!(bench.shown("web").await.unwrap().spec.replicas(), Some(2));
}

#[tokio::test]
async fn the_keys_of_a_service_are_safe_from_clients_and_go_after_it() {
    use crate::operations::service_keys::{promotions, sweep};
    use ::locks::{Command, Content, KeyOperation, NODE_KEYS, State, Verb};

    let bench = Bench::start().await;
    let context = &bench.context;
    let command = |key: &str, verb| Command::Key(KeyOperation { key: key.to_owned(), verb });
    let count = async || {
        let count = |state: &State| state.list(NODE_KEYS).count();
        context.locks.read(cluster::locks::Consistency::Linearizable, count).await.unwrap()
    };
    bench.call(create(spec("a:1", 0))).await.unwrap();
    let starts = scheduler::lease::Starts::key("web");
    for key in [&starts, &promotions("web")] {
        context.locks.apply(command(key, Verb::Set(Content::default()))).await.unwrap();
    }
    context.locks.apply(command("own", Verb::Set(Content::default()))).await.unwrap();
    assert_eq!(count().await, 2);
    let effects = bench.call(request::Leave { dry_run: true, confirm: false }).await.unwrap().effects;
    assert!(effects.iter().any(|effect| effect.text.contains("(services: 1, consistent keys: 1)")), "{effects:?}");
    let client = operator("me");
    assert!(context.change_store(&client, command(&starts, Verb::Delete)).await.is_err());
    assert!(context.change_store(&client, command(NODE_KEYS, Verb::DeleteTree)).await.is_err());
    assert!(bench.call(request::ConsistentDelete { key: starts, over: None }).await.is_err());
    context.change_store(&client, command("", Verb::DeleteTree)).await.unwrap();
    let none = sweep(context, &Default::default()).await.unwrap();
    assert_eq!((none.len(), count().await), (0, 2));

    bench.call(request::ServiceRemove { name: "web".to_owned() }).await.unwrap();
    let unused = sweep(context, &none).await.unwrap();
    assert_eq!(count().await, 2);
    sweep(context, &unused).await.unwrap();
    assert_eq!(count().await, 0);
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
