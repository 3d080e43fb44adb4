//! Ends the conflict between two concurrent rotations: all services get the value whose record the
//! table has kept.

use super::rotation;
use crate::operation::context::{Call, Context};
use client::Problem;
use p2p::table::{Row, Table, codec};
use scheduler::core::Core;
use scheduler::release::Majority;
use service::stack::FileVersion;
use service::{STACK_LABEL, ServiceSpec};
use std::collections::BTreeMap;
use std::sync::Arc;
use tracing::warn;

/// Maximum number of attempts to give services the winner of a conflict, which stays a condition.
const REPETITIONS_MAX: usize = 3;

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
            has_all_rows && !core.has_open_conflicts() && core.is_first_for("rotation")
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
