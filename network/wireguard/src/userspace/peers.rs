//! The WireGuard sessions with all peers, and the packets inside them. This module does no I/O.
//!
//! Each packet inside a tunnel is IPv4 with UDP to [`PORT`]. It holds a VXLAN frame for this node,
//! a WireGuard packet that a relay has passed on, or one that this node must relay.

use crate::config::{self, Config, Endpoints, KEEPALIVE_SECONDS};
use crate::key::PublicKey;
use container::overlay::{PORT, Slot, TunnelAddress, mac, slot};
use gotatun::noise::handshake::parse_handshake_anon;
use gotatun::noise::index_table::IndexTable;
use gotatun::noise::rate_limiter::RateLimiter;
use gotatun::noise::{Tunn, TunnResult};
use gotatun::packet::{Packet, WgKind};
use gotatun::tun::MtuWatcher;
use gotatun::x25519;
use std::collections::{BTreeMap, HashMap};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::sync::Arc;

/// An address that sends more handshakes in a second must first return a cookie.
const HANDSHAKES_MAX: u64 = 100;
/// The lengths of the IPv4 and UDP headers together, and of the VXLAN header.
const UDP_END: usize = 28;
const VXLAN_BYTES: usize = 8;
const VXLAN_FLAG: u8 = 0x08;
const UDP: u8 = 17;
/// The number of timer runs in a second.
const DIRECT_RUNS: u8 = 4;
/// The number of timer runs for which a session outlives a change of key: five seconds.
const RETIRED_RUNS: u8 = 20;

/// The receiver of the packets that leave the process.
pub(super) trait Output {
    /// Sends a datagram to another host.
    fn send(&mut self, to: SocketAddrV4, datagram: &[u8]);
    /// Hands an Ethernet frame to the kernel.
    fn deliver(&mut self, frame: &[u8]);
}

/// The session of a former key.
struct Retired {
    session: Tunn,
    /// An unconfirmed session only receives. The peer may already have begun to send on it.
    is_confirmed: bool,
    runs_left: u8,
}

struct Peer {
    key: PublicKey,
    mac: [u8; 6],
    session: Tunn,
    /// True once the peer has used `session`.
    is_confirmed: bool,
    /// Newest last. They carry the traffic while the two sides learn a new key at different times.
    retired: Vec<Retired>,
    endpoint: Option<SocketAddrV4>,
    /// The number of timer runs for which relayed packets do not change the endpoint.
    direct_for: u8,
}

impl Peer {
    fn encrypt(&mut self, packet: Packet) -> Option<WgKind> {
        match self.retired.iter_mut().rfind(|old| old.is_confirmed && !self.is_confirmed) {
            Some(old) => {
                old.session.handle_outgoing_packet(packet, None).filter(|sent| matches!(sent, WgKind::Data(_)))
            }
            None => self.session.handle_outgoing_packet(packet, None),
        }
    }

    /// Tries the retired sessions on a data packet.
    fn decrypt_retired(&mut self, datagram: &[u8]) -> Option<Packet> {
        self.retired.iter_mut().find_map(|old| {
            let data =
                Packet::copy_from(datagram).try_into_wg().ok().filter(|packet| matches!(packet, WgKind::Data(_)))?;
            if let TunnResult::WriteToTunnel(packet) = old.session.handle_incoming_packet(data) {
                Some(packet)
            } else {
                None
            }
        })
    }

    /// Follows the peer to the source of an authentic packet. After a change to the direct path,
    /// slower packets still arrive through the relay, and would otherwise undo the change.
    fn roam(&mut self, from: SocketAddrV4) {
        if TunnelAddress::parse(*from.ip()).is_none() {
            self.direct_for = DIRECT_RUNS;
        } else if self.direct_for > 0 {
            return;
        }
        self.endpoint = Some(from);
    }
}

/// This node's keys.
struct Identity {
    secret: x25519::StaticSecret,
    public: x25519::PublicKey,
    limiter: Arc<RateLimiter>,
}

/// The state of the tunnel. It drops all packets until it is configured.
pub(super) struct Peers {
    identity: Option<Identity>,
    own: Slot,
    vxlan: [u8; VXLAN_BYTES],
    peers: BTreeMap<Slot, Peer>,
    indexes: IndexTable,
    /// The peer to which each of this node's session indexes belongs.
    by_index: HashMap<u32, Slot>,
    counts_runs: bool,
}

