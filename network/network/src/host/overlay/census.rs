//! Counts the real entries of the conntrack table, and deletes those that projects have in excess.
//!
//! The rules in [`super::isolation::connections`] label each entry with its project, and slow the
//! table's growth enough for a check to come in time.

use super::Overlay;
use super::isolation::connections::{Label, SHARES, SUPPORT, label, label_in, setting};
use crate::host::firewall::conntrack::{self, Flow, Phase};
use crate::{Error, Step, Subnet};
use container::overlay::range_of;
use ipnet::IpNet;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::time::{Duration, Instant};

/// In this time, all projects together add less than a tenth of the table.
const CHECK_EVERY: Duration = Duration::from_millis(250);
/// Without containers of projects, a check mainly feeds the health report.
const IDLE_CHECK_EVERY: Duration = Duration::from_secs(2);
/// Reading the table is costly, so one that does not grow is read only this often.
const COUNT_EVERY: Duration = Duration::from_secs(10);
/// The owner of the connections from containers of other nodes to this host's proxy.
const VISITORS: Label = [0; 16];

/// The problems of the host's conntrack table.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TableHealth {
    /// The table's size, if nine tenths of it are in use.
    pub nearly_full: Option<u32>,
    /// The ids of the projects that use four fifths of their share, each with the table's size.
    pub at_share: BTreeMap<String, u32>,
    /// The kernel options that the rules for the local projects lack.
    pub missing: Vec<&'static str>,
}

/// Keeps half of the conntrack table free of projects.
#[derive(Debug, Default)]
pub struct Census {
    /// The project id of each separated local container's address.
    containers: BTreeMap<IpAddr, Option<String>>,
    local: Vec<IpNet>,
    /// The subnets of all containers. Empty in a mesh that separates none, and so has no projects.
    mesh: Vec<IpNet>,
    counted_at: Option<Instant>,
    /// The lowest number of entries since the last count.
    lowest: u32,
    at_share: BTreeSet<Label>,
}

impl Census {
    /// Copies the addresses from `overlay`, so that a slow check does not need it.
    pub fn follow(&mut self, overlay: &Overlay) {
        let Some(wanted) = &overlay.applied else { return };
        self.containers.clear();
        for own in &wanted.isolation.containers {
            self.containers.extend(own.addresses.iter().map(|address| (*address, own.project.clone())));
        }
        self.local = wanted.local.subnets().collect();
        self.mesh.clear();
        if wanted.isolation.is_needed {
            self.mesh.extend(self.local.iter().map(|subnet| range_of(subnet.addr())));
            self.mesh.extend(wanted.isolation.subnets.iter().copied());
        }
    }

    /// Returns the time until the next [`Self::check`].
    pub fn interval(&self) -> Duration {
        if self.has_projects() { CHECK_EVERY } else { IDLE_CHECK_EVERY }
    }

    fn has_projects(&self) -> bool {
        self.containers.values().any(Option::is_some)
    }

    /// Enforces the shares. This can take seconds, but is cheap while the table is mostly empty.
    pub fn check(&mut self) -> Result<TableHealth, Error> {
        let Some(size) = setting("max") else { return Ok(TableHealth::default()) };
        self.check_table(size).step(|| "count and delete conntrack entries".to_owned())
    }

    pub(super) fn check_table(&mut self, size: u32) -> io::Result<TableHealth> {
        if !self.mesh.is_empty() {
            self.count_if_due(size)?;
        }
        let at_share = self.containers.values().flatten().filter(|id| self.at_share.contains(&label(id)));
        Ok(TableHealth {
            nearly_full: (entries() >= size - size / 10).then_some(size),
            at_share: at_share.map(|id| (id.clone(), size)).collect(),
            missing: if self.has_projects() { SUPPORT.missing() } else { Vec::new() },
        })
    }

