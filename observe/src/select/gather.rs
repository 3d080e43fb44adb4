//! Joins the tracks of one series, and marks the times at which it ends.
//!
//! Prometheus writes a mark when a target disappears. A container's monitor cannot do that after a
//! crash, so the marks are derived here from the gaps between samples.

use crate::metrics::track::{Track, longest_pause};
use crate::series::Millis;
use promql::{Downsampled, Input, STALE};

/// The smallest resolution of a downsampled track.
const DOWNSAMPLED_MIN: Millis = 60_000;

/// The first and the last time that a query needs, by this host's clock.
#[derive(Debug, Clone, Copy)]
pub(super) struct Window {
    pub(super) since: Millis,
    pub(super) until: Millis,
}

impl Window {
    pub(super) fn union(self, other: Self) -> Self {
        Self { since: self.since.min(other.since), until: self.until.max(other.until) }
    }

    pub(super) fn overlaps(self, track: &Track) -> bool {
        let ends = track.samples.first().zip(track.samples.last());
        ends.is_some_and(|(first, last)| first.time <= self.until && last.time >= self.since)
    }
}

/// The samples of one series so far.
#[derive(Debug, Clone)]
pub(super) struct Gathered {
    window: Window,
    /// True if a gap ends the series. Otherwise its last value holds for PromQL's lookback.
    has_ends: bool,
    pub(super) samples: Vec<(Millis, f64)>,
    downsampled: Vec<Downsampled>,
    /// The longest time after the last sample that is no gap.
    pause: Millis,
    /// The time after the last sample at which the next one would have been taken.
    hold: Millis,
}

impl Gathered {
    pub(super) fn new(window: Window, has_ends: bool) -> Self {
        Self { window, has_ends, samples: Vec::new(), downsampled: Vec::new(), pause: 0, hold: 0 }
    }

    /// Adds the needed samples of the next track, and returns their number. `interval` is the
    /// configured one, because a downsampled track no longer knows its own.
    pub(super) fn add(&mut self, track: &Track, may_be_downsampled: bool, interval: Millis) -> usize {
        let resolution = track.resolution;
        let is_downsampled = may_be_downsampled && resolution >= DOWNSAMPLED_MIN;
        let pause = longest_pause(resolution);
        let since = self.window.since - if is_downsampled { Downsampled::margin(resolution) } else { 0 };
        let since = self.samples.last().map_or(since, |(last, _)| since.max(last + 1));
        // The samples after the window tell whether the series ends within it.
        let until = self.window.until + if self.has_ends { pause } else { 0 };
        let needed = &track.samples[track.samples.partition_point(|sample| sample.time < since)..];
        let needed = &needed[..needed.partition_point(|sample| sample.time <= until)];
        let Some(last) = needed.last() else { return 0 };

        let hold = if is_downsampled { interval.min(resolution) } else { resolution };
        self.pause = self.pause.max(pause);
        self.samples.reserve(needed.len() + 1);
        for run in needed.chunk_by(|one, next| next.time - one.time <= pause) {
            self.end_before(run[0].time, self.pause);
            self.samples.extend(run.iter().map(|sample| (sample.time, sample.value)));
            self.pause = pause;
            self.hold = hold;
        }
        if is_downsampled {
            self.downsampled.pop_if(|part| part.resolution == resolution);
            self.downsampled.push(Downsampled { until: last.time, resolution });
        }
        needed.len()
    }

    /// Ends the series if its next sample is overdue at `now`. If its container has ended, the
    /// sample cannot merely be late.
    pub(super) fn finish(&mut self, now: Millis, container_has_ended: impl FnOnce() -> bool) {
        let Some(&(last, _)) = self.samples.last().filter(|_| self.has_ends) else { return };
        let is_in_doubt = last < self.window.until && (self.hold..=self.pause).contains(&(now - last));
        self.end_before(now, if is_in_doubt && container_has_ended() { self.hold - 1 } else { self.pause });
    }

    /// Adds the mark of an end if more than `pause` passes between the last sample and `time`.
    fn end_before(&mut self, time: Millis, pause: Millis) {
        if let Some(&(last, _)) = self.samples.last().filter(|(last, _)| self.has_ends && time - last > pause) {
            self.samples.push((last + self.hold, STALE));
        }
    }

    /// Returns the series without labels, with times by the asking node's clock.
    pub(super) fn into_input(mut self, clock_offset_ms: Millis) -> Input {
        // Later samples were only needed to find the end.
        self.samples.truncate(self.samples.partition_point(|(time, _)| *time <= self.window.until));
        if clock_offset_ms != 0 {
            self.samples.iter_mut().for_each(|(time, _)| *time -= clock_offset_ms);
            self.downsampled.iter_mut().for_each(|part| part.until -= clock_offset_ms);
        }
        Input { samples: self.samples, downsampled: self.downsampled, ..Input::default() }
    }
}