impl Default for Peers {
    fn default() -> Self {
        let indexes = IndexTable::from_os_rng();
        let (peers, by_index) = Default::default();
        Self { identity: None, own: 0, vxlan: [0; 8], peers, indexes, by_index, counts_runs: false }
    }
}

impl Peers {
    /// Applies a configuration, and starts a handshake with each peer that has no session.
    pub(super) fn configure(&mut self, config: &Config, output: &mut impl Output) {
        let secret = x25519::StaticSecret::from(config.key.0);
        let kept = self.identity.take().filter(|identity| identity.secret.as_bytes() == secret.as_bytes());
        let is_same_key = kept.is_some();
        let identity = kept.unwrap_or_else(|| {
            let public = x25519::PublicKey::from(&secret);
            Identity { secret, public, limiter: Arc::new(RateLimiter::new(&public, HANDSHAKES_MAX)) }
        });
        let [_, high, middle, low] = config.vni.to_be_bytes();
        (self.own, self.vxlan) = (slot(config.subnet), [VXLAN_FLAG, 0, 0, 0, high, middle, low, 0]);
        let mut before = std::mem::take(&mut self.peers);
        let mut to_greet = Vec::new();
        for wanted @ config::Peer { key, subnet, .. } in &config.peers {
            let old = before.remove(&slot(*subnet));
            let endpoint = wanted.endpoint(old.as_ref().and_then(|old| old.endpoint));
            let direct_for =
                if wanted.is_redirected { DIRECT_RUNS } else { old.as_ref().map_or(0, |old| old.direct_for) };
            let mut retired = Vec::new();
            let mut is_confirmed = false;
            let mut kept = None;
            if let Some(old) = old {
                retired = old.retired;
                if is_same_key && old.key == *key {
                    (is_confirmed, kept) = (old.is_confirmed, Some(old.session));
                } else {
                    retired.push(Retired {
                        session: old.session,
                        is_confirmed: old.is_confirmed,
                        runs_left: RETIRED_RUNS,
                    });
                }
            }
            if kept.is_none() || wanted.is_redirected {
                to_greet.push(slot(*subnet));
            }
            let Identity { secret, limiter, .. } = &identity;
            let new = || Tunn::new(secret.clone(), key.0.into(), None, None, self.indexes.clone(), Arc::clone(limiter));
            let mut session = kept.unwrap_or_else(new);
            let keepalive = wanted.needs_keepalive.then_some(KEEPALIVE_SECONDS);
            if session.persistent_keepalive() != keepalive {
                session.set_persistent_keepalive(keepalive);
            }
            self.peers.insert(
                slot(*subnet),
                Peer { key: *key, mac: mac(*subnet), session, is_confirmed, retired, endpoint, direct_for },
            );
        }
        self.identity = Some(identity);
        self.count_runs();
        for slot in to_greet {
            let initiation = self.peers.get_mut(&slot).and_then(|peer| peer.session.format_handshake_initiation(true));
            self.transmit(slot, initiation.map(Into::into), output);
        }
    }

    pub(super) fn endpoints(&self) -> Endpoints {
        self.peers.iter().filter_map(|(slot, peer)| Some((*slot, peer.endpoint?))).collect()
    }

    /// Returns true if a time that is counted in runs of the timers may be running.
    pub(super) fn counts_runs(&self) -> bool {
        self.counts_runs
    }

    fn count_runs(&mut self) {
        self.counts_runs = self.peers.values().any(|peer| peer.direct_for > 0 || !peer.retired.is_empty());
    }

    /// Sends the handshakes and keep-alives that are due.
    pub(super) fn run_timers(&mut self, output: &mut impl Output) {
        let due = |(slot, peer): (&Slot, &mut Peer)| Some((*slot, peer.session.update_timers().ok()??));
        for (slot, packet) in self.peers.iter_mut().filter_map(due).collect::<Vec<_>>() {
            self.transmit(slot, Some(packet), output);
        }
        for peer in self.peers.values_mut() {
            peer.direct_for = peer.direct_for.saturating_sub(1);
            peer.retired.iter_mut().for_each(|old| old.runs_left -= 1);
            peer.retired.retain(|old| old.runs_left > 0);
        }
        self.count_runs();
        self.by_index.retain(|index, _| self.indexes.in_use(*index));
        self.identity.iter().for_each(|identity| identity.limiter.try_reset_count());
    }

