//! The tasks that fill the catalog: one derives it from the scheduler's state and the rows of
//! registrations, and Registrator registers this host's containers.

mod client_names;
mod registrator;
mod replicas;
mod sources;
mod task;

use crate::Context;
use p2p::supervisor::Supervisor;
use std::sync::Arc;

/// Spawns the catalog's task, and Registrator if the node serves Consul's API.
pub async fn start(
    context: &Arc<Context>,
    tasks: &mut Supervisor,
    serves_consul: bool,
) -> Result<(), p2p::mesh::Error> {
    context.controllers.spawn(tasks, "catalog", |controller| task::run(controller, Arc::clone(context)));
    if serves_consul {
        let registrator = registrator::Registrator::new(Arc::clone(context)).await?;
        context.controllers.spawn(tasks, "Registrator", |controller| registrator.run(controller));
    } else {
        // An earlier process may have had the flag.
        let registrations = context.registrations.clone();
        context.tasks().spawn("Registrator", async move { drop(registrations.set_derived(Vec::new()).await) });
    }
    Ok(())
}
