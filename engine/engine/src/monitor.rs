//! The monitor's state machine, protocol and configuration (`Plan`). The process itself is in
//! `host/monitor`.

pub mod core;
mod plan;
pub(crate) mod probe;
pub mod protocol;
pub(crate) mod ring;

pub use plan::{Join, PLAN_VERSION, Plan};
