//! Redirects DNS queries sent to a network's gateway address to the resolver's sockets, using DNAT
//! entries in the nftables table `inet shoal`.
//!
//! The redirect serves two purposes. It lets the resolver listen on another port when port 53 is
//! already taken. It also prevents a container that publishes port 53 from receiving the network's
//! DNS queries.

use crate::host::firewall::Firewall;
use crate::host::firewall::table::PortElement;
use crate::host::reserve;
use crate::{Error, Step};
use container::Protocol;
use kernel::socket::{TCP_TIME_WAIT, parse_table};
use nix::sys::socket::{setsockopt, sockopt};
use std::fs;
use std::io;
use std::net::{IpAddr, Ipv4Addr, TcpListener, UdpSocket};
use std::path::Path;
use std::time::{Duration, Instant};

pub(super) const PORT: u16 = 53;
/// Number of attempts to find a fallback port that is free for both UDP and TCP.
const TRIES_MAX: usize = 16;
/// The socket queues about 10,000 queries, so the bursts of several projects fit.
const QUEUE_BYTES: usize = 4 << 20;
/// A loopback address that no program is expected to use. A failed bind to it shows that some
/// socket holds the port on the wildcard address.
const SPARE: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 255, 53, 53));
/// How long to wait before concluding that port 53 is held by a program other than a shoal
/// resolver. Resolvers are recognized by their firewall redirect, which is briefly missing while
/// one starts or exits.
const GRACE: Duration = Duration::from_millis(300);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// File in `run/networks/ID` that stores the redirects, to restore them after a firewall flush.
const REDIRECTS: &str = "resolver.led";

/// Binds UDP and TCP sockets on port 53, or on a free port if 53 is taken. Returns the sockets and
/// the port.
pub(super) fn listen(address: IpAddr) -> io::Result<(UdpSocket, TcpListener, u16)> {
    let both = |port| -> io::Result<(UdpSocket, TcpListener, u16)> {
        let udp = UdpSocket::bind((address, port))?;
        let port = udp.local_addr()?.port();
        let tcp = TcpListener::bind((address, port))?;
        // Only the host's root may exceed the system's limit.
        setsockopt(&udp, sockopt::RcvBufForce, &QUEUE_BYTES).ok();
        udp.set_nonblocking(true)?;
        tcp.set_nonblocking(true)?;
        Ok((udp, tcp, port))
    };
    let mut tried = both(PORT);
    for _ in 0..TRIES_MAX {
        match tried {
            Err(ref error) if error.kind() == io::ErrorKind::AddrInUse => tried = both(0),
            _ => break,
        }
    }
    tried
}

/// Installs a firewall redirect from `address:53` to `address:port` for each pair in `redirects`.
/// Also saves the list in `folder`, so that it can be restored after a firewall flush.
pub(super) fn install(folder: &Path, redirects: &[(IpAddr, u16)]) -> Result<(), Error> {
    let step = || "redirect DNS queries to the resolver".to_owned();
    let mut firewall = Firewall::open().step(step)?;
    for element in elements(redirects) {
        // Remove any old redirect that a killed resolver left behind, because it would conflict
        // with the new one.
        firewall.unpublish_key(&element).step(step)?;
    }
    firewall.publish(&elements(redirects)).map_err(|failure| Error::Io { step: step(), source: failure.into() })?;
    let write = || fs::write(folder.join(REDIRECTS), serde_json::to_vec(redirects)?);
    write().step(|| format!("write {}", folder.join(REDIRECTS).display()))
}

/// Restores the stored redirects, if any, after a firewall flush.
pub(crate) fn restore(folder: &Path) -> Result<(), Error> {
    stored(folder).map_or(Ok(()), |redirects| install(folder, &redirects))
}

/// Returns true if the firewall lacks one of the stored redirects.
pub(crate) fn is_missing(firewall: &mut Firewall, folder: &Path) -> bool {
    stored(folder).is_some_and(|redirects| !firewall.forwards(&elements(&redirects)))
}

fn stored(folder: &Path) -> Option<Vec<(IpAddr, u16)>> {
    serde_json::from_slice(&fs::read(folder.join(REDIRECTS)).ok()?).ok()
}

/// Returns true if `folder` has stored redirects, whether or not the resolver is still running.
pub(crate) fn is_left(folder: &Path) -> bool {
    folder.join(REDIRECTS).exists()
}

