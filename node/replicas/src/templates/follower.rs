//! Keeps one rendered config of a running replica up to date.

use super::check::{self, CheckError};
use super::renderer::{Renderer, Report};
use super::turns::{Turns, working_replicas};
use base::Clock;
use cluster::{Handle, Input};
use host::error::HostError;
use host::rendered::{self, RenderedFile};
use host::traits::Engine;
use scheduler::core::Core;
use service::{Ms, OnChange, Phase, Release};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use templates::{Outcome, Pace, Turn};
use tokio::sync::oneshot;
use tracing::info;

/// The interval at which an idle task finds out whether its replica has ended.
const IDLE_MS: Ms = 20_000;
/// The interval at which a change looks whether its replica is ready for it.
const POLL_MS: Ms = 500;
/// A change is applied after this quiet time, but not later than the maximum. A replica that stops
/// serves for one more second, and its users should know by then.
const QUIET_MS: Ms = 100;
const QUIET_MAX_MS: Ms = 500;
/// A runtime such as Go's has handlers before its program wants a signal. The program gets the
/// first time once it is ready, and the second if it does not get ready.
const READY_AGE_MS: Ms = 1_000;
const UNREADY_AGE_MS: Ms = 10_000;
/// A restart that other replicas have blocked for this long is reported.
const BLOCKED_MS: Ms = 60_000;
const NO_HANDLER: &str = "the signal waits for a handler until the container is 5 minutes old; if the program \
                          has none, use `on_change: restart`";

