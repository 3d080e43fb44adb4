//! Describes a rebalance for operators: past and planned moves, and the services that stay.

use super::layout::{Layout, Step};
use super::{FAILURE_CHARS_MAX, MOVED, target};
use crate::condition::one_line;
use crate::core::Core;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use service::{InstanceRow, NodeId, Phase, RebalanceRow};
use std::collections::BTreeSet;

/// Maximum number of planned moves in a plan.
const MOVES_MAX: usize = 200;
/// Maximum number of pairs of a service and a node that a plan examines before it stops. The
/// scheduler decides nothing meanwhile.
const WORK_MAX: usize = 200_000;

/// The state of the latest rebalance, and the moves that a rebalance would make from now on.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RebalancePlan {
    /// The latest request, if there has been one.
    pub request: Option<RebalanceRow>,
    /// The moves since that request, followed by the planned ones in their order.
    pub moves: Vec<RebalanceMove>,
    /// True if the plan was cut short, so that more moves may follow.
    pub is_partial: bool,
    /// The services without a current or planned move.
    pub stays: Vec<Stay>,
}

/// The move of one replica to a less loaded node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct RebalanceMove {
    /// The replica's name, such as `web.1`.
    pub replica: String,
    /// The id of the instance that is replaced.
    pub instance: String,
    /// The name of the source node.
    pub from: String,
    /// The name of the target node.
    pub to: String,
    pub state: MoveState,
    /// The reason why the move failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<String>,
}

/// The progress of a move.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(rename = "RebalanceMoveState")]
pub enum MoveState {
    Moved,
    Failed,
    Moving,
    Planned,
}

/// A service whose replicas stay on their nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "RebalanceStay", extend("x-public" = true))]
pub struct Stay {
    pub service: String,
    pub reason: String,
}

impl Core {
    /// Returns the progress of the latest rebalance, and the moves that are left.
    #[must_use]
    pub fn rebalance_plan(&self) -> RebalancePlan {
        let mut begun: Vec<_> = self.instances().filter_map(|row| Some((self.move_progress(row)?, row))).collect();
        begun.sort_by_key(|(state, row)| (*state, row.changed_ms));
        let mut busy: BTreeSet<&str> = BTreeSet::new();
        let mut moves = Vec::new();
        for (state, row) in begun {
            busy.extend((state == MoveState::Moving).then_some(row.service.as_str()));
            moves.extend(target(row).map(|to| self.described(row, &row.node, to, state)));
        }
        let mut layout = Layout::of(self);
        let mut planned = 0;
        let is_partial = loop {
            if planned == MOVES_MAX || layout.work > WORK_MAX {
                break true;
            }
            let Some(Step { row, from, to }) = layout.step(|_, _| true) else { break false };
            busy.insert(&row.service);
            moves.push(self.described(row, from, to, MoveState::Planned));
            planned += 1;
        };
        let stays = layout.stays.iter().filter(|(service, _)| !busy.contains(**service)).map(|(service, reason)| {
            Stay { service: (*service).to_owned(), reason: one_line(&reason.to_string(), FAILURE_CHARS_MAX) }
        });
        RebalancePlan { request: self.rebalance.request, moves, is_partial, stays: stays.collect() }
    }

    /// Returns the state of an instance's move, if that is under way or began after the request.
    fn move_progress(&self, row: &InstanceRow) -> Option<MoveState> {
        let handover = row.handover.as_ref()?;
        if row.rebalancing && row.phase == Phase::Running {
            return self.is_on_live_node(row).then_some(MoveState::Moving);
        }
        let has_moved = row.message == MOVED && handover.request_ms == self.rebalance.request_ms();
        has_moved.then_some(MoveState::Moved).or_else(|| self.handover_failure(row).map(|_| MoveState::Failed))
    }

    fn described(&self, row: &InstanceRow, from: &NodeId, to: &NodeId, state: MoveState) -> RebalanceMove {
        RebalanceMove {
            replica: row.slot.task_name(&row.service),
            instance: row.id.clone(),
            from: self.name_of(from),
            to: one_line(&self.name_of(to), FAILURE_CHARS_MAX),
            state,
            failure: self.handover_failure(row).map(|failure| one_line(failure, FAILURE_CHARS_MAX)),
        }
    }
}
