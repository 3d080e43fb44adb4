//! Computes pauses that double after each failure.

use std::ops::{Add, Sub};

/// Doubles `pause` a number of `times`, up to `max`. It takes milliseconds or a `Duration`, and
/// never overflows.
pub fn doubled<T: Copy + Ord + Add<Output = T> + Sub<Output = T>>(pause: T, times: u32, max: T) -> T {
    // No pause has more bits, so further rounds would change nothing.
    (0..times.min(u128::BITS)).fold(pause.min(max), |pause, _| pause + pause.min(max - pause))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn a_pause_doubles_up_to_its_maximum() {
        assert_eq!([0, 1, 2, 3].map(|times| doubled(100_u64, times, 500)), [100, 200, 400, 500]);
        assert_eq!(doubled(900_u64, 0, 500), 500);
        assert_eq!(doubled(Duration::from_nanos(1), u32::MAX, Duration::MAX), Duration::MAX);
    }
}
