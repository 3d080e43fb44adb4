//! Selects the relays through which peers can reach this node.
//!
//! Relays from the configuration are always used. In addition, if this node cannot connect to a
//! live member, because of NAT or a broken link, it picks relays automatically. It chooses among
//! the members to which it has a direct connection, and prefers those that it has dialled.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use libp2p::core::ConnectedPoint;
use libp2p::core::transport::ListenerId;
use libp2p::multiaddr::Protocol;
use libp2p::{Multiaddr, PeerId};

use super::address;
use crate::id::NodeId;

/// Maximum number of automatically selected relays. With two, this node stays reachable if one
/// fails.
const FOUND_MAX: usize = 2;
/// Time for which automatic relays are kept after they were last needed.
const KEPT: Duration = Duration::from_secs(600);
/// Trial period of an automatically selected relay. After this time, the relay is replaced if no
/// peer has connected through a relay and some member is still unreachable.
const TRIED: Duration = Duration::from_secs(120);

/// A relay through which this node listens.
#[derive(Debug)]
pub(crate) struct Circuit {
    pub(crate) address: Multiaddr,
    pub(crate) listener: Option<ListenerId>,
    /// For an automatic relay, its node id and the time it was selected. `None` if configured.
    found: Option<(NodeId, Instant)>,
}

/// The relays in use and the connection data for selecting them.
#[derive(Debug, Default)]
pub(crate) struct Circuits {
    all: Vec<Circuit>,
    /// The last time automatic relays were needed; `None` while they are not in use.
    needed: Option<Instant>,
    /// `true` if some live member was unreachable at the last call of [`Self::need`].
    pub(crate) is_unreached: bool,
    /// Members to which this node has a direct connection, with its remote address.
    direct: BTreeMap<NodeId, SocketAddr>,
    /// Members that this node has dialled directly, which shows that others can dial them too.
    dialled: BTreeSet<NodeId>,
    /// Members whose connection to this node started through a relay. They stay in the set even if
    /// hole punching later made the connection direct.
    led: BTreeSet<NodeId>,
    /// Members that dialled this node directly, which shows that it is reachable.
    callers: BTreeSet<NodeId>,
    /// Members that were tried as relays without any peer connecting through them.
    useless: BTreeSet<NodeId>,
    /// The relayed addresses at which each peer was last dialled.
    attempts: BTreeMap<NodeId, Vec<String>>,
}

impl Circuits {
    /// Creates the set from the configured relay addresses.
    pub(crate) fn configured(addresses: Vec<Multiaddr>) -> Self {
        let all = addresses.into_iter().map(|address| Circuit { address, listener: None, found: None }).collect();
        Self { all, ..Self::default() }
    }

    /// Records a new connection.
    pub(crate) fn connected(&mut self, node: NodeId, end: &ConnectedPoint) {
        if end.is_relayed() {
            self.led.insert(node);
            return;
        }
        self.direct.extend(address::socket(end.get_remote_address()).map(|socket| (node, socket)));
        // If the peer first connected through a relay, this connection may be the result of NAT
        // hole punching. It then does not prove that either node can be dialled directly.
        if self.led.contains(&node) {
            return;
        }
        match end {
            ConnectedPoint::Dialer { .. } => self.dialled.insert(node),
            ConnectedPoint::Listener { .. } => self.callers.insert(node),
        };
    }

    /// Records a dial of `node`. Returns `true` if `addresses` name relays, and other ones than at
    /// the last dial.
    pub(crate) fn attempt(&mut self, node: NodeId, addresses: &[String]) -> bool {
        let is_relayed = |text: &&String| address::parse(text).is_ok_and(|at| address::is_circuit(&at));
        let relayed: Vec<String> = addresses.iter().filter(is_relayed).cloned().collect();
        let before = self.attempts.remove(&node).unwrap_or_default();
        let is_new = relayed.iter().any(|at| !before.contains(at));
        if !relayed.is_empty() {
            self.attempts.insert(node, relayed);
        }
        is_new
    }

