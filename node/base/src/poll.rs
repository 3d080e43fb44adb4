//! Repeats a step of one request or job until it has a result. Work that lasts as long as the node
//! belongs in a [controller](crate::controller).
//!
//! The functions take closures that return a future, because the compiler often cannot prove that
//! the future of an async closure is `Send`. A loop that changes its variables uses [`Attempts`].

use std::time::Duration;
use tokio::time::{Instant, sleep};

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

/// The pauses and the limit of a loop. Unlike a timeout, the limit never cancels an attempt.
#[derive(Debug)]
pub struct Attempts {
    pause: Duration,
    limit: Limit,
    has_begun: bool,
}

#[derive(Debug)]
enum Limit {
    Deadline(Instant),
    Repeats(usize),
}

impl Attempts {
    /// Allows attempts until one ends after `limit` from now.
    #[must_use]
    pub fn within(limit: Duration, pause: Duration) -> Self {
        Self { pause, limit: Limit::Deadline(Instant::now() + limit), has_begun: false }
    }

    /// Allows `count` attempts, and at least one.
    #[must_use]
    pub fn at_most(count: usize, pause: Duration) -> Self {
        Self { pause, limit: Limit::Repeats(count.saturating_sub(1)), has_begun: false }
    }

    /// Follows a failed attempt: pauses and returns true, or returns false at once at the limit.
    pub async fn again(&mut self) -> bool {
        match &mut self.limit {
            Limit::Deadline(deadline) if Instant::now() < *deadline => {}
            Limit::Repeats(left) if *left > 0 => *left -= 1,
            _ => return false,
        }
        sleep(self.pause).await;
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
    async fn polling_ends_with_the_first_success() {
        let began = Instant::now();
        until(SECOND, || ready(began.elapsed() >= 2 * SECOND)).await;
        let mut results = [Err(()), Ok(7)].into_iter();
        assert_eq!(until_ok(SECOND, || ready(results.next().expect("a result is left"))).await, 7);
        assert_eq!(began.elapsed().as_secs(), 3);
    }
}
