//! Moves service volumes off a node that is being drained.
//!
//! This module chooses a target node for each volume, checks it, and writes it into the volume's
//! [`VolumeHome`]. The home then copies the data.

use crate::Context;
use crate::volumes::VolumeError;
use crate::volumes::fetches::ImageState;
use crate::volumes::homes::replace;
use base::tables::shared::VOLUME_HOMES;
use client::Problem;
use host::traits::{Content, VolumeStatus};
use operation::Call;
use scheduler::core::{Cluster, Core};
use scheduler::place::Used;
use scheduler::relocate::{self, RelocateError};
use service::{Node, NodeId, NodeLiveness, VolumeHome};
use std::collections::{BTreeMap, BTreeSet};
use text::quantity::show_total;

/// The target node of each volume.
pub type Targets = BTreeMap<String, NodeId>;
/// The reason why a node cannot take a volume, by node and volume.
type Refusals = BTreeMap<(NodeId, String), String>;

/// The planned move of one volume.
struct Step {
    volume: String,
    to: NodeId,
    to_name: String,
    /// The images of the replicas that use the volume.
    images: BTreeSet<String>,
}

/// Chooses and checks targets for the service volumes on `node`, and changes nothing in the table.
/// With `only`, leaves out all but that volume and those that must stay with it. With `fetch`, also
/// has the targets start to fetch the images.
pub async fn plan(context: &Context, node: &NodeId, only: Option<&str>, fetch: bool) -> Result<Targets, Problem> {
    let source = node.clone();
    let volume = only.map(str::to_owned);
    let unmovable = move |core: &Core, _| core.unmovable_service(&source, volume.as_deref()).map(str::to_owned);
    if let Some(name) = context.handle.query(unmovable).await.flatten() {
        let reason = format!("service {name} would start again with an update that failed");
        return Err(refused(&format!("{reason}; run `shoal service rollback {name}` first")));
    }
    let mut refusals = Refusals::new();
    'plan: loop {
        let source = node.clone();
        let known = refusals.clone();
        let only = only.map(str::to_owned);
        let steps = context.handle.query(move |core, _| choose(core, &source, only.as_deref(), &known)).await;
        let steps = steps.ok_or_else(Problem::ending)?.map_err(|error| refused(&error.to_string()))?;
        let mut incoming: BTreeMap<&NodeId, u64> = BTreeMap::new();
        for step in &steps {
            let size = status_at_source(context, node, &step.volume).await?.bytes;
            let bytes = *incoming.entry(&step.to).and_modify(|sum| *sum = sum.saturating_add(size)).or_insert(size);
            let reason = match check_target(context, node, step, bytes, fetch).await {
                Ok(None) => continue,
                Ok(Some(reason)) => reason,
                Err(error) => error.to_string(),
            };
            refusals.insert((step.to.clone(), step.volume.clone()), reason);
            continue 'plan;
        }
        return Ok(steps.into_iter().map(|step| (step.volume, step.to)).collect());
    }
}

fn refused(reason: &str) -> Problem {
    Problem::refused(format!("{reason}. Nothing was changed"))
}

/// Chooses targets from the replicated state. Skips volumes that already move to a living node.
fn choose(
    cluster: &Cluster,
    source: &NodeId,
    only: Option<&str>,
    refusals: &Refusals,
) -> Result<Vec<Step>, RelocateError> {
    let lives = |id: &NodeId| {
        cluster
            .nodes()
            .any(|node| node.id == *id && matches!(node.liveness, NodeLiveness::Alive | NodeLiveness::Suspect))
    };
    let mut slots = cluster.slots_to_move(source, only);
    for row in cluster.homes().filter(|row| row.node == *source && row.moving_to.as_ref().is_some_and(lives)) {
        slots.iter_mut().for_each(|slot| slot.volumes.retain(|volume| *volume != row.volume));
    }
    slots.retain(|slot| !slot.volumes.is_empty());
    let mut used: BTreeMap<NodeId, Used> = BTreeMap::new();
    for row in cluster.instances().filter(|row| !row.phase.ended()) {
        used.entry(row.node.clone()).or_default().add(row);
    }
    let others: Vec<&Node> = cluster.nodes().filter(|node| node.id != *source).collect();
    let refusal = |node: &Node, volume: &str| {
        let names = |home: &VolumeHome| home.node == node.id || home.moving_to.as_ref() == Some(&node.id);
        match &node.facts.volumes {
            _ if node.is_worker || cluster.is_worker(source) => {
                Some("volumes do not move to or from workers".to_owned())
            }
            None => Some("it has not listed its volumes".to_owned()),
            Some(_) if cluster.homes().any(|home| home.volume == volume && names(home)) => {
                Some(format!("another replica has its volume {volume} there"))
            }
            Some(volumes) if volumes.contains_key(volume) => Some(taken(node.name(), volume)),
            Some(_) => refusals.get(&(node.id.clone(), volume.to_owned())).cloned(),
        }
    };
    let targets = relocate::plan(&slots, others.iter().copied(), &mut used, refusal)?;
    let step = |(volume, to): (String, NodeId)| {
        let users = slots.iter().filter(|slot| slot.volumes.contains(&volume));
        let images = users.map(|slot| slot.service.spec.template.container.image.clone()).collect();
        Step { to_name: cluster.name_of(&to), volume, to, images }
    };
    Ok(targets.into_iter().map(step).collect())
}

