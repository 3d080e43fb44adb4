//! Helpers that poll a condition with a timeout. Tests use them instead of fixed sleeps.
//!
//! `SHOAL_TIME_SCALE` multiplies each timeout.

use std::time::{Duration, Instant};

/// Polling interval. It is short so that a test continues soon after its condition holds.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The longest pause between two polls of an expensive condition.
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(300);
/// If [`eventually`] waits longer than this, it prints the elapsed time. This shows which steps
/// were slow if the test fails later.
const SLOW_WAIT: Duration = Duration::from_secs(2);

/// Polls `condition` until it returns a value or `within` has passed.
///
/// # Panics
/// Panics on timeout. The message includes `what`.
pub fn eventually<T>(what: &str, within: Duration, condition: impl FnMut() -> Option<T>) -> T {
    let began = Instant::now();
    let value = soon(within, condition)
        .unwrap_or_else(|| panic!("timed out after {:.1?} waiting for: {what}", began.elapsed()));
    if began.elapsed() > SLOW_WAIT {
        println!("after {:.1} s: {what}", began.elapsed().as_secs_f64());
    }
    value
}

/// Polls `condition` until it returns a value, or returns `None` after `within`. Meant for cleanup
/// code, which must not panic.
pub fn soon<T>(within: Duration, mut condition: impl FnMut() -> Option<T>) -> Option<T> {
    let began = Instant::now();
    let deadline = began + testkit::scaled(within);
    loop {
        let polled = Instant::now();
        if let Some(value) = condition() {
            return Some(value);
        }
        if Instant::now() >= deadline {
            return None;
        }
        std::thread::sleep(pause(polled.elapsed(), began.elapsed()));
    }
}

/// Returns the pause after a poll that took `cost`. Most conditions run a program, and polling them
/// without rest would keep a core busy. The pause stays short compared with the wait so far.
fn pause(cost: Duration, waited: Duration) -> Duration {
    (cost * 4).min(waited / 2).clamp(POLL_INTERVAL, POLL_INTERVAL_MAX)
}

/// Sleeps for `rhythm`, the delay between two requests of a test's load generator. To wait for a
/// condition, use [`eventually`] instead.
pub fn pace(rhythm: Duration) {
    std::thread::sleep(rhythm);
}

/// Asserts that `value` stays constant for the duration `during`.
///
/// # Panics
/// Panics if the value changes. The message includes `what`.
pub fn unchanged<T: PartialEq + std::fmt::Debug>(what: &str, during: Duration, mut value: impl FnMut() -> T) {
    let began = Instant::now();
    let first = value();
    let interval = pause(began.elapsed(), during / 4);
    loop {
        std::thread::sleep(interval);
        assert_eq!(first, value(), "changed: {what}");
        if began.elapsed() >= during {
            break;
        }
    }
}
