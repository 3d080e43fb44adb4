//! The rows of the table `backup-status`, version 1. The module does no I/O.
//!
//! Each node writes the outcomes of its own tasks. Readers merge the rows of all nodes, so a task
//! keeps its history when its volume moves.

use super::replicas::Replica;
use backup::ChoreHistory;
use serde::{Deserialize, Serialize};
use service::{BackupHistory, Ms, NodeId};
use std::collections::BTreeMap;

const VERSION: u32 = 1;
/// A time further ahead comes from a wrong clock, and must not postpone a backup.
const AHEAD_MS_MAX: Ms = 5 * 60_000;
/// Maximum number of repositories in one row.
const PLACES_MAX: usize = 8;
/// Maximum length of an error in a row.
pub(super) const ERROR_CHARS_MAX: usize = 600;

/// The outcomes of one task: the backup of a replica to a target, or a chore of a repository.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Status {
    pub(super) v: u32,
    /// The time at which a node first had the task.
    pub(super) since_ms: Ms,
    pub(super) success: Option<Success>,
    /// The last attempt, if it failed or made too few copies.
    pub(super) failure: Option<Failure>,
    /// The last restore of each volume. The record of the volume's home does not keep it, because a
    /// write there by a home that is cut off could win against an adoption.
    pub(super) restores: BTreeMap<String, Restore>,
}

