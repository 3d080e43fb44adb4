//! The controllers of a node, and the record of their passes.

use super::turn::Position;
use super::{Activity, Controller, Failure, Next, Ranking, RunsOn, Stage, Turn};
use futures::future::BoxFuture;
use kernel::sync::locked;
use p2p::supervisor::Supervisor;
use scheduler::condition::report::Symptom;
use scheduler::condition::{TEXT_CHARS_MAX, one_line};
use scheduler::steward::Rank;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;
use tracing::{debug, warn};

/// The shortest pause after a failed pass. A wake-up does not shorten it, because the pass may have
/// caused that wake-up itself.
const RETRY_MIN: Duration = Duration::from_secs(1);
/// Passes must fail for this long to become a condition. A restart of a peer, or the shutdown of
/// this node, takes less.
const FAILING_AFTER: Duration = Duration::from_secs(15);
const PASS_WITHIN: Duration = Duration::from_secs(300);
const RETRY_MAX: Duration = Duration::from_secs(30);

pub(super) type SharedEntry = Arc<Mutex<Entry>>;

/// A handle to the controllers of one node; clones share it.
#[derive(Debug, Clone, Default)]
pub struct Controllers {
    position: watch::Sender<Position>,
    activity: Activity,
    pub(super) entries: Arc<Mutex<Vec<SharedEntry>>>,
}

/// The state of one controller on this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ControllerStatus {
    pub name: &'static str,
    /// The name of the acting member, unless every node runs passes.
    pub node: Option<String>,
    /// The duration so far of the pass that is in progress.
    pub running_for: Option<Duration>,
    /// The time since the end of the last pass.
    pub last_pass: Option<Duration>,
    /// The time since the last failed pass, and its error. A later success does not remove it.
    pub last_error: Option<(Duration, String)>,
}

impl Controllers {
    /// Starts a controller as one of the node's long-lived tasks.
    pub fn spawn<F>(&self, tasks: &mut Supervisor, name: &'static str, run: impl FnOnce(Controller) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let task: BoxFuture<'static, ()> = Box::pin(run(self.add(name)));
        tasks.spawn(name, task);
    }

    /// Lists a controller. Logs, conditions and `shoal mesh status --controllers` show its name.
    #[must_use]
    pub fn add(&self, name: &'static str) -> Controller {
        let entry = Entry { name, pass_within: PASS_WITHIN, retry_max: RETRY_MAX, ..Entry::default() };
        let entry = Arc::new(Mutex::new(entry));
        locked(&self.entries).push(Arc::clone(&entry));
        Controller::new(entry, self.position.clone(), self.activity.clone())
    }

    /// Returns the activity on this node's host.
    #[must_use]
    pub fn activity(&self) -> &Activity {
        &self.activity
    }

    /// Publishes this node's stage. An unchanged one wakes no controller.
    pub fn set_stage(&self, stage: Stage) {
        self.position.send_if_modified(|position| std::mem::replace(&mut position.stage, stage) != stage);
    }

    /// Publishes the members that may act. An unchanged ranking wakes no controller.
    pub fn set_ranking(&self, ranking: Ranking) {
        if *self.ranking() != ranking {
            self.position.send_modify(|position| position.ranking = Arc::new(ranking));
        }
    }

    /// Returns the published ranking.
    #[must_use]
    pub fn ranking(&self) -> Arc<Ranking> {
        Arc::clone(&self.position.borrow().ranking)
    }

    /// Like [`Turn::is_mine`] at this moment, for work that outlasts its pass.
    #[must_use]
    pub fn is_mine(&self, subject: &str) -> bool {
        self.position.borrow().rank(subject) == Some(Rank::FIRST)
    }

    /// Returns the state of each controller, ordered by name.
    #[must_use]
    pub fn statuses(&self) -> Vec<ControllerStatus> {
        let ranking = self.ranking();
        let mut statuses: Vec<_> = locked(&self.entries).iter().map(|entry| locked(entry).status(&ranking)).collect();
        statuses.sort_by_key(|status| status.name);
        statuses
    }

