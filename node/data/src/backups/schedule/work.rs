//! Carries out one task, and records its outcome.

use super::plan::{Backup, Task, Used};
use super::status::{Attempt, ERROR_CHARS_MAX, FailureKind, Place, Status, Success};
use super::{Context, StateOutcome, read};
use crate::backups::{Backups, Copies, Repository, quiet};
use backup::{Action, Chore, Error, ErrorKind, Filter, Hook, Outcome, Owner, Retention, Saved, SnapshotInfo};
use base::journal::{self, Subject};
use scheduler::condition::one_line;
use service::{BackupTarget, Ms};
use std::sync::Arc;
use std::time::Instant;
use storage::paths::hide_folders;
use text::quantity::show_total;
use text::words::counted;

/// The kind of the events.
const EVENT: &str = "backup";

pub(super) async fn run(context: Arc<Context>, task: Task, before: Status) {
    let attempt = match &task {
        Task::Backup(backup) => back_up(&context, backup).await,
        Task::Chore(chore, used) => do_chore(&context, *chore, used, &before).await,
    };
    context.backups.record(&task.key(), attempt).await;
}

fn elapsed_ms(began: Instant) -> Ms {
    u64::try_from(began.elapsed().as_millis()).unwrap_or(Ms::MAX)
}

fn failure(kind: FailureKind, error: &Error) -> Attempt {
    Attempt { success: None, failure: Some((kind, error.to_string())) }
}

async fn back_up(context: &Context, backup: &Backup) -> Attempt {
    let Backup { replica, target, key: _ } = backup;
    let subject = || Subject::Service(&replica.service, None);
    let began = Instant::now();
    let copies = match save(context, backup).await {
        Ok(copies) => copies,
        Err(error) => {
            journal::fault(EVENT, subject(), &format!("failed to back up {} to {target}: {error}", replica.name()));
            return failure(FailureKind::Other, &error);
        }
    };
    let mut attempt = context.backups.attempt_of(target, &copies, elapsed_ms(began));
    for (repository, saved) in &copies.saved {
        let id = saved.snapshot.short_id();
        // Members read this event. The added size would tell them what other projects have stored.
        let size = show_total(saved.snapshot.bytes);
        let text = format!("backed up {} to {} as {id}, {size} in total", replica.name(), repository.shown_name());
        journal::note(EVENT, subject(), &text);
        let error = forget(&context.backups, backup, repository).await.err();
        if let Some((success, error)) = attempt.success.as_mut().zip(error) {
            success.retention_error = Some(one_line(&format!("{}: {error}", repository.shown_name()), ERROR_CHARS_MAX));
        }
    }
    attempt
}

async fn save(context: &Context, Backup { replica, target, key: _ }: &Backup) -> Result<Copies, Error> {
    let hook = |command: &[String]| Hook::of_policy(command, replica.container().map(String::as_str));
    let backups = &context.backups;
    if replica.is_confined {
        let id = replica.project_id.clone().unwrap_or_default();
        let checked = storage::volumes::refuse_foreign(
            Arc::clone(&backups.engine),
            replica.volumes.iter().cloned().collect(),
            id,
        );
        checked.await.map_err(|error| Error::new(ErrorKind::Invalid, hide_folders(&error.to_string())))?;
    }
    let action = Action::BackUp {
        roots: backups.roots()?.into(),
        volumes: replica.volumes.iter().cloned().collect(),
        owner: Some(Owner {
            service: replica.service.clone(),
            slot: replica.slot,
            is_manual: false,
            project_id: replica.project_id.clone(),
        }),
        before: hook(&replica.policy.before),
        after: hook(&replica.policy.after),
    };
    let mut destination = backups.destination(target, replica.policy.credentials.as_deref()).await?;
    destination.party = replica.project_id.clone().map(serve::limiter::Party::Project);
    backups.back_up(&destination, action, &quiet()).await
}

