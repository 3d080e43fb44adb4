//! Implements this host's part of the overlay network between the mesh's containers.

use super::Host;
use crate::error::HostError;
use crate::host::traits;
use container::overlay::NETWORK;
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use network::host::Overlay;
use network::overlay::{Backend, Local, Peer, Services, Wanted};
use network::{Network, ServicePorts};
use scheduler::discovery::names::Names;
use scheduler::workload::Traffic;
use std::net::Ipv4Addr;

/// The directory of IPv6 sysctls. It does not exist if the kernel lacks IPv6.
const IPV6: &str = "/proc/sys/net/ipv6/conf";
/// The UDP port of the VXLAN tunnels between nodes.
const VXLAN_PORT: u16 = 4790;
/// The assumed MTU of the underlying network (standard Ethernet).
const UNDERLAY_MTU: u32 = 1500;

/// The overlay network state that this process has applied.
#[derive(Debug, Default)]
pub(super) struct NetworkState {
    pub(super) overlay: Overlay,
    pub(super) network: Option<Network>,
    local: Option<Local>,
    names: Option<Names>,
    /// The ports published by services, as last passed to the engine. The engine does not let
    /// standalone containers on this host publish them.
    holders: Option<ServicePorts>,
    /// True if another program flushed the firewall rules of this host's container networks and
    /// they have not been restored yet.
    flushed: bool,
}

/// Returns true if IPv6 is enabled on this host.
fn has_ipv6() -> bool {
    let allows = |name: &str| {
        std::fs::read_to_string(format!("{IPV6}/{name}/disable_ipv6")).is_ok_and(|value| value.trim() == "0")
    };
    allows("all") && allows("default")
}

/// Returns the services' virtual IP addresses and subnets. IPv6 ones are included only if `six` is
/// true, meaning that this host has IPv6.
fn services(traffic: &Traffic, six: bool) -> Services {
    let (subnet, subnet6) = traffic.virtual_subnets;
    let known = traffic.virtual_addresses.iter().filter(|(address, _)| address.is_ipv4() || six);
    Services {
        subnets: std::iter::once(IpNet::V4(subnet)).chain(six.then_some(IpNet::V6(subnet6))).collect(),
        addresses: known.map(|(address, containers)| (*address, containers.clone())).collect(),
    }
}

/// Returns a network's mesh subnet and creation time in ms, or an error if it has no subnet in the
/// mesh's range.
fn subnet_of(network: &Network) -> Result<(Ipv4Net, u64), HostError> {
    let subnet = network.subnets.iter().find_map(|subnet| match subnet.subnet {
        IpNet::V4(net) if service::subnets::is_in_range(net.network()) => Some(net),
        _ => None,
    });
    let subnet = subnet.ok_or_else(|| HostError::ForeignNetwork { name: NETWORK.to_owned() })?;
    Ok((subnet, network.created / 1_000_000))
}

impl traits::Network for Host {
    fn claim(&self, candidates: &[(Ipv4Net, Ipv6Net)]) -> Result<Option<(Ipv4Net, u64)>, HostError> {
        let networks = self.engine.networks();
        let network = match networks.find(NETWORK) {
            Ok(network) => network,
            Err(network::Error::NotFound { .. }) => {
                let mut failed = HostError::NoSubnet;
                let six = has_ipv6();
                let made = candidates.iter().find_map(|(subnet, subnet6)| {
                    let local = Local {
                        underlay: Ipv4Addr::UNSPECIFIED,
                        subnet: *subnet,
                        subnet6: six.then_some(*subnet6),
                        bridge: String::new(),
                        vni: 0,
                        port: VXLAN_PORT,
                        mtu: UNDERLAY_MTU,
                    };
                    networks.create(&local.network(NETWORK)).map_err(|error| failed = HostError::of(error)).ok()
                });
                made.ok_or(failed)?
            }
            Err(error) => return Err(HostError::of(error)),
        };
        let found = subnet_of(&network)?;
        self.network_state().network = Some(network);
        Ok(Some(found))
    }

