//! Chooses the outer source and destination IP addresses for VXLAN packets to each peer.
//!
//! The choice is based on the addresses that the peer announces, the remote address of the control
//! connection to it, ping results and the local routing table. A peer that this host has no route
//! to gets no [`Tunnel`].

use scheduler::core::Core;
use service::{Ms, NodeId, NodeLiveness, Path};
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};

/// How long to wait for a peer to answer pings at one of its addresses before moving the VXLAN
/// tunnel to its next address. The wait grows by this amount with each move.
const TRY_MS: Ms = 5_000;
/// Maximum delay before switching from an unresponsive peer address to the next candidate.
const TRY_MS_MAX: Ms = 60_000;

/// The information about a peer that is used to choose the destination address of its VXLAN tunnel.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Seen {
    /// The address that the peer announces as its VXLAN endpoint.
    pub(super) announced: Ipv4Addr,
    /// All IPv4 addresses of the peer's host.
    pub(super) addresses: Vec<Ipv4Addr>,
    /// True if the mesh's failure detector considers the peer alive.
    pub(super) is_alive: bool,
    /// The result of pinging the peer through the current [`Tunnel`].
    pub(super) path: Path,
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

/// Returns the other nodes that have a subnet in the overlay.
pub(super) fn seen(core: &Core, me: &NodeId) -> BTreeMap<NodeId, Seen> {
    let others = core.nodes().filter(|node| node.id != *me && node.liveness != NodeLiveness::Left);
    let peers = others.filter_map(|node| {
        let announced = node.facts.overlay.as_ref()?.underlay;
        let is_alive = node.liveness == NodeLiveness::Alive;
        let addresses = node.facts.host_addresses.iter().filter_map(dotted).collect();
        Some((node.id.clone(), Seen { announced, addresses, is_alive, path: node.path }))
    });
    peers.collect()
}

fn dotted(address: &IpAddr) -> Option<Ipv4Addr> {
    match address {
        IpAddr::V4(address) if !address.is_loopback() && !service::subnets::is_in_range(*address) => Some(*address),
        _ => None,
    }
}

/// Returns true if the tunnels must be recomputed: some peer has no [`Tunnel`] yet, or has
/// announced a new address since its tunnel was chosen.
pub(super) fn is_stale(tunnels: &Tunnels, seen: &BTreeMap<NodeId, Seen>) -> bool {
    seen.iter().any(|(node, seen)| tunnels.get(node).is_none_or(|tunnel| tunnel.announced != seen.announced))
}

/// Recomputes the tunnel addresses for all peers. `remotes` holds the remote IP address of the
/// control connection to each peer. `own` is the address that this node announces.
pub(super) fn review(
    tunnels: &Tunnels,
    seen: &BTreeMap<NodeId, Seen>,
    remotes: &BTreeMap<p2p::NodeId, IpAddr>,
    own: Ipv4Addr,
    now: Ms,
) -> Tunnels {
    let remote = |node: &NodeId| dotted(remotes.get(&node.parse::<p2p::NodeId>().ok()?)?);
    let chosen = seen.iter().filter_map(|(node, seen)| {
        let mut candidates: Vec<Ipv4Addr> = remote(node).into_iter().collect();
        candidates.extend(Some(seen.announced).filter(|announced| !candidates.contains(announced)));
        candidates.retain(|address| toward(*address).is_some());
        if seen.is_alive && (candidates.is_empty() || seen.path == Path::Silent) {
            let routes = routes();
            let near = seen.addresses.iter().filter(|near| link(&routes, **near).is_some_and(|(mask, _)| mask != 0));
            let others: Vec<Ipv4Addr> =
                near.filter(|near| !candidates.contains(near) && !is_local(**near)).copied().collect();
            candidates.extend(others);
        }
        let tunnel = choose(tunnels.get(node), seen, &candidates, now)?;
        Some((node.clone(), Tunnel { local: source(own, tunnel.remote).unwrap_or(tunnel.local), ..tunnel }))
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

/// Returns the source address for packets to `remote`.
///
/// Uses this node's announced address if it is on the interface that leads to `remote`. Otherwise
/// uses the kernel's default choice, for example behind NAT, where the announced address is not a
/// local one.
fn source(announced: Ipv4Addr, remote: Ipv4Addr) -> Option<Ipv4Addr> {
    let usual = toward(remote)?;
    if usual == announced || announced.is_loopback() || !is_local(announced) {
        return Some(usual);
    }
    let routes = routes();
    let link_to = |address| link(&routes, address).map(|(_, link)| link);
    Some(if link_to(announced) == link_to(remote) { announced } else { usual })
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
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).ok()?;
    socket.connect((peer, 9)).ok()?;
    match socket.local_addr().ok()? {
        SocketAddr::V4(address) => Some(*address.ip()),
        SocketAddr::V6(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ANNOUNCED: Ipv4Addr = Ipv4Addr::new(10, 1, 0, 2);
    const TALKS: Ipv4Addr = Ipv4Addr::new(10, 2, 0, 2);

    fn seen(path: Path) -> Seen {
        Seen { announced: ANNOUNCED, addresses: Vec::new(), is_alive: true, path }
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
}
