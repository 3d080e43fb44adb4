//! The Raft group that replicates sessions, locks and compare-and-set keys.
//!
//! `openraft` elects the leader and replicates the log. This crate adds the storage, and all that
//! lets the group run without an operator:
//!
//! - `voter` runs one voter, and as the leader expires leases and replaces voters.
//! - `group` is the node's handle. Its modules start the group, find the leader, keep a
//!   copy on a node that does not vote, and recover from the loss of a majority.
//!
//! The crate reaches the world through [`Host`] and [`Disk`], which the tests simulate.

mod batch;
mod error;
mod group;
mod host;
mod identity;
mod machine;
mod message;
mod peers;
mod routes;
mod store;
#[cfg(test)]
mod tests;
mod voter;

pub use error::Error;
pub use group::recovery::RecoveryOptions;
pub use group::status::Trouble;
pub use group::{Consistency, Group};
pub use host::{Disk, Host, Lane, Member};
pub use identity::{NodeId, Record};
