//! Endpoints that list nodes and change their labels and availability.

use super::kv::{soon, word};
use super::reply::{Body, Problem, json};
use super::services::shown;
use super::{Call, Context, drain};
use crate::cluster::{capacity, naming, policy};
use crate::merged_labels;
use client::view::{Done, NodePatch, NodeView, VolumesAtDrain};
use container::Amount;
use hyper::Response;
use p2p::table::{Body as RowBody, Key, Row};
use scheduler::core::Core;
use service::{Availability, Node, NodePolicy};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

type Answer = Result<Response<Body>, Problem>;

pub(super) async fn list(context: &Context) -> Answer {
    Ok(json(200, &views(context).await?))
}

pub(super) async fn get(context: &Context, call: &Call) -> Answer {
    Ok(json(200, &find(context, call.part("node")).await?))
}

/// Returns where the instances of a node would go if the node were drained.
pub(super) async fn moves(context: &Context, call: &Call) -> Answer {
    let id = find(context, call.part("node")).await?.id;
    let targets = match call.text("volumes") {
        Some("move") => drain::plan(context, &id, None).await?,
        Some("leave") | None => drain::Targets::new(),
        Some(other) => return Err(Problem::bad_request(format!("volumes={other}: expected move or leave"))),
    };
    let moves = context.handle.query(move |core, _| core.moves(&id, &targets)).await.ok_or_else(Problem::ending)?;
    Ok(json(200, &moves))
}

pub(super) async fn patch(context: &Context, call: &Call) -> Answer {
    let request: NodePatch = call.json()?;
    let node = find(context, call.part("node")).await?;
    for key in request.label_add.keys().chain(&request.label_rm) {
        service::check_name(key).map_err(|reason| Problem::bad_request(format!("label: {reason}")))?;
    }
    let id = node.id.clone();
    let look = move |core: &Core, _| core.nodes().find(|known| known.id == id).map(|known| known.facts.labels.clone());
    let own = context.handle.query(look).await.flatten().ok_or_else(Problem::ending)?;
    let drains = request.availability == Some(Availability::Drain);
    if request.volumes.is_some() && !drains {
        return Err(Problem::bad_request("volumes: only valid when availability is set to `drain`"));
    }
    // Plan the volume moves before writing anything. If no node can take a volume, the request then
    // fails without having changed the node.
    let wait = call.number("wait_ms")?.map_or(Duration::MAX, Duration::from_millis).min(drain::PREPARE_WITHIN);
    let plan = match request.volumes {
        Some(VolumesAtDrain::Move) => Some(drain::plan(context, &node.id, Some(Instant::now() + wait)).await?),
        Some(VolumesAtDrain::Leave) => None,
        None => Some(drain::Targets::new()),
    };
    let mut durability = None;
    if !request.label_add.is_empty() || !request.label_rm.is_empty() {
        let label = |policy: &mut NodePolicy| {
            for (key, value) in &request.label_add {
                policy.hidden_labels.retain(|hidden| hidden != key);
                policy.labels.insert(key.clone(), value.clone());
            }
            for key in &request.label_rm {
                let was_there = policy.labels.remove(key).is_some();
                if own.contains_key(key) && !policy.hidden_labels.contains(key) {
                    policy.hidden_labels.push(key.clone());
                } else if !was_there {
                    return Err(Problem::not_found(format!("{} has no label {key}", node.name)));
                }
            }
            Ok(())
        };
        durability = Some(write(context, call, policy::labels_key(&node.id), label).await?);
    }
    if let Some(availability) = request.availability {
        let set = |policy: &mut NodePolicy| {
            policy.availability = availability;
            Ok(())
        };
        durability = Some(write(context, call, policy::availability_key(&node.id), set).await?);
        drain::write(context, call, &node.id, plan.as_ref()).await?;
    }
    let said = policy::read(&context.mesh, &node.id).await.1.unwrap_or_default();
    let id = node.id.clone();
    shown(context, move |core| core.nodes().find(|node| node.id == id).is_none_or(|node| node.policy == said)).await;
    Ok(json(200, &Done { subject: node.name, durability, count: None }))
}

