//! Maintains this node's container networking: its subnet, routes to other nodes, published ports
//! and DNS names.
//!
//! This module derives the desired configuration from the scheduler's state, and calls
//! [`Network::route`](crate::host::traits::Network::route) when the configuration changes. The
//! kernel keeps the configuration after the node process exits, so traffic keeps flowing.

use super::paths::{self, Targets};
use super::tunnels::{self, Tunnels, is_local, toward};
use crate::cluster::facts;
use crate::health::brief;
use crate::host::listening::{self, Held};
use crate::host::traits::Engine;
use crate::journal::{self, Subject};
use crate::routes::edge::Edge;
use crate::{Clock, Handle, Options, blocking};
use container::{HostPort, Protocol};
use ipnet::Ipv4Net;
use p2p::Mesh;
use p2p::table::Table;
use scheduler::condition::report::Symptom;
use scheduler::core::Core;
use scheduler::discovery::endpoint::{self, Endpoint};
use scheduler::discovery::{names, table};
use scheduler::workload::{Inventory, PeerRoute, Traffic};
use service::subnets::{VIRTUAL_RANGE, candidates, is_in_mesh, is_in_range, mesh6, subnet6};
use service::{
    InstanceRow, Node, NodeFacts, NodeId, NodeLiveness, OverlayFacts, Port, PortMode, ServiceRow, image_key,
    short_digest,
};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, watch};

/// Debounce delay, so that a burst of scheduler events causes only one update of the kernel's
/// network configuration.
const SETTLE: Duration = Duration::from_millis(10);
/// Interval for polling the host's state and rechecking the network configuration, even if no
/// change was signalled.
const POLL_EVERY: Duration = Duration::from_secs(2);

/// Validates the overlay settings that a node has announced. Its container subnet must be a /24
/// inside the overlay's range, and its host address must be a unicast address outside that range.
fn is_sound(claim: &OverlayFacts) -> bool {
    let OverlayFacts { subnet, underlay, .. } = claim;
    let whole = subnet.prefix_len() == 24 && subnet.addr() == subnet.network() && is_in_range(subnet.network());
    let one = !underlay.is_unspecified() && !underlay.is_multicast() && !underlay.is_broadcast();
    whole && one && !underlay.is_loopback() && !is_in_range(*underlay)
}

/// Maps each container subnet to the node that owns it. If several nodes claim a subnet, the oldest
/// claim wins, and then the lowest node id.
fn holders<'a>(
    claims: impl Iterator<Item = (&'a NodeId, &'a OverlayFacts)>,
) -> BTreeMap<Ipv4Net, (&'a NodeId, &'a OverlayFacts)> {
    let mut holders: BTreeMap<Ipv4Net, (&NodeId, &OverlayFacts)> = BTreeMap::new();
    for (node, claim) in claims {
        let place = holders.entry(claim.subnet).or_insert((node, claim));
        if (claim.since_ms, node) < (place.1.since_ms, place.0) {
            *place = (node, claim);
        }
    }
    holders
}

