//! Streams the node's journal and tables as server-sent events.
//!
//! A client resumes with `Last-Event-ID` after losing its connection. If that id is too old, it
//! gets a `reset` event followed by everything available.

use super::feed::Feed;
use super::reply::{Body, Problem, events as respond};
use super::{Call, Context, keys};
use crate::cluster::tables::KnownKeys;
use hyper::Response;
use p2p::Mesh;
use p2p::mesh::Change;
use p2p::table::{Key, Row, Table};
use serde_json::{Value, json};
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::broadcast::error::RecvError;

/// Interval between keep-alive comments, which detect dead connections.
const KEEP_ALIVE: Duration = Duration::from_secs(15);

/// The event that tells a client that it has missed entries.
const RESET: &str = "event: reset\ndata: {}\n\n";

/// Streams the node's event journal, starting after the entry named by the `Last-Event-ID` header.
/// Without that header, streams only new entries, or all stored ones with `past=1`. If requested
/// entries were already discarded, sends a `reset` event first.
pub(super) fn events(context: &Arc<Context>, call: &Call) -> Response<Body> {
    let journal = Arc::clone(&context.journal);
    let watcher = Watcher::new(context, call);
    let mut pending = VecDeque::new();
    let next = match &call.last_event_id {
        Some(id) => journal.after(id).unwrap_or_else(|| {
            pending.push_back(RESET.to_owned());
            journal.oldest()
        }),
        None if call.flag("past") => journal.oldest(),
        None => journal.next(),
    };
    // Start the stream with the current event id. The client can then resume with `Last-Event-ID`
    // even if it disconnects before the first event.
    pending.push_front(format!(": listening\nid: {}\n\n", journal.id(next - 1)));
    respond(futures::stream::unfold((watcher, next, pending), move |(mut watcher, mut next, mut pending)| async move {
        if let Some(text) = pending.pop_front() {
            return Some((text, (watcher, next, pending)));
        }
        if !watcher.may_go_on().await {
            return None;
        }
        let journal = Arc::clone(&watcher.context.journal);
        match tokio::time::timeout(KEEP_ALIVE, journal.read(next)).await {
            Ok(entries) => {
                if entries.first().is_some_and(|entry| entry.serial > next) {
                    pending.push_back(RESET.to_owned());
                }
                for entry in &entries {
                    let id = journal.id(entry.serial);
                    pending.push_back(format!("id: {id}\nevent: {}\ndata: {}\n\n", entry.kind, entry.data));
                    next = entry.serial + 1;
                }
            }
            Err(_) => pending.push_back(": still here\n\n".to_owned()),
        }
        let text = pending.pop_front().unwrap_or_default();
        Some((text, (watcher, next, pending)))
    }))
}

/// The client of an event stream, whose token is rechecked periodically.
struct Watcher {
    context: Arc<Context>,
    who: String,
    looked: tokio::time::Instant,
}

impl Watcher {
    fn new(context: &Arc<Context>, call: &Call) -> Self {
        Self { context: Arc::clone(context), who: call.actor.who.clone(), looked: tokio::time::Instant::now() }
    }

    /// Returns false if the client's token is no longer valid. Checks at most once per
    /// [`KEEP_ALIVE`].
    async fn may_go_on(&mut self) -> bool {
        if self.looked.elapsed() < KEEP_ALIVE {
            return true;
        }
        self.looked = tokio::time::Instant::now();
        keys::stands(&self.context, &self.who).await
    }
}

/// Streams a replicated table as server-sent events. Sends a `row` event for each existing row and
/// then a `synced` event. After that, sends `row` for each write and `gone` for each deletion.
///
/// A client that resumes with `Last-Event-ID` gets only the changes that it missed. If the id is
/// too old, it gets a `reset` event and the whole table. An event carries an id only if a client
/// can resume from it.
pub(super) async fn table(
    context: &Arc<Context>,
    table: Table,
    prefix: String,
    call: &Call,
    show: fn(&Row) -> Value,
) -> Result<Response<Body>, Problem> {
    let feed = context.feeds.of(&context.mesh, &context.handle.tasks, context.clock.base_ms, table).await?;
    let (sender, receiver) = tokio::sync::mpsc::channel::<String>(64);
    let (watcher, told) = (Watcher::new(context, call), KnownKeys::default());
    let watch = TableWatch { feed, mesh: context.mesh.clone(), table, prefix, show, watcher, told, sender };
    let last_id = call.last_event_id.clone();
    context.handle.tasks.spawn("table watcher", async move {
        let _ = watch.run(last_id).await;
    });
    Ok(respond(futures::stream::unfold(receiver, |mut receiver| async move {
        receiver.recv().await.map(|text| (text, receiver))
    })))
}

