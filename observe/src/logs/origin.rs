//! The container that wrote a log, and the selection of containers by name.

use crate::metrics::names::{PROJECT_ID, container_labels};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use telemetry::line::Source;
use text::wildcard;

/// A shorter text selects no container by its ID, so that `db` is only a name.
const ID_DIGITS_MIN: usize = 6;

/// The container that wrote a log.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Origin {
    /// The name of the node. It is not stored.
    #[serde(skip)]
    pub node: String,
    /// The full ID of the container.
    pub id: String,
    /// The name of the container.
    pub name: String,
    /// The service of the mesh or of a compose project, or empty.
    pub service: String,
    /// The replica's slot, such as `2`, or empty.
    pub slot: String,
    /// The id of the mesh's project that owned the service when the log began, or empty.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub project_id: String,
}

impl Origin {
    /// Describes a container by its ID, name and labels.
    pub fn new(id: &str, name: &str, labels: &BTreeMap<String, String>) -> Self {
        let mut known = container_labels(id, name, "", labels);
        let [name, service, slot, project_id] =
            ["name", "service", "slot", PROJECT_ID].map(|key| known.remove(key).unwrap_or_default());
        Self { node: String::new(), id: id.to_owned(), name, service, slot, project_id }
    }

    /// Returns the part of a line's ID that names this log.
    pub(super) fn number(&self) -> u64 {
        u64::from_str_radix(key(&self.id), 16).unwrap_or(0)
    }

    /// Returns the kind of the log.
    pub fn source(&self) -> Source {
        Source::of(&self.name)
    }

    /// Returns true for the log of a route or of a replica, whose name is `SERVICE.SLOT.INSTANCE`.
    pub(super) fn is_of_mesh(&self) -> bool {
        self.source() == Source::Access
            || self.name.strip_prefix(&self.service).is_some_and(|rest| rest.starts_with('.'))
    }

    /// Returns true if `pattern` names the container's service (`web`) or replica (`web.2`).
    pub(super) fn is_service(&self, pattern: &str) -> bool {
        !self.service.is_empty()
            && (wildcard::matches(pattern, &self.service)
                || wildcard::matches(pattern, &format!("{}.{}", self.service, self.slot)))
    }

    /// Returns true if `pattern` is the container's name or the beginning of its ID.
    pub(super) fn is_container(&self, pattern: &str) -> bool {
        wildcard::matches(pattern, &self.name) || (pattern.len() >= ID_DIGITS_MIN && self.id.starts_with(pattern))
    }

    /// Returns a hash of the service, or else of the name. Containers with the same owner share
    /// their part of the archive's budget, so that restarting under new IDs gains nothing.
    ///
    /// A removed container passes its `image`, which replaces the name: each unnamed job has a new
    /// name.
    pub(super) fn owner(&self, image: Option<&str>) -> u64 {
        let (kind, name) = match image {
            // A sender chooses its name, and any client can cause requests.
            _ if self.source() == Source::Gelf => (3, ""),
            _ if self.source() == Source::Access => (4, ""),
            _ if !self.service.is_empty() => (0, self.service.as_str()),
            Some(image) => (1, image),
            None => (2, self.name.as_str()),
        };
        name.bytes().fold(kind, |hash: u64, byte| hash.wrapping_mul(257).wrapping_add(byte.into()))
    }
}

/// Returns the first 16 digits of a container's ID, which identify it in cursors and line IDs.
pub(super) fn key(id: &str) -> &str {
    id.get(..16).unwrap_or(id)
}
