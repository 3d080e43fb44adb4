//! The load, latency and health of one backend, as one route sees them.

use super::hash;
use http::HeaderValue;
use routes::snapshot::Backend;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The failures in a row that eject a backend. A single one may be the request's fault.
const FAILURES_TO_EJECT: u32 = 3;
/// The length of the first ejection. It doubles while the backend keeps failing.
const EJECTION_MIN: Duration = Duration::from_secs(4);
/// The longest ejection, and so the longest time that a recovered backend stays unused.
const EJECTION_MAX: Duration = Duration::from_secs(32);
/// The time constant with which old latencies lose their influence, in seconds.
const LATENCY_DECAY_S: f64 = 5.0;
/// Each failure doubles the latency estimate up to this many seconds. Otherwise a backend that
/// fails quickly would attract requests.
const LATENCY_PENALTY_MAX_S: f64 = 10.0;
/// Slow start raises a weight in this many steps.
const SLOW_START_STEPS: u64 = 100;

/// The result of one attempt at a backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// The backend sent a response head, or accepted a TCP connection (with status 200).
    Answered(http::StatusCode),
    /// No connection could be opened.
    Unreachable,
    /// The backend reset the connection, sent nonsense or stayed silent.
    Failed,
}

impl Outcome {
    pub(super) fn is_failure(self) -> bool {
        match self {
            Self::Answered(status) => status.is_server_error(),
            Self::Unreachable | Self::Failed => true,
        }
    }
}

#[derive(Debug, Clone)]
pub(super) struct Member {
    /// Unique in the route, and never used again.
    pub(super) id: u64,
    pub(super) backend: Arc<Backend>,
    /// The hash of the backend's name.
    pub(super) token: u64,
    pub(super) local: bool,
    /// The `Set-Cookie` value that leads to this backend.
    pub(super) cookie: Option<HeaderValue>,
    pub(super) open: u32,
    /// The running total of smooth weighted round robin.
    pub(super) credit: i64,
    /// The start of slow start.
    warming_since: Option<Instant>,
    /// The peak EWMA of the latency in seconds, and the time of its last sample.
    latency: Option<(f64, Instant)>,
    failures: u32,
    /// The start and length of the last ejection. An answer clears it.
    ejection: Option<(Instant, Duration)>,
}

impl Member {
    pub(super) fn new(id: u64, backend: Arc<Backend>, warming_since: Option<Instant>) -> Self {
        Self {
            id,
            token: hash::of(backend.name.as_bytes()),
            backend,
            local: false,
            cookie: None,
            open: 0,
            credit: 0,
            warming_since,
            latency: None,
            failures: 0,
            ejection: None,
        }
    }

    /// Returns the weight, reduced during slow start, and scaled by [`SLOW_START_STEPS`].
    pub(super) fn weight(&self, now: Instant, slow_start_ms: u64) -> u64 {
        let steps = match self.warming_since {
            Some(since) if slow_start_ms > 0 => {
                let elapsed = now.saturating_duration_since(since).as_millis();
                let steps = elapsed * u128::from(SLOW_START_STEPS) / u128::from(slow_start_ms);
                u64::try_from(steps).unwrap_or(u64::MAX).clamp(1, SLOW_START_STEPS)
            }
            _ => SLOW_START_STEPS,
        };
        u64::from(self.backend.weight) * steps
    }

    pub(super) fn is_ejected(&self, now: Instant) -> bool {
        self.ejection.is_some_and(|(since, length)| now < since + length)
    }

    pub(super) fn record_answer(&mut self, now: Instant) {
        if self.is_ejected(now) {
            self.warming_since = Some(now);
        }
        (self.failures, self.ejection) = (0, None);
    }

    /// Counts a failure, and ejects the backend if it is due and `may_eject` allows it.
    pub(super) fn record_failure(&mut self, now: Instant, may_eject: bool) {
        self.failures = self.failures.saturating_add(1);
        if may_eject && self.failures >= FAILURES_TO_EJECT && !self.is_ejected(now) {
            let length = self.ejection.map_or(EJECTION_MIN, |(_, last)| (2 * last).min(EJECTION_MAX));
            self.ejection = Some((now, length));
            self.warming_since = Some(now + length);
        }
    }

    /// Returns the latency estimate in seconds. It decays without samples, so that a backend that
    /// was slow gets another request in the end.
    pub(super) fn latency(&self, now: Instant) -> Option<f64> {
        self.latency.map(|(estimate, at)| estimate * decay(now, at))
    }

    /// Adds a sample. A higher one replaces the estimate, and a lower one is averaged in.
    pub(super) fn record_latency(&mut self, now: Instant, elapsed: Duration, failed: bool) {
        let mut sample = elapsed.as_secs_f64();
        if failed {
            sample = sample.max((2.0 * self.latency(now).unwrap_or(sample)).min(LATENCY_PENALTY_MAX_S));
        }
        let estimate = match self.latency {
            Some((estimate, at)) if estimate * decay(now, at) > sample => sample + (estimate - sample) * decay(now, at),
            _ => sample,
        };
        self.latency = Some((estimate, now));
    }
}

fn decay(now: Instant, since: Instant) -> f64 {
    (-now.saturating_duration_since(since).as_secs_f64() / LATENCY_DECAY_S).exp()
}
