//! Tests of nodes whose disk is full, stalled or damaged, or loses power.

use crate::mesh::rig::{IMAGE, Mesh, Node, PATIENCE, SERVE};
use integration::{Cmd, Host, eventually};
use serde_json::Value;
use std::fs;

const PORT: u16 = 8080;

/// Starts two nodes, of which the second has its own disk.
fn mesh_with_disk() -> Mesh {
    let host = Host::new("disk").with_disk(256);
    fs::write(host.root().join("config.toml"), "version = 1\n[observe]\ninterval = '500ms'\n").expect("writable");
    Mesh::of(vec![(Host::new("node"), &[]), (host, &[])])
}

/// Creates a service without a health check, which would write to the disk.
fn serve(mesh: &Mesh) {
    let create = format!(
        "service create --name web --replicas {} -p {PORT}:8000 -e VERSION=marker0 --stop-grace-period 0s --wait {IMAGE}",
        mesh.nodes.len()
    );
    let _ = mesh.nodes[0].shoal(create.split(' ')).args(SERVE).deadline(2 * PATIENCE).ok();
}

pub(crate) fn api(node: &Node, path: &str) -> Value {
    let curl = Cmd::new("curl").args(["-sgf", "--unix-socket"]).arg(node.host.root().join("run/node.sock"));
    serde_json::from_str(&curl.arg(format!("http://node/v1/{path}")).ok()).expect("the answer is JSON")
}

/// Waits until `node` finds `text` in the facts of some node, or of none.
pub(crate) fn await_facts(node: &Node, text: &str, is_present: bool) {
    eventually(&format!("{text} is in the facts: {is_present}"), PATIENCE, || {
        (api(node, "rows/node-facts").to_string().contains(text) == is_present).then_some(())
    });
}

/// Thaws a disk before the nodes are stopped, even if the test fails.
pub(crate) struct Thaw<'a>(&'a Host);

impl Drop for Thaw<'_> {
    fn drop(&mut self) {
        self.0.disk().thaw();
    }
}

/// Freezes the node's disk until the result is dropped.
pub(crate) fn freeze(node: &Node) -> Thaw<'_> {
    node.host.disk().freeze();
    Thaw(&node.host)
}

fn containers(node: &Node) -> String {
    node.shoal(["ps", "-q"]).ok().trim().to_owned()
}

fn await_only_answers(mesh: &Mesh, version: &str) {
    let answers = |_| mesh.ask(&mesh.nodes[0], PORT).is_some_and(|text| text.contains(version));
    eventually("every request is answered", PATIENCE, || (0..20).all(answers).then_some(()));
}

#[test]
fn an_update_avoids_a_node_that_cannot_write_its_table() {
    let mesh = mesh_with_disk();
    let [good, full] = &mesh.nodes[..] else { panic!("two nodes") };
    serve(&mesh);
    let mut keys = 0..;
    eventually("the table cannot be written", PATIENCE, || {
        full.host.disk().fill();
        let _ = good.shoal(["kv", "put", &format!("key{}", keys.next()?), &"x".repeat(100_000)]).ok();
        full.json(&["mesh", "status"])["alarms"].to_string().contains("No space").then_some(())
    });
    await_facts(good, "\"full\"", true);
    let update = "service update --env-add VERSION=two --update-monitor 1s --wait web";
    let _ = full.shoal(update.split(' ')).deadline(2 * PATIENCE).ok();
    await_only_answers(&mesh, " two ");
    assert_eq!(containers(good).lines().count(), 2);
    full.host.disk().free();
    await_facts(good, "disk_fault", false);
}

#[test]
fn a_replica_that_ends_on_a_stalled_disk_gets_no_traffic() {
    let mesh = mesh_with_disk();
    let [good, stalled] = &mesh.nodes[..] else { panic!("two nodes") };
    serve(&mesh);
    let pid = stalled.shoal(["inspect", "--format", "{{.State.Pid}}", &containers(stalled)]).ok();
    let thaw = freeze(stalled);
    let _ = Cmd::new("kill").args(["-KILL", pid.trim()]).ok();
    await_only_answers(&mesh, "marker0");
    await_facts(good, "\"stalled\"", true);
    assert!(stalled.shoal(["kv", "put", "key", "value"]).ok().contains("remote"));
    eventually("the node answers its peer", PATIENCE, || {
        (!api(good, "containers")["warnings"].to_string().contains("n2")).then_some(())
    });
    mesh.all_alive();
    drop(thaw);
    await_facts(good, "disk_fault", false);
}

