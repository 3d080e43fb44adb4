//! Moves service volumes off a node that is being drained.
//!
//! This module chooses a target node for each volume. It starts the move by writing the target into
//! the volume's replicated location record, [`VolumeHome`].

use super::reply::Problem;
use super::{Call, Context};
use p2p::table::{Body, Key, Row, Table};
use scheduler::core::Core;
use scheduler::home;
use scheduler::model::{Node, NodeId, NodeLiveness, Slot, VolumeHome};
use scheduler::place::Used;
use scheduler::relocate::{self, SlotWithData};
use std::collections::BTreeMap;

/// Maps each volume name or writable bind-mount path to the service replicas that use it.
pub(super) type LocalData = BTreeMap<String, Vec<String>>;

/// Returns, for each node, the service volumes and bind-mounted directories that are stored only on
/// that node. Volumes of removed services are included.
pub(super) fn kept(core: &Core) -> BTreeMap<NodeId, LocalData> {
    let mut nodes: BTreeMap<NodeId, LocalData> = BTreeMap::new();
    for row in core.homes() {
        if let Some(node) = row.home() {
            nodes.entry(node.clone()).or_default().entry(row.volume.clone()).or_default();
        }
    }
    for slot in slots(core) {
        for row in slot.homes {
            let tasks = row.home().and_then(|node| nodes.get_mut(node)?.get_mut(&row.volume));
            if let Some(tasks) = tasks {
                tasks.push(slot.slot.task_name(&slot.service.spec.name));
            }
        }
    }
    nodes
}

/// One replica of a service that has mounts, with the records of which node stores each of the
/// replica's volumes.
struct Holder<'a> {
    service: &'a scheduler::service::Service,
    service_id: &'a str,
    slot: Slot,
    homes: Vec<&'a VolumeHome>,
}

fn slots(core: &Core) -> impl Iterator<Item = Holder<'_>> {
    let with = core.services().filter(|(row, _)| !row.spec.template.container.mounts.is_empty());
    with.flat_map(move |(row, service)| {
        (0..service.spec.replicas().unwrap_or(0)).map(move |number| {
            let slot = Slot::Number(number);
            let mounts = home::kept(&row.spec, &row.id, &slot);
            let homes = mounts.iter().filter_map(|kept| core.home(&kept.volume, number)).collect();
            Holder { service, service_id: &row.id, slot, homes }
        })
    })
}

/// Chooses target nodes for the service volumes that have their data on `node`. Skips volumes that
/// are already moving to a living node.
pub(super) async fn plan(context: &Context, node: &NodeId) -> Result<BTreeMap<String, NodeId>, Problem> {
    let node = node.clone();
    let look = move |core: &Core, _| {
        let lives = |id: &NodeId| {
            let mut nodes = core.nodes();
            nodes.any(|node| node.id == *id && matches!(node.liveness, NodeLiveness::Alive | NodeLiveness::Suspect))
        };
        let waits = |row: &&&VolumeHome| row.home() == Some(&node) && !row.moving_to.as_ref().is_some_and(lives);
        let tied: Vec<SlotWithData<'_>> = slots(core)
            .map(|holder| SlotWithData {
                service: holder.service,
                service_id: holder.service_id,
                volumes: holder.homes.iter().filter(waits).map(|row| row.volume.clone()).collect(),
            })
            .filter(|tied| !tied.volumes.is_empty())
            .collect();
        let mut used: BTreeMap<NodeId, Used> = BTreeMap::new();
        for row in core.instances().filter(|row| !row.phase.ended()) {
            used.entry(row.node.clone()).or_default().add(row);
        }
        let others = core.nodes().filter(|other| other.id != node && !core.is_reader(&other.id));
        let others: Vec<&Node> = others.collect();
        // A volume cannot move to a node that already has a volume of the same name; `has` checks
        // for that. Nodes with an older shoal version do not report their volumes, so `has` always
        // returns true for them.
        let names = |home: &VolumeHome, node: &Node| home.node == node.id || home.moving_to.as_ref() == Some(&node.id);
        let has = |node: &Node, volume: &str| {
            node.facts.volumes.as_ref().is_none_or(|volumes| volumes.contains_key(volume))
                || core.homes().any(|home| home.volume == volume && names(home, node))
        };
        relocate::plan(&tied, others.iter().copied(), &mut used, has)
    };
    let planned = context.handle.look(look).await.ok_or_else(Problem::ending)?;
    planned.map_err(|why| Problem::new(422, "refused", format!("{why}. Nothing was changed")))
}

/// Starts the moves in `plan` by writing each target node into the volume's replicated location
/// record. `node` sees the change and transfers the data. If `plan` is `None`, cancels all moves
/// away from `node`.
pub(super) async fn write(
    context: &Context,
    call: &Call,
    node: &NodeId,
    plan: Option<&BTreeMap<String, NodeId>>,
) -> Result<(), Problem> {
    let rows = context.mesh.rows_with(Table::VOLUME_HOME, "", true).await?;
    for row in rows.into_iter().filter(|row| !row.deleted) {
        let Ok(home) = row.body.parse::<VolumeHome>() else { continue };
        let to = match plan {
            Some(plan) => plan.get(&home.volume).cloned().or_else(|| home.moving_to.clone()),
            None => None,
        };
        if home.home() != Some(node) || home.moving_to == to {
            continue;
        }
        let body = Body::json(&VolumeHome { moving_to: to, ..home }).expect("the value serializes to JSON");
        let (key, actor) = (row.key.clone(), call.actor.clone());
        let stands = move |get: &dyn Fn(&Key) -> Option<Row>| get(&row.key).as_ref() == Some(&row);
        let _ = context.mesh.put_if(Some(actor), key, body, stands).await?;
    }
    Ok(())
}
