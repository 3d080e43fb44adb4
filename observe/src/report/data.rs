//! The data behind the graphs. `--format json` prints it.

use super::graph::Period;
use super::panel::Combine;
use crate::series::{Labels, Millis};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};

/// The result of one command.
#[derive(Debug, Serialize)]
pub struct Report {
    #[serde(flatten)]
    pub(super) period: Period,
    /// The length of the interval that each sample describes, from its time on.
    pub(super) step_ms: Millis,
    pub subjects: Vec<Subject>,
    pub warnings: BTreeSet<String>,
}

/// A container, service, node or series.
#[derive(Debug, Default, Serialize)]
pub struct Subject {
    pub name: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub id: String,
    /// The present state in a word or two, such as `removed` or `3/3`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub status: String,
    /// The values of the label that marks this subject's series.
    #[serde(skip)]
    pub keys: Vec<String>,
    #[serde(skip_serializing_if = "Labels::is_empty")]
    pub labels: Labels,
    /// The curve of each panel that has samples, by the panel's key.
    pub metrics: BTreeMap<&'static str, Curve>,
}

/// At least one sample, and figures over all of them.
#[derive(Debug, Serialize)]
pub struct Curve {
    pub(super) last: f64,
    pub(super) average: f64,
    pub(super) max: f64,
    samples: Vec<(Millis, f64)>,
}

impl Report {
    pub(super) fn new(period: Period) -> Self {
        Self { period, step_ms: 1, subjects: Vec::new(), warnings: BTreeSet::new() }
    }

    /// Divides the period into `count` columns, and returns the average of the samples in each.
    pub(super) fn columns(&self, curve: &Curve, count: usize) -> Vec<Option<f64>> {
        let mut sums = vec![(0.0, 0u32); count];
        for (time, value) in &curve.samples {
            let first = self.period.column(*time, count);
            let end = self.period.column(time.saturating_add(self.step_ms), count).max(first + 1);
            for (sum, samples) in sums.iter_mut().take(end).skip(first) {
                *sum += value;
                *samples += 1;
            }
        }
        sums.into_iter().map(|(sum, samples)| (samples > 0).then(|| sum / f64::from(samples))).collect()
    }
}

impl Curve {
    /// Returns `None` without samples.
    pub(super) fn new(samples: Vec<(Millis, f64)>) -> Option<Self> {
        let last = samples.last()?.1;
        let values = || samples.iter().map(|(_, value)| *value);
        let average = values().sum::<f64>() / samples.len() as f64;
        let max = values().fold(last, f64::max);
        Some(Self { last, average, max, samples })
    }
}

/// Combines two series at the times that both have. A division by zero leaves a gap.
pub(super) fn combined(first: &[(Millis, f64)], second: &[(Millis, f64)], combine: Combine) -> Vec<(Millis, f64)> {
    let second: BTreeMap<Millis, f64> = second.iter().copied().collect();
    let samples = first.iter().filter_map(|(time, value)| Some((*time, combine(*value, *second.get(time)?))));
    samples.filter(|(_, value)| value.is_finite()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_are_stretched_or_averaged_and_gaps_remain() {
        let report = Report { step_ms: 10, ..Report::new(Period { since: 0, until: 60, zone_offset: 0 }) };
        let curve = Curve::new(vec![(0, 1.0), (10, 3.0), (40, 5.0)]).unwrap();
        assert_eq!(report.columns(&curve, 3), [Some(2.0), None, Some(5.0)]);
        let stretched: Vec<f64> = report.columns(&curve, 12).iter().map(|value| value.unwrap_or(-1.0)).collect();
        assert_eq!(stretched, [1.0, 1.0, 3.0, 3.0, -1.0, -1.0, -1.0, -1.0, 5.0, 5.0, -1.0, -1.0]);
    }
}
