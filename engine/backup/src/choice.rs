//! Chooses the snapshots for a restore or a removal, and refuses to guess. It does no I/O.

use crate::{Error, ErrorKind, SnapshotInfo};
use std::collections::{BTreeMap, BTreeSet};

/// The clocks of two hosts may differ by this much, as for the locks of a repository.
const AHEAD_MS_MAX: u64 = 5 * 60_000;

fn refusal(message: String) -> Error {
    Error::new(ErrorKind::Invalid, message)
}

impl SnapshotInfo {
    /// Returns `None` if nothing shows that a wrong clock has dated this snapshot. Otherwise
    /// returns the snapshot that its host has made last, which may be this one.
    pub fn misdated<'a>(&'a self, all: &[&'a Self], now_ms: u64) -> Option<&'a Self> {
        let is_successor = |other: &&Self| {
            other.parent.as_ref() == Some(&self.id)
                && other.time_ms < self.time_ms
                && self.volumes.keys().all(|name| other.volumes.contains_key(name))
        };
        let last = all.iter().copied().filter(is_successor).max_by_key(|other| other.time_ms);
        let is_ahead = |snapshot: &Self| snapshot.time_ms > now_ms.saturating_add(AHEAD_MS_MAX);
        // If all dates are ahead, as on a new host whose clock is not set, their order holds.
        last.or_else(|| (is_ahead(self) && !all.iter().copied().all(is_ahead)).then_some(self))
    }

    /// Fails if this snapshot may be the newest of `all` only by a wrong clock.
    pub fn check_date(&self, all: &[&Self], now_ms: u64) -> Result<(), Error> {
        let Some(last) = self.misdated(all, now_ms) else { return Ok(()) };
        Err(refusal(format!(
            "snapshot {} has the latest date, but a clock is or was wrong; take the last one that {} made with \
             --snapshot {}, or choose from `shoal backup ls`",
            self.short_id(),
            last.host,
            last.short_id()
        )))
    }

    /// Fails unless `host` has made this snapshot, which is to replace its data.
    pub fn check_host(&self, host: &str) -> Result<(), Error> {
        if self.host == host {
            return Ok(());
        }
        Err(refusal(format!(
            "the newest snapshot is one of {}, not of {host}; to replace the data with it, add --snapshot {}",
            self.host,
            self.short_id()
        )))
    }
}

/// Chooses among the snapshots of a volume's name, which is another volume on each host. Returns
/// the index of the newest one of `host`, and a warning if another host has a newer one.
///
/// The only host with such snapshots stands in for a new one, unless the restore `replaces` data.
pub fn choose(
    all: &[&SnapshotInfo],
    host: &str,
    replaces: bool,
    now_ms: u64,
) -> Result<(usize, Option<String>), Error> {
    let mut order: Vec<usize> = (0..all.len()).collect();
    order.sort_by_key(|at| all[*at].time_ms);
    let newest: BTreeMap<&str, usize> = order.iter().map(|at| (all[*at].host.as_str(), *at)).collect();
    let offer = |at: &usize| format!("--snapshot {} for that of {}", all[*at].short_id(), all[*at].host);
    let Some(&at) = newest.get(host).or_else(|| order.last().filter(|_| newest.len() == 1)) else {
        let offers: Vec<String> = newest.values().map(offer).collect();
        return Err(refusal(format!("only other hosts have snapshots of the volume; add {}", offers.join(", or "))));
    };
    all[at].check_date(all, now_ms)?;
    if replaces {
        all[at].check_host(host)?;
    }
    let other = order.last().filter(|last| **last != at).map(offer);
    Ok((at, other.map(|offer| format!("another host has a newer snapshot of a volume of this name; use {offer}"))))
}

/// Returns the ids that begin with one of `starts`, by their repositories in `all`. Fails if a
/// start does not name one snapshot, or if `needed_by` names a policy whose last backup that is.
pub fn choose_removal<'a, T: Ord>(
    all: &'a [(T, SnapshotInfo)],
    starts: &[String],
    needed_by: impl Fn(&T, &SnapshotInfo) -> Option<String>,
) -> Result<BTreeMap<&'a T, BTreeSet<String>>, Error> {
    let mut chosen: BTreeMap<&T, BTreeSet<String>> = BTreeMap::new();
    for start in starts {
        let found: Vec<_> = all.iter().filter(|(_, it)| !start.is_empty() && it.id.starts_with(start)).collect();
        let count = found.iter().map(|(_, it)| &it.id).collect::<BTreeSet<_>>().len();
        if count != 1 {
            let cause = match count {
                0 => format!("no such snapshot: {start:?}"),
                _ => format!("the IDs of {count} snapshots begin with {start:?}"),
            };
            return Err(refusal(format!("{cause}; `shoal backup ls` lists them")));
        }
        for (repository, snapshot) in found {
            if let Some(owner) = needed_by(repository, snapshot) {
                return Err(refusal(format!(
                    "snapshot {start} is the last backup of {owner}; make a newer one with `shoal backup create`, or \
                     remove its backup policy first"
                )));
            }
            chosen.entry(repository).or_default().insert(snapshot.id.clone());
        }
    }
    Ok(chosen)
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: u64 = 3_600_000;

    fn snapshot(id: &str, host: &str, hour: u64) -> SnapshotInfo {
        SnapshotInfo { id: id.into(), host: host.into(), time_ms: hour * HOUR, ..SnapshotInfo::default() }
    }

    #[test]
    fn a_host_gets_its_own_snapshot_or_that_of_the_only_other_host() {
        let all = [snapshot("b", "n1", 2), snapshot("a", "n1", 1), snapshot("c", "n2", 3)];
        let pick = |count: usize, host: &str, replaces: bool| {
            choose(&all.each_ref()[..count], host, replaces, 9 * HOUR).map(|(at, warning)| (at, warning.is_some())).ok()
        };
        assert_eq!([pick(3, "n1", true), pick(3, "n2", true)], [Some((0, true)), Some((2, false))]);
        assert_eq!([pick(2, "n3", false), pick(2, "n3", true), pick(3, "n3", false)], [Some((0, false)), None, None]);
    }

    #[test]
    fn a_removal_needs_one_snapshot_for_each_id_and_spares_the_last_backup() {
        let all = [(1, snapshot("a1", "n1", 1)), (2, snapshot("a2", "n1", 2)), (2, snapshot("last", "n1", 3))];
        let repositories = |starts: [&str; 2]| {
            let starts = starts.map(str::to_owned);
            let chosen = choose_removal(&all, &starts, |_, it| (it.id == "last").then(|| "db.1".to_owned()));
            chosen.ok().map(|chosen| chosen.len())
        };
        assert_eq!(repositories(["a1", "a2"]), Some(2));
        assert_eq!(["a", "b", "", "l"].map(|start| repositories(["a1", start])), [None; 4]);
        let unknown = choose_removal(&all, &["b".to_owned()], |_, _| None).unwrap_err();
        assert!(unknown.message.starts_with("no such snapshot"), "{unknown}");
    }

    #[test]
    fn a_snapshot_from_a_clock_that_was_ahead_is_refused_even_after_its_time() {
        let ahead = snapshot("a", "n1", 5);
        let later = SnapshotInfo { parent: Some("a".into()), ..snapshot("b", "n1", 2) };
        let error = |all: &[&SnapshotInfo], hour: u64| choose(all, "n1", false, hour * HOUR).unwrap_err().message;
        let older = snapshot("c", "n1", 2);
        assert!(error(&[&ahead, &older], 3).contains("--snapshot a"));
        assert!(error(&[&ahead, &later], 9).contains("--snapshot b"));
        assert_eq!(choose(&[&ahead, &older], "n1", false, 5 * HOUR - 1), Ok((0, None)));
        assert_eq!(choose(&[&ahead, &older], "n1", false, 0), Ok((0, None)), "this host's clock is behind");
    }
}
