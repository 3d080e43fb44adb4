//! Ends the conflict between two concurrent rotations: all services get the value whose record the
//! table has kept.

use super::rotation;
use crate::Context;
use base::controller::{Controller, Next, RunsOn, Stage};
use client::Problem;
use operation::Call;
use p2p::table::{Row, Table};
use scheduler::core::Core;
use scheduler::release::Majority;
use service::stack::FileVersion;
use service::{STACK_LABEL, ServiceSpec};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tracing::warn;

/// Maximum number of attempts to give services the winner of a conflict, which stays a condition.
const REPETITIONS_MAX: usize = 3;
/// The interval at which the services are compared with a secret or config that has a conflict.
const REPEAT_EVERY: Duration = Duration::from_secs(3);

/// Runs [`repeat_rotation`] for each record of a secret or config that has lost a conflict.
pub(crate) async fn run(mut controller: Controller, context: Arc<Context>) {
    // The number of attempts so far, by the id of the conflict.
    let mut attempts: BTreeMap<String, usize> = BTreeMap::new();
    controller.runs_on(RunsOn::FirstMember).needs(Stage::Current);
    // A rotation waits for each stack that a command is changing.
    controller.pass_within(Duration::from_secs(3_600));
    controller.on_table(&context.mesh, Table::CONFLICT);
    loop {
        controller.next().await;
        let pass = async {
            let mut conflicts = context.mesh.conflicts().await?;
            conflicts.retain(|conflict| matches!(conflict.key.table, Table::SECRET | Table::CONFIG));
            attempts.retain(|id, _| conflicts.iter().any(|conflict| conflict.id == *id));
            conflicts.retain(|conflict| attempts.get(&conflict.id) != Some(&REPETITIONS_MAX));
            if conflicts.is_empty() {
                return Ok(Next::OnWake);
            }
            let has_all_rows = |core: &Core, now| core.majority(now) == Majority::Present && !core.has_open_conflicts();
            if context.query(has_all_rows).await? {
                for conflict in conflicts {
                    let repeated = Box::pin(repeat_rotation(&context, &conflict.lost)).await;
                    if let Some(warnings) = repeated.unwrap_or_else(|problem| Some(vec![problem.detail])) {
                        warnings.iter().for_each(|warning| warn!(key = %conflict.key, "{warning}"));
                        *attempts.entry(conflict.id).or_default() += 1;
                    }
                }
            }
            Ok(Next::After(REPEAT_EVERY))
        };
        controller.done(pass.await);
    }
}

/// Gives the services that have the value of the record `lost` the one that has won against it.
/// Returns the warnings about their updates, or `None` if there is nothing to do.
pub async fn repeat_rotation(context: &Arc<Context>, lost: &Row) -> Result<Option<Vec<String>>, Problem> {
    let secrets = context.secrets();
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
