//! The overlay network between the containers of all nodes.

pub(crate) mod paths;
pub(crate) mod traffic;
pub(crate) mod tunnels;

use crate::routes::edge::Edge;
use crate::startup::Startup;
use scheduler::condition::report::Symptom;
use service::NodeFacts;
use std::sync::Arc;
use tokio::sync::watch;

/// Starts maintaining and probing the overlay network. Returns a handle to its current problems.
pub(crate) fn start(node: &mut Startup, facts: NodeFacts, edge: Edge) -> watch::Receiver<Vec<Symptom>> {
    let (targets_tx, targets) = watch::channel(paths::Targets::default());
    let (symptoms_tx, symptoms) = watch::channel(Vec::new());
    let context = paths::Context { handle: node.handle.clone(), clock: node.clock, targets };
    node.defer("path prober", paths::follow(context));
    let context = traffic::Context {
        symptoms: symptoms_tx,
        mesh: node.mesh.clone(),
        options: node.options.clone(),
        engine: Arc::clone(&node.engine),
        handle: node.handle.clone(),
        me: node.me.clone(),
        facts,
        changed: Arc::clone(&node.network_changed),
        clock: node.clock,
        targets: targets_tx,
        edge,
    };
    node.defer("traffic", traffic::follow(context));
    symptoms
}
