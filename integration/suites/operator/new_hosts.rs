//! Restores the stores of the site on empty hosts, and checks that these serve the same shop.

use crate::mesh::disks::freeze;
use crate::mesh::rig::{Mesh, Node};
use crate::operator::clients::{self, Clients};
use crate::operator::losses::parse_time;
use crate::operator::plan::Service;
use crate::operator::registries;
use crate::operator::site::{self, SLOW, Site};
use crate::operator::stack::{self, BACKUP_EVERY, VOLUME};
use integration::{Cmd, Scratch, eventually};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::PathBuf;
use std::time::{Duration, Instant, SystemTime};

const HOSTS: usize = 2;

pub(crate) fn check(site: &Site, clients: &Clients) {
    let run = |line: &str| site.shoal(0, line).deadline(SLOW).ok();
    // The stored state may be minutes old, so it is renewed. The volume comes from the newest
    // snapshot that existed before, unless the schedule has yet to make its first.
    let began = SystemTime::now() - Duration::from_secs(1);
    site.log(&run("backup mesh create --to mesh"));
    site.log(&run("backup verify --from mesh"));
    let listed = run(&format!("backup ls --from mesh --format {{{{.ID}}}},{{{{.Time}}}} {VOLUME}"));
    let snapshots =
        || listed.lines().rev().filter_map(|line| line.split_once(',')).map(|(id, at)| (id, parse_time(at)));
    let newest = snapshots().find(|(_, time)| *time < began).or_else(|| snapshots().next());
    let (snapshot, time) = newest.expect("the volume has a snapshot");
    // An older one would be overdue.
    assert!(time + 2 * BACKUP_EVERY + SLOW > began, "check 8: the newest snapshot is old, but no condition says so");

    let copies = Scratch::new("stores");
    let stores: Vec<PathBuf> = site.mesh.nodes.iter().filter_map(|node| copy_store(node, &copies)).collect();
    let mesh = Mesh::in_subnet(site.mesh.client_address.octets()[2], site::hosts(HOSTS));
    let result = catch_unwind(AssertUnwindSafe(|| {
        let _outside = registries::start_outside(&mesh);
        registries::push(&mesh, &site.nginx, &stack::image(&mesh, Service::Web), &[]);
        let restore =
            mesh.nodes[0].shoal(["backup", "mesh", "restore", "--snapshot", snapshot, "--key-file"]).arg(site.key());
        let restore = stores.iter().fold(restore, |restore, store| restore.arg("--from").arg(store));
        let outcome = restore.deadline(SLOW).run();
        assert!(outcome.status.success(), "check 8: the restore fails: {outcome:?}");
        site.log(&(outcome.stdout + &outcome.stderr));

        let visitors = Clients::start(&mesh);
        let started = Instant::now();
        eventually("check 8: the new hosts serve all clients", SLOW, || {
            (visitors.have_tried_since(started) && visitors.outages().is_empty()).then_some(())
        });
        let stored = clients::stored(&mesh, mesh.nodes[0].address).expect("the database answers");
        let mut missing = clients.acknowledged();
        missing.retain(|commit| commit.acknowledged < time && !stored.contains(&commit.number));
        assert_eq!(missing.len(), 0, "check 8: snapshot {snapshot} lacks commits from before its time");
        site.successes.check(&mesh);
        registries::await_own(&mesh, &site.login, "");
        let pull = registries::copy(&mesh).args(["--src-creds", &site.login]);
        let pull = pull.arg(format!("docker://{}", stack::image(&mesh, Service::App)));
        let _ = pull.arg(format!("dir:{}", copies.join("app").display())).ok();
    }));
    if result.is_err() {
        println!("{}", site::evidence(&mesh, "restored"));
    }
    // A regular stop would hand the database over.
    mesh.nodes.iter().for_each(Node::kill);
    result.unwrap_or_else(|panic| resume_unwind(panic));
}

/// Copies one moment of a node's store, if it has snapshots.
fn copy_store(node: &Node, copies: &Scratch) -> Option<PathBuf> {
    let store = node.host.root().join("data/backup-store");
    let _thaw = freeze(node);
    let _snapshot = std::fs::read_dir(store.join("snapshots")).ok()?.next()?;
    let copy = copies.join(&node.name);
    let _ = Cmd::new("cp").arg("-a").arg(store).arg(&copy).ok();
    Some(copy)
}
