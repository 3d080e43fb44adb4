//! The facts by which a pass decides whether this node acts.

use kernel::sync::locked;
use scheduler::condition::report::Symptom;
use scheduler::core::Core;
use scheduler::steward::{Rank, rank, sort_key};
use service::NodeId;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use tokio::time::Instant;

/// The knowledge that a node has of its mesh. Each stage includes the earlier ones.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stage {
    /// The node may have only the rows from its own disk.
    #[default]
    Starting,
    /// The node has received the state of the others, or has given up waiting for it.
    Settled,
    /// The node has had time to notice the members that are down.
    KnowsLiveness,
    /// The table is complete and has equalled that of another member, if there is one. Work that
    /// deletes or undoes something needs this stage. A node that restarts alone does not reach it.
    Current,
}

impl Stage {
    /// Returns the stage of the node that runs `core`.
    #[must_use]
    pub fn of(core: &Core) -> Self {
        if core.is_current() {
            Self::Current
        } else if core.knows_liveness() {
            Self::KnowsLiveness
        } else if core.settled() {
            Self::Settled
        } else {
            Self::Starting
        }
    }
}

/// The members that may act, as one node sees them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Ranking {
    pub me: NodeId,
    /// The name of each member in [`Core::acting`].
    pub candidates: BTreeMap<NodeId, String>,
}

impl Ranking {
    /// Returns the name of the member that acts first on `subject`.
    #[must_use]
    pub fn first(&self, subject: &str) -> Option<&str> {
        self.candidates.iter().min_by_key(|&(id, _)| sort_key(subject, id)).map(|(_, name)| name.as_str())
    }
}

/// The stage and the ranking at one moment.
#[derive(Debug, Clone, Default)]
pub(super) struct Position {
    pub(super) stage: Stage,
    pub(super) ranking: Arc<Ranking>,
}

impl Position {
    pub(super) fn rank(&self, subject: &str) -> Option<Rank> {
        rank(subject, &self.ranking.me, self.ranking.candidates.keys()).filter(|_| self.stage >= Stage::Settled)
    }
}

/// This node's position in the mesh at the start of a pass.
#[derive(Debug, Clone)]
pub struct Turn {
    pub(super) position: Position,
    pub(super) symptoms: Arc<Mutex<Vec<Symptom>>>,
    pub(super) last_progress: Arc<Mutex<Instant>>,
}

impl Turn {
    /// Returns this node's stage.
    #[must_use]
    pub fn stage(&self) -> Stage {
        self.position.stage
    }

    /// Returns the candidates, which a caller may narrow and give to [`rank`].
    #[must_use]
    pub fn ranking(&self) -> &Ranking {
        &self.position.ranking
    }

    /// Returns this node's rank for `subject`. A worker has none, and neither has a node that has
    /// not settled.
    #[must_use]
    pub fn rank(&self, subject: &str) -> Option<Rank> {
        self.position.rank(subject)
    }

    /// Returns true if this node ranks first for `subject`.
    #[must_use]
    pub fn is_mine(&self, subject: &str) -> bool {
        self.rank(subject) == Some(Rank::FIRST)
    }

    /// Restarts the time limit of this pass. Work of any size calls it whenever it has advanced.
    pub fn note_progress(&self) {
        *locked(&self.last_progress) = Instant::now();
    }

    /// Replaces the controller's symptoms. They last until the next call, or until the controller
    /// stands down.
    pub fn report(&self, symptoms: Vec<Symptom>) {
        *locked(&self.symptoms) = symptoms;
    }
}
