//! Applies `--snapshot`, and names the command that avoids a damaged snapshot. The module does no
//! I/O.

use backup::{Error, ErrorKind, SnapshotInfo};
use client::Problem;
use client::view::MeshRestoreAsk;
use std::collections::BTreeSet;

fn chosen(ask: &MeshRestoreAsk) -> impl Iterator<Item = &str> {
    ask.snapshot.iter().flat_map(|ids| ids.split(','))
}

/// Moves the chosen snapshots to the end, where they count as the newest.
pub(super) fn prefer<T>(all: &mut [(T, SnapshotInfo)], ask: &MeshRestoreAsk) -> Result<(), Problem> {
    for start in chosen(ask) {
        let ids: BTreeSet<_> = all.iter().map(|(_, it)| &it.id).filter(|id| id.starts_with(start)).collect();
        let cause = match ids.len() {
            0 => format!("no such snapshot: {start:?}"),
            1 => continue,
            count => format!("the IDs of {count} snapshots begin with {start:?}"),
        };
        return Err(Problem::not_found(format!("{cause}; `shoal backup ls --from TARGET` lists them")));
    }
    all.sort_by_key(|(_, snapshot)| chosen(ask).any(|start| snapshot.id.starts_with(start)));
    Ok(())
}

/// Returns the command of `ask` with the snapshot `wanted` in the place of `unwanted`.
pub(super) fn command(ask: &MeshRestoreAsk, wanted: &SnapshotInfo, unwanted: &str) -> String {
    let ids: Vec<_> = chosen(ask).filter(|start| !unwanted.starts_with(start)).chain([wanted.short_id()]).collect();
    let key = if ask.key.is_some() { " --key-file FILE" } else { "" };
    let replace = if ask.replace { " --replace" } else { "" };
    format!("shoal backup mesh restore --from {}{key}{replace} --snapshot {}", ask.from.join(" --from "), ids.join(","))
}

/// Fails if one of the `used` snapshots may be the newest only by a wrong clock.
pub(super) fn check_dates(
    all: &[SnapshotInfo],
    used: &BTreeSet<usize>,
    ask: &MeshRestoreAsk,
    now_ms: u64,
) -> Result<(), Problem> {
    let all: Vec<&SnapshotInfo> = all.iter().collect();
    let implied = used.iter().map(|at| all[*at]).filter(|it| !chosen(ask).any(|start| it.id.starts_with(start)));
    let last: Vec<&SnapshotInfo> = implied.filter_map(|it| it.misdated(&all, now_ms)).collect();
    let Some((first, others)) = last.split_first() else { return Ok(()) };
    let command = others.iter().fold(command(ask, first, ""), |command, other| command + "," + other.short_id());
    Err(Problem::refused(format!(
        "a clock is or was wrong, so the dates do not tell the newest snapshots; take those that were made last: {command}"
    )))
}

/// Adds the next command to the error of a damaged snapshot. `volume` is `None` for the state.
pub(super) fn advise(
    mut error: Error,
    all: &[SnapshotInfo],
    (at, volume): (usize, Option<&str>),
    ask: &MeshRestoreAsk,
) -> Problem {
    let damaged = &all[at];
    let replica = |it: &SnapshotInfo| it.owner.as_ref().and_then(|owner| Some((owner.service.clone(), owner.slot?)));
    let is_alike = |it: &&SnapshotInfo| {
        let is_same_data = it.host == damaged.host || (replica(it).is_some() && replica(it) == replica(damaged));
        volume.map_or(it.mesh, |volume| it.volumes.contains_key(volume) && is_same_data)
    };
    if error.kind == ErrorKind::Damaged {
        let older = all.iter().filter(is_alike).filter(|it| it.time_ms < damaged.time_ms).max_by_key(|it| it.time_ms);
        let mixed = if damaged.volumes.len() > 1 { " (volumes that are already restored stay newer)" } else { "" };
        let advice = older.map_or_else(
            || "has no older one here; add another repository with --from".to_owned(),
            |older| format!("has an older one{mixed}: {}", command(ask, older, &damaged.id)),
        );
        error.message =
            format!("{}; snapshot {} {advice}", error.message.trim_end_matches([' ', '.']), damaged.short_id());
    }
    super::problem(error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_damaged_snapshot_names_the_command_that_takes_an_older_one() {
        let snapshot = |id: &str, time_ms, volume: Option<&str>| SnapshotInfo {
            id: id.repeat(64),
            time_ms,
            mesh: volume.is_none(),
            volumes: volume.map(|volume| (volume.to_owned(), Default::default())).into_iter().collect(),
            ..SnapshotInfo::default()
        };
        let all = [snapshot("a", 1, Some("data")), snapshot("b", 2, None), snapshot("c", 3, Some("data"))];
        let mut ask =
            MeshRestoreAsk { from: vec!["/r".to_owned()], snapshot: Some("b".to_owned()), ..Default::default() };
        let advice = |part| advise(Error::new(ErrorKind::Damaged, "bad"), &all, part, &ask).detail;
        assert!(advice((2, Some("data"))).ends_with("shoal backup mesh restore --from /r --snapshot b,aaaaaaaa"));
        assert!(advice((1, None)).contains("no older one"));
        let ahead = [all[1].clone(), SnapshotInfo { time_ms: u64::MAX, ..all[2].clone() }];
        assert!(check_dates(&ahead, &[0, 1].into(), &ask, 9).unwrap_err().detail.ends_with("--snapshot b,cccccccc"));
        let mut listed = all.map(|it| ((), it));
        ask.snapshot = Some("b,aaaaaaaa".to_owned());
        prefer(&mut listed, &ask).unwrap();
        assert_eq!(listed.each_ref().map(|(_, it)| it.time_ms), [3, 1, 2]);
        ask.snapshot = Some("f".to_owned());
        assert!(prefer(&mut listed, &ask).is_err());
    }
}
