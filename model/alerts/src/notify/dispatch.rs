//! Decides which message each receiver gets at what time.
//!
//! The state is a log with one [`Entry`] for each pair of receiver and alert. The caller replicates
//! it, so another node can continue with a new [`Dispatcher`]. An entry is written when an alert is
//! first seen and marked after its message was taken, so each change is told at least once.

use super::Ms;
use super::message::{Notification, Reason};
use super::mute::{Inhibition, Muting, Silence};
use super::notice::Notice;
use super::receiver::{Kind, Receiver};
use promql::series::Labels;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The pause after the first failed attempt. It doubles with each further one.
const RETRY_MS_MIN: Ms = 1_000;
const RETRY_MS_MAX: Ms = 30_000;
/// The most resolved alerts that wait for a receiver that is down. The oldest are dropped.
const RESOLVED_MAX: usize = 1_000;
/// A new alert of this name does not wait for the group interval.
const URGENT: &str = "NodeDown";

/// The inputs of one step.
#[derive(Debug, Clone, Default)]
pub struct Facts {
    pub receivers: Vec<Receiver>,
    /// The alerts that fire, by fingerprint. None has an end.
    pub firing: BTreeMap<String, Notice>,
    pub silences: Vec<Silence>,
    pub inhibitions: Vec<Inhibition>,
}

/// The knowledge of one receiver about one alert.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// It has an end once it is resolved.
    pub alert: Notice,
    /// The time of the change that the receiver has yet to hear of.
    pub pending_ms: Option<Ms>,
    /// The time of a message that reported the alert as firing.
    pub sent_ms: Option<Ms>,
    /// The time since which the alert has not fired. It counts as resolved once a message says so.
    #[serde(skip)]
    missing_ms: Option<Ms>,
}

/// A request to the caller.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Write an entry of the log, or delete it.
    Store { receiver: String, fingerprint: String, entry: Option<Entry> },
    /// Deliver a message, and report the outcome to [`Dispatcher::finished`]. `detours` counts the
    /// failures so far, and selects the node that makes the attempt.
    Send { notification: Notification, detours: usize },
}

/// The state machine of the node that notifies.
#[derive(Debug, Default)]
pub struct Dispatcher {
    lanes: BTreeMap<String, Lane>,
    timeout: Option<Ms>,
}

/// The state of one receiver. At most one message to it is under way.
#[derive(Debug, Default)]
struct Lane {
    entries: BTreeMap<String, Entry>,
    /// The fingerprints of the entries that must be stored.
    changed: BTreeSet<String>,
    /// The alerts in the message under way, each with true if it is reported as firing.
    sending: Option<BTreeMap<String, bool>>,
    /// The group of the last attempt. Groups take turns, so a refused one blocks no other.
    turn: Labels,
    pause_ms: Ms,
    failed_ms: Ms,
    detours: usize,
}

impl Facts {
    /// Returns the silences and inhibitions in force.
    pub fn muting(&self, now: Ms) -> Muting<'_> {
        let firing = self.firing.iter().map(|(fingerprint, alert)| (fingerprint.as_str(), &alert.labels));
        Muting::new(now, &self.silences, &self.inhibitions, firing)
    }
}

impl Dispatcher {
    /// Takes an entry of the log that another node has written or deleted.
    pub fn learn(&mut self, receiver: &str, fingerprint: &str, entry: Option<Entry>) {
        let entries = &mut self.lanes.entry(receiver.to_owned()).or_default().entries;
        match entry {
            Some(entry) => entries.insert(fingerprint.to_owned(), entry),
            None => entries.remove(fingerprint),
        };
    }

    /// Takes the outcome of an [`Action::Send`]. A step must follow.
    pub fn finished(&mut self, now: Ms, receiver: &str, is_delivered: bool) {
        if let Some(lane) = self.lanes.get_mut(receiver) {
            lane.finished(now, is_delivered);
        }
    }

