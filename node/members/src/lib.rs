//! The nodes of a mesh: their status, their departures, and the work of workers.

// The futures of operations nest deeply.
#![recursion_limit = "256"]

mod backups;
pub mod operations;
#[cfg(test)]
mod tests;
pub mod workers;

pub use backups::BackupStores;
pub use operations::Context;
