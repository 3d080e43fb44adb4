//! The consensus group as operators see it.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The state of the group, as one node finds it by asking the voters.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct GroupStatus {
    /// 0 until the first write forms the group. Each recovery raises it.
    pub generation: u32,
    /// The name of the leader, if a majority follows one.
    pub leader: Option<String>,
    pub voters: Vec<VoterStatus>,
    /// After a recovery, the seconds for which a leader grants no lock.
    pub fence_seconds: Option<u64>,
    /// The reason why the group does not work, with the next command.
    pub problem: Option<String>,
}

/// One node that keeps the group's log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct VoterStatus {
    /// The node's id.
    pub id: String,
    pub name: String,
    pub site: String,
    pub role: VoterRole,
    /// The number of entries that it has yet to apply, compared with the most advanced voter.
    pub lag: Option<u64>,
}

/// The part that a node plays in the group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum VoterRole {
    Leader,
    Follower,
    /// It keeps a copy and has no vote.
    Learner,
    /// It does not answer, or has lost its copy.
    Missing,
}

impl VoterRole {
    /// Returns the word for tables.
    pub fn name(self) -> &'static str {
        match self {
            Self::Leader => "leader",
            Self::Follower => "follower",
            Self::Learner => "learner",
            Self::Missing => "missing",
        }
    }
}

/// The result of a recovery.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct RecoveredGroup {
    pub generation: u32,
    /// The name of the node whose copy the group continues from.
    pub source: String,
    pub keys: usize,
    /// The number of sessions and locks that the recovery ended.
    pub ended: usize,
    /// The seconds for which no lock is granted, so that former holders have stopped.
    pub fence_seconds: u64,
    /// The former voters that did not answer.
    pub lost: Vec<String>,
}
