//! Backups, standby copies and restores of whole meshes.

mod host;
mod moment;
mod postgres;
mod repository;
mod schedule;
mod standby;
mod stores;
mod whole_mesh;
