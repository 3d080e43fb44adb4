//! Deletes the snapshots that an operator names.

use super::{Context, snapshots};
use crate::backups::unexpected;
use crate::operation::backup_jobs::Job;
use backup::{Action, Error, Outcome, SnapshotInfo};
use client::view::{BackupStatus, VolumeForgetAsk};
use std::collections::BTreeMap;
use text::quantity::show_total;

/// Returns true if `status` may report this snapshot as the last backup. One from a clock that was
/// ahead does not count, because no later backup would release it.
fn is_last_backup(status: &BackupStatus, repository: &str, snapshot: &SnapshotInfo, now_ms: u64) -> bool {
    let owner = snapshot.owner.as_ref();
    let replica = owner.and_then(|owner| Some(format!("{}.{}", owner.service, u64::from(owner.slot?) + 1)));
    replica.map_or(status.node == snapshot.host, |replica| replica == status.replica)
        && status.copies.iter().any(|copy| copy == repository)
        && status.last_ms.is_some_and(|last_ms| (last_ms..=now_ms).contains(&snapshot.time_ms))
        && status.volumes.iter().all(|volume| snapshot.volumes.contains_key(volume))
}

pub(super) async fn run(context: &Context, ask: VolumeForgetAsk, job: &Job) -> Result<(), Error> {
    let mut repositories = BTreeMap::new();
    let mut all = Vec::new();
    for (repository, snapshot) in snapshots(context, &ask.from, None, job).await?.snapshots {
        all.push((repository.name.clone(), snapshot));
        repositories.insert(repository.name.clone(), repository);
    }
    if let Some(id) = ask.snapshots.iter().find(|id| !all.iter().any(|(_, it)| it.id.starts_with(id.as_str()))) {
        let message = format!("no such snapshot: {id:?}; `shoal volume snapshots` lists them");
        return Err(Error::new(backup::ErrorKind::Invalid, message));
    }
    let statuses = context.backups.statuses().await;
    let now_ms = context.clock.unix_ms();
    let chosen = backup::choose_removal(&all, &ask.snapshots, |repository, snapshot| {
        let status = statuses.iter().find(|status| is_last_backup(status, repository, snapshot, now_ms))?;
        Some(status.replica.clone())
    })?;
    for (name, ids) in chosen {
        match context.backups.run(&repositories[name], Action::Remove { ids }, &job.on_event()).await {
            Ok(Outcome::Forgotten(done)) => {
                let freed = show_total(done.freed_bytes.unwrap_or(0));
                job.note(format!(
                    "{name}: deleted {} snapshots, kept {}, {freed} freed",
                    done.removed.len(),
                    done.kept
                ));
            }
            Ok(_) => return Err(unexpected()),
            Err(error) => job.fail(error),
        }
    }
    Ok(())
}