/// Computes this host's desired routes, published ports and DNS names from the scheduler's state.
/// Nodes that this host has no route to are left out, together with their containers.
fn wanted(core: &Core, me: &NodeId, own: &OverlayFacts, cluster: &str, tunnels: &Tunnels) -> Traffic {
    let vni = u32::try_from(service::random::mix("vni", cluster) & 0xff_fffe).unwrap_or(0) | 1;
    let is_reached = |node: &&Node| node.id == *me || node.facts.overlay.is_none() || tunnels.contains_key(&node.id);
    let nodes: BTreeMap<NodeId, &Node> = core.nodes().filter(is_reached).map(|node| (node.id.clone(), node)).collect();
    let routes = table::build(core.services().map(|(row, _)| row), core.instances(), &nodes);
    let others = nodes.values().filter(|node| node.id != *me && node.liveness != NodeLiveness::Left);
    let others = others.filter(|node| !core.is_reader(&node.id));
    let claims =
        others.filter_map(|node| Some((&node.id, node.facts.overlay.as_ref().filter(|claim| is_sound(claim))?)));
    let mut held = holders(claims.chain(std::iter::once((me, own))));
    held.retain(|_, (node, _)| *node != me);
    let reached = held.iter().filter_map(|(subnet, (node, _))| Some((*subnet, tunnels.get(*node)?)));
    let peers: BTreeMap<Ipv4Net, PeerRoute> = reached
        .map(|(subnet, peer_route)| {
            (
                subnet,
                PeerRoute { subnet6: subnet6(cluster, subnet), remote: peer_route.remote, local: peer_route.local },
            )
        })
        .collect();
    let mut members =
        members(held.iter().map(|(subnet, (node, claim))| (*subnet, claim.underlay, &nodes[*node].facts)));
    members.extend(peers.iter().map(|(subnet, peer_route)| (IpAddr::V4(peer_route.remote), *subnet)));
    let mesh6 = mesh6(cluster);
    let reachable = |address: &IpAddr| is_in_mesh(address, mesh6);
    let ports = routes
        .ingress
        .iter()
        .map(|(key, ingress)| {
            let backends = ingress.backends.iter().flat_map(|backend| &backend.addresses);
            (*key, backends.filter(|address| reachable(address)).map(|address| (*address, ingress.target)).collect())
        })
        .collect();
    let holders = routes.ingress.iter().map(|(key, ingress)| (*key, ingress.service.clone())).collect();
    let standing = table::standing(core.instances(), &nodes).chain(routes.addresses()).collect();
    let published = published(core.services().map(|(row, _)| row), core.instances(), me);
    let endpoints = endpoints(core, &routes, cluster);
    let names = names::all(&routes, &endpoints, core.services().map(|(row, _)| &row.spec));
    let virtual_subnets = (VIRTUAL_RANGE, endpoint::network6(mesh6));
    let virtual_addresses = endpoints.into_values().flatten().collect();
    Traffic {
        underlay: own.underlay,
        vni,
        peers,
        members,
        ports,
        holders,
        standing,
        published,
        virtual_subnets,
        virtual_addresses,
        names,
    }
}

/// Returns the subnets that nodes claim for their containers.
pub(crate) fn subnets(core: &Core) -> BTreeSet<Ipv4Net> {
    core.nodes().filter_map(|node| Some(node.facts.overlay.as_ref()?.subnet)).collect()
}

/// Returns the virtual IP addresses of each service, with the container addresses that they forward
/// to.
pub(crate) fn endpoints(core: &Core, routes: &table::RouteTable, cluster: &str) -> BTreeMap<String, Endpoint> {
    let mesh6 = mesh6(cluster);
    let rows = core.services().map(|(row, _)| row);
    endpoint::all(rows, routes, &subnets(core), mesh6, |address| is_in_mesh(address, mesh6))
}

/// Maps each IP address of another node's host to that node's container subnet. If several hosts
/// have the same address (on a VM bridge, for example), it maps to the node that announces it as
/// its VXLAN endpoint.
fn members<'a>(nodes: impl Iterator<Item = (Ipv4Net, Ipv4Addr, &'a NodeFacts)> + Clone) -> BTreeMap<IpAddr, Ipv4Net> {
    let is_one_hosts = |address: &IpAddr| match address {
        IpAddr::V4(address) => !is_in_range(*address) && !address.is_broadcast(),
        IpAddr::V6(_) => true,
    };
    let is_sound = |address: &IpAddr| {
        is_one_hosts(address) && !address.is_unspecified() && !address.is_multicast() && !address.is_loopback()
    };
    let others = nodes.clone().flat_map(|(subnet, _, facts)| {
        let sound = facts.host_addresses.iter().copied().filter(is_sound).take(ADDRESSES_MAX);
        sound.map(move |address| (address, subnet))
    });
    others.chain(nodes.map(|(subnet, underlay, _)| (underlay.into(), subnet))).collect()
}

