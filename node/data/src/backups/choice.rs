//! Chooses the nodes that store the backups of a node. The module does no I/O.
//!
//! All nodes rank the stores alike, so a few repositories hold everything, and a volume finds its
//! earlier snapshots there after a move.

use scheduler::core::Cluster;
use service::random::mix;
use service::{Availability, Node, NodeId, NodeLiveness};

/// The node label that decides on a store. `false` excludes a node. If any node has `true`, only
/// such nodes are stores.
pub(super) const LABEL: &str = "shoal.backup-store";
/// The number of copies that a backup gets if the mesh has enough stores.
pub(super) const COPIES: usize = 2;

/// The facts about a member that decide whether it stores backups.
#[derive(Debug, Clone)]
pub(super) struct Candidate {
    pub(super) id: NodeId,
    pub(super) name: String,
    site: String,
    label: Option<bool>,
    is_draining: bool,
    pub(super) is_up: bool,
    disk_fault: Option<String>,
}

impl Candidate {
    /// Returns `None` for a node that has left the mesh.
    fn of(node: &Node) -> Option<Self> {
        (node.liveness != NodeLiveness::Left || node.away).then(|| Self {
            id: node.id.clone(),
            name: node.name().to_owned(),
            site: node.facts.site.clone(),
            label: cluster::policy::merged_labels(&node.facts, &node.policy)
                .get(LABEL)
                .and_then(|value| value.parse().ok()),
            is_draining: node.policy.availability == Availability::Drain,
            is_up: matches!(node.liveness, NodeLiveness::Alive | NodeLiveness::Suspect),
            disk_fault: node.facts.disk_fault.as_ref().map(|fault| format!("its disk is {}", fault.kind)),
        })
    }

    /// Returns the reason why the node cannot take a backup now.
    pub(super) fn obstacle(&self) -> Option<String> {
        if self.is_up { self.disk_fault.clone() } else { Some("the node is down".to_owned()) }
    }
}

/// Returns the members that are not workers.
pub(super) fn candidates(cluster: &Cluster) -> Vec<Candidate> {
    cluster.nodes().filter(|node| cluster.is_trusted(&node.id)).filter_map(Candidate::of).collect()
}

/// Returns the nodes that are neither drained nor excluded.
pub(super) fn stores(nodes: Vec<Candidate>) -> Vec<NodeId> {
    choose(nodes, &NodeId::default()).0.into_iter().map(|node| node.id).collect()
}

/// Returns the stores for the backups of `home` in the order in which they are tried, and the
/// number of copies. A store that is down counts, so that its missing copy is reported.
pub(super) fn choose(mut nodes: Vec<Candidate>, home: &NodeId) -> (Vec<Candidate>, usize) {
    let site = nodes.iter().find(|node| node.id == *home).map(|node| node.site.clone());
    let is_explicit = nodes.iter().any(|node| node.label == Some(true));
    nodes.retain(|node| node.id != *home && !node.is_draining && node.label.unwrap_or(!is_explicit));
    // This order must never change: a mesh would move to other stores, and prune the old no more.
    nodes.sort_by_cached_key(|node| (Some(&node.site) == site.as_ref(), mix(LABEL, &node.id), node.id.clone()));
    let copies = nodes.len().min(COPIES);
    (nodes, copies)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nodes(count: usize) -> Vec<Candidate> {
        let node = |name: String| Candidate {
            id: name.clone().into(),
            name,
            site: "a".to_owned(),
            label: None,
            is_draining: false,
            is_up: true,
            disk_fault: None,
        };
        (0..count).map(|number| node(format!("n{number}"))).collect()
    }

    fn chosen(nodes: &[Candidate], home: &str) -> Vec<String> {
        let (stores, copies) = choose(nodes.to_vec(), &home.into());
        stores.into_iter().take(copies).map(|store| store.name).collect()
    }

    #[test]
    fn three_repositories_hold_the_backups_of_all_homes() {
        let nodes = nodes(20);
        let mut used = std::collections::BTreeSet::new();
        for home in &nodes {
            let stores = chosen(&nodes, &home.name);
            assert!(stores.len() == 2 && !stores.contains(&home.name), "{stores:?}");
            used.extend(stores);
        }
        assert_eq!(used.len(), 3);
    }

    #[test]
    fn another_site_comes_first() {
        for far in 1..6 {
            let mut nodes = nodes(6);
            nodes[far].site = "b".to_owned();
            assert_eq!(chosen(&nodes, "n0")[0], nodes[far].name);
        }
    }

    #[test]
    fn a_store_that_is_down_still_counts_but_an_excluded_one_does_not() {
        assert!(chosen(&nodes(1), "n0").is_empty());
        let mut nodes = nodes(4);
        nodes[1].is_up = false;
        nodes[2].label = Some(false);
        assert_eq!(chosen(&nodes, "n0").len(), 2);
        nodes[3].is_draining = true;
        assert_eq!(chosen(&nodes, "n0"), ["n1"]);
        nodes[2].label = Some(true);
        assert_eq!(chosen(&nodes, "n0"), ["n2"]);
    }
}
