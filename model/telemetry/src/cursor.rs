//! The point from which a follower of logs continues.

use crate::line::LineId;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use text::time::Nanos;

/// The point up to which the logs of one host have been read. It takes about 100 bytes for each
/// container. The host keeps no state for a follower.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "LogCursor")]
#[schemars(extend("x-public" = true))]
pub struct Cursor {
    /// Removed containers without an entry in `positions` have been read completely if all their
    /// files began before this time.
    pub horizon: Nanos,
    /// The next record of each container, by the first 16 digits of the container's ID.
    pub positions: BTreeMap<String, Position>,
}

/// The place of a record in a container's log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "LogPosition")]
pub struct Position {
    /// The time of the file's first record.
    pub first: Nanos,
    pub inode: u64,
    pub offset: u64,
    /// The number of calls in a row that did not find the log.
    pub absences: u8,
    /// The last match, if the log ended before all lines of its `after_context`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unfinished: Option<LineId>,
}
