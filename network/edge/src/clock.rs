//! Gives the task of a connection one timer, and one reading of the clock for each wake-up.
//!
//! A small request needs the time in seven places and sets two time limits. Inside [`share`], it
//! reads the clock twice and usually touches no timer.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::{Context, Poll};
use std::time::Instant;
use tokio::time::Sleep;

thread_local! {
    /// Identifies the waker of the poll that runs inside [`share`], if there is one.
    static TASK: Cell<Option<*const ()>> = const { Cell::new(None) };
    /// The reading of that poll.
    static NOW: Cell<Option<Instant>> = const { Cell::new(None) };
    /// The earliest deadline that the poll waits for.
    static DEADLINE: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// Runs `future` with a shared clock and timer. A spawned task must await the result directly, so
/// that all polls have the same waker.
pub(crate) fn share<F: Future + Unpin>(mut future: F) -> impl Future<Output = F::Output> {
    let mut timer: Option<(Instant, Pin<Box<Sleep>>)> = None;
    poll_fn(move |cx| {
        TASK.set(Some(cx.waker().data()));
        let _end = EndOfPoll;
        let result = Pin::new(&mut future).poll(cx);
        // A timer that fires too early stays. The poll that it causes names the deadline again.
        if let Some(deadline) = DEADLINE.get()
            && !timer.as_ref().is_some_and(|(at, _)| now() < *at && *at <= deadline)
        {
            timer = Some((deadline, start_timer(cx, deadline)));
        }
        result
    })
}

/// Returns the current time. Inside [`share`], all calls during one poll return the same.
pub(crate) fn now() -> Instant {
    NOW.get().unwrap_or_else(|| {
        let now = Instant::now();
        NOW.set(TASK.get().and(Some(now)));
        now
    })
}

/// Makes the next [`now`] read the clock. Call this after work that can take long.
pub(crate) fn expire() {
    NOW.set(None);
}

/// Waits for `deadline` with the task's timer. Returns `None` if the task has none.
pub(crate) fn poll_until(cx: &Context<'_>, deadline: Instant) -> Option<Poll<()>> {
    if TASK.get() != Some(cx.waker().data()) {
        return None;
    }
    if now() >= deadline {
        return Some(Poll::Ready(()));
    }
    DEADLINE.set(Some(DEADLINE.get().map_or(deadline, |other| other.min(deadline))));
    Some(Poll::Pending)
}

#[cold]
fn start_timer(cx: &mut Context<'_>, deadline: Instant) -> Pin<Box<Sleep>> {
    let mut sleep = Box::pin(tokio::time::sleep_until(deadline.into()));
    // The timer is polled only once, so it must register even if the task has used up its budget.
    if pin!(tokio::task::unconstrained(sleep.as_mut())).poll(cx).is_ready() {
        cx.waker().wake_by_ref();
    }
    sleep
}

/// Ends the sharing, also after a panic.
struct EndOfPoll;

impl Drop for EndOfPoll {
    fn drop(&mut self) {
        TASK.set(None);
        NOW.set(None);
        DEADLINE.set(None);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    fn later() -> Instant {
        std::thread::sleep(Duration::from_millis(1));
        now()
    }

    #[tokio::test]
    async fn a_reading_lasts_for_one_poll_or_until_it_expires() {
        let steps = async {
            let first = now();
            assert_eq!(later(), first);
            tokio::task::yield_now().await;
            let second = later();
            expire();
            let third = later();
            assert!(first < second && second < third);
        };
        share(pin!(steps)).await;
        assert!(now() < later());
    }

    #[tokio::test]
    async fn the_timer_follows_a_deadline_that_moves_in_either_direction() {
        const HOUR_MS: u64 = 3_600_000;
        for (abandoned_ms, awaited_ms) in [(HOUR_MS, 5), (5, 20)] {
            let start = Instant::now();
            let after = move |ms| start + Duration::from_millis(ms);
            let steps = async move {
                poll_fn(|cx| Poll::Ready(poll_until(cx, after(abandoned_ms)).is_some())).await;
                tokio::task::yield_now().await;
                poll_fn(|cx| {
                    let result = poll_until(cx, after(awaited_ms)).unwrap();
                    // A later deadline in the same poll must not replace the earlier one.
                    _ = poll_until(cx, after(HOUR_MS));
                    result
                })
                .await;
            };
            let local = tokio::task::LocalSet::new();
            let task = local.run_until(local.spawn_local(share(Box::pin(steps))));
            tokio::time::timeout(Duration::from_secs(60), task).await.unwrap().unwrap();
            assert!(now() >= after(awaited_ms));
        }
    }
}
