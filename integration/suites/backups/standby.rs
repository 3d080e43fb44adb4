//! Standby copies on three nodes: their promotion, and the return of the former home.

mod planned;

use crate::mesh::disks::{api, freeze};
use crate::mesh::rig::{IMAGE, Mesh, Node, PATIENCE};
use integration::{Host, eventually, soon};
use std::time::{SystemTime, UNIX_EPOCH};

fn container(node: &Node) -> Option<String> {
    let ids = node.shoal(["ps", "-q", "--filter", "label=shoal.service=db"]).run().stdout;
    ids.split_whitespace().next().map(str::to_owned)
}

/// Runs a shell command in the node's replica.
fn inside(node: &Node, script: &str) -> Option<String> {
    let ran = node.shoal(["exec", &container(node)?, "sh", "-c", script]).run();
    ran.status.success().then_some(ran.stdout)
}

fn explained(node: &Node) -> String {
    node.shoal(["service", "explain", "db"]).run().stdout + &node.shoal(["volume", "ls"]).run().stdout
}

/// Returns the node with the standby copy of `data`, once the copy has all writes up to now.
fn renewed<'a>(mesh: &'a Mesh, home: &Node) -> &'a Node {
    let now_ms = SystemTime::now().duration_since(UNIX_EPOCH).expect("it is after 1970").as_millis();
    let name = soon(PATIENCE, || {
        let view = api(home, "volumes");
        let standby = &view["volumes"]
            .as_array()?
            .iter()
            .find(|volume| volume["name"] == "data" && volume["node_name"] == *home.name)?["standby"];
        (u128::from(standby["as_of_ms"].as_u64()?) > now_ms).then(|| standby["node"].clone())
    });
    let name = name.unwrap_or_else(|| panic!("the standby is not renewed: {}", explained(home)));
    mesh.nodes.iter().find(|node| name == *node.name).expect("a node of the mesh")
}

/// Creates a service with two volumes and writes to both. Returns its home and its standby's node.
fn service<'a>(mesh: &'a Mesh, flags: &str) -> (&'a Node, &'a Node) {
    let words = format!(
        "service create --name db --detach --stop-grace-period 100ms --standby-every 1s --mount \
         type=volume,source=data,target=/data --mount type=volume,source=log,target=/log {flags} {IMAGE} sleep 1000"
    );
    let _ = mesh.nodes[0].shoal(words.split_whitespace()).ok();
    let write = |node: &&Node| inside(node, "echo row > /data/rows; echo line > /log/lines").is_some();
    let home = eventually("the replica runs", PATIENCE, || mesh.nodes.iter().find(write));
    let holder = renewed(mesh, home);
    let has_image = || holder.shoal(["images", "-q"]).ok().lines().next().map(drop);
    eventually("the standby's node has the image", PATIENCE, has_image);
    (home, holder)
}

fn serves_the_copy(node: &Node) {
    let read = soon(PATIENCE, || inside(node, "cat /data/rows /log/lines"));
    assert_eq!(read.as_deref(), Some("row\nline\n"), "{}", explained(node));
}

/// Waits until the former home has renamed `data`, and returns the new name.
fn kept_aside(home: &Node) -> String {
    eventually("the former home renames its volume", PATIENCE, || {
        home.shoal(["volume", "ls", "-q"])
            .ok()
            .lines()
            .find(|name| name.starts_with("data.superseded-"))
            .map(str::to_owned)
    })
}

