//! A timer for deadlines that move with every request.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::time::{Instant, Sleep};

/// Longer limits are cut to this, so that adding one to an instant cannot overflow.
const LIMIT_MAX: Duration = Duration::from_secs(365 * 24 * 3600);

/// A timer that stays registered when its deadline moves later. It then fires early once and sets
/// itself again, so a busy connection touches the timer wheel once in each period.
#[derive(Debug, Default)]
pub(super) struct Alarm(Option<Pin<Box<Sleep>>>);

impl Alarm {
    /// Returns `Ready` once `limit` has passed after `since`.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>, since: Instant, limit: Duration) -> Poll<()> {
        let deadline = since + limit.min(LIMIT_MAX);
        let sleep = self.0.get_or_insert_with(|| Box::pin(tokio::time::sleep_until(deadline)));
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
