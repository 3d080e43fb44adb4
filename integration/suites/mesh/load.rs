//! Sends constant load to every node's published port while services change and nodes die.
//!
//! Clients use both new and keep-alive connections and never retry. A reset or refused connection
//! is a failure, and a response after more than a second counts as late.

use crate::mesh::rig::{Mesh, Node, PATIENCE};
use integration::{Cmd, Host, Scratch, binaries, eventually, pace, soon, unchanged};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

/// Latency above which a response counts as late.
const LATE: Duration = Duration::from_secs(1);
/// Number of slow responses (slower than [`LATE`]) that the tests tolerate per client. A few are
/// expected, because any process can stall for a second on a busy two-core machine.
const LATE_MAX: usize = 5;
/// Total number of load-generating clients: three for each of the three nodes.
const CLIENTS: usize = 9;
/// In long test runs, one slow response is tolerated per this many requests.
///
/// A response can be slow if a client reuses a source port for a connection through a different
/// node. The container mistakes the new SYN for part of the old connection, so the client has to
/// retransmit it a second later.
const LATE_ONE_IN: usize = 3_000;
/// Timeout of a request.
const GIVE_UP: Duration = Duration::from_secs(10);
/// How long the test keeps a node stopped after a graceful `mesh down`. The other nodes would
/// replace the containers of a crashed node within this time.
const AWAY: Duration = Duration::from_secs(5);
/// Delay between two requests of a client.
const PACE: Duration = Duration::from_millis(10);
/// The published port that receives the load.
const PORT: u16 = 8081;
const REPLICAS: usize = 5;

/// Results shared by the load-generating clients.
#[derive(Default)]
struct Seen {
    stop: AtomicBool,
    request_count: AtomicUsize,
    failed: Mutex<Vec<Failure>>,
    /// Time of the most recent response, keyed by the node address that the client connected to and
    /// the name of the container that responded.
    answers: Mutex<BTreeMap<(Ipv4Addr, String), Instant>>,
}

/// A request that failed or was answered late.
#[derive(Debug, Clone)]
struct Failure {
    /// The request succeeded but took longer than [`LATE`].
    late: bool,
    text: String,
}

impl Seen {
    /// Sends requests to one node until `stop` is set.
    fn ask(&self, node: Ipv4Addr, keep: bool, give_up: Duration) {
        let start = Instant::now();
        let mut kept: Option<TcpStream> = None;
        while !self.stop.load(Ordering::Relaxed) {
            let began = Instant::now();
            let reused = kept.is_some();
            self.request_count.fetch_add(1, Ordering::Relaxed);
            let answer = request(&mut kept, node, keep, give_up);
            let took = began.elapsed();
            let failure = match answer {
                Ok(_) if took > LATE => Some((true, "late".to_owned())),
                Ok(text) => {
                    let instance = text.split_whitespace().next().unwrap_or_default().to_owned();
                    self.answers.lock().expect("the lock is not poisoned").insert((node, instance), Instant::now());
                    None
                }
                Err(error) => {
                    kept = None;
                    Some((false, error.to_string()))
                }
            };
            if let Some((late, why)) = failure {
                let how = if reused { "kept" } else { "fresh" };
                let at = began.duration_since(start).as_secs_f64();
                let text = format!("at {at:.3} s: {how} through {node} after {took:?}: {why}");
                self.failed.lock().expect("the lock is not poisoned").push(Failure { late, text });
            }
            pace(PACE);
        }
    }

    /// Returns the names of the containers that have responded, after the time `then`, to a request
    /// sent to `node`.
    fn since(&self, node: Ipv4Addr, then: Instant) -> BTreeSet<String> {
        let answers = self.answers.lock().expect("the lock is not poisoned");
        answers.iter().filter(|((by, _), at)| *by == node && **at > then).map(|((_, name), _)| name.clone()).collect()
    }

    fn request_count(&self) -> usize {
        self.request_count.load(Ordering::Relaxed)
    }

    fn failures(&self) -> Vec<Failure> {
        self.failed.lock().expect("the lock is not poisoned").clone()
    }
}

