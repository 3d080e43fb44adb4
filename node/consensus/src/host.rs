//! The parts of a node that the group needs.

use std::fmt::Debug;
use std::fs::File;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::PathBuf;

use futures::future::BoxFuture;
use redb::Database;
use serde::{Deserialize, Serialize};

use crate::{NodeId, Record};

/// The size of redb's page cache. It is small because the state is in memory anyway.
const CACHE_BYTES: usize = 1 << 20;

/// A class of calls with limits of its own, so that clients cannot delay a heartbeat.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Lane {
    Raft,
    Client,
    /// Renewals and reads, which must not wait behind writes.
    Lease,
    Follow,
    /// Tests of routes, which pile up at the relays while a node is dead.
    Ping,
}

/// A node that may vote: an admitted node that is not a worker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    pub id: NodeId,
    pub name: String,
    pub site: String,
    pub is_alive: bool,
    /// A counter that increases each time the node starts.
    pub epoch: u64,
}

/// The mesh, as the group uses it.
pub trait Host: Debug + Send + Sync + 'static {
    /// Passes a request to [`crate::Group::answer`] on `node`. It may arrive more than once.
    fn call(&self, node: NodeId, lane: Lane, request: Vec<u8>) -> BoxFuture<'_, Option<Vec<u8>>>;

    /// Returns the members in the order of their admission, or `None` while the list is incomplete.
    fn members(&self) -> BoxFuture<'_, Option<Vec<Member>>>;

    /// Returns true if this node may not take part.
    fn is_worker(&self) -> bool;

    /// Spreads a record to [`crate::Group::learn`] on all members, unless it is spread already.
    fn publish(&self, record: Record) -> BoxFuture<'_, ()>;
}

/// The place of the log. Its methods may block.
pub trait Disk: Debug + Send + Sync + 'static {
    /// Opens the database. Returns `None` if there is none and `create` is false.
    fn open(&self, create: bool) -> Result<Option<Database>, redb::Error>;
}

impl Disk for PathBuf {
    fn open(&self, create: bool) -> Result<Option<Database>, redb::Error> {
        if !self.try_exists()? {
            if !create {
                return Ok(None);
            }
            // redb cannot open a file whose creation was interrupted.
            let draft = self.with_extension("new");
            let file = File::options().read(true).write(true).create(true).truncate(true).mode(0o600).open(&draft)?;
            drop(Database::builder().create_file(file)?);
            std::fs::rename(&draft, self)?;
            self.parent().map(kernel::file::sync_folder).transpose()?;
        }
        Ok(Some(Database::builder().set_cache_size(CACHE_BYTES).open(self)?))
    }
}

/// Returns the sorted names of nodes. A node that is no longer a member has only its id.
pub(crate) fn listed(members: &[Member], nodes: impl IntoIterator<Item = NodeId>) -> String {
    let name = |node: NodeId| {
        let member = members.iter().find(|member| member.id == node && !member.name.is_empty());
        member.map_or_else(|| node.to_string(), |member| member.name.clone())
    };
    let mut names: Vec<_> = nodes.into_iter().map(name).collect();
    names.sort();
    names.dedup();
    names.join(", ")
}
