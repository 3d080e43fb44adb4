//! Tests cluster (mesh) membership and data replication with real node processes, without
//! containers.
//!
//! Covers join tokens, eviction, leaving, restarts, two hosts with the same private key, address
//! changes, network partitions, write conflicts, full disks, malformed replicated data and
//! unauthenticated connections.

mod api;
mod links;
mod nat;

use integration::host::Lan;
use integration::{Cmd, Host, eventually, unchanged};
use nix::sched::{CloneFlags, setns};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use std::collections::BTreeSet;
use std::fs::File;
use std::io::{BufRead, BufReader, Read};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::{Child, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
use std::time::{Duration, Instant};

/// Timeout for one step of a test on a busy two-core machine.
const PATIENCE: Duration = Duration::from_secs(40);

/// Counter that gives each test mesh its own subnet.
static SUBNET: AtomicU8 = AtomicU8::new(1);

/// Runs `work` inside a network namespace.
fn at<T: Send + 'static>(netns: &Path, work: impl FnOnce() -> T + Send + 'static) -> T {
    let file = File::open(netns).unwrap_or_else(|error| panic!("{}: {error}", netns.display()));
    std::thread::spawn(move || {
        setns(&file, CloneFlags::CLONE_NEWNET).expect("root may enter a namespace");
        work()
    })
    .join()
    .expect("the work does not panic")
}

/// One node of a mesh.
struct Node {
    host: Host,
    name: String,
    /// The listen address, as `HOST:PORT`.
    address: String,
    /// The number of the port that connects this node to the simulated network switch, starting at
    /// 1.
    plug: u32,
}

impl Node {
    fn shoal<S: AsRef<std::ffi::OsStr>>(&self, args: impl IntoIterator<Item = S>) -> Cmd {
        self.host.shoal(args).deadline(PATIENCE)
    }

    fn json(&self, args: &[&str]) -> Value {
        let text = self.shoal(args.iter().copied().chain(["-o", "json"])).ok();
        serde_json::from_str(&text).unwrap_or_else(|error| panic!("{args:?}: {error}: {text}"))
    }

    fn up_with(&self, more: &[&str]) -> Cmd {
        let args = ["mesh", "up", "--detach", "--name", &self.name, "--listen", &self.address];
        self.shoal(args.into_iter().chain(more.iter().copied()))
    }

    fn status(&self) -> Value {
        self.json(&["mesh", "status"])
    }

    fn root(&self) -> String {
        self.status()["root"].to_string()
    }

    fn alarms(&self) -> String {
        self.status()["alarms"].to_string()
    }

    fn token(&self, more: &[&str]) -> String {
        let text = self.shoal(["mesh", "token", "create"].into_iter().chain(more.iter().copied())).ok();
        text.split_whitespace().last().expect("a token").to_owned()
    }

    fn put(&self, key: &str, value: &str) -> String {
        self.shoal(["kv", "put", key, value]).ok()
    }

    fn get(&self, key: &str) -> Option<String> {
        let got = self.shoal(["kv", "get", key]).run();
        got.status.success().then_some(got.stdout)
    }

    /// Returns the PID of the node process, if it is running.
    fn agent(&self) -> Option<Pid> {
        let inside = Cmd::new("ip").args(["netns", "pids", &self.host.netns]).run().stdout;
        let is_agent = |pid: &i32| {
            let line = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            String::from_utf8_lossy(&line).contains("--detached")
        };
        inside.split_whitespace().filter_map(|pid| pid.parse().ok()).find(is_agent).map(Pid::from_raw)
    }

    fn signal(&self, signal: Signal) {
        kill(self.agent().expect("the node's process runs"), signal).expect("the process exists");
    }

    fn kill(&self) {
        self.signal(Signal::SIGKILL);
        eventually("the process is gone", PATIENCE, || self.agent().is_none().then_some(()));
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if let Some(agent) = self.agent() {
            let _ = kill(agent, Signal::SIGCONT);
            let _ = self.host.shoal(["mesh", "down"]).deadline(PATIENCE).attempt();
        }
    }
}

/// A test cluster whose nodes are connected to one simulated network switch.
struct Mesh {
    nodes: Vec<Node>,
    lan: Lan,
}

impl Mesh {
    fn new(count: u32) -> Self {
        Self::with(count, false)
    }

    fn with(count: u32, v6: bool) -> Self {
        let mut mesh = Self { nodes: Vec::new(), lan: Lan::new(79, SUBNET.fetch_add(1, Ordering::Relaxed)) };
        for number in 1..=count {
            let node = mesh.host(number, v6);
            mesh.nodes.push(node);
        }
        let _ = mesh.nodes[0].up_with(&[]).ok();
        let token = mesh.nodes[0].token(&[]);
        for node in &mesh.nodes[1..] {
            let _ = node.up_with(&["--join", &token]).ok();
        }
        mesh.all_alive();
        mesh
    }

