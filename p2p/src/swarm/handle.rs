//! [`Mesh`], the handle through which the rest of a node uses the mesh.
//!
//! Requests go over a bounded channel to the task that owns all state. Dropping a method's future
//! is safe, but the request may still be carried out.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serve::limiter::Party;
use tokio::sync::{mpsc, oneshot, watch};

use super::Task;
use super::commands::{Command, Reply};
use super::watch::KeyFilter;
use crate::id::{ClusterId, NodeId};
use crate::membership::{Member, Role};
use crate::mesh::{
    Actor, Change, Conflict, Error, Handler, MemberChange, Resolve, Serve, Status, StoreStatus, TokenOptions, Written,
};
use crate::supervisor::Exit;
use crate::table::{Body, Key, Row, Table};

/// The condition of a write. Its argument reads the current rows.
type Check = Box<dyn FnOnce(&dyn Fn(&Key) -> Option<Row>) -> bool + Send>;

/// A cloneable handle to this node's mesh task. The task exits on [`Mesh::stop`] or when the last
/// handle is dropped.
///
/// After that, every request fails with [`Error::Stopped`].
#[derive(Debug, Clone)]
pub struct Mesh {
    pub(crate) commands: mpsc::Sender<Command>,
    pub(crate) id: NodeId,
    pub(crate) cluster: ClusterId,
    pub(crate) joined: bool,
    /// The mesh's exit result; `None` while it is running.
    pub(crate) ended: watch::Receiver<Option<Result<(), Exit>>>,
    pub(crate) own_rows: std::sync::Arc<tokio::sync::Mutex<()>>,
}

