//! Tests that a replica never starts without its data, and that a drain does not leave it stopped.

use crate::mesh::rig::{IMAGE, Mesh, Node, PATIENCE};
use integration::{Cmd, Host, eventually};
use std::fs;
use std::time::Duration;

const ROW: &str = "precious";

fn shoal(node: &Node, line: &str) -> Cmd {
    node.shoal(line.split(' ')).deadline(Duration::from_secs(90))
}

fn container(node: &Node) -> Option<String> {
    shoal(node, "ps -q --filter label=shoal.service=db").run().stdout.lines().next().map(str::to_owned)
}

/// Starts the service `db` on `n1`, with a file in its volume `data`.
fn create_database(node: &Node) {
    let flags = "--mount src=data,dst=/data --stop-grace-period 0s --constraint node.name==n1";
    let _ = shoal(node, &format!("service create -d --name db {flags} {IMAGE} sleep 1000")).ok();
    let id = eventually("the database runs", PATIENCE, || container(node));
    let _ = node.shoal(["exec", &id, "touch", &format!("/data/{ROW}")]).ok();
    let _ = shoal(node, "service update -d --constraint-rm node.name==n1 db").ok();
}

/// Waits until the database runs on the node, and returns the names of its files.
fn files(node: &Node) -> String {
    eventually("the database runs", PATIENCE, || {
        let listed = node.shoal(["exec", &container(node)?, "ls", "/data"]).run();
        listed.status.success().then(|| listed.stdout.trim().to_owned())
    })
}

fn expect_wait(node: &Node, reason: &str) {
    eventually(reason, PATIENCE, || {
        assert_eq!(container(node), None, "the database started without its data");
        shoal(node, "service explain db").run().stdout.contains(reason).then_some(())
    });
}

#[track_caller]
fn expect_text(text: &str, part: &str) {
    assert!(text.contains(part), "{part:?} is not in: {text}");
}

#[test]
fn a_replica_waits_for_a_volume_that_is_missing_at_its_home() {
    let mesh = Mesh::with(&[&[]]);
    let node = &mesh.nodes[0];
    create_database(node);
    let volumes = node.host.root().join("data/volumes");
    let unmounted = node.host.root().join("data/unmounted");
    let boot_without_volumes = || {
        node.kill();
        eventually("the host is off", PATIENCE, || container(node).is_none().then_some(()));
        fs::rename(&volumes, &unmounted).expect("the folder exists");
        node.up(None);
        expect_wait(node, "volume data is missing on node n1");
    };
    boot_without_volumes();
    fs::rename(&unmounted, &volumes).expect("no volume was created");
    assert_eq!(files(node), ROW);

    boot_without_volumes();
    let _ = shoal(node, "service update -d --force-new-volume db").ok();
    assert_eq!(files(node), "");
}

#[test]
fn a_restored_service_waits_until_its_volume_is_imported() {
    let old = Mesh::with(&[&[]]);
    let old = &old.nodes[0];
    create_database(old);
    let backup = old.host.root().join("mesh.backup");
    let tar = old.host.root().join("data.tar");
    let _ = shoal(old, "backup mesh create").arg(&backup).ok();
    let exports = ["data", "n1:data"].map(|volume| shoal(old, "volume export -o").arg(&tar).arg(volume).run());

    let new = Mesh::with(&[&[]]);
    let new = &new.nodes[0];
    let restored = shoal(new, "backup mesh restore").arg(&backup).run().expect_success();
    expect_wait(new, "no longer a member");
    expect_text(&restored.stderr, "shoal volume import NODE:data");
    let _ = shoal(new, "volume import data").input("not an archive").run().expect_failure();
    assert_eq!(shoal(new, "volume ls -q").ok().trim(), "");
    let _ = shoal(new, "service update -d --constraint-add node.labels.disk==ssd db").ok();
    expect_text(&shoal(new, "volume import data").arg(&tar).run().expect_success().stderr, "db.1 cannot run on n1");
    let _ = shoal(new, "service update -d --constraint-rm node.labels.disk==ssd db").ok();
    assert_eq!(files(new), ROW);
    exports.iter().for_each(|export| expect_text(&export.stderr, "in use"));
}