    /// Sends an Ethernet frame to the peer that has its destination address.
    pub(super) fn send(&mut self, frame: &[u8], output: &mut impl Output) {
        let &[_, _, _, high, low, _, ..] = frame else { return };
        let to = u16::from_be_bytes([high, low]) & 0xfff;
        if self.peers.get(&to).is_some_and(|peer| frame.starts_with(&peer.mac)) {
            let packet = wrap(TunnelAddress::of(self.own), TunnelAddress::of(to), &self.vxlan, frame);
            self.encrypt(to, packet, output);
        }
    }

    fn encrypt(&mut self, to: Slot, packet: Packet, output: &mut impl Output) {
        let encrypted = self.peers.get_mut(&to).and_then(|peer| peer.encrypt(packet));
        self.transmit(to, encrypted, output);
    }

    /// Sends a WireGuard packet to a peer's endpoint.
    fn transmit(&mut self, to: Slot, packet: Option<WgKind>, output: &mut impl Output) {
        let Some((packet, endpoint)) = packet.zip(self.peers.get(&to).and_then(|peer| peer.endpoint)) else { return };
        match &packet {
            WgKind::HandshakeInit(initiation) => drop(self.by_index.insert(initiation.sender_idx.get(), to)),
            WgKind::HandshakeResp(response) => drop(self.by_index.insert(response.sender_idx.get(), to)),
            WgKind::CookieReply(_) | WgKind::Data(_) => {}
        }
        self.send_to(endpoint, &Packet::from(packet), output);
    }

    fn send_to(&mut self, endpoint: SocketAddrV4, datagram: &[u8], output: &mut impl Output) {
        match TunnelAddress::parse(*endpoint.ip()) {
            None => output.send(endpoint, datagram),
            Some(to) if self.is_direct(to.via) => {
                self.encrypt(to.via, wrap(TunnelAddress::of(self.own), to, &[], datagram), output);
            }
            Some(_) => {}
        }
    }

    /// Returns true if a peer has an endpoint without a relay. Relayed packets go only to such
    /// peers, so they cannot circle.
    fn is_direct(&self, slot: Slot) -> bool {
        self.peers.get(&slot).and_then(|peer| peer.endpoint).is_some_and(|at| TunnelAddress::parse(*at.ip()).is_none())
    }

    /// Handles a datagram from the network. Anything that is not authentic is dropped.
    pub(super) fn receive(&mut self, from: SocketAddrV4, datagram: &[u8], output: &mut impl Output) {
        if TunnelAddress::parse(*from.ip()).is_none() {
            self.decrypt(from, datagram, output);
        }
    }

    fn decrypt(&mut self, from: SocketAddrV4, datagram: &[u8], output: &mut impl Output) {
        let Some(identity) = &self.identity else { return };
        self.counts_runs = true;
        let packet = match identity.limiter.verify_packet(from.into(), Packet::copy_from(datagram)) {
            Ok(packet) => packet,
            Err(TunnResult::WriteToNetwork(cookie)) => return self.send_to(from, &Packet::from(cookie), output),
            Err(_) => return,
        };
        let known = |index| self.by_index.get(&index).copied();
        let sender = match &packet {
            WgKind::HandshakeInit(initiation) => {
                let Ok(half) = parse_handshake_anon(&identity.secret, &identity.public, initiation) else { return };
                self.peers.iter().find(|(_, peer)| peer.key.0 == half.peer_static_public).map(|(slot, _)| *slot)
            }
            WgKind::HandshakeResp(response) => known(response.receiver_idx.get()),
            WgKind::CookieReply(cookie) => known(cookie.receiver_idx.get()),
            WgKind::Data(data) => known(data.header.receiver_idx.get()),
        };
        let Some((sender, peer)) = sender.and_then(|slot| Some((slot, self.peers.get_mut(&slot)?))) else { return };
        let confirms_session = matches!(packet, WgKind::HandshakeResp(_) | WgKind::Data(_));
        match peer.session.handle_incoming_packet(packet) {
            TunnResult::Done => return,
            TunnResult::Err(_) => {
                return peer
                    .decrypt_retired(datagram)
                    .into_iter()
                    .for_each(|packet| self.unwrap(sender, &packet, output));
            }
            TunnResult::WriteToNetwork(reply) => {
                peer.is_confirmed |= confirms_session;
                peer.roam(from);
                self.transmit(sender, Some(reply), output);
            }
            TunnResult::WriteToTunnel(packet) => {
                peer.is_confirmed |= confirms_session;
                peer.roam(from);
                self.unwrap(sender, &packet, output);
            }
        }
        // Send the packets that waited for the session. They get no padding, like all others.
        while confirms_session
            && let Some(peer) = self.peers.get_mut(&sender)
            && let Some(packet) = { peer.session.get_queued_packets(&mut MtuWatcher::new(0)).next() }
        {
            self.transmit(sender, Some(packet), output);
        }
    }

