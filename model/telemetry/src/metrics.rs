//! The points of a graph.

use promql::series::{Millis, Series};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The answer to a query of metrics.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct MetricsAnswer {
    /// The series, ordered by labels. Steps without data have no point. All values are finite.
    pub series: Vec<Series>,
    /// The distance between points.
    pub step_ms: Millis,
    /// The reasons why the answer may be incomplete.
    pub warnings: Vec<String>,
}
