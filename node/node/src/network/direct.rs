//! Probes that find a direct path to a peer, and its MTU, without moving any traffic.
//!
//! A probe is one UDP datagram to the overlay's port: the tag, a kind (0 asks, 1 answers), the
//! public key of the node that should answer, a nonce, and padding. The answer has the same size.

use container::overlay::{Channel, PORT};
use rustix::net::sockopt::{Ipv4PathMtuDiscovery, set_ip_mtu_discover};
use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::net::UdpSocket;
use wireguard::PublicKey;

const REQUEST: u8 = 0;
const ANSWER: u8 = 1;
/// The sizes of the IPv4 and UDP headers, and of the largest probe with them.
const HEADER_BYTES: usize = 28;
const PROBE_BYTES_MAX: usize = 1_500;
/// The delay before the port is tried again.
const OPEN_AGAIN: Duration = Duration::from_secs(5);

/// A peer's answer to a probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Answer {
    pub(super) from: SocketAddrV4,
    /// The size of the IP packet.
    pub(super) bytes: usize,
}

#[derive(Debug, Default)]
struct State {
    socket: Option<Arc<UdpSocket>>,
    key: Option<PublicKey>,
    /// The peers that were asked in this round, each with the nonce and its first answer.
    pending: BTreeMap<[u8; 32], ([u8; 8], Option<Answer>)>,
}

/// The probes of this node.
#[derive(Debug, Clone, Default)]
pub(super) struct Probes(Arc<Mutex<State>>);

impl Probes {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Ends a round, and returns its answers by the peers' keys. `own` is this node's key.
    pub(super) fn collect(&self, own: PublicKey) -> BTreeMap<[u8; 32], Answer> {
        let mut state = self.state();
        state.key = Some(own);
        std::mem::take(&mut state.pending).into_iter().filter_map(|(key, (_, answer))| Some((key, answer?))).collect()
    }

    /// Sends a probe of at least `bytes`. One that cannot be sent counts as lost.
    pub(super) fn send(&self, peer: PublicKey, to: SocketAddrV4, bytes: usize) {
        let mut state = self.state();
        let (nonce, _) = *state.pending.entry(peer.0).or_insert_with(|| (kernel::random::bytes(), None));
        let mut probe = [&[Channel::PROBES.tag, REQUEST][..], &peer.0, &nonce].concat();
        probe.resize(probe.len().max(bytes.saturating_sub(HEADER_BYTES)), 0);
        let _ = state.socket.as_ref().map(|socket| socket.try_send_to(&probe, to.into()));
    }

    /// Answers the probes of peers and records their answers, until the node stops.
    pub(super) async fn serve(self) {
        let socket = loop {
            match open().await {
                Ok(socket) => break Arc::new(socket),
                Err(error) => tracing::warn!("failed to listen for probes on port {PORT}/udp: {error}"),
            }
            tokio::time::sleep(OPEN_AGAIN).await;
        };
        self.state().socket = Some(Arc::clone(&socket));
        let mut buffer = [0; PROBE_BYTES_MAX];
        loop {
            if let Ok((length, SocketAddr::V4(from))) = socket.recv_from(&mut buffer).await
                && self.state().receive(from, &buffer[..length]) == Some(REQUEST)
            {
                buffer[1] = ANSWER;
                let _ = socket.try_send_to(&buffer[..length], from.into());
            }
        }
    }
}

impl State {
    /// Records an answer. Returns the kind of the datagram, unless it is not meant for this node.
    fn receive(&mut self, from: SocketAddrV4, datagram: &[u8]) -> Option<u8> {
        let (&[_, kind], rest) = datagram.split_first_chunk()?;
        let (key, rest) = rest.split_first_chunk()?;
        let nonce = rest.first_chunk()?;
        if kind == ANSWER {
            let (_, answer) = self.pending.get_mut(key).filter(|(sent, _)| sent == nonce)?;
            answer.get_or_insert(Answer { from, bytes: datagram.len() + HEADER_BYTES });
        }
        (kind == ANSWER || self.key?.0 == *key).then_some(kind)
    }
}

async fn open() -> io::Result<UdpSocket> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, Channel::PROBES.local_port)).await?;
    set_ip_mtu_discover(&socket, Ipv4PathMtuDiscovery::PROBE)?;
    Ok(socket)
}
