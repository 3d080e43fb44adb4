//! The automatic rollback, which undoes only what the failed release has changed.
//!
//! A deploy stores the earlier state of the objects that it is going to change: its baseline. The
//! rollback takes the stack as it is, and restores those whose step was taken.

use super::plan::{self, Step};
use super::store::Definition;
use super::{release, services};
use crate::Context;
use crate::operations::{confine, quotas};
use client::Problem;
use scheduler::core::Core;
use secrets::FileState;
use service::history::RevisionOutcome;
use service::stack::{OnFailure, ReleaseState, StackRow};
use service::{ServiceRow, ServiceSpec};
use std::collections::BTreeSet;

/// Returns the baseline of the release in `row`, which follows `before` and will take `steps`.
///
/// A release adopts the changes of a running one that it replaces, and the paused updates of its
/// services. Its rollback undoes those too.
pub(super) async fn baseline(
    context: &Context,
    row: &mut StackRow,
    steps: &[Step],
    definition: &Definition,
    before: &StackRow,
) -> Result<Definition, Problem> {
    let was_replaced = row.past.last().is_some_and(|last| last.state == ReleaseState::Replaced);
    let adopted = if was_replaced { stored_baseline(context, before).await? } else { None };
    let mut base = release::snapshot(context, &row.name).await?;
    for spec in std::mem::take(&mut base.services) {
        let Some(step) = row.steps.get_mut(&spec.name).filter(|_| !spec.runs_once()) else { continue };
        if let Some((adopted, earlier)) = adopted.as_ref().zip(before.steps.get(&spec.name))
            && earlier.was_taken
            && (earlier.is_new || find(adopted, &spec.name).is_some())
        {
            step.was_taken = true;
            step.is_new = earlier.is_new;
            base.services.extend(find(adopted, &spec.name).cloned());
        } else if let Some(mut healthy) = before_paused_update(context, spec.name.clone()).await? {
            // A rotation may have followed the paused update.
            let rotated = before.rotations.iter().map(|rotation| &rotation.file);
            rotated.filter(|file| !file.is_lacking_in(&spec)).for_each(|file| file.apply_to(&mut healthy));
            base.services.push(ServiceSpec { mode: spec.mode, ..healthy });
        } else if steps.iter().any(|step| matches!(step, Step::Update(new, _) if new.name == spec.name)) {
            base.services.push(spec);
        }
    }
    for own in &definition.files {
        let stored = current_state(context, own).await?;
        let earlier = adopted.as_ref().and_then(|it| it.files.iter().find(|it| it.file.is_same_file(&own.file)));
        base.files.extend(earlier.cloned().or(stored).filter(|state| state != own));
    }
    let stored = quotas::stored(context, &row.name).await?.unwrap_or_default();
    let earlier = adopted.and_then(|it| it.quota).unwrap_or(stored);
    base.quota = definition.quota.is_some_and(|quota| quota != earlier).then_some(earlier);
    Ok(base)
}

/// Puts a change that a service got while its step waited into the baseline, so that a rollback
/// keeps it. `due` are the specs of the next steps. Returns true if `row` has changed.
pub(super) async fn renew_baseline(
    context: &Context,
    row: &mut StackRow,
    due: &[ServiceSpec],
) -> Result<bool, Problem> {
    if row.current.on_failure != OnFailure::Rollback {
        return Ok(false);
    }
    let Some(mut base) = stored_baseline(context, row).await? else { return Ok(false) };
    let mut has_changed = false;
    for deployed in services(context, &row.name).await? {
        let spec = &deployed.spec;
        let is_first = row.steps.get(&spec.name).is_some_and(|step| !step.was_taken && !step.is_new);
        let is_replaced = due.iter().any(|next| next.name == spec.name && !plan::keeps(next, Some(&deployed), None));
        if !is_first || !is_replaced || spec.runs_once() || find(&base, &spec.name) == Some(spec) {
            continue;
        }
        // A rollback must not return to an update that has yet to prove itself.
        let name = spec.name.clone();
        let is_healthy = move |core: &Core, _| core.outcome(&name) == RevisionOutcome::Healthy;
        if spec.replicas() == Some(0) || context.query(is_healthy).await? {
            base.services.retain(|earlier| earlier.name != spec.name);
            base.services.push(spec.clone());
            has_changed = true;
        }
    }
    if has_changed {
        let place = base.write(context, &row.name).await?;
        row.undo = Some(place);
    }
    Ok(has_changed)
}

