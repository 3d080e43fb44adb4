//! Deletes the definitions, and the versions of secrets and configs, that nothing refers to.
//!
//! They are written before the row that names them, so a command that is killed leaves them behind.
//! That row may also be in transit, or on another side of a partition. A sweep therefore needs all
//! nodes, and deletes only the rows that the sweep before it has found unused too.

use super::store::Stored;
use crate::operation::context::Context;
use client::Problem;
use p2p::table::{Key, Table};
use scheduler::core::Core;
use service::ServiceRow;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tracing::debug;

/// The pause between two sweeps. It far exceeds the time between the writes of one command.
const SWEEP_EVERY: Duration = Duration::from_secs(600);

/// Sweeps on one node of the mesh, for as long as the node runs. Each node sweeps its own keys.
pub(in crate::operation) async fn run(context: Arc<Context>) {
    let mut found = BTreeSet::new();
    loop {
        tokio::time::sleep(SWEEP_EVERY).await;
        let earlier = std::mem::take(&mut found);
        let is_whole = |core: &Core, _| core.is_current() && core.unreachable_node().is_none();
        if context.query(is_whole).await.unwrap_or(false)
            && let Err(error) = context.worker.secrets().sweep_keys(SWEEP_EVERY).await
        {
            tracing::warn!("failed to delete the unused keys for secrets: {error}");
        }
        let is_due =
            |core: &Core, _| core.is_current() && core.unreachable_node().is_none() && core.is_first_for("sweep");
        if context.query(is_due).await.unwrap_or(false) {
            if let Err(error) = crate::worker_addresses::sweep(&context.mesh).await {
                debug!(%error, "failed to delete the addresses of removed workers");
            }
            match sweep(&context, &earlier).await {
                Ok(unused) => found = unused,
                Err(problem) => debug!(%problem, "failed to find the unused versions of secrets"),
            }
        }
    }
}

/// Returns the unused rows, and deletes those that were among the `earlier` ones too. Fails if a
/// row that may refer to them is unreadable.
pub(in crate::operation) async fn sweep(context: &Context, earlier: &BTreeSet<Key>) -> Result<BTreeSet<Key>, Problem> {
    let mesh = &context.mesh;
    // The losing row of a conflict can still be taken.
    if !mesh.conflicts().await?.is_empty() {
        return Ok(BTreeSet::new());
    }
    let mut versions = BTreeSet::new();
    for row in mesh.rows(Table::SERVICE).await? {
        let service: ServiceRow = row.body.parse().map_err(Problem::failed)?;
        versions.extend(service.specs().flat_map(|spec| &spec.template.files).map(|file| file.version.clone()));
    }
    let keys = mesh.rows(Table::STACK).await?.into_iter().map(|row| row.key);
    let (mut pieces, stacks): (Vec<Key>, Vec<Key>) = keys.partition(|key| key.id.contains('/'));
    for key in stacks {
        let Some(Stored { row, .. }) = Stored::read(context, &key.id).await? else { continue };
        versions.extend(row.rotations.iter().map(|rotation| rotation.file.version.clone()));
        for place in row.definitions() {
            let prefix = format!("{}/{}/", row.name, place.id);
            pieces.retain(|piece| !piece.id.starts_with(&prefix));
            versions.extend(place.versions.iter().cloned());
        }
    }
    let mut unused = context.worker.secrets().unused_parts(&versions).await?;
    unused.extend(pieces);
    for key in Vec::from_iter(unused.intersection(earlier).cloned()) {
        mesh.delete(key, None).await?;
    }
    Ok(unused)
}
