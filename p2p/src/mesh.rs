//! [`Mesh`], the handle through which the rest of a node uses the mesh.
//!
//! Requests go over a bounded channel to the task that owns all state. Dropping a method's future
//! is safe, but the request may still be carried out.

use std::collections::BTreeMap;
use std::future::Future;
use std::net::IpAddr;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, oneshot, watch};

pub use crate::error::{Error, Refusal};
pub use crate::node::event::{Alarm, Durability};

use crate::id::{ClusterId, NodeId};
use crate::membership::{Liveness, Member, Role};
use crate::supervisor::Exit;
use crate::table::{Body, Damage, Key, Row, Table};

/// Resolves member addresses to socket addresses, skipping relayed ones.
pub async fn sockets(addresses: &[String]) -> Vec<std::net::SocketAddr> {
    crate::address::resolve(addresses).await.iter().filter_map(crate::address::socket).collect()
}

/// Capacity of the mesh task's request queue. Callers wait while it is full.
pub const COMMANDS_MAX: usize = 256;
/// Maximum number of changes queued for a watcher. A slower watcher gets [`Change::Lagged`].
pub const WATCH_LAG_MAX: usize = 4096;
/// Maximum size in bytes of a [`Mesh::call`] request or response. Use [`Mesh::open`] for more.
pub const CALL_MAX: usize = 4 * 1024 * 1024;
/// A disk counts as stalled if a write takes this long. A sync on a busy disk can take seconds.
pub const STALL_AFTER: std::time::Duration = std::time::Duration::from_secs(6);

/// The state of this node's copy of the table on disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoreStatus {
    pub fault: Option<StoreFault>,
    /// The damage that the node found when it started.
    pub damage: Option<Damage>,
    /// `true` until a peer or a backup has replaced the lost rows.
    pub is_incomplete: bool,
}

/// The reason why the table on disk is behind the table in memory.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StoreFault {
    #[error("{0}")]
    Failed(String),
    #[error("failed to store the table on disk: a write has not finished for {} s", STALL_AFTER.as_secs())]
    Stalled,
}

/// Selects whether a starting node creates, resumes or joins a cluster.
#[derive(Clone, PartialEq, Eq, Default)]
pub enum Intent {
    /// Resume from the state on disk, or create a cluster if there is none.
    #[default]
    ResumeOrCreate,
    /// Resume from the state on disk, or fail if there is none.
    Resume,
    /// Join a cluster with this token (`shoal1…`, optionally followed by `@HOST:PORT`). A node that
    /// already belongs to that cluster does not join again. It only uses the token's addresses to
    /// find the other members.
    Join(String),
}

impl std::fmt::Debug for Intent {
    /// Formats the value without the join token, because anyone who reads the token in a log could
    /// join the cluster.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::ResumeOrCreate => "ResumeOrCreate",
            Self::Resume => "Resume",
            Self::Join(_) => "Join(..)",
        })
    }
}

/// Settings for starting the mesh.
#[derive(Debug, Clone, Default)]
pub struct Config {
    /// The directory for this node's private key, membership file and database. Each node needs its
    /// own directory.
    pub dir: PathBuf,
    /// The node name. This crate applies no default, so the caller must pass the host name if it
    /// wants that.
    pub name: String,
    /// The node's site: a named group of nearby nodes, such as a datacenter. An empty string
    /// selects the site `default`.
    pub site: String,
    /// The node's initial labels.
    pub labels: BTreeMap<String, String>,
    /// Listen addresses, as `HOST:PORT` or multiaddresses. Defaults to `0.0.0.0:4700`. Port 0 picks
    /// a free port.
    pub listen: Vec<String>,
    /// Addresses that peers should dial, if different from the listen addresses.
    pub advertise: Vec<String>,
    /// Evict members that have been down continuously for this long. `None` disables this.
    pub forget_after: Option<std::time::Duration>,
    pub intent: Intent,
    /// The shoal version that this node advertises to other members.
    pub version: String,
}

/// The result of a successful write.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Written {
    /// The row as written.
    pub row: Row,
    pub durability: Durability,
}

/// A notification sent to the watchers of a table.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Change {
    /// A row was written or replaced. A deletion arrives as a row whose `deleted` flag is set.
    Row(Row),
    /// A row was removed from the table without leaving a deletion marker (tombstone). This happens
    /// when the node that owns the row is evicted, and when an old tombstone is garbage-collected.
    Gone(Key),
    /// The watcher fell behind and missed changes. It must read the table again.
    Lagged,
}

