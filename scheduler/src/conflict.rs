//! Picks the winner among versions of a service that were written concurrently, for example on two
//! sides of a network partition.
//!
//! The replicated table keeps the version with more edits. This module overrides that choice in
//! favour of the version whose writer saw more members alive. It does no I/O.

use crate::model::{Edit, Ms, NodeId, ServiceRow};

/// Maximum number of settled edits that a service's row remembers. The oldest are dropped first.
const SETTLED_MAX: usize = 64;

/// A version of a service that lost to a concurrent one. The table keeps it until somebody
/// acknowledges it.
#[derive(Debug, Clone, PartialEq)]
pub struct LostVersion {
    /// The conflict's id, as `mesh conflicts` shows it.
    pub id: String,
    /// The service's name.
    pub service: String,
    /// The losing row; `None` for a removal, and for a row that this build cannot read.
    pub row: Option<Box<ServiceRow>>,
    /// The node that wrote the losing version.
    pub writer: NodeId,
    /// Time of the write, in ms since 1970 at the writer; 0 for an automatic rollback, which yields
    /// to concurrent edits by people.
    pub at_ms: Ms,
}

impl LostVersion {
    /// Returns whether people should review this conflict. An automatic rollback counts only if its
    /// writer saw more members alive than the writer of the current version.
    #[must_use]
    pub fn counts(&self, stands: &ServiceRow) -> bool {
        let seen = self.row.as_ref().map_or(0, |row| row.alive());
        self.at_ms != 0 || seen > stands.alive()
    }

    /// Returns the losing row if it has not been compared with the current version yet. Rows of
    /// older builds do not say how many members their writer saw, so the table's winner stays.
    fn open(&self, stands: &ServiceRow) -> Option<&ServiceRow> {
        let row = self.row.as_deref()?;
        let edit = row.edit();
        // A full set has dropped its oldest edits, so an edit older than all of them was settled
        // before.
        let is_dropped =
            stands.settled.len() >= SETTLED_MAX && stands.settled.first().is_some_and(|first| edit < *first);
        let is_settled = is_dropped || stands.settled.contains(&edit) || edit == stands.edit();
        (self.counts(stands) && row.alive() > 0 && stands.alive() > 0 && !is_settled).then_some(row)
    }
}

/// The write that settles a conflict.
#[derive(Debug, Clone, PartialEq)]
pub struct Settlement {
    /// The winning version, as a new edit.
    pub row: ServiceRow,
    /// True if all replicas are placed anew, because the versions were written on two sides of a
    /// network partition.
    pub anew: bool,
    /// Id of the conflict whose losing version wins after all; `None` if the current version wins.
    pub lost: Option<String>,
}

/// Compares the current version with the losing ones; returns `None` if no conflict is undecided.
/// Nodes that know the same versions and the same number of `members` return the same row.
pub fn settle<'a>(
    stands: &ServiceRow,
    lost: impl Iterator<Item = &'a LostVersion>,
    members: usize,
) -> Option<Settlement> {
    let open: Vec<(&LostVersion, &ServiceRow)> =
        lost.filter_map(|version| Some((version, version.open(stands)?))).collect();
    let (best, row) = open.iter().max_by_key(|(version, row)| (row.alive(), row.edit(), &version.id))?;
    let (winner, lost) = if row.alive() > stands.alive() { (*row, Some(best.id.clone())) } else { (stands, None) };
    let all = || open.iter().map(|(_, row)| *row).chain([stands]);
    // Two sides of a partition cannot both see more than half of the nodes: if all writers did, the
    // edits were merely close in time.
    let fewest = all().map(ServiceRow::alive).min().unwrap_or_default();
    let anew = usize::try_from(fewest).is_ok_and(|fewest| fewest * 2 <= members);
    let most = |of: fn(&ServiceRow) -> u64| all().map(of).max().unwrap_or_default();
    let mut next = winner.clone();
    if anew {
        // If the update to this version fails, roll back to the winning version, not to the one
        // before it.
        next.previous = Some(Box::new(winner.spec.clone()));
        next.rolled_back = false;
        next.spec.template.force = most(|row| row.spec.template.force) + 1;
    }
    next.generation = most(|row| row.generation) + 1;
    next.updated_ms = most(|row| row.updated_ms);
    next.signed = Some(next.edit());
    next.settled = all().flat_map(|row| row.settled.iter().copied().chain([row.edit()])).collect();
    while next.settled.len() > SETTLED_MAX {
        next.settled.pop_first();
    }
    Some(Settlement { row: next, anew, lost })
}

