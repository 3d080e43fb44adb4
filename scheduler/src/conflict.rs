//! Picks the winner among versions of a service that were written concurrently, for example on two
//! sides of a network partition.
//!
//! By itself, the replicated table keeps the version that was edited more often. This module
//! overrides that choice: the version from the node that saw more live mesh members wins, so the
//! larger side of a partition prevails. The module does no I/O.

use service::history::RevisionOutcome;
use service::{Edit, Ms, NodeId, ServiceRow, TrialStage};

/// Maximum number of entries in `ServiceRow::settled`, which lists the conflicting edits of a
/// service that have already been resolved. At the limit, the oldest entries are dropped.
const SETTLED_MAX: usize = 64;

/// A version of a service that lost a conflict with a concurrent edit. The replicated table keeps
/// it until a user acknowledges the conflict.
#[derive(Debug, Clone, PartialEq)]
pub struct LostVersion {
    /// The conflict's id, as `mesh conflicts` shows it.
    pub id: String,
    /// The service's name.
    pub service: String,
    /// The service definition that lost the conflict. `None` if the losing edit removed the
    /// service, or if this version of shoal cannot parse the definition.
    pub row: Option<Box<ServiceRow>>,
    /// The node that wrote the losing version.
    pub writer: NodeId,
    /// Time of the write in Unix milliseconds, by the writing node's clock. An automatic rollback
    /// uses 0, so that it loses against a concurrent edit by a user.
    pub at_ms: Ms,
}

impl LostVersion {
    /// Returns whether this conflict should be shown to users. `stands` is the service's current
    /// version.
    ///
    /// A user's edit that lost is always shown. An automatic rollback that lost is shown only if
    /// its node saw more live mesh members than the node that wrote the current version.
    #[must_use]
    pub fn counts(&self, stands: &ServiceRow) -> bool {
        let seen = self.row.as_ref().map_or(0, |row| row.seen_alive);
        self.at_ms != 0 || seen > stands.seen_alive
    }

    /// Returns false if the service's current version, `stands`, has the spec of the losing one.
    #[must_use]
    pub fn differs_from(&self, stands: &ServiceRow) -> bool {
        self.row.as_ref().is_none_or(|lost| {
            let mut spec = lost.spec.clone();
            // The resolution of a conflict may restart the replicas.
            spec.template.force = stands.spec.template.force;
            spec != stands.spec
        })
    }

    /// Returns the losing version if its conflict with the current version, `stands`, still has to
    /// be resolved.
    ///
    /// Returns `None` if either version lacks the number of live members, which is needed to pick a
    /// winner.
    fn open(&self, stands: &ServiceRow) -> Option<&ServiceRow> {
        // Ignore a losing version that this build does not fully understand. Restoring it would
        // drop the options that this build does not know.
        let row = self.row.as_deref().filter(|row| row.accept().is_ok())?;
        let edit = row.edit();
        // `settled` lists the edits whose conflicts are already resolved, and drops its oldest
        // entries when it is full. If it is full and this edit is older than all its entries,
        // assume that the edit was resolved and has since been dropped from the list.
        let is_dropped =
            stands.settled.len() >= SETTLED_MAX && stands.settled.first().is_some_and(|first| edit < *first);
        let is_settled = is_dropped || stands.settled.contains(&edit) || edit == stands.edit();
        (self.counts(stands) && row.seen_alive > 0 && stands.seen_alive > 0 && !is_settled).then_some(row)
    }
}

/// The resolution of a conflict between concurrent edits of a service.
#[derive(Debug, Clone, PartialEq)]
pub struct Settlement {
    /// The winning version of the service, with a new generation number, ready to be written to the
    /// replicated table.
    pub row: ServiceRow,
    /// True if all replicas must be recreated and rescheduled. This is the case when the
    /// conflicting versions were written on different sides of a network partition.
    pub anew: bool,
    /// If a previously discarded version of the service is restored, the id of its conflict. `None`
    /// if the current version is kept.
    pub lost: Option<String>,
}

