//! Connects the scheduler to the mesh.
//!
//! Changes to the replicated tables become scheduler events. Scheduler actions become table writes
//! and requests to other nodes.

pub(crate) mod absence;
pub mod capacity;
pub(crate) mod naming;
pub(crate) mod policy;
pub mod sites;

use super::calls::{self, CallError};
use super::journal::{self, Subject};
use super::{Handle, Input};
use crate::host::listening::{self, Held};
use crate::instances::worker::Worker;
use container::{HostPort, Protocol};
use p2p::Mesh;
use p2p::membership::Role;
use p2p::mesh::{Change, Error, Refusal};
use p2p::supervisor::{Spawner, Supervisor};
use p2p::table::{Body, Key, Row, Table, Version, codec};
use scheduler::conflict::{LostVersion, Settlement};
use scheduler::core::{Event, RESERVE_MS_MAX};
use scheduler::workload::{LABEL_INSTANCE, LogPart, LogQuery};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use service::{
    Answer, InstanceRow, LIST_MAX, NodeFacts, NodeId, NodeLiveness, NodePolicy, Release, Reserve, RolloutRow,
    ServiceRow, VolumeHome,
};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use thiserror::Error;
use tokio::sync::{mpsc, oneshot};

/// The protocol between schedulers. A request is an [`Ask`] as JSON, and the response is JSON too,
/// such as an [`Answer`] or log lines.
pub const PROTOCOL: &str = "/shoal/scheduler/1";
/// Capacity of the channels that carry writes to the replicated tables and change notifications
/// from them.
const WRITES_MAX: usize = 1_024;
/// Timeout for asking a node which host ports are in use. It is short because a user is waiting and
/// the result is only a warning.
const HELD_WITHIN: Duration = Duration::from_secs(3);
/// Delay before retrying a write that failed with a disk error.
const WRITE_AGAIN: Duration = Duration::from_secs(2);
/// Interval at which the full member list is re-read, in case a change notification was lost.
const MEMBERS_EVERY: Duration = Duration::from_secs(5);

/// Prefix that marks a log position as a timestamp: `t.` followed by nanoseconds since 1970.
/// Clients use this form to resume logs from nodes whose older version does not return log
/// positions.
pub const BY_TIME: &str = "t.";

/// A request from one node's scheduler to another's.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Ask {
    /// Run an instance.
    Reserve(Box<Reserve>),
    /// Stop an instance.
    Release(Release),
    /// Return an instance's log.
    Logs {
        /// The instance id.
        id: String,
        /// Maximum number of lines, counted from the end.
        tail: usize,
        /// Skip lines before this time, in nanoseconds since 1970.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        since: Option<u64>,
        /// Prefix each line with its timestamp and a space.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        times: bool,
        /// The log position at which to resume, or an empty string in the first request. Older
        /// versions omit this field, and expect a plain list of lines in response instead of a
        /// [`LogPart`].
        #[serde(default, skip_serializing_if = "Option::is_none")]
        after: Option<String>,
    },
    /// A notification that an image was pushed to a registry.
    Pushed {
        /// The repository name, without the registry host.
        repository: String,
    },
    /// Report which of these ports are in use by host processes.
    Held {
        /// Ports on all addresses of the host.
        ports: Vec<(u16, Protocol)>,
        /// Ports on one address. Release 0.2.0 ignores them.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        addressed: Vec<HostPort>,
    },
}

impl Ask {
    /// Returns true if a node with the read-only role may send this request. Only log requests are
    /// allowed. Even the query for used ports is denied, because it reveals which programs a host
    /// runs.
    fn is_for_readers(&self) -> bool {
        matches!(self, Self::Logs { .. })
    }
}

/// Registers the handler for scheduler requests from other nodes.
pub(crate) async fn serve(
    mesh: &Mesh,
    handle: &Handle,
    worker: &Worker,
    pushes: &Arc<crate::images::mirror::Pushes>,
) -> Result<(), Error> {
    let (handle, worker, asked, pushes) = (handle.clone(), worker.clone(), mesh.clone(), Arc::clone(pushes));
    mesh.serve(
        PROTOCOL,
        Arc::new(move |peer, bytes| {
            let (handle, worker, mesh, pushes) = (handle.clone(), worker.clone(), asked.clone(), Arc::clone(&pushes));
            Box::pin(async move {
                let ask: Ask = calls::read(&bytes)?;
                if !ask.is_for_readers() && mesh.role(peer).await? < Role::Member {
                    return Err(Refusal::new(format!("node {peer} may only read")));
                }
                let answer = match ask {
                    Ask::Reserve(reserve) => serde_json::to_vec(&reserve_here(&handle, reserve).await),
                    Ask::Release(release) => serde_json::to_vec(&release_here(&handle, release).await),
                    Ask::Pushed { repository } => {
                        pushes.tell(&repository);
                        serde_json::to_vec(&())
                    }
                    Ask::Held { ports, addressed } => {
                        let ports = ports.into_iter().map(|(port, protocol)| HostPort::any(port, protocol));
                        serde_json::to_vec(&held_here(&worker, ports.chain(addressed).take(LIST_MAX).collect()).await)
                    }
                    Ask::Logs { id, tail, since, times, after } => {
                        let is_older = after.is_none();
                        let after = after.filter(|after| !after.is_empty());
                        let part = worker.logs(&id, LogQuery { tail, since, times, after }).await?;
                        if is_older { serde_json::to_vec(&part.lines) } else { serde_json::to_vec(&part) }
                    }
                };
                Ok(answer?)
            })
        }),
    )
    .await
}

