//! The operations that change one service, and record the change as a release of its stack.
//!
//! `docker stack deploy` sends such changes one by one, so they join one release while it runs.
//! Scaling and restarting a service are no releases. The restore of a backup is one.

use super::store::{self, Stored};
use super::{may_release, release, rotation, services, start};
use crate::Context;
use crate::operations::services::ServiceWrite as _;
use base::tables::shared::SERVICES;
use client::request::{ConflictResolve, ServiceCreate, ServiceRemove, ServiceRollback, ServiceUpdate};
use client::view::{Done, ServiceView, StackAction};
use client::{Problem, ProblemKind};
use operation::ownership::lookup;
use operation::{Call, Operation};
use p2p::mesh::{Conflict, Resolve};
use p2p::table::Row;
use scheduler::release::Driver;
use secrets::SecretError;
use service::stack::{FileVersion, ReleaseOrigin, ReleaseStep, StackRow};
use service::{NodeId, ServiceRow, ServiceSpec};
use std::collections::BTreeSet;
use std::sync::Arc;
use tracing::warn;

/// Maximum number of attempts to write a stack's row that another node writes at the same time.
const ATTEMPTS_MAX: usize = 3;

impl Operation<Context> for ServiceCreate {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<ServiceView, Problem> {
        let view = Box::pin(self.apply(context, call)).await?;
        Ok(recorded(context, call, None, view).await)
    }
}

impl Operation<Context> for ServiceUpdate {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<ServiceView, Problem> {
        let before = spec_in_stack(context, self.name.clone()).await?;
        let view = Box::pin(self.apply(context, call)).await?;
        Ok(recorded(context, call, before.as_ref(), view).await)
    }
}

impl Operation<Context> for ServiceRollback {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<ServiceView, Problem> {
        let before = spec_in_stack(context, self.name.clone()).await?;
        let view = Box::pin(self.apply(context, call)).await?;
        Ok(recorded(context, call, before.as_ref(), view).await)
    }
}

impl Operation<Context> for ServiceRemove {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<Done, Problem> {
        let before = spec_in_stack(context, self.name.clone()).await?;
        let done = Box::pin(self.apply(context, call)).await?;
        for warning in record_all(context, call, before.as_ref(), None).await {
            warn!("{warning}");
        }
        Ok(done)
    }
}

impl Operation<Context> for ConflictResolve {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<Done, Problem> {
        let how = self.take.unwrap_or(Resolve::KeepCurrent);
        let conflict = context.mesh.conflicts().await?.into_iter().find(|it| it.id.starts_with(&self.id));
        match conflict.filter(|_| how == Resolve::TakeLost) {
            Some(conflict) => Box::pin(take_lost(context, call, &self.id, conflict)).await?,
            None => context.mesh.resolve_conflict(&self.id, how, call.actor.clone()).await?,
        }
        context.handle.barrier.pass().await;
        Ok(Done { subject: self.id, durability: None, count: None })
    }
}

/// Restores the losing row of a conflict. That of a service is an update, and that of a secret or
/// config a rotation.
async fn take_lost(context: &Arc<Context>, call: &Call, id: &str, conflict: Conflict) -> Result<(), Problem> {
    let Conflict { key, stands, lost, .. } = conflict;
    let file = context.secrets().version_in(&lost).await.map_err(|error| match error {
        SecretError::NoVersion { kind, name, .. } => Problem::refused(format!(
            "the lost value of {kind} {name} was deleted; keep the current one: shoal mesh conflicts resolve {id}"
        )),
        other => other.into(),
    })?;
    let is_updated = crate::operations::services::take_lost(context, call, id).await?.is_some();
    let how = if is_updated { Resolve::KeepCurrent } else { Resolve::TakeLost };
    context.mesh.resolve_conflict(id, how, call.actor.clone()).await?;
    context.handle.barrier.pass().await;
    if let Some(file) = file {
        let failures = rotation::update_users(context, call, &file, None, false).await?.failures.join("; ");
        let FileVersion { kind, name, .. } = file;
        let advice = format!("`shoal {kind} update {name} FILE` gives the restored value to the remaining services");
        return if failures.is_empty() { Ok(()) } else { Err(Problem::failed(format!("{failures}; {advice}"))) };
    }
    let service = |row: Option<Row>| SERVICES.parse(&row?).ok();
    let before = service(stands).map(|row| row.spec);
    let after = service(context.mesh.get(key).await?);
    for warning in record_all(context, call, before.as_ref(), after.as_ref()).await {
        warn!("{warning}");
    }
    Ok(())
}

