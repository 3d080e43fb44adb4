//! The controller that holds the leases of this node's `single` instances.
//!
//! [`Holder`] makes the decisions. Each instance has a task that sends its requests to the
//! consensus group, and passes the deadlines to the engine's guard.

use crate::Context;
use crate::instances::leases::End;
use base::poll;
use cluster::locks::{Consistency, Error};
use engine::container::lease::Term;
use host::blocking;
use locks::{Claim, Command, Content, KeyOperation, Lease, LockKind, LockName, Outcome, SessionId, State, Verb};
use scheduler::core::{Core, Event};
use scheduler::lease::{Effect, Holder, Need, News, RETRY_MS, Reply, Request, Starts, guard_name};
use service::Ms;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;
use tracing::{Instrument as _, info_span, warn};

/// Starts a task for each lease that the scheduler asks for, for as long as the node runs.
pub(super) async fn run(context: Arc<Context>) {
    let engine = context.engine();
    let forget_ended = move || {
        let mut names = engine.leases()?;
        names.retain(|name| matches!(engine.extend_lease(name, Duration::ZERO), Ok(false)));
        names.iter().try_for_each(|name| engine.end_lease(name))
    };
    if let Err(error) = blocking(forget_ended).await {
        warn!("failed to delete the leases that have ended: {error}");
    }
    loop {
        for (need, end) in context.runner.leases.requested().await {
            let span = info_span!("lease", service = need.service, id = need.instance);
            context.handle.tasks.spawn("lease", hold(Arc::clone(&context), need, end).instrument(span));
        }
    }
}

/// Returns the time by the guard's clock.
fn now() -> Ms {
    Ms::try_from(kernel::time::since_boot().as_millis()).unwrap_or(Ms::MAX)
}

async fn hold(context: Arc<Context>, need: Need, mut end: End) {
    let me = context.id().to_string();
    let Ok(node) = context.query(move |core: &Core, _| core.name_of(&me)).await else { return };
    let mut holder = Holder::new(&need, now());
    let mut claimant = Claimant {
        name: LockName { kind: LockKind::Service, name: need.service.clone() },
        claim: Claim {
            id: SessionId(need.claim_id()),
            holder: format!("instance {} on {node}", need.instance),
            node,
            ttl: Duration::from_millis(need.time_ms),
        },
        guard: need.token.map(|token| guard_name(&need.instance, token)),
        was_held: false,
        context,
        need,
    };
    let mut reported = None;
    let is_dead = loop {
        // A request is never abandoned here, because a claim could then overtake its release.
        let Some(due) = holder.due() else { break (&mut end).await };
        if let Ok(is_dead) = timeout(Duration::from_millis(due.saturating_sub(now())), &mut end).await {
            break is_dead;
        }
        let patience = Duration::from_millis(holder.patience_ms());
        let reply = match holder.request(now()) {
            Request::Acquire => claimant.acquire().await,
            Request::Record => claimant.record().await,
            Request::Renew => claimant.renew(patience).await,
        };
        let reply = reply.unwrap_or_else(|error| Reply::Failed(error.to_string()));
        let Some(effect) = holder.answered(now(), reply) else { continue };
        let news = claimant.enforce(effect).await;
        if let Some(news) = news.filter(|news| reported.as_ref() != Some(news)) {
            reported = Some(news.clone());
            claimant.context.handle.event(Event::Lease(claimant.need.instance.clone(), news)).await;
        }
    };
    // Without a message the node is shutting down, and its next process resumes the lease.
    if let Ok(is_dead) = is_dead {
        claimant.give_up(is_dead).await;
    }
}

/// The dealings of one instance with the consensus group and with the guard.
struct Claimant {
    context: Arc<Context>,
    need: Need,
    name: LockName,
    claim: Claim,
    /// The name of the guard's lease, once there is one.
    guard: Option<String>,
    /// True if another instance had the lock at the last attempt.
    was_held: bool,
}

