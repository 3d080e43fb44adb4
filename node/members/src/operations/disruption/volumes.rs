//! Moves volumes off a node that is not drained, and waits until their replicas run again.

use crate::Context;
use base::poll::Attempts;
use client::view::Done;
use client::{Problem, ProblemKind, request};
use operation::{Call, Operation};
use scheduler::core::Core;
use service::{NodeId, Phase};
use std::sync::Arc;
use std::time::Duration;
use storage::operations::drain::{self, Targets};
use text::quantity::show_duration;
use tokio::time::Instant;

/// Maximum time for a replica to start on its new home.
const START_WITHIN: Duration = Duration::from_secs(60);
/// The time for which `volume move` waits.
const MOVE_WITHIN: Duration = Duration::from_secs(5 * 3_600);
const POLL_EVERY: Duration = Duration::from_millis(50);
/// Number of attempts to start the moves. The home changes the records of those that have begun.
const WRITES_MAX: usize = 3;

/// The state of a handover.
enum Progress {
    Done,
    /// The text says what has not happened yet.
    Pending(String),
    Failed(String),
}

impl Operation<Context> for request::VolumeMove {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<Done, Problem> {
        let volume = &self.volume;
        let node = operation::nodes::find(context, self.node.as_deref().unwrap_or("self")).await?;
        let targets = drain::plan(&context.storage, &node.id, Some(volume), true).await?;
        let Some(to) = targets.get(volume).cloned() else {
            return Err(Problem::not_found(format!(
                "no replica on {} can move with a volume {volume}: its service may have no replicas or a writable \
                 bind mount, or another move has not ended or has just been cancelled; see `shoal volume ls`",
                node.name
            )));
        };
        hand_over(context, call, &node.id, &targets, MOVE_WITHIN).await.map_err(Problem::failed)?;
        let subject = context.query(move |core, _| core.name_of(&to)).await?;
        Ok(Done { subject, durability: None, count: Some(targets.len()) })
    }
}

/// Moves the volumes in `targets` away from `node`. The moves continue after `limit`.
pub(super) async fn hand_over(
    context: &Context,
    call: &Call,
    node: &NodeId,
    targets: &Targets,
    limit: Duration,
) -> Result<(), String> {
    if targets.is_empty() {
        return Ok(());
    }
    let began = Instant::now();
    // The records change one by one. The home waits until the first needs no drain, so that it
    // finds all volumes of a replica moving.
    for needs_no_drain in [false, true] {
        let mut written = Ok(());
        for _ in 0..WRITES_MAX {
            written = drain::write(&context.storage, call, node, Some(targets), needs_no_drain).await;
            if !written.as_ref().is_err_and(|problem| problem.kind == ProblemKind::Conflict) {
                break;
            }
        }
        written.map_err(|problem| format!("failed to start the move of the volumes: {problem}"))?;
    }
    context.handle.barrier.pass().await;
    wait(context, node, targets, limit, moves).await?;
    // The new home may need this node to confirm that it has the current data.
    wait(context, node, targets, limit.saturating_sub(began.elapsed()).min(START_WITHIN), starts).await
}

async fn wait(
    context: &Context,
    node: &NodeId,
    targets: &Targets,
    limit: Duration,
    progress: fn(&Core, &NodeId, &Targets) -> Progress,
) -> Result<(), String> {
    let mut attempts = Attempts::within(limit, POLL_EVERY);
    loop {
        let node = node.clone();
        let targets = targets.clone();
        let state = context.query(move |core, _| progress(core, &node, &targets)).await;
        match state.map_err(|problem| problem.detail)? {
            Progress::Done => return Ok(()),
            Progress::Failed(cause) => return Err(cause),
            Progress::Pending(_) if attempts.again().await => {}
            Progress::Pending(text) => {
                return Err(format!("{text} within {}", show_duration(Duration::from_secs(limit.as_secs()))));
            }
        }
    }
}

fn moves(core: &Core, node: &NodeId, targets: &Targets) -> Progress {
    if let Some(cause) = core.broken_handover(node, targets) {
        return Progress::Failed(cause);
    }
    let remaining = core.homes().filter(|home| home.home() == Some(node) && targets.contains_key(&home.volume));
    // A failure counts once the other moves have ended.
    let Some(home) = remaining.max_by_key(|home| home.moving_to.is_some()) else { return Progress::Done };
    let volume = &home.volume;
    match (&home.moving_to, &home.move_failure) {
        (Some(to), _) => Progress::Pending(format!("volume {volume} has not arrived on {}", core.name_of(to))),
        (None, Some(failure)) => {
            Progress::Failed(format!("failed to move volume {volume} to {}: {}", failure.to, failure.message))
        }
        (None, None) => Progress::Failed(format!("the move of volume {volume} was cancelled")),
    }
}

fn starts(core: &Core, _: &NodeId, targets: &Targets) -> Progress {
    for (volume, to) in targets {
        let mut users = core.slots_with_data(to);
        users.retain(|slot| slot.volumes.contains(volume));
        // If some users of the volume have a standby, wait only for those. Otherwise wait for all.
        let has_standby = users.iter().any(|slot| slot.service.spec.standby.is_some());
        for slot in &users {
            let spec = &slot.service.spec;
            let runs = core.instances_of(slot.service_id).any(|row| row.node == *to && row.phase == Phase::Running);
            if spec.standby.is_some() == has_standby && !spec.mode.is_job() && !runs {
                return Progress::Pending(format!("service {} has not started on {}", spec.name, core.name_of(to)));
            }
        }
    }
    Progress::Done
}
