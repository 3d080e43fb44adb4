//! Backups and standby copies of volumes, and the backup and restore of a mesh.

// The futures of operations nest deeply.
#![recursion_limit = "256"]

pub mod backups;
pub mod operations;

pub use operations::Context;