#[test]
fn a_host_that_rejoined_can_adopt_its_volume() {
    let mesh = Mesh::with(&[&[], &[]]);
    let [home, other] = &mesh.nodes[..] else { panic!("two nodes") };
    create_database(home);
    let _ = shoal(home, "mesh leave --yes").ok();
    home.up(shoal(other, "mesh token create").ok().split_whitespace().last());
    expect_wait(other, "shoal volume adopt n1:data");
    expect_text(&shoal(other, "mesh doctor").run().stdout, "n1 was removed from the mesh: volume data");
    let _ = shoal(other, "volume adopt n2:data").run().expect_failure();
    let _ = shoal(other, "service update -d --constraint-add node.labels.disk==ssd db").ok();
    let adopted = shoal(other, "volume adopt n1:data").run().expect_success();
    expect_text(&adopted.stderr, "db.1 cannot run on n1, which now has its volume (lack node.labels");
    let _ = shoal(other, "service update -d --constraint-rm node.labels.disk==ssd db").ok();
    assert_eq!(files(home), ROW);
}

#[test]
fn a_move_that_cannot_succeed_stops_nothing() {
    let mesh = Mesh::of(vec![(Host::new("node"), &[]), (Host::new("node").with_disk(96), &[])]);
    let [home, target] = &mesh.nodes[..] else { panic!("two nodes") };
    create_database(home);
    let running = container(home);
    let refusal = |line: &str| shoal(home, line).deadline(PATIENCE).run().expect_code(1).stderr;

    // A copy that no container has used is not in its node's published facts if it is empty.
    let _ = shoal(home, "volume create empty").ok();
    let _ = shoal(home, "volume copy n1:empty n2:data").ok();
    expect_text(&refusal("node drain --move-volumes n1"), "shoal volume rm n2:data");
    let _ = shoal(target, "volume rm data").ok();

    let _ = Cmd::new("fallocate").args(["-l", "100M"]).arg(home.host.root().join("data/volumes/data/_data/big")).ok();
    expect_text(&refusal("node drain --dry-run --move-volumes n1"), "its disk has space for");
    expect_text(&refusal("service update -d --constraint-add node.name==n2 db"), "excludes node n1");
    let _ = refusal("service update --mount-add type=bind,src=/absent,dst=/absent,ro --update-deadline 3s db");
    eventually("the failed update forbids the move", PATIENCE, || {
        refusal("node drain --dry-run --move-volumes n1").contains("shoal service rollback db").then_some(())
    });
    expect_text(&refusal("node drain --move-volumes n1"), "shoal service rollback db");
    assert_eq!(container(home), running);
}

#[test]
fn a_failed_move_never_stops_the_replica() {
    let mesh = Mesh::with(&[&[], &[]]);
    let [home, target] = &mesh.nodes[..] else { panic!("two nodes") };
    create_database(home);
    let running = container(home);
    // The target cannot create the folder that receives the copy.
    fs::create_dir_all(target.host.root().join("data/volumes")).expect("the folder is writable");
    fs::write(target.host.root().join("data/volumes/.mirrors"), "").expect("the folder is writable");
    let refused = shoal(home, "volume copy n1:data n2:other").run().expect_failure();
    assert!(refused.stderr.contains("inconsistent") && !refused.stderr.contains("resume"), "{refused:?}");
    let late = shoal(home, "node drain --move-volumes --wait-timeout 3s n1").deadline(PATIENCE).run().expect_code(4);
    assert!(!late.stderr.contains("inconsistent"), "the drain shows the error of the copy: {late:?}");
    expect_text(&late.stderr, "service db will be unavailable");
    let failed = shoal(home, "node drain --move-volumes n1").run().expect_code(1);
    expect_text(&failed.stderr, "db.1 keeps running");
    expect_text(&failed.stderr, "failed to move volume data from n1 to n2");
    assert_ne!(shoal(target, "images -q").ok().trim(), "", "the image is fetched during the copy");
    assert_eq!(container(home), running);
    assert_eq!(files(home), ROW);
}

