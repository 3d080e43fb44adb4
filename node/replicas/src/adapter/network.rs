//! Implements this host's part of the overlay network between the mesh's containers.

use super::Host;
use container::overlay::{self, NETWORK};
use engine::Engine;
use host::error::HostError;
use host::traits;
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use network::host::reserve::ServiceSockets;
use network::host::{HostWatch, Networks, Overlay, Prober};
use network::overlay::{Backend, Carrier, Local, Peer, Services, Wanted, bridge_network};
use network::{Advice, Member, Network, Overlays, ServicePorts};
use scheduler::discovery::parts::Parts;
use scheduler::discovery::traffic::{Frame, PeerRoute, Traffic};
use scheduler::workload::LABEL_SERVICE;
use service::ServiceSpec;
use service::subnets::{check_range, range};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixListener;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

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
    /// The state that `overlay` has, unless applying it has failed.
    applied: Option<Traffic>,
    /// The parts whose names the resolvers have.
    named: Option<Parts>,
    /// The time of their files. If it differs, another program has changed them.
    named_at: Option<SystemTime>,
    /// The parts whose ports standalone containers may not publish, and the ports that are exempt.
    reserved: Option<(Parts, BTreeSet<container::HostPort>)>,
    sockets: ServiceSockets,
    watch: Option<HostWatch>,
    /// True if the mesh's tables must be written anew.
    is_damaged: bool,
    /// True if the table `inet shoal` was complete after the last deletion by another program.
    is_host_table_checked: bool,
    /// The reason why the last repair of links and routes failed.
    link_error: Option<String>,
    prober: Option<Prober>,
}

/// Returns true if IPv6 is enabled on this host.
fn has_ipv6() -> bool {
    let allows = |name: &str| {
        std::fs::read_to_string(format!("{IPV6}/{name}/disable_ipv6")).is_ok_and(|value| value.trim() == "0")
    };
    allows("all") && allows("default")
}

/// Combines `frame` and `parts`. IPv6 is included only if this host's containers have it.
fn wanted(local: &Local, frame: &Frame, parts: &Parts) -> Wanted {
    let Frame { tap, relayed, vni: _, peers, members, held, virtual_subnets: (subnet, subnet6), isolation } = frame;
    let six = local.subnet6.is_some();
    let parts = parts.iter().map(|(_, part)| part);
    let ports = parts.clone().flat_map(|part| &part.ports).filter(|own| !held.contains(&own.port)).map(|own| {
        let known = own.backends.iter().filter(|(address, _)| address.is_ipv4() || six);
        (own.port, known.map(|(address, port)| Backend { address: *address, port: *port }).collect())
    });
    let peers = peers.iter().map(|(subnet, way)| Peer {
        subnet: *subnet,
        subnet6: six.then_some(way.subnet6),
        carrier: carrier(way, *tap),
        mtu: way.mtu,
    });
    let addresses = parts.clone().flat_map(|part| &part.virtual_addresses);
    let mut isolation = isolation.clone();
    parts.clone().for_each(|part| isolation.add(&part.isolation));
    Wanted {
        local: local.clone(),
        peers: peers.collect(),
        members: members.clone(),
        ports: ports.collect(),
        standing: parts.clone().flat_map(|part| &part.standing).copied().collect(),
        published: parts.flat_map(|part| &part.published).copied().collect(),
        services: Services {
            subnets: std::iter::once(IpNet::V4(*subnet)).chain(six.then_some(IpNet::V6(*subnet6))).collect(),
            addresses: addresses.filter(|(address, _)| address.is_ipv4() || six).cloned().collect(),
        },
        isolation,
        relayed: relayed.clone(),
    }
}

/// Returns the ports that `parts` publish, apart from the `held` ones, each with its service.
fn service_ports(parts: &Parts, held: &BTreeSet<container::HostPort>) -> ServicePorts {
    let ports = parts.iter().flat_map(|(_, part)| &part.ports).filter(|own| !held.contains(&own.port));
    ports.map(|own| (own.port, own.service.clone())).collect()
}

impl NetworkState {
    /// Makes the kernel's routes and firewall match `traffic`.
    fn apply(
        &mut self,
        networks: &Networks,
        network: &Network,
        local: &Local,
        traffic: &Traffic,
    ) -> Result<(), network::Error> {
        let Traffic { frame, parts } = traffic;
        let before = self.applied.take().filter(|before| before.frame == *frame);
        let is_patched = before.map(|before| {
            let old = wanted(local, frame, &before.parts.without(parts));
            self.overlay.patch(old, wanted(local, frame, &parts.without(&before.parts)))
        });
        if is_patched.transpose()? != Some(true) {
            // Both enable IP forwarding, but only `prepare` first blocks forwarding between the
            // host's own interfaces. If it fails, `tend` reports the same error.
            let _ = networks.prepare(network);
            self.overlay.apply(&wanted(local, frame, parts))?;
        }
        self.applied = Some(traffic.clone());
        Ok(())
    }

