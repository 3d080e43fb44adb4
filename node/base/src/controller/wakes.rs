//! The changes that start a pass of a controller.

use crate::tables::Record;
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream, SelectAll};
use futures::{FutureExt as _, Stream, StreamExt as _};
use p2p::Mesh;
use p2p::mesh::Error;
use p2p::table::Table;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// The default pause after a wake-up, so that one pass reads a burst of changes.
const BATCH: Duration = Duration::from_millis(20);
/// Maximum number of wake-ups that one pass consumes, so that a flood cannot delay it.
const PENDING_MAX: usize = 4_096;

/// The sources of a controller's wake-ups. A change during a pass starts another pass.
#[must_use]
#[expect(missing_debug_implementations, reason = "it consists of streams")]
pub struct Wakes {
    sources: SelectAll<BoxStream<'static, ()>>,
    batch: Duration,
    pace: Option<Pace>,
    pub(super) first_delay: Duration,
}

struct Pace {
    every: Duration,
    burst: u32,
    /// The time until which the passes so far would last if each took `every`.
    used_until: Instant,
}

impl Default for Wakes {
    fn default() -> Self {
        Self { sources: SelectAll::new(), batch: BATCH, pace: None, first_delay: Duration::ZERO }
    }
}

fn changes<T: Send + Sync + 'static>(signal: watch::Receiver<T>) -> impl Stream<Item = ()> + Send {
    stream::unfold(signal, |mut signal| async move {
        signal.changed().await.ok()?;
        Some(((), signal))
    })
}

impl Wakes {
    /// Wakes when `signal` changes, such as that of a followed table or of the scheduler's state.
    pub fn on<T: Send + Sync + 'static>(self, signal: watch::Receiver<T>) -> Self {
        self.on_stream(changes(signal))
    }

    /// Wakes when any row of `table` changes, for a controller that keeps no copy of the rows.
    pub fn on_table(self, mesh: &Mesh, table: Table) -> Self {
        let mesh = mesh.clone();
        self.on_subscription(Box::pin(async move { mesh.signal(table, Box::new(|_| true)).await }))
    }

    /// Wakes when a row of `record` changes.
    pub fn on_record<T: Send + 'static>(self, mesh: &Mesh, record: &'static Record<T>) -> Self {
        let mesh = mesh.clone();
        self.on_subscription(Box::pin(async move { record.signal(&mesh).await }))
    }

    fn on_subscription(self, subscribe: BoxFuture<'static, Result<watch::Receiver<()>, Error>>) -> Self {
        self.on_stream(stream::once(subscribe).flat_map(stream::iter).flat_map(|mut signal| {
            // A new subscription wakes too, because it lacks the earlier changes.
            signal.mark_changed();
            changes(signal)
        }))
    }

    /// Wakes for each item of `source`. The driver polls it only between passes.
    pub fn on_stream(mut self, source: impl Stream<Item = ()> + Send + 'static) -> Self {
        self.sources.push(source.boxed());
        self
    }

    /// Sets the pause between a wake-up and its pass.
    pub fn batched(self, batch: Duration) -> Self {
        Self { batch, ..self }
    }

    /// Limits the passes to one in each period `every`, once `burst` passes have come faster.
    pub fn paced(self, every: Duration, burst: u32) -> Self {
        Self { pace: Some(Pace { every, burst, used_until: Instant::now() }), ..self }
    }

    /// Wakes without a pause when `signal` changes. Only the earlier sources stay batched.
    pub fn or_at_once(self, signal: watch::Receiver<()>) -> Self {
        let urgent = Self::default().batched(Duration::ZERO).first_after(self.first_delay).on(signal);
        urgent.on_stream(stream::unfold(self, |mut earlier| async move {
            earlier.wait().await;
            earlier.clear();
            Some(((), earlier))
        }))
    }

    /// Delays the first pass after the start of the node.
    pub fn first_after(self, first_delay: Duration) -> Self {
        Self { first_delay, ..self }
    }

    /// Waits for a wake-up, and then for the rest of its burst.
    pub(super) async fn wait(&mut self) {
        if self.sources.next().await.is_none() {
            std::future::pending::<()>().await;
        }
        tokio::time::sleep(self.batch).await;
    }

    /// Waits until [`Self::paced`] allows another pass.
    pub(super) async fn keep_pace(&mut self) {
        let Some(pace) = &mut self.pace else { return };
        let now = Instant::now();
        pace.used_until = pace.used_until.max(now) + pace.every;
        tokio::time::sleep((pace.used_until - now).saturating_sub(pace.every * pace.burst)).await;
    }

    /// Drops the pending wake-ups, because the pass that follows sees their changes.
    pub(super) fn clear(&mut self) {
        for _ in 0..PENDING_MAX {
            if self.sources.next().now_or_never().flatten().is_none() {
                break;
            }
        }
    }
}
