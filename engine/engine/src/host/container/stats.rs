//! `stats`: measures the resource usage of a container.

use super::{Container, Engine};
use crate::host::cgroup;
use crate::host::cgroup::counters::Counters;
use crate::host::cgroup::limits::{Limits, Tasks};
use crate::observe::parse;
use network::Mode;
use std::fs;
use text::time::Nanos;

/// One measurement of `stats`.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Sample {
    pub time: Nanos,
    pub counters: Counters,
    /// The network interfaces that the container sees, without loopback. Empty on the host's
    /// network.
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

/// All current figures of one container, for an exporter of metrics.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Reading {
    /// False for a rootless container without a cgroup. Only `interfaces` is then valid.
    pub has_cgroup: bool,
    pub counters: Counters,
    /// The interfaces of the container's own network namespace, without loopback.
    pub interfaces: Vec<Interface>,
    pub limits: Limits,
    pub tasks: Tasks,
    pub oom_kills: u64,
    /// The highest memory usage so far. Unlike the peak in `counters`, it is also set on cgroup v2.
    pub memory_peak: u64,
    /// Bytes in swap.
    pub swap: u64,
}

impl Engine {
    /// Samples the resource usage of a running container.
    pub fn sample(&self, container: &Container) -> Sample {
        let (host_cpu_ns, host_cpus) = host_cpu(&fs::read_to_string("/proc/stat").unwrap_or_default());
        let is_on_host = matches!(Mode::parse(&container.record.config.networks), Ok(Mode::Host));
        Sample {
            time: kernel::time::now(),
            counters: Counters::read(&self.actual_cgroup(container)),
            interfaces: if is_on_host { Vec::new() } else { interfaces_of(container) },
            host_cpu_ns,
            host_cpus,
        }
    }

    /// Reads the counters, limits and process states of a running container.
    pub fn reading(&self, container: &Container) -> Reading {
        let path = self.actual_cgroup(container);
        let counters = Counters::read(&path);
        let memory = |name: &str| cgroup::number(&cgroup::folder("memory", &path).join(name));
        Reading {
            has_cgroup: cgroup::folder("cpu", &path).exists(),
            interfaces: if shares_network(container) { Vec::new() } else { interfaces_of(container) },
            limits: Limits::read(&path),
            tasks: Tasks::read(&path),
            oom_kills: cgroup::oom_kills(&path),
            memory_peak: memory("memory.peak").unwrap_or(counters.memory.peak),
            swap: counters
                .memory
                .details
                .get("total_swap")
                .copied()
                .or_else(|| memory("memory.swap.current"))
                .unwrap_or(0),
            counters,
        }
    }

    fn actual_cgroup(&self, container: &Container) -> String {
        cgroup::actual(&self.cgroup_of(&container.record), container.id(), container.state.process.pid)
    }
}

/// Parses `/proc/stat` into the total time of all processors and their number.
fn host_cpu(text: &str) -> (u64, usize) {
    parse::processors(text).map_or((0, 0), |(count, modes)| (modes.into_iter().fold(0, u64::saturating_add), count))
}

/// Returns true if the container's traffic is counted for the host or for another container.
pub(super) fn shares_network(container: &Container) -> bool {
    matches!(Mode::parse(&container.record.config.networks), Ok(Mode::Host | Mode::Container(_)))
}

fn interfaces_of(container: &Container) -> Vec<Interface> {
    let bytes = fs::read(format!("/proc/{}/net/dev", container.state.process.pid)).unwrap_or_default();
    interfaces(&String::from_utf8_lossy(&bytes))
}

/// Parses `/proc/PID/net/dev`, leaving out loopback.
fn interfaces(text: &str) -> Vec<Interface> {
    let interface = |(name, counts): (&str, [u64; 8])| {
        let traffic = |at: usize| Traffic {
            bytes: counts[at],
            packets: counts[at + 1],
            errors: counts[at + 2],
            dropped: counts[at + 3],
        };
        Interface { name: name.to_owned(), received: traffic(0), sent: traffic(4) }
    };
    parse::interfaces(text).map(interface).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_time_counts_guest_time_once() {
        assert_eq!(host_cpu("cpu  1 2 3 4 5 6 7 8 100 100\ncpu0 1\ncpu1 1\nintr 5\n"), (36 * parse::TICK_NS, 2));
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