    fn start_watch(&mut self, networks: &Networks) -> Result<(), network::Error> {
        if self.watch.is_none() {
            self.watch = networks.watch_as_node()?;
        }
        Ok(())
    }

    fn keep_filters(&mut self, networks: &Networks) -> Result<(), network::Error> {
        let Some(watch) = &mut self.watch else { return Ok(()) };
        if watch.saw_damage() {
            self.is_damaged = true;
            self.is_host_table_checked = false;
        }
        let restored = if self.is_damaged { self.overlay.restore() } else { Ok(()) };
        self.is_damaged = restored.is_err();
        if !self.is_host_table_checked {
            self.is_host_table_checked = networks.repair_filters(false)?;
        }
        restored
    }

    fn keep_links(&mut self, networks: &Networks) {
        // A new device needs the tables that guard it.
        let Some(watch) = self.watch.as_mut().filter(|_| !self.is_damaged) else { return };
        if !watch.links.take() {
            return;
        }
        let links = networks.repair_links();
        let routes = self.overlay.repair_routes();
        if let Ok(Some(fault)) = &routes {
            networks.record_repair(fault);
        }
        let repaired = routes.and(links);
        if !matches!(repaired, Ok(true)) {
            watch.links.request();
        }
        self.link_error = repaired.err().map(|error| error.to_string());
    }

    /// Returns the lasting failures of the probes, and starts them once the network is set up.
    fn probe(&mut self, engine: &Engine) -> Result<Vec<Advice>, network::Error> {
        let (Some(network), Some(Traffic { frame, .. })) = (&self.network, &self.applied) else {
            return Ok(Vec::new());
        };
        let own = engine.clone();
        let service_of = move |id: &str| own.load(id).ok()?.record.config.labels.get(LABEL_SERVICE).cloned();
        let prober =
            self.prober.take().map_or_else(|| Prober::start(engine.networks(), network.clone(), service_of), Ok)?;
        // A worker could report failures that do not exist.
        let members = frame.peers.iter().map(|(subnet, way)| vec![IpNet::V4(*subnet), IpNet::V6(way.subnet6)]);
        Ok(self.prober.insert(prober).update(members.filter(|own| frame.isolation.trusted.contains(&own[0])).collect()))
    }

    /// Keeps standalone containers and the host's programs off the ports of services.
    fn reserve(&mut self, networks: &Networks, Traffic { frame, parts }: &Traffic) -> Result<(), network::Error> {
        let is_current = self.reserved.take().is_some_and(|(before, held)| {
            let changed = |one: &Parts, other| service_ports(&one.without(other), &held);
            held == frame.held && changed(&before, parts) == changed(parts, &before)
        });
        if !is_current {
            let ports = service_ports(parts, &frame.held);
            self.sockets.set_ports(ports.keys().copied().collect());
            networks.set_service_ports(&ports)?;
        }
        self.reserved = Some((parts.clone(), frame.held.clone()));
        Ok(())
    }

