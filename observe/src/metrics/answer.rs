//! One node's part of an answer, and the merge of all parts.

use super::query::{Aggregate, MAX_POINTS, MAX_SERIES, MESH_WIDE, MetricsQuery};
use crate::series::{Labels, Millis, Series};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use telemetry::metrics::MetricsAnswer;

/// The result of a [`MetricsQuery`] over the samples of one node.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct MetricsPart {
    /// The finished series of a query without an aggregate.
    pub series: Vec<Series>,
    /// The partial results of a query with an aggregate.
    pub groups: Vec<Group>,
    pub warnings: Vec<String>,
}

/// The partial aggregate of the series that share the labels in `by`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Group {
    pub labels: Labels,
    pub points: Vec<Point>,
}

/// The partial aggregate of one step.
///
/// Series count by the time for which they have data. So a sum does not double in the step in which
/// one container replaces another.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Point {
    /// The start of the data within the step.
    pub from: Millis,
    /// The end of the data within the step.
    pub to: Millis,
    /// The milliseconds with data, added over all series.
    pub weight: f64,
    /// The weighted average, or the highest value for [`Aggregate::Max`].
    pub value: f64,
}

impl Point {
    /// Adds the data of `other`, which lies in the same step.
    pub(crate) fn add(&mut self, other: Self, aggregate: Aggregate) {
        self.from = self.from.min(other.from);
        self.to = self.to.max(other.to);
        self.weight += other.weight;
        self.value = match aggregate {
            Aggregate::Max => self.value.max(other.value),
            Aggregate::Sum | Aggregate::Avg => self.value + (other.value - self.value) * (other.weight / self.weight),
        };
    }

    /// Returns the start of the step that holds this point.
    pub(crate) fn time(&self, step: Millis) -> Millis {
        self.from.saturating_sub(self.from.rem_euclid(step))
    }

    fn result(&self, aggregate: Aggregate) -> f64 {
        match aggregate {
            // The factor is the average number of series, not counting the time without any.
            Aggregate::Sum => self.value * (self.weight / self.to.saturating_sub(self.from) as f64).max(1.0),
            Aggregate::Avg | Aggregate::Max => self.value,
        }
    }
}

impl MetricsQuery {
    /// Combines the parts that nodes returned for this query.
    ///
    /// An answer that would exceed the limits of series or points is cut, with a warning. Of two
    /// series with equal labels, the one in the earlier part decides where both have a point. That
    /// also holds for aggregates of [`MESH_WIDE`] series, of which several nodes have copies.
    pub fn merge(&self, parts: impl IntoIterator<Item = MetricsPart>) -> MetricsAnswer {
        let step_ms = self.step().max(1);
        let mut merged = Merged { step: step_ms, aggregate: self.aggregate, ..Merged::default() };
        let mut warnings = Vec::new();
        for part in parts {
            warnings.extend(part.warnings);
            let series = part.series.into_iter().map(|Series { labels, samples }| {
                let points = samples.into_iter().map(|(from, value)| Point { from, to: from, weight: 0.0, value });
                Group { labels, points: points.collect() }
            });
            merged.add_part(series.chain(part.groups));
        }
        if merged.omitted > 0 {
            warnings.push(format!(
                "{} series are left out, because an answer holds at most {MAX_SERIES} series and {MAX_POINTS} points; \
                 narrow the selector, aggregate, or choose a larger step",
                merged.omitted
            ));
        }
        MetricsAnswer { series: merged.finish(), step_ms, warnings }
    }
}

#[derive(Default)]
struct Merged {
    step: Millis,
    aggregate: Option<Aggregate>,
    series: BTreeMap<Labels, Vec<Point>>,
    points: usize,
    omitted: usize,
}

impl Merged {
    /// Adds one node's series, up to the limits of an answer. Series with equal labels are joined
    /// first, so that a part cannot make the merge sort the same points again and again.
    fn add_part(&mut self, groups: impl Iterator<Item = Group>) {
        let mut part = BTreeMap::<Labels, Vec<Point>>::new();
        let mut count = 0;
        for (index, Group { labels, points }) in groups.enumerate() {
            if index >= MAX_SERIES || count + points.len() > MAX_POINTS {
                self.omitted += 1;
                continue;
            }
            count += points.len();
            part.entry(labels).or_default().extend(points);
        }
        for (labels, points) in part {
            self.add(labels, points);
        }
    }

    fn add(&mut self, labels: Labels, more: Vec<Point>) {
        let full = self.series.len() >= MAX_SERIES || self.points + more.len() > MAX_POINTS;
        if full && !self.series.contains_key(&labels) {
            self.omitted += 1;
            return;
        }
        let aggregate = self.aggregate.filter(|_| !labels.contains_key(MESH_WIDE));
        let points = self.series.entry(labels).or_default();
        self.points -= points.len();
        points.extend(more);
        points.sort_by_key(|point| point.time(self.step));
        points.dedup_by(|later, kept| {
            let same = later.time(self.step) == kept.time(self.step);
            if let Some(aggregate) = aggregate.filter(|_| same) {
                kept.add(*later, aggregate);
            }
            same
        });
        points.shrink_to_fit();
        self.points += points.len();
    }

    fn finish(self) -> Vec<Series> {
        let aggregate = self.aggregate.unwrap_or(Aggregate::Avg);
        let series = self.series.into_iter().map(|(mut labels, points)| {
            labels.remove(MESH_WIDE);
            let samples = points.iter().map(|point| (point.time(self.step), point.result(aggregate)));
            Series { labels, samples: samples.filter(|(_, value)| value.is_finite()).collect() }
        });
        series.filter(|series| !series.samples.is_empty()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_copies_of_a_series_of_the_mesh_count_once_and_fill_each_other() {
        let part = |times: &[Millis]| {
            let points = times.iter().map(|&from| Point { from, to: from + 10, weight: 10.0, value: 3.0 }).collect();
            let labels = [(MESH_WIDE.to_owned(), "1".to_owned())].into();
            MetricsPart { groups: vec![Group { labels, points }], ..MetricsPart::default() }
        };
        let query = MetricsQuery::new(crate::selector::Selector::metric("replicas"), 0, 30);
        let query = MetricsQuery { step_ms: Some(10), aggregate: Some(Aggregate::Sum), ..query };
        let once = Series { labels: Labels::new(), samples: vec![(0, 3.0), (10, 3.0), (20, 3.0)] };
        assert_eq!(query.merge([part(&[0, 10]), part(&[10, 20])]).series, [once]);
    }

    #[test]
    fn repeated_labels_count_towards_the_limit_of_a_part() {
        let group = Group { labels: Labels::new(), points: vec![Point { from: 0, to: 0, weight: 0.0, value: 1.0 }] };
        let mut merged = Merged { step: 1, ..Merged::default() };
        merged.add_part(std::iter::repeat_n(group, MAX_SERIES + 3));
        assert_eq!((merged.omitted, merged.points), (3, 1));
    }
}