    /// Records that a member's last connection closed.
    pub(crate) fn parted(&mut self, node: NodeId) {
        self.attempts.remove(&node);
        self.direct.remove(&node);
        self.dialled.remove(&node);
        self.led.remove(&node);
        self.callers.remove(&node);
        // Make the member a relay candidate again, because its network situation may have changed
        // by the time it reconnects.
        self.useless.remove(&node);
    }

    /// Handles the loss of a relay listener. A relay from the configuration is kept and retried
    /// later. An automatically selected relay is removed, so that a new one can be chosen.
    pub(crate) fn closed(&mut self, listener: ListenerId) {
        for circuit in self.all.iter_mut().filter(|circuit| circuit.listener == Some(listener)) {
            circuit.listener = None;
        }
        self.all.retain(|circuit| circuit.found.is_none() || circuit.listener.is_some());
    }

    /// Returns the relays that have no active listener.
    pub(crate) fn waiting(&mut self) -> impl Iterator<Item = &mut Circuit> {
        self.all.iter_mut().filter(|circuit| circuit.listener.is_none())
    }

    /// Decides whether the automatically selected relays are still needed, and returns the
    /// listeners to close. `unreached` is `true` if this node cannot connect to some live member.
    ///
    /// All such relays are closed after being unneeded for [`KEPT`]. If they are needed but no peer
    /// connects through them, one is closed so that another can be tried.
    pub(crate) fn need(&mut self, unreached: bool, now: Instant) -> Vec<ListenerId> {
        self.is_unreached = unreached;
        // Start using relays when some member is unreachable. Keep using them while a peer is
        // connected through a relay (`led`), or while no peer has dialled this node directly
        // (`callers`). Only an incoming direct connection proves that this node is reachable
        // without a relay. The absence of failed connections does not, because in a large mesh few
        // members ever try to dial this node.
        if unreached || (self.needed.is_some() && (!self.led.is_empty() || self.callers.is_empty())) {
            self.needed = Some(now);
        }
        if self.needed.is_none_or(|last| now.duration_since(last) < KEPT) {
            return if unreached && self.led.is_empty() { self.give_up_one(now) } else { Vec::new() };
        }
        self.needed = None;
        self.all.extract_if(.., |circuit| circuit.found.is_some()).filter_map(|circuit| circuit.listener).collect()
    }

    /// Closes the oldest automatically selected relay, so that another can be tried. Does nothing
    /// until every such relay has completed its trial period, [`TRIED`].
    fn give_up_one(&mut self, now: Instant) -> Vec<ListenerId> {
        let tried: Vec<(usize, NodeId, Instant)> = self
            .all
            .iter()
            .enumerate()
            .filter_map(|(place, circuit)| circuit.found.map(|(node, since)| (place, node, since)))
            .collect();
        if tried.len() < FOUND_MAX || tried.iter().any(|(.., since)| now.duration_since(*since) < TRIED) {
            return Vec::new();
        }
        let Some((place, node, _)) = tried.into_iter().min_by_key(|(.., since)| *since) else { return Vec::new() };
        self.useless.insert(node);
        self.all.remove(place).listener.into_iter().collect()
    }

