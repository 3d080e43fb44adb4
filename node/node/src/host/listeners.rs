//! Lists the listening TCP ports (IPv4 and IPv6) of this host or of a container.
//!
//! Uses sock_diag(7) and falls back to `/proc/net/tcp`. The fallback makes the kernel walk its
//! whole connection table, which takes about 10 ms per family even on an idle host.

use kernel::netlink::{Family, Socket};
use kernel::socket::{TCP_LISTEN, parse_table};
use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

/// The netlink message type `SOCK_DIAG_BY_FAMILY`, see sock_diag(7).
const BY_FAMILY: u16 = 20;
/// Length of `struct inet_diag_req_v2`.
const REQUEST_BYTES: usize = 56;
/// The address family `AF_INET`.
const INET: u8 = 2;
/// `AF_INET` and `AF_INET6`, each with the `/proc` file to read if the netlink query fails.
const FAMILIES: [(u8, &str); 2] = [(INET, "/proc/net/tcp"), (10, "/proc/net/tcp6")];
/// The protocol number `IPPROTO_TCP`.
const TCP: u8 = 6;
/// Timeout for the netlink reply, which is normally immediate.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);

/// Returns all listening TCP ports.
pub(crate) fn ports() -> BTreeSet<u16> {
    let mut found = BTreeSet::new();
    for (family, path) in FAMILIES {
        match ask(family) {
            Ok(sockets) => found.extend(sockets.iter().map(SocketAddr::port)),
            Err(_) => read(&std::fs::read_to_string(path).unwrap_or_default(), &mut found),
        }
    }
    found
}

/// Returns the ports in the network namespace of process `pid`, except those on loopback.
pub(crate) fn reachable_ports(pid: i32) -> io::Result<BTreeSet<u16>> {
    let namespace = format!("/proc/{pid}/ns/net");
    let [four, six] = kernel::netlink::in_namespace(namespace.as_ref(), || FAMILIES.map(|(family, _)| ask(family)))?;
    let sockets = four?.into_iter().chain(six?);
    Ok(sockets.filter(|socket| !socket.ip().to_canonical().is_loopback()).map(|socket| socket.port()).collect())
}

/// Queries netlink for the listening TCP sockets of one address family.
fn ask(family: u8) -> io::Result<Vec<SocketAddr>> {
    let mut socket = Socket::open(Family::Sockets)?;
    socket.set_timeout(ANSWER_WITHIN)?;
    let mut request = [0; REQUEST_BYTES];
    request[..2].copy_from_slice(&[family, TCP]);
    request[4..8].copy_from_slice(&(1u32 << TCP_LISTEN).to_ne_bytes());
    let answers = socket.dump(BY_FAMILY, &request)?;
    // `struct inet_diag_msg` has the big-endian source port at byte 4, and the address at byte 8.
    let sockets = answers.iter().filter_map(|answer| {
        let port = u16::from_be_bytes(*answer.payload.get(4..)?.first_chunk()?);
        let address = answer.payload.get(8..)?;
        Some(match family {
            INET => SocketAddr::from((*address.first_chunk::<4>()?, port)),
            _ => SocketAddr::from((*address.first_chunk::<16>()?, port)),
        })
    });
    Ok(sockets.collect())
}

/// Adds the listening ports from the text of `/proc/net/tcp` or `tcp6` to `found`.
fn read(table: &str, found: &mut BTreeSet<u16>) {
    found.extend(parse_table(table).filter(|socket| socket.state == TCP_LISTEN).map(|socket| socket.local.port()));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn netlink_and_proc_both_find_only_listeners() {
        let listeners = ["127.0.0.1:0", "[::1]:0"].map(|address| std::net::TcpListener::bind(address).ok());
        let wanted: Vec<_> = listeners.iter().flatten().map(|one| one.local_addr().unwrap()).collect();
        let client = std::net::TcpStream::connect(wanted[0]).unwrap();
        let connected = client.local_addr().unwrap().port();
        let mut read_up = BTreeSet::new();
        for path in ["/proc/net/tcp", "/proc/net/tcp6"] {
            read(&std::fs::read_to_string(path).unwrap_or_default(), &mut read_up);
        }
        for found in [ports(), read_up] {
            assert!(wanted.iter().all(|address| found.contains(&address.port())), "{found:?}");
            assert!(!found.contains(&connected));
        }
    }

    #[test]
    fn only_listeners_are_read_from_the_text_table() {
        let mut found = BTreeSet::new();
        let table = "  sl  local_address rem_address   st tx_queue\n\
            0: 0100007F:1F90 00000000:0000 0A 00000000:00000000\n\
            1: 0100007F:0016 0200007F:9000 01 00000000:00000000\n\
            2: 00000000:0050 00000000:0000 0A 00000000:00000000\n\
            3: torn\n";
        read(table, &mut found);
        assert_eq!(found, [80, 8080].into());
    }
}
