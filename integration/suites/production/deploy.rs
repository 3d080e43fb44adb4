//! Tests `deploy` as the robot of a project, in a mesh without a registry.

use super::Laptop;
use crate::mesh::rig::{Mesh, PATIENCE};
use integration::{Cmd, Host, eventually};
use serde_json::Value;

/// Returns the commands of a robot of `project`, which it creates.
fn robot<'a>(mesh: &Mesh, laptop: &'a Laptop<'_>, project: &str) -> impl Fn(&str) -> Cmd + use<'a> {
    let first = &mesh.nodes[0];
    let ports = ["--ports", if project == "shop" { "8080" } else { "none" }];
    let _ = first.shoal(["project", "create", project]).args(ports).ok();
    let token = first.shoal(["robot", "create", &format!("{project}/ci"), "--role", "developer"]).ok();
    let pin = first.json(&["mesh", "status"])["api"]["pin"].as_str().unwrap().to_owned();
    let url = format!("https://{}:4702", first.address);
    move |line| laptop.shoal(line).env("SHOAL_HOST", &url).env("SHOAL_TLS_PIN", &pin).env("SHOAL_TOKEN", token.trim())
}

#[test]
fn a_robot_builds_sends_and_releases_without_a_registry() {
    let mut mesh = Mesh::with(&[&["--api", "0.0.0.0:4702"], &[]]);
    let worker = Host::new("worker");
    let address = mesh.lan.plug(&worker);
    mesh.join_as("worker", worker, address, &[]);
    let first = &mesh.nodes[0];
    let laptop = Laptop::new(&mesh.client);
    let shoal = robot(&mesh, &laptop, "shop");
    let other = "  other: {image: shop-web, init: true, deploy: {mode: global, update_config: {monitor: 200ms, parallelism: 0}}}\n";
    laptop.write("compose.yaml", &format!("{}{other}", super::FILES[1].1));
    let commit = laptop.commit();

    assert!(shoal("deploy --dry-run").ok().contains("create    shop_web"));
    assert_eq!(first.json(&["registry", "status"])["host"], Value::Null, "a dry run has sent something");
    let shown = shoal("deploy").ok();
    assert!(shown.contains(&format!("shop_web is at {}:8080/tcp", first.address)), "{shown}");
    laptop.sees(first.address, "one");
    assert!(mesh.nodes[2].shoal(["ps"]).ok().contains("shop_other"), "the worker runs the built image");
    let again = shoal("deploy").ok();
    assert!(again.contains("unchanged shop_web") && again.contains("unchanged shop_other"), "{again}");

    laptop.write("index.html", "two");
    let sent = || {
        let links = mesh.client.cmd("ip").args(["-s", "-j", "link", "show", "dev", "eth0"]).ok();
        serde_json::from_str::<Value>(&links).unwrap()[0]["stats64"]["tx"]["bytes"].as_u64().unwrap()
    };
    let before = sent();
    let outcome = shoal("deploy").env("PASSWORD", "hunter2").run().expect_success();
    assert!(sent() - before < 700_000, "busybox was sent again");
    assert!(outcome.stdout.contains("image: images.mesh/shop/shoal-builds/web:"), "{outcome:?}");
    assert!(outcome.stdout.contains("env.PASSWORD: changed") && !outcome.stdout.contains("hunter2"), "{outcome:?}");
    assert!(outcome.stderr.contains("shop_web will be unavailable"), "{outcome:?}");
    laptop.sees(first.address, "two");

    let _ = shoal("stack rollback shop").ok();
    laptop.sees(first.address, "one");
    let history = first.json(&["stack", "history", "shop"]);
    let column = |name: &str| Vec::from_iter(history.as_array().unwrap().iter().map(|it| it[name].as_str().unwrap()));
    assert_eq!(column("commit"), [&commit, &format!("{commit}-dirty"), &commit]);
    assert!(column("author").iter().all(|author| author.contains("shop/ci")), "{history}");
    assert_eq!(history[0]["images"], history[2]["images"]);

    // Another project can neither deploy that stack nor run its image.
    let stranger = robot(&mesh, &laptop, "blog");
    let _ = stranger("deploy").run().expect_failure();
    let image =
        first.shoal(["service", "inspect", "--format", "{{.Spec.TaskTemplate.ContainerSpec.Image}}", "shop_web"]).ok();
    let stolen = stranger(&format!("service create -d --name blog_copy {}", image.trim())).run().expect_failure();
    assert!(stolen.stderr.contains("not in a repository of your projects"), "{stolen:?}");
}

#[test]
fn a_crash_ends_the_deploy_with_its_last_line_and_unused_images_go() {
    let mesh = Mesh::with(&[&["--api", "0.0.0.0:4702"]]);
    let laptop = Laptop::new(&mesh.client);
    let shoal = robot(&mesh, &laptop, "shop");
    let crash = "services: {web: {build: ., command: [/bin/busybox, sh, -c, 'echo FATAL: no database; exit 1'], \
                 deploy: {restart_policy: {delay: 100ms}}}}";
    laptop.write("compose.yaml", crash);
    let outcome = shoal("deploy shop-test").run().expect_code(1);
    assert!(outcome.stderr.contains("FATAL: no database"), "{outcome:?}");

    laptop.write("compose.yaml", "services: {web: {build: ., deploy: {replicas: 0}}}");
    let deploy = |version: &str| {
        laptop.write("index.html", version);
        let _ = shoal("deploy shop-test").ok();
        mesh.nodes[0].json(&["registry", "tags", "shop/shop-test/shoal-builds/web"]).as_array().unwrap().len()
    };
    assert_eq!(["2", "3", "4"].map(deploy), [2, 3, 4], "a rollback needs all of them");
    let _ = shoal("stack rm --yes shop-test").ok();
    assert_eq!(deploy("5"), 3);
}

#[test]
fn a_deploy_whose_node_stops_says_that_the_release_continues() {
    let mesh = Mesh::with(&[&["--api", "0.0.0.0:4702"]]);
    let node = &mesh.nodes[0];
    let laptop = Laptop::new(&mesh.client);
    let shoal = robot(&mesh, &laptop, "shop");
    let slow = "services: {web: {build: ., init: true, healthcheck: {test: [CMD, /bin/busybox], interval: 1h}}}";
    laptop.write("compose.yaml", slow);
    let deploy = shoal("deploy").deadline(3 * PATIENCE);
    std::thread::scope(|scope| {
        let deploy = scope.spawn(|| deploy.run());
        eventually("the replica starts", PATIENCE, || node.shoal(["ps"]).ok().contains("shop_web").then_some(()));
        node.terminate();
        let outcome = deploy.join().unwrap().expect_failure();
        assert!(outcome.stderr.contains("the release continues without this command"), "{outcome:?}");
    });
}
