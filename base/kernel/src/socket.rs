//! Queries about TCP sockets.
#![expect(unsafe_code, reason = "I2: this crate makes the system calls of the others")]

use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::os::fd::{AsRawFd, BorrowedFd};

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
