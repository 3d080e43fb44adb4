//! The conditions of a service whose replicas move, or should move, to other nodes.

use super::Diagnosis;
use super::services::{about, read_logs};
use crate::condition::{Condition, Kind, Severity};
use crate::core::Known;
use crate::core::rebalance::target;
use crate::place::eligible;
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

    /// Reports a serving replica that is not at the first of its service's sites. That is no
    /// problem of its own while all nodes of the better sites are down or drained.
    pub(super) fn fallback_site(&self, known: &Known, serving: &[&InstanceRow]) -> Option<Condition> {
        let spec = &known.service.spec;
        let first = spec.placement.sites.first().filter(|_| spec.replicas().is_some())?;
        let placed = serving.iter().filter_map(|row| Some((*row, self.core.nodes.get(&row.node)?)));
        let (row, node) = placed.max_by_key(|(_, node)| spec.placement.site_rank(node))?;
        let rank = spec.placement.site_rank(node);
        if rank == 0 || rank == spec.placement.sites.len() {
            return None;
        }
        let cause = format!("{} is at the site {}, and not at {first}", self.located(row), node.facts.site);
        let condition = about(known, Kind::FallbackSite, &cause);
        let is_better =
            |other: &&service::Node| spec.placement.site_rank(other) < rank && !self.core.is_gone(&other.id);
        let better = Vec::from_iter(self.core.nodes().filter(is_better));
        if better.is_empty() {
            return Some(condition.remedy("no node is at that site; compare the name with: shoal mesh sites"));
        }
        if better.iter().all(|other| eligible(&known.service, other).is_err()) {
            return Some(condition.severity(Severity::Info).remedy("no node there can run it; see: shoal node ls"));
        }
        let name = node.name();
        let remedy = if let Some(kept) = crate::home::kept(spec, &row.service_id, &row.slot).first() {
            format!("as an operator, move it back: shoal volume move {name}:{}", kept.volume)
        } else if crate::core::rebalance::is_pinned(spec) {
            format!("start it anew: shoal service restart {}", spec.name)
        } else {
            "move it back, if it fits there: shoal mesh rebalance".to_owned()
        };
        Some(condition.remedy(&remedy))
    }
}
