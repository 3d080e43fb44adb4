//! Reserves a host port by binding a socket without listening on it.

use container::{HostPort, Protocol};
use nix::errno::Errno;
use nix::sys::socket::sockopt::{Ipv6V6Only, ReuseAddr};
use nix::sys::socket::{
    AddressFamily, SockFlag, SockProtocol, SockType, SockaddrStorage, bind as bind_fd, connect, setsockopt, socket,
};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::{AsRawFd, OwnedFd};

/// A loopback address that no program uses. A socket on it keeps others off the wildcard address.
const SPARE: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 255, 255, 254));
/// The most sockets for the ports of services. Each one takes memory of the kernel.
const SOCKETS_MAX: usize = 8_192;

/// The sockets that keep other programs from binding the published ports of services.
///
/// Each has one address, because a program may listen on loopback beside a service's port.
#[derive(Debug, Default)]
pub struct ServiceSockets {
    ports: Vec<HostPort>,
    addresses: Vec<IpAddr>,
    sockets: BTreeMap<HostPort, OwnedFd>,
}

impl ServiceSockets {
    /// Reserves `ports`, and releases all others.
    pub fn set_ports(&mut self, ports: Vec<HostPort>) {
        self.ports = ports;
        self.follow_addresses();
        self.update();
    }

    /// Moves the sockets if the host's addresses have changed.
    pub fn follow_addresses(&mut self) {
        if !self.ports.is_empty()
            && let Ok(found) = super::host_addresses()
        {
            let addresses: Vec<IpAddr> = [SPARE].into_iter().chain(found.iter().map(ipnet::IpNet::addr)).collect();
            if std::mem::replace(&mut self.addresses, addresses) != self.addresses {
                self.update();
            }
        }
    }

    fn update(&mut self) {
        // This only reads the limit.
        self.update_within(kernel::descriptor::raise_limit(0));
    }

    /// Uses at most an eighth of `open_files`, so that a range of ports cannot starve the node.
    fn update_within(&mut self, open_files: u64) {
        let limit = usize::try_from(open_files / 8).unwrap_or(SOCKETS_MAX).min(SOCKETS_MAX);
        let (on_one, on_all): (Vec<HostPort>, Vec<HostPort>) =
            self.ports.iter().partition(|port| port.address.is_some_and(|address| !address.is_unspecified()));
        let spread = self
            .addresses
            .iter()
            .flat_map(|address| on_all.iter().map(move |port| HostPort { address: Some(*address), ..*port }));
        let wanted: BTreeSet<HostPort> = on_one.into_iter().chain(spread).take(limit).collect();
        self.sockets.retain(|port, _| wanted.contains(port));
        // The firewall forwards a port even if it cannot be bound.
        let missing = wanted.into_iter().filter(|port| !self.sockets.contains_key(port));
        let bound: Vec<_> = missing.filter_map(|port| Some((port, hold(port)?))).collect();
        self.sockets.extend(bound);
    }
}

/// Binds a socket that neither receives packets nor counts as a listener.
fn hold(HostPort { port, protocol, address }: HostPort) -> Option<OwnedFd> {
    let socket = bind(address?, port, protocol).ok()??;
    if protocol == Protocol::Udp {
        connect(socket.as_raw_fd(), &SockaddrStorage::from(SocketAddr::new(address?, port))).ok()?;
    }
    Some(socket)
}

/// Binds a port on one address. Returns `None` if the address family or protocol is unsupported.
pub fn bind(address: IpAddr, port: u16, protocol: Protocol) -> io::Result<Option<OwnedFd>> {
    bind_as(address, port, protocol, false)
}

/// Binds a port with `SO_REUSEADDR`, to share it with a shoal process bound to the wildcard
/// address.
pub fn bind_beside(address: IpAddr, port: u16, protocol: Protocol) -> io::Result<Option<OwnedFd>> {
    bind_as(address, port, protocol, true)
}

fn bind_as(address: IpAddr, port: u16, protocol: Protocol, beside: bool) -> io::Result<Option<OwnedFd>> {
    let family = if address.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 };
    let (kind, number) = match protocol {
        Protocol::Tcp => (SockType::Stream, SockProtocol::Tcp),
        Protocol::Udp => (SockType::Datagram, SockProtocol::Udp),
        // Do not bind a socket for SCTP, because few hosts have the SCTP module loaded. The port is
        // still published through nftables.
        Protocol::Sctp => return Ok(None),
    };
    let fd = match socket(family, kind, SockFlag::SOCK_CLOEXEC, number) {
        Ok(fd) => fd,
        Err(Errno::EAFNOSUPPORT) => return Ok(None),
        Err(error) => return Err(error.into()),
    };
    if address.is_ipv6() {
        setsockopt(&fd, Ipv6V6Only, &true)?;
    }
    if beside {
        setsockopt(&fd, ReuseAddr, &true)?;
    }
    let place = SockaddrStorage::from(SocketAddr::new(address, port));
    let mut bound = bind_fd(fd.as_raw_fd(), &place);
    if bound == Err(Errno::EADDRINUSE) && protocol == Protocol::Tcp {
        // The port seems to be in use, but possibly only by TIME_WAIT connections of a server that
        // has exited. Retry with `SO_REUSEADDR`, which ignores those. The option is not set from
        // the start, because other programs that also set it could then bind our reserved port.
        setsockopt(&fd, ReuseAddr, &true)?;
        bound = bind_fd(fd.as_raw_fd(), &place);
    }
    match bound {
        Ok(()) => Ok(Some(fd)),
        // Binding the wildcard address fails this way if its IP version is disabled on the host, so
        // there is nothing to reserve.
        Err(Errno::EADDRNOTAVAIL) if address.is_unspecified() => Ok(None),
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Read;
    use std::net::{TcpListener, TcpStream};

    #[test]
    fn port_can_be_reserved_only_after_its_server_exits() {
        let here = IpAddr::from(Ipv4Addr::LOCALHOST);
        let server = TcpListener::bind((here, 0)).unwrap();
        let port = server.local_addr().unwrap().port();
        let mut client = TcpStream::connect((here, port)).unwrap();
        let (accepted, _) = server.accept().unwrap();
        assert_eq!(bind(here, port, Protocol::Tcp).unwrap_err().kind(), io::ErrorKind::AddrInUse);
        drop(server);
        // Close the server side first, so that the server's port is left in TIME_WAIT.
        drop(accepted);
        assert_eq!(client.read(&mut [0]).unwrap(), 0);
        drop(client);
        let held = bind(here, port, Protocol::Tcp).unwrap();
        assert!(held.is_some());
    }

    #[test]
    fn reserved_port_cannot_be_bound_again() {
        let here = IpAddr::from(Ipv4Addr::LOCALHOST);
        let port = TcpListener::bind((here, 0)).unwrap().local_addr().unwrap().port();
        let held = bind(here, port, Protocol::Tcp).unwrap();
        assert!(held.is_some());
        assert!(TcpListener::bind((here, port)).is_err(), "std sets SO_REUSEADDR");
        assert!(bind(here, port, Protocol::Tcp).is_err());
    }

    #[test]
    fn service_ports_take_an_eighth_of_the_open_files_at_most() {
        let ports = (21_000..21_064).map(|port| HostPort::any(port, Protocol::Udp)).collect();
        let mut own = ServiceSockets { ports, addresses: vec![SPARE], sockets: BTreeMap::new() };
        own.update_within(64);
        assert!((1..=8).contains(&own.sockets.len()), "{}", own.sockets.len());
    }
}
