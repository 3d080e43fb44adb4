//! Decides whether to restart an exited container, and after what delay. This module never reads
//! the clock; the caller passes in how long the container ran.

use container::RestartPolicy;
use serde::{Deserialize, Serialize};

/// The initial restart delay, as documented by docker.
pub const PAUSE_FIRST_MS: u64 = 100;
/// The maximum restart delay, as documented by docker.
pub const PAUSE_MAX_MS: u64 = 60_000;
/// A run at least this long resets the restart backoff, as documented by docker.
pub const GOOD_RUN_MS: u64 = 10_000;

/// The state from which a container's next restart delay is computed. It is saved in `state.json`,
/// so that the delay keeps growing even if the container's monitor process is replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Backoff {
    /// The most recent delay; 0 before the first restart.
    pause_ms: u64,
    /// Number of restarts since the last run of at least [`GOOD_RUN_MS`].
    failures: u32,
}

impl Backoff {
    /// Returns the delay before the pending restart in milliseconds.
    pub fn pause_ms(&self) -> u64 {
        self.pause_ms
    }

    /// Drops the delay of the pending restart, but keeps the number of failures.
    pub(crate) fn clear_pause(&mut self) {
        self.pause_ms = 0;
    }

    /// Records an exit. Returns the restart delay in milliseconds, or `None` if the container stays
    /// stopped.
    pub fn after_exit(
        &mut self,
        policy: RestartPolicy,
        exit_code: i32,
        ran_ms: u64,
        stopped_by_hand: bool,
    ) -> Option<u64> {
        if ran_ms >= GOOD_RUN_MS {
            *self = Self::default();
        }
        let again = match policy {
            _ if stopped_by_hand => false,
            RestartPolicy::No => false,
            RestartPolicy::Always | RestartPolicy::UnlessStopped => true,
            RestartPolicy::OnFailure { max } => exit_code != 0 && (max == 0 || self.failures < max),
        };
        if !again {
            return None;
        }
        self.failures += 1;
        self.pause_ms =
            if self.pause_ms == 0 { PAUSE_FIRST_MS } else { text::backoff::doubled(self.pause_ms, 1, PAUSE_MAX_MS) };
        Some(self.pause_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_doubles_up_to_a_minute_and_resets_after_a_long_run() {
        let mut backoff = Backoff::default();
        let pauses: Vec<_> = (0..12).map(|_| backoff.after_exit(RestartPolicy::Always, 1, 5, false).unwrap()).collect();
        assert_eq!(&pauses[..4], [100, 200, 400, 800]);
        assert_eq!(pauses[11], PAUSE_MAX_MS);
        assert_eq!(backoff.after_exit(RestartPolicy::Always, 0, GOOD_RUN_MS, false), Some(PAUSE_FIRST_MS));
    }

    #[test]
    fn on_failure_counts_and_ignores_success() {
        let policy: RestartPolicy = "on-failure:2".parse().unwrap();
        let mut backoff = Backoff::default();
        assert!(backoff.after_exit(policy, 0, 1, false).is_none());
        assert!(backoff.after_exit(policy, 1, 1, false).is_some());
        assert!(backoff.after_exit(policy, 1, 1, false).is_some());
        assert!(backoff.after_exit(policy, 1, 1, false).is_none());
    }

    #[test]
    fn manual_stop_overrides_every_policy() {
        for policy in [RestartPolicy::Always, RestartPolicy::UnlessStopped, RestartPolicy::OnFailure { max: 0 }] {
            assert!(Backoff::default().after_exit(policy, 1, 1, true).is_none());
        }
    }
}