/// Removes the redirects when the resolver exits or its network is removed.
pub(crate) fn close(folder: &Path, gateways: impl Iterator<Item = IpAddr>) -> io::Result<()> {
    fs::remove_file(folder.join(REDIRECTS)).ok();
    let Some(mut firewall) = Firewall::present()? else { return Ok(()) };
    let redirects: Vec<(IpAddr, u16)> = gateways.map(|address| (address, PORT)).collect();
    elements(&redirects).iter().try_for_each(|element| firewall.unpublish_key(element))
}

fn elements(redirects: &[(IpAddr, u16)]) -> Vec<PortElement> {
    let element = |(address, port): &(IpAddr, u16), protocol| PortElement {
        host: Some(*address),
        host_port: PORT,
        protocol,
        target: *address,
        target_port: *port,
    };
    redirects
        .iter()
        .flat_map(|redirect| [Protocol::Udp, Protocol::Tcp].map(|protocol| element(redirect, protocol)))
        .collect()
}

/// Returns true if `port` is 53 and only shoal's resolvers are bound to it in this address family.
///
/// In that case a container may still publish port 53. The resolvers keep receiving their queries,
/// because their address-specific firewall redirects take precedence.
pub fn only_resolvers_have(family: IpAddr, port: u16, protocol: Protocol) -> bool {
    if port != PORT {
        return false;
    }
    // Resolvers are recognized by their firewall redirect. A resolver that is starting or exiting
    // briefly has none, so retry for a moment before concluding that another program holds the
    // port.
    let deadline = Instant::now() + GRACE;
    let mut seen = false;
    loop {
        let holders = holders(family, port, protocol);
        if holders.is_empty() {
            return seen;
        }
        seen = true;
        if holders.into_iter().all(|address| is_resolver(address, port)) {
            return nobody_has_all(family, port, protocol);
        }
        if Instant::now() >= deadline {
            return false;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn holders(family: IpAddr, port: u16, protocol: Protocol) -> Vec<IpAddr> {
    let file = match (protocol, family.is_ipv4()) {
        (Protocol::Tcp, true) => "/proc/thread-self/net/tcp",
        (Protocol::Tcp, false) => "/proc/thread-self/net/tcp6",
        (_, true) => "/proc/thread-self/net/udp",
        (_, false) => "/proc/thread-self/net/udp6",
    };
    fs::read_to_string(file).map_or_else(|_| Vec::new(), |text| bound(&text, port))
}

/// Returns false if a dual-stack socket bound to `[::]` also occupies the port for IPv4.
/// `/proc/net` does not show whether a socket is dual-stack, so this tries to bind the port on an
/// unused IPv4 address.
fn nobody_has_all(family: IpAddr, port: u16, protocol: Protocol) -> bool {
    family.is_ipv6() || reserve::bind(SPARE, port, protocol).is_ok()
}

/// Returns true if this local address and port belong to one of shoal's resolvers.
pub fn is_resolver(address: IpAddr, port: u16) -> bool {
    if port != PORT {
        return false;
    }
    let Ok(Some(mut firewall)) = Firewall::present() else { return false };
    firewall.forwards(&elements(&[(address, PORT)]))
}

/// Parses `/proc/net/{udp,tcp,udp6,tcp6}` and returns the local addresses bound to `port`. Skips
/// sockets in TIME_WAIT.
fn bound(text: &str, port: u16) -> Vec<IpAddr> {
    let sockets = parse_table(text).filter(|socket| socket.local.port() == port && socket.state != TCP_TIME_WAIT);
    sockets.map(|socket| socket.local.ip()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_bound_addresses_from_proc_net() {
        let text = "  sl  local_address rem_address   st tx_queue\n   0: 0100007F:0035 00000000:0000 07 0\n   1: 0100000A:0036 00000000:0000 07 0\n   2: 0100000A:0035 00000000:0000 06 0\n   3: 00000000000000000000000001000000:0035 0:0 07 0\n";
        assert_eq!(bound(text, 53), [IpAddr::V4(Ipv4Addr::LOCALHOST), std::net::Ipv6Addr::LOCALHOST.into()]);
        assert_eq!(bound("nonsense\n: :\n0: é:0035", 53), Vec::<IpAddr>::new());
    }

    #[test]
    fn listens_on_another_port_if_53_is_taken() {
        // Occupy port 53 on an address that no other test uses. Skip the test if that fails,
        // because binding port 53 requires root.
        let address = IpAddr::from([127, 91, 0, 53]);
        let Ok(taken) = UdpSocket::bind((address, PORT)) else { return testkit::skip("root") };
        let (_, listener, port) = listen(address).unwrap();
        assert!(port != PORT && listener.local_addr().unwrap().port() == port);
        drop(taken);
    }
}
