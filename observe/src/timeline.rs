//! Measures the age of stored data so that a jump of the clock does not expire it.
//!
//! More than a day from which nothing is stored counts as a short time, because it may be such a
//! jump. Metrics, archived logs and removed containers all age by this rule.

use crate::series::Millis;

const DAY: Millis = 86_400_000;

/// The long gaps between the times from which something is stored.
#[derive(Debug)]
pub(crate) struct Timeline {
    now: Millis,
    /// The start of each gap and the part of its length that does not count, newest first.
    gaps: Vec<(Millis, Millis)>,
}

impl Timeline {
    /// Finds the gaps between `spans`, each a first and a last time. A gap counts as a quarter of
    /// `retention`, and at most as a day.
    pub(crate) fn new(spans: impl Iterator<Item = (Millis, Millis)>, retention: Millis, now: Millis) -> Self {
        let mut spans: Vec<_> = spans.collect();
        spans.sort_by_key(|(_, last)| std::cmp::Reverse(*last));
        let mut covered_from = now;
        let mut gaps = Vec::new();
        for (first, last) in spans {
            let gap = covered_from.saturating_sub(last);
            if gap > DAY {
                gaps.push((last, gap - DAY.min(retention / 4)));
            }
            covered_from = covered_from.min(first);
        }
        Self { now, gaps }
    }

    /// Returns the age of a time within one of the spans.
    pub(crate) fn age(&self, time: Millis) -> Millis {
        let later = self.gaps.iter().take_while(|(start, _)| *start >= time);
        later.fold(self.now.saturating_sub(time), |age, (_, ignored)| age.saturating_sub(*ignored))
    }

    /// Returns the time before which everything is older than `age`.
    pub(crate) fn oldest(&self, age: Millis) -> Millis {
        let skip = |oldest: Millis, &(start, ignored): &(Millis, Millis)| {
            if start.saturating_add(ignored) >= oldest { oldest.saturating_sub(ignored) } else { oldest }
        };
        self.gaps.iter().fold(self.now.saturating_sub(age), skip)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_gap_counts_as_one_day() {
        let spans = [(10 * DAY, 20 * DAY), (30 * DAY, 32 * DAY)];
        let timeline = Timeline::new(spans.into_iter(), 7 * DAY, 100 * DAY);
        for (time, age) in [(32, 1), (30, 3), (20, 4), (17, 7)] {
            assert_eq!((timeline.age(time * DAY), timeline.oldest(age * DAY)), (age * DAY, time * DAY));
        }
    }
}