/// Returns the spec of a service, if it is in a stack.
async fn spec_in_stack(context: &Context, wanted: String) -> Result<Option<ServiceSpec>, Problem> {
    context
        .query(move |core, _| {
            lookup(core, &wanted).ok().map(|(row, _)| &row.spec).filter(|it| it.stack().is_some()).cloned()
        })
        .await
}

/// Records the change from `before` to `view`, unless that was a dry run.
async fn recorded(context: &Context, call: &Call, before: Option<&ServiceSpec>, mut view: ServiceView) -> ServiceView {
    if view.durability.is_some() && !before.is_some_and(|before| is_scaled_or_restarted(before, &view.service.spec)) {
        let warnings = record_all(context, call, before, Some(&view.service)).await;
        view.warnings.extend(warnings);
    }
    view
}

fn is_scaled_or_restarted(before: &ServiceSpec, after: &ServiceSpec) -> bool {
    let mut after = after.clone();
    if before.replicas().is_some() && after.replicas().is_some() {
        after.mode = before.mode;
    }
    after.template.force = before.template.force;
    after.docker_spelling.clone_from(&before.docker_spelling);
    after == *before
}

/// Records a change in the stack that the service had before it, and in the one that it has now.
/// The change has happened, so a failure is only a warning.
async fn record_all(
    context: &Context,
    call: &Call,
    before: Option<&ServiceSpec>,
    after: Option<&ServiceRow>,
) -> Vec<String> {
    let specs = [before, after.map(|row| &row.spec)];
    let Some(ServiceSpec { name, .. }) = specs.into_iter().flatten().next().filter(|spec| !spec.is_one_off()) else {
        return Vec::new();
    };
    let mut stacks: BTreeSet<&str> = specs.into_iter().flatten().filter_map(ServiceSpec::stack).collect();
    stacks.retain(|stack| may_release(call, stack));
    let mut warnings = Vec::new();
    for stack in stacks {
        let after = after.filter(|row| row.spec.stack() == Some(stack));
        let action = match (before.filter(|spec| spec.stack() == Some(stack)), after) {
            (_, None) => StackAction::Remove,
            (None, Some(_)) => StackAction::Create,
            (Some(_), Some(_)) => StackAction::Update,
        };
        for attempt in 1..=ATTEMPTS_MAX {
            match Box::pin(record(context, call, stack, (action, name), after)).await {
                Err(problem) if problem.kind == ProblemKind::Conflict && attempt < ATTEMPTS_MAX => continue,
                Err(problem) => {
                    warnings.push(format!("failed to record the change in the releases of stack {stack}: {problem}"))
                }
                Ok(warning) => warnings.extend(warning),
            }
            break;
        }
    }
    warnings
}

