//! Finds the listening ports of this host or of a container, and their processes. Unlike a test
//! connection, this leaves no trace in the application's log.
//!
//! TCP sockets come from sock_diag(7), because reading `/proc/net/tcp` makes the kernel walk its
//! whole connection table, which takes about 10 ms even on an idle host. UDP sockets come from
//! `/proc/net/udp`, which is cheap and needs no kernel module.

use container::{HostPort, Protocol};
use kernel::netlink::message::{Buffer, DUMP};
use kernel::netlink::{self, Family};
use kernel::socket::{TCP_LISTEN, UDP_BOUND, parse_table};
use network::host::{container_ports, forwarded_ports};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::io::Read as _;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;
use std::{fmt, io};

/// The netlink message type `SOCK_DIAG_BY_FAMILY`.
const BY_FAMILY: u16 = 20;
/// Length of `struct inet_diag_req_v2`.
const REQUEST_BYTES: usize = 56;
/// The address families `AF_INET` and `AF_INET6`.
const INET: u8 = 2;
const INET6: u8 = 10;
/// The state of an open TCP connection.
const ESTABLISHED: u8 = 1;
/// Timeout for the netlink reply, which is normally immediate.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);
/// Maximum number of a container's listening sockets that are read. All containers wait meanwhile.
const SOCKETS_MAX: usize = 4096;
/// Maximum size of a container's table in `/proc`, about 500 sockets. The kernel walks the sockets
/// from the start for each page.
const TABLE_BYTES_MAX: u64 = 64 << 10;

/// Returns all listening TCP ports of this host.
pub fn tcp_ports() -> BTreeSet<u16> {
    sockets(None, Protocol::Tcp).unwrap_or_default().iter().map(|socket| socket.port).collect()
}

