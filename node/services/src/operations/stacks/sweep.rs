//! Deletes the definitions, and the versions of secrets and configs, that nothing refers to.
//!
//! They are written before the row that names them, so a command that is killed leaves them behind.
//! That row may also be in transit, or on another side of a partition. A sweep therefore needs all
//! nodes, and deletes only the rows that the sweep before it has found unused too.

use super::store::PIECES;
use crate::Context;
use base::controller::{Controller, Next, RunsOn, Stage};
use base::tables::shared::{SERVICES, STACKS};
use client::Problem;
use p2p::table::Key;
use scheduler::core::Core;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tracing::{debug, warn};

/// The pause between two sweeps. It far exceeds the time between the writes of one command.
const SWEEP_EVERY: Duration = Duration::from_secs(600);

/// Deletes this node's unused keys for secrets. Each pass ages them by [`SWEEP_EVERY`], so neither
/// a failure nor a change of the stage may start one early.
pub(crate) async fn delete_keys(mut controller: Controller, context: Arc<Context>) {
    controller.first_after(SWEEP_EVERY);
    loop {
        controller.next().await;
        let pass = async {
            if is_whole(&context).await?
                && let Err(error) = context.secrets().sweep_keys(SWEEP_EVERY).await
            {
                warn!("failed to delete the unused keys for secrets: {error}");
            }
            Ok(Next::After(SWEEP_EVERY))
        };
        controller.done(pass.await);
    }
}

/// Deletes the unused rows.
pub(crate) async fn delete_rows(mut controller: Controller, context: Arc<Context>) {
    // The result of the last sweep.
    let mut found: BTreeSet<Key> = BTreeSet::new();
    controller.runs_on(RunsOn::FirstMember).needs(Stage::Current);
    controller.first_after(SWEEP_EVERY);
    loop {
        while controller.next_in_term().await.is_some() {
            let pass = async {
                let earlier = std::mem::take(&mut found);
                if is_whole(&context).await? {
                    if let Err(error) = cluster::worker_addresses::sweep(&context.mesh).await {
                        debug!(%error, "failed to delete the addresses of removed workers");
                    }
                    match sweep(&context, &earlier).await {
                        Ok(unused) => found = unused,
                        // An unreadable row has its own condition.
                        Err(problem) => debug!(%problem, "failed to find the unused versions of secrets"),
                    }
                }
                Ok(Next::After(SWEEP_EVERY))
            };
            controller.done(pass.await);
        }
        found.clear();
    }
}

/// Returns true if no node can have a row that this one lacks.
async fn is_whole(context: &Context) -> Result<bool, Problem> {
    context.query(|core: &Core, _| core.is_current() && core.unreachable_node().is_none()).await
}

/// Returns the unused rows, and deletes those that were among the `earlier` ones too. Fails if a
/// row that may refer to them is unreadable.
pub async fn sweep(context: &Context, earlier: &BTreeSet<Key>) -> Result<BTreeSet<Key>, Problem> {
    let mesh = &context.mesh;
    // The losing row of a conflict can still be taken.
    if !mesh.conflicts().await?.is_empty() {
        return Ok(BTreeSet::new());
    }
    let mut versions = BTreeSet::new();
    for (_, entry) in SERVICES.entries_below(mesh, "").await? {
        let Some(service) = entry.value.map_err(Problem::failed)? else { continue };
        versions.extend(service.specs().flat_map(|spec| &spec.template.files).map(|file| file.version.clone()));
    }
    let mut pieces = Vec::from_iter(PIECES.list(mesh).await?.into_iter().map(|(id, _)| PIECES.key(&id)));
    for (_, entry) in STACKS.entries_below(mesh, "").await? {
        let Some(row) = entry.value.map_err(Problem::failed)? else { continue };
        versions.extend(row.rotations.iter().map(|rotation| rotation.file.version.clone()));
        for place in row.definitions() {
            let prefix = format!("{}/{}/", row.name, place.id);
            pieces.retain(|piece| !piece.id.starts_with(&prefix));
            versions.extend(place.versions.iter().cloned());
        }
    }
    let mut unused = context.secrets().unused_parts(&versions).await?;
    unused.extend(pieces);
    for key in Vec::from_iter(unused.intersection(earlier).cloned()) {
        mesh.delete(key, None).await?;
    }
    Ok(unused)
}