#[test]
fn a_replica_runs_while_its_volume_is_copied_and_a_cancelled_drain_cleans_up() {
    let mesh = Mesh::with(&[&[], &[]]);
    let [home, target] = &mesh.nodes[..] else { panic!("two nodes") };
    create_database(home);
    let running = container(home).expect("the database runs");
    let mirrors = target.host.root().join("data/volumes/.mirrors");
    let count = || fs::read_dir(&mirrors).map_or(0, Iterator::count);
    // The node cannot open a volume while it is locked, so the move stays in its first phase.
    let folder = home.host.root().join("data/volumes/data");
    let lock = fs::File::create(folder.join("reading")).expect("the folder is writable");
    lock.lock().expect("no transfer runs");
    let waits = shoal(home, "node drain --move-volumes --wait-timeout 1s n1").deadline(PATIENCE).run().expect_code(4);
    expect_text(&waits.stderr, "db.1 keeps running while volume data is copied");
    let _ = home.shoal(["exec", &running, "touch", "/data/second"]).ok();
    // An active node begins no pass. It finishes one, but does not stop the replica.
    await_pass(home);
    let _ = shoal(home, "node activate n1").ok();
    drop(lock);
    eventually("the copy has arrived", PATIENCE, || (count() == 1).then_some(()));
    eventually("the copy is removed", PATIENCE, || (count() == 0).then_some(()));
    assert_eq!(container(home).as_ref(), Some(&running));

    let _ = shoal(home, "node drain --move-volumes --wait n1").deadline(PATIENCE).ok();
    assert_eq!((files(target), count()), (format!("{ROW}\nsecond"), 0));
}

/// Waits until a pass of a move waits for the lock of the volume `data`.
fn await_pass(home: &Node) {
    let descriptors = format!("/proc/{}/fd", home.agent());
    eventually("the pass waits for the lock", PATIENCE, || {
        let mut files = fs::read_dir(&descriptors).ok()?.flatten().filter_map(|entry| fs::read_link(entry.path()).ok());
        files.any(|file| file.ends_with("data/reading")).then_some(())
    });
}

#[test]
fn a_move_ends_when_its_home_is_activated_or_paused_or_its_target_is_drained() {
    for (mover, command, cause) in [
        ("volume move data", "node activate n1", "was cancelled"),
        ("mesh leave --yes", "node pause n1", "was cancelled"),
        ("volume move data", "node drain n2", "the target node is drained"),
    ] {
        let mesh = Mesh::with(&[&[], &[]]);
        let home = &mesh.nodes[0];
        create_database(home);
        if mover.starts_with("mesh") {
            // A departure hands over only the volumes that have a standby.
            let _ = shoal(home, "service update --standby-every 1h db").ok();
            eventually("the standby has its copy", PATIENCE, || {
                shoal(home, "mesh leave --dry-run").run().stdout.contains("n2").then_some(())
            });
        }
        let running = container(home);
        let lock = fs::File::create(home.host.root().join("data/volumes/data/reading")).expect("it is writable");
        lock.lock().expect("no transfer runs");
        std::thread::scope(|scope| {
            let moved = scope.spawn(|| shoal(home, mover).deadline(2 * PATIENCE).run());
            await_pass(home);
            let _ = shoal(home, command).ok();
            expect_text(&moved.join().expect("no panic").expect_code(1).stderr, cause);
        });
        assert_eq!(container(home), running);
        mesh.all_alive();
    }
}