#[test]
fn a_promoted_standby_serves_and_the_returning_home_only_keeps_its_data() {
    let mesh = Mesh::new();
    let (home, holder) = service(&mesh, "");
    let listed = holder.shoal(["volume", "ls"]).ok();
    assert!(listed.contains("STANDBY") && listed.contains(&format!("{}, ", holder.name)), "{listed}");
    let refused = holder.shoal(["volume", "promote", "--force", "data"]).run().expect_failure();
    assert!(refused.stderr.contains(&format!("volume move {}:data", home.name)), "{}", refused.stderr);

    let _ = home.shoal(["backup", "create", "data"]).deadline(2 * PATIENCE).ok();
    renewed(&mesh, home);

    mesh.lan.cable(home.plug, false);
    inside(home, "echo lost >> /data/rows").expect("the replica runs on");
    home.kill();
    let third = mesh.nodes.iter().find(|node| node.name != home.name && node.name != holder.name).expect("three nodes");
    // The standby's node may count the home as lost only seconds later.
    eventually("the hint appears", PATIENCE, || explained(third).contains("shoal volume failover").then_some(()));
    assert!(doctor(third).contains("shoal volume failover"), "{}", doctor(third));
    for (command, reason) in [("restore", "is newer than the snapshot"), ("backup", "has no running home")] {
        let refused = third.shoal(["volume", command, "data"]).run().expect_failure().stderr;
        assert!(refused.contains(reason), "{refused}");
    }
    let prompt = third.shoal(["volume", "promote", "log"]).run().expect_failure().stderr;
    assert!(prompt.contains("--force"), "{prompt}");
    assert!(prompt.contains("gives up the writes from") && container(holder).is_none(), "{prompt}");
    let promoted = third.shoal(["volume", "promote", "--force", "log"]).ok();
    assert_eq!(promoted, format!("{0}:data\n{0}:log\n", holder.name));
    serves_the_copy(holder);
    assert!(third.shoal(["volume", "promote", "--force", "log"]).run().stderr.contains("nothing was changed"));

    // The home boots with its old table, and reaches no other node. It starts nothing for 20 s.
    home.up(None);
    let waits = soon(2 * PATIENCE, || {
        assert_eq!(container(home), None, "the former home serves its old data");
        explained(home).contains("confirms that it has the current data").then_some(())
    });
    assert!(waits.is_some(), "{}", explained(home));
    mesh.lan.cable(home.plug, true);
    let kept = kept_aside(home);
    assert_eq!(container(home), None);
    assert_eq!(renewed(&mesh, holder).name, third.name);

    let _ = holder.shoal(["service", "rm", "db"]).ok();
    let _ = home.shoal(["volume", "prune", "--services", "--force"]).run();
    let folder = home.shoal(["volume", "inspect", "--format", "{{.Mountpoint}}", &kept]).ok();
    assert_eq!(std::fs::read_to_string(format!("{}/rows", folder.trim())).expect("it is kept"), "row\nlost\n");
    assert!(home.shoal(["volume", "ls"]).ok().contains("this is the old data"));
}

#[test]
fn older_data_does_not_replace_the_standby_of_a_lost_home_unasked() {
    let mesh = Mesh::new();
    let (home, holder) = service(&mesh, "");
    let third = mesh.nodes.iter().find(|node| node.name != home.name && node.name != holder.name).expect("three nodes");
    let run = |line: &str| third.shoal(line.split(' ')).deadline(3 * PATIENCE).run();
    let archive = home.host.root().join("data.tar").display().to_string();
    let _ = home.shoal(["volume", "export", "-o", &archive, "data"]).ok();
    let _ = home.shoal(["backup", "create", "data"]).deadline(2 * PATIENCE).ok();

    mesh.lan.cable(third.plug, false);
    eventually("the home seems lost", 2 * PATIENCE, || explained(third).contains("volume failover").then_some(()));
    eventually("the standby's node seems lost", PATIENCE, || {
        (run("node ls").stdout.matches("Down").count() == 2).then_some(())
    });
    let refused = run("backup restore data").expect_failure().stderr;
    assert!(refused.contains("may be newer than the snapshot"), "{refused}");
    mesh.lan.cable(third.plug, true);
    mesh.all_alive();

    mesh.lan.cable(home.plug, false);
    home.kill();
    eventually("the home is lost", PATIENCE, || explained(third).contains("any other data replaces it").then_some(()));
    let _ = run(&format!("mesh evict --yes {}", home.name)).expect_success();
    let imported = run(&format!("volume import data {archive}")).expect_success().stderr;
    assert!(imported.contains("no replica uses") && imported.contains("shoal volume failover data"), "{imported}");
    let adopted = run(&format!("volume adopt {}:data", third.name)).expect_success().stderr;
    assert!(adopted.contains(&format!("replaces the standby on {}", holder.name)), "{adopted}");
    reported(third, "also in the standby on");
}

