//! Chooses the outer source and destination IP addresses for packets to each peer.
//!
//! The choice is based on the addresses that the peer announces, the remote address of the control
//! connection to it, ping results and the local routing table. A peer that this host has no route
//! to gets no [`Tunnel`].

use container::overlay::Slot;
use ipnet::Ipv4Net;
use scheduler::core::Cluster;
use service::subnets::{range, virtual_range};
use service::{Ms, Node, NodeId, NodeLiveness, OverlayFacts, Path};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use wireguard::PublicKey;

/// The MTU of Ethernet. The overlay sends no larger packets.
const ETHERNET_MTU: u32 = 1_500;
/// The most host addresses of a peer that are tried.
const ADDRESSES_MAX: usize = 16;
/// How long to wait for a peer to answer pings at one of its addresses before moving the VXLAN
/// tunnel to its next address. The wait grows by this amount with each move.
const TRY_MS: Ms = 5_000;
/// Maximum delay before switching from an unresponsive peer address to the next candidate.
const TRY_MS_MAX: Ms = 60_000;
/// The number of known routes that one review looks up again.
const ROUTES_CHECKED: usize = 8;

/// The information about a peer that is used to choose the way to it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Seen {
    pub(super) name: String,
    pub(super) subnet: Ipv4Net,
    /// The address that the peer announces as its VXLAN endpoint.
    pub(super) announced: Ipv4Addr,
    /// All IPv4 addresses of the peer's host.
    pub(super) addresses: Vec<Ipv4Addr>,
    /// True if the mesh's failure detector considers the peer alive.
    pub(super) is_alive: bool,
    /// The result of pinging the peer through the current [`Tunnel`].
    pub(super) path: Path,
    /// True if its host answers although its node process does not.
    pub(super) is_unattended: bool,
    pub(super) key: PublicKey,
    /// True if its packets need no encryption, because both nodes trust their LAN.
    pub(super) is_plain: bool,
    /// True if it is a worker, through which no traffic of other nodes is sent.
    pub(super) is_worker: bool,
    /// The nodes to which it has no direct path.
    pub(super) indirect: BTreeSet<Slot>,
}

/// The source and destination IP addresses in the outer header of VXLAN packets to one peer node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Tunnel {
    /// Destination: an address of the node's host.
    pub(super) remote: Ipv4Addr,
    /// Source: an address of this host.
    pub(super) local: Ipv4Addr,
    /// The address that the peer announced as its VXLAN endpoint when this tunnel was chosen. If
    /// the peer announces another one, the tunnel is chosen again.
    announced: Ipv4Addr,
    chosen_ms: Ms,
    tries: u32,
}

/// The tunnel addresses of all reachable nodes.
pub(super) type Tunnels = BTreeMap<NodeId, Tunnel>;

/// Validates the overlay settings that a node has announced. Its container subnet must be a /24
/// inside the mesh's range that has no virtual addresses of services, and its host address must be
/// a unicast address outside that range.
fn is_sound(claim: &OverlayFacts, range: Ipv4Net) -> bool {
    let whole =
        claim.subnet.prefix_len() == 24 && claim.subnet == claim.subnet.trunc() && range.contains(&claim.subnet);
    whole && !virtual_range(range).contains(&claim.subnet) && is_host(claim.underlay, range)
}

/// Returns true if `address` can be that of a host.
pub(super) fn is_host(address: Ipv4Addr, range: Ipv4Net) -> bool {
    let is_special = address.is_unspecified() || address.is_loopback() || address.octets()[0] >= 224;
    !is_special && !range.contains(&address)
}

/// Returns the peers that hold a subnet and a key. If several nodes claim a subnet or a key, the
/// oldest claim wins, and then the lowest node id. Workers come last. `may_be_plain` is true if
/// this node trusts its LAN.
pub(super) fn seen(cluster: &Cluster, me: &NodeId, own: OverlayFacts, may_be_plain: bool) -> BTreeMap<NodeId, Seen> {
    let site = cluster.nodes().find(|node| node.id == *me).map(|node| &node.facts.site);
    let others = cluster.nodes().filter(|node| node.id != *me && node.liveness != NodeLiveness::Left);
    holders(others, own, |node| may_be_plain && !cluster.is_worker(me) && Some(&node.facts.site) == site)
}

