//! `data/backups/status.json`: the outcomes of a host's backups.
//!
//! The file decides when the next backup is due and what the health report says. For both, a
//! missing or unreadable file counts as empty, and a failed write stops no backup. Only the check
//! for a container's last backup fails on an unreadable file.

use super::Host;
use crate::{Chore, ChoreHistory, Error, ErrorKind};
use engine::Container;
use kernel::file;
use serde::{Deserialize, Serialize};
use service::{BackupHistory, BackupPolicy, BackupTarget};
use std::collections::BTreeMap;

const FILE: &str = "status.json";
const VERSION: u32 = 1;
/// Maximum number of repositories, and of containers, in the file. The oldest ones are dropped.
const REPOSITORIES_MAX: usize = 32;
const CONTAINERS_MAX: usize = 256;
/// Maximum length of a recorded error.
const MESSAGE_BYTES_MAX: usize = 1_000;

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Status {
    version: u32,
    /// By the container's name, which outlasts `compose up --force-recreate`.
    containers: BTreeMap<String, BTreeMap<BackupTarget, Attempts>>,
    /// The repositories that hold backups with the host's key.
    pub(super) repositories: BTreeMap<BackupTarget, Repository>,
}

/// The backups of one container to one target.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Attempts {
    pub(super) history: BackupHistory,
    pub(super) has_succeeded: bool,
    /// True from the start of an attempt until its outcome is recorded.
    is_open: bool,
    pub(super) error: Option<Error>,
    /// The error of the last deletion of old snapshots.
    pub(super) retention_error: Option<Error>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Repository {
    /// The start of the last backup.
    used_ms: u64,
    /// The file with the credentials of the last scheduled backup.
    pub(super) credentials: Option<String>,
    pub(super) pruned_ms: u64,
    /// The end of the last verification, whatever its outcome.
    verified_ms: Option<u64>,
    /// Number of successful verifications, which selects the part of the data that the next reads.
    pub(super) round: u64,
    pub(super) verify_error: Option<Error>,
    /// Number of verifications in a row that have failed.
    verify_failures: u32,
}

impl Attempts {
    /// Prepares the record for a decision at `now`. The caller holds the target's lock, so an open
    /// attempt was killed.
    pub(super) fn settle(&mut self, now: u64) {
        if std::mem::take(&mut self.is_open) {
            self.fail(now, &Error::new(ErrorKind::Cancelled, "the backup was killed, or the host went down"));
        }
        // A clock that was set back must not postpone all backups.
        self.history.since_ms = self.history.since_ms.min(now);
        self.history.failed_ms = self.history.failed_ms.min(now);
    }

    pub(super) fn begin(&mut self) {
        self.is_open = true;
    }

    pub(super) fn succeed(&mut self, began_ms: u64) {
        self.history = BackupHistory { since_ms: began_ms, failures: 0, failed_ms: 0 };
        (self.has_succeeded, self.is_open, self.error) = (true, false, None);
    }

    pub(super) fn fail(&mut self, now: u64, error: &Error) {
        self.history =
            BackupHistory { failures: self.history.failures.saturating_add(1), failed_ms: now, ..self.history };
        (self.is_open, self.error) = (false, Some(shortened(error)));
    }
}

impl Repository {
    pub(super) fn is_verification_due(&self, policy: &BackupPolicy, now: u64) -> bool {
        // A clock that was set back must not postpone a chore.
        let last = self.verified_ms.filter(|time| *time <= now);
        let history = match self.verify_error {
            Some(_) => ChoreHistory { failed: last.map(|time| (time, self.verify_failures)), ..Default::default() },
            None => ChoreHistory { succeeded_ms: last, ..Default::default() },
        };
        Chore::Verify.due_ms(history, now, policy.verify_interval()).is_some_and(|due| due <= now)
    }

    pub(super) fn is_prune_due(&self, now: u64) -> bool {
        let succeeded_ms = (self.pruned_ms <= now).then_some(self.pruned_ms);
        let history = ChoreHistory { succeeded_ms, ..Default::default() };
        Chore::Prune.due_ms(history, now, None).is_some_and(|due| due <= now)
    }

