//! `shoal stack`: deploys services from a compose file.
//!
//! A stack is the set of services that share the same stack label.

pub(crate) mod file;
pub(super) mod quota;
pub(crate) mod release;

use crate::commands::Global;
use crate::commands::connection::HostFlag;
use crate::commands::service::change::RmFlags;
use crate::commands::service::list::{print_services, ps_of, warn_of_missing_sources};
use crate::commands::service::logs;
use crate::commands::service::wait::{Wait, wait_for_updates, wait_unless};
use crate::error::Error;
use crate::output::format::cell;
use crate::output::listing::{Entry, Output};
use crate::output::{each, warn};
use clap::{Args, ValueEnum};
use client::view::{self, ServiceView, StackAction, StackChange, StackDefinition, StackStep};
use client::{Client, request};
use compose::stack::Stack;
use file::File;
use scheduler::disruption::DisruptionPlan;
use service::STACK_LABEL;
use service::stack::OnFailure;
use std::collections::BTreeMap;
use std::process::ExitCode;

/// Policy for resolving image tags to digests, with the same values as in docker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum ResolveImage {
    /// Resolve on every deploy; replicas are replaced if the digest has changed
    Always,
    /// Resolve only if the image name or tag in the file has changed
    Changed,
    /// Never resolve tags
    Never,
}

/// The reactions to a failed release.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Reaction {
    /// Change no further service
    Stop,
    /// Undo the changes of the release; jobs are neither undone nor run again
    Rollback,
}

/// Create or update the services and networks of a compose file
#[derive(Debug, Args)]
pub(crate) struct Deploy {
    #[command(flatten)]
    pub(super) plan: Plan,
    /// Show what would change without changing anything
    #[arg(long)]
    pub(super) dry_run: bool,
    #[command(flatten)]
    pub(super) wait: Wait,
    #[command(flatten)]
    pub(super) at: HostFlag,
}

/// Show what `stack deploy` would change; exit with code 10 if there are changes
#[derive(Debug, Args)]
pub(crate) struct Plan {
    #[command(flatten)]
    pub(super) file: File,
    /// Remove the stack's services and networks that are no longer in the compose file; a plan only
    /// lists them
    #[arg(long)]
    prune: bool,
    /// When to resolve image tags to digests
    #[arg(long, value_enum, default_value_t = ResolveImage::Always, value_name = "WHEN")]
    resolve_image: ResolveImage,
    /// Action to take if a service of the release fails [default: `x-mesh.on_failure` in the
    /// compose file, or stop]
    #[arg(long, value_enum, value_name = "ACTION")]
    on_failure: Option<Reaction>,
    /// Name of the stack [default: the `name` in the compose file]
    pub(super) stack: Option<String>,
}

/// Validate a compose file and print the resulting service definitions
#[derive(Debug, Args)]
pub(crate) struct Config {
    #[command(flatten)]
    file: File,
    /// Name of the stack [default: the `name` in the compose file, or stack]
    stack: Option<String>,
}

/// Arguments shared by `stack services` and `stack ps`.
#[derive(Debug, Args)]
pub(crate) struct One {
    /// Name of the stack
    stack: String,
    #[command(flatten)]
    output: Output,
}

/// List the instances of a stack
#[derive(Debug, Args)]
pub(crate) struct Ps {
    /// Filter instances (keys: id, name, node, desired-state=running|shutdown)
    #[arg(short, long, value_name = "KEY=VALUE")]
    filter: Vec<String>,
    #[command(flatten)]
    one: One,
}

/// Show the logs of all services in a stack
#[derive(Debug, Args)]
pub(crate) struct Logs {
    /// Name of the stack
    stack: String,
    #[command(flatten)]
    which: logs::LogOptions,
}

/// Remove stacks with their services, networks, secrets and configs
#[derive(Debug, Args)]
pub(crate) struct Rm {
    /// Names of the stacks to remove
    #[arg(required = true)]
    stacks: Vec<String>,
    #[command(flatten)]
    flags: RmFlags,
}

