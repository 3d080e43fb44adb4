//! The address plan of the overlay network: the subnets that a node may claim for its containers.

use container::overlay::{PREFIX6, RANGE};
use ipnet::{Ipv4Net, Ipv6Net};
use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// The range for services' virtual IPv4 addresses, within the mesh's 10.208.0.0/12. Nodes with an
/// older shoal release may have a container subnet in this range. Addresses in such a subnet are
/// not given to services.
pub const VIRTUAL_RANGE: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(10, 223, 0, 0), 16);
/// Number of /24 subnets available to nodes. The overlay's /12 range contains 4096, but the last
/// 256 are reserved for the virtual IPs of services ([`VIRTUAL_RANGE`]).
const SLOTS: u64 = 4096 - 256;
/// Number of pseudo-random subnets that a node tries when choosing its own. Unless the mesh has
/// thousands of nodes, at least one of them is almost certainly free.
const CANDIDATES: u64 = 32;

/// Returns true if an address belongs to the overlay network.
#[must_use]
pub fn is_in_range(address: Ipv4Addr) -> bool {
    RANGE.contains(&address)
}

/// Derives a node's IPv6 subnet from its IPv4 subnet, so that only IPv4 subnets have to be
/// allocated. The result is a unique local /64 (RFC 4193) that consists of `fd`, a 40-bit hash of
/// the mesh id, and the index of the IPv4 subnet.
#[must_use]
pub fn subnet6(cluster: &str, subnet: Ipv4Net) -> Ipv6Net {
    let mesh = crate::random::mix("ula", cluster) & 0xff_ffff_ffff;
    let slot = (u32::from(subnet.network()) >> 8) & 0xfff;
    let prefix = (0xfd << 56) | (mesh << 16) | u64::from(slot);
    Ipv6Net::new(Ipv6Addr::from(u128::from(prefix) << 64), 64).expect("64 is a prefix length of IPv6")
}

/// Returns the subnets that a node may claim, in order of preference, excluding those in `taken`.
pub fn candidates(me: &str, taken: &BTreeSet<Ipv4Net>) -> Vec<Ipv4Net> {
    let at = |number: u64| {
        let slot = crate::random::mix(me, &number.to_string()) % SLOTS;
        let first = u32::from(RANGE.network()) + (u32::try_from(slot).unwrap_or(0) << 8);
        Ipv4Net::new(Ipv4Addr::from(first), 24).expect("24 is a prefix length")
    };
    (0..CANDIDATES).map(at).filter(|subnet| !taken.contains(subnet)).collect()
}

/// Returns the /48 that all IPv6 addresses of the mesh's containers come from.
pub fn mesh6(cluster: &str) -> Ipv6Net {
    let subnet = subnet6(cluster, Ipv4Net::new_assert(RANGE.network(), 24));
    Ipv6Net::new_assert(subnet.network(), PREFIX6).trunc()
}

/// Returns true if an IPv4 or IPv6 address belongs to the overlay network. `mesh6` is the overlay's
/// IPv6 prefix.
pub fn is_in_mesh(address: &IpAddr, mesh6: Ipv6Net) -> bool {
    match address {
        IpAddr::V4(address) => is_in_range(*address),
        IpAddr::V6(address) => mesh6.contains(address),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn candidates_are_in_the_mesh_range_and_skip_taken_subnets() {
        let all = candidates("node", &BTreeSet::new());
        assert!(all.iter().all(|subnet| is_in_range(subnet.network()) && subnet.prefix_len() == 24));
        assert!(all.iter().all(|subnet| !VIRTUAL_RANGE.contains(subnet)), "services have their addresses there");
        let left = candidates("node", &BTreeSet::from([all[0]]));
        assert!(!left.contains(&all[0]) && left.contains(&all[1]));
    }

    #[test]
    fn the_subnets_of_ipv6_follow_from_those_of_ipv4() {
        let net = |text: &str| -> Ipv4Net { text.parse().unwrap() };
        let a = subnet6("mesh", net("10.208.1.0/24"));
        let b = subnet6("mesh", net("10.223.255.0/24"));
        assert!(a.network().is_unique_local() && a.network().octets()[0] == 0xfd, "{a}");
        assert_eq!(a.network().octets()[..6], b.network().octets()[..6], "one prefix for one mesh");
        assert_eq!((a.network().segments()[3], b.network().segments()[3]), (1, 0xfff));
        assert_ne!(subnet6("other", net("10.208.1.0/24")), a);
    }
}
