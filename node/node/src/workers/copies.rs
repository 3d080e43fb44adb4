//! The copies of rows that a member hands to a worker, and their comparison by fingerprints.

use p2p::table::{Body, Key, Row, Table, codec};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The size of the bodies in one answer. With escapes, they stay below the limit of a call.
const ANSWER_BYTES_MAX: usize = 1 << 20;

/// The content of a row.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RowCopy {
    table: Table,
    id: String,
    /// All handed tables hold JSON.
    body: String,
}

impl RowCopy {
    pub(super) fn new(table: Table, id: impl Into<String>, body: &impl Serialize) -> Self {
        Self { table, id: id.into(), body: serde_json::to_string(body).expect("the value serializes to JSON") }
    }

    pub(super) fn of(key: Key, body: &Body) -> Self {
        Self { table: key.table, id: key.id, body: String::from_utf8_lossy(&body.0).into_owned() }
    }

    pub(super) fn into_parts(self) -> (Key, Body) {
        (Key::global(self.table, self.id), Body(self.body.into_bytes()))
    }

    fn fingerprint(&self) -> u64 {
        fingerprint(self.table, &self.id, self.body.as_bytes())
    }
}

fn fingerprint(table: Table, id: &str, body: &[u8]) -> u64 {
    codec::checksum(&[&table.0.to_be_bytes()[..], id.as_bytes(), &[0], body].concat())
}

/// Returns the fingerprint of a row's key and content.
pub(super) fn fingerprint_of(row: &Row) -> u64 {
    fingerprint(row.key.table, &row.key.id, &row.body.0)
}

/// A member's answer to a request for rows.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Changes {
    /// The copies that the worker lacks.
    pub(super) new: Vec<RowCopy>,
    /// True if more copies are missing than fit into this answer.
    pub(super) is_partial: bool,
    /// The fingerprints of the copies that it must drop.
    pub(super) stale: BTreeSet<u64>,
    /// The worker's own rows as the member has them, each with its table, id and fingerprint.
    pub(super) reported: Vec<(Table, String, u64)>,
}

impl Changes {
    /// Compares the copies that a worker should have with the fingerprints that it has `held`.
    pub(super) fn between(wanted: Vec<RowCopy>, held: &BTreeSet<u64>) -> Self {
        let mut changes = Self { stale: held.clone(), ..Self::default() };
        let mut bytes = 0;
        for copy in wanted {
            if changes.stale.remove(&copy.fingerprint()) {
                continue;
            }
            if bytes > ANSWER_BYTES_MAX {
                // A stale copy must stay until its successor has arrived.
                return Self { is_partial: true, stale: BTreeSet::new(), ..changes };
            }
            bytes += copy.id.len() + copy.body.len();
            changes.new.push(copy);
        }
        changes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stale_copies_are_named_only_with_the_last_part() {
        let copy = |id: &str| RowCopy::new(Table::SERVICE, id, &"x".repeat(ANSWER_BYTES_MAX));
        let wanted = vec![copy("a"), copy("b")];
        let first = Changes::between(wanted.clone(), &[7].into());
        assert!(first.is_partial && first.stale.is_empty() && first.new == wanted[..1]);
        let last = Changes::between(wanted.clone(), &[7, wanted[0].fingerprint()].into());
        assert!(!last.is_partial && last.stale == [7].into() && last.new == wanted[1..]);
    }
}
