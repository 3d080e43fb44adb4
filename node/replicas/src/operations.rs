//! The operations of this crate.

mod connections;
mod leases;
pub mod templates;
