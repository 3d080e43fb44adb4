//! Gives the new value of a secret or config to the services that use it.
//!
//! The services of a stack get it from a release, in the stack's order. If a release is running,
//! the value becomes a part of it, so that a rotation neither waits for a deploy nor interrupts it.

use super::plan::{self, Step};
use super::store::{self, Definition};
use super::{check_owner, may_release, rehearse, release, services, start};
use crate::Context;
use crate::operations::secrets;
use crate::operations::services::{ServiceWrite as _, view};
use access::Message;
use client::request::{ConfigUpdate, SecretUpdate, ServiceUpdate};
use client::view::{FileChange, ServiceView};
use client::{Problem, ProblemKind};
use operation::{Call, Operation};
use scheduler::core::Core;
use scheduler::release::{Driver, FAILURE_MS};
use service::stack::{FileVersion, ReleaseOrigin, ReleaseStep, StackRelease, StackRow};
use service::{FileKind, Ms, NodeId, ServiceRow, ServiceSpec};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// Maximum number of attempts to change a service or a stack that others change at the same time.
const ATTEMPTS_MAX: usize = 3;
/// The time in which a release ends after the rollback of one of its services.
const FAILS_WITHIN: Duration = Duration::from_millis(2 * FAILURE_MS);

/// The results of [`update_users`], as [`FileChange`] reports them.
#[derive(Default)]
pub(super) struct Updates {
    updated_services: Vec<String>,
    written_ms: BTreeMap<String, Ms>,
    releases: BTreeMap<String, StackRelease>,
    pub(super) failures: Vec<String>,
    pub(super) warnings: Vec<String>,
}

impl Operation<Context> for SecretUpdate {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<FileChange, Problem> {
        Box::pin(update(context, call, FileKind::Secret, self)).await
    }
}

impl Operation<Context> for ConfigUpdate {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<FileChange, Problem> {
        let Self { name, generation, dry_run, body } = self;
        Box::pin(update(context, call, FileKind::Config, SecretUpdate { name, generation, dry_run, body })).await
    }
}

async fn update(
    context: &Arc<Context>,
    call: &Call,
    kind: FileKind,
    request: SecretUpdate,
) -> Result<FileChange, Problem> {
    let dry_run = request.dry_run;
    let has_value = request.body.data.is_some();
    let change = secrets::update(context, call, kind, request, None).await?;
    // A value that is unchanged counts too. An earlier request may have stored it, and died before
    // it updated the services.
    if !has_value {
        return Ok(change);
    }
    let file = FileVersion { kind, name: change.file.name.clone(), version: change.file.version.clone() };
    let Updates { updated_services, written_ms, releases, mut failures, warnings } =
        update_users(context, call, &file, None, dry_run).await?;
    if !dry_run && !is_current(context, &file).await? {
        failures.push(format!("another command has changed {kind} {} at the same moment", file.name));
    }
    Ok(FileChange { updated_services, written_ms, releases, failures, warnings, ..change })
}

/// Gives `file` to all services that use another version of it, except in the stack `skipped`.
pub(super) async fn update_users(
    context: &Arc<Context>,
    call: &Call,
    file: &FileVersion,
    skipped: Option<&str>,
    dry_run: bool,
) -> Result<Updates, Problem> {
    let users = users(context, call, file, skipped).await?;
    Ok(update_each(context, call, file, users, dry_run).await)
}

/// Gives `file` to the services `specs` and their stacks, and returns the warnings about that.
pub async fn update_only(
    context: &Arc<Context>,
    call: &Call,
    file: &FileVersion,
    specs: &[&ServiceSpec],
) -> Result<Vec<String>, Problem> {
    let mut users = users(context, call, file, None).await?;
    users.services.retain(|name| specs.iter().any(|spec| spec.name == *name));
    users.stacks.retain(|stack| specs.iter().any(|spec| spec.stack() == Some(stack.as_str())));
    let Updates { failures, mut warnings, .. } = update_each(context, call, file, users, false).await;
    let FileVersion { kind, name, .. } = file;
    let advice = format!("`shoal {kind} update {name} FILE` gives the current value to the remaining services");
    warnings.extend(failures.iter().map(|failure| format!("{failure}; {advice}")));
    Ok(warnings)
}

