//! Forwards this node's metrics and logs to other systems.
//!
//! A target is an internal secret ([`target`]). For each target, a [`sender`] reads from the store
//! or the log files behind a cursor on the disk. It holds one batch, so an outage costs no memory.

mod loki;
mod remote_write;
mod sender;
pub(crate) mod target;
mod window;

use base::controller::{Controller, Next, Subtasks};
use cluster::Startup;
use fleet::{Fleet, FleetError, Work};
use observe::Host;
use p2p::Mesh;
use p2p::table::Table;
use secrets::{Record, SecretError, Secrets};
use std::collections::BTreeMap;
use tokio::sync::watch;
use tracing::debug;

/// Starts sending to the targets of the mesh.
pub fn start(node: &mut Startup, fleet: &Fleet, secrets: Secrets) {
    if fleet.host().is_ok() {
        node.control("forwarding", |controller| run(controller, node.mesh.clone(), fleet.clone(), secrets));
    }
}

/// Runs one sender for each target.
async fn run(mut controller: Controller, mesh: Mesh, fleet: Fleet, secrets: Secrets) {
    let mut running: BTreeMap<String, (Record, Subtasks<()>)> = BTreeMap::new();
    // Signals the end of a sender, which only a panic causes.
    let ended = watch::Sender::new(());
    controller.on_table(&mesh, Table::SECRET).on(ended.subscribe());
    loop {
        controller.next().await;
        let pass = async {
            let Some(process) = fleet.process() else { return Ok(Next::OnWake) };
            let mut wanted = target::records(&secrets).await?;
            match secrets.check_access().await {
                Err(SecretError::Worker) => wanted.clear(),
                // If the node is stopping, its next process needs the cursors.
                other => other?,
            }
            let outdated = Vec::from_iter(running.extract_if(.., |name, (old, _)| wanted.get(name) != Some(old)));
            for (name, (record, sender)) in outdated {
                sender.stop().await;
                process.forwarded.forget(&name);
                if wanted.get(&name).is_none_or(|new| new.id != record.id) {
                    delete_cursor(&fleet, record).await;
                }
            }
            for (name, record) in wanted {
                running.entry(name).or_insert_with_key(|name| {
                    let mut task = Subtasks::new(ended.clone());
                    task.spawn(sender::run(fleet.clone(), secrets.clone(), name.clone(), record.clone()));
                    (record, task)
                });
            }
            running.values_mut().try_for_each(|(_, sender)| sender.finished().map(drop))?;
            Ok(Next::OnWake)
        };
        controller.done(pass.await);
    }
}

async fn delete_cursor(fleet: &Fleet, record: Record) {
    let delete = move |host: &Host| std::fs::remove_file(sender::path(host, &record)).map_err(FleetError::failed);
    if let Err(error) = fleet.blocking(Work::Read, delete).await {
        debug!("failed to delete a cursor of forwarding: {error}");
    }
}