    /// Selects one more member as a relay, if one is needed. The callback `relay` returns a
    /// member's libp2p peer id, or `None` if that member may not act as a relay.
    pub(crate) fn discover(
        &mut self,
        me: NodeId,
        own: &BTreeSet<Multiaddr>,
        now: Instant,
        relay: impl Fn(NodeId) -> Option<PeerId>,
    ) {
        let found = self.all.iter().filter(|circuit| circuit.found.is_some()).count();
        if self.needed.is_none() || found >= FOUND_MAX {
            return;
        }
        let own: Vec<IpAddr> = own.iter().filter_map(address::socket).map(|socket| socket.ip()).collect();
        let used =
            |node: &NodeId| self.all.iter().any(|circuit| circuit.found.is_some_and(|(found, _)| found == *node));
        let best = self
            .direct
            .iter()
            // A reservation uses the existing connection, so it does not matter who has dialled. A
            // member that was not dialled may be behind NAT, though, and is no use as a spare.
            .filter(|(node, _)| !used(node) && (self.is_unreached || self.dialled.contains(node)))
            .filter_map(|(node, socket)| Some((node, socket, relay(*node)?)))
            // Choose the relay by four criteria, in order. Prefer members that have not already
            // failed as relays, and then the dialled ones. Third, prefer members outside our
            // subnet, because those inside are probably behind the same NAT as this node. Last,
            // compare a hash of both node ids, so that different nodes pick different relays.
            .min_by_key(|(node, socket, _)| {
                (
                    self.useless.contains(node),
                    !self.dialled.contains(node),
                    own.iter().any(|ip| is_near(*ip, socket.ip())),
                    (node.0 ^ me.0).wrapping_mul(0x9e37_79b9_7f4a_7c15),
                )
            });
        if let Some((node, socket, peer)) = best {
            let address = address::from_socket(*socket).with(Protocol::P2p(peer)).with(Protocol::P2pCircuit);
            let found = Some((*node, now));
            self.all.push(Circuit { address, listener: None, found });
        }
    }
}