    /// Handles a decrypted packet from the peer `sender`.
    fn unwrap(&mut self, sender: Slot, packet: &[u8], output: &mut impl Output) {
        let Some((from, to, payload)) = parse(packet) else { return };
        if from.via != sender || to.via != self.own {
            return;
        }
        let is_vxlan = payload.first().is_some_and(|first| first & VXLAN_FLAG != 0);
        match (from.node == sender, to.node == self.own) {
            (true, true) => {
                let frame = payload.strip_prefix(&self.vxlan);
                let is_own = |frame: &&[u8]| frame.get(6..12) == self.peers.get(&sender).map(|peer| &peer.mac[..]);
                frame.filter(is_own).into_iter().for_each(|frame| output.deliver(frame));
            }
            (true, false) if !is_vxlan && self.is_direct(to.node) => {
                let from = TunnelAddress { via: self.own, node: sender };
                self.encrypt(to.node, wrap(from, TunnelAddress::of(to.node), &[], payload), output);
            }
            (false, true) if self.is_direct(sender) => {
                self.decrypt(SocketAddrV4::new(from.ip(), PORT), payload, output)
            }
            _ => {}
        }
    }
}

/// Builds an IPv4 packet with UDP that carries `header` and `payload`. It has no UDP checksum.
fn wrap(from: TunnelAddress, to: TunnelAddress, header: &[u8], payload: &[u8]) -> Packet {
    let total = u16::try_from(UDP_END + header.len() + payload.len()).unwrap_or(u16::MAX);
    let mut head = [0; UDP_END];
    (head[0], head[8], head[9]) = (0x45, 64, UDP);
    for (at, value) in [(2, total), (20, PORT), (22, PORT), (24, total - 20)] {
        head[at..at + 2].copy_from_slice(&value.to_be_bytes());
    }
    head[12..20].copy_from_slice([from.ip().octets(), to.ip().octets()].as_flattened());
    let checksum = kernel::checksum::of(&[&head[..20]]);
    head[10..12].copy_from_slice(&checksum);
    let mut bytes = bytes::BytesMut::with_capacity(total.into());
    [&head[..], header, payload].into_iter().for_each(|part| bytes.extend_from_slice(part));
    Packet::from_bytes(bytes)
}

