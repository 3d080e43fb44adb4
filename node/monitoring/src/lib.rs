//! Queries, alerts, notifications, and the forwarding of metrics and logs.

#![recursion_limit = "256"]

pub mod alerts;
pub mod forward;
pub mod intake;
pub mod notifications;
pub mod operations;
mod outbound;
pub mod recorder;
#[cfg(test)]
mod tests;

pub use operations::Context;
pub use operations::observe::{follow_logs, targets};
pub use operations::query::{find_series, query};
