//! The operations that back up and restore volumes and the mesh, and that promote standby copies.

mod backup;
mod backup_jobs;
mod installations;
mod mesh_backups;
mod volume_backups;
mod volume_standby;

use crate::backups::{Backups, quiet, schedule};
use cluster::Startup;
use operation::Operations;
use std::sync::Arc;

/// The handles that the operations of this crate use.
#[derive(Debug)]
pub struct Context {
    pub shared: Arc<operation::Context>,
    pub images: Arc<images::Context>,
    pub storage: Arc<storage::Context>,
    pub members: Arc<members::Context>,
    pub services: Arc<services::Context>,
    pub backups: Backups,
    pub state: State,
}

operation::extend_context!(Context);

/// The state that operations keep between calls.
#[derive(Debug, Default)]
pub struct State {
    backup_jobs: backup_jobs::Jobs,
    /// Held while this node changes or promotes the standby copies that it stores.
    standbys: tokio::sync::Mutex<installations::Installations>,
    /// Held during a restore from repositories, so that a repeated request finds its work.
    mesh_restore: tokio::sync::Mutex<()>,
}

/// Adds the operations that need a node.
pub fn serve(operations: &mut Operations, context: &Arc<Context>) {
    operation::add! { operations, context:
        Backup, BackupWithKeys, Restore, MeshBackup, MeshRestore, VolumeBackup, VolumeSnapshots, VolumeForget,
        VolumeRestore, VolumeVerify, BackupJobGet, BackupJobCancel, RecoveryKeyShow, VolumePromote
    }
}

/// Adds the tasks that run operations without a caller.
pub async fn start(node: &mut Startup, context: &Arc<Context>) -> Result<(), p2p::mesh::Error> {
    volume_standby::serve(context).await?;
    node.defer("backup jobs", volume_backups::jobs::serve(Arc::clone(context)));
    node.control("backup schedule", |controller| schedule::run(controller, backup_schedule(Arc::clone(context))));
    volume_standby::start(node, context);
    Ok(())
}

fn backup_schedule(context: Arc<Context>) -> schedule::Context {
    schedule::Context {
        backups: context.backups.clone(),
        store_state: Box::new(move |repository| {
            let context = Arc::clone(&context);
            Box::pin(async move { context.back_up_state(&repository, &quiet()).await })
        }),
    }
}

#[cfg(test)]
mod tests;
