//! Operations that plan, deploy and remove stacks.
//!
//! A stack is the set of services, secrets and configs with the same stack label. Each step is the
//! operation for a single object, with its checks and its audit entry.

mod files;
mod plan;

use super::context::{Call, Context, Operation};
use super::secrets;
use client::Problem;
use client::request::{ImagePin, ServiceCreate, ServiceRemove, ServiceUpdate, StackDeploy, StackRemove};
use client::view::{FileView, PinView, StackAction, StackChange, StackStep};
use plan::{Image, Step};
use service::{FileKind, STACK_LABEL, ServiceRow};
use std::collections::BTreeMap;
use std::sync::Arc;

impl Operation for StackDeploy {
    async fn run(mut self, context: &Arc<Context>, call: &Call) -> Result<StackChange, Problem> {
        service::check_name(&self.name).map_err(|error| Problem::refused(format!("the stack's name: {error}")))?;
        for spec in &mut self.body.services {
            spec.labels.insert(STACK_LABEL.to_owned(), self.name.clone());
        }
        let (deployed, outside) = services(context, &self.name).await?;
        plan::check_ports(&self.body.services, &outside)?;
        let warnings = pin_images(context, call, &mut self, &deployed).await?;
        let mut planned = StackChange { steps: Vec::new(), warnings: warnings.clone() };
        deploy(context, call, &self, true, &mut planned).await?;
        if self.dry_run {
            return Ok(planned);
        }
        let mut done = StackChange { steps: Vec::new(), warnings };
        deploy(context, call, &self, false, &mut done).await.map_err(|problem| with_progress(problem, &done))?;
        Ok(done)
    }
}

impl Operation for StackRemove {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<StackChange, Problem> {
        let (deployed, _) = services(context, &self.name).await?;
        let names: Vec<String> = deployed.into_iter().map(|row| row.spec.name).collect();
        let mut change = StackChange::default();
        for name in &names {
            apply(context, call, Step::Remove(name.clone()), self.dry_run, &mut change).await?;
        }
        for kind in FileKind::ALL {
            for FileView { name, labels, services: mut users, .. } in secrets::list(context, kind).await? {
                if labels.get(STACK_LABEL) != Some(&self.name) {
                    continue;
                }
                users.retain(|user| !names.contains(user));
                if !users.is_empty() {
                    change
                        .warnings
                        .push(format!("{kind} {name} is kept, because these services use it: {}", users.join(", ")));
                    continue;
                }
                if !self.dry_run {
                    secrets::remove(context, call, kind, &name, false).await?;
                }
                change.steps.push(StackStep { action: StackAction::Remove, kind: Some(kind), name });
            }
        }
        // A failed deploy can leave a stack that has only secrets or configs.
        if change.steps.is_empty() && change.warnings.is_empty() {
            return Err(Problem::not_found(format!("no stack {}", self.name)));
        }
        Ok(change)
    }
}

/// Returns the services of `stack`, and all others.
async fn services(context: &Context, stack: &str) -> Result<(Vec<ServiceRow>, Vec<ServiceRow>), Problem> {
    let rows: Vec<ServiceRow> = context.query(|core, _| core.services().map(|(row, _)| row.clone()).collect()).await?;
    Ok(rows.into_iter().partition(|row| row.spec.labels.get(STACK_LABEL).is_some_and(|label| label == stack)))
}

/// Replaces the image tags of the services by digests, and returns warnings. Each tag is resolved
/// once. Fails if an image is neither found nor deployed.
async fn pin_images(
    context: &Arc<Context>,
    call: &Call,
    stack: &mut StackDeploy,
    deployed: &[ServiceRow],
) -> Result<Vec<String>, Problem> {
    let mut pins: BTreeMap<String, PinView> = BTreeMap::new();
    for spec in &mut stack.body.services {
        let tag = &spec.template.container.image;
        spec.template.container.image = match plan::image(spec, deployed, stack.body.resolve_image) {
            Image::Use(image) => image,
            Image::Resolve { fallback } => {
                if !pins.contains_key(tag) {
                    pins.insert(tag.clone(), ImagePin { image: tag.clone() }.run(context, call).await?);
                }
                match &pins[tag] {
                    PinView { image, warning: None } => image.clone(),
                    PinView { image: _, warning: Some(cause) } => fallback.ok_or_else(|| missing_image(tag, cause))?,
                }
            }
        };
    }
    Ok(pins.into_values().filter_map(|pin| pin.warning).collect())
}

fn missing_image(tag: &str, cause: &str) -> Problem {
    Problem::refused(format!(
        "failed to find image {tag} in its registry or on any node; nothing was changed ({cause}); push the image or \
         load it on a node; `--resolve-image never` deploys without this check"
    ))
}

/// Stores the secrets and configs, and then the services with their current versions.
async fn deploy(
    context: &Arc<Context>,
    call: &Call,
    stack: &StackDeploy,
    dry_run: bool,
    change: &mut StackChange,
) -> Result<(), Problem> {
    let mut specs = stack.body.services.clone();
    for file in &stack.body.files {
        let (action, current) = files::store(context, call, &stack.name, file, dry_run, &mut change.warnings).await?;
        let references = specs.iter_mut().flat_map(|spec| &mut spec.template.files);
        for reference in references.filter(|reference| reference.refers_to(file.kind, &file.name)) {
            reference.version.clone_from(&current.version);
            reference.templated = current.templated;
        }
        change.steps.push(StackStep { action, kind: Some(file.kind), name: current.name });
    }
    let (deployed, _) = services(context, &stack.name).await?;
    for step in plan::steps(specs, &deployed, stack.prune)? {
        apply(context, call, step, dry_run, change).await?;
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
    if !dry_run {
        let warnings = Box::pin(write(context, call, step)).await;
        change
            .warnings
            .extend(warnings.map_err(|problem| Problem { detail: format!("{name}: {problem}"), ..problem })?);
    }
    change.steps.push(StackStep { action, kind: None, name });
    Ok(())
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

/// Adds the objects that a failed deploy has changed, and its warnings, to its error. The next
/// deploy finds these objects unchanged, and would not warn again.
fn with_progress(mut problem: Problem, done: &StackChange) -> Problem {
    let changed = done.steps.iter().filter(|step| step.action != StackAction::Unchanged);
    let subjects: Vec<String> = changed.map(StackStep::subject).collect();
    if !subjects.is_empty() {
        problem.detail += &format!(" (already changed: {})", subjects.join(", "));
    }
    problem.detail.extend(done.warnings.iter().map(|warning| format!("\nWARNING: {warning}")));
    problem
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_deploy_reports_its_changes_and_warnings() {
        let step = |action, name: &str| StackStep { action, kind: None, name: name.to_owned() };
        let steps = vec![step(StackAction::Unchanged, "db"), step(StackAction::Create, "web")];
        let done = StackChange { steps, warnings: vec!["port 80 is held".to_owned()] };
        let expected = Problem::conflict("app: exists (already changed: web)\nWARNING: port 80 is held");
        assert_eq!(with_progress(Problem::conflict("app: exists"), &done), expected);
    }
}
