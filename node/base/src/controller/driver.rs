//! The loop that runs a controller, and the record of its passes.

use super::turn::Position;
use super::{Controller, Failure, Next, Ranking, RunsOn, Stage, Turn, Wakes};
use futures::future::BoxFuture;
use kernel::sync::locked;
use p2p::supervisor::Supervisor;
use scheduler::condition::report::Symptom;
use scheduler::condition::{TEXT_CHARS_MAX, one_line};
use scheduler::steward::Rank;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tracing::{debug, warn};

/// The shortest pause after a failed pass. A wake-up does not shorten it, because the pass may have
/// caused that wake-up itself.
const RETRY_MIN: Duration = Duration::from_secs(1);
/// Passes must fail for this long to become a condition. A restart of a peer, or the shutdown of
/// this node, takes less.
const FAILING_AFTER: Duration = Duration::from_secs(15);

/// A handle to the controllers of one node; clones share it.
#[derive(Debug, Clone, Default)]
pub struct Controllers {
    position: watch::Sender<Position>,
    entries: Arc<Mutex<Vec<Arc<Entry>>>>,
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
    pub fn spawn<C: Controller>(&self, tasks: &mut Supervisor, controller: C) {
        tasks.spawn(C::NAME, self.drive(controller));
    }

    /// Lists a controller, and returns the task that runs it. The task never ends.
    pub fn drive<C: Controller>(&self, mut controller: C) -> BoxFuture<'static, ()> {
        let entry = Entry {
            name: C::NAME,
            runs_on: C::RUNS_ON,
            needs: C::NEEDS,
            pass_within: C::PASS_WITHIN,
            retry_max: C::RETRY_MAX,
            passes: Mutex::default(),
            symptoms: Arc::default(),
        };
        let wakes = controller.wakes();
        self.drive_boxed(Arc::new(entry), wakes, Box::new(controller))
    }

    fn drive_boxed(&self, entry: Arc<Entry>, mut wakes: Wakes, controller: Box<dyn Boxed>) -> BoxFuture<'static, ()> {
        locked(&self.entries).push(Arc::clone(&entry));
        if entry.runs_on == RunsOn::EveryNodeByRank {
            wakes = wakes.on(self.position.subscribe());
        }
        Box::pin(run(entry, self.position.clone(), wakes, controller))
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
        let mut statuses: Vec<_> = locked(&self.entries).iter().map(|entry| entry.status(&ranking)).collect();
        statuses.sort_by_key(|status| status.name);
        statuses
    }

    /// Returns the symptoms that the controllers have reported, and one for each controller that
    /// keeps failing or is overdue.
    #[must_use]
    pub fn symptoms(&self) -> Vec<Symptom> {
        let mut symptoms = Vec::new();
        for entry in locked(&self.entries).iter() {
            symptoms.extend(locked(&entry.symptoms).iter().cloned());
            symptoms.extend(entry.fault());
        }
        symptoms
    }
}

/// A [`Controller`] without its type, so that the loop is compiled once.
trait Boxed: Send {
    fn pass<'a>(&'a mut self, turn: &'a Turn) -> BoxFuture<'a, Result<Next, Failure>>;
    fn next_event(&mut self) -> BoxFuture<'_, ()>;
    fn forget(&mut self);
}

impl<C: Controller> Boxed for C {
    fn pass<'a>(&'a mut self, turn: &'a Turn) -> BoxFuture<'a, Result<Next, Failure>> {
        Box::pin(self.reconcile(turn))
    }

    fn next_event(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(self.event())
    }

    fn forget(&mut self) {
        self.stand_down();
    }
}

/// The constants of a [`Controller`], and its results.
#[derive(Debug)]
struct Entry {
    name: &'static str,
    runs_on: RunsOn,
    needs: Stage,
    pass_within: Duration,
    retry_max: Duration,
    passes: Mutex<Passes>,
    symptoms: Arc<Mutex<Vec<Symptom>>>,
}

#[derive(Debug, Default)]
struct Passes {
    running_since: Option<Instant>,
    last_ended: Option<Instant>,
    /// The end of the first failed pass since the last success.
    failing_since: Option<Instant>,
    last_error: Option<(Instant, String)>,
}