#[test]
fn replicas_and_an_update_leave_a_disk_that_hangs_just_before_they_are_placed() {
    let mesh = mesh_with_disk();
    let [good, hung] = &mesh.nodes[..] else { panic!("two nodes") };
    let run = |node: &Node, line: &str| node.shoal(line.split(' ')).deadline(2 * PATIENCE).ok();
    serve(&mesh);
    let _ = run(hung, "network create -d overlay old");
    let thaw = freeze(hung);
    let _ = run(good, &format!("service create -d --name new --replicas 2 --stop-grace-period 0s {IMAGE} sleep 1000"));
    let _ = run(good, "service update -d --env-add VERSION=two --update-monitor 100ms web");
    eventually("all replicas run on the good node", 3 * PATIENCE, || {
        let is_updating = api(good, "rows/rollout").to_string().contains("\"updating\"");
        (containers(good).lines().count() == 4 && !is_updating).then_some(())
    });
    await_only_answers(&mesh, " two ");

    let created = hung.shoal(["network", "create", "-d", "overlay", "new"]).deadline(2 * PATIENCE).run();
    assert!(created.status.success() && created.stderr.contains("cannot use it yet"), "{}", created.stderr);
    let removed = hung.shoal(["network", "rm", "old"]).deadline(2 * PATIENCE).run().expect_success();
    assert!(removed.stderr.contains("may still have it"), "{}", removed.stderr);
    let first_secret = hung.shoal(["secret", "create", "new", "-"]).input("value").run().expect_failure();
    assert!(first_secret.stderr.contains("the disk hangs"), "{}", first_secret.stderr);
    drop(thaw);
    await_facts(good, "disk_fault", false);
    eventually("the node stops its former replicas", PATIENCE, || containers(hung).is_empty().then_some(()));
}

#[test]
fn a_drain_moves_a_volume_off_a_read_only_disk() {
    let mesh = mesh_with_disk();
    let [good, broken] = &mesh.nodes[..] else { panic!("two nodes") };
    let run = |line: &str| good.shoal(line.split(' ')).deadline(3 * PATIENCE).ok();
    let inside = |node: &Node, script: &str| {
        let ran = node.shoal(["exec", &containers(node), "sh", "-c", script]).run();
        ran.status.success().then_some(ran.stdout)
    };
    let flags = "--stop-grace-period 0s --constraint node.name==n2 --mount src=data,dst=/data";
    let _ = run(&format!("service create --name db --wait {flags} {IMAGE} sleep 1000"));
    let _ = run("service update --wait --update-monitor 100ms --constraint-rm node.name==n2 db");
    inside(broken, "echo row > /data/rows").expect("the replica runs");
    broken.host.disk().flush();
    broken.host.disk().make_read_only();
    await_facts(good, "disk_fault", true);
    let _ = run("node drain --move-volumes --wait n2");
    assert_eq!(eventually("the replica has moved", PATIENCE, || inside(good, "cat /data/rows")), "row\n");
    broken.host.power_off();
    broken.host.power_on();
    broken.up(None);
    eventually("the old copy gets another name", 2 * PATIENCE, || {
        broken.shoal(["volume", "ls", "-q"]).ok().contains("data.moved-").then_some(())
    });
}

#[test]
fn a_damaged_table_is_fetched_again_and_no_replica_stops() {
    let mesh = Mesh::with(&[&[], &[]]);
    let [good, damaged] = &mesh.nodes[..] else { panic!("two nodes") };
    serve(&mesh);
    let before = [good, damaged].map(containers);
    let table = damaged.host.root().join("data/mesh/table.redb");
    for damage in ["rows", "file"] {
        let _ = damaged.shoal(["mesh", "down"]).ok();
        if damage == "rows" {
            // Set one bit in the service's row, and one in the row of the node's own instance.
            let _ = Cmd::new("sed")
                .args(["-i", "s/marker0/marker1/g; s/running/sunning/g"])
                .arg(&table)
                .env("LC_ALL", "C")
                .ok();
        } else {
            fs::write(&table, "not a database").expect("the file is writable");
        }
        damaged.up(None);
        eventually("the tables are equal", PATIENCE, || {
            (good.json(&["mesh", "status"])["root"] == damaged.json(&["mesh", "status"])["root"]).then_some(())
        });
        assert!(damaged.shoal(["service", "inspect", "web"]).ok().contains("marker0"), "the damage has spread");
        await_facts(good, &format!("\"damage\":\"{damage}\""), true);
        await_facts(good, "repaired_ms", true);
    }
    let _ = good.shoal(["service", "create", "--name", "job", "--mode", "global-job", "--wait", IMAGE, "true"]).ok();
    assert_eq!([good, damaged].map(containers), before);
}

