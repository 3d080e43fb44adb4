//! HTTP routes: the proxy that serves them, and their TLS certificates.

pub mod certificates;
pub mod edge;
mod health;

use crate::checks::Checks;
use certificates::Certificates;
use cluster::Startup;
use edge::Edge;
use host::traits::Engine;
use identity::Identity;
use secrets::Secrets;
use std::sync::Arc;

/// A handle to this node's proxy and certificates.
#[derive(Debug)]
pub struct Routes {
    pub edge: Edge,
    pub certificates: Certificates,
}

/// Starts the tasks that check backends, keep the proxy current and order certificates.
pub async fn start(node: &mut Startup, secrets: Secrets, identity: Identity) -> Result<Routes, p2p::mesh::Error> {
    let certificates = Certificates::start(&node.mesh, secrets, node.clock, node.options.acme.clone()).await?;
    let edge = Edge::new(node.engine.proxy_folder());
    edge::peers::serve(&node.mesh, &edge).await?;
    let checks = Checks::default();
    let checked = edge.clone();
    node.control("checks", |controller| {
        checks.clone().run(controller, node.handle.clone(), node.me.clone(), move || checked.wake())
    });
    let context = edge::task::Context {
        checks,
        identity,
        edge: edge.clone(),
        mesh: node.mesh.clone(),
        engine: Arc::<dyn Engine>::clone(&node.engine),
        handle: node.handle.clone(),
        certificates: certificates.clone(),
        clock: node.clock,
    };
    let task = edge::task::Task::new(context).await?;
    node.control("HTTP routes", |controller| task.run(controller));
    node.control("certificates", |controller| {
        certificates::Upkeep::new(certificates.clone(), node.handle.clone()).run(controller)
    });
    health::report(node, &edge, &certificates);
    Ok(Routes { edge, certificates })
}
