//! Orders the changes of a tag by the times that shoal's registries report.
//!
//! A copy counts as pushed one nanosecond after its original. That keeps its age, and shows which
//! of two tags stems from the other, whatever the mirrors and registries between them are called.

use crate::remote::client::TagState;
use text::time::Nanos;

/// Maximum number of mirrors in a ring. No two pushes are so few nanoseconds apart.
const HOPS_MAX: Nanos = 64;

/// Returns the time of a copy of `from`. It is later than the tag that it replaces.
pub(super) fn time_of_copy(from: &TagState, to: &TagState) -> Option<Nanos> {
    let replaced = to.digest.and(to.pushed).unwrap_or(0);
    from.pushed.map(|pushed| pushed.max(replaced).saturating_add(1))
}

/// Returns true if `to` was pushed after `from`.
pub(super) fn undoes_push(from: &TagState, to: &TagState) -> bool {
    to.digest.is_some() && from.pushed.is_some() && to.pushed > from.pushed
}

/// Returns true if `from` is a copy of the tag that `to` has deleted.
pub(super) fn undoes_deletion(from: &TagState, to: &TagState) -> bool {
    let hops = from.pushed.zip(to.pushed).map_or(0, |(copy, original)| copy.saturating_sub(original));
    to.digest.is_none() && (1..=HOPS_MAX).contains(&hops)
}

/// Returns whether `missing` was deleted after `kept` was pushed, if its registry reports that.
pub(super) fn is_deleted(missing: &TagState, kept: &TagState) -> Option<bool> {
    missing.deleted.map(|deleted| deleted > kept.pushed.unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pushed(time: Nanos) -> TagState {
        TagState { digest: Some(oci::Digest::sha256(b"")), pushed: Some(time), deleted: None }
    }

    fn deleted(tag: TagState, time: Nanos) -> TagState {
        TagState { digest: None, deleted: Some(time), ..tag }
    }

    #[test]
    fn a_ring_undoes_nothing_and_a_deleted_copy_is_restored() {
        let original = pushed(1000);
        let copy = pushed(time_of_copy(&original, &TagState::default()).unwrap());
        assert!(undoes_deletion(&copy, &deleted(original, 2000)) && !undoes_deletion(&original, &deleted(copy, 2000)));
        assert!(!undoes_deletion(&pushed(3000), &deleted(original, 2000)));
        assert!(undoes_push(&copy, &pushed(2000)) && !undoes_push(&pushed(2000), &copy));
    }

    #[test]
    fn a_member_that_is_behind_proves_no_deletion() {
        assert_eq!(is_deleted(&deleted(pushed(0), 0), &pushed(1000)), Some(false));
        assert_eq!(is_deleted(&deleted(pushed(1000), 2000), &pushed(3000)), Some(false));
        assert_eq!(is_deleted(&deleted(pushed(1000), 2000), &pushed(1001)), Some(true));
    }
}
