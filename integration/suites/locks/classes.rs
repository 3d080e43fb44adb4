//! The partition classes on three nodes, judged by the replicas' own records.

use crate::mesh::rig::{IMAGE, Mesh, Node, PATIENCE};
use crate::observe::programs::Server;
use integration::{Cmd, Scratch, eventually, soon, unchanged};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::time::Duration;

/// Time for a lease to run out and for the next replica to start, on a busy machine.
const FAILOVER: Duration = Duration::from_secs(60);
/// Writes the token into a pipe that all hosts share. It ignores the stop signal.
const WRITER: &str = "trap '' TERM; while :; do echo $SHOAL_FENCING_TOKEN $NODE > /records/pipe; sleep 0.05; done";

/// Returns a folder whose `pipe` is copied into its `log`. A pipe can be written through a
/// read-only mount, which does not tie a replica to its node.
fn records() -> (Scratch, Server) {
    let folder = Scratch::new("records");
    let _ = Cmd::new("mkfifo").args(["-m", "666"]).arg(folder.join("pipe")).ok();
    let collector = Server::start(&Cmd::new("sh").args(["-c", "exec cat 0<>pipe >log"]).folder(folder.path()));
    (folder, collector)
}

fn single_flags(records: &Scratch) -> String {
    let mount = format!("type=bind,src={},dst=/records,readonly", records.path().display());
    format!("--partition single --lease 10s -e NODE={{{{.Node.Hostname}}}} --mount {mount}")
}

/// Returns the token and the node of each record, without repetitions of the previous record.
fn terms(records: &Scratch) -> Vec<(u64, String)> {
    let text = std::fs::read_to_string(records.join("log")).unwrap_or_default();
    let lines = text.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n')?.split_once(' '));
    let mut terms: Vec<_> = lines.map(|(token, node)| (token.parse().expect("a token"), node.to_owned())).collect();
    terms.dedup();
    terms
}

fn explained(node: &Node, service: &str) -> String {
    node.shoal(["service", "explain", service]).run().stdout
}

/// Waits until the replica with the number `count` writes, and returns its node.
fn holder<'a>(mesh: &'a Mesh, records: &Scratch, count: usize) -> &'a Node {
    let term = soon(FAILOVER, || terms(records).into_iter().nth(count - 1));
    let report = || mesh.nodes.iter().map(|node| explained(node, "db")).collect::<String>();
    let (_, name) = term.unwrap_or_else(|| panic!("replica {count} does not write: {}", report()));
    mesh.nodes.iter().find(|node| node.name == name).expect("a node of the mesh")
}

fn replicas(node: &Node, service: &str) -> usize {
    node.shoal(["ps", "-q", "--filter", &format!("label=shoal.service={service}")]).ok().lines().count()
}

/// Resumes a process when the test ends, so that its node can shut down.
struct Frozen(Pid);

impl Drop for Frozen {
    fn drop(&mut self) {
        let _ = kill(self.0, Signal::SIGCONT);
    }
}