    fn count_if_due(&mut self, size: u32) -> io::Result<()> {
        // The rules keep the share that they had at the node's start.
        let share = SUPPORT.size.unwrap_or(size).min(size) / SHARES;
        let used = entries();
        self.lowest = self.lowest.min(used);
        if used < nearly(share) {
            self.at_share.clear();
            return Ok(());
        }
        let is_crowded = used >= size / 2;
        let is_growing = is_crowded && used - self.lowest >= size / 16;
        if !is_growing && self.counted_at.is_some_and(|at| at.elapsed() < COUNT_EVERY) {
            return Ok(());
        }
        let counts = self.count(is_crowded)?;
        let limit = fair_limit(counts.values().map(Count::total).collect(), size / 2).min(share);
        let near = counts.iter().filter(|(_, count)| count.total() >= nearly(limit));
        self.at_share = near.map(|(owner, _)| *owner).collect();
        if is_crowded && counts.values().any(|count| count.total() > limit) {
            self.trim(counts, limit)?;
        }
        self.counted_at = Some(Instant::now());
        self.lowest = entries();
        Ok(())
    }

    /// Counts each owner's open connections. In a crowded table, also deletes the closed ones of
    /// all containers: a project causes them on other nodes and behind the proxy too.
    fn count(&self, is_crowded: bool) -> io::Result<BTreeMap<Label, Count>> {
        let mut counts: BTreeMap<Label, Count> = BTreeMap::new();
        conntrack::forget_flows(|flow| {
            if flow.phase == Phase::Closed {
                return is_crowded && (self.is_in_mesh(flow.source) || self.is_in_mesh(flow.responder));
            }
            if let Some(owner) = self.owner(flow) {
                *counts.entry(owner).or_default().of(flow.phase) += 1;
            }
            false
        })?;
        Ok(counts)
    }

    /// Deletes each owner's entries beyond `limit`, those of established TCP connections last.
    fn trim(&self, mut counts: BTreeMap<Label, Count>, limit: u32) -> io::Result<usize> {
        for count in counts.values_mut() {
            let established = count.established.saturating_sub(limit);
            *count = Count { established, other: count.total().saturating_sub(limit) - established };
        }
        conntrack::forget_flows(|flow| {
            let Some(owner) = self.owner(flow).filter(|_| flow.phase != Phase::Closed) else { return false };
            let excess = counts.entry(owner).or_default().of(flow.phase);
            let is_excess = *excess > 0;
            *excess = excess.saturating_sub(1);
            is_excess
        })
    }

    fn is_in_mesh(&self, address: IpAddr) -> bool {
        self.mesh.iter().any(|subnet| subnet.contains(&address))
    }

    fn owner(&self, flow: &Flow) -> Option<Label> {
        if let Some(owner) = flow.label.and_then(label_in) {
            return Some(owner);
        }
        // An entry has no label if it was made while the rules were missing.
        if let Some(project) = self.containers.get(&flow.source) {
            return project.as_deref().map(label);
        }
        let visits = |subnet: &IpNet| flow.responder == Subnet::new(*subnet).gateway && !subnet.contains(&flow.source);
        if self.is_in_mesh(flow.source) && self.local.iter().any(visits) { Some(VISITORS) } else { None }
    }
}

/// A number of open connections.
#[derive(Debug, Default)]
struct Count {
    established: u32,
    other: u32,
}

impl Count {
    fn total(&self) -> u32 {
        self.established + self.other
    }

    fn of(&mut self, phase: Phase) -> &mut u32 {
        if phase == Phase::Established { &mut self.established } else { &mut self.other }
    }
}

pub(super) fn entries() -> u32 {
    setting("count").unwrap_or(0)
}

/// Returns the use at which the first of a share's lists are full.
fn nearly(share: u32) -> u32 {
    share - share / 5
}

/// Returns the highest limit for each of `counts` that keeps their sum within `budget`.
fn fair_limit(mut counts: Vec<u32>, mut budget: u32) -> u32 {
    counts.sort_unstable();
    for (index, count) in counts.iter().enumerate() {
        let even = budget / u32::try_from(counts.len() - index).unwrap_or(u32::MAX);
        if *count > even {
            return even;
        }
        budget -= count;
    }
    u32::MAX
}