/// Returns the container addresses and ports on `node` that may receive traffic from published
/// ports. Instances that are stopping are included, because other nodes may briefly keep routing
/// connections to them.
fn published<'a>(
    services: impl Iterator<Item = &'a ServiceRow>,
    instances: impl Iterator<Item = &'a InstanceRow>,
    node: &str,
) -> BTreeSet<(IpAddr, Protocol, u16)> {
    let ports: BTreeMap<&str, &[Port]> = services.map(|row| (row.id.as_str(), row.spec.ports.as_slice())).collect();
    let own = instances.filter(|row| row.node == node && !row.phase.ended());
    own.flat_map(|row| {
        let ports = ports.get(row.service_id.as_str()).copied().unwrap_or_default();
        let ports = ports.iter().filter(|port| port.mode == PortMode::Ingress);
        ports.flat_map(|port| row.addresses.iter().map(|address| (*address, port.protocol, port.target)))
    })
    .collect()
}

/// Returns the container addresses and ports on `node` to which the HTTP proxies of other nodes
/// connect. As in [`published`], instances that are stopping are included.
fn routed<'a>(
    core: &'a Core,
    endpoints: &'a BTreeSet<routes::upstream::Endpoint>,
    node: &'a str,
) -> impl Iterator<Item = (IpAddr, Protocol, u16)> + 'a {
    endpoints.iter().flat_map(move |endpoint| {
        let instances = core.service(&endpoint.service).into_iter().flat_map(|(row, _)| core.instances_of(&row.id));
        let own = instances.filter(move |row| row.node == node && !row.phase.ended());
        own.flat_map(|row| &row.addresses).map(|address| (*address, Protocol::Tcp, endpoint.port))
    })
}

/// Determines the IPv4 address at which peers reach this host. Tries, in order: a configured
/// advertise or listen address, the source address of the route to a peer, and this node's
/// addresses in the member list.
async fn underlay(mesh: &Mesh, options: &Options) -> Option<Ipv4Addr> {
    let good = |address: Ipv4Addr| {
        (!address.is_loopback() && !address.is_unspecified() && !is_in_range(address)).then_some(address)
    };
    let configured = options.mesh.advertise.iter().chain(&options.mesh.listen);
    let configured =
        configured.filter_map(|text| dotted(text).or_else(|| text.rsplit_once(':')?.0.parse().ok())).find_map(good);
    if configured.is_some() {
        return configured;
    }
    let members = mesh.members().await.ok()?;
    let of_peers = members.iter().filter(|member| !member.is_self).flat_map(|member| member.addresses.clone());
    // Convert the peers' addresses to socket addresses, resolving any host names.
    let of_peers = p2p::mesh::sockets(&of_peers.collect::<Vec<_>>()).await;
    let of_peers = of_peers.iter().filter_map(|socket| match socket.ip() {
        IpAddr::V4(address) => good(address),
        IpAddr::V6(_) => None,
    });
    // Use the source address of the route to a peer. Skip peer addresses that also exist on this
    // host (such as a `docker0` address), because the route to them is local.
    if let Some(address) = of_peers.filter(|peer| !is_local(*peer)).find_map(|peer| good(toward(peer)?)) {
        return Some(address);
    }
    let of_ours = members.iter().filter(|member| member.is_self).flat_map(|member| &member.addresses);
    of_ours.filter_map(|text| good(dotted(text)?)).next()
}

/// Extracts the IPv4 address from a multiaddr such as `/ip4/10.0.0.1/tcp/4700`.
fn dotted(text: &str) -> Option<Ipv4Addr> {
    text.strip_prefix("/ip4/")?.split('/').next()?.parse().ok()
}

