//! Ranks nodes by rendezvous hashing to choose each service's steward, the node that normally
//! schedules the service.
//!
//! The ranking only avoids duplicate work and is not a leader election. Nodes may safely disagree
//! about it, because a node that is asked to run an instance checks the request itself.

use service::NodeId;
use service::random::mix;

/// Time that each node in a service's failover order gives the previous node to schedule a missing
/// instance, before it does so itself. It is long enough for the previous node's request to be made
/// and for the result to be replicated over a link with 300 ms latency.
pub const PATIENCE_MS: u64 = 1_500;

/// Ranks `nodes` by rendezvous hashing on `subject`, such as a service id, and returns the 0-based
/// position of `me`. Returns `None` if `me` is not in `nodes`.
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
        let nodes: Vec<NodeId> = (0..7).map(|n| format!("node{n}").into()).collect();
        let mut places: Vec<usize> = nodes.iter().map(|me| rank("web", me, nodes.iter()).unwrap()).collect();
        places.sort_unstable();
        assert_eq!(places, (0..7).collect::<Vec<_>>());
        assert_eq!(rank("web", &"stranger".into(), nodes.iter()), None);
    }

    #[test]
    fn stewards_of_many_services_are_spread() {
        let nodes: Vec<NodeId> = (0..5).map(|n| format!("node{n}").into()).collect();
        let mut first = [0usize; 5];
        for service in 0..1000 {
            let name = format!("s{service}");
            let winner = nodes.iter().position(|me| rank(&name, me, nodes.iter()) == Some(0)).unwrap();
            first[winner] += 1;
        }
        assert!(first.iter().all(|&n| n > 120), "{first:?}");
    }
}
