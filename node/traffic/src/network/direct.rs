//! Probes that find a direct path to a peer, and its MTU, without moving any traffic.
//!
//! A probe is one UDP datagram to the overlay's port: the tag, a kind (2 asks, 3 answers), the
//! sender's public key, a nonce, an HMAC, and padding. The answer has the same size. The HMAC
//! covers the fields and the size, with a key that is derived from both nodes' WireGuard keys.

use base::poll;
use container::overlay::{Channel, PORT};
use ring::hmac;
use rustix::net::sockopt::{Ipv4PathMtuDiscovery, set_ip_mtu_discover};
use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::net::UdpSocket;
use wireguard::{PublicKey, SecretKey};

const REQUEST: u8 = 2;
const ANSWER: u8 = 3;
/// The size of the fields before the HMAC.
const FIELD_BYTES: usize = 42;
const HMAC_BYTES: usize = 32;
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

/// A probe whose nonce goes to one address only.
#[derive(Debug, Clone, Copy)]
struct Challenge {
    address: Ipv4Addr,
    nonce: [u8; 8],
    is_answered: bool,
}

#[derive(Debug, Default)]
struct State {
    socket: Option<Arc<UdpSocket>>,
    key: Option<(SecretKey, PublicKey)>,
    /// The HMAC key for each peer, so that a stranger's datagram costs no key exchange.
    shared: BTreeMap<[u8; 32], hmac::Key>,
    /// The peers that were asked in this round, each with the nonce and its first answer.
    pending: BTreeMap<[u8; 32], ([u8; 8], Option<Answer>)>,
    challenges: BTreeMap<[u8; 32], Challenge>,
}

/// The probes of this node.
#[derive(Debug, Clone, Default)]
pub(super) struct Probes(Arc<Mutex<State>>);

impl Probes {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Ends a round, and returns its answers by the peers' keys. `own` is this node's key.
    pub(super) fn collect(
        &self,
        own: &SecretKey,
        peers: impl Iterator<Item = PublicKey>,
    ) -> BTreeMap<[u8; 32], Answer> {
        let mut state = self.state();
        let mut known = std::mem::take(&mut state.shared);
        if state.key.as_ref().is_none_or(|(secret, _)| secret != own) {
            state.key = Some((own.clone(), own.public()));
            known.clear();
        }
        let mut challenges = std::mem::take(&mut state.challenges);
        for peer in peers {
            state.challenges.extend(challenges.remove_entry(&peer.0));
            let key = known.remove(&peer.0).unwrap_or_else(|| {
                hmac::Key::new(hmac::HMAC_SHA256, &blake3::derive_key("shoal path probes 2", &own.shared_with(peer)))
            });
            state.shared.insert(peer.0, key);
        }
        std::mem::take(&mut state.pending).into_iter().filter_map(|(key, (_, answer))| Some((key, answer?))).collect()
    }

    /// Sends a probe of at least `bytes`. One that cannot be sent counts as lost.
    pub(super) fn send(&self, peer: PublicKey, to: SocketAddrV4, bytes: usize) {
        let mut state = self.state();
        let (nonce, _) = *state.pending.entry(peer.0).or_insert_with(|| (kernel::random::bytes(), None));
        let Some(probe) = state.seal(REQUEST, &peer.0, nonce, bytes.saturating_sub(HEADER_BYTES)) else { return };
        let _ = state.socket.as_ref().map(|socket| socket.try_send_to(&probe, to.into()));
    }

    /// Returns true once the peer has shown that it receives at `address`. Otherwise asks it again.
    pub(super) fn challenge(&self, peer: PublicKey, address: Ipv4Addr) -> bool {
        let mut state = self.state();
        let known = state.challenges.get(&peer.0).copied().filter(|known| known.address == address);
        let challenge =
            known.unwrap_or_else(|| Challenge { address, nonce: kernel::random::bytes(), is_answered: false });
        state.challenges.insert(peer.0, challenge);
        if !challenge.is_answered
            && let Some(probe) = state.seal(REQUEST, &peer.0, challenge.nonce, 0)
            && let Some(socket) = &state.socket
        {
            let _ = socket.try_send_to(&probe, SocketAddr::from((address, PORT)));
        }
        challenge.is_answered
    }

    /// Answers the probes of peers and records their answers, until the node stops.
    pub(super) async fn serve(self) {
        let warn = |error: io::Error| tracing::warn!("failed to listen for probes on port {PORT}/udp: {error}");
        let socket = Arc::new(poll::until_ok(OPEN_AGAIN, || async { open().await.map_err(warn) }).await);
        self.state().socket = Some(Arc::clone(&socket));
        let mut buffer = [0; PROBE_BYTES_MAX];
        loop {
            let Ok((length, SocketAddr::V4(from))) = socket.recv_from(&mut buffer).await else { continue };
            let answer = self.state().receive(from, &buffer[..length]);
            if let Some(answer) = answer {
                let _ = socket.try_send_to(&answer, from.into());
            }
        }
    }
}

