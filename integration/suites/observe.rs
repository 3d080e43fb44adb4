//! Tests metrics and log search with real containers, on one host and on a mesh.

mod dashboards;
mod faults;
mod fleet;
mod graphs;
mod logs;
mod prometheus;
mod sampling;
