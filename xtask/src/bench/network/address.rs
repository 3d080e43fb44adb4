//! Measures floating addresses: their outage after a power cut, and their stability under load.
//!
//! Three nodes share three addresses: one of shoal, one of keepalived with its defaults, and one of
//! a tuned keepalived. All start on one host, so every power cut hits them at the same moment.

use super::lan::{Lan, PORT, Process, busy_seconds};
use crate::bench::figure::Figures;
use crate::bench::mesh::rig::{Node, ip};
use crate::bench::observe::rig::{debian, median, read, wait_for};
use crate::shell::{self, Result};
use serde_json::Value;
use std::fs::File;
use std::net::{Ipv4Addr, TcpStream};
use std::process::Stdio;
use std::thread::{ScopedJoinHandle, scope, sleep};
use std::time::{Duration, Instant};

const NODES: usize = 3;
/// The addresses of shoal, of keepalived with its defaults, and of the tuned keepalived.
const ADDRESSES: [Ipv4Addr; 3] =
    [Ipv4Addr::new(10, 77, 0, 100), Ipv4Addr::new(10, 77, 0, 101), Ipv4Addr::new(10, 77, 0, 102)];
const ROUNDS: u32 = 9;
/// The pause before a measurement. Both programs repeat their announcement after five seconds.
const SETTLE: Duration = Duration::from_secs(6);
/// keepalived's default interval. The rounds spread their power cuts evenly over it.
const ADVERT_INTERVAL: Duration = Duration::from_secs(1);
/// The time for which the client connects before a power cut, and after it.
const BEFORE: Duration = Duration::from_millis(500);
const AFTER: Duration = Duration::from_secs(7);
/// The client's timeout, and its pause after each attempt. An outage appears longer by up to both.
const CONNECT_WITHIN: Duration = Duration::from_millis(10);
const PAUSE: Duration = Duration::from_millis(2);
const LOAD_SECONDS: u64 = 600;
const BUSY_THREADS_PER_CPU: usize = 8;

/// Measures the longest time in which a client cannot connect to a published port on each address.
pub(super) fn outage(is_quick: bool, figures: &mut Figures) -> Result<()> {
    print_version()?;
    let mut outages = [Vec::new(), Vec::new(), Vec::new()];
    for round in 0..if is_quick { 1 } else { ROUNDS } {
        let setup = Setup::new()?;
        sleep(ADVERT_INTERVAL * round / ROUNDS);
        let gaps = setup.cut_power()?;
        println!("round {round}: shoal {:.0} ms, keepalived {:.0} ms, tuned {:.0} ms", gaps[0], gaps[1], gaps[2]);
        outages.iter_mut().zip(gaps).for_each(|(outages, gap)| outages.push(gap));
    }
    let [ours, default, tuned] = outages.each_ref().map(|outages| median(outages));
    figures.ratio("outage", "ms", ours, "keepalived", default, Some(0.15));
    figures.ratio("outage", "ms", ours, "keepalived-tuned", tuned, None);
    let [ours, default, _] = outages.map(|outages| outages.into_iter().fold(0.0, f64::max));
    figures.ratio("longest-outage", "ms", ours, "keepalived", default, None);
    Ok(())
}

/// Counts the takeovers of each address while busy threads fill all CPUs.
pub(super) fn load(is_quick: bool, figures: &mut Figures) -> Result<()> {
    print_version()?;
    let setup = Setup::new()?;
    let nodes = &setup.lan.rig.nodes[..NODES];
    let log = |node: &Node| setup.lan.path(&format!("{}.addresses", node.name));
    let monitor = |node: &Node| {
        let file = File::create(log(node)).map_err(|error| format!("failed to create {}: {error}", log(node)))?;
        Process::start(node.inside("ip").args(["-oneline", "-4", "monitor", "address"]), file)
    };
    let _monitors = nodes.iter().map(monitor).collect::<Result<Vec<_>>>()?;
    sleep(BEFORE);
    let seconds = if is_quick { 10 } else { LOAD_SECONDS };
    fill_cpus(Duration::from_secs(seconds))?;
    // An address that was dropped and never taken again would count as stable.
    setup.await_answers()?;
    let logs = nodes.iter().map(|node| read(&log(node))).collect::<Result<Vec<_>>>()?;
    let [ours, default, tuned] = ADDRESSES.map(|address| {
        logs.iter().enumerate().map(|(at, log)| takeovers(log, address, at == setup.holder)).sum::<u32>()
    });
    figures.bound(&format!("false-takeovers-in-{seconds}s-of-load"), "", ours.into(), 0.0);
    println!("false takeovers of keepalived: {default} with its defaults, {tuned} tuned");
    Ok(())
}

fn print_version() -> Result<()> {
    let text = shell::output("sh", &["-c", "\"$0\" --version 2>&1", &debian("keepalived", "keepalived")?])?;
    println!("version {}", text.lines().next().unwrap_or_default());
    Ok(())
}

/// Three nodes that run keepalived too, and a client on the fourth host.
struct Setup {
    lan: Lan,
    /// The index of the node that holds all addresses.
    holder: usize,
    _keepalived: Vec<Process>,
}