async fn reserve_here(handle: &Handle, reserve: Box<Reserve>) -> Answer {
    let (sender, receiver) = oneshot::channel();
    let _ = handle.inputs.send(Input::Reserve(reserve, sender)).await;
    receiver.await.unwrap_or_else(|_| Answer::Refused("the node is shutting down".to_owned()))
}

async fn release_here(handle: &Handle, release: Release) -> Answer {
    let (sender, receiver) = oneshot::channel();
    let _ = handle.inputs.send(Input::Release(release, sender)).await;
    receiver.await.unwrap_or_else(|_| Answer::Refused("the node is shutting down".to_owned()))
}

/// Asks a node, possibly this one, to run an instance. If the request fails, returns
/// `Answer::Refused` with the error message.
pub(crate) async fn ask_reserve(
    mesh: &Mesh,
    handle: &Handle,
    me: &NodeId,
    to: &NodeId,
    reserve: Box<Reserve>,
) -> Answer {
    if to == me {
        return reserve_here(handle, reserve).await;
    }
    // Cancel the request when the scheduler gives up on it and picks another node. Otherwise an
    // unreachable node could receive the request later and start a duplicate instance.
    let (within, ask) = (Duration::from_millis(RESERVE_MS_MAX), Ask::Reserve(reserve));
    let asked = tokio::time::timeout(within, call(mesh, to, &ask)).await;
    asked.unwrap_or(Err(CallError::Late)).unwrap_or_else(refused)
}

/// Asks a node, or this one, to stop an instance.
pub(crate) async fn ask_release(mesh: &Mesh, handle: &Handle, me: &NodeId, to: &NodeId, release: Release) -> Answer {
    if to == me {
        return release_here(handle, release).await;
    }
    call(mesh, to, &Ask::Release(release)).await.unwrap_or_else(refused)
}

/// Reports a failed request to the scheduler as if the other node had refused it.
fn refused(error: CallError) -> Answer {
    Answer::Refused(error.to_string())
}

/// Fetches an instance's log from its node.
pub(crate) async fn ask_logs(mesh: &Mesh, to: &NodeId, id: &str, log_query: LogQuery) -> Result<LogPart, CallError> {
    /// The response to a log request. Nodes that run an older version return only the lines,
    /// without a position to resume from.
    #[derive(Deserialize)]
    #[serde(untagged)]
    enum Answered {
        Part(LogPart),
        Lines(Vec<String>),
    }
    let LogQuery { tail, since, times, after } = log_query;
    // Older nodes do not support log positions, so the client passes a timestamp in `after` for
    // them. Send that timestamp as `since`.
    let since = after.as_ref().and_then(|after| after.strip_prefix(BY_TIME)?.parse().ok()).or(since);
    let ask = Ask::Logs { id: id.to_owned(), tail, since, times, after: Some(after.unwrap_or_default()) };
    match call(mesh, to, &ask).await? {
        Answered::Part(part) => Ok(part),
        Answered::Lines(lines) => Ok(LogPart { lines, ..LogPart::default() }),
    }
}

/// Notifies a node that an image was pushed to a registry. Errors are ignored, because the node's
/// mirrors also check the registry periodically.
pub(crate) async fn tell_pushed(mesh: &Mesh, to: &NodeId, repository: &str) {
    let _ = call::<()>(mesh, to, &Ask::Pushed { repository: repository.to_owned() }).await;
}

/// Asks a node, possibly this one, which of `ports` are already in use by processes on its host.
/// Returns an empty list if the request fails.
pub(crate) async fn ask_held(mesh: &Mesh, worker: &Worker, to: &NodeId, ports: &[HostPort]) -> Vec<Held> {
    if *to == mesh.id().to_string() {
        return held_here(worker, ports.to_vec()).await;
    }
    let (addressed, ports): (Vec<HostPort>, Vec<HostPort>) = ports.iter().partition(|port| port.address.is_some());
    let ask = Ask::Held { ports: ports.iter().map(|port| (port.port, port.protocol)).collect(), addressed };
    let asked = tokio::time::timeout(HELD_WITHIN, call(mesh, to, &ask)).await;
    asked.ok().and_then(Result::ok).unwrap_or_default()
}

