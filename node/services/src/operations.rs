//! The operations on services, stacks, jobs, quotas, secrets and configs.

mod autoscale;
pub(crate) mod confine;
mod duplicates;
mod jobs;
mod one_off;
pub mod quotas;
mod rebalance;
mod release_drivers;
pub mod secrets;
pub mod service_keys;
pub mod services;
pub mod stacks;

use cluster::Startup;
use operation::Operations;
use operation::turns::Turns;
use std::sync::{Arc, Mutex};

/// The handles that the operations of this crate use.
#[derive(Debug)]
pub struct Context {
    pub shared: Arc<operation::Context>,
    pub images: Arc<images::Context>,
    pub storage: Arc<storage::Context>,
    pub traffic: Arc<traffic::Context>,
    pub replicas: Arc<replicas::Context>,
    pub backups: Arc<dyn operation::BackupReports>,
    pub state: State,
}

operation::extend_context!(Context);

/// The state that operations keep between calls.
#[derive(Debug, Default)]
pub struct State {
    pub releases: release_drivers::Drivers,
    /// The time at which each one-off task is removed, by the name of its job.
    one_offs: Mutex<scheduler::one_off::Leases>,
    /// Held from the check of a stack's quota until the service has appeared in the scheduler's
    /// state. It is taken after `admission`.
    quota: Turns,
    /// Held while a compose project is translated, because one can expand to 200 MiB. A project
    /// gets one slot.
    translations: Turns<3, 1>,
    /// Held until an upload is deployed, because its stack can be far larger than the request.
    uploads: Turns<8, 2>,
}

/// Adds the operations that need a node.
pub fn serve(operations: &mut Operations, context: &Arc<Context>) {
    operation::add! { operations, context:
        JobList, JobGet, JobRun, JobPause, JobResume, TaskStart, TaskKeep, QuotaList, QuotaSet, QuotaRemove,
        RebalanceGet, RebalanceStart, RebalanceStop, ConfigData, ServiceList, ServiceGet, ImagePin, ServiceHistory,
        ServiceDeployments, Instances, ServiceLogs, Routes, ServicePromote, ServiceRemovalPlan, StackDeploy,
        StackRemove, ServiceCreate, ServiceUpdate, ServiceRollback, ServiceRemove, ConflictResolve, StackList,
        StackGet, ReleaseChanges, StackRollback, SecretUpdate, ConfigUpdate, StackUpload, SecretList, SecretGet, SecretCreate,
        SecretRemove, ConfigList, ConfigGet, ConfigCreate, ConfigRemove, ServiceNewVolumes
    }
}

/// Adds the tasks that run operations without a caller.
pub async fn start(node: &mut Startup, context: &Arc<Context>) -> Result<(), p2p::mesh::Error> {
    stacks::serve(context).await?;
    autoscale::serve(context).await?;
    node.control_with("one-off tasks", context, one_off::remove_abandoned);
    node.control_with("project quotas", context, quotas::follow_projects);
    node.control_with("releases", context, stacks::driver::run);
    node.control_with("rotations", context, stacks::lost_records::run);
    node.control_with("duplicate changes", context, duplicates::resolve);
    node.control_with("unused keys", context, stacks::sweep::delete_keys);
    node.control_with("unused rows", context, stacks::sweep::delete_rows);
    node.control_with("service keys", context, service_keys::delete_unused);
    node.control_with("canaries", context, services::promotion::watch_canaries);
    node.control("autoscale", |controller| autoscale::Autoscale::new(Arc::clone(context)).run(controller));
    Ok(())
}

#[cfg(test)]
mod tests;
