//! Arithmetic that rounds, overflows and treats NaN as Prometheus does.

use crate::series::Millis;
use std::cmp::Ordering;

/// A sum with Neumaier's variant of Kahan's compensation.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Sum {
    sum: f64,
    lost: f64,
}

impl Sum {
    #[inline]
    pub(crate) fn add(&mut self, value: f64) {
        let sum = self.sum + value;
        if sum.is_infinite() {
            self.lost = 0.0;
        } else if self.sum.abs() >= value.abs() {
            self.lost += (self.sum - sum) + value;
        } else {
            self.lost += (value - sum) + self.sum;
        }
        self.sum = sum;
    }

    pub(crate) fn total(self) -> f64 {
        self.sum + self.lost
    }
}

/// An average that stays finite when the sum of finite values overflows.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Mean {
    /// The sum of the values, or their mean once `has_overflowed`.
    sum: Sum,
    count: f64,
    has_overflowed: bool,
}

impl Mean {
    #[inline]
    pub(crate) fn add(&mut self, value: f64) {
        let before = self.count;
        self.count += 1.0;
        if !self.has_overflowed {
            if before == 0.0 || !(self.sum.sum + value).is_infinite() {
                return self.sum.add(value);
            }
            self.has_overflowed = true;
            self.sum = Sum { sum: self.sum.sum / before, lost: self.sum.lost / before };
        }
        let weight = before / self.count;
        self.sum = Sum { sum: self.sum.sum * weight, lost: self.sum.lost * weight };
        self.sum.add(value / self.count);
    }

    pub(crate) fn value(self) -> f64 {
        if self.has_overflowed { self.sum.total() } else { self.sum.sum / self.count + self.sum.lost / self.count }
    }
}

/// The variance of a population, by Welford's method.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Variance {
    count: f64,
    mean: Sum,
    squares: Sum,
}

impl Variance {
    #[inline]
    pub(crate) fn add(&mut self, value: f64) {
        self.count += 1.0;
        let distance = value - self.mean.total();
        self.mean.add(distance / self.count);
        self.squares.add(distance * (value - self.mean.total()));
    }

    /// Adds without compensation, as Prometheus's aggregation operators do.
    #[inline]
    pub(crate) fn add_plainly(&mut self, value: f64) {
        self.count += 1.0;
        let distance = value - self.mean.sum;
        self.mean.sum += distance / self.count;
        self.squares.sum += distance * (value - self.mean.sum);
    }

    pub(crate) fn value(self) -> f64 {
        self.squares.total() / self.count
    }
}

/// Interpolates the quantile `share` of `values`, which must not be empty. NaN counts as lowest.
#[expect(clippy::cast_possible_truncation, reason = "the rank lies within the slice")]
pub(crate) fn quantile(share: f64, values: &mut [f64]) -> f64 {
    if let Some(value) = outside_quantile(share) {
        return value;
    }
    let rank = share * (values.len() - 1) as f64;
    let order = |a: &f64, b: &f64| a.partial_cmp(b).unwrap_or_else(|| b.is_nan().cmp(&a.is_nan()));
    let (_, &mut lower, above) = values.select_nth_unstable_by(rank as usize, order);
    let upper = above.iter().copied().min_by(order).unwrap_or(lower);
    lower * (1.0 - rank.fract()) + upper * rank.fract()
}

/// Returns the result of any quantile whose `share` is not between 0 and 1.
pub(crate) fn outside_quantile(share: f64) -> Option<f64> {
    (!(0.0..=1.0).contains(&share)).then_some(share * f64::INFINITY)
}

/// Orders values with NaN last in both directions.
pub(crate) fn rank(a: f64, b: f64, is_descending: bool) -> Ordering {
    let order = if is_descending { b.partial_cmp(&a) } else { a.partial_cmp(&b) };
    order.unwrap_or_else(|| a.is_nan().cmp(&b.is_nan()))
}

/// Limits `value` as Go's `math.Max` and `math.Min` do: NaN wins, except against an infinity.
pub(crate) fn clamp(value: f64, low: f64, high: f64) -> f64 {
    let least = |a: f64, b: f64| match a.min(b) {
        f64::NEG_INFINITY => f64::NEG_INFINITY,
        _ if a.is_nan() || b.is_nan() => f64::NAN,
        least => least,
    };
    -least(-low, -least(high, value))
}

/// Returns the slope a second and the value at `origin` of the least-squares line.
pub(crate) fn regression(samples: &[(Millis, f64)], origin: Millis) -> (f64, f64) {
    let first = samples[0].1;
    if samples.iter().all(|sample| sample.1 == first) {
        return if first.is_infinite() { (f64::NAN, f64::NAN) } else { (0.0, first) };
    }
    let mut sums = [Sum::default(); 4];
    for &(time, y) in samples {
        let x = seconds(time.wrapping_sub(origin));
        sums.iter_mut().zip([x, y, x * y, x * x]).for_each(|(sum, term)| sum.add(term));
    }
    let [x, y, xy, xx] = sums.map(Sum::total);
    let count = samples.len() as f64;
    let slope = (xy - x * y / count) / (xx - x * x / count);
    (slope, y / count - slope * x / count)
}

pub(crate) fn seconds(time: Millis) -> f64 {
    time as f64 / 1000.0
}

/// Returns a `field` of the date in UTC at `seconds` since 1970, or NaN if there is no such date.
pub(crate) fn date_field(seconds: f64, field: fn(jiff::civil::DateTime) -> i16) -> f64 {
    date(seconds).map_or(f64::NAN, |(date, _)| field(date).into())
}

pub(crate) fn year(seconds: f64) -> f64 {
    date(seconds).map_or(f64::NAN, |(date, cycles)| f64::from(date.year()) + 400.0 * cycles as f64)
}

/// Splits a time into a date within 400 years from 1970, after which the calendar repeats, and the
/// number of such cycles.
#[expect(clippy::cast_possible_truncation, reason = "the range is checked, and fractions do not count")]
fn date(seconds: f64) -> Option<(jiff::civil::DateTime, i64)> {
    const CYCLE: i64 = 146_097 * 86_400;
    let seconds = (seconds.abs() < 9e18).then_some(seconds as i64)?;
    let time = jiff::Timestamp::from_second(seconds.rem_euclid(CYCLE)).ok()?;
    Some((jiff::tz::Offset::UTC.to_datetime(time), seconds.div_euclid(CYCLE)))
}
