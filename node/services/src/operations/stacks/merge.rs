//! Resolves the conflicts between concurrent writes to a stack's rows, with [`StackRow::merged`].
//!
//! One node does that: the driver of the stack's release, or else the first live node. No node
//! continues the release meanwhile.

use super::repetition::is_repeated;
use super::store::{self, Definition, Stored, owner};
use super::{release, rotation, services};
use crate::Context;
use base::tables::shared::STACKS;
use client::{Problem, ProblemKind};
use operation::Call;
use p2p::mesh::{Conflict, Resolve};
use p2p::table::{Row, codec};
use scheduler::condition::{TEXT_CHARS_MAX, one_line};
use scheduler::core::Core;
use scheduler::release::Driver;
use secrets::Record;
use service::stack::{DefinitionRef, FileVersion, ReleaseOrigin, ReleaseState, StackRelease, StackRow};
use service::{Ms, NodeId};

/// Returns the stack that a row of the table `conflict` is about, if it is about one.
pub(super) fn stack_of(conflict: &Row) -> Option<String> {
    owner(&codec::decode(&conflict.body.0).ok()?.key).map(str::to_owned)
}

/// Resolves the conflicts of `stack`. Returns false if another node has yet to do that.
pub(super) async fn resolve(context: &Context, call: &Call, stack: &str, driver: &mut Driver) -> Result<bool, Problem> {
    let mut conflicts = context.mesh.conflicts().await?;
    conflicts.retain(|conflict| owner(&conflict.key) == Some(stack));
    for Conflict { id, lost, .. } in conflicts {
        if !is_own_turn(context, stack, Stored::read(context, stack).await?.map(|it| it.row)).await? {
            return Ok(false);
        }
        if let Ok(lost) = STACKS.parse(&lost) {
            Box::pin(merge(context, &lost, driver)).await?;
        }
        context.mesh.resolve_conflict(&id, Resolve::KeepCurrent, call.actor.clone()).await?;
    }
    Ok(true)
}

/// Merges `lost` into the row of its stack, with one write. After an error nothing has changed, and
/// the caller tries again, because rows of the other side may be in transit.
pub async fn merge(context: &Context, lost: &StackRow, driver: &mut Driver) -> Result<(), Problem> {
    let Some(mut stored) = Stored::read(context, &lost.name).await? else { return Ok(()) };
    let (mut row, was_undone) = stored.row.merged(lost);
    let loser = if row.current.id == lost.current.id { &stored.row } else { lost };
    let missed = [row.missed_rotations(lost), row.missed_rotations(&stored.row)].concat();
    let mut gives_up =
        |problem: &Problem| problem.kind != ProblemKind::Unavailable && driver.gives_up_repetition(context.clock.now());
    if was_undone {
        let undone = format!("another side of a partition has undone release {}", row.current.number);
        let repeated = Box::pin(repetition(context, &row, loser)).await;
        row = match repeated {
            Err(problem) if gives_up(&problem) => {
                let message = format!("{undone}, which cannot be applied again: {problem}");
                failed_repetition(row, &message, context.clock.unix_ms())
            }
            other => other?,
        };
    }
    for file in &missed {
        let rotated = format!("another side of a partition has rotated {} {}", file.kind, file.name);
        let current = context.secrets().get(file.kind, &file.name).await?.map(|record| record.version);
        // The id of a version begins with its time.
        let in_transit = Problem::not_found(format!("{rotated}, whose record has not arrived"));
        let is_older = current.as_ref().is_some_and(|version| *version < file.version);
        if is_older && !has_lost(context, file).await? && !gives_up(&in_transit) {
            return Err(in_transit);
        }
        if current.as_ref() != Some(&file.version) {
            // This rotation has lost, but a service may still have its value.
            if row.is_running() && row.current.origin == ReleaseOrigin::Deploy {
                row.repeat_steps(loser);
            } else if row.is_running() {
                row.restart_steps();
            }
            continue;
        }
        let repeated = Box::pin(rotation::added(context, &row, file)).await;
        row = match repeated {
            Err(problem) if gives_up(&problem) => {
                row.add_rotation(file.clone());
                let message = format!("{rotated}, and services keep the old value: {problem}");
                failed_repetition(row, &message, context.clock.unix_ms())
            }
            other => other?,
        };
    }
    if row != stored.row {
        store::fit(&mut row)?;
        stored.row = row;
        stored.save(context).await?;
    }
    if was_undone || !missed.is_empty() {
        // Like a node that takes a release over, this one waits for the other side's rows.
        *driver = Driver::default();
    }
    Ok(())
}

/// Returns true if a record with the version `file` has lost a conflict.
async fn has_lost(context: &Context, file: &FileVersion) -> Result<bool, Problem> {
    let conflicts = context.mesh.conflicts().await?;
    Ok(conflicts.iter().filter_map(|conflict| Record::parse(&conflict.lost)).any(|lost| lost.version == file.version))
}

