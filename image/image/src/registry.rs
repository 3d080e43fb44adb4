//! An OCI distribution-spec 1.1 registry server backed by the store.
//!
//! It serves only verified content and accepts a manifest only once its blobs are stored.
//! Acknowledged pushes survive a crash.

pub mod access;
pub mod api;
pub mod error;
pub(crate) mod leftovers;
pub mod route;
pub mod serve;
pub mod stats;
pub mod storage;
pub(crate) mod upload;
mod wakeups;

pub use api::{Push, Registry};
pub use storage::Storage;
