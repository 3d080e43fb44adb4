//! Starts the features of a node, in the order of their dependencies.

use crate::NodeError;
use base::collector::Collector;
use base::journal::Journal;
use base::tables::shared::{ROLLOUTS, SCALES};
use client::view::ApiEndpoint;
use cluster::writer::Writer;
use cluster::{End, Input, Startup};
use fleet::Fleet;
use images::mirror::ledger::LEDGERS;
use monitoring::operations::risks::SERVICE_RISKS;
use operation::{Context, Operations};
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::sync::mpsc;

/// The parts of a running node that the APIs and the shutdown use.
#[derive(Debug, Clone)]
pub struct Features {
    pub shared: Arc<Context>,
    pub operations: Arc<Operations>,
    pub storage: Arc<storage::Context>,
    pub replicas: Arc<replicas::Context>,
    pub monitoring: Arc<monitoring::Context>,
    pub discovery: Arc<discovery::Context>,
    pub teams: Arc<teams::Context>,
    pub(crate) members: Arc<members::Context>,
}

/// Returns the operations that work on a host without a node.
pub fn host_operations(host: observe::Host) -> Operations {
    fleet_operations(Fleet::standalone(host))
}

fn fleet_operations(fleet: Fleet) -> Operations {
    let mut operations = Operations::new(fleet);
    operation::serve_fleet(&mut operations);
    storage::operations::serve_fleet(&mut operations);
    monitoring::operations::serve_fleet(&mut operations);
    teams::operations::serve_fleet(&mut operations);
    operations
}

