//! Removes old snapshots, and the data that only they used.

use crate::lock::{Lock, Mode, PATIENCE};
use crate::repository::{Repository, damage, damaged};
use crate::{snapshots, twins, verify};
use backup::store::{Id, Kind, Name};
use backup::{Error, ErrorKind, Filter, Forgotten, Phase, Retention, SnapshotInfo};
use kernel::sync::locked;
use rustic_core::jiff::{Timestamp, tz::TimeZone};
use rustic_core::{LimitOption, PruneOptions, RepairIndexOptions};
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::time::Duration;

/// A prune waits this long for running backups, and is otherwise left to the next request.
const PRUNE_PATIENCE: Duration = Duration::from_secs(20);

/// Returns the hour, day, week, month and year of a time, in UTC. Weeks begin on Monday.
fn periods(time_ms: u64) -> [i64; 5] {
    let time = Timestamp::from_millisecond(time_ms.cast_signed()).unwrap_or_default();
    let hour = time.as_second() / 3600;
    let date = time.to_zoned(TimeZone::UTC).date();
    let year = i64::from(date.year());
    [hour, hour / 24, (hour / 24 + 3) / 7, year * 12 + i64::from(date.month()), year]
}

/// Returns the snapshots that `keep` does not keep. `snapshots` are sorted, oldest first.
fn expired(snapshots: &[SnapshotInfo], keep: Retention) -> Vec<SnapshotInfo> {
    let mut groups: BTreeMap<_, Vec<_>> = BTreeMap::new();
    // A snapshot from a wrong clock stays, but must not push out those that were made after it.
    let now_ms = kernel::time::now_ms();
    for snapshot in snapshots.iter().rev().filter(|snapshot| snapshot.time_ms <= now_ms) {
        let owner = snapshot.owner.as_ref();
        // A slot keeps its group when it moves to another node.
        let host = (!snapshot.mesh && owner.is_none_or(|owner| owner.slot.is_none())).then_some(&snapshot.host);
        let volumes: Vec<_> = snapshot.volumes.keys().filter(|_| owner.is_none_or(|it| it.is_manual)).collect();
        groups.entry((snapshot.mesh, owner, host, volumes)).or_default().push(snapshot);
    }
    let Retention { last, hourly, daily, weekly, monthly, yearly } = keep;
    let mut expired = Vec::new();
    for group in groups.into_values() {
        let mut rules = [hourly, daily, weekly, monthly, yearly].map(|left| (left, None));
        let mut volumes = BTreeSet::new();
        for (position, snapshot) in (0..).zip(group) {
            let known = volumes.len();
            // A volume counts once when it first appears, and once when it first has data.
            volumes.extend(snapshot.volumes.iter().flat_map(|(name, it)| [(name, false), (name, !it.is_empty)]));
            let mut is_kept = position < last.max(1) || volumes.len() > known;
            for ((left, latest), period) in rules.iter_mut().zip(periods(snapshot.time_ms)) {
                if *left > 0 && latest.replace(period) != Some(period) {
                    *left -= 1;
                    is_kept = true;
                }
            }
            expired.extend((!is_kept).then(|| snapshot.clone()));
        }
    }
    expired.sort_by_key(|snapshot| snapshot.time_ms);
    expired
}

pub(crate) fn forget(
    repository: &Repository,
    filter: &Filter,
    keep: Retention,
    prunes: bool,
) -> Result<Forgotten, Error> {
    let lock = Lock::take(repository, Mode::Shared, PATIENCE)?;
    let forgotten = delete(repository, filter, |all| expired(all, keep))?;
    drop(lock);
    Ok(Forgotten { freed_bytes: if prunes { prune(repository)? } else { None }, ..forgotten })
}

pub(crate) fn remove(repository: &Repository, ids: &BTreeSet<String>) -> Result<Forgotten, Error> {
    // The lock comes first, because no later prune may follow in this repository.
    let lock = Lock::take(repository, Mode::Exclusive, PATIENCE)?;
    let mut forgotten =
        delete(repository, &Filter::default(), |all| all.iter().filter(|it| ids.contains(&it.id)).cloned().collect())?;
    if !forgotten.removed.is_empty() {
        match free_space(repository, &lock) {
            Ok(bytes) => forgotten.freed_bytes = Some(bytes),
            Err(error) => repository.job.warn(format!("failed to free the space of the snapshots: {error}")),
        }
    }
    Ok(forgotten)
}

/// Deletes the snapshots that `choose` selects from the matching ones. The caller holds a lock.
fn delete(
    repository: &Repository,
    filter: &Filter,
    choose: impl FnOnce(&[SnapshotInfo]) -> Vec<SnapshotInfo>,
) -> Result<Forgotten, Error> {
    if repository.opened.config().append_only == Some(true) {
        return Err(Error::new(ErrorKind::Denied, "the repository is append-only"));
    }
    let all: Vec<_> = snapshots::list(repository, filter)?.into_iter().map(|snapshot| snapshot.info).collect();
    let removed = choose(&all);
    for id in removed.iter().filter_map(|snapshot| Id::parse(&snapshot.id)) {
        repository.backend.delete(Name(Kind::Snapshot, id))?;
    }
    Ok(Forgotten { kept: all.len() - removed.len(), removed, freed_bytes: None })
}

fn prune(repository: &Repository) -> Result<Option<u64>, Error> {
    let lock = match Lock::take(repository, Mode::Exclusive, PRUNE_PATIENCE) {
        Err(error) if error.kind == ErrorKind::Busy => return Ok(None),
        taken => taken?,
    };
    let backend = &repository.backend;
    // Retention never removes the last snapshot, so the target may only be hiding them.
    if backend.files(Kind::Snapshot)?.is_empty() && !backend.files(Kind::Index)?.is_empty() {
        return Ok(Some(0));
    }
    free_space(repository, &lock).map(Some)
}

