//! The arguments and results of the methods of [`Mesh`](crate::Mesh).

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

pub use crate::error::{Error, Refusal};
pub use crate::node::event::{Alarm, Durability};
pub use peers::row::Resolve;
pub use peers::status::Status;

use crate::id::NodeId;
use crate::membership::{Liveness, Role};
use crate::table::{Damage, Key, Row};

/// Resolves member addresses to socket addresses, skipping relayed ones.
pub async fn sockets(addresses: &[String]) -> Vec<std::net::SocketAddr> {
    crate::address::resolve(addresses).await.iter().filter_map(crate::address::socket).collect()
}

/// Capacity of the mesh task's request queue. Callers wait while it is full.
pub const COMMANDS_MAX: usize = 256;
/// Maximum number of changes queued for a watcher. A slower watcher gets [`Change::Lagged`].
pub const WATCH_LAG_MAX: usize = 4096;
/// Maximum size in bytes of a `Mesh::call` request or response. Use `Mesh::open` for more.
pub const CALL_MAX: usize = 4 * 1024 * 1024;
/// A disk counts as stalled if a write takes this long. A sync on a busy disk can take seconds.
pub const STALL_AFTER: std::time::Duration = std::time::Duration::from_secs(6);

/// The state of this node's copy of the table on disk.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StoreStatus {
    pub fault: Option<StoreFault>,
    /// The damage that the node found when it started.
    pub damage: Option<Damage>,
    /// `true` until a peer or a backup has replaced the lost rows.
    pub is_incomplete: bool,
    /// `true` until the node has compared its table with that of another member since its start.
    pub is_behind: bool,
    /// The nodes whose containers this node knows only from the copies on its disk.
    pub remembered: BTreeSet<NodeId>,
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
    /// The level that this node announces. See [`check_level`](crate::membership::check_level).
    pub level: u16,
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

/// A handler for peer calls on one protocol. It receives the caller's id and the request.
pub type Handler =
    Arc<dyn Fn(NodeId, Vec<u8>) -> Pin<Box<dyn Future<Output = Result<Vec<u8>, Refusal>> + Send>> + Send + Sync>;

/// The receiver of a protocol's incoming requests: a call handler or a channel of raw streams.
pub(crate) enum Serve {
    Calls(Handler),
    Streams(mpsc::Sender<(NodeId, libp2p::Stream)>),
}
