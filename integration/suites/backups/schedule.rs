//! Tests the backup policy of a service: its schedule, retention, status and health conditions.

use crate::mesh::rig::{IMAGE, Mesh, Node, PATIENCE};
use integration::{Host, eventually};
use serde_json::Value;
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

fn host() -> Host {
    let host = Host::new("schedule");
    fs::write(host.root().join("config.toml"), "version = 1\n[observe]\ninterval = \"1s\"\n").unwrap();
    host
}

fn get(node: &Node, path: &str) -> Value {
    let curl = node.host.cmd("curl").args(["-sS", "--unix-socket"]).arg(node.host.root().join("run/node.sock"));
    serde_json::from_str(&curl.arg(format!("http://localhost/v1/{path}")).ok()).unwrap()
}

/// Waits until the output of a command contains `text`, and returns the output.
fn shows(node: &Node, args: &[&str], text: &str) -> String {
    let output = || Some(node.shoal(args).run().stdout).filter(|output| output.contains(text));
    eventually(&format!("{args:?} on {} shows {text}", node.name), PATIENCE, output)
}

fn files(folder: &Path) -> BTreeSet<std::path::PathBuf> {
    fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}

#[test]
fn a_policy_is_followed_and_its_failures_are_alerts() {
    let mesh = Mesh::of(vec![(host(), &[]), (host(), &[])]);
    let [home, store] = &mesh.nodes[..] else { unreachable!() };
    let mut create = vec!["service", "create", "--name", "db", "--constraint", "node.hostname==n1"];
    create.extend(["--mount", "type=volume,source=data,target=/data", "--mount", "type=volume,source=log,target=/log"]);
    create.extend(["--backup", "2s", "--backup-keep", "last=2", "--backup-verify", "3s"]);
    create.extend(["--backup-before", "echo dump >> /log/dumps", "--stop-grace-period", "0s"]);
    let _ = home.shoal(create).args(["--detach", IMAGE, "sleep", "1000"]).ok();
    let status = || get(store, "services/db")["backups"][0].clone();
    let wait = |what: &str, holds: &dyn Fn(&Value) -> bool| eventually(what, PATIENCE, || Some(status()).filter(holds));
    let doctor = ["mesh", "doctor"];

    // The other node stores the backups, adds the state of the mesh, and then verifies them.
    let first = wait("the first backup", &|status| status["last_ms"].is_u64());
    assert_eq!(first["volumes"], serde_json::json!(["data", "log"]));
    let repository = Path::new(first["copies"][0].as_str().unwrap().strip_prefix("n2:").unwrap());
    eventually("the state of the mesh is stored", PATIENCE, || {
        let is_stored = |row: &Value| row.to_string().contains("/state/") && row["body"]["success"].is_object();
        get(store, "rows/backup-status").as_array()?.iter().any(is_stored).then_some(())
    });
    wait("a verified backup", &|status| status["verified_ms"].is_u64());
    shows(store, &["volume", "ls"], "LAST BACKUP");
    shows(store, &["service", "inspect", "--pretty", "db"], "Last backup:  db.1 to mesh");
    shows(store, &["query", "shoal_backup_last_success_timestamp_seconds"], "db.1");
    shows(store, &doctor, "recovery-key-unsaved");
    let _ = store.shoal(["backup", "key"]).ok();

    let mut seen = BTreeSet::new();
    eventually("the retention keeps two snapshots of three", PATIENCE, || {
        let list = store.shoal(["backup", "ls", "-q", "data"]).run().stdout;
        seen.extend(list.lines().map(str::to_owned));
        (seen.len() > 2 && list.lines().count() == 2).then_some(())
    });
    assert!(fs::read_to_string(home.host.root().join("data/volumes/log/_data/dumps")).unwrap().contains("dump"));

    let config = repository.join("config");
    let intact = fs::read(&config).unwrap();
    fs::write(&config, vec![0; intact.len()]).unwrap();
    // The backup of the mesh's state can fail first.
    let report = shows(store, &doctor, "db.1 to mesh failed on n1");
    assert!(report.contains("backup-failed") && report.contains("backup create n1:data n1:log"), "{report}");
    shows(store, &["alert", "ls"], "BackupFailed");
    fs::write(&config, intact).unwrap();
    eventually("the conditions end", PATIENCE, || store.shoal(doctor).run().status.success().then_some(()));

    // The status outlasts a restart, and a manual backup counts.
    let _ = home.shoal(["service", "update", "--detach", "--backup", "@yearly", "db"]).ok();
    let _ = home.shoal(["mesh", "down"]).ok();
    home.up(None);
    let before = status()["last_ms"].as_u64().unwrap();
    let _ = home.shoal(["backup", "create", "data"]).ok();
    wait("the manual backup counts", &|status| status["last_ms"].as_u64() > Some(before));

    for pack in files(&repository.join("data")).iter().flat_map(|folder| files(folder)) {
        fs::remove_file(pack).ok();
    }
    shows(home, &doctor, "backup-damaged");

    let _ = home.shoal(["service", "update", "--detach", "--no-backup", "db"]).ok();
    eventually("the rows go", PATIENCE, || get(store, "rows/backup-status").as_array()?.is_empty().then_some(()));
}

