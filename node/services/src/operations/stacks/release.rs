//! Builds releases, and shows the releases of a stack.

use super::networks::{self, Unused};
use super::plan::{self, Step};
use super::store::{self, Definition, Stored};
use super::{check_ports, record, repetition, services};
use crate::Context;
use crate::operations::services::forecast;
use access::rights::{SEPARATORS, owns};
use client::Problem;
use client::request::{StackGet, StackList};
use client::view::{StackAction, StackChange, StackStep, StackView};
use operation::{Call, Operation};
use scheduler::condition::one_line;
use scheduler::core::Core;
use scheduler::release::{Stage, is_met};
use service::stack::{ReleaseOrigin, ReleaseState, ReleaseStep, StackRelease, StackRow};
use service::{Ms, NodeId, STACK_LABEL, ServiceRow, difference};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Maximum number of services that the summary of a release names.
const NAMES_MAX: usize = 5;
/// Maximum number of images that the history names for a release. Its definition has all of them.
const IMAGES_MAX: usize = 3;
/// Maximum length of a summary to which later changes are added.
const SUMMARY_CHARS_MAX: usize = 500;
/// Maximum length of the line about a service, which quotes the output of containers.
const LINE_CHARS_MAX: usize = 1_000;

/// A release that is not stored yet.
pub(super) struct Draft {
    pub(super) row: StackRow,
    /// The steps as they would be taken now.
    pub(super) steps: Vec<Step>,
}

impl Draft {
    /// Plans the release `current` of `definition`. It removes the services `obsolete`, if given.
    pub(super) async fn new(
        context: &Context,
        stack: &str,
        mut current: StackRelease,
        definition: &Definition,
        obsolete: impl FnOnce(&[ServiceRow]) -> Option<BTreeSet<String>>,
    ) -> Result<Self, Problem> {
        let deployed = services(context, stack).await?;
        let by_name: BTreeMap<&String, &ServiceRow> = deployed.iter().map(|row| (&row.spec.name, row)).collect();
        // A failed job would hold back every further stage, whether or not a service waits for it.
        let failed = if current.staged { failed_jobs(context, definition).await? } else { BTreeSet::new() };
        let mut terms = BTreeMap::new();
        let mut steps = Vec::new();
        for spec in &definition.services {
            let name = &spec.name;
            let row = by_name.get(name).copied();
            let is_skipped = current.restores.is_some() && spec.runs_once();
            let force = row.filter(|_| failed.contains(name)).map(|row| row.spec.template.force.saturating_add(1));
            steps.push(if is_skipped { Step::Keep(name.clone()) } else { plan::step(spec.clone(), row, force)? });
            let depends_on = definition.dependencies(name);
            let is_new = row.is_none();
            let step = ReleaseStep {
                depends_on,
                generation: None,
                is_new,
                is_skipped,
                was_taken: false,
                repetition: None,
                force,
            };
            if terms.insert(name.clone(), step).is_some() {
                return Err(Problem::refused(format!("service {name} is defined twice")));
            }
        }
        let obsolete = obsolete(&deployed);
        let prunes = obsolete.is_some();
        let mut obsolete = obsolete.unwrap_or_default();
        obsolete.retain(|name| by_name.contains_key(name) && !terms.contains_key(name));
        steps.extend(obsolete.iter().cloned().map(Step::Remove));
        current.services = terms.len();
        current.changes = summary(stack, &steps);
        current.images = new_images(&steps, &by_name);
        involve(&mut current, stack, terms.keys().chain(deployed.iter().map(|row| &row.spec.name)));
        involve(&mut current, stack, definition.files.iter().map(|own| &own.file.name));
        let row = StackRow::new(stack, current, NodeId::new(context.id()));
        Ok(Self { row: StackRow { steps: terms, obsolete, prunes, prepares: true, ..row }, steps })
    }

    /// Fails if a service of the release is invalid, lacks the route that its autoscaling needs,
    /// has no place for its update, or has a new schedule that can never fire.
    pub(super) async fn check_specs(&self, context: &Context) -> Result<(), Problem> {
        let mut specs = Vec::new();
        for step in &self.steps {
            if let Step::Create(spec) | Step::Update(spec, _) = step {
                spec.as_ref().clone().accept().map_err(Problem::refused)?;
                specs.push(spec.as_ref().clone());
            }
        }
        // The rollback of a service needs no route: without one, the service keeps a replica.
        if self.row.current.restores.is_none() {
            let deployed = services(context, &self.row.name).await?;
            for spec in &mut specs {
                let before = deployed.iter().find(|row| row.spec.name == spec.name).map(|row| &row.spec);
                crate::operations::autoscale::check_change(context, spec, before).await?;
                forecast::of_update(context, spec).await?;
            }
        }
        crate::operations::services::schedule::check_release(context, specs).await
    }

