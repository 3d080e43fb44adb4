//! A log line as a search returns it.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use text::time::Nanos;

/// A log line with its origin. The container chose `text` and `fields`: show them as text only.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "LogLine")]
#[schemars(extend("x-public" = true))]
pub struct Line {
    /// Identifies the line. Sorting IDs as strings sorts lines by time.
    pub id: LineId,
    /// The time in RFC 3339 format, with nine decimal places.
    pub time: String,
    /// The name of the node.
    pub node: String,
    /// The full ID of the container.
    pub container: String,
    /// The name of the container.
    pub name: String,
    /// The name of the service, or empty.
    pub service: String,
    /// The replica's slot, such as `2`, or empty.
    pub slot: String,
    /// `stdout` or `stderr`.
    pub stream: String,
    /// The line without its line ending.
    pub text: String,
    /// The number of bytes that were cut from the end of a very long `text`.
    pub cut_bytes: u64,
    /// The values of a line that is a JSON object. Dots join nested keys.
    pub fields: BTreeMap<String, String>,
}

impl Line {
    /// Returns the replica (`web.2`), or the container's name if it belongs to no service.
    pub fn origin(&self) -> String {
        if self.slot.is_empty() { self.name.clone() } else { format!("{}.{}", self.service, self.slot) }
    }

    /// Returns the approximate size of the line in an answer.
    pub(super) fn bytes(&self) -> usize {
        /// The keys, the IDs and the time.
        const FIXED_BYTES: usize = 350;
        // JSON needs six bytes for a control character, and the fields repeat the text.
        let text = self.text.len() + 5 * self.text.bytes().filter(|byte| *byte < b' ').count();
        FIXED_BYTES
            + 2 * self.name.len()
            + text * if self.text.trim_ascii_start().starts_with(['{', '\x1b']) { 2 } else { 1 }
    }
}

/// The identity of a line. It orders lines by time, and lines of equal time as they were written.
/// It stays the same when the log is rotated or archived.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(into = "String", try_from = "String")]
#[schemars(rename = "LogLineId", with = "String")]
#[schemars(extend("x-public" = true))]
pub struct LineId {
    /// The time of the line.
    pub time: Nanos,
    /// The first 16 digits of the container's ID.
    pub(super) container: u64,
    /// A number that grows from one file of the container's log to the next.
    pub(super) file: u64,
    /// The offset of the line in its file.
    pub(super) offset: u64,
}

impl fmt::Display for LineId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}-{:016x}-{:016x}-{:012x}", self.time, self.container, self.file, self.offset)
    }
}

/// The error for a text that is not the ID of a line.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("expected the id of a log line")]
pub struct InvalidLineId;

impl FromStr for LineId {
    type Err = InvalidLineId;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut parts = text.splitn(4, '-').map(|part| u64::from_str_radix(part, 16).ok());
        let mut next = || parts.next().flatten().ok_or(InvalidLineId);
        Ok(Self { time: next()?, container: next()?, file: next()?, offset: next()? })
    }
}

impl From<LineId> for String {
    fn from(id: LineId) -> Self {
        id.to_string()
    }
}

impl TryFrom<String> for LineId {
    type Error = InvalidLineId;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}
