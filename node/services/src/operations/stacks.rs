//! Operations that plan, deploy and remove stacks.
//!
//! A stack is the set of services, networks, secrets and configs with the same stack label. Each
//! step is the operation for a single object, with its checks and its audit entry. Every change of
//! a stack is a release: a [`deploy`], a rollback, a [`rotation`] or a [`direct`] change of one
//! service. The release is stored first, and [`driver`] then carries it out.

mod changes;
mod deploy;
mod direct;
pub mod driver;
mod files;
pub mod lost_records;
pub mod merge;
mod networks;
mod plan;
mod release;
mod repetition;
mod rollback;
mod rotation;
mod size;
mod start;
mod store;
pub mod sweep;
mod undo;
mod upload;

pub use direct::record_restore;
pub use rotation::update_only;
pub(super) use start::serve;

use super::services::admission::check_ports_together;
use super::services::{ServiceWrite as _, removal};
use super::{confine, secrets};
use crate::Context;
use access::{Message, ProjectRole};
use base::tables::shared::STACKS;
use client::request::{ServiceCreate, ServiceRemove, ServiceUpdate, StackDeploy, StackRemove};
use client::view::{FileView, ServiceView, StackAction, StackChange, StackStep};
use client::{Problem, ProblemKind};
use host::traits::Images;
use images::pin;
use networks::Unused;
use operation::{Call, Operation};
use plan::{Image, Step};
use scheduler::core::Core;
use service::{FileKind, STACK_LABEL, ServiceRow, ServiceSpec};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use store::Definition;

impl Operation<Context> for StackDeploy {
    async fn run(mut self, context: &Arc<Context>, call: &Call) -> Result<StackChange, Problem> {
        service::check_name(&self.name).map_err(|error| Problem::refused(format!("the stack's name: {error}")))?;
        if !self.body.commit.as_deref().is_none_or(is_commit) {
            return Err(Problem::refused("commit: expected 4 to 64 hexadecimal digits, and perhaps -dirty"));
        }
        if !call.rights.is_operator() {
            size::check(&self.body)?;
        }
        for spec in &mut self.body.services {
            spec.labels.insert(STACK_LABEL.to_owned(), self.name.clone());
        }
        let stages = service::stack::stages(&self.body.services, &self.body.depends_on).map_err(Problem::refused)?;
        let stages: BTreeMap<String, usize> = stages.into_iter().map(|(name, at)| (name.to_owned(), at)).collect();
        let mut driver = if self.dry_run { None } else { Some(start::turn(context, &self.name).await?.0) };
        let deployed = services(context, &self.name).await?;
        check_owner(call, &self.name, deployed.iter().map(|row| row.spec.name.as_str()))?;
        confine::admit_stack(context, call, (&self.name, &mut self.body), &deployed).await?;
        check_ports(context, &self.name, &self.body.services).await?;
        for (index, spec) in self.body.services.iter().enumerate() {
            plan::check_ports(std::slice::from_ref(spec), &self.body.services[..index])?;
            replicas::operations::templates::check_service(&context.replicas, spec, &self.body.files).await?;
        }
        let mut warnings = networks::prepare(context, call, &mut self).await?;
        confine::recheck_stack(call, &self.name, &self.body.services)?;
        warnings.extend(pin_images(context, &mut self, &deployed).await?);
        self.body.services.sort_by_key(|spec| stages.get(&spec.name).copied());
        let mut change = StackChange::default();
        let deployed = Box::pin(deploy::run(context, call, &self, driver.as_deref_mut(), warnings, &mut change)).await;
        finish(deployed, change, !self.dry_run && !self.progress)
    }
}

fn is_commit(text: &str) -> bool {
    let digits = text.strip_suffix("-dirty").unwrap_or(text);
    (4..=64).contains(&digits.len()) && digits.bytes().all(|byte| byte.is_ascii_hexdigit())
}

impl Operation<Context> for StackRemove {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<StackChange, Problem> {
        let mut change = StackChange::default();
        let removed = remove(context, call, &self, &mut change).await;
        finish(removed, change, !self.dry_run && !self.progress)
    }
}

