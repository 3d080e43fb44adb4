//! An OCI distribution-spec 1.1 registry server backed by the store.
//!
//! It serves only verified content and accepts a manifest only once its blobs are stored.
//! Acknowledged pushes survive a crash.

mod accounts;
pub mod api;
pub mod cache;
mod cluster;
mod contents;
pub mod error;
mod ledger;
mod party;
mod retention;
pub mod route;
pub mod serve;
pub mod stats;
mod upload;
pub mod users;
mod wakeups;
mod webhooks;

pub use accounts::{Account, Accounts, Credentials, Project};
pub use api::{Deletion, Expired, Failure, Push, Registry, RepositoryInfo, TagInfo, lock_name};
pub use cluster::{Change, Cluster, Event, InUse, ProjectLock};
pub use ledger::Pusher;
pub use party::on_behalf_of;

#[cfg(test)]
mod testing {
    /// Opens an empty store in a temporary directory.
    pub(crate) fn scratch() -> (tempfile::TempDir, image::Store) {
        let dir = tempfile::tempdir().unwrap();
        let store = image::Store::open(dir.path()).unwrap();
        (dir, store)
    }
}
