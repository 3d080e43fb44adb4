//! Tests the driver on virtual time.

use super::*;
use scheduler::condition::report::Symptom;
use service::NodeId;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::sync::watch;

#[derive(Clone, Copy)]
enum Outcome {
    Succeed(Next),
    Report(Next),
    Fail,
    Hang,
}

#[derive(Clone)]
struct Scripted {
    outcome: watch::Sender<Outcome>,
    /// The number of passes since the controller last stood down.
    passes: Arc<AtomicUsize>,
}

const NAME: &str = "scripted";

impl Scripted {
    async fn run(self, mut controller: Controller) {
        controller.runs_on(RunsOn::FirstMember).needs(Stage::Current).on(self.outcome.subscribe());
        loop {
            while let Some(turn) = controller.next_in_term().await {
                controller.done(self.pass(&turn).await);
            }
            self.passes.store(0, Ordering::Relaxed);
        }
    }

    async fn pass(&self, turn: &Turn) -> Result<Next, Failure> {
        assert!(turn.is_mine(NAME));
        self.passes.fetch_add(1, Ordering::Relaxed);
        let outcome = *self.outcome.borrow();
        match outcome {
            Outcome::Succeed(next) => Ok(next),
            Outcome::Report(next) => {
                turn.report(vec![Symptom::RowsUnreadable]);
                Ok(next)
            }
            Outcome::Fail => Err("refused".into()),
            Outcome::Hang => std::future::pending().await,
        }
    }

    async fn passes_after(&self, seconds: u64) -> usize {
        tokio::time::sleep(Duration::from_secs(seconds)).await;
        self.passes.load(Ordering::Relaxed)
    }
}

fn only(node: &str) -> Ranking {
    Ranking { me: NodeId::from("me"), candidates: [(NodeId::from(node), node.to_owned())].into() }
}

fn start(outcome: Outcome) -> (Controllers, Scripted) {
    let controllers = Controllers::default();
    controllers.set_stage(Stage::Current);
    controllers.set_ranking(only("me"));
    let scripted = Scripted { outcome: watch::Sender::new(outcome), passes: Arc::default() };
    tokio::spawn(scripted.clone().run(controllers.add(NAME)));
    (controllers, scripted)
}

fn fault(is_overdue: bool) -> Symptom {
    Symptom::Controller { name: NAME.to_owned(), is_overdue }
}

