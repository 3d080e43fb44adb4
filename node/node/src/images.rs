//! Images across the mesh: transfers between peers, pinned digests, mirrors and remote builds.

pub mod blobs;
pub mod builds;
pub(crate) mod mirror;
pub(crate) mod pin;
