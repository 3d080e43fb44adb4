//! Tests that a service with a volume never loses an acknowledged write. Clients write continuously
//! while the test causes crashes, reboots, node drains, service updates and network partitions.

use crate::mesh::rig::{IMAGE, Mesh, Node, PATIENCE};
use integration::{eventually, soon};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Published port of the service.
const PORT: u16 = 8095;
/// Timeout for slow commands, such as waiting for a service to start or moving its volume to
/// another node. Sized for a busy two-core machine.
const SLOW: Duration = Duration::from_secs(120);
/// Time after which a client gives up waiting for an answer.
const GIVE_UP: Duration = Duration::from_secs(5);
/// Duration of a simulated node outage (network disconnected or process stopped). It is long enough
/// for the other nodes to mark the node as down.
const AWAY: Duration = Duration::from_secs(6);

/// A disruption that the test causes before it checks that no acknowledged write was lost.
#[derive(Debug, Clone, Copy)]
enum Event {
    /// The service is updated, so its container is replaced with a new one.
    Update,
    /// The container's process is killed.
    Crash,
    /// The node's process is killed and started again after a while.
    AgentRestart,
    /// The node's shoal process is stopped gracefully, as during an upgrade, and is started again
    /// after a delay.
    AgentUpgrade,
    /// The host loses its power and comes back.
    Reboot,
    /// The node is drained, and both the service and its volume move to another node.
    DrainMoving,
    /// The node is drained without moving the volume, so the service cannot run until the node is
    /// activated again.
    DrainLeaving,
    /// The host's network link is disconnected temporarily.
    Cut,
}

const EVENTS: [Event; 8] = [
    Event::DrainMoving,
    Event::Reboot,
    Event::Update,
    Event::AgentUpgrade,
    Event::Cut,
    Event::DrainLeaving,
    Event::Crash,
    Event::AgentRestart,
];

/// State shared by the client threads that write sequence numbers to the test database: the next
/// number to write, and the numbers that the database has acknowledged.
#[derive(Default)]
struct Log {
    next: AtomicU64,
    acknowledged: Mutex<BTreeSet<u64>>,
    stop: AtomicBool,
}

impl Log {
    /// Writes increasing numbers to the test database through the published port on `node`, until
    /// `stop` is set. Records each acknowledged number, and reconnects after an error.
    fn write(&self, node: Ipv4Addr) {
        let mut stream = None;
        while !self.stop.load(Ordering::Relaxed) {
            let number = self.next.fetch_add(1, Ordering::Relaxed);
            if put(&mut stream, node, number).is_ok() {
                self.acknowledged.lock().expect("the lock is not poisoned").insert(number);
            } else {
                stream = None;
            }
            integration::pace(Duration::from_millis(20));
        }
    }

    fn acknowledged(&self) -> BTreeSet<u64> {
        self.acknowledged.lock().expect("the lock is not poisoned").clone()
    }
}

fn connect(node: Ipv4Addr) -> std::io::Result<BufReader<TcpStream>> {
    let stream = TcpStream::connect_timeout(&SocketAddr::from((node, PORT)), GIVE_UP)?;
    stream.set_read_timeout(Some(GIVE_UP))?;
    Ok(BufReader::new(stream))
}

fn put(kept: &mut Option<BufReader<TcpStream>>, node: Ipv4Addr, number: u64) -> std::io::Result<()> {
    let mut stream = match kept.take() {
        Some(stream) => stream,
        None => connect(node)?,
    };
    stream.get_mut().write_all(format!("put {number}\n").as_bytes())?;
    let mut answer = String::new();
    stream.read_line(&mut answer)?;
    if answer != "ok\n" {
        return Err(std::io::Error::other(format!("answered {answer:?}")));
    }
    *kept = Some(stream);
    Ok(())
}

/// Reads all numbers stored in the test database through the published port on `node`. Returns
/// `None` if the connection fails or the response is cut short.
fn read(mesh: &Mesh, node: &Node) -> Option<BTreeSet<u64>> {
    let address = node.address;
    crate::mesh::rig::at(&mesh.client.netns_path(), move || {
        let mut stream = connect(address).ok()?;
        stream.get_mut().write_all(b"all\n").ok()?;
        // A complete response ends with the line `end`. If that line is missing, the server was
        // killed mid-response, so return `None` rather than partial data.
        let mut held = BTreeSet::new();
        for line in stream.lines() {
            match line.ok()?.as_str() {
                "end" => return Some(held),
                number => drop(held.insert(number.parse().ok()?)),
            }
        }
        None
    })
}

/// Returns the node that runs the service's container.
fn home(mesh: &Mesh) -> Option<&Node> {
    mesh.nodes.iter().find(|node| !node.shoal(["ps", "-q"]).run().stdout.trim().is_empty())
}

