//! Container, image, network and volume events, named as in docker.

mod filter;

pub use filter::Filter;

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use text::time::Nanos;

/// Maximum size of one line in the event log. A larger event is written without its long
/// attributes. Otherwise a container with huge labels could fill the size-limited log and displace
/// all other events.
pub(crate) const LINE_BYTES_MAX: usize = 64 << 10;

/// The format version of an event log line.
pub const VERSION: u32 = 1;

/// The kinds of objects that belong to a mesh and not to one host. Their events have the scope
/// `swarm`, and are not written to the event log.
pub const CLUSTER_KINDS: [&str; 4] = ["service", "node", "secret", "config"];

/// An entry in the event log.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Event {
    /// The format version; see [`VERSION`].
    pub version: u32,
    pub time: Nanos,
    /// The object type: `container`, `network`, `volume` or `image`.
    pub kind: String,
    /// The action, such as `create`, `start` or `die`.
    pub action: String,
    /// The id of the object.
    pub id: String,
    /// Details such as `name`, `image`, `exitCode` and labels.
    pub attributes: BTreeMap<String, String>,
}

impl Event {
    /// Returns docker's scope of the event: `local` or `swarm`.
    pub fn scope(&self) -> &'static str {
        if CLUSTER_KINDS.contains(&self.kind.as_str()) { "swarm" } else { "local" }
    }
}

/// Returns a copy of the event that fits in one line of the event log. Long attributes are dropped.
/// If more than 32 remain, only `name`, `image`, `exitCode` and `signal` are kept.
pub(crate) fn short(event: &Event) -> Event {
    let mut event = event.clone();
    let fits = |text: &str| text.len() <= LINE_BYTES_MAX / 64;
    event.attributes.retain(|key, value| fits(key) && fits(value));
    if event.attributes.len() > 32 {
        event.attributes.retain(|key, _| matches!(key.as_str(), "name" | "image" | "exitCode" | "signal"));
    }
    event
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oversized_labels_are_dropped() {
        let mut large = Event::default();
        large.attributes.insert("name".into(), "box".into());
        large.attributes.insert("label".into(), "x".repeat(3 << 20));
        let kept = short(&large);
        assert_eq!(kept.attributes.into_keys().collect::<Vec<_>>(), ["name"]);
        for number in 0..100_000 {
            large.attributes.insert(format!("label{number}"), "x".into());
        }
        assert_eq!(short(&large).attributes.into_keys().collect::<Vec<_>>(), ["name"]);
    }
}