async fn update_each(context: &Arc<Context>, call: &Call, file: &FileVersion, users: Users, dry_run: bool) -> Updates {
    let Users { services, stacks } = users;
    let mut updates = Updates::default();
    for name in services {
        if dry_run {
            updates.updated_services.push(name);
            continue;
        }
        match Box::pin(update_service(context, call, &name, file)).await {
            Ok(view) => {
                updates.written_ms.extend(view.written_ms().map(|time| (name.clone(), time)));
                if call.rights.sees(&name) {
                    updates.warnings.extend(view.warnings);
                }
                updates.updated_services.push(name);
            }
            Err(problem) => {
                let failure = format!("failed to update service {name}: {problem}");
                let failure = Message::about([&name], failure, "failed to update another service; ask an operator");
                updates.failures.push(failure.render(&call.rights));
            }
        }
    }
    for stack in stacks {
        for attempt in 1..=ATTEMPTS_MAX {
            match Box::pin(update_stack(context, call, &stack, file, dry_run)).await {
                Err(problem) if problem.kind == ProblemKind::Conflict && attempt < ATTEMPTS_MAX => continue,
                Err(problem) => updates.failures.push(format!("failed to update stack {stack}: {problem}")),
                Ok(Updates { updated_services, written_ms: _, releases, warnings, failures }) => {
                    updates.failures.extend(failures);
                    updates.updated_services.extend(updated_services);
                    updates.releases.extend(releases);
                    updates.warnings.extend(warnings);
                }
            }
            break;
        }
    }
    updates
}

/// The users of the other versions of a secret or config.
pub(super) struct Users {
    /// The services that get a new version without a release.
    pub(super) services: Vec<String>,
    /// The stacks with such a service, or with a release that names such a version. That release
    /// may be running, or be the target of a rollback.
    pub(super) stacks: BTreeSet<String>,
}

/// Returns the users of other versions than `file`, except the stack `skipped`.
pub(super) async fn users(
    context: &Context,
    call: &Call,
    file: &FileVersion,
    skipped: Option<&str>,
) -> Result<Users, Problem> {
    let others = context.secrets().other_versions(file).await?;
    context.handle.barrier.pass().await;
    let wanted = file.clone();
    let query = move |core: &Core, _| {
        let names_other = |row: &&StackRow| row.definitions().any(|place| !place.versions.is_disjoint(&others));
        let stacks: BTreeSet<String> = core.stacks().filter(names_other).map(|row| row.name.clone()).collect();
        let specs = core.services().map(|(row, _)| &row.spec).filter(|it| !it.is_one_off() && wanted.is_lacking_in(it));
        (stacks, Vec::from_iter(specs.map(|spec| (spec.name.clone(), spec.stack().map(str::to_owned)))))
    };
    let (mut stacks, lacking) = context.query(query).await?;
    let mut services = Vec::new();
    for (name, stack) in lacking {
        match stack.filter(|stack| may_release(call, stack)) {
            Some(stack) => stacks.extend([stack]),
            None => services.push(name),
        }
    }
    stacks.retain(|stack| may_release(call, stack) && Some(stack.as_str()) != skipped);
    Ok(Users { services, stacks })
}

/// Updates a service outside the stacks.
async fn update_service(
    context: &Arc<Context>,
    call: &Call,
    name: &str,
    file: &FileVersion,
) -> Result<ServiceView, Problem> {
    let mut attempts = 1;
    loop {
        let ServiceRow { spec: mut body, generation, .. } = view::find(context, name).await?.service;
        if !is_current(context, file).await? {
            return Err(Problem::conflict(format!("{} {} has got yet another value", file.kind, file.name)));
        }
        file.apply_to(&mut body);
        let name = name.to_owned();
        let request = ServiceUpdate { name, generation: Some(generation), dry_run: false, resolve: None, body };
        match request.apply(context, call).await {
            Err(problem) if problem.kind == ProblemKind::Conflict && attempts < ATTEMPTS_MAX => attempts += 1,
            done => return done,
        }
    }
}