fn request(kept: &mut Option<TcpStream>, node: Ipv4Addr, keep: bool, give_up: Duration) -> std::io::Result<String> {
    let mut stream = match kept.take() {
        Some(stream) => stream,
        None => {
            let stream = TcpStream::connect_timeout(&SocketAddr::from((node, PORT)), give_up)?;
            stream.set_read_timeout(Some(give_up))?;
            stream.set_nodelay(true)?;
            stream
        }
    };
    let version = if keep { "1.1" } else { "1.0" };
    stream.write_all(format!("GET / HTTP/{version}\r\nHost: web\r\n\r\n").as_bytes())?;
    let mut text = Vec::new();
    let (head, body) = loop {
        let mut part = [0; 1024];
        let count = stream.read(&mut part)?;
        if count == 0 {
            return Err(std::io::Error::new(std::io::ErrorKind::UnexpectedEof, "closed without an answer"));
        }
        text.extend_from_slice(&part[..count]);
        let so_far = String::from_utf8_lossy(&text);
        if let Some((head, body)) = so_far.split_once("\r\n\r\n")
            && body.ends_with('\n')
        {
            break (head.to_owned(), body.to_owned());
        }
    };
    if keep && head.contains("keep-alive") {
        *kept = Some(stream);
    }
    Ok(body)
}

fn count(name: &str, otherwise: usize) -> usize {
    std::env::var(name).ok().and_then(|text| text.parse().ok()).unwrap_or(otherwise)
}

/// Runs `work` while sending load to `nodes`. Returns its result, the request count and the
/// failures.
fn under_load<T>(
    mesh: &Mesh,
    nodes: &[&Node],
    give_up: Duration,
    work: impl FnOnce(&Seen) -> T,
) -> (T, usize, Vec<Failure>) {
    let seen = Seen::default();
    let outside = mesh.client.netns_path();
    let done = std::thread::scope(|scope| {
        for (at, node) in nodes.iter().enumerate() {
            // Besides the external client, use a client that runs on another node's host. This
            // covers requests that are routed back to a container on the client's own host.
            let inside = nodes[(at + 1) % nodes.len()].host.netns_path();
            for (client, keep) in [(&outside, false), (&outside, true), (&inside, at % 2 == 0)] {
                let seen = &seen;
                let client = client.clone();
                let address = node.address;
                scope.spawn(move || {
                    crate::mesh::rig::enter(&client);
                    seen.ask(address, keep, give_up);
                });
            }
        }
        // Stop the clients even if `work` panics.
        struct Stop<'a>(&'a Seen);
        impl Drop for Stop<'_> {
            fn drop(&mut self) {
                self.0.stop.store(true, Ordering::Relaxed);
            }
        }
        let _stop = Stop(&seen);
        work(&seen)
    });
    (done, seen.request_count(), seen.failures())
}

fn expect_none_failed(what: &str, request_count: usize, failed: &[Failure]) {
    let late = failed.iter().filter(|failure| failure.late).count();
    println!("{what}: {} of {request_count} failed, {late} of them late", failed.len());
    let is_long = count("SHOAL_LOAD_REQUESTS", 0) >= 20_000;
    let allowed = if is_long { request_count.div_ceil(LATE_ONE_IN) } else { LATE_MAX * CLIENTS };
    let texts: Vec<&str> = failed.iter().map(|failure| failure.text.as_str()).collect();
    assert!(failed.len() == late && late <= allowed, "{what}: {} of {request_count} failed: {texts:#?}", failed.len());
}

