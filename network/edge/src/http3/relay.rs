//! Lets QUIC connections survive an upgrade, during which two processes hold one UDP socket.
//!
//! Each listener has a random tag. Its connection ids start with the tag, and it owns the datagram
//! socket `quic-TAG` in the proxy's directory. A process that reads a packet with another tag
//! passes it to that socket. A replaced process stops reading the UDP socket, and still writes to
//! it.
//!
//! Steering with `SO_REUSEPORT` would save that copy, but needs the privilege to load eBPF.

use bytes::{Buf, BufMut};
use quinn::udp::{EcnCodepoint, RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, ConnectionId, ConnectionIdGenerator, Runtime, UdpPoller};
use std::io::{self, IoSliceMut};
use std::net::{IpAddr, Ipv6Addr, SocketAddr, SocketAddrV6, UdpSocket};
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::ReadBuf;

/// The version of connection ids and of relayed messages. It is the first byte of both.
const VERSION: u8 = 1;
/// The length of a connection id: the version, the tag and 8 random bytes.
const ID_BYTES: usize = 13;
/// The length of the header before the packets of a relayed message. See [`encode`].
const HEADER_BYTES: usize = 44;
const FILE_PREFIX: &str = "quic-";

/// The UDP socket of an entry point, without the packets of other processes.
#[derive(Debug)]
pub(super) struct Relay {
    udp: Arc<dyn AsyncUdpSocket>,
    is_ipv6: bool,
    is_reading: AtomicBool,
    tag: u32,
    dir: PathBuf,
    inbox: tokio::net::UnixDatagram,
    outbox: UnixDatagram,
}

impl Relay {
    pub(super) fn new(udp: UdpSocket, dir: &Path) -> io::Result<Self> {
        let outbox = UnixDatagram::unbound()?;
        outbox.set_nonblocking(true)?;
        remove_stale_sockets(dir)?;
        let is_ipv6 = udp.local_addr()?.is_ipv6();
        let tag = rand::random();
        let udp = quinn::TokioRuntime.wrap_udp_socket(udp)?;
        let inbox = tokio::net::UnixDatagram::bind(path(dir, tag))?;
        Ok(Self { udp, is_ipv6, is_reading: AtomicBool::new(true), tag, dir: dir.to_owned(), inbox, outbox })
    }

    /// Returns a source of connection ids with this listener's tag.
    pub(super) fn connection_ids(&self) -> Ids {
        Ids { tag: self.tag }
    }

    /// Leaves the UDP socket to the process that took over.
    pub(super) fn stop_reading(&self) {
        self.is_reading.store(false, Ordering::Relaxed);
    }

    /// Passes `packets` to the process that owns their connection. Returns false if there is none.
    fn pass_on(&self, packets: &[u8], meta: &RecvMeta) -> bool {
        let Some(tag) = tag_of(packets).filter(|tag| *tag != self.tag) else { return false };
        match self.outbox.send_to(&encode(packets, meta), path(&self.dir, tag)) {
            Ok(_) => true,
            // A full queue loses the packets, and QUIC repeats their content.
            Err(error) => error.kind() == io::ErrorKind::WouldBlock,
        }
    }

    fn poll_inbox(&self, cx: &mut Context<'_>, buffer: &mut [u8]) -> Poll<io::Result<RecvMeta>> {
        loop {
            let mut message = ReadBuf::new(buffer);
            ready!(self.inbox.poll_recv(cx, &mut message))?;
            if let Some(meta) = decode(message.filled(), self.is_ipv6) {
                buffer.copy_within(HEADER_BYTES..HEADER_BYTES + meta.len, 0);
                return Poll::Ready(Ok(meta));
            }
        }
    }
}

impl AsyncUdpSocket for Relay {
    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        metas: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        if let Poll::Ready(meta) = self.poll_inbox(cx, &mut buffers[0])? {
            metas[0] = meta;
            return Poll::Ready(Ok(1));
        }
        if !self.is_reading.load(Ordering::Relaxed) {
            return Poll::Pending;
        }
        let count = ready!(self.udp.poll_recv(cx, buffers, metas))?;
        for (buffer, meta) in buffers.iter().zip(metas).take(count) {
            // The kernel joins only packets from one address, so the first decides for all.
            if self.pass_on(&buffer[..meta.len], meta) {
                meta.len = 0;
            }
        }
        Poll::Ready(Ok(count))
    }

    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        self.udp.clone().create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        self.udp.try_send(transmit)
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.udp.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.udp.max_transmit_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.udp.max_receive_segments()
    }

    fn may_fragment(&self) -> bool {
        self.udp.may_fragment()
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(path(&self.dir, self.tag));
    }
}

/// Generates the connection ids of one listener.
#[derive(Debug, Clone, Copy)]
pub(super) struct Ids {
    tag: u32,
}

