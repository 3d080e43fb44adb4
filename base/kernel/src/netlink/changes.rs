//! Receives the kernel's notifications about changes that other programs make.
//!
//! A notification carries the port id of the socket that caused it. shoal's netfilter sockets take
//! their ids from one range, and a socket filter drops that range. shoal's own writes therefore
//! wake no listener, and cannot overflow its queue.

use super::Socket;
use super::message::Message;
use nix::errno::Errno;
use nix::sys::socket::{AddressFamily, NetlinkAddr, SockFlag, SockProtocol, SockType, bind, socket};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

/// The highest byte of shoal's port ids. The kernel assigns only process ids and negative numbers.
const OWN: u32 = 0x53;
/// The number of port ids to try. It exceeds the sockets that shoal has open at one time.
const PORTS_MAX: u32 = 1 << 16;
/// The datagrams to read in one call, so that a busy writer cannot hold the reader.
const DATAGRAMS_MAX: usize = 1024;

/// Binds a socket to a free port id in shoal's range.
pub(super) fn bind_as_own(fd: &OwnedFd) -> nix::Result<()> {
    let ports = (0..PORTS_MAX).map(|step| (OWN << 24) | (std::process::id() + step));
    let mut attempts = ports.map(|port| bind(fd.as_raw_fd(), &NetlinkAddr::new(port, 0)));
    attempts.find(|bound| *bound != Err(Errno::EADDRINUSE)).unwrap_or(Err(Errno::EADDRINUSE))
}

/// A subscription. Its descriptor is readable while notifications wait.
#[derive(Debug)]
pub struct ForeignChanges(Socket);

impl ForeignChanges {
    /// Subscribes to the changes of nf_tables in the caller's network namespace.
    pub fn of_nftables() -> io::Result<Self> {
        const NFNLGRP_NFTABLES: u32 = 7;
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        let fd = socket(AddressFamily::Netlink, SockType::Raw, flags, SockProtocol::NetlinkNetFilter)?;
        ignore_own(&fd)?;
        bind(fd.as_raw_fd(), &NetlinkAddr::new(0, 1 << (NFNLGRP_NFTABLES - 1)))?;
        Ok(Self(Socket::with_buffers(fd)))
    }

    /// Subscribes to the verdicts of nf_tables on the packets that a rule has marked for tracing.
    pub fn of_traces() -> io::Result<Self> {
        const NFNLGRP_NFTRACE: u32 = 9;
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        let fd = socket(AddressFamily::Netlink, SockType::Raw, flags, SockProtocol::NetlinkNetFilter)?;
        bind(fd.as_raw_fd(), &NetlinkAddr::new(0, 1 << (NFNLGRP_NFTRACE - 1)))?;
        Ok(Self(Socket::with_buffers(fd)))
    }

    /// Subscribes to the changes of links, addresses, routes, routing rules and IPv4 sysctls. Most
    /// of these notifications name no sender, so they include shoal's own changes.
    pub fn of_routing() -> io::Result<Self> {
        // `RTNLGRP_LINK`; `_IFADDR`, `_ROUTE` and `_RULE` of both families; `RTNLGRP_IPV4_NETCONF`.
        let groups = [1, 5, 7, 8, 9, 11, 19, 24].into_iter().map(|group: u32| 1_u32 << (group - 1)).sum();
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        let fd = socket(AddressFamily::Netlink, SockType::Raw, flags, SockProtocol::NetlinkRoute)?;
        bind(fd.as_raw_fd(), &NetlinkAddr::new(0, groups))?;
        Ok(Self(Socket::with_buffers(fd)))
    }

    /// Reads the waiting notifications without blocking. Returns true if one of them `matters`, or
    /// if the kernel has dropped some.
    pub fn take(&mut self, matters: impl Fn(&Message) -> bool) -> bool {
        let mut found = false;
        for _ in 0..DATAGRAMS_MAX {
            match self.0.receive() {
                Ok(messages) => found |= messages.iter().any(&matters),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(_) => found = true,
            }
        }
        found
    }
}

impl AsFd for ForeignChanges {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.fd.as_fd()
    }
}

/// Attaches the filter. It reads only the first header, because a datagram has a single cause.
#[expect(unsafe_code, reason = "nix has no SO_ATTACH_FILTER")]
fn ignore_own(fd: &OwnedFd) -> io::Result<()> {
    const LOAD_BYTE: u16 = 0x30;
    const JUMP_IF_EQUAL: u16 = 0x15;
    const KEEP_BYTES: u16 = 0x06;
    const SO_ATTACH_FILTER: i32 = 26;
    let highest_of_port = if cfg!(target_endian = "little") { 15 } else { 12 };
    let steps =
        [(LOAD_BYTE, 0, highest_of_port), (JUMP_IF_EQUAL, 1, OWN), (KEEP_BYTES, 0, 0), (KEEP_BYTES, 0, u32::MAX)];
    let mut steps = steps.map(|(code, jf, k)| libc::sock_filter { code, jt: 0, jf, k });
    let program = libc::sock_fprog { len: 4, filter: steps.as_mut_ptr() };
    let length = libc::socklen_t::try_from(size_of::<libc::sock_fprog>()).expect("the struct has two fields");
    let value = std::ptr::from_ref(&program).cast();
    // SAFETY: `program` and its four steps outlive the call, and the kernel only copies them.
    Errno::result(unsafe { libc::setsockopt(fd.as_raw_fd(), libc::SOL_SOCKET, SO_ATTACH_FILTER, value, length) })?;
    Ok(())
}
