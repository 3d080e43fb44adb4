//! The definition of an overlay network.

use super::{NETWORK, TUNNEL_RANGE};
use ipnet::IpNet;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// Docker's driver option for encryption. It overrides the nodes' choice of plain traffic.
pub const ENCRYPTED_OPTION: &str = "encrypted";
/// The most addresses of a subnet that are ever tried, which is all of a /16.
const ADDRESSES_MAX: u128 = 1 << 16;

/// A network that spans all nodes. It is the row of the table `network`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(rename = "OverlayNetwork", extend("x-public" = true))]
pub struct Overlay {
    /// Format version, 1.
    pub v: u32,
    /// The id, which the node assigns.
    pub id: String,
    pub name: String,
    /// Creation time, in ms since 1970.
    pub created_ms: u64,
    pub labels: BTreeMap<String, String>,
    /// True if containers outside services may join.
    pub attachable: bool,
    /// True if the network gives its containers no way to the outside.
    pub internal: bool,
    /// True if DNS and Docker's API list the IPv6 addresses of services and tasks on this network.
    pub ipv6: bool,
    /// At most one subnet of each family. Without any, containers use their addresses in the
    /// mesh's range.
    pub subnets: Vec<Subnet>,
    /// The driver options as given.
    pub options: BTreeMap<String, String>,
}

/// One subnet of a network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "NetworkSubnet", extend("x-public" = true))]
pub struct Subnet {
    #[schemars(with = "String")]
    pub subnet: IpNet,
    /// The bridge's address, or the router's on a macvlan. An overlay only reserves it.
    pub gateway: IpAddr,
    /// The part of the subnet from which container addresses are allocated.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<String>")]
    pub range: Option<IpNet>,
    /// Named addresses that are never assigned to containers (`--aux-address`).
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub reserved: BTreeMap<String, IpAddr>,
}

/// The reason why a network cannot have a subnet.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SubnetError {
    #[error("{subnet} is not a network address: use {}", subnet.trunc())]
    HostBits { subnet: IpNet },
    #[error("subnet {subnet} is too small for a gateway and a container")]
    TooSmall { subnet: IpNet },
    #[error("{part} is outside {subnet}")]
    Outside { part: IpNet, subnet: IpNet },
    #[error("subnet {subnet} overlaps the reserved block {block}")]
    Reserved { subnet: IpNet, block: IpNet },
    #[error("subnet {subnet} is the second of its IP version; an overlay has one of each")]
    Second { subnet: IpNet },
}

/// Returns true if the two subnets overlap.
pub fn overlap(a: &IpNet, b: &IpNet) -> bool {
    a.contains(b) || b.contains(a)
}

impl Subnet {
    /// Creates a subnet whose first host address is the gateway.
    pub fn new(subnet: IpNet) -> Self {
        let gateway = at(subnet, number(subnet.network()).saturating_add(1));
        Self { subnet, gateway, range: None, reserved: BTreeMap::new() }
    }

    /// Returns true if a container may have `address`.
    pub fn offers(&self, address: IpAddr) -> bool {
        let Self { subnet, gateway, range: _, reserved } = self;
        let is_edge = address == subnet.network() || (address.is_ipv4() && address == subnet.broadcast());
        subnet.contains(&address) && !is_edge && address != *gateway && reserved.values().all(|own| *own != address)
    }

    /// Returns up to 65,536 of the addresses that can be allocated, in ascending order.
    pub fn addresses(&self) -> impl DoubleEndedIterator<Item = IpAddr> + Clone {
        let range = self.range.unwrap_or(self.subnet);
        let low = number(range.network());
        let high = number(range.broadcast()).min(low.saturating_add(ADDRESSES_MAX - 1));
        (low..=high).map(move |number| at(range, number)).filter(|address| self.offers(*address))
    }