/// Records the change of the service `name`, which has left it as `after`. Returns a warning if
/// the running deploy is going to replace the change.
async fn record(
    context: &Context,
    call: &Call,
    stack: &str,
    (action, name): (StackAction, &str),
    after: Option<&ServiceRow>,
) -> Result<Option<String>, Problem> {
    let (mut driver, before) = start::turn(context, stack).await?;
    let last = before.as_ref().map(|it| &it.row);
    // `docker stack rm` removes the services one by one.
    if after.is_none() && last.and_then(StackRow::command).is_none() {
        let deployed = services(context, stack).await?;
        if release::names(&deployed).is_empty() {
            return store::remove(context, call, stack).await.map(|()| None);
        }
    }
    let running = last.filter(|row| row.is_running());
    let is_direct = running.is_none_or(|row| row.current.origin == ReleaseOrigin::Direct);
    let step = running.and_then(|row| row.steps.get(name));
    // The running release will replace the change, or fail because of the removal.
    if !is_direct && step.is_some_and(|step| after.is_none() || (step.generation.is_none() && !step.is_skipped)) {
        let is_replaced = after.is_some() && step.is_some_and(|step| step.repetition.is_none());
        let deploy = running.filter(|row| is_replaced && row.current.origin == ReleaseOrigin::Deploy);
        return Ok(deploy.map(|row| {
            format!(
                "release {} of stack {stack} has yet to reach service {name}, and will replace this change; to keep \
                 it, put it into the stack's file and deploy that",
                row.current.number
            )
        }));
    }
    let joins = running.is_some() && (!is_direct || step.is_none());
    let (mut row, mut definition) = release::open(context, stack, last, ReleaseOrigin::Direct, joins).await?;
    if !joins {
        row.current.author = Some(call.actor.who.clone());
        row.current.images.extend(after.map(|it| service::difference::short_image(&it.spec.template.container.image)));
    }
    definition.services.retain(|spec| spec.name != name);
    definition.services.extend(after.map(|row| row.spec.clone()));
    // The definition has the change now, so a repetition restores it.
    row.seen_changes.extend(after.and_then(|it| it.direct_changes.settings_ms).map(|time| (time, row.current.number)));
    if is_direct {
        let step = after.map(|row| ReleaseStep { generation: Some(row.generation), ..ReleaseStep::default() });
        row.steps.extend(step.map(|step| (name.to_owned(), step)));
        row.driver = NodeId::new(context.id());
        // The wait of a new driver keeps the release open for the next change.
        *driver = Driver::default();
    }
    release::involve(&mut row.current, stack, [name]);
    release::amend(context, &mut row, &definition, &release::describe(stack, action, name)).await?;
    let stored = Stored::write(context, None, row, before.as_ref()).await?;
    store::collect(context, before.as_ref(), &stored.row).await.map(|()| None)
}

/// Records that the restore of a backup has written the services `names` of `stack`, and has given
/// them the values `rotated` in place of the saved ones. That release replaces a running one, which
/// would undo the restore. A rotation that it interrupts follows it. Returns a warning if it fails.
pub async fn record_restore(
    context: &Context,
    stack: &str,
    names: &BTreeSet<String>,
    rotated: &[FileVersion],
) -> Option<String> {
    // A label can hold any text.
    service::check_name(stack).ok()?;
    context.handle.barrier.pass().await;
    let mut attempts = 1;
    loop {
        match Box::pin(store_restore(context, stack, names, rotated)).await.err()? {
            problem if problem.kind == ProblemKind::Conflict && attempts < ATTEMPTS_MAX => attempts += 1,
            problem => {
                return Some(format!("failed to record the restore in the releases of stack {stack}: {problem}"));
            }
        }
    }
}

async fn store_restore(
    context: &Context,
    stack: &str,
    names: &BTreeSet<String>,
    rotated: &[FileVersion],
) -> Result<(), Problem> {
    let (mut driver, before) = start::turn(context, stack).await?;
    let last = before.as_ref().map(|it| &it.row);
    let (mut row, definition) = release::open(context, stack, last, ReleaseOrigin::Direct, false).await?;
    let is_lacking =
        |file: &&FileVersion| definition.services.iter().any(|it| !it.runs_once() && file.is_lacking_in(it));
    let interrupted = Vec::from_iter(row.rotated_since(row.current.number).filter(is_lacking).cloned());
    for ServiceRow { spec, generation, .. } in services(context, stack).await? {
        if names.contains(&spec.name) && !spec.runs_once() {
            let used = rotated.iter().filter(|it| spec.template.files.iter().any(|own| own.version == it.version));
            used.for_each(|file| row.add_rotation(file.clone()));
            row.steps.insert(spec.name, ReleaseStep { generation: Some(generation), ..ReleaseStep::default() });
        }
    }
    release::amend(context, &mut row, &definition, "restore a backup").await?;
    *driver = Driver::default();
    for file in &interrupted {
        if rotation::is_current(context, file).await? {
            row = Box::pin(rotation::added(context, &row, file)).await?;
            *driver = Driver::begin(&row);
        }
    }
    let stored = Stored::write(context, None, row, before.as_ref()).await?;
    store::collect(context, before.as_ref(), &stored.row).await
}
