//! Planned stops and updates of a replica with a standby lose no write and stop nothing unasked.

use super::{container, explained, inside};
use crate::locks::group::voter_and_learner;
use crate::mesh::disks::api;
use crate::mesh::rig::{IMAGE, Mesh, Node, PATIENCE};
use integration::{Cmd, Scratch, eventually, soon, unchanged};
use std::os::unix::fs::PermissionsExt as _;
use std::time::Duration;

const FAILS_OVER: &str = "--partition single --standby-max-loss 10m";

fn shoal(node: &Node, line: &str) -> Cmd {
    node.shoal(line.split_whitespace()).deadline(3 * PATIENCE)
}

/// Creates the service `db`, whose standby is not renewed during a test. Returns its warnings.
fn create(mesh: &Mesh, flags: &str) -> String {
    mesh.nodes.iter().for_each(Node::load_image);
    let line = format!(
        "service create --name db --detach --stop-grace-period 100ms --standby-every 5m --mount \
         type=volume,source=data,target=/data --mount type=volume,source=log,target=/log {flags} {IMAGE} sleep 1000"
    );
    shoal(&mesh.nodes[0], &line).run().expect_success().stderr
}

/// Waits for the standby, and then makes a write that it lacks. Returns the home and the holder.
fn write_after_the_copy(mesh: &Mesh) -> (&Node, &Node) {
    let home = eventually("the replica runs", PATIENCE, || mesh.nodes.iter().find(|it| inside(it, "true").is_some()));
    let holder = soon(2 * PATIENCE, || {
        let view = api(home, "volumes");
        let is_own = |volume: &&serde_json::Value| volume["name"] == "data" && volume["node_name"] == *home.name;
        let name = view["volumes"].as_array()?.iter().find(is_own)?["standby"]["node"].clone();
        mesh.nodes.iter().find(|node| name == *node.name)
    });
    let holder = holder.unwrap_or_else(|| panic!("there is no standby: {}", explained(home)));
    inside(home, "echo row > /data/rows; echo line > /log/lines").expect("the replica runs");
    (home, holder)
}

#[track_caller]
fn has_the_write(node: &Node) {
    let read = soon(2 * PATIENCE, || inside(node, "cat /data/rows /log/lines; true"));
    assert_eq!(read.as_deref(), Some("row\nline\n"), "{}", explained(node));
}

#[test]
fn a_reboot_hands_the_replica_over_with_all_its_writes() {
    let mesh = Mesh::new();
    create(&mesh, FAILS_OVER);
    let (home, holder) = write_after_the_copy(&mesh);
    let running = container(home);
    for line in ["mesh down", "mesh down --reboot", "mesh leave", "node drain --move-volumes self"] {
        let plan = shoal(home, &format!("{line} --dry-run")).ok();
        assert!(plan.contains("volume data"), "{line}: {plan}");
    }
    let plan = shoal(home, "service rm db --dry-run").run().expect_success().stderr;
    assert!(plan.contains("the standby copies of service db end"), "{plan}");
    assert_eq!(container(home), running, "a dry run has stopped the replica");
    let output = shoal(home, "mesh down --reboot").run().expect_success().stderr;
    has_the_write(holder);
    assert!(output.contains(&format!("volume data moves to {}", holder.name)), "{output}");
}