#[test]
fn a_rebalance_outlives_its_client_and_loses_no_request() {
    let mesh = Mesh::new();
    let nodes: Vec<&Node> = mesh.nodes.iter().collect();
    let run = |at: usize, line: &str| nodes[at].shoal(line.split(' ')).deadline(2 * PATIENCE).ok();
    let spread = || [0, 1, 2].map(|at| run(at, "ps -q").lines().count());
    run(0, "node update --availability pause n2");
    run(0, "node update --availability pause n3");
    mesh.serve("web", PORT, 3);
    run(0, "service update --rebalance-max-moves-per-min 60 web");
    run(0, "node activate n2");
    run(0, "node activate n3");
    nodes.iter().for_each(|node| drop(mesh.answers(node, PORT)));
    let plan = run(0, "mesh rebalance --dry-run");
    assert_eq!((plan.matches("planned").count(), spread()), (2, [3, 0, 0]), "{plan}");

    let (output, request_count, failed) = under_load(&mesh, &nodes, GIVE_UP, |_| {
        run(1, "mesh rebalance --detach");
        eventually("a replica moves without a client", PATIENCE, || (spread()[1..] != [0, 0]).then_some(()));
        run(2, "mesh rebalance")
    });
    expect_none_failed("rebalance", request_count, &failed);
    assert!(output.contains("Completed: 2 moved, 0 failed"), "{output}");
    assert_eq!(spread(), [1, 1, 1]);
    assert!(run(0, "mesh rebalance --dry-run").contains("web: no other node is less loaded"));
    assert!(run(0, "mesh rebalance --stop").starts_with("Stopped"));
}

#[test]
fn updates_drains_and_restarts_lose_no_request() {
    let mesh = Mesh::new();
    mesh.serve("web", PORT, 3);
    let nodes: Vec<&Node> = mesh.nodes.iter().collect();
    for node in &nodes {
        let _ = mesh.answers(node, PORT);
    }
    let first = nodes[0];
    let slow = Duration::from_secs(90);

    let requests = count("SHOAL_LOAD_REQUESTS", 2_000);
    let mut total = 0;
    let mut round = 0;
    while total < requests {
        round += 1;
        let (_, request_count, failed) = under_load(&mesh, &nodes, GIVE_UP, |_| {
            let scale = ["service", "scale", &format!("web={REPLICAS}"), "--wait"];
            let _ = first.shoal(scale).deadline(slow).ok();
            for order in ["start-first", "stop-first"] {
                let version = format!("VERSION={order}-{round}");
                let update = ["service", "update", "web", "--env-add", &version, "--update-order", order];
                let _ = first.shoal(update).args(["--update-monitor", "1s", "--wait"]).deadline(slow).ok();
            }
        });
        expect_none_failed("scale and two rolling updates", request_count, &failed);
        total += request_count;
        assert!(mesh.answers(nodes[2], PORT).contains(&format!(" stop-first-{round} ")));

        let (_, request_count, failed) = under_load(&mesh, &nodes, GIVE_UP, |_| {
            let _ = first.shoal(["node", "drain", "n3"]).ok();
            eventually("the drained node is empty", PATIENCE, || {
                nodes[2].shoal(["ps", "-q"]).ok().trim().is_empty().then_some(())
            });
            let _ = first.shoal(["service", "wait", "web"]).deadline(slow).ok();
            let _ = first.shoal(["node", "activate", "n3"]).ok();
        });
        expect_none_failed("drain", request_count, &failed);
        total += request_count;

        let running = || -> Vec<String> { nodes.iter().map(|node| node.shoal(["ps", "-q"]).ok()).collect() };
        let sum = |running: &[String]| running.iter().map(|ids| ids.split_whitespace().count()).sum::<usize>();
        // Kill one node's shoal process but not its containers. The containers must keep serving,
        // and the restarted process must take them over rather than recreate them. With the class
        // `hold`, the other nodes do not replace them, even if they declare the node down.
        mesh.set_partition_class("web", "hold");
        let before =
            eventually("every replica runs once", PATIENCE, || Some(running()).filter(|ids| sum(ids) == REPLICAS));
        let (_, request_count, failed) = under_load(&mesh, &nodes, GIVE_UP, |_| {
            let agent = nodes[1].agent();
            kill(Pid::from_raw(agent), Signal::SIGKILL).expect("the process exists");
            eventually("the node's process is gone", PATIENCE, || {
                (!std::path::Path::new(&format!("/proc/{agent}")).exists()).then_some(())
            });
            nodes[1].up(None);
            mesh.all_alive();
            let _ = first.shoal(["service", "wait", "web"]).deadline(slow).ok();
            assert_eq!(before, running(), "a restarted node adopts what it finds");
        });
        expect_none_failed("agent restart", request_count, &failed);
        total += request_count;
        mesh.set_partition_class("web", "available");

        // Stop a node gracefully with `mesh down`, which notifies the other nodes. They must keep
        // routing requests to its containers, and must not replace those containers.
        let (_, request_count, failed) = under_load(&mesh, &nodes, GIVE_UP, |_| {
            let before = running();
            let _ = nodes[1].shoal(["mesh", "down"]).ok();
            eventually("the node is listed as away", PATIENCE, || {
                first.shoal(["mesh", "members"]).ok().contains("Away, stopped").then_some(())
            });
            unchanged("the running containers while a node is away", AWAY, &running);
            nodes[1].up(None);
            mesh.all_alive();
            assert_eq!(before, running(), "a stopped node keeps its replicas");
        });
        expect_none_failed("announced absence", request_count, &failed);
        total += request_count;

        // Partition the network until both sides run a full set of replicas, then reconnect it. No
        // request may fail while the surplus replicas are being stopped.
        mesh.lan.cable(nodes[2].plug, false);
        eventually("both sides run every replica", PATIENCE, || {
            let running = running();
            (sum(&running[..2]) == REPLICAS && sum(&running[2..]) == REPLICAS).then_some(())
        });
        mesh.lan.cable(nodes[2].plug, true);
        let _ = mesh.answers(nodes[2], PORT);
        // Before sending requests, wait until the hosts can reach each other again. After the
        // network partition, they first have to rediscover each other's MAC addresses with ARP.
        for (node, other) in [(0, 2), (1, 2), (2, 0), (2, 1)] {
            let from = nodes[node].host.netns_path();
            let to = nodes[other].address;
            eventually("the machines reach each other", PATIENCE, || crate::mesh::rig::ask(&from, to, PORT));
        }
        let (_, request_count, failed) = under_load(&mesh, &nodes, GIVE_UP, |_| {
            mesh.all_alive();
            eventually("every replica runs once", PATIENCE, || (sum(&running()) == REPLICAS).then_some(()));
        });
        expect_none_failed("healed cut", request_count, &failed);
        total += request_count;
    }
}

