//! Reserves a host port by binding a socket without listening on it.

use container::Protocol;
use nix::errno::Errno;
use nix::sys::socket::sockopt::{Ipv6V6Only, ReuseAddr};
use nix::sys::socket::{
    AddressFamily, SockFlag, SockProtocol, SockType, SockaddrStorage, bind as bind_fd, setsockopt, socket,
};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsRawFd, OwnedFd};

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
    use std::net::{Ipv4Addr, TcpListener, TcpStream};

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
}