/// Applies `change` to the replicated record at `key`, which holds either a node's availability or
/// its labels. Fails if the record changes concurrently.
///
/// Older versions stored labels in the availability record, so a newly created labels record starts
/// with a copy of those labels.
async fn write(
    context: &Context,
    call: &Call,
    key: Key,
    change: impl FnOnce(&mut NodePolicy) -> Result<(), Problem>,
) -> Result<String, Problem> {
    let (mesh, actor) = (context.mesh.clone(), call.actor.clone());
    let held = mesh.get(key.clone()).await?;
    let mut said = match (&held, policy::subject(&key.id)) {
        (Some(row), _) => row.body.parse().unwrap_or_default(),
        (None, (node, true)) => {
            let (labels, hidden_labels) =
                policy::read(&mesh, node).await.1.map(|old| (old.labels, old.hidden_labels)).unwrap_or_default();
            NodePolicy { labels, hidden_labels, ..NodePolicy::default() }
        }
        (None, _) => NodePolicy::default(),
    };
    said.v = 1;
    change(&mut said)?;
    let body = RowBody::json(&said).expect("the value serializes to JSON");
    let wanted = key.clone();
    let check = move |get: &dyn Fn(&Key) -> Option<Row>| get(&wanted) == held;
    let written = soon(context, async move { mesh.put_if(Some(actor), key, body, check).await }).await?;
    Ok(word(written.durability))
}

/// Finds a node by id, id prefix (at least four digits) or name. `self` means the local node.
pub(super) async fn find(context: &Context, wanted: &str) -> Result<NodeView, Problem> {
    let views = views(context).await?;
    let fits = |view: &&NodeView| {
        view.id == wanted
            || view.name == wanted
            || (wanted == "self" && view.is_self)
            || (wanted.len() >= 4 && view.id.starts_with(wanted))
    };
    let mut found: Vec<&NodeView> = views.iter().filter(fits).collect();
    if found.len() > 1
        && let Some(id) = naming::keeper(&context.mesh.members().await?, wanted)
    {
        found.retain(|view| view.name != wanted || view.id == id);
    }
    match found.as_slice() {
        [one] => Ok((*one).clone()),
        [] => Err(Problem::not_found(format!("no node {wanted}; `shoal node ls` lists them"))),
        _ => Err(Problem::conflict(format!("{} nodes are called {wanted}; give the id", found.len()))),
    }
}

async fn views(context: &Context) -> Result<Vec<NodeView>, Problem> {
    let members = context.mesh.members().await?;
    let addresses: BTreeMap<String, Vec<String>> =
        members.into_iter().map(|member| (member.id.to_string(), member.addresses)).collect();
    let me = context.mesh.id().to_string();
    let mut means = capacity::of_all(&context.mesh).await?;
    let look = move |core: &Core, now| {
        let all = core.conditions(now);
        let mut kept = drain::kept(core);
        core.nodes()
            .map(|node| {
                let addresses = addresses.get(&node.id).cloned().unwrap_or_default();
                let volumes = kept.remove(&node.id).unwrap_or_default();
                let conditions = Some(all.of_node(node.name()));
                NodeView { means: means.remove(&node.id), volumes, conditions, ..view(core, node, &me, addresses) }
            })
            .collect()
    };
    context.handle.query(look).await.ok_or_else(Problem::ending)
}

fn view(core: &Core, node: &Node, me: &str, addresses: Vec<String>) -> NodeView {
    let mut reserved = Amount::default();
    let mut instances = 0;
    for row in core.instances().filter(|row| row.node == node.id && !row.phase.ended()) {
        reserved.cpu_nanos = reserved.cpu_nanos.saturating_add(row.reserved.cpu_nanos);
        reserved.memory_bytes = reserved.memory_bytes.saturating_add(row.reserved.memory_bytes);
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
        reader: core.is_reader(&node.id),
        arch: node.facts.arch.clone(),
        capacity: node.facts.capacity,
        devices: node.facts.devices.clone(),
        generic_resources: node.facts.generic_resources.iter().cloned().collect(),
        reserved,
        instances,
        version: node.facts.version.clone(),
        addresses,
        is_self: node.id == me,
        conditions: None,
        means: None,
        volumes: BTreeMap::new(),
    }
}
