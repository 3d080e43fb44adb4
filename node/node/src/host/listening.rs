//! Finds listening ports and their processes by reading `/proc`. Unlike a test connection, this
//! leaves no trace in the application's log.

use container::{HostPort, Protocol};
use kernel::socket::{TCP_LISTEN, UDP_BOUND, parse_table};
use network::host::{container_ports, forwarded_ports, is_resolver};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;

/// Returns true if all `ports` (`8000/tcp,53/udp`) are open in the network namespace of process
/// `pid`. If the socket table cannot be read, the ports count as open.
#[must_use]
pub fn everywhere(pid: i32, ports: &str) -> bool {
    let open = |protocol: &str| -> Option<BTreeSet<u16>> {
        let read = |file: &str| std::fs::read_to_string(format!("/proc/{pid}/net/{file}"));
        let state = if protocol == "tcp" { TCP_LISTEN } else { UDP_BOUND };
        let mut found = bound(&read(protocol).ok()?, state);
        // Ignore a missing `tcp6` or `udp6` file, because a kernel without IPv6 has neither.
        found.extend(read(&format!("{protocol}6")).map(|text| bound(&text, state)).unwrap_or_default());
        Some(found)
    };
    let mut wanted = ports.split(',').filter_map(|port| {
        let (number, protocol) = port.split_once('/')?;
        Some((number.parse::<u16>().ok()?, protocol))
    });
    wanted.all(|(number, protocol)| open(protocol).is_none_or(|open| open.contains(&number)))
}

/// A port on which a host process listens.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Held {
    #[serde(flatten)]
    pub port: HostPort,
    /// The process name and pid, such as `nginx (812)`, or empty if unknown.
    pub program: String,
    /// True if a standalone container publishes the port. `program` then names the container.
    #[serde(default)]
    pub is_published: bool,
}

impl fmt::Display for Held {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let program = if self.program.is_empty() { "a program" } else { &self.program };
        write!(f, "port {} is held by {program}", self.port)
    }
}

/// Returns the `ports` on which host processes listen, ignoring shoal's own DNS resolvers. A
/// process that listens on a loopback address holds only a port that names that address.
///
/// `known` is the result of a previous call. Its process names are reused, because finding the
/// owner of a socket requires scanning all processes.
#[must_use]
pub fn held(ports: &[HostPort], known: &[Held]) -> Vec<Held> {
    let mut found: BTreeMap<HostPort, u64> = BTreeMap::new();
    for protocol in [Protocol::Tcp, Protocol::Udp] {
        if !ports.iter().any(|port| port.protocol == protocol) {
            continue;
        }
        let state = if protocol == Protocol::Tcp { TCP_LISTEN } else { UDP_BOUND };
        for end in ["", "6"] {
            // Treat a missing file as empty, because a kernel without IPv6 has no `tcp6` or `udp6`
            // file.
            let table = std::fs::read_to_string(format!("/proc/self/net/{}{end}", protocol.name())).unwrap_or_default();
            for socket in sockets(&table, state) {
                let wanted = ports.iter().filter(|port| socket.holds(protocol, port));
                let of_program = wanted.filter(|_| !is_resolver(socket.address, socket.port));
                found.extend(of_program.map(|port| (*port, socket.inode)));
            }
        }
    }
    let before = |port: &HostPort| known.iter().find(|held| held.port == *port);
    let new: BTreeSet<u64> = found.iter().filter(|(port, _)| before(port).is_none()).map(|(_, inode)| *inode).collect();
    let programs = if new.is_empty() { BTreeMap::new() } else { programs(&new) };
    let held = found.into_iter().map(|(port, inode)| {
        let program = || programs.get(&inode).cloned().unwrap_or_default();
        before(&port).cloned().unwrap_or_else(|| Held { port, program: program(), is_published: false })
    });
    held.collect()
}

/// Returns the `ports` that a service cannot get, because a host process or a container has them.
/// A port that the firewall already forwards to a service stays with that service.
pub(crate) fn unavailable(ports: &[HostPort], known: &[Held]) -> Vec<Held> {
    let forwarded = forwarded_ports();
    let published = container_ports();
    let new = ports.iter().copied().filter(|port| !forwarded.contains(port));
    let (taken, rest): (Vec<_>, Vec<_>) = new.partition(|port| published.iter().any(|other| other.overlaps(port)));
    let taken = taken.into_iter().map(|port| Held { port, program: "a container".to_owned(), is_published: false });
    taken.chain(held(&rest, known)).collect()
}