/// Removes the snapshots of the replica that its policy does not keep.
async fn forget(backups: &Backups, backup: &Backup, repository: &Repository) -> Result<(), Error> {
    // The policy may have changed while this node was down.
    if backups.handle.query(|core, _| core.is_current()).await != Some(true) {
        return Ok(());
    }
    let replica = &backup.replica;
    let host = replica.slot.is_none().then(|| backups.name.clone());
    let since_ms = backups.last_loss_ms(replica.volumes.clone()).await;
    let filter = Filter {
        service: Some(replica.service.clone()),
        slot: replica.slot,
        project_id: replica.project_id.clone(),
        host,
        since_ms,
        ..Filter::default()
    };
    let action = Action::Forget { filter, keep: replica.policy.retention(), prune: false };
    match backups.run(repository, action, &quiet()).await {
        // The next backup removes them.
        Err(error) if error.kind == ErrorKind::Busy => Ok(()),
        result => result.map(drop),
    }
}

async fn do_chore(context: &Context, chore: Chore, used: &Used, before: &Status) -> Attempt {
    let at_ms = context.backups.clock.unix_ms();
    let began = Instant::now();
    let name = &used.place.name;
    let subject = Subject::Node(context.backups.me.as_str());
    // A failed round is repeated, so that a clean part does not hide a damaged one.
    let round = before.success.as_ref().map_or(0, |success| success.count);
    let mut flaw = None;
    match chore_outcome(context, chore, used, round, &mut flaw).await {
        Ok(news) => {
            if let Some(news) = news {
                journal::note(EVENT, subject, &format!("{name}: {news}"));
            }
            let success = Success { at_ms, duration_ms: elapsed_ms(began), ..Success::default() };
            Attempt { success: Some(success), failure: flaw }
        }
        Err(error) => {
            journal::fault(EVENT, subject, &format!("{name}: {}", chore.failure(&error.to_string())));
            let is_damaged = chore == Chore::Verify && is_damage(&error);
            failure(if is_damaged { FailureKind::Damaged } else { FailureKind::Other }, &error)
        }
    }
}

/// Returns true if a verification found that snapshots are lost.
fn is_damage(error: &Error) -> bool {
    matches!(error.kind, ErrorKind::Damaged | ErrorKind::NoRepository | ErrorKind::Vanished)
}

/// Returns the text of an event, if there is news. Sets `flaw` if the result is not good enough.
async fn chore_outcome(
    context: &Context,
    chore: Chore,
    used: &Used,
    round: u64,
    flaw: &mut Option<(FailureKind, String)>,
) -> Result<Option<String>, Error> {
    let backups = &context.backups;
    let destination = backups.destination(&used.target, used.credentials.as_deref()).await?;
    let repository = backups.own_repository(&destination).await?;
    let action = match chore {
        Chore::State => {
            let StateOutcome { is_new, failures } = (context.store_state)(repository).await?;
            *flaw = match failures {
                Ok(failures) => (!failures.is_empty()).then(|| (FailureKind::Incomplete, failures.join("; "))),
                Err(error) => Some((FailureKind::Other, format!("failed to read it back: {error}"))),
            };
            return Ok(is_new.then(|| "stored the state of the mesh".to_owned()));
        }
        Chore::Verify => Action::Verify { round, parts: Chore::VERIFIED_PARTS },
        Chore::Prune => {
            // No service has an empty name, so this forgets nothing.
            let filter = Filter { service: Some(String::new()), ..Filter::default() };
            Action::Forget { filter, keep: Retention { last: 1, ..Retention::default() }, prune: true }
        }
    };
    match backups.run(&repository, action, &quiet()).await? {
        Outcome::Verified(verified) => Ok(Some(format!("verified {}", counted(verified.snapshots, "snapshot")))),
        Outcome::Forgotten(forgotten) => match forgotten.freed_bytes {
            Some(bytes) => Ok((bytes > 0).then(|| format!("freed {}", show_total(bytes)))),
            None => Err(Error::new(ErrorKind::Busy, "the repository was in use")),
        },
        _ => Err(Error::unexpected()),
    }
}

impl Backups {
    /// Returns the folder, the bucket, or this node's own store.
    async fn own_repository(&self, destination: &crate::backups::Destination) -> Result<Repository, Error> {
        if let Some(repository) = self.direct(destination) {
            return Ok(repository);
        }
        let me = self.candidates().await?.into_iter().find(|node| node.id == self.me);
        let me = me.ok_or_else(|| Error::new(ErrorKind::Invalid, "this node is no member of the mesh"))?;
        Ok(self.store_of(&me, destination).await?.0)
    }

