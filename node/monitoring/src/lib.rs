//! Queries, alerts, notifications, and the forwarding of metrics and logs.

pub mod alerts;
pub mod forward;
pub mod intake;
pub mod notifications;
pub mod operations;
mod outbound;
pub mod recorder;

pub use operations::Context;
