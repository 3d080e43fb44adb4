//! Counts the real entries of the conntrack table, and deletes those that projects have in excess.
//!
//! The rules in [`super::isolation::connections`] label each entry with its project, and slow the
//! table's growth enough for a check to come in time.

use super::Overlay;
use super::isolation::connections::{Label, RATES, SHARES, SUPPORT, chain_of, label, label_in, rate, setting};
use crate::host::firewall::conntrack::{self, Flow, Phase};
use crate::host::firewall::counted_packets;
use crate::overlay::TABLE;
use crate::{Error, Step};
use container::overlay::range_of;
use ipnet::IpNet;
use kernel::netlink::{Family, Socket};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::time::{Duration, Instant};

/// In this time, all projects together add less than a tenth of the table.
const CHECK_EVERY: Duration = Duration::from_millis(250);
/// The interval of the health report. A node's first project cannot fill the table in this time.
const IDLE_CHECK_EVERY: Duration = Duration::from_secs(2);
/// Reading the table is costly, so one that does not grow is read only this often.
const COUNT_EVERY: Duration = Duration::from_secs(10);
/// The interval at which the rules' counters of dropped connections are read.
const DROPS_EVERY: Duration = Duration::from_secs(5);
/// A drop is reported this long, so that repeated bursts make one condition.
const DROP_REPORTED_FOR: Duration = Duration::from_secs(60);

/// The problems of the host's conntrack table.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TableHealth {
    /// The table's size, if nine tenths of it are in use.
    pub nearly_full: Option<u32>,
    /// The ids of the projects that are near their share or over a rate, with the table's size.
    pub at_share: BTreeMap<String, u32>,
    /// The kernel options that the rules for the projects lack.
    pub missing: Vec<&'static str>,
}

/// Keeps half of the conntrack table free of projects.
#[derive(Debug, Default)]
pub struct Census {
    /// The project id of each confined container's address, on any node.
    projects: BTreeMap<IpAddr, String>,
    /// The subnets of all containers.
    mesh: Vec<IpNet>,
    counted_at: Option<Instant>,
    /// The lowest number of entries since the last count.
    lowest: u32,
    at_share: BTreeSet<Label>,
    /// The number of each project's connections that a rate has dropped, and when it last changed.
    drops: BTreeMap<String, (u64, Instant)>,
    drops_read_at: Option<Instant>,
    /// The least time in which projects can make the table half full.
    headroom: Duration,
}

impl Census {
    /// Copies the addresses from `overlay`, so that a slow check does not need it.
    pub fn follow(&mut self, overlay: &Overlay) {
        let Some(wanted) = &overlay.applied else { return };
        self.projects = wanted.isolation.projects().into_iter().map(|(ip, id)| (ip, id.to_owned())).collect();
        self.mesh = wanted.local.subnets().map(|subnet| range_of(subnet.addr())).collect();
        self.mesh.extend(wanted.isolation.subnets.iter().copied());
    }

    /// Returns true if a project has a share to enforce.
    pub fn has_projects(&self) -> bool {
        !self.projects.is_empty()
    }

    /// Returns the time until the next [`Self::check`].
    pub fn interval(&self) -> Duration {
        if self.projects.is_empty() { IDLE_CHECK_EVERY } else { self.headroom.clamp(CHECK_EVERY, IDLE_CHECK_EVERY) }
    }

    /// Enforces the shares. This can take seconds, but is cheap while the table is mostly empty.
    pub fn check(&mut self) -> Result<TableHealth, Error> {
        let Some(size) = setting("max") else {
            self.headroom = Duration::MAX;
            return Ok(TableHealth::default());
        };
        self.check_table(size).step(|| "count and delete conntrack entries".to_owned())
    }

    pub(super) fn check_table(&mut self, size: u32) -> io::Result<TableHealth> {
        let mut health = TableHealth::default();
        if !self.projects.is_empty() {
            self.count_if_due(size)?;
            if SUPPORT.has_rate {
                self.read_drops_if_due()?;
                let free = (size / 2).saturating_sub(entries());
                self.headroom = Duration::from_secs(u64::from(free)) / (RATES * rate(SUPPORT.size.unwrap_or(size)));
            }
            for id in self.projects.values() {
                let is_throttled = self.drops.get(id).is_some_and(|(_, at)| at.elapsed() < DROP_REPORTED_FOR);
                if is_throttled || self.at_share.contains(&label(id)) {
                    health.at_share.insert(id.clone(), size);
                }
            }
            health.missing = SUPPORT.missing();
        }
        health.nearly_full = (entries() >= size - size / 10).then_some(size);
        Ok(health)
    }

    fn read_drops_if_due(&mut self) -> io::Result<()> {
        if self.drops_read_at.is_some_and(|at| at.elapsed() < DROPS_EVERY) {
            return Ok(());
        }
        let now = Instant::now();
        let mut socket = Socket::open(Family::Netfilter)?;
        let mut drops = BTreeMap::new();
        for id in self.projects.values().collect::<BTreeSet<&String>>() {
            let packets = counted_packets(&mut socket, TABLE, &chain_of(id))?;
            if packets > 0 {
                let unchanged = self.drops.get(id).filter(|(before, _)| *before == packets);
                drops.insert(id.clone(), unchanged.copied().unwrap_or((packets, now)));
            }
        }
        self.drops = drops;
        self.drops_read_at = Some(now);
        Ok(())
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
        // An entry has no label if it was made before the rules knew its sender.
        flow.label.and_then(label_in).or_else(|| self.projects.get(&flow.source).map(String::as_str).map(label))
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
