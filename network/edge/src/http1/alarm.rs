//! A timer for time limits that start anew with every request.

use crate::clock;
use crate::timer::Timer;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

/// Longer limits are cut to this, so that adding one to an instant cannot overflow.
const LIMIT_MAX: Duration = Duration::from_secs(365 * 24 * 3600);

/// Waits with the task's timer, or with a [`Timer`] of its own if the task has none.
#[derive(Debug, Default)]
pub(super) struct Alarm(Timer);

impl Alarm {
    /// Returns `Ready` once `limit` has passed after `since`.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>, since: Instant, limit: Duration) -> Poll<()> {
        let deadline = since + limit.min(LIMIT_MAX);
        clock::poll_until(cx, deadline).unwrap_or_else(|| self.0.poll_until(cx, deadline.into()))
    }
}
