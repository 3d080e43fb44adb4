//! Operations that list, create and remove overlay networks.

use crate::Context;
use crate::network::rows::{self, ID_CHARS};
use access::{Message, Rights};
use base::tables::shared::OVERLAYS;
use client::view::{Done, NetworkView, RemovedNetwork};
use client::{Problem, request};
use container::overlay::{NETWORK, Overlay, overlap};
use ipnet::IpNet;
use operation::context::durability_name;
use operation::networks::{find, overlays};
use operation::{Call, Operation};
use scheduler::core::{Cluster, Core};
use scheduler::discovery::topology::Member;
use scheduler::workload::Inventory;
use service::NodeLiveness;
use service::subnets::mesh6;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The most networks of a mesh, and the largest one as JSON. Every start of a container reads all.
const NETWORKS_MAX: usize = 1_024;
const NETWORK_BYTES_MAX: usize = 16 << 10;
/// The names that `--network` understands on every host.
const PREDEFINED: [&str; 5] = [NETWORK, "bridge", "default", "host", "none"];

/// Returns this host's inventory.
pub async fn inventory(context: &Context) -> Inventory {
    let engine = context.engine();
    host::spawn_blocking(move || engine.inventory()).await.unwrap_or_default()
}

/// Returns `NAME on NODE` for a container outside services, unless its node has left.
pub fn standalone_name(cluster: &Cluster, member: &Member) -> Option<String> {
    member.row.instance.is_none().then_some(())?;
    let node = cluster.nodes().find(|node| node.id == member.node && node.liveness != NodeLiveness::Left)?;
    Some(format!("{} on {}", member.row.name, node.name()))
}

impl Operation<Context> for request::NetworkList {
    async fn run(self, context: &Arc<Context>, _: &Call) -> Result<Vec<NetworkView>, Problem> {
        list(context).await
    }
}

/// Returns all overlay networks, each with its services and containers.
pub async fn list(context: &Context) -> Result<Vec<NetworkView>, Problem> {
    let overlays = overlays(context).await?;
    let members = rows::members(&context.mesh).await?;
    let query = move |core: &Core, _| {
        let mut users: BTreeMap<String, (Vec<String>, Vec<String>)> = BTreeMap::new();
        for (row, _) in core.services() {
            for network in row.spec.memberships().into_keys() {
                users.entry(network).or_default().0.push(row.spec.name.clone());
            }
        }
        for (member, name) in members.iter().filter_map(|member| Some((member, standalone_name(core, member)?))) {
            for network in member.row.networks.keys() {
                users.entry(network.clone()).or_default().1.push(name.clone());
            }
        }
        let view = |network: Overlay| {
            let (services, containers) = users.remove(&network.name).unwrap_or_default();
            NetworkView { network, services, containers, warnings: Vec::new() }
        };
        overlays.into_iter().map(view).collect()
    };
    context.query(query).await
}

impl Operation<Context> for request::NetworkCreate {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<NetworkView, Problem> {
        let id = kernel::random::new_id()[..ID_CHARS].to_owned();
        let network = Overlay { v: 1, id, created_ms: context.clock.unix_ms(), ..self.body };
        let inventory = inventory(context).await;
        let admission = context.admission.enter(&call.rights).await;
        super::confine::check_network(context, call, &network).await?;
        let mut warnings = check_new(context, &network, &overlays(context).await?, &inventory).await?;
        context.write(call, OVERLAYS.put(&network.name, &network).only_if(OVERLAYS.absent(&network.name))).await?;
        drop(admission);
        if let Some(reason) = context.network.refresh().await {
            warnings.push(host_warning("the network exists, but this host cannot use it yet", &reason, &call.rights));
        }
        Ok(NetworkView { network, services: Vec::new(), containers: Vec::new(), warnings })
    }
}

/// Fails if `network` cannot be created beside `others`. Otherwise returns the warnings about it.
pub async fn check_new(
    context: &Context,
    network: &Overlay,
    others: &[Overlay],
    inventory: &Inventory,
) -> Result<Vec<String>, Problem> {
    let name = &network.name;
    let failed = |reason: String| format!("failed to create network {name}: {reason}");
    service::check_name(name).map_err(|error| Problem::refused(format!("the network's name: {error}")))?;
    if PREDEFINED.contains(&name.as_str()) {
        return Err(Problem::forbidden(format!("{name} is a pre-defined network and cannot be created")));
    }
    if others.iter().any(|other| other.name == *name) || inventory.networks.iter().any(|own| own.contains(name)) {
        return Err(Problem::conflict(format!("network with name {name} already exists")));
    }
    let wanted = name.clone();
    let me = service::NodeId::new(context.id());
    let query = move |core: &Core, _| {
        let mut others = core.trusted().filter(|node| node.id != me && node.liveness != NodeLiveness::Left);
        Some(others.find(|node| node.facts.networks.iter().any(|own| own.contains(&wanted)))?.name().to_owned())
    };
    if let Some(node) = context.query(query).await? {
        return Err(Problem::conflict(format!("network with name {name} already exists on the host {node}")));
    }
    if context.fleet.identity().directory().owner(name).is_some() {
        operation::store_shares::check_reserve("networks", others.len() + 1, NETWORKS_MAX)?;
    }
    if others.len() >= NETWORKS_MAX {
        let reason = format!("a mesh can have {NETWORKS_MAX} networks; remove some with `shoal network prune`");
        return Err(Problem::refused(failed(reason)));
    }
    if OVERLAYS.body(network).0.len() > NETWORK_BYTES_MAX {
        return Err(Problem::refused(failed(format!("its labels and options exceed {NETWORK_BYTES_MAX} bytes"))));
    }
    network.check_subnets().map_err(|error| Problem::refused(failed(error.to_string())))?;
    let used = used_subnets(context, others, inventory).await?;
    for subnet in network.subnets.iter().map(|own| own.subnet) {
        if let Some((other, owner)) = used.iter().find(|(other, _)| overlap(other, &subnet)) {
            let message = Message::from(failed(format!("subnet {subnet} overlaps ")))
                .and(Message::about_host(format!("{other}, {owner}"), "one that is in use"))
                .and("; choose another subnet");
            return Err(Problem::naming(Problem::conflict, message));
        }
    }
    let unchecked = (inventory.networks.is_none() && !inventory.errors.is_empty()).then(|| {
        format!("network {name} may clash with a network or route of this host, which {}", inventory.errors.join("; "))
    });
    let new = network.clone();
    let of_workers = context.query(move |core, _| clashes_on_workers(core, &new)).await?;
    Ok(network.warnings().chain(unchecked).chain(of_workers).collect())
}

