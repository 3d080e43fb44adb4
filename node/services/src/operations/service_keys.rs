//! The consistent keys that the nodes keep for a `single` service, and their deletion after it.
//!
//! The leader of the group deletes them. A removal alone would not do: it needs no majority, and
//! can lose against a change on the other side of a partition.

use crate::Context;
use base::controller::{Controller, Next};
use base::tables::shared::SERVICES;
use cluster::locks::Consistency;
use locks::{Command, KeyOperation, LockKind, LockName, NODE_KEYS, State, Verb};
use scheduler::core::Core;
use scheduler::lease::Starts;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// The pause between two sweeps. The row of a new service reaches the leader well within it.
const SWEEP_EVERY: Duration = Duration::from_secs(30);

/// The keys of services that do not exist, each with its version.
type Unused = BTreeMap<String, u64>;

/// Returns the key that orders the starts of a service and the promotions of its standby.
pub fn promotions(service: &str) -> String {
    format!("{NODE_KEYS}promotions/{service}")
}

/// Returns the name of the service that a key belongs to.
fn service_of(key: &str) -> Option<&str> {
    let (_, name) = key.rsplit_once('/')?;
    (key == Starts::key(name) || key == promotions(name)).then_some(name)
}

/// Sweeps while this node leads the group.
pub(super) async fn delete_unused(mut controller: Controller, context: Arc<Context>) {
    let mut unused = Unused::new();
    loop {
        controller.next_or(context.locks.until_leader()).await;
        let pass = async {
            let before = std::mem::take(&mut unused);
            if !context.locks.is_leader() {
                return Ok(Next::OnWake);
            }
            // A failure only delays the deletion, and the group reports its own problems.
            unused = sweep(&context, &before).await.unwrap_or_default();
            Ok(Next::After(SWEEP_EVERY))
        };
        controller.done(pass.await);
    }
}

/// Deletes the unused keys that were unused `before` too, and returns the others. It does nothing
/// while a node is unreachable, because that node may still have the service.
pub async fn sweep(context: &Context, before: &Unused) -> Option<Unused> {
    let without_lease = |state: &State| {
        let mut keys = Vec::new();
        for (key, entry) in state.list(NODE_KEYS) {
            let Some(name) = service_of(key) else { continue };
            let lease = LockName { kind: LockKind::Service, name: name.to_owned() };
            if state.lock(&lease).is_none() {
                keys.push((lease.name, key.clone(), entry.modify_index));
            }
        }
        keys
    };
    let keys = context.locks.read(Consistency::Stale, without_lease).await.ok()?;
    let is_partitioned = context.query(|core: &Core, _| core.unreachable_node().is_some()).await.ok()?;
    let table = context.mesh.store_status().await.ok()?;
    if is_partitioned || table.is_incomplete || table.is_behind {
        return None;
    }
    let mut unused = Unused::new();
    for (service, key, version) in keys {
        if SERVICES.exists(&context.mesh, &service).await.ok()? {
            continue;
        }
        if before.get(&key) == Some(&version) {
            context.locks.apply(Command::Key(KeyOperation { key, verb: Verb::DeleteCas(version) })).await.ok()?;
        } else {
            unused.insert(key, version);
        }
    }
    Some(unused)
}
