//! The operations of this crate.

mod autoscale;
pub(crate) mod confine;
mod jobs;
mod one_off;
pub mod quotas;
mod rebalance;
mod release_drivers;
pub(crate) mod secrets;
pub mod service_keys;
pub mod services;
pub mod stacks;