/// Returns the source, the destination and the UDP payload of a packet, without its padding.
fn parse(packet: &[u8]) -> Option<(TunnelAddress, TunnelAddress, &[u8])> {
    let head = packet.get(..UDP_END)?;
    let word = |at: usize| u16::from_be_bytes([head[at], head[at + 1]]);
    let address = |at: usize| TunnelAddress::parse(Ipv4Addr::from(u32::from(word(at)) << 16 | u32::from(word(at + 2))));
    let is_fragment = word(6) & 0x3fff != 0;
    if head[0] != 0x45 || head[9] != UDP || is_fragment || word(22) != PORT {
        return None;
    }
    Some((address(12)?, address(16)?, packet.get(UDP_END..word(2).into())?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::key::SecretKey;
    use ipnet::Ipv4Net;

    const PAYLOAD: &[u8] = b"a known payload";

    #[derive(Default)]
    struct Wire {
        sent: Vec<(SocketAddrV4, Vec<u8>)>,
        delivered: Vec<Vec<u8>>,
    }

    impl Output for Wire {
        fn send(&mut self, to: SocketAddrV4, datagram: &[u8]) {
            assert!(!datagram.windows(PAYLOAD.len()).any(|part| part == PAYLOAD));
            self.sent.push((to, datagram.to_vec()));
        }

        fn deliver(&mut self, frame: &[u8]) {
            self.delivered.push(frame.to_vec());
        }
    }

    fn subnet(node: u8) -> Ipv4Net {
        Ipv4Net::new_assert(Ipv4Addr::new(10, 208, node, 0), 24)
    }

    fn host(node: u8) -> SocketAddrV4 {
        SocketAddrV4::new(Ipv4Addr::new(192, 0, 2, node), PORT)
    }

    /// Three nodes in a chain. The nodes 0 and 2 cannot exchange datagrams.
    struct Chain {
        keys: [SecretKey; 3],
        nodes: [(Peers, Wire); 3],
    }

    impl Chain {
        fn new() -> Self {
            let mut chain = Self { keys: [(); 3].map(|()| SecretKey::generate()), nodes: Default::default() };
            (0..3).for_each(|node| chain.configure(node, |_| {}));
            chain
        }

        fn configure(&mut self, node: u8, change: impl Fn(&mut Vec<config::Peer>)) {
            let peer = |other: u8| config::Peer {
                key: self.keys[usize::from(other)].public(),
                subnet: subnet(other),
                endpoint: Some(host(other)),
                is_redirected: false,
                needs_keepalive: false,
            };
            let mut peers = (0..3).filter(|other| *other != node).map(peer).collect();
            change(&mut peers);
            let config = Config { key: self.keys[usize::from(node)].clone(), subnet: subnet(node), vni: 7, peers };
            let (peers, wire) = &mut self.nodes[usize::from(node)];
            peers.configure(&config, wire);
            self.settle();
        }

        fn settle(&mut self) {
            while let Some(from) = (0..3_u8).find(|node| !self.nodes[usize::from(*node)].1.sent.is_empty()) {
                let (to, datagram) = self.nodes[usize::from(from)].1.sent.remove(0);
                let to = to.ip().octets()[3];
                let (peers, wire) = &mut self.nodes[usize::from(to)];
                if from.abs_diff(to) == 1 {
                    peers.receive(host(from), &datagram, wire);
                }
            }
        }

        /// Sends a frame with the source address of `claimed`, and returns the nodes that got it.
        fn carry(&mut self, from: usize, claimed: u8, to: u8) -> Vec<usize> {
            let frame = [&mac(subnet(to))[..], &mac(subnet(claimed)), PAYLOAD].concat();
            let (peers, wire) = &mut self.nodes[from];
            peers.send(&frame, wire);
            self.settle();
            (0..3).filter(|node| std::mem::take(&mut self.nodes[*node].1.delivered).contains(&frame)).collect()
        }
    }

    #[test]
    fn frames_arrive_only_with_the_senders_own_address() {
        let mut chain = Chain::new();
        assert_eq!(chain.carry(0, 0, 1), [1]);
        assert_eq!(chain.carry(0, 2, 1), [0; 0]);
    }

    #[test]
    fn one_end_can_choose_a_relay_for_both() {
        let mut chain = Chain::new();
        assert_eq!(chain.carry(0, 0, 2), [0; 0]);
        let relayed = Some(SocketAddrV4::new(TunnelAddress { via: 1, node: 2 }.ip(), PORT));
        chain.configure(0, |peers| (peers[1].endpoint, peers[1].is_redirected) = (relayed, true));
        assert_eq!(chain.carry(0, 0, 2), [2]);
        assert_eq!(chain.carry(2, 2, 0), [0]);
    }

    #[test]
    fn a_change_of_key_loses_no_frame_and_a_removed_peer_is_out() {
        let mut chain = Chain::new();
        for order in [[0, 1], [1, 0]] {
            chain.keys[0] = SecretKey::generate();
            for node in order {
                chain.configure(node, |_| {});
                assert_eq!((chain.carry(0, 0, 1), chain.carry(1, 1, 0)), (vec![1], vec![0]));
            }
        }
        chain.keys[0] = SecretKey::generate();
        chain.configure(1, |_| {});
        let (peers, wire) = &mut chain.nodes[1];
        (0..RETIRED_RUNS).for_each(|_| peers.run_timers(wire));
        assert_eq!(chain.carry(0, 0, 1), [0; 0], "the former key has expired");
        chain.configure(0, |_| {});
        assert_eq!(chain.carry(0, 0, 1), [1]);
        chain.configure(1, |peers| peers.retain(|peer| peer.subnet != subnet(0)));
        assert_eq!(chain.carry(0, 0, 1), [0; 0]);
    }
}