/// Maps each socket inode in `sockets` to the name and pid of a process that has it open, by
/// scanning the symlinks in `/proc/PID/fd`.
fn programs(sockets: &BTreeSet<u64>) -> BTreeMap<u64, String> {
    let mut found = BTreeMap::new();
    for process in std::fs::read_dir("/proc").into_iter().flatten().flatten() {
        let Some(pid) = process.file_name().to_str().and_then(|name| name.parse::<u32>().ok()) else { continue };
        for descriptor in std::fs::read_dir(process.path().join("fd")).into_iter().flatten().flatten() {
            let Ok(link) = std::fs::read_link(descriptor.path()) else { continue };
            let inode = link.to_str().and_then(|link| link.strip_prefix("socket:[")?.strip_suffix(']')?.parse().ok());
            if let Some(inode) = inode.filter(|inode| sockets.contains(inode)) {
                let name = std::fs::read_to_string(process.path().join("comm")).unwrap_or_default();
                found.entry(inode).or_insert_with(|| format!("{} ({pid})", name.trim()));
            }
        }
        if found.len() == sockets.len() {
            break;
        }
    }
    found
}

/// Returns the ports of the non-loopback sockets in `state` from a `/proc/net` table.
fn bound(table: &str, state: u8) -> BTreeSet<u16> {
    sockets(table, state).filter(|socket| !socket.address.is_loopback()).map(|socket| socket.port).collect()
}

/// One line of a `/proc/net` socket table.
struct Socket {
    address: IpAddr,
    port: u16,
    inode: u64,
}

impl Socket {
    /// Returns true if publishing `port` would take connections from this socket of `protocol`.
    fn holds(&self, protocol: Protocol, port: &HostPort) -> bool {
        let own = HostPort { port: self.port, protocol, address: Some(self.address) };
        own.overlaps(port) && (port.address.is_some() || !self.address.is_loopback())
    }
}

fn sockets(table: &str, state: u8) -> impl Iterator<Item = Socket> {
    let entries = parse_table(table).filter(move |entry| entry.state == state);
    entries.map(|entry| Socket {
        address: entry.local.ip().to_canonical(),
        port: entry.local.port(),
        inode: entry.inode,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const TCP: &str = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid
   0: 00000000:1F40 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 1
   1: 0100007F:1F41 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 2
   2: 0200000A:1F42 0300000A:C001 01 00000000:00000000 00:00000000 00000000     0        0 3
";

    #[test]
    #[cfg(target_endian = "little")]
    fn only_non_loopback_listeners_count() {
        assert_eq!(bound(TCP, TCP_LISTEN), BTreeSet::from([8000]));
        let six = "head\n 0: 00000000000000000000000001000000:0050 0:0 0A\n 1: 00000000000000000000000000000000:0051 0:0 0A\n";
        assert_eq!(bound(six, TCP_LISTEN), BTreeSet::from([81]));
        assert_eq!(bound("head\n 0: 00000000:0035 00000000:0000 07 0\n", UDP_BOUND), BTreeSet::from([53]));
        assert_eq!(bound("", TCP_LISTEN), BTreeSet::new());
    }

    #[test]
    fn a_loopback_listener_holds_only_its_own_address() {
        let socket = std::net::TcpListener::bind("127.0.0.1:0").expect("a port is free");
        let port = socket.local_addr().expect("it is bound").port();
        let on = |address: &str| HostPort { port, protocol: Protocol::Tcp, address: address.parse().ok() };
        let found = held(&["", "127.0.0.1", "127.0.0.2"].map(on), &[]);
        assert_eq!(found.iter().map(|held| held.port).collect::<Vec<_>>(), [on("127.0.0.1")]);
    }

    #[test]
    fn a_process_that_cannot_be_read_is_not_waited_for() {
        assert!(everywhere(-1, "80/tcp"));
    }

    #[test]
    fn this_process_is_seen_to_listen() {
        let socket = std::net::TcpListener::bind("0.0.0.0:0").expect("a port is free");
        let port = socket.local_addr().expect("it is bound").port();
        let me = i32::try_from(std::process::id()).expect("a pid");
        assert!(everywhere(me, &format!("{port}/tcp")));
        let found = held(&[HostPort::any(port, Protocol::Tcp), HostPort::any(port, Protocol::Udp)], &[]);
        let [found] = found.as_slice() else { panic!("one: {found:?}") };
        assert_eq!(found.port, HostPort::any(port, Protocol::Tcp));
        assert!(found.program.ends_with(&format!("({me})")), "{found}");
        drop(socket);
        assert!(!everywhere(me, &format!("{port}/tcp")));
    }
}