/// Allocates an overlay subnet for this node's containers and records it in `facts`. A failure is
/// only logged. Containers then use the host's default network instead.
pub(crate) async fn claim(
    mesh: &Mesh,
    options: &Options,
    engine: &Arc<dyn Engine>,
    me: &NodeId,
    facts: &mut NodeFacts,
) {
    let mut taken = BTreeSet::new();
    for row in mesh.rows_with(Table::NODE_FACTS, "", true).await.unwrap_or_default() {
        let owner = row.key.owner().map(NodeId::new);
        if owner.as_ref() != Some(me)
            && let Ok(other) = row.body.parse::<NodeFacts>()
        {
            taken.extend(other.overlay.map(|overlay| overlay.subnet));
        }
    }
    let cluster = mesh.cluster().to_string();
    let with6 = |subnet: Ipv4Net| (subnet, subnet6(&cluster, subnet));
    if let Some(inventory) = inventory(engine).await {
        let _ = apply_inventory(facts, inventory);
    }
    let engine = Arc::clone(engine);
    let candidates = candidates(me, &taken).into_iter().map(with6).collect::<Vec<_>>();
    match blocking(move || engine.claim(&candidates)).await {
        Ok(Some((subnet, since_ms))) => {
            // If this host's external address cannot be determined yet, use loopback. The periodic
            // refresh replaces it once a peer has joined.
            let underlay = underlay(mesh, options).await.unwrap_or(Ipv4Addr::LOCALHOST);
            facts.overlay = Some(OverlayFacts { subnet, underlay, since_ms });
        }
        Ok(None) => facts.overlay = None,
        Err(error) => journal::fault("traffic", Subject::Node(me), &format!("no network between containers: {error}")),
    }
}

/// Maximum number of local images that a node announces to its peers. The limit keeps the
/// announcement to a few kilobytes.
const IMAGES_MAX: usize = 512;
/// Maximum number of local volumes that a node announces to its peers.
const VOLUMES_MAX: usize = 512;
/// Maximum number of host IP addresses that a node announces to its peers. A host normally exceeds
/// it only if it has many container bridges.
const ADDRESSES_MAX: usize = 64;

/// Returns the engine's list of images, networks, volumes and addresses of this host.
async fn inventory(engine: &Arc<dyn Engine>) -> Option<Inventory> {
    let engine = Arc::clone(engine);
    tokio::task::spawn_blocking(move || engine.inventory()).await.ok()?
}

/// Copies the host's current images, networks, volumes and addresses into `facts`, the record that
/// this node publishes about itself. Returns true if anything changed.
fn apply_inventory(facts: &mut NodeFacts, inventory: Inventory) -> bool {
    let digests = inventory.images.iter().map(|digest| short_digest(digest));
    let names = inventory.image_names.iter().map(|name| image_key(name));
    let images: BTreeSet<String> = digests.chain(names).take(IMAGES_MAX).collect();
    let networks = Some(inventory.networks.into_iter().collect());
    // Keep the volume sizes that were measured earlier. They should still be accurate: a volume is
    // measured only while several nodes have a copy of it, and no service may use the volume during
    // that time.
    let known = |name: &String| facts.volumes.as_ref().and_then(|known| known.get(name)).cloned().unwrap_or_default();
    let volumes = inventory.volumes.into_iter().take(VOLUMES_MAX).map(|name| (name.clone(), known(&name)));
    let volumes = Some(volumes.collect());
    let addresses: BTreeSet<IpAddr> = inventory.addresses.into_iter().take(ADDRESSES_MAX).collect();
    let mut changed = facts.images != images || facts.networks != networks;
    changed |= facts.volumes != volumes || facts.host_addresses != addresses;
    changed |= facts.devices != inventory.devices;
    (facts.images, facts.networks, facts.devices) = (images, networks, inventory.devices);
    (facts.volumes, facts.host_addresses) = (volumes, addresses);
    changed
}

/// Measures the size of each local volume that also exists on other nodes and has no recorded
/// owner. The sizes help an operator decide which copy to keep. Returns true if `context.facts`
/// changed.
async fn measure_disputed(context: &mut Context) -> bool {
    let disputed = context.handle.query(|core, _| core.disputed()).await.unwrap_or_default();
    let mut changed = false;
    for name in disputed {
        let Some(facts) = context.facts.volumes.as_mut().and_then(|volumes| volumes.get_mut(&name)) else { continue };
        if facts.bytes.is_some() {
            continue;
        }
        let engine = Arc::clone(&context.engine);
        if let Ok(measured) = blocking(move || engine.measure(&name)).await {
            changed |= *facts != measured;
            *facts = measured;
        }
    }
    changed
}

