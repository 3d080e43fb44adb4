//! Limits the time that the rules and middlewares of one party take on a worker.
//!
//! Only a request that exhausts a [`Work::trial`] waits. Such requests get a quarter of the time.
//! Slow trials get another quarter, and beyond that the party's trials are shortened. The two sums
//! are separate, so that a few long URLs do not pause the cheap requests of other clients.
//! Compression shares the first quarter.

use http_body::{Body, Frame};
use routes::expression::{SHORT_TRIAL_STEPS_MAX, Work};
use serve::limiter::Party;
use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};
use tokio::task::JoinHandle;

/// Shorter work is not counted. Steps are an upper bound, and ordinary routes stay far below it.
const FREE: Duration = Duration::from_micros(50);
/// Shorter pauses add up before a request waits, because a timer counts whole milliseconds.
const PAUSE_MIN: Duration = Duration::from_millis(4);
/// The pause that trials can owe before they are shortened. It allows a burst of 10 ms.
const TRIAL_DEBT_MAX: Duration = Duration::from_millis(30);
/// The most time that counts for one step. The thread may have waited for a CPU meanwhile.
const STEP_MAX: Duration = Duration::from_nanos(250);
/// The most time that counts for one poll of a [`Paced`] body, for the same reason.
const POLL_MAX: Duration = Duration::from_millis(20);
/// A pause is this many times as long as the work before it.
const PAUSE_FACTOR: u32 = 3;
/// The most requests of one party that wait. Each holds its header.
const WAITING_MAX: usize = 512;

/// The pauses of one worker.
#[derive(Debug, Default)]
pub(crate) struct Pace(RefCell<Vec<Rc<Pause>>>);

#[derive(Debug)]
struct Pause {
    party: Party,
    until: Cell<Instant>,
    /// The end of the pause that the trials owe. No request waits for it.
    trials_until: Cell<Instant>,
    queue: tokio::sync::Mutex<()>,
    /// Each waiting request has a clone. Bodies wait too, but must not get requests refused.
    requests: Rc<()>,
}

impl Pause {
    fn shortens_trials(&self, now: Instant) -> bool {
        self.trials_until.get() > now + TRIAL_DEBT_MAX
    }

    fn is_due(&self) -> bool {
        self.until.get() > Instant::now() + PAUSE_MIN
    }

    async fn wait(self: Rc<Self>) {
        let _first = self.queue.lock().await;
        while self.is_due() {
            tokio::time::sleep_until(self.until.get().into()).await;
        }
    }
}

impl Pace {
    fn pause_of(&self, party: &Party) -> Option<Rc<Pause>> {
        self.0.borrow().iter().find(|pause| pause.party == *party).cloned()
    }

    /// Waits until `party` may work. Returns `None` if too many of its requests wait.
    async fn turn(&self, party: &Party) -> Option<()> {
        let Some(pause) = self.pause_of(party) else { return Some(()) };
        let _waiting = Some(Rc::clone(&pause.requests)).filter(|own| Rc::strong_count(own) <= WAITING_MAX)?;
        pause.wait().await;
        Some(())
    }

    /// Adds `time` of work, which has just ended, to one of the sums of `party`.
    fn charge(&self, time: Duration, is_trial: bool, party: &Party) {
        let start = Instant::now() - time;
        self.0
            .borrow_mut()
            .retain(|pause| Rc::strong_count(pause) > 1 || pause.until.get().max(pause.trials_until.get()) > start);
        let pause = self.pause_of(party).unwrap_or_else(|| {
            let pause = Rc::new(Pause {
                party: party.clone(),
                until: start.into(),
                trials_until: start.into(),
                queue: ().into(),
                requests: Rc::default(),
            });
            self.0.borrow_mut().push(pause.clone());
            pause
        });
        let until = if is_trial { &pause.trials_until } else { &pause.until };
        until.set(until.get().max(start) + time * (1 + PAUSE_FACTOR));
    }

    /// Runs `step` on `subject` at once, and charges the `work` that it spends. Ordinary traffic
    /// does not call `party`.
    pub(crate) fn measure<S, T>(
        &self,
        work: &Work,
        subject: &mut S,
        party: impl Fn(&S) -> Party,
        step: impl FnOnce(&mut S) -> T,
    ) -> T {
        let start = Instant::now();
        let before = work.spent();
        let is_trial = work.is_trial();
        if self.0.borrow().iter().any(|pause| pause.shortens_trials(start) && pause.party == party(subject)) {
            work.shorten();
        }
        let value = step(subject);
        let steps = work.spent() - before;
        if steps > SHORT_TRIAL_STEPS_MAX {
            let time = start.elapsed().min(STEP_MAX * u32::try_from(steps).unwrap_or(u32::MAX));
            if time > FREE {
                self.charge(time, is_trial, &party(subject));
            }
        }
        value
    }

    /// Runs `task`, which spends `work`. After the trial, each poll waits for its turn, because a
    /// server of the party can wake many requests at once.
    pub(crate) async fn run<T>(&self, party: &Party, work: &Work, task: impl Future<Output = T>) -> Option<T> {
        let mut task = std::pin::pin!(task);
        loop {
            if !work.is_trial() {
                self.turn(party).await?;
            }
            let outcome = poll_fn(|context| {
                Poll::Ready(self.measure(work, &mut task, |_| party.clone(), |task| task.as_mut().poll(context)))
            })
            .await;
            if let Poll::Ready(value) = outcome {
                return Some(value);
            }
            // The task has the waker.
            let mut state = Poll::Pending;
            poll_fn(|_| std::mem::replace(&mut state, Poll::Ready(()))).await;
        }
    }
}

