//! The replicated table.
//!
//! An owned row has a single writer; a shared row may be written by any member. Rows are always
//! replaced whole. This module does no I/O.

pub mod codec;
pub mod replica;
pub mod row;
pub mod rows;
pub mod schema;
pub mod tombstone;

pub use replica::{Refusal, Replica};
pub use row::{Body, Key, Row, Scope, Table, Version};
pub use rows::{Class, Position, Rows, Sum};

/// The end of 2080 in milliseconds since 1970. More than half of that time has passed, so
/// `COUNTDOWN_MS - now` is always in the past.
const COUNTDOWN_MS: u64 = 3_500_000_000_000;

/// Inverts a Unix timestamp in milliseconds, so that the earlier of two concurrent writes wins
/// instead of the later one.
#[must_use]
pub fn earlier_first(unix_ms: u64) -> u64 {
    COUNTDOWN_MS.saturating_sub(unix_ms)
}
