//! Moves service volumes off a node that is being drained.
//!
//! This module chooses a target node for each volume, checks it, and writes it into the volume's
//! [`VolumeHome`]. The home then copies the data. A home of an older release stops the replica
//! first, so its targets must have fetched the images before.

use super::context::{Call, Context};
use crate::host::traits::{Content, VolumeStatus};
use crate::volumes::VolumeError;
use crate::volumes::fetches::ImageState;
use client::{Problem, ProblemKind};
use p2p::table::{Body, Key, Row, Table};
use scheduler::core::Core;
use scheduler::home;
use scheduler::place::Used;
use scheduler::relocate::{self, RelocateError};
use service::{Node, NodeId, NodeLiveness, Slot, VolumeHome};
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};
use text::quantity::show_total;

/// Maximum time that a request waits for images. Clients give up after 60 s.
pub(super) const PREPARE_WITHIN: Duration = Duration::from_secs(40);
/// Pause between two polls of the targets' image fetches.
const POLL_EVERY: Duration = Duration::from_millis(200);

/// The target node of each volume.
pub(super) type Targets = BTreeMap<String, NodeId>;
/// The reason why a node cannot take a volume, by node and volume.
type Refusals = BTreeMap<(NodeId, String), String>;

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
    for (row, service) in core.services().filter(|(row, _)| !row.spec.template.container.mounts.is_empty()) {
        for number in 0..service.spec.replicas().unwrap_or(0) {
            let slot = Slot::Number(number);
            for home in home::kept(&row.spec, &row.id, &slot).iter().filter_map(|kept| core.home(&kept.volume, number))
            {
                if let Some(tasks) = home.home().and_then(|node| nodes.get_mut(node)?.get_mut(&home.volume)) {
                    tasks.push(slot.task_name(&service.spec.name));
                }
            }
        }
    }
    nodes
}

/// The planned move of one volume.
struct Step {
    volume: String,
    to: NodeId,
    to_name: String,
    /// The images of the replicas that use the volume.
    images: BTreeSet<String>,
}

/// The result of checking the target of a [`Step`].
enum Readiness {
    Ready,
    Fetching(String),
    Refused(String),
}

/// Chooses and checks targets for the service volumes on `node`, and changes nothing in the table.
/// With a `deadline`, also has the targets fetch the images, and waits for them until then.
pub(super) async fn plan(context: &Context, node: &NodeId, deadline: Option<Instant>) -> Result<Targets, Problem> {
    let source = node.clone();
    if let Some(name) =
        context.handle.query(move |core, _| core.unmovable_service(&source).map(str::to_owned)).await.flatten()
    {
        let reason = format!("service {name} would start again with an update that failed");
        return Err(refused(&format!("{reason}; run `shoal service rollback {name}` first")));
    }
    let mut refusals = Refusals::new();
    'plan: loop {
        let source = node.clone();
        let known = refusals.clone();
        let steps = context.handle.query(move |core, _| choose(core, &source, &known)).await;
        let steps = steps.ok_or_else(Problem::ending)?.map_err(|error| refused(&error.to_string()))?;
        let mut incoming: BTreeMap<&NodeId, u64> = BTreeMap::new();
        let mut fetching = None;
        for step in &steps {
            let source = status_at_source(context, node, &step.volume).await?;
            let size = source.bytes;
            let bytes = *incoming.entry(&step.to).and_modify(|sum| *sum = sum.saturating_add(size)).or_insert(size);
            let reason = match check_target(context, node, step, bytes, deadline.is_some()).await {
                Ok(Readiness::Refused(reason)) => reason,
                Err(error) if error.is_silence() => error.to_string(),
                Ok(Readiness::Fetching(_)) if source.has_mirrors => continue,
                Ok(Readiness::Fetching(image)) => {
                    fetching = Some(format!("{} is fetching the image {image}", step.to_name));
                    continue;
                }
                // Release 0.2.0 rejects these requests. It checks when the copy starts.
                Ok(Readiness::Ready) | Err(_) => continue,
            };
            refusals.insert((step.to.clone(), step.volume.clone()), reason);
            continue 'plan;
        }
        match fetching {
            None => return Ok(steps.into_iter().map(|step| (step.volume, step.to)).collect()),
            Some(text) if deadline.is_some_and(|deadline| Instant::now() >= deadline) => {
                return Err(Problem::new(
                    ProblemKind::TooEarly,
                    "try again",
                    format!("{text}; nothing was stopped yet"),
                ));
            }
            Some(_) => tokio::time::sleep(POLL_EVERY).await,
        }
    }
}

fn refused(reason: &str) -> Problem {
    Problem::refused(format!("{reason}. Nothing was changed"))
}

