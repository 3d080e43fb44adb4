//! Chooses how the packets to each peer travel, and keeps WireGuard configured accordingly.
//!
//! A peer's packets are plain only if both operators trust the LAN. A tunnel that fails drops them.

use super::direct::{Answer, Probes};
use super::key::Key;
use super::link::{Link, Situation, VXLAN_BYTES, inside_wireguard, relay_of};
use super::tunnels::{HostRoutes, Seen, Tunnels};
use base::journal::{self, Subject};
use client::view::TunnelView;
use container::overlay::{PORT, Slot, TunnelAddress, slot};
use host::blocking;
use host::traits::Engine;
use ipnet::{IpNet, Ipv4Net};
use service::random::mix;
use service::{Ms, NodeId, Path, TunnelFacts};
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};
use std::sync::Arc;
use wireguard::{Config, Peer, PublicKey, Status};

/// The way to one peer's containers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Way {
    pub(super) subnet: Ipv4Net,
    /// The peer's host address and this host's, if this host has a route to it.
    pub(super) hosts: Option<(Ipv4Addr, Ipv4Addr)>,
    pub(super) view: TunnelView,
    /// A number that changes with the endpoint and with either key.
    pub(super) route: u64,
}

/// The result of a review.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Ways {
    /// The peers to which there is a way.
    pub(super) peers: BTreeMap<NodeId, Way>,
    pub(super) tap: Option<u32>,
    /// The peers between which this node can relay.
    pub(super) relayed: BTreeSet<Slot>,
}

/// This node's side of a review.
pub(super) struct Own<'a> {
    pub(super) engine: &'a Arc<dyn Engine>,
    pub(super) id: &'a NodeId,
    pub(super) subnet: Ipv4Net,
    pub(super) vni: u32,
    pub(super) lans: &'a BTreeSet<IpNet>,
    pub(super) now: Ms,
}

/// The state of the paths to all peers.
#[derive(Debug)]
pub(super) struct Carriers {
    key: Key,
    probes: Probes,
    /// The peers at the last review.
    pub(super) seen: BTreeMap<NodeId, Seen>,
    pub(super) tunnels: Tunnels,
    pub(super) host_routes: HostRoutes,
    links: BTreeMap<NodeId, Link>,
    /// Absent while there is no WireGuard device, and before the first review.
    status: Option<Status>,
    has_reviewed: bool,
    pub(super) ways: Arc<Ways>,
    /// The workers that have answered at their announced address in a LAN of this host.
    pub(super) lan_workers: BTreeMap<NodeId, IpAddr>,
    /// The reason why the tunnel does not work.
    pub(super) error: Option<String>,
}

impl Carriers {
    pub(super) fn new(key: Key, probes: Probes) -> Self {
        let (seen, tunnels, host_routes, links, ways, lan_workers, status, error) = Default::default();
        Self { key, probes, seen, tunnels, host_routes, links, status, has_reviewed: false, ways, lan_workers, error }
    }

    /// Replaces the key if that is due, and returns true if it did. It waits while a peer's
    /// containers run without their node process, because that peer would not learn the new key.
    pub(super) fn rotate(&mut self, rotation: &str, unix_ms: Ms) -> bool {
        !self.seen.values().any(|peer| peer.is_unattended) && self.key.rotate(rotation, unix_ms)
    }

    /// Returns true while a review should follow within a second.
    pub(super) fn is_searching(&self) -> bool {
        self.seen.values().any(|peer| peer.is_alive && peer.path.trouble().is_some())
    }

    /// Returns true if the last review has left no work: the tunnel runs if it is needed, and each
    /// live peer has a direct path with its full MTU.
    pub(super) fn is_calm(&self, has_tunnel: bool) -> bool {
        let is_calm = |(node, peer): (&NodeId, &Seen)| {
            !peer.is_alive
                || (self.ways.peers.get(node).is_some_and(|way| way.view.via.is_none())
                    && self.links.get(node).is_some_and(|link| link.larger_probe().is_none())
                    && (!peer.is_worker || self.lan_workers.contains_key(node)))
        };
        self.error.is_none() && (has_tunnel || self.status.is_none()) && self.seen.iter().all(is_calm)
    }