#[test]
fn a_volume_moves_off_a_full_disk() {
    let mesh = Mesh::of(vec![(Host::new("node").with_disk(96), &[]), (Host::new("node"), &[])]);
    let [home, target] = &mesh.nodes[..] else { panic!("two nodes") };
    create_database(home);
    home.host.disk().fill();
    std::thread::scope(|scope| {
        let drain = scope.spawn(|| shoal(target, "node drain --move-volumes --wait --wait-timeout 60s n1").ok());
        // Stopping the container frees a few blocks, so keep taking them.
        eventually("the drain ends", 4 * PATIENCE, || {
            home.host.disk().fill();
            drain.is_finished().then_some(())
        });
    });
    assert_eq!(files(target), ROW);
}

#[test]
fn a_failed_import_does_not_end_the_wait_for_a_volume() {
    let mesh = Mesh::with(&[&[]]);
    let node = &mesh.nodes[0];
    create_database(node);
    let root = node.host.root();
    let data = root.join("data/volumes/data/_data");
    eventually("the node has seen the data", PATIENCE, || {
        fs::read_to_string(root.join("data/volume-identities/data"))
            .ok()?
            .to_lowercase()
            .contains("filled")
            .then_some(())
    });
    node.kill();
    eventually("the host is off", PATIENCE, || container(node).is_none().then_some(()));
    let script = format!(
        "cd \"$0\"; seq 99999 > rest; tar cf \"$1/whole\" {ROW} rest; rm *; head -c 9000 \"$1/whole\" > \"$1/cut\""
    );
    let _ = Cmd::new("sh").args(["-ec", &script]).arg(&data).arg(root).ok();
    assert!(!shoal(node, "volume import data").arg(root.join("cut")).run().status.success());
    assert!(!data.join(ROW).exists(), "a failed import leaves no file");
    // An import that is killed while it moves the files into place leaves some of them.
    fs::write(data.join(ROW), "row").expect("the test has permission");
    node.up(None);
    expect_wait(node, "volume data is missing on node n1");
    let _ = shoal(node, "volume import data").arg(root.join("whole")).ok();
    expect_text(&files(node), "rest");
}

#[test]
fn commands_check_the_volume_of_a_running_replica_first() {
    let mesh = Mesh::with(&[&[]]);
    let node = &mesh.nodes[0];
    create_database(node);
    let _ = shoal(node, "service wait db").ok();
    let running = container(node);
    let data = node.host.root().join("data");
    fs::rename(data.join("volumes/data"), data.join("unmounted")).expect("the volume exists");
    // The update fails whether or not the node's periodic check has noticed the loss.
    expect_text(&shoal(node, "service restart --wait-timeout 60s db").run().expect_code(1).stderr, "missing");
    assert_eq!(container(node), running);
    let _ = shoal(node, "volume adopt n1:typo").run().expect_failure();
    let _ = shoal(node, "volume create spare").ok();
    let warnings = shoal(node, "mesh leave --yes").run().expect_success().stderr;
    expect_text(&warnings, "data has its only data on n1");
    expect_text(&warnings, "no service uses leave the mesh with n1: spare;");
}

