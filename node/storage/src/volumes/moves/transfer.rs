//! The two tasks that carry the data of a move. The first copies while the replicas run. The second
//! sends the last difference once they have stopped.

use super::{Context, copy_id};
use crate::volumes::fetches::ImageState;
use crate::volumes::{DropShadow, VolumeError};
use base::poll;
use client::view::CopyState;
use host::traits::{ShadowJob, ShadowPass};
use scheduler::core::Core;
use serve::Stream;
use serve::limiter::Party;
use service::NodeId;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};
use tokio::sync::{oneshot, watch};
use tokio::task::AbortHandle;

/// Maximum number of passes while the replicas run.
const PASSES_MAX: u32 = 10;
/// After a pass as short as this, another one would gain nothing.
const SHORT_PASS: Duration = Duration::from_millis(500);
/// Pause between two polls of the target's image fetches.
const IMAGES_EVERY: Duration = Duration::from_millis(200);
/// Age up to which a connection that was opened before the stop is used. The target closes it after
/// a minute of silence.
const LINK_KEPT: Duration = Duration::from_secs(30);

/// The volumes that move together, and their target.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Route {
    pub(super) volumes: BTreeSet<String>,
    pub(super) to: NodeId,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    /// The replicas run.
    Copy,
    /// The volumes are held, and no container uses them.
    Final,
}

/// A connection for the final pass, with the time at which it was opened.
type Link = Option<(Box<dyn Stream>, Instant)>;

enum State {
    Idle,
    Running(Phase, Task),
    Ended(Phase, Link),
}

/// A task that is cancelled on drop.
struct Task {
    handle: AbortHandle,
    result: oneshot::Receiver<Result<Link, VolumeError>>,
}

impl Drop for Task {
    fn drop(&mut self) {
        self.handle.abort();
    }
}

/// The transfers of this node's moves.
#[derive(Default)]
pub(super) struct Transfers {
    states: BTreeMap<Route, State>,
    /// Set when a task ends.
    pub(super) ended: watch::Sender<()>,
}

impl Transfers {
    /// Returns true once the task of `phase` has succeeded. Starts it if necessary, also after it
    /// has failed.
    pub(super) fn poll(&mut self, context: &Context, route: &Route, phase: Phase) -> Result<bool, VolumeError> {
        let state = self.states.entry(route.clone()).or_insert(State::Idle);
        *state = match std::mem::replace(state, State::Idle) {
            State::Ended(ended, link) if ended == phase => State::Ended(ended, link),
            State::Running(running, mut task) if running == phase => match task.result.try_recv() {
                Ok(result) => State::Ended(phase, result?),
                Err(oneshot::error::TryRecvError::Empty) => State::Running(phase, task),
                Err(oneshot::error::TryRecvError::Closed) => State::Idle,
            },
            other => {
                let link = if let State::Ended(_, link) = other { link } else { None };
                State::Running(phase, start(context.clone(), route.clone(), phase, link, self.ended.clone()))
            }
        };
        Ok(matches!(state, State::Ended(..)))
    }

    /// Forgets the final pass of volumes that a container may still change.
    pub(super) fn undo_final(&mut self, route: &Route) {
        if let Some(state @ (State::Running(Phase::Final, _) | State::Ended(Phase::Final, _))) =
            self.states.get_mut(route)
        {
            *state = State::Idle;
        }
    }

    /// Cancels the transfers that are not `wanted`, and asks their targets to remove the shadows.
    pub(super) fn keep_only(&mut self, context: &Context, wanted: &BTreeSet<Route>) {
        for (route, _) in self.states.extract_if(.., |route, _| !wanted.contains(route)) {
            let volumes = context.volumes.clone();
            let ask = DropShadow { id: volumes.shadow_id(&route.volumes), keep_standby: true };
            // If this fails, the target removes the shadow after a week.
            context.volumes.tasks.spawn("shadow discard", async move { drop(volumes.ask(&route.to, ask).await) });
        }
    }
}

fn start(context: Context, route: Route, phase: Phase, link: Link, ended: watch::Sender<()>) -> Task {
    let (answer, result) = oneshot::channel();
    let handle = context.volumes.tasks.clone().spawn("volume move", async move {
        let result = match phase {
            Phase::Copy => copy(&context, &route).await,
            Phase::Final => finish(&context, &route, link).await.map(|()| None),
        };
        let _ = answer.send(result);
        ended.send_replace(());
    });
    Task { handle, result }
}