impl Mesh {
    /// Returns this node's id.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.id
    }

    /// Serializes the tasks that read and then replace a row which only this node writes.
    pub async fn lock_own_rows(&self) -> tokio::sync::MutexGuard<'_, ()> {
        self.own_rows.lock().await
    }

    /// Returns the cluster id.
    #[must_use]
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Returns `true` if this node joined the cluster during this start, as opposed to resuming.
    #[must_use]
    pub fn joined(&self) -> bool {
        self.joined
    }

    /// Returns `true` if the mesh task has exited. Requests then fail with [`Error::Stopped`].
    #[must_use]
    pub fn has_stopped(&self) -> bool {
        self.commands.is_closed()
    }

    /// Waits until the mesh has stopped.
    ///
    /// # Errors
    /// If the mesh stopped unexpectedly, returns the task exit that caused it.
    pub async fn stopped(&self) -> Result<(), Exit> {
        let mut ended = self.ended.clone();
        // `wait_for` fails if the sender was dropped. That happens only when the tokio runtime
        // shuts down, so treat it as a normal stop.
        ended.wait_for(Option::is_some).await.map_or(Ok(()), |ended| ended.clone().unwrap_or(Ok(())))
    }

    /// Writes or replaces a row of the replicated table. In tables where each row is owned by one
    /// node, a node may write only its own rows.
    ///
    /// Returns once the row is stored on the local disk and by two peers. If the peers do not
    /// confirm in time, the result is `Durability::Local`.
    ///
    /// # Errors
    /// Returns [`Error::Refused`] if another node owns the key, or the key or body is too large.
    /// Returns [`Error::Disk`] if the local disk fails and no peer stores the row.
    pub async fn put(&self, key: Key, body: impl Into<Body>) -> Result<Written, Error> {
        self.begin(key, Some(body.into())).await?.await
    }

    /// Queues a write (a deletion if `body` is `None`) and returns a future for its result. Unlike
    /// [`Mesh::put`], this lets a caller order several writes without waiting for each to complete.
    ///
    /// # Errors
    /// Returns [`Error::Stopped`] if the mesh has stopped. The returned future reports other
    /// errors.
    pub async fn begin(
        &self,
        key: Key,
        body: Option<Body>,
    ) -> Result<impl Future<Output = Result<Written, Error>> + Send + use<>, Error> {
        let (answer, wait) = oneshot::channel();
        self.enqueue(move |task| task.put(key, body, None, answer)).await?;
        Ok(async move { wait.await.map_err(|_| Error::Stopped)? })
    }

    /// Like [`Mesh::begin`], but fails with [`Error::Changed`] unless `check` returns `true`.
    ///
    /// The check and the write are atomic on this node. `check` can look up rows and must be fast.
    /// If `actor` is set, an audit row is written too. For a new body, `date_ms` replaces the
    /// present time in the decision between concurrent writes.
    pub async fn begin_if(
        &self,
        key: Key,
        body: Option<Body>,
        actor: Option<Actor>,
        date_ms: Option<u64>,
        check: Check,
    ) -> Result<impl Future<Output = Result<Written, Error>> + Send + use<>, Error> {
        let (answer, wait) = oneshot::channel();
        self.enqueue(move |task| {
            if check(&|key| task.node.get(key)) {
                task.put_dated(key, body, actor.as_ref(), date_ms, answer);
            } else {
                drop(answer.send(Err(Error::Changed { key: key.to_string() })));
            }
        })
        .await?;
        Ok(async move { wait.await.map_err(|_| Error::Stopped)? })
    }

    /// Writes an audit row for an action that changes no other row.
    pub async fn audit(&self, actor: Actor, what: String) -> Result<(), Error> {
        self.query(move |task| task.audit(&actor, &what)).await
    }

    /// Like [`Self::audit`], with the ids of the `projects` whose objects the action touches.
    pub async fn audit_for(&self, actor: Actor, what: String, projects: Vec<String>) -> Result<(), Error> {
        self.query(move |task| task.audit_for(&actor, &what, &projects)).await
    }

    /// Sets the function that finds the project's id for the audit entry of a written row. It runs
    /// in the mesh task, and so must be quick.
    pub async fn attribute_writes(
        &self,
        project_of: impl Fn(&Key, Option<&Body>) -> Option<String> + Send + Sync + 'static,
    ) -> Result<(), Error> {
        self.query(move |task| task.project_of = Box::new(project_of)).await
    }

    /// Resolves a conflict between concurrent writes to `key` by writing `body`, provided that
    /// `check` returns `true`.
    ///
    /// To build on the write that won the conflict, pass `None` for `lost`. To build on the write
    /// that lost, pass the id of the conflict. The previous winner is then saved in the `conflict`
    /// table.
    ///
    /// The result is deterministic, so several nodes can apply the same resolution without causing
    /// a new conflict.
    ///
    /// # Errors
    /// Fails like [`Mesh::begin_if`]. Also returns [`Error::Refused`] if the conflict no longer
    /// exists or is already resolved.
    pub async fn settle(
        &self,
        key: Key,
        body: impl Into<Body>,
        lost: Option<String>,
        check: impl FnOnce(&dyn Fn(&Key) -> Option<Row>) -> bool + Send + 'static,
    ) -> Result<Written, Error> {
        let body = body.into();
        self.request(move |task, answer: Reply<Written>| {
            if check(&|key| task.node.get(key)) {
                task.settle(&key, body, lost.as_deref(), answer);
            } else {
                drop(answer.send(Err(Error::Changed { key: key.to_string() })));
            }
        })
        .await?
    }

    /// Deletes a row by replacing it with a tombstone. Returns [`Error::Refused`] if the row does
    /// not exist.
    ///
    /// # Errors
    /// Returns the errors of [`Mesh::put`].
    pub async fn delete(&self, key: Key, actor: Option<Actor>) -> Result<Written, Error> {
        self.request(move |task, answer| task.put(key, None, actor.as_ref(), answer)).await?
    }

    /// Returns the row for `key`, unless it is missing or deleted.
    pub async fn get(&self, key: Key) -> Result<Option<Row>, Error> {
        self.query(move |task| task.node.get(&key)).await
    }

    /// Returns `true` if `node` has left the mesh or was evicted.
    pub async fn is_revoked(&self, node: NodeId) -> Result<bool, Error> {
        Ok(self.get(Key::global(Table::REVOKED, node.to_string())).await?.is_some())
    }

    /// Returns `true` if the row for `key` was deleted, for as long as its tombstone is kept.
    pub async fn was_deleted(&self, key: Key) -> Result<bool, Error> {
        self.query(move |task| task.node.replica().rows().get(&key).is_some_and(|row| row.deleted)).await
    }

    /// Returns the number of a table's tombstones whose id `is_counted`.
    pub async fn count_deleted(
        &self,
        table: Table,
        is_counted: impl Fn(&str) -> bool + Send + 'static,
    ) -> Result<usize, Error> {
        self.query(move |task| {
            task.node.replica().rows().table(table).filter(|(_, head)| head.deleted && is_counted(head.id)).count()
        })
        .await
    }

    /// Returns a table's rows in key order. Omits deleted rows and rows owned by nodes that are
    /// down.
    pub async fn rows(&self, table: Table) -> Result<Vec<Row>, Error> {
        self.rows_with(table, "", false).await
    }

    /// Returns a table's live rows whose id starts with `prefix`, in key order. Rows owned by nodes
    /// that are down are included only with `include_down`.
    pub async fn rows_with(&self, table: Table, prefix: &str, include_down: bool) -> Result<Vec<Row>, Error> {
        let prefix = prefix.to_owned();
        self.query(move |task| task.node.rows(table, &prefix, include_down)).await
    }

    /// Subscribes to changes of a table. Up to `WATCH_LAG_MAX` changes are buffered.
    pub async fn watch(&self, table: Table) -> Result<mpsc::Receiver<Change>, Error> {
        self.query(move |task| task.watchers.watch(table)).await
    }

    /// Returns a signal that is set whenever a row changes whose key `is_wanted`.
    pub async fn signal(&self, table: Table, is_wanted: KeyFilter) -> Result<watch::Receiver<()>, Error> {
        self.query(move |task| task.watchers.signal(table, is_wanted)).await
    }

    /// Subscribes to liveness changes of members.
    pub async fn watch_members(&self) -> Result<mpsc::Receiver<MemberChange>, Error> {
        self.query(|task| task.watchers.watch_members()).await
    }

    /// Returns all members, including this node, sorted by id.
    pub async fn members(&self) -> Result<Vec<Member>, Error> {
        self.query(|task| task.node.members()).await
    }

    /// Returns one of [`Self::members`].
    ///
    /// # Errors
    /// [`Error::Stopped`] if the mesh has stopped.
    pub async fn member(&self, node: NodeId) -> Result<Option<Member>, Error> {
        self.query(move |task| task.node.member(node)).await
    }

    /// Returns the peers whose heartbeats this node observes.
    ///
    /// # Errors
    /// [`Error::Stopped`] if the mesh has stopped.
    pub async fn subjects(&self) -> Result<Vec<NodeId>, Error> {
        self.query(|task| task.node.view().subjects().collect()).await
    }

    /// Returns the remote address of the current direct connection to each member. Members without
    /// a direct connection are left out. The address may differ from those that the member
    /// announces.
    pub async fn remotes(&self) -> Result<BTreeMap<NodeId, IpAddr>, Error> {
        self.query(|task| task.remotes()).await
    }

    /// Returns a node's role. Falls back to the least trusted role if the node's certificate has
    /// not arrived yet.
    pub async fn role(&self, node: NodeId) -> Result<Role, Error> {
        self.query(move |task| task.node.role(node)).await
    }

    /// Returns `true` if the node's certificate has arrived and says that it is a worker.
    pub async fn is_worker(&self, node: NodeId) -> Result<bool, Error> {
        self.query(move |task| task.node.is_worker(node)).await
    }

    /// Sends `bytes` to `peer`, connecting if needed, and returns the response. Times out after ten
    /// seconds.
    ///
    /// The request is resent if the connection breaks before the response, so a handler may see it
    /// twice. Dropping the future cancels the call.
    ///
    /// # Errors
    /// [`Error::Call`] when the peer is unknown, unreachable, does not serve the protocol or is too
    /// slow; [`Error::Declined`] when its handler refuses.
    pub async fn call(&self, peer: NodeId, protocol: &str, bytes: Vec<u8>) -> Result<Vec<u8>, Error> {
        self.call_for(Party::Operators, peer, Role::Member, protocol, bytes).await
    }

    /// Like [`Mesh::call`], but the call uses the share of `party` among the peer's handlers.
    /// Nothing is sent unless the peer has at least the role `callee`.
    ///
    /// # Errors
    /// Also [`Error::Declined`] if that share stays in use for five seconds.
    pub async fn call_for(
        &self,
        party: Party,
        peer: NodeId,
        callee: Role,
        protocol: &str,
        bytes: Vec<u8>,
    ) -> Result<Vec<u8>, Error> {
        let protocol = protocol.to_owned();
        self.request(move |task, answer| task.call(party, peer, callee, protocol, bytes, answer)).await?
    }

    /// Registers `handler` for calls on `protocol`, which is any short name. A bounded number of
    /// calls run concurrently, on the caller's runtime.
    ///
    /// # Errors
    /// [`Error::Start`] when the protocol is served already.
    pub async fn serve(&self, protocol: &str, handler: Handler) -> Result<(), Error> {
        let protocol = protocol.to_owned();
        let handler = super::calls::on_this_runtime(handler);
        self.query(move |task| task.serve(protocol, Serve::Calls(handler), Role::Member)).await?
    }

    /// Like [`Mesh::serve`], but also for workers, which no other protocol answers. The handler
    /// must give a worker only what its work needs.
    ///
    /// # Errors
    /// Fails if the protocol is served already.
    pub async fn serve_workers_too(&self, protocol: &str, handler: Handler) -> Result<(), Error> {
        let protocol = protocol.to_owned();
        let handler = super::calls::on_this_runtime(handler);
        self.query(move |task| task.serve(protocol, Serve::Calls(handler), Role::Worker)).await?
    }

    /// Stores or removes the copies of rows that a member has handed to this worker.
    ///
    /// # Errors
    /// [`Error::Stopped`].
    pub async fn store_copies(&self, copies: Vec<(Key, Option<Body>)>) -> Result<(), Error> {
        self.query(|task| copies.into_iter().for_each(|(key, body)| task.node.store_copy(task.clock.now(), key, body)))
            .await
    }

    /// Sends rows of this worker again, because a member has other versions.
    ///
    /// # Errors
    /// [`Error::Stopped`].
    pub async fn resend(&self, keys: Vec<Key>) -> Result<(), Error> {
        self.query(|task| keys.into_iter().for_each(|key| task.node.resend(task.clock.now(), key))).await
    }

    /// Opens a raw stream of `protocol` to `peer`, which must have at least the role `callee`.
    /// It returns once the peer has accepted the stream.
    ///
    /// # Errors
    /// Returns the errors of [`Mesh::call`].
    pub async fn open(&self, peer: NodeId, callee: Role, protocol: &str) -> Result<libp2p::Stream, Error> {
        let protocol = protocol.to_owned();
        self.request(move |task, answer| task.open(peer, callee, protocol, true, answer)).await?
    }

    /// Like [`Mesh::open`], but returns one round trip sooner. The caller must skip the first byte
    /// of the stream, with which the peer accepts it.
    ///
    /// # Errors
    /// Returns the errors of [`Mesh::call`].
    pub async fn open_early(&self, peer: NodeId, callee: Role, protocol: &str) -> Result<libp2p::Stream, Error> {
        let protocol = protocol.to_owned();
        self.request(move |task, answer| task.open(peer, callee, protocol, false, answer)).await?
    }

    /// Returns a channel of the raw `protocol` streams that nodes with at least the role `least`
    /// open to this node.
    ///
    /// # Errors
    /// Returns the errors of [`Mesh::serve`].
    pub async fn accept(&self, protocol: &str, least: Role) -> Result<mpsc::Receiver<(NodeId, libp2p::Stream)>, Error> {
        let protocol = protocol.to_owned();
        let (sender, receiver) = mpsc::channel(64);
        self.query(move |task| task.serve(protocol, Serve::Streams(sender), least)).await??;
        Ok(receiver)
    }

    /// Creates a join token and returns its text. The secret cannot be retrieved later.
    ///
    /// # Errors
    /// Returns [`Error::Token`] if this node's role does not allow admitting nodes.
    pub async fn token_create(&self, options: TokenOptions, actor: Actor) -> Result<String, Error> {
        self.change(move |task| task.token_create(&options, &actor)).await
    }

    /// Revokes the join token with this id. The ids of all tokens are listed in [`Table::TOKEN`].
    ///
    /// # Errors
    /// [`Error::Token`] when there is no such token.
    pub async fn token_revoke(&self, id: &str, actor: Actor) -> Result<(), Error> {
        let id = id.to_owned();
        self.change(move |task| task.token_revoke(&id, &actor)).await
    }

    /// Permanently evicts a node. Its rows are removed, and peers disconnect it within seconds.
    ///
    /// # Errors
    /// Returns [`Error::Node`] if the node is not a member or this node's role forbids evicting.
    pub async fn evict(&self, node: NodeId, actor: Actor) -> Result<(), Error> {
        self.change(move |task| task.evict(node, false, &actor)).await
    }

    /// Leaves the cluster: notifies the other members, deletes this node's membership file, table
    /// and key, and stops.
    ///
    /// # Errors
    /// [`Error::Disk`] if a file remains. The node has left and stopped nevertheless.
    pub async fn leave(&self, actor: Actor) -> Result<(), Error> {
        self.send(|answer| Command::Leave(actor, answer)).await?
    }

    /// Returns the data shown by `mesh status`.
    pub async fn status(&self) -> Result<Status, Error> {
        self.query(|task| task.status()).await
    }

    /// Returns true if this node was evicted, or has stopped because another machine uses its key.
    /// The watchers of [`Table::REVOKED`] are woken when that happens.
    pub async fn is_expelled(&self) -> Result<bool, Error> {
        self.query(|task| task.node.is_expelled()).await
    }

    /// Returns the state of the table on disk.
    pub async fn store_status(&self) -> Result<StoreStatus, Error> {
        self.query(|task| task.store_status()).await
    }

    /// Follows [`Self::store_status`]. A change arrives after the rows that have caused it.
    ///
    /// # Errors
    /// [`Error::Stopped`] if the mesh has stopped.
    pub async fn watch_store(&self) -> Result<watch::Receiver<StoreStatus>, Error> {
        self.query(|task| {
            task.store_status.send_replace(task.store_status());
            task.store_status.subscribe()
        })
        .await
    }

    /// Returns the unresolved conflicts between concurrent writes.
    pub async fn conflicts(&self) -> Result<Vec<Conflict>, Error> {
        self.query(|task| task.conflicts()).await
    }

    /// Resolves a conflict between concurrent writes, either by keeping the current value or by
    /// restoring the overwritten one.
    ///
    /// # Errors
    /// [`Error::NoConflict`].
    pub async fn resolve_conflict(&self, id: &str, how: Resolve, actor: Actor) -> Result<(), Error> {
        let id = id.to_owned();
        self.change(move |task| task.resolve_conflict(&id, how, &actor)).await
    }

    /// Lists an unreadable row in `mesh status`, unless it was replaced meanwhile.
    pub async fn quarantine_row(&self, row: &Row, reason: String) -> Result<(), Error> {
        let row = row.clone();
        self.enqueue(move |task| {
            let is_listed = task.node.replica().quarantined().any(|(key, _)| *key == row.key);
            if !is_listed && task.node.get(&row.key).is_some_and(|held| held.body == row.body) {
                task.node.quarantine(task.clock.now(), row.key, reason);
            }
        })
        .await
    }

    /// Changes this node's name until its next restart. The explanation `why` is shown to the
    /// operator as an alarm.
    pub async fn rename(&self, name: impl Into<String>, why: impl Into<String>) -> Result<(), Error> {
        let name: String = name.into();
        let why: String = why.into();
        self.enqueue(move |task| task.node.rename(task.clock.now(), &name, &why)).await
    }

    /// Returns a JSON backup of the cluster-wide rows of the replicated table, for
    /// `shoal backup mesh create`.
    pub async fn backup(&self) -> Result<Vec<u8>, Error> {
        let cluster = self.cluster;
        let (rows, left_out) = self.query(|task| task.backup()).await?;
        tokio::task::spawn_blocking(move || crate::backup::document(cluster, &rows, left_out))
            .await
            .map_err(|_| Error::Stopped)
    }

    /// Applies rows from [`crate::backup::read`] to the running cluster as ordinary writes, and
    /// returns the number of rows written. The node keeps serving other requests meanwhile.
    ///
    /// # Errors
    /// [`Error::Refused`] when a row cannot be written.
    pub async fn restore(&self, rows: Vec<Row>, actor: Actor) -> Result<usize, Error> {
        let written = self.request(move |task, answer| task.restore(rows, actor, answer)).await??;
        self.request(Task::flush).await??;
        self.enqueue(|task| task.node.set_damage(task.clock.now(), None)).await?;
        Ok(written)
    }

    /// Shuts down this node once all its writes are on disk. The node stays a member of the mesh.
    ///
    /// # Errors
    /// [`Error::Stopped`] when it had stopped already.
    pub async fn stop(&self) -> Result<(), Error> {
        self.send(Command::Stop).await
    }

    async fn send<T>(&self, command: impl FnOnce(oneshot::Sender<T>) -> Command) -> Result<T, Error> {
        let (answer, wait) = oneshot::channel();
        self.commands.send(command(answer)).await.map_err(|_| Error::Stopped)?;
        wait.await.map_err(|_| Error::Stopped)
    }

    /// Queues `work` for the mesh task, without waiting for it to run.
    async fn enqueue(&self, work: impl FnOnce(&mut Task) + Send + 'static) -> Result<(), Error> {
        self.commands.send(Command::Run(Box::new(work))).await.map_err(|_| Error::Stopped)
    }

    /// Runs `work` in the mesh task, and waits for an answer that it may send later.
    async fn request<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Task, oneshot::Sender<T>) + Send + 'static,
    ) -> Result<T, Error> {
        self.send(move |answer| Command::Run(Box::new(move |task| work(task, answer)))).await
    }

    /// Runs `work` in the mesh task and returns its result.
    pub(super) async fn query<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Task) -> T + Send + 'static,
    ) -> Result<T, Error> {
        self.request(move |task, answer| drop(answer.send(work(task)))).await
    }

    /// Runs `work` in the mesh task, and waits until its writes are durable.
    async fn change<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Task) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let result = self.query(work).await??;
        self.request(Task::flush).await??;
        Ok(result)
    }
}