#[tokio::test(start_paused = true)]
async fn an_idle_controller_sleeps_and_a_burst_causes_one_pass() {
    let (_, scripted) = start(Outcome::Succeed(Next::OnWake));
    assert_eq!(scripted.passes_after(86_400).await, 1);
    for _ in 0..5 {
        scripted.outcome.send_modify(|_| ());
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    assert_eq!(scripted.passes_after(60).await, 2);
}

#[tokio::test(start_paused = true)]
async fn a_wake_up_shortens_a_limit_but_not_a_pause() {
    let minute = Duration::from_secs(60);
    for (next, passes) in [(Next::Within(minute), 2), (Next::After(minute), 1)] {
        let (_, scripted) = start(Outcome::Succeed(next));
        assert_eq!(scripted.passes_after(1).await, 1);
        scripted.outcome.send_modify(|_| ());
        assert_eq!(scripted.passes_after(1).await, passes);
        assert_eq!(scripted.passes_after(60).await, passes + 1);
    }
}

#[tokio::test(start_paused = true)]
async fn polls_keep_their_times_after_a_wake_up() {
    let (_, scripted) = start(Outcome::Succeed(Next::Every(Duration::from_secs(60))));
    assert_eq!(scripted.passes_after(30).await, 1);
    scripted.outcome.send_modify(|_| ());
    assert_eq!(scripted.passes_after(29).await, 2);
    assert_eq!(scripted.passes_after(2).await, 3);
    assert_eq!(scripted.passes_after(600).await, 13);
}

#[tokio::test(start_paused = true)]
async fn polls_slow_down_until_the_host_changes() {
    let (controllers, scripted) = start(Outcome::Succeed(Next::Poll(Duration::from_secs(2))));
    assert_eq!(scripted.passes_after(61).await, 31);
    assert_eq!(scripted.passes_after(100).await, 41);
    controllers.activity().note();
    assert_eq!(scripted.passes_after(2).await, 42);
    assert_eq!(scripted.passes_after(20).await, 52);
}

#[tokio::test(start_paused = true)]
async fn a_controller_with_a_symptom_keeps_polling() {
    let (_, scripted) = start(Outcome::Report(Next::Poll(Duration::from_secs(2))));
    assert_eq!(scripted.passes_after(201).await, 101);
}

#[tokio::test(start_paused = true)]
async fn only_the_first_member_with_current_rows_acts() {
    let (controllers, scripted) = start(Outcome::Report(Next::OnWake));
    controllers.set_stage(Stage::KnowsLiveness);
    assert_eq!(scripted.passes_after(60).await, 0);
    controllers.set_stage(Stage::Current);
    assert_eq!(scripted.passes_after(1).await, 1);
    assert_eq!(controllers.symptoms(), [Symptom::RowsUnreadable]);
    controllers.set_ranking(only("other"));
    assert_eq!(scripted.passes_after(1).await, 0);
    assert!(controllers.symptoms().is_empty());
    assert_eq!(controllers.statuses()[0].node.as_deref(), Some("other"));
}

#[tokio::test(start_paused = true)]
async fn a_lasting_failure_backs_off_and_is_a_symptom_until_a_pass_succeeds() {
    let (controllers, scripted) = start(Outcome::Fail);
    assert_eq!(scripted.passes_after(10).await, 4, "after 0, 1, 3 and 7 seconds");
    assert!(controllers.symptoms().is_empty());
    assert_eq!(scripted.passes_after(90).await, 8, "after 15, 31, 61 and 91 seconds");
    assert_eq!(controllers.symptoms(), [fault(false)]);
    scripted.outcome.send_replace(Outcome::Succeed(Next::OnWake));
    assert_eq!(scripted.passes_after(1).await, 9);
    assert!(controllers.symptoms().is_empty());
    assert_eq!(controllers.statuses()[0].last_error.as_ref().unwrap().1, "refused");
}

#[tokio::test(start_paused = true)]
async fn a_pass_that_hangs_is_a_symptom() {
    let (controllers, scripted) = start(Outcome::Hang);
    assert_eq!(scripted.passes_after(299).await, 1);
    assert!(controllers.symptoms().is_empty());
    assert_eq!(scripted.passes_after(2).await, 1);
    assert_eq!(controllers.symptoms(), [fault(true)]);
}

#[tokio::test(start_paused = true)]
async fn a_long_pass_is_a_symptom_only_after_its_progress_has_ended() {
    let controllers = Controllers::default();
    let mut controller = controllers.add(NAME);
    let turn = controller.next().await;
    for _ in 0..3 {
        turn.note_progress();
        tokio::time::advance(Duration::from_secs(299)).await;
        assert!(controllers.symptoms().is_empty());
    }
    tokio::time::advance(Duration::from_secs(2)).await;
    assert_eq!(controllers.symptoms(), [fault(true)]);
}

/// Counts its passes, and always has an event.
async fn eager(mut controller: Controller, passes: Arc<AtomicUsize>) {
    controller.paced(Duration::from_secs(10), 3);
    loop {
        controller.next_or(async {}).await;
        passes.fetch_add(1, Ordering::Relaxed);
        controller.done(Ok(Next::OnWake));
    }
}

#[tokio::test(start_paused = true)]
async fn events_start_a_burst_of_passes_and_then_keep_the_pace() {
    let passes = Arc::new(AtomicUsize::new(0));
    tokio::spawn(eager(Controllers::default().add("eager"), Arc::clone(&passes)));
    for (seconds, expected) in [(5, 3), (20, 5)] {
        tokio::time::sleep(Duration::from_secs(seconds)).await;
        assert_eq!(passes.load(Ordering::Relaxed), expected);
    }
}