/// Lists the route's volumes among this node's copies, and returns a function that updates their
/// progress.
pub(super) fn show(
    context: &Context,
    route: &Route,
    pass: u32,
    problem: Option<&str>,
) -> impl Fn(u64, u64) + Send + Sync + 'static + use<> {
    let register = |volume: &String| {
        let id = copy_id(volume, &context.me);
        let problem = problem.map(str::to_owned);
        let state = CopyState { volume: volume.clone(), to: route.to.clone(), pass, problem, ..CopyState::default() };
        let task = base::tasks::Task::new(state, None);
        context.volumes.copies.tasks.replace(&id, &task);
        task
    };
    let entries: Vec<_> = route.volumes.iter().map(register).collect();
    move |done, total| {
        for task in &entries {
            task.change(|state| (state.done, state.total) = (done, total));
        }
    }
}

/// Fills the target's shadow, and has the target fetch the images meanwhile.
async fn copy(context: &Context, route: &Route) -> Result<Link, VolumeError> {
    let first = async {
        let took = pass(context, route, 1).await?;
        drop(show(context, route, 1, Some("waits until the target has the image")));
        Ok(took)
    };
    let began = Instant::now();
    let (took, ()) = tokio::try_join!(first, fetch_images(context, route))?;
    // The changes that are left are those of this time.
    let mut behind = took.max(began.elapsed());
    for number in 2..=PASSES_MAX {
        if behind < SHORT_PASS {
            break;
        }
        let before = std::mem::replace(&mut behind, pass(context, route, number).await?);
        if behind > before * 3 / 4 {
            break;
        }
    }
    Ok(Some((context.volumes.link(&route.to, &Party::Operators).await?, Instant::now())))
}

/// Runs one pass while the replicas run, and returns its duration.
async fn pass(context: &Context, route: &Route, number: u32) -> Result<Duration, VolumeError> {
    let began = Instant::now();
    let job = ShadowJob { id: context.volumes.shadow_id(&route.volumes), pass: ShadowPass::Live };
    let sent = context
        .volumes
        .send_shadow(job, &route.to, &Party::Operators, None, show(context, route, number, None))
        .await?;
    log_pass(route, number, sent, began);
    Ok(began.elapsed())
}

async fn fetch_images(context: &Context, route: &Route) -> Result<(), VolumeError> {
    let me = context.me.clone();
    let volumes = route.volumes.clone();
    let query = move |core: &Core, _| -> BTreeSet<String> {
        let users = core.slots_with_data(&me).into_iter().filter(|slot| !slot.volumes.is_disjoint(&volumes));
        users.map(|slot| slot.service.spec.template.container.image.clone()).collect()
    };
    for image in context.handle.query(query).await.unwrap_or_default() {
        let fetch = || async {
            match context.volumes.fetch(&route.to, &image).await {
                Ok(ImageState::Fetching) => Err(()),
                ended => Ok(ended),
            }
        };
        let state = poll::until_ok(IMAGES_EVERY, fetch).await?;
        if let ImageState::Failed(cause) = state {
            return Err(VolumeError::Image { image, cause });
        }
    }
    Ok(())
}

/// Completes the copy on the target, where it becomes the volumes.
async fn finish(context: &Context, route: &Route, link: Link) -> Result<(), VolumeError> {
    let volumes = &context.volumes;
    let began = Instant::now();
    let ids = route.volumes.iter().map(|volume| (volume.clone(), copy_id(volume, &context.me)));
    let link = link.filter(|(_, opened)| opened.elapsed() < LINK_KEPT).map(|(stream, _)| stream);
    let job = ShadowJob { id: volumes.shadow_id(&route.volumes), pass: ShadowPass::Final(ids.collect()) };
    let sent = volumes.send_shadow(job, &route.to, &Party::Operators, link, show(context, route, 0, None)).await?;
    log_pass(route, 0, sent, began);
    Ok(())
}

/// Logs a pass. The final one has the number 0.
fn log_pass(route: &Route, pass: u32, sent: snapshot::shadow::Sent, began: Instant) {
    let ms = began.elapsed().as_millis();
    tracing::debug!(to = %route.to, pass, ms, sent.read_bytes, sent.sent_bytes, "a pass of a move has ended");
}