    /// Creates a host and connects it to the simulated switch, but does not run `mesh up` on it
    /// yet.
    fn host(&self, number: u32, v6: bool) -> Node {
        let host = Host::new("member");
        let address = self.lan.plug(&host);
        let mut listen = format!("{address}:4700");
        if v6 {
            let own = format!("fd79::{number}");
            let _ = host.cmd("ip").args(["addr", "flush", "dev", "eth0"]).ok();
            let _ = host.cmd("ip").args(["addr", "add", &format!("{own}/64"), "dev", "eth0", "nodad"]).ok();
            listen = format!("[{own}]:4700");
        }
        Node { host, name: format!("n{number}"), address: listen, plug: number }
    }

    fn all_alive(&self) {
        let count = self.nodes.len();
        for node in &self.nodes {
            eventually(&format!("{} sees {count} members", node.name), PATIENCE, || {
                let status = node.status();
                (status["alive"] == count && status["connections"] == count - 1).then_some(())
            });
        }
    }

    fn all_equal(&self) {
        eventually("equal digests", PATIENCE, || {
            let digests: BTreeSet<String> = self.nodes.iter().map(Node::root).collect();
            (digests.len() == 1).then_some(())
        });
    }
}

fn refused(command: &Cmd, words: &str) {
    let outcome = command.run().expect_failure();
    assert!(outcome.stderr.contains(words), "{}: {:?} is not in {}", outcome.line, words, outcome.stderr);
}

#[test]
fn used_expired_foreign_revoked_and_truncated_tokens_are_rejected() {
    let mesh = Mesh::new(2);
    let first = &mesh.nodes[0];
    let once = first.token(&["--uses", "1"]);
    let joiner = mesh.host(3, false);
    let late = mesh.host(4, false);
    let id = joiner.up_with(&["--join", &once]).ok();
    assert_eq!(joiner.up_with(&["--join", &once]).ok(), id, "an interrupted command can be repeated");
    refused(&joiner.up_with(&["--join", &once, "--site", "other"]), "with other settings");
    let as_worker = first.token(&["--role", "worker"]);
    refused(&joiner.up_with(&["--join", &as_worker]), "without the token's role worker");
    refused(&late.up_with(&["--join", &once]), "already used");
    let brief = first.token(&["--ttl", "1ms"]);
    refused(&late.up_with(&["--join", &brief]), "expired");
    let torn = &once[..once.len() - 3];
    refused(&late.up_with(&["--join", torn]), "its end is missing");
    // Joining must fail if the join token was issued by a different mesh.
    let other = mesh.host(5, false);
    let _ = other.up_with(&[]).ok();
    let foreign = other.token(&[]);
    refused(&other.up_with(&["--join", &other.token(&["--role", "operator"])]), "reaches no other member");
    let _ = other.shoal(["mesh", "down"]).ok();
    refused(&joiner.up_with(&["--join", &foreign]), "runs here, in another mesh");
    refused(&late.up_with(&["--join", &format!("{foreign}@{}", first.address)]), "another cluster");
    // Without an `@ADDRESS` suffix, the joining node dials the address stored in the token. The
    // node at that address has been stopped, so the join must fail with an error that names the
    // address.
    refused(&late.up_with(&["--join", &foreign]), &format!("tried {} (connection refused)", other.address));
    let table = first.shoal(["mesh", "token", "ls"]).ok();
    assert!(table.contains("EXPIRES") && table.contains("1/1") && table.contains("in 23 h"), "{table}");
    // Check that a join token can be revoked on a different node than the one that created it.
    let doomed = first.token(&[]);
    // Find the ID of the token just created: it is the one with the latest expiry time. No waiting
    // is needed, because the list comes from the node that created it.
    let listed = first.json(&["mesh", "token", "ls"]);
    let newest = listed.as_array().and_then(|all| all.iter().max_by_key(|token| token["expires_ms"].as_u64()));
    let id = newest.and_then(|token| token["id"].as_str()).expect("a token is listed");
    let revoked = |node: &Node| {
        let all = node.json(&["mesh", "token", "ls"]);
        all.as_array().and_then(|all| all.iter().find(|token| token["id"] == id)?["revoked"].as_bool())
    };
    eventually("the other node knows the token", PATIENCE, || revoked(&mesh.nodes[1]));
    let _ = mesh.nodes[1].shoal(["mesh", "token", "revoke", id]).ok();
    eventually("the first node sees the revocation", PATIENCE, || revoked(first).filter(|revoked| *revoked));
    refused(&late.up_with(&["--join", &doomed]), "revoked");
    refused(&first.shoal(["mesh", "token", "revoke", "0000"]), "no token");
    // Check that the failed join attempts left no state behind, by joining with a valid token.
    let _ = late.up_with(&["--join", &first.token(&[])]).ok();
}

