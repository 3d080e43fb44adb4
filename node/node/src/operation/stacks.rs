//! Operations that plan, deploy and remove stacks.
//!
//! A stack is the set of services, networks, secrets and configs with the same stack label. Each
//! step is the operation for a single object, with its checks and its audit entry.

mod files;
mod networks;
mod plan;

use super::context::{Call, Context, Operation};
use super::secrets;
use crate::host::traits::Images;
use crate::images::pin;
use client::Problem;
use client::request::{ServiceCreate, ServiceRemove, ServiceUpdate, StackDeploy, StackRemove};
use client::view::{FileView, StackAction, StackChange, StackStep};
use networks::Unused;
use plan::{Image, Step};
use service::{FileKind, STACK_LABEL, ServiceRow};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

impl Operation for StackDeploy {
    async fn run(mut self, context: &Arc<Context>, call: &Call) -> Result<StackChange, Problem> {
        service::check_name(&self.name).map_err(|error| Problem::refused(format!("the stack's name: {error}")))?;
        for spec in &mut self.body.services {
            spec.labels.insert(STACK_LABEL.to_owned(), self.name.clone());
        }
        let deployed = services(context, &self.name).await?;
        check_ports(context, &self).await?;
        let mut warnings = networks::prepare(context, &mut self, &deployed).await?;
        warnings.extend(pin_images(context, &mut self, &deployed).await?);
        if !self.dry_run {
            deploy(context, &call.without_progress(), &self, true, &mut StackChange::default()).await?;
        }
        let mut change = StackChange::default();
        // This report also fails if the caller has disconnected during the checks.
        record(call, &mut change, None, warnings).await?;
        let deployed = deploy(context, call, &self, self.dry_run, &mut change).await;
        finish(deployed, change, !self.dry_run && !self.progress)
    }
}

impl Operation for StackRemove {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<StackChange, Problem> {
        let mut change = StackChange::default();
        let removed = remove(context, call, &self, &mut change).await;
        finish(removed, change, !self.dry_run && !self.progress)
    }
}

/// Removes the services of a stack, and then its secrets, configs and networks that nothing else
/// uses.
async fn remove(
    context: &Arc<Context>,
    call: &Call,
    stack: &StackRemove,
    change: &mut StackChange,
) -> Result<(), Problem> {
    let deployed = services(context, &stack.name).await?;
    let names: Vec<String> = deployed.into_iter().map(|row| row.spec.name).collect();
    for name in &names {
        apply(context, call, Step::Remove(name.clone()), stack.dry_run, change).await?;
    }
    for kind in FileKind::ALL {
        for FileView { name, labels, services: mut users, .. } in secrets::list(context, kind).await? {
            if labels.get(STACK_LABEL) != Some(&stack.name) {
                continue;
            }
            users.retain(|user| !names.contains(user));
            if !users.is_empty() {
                let warning = format!("{kind} {name} is kept, because these services use it: {}", users.join(", "));
                record(call, change, None, vec![warning]).await?;
                continue;
            }
            if !stack.dry_run {
                secrets::remove(context, call, kind, &name, false).await?;
            }
            let step = StackStep { action: StackAction::Remove, kind: Some(kind), is_network: false, name };
            record(call, change, Some(step), Vec::new()).await?;
        }
    }
    let unused = Unused { stack: &stack.name, wanted: BTreeSet::new(), replaced: &names };
    networks::remove(context, call, unused, stack.dry_run, change).await?;
    // A failed deploy can leave a stack without services.
    if change.steps.is_empty() && change.warnings.is_empty() {
        return Err(Problem::not_found(format!("no stack {}", stack.name)));
    }
    Ok(())
}

