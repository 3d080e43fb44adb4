//! Counts lines in time buckets.
//!
//! Buckets begin at multiples of their width, and each width divides the next. Histograms of
//! different nodes can therefore be added, whatever times they cover.

use promql::series::Millis;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The widths of buckets in seconds. Larger widths double.
const STEPS_S: [Millis; 13] = [1, 5, 10, 30, 60, 300, 600, 1_800, 3_600, 10_800, 21_600, 43_200, 86_400];
/// The latest time that 64 bits of nanoseconds can hold. Times from peers are limited to it.
const TIME_MS_MAX: Millis = 18_446_744_073_709;

/// The number of matching lines over time.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "LogHistogram")]
pub struct Histogram {
    /// The start of the first bucket, in milliseconds since the Unix epoch.
    pub start_ms: Millis,
    /// The width of each bucket in milliseconds.
    pub step_ms: Millis,
    /// The number of lines in each bucket, oldest first.
    pub counts: Vec<u64>,
}

/// Returns the widths of buckets in milliseconds, smallest first.
fn steps() -> impl Iterator<Item = Millis> {
    let days = std::iter::successors(Some(2 * 86_400), |step| Some(step * 2));
    STEPS_S.into_iter().chain(days).map(|step| step * 1000).take_while(|step| *step < 2 * TIME_MS_MAX)
}

impl Histogram {
    /// Adds `count` lines at `time`. Widens the buckets if there would be more than `buckets`.
    pub fn add(&mut self, time: Millis, count: u64, buckets: u32) {
        let time = time.clamp(0, TIME_MS_MAX);
        if self.bucket(time).is_none() {
            self.extend(time, self.step_ms, buckets);
        }
        if let Some(bucket) = self.bucket(time) {
            *bucket = bucket.saturating_add(count);
        }
    }

    /// Adds the lines of `other`.
    pub fn merge(&mut self, other: &Self, buckets: u32) {
        if !other.counts.is_empty() {
            self.extend(other.start_ms.clamp(0, TIME_MS_MAX), self.step_ms.max(other.step_ms), buckets);
        }
        other.buckets().for_each(|(time, count)| self.add(time, count, buckets));
    }

    /// Returns the start and the count of each bucket.
    pub fn buckets(&self) -> impl Iterator<Item = (Millis, u64)> {
        (0..).map(|at| self.start_ms.saturating_add(self.step_ms.saturating_mul(at))).zip(self.counts.iter().copied())
    }

    fn bucket(&mut self, time: Millis) -> Option<&mut u64> {
        let at = (time - self.start_ms).checked_div_euclid(self.step_ms)?;
        self.counts.get_mut(usize::try_from(at).ok()?)
    }

    /// Rebuilds the histogram so that it covers `time`, with buckets at least `step_min` wide.
    fn extend(&mut self, time: Millis, step_min: Millis, buckets: u32) {
        let (first, last) = self.buckets().fold((time, time), |(first, last), (at, _)| (first.min(at), last.max(at)));
        let fits = |step: &Millis| *step >= step_min && last / step - first / step < Millis::from(buckets);
        let step_ms = steps().find(fits).unwrap_or(TIME_MS_MAX + 1);
        let length = usize::try_from(last / step_ms - first / step_ms + 1).unwrap_or(1);
        let old = std::mem::replace(self, Self { start_ms: first - first % step_ms, step_ms, counts: vec![0; length] });
        for (time, count) in old.buckets() {
            if let Some(bucket) = self.bucket(time) {
                *bucket = bucket.saturating_add(count);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn histogram(times: &[Millis], buckets: u32) -> Histogram {
        let mut histogram = Histogram::default();
        times.iter().for_each(|time| histogram.add(*time, 1, buckets));
        histogram
    }

    proptest! {
        #[test]
        fn merging_equals_counting_together(
            left in prop::collection::vec(0..50_000_000_i64, 0..9),
            right in prop::collection::vec(0..900_000_i64, 0..9),
            buckets in 1..40_u32,
        ) {
            let mut merged = histogram(&left, buckets);
            merged.merge(&histogram(&right, buckets), buckets);
            prop_assert!(merged.counts.len() <= buckets as usize);
            prop_assert_eq!(merged, histogram(&[left, right].concat(), buckets));
        }
    }

    #[test]
    fn absurd_numbers_from_a_peer_stay_bounded() {
        for (start_ms, step_ms) in [(Millis::MIN, 0), (Millis::MAX, Millis::MAX), (5, -7)] {
            let mut own = histogram(&[1_000], 10);
            own.merge(&Histogram { start_ms, step_ms, counts: vec![u64::MAX; 3] }, 10);
            assert!(own.counts.len() <= 10);
        }
    }
}