#[test]
fn an_evicted_node_is_dropped_everywhere_and_stays_out() {
    let mesh = Mesh::new(4);
    let [first, second, third, last] = &mesh.nodes[..] else { panic!("four nodes") };
    // Evict node n4 from the node `second`, which does not have the `operator` role. An ordinary
    // member must be allowed to evict.
    let began = Instant::now();
    let _ = second.shoal(["mesh", "evict", "n4", "--yes"]).ok();
    for node in [first, second, third] {
        eventually("it is gone", PATIENCE, || {
            let status = node.status();
            (status["alive"] == 3 && status["connections"] == 2).then_some(())
        });
    }
    // Print how long the eviction took to reach all nodes. The design goal is two seconds, but it
    // is not asserted, because the measured time includes running the CLI commands.
    println!("evicted on three nodes after {:?}", began.elapsed());
    eventually("the evicted node has no connections", PATIENCE, || (last.status()["connections"] == 0).then_some(()));
    refused(&last.up_with(&["--join", &first.token(&[])]), "first run `shoal mesh leave`");
    let _ = last.shoal(["mesh", "down"]).ok();
    let _ = last.up_with(&[]).run();
    unchanged("the evicted node does not come back", Duration::from_secs(3), || {
        first.json(&["mesh", "members"]).as_array().map(Vec::len)
    });
    refused(&first.shoal(["mesh", "evict", "n4", "--yes"]), "n4");
    // Let a node leave the mesh voluntarily. The other nodes must see that it left, and it must be
    // able to join again with a new identity.
    let token = first.token(&[]);
    let _ = third.shoal(["mesh", "leave", "--yes"]).ok();
    eventually("two are left", PATIENCE, || (first.json(&["mesh", "members"]).as_array()?.len() == 2).then_some(()));
    eventually("its process ends", PATIENCE, || third.agent().is_none().then_some(()));
    let _ = third.up_with(&["--join", &token]).ok();
    eventually("three members are alive", PATIENCE, || (second.status()["alive"] == 3).then_some(()));
    // Check that `mesh leave` also works while the node is stopped, and that the host can join
    // again afterwards.
    let _ = last.shoal(["mesh", "down"]).run();
    eventually("its process has ended", PATIENCE, || last.agent().is_none().then_some(()));
    let locks = last.host.root().join("data/mesh/consensus.redb");
    std::fs::write(&locks, "").expect("the folder is writable");
    let _ = last.shoal(["mesh", "leave", "--yes"]).ok();
    assert!(!locks.exists(), "the log of locks must not reach the next mesh");
    assert!(!last.host.root().join("run/node.sock").exists(), "`shoal info` would report a mesh");
    refused(&last.shoal(["mesh", "leave", "--yes"]), "this host is not a member of a mesh");
    let _ = last.up_with(&["--join", &token]).ok();
    eventually("four members are alive", PATIENCE, || (second.status()["alive"] == 4).then_some(()));
}

#[test]
fn a_member_that_stalls_delays_a_join_and_does_not_fail_it() {
    let mesh = Mesh::new(1);
    let token = mesh.nodes[0].token(&[]);
    let late = mesh.host(2, false);
    mesh.nodes[0].signal(Signal::SIGSTOP);
    let join_until = |attempts: usize| {
        let join = late.up_with(&["--join", &token]).deadline(3 * PATIENCE);
        let join = std::thread::spawn(move || join.run());
        eventually("the host asks again", 2 * PATIENCE, || {
            let log = std::fs::read_to_string(late.host.root().join("data/mesh/node.log")).unwrap_or_default();
            (join.is_finished() || log.matches("asks again").count() >= attempts).then_some(())
        });
        join
    };
    let join = join_until(1);
    late.signal(Signal::SIGINT);
    let stderr = join.join().expect("the command ends").expect_failure().stderr;
    assert!(stderr.contains("the join was interrupted"), "{stderr}");
    std::fs::remove_file(late.host.root().join("data/mesh/node.log")).expect("the log exists");
    let join = join_until(2);
    let stderr = late.shoal(["mesh", "status"]).run().expect_failure().stderr;
    assert!(stderr.contains("still waits for a member"), "{stderr}");
    let status = std::fs::read_to_string(format!("/proc/{}/status", late.agent().expect("it runs"))).expect("it runs");
    let command = status.lines().find_map(|line| line.strip_prefix("PPid:")?.trim().parse().ok()).expect("a parent");
    kill(Pid::from_raw(command), Signal::SIGKILL).expect("the process exists");
    drop(join.join());
    eventually("the join ends with its command", PATIENCE, || late.agent().is_none().then_some(()));
    // Each attempt takes 10 s. A join without any sign of a member ends after 30 s.
    let join = join_until(4);
    mesh.nodes[0].signal(Signal::SIGCONT);
    let stderr = join.join().expect("the command ends").expect_success().stderr;
    assert!(stderr.contains("waiting for a member to admit this host"), "{stderr}");
}

