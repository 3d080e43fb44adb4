//! Implements this host's part of the overlay network between the mesh's containers.

use super::Host;
use crate::error::HostError;
use crate::host::traits;
use container::overlay::directory::Directory;
use container::overlay::{self, NETWORK};
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use network::host::Overlay;
use network::overlay::{Backend, Carrier, Local, Peer, Services, Wanted, bridge_network};
use network::{Member, Network, Overlays, ServicePorts};
use scheduler::workload::{PeerRoute, Traffic};
use service::ServiceSpec;
use service::subnets::{check_range, range};
use std::os::unix::net::UnixListener;
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// The directory of IPv6 sysctls. It does not exist if the kernel lacks IPv6.
const IPV6: &str = "/proc/sys/net/ipv6/conf";
/// The time by which the row of a new network may lag behind that of a service on it.
const OVERLAYS_WITHIN: Duration = Duration::from_secs(5);

/// The overlay network state that this process has applied.
#[derive(Debug, Default)]
pub(super) struct NetworkState {
    pub(super) overlay: Overlay,
    pub(super) network: Option<Network>,
    local: Option<Local>,
    directory: Option<Directory>,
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

/// Returns a network's mesh subnet and creation time in ms, or an error if no node has
/// created it.
fn subnet_of(network: &Network) -> Result<(Ipv4Net, u64), HostError> {
    let is_of_mesh = |subnet: Ipv4Net| {
        let mut options = bridge_network(subnet, None).options.into_iter();
        check_range(range(subnet)).is_ok() && options.all(|(key, _)| network.options.contains_key(&key))
    };
    let subnet = network.subnets.iter().find_map(|subnet| match subnet.subnet {
        IpNet::V4(net) if is_of_mesh(net) => Some(net),
        _ => None,
    });
    let subnet = subnet.ok_or_else(|| HostError::ForeignNetwork { name: NETWORK.to_owned() })?;
    Ok((subnet, network.created / 1_000_000))
}

fn carrier(route: &PeerRoute, tap: Option<u32>) -> Carrier {
    match route.plain {
        Some((remote, local)) => Carrier::Plain { remote, local },
        None => tap.map_or(Carrier::Kernel, Carrier::Process),
    }
}

impl Host {
    /// Waits a moment if the engine does not know a network of the service yet.
    pub(super) fn wait_for_overlays(&self, spec: &ServiceSpec) {
        let deadline = Instant::now() + OVERLAYS_WITHIN;
        let is_missing = |name: &String| self.engine.networks().overlays().get(name).is_none();
        while spec.template.overlays.keys().any(is_missing) && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(50));
        }
    }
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
                    let request = bridge_network(*subnet, six.then_some(*subnet6));
                    networks.create(&request).map_err(|error| failed = HostError::of(error)).ok()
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
            subnet,
            subnet6: network.subnets.iter().find_map(|subnet| match subnet.subnet {
                IpNet::V6(net) => Some(net),
                IpNet::V4(_) => None,
            }),
            bridge: network.bridge.clone(),
            bridge_mac: network::plan::bridge_mac(&network.id),
            vni: traffic.vni,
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
                    carrier: carrier(way, traffic.tap),
                    mtu: way.mtu,
                })
                .collect(),
            members: traffic.members.clone(),
            ports: ports.collect(),
            standing: traffic.standing.clone(),
            published: traffic.published.clone(),
            services: services(traffic, six),
            isolation: traffic.isolation.clone(),
            relayed: traffic.relayed.clone(),
        };
        // Create the bridge network before applying the overlay. Both enable IP forwarding, but
        // only `prepare` first blocks forwarding between the host's own interfaces. Ignore an error
        // here, because `set_directory` below fails with the same error.
        let _ = self.engine.networks().prepare(network);
        // Do not return yet if applying the overlay fails, so that the reserved ports and DNS names
        // below are still updated.
        let applied = network_state.overlay.apply(&wanted).map_err(HostError::of);
        if network_state.holders.as_ref() != Some(&traffic.holders) {
            self.engine.networks().set_service_ports(&traffic.holders).map_err(HostError::of)?;
            network_state.holders = Some(traffic.holders.clone());
        }
        if network_state.directory.as_ref() != Some(&traffic.directory) {
            self.engine.networks().set_directory(network, &traffic.directory).map_err(HostError::of)?;
            network_state.directory = Some(traffic.directory.clone());
        }
        applied
    }

    fn set_overlays(&self, overlays: Option<&[overlay::Overlay]>) -> Result<(), HostError> {
        let Some(overlays) = overlays else { return self.engine.networks().set_overlays(None).map_err(HostError::of) };
        let Some(bridge) = self.network_state().network.clone() else { return Ok(()) };
        let (subnet, created_ms) = subnet_of(&bridge)?;
        let networks = [overlay::Overlay::mesh(&bridge.id, created_ms)].iter().chain(overlays).cloned().collect();
        let overlays = Overlays { range: range(subnet), networks, ..Overlays::default() };
        self.engine.networks().set_overlays(Some(&overlays)).map_err(HostError::of)
    }

    fn listen_for_joins(&self) -> Result<UnixListener, HostError> {
        self.engine.networks().listen_for_joins().map_err(HostError::of)
    }

    fn members(&self) -> Result<Vec<Member>, HostError> {
        let network = self.network_state().network.clone();
        network.map_or(Ok(Vec::new()), |network| self.engine.networks().members(&network).map_err(HostError::of))
    }

    fn record_member(&self, member: &Member) -> Result<(), HostError> {
        self.engine.networks().rename(&member.attachment, &member.name).map_err(HostError::of)
    }

    fn namespace(&self, container: &str) -> Result<PathBuf, HostError> {
        Ok(self.engine.find(container).map_err(HostError::of)?.netns())
    }

    fn tunnel(&self, config: Option<&wireguard::Config>) -> Result<wireguard::Status, HostError> {
        let mut tunnel = self.tunnel.lock().expect("the lock is not poisoned");
        let program = || self.engine.tunnel().map_err(std::io::Error::other);
        let applied = match config {
            Some(config) => tunnel.apply(config, program),
            None => tunnel.remove().map(|()| wireguard::Status::default()),
        };
        applied.map_err(HostError::of)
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
        network_state.directory = None;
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