/// Returns the losing edits that a new edit settles, because its writer knew them.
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
    use crate::service::ServiceSpec;
    use std::collections::{BTreeMap, BTreeSet};

    /// Number of nodes in the mesh.
    const MEMBERS: usize = 5;

    fn version(image: &str, generation: u64, seen_alive: u32) -> ServiceRow {
        let updated_ms = 100 * generation + u64::from(seen_alive);
        ServiceRow {
            v: 1,
            id: "sid".to_owned(),
            generation,
            spec: ServiceSpec::new("web", image),
            previous: None,
            rolled_back: false,
            created_ms: 0,
            updated_ms,
            seen_alive,
            signed: Some(Edit { generation, at_ms: updated_ms }),
            settled: BTreeSet::new(),
            extra: BTreeMap::new(),
        }
    }

    fn lost(id: &str, row: &ServiceRow) -> LostVersion {
        let row = Some(Box::new(row.clone()));
        LostVersion { id: id.to_owned(), service: "web".to_owned(), row, writer: "n".to_owned(), at_ms: 5 }
    }

    #[test]
    fn version_whose_writer_saw_more_members_wins_and_is_settled_once() {
        let (deploy, alone) = (version("deploy", 2, 4), version("alone", 3, 1));
        let settled = settle(&alone, [lost("d", &deploy)].iter(), MEMBERS).unwrap();
        let next = settled.row;
        assert_eq!((next.spec.template.container.image.as_str(), settled.lost.as_deref()), ("deploy", Some("d")));
        assert_eq!((next.generation, next.spec.template.force, next.seen_alive), (4, 1, 4));
        assert_eq!(next.previous.as_deref(), Some(&deploy.spec), "a rollback must keep the winning deploy");
        assert_eq!(settle(&next, [lost("a", &alone), lost("d", &deploy)].iter(), MEMBERS), None);
        // A node that knew neither version needs only the row. A version from a third side is a new
        // conflict.
        let third = version("third", 9, 5);
        assert_eq!(
            settle(&next, [lost("a", &alone), lost("t", &third)].iter(), MEMBERS).unwrap().lost.as_deref(),
            Some("t")
        );
    }

    #[test]
    fn tie_keeps_the_current_version_and_replaces_its_replicas() {
        let (here, there) = (version("here", 2, 2), version("there", 3, 2));
        let settled = settle(&there, [lost("h", &here)].iter(), MEMBERS).unwrap();
        assert_eq!((settled.row.spec.template.container.image.as_str(), settled.lost), ("there", None));
        assert_eq!(settled.row.spec.template.force, 1);
        assert_eq!(settle(&settled.row, [lost("h", &here)].iter(), MEMBERS), None);
    }

    #[test]
    fn concurrent_edits_without_a_partition_restart_nothing() {
        let (here, there) = (version("here", 2, 5), version("there", 3, 5));
        let settled = settle(&there, [lost("h", &here)].iter(), MEMBERS).unwrap();
        assert_eq!((settled.row.spec.clone(), settled.anew), (there.spec, false));
        assert_eq!(settle(&settled.row, [lost("h", &here)].iter(), MEMBERS), None);
    }

    #[test]
    fn many_unacknowledged_conflicts_stay_settled() {
        let all: Vec<LostVersion> = (0..100).map(|n| lost(&n.to_string(), &version("lost", n, 2))).collect();
        let stands = version("stands", 200, 2);
        let next = settle(&stands, all.iter(), MEMBERS).unwrap().row;
        assert_eq!(settle(&next, all.iter(), MEMBERS), None);
    }

    #[test]
    fn edit_by_an_older_build_has_no_alive_count() {
        let mut edited = version("a", 3, 3);
        assert_eq!(edited.alive(), 3);
        // An older build copies `seen_alive` and `signed` unchanged.
        edited.generation += 1;
        assert_eq!(edited.alive(), 0);
    }

    #[test]
    fn removals_old_rows_and_automatic_rollbacks_need_no_settlement() {
        let stands = version("a", 3, 3);
        let removal = LostVersion { row: None, ..lost("r", &stands) };
        assert_eq!(settle(&stands, [removal.clone(), lost("o", &version("old", 2, 0))].iter(), MEMBERS), None);
        assert!(removal.counts(&stands));
        let back = |seen| LostVersion { at_ms: 0, ..lost("b", &version("back", 2, seen)) };
        assert!(!back(3).counts(&stands) && settle(&stands, [back(3)].iter(), MEMBERS).is_none());
        assert!(back(4).counts(&stands) && settle(&stands, [back(4)].iter(), MEMBERS).is_some());
    }
}