#[test]
fn a_standby_takes_over_by_itself_after_the_lease_has_ended() {
    let mesh = Mesh::new();
    let (home, holder) = service(&mesh, "--partition single --lease 6s --standby-max-loss 2m");
    mesh.lan.cable(home.plug, false);
    serves_the_copy(holder);
    assert_eq!(container(home), None, "two replicas run");
    let report = reported(holder, "data-lost");
    assert!(report.contains("the writes from") && report.contains("data.superseded-"), "{report}");
    mesh.lan.cable(home.plug, true);
    let kept = kept_aside(home);
    assert_eq!(container(home), None);

    // The other nodes know the loss, and protect the only copy of its writes.
    let report = reported(home, "shoal mesh acknowledge ");
    let loss = report.split("shoal mesh acknowledge ").nth(1).and_then(|rest| rest.split_whitespace().next());
    let loss = loss.expect("the hint names the loss");
    eventually("the alert fires", PATIENCE, || home.shoal(["alert", "ls"]).ok().contains("DataLost").then_some(()));
    let view = api(home, "volumes");
    let old = view["volumes"].as_array().and_then(|all| all.iter().find(|volume| volume["name"] == *kept));
    assert_eq!(old.expect("the old data is listed")["loss"], loss);
    let _ = home.shoal(["mesh", "acknowledge", loss]).ok();
    assert!(!doctor(home).contains("data-lost"), "{}", doctor(home));
}

#[test]
fn a_standby_takes_over_from_a_home_whose_disk_hangs() {
    let mesh = Mesh::of((0..3).map(|_| (Host::new("node").with_disk(256), &[][..])).collect());
    let (home, holder) = service(&mesh, "--partition single --lease 10s --standby-max-loss 5m");
    let thaw = freeze(home);
    eventually("the standby's node runs the replica", 4 * PATIENCE, || container(holder));
    serves_the_copy(holder);
    drop(thaw);
    kept_aside(home);
    assert_eq!(container(home), None);
}

#[test]
fn a_standby_survives_an_outdated_home_and_follows_a_drain() {
    let mesh = Mesh::new();
    let (home, holder) = service(&mesh, "");
    let mirrors =
        |node: &Node| std::fs::read_dir(node.host.root().join("data/volumes/.mirrors")).map_or(0, Iterator::count);
    let _ = holder.shoal(["node", "drain", "--move-volumes", &home.name]).ok();
    serves_the_copy(holder);
    let third = renewed(&mesh, holder);
    assert_ne!(third.name, home.name);

    // Without its mark, the volume looks like one from a disk image that predates the standby.
    eventually("the volume counts as older", PATIENCE, || {
        let _ = std::fs::remove_file(holder.host.root().join("data/volumes/data/standby"));
        explained(holder).contains("older than its standby").then_some(())
    });
    // A dropped copy has an extension until the sweeper deletes it.
    let folders = std::fs::read_dir(third.host.root().join("data/volumes/.mirrors")).unwrap().flatten();
    assert_eq!(folders.filter(|folder| folder.path().extension().is_none()).count(), 1);
    let replica = container(holder);
    let _ = holder.shoal(["service", "update", "--detach", "--standby-every", "0s", "db"]).ok();
    let _ = holder.shoal(["volume", "adopt", &format!("{}:data", holder.name)]).ok();
    eventually("all copies are removed", PATIENCE, || mesh.nodes.iter().all(|node| mirrors(node) == 0).then_some(()));
    assert_eq!(container(holder), replica);
}

#[test]
fn renewals_go_on_after_a_power_cut_and_with_a_further_volume() {
    let mesh = Mesh::of(vec![(Host::new("node").with_disk(256), &[]), (Host::new("node"), &[])]);
    let home = &mesh.nodes[0];
    let run = |line: &str| home.shoal(line.split(' ')).deadline(2 * PATIENCE).ok();
    // The volume `old` gets its home first, and joins the replica last.
    let flags = "--stop-grace-period 0s --constraint node.name==n1";
    let _ = run(&format!("service create --name first --wait {flags} --mount src=old,dst=/old {IMAGE} sleep 1000"));
    let _ = run("service rm first");
    let _ = run(&format!(
        "service create --name db -d {flags} --standby-every 5s --mount src=data,dst=/data {IMAGE} sleep 1000"
    ));
    let mut first_deploy = String::new();
    eventually("the replica runs", PATIENCE, || {
        first_deploy += &explained(home);
        inside(home, "echo row > /data/rows")
    });
    let _ = run("service update -d --constraint-rm node.name==n1 db");
    renewed(&mesh, home);
    home.host.disk().flush();
    renewed(&mesh, home);
    home.host.power_off();
    home.host.power_on();
    home.up(None);
    renewed(&mesh, home);

    let _ = run("service update -d --mount-add src=old,dst=/old db");
    eventually("the replica has both volumes", PATIENCE, || inside(home, "ls /old"));
    renewed(&mesh, home);
    assert!(!first_deploy.contains("is missing"), "{first_deploy}");
}

