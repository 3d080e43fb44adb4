//! Turns a [`Plan`] into health findings and the views of the API. The module does no I/O.

use super::plan::{Backup, Plan, Used};
use super::status::{FailureKind, Status};
use backup::Chore;
use client::view::{BackupStatus, without_folder};
use scheduler::condition::report::Symptom;
use scheduler::condition::{Kind, SubjectType};
use service::{BackupTarget, Ms};
use std::collections::BTreeMap;

/// A chore may fail this often in a row before that is a problem, because repositories are busy at
/// times.
const CHORE_FAILURES_MAX: u32 = 2;

/// The kind of a condition, its cause and its remedy.
type Fault = (Kind, String, String);

pub(super) fn unseen_key() -> Symptom {
    Symptom::Backup {
        kind: Kind::RecoveryKeyUnsaved,
        subject: SubjectType::Mesh.named("mesh"),
        cause: "the recovery key exists only inside this mesh, and nobody can read the backups without it".to_owned(),
        remedy: "keep a copy on another machine: shoal backup key".to_owned(),
    }
}

impl Plan {
    /// Returns at most one symptom of each kind for each service and repository. The texts hold no
    /// ages, so a symptom stays equal while it lasts.
    pub(super) fn symptoms(&self) -> Vec<Symptom> {
        let mut found = BTreeMap::new();
        let mut add = |subject, (kind, cause, remedy): Fault| {
            found.entry((kind, subject)).and_modify(|(_, _, more)| *more += 1).or_insert((cause, remedy, 0));
        };
        for backup in self.backups.iter().filter(|backup| self.is_watched(backup)) {
            let status = self.shown_status(backup);
            for fault in self.fault(backup, &status).into_iter().chain(retention_fault(backup, &status)) {
                add(SubjectType::Service.named(&backup.replica.service), fault);
            }
        }
        for (service, mounts) in &self.facts.uncovered {
            let cause = format!("its backups leave out {}", Vec::from_iter(mounts.iter().cloned()).join(" and "));
            let remedy = "use local volumes, or accept that by listing the others under `volumes` of the policy";
            add(SubjectType::Service.named(service), (Kind::BackupIncomplete, cause, remedy.to_owned()));
        }
        for (name, used) in &self.repositories {
            for fault in self.chores(used).into_iter().filter_map(|chore| self.chore_fault(chore, used)) {
                add(SubjectType::Repository.named(name), fault);
            }
        }
        let symptom = |((kind, subject), (cause, remedy, more))| {
            let cause = if more == 0 { cause } else { format!("{cause} (and {more} more)") };
            Symptom::Backup { kind, subject, cause, remedy }
        };
        found.into_iter().map(symptom).collect()
    }

    /// Returns false for a replica that nobody waits for, on a node that is away.
    fn is_watched(&self, backup: &Backup) -> bool {
        !backup.replica.is_spare || self.facts.is_alive(&backup.replica.home)
    }

    /// Returns the status without the failure of a former home. Its error and its advice are about
    /// another disk, and following them could replace intact data.
    fn shown_status(&self, backup: &Backup) -> Status {
        let mut status = self.status(backup);
        status.failure = status.failure.filter(|failure| {
            failure.kind == FailureKind::CopiesMissing
                || failure.node.as_ref().is_none_or(|node| *node == backup.replica.home)
        });
        status
    }

    fn overdue(&self, backup: &Backup, status: &Status) -> Option<Ms> {
        backup.replica.policy.overdue(&status.history(), self.now).filter(|_| self.facts.knows_liveness)
    }

    fn fault(&self, backup: &Backup, status: &Status) -> Option<Fault> {
        let Backup { replica, target, key: _ } = backup;
        let subject = format!("the backup of {} to {target}", replica.name());
        let home = &replica.home_name;
        let volumes: Vec<String> = replica.volumes.iter().map(|volume| format!("{home}:{volume}")).collect();
        let again = format!("shoal backup create {}", volumes.join(" "));
        let is_alive = self.facts.is_alive(&replica.home);
        let is_gone = !self.facts.members.contains_key(&replica.home);
        let rehome = || format!("its volumes need a new home first: shoal service explain {}", replica.service);
        let failure = status.failure.as_ref();
        if let Some(failure) = failure.filter(|failure| is_alive && failure.kind != FailureKind::CopiesMissing) {
            let remedy = format!("correct that, then wait for the next attempt or run: {again}");
            return Some((Kind::BackupFailed, format!("{subject} failed on {home}: {}", failure.error), remedy));
        }
        if let Some(due) = self.overdue(backup, status) {
            let due = replica.policy.timetable().ok()?.show(due);
            let (reason, remedy) = match is_alive {
                true => (
                    format!("{home} has not finished it"),
                    format!("see shoal mesh events --node {home}, or run: {again}"),
                ),
                false if is_gone => (format!("its home {home} has left the mesh"), rehome()),
                false => (
                    format!("its home {home} does not answer"),
                    format!("bring {home} back, or restore the data: shoal backup ls --from {target}"),
                ),
            };
            return Some((Kind::BackupOverdue, format!("{subject} was due at {due}, and {reason}"), remedy));
        }
        let lost = self
            .lost_copy(status)
            .map(|place| format!("its copy in {} has left the mesh", without_folder(&place.name)));
        let short = failure.filter(|failure| failure.kind == FailureKind::CopiesMissing);
        let cause = short.map(|failure| failure.error.clone()).or(lost)?;
        let remedy = if is_gone { rehome() } else { format!("repair those nodes or add one, then run: {again}") };
        Some((Kind::BackupCopiesMissing, format!("{}: {cause}", replica.name()), remedy))
    }