    /// Returns the reason why the subnet is malformed, if it is.
    pub fn check(&self) -> Result<(), SubnetError> {
        let Self { subnet, gateway, range, reserved } = self;
        if *subnet != subnet.trunc() {
            return Err(SubnetError::HostBits { subnet: *subnet });
        }
        if subnet.max_prefix_len() - subnet.prefix_len() < 2 {
            return Err(SubnetError::TooSmall { subnet: *subnet });
        }
        let mut parts = reserved.values().chain([gateway]).map(|address| IpNet::from(*address)).chain(*range);
        parts
            .find(|part| !subnet.contains(part))
            .map_or(Ok(()), |part| Err(SubnetError::Outside { part, subnet: *subnet }))
    }
}

fn number(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => u32::from(address).into(),
        IpAddr::V6(address) => address.into(),
    }
}

/// Returns the address with this number in the family of `subnet`.
fn at(subnet: IpNet, number: u128) -> IpAddr {
    match subnet {
        IpNet::V4(_) => Ipv4Addr::from(u32::try_from(number).unwrap_or(u32::MAX)).into(),
        IpNet::V6(_) => Ipv6Addr::from(number).into(),
    }
}

impl Overlay {
    /// Returns the network [`NETWORK`], which always exists. Its IPv6 addresses are not listed,
    /// because clients such as Prometheus take each address for a separate target.
    pub fn mesh(id: &str, created_ms: u64) -> Self {
        Self { v: 1, id: id.to_owned(), name: NETWORK.to_owned(), created_ms, attachable: true, ..Self::default() }
    }

    /// Returns true if the network's options demand encryption between all nodes.
    pub fn demands_encryption(&self) -> bool {
        self.options.get(ENCRYPTED_OPTION).is_some_and(|value| value != "false")
    }

    /// Returns the network's own subnet that contains `address`.
    pub fn subnet_of(&self, address: IpAddr) -> Option<&Subnet> {
        self.subnets.iter().find(|own| own.subnet.contains(&address))
    }

    /// Returns a warning for each driver option that has no effect.
    pub fn warnings(&self) -> impl Iterator<Item = String> {
        let ignored = self.options.keys().filter(|key| *key != ENCRYPTED_OPTION);
        ignored.map(|key| format!("the option {key} of network {} has no effect", self.name))
    }

    /// Returns the reason why the subnets are unusable in any mesh, if they are.
    pub fn check_subnets(&self) -> Result<(), SubnetError> {
        let special = ["0.0.0.0/8", "127.0.0.0/8", "169.254.0.0/16", "224.0.0.0/3", "::/8", "fe80::/10", "ff00::/8"];
        let special = || special.iter().filter_map(|text| text.parse().ok()).chain([TUNNEL_RANGE.into()]);
        for (index, own) in self.subnets.iter().enumerate() {
            own.check()?;
            let subnet = own.subnet;
            if let Some(block) = special().find(|block| overlap(block, &subnet)) {
                return Err(SubnetError::Reserved { subnet, block });
            }
            if self.subnets[..index].iter().any(|other| other.gateway.is_ipv4() == own.gateway.is_ipv4()) {
                return Err(SubnetError::Second { subnet });
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn subnet(text: &str) -> Subnet {
        Subnet::new(text.parse().unwrap())
    }

    #[test]
    fn addresses_skip_the_edges_the_gateway_and_reservations() {
        let mut small = subnet("10.1.0.0/29");
        small.reserved.insert("router".to_owned(), [10, 1, 0, 4].into());
        assert_eq!(small.addresses().collect::<Vec<_>>(), [2, 3, 5, 6].map(|last| IpAddr::from([10, 1, 0, last])));
        assert_eq!(subnet("fd00::/48").addresses().next_back(), "fd00::ffff".parse().ok());
    }

    #[test]
    fn unusable_subnets_are_refused() {
        let check = |texts: &[&str]| {
            Overlay { subnets: texts.iter().map(|text| subnet(text)).collect(), ..Overlay::default() }.check_subnets()
        };
        assert_eq!(check(&["10.1.0.0/24", "fd00::/64"]), Ok(()));
        for bad in [&["10.1.0.1/24"][..], &["10.1.0.0/31"], &["0.0.0.0/0"], &["247.1.0.0/16"], &["::/0"]] {
            assert!(check(bad).is_err(), "{bad:?}");
        }
        assert!(check(&["10.1.0.0/24", "10.2.0.0/24"]).is_err());
    }
}
