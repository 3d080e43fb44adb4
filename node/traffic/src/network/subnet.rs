//! Claims this node's subnet, and describes the host's addresses and contents to its peers.

use super::tunnels::{is_host, is_local, toward};
use base::journal::{self, Subject};
use base::poll::Attempts;
use base::tables::shared::{ASSIGNMENTS, NODE_FACTS};
use cluster::{Handle, Options};
use container::overlay::DEFAULT_RANGE;
use host::blocking;
use host::error::HostError;
use host::traits::Engine;
use ipnet::{IpNet, Ipv4Net};
use p2p::Mesh;
use p2p::membership::Role;
use scheduler::condition::report::Symptom;
use scheduler::workload::{Inventory, LABEL_NODE};
use service::subnets::{candidates, check_range, range, subnet6};
use service::{NodeFacts, NodeId, OverlayFacts, ServiceSpec, WorkerRow, image_key, short_digest};
use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The time that a node that has just joined waits for the facts of a member.
const FACTS_WITHIN: Duration = Duration::from_secs(10);

/// Determines the IPv4 address at which peers reach this host. Tries, in order: a configured
/// advertise or listen address, the source address of the route to a peer, and this node's
/// addresses in the member list.
pub(super) async fn underlay(mesh: &Mesh, options: &Options, range: Ipv4Net) -> Option<Ipv4Addr> {
    let good = |address: Ipv4Addr| is_host(address, range).then_some(address);
    let configured = options.mesh.advertise.iter().chain(&options.mesh.listen);
    let configured =
        configured.filter_map(|text| dotted(text).or_else(|| text.rsplit_once(':')?.0.parse().ok())).find_map(good);
    if configured.is_some() {
        return configured;
    }
    let members = mesh.members().await.ok()?;
    for peer in members.iter().filter(|member| !member.is_self) {
        let sockets = p2p::mesh::sockets(&peer.addresses).await;
        let addresses = sockets.iter().filter_map(|socket| good(super::tunnels::dotted(&socket.ip())?));
        // Use the source address of the route to a peer. Skip peer addresses that also exist on
        // this host (such as a `docker0` address), because the route to them is local.
        if let Some(address) = addresses.filter(|peer| !is_local(*peer)).find_map(|peer| good(toward(peer)?)) {
            return Some(address);
        }
    }
    let mut of_ours = members.iter().filter(|member| member.is_self).flat_map(|member| &member.addresses);
    if let Some(address) = of_ours.clone().find_map(|text| good(dotted(text)?)) {
        return Some(address);
    }
    // The tunnels need IPv4 even if the node processes talk over IPv6.
    of_ours.find(|text| text.starts_with("/ip6/") && !text.starts_with("/ip6/::1/"))?;
    let addresses = network::host::host_addresses().ok()?;
    addresses.iter().find_map(|own| good(super::tunnels::dotted(&own.addr())?))
}

/// Returns a symptom if this host has peers, but no address for the tunnels to them.
pub(super) async fn lack_of_ipv4(mesh: &Mesh, facts: &NodeFacts) -> Option<Symptom> {
    let error = network::host::lack_of_ipv4(facts.host_addresses.iter().copied())?.to_owned();
    (mesh.members().await.ok()?.len() > 1).then_some(Symptom::Network { error })
}

/// Extracts the IPv4 address from a multiaddr such as `/ip4/10.0.0.1/tcp/4700`.
fn dotted(text: &str) -> Option<Ipv4Addr> {
    text.strip_prefix("/ip4/")?.split('/').next()?.parse().ok()
}

/// Returns the claims of the other members. A node that has just joined waits for the first,
/// because it tells the mesh's range.
async fn other_claims(mesh: &Mesh) -> Vec<OverlayFacts> {
    let mut attempts = Attempts::within(FACTS_WITHIN, Duration::from_millis(20));
    loop {
        let mut rows = NODE_FACTS.list(mesh).await.unwrap_or_default();
        let mut members = mesh.members().await.unwrap_or_default();
        members.retain(|member| !member.is_self && member.role >= Role::Member);
        rows.retain(|(id, _)| id.parse::<p2p::NodeId>().is_ok_and(|id| members.iter().any(|member| member.id == id)));
        if !rows.is_empty() || !mesh.joined() || !attempts.again().await {
            return rows.iter().filter_map(|(_, facts)| facts.overlay).collect();
        }
    }
}

