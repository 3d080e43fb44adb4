//! Repeats a step of one request or job until it has a result. Work that lasts as long as the node
//! belongs in a [controller](crate::controller).
//!
//! The functions take closures that return a future, because the compiler often cannot prove that
//! the future of an async closure is `Send`. A loop that changes its variables uses [`Attempts`].

use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// The number of separate timers in [`while_awake`]. A freeze ends only the one that runs.
const TIMEOUT_PARTS: u32 = 10;

/// Calls `is_done` at once and then after each `pause`, until it returns true.
pub async fn until<F: Future<Output = bool>>(pause: Duration, mut is_done: impl FnMut() -> F) {
    while !is_done().await {
        sleep(pause).await;
    }
}

/// Calls `attempt` at once and then after each `pause`, and returns its first success.
pub async fn until_ok<T, E, F: Future<Output = Result<T, E>>>(pause: Duration, mut attempt: impl FnMut() -> F) -> T {
    loop {
        if let Ok(value) = attempt().await {
            return value;
        }
        sleep(pause).await;
    }
}

/// Like [`until`] for a thread that may block. Gives up after `limit`.
pub fn blocking_until(limit: Duration, pause: Duration, mut is_done: impl FnMut() -> bool) {
    let began = std::time::Instant::now();
    while !is_done() && began.elapsed() < limit {
        std::thread::sleep(pause);
    }
}

/// Waits for the event `first`, and then for `span`, so that the caller handles its whole burst at
/// once. Returns `None` without delay if `first` does. Cancelling it may lose the event.
pub async fn burst<T>(span: Duration, first: impl Future<Output = Option<T>>) -> Option<T> {
    let event = first.await?;
    sleep(span).await;
    Some(event)
}

/// Returns the result of `work`, or `None` after `limit`. A freeze of the whole process stops the
/// work too, so it counts as a tenth of the limit at most.
pub async fn while_awake<T>(limit: Duration, work: impl Future<Output = T>) -> Option<T> {
    let mut work = std::pin::pin!(work);
    for _ in 0..TIMEOUT_PARTS {
        if let Ok(result) = timeout(limit / TIMEOUT_PARTS, &mut work).await {
            return Some(result);
        }
    }
    None
}

/// The pauses and the limit of a loop. Unlike a timeout, the limit never cancels an attempt.
pub struct Attempts {
    pauses: Box<dyn Iterator<Item = Duration> + Send + Sync>,
    deadline: Option<Instant>,
    has_begun: bool,
}

impl std::fmt::Debug for Attempts {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Attempts").field("deadline", &self.deadline).finish_non_exhaustive()
    }
}

impl Attempts {
    /// Allows one more attempt after each of `pauses`.
    #[must_use]
    pub fn with_pauses(pauses: impl Iterator<Item = Duration> + Send + Sync + 'static) -> Self {
        Self { pauses: Box::new(pauses), deadline: None, has_begun: false }
    }

    /// Allows any number of attempts.
    #[must_use]
    pub fn unlimited(pause: Duration) -> Self {
        Self::with_pauses(std::iter::repeat(pause))
    }

    /// Allows attempts until one ends after `limit` from now.
    #[must_use]
    pub fn within(limit: Duration, pause: Duration) -> Self {
        Self { deadline: Some(Instant::now() + limit), ..Self::unlimited(pause) }
    }

    /// Allows `count` attempts, and at least one.
    #[must_use]
    pub fn at_most(count: usize, pause: Duration) -> Self {
        Self::with_pauses(std::iter::repeat_n(pause, count.saturating_sub(1)))
    }

    /// Follows a failed attempt: pauses and returns true, or returns false at once at the limit.
    pub async fn again(&mut self) -> bool {
        if self.deadline.is_some_and(|deadline| Instant::now() >= deadline) {
            return false;
        }
        let Some(pause) = self.pauses.next() else { return false };
        sleep(pause).await;
        true
    }

    /// Like [`Self::again`] for the head of a loop: the first call returns true at once.
    pub async fn next(&mut self) -> bool {
        !std::mem::replace(&mut self.has_begun, true) || self.again().await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::ready;

    const SECOND: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn attempts_pause_only_between_each_other() {
        // The deadline counts from now, so it must come first.
        for mut attempts in [Attempts::within(2 * SECOND, SECOND), Attempts::at_most(3, SECOND)] {
            let began = Instant::now();
            let mut times = Vec::new();
            while attempts.next().await {
                times.push(began.elapsed().as_secs());
            }
            assert_eq!(times, [0, 1, 2]);
            assert_eq!(began.elapsed().as_secs(), 2);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn attempts_end_with_their_pauses() {
        let began = Instant::now();
        let mut attempts = Attempts::with_pauses([SECOND, 3 * SECOND].into_iter());
        let mut times = Vec::new();
        while attempts.next().await {
            times.push(began.elapsed().as_secs());
        }
        assert_eq!(times, [0, 1, 4]);
    }

    #[tokio::test(start_paused = true)]
    async fn only_an_event_starts_a_burst() {
        let began = Instant::now();
        assert_eq!(burst(SECOND, ready(None::<u8>)).await, None);
        assert_eq!(burst(SECOND, ready(Some(7))).await, Some(7));
        assert_eq!(began.elapsed().as_secs(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn a_freeze_does_not_use_up_a_limit() {
        let frozen = async {
            tokio::time::advance(60 * SECOND).await;
            std::future::pending::<()>().await;
        };
        let began = Instant::now();
        assert_eq!(while_awake(10 * SECOND, frozen).await, None);
        assert_eq!(began.elapsed().as_secs(), 69);
    }

    #[test]
    fn a_thread_polls_until_success_or_the_limit() {
        for (limit, expected) in [(Duration::MAX, 3), (Duration::ZERO, 1)] {
            let mut calls = 0;
            blocking_until(limit, Duration::ZERO, || {
                calls += 1;
                calls == 3
            });
            assert_eq!(calls, expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn polling_ends_with_the_first_success() {
        let began = Instant::now();
        until(SECOND, || ready(began.elapsed() >= 2 * SECOND)).await;
        let mut results = [Err(()), Ok(7)].into_iter();
        assert_eq!(until_ok(SECOND, || ready(results.next().expect("a result is left"))).await, 7);
        assert_eq!(began.elapsed().as_secs(), 3);
    }
}
