//! Decides when the next pass of a controller starts.

use super::list::SharedEntry;
use super::turn::Position;
use super::wakes::Wakes;
use super::{Activity, Failure, Next, RunsOn, Stage, Turn};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use kernel::sync::locked;
use std::future::pending;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

/// The longest time for which a pass may hang unnoticed.
pub(super) const PASS_WITHIN_MAX: Duration = Duration::from_secs(24 * 3_600);

/// The driver of one loop, which calls [`Self::next`] and [`Self::done`] around each pass. A pass
/// must be safe to repeat, and to run on two nodes at once.
///
/// By default every node runs passes, from its start.
#[expect(missing_debug_implementations, reason = "it holds streams")]
pub struct Controller {
    entry: SharedEntry,
    position: watch::Sender<Position>,
    activity: Activity,
    had_symptoms: bool,
    pub(super) wakes: Wakes,
    /// The shortest pause after the last pass, and the wait that follows this pause.
    due: Option<(Duration, Next)>,
}

impl Controller {
    pub(super) fn new(entry: SharedEntry, position: watch::Sender<Position>, activity: Activity) -> Self {
        Self { entry, position, activity, had_symptoms: false, wakes: Wakes::default(), due: None }
    }

    /// Sets the nodes that run passes.
    pub fn runs_on(&mut self, nodes: RunsOn) -> &mut Self {
        locked(&self.entry).runs_on = nodes;
        if nodes == RunsOn::EveryNodeByRank {
            self.on(self.position.subscribe());
        }
        self
    }

    /// Starts no pass while the node is at an earlier stage.
    pub fn needs(&mut self, stage: Stage) -> &mut Self {
        locked(&self.entry).needs = stage;
        self
    }

    /// Makes a pass a health condition after `limit` instead of five minutes. It is not cancelled.
    /// The limit is at most a day; longer work calls [`Turn::note_progress`].
    pub fn pass_within(&mut self, limit: Duration) -> &mut Self {
        debug_assert!(limit <= PASS_WITHIN_MAX, "a pass that hangs must be reported");
        locked(&self.entry).pass_within = limit;
        self
    }

    /// Sets the longest pause after a failed pass. The default is 30 seconds.
    pub fn retry_max(&mut self, pause: Duration) -> &mut Self {
        locked(&self.entry).retry_max = pause;
        self
    }

    /// Waits until a pass is due and this node may run it. The first pass is due at once.
    pub async fn next(&mut self) -> Turn {
        self.next_or(pending::<()>()).await
    }

    /// Like [`Self::next`], and the end of `event` is a wake-up without batching. Any other
    /// wake-up drops `event`.
    pub fn next_or<'a>(&'a mut self, event: impl Future + Send + 'a) -> BoxFuture<'a, Turn> {
        let event = async move {
            event.await;
        }
        .boxed();
        Box::pin(async move {
            self.rest(event).await;
            self.begin().await
        })
    }

    /// Like [`Self::next`], but returns `None` once when this node stops acting, because another
    /// node ranks first or the stage has fallen. The caller then forgets its earlier passes.
    pub async fn next_in_term(&mut self) -> Option<Turn> {
        self.next_in_term_or(pending::<()>()).await
    }

    /// Combines [`Self::next_in_term`] and [`Self::next_or`].
    pub fn next_in_term_or<'a>(&'a mut self, event: impl Future + Send + 'a) -> BoxFuture<'a, Option<Turn>> {
        let event = async move {
            event.await;
        }
        .boxed();
        Box::pin(async move { if self.rest(event).await { Some(self.begin().await) } else { None } })
    }

    /// Ends a pass. A failed one is repeated with growing pauses.
    pub fn done(&mut self, result: Result<Next, Failure>) {
        let mut entry = locked(&self.entry);
        let has_symptoms = entry.has_symptoms();
        if std::mem::replace(&mut self.had_symptoms, has_symptoms) != has_symptoms {
            self.activity.note();
        }
        self.due = Some(entry.finish(match result {
            Ok(Next::Poll(period)) if has_symptoms => Ok(Next::Every(period)),
            result => result,
        }));
    }

    /// Returns the node's activity, which tells the times of [`Next::Every`] and [`Next::Poll`].
    #[must_use]
    pub fn activity(&self) -> &Activity {
        &self.activity
    }

    async fn begin(&mut self) -> Turn {
        self.wakes.keep_pace().await;
        until(&self.position, &self.entry, true).await;
        self.wakes.clear();
        let position = self.position.borrow().clone();
        locked(&self.entry).begin(position)
    }

    /// Waits until the next pass is due. Returns false if this node has stopped acting.
    async fn rest(&mut self, event: BoxFuture<'_, ()>) -> bool {
        let Some((pause, next)) = self.due.take() else { return true };
        tokio::select! {
            biased;
            () = until(&self.position, &self.entry, false) => {
                locked(&self.entry).stand_down();
                false
            }
            () = until_due(&mut self.wakes, event, pause, next, &self.activity) => true,
        }
    }
}

/// Waits until this node may run passes, or until it may not.
async fn until(position: &watch::Sender<Position>, entry: &SharedEntry, may_run: bool) {
    let mut positions = position.subscribe();
    drop(positions.wait_for(|position| locked(entry).may_run(position) == may_run).await);
}

async fn until_due(wakes: &mut Wakes, event: BoxFuture<'_, ()>, pause: Duration, next: Next, activity: &Activity) {
    if !pause.is_zero() {
        sleep(pause).await;
    }
    let woken = async {
        tokio::select! {
            biased;
            () = event => {}
            () = wakes.wait() => {}
        }
    };
    match next {
        Next::OnWake => woken.await,
        Next::Within(limit) => timeout(limit, woken).await.unwrap_or_default(),
        Next::Every(period) => timeout(activity.until_tick(period), woken).await.unwrap_or_default(),
        Next::Poll(period) => tokio::select! {
            biased;
            () = woken => {}
            () = activity.poll_due(period) => {}
        },
        Next::After(pause) => sleep(pause).await,
    }
}
