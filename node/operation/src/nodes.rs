//! Lists the nodes, and finds the one that a request names.

use super::context::Context;
use client::Problem;
use client::view::NodeView;
use cluster::policy::merged_labels;
use cluster::{capacity, naming};
use container::Amount;
use futures::future::BoxFuture;
use scheduler::core::{Cluster, Core};
use scheduler::home;
use service::{Node, NodeId, Slot};
use std::collections::BTreeMap;

/// Returns all nodes with their conditions, free resources and local data.
pub fn views(context: &Context) -> BoxFuture<'_, Result<Vec<NodeView>, Problem>> {
    Box::pin(async move {
        let members = context.mesh.members().await?;
        let addresses: BTreeMap<NodeId, Vec<String>> =
            members.into_iter().map(|member| (NodeId::new(member.id), member.addresses)).collect();
        let me = NodeId::new(context.mesh.id());
        let mut means = capacity::of_all(&context.mesh).await?;
        let query = move |core: &Core, now| {
            let all = core.conditions(now);
            let mut kept = kept(core);
            core.nodes()
                .map(|node| {
                    let addresses = addresses.get(&node.id).cloned().unwrap_or_default();
                    let volumes = kept.remove(&node.id).unwrap_or_default();
                    let conditions = all.of_node(node.name());
                    NodeView {
                        means: means.remove(node.id.as_str()),
                        volumes,
                        conditions,
                        ..view(core, node, &me, addresses)
                    }
                })
                .collect()
        };
        context.query(query).await
    })
}

/// Finds a node by id, id prefix (at least four digits) or name. `self` means the local node.
pub async fn find(context: &Context, wanted: &str) -> Result<NodeView, Problem> {
    let views = views(context).await?;
    let fits = |view: &&NodeView| naming::is_called(&view.id, &view.name, wanted) || (wanted == "self" && view.is_self);
    let mut found: Vec<&NodeView> = views.iter().filter(fits).collect();
    naming::prefer(&mut found, |view| view.id.as_str() == wanted || (wanted == "self" && view.is_self));
    if found.len() > 1
        && let Some(id) = naming::keeper(&context.mesh.members().await?, wanted)
    {
        found.retain(|view| view.name != wanted || view.id == id.as_str());
    }
    match found.as_slice() {
        [one] => Ok((*one).clone()),
        [] => Err(Problem::not_found(format!("no node {wanted}; `shoal node ls` lists them"))),
        _ => Err(Problem::conflict(format!("{} nodes are called {wanted}; give the id", found.len()))),
    }
}

fn view(cluster: &Cluster, node: &Node, me: &str, addresses: Vec<String>) -> NodeView {
    let mut reserved = Amount::default();
    let mut instances = 0;
    for row in cluster.instances().filter(|row| row.node == node.id && !row.phase.ended()) {
        if cluster.holds_resources(row) {
            reserved.cpu_nanos = reserved.cpu_nanos.saturating_add(row.reserved.cpu_nanos);
            reserved.memory_bytes = reserved.memory_bytes.saturating_add(row.reserved.memory_bytes);
        }
        instances += 1;
    }
    NodeView {
        id: node.id.clone(),
        name: node.name().to_owned(),
        site: node.facts.site.clone(),
        liveness: node.liveness,
        absence: node.absence(),
        availability: node.policy.availability,
        labels: merged_labels(&node.facts, &node.policy),
        worker: node.is_worker,
        arch: node.facts.arch.clone(),
        capacity: node.facts.capacity,
        devices: node.facts.devices.clone(),
        generic_resources: node.facts.generic_resources.iter().cloned().collect(),
        reserved,
        instances,
        version: node.facts.version.clone(),
        addresses,
        is_self: node.id == me,
        conditions: Vec::new(),
        means: None,
        volumes: BTreeMap::new(),
    }
}

/// Maps each volume name or writable bind-mount path to the service replicas that use it.
pub(crate) type LocalData = BTreeMap<String, Vec<String>>;

/// Returns, for each node, the service volumes and bind-mounted directories that are stored only on
/// that node. Volumes of removed services are included.
pub(crate) fn kept(cluster: &Cluster) -> BTreeMap<NodeId, LocalData> {
    let mut nodes: BTreeMap<NodeId, LocalData> = BTreeMap::new();
    for row in cluster.homes() {
        if let Some(node) = row.home() {
            nodes.entry(node.clone()).or_default().entry(row.volume.clone()).or_default();
        }
    }
    for (row, service) in cluster.services().filter(|(row, _)| !row.spec.template.container.mounts.is_empty()) {
        for number in 0..service.spec.replicas().unwrap_or(0) {
            let slot = Slot::Number(number);
            for home in
                home::kept(&row.spec, &row.id, &slot).iter().filter_map(|kept| cluster.home(&kept.volume, number))
            {
                if let Some(tasks) = home.home().and_then(|node| nodes.get_mut(node)?.get_mut(&home.volume)) {
                    tasks.push(slot.task_name(&service.spec.name));
                }
            }
        }
    }
    nodes
}