/// Also returns the scheduler's queue of writes, and the receiver of requests to shut down.
pub(crate) async fn start(
    node: &mut Startup,
    inputs: mpsc::Receiver<Input>,
    observed: Option<observe::Host>,
    tls: Option<(SocketAddr, ApiEndpoint)>,
    journal: Arc<Journal>,
) -> Result<(Features, Writer, mpsc::Receiver<End>), NodeError> {
    let mut facts = cluster::options::facts(&node.options);
    facts.api = tls.as_ref().map(|(address, api)| service::ApiFacts { address: *address, pin: api.pin.clone() });
    let key = traffic::network::prepare(node, &mut facts).await;
    let secrets = secrets::start(node).await?;
    let identity = cluster::accounts::start(node).await?;
    journal.attribute_with(identity.watch());
    let routes = traffic::routes::start(node, secrets.clone(), identity.clone()).await?;
    members::workers::start(node, secrets.clone(), routes.edge.clone()).await?;
    let registry = images::registry::start(node).await?;
    let transfers = images::transfers::Transfers::start(node, registry.clone()).await?;
    let pushes = images::start(node, secrets.clone(), Arc::clone(&registry.loopback));
    let locks = cluster::locks::start(node).await?;
    let templates = replicas::templates::Templates::start(node, locks.clone()).await?;
    let runner =
        replicas::instances::start(node, facts.clone(), secrets.clone(), templates, &pushes, transfers).await?;
    let volumes = storage::volumes::start(node, runner.fetches()).await?;
    let backups = data::backups::start(node, secrets.clone()).await?;
    let (address, tls_endpoint) = tls.unzip();
    let fleet =
        fleet::start(node, observed, Box::new(routes.edge.clone()), address, identity, Arc::clone(&journal)).await?;
    monitoring::recorder::start(node, &fleet, &routes, Arc::new(backups.clone()));
    monitoring::forward::start(node, &fleet, secrets.clone());
    let network = traffic::network::start(node, facts.clone(), key, routes.edge.clone()).await?;
    monitoring::intake::start(node, &fleet, routes.edge.clone());
    let alerts = monitoring::alerts::start(node, &fleet).await?;
    monitoring::notifications::start(node, secrets.clone(), alerts.watch()).await?;
    discovery::consul_dns::start(node, &network);
    let registrations = discovery::registrations::start(node).await?;
    cluster::project_policies::start(node).await?;
    cluster::health::start(node).await?;
    let writer = cluster::start(node);
    services::start(node, inputs, &facts, runner.clone(), routes.edge.clone(), network.clone(), &writer).await?;
    node.spawn_deferred();

    let mut operations = fleet_operations(fleet.clone());
    let (shared, ended) = Context::new(node, fleet, secrets, locks, journal);
    operation::serve(&mut operations, &shared);
    node.control("row collector", |controller| collector(&shared).run(controller));
    node.control_with("forgotten members", &shared, operation::losses::record_forgotten);

    let images = Arc::new(images::Context { shared: Arc::clone(&shared), registry, pushes });
    images::operations::serve(&mut operations, &images);

    let storage = Arc::new(storage::Context {
        shared: Arc::clone(&shared),
        volumes,
        backups: Arc::new(backups.clone()),
        state: Default::default(),
    });
    storage::operations::serve(&mut operations, &storage);

    let traffic = Arc::new(traffic::Context {
        shared: Arc::clone(&shared),
        edge: routes.edge,
        certificates: routes.certificates,
        network,
    });
    traffic::operations::serve(&mut operations, &traffic);
    traffic::operations::start(node, &traffic);

    let replicas = Arc::new(replicas::Context { shared: Arc::clone(&shared), runner });
    replicas::operations::serve(&mut operations, &replicas);
    replicas::operations::start(node, &replicas);

    let monitoring = Arc::new(monitoring::Context {
        shared: Arc::clone(&shared),
        traffic: Arc::clone(&traffic),
        backups: Arc::new(backups.clone()),
        alerts,
    });
    monitoring::operations::serve(&mut operations, &monitoring);

    let discovery = Arc::new(discovery::Context {
        shared: Arc::clone(&shared),
        traffic: Arc::clone(&traffic),
        registrations,
        state: Default::default(),
    });
    discovery::operations::serve(&mut operations, &discovery);
    discovery::catalog_tasks::start(&discovery, &mut node.tasks, node.options.consul_url.is_some()).await?;
    discovery::operations::start(node, &discovery);

    let members = Arc::new(members::Context {
        shared: Arc::clone(&shared),
        images: Arc::clone(&images),
        storage: Arc::clone(&storage),
        traffic: Arc::clone(&traffic),
        backups: Arc::new(backups.clone()),
        tls_endpoint,
        consul_url: node.options.consul_url.clone(),
        state: Default::default(),
    });
    members::operations::serve(&mut operations, &members);

    let services = Arc::new(services::Context {
        shared: Arc::clone(&shared),
        images: Arc::clone(&images),
        storage: Arc::clone(&storage),
        traffic: Arc::clone(&traffic),
        replicas: Arc::clone(&replicas),
        backups: Arc::new(backups.clone()),
        state: Default::default(),
    });
    services::operations::serve(&mut operations, &services);
    services::operations::start(node, &services).await?;

    let teams = Arc::new(teams::Context {
        shared: Arc::clone(&shared),
        images: Arc::clone(&images),
        storage: Arc::clone(&storage),
        traffic: Arc::clone(&traffic),
        monitoring: Arc::clone(&monitoring),
        discovery: Arc::clone(&discovery),
        services: Arc::clone(&services),
        state: Default::default(),
    });
    teams::operations::serve(&mut operations, &teams);
    teams::operations::start(node, &teams);

    let data = Arc::new(data::Context {
        shared: Arc::clone(&shared),
        images: Arc::clone(&images),
        storage: Arc::clone(&storage),
        members: Arc::clone(&members),
        services: Arc::clone(&services),
        backups,
        state: Default::default(),
    });
    data::operations::serve(&mut operations, &data);
    data::operations::start(node, &data).await?;

    node.spawn_deferred();
    let operations = Arc::new(operations);
    Ok((Features { shared, operations, storage, replicas, monitoring, discovery, teams, members }, writer, ended))
}

/// Returns the collector of all records whose rows belong to another row.
pub(crate) fn collector(context: &Context) -> Collector {
    Collector::new(context.mesh.clone(), vec![&ROLLOUTS, &SCALES, &LEDGERS, &SERVICE_RISKS])
}

#[cfg(test)]
mod tests;
