//! The operations of this crate.

pub mod disruption;
pub mod lock_group;
mod mesh;
mod nodes;
mod recovery;
mod sites;