impl Claimant {
    async fn acquire(&mut self) -> Result<Reply, Error> {
        let locks = &self.context.locks;
        let other = |state: &State| {
            state.lock(&self.name).filter(|lock| lock.claim.id != self.claim.id).map(|lock| lock.claim.holder.clone())
        };
        // A read keeps the repeated attempts out of the group's log.
        if std::mem::take(&mut self.was_held)
            && let Some(holder) = locks.read(Consistency::Linearizable, other).await?
        {
            self.was_held = true;
            return Ok(Reply::Held(holder));
        }
        Ok(match locks.apply(Command::Acquire { name: self.name.clone(), claim: self.claim.clone() }).await? {
            Outcome::Acquired { token } => Reply::Acquired { token },
            Outcome::Held { holder, .. } => {
                self.was_held = true;
                Reply::Held(holder)
            }
            other => failure(other),
        })
    }

    async fn record(&self) -> Result<Reply, Error> {
        let locks = &self.context.locks;
        let key = Starts::key(&self.need.service);
        let stored = locks.read(Consistency::Linearizable, |state| state.get(&key).cloned()).await?;
        let value = stored.as_ref().map(|entry| entry.value.as_slice());
        let recorded = self.need.task.as_ref().and_then(|task| Starts::record(value, &self.need.instance, task));
        let Some((value, earlier)) = recorded else {
            return Ok(Reply::Failed(format!("failed to read the key {key}; upgrade this node")));
        };
        let verb = Verb::Cas(Content { value, flags: 0 }, stored.map_or(0, |entry| entry.modify_index));
        Ok(match locks.apply(Command::Key(KeyOperation { key, verb })).await? {
            Outcome::Done(true) => Reply::Recorded(earlier),
            other => failure(other),
        })
    }

    async fn renew(&self, patience: Duration) -> Result<Reply, Error> {
        let lease = Lease::Lock { name: self.name.clone(), id: self.claim.id };
        let Ok(is_renewed) = timeout(patience, self.context.locks.renew(&lease)).await else {
            return Ok(Reply::Failed("the consensus group does not answer".to_owned()));
        };
        Ok(if is_renewed? { Reply::Renewed } else { Reply::Refused })
    }

    /// Passes a deadline to the guard. Returns the news for the scheduler.
    async fn enforce(&mut self, effect: Effect) -> Option<News> {
        let engine = self.context.engine();
        let (is_held, news) = match effect {
            Effect::Wait(reason) => return Some(News::Waiting(reason)),
            Effect::Lose => return Some(News::Lost),
            Effect::Grant { token, end, notice_ms, earlier } => {
                let name = self.guard.insert(guard_name(&self.need.instance, token)).clone();
                let term = Term { end: Duration::from_millis(end), notice: Duration::from_millis(notice_ms) };
                (blocking(move || engine.begin_lease(&name, term)).await, Some(News::Granted { token, earlier }))
            }
            Effect::Extend { token, end } => {
                let name = guard_name(&self.need.instance, token);
                (blocking(move || engine.extend_lease(&name, Duration::from_millis(end))).await, None)
            }
        };
        match is_held {
            Ok(true) => news,
            Ok(false) => Some(News::Lost),
            Err(error) => {
                warn!("failed to pass the lease to its guard: {error}");
                // The next renewal repeats a failed extension.
                news.map(|_| News::Lost)
            }
        }
    }

    /// Ends the guard's lease, and frees the lock if the container `is_dead`.
    async fn give_up(self, is_dead: bool) {
        let engine = self.context.engine();
        if let Some(name) = self.guard
            && let Err(error) = blocking(move || engine.end_lease(&name)).await
        {
            return warn!("failed to end the lease, so it runs out: {error}");
        }
        if !is_dead {
            return;
        }
        // `shoal restart` may have started the container again before the guard's lease ended.
        let engine = self.context.engine();
        if let Some(container) = self.context.runner.container(&self.need.instance)
            && let Err(error) = blocking(move || engine.stop(&container, 0)).await
        {
            return warn!("failed to stop the container, so its lease runs out: {error}");
        }
        let release = Command::Release { name: self.name, id: self.claim.id };
        let released = poll::until_ok(Duration::from_millis(RETRY_MS), || self.context.locks.apply(release.clone()));
        // After this time the lock is free anyway.
        let _ = timeout(self.claim.ttl, released).await;
    }
}

fn failure(outcome: Outcome) -> Reply {
    Reply::Failed(match outcome {
        Outcome::Refused(refusal) => refusal.to_string(),
        _ => "the request to the consensus group must be repeated".to_owned(),
    })
}