    /// Returns the facts that peers need.
    pub(super) fn facts(&self, is_lan_trusted: bool) -> TunnelFacts {
        let relayed = self.ways.peers.values().filter(|way| way.view.via.is_some());
        TunnelFacts { indirect: relayed.map(|way| slot(way.subnet)).collect(), ..self.key.facts(is_lan_trusted) }
    }

    fn endpoint(&self, peer: &Seen) -> Option<SocketAddrV4> {
        self.status.as_ref()?.endpoints.get(&slot(peer.subnet)).copied()
    }

    fn situation(&self, peer: &Seen, now: Ms, answers: &BTreeMap<[u8; 32], Answer>) -> Situation {
        let answer = answers.get(&peer.key.0).copied();
        Situation { now, is_alive: peer.is_alive, path: peer.path, endpoint: self.endpoint(peer), answer }
    }

    fn direct(&self, node: &NodeId) -> Option<SocketAddrV4> {
        self.tunnels.get(node).map(|tunnel| SocketAddrV4::new(tunnel.remote, PORT))
    }

    /// Returns the direct endpoint of a peer, and those through the members that reach both sides.
    fn options(&self, node: &NodeId, peer: &Seen) -> Vec<SocketAddrV4> {
        let to = slot(peer.subnet);
        let can_relay = |(id, relay): &(&NodeId, &Seen)| {
            let is_reached = relay.is_alive
                && !relay.is_worker
                && relay.path != Path::Silent
                && self.endpoint(relay).is_some_and(|at| relay_of(at).is_none());
            *id != node && is_reached && !relay.indirect.contains(&to) && !peer.indirect.contains(&slot(relay.subnet))
        };
        let mut relays: Vec<_> = self.seen.iter().filter(can_relay).collect();
        relays.sort_by_key(|(id, relay)| (relay.path != Path::Good, mix(id, node)));
        let through =
            |(_, relay): (_, &Seen)| SocketAddrV4::new(TunnelAddress { via: slot(relay.subnet), node: to }.ip(), PORT);
        self.direct(node).into_iter().chain(relays.into_iter().map(through)).collect()
    }

    /// Reviews the path to each peer in [`Self::seen`], and updates [`Self::ways`].
    pub(super) async fn review(&mut self, own: &Own<'_>) {
        let answers = self.probes.collect(&self.key.secret, self.seen.values().map(|peer| peer.key));
        let mut links = std::mem::take(&mut self.links);
        links.retain(|node, _| self.seen.contains_key(node));
        let peers = self.seen.iter().map(|(node, peer)| {
            let known = self.endpoint(peer);
            let link = links.entry(node.clone()).or_default();
            // The tunnel of an earlier process may know better than the first choice.
            let may_redirect =
                !peer.is_plain && self.status.is_some() && (known.is_some() || self.direct(node).is_none());
            let situation = self.situation(peer, own.now, &answers);
            let redirect = link.redirect(&situation, || self.options(node, peer)).filter(|_| may_redirect);
            let endpoint = redirect.or(known).or_else(|| self.direct(node));
            let is_on_lan = |at: SocketAddrV4| own.lans.iter().any(|lan| lan.contains(&IpAddr::V4(*at.ip())));
            let needs_keepalive = endpoint.is_some_and(|at| relay_of(at).is_none() && !is_on_lan(at));
            Peer { key: peer.key, subnet: peer.subnet, endpoint, is_redirected: redirect.is_some(), needs_keepalive }
        });
        let config = Config { key: self.key.secret.clone(), subnet: own.subnet, vni: own.vni, peers: peers.collect() };
        self.configure(own, config).await;
        let mut ways = Ways { tap: self.status.as_ref().and_then(|status| status.tap), ..Ways::default() };
        let mut routes = std::mem::take(&mut self.host_routes);
        let key = self.key.public();
        for (node, peer) in &self.seen {
            let situation = self.situation(peer, own.now, &answers);
            let link = links.entry(node.clone()).or_default();
            let way = self.way(node, peer, link, &situation, &mut routes, key);
            ways.peers.extend(way.map(|way| (node.clone(), way)));
            ways.relayed.extend(situation.endpoint.filter(|at| relay_of(*at).is_none()).map(|_| slot(peer.subnet)));
            self.probe(node, peer, link, &situation);
        }
        note_changes(&self.ways, &ways);
        (self.links, self.host_routes, self.ways) = (links, routes, Arc::new(ways));
        self.lan_workers = self.find_lan_workers(own.lans);
    }

