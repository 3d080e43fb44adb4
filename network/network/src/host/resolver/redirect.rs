//! Redirects DNS queries sent to a network's gateway address to the resolver's sockets, using DNAT
//! entries in the nftables table `inet shoal`.
//!
//! The resolver listens on another port, so that port 53 stays free for the host's programs. The
//! redirect also keeps the network's queries from a container that publishes port 53.

use crate::host::firewall::table::{PortElement, RESOLVER_PORT};
use crate::host::firewall::{Firewall, conntrack};
use crate::{Error, Step};
use container::Protocol;
use kernel::nftables::octets;
use nix::sys::socket::{setsockopt, sockopt};
use std::fs;
use std::io;
use std::net::{IpAddr, TcpListener, UdpSocket};
use std::path::Path;

pub(super) const PORT: u16 = 53;
/// Number of attempts to find a fallback port that is free for both UDP and TCP.
const TRIES_MAX: usize = 16;
/// The socket queues about 10,000 queries, so the bursts of several projects fit.
const QUEUE_BYTES: usize = 4 << 20;
/// File in `run/networks/ID` that stores the redirects, to restore them after a firewall flush.
const REDIRECTS: &str = "resolver.led";

/// Binds UDP and TCP sockets on [`RESOLVER_PORT`], or else on a free port. Also returns the port.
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
    let mut tried = both(RESOLVER_PORT);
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
    let Some(redirects) = stored(folder) else { return Ok(()) };
    install(folder, &redirects)?;
    // A client that has asked meanwhile would stay without the redirect while it keeps asking.
    let gateways: Vec<IpAddr> = redirects.iter().map(|(address, _)| *address).collect();
    conntrack::forget_udp_to(&gateways, PORT).map(drop).step(|| "delete conntrack entries of DNS queries".to_owned())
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

/// Returns true if the firewall redirects this local address and port to one of shoal's resolvers.
pub(crate) fn is_resolver(address: IpAddr, port: u16) -> bool {
    if port != PORT {
        return false;
    }
    let Ok(Some(mut firewall)) = Firewall::present() else { return false };
    elements(&[(address, RESOLVER_PORT)]).iter().all(|own| {
        matches!(firewall.lookup(own.map(), own.element()), Ok(Some(target)) if target.starts_with(&octets(address)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listens_on_another_port_if_its_own_is_taken() {
        // No other test uses this address.
        let address = IpAddr::from([127, 91, 0, 53]);
        let Ok(taken) = UdpSocket::bind((address, RESOLVER_PORT)) else { return testkit::skip("root") };
        let (_, listener, port) = listen(address).unwrap();
        assert!(port != RESOLVER_PORT && listener.local_addr().unwrap().port() == port);
        drop(taken);
    }
}
