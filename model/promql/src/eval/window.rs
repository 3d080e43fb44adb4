//! Computes the value of one stored series at each step.

use super::context::{ABSENT, Context};
use crate::data::{Downsampled, is_stale};
use crate::error::Error;
use crate::math::{Mean, Sum, Variance, quantile, regression, seconds};
use crate::series::Millis;
use crate::tree::{Grid, Window};

type Sample = (Millis, f64);

/// Writes `pick` of the current sample at each time of `grid` to `out`.
pub(super) fn current(
    samples: &[Sample],
    downsampled: &[Downsampled],
    grid: Grid,
    lookback: Millis,
    pick: impl Fn(Sample) -> f64,
    out: &mut [f64],
) {
    let mut end = samples.partition_point(|sample| sample.0 <= grid.time(0));
    for (time, out) in grid.times().zip(out) {
        end = advance(samples, end, time);
        let sample = samples[..end].last().filter(|&&(taken, value)| {
            let is_held = || resolution_at(downsampled, taken).is_some_and(|pause| taken > time - pause * 3 / 2);
            !is_stale(value) && (taken > time - lookback || is_held())
        });
        *out = sample.map_or(ABSENT, |&sample| pick(sample));
    }
}

/// Returns the index of the first sample after `time`, which is `from` or later.
#[inline]
fn advance(samples: &[Sample], from: usize, time: Millis) -> usize {
    from + samples[from..].iter().take_while(|sample| sample.0 <= time).count()
}

fn resolution_at(downsampled: &[Downsampled], time: Millis) -> Option<Millis> {
    downsampled.iter().find(|part| time <= part.until).map(|part| part.resolution.clamp(0, crate::data::MAX_MILLIS))
}

/// Applies a function to the windows of one series after another.
pub(super) struct Windows<'a> {
    context: &'a Context<'a>,
    function: Window,
    range: Millis,
    /// The times of the steps.
    steps: Grid,
    /// The end of the window of each step.
    ends: Grid,
    /// The scalar argument at each step, if the function has one.
    parameter: Vec<f64>,
    /// The indexes of the samples that are lower than the sample before them.
    resets: Vec<usize>,
    /// The samples without stale markers, if there are any.
    fresh: Vec<Sample>,
    sorted: Vec<f64>,
}

impl<'a> Windows<'a> {
    pub(super) fn new(
        context: &'a Context<'a>,
        function: Window,
        range: Millis,
        [steps, ends]: [Grid; 2],
        parameter: Vec<f64>,
    ) -> Self {
        Self { context, function, range, steps, ends, parameter, resets: vec![], fresh: vec![], sorted: vec![] }
    }

    pub(super) fn apply(&mut self, all: &[Sample], downsampled: &[Downsampled], out: &mut [f64]) -> Result<(), Error> {
        self.context.work(all.len() + out.len())?;
        let mut fresh = std::mem::take(&mut self.fresh);
        let has_markers = all.iter().any(|sample| is_stale(sample.1));
        if has_markers {
            fresh.clear();
            fresh.extend(all.iter().filter(|sample| !is_stale(sample.1)));
        }
        let samples = if has_markers { &fresh } else { all };
        self.resets.clear();
        if matches!(self.function, Window::Rate | Window::Increase | Window::Resets) {
            self.resets.extend((1..samples.len()).filter(|&index| samples[index].1 < samples[index - 1].1));
        }
        let needed = self.needed();
        let mut start = 0;
        let mut end = 0;
        for (step, out) in out.iter_mut().enumerate() {
            let time = self.ends.time(step);
            end = advance(samples, end, time);
            start = advance(&samples[..end], start, time - self.range);
            *out = if end - start >= needed {
                self.compute(&samples[..end], start, step, self.range)?
            } else if downsampled.is_empty() || has_ended(all, time) {
                ABSENT
            } else {
                self.widened(&samples[..end], downsampled, step)?
            };
        }
        self.fresh = fresh;
        Ok(())
    }

    /// Returns the fewest samples from which the function computes a value.
    fn needed(&self) -> usize {
        use Window::{Delta, Derivative, Increase, InstantDelta, InstantRate, Predict, Rate};
        1 + usize::from(matches!(
            self.function,
            Rate | Increase | Delta | InstantRate | InstantDelta | Derivative | Predict
        ))
    }

    /// Computes a value for a window that downsampling has left with too few samples.
    fn widened(&mut self, samples: &[Sample], downsampled: &[Downsampled], step: usize) -> Result<f64, Error> {
        let needed = self.needed();
        let oldest = samples.len().checked_sub(needed).map(|index| samples[index].0);
        let Some(resolution) = oldest.and_then(|oldest| resolution_at(downsampled, oldest)) else { return Ok(ABSENT) };
        let range = if needed == 1 { resolution * 3 / 2 } else { Downsampled::margin(resolution) };
        let start = samples.partition_point(|sample| sample.0 <= self.ends.time(step) - range);
        // A sample from outside of the window must not be counted as one inside.
        let counts = matches!(self.function, Window::Sum | Window::Count | Window::Changes | Window::Resets);
        if counts || samples.len() - start < needed { Ok(ABSENT) } else { self.compute(samples, start, step, range) }
    }