    pub(super) fn verified(&mut self, now: u64, error: Option<&Error>) {
        self.verify_failures = if error.is_some() { self.verify_failures.saturating_add(1) } else { 0 };
        self.round += u64::from(error.is_none());
        (self.verified_ms, self.verify_error) = (Some(now), error.map(shortened));
    }
}

pub(super) fn shortened(error: &Error) -> Error {
    Error::new(error.kind, &error.message[..error.message.floor_char_boundary(MESSAGE_BYTES_MAX)])
}

impl Status {
    /// Returns the record of a container's backups. A new one counts from its creation.
    pub(super) fn attempts(&mut self, container: &Container, target: &BackupTarget) -> &mut Attempts {
        let history = BackupHistory { since_ms: container.record.created / 1_000_000, ..BackupHistory::default() };
        let targets = self.containers.entry(container.name().to_owned()).or_default();
        targets.entry(target.clone()).or_insert_with(|| Attempts { history, ..Attempts::default() })
    }

    /// Forgets the backups of a container to targets that its policy no longer names.
    pub(super) fn keep_targets(&mut self, container: &Container, policy: &BackupPolicy) {
        if let Some(targets) = self.containers.get_mut(container.name()) {
            targets.retain(|target, _| policy.to.contains(target));
        }
    }

    /// Returns the record of a repository, which was used at `used_ms` or later.
    pub(super) fn repository(&mut self, target: &BackupTarget, used_ms: u64) -> &mut Repository {
        let repository = self.repositories.entry(target.clone()).or_default();
        repository.used_ms = repository.used_ms.max(used_ms);
        repository
    }
}

fn keep_newest<K: Ord + Clone, V>(map: &mut BTreeMap<K, V>, count: usize, time: impl Fn(&V) -> u64) {
    while map.len() > count {
        let oldest = map.iter().min_by_key(|(_, value)| time(value)).map(|(key, _)| key.clone());
        oldest.map(|key| map.remove(&key));
    }
}

impl Host {
    pub(super) fn status(&self) -> Status {
        self.status_or_fail().unwrap_or_default()
    }

    pub(super) fn status_or_fail(&self) -> Result<Status, Error> {
        let path = self.folder.join(FILE);
        let cause = match file::load::<Status>(&path) {
            Ok(status) if status.version == VERSION => return Ok(status),
            Ok(status) => format!("unknown version {}", status.version),
            Err(error) if error.is_missing() => return Ok(Status::default()),
            Err(error) => text::error::chain(&error),
        };
        let message =
            format!("failed to look up the last backups: {cause}; to skip this check, delete {}", path.display());
        Err(Error::new(ErrorKind::Other, message))
    }

    pub(super) fn update<T>(&self, change: impl FnOnce(&mut Status) -> T) -> T {
        let _lock = self.lock("status");
        let mut status = Status { version: VERSION, ..self.status() };
        let result = change(&mut status);
        keep_newest(&mut status.repositories, REPOSITORIES_MAX, |repository| repository.used_ms);
        keep_newest(&mut status.containers, CONTAINERS_MAX, |targets| {
            targets.values().map(|one| one.history.since_ms.max(one.history.failed_ms)).max().unwrap_or(0)
        });
        file::save(&self.folder.join(FILE), &status).ok();
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_MS: u64 = 3_600_000;

    #[test]
    fn a_killed_attempt_is_a_failure_and_a_clock_that_was_set_back_delays_nothing() {
        let mut attempts = Attempts::default();
        attempts.succeed(9_000);
        attempts.begin();
        attempts.settle(500);
        assert_eq!(attempts.history, BackupHistory { since_ms: 500, failures: 1, failed_ms: 500 });
        attempts.settle(600);
        assert_eq!((attempts.history.failures, attempts.error.unwrap().kind), (1, ErrorKind::Cancelled));
    }

    #[test]
    fn a_failed_verification_reads_the_same_part_again_within_an_hour() {
        let policy = BackupPolicy::default();
        let mut repository = Repository::default();
        assert!(repository.is_verification_due(&policy, 0));
        repository.verified(0, None);
        assert!(!repository.is_verification_due(&policy, HOUR_MS));
        repository.verified(0, Some(&Error::new(ErrorKind::Damaged, "a")));
        assert!(repository.is_verification_due(&policy, HOUR_MS) && repository.round == 1);
    }
}