/// Adds a finished step and its warnings to `change`, and reports them to the caller.
async fn record(
    call: &Call,
    change: &mut StackChange,
    step: Option<StackStep>,
    warnings: Vec<String>,
) -> Result<(), Problem> {
    let part = StackChange { steps: Vec::from_iter(step), warnings };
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
async fn check_ports(context: &Context, stack: &StackDeploy) -> Result<(), Problem> {
    let name = stack.name.clone();
    let specs = stack.body.services.clone();
    context
        .query(move |core, _| {
            plan::check_ports(&specs, core.services().map(|(row, _)| row).filter(|row| !is_in(row, &name)))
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
    let images: Arc<dyn Images> = context.worker.engine();
    let mut pins = BTreeMap::new();
    for spec in &mut stack.body.services {
        let tag = &spec.template.container.image;
        spec.template.container.image = match plan::image(spec, deployed, stack.body.resolve_image) {
            Image::Use(image) => image,
            Image::Resolve { fallback } => {
                if !pins.contains_key(tag) {
                    pins.insert(tag.clone(), pin::resolve(&context.mesh, &images, tag).await);
                }
                match &pins[tag] {
                    Ok(image) => image.clone(),
                    Err(cause) => fallback.ok_or_else(|| missing_image(tag, cause))?,
                }
            }
        };
    }
    Ok(pins.iter().filter_map(|(tag, pin)| Some(pin::warning(tag, pin.as_ref().err()?))).collect())
}

fn missing_image(tag: &str, cause: &pin::TagError) -> Problem {
    Problem::refused(format!(
        "failed to find image {tag} in its registry or on any node ({cause}); nothing was changed; push the image or \
         load it on a node; `--resolve-image never` deploys without this check"
    ))
}

/// Stores the networks, secrets and configs, and then the services with their current versions.
async fn deploy(
    context: &Arc<Context>,
    call: &Call,
    stack: &StackDeploy,
    dry_run: bool,
    change: &mut StackChange,
) -> Result<(), Problem> {
    networks::create(context, call, &stack.body.networks, dry_run, change).await?;
    let mut specs = stack.body.services.clone();
    for file in &stack.body.files {
        let mut warnings = Vec::new();
        let stored = files::store(context, call, &stack.name, file, dry_run, &mut warnings).await;
        // A change that fails for one service still has the warnings of the others.
        record(call, change, None, warnings).await?;
        let (action, current) = stored?;
        let references = specs.iter_mut().flat_map(|spec| &mut spec.template.files);
        for reference in references.filter(|reference| reference.refers_to(file.kind, &file.name)) {
            reference.version.clone_from(&current.version);
            reference.templated = current.templated;
        }
        let step = StackStep { action, kind: Some(file.kind), is_network: false, name: current.name };
        record(call, change, Some(step), Vec::new()).await?;
    }
    let deployed = services(context, &stack.name).await?;
    for step in plan::steps(specs, &deployed, stack.prune)? {
        apply(context, call, step, dry_run, change).await?;
    }
    if stack.prune {
        let joined = stack.body.services.iter().flat_map(|spec| spec.memberships().into_keys());
        let wanted = joined.chain(stack.body.networks.iter().map(|network| network.name.clone())).collect();
        let replaced: Vec<String> = deployed.into_iter().map(|row| row.spec.name).collect();
        let unused = Unused { stack: &stack.name, wanted, replaced: &replaced };
        networks::remove(context, call, unused, dry_run, change).await?;
    }
    Ok(())
}

/// Carries out the step of one service, unless this is a dry run, and adds it to `change`.
async fn apply(
    context: &Arc<Context>,
    call: &Call,
    step: Step,
    dry_run: bool,
    change: &mut StackChange,
) -> Result<(), Problem> {
    let (action, name) = match &step {
        Step::Create(spec) => (StackAction::Create, spec.name.clone()),
        Step::Update(spec, _) => (StackAction::Update, spec.name.clone()),
        Step::Keep(name) => (StackAction::Unchanged, name.clone()),
        Step::Remove(name) => (StackAction::Remove, name.clone()),
    };
    let warnings = if dry_run { Ok(Vec::new()) } else { Box::pin(write(context, call, step)).await };
    let warnings = warnings.map_err(|problem| Problem { detail: format!("{name}: {problem}"), ..problem })?;
    record(call, change, Some(StackStep { action, kind: None, is_network: false, name }), warnings).await
}

/// Runs the operation of `step`, and returns its warnings.
async fn write(context: &Arc<Context>, call: &Call, step: Step) -> Result<Vec<String>, Problem> {
    let resolve = Some(false);
    let view = match step {
        Step::Create(spec) => ServiceCreate { dry_run: false, resolve, body: *spec }.run(context, call).await?,
        Step::Update(spec, generation) => {
            let name = spec.name.clone();
            let request = ServiceUpdate { name, generation: Some(generation), dry_run: false, resolve, body: *spec };
            request.run(context, call).await?
        }
        Step::Keep(_) => return Ok(Vec::new()),
        Step::Remove(name) => return ServiceRemove { name }.run(context, call).await.map(|_| Vec::new()),
    };
    Ok(view.warnings)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_deploy_reports_its_changes_and_warnings() {
        let step = |action, name: &str| StackStep { action, kind: None, is_network: false, name: name.to_owned() };
        let steps = vec![step(StackAction::Unchanged, "db"), step(StackAction::Create, "web")];
        let done = StackChange { steps, warnings: vec!["port 80 is held".to_owned()] };
        let expected = Problem::conflict("app: exists (already changed: web)\nWARNING: port 80 is held");
        assert_eq!(finish(Err(Problem::conflict("app: exists")), done, true).unwrap_err(), expected);
    }
}