#[test]
fn a_single_node_without_its_table_keeps_serving_and_asks_for_a_backup() {
    let mesh = Mesh::with(&[&[]]);
    let node = &mesh.nodes[0];
    serve(&mesh);
    let _ = node.shoal(["project", "create", "team"]).ok();
    let backup = node.host.root().join("backup.json");
    let _ = node.shoal(["backup", "mesh", "create"]).arg(&backup).ok();
    let protected = || fs::read_to_string(node.host.root().join("data/service-images")).unwrap_or_default();
    eventually("prune would keep the image", PATIENCE, || protected().contains(IMAGE).then_some(()));
    let _ = node.shoal(["mesh", "down"]).ok();
    fs::remove_file(node.host.root().join("data/mesh/table.redb")).expect("the file exists");
    node.up(None);
    await_facts(node, "shoal backup mesh restore", true);
    await_only_answers(&mesh, "marker0");
    let overwrite = format!("backup mesh create {}", backup.display());
    let refused = format!("service ls,service ps web,address ls,project ls,backup key,mesh token create,{overwrite}");
    let commands = refused.split(',').map(|line| node.shoal(line.split(' ')));
    for running in Vec::from_iter(commands.map(|it| std::thread::spawn(move || it.run()))) {
        let refusal = running.join().expect("the command ends").expect_failure().stderr;
        assert!(refusal.contains("table is damaged"), "{refusal}");
    }
    for (line, text) in [("mesh doctor", "was missing"), ("status", "was missing"), ("mesh down --dry-run", "damaged")]
    {
        let outcome = node.shoal(line.split(' ')).run();
        assert!(outcome.stdout.contains(text) && !outcome.stdout.contains("data/accounts"), "{line}: {outcome:?}");
    }
    assert!(protected().contains(IMAGE), "prune would delete the image");
    let _ = node.shoal(["backup", "mesh", "create", "--force", "-"]).ok();
    let _ = node.shoal(["network", "ls"]).ok();
    let _ = node.shoal(["backup", "mesh", "restore", "--dry-run"]).arg(&backup).ok();
    let _ = node.shoal(["backup", "mesh", "restore"]).arg(&backup).ok();
    await_facts(node, "repaired_ms", true);
}

#[test]
fn prune_keeps_the_subnet_of_a_stopped_node() {
    let mesh = Mesh::with(&[&[]]);
    let _ = mesh.nodes[0].shoal(["mesh", "down"]).ok();
    assert!(!mesh.nodes[0].shoal(["network", "prune", "--force"]).ok().contains("mesh"));
}

#[test]
fn commands_and_metrics_survive_a_power_cut() {
    let mesh = mesh_with_disk();
    let [peer, node] = &mesh.nodes[..] else { panic!("two nodes") };
    let times = || -> Vec<u64> {
        let answer = api(node, "observe/metrics?match=node_memory_MemTotal_bytes{node=%22n2%22}&since=10m&step=1s");
        answer["series"][0]["samples"].as_array().into_iter().flatten().filter_map(|point| point[0].as_u64()).collect()
    };
    let before_crash = eventually("the peer has had time to get samples", PATIENCE, || times().into_iter().nth_back(4));
    node.host.power_off();
    node.host.power_on();
    let _ = node.shoal(["mesh", "up", "--detach"]).ok();
    eventually("the peer's summary fills the gap", PATIENCE, || times().contains(&before_crash).then_some(()));

    let _ = peer.shoal(["mesh", "down"]).ok();
    let _ = node.shoal(["mesh", "token", "create"]).ok();
    let tokens = api(node, "rows/token");
    node.host.power_off();
    node.host.power_on();
    node.up(None);
    assert_eq!(api(node, "rows/token"), tokens);
    assert!(!node.host.root().join("data/mesh/table.redb.damaged").exists());

    let count = times().len();
    let before_reboot =
        eventually("the node has new samples", PATIENCE, || times().into_iter().skip(count).nth_back(1));
    let _ = node.shoal(["mesh", "down", "--reboot"]).ok();
    node.host.power_off();
    node.host.power_on();
    node.up(None);
    assert!(times().contains(&before_reboot));
}