/// The state and node components used by [`follow`], the task that maintains container networking.
pub(crate) struct Context {
    pub(crate) mesh: Mesh,
    pub(crate) options: Options,
    pub(crate) engine: Arc<dyn Engine>,
    pub(crate) handle: Handle,
    pub(crate) me: NodeId,
    pub(crate) facts: NodeFacts,
    pub(crate) changed: Arc<Notify>,
    pub(crate) clock: Clock,
    /// Tells the connectivity probing task which peers to ping.
    pub(crate) targets: watch::Sender<Targets>,
    pub(crate) edge: Edge,
    /// Tells the health task what currently fails.
    pub(crate) symptoms: watch::Sender<Vec<Symptom>>,
}

/// Keeps this node's published description and its overlay network configuration up to date until
/// the node stops. On a host without an overlay network, only the description is maintained.
pub(crate) async fn follow(mut context: Context) {
    let mut data_path = DataPath { is_due: true, ..DataPath::default() };
    let options = Arc::new(context.options.clone());
    let begin_poll = |context: &Context| {
        Box::pin(poll_host(Arc::clone(&context.engine), context.mesh.clone(), Arc::clone(&options)))
    };
    let mut poll_host = begin_poll(&context);
    loop {
        let own = context.facts.overlay;
        match own {
            Some(own) if data_path.update(&context, own).await.is_none() => return,
            Some(_) => {}
            None => {
                context.targets.send_if_modified(|targets| std::mem::take(targets) != Targets::default());
            }
        }
        context.symptoms.send_replace(data_path.symptoms());
        tokio::select! {
            () = context.changed.notified(), if own.is_some() => tokio::time::sleep(SETTLE).await,
            host_state = &mut poll_host => {
                data_path.is_due = true;
                let HostState { unanswered, inventory, underlay } = host_state;
                record_error(&context, unanswered, &mut data_path.resolver_error);
                let moved = refresh(&mut context, inventory, underlay).await;
                poll_host = begin_poll(&context);
                if moved {
                    // This node switched to a new container subnet, which removed the old network
                    // with its routes and published ports. Forget what was applied, so that the
                    // next update applies everything again.
                    data_path.applied = None;
                }
            }
        }
    }
}

/// The network configuration that this process has applied, and the state needed to update it.
#[derive(Default)]
struct DataPath {
    applied: Option<Traffic>,
    /// The reason why the desired configuration is not applied.
    apply_error: Option<String>,
    /// The reason why the DNS resolver does not run.
    resolver_error: Option<String>,
    /// The service that publishes each port.
    publishers: BTreeMap<HostPort, String>,
    /// Published service ports that are not forwarded, because a process on this host already
    /// listens on them.
    held: Vec<Held>,
    tunnels: Tunnels,
    /// True if the next update should re-evaluate the VXLAN endpoint address of each peer. Set
    /// periodically.
    is_due: bool,
}

impl DataPath {
    fn symptoms(&self) -> Vec<Symptom> {
        let is_off = || std::fs::read("/proc/sys/net/ipv4/ip_forward").is_ok_and(|value| value.starts_with(b"0"));
        let has_replicas = self.applied.as_ref().is_some_and(|applied| !applied.standing.is_empty());
        let forwarding = (has_replicas && is_off()).then_some("the kernel does not forward packets");
        let errors = [self.apply_error.as_deref(), self.resolver_error.as_deref(), forwarding].into_iter().flatten();
        let ports = self.held.iter().map(|held| Symptom::PortHeld {
            text: brief(&held.to_string()),
            services: self.publishers.get(&held.port).into_iter().cloned().collect(),
        });
        errors.map(|error| Symptom::Network { error: brief(error) }).chain(ports).collect()
    }