async fn is_own_turn(context: &Context, stack: &str, row: Option<StackRow>) -> Result<bool, Problem> {
    let me = NodeId::new(context.id());
    let stack = stack.to_owned();
    let query = move |core: &Core, _| match row.filter(|row| core.has_live_driver(row)) {
        Some(row) => row.driver == me,
        None => core.is_first_for(&stack),
    };
    context.query(query).await
}

/// Returns the row that applies the current release of `winner` again.
async fn repetition(context: &Context, winner: &StackRow, loser: &StackRow) -> Result<StackRow, Problem> {
    let number = winner.current.number;
    // A deploy that had ended before the partition neither prunes nor sets its quota again.
    let contested = winner.standing_command().filter(|own| loser.releases().all(|theirs| theirs != *own));
    let (definition, place) = whole_definition(context, winner, contested.is_some()).await?;
    // A command may wait for a running deploy or rotation, so that release goes on.
    let continues = winner.is_running() && winner.current.origin != ReleaseOrigin::Direct;
    let mut row = if continues {
        StackRow { prepares: true, ..winner.clone() }
    } else {
        let mut next = release::restore(context, &winner.name, number, &definition, |_| None).await?.row;
        next.current.automatic = true;
        next.current.message = format!("another side of a partition had undone release {number}");
        release::follow(context, &mut next, Some(winner)).await?;
        next
    };
    row.current.definition = place;
    for spec in definition.services.iter().filter(|spec| !spec.runs_once()) {
        let step = row.steps.entry(spec.name.clone()).or_default();
        // Only a running deploy or rollback has services that it has yet to reach.
        step.was_taken |= step.is_skipped || !continues || winner.current.origin == ReleaseOrigin::Rotation;
        step.is_skipped = false;
    }
    row.repeat_steps(loser);
    let prunes = |it: &StackRelease| winner.last_prune == Some(it.number) || it.number == number && winner.prunes;
    if contested.is_some_and(prunes) && is_repeated(&row) {
        let mut others = services(context, &row.name).await?;
        others.retain(|it| definition.services.iter().all(|spec| spec.name != it.spec.name));
        row.obsolete.extend(release::names(&others));
        row.prunes |= !row.obsolete.is_empty();
    }
    Ok(row)
}

/// Returns the definition of the current release and its place. Only a deploy names all of the
/// stack's own secrets and configs and its quota, so a later release gets those of the deploy.
async fn whole_definition(
    context: &Context,
    row: &StackRow,
    with_quota: bool,
) -> Result<(Definition, DefinitionRef), Problem> {
    let mut definition = release::read(context, &row.name, &row.current).await?;
    let Some(deploy) = row.standing_command().filter(|deploy| deploy.number < row.current.number) else {
        return Ok((definition, row.current.definition.clone()));
    };
    let mut deployed = release::read(context, &row.name, deploy).await?;
    row.rotated_since(deploy.number).for_each(|file| deployed.rotate(file));
    // A value that no service uses any more may have been removed or replaced.
    let used = || definition.services.iter().flat_map(|spec| &spec.template.files);
    deployed.files.retain(|own| used().any(|file| file.version == own.file.version));
    deployed.files.retain(|own| definition.files.iter().all(|newer| !newer.file.is_same_file(&own.file)));
    definition.files.append(&mut deployed.files);
    if with_quota {
        definition.quota = definition.quota.or(deployed.quota);
    }
    let place = definition.write(context, &row.name).await?;
    Ok((definition, place))
}

/// Returns the row in which a failed release follows `row`, and says what the merge could not do.
fn failed_repetition(row: StackRow, message: &str, now: Ms) -> StackRow {
    let number = row.current.number;
    let current = StackRelease {
        staged: true,
        restores: Some(number),
        automatic: true,
        services: row.current.services,
        scope: row.current.scope.clone(),
        definition: row.current.definition.clone(),
        ..release::first(now)
    };
    let mut next = StackRow::new(&row.name, current, row.driver.clone());
    next.follow(row);
    next.end(ReleaseState::Failed, one_line(message, TEXT_CHARS_MAX), now);
    next
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_success_that_stays_undone_is_followed_by_a_failure_that_ends_the_merge() {
        let success = StackRelease { state: ReleaseState::Succeeded, ..release::first(1) };
        let row = failed_repetition(StackRow::new("shop", success.clone(), "n1".into()), "the port is taken", 2);
        assert!(row.current.state == ReleaseState::Failed && row.current.staged);
        assert!(row.current.message.ends_with("the port is taken"));
        assert_eq!(row.rollback_target(), Some(&success));
    }
}
