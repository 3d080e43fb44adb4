//! Chooses the row of this node's audit log that a new entry replaces.

use std::collections::{BTreeMap, VecDeque};

/// Number of newest entries that a node keeps, regardless of their actors.
const RECENT_MAX: usize = 1_000;
/// Number of older entries that a node keeps. The accounts share them evenly, so that a busy one
/// cannot erase the history of the others.
const OLDER_MAX: usize = 500;

/// The rows of this node's audit log.
#[derive(Debug, Clone, Default)]
pub(super) struct Slots {
    /// The slot and the account of each entry, oldest first.
    entries: VecDeque<(usize, String)>,
    /// The slot after the highest one in use.
    end: usize,
}

impl Slots {
    /// Records that `slot` has the newest entry, whose actor is `who`.
    pub(super) fn occupy(&mut self, slot: usize, who: &str) {
        self.entries.push_back((slot, account(who).to_owned()));
        self.end = self.end.max(slot.saturating_add(1));
    }

    /// Returns the slot for a new entry of `who`.
    pub(super) fn assign(&mut self, who: &str) -> usize {
        let slot = self.release().unwrap_or(self.end);
        self.occupy(slot, who);
        slot
    }

    /// If the log is full, frees the first slot of the account with the largest share of the older
    /// entries.
    fn release(&mut self) -> Option<usize> {
        if self.entries.len() < RECENT_MAX + OLDER_MAX {
            return None;
        }
        let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
        for (_, name) in self.entries.iter().take(OLDER_MAX + 1) {
            *counts.entry(name.as_str()).or_default() += 1;
        }
        let largest = counts.values().max();
        let index = self.entries.iter().position(|(_, name)| counts.get(name.as_str()) == largest)?;
        self.entries.remove(index).map(|(slot, _)| slot)
    }
}

/// Returns an actor's name without the parts that a project's member can choose: the name of a
/// personal token, a robot, a CI job or a container.
fn account(who: &str) -> &str {
    match who.split_once(' ') {
        Some((kind @ "container", _)) => kind,
        Some((kind, rest)) => rest.find([' ', '/']).map_or(who, |end| &who[..=kind.len() + end]),
        None => who,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_busy_account_replaces_only_its_own_entries() {
        for prefix in ["user ben with token t", "robot test/r", "job test/deploy (", "container test_"] {
            let mut slots = Slots::default();
            let others = ["uid 0", "uid 0", "user anna", "robot prod/ci"].map(|who| slots.assign(who));
            for number in 0..RECENT_MAX + OLDER_MAX + 50 {
                let slot = slots.assign(&format!("{prefix}{number}"));
                assert!(slot < RECENT_MAX + OLDER_MAX && !others.contains(&slot), "{prefix}{number}");
            }
        }
    }
}
