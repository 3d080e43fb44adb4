//! Schedules mirror policies, which continuously copy the tags of repositories to other ones.
//!
//! Each node decides for itself when to run a policy, based on the replicated results of earlier
//! runs and on which nodes are alive. It is safe if two nodes run a policy at once, because
//! existing blobs are skipped and a tag is written only after its content.

use scheduler::steward::{Rank, sort_key};
use service::mirror::{Policy, State};
use service::{Ms, Node, NodeId, NodeLiveness};
use std::collections::BTreeMap;

/// A mirror run that found nothing new is reported to the other nodes at most once per this
/// interval.
pub(super) const REPORT_INTERVAL_MS: u64 = 15_000;
/// Delay between the turns of successive fallback nodes for a mirror policy. If the preferred node
/// does not run the policy, the next one takes over after this time.
///
/// It must exceed [`REPORT_INTERVAL_MS`]. Otherwise a healthy node would appear stalled
/// between two of its reports.
const TURN_MS: u64 = 3 * REPORT_INTERVAL_MS;
/// Minimum retry delay after a failed run.
const FAILED_MS: u64 = 5_000;
/// Maximum retry delay after a failed run, so that an hourly mirror recovers quickly from a brief
/// outage.
const FAILED_MS_MAX: u64 = 60_000;

/// A node's mirror status, together with the local time at which it last changed.
#[derive(Debug, Clone)]
pub(super) struct Seen {
    pub(super) state: State,
    /// Local time of the last change.
    pub(super) at: Ms,
}

/// Returns the nodes that may run the policy, in priority order. Nodes whose last run failed come
/// last, because another node may have better connectivity.
fn order<'a>(
    policy: &Policy,
    nodes: impl Iterator<Item = &'a Node>,
    states: &BTreeMap<NodeId, Seen>,
) -> Vec<&'a NodeId> {
    let may = |node: &&Node| {
        node.liveness == NodeLiveness::Alive && policy.site.as_ref().is_none_or(|site| node.facts.site == *site)
    };
    let mut order: Vec<&NodeId> = nodes.filter(may).map(|node| &node.id).collect();
    order.sort_by_key(|&node| {
        let of_policy = states.get(node).filter(|seen| seen.state.policy_id == policy.id);
        let failed = of_policy.is_some_and(|seen| !seen.state.error.is_empty());
        (failed, sort_key(&policy.id, node))
    });
    order
}

/// Returns true if the node `me` should run the mirror policy now, in response to a push to the
/// source repository. That is the case if `me` has the highest priority for the policy and no other
/// node is running it.
pub(super) fn runs_on_push<'a>(
    policy: &Policy,
    me: &NodeId,
    nodes: impl Iterator<Item = &'a Node>,
    states: &BTreeMap<NodeId, Seen>,
) -> bool {
    let busy = |node: &NodeId| {
        node != me && states.get(node).is_some_and(|seen| seen.state.policy_id == policy.id && seen.state.running)
    };
    let order = order(policy, nodes, states);
    order.first() == Some(&me) && !order.iter().any(|node| busy(node))
}

/// Returns true if the run of `me` should end, because another node has begun one earlier and
/// moves bytes. Two runs overlap after a partition, and would send the same blobs twice.
pub(super) fn gives_way<'a>(
    me: &NodeId,
    nodes: impl Iterator<Item = &'a Node>,
    states: &BTreeMap<NodeId, Seen>,
    now: Ms,
) -> bool {
    let Some(own) = states.get(me).filter(|own| own.state.running) else { return false };
    let alive = nodes.filter(|node| node.liveness == NodeLiveness::Alive);
    alive.filter_map(|node| states.get_key_value(&node.id)).any(|(node, Seen { state, at })| {
        // The status of a node that was killed and has started again says that it moves bytes.
        let is_fresh = now.saturating_sub(*at) < REPORT_INTERVAL_MS;
        is_fresh && state.is_moving() && (state.began_ms, node) < (own.state.began_ms, me)
    })
}

