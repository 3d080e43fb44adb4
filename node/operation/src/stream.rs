//! Streams the node's journal and tables as events.
//!
//! A client resumes with `Last-Event-ID` after losing its connection. If that id is too old, it
//! gets a `reset` event followed by everything available.

use super::answer::{AnswerStream, Event, Events};
use super::context::{Call, Context, FleetOperation, Principal};
use super::tokens;
use access::Rights;
use base::journal::Journal;
use base::tables::KnownKeys;
use base::tables::history::History;
use client::view::EventsView;
use client::visible::sees_row;
use client::{Problem, Request as _, request};
use fleet::{Fleet, events};
use futures::StreamExt as _;
use futures::stream;
use p2p::Mesh;
use p2p::mesh::Change;
use p2p::table::{Key, Row, Table};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::broadcast::error::RecvError;

/// Interval between keep-alive comments, which detect dead connections.
pub const KEEP_ALIVE: Duration = Duration::from_secs(15);

impl Event {
    /// Returns the event that tells a client that it has missed entries.
    fn reset() -> Self {
        Self::Data { id: None, kind: "reset".to_owned(), json: "{}".to_owned() }
    }
}

impl Context {
    /// Streams the node's journal after the entry `last_id`. Without an id, streams only new
    /// entries, or with `past` all stored ones.
    pub fn events(
        self: &Arc<Self>,
        principal: &Principal,
        request: &request::Events,
        last_id: Option<&str>,
    ) -> Result<AnswerStream, Problem> {
        let call = principal.authorize(request)?;
        let journal = Arc::clone(&self.journal);
        let (next, reset) = match last_id.map(|id| journal.after(id)) {
            Some(Some(next)) => (next, None),
            Some(None) => (journal.oldest(), Some(Event::reset())),
            None if request.past => (journal.oldest(), None),
            None => (journal.next(), None),
        };
        let first = std::iter::once(Event::Listening(journal.id(next - 1))).chain(reset);
        let own = own_projects(&self.fleet, &call);
        let batches = stream::unfold(next, move |next| read_journal(Arc::clone(&journal), next, own.clone()));
        let events = stream::iter(first).chain(batches.flat_map(stream::iter)).boxed();
        Ok(principal.stream::<request::Events>(tokens::while_valid(call.ended(self), events)))
    }
}

impl FleetOperation<Context> for request::EventList {
    async fn run(self, fleet: &Fleet, call: &Call) -> Result<EventsView, Problem> {
        let query = events::List {
            since_ms: self.since_ms.unwrap_or(0),
            until_ms: self.until_ms.unwrap_or(u64::MAX),
            projects: own_projects(fleet, call),
        };
        Ok(events::list(fleet, self.node.as_deref(), &query).await?)
    }
}

/// Returns the ids of a member's projects, or `None` if the caller may see all events.
fn own_projects(fleet: &Fleet, call: &Call) -> Option<Vec<String>> {
    let rights = request::Events::ENDPOINT.permission.filter(&call.rights)?;
    let directory = fleet.identity().directory();
    let visible = directory.projects.iter().filter(|(name, _)| rights.sees(name));
    Some(visible.map(|(_, project)| project.id.clone()).collect())
}

/// Waits for the entries from the number `next` on. Returns their events and the following number.
/// `own` holds the ids of a member's projects.
async fn read_journal(journal: Arc<Journal>, mut next: u64, own: Option<Vec<String>>) -> Option<(Vec<Event>, u64)> {
    let Ok(entries) = tokio::time::timeout(KEEP_ALIVE, journal.read(next)).await else {
        return Some((vec![Event::KeepAlive], next));
    };
    let mut events = Vec::from_iter(entries.first().is_some_and(|entry| entry.serial > next).then(Event::reset));
    for entry in &entries {
        let id = Some(journal.id(entry.serial));
        if entry.is_visible_in(own.as_deref()) {
            events.push(Event::Data { id, kind: entry.kind.to_string(), json: entry.data.clone() });
        }
        next = entry.serial + 1;
    }
    // The entries of other projects must not keep the stream from showing that it is alive.
    events.extend(events.is_empty().then_some(Event::KeepAlive));
    Some((events, next))
}

/// Streams a replicated table as events. Sends a `row` event for each existing row and
/// then a `synced` event. After that, sends `row` for each write and `gone` for each deletion.
///
/// A client that resumes with `Last-Event-ID` gets only the changes that it missed. If the id is
/// too old, it gets a `reset` event and the whole table. An event carries an id only if a client
/// can resume from it.
pub(crate) async fn table(
    context: &Arc<Context>,
    call: Call,
    table: Table,
    prefix: Option<String>,
    last_id: Option<String>,
    show: fn(&Row) -> Value,
) -> Result<Events, Problem> {
    let history = context.histories.of(&context.mesh, &context.handle.tasks, context.clock.now(), table).await?;
    // An event can have the size of a row, and the client may never read it.
    let (sender, mut receiver) = tokio::sync::mpsc::channel(1);
    let prefix = prefix.unwrap_or_default();
    let mesh = context.mesh.clone();
    let rights = call.rights.clone();
    let watch = TableWatch { history, mesh, table, prefix, rights, show, sent: KnownKeys::default(), sender };

    context.handle.tasks.spawn("table watcher", async move {
        let _ = watch.run(last_id).await;
    });
    Ok(tokens::while_valid(call.ended(context), stream::poll_fn(move |task| receiver.poll_recv(task)).boxed()))
}

