//! Forwards this node's metrics and logs to other systems.
//!
//! A target is an internal secret ([`target`]). For each target, a [`sender`] reads from the store
//! or the log files behind a cursor on the disk. It holds one batch, so an outage costs no memory.

mod loki;
mod remote_write;
mod sender;
pub(crate) mod target;
mod window;

use crate::fleet::{Fleet, FleetError, NodeProcess, Work};
use crate::secrets::{Record, SecretError, Secrets};
use crate::startup::Startup;
use futures::StreamExt;
use futures::future::{AbortHandle, abortable};
use futures::stream::FuturesUnordered;
use observe::Host;
use p2p::table::Table;
use std::collections::BTreeMap;
use tracing::debug;

/// Starts sending to the targets of the mesh.
pub(crate) fn start(node: &mut Startup, fleet: &Fleet, secrets: Secrets) {
    let fleet = fleet.clone();
    node.defer("forwarding", async move {
        match fleet.process().filter(|_| fleet.host().is_ok()) {
            Some(process) => follow(&fleet, process, &secrets).await,
            None => std::future::pending().await,
        }
    });
}

/// Runs one sender for each target, until the mesh stops.
async fn follow(fleet: &Fleet, process: &NodeProcess, secrets: &Secrets) {
    let mut senders = FuturesUnordered::new();
    let mut running: BTreeMap<String, (Record, AbortHandle)> = BTreeMap::new();
    // The mesh closes the subscription of a task that falls behind.
    while let Ok(mut changes) = process.mesh.watch(Table::SECRET).await {
        loop {
            while changes.try_recv().is_ok() {}
            let Ok(mut wanted) = target::records(secrets).await else { return };
            match secrets.check_access().await {
                Ok(()) => {}
                Err(SecretError::Worker) => wanted.clear(),
                // The node is stopping, and its next process needs the cursors.
                Err(_) => return,
            }
            for (name, (record, sender)) in running.extract_if(.., |name, (old, _)| wanted.get(name) != Some(old)) {
                sender.abort();
                process.forwarded.forget(&name);
                if wanted.get(&name).is_none_or(|new| new.id != record.id) {
                    delete_cursor(fleet, record).await;
                }
            }
            for (name, record) in wanted {
                running.entry(name).or_insert_with_key(|name| {
                    let (sender, handle) =
                        abortable(sender::run(fleet, process, secrets, name.clone(), record.clone()));
                    senders.push(sender);
                    (record, handle)
                });
            }
            let change = loop {
                tokio::select! {
                    change = changes.recv() => break change,
                    Some(_) = senders.next() => {}
                }
            };
            if change.is_none() {
                break;
            }
        }
    }
}

async fn delete_cursor(fleet: &Fleet, record: Record) {
    let delete = move |host: &Host| std::fs::remove_file(sender::path(host, &record)).map_err(FleetError::failed);
    if let Err(error) = fleet.blocking(Work::Read, delete).await {
        debug!("failed to delete a cursor of forwarding: {error}");
    }
}