fn holders<'a>(
    nodes: impl Iterator<Item = &'a Node>,
    own: OverlayFacts,
    is_trusted: impl Fn(&Node) -> bool,
) -> BTreeMap<NodeId, Seen> {
    let range = range(own.subnet);
    let mut claims: Vec<_> =
        nodes.filter_map(|node| Some((node, node.facts.overlay.filter(|claim| is_sound(claim, range))?))).collect();
    claims.sort_by_key(|(node, claim)| (node.is_worker, claim.since_ms, &node.id));
    let mut subnets = BTreeSet::from([own.subnet]);
    let mut keys = BTreeSet::new();
    let peers = claims.into_iter().filter(|(_, claim)| subnets.insert(claim.subnet)).filter_map(|(node, claim)| {
        let tunnel = node.facts.tunnel.as_ref()?;
        let addresses = node.facts.host_addresses.iter().filter_map(dotted).filter(|address| is_host(*address, range));
        let seen = Seen {
            name: node.name().to_owned(),
            subnet: claim.subnet,
            announced: claim.underlay,
            addresses: addresses.take(ADDRESSES_MAX).collect(),
            is_alive: node.liveness == NodeLiveness::Alive,
            path: node.path,
            is_unattended: super::is_unattended(node),
            key: PublicKey::parse(&tunnel.key).filter(|key| keys.insert(key.0))?,
            is_plain: tunnel.is_lan_trusted && is_trusted(node),
            is_worker: node.is_worker,
            indirect: tunnel.indirect.clone(),
        };
        Some((node.id.clone(), seen))
    });
    peers.collect()
}

pub(super) fn dotted(address: &IpAddr) -> Option<Ipv4Addr> {
    if let IpAddr::V4(address) = address { Some(*address) } else { None }
}

/// Recomputes the tunnel addresses for all peers. `remotes` holds the remote IP address of the
/// control connection to each peer.
pub(super) fn review(
    tunnels: &Tunnels,
    seen: &BTreeMap<NodeId, Seen>,
    remotes: &BTreeMap<p2p::NodeId, IpAddr>,
    host_routes: &mut HostRoutes,
    now: Ms,
) -> Tunnels {
    let remote = |node: &NodeId| dotted(remotes.get(&node.parse::<p2p::NodeId>().ok()?)?);
    let chosen = seen.iter().filter_map(|(node, seen)| {
        let mut candidates: Vec<Ipv4Addr> =
            remote(node).filter(|at| is_host(*at, range(seen.subnet))).into_iter().collect();
        candidates.extend(Some(seen.announced).filter(|announced| !candidates.contains(announced)));
        if seen.path.trouble().is_some() {
            candidates.iter().chain(tunnels.get(node).map(|it| &it.remote)).for_each(|at| host_routes.forget(*at));
        }
        candidates.retain(|address| host_routes.get(*address).is_some());
        if seen.is_alive && (candidates.is_empty() || seen.path == Path::Silent) {
            let routes = routes();
            let near = seen.addresses.iter().filter(|near| link(&routes, **near).is_some_and(|(mask, _)| mask != 0));
            let others: Vec<Ipv4Addr> =
                near.filter(|near| !candidates.contains(near) && !is_local(**near)).copied().collect();
            candidates.extend(others);
        }
        let tunnel = choose(tunnels.get(node), seen, &candidates, now)?;
        let local = host_routes.get(tunnel.remote).map_or(tunnel.local, |route| route.source);
        Some((node.clone(), Tunnel { local, ..tunnel }))
    });
    chosen.collect()
}

/// Chooses a tunnel's destination from `candidates`, the peer's routable addresses in order of
/// preference.
///
/// The current tunnel is kept as long as it works. It is also kept if the peer is not alive or
/// there are no candidates, for example during a brief uplink outage.
fn choose(before: Option<&Tunnel>, seen: &Seen, candidates: &[Ipv4Addr], now: Ms) -> Option<Tunnel> {
    let tunnel =
        |remote, tries| Tunnel { remote, local: seen.announced, announced: seen.announced, chosen_ms: now, tries };
    let Some(before) = before.filter(|before| before.announced == seen.announced || candidates.is_empty()) else {
        return candidates.first().map(|first| tunnel(*first, 0));
    };
    let pause = (TRY_MS * u64::from(before.tries + 1)).min(TRY_MS_MAX);
    let is_due = seen.path == Path::Silent && seen.is_alive && now >= before.chosen_ms + pause;
    let place = candidates.iter().position(|address| *address == before.remote);
    let next = candidates.get(place.map_or(0, |place| (place + 1) % candidates.len()));
    match next.filter(|next| is_due && **next != before.remote) {
        Some(next) => Some(tunnel(*next, before.tries + 1)),
        None => Some(*before),
    }
}

