//! Plans a restore onto empty hosts, to learn whether a backup restores. It changes nothing.

use super::plan::{self, Facts, Failure};
use super::replicas::former_name_on;
use super::repositories;
use super::restore::read_services;
use crate::Context;
use crate::backups::state::{Extent, Rehearsal, SavedNode};
use crate::backups::{Repository, quiet};
use crate::operations::backup::Saved;
use backup::{Error, ErrorKind, Filter, Key, SnapshotInfo};
use client::Problem;
use client::view::BackupStatus;

fn unreadable(problem: Problem) -> Error {
    Error::new(ErrorKind::Damaged, problem.detail)
}

/// Returns true if a policy has reported a copy of the volume.
fn was_backed_up(failure: &Failure, statuses: &[BackupStatus], nodes: &[SavedNode]) -> bool {
    let mut own = statuses.iter().filter(|status| status.replica == failure.owner || status.service == failure.owner);
    own.any(|status| nodes.iter().any(|node| status.volumes.contains(&former_name_on(&failure.volume, node))))
}

/// Returns the state that was stored last, even if a wrong clock has given another a later date.
/// `all` is sorted, oldest first.
fn last_state(all: &[(usize, SnapshotInfo)], now_ms: u64) -> Option<&(usize, SnapshotInfo)> {
    let states: Vec<&SnapshotInfo> = all.iter().map(|(_, snapshot)| snapshot).filter(|it| it.mesh).collect();
    let newest = *states.last()?;
    let last = newest.misdated(&states, now_ms).unwrap_or(newest);
    all.iter().find(|(_, snapshot)| snapshot.id == last.id)
}

impl Context {
    /// Reads the newest state in `sources`, decrypts its keys, and places its volumes on hosts that
    /// are like the saved ones. Returns `None` if no repository has a state.
    pub(crate) async fn rehearse_restore(
        &self,
        sources: &[Repository],
        key: Option<&Key>,
    ) -> Result<Option<Rehearsal>, Error> {
        // The statuses come first, so that the listing has every snapshot that they report.
        let mut statuses = self.backups.statuses().await;
        statuses.retain(|status| sources.iter().any(|source| status.copies.contains(&source.name)));
        let on_event = quiet();
        let mut all = Vec::new();
        for (at, source) in sources.iter().enumerate() {
            let listed = self.backups.list(source.clone(), Filter::default(), &on_event).await.1?;
            all.extend(listed.into_iter().map(|snapshot| (at, snapshot)));
        }
        all.sort_by_key(|(_, snapshot)| snapshot.time_ms);
        let Some((at, snapshot)) = last_state(&all, self.clock.unix_ms()).cloned() else { return Ok(None) };
        let (state, _) = self.backups.load_state(&sources[at], &snapshot.id, Extent::Documents).await?;
        self.backups.unlock_state(&state, key).await?;
        let rows = Saved::read(state.document).await.map_err(unreadable)?.tables.rows;
        let manifest = state.manifest;
        let earlier = repositories::without_content(&manifest, &rows);
        let gaps = manifest.gaps.iter().chain(&earlier).map(|gap| format!("the backup lacks {gap}"));
        let mut rehearsal = Rehearsal { snapshot, failures: gaps.collect(), unprotected: Vec::new() };
        let snapshots = all.into_iter().map(|(_, snapshot)| snapshot).collect();
        let mut facts = Facts { snapshots, saved_nodes: manifest.nodes, ..Facts::default() };
        read_services(&mut facts, &rows).map_err(unreadable)?;
        facts.use_empty_hosts();
        for failure in plan::plan(&facts).failures {
            if was_backed_up(&failure, &statuses, &facts.saved_nodes) {
                rehearsal.failures.push(failure.text);
            } else {
                rehearsal.unprotected.push(failure.text);
            }
        }
        Ok(Some(rehearsal))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_state_from_a_wrong_clock_does_not_hide_the_later_ones() {
        let ahead = SnapshotInfo { id: "a".to_owned(), time_ms: u64::MAX, mesh: true, ..SnapshotInfo::default() };
        let later = SnapshotInfo { id: "b".to_owned(), time_ms: 1, parent: Some(ahead.id.clone()), ..ahead.clone() };
        assert_eq!(last_state(&[(0, later), (0, ahead)], 2).unwrap().1.id, "b");
    }
}
