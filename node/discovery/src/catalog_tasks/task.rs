//! The controller that keeps the catalog up to date while it is used.

use super::replicas::{self, Replica, Source};
use super::sources::Sources;
use crate::Context;
use base::controller::{Controller, Next, Stage};
use base::tables::Follower;
use catalog::registration::{ExternalNode, Registration};
use catalog::{Builder, Node};
use cluster::catalog::rows::{EXTERNAL_NODES, REGISTRATIONS};
use p2p::mesh::Error;
use routes::upstream::Endpoint;
use scheduler::core::{Cluster, Core, Cursor};
use scheduler::presence::Presence;
use service::{NodeId, NodeLiveness};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;
use traffic::routes::edge::State;

/// The task rests after one or two such periods without a reader. Most clients that poll ask more
/// often.
const REST_AFTER: Duration = Duration::from_secs(120);
/// The shortest time between two reads of the scheduler's state, which a deploy changes constantly.
const READ_EVERY: Duration = Duration::from_millis(50);
/// The most services in one query of the scheduler, which does nothing else meanwhile.
const SERVICES_AT_ONCE: usize = 64;

/// Publishes catalogs from a request until nobody reads them.
pub(super) async fn run(mut controller: Controller, context: Arc<Context>) {
    // Absent while the controller rests.
    let mut active: Option<Task> = None;
    // The number of changes before the last rest.
    let mut changes: u64 = 0;
    // A worker refuses requests at once.
    controller.needs(Stage::Starting);
    loop {
        let event = async {
            let requested = context.catalog.requested();
            let Some(task) = &mut active else { return requested.await };
            tokio::select! {
                () = requested => {}
                Ok(()) = task.registrations.changed() => {}
                Ok(()) = task.external.changed() => {}
                _ = task.versions.changed(), if !task.is_stale => task.is_stale = true,
                _ = task.routes.changed(), if !task.is_stale => task.is_stale = true,
            }
        };
        controller.next_or(event).await;
        let pass = async {
            if active.is_none() && context.catalog.is_requested() {
                // A restarted node would otherwise report the replicas of its last run.
                let me = NodeId::new(context.id());
                let state = move |core: &Core, _| {
                    let name = core.nodes().find(|node| node.id == me).map(|node| node.name().to_owned());
                    (!core.is_trusted(&me), name.filter(|_| core.settled()))
                };
                match context.handle.query(state).await.ok_or(Error::Stopped)? {
                    (true, _) => context.catalog.refuse_as_worker(),
                    (false, None) => return Ok(Next::After(READ_EVERY)),
                    (false, Some(name)) => active = Some(Task::new(&context, Builder::new(name, changes)).await?),
                }
            }
            let Some(task) = &mut active else { return Ok(Next::OnWake) };
            if Instant::now() >= task.rest_at {
                if context.catalog.drop_if_unused() {
                    changes = task.sources.builder.changes();
                    active = None;
                    return Ok(Next::OnWake);
                }
                task.rest_at = Instant::now() + REST_AFTER;
            }
            task.publish().await?;
            let due = if task.is_stale { task.read_at } else { task.rest_at };
            Ok(Next::Within(due.duration_since(Instant::now())))
        };
        controller.done(pass.await);
    }
}

/// The scheduler's state at the last read.
#[derive(Debug, Default)]
struct Seen {
    cursor: Cursor,
    nodes: BTreeMap<NodeId, (Node, Presence)>,
    /// The services that have replicas in the catalog.
    services: BTreeSet<String>,
}

impl Seen {
    /// Returns the services that may have changed since the last call, and the nodes if any has.
    fn advance(&mut self, cluster: &Cluster) -> (BTreeSet<String>, Option<Vec<Node>>) {
        let mut services: BTreeSet<String> = match cluster.changed_services(&mut self.cursor) {
            Some(names) => names.into_iter().map(str::to_owned).collect(),
            None => cluster.services().map(|(row, _)| &row.spec.name).chain(&self.services).cloned().collect(),
        };
        let members = cluster.nodes().filter(|node| node.liveness != NodeLiveness::Left && node.facts.v > 0);
        let nodes = members.map(|node| (node.id.clone(), (replicas::node(node), Presence::of(node)))).collect();
        let before = std::mem::replace(&mut self.nodes, nodes);
        if before == self.nodes {
            return (services, None);
        }
        let ids = before.keys().chain(self.nodes.keys());
        let changed: BTreeSet<&NodeId> = ids.filter(|id| before.get(*id) != self.nodes.get(*id)).collect();
        services.extend(cluster.instances().filter(|row| changed.contains(&row.node)).map(|row| row.service.clone()));
        (services, Some(self.nodes.values().map(|(node, _)| node.clone()).collect()))
    }
}

