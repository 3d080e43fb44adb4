//! The conditions of the paths between the containers of live nodes.
//!
//! One closed port breaks the paths to and from its host. The broken paths are therefore grouped by
//! the node that most of them have in common.

use super::{Diagnosis, listed};
use crate::condition::report::Symptom;
use crate::condition::{Condition, Kind, Severity, SubjectType};
use service::{Ms, Node, NodeId, NodeLiveness, Path};
use std::collections::BTreeMap;

/// A path on which pings fail or have no result.
struct BrokenPath<'a> {
    from: &'a Node,
    to: &'a Node,
    state: Path,
    since_ms: Ms,
}

impl<'a> Diagnosis<'a> {
    pub(super) fn examine_paths(&mut self) {
        let paths = self.broken_paths();
        let mut counts: BTreeMap<(&NodeId, Path), usize> = BTreeMap::new();
        for path in &paths {
            for end in [path.from, path.to] {
                *counts.entry((&end.id, path.state)).or_default() += 1;
            }
        }
        let mut groups: BTreeMap<(&str, Path), Vec<&BrokenPath<'a>>> = BTreeMap::new();
        for path in &paths {
            let count = |end: &Node| counts[&(&end.id, path.state)];
            let common = if count(path.from) > count(path.to) { path.from } else { path.to };
            groups.entry((common.name(), path.state)).or_default().push(path);
        }
        for ((name, state), group) in groups {
            let condition = describe(name, state, &group);
            for path in group {
                self.cut_off.entry(&path.to.id).or_default().insert(&path.from.id, condition.clone());
            }
            self.found.push(condition);
        }
    }

    /// Returns the reported paths, except those to a node that is silent itself.
    fn broken_paths(&self) -> Vec<BrokenPath<'a>> {
        let paths = self.findings().into_iter().filter_map(|(from, finding)| {
            let (peer, state, since_ms) = match &finding.symptom {
                Symptom::Path { peer, path } => (peer, *path, finding.since_ms),
                // The finding may date from an absence of the peer, so it does not date the path.
                Symptom::Unreached { peer, path: Path::Silent } if self.misses(peer, &from.id) => {
                    (peer, Path::Silent, Ms::MAX)
                }
                _ => return None,
            };
            let to = self.core.nodes.get(peer).filter(|to| to.liveness == NodeLiveness::Alive)?;
            Some(BrokenPath { from, to, state, since_ms })
        });
        paths.collect()
    }

    /// Returns true if `node` reports that `other` does not answer. If two live nodes say so of
    /// each other, their link is broken. If only one does, the other may just have returned.
    fn misses(&self, node: &NodeId, other: &NodeId) -> bool {
        let findings = self.core.nodes.get(node).and_then(|node| self.findings_of(node)).unwrap_or_default();
        findings.iter().any(|finding| matches!(&finding.symptom, Symptom::Unreached { peer, .. } if peer == other))
    }
}

/// Describes the paths that end or begin at the node `name`. The condition only informs, until a
/// replica behind one of the paths raises its severity.
fn describe(name: &str, state: Path, group: &[&BrokenPath<'_>]) -> Condition {
    let others = listed(group.iter().flat_map(|path| [path.from.name(), path.to.name()]).filter(|end| *end != name));
    let (kind, what) = match state {
        Path::Silent => (Kind::PathBroken, "packets are lost"),
        Path::SmallOnly => (Kind::PathBroken, "large packets are lost"),
        Path::Unknown | Path::Good => (Kind::PathUnknown, "no working path is known"),
    };
    let no_route = "give the hosts a route to each other, or to one member that can relay between them";
    let cause = format!("{what} between the containers of {name} and those of {others}");
    Condition::new(kind, SubjectType::Path.named(name), &cause)
        .severity(Severity::Info)
        .remedy(state.trouble().map_or(no_route, |trouble| trouble.hint))
        .since(group.iter().map(|path| path.since_ms).min().unwrap_or(Ms::MAX))
}
