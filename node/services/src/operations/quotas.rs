//! Operations for the quotas of stacks, and the check that every write of a service passes. It
//! covers the quotas of projects too.
//!
//! Each node checks against its own copy of the rows. Concurrent writes on different nodes can
//! therefore exceed a quota together. Both stay, and a health condition reports the excess.

use crate::Context;
use access::directory::Project;
use base::controller::{Controller, Next};
use base::tables::shared::{QUOTAS, SERVICES};
use client::view::{Done, QuotaView};
use client::{Problem, request};
use operation::context::durability_name;
use operation::{Call, Operation};
use p2p::table::{Key, Row};
use scheduler::core::{Core, Event};
use scheduler::quota::{Usage, excess};
use serve::limiter::Permit;
use service::{Quota, QuotaRow, Service, ServiceError, ServiceSpec};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

impl Operation<Context> for request::QuotaList {
    async fn run(self, context: &Arc<Context>, _: &Call) -> Result<Vec<QuotaView>, Problem> {
        context.query(|core, _| core.quotas().iter().map(|(stack, quota)| view(core, stack, *quota)).collect()).await
    }
}

impl Operation<Context> for request::QuotaSet {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<QuotaView, Problem> {
        let Self { stack, body: quota } = self;
        service::check_name(&stack).map_err(|error| Problem::refused(format!("the stack's name: {error}")))?;
        check_limits(quota)?;
        store(context, call, &stack, quota).await?;
        context.query(move |core, _| view(core, &stack, quota)).await
    }
}

impl Operation<Context> for request::QuotaRemove {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<Done, Problem> {
        let Self { stack } = self;
        if !QUOTAS.exists(&context.mesh, &stack).await? {
            return Err(Problem::not_found(format!("stack {stack} has no quota; `shoal stack quota ls` lists them")));
        }
        let written = context.write(call, QUOTAS.delete(&stack)).await?;
        let gone = stack.clone();
        context.wait_until(move |core| !core.quotas().contains_key(&gone)).await;
        Ok(Done { subject: stack, durability: Some(durability_name(written.durability)), count: None })
    }
}

/// Fails if `service` would take its stack or its project beyond its quota. The caller holds the
/// returned lock until the service is stored, so that requests on this node count each other.
pub(super) async fn admit(context: &Context, call: &Call, service: &Service) -> Result<Option<Permit>, Problem> {
    if call.ignores_quotas {
        return Ok(None);
    }
    if call.is_checked_release {
        return admit_step(context, call, service).await;
    }
    let stack = match service.spec.stack() {
        Some(stack) if stored(context, stack).await?.is_some() => Some(stack),
        Some(_) | None => None,
    };
    let project = of_project(context, &service.spec.name);
    if stack.is_none() && project.is_none() {
        return Ok(None);
    }
    let lock = context.state.quota.enter(&call.rights).await;
    check_project(context, project, vec![service.clone()], Vec::new()).await?;
    if let Some(stack) = stack {
        check(context, stack, vec![service.clone()], Vec::new(), None).await?;
    }
    Ok(Some(lock))
}

/// Holds a step of a release to twice its project's quota. The release may need its old and its new
/// services at once, but its check has not counted the later steps of other releases.
async fn admit_step(context: &Context, call: &Call, service: &Service) -> Result<Option<Permit>, Problem> {
    let Some((project, quota)) = of_project(context, &service.spec.name) else { return Ok(None) };
    let twice = |limit: Option<u64>| limit.map(|limit| limit.saturating_mul(2));
    let Quota { cpu_nanos, memory_bytes, replicas } = quota;
    let quota = Quota { cpu_nanos: twice(cpu_nanos), memory_bytes: twice(memory_bytes), replicas: twice(replicas) };
    let lock = context.state.quota.enter(&call.rights).await;
    let changed = [service.clone()];
    let query = move |core: &Core, _| core.check_project_quota((&project, &quota), &changed, &[]);
    context
        .query(query)
        .await?
        .map_err(|error| Problem::refused(format!("{error}; this limit for a step of a release is twice the quota")))?;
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
    let project = of_project(context, stack);
    if new_quota.is_none() && project.is_none() && stored(context, stack).await?.is_none() {
        return Ok(());
    }
    let services: Result<Vec<Service>, _> = specs.into_iter().map(ServiceSpec::accept).collect();
    let services = services.map_err(Problem::refused)?;
    check_project(context, project, services.clone(), removed.clone()).await?;
    check(context, stack, services, removed, new_quota).await
}