    /// Fails if the result of the release would exceed the stack's quota, `new_quota`, or a share
    /// of its project.
    pub(super) async fn check_quota(
        &self,
        context: &Context,
        new_quota: Option<service::Quota>,
    ) -> Result<(), Problem> {
        let mut specs = Vec::new();
        let mut removed = Vec::new();
        for step in &self.steps {
            match step {
                Step::Create(spec) | Step::Update(spec, _) => specs.push(spec.as_ref().clone()),
                Step::Remove(name) => removed.push(name.clone()),
                Step::Keep(_) => {}
            }
        }
        operation::store_shares::check_release(context, &Vec::from_iter(&specs)).await?;
        crate::operations::quotas::check_release(context, &self.row.name, specs, removed, new_quota).await
    }

    /// Fails if the release would stop a job that the running release `before` waits for.
    pub(super) async fn check_jobs(&self, context: &Context, before: &StackRow) -> Result<(), Problem> {
        if !before.is_running() || !before.current.staged {
            return Ok(());
        }
        let updated = self.steps.iter().filter_map(|step| match step {
            Step::Update(spec, _) if spec.runs_once() => Some(spec.name.clone()),
            _ => None,
        });
        let mut jobs: Vec<String> = updated.collect();
        let row = before.clone();
        let standings = context.query(move |core, now| core.standings(&row, now)).await?;
        jobs.retain(|job| standings.get(job).is_some_and(|it| it.stage == Stage::Started && it.deadline_ms.is_none()));
        let Some(job) = jobs.first() else { return Ok(()) };
        Err(Problem::conflict(format!(
            "release {} is running the job {job}, which this deploy would interrupt; nothing was changed; wait for the \
             job, or end it: shoal service rm {job}",
            before.current.number
        )))
    }

    /// Reports the steps that the release will take, in their order.
    pub(super) async fn report(
        &self,
        context: &Arc<Context>,
        call: &Call,
        definition: &Definition,
        change: &mut StackChange,
    ) -> Result<(), Problem> {
        // A release that is carried out may have changed them already.
        let deployed = if change.release.is_none() { services(context, &self.row.name).await? } else { Vec::new() };
        for step in &self.steps {
            let after = definition.dependencies(step.name());
            let changes = match (step, deployed.iter().find(|row| row.spec.name == step.name())) {
                (Step::Update(spec, _), Some(row)) => difference::describe(&row.spec, spec),
                _ => Vec::new(),
            };
            let step = StackStep { after, changes, ..StackStep::new(step.action(), step.name().to_owned()) };
            record(call, change, Some(step), Vec::new()).await?;
        }
        // A release that is carried out gets its warnings from the changes of its services.
        let planned: &[Step] = if change.release.is_none() { &self.steps } else { &[] };
        for step in planned {
            let Step::Update(spec, _) = step else { continue };
            let mut warnings = Vec::from_iter(forecast::lower_count(context, spec).await?);
            if self.row.current.restores.is_none() {
                warnings.extend(forecast::of_update(context, spec).await?);
            }
            record(call, change, None, warnings).await?;
        }
        if self.row.prunes {
            let replaced: Vec<String> = self.steps.iter().map(|step| step.name().to_owned()).collect();
            let unused = Unused { stack: &self.row.name, wanted: networks_of(definition), replaced: &replaced };
            networks::remove(context, call, unused, true, change).await?;
        }
        Ok(())
    }
}

/// Returns `row`, in which a running release has succeeded if all its services are ready by now.
pub(super) async fn concluded(context: &Context, row: Option<&StackRow>) -> Result<Option<StackRow>, Problem> {
    let Some(mut row) = row.cloned() else { return Ok(None) };
    let ended_ms = context.clock.unix_ms();
    let is_whole = !row.must_fail_as_mixed() && repetition::overridden(context, &row).await?.is_empty();
    let query = move |core: &Core, now| {
        let ready = core.standings(&row, now).into_values().filter(|it| it.stage == Stage::Ready).count();
        let has_work = row.prepares || row.prunes || !row.shares.is_empty();
        if row.is_running() && !has_work && is_whole && ready == row.steps.len() {
            row.end(ReleaseState::Succeeded, row.current.message.clone(), ended_ms);
        }
        Some(row)
    };
    context.query(query).await
}

/// Puts the releases of `before` into the history of `row`, and records the present direct changes.
pub(super) async fn follow(context: &Context, row: &mut StackRow, before: Option<&StackRow>) -> Result<(), Problem> {
    if let Some(before) = concluded(context, before).await? {
        row.follow(before);
    }
    for service in services(context, &row.name).await? {
        row.see_changes(service.direct_changes);
    }
    store::fit(row)
}

/// Returns the definition of a release.
pub(super) async fn read(context: &Context, stack: &str, release: &StackRelease) -> Result<Definition, Problem> {
    Definition::read(context, stack, &release.definition).await?.ok_or_else(|| lost(release.number))
}