/// A change in a member's liveness.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct MemberChange {
    pub id: NodeId,
    /// The new liveness.
    pub liveness: Liveness,
    /// The member's epoch (start counter) at the time of the change.
    pub epoch: u64,
    /// Time of the change in Unix milliseconds, by this node's clock.
    pub at_ms: u64,
}

/// Options for creating a join token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TokenOptions {
    /// The role granted to the joining node.
    pub role: Role,
    /// Lifetime in milliseconds; `None` means no expiry.
    pub ttl_ms: Option<u64>,
    /// Maximum number of uses; `None` means unlimited.
    pub uses: Option<u32>,
}

/// The originator of a change, as recorded in the audit log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, Default)]
pub struct Actor {
    /// A user name or certificate id.
    pub who: String,
    /// The request's origin: `unix` or a network address.
    pub from: String,
}

/// The state of this node's mesh, as shown by `mesh status`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Status {
    /// This node's id.
    pub id: NodeId,
    /// This node's libp2p peer id, as used in relay addresses (`/p2p/PEER/p2p-circuit`).
    #[serde(default)]
    pub peer: String,
    /// This node's name.
    pub name: String,
    /// This node's site: a named group of nearby nodes, such as a datacenter.
    pub site: String,
    /// The cluster id.
    pub cluster: ClusterId,
    /// A counter that increases each time this node starts.
    pub epoch: u64,
    /// The addresses that this node listens on.
    pub listening: Vec<String>,
    /// The addresses advertised to peers.
    pub addresses: Vec<String>,
    /// Number of members that are alive.
    pub alive: usize,
    /// Number of members that are suspect.
    pub suspect: usize,
    /// Number of members that are down.
    pub down: usize,
    /// Number of open connections to members.
    pub connections: usize,
    /// Number of rows in the replicated table, including tombstones of deleted rows.
    pub rows: usize,
    /// Number of tombstones.
    pub tombstones: usize,
    /// Digest of this node's copy of the replicated table. Nodes that are in sync have the same
    /// digest.
    pub root: String,
    /// The highest protocol feature level that all members support.
    pub feature_level: u16,
    /// Keys of rows that could not be parsed, each with the reason. Limited to a few hundred.
    pub quarantined: Vec<(String, String)>,
    /// Conditions that need an operator's attention, newest last.
    pub alarms: Vec<Alarm>,
    /// The reason this node stopped participating: it was evicted, or another machine uses its key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expelled: Option<String>,
    /// Counters by name, for metrics.
    pub counters: BTreeMap<String, u64>,
}

/// A write that lost against a concurrent write, as shown by `mesh conflicts`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Conflict {
    /// The id used to inspect or resolve the conflict.
    pub id: String,
    /// The key of the affected row.
    pub key: Key,
    /// The losing version of the row, which the concurrent write replaced.
    pub lost: Row,
    /// The row that is currently stored under `key`, if any.
    pub stands: Option<Row>,
}

/// A way to resolve a conflict between two concurrent writes to the same row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Resolve {
    /// Keep the current row and discard the losing one.
    KeepCurrent,
    /// Overwrite the current row with the losing one.
    TakeLost,
}

/// A handler for peer calls on one protocol. It receives the caller's id and the request.
pub type Handler =
    Arc<dyn Fn(NodeId, Vec<u8>) -> Pin<Box<dyn Future<Output = Result<Vec<u8>, Refusal>> + Send>> + Send + Sync>;

/// A cloneable handle to this node's mesh task. The task exits on [`Mesh::stop`] or when the last
/// handle is dropped.
#[derive(Debug, Clone)]
pub struct Mesh {
    pub(crate) commands: mpsc::Sender<Command>,
    pub(crate) id: NodeId,
    pub(crate) cluster: ClusterId,
    pub(crate) joined: bool,
    /// The mesh's exit result; `None` while it is running.
    pub(crate) ended: watch::Receiver<Option<Result<(), Exit>>>,
}

