//! The instances of services on this node: their containers, checks and exec streams.

pub mod exec;
mod image_copies;
pub mod leases;
pub mod requests;
pub mod runner;

use cluster::Startup;
use images::mirror::Pushes;
use runner::Runner;
use secrets::Secrets;
use service::NodeFacts;
use std::sync::Arc;

/// Starts watching this node's containers, and serving the requests of other nodes about them.
pub async fn start(
    node: &mut Startup,
    facts: NodeFacts,
    secrets: Secrets,
    templates: crate::templates::Templates,
    pushes: &Arc<Pushes>,
    transfers: images::transfers::Transfers,
) -> Result<Runner, p2p::mesh::Error> {
    let engine = Arc::clone(&node.engine);
    let runner = Runner::new(
        node.me.clone(),
        facts,
        engine,
        node.handle.clone(),
        node.mesh.clone(),
        secrets,
        templates,
        transfers,
    );
    requests::serve(&node.mesh, &node.handle, &runner, pushes).await?;
    exec::serve(&node.mesh, exec::Service::instances(&runner), &mut node.tasks).await?;
    exec::serve(&node.mesh, exec::Service::terminals(&runner), &mut node.tasks).await?;
    node.tasks.spawn("container watcher", runner.clone().watch(node.controllers.activity().clone()));
    image_copies::start(node, &runner);
    Ok(runner)
}
