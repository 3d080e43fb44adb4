//! Turns a deploy into a release. Nothing changes before the mesh has accepted that release.

use super::files::Files;
use super::networks::{self, Unused};
use super::plan::{self, Step};
use super::release::{self, Draft};
use super::store::{Definition, Stored};
use super::{driver, record, rehearse, rotation, services, start, undo};
use crate::Context;
use crate::operations::quotas;
use crate::operations::services::removal;
use access::ProjectRole;
use base::poll::Attempts;
use client::permission::Visible as _;
use client::request::StackDeploy;
use client::view::{StackAction, StackChange, StackStep};
use client::{Problem, ProblemKind};
use operation::Call;
use scheduler::core::Core;
use scheduler::release::Driver;
use service::stack::{FileVersion, OnFailure, ReleaseState, StackRelease, StackRow};
use service::{ServiceRow, ServiceSpec};
use std::sync::Arc;
use std::time::Duration;

/// The time for which a command waits for the steps that another node has taken over.
const FOLLOW_WITHIN: Duration = Duration::from_secs(120);
const FOLLOW_EVERY: Duration = Duration::from_millis(250);

/// A deploy that has passed its checks.
struct Checked {
    definition: Definition,
    draft: Draft,
    files: Files,
    /// The steps for networks, secrets, configs and the quota.
    objects: Vec<StackStep>,
    warnings: Vec<String>,
}

/// Releases `stack`, whose earlier checks have given `warnings`. Without a `driver`, this is a dry
/// run. A release without stages also changes its services before this returns.
pub(super) async fn run(
    context: &Arc<Context>,
    call: &Call,
    stack: &StackDeploy,
    driver: Option<&mut Driver>,
    mut warnings: Vec<String>,
    change: &mut StackChange,
) -> Result<(), Problem> {
    let before = Stored::read(context, &stack.name).await?;
    let mut checked = Box::pin(Checked::new(context, call, stack, before.as_ref().map(|it| &it.row))).await?;
    warnings.append(&mut checked.warnings);
    let is_released =
        before.as_ref().is_some_and(|before| !before.row.is_mixed && checked.repeats(&before.row.current));
    let Some(driver) = driver.filter(|_| !is_released) else {
        let mut steps = checked.without_new_networks();
        steps.iter_mut().for_each(|step| checked.files.omit_if_new(step));
        let mut rehearsed = rehearse(context, call, &steps).await?;
        record(call, change, None, warnings).await?;
        checked.report_objects(call, change).await?;
        let prunes_networks = stack.prune && !stack.dry_run;
        checked.draft.row.prunes &= stack.dry_run;
        checked.draft.report(context, call, &checked.definition, change).await?;
        rehearsed.retain(|warning| !change.warnings.contains(warning));
        record(call, change, None, rehearsed).await?;
        let unused = Unused { stack: &stack.name, wanted: release::networks_of(&checked.definition), replaced: &[] };
        return if prunes_networks { networks::remove(context, call, unused, false, change).await } else { Ok(()) };
    };

    let begun = Box::pin(checked.begin(context, call, before.as_ref(), warnings, change)).await;
    // After an error of the disk, the release may have been stored.
    if begun.as_ref().is_err_and(|problem| problem.kind != ProblemKind::Unavailable) {
        checked.files.delete_values(context).await;
    }
    let (mut stored, mut rehearsed) = begun?;
    *driver = Driver::begin(&stored.row);
    // After a failure, the current release of `stored` may be the rollback.
    let own = stored.row.current.clone();
    if let Err(problem) = Box::pin(driver::prepare(context, call, &mut stored)).await {
        Box::pin(follow(context, call, driver, (&own, &stored), problem, change)).await?;
        checked.report_objects(call, change).await?;
        return checked.report_rest(context, call, rehearsed, change).await;
    }
    change.release = Some(stored.row.current.clone());
    checked.report_objects(call, change).await?;
    if stored.row.current.staged {
        // A release without stages gets these warnings from its steps.
        rehearsed.extend(rotation::rehearse_shares(context, call, &stored.row).await?);
        record(call, change, None, rehearsed).await?;
        return checked.draft.report(context, call, &checked.definition, change).await;
    }
    let Err(problem) = Box::pin(driver::advance(context, call, driver, &mut stored, change)).await else {
        return Ok(());
    };
    Box::pin(follow(context, call, driver, (&own, &stored), problem, change)).await?;
    if has_taken_all(&stored.row, &own) { Ok(()) } else { checked.report_rest(context, call, rehearsed, change).await }
}