pub(crate) fn plan(client: &Client, plan: &Plan) -> Result<ExitCode, Error> {
    let steps = preview(client, &plan.request(plan.file.read(plan.stack.as_deref())?)?)?.steps;
    Ok(if steps.iter().all(|step| step.action == StackAction::Unchanged) {
        ExitCode::SUCCESS
    } else {
        ExitCode::from(10)
    })
}

pub(crate) fn deploy(global: &Global, deploy: &Deploy) -> Result<(), Error> {
    let client = deploy.at.client(global)?;
    let stack = deploy.plan.file.read(deploy.plan.stack.as_deref())?;
    stack.services.iter().for_each(|spec| warn_of_missing_sources(spec, &deploy.at));
    let request = deploy.plan.request(stack)?;
    if deploy.dry_run { preview(&client, &request).map(drop) } else { release(&client, &request, &deploy.wait, None) }
}

/// Prints and returns the steps that `request` would take.
pub(super) fn preview(client: &Client, request: &request::StackDeploy) -> Result<StackChange, Error> {
    let request =
        request::StackDeploy { name: request.name.clone(), body: request.body.clone(), dry_run: true, ..*request };
    change(client, &request, Some(described), &[])
}

/// Sends `request`, and waits for its release. It does not repeat the `shown` steps and warnings.
pub(super) fn release(
    client: &Client,
    request: &request::StackDeploy,
    wait: &Wait,
    shown: Option<&StackChange>,
) -> Result<(), Error> {
    let request::StackDeploy { name, body: StackDefinition { services, .. }, .. } = request;
    let mut labels = services.iter().flat_map(|spec| spec.labels.keys().chain(spec.template.container.labels.keys()));
    let has_routers = labels.any(|key| key.starts_with("traefik."));
    let names: Vec<String> = services.iter().map(|spec| spec.name.clone()).collect();
    let mut baseline = wait.baseline(client)?;
    let change = match shown {
        Some(shown) => change(client, request, None, &shown.warnings)?,
        None => change(client, request, Some(described), &[])?,
    };
    let staged = change.release.as_ref().filter(|release| release.staged);
    if let Some(release) = staged {
        release::follow(client, name, release, wait)?;
    }
    if has_routers {
        crate::commands::route::list::warn_of_faults(client, &names);
    }
    if staged.is_some() {
        return Ok(());
    }
    let waited =
        wait_unless(client, &names, &baseline, wait, release::failure_check(client, name, change.release.clone()));
    waited.map_err(|error| {
        let is_cut_off = client.call(&request::Health).is_err_and(|error| error.status().is_none());
        error.maybe_hint(is_cut_off.then(|| release::continues(name)))
    })?;
    let Some(own) = change.release.filter(|_| wait.is_on()) else { return Ok(()) };
    // Only the success of the release is final.
    release::follow(client, name, &own, wait)?;
    // After a conflict, the services may have converged to the version of another command.
    baseline.written_ms.extend(change.steps.into_iter().filter_map(|step| Some((step.name, step.written_ms?))));
    if !client.call(&request::ServiceList)?.iter().any(|view| baseline.has_lost(view)) {
        return Ok(());
    }
    wait_for_updates(client, &names, &baseline, wait)
}

impl Plan {
    /// Returns the request that deploys `stack`, with the values of its secrets and configs.
    pub(super) fn request(&self, stack: Stack) -> Result<request::StackDeploy, Error> {
        let name = stack.name.clone();
        let on_failure = match self.on_failure {
            Some(Reaction::Stop) => OnFailure::Stop,
            Some(Reaction::Rollback) => OnFailure::Rollback,
            None => stack.on_failure,
        };
        let mut body = StackDefinition::of(Stack { on_failure, ..stack }, file::value)?;
        body.resolve_image = match self.resolve_image {
            ResolveImage::Always => view::ResolveImage::Always,
            ResolveImage::Changed => view::ResolveImage::Changed,
            ResolveImage::Never => view::ResolveImage::Never,
        };
        Ok(request::StackDeploy { name, prune: self.prune, dry_run: false, progress: true, body })
    }
}

/// Returns the line of a step, and below it the fields that it changes.
fn described(step: &StackStep) -> String {
    let fields = step.changes.iter().map(|field| format!("\n            {}", text::words::printable(field)));
    std::iter::once(step.to_string()).chain(fields).collect()
}