#[test]
fn node_rejoins_after_restart_address_change_and_full_outage() {
    let mut mesh = Mesh::new(3);
    let _ = mesh.nodes[0].put("color", "blue");
    mesh.all_equal();
    // Check that each node reports its free memory, disk space and used ports to the other nodes,
    // and keeps that report up to date.
    let open = |mesh: &Mesh| {
        let seen = mesh.nodes[0].json(&["mesh", "members"]);
        let means = seen.as_array()?.iter().find(|member| member["name"] == "n3")?["means"].clone();
        (means["memory_free_bytes"].as_u64() > Some(0) && means["disk_bytes"].as_u64() > Some(0)).then_some(())?;
        Some(means["ports"].to_string().contains("7788"))
    };
    eventually("n3 publishes its resources", PATIENCE, || (open(&mesh) == Some(false)).then_some(()));
    let listener = at(&mesh.nodes[2].host.netns_path(), || std::net::TcpListener::bind("0.0.0.0:7788"));
    let listener = listener.expect("nobody has that port");
    eventually("n1 sees the port in use", PATIENCE, || (open(&mesh) == Some(true)).then_some(()));
    drop(listener);
    eventually("every node's disk is shown", PATIENCE, || {
        let shown = mesh.nodes[0].shoal(["node", "ls"]).ok();
        (shown.contains("DISK") && !shown.contains(" - ")).then_some(())
    });
    // Check that a node that has already joined can restart without a join token.
    let _ = mesh.nodes[2].shoal(["mesh", "down"]).ok();
    let _ = mesh.nodes[2].up_with(&[]).ok();
    mesh.all_alive();
    assert_eq!(mesh.nodes[2].status()["epoch"], 2);
    // Restart the third node with a different IP address. The other nodes must learn the new
    // address.
    let _ = mesh.nodes[2].shoal(["mesh", "down"]).ok();
    let moved = mesh.nodes[2].address.replace(".3:", ".99:");
    let ip = moved.split(':').next().expect("an address").to_owned();
    let _ = mesh.nodes[2].host.cmd("ip").args(["addr", "flush", "dev", "eth0"]).ok();
    let _ = mesh.nodes[2].host.cmd("ip").args(["addr", "add", &format!("{ip}/24"), "dev", "eth0"]).ok();
    refused(&mesh.nodes[2].up_with(&[]), "no interface of this host has that address");
    mesh.nodes[2].address = moved;
    let _ = mesh.nodes[2].up_with(&[]).ok();
    mesh.all_alive();
    eventually("the others know where it is", PATIENCE, || {
        mesh.nodes[0].json(&["mesh", "members"]).to_string().contains(&ip).then_some(())
    });
    // Kill all nodes, then restart them.
    for node in &mesh.nodes {
        node.kill();
    }
    for node in &mesh.nodes {
        let _ = node.up_with(&[]).ok();
    }
    mesh.all_alive();
    mesh.all_equal();
    assert_eq!(mesh.nodes[1].get("color").as_deref(), Some("blue"));
    assert!(mesh.nodes[1].up_with(&[]).run().expect_success().stderr.contains("already runs"));
}

#[test]
fn name_conflict_renames_the_claimant_which_can_still_rejoin() {
    let mesh = Mesh::new(2);
    let [first, second] = &mesh.nodes[..] else { panic!("two nodes") };
    let token = second.token(&[]);
    let settled = |node: &Node| {
        let seen = second.json(&["mesh", "members"]);
        let row = seen.as_array()?.iter().find(|member| member["name"] == node.name.as_str())?.clone();
        (row["name_is_new"] == false).then_some(())
    };
    eventually("the second has had its name for a while", PATIENCE, || settled(second));
    // Provoke a name collision: restart the first node as "n2", the name that the second node
    // already has. The first node must be the one that gets renamed.
    let _ = first.shoal(["mesh", "down"]).ok();
    let _ = first.shoal(["mesh", "up", "--detach", "--name", "n2"]).ok();
    let name = eventually("the first node is renamed", PATIENCE, || {
        let meant = second.shoal(["node", "inspect", "--format", "{{.ID}}", "n2"]).ok();
        assert_eq!(second.status()["id"], meant.trim());
        let name = first.status()["name"].as_str()?.to_owned();
        name.starts_with("n2-").then_some(name)
    });
    assert_eq!(second.status()["name"], "n2");
    let _ = first.shoal(["mesh", "down"]).ok();
    let _ = first.shoal(["mesh", "up", "--detach", "--join", &token]).ok();
    mesh.all_alive();
    assert_eq!(first.status()["name"], name.as_str());
}