/// Returns the services and networks that `stack` has now, without an order.
pub(super) async fn snapshot(context: &Context, stack: &str) -> Result<Definition, Problem> {
    let mut networks = operation::networks::overlays(context).await?;
    networks.retain(|network| network.labels.get(STACK_LABEL).is_some_and(|owner| owner == stack));
    let deployed = services(context, stack).await?;
    let services = deployed.into_iter().map(|row| row.spec).filter(|spec| !spec.is_one_off()).collect();
    Ok(Definition { v: 1, services, networks, depends_on: BTreeMap::new(), files: Vec::new(), quota: None })
}

/// Returns the row and the definition to which a rotation or a change of one service is added.
/// They are those of the running release if it `joins` that. Otherwise they describe the stack as
/// it is, in a new release without steps.
pub(super) async fn open(
    context: &Context,
    stack: &str,
    before: Option<&StackRow>,
    origin: ReleaseOrigin,
    joins: bool,
) -> Result<(StackRow, Definition), Problem> {
    let mut depends_on = BTreeMap::new();
    if let Some(before) = before {
        let last = read(context, stack, &before.current).await?;
        if joins {
            return Ok((before.clone(), last));
        }
        depends_on = last.depends_on;
    }
    let current = StackRelease { origin, staged: origin == ReleaseOrigin::Rotation, ..first(context.clock.unix_ms()) };
    let mut row = StackRow::new(stack, current, NodeId::new(context.id()));
    follow(context, &mut row, before).await?;
    Ok((row, Definition { depends_on, ..snapshot(context, stack).await? }))
}

/// Records that the texts of a release can name the objects `names`.
pub(super) fn involve(release: &mut StackRelease, stack: &str, names: impl IntoIterator<Item = impl AsRef<str>>) {
    let mut scope = release.scope.as_deref().unwrap_or(stack);
    for name in names {
        while !scope.is_empty() && !owns(scope, name.as_ref()) {
            scope = &scope[..scope.rfind(SEPARATORS).unwrap_or(0)];
        }
    }
    release.scope = (scope != stack).then(|| scope.to_owned());
}

/// Adds `change` to the summary of a release, unless that has it.
pub(super) fn add_change(release: &mut StackRelease, change: &str) {
    if release.changes.split(", ").any(|known| known == change) {
        return;
    }
    let separator = if release.changes.is_empty() { "" } else { ", " };
    release.changes = one_line(&format!("{}{separator}{change}", release.changes), SUMMARY_CHARS_MAX);
}

/// Stores `definition` for the current release of `row`, and adds `change` to its summary.
pub(super) async fn amend(
    context: &Context,
    row: &mut StackRow,
    definition: &Definition,
    change: &str,
) -> Result<(), Problem> {
    let current = &mut row.current;
    add_change(current, change);
    involve(current, &row.name, definition.services.iter().map(|spec| &spec.name));
    current.services = definition.services.len();
    current.definition = definition.write(context, &row.name).await?;
    store::fit(row)
}

/// Plans a rollback to the release `number`, and checks that the secrets, configs and ports of its
/// `definition` are available. The caller stores the definition.
pub(super) async fn restore(
    context: &Context,
    stack: &str,
    number: u64,
    definition: &Definition,
    obsolete: impl FnOnce(&[ServiceRow]) -> Option<BTreeSet<String>>,
) -> Result<Draft, Problem> {
    for spec in definition.services.iter().filter(|spec| !spec.runs_once()) {
        for file in &spec.template.files {
            if !context.secrets().has_version(file).await? {
                let text = format!("release {number} needs a value of {} {} that was removed", file.kind, file.source);
                return Err(Problem::refused(text));
            }
        }
    }
    check_ports(context, stack, &definition.services).await?;
    let current = StackRelease { staged: true, restores: Some(number), ..first(context.clock.unix_ms()) };
    Draft::new(context, stack, current, definition, obsolete).await
}

impl Operation<Context> for StackList {
    async fn run(self, context: &Arc<Context>, _: &Call) -> Result<Vec<StackView>, Problem> {
        let merging = merging(context).await?;
        context.query(move |core, now| core.stacks().map(|row| view(core, row, &merging, now)).collect()).await
    }
}

impl Operation<Context> for StackGet {
    async fn run(self, context: &Arc<Context>, _: &Call) -> Result<StackView, Problem> {
        // A merge may begin or end while the row is read.
        let mut stacks = merging(context).await?;
        let stored = Stored::read(context, &self.name).await?.ok_or_else(|| no_releases(&self.name))?;
        stacks.extend(merging(context).await?);
        context.query(move |core, now| view(core, &stored.row, &stacks, now)).await
    }
}