    /// Computes the desired network configuration and applies it if it has changed. Returns `None`
    /// if the node is shutting down.
    async fn update(&mut self, context: &Context, own: OverlayFacts) -> Option<()> {
        let me = context.me.clone();
        let seen = context.handle.query(move |core, _| tunnels::seen(core, &me)).await?;
        if std::mem::take(&mut self.is_due) || tunnels::is_stale(&self.tunnels, &seen) {
            let remotes = context.mesh.remotes().await.unwrap_or_default();
            self.tunnels = tunnels::review(&self.tunnels, &seen, &remotes, own.underlay, context.clock.now());
        }
        let me = context.me.clone();
        let of = context.mesh.cluster().to_string();
        let known = self.tunnels.clone();
        let routes = context.edge.state();
        let query = move |core: &Core, _| {
            let routes = routes?;
            let mut traffic = core.settled().then(|| wanted(core, &me, &own, &of, &known))?;
            traffic.published.extend(routed(core, &routes.plan.open_endpoints, &me));
            let targets = paths::targets(core, own.subnet, &traffic.peers);
            Some((traffic, targets))
        };
        let (mut next, targets) = context.handle.query(query).await?.unzip();
        if let Some(next) = &mut next {
            let had = self.applied.as_ref().map(|applied| applied.ports.keys().copied().collect()).unwrap_or_default();
            self.publishers.clone_from(&next.holders);
            skip_held_ports(context, next, &had, &mut self.held).await;
        }
        // `next` is the desired network configuration. After a restart it is `None` until the
        // scheduler has synchronized with its peers. Apply nothing until then, so that the routes
        // already in the kernel keep working.
        if let Some(next) = next.filter(|next| self.applied.as_ref() != Some(next)) {
            self.apply(context, next).await;
        } else {
            self.apply_error = None;
        }
        if let Some(targets) = targets {
            context.targets.send_if_modified(|known| std::mem::replace(known, targets) != *known);
        }
        Some(())
    }

    async fn apply(&mut self, context: &Context, next: Traffic) {
        let engine = Arc::clone(&context.engine);
        let traffic = next.clone();
        match blocking(move || engine.route(&traffic)).await {
            Ok(()) => {
                sweep(context);
                self.apply_error = None;
                if self.applied.replace(next).is_none() {
                    record_error(context, tend(&context.engine).await, &mut self.resolver_error);
                }
            }
            Err(error) => {
                let text = format!("the data path could not be changed: {error}");
                record_error(context, Some(text), &mut self.apply_error);
            }
        }
    }
}

/// Closes connections to containers that no longer exist. This runs in a background task, because
/// it can be slow and must not delay route updates.
fn sweep(context: &Context) {
    let engine = Arc::clone(&context.engine);
    let me = context.me.clone();
    context.handle.tasks.spawn("connection sweep", async move {
        if let Err(error) = blocking(move || engine.sweep()).await {
            let fault = format!("failed to close connections to removed containers: {error}");
            journal::fault("traffic", Subject::Node(&me), &fault);
        }
    });
}

/// Removes a newly published port from the configuration `next` if a host process already listens
/// on it. Otherwise a service that publishes port 22 could lock users out of SSH. The ports in
/// `had` are already being forwarded and are not checked.
async fn skip_held_ports(context: &Context, next: &mut Traffic, had: &BTreeSet<HostPort>, held: &mut Vec<Held>) {
    let new: Vec<HostPort> = next.ports.keys().filter(|port| !had.contains(port)).copied().collect();
    let known = held.clone();
    let found = match new.is_empty() {
        true => Vec::new(),
        false => tokio::task::spawn_blocking(move || listening::unavailable(&new, &known)).await.unwrap_or_default(),
    };
    for port in &found {
        next.ports.remove(&port.port);
        next.holders.remove(&port.port);
    }
    for port in found.iter().filter(|port| !held.contains(port)) {
        let text = format!("{port} on this host, so this node does not forward it to the service");
        journal::fault("port", Subject::Node(&context.me), &text);
    }
    *held = found;
}

/// The result of [`poll_host`].
struct HostState {
    /// The error message if this node's DNS resolver could not be started.
    unanswered: Option<String>,
    inventory: Option<Inventory>,
    underlay: Option<Ipv4Addr>,
}

