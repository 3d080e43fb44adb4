//! Resolves the conflicts between concurrent writes to a stack's rows, with [`StackRow::merged`].
//!
//! One node does that: the driver of the stack's release, or else the first live node. No node
//! continues the release meanwhile.

use super::store::{self, Stored};
use super::{release, rotation};
use crate::operation::context::{Call, Context};
use client::{Problem, ProblemKind};
use p2p::mesh::{Conflict, Resolve};
use p2p::table::{Key, Row, Table, codec};
use scheduler::condition::{TEXT_CHARS_MAX, one_line};
use scheduler::core::Core;
use scheduler::release::Driver;
use service::stack::{ReleaseState, StackRelease, StackRow};
use service::{Ms, NodeId};
use std::sync::Arc;
use tracing::warn;

/// Returns the stack that a row of the table `conflict` is about, if it is about one.
pub(super) fn stack_of(conflict: &Row) -> Option<String> {
    owner(&codec::decode(&conflict.body.0).ok()?.key).map(str::to_owned)
}

fn owner(key: &Key) -> Option<&str> {
    key.id.split('/').next().filter(|_| key.table == Table::STACK)
}

/// Resolves the conflicts of `stack`. Returns false if another node has yet to do that.
pub(super) async fn resolve(
    context: &Arc<Context>,
    call: &Call,
    stack: &str,
    driver: &mut Driver,
) -> Result<bool, Problem> {
    let mut conflicts = context.mesh.conflicts().await?;
    conflicts.retain(|conflict| owner(&conflict.key) == Some(stack));
    for Conflict { id, key, lost, stands: _ } in conflicts {
        let stored = Stored::read(context, stack).await?;
        if !is_own_turn(context, stack, stored.as_ref().map(|it| it.row.clone())).await? {
            return Ok(false);
        }
        let lost = lost.body.parse::<StackRow>().ok().filter(|row| row.is_valid(&key.id));
        if let Some((stored, lost)) = stored.zip(lost) {
            Box::pin(merge(context, call, stored, &lost, driver)).await?;
        }
        context.mesh.resolve_conflict(&id, Resolve::KeepCurrent, call.actor.clone()).await?;
    }
    Ok(true)
}

async fn merge(
    context: &Arc<Context>,
    call: &Call,
    mut stored: Stored,
    lost: &StackRow,
    driver: &mut Driver,
) -> Result<(), Problem> {
    let (mut row, was_undone) = stored.row.merged(lost);
    let missed = [row.missed_rotations(lost), row.missed_rotations(&stored.row)].concat();
    if was_undone && !row.is_running() {
        let repeated = repetition(context, &row).await;
        row = match repeated {
            Err(problem)
                if problem.kind != ProblemKind::Unavailable && driver.gives_up_repetition(context.clock.now()) =>
            {
                failed_repetition(row, &problem.detail, context.clock.unix_ms())
            }
            other => other?,
        };
        store::fit(&mut row)?;
    }
    if row != stored.row {
        stored.row = row;
        stored.save(context).await?;
    }
    let stack = stored.row.name.as_str();
    for file in &missed {
        if context.worker.secrets().get(file.kind, &file.name).await?.is_none_or(|it| it.version != file.version) {
            continue;
        }
        let turn = (&mut *driver, Stored::read(context, stack).await?);
        if let Err(problem) = rotation::update_stack(context, call, stack, turn, file, false).await {
            warn!(stack, name = file.name, %problem, "failed to repeat a rotation");
        }
    }
    if was_undone {
        // Like a node that takes a release over, this one waits for the other side's rows.
        *driver = Driver::default();
    }
    Ok(())
}

async fn is_own_turn(context: &Context, stack: &str, row: Option<StackRow>) -> Result<bool, Problem> {
    let me = NodeId::new(context.id());
    let stack = stack.to_owned();
    let query = move |core: &Core, _| match row.filter(|row| core.has_live_driver(row)) {
        Some(row) => row.driver == me,
        None => core.rank_for(&stack) == Some(0),
    };
    context.query(query).await
}

/// Returns the row in which a new release applies the current one of `row` again.
async fn repetition(context: &Context, row: &StackRow) -> Result<StackRow, Problem> {
    let definition = release::read(context, &row.name, &row.current).await?;
    let mut next = release::restore(context, &row.name, row.current.number, &definition, |_| None).await?.row;
    next.current.automatic = true;
    next.current.definition = row.current.definition.clone();
    next.current.message = format!("another side of a partition had undone release {}", row.current.number);
    release::follow(context, &mut next, Some(row)).await?;
    Ok(next)
}

/// Returns the row in which a failed release says why the current one of `row` stays undone.
fn failed_repetition(row: StackRow, cause: &str, now: Ms) -> StackRow {
    let number = row.current.number;
    let current = StackRelease {
        staged: true,
        restores: Some(number),
        automatic: true,
        services: row.current.services,
        definition: row.current.definition.clone(),
        ..release::first(now)
    };
    let mut next = StackRow::new(&row.name, current, row.driver.clone());
    next.follow(row);
    let message = format!("another side of a partition has undone release {number}, which cannot be applied again");
    next.end(ReleaseState::Failed, one_line(&format!("{message}: {cause}"), TEXT_CHARS_MAX), now);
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
