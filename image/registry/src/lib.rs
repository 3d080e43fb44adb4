//! An OCI distribution-spec 1.1 registry server backed by the store.
//!
//! It serves only verified content and accepts a manifest only once its blobs are stored.
//! Acknowledged pushes survive a crash.

pub mod api;
pub mod error;
pub mod route;
pub mod serve;
pub mod stats;
mod upload;
pub mod users;
mod wakeups;

pub use api::{Push, Registry};

#[cfg(test)]
mod testing {
    /// Opens an empty store in a temporary directory.
    pub(crate) fn scratch() -> (tempfile::TempDir, image::Store) {
        let dir = tempfile::tempdir().unwrap();
        let store = image::Store::open(dir.path()).unwrap();
        (dir, store)
    }
}
