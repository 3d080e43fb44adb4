//! The promises of the partition classes.

use super::{DOWN_MS_MAX, NODES, Sim};
use scheduler::workload::Observed;
use service::{InstanceRow, Ms, Slot};
use std::collections::{BTreeMap, BTreeSet};

pub(super) const SINGLE: &str = "single";
/// A scheduled job of the class `single`, without retries.
pub(super) const CRON: &str = "cron";
/// A service that changes between three `available` replicas and `single`.
pub(super) const CHANGING: &str = "changing";
pub(super) const HOLD: &str = "hold";
pub(super) const MAJORITY: &str = "majority";
pub(super) const HOLD_FOR_MS: Ms = 30_000;
pub(super) const STOP_AFTER_MS: Ms = 15_000;

#[derive(Default)]
pub(super) struct Record {
    /// The time at which the present fault began.
    pub(super) fault_at: Ms,
    /// The latest token of each service.
    pub(super) tokens: BTreeMap<String, u64>,
    pub(super) succeeded: BTreeSet<Slot>,
    pub(super) broken: Option<String>,
}

impl Record {
    pub(super) fn ended(&mut self, row: &InstanceRow, seen: &Observed) {
        if matches!(seen, Observed::Ended { code: Some(0), .. }) {
            self.succeeded.insert(row.slot.clone());
        }
    }
}

impl Sim {
    pub(super) fn require(&mut self, holds: bool, violation: &str) {
        if !holds && self.record.broken.is_none() {
            self.record.broken = Some(format!("{violation} (at {} ms)", self.now - super::BEGIN));
        }
    }

    /// Returns the running containers of a service, each with its host.
    pub(super) fn running(&self, service: &str) -> Vec<(usize, InstanceRow)> {
        let all = (0..NODES).flat_map(|host| self.hosts[host].containers.values().map(move |each| (host, each)));
        let running = all.filter(|(_, each)| each.runs() && each.row.service == service);
        running.map(|(host, each)| (host, each.row.clone())).collect()
    }

    pub(super) fn is_on_smaller_side(&self, host: usize) -> bool {
        2 * self.hosts.iter().filter(|other| other.side == self.hosts[host].side).count() <= NODES
    }

    /// Checks a container that starts now. An overlap can begin at no other moment.
    pub(super) fn check_start(&mut self, host: usize, row: &InstanceRow) {
        let service = row.service.as_str();
        let others = self.running(service);
        let is_alone = others.iter().all(|(_, other)| other.lease.is_none() && row.lease.is_none());
        self.require(is_alone, &format!("S1: {service} starts on n{host} beside another instance"));
        if let Some(token) = row.fencing_token() {
            let last = self.record.tokens.insert(row.service.clone(), token);
            self.require(last < Some(token), &format!("S1: the token of {service} has not grown"));
        }
        let is_twin = others.iter().any(|(_, other)| other.slot == row.slot);
        let lasted = self.now - self.record.fault_at;
        match service {
            CRON => {
                self.require(!self.record.succeeded.contains(&row.slot), "S1: a run starts again after its success")
            }
            HOLD => self.require(!is_twin || lasted >= HOLD_FOR_MS, "S13: a held replica is replaced early"),
            MAJORITY if self.is_on_smaller_side(host) => {
                self.require(!is_twin && lasted < DOWN_MS_MAX, "S14: the smaller side starts an instance");
            }
            _ => {}
        }
    }
}
