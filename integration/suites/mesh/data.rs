//! Writes to a service with a volume through crashes, reboots, drains, updates and network
//! partitions. Every acknowledged write is still there afterwards.

use crate::rig::{IMAGE, Mesh, Node, PATIENCE};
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
/// Maximum time of a command that waits for a service or moves its volume, on two busy cores.
const SLOW: Duration = Duration::from_secs(120);
/// Time after which a client gives up waiting for an answer.
const GIVE_UP: Duration = Duration::from_secs(5);
/// Time that a node is cut off or its process is down. The others declare the node down earlier.
const AWAY: Duration = Duration::from_secs(6);

/// A fault or change between two checks of the data.
#[derive(Debug, Clone, Copy)]
enum Event {
    /// The service is changed, which replaces its container.
    Update,
    /// The container's process is killed.
    Crash,
    /// The node's process is killed and started again after a while.
    AgentRestart,
    /// The node's process ends as for an upgrade, and starts again after a while.
    AgentUpgrade,
    /// The host loses its power and comes back.
    Reboot,
    /// The host is drained, and the volume moves with the service.
    DrainMoving,
    /// The host is drained, and the service waits for it.
    DrainLeaving,
    /// The host is cut off from the others for a while.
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

/// State shared by the writers: the next number to write and the acknowledged numbers.
#[derive(Default)]
struct Log {
    next: AtomicU64,
    acknowledged: Mutex<BTreeSet<u64>>,
    stop: AtomicBool,
}

impl Log {
    /// Writes consecutive numbers through one node. Reconnects after an error, as clients of a
    /// database do.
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

/// Returns all numbers that the service holds, read through one node; `None` if the answer is
/// incomplete.
fn read(mesh: &Mesh, node: &Node) -> Option<BTreeSet<u64>> {
    let address = node.address;
    crate::rig::at(&mesh.client.netns_path(), move || {
        let mut stream = connect(address).ok()?;
        stream.get_mut().write_all(b"all\n").ok()?;
        // An answer without `end` comes from a container that was killed while it answered.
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

/// Returns the number in an environment variable, or `otherwise`.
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
    let (log, client, began) = (Log::default(), mesh.client.netns_path(), Instant::now());
    std::thread::scope(|scope| {
        // Stops the writers even if a check of the data panics.
        struct Stop<'a>(&'a Log);
        impl Drop for Stop<'_> {
            fn drop(&mut self) {
                self.0.stop.store(true, Ordering::Relaxed);
            }
        }
        let _stop = Stop(&log);
        for node in &mesh.nodes {
            let (log, client, address) = (&log, client.clone(), node.address);
            scope.spawn(move || {
                crate::rig::enter(&client);
                log.write(address);
            });
        }
        for round in 0..rounds {
            // Every event comes once in eight rounds, in an order that differs from run to run.
            let turn = usize::try_from(round).expect("the number is small") % EVENTS.len();
            let event = EVENTS[(turn * 5 + usize::try_from(seed % 8).expect("below 8")) % EVENTS.len()];
            happen(&mesh, event, round);
            mesh.all_alive();
            let wanted = log.acknowledged();
            // Read through every node, to detect a duplicate database that only some nodes route
            // to.
            for node in &mesh.nodes {
                let held = soon(SLOW, || read(&mesh, node));
                let said = || node.shoal(["service", "explain", "db"]).run().stdout;
                let held =
                    held.unwrap_or_else(|| panic!("round {round}, {event:?}: no answer by {}: {}", node.name, said()));
                let missing: Vec<&u64> = wanted.difference(&held).take(10).collect();
                assert!(
                    missing.is_empty(),
                    "round {round}, {event:?}, by {}: {missing:?}… are gone: {}",
                    node.name,
                    said()
                );
            }
            eventually("writes go on", PATIENCE, || (log.acknowledged().len() > wanted.len()).then_some(()));
        }
    });
    let (acknowledged, last) = (log.acknowledged(), began.elapsed());
    let held = eventually("all is read", SLOW, || read(&mesh, &mesh.nodes[0]));
    let missing = acknowledged.difference(&held).count();
    println!("{rounds} events in {last:?}: {missing} of {} acknowledged writes are missing", acknowledged.len());
    assert_eq!(missing, 0);
}