impl Setup {
    fn new() -> Result<Self> {
        let lan = Lan::new(NODES)?;
        let nodes = &lan.rig.nodes[..NODES];
        nodes[0].shoal(&["address", "add", &ADDRESSES[0].to_string()])?;
        let holder = wait_for("a holder of the address", || {
            let text = nodes[0].shoal(&["address", "ls", "--format", "json"])?;
            let address: Value = serde_json::from_str(&text).unwrap_or_default();
            nodes.iter().position(|node| address["holders"][0] == node.name).ok_or(text)
        })?;
        // The replica survives the power cut, so that only the address has to move.
        lan.serve(&nodes[(holder + 1) % NODES], &["--publish", &format!("{PORT}:{PORT}")])?;
        // The first successor has the default priority of 100, which determines its timeout.
        let start = |step| keepalived(&lan, &nodes[(holder + step) % NODES], 101 - step);
        let setup = Self { _keepalived: (0..NODES).map(start).collect::<Result<_>>()?, holder, lan };
        setup.await_answers()?;
        sleep(SETTLE);
        wait_for("one holder of all addresses", || setup.check_holder())?;
        Ok(setup)
    }

    fn check_holder(&self) -> Result<()> {
        for (at, node) in self.lan.rig.nodes.iter().enumerate() {
            let text = ip(&format!("-n {} -4 -brief addr", node.netns))?;
            if ADDRESSES.iter().any(|address| text.contains(&format!(" {address}/")) != (at == self.holder)) {
                return Err(format!("{} has {text}", node.name));
            }
        }
        Ok(())
    }

    fn await_answers(&self) -> Result<()> {
        let answer = |address| {
            let connect = || TcpStream::connect_timeout(&(address, PORT).into(), BEFORE);
            wait_for(&format!("an answer from {address}"), || connect().map(drop).map_err(|error| error.to_string()))
        };
        scope(|scope| {
            join(scope.spawn(|| self.enter_client().and_then(|()| ADDRESSES.into_iter().try_for_each(answer))))
        })
    }

    /// Cuts the holder's power, and returns the outage of each address in milliseconds.
    fn cut_power(&self) -> Result<[f64; 3]> {
        scope(|scope| {
            let clients = ADDRESSES.map(|address| scope.spawn(move || self.longest_gap(address)));
            sleep(BEFORE);
            self.lan.rig.power_off(&[self.holder])?;
            let [ours, default, tuned] = clients.map(join);
            Ok([ours?, default?, tuned?])
        })
    }

    /// Connects to `address` again and again. Returns the most milliseconds between two successes.
    fn longest_gap(&self, address: Ipv4Addr) -> Result<f64> {
        self.enter_client()?;
        let began = Instant::now();
        let mut connected_at = began;
        let mut longest = Duration::ZERO;
        while began.elapsed() < BEFORE + AFTER {
            if TcpStream::connect_timeout(&(address, PORT).into(), CONNECT_WITHIN).is_ok() {
                longest = longest.max(connected_at.elapsed());
                connected_at = Instant::now();
            }
            sleep(PAUSE);
        }
        if connected_at.elapsed() > BEFORE {
            return Err(format!("{address} does not answer {AFTER:?} after the power cut"));
        }
        Ok(longest.as_secs_f64() * 1e3)
    }

    /// Moves the calling thread to the client's host.
    fn enter_client(&self) -> Result<()> {
        self.lan.rig.nodes[NODES].enter()
    }
}

fn join<T>(client: ScopedJoinHandle<T>) -> T {
    client.join().expect("a client does not panic")
}

/// Starts keepalived with a default and a tuned instance.
fn keepalived(lan: &Lan, node: &Node, priority: usize) -> Result<Process> {
    let instance = |(at, tuning): (usize, &str)| {
        format!(
            "vrrp_instance address{at} {{\ninterface eth0\nvirtual_router_id {at}\npriority {priority}\n{tuning}\n\
             virtual_ipaddress {{\n{}/24\n}}\n}}\n",
            ADDRESSES[at]
        )
    };
    let config = [(1, ""), (2, "version 3\nadvert_int 0.1")].map(instance).concat();
    let config = lan.write(&format!("{}.keepalived", node.name), &config)?;
    let mut command = node.inside(debian("keepalived", "keepalived")?);
    command.args(["-nlP", "-f", &config, "-p", &format!("{config}.pid"), "-r", &format!("{config}.vrrp.pid")]);
    Process::start(&mut command, Stdio::null())
}

/// Keeps all CPUs busy for `time`, and prints how busy they were.
fn fill_cpus(time: Duration) -> Result<()> {
    let cpus = std::thread::available_parallelism().map_or(1, usize::from);
    let began = Instant::now();
    let before = busy_seconds()?;
    scope(|scope| {
        for _ in 0..cpus * BUSY_THREADS_PER_CPU {
            scope.spawn(|| while began.elapsed() < time {});
        }
    });
    println!("{:.2} of {cpus} CPUs were busy", (busy_seconds()? - before) / began.elapsed().as_secs_f64());
    Ok(())
}

/// Counts how often a host gains `address` in the output of `ip monitor`. Renewals do not count.
fn takeovers(log: &str, address: Ipv4Addr, mut is_holder: bool) -> u32 {
    let mut count = 0;
    for line in log.lines().filter(|line| line.contains(&format!(" {address}/"))) {
        let was_holder = std::mem::replace(&mut is_holder, !line.starts_with("Deleted"));
        count += u32::from(is_holder && !was_holder);
    }
    count
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn takeovers_exclude_renewals_and_other_addresses() {
        let added = "2: eth0    inet 10.77.0.100/24 scope global secondary dynamic eth0\n";
        let log = format!("{added}{added}Deleted {added}{added}");
        assert_eq!(takeovers(&log, ADDRESSES[0], true), 1);
        assert_eq!(takeovers(&log, ADDRESSES[0], false), 2);
        assert_eq!(takeovers(&log, ADDRESSES[1], false), 0);
    }
}