/// Picks the winner among a service's current version (`stands`) and the concurrent versions that
/// the replicated table discarded (`lost`). Returns `None` if all conflicts are already resolved.
///
/// `members` is the number of nodes in the mesh. The result is deterministic, so nodes with the
/// same inputs agree.
pub fn settle<'a>(
    stands: &ServiceRow,
    lost: impl Iterator<Item = &'a LostVersion>,
    members: usize,
) -> Option<Settlement> {
    let open: Vec<(&LostVersion, &ServiceRow)> =
        lost.filter_map(|version| Some((version, version.open(stands)?))).collect();
    let (best, row) = open.iter().max_by_key(|(version, row)| (row.seen_alive, row.edit(), &version.id))?;
    // All majorities count alike, because a node that has just been cut off still sees all members.
    let has_majority = usize::try_from(stands.seen_alive).is_ok_and(|seen| seen * 2 > members);
    // A side that has only failed at an update gains nothing by its edits.
    let replaced = stands.revisions(RevisionOutcome::Unknown).into_iter().nth_back(1);
    let has_only_failed = stands.rolled_back
        && replaced.is_some_and(|revision| revision.outcome == RevisionOutcome::Failed)
        && row.specs().any(|spec| spec.revision() == stands.spec.revision());
    let is_stronger = row.seen_alive > stands.seen_alive && (!has_majority || has_only_failed && best.at_ms != 0);
    let (winner, lost) = if is_stronger { (*row, Some(best.id.clone())) } else { (stands, None) };
    let all = || open.iter().map(|(_, row)| *row).chain([stands]);
    // Recreate the replicas only if the conflict may stem from a network partition. Each version
    // records how many mesh members its writer saw alive. If every writer saw a majority, there was
    // no partition, because only one side of a partition can have a majority.
    let fewest = all().map(|row| row.seen_alive).min().unwrap_or_default();
    let was_partitioned = usize::try_from(fewest).is_ok_and(|fewest| fewest * 2 <= members);
    // Never recreate the replicas of a job, because its completed tasks would run again.
    // The old instances of an update that is not promoted must stay too.
    let anew = was_partitioned && !winner.spec.mode.is_job() && winner.open_trial().is_none();
    let highest = |of: fn(&ServiceRow) -> u64| all().map(of).max().unwrap_or_default();
    let mut next = winner.clone();
    // After a promotion the old instances may be gone, so its candidates must keep their traffic.
    let is_promotion = |row: &&ServiceRow| {
        row.history.trial.as_ref().zip(winner.history.trial.as_ref()).is_some_and(|(trial, own)| {
            trial.stage == TrialStage::Promoted && trial.first_generation == own.first_generation
        })
    };
    if let Some(promoted) = all().find(is_promotion) {
        let is_same = promoted.spec.revision() == winner.spec.revision();
        next.history.trial = promoted.history.trial.clone().filter(|_| is_same);
    }
    if anew {
        // The replicas are recreated by a rolling update, which rolls back to `previous` if it
        // fails. Set `previous` to the winning spec too, so that such a rollback cannot undo the
        // winning edit.
        next.previous = Some(Box::new(winner.spec.clone()));
        next.rolled_back = false;
        next.spec.template.force = highest(|row| row.spec.template.force) + 1;
    }
    next.trim_history();
    next.set_version();
    next.generation = highest(|row| row.generation) + 1;
    next.updated_ms = highest(|row| row.updated_ms);
    next.settled = all().flat_map(|row| row.settled.iter().copied().chain([row.edit()])).collect();
    while next.settled.len() > SETTLED_MAX {
        next.settled.pop_first();
    }
    Some(Settlement { row: next, anew, lost })
}