/// Waits until each client has had a few more answers.
fn await_requests(seen: &Seen) {
    let goal = seen.request_count() + 50 * CLIENTS;
    eventually("the clients send more requests", PATIENCE, || (seen.request_count() >= goal).then_some(()));
}

#[test]
fn key_rotations_and_the_restart_of_every_node_lose_no_request() {
    let mesh = Mesh::new();
    mesh.serve("web", PORT, 3);
    let nodes: Vec<&Node> = mesh.nodes.iter().collect();
    for node in &nodes {
        let _ = mesh.answers(node, PORT);
    }
    let key = |node: &Node| {
        let file = std::fs::read(node.host.root().join("run/tunnel/key.json")).expect("the node has a key");
        serde_json::from_slice::<serde_json::Value>(&file).expect("the file is JSON")["secret"].take()
    };
    let (_, request_count, failed) = under_load(&mesh, &nodes, GIVE_UP, |seen| {
        for by in &nodes[..2] {
            let before: Vec<_> = nodes.iter().map(|node| key(node)).collect();
            let _ = by.shoal(["mesh", "rotate-keys", "--yes"]).ok();
            for (node, before) in nodes.iter().zip(before) {
                eventually(&format!("{} has a new key", node.name), PATIENCE, || (key(node) != before).then_some(()));
            }
            await_requests(seen);
        }
    });
    expect_none_failed("key rotation", request_count, &failed);

    let (_, request_count, failed) = under_load(&mesh, &nodes, GIVE_UP, |seen| {
        for node in &nodes {
            let _ = node.shoal(["mesh", "down"]).ok();
            await_requests(seen);
            node.up(None);
            mesh.all_alive();
        }
        await_requests(seen);
    });
    expect_none_failed("restart of every node", request_count, &failed);
}