async fn held_here(worker: &Worker, ports: Vec<HostPort>) -> Vec<Held> {
    let engine = worker.port();
    let find = move || {
        let mut held = listening::unavailable(&ports, &[]);
        for container in
            engine.running().unwrap_or_default().iter().filter(|own| !own.labels.contains_key(LABEL_INSTANCE))
        {
            for port in ports.iter().filter(|port| container.published.iter().any(|own| own.overlaps(port))) {
                held.retain(|other| other.port != *port);
                held.push(Held { port: *port, program: format!("container {}", container.name), is_published: true });
            }
        }
        held
    };
    tokio::task::spawn_blocking(find).await.unwrap_or_default()
}

async fn call<T: DeserializeOwned>(mesh: &Mesh, to: &NodeId, ask: &Ask) -> Result<T, CallError> {
    calls::call(mesh, to.parse()?, PROTOCOL, ask).await
}

/// Updates the node name in this node's replicated `NodeFacts` record.
async fn announce_again(mesh: &Mesh, name: &str) {
    // Ignore a failed write, because the node publishes its name again the next time it starts.
    let _ = change_facts(mesh, |facts| name.clone_into(&mut facts.name)).await;
}

/// Serializes read-modify-write updates of this node's replicated `NodeFacts` record, so that
/// concurrent updates do not overwrite each other.
static FACTS: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

/// Applies `change` to the `NodeFacts` record that describes this node to its peers, and waits for
/// the write to be confirmed (see [`Mesh::put`]). Does nothing if the record does not exist yet.
pub(crate) async fn change_facts(mesh: &Mesh, change: impl FnOnce(&mut NodeFacts)) -> Result<(), Error> {
    let key = Key::owned(Table::NODE_FACTS, mesh.id(), "");
    let turn = FACTS.lock().await;
    let row = mesh.get(key.clone()).await?;
    let Some(mut facts) = row.and_then(|row| row.body.parse::<NodeFacts>().ok()) else { return Ok(()) };
    change(&mut facts);
    let written = mesh.begin(key, Some(Body::json(&facts).expect("the value serializes to JSON"))).await?;
    drop(turn);
    written.await.map(drop)
}

/// Publishes this node's description (`NodeFacts`) in the replicated table. The name in `facts` is
/// replaced with the node's current name in the mesh.
pub(crate) async fn announce(mesh: &Mesh, handle: &Handle, me: &NodeId, facts: &NodeFacts) -> Result<(), Error> {
    let owner = me.parse::<p2p::NodeId>().expect("the mesh's own id");
    let (mesh, key) = (mesh.clone(), Key::owned(Table::NODE_FACTS, owner, ""));
    // Keep the facts about standalone containers until they are listed again. Otherwise the other
    // nodes would briefly serve Traefik's labels although Traefik runs here.
    let stored = mesh.get(key.clone()).await?.and_then(|row| row.body.parse::<NodeFacts>().ok()?.proxy);
    let proxy = stored.or_else(|| facts.proxy.clone());
    let facts = NodeFacts { name: mesh.status().await?.name, proxy, ..facts.clone() };
    let body = Body::json(&facts).expect("the value serializes to JSON");
    // Poll the write once to queue it now. If it does not finish at once, wait for it in a
    // background task, so that replication does not delay the caller.
    let mut put = Box::pin(async move { mesh.put(key, body).await });
    match futures::poll!(&mut put) {
        std::task::Poll::Ready(done) => done.map(drop),
        std::task::Poll::Pending => {
            let me = me.clone();
            handle.tasks.spawn("facts", async move {
                if let Err(error) = put.await {
                    journal::fault(
                        "facts",
                        Subject::Node(&me),
                        &format!("this node's facts were not written: {error}"),
                    );
                }
            });
            Ok(())
        }
    }
}

/// The replicated tables that the scheduler reads, in the order in which they are loaded. Volume
/// locations are loaded before instances, because they restrict where an instance may run.
pub const TABLES: [Table; 8] = [
    Table::NODE_FACTS,
    Table::NODE_POLICY,
    Table::VOLUME_HOME,
    Table::SERVICE,
    Table::CONFLICT,
    Table::ROLLOUT,
    Table::INSTANCE,
    Table::NODE_REPORT,
];

