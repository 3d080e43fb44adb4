//! The changes that start a pass of a controller.

use super::Controller;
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
pub(super) struct Wakes {
    sources: SelectAll<BoxStream<'static, ()>>,
    batch: Duration,
    pace: Option<Pace>,
    first_delay: Option<Duration>,
}

struct Pace {
    every: Duration,
    burst: u32,
    /// The time until which the passes so far would last if each took `every`.
    used_until: Instant,
}

impl Default for Wakes {
    fn default() -> Self {
        Self { sources: SelectAll::new(), batch: BATCH, pace: None, first_delay: None }
    }
}

fn changes<T: Send + Sync + 'static>(signal: watch::Receiver<T>) -> impl Stream<Item = ()> + Send {
    stream::unfold(signal, |mut signal| async move {
        signal.changed().await.ok()?;
        Some(((), signal))
    })
}

impl Controller {
    /// Wakes when `signal` changes, such as that of a followed table or of the scheduler's state.
    pub fn on<T: Send + Sync + 'static>(&mut self, signal: watch::Receiver<T>) -> &mut Self {
        self.on_stream(changes(signal))
    }

    /// Wakes when any row of `table` changes, for a controller that keeps no copy of the rows.
    pub fn on_table(&mut self, mesh: &Mesh, table: Table) -> &mut Self {
        let mesh = mesh.clone();
        self.on_subscription(Box::pin(async move { mesh.signal(table, Box::new(|_| true)).await }))
    }

    /// Wakes when a row of `record` changes.
    pub fn on_record<T: Send + 'static>(&mut self, mesh: &Mesh, record: &'static Record<T>) -> &mut Self {
        let mesh = mesh.clone();
        self.on_subscription(Box::pin(async move { record.signal(&mesh).await }))
    }

    fn on_subscription(&mut self, subscribe: BoxFuture<'static, Result<watch::Receiver<()>, Error>>) -> &mut Self {
        self.on_stream(stream::once(subscribe).flat_map(stream::iter).flat_map(|mut signal| {
            // A new subscription wakes too, because it lacks the earlier changes.
            signal.mark_changed();
            changes(signal)
        }))
    }

    /// Wakes for each item of `source`. The driver polls it only between passes.
    fn on_stream(&mut self, source: impl Stream<Item = ()> + Send + 'static) -> &mut Self {
        self.wakes.sources.push(source.boxed());
        self
    }

    /// Sets the pause between a wake-up and its pass.
    pub fn batched(&mut self, batch: Duration) -> &mut Self {
        self.wakes.batch = batch;
        self
    }

    /// Limits the passes to one in each period `every`, once `burst` passes have come faster.
    pub fn paced(&mut self, every: Duration, burst: u32) -> &mut Self {
        self.wakes.pace = Some(Pace { every, burst, used_until: Instant::now() });
        self
    }

    /// Delays the first pass after the start of the node.
    pub fn first_after(&mut self, first_delay: Duration) -> &mut Self {
        self.wakes.first_delay = Some(first_delay);
        self
    }
}

impl Wakes {
    /// Waits for a wake-up, and then for the rest of its burst.
    pub(super) async fn wait(&mut self) {
        if self.sources.next().await.is_none() {
            std::future::pending::<()>().await;
        }
        tokio::time::sleep(self.batch).await;
    }

    /// Waits until [`Controller::first_after`] and [`Controller::paced`] allow another pass.
    pub(super) async fn keep_pace(&mut self) {
        if let Some(delay) = self.first_delay.take() {
            tokio::time::sleep(delay).await;
        }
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