/// Upgrades one node after the other. In each mixture of versions, the next node updates the
/// service, and every node reads a consistent key that another one has written.
#[test]
#[ignore = "needs the programs of an older version: run cargo xtask soak upgrade"]
fn an_older_node_works_beside_newer_ones_and_its_upgrade_loses_no_request() {
    let links = Scratch::new("programs");
    let install = |name: &str, folder: std::path::PathBuf| {
        let _ = Cmd::new("ln").arg("-sfn").arg(folder).arg(links.join(name)).ok();
        links.join(name)
    };
    let host = |name| (Host::new("node").with_binaries(&install(name, binaries::older())), &[][..]);
    let mesh = Mesh::of(["n1", "n2", "n3"].map(host).into());
    mesh.serve("web", PORT, 3);
    let nodes: Vec<&Node> = mesh.nodes.iter().collect();
    nodes.iter().for_each(|node| drop(mesh.answers(node, PORT)));
    let run = |at: usize, line: &str| nodes[at % 3].shoal(line.split(' ')).deadline(3 * PATIENCE).ok();
    let (_, request_count, failed) = under_load(&mesh, &nodes, GIVE_UP, |seen| {
        for (at, node) in nodes.iter().enumerate() {
            run(at + 1, &format!("kv put --consistent turn {at}"));
            run(at, "mesh down");
            install(&node.name, binaries::folder());
            node.up(None);
            mesh.all_alive();
            (0..3).for_each(|by| assert_eq!(run(by, "kv get --consistent turn").trim(), at.to_string()));
            let flags = "--update-order start-first --update-monitor 1s --wait";
            run(at + 1, &format!("service update web --env-add VERSION={at} {flags}"));
            await_requests(seen);
            nodes.iter().for_each(|by| assert_eq!(by.json(&["mesh", "status"])["quarantined"], serde_json::json!([])));
        }
    });
    expect_none_failed("upgrade", request_count, &failed);
}

/// Checks that a client can connect from one source port to a service through several nodes. All of
/// these connections reach the same container. They must not be confused with each other, whether
/// they are open or in TIME_WAIT.
#[test]
fn connections_from_one_source_port_to_several_nodes_stay_separate() {
    let mesh = Mesh::new();
    mesh.serve("web", PORT, 1);
    for node in &mesh.nodes {
        let _ = mesh.answers(node, PORT);
    }
    let nodes: Vec<Ipv4Addr> = mesh.nodes.iter().map(|node| node.address).collect();
    let client = mesh.client_address;
    let (failed, late) = crate::mesh::rig::at(&mesh.client.netns_path(), move || {
        let mut failed = Vec::new();
        let mut late = Vec::new();
        for own in 40_000..40_020 {
            for keep in [true, false] {
                let mut standing = Vec::new();
                for node in &nodes {
                    let began = Instant::now();
                    let answer = connect_from((client, own + u16::from(keep) * 100), *node).and_then(|stream| {
                        let mut stream = Some(stream);
                        let answer = request(&mut stream, *node, keep, GIVE_UP)?;
                        standing.push(stream);
                        Ok(answer)
                    });
                    let label = format!("{own} to {node}, keep {keep}, {:?}", began.elapsed());
                    match answer {
                        Err(error) => failed.push(format!("{label}: {error}")),
                        Ok(_) if began.elapsed() > LATE => late.push(label),
                        Ok(_) => {}
                    }
                }
            }
        }
        (failed, late)
    });
    // Check for slow responses as well as failures. If the container confuses two connections, the
    // second one may still succeed, but only after its SYN is retransmitted a second later.
    assert!(failed.is_empty() && late.len() <= LATE_MAX, "of 120 failed {failed:#?}, late {late:#?}");
}

