//! Time series, as in Prometheus's data model.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The label that holds the name of the metric.
pub const NAME: &str = "__name__";

/// Milliseconds since the Unix epoch.
pub type Millis = i64;

/// The labels that identify a series, including [`NAME`]. An empty value equals an absent label.
pub type Labels = BTreeMap<String, String>;

/// The samples of one metric with one set of labels.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct Series {
    pub labels: Labels,
    /// Pairs of time and value, oldest first. No time occurs twice.
    pub samples: Vec<(Millis, f64)>,
}