impl ConnectionIdGenerator for Ids {
    fn generate_cid(&mut self) -> ConnectionId {
        ConnectionId::new(&[&[VERSION][..], &self.tag.to_be_bytes(), &rand::random::<[u8; 8]>()].concat())
    }

    fn cid_len(&self) -> usize {
        ID_BYTES
    }

    fn cid_lifetime(&self) -> Option<Duration> {
        None
    }
}

fn path(dir: &Path, tag: u32) -> PathBuf {
    dir.join(format!("{FILE_PREFIX}{tag:08x}"))
}

/// Removes the sockets of processes that have exited.
fn remove_stale_sockets(dir: &Path) -> io::Result<()> {
    let probe = UnixDatagram::unbound()?;
    for entry in std::fs::read_dir(dir)?.flatten() {
        let is_stale = entry.file_name().to_string_lossy().starts_with(FILE_PREFIX)
            && probe.connect(entry.path()).is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused);
        if is_stale {
            let _ = std::fs::remove_file(entry.path());
        }
    }
    Ok(())
}

/// Returns the tag in a packet's destination connection id (RFC 8999, section 5).
fn tag_of(packet: &[u8]) -> Option<u32> {
    let id = match packet {
        [first, id @ ..] if first & 0x80 == 0 => id,
        [_, _, _, _, _, length, id @ ..] if usize::from(*length) == ID_BYTES => id,
        _ => return None,
    };
    id.strip_prefix(&[VERSION])?.try_get_u32().ok()
}

/// Builds a relayed message: the version, the ECN bits, the size of each packet, the source's port,
/// scope and address, the destination address, and the packets. IPv4 addresses are IPv4-mapped.
fn encode(packets: &[u8], meta: &RecvMeta) -> Vec<u8> {
    let bits = |ip| match ip {
        IpAddr::V4(ip) => ip.to_ipv6_mapped().to_bits(),
        IpAddr::V6(ip) => ip.to_bits(),
    };
    let mut message = Vec::with_capacity(HEADER_BYTES + packets.len());
    message.put_u8(VERSION);
    message.put_u8(meta.ecn.map_or(0, |ecn| ecn as u8));
    message.put_u32(u32::try_from(meta.stride).unwrap_or(u32::MAX));
    message.put_u16(meta.addr.port());
    message.put_u32(if let SocketAddr::V6(source) = meta.addr { source.scope_id() } else { 0 });
    message.put_u128(bits(meta.addr.ip()));
    message.put_u128(meta.dst_ip.map_or(0, bits));
    message.put_slice(packets);
    message
}

fn decode(message: &[u8], is_ipv6: bool) -> Option<RecvMeta> {
    let mut header = message.get(..HEADER_BYTES)?.strip_prefix(&[VERSION])?;
    let ecn = EcnCodepoint::from_bits(header.get_u8());
    let stride = usize::try_from(header.get_u32()).ok().filter(|stride| *stride > 0)?;
    let port = header.get_u16();
    let scope = header.get_u32();
    let source = Ipv6Addr::from_bits(header.get_u128());
    let destination = Ipv6Addr::from_bits(header.get_u128());
    let (addr, destination) = match is_ipv6 {
        true => (SocketAddrV6::new(source, port, 0, scope).into(), IpAddr::V6(destination)),
        false => (SocketAddr::new(source.to_canonical(), port), destination.to_canonical()),
    };
    let dst_ip = Some(destination).filter(|ip| !ip.is_unspecified());
    Some(RecvMeta { addr, len: message.len() - HEADER_BYTES, stride, ecn, dst_ip })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_tag_is_found_in_short_and_long_headers() {
        let id = Ids { tag: 7 }.generate_cid();
        assert_eq!(tag_of(&[&[0x40][..], &id].concat()), Some(7));
        assert_eq!(tag_of(&[&[0xc0, 0, 0, 0, 1, 13][..], &id].concat()), Some(7));
        assert_eq!(tag_of(&[&[0xc0, 0, 0, 0, 1, 8][..], &id].concat()), None);
        assert_eq!(tag_of(&[0x40, VERSION, 0]), None);
        assert_eq!(tag_of(&[]), None);
    }

    #[test]
    fn a_relayed_message_keeps_the_addresses() {
        for (source, destination) in
            [("10.0.0.1:9", "10.0.0.2"), ("[fe80::1%3]:9", "fe80::2"), ("[::ffff:10.0.0.1]:9", "::ffff:10.0.0.2")]
        {
            let addr = source.parse().unwrap();
            let dst_ip = destination.parse().ok();
            let meta = RecvMeta { addr, len: 4, stride: 2, ecn: Some(EcnCodepoint::Ect0), dst_ip };
            let message = encode(b"abcd", &meta);
            assert_eq!(format!("{:?}", decode(&message, addr.is_ipv6()).unwrap()), format!("{meta:?}"));
            assert_eq!(&message[HEADER_BYTES..], b"abcd");
            assert!(decode(&message[..HEADER_BYTES - 1], true).is_none());
        }
    }
}