/// Connects to `node` from the source address and port `own`.
fn connect_from(own: (Ipv4Addr, u16), node: Ipv4Addr) -> std::io::Result<TcpStream> {
    use nix::sys::socket::{AddressFamily, SockFlag, SockType, SockaddrIn, bind, connect, setsockopt, socket, sockopt};
    use std::os::fd::AsRawFd;
    let socket = socket(AddressFamily::Inet, SockType::Stream, SockFlag::SOCK_CLOEXEC, None)?;
    setsockopt(&socket, sockopt::ReuseAddr, &true)?;
    let limit = nix::sys::time::TimeVal::new(10, 0);
    setsockopt(&socket, sockopt::SendTimeout, &limit)?;
    setsockopt(&socket, sockopt::ReceiveTimeout, &limit)?;
    bind(socket.as_raw_fd(), &SockaddrIn::from(std::net::SocketAddrV4::new(own.0, own.1)))?;
    connect(socket.as_raw_fd(), &SockaddrIn::from(std::net::SocketAddrV4::new(node, PORT)))?;
    Ok(TcpStream::from(socket))
}

#[test]
fn killed_nodes_are_replaced_under_load() {
    let mesh = Mesh::new();
    mesh.serve("web", PORT, u32::try_from(REPLICAS).expect("the number is small"));
    let mut took: Vec<Duration> = Vec::new();
    for round in 0..count("SHOAL_LOAD_KILLS", 2) {
        took.push(kill_one(&mesh, 1 + round % 2));
    }
    took.sort();
    let p50 = took[(took.len() - 1) / 2];
    let p95 = took[(took.len() * 95).div_ceil(100) - 1];
    println!("node killed, replaced and routed: p50 {p50:?}, p95 {p95:?} of {} kills: {took:?}", took.len());
    if took.len() >= 10 {
        assert!(p50 <= Duration::from_secs(4) && p95 <= Duration::from_secs(8), "{took:?}");
    }
}

/// Disconnects and kills a host, and returns the time until all replicas respond through every
/// surviving node. Restarts the node before returning.
fn kill_one(mesh: &Mesh, victim: usize) -> Duration {
    let nodes: Vec<&Node> =
        mesh.nodes.iter().enumerate().filter(|(at, _)| *at != victim).map(|(_, node)| node).collect();
    let victim = &mesh.nodes[victim];
    // Wait until exactly the desired number of replicas is running.
    let all = || mesh.nodes.iter().map(|node| node.shoal(["ps", "-q"]).ok().split_whitespace().count());
    if soon(PATIENCE, || (all().sum::<usize>() == REPLICAS).then_some(())).is_none() {
        panic!("{:?} run: {}", all().collect::<Vec<_>>(), diagnostics(mesh));
    }
    // Give requests a timeout of only one second (`LATE`). Otherwise a client stuck on a dead
    // container would inflate the measured recovery time.
    let (took, ..) = under_load(mesh, &nodes, LATE, |seen| {
        for node in &nodes {
            eventually("all replicas answer", PATIENCE, || {
                (seen.since(node.address, Instant::now() - Duration::from_secs(3)).len() == REPLICAS).then_some(())
            });
        }
        let pids = victim.pids();
        mesh.lan.cable(victim.plug, false);
        let began = Instant::now();
        for pid in pids {
            let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
        }
        for node in &nodes {
            eventually(&format!("all replicas answer through {}", node.name), PATIENCE, || {
                // A client may record the last answer of a killed container after `began`. Count
                // only recent answers, or that container would always count as a further replica.
                let recent = began.max(Instant::now() - Duration::from_secs(3));
                (seen.since(node.address, recent).len() == REPLICAS).then_some(())
            });
        }
        began.elapsed()
    });
    let (_, request_count, failed) = under_load(mesh, &nodes, GIVE_UP, |_| {
        mesh.lan.cable(victim.plug, true);
        victim.up(None);
        mesh.all_alive();
        eventually("the node that is back runs nothing", PATIENCE, || {
            victim.shoal(["ps", "-q"]).ok().trim().is_empty().then_some(())
        });
    });
    expect_none_failed("a node comes back", request_count, &failed);
    took
}

/// Returns every node's `service ps` output, for failure messages.
fn diagnostics(mesh: &Mesh) -> String {
    mesh.nodes.iter().map(|node| node.shoal(["service", "ps", "web"]).run().stdout).collect()
}
