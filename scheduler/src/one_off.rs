//! Decides when the job of a one-off task has lost its client, and must be removed.
//!
//! The client renews a lease in the memory of one node, the task's keeper. The other nodes remove
//! the job only if the keeper stays down.

use crate::core::{Cluster, Cursor};
use crate::steward::{PATIENCE_MS, Rank};
use service::{Ms, NodeLiveness, ONE_OFF_LABEL};
use std::collections::BTreeMap;

/// Time for which a task outlives the last sign of its client or its keeper.
pub const LEASE_MS: Ms = 15_000;

/// The one-off tasks of the mesh.
#[derive(Debug, Default)]
pub struct Leases {
    cursor: Cursor,
    /// The time of the last sign of life, by the name of the task's job.
    renewed: BTreeMap<String, Ms>,
}

impl Leases {
    /// Records that the client of a task is still there.
    pub fn renew(&mut self, name: &str, now: Ms) {
        self.renewed.insert(name.to_owned(), now);
    }

    /// Returns true if no task exists, so that no timer is needed.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.renewed.is_empty()
    }

    /// Returns the jobs that the node `me` must remove now.
    pub fn expired(&mut self, cluster: &Cluster, me: &str, now: Ms) -> Vec<String> {
        let keeper_of = |name: &str| cluster.service(name)?.0.spec.labels.get(ONE_OFF_LABEL);
        let changed = cluster.changed_services(&mut self.cursor);
        let changed = changed.unwrap_or_else(|| cluster.services().map(|(row, _)| row.spec.name.as_str()).collect());
        for name in changed.into_iter().filter(|name| keeper_of(name).is_some()) {
            self.renewed.entry(name.to_owned()).or_insert(now);
        }
        let mut expired = Vec::new();
        self.renewed.retain(|name, renewed| {
            let Some(keeper) = keeper_of(name) else { return false };
            let is_own = keeper == me;
            if !is_own && cluster.nodes().any(|node| node.id.as_str() == keeper && node.liveness == NodeLiveness::Alive)
            {
                *renewed = now;
            }
            let rank = if is_own { Some(Rank::FIRST) } else { cluster.rank_for(name) };
            if rank.is_some_and(|rank| now >= rank.turn_at(*renewed + LEASE_MS, PATIENCE_MS)) {
                expired.push(name.clone());
                *renewed = now;
            }
            true
        });
        expired
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::{Config, Core, Event};
    use service::ServiceSpec;

    #[test]
    fn a_task_is_removed_without_its_client_or_its_keeper() {
        let mut core = Core::new(Config { me: "a".into(), seed: 1 }, 0);
        for (tag, node) in [(1, "a"), (2, "b")] {
            core.handle(0, Event::Member { node: node.into(), liveness: NodeLiveness::Alive });
            let spec = ServiceSpec::new("web", "a").one_off(tag, &node.into());
            let row = serde_json::json!({"v": 1, "id": node, "generation": 1, "spec": spec, "created_ms": 0, "updated_ms": 0});
            core.handle(0, Event::Service(serde_json::from_value(row).unwrap()));
        }
        let mut leases = Leases::default();
        assert!(leases.expired(&core, "a", 0).is_empty());
        leases.renew("web-run-00000001", 10_000);
        assert!(leases.expired(&core, "a", 20_000).is_empty());
        assert_eq!(leases.expired(&core, "a", 25_000), ["web-run-00000001"]);
        core.handle(25_000, Event::ServiceGone("web-run-00000001".to_owned()));
        core.handle(25_000, Event::Member { node: "b".into(), liveness: NodeLiveness::Down });
        assert_eq!(leases.expired(&core, "a", 40_000), ["web-run-00000002"]);
    }
}
