//! Ranks nodes by rendezvous hash to choose the steward, the node that acts first for a service.
//!
//! The ranking only avoids duplicate work and is not an election. Nodes may safely disagree about
//! it, because the node that receives a reservation makes the final decision.

use crate::model::NodeId;
use crate::random::mix;

/// Delay per rank before a node takes over the work of the node ahead of it. It covers one row push
/// over a slow link (300 ms) plus one reservation round trip.
pub const PATIENCE_MS: u64 = 1_500;

/// Returns the 0-based rank of `me` among `nodes` for `subject`, or `None` if `me` is not among
/// them.
pub fn rank<'a>(subject: &str, me: &NodeId, nodes: impl Iterator<Item = &'a NodeId>) -> Option<usize> {
    let mine = (mix(subject, me), me);
    let mut seen = false;
    let mut before = 0;
    for node in nodes {
        if node == me {
            seen = true;
        } else if (mix(subject, node), node) > mine {
            before += 1;
        }
    }
    seen.then_some(before)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_node_has_a_distinct_rank() {
        let nodes: Vec<NodeId> = (0..7).map(|n| format!("node{n}")).collect();
        let mut places: Vec<usize> = nodes.iter().map(|me| rank("web", me, nodes.iter()).unwrap()).collect();
        places.sort_unstable();
        assert_eq!(places, (0..7).collect::<Vec<_>>());
        assert_eq!(rank("web", &"stranger".to_owned(), nodes.iter()), None);
    }

    #[test]
    fn stewards_of_many_services_are_spread() {
        let nodes: Vec<NodeId> = (0..5).map(|n| format!("node{n}")).collect();
        let mut first = [0usize; 5];
        for service in 0..1000 {
            let name = format!("s{service}");
            let winner = nodes.iter().position(|me| rank(&name, me, nodes.iter()) == Some(0)).unwrap();
            first[winner] += 1;
        }
        assert!(first.iter().all(|&n| n > 120), "{first:?}");
    }
}