/// The state of a command's release after another node or command has written its row.
#[derive(Debug, PartialEq, Eq)]
enum Outcome {
    /// The command has to wait for more steps.
    Pending,
    /// The command has no more to do.
    Done,
    Failed,
    /// A later command has replaced the release or removed the stack before the last step.
    Replaced,
}

/// Returns true if the command has itself taken each step of its release `own`.
fn has_taken_all(begun: &StackRow, own: &StackRelease) -> bool {
    begun.current.id == own.id
        && begun.current.state != ReleaseState::Failed
        && !begun.prepares
        && !begun.has_steps_left()
}

/// Judges the release `own` by the table's row. `begun` is the command's row, which may be unsaved.
fn outcome(own: &StackRelease, begun: &StackRow, stored: Option<&StackRow>) -> Outcome {
    let found = stored.and_then(|row| Some((row, row.releases().find(|release| release.id == own.id)?)));
    match found.map(|(row, release)| (release.state, row.prepares || (!release.staged && row.has_steps_left()))) {
        Some((ReleaseState::Failed, _)) => Outcome::Failed,
        // The next command may write the row as soon as the last step is taken.
        _ if has_taken_all(begun, own) => Outcome::Done,
        Some((ReleaseState::Running, true)) => Outcome::Pending,
        Some((ReleaseState::Running | ReleaseState::Succeeded, _)) => Outcome::Done,
        Some((ReleaseState::Replaced, _)) | None => Outcome::Replaced,
    }
}

/// Waits for the steps of the release `own`, if `problem` only means that another node has written
/// the row `begun`. That happens when this node was frozen or cut off. Otherwise returns `problem`.
async fn follow(
    context: &Arc<Context>,
    call: &Call,
    driver: &mut Driver,
    (own, begun): (&StackRelease, &Stored),
    problem: Problem,
    change: &mut StackChange,
) -> Result<(), Problem> {
    if problem.kind != ProblemKind::Conflict || begun.is_current(context).await? {
        return Err(problem);
    }
    let stack = &begun.row.name;
    let number = own.number;
    let mut attempts = Attempts::within(FOLLOW_WITHIN, FOLLOW_EVERY);
    while attempts.next().await {
        let stored = Stored::read(context, stack).await?;
        let row = stored.as_ref().map(|stored| &stored.row);
        let found = row.and_then(|row| row.releases().find(|release| release.id == own.id));
        change.release = Some(found.unwrap_or(own).clone());
        let mut stored = match (outcome(own, &begun.row, row), stored) {
            (Outcome::Pending, Some(stored)) => stored,
            (Outcome::Done, _) => return Ok(()),
            (Outcome::Pending | Outcome::Replaced, _) => return Err(problem),
            (Outcome::Failed, _) => {
                let mut failed = change.release.take().unwrap_or_default();
                failed.restrict(&call.rights);
                return Err(Problem::failed(format!("release {number} of stack {stack} failed: {}", failed.message)));
            }
        };
        // This command holds the driver, so it has to take over if the other node dies.
        if let Err(problem) = Box::pin(driver::advance(context, call, driver, &mut stored, change)).await
            && (problem.kind != ProblemKind::Conflict || stored.is_current(context).await?)
        {
            return Err(problem);
        }
    }
    let detail = format!("another node continues release {number} of stack {stack}; see `shoal stack history {stack}`");
    Err(Problem::new(ProblemKind::Unavailable, "busy", detail))
}

