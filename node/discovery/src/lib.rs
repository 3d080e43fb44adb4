//! The catalog, registered services, Consul's names, sessions, locks and consistent keys.

#![recursion_limit = "256"]

pub mod catalog_tasks;
pub mod consul_dns;
pub mod operations;
pub mod registrations;
#[cfg(test)]
mod tests;

pub use operations::Context;
pub use operations::consistent::check_keys;
pub use operations::registrations::AgentChange;
