//! Queries over stored metrics, and the names of the stored series. This module does no I/O.
//!
//! Each node evaluates a [`MetricsQuery`] over its own samples with [`crate::Host::metrics_part`].
//! [`MetricsQuery::merge`] combines the parts into the result that one store with all samples
//! would give. [`crate::Host::metrics`] does both for a single host.

mod answer;
pub(crate) mod evaluate;
pub mod names;
mod query;
#[cfg(test)]
mod tests;
pub(crate) mod track;

pub use answer::{Group, MetricsPart, Point};
pub use query::{Aggregate, MESH_WIDE, MetricsQuery, NODE, QueryError, SampleBudget, Scope, default_step};
pub(crate) use query::{EXPORTED_NODE, MAX_POINTS, MAX_SERIES, SUMMARY_OF};
pub use telemetry::metrics::MetricsAnswer;
pub(crate) use track::END_OF_TIME;