struct Task {
    context: Arc<Context>,
    sources: Sources,
    seen: Seen,
    routed: Arc<BTreeSet<Endpoint>>,
    registrations: Follower<Registration>,
    external: Follower<ExternalNode>,
    versions: watch::Receiver<u64>,
    routes: watch::Receiver<Option<Arc<State>>>,
    /// True if the scheduler's state must be read again, from `read_at` on.
    is_stale: bool,
    read_at: Instant,
    rest_at: Instant,
}

impl Task {
    async fn new(context: &Arc<Context>, builder: Builder) -> Result<Self, Error> {
        Ok(Self {
            context: Arc::clone(context),
            sources: Sources::new(builder),
            seen: Seen::default(),
            routed: Arc::default(),
            registrations: REGISTRATIONS.follow(&context.mesh).await?,
            external: EXTERNAL_NODES.follow(&context.mesh).await?,
            versions: context.handle.version.subscribe(),
            routes: context.traffic.edge.states(),
            is_stale: true,
            read_at: Instant::now(),
            rest_at: Instant::now() + REST_AFTER,
        })
    }

    async fn publish(&mut self) -> Result<(), Error> {
        let requests = self.context.catalog.requests();
        for (id, row) in self.registrations.take().await? {
            self.sources.set_registration(&id, row);
            tokio::task::consume_budget().await;
        }
        for (id, row) in self.external.take().await? {
            self.sources.set_external(&id, row);
            tokio::task::consume_budget().await;
        }
        if self.is_stale && Instant::now() >= self.read_at {
            self.versions.mark_unchanged();
            self.routes.mark_unchanged();
            self.read_scheduler().await.ok_or(Error::Stopped)?;
            self.read_at = Instant::now() + READ_EVERY;
            self.is_stale = false;
        }
        self.read_replicas().await.ok_or(Error::Stopped)?;
        let changed = self.sources.commit();
        self.context.catalog.publish(self.sources.builder.catalog(), &changed, requests);
        Ok(())
    }

    /// Updates the nodes, and finds the services that have changed.
    async fn read_scheduler(&mut self) -> Option<()> {
        let mut seen = std::mem::take(&mut self.seen);
        let ((services, nodes), seen) = self.context.handle.query(move |core, _| (seen.advance(core), seen)).await?;
        self.seen = seen;
        self.sources.stale_services.extend(services);
        if let Some(nodes) = nodes {
            self.sources.set_members(nodes);
            let away = self.seen.nodes.iter().filter(|(_, (_, presence))| *presence == Presence::Away);
            self.sources.set_away(away.map(|(id, _)| id.clone()).collect());
        }
        if let Some(routes) =
            self.context.traffic.edge.state().filter(|state| state.plan.open_endpoints != *self.routed)
        {
            let routed = &routes.plan.open_endpoints;
            self.sources
                .stale_services
                .extend(routed.symmetric_difference(&self.routed).map(|own| own.service.clone()));
            self.routed = Arc::new(routed.clone());
        }
        Some(())
    }

    async fn read_replicas(&mut self) -> Option<()> {
        while !self.sources.stale_services.is_empty() {
            let names = std::iter::from_fn(|| self.sources.stale_services.pop_first());
            let names: Vec<String> = names.take(SERVICES_AT_ONCE).collect();
            let routed = Arc::clone(&self.routed);
            let read = move |core: &Core, _| {
                names.into_iter().map(|name| (replicas_of(core, &name, &routed), name)).collect::<Vec<_>>()
            };
            for (replicas, name) in self.context.handle.query(read).await? {
                self.seen.services.remove(&name);
                self.seen.services.extend((!replicas.is_empty()).then(|| name.clone()));
                self.sources.set_replicas(&name, replicas);
            }
        }
        Some(())
    }
}

fn replicas_of(cluster: &Cluster, name: &str, routed: &BTreeSet<Endpoint>) -> Vec<Replica> {
    let Some((row, service)) = cluster.service(name) else { return Vec::new() };
    let rows: Vec<_> = cluster.instances_of(&row.id).collect();
    let ids: BTreeSet<&NodeId> = rows.iter().map(|row| &row.node).collect();
    let nodes = cluster.nodes().filter(|node| ids.contains(&node.id)).map(|node| (node.id.clone(), node)).collect();
    Source { row, revision: &service.revision, routed }.replicas(&rows, &nodes)
}