#[test]
fn cloned_node_key_is_detected_and_reported() {
    let mesh = Mesh::new(3);
    let clone = mesh.host(4, false);
    let from = mesh.nodes[2].host.root().join("data");
    let to = clone.host.root().join("data");
    let _ = Cmd::new("mkdir").arg("-p").arg(&to).ok();
    let _ = Cmd::new("cp").arg("-a").arg(from.join("mesh")).arg(to.join("mesh")).ok();
    let _ = clone.up_with(&[]).run();
    let (node, named) = eventually("a node reports the cloned key", PATIENCE, || {
        // Ignore the exit status of `mesh status`. The node being asked may have exited, because a
        // node shuts down when it is rejected for using a duplicate key.
        let output = |node: &Node| node.shoal(["mesh", "status", "-o", "json"]).run().stdout;
        mesh.nodes.iter().map(|node| (node, output(node))).find(|(_, text)| text.contains("cloned-key"))
    });
    let tells = |text: &str| text.contains("two machines") || text.contains("another machine");
    assert!(tells(&named), "{named}");
    eventually("the doctor names the clone", PATIENCE, || {
        let doctor = node.shoal(["mesh", "doctor"]).run().stdout;
        doctor.lines().any(|line| line.starts_with("BAD") && tells(line)).then_some(())
    });
    eventually("the clone withdraws", PATIENCE, || clone.status()["expelled"].is_string().then_some(()));
    let _ = mesh.nodes[0].put("after", "clone");
    eventually("the original still gets writes", PATIENCE, || mesh.nodes[2].get("after"));
    assert!(mesh.nodes[2].status()["expelled"].is_null());
}

#[test]
fn conflicting_writes_in_a_partition_are_listed_and_resolvable() {
    let mesh = Mesh::new(3);
    let [first, second, third] = &mesh.nodes[..] else { panic!("three nodes") };
    let _ = first.put("color", "white");
    mesh.all_equal();
    mesh.lan.cable(third.plug, false);
    eventually("the partition is detected", PATIENCE, || (first.status()["down"] == 1).then_some(()));
    let near = first.put("color", "blue");
    assert!(near.contains("local") || near.contains("replicated"), "{near}");
    let far = third.put("color", "red");
    assert!(far.contains("(local)"), "{far}");
    mesh.lan.cable(third.plug, true);
    let began = Instant::now();
    mesh.all_alive();
    mesh.all_equal();
    println!("healed after {:?}", began.elapsed());
    let stands: BTreeSet<Option<String>> = mesh.nodes.iter().map(|node| node.get("color")).collect();
    assert_eq!(stands.len(), 1, "{stands:?}");
    let stands = stands.into_iter().next().flatten().expect("a value");
    let conflicts = second.json(&["mesh", "conflicts", "ls"]);
    assert_eq!(conflicts.as_array().map(Vec::len), Some(1), "{conflicts}");
    let id = conflicts[0]["id"].as_str().expect("an id").to_owned();
    let shown = second.shoal(["mesh", "conflicts", "show", &id, "-o", "json"]).ok();
    assert!(shown.contains("red") && shown.contains("blue"), "both sides: {shown}");
    let compared = second.shoal(["mesh", "conflicts", "inspect", &id]).ok();
    assert!(compared.contains(&format!("- value: \"{stands}\"")) && compared.contains("written on n"), "{compared}");
    assert!(second.shoal(["mesh", "conflicts", "ls", "--format", "{{.Loser}}"]).ok().starts_with('n'));
    eventually("the doctor names the conflict", PATIENCE, || {
        second
            .shoal(["mesh", "doctor"])
            .run()
            .stdout
            .contains("BAD  mesh: 1 write conflicts are unresolved, besides")
            .then_some(())
    });
    // Resolve the conflict using only a prefix of its ID, because `mesh conflicts ls` shows
    // shortened IDs.
    let _ = second.shoal(["mesh", "conflicts", "resolve", "--take-lost", &id[..20]]).ok();
    assert!(!second.shoal(["mesh", "doctor"]).run().stdout.contains("write conflicts"));
    let other = if stands == "red" { "blue" } else { "red" };
    for node in &mesh.nodes {
        eventually("the losing value is restored", PATIENCE, || {
            (node.get("color").as_deref() == Some(other)).then_some(())
        });
        eventually("no conflict is left", PATIENCE, || {
            node.json(&["mesh", "conflicts", "ls"]).as_array()?.is_empty().then_some(())
        });
    }
    refused(&first.shoal(["mesh", "conflicts", "resolve", "nothing"]), "no such conflict");
}

/// A child process whose output is read line by line. It is killed on drop.
struct Lines {
    child: Child,
    seen: std::sync::mpsc::Receiver<String>,
}

impl Lines {
    fn of(command: &Cmd) -> Self {
        let mut child = command.command().stdout(Stdio::piped()).spawn().expect("it starts");
        let pipe = child.stdout.take().expect("it is piped");
        let (sender, seen) = std::sync::mpsc::channel();
        std::thread::spawn(move || {
            for line in BufReader::new(pipe).lines().map_while(Result::ok) {
                if sender.send(line).is_err() {
                    return;
                }
            }
        });
        Self { child, seen }
    }

    fn wait_for(&self, words: &str) {
        let deadline = Instant::now() + PATIENCE;
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            let line = self.seen.recv_timeout(left).unwrap_or_else(|_| panic!("{words:?} was never printed"));
            if line.contains(words) {
                return;
            }
        }
    }
}