impl Passes {
    /// Returns the time between the first and the last of the current failures.
    fn failing_for(&self) -> Duration {
        self.failing_since.zip(self.last_ended).map_or(Duration::ZERO, |(first, last)| last - first)
    }
}

impl Entry {
    fn may_run(&self, position: &Position) -> bool {
        position.stage >= self.needs
            && (self.runs_on != RunsOn::FirstMember || position.rank(self.name) == Some(Rank::FIRST))
    }

    /// Records the end of a pass. Returns the shortest pause before the next one, and the wait that
    /// follows this pause.
    fn finish(&self, result: Result<Next, Failure>) -> (Duration, Next) {
        let now = Instant::now();
        let mut passes = locked(&self.passes);
        let was_reported = passes.failing_for() >= FAILING_AFTER;
        passes.running_since = None;
        passes.last_ended = Some(now);
        let error = match result {
            Ok(next) => {
                passes.failing_since = None;
                return (Duration::ZERO, next);
            }
            Err(error) => one_line(&error.to_string(), TEXT_CHARS_MAX),
        };
        passes.failing_since.get_or_insert(now);
        if passes.failing_for() >= FAILING_AFTER && !was_reported {
            warn!("the controller \"{}\" keeps failing: {error}", self.name);
        } else {
            debug!(controller = self.name, %error, "a pass failed");
        }
        passes.last_error = Some((now, error));
        // Waiting for as long as the failures have lasted doubles the pause each time.
        let shortest = RETRY_MIN.min(self.retry_max);
        (shortest, Next::Within(passes.failing_for().min(self.retry_max - shortest)))
    }

    fn fault(&self) -> Option<Symptom> {
        let passes = locked(&self.passes);
        let is_overdue = passes.running_since.is_some_and(|since| since.elapsed() > self.pass_within);
        let is_failing = passes.failing_for() >= FAILING_AFTER;
        (is_overdue || is_failing).then(|| Symptom::Controller { name: self.name.to_owned(), is_overdue })
    }

    fn status(&self, ranking: &Ranking) -> ControllerStatus {
        let passes = locked(&self.passes);
        ControllerStatus {
            name: self.name,
            node: (self.runs_on == RunsOn::FirstMember).then(|| ranking.first(self.name).unwrap_or("-").to_owned()),
            running_for: passes.running_since.map(|at| at.elapsed()),
            last_pass: passes.last_ended.map(|at| at.elapsed()),
            last_error: passes.last_error.clone().map(|(at, error)| (at.elapsed(), error)),
        }
    }
}

async fn run(entry: Arc<Entry>, published: watch::Sender<Position>, mut wakes: Wakes, mut controller: Box<dyn Boxed>) {
    let mut positions = published.subscribe();
    sleep(wakes.first_delay).await;
    loop {
        wakes.keep_pace().await;
        until(&mut positions, &entry, true).await;
        wakes.clear();
        let position = positions.borrow().clone();
        let turn = Turn { position, symptoms: Arc::clone(&entry.symptoms) };
        locked(&entry.passes).running_since = Some(Instant::now());
        let (pause, next) = entry.finish(controller.pass(&turn).await);
        tokio::select! {
            biased;
            () = until(&mut positions, &entry, false) => {
                controller.forget();
                turn.report(Vec::new());
                locked(&entry.passes).failing_since = None;
            }
            () = rest(&mut wakes, &mut *controller, pause, next) => {}
        }
    }
}

/// Waits until this node may run passes, or until it may not.
async fn until(positions: &mut watch::Receiver<Position>, entry: &Entry, may_run: bool) {
    // The caller holds a sender, so the channel stays open.
    drop(positions.wait_for(|position| entry.may_run(position) == may_run).await);
}

/// Waits until the next pass is due.
async fn rest(wakes: &mut Wakes, controller: &mut dyn Boxed, pause: Duration, next: Next) {
    if !pause.is_zero() {
        sleep(pause).await;
    }
    let woken = async {
        tokio::select! {
            biased;
            () = controller.next_event() => {}
            () = wakes.wait() => {}
        }
    };
    match next {
        Next::OnWake => woken.await,
        Next::Within(limit) => timeout(limit, woken).await.unwrap_or_default(),
        Next::After(pause) => sleep(pause).await,
    }
}