/// Removes the data that no snapshot uses, and returns its size. `lock` is exclusive.
fn free_space(repository: &Repository, lock: &Lock) -> Result<u64, Error> {
    let Repository { backend, job, opened, .. } = repository;
    job.begin(Phase::Pruning, 0);
    let stored = || Ok::<u64, Error>(backend.files(Kind::Pack)?.iter().map(|file| u64::from(file.1)).sum());
    let before = stored()?;
    // Indexes the spared packs again, also those of a prune that was killed.
    let index_all = || opened.repair_index(&RepairIndexOptions::default(), false).map_err(damaged);
    index_all()?;
    check_snapshots(repository)?;
    // The first round writes no pack, so it also works on a full target.
    let repacking = PruneOptions::default().instant_delete(true).max_repack(LimitOption::Unlimited);
    for options in [repacking.clone().max_repack(LimitOption::Percentage(0)), repacking] {
        *locked(&backend.vanished) = 0;
        let spared = twins::packs(repository)?;
        locked(&backend.spared).clone_from(&spared);
        let plan = opened.prune_plan(&options).map_err(damaged)?;
        // The plan would remove the data of a file that it could not read.
        if !backend.corrupt().is_empty() || *locked(&backend.vanished) > 0 {
            return Err(damage("an index or a snapshot is unreadable"));
        }
        lock.confirm()?;
        opened.prune(&options, plan).map_err(damaged)?;
        if !spared.is_empty() {
            index_all()?;
        }
    }
    Ok(before.saturating_sub(stored()?))
}

/// Fails if a snapshot is damaged. `rustic_core` would not check the hashes of its trees.
fn check_snapshots(repository: &Repository) -> Result<(), Error> {
    let indexed = repository.indexed()?;
    let mut whole = HashSet::new();
    let files = repository.opened.get_all_snapshots().map_err(damaged)?;
    let mut errors = files.iter().filter_map(|file| verify::check_tree(&indexed, file.tree, &mut whole).err());
    // A snapshot of another program may exceed our limits.
    errors.find(|error| error.kind == ErrorKind::Damaged).map_or(Ok(()), Err)
}

#[cfg(test)]
mod tests {
    use super::*;
    use backup::Owner;

    fn snapshot(hour: u64, host: &str, slot: Option<u32>, volume: &str) -> SnapshotInfo {
        let owner =
            slot.map(|slot| Owner { service: "db".into(), slot: Some(slot), is_manual: false, project_id: None });
        let volumes = [(volume.to_owned(), backup::VolumeInfo::default())].into();
        SnapshotInfo { time_ms: hour * 3_600_000, host: host.into(), owner, volumes, ..SnapshotInfo::default() }
    }

    fn kept(all: &[SnapshotInfo], keep: Retention) -> Vec<u64> {
        let expired = expired(all, keep);
        all.iter().filter(|one| !expired.contains(one)).map(|one| one.time_ms / 3_600_000).collect()
    }

    #[test]
    fn each_rule_keeps_the_newest_of_its_periods() {
        let all: Vec<_> = (0..24 * 40).map(|hour| snapshot(hour, "a", None, "data")).collect();
        assert_eq!(kept(&all, Retention { last: 2, daily: 3, ..Retention::default() }), [911, 935, 958, 959]);
        // 8 February 1970 was a Sunday.
        assert_eq!(kept(&all, Retention { weekly: 2, monthly: 5, yearly: 1, ..Retention::default() }), [743, 935, 959]);
    }

    #[test]
    fn a_policy_and_a_command_each_select_only_their_own_snapshots() {
        let mut all = [0, 1].map(|hour| snapshot(hour, "a", Some(0), "data"));
        all[1].owner.as_mut().unwrap().is_manual = true;
        let stored = all.map(|info| {
            let mut file = rustic_core::repofile::SnapshotFile::default();
            snapshots::describe(&mut file, &info);
            snapshots::info(&file)
        });
        let selected = |slot, manual| {
            let filter = Filter { service: Some("db".into()), slot, manual, ..Filter::default() };
            stored.each_ref().map(|snapshot| filter.matches(snapshot))
        };
        assert_eq!(selected(Some(0), false), [true, false]);
        assert_eq!(selected(Some(0), true), [false, true]);
        assert_eq!(selected(None, false), [false, false], "a container has the name of the service");
    }

    #[test]
    fn empty_snapshots_do_not_displace_the_last_one_with_data() {
        let mut all = [0, 1, 2, 3, 4].map(|hour| snapshot(hour, "a", None, "data"));
        for volume in all[2..].iter_mut().flat_map(|it| it.volumes.values_mut()) {
            volume.is_empty = true;
        }
        assert_eq!(kept(&all, Retention { last: 2, ..Retention::default() }), [1, 3, 4]);
    }

    #[test]
    fn a_snapshot_from_the_future_displaces_none() {
        let all = [1, 2, 9_000_000].map(|hour| snapshot(hour, "a", None, "data"));
        assert_eq!(kept(&all, Retention { last: 1, ..Retention::default() }), [2, 9_000_000]);
    }

    #[test]
    fn the_last_snapshot_of_a_group_or_a_volume_stays() {
        let all = [
            snapshot(0, "a", Some(1), "dropped"),
            snapshot(1, "a", Some(1), "data"),
            snapshot(2, "b", Some(1), "data"),
            snapshot(3, "a", Some(2), "data"),
            snapshot(4, "a", None, "data"),
            snapshot(5, "b", None, "data"),
            snapshot(6, "b", None, "data"),
        ];
        assert_eq!(kept(&all, Retention::default()), [0, 2, 3, 4, 6]);
    }
}
