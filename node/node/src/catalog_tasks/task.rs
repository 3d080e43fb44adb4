//! The task that keeps the catalog up to date while it is used.

use super::replicas::{self, Replica, Source};
use super::sources::Sources;
use crate::catalog::rows::{EXTERNAL_NODES, REGISTRATIONS};
use crate::operation::Context;
use catalog::{Builder, Node};
use routes::upstream::Endpoint;
use scheduler::core::{Core, Cursor};
use scheduler::presence::Presence;
use service::{NodeId, NodeLiveness};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until};

/// The task rests after one or two such periods without a reader. Most clients that poll ask more
/// often.
const REST_AFTER: Duration = Duration::from_secs(120);
/// The shortest time between two reads of the scheduler's state, which a deploy changes constantly.
const READ_EVERY: Duration = Duration::from_millis(50);
/// The most services in one query of the scheduler, which does nothing else meanwhile.
const SERVICES_AT_ONCE: usize = 64;

pub(super) async fn run(context: Arc<Context>) {
    let mut changes = 0;
    loop {
        context.catalog.requested().await;
        // A restarted node would otherwise report the replicas of its last run.
        let me = NodeId::new(context.id());
        let state = move |core: &Core, _| {
            let name = core.nodes().find(|node| node.id == me).map(|node| node.name().to_owned());
            (!core.is_trusted(&me), name.filter(|_| core.settled()))
        };
        match context.handle.query(state).await {
            None => return,
            Some((true, _)) => context.catalog.refuse_as_worker(),
            Some((false, None)) => sleep(READ_EVERY).await,
            Some((false, Some(name))) => {
                let sources = Sources::new(Builder::new(name, changes));
                let mut task = Task { context: &context, sources, seen: Seen::default(), routed: Arc::default() };
                if task.follow().await.is_none() {
                    return;
                }
                changes = task.sources.builder.changes();
            }
        }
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
    fn advance(&mut self, core: &Core) -> (BTreeSet<String>, Option<Vec<Node>>) {
        let mut services: BTreeSet<String> = match core.changed_services(&mut self.cursor) {
            Some(names) => names.into_iter().map(str::to_owned).collect(),
            None => core.services().map(|(row, _)| &row.spec.name).chain(&self.services).cloned().collect(),
        };
        let members = core.nodes().filter(|node| node.liveness != NodeLiveness::Left && node.facts.v > 0);
        let nodes = members.map(|node| (node.id.clone(), (replicas::node(node), Presence::of(node)))).collect();
        let before = std::mem::replace(&mut self.nodes, nodes);
        if before == self.nodes {
            return (services, None);
        }
        let ids = before.keys().chain(self.nodes.keys());
        let changed: BTreeSet<&NodeId> = ids.filter(|id| before.get(*id) != self.nodes.get(*id)).collect();
        services.extend(core.instances().filter(|row| changed.contains(&row.node)).map(|row| row.service.clone()));
        (services, Some(self.nodes.values().map(|(node, _)| node.clone()).collect()))
    }
}

struct Task<'a> {
    context: &'a Context,
    sources: Sources,
    seen: Seen,
    routed: Arc<BTreeSet<Endpoint>>,
}

impl Task<'_> {
    /// Publishes catalogs until nobody reads them. Returns `None` if the node is shutting down.
    async fn follow(&mut self) -> Option<()> {
        let Context { mesh, handle, edge, catalog, .. } = self.context;
        let mut registrations = REGISTRATIONS.follow(mesh).await.ok()?;
        let mut external = EXTERNAL_NODES.follow(mesh).await.ok()?;
        let mut versions = handle.version.subscribe();
        let mut routes = edge.states();
        let mut read_at = Instant::now();
        let mut rest_at = Instant::now() + REST_AFTER;
        let mut is_stale = true;
        loop {
            let requests = catalog.requests();
            for (id, row) in registrations.take().await.ok()? {
                self.sources.set_registration(&id, row);
                tokio::task::consume_budget().await;
            }
            for (id, row) in external.take().await.ok()? {
                self.sources.set_external(&id, row);
                tokio::task::consume_budget().await;
            }
            if is_stale && Instant::now() >= read_at {
                versions.mark_unchanged();
                routes.mark_unchanged();
                self.read_scheduler().await?;
                read_at = Instant::now() + READ_EVERY;
                is_stale = false;
            }
            self.read_replicas().await?;
            let changed = self.sources.commit();
            catalog.publish(self.sources.builder.catalog(), &changed, requests);
            tokio::select! {
                change = registrations.changed() => change.ok()?,
                change = external.changed() => change.ok()?,
                _ = versions.changed(), if !is_stale => is_stale = true,
                _ = routes.changed(), if !is_stale => is_stale = true,
                () = sleep_until(read_at), if is_stale => {}
                () = catalog.requested() => {}
                () = sleep_until(rest_at) => {
                    if catalog.drop_if_unused() {
                        return Some(());
                    }
                    rest_at = Instant::now() + REST_AFTER;
                }
            }
        }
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
        if let Some(routes) = self.context.edge.state().filter(|state| state.plan.open_endpoints != *self.routed) {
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

fn replicas_of(core: &Core, name: &str, routed: &BTreeSet<Endpoint>) -> Vec<Replica> {
    let Some((row, service)) = core.service(name) else { return Vec::new() };
    let rows: Vec<_> = core.instances_of(&row.id).collect();
    let ids: BTreeSet<&NodeId> = rows.iter().map(|row| &row.node).collect();
    let nodes = core.nodes().filter(|node| ids.contains(&node.id)).map(|node| (node.id.clone(), node)).collect();
    Source { row, revision: &service.revision, routed }.replicas(&rows, &nodes)
}
