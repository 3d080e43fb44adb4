//! Builds the release of a deploy or a rollback, and shows the releases of a stack.

use super::networks::{self, Unused};
use super::plan::{self, Step};
use super::store::{self, Definition, Stored};
use super::{check_owner, check_ports, record, services};
use crate::operation::context::{Call, Context, Operation};
use client::Problem;
use client::request::{StackGet, StackList, StackRollback};
use client::view::{StackAction, StackChange, StackStep, StackView};
use scheduler::condition::one_line;
use scheduler::core::Core;
use scheduler::release::{Driver, Stage, is_met};
use service::stack::{ReleaseState, ReleaseStep, StackRelease, StackRow};
use service::{Ms, NodeId, ServiceRow};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Maximum number of services that the summary of a release names.
const NAMES_MAX: usize = 5;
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
            let depends_on = definition.depends_on.get(name).cloned().unwrap_or_default();
            let step = ReleaseStep { depends_on, generation: None, is_new: row.is_none(), is_skipped, force };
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
        let driver = NodeId::new(context.id());
        let name = stack.to_owned();
        let row = StackRow { v: 1, name, past: Vec::new(), current, driver, steps: terms, obsolete, prunes };
        Ok(Self { row, steps })
    }

    /// Puts the releases of `before` into the history. A running one has succeeded if all its
    /// services are ready by now.
    pub(super) async fn follow(&mut self, context: &Context, before: Option<&StackRow>) -> Result<(), Problem> {
        if let Some(mut before) = before.cloned() {
            let ended_ms = self.row.current.created_ms;
            let query = move |core: &Core, now| {
                let ready = core.standings(&before, now).into_values().filter(|it| it.stage == Stage::Ready).count();
                if before.is_running() && !before.prunes && ready == before.steps.len() {
                    before.end(ReleaseState::Succeeded, String::new(), ended_ms);
                }
                before
            };
            self.row.follow(context.query(query).await?);
        }
        store::fit(&mut self.row)
    }

    /// Fails if a service of the release is invalid, lacks the route that its autoscaling needs, or
    /// has a new schedule that can never fire.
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
                crate::operation::autoscale::check_change(context, spec, before).await?;
            }
        }
        crate::operation::services::schedule::check_release(context, specs).await
    }

    /// Fails if the result of the release would exceed the stack's quota, or `new_quota`.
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
        crate::operation::quotas::check_release(context, &self.row.name, specs, removed, new_quota).await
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
        for step in &self.steps {
            let after = definition.depends_on.get(step.name()).cloned().unwrap_or_default();
            let step = StackStep { after, ..StackStep::new(step.action(), step.name().to_owned()) };
            record(call, change, Some(step), Vec::new()).await?;
        }
        if self.row.prunes {
            let replaced: Vec<String> = self.steps.iter().map(|step| step.name().to_owned()).collect();
            let unused = Unused { stack: &self.row.name, wanted: networks_of(definition), replaced: &replaced };
            networks::remove(context, call, unused, true, change).await?;
        }
        Ok(())
    }
}

impl Operation for StackRollback {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<StackChange, Problem> {
        let Self { name, to, prune, dry_run, progress: _ } = self;
        let driver = context.state.releases.of(&name);
        let mut driver = driver.lock().await;
        let before = Stored::read(context, &name).await?.ok_or_else(|| no_releases(&name))?;
        let target = match to {
            Some(number) => before.row.releases().find(|release| release.number == number),
            None => before.row.rollback_target(),
        };
        let target = target.ok_or_else(|| no_target(&before.row, to))?;
        let obsolete = |deployed: &[ServiceRow]| prune.then(|| names(deployed));
        let (mut draft, definition) = restore(context, &name, target, obsolete).await?;
        check_owner(call, &name, draft.steps.iter().map(Step::name))?;
        let deployed = services(context, &name).await?;
        crate::operation::confine::check_rollback(context, call, (&name, &definition.services), &deployed).await?;
        draft.check_specs(context).await?;
        draft.check_quota(context, None).await?;
        draft.follow(context, Some(&before.row)).await?;

        let mut change = StackChange::default();
        let mut warnings = Vec::new();
        if target.state != ReleaseState::Succeeded {
            warnings.push(format!("release {} is not known to work (state: {})", target.number, target.state));
        }
        let jobs = draft.row.steps.iter().filter(|(_, step)| step.is_skipped);
        warnings.extend(jobs.map(|(job, _)| format!("job {job} is neither undone nor run again")));
        record(call, &mut change, None, warnings).await?;
        networks::create(context, call, &definition.networks, dry_run, &mut change).await?;
        if !dry_run {
            let stored = Stored::begin(context, call, draft.row.clone(), Some(&before)).await?;
            *driver = Driver::begin(&stored.row);
            change.release = Some(stored.row.current);
        }
        draft.report(context, call, &definition, &mut change).await?;
        Ok(change)
    }
}