/// Returns true if `stands` is the settlement of a conflict in which `lost` made the same change as
/// the winner. An operator then has nothing to choose.
#[must_use]
pub fn is_duplicate(lost: &ServiceRow, stands: &ServiceRow) -> bool {
    // A settlement has the time of one of its edits, and a later change has its own.
    let is_settlement =
        stands.settled.contains(&lost.edit()) && stands.settled.iter().any(|edit| edit.at_ms == stands.updated_ms);
    let stage = |row: &ServiceRow| row.history.trial.as_ref().map(|trial| trial.stage);
    let mut spec = lost.spec.clone();
    // The settlement may restart the replicas, but a restart that has lost is a difference.
    spec.template.force = spec.template.force.max(stands.spec.template.force);
    is_settlement && spec == stands.spec && stage(lost) == stage(stands) && lost.accept().is_ok()
}

/// Returns the ids of the edits that produced the `lost` versions, limited to the newest
/// `SETTLED_MAX`. Storing this set in a new version of the service marks the conflicts with those
/// edits as resolved.
pub fn settled<'a>(lost: impl Iterator<Item = &'a LostVersion>) -> std::collections::BTreeSet<Edit> {
    let mut edits: std::collections::BTreeSet<Edit> =
        lost.filter_map(|version| Some(version.row.as_ref()?.edit())).collect();
    while edits.len() > SETTLED_MAX {
        edits.pop_first();
    }
    edits
}

#[cfg(test)]
mod tests {
    use super::*;
    use service::ServiceSpec;
    use std::collections::{BTreeMap, BTreeSet};

    /// Number of nodes in the mesh.
    const MEMBERS: usize = 5;

    fn version(image: &str, generation: u64, seen_alive: u32) -> ServiceRow {
        let updated_ms = 100 * generation + u64::from(seen_alive);
        ServiceRow {
            v: 1,
            level: service::Level::FIRST,
            id: "sid".to_owned(),
            generation,
            spec: ServiceSpec::new("web", image),
            previous: None,
            history: Default::default(),
            rolled_back: false,
            direct_changes: service::DirectChanges::default(),
            created_ms: 0,
            updated_ms,
            seen_alive,
            settled: BTreeSet::new(),
            extra: BTreeMap::new(),
        }
    }

    fn lost(id: &str, row: &ServiceRow) -> LostVersion {
        let row = Some(Box::new(row.clone()));
        LostVersion { id: id.to_owned(), service: "web".to_owned(), row, writer: "n".into(), at_ms: 5 }
    }

    #[test]
    fn version_whose_writer_saw_more_members_wins_and_is_settled_once() {
        let deploy = version("deploy", 2, 4);
        let alone = version("alone", 3, 1);
        let settled = settle(&alone, [lost("d", &deploy)].iter(), MEMBERS).unwrap();
        let next = settled.row;
        assert_eq!((next.spec.template.container.image.as_str(), settled.lost.as_deref()), ("deploy", Some("d")));
        assert_eq!((next.generation, next.spec.template.force, next.seen_alive), (4, 1, 4));
        assert_eq!(next.previous.as_deref(), Some(&deploy.spec), "a rollback must keep the winning deploy");
        assert_eq!(settle(&next, [lost("a", &alone), lost("d", &deploy)].iter(), MEMBERS), None);
        // The conflict with the version named "alone" is now recorded as resolved and must not be
        // resolved again. The version named "third" is not recorded, so it must count as a new
        // conflict.
        let third = version("third", 9, 5);
        let settled = settle(&next, [lost("a", &alone), lost("t", &third)].iter(), MEMBERS).unwrap();
        assert!(settled.row.settled.contains(&third.edit()));
    }

    #[test]
    fn a_node_that_has_not_noticed_its_partition_does_not_beat_the_majority() {
        let majority = version("majority", 3, 4);
        let settled = settle(&majority, [lost("u", &version("unaware", 2, 5))].iter(), MEMBERS).unwrap();
        assert_eq!((settled.row.spec, settled.lost), (majority.spec, None));
    }

