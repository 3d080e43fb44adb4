//! The operations of this crate.

mod addresses;
mod certificates;
pub mod confine;
pub mod firewalls;
mod network_check;
pub mod networks;
mod routes;