impl Checked {
    async fn new(
        context: &Context,
        call: &Call,
        stack: &StackDeploy,
        before: Option<&StackRow>,
    ) -> Result<Self, Problem> {
        let body = &stack.body;
        let mut specs = body.services.clone();
        let files = Files::plan(context, call, stack, before, &mut specs).await?;
        let mut objects = networks::plan(context, &body.networks).await?;
        objects.extend(files.steps.iter().cloned());
        if let Some(before) = before {
            keep_finished_jobs(context, before, &mut specs).await?;
        }
        let definition = Definition {
            v: 1,
            services: specs,
            networks: body.networks.clone(),
            depends_on: body.depends_on.clone(),
            files: files.own.clone(),
            quota: body.quota,
        };
        let on_failure = body.on_failure;
        let staged = on_failure == OnFailure::Rollback || body.depends_on.values().any(|other| !other.is_empty());
        let commit = body.commit.clone();
        let current = StackRelease { on_failure, staged, commit, ..release::first(context.clock.unix_ms()) };
        let obsolete = |deployed: &[ServiceRow]| stack.prune.then(|| release::names(deployed));
        let mut draft = Draft::new(context, &stack.name, current, &definition, obsolete).await?;
        let pruned = Vec::from_iter(draft.row.obsolete.iter().cloned());
        let mut effects = removal::effects(context, call, &pruned).await?;
        // The release gives its own jobs their new triggers.
        effects.retain(|effect| !draft.row.steps.contains_key(&effect.subject.name));
        let mut warnings = scheduler::disruption::warnings(&effects);
        draft.row.found.clone_from(&files.found);
        for FileVersion { kind, name, .. } in before.map(|row| files.replaced_rotations(row)).unwrap_or_default() {
            release::add_change(&mut draft.row.current, &format!("replace rotated {kind} {name}"));
            warnings.push(format!(
                "{kind} {name} was rotated with `shoal {kind} update`, and this deploy replaces that value with the \
                 one from the stack's file, which may be the revoked one; to keep the rotated value, put it into the \
                 {kind}'s source and deploy that"
            ));
        }
        release::follow(context, &mut draft.row, before).await?;
        if let Some(before) = before.filter(|_| !stack.dry_run) {
            start::check_turn(context, before).await?;
            draft.check_jobs(context, before).await?;
        }
        draft.check_specs(context).await?;
        objects.extend(quota_step(context, call, stack).await?);
        draft.check_quota(context, body.quota).await?;
        Ok(Self { definition, draft, files, objects, warnings })
    }

    /// Returns true if the deploy changes nothing, and the release `last` has succeeded with it.
    fn repeats(&self, last: &StackRelease) -> bool {
        last.state == ReleaseState::Succeeded
            && self.draft.row.current.changes.is_empty()
            && self.objects.iter().all(|step| step.action == StackAction::Unchanged)
            && last.definition.digest == self.definition.digest()
    }

    /// Stores the release, with the values and the definitions that it names. Also returns the
    /// warnings about its steps.
    async fn begin(
        &self,
        context: &Arc<Context>,
        call: &Call,
        before: Option<&Stored>,
        warnings: Vec<String>,
        change: &mut StackChange,
    ) -> Result<(Stored, Vec<String>), Problem> {
        let mut row = self.draft.row.clone();
        self.files.store_values(context).await?;
        let rehearsed = rehearse(context, call, &self.without_new_networks()).await?;
        // This report also fails if the caller has disconnected during the checks.
        record(call, change, None, warnings).await?;
        if let Some(before) = before.filter(|_| row.current.on_failure == OnFailure::Rollback) {
            let earlier = undo::baseline(context, &mut row, &self.draft.steps, &self.definition, &before.row).await?;
            row.undo = Some(earlier.write(context, &row.name).await?);
        }
        row.current.definition = self.definition.write(context, &row.name).await?;
        Ok((start::begin(context, call, row, before).await?, rehearsed))
    }

    /// Returns the steps of the services, without the networks that do not exist yet. Their
    /// addresses have been checked.
    fn without_new_networks(&self) -> Vec<Step> {
        let is_new = |name: &String| {
            self.objects.iter().any(|step| step.is_network && step.action == StackAction::Create && step.name == *name)
        };
        let mut steps = self.draft.steps.clone();
        for step in &mut steps {
            if let Step::Create(spec) | Step::Update(spec, _) = step {
                spec.template.overlays.retain(|name, _| !is_new(name));
                spec.virtual_addresses.clear();
            }
        }
        steps
    }

    /// Reports the steps and `warnings` that `change` lacks, because another node took them over.
    async fn report_rest(
        &mut self,
        context: &Arc<Context>,
        call: &Call,
        mut warnings: Vec<String>,
        change: &mut StackChange,
    ) -> Result<(), Problem> {
        warnings.retain(|warning| !change.warnings.contains(warning));
        record(call, change, None, warnings).await?;
        let reported = || change.steps.iter().filter(|step| step.kind.is_none() && !step.is_network);
        self.draft.steps.retain(|step| reported().all(|other| other.name != step.name()));
        self.draft.report(context, call, &self.definition, change).await
    }