/// Returns the row in which a rollback follows the failed release of `row`. The rollback removes
/// the services that the failed release created, except its jobs.
pub(super) async fn revert(context: &Arc<Context>, call: &Call, row: &StackRow) -> Result<StackRow, Problem> {
    let target = row.rollback_target().ok_or_else(|| Problem::conflict("no earlier release succeeded"))?;
    let is_created = |service: &&ServiceRow| {
        !service.spec.runs_once() && row.steps.get(&service.spec.name).is_some_and(|step| step.is_new)
    };
    let obsolete =
        |deployed: &[ServiceRow]| Some(names(deployed.iter().filter(is_created))).filter(|it| !it.is_empty());
    let (mut draft, definition) = restore(context, &row.name, target, obsolete).await?;
    let failed = Definition::read(context, &row.name, &row.current.definition).await?;
    let failed = failed.ok_or_else(|| lost(row.current.number))?.services;
    if !definition.services.iter().all(|earlier| failed.iter().any(|spec| confinement::may_return(spec, earlier))) {
        return Err(Problem::forbidden(format!("release {} is not confined; ask an operator", target.number)));
    }
    draft.row.current.automatic = true;
    draft.follow(context, Some(row)).await?;
    networks::create(context, call, &definition.networks, false, &mut StackChange::default()).await?;
    Ok(draft.row)
}

/// Plans a rollback to `target`, and checks that its secrets, configs and ports are available.
async fn restore(
    context: &Context,
    stack: &str,
    target: &StackRelease,
    obsolete: impl FnOnce(&[ServiceRow]) -> Option<BTreeSet<String>>,
) -> Result<(Draft, Definition), Problem> {
    let number = target.number;
    let definition = Definition::read(context, stack, &target.definition).await?.ok_or_else(|| lost(number))?;
    for spec in definition.services.iter().filter(|spec| !spec.runs_once()) {
        for file in &spec.template.files {
            if !context.worker.secrets().has_version(file).await? {
                let text = format!("release {number} needs a value of {} {} that was removed", file.kind, file.source);
                return Err(Problem::refused(text));
            }
        }
    }
    check_ports(context, stack, &definition.services).await?;
    let current = StackRelease {
        staged: true,
        restores: Some(number),
        definition: target.definition.clone(),
        ..first(context.clock.unix_ms())
    };
    Ok((Draft::new(context, stack, current, &definition, obsolete).await?, definition))
}

impl Operation for StackList {
    async fn run(self, context: &Arc<Context>, _: &Call) -> Result<Vec<StackView>, Problem> {
        context.query(|core, now| core.stacks().map(|row| view(core, row, now)).collect()).await
    }
}

impl Operation for StackGet {
    async fn run(self, context: &Arc<Context>, _: &Call) -> Result<StackView, Problem> {
        let stored = Stored::read(context, &self.name).await?.ok_or_else(|| no_releases(&self.name))?;
        context.query(move |core, now| view(core, &stored.row, now)).await
    }
}

fn view(core: &Core, row: &StackRow, now: Ms) -> StackView {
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

/// Names the changes, such as `update web, create worker and 3 more`.
fn summary(stack: &str, steps: &[Step]) -> String {
    let prefix = format!("{stack}_");
    let changed = || steps.iter().filter(|step| step.action() != StackAction::Unchanged);
    let describe = |step: &Step| {
        format!("{:?}", step.action()).to_lowercase()
            + " "
            + step.name().strip_prefix(&prefix).unwrap_or_else(|| step.name())
    };
    let named = changed().take(NAMES_MAX).map(describe).collect::<Vec<_>>().join(", ");
    match changed().count().saturating_sub(NAMES_MAX) {
        0 => named,
        rest => format!("{named} and {rest} more"),
    }
}

fn no_releases(stack: &str) -> Problem {
    Problem::not_found(format!("stack {stack} has no releases; `shoal stack deploy` records them"))
}

fn no_target(row: &StackRow, wanted: Option<u64>) -> Problem {
    let name = &row.name;
    let reason = match (wanted, row.current.restores) {
        (Some(number), _) => format!("it has no release {number}"),
        (None, Some(number)) => format!("it is already rolled back to release {number}"),
        (None, None) => "none of its earlier releases succeeded".to_owned(),
    };
    Problem::conflict(format!(
        "failed to roll back stack {name}: {reason}; choose from `shoal stack history {name}` with `shoal stack rollback \
         --to N {name}`"
    ))
}
