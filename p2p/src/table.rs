//! The replicated table: the key-value store that all nodes of a mesh share.
//!
//! Each entry is called a row. An "owned" row may be written by only one node, while a "shared" row
//! may be written by any member. A write always replaces the whole row. This module does no I/O.

pub mod codec;
pub mod replica;
pub mod row;
pub mod rows;
pub mod schema;
pub mod tombstone;

pub use replica::{Refusal, Replica};
pub use row::{Body, Key, Row, Scope, Table, Version};
pub use rows::{Class, Position, Rows, Sum};

/// The extent of the damage to a node's copy of the table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Damage {
    /// Only the rows that match their checksums were kept.
    Rows = 1,
    /// No row of the file could be kept.
    File = 2,
    /// The file did not exist.
    Missing = 3,
}

/// The constant from which [`earlier_first`] subtracts a timestamp to reverse its order. It is a
/// Unix time in milliseconds, in late 2080.
///
/// The constant is less than twice the current time, so the result of the subtraction lies in the
/// past. A write with such a timestamp therefore loses against an ordinary write.
const COUNTDOWN_MS: u64 = 3_500_000_000_000;

/// Inverts a Unix timestamp in milliseconds, so that the earlier of two concurrent writes wins
/// instead of the later one.
#[must_use]
pub fn earlier_first(unix_ms: u64) -> u64 {
    COUNTDOWN_MS.saturating_sub(unix_ms)
}
