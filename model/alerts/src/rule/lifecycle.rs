//! Decides when an alert begins, fires and resolves.
//!
//! The stored records are the whole state. Any node can therefore continue where another has
//! stopped, and a record changes only when that state does.

use crate::alert::{Alert, Fingerprint, NODE};
use promql::series::{Labels, Millis};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The version of [`Record`].
const VERSION: u32 = 1;
/// The most bytes in the labels of an alert.
pub const LABEL_BYTES_MAX: usize = 2_048;
/// The most bytes in the annotations of an alert. Longer ones are cut.
pub const ANNOTATION_BYTES_MAX: usize = 8_192;
const VALUE_BYTES_MAX: usize = 64;
/// After a node has gone silent, the alerts of other nodes stay this long. Their series may come
/// from a recording rule whose next evaluator has not stored them yet.
const HANDOVER_MS: Millis = 15_000;
/// The data of a silent node still reaches a rule for a while, through its summaries and through
/// recorded series. It does so for [`Round::reach_ms`] and this time, PromQL's lookback.
const LINGER_MS: Millis = 300_000;
/// The most that the clock of the previous evaluator may have been ahead.
const SKEW_MS_MAX: Millis = 60_000;

/// A row of the table `alert`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    v: u32,
    pub alert: Alert,
    /// The time at which the annotations and the value were taken.
    written_ms: Millis,
    /// The time since which the rule no longer finds the alert.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    absent_ms: Option<Millis>,
    /// The silent nodes on which the alert does not depend, because the rule finds it without them.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    silent: BTreeSet<String>,
    /// The time since which the rule finds the alert while further nodes are silent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    lingering_ms: Option<Millis>,
}

/// The stored alerts of one rule.
pub type Records = BTreeMap<Fingerprint, Record>;

/// The circumstances of one successful evaluation of a rule.
#[derive(Debug, Clone, Copy)]
pub struct Round<'a> {
    pub now: Millis,
    pub for_ms: Millis,
    pub keep_firing_for_ms: Millis,
    /// The least time between two writes that change only the annotations or the value.
    pub refresh_ms: Millis,
    /// The age of the oldest samples on which the result can depend.
    pub reach_ms: Millis,
    /// The names of all members.
    pub members: &'a BTreeSet<String>,
    /// The names of the members whose data the evaluation lacked.
    pub silent: &'a BTreeSet<String>,
    /// The most alerts that may be added.
    pub capacity: usize,
}

/// The result of comparing an evaluation with the stored alerts.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// The records to write, or with `None` to delete.
    pub changes: Vec<(Fingerprint, Option<Record>)>,
    /// The number of new alerts that exceed the capacity.
    pub dropped: usize,
}

/// Compares the alerts that a rule has found with its stored ones. If not all fit, the earlier of
/// `found` are added. A failed evaluation has no plan, and so resolves nothing.
pub fn plan(stored: &Records, found: Vec<(Fingerprint, Alert)>, round: Round<'_>) -> Plan {
    let mut plan = Plan::default();
    let mut absent: BTreeMap<&Fingerprint, &Record> = stored.iter().collect();
    let mut capacity = round.capacity;
    for (id, alert) in found {
        let old = absent.remove(&id);
        if old.is_none() && capacity == 0 {
            plan.dropped += 1;
            continue;
        }
        capacity -= usize::from(old.is_none());
        let new = round.found(old, alert);
        plan.changes.extend((old != Some(&new)).then_some((id, Some(new))));
    }
    for (id, old) in absent {
        let new = round.missed(old);
        plan.changes.extend((new.as_ref() != Some(old)).then_some((*id, new)));
    }
    plan
}