    fn attempt_of(&self, target: &BackupTarget, copies: &Copies, duration_ms: Ms) -> Attempt {
        let saved = || copies.saved.iter().map(|(_, saved)| saved);
        let at_ms = saved().map(|saved| saved.snapshot.time_ms).min().unwrap_or(0);
        let local = matches!(target, BackupTarget::Directory(_)).then(|| self.me.clone());
        let place = |repository: &Repository| Place {
            name: repository.name.clone(),
            node: repository.store.clone().or_else(|| local.clone()),
            used_ms: at_ms,
        };
        let success = Success {
            at_ms,
            count: 0,
            duration_ms,
            frozen_ms: saved().map(|saved| saved.frozen_ms).max().unwrap_or(0),
            bytes: saved().map(|saved| saved.snapshot.bytes).max().unwrap_or(0),
            snapshots: saved().map(|saved| saved.snapshot.id.clone()).collect(),
            places: copies.saved.iter().map(|(repository, _)| place(repository)).collect(),
            retention_error: None,
        };
        Attempt { success: Some(success), failure: copies.shortfall().map(|text| (FailureKind::CopiesMissing, text)) }
    }

    /// Counts a manual backup for each replica on this node whose volumes it holds completely.
    pub(crate) async fn count_backup(&self, target: &BackupTarget, copies: &Copies, began: Instant) {
        let Some((plan, (_, saved))) = read(&self.mesh, &self.handle).await.zip(copies.saved.first()) else { return };
        for Backup { key, replica, .. } in plan.backups.iter().filter(|backup| backup.target == *target) {
            if replica.home == self.me && replica.volumes.iter().all(|name| saved.snapshot.volumes.contains_key(name)) {
                let mut attempt = self.attempt_of(target, copies, elapsed_ms(began));
                // Members read the status, and an operator's failures have host paths.
                if let Some((_, text)) = attempt.failure.as_mut().filter(|_| replica.project_id.is_some()) {
                    *text = format!("a manual backup has only {} of {} copies", copies.saved.len(), copies.wanted);
                }
                self.record(key, attempt).await;
            }
        }
    }

    /// Gives each replica without a known backup the newest of its `snapshots` in its target. Each
    /// snapshot has an entry in `repositories`.
    pub(crate) async fn count_earlier(&self, repositories: &[Repository], snapshots: &[SnapshotInfo]) {
        self.handle.barrier.pass().await;
        let Some(plan) = read(&self.mesh, &self.handle).await else { return };
        for backup in &plan.backups {
            let newest = (0..snapshots.len())
                .filter(|at| backup.has_made(&snapshots[*at], &repositories[*at].destination.target, &self.me))
                .max_by_key(|at| snapshots[*at].time_ms);
            let Some(at) = newest.filter(|_| plan.status(backup).success.is_none()) else { continue };
            let saved = Saved { snapshot: snapshots[at].clone(), read_bytes: 0, frozen_ms: 0 };
            let copies = Copies { saved: vec![(repositories[at].clone(), saved)], wanted: 1, failures: Vec::new() };
            self.record(&backup.key, self.attempt_of(&backup.target, &copies, 0)).await;
        }
    }

    /// Counts a complete state that a command has stored in a repository.
    pub(crate) async fn count_state(&self, repository: &Repository) {
        self.count_chore(Chore::State, repository, None).await;
    }

    /// Counts a manual verification of all data of a repository.
    pub(crate) async fn count_verification(&self, repository: &Repository, error: Option<&Error>) {
        self.count_chore(Chore::Verify, repository, error).await;
    }

    async fn count_chore(&self, chore: Chore, repository: &Repository, error: Option<&Error>) {
        let plan = read(&self.mesh, &self.handle).await;
        let Some(plan) = plan.filter(|plan| plan.repositories.contains_key(&repository.name)) else { return };
        let attempt = match error {
            None => Attempt { success: Some(Success { at_ms: plan.now, ..Success::default() }), failure: None },
            Some(error) if is_damage(error) => failure(FailureKind::Damaged, error),
            Some(_) => return,
        };
        self.record(&chore.key(&repository.name), attempt).await;
    }
}
