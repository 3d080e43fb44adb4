//! The conditions of a service whose replicas move to less loaded nodes.

use super::Diagnosis;
use super::services::{about, read_logs};
use crate::condition::{Condition, Kind, Severity};
use crate::core::Known;
use crate::core::rebalance::target;
use service::InstanceRow;

impl Diagnosis<'_> {
    /// Reports a move that is under way or has failed. The replica serves in both cases.
    pub(super) fn rebalancing(&self, known: &Known) -> Option<Condition> {
        let describe = |row: &InstanceRow| {
            let to = self.core.name_of(target(row)?);
            if row.rebalancing && row.works() {
                let cause = format!("{} moves to the less loaded node {to}", self.located(row));
                let remedy = "it serves until its replacement is ready; to cancel: shoal mesh rebalance --stop";
                return Some(about(known, Kind::Rebalancing, &cause).remedy(remedy));
            }
            let cause = format!("{} failed to move to {to}: {}", self.located(row), self.core.handover_failure(row)?);
            let remedy = format!("{}; try again: shoal mesh rebalance", read_logs(known));
            Some(about(known, Kind::RebalanceFailed, &cause).remedy(&remedy))
        };
        Some(self.core.instances_of(&known.row.id).find_map(describe)?.severity(Severity::Info))
    }
}