/// Returns the warnings about the updates that give the shared values of `row` to services outside
/// its stack. Changes nothing, and waits for no other stack.
pub(super) async fn rehearse_shares(
    context: &Arc<Context>,
    call: &Call,
    row: &StackRow,
) -> Result<Vec<String>, Problem> {
    let shares = row.shares.clone();
    let stack = row.name.clone();
    let query = move |core: &Core, _| -> Vec<ServiceSpec> {
        let outside = core.services().map(|(row, _)| &row.spec).filter(|it| it.stack() != Some(stack.as_str()));
        outside.filter(|it| !it.is_one_off() && shares.iter().any(|file| file.is_lacking_in(it))).cloned().collect()
    };
    let mut specs = context.query(query).await?;
    specs.retain(|spec| call.rights.sees(&spec.name));
    let mut warnings = Vec::new();
    for mut body in specs {
        if body.runs_once() && body.stack().is_some() {
            warnings.push(job_warning(&body.name));
            continue;
        }
        row.shares.iter().for_each(|file| file.apply_to(&mut body));
        let request = ServiceUpdate { name: body.name.clone(), generation: None, dry_run: true, resolve: None, body };
        // The release reports a refusal.
        warnings.extend(Box::pin(request.apply(context, call)).await.into_iter().flat_map(|view| view.warnings));
    }
    Ok(warnings)
}

fn job_warning(job: &str) -> String {
    format!("job {job} does not run again, and gets the new value with its next change")
}

/// Returns true if `file` is the current version of its secret or config.
pub(super) async fn is_current(context: &Context, file: &FileVersion) -> Result<bool, Problem> {
    Ok(context.secrets().get(file.kind, &file.name).await?.is_some_and(|it| it.version == file.version))
}

/// Stores the release that gives `file` to the services of `stack`.
async fn update_stack(
    context: &Arc<Context>,
    call: &Call,
    stack: &str,
    file: &FileVersion,
    dry_run: bool,
) -> Result<Updates, Problem> {
    // A release that is about to fail must end first. Its step would bring the failed version back.
    let name = stack.to_owned();
    let failing = move |core: &Core| core.rolled_back_step(&name).cloned();
    let is_failing = failing.clone();
    context.wait_within(FAILS_WITHIN, move |core| is_failing(core).is_none()).await;
    let (mut driver, before) = start::turn(context, stack).await?;
    if !dry_run && !is_current(context, file).await? {
        return Ok(Updates::default());
    }
    if let Some(service) = context.query(move |core, _| failing(core)).await? {
        let text = " was rolled back; repeat the command when the running release has ended";
        return Err(Problem::conflict(Message::object("service", &service).and(text).render(&call.rights)));
    }
    let planned = Planned::new(context, stack, before.as_ref().map(|it| &it.row), file).await?;
    let Planned { row, steps, jobs, definition: _ } = &planned;
    if steps.is_empty() && row.rotations.iter().any(|known| known.file == *file) {
        // The running release may have taken the value by itself, and still be rolling it out.
        let has_joined = !dry_run && before.is_some_and(|it| it.row.current.id == row.current.id);
        let is_under_way = has_joined && row.rotated_since(row.current.number).any(|known| known == file);
        let releases = is_under_way.then(|| (row.name.clone(), row.current.clone())).into_iter().collect();
        return Ok(Updates { releases, ..Updates::default() });
    }
    if planned.is_empty() {
        // No service needs the value now, but a rollback must not bring the earlier one back.
        if let Some(mut stored) = before.filter(|_| !dry_run) {
            stored.row.add_rotation(file.clone());
            store::fit(&mut stored.row)?;
            stored.save(context).await?;
        }
        return Ok(Updates::default());
    }
    check_owner(call, stack, steps.iter().map(Step::name).chain(jobs.iter().map(String::as_str)))?;
    let mut updates = Updates { warnings: jobs.iter().map(|job| job_warning(job)).collect(), ..Updates::default() };
    if dry_run {
        updates.updated_services = steps.iter().map(|step| step.name().to_owned()).collect();
        return Ok(updates);
    }
    for step in steps {
        match rehearse(context, call, std::slice::from_ref(step)).await {
            Ok(warnings) => updates.warnings.extend(warnings),
            // Another step of the running release may free the port or the address.
            Err(problem) if problem.kind == ProblemKind::Conflict => {}
            Err(problem) if problem.kind != ProblemKind::Refused => return Err(problem),
            Err(problem) if row.current.origin == ReleaseOrigin::Rotation => updates.failures.push(format!(
                "failed to update service {problem}; the services that wait for it keep the old value too, and the \
                 others of stack {stack} get the new one"
            )),
            Err(problem) => {
                let number = row.current.number;
                return Err(Problem::refused(format!(
                    "{problem}; that would fail release {number}, so wait for its end"
                )));
            }
        }
    }
    let row = planned.finish(context, file).await?;
    let row = start::begin(context, call, row, before.as_ref()).await?.row;
    if row.driver == NodeId::new(context.id()) {
        *driver = Driver::begin(&row);
    }
    updates.releases.insert(row.name, row.current);
    Ok(updates)
}