    fn chore_fault(&self, chore: Chore, used: &Used) -> Option<Fault> {
        let failure = self.statuses.get(&chore.key(&used.place.name))?.failure.as_ref()?;
        let mut target = used.target.to_string();
        if let (BackupTarget::Directory(_), Some((node, _))) = (&used.target, used.place.name.split_once(':')) {
            target += &format!(" on {node}");
        }
        let verify = format!("shoal backup verify --from {target}");
        if failure.kind == FailureKind::Incomplete {
            let cause = format!("a restore onto empty hosts would fail: {}", failure.error);
            let remedy = format!("correct that, then run: shoal backup mesh create --to {target}");
            // The first attempt may meet a node that restarts, and is repeated after a minute.
            return (failure.count > 1).then_some((Kind::BackupIncomplete, cause, remedy));
        }
        if failure.kind == FailureKind::Damaged {
            let remedy = format!("check its disk and make new backups, then: {verify}");
            return Some((Kind::BackupDamaged, format!("the verification failed: {}", failure.error), remedy));
        }
        let is_wanted = chore != Chore::Verify || used.verify_ms.is_some();
        let cause = chore.failure(&failure.error);
        let remedy = format!("correct that; the node tries again by itself. Check the repository: {verify}");
        (is_wanted && failure.count > CHORE_FAILURES_MAX).then_some((Kind::BackupUpkeepFailed, cause, remedy))
    }

    /// Returns the status of each replica's backup to each of its targets.
    pub(crate) fn views(&self) -> Vec<BackupStatus> {
        self.backups.iter().filter(|backup| self.is_watched(backup)).map(|backup| self.view(backup)).collect()
    }

    /// Returns the views for people. A snapshot of data that was given up is not the last backup of
    /// the present volumes, and neither is one whose copies have all left the mesh.
    pub(super) fn shown_views(&self) -> Vec<BackupStatus> {
        let shown = |backup: &Backup| {
            let view = self.view(backup);
            let status = self.status(backup);
            let is_lost = view.copies.is_empty() && self.lost_copy(&status).is_some();
            if !is_lost && !status.is_replaced(&backup.replica) {
                return view;
            }
            let copies = Vec::new();
            BackupStatus { last_ms: None, duration_ms: 0, frozen_ms: 0, bytes: 0, copies, verified_ms: None, ..view }
        };
        self.backups.iter().filter(|backup| self.is_watched(backup)).map(shown).collect()
    }

    fn view(&self, backup: &Backup) -> BackupStatus {
        let Backup { replica, target, key: _ } = backup;
        let status = self.shown_status(backup);
        let last = status.success.clone().unwrap_or_default();
        let copies = last.copies().filter(|place| self.repositories.contains_key(&place.name));
        let copies: Vec<String> = copies.map(|place| place.name.clone()).collect();
        let verified_ms = |name: &String| self.statuses.get(&Chore::Verify.key(name))?.succeeded_ms();
        BackupStatus {
            service: replica.service.clone(),
            stack: replica.stack.clone(),
            replica: replica.name(),
            node: replica.home_name.clone(),
            volumes: replica.volumes.iter().cloned().collect(),
            target: target.to_string(),
            last_ms: status.succeeded_ms(),
            duration_ms: last.duration_ms,
            frozen_ms: last.frozen_ms,
            bytes: last.bytes,
            verified_ms: copies.iter().map(verified_ms).min().flatten(),
            copies,
            snapshots: last.snapshots,
            next_ms: self.due_ms(backup, &self.status(backup)),
            is_overdue: self.overdue(backup, &status).is_some(),
            failures: status.history().failures,
            error: status.failure.map(|failure| failure.error),
        }
    }
}

fn retention_fault(backup: &Backup, status: &Status) -> Option<Fault> {
    let error = status.success.as_ref()?.retention_error.as_ref()?;
    let cause = format!("failed to remove old snapshots of {} from {error}", backup.replica.name());
    let remedy = format!("correct that; the next backup tries again: shoal backup ls --from {}", backup.target);
    Some((Kind::BackupUpkeepFailed, cause, remedy))
}