/// Forwards changes of the replicated tables and of the mesh membership to the scheduler for as
/// long as the node runs. Sends the full state first, and again whenever change notifications were
/// missed.
pub(crate) async fn follow(mesh: Mesh, handle: Handle) {
    let (sender, mut changes) = mpsc::channel::<(Table, Change)>(WRITES_MAX);
    let Ok(mut members) = mesh.watch_members().await else { return };
    let mut known = BTreeMap::new();
    let (mut told, mut watchers) = (KnownKeys::default(), Supervisor::default());
    read_members(&mesh, &handle, &mut known).await;
    for table in TABLES {
        let Ok(receiver) = mesh.watch(table).await else { return };
        if !read_table(&mesh, &handle, &mut told, table).await {
            return;
        }
        watchers.spawn(&table.to_string(), pass_on(mesh.clone(), table, receiver, sender.clone()));
    }
    handle.event(Event::TablesRead).await;
    let mut every = tokio::time::interval(MEMBERS_EVERY);
    let mut is_first = true;
    loop {
        tokio::select! {
            change = members.recv() => match change {
                Some(change) => {
                    let node = change.id.to_string();
                    if !known.contains_key(&node) {
                        // This member is new to us, and the change notification does not include
                        // its role. Re-read the member list first, so that the scheduler never
                        // treats a read-only node as one that can run containers.
                        read_members(&mesh, &handle, &mut known).await;
                    }
                    let word = serde_json::to_value(change.liveness).ok();
                    let word = word.as_ref().and_then(|value| value.as_str()).unwrap_or("changed").to_owned();
                    journal::note("member", Subject::Node(&node), &word);
                    if known.insert(node.clone(), change.epoch).is_some_and(|before| before < change.epoch) {
                        handle.event(Event::Restarted(node.clone())).await;
                    }
                    handle.event(Event::Member { node, liveness: liveness(change.liveness) }).await;
                }
                // The stream of membership changes was closed because we read it too slowly.
                // Subscribe again, and re-read the member list to catch up on the missed changes.
                None => match mesh.watch_members().await {
                    Ok(again) => {
                        members = again;
                        read_members(&mesh, &handle, &mut known).await;
                    }
                    Err(_) => return,
                },
            },
            change = changes.recv() => match change {
                Some((table, Change::Row(row))) => {
                    told.saw(&row);
                    deliver(&mesh, &handle, table, row).await;
                }
                Some((table, Change::Gone(key))) => {
                    told.gone(&key);
                    forget(&mesh, &handle, table, &key).await;
                }
                Some((table, Change::Lagged)) => {
                    let _ = read_table(&mesh, &handle, &mut told, table).await;
                }
                None => return,
            },
            // Stop if any table watcher exits, because the scheduler would otherwise keep running
            // on stale data.
            _ = watchers.exited() => return,
            _ = every.tick() => {
                read_members(&mesh, &handle, &mut known).await;
                // Skip the check for duplicate node names on the first tick. Right after startup
                // all members are assumed alive, so a dead member with the same name would cause a
                // needless rename.
                if !std::mem::take(&mut is_first) {
                    naming::keep_apart(&mesh).await;
                }
                if is_expelled(&mesh).await {
                    handle.event(Event::Retire).await;
                }
            }
        }
    }
}

/// Forwards a table's changes to `changes` until the mesh stops. If the subscription is dropped,
/// subscribes again and sends [`Change::Lagged`], so that the receiver re-reads the whole table.
async fn pass_on(
    mesh: Mesh,
    table: Table,
    mut receiver: mpsc::Receiver<Change>,
    changes: mpsc::Sender<(Table, Change)>,
) {
    loop {
        while let Some(change) = receiver.recv().await {
            if changes.send((table, change)).await.is_err() {
                return;
            }
        }
        let Ok(again) = mesh.watch(table).await else { return };
        receiver = again;
        if changes.send((table, Change::Lagged)).await.is_err() {
            return;
        }
    }
}

/// Returns true if this node has learned that it is no longer a member.
async fn is_expelled(mesh: &Mesh) -> bool {
    mesh.status().await.is_ok_and(|status| status.expelled.is_some())
}

async fn read_members(mesh: &Mesh, handle: &Handle, known: &mut BTreeMap<NodeId, u64>) {
    let Ok(members) = mesh.members().await else { return };
    let mut present = BTreeMap::new();
    let readers = members.iter().filter(|member| member.role == Role::Reader).map(|member| member.id.to_string());
    handle.event(Event::Readers(readers.collect())).await;
    for member in members {
        let node = member.id.to_string();
        present.insert(node.clone(), member.epoch);
        if known.get(&node).is_some_and(|before| *before < member.epoch) {
            handle.event(Event::Restarted(node.clone())).await;
        }
        handle.event(Event::Member { node: node.clone(), liveness: liveness(member.liveness) }).await;
        handle.event(Event::MemberName { node, name: member.name }).await;
    }
    for node in known.keys().filter(|node| !present.contains_key(*node)) {
        handle.event(Event::MemberGone(node.clone())).await;
    }
    *known = present;
}