#[test]
fn volumes_that_a_container_has_created_again_are_not_taken_for_the_lost_ones() {
    let mesh = Mesh::with(&[&[]]);
    let node = &mesh.nodes[0];
    let script = format!("touch /data/{ROW}; exec sleep 1000");
    for flags in
        ["--name db --mount src=db-{{.Node.Hostname}},dst=/data", "--name agent --global --mount src=spool,dst=/data"]
    {
        let create = format!("service create --wait --stop-grace-period 0s {flags} {IMAGE} sh -c");
        let _ = shoal(node, &create).arg(&script).ok();
    }
    let root = node.host.root();
    let is_known = |name: &&str| {
        fs::read_to_string(root.join("data/volume-identities").join(name)).is_ok_and(|text| text.contains("filled"))
    };
    // The node checks its volumes every two seconds.
    let _ = integration::soon(PATIENCE, || ["db-n1", "spool"].iter().all(is_known).then_some(()));
    node.kill();
    eventually("the host is off", PATIENCE, || container(node).is_none().then_some(()));
    fs::rename(root.join("data/volumes"), root.join("data/unmounted")).expect("the folder exists");
    let _ = shoal(node, &format!("run --rm -v db-n1:/a -v spool:/b {IMAGE} touch /a/other /b/other")).ok();
    node.up(None);
    expect_wait(node, "volume db-n1 is missing on node n1");
    eventually("the volume of the global service is missing", PATIENCE, || {
        shoal(node, "mesh doctor").run().stdout.contains("shoal volume adopt n1:spool").then_some(())
    });
    assert_eq!(shoal(node, "ps -q").ok().trim(), "");

    let _ = shoal(node, "volume adopt n1:db-n1").ok();
    expect_text(&files(node), "other");
    let _ = shoal(node, "volume adopt n1:spool").ok();
    eventually("both replicas run", 2 * PATIENCE, || (shoal(node, "ps -q").ok().lines().count() == 2).then_some(()));
}

#[test]
fn a_node_does_not_start_below_the_mount_point_of_its_data() {
    let host = Host::new("node");
    let data = host.root().join("data");
    let _ = fs::remove_dir_all(&data);
    let disk = integration::Disk::new(&data, 96);
    let up = || host.shoal(["mesh", "up", "--detach", "--listen", "127.0.0.1:4700"]).deadline(PATIENCE).run();
    let _ = up().expect_success();
    let _ = host.shoal(["mesh", "down"]).deadline(PATIENCE).ok();
    drop(disk);
    let refused = up();
    let _ = host.shoal(["mesh", "down"]).deadline(PATIENCE).run();
    expect_text(&refused.expect_failure().stderr, "is not mounted");
}

#[test]
fn no_volume_is_stored_below_the_mount_point_of_an_absent_disk() {
    let host = Host::new("volumes");
    let data = host.root().join("data");
    fs::create_dir_all(&data).expect("the root is writable");
    let disk = integration::Disk::new(&data.join("volumes"), 96);
    let _ = host.shoal(["volume", "create", "first"]).ok();
    drop(disk);
    let record = data.join("volume-identities/.mount");
    for command in [
        "volume create second",
        "volume ls",
        "volume export first",
        "volume inspect first",
        "volume prune -f",
        "volume rm -f first",
        "volume adopt first",
    ] {
        let refused = host.shoal(command.split(' ')).run().expect_failure().stderr;
        expect_text(&refused, &format!("is not mounted; mount it, or remove {}", record.display()));
    }
    fs::remove_file(record).expect("the hint names a file");
    let _ = host.shoal(["volume", "create", "second"]).ok();
}

#[test]
fn a_replica_that_has_started_on_both_sides_of_a_partition_leaves_a_loss() {
    let mesh = Mesh::with(&[&[], &[]]);
    let [first, second] = &mesh.nodes[..] else { panic!("two nodes") };
    mesh.nodes.iter().for_each(Node::load_image);
    let flags = "--replicas 0 --mount src=data,dst=/data --stop-grace-period 0s";
    let create = format!("service create -d --name db {flags} {IMAGE} sh -c");
    let _ = shoal(first, &create).arg(format!("touch /data/{ROW}; exec sleep 1000")).ok();
    eventually("both know the service", PATIENCE, || shoal(second, "service ls").ok().contains("db").then_some(()));
    mesh.lan.cable(second.plug, false);
    for node in [first, second] {
        eventually("the other node is down", PATIENCE, || (node.json(&["mesh", "status"])["down"] == 1).then_some(()));
        let _ = shoal(node, "service scale --detach db=1").ok();
        files(node);
    }
    mesh.lan.cable(second.plug, true);
    eventually("the loss is reported", 2 * PATIENCE, || {
        shoal(first, "mesh doctor").run().stdout.contains("n2 keeps its writes").then_some(())
    });
}