/// Returns `row` with a release that gives `file` to its services. The caller stores the row.
pub(super) async fn added(context: &Context, row: &StackRow, file: &FileVersion) -> Result<StackRow, Problem> {
    let planned = Planned::new(context, &row.name, Some(row), file).await?;
    if !planned.is_empty() {
        return planned.finish(context, file).await;
    }
    let mut row = row.clone();
    row.add_rotation(file.clone());
    store::fit(&mut row)?;
    Ok(row)
}

/// The running release of a stack, or a new one, with the steps that give a value to its services.
struct Planned {
    row: StackRow,
    definition: Definition,
    steps: Vec<Step>,
    /// The jobs that use the value, but do not run again.
    jobs: Vec<String>,
}

impl Planned {
    async fn new(
        context: &Context,
        stack: &str,
        before: Option<&StackRow>,
        file: &FileVersion,
    ) -> Result<Self, Problem> {
        let last = release::concluded(context, before).await?;
        let joins = last.as_ref().is_some_and(|row| row.is_running() && row.current.origin != ReleaseOrigin::Direct);
        let (mut row, mut definition) =
            release::open(context, stack, last.as_ref(), ReleaseOrigin::Rotation, joins).await?;
        let deployed = services(context, stack).await?;
        let (steps, jobs) = include(&mut row, &mut definition, &deployed, file)?;
        Ok(Self { row, definition, steps, jobs })
    }

    /// Returns true if the value needs no release. One that reaches only jobs does, so that the
    /// next deploy skips them. So does one that the running release has yet to select.
    fn is_empty(&self) -> bool {
        self.steps.is_empty() && self.jobs.is_empty() && !self.row.prepares
    }

    /// Stores the definition, and returns the row that refers to it.
    async fn finish(self, context: &Context, file: &FileVersion) -> Result<StackRow, Problem> {
        let Self { mut row, definition, .. } = self;
        let copy = row.clone();
        if !context.query(move |core, _| core.has_live_driver(&copy)).await? {
            row.driver = NodeId::new(context.id());
        }
        row.restart_steps();
        row.add_rotation(file.clone());
        release::amend(context, &mut row, &definition, &format!("rotate {} {}", file.kind, file.name)).await?;
        Ok(row)
    }
}

/// Adds `file` to the release in `row` and to its `definition`. Returns the steps of the services
/// that get it, and the names of the jobs that do not, because the release would not run them.
fn include(
    row: &mut StackRow,
    definition: &mut Definition,
    deployed: &[ServiceRow],
    file: &FileVersion,
) -> Result<(Vec<Step>, Vec<String>), Problem> {
    for ServiceRow { spec, .. } in deployed {
        let is_known = row.obsolete.contains(&spec.name) || definition.services.iter().any(|it| it.name == spec.name);
        if !is_known && !spec.is_one_off() && file.is_lacking_in(spec) {
            definition.services.push(spec.clone());
        }
    }
    for ServiceSpec { name, .. } in &definition.services {
        let skipped = ReleaseStep { depends_on: definition.dependencies(name), is_skipped: true, ..Default::default() };
        row.steps.entry(name.clone()).or_insert(skipped);
    }
    let mut steps = Vec::new();
    let mut jobs = Vec::new();
    for spec in &mut definition.services {
        let Some(step) = row.steps.get_mut(&spec.name) else { continue };
        let running = deployed.iter().find(|it| it.spec.name == spec.name);
        let is_behind = running.is_some_and(|it| file.is_lacking_in(&it.spec));
        let waits = step.generation.is_none() && !step.is_skipped;
        if let Some(running) = running.filter(|_| !waits) {
            // The step is taken again, and must not undo a change of the count.
            spec.mode = running.spec.mode;
        }
        if spec.runs_once() && (!waits || plan::keeps(spec, running, step.force)) {
            jobs.extend(is_behind.then(|| spec.name.clone()));
        } else if is_behind || file.is_lacking_in(spec) {
            file.apply_to(spec);
            step.is_skipped = false;
            steps.push(plan::step(spec.clone(), running, step.force)?);
        }
    }
    definition.rotate(file);
    Ok((steps, jobs))
}
