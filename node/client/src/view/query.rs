//! The result of a PromQL query.

use promql::series::{Labels, Millis};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The result of a PromQL query.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct QueryView {
    pub kind: QueryKind,
    /// The first time of evaluation, in milliseconds since 1970.
    pub since_ms: Millis,
    /// The last time of evaluation, in milliseconds since 1970.
    pub until_ms: Millis,
    /// The distance between the points of a range query.
    pub step_ms: Option<Millis>,
    /// A scalar or a string is one series without labels.
    pub series: Vec<QuerySeries>,
    /// The nodes that did not answer, and signs of a mistake in the query.
    pub warnings: Vec<String>,
}

/// The type of a query's result. A range query always gives a matrix.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum QueryKind {
    Scalar,
    String,
    Vector,
    Matrix,
}

/// One series in a query's result.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct QuerySeries {
    pub labels: Labels,
    /// Pairs of time and value. A value is a text, because it may be `NaN`, `+Inf` or `-Inf`.
    pub samples: Vec<(Millis, String)>,
}