impl Round<'_> {
    fn found(&self, old: Option<&Record>, mut alert: Alert) -> Record {
        shorten(&mut alert.annotations);
        if let Some(old) = old {
            // A start far in the future comes from a wrong clock, and would keep the alert pending.
            if old.alert.active_ms <= self.now.saturating_add(SKEW_MS_MAX) {
                alert.active_ms = old.alert.active_ms;
            }
            alert.fired_ms = old.alert.fired_ms.filter(|_| old.alert.labels == alert.labels);
        }
        if self.now.saturating_sub(alert.active_ms) >= self.for_ms || self.for_ms == 0 {
            alert.fired_ms.get_or_insert(self.now);
        }
        let is_current = |old: &&Record| {
            let is_recent = (0..self.refresh_ms).contains(&self.now.saturating_sub(old.written_ms));
            let is_same_state = old.alert.fired_ms == alert.fired_ms && old.alert.labels == alert.labels;
            old.alert == alert || (is_same_state && is_recent)
        };
        let (alert, written_ms) = match old.filter(is_current) {
            Some(old) => (old.alert.clone(), old.written_ms),
            None => (alert, self.now),
        };
        // The alert of one node needs no list, which saves a write when another node dies.
        let (silent, lingering_ms) =
            if self.node_of(&alert).is_some() { Default::default() } else { self.independence(old) };
        Record { v: VERSION, alert, written_ms, absent_ms: None, silent, lingering_ms }
    }

    /// Returns [`Record::silent`] and [`Record::lingering_ms`] for an aggregate that was found.
    fn independence(&self, old: Option<&Record>) -> (BTreeSet<String>, Option<Millis>) {
        if let Some(old) = old.filter(|old| !self.silent.is_subset(&old.silent)) {
            let since = old.lingering_ms.map_or(self.now, |since| since.min(self.now));
            if self.now.saturating_sub(since) < self.reach_ms.max(LINGER_MS).saturating_add(LINGER_MS) {
                return (&old.silent & self.silent, Some(since));
            }
        }
        (self.silent.clone(), None)
    }

    fn missed(&self, old: &Record) -> Option<Record> {
        let node = self.node_of(&old.alert);
        let is_unknown = match node {
            Some(node) => self.silent.contains(node),
            None => old.absent_ms.is_none() && !self.silent.is_subset(&old.silent),
        };
        if is_unknown {
            return Some(old.clone());
        }
        let handover_ms = if node.is_some() && !self.silent.is_empty() { HANDOVER_MS } else { 0 };
        let keep_ms = if old.alert.fired_ms.is_some() { self.keep_firing_for_ms } else { 0 };
        // A time in the future comes from a wrong clock, and would keep the alert until then.
        let since = old.absent_ms.map_or(self.now, |since| since.min(self.now));
        let stays = self.now.saturating_sub(since) < keep_ms.max(handover_ms);
        stays.then(|| Record { absent_ms: Some(since), ..old.clone() })
    }

    /// Returns the node that an alert is about, or `None` if it may aggregate several nodes.
    fn node_of<'a>(&self, alert: &'a Alert) -> Option<&'a String> {
        alert.labels.get(NODE).or_else(|| alert.labels.get("instance").filter(|name| self.members.contains(*name)))
    }
}

impl Record {
    /// Returns false for a record of another version, or one that exceeds the limits.
    pub fn is_valid(&self) -> bool {
        self.v == VERSION
            && label_bytes(&self.alert.labels) <= LABEL_BYTES_MAX
            && label_bytes(&self.alert.annotations) <= ANNOTATION_BYTES_MAX
            && self.alert.value.len() <= VALUE_BYTES_MAX
    }

    /// Sets an annotation, within the limit of their size.
    pub fn annotate(&mut self, name: &str, text: String) {
        self.alert.annotations.insert(name.to_owned(), text);
        shorten(&mut self.alert.annotations);
    }
}

pub(super) fn label_bytes(labels: &Labels) -> usize {
    labels.iter().map(|(name, value)| name.len() + value.len()).sum()
}

/// Cuts the longest annotations until all fit into [`ANNOTATION_BYTES_MAX`].
fn shorten(annotations: &mut BTreeMap<String, String>) {
    while label_bytes(annotations) > ANNOTATION_BYTES_MAX {
        match annotations.values_mut().filter(|text| !text.is_empty()).max_by_key(|text| text.len()) {
            Some(longest) => longest.truncate(longest.floor_char_boundary(longest.len() * 3 / 4)),
            None => drop(annotations.pop_last()),
        }
    }
}

#[cfg(test)]
mod tests;
