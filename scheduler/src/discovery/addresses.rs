//! Admits a local container to its networks, and chooses its addresses in their subnets.
//!
//! Nodes choose without asking each other. Each prefers its own share of a subnet, so two choose
//! the same address only when the subnet is nearly full.

use crate::discovery::topology::{Member, Topology};
use container::overlay::{Membership, Memberships, NETWORK, Subnet};
use service::{InstanceRow, NodeId};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use thiserror::Error;

/// The reason why a container may not join a network.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum Refusal {
    #[error("network {network} not found")]
    Unknown { network: String },
    // This begins with docker's wording.
    #[error("network {network} not manually attachable: only services can join a network that lacks --attachable")]
    NotAttachable { network: String },
    #[error("{address} is not a usable address of network {network}; a fixed address needs a network with --subnet")]
    Outside { network: String, address: IpAddr },
    #[error("address {address} of network {network} is in use by {holder}")]
    Taken { network: String, address: IpAddr, holder: String },
    #[error("network {network} has no free address in {subnet}; stop a container, or use a larger subnet")]
    Exhausted { network: String, subnet: ipnet::IpNet },
}

impl Topology<'_> {
    /// Returns the networks of `joiner` with all its addresses. `nodes` are all members.
    /// The topology must not contain the joiner.
    pub fn admit(&self, joiner: &Member, nodes: &BTreeSet<&NodeId>) -> Result<Memberships, Refusal> {
        let is_instance = |row: &&&InstanceRow| joiner.row.instance.as_ref() == Some(&row.id);
        let service = self.sources.instances.iter().find(is_instance).map(|row| row.service.as_str());
        let holders = self.holders(service);
        let has_ipv6 = joiner.row.addresses.iter().any(IpAddr::is_ipv6);
        let mut granted = joiner.row.networks.clone();
        for (name, own) in granted.iter_mut().filter(|(name, _)| *name != NETWORK) {
            let network = || name.clone();
            let overlay = self.sources.overlay(name).ok_or_else(|| Refusal::Unknown { network: network() })?;
            if !overlay.attachable && service.is_none() {
                return Err(Refusal::NotAttachable { network: network() });
            }
            for address in own.addresses() {
                if !self.sources.offers(name, address) {
                    return Err(Refusal::Outside { network: network(), address });
                }
                if let Some(holder) = holders.get(&address) {
                    // The refusal of a replica goes into its row, which its project reads.
                    let holder =
                        if joiner.row.instance.is_some() { "another container or service" } else { holder.as_str() };
                    return Err(Refusal::Taken { network: network(), address, holder: holder.to_owned() });
                }
            }
            for subnet in overlay.subnets.iter().filter(|subnet| subnet.gateway.is_ipv4() || has_ipv6) {
                if !own.addresses().any(|address| subnet.offers(address)) {
                    let free = self.free_address(subnet, &holders, nodes);
                    own.set(free.ok_or_else(|| Refusal::Exhausted { network: network(), subnet: subnet.subnet })?);
                }
            }
        }
        Ok(granted)
    }

    /// Returns the used addresses with their holders. The fixed address of `service` counts as
    /// free, because its former replica may not have been reported as gone yet.
    fn holders(&self, service: Option<&str>) -> BTreeMap<IpAddr, String> {
        let mut holders = BTreeMap::new();
        for container in &self.containers {
            let addresses = container.networks.values().flat_map(Membership::addresses);
            holders.extend(
                addresses
                    .map(|address| (address, format!("container {} on {}", container.name, container.node.name()))),
            );
        }
        for spec in self.sources.services.iter().map(|row| &row.spec) {
            let addresses = spec.fixed_addresses().chain(spec.virtual_addresses.iter().copied());
            holders.extend(addresses.map(|address| (address, format!("service {}", spec.name))));
        }
        let own = self.sources.services.iter().filter(|row| Some(row.spec.name.as_str()) == service);
        own.flat_map(|row| row.spec.fixed_addresses()).for_each(|address| drop(holders.remove(&address)));
        holders
    }

    /// Prefers this node's share, and then the addresses that no lost node may come back with.
    fn free_address(
        &self,
        subnet: &Subnet,
        holders: &BTreeMap<IpAddr, String>,
        nodes: &BTreeSet<&NodeId>,
    ) -> Option<IpAddr> {
        let networks = self.sources.members.iter().flat_map(|member| member.row.networks.values());
        let claimed: BTreeSet<IpAddr> = networks.flat_map(Membership::addresses).collect();
        let rank = nodes.iter().position(|node| *node == self.sources.me).unwrap_or(0);
        let share = subnet.addresses().skip(rank).step_by(nodes.len().max(1));
        let unclaimed = share.chain(subnet.addresses()).filter(|address| !claimed.contains(address));
        unclaimed.chain(subnet.addresses()).find(|address| !holders.contains_key(address))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::discovery::topology::tests::{World, ip, on};

    fn join(world: &mut World, networks: Memberships) -> Result<Vec<IpAddr>, Refusal> {
        world.container(&format!("c{}", world.members.len()), "a", "10.208.1.2", networks);
        let mut joiner = world.members.pop().unwrap();
        let nodes = ["a".into(), "b".into()];
        joiner.row.networks = world.view(|topology, _| topology.admit(&joiner, &nodes.iter().collect()))?;
        let addresses = joiner.row.networks.values().flat_map(Membership::addresses).collect();
        world.members.push(joiner);
        Ok(addresses)
    }

    #[test]
    fn a_node_uses_its_share_and_then_the_rest_of_a_subnet() {
        let mut world = World::default();
        world.network("back", "172.30.0.0/29");
        world.service("db", &["back"]).virtual_addresses.insert(ip("172.30.0.6"));
        for last in [2, 4, 3, 5] {
            assert_eq!(join(&mut world, on(&["back"])), Ok(vec![ip(&format!("172.30.0.{last}"))]));
        }
        assert!(matches!(join(&mut world, on(&["back"])), Err(Refusal::Exhausted { .. })));
        let at = |address: &str| {
            [("back".to_owned(), Membership { ip: address.parse().ok(), ..Membership::default() })].into()
        };
        assert!(
            matches!(join(&mut world, at("172.30.0.6")), Err(Refusal::Taken { holder, .. }) if holder == "service db")
        );
        assert!(matches!(join(&mut world, at("172.30.0.1")), Err(Refusal::Outside { .. })));
        world.overlays[0].attachable = false;
        assert!(matches!(join(&mut world, on(&["back"])), Err(Refusal::NotAttachable { .. })));
    }
}