    /// Compares the log with the facts. Call it when they change, and at [`Self::poll_timeout`].
    pub fn step(&mut self, now: Ms, facts: &Facts) -> Vec<Action> {
        let muting = facts.muting(now);
        let is_muted = |labels| !muting.silenced_by(labels).is_empty() || !muting.inhibited_by(labels).is_empty();
        let muted = facts.firing.iter().filter(|(_, alert)| is_muted(&alert.labels));
        let muted: BTreeSet<&str> = muted.map(|(fingerprint, _)| fingerprint.as_str()).collect();
        let mut times: Vec<Ms> = facts.silences.iter().flat_map(|it| [it.starts_ms, it.ends_ms]).collect();
        let mut sends = Vec::new();
        for receiver in &facts.receivers {
            let lane = self.lanes.entry(receiver.name.clone()).or_default();
            lane.follow_firing(now, receiver, &facts.firing, &muted);
            lane.follow_ended(now, receiver, &facts.firing, &muting);
            sends.extend(lane.next_message(now, receiver, &muted, &mut times));
        }
        let mut actions = Vec::new();
        for (name, lane) in &mut self.lanes {
            if !facts.receivers.iter().any(|receiver| receiver.name == *name) {
                lane.remove_if(|_, _| true);
            }
            for fingerprint in std::mem::take(&mut lane.changed) {
                let entry = lane.entries.get(&fingerprint).map(|entry| Entry { missing_ms: None, ..entry.clone() });
                actions.push(Action::Store { receiver: name.clone(), fingerprint, entry });
            }
        }
        let is_known = |name: &String| facts.receivers.iter().any(|receiver| receiver.name == *name);
        self.lanes.retain(|name, lane| lane.sending.is_some() || is_known(name));
        self.timeout = times.into_iter().filter(|at| *at > now).min();
        actions.extend(sends);
        actions
    }

    /// Returns the time of the next step if the facts stay as they are.
    pub fn poll_timeout(&self) -> Option<Ms> {
        self.timeout
    }
}

impl Lane {
    fn follow_firing(&mut self, now: Ms, to: &Receiver, firing: &BTreeMap<String, Notice>, muted: &BTreeSet<&str>) {
        for (fingerprint, alert) in firing {
            if let Some(entry) = self.entries.get_mut(fingerprint) {
                entry.missing_ms = None;
                if entry.alert.ends_ms.is_some() {
                    // An attempt to report its end may have arrived without an answer.
                    entry.pending_ms.get_or_insert(now);
                    self.changed.insert(fingerprint.clone());
                }
                if entry.alert != *alert {
                    entry.alert = alert.clone();
                }
            } else if !muted.contains(fingerprint.as_str()) && to.route.accepts(&alert.labels) {
                let entry = Entry { alert: alert.clone(), pending_ms: Some(now), sent_ms: None, missing_ms: None };
                self.entries.insert(fingerprint.clone(), entry);
                self.changed.insert(fingerprint.clone());
            }
        }
        self.remove_if(|fingerprint, entry| {
            (entry.sent_ms.is_none() && muted.contains(fingerprint)) || !to.route.accepts(&entry.alert.labels)
        });
    }

    fn follow_ended(&mut self, now: Ms, to: &Receiver, firing: &BTreeMap<String, Notice>, muting: &Muting<'_>) {
        for (fingerprint, entry) in &mut self.entries {
            // A time in the future comes from a wrong clock, and would hold messages back.
            for time in [&mut entry.pending_ms, &mut entry.sent_ms, &mut entry.missing_ms].into_iter().flatten() {
                *time = now.min(*time);
            }
            if entry.alert.ends_ms.is_some() {
                entry.pending_ms.get_or_insert(now);
            } else if !firing.contains_key(fingerprint) {
                entry.missing_ms.get_or_insert(now);
            }
        }
        let wait_ms = to.route.group_wait_ms;
        let mut ends: Vec<Ms> = self.entries.values().filter_map(Entry::end).collect();
        ends.sort_unstable();
        let oldest_end = ends.len().checked_sub(RESOLVED_MAX).map_or(0, |excess| ends[excess]);
        self.remove_if(|_, entry| {
            let Some(end) = entry.end() else { return false };
            let is_unwanted = match entry.sent_ms {
                // It ended before any message about it was due.
                None => entry.missing_ms.is_some() && entry.pending_ms.is_some_and(|since| end < since + wait_ms),
                Some(_) => !to.route.send_resolved && entry.pending_ms.is_none() && now >= end + wait_ms,
            };
            is_unwanted || end < oldest_end || !muting.silenced_by(&entry.alert.labels).is_empty()
        });
    }

    /// Starts the next message that is due, and adds the times of later ones to `times`.
    fn next_message(&mut self, now: Ms, to: &Receiver, muted: &BTreeSet<&str>, times: &mut Vec<Ms>) -> Option<Action> {
        self.failed_ms = self.failed_ms.min(now);
        let retry_ms = self.failed_ms + self.pause_ms;
        times.push(retry_ms);
        times.extend(self.entries.values().filter_map(|entry| Some(entry.missing_ms? + to.route.group_wait_ms)));
        if self.sending.is_some() || now < retry_ms {
            return None;
        }
        let mut groups: BTreeMap<Labels, Vec<&String>> = BTreeMap::new();
        for (fingerprint, entry) in &self.entries {
            // An Alertmanager would take an alert that is no longer repeated for resolved.
            let is_muted = muted.contains(fingerprint.as_str()) && to.kind != Kind::Alertmanager;
            let is_unwanted = entry.missing_ms.is_some() && entry.pending_ms.is_none() && !to.route.send_resolved;
            if !is_muted && !is_unwanted {
                groups.entry(to.route.group_of(&entry.alert.labels)).or_default().push(fingerprint);
            }
        }
        groups.retain(|_, members| {
            let due = due_at(to, &members.iter().map(|member| &self.entries[*member]).collect::<Vec<_>>());
            times.push(due);
            due <= now
        });
        let (group, members) = groups.iter().find(|(group, _)| **group > self.turn).or_else(|| groups.iter().next())?;
        let members: Vec<String> = members.iter().map(|member| (*member).clone()).collect();
        self.turn = group.clone();
        Some(Action::Send { notification: self.begin(to, members), detours: self.detours })
    }

