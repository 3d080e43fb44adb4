//! Operations for the quotas of stacks, and the check that every write of a service passes.
//!
//! Each node checks against its own copy of the rows. Concurrent writes on different nodes can
//! therefore exceed a quota together. Both stay, and a health condition reports the excess.

use super::context::{Call, Context, Operation, durability_name};
use super::features;
use client::view::{Done, QuotaView};
use client::{Problem, request};
use p2p::table::{Body, Key, Table};
use scheduler::core::Core;
use scheduler::quota::{Usage, excess};
use service::{Feature, Quota, QuotaRow, Service, ServiceError, ServiceSpec};
use std::collections::BTreeSet;
use std::sync::Arc;
use tokio::sync::MutexGuard;

impl Operation for request::QuotaList {
    async fn run(self, context: &Arc<Context>, _: &Call) -> Result<Vec<QuotaView>, Problem> {
        context.query(|core, _| core.quotas().iter().map(|(stack, quota)| view(core, stack, *quota)).collect()).await
    }
}

impl Operation for request::QuotaSet {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<QuotaView, Problem> {
        let Self { stack, body: quota } = self;
        service::check_name(&stack).map_err(|error| Problem::refused(format!("the stack's name: {error}")))?;
        check_limits(context, quota).await?;
        store(context, call, &stack, quota).await?;
        context.query(move |core, _| view(core, &stack, quota)).await
    }
}

impl Operation for request::QuotaRemove {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<Done, Problem> {
        let Self { stack } = self;
        let key = Key::global(Table::QUOTA, &stack);
        if context.mesh.get(key.clone()).await?.is_none() {
            return Err(Problem::not_found(format!("stack {stack} has no quota; `shoal stack quota show` lists them")));
        }
        let written = context.delete(call, key).await?;
        let gone = stack.clone();
        context.wait_until(move |core| !core.quotas().contains_key(&gone)).await;
        Ok(Done { subject: stack, durability: Some(durability_name(written.durability)), count: None })
    }
}

/// Fails if `service` would take its stack beyond its quota. The caller holds the returned lock
/// until the service is stored, so that concurrent requests on this node count each other.
pub(super) async fn admit<'a>(
    context: &'a Context,
    call: &Call,
    service: &Service,
) -> Result<Option<MutexGuard<'a, ()>>, Problem> {
    let Some(stack) = service.spec.stack().filter(|_| !call.is_checked_release) else { return Ok(None) };
    if stored(context, stack).await?.is_none() {
        return Ok(None);
    }
    let lock = context.state.quota.lock().await;
    check(context, stack, vec![service.clone()], Vec::new(), None).await?;
    Ok(Some(lock))
}

/// Fails if a release that stores `specs` and removes the services `removed` would leave `stack`
/// beyond its quota, or beyond `new_quota`.
pub(super) async fn check_release(
    context: &Context,
    stack: &str,
    specs: Vec<ServiceSpec>,
    removed: Vec<String>,
    new_quota: Option<Quota>,
) -> Result<(), Problem> {
    match new_quota {
        Some(quota) => check_limits(context, quota).await?,
        None if stored(context, stack).await?.is_none() => return Ok(()),
        None => {}
    }
    let services = specs.into_iter().map(ServiceSpec::accept).collect::<Result<_, _>>();
    check(context, stack, services.map_err(Problem::refused)?, removed, new_quota).await
}

/// Returns the quota of a stack.
pub(super) async fn stored(context: &Context, stack: &str) -> Result<Option<Quota>, Problem> {
    let stack = stack.to_owned();
    context.query(move |core, _| core.quotas().get(&stack).copied()).await
}

/// Writes the quota of a stack, and waits until the checks use it.
pub(super) async fn store(context: &Context, call: &Call, stack: &str, quota: Quota) -> Result<(), Problem> {
    let body = Body::json(&QuotaRow { v: 1, quota }).expect("the value serializes to JSON");
    context.put_if(call, Key::global(Table::QUOTA, stack), body, |_| true).await?;
    let stack = stack.to_owned();
    context.wait_until(move |core| core.quotas().get(&stack) == Some(&quota)).await;
    Ok(())
}

async fn check(
    context: &Context,
    stack: &str,
    services: Vec<Service>,
    removed: Vec<String>,
    new_quota: Option<Quota>,
) -> Result<(), Problem> {
    let name = stack.to_owned();
    let query = move |core: &Core, _| core.check_quota(&name, &services, &removed, new_quota);
    let refusal = |error: ServiceError| {
        Problem::refused(format!("{error}; nothing was changed; see `shoal stack quota show {stack}`"))
    };
    context.query(query).await?.map_err(refusal)
}

/// Fails if a quota limits nothing, or if a member would not enforce it.
async fn check_limits(context: &Context, quota: Quota) -> Result<(), Problem> {
    if quota == Quota::default() {
        return Err(Problem::refused("a quota needs a limit for cpus, memory or replicas"));
    }
    let lack = context.query(|core, _| features::lack(core.placeable(), &BTreeSet::from([Feature::Quotas]))).await?;
    lack.map_or(Ok(()), |lack| Err(Problem::refused(format!("a quota {lack}; upgrade or evict these nodes"))))
}

fn view(core: &Core, stack: &str, quota: Quota) -> QuotaView {
    let demands = core.demands(stack);
    QuotaView { stack: stack.to_owned(), quota, used: Usage::of(&demands), excess: excess(&quota, &demands) }
}

impl Call {
    /// Returns the same authorization for the steps of a release that [`check_release`] has passed.
    /// They skip the quota, because one service may grow before another shrinks.
    pub(super) fn for_checked_release(&self) -> Self {
        Self { actor: self.actor.clone(), role: self.role, progress: self.progress.clone(), is_checked_release: true }
    }
}
