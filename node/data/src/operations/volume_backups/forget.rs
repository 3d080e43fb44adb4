//! Deletes the snapshots that an operator names.

use super::snapshots;
use crate::Context;
use crate::operations::backup_jobs::Job;
use backup::{Action, Error, ErrorKind, Forgotten, Owner, SnapshotInfo};
use client::view::{BackupStatus, VolumeForgetAsk};
use std::collections::{BTreeMap, BTreeSet};
use text::quantity::show_total;
use text::words::counted;

/// Returns true if `status` may report this snapshot as the last backup. One from a clock that was
/// ahead does not count, because no later backup would release it.
fn is_last_backup(status: &BackupStatus, repository: &str, snapshot: &SnapshotInfo, now_ms: u64) -> bool {
    // A repository has many names, and only the id of a snapshot is equal under all of them.
    if status.snapshots.contains(&snapshot.id) {
        return true;
    }
    let replica = snapshot.owner.as_ref().and_then(Owner::replica);
    replica.map_or(status.node == snapshot.host, |replica| replica == status.replica)
        && status.copies.iter().any(|copy| copy == repository)
        && status.last_ms.is_some_and(|last_ms| (last_ms..=now_ms).contains(&snapshot.time_ms))
        && status.volumes.iter().all(|volume| snapshot.volumes.contains_key(volume))
}

/// Returns true if `repository` has a state of the mesh, and has none without the snapshots `ids`.
fn loses_state(all: &[(String, SnapshotInfo)], repository: &str, ids: &BTreeSet<String>) -> bool {
    let states = || all.iter().filter(|(name, snapshot)| name == repository && snapshot.mesh);
    states().next().is_some() && states().all(|(_, snapshot)| ids.contains(&snapshot.id))
}

pub(super) async fn run(context: &Context, ask: VolumeForgetAsk, job: &Job) -> Result<(), Error> {
    let mut repositories = BTreeMap::new();
    let mut all = Vec::new();
    for (repository, snapshot) in snapshots(context, &ask.from, None, job).await?.snapshots {
        all.push((repository.name.clone(), snapshot));
        repositories.insert(repository.name.clone(), repository);
    }
    let statuses = context.backups.statuses().await;
    let now_ms = context.clock.unix_ms();
    let mut needed: BTreeMap<String, String> = BTreeMap::new();
    for (repository, snapshot) in &all {
        let owner = match statuses.iter().find(|status| is_last_backup(status, repository, snapshot, now_ms)) {
            Some(status) => Some(status.replica.clone()),
            None if ask.snapshots.iter().any(|start| snapshot.id.starts_with(start)) => {
                context.backups.container_needing(snapshot.clone()).await?
            }
            None => None,
        };
        needed.extend(owner.map(|owner| (snapshot.id.clone(), owner)));
    }
    let chosen = backup::choose_removal(&all, &ask.snapshots, |_, snapshot| needed.get(&snapshot.id).cloned())?;
    for (repository, snapshot) in &all {
        if let Some((owner, ids)) = needed.get(&snapshot.id).zip(chosen.get(repository))
            && loses_state(&all, repository, ids)
        {
            let message = format!(
                "{repository} has the last backup of {owner}, and would be left without a state of the mesh; keep \
                 one snapshot of the mesh there, or remove that backup policy first"
            );
            return Err(Error::new(ErrorKind::Invalid, message));
        }
    }
    for (name, ids) in chosen {
        let is_last_state = loses_state(&all, name, &ids);
        let removed = context.backups.run(&repositories[name], Action::Remove { ids }, &job.on_event()).await;
        match removed.and_then(Forgotten::try_from) {
            Ok(done) => {
                let freed = show_total(done.freed_bytes.unwrap_or(0));
                job.note(format!(
                    "{name}: deleted {}, kept {}, {freed} freed",
                    counted(done.removed.len(), "snapshot"),
                    done.kept
                ));
                if is_last_state {
                    job.warn(format!(
                        "{name} has no state of the mesh any more; `shoal backup mesh create` stores one"
                    ));
                }
            }
            Err(error) => job.fail(error),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn snapshot(id: &str, mesh: bool) -> SnapshotInfo {
        SnapshotInfo { id: id.to_owned(), mesh, ..SnapshotInfo::default() }
    }

    #[test]
    fn the_last_backup_is_known_under_any_name_of_its_repository() {
        let status = serde_json::json!({
            "service": "db", "stack": "", "replica": "db.1", "node": "n1", "volumes": ["data"], "target": "/a",
            "last_ms": 0, "duration_ms": 0, "frozen_ms": 0, "bytes": 0, "copies": ["n1:/a"], "snapshots": ["last"],
            "is_overdue": false, "failures": 0,
        });
        let status: BackupStatus = serde_json::from_value(status).unwrap();
        assert!(is_last_backup(&status, "n1:/link", &snapshot("last", false), 1));
        assert!(!is_last_backup(&status, "n1:/link", &snapshot("other", false), 1));
    }

    #[test]
    fn a_repository_loses_its_state_only_with_the_last_one() {
        let all = [("a", "old", true), ("a", "new", true), ("a", "data", false), ("b", "more", false)];
        let all = all.map(|(name, id, mesh)| (name.to_owned(), snapshot(id, mesh)));
        let loses = |name: &str, ids: [&str; 2]| loses_state(&all, name, &BTreeSet::from(ids.map(str::to_owned)));
        assert!(loses("a", ["old", "new"]));
        assert!(!loses("a", ["new", "data"]) && !loses("b", ["more", "more"]));
    }
}