/// Returns the open ports in the network namespace of process `pid`, except those on loopback.
/// Fails if the namespace has too many sockets to read them quickly.
pub fn reachable_ports(pid: i32, protocol: Protocol) -> io::Result<BTreeSet<u16>> {
    let sockets = sockets(Some(pid), protocol)?;
    Ok(sockets.iter().filter(|socket| !socket.address.is_loopback()).map(|socket| socket.port).collect())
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

/// Returns the `ports` on which host processes listen. A process that listens on a loopback
/// address holds only a port that names that address.
///
/// `known` is the result of a previous call. Its process names are reused, because finding the
/// owner of a socket requires scanning all processes.
#[must_use]
pub fn held(ports: &[HostPort], known: &[Held]) -> Vec<Held> {
    with_programs(holders(ports), known)
}

/// Returns the `ports` on which host processes listen, each with the inode of the socket.
fn holders(ports: &[HostPort]) -> BTreeMap<HostPort, u64> {
    let mut found = BTreeMap::new();
    for protocol in [Protocol::Tcp, Protocol::Udp] {
        if !ports.iter().any(|port| port.protocol == protocol) {
            continue;
        }
        for socket in sockets(None, protocol).unwrap_or_default() {
            let wanted = ports.iter().filter(|port| socket.holds(protocol, port));
            found.extend(wanted.map(|port| (*port, socket.inode)));
        }
    }
    found
}

fn with_programs(found: BTreeMap<HostPort, u64>, known: &[Held]) -> Vec<Held> {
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
pub fn unavailable(ports: &[HostPort], known: &[Held]) -> Vec<Held> {
    let published = container_ports();
    let (mut taken, rest): (Vec<_>, Vec<_>) =
        ports.iter().partition(|port| published.iter().any(|other| other.overlaps(port)));
    let mut found = holders(&rest);
    // The firewall has an entry for each port of each service, so read it only if it matters.
    if !taken.is_empty() || !found.is_empty() {
        let forwarded = forwarded_ports();
        taken.retain(|port| !forwarded.contains(port));
        found.retain(|port, _| !forwarded.contains(port));
    }
    let taken = taken.into_iter().map(|port| Held { port, program: "a container".to_owned(), is_published: false });
    taken.chain(with_programs(found, known)).collect()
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

/// A listening TCP socket or a bound UDP socket.
#[derive(Debug, PartialEq, Eq)]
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

/// Returns the listening sockets in the network namespace of process `pid`, or else of this host.
fn sockets(pid: Option<i32>, protocol: Protocol) -> io::Result<Vec<Socket>> {
    let process = pid.map_or_else(|| "/proc/self".to_owned(), |pid| format!("/proc/{pid}"));
    let bytes_max = if pid.is_some() { TABLE_BYTES_MAX } else { u64::MAX };
    let queried = match (protocol, pid) {
        (Protocol::Tcp, None) => ask_kernel(usize::MAX),
        (Protocol::Tcp, Some(_)) => {
            netlink::in_namespace(format!("{process}/ns/net").as_ref(), || ask_kernel(SOCKETS_MAX)).flatten()
        }
        _ => return read_tables(&process, protocol, bytes_max),
    };
    queried.or_else(|_| read_tables(&process, protocol, bytes_max))
}

/// Queries netlink for the listening TCP sockets in the network namespace of this thread.
fn ask_kernel(sockets_max: usize) -> io::Result<Vec<Socket>> {
    let mut socket = netlink::Socket::open(Family::Sockets)?;
    socket.set_timeout(ANSWER_WITHIN)?;
    let mut found = Vec::new();
    for family in [INET, INET6] {
        let mut request = [0; REQUEST_BYTES];
        request[..2].copy_from_slice(&[family, Protocol::Tcp.number()]);
        request[4..8].copy_from_slice(&(1u32 << TCP_LISTEN).to_ne_bytes());
        socket.try_query_each(&Buffer::message(BY_FAMILY, DUMP, &request), |answer| {
            found.extend(parse_answer(family, &answer.payload));
            if found.len() > sockets_max { Err(too_many()) } else { Ok(()) }
        })?;
    }
    Ok(found)
}

/// Parses a `struct inet_diag_msg`. It has the port at byte 4, the address at 8, the inode at 68.
fn parse_answer(family: u8, payload: &[u8]) -> Option<Socket> {
    let address = payload.get(8..)?;
    Some(Socket {
        address: match family {
            INET => IpAddr::from(*address.first_chunk::<4>()?),
            _ => IpAddr::from(*address.first_chunk::<16>()?).to_canonical(),
        },
        port: u16::from_be_bytes(*payload.get(4..)?.first_chunk()?),
        inode: u32::from_ne_bytes(*payload.get(68..)?.first_chunk()?).into(),
    })
}

fn too_many() -> io::Error {
    io::Error::other("failed to list the sockets: there are too many")
}

/// Listens on the first free one of `ports` of 127.0.0.1, or else on any. They should be below
/// 1024: the proxy outlives the node, and whoever took the port would read its clients' passwords.
pub async fn listen_for_proxy(ports: std::ops::RangeInclusive<u16>) -> io::Result<tokio::net::TcpListener> {
    for port in ports {
        if let Ok(listener) = tokio::net::TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await {
            return Ok(listener);
        }
    }
    tokio::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await
}

/// Returns true if the connection from `client` to `port` of 127.0.0.1 belongs to the user of the
/// proxy, or to the user of this process.
pub fn is_from_proxy(client: SocketAddr, port: u16) -> bool {
    user_of_client(client, port)
        .is_some_and(|user| [routes::control::USER, rustix::process::geteuid().as_raw()].contains(&user))
}

/// Returns the user whose socket has an open connection from `client` to `port` of 127.0.0.1.
fn user_of_client(client: SocketAddr, port: u16) -> Option<u32> {
    let IpAddr::V4(address) = client.ip() else { return None };
    let mut request = [0_u8; REQUEST_BYTES];
    request[..2].copy_from_slice(&[INET, Protocol::Tcp.number()]);
    request[8..10].copy_from_slice(&client.port().to_be_bytes());
    request[10..12].copy_from_slice(&port.to_be_bytes());
    request[12..16].copy_from_slice(&address.octets());
    request[28..32].copy_from_slice(&Ipv4Addr::LOCALHOST.octets());
    // This is `INET_DIAG_NOCOOKIE`.
    request[48..].fill(u8::MAX);
    let mut socket = netlink::Socket::open(Family::Sockets).ok()?;
    socket.set_timeout(ANSWER_WITHIN).ok()?;
    let answer = socket.query(&Buffer::message(BY_FAMILY, 0, &request)).ok()?.pop()?;
    // The state is at byte 1 and the user at 64. A closed socket seems to belong to root.
    let user = u32::from_ne_bytes(*answer.payload.get(64..)?.first_chunk()?);
    (answer.payload[1] == ESTABLISHED).then_some(user)
}

/// Reads the listening sockets from the tables below `process`, a directory in `/proc`.
fn read_tables(process: &str, protocol: Protocol, bytes_max: u64) -> io::Result<Vec<Socket>> {
    let read = |end: &str| {
        io::read_to_string(std::fs::File::open(format!("{process}/net/{}{end}", protocol.name()))?.take(bytes_max))
    };
    // A kernel without IPv6 has no `tcp6` or `udp6` file.
    let tables = [read("")?, read("6").unwrap_or_default()];
    if tables.iter().any(|table| table.len() as u64 >= bytes_max) {
        return Err(too_many());
    }
    let state = if protocol == Protocol::Tcp { TCP_LISTEN } else { UDP_BOUND };
    let entries = tables.iter().flat_map(|table| parse_table(table)).filter(|entry| entry.state == state);
    let sockets = entries.map(|entry| Socket {
        address: entry.local.ip().to_canonical(),
        port: entry.local.port(),
        inode: entry.inode,
    });
    Ok(sockets.collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{TcpListener, TcpStream, UdpSocket};

    fn me() -> i32 {
        i32::try_from(std::process::id()).expect("a pid")
    }

    #[test]
    fn netlink_and_proc_find_the_same_listeners_and_no_connections() {
        let listeners = ["127.0.0.1:0", "[::1]:0"].map(|address| TcpListener::bind(address).ok());
        let wanted: Vec<_> = listeners.iter().flatten().map(|one| one.local_addr().unwrap()).collect();
        let client = TcpStream::connect(wanted[0]).unwrap();
        let connected = client.local_addr().unwrap();
        let [queried, read] =
            [ask_kernel(usize::MAX), read_tables("/proc/self", Protocol::Tcp, u64::MAX)].map(|found| {
                let mut found = found.unwrap();
                found.retain(|socket| {
                    wanted.iter().chain([&connected]).any(|own| *own == (socket.address, socket.port).into())
                });
                found
            });
        assert_eq!(queried.len(), wanted.len(), "{queried:?}");
        assert_eq!(queried, read);
    }

    #[test]
    fn too_many_sockets_are_an_error_and_not_a_shorter_list() {
        let _tcp = [(); 3].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
        let _udp = [(); 3].map(|()| UdpSocket::bind("127.0.0.1:0").unwrap());
        for outcome in [ask_kernel(2), read_tables("/proc/self", Protocol::Udp, 256)] {
            assert_eq!(outcome.unwrap_err().to_string(), too_many().to_string());
        }
    }

    #[test]
    fn only_non_loopback_sockets_are_reachable() {
        for (address, is_reachable) in [("0.0.0.0:0", true), ("127.0.0.1:0", false)] {
            let tcp = TcpListener::bind(address).unwrap();
            let udp = UdpSocket::bind(address).unwrap();
            for (protocol, own) in [(Protocol::Tcp, tcp.local_addr()), (Protocol::Udp, udp.local_addr())] {
                assert_eq!(reachable_ports(me(), protocol).unwrap().contains(&own.unwrap().port()), is_reachable);
            }
        }
        assert!(reachable_ports(-1, Protocol::Tcp).is_err());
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
    fn this_process_is_seen_to_listen() {
        let socket = std::net::TcpListener::bind("0.0.0.0:0").expect("a port is free");
        let port = socket.local_addr().expect("it is bound").port();
        let found = held(&[HostPort::any(port, Protocol::Tcp), HostPort::any(port, Protocol::Udp)], &[]);
        let [found] = found.as_slice() else { panic!("one: {found:?}") };
        assert_eq!(found.port, HostPort::any(port, Protocol::Tcp));
        assert!(found.program.ends_with(&format!("({})", me())), "{found}");
    }

    #[test]
    fn only_an_open_connection_has_a_user() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = listener.local_addr().unwrap();
        let client = TcpStream::connect(server).unwrap();
        let from = client.local_addr().unwrap();
        assert_eq!(user_of_client(from, server.port()), Some(rustix::process::geteuid().as_raw()));
        client.shutdown(std::net::Shutdown::Both).unwrap();
        assert_eq!(user_of_client(from, server.port()), None);
    }
}