#[test]
fn a_single_replica_never_overlaps_with_its_successor() {
    let (records, _collector) = records();
    let mesh = Mesh::new();
    mesh.nodes.iter().for_each(Node::load_image);
    let create = |name: &str, flags: &str| {
        let words = format!("service create --name {name} --stop-grace-period 1s --update-monitor 100ms {flags}");
        mesh.nodes[0].shoal(words.split(' '))
    };
    let refused = create("two", "--partition single --replicas 2").arg(IMAGE).run().expect_failure();
    assert!(refused.stderr.contains("has 2 replicas"), "{}", refused.stderr);

    let _ = create("db", &single_flags(&records)).args([IMAGE, "sh", "-c", WRITER]).ok();
    let first = holder(&mesh, &records, 1);

    let frozen = Frozen(Pid::from_raw(first.agent()));
    kill(frozen.0, Signal::SIGSTOP).expect("the process exists");
    let second = holder(&mesh, &records, 2);
    assert_ne!(second.name, first.name);
    drop(frozen);
    mesh.all_alive();

    for (name, class) in [("held", "hold --hold-for 1h"), ("voted", "majority --stop-after 1s")] {
        let flags = format!("--replicas 3 --replicas-max-per-node 1 --detach --partition {class}");
        let _ = create(name, &flags).args([IMAGE, "sleep", "1000"]).ok();
    }
    let all_run = |name| mesh.nodes.iter().all(|node| replicas(node, name) == 1);
    eventually("each node runs both services", PATIENCE, || (all_run("held") && all_run("voted")).then_some(()));
    mesh.lan.cable(second.plug, false);
    let third = holder(&mesh, &records, 3);
    for (node, service, kind) in
        [(second, "db", "lease-awaited"), (second, "voted", "minority-side"), (third, "held", "replica-held")]
    {
        let has_kind = || node.json(&["service", "inspect", service])[0]["conditions"].to_string().contains(kind);
        eventually(&format!("{service} reports {kind}"), PATIENCE, || has_kind().then_some(()));
    }
    eventually("the smaller side stops", PATIENCE, || (replicas(second, "voted") == 0).then_some(()));
    assert!(all_run("held"));
    mesh.lan.cable(second.plug, true);
    mesh.all_alive();

    let _ = third.shoal(["service", "update", "--force", "--detach", "db"]).ok();
    let fourth = holder(&mesh, &records, 4);

    kill(Pid::from_raw(fourth.agent()), Signal::SIGKILL).expect("the process exists");
    let fifth = holder(&mesh, &records, 5);
    assert_ne!(fifth.name, fourth.name);
    assert_eq!(replicas(fourth, "db"), 0);

    // The node may see the exit, and release the lease, while the container starts again.
    let container = fifth.shoal(["ps", "-q", "--filter", "label=shoal.service=db"]).ok();
    let _ = fifth.shoal(["restart", "-t", "0", container.trim()]).run();
    let _ = fifth.shoal(["service", "update", "--force", "--detach", "db"]).ok();
    holder(&mesh, &records, 6);
    let terms = terms(&records);
    assert!(terms.is_sorted_by(|earlier, later| earlier.0 < later.0), "two replicas wrote in turns: {terms:?}");
}

#[test]
fn a_lease_outlives_a_killed_node_process_and_each_run_of_a_job_gets_its_own() {
    let (log, _collector) = records();
    let mesh = Mesh::with(&[&[]]);
    let node = &mesh.nodes[0];
    let create = |words: &str, records: &Scratch| node.shoal(words.split(' ')).args(single_flags(records).split(' '));
    let _ =
        create("service create --name db --detach --stop-grace-period 1s", &log).args([IMAGE, "sh", "-c", WRITER]).ok();
    holder(&mesh, &log, 1);
    for command in [&[][..], &["sh", "-c", WRITER]] {
        let refused = node.shoal(["service", "run", "db"].iter().chain(command)).run().expect_failure();
        assert!(refused.stderr.contains("only under its lease"), "{}", refused.stderr);
    }
    kill(Pid::from_raw(node.agent()), Signal::SIGKILL).expect("the process exists");
    node.up(None);

    let (runs, _collector) = records();
    let once = "echo $SHOAL_FENCING_TOKEN $NODE > /records/pipe";
    let _ = create("job create --name tick", &runs).args(["--schedule", "@every 2s", IMAGE, "sh", "-c", once]).ok();
    unchanged("the replica keeps its lease", Duration::from_secs(10), || (terms(&log), replicas(node, "db")));
    assert_eq!((terms(&log).len(), replicas(node, "db")), (1, 1));
    holder(&mesh, &runs, 3);
    assert!(terms(&runs).is_sorted_by(|earlier, later| earlier.0 < later.0));
}

#[test]
fn a_name_that_an_unreachable_node_knows_cannot_be_created_as_single() {
    let mesh = Mesh::new();
    let [first, _, third] = &mesh.nodes[..] else { panic!("three nodes") };
    let create = |flags: &str| first.shoal(format!("service create --detach {flags} {IMAGE} sleep 1000").split(' '));
    let _ = create("--name db --replicas 0").ok();
    mesh.lan.cable(third.plug, false);
    eventually("the third node is missed", PATIENCE, || (first.json(&["mesh", "status"])["alive"] == 2).then_some(()));
    let _ = first.shoal(["service", "rm", "db"]).ok();
    let refusal = create("--name db --partition single").run().expect_code(5).stderr;
    assert!(refusal.contains("cannot become single"), "{refusal}");
    let warning = create("--name other --partition single").run().expect_success().stderr;
    assert!(warning.contains("is unreachable"), "{warning}");
}
