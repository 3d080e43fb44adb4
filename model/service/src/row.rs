//! A row of the table `service`: the desired state of one service.

pub mod history;
pub(crate) mod trial;
mod version;

use crate::level::Level;
use crate::spec::ServiceSpec;
use crate::time::Ms;
use history::History;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The desired state of one service.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct ServiceRow {
    /// Format version, 1.
    pub v: u32,
    /// The level that a node needs to act on this row. Absent for the first level.
    #[serde(default, skip_serializing_if = "Level::is_first")]
    pub level: Level,
    /// A random id, which changes if the service is removed and recreated.
    pub id: String,
    /// Incremented on every change of the spec.
    pub generation: u64,
    /// The current spec.
    pub spec: ServiceSpec,
    /// The spec before the last change. A rollback uses it if the history lacks that change.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub previous: Option<Box<ServiceSpec>>,
    /// The service's revisions. The API's service views omit the earlier ones.
    #[serde(default, skip_serializing_if = "History::is_empty")]
    pub history: History,
    /// True if the last change was a rollback, so that its rollout is reported as one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub rolled_back: bool,
    /// The changes that a stack's service has got outside a deploy.
    #[serde(default, skip_serializing_if = "DirectChanges::is_empty")]
    pub direct_changes: DirectChanges,
    /// Creation time, in ms since 1970 on the node that handled the request.
    pub created_ms: Ms,
    /// Time of the last change.
    pub updated_ms: Ms,
    /// Number of live mesh members, including itself, that the editing node saw when it changed the
    /// service. When two edits conflict, the one with the higher number wins.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub seen_alive: u32,
    /// Concurrent edits of the service whose conflicts have already been resolved. They are
    /// remembered so that no conflict is resolved twice.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub settled: BTreeSet<Edit>,
    /// Unknown fields written by a newer version, preserved unchanged.
    #[serde(flatten)]
    pub extra: BTreeMap<String, serde_json::Value>,
}

/// Predicate for serde's `skip_serializing_if`.
fn is_zero(number: &u32) -> bool {
    *number == 0
}

impl ServiceRow {
    /// Returns the edit that produced this version.
    #[must_use]
    pub fn edit(&self) -> Edit {
        Edit { generation: self.generation, at_ms: self.updated_ms }
    }

    /// Updates `direct_changes` for the change from `before`, which is `None` for a new service.
    /// `is_direct` is false for the step of a release. Restarts and rotations count for neither.
    pub fn attribute_change(&mut self, before: Option<&ServiceSpec>, is_direct: bool) {
        let settings = |spec: &ServiceSpec| {
            let mut spec = spec.clone();
            spec.mode = if spec.replicas().is_some() { self.spec.mode } else { spec.mode };
            spec.template.force = 0;
            spec.template.files.iter_mut().for_each(|file| file.version.clear());
            spec.docker_spelling.clone_from(&self.spec.docker_spelling);
            spec
        };
        let time = (is_direct && self.spec.stack().is_some()).then_some(self.updated_ms);
        if before.map(settings) != Some(settings(&self.spec)) {
            // The spec of a release may contain the change, and that release may yet lose.
            self.direct_changes.settings_ms = time.or(self.direct_changes.settings_ms);
        }
        if before.is_some_and(|before| before.replicas() != self.spec.replicas()) {
            self.direct_changes.count_ms = time;
        }
    }
}

/// The times at which commands for single services have changed a service, in ms since 1970. A time
/// only identifies its change: the clocks of nodes differ, so it does not tell an order.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DirectChanges {
    /// The last change of the number of replicas, unless a release has set another one since.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub count_ms: Option<Ms>,
    /// The last change of any other part of the spec.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub settings_ms: Option<Ms>,
}

impl DirectChanges {
    fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// Identifies one edit of a service. The timestamp distinguishes concurrent edits that have the
/// same generation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
pub struct Edit {
    /// The service's generation.
    pub generation: u64,
    /// Time of the edit in Unix milliseconds, by the editing node's clock.
    pub at_ms: Ms,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::Port;

    /// Returns the first row of a service that publishes one port.
    pub(super) fn service(name: &str) -> ServiceRow {
        let spec = ServiceSpec { ports: vec![Port::new(8080, 80)], ..ServiceSpec::new(name, "a") };
        let row =
            serde_json::json!({"v": 1, "id": "sid", "generation": 1, "spec": spec, "created_ms": 0, "updated_ms": 0});
        serde_json::from_value(row).unwrap()
    }
}