#[derive(Debug, thiserror::Error)]
enum ApplyError {
    #[error("{0}, so the old file stays")]
    Check(#[from] CheckError),
    #[error("{0}, so the new replica is not ready")]
    FirstCheck(CheckError),
    #[error("failed to write the file: {0}")]
    Write(#[from] io::Error),
    #[error("failed to signal the container: {0}")]
    Host(#[from] HostError),
}

/// A content that the container does not have yet.
struct Wanted {
    text: Arc<str>,
    rendered_ms: u64,
    is_checked: bool,
}

/// The check of the content with which the container has started.
struct FirstCheck {
    pace: Pace,
    report: Report,
}

/// The state of the task's replica.
enum Replica {
    Ended,
    /// The replica cannot take a change now.
    Busy,
    Running {
        container: String,
        works: bool,
        is_old_enough: bool,
    },
}

pub(super) struct Follower {
    instance: String,
    file: RenderedFile,
    renderer: Renderer,
    report: Report,
    engine: Arc<dyn Engine>,
    handle: Handle,
    clock: Clock,
    pace: Pace,
    wanted: Option<Wanted>,
    /// Present until the check has accepted a content.
    first: Option<FirstCheck>,
    /// True if the file has changed, and the container has not got its signal.
    is_pending: bool,
    turn: Turn,
    turns: Turns,
    /// The time since which other replicas keep this one from restarting.
    blocked_since: Option<Ms>,
}

impl Follower {
    pub(super) fn new(
        instance: String,
        file: RenderedFile,
        renderer: Renderer,
        report: Report,
        engine: Arc<dyn Engine>,
        handle: Handle,
        turns: Turns,
    ) -> Self {
        Self {
            is_pending: file.is_pending(),
            first: file.is_unchecked().then(|| FirstCheck { pace: Pace::new(0, 0), report: report.sibling() }),
            instance,
            file,
            renderer,
            report,
            engine,
            handle,
            clock: Clock::start(),
            pace: Pace::new(QUIET_MS, QUIET_MAX_MS),
            wanted: None,
            turn: Turn::default(),
            turns,
            blocked_since: None,
        }
    }

    /// Runs until the replica has ended.
    pub(super) async fn run(mut self) {
        if self.is_pending {
            self.resume().await;
        }
        while self.file.exists() {
            let is_due = self.pace.due_ms().is_some_and(|due| due <= self.clock.now());
            let replica = self.replica().await;
            if let Replica::Running { container, .. } = &replica {
                self.check_first(container).await;
            }
            match replica {
                Replica::Ended => return,
                Replica::Running { container, works, is_old_enough: true } if is_due => {
                    if let Err(error) = self.apply(container, works).await {
                        self.report.set(error);
                        self.pace.failed(self.clock.now());
                    }
                }
                Replica::Running { .. } | Replica::Busy => {}
            }
            let now = self.clock.now();
            let wait = self
                .pace
                .due_ms()
                .map_or(IDLE_MS, |due| if due > now || !is_due { due.saturating_sub(now) } else { POLL_MS });
            let limit = if self.first.is_some() { POLL_MS } else { IDLE_MS };
            if let Some((outcome, rendered_ms)) =
                self.renderer.next(Duration::from_millis(wait.min(limit)), &self.report).await
            {
                self.take(outcome, rendered_ms);
            }
        }
    }

    /// Checks the first content if that is due. A check needs the container, so it cannot precede
    /// the start. A later content counts only once the container has got its signal.
    async fn check_first(&mut self, container: &str) {
        let Some(first) = &mut self.first else { return };
        let now = self.clock.now();
        if self.is_pending || first.pace.due_ms().is_some_and(|due| due > now) {
            return;
        }
        let subject = Arc::clone(&self.renderer.subject);
        let path = format!("{}/{}", service::RENDERED_FOLDER, subject.stored.file.source);
        let command = subject.rendering.check.clone();
        let project = subject.stored.project.clone();
        let checked = check::run(Arc::clone(&self.engine), container.to_owned(), command, &path, project).await;
        match checked.map_err(ApplyError::FirstCheck).and_then(|()| self.file.set_checked().map_err(ApplyError::Write))
        {
            Ok(()) => self.first = None,
            Err(error) => {
                first.report.set(error);
                first.pace.failed(self.clock.now());
            }
        }
    }

    /// Completes the change of an earlier node process, even if the data is unavailable now.
    async fn resume(&mut self) {
        let file = self.file.clone();
        let reference = self.renderer.subject.stored.file.clone();
        match on_thread(move || file.repair(&reference)).await {
            Ok(()) => self.pace.changed(self.clock.now()),
            Err(error) => self.report.set(ApplyError::Write(error)),
        }
    }

    fn take(&mut self, outcome: Outcome, rendered_ms: u64) {
        match outcome {
            Outcome::Changed(text) if self.wanted.as_ref().is_some_and(|wanted| *wanted.text == text) => return,
            Outcome::Changed(text) => self.wanted = Some(Wanted { text: text.into(), rendered_ms, is_checked: false }),
            _ => self.settle(),
        }
        if self.wanted.is_some() || self.is_pending {
            self.pace.changed(self.clock.now());
        }
    }

    fn settle(&mut self) {
        self.wanted = None;
        self.turn = Turn::default();
        self.blocked_since = None;
        self.pace.settled();
    }

    async fn replica(&self) -> Replica {
        let id = self.instance.clone();
        let query = move |core: &Core, now: Ms| {
            let Some(row) = core.instance(&id).filter(|_| core.ready()) else { return Replica::Busy };
            let is_old_enough = now.abs_diff(row.changed_ms) >= if row.works() { READY_AGE_MS } else { UNREADY_AGE_MS };
            match row.container.clone() {
                _ if row.phase == Phase::Stopping || row.phase.ended() => Replica::Ended,
                Some(container) if row.phase == Phase::Running && !row.paused => {
                    Replica::Running { container, works: row.works(), is_old_enough }
                }
                _ => Replica::Busy,
            }
        };
        self.handle.query(query).await.unwrap_or(Replica::Ended)
    }

    /// Checks the wanted content, and then gives it to the container or asks for its replacement.
    async fn apply(&mut self, container: String, works: bool) -> Result<(), ApplyError> {
        let subject = Arc::clone(&self.renderer.subject);
        let on_change = subject.rendering.on_change;
        if let Some(wanted) = self.wanted.as_mut().filter(|wanted| !wanted.is_checked) {
            let file = self.file.clone();
            let text = Arc::clone(&wanted.text);
            let reference = subject.stored.file.clone();
            let draft = on_thread(move || file.draft(&reference, text.as_bytes())).await?;
            if !subject.rendering.check.is_empty() {
                let path = rendered::path_in_container(&draft);
                let command = subject.rendering.check.clone();
                let project = subject.stored.project.clone();
                check::run(Arc::clone(&self.engine), container.clone(), command, &path, project).await?;
            }
            self.report.clear();
            if on_change == OnChange::Restart {
                wanted.is_checked = true;
            } else {
                let file = self.file.clone();
                let text = Arc::clone(&wanted.text);
                let rendered_ms = wanted.rendered_ms;
                on_thread(move || {
                    file.set_pending(true).and_then(|()| file.place(draft, text.as_bytes(), rendered_ms))
                })
                .await?;
                info!(service = subject.stored.service, config = subject.stored.file.source, "rendered a config again");
                self.wanted = None;
                self.is_pending = true;
            }
        }
        match on_change {
            OnChange::Restart => {
                self.restart(works).await;
                return Ok(());
            }
            OnChange::Signal(signal) => {
                let engine = Arc::clone(&self.engine);
                if !host::blocking(move || engine.signal(&container, signal)).await? {
                    // The content that has failed the first check is gone.
                    if let Some(first) = &self.first {
                        first.report.clear();
                    }
                    self.report.set(NO_HANDLER);
                    return Ok(());
                }
            }
            OnChange::None => {}
        }
        self.file.set_checked()?;
        self.first = None;
        self.file.set_pending(false)?;
        self.is_pending = false;
        self.report.clear();
        self.settle();
        Ok(())
    }

    /// Stops the replica if its turn has come. The scheduler then starts a new one, which renders
    /// its own file. A replica that does not serve need not wait for the others.
    async fn restart(&mut self, works: bool) {
        let id = self.instance.clone();
        let working = self.handle.query(move |core, _| working_replicas(core, &id)).await.flatten();
        let now = self.clock.now();
        let is_incomplete = working.is_none();
        let is_due = self.turn.has_come(&self.instance, working, now);
        let may_stop = !works || (is_due && self.turns.take(self.instance.clone()).await);
        self.blocked_since = (is_incomplete || (is_due && !may_stop)).then(|| self.blocked_since.unwrap_or(now));
        match self.blocked_since {
            Some(since) if now > since + BLOCKED_MS => {
                self.report.set("the restart waits until all replicas are ready and the service's steward agrees")
            }
            _ => self.report.clear(),
        }
        if may_stop {
            let message = format!("its config {} has changed", self.renderer.subject.stored.file.source);
            let (answer, answered) = oneshot::channel();
            let release = Release { id: self.instance.clone(), message, generation: 0 };
            let _ = self.handle.inputs.send(Input::Release(release, answer)).await;
            let _ = answered.await;
        }
    }
}

async fn on_thread<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    host::spawn_blocking(work).await?
}
