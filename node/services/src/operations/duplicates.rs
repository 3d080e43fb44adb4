//! Resolves the conflicts in which two nodes have made the same change to a service.
//!
//! That happens when a node takes a release over, and repeats a step whose write it has not seen.

use crate::Context;
use base::controller::{Controller, Next, RunsOn, Stage};
use base::tables::shared::SERVICES;
use operation::Call;
use p2p::mesh::{Conflict, Resolve};
use p2p::table::{Row, Table};
use std::sync::Arc;

/// Removes the record of each such conflict, once the scheduler has written its winner.
pub(crate) async fn resolve(mut controller: Controller, context: Arc<Context>) {
    controller.runs_on(RunsOn::FirstMember).needs(Stage::Current);
    controller.on_table(&context.mesh, Table::CONFLICT).on_table(&context.mesh, Table::SERVICE);
    loop {
        controller.next().await;
        let pass = async {
            let mut conflicts = context.mesh.conflicts().await?;
            conflicts.retain(is_duplicate);
            for conflict in conflicts {
                let call = Call::of_controller("duplicate changes");
                context.mesh.resolve_conflict(&conflict.id, Resolve::KeepCurrent, call.actor.clone()).await?;
            }
            Ok(Next::OnWake)
        };
        controller.done(pass.await);
    }
}

fn is_duplicate(conflict: &Conflict) -> bool {
    let versions = service_in(&conflict.lost).zip(conflict.stands.as_ref().and_then(service_in));
    versions.is_some_and(|(lost, stands)| scheduler::conflict::is_duplicate(&lost, &stands))
}

fn service_in(row: &Row) -> Option<service::ServiceRow> {
    SERVICES.parse(row).ok().filter(|_| !row.deleted)
}
