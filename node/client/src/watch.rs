//! Reduces the events of a watched key-value store to its changes, also across reconnections.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};

/// Tracks the output of `kv watch`, to suppress duplicates when a restarted node resends all keys.
#[derive(Debug, Default)]
pub struct KnownValues {
    /// Hash of the last line reported for each key.
    keys: BTreeMap<String, u64>,
    /// Keys that were reported before the node restarted and that the node has not sent again yet.
    ///
    /// After a restart, the node sends a `reset` event, then all current keys, then a `synced`
    /// event. A key that is still in this set at `synced` no longer exists and is reported as
    /// deleted.
    unsure: Option<BTreeSet<String>>,
}

impl KnownValues {
    /// Returns the lines to print for an event.
    pub fn news(&mut self, kind: &str, data: &str) -> Vec<String> {
        let key = || Some(serde_json::from_str::<serde_json::Value>(data).ok()?["key"].as_str()?.to_owned());
        match kind {
            "reset" => self.unsure = Some(self.keys.keys().cloned().collect()),
            "synced" => {
                let gone = self.unsure.take().unwrap_or_default();
                self.keys.retain(|key, _| !gone.contains(key));
                return gone.iter().map(|key| serde_json::json!({"deleted": true, "key": key}).to_string()).collect();
            }
            _ => {
                let Some(key) = key() else { return vec![data.to_owned()] };
                if let Some(unsure) = &mut self.unsure {
                    unsure.remove(&key);
                }
                let mut hasher = DefaultHasher::new();
                data.hash(&mut hasher);
                let known = match kind {
                    "gone" => self.keys.remove(&key).is_none(),
                    _ => self.keys.insert(key, hasher.finish()) == Some(hasher.finish()),
                };
                if !known {
                    return vec![data.to_owned()];
                }
            }
        }
        Vec::new()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn watch_prints_only_changes_after_a_node_restart() {
        let mut reported = KnownValues::default();
        let row = |key: &str, value: u32| format!(r#"{{"key":"{key}","value":"{value}"}}"#);
        for key in ["a", "b", "c"] {
            assert_eq!(reported.news("row", &row(key, 1)), [row(key, 1)]);
        }
        assert!(reported.news("synced", "{}").is_empty());
        assert!(reported.news("reset", "{}").is_empty());
        assert!(reported.news("row", &row("a", 1)).is_empty(), "as before");
        assert_eq!(reported.news("row", &row("b", 2)), [row("b", 2)]);
        assert_eq!(reported.news("synced", "{}"), [r#"{"deleted":true,"key":"c"}"#]);
        assert_eq!(reported.news("row", &row("c", 1)), [row("c", 1)], "it is there again");
        assert_eq!(reported.news("gone", r#"{"key":"c"}"#).len(), 1);
        assert!(reported.news("gone", r#"{"key":"c"}"#).is_empty(), "a deletion is reported once");
    }
}
