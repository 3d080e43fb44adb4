//! Obtains and renews the lease of one instance of a `single` service.
//!
//! A lease is a lock of the consensus group. The group frees it no sooner than its time after the
//! last renewal arrived. A [`Holder`] counts from when that renewal was sent, and gives the guard
//! an earlier deadline. The instance is therefore dead before another one gets the lease.
//!
//! Each instance makes its own claim, so a late message of one instance cannot free or prolong the
//! lease of the next.

mod starts;

pub use starts::{Earlier, Starts, Task};

use service::{InstanceRow, Ms};

/// The clocks of two hosts may differ in their rates by one part in this many.
const DRIFT_DIVISOR: Ms = 100;
/// Time that the kernel gets to end a container's processes after SIGKILL.
const KILL_MS: Ms = 1_000;
/// Number of renewals within the time of a lease.
const RENEWALS: Ms = 6;
/// The stop signal precedes the kill by one part in this many of the lease's time.
const NOTICE_DIVISOR: Ms = 10;
/// A lease is not extended this shortly before the stop signal, which may then be on its way.
const SIGNAL_MARGIN_MS: Ms = 100;
/// Pause before a request is repeated.
pub const RETRY_MS: Ms = 250;
/// Shortest time for which a renewal may stay unanswered.
const ANSWER_MS_MIN: Ms = 1_000;

/// The lease that a local instance needs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Need {
    /// The service's name, which is also the name of the lock.
    pub service: String,
    pub instance: String,
    pub time_ms: Ms,
    /// Present if an earlier node process has already obtained the lease.
    pub token: Option<u64>,
    /// Present for a job, whose starts the group records.
    pub task: Option<Task>,
}

impl Need {
    /// Returns the id of the instance's claim. It survives a restart of the node process.
    #[must_use]
    pub fn claim_id(&self) -> [u8; 16] {
        let [high, low] = ["claim", "lease"].map(|salt| u128::from(service::random::mix(salt, &self.instance)));
        ((high << 64) | low).to_be_bytes()
    }
}

/// Returns the name under which the engine knows the lease of an instance.
#[must_use]
pub fn guard_name(instance: &str, token: u64) -> String {
    format!("{instance}-{token}")
}

/// Returns the name of the lease under which the container of `row` must run, if it needs one. No
/// lease has the token 0, so a container whose lease was not granted cannot start.
#[must_use]
pub fn guard_of(row: &InstanceRow) -> Option<String> {
    row.lease.as_ref().map(|lease| guard_name(&row.id, lease.token.unwrap_or(0)))
}

/// A request to the consensus group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Request {
    Acquire,
    /// Add the instance to the job's [`Starts`].
    Record,
    Renew,
}

/// The result of a [`Request`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reply {
    Acquired {
        token: u64,
    },
    /// The named holder has the lock.
    Held(String),
    Recorded(Earlier),
    Renewed,
    /// The lock has expired, or an operator has broken it.
    Refused,
    /// The group did not answer, for this reason.
    Failed(String),
}

/// The consequence of a [`Reply`]. Times are those of the guard's clock.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Effect {
    /// Report [`News::Waiting`] with this reason.
    Wait(String),
    /// Begin the guard's lease, and report [`News::Granted`].
    Grant { token: u64, end: Ms, notice_ms: Ms, earlier: Earlier },
    /// Move the end of the guard's lease.
    Extend { token: u64, end: Ms },
    /// Report [`News::Lost`].
    Lose,
}

/// A change of a lease, for the scheduler.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum News {
    Waiting(String),
    Granted { token: u64, earlier: Earlier },
    Lost,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Stage {
    Acquiring,
    Recording {
        token: u64,
    },
    /// A repeated claim does not restart the group's timer, so only a renewal yields a deadline.
    Confirming {
        token: u64,
        earlier: Earlier,
    },
    /// No extension may happen from `give_up_at` on.
    Holding {
        token: u64,
        give_up_at: Ms,
    },
    Lost,
}

/// The state of one lease on its node. At most one request is under way at a time.
#[derive(Debug)]
pub struct Holder {
    time_ms: Ms,
    is_job: bool,
    stage: Stage,
    sent_at: Ms,
    due: Ms,
}

impl Holder {
    /// Creates a holder whose first request is due at once.
    #[must_use]
    pub fn new(need: &Need, now: Ms) -> Self {
        // After a restart only the guard knows the deadline, and it refuses a late extension.
        let resumed = |token| Stage::Holding { token, give_up_at: now.saturating_add(need.time_ms) };
        let stage = need.token.map_or(Stage::Acquiring, resumed);
        Self { time_ms: need.time_ms, is_job: need.task.is_some(), stage, sent_at: now, due: now }
    }

    /// Returns the time of the next request, or `None` if the lease is lost.
    #[must_use]
    pub fn due(&self) -> Option<Ms> {
        (self.stage != Stage::Lost).then_some(self.due)
    }