    /// Returns the symptoms that the controllers have reported, and one for each controller that
    /// keeps failing or is overdue.
    #[must_use]
    pub fn symptoms(&self) -> Vec<Symptom> {
        let mut symptoms = Vec::new();
        for entry in locked(&self.entries).iter() {
            let entry = locked(entry);
            symptoms.extend(locked(&entry.symptoms).iter().cloned());
            symptoms.extend(entry.fault());
        }
        symptoms
    }
}

/// The settings of a [`Controller`], and its results.
#[derive(Debug, Default)]
pub(super) struct Entry {
    pub(super) name: &'static str,
    pub(super) runs_on: RunsOn,
    pub(super) needs: Stage,
    pub(super) pass_within: Duration,
    pub(super) retry_max: Duration,
    symptoms: Arc<Mutex<Vec<Symptom>>>,
    running_since: Option<Instant>,
    /// The start of the running pass, or its last [`Turn::note_progress`].
    last_progress: Option<Arc<Mutex<Instant>>>,
    last_ended: Option<Instant>,
    /// The end of the first failed pass since the last success.
    failing_since: Option<Instant>,
    last_error: Option<(Instant, String)>,
}

impl Entry {
    /// Returns the time between the first and the last of the current failures.
    fn failing_for(&self) -> Duration {
        self.failing_since.zip(self.last_ended).map_or(Duration::ZERO, |(first, last)| last - first)
    }

    pub(super) fn begin(&mut self, position: Position) -> Turn {
        self.running_since = Some(Instant::now());
        let last_progress = Arc::new(Mutex::new(Instant::now()));
        self.last_progress = Some(Arc::clone(&last_progress));
        Turn { position, symptoms: Arc::clone(&self.symptoms), last_progress }
    }

    pub(super) fn has_symptoms(&self) -> bool {
        !locked(&self.symptoms).is_empty()
    }

    pub(super) fn stand_down(&mut self) {
        locked(&self.symptoms).clear();
        self.failing_since = None;
    }

    pub(super) fn may_run(&self, position: &Position) -> bool {
        position.stage >= self.needs
            && (self.runs_on != RunsOn::FirstMember || position.rank(self.name) == Some(Rank::FIRST))
    }

    /// Records the end of a pass. Returns the shortest pause before the next one, and the wait that
    /// follows this pause.
    pub(super) fn finish(&mut self, result: Result<Next, Failure>) -> (Duration, Next) {
        let now = Instant::now();
        let was_reported = self.failing_for() >= FAILING_AFTER;
        self.running_since = None;
        self.last_progress = None;
        self.last_ended = Some(now);
        let error = match result {
            Ok(next) => {
                self.failing_since = None;
                return (Duration::ZERO, next);
            }
            Err(error) => one_line(&error.to_string(), TEXT_CHARS_MAX),
        };
        self.failing_since.get_or_insert(now);
        if self.failing_for() >= FAILING_AFTER && !was_reported {
            warn!("the controller \"{}\" keeps failing: {error}", self.name);
        } else {
            debug!(controller = self.name, %error, "a pass failed");
        }
        self.last_error = Some((now, error));
        // Waiting for as long as the failures have lasted doubles the pause each time.
        let shortest = RETRY_MIN.min(self.retry_max);
        (shortest, Next::Within(self.failing_for().min(self.retry_max - shortest)))
    }

    fn fault(&self) -> Option<Symptom> {
        let is_overdue = self.last_progress.as_deref().is_some_and(|at| locked(at).elapsed() > self.pass_within);
        let is_failing = self.failing_for() >= FAILING_AFTER;
        (is_overdue || is_failing).then(|| Symptom::Controller { name: self.name.to_owned(), is_overdue })
    }

    fn status(&self, ranking: &Ranking) -> ControllerStatus {
        ControllerStatus {
            name: self.name,
            node: (self.runs_on == RunsOn::FirstMember).then(|| ranking.first(self.name).unwrap_or("-").to_owned()),
            running_for: self.running_since.map(|at| at.elapsed()),
            last_pass: self.last_ended.map(|at| at.elapsed()),
            last_error: self.last_error.clone().map(|(at, error)| (at.elapsed(), error)),
        }
    }
}