/// Returns the delay between a successful mirror run and the next one. The delay is a tenth of the
/// time since the source last changed, clamped to the policy's bounds. A source that does not
/// change is therefore polled less and less often.
pub(super) fn pause(policy: &Policy, last: &State) -> Ms {
    let quiet = last.ended_ms.saturating_sub(last.changed_ms);
    (quiet / 10).clamp(policy.every_ms, policy.every_ms_max.max(policy.every_ms))
}

/// Returns the local time at which the node `me` should next run a mirror policy. Returns `None` if
/// another node is running the policy or `me` is not eligible.
///
/// `states` holds each node's status for the policy. `since` is the time at which this node learned
/// of the policy.
pub(super) fn turn<'a>(
    policy: &Policy,
    me: &NodeId,
    nodes: impl Iterator<Item = &'a Node>,
    states: &BTreeMap<NodeId, Seen>,
    since: Ms,
) -> Option<Ms> {
    let of = |node: &NodeId| states.get(node).filter(|seen| seen.state.policy_id == policy.id);
    let nodes: Vec<&Node> = nodes.collect();
    // `foreign` is true for a node that is known to be outside the site to which the policy is
    // restricted. Runs by such nodes are ignored when looking for the policy's latest run. Runs by
    // nodes that have left the mesh still count.
    let foreign = |id: &NodeId| {
        let other = |node: &&Node| policy.site.as_ref().is_some_and(|site| node.facts.site != *site);
        nodes.iter().any(|node| node.id == *id && other(node))
    };
    let order = order(policy, nodes.iter().copied(), states);
    if order.iter().any(|node| *node != me && of(node).is_some_and(|seen| seen.state.running)) {
        return None;
    }
    let rank = Rank(order.iter().position(|node| *node == me)?);
    let of_policy = states.iter().filter(|(node, seen)| seen.state.policy_id == policy.id && !foreign(node));
    let last = of_policy.map(|(_, seen)| seen).max_by_key(|seen| seen.at);
    let base = last.map_or(since, |seen| {
        let failed = !seen.state.error.is_empty() || seen.state.report.failed > 0;
        let again = if failed { policy.every_ms.clamp(FAILED_MS, FAILED_MS_MAX) } else { pause(policy, &seen.state) };
        seen.at.saturating_add(again)
    });
    Some(rank.turn_at(base, TURN_MS))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn policy() -> Policy {
        Policy {
            v: 1,
            id: "p1".to_owned(),
            name: "shop".to_owned(),
            from: "a.example:5000/shop/web".to_owned(),
            to: "b.example:5000/shop/web".to_owned(),
            every_ms: 10_000,
            ..Policy::default()
        }
    }

    fn nodes() -> Vec<Node> {
        let node = |id: &str, site: &str| {
            let mut node = Node { id: id.into(), ..Node::default() };
            node.facts.site = site.to_owned();
            node
        };
        vec![node("a", "x"), node("b", "x"), node("c", "y")]
    }

    fn seen(at: Ms, running: bool, error: &str) -> Seen {
        let state = State { policy_id: "p1".to_owned(), running, error: error.to_owned(), ..State::default() };
        Seen { state, at }
    }

    #[test]
    fn exactly_one_node_reacts_to_a_push() {
        let nodes = nodes();
        let mut states = BTreeMap::new();
        let who = |states: &BTreeMap<NodeId, Seen>| -> Vec<NodeId> {
            let runs = |node: &&Node| runs_on_push(&policy(), &node.id, nodes.iter(), states);
            nodes.iter().filter(runs).map(|node| node.id.clone()).collect()
        };
        let first = who(&states);
        assert_eq!(first.len(), 1);
        states.insert(first[0].clone(), seen(1, false, "refused"));
        let second = who(&states);
        assert!(second.len() == 1 && second != first, "a node that failed comes last");
        states.insert(first[0].clone(), seen(1, true, ""));
        assert_eq!(who(&states), first, "the running node polls again");
        states.insert("c".into(), seen(1, true, ""));
        states.insert("b".into(), seen(1, true, ""));
        assert_eq!(who(&states), Vec::<NodeId>::new());
        assert!(policy().reads("shop/web") && !policy().reads("shop/we"));
    }

    /// Returns each node's next run time, earliest first.
    fn turns(states: &BTreeMap<NodeId, Seen>, nodes: &[Node]) -> Vec<(Ms, NodeId)> {
        let turn = |node: &Node| Some((turn(&policy(), &node.id, nodes.iter(), states, 100)?, node.id.clone()));
        let mut all: Vec<_> = nodes.iter().filter_map(turn).collect();
        all.sort();
        all
    }

    #[test]
    fn one_node_acts_at_once_and_the_others_wait_for_it() {
        let first = turns(&BTreeMap::new(), &nodes());
        assert_eq!(first.iter().map(|(at, _)| *at).collect::<Vec<_>>(), [100, 100 + TURN_MS, 100 + 2 * TURN_MS]);
        // After one node has run the policy, every node's next turn is counted from that run, and
        // the same node is first in line again.
        let steward = first[0].1.clone();
        let again = turns(&BTreeMap::from([(steward.clone(), seen(500, false, ""))]), &nodes());
        assert_eq!(again[0], (10_500, steward));
    }

    #[test]
    fn a_source_that_does_not_change_is_asked_less_and_less_often() {
        let mut policy = Policy { every_ms_max: 300_000, ..policy() };
        let last = |quiet: Ms| State { changed_ms: 1_000, ended_ms: 1_000 + quiet, ..State::default() };
        let pauses = [0, 60_000, 600_000, 86_400_000].map(|quiet| pause(&policy, &last(quiet)));
        assert_eq!(pauses, [10_000, 10_000, 60_000, 300_000]);
        policy.every_ms_max = 0;
        assert_eq!(pause(&policy, &last(86_400_000)), 10_000, "a fixed interval does not grow");
    }

    #[test]
    fn other_nodes_wait_for_a_running_node_until_it_dies() {
        let mut nodes = nodes();
        let steward = turns(&BTreeMap::new(), &nodes)[0].1.clone();
        let states = BTreeMap::from([(steward.clone(), seen(500, true, ""))]);
        let others = turns(&states, &nodes);
        assert_eq!(others.len(), 1, "only the running node is scheduled: {others:?}");
        nodes.iter_mut().find(|node| node.id == steward).unwrap().liveness = NodeLiveness::Down;
        let next = turns(&states, &nodes);
        assert_eq!((next.len(), next[0].0), (2, 10_500));
    }

    #[test]
    fn of_two_runs_the_later_one_ends_while_the_earlier_one_moves_bytes() {
        let who = |nodes: &[Node], rate, now| {
            let run = |began_ms| {
                let progress = Some(service::mirror::Progress { moved: 1, left: 1, rate });
                Seen { state: State { began_ms, progress, ..seen(0, true, "").state }, at: 100 }
            };
            let states = BTreeMap::from([("a".into(), run(2)), ("b".into(), run(1)), ("c".into(), run(1))]);
            ["a", "b", "c", "d"].map(|me| gives_way(&me.into(), nodes.iter(), &states, now))
        };
        let mut nodes = nodes();
        assert_eq!(who(&nodes, 1, 100), [true, false, true, false]);
        assert_eq!([who(&nodes, 0, 100), who(&nodes, 1, 100 + REPORT_INTERVAL_MS)], [[false; 4]; 2]);
        nodes[1].liveness = NodeLiveness::Down;
        assert_eq!(who(&nodes, 1, 100), [true, false, false, false]);
    }

    #[test]
    fn failed_node_goes_last_and_site_is_honoured() {
        let steward = turns(&BTreeMap::new(), &nodes())[0].1.clone();
        let states = BTreeMap::from([(steward.clone(), seen(500, false, "connection refused"))]);
        let next = turns(&states, &nodes());
        assert_eq!(next.last().unwrap().1, steward);
        let mut far = policy();
        far.site = Some("y".to_owned());
        let nodes = nodes();
        let may = |me: &str| turn(&far, &me.into(), nodes.iter(), &BTreeMap::new(), 1).is_some();
        assert_eq!(["a", "b", "c"].map(may), [false, false, true]);
    }
}
