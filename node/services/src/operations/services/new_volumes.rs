//! Lets the replicas of a service start without their lost volumes.

use super::view;
use crate::Context;
use base::journal::{self, Subject};
use client::view::ServiceView;
use client::{Problem, request};
use operation::{Call, Operation};
use scheduler::core::{Cluster, Core};
use service::{ServiceChange, VolumeHome};
use std::sync::Arc;
use storage::operations::homes;

/// Abandons a service's volumes whose home is down, is gone or lacks the data, so that the
/// affected replicas can start with new volumes.
impl Operation<Context> for request::ServiceNewVolumes {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<ServiceView, Problem> {
        let mut view = view::find(context, &self.name).await?;
        operation::confine::check_confined(call, &view.service.spec)?;
        let name = view.service.spec.name.clone();
        let wanted = name.clone();
        let query = move |core: &Core, _| -> Vec<(VolumeHome, String)> {
            let rows = core.homes_away(&wanted).chain(core.homes_awaiting_update(&wanted));
            rows.map(|row| (row.clone(), new_volume_warning(core, &wanted, row))).collect()
        };
        context.handle.barrier.pass().await;
        let away = context.query(query).await?;
        let generation = view.service.generation + u64::from(self.await_update);
        let change = ServiceChange { service_id: view.service.id.clone(), generation };
        if away.is_empty() {
            let text = format!(
                "no volume of service {name} is missing or on a node that is down: nothing is given up. If only a node's process is stopped, \
                 its containers keep running: start the process with `shoal mesh up`, or switch the host off. To move a volume from a living node: shoal node drain \
                 --move-volumes NODE"
            );
            return Err(Problem::conflict(text));
        }
        for (row, _) in &away {
            operation::confine::check_data(context, call, &row.volume).await?;
        }
        for (row, warning) in away {
            view.warnings.push(warning.clone());
            if self.dry_run {
                continue;
            }
            let is_new = row.home().is_some();
            view.durability = Some(homes::give_up(&context.storage, call, row, change.clone()).await?);
            if is_new {
                journal::fault("volume", Subject::Volume(&name), &warning);
            }
        }
        Ok(view)
    }
}

fn new_volume_warning(cluster: &Cluster, service: &str, row: &VolumeHome) -> String {
    let volume = &row.volume;
    let mut parts = vec![format!(
        "{service}.{} starts with a new, empty volume {volume}; the one on node {} is not used any more",
        u64::from(row.slot) + 1,
        cluster.name_of(&row.node)
    )];
    let copies = cluster.unused_copies(volume);
    parts.extend(
        copies.iter().map(|copy| format!("the copy on {copy} is not used either, so the replica avoids that node")),
    );
    let standby = cluster.standby_of(row).map(|(holder, _)| cluster.name_of(&holder.node));
    parts.extend(
        standby.map(|node| {
            format!("the new volume replaces the standby on {node}, which `shoal volume failover` would use")
        }),
    );
    parts.join("; ")
}