/// Fails if the `wanted` services of a backup would take a stack beyond its quota. A stack whose
/// quota is in the backup too returns as it was. So does that of a project, whose administrator
/// could otherwise prevent every restore.
pub async fn check_restore(context: &Context, saved: &[Row], wanted: &BTreeSet<Key>) -> Result<(), Problem> {
    let mut stacks: BTreeMap<String, Vec<Service>> = BTreeMap::new();
    for row in saved.iter().filter(|row| wanted.contains(&row.key)) {
        let Some(service) = SERVICES.parse(row).ok().and_then(|row| row.accept().ok()) else { continue };
        // A restore runs no job again.
        if let Some(stack) = service.spec.stack().filter(|_| !service.spec.runs_once()).map(str::to_owned) {
            stacks.entry(stack).or_default().push(service);
        }
    }
    for (stack, services) in stacks {
        let has_quota = saved.iter().any(|row| QUOTAS.id(&row.key) == Some(stack.as_str()));
        if !has_quota && context.fleet.owner_id(&stack).is_none() {
            check(context, &stack, services, Vec::new(), None).await?;
        }
    }
    Ok(())
}

/// Returns the project that owns `name` with its quota, if that limits its services.
fn of_project(context: &Context, name: &str) -> Option<(String, Quota)> {
    let directory = context.fleet.identity().directory();
    let (project, settings) = directory.owner(name)?;
    Some((project.to_owned(), limits(settings)?))
}

fn limits(project: &Project) -> Option<Quota> {
    let access::directory::Quota { cpu_nanos, memory_bytes, replicas, processes: _, storage_bytes: _, disk_bytes: _ } =
        project.quota;
    Some(Quota { cpu_nanos, memory_bytes, replicas }).filter(|quota| *quota != Quota::default())
}

async fn check_project(
    context: &Context,
    project: Option<(String, Quota)>,
    services: Vec<Service>,
    removed: Vec<String>,
) -> Result<(), Problem> {
    let Some((project, quota)) = project else { return Ok(()) };
    let advice = format!("nothing was changed; `shoal project inspect {project}` shows the quota and its use");
    let query = move |core: &Core, _| core.check_project_quota((&project, &quota), &services, &removed);
    context.query(query).await?.map_err(|error| Problem::refused(format!("{error}; {advice}")))
}

/// Tells the scheduler the quotas of projects, for autoscaling and for health conditions.
pub(super) async fn follow_projects(mut controller: Controller, context: Arc<Context>) {
    let mut sent_quotas: BTreeMap<String, Quota> = BTreeMap::new();
    let mut sent_relaxed: BTreeMap<String, Vec<String>> = BTreeMap::new();
    controller.on(context.fleet.identity().watch()).batched(Duration::ZERO);
    loop {
        controller.next().await;
        let pass = async {
            let directory = context.fleet.identity().directory();
            let quotas = directory.projects.iter().filter_map(|(name, project)| Some((name.clone(), limits(project)?)));
            let quotas: BTreeMap<String, Quota> = quotas.collect();
            if quotas != sent_quotas {
                sent_quotas.clone_from(&quotas);
                context.handle.event(Event::ProjectQuotas(quotas)).await;
            }
            let relaxing = directory.projects.values().filter(|project| !project.relaxed.is_empty());
            let relaxed: BTreeMap<_, _> = relaxing.map(|own| (own.id.clone(), own.relaxed.clone())).collect();
            if relaxed != sent_relaxed {
                sent_relaxed.clone_from(&relaxed);
                context.handle.event(Event::RelaxedSafeguards(relaxed)).await;
            }
            Ok(Next::OnWake)
        };
        controller.done(pass.await);
    }
}

/// Returns the quota of a stack.
pub(super) async fn stored(context: &Context, stack: &str) -> Result<Option<Quota>, Problem> {
    let stack = stack.to_owned();
    context.query(move |core, _| core.quotas().get(&stack).copied()).await
}

/// Writes the quota of a stack, and waits until the checks use it.
pub(super) async fn store(context: &Context, call: &Call, stack: &str, quota: Quota) -> Result<(), Problem> {
    context.write(call, QUOTAS.put(stack, &QuotaRow { v: 1, quota })).await?;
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
        Problem::refused(format!("{error}; nothing was changed; see `shoal stack quota ls {stack}`"))
    };
    context.query(query).await?.map_err(refusal)
}

/// Fails if a quota limits nothing.
pub(super) fn check_limits(quota: Quota) -> Result<(), Problem> {
    if quota == Quota::default() {
        return Err(Problem::refused("a quota needs a limit for cpus, memory or replicas"));
    }
    Ok(())
}

fn view(core: &Core, stack: &str, quota: Quota) -> QuotaView {
    let demands = core.demands(stack);
    QuotaView { stack: stack.to_owned(), quota, used: Usage::of(&demands), excess: excess(&quota, &demands) }
}