#[test]
fn a_home_on_an_old_disk_image_waits_for_the_choice_between_its_data_and_the_standby() {
    let mesh = Mesh::of((0..3).map(|_| (Host::new("node").with_disk(256), &[][..])).collect());
    let (home, holder) = service(&mesh, "");
    let third = mesh.nodes.iter().find(|node| node.name != home.name && node.name != holder.name).expect("three nodes");
    let run = |line: &str| third.shoal(line.split(' ')).deadline(2 * PATIENCE).ok();
    let boot = |node: &Node| {
        node.host.power_on();
        node.up(None);
    };
    let returns_and_waits = |node: &Node| {
        node.host.return_to_saved_disk();
        boot(node);
        let waits = soon(2 * PATIENCE, || {
            assert_eq!(container(node), None, "the home serves its old data");
            Some(doctor(third)).filter(|report| report.contains("is missing") && report.contains("older than its"))
        });
        waits.unwrap_or_else(|| panic!("{}", explained(third)))
    };
    home.host.disk().save();
    renewed(&mesh, home);
    let report = returns_and_waits(home);
    let adopt = format!("volume adopt {}:", home.name);
    assert!(report.contains(&adopt) && report.contains("shoal volume failover"), "{report}");
    let _ = run(&format!("{adopt}data"));
    let _ = run(&format!("{adopt}log"));
    serves_the_copy(home);
    reported(third, "was adopted in place of");

    // After a mere power cut, the home needs neither its standby nor an operator.
    renewed(&mesh, home);
    holder.host.power_off();
    home.host.power_off();
    boot(home);
    eventually("the home serves again", 2 * PATIENCE, || inside(home, "true"));
    boot(holder);

    inside(home, "echo old > /data/rows").expect("the replica runs");
    home.host.disk().save();
    inside(home, "echo row > /data/rows").expect("the replica runs");
    let holder = renewed(&mesh, home);
    returns_and_waits(home);
    let _ = run("volume failover --force data");
    serves_the_copy(holder);
    kept_aside(home);
}

fn doctor(node: &Node) -> String {
    node.shoal(["mesh", "doctor"]).run().stdout
}

/// Waits until `mesh doctor` reports `text`, and returns its output.
fn reported(node: &Node, text: &str) -> String {
    let found = soon(PATIENCE, || Some(doctor(node)).filter(|report| report.contains(text)));
    found.unwrap_or_else(|| panic!("{} does not report {text}: {}", node.name, doctor(node)))
}

#[test]
fn an_emptied_volume_does_not_empty_its_standby() {
    let mesh = Mesh::with(&[&[], &[]]);
    let (home, holder) = service(&mesh, "");
    let run = |line: &str| holder.shoal(line.split(' ')).ok();
    inside(home, "rm /data/rows").expect("the replica runs");
    let report = reported(holder, "its folder was emptied");
    assert!(report.contains("shoal service scale db=0") && report.contains("shoal volume failover data"), "{report}");
    inside(home, "echo new > /data/rows").expect("the replica runs on");
    let _ = run("service scale db=0");
    eventually("the replica stops", PATIENCE, || container(home).is_none().then_some(()));
    let _ = run("volume failover --force data");
    let _ = run("service scale --detach db=1");
    serves_the_copy(holder);
    kept_aside(home);
    renewed(&mesh, holder);

    // This time the volume is emptied on purpose.
    inside(holder, "rm /data/rows").expect("the replica runs");
    let adopt = format!("volume adopt {}:data", holder.name);
    reported(holder, &adopt);
    let _ = run(&adopt);
    assert!(!doctor(holder).contains("volume-missing"), "{}", doctor(holder));
    renewed(&mesh, holder);
}