    fn route(&self, traffic: &Traffic) -> Result<(), HostError> {
        let mut guard = self.network_state();
        let network_state = &mut *guard;
        let Some(network) = &network_state.network else { return Ok(()) };
        let (subnet, _) = subnet_of(network)?;
        let local = Local {
            underlay: traffic.underlay,
            subnet,
            subnet6: network.subnets.iter().find_map(|subnet| match subnet.subnet {
                IpNet::V6(net) => Some(net),
                IpNet::V4(_) => None,
            }),
            bridge: network.bridge.clone(),
            vni: traffic.vni,
            port: VXLAN_PORT,
            mtu: UNDERLAY_MTU,
        };
        network_state.local = Some(local.clone());
        // Forward to IPv6 backends only if this host's container network has an IPv6 subnet.
        let six = local.subnet6.is_some();
        let ports = traffic.ports.iter().map(|(published, backends)| {
            let known = backends.iter().filter(|(address, _)| address.is_ipv4() || six);
            let each = known.map(|(address, port)| Backend { address: *address, port: *port, weight: 1 });
            (*published, each.collect())
        });
        let wanted = Wanted {
            local,
            peers: traffic
                .peers
                .iter()
                .map(|(subnet, way)| Peer {
                    subnet: *subnet,
                    subnet6: network_state.local.as_ref().and_then(|local| local.subnet6).map(|_| way.subnet6),
                    underlay: way.remote,
                    local: way.local,
                })
                .collect(),
            members: traffic.members.clone(),
            ports: ports.collect(),
            standing: traffic.standing.clone(),
            published: traffic.published.clone(),
            services: services(traffic, six),
        };
        // Create the bridge network before applying the overlay. Both enable IP forwarding, but
        // only `prepare` first blocks forwarding between the host's own interfaces. Ignore an error
        // here, because `set_names` below fails with the same error.
        let _ = self.engine.networks().prepare(network);
        // Do not return yet if applying the overlay fails, so that the reserved ports and DNS names
        // below are still updated.
        let applied = network_state.overlay.apply(&wanted).map_err(HostError::of);
        if network_state.holders.as_ref() != Some(&traffic.holders) {
            self.engine.networks().set_service_ports(&traffic.holders).map_err(HostError::of)?;
            network_state.holders = Some(traffic.holders.clone());
        }
        if network_state.names.as_ref() != Some(&traffic.names) {
            let Names { addresses, stacks, shared } = &traffic.names;
            self.engine.networks().set_names(network, addresses, stacks, shared).map_err(HostError::of)?;
            network_state.names = Some(traffic.names.clone());
        }
        applied
    }

    fn sweep(&self) -> Result<(), HostError> {
        let gone = self.network_state().overlay.take_gone();
        if gone.is_empty() {
            return Ok(());
        }
        // Terminate the TCP connections to containers that have disappeared. Scanning the conntrack
        // table can be slow, and a container's node may come back during the scan. So `is_gone`
        // checks the current state again for each connection.
        let is_gone = |container| gone.contains(&container) && !self.network_state().overlay.is_standing(container);
        network::host::end_connections(is_gone).map_err(HostError::of)
    }

    fn tend(&self) -> Result<(), HostError> {
        let network = self.network_state().network.clone();
        let kept = network.map_or(Ok(()), |network| self.engine.networks().keep(&network).map_err(HostError::of));
        let flushed = {
            let mut network_state = self.network_state();
            // If the overlay's nftables rules were flushed, assume that the rules of this host's
            // other container networks were flushed too and need restoring.
            network_state.flushed |= network_state.overlay.maintain().map_err(HostError::of)?;
            network_state.flushed
        };
        if flushed {
            self.engine.network_reload().map_err(HostError::of)?;
            self.network_state().flushed = false;
        }
        kept
    }

    fn rest(&self) {
        if let Some(network) = &self.network_state().network {
            // Let the network's DNS resolver exit once no container uses it. Ignore errors; at
            // worst, an idle resolver process keeps running.
            let _ = self.engine.networks().release(network);
        }
    }

    fn unroute(&self) -> Result<(), HostError> {
        let mut network_state = self.network_state();
        if network_state.network.is_none() {
            return Ok(());
        }
        self.engine.networks().remove(NETWORK).map_err(HostError::of)?;
        network_state.network = None;
        network_state.names = None;
        network_state.holders = None;
        // Clear the list of host ports that standalone containers may not publish. Ignore errors,
        // because the list is disregarded once this process exits.
        let _ = self.engine.networks().set_service_ports(&ServicePorts::new());
        match network_state.local.take() {
            Some(local) => network_state.overlay.remove(&local).map_err(HostError::of),
            None => Ok(()),
        }
    }
}