    #[test]
    fn the_rollback_of_a_failed_update_does_not_beat_a_change_that_saw_more_members() {
        let change = |row: &ServiceRow, image| row.updated(ServiceSpec::new("web", image), RevisionOutcome::Healthy, 1);
        let first = version("first", 1, 4);
        let operator = ServiceRow { seen_alive: 5, ..change(&first, "operator") };
        // After a good update on that side, the operator's change would undo a success.
        for (good, is_restored) in [(change(&first, "second"), false), (first, true)] {
            let failed = change(&good, "bad");
            let undone = failed.restored(failed.rollback_target(None).unwrap(), RevisionOutcome::Failed, 2);
            assert_eq!(settle(&undone, [lost("o", &operator)].iter(), MEMBERS).unwrap().lost.is_some(), is_restored);
        }
    }

    #[test]
    fn tie_keeps_the_current_version_and_replaces_its_replicas() {
        let here = version("here", 2, 2);
        let there = version("there", 3, 2);
        let settled = settle(&there, [lost("h", &here)].iter(), MEMBERS).unwrap();
        assert_eq!((settled.row.spec.template.container.image.as_str(), settled.lost), ("there", None));
        assert_eq!(settled.row.spec.template.force, 1);
        assert_eq!(settle(&settled.row, [lost("h", &here)].iter(), MEMBERS), None);
    }

    #[test]
    fn concurrent_edits_without_a_partition_restart_nothing() {
        let here = version("here", 2, 5);
        let there = version("there", 3, 5);
        let settled = settle(&there, [lost("h", &here)].iter(), MEMBERS).unwrap();
        assert_eq!((settled.row.spec.clone(), settled.anew), (there.spec, false));
        assert_eq!(settle(&settled.row, [lost("h", &here)].iter(), MEMBERS), None);
    }

    #[test]
    fn only_the_same_change_is_a_duplicate_and_only_once_it_is_settled() {
        let stands = version("same", 2, 4);
        let against = |row: &ServiceRow| settle(&stands, [lost("l", row)].iter(), MEMBERS).unwrap().row;
        for same in [version("same", 2, 5), version("same", 2, 1)] {
            assert!(!is_duplicate(&same, &stands));
            assert!(is_duplicate(&same, &against(&same)));
        }
        let mut restart = version("same", 2, 5);
        restart.spec.template.force += 1;
        for other in [version("other", 2, 5), restart] {
            assert!(!is_duplicate(&other, &against(&other)));
            let later = ServiceRow { spec: other.spec.clone(), updated_ms: 900, ..against(&other) };
            assert!(!is_duplicate(&other, &later));
        }
    }

    #[test]
    fn many_unacknowledged_conflicts_stay_settled() {
        let all: Vec<LostVersion> = (0..100).map(|n| lost(&n.to_string(), &version("lost", n, 2))).collect();
        let stands = version("stands", 200, 2);
        let next = settle(&stands, all.iter(), MEMBERS).unwrap().row;
        assert_eq!(settle(&next, all.iter(), MEMBERS), None);
    }

    #[test]
    fn removals_rows_without_a_count_and_automatic_rollbacks_need_no_settlement() {
        let stands = version("a", 3, 3);
        let removal = LostVersion { row: None, ..lost("r", &stands) };
        assert_eq!(settle(&stands, [removal.clone(), lost("u", &version("uncounted", 2, 0))].iter(), MEMBERS), None);
        assert!(removal.counts(&stands));
        let back = |seen| LostVersion { at_ms: 0, ..lost("b", &version("back", 2, seen)) };
        assert!(!back(3).counts(&stands) && settle(&stands, [back(3)].iter(), MEMBERS).is_none());
        assert!(back(4).counts(&stands) && settle(&stands, [back(4)].iter(), MEMBERS).is_some());
    }
}