/// Sleeps, then reads the parts of the host's state that have no change notifications, such as its
/// images and addresses. This can take seconds on a busy host, so it runs concurrently with route
/// updates instead of delaying them.
async fn poll_host(engine: Arc<dyn Engine>, mesh: Mesh, options: Arc<Options>) -> HostState {
    tokio::time::sleep(POLL_EVERY).await;
    let unanswered = tend(&engine).await;
    HostState { unanswered, inventory: inventory(&engine).await, underlay: underlay(&mesh, &options).await }
}

/// Ensures that the DNS resolver for service containers is running. Returns an error message if it
/// could not be started.
async fn tend(engine: &Arc<dyn Engine>) -> Option<String> {
    let engine = Arc::clone(engine);
    let error = blocking(move || engine.tend()).await.err()?;
    Some(format!("this node's DNS resolver could not be started: {error}"))
}

/// Replaces `last` with `error`, and writes a new error into the journal.
fn record_error(context: &Context, error: Option<String>, last: &mut Option<String>) {
    if let Some(text) = error.as_ref().filter(|_| error != *last) {
        journal::fault("traffic", Subject::Node(&context.me), text);
    }
    *last = error;
}

/// Republishes this node's description if its images, networks, volumes or addresses have changed.
/// Also switches to a new container subnet if another node claimed the current one first. Returns
/// true if the subnet changed.
async fn refresh(context: &mut Context, inventory: Option<Inventory>, underlay: Option<Ipv4Addr>) -> bool {
    let mut changed = inventory.is_some_and(|inventory| apply_inventory(&mut context.facts, inventory));
    changed |= measure_disputed(context).await;
    let mut moved = false;
    if let Some(own) = context.facts.overlay {
        if let Some(address) = underlay.filter(|address| *address != own.underlay) {
            context.facts.overlay = Some(OverlayFacts { underlay: address, ..own });
            changed = true;
        }
        moved = resolve_subnet_conflict(context, own).await;
    }
    if changed || moved {
        publish_facts(context);
    }
    moved
}

/// Switches to a new container subnet if another node claimed the current one first. Returns true
/// if it switched.
async fn resolve_subnet_conflict(context: &mut Context, own: OverlayFacts) -> bool {
    let me = context.me.clone();
    let query = move |core: &Core, _| {
        core.nodes()
            .filter(|node| node.id != me && !core.is_reader(&node.id))
            .filter_map(|node| Some((&node.id, node.facts.overlay.as_ref()?)))
            .filter(|(_, other)| is_in_range(other.subnet.addr()))
            .any(|(id, other)| other.subnet == own.subnet && (other.since_ms, id) < (own.since_ms, &me))
    };
    if context.handle.query(query).await != Some(true) {
        return false;
    }
    let engine = Arc::clone(&context.engine);
    if blocking(move || engine.unroute()).await.is_err() {
        let text =
            format!("subnet {} was claimed first by another node: drain this node so that it can switch", own.subnet);
        journal::fault("traffic", Subject::Node(&context.me), &text);
        return false;
    }
    let Context { mesh, options, engine, me, facts, .. } = context;
    claim(mesh, options, engine, me, facts).await;
    true
}