/// The state of one client's table watch.
struct TableWatch {
    feed: Arc<Feed>,
    mesh: Mesh,
    table: Table,
    prefix: String,
    show: fn(&Row) -> Value,
    watcher: Watcher,
    told: KnownKeys,
    sender: tokio::sync::mpsc::Sender<String>,
}

impl TableWatch {
    /// Streams events until the client disconnects, its token becomes invalid or the mesh stops.
    /// The result is always `None`; the `Option` only allows the use of `?`.
    async fn run(mut self, last_id: Option<String>) -> Option<()> {
        let mut joined = self.feed.join(last_id.as_deref())?;
        match joined.since.take() {
            Some(keys) => self.catch_up(keys, &joined.id).await?,
            None => self.whole(last_id.is_some(), &joined.id).await?,
        }
        loop {
            if !self.watcher.may_go_on().await {
                return None;
            }
            match tokio::time::timeout(KEEP_ALIVE, joined.changes.recv()).await {
                Ok(Ok((_, Change::Lagged)) | Err(RecvError::Lagged(_))) => {
                    joined = self.feed.join(None)?;
                    // We cannot tell which changes the client has missed, so send the whole table.
                    // If the client is resuming an earlier stream, send `reset` first. That makes
                    // it discard its rows, some of which may have been deleted since.
                    self.whole(last_id.is_some(), &joined.id).await?;
                }
                Ok(Ok((serial, change))) => {
                    let id = self.feed.id(serial);
                    match change {
                        Change::Row(row) => self.row(&row, Some(&id)).await?,
                        Change::Gone(key) => self.gone(&key, Some(&id)).await?,
                        Change::Lagged => {}
                    }
                }
                Ok(Err(RecvError::Closed)) => return None,
                Err(_) => self.sender.send(": still here\n\n".to_owned()).await.ok()?,
            }
        }
    }

    async fn say(&self, kind: &str, id: Option<&str>, data: Value) -> Option<()> {
        let id = id.map(|id| format!("id: {id}\n")).unwrap_or_default();
        self.sender.send(format!("{id}event: {kind}\ndata: {data}\n\n")).await.ok()
    }

    async fn row(&mut self, row: &Row, id: Option<&str>) -> Option<()> {
        if !row.key.id.starts_with(&self.prefix) {
            return Some(());
        }
        self.told.saw(row);
        self.say(if row.deleted { "gone" } else { "row" }, id, (self.show)(row)).await
    }

    async fn gone(&mut self, key: &Key, id: Option<&str>) -> Option<()> {
        if !key.id.starts_with(&self.prefix) {
            return Some(());
        }
        self.told.gone(key);
        self.say("gone", id, json!({"key": key.id, "id": key.id, "deleted": true})).await
    }

    /// Sends the current state of each changed key, followed by `synced`.
    async fn catch_up(&mut self, keys: BTreeSet<Key>, id: &str) -> Option<()> {
        let count = keys.len();
        for key in keys {
            match self.mesh.get(key.clone()).await.ok()? {
                Some(row) => self.row(&row, None).await?,
                None => self.gone(&key, None).await?,
            }
        }
        self.say("synced", Some(id), json!({"rows": count})).await
    }

    /// Sends every row of the table. Before the rows, sends a `reset` event if `reset` is true, and
    /// a `gone` event for each previously sent row that no longer exists.
    async fn whole(&mut self, reset: bool, id: &str) -> Option<()> {
        if reset {
            self.sender.send(RESET.to_owned()).await.ok()?;
        }
        let rows = self.mesh.rows_with(self.table, &self.prefix, true).await.ok()?;
        for key in self.told.missing(self.table, &rows) {
            self.gone(&key, None).await?;
        }
        for row in &rows {
            self.row(row, None).await?;
        }
        self.say("synced", Some(id), json!({"rows": rows.len()})).await
    }
}
