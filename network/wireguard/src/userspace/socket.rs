//! The UDP socket, with segmentation offload in both directions. See udp(7).

use nix::errno::Errno;
use nix::sys::socket::{
    ControlMessage, ControlMessageOwned, MsgFlags, SockaddrIn, recvmsg, sendmsg, setsockopt, sockopt,
};
use std::io::{self, IoSlice, IoSliceMut};
use std::net::{Ipv4Addr, SocketAddrV4, UdpSocket};
use std::os::fd::AsRawFd;
use std::slice::Chunks;

/// The kernel's queue in each direction, enough for 5 ms at 10 Gbit/s.
const QUEUE_BYTES: usize = 6 << 20;
/// The limits of one batch: `UDP_MAX_SEGMENTS`, and the payload of the largest UDP packet.
const SEGMENTS_MAX: usize = 64;
const BATCH_BYTES_MAX: usize = 65_507;

pub(super) fn open(port: u16) -> io::Result<UdpSocket> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port))?;
    socket.set_nonblocking(true)?;
    // Each of these only makes the tunnel faster. Linux before 5.0 lacks the first.
    let _ = setsockopt(&socket, sockopt::UdpGroSegment, &true);
    let _ = setsockopt(&socket, sockopt::RcvBufForce, &QUEUE_BYTES);
    let _ = setsockopt(&socket, sockopt::SndBufForce, &QUEUE_BYTES);
    Ok(socket)
}

/// Reads one batch of datagrams, and returns it with its sender. Returns `None` if there is none.
pub(super) fn receive<'a>(socket: &UdpSocket, buffer: &'a mut [u8]) -> Option<(SocketAddrV4, Chunks<'a, u8>)> {
    let mut space = nix::cmsg_space!(i32);
    let mut parts = [IoSliceMut::new(buffer)];
    let message = recvmsg::<SockaddrIn>(socket.as_raw_fd(), &mut parts, Some(&mut space), MsgFlags::empty()).ok()?;
    let size = message.cmsgs().ok()?.find_map(|control| match control {
        ControlMessageOwned::UdpGroSegments(size) => usize::try_from(size).ok(),
        _ => None,
    });
    let from = message.address?.into();
    let length = message.bytes;
    Some((from, buffer[..length].chunks(size.unwrap_or(length).max(1))))
}

/// Collects datagrams of one size and destination, and sends them with one system call.
pub(super) struct Sender<'a> {
    socket: &'a UdpSocket,
    to: SocketAddrV4,
    /// The size of all datagrams in `batch`. Only the last may be shorter.
    size: usize,
    batch: Vec<u8>,
}

impl<'a> Sender<'a> {
    pub(super) fn new(socket: &'a UdpSocket) -> Self {
        let to = SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, 0);
        Self { socket, to, size: 0, batch: Vec::with_capacity(BATCH_BYTES_MAX) }
    }

    pub(super) fn push(&mut self, to: SocketAddrV4, datagram: &[u8]) {
        let limit = BATCH_BYTES_MAX.min(self.size * SEGMENTS_MAX);
        let fits = datagram.len() <= self.size && self.batch.len() + datagram.len() <= limit;
        if self.batch.is_empty() || to != self.to || !fits || !self.batch.len().is_multiple_of(self.size) {
            self.flush();
            (self.to, self.size) = (to, datagram.len());
        }
        self.batch.extend_from_slice(datagram);
    }

    /// Sends the batch. Datagrams that the kernel refuses are lost, as on a wire.
    pub(super) fn flush(&mut self) {
        let size = u16::try_from(self.size).unwrap_or(u16::MAX);
        let at_once = || {
            let control = [ControlMessage::UdpGsoSegments(&size)];
            let to = SockaddrIn::from(self.to);
            sendmsg(self.socket.as_raw_fd(), &[IoSlice::new(&self.batch)], &control, MsgFlags::empty(), Some(&to))
        };
        // The kernel refuses a batch if its datagrams need fragments, or if the interface cannot
        // compute checksums.
        if self.batch.len() <= self.size || !matches!(at_once(), Ok(_) | Err(Errno::EAGAIN)) {
            for datagram in self.batch.chunks(self.size.max(1)) {
                let _ = self.socket.send_to(datagram, self.to);
            }
        }
        self.batch.clear();
    }
}
