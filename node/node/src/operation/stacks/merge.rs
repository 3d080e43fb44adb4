//! Resolves the conflicts between concurrent writes to a stack's rows, with [`StackRow::merged`].
//!
//! One node does that: the driver of the stack's release, or else the first live node. No node
//! continues the release meanwhile. Of two concurrent rotations, all services get the value whose
//! record the table has kept.

use super::store::{self, Stored};
use super::{release, rotation};
use crate::operation::context::{Call, Context};
use crate::secrets::Record;
use client::{Problem, ProblemKind};
use p2p::mesh::{Conflict, Resolve};
use p2p::table::{Key, Row, Table, codec};
use scheduler::condition::{TEXT_CHARS_MAX, one_line};
use scheduler::core::Core;
use scheduler::release::{Driver, Majority};
use service::stack::{FileVersion, ReleaseState, StackRelease, StackRow};
use service::{Ms, NodeId, STACK_LABEL, ServiceSpec};
use std::collections::BTreeMap;
use std::sync::Arc;
use tracing::warn;

/// Maximum number of attempts to give services the winner of a conflict, which stays a condition.
const REPETITIONS_MAX: usize = 3;

/// Returns the stack that a row of the table `conflict` is about, if it is about one.
pub(super) fn stack_of(conflict: &Row) -> Option<String> {
    owner(&codec::decode(&conflict.body.0).ok()?.key).map(str::to_owned)
}

fn owner(key: &Key) -> Option<&str> {
    key.id.split('/').next().filter(|_| key.table == Table::STACK)
}

/// Resolves the conflicts of `stack`. Returns false if another node has yet to do that.
pub(super) async fn resolve(context: &Context, call: &Call, stack: &str, driver: &mut Driver) -> Result<bool, Problem> {
    let mut conflicts = context.mesh.conflicts().await?;
    conflicts.retain(|conflict| owner(&conflict.key) == Some(stack));
    for Conflict { id, key, lost, stands: _ } in conflicts {
        if !is_own_turn(context, stack, Stored::read(context, stack).await?.map(|it| it.row)).await? {
            return Ok(false);
        }
        if let Some(lost) = lost.body.parse::<StackRow>().ok().filter(|row| row.is_valid(&key.id)) {
            Box::pin(merge(context, &lost, driver)).await?;
        }
        context.mesh.resolve_conflict(&id, Resolve::KeepCurrent, call.actor.clone()).await?;
    }
    Ok(true)
}

/// Merges `lost` into the row of its stack, with one write. After an error nothing has changed, and
/// the caller tries again, because rows of the other side may be in transit.
pub(in crate::operation) async fn merge(
    context: &Context,
    lost: &StackRow,
    driver: &mut Driver,
) -> Result<(), Problem> {
    let Some(mut stored) = Stored::read(context, &lost.name).await? else { return Ok(()) };
    let (mut row, was_undone) = stored.row.merged(lost);
    let missed = [row.missed_rotations(lost), row.missed_rotations(&stored.row)].concat();
    let mut gives_up =
        |problem: &Problem| problem.kind != ProblemKind::Unavailable && driver.gives_up_repetition(context.clock.now());
    if was_undone && !row.is_running() {
        let undone = format!("another side of a partition has undone release {}", row.current.number);
        let repeated = Box::pin(repetition(context, &row)).await;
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
        let current = context.worker.secrets().get(file.kind, &file.name).await?.map(|record| record.version);
        // The id of a version begins with its time.
        let in_transit = Problem::not_found(format!("{rotated}, whose record has not arrived"));
        let is_older = current.as_ref().is_some_and(|version| *version < file.version);
        if is_older && !has_lost(context, file).await? && !gives_up(&in_transit) {
            return Err(in_transit);
        }
        if current.as_ref() != Some(&file.version) {
            // This rotation has lost, but a service may still have its value.
            if row.is_running() {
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

/// The records of secrets and configs that have lost a conflict, by the id of the conflict. Each
/// has the number of attempts that are left.
#[derive(Default)]
pub(super) struct LostRecords(BTreeMap<String, (Row, usize)>);

impl LostRecords {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Takes a change of the table `conflict`.
    pub(super) fn update(&mut self, conflict: &Row) {
        let is_file = |lost: &Row| !conflict.deleted && matches!(lost.key.table, Table::SECRET | Table::CONFIG);
        match codec::decode(&conflict.body.0).ok().filter(is_file) {
            Some(lost) => drop(self.0.entry(conflict.key.id.clone()).or_insert((lost, REPETITIONS_MAX))),
            None => drop(self.0.remove(&conflict.key.id)),
        }
    }

    /// Runs [`repeat_rotation`] for each record, if it is this node's turn.
    pub(super) async fn repeat_rotations(&mut self, context: &Arc<Context>) {
        let is_own_turn = |core: &Core, now| {
            let has_all_rows = core.is_current() && core.majority(now) == Majority::Present;
            has_all_rows && !core.has_open_conflicts() && core.rank_for("rotation") == Some(0)
        };
        if !context.query(is_own_turn).await.unwrap_or(false) {
            return;
        }
        for (lost, attempts) in self.0.values_mut().filter(|(_, attempts)| *attempts > 0) {
            let repeated = Box::pin(repeat_rotation(context, lost)).await;
            if let Some(warnings) = repeated.unwrap_or_else(|problem| Some(vec![problem.detail])) {
                *attempts -= 1;
                warnings.iter().for_each(|warning| warn!(key = %lost.key, "{warning}"));
            }
        }
    }
}

/// Gives the services that have the value of the record `lost` the one that has won against it.
/// Returns the warnings about their updates, or `None` if there is nothing to do.
pub(in crate::operation) async fn repeat_rotation(
    context: &Arc<Context>,
    lost: &Row,
) -> Result<Option<Vec<String>>, Problem> {
    let secrets = context.worker.secrets();
    let Some(lost) = secrets.version_in(lost).await.ok().flatten() else { return Ok(None) };
    let Some(record) = secrets.get(lost.kind, &lost.name).await? else { return Ok(None) };
    let file = record.state(lost.kind).file;
    let winner = file.clone();
    let query = move |core: &Core, _| {
        let uses =
            |spec: &ServiceSpec, file: &FileVersion| spec.template.files.iter().any(|it| it.version == file.version);
        let services = core.services().map(|(row, _)| row);
        let behind = Vec::from_iter(services.filter(|row| !row.spec.runs_once() && uses(&row.spec, &lost)));
        // A service that had the winning value before was rotated or rolled back on purpose.
        let was_left = behind.iter().flat_map(|row| row.specs()).any(|spec| uses(spec, &winner));
        // A value from a deploy belongs to that release, and must not reach the code of another.
        let owner = core.stacks().find(|row| record.labels.get(STACK_LABEL) == Some(&row.name));
        let is_deployed = owner.is_some_and(|row| row.rotations.iter().all(|rotation| rotation.file != winner));
        let is_releasing =
            |spec: &ServiceSpec| core.stacks().any(|row| spec.stack() == Some(&row.name) && row.is_running());
        let due = behind.iter().map(|row| &row.spec).filter(|spec| !was_left && !is_deployed && !is_releasing(spec));
        Vec::from_iter(due.cloned())
    };
    let due = context.query(query).await?;
    if due.is_empty() {
        return Ok(None);
    }
    rotation::update_only(context, &Call::of_controller("releases"), &file, &Vec::from_iter(&due)).await.map(Some)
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

/// Returns the row in which a failed release follows `row`, and says what the merge could not do.
fn failed_repetition(row: StackRow, message: &str, now: Ms) -> StackRow {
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