impl State {
    /// Builds a datagram of at least `bytes`, unless the peer is unknown.
    fn seal(&self, kind: u8, peer: &[u8; 32], nonce: [u8; 8], bytes: usize) -> Option<Vec<u8>> {
        let bytes = bytes.max(FIELD_BYTES + HMAC_BYTES);
        let mut datagram = [&[Channel::PROBES.tag, kind][..], &self.key.as_ref()?.1.0, &nonce].concat();
        let proof = hmac::sign(self.shared.get(peer)?, &signed(&datagram, bytes));
        datagram.extend_from_slice(proof.as_ref());
        datagram.resize(bytes, 0);
        Some(datagram)
    }

    /// Records a peer's answer, or returns the answer to a peer's request.
    fn receive(&mut self, from: SocketAddrV4, datagram: &[u8]) -> Option<Vec<u8>> {
        let (&[_, kind], rest) = datagram.split_first_chunk::<2>()?;
        let (peer, rest) = rest.split_first_chunk::<32>()?;
        let (nonce, rest) = rest.split_first_chunk::<8>()?;
        let message = signed(&datagram[..FIELD_BYTES], datagram.len());
        hmac::verify(self.shared.get(peer)?, &message, rest.get(..HMAC_BYTES)?).ok()?;
        if kind == REQUEST {
            return self.seal(ANSWER, peer, *nonce, datagram.len());
        }
        if let Some(challenge) = self.challenges.get_mut(peer) {
            challenge.is_answered |= kind == ANSWER && challenge.nonce == *nonce;
        }
        let (_, answer) = self.pending.get_mut(peer).filter(|(sent, _)| kind == ANSWER && sent == nonce)?;
        answer.get_or_insert(Answer { from, bytes: datagram.len() + HEADER_BYTES });
        None
    }
}

/// Returns the input of the HMAC for a datagram of `bytes`.
fn signed(fields: &[u8], bytes: usize) -> Vec<u8> {
    [fields, &(bytes as u64).to_be_bytes()[..]].concat()
}

async fn open() -> io::Result<UdpSocket> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, Channel::PROBES.local_port)).await?;
    set_ip_mtu_discover(&socket, Ipv4PathMtuDiscovery::PROBE)?;
    Ok(socket)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_peer_can_answer_a_probe() {
        let [own, other] = [SecretKey::generate(), SecretKey::generate()];
        let [asker, peer] = [Probes::default(), Probes::default()];
        let id = other.public();
        asker.collect(&own, std::iter::once(id));
        peer.collect(&other, std::iter::once(own.public()));
        let from = SocketAddrV4::new(Ipv4Addr::LOCALHOST, PORT);
        asker.send(id, from, 0);
        let mut state = asker.state();
        let request = state.seal(REQUEST, &id.0, state.pending[&id.0].0, 100).unwrap();
        let answer = peer.state().receive(from, &request).unwrap();
        let forged = [&answer[..FIELD_BYTES], &request[FIELD_BYTES..]].concat();
        for datagram in [&request[..], &forged[..], &answer[..99]] {
            assert_eq!(state.receive(from, datagram), None);
            assert_eq!(state.pending[&id.0].1, None);
        }
        state.receive(from, &answer);
        assert_eq!(state.pending[&id.0].1, Some(Answer { from, bytes: 128 }));
    }

    #[test]
    fn an_answer_proves_only_the_address_that_got_its_nonce() {
        let [own, other] = [SecretKey::generate(), SecretKey::generate()];
        let [asker, peer] = [Probes::default(), Probes::default()];
        let id = other.public();
        asker.collect(&own, std::iter::once(id));
        peer.collect(&other, std::iter::once(own.public()));
        let [real, claimed] = [2, 3].map(|last| Ipv4Addr::new(192, 0, 2, last));
        assert!(!asker.challenge(id, real));
        let nonce = asker.state().challenges[&id.0].nonce;
        let answer = peer.state().seal(ANSWER, &own.public().0, nonce, 0).unwrap();
        for address in [real, claimed] {
            assert!(!asker.challenge(id, address));
            asker.state().receive(SocketAddrV4::new(address, PORT), &answer);
            asker.collect(&own, std::iter::once(id));
            assert_eq!(asker.challenge(id, address), address == real);
        }
    }
}
