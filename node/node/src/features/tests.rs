//! Tests that need several features, on a node that runs no containers and no controllers.

mod callers;
mod nodes;
mod tables;

use std::sync::Arc;
use testnode::Bench;

/// The contexts that a bench lacks and a test needs.
struct Upper {
    discovery: Arc<discovery::Context>,
    data: Arc<data::Context>,
}

/// Starts a bench that also has operations of the higher features.
async fn start() -> (Bench, Upper) {
    let mut bench = Bench::start().await;
    let backups = data::backups::start(&mut bench.node, bench.shared.secrets().clone()).await.unwrap();
    let registrations = discovery::registrations::start(&mut bench.node).await.unwrap();
    let discovery = Arc::new(discovery::Context {
        shared: Arc::clone(&bench.shared),
        traffic: Arc::clone(&bench.traffic),
        registrations,
        state: Default::default(),
    });
    let monitoring = Arc::new(monitoring::Context {
        shared: Arc::clone(&bench.shared),
        traffic: Arc::clone(&bench.traffic),
        backups: Arc::clone(&bench.services.backups),
        alerts: Default::default(),
    });
    let members = Arc::new(members::Context {
        shared: Arc::clone(&bench.shared),
        images: Arc::clone(&bench.images),
        storage: Arc::clone(&bench.storage),
        traffic: Arc::clone(&bench.traffic),
        backups: Arc::new(backups.clone()),
        tls_endpoint: None,
        consul_url: None,
        state: Default::default(),
    });
    let data = Arc::new(data::Context {
        shared: Arc::clone(&bench.shared),
        images: Arc::clone(&bench.images),
        storage: Arc::clone(&bench.storage),
        members: Arc::clone(&members),
        services: Arc::clone(&bench.services),
        backups,
        state: Default::default(),
    });
    monitoring::operations::serve_fleet(&mut bench.operations);
    teams::operations::serve_fleet(&mut bench.operations);
    discovery::operations::serve(&mut bench.operations, &discovery);
    monitoring::operations::serve(&mut bench.operations, &monitoring);
    members::operations::serve(&mut bench.operations, &members);
    data::operations::serve(&mut bench.operations, &data);
    (bench, Upper { discovery, data })
}