    async fn report_objects(&self, call: &Call, change: &mut StackChange) -> Result<(), Problem> {
        for step in &self.objects {
            record(call, change, Some(step.clone()), Vec::new()).await?;
        }
        Ok(())
    }
}

/// Leaves a finished job as it is, if it differs from its spec only by values that were rotated.
async fn keep_finished_jobs(context: &Context, row: &StackRow, specs: &mut [ServiceSpec]) -> Result<(), Problem> {
    if row.rotations.is_empty() {
        return Ok(());
    }
    let deployed = services(context, &row.name).await?;
    for spec in specs {
        let Some(job) = deployed.iter().find(|it| it.spec.name == spec.name && spec.runs_once()) else { continue };
        let mut kept = spec.clone();
        for (file, earlier) in kept.template.files.iter_mut().zip(&job.spec.template.files) {
            if row.rotations.iter().any(|rotation| rotation.file.version == file.version) {
                file.version.clone_from(&earlier.version);
            }
        }
        let name = spec.name.clone();
        let is_finished = move |core: &Core, _| core.job_status(&name).is_some_and(|it| it.completed == it.total);
        if plan::has_container(&job.spec, &kept) && context.query(is_finished).await? {
            *spec = kept;
        }
    }
    Ok(())
}

/// Returns the step for the quota of a deploy, if it has one.
async fn quota_step(context: &Context, call: &Call, stack: &StackDeploy) -> Result<Option<StackStep>, Problem> {
    let Some(quota) = stack.body.quota else { return Ok(None) };
    quotas::check_limits(quota)?;
    let action = match quotas::stored(context, &stack.name).await? {
        None => StackAction::Create,
        Some(stored) if stored == quota => StackAction::Unchanged,
        Some(_) => StackAction::Update,
    };
    if action != StackAction::Unchanged && !call.rights.allows(ProjectRole::Administrator, &stack.name) {
        return Err(Problem::forbidden(format!("the quota of stack {} needs an administrator", stack.name)));
    }
    Ok(Some(StackStep::new(action, format!("quota {}", stack.name))))
}

#[cfg(test)]
mod tests {
    use super::*;
    use ReleaseState::{Failed, Replaced, Running, Succeeded};

    /// Returns a row with these releases, whose current one has a step left or none.
    fn row(releases: &[(&str, ReleaseState)], has_step: bool) -> StackRow {
        let release =
            |(id, state): &(&str, _)| StackRelease { id: (*id).to_owned(), state: *state, ..Default::default() };
        let mut past = Vec::from_iter(releases.iter().map(release));
        let mut row = StackRow::new("shop", past.pop().unwrap(), "n1".into());
        row.steps.extend(has_step.then(|| ("web".to_owned(), Default::default())));
        StackRow { past, prepares: false, ..row }
    }

    #[test]
    fn a_command_reports_its_own_release_as_the_table_has_it() {
        let [midway, ended] = [true, false].map(|has_step| row(&[("own", Running)], has_step));
        let own = &midway.current;
        let judge = |begun, releases: &[_], has_step| outcome(own, begun, Some(&row(releases, has_step)));
        assert_eq!(judge(&midway, &[("own", Running)], true), Outcome::Pending);
        assert_eq!(judge(&midway, &[("own", Succeeded)], false), Outcome::Done);
        assert_eq!(judge(&midway, &[("own", Replaced), ("next", Succeeded)], false), Outcome::Replaced);
        assert_eq!(judge(&ended, &[("own", Replaced), ("next", Running)], true), Outcome::Done);
        assert_eq!(judge(&ended, &[("own", Failed)], false), Outcome::Failed, "the last step came too late");
        let undoing = row(&[("own", Failed), ("rollback", Running)], false);
        assert_eq!(judge(&undoing, &[("own", Failed), ("rollback", Succeeded)], false), Outcome::Failed);
        assert_eq!([&midway, &undoing].map(|begun| outcome(own, begun, None)), [Outcome::Replaced, Outcome::Replaced]);
    }
}