/// A request from a [`Mesh`] handle to the mesh task.
pub(crate) enum Command {
    Put(Key, Option<Body>, Option<Actor>, oneshot::Sender<Result<Written, Error>>),
    PutIf(Key, Body, Option<Actor>, Check, oneshot::Sender<Result<Written, Error>>),
    /// A conditional write with an explicit timestamp. The `u64` is that timestamp in Unix
    /// milliseconds; it decides which of two concurrent writes wins.
    DatedIf(Key, Body, u64, Check, oneshot::Sender<Result<Written, Error>>),
    Settle(Key, Body, Option<String>, Check, oneshot::Sender<Result<Written, Error>>),
    Audit(Actor, String, oneshot::Sender<()>),
    Get(Key, oneshot::Sender<Option<Row>>),
    Rows(Table, String, bool, oneshot::Sender<Vec<Row>>),
    Watch(Table, oneshot::Sender<mpsc::Receiver<Change>>),
    WatchMembers(oneshot::Sender<mpsc::Receiver<MemberChange>>),
    Members(oneshot::Sender<Vec<Member>>),
    Remotes(oneshot::Sender<BTreeMap<NodeId, IpAddr>>),
    Role(NodeId, oneshot::Sender<Role>),
    Call(NodeId, String, Vec<u8>, oneshot::Sender<Result<Vec<u8>, Error>>),
    Open(NodeId, String, oneshot::Sender<Result<libp2p::Stream, Error>>),
    Serve(String, Serve, oneshot::Sender<Result<(), Error>>),
    TokenCreate(TokenOptions, Actor, oneshot::Sender<Result<String, Error>>),
    TokenRevoke(String, Actor, oneshot::Sender<Result<(), Error>>),
    Evict(NodeId, Actor, oneshot::Sender<Result<(), Error>>),
    Leave(Actor, oneshot::Sender<Result<(), Error>>),
    Status(oneshot::Sender<Status>),
    StoreStatus(oneshot::Sender<StoreStatus>),
    Flush(oneshot::Sender<Result<(), Error>>),
    EndRepair,
    Conflicts(oneshot::Sender<Vec<Conflict>>),
    ResolveConflict(String, Resolve, Actor, oneshot::Sender<Result<(), Error>>),
    Quarantine(Key, String),
    Rename(String, String),
    Backup(oneshot::Sender<Vec<Vec<u8>>>),
    Restore(Vec<Row>, Actor, oneshot::Sender<Result<usize, Error>>),
    Stop(oneshot::Sender<()>),
}

/// The precondition of a conditional write. It receives a function for looking up rows.
pub(crate) type Check = Box<dyn FnOnce(&dyn Fn(&Key) -> Option<Row>) -> bool + Send>;

/// The receiver of a protocol's incoming requests: a call handler or a channel of raw streams.
pub(crate) enum Serve {
    Calls(Handler),
    Streams(mpsc::Sender<(NodeId, libp2p::Stream)>),
}

impl std::fmt::Debug for Command {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Command")
    }
}

impl Mesh {
    /// Returns this node's id.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.id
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

    async fn ask<T>(&self, make: impl FnOnce(oneshot::Sender<T>) -> Command) -> Result<T, Error> {
        let (answer, wait) = oneshot::channel();
        self.commands.send(make(answer)).await.map_err(|_| Error::Stopped)?;
        wait.await.map_err(|_| Error::Stopped)
    }

    /// Sends a command that writes rows, and waits until they are on a disk.
    async fn change<T>(&self, make: impl FnOnce(oneshot::Sender<Result<T, Error>>) -> Command) -> Result<T, Error> {
        let result = self.ask(make).await??;
        self.ask(Command::Flush).await??;
        Ok(result)
    }

    /// Writes or replaces a row of the replicated table. In tables where each row is owned by one
    /// node, a node may write only its own rows.
    ///
    /// Returns once the row is stored on the local disk and by two peers. If the peers do not
    /// confirm in time, the result is [`Durability::Local`]. Writes to memory-only tables return
    /// immediately.
    ///
    /// # Errors
    /// Returns [`Error::Refused`] if another node owns the key, the key or body is too large, or
    /// some member is too old to support the table. Returns [`Error::Disk`] if the local disk
    /// fails and no peer stores the row.
    pub async fn put(&self, key: Key, body: impl Into<Body>) -> Result<Written, Error> {
        let body = body.into();
        self.ask(|answer| Command::Put(key, Some(body), None, answer)).await?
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
        self.commands.send(Command::Put(key, body, None, answer)).await.map_err(|_| Error::Stopped)?;
        Ok(async move { wait.await.map_err(|_| Error::Stopped)? })
    }

