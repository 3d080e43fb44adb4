//! The clock of a node.

use service::Ms;
use tokio::time::Instant;

/// A monotonic millisecond clock. It starts at the current Unix time and is not affected by later
/// changes to the system clock. It follows tokio's clock, which a test can pause.
#[derive(Debug, Clone, Copy)]
pub struct Clock {
    base_ms: Ms,
    began: Instant,
}

impl Clock {
    /// Starts a clock at the current system time.
    #[must_use]
    pub fn start() -> Self {
        Self::start_at(kernel::time::now_ms())
    }

    /// Starts a clock at `base_ms`, as if the system clock showed that time.
    #[must_use]
    pub fn start_at(base_ms: Ms) -> Self {
        Self { base_ms, began: Instant::now() }
    }

    /// Returns the system time in ms since 1970, for timestamps shared with other hosts. Unlike
    /// [`Self::now`], this is not monotonic.
    #[must_use]
    pub fn unix_ms(&self) -> Ms {
        kernel::time::now_ms()
    }

    /// Returns the time since the start of the clock.
    #[must_use]
    pub fn uptime(&self) -> std::time::Duration {
        self.began.elapsed()
    }

    /// Returns the monotonic time, for measuring intervals on this host.
    #[must_use]
    pub fn now(&self) -> Ms {
        self.base_ms + u64::try_from(self.began.elapsed().as_millis()).unwrap_or(0)
    }
}