/// The state of one client's table watch.
struct TableWatch {
    history: Arc<History>,
    mesh: Mesh,
    table: Table,
    prefix: String,
    rights: Rights,
    show: fn(&Row) -> Value,

    sent: KnownKeys,
    sender: tokio::sync::mpsc::Sender<Event>,
}

impl TableWatch {
    /// Streams events until the client disconnects or the mesh stops.
    /// The result is always `None`; the `Option` only allows the use of `?`.
    async fn run(mut self, last_id: Option<String>) -> Option<()> {
        let mut joined = self.history.join(last_id.as_deref())?;
        match joined.since.take() {
            Some(keys) => self.catch_up(keys, &joined.id).await?,
            None => self.whole(last_id.is_some(), &joined.id).await?,
        }
        loop {
            match tokio::time::timeout(KEEP_ALIVE, joined.changes.recv()).await {
                Ok(Ok((_, Change::Lagged)) | Err(RecvError::Lagged(_))) => {
                    joined = self.history.join(None)?;
                    // We cannot tell which changes the client has missed, so send the whole table.
                    // If the client is resuming an earlier stream, send `reset` first. That makes
                    // it discard its rows, some of which may have been deleted since.
                    self.whole(last_id.is_some(), &joined.id).await?;
                }
                Ok(Ok((serial, change))) => {
                    let id = self.history.id(serial);
                    match change {
                        Change::Row(row) => self.row(&row, Some(&id)).await?,
                        Change::Gone(key) => self.gone(&key, Some(&id)).await?,
                        Change::Lagged => {}
                    }
                }
                Ok(Err(RecvError::Closed)) => return None,
                Err(_) => self.sender.send(Event::KeepAlive).await.ok()?,
            }
        }
    }

    fn sees(&self, key: &Key) -> bool {
        self.rights.mesh.is_some() || sees_row(&self.rights, &self.table.to_string(), &key.id)
    }

    fn selects(&self, key: &Key) -> bool {
        key.id.starts_with(&self.prefix) && self.sees(key)
    }

    async fn send(&self, kind: &str, id: Option<&str>, data: Value) -> Option<()> {
        self.sender
            .send(Event::Data { id: id.map(str::to_owned), kind: kind.to_owned(), json: data.to_string() })
            .await
            .ok()
    }

    async fn row(&mut self, row: &Row, id: Option<&str>) -> Option<()> {
        if !self.selects(&row.key) {
            return Some(());
        }
        self.sent.saw(row);
        self.send(if row.deleted { "gone" } else { "row" }, id, (self.show)(row)).await
    }

    async fn gone(&mut self, key: &Key, id: Option<&str>) -> Option<()> {
        if !self.selects(key) {
            return Some(());
        }
        self.sent.gone(key);
        self.send("gone", id, json!({"key": key.id, "id": key.id, "deleted": true})).await
    }

    /// Sends the current state of each changed key, followed by `synced`.
    async fn catch_up(&mut self, keys: BTreeSet<Key>, id: &str) -> Option<()> {
        let count = keys.iter().filter(|key| self.sees(key)).count();
        for key in keys {
            match self.mesh.get(key.clone()).await.ok()? {
                Some(row) => self.row(&row, None).await?,
                None => self.gone(&key, None).await?,
            }
        }
        self.send("synced", Some(id), json!({"rows": count})).await
    }

    /// Sends every row of the table. Before the rows, sends a `reset` event if `reset` is true, and
    /// a `gone` event for each previously sent row that no longer exists.
    async fn whole(&mut self, reset: bool, id: &str) -> Option<()> {
        if reset {
            self.sender.send(Event::reset()).await.ok()?;
        }
        let mut rows = self.mesh.rows_with(self.table, &self.prefix, true).await.ok()?;
        rows.retain(|row| self.sees(&row.key));
        for key in self.sent.missing(self.table, &rows) {
            self.gone(&key, None).await?;
        }
        // A member who reads slowly must not keep a copy of all rows in memory.
        if !self.rights.is_operator() {
            return self.catch_up(rows.into_iter().map(|row| row.key).collect(), id).await;
        }
        for row in &rows {
            self.row(row, None).await?;
        }
        self.send("synced", Some(id), json!({"rows": rows.len()})).await
    }
}
