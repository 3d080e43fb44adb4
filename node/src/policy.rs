//! Reads a [`NodePolicy`] from its two rows: `NODE` for availability and `NODE/labels` for labels.
//!
//! Separate rows keep a drain from conflicting with a concurrent label change. Older builds store
//! labels in the first row, and those apply until the second row exists.

use p2p::Mesh;
use p2p::table::{Key, Row, Table};
use scheduler::model::{NodeId, NodePolicy};

/// The key suffix of a node's labels row.
const LABELS: &str = "/labels";

/// Returns the key of a node's availability row.
pub(crate) fn availability_key(node: &str) -> Key {
    Key::global(Table::NODE_POLICY, node)
}

/// Returns the key of a node's labels row.
pub(crate) fn labels_key(node: &str) -> Key {
    Key::global(Table::NODE_POLICY, format!("{node}{LABELS}"))
}

/// Splits a row id into the node id and a flag that is true for the labels row.
pub(crate) fn subject(id: &str) -> (&str, bool) {
    id.strip_suffix(LABELS).map_or((id, false), |node| (node, true))
}

/// Merges the two policy rows. Returns `None` if both are missing.
pub(crate) fn joined(availability: Option<NodePolicy>, labels: Option<NodePolicy>) -> Option<NodePolicy> {
    match (availability, labels) {
        (Some(first), Some(second)) => {
            Some(NodePolicy { labels: second.labels, hidden_labels: second.hidden_labels, ..first })
        }
        (first, second) => first.or(second),
    }
}

/// Reads a node's merged policy, given the id of either row. An unreadable row is quarantined and
/// treated as missing.
pub(crate) async fn read(mesh: &Mesh, id: &str) -> (NodeId, Option<NodePolicy>) {
    let node = subject(id).0;
    let mut said = [None, None];
    for (key, said) in [availability_key(node), labels_key(node)].into_iter().zip(&mut said) {
        match mesh.get(key).await.ok().flatten().as_ref().map(parse) {
            Some(Ok(policy)) => *said = Some(policy),
            Some(Err((key, reason))) => drop(mesh.quarantine(key, reason).await),
            None => {}
        }
    }
    let [availability, labels] = said;
    (node.to_owned(), joined(availability, labels))
}

fn parse(row: &Row) -> Result<NodePolicy, (Key, String)> {
    row.body.parse().map_err(|error: serde_json::Error| (row.key.clone(), error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use scheduler::model::Availability;

    #[test]
    fn labels_row_overrides_labels_from_an_older_build() {
        let policy = |text: &str| serde_json::from_str::<NodePolicy>(text).ok();
        let old = || policy(r#"{"v":1,"availability":"drain","labels":{"rack":"1"},"orbit":7}"#);
        let both = joined(old(), policy(r#"{"v":1,"labels":{"rack":"2"}}"#)).unwrap();
        assert_eq!((both.availability, both.labels["rack"].as_str()), (Availability::Drain, "2"));
        assert_eq!(both.extra["orbit"], 7);
        assert_eq!(joined(old(), None), old());
        assert_eq!(joined(None, policy(r#"{"v":1,"labels":{"rack":"2"}}"#)).unwrap().labels["rack"], "2");
        assert_eq!(subject(&labels_key("n").id), ("n", true));
        assert_eq!(subject("n"), ("n", false));
    }
}
