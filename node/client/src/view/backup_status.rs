//! The state of scheduled backups.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The backups of one replica to one target of its policy. Times are in ms since 1970.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct BackupStatus {
    pub service: String,
    /// Empty if the service belongs to no stack.
    pub stack: String,
    /// A name such as `db.1`.
    pub replica: String,
    /// The name of the node that has the volumes.
    pub node: String,
    pub volumes: Vec<String>,
    pub target: String,
    /// The moment of the last snapshot. Absent before the first one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_ms: Option<u64>,
    /// The time that all copies of the last snapshot took.
    pub duration_ms: u64,
    /// The longest time for which the containers were frozen for it.
    pub frozen_ms: u64,
    /// The size of its files.
    pub bytes: u64,
    /// The repositories that hold it.
    pub copies: Vec<String>,
    /// The id of each of its copies.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub snapshots: Vec<String>,
    /// The oldest of the last verifications of these repositories. Absent if one had none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub verified_ms: Option<u64>,
    /// The time of the next attempt. It is in the past while that attempt waits or runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_ms: Option<u64>,
    pub is_overdue: bool,
    /// The number of attempts in a row that have failed or made too few copies.
    pub failures: u32,
    /// The cause of the last of these failures.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// Shortens the name `NODE:/FOLDER` of a repository to `NODE`. The address of a bucket stays.
pub fn without_folder(repository: &str) -> &str {
    repository.split_once(':').filter(|(_, rest)| rest.starts_with('/')).map_or(repository, |(node, _)| node)
}
