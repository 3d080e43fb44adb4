//! Keeps the costly rules and middlewares of one party to a quarter of a worker's time.
//!
//! Only a request that exhausts a [`Work::trial`] reads the clock or waits. Neither the load of the
//! machine nor the long URLs of another client can therefore pause a cheap request.

use routes::expression::Work;
use serve::limiter::Party;
use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::rc::Rc;
use std::task::Poll;
use std::time::{Duration, Instant};

/// Shorter work causes no pause. A TLS handshake, which anybody can ask for, takes as long.
const FREE: Duration = Duration::from_micros(250);
/// The most time that counts for one step. The thread may have waited for a CPU meanwhile.
const STEP_MAX: Duration = Duration::from_nanos(25);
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
    queue: tokio::sync::Mutex<()>,
}

impl Pace {
    fn pause_of(&self, party: &Party) -> Option<Rc<Pause>> {
        self.0.borrow().iter().find(|pause| pause.party == *party).cloned()
    }

    /// Waits until `party` may work. Returns `None` if too many of its requests wait.
    async fn turn(&self, party: &Party) -> Option<()> {
        let Some(pause) = self.pause_of(party) else { return Some(()) };
        (Rc::strong_count(&pause) <= WAITING_MAX).then_some(())?;
        let _first = pause.queue.lock().await;
        while pause.until.get() > Instant::now() {
            tokio::time::sleep_until(pause.until.get().into()).await;
        }
        Some(())
    }

    /// Pauses a party if the `steps` that it took since `start` were costly.
    fn charge(&self, start: Instant, steps: usize, party: &Party) {
        let ceiling = STEP_MAX * u32::try_from(steps).unwrap_or(u32::MAX);
        if ceiling <= FREE || start.elapsed() <= FREE {
            return;
        }
        self.0.borrow_mut().retain(|pause| Rc::strong_count(pause) > 1 || pause.until.get() > start);
        let until = Instant::now() + start.elapsed().min(ceiling) * PAUSE_FACTOR;
        match self.pause_of(party) {
            Some(pause) => pause.until.set(until.max(pause.until.get())),
            None => {
                self.0.borrow_mut().push(Rc::new(Pause { party: party.clone(), until: until.into(), queue: ().into() }))
            }
        }
    }

    /// Runs `task`, which spends `work`. After the trial, each poll waits for its turn, because a
    /// server of the party can wake many requests at once.
    pub(crate) async fn run<T>(&self, party: &Party, work: &Work, task: impl Future<Output = T>) -> Option<T> {
        let mut task = std::pin::pin!(task);
        loop {
            let start = if work.is_trial() {
                None
            } else {
                self.turn(party).await?;
                Some(Instant::now())
            };
            let before = work.spent();
            let outcome = poll_fn(|context| Poll::Ready(task.as_mut().poll(context))).await;
            if let Some(start) = start {
                self.charge(start, work.spent() - before, party);
            }
            if let Poll::Ready(value) = outcome {
                return Some(value);
            }
            // The task has the waker.
            let mut state = Poll::Pending;
            poll_fn(|_| std::mem::replace(&mut state, Poll::Ready(()))).await;
        }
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

    #[tokio::test]
    async fn only_the_party_with_costly_work_waits() {
        let [costly, cheap] = ["a", "b"].map(|name| Party::Project(name.to_owned()));
        let pace = Pace::default();
        let now = Instant::now();
        let time = Duration::from_millis(5);
        pace.charge(now - time, 1_000_000, &costly);
        pace.charge(now - time, 100, &cheap);
        assert!(pace.pause_of(&cheap).is_none());
        assert_eq!(pace.run(&costly, &Work::default(), tokio::task::yield_now()).await, Some(()));
        assert!(now.elapsed() >= time * PAUSE_FACTOR);
    }

    #[tokio::test]
    async fn a_full_queue_refuses_only_costly_requests() {
        let party = Party::Project("a".to_owned());
        let pace = Pace::default();
        pace.charge(Instant::now() - 2 * FREE, 1_000_000, &party);
        let _waiting = vec![pace.pause_of(&party); WAITING_MAX];
        for (steps, expected) in [(90_000, Some(false)), (110_000, None)] {
            let work = Work::trial();
            work.spend(steps);
            assert_eq!(pace.run(&party, &work, must_repeat(&work)).await, expected);
        }
    }
}
