//! A timer for time limits that start anew with every request.

use crate::timer::Timer;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::time::Instant;

/// Longer limits are cut to this, so that adding one to an instant cannot overflow.
const LIMIT_MAX: Duration = Duration::from_secs(365 * 24 * 3600);

/// A [`Timer`] whose deadline is a start and a limit.
#[derive(Debug, Default)]
pub(super) struct Alarm(Timer);

impl Alarm {
    /// Returns `Ready` once `limit` has passed after `since`.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>, since: Instant, limit: Duration) -> Poll<()> {
        self.0.poll_until(cx, since + limit.min(LIMIT_MAX))
    }
}