pub(crate) fn rm(client: &Client, rm: &Rm) -> Result<(), Error> {
    each(&rm.stacks, |name| {
        let request = |dry_run, progress| request::StackRemove { name: name.to_owned(), dry_run, progress };
        if rm.flags.dry_run {
            let line: fn(&StackStep) -> String = |step| format!("would remove {}", step.subject());
            let effects = change(client, &request(true, true), Some(line), &[])?.effects;
            if !effects.is_empty() {
                eprintln!("{}", crate::output::plan::preview(&DisruptionPlan::new(name.to_owned(), effects)));
            }
            return Ok(None);
        }
        let predict = || match client.call(&request(true, false)) {
            Ok(change) => Ok(change.effects),
            // The removal itself reports a missing stack, with its hint.
            Err(error) if error.status() == Some(404) => Ok(Vec::new()),
            Err(error) => Err(Error::from(error)),
        };
        let printed = rm.flags.consent.ask(&format!("Remove {name} anyway?"), predict)?;
        change(client, &request(false, true), Some(StackStep::subject), &printed).map(|_| None)
    })
}

/// Sends a request that changes a stack. Prints each step as `line` formats it, and each warning
/// that is not `printed` yet, as soon as the node reports them.
fn change<R: client::Request<Response = StackChange>>(
    client: &Client,
    request: &R,
    line: Option<fn(&StackStep) -> String>,
    printed: &[String],
) -> Result<StackChange, Error> {
    let print = |mut part: StackChange| {
        part.warnings.retain(|warning| !printed.contains(warning));
        part.steps.iter().filter_map(|step| Some(line?(step))).for_each(|line| println!("{line}"));
        warn(&part.warnings);
    };
    match client.call_with_progress(request, print) {
        Err(error) if error.status() == Some(404) => Err(Error::from(error).hint("shoal stack ls")),
        result => Ok(result?),
    }
}

pub(crate) fn config(_global: &Global, config: &Config) -> Result<(), Error> {
    print!("{}", yaml::to_string(&config.file.preview(config.stack.as_deref())?.services)?);
    Ok(())
}

pub(crate) fn ps(client: &Client, ps: &Ps) -> Result<(), Error> {
    let services = services_of(client, &ps.one.stack)?;
    let names: Vec<String> = services.into_iter().map(|view| view.service.spec.name).collect();
    ps_of(client, &names, &ps.filter, &ps.one.output)
}

pub(crate) fn services(client: &Client, one: &One) -> Result<(), Error> {
    print_services(&one.output, &services_of(client, &one.stack)?)
}

pub(crate) fn logs(client: &Client, some: &Logs) -> Result<ExitCode, Error> {
    let names = services_of(client, &some.stack)?.into_iter().map(|view| view.service.spec.name);
    logs::print(client, &names.collect::<Vec<_>>(), &some.which)
}

/// Returns the services of a stack, or an error if it has none.
fn services_of(client: &Client, stack: &str) -> Result<Vec<ServiceView>, Error> {
    let mut services = client.call(&request::ServiceList)?;
    services.retain(|view| view.service.spec.labels.get(STACK_LABEL).is_some_and(|label| label == stack));
    if services.is_empty() {
        return Err(Error::new(format!("no stack {stack}")).hint("shoal stack ls"));
    }
    Ok(services)
}

pub(crate) fn ls(client: &Client, output: &Output) -> Result<(), Error> {
    let all = client.call(&request::ServiceList)?;
    let mut stacks: BTreeMap<String, usize> = BTreeMap::new();
    for view in &all {
        if let Some(stack) = view.service.spec.labels.get(STACK_LABEL) {
            *stacks.entry(stack.clone()).or_default() += 1;
        }
    }

    let values: Vec<serde_json::Value> =
        stacks.iter().map(|(name, count)| serde_json::json!({"name": name, "services": count})).collect();
    output.print(&["NAME", "SERVICES"], &values, |stack| {
        let name = cell(&stack["name"]);
        Entry { id: name.clone(), name: name.clone(), cells: vec![name, cell(&stack["services"])] }
    })
}