/// Warns of the workers that use the name or a subnet of `network`. A refusal would let a worker
/// block every network.
fn clashes_on_workers(cluster: &Cluster, network: &Overlay) -> Vec<String> {
    let name = &network.name;
    let mut warnings = Vec::new();
    for node in cluster.nodes().filter(|node| node.is_worker && node.liveness != NodeLiveness::Left) {
        let worker = node.name();
        if node.facts.networks.iter().any(|own| own.contains(name)) {
            warnings.push(format!(
                "the worker {worker} has a network {name} of its own, which clashes with the new one; remove it \
                 there with `shoal network rm {name}`"
            ));
        }
        let is_used =
            |subnet: &IpNet| cluster.claimed_lans(&node.id).into_iter().flatten().any(|lan| overlap(lan, subnet));
        if let Some(subnet) = network.subnets.iter().map(|own| own.subnet).find(is_used) {
            warnings.push(format!(
                "subnet {subnet} overlaps one that the worker {worker} uses; create network {name} with another subnet"
            ));
        }
    }
    warnings
}

/// Returns the subnets that a new network must not overlap, each with its owner.
async fn used_subnets(
    context: &Context,
    overlays: &[Overlay],
    inventory: &Inventory,
) -> Result<Vec<(IpNet, String)>, Problem> {
    let query = |core: &Core, _| -> (IpNet, Vec<(IpNet, String)>) {
        let nodes = core.nodes().filter(|node| node.liveness != NodeLiveness::Left);
        let lans =
            nodes.flat_map(|node| node.facts.lans.iter().map(|lan| (*lan, format!("a LAN of node {}", node.name()))));
        (core.range().into(), lans.collect())
    };
    let (range, lans) = context.query(query).await?;
    let ranges = [range, mesh6(&context.mesh.cluster().to_string()).into()];
    let mut used = Vec::from(ranges.map(|range| (range, "the address range of the mesh".to_owned())));
    for Overlay { name, subnets, .. } in overlays {
        used.extend(subnets.iter().map(|own| (own.subnet, format!("the subnet of network {name}"))));
    }
    used.extend(lans);
    used.extend(inventory.routes.iter().map(|(route, link)| (*route, format!("this host's route through {link}"))));
    Ok(used)
}

impl Operation<Context> for request::NetworkRemove {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<RemovedNetwork, Problem> {
        let admission = context.admission.enter(&call.rights).await;
        let views = list(context).await?;
        let overlays: Vec<Overlay> = views.iter().map(|view| view.network.clone()).collect();
        let missing = || Problem::not_found(format!("network {} not found; `shoal network ls` lists them", self.name));
        let found = find(&overlays, &self.name).and_then(|found| views.iter().find(|view| view.network == *found));
        let view = found.ok_or_else(missing)?;
        let name = &view.network.name;
        if name == NETWORK {
            return Err(Problem::forbidden(format!("{NETWORK} is a pre-defined network and cannot be removed")));
        }
        if let Some(user) = user(view) {
            let message = Message::from(format!("network {name} is in use by ")).and(user);
            let advice = match view.services.is_empty() {
                true => "; disconnect or remove it first".to_owned(),
                false => format!("; remove it first, or use `shoal service update --network-rm {name} SERVICE`"),
            };
            return Err(Problem::naming(Problem::conflict, message.and(advice)));
        }
        let durability = Some(durability_name(context.write(call, OVERLAYS.delete(name)).await?.durability));
        drop(admission);
        let warning = context.network.refresh().await.map(|reason| {
            host_warning(&format!("network {name} is removed, but this host may still have it"), &reason, &call.rights)
        });
        Ok(RemovedNetwork {
            done: Done { subject: name.clone(), durability, count: None },
            warnings: Vec::from_iter(warning),
        })
    }
}

/// Hides `reason` from the members of projects, because it can name paths of the host.
fn host_warning(effect: &str, reason: &str, rights: &Rights) -> String {
    let full = format!("{effect}: {reason}; see `shoal mesh doctor`");
    Message::about_host(full, &format!("{effect}; ask an operator")).render(rights)
}

/// Names one service or container that is on the network.
pub fn user(view: &NetworkView) -> Option<Message> {
    let service = view.services.first().map(|name| Message::object("service", name));
    service
        .or_else(|| view.containers.first().map(|name| Message::about_host(format!("container {name}"), "a container")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_does_not_see_the_error_of_the_host() {
        let sees = |rights: Rights| host_warning("late", "/srv is full", &rights).contains("/srv");
        assert_eq!([Rights::of(access::Role::Operator), Rights::default()].map(sees), [true, false]);
    }
}