    /// Computes the value of the window of length `range` that holds `samples[start..]`.
    #[inline]
    fn compute(&mut self, samples: &[Sample], start: usize, step: usize, range: Millis) -> Result<f64, Error> {
        let window = &samples[start..];
        let last = window[window.len() - 1];
        Ok(match self.function {
            Window::Rate | Window::Increase | Window::Delta => {
                let resets = self.resets_within(start, samples.len());
                self.context.work(resets.len())?;
                let change = resets.iter().fold(last.1 - window[0].1, |change, &index| change + samples[index - 1].1);
                self.extrapolated(change, window, self.ends.time(step), range)
            }
            Window::InstantRate => {
                let before = window[window.len() - 2];
                (if last.1 < before.1 { last.1 } else { last.1 - before.1 }) / seconds(last.0.wrapping_sub(before.0))
            }
            Window::InstantDelta => last.1 - window[window.len() - 2].1,
            Window::Resets => self.resets_within(start, samples.len()).len() as f64,
            Window::Count => window.len() as f64,
            Window::Last => last.1,
            Window::Present => 1.0,
            _ => {
                self.context.work(window.len())?;
                self.scan(window, step)
            }
        })
    }

    /// Computes a function that reads each sample of the window.
    fn scan(&mut self, window: &[Sample], step: usize) -> f64 {
        let values = window.iter().map(|sample| sample.1);
        match self.function {
            Window::Derivative => regression(window, window[0].0).0,
            Window::Predict => {
                let (slope, now) = regression(window, self.steps.time(step));
                slope * self.parameter[step] + now
            }
            Window::Changes => {
                let differs = |a: f64, b: f64| a != b && !(a.is_nan() && b.is_nan());
                window.windows(2).filter(|pair| differs(pair[0].1, pair[1].1)).count() as f64
            }
            Window::Average => gather(values, Mean::add).value(),
            Window::Sum => gather(values, Sum::add).total(),
            Window::Min => values.fold(f64::NAN, f64::min),
            Window::Max => values.fold(f64::NAN, f64::max),
            Window::Deviation => gather(values, Variance::add).value().sqrt(),
            Window::Variance => gather(values, Variance::add).value(),
            Window::Quantile => {
                self.sorted.clear();
                self.sorted.extend(values);
                quantile(self.parameter[step], &mut self.sorted)
            }
            Window::Rate
            | Window::Increase
            | Window::Delta
            | Window::InstantRate
            | Window::InstantDelta
            | Window::Resets
            | Window::Count
            | Window::Last
            | Window::Present => unreachable!("`compute` handles the functions that read few samples"),
        }
    }

    fn resets_within(&self, start: usize, end: usize) -> &[usize] {
        let before_end = &self.resets[..self.resets.partition_point(|&index| index < end)];
        &before_end[before_end.partition_point(|&index| index <= start)..]
    }

    /// Extends the `change` between the first and the last sample towards the edges of the window.
    /// A series that starts or ends inside the window gains only half a distance between samples,
    /// and a counter is never extended below zero.
    #[inline]
    fn extrapolated(&self, change: f64, window: &[Sample], end: Millis, range: Millis) -> f64 {
        let (first_time, first) = window[0];
        let last_time = window[window.len() - 1].0;
        let covered = seconds(last_time.wrapping_sub(first_time));
        let distance = covered / (window.len() - 1) as f64;
        let extension = |gap: Millis| if seconds(gap) >= distance * 1.1 { distance / 2.0 } else { seconds(gap) };
        let mut before = extension(first_time.wrapping_sub(end - range));
        if self.function != Window::Delta && change > 0.0 && first >= 0.0 {
            before = before.min(covered * (first / change));
        }
        let factor = (covered + before + extension(end.wrapping_sub(last_time))) / covered;
        match self.function {
            Window::Rate => change * (factor / seconds(range)),
            _ if range == self.range => change * factor,
            _ => change * factor * (self.range as f64 / range as f64),
        }
    }
}

/// Returns true if the last sample up to `time` is a stale marker.
fn has_ended(samples: &[Sample], time: Millis) -> bool {
    samples[..samples.partition_point(|sample| sample.0 <= time)].last().is_some_and(|last| is_stale(last.1))
}

fn gather<T: Default>(values: impl Iterator<Item = f64>, add: impl Fn(&mut T, f64)) -> T {
    let mut state = T::default();
    values.for_each(|value| add(&mut state, value));
    state
}