/// Returns the subnets that the members have accepted for other workers than `me`.
async fn subnets_of_workers(mesh: &Mesh, me: &NodeId) -> Vec<Ipv4Net> {
    let rows = ASSIGNMENTS.list(mesh).await.unwrap_or_default();
    let subnet = |(_, row): (String, WorkerRow)| match row {
        WorkerRow::Enrolment(enrolment) => Some(enrolment.subnet?.0),
        WorkerRow::Assignment(_) => None,
    };
    let mut members = mesh.members().await.unwrap_or_default();
    members.retain(|member| member.liveness != p2p::membership::Liveness::Left);
    let ids: BTreeSet<String> = members.iter().map(|member| member.id.to_string()).collect();
    rows.into_iter().filter(|(id, _)| id != me.as_str() && ids.contains(id)).filter_map(subnet).collect()
}

/// Allocates an overlay subnet for this node's containers and records it in `facts`. A failure is
/// only logged. Containers then use the host's default network instead.
pub(super) async fn claim(
    mesh: &Mesh,
    options: &Options,
    engine: &Arc<dyn Engine>,
    me: &NodeId,
    facts: &mut NodeFacts,
) {
    let mut others = other_claims(mesh).await;
    others.retain(|claim| check_range(range(claim.subnet)).is_ok());
    let of_mesh = others.iter().min_by_key(|claim| claim.since_ms).map(|claim| range(claim.subnet));
    let of_workers = subnets_of_workers(mesh, me).await;
    let taken: BTreeSet<Ipv4Net> = others.iter().map(|claim| claim.subnet).chain(of_workers).collect();
    let cluster = mesh.cluster().to_string();
    let candidates = candidates(of_mesh.or(options.range).unwrap_or(DEFAULT_RANGE), me, &taken);
    let candidates: Vec<_> = candidates.into_iter().map(|subnet| (subnet, subnet6(&cluster, subnet))).collect();
    // The periodic refresh tries again, and reports a failure.
    apply_inventory(facts, inventory(engine).await, Vec::new());
    let engine = Arc::clone(engine);
    let newcomer = mesh.joined().then(|| me.clone());
    let claim = move || -> Result<_, HostError> {
        let claimed = engine.claim(&candidates)?;
        if let Some(me) = newcomer.filter(|_| claimed.is_some_and(|(subnet, _)| taken.contains(&subnet))) {
            match finish_leave(&*engine, &me) {
                Ok(()) => return engine.claim(&candidates),
                Err(error) => {
                    let text = format!("failed to give up the subnet of this host's former node: {error}");
                    journal::fault("traffic", Subject::Node(&me), &text);
                }
            }
        }
        Ok(claimed)
    };
    match blocking(claim).await {
        Ok(Some((subnet, since_ms))) => {
            // If this host's external address cannot be determined yet, use loopback. The periodic
            // refresh replaces it once a peer has joined.
            let underlay = underlay(mesh, options, range(subnet)).await.unwrap_or(Ipv4Addr::LOCALHOST);
            facts.overlay = Some(OverlayFacts { subnet, underlay, since_ms });
        }
        Ok(None) => facts.overlay = None,
        Err(error) => journal::fault("traffic", Subject::Node(me), &format!("no network between containers: {error}")),
    }
}

/// Removes the replicas and the network that remain if a host leaves while its node is stopped.
fn finish_leave(engine: &dyn Engine, me: &NodeId) -> Result<(), HostError> {
    let Some(roots) = engine.roots() else { return Ok(()) };
    let (containers, _) = ::engine::Engine::open_existing(&roots).all().map_err(HostError::of)?;
    let began = Instant::now();
    for container in containers {
        if container.record.config.labels.get(LABEL_NODE).is_some_and(|node| node.as_str() != me.as_str()) {
            let text = format!("removing {}, a replica of this host's former node", container.name());
            journal::note("traffic", Subject::Node(me), &text);
            engine.stop(container.id(), grace_ms(container.record.config.stop_grace_ms, began.elapsed()))?;
            engine.remove(container.id())?;
        }
    }
    engine.unroute()
}

/// Returns the time that a former replica gets to stop, after the earlier ones have taken `spent`.
fn grace_ms(own_ms: Option<u64>, spent: Duration) -> u64 {
    own_ms.unwrap_or(service::STOP_GRACE_MS).min(FORMER_STOP_WITHIN.saturating_sub(spent).as_secs() * 1_000)
}

/// The time for all replicas of a former node to stop. `mesh up` waits a minute for the node.
const FORMER_STOP_WITHIN: Duration = Duration::from_secs(30);
/// Maximum number of local images that a node announces to its peers. The limit keeps the
/// announcement to a few kilobytes.
const IMAGES_MAX: usize = 512;
/// Maximum number of local volumes that a node announces to its peers.
const VOLUMES_MAX: usize = 512;
/// Maximum size of their names. Members ignore the facts of a worker above 128 KiB, and each entry
/// needs up to 80 bytes more.
const VOLUME_BYTES_MAX: usize = 64 * VOLUMES_MAX;
/// Maximum number of host IP addresses that a node announces to its peers. A host normally exceeds
/// it only if it has many container bridges.
pub(super) const ADDRESSES_MAX: usize = 64;
/// Maximum number of announced addresses for host ports. They include those of container bridges.
const BINDABLE_MAX: usize = 256;