    fn begin(&mut self, to: &Receiver, members: Vec<String>) -> Notification {
        for fingerprint in &members {
            let Some(entry) = self.entries.get_mut(fingerprint) else { continue };
            if let Some(end) = entry.missing_ms.take() {
                entry.alert.ends_ms = Some(end.max(entry.alert.starts_ms));
                entry.pending_ms.get_or_insert(end);
                self.changed.insert(fingerprint.clone());
            }
        }
        let mut entries: Vec<&Entry> = members.iter().map(|member| &self.entries[member]).collect();
        // A long message shows only its first alerts in full.
        entries.sort_by_key(|entry| (entry.pending_ms.is_none(), entry.alert.ends_ms.is_some(), &entry.alert.labels));
        let notification = Notification {
            receiver: to.name.clone(),
            group: self.turn.clone(),
            reason: reason(&entries),
            alerts: entries.iter().map(|entry| entry.alert.clone()).collect(),
            repeat_ms: to.route.repeat_interval_ms,
        };
        let fires = |member: &String| (member.clone(), self.entries[member].alert.ends_ms.is_none());
        self.sending = Some(members.iter().map(fires).collect());
        notification
    }

    fn finished(&mut self, now: Ms, is_delivered: bool) {
        let Some(alerts) = self.sending.take() else { return };
        if !is_delivered {
            self.pause_ms = text::backoff::doubled(self.pause_ms, 1, RETRY_MS_MAX).max(RETRY_MS_MIN);
            self.failed_ms = now;
            self.detours = self.detours.wrapping_add(1);
            return;
        }
        self.pause_ms = 0;
        // A group's time is the latest of its entries, so a repeat needs only one write.
        let mut has_time = false;
        for (fingerprint, was_firing) in alerts {
            let Some(entry) = self.entries.get_mut(&fingerprint) else { continue };
            if was_firing {
                entry.sent_ms = Some(now);
                let is_first = !std::mem::replace(&mut has_time, true);
                if entry.pending_ms.take().is_none() && !is_first {
                    continue;
                }
            } else if entry.alert.ends_ms.is_some() {
                self.entries.remove(&fingerprint);
            }
            self.changed.insert(fingerprint);
        }
    }

    /// Spares the alerts of the message under way, because the receiver may yet learn of them.
    fn remove_if(&mut self, mut condition: impl FnMut(&str, &Entry) -> bool) {
        let is_sending = |key: &String| self.sending.as_ref().is_some_and(|alerts| alerts.contains_key(key));
        let removed = self.entries.extract_if(.., |key, entry| !is_sending(key) && condition(key, entry));
        self.changed.extend(removed.map(|(fingerprint, _)| fingerprint));
    }
}

impl Entry {
    fn end(&self) -> Option<Ms> {
        self.alert.ends_ms.or(self.missing_ms)
    }
}

/// Returns the time of the next message about a group.
fn due_at(to: &Receiver, entries: &[&Entry]) -> Ms {
    let last = entries.iter().filter_map(|entry| entry.sent_ms).max();
    let earliest = last.map_or(0, |last| last + to.route.group_interval_ms);
    let changes = entries.iter().filter_map(|entry| {
        let is_urgent = entry.sent_ms.is_none() && entry.alert.name() == URGENT;
        let due = entry.pending_ms.or(entry.missing_ms)? + to.route.group_wait_ms;
        Some(if is_urgent { due } else { due.max(earliest) })
    });
    changes.chain(last.map(|last| last + to.route.repeat_interval_ms)).min().unwrap_or(0)
}

fn reason(entries: &[&Entry]) -> Reason {
    let firing: Vec<_> = entries.iter().filter(|entry| entry.alert.ends_ms.is_none()).collect();
    if firing.is_empty() {
        Reason::AllResolved
    } else if entries.iter().all(|entry| entry.sent_ms.is_none()) {
        Reason::First
    } else if firing.iter().any(|entry| entry.pending_ms.is_some()) {
        Reason::Added
    } else if firing.len() < entries.len() {
        Reason::SomeResolved
    } else {
        Reason::Repeat
    }
}
