//! The problems with the backups of a host.

use super::status::Attempts;
use super::{Host, volumes_of};
use crate::error::remedy_for_loss;
use crate::{Error, ErrorKind};
use engine::Container;
use kernel::time::now_ms;
use service::{BackupPolicy, BackupTarget};
use std::collections::BTreeSet;
use std::time::Duration;

/// A fault that endangers the backups, with the next step for the user.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problem {
    pub cause: String,
    pub remedy: String,
}

/// The state of a host's backups.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Report {
    pub problems: Vec<Problem>,
    /// One sentence for each container and target without a problem.
    pub sound: Vec<String>,
}

impl Problem {
    /// Returns the reminder to keep the host's key elsewhere.
    pub fn unseen_key() -> Self {
        Self {
            cause: "only this host has the recovery key, without which nobody can read its backups".to_owned(),
            remedy: "print it with `shoal backup key --local`, and keep it on another machine".to_owned(),
        }
    }
}

impl Error {
    /// Returns the step that removes the cause of a failure on one host.
    pub fn advice_on_host(&self) -> Option<&'static str> {
        match self.kind {
            ErrorKind::WrongKey => {
                Some("give the repository's key with --key-file, or adopt it with `shoal backup key --import FILE`")
            }
            ErrorKind::Denied => Some("check the permissions of the target, and the AWS_* credentials of a bucket"),
            ErrorKind::Unreachable => Some("check the address of the target"),
            ErrorKind::Damaged => Some("check the target's disk, and make a new backup with `shoal backup create`"),
            _ => None,
        }
    }
}

impl Host {
    /// Checks the policies of all containers, their volumes, the last verifications and the key.
    /// It reads no repository.
    pub fn report(&self) -> Report {
        let mut report = Report::default();
        let mut status = self.status();
        let mut planned = BTreeSet::new();
        let mut volumes = BTreeSet::new();
        let (containers, damaged) = self.engine.all().unwrap_or_else(|error| (Vec::new(), vec![error.to_string()]));
        report.problems.extend(damaged.first().filter(|_| !status.repositories.is_empty()).map(|reason| Problem {
            cause: format!("a container is unreadable, and gets no backups if it has a policy: {reason}"),
            remedy: "find it with `shoal ps -a`, and create it again".to_owned(),
        }));
        for container in containers.iter().rev() {
            let policy = BackupPolicy::of_container(&container.record.config).unwrap_or_else(|error| {
                report.problems.push(Problem {
                    cause: format!(
                        "container {} has an invalid backup policy: {}: {error}",
                        container.name(),
                        error.key
                    ),
                    remedy: "create the container again with a valid policy".to_owned(),
                });
                None
            });
            let Some(policy) = policy else { continue };
            volumes.extend(volumes_of(container, &policy));
            for target in &policy.to {
                planned.insert(target.clone());
                judge(container, &policy, target, status.attempts(container, target), &mut report);
            }
        }
        for volume in &volumes {
            report.problems.extend(self.engine.volumes().check(volume).known_loss().map(|loss| Problem {
                cause: format!("volume {volume} gets no backups, because its data is missing: {loss}"),
                remedy: remedy_for_loss(volume, &loss),
            }));
        }
        for (target, repository) in status.repositories.iter().filter(|(target, _)| planned.contains(*target)) {
            report.problems.extend(repository.verify_error.as_ref().map(|error| Problem {
                cause: format!("the verification of the backups in {target} failed: {error}"),
                remedy: remedy(error, &format!("shoal backup verify --from {target}")),
            }));
        }
        if self.has_unseen_key() || (!planned.is_empty() && !self.is_key_shown()) {
            report.problems.push(Problem::unseen_key());
        }
        report
    }
}

fn judge(
    container: &Container,
    policy: &BackupPolicy,
    target: &BackupTarget,
    attempts: &Attempts,
    report: &mut Report,
) {
    let now = now_ms();
    let ago = |time: u64| text::quantity::show_ago(Duration::from_millis(now.saturating_sub(time))).to_lowercase();
    let subject = format!("the backup of container {} to {target}", container.name());
    let command = format!("shoal backup create {}", volumes_of(container, policy).next().unwrap_or_default());
    let last = match attempts.has_succeeded {
        true => format!("last succeeded {}", ago(attempts.history.since_ms)),
        false => "has not succeeded yet".to_owned(),
    };
    // A stopped container has no backups, and makes up for them when it starts.
    let started_ms = container.state.started / 1_000_000;
    let history = service::BackupHistory { since_ms: attempts.history.since_ms.max(started_ms), ..attempts.history };
    let overdue = policy.overdue(&history, now).filter(|_| container.state.status.is_active());
    let (cause, remedy) = match (&attempts.error, overdue, &attempts.retention_error) {
        (Some(error), ..) => {
            (format!("{subject} failed {} and {last}: {error}", ago(history.failed_ms)), remedy(error, &command))
        }
        (None, Some(due), _) => (format!("{subject} was due {} and {last}", ago(due)), format!("run `{command}`")),
        (None, None, Some(error)) => (
            format!("{subject} {last}, but old snapshots were not deleted: {error}"),
            remedy(error, &format!("shoal backup verify --from {target}")),
        ),
        (None, None, None) if attempts.has_succeeded => return report.sound.push(format!("{subject} {last}")),
        (None, None, None) => return report.sound.push(format!("{subject} awaits its first time")),
    };
    report.problems.push(Problem { cause, remedy });
}

fn remedy(error: &Error, command: &str) -> String {
    format!("{}; then run `{command}`", error.advice_on_host().unwrap_or("remove the cause"))
}
