//! A timer for deadlines that move often and seldom expire.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::time::{Duration, Instant, Sleep, sleep_until};

/// Longer limits are cut to this, so that adding one to an instant cannot overflow.
const LIMIT_MAX: Duration = Duration::from_secs(365 * 24 * 3600);

/// A timer that registers on first use. Postponing its deadline costs nothing.
#[derive(Debug, Default)]
pub(crate) struct Timer(Option<Pin<Box<Sleep>>>);

impl Timer {
    /// Returns `Ready` once `limit` has passed after `since`.
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>, since: std::time::Instant, limit: Duration) -> Poll<()> {
        self.poll_until(cx, (since + limit.min(LIMIT_MAX)).into())
    }

    /// Returns `Ready` once `deadline` has passed. Each call may name another deadline.
    pub(crate) fn poll_until(&mut self, cx: &mut Context<'_>, deadline: Instant) -> Poll<()> {
        let sleep = self.0.get_or_insert_with(|| Box::pin(sleep_until(deadline)));
        if deadline < sleep.deadline() {
            sleep.as_mut().reset(deadline);
        }
        loop {
            ready!(sleep.as_mut().poll(cx));
            if sleep.deadline() >= deadline {
                return Poll::Ready(());
            }
            sleep.as_mut().reset(deadline);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::poll_fn;

    #[tokio::test]
    async fn the_timer_follows_a_deadline_that_moves_in_either_direction() {
        for first in [Duration::from_millis(5), Duration::MAX] {
            let mut timer = Timer::default();
            let since = std::time::Instant::now();
            let limit = Duration::from_millis(30);
            let _ = poll_fn(|cx| Poll::Ready(timer.poll(cx, since, first))).await;
            poll_fn(|cx| timer.poll(cx, since, limit)).await;
            assert!(since.elapsed() >= limit);
        }
    }
}