/// The kernel's route to a peer's host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct HostRoute {
    /// This node's announced address if it is on the route's interface. Otherwise it is the
    /// kernel's choice, for example behind NAT, where the announced address is not a local one.
    source: Ipv4Addr,
    /// The largest packet that the kernel sends in one piece.
    mtu: u32,
}

impl HostRoute {
    /// Asks the kernel without sending a packet. Returns `None` without a route.
    fn look_up(announced: Ipv4Addr, remote: Ipv4Addr) -> Option<Self> {
        let (socket, usual) = connect(remote)?;
        let mtu = rustix::net::sockopt::ip_mtu(socket).unwrap_or(ETHERNET_MTU).min(ETHERNET_MTU);
        if usual == announced || announced.is_loopback() || !is_local(announced) {
            return Some(Self { source: usual, mtu });
        }
        let routes = routes();
        let link_to = |address| link(&routes, address).map(|(_, link)| link);
        Some(Self { source: if link_to(announced) == link_to(remote) { announced } else { usual }, mtu })
    }
}

/// A cache of the routes to the peers' hosts, so that a review opens few sockets in any mesh.
#[derive(Debug, Default)]
pub(super) struct HostRoutes {
    /// The address that this node announces.
    own: Option<Ipv4Addr>,
    /// Each route, and whether the last review has used it.
    known: BTreeMap<Ipv4Addr, (Option<HostRoute>, bool)>,
    /// The number of routes that were checked so far.
    checked: usize,
}

impl HostRoutes {
    /// Begins a review. Checks a few routes in turn, and forgets all if one has changed, because
    /// most routes share their interface.
    pub(super) fn begin(&mut self, own: Ipv4Addr) {
        self.known.retain(|_, (route, is_used)| std::mem::take(is_used) && route.is_some());
        let count = self.known.len();
        let mut due = self.known.iter().cycle().skip(self.checked % count.max(1)).take(count.min(ROUTES_CHECKED));
        if self.own.replace(own) != Some(own) || due.any(|(at, (route, _))| HostRoute::look_up(own, *at) != *route) {
            self.known.clear();
        }
        self.checked = self.checked.wrapping_add(ROUTES_CHECKED);
    }

    fn forget(&mut self, remote: Ipv4Addr) {
        self.known.remove(&remote);
    }

    fn get(&mut self, remote: Ipv4Addr) -> Option<HostRoute> {
        let own = self.own?;
        let (route, is_used) = self.known.entry(remote).or_insert_with(|| (HostRoute::look_up(own, remote), true));
        *is_used = true;
        *route
    }

    /// Returns the largest packet that the kernel sends to `remote` in one piece.
    pub(super) fn mtu(&mut self, remote: Ipv4Addr) -> u32 {
        self.get(remote).map_or(ETHERNET_MTU, |route| route.mtu)
    }
}

fn routes() -> String {
    std::fs::read_to_string("/proc/net/route").unwrap_or_default()
}

/// Returns the netmask and interface name of the most specific route to `address`. `routes` is the
/// text of `/proc/net/route`.
fn link(routes: &str, address: Ipv4Addr) -> Option<(u32, &str)> {
    let route = |line| {
        let words: Vec<&str> = str::split_whitespace(line).collect();
        let number = |at: usize| u32::from_str_radix(words.get(at)?, 16).ok().map(u32::from_be);
        let network = number(1)?;
        let mask = number(7)?;
        (u32::from(address) & mask == network).then_some((mask, *words.first()?))
    };
    // If several routes are equally specific, keep the first, because the kernel lists the
    // preferred route first.
    routes.lines().skip(1).filter_map(route).reduce(|best, next| if next.0 > best.0 { next } else { best })
}

