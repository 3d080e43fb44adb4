//! The controller with which a worker keeps its copies current, and its own rows at the members.

use super::copies::{Changes, ReadRows};
use base::controller::{Controller, Failure, Next};
use base::peers::CallError;
use base::tables::copies::{RowCopy, fingerprint_of, key_fingerprint, repair};
use cluster::{Startup, worker_calls};
use p2p::Mesh;
use p2p::table::{Key, Table};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::sync::watch;

/// The time for which a starting worker waits for its copies. Without the instances of the other
/// nodes, it would remove their addresses from its routes.
const FIRST_WITHIN: Duration = Duration::from_secs(3);
/// The pause after a request that no member has granted.
const RETRY_AFTER: Duration = Duration::from_millis(250);

/// Starts the controller, and waits a moment for its first success.
pub(super) async fn start(node: &mut Startup) {
    let (current, mut is_current) = watch::channel(false);
    node.controllers
        .spawn(&mut node.tasks, "worker copies", |controller| keep_copies(controller, node.mesh.clone(), current));
    let _ = tokio::time::timeout(FIRST_WITHIN, is_current.wait_for(|is_current| *is_current)).await;
}

/// Sets `current` while no copy is missing. The member then holds its answer back until something
/// changes.
async fn keep_copies(mut controller: Controller, mesh: Mesh, current: watch::Sender<bool>) {
    controller.retry_max(RETRY_AFTER);
    loop {
        controller.next().await;
        let waits = *current.borrow();
        match update(&mesh, waits).await {
            Ok(is_current) => {
                current.send_replace(is_current);
                controller.done(Ok(Next::After(Duration::ZERO)));
            }
            Err(error) => controller.done(after_error(error)),
        }
    }
}

/// Fails the pass, unless this worker is cut off. The members report that as `node-down`, and would
/// learn of a failing controller only after the worker's return.
fn after_error(error: CallError) -> Result<Next, Failure> {
    let is_cut_off = error.is_silence() || matches!(error, CallError::NoMember);
    if is_cut_off { Ok(Next::After(RETRY_AFTER)) } else { Err(error.into()) }
}

/// Applies one answer of a member. Returns false if more copies are missing.
async fn update(mesh: &Mesh, waits: bool) -> Result<bool, CallError> {
    let mut held = BTreeMap::new();
    for table in Table::all().filter(|table| table.is_handed()) {
        let rows = mesh.rows_with(table, "", true).await?;
        let copies = rows.into_iter().filter(|row| !table.is_owned() || row.key.owner() != Some(mesh.id()));
        held.extend(copies.map(|row| (fingerprint_of(&row), row.key)));
    }
    let request = ReadRows { held: held.keys().copied().collect(), waits };
    let Changes { new, is_partial, stale, pending, reported } = worker_calls::ask(mesh, &request).await?;
    let mut copies: Vec<_> = new.into_iter().map(RowCopy::into_parts).map(|(key, body)| (key, Some(body))).collect();
    let replaced: BTreeSet<Key> = copies.iter().map(|(key, _)| key.clone()).collect();
    let gone = stale.iter().filter_map(|print| held.remove(print)).filter(|key| !replaced.contains(key));
    let gone = gone.filter(|key| !pending.contains(&key_fingerprint(key.table, &key.id)));
    copies.extend(gone.map(|key| (key, None)));
    mesh.store_copies(copies).await?;
    repair(mesh, reported).await?;
    Ok(!is_partial)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_partition_is_no_failure_of_the_controller() {
        for error in [CallError::Late, CallError::NoMember] {
            assert_eq!(after_error(error).unwrap(), Next::After(RETRY_AFTER));
        }
        assert!(after_error(CallError::Request("unknown".to_owned())).is_err());
    }
}