/// Returns the stacks whose rows have a conflict.
async fn merging(context: &Context) -> Result<BTreeSet<String>, Problem> {
    Ok(context.mesh.conflicts().await?.iter().filter_map(|it| store::owner(&it.key)).map(str::to_owned).collect())
}

fn view(core: &Core, row: &StackRow, merging: &BTreeSet<String>, now: Ms) -> StackView {
    let standings = core.standings(row, now);
    let line = |name: &String, step: &ReleaseStep| {
        let open = step.depends_on.iter().filter(|(other, terms)| !is_met(**terms, standings.get(*other)));
        let open: Vec<String> = open.map(|(other, terms)| format!("{other} ({})", terms.condition)).collect();
        match standings.get(name) {
            Some(standing) => one_line(&standing.detail, LINE_CHARS_MAX),
            None if !row.is_running() => "not changed".to_owned(),
            None if open.is_empty() => "waiting".to_owned(),
            None => format!("waiting for {}", open.join(", ")),
        }
    };
    let driver = core.nodes().find(|node| row.is_running() && node.id == row.driver);
    StackView {
        name: row.name.clone(),
        releases: row.releases().cloned().collect(),
        driver: driver.map(|node| node.name().to_owned()),
        merging: merging.contains(&row.name),
        progress: row.steps.iter().map(|(name, step)| (name.clone(), line(name, step))).collect(),
    }
}

/// Returns the first release of a stack, without a definition.
pub(super) fn first(now: Ms) -> StackRelease {
    StackRelease { number: 1, id: store::new_id(now), created_ms: now, ..StackRelease::default() }
}

/// Returns the names of the services that a release may remove. One-off tasks end by themselves.
pub(super) fn names<'a>(services: impl IntoIterator<Item = &'a ServiceRow>) -> BTreeSet<String> {
    services.into_iter().filter(|row| !row.spec.is_one_off()).map(|row| row.spec.name.clone()).collect()
}

/// Returns the networks that a definition declares or joins.
pub(super) fn networks_of(definition: &Definition) -> BTreeSet<String> {
    let joined = definition.services.iter().flat_map(|spec| spec.memberships().into_keys());
    joined.chain(definition.networks.iter().map(|network| network.name.clone())).collect()
}

pub(super) fn lost(number: u64) -> Problem {
    Problem::refused(format!("this node lacks the definition of release {number}, or cannot read it"))
}

/// Returns the jobs of `definition` that have no schedule, and whose last run failed.
async fn failed_jobs(context: &Context, definition: &Definition) -> Result<BTreeSet<String>, Problem> {
    let jobs = definition.services.iter().filter(|spec| spec.runs_once());
    let mut jobs: BTreeSet<String> = jobs.map(|spec| spec.name.clone()).collect();
    let query = move |core: &Core, _| {
        jobs.retain(|name| core.job_status(name).is_some_and(|job| job.failed > 0));
        jobs
    };
    context.query(query).await
}

/// Returns the first images that `steps` give to services which do not have them yet.
fn new_images(steps: &[Step], deployed: &BTreeMap<&String, &ServiceRow>) -> Vec<String> {
    let new = steps.iter().filter_map(|step| {
        let (Step::Create(spec) | Step::Update(spec, _)) = step else { return None };
        let image = &spec.template.container.image;
        deployed.get(&spec.name).is_none_or(|row| row.spec.template.container.image != *image).then_some(image)
    });
    BTreeSet::from_iter(new).into_iter().take(IMAGES_MAX).map(|image| difference::short_image(image)).collect()
}

/// Names the changes, such as `update web, create worker and 3 more`.
fn summary(stack: &str, steps: &[Step]) -> String {
    let changed = || steps.iter().filter(|step| step.action() != StackAction::Unchanged);
    let named = changed().take(NAMES_MAX).map(|step| describe(stack, step.action(), step.name()));
    let named = named.collect::<Vec<_>>().join(", ");
    match changed().count().saturating_sub(NAMES_MAX) {
        0 => named,
        rest => format!("{named} and {rest} more"),
    }
}

/// Names one change, such as `update web`.
pub(super) fn describe(stack: &str, action: StackAction, service: &str) -> String {
    format!("{action:?}").to_lowercase() + " " + service.strip_prefix(&format!("{stack}_")).unwrap_or(service)
}

pub(super) fn no_releases(stack: &str) -> Problem {
    Problem::not_found(format!("stack {stack} has no releases; `shoal stack deploy` records them"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_scope_of_a_release_owns_all_its_objects_and_never_narrows() {
        let mut release = StackRelease::default();
        for (name, scope) in
            [("test-a_web", None), ("test_db", Some("test")), ("testing", Some("")), ("test-a_db", Some(""))]
        {
            involve(&mut release, "test-a", [name]);
            assert_eq!(release.scope.as_deref(), scope, "{name}");
        }
    }
}