/// Returns true if `address` is assigned to this host.
pub(super) fn is_local(address: Ipv4Addr) -> bool {
    UdpSocket::bind((address, 0)).is_ok()
}

/// Returns the source address that the kernel chooses for packets to `peer`, without sending any;
/// `None` without a route.
pub(super) fn toward(peer: Ipv4Addr) -> Option<Ipv4Addr> {
    connect(peer).map(|(_, source)| source)
}

fn connect(peer: Ipv4Addr) -> Option<(UdpSocket, Ipv4Addr)> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).ok()?;
    socket.connect((peer, 9)).ok()?;
    let source = dotted(&socket.local_addr().ok()?.ip())?;
    Some((socket, source))
}

#[cfg(test)]
mod tests {
    use super::*;

    const ANNOUNCED: Ipv4Addr = Ipv4Addr::new(10, 1, 0, 2);
    const TALKS: Ipv4Addr = Ipv4Addr::new(10, 2, 0, 2);

    fn seen(path: Path) -> Seen {
        let peer = node("a", "10.208.7.0/24", "10.1.0.2", 0);
        Seen { path, ..holders([&peer].into_iter(), own(), |_| false).remove("a").unwrap() }
    }

    fn node(id: &str, subnet: &str, underlay: &str, since_ms: Ms) -> Node {
        let mut node = Node { id: id.into(), ..Node::default() };
        node.facts.overlay =
            Some(OverlayFacts { subnet: subnet.parse().unwrap(), underlay: underlay.parse().unwrap(), since_ms });
        let key = format!("{:064x}", service::random::mix("key", id));
        node.facts.tunnel = Some(service::TunnelFacts { key, ..Default::default() });
        node
    }

    fn own() -> OverlayFacts {
        node("me", "10.208.1.0/24", "10.1.0.1", 0).facts.overlay.unwrap()
    }

    #[test]
    fn only_the_oldest_sound_claim_of_a_subnet_counts() {
        let subnets =
            ["0.0.0.0/0", "10.208.8.9/24", "10.208.0.0/16", "192.168.1.0/24", "10.208.1.0/24", "10.223.1.0/24"];
        let mut nodes = Vec::from(subnets.map(|subnet| node(subnet, subnet, "192.0.2.1", 0)));
        nodes.extend(["127.0.0.1", "224.0.0.1", "247.0.0.1", "10.208.9.1"].map(|at| node(at, "10.208.8.0/24", at, 0)));
        nodes.extend(
            [("a", 2), ("c", 1), ("b", 1)].map(|(id, since_ms)| node(id, "10.208.7.0/24", "192.0.2.1", since_ms)),
        );
        assert_eq!(Vec::from_iter(holders(nodes.iter(), own(), |_| false).into_keys()), ["b"]);
        nodes.push(Node { is_worker: true, ..node("w", "10.208.7.0/24", "192.0.2.1", 0) });
        assert_eq!(Vec::from_iter(holders(nodes.iter(), own(), |_| false).into_keys()), ["b"]);
    }

    #[test]
    fn a_peer_needs_a_key_and_is_plain_only_if_both_sides_allow_it() {
        let is_plain = |key: &str, is_lan_trusted, is_trusted_here| {
            let mut peer = node("a", "10.208.7.0/24", "192.0.2.1", 0);
            peer.facts.tunnel =
                Some(service::TunnelFacts { key: key.repeat(32), is_lan_trusted, ..Default::default() });
            holders([&peer].into_iter(), own(), |_| is_trusted_here).get("a").map(|seen| seen.is_plain)
        };
        let found = [
            is_plain("ab", true, true),
            is_plain("ab", true, false),
            is_plain("ab", false, true),
            is_plain("?", false, true),
        ];
        assert_eq!(found, [Some(true), Some(false), Some(false), None]);
        let mut keyless = node("a", "10.208.7.0/24", "192.0.2.1", 0);
        keyless.facts.tunnel = None;
        assert!(holders([&keyless].into_iter(), own(), |_| true).is_empty());
    }