#[test]
fn jobs_global_services_and_stopped_replicas_are_backed_up_too() {
    let mesh = Mesh::with(&[&[]]);
    let node = &mesh.nodes[0];
    let folder = node.host.root().join("repository");
    let root = node.host.root().display();
    let bind = format!("type=bind,source={root}/config,target=/host");
    fs::create_dir_all(node.host.root().join("config")).unwrap();
    let create = |name: &str, flags: &[&str], script: &str| {
        let mount = format!("type=volume,source={name}-{{{{.Node.Hostname}}}},target=/data");
        let command = node.shoal(["service", "create", "--detach", "--stop-grace-period", "0s", "--name", name]);
        let command = command.args(["--mount", &mount, "--backup", "2s", "--backup-to"]).arg(&folder);
        let _ = command.args(flags).args([IMAGE, "sh", "-c", script]).ok();
    };
    create("job", &["--mode", "replicated-job"], "echo done > /data/file");
    create("agent", &["--global", "--mount", &bind], "sleep 1000");
    create("idle", &["--backup-before", "false"], "sleep 1000");
    shows(node, &["mesh", "doctor"], "idle.1 to");
    // The hook no longer fails, because a stopped replica has none.
    let _ = node.shoal(["service", "scale", "--detach", "idle=0"]).ok();
    for name in ["job", "agent", "idle"] {
        shows(node, &["backup", "ls"], &format!("{name}-n1"));
    }
    shows(node, &["service", "explain", "agent"], &format!("its backups leave out the host path {root}/config"));
}

#[test]
fn the_last_backup_is_known_to_the_new_home_after_a_move() {
    let mesh = Mesh::new();
    let line = |node: &Node, line: &str| node.shoal(line.split(' ')).deadline(3 * PATIENCE).ok();
    mesh.nodes[1..].iter().for_each(Node::load_image);
    let mounts = "--mount type=volume,source=data,target=/data --mount type=volume,source=log,target=/log";
    let flags = "--backup @yearly --stop-grace-period 0s --wait";
    line(&mesh.nodes[0], &format!("service create --name db {mounts} {flags} {IMAGE} sleep 1000"));
    let status = |node: &Node| get(node, "services/db")["backups"][0].clone();
    let name =
        eventually("the replica has a home", PATIENCE, || status(&mesh.nodes[0])["node"].as_str().map(str::to_owned));
    let home = mesh.nodes.iter().find(|node| node.name == name).unwrap();
    let other = mesh.nodes.iter().find(|node| node.name != name).unwrap();
    line(home, "backup create data");
    eventually("the backup counts", PATIENCE, || status(other)["last_ms"].as_u64());

    line(home, &format!("node drain --move-volumes {name}"));
    let is_moved = |status: &Value| status["node"] != name.as_str() && status["volumes"][1] == "log";
    let moved = eventually("the volumes have moved", 2 * PATIENCE, || Some(status(other)).filter(is_moved));
    assert!(moved["last_ms"].is_u64(), "{moved}");
    let successor = mesh.nodes.iter().find(|node| moved["node"] == node.name.as_str()).unwrap();
    eventually("two nodes have the history", PATIENCE, || {
        let has_history = |row: &&Value| row.to_string().contains("/backup/db/") && row["body"]["success"].is_object();
        (get(successor, "rows/backup-status").as_array()?.iter().filter(has_history).count() == 2).then_some(())
    });
}