    /// Returns the request to send. The caller must read `now` before it sends.
    pub fn request(&mut self, now: Ms) -> Request {
        self.sent_at = now;
        match self.stage {
            Stage::Acquiring => Request::Acquire,
            Stage::Recording { .. } => Request::Record,
            Stage::Confirming { .. } | Stage::Holding { .. } | Stage::Lost => Request::Renew,
        }
    }

    /// Returns the time after which an unanswered renewal has failed.
    #[must_use]
    pub fn patience_ms(&self) -> Ms {
        (self.time_ms / RENEWALS).max(ANSWER_MS_MIN)
    }

    /// Takes the result of the last request.
    pub fn answered(&mut self, now: Ms, reply: Reply) -> Option<Effect> {
        let lasts_ms = self.time_ms.saturating_sub(self.time_ms.div_ceil(DRIFT_DIVISOR) + KILL_MS);
        let end = self.sent_at.saturating_add(lasts_ms);
        let notice_ms = self.time_ms / NOTICE_DIVISOR;
        let give_up_at = end.saturating_sub(notice_ms + SIGNAL_MARGIN_MS);
        let renew_at = self.sent_at.saturating_add(self.time_ms / RENEWALS);
        let retry_at = now + RETRY_MS;
        let (stage, due, effect) = match (std::mem::replace(&mut self.stage, Stage::Lost), reply) {
            (Stage::Lost, _) => return None,
            (Stage::Holding { give_up_at, .. }, _) if now >= give_up_at => return Some(Effect::Lose),
            (Stage::Holding { .. }, Reply::Refused) => return Some(Effect::Lose),
            (Stage::Holding { token, .. }, Reply::Renewed) => {
                (Stage::Holding { token, give_up_at }, renew_at, Some(Effect::Extend { token, end }))
            }
            (holding @ Stage::Holding { .. }, _) => (holding, retry_at, None),
            (Stage::Acquiring, Reply::Acquired { token }) if self.is_job => (Stage::Recording { token }, now, None),
            (Stage::Acquiring, Reply::Acquired { token }) => {
                (Stage::Confirming { token, earlier: Earlier::default() }, now, None)
            }
            (Stage::Recording { token }, Reply::Recorded(earlier)) => (Stage::Confirming { token, earlier }, now, None),
            (Stage::Confirming { token, earlier }, Reply::Renewed) if now < give_up_at => {
                (Stage::Holding { token, give_up_at }, renew_at, Some(Effect::Grant { token, end, notice_ms, earlier }))
            }
            (_, Reply::Held(holder)) => (Stage::Acquiring, retry_at, Some(Effect::Wait(format!("{holder} holds it")))),
            (_, Reply::Failed(reason)) => (Stage::Acquiring, retry_at, Some(Effect::Wait(reason))),
            _ => (Stage::Acquiring, retry_at, None),
        };
        self.stage = stage;
        self.due = due;
        effect
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn need(token: Option<u64>) -> Need {
        Need { service: "db".to_owned(), instance: "i".to_owned(), time_ms: 10_000, token, task: None }
    }

    fn exchange(holder: &mut Holder, sent: Ms, received: Ms, reply: Reply) -> (Request, Option<Effect>) {
        (holder.request(sent), holder.answered(received, reply))
    }

    fn granted() -> Holder {
        let mut holder = Holder::new(&need(None), 0);
        assert_eq!(exchange(&mut holder, 0, 50, Reply::Acquired { token: 7 }), (Request::Acquire, None));
        let grant = Effect::Grant { token: 7, end: 9_000, notice_ms: 1_000, earlier: Earlier::default() };
        assert_eq!(exchange(&mut holder, 100, 900, Reply::Renewed), (Request::Renew, Some(grant)));
        holder
    }

    #[test]
    fn the_deadline_counts_from_the_sending_and_allows_for_drift_and_the_kill() {
        let mut holder = granted();
        let (_, effect) = exchange(&mut holder, 2_000, 7_000, Reply::Renewed);
        assert_eq!(effect, Some(Effect::Extend { token: 7, end: 2_000 + 10_000 - 100 - 1_000 }));
    }

    #[test]
    fn failures_are_retried_until_the_stop_signal_is_near() {
        let mut holder = granted();
        assert_eq!(exchange(&mut holder, 2_000, 7_000, Reply::Failed("no leader".to_owned())).1, None);
        assert_eq!(holder.due(), Some(7_000 + RETRY_MS));
        assert_eq!(exchange(&mut holder, 7_250, 7_900, Reply::Renewed).1, Some(Effect::Lose));
        assert_eq!(holder.due(), None);
    }

    #[test]
    fn a_late_first_renewal_grants_nothing() {
        let mut holder = Holder::new(&need(None), 0);
        exchange(&mut holder, 0, 0, Reply::Acquired { token: 7 });
        assert_eq!(exchange(&mut holder, 0, 60_000, Reply::Renewed).1, None);
        assert_eq!(holder.request(60_250), Request::Acquire);
    }

    #[test]
    fn a_restarted_node_renews_but_never_acquires_again() {
        let mut holder = Holder::new(&need(Some(7)), 500);
        assert_eq!(exchange(&mut holder, 500, 600, Reply::Refused), (Request::Renew, Some(Effect::Lose)));
    }
}