#[test]
fn the_volume_of_a_cancelled_move_is_protected_and_is_no_standby_after_a_use() {
    let mesh = Mesh::new();
    create(&mesh, "");
    let (home, holder) = write_after_the_copy(&mesh);
    let listed = |node: &Node| {
        let is_own = |volume: &&serde_json::Value| volume["name"] == "data" && volume["node_name"] == *node.name;
        api(home, "volumes")["volumes"].as_array().expect("a list").iter().find(is_own).expect("it exists").clone()
    };
    // The last pass of a move leaves this state. No command can cancel it at that moment.
    let folder = holder.host.root().join("data/volumes");
    for volume in ["data", "log"] {
        let _ = shoal(holder, &format!("volume create {volume}")).ok();
        let copy = format!("move/{volume}/{}", listed(home)["node"].as_str().expect("an id"));
        let mark = serde_json::json!({"copy": copy, "sum": {"bytes": 0, "digest": ""}});
        std::fs::write(folder.join(volume).join("arrived"), mark.to_string()).expect("the volume exists");
        std::fs::write(folder.join(volume).join("stand-in"), volume).expect("the volume exists");
    }
    std::fs::remove_dir_all(folder.join(".mirrors")).expect("the copy exists");

    assert!(shoal(home, "volume ls").ok().contains(&format!("copy from {}", home.name)), "{}", explained(home));
    let mount = format!("run --rm --network none -v data:/data {IMAGE} touch /data/other");
    let backup = format!("backup create {}:data", holder.name);
    for line in [&format!("volume rm {}:data", holder.name), "volume rm data", &mount, &backup] {
        let refusal = shoal(holder, line).run();
        assert!(!refusal.status.success() && refusal.stderr.contains("unfinished move"), "{}", refusal.stderr);
    }
    let place = format!("--mode global --constraint node.name=={} --mount source=data,target=/data", holder.name);
    let _ = shoal(home, &format!("service create --name agent --detach {place} {IMAGE} sleep 1000")).ok();
    eventually("a global service is refused too", PATIENCE, || {
        shoal(home, "service ps --no-trunc agent").ok().contains("unfinished move").then_some(())
    });
    let _ = shoal(home, "service rm agent").ok();
    assert_eq!(listed(home)["standby"]["node"], *holder.name);
    std::fs::remove_file(folder.join("data/stand-in")).expect("the marker exists");
    let _ = shoal(holder, &mount).ok();
    eventually("another node has the standby", 2 * PATIENCE, || {
        listed(home)["standby"]["node"].as_str().filter(|name| *name != holder.name).map(drop)
    });
}

#[test]
fn a_stop_and_a_removal_hand_the_replica_over_too() {
    let mesh = Mesh::new();
    create(&mesh, FAILS_OVER);
    let (first, second) = write_after_the_copy(&mesh);
    let _ = shoal(first, "mesh down").ok();
    has_the_write(second);
    first.up(None);
    mesh.all_alive();

    inside(second, "echo old > /data/rows; echo old > /log/lines").expect("the replica runs");
    let (_, third) = write_after_the_copy(&mesh);
    let remove = format!("node rm --force {}", second.name);
    eventually("the other node knows the standby", PATIENCE, || {
        shoal(third, &format!("{remove} --dry-run")).ok().contains("volume data moves to").then_some(())
    });
    let _ = shoal(third, &remove).ok();
    has_the_write(third);
}

#[test]
fn the_shutdown_of_a_host_hands_the_replica_over() {
    let programs = Scratch::new("systemctl");
    let program = programs.join("systemctl");
    std::fs::write(&program, "#!/bin/sh\necho stopping\n").expect("the folder is writable");
    std::fs::set_permissions(&program, std::fs::Permissions::from_mode(0o755)).expect("the file exists");
    let path = format!("{}:{}", programs.path().display(), std::env::var("PATH").expect("it is set"));
    let mesh = Mesh::new();
    for node in &mesh.nodes {
        let _ = shoal(node, "mesh down").ok();
        let _ = shoal(node, "mesh up --detach").env("PATH", &path).ok();
        mesh.all_alive();
    }
    create(&mesh, FAILS_OVER);
    let (home, holder) = write_after_the_copy(&mesh);
    home.terminate();
    home.kill();
    has_the_write(holder);
}

#[test]
fn a_standby_waits_for_a_home_whose_process_was_stopped() {
    let mesh = Mesh::new();
    create(&mesh, FAILS_OVER);
    let (home, holder) = write_after_the_copy(&mesh);
    home.terminate();
    eventually("the standby says why it waits", 2 * PATIENCE, || {
        assert_eq!(container(holder), None, "the standby was promoted");
        explained(holder).contains("announced its return").then_some(())
    });
    unchanged("the standby outwaits the lease", Duration::from_secs(20), || container(holder));
    assert_eq!(container(holder), None);
    home.up(None);
    has_the_write(home);
}

#[test]
fn an_update_keeps_the_replica_while_the_only_other_node_is_off() {
    let mesh = Mesh::with(&[&[], &[]]);
    create(&mesh, "");
    let (home, holder) = write_after_the_copy(&mesh);
    let running = container(home);
    holder.kill();
    eventually("the holder is down", PATIENCE, || (home.json(&["mesh", "status"])["down"] == 1).then_some(()));
    let warnings = shoal(home, "service update --force --detach db").run().expect_success().stderr;
    eventually("the update waits", PATIENCE, || {
        explained(home).contains("confirms that it has the current data").then_some(())
    });
    assert_eq!(container(home), running, "the replica was stopped");
    assert!(warnings.contains(&format!("until {} answers", holder.name)), "{warnings}");

    let plan = shoal(home, "mesh down --reboot").run().expect_failure().stderr;
    assert!(plan.contains("service db will be unavailable") && plan.contains("--yes"), "{plan}");
    holder.up(None);
    eventually("the update ends", 2 * PATIENCE, || container(home).filter(|new| Some(new) != running.as_ref()));
    has_the_write(home);
}

