//! Operations for the locks of commands. The leases of services can only be listed.

use super::consistent::{consistency, refused};
use crate::Context;
use client::view::{Done, LockAttempt, LockClaim, LockView};
use client::{Problem, request};
use cluster::locks::{Consistency, problem};
use locks::{Claim, Command, Lease, Lock, LockKind, LockName, Outcome, State};
use operation::{Call, Operation};
use std::sync::Arc;
use std::time::Duration;

/// The longest wait for a held lock. It is shorter than the timeout of a client.
const WAIT_MAX: Duration = Duration::from_secs(30);

fn of_command(name: String) -> LockName {
    LockName { kind: LockKind::Command, name }
}

fn view(name: &LockName, lock: &Lock) -> LockView {
    let Lock { claim: Claim { id: _, node, holder, ttl }, token, revoked } = lock.clone();
    let ttl_ms = ttl.as_millis().try_into().unwrap_or(u64::MAX);
    LockView {
        name: name.name.clone(),
        service: name.kind == LockKind::Service,
        node,
        holder,
        token,
        ttl_ms,
        broken: revoked,
    }
}

/// Answers a holder, who may have lost the lock.
fn done_if(is_held: bool, name: String) -> Result<Done, Problem> {
    if !is_held {
        return Err(Problem::conflict(format!("lock {name} was broken or has expired")));
    }
    Ok(Done { subject: name, durability: None, count: None })
}

impl Operation<Context> for request::LockList {
    async fn run(self, context: &Arc<Context>, _: &Call) -> Result<Vec<LockView>, Problem> {
        let list = |state: &State| Vec::from_iter(state.locks().map(|(name, lock)| view(name, lock)));
        context.locks.read(consistency(self.stale), list).await.map_err(problem)
    }
}

impl Operation<Context> for request::LockAcquire {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<LockAttempt, Problem> {
        let LockClaim { id, holder, ttl_ms } = self.body;
        let name = of_command(self.name);
        let node = context.fleet.me().await?.name;
        let claim = Claim { id: id.parse().map_err(refused)?, node, holder, ttl: Duration::from_millis(ttl_ms) };
        let command = Command::Acquire { name: name.clone(), claim: claim.clone() };
        command.validate().map_err(refused)?;

        // A waiter only reads, so that it adds nothing to the log.
        let other = |state: &State| {
            state.lock(&name).filter(|lock| lock.claim.id != claim.id || lock.revoked).map(|lock| view(&name, lock))
        };
        let mut changes = context.locks.watch();
        let mut held = context.locks.read(Consistency::Linearizable, other).await.map_err(problem)?;
        let deadline = tokio::time::Instant::now() + Duration::from_millis(self.wait_ms.unwrap_or(0)).min(WAIT_MAX);
        let mut ended = call.ended(context);
        while let Some(lock) = held {
            let is_changed = tokio::select! {
                biased;
                () = &mut ended => return Err(Problem::unauthenticated("your credential or one of your roles ended during the wait")),
                changed = tokio::time::timeout_at(deadline, changes.changed()) => matches!(changed, Ok(Ok(()))),
            };
            if !is_changed || tokio::time::Instant::now() >= deadline {
                return Ok(LockAttempt { acquired: false, lock });
            }
            held = context.locks.read(Consistency::Stale, other).await.map_err(problem)?;
        }

        let _permit = operation::store_shares::admit(context, call, &command).await?;
        context.audit_routine(call, "take lock", &name.name);
        let (acquired, claim, token) = match context.commit(command).await? {
            Outcome::Acquired { token } => (true, claim.clone(), token),
            Outcome::Held { node, holder, token, ttl } => (false, Claim { id: claim.id, node, holder, ttl }, token),
            _ => return Err(Problem::failed("the leader's answer is invalid")),
        };
        Ok(LockAttempt { acquired, lock: view(&name, &Lock { claim, token, revoked: false }) })
    }
}

impl Operation<Context> for request::LockRenew {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<Done, Problem> {
        let lease = Lease::Lock { name: of_command(self.name.clone()), id: self.body.id.parse().map_err(refused)? };
        let _turn = operation::store_shares::renewal_turn(call).await;
        done_if(context.locks.renew(&lease).await.map_err(problem)?, self.name)
    }
}

impl Operation<Context> for request::LockRelease {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<Done, Problem> {
        let command =
            Command::Release { name: of_command(self.name.clone()), id: self.body.id.parse().map_err(refused)? };
        let _permit = operation::store_shares::admit(context, call, &command).await?;
        done_if(context.commit(command).await? == Outcome::Done(true), self.name)
    }
}

impl Operation<Context> for request::LockBreak {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<LockView, Problem> {
        let name = of_command(self.name);
        let text = &name.name;
        let find = |state: &State| {
            let lease = LockName { kind: LockKind::Service, name: text.clone() };
            match state.lock(&name) {
                Some(lock) => Ok(view(&name, lock)),
                None if state.lock(&lease).is_some() => {
                    Err(Problem::refused(format!("{text} is the lease of a service; restart or scale the service")))
                }
                None => Err(Problem::not_found(format!("nobody holds lock {text}"))),
            }
        };
        let lock = context.locks.read(Consistency::Linearizable, find).await.map_err(problem)??;
        let changed = || Problem::conflict(format!("lock {text} has another holder; see `shoal lock ls`"));
        if self.token.is_some_and(|token| token != lock.token) {
            return Err(changed());
        }
        let manner = if self.force { " by force" } else { "" };
        context.audit(call, &format!("break lock {text} with token {}{manner}", lock.token)).await?;
        match context.commit(Command::Break { name: name.clone(), token: lock.token, at_once: self.force }).await? {
            Outcome::Done(true) => Ok(LockView { broken: true, ..lock }),
            _ => Err(changed()),
        }
    }
}