/// Returns `true` if both addresses are in the same /24 (IPv4) or /64 (IPv6).
fn is_near(a: IpAddr, b: IpAddr) -> bool {
    match (a, b) {
        (IpAddr::V4(a), IpAddr::V4(b)) => a.octets()[..3] == b.octets()[..3],
        (IpAddr::V6(a), IpAddr::V6(b)) => a.segments()[..4] == b.segments()[..4],
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn dialled(address: &str) -> ConnectedPoint {
        ConnectedPoint::Dialer {
            address: address.parse().unwrap(),
            role_override: libp2p::core::Endpoint::Dialer,
            port_use: libp2p::core::transport::PortUse::Reuse,
        }
    }

    fn called() -> ConnectedPoint {
        let address: Multiaddr = "/ip4/203.0.113.6/tcp/4700".parse().unwrap();
        ConnectedPoint::Listener { local_addr: address.clone(), send_back_addr: address }
    }

    #[test]
    fn any_direct_connection_leads_to_a_relay_while_a_member_is_unreachable() {
        let peer = PeerId::random();
        let relayed = dialled(&format!("/ip4/203.0.113.1/tcp/4700/p2p/{peer}/p2p-circuit"));
        let direct = dialled("/ip4/203.0.113.2/tcp/4700");
        for (ends, relays) in [(vec![called()], 1), (vec![relayed.clone(), direct], 1), (vec![relayed], 0)] {
            let mut circuits = Circuits::default();
            ends.iter().for_each(|end| circuits.connected(NodeId(2), end));
            let _ = circuits.need(true, Instant::now());
            circuits.discover(NodeId(1), &BTreeSet::new(), Instant::now(), |_| Some(peer));
            assert_eq!(circuits.waiting().count(), relays, "{ends:?}");
        }
    }

    #[test]
    fn only_the_first_dial_through_a_relay_is_new() {
        let addresses = ["/ip4/203.0.113.2/tcp/4700", "/ip4/203.0.113.1/tcp/4700/p2p-circuit"].map(str::to_owned);
        let mut circuits = Circuits::default();
        assert_eq!([1, 2, 2].map(|count| circuits.attempt(NodeId(2), &addresses[..count])), [false, true, false]);
        circuits.parted(NodeId(2));
        assert!(circuits.attempt(NodeId(2), &addresses));
    }

    #[test]
    fn ineffective_relays_are_replaced() {
        let peer = PeerId::random();
        let mut now = Instant::now();
        let mut circuits = Circuits::default();
        for node in 2..6 {
            circuits.connected(NodeId(node), &dialled(&format!("/ip4/203.0.113.{node}/tcp/4700")));
        }
        let mut tried = BTreeSet::new();
        for _ in 0..6 {
            let _ = circuits.need(true, now);
            circuits.discover(NodeId(1), &BTreeSet::new(), now, |_| Some(peer));
            tried.extend(circuits.all.iter().filter_map(|circuit| circuit.found).map(|(node, _)| node));
            now += TRIED;
        }
        assert_eq!(tried.len(), 4);
        assert_eq!(circuits.all.len(), FOUND_MAX);
    }

    #[test]
    fn automatic_relays_are_dropped_when_no_longer_needed() {
        let peer = PeerId::random();
        let began = Instant::now();
        let relayed = format!("/ip4/203.0.113.1/tcp/4700/p2p/{peer}/p2p-circuit/p2p/{peer}");
        let mut circuits = Circuits::configured(vec!["/ip4/198.51.100.9/tcp/1/p2p-circuit".parse().unwrap()]);
        circuits.connected(NodeId(3), &dialled("/ip4/203.0.113.1/tcp/4700"));
        let _ = circuits.need(true, began);
        circuits.discover(NodeId(1), &BTreeSet::new(), began, |_| Some(peer));
        let found = ListenerId::next();
        circuits.all[1].listener = Some(found);
        circuits.connected(NodeId(4), &dialled(&relayed));
        assert_eq!(circuits.need(false, began + 9 * KEPT), [], "a member is connected through a relay");
        circuits.parted(NodeId(4));
        assert_eq!(circuits.need(false, began + 9 * KEPT), [], "no peer has connected directly yet");
        circuits.connected(NodeId(6), &called());
        assert_eq!(circuits.need(false, began + 9 * KEPT + KEPT / 2), []);
        assert_eq!(circuits.need(false, began + 10 * KEPT), [found]);
        assert_eq!(circuits.all.len(), 1, "the configured relay stays");
    }

    #[test]
    fn an_unreachable_member_triggers_relay_selection_preferring_other_subnets() {
        let peer = PeerId::random();
        let own: BTreeSet<Multiaddr> = ["/ip4/192.168.2.2/tcp/4700".parse().unwrap()].into();
        let mut circuits = Circuits::configured(vec!["/ip4/198.51.100.9/tcp/1/p2p-circuit".parse().unwrap()]);
        circuits.connected(NodeId(2), &dialled("/ip4/192.168.2.3/tcp/4700"));
        circuits.connected(NodeId(3), &dialled("/ip4/203.0.113.1/tcp/4700"));
        circuits.connected(NodeId(4), &dialled(&format!("/ip4/203.0.113.1/tcp/4700/p2p/{peer}/p2p-circuit")));
        circuits.connected(NodeId(4), &dialled("/ip4/203.0.113.4/tcp/4700"));
        circuits.connected(NodeId(5), &dialled("/ip4/203.0.113.5/tcp/4700"));
        let mut discover = |unreached| {
            assert_eq!(circuits.need(unreached, Instant::now()), []);
            circuits.discover(NodeId(1), &own, Instant::now(), |node| (node != NodeId(5)).then_some(peer));
            circuits.all.iter().filter_map(|circuit| circuit.found).map(|(node, _)| node).collect::<Vec<_>>()
        };
        assert_eq!(discover(false), [], "nobody needs one");
        assert_eq!(discover(true), [NodeId(3)]);
        assert_eq!(
            discover(false),
            [NodeId(3), NodeId(2)],
            "a member in the same subnet is a fallback; a hole-punched one is not eligible"
        );
        assert_eq!(discover(true).len(), FOUND_MAX);
        assert_eq!(circuits.waiting().count(), 3);
        let lost = ListenerId::next();
        circuits.all[1].listener = Some(lost);
        circuits.closed(lost);
        assert_eq!(circuits.waiting().count(), 1, "only the configured relay stays");
    }
}
