//! Tests the volumes of services: `volume prune` keeps them, they can be copied between nodes, and
//! they move with their service when a node is drained.

use crate::mesh::disks::api;
use crate::mesh::rig::{IMAGE, Mesh, Node, PATIENCE};
use integration::{Scratch, eventually};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::time::Duration;

/// A script that writes 64 MiB of random data once, then appends a line every 100 ms.
const WRITER: &str = "[ -e /data/noise ] || { head -c 64m /dev/urandom > /data/part; mv /data/part /data/noise; }; \
                      while :; do echo row >> /data/rows; sleep 0.1; done";

/// Returns the node that runs the `db` service, the MD5 sum of the random file `/data/noise`, and
/// the number of lines in `/data/rows`.
fn database(mesh: &Mesh) -> Option<(&Node, String, usize)> {
    mesh.nodes.iter().find_map(|node| {
        let id = node.shoal(["ps", "-q", "--filter", "label=shoal.service=db"]).run().stdout;
        let arguments = ["sh", "-c", "md5sum /data/noise; wc -l < /data/rows"];
        let output = node.shoal(["exec", id.trim()]).args(arguments).run().stdout;
        let mut lines = output.lines();
        Some((node, lines.next()?.to_owned(), lines.next()?.trim().parse().ok()?))
    })
}

#[test]
fn a_volume_is_kept_copied_and_moved_with_its_service() {
    let mesh = Mesh::new();
    let first = &mesh.nodes[0];
    let args = ["service", "create", "--name", "db", "--mount", "type=volume,source=data,target=/data"];
    let _ = first.shoal(args).args(["--stop-grace-period", "1s", IMAGE, "sh", "-c", WRITER]).deadline(PATIENCE).ok();
    let (home, noise, rows) = eventually("the database has content", PATIENCE, || database(&mesh));

    // Without a terminal, `node drain` cannot ask what to do with the node's volumes. It must fail
    // unless `--move-volumes` or `--leave-volumes` is given.
    let refusal = first.shoal(["node", "drain", &home.name]).run().expect_failure();
    assert_eq!(refusal.status.code(), Some(1), "{}", refusal.stderr);
    for word in ["data (db.1)", "--move-volumes", "--leave-volumes"] {
        assert!(refusal.stderr.contains(word), "{word}: {}", refusal.stderr);
    }

    // Drain the node with `--leave-volumes`. The database service must stop, and must wait until
    // its node is active again.
    let _ = first.shoal(["node", "drain", "--leave-volumes", "--wait", &home.name]).deadline(PATIENCE).ok();
    assert!(database(&mesh).is_none(), "it waits for its node");

    // `volume prune` must keep a service's volume, even if the mesh node is stopped and no
    // container uses the volume.
    let _ = home.shoal(["mesh", "down"]).ok();
    let _ = home.shoal(["container", "prune", "-f"]).ok();
    let _ = home.shoal(["volume", "create", "plain"]).ok();
    let pruned = home.shoal(["volume", "prune", "-a", "-f"]).ok();
    assert!(pruned.contains("plain") && !pruned.contains("data"), "{pruned}");
    home.up(None);
    mesh.all_alive();
    let _ = first.shoal(["node", "activate", &home.name]).ok();
    let (back, _, more) = eventually("the database is back", PATIENCE, || database(&mesh));
    assert!(back.name == home.name && more >= rows);

    // Kill the source node's shoal process while its volume is being moved to another node. Running
    // `node drain` again must resume the move.
    let other = mesh.nodes.iter().find(|node| node.name != home.name).expect("three nodes");
    let drain = ["node", "drain", "--move-volumes", &home.name];
    std::thread::scope(|scope| {
        let moving = scope.spawn(|| other.shoal(drain).deadline(Duration::from_secs(60)).run());
        eventually("the data moves", PATIENCE, || {
            let part = mesh.nodes.iter().any(|node| node.host.root().join("data/volumes/.mirrors").exists());
            // On a fast machine, the move can finish before the test sees the partial copy. Stop
            // waiting in that case too; a finished move leaves a `data.moved-*` volume on the
            // source node.
            let moved = home.shoal(["volume", "ls", "-q"]).run().stdout.contains("data.moved-");
            (part || moved).then_some(())
        });
        let _ = kill(Pid::from_raw(home.agent()), Signal::SIGKILL);
        home.up(None);
        let _ = moving.join().expect("no panic");
    });
    let _ = other.shoal(drain).deadline(Duration::from_secs(60)).ok();
    let (new, same, all) = eventually("the database runs with its data elsewhere", PATIENCE, || database(&mesh));
    assert!(new.name != home.name && same == noise && all >= more, "{}: {same}, {all} rows of {more}", new.name);
    assert!(home.shoal(["volume", "ls", "-q"]).ok().contains("data.moved-"));

    // `volume ls` on any node must show which node stores the volume and which service uses it.
    // `mesh evict` must name the volumes that evicting that node would lose.
    let listed = other.shoal(["volume", "ls"]).ok();
    let line = listed.lines().find(|line| line.contains(" data ")).unwrap_or_else(|| panic!("{listed}"));
    assert!(line.contains(&new.name) && line.contains("db") && line.contains("in use"), "{line}");
    let evicted = home.shoal(["mesh", "evict", &new.name]).run().expect_failure();
    assert!(evicted.stderr.contains("data"), "{}", evicted.stderr);

    // Check that every node can export, import and copy volumes, and that a copy has the same
    // content as the original.
    let scratch = Scratch::new("volumes");
    let tar = scratch.join("data.tar").display().to_string();
    let _ = other.shoal(["volume", "export", "-o", &tar, &format!("{}:data", new.name)]).ok();
    let _ = other.shoal(["volume", "import", &format!("{}:restored", home.name), &tar]).ok();
    let _ = other.shoal(["volume", "copy", &format!("{}:restored", home.name), &format!("{}:copy", other.name)]).ok();
    let path = other.host.root().join("data/volumes/copy/_data/noise");
    let sum = integration::Cmd::new("md5sum").arg(path).ok();
    assert_eq!(sum.split(' ').next(), noise.split(' ').next());

    // Remove the service. `volume prune --services` must then delete both its volume and the copy
    // that the move left on the original node.
    let _ = other.shoal(["service", "rm", "db"]).ok();
    // A container that has only stopped still prevents the removal of its volume.
    let is_clear = |node: &Node| node.shoal(["ps", "-aq", "--filter", "label=shoal.service=db"]).ok().trim().is_empty();
    eventually("its containers are gone", PATIENCE, || mesh.nodes.iter().all(is_clear).then_some(()));
    eventually("both volumes are listed as unneeded", PATIENCE, || {
        let listed = api(other, "volumes");
        let volumes = listed["volumes"].as_array()?;
        let is_unneeded = |node: &Node, prefix: &str| {
            let mut own = volumes.iter().filter(|it| it["node_name"] == node.name && it["unneeded"].is_string());
            own.any(|it| it["name"].as_str().is_some_and(|name| name.starts_with(prefix)))
        };
        (is_unneeded(home, "data.moved-") && is_unneeded(new, "data")).then_some(())
    });
    let pruned = other.shoal(["volume", "prune", "--services", "-f"]).ok();
    assert!(pruned.contains("data.moved-") && pruned.contains(&format!("{}:data\n", new.name)), "{pruned}");
    assert!(home.shoal(["volume", "ls", "-q"]).ok().contains("restored"), "user-created volumes must remain");
}
