//! Runs the backup policy of a container. Its monitor starts `shoal container backup` for this.

use super::status::{Attempts, shortened};
use super::{Host, Plan, policy_of, read_credentials, volumes_of};
use crate::{Chore, Error, Filter, Owner};
use container::HealthStatus;
use engine::Container;
use engine::container::record::Status;
use kernel::time::now_ms;
use service::{BackupPolicy, BackupTarget};
use std::collections::BTreeSet;

/// The longest time between two looks at a policy, in case the clock was set back.
const SLEEP_MS_MAX: u64 = 3_600_000;
/// Delay of a due backup while the container cannot run the policy's commands.
const NOT_READY_MS: u64 = 5_000;

impl Host {
    /// Makes the due backups of a container, and tells its monitor when to call again.
    pub fn run_due(&self, id: &str) -> Result<(), engine::EngineError> {
        let container = self.engine.find(id)?;
        let targets = policy_of(&container).map(|policy| policy.to).unwrap_or_default();
        let next = targets.iter().filter_map(|target| self.run_if_due(id, target)).min();
        engine::host::backup_timer::set(&container.run, next.unwrap_or(u64::MAX).min(now_ms() + SLEEP_MS_MAX));
        Ok(())
    }

    /// Returns the time of the next attempt.
    fn run_if_due(&self, id: &str, target: &BackupTarget) -> Option<u64> {
        // The containers of a host take turns at a target. On a full disk they go without the lock.
        let _turn = self.lock(&format!("{:016x}", text::hash::fnv64(target.to_string().bytes())));
        let container = self.engine.find(id).ok()?;
        let policy = policy_of(&container)?;
        let began_ms = now_ms();
        let is_due = |attempts: &Attempts| policy.next_due(&attempts.history).is_some_and(|due| due <= began_ms);
        let is_ready = is_ready(&container, &policy);
        let mut attempts = self.update(|status| {
            status.keep_targets(&container, &policy);
            let attempts = status.attempts(&container, target);
            attempts.settle(began_ms);
            if is_ready && is_due(attempts) {
                attempts.begin();
            }
            attempts.clone()
        });
        if is_due(&attempts) && !is_ready {
            return Some(began_ms + NOT_READY_MS);
        }
        if is_due(&attempts) {
            let saved = self.with_credentials_of(&policy, target).and_then(|host| {
                host.save(&plan(&container, &policy), Some(owner(&container)), target, &mut drop).map(|_| host)
            });
            match &saved {
                Ok(_) => attempts.succeed(began_ms),
                Err(error) => attempts.fail(now_ms(), error),
            }
            self.update(|status| *status.attempts(&container, target) = attempts.clone());
            saved.iter().for_each(|host| host.maintain(&container, &policy, target));
        }
        policy.next_due(&attempts.history)
    }

    fn with_credentials_of(&self, policy: &BackupPolicy, target: &BackupTarget) -> Result<Self, Error> {
        let file = policy.credentials.as_deref().filter(|_| matches!(target, BackupTarget::S3(_)));
        Ok(Self { credentials: file.map(read_credentials).transpose()?, ..self.clone() })
    }

    /// Applies the retention after a backup, and verifies the repository if that is due.
    fn maintain(&self, container: &Container, policy: &BackupPolicy, target: &BackupTarget) {
        let now = now_ms();
        let repository = self.update(|status| {
            let repository = status.repository(target, now);
            repository.credentials = policy.credentials.clone().or_else(|| repository.credentials.take());
            repository.clone()
        });
        let filter = Filter { service: Some(owner(container).service), ..Filter::default() };
        let prune = repository.is_prune_due(now);
        let forgotten = self.thin_out(filter, policy.retention(), prune, target, &mut drop);
        self.update(|status| {
            status.attempts(container, target).retention_error = forgotten.as_ref().err().map(shortened);
            if forgotten.is_ok_and(|forgotten| forgotten.freed_bytes.is_some()) {
                status.repository(target, now).pruned_ms = now;
            }
        });
        if repository.is_verification_due(policy, now) {
            let error = self.check(target, repository.round, Chore::VERIFIED_PARTS, &mut drop).err();
            self.update(|status| status.repository(target, now).verified(now_ms(), error.as_ref()));
        }
    }
}

/// Returns false while the policy's commands cannot run, or would find a program that is starting.
fn is_ready(container: &Container, policy: &BackupPolicy) -> bool {
    let is_starting = container.state.health.as_ref().is_some_and(|health| health.status == HealthStatus::Starting);
    !policy.has_hooks() || (container.state.status == Status::Running && !is_starting)
}

fn owner(container: &Container) -> Owner {
    Owner { service: container.name().to_owned(), slot: None, is_manual: false, project_id: None }
}

fn plan(container: &Container, policy: &BackupPolicy) -> Plan {
    Plan {
        volumes: volumes_of(container, policy).collect::<BTreeSet<_>>().into_iter().collect(),
        targets: policy.to.clone(),
        container: Some(container.id().to_owned()),
        before: policy.before.clone(),
        after: policy.after.clone(),
    }
}
