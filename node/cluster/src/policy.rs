//! Reads the settings that operators have made for a node ([`NodePolicy`]) from the replicated
//! table.
//!
//! Availability is stored under the key `NODE` and labels under `NODE/labels`, so that draining a
//! node cannot conflict with a concurrent label change.

use base::tables::shared::NODE_POLICIES;
use p2p::Mesh;
use p2p::table::{Body, Key};
use service::{Availability, NodeFacts, NodeId, NodePolicy};
use std::collections::BTreeMap;

/// Suffix appended to a node id to form the table key under which the node's labels are stored.
const LABELS: &str = "/labels";

/// Returns the table key under which a node's availability (active, pause or drain) is stored.
pub fn availability_key(node: &str) -> Key {
    NODE_POLICIES.key(node)
}

/// Returns the table key under which the labels that operators set on a node are stored.
pub fn labels_key(node: &str) -> Key {
    NODE_POLICIES.key(&format!("{node}{LABELS}"))
}

/// Parses a table key of the form `NODE` or `NODE/labels`. Returns the node id, and true if the key
/// has the `/labels` suffix.
pub fn subject(id: &str) -> (&str, bool) {
    id.strip_suffix(LABELS).map_or((id, false), |node| (node, true))
}

/// Combines a node's separately stored availability and labels into one policy. Returns `None` if
/// neither is stored. A node with an unreadable row is at least paused.
pub(crate) fn joined(availability: Option<NodePolicy>, labels: Option<NodePolicy>) -> Option<NodePolicy> {
    let mut policy = match (availability, labels) {
        (Some(first), Some(second)) => {
            let is_unreadable = first.is_unreadable || second.is_unreadable;
            NodePolicy { labels: second.labels, hidden_labels: second.hidden_labels, is_unreadable, ..first }
        }
        (first, second) => first.or(second)?,
    };
    if policy.is_unreadable {
        policy.availability = policy.availability.max(Availability::Pause);
    }
    Some(policy)
}

/// Reads a node's availability and labels from the replicated table and combines them. `id` may be
/// `NODE` or `NODE/labels`. A row that cannot be parsed is quarantined.
pub async fn read(mesh: &Mesh, id: &str) -> (NodeId, Option<NodePolicy>) {
    let node = subject(id).0;
    let mut stored = [None, None];
    for (key, stored) in [availability_key(node), labels_key(node)].into_iter().zip(&mut stored) {
        let Ok(Some(row)) = mesh.get(key).await else { continue };
        *stored = Some(match NODE_POLICIES.parse(&row) {
            Ok(policy) => policy,
            Err(error) => {
                let _ = mesh.quarantine_row(&row, error.to_string()).await;
                stand_in(&row.body)
            }
        });
    }
    let [availability, labels] = stored;
    (node.into(), joined(availability, labels))
}

/// Returns the policy that takes the place of an unreadable row. It keeps a drain that is legible.
fn stand_in(body: &Body) -> NodePolicy {
    let is_drained =
        serde_json::from_slice::<serde_json::Value>(&body.0).is_ok_and(|row| row["availability"] == "drain");
    let availability = if is_drained { Availability::Drain } else { Availability::Pause };
    NodePolicy { v: 1, availability, is_unreadable: true, ..NodePolicy::default() }
}

/// Returns a node's own labels with the operators' additions and removals applied.
#[must_use]
pub fn merged_labels(facts: &NodeFacts, policy: &service::NodePolicy) -> BTreeMap<String, String> {
    let mut labels = facts.labels.clone();
    labels.retain(|key, _| !policy.hidden_labels.contains(key));
    labels.extend(policy.labels.clone());
    labels
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_two_rows_of_a_node_are_joined() {
        let policy = |text: &str| serde_json::from_str::<NodePolicy>(text).ok();
        let drained = || policy(r#"{"v":1,"availability":"drain","orbit":7}"#);
        let both = joined(drained(), policy(r#"{"v":1,"labels":{"rack":"2"}}"#)).unwrap();
        assert_eq!((both.availability, both.labels["rack"].as_str()), (Availability::Drain, "2"));
        assert_eq!(both.extra["orbit"], 7);
        assert_eq!(joined(drained(), None), drained());
        assert_eq!(joined(None, policy(r#"{"v":1,"labels":{"rack":"2"}}"#)).unwrap().labels["rack"], "2");
        assert_eq!(subject(&labels_key("n").id), ("n", true));
        assert_eq!(subject("n"), ("n", false));
    }

    #[test]
    fn an_unreadable_row_makes_no_node_active() {
        let unreadable = |text: &str| Some(stand_in(&Body(text.into())));
        let availability = |first, second| joined(first, second).unwrap().availability;
        let active = || Some(NodePolicy::default());
        assert_eq!(availability(unreadable(r#"{"v":"2","availability":"drain"}"#), active()), Availability::Drain);
        assert_eq!(availability(unreadable(r#"{"v":1,"availability":"retired"}"#), None), Availability::Pause);
        assert_eq!(availability(active(), unreadable("[")), Availability::Pause);
    }
}