/// The keys of all rows of the replicated tables that a subscriber has seen. If it misses change
/// notifications, comparing these keys with the current table reveals which rows were deleted.
#[derive(Debug, Default)]
pub(crate) struct KnownKeys(BTreeSet<Key>);

impl KnownKeys {
    /// Records that the subscriber received `row`. Adds its key, or removes the key if the row
    /// marks a deletion.
    pub(crate) fn saw(&mut self, row: &Row) {
        if row.deleted {
            self.0.remove(&row.key);
        } else {
            self.0.insert(row.key.clone());
        }
    }

    /// Records that a row was removed.
    pub(crate) fn gone(&mut self, key: &Key) {
        self.0.remove(key);
    }

    /// Replaces the known keys of `table` with those of `rows`, and returns the keys that have
    /// vanished.
    pub(crate) fn missing(&mut self, table: Table, rows: &[Row]) -> Vec<Key> {
        let present: BTreeSet<&Key> = rows.iter().filter(|row| !row.deleted).map(|row| &row.key).collect();
        let missing: Vec<Key> =
            self.0.iter().filter(|key| key.table == table && !present.contains(key)).cloned().collect();
        for key in &missing {
            self.0.remove(key);
        }
        self.0.extend(present.into_iter().cloned());
        missing
    }
}

async fn read_table(mesh: &Mesh, handle: &Handle, told: &mut KnownKeys, table: Table) -> bool {
    let Ok(rows) = mesh.rows_with(table, "", true).await else { return false };
    for key in told.missing(table, &rows) {
        forget(mesh, handle, table, &key).await;
    }
    for row in rows {
        deliver(mesh, handle, table, row).await;
    }
    true
}

/// Tells the scheduler that a table row was deleted. A node's policy (availability and labels)
/// spans two rows, so for that table both rows are re-read and the combined policy is sent.
async fn forget(mesh: &Mesh, handle: &Handle, table: Table, key: &Key) {
    let event = match table {
        Table::NODE_POLICY => {
            let (node, said) = policy::read(mesh, &key.id).await;
            Some(Event::Policy(node, said))
        }
        _ => gone(table, key),
    };
    if let Some(event) = event {
        handle.event(event).await;
    }
}

async fn deliver(mesh: &Mesh, handle: &Handle, table: Table, row: Row) {
    if row.deleted || table == Table::NODE_POLICY {
        // A node's availability and labels are stored in two separate rows. When either one
        // changes, `forget` re-reads both and sends the combined result to the scheduler.
        return forget(mesh, handle, table, &row.key).await;
    }
    match event(table, &row) {
        Ok(Some(event)) => handle.event(event).await,
        Ok(None) => {}
        Err(reason) => {
            if table == Table::SERVICE {
                handle.event(Event::ServiceUnclear(row.key.id.clone())).await;
            }
            let _ = mesh.quarantine(row.key, reason.to_string()).await;
        }
    }
}