#[test]
fn a_mesh_of_two_says_that_it_needs_its_only_voter() {
    let mesh = Mesh::with(&[&[], &[]]);
    let (voter, other) = voter_and_learner(&mesh);
    let _ = shoal(&mesh.nodes[0], &format!("node pause {}", other.name)).ok();
    let warnings = create(&mesh, FAILS_OVER);
    assert!(warnings.contains("a mesh of two has one voter"), "{warnings}");
    eventually("the replica runs", PATIENCE, || container(voter));
    let _ = shoal(&mesh.nodes[0], &format!("node activate {}", other.name)).ok();
    write_after_the_copy(&mesh);
    mesh.lan.cable(voter.plug, false);
    voter.kill();
    eventually("the hint appears", 2 * PATIENCE, || explained(other).contains("shoal volume failover").then_some(()));
    let refusal = shoal(other, "volume failover --force data").run().expect_failure().stderr;
    assert!(refusal.contains("run `shoal lock recover` and repeat this command"), "{refusal}");

    let _ = shoal(other, "lock recover --yes").ok();
    // With `max_loss`, the standby may have been promoted by now.
    let promoted = shoal(other, "volume failover --force data").ok();
    assert!(promoted.contains(&format!("{}:data", other.name)), "{promoted}");
    let waits = soon(PATIENCE, || explained(other).contains("s after a recovery").then_some(()));
    assert!(waits.is_some(), "{}", explained(other));
    let runs = soon(3 * PATIENCE, || inside(other, "true"));
    assert!(runs.is_some(), "{}", explained(other));
}

#[test]
fn a_home_and_its_standby_that_stop_at_once_stop_nothing_unasked() {
    let mesh = Mesh::new();
    create(&mesh, FAILS_OVER);
    let (home, holder) = write_after_the_copy(&mesh);
    let outcomes = std::thread::scope(|scope| {
        [home, holder]
            .map(|node| scope.spawn(move || shoal(node, "mesh down").run()))
            .map(|it| it.join().expect("no panic"))
    });
    let output = format!("{}{}", outcomes[0].stderr, outcomes[1].stderr);
    assert!(outcomes.iter().any(|outcome| !outcome.status.success()), "both have stopped: {output}");
    assert!(output.contains("--yes") && !output.contains("failed to move"), "{output}");
    has_the_write(if outcomes[0].status.success() { holder } else { home });
}

#[test]
fn one_replica_moves_with_its_volumes_and_runs_when_the_command_ends() {
    let mesh = Mesh::with(&[&[], &[]]);
    mesh.nodes.iter().for_each(Node::load_image);
    let first = &mesh.nodes[0];
    let create = |name: &str, flags: &str| {
        let mounts = format!("--mount type=volume,source={name}_data,target=/data --stop-grace-period 0s {flags}");
        shoal(first, &format!("service create --name {name} {mounts} {IMAGE} sleep 1000")).ok()
    };
    let _ = shoal(first, "node pause n2").ok();
    let _ = create("pinned", "--constraint node.hostname==n1");
    let _ = create("db", "--mount type=volume,source=log,target=/log");
    let _ = shoal(first, "node activate n2").ok();
    let _ = shoal(first, "service exec db touch /data/row /log/line").ok();
    let update = "service update --mount-add type=bind,src=/absent,dst=/absent,ro --update-deadline 3s pinned";
    let _ = shoal(first, update).run().expect_code(1);
    eventually("the failed update forbids a drain", PATIENCE, || {
        shoal(first, "node drain --dry-run --move-volumes n1").run().stderr.find("service rollback pinned")
    });
    let moved = eventually("n2 takes the volume", PATIENCE, || {
        Some(shoal(first, "volume move log").run()).filter(|outcome| !outcome.stderr.contains("Nothing was changed"))
    });
    assert_eq!(moved.expect_success().stdout, "n2:log\n");
    let _ = shoal(first, "service exec db cat /data/row /log/line").ok();
    assert!(shoal(first, "volume move n1:log").run().expect_failure().stderr.contains("no replica on n1"));
    assert!(shoal(first, "volume move pinned_data").run().expect_failure().stderr.contains("Nothing was changed"));
}
