//! The functions of classic histograms, which are series with cumulative counts and a label `le`.

use super::context::{Column, Context, Groups, is_present, united};
use crate::error::Error;
use crate::math::outside_quantile;

/// The label with the upper bound of a bucket.
const BOUND: &str = "le";
/// The relative difference between two counts that is taken for a rounding error.
const TOLERANCE: f64 = 1e-12;

/// A function with its arguments at each step.
pub(super) enum Estimate {
    Quantile(Vec<f64>),
    Fraction(Vec<f64>, Vec<f64>),
}

#[derive(Clone, Copy)]
struct Bucket {
    bound: f64,
    count: f64,
}

pub(super) fn estimate(context: &Context<'_>, estimate: &Estimate, columns: Vec<Column>) -> Result<Vec<Column>, Error> {
    if let Estimate::Quantile(shares) = estimate {
        context.check_quantiles(shares);
    }
    let mut groups = Groups::default();
    let mut histograms: Vec<Vec<(f64, Vec<f64>)>> = Vec::new();
    for Column { labels, values } in columns {
        let text = labels.get(BOUND);
        let Ok(bound) = text.parse::<f64>() else {
            let metric = for_metric(labels.name());
            context.warn(&format!("bucket label \"le\" is missing or has a malformed value of {text:?}{metric}"));
            continue;
        };
        let number = groups.number_by(&labels, |label| label != BOUND);
        histograms.resize_with(groups.labels.len(), Vec::new);
        histograms[number].push((bound, values));
    }
    let mut buckets = Vec::new();
    let mut result = Vec::new();
    for (labels, mut members) in groups.labels.into_iter().zip(histograms) {
        members.sort_by(|a, b| a.0.total_cmp(&b.0));
        let mut column = context.column(labels.without_metric(), members[0].1.len())?;
        let mut was_repaired = false;
        for (step, out) in column.values.iter_mut().enumerate() {
            context.work(members.len())?;
            gather(&members, step, &mut buckets);
            if !buckets.is_empty() {
                *out = match estimate {
                    Estimate::Quantile(shares) => quantile(shares[step], &mut buckets, &mut was_repaired),
                    Estimate::Fraction(lower, upper) => fraction(lower[step], upper[step], &buckets),
                };
            }
        }
        if was_repaired {
            let metric = for_metric(labels.name());
            context.inform(&format!("input to histogram_quantile needed to be fixed for monotonicity{metric}"));
        }
        result.push(column);
    }
    united(result)
}

fn for_metric(name: &str) -> String {
    if name.is_empty() { String::new() } else { format!(" for metric name {name:?}") }
}

/// Collects the buckets that are present at `step`, and adds up those with equal bounds.
fn gather(members: &[(f64, Vec<f64>)], step: usize, buckets: &mut Vec<Bucket>) {
    buckets.clear();
    for (bound, counts) in members.iter().filter(|(_, counts)| is_present(counts[step])) {
        match buckets.last_mut().filter(|last| last.bound == *bound) {
            Some(last) => last.count += counts[step],
            None => buckets.push(Bucket { bound: *bound, count: counts[step] }),
        }
    }
}

fn quantile(share: f64, buckets: &mut [Bucket], was_repaired: &mut bool) -> f64 {
    if let Some(value) = outside_quantile(share) {
        return value;
    }
    let last = buckets.len() - 1;
    if buckets[last].bound != f64::INFINITY {
        return f64::NAN;
    }
    *was_repaired |= make_monotonic(buckets);
    if last == 0 || buckets[last].count == 0.0 {
        return f64::NAN;
    }
    let rank = share * buckets[last].count;
    let index = buckets[..last].iter().position(|bucket| bucket.count >= rank).unwrap_or(last);
    let bucket = buckets[index];
    let below = match index {
        _ if index == last => return buckets[last - 1].bound,
        0 if bucket.bound <= 0.0 => return bucket.bound,
        0 => Bucket { bound: 0.0, count: 0.0 },
        _ => buckets[index - 1],
    };
    below.bound + (bucket.bound - below.bound) * ((rank - below.count) / (bucket.count - below.count))
}

/// Raises each count to the one before it. Returns true if that hid more than a rounding error.
fn make_monotonic(buckets: &mut [Bucket]) -> bool {
    let mut was_repaired = false;
    let mut highest = buckets[0].count;
    for Bucket { count, .. } in buckets {
        let is_close = (*count - highest).abs() / (count.abs() + highest.abs()) < TOLERANCE;
        if is_close || *count < highest {
            was_repaired |= !is_close;
            *count = highest;
        }
        highest = *count;
    }
    was_repaired
}

fn fraction(lower: f64, upper: f64, buckets: &[Bucket]) -> f64 {
    let Bucket { bound, count: total } = buckets[buckets.len() - 1];
    if bound != f64::INFINITY || total == 0.0 || lower.is_nan() || upper.is_nan() {
        return f64::NAN;
    }
    if lower >= upper {
        return 0.0;
    }
    let capped = |limit| count_below(limit, buckets).map_or(total, |count| if count > total { total } else { count });
    (capped(upper) - capped(lower)) / total
}

/// Interpolates the number of observations below `limit`. Returns `None` if all of them are.
fn count_below(limit: f64, buckets: &[Bucket]) -> Option<f64> {
    let mut below = Bucket { bound: f64::NEG_INFINITY, count: 0.0 };
    for &bucket in buckets {
        if below.bound >= limit {
            return Some(below.count);
        }
        if bucket.bound > limit {
            return Some(
                below.count + (bucket.count - below.count) * (limit - below.bound) / (bucket.bound - below.bound),
            );
        }
        below = bucket;
    }
    None
}
