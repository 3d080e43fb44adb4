//! The instances of services on this node: their containers, checks and exec streams.

pub(crate) mod checks;
pub mod exec;
pub(crate) mod image_copies;
pub(crate) mod leases;
pub mod requests;
pub mod worker;

use crate::images::mirror::Pushes;
use crate::secrets::Secrets;
use crate::startup::Startup;
use service::NodeFacts;
use std::sync::Arc;
use worker::Worker;

/// Starts watching this node's containers, and serving the requests of other nodes about them.
pub(crate) async fn start(
    node: &mut Startup,
    facts: NodeFacts,
    secrets: Secrets,
    templates: crate::templates::Templates,
    pushes: &Arc<Pushes>,
    registry: crate::registry::MeshRegistry,
) -> Result<Worker, p2p::mesh::Error> {
    let engine = Arc::clone(&node.engine);
    let worker = Worker::new(
        node.me.clone(),
        facts,
        engine,
        node.handle.clone(),
        node.mesh.clone(),
        secrets,
        templates,
        registry,
    );
    requests::serve(&node.mesh, &node.handle, &worker, pushes).await?;
    exec::serve(&node.mesh, exec::Service::instances(&worker), &mut node.tasks).await?;
    exec::serve(&node.mesh, exec::Service::terminals(&worker), &mut node.tasks).await?;
    node.tasks.spawn("container watcher", worker.clone().watch());
    image_copies::start(node, &worker);
    Ok(worker)
}