/// Removes the releases and the services of a stack, and then its secrets, configs and networks
/// that nothing else uses.
async fn remove(
    context: &Arc<Context>,
    call: &Call,
    stack: &StackRemove,
    change: &mut StackChange,
) -> Result<(), Problem> {
    let driver = context.state.releases.of(&stack.name);
    let _driver = driver.lock().await;
    let has_releases = STACKS.exists(&context.mesh, &stack.name).await?;
    let present: Vec<String> = services(context, &stack.name).await?.into_iter().map(|row| row.spec.name).collect();
    check_owner(call, &stack.name, present.iter().map(String::as_str))?;
    super::confine::check_removal(context, call, &present).await?;
    if !stack.dry_run {
        store::remove(context, call, &stack.name).await?;
    }
    let deployed = services(context, &stack.name).await?;
    let names: Vec<String> = deployed.into_iter().map(|row| row.spec.name).collect();
    let effects = removal::effects(context, call, &names).await?;
    let warnings = scheduler::disruption::warnings(&effects);
    if stack.dry_run {
        change.effects = effects;
    } else if !warnings.is_empty() {
        record(call, change, None, warnings).await?;
    }
    for name in &names {
        apply(context, call, Step::Remove(name.clone()), stack.dry_run, change).await?;
    }
    for kind in FileKind::ALL {
        for FileView { name, labels, services: mut users, .. } in secrets::list(context, kind).await? {
            if labels.get(STACK_LABEL) != Some(&stack.name) || !call.rights.allows(ProjectRole::Developer, &name) {
                continue;
            }
            users.retain(|user| !names.contains(user));
            if !users.is_empty() {
                let users = Message::services(users).render(&call.rights);
                let warning = format!("{kind} {name} is kept, because these services use it: {users}");
                record(call, change, None, vec![warning]).await?;
                continue;
            }
            if !stack.dry_run {
                secrets::remove(context, call, kind, &name, false).await?;
            }
            let step = StackStep { kind: Some(kind), ..StackStep::new(StackAction::Remove, name) };
            record(call, change, Some(step), Vec::new()).await?;
        }
    }
    let unused = Unused { stack: &stack.name, wanted: BTreeSet::new(), replaced: &names };
    networks::remove(context, call, unused, stack.dry_run, change).await?;
    // A failed deploy can leave a stack without services.
    if change.steps.is_empty() && change.warnings.is_empty() && !has_releases {
        return Err(Problem::not_found(format!("no stack {}", stack.name)));
    }
    Ok(())
}

/// Fails if an operator has put a service into `stack` that the caller may not change.
fn check_owner<'a>(call: &Call, stack: &str, mut services: impl Iterator<Item = &'a str>) -> Result<(), Problem> {
    if services.all(|name| call.rights.allows(ProjectRole::Developer, name)) {
        return Ok(());
    }
    Err(Problem::forbidden(format!("stack {stack} has a service outside your projects; ask an operator")))
}

/// Adds a finished step and its warnings to `change`, and reports them to the caller.
async fn record(
    call: &Call,
    change: &mut StackChange,
    step: Option<StackStep>,
    warnings: Vec<String>,
) -> Result<(), Problem> {
    let part = StackChange { steps: Vec::from_iter(step), warnings, ..StackChange::default() };
    call.report(&part).await?;
    change.steps.extend(part.steps);
    change.warnings.extend(part.warnings);
    Ok(())
}

/// Returns the services of `stack`.
async fn services(context: &Context, stack: &str) -> Result<Vec<ServiceRow>, Problem> {
    let stack = stack.to_owned();
    context
        .query(move |core, _| core.services().map(|(row, _)| row).filter(|row| is_in(row, &stack)).cloned().collect())
        .await
}

/// Fails if a service outside the stack publishes one of its ports.
async fn check_ports(context: &Context, stack: &str, specs: &[ServiceSpec]) -> Result<(), Problem> {
    let name = stack.to_owned();
    let specs = specs.to_vec();
    context
        .query(move |core, _| {
            let outside = core.services().map(|(row, _)| row).filter(|row| !is_in(row, &name));
            plan::check_ports(&specs, outside.map(|row| &row.spec))
        })
        .await?
}

fn is_in(row: &ServiceRow, stack: &str) -> bool {
    row.spec.labels.get(STACK_LABEL).is_some_and(|label| label == stack)
}

/// Replaces the image tags of the services by digests, and returns warnings. Each tag is resolved
/// once. Fails if an image is neither found nor deployed.
async fn pin_images(
    context: &Context,
    stack: &mut StackDeploy,
    deployed: &[ServiceRow],
) -> Result<Vec<String>, Problem> {
    let images: Arc<dyn Images> = context.engine();
    let mut pins = BTreeMap::new();
    let mut busy: Vec<String> = Vec::new();
    for spec in &mut stack.body.services {
        let tag = &spec.template.container.image;
        spec.template.container.image = match plan::image(spec, deployed, stack.body.resolve_image) {
            Image::Use(image) => image,
            Image::Resolve { fallback } => {
                if !pins.contains_key(tag) {
                    busy.extend(context.images.claim_image(spec.project(), tag).await);
                    pins.insert(tag.clone(), pin::resolve(&context.mesh, &images, tag, deployed, spec.project()).await);
                }
                match &pins[tag] {
                    Ok(pin) => fallback.filter(|_| pin.is_kept).unwrap_or_else(|| pin.image.clone()),
                    Err(cause) => return Err(missing_image(tag, cause)),
                }
            }
        };
    }
    Ok(pins.into_values().filter_map(|pin| pin.ok()?.warning).chain(busy).collect())
}

fn missing_image(tag: &str, cause: &pin::TagError) -> Problem {
    Problem::refused(format!(
        "failed to find image {tag} in its registry or on any node ({cause}); nothing was changed; push the image or \
         load it on a node; `--resolve-image never` deploys without this check"
    ))
}