/// Chooses targets from the replicated state. Skips volumes that already move to a living node.
fn choose(core: &Core, source: &NodeId, refusals: &Refusals) -> Result<Vec<Step>, RelocateError> {
    let lives = |id: &NodeId| {
        core.nodes().any(|node| node.id == *id && matches!(node.liveness, NodeLiveness::Alive | NodeLiveness::Suspect))
    };
    let mut slots = core.slots_with_data(source);
    for row in core.homes().filter(|row| row.node == *source && row.moving_to.as_ref().is_some_and(lives)) {
        slots.iter_mut().for_each(|slot| slot.volumes.retain(|volume| *volume != row.volume));
    }
    slots.retain(|slot| !slot.volumes.is_empty());
    let mut used: BTreeMap<NodeId, Used> = BTreeMap::new();
    for row in core.instances().filter(|row| !row.phase.ended()) {
        used.entry(row.node.clone()).or_default().add(row);
    }
    let others: Vec<&Node> = core.placeable().filter(|node| node.id != *source).collect();
    let refusal = |node: &Node, volume: &str| {
        let names = |home: &VolumeHome| home.node == node.id || home.moving_to.as_ref() == Some(&node.id);
        match &node.facts.volumes {
            _ if node.is_worker || core.is_worker(source) => Some("volumes do not move to or from workers".to_owned()),
            None => Some("its version of shoal is too old".to_owned()),
            Some(_) if core.homes().any(|home| home.volume == volume && names(home)) => {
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
        Step { to_name: core.name_of(&to), volume, to, images }
    };
    Ok(targets.into_iter().map(step).collect())
}

fn taken(node: &str, volume: &str) -> String {
    format!("it has another volume {volume} (if that is a leftover copy: `shoal volume rm {node}:{volume}`)")
}

/// Describes a volume at its home, or returns an error if the home cannot send it.
async fn status_at_source(context: &Context, source: &NodeId, volume: &str) -> Result<VolumeStatus, Problem> {
    let reason = match context.volumes.status(source, volume, source).await {
        Ok(status) if status.content == Content::Absent => "its data is missing on its node".to_owned(),
        Ok(status) if status.is_mount => "it mounts a file system of its own".to_owned(),
        Ok(status) => return Ok(status),
        Err(error) if error.is_silence() => format!("its node does not answer: {error}"),
        // Release 0.2.0 rejects the request.
        Err(_) => return Ok(VolumeStatus::default()),
    };
    Err(refused(&format!("volume {volume} cannot move: {reason}")))
}

/// Asks a target whether it can take a volume, and `bytes` in all.
async fn check_target(
    context: &Context,
    source: &NodeId,
    step: &Step,
    bytes: u64,
    fetch: bool,
) -> Result<Readiness, VolumeError> {
    let status = context.volumes.status(&step.to, &step.volume, source).await?;
    if status.is_taken {
        return Ok(Readiness::Refused(taken(&step.to_name, &step.volume)));
    }
    if bytes >= status.free_bytes && bytes - status.free_bytes >= mirrored_bytes(context, source, step).await {
        let free = show_total(status.free_bytes);
        return Ok(Readiness::Refused(format!("its disk has space for {free}, not for {}", show_total(bytes))));
    }
    if fetch {
        for image in &step.images {
            match context.volumes.fetch(&step.to, image).await? {
                ImageState::Present => {}
                ImageState::Fetching => return Ok(Readiness::Fetching(image.clone())),
                ImageState::Failed(cause) => {
                    return Ok(Readiness::Refused(format!("failed to fetch {image}: {cause}")));
                }
            }
        }
    }
    Ok(Readiness::Ready)
}

/// Returns the bytes that the target already has of a volume and those that are used with it.
async fn mirrored_bytes(context: &Context, source: &NodeId, step: &Step) -> u64 {
    let mirrors = context.volumes.mirrors(&step.to).await.unwrap_or_default().into_iter();
    let own = mirrors.filter(|seen| seen.id.source == *source && seen.id.copy_as.is_none());
    own.filter(|seen| seen.id.volumes.contains(&step.volume)).map(|seen| seen.bytes).max().unwrap_or(0)
}

/// Starts the moves in `plan` by writing each target node into the volume's replicated location
/// record. `node` sees the change and transfers the data. If `plan` is `None`, cancels all moves
/// away from `node`. Always clears the failures of earlier moves.
pub(super) async fn write(
    context: &Context,
    call: &Call,
    node: &NodeId,
    plan: Option<&Targets>,
) -> Result<(), Problem> {
    let rows = context.mesh.rows_with(Table::VOLUME_HOME, "", true).await?;
    for row in rows.into_iter().filter(|row| !row.deleted) {
        let Ok(home) = row.body.parse::<VolumeHome>() else { continue };
        let to = match plan {
            Some(plan) => plan.get(&home.volume).cloned().or_else(|| home.moving_to.clone()),
            None => None,
        };
        if home.home() != Some(node) || (home.moving_to == to && home.move_failure.is_none()) {
            continue;
        }
        let is_copying = if home.moving_to == to { home.is_copying } else { to.is_some() };
        let body = Body::json(&VolumeHome { moving_to: to, is_copying, move_failure: None, ..home })
            .expect("the value serializes to JSON");
        let key = row.key.clone();
        let actor = call.actor.clone();
        let is_unchanged = move |get: &dyn Fn(&Key) -> Option<Row>| get(&row.key).as_ref() == Some(&row);
        let _ = context.mesh.put_if(Some(actor), key, body, is_unchanged).await?;
    }
    Ok(())
}