    /// A matching subnet proves nothing: two sites can use the same one, and a worker can lie.
    fn find_lan_workers(&self, lans: &BTreeSet<IpNet>) -> BTreeMap<NodeId, IpAddr> {
        let mut found = BTreeMap::new();
        for (node, peer) in self.seen.iter().filter(|(_, peer)| peer.is_worker) {
            let address = IpAddr::V4(peer.announced);
            let is_known = self.lan_workers.get(node) == Some(&address);
            if lans.iter().any(|lan| lan.contains(&address))
                && (is_known || (peer.is_alive && self.probes.challenge(peer.key, peer.announced)))
            {
                found.insert(node.clone(), address);
            }
        }
        found
    }

    /// Applies the configuration. A node whose peers are all plain needs no device.
    async fn configure(&mut self, own: &Own<'_>, config: Config) {
        let config = self.seen.values().any(|peer| !peer.is_plain).then_some(config);
        let is_needed = config.is_some();
        if std::mem::replace(&mut self.has_reviewed, true) && !is_needed && self.status.is_none() {
            self.error = None;
            return;
        }
        let engine = Arc::clone(own.engine);
        match blocking(move || engine.tunnel(config.as_ref())).await {
            Ok(status) => (self.status, self.error) = (is_needed.then_some(status), None),
            Err(error) => {
                let text = format!("the encrypted tunnel does not work, so no packets leave for other nodes: {error}");
                if self.error.as_ref() != Some(&text) {
                    journal::fault("traffic", Subject::Node(own.id), &text);
                }
                self.error = Some(text);
            }
        }
    }

    fn way(
        &self,
        node: &NodeId,
        peer: &Seen,
        link: &mut Link,
        situation: &Situation,
        routes: &mut HostRoutes,
        own_key: PublicKey,
    ) -> Option<Way> {
        let hosts = self.tunnels.get(node).map(|tunnel| (tunnel.remote, tunnel.local));
        let endpoint = if peer.is_plain { self.direct(node) } else { situation.endpoint }?;
        let relay = relay_of(endpoint).and_then(|via| self.seen.values().find(|relay| slot(relay.subnet) == via));
        let outer = match relay.and_then(|relay| self.endpoint(relay)) {
            Some(first_hop) => inside_wireguard(routes.mtu(*first_hop.ip())),
            None => routes.mtu(*endpoint.ip()),
        };
        let known = if peer.is_plain { outer } else { inside_wireguard(outer) }.saturating_sub(VXLAN_BYTES);
        let view = TunnelView {
            is_encrypted: !peer.is_plain,
            via: relay.map(|relay| relay.name.clone()),
            mtu: link.mtu(situation, known),
        };
        let route =
            BuildHasherDefault::<DefaultHasher>::new().hash_one((endpoint, peer.is_plain, peer.key.0, own_key.0));
        Some(Way { subnet: peer.subnet, hosts, view, route })
    }

    /// Looks for a direct path or a larger MTU. The next review reads the answers.
    fn probe(&self, node: &NodeId, peer: &Seen, link: &Link, situation: &Situation) {
        let key = peer.key;
        if !peer.is_plain && situation.needs_direct_path() {
            let addresses = self.tunnels.get(node).map(|tunnel| tunnel.remote).into_iter().chain([peer.announced]);
            let addresses: BTreeSet<Ipv4Addr> = addresses.chain(peer.addresses.iter().copied()).collect();
            addresses.into_iter().for_each(|address| self.probes.send(key, SocketAddrV4::new(address, PORT), 0));
        } else if let Some((bytes, to)) = link.larger_probe().zip(situation.endpoint.or_else(|| self.direct(node))) {
            self.probes.send(key, to, bytes);
        }
    }
}

/// Writes a journal entry for each peer whose packets take another kind of way.
fn note_changes(before: &Ways, after: &Ways) {
    for (node, Way { view, .. }) in &after.peers {
        let known = before.peers.get(node).map(|way| &way.view);
        if known.map_or_else(|| view.via.is_some(), |known| known != view) {
            journal::note(
                "path",
                Subject::Node(node),
                &format!("packets to containers there are {view}, up to {} bytes", view.mtu),
            );
        }
    }
}