/// A restore that has replaced the data of a volume.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Restore {
    pub(super) at_ms: Ms,
    /// The moment of the restored snapshot. The snapshot of another volume has none.
    pub(super) snapshot_ms: Option<Ms>,
    /// The replica's `replaced_ms` at that time. If that changes, the restored data is gone.
    pub(super) replaced_ms: Ms,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Success {
    /// The moment of the snapshot, or the start of the chore.
    pub(super) at_ms: Ms,
    /// The number of successes so far. It selects the part that a verification reads.
    pub(super) count: u64,
    pub(super) duration_ms: Ms,
    pub(super) frozen_ms: Ms,
    pub(super) bytes: u64,
    /// The id of each copy of the snapshot.
    pub(super) snapshots: Vec<String>,
    /// The repositories that have got copies, the most recent first.
    pub(super) places: Vec<Place>,
    /// The reason why old snapshots could not be removed afterwards.
    pub(super) retention_error: Option<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Failure {
    pub(super) at_ms: Ms,
    /// The number of attempts in a row that have failed.
    pub(super) count: u32,
    pub(super) kind: FailureKind,
    pub(super) error: String,
    /// The node that made the attempt.
    pub(super) node: Option<NodeId>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum FailureKind {
    /// A snapshot exists, but in too few repositories.
    CopiesMissing,
    Damaged,
    /// The state is stored, but its restore would lack a part.
    Incomplete,
    #[default]
    #[serde(other)]
    Other,
}

/// A repository that got a copy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Place {
    pub(super) name: String,
    /// The node that has the repository. A bucket has none.
    pub(super) node: Option<NodeId>,
    pub(super) used_ms: Ms,
}

/// The result of one attempt.
#[derive(Debug, Default)]
pub(super) struct Attempt {
    pub(super) success: Option<Success>,
    pub(super) failure: Option<(FailureKind, String)>,
}

impl Success {
    /// Returns the repositories that got the last snapshot.
    pub(super) fn copies(&self) -> impl Iterator<Item = &Place> {
        self.places.iter().filter(|place| place.used_ms == self.at_ms)
    }

    fn following(mut self, before: Option<&Self>) -> Self {
        self.count = before.map_or(0, |before| before.count).saturating_add(1);
        for place in before.into_iter().flat_map(|before| &before.places) {
            if self.places.len() < PLACES_MAX && self.places.iter().all(|new| new.name != place.name) {
                self.places.push(place.clone());
            }
        }
        self
    }
}

impl Status {
    pub(super) fn new(since_ms: Ms) -> Self {
        Self { v: VERSION, since_ms, success: None, failure: None, restores: BTreeMap::new() }
    }

    /// Returns the status after an attempt of `node` that ended at `now`.
    pub(super) fn after(&self, attempt: Attempt, node: &NodeId, now: Ms) -> Self {
        // Another backup may have made all copies while this one or its retention ran.
        if let (Some(own), Some((FailureKind::CopiesMissing, _))) = (&attempt.success, &attempt.failure)
            && self.failure.is_none()
            && self
                .succeeded_ms()
                .is_some_and(|at_ms| (now.saturating_sub(own.duration_ms).min(own.at_ms)..now).contains(&at_ms))
        {
            return self.clone();
        }
        let count = self.failure.as_ref().map_or(0, |failure| failure.count).saturating_add(1);
        let success = attempt.success.map(|success| success.following(self.success.as_ref()));
        let node = Some(node.clone());
        let failure = attempt.failure.map(|(kind, error)| match &self.failure {
            // Only a verification that passes shows that the damage is gone.
            Some(old) if old.kind == FailureKind::Damaged && kind != old.kind => {
                Failure { at_ms: now, count, node, ..old.clone() }
            }
            _ => Failure {
                at_ms: now,
                count,
                node,
                kind,
                error: scheduler::condition::one_line(&error, ERROR_CHARS_MAX),
            },
        });
        let restores = self.restores.clone();
        Self { success: success.or_else(|| self.success.clone()), failure, restores, ..Self::new(self.since_ms) }
    }

    /// Returns true if other data has replaced what the last backup has of one of the replica's
    /// volumes.
    pub(super) fn is_replaced(&self, replica: &Replica) -> bool {
        let Some(last_ms) = self.succeeded_ms() else { return false };
        replica.volumes.iter().any(|volume| {
            match self.restores.get(volume).filter(|restore| restore.replaced_ms == replica.replaced_ms) {
                Some(restore) => restore.snapshot_ms < Some(last_ms) && last_ms < restore.at_ms,
                None => last_ms < replica.replaced_ms,
            }
        })
    }

    pub(super) fn succeeded_ms(&self) -> Option<Ms> {
        self.success.as_ref().map(|success| success.at_ms)
    }

    fn failed_ms(&self) -> Option<Ms> {
        self.failure.as_ref().map(|failure| failure.at_ms)
    }

    pub(super) fn history(&self) -> BackupHistory {
        BackupHistory {
            since_ms: self.succeeded_ms().unwrap_or(self.since_ms),
            failures: self.failure.as_ref().map_or(0, |failure| failure.count),
            failed_ms: self.failed_ms().unwrap_or(0),
        }
    }

    pub(super) fn chore_history(&self) -> ChoreHistory {
        let failed = self.failure.as_ref().map(|failure| (failure.at_ms, failure.count));
        ChoreHistory { since_ms: self.since_ms, succeeded_ms: self.succeeded_ms(), failed }
    }

    fn is_credible(&self, now: Ms) -> bool {
        let restored_ms = self.restores.values().map(|restore| restore.at_ms).max();
        let latest = self.succeeded_ms().max(self.failed_ms()).max(restored_ms).unwrap_or(0).max(self.since_ms);
        self.v == VERSION && latest <= now.saturating_add(AHEAD_MS_MAX)
    }

    fn merge(&mut self, other: &Self) {
        self.since_ms = self.since_ms.min(other.since_ms);
        if other.succeeded_ms() > self.succeeded_ms() {
            self.success.clone_from(&other.success);
        }
        if other.failed_ms() > self.failed_ms() {
            self.failure.clone_from(&other.failure);
        }
        if self.failed_ms() < self.succeeded_ms() {
            self.failure = None;
        }
        for (volume, restore) in &other.restores {
            if self.restores.get(volume).is_none_or(|own| own.at_ms < restore.at_ms) {
                self.restores.insert(volume.clone(), restore.clone());
            }
        }
    }
}

/// The statuses of all tasks, by their keys.
#[derive(Debug, Default)]
pub(super) struct Statuses {
    merged: BTreeMap<String, Status>,
    /// The keys of this node's rows, each with true if the row adds nothing to those of the others.
    own: BTreeMap<String, bool>,
}

impl Statuses {
    /// Merges rows, each given with its writer and its key.
    pub(super) fn new(rows: Vec<(NodeId, String, Status)>, me: &NodeId, now: Ms) -> Self {
        let mut statuses = Self::default();
        let (own, others): (Vec<_>, Vec<_>) = rows.into_iter().partition(|(node, ..)| node == me);
        for (node, key, status) in others.into_iter().chain(own) {
            let before = statuses.merged.get(&key).cloned();
            if status.is_credible(now) {
                statuses
                    .merged
                    .entry(key.clone())
                    .and_modify(|merged| merged.merge(&status))
                    .or_insert_with(|| status.clone());
            }
            if node == *me {
                // Two nodes with equal rows must not both delete theirs.
                let is_outdated = before.is_some_and(|before| before != status && before == statuses.merged[&key]);
                statuses.own.insert(key, is_outdated);
            }
        }
        statuses
    }

    pub(super) fn get(&self, key: &str) -> Option<&Status> {
        self.merged.get(key)
    }

    pub(super) fn has_own_row(&self, key: &str) -> bool {
        self.own.contains_key(key)
    }

    /// Returns the keys of this node's rows that are outdated, or whose task no longer exists.
    pub(super) fn obsolete(&self, exists: impl Fn(&str) -> bool) -> Vec<String> {
        self.own.iter().filter(|(key, is_outdated)| **is_outdated || !exists(key)).map(|(key, _)| key.clone()).collect()
    }
}
