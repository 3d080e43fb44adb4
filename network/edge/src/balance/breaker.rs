//! The circuit breaker of a route.

use routes::upstream::CircuitBreaker;
use std::time::{Duration, Instant};

/// The breaker judges the requests of the current and the previous period of this length.
const PERIOD: Duration = Duration::from_secs(5);
/// Fewer requests do not open the circuit, because one failure would be too large a share.
const REQUESTS_MIN: u64 = 10;

#[derive(Debug, Clone)]
pub(super) enum Breaker {
    /// Requests pass.
    Closed { since: Instant, current: Counts, previous: Counts },
    /// Requests are refused. One trial request passes each time that `open_ms` has gone by.
    Open { since: Instant },
}

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Counts {
    requests: u64,
    failures: u64,
}

impl Breaker {
    pub(super) fn closed(now: Instant) -> Self {
        Self::Closed { since: now, current: Counts::default(), previous: Counts::default() }
    }

    pub(super) fn is_open(&self) -> bool {
        matches!(self, Self::Open { .. })
    }

    /// Returns true if a new request may pass.
    pub(super) fn admit(&mut self, now: Instant, settings: CircuitBreaker) -> bool {
        let Self::Open { since } = self else { return true };
        let is_due = now.saturating_duration_since(*since) >= Duration::from_millis(settings.open_ms);
        if is_due {
            *since = now;
        }
        is_due
    }

    /// Records the result of a request. `trial` is true if it started while the circuit was open.
    pub(super) fn record(&mut self, now: Instant, settings: CircuitBreaker, trial: bool, failed: bool) {
        match self {
            Self::Open { .. } if trial && !failed => *self = Self::closed(now),
            Self::Open { .. } => {}
            Self::Closed { since, current, previous } => {
                let age = now.saturating_duration_since(*since);
                if age >= PERIOD {
                    *previous = if age < 2 * PERIOD { *current } else { Counts::default() };
                    (*since, *current) = (now, Counts::default());
                }
                current.requests += 1;
                current.failures += u64::from(failed);
                let requests = current.requests + previous.requests;
                let failures = current.failures + previous.failures;
                if failed
                    && requests >= REQUESTS_MIN
                    && failures * 100 >= requests * u64::from(settings.failure_percent)
                {
                    *self = Self::Open { since: now };
                }
            }
        }
    }
}