/// An error from converting a row of a replicated table into a scheduler event.
#[derive(Debug, Error)]
pub enum EventError {
    /// The body does not parse as the table's row type.
    #[error(transparent)]
    Body(#[from] serde_json::Error),
    /// A write conflict record contains an overwritten row that cannot be decoded.
    #[error(transparent)]
    Lost(#[from] codec::RowError),
    /// The service name in the body does not match the row's key.
    #[error("the row of {key} names {name}")]
    Service { key: String, name: String },
    /// The volume name or replica index in the row's body does not match the row's key.
    #[error("the row of {key} names {volume}, slot {slot}")]
    Home { key: String, volume: String, slot: u32 },
    /// The node or instance id in the body does not match the row's key.
    #[error("the row of {key} names another node or instance")]
    Instance { key: String },
}

/// Converts a row of a replicated table into a scheduler event, or returns `None` if the row needs
/// no event. The ids in the row's body must match its key, so that a node cannot publish data on
/// behalf of another node.
///
/// # Errors
/// [`EventError`] if the row is invalid and should be quarantined.
pub fn event(table: Table, row: &Row) -> Result<Option<Event>, EventError> {
    let owner = || row.key.owner().map(|id| id.to_string()).unwrap_or_default();
    Ok(Some(match table {
        Table::NODE_FACTS => Event::Facts(owner(), row.body.parse::<NodeFacts>()?),
        Table::NODE_REPORT => Event::Report(owner(), Some(row.body.parse()?)),
        Table::NODE_POLICY => match policy::subject(&row.key.id) {
            (node, false) => Event::Policy(node.to_owned(), Some(row.body.parse::<NodePolicy>()?)),
            // This row holds only a node's labels. Return no event, because the scheduler's event
            // for a node's settings must also include its availability, which is stored in a
            // separate row.
            (_, true) => return Ok(None),
        },
        Table::SERVICE => {
            let service: ServiceRow = row.body.parse()?;
            if service.spec.name != row.key.id {
                return Err(EventError::Service { key: row.key.id.clone(), name: service.spec.name });
            }
            Event::Service(Box::new(service))
        }
        Table::VOLUME_HOME => {
            let home: VolumeHome = row.body.parse()?;
            if VolumeHome::key(&home.volume, home.slot) != row.key.id {
                return Err(EventError::Home { key: row.key.id.clone(), volume: home.volume, slot: home.slot });
            }
            Event::Home(Box::new(home))
        }
        Table::CONFLICT => match lost_version(row)? {
            Some(version) => Event::Conflict(Box::new(version)),
            None => return Ok(None),
        },
        Table::ROLLOUT => Event::Rollout(row.key.id.clone(), row.body.parse::<RolloutRow>()?),
        Table::INSTANCE => {
            let instance: InstanceRow = row.body.parse()?;
            if instance.node != owner() || instance.id != row.key.rest() {
                return Err(EventError::Instance { key: row.key.id.clone() });
            }
            Event::Instance(Box::new(instance))
        }
        _ => return Ok(None),
    }))
}

/// Decodes the overwritten version of a service from a write conflict record. Returns `None` if the
/// conflict is not about a service.
fn lost_version(row: &Row) -> Result<Option<LostVersion>, EventError> {
    let lost = codec::decode(&row.body.0)?;
    let (Table::SERVICE, Version::Shared { time_ms, writer, .. }) = (lost.key.table, &lost.version) else {
        return Ok(None);
    };
    let service = if lost.deleted { None } else { lost.body.parse().ok().map(Box::new) };
    Ok(Some(LostVersion {
        id: row.key.id.clone(),
        service: lost.key.id,
        row: service,
        writer: writer.to_string(),
        at_ms: *time_ms,
    }))
}

/// Returns the scheduler event for a deleted row, if there is one.
#[must_use]
pub fn gone(table: Table, key: &Key) -> Option<Event> {
    match table {
        Table::NODE_POLICY => {
            let (node, labels) = policy::subject(&key.id);
            (!labels).then(|| Event::Policy(node.to_owned(), None))
        }
        Table::NODE_REPORT => Some(Event::Report(key.owner()?.to_string(), None)),
        Table::SERVICE => Some(Event::ServiceGone(key.id.clone())),
        Table::CONFLICT => Some(Event::ConflictGone(key.id.clone())),
        Table::ROLLOUT => Some(Event::RolloutGone(key.id.clone())),
        Table::VOLUME_HOME => Some(Event::HomeGone(key.id.clone())),
        Table::INSTANCE => Some(Event::InstanceGone { node: key.owner()?.to_string(), id: key.rest().to_owned() }),
        _ => None,
    }
}

/// Converts the membership's liveness into the scheduler's type.
#[must_use]
pub fn liveness(liveness: p2p::membership::Liveness) -> NodeLiveness {
    match liveness {
        p2p::membership::Liveness::Alive => NodeLiveness::Alive,
        p2p::membership::Liveness::Suspect => NodeLiveness::Suspect,
        p2p::membership::Liveness::Down => NodeLiveness::Down,
        p2p::membership::Liveness::Left => NodeLiveness::Left,
    }
}

/// Stores the scheduler's resolution of two concurrent updates to a service. `stands` is the
/// version of the service on which the resolution is based. Nothing is written if the service has
/// changed since.
pub(crate) async fn settle(mesh: &Mesh, stands: &ServiceRow, settlement: Settlement) {
    let key = Key::global(Table::SERVICE, &stands.spec.name);
    let body = Body::json(&settlement.row).expect("the value serializes to JSON");
    let (known, at) = (stands.clone(), key.clone());
    let check = move |get: &dyn Fn(&Key) -> Option<Row>| {
        get(&at).and_then(|row| row.body.parse::<ServiceRow>().ok()).is_some_and(|row| row == known)
    };
    // Ignore errors. Either another node has already resolved the conflict, or the scheduler will
    // try again.
    let _ = mesh.settle(key, body, settlement.lost, check).await;
}

/// A queue that applies the scheduler's writes to the replicated tables in order, without waiting
/// for each write to reach other nodes.
#[derive(Debug, Clone)]
pub(crate) struct Writer {
    writes: mpsc::Sender<Write>,
}

/// An entry in the write queue.
#[derive(Debug)]
enum Write {
    Put(Key, Body),
    /// A marker that writes nothing. Its sender is signalled once all earlier writes in the queue
    /// have reached this node's copy of the table.
    Mark(oneshot::Sender<()>),
    Delete(Key),
    /// A change to a service made by the scheduler, with the service's id and its new generation
    /// (update counter). It is written only if the stored service still has the preceding
    /// generation, so it never overwrites an operator's concurrent update.
    Service(Key, Body, String, u64),
}

/// Returns true if `row` holds the service `id` at generation `generation - 1`.
fn precedes(row: Option<Row>, id: &str, generation: u64) -> bool {
    let known = row.and_then(|row| row.body.parse::<ServiceRow>().ok());
    known.is_some_and(|known| known.id == id && known.generation + 1 == generation)
}

/// Tracks writes that failed with a disk error. The scheduler assumes that they succeeded, so they
/// must be retried.
#[derive(Debug, Default)]
struct Refused {
    /// For each key, the sequence number of the most recent write that has not finished yet.
    latest: BTreeMap<Key, u64>,
    waiting: BTreeMap<Key, Write>,
    serial: u64,
}

impl Refused {
    /// Registers a new write, which supersedes any pending retry of its key. Returns its serial
    /// number.
    fn begins(&mut self, key: &Key) -> u64 {
        self.serial += 1;
        self.waiting.remove(key);
        self.latest.insert(key.clone(), self.serial);
        self.serial
    }

    /// Records that a write has finished. If it failed, `again` holds the write to retry. The retry
    /// is dropped if a newer write to the same key has started.
    fn ended(&mut self, key: Key, serial: u64, again: Option<Write>) {
        if self.latest.get(&key) != Some(&serial) {
            return;
        }
        self.latest.remove(&key);
        if let Some(write) = again {
            self.waiting.insert(key, write);
        }
    }
}

/// Submits one table write before returning, so that writes stay in order. A background task then
/// waits for the result.
async fn do_write(
    mesh: &Mesh,
    spawner: &Spawner,
    refused: &mut Refused,
    ends: &mpsc::Sender<(Key, u64, Option<Write>)>,
    write: Write,
) {
    let (mesh, ends) = (mesh.clone(), ends.clone());
    let keep = match &write {
        Write::Put(key, body) => Some((key.clone(), Write::Put(key.clone(), body.clone()))),
        Write::Delete(key) => Some((key.clone(), Write::Delete(key.clone()))),
        Write::Mark(_) | Write::Service(..) => None,
    };
    let keep = keep.map(|(key, again)| (refused.begins(&key), key, again));
    let (key, body) = match write {
        Write::Put(key, body) => (key, Some(body)),
        Write::Delete(key) => (key, None),
        Write::Mark(done) => {
            let _ = done.send(());
            return;
        }
        Write::Service(key, body, id, generation) => {
            let service = key.clone();
            let check = move |get: &dyn Fn(&Key) -> Option<Row>| precedes(get(&service), &id, generation);
            // Ignore the result. If an operator changed the service first, this write is skipped
            // and the scheduler receives the operator's version from the table.
            spawner.spawn("service write", async move { drop(mesh.yield_if(key, body, check).await) });
            return;
        }
    };
    let Ok(outcome) = mesh.begin(key, body).await else { return };
    spawner.spawn("row write", async move {
        let done = outcome.await;
        if let Some((serial, key, again)) = keep {
            let again = matches!(done, Err(Error::Disk { .. })).then_some(again);
            let _ = ends.send((key, serial, again)).await;
        }
    });
}

impl Writer {
    pub(crate) fn start(mesh: Mesh, tasks: &mut Supervisor) -> Self {
        let (writes, mut receiver) = mpsc::channel::<Write>(WRITES_MAX);
        let (ends, mut ended) = mpsc::channel::<(Key, u64, Option<Write>)>(WRITES_MAX);
        let spawner = tasks.spawner();
        tasks.spawn("row writer", async move {
            let mut refused = Refused::default();
            loop {
                let write = tokio::select! {
                    write = receiver.recv() => match write {
                        Some(write) => write,
                        None => return,
                    },
                    Some((key, serial, again)) = ended.recv() => {
                        refused.ended(key, serial, again);
                        continue;
                    }
                    () = tokio::time::sleep(WRITE_AGAIN), if !refused.waiting.is_empty() => {
                        for (_, write) in std::mem::take(&mut refused.waiting) {
                            do_write(&mesh, &spawner, &mut refused, &ends, write).await;
                        }
                        continue;
                    }
                };
                do_write(&mesh, &spawner, &mut refused, &ends, write).await;
            }
        });
        Self { writes }
    }

    async fn put(&self, key: Key, body: &impl Serialize) {
        let body = Body::json(body).expect("the value serializes to JSON");
        let _ = self.writes.send(Write::Put(key, body)).await;
    }

    /// Waits until all queued writes are in the local table.
    pub(crate) async fn settled(&self) {
        let (done, mark) = oneshot::channel();
        let _ = self.writes.send(Write::Mark(done)).await;
        let _ = mark.await;
    }

    pub(crate) async fn put_instance(&self, row: &InstanceRow) {
        let owner = row.node.parse().expect("the row is this node's own");
        self.put(Key::owned(Table::INSTANCE, owner, &row.id), row).await;
    }

    pub(crate) async fn drop_instance(&self, me: &NodeId, id: &str) {
        let owner = me.parse().expect("the mesh's own id");
        let _ = self.writes.send(Write::Delete(Key::owned(Table::INSTANCE, owner, id))).await;
    }

    pub(crate) async fn put_rollout(&self, name: &str, row: &RolloutRow) {
        self.put(Key::global(Table::ROLLOUT, name), row).await;
    }

    pub(crate) async fn put_service(&self, row: &ServiceRow) {
        let body = Body::json(row).expect("the value serializes to JSON");
        let key = Key::global(Table::SERVICE, &row.spec.name);
        let _ = self.writes.send(Write::Service(key, body, row.id.clone(), row.generation)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(table: Table, id: &str, deleted: bool) -> Row {
        let writer = p2p::NodeId(1);
        let version = Version::Shared { generation: 1, time_ms: 1, writer, id: 1, ancestors: vec![] };
        Row { key: Key::global(table, id), version, deleted, body: Body(vec![]) }
    }

    #[test]
    fn readers_cannot_query_host_ports() {
        let logs = Ask::Logs { id: String::new(), tail: 1, since: None, times: false, after: None };
        assert!(logs.is_for_readers());
        assert!(!Ask::Held { ports: vec![(22, Protocol::Tcp)], addressed: Vec::new() }.is_for_readers());
    }

    #[test]
    fn automatic_rollback_overwrites_only_the_preceding_generation() {
        let service = |generation: u64| {
            let spec = service::ServiceSpec::new("web", "a");
            let body = serde_json::json!({
                "v": 1, "id": "sid", "generation": generation, "spec": spec, "created_ms": 0, "updated_ms": 0
            });
            Some(Row { body: Body::json(&body).unwrap(), ..row(Table::SERVICE, "web", false) })
        };
        assert!(precedes(service(4), "sid", 5));
        assert!(!precedes(service(5), "sid", 5), "an operator was faster");
        assert!(!precedes(service(4), "other", 5), "removed and made again");
        assert!(!precedes(None, "sid", 5), "removed");
    }

    #[test]
    fn failed_write_is_retried_unless_superseded() {
        let (key, body) = (Key::global(Table::ROLLOUT, "web"), || Body(vec![1]));
        let mut refused = Refused::default();
        let first = refused.begins(&key);
        let second = refused.begins(&key);
        refused.ended(key.clone(), first, Some(Write::Put(key.clone(), body())));
        assert!(refused.waiting.is_empty(), "a newer one is under way");
        refused.ended(key.clone(), second, Some(Write::Put(key.clone(), body())));
        assert_eq!(refused.waiting.len(), 1);
        let third = refused.begins(&key);
        assert!(refused.waiting.is_empty(), "it is older than what is being written");
        refused.ended(key, third, None);
        assert!(refused.waiting.is_empty() && refused.latest.is_empty());
    }

    #[test]
    fn a_watcher_that_fell_behind_learns_what_was_deleted_meanwhile() {
        let mut told = KnownKeys::default();
        let services = [row(Table::SERVICE, "a", false), row(Table::SERVICE, "b", false)];
        assert!(told.missing(Table::SERVICE, &services).is_empty());
        told.saw(&row(Table::SERVICE, "c", false));
        told.saw(&row(Table::ROLLOUT, "a", false));
        told.saw(&row(Table::SERVICE, "b", true));
        // Simulate missed notifications: services `a` and `c` are deleted and `d` is created
        // without the subscriber seeing it.
        let now = [row(Table::SERVICE, "d", false), row(Table::SERVICE, "a", true)];
        let missing: Vec<String> = told.missing(Table::SERVICE, &now).into_iter().map(|key| key.id).collect();
        assert_eq!(missing, ["a", "c"]);
        assert!(told.missing(Table::SERVICE, &now).is_empty(), "deletions are reported once");
        assert_eq!(told.missing(Table::ROLLOUT, &[]).len(), 1, "tables are tracked separately");
    }
}
