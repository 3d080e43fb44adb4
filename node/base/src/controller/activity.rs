//! Slows down the polls of a node while nothing happens on its host.

use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

/// The time without activity after which a node is idle.
const IDLE_AFTER: Duration = Duration::from_secs(60);
/// The period of all polls on an idle node. The host is sampled as often.
pub const IDLE_POLL_EVERY: Duration = Duration::from_secs(10);

/// The time of the last change on this host; clones share it. The node's start is the first.
///
/// Changes on other hosts do not count, or a large mesh would never have an idle node.
#[derive(Debug, Clone)]
pub struct Activity {
    began: Instant,
    last: watch::Sender<Instant>,
}

impl Default for Activity {
    fn default() -> Self {
        Self { began: Instant::now(), last: watch::Sender::new(Instant::now()) }
    }
}

impl Activity {
    /// Records a change on this host, which ends the node's idleness.
    pub fn note(&self) {
        self.last.send_replace(Instant::now());
    }

    /// Returns the time until the next multiple of `period` since the node's start.
    #[must_use]
    pub fn until_tick(&self, period: Duration) -> Duration {
        let passed = self.began.elapsed().as_nanos().checked_rem(period.as_nanos()).unwrap_or(0);
        period - Duration::from_nanos(u64::try_from(passed).unwrap_or(0))
    }

    /// Waits for [`Self::until_tick`].
    pub async fn tick(&self, period: Duration) {
        sleep(self.until_tick(period)).await;
    }

    /// Like [`Self::until_tick`], with a period of at least [`IDLE_POLL_EVERY`] on an idle node.
    #[must_use]
    pub fn until_poll(&self, period: Duration) -> Duration {
        self.until_tick(if self.is_idle() { period.max(IDLE_POLL_EVERY) } else { period })
    }

    /// Waits for [`Self::until_poll`], or for the next tick after the node has become active.
    pub async fn poll_due(&self, period: Duration) {
        let mut changes = self.last.subscribe();
        if !self.is_idle() || timeout(self.until_poll(period), changes.changed()).await.is_ok() {
            self.tick(period).await;
        }
    }

    fn is_idle(&self) -> bool {
        self.last.borrow().elapsed() >= IDLE_AFTER
    }
}
