//! Backups and standby copies of volumes, and the backup and restore of a mesh.

pub mod backups;
mod operations;
