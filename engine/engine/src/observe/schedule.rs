//! Decides when to take a sample and when to start a compaction.
//!
//! Timers run on the monotonic clock, so a jump of the system clock neither stops nor hastens
//! sampling. Each timer aims at a multiple of the interval on the system clock, so that the samples
//! of all processes have the same times.

use std::time::{Duration, Instant};

/// Delay of the first sample. A container that exits sooner is never sampled, and pays nothing.
const FIRST_DELAY_MS: u64 = 500;
/// Minimum time between compactions that start early because much data was handed over.
const EARLY_GAP_MS: u64 = 2000;

/// The timer of one sampler.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Schedule {
    interval_ms: u64,
    /// The time of the next sample.
    pub(crate) due: Instant,
}

impl Schedule {
    pub(crate) fn new(interval_ms: u64, clock: Instant) -> Self {
        let interval_ms = interval_ms.max(1);
        Self { interval_ms, due: clock + Duration::from_millis(FIRST_DELAY_MS.min(interval_ms)) }
    }

    /// Sets the next timer, and returns the time to record for a sample that is taken now: the
    /// nearest multiple of the interval if it is close, and otherwise the true time.
    pub(crate) fn fire(&mut self, clock: Instant, time_ms: u64) -> u64 {
        let interval = self.interval_ms;
        let tolerance = (interval / 4).min(250);
        let tick = (time_ms + tolerance) / interval * interval;
        self.due = clock + Duration::from_millis(tick + interval - time_ms);
        if tick.abs_diff(time_ms) <= tolerance { tick } else { time_ms }
    }
}

/// The work that has accumulated since the last compaction started.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Backlog {
    /// The start of the last compaction.
    pub(crate) since_ms: u64,
    /// Bytes that were handed over since then.
    pub(crate) bytes: u64,
}

impl Backlog {
    const VERSION: u64 = 1;

    /// Returns true if the period has passed, the clock was set back, or `bytes_max` is reached.
    pub(crate) fn is_due(self, time_ms: u64, period_ms: u64, bytes_max: u64) -> bool {
        let age = time_ms.abs_diff(self.since_ms);
        age >= period_ms || (age >= EARLY_GAP_MS && (self.bytes >= bytes_max || time_ms < self.since_ms))
    }

    pub(crate) fn encode(self) -> [[u8; 8]; 3] {
        [Self::VERSION, self.since_ms, self.bytes].map(u64::to_le_bytes)
    }

    pub(crate) fn decode(words: [[u8; 8]; 3]) -> Option<Self> {
        let [version, since_ms, bytes] = words.map(u64::from_le_bytes);
        (version == Self::VERSION).then_some(Self { since_ms, bytes })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_align_to_the_interval_whatever_the_clock_does() {
        let clock = Instant::now();
        let mut schedule = Schedule::new(10_000, clock);
        assert_eq!(schedule.due - clock, Duration::from_millis(500));
        for (time, recorded, pause) in [
            (1_003_700, 1_003_700, 6300),
            (1_010_011, 1_010_000, 9989),
            (1_019_998, 1_020_000, 10_002),
            (9_000_004_000, 9_000_004_000, 6000),
            (5000, 5000, 5000),
        ] {
            assert_eq!(schedule.fire(clock, time), recorded);
            assert_eq!(schedule.due - clock, Duration::from_millis(pause));
        }
    }

    #[test]
    fn compaction_is_due_by_age_by_size_and_after_the_clock_was_set_back() {
        let is_due = |time, bytes| Backlog { since_ms: 100_000, bytes }.is_due(time, 60_000, 50);
        assert!(!is_due(159_999, 49) && is_due(160_000, 0));
        assert!(!is_due(100_001, 50) && is_due(102_000, 50));
        assert!(!is_due(99_999, 0) && is_due(90_000, 0));
    }
}