/// Returns the engine's list of images, networks, volumes and addresses of this host.
pub(super) async fn inventory(engine: &Arc<dyn Engine>) -> Inventory {
    let engine = Arc::clone(engine);
    let listed = host::spawn_blocking(move || engine.inventory()).await;
    listed
        .unwrap_or_else(|error| Inventory { errors: vec![HostError::from(error).to_string()], ..Inventory::default() })
}

/// The image of a service.
pub(super) struct ImageUse {
    service: String,
    image: String,
}

/// Returns the images of all services, if the node cannot announce all images of `inventory`.
pub(super) async fn image_uses(handle: &Handle, inventory: &Inventory) -> Vec<ImageUse> {
    if inventory.images.len() + inventory.image_names.len() <= IMAGES_MAX {
        return Vec::new();
    }
    let of =
        |spec: &ServiceSpec| ImageUse { service: spec.name.to_string(), image: spec.template.container.image.clone() };
    handle.query(move |core, _| core.services().map(|(row, _)| of(&row.spec)).collect()).await.unwrap_or_default()
}

/// Chooses the keys of the images to announce. Those of services come first, and the owners of the
/// services take turns.
fn announced_images(inventory: &Inventory, uses: Vec<ImageUse>) -> BTreeSet<String> {
    let digests = inventory.images.iter().map(|digest| short_digest(digest));
    let stored: BTreeSet<String> = digests.chain(inventory.image_names.iter().map(|name| image_key(name))).collect();
    let used = scheduler::fair::order(uses, |used| used.service.clone());
    let used = used.filter_map(|used| stored.get(&image_key(&used.image)));
    let mut seen = BTreeSet::new();
    used.chain(&stored).filter(|key| seen.insert(*key)).take(IMAGES_MAX).cloned().collect()
}

/// Copies the host's current images, networks, volumes and addresses into `facts`, the record that
/// this node publishes about itself. Networks, volumes and addresses that are unknown stay.
pub(super) fn apply_inventory(facts: &mut NodeFacts, inventory: Inventory, uses: Vec<ImageUse>) {
    facts.images = announced_images(&inventory, uses);
    facts.bindable_addresses = inventory.bindable_addresses.filter(|all| all.len() <= BINDABLE_MAX);
    facts.devices = inventory.devices;
    facts.lacks_user_namespaces = inventory.lacks_user_namespaces;
    if let Some(networks) = inventory.networks {
        facts.networks = Some(networks.into_iter().collect());
    }
    if let Some(addresses) = inventory.addresses {
        facts.host_addresses = addresses.iter().map(IpNet::addr).take(ADDRESSES_MAX).collect();
        facts.lans = addresses.iter().map(IpNet::trunc).take(ADDRESSES_MAX).collect();
    }
    let Some(volumes) = inventory.volumes else { return };
    // Keep the volume sizes that were measured earlier. They should still be accurate: a volume is
    // measured only while several nodes have a copy of it, and no service may use the volume during
    // that time.
    let known = |name: &String| facts.volumes.as_ref().and_then(|known| known.get(name)).cloned().unwrap_or_default();
    let volumes = scheduler::fair::take(volumes, VOLUMES_MAX, String::clone);
    let volumes = scheduler::fair::fit(volumes, VOLUME_BYTES_MAX, String::clone, String::len)
        .into_iter()
        .map(|name| (name.clone(), known(&name)))
        .collect();
    facts.volumes = Some(volumes);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_images_of_one_project_push_out_none_of_another_service() {
        let image = |number: usize| format!("app@sha256:{number:016x}");
        let last = 2 * IMAGES_MAX;
        let inventory = Inventory { image_names: (0..=last).map(image).collect(), ..Inventory::default() };
        let mut uses =
            Vec::from_iter((0..=last).map(|at| ImageUse { service: format!("a_{at:04}"), image: image(at) }));
        uses.extend([last, last + 1].map(|at| ImageUse { service: format!("prod_{at}"), image: image(at) }));
        let announced = announced_images(&inventory, uses);
        assert_eq!(announced.len(), IMAGES_MAX);
        assert_eq!([last, last + 1].map(|at| announced.contains(&image_key(&image(at)))), [true, false]);
    }

    #[test]
    fn former_replicas_get_their_grace_period_within_a_shared_limit() {
        assert_eq!([0, 27, 99].map(|spent| grace_ms(Some(5_000), Duration::from_secs(spent))), [5_000, 3_000, 0]);
    }
}
