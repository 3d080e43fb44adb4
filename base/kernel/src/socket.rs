//! Queries about TCP and UDP sockets.
#![expect(unsafe_code, reason = "I2: this crate makes the system calls of the others")]

use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::os::fd::{AsRawFd, BorrowedFd};

/// The state of a listening socket in a [`TableEntry`].
pub const TCP_LISTEN: u8 = 10;
/// The state of a bound, unconnected UDP socket, for which the kernel reuses `TCP_CLOSE`.
pub const UDP_BOUND: u8 = 7;

/// One line of `/proc/net/tcp`, `tcp6`, `udp` or `udp6`. See `proc_net(5)`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TableEntry {
    /// The local address. That of an IPv6 socket may be an IPv4-mapped one.
    pub local: SocketAddr,
    pub state: u8,
    /// The number in the `socket:[…]` links of `/proc/PID/fd`, or 0 if the line has none.
    pub inode: u64,
}

/// Parses a socket table of `/proc/net`, and skips its heading and malformed lines.
pub fn parse_table(table: &str) -> impl Iterator<Item = TableEntry> {
    table.lines().filter_map(|line| {
        let mut words = line.split_whitespace();
        let (address, port) = words.nth(1)?.split_once(':')?;
        let local = SocketAddr::new(parse_address(address)?, u16::from_str_radix(port, 16).ok()?);
        let state = u8::from_str_radix(words.nth(1)?, 16).ok()?;
        let inode = words.nth(5).and_then(|inode| inode.parse().ok()).unwrap_or(0);
        Some(TableEntry { local, state, inode })
    })
}

/// Parses an address that is printed as 32-bit hexadecimal words in the host's byte order.
fn parse_address(address: &str) -> Option<IpAddr> {
    let words = address.as_bytes().chunks(8).map(|word| u32::from_str_radix(std::str::from_utf8(word).ok()?, 16).ok());
    let bytes: Vec<u8> = words.collect::<Option<Vec<_>>>()?.into_iter().flat_map(u32::to_ne_bytes).collect();
    let four = <[u8; 4]>::try_from(&bytes[..]).map(IpAddr::from);
    four.or_else(|_| <[u8; 16]>::try_from(&bytes[..]).map(IpAddr::from)).ok()
}

/// Returns the number of written bytes that the peer has not acknowledged. The number remains
/// after the connection has ended. See SIOCOUTQ in `tcp(7)`.
pub fn unacknowledged(socket: BorrowedFd<'_>) -> io::Result<u64> {
    let mut count: libc::c_int = 0;
    // SAFETY: the kernel writes one int into the local variable. SIOCOUTQ equals TIOCOUTQ.
    let answer = unsafe { libc::ioctl(socket.as_raw_fd(), libc::TIOCOUTQ, &raw mut count) };
    if answer < 0 { Err(io::Error::last_os_error()) } else { u64::try_from(count).map_err(io::Error::other) }
}

/// Returns a non-blocking UDP socket that is connected to `target`.
pub fn connect_udp(target: SocketAddr) -> io::Result<UdpSocket> {
    let any: SocketAddr = if target.is_ipv4() { ([0u8; 4], 0).into() } else { ([0u16; 8], 0).into() };
    let socket = UdpSocket::bind(any)?;
    socket.connect(target)?;
    socket.set_nonblocking(true)?;
    Ok(socket)
}