/// Publishes this node's description (`NodeFacts`) to the replicated table in a background task.
fn publish_facts(context: &Context) {
    let mesh = context.mesh.clone();
    let me = context.me.clone();
    let current = context.facts.clone();
    context.handle.tasks.spawn("facts", async move {
        let change = |facts: &mut NodeFacts| {
            // Keep the fields that other tasks write, because our copies may be out of date.
            let absence = facts.absence;
            let name = std::mem::take(&mut facts.name);
            *facts = NodeFacts {
                absence,
                name,
                missing_volumes: std::mem::take(&mut facts.missing_volumes),
                proxy: facts.proxy.take(),
                disk_fault: facts.disk_fault.take(),
                table_repair: facts.table_repair.take(),
                ..current
            };
        };
        if let Err(error) = facts::change_facts(&mesh, change).await {
            journal::fault("facts", Subject::Node(&me), &format!("this node's facts were not written: {error}"));
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::samples::{row, service};
    use service::Phase;

    #[test]
    fn clients_reach_published_ports_of_this_nodes_containers_until_they_end() {
        let mut services = [service("web", "sid")];
        let host = Port { protocol: Protocol::Udp, mode: PortMode::Host, ..Port::new(8081, 81) };
        services[0].spec.ports.push(host);
        let address = |last| IpAddr::V4(Ipv4Addr::new(10, 208, 1, last));
        let rows: Vec<InstanceRow> =
            [("a", Phase::Running), ("a", Phase::Stopping), ("a", Phase::Failed), ("b", Phase::Running)]
                .into_iter()
                .zip(1..)
                .map(|((node, phase), last)| InstanceRow { addresses: vec![address(last)], ..row("i", node, phase) })
                .collect();
        let open = published(services.iter(), rows.iter(), "a");
        assert_eq!(open, [(address(1), Protocol::Tcp, 80), (address(2), Protocol::Tcp, 80)].into());
        assert_eq!(published([].iter(), rows.iter(), "a"), BTreeSet::new(), "the service is gone");
    }

    #[test]
    fn a_member_is_known_by_every_address_of_its_host() {
        let facts = |addresses: &[&str]| NodeFacts {
            host_addresses: addresses.iter().map(|text| text.parse().unwrap()).collect(),
            ..NodeFacts::default()
        };
        let [one, two]: [Ipv4Net; 2] = ["10.208.1.0/24", "10.208.2.0/24"].map(|text| text.parse().unwrap());
        let first = facts(&["2001:db8::1", "192.0.2.2", "127.0.0.1", "10.208.2.0"]);
        let second = facts(&[]);
        let underlay = |last| Ipv4Addr::new(192, 0, 2, last);
        let found = members([(two, underlay(2), &second), (one, underlay(1), &first)].into_iter());
        let named: Vec<(String, Ipv4Net)> = found.iter().map(|(address, net)| (address.to_string(), *net)).collect();
        // Both hosts have the address 192.0.2.2. It must map to the second node, because that node
        // announces it as its VXLAN endpoint.
        let expected = [("192.0.2.1", one), ("192.0.2.2", two), ("2001:db8::1", one)];
        assert_eq!(named, expected.map(|(address, net)| (address.to_owned(), net)));
    }

    #[test]
    fn the_older_claim_of_a_subnet_wins() {
        let claim = |since_ms| OverlayFacts {
            subnet: "10.208.7.0/24".parse().unwrap(),
            underlay: Ipv4Addr::new(192, 0, 2, 1),
            since_ms,
        };
        assert!(is_sound(&claim(1)));
        for (subnet, underlay) in [
            ("0.0.0.0/0", "192.0.2.1"),
            ("10.208.7.9/24", "192.0.2.1"),
            ("10.208.0.0/16", "192.0.2.1"),
            ("192.168.1.0/24", "192.0.2.1"),
            ("10.208.7.0/24", "127.0.0.1"),
            ("10.208.7.0/24", "224.0.0.1"),
            ("10.208.7.0/24", "10.208.9.1"),
        ] {
            let subnet = subnet.parse().unwrap();
            let underlay = underlay.parse().unwrap();
            assert!(!is_sound(&OverlayFacts { subnet, underlay, since_ms: 0 }), "{subnet} {underlay}");
        }
        let a = NodeId::from("a");
        let b = NodeId::from("b");
        let early = claim(1);
        let late = claim(2);
        assert_eq!(holders([(&a, &late), (&b, &early)].into_iter()).values().next().unwrap().0, &b);
        assert_eq!(holders([(&b, &early), (&a, &early)].into_iter()).values().next().unwrap().0, &a);
        assert_eq!(dotted("/ip4/10.77.1.2/tcp/4700"), Some(Ipv4Addr::new(10, 77, 1, 2)));
        assert_eq!(dotted("/dns4/host/tcp/4700"), None);
    }
}