    /// Like [`Mesh::put`], but also writes an audit row that names `actor`.
    ///
    /// # Errors
    /// As [`Mesh::put`].
    pub async fn put_as(&self, actor: Actor, key: Key, body: impl Into<Body>) -> Result<Written, Error> {
        let body = body.into();
        self.ask(|answer| Command::Put(key, Some(body), Some(actor), answer)).await?
    }

    /// Writes an audit row for an action that changes no other row.
    ///
    /// # Errors
    /// [`Error::Stopped`].
    pub async fn audit(&self, actor: Actor, what: String) -> Result<(), Error> {
        self.ask(|answer| Command::Audit(actor, what, answer)).await
    }

    /// Like [`Mesh::put`], but writes only if `check` returns `true`.
    ///
    /// The check and the write are atomic on this node. `check` can look up rows and must be fast.
    /// If `actor` is set, an audit row is written too.
    ///
    /// # Errors
    /// Returns [`Error::Changed`] if `check` fails, and otherwise the errors of [`Mesh::put`].
    pub async fn put_if(
        &self,
        actor: Option<Actor>,
        key: Key,
        body: impl Into<Body>,
        check: impl FnOnce(&dyn Fn(&Key) -> Option<Row>) -> bool + Send + 'static,
    ) -> Result<Written, Error> {
        let body = body.into();
        self.ask(|answer| Command::PutIf(key, body, actor, Box::new(check), answer)).await?
    }

    /// Like [`Mesh::put_if`], but the write loses against concurrent writes and deletions
    /// regardless of clock skew. Use it for automatic updates to rows that operators also edit.
    ///
    /// # Errors
    /// As [`Mesh::put_if`].
    pub async fn yield_if(
        &self,
        key: Key,
        body: impl Into<Body>,
        check: impl FnOnce(&dyn Fn(&Key) -> Option<Row>) -> bool + Send + 'static,
    ) -> Result<Written, Error> {
        let body = body.into();
        self.ask(|answer| Command::DatedIf(key, body, 0, Box::new(check), answer)).await?
    }

