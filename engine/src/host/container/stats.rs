//! `stats`: measures the resource usage of a container.

use super::{Container, Engine};
use crate::host::cgroup::counters::{Counters, TICK_NS};
use crate::time::Nanos;
use std::fs;

/// One measurement of `stats`.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Sample {
    pub time: Nanos,
    pub counters: Counters,
    /// The network interfaces that the container sees, without loopback.
    pub interfaces: Vec<Interface>,
    /// Time that all processors of the host have spent since boot, including idle time.
    pub host_cpu_ns: u64,
    /// Number of online processors of the host.
    pub host_cpus: usize,
}

/// The counters of one network interface.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Interface {
    pub name: String,
    pub received: Traffic,
    pub sent: Traffic,
}

/// The counters of a network interface for one direction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Traffic {
    pub bytes: u64,
    pub packets: u64,
    pub errors: u64,
    pub dropped: u64,
}

impl Engine {
    /// Samples the resource usage of a running container.
    pub fn sample(&self, container: &Container) -> Sample {
        let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
        let (host_cpu_ns, host_cpus) = host_cpu(&read("/proc/stat"));
        Sample {
            time: crate::host::clock::now(),
            counters: Counters::read(&self.cgroup_of(&container.record)),
            interfaces: interfaces(&read(&format!("/proc/{}/net/dev", container.state.process.pid))),
            host_cpu_ns,
            host_cpus,
        }
    }
}

/// Parses `/proc/stat` into the total time of all processors and their number.
fn host_cpu(text: &str) -> (u64, usize) {
    let mut lines = text.lines().filter(|line| line.starts_with("cpu"));
    // The first line has the totals: user, nice, system, idle, iowait, irq, softirq and steal. The
    // columns after those are already included in `user` and `nice`.
    let ticks: u64 = numbers(lines.next().unwrap_or_default()).take(8).sum();
    (ticks.saturating_mul(TICK_NS), lines.count())
}

/// Parses `/proc/PID/net/dev`, leaving out loopback.
fn interfaces(text: &str) -> Vec<Interface> {
    let interface = |line: &str| {
        let (name, rest) = line.rsplit_once(':').filter(|(name, _)| name.trim() != "lo")?;
        let counts: Vec<u64> = numbers(rest).collect();
        let traffic = |first: usize| {
            let &[bytes, packets, errors, dropped] = counts.get(first..)?.first_chunk()?;
            Some(Traffic { bytes, packets, errors, dropped })
        };
        Some(Interface { name: name.trim().to_owned(), received: traffic(0)?, sent: traffic(8)? })
    };
    text.lines().filter_map(interface).collect()
}

fn numbers(text: &str) -> impl Iterator<Item = u64> {
    text.split_whitespace().filter_map(|word| word.parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_time_counts_guest_time_once() {
        assert_eq!(host_cpu("cpu  1 2 3 4 5 6 7 8 100 100\ncpu0 1\ncpu1 1\nintr 5\n"), (36 * TICK_NS, 2));
    }

    #[test]
    fn interfaces_exclude_loopback() {
        let text =
            "Inter-| Receive\n face |bytes\n lo: 9 9 0 0 0 0 0 0 9 9 0 0\n eth0: 1 2 3 4 0 0 0 0 5 6 7 8 0 0 0 0\n";
        let received = Traffic { bytes: 1, packets: 2, errors: 3, dropped: 4 };
        let sent = Traffic { bytes: 5, packets: 6, errors: 7, dropped: 8 };
        assert_eq!(interfaces(text), [Interface { name: "eth0".to_owned(), received, sent }]);
    }
}
