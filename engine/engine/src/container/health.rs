//! Health check state machine: schedules probes and evaluates their results. It never reads the
//! clock; the caller passes in the time.

use container::{HealthCheck, HealthStatus};
use serde::{Deserialize, Serialize};
use text::time::Nanos;

/// Number of probe results kept for `inspect`, as in docker.
pub const LOG_ENTRIES_MAX: usize = 5;
/// Maximum stored output of one probe in bytes, as in docker.
pub const OUTPUT_BYTES_MAX: usize = 4096;

/// Returns the interval between probes in nanoseconds.
pub fn interval_ns(check: &HealthCheck) -> u64 {
    or_default(check.interval, 30_000_000_000)
}

/// Returns the probe timeout in nanoseconds.
pub fn timeout_ns(check: &HealthCheck) -> u64 {
    or_default(check.timeout, 30_000_000_000)
}

fn or_default(value: u64, default: u64) -> u64 {
    if value == 0 { default } else { value }
}

/// Serializes a health check for the container's JSON files, with durations in nanoseconds. Other
/// shoal versions read those files, so the format must not change.
pub(crate) mod stored {
    use container::HealthCheck;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    #[derive(Default, Serialize, Deserialize)]
    #[serde(default)]
    struct Stored {
        test: Vec<String>,
        interval: u64,
        timeout: u64,
        start_period: u64,
        start_interval: u64,
        retries: u32,
    }

    pub(crate) fn serialize<S: Serializer>(check: &Option<HealthCheck>, output: S) -> Result<S::Ok, S::Error> {
        let stored = check.clone().map(|check| {
            let HealthCheck { test, interval, timeout, retries, start_period, start_interval } = check;
            Stored { test, interval, timeout, start_period, start_interval, retries }
        });
        stored.serialize(output)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(input: D) -> Result<Option<HealthCheck>, D::Error> {
        let stored = Option::<Stored>::deserialize(input)?;
        Ok(stored.map(|stored| {
            let Stored { test, interval, timeout, start_period, start_interval, retries } = stored;
            HealthCheck { test, interval, timeout, retries, start_period, start_interval }
        }))
    }
}

/// The result of one health probe.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Entry {
    pub start: Nanos,
    pub end: Nanos,
    /// The probe's exit code: 0 means healthy, 1 unhealthy, and -1 that the probe timed out.
    pub exit_code: i32,
    /// The probe's output, truncated to [`OUTPUT_BYTES_MAX`].
    pub output: String,
}

/// A container's health status and recent probe results.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Health {
    pub status: HealthStatus,
    /// Number of consecutive failed probes.
    pub failing_streak: u32,
    /// The last [`LOG_ENTRIES_MAX`] results, oldest first.
    pub log: Vec<Entry>,
}

impl Default for Health {
    /// Returns the health of a container that has just started.
    fn default() -> Self {
        Self { status: HealthStatus::Starting, failing_streak: 0, log: Vec::new() }
    }
}

impl Health {
    /// Records a probe result and returns true if the status changed. `age` is the container's
    /// uptime in nanoseconds.
    pub fn record(&mut self, check: &HealthCheck, entry: Entry, age: u64) -> bool {
        let before = self.status;
        if entry.exit_code == 0 {
            self.failing_streak = 0;
            self.status = HealthStatus::Healthy;
        } else if !(self.status == HealthStatus::Starting && age < check.start_period) {
            self.failing_streak += 1;
            if u64::from(self.failing_streak) >= or_default(u64::from(check.retries), 3) {
                self.status = HealthStatus::Unhealthy;
            }
        }
        self.log.push(entry);
        if self.log.len() > LOG_ENTRIES_MAX {
            self.log.remove(0);
        }
        self.status != before
    }

    /// Returns the delay from the end of one probe to the start of the next, in nanoseconds.
    pub fn pause(&self, check: &HealthCheck, age: u64) -> u64 {
        if self.status == HealthStatus::Starting && age < check.start_period {
            or_default(check.start_interval, 5_000_000_000).min(interval_ns(check))
        } else {
            interval_ns(check)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn result(exit_code: i32) -> Entry {
        Entry { exit_code, ..Entry::default() }
    }

    #[test]
    fn three_failures_in_a_row_make_it_unhealthy_and_one_success_healthy_again() {
        let check = HealthCheck::default();
        let mut health = Health::default();
        assert!(!health.record(&check, result(1), 0));
        assert!(!health.record(&check, result(1), 0));
        assert!(health.record(&check, result(1), 0));
        assert_eq!(health.status, HealthStatus::Unhealthy);
        assert!(health.record(&check, result(0), 0));
        assert_eq!((health.status, health.failing_streak), (HealthStatus::Healthy, 0));
    }

    #[test]
    fn failures_of_the_start_period_do_not_count() {
        let check = HealthCheck { start_period: 10, retries: 1, ..HealthCheck::default() };
        let mut health = Health::default();
        health.record(&check, result(1), 5);
        assert_eq!(health.status, HealthStatus::Starting);
        health.record(&check, result(1), 11);
        assert_eq!(health.status, HealthStatus::Unhealthy);
    }

    #[test]
    fn only_the_last_results_are_kept() {
        let mut health = Health::default();
        for code in 0..9 {
            health.record(&HealthCheck::default(), result(code), 0);
        }
        assert_eq!(health.log.iter().map(|entry| entry.exit_code).collect::<Vec<_>>(), [4, 5, 6, 7, 8]);
    }
}