fn happen(mesh: &Mesh, event: Event, round: u64) {
    let home = eventually("the service runs somewhere", SLOW, || home(mesh));
    let other = mesh.nodes.iter().find(|node| node.name != home.name).expect("three nodes");
    match event {
        Event::Update => {
            let version = format!("VERSION={round}");
            let _ = other.shoal(["service", "update", "db", "--env-add", &version, "-d"]).deadline(SLOW).ok();
        }
        Event::Crash => {
            let id = home.shoal(["ps", "-q"]).ok();
            let pid = home.shoal(["inspect", "--format", "{{.State.Pid}}", id.trim()]).ok();
            let pid = pid.trim().parse().expect("a number");
            kill(Pid::from_raw(pid), Signal::SIGKILL).expect("the process is running");
        }
        Event::AgentRestart | Event::AgentUpgrade => {
            if matches!(event, Event::AgentRestart) {
                kill(Pid::from_raw(home.agent()), Signal::SIGKILL).expect("the process is running");
            } else {
                let _ = home.shoal(["mesh", "down"]).deadline(SLOW).ok();
            }
            integration::pace(AWAY);
            home.up(None);
        }
        Event::Reboot => {
            mesh.lan.cable(home.plug, false);
            home.kill();
            integration::pace(AWAY);
            mesh.lan.cable(home.plug, true);
            home.up(None);
        }
        Event::DrainMoving | Event::DrainLeaving => {
            let how = if matches!(event, Event::DrainMoving) { "--move-volumes" } else { "--leave-volumes" };
            let _ = other.shoal(["node", "drain", &home.name, how]).deadline(SLOW).ok();
            if matches!(event, Event::DrainMoving) {
                eventually("the service runs elsewhere", SLOW, || read(mesh, other).map(drop));
            }
            let _ = other.shoal(["node", "activate", &home.name]).deadline(SLOW).ok();
        }
        Event::Cut => {
            mesh.lan.cable(home.plug, false);
            integration::pace(AWAY);
            mesh.lan.cable(home.plug, true);
        }
    }
}

/// Parses the environment variable `name` as a number. Returns the default `otherwise` if it is
/// unset or invalid.
fn number(name: &str, otherwise: u64) -> u64 {
    std::env::var(name).ok().and_then(|text| text.parse().ok()).unwrap_or(otherwise)
}

#[test]
fn no_acknowledged_write_is_ever_missing() {
    let mesh = Mesh::new();
    let publish = format!("{PORT}:7000");
    let create = ["service", "create", "--name", "db", "-p", &publish, "--mount", "type=volume,source=db,target=/data"];
    let store = ["--stop-grace-period", "1s", "--restart-delay", "200ms", IMAGE, "probe", "store", "/data/log", "7000"];
    let _ = mesh.nodes[0].shoal(create).args(store).deadline(SLOW).ok();

    let seed = number("SHOAL_DATA_SEED", u64::from(std::process::id()));
    let rounds = number("SHOAL_DATA_ROUNDS", 4);
    println!("seed {seed}: SHOAL_DATA_SEED={seed} SHOAL_DATA_ROUNDS={rounds} repeats the order of events");
    let log = Log::default();
    let client = mesh.client.netns_path();
    let began = Instant::now();
    std::thread::scope(|scope| {
        // This guard stops the writer threads on drop. Without it, a failed assertion would leave
        // `thread::scope` waiting for them forever.
        struct Stop<'a>(&'a Log);
        impl Drop for Stop<'_> {
            fn drop(&mut self) {
                self.0.stop.store(true, Ordering::Relaxed);
            }
        }
        let _stop = Stop(&log);
        for node in &mesh.nodes {
            let log = &log;
            let client = client.clone();
            let address = node.address;
            scope.spawn(move || {
                crate::mesh::rig::enter(&client);
                log.write(address);
            });
        }
        for round in 0..rounds {
            // Pick this round's disruption. Stepping by 5 through the 8 entries of `EVENTS` visits
            // each once per 8 rounds, and `seed` varies the starting point between runs.
            let turn = usize::try_from(round).expect("the number is small") % EVENTS.len();
            let event = EVENTS[(turn * 5 + usize::try_from(seed % 8).expect("below 8")) % EVENTS.len()];
            happen(&mesh, event, round);
            mesh.all_alive();
            let wanted = log.acknowledged();
            // Read the data through every node. If a second copy of the database had been started
            // by mistake, some nodes might route to it and miss writes.
            for node in &mesh.nodes {
                let held = soon(SLOW, || read(&mesh, node));
                let output = || node.shoal(["service", "explain", "db"]).run().stdout;
                let held = held
                    .unwrap_or_else(|| panic!("round {round}, {event:?}: no answer by {}: {}", node.name, output()));
                let missing: Vec<&u64> = wanted.difference(&held).take(10).collect();
                assert!(
                    missing.is_empty(),
                    "round {round}, {event:?}, by {}: {missing:?}… are gone: {}",
                    node.name,
                    output()
                );
            }
            eventually("writes go on", PATIENCE, || (log.acknowledged().len() > wanted.len()).then_some(()));
        }
    });
    let acknowledged = log.acknowledged();
    let last = began.elapsed();
    let held = eventually("all is read", SLOW, || read(&mesh, &mesh.nodes[0]));
    let missing = acknowledged.difference(&held).count();
    println!("{rounds} events in {last:?}: {missing} of {} acknowledged writes are missing", acknowledged.len());
    assert_eq!(missing, 0);
}