fn taken(node: &str, volume: &str) -> String {
    format!("it has another volume {volume} (if that is a leftover copy: `shoal volume rm {node}:{volume}`)")
}

/// Describes a volume at its home, or returns an error if the home cannot send it.
async fn status_at_source(context: &Context, source: &NodeId, volume: &str) -> Result<VolumeStatus, Problem> {
    let id = source.clone();
    let hangs = move |core: &Core, _| {
        let node = core.nodes().find(|node| node.id == id && node.is_stalled() && node.fitness().has_failed())?;
        Some(node.name().to_owned())
    };
    if let Some(name) = context.query(hangs).await? {
        let reason =
            format!("the disk of {name} hangs; `shoal service explain SERVICE` names the ways to start without it");
        return Err(refused(&format!("volume {volume} cannot move: {reason}")));
    }
    let reason = match context.volumes.status(source, volume, source).await {
        Ok(_) if volume.contains("{{") => "its name has a variable of the node".to_owned(),
        Ok(status) if status.content == Content::Absent => "its data is missing on its node".to_owned(),
        Ok(status) if status.is_mount => "it mounts a file system of its own".to_owned(),
        Ok(status) => return Ok(status),
        Err(error) if error.is_silence() => format!("its node does not answer: {error}"),
        Err(error) => error.to_string(),
    };
    Err(refused(&format!("volume {volume} cannot move: {reason}")))
}

/// Returns the reason why a target cannot take a volume and `bytes` in all, or `None` if it can.
async fn check_target(
    context: &Context,
    source: &NodeId,
    step: &Step,
    bytes: u64,
    fetch: bool,
) -> Result<Option<String>, VolumeError> {
    let status = context.volumes.status(&step.to, &step.volume, source).await?;
    if status.is_taken {
        return Ok(Some(taken(&step.to_name, &step.volume)));
    }
    if bytes >= status.free_bytes && bytes - status.free_bytes >= shadowed_bytes(context, source, step).await {
        let free = show_total(status.free_bytes);
        return Ok(Some(format!("its disk has space for {free}, not for {}", show_total(bytes))));
    }
    if fetch {
        for image in &step.images {
            match context.volumes.fetch(&step.to, image).await? {
                ImageState::Present => {}
                // The home waits for the images while the replicas still run.
                ImageState::Fetching => break,
                ImageState::Failed(cause) => {
                    return Ok(Some(format!("failed to fetch {image}: {cause}")));
                }
            }
        }
    }
    Ok(None)
}

/// Returns the bytes that the target already has of a volume and those that are used with it.
async fn shadowed_bytes(context: &Context, source: &NodeId, step: &Step) -> u64 {
    let shadows = context.volumes.shadows(&step.to).await.unwrap_or_default().into_iter();
    let own = shadows.filter(|seen| seen.id.source == *source && seen.id.copy_as.is_none());
    own.filter(|seen| seen.id.volumes.contains(&step.volume)).map(|seen| seen.bytes).max().unwrap_or(0)
}

/// Starts the moves in `plan` by writing each target node into the volume's replicated location
/// record. `node` sees the change and transfers the data. If `plan` is `None`, cancels all moves
/// away from `node`. Always clears the failures of earlier moves. Only with `needs_no_drain` do
/// the moves in `plan` happen on a node that is not drained. After an empty `plan`, such a node
/// cancels its moves by itself.
pub async fn write(
    context: &Context,
    call: &Call,
    node: &NodeId,
    plan: Option<&Targets>,
    needs_no_drain: bool,
) -> Result<(), Problem> {
    for home in VOLUME_HOMES.values(&context.mesh).await? {
        let to = match plan {
            Some(plan) => plan.get(&home.volume).cloned().or_else(|| home.moving_to.clone()),
            None => None,
        };
        // A second move must not make the home cancel one that it has begun, but `activate` must.
        let starts_moves = plan.is_some_and(|plan| !plan.is_empty());
        let goes_on = starts_moves && home.needs_no_drain && to.is_some() && home.moving_to == to;
        let needs_no_drain = goes_on || (needs_no_drain && plan.is_some_and(|plan| plan.contains_key(&home.volume)));
        let is_current = home.moving_to == to && home.needs_no_drain == needs_no_drain && home.move_failure.is_none();
        if home.home() != Some(node) || is_current {
            continue;
        }
        let is_copying = if home.moving_to == to { home.is_copying } else { to.is_some() };
        let changed = VolumeHome { moving_to: to, is_copying, needs_no_drain, move_failure: None, ..home.clone() };
        replace(Some(home), &changed).by(call.actor.clone()).apply(&context.mesh).await?;
    }
    Ok(())
}