/// Returns true if `stack` is the name of a stack that the caller may release. A label can hold any
/// text.
fn may_release(call: &Call, stack: &str) -> bool {
    service::check_name(stack).is_ok() && call.rights.allows(ProjectRole::Developer, stack)
}

/// Tries `steps` without changing anything, so that no secret changes and no migration runs for a
/// release whose later steps will be refused. Returns their warnings.
async fn rehearse(context: &Arc<Context>, call: &Call, steps: &[Step]) -> Result<Vec<String>, Problem> {
    let mut warnings = Vec::new();
    let specs: Vec<&ServiceSpec> = steps.iter().filter_map(Step::created).collect();
    let call = &Box::pin(check_ports_together(context, call, &specs)).await;
    for (index, step) in steps.iter().enumerate() {
        let problem = match Box::pin(write(context, call, step.clone(), true)).await {
            Ok(view) => {
                warnings.extend(view.into_iter().flat_map(|view| view.warnings));
                continue;
            }
            Err(problem) => problem,
        };
        let earlier = steps[..index].to_vec();
        let is_freed = move |core: &Core, _| {
            earlier.iter().any(|it| core.service(it.name()).is_some_and(|(row, _)| it.may_free(&row.spec)))
        };
        if problem.kind != ProblemKind::Conflict || !context.query(is_freed).await? {
            return Err(Problem { detail: format!("{}: {problem}", step.name()), ..problem });
        }
    }
    Ok(warnings)
}

/// Carries out the step of one service, unless this is a dry run, and adds it to `change`.
async fn apply(
    context: &Arc<Context>,
    call: &Call,
    step: Step,
    dry_run: bool,
    change: &mut StackChange,
) -> Result<(), Problem> {
    let done = StackStep::new(step.action(), step.name().to_owned());
    if !dry_run {
        let written = Box::pin(write(context, call, step, false)).await;
        written.map_err(|problem| Problem { detail: format!("{}: {problem}", done.name), ..problem })?;
    }
    record(call, change, Some(done), Vec::new()).await
}

/// Runs the operation of `step`, and returns the service if it creates or updates one.
async fn write(context: &Arc<Context>, call: &Call, step: Step, dry_run: bool) -> Result<Option<ServiceView>, Problem> {
    let call = &call.for_checked_release();
    let resolve = Some(false);
    match step {
        Step::Create(spec) => ServiceCreate { dry_run, resolve, body: *spec }.apply(context, call).await.map(Some),
        Step::Update(spec, generation) => {
            let name = spec.name.clone();
            let generation = (!dry_run).then_some(generation);
            let request = ServiceUpdate { name, generation, dry_run, resolve, body: *spec };
            request.apply(context, call).await.map(Some)
        }
        Step::Remove(name) if !dry_run => ServiceRemove { name }.apply(context, call).await.map(|_| None),
        Step::Keep(_) | Step::Remove(_) => Ok(None),
    }
}

/// Returns the change, or the error. With `name_changes`, the error also names the objects that
/// have changed and their warnings, because the next deploy finds them unchanged and does not warn.
fn finish(result: Result<(), Problem>, done: StackChange, name_changes: bool) -> Result<StackChange, Problem> {
    let Err(mut problem) = result else { return Ok(done) };
    if !name_changes {
        return Err(problem);
    }
    let changed = done.steps.iter().filter(|step| step.action != StackAction::Unchanged);
    let subjects: Vec<String> = changed.map(StackStep::subject).collect();
    if !subjects.is_empty() {
        problem.detail += &format!(" (already changed: {})", subjects.join(", "));
    }
    problem.detail.extend(done.warnings.iter().map(|warning| format!("\nWARNING: {warning}")));
    Err(problem)
}

/// Returns the images of all stored releases, or `None` if this node cannot read one of them.
pub async fn released_images(context: &Context) -> Option<Vec<String>> {
    let mut images = Vec::new();
    let registry = cluster::hosted::Settings::read(&context.mesh).await.ok()?;
    for (stack, entry) in STACKS.entries_below(&context.mesh, "").await.ok()? {
        let row = entry.value.ok()??;
        for release in row.releases() {
            let definition = Definition::read(context, &stack, &release.definition).await.ok()??;
            let counted = definition.services.into_iter().filter(|spec| {
                fleet::registry::may_keep(registry.as_ref(), spec.project(), &spec.template.container.image)
            });
            images.extend(counted.map(|spec| spec.template.container.image));
        }
    }
    Some(images)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_deploy_reports_its_changes_and_warnings() {
        let step = |action, name: &str| StackStep::new(action, name.to_owned());
        let steps = vec![step(StackAction::Unchanged, "db"), step(StackAction::Create, "web")];
        let done = StackChange { steps, warnings: vec!["port 80 is held".to_owned()], ..StackChange::default() };
        let expected = Problem::conflict("app: exists (already changed: web)\nWARNING: port 80 is held");
        assert_eq!(finish(Err(Problem::conflict("app: exists")), done, true).unwrap_err(), expected);
    }
}
