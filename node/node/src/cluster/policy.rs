//! Reads the settings that operators have made for a node ([`NodePolicy`]) from the replicated
//! table.
//!
//! Availability is stored under the key `NODE` and labels under `NODE/labels`, so that draining a
//! node cannot conflict with a concurrent label change.

use p2p::Mesh;
use p2p::table::{Key, Row, Table};
use service::{NodeId, NodePolicy};

/// Suffix appended to a node id to form the table key under which the node's labels are stored.
const LABELS: &str = "/labels";

/// Returns the table key under which a node's availability (active, pause or drain) is stored.
pub(crate) fn availability_key(node: &str) -> Key {
    Key::global(Table::NODE_POLICY, node)
}

/// Returns the table key under which the labels that operators set on a node are stored.
pub(crate) fn labels_key(node: &str) -> Key {
    Key::global(Table::NODE_POLICY, format!("{node}{LABELS}"))
}

/// Parses a table key of the form `NODE` or `NODE/labels`. Returns the node id, and true if the key
/// has the `/labels` suffix.
pub(crate) fn subject(id: &str) -> (&str, bool) {
    id.strip_suffix(LABELS).map_or((id, false), |node| (node, true))
}

/// Combines a node's separately stored availability and labels into one policy. Returns `None` if
/// neither is stored.
pub(crate) fn joined(availability: Option<NodePolicy>, labels: Option<NodePolicy>) -> Option<NodePolicy> {
    match (availability, labels) {
        (Some(first), Some(second)) => {
            Some(NodePolicy { labels: second.labels, hidden_labels: second.hidden_labels, ..first })
        }
        (first, second) => first.or(second),
    }
}

/// Reads a node's availability and labels from the replicated table and combines them. `id` may be
/// `NODE` or `NODE/labels`. An entry that cannot be parsed is quarantined and treated as missing.
pub(crate) async fn read(mesh: &Mesh, id: &str) -> (NodeId, Option<NodePolicy>) {
    let node = subject(id).0;
    let mut stored = [None, None];
    for (key, stored) in [availability_key(node), labels_key(node)].into_iter().zip(&mut stored) {
        match mesh.get(key).await.ok().flatten().as_ref().map(parse) {
            Some(Ok(policy)) => *stored = Some(policy),
            Some(Err((key, reason))) => drop(mesh.quarantine(key, reason).await),
            None => {}
        }
    }
    let [availability, labels] = stored;
    (node.into(), joined(availability, labels))
}

fn parse(row: &Row) -> Result<NodePolicy, (Key, String)> {
    row.body.parse().map_err(|error: serde_json::Error| (row.key.clone(), error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use service::Availability;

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
}
