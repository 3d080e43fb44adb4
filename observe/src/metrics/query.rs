//! The query for a graph, its limits and its errors.

use super::track::{END_OF_TIME, label_in};
use crate::selector::Selector;
use crate::series::Millis;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::str::FromStr;

/// The label with the name of the node from which a series comes.
pub const NODE: &str = "node";
/// The label, with the value `1`, of a stored series that describes the whole mesh. PromQL hides
/// it, adds no labels of the storing node, and merges the parts that several nodes have stored.
pub const MESH_WIDE: &str = "__mesh__";
/// The name that a program's own label [`NODE`] gets in a mesh, as in Prometheus.
pub(crate) const EXPORTED_NODE: &str = "exported_node";
/// The stored label that marks the summary of another node, and holds that node's name. No scraped
/// series can have it, because the text format allows no colon in the name of a label.
pub(crate) const SUMMARY_OF: &str = "summary:of";
/// The most points of one series in an answer, as in Prometheus.
const MAX_STEPS: Millis = 11_000;
/// The most points of a series if the query names no step: about one for every three pixels.
const DEFAULT_STEPS: Millis = 360;
/// The steps, in seconds, from which a query without a step gets the smallest that fits.
const ROUND_STEPS: [Millis; 15] = [1, 2, 5, 10, 20, 30, 60, 120, 300, 600, 900, 1800, 3600, 10_800, 21_600];
/// The most series in an answer. No graph can show more.
pub(crate) const MAX_SERIES: usize = 2_000;
/// The most points in an answer. They take 5 MB at most.
pub(crate) const MAX_POINTS: usize = 150_000;

/// A query for the points of a graph.
///
/// Points lie at multiples of the step. The point at time `t` describes the interval from `t` to
/// `t + step`: it is the average of a gauge, or the last value of a counter. The first point is
/// that of the step which contains `since`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct MetricsQuery {
    pub selector: Selector,
    /// The start of the range, in milliseconds since 1970.
    pub since: Millis,
    /// The end of the range, in milliseconds since 1970.
    pub until: Millis,
    /// The distance between points. By default, a round value that gives at most 360 points.
    pub step_ms: Option<Millis>,
    /// Returns the increase per second. A value that falls counts as a counter that restarted at 0.
    pub rate: bool,
    /// Combines the series into one, or into one for each combination of the labels in `by`.
    pub aggregate: Option<Aggregate>,
    /// The labels that an aggregate keeps.
    pub by: Vec<String>,
}

/// A way to combine several series into one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Aggregate {
    Sum,
    Avg,
    /// The highest value of any series at any moment of the step.
    Max,
}

/// The place of one node's part in a query over the mesh.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Scope {
    /// The value of the label `node`, which every series gets before it is matched and grouped.
    pub node: Option<String>,
    /// The answering node's clock minus the asking node's. All times in the query and in the part
    /// are by the asking node's clock.
    pub clock_offset_ms: Millis,
    /// Reads the summaries that this host keeps of `node`, in place of this host's own series.
    pub summaries: bool,
}

/// The reason why a query has no answer.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum QueryError {
    /// The query contradicts itself.
    #[error("invalid query: {reason}")]
    Invalid { reason: String },
    /// The query reached a limit.
    #[error("the query {exceeded}; {advice}")]
    Limit { exceeded: String, advice: &'static str },
    /// The store cannot be read.
    #[error("failed to read the metrics in {path}: {cause}")]
    Unreadable { path: String, cause: String },
}

/// The number of samples that a PromQL query may still load. Each takes 16 bytes.
#[derive(Debug, Clone, Copy)]
pub struct SampleBudget {
    limit: usize,
    left: usize,
}

impl SampleBudget {
    /// Allows `limit` samples.
    pub fn new(limit: usize) -> Self {
        Self { limit, left: limit }
    }

    /// Returns the number of samples that were taken.
    pub(crate) fn used(self) -> usize {
        self.limit - self.left
    }

    /// Counts a series, whose labels count by their size.
    pub(crate) fn take_series(&mut self, label_bytes: usize, samples: usize) -> Result<(), QueryError> {
        self.take(samples.saturating_add(label_bytes / 16 + 8))
    }

    pub(crate) fn take(&mut self, samples: usize) -> Result<(), QueryError> {
        self.left = self.left.checked_sub(samples).ok_or_else(|| QueryError::Limit {
            exceeded: format!("would load more than {} samples into memory", self.limit),
            advice: "narrow the selectors or shorten the range",
        })?;
        Ok(())
    }
}

impl MetricsQuery {
    /// Returns the query for the plain values of `selector`, with the default step.
    pub fn new(selector: Selector, since: Millis, until: Millis) -> Self {
        Self { selector, since, until, step_ms: None, rate: false, aggregate: None, by: Vec::new() }
    }

    /// Returns the distance between points. It depends on the query alone, so all nodes agree.
    pub fn step(&self) -> Millis {
        self.step_ms.unwrap_or_else(|| default_step(self.until.saturating_sub(self.since)))
    }

    /// Checks the query. Call this before sending it to other nodes.
    ///
    /// # Errors
    /// [`QueryError`] if the range, the step or `by` is invalid.
    pub fn check(&self) -> Result<(), QueryError> {
        let invalid = |reason: &str| Err(QueryError::Invalid { reason: reason.to_owned() });
        if self.since < 0 || self.until >= END_OF_TIME {
            invalid("`since` and `until` must lie between the years 1970 and 9999")
        } else if self.since > self.until {
            invalid("`since` is later than `until`")
        } else if !(1..END_OF_TIME).contains(&self.step()) {
            invalid("`step` must be between 1 ms and 8,000 years")
        } else if self.aggregate.is_none() && !self.by.is_empty() {
            invalid("`by` needs `aggregate`")
        } else if (self.until - self.since) / self.step() > MAX_STEPS {
            let exceeded = format!("asks for more than {MAX_STEPS} points of each series");
            Err(QueryError::Limit { exceeded, advice: "choose a larger step or a shorter range" })
        } else {
            Ok(())
        }
    }
}

/// Returns a round distance between the points of a graph that shows `length` milliseconds.
pub fn default_step(length: Millis) -> Millis {
    let least = length / DEFAULT_STEPS;
    let round = ROUND_STEPS.into_iter().map(|seconds| seconds * 1000).find(|&step| step >= least);
    round.unwrap_or((least / 43_200_000 + 1) * 43_200_000)
}

impl Scope {
    /// Returns true if the stored series with these key parts belongs to the scope and matches.
    pub(crate) fn selects(&self, selector: &Selector, parts: &[&str]) -> bool {
        let node = self.node.as_deref();
        let matches = selector.matches_with(|label| match node {
            Some(node) if label == NODE => node,
            Some(_) if label == EXPORTED_NODE && !label_in(parts, NODE).is_empty() => label_in(parts, NODE),
            _ => label_in(parts, label),
        });
        // Graphs show the ring's sums and its one file system, which summaries have too.
        let is_in_ring = || super::names::is_detail(parts) && super::names::is_sampled(parts[0]);
        matches && !is_in_ring() && Some(label_in(parts, SUMMARY_OF)) == if self.summaries { node } else { Some("") }
    }
}

impl FromStr for Aggregate {
    type Err = QueryError;

    fn from_str(text: &str) -> Result<Self, QueryError> {
        match text {
            "sum" => Ok(Self::Sum),
            "avg" => Ok(Self::Avg),
            "max" => Ok(Self::Max),
            _ => Err(QueryError::Invalid { reason: "`aggregate` must be sum, avg or max".to_owned() }),
        }
    }
}
