//! Container images: the local store, a registry client, layer unpacking and archives.
//!
//! This crate turns an image reference into a mounted rootfs. Content from a registry or an archive
//! is not trusted until its digest is verified.

pub mod archive;
pub mod change;
mod check;
pub mod compress;
mod delta_transfer;
pub mod deltas;
pub mod gc;
pub mod layer;
pub mod progress;
pub mod store;
mod sys;
mod tree;

pub use check::Checked;
pub use progress::Progress;
pub use store::rootfs;
pub use store::{Claim, ImageRecord, Ingest, Partial, Store, StoreError};

pub mod copy;
mod download;
pub mod fetch;
pub mod mirror;
pub mod peers;
pub mod platform;
pub mod policy;
mod proof;
pub mod pull;
pub mod push;
pub mod remote;
pub mod repositories;
pub mod source;
