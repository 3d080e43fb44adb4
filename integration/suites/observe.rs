//! Tests metrics and log search with real containers, on one host and on a mesh.

mod dashboards;
mod faults;
mod fleet;
mod generated;
mod graphs;
pub(crate) mod inbox;
mod intake;
mod logs;
mod notifications;
pub(crate) mod programs;
mod prometheus;
mod query;
mod rules;
mod sampling;
mod series;
