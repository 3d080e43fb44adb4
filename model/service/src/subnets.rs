//! The address plan of the overlay network: the subnets that a node may claim for its containers.

use container::overlay::{DEFAULT_RANGE, PREFIX6};
use ipnet::{Ipv4Net, Ipv6Net};
use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// Number of /24 subnets available to nodes. The overlay's /12 range contains 4096, but the last
/// 256 are reserved for the virtual IPs of services ([`virtual_range`]).
const SLOTS: u64 = 4096 - 256;
/// Number of pseudo-random subnets that a node tries when choosing its own. Unless the mesh has
/// thousands of nodes, at least one of them is almost certainly free.
const CANDIDATES: u64 = 32;

/// Returns the range of the mesh in which a node has `subnet`.
pub fn range(subnet: Ipv4Net) -> Ipv4Net {
    Ipv4Net::new_assert(subnet.network(), DEFAULT_RANGE.prefix_len()).trunc()
}

/// A range that a mesh cannot have.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{given} is not a /12 in 10.0.0.0/8, 100.64.0.0/10 or 172.16.0.0/12; an example is 10.64.0.0/12")]
pub struct RangeError {
    pub given: Ipv4Net,
}

/// Checks that a mesh can have this range.
pub fn check_range(given: Ipv4Net) -> Result<(), RangeError> {
    let shared = Ipv4Net::new_assert(Ipv4Addr::new(100, 64, 0, 0), 10);
    if given == range(given) && (given.network().is_private() || shared.contains(&given)) {
        return Ok(());
    }
    Err(RangeError { given })
}

/// Returns the last /16 of a mesh's range, which holds the services' virtual IPv4 addresses.
pub fn virtual_range(range: Ipv4Net) -> Ipv4Net {
    Ipv4Net::new_assert(range.broadcast(), 16).trunc()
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
pub fn candidates(range: Ipv4Net, me: &str, taken: &BTreeSet<Ipv4Net>) -> Vec<Ipv4Net> {
    let at = |number: u64| {
        let slot = crate::random::mix(me, &number.to_string()) % SLOTS;
        let first = u32::from(range.network()) + (u32::try_from(slot).unwrap_or(0) << 8);
        Ipv4Net::new(Ipv4Addr::from(first), 24).expect("24 is a prefix length")
    };
    (0..CANDIDATES).map(at).filter(|subnet| !taken.contains(subnet)).collect()
}

/// Returns the /48 that all IPv6 addresses of the mesh's containers come from.
pub fn mesh6(cluster: &str) -> Ipv6Net {
    let subnet = subnet6(cluster, Ipv4Net::new_assert(DEFAULT_RANGE.network(), 24));
    Ipv6Net::new_assert(subnet.network(), PREFIX6).trunc()
}

/// The IPv4 and the IPv6 range of a mesh.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ranges {
    pub v4: Ipv4Net,
    pub v6: Ipv6Net,
}

impl Ranges {
    /// Returns the ranges of the mesh with the id `cluster`.
    pub fn new(v4: Ipv4Net, cluster: &str) -> Self {
        Self { v4, v6: mesh6(cluster) }
    }

    /// Returns true if an address belongs to one of the ranges.
    pub fn contains(&self, address: &IpAddr) -> bool {
        match address {
            IpAddr::V4(address) => self.v4.contains(address),
            IpAddr::V6(address) => self.v6.contains(address),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn candidates_are_in_the_mesh_range_and_skip_taken_subnets() {
        let all = candidates(DEFAULT_RANGE, "node", &BTreeSet::new());
        assert!(all.iter().all(|subnet| range(*subnet) == DEFAULT_RANGE && subnet.prefix_len() == 24));
        assert!(
            all.iter().all(|subnet| !virtual_range(DEFAULT_RANGE).contains(subnet)),
            "services have their addresses there"
        );
        let left = candidates(DEFAULT_RANGE, "node", &BTreeSet::from([all[0]]));
        assert!(!left.contains(&all[0]) && left.contains(&all[1]));
    }

    #[test]
    fn a_range_is_a_private_block_of_the_default_size() {
        let is_valid = |text: &str| check_range(text.parse().unwrap()).is_ok();
        assert!(["10.64.0.0/12", "100.112.0.0/12", "172.16.0.0/12"].into_iter().all(is_valid));
        assert!(!["10.65.0.0/12", "10.64.0.0/16", "192.160.0.0/12", "0.0.0.0/0"].into_iter().any(is_valid));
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
