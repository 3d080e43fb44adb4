//! The copies of rows that a member hands to a worker, and their comparison by fingerprints.

use base::tables::copies::{RowCopy, key_fingerprint};
use p2p::table::Table;
use p2p::table::row::{BODY_MAX, KEY_ID_MAX};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The size of the bodies in one answer. With escapes, they stay below the limit of a call.
const ANSWER_BYTES_MAX: usize = 1 << 20;
/// Copies up to this size keep their order. Larger ones follow, in steps of this size.
const SMALL_BYTES: usize = 4 << 10;

base::peer_calls! {
    /// Returns the changes to the copies that have these fingerprints. Without changes, the member
    /// waits a few seconds for one if `waits` is set.
    #[derive(Debug)]
    pub struct ReadRows { held: BTreeSet<u64>, waits: bool } -> Changes, on cluster::worker_calls::CHANNEL;
}

/// A member's answer to a request for rows.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Changes {
    /// The copies that the worker lacks.
    pub(super) new: Vec<RowCopy>,
    /// True if more copies are missing than fit into this answer.
    pub(super) is_partial: bool,
    /// The fingerprints of the copies that it must drop, unless their keys are `pending`.
    pub(super) stale: BTreeSet<u64>,
    /// The fingerprints of the keys of the missing copies that did not fit.
    #[serde(default)]
    pub(super) pending: BTreeSet<u64>,
    /// The worker's own rows as the member has them, each with its table, id and fingerprint.
    pub(super) reported: Vec<(Table, String, u64)>,
}

impl Changes {
    /// Compares the copies that a worker should have with the fingerprints that it has `held`.
    /// Large copies and routes go last, so that one project's changes hold back no other's.
    pub(super) fn between(mut wanted: Vec<RowCopy>, held: &BTreeSet<u64>) -> Self {
        let mut changes = Self { stale: held.clone(), ..Self::default() };
        // A worker would refuse these, and ask for them again without end.
        wanted.retain(|copy| copy.id.len() <= KEY_ID_MAX && copy.body.len() <= BODY_MAX);
        wanted.retain(|copy| !changes.stale.remove(&copy.fingerprint()));
        wanted.sort_by_key(|copy| (copy.table == Table::ROUTE, copy.body.len() / SMALL_BYTES));
        let mut bytes = 0;
        for copy in wanted {
            if bytes > ANSWER_BYTES_MAX {
                changes.is_partial = true;
                // A stale copy must stay until its successor has arrived.
                changes.pending.extend((!changes.stale.is_empty()).then(|| key_fingerprint(copy.table, &copy.id)));
            } else {
                bytes += copy.id.len() + copy.body.len();
                changes.new.push(copy);
            }
        }
        changes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_copies_hold_back_neither_small_ones_nor_removals() {
        let copy = |id: &str, bytes: usize| RowCopy::new(Table::SERVICE, id, &"x".repeat(bytes));
        let mut wanted = vec![copy("too large", BODY_MAX)];
        wanted.extend(["a", "b", "c", "d", "e", "last"].map(|id| copy(id, BODY_MAX - 10)));
        wanted.push(copy("small", 1));
        let first = Changes::between(wanted.clone(), &[7].into());
        assert!(first.is_partial && first.new[0].id == "small" && first.stale == [7].into());
        assert_eq!(first.pending, [key_fingerprint(Table::SERVICE, "last")].into());
        let last = Changes::between(wanted.clone(), &first.new.iter().map(RowCopy::fingerprint).collect());
        assert!(!last.is_partial && last.stale.is_empty() && last.new == wanted[6..7]);
    }
}
