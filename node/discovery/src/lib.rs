//! The catalog, registered services, Consul's names, sessions, locks and consistent keys.

pub mod catalog_tasks;
pub mod consul_dns;
pub mod operations;
pub mod registrations;

pub use operations::Context;
