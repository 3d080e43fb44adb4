//! The operations of this crate.

mod backup;
mod backup_jobs;
mod installations;
mod mesh_backups;
mod volume_backups;
mod volume_standby;
