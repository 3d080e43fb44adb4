//! Alert rules, and the routing, grouping and text of notifications. This crate does no I/O.

pub mod alert;
pub mod notify;
pub mod rule;

pub use alert::{Alert, Fingerprint, State};