/// Returns the row in which a rollback follows the failed release of `row`. The rollback removes
/// the services that the failed release created, and leaves all jobs that run once as they are.
pub(super) async fn revert(context: &Context, row: &StackRow) -> Result<StackRow, Problem> {
    let stack = &row.name;
    let target = row.rollback_target().ok_or_else(|| Problem::conflict("no earlier release succeeded"))?;
    let failed = release::read(context, stack, &row.current).await?;
    let mut base = stored_baseline(context, row).await?.ok_or_else(|| release::lost(row.current.number))?;
    let present = services(context, stack).await?;
    confine::take_projects(&mut base.services, &present);
    let mut definition = other_objects(context, stack, &base, &failed).await?;
    let mut undone = BTreeSet::new();
    let mut created = BTreeSet::new();
    for deployed in &present {
        let spec = &deployed.spec;
        // A driver may have died between a step and its record.
        let has_failed_spec = find(&failed, &spec.name).is_some_and(|new| plan::keeps(new, Some(deployed), None));
        let step = row.steps.get(&spec.name).filter(|step| (step.was_taken || has_failed_spec) && !spec.runs_once());
        match (step, find(&base, &spec.name)) {
            (Some(step), _) if step.is_new => {
                created.insert(spec.name.clone());
            }
            (Some(step), Some(earlier)) => {
                operation::confine::check_return(context, earlier, Some(spec))?;
                let is_scaled =
                    step.generation.is_some() && find(&failed, &spec.name).is_some_and(|it| it.mode != spec.mode);
                let mode = if is_scaled { spec.mode } else { earlier.mode };
                undone.insert(spec.name.clone());
                definition.services.push(ServiceSpec { mode, ..earlier.clone() });
            }
            _ if spec.is_one_off() => {}
            _ => definition.services.push(spec.clone()),
        }
    }
    row.rotated_since(row.current.number).for_each(|file| definition.rotate(file));

    let obsolete = |_: &[ServiceRow]| Some(created).filter(|names| !names.is_empty());
    let draft = release::restore(context, stack, target.number, &definition, obsolete).await?;
    draft.check_quota(context, definition.quota).await?;
    let mut next = draft.row;
    next.found = failed.files.iter().map(|own| own.file.clone()).collect();
    next.found.retain(|file| definition.files.iter().any(|own| own.file.is_same_file(file)));
    for step in &draft.steps {
        if let Step::Keep(name) = step
            && let Some(terms) = next.steps.get_mut(name).filter(|_| !undone.contains(name))
        {
            terms.is_skipped = true;
        }
    }
    if let Some(mut restored) = Definition::read(context, stack, &target.definition).await? {
        row.rotated_since(target.number).for_each(|file| restored.rotate(file));
        confine::take_projects(&mut restored.services, &present);
        next.current.message = remark(&definition, &restored);
    }
    next.current.automatic = true;
    next.current.definition = definition.write(context, stack).await?;
    release::follow(context, &mut next, Some(row)).await?;
    Ok(next)
}

/// Returns the definition of a rollback without its services. It restores those secrets, configs
/// and the quota of `base` that are still as the `failed` release left them.
async fn other_objects(
    context: &Context,
    stack: &str,
    base: &Definition,
    failed: &Definition,
) -> Result<Definition, Problem> {
    let mut files = Vec::new();
    for earlier in &base.files {
        let state = current_state(context, earlier).await?;
        files.extend(state.is_some_and(|state| failed.files.contains(&state)).then(|| earlier.clone()));
    }
    let stored = quotas::stored(context, stack).await?;
    Ok(Definition {
        v: 1,
        services: Vec::new(),
        networks: base.networks.clone(),
        depends_on: failed.depends_on.clone(),
        files,
        quota: base.quota.filter(|_| stored == failed.quota),
    })
}

/// Names the services that a rollback leaves with another container than the `restored` release.
fn remark(rollback: &Definition, restored: &Definition) -> String {
    let differs = |spec: &&ServiceSpec| {
        !spec.runs_once() && find(restored, &spec.name).is_some_and(|earlier| !plan::has_container(spec, earlier))
    };
    match rollback.services.iter().find(differs) {
        Some(spec) => format!("some changes since then are not from the failed release and stay, as in {}", spec.name),
        None => String::new(),
    }
}

/// Returns the last healthy spec of a service whose update has failed and is paused.
async fn before_paused_update(context: &Context, name: String) -> Result<Option<ServiceSpec>, Problem> {
    let query = move |core: &Core, _| {
        let has_failed = core.is_paused(&name) && core.outcome(&name) == RevisionOutcome::Failed;
        Some(core.service(&name).filter(|_| has_failed)?.0.rollback_target(None).ok()?.spec)
    };
    context.query(query).await
}

async fn stored_baseline(context: &Context, row: &StackRow) -> Result<Option<Definition>, Problem> {
    let Some(place) = &row.undo else { return Ok(None) };
    Definition::read(context, &row.name, place).await
}

/// Returns the state that the secret or config of `state` has now.
async fn current_state(context: &Context, state: &FileState) -> Result<Option<FileState>, Problem> {
    let record = context.secrets().get(state.file.kind, &state.file.name).await?;
    Ok(record.map(|record| record.state(state.file.kind)))
}

fn find<'a>(definition: &'a Definition, name: &str) -> Option<&'a ServiceSpec> {
    definition.services.iter().find(|spec| spec.name == name)
}
