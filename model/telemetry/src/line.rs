//! A log line as a search returns it.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use text::time::Nanos;

/// The kind of a log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(rename = "LogSource")]
#[schemars(extend("x-public" = true))]
pub enum Source {
    /// The output of a container.
    #[default]
    Container,
    /// The requests of a route.
    Access,
    /// The messages of a GELF sender.
    Gelf,
}

impl Source {
    /// Tells the kind from a log's name. The name of a container has no slash.
    pub fn of(name: &str) -> Self {
        match name.split_once('/') {
            Some(("route", _)) => Self::Access,
            Some(("gelf", _)) => Self::Gelf,
            _ => Self::Container,
        }
    }
}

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
    /// The kind of log. For `access` and `gelf`, `container` and `name` are a route or a sender.
    #[serde(default)]
    pub source: Source,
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
    /// The line without its line ending. A stack trace is one entry, with `\n` between its lines.
    pub text: String,
    /// The number of bytes that were cut from the end of a very long `text`.
    pub cut_bytes: u64,
    /// The values of a line that is a JSON object. Dots join nested keys.
    pub fields: BTreeMap<String, String>,
    /// The preceding lines of the same log, oldest first, if the search has `before_context`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub before: Vec<Neighbour>,
    /// The following lines of the same log, oldest first, if the search has `after_context`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub after: Vec<Neighbour>,
}

/// A line or a stack trace near a match. It has the origin of that match.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "LogNeighbour")]
#[schemars(extend("x-public" = true))]
pub struct Neighbour {
    pub id: LineId,
    /// The time in RFC 3339 format, with nine decimal places.
    pub time: String,
    /// `stdout` or `stderr`.
    pub stream: String,
    /// The line without its line ending, or the lines of a stack trace.
    pub text: String,
    /// The number of bytes that were cut from the end of a very long `text`.
    pub cut_bytes: u64,
    /// True if the query matches this line too.
    pub is_match: bool,
}

impl Neighbour {
    /// Returns the approximate size of the line in an answer.
    pub fn bytes(&self) -> usize {
        /// The keys, the ID and the time.
        const FIXED_BYTES: usize = 200;
        FIXED_BYTES + json_bytes(&self.text)
    }
}

/// JSON needs up to six bytes for a control character.
fn json_bytes(text: &str) -> usize {
    text.len() + 5 * text.bytes().filter(|byte| *byte < b' ').count()
}

impl Line {
    /// Returns the replica (`web.2`), or the container's name if it belongs to no service.
    pub fn origin(&self) -> String {
        if self.slot.is_empty() { self.name.clone() } else { format!("{}.{}", self.service, self.slot) }
    }

    /// Returns the approximate size of the line in an answer.
    pub fn bytes(&self) -> usize {
        /// The keys, the IDs and the time.
        const FIXED_BYTES: usize = 350;
        // The fields repeat the text.
        let text = json_bytes(&self.text);
        FIXED_BYTES
            + self.before.iter().chain(&self.after).map(Neighbour::bytes).sum::<usize>()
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
    pub container: u64,
    /// A number that grows from one file of the container's log to the next.
    pub file: u64,
    /// The offset of the line in its file.
    pub offset: u64,
}

impl LineId {
    /// Compares two IDs without their times, which nodes adjust to each other's clocks.
    pub fn is_same_line(self, other: Self) -> bool {
        Self { time: other.time, ..self } == other
    }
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