    #[test]
    fn tunnel_prefers_the_mesh_connection_address_and_needs_a_route() {
        let tunnel = choose(None, &seen(Path::Unknown), &[TALKS, ANNOUNCED], 0).expect("a tunnel");
        assert_eq!(tunnel.remote, TALKS);
        assert_eq!(choose(None, &seen(Path::Unknown), &[], 0), None);
        // The tunnel is kept if the mesh connection closes or the local uplink is briefly down.
        assert_eq!(choose(Some(&tunnel), &seen(Path::Good), &[ANNOUNCED], 90_000), Some(tunnel));
        assert_eq!(choose(Some(&tunnel), &seen(Path::Silent), &[], 90_000), Some(tunnel));
        let away = Seen { is_alive: false, ..seen(Path::Silent) };
        assert_eq!(choose(Some(&tunnel), &away, &[ANNOUNCED], 90_000), Some(tunnel));
        // If the peer announces a new address, the tunnel switches to that address.
        let moved = Seen { announced: Ipv4Addr::new(10, 1, 0, 9), ..seen(Path::Good) };
        assert_eq!(choose(Some(&tunnel), &moved, &[moved.announced], 1).expect("a tunnel").remote, moved.announced);
    }

    #[test]
    fn next_address_is_tried_when_one_does_not_answer() {
        let all = [TALKS, ANNOUNCED];
        let first = choose(None, &seen(Path::Unknown), &all, 0).expect("a tunnel");
        assert_eq!(choose(Some(&first), &seen(Path::Silent), &all, 1_000), Some(first), "too early");
        let second = choose(Some(&first), &seen(Path::Silent), &all, 6_000).expect("a tunnel");
        assert_eq!(second.remote, ANNOUNCED);
        let third = choose(Some(&second), &seen(Path::Silent), &all, 6_000 + 2 * TRY_MS).expect("a tunnel");
        assert_eq!(third.remote, TALKS);
        assert_eq!(choose(Some(&first), &seen(Path::Silent), &[TALKS], 90_000), Some(first), "there is no other");
    }

    #[test]
    fn the_link_to_an_address_is_that_of_its_narrowest_route() {
        let number = |address: [u8; 4]| format!("{:08X}", u32::from_ne_bytes(address));
        let line =
            |link: &str, network, mask| format!("{link}\t{}\t0\t1\t0\t0\t0\t{}\n", number(network), number(mask));
        let routes = "Iface\tDestination\tGateway\tFlags\tRefCnt\tUse\tMetric\tMask\n".to_owned()
            + &line("eth0", [0, 0, 0, 0], [0, 0, 0, 0])
            + &line("eth1", [10, 2, 0, 0], [255, 255, 0, 0])
            + "torn\n";
        assert_eq!(link(&routes, TALKS), Some((0xffff_0000, "eth1")));
        assert_eq!(link(&routes, ANNOUNCED), Some((0, "eth0")));
        assert_eq!(link("", TALKS), None);
        assert!(is_local(Ipv4Addr::LOCALHOST) && !is_local(Ipv4Addr::new(192, 0, 2, 77)));
    }

    #[test]
    fn one_changed_route_among_many_renews_all_of_them() {
        let mut routes = HostRoutes::default();
        let all = Vec::from_iter((1..=40).map(|last| Ipv4Addr::new(127, 0, 0, last)));
        let mut review = |change: &dyn Fn(&mut HostRoutes)| {
            change(&mut routes);
            routes.begin(Ipv4Addr::LOCALHOST);
            all.iter().filter(|at| routes.mtu(**at) != ETHERNET_MTU).count()
        };
        assert_eq!(review(&|_| ()), 0);
        let outdate = |routes: &mut HostRoutes| {
            routes.known.values_mut().skip(30).for_each(|(route, _)| route.as_mut().unwrap().mtu = 1);
        };
        assert_eq!([review(&outdate), review(&|_| ()), review(&|_| ())], [10, 10, 0]);
    }

    #[test]
    fn a_stopped_worker_does_not_delay_new_keys() {
        let delays = |is_worker| {
            let peer = node("a", "10.208.7.0/24", "192.0.2.1", 0);
            crate::network::is_unattended(&Node {
                is_worker,
                liveness: NodeLiveness::Suspect,
                path: Path::Good,
                ..peer
            })
        };
        assert_eq!([false, true].map(delays), [true, false]);
    }
}