    /// Gives the resolvers the names that have changed.
    fn name(&mut self, networks: &Networks, network: &Network, parts: &Parts) -> Result<(), network::Error> {
        let named = self.named.take().filter(|_| self.named_at == networks.names_changed_at(network));
        let is_complete = named.is_none();
        let before = named.unwrap_or_default();
        let differing = [before.without(parts), parts.without(&before)];
        let directory = |key| parts.get(key).map(|part| &part.directory);
        let keys = differing.iter().flat_map(Parts::iter).map(|(key, _)| key);
        let keys = keys.filter(|key| before.get(*key).map(|part| &part.directory) != directory(*key));
        let changed: BTreeMap<_, _> = keys.map(|key| (key, directory(key))).collect();
        if is_complete || !changed.is_empty() {
            networks.set_names(network, &changed, is_complete)?;
            self.named_at = networks.names_changed_at(network);
        }
        self.named = Some(parts.clone());
        Ok(())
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
    /// Starts the resolver if it has ended, and restores its files if another program changed them.
    fn keep_resolver(&self, network: &Network) -> Result<(), network::Error> {
        let networks = self.engine.networks();
        networks.keep(network)?;
        let mut state = self.network_state();
        let is_current = state.named.is_some() && state.named_at == networks.names_changed_at(network);
        let parts = state.applied.as_ref().filter(|_| !is_current).map(|applied| applied.parts.clone());
        parts.map_or(Ok(()), |parts| state.name(&networks, network, &parts))
    }

    /// Waits a moment if the engine does not know a network of the service yet.
    pub(super) fn wait_for_overlays(&self, spec: &ServiceSpec) {
        let is_known = |name: &String| self.engine.networks().overlays().get(name).is_some();
        let are_known = || spec.template.overlays.keys().all(is_known);
        base::poll::blocking_until(OVERLAYS_WITHIN, Duration::from_millis(50), are_known);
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
        let mut state = self.network_state();
        let Some(network) = state.network.clone() else { return Ok(()) };
        let local = Local {
            subnet: subnet_of(&network)?.0,
            subnet6: network.subnets.iter().find_map(|subnet| match subnet.subnet {
                IpNet::V6(net) => Some(net),
                IpNet::V4(_) => None,
            }),
            bridge: network.bridge.clone(),
            bridge_mac: network::plan::bridge_mac(&network.id),
            vni: traffic.frame.vni,
        };
        let networks = self.engine.networks();
        // A failure of one step does not keep the others from running.
        let watched = state.start_watch(&networks);
        let applied = state.apply(&networks, &network, &local, traffic);
        state.local = Some(local);
        let reserved = state.reserve(&networks, traffic);
        let named = state.name(&networks, &network, &traffic.parts);
        applied.and(reserved).and(named).and(watched).map_err(HostError::of)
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

    fn members(&self, only: Option<&BTreeSet<String>>) -> Result<Vec<Member>, HostError> {
        let Some(network) = self.network_state().network.clone() else { return Ok(Vec::new()) };
        let networks = self.engine.networks();
        let some =
            |ids: &BTreeSet<String>| ids.iter().filter_map(|id| networks.member(&network, id).transpose()).collect();
        only.map_or_else(|| networks.members(&network), some).map_err(HostError::of)
    }

    fn record_member(&self, member: &Member) -> Result<(), HostError> {
        self.engine.networks().enrol(&member.name, &member.attachment).map_err(HostError::of)
    }

    fn namespace(&self, container: &str) -> Result<PathBuf, HostError> {
        Ok(self.engine.find(container).map_err(HostError::of)?.netns())
    }

    fn extra_host(&self, container: &str, name: &str) -> Result<Option<IpAddr>, HostError> {
        let container = self.engine.find(container).map_err(HostError::of)?;
        Ok(self.engine.extra_host(&container, name))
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

    fn check_connections(&self, census: &mut traits::Census) -> Result<traits::TableHealth, HostError> {
        census.follow(&self.network_state().overlay);
        census.check().map_err(HostError::of)
    }

    fn tend(&self) -> Result<(), HostError> {
        let network = self.network_state().network.clone();
        let kept = network.map_or(Ok(()), |network| self.keep_resolver(&network).map_err(HostError::of));
        let mut state = self.network_state();
        state.overlay.maintain();
        state.sockets.follow_addresses();
        // On a full disk, the former copy stays until a later call succeeds.
        let _ = self.engine.networks().save_mesh_filters(&mut state.overlay);
        kept
    }

    fn keep_filters(&self) -> Result<(), HostError> {
        self.network_state().keep_filters(&self.engine.networks()).map_err(HostError::of)
    }

    fn keep_network(&self) -> Vec<Advice> {
        let networks = self.engine.networks();
        let mut state = self.network_state();
        state.keep_links(&networks);
        let probed = state.probe(&self.engine);
        let mut unlinked = state.prober.as_ref().map(Prober::unlinked).unwrap_or_default();
        let link_error = state.link_error.clone().or_else(|| probed.as_ref().err().map(ToString::to_string));
        let is_due = state.watch.as_mut().is_some_and(HostWatch::take_exceptions);
        // A firewall's program can take seconds, in which routes must follow the mesh.
        drop(state);
        self.tracker.take_unlinked_replicas(&mut unlinked);
        let firewall_error = if is_due { networks.keep_exceptions().err() } else { None };
        if let Some(watch) = self.network_state().watch.as_mut().filter(|_| firewall_error.is_some()) {
            watch.exceptions.request();
        }
        let remedy = "the node keeps trying; check the host: shoal system doctor";
        let errors = link_error.into_iter().chain(firewall_error.map(|error| error.to_string()));
        let errors = errors.map(|cause| Advice { cause, remedy: remedy.to_owned() });
        errors
            .chain(networks.recurring_repairs())
            .chain(networks.dhcpcd_conflict())
            .chain(probed.unwrap_or_default())
            .chain(unlinked.into_values())
            .collect()
    }

    fn has_containers(&self) -> bool {
        self.tracker.has_containers()
    }

    fn take_network_news(&self) -> bool {
        self.network_state().watch.as_mut().is_some_and(HostWatch::take_news)
    }

    fn filter_changes(&self) -> Option<OwnedFd> {
        self.network_state().watch.as_ref()?.as_fd().try_clone_to_owned().ok()
    }

    fn rest(&self) {
        // After a failure, the monitors use the copy that `tend` has saved.
        let _ = self.engine.networks().save_mesh_filters(&mut self.network_state().overlay);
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
        network_state.applied = None;
        network_state.prober = None;
        network_state.named = None;
        network_state.reserved = None;
        network_state.sockets = ServiceSockets::default();
        // Clear the list of host ports that standalone containers may not publish. Ignore errors,
        // because the list is disregarded once this process exits.
        let _ = self.engine.networks().set_service_ports(&ServicePorts::new());
        // The copy is disregarded too, once the overlay's device is gone.
        let _ = self.engine.networks().forget_mesh_filters();
        match network_state.local.take() {
            Some(local) => network_state.overlay.remove(&local).map_err(HostError::of),
            None => Ok(()),
        }
    }
}