/// A body that computes in each poll, and waits for the turn of its party before that.
pub(crate) struct Paced<B> {
    body: B,
    pace: Rc<Pace>,
    party: Party,
    /// A task does the waiting, because the body of a slow client would block the queue.
    turn: Option<JoinHandle<()>>,
}

impl<B> Paced<B> {
    pub(crate) fn new(body: B, pace: &Rc<Pace>, party: &Party) -> Self {
        Self { body, pace: Rc::clone(pace), party: party.clone(), turn: None }
    }
}

impl<B: Body + Unpin> Body for Paced<B> {
    type Data = B::Data;
    type Error = B::Error;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<B::Data>, B::Error>>> {
        let Self { body, pace, party, turn } = self.get_mut();
        if turn.is_none() {
            let pause = pace.pause_of(party).filter(|pause| pause.is_due() || pause.queue.try_lock().is_err());
            *turn = pause.map(|pause| tokio::task::spawn_local(pause.wait()));
        }
        if let Some(task) = turn {
            ready!(Pin::new(task).poll(cx)).ok();
        }
        *turn = None;
        let start = Instant::now();
        let frame = Pin::new(body).poll_frame(cx);
        let time = start.elapsed();
        if time > FREE {
            pace.charge(time.min(POLL_MAX), false, party);
        }
        frame
    }
}

/// Returns true if a task of [`Pace::run`] has exhausted its trial. It has then waited for its
/// turn, and must repeat its last step.
pub(crate) async fn must_repeat(work: &Work) -> bool {
    let is_extended = work.extend();
    if is_extended {
        tokio::task::yield_now().await;
    }
    is_extended
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns true if a trial may take `steps`. It then computes for `time`.
    fn try_steps(pace: &Pace, party: &Party, steps: usize, time: Duration) -> bool {
        let work = Work::trial();
        let step = |_: &mut ()| {
            let is_allowed = work.spend(steps);
            let start = Instant::now();
            while is_allowed && start.elapsed() < time {
                std::hint::spin_loop();
            }
            is_allowed
        };
        pace.measure(&work, &mut (), |_| party.clone(), step)
    }

    #[test]
    fn slow_trials_add_up_and_shorten_only_those_of_their_party() {
        let [slow, other] = ["a", "b"].map(|name| Party::Project(name.to_owned()));
        let pace = Pace::default();
        assert!(try_steps(&pace, &slow, 90_000, 2 * FREE));
        let pause = pace.pause_of(&slow).unwrap();
        assert!(pause.trials_until.get() > pause.until.get());
        for _ in 0..20_000 {
            pace.charge(Duration::from_millis(1), true, &slow);
            pace.charge(Duration::from_millis(1), false, &other);
        }
        assert!(!try_steps(&pace, &slow, 90_000, Duration::ZERO));
        assert!(try_steps(&pace, &slow, SHORT_TRIAL_STEPS_MAX, Duration::ZERO));
        assert!(try_steps(&pace, &other, 90_000, Duration::ZERO));
    }

    #[tokio::test]
    async fn only_the_party_with_costly_work_waits() {
        let [costly, cheap] = ["a", "b"].map(|name| Party::Project(name.to_owned()));
        let pace = Pace::default();
        let now = Instant::now();
        let time = Duration::from_millis(5);
        pace.charge(time, false, &costly);
        assert!(try_steps(&pace, &cheap, 100, 2 * FREE));
        assert!(pace.pause_of(&cheap).is_none());
        assert_eq!(pace.run(&costly, &Work::default(), tokio::task::yield_now()).await, Some(()));
        assert!(now.elapsed() + PAUSE_MIN >= time * PAUSE_FACTOR);
    }

    #[tokio::test]
    async fn a_full_queue_refuses_only_costly_requests() {
        let party = Party::Project("a".to_owned());
        let pace = Pace::default();
        pace.charge(2 * FREE, false, &party);
        let pause = pace.pause_of(&party).unwrap();
        let _waiting = vec![Rc::clone(&pause.requests); WAITING_MAX];
        for (steps, expected) in [(90_000, Some(false)), (110_000, None)] {
            let work = Work::trial();
            work.spend(steps);
            assert_eq!(pace.run(&party, &work, must_repeat(&work)).await, expected);
        }
    }

    /// An endless body that takes 2 ms for each frame.
    struct Busy;

    impl Body for Busy {
        type Data = bytes::Bytes;
        type Error = ();

        fn poll_frame(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Self::Data>, ()>>> {
            std::thread::sleep(Duration::from_millis(2));
            Poll::Ready(Some(Ok(Frame::data(bytes::Bytes::new()))))
        }
    }

    #[tokio::test]
    async fn the_bodies_of_a_party_get_a_quarter_of_the_time_and_a_stalled_one_blocks_none() {
        use futures::FutureExt as _;
        let [busy, other] = ["a", "b"].map(|name| Party::Project(name.to_owned()));
        let pace = Rc::new(Pace::default());
        let next = async |body: &mut Paced<Busy>| poll_fn(|cx| Pin::new(&mut *body).poll_frame(cx)).await.is_some();
        let test = async {
            let start = Instant::now();
            pace.charge(Duration::from_secs(1), false, &busy);
            let mut stalled = Paced::new(Busy, &pace, &busy);
            assert!(next(&mut stalled).now_or_never().is_none());
            assert!(next(&mut Paced::new(Busy, &pace, &other)).now_or_never().is_some());
            pace.pause_of(&busy).unwrap().until.set(start);
            for _ in 0..11 {
                assert!(next(&mut Paced::new(Busy, &pace, &busy)).await);
            }
            assert!(start.elapsed() + PAUSE_MIN >= Duration::from_millis(10 * 2 * 4));
        };
        let test = tokio::time::timeout(Duration::from_secs(30), test);
        tokio::task::LocalSet::new().run_until(test).await.unwrap();
    }
}