impl Drop for Lines {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[test]
fn keys_are_listed_watched_removed_backed_up_and_restored() {
    let mesh = Mesh::new(3);
    let [first, second, third] = &mesh.nodes[..] else { panic!("three nodes") };
    let watch = Lines::of(&third.shoal(["kv", "watch", "app/"]));
    let status = Lines::of(&third.shoal(["mesh", "status", "--watch"]));
    status.wait_for("3 alive");
    eventually("the status shows a pass of a controller", PATIENCE, || {
        let printed = third.shoal(["mesh", "status", "--controllers"]).ok();
        let row = printed.lines().find_map(|line| line.strip_prefix("health  "))?;
        let last_pass = row.trim_start().strip_prefix("every node")?.trim_start();
        (!last_pass.starts_with('-')).then_some(())
    });
    let listed = third.json(&["mesh", "status", "--controllers"]);
    let controllers = listed["controllers"].as_array().expect("a list");
    assert!(controllers.iter().any(|it| it["name"] == "health" && it["last_pass_ms"].is_u64()), "{listed}");
    for n in 0..5 {
        let _ = first.put(&format!("app/{n}"), &format!("value {n}"));
    }
    let _ = first.put("else", "where");
    watch.wait_for("value 4");
    // Make two conditional writes (`kv put --over`) that both expect the same version of a key.
    // Only the first may succeed.
    let read = first.json(&["kv", "ls", "else"])[0]["version"].as_str().expect("the value is present").to_owned();
    let over = |value: &str| first.shoal(["kv", "put", "--over", &read, "else", value]);
    let _ = over("one").ok();
    refused(&over("other"), "it was changed concurrently");
    refused(&first.shoal(["kv", "put", "--over", "none", "else", "first"]), "it was changed concurrently");
    let listed = eventually("all keys are at the second node", PATIENCE, || {
        let all = second.json(&["kv", "ls", "app/"]);
        (all.as_array()?.len() == 5).then_some(all)
    });
    assert!(!listed.to_string().contains("where"), "{listed}");
    let file = first.host.root().join("backup.json");
    let _ = first.shoal(["backup", "mesh", "create"]).arg(&file).ok();
    let _ = second.shoal(["kv", "rm", "app/1", "app/2"]).ok();
    watch.wait_for("deleted");
    refused(&second.shoal(["kv", "rm", "app/1"]), "no key app/1");
    refused(&second.shoal(["kv", "get", "app/1"]), "no key app/1");
    let _ = third.put("app/3", "changed");
    eventually("the change is everywhere", PATIENCE, || {
        (first.get("app/3").as_deref() == Some("changed") && first.get("app/1").is_none()).then_some(())
    });
    eventually("the last node knows of both removals", PATIENCE, || {
        (third.get("app/1").is_none() && third.get("app/2").is_none()).then_some(())
    });
    let restored = third.shoal(["backup", "mesh", "restore"]).arg(&file).ok();
    assert!(restored.contains("3 rows"), "two removed and one changed: {restored}");
    for node in &mesh.nodes {
        eventually("the old values are back", PATIENCE, || {
            let value = |n: u32| node.get(&format!("app/{n}"));
            (value(1)? == "value 1" && value(3)? == "value 3").then_some(())
        });
    }
    assert!(third.json(&["mesh", "conflicts", "ls"]).as_array().is_some_and(Vec::is_empty), "edits, no conflicts");
    refused(&third.shoal(["backup", "mesh", "restore", "/etc/hostname"]), "not a backup");
    let rtt = eventually("round trips are measured", PATIENCE, || {
        let text = first.shoal(["node", "ls", "--connections"]).ok();
        (text.matches("ms").count() >= 2).then_some(text)
    });
    assert!(rtt.contains("self"), "{rtt}");
    eventually("mesh doctor passes", PATIENCE, || {
        let doctor = first.shoal(["mesh", "doctor", "-o", "json"]).run().stdout;
        let document: Value = serde_json::from_str(&doctor).expect("one document");
        let is_clean = document["conditions"].as_array()?.iter().all(|condition| condition["severity"] == "info");
        (is_clean && doctor.contains("all 3 members answer")).then_some(())
    });
}

#[test]
fn two_of_three_are_killed_and_the_last_takes_writes_at_once() {
    let mesh = Mesh::new(3);
    for pair in [[0, 1], [1, 2]] {
        for victim in pair {
            mesh.nodes[victim].kill();
        }
        let last = &mesh.nodes[3 - pair[0] - pair[1]];
        let began = Instant::now();
        let output = last.put("alone", &last.name);
        let took = began.elapsed();
        assert!(output.contains("(local)"), "{output}");
        // A write must not block for long while waiting for acknowledgements from the killed nodes.
        assert!(took < integration::scaled(Duration::from_secs(15)), "{took:?}");
        for back in pair {
            let _ = mesh.nodes[back].up_with(&[]).ok();
        }
        let began = Instant::now();
        mesh.all_equal();
        println!("alone: a write took {took:?}; all equal {:?} after the last start", began.elapsed());
        mesh.all_alive();
        assert_eq!(mesh.nodes[pair[0]].get("alone").as_deref(), Some(last.name.as_str()));
    }
}

#[test]
fn a_node_killed_in_the_middle_of_its_writes_loses_nothing_it_acknowledged() {
    let mesh = Mesh::new(1);
    let node = &mesh.nodes[0];
    for round in 0..6 {
        let stop = AtomicBool::new(false);
        let acknowledged = std::thread::scope(|scope| {
            let writing = scope.spawn(|| {
                let mut done = 0;
                while !stop.load(Ordering::Relaxed) {
                    let key = format!("r{round}/{done}");
                    if !node.shoal(["kv", "put", &key, &"x".repeat(5_000)]).run().status.success() {
                        break;
                    }
                    done += 1;
                }
                done
            });
            // Kill the node at an arbitrary point during the writes.
            eventually("some are written", PATIENCE, || node.get(&format!("r{round}/{}", 2 + round % 3)));
            node.kill();
            stop.store(true, Ordering::Relaxed);
            writing.join().expect("writing does not panic")
        });
        let _ = node.up_with(&[]).ok();
        for n in 0..acknowledged {
            assert!(node.get(&format!("r{round}/{n}")).is_some(), "round {round}: {n} of {acknowledged} is lost");
        }
    }
}

#[test]
fn an_ipv6_only_mesh_works() {
    let mesh = Mesh::with(3, true);
    let _ = mesh.nodes[0].put("v", "6");
    eventually("the key is at the third node", PATIENCE, || mesh.nodes[2].get("v"));
    assert!(mesh.nodes[1].json(&["mesh", "members"]).to_string().contains("/ip6/fd79::"));
    let doctor = mesh.nodes[0].shoal(["mesh", "doctor"]);
    eventually("the lack of IPv4 is a condition", PATIENCE, || doctor.run().stdout.contains("only IPv6").then_some(()));
}

#[test]
fn invalid_row_is_quarantined_on_every_node() {
    let mesh = Mesh::new(3);
    let first = &mesh.nodes[0];
    let _ = first.put("poison", "no service at all");
    let file = first.host.root().join("backup.json");
    let _ = first.shoal(["backup", "mesh", "create"]).arg(&file).ok();
    let text = std::fs::read_to_string(&file).expect("the backup is a file");
    let mut document: Value = serde_json::from_str(&text).expect("the backup is JSON");
    let rows = document["rows"].as_array_mut().expect("the backup has rows");
    // Corrupt the backup by turning its key-value record into a malformed service record. Records
    // are hex-encoded and their second byte is the table ID, so change that byte from 0x12 (kv) to
    // 0x06 (service).
    rows.retain(|row| row.as_str().is_some_and(|row| row.starts_with("1212")));
    assert_eq!(rows.len(), 1);
    rows[0] = rows[0].as_str().expect("hex").replacen("1212", "1206", 1).into();
    std::fs::write(&file, document.to_string()).expect("the directory is writable");
    refused(&first.shoal(["backup", "mesh", "restore"]).arg(&file), "differs from its checksum");
    document.as_object_mut().expect("the backup is an object").remove("checksum");
    std::fs::write(&file, document.to_string()).expect("the directory is writable");
    let agents: Vec<_> = mesh.nodes.iter().map(Node::agent).collect();
    let _ = first.shoal(["backup", "mesh", "restore"]).arg(&file).ok();
    let began = Instant::now();
    for node in &mesh.nodes {
        eventually("the row is quarantined", PATIENCE, || {
            node.shoal(["mesh", "status"]).ok().contains("quarantined service/poison").then_some(())
        });
    }
    println!("named everywhere after {:?}", began.elapsed());
    let _ = mesh.nodes[1].put("still", "alive");
    eventually("the key is replicated", PATIENCE, || mesh.nodes[2].get("still"));
    assert_eq!(mesh.nodes.iter().map(Node::agent).collect::<Vec<_>>(), agents, "no node may have restarted");
    // A node must be able to restart even though the malformed record is stored on its disk.
    mesh.nodes[2].kill();
    let _ = mesh.nodes[2].up_with(&[]).ok();
    mesh.all_alive();
}

#[test]
fn full_disk_affects_only_its_node_which_recovers() {
    let mesh = Mesh::new(2);
    let node = mesh.host(3, false);
    let folder = node.host.root().join("data/mesh");
    std::fs::create_dir_all(&folder).expect("the directory is writable");
    let _ = Cmd::new("mount").args(["-t", "tmpfs", "-o", "size=12m,mode=700", "mesh-disk"]).arg(&folder).ok();
    let _ = node.up_with(&["--join", &mesh.nodes[0].token(&[])]).ok();
    eventually("three members", PATIENCE, || (node.status()["alive"] == 3).then_some(()));
    assert!(node.put("before", "1").contains("before"));
    // Fill the disk.
    let _ = Cmd::new("dd").args(["if=/dev/zero", "bs=64k"]).arg(format!("of={}/ballast", folder.display())).run();
    eventually("only the peers store a write", PATIENCE, || {
        node.put("full", &"x".repeat(100_000)).contains("(remote)").then_some(())
    });
    eventually("status shows a store alarm", PATIENCE, || node.alarms().contains("store").then_some(()));
    let _ = mesh.nodes[0].put("others", "go on");
    eventually("the node still replicates", PATIENCE, || node.get("others"));
    eventually("it is alive for the others", PATIENCE, || (mesh.nodes[0].status()["alive"] == 3).then_some(()));
    std::fs::remove_file(folder.join("ballast")).expect("the file can be removed");
    eventually("it takes writes again", PATIENCE, || (!node.put("after", "2").contains("(remote)")).then_some(()));
    // Check that data replicated to this node while its disk was full has since been saved. Kill
    // all nodes and restart only this one, so that it cannot fetch the data from a peer.
    node.kill();
    for other in &mesh.nodes {
        other.kill();
    }
    let _ = node.up_with(&[]).ok();
    assert_eq!(node.get("others").as_deref(), Some("go on"));
    assert_eq!(node.get("after").as_deref(), Some("2"));
    let _ = node.shoal(["mesh", "down"]).ok();
    let _ = Cmd::new("umount").arg(&folder).ok();
}

#[test]
fn junk_connections_and_a_stalled_peer_do_not_block_the_mesh() {
    let mesh = Mesh::new(3);
    let [first, second, third] = &mesh.nodes[..] else { panic!("three nodes") };
    // Open hundreds of connections that stay silent or send garbage.
    let address: SocketAddr = first.address.parse().expect("an address");
    let strangers: Vec<TcpStream> = at(&second.host.netns_path(), move || {
        let connect = |n: usize| {
            let mut stream = TcpStream::connect_timeout(&address, Duration::from_secs(2)).ok()?;
            if n.is_multiple_of(2) {
                let _ = std::io::Write::write_all(&mut stream, &[0xff; 300]);
            }
            Some(stream)
        };
        (0..400).filter_map(connect).collect()
    });
    assert!(strangers.len() > 50, "{} connected", strangers.len());
    // Suspend one node while another writes a lot of data.
    third.signal(Signal::SIGSTOP);
    for n in 0..40 {
        let _ = first.shoal(["kv", "put", &format!("bulk/{n}"), "-"]).input(vec![b'x'; 200_000]).ok();
    }
    eventually("the other node has all", PATIENCE, || {
        (second.json(&["kv", "ls", "bulk/"]).as_array()?.len() == 40).then_some(())
    });
    let memory = std::fs::read_to_string(format!("/proc/{}/status", first.agent().expect("the process is running")))
        .expect("its status");
    let resident = memory.lines().find_map(|line| line.strip_prefix("VmRSS:")).unwrap_or_default().trim().to_owned();
    println!("resident with a peer that does not read: {resident}");
    let kilobytes: u64 = resident.split(' ').next().and_then(|text| text.parse().ok()).expect("a number");
    assert!(kilobytes < 250_000, "{resident}");
    let joiner = mesh.host(4, false);
    let _ = joiner.up_with(&["--join", &first.token(&[])]).ok();
    third.signal(Signal::SIGCONT);
    eventually("all four agree", PATIENCE, || {
        let digests: BTreeSet<String> = mesh.nodes.iter().chain([&joiner]).map(Node::root).collect();
        (digests.len() == 1 && third.status()["alive"] == 4).then_some(())
    });
    for mut stream in strangers {
        let _ = stream.set_read_timeout(Some(Duration::from_millis(1)));
        let _ = stream.read(&mut [0; 16]);
    }
}

#[test]
fn only_tables_mark_the_own_node_and_site() {
    let node = Node { host: Host::new("mark"), name: "n1".into(), address: "127.0.0.1:4700".into(), plug: 0 };
    let _ = node.up_with(&[]).ok();
    for list in [["mesh", "sites"], ["mesh", "members"], ["node", "ls"]] {
        eventually("the table has the mark", PATIENCE, || node.shoal(list).ok().find(" *"));
        let fields = node.shoal(list).args(["--format", "{{json .}}"]).ok();
        assert!(!fields.contains('*'), "{fields}");
    }
}

#[test]
fn a_detached_node_holds_no_pipe_of_its_caller() {
    let node = Node { host: Host::new("pipe"), name: "n1".into(), address: "127.0.0.1:4700".into(), plug: 0 };
    let script = r#""$0" mesh up --detach --listen 127.0.0.1:4700 7>&1 | timeout 30 cat"#;
    let shell = node.host.cmd("sh").args(["-c", script]).arg(integration::binaries::shoal());
    let _ = shell.env("SHOAL_ROOT", node.host.root()).deadline(PATIENCE).ok();
    assert!(node.agent().is_some());
}
