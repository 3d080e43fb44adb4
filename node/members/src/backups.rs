//! The part of backups in the departure of a node. The crate `data` implements it.

use futures::future::BoxFuture;
use host::error::Cause;
use service::NodeId;

/// The stores in which members keep each other's backups.
pub trait BackupStores: std::fmt::Debug + Send + Sync {
    /// Returns true if the mesh may have backups.
    fn may_exist(&self) -> BoxFuture<'_, bool>;

    /// Asks `node` whether it has a store.
    fn has_store<'a>(&'a self, node: &'a NodeId) -> BoxFuture<'a, Result<bool, Cause>>;

    /// Returns true if another node can take the content of this node's store.
    fn has_other_store(&self) -> BoxFuture<'_, bool>;

    /// Returns true if nobody has saved the recovery key.
    fn has_unseen_key(&self) -> BoxFuture<'_, bool>;

    /// Copies the store of this node, which is leaving, to the others. Returns false if no key of
    /// this mesh opens it.
    fn hand_over(&self) -> BoxFuture<'_, Result<bool, Cause>>;
}
