//! Reads and merges the journals of all nodes.

use super::{Caller, Fleet, FleetError, Request, Work, now_ms, plain};
use crate::journal::{Entry, MESSAGE_BYTES_MAX};
use client::view::{EventView, EventsView};
use scheduler::condition::one_line;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// Maximum number of events in an answer. Those of a hundred nodes fit the budget of one question.
const EVENTS_MAX: usize = 2_000;

/// Asks for a node's latest events in a period.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct List {
    pub(crate) since_ms: u64,
    pub(crate) until_ms: u64,
    /// The ids of the only projects whose events the client may see.
    pub(crate) projects: Option<Vec<String>>,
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
pub(crate) async fn list(fleet: &Fleet, wanted: Option<&str>, request: &List) -> Result<EventsView, FleetError> {
    let now_ms = now_ms().unsigned_abs();
    let nodes = fleet.nodes(None).await?;
    let all = fleet.ask_all(fleet.nodes(wanted).await?, request).await?;
    let mut warnings = all.warnings();
    let mut events = Vec::new();
    for (node, own) in all.answers {
        let name = node.unique_name(&nodes);
        events
            .extend(own.into_iter().take(EVENTS_MAX + 1).rev().map(|event| EventView { node: name.clone(), ..event }));
    }
    events.sort_by_key(|event| event.time_ms);
    if events.len() > EVENTS_MAX {
        events = events.split_off(events.len() - EVENTS_MAX);
        warnings.push(format!("only the latest {EVENTS_MAX} events are shown; choose an earlier end or one node"));
    }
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
