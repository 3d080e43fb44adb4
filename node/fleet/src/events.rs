//! Reads and merges the journals of all nodes.

use super::{Caller, Fleet, FleetError, Request, Work, now_ms, plain};
use base::journal::{Entry, MESSAGE_BYTES_MAX};
use client::view::{EventView, EventsView};
use scheduler::condition::one_line;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// Maximum number of events in an answer. Those of a hundred nodes fit the budget of one question.
const EVENTS_MAX: usize = 2_000;

/// Asks for a node's latest events in a period.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct List {
    pub since_ms: u64,
    pub until_ms: u64,
    /// The ids of the only projects whose events the client may see.
    pub projects: Option<Vec<String>>,
}

impl Request for List {
    const KIND: &'static str = "events";
    /// Newest first. One more than [`EVENTS_MAX`] shows that there are older ones.
    type Answer = Vec<EventView>;

    async fn answer(self, fleet: &Fleet, caller: Caller) -> Result<Vec<EventView>, FleetError> {
        let Some(journal) = fleet.process().map(|process| Arc::clone(&process.journal)) else { return Ok(Vec::new()) };
        let read = move || -> Vec<EventView> {
            let entries = journal.stored(0).into_iter().rev();
            entries.filter_map(|entry| self.select(entry, caller)).take(EVENTS_MAX + 1).collect()
        };
        fleet.compute(Work::Read, read).await
    }
}

impl List {
    fn select(&self, entry: Entry, caller: Caller) -> Option<EventView> {
        if !entry.is_visible_in(self.projects.as_deref()) {
            return None;
        }
        let event: EventView = serde_json::from_str(&entry.data).ok()?;
        let time_ms = event.time_ms.saturating_add_signed(-caller.offset_ms);
        (self.since_ms..=self.until_ms).contains(&time_ms).then_some(EventView { id: entry.id, time_ms, ..event })
    }
}

/// Returns the latest events of all nodes, or of the node `wanted`.
pub async fn list(fleet: &Fleet, wanted: Option<&str>, request: &List) -> Result<EventsView, FleetError> {
    let now_ms = now_ms().unsigned_abs();
    let nodes = fleet.nodes(None).await?;
    let all = fleet.ask_all(fleet.nodes(wanted).await?, request).await?;
    let mut warnings = all.warnings();
    let mut of_members = Vec::new();
    let mut of_workers: Vec<Vec<EventView>> = Vec::new();
    for (node, own) in all.answers {
        let name = node.unique_name(&nodes);
        let is_trusted = node.peer.as_ref().is_none_or(|peer| peer.role.is_trusted());
        let events = own.into_iter().take(EVENTS_MAX + 1).rev().map(|event| EventView { node: name.clone(), ..event });
        if is_trusted {
            of_members.extend(events);
        } else {
            of_workers.push(events.collect());
        }
    }
    if of_members.len() + of_workers.iter().map(Vec::len).sum::<usize>() > EVENTS_MAX {
        warnings.push(format!("only {EVENTS_MAX} recent events are shown; choose an earlier end or one node"));
    }
    let mut events = merge(of_members, of_workers);
    for EventView { id, node, time_ms: _, kind, of_type, subject, message } in &mut events {
        if let Some(about) = nodes.iter().find(|other| other.id == *subject) {
            *subject = about.unique_name(&nodes);
        }
        for text in [id, node, kind, of_type, subject] {
            *text = plain(text);
        }
        *message = one_line(message, MESSAGE_BYTES_MAX);
    }
    Ok(EventsView { events, now_ms, warnings })
}

/// Returns up to [`EVENTS_MAX`] events. A worker can invent any number of them with any time, so
/// half of the places are reserved for those of members, and the others equally for each worker.
fn merge(mut events: Vec<EventView>, of_workers: Vec<Vec<EventView>>) -> Vec<EventView> {
    let share = EVENTS_MAX / 2 / of_workers.len().max(1);
    let mut reserved = take_latest(&mut events, EVENTS_MAX / 2);
    for mut own in of_workers {
        reserved.extend(take_latest(&mut own, share));
        events.extend(own);
    }
    let mut shown = take_latest(&mut events, EVENTS_MAX - reserved.len());
    shown.extend(reserved);
    shown.sort_by_key(|event| event.time_ms);
    shown
}

fn take_latest(events: &mut Vec<EventView>, count: usize) -> Vec<EventView> {
    events.sort_by_key(|event| event.time_ms);
    events.split_off(events.len().saturating_sub(count))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_worker_cannot_displace_the_events_of_other_nodes() {
        let at = |time_ms: u64| EventView { time_ms, ..EventView::default() };
        let events = merge(vec![at(1)], vec![vec![at(u64::MAX); EVENTS_MAX + 1], vec![at(2)]]);
        assert_eq!((events.len(), events[0].time_ms, events[1].time_ms), (EVENTS_MAX, 1, 2));
    }
}