    /// Like [`Mesh::put_if`], but the earliest write wins instead of the latest. If two nodes call
    /// this concurrently for the same key, the write with the smaller timestamp `unix_ms` is kept.
    /// A concurrent ordinary write overrides both.
    ///
    /// # Errors
    /// As [`Mesh::put_if`].
    pub async fn claim_if(
        &self,
        key: Key,
        body: impl Into<Body>,
        unix_ms: u64,
        check: impl FnOnce(&dyn Fn(&Key) -> Option<Row>) -> bool + Send + 'static,
    ) -> Result<Written, Error> {
        let (body, claimed) = (body.into(), crate::table::earlier_first(unix_ms));
        self.ask(|answer| Command::DatedIf(key, body, claimed, Box::new(check), answer)).await?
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
    /// Fails like [`Mesh::put_if`]. Also returns [`Error::Refused`] if the conflict no longer
    /// exists or is already resolved.
    pub async fn settle(
        &self,
        key: Key,
        body: impl Into<Body>,
        lost: Option<String>,
        check: impl FnOnce(&dyn Fn(&Key) -> Option<Row>) -> bool + Send + 'static,
    ) -> Result<Written, Error> {
        let body = body.into();
        self.ask(|answer| Command::Settle(key, body, lost, Box::new(check), answer)).await?
    }

    /// Deletes a row by replacing it with a tombstone. Returns [`Error::Refused`] if the row does
    /// not exist.
    ///
    /// # Errors
    /// As [`Mesh::put`].
    pub async fn delete(&self, key: Key, actor: Option<Actor>) -> Result<Written, Error> {
        self.ask(|answer| Command::Put(key, None, actor, answer)).await?
    }

    /// Returns the row for `key`, unless it is missing or deleted.
    ///
    /// # Errors
    /// [`Error::Stopped`].
    pub async fn get(&self, key: Key) -> Result<Option<Row>, Error> {
        self.ask(|answer| Command::Get(key, answer)).await
    }

    /// Returns a table's rows in key order. Omits deleted rows and rows owned by nodes that are
    /// down.
    ///
    /// # Errors
    /// [`Error::Stopped`].
    pub async fn rows(&self, table: Table) -> Result<Vec<Row>, Error> {
        self.ask(|answer| Command::Rows(table, String::new(), false, answer)).await
    }

    /// Returns a table's live rows whose id starts with `prefix`, in key order. Rows owned by nodes
    /// that are down are included only with `include_down`.
    ///
    /// # Errors
    /// [`Error::Stopped`].
    pub async fn rows_with(&self, table: Table, prefix: &str, include_down: bool) -> Result<Vec<Row>, Error> {
        self.ask(|answer| Command::Rows(table, prefix.to_owned(), include_down, answer)).await
    }

    /// Subscribes to changes of a table. Up to [`WATCH_LAG_MAX`] changes are buffered.
    ///
    /// # Errors
    /// [`Error::Stopped`].
    pub async fn watch(&self, table: Table) -> Result<mpsc::Receiver<Change>, Error> {
        self.ask(|answer| Command::Watch(table, answer)).await
    }

    /// Subscribes to liveness changes of members.
    ///
    /// # Errors
    /// [`Error::Stopped`].
    pub async fn watch_members(&self) -> Result<mpsc::Receiver<MemberChange>, Error> {
        self.ask(Command::WatchMembers).await
    }

    /// Returns all members, including this node, sorted by id.
    ///
    /// # Errors
    /// [`Error::Stopped`].
    pub async fn members(&self) -> Result<Vec<Member>, Error> {
        self.ask(Command::Members).await
    }

    /// Returns the remote address of the current direct connection to each member. Members without
    /// a direct connection are left out. The address may differ from those that the member
    /// announces.
    ///
    /// # Errors
    /// [`Error::Stopped`].
    pub async fn remotes(&self) -> Result<BTreeMap<NodeId, IpAddr>, Error> {
        self.ask(Command::Remotes).await
    }

    /// Returns a node's role. Falls back to the least privileged role, [`Role::Reader`], if the
    /// node's certificate has not arrived yet.
    ///
    /// # Errors
    /// [`Error::Stopped`].
    pub async fn role(&self, node: NodeId) -> Result<Role, Error> {
        self.ask(|answer| Command::Role(node, answer)).await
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
        self.ask(|answer| Command::Call(peer, protocol.to_owned(), bytes, answer)).await?
    }

    /// Registers `handler` for calls on `protocol` (`/shoal/NAME/VERSION`). A bounded number of
    /// calls run concurrently.
    ///
    /// # Errors
    /// [`Error::Start`] when the protocol is served already.
    pub async fn serve(&self, protocol: &str, handler: Handler) -> Result<(), Error> {
        self.ask(|answer| Command::Serve(protocol.to_owned(), Serve::Calls(handler), answer)).await?
    }

    /// Opens a raw stream of `protocol` to `peer`, for bulk transfers.
    ///
    /// # Errors
    /// As [`Mesh::call`].
    pub async fn open(&self, peer: NodeId, protocol: &str) -> Result<libp2p::Stream, Error> {
        self.ask(|answer| Command::Open(peer, protocol.to_owned(), answer)).await?
    }

    /// Returns a channel of the raw `protocol` streams that members open to this node.
    ///
    /// # Errors
    /// As [`Mesh::serve`].
    pub async fn accept(&self, protocol: &str) -> Result<mpsc::Receiver<(NodeId, libp2p::Stream)>, Error> {
        let (sender, receiver) = mpsc::channel(64);
        self.ask(|answer| Command::Serve(protocol.to_owned(), Serve::Streams(sender), answer)).await??;
        Ok(receiver)
    }

    /// Creates a join token and returns its text. The secret cannot be retrieved later.
    ///
    /// # Errors
    /// Returns [`Error::Token`] if this node's role does not allow admitting nodes.
    pub async fn token_create(&self, options: TokenOptions, actor: Actor) -> Result<String, Error> {
        self.change(|answer| Command::TokenCreate(options, actor, answer)).await
    }

    /// Revokes the join token with this id. The ids of all tokens are listed in [`Table::TOKEN`].
    ///
    /// # Errors
    /// [`Error::Token`] when there is no such token.
    pub async fn token_revoke(&self, id: &str, actor: Actor) -> Result<(), Error> {
        self.change(|answer| Command::TokenRevoke(id.to_owned(), actor, answer)).await
    }

    /// Permanently evicts a node. Its rows are removed, and peers disconnect it within seconds.
    ///
    /// # Errors
    /// Returns [`Error::Node`] if the node is not a member or this node's role forbids evicting.
    pub async fn evict(&self, node: NodeId, actor: Actor) -> Result<(), Error> {
        self.change(|answer| Command::Evict(node, actor, answer)).await
    }

    /// Leaves the cluster: notifies the other members, deletes this node's membership file, table
    /// and key, and stops.
    ///
    /// # Errors
    /// [`Error::Disk`].
    pub async fn leave(&self, actor: Actor) -> Result<(), Error> {
        self.ask(|answer| Command::Leave(actor, answer)).await?
    }

    /// Returns the data shown by `mesh status`.
    ///
    /// # Errors
    /// [`Error::Stopped`].
    pub async fn status(&self) -> Result<Status, Error> {
        self.ask(Command::Status).await
    }

    /// Returns the state of the table on disk.
    ///
    /// # Errors
    /// [`Error::Stopped`].
    pub async fn store_status(&self) -> Result<StoreStatus, Error> {
        self.ask(Command::StoreStatus).await
    }

    /// Returns the unresolved conflicts between concurrent writes.
    ///
    /// # Errors
    /// [`Error::Stopped`].
    pub async fn conflicts(&self) -> Result<Vec<Conflict>, Error> {
        self.ask(Command::Conflicts).await
    }

    /// Resolves a conflict between concurrent writes, either by keeping the current value or by
    /// restoring the overwritten one.
    ///
    /// # Errors
    /// [`Error::NoConflict`].
    pub async fn resolve_conflict(&self, id: &str, how: Resolve, actor: Actor) -> Result<(), Error> {
        self.change(|answer| Command::ResolveConflict(id.to_owned(), how, actor, answer)).await
    }

    /// Reports a row whose body cannot be parsed, so that `mesh status` lists it.
    ///
    /// # Errors
    /// [`Error::Stopped`].
    pub async fn quarantine(&self, key: Key, reason: impl Into<String>) -> Result<(), Error> {
        self.commands.send(Command::Quarantine(key, reason.into())).await.map_err(|_| Error::Stopped)
    }

    /// Changes this node's name until its next restart. The explanation `why` is shown to the
    /// operator as an alarm.
    ///
    /// # Errors
    /// [`Error::Stopped`].
    pub async fn rename(&self, name: impl Into<String>, why: impl Into<String>) -> Result<(), Error> {
        self.commands.send(Command::Rename(name.into(), why.into())).await.map_err(|_| Error::Stopped)
    }

    /// Returns a JSON backup of the cluster-wide rows of the replicated table, for
    /// `shoal mesh backup`.
    ///
    /// # Errors
    /// [`Error::Stopped`].
    pub async fn backup(&self) -> Result<Vec<u8>, Error> {
        let (cluster, rows) = (self.cluster, self.ask(Command::Backup).await?);
        tokio::task::spawn_blocking(move || crate::backup::document(cluster, &rows)).await.map_err(|_| Error::Stopped)
    }

    /// Applies a backup to the running cluster as ordinary writes and returns the number of rows
    /// written. The whole document is validated first. `select` may change or reject each row. The
    /// node keeps serving other requests meanwhile.
    ///
    /// # Errors
    /// [`Error::Refused`] when the document is not a backup.
    pub async fn restore(
        &self,
        document: Vec<u8>,
        actor: Actor,
        select: impl FnMut(&mut Row) -> bool,
    ) -> Result<usize, Error> {
        let mut rows =
            tokio::task::spawn_blocking(move || crate::backup::read(&document)).await.map_err(|_| Error::Stopped)??;
        rows.retain_mut(select);
        let written = self.change(|answer| Command::Restore(rows, actor, answer)).await?;
        self.commands.send(Command::EndRepair).await.map_err(|_| Error::Stopped)?;
        Ok(written)
    }

    /// Shuts down this node once all its writes are on disk. The node stays a member of the mesh.
    ///
    /// # Errors
    /// [`Error::Stopped`] when it had stopped already.
    pub async fn stop(&self) -> Result<(), Error> {
        self.ask(Command::Stop).await
    }
}
