//! The task that keeps the proxy's snapshot current and the proxy running.

use super::cluster::Cluster;
use super::entry_points::{self, Choice, Holders, Users};
use super::handle::{Edge, State};
use super::names::Names;
use super::plan::{self, Plan};
use super::proxy::{self, Launch, Process};
use super::rows::{self, Stored};
use crate::cluster::facts;
use crate::host::listening::{self, Held};
use crate::host::traits::{LocalContainer, Proxy};
use crate::instances::checks::Checks;
use crate::journal::{self, Subject};
use crate::routes::certificates::Certificates;
use crate::{Clock, Handle, blocking};
use container::{HostPort, Protocol};
use p2p::Mesh;
use p2p::table::Table;
use routes::Snapshot;
use routes::control::{Request, Status};
use routes::snapshot::{EntryPoint, Pool};
use service::{NodeId, ProxyFacts};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// A burst of changes within this time causes one round.
const SETTLE: Duration = Duration::from_millis(5);
/// The pause after a round that found no routes. Without it, a busy node that has no routes would
/// copy the scheduler's state and list the containers for every change.
const IDLE_PAUSE: Duration = Duration::from_secs(1);
/// The interval of rounds without a cause. They notice a new binary and nodes that turned silent.
const ROUND_EVERY: Duration = Duration::from_secs(2);
/// The containers are listed this often without an event, because a killed monitor writes none.
const LIST_EVERY: Duration = Duration::from_secs(10);

/// The node components that [`follow`] uses.
pub(crate) struct Context {
    pub(crate) edge: Edge,
    pub(crate) mesh: Mesh,
    pub(crate) engine: Arc<dyn Proxy>,
    pub(crate) handle: Handle,
    pub(crate) certificates: Certificates,
    pub(crate) checks: Checks,
    pub(crate) clock: Clock,
    /// Wakes the task that opens the firewall for the proxies of other nodes.
    pub(crate) traffic: Arc<Notify>,
}

/// Runs until the node stops. The proxy keeps running after that.
pub(crate) async fn follow(context: Context) {
    let Ok(mut changes) = context.mesh.watch(Table::ROUTE).await else { return };
    let mut certificates = context.certificates.changes();
    let mut task = Task::new(context);
    task.watch_containers();
    while task.round().await.is_some() {
        let Context { edge, mesh, .. } = &task.context;
        let is_idle = edge.state().is_some_and(|state| state.plan.routes.is_empty());
        tokio::select! {
            () = edge.woken(is_idle.then_some(IDLE_PAUSE)) => tokio::time::sleep(SETTLE).await,
            () = tokio::time::sleep(ROUND_EVERY) => {}
            Ok(()) = certificates.changed() => {}
            change = changes.recv() => {
                while changes.try_recv().is_ok() {}
                edge.invalidate();
                if change.is_none() {
                    let Ok(again) = mesh.watch(Table::ROUTE).await else { return };
                    changes = again;
                }
            }
            () = task.process.ended() => {
                // Restart from the snapshot on disk at once. The round reports a failure.
                let _ = task.ensure().await;
            }
        }
    }
}

struct Task {
    context: Context,
    me: NodeId,
    process: Process,
    stored: Stored,
    /// The local containers, or `None` until the engine has listed them once.
    containers: Option<Arc<Vec<LocalContainer>>>,
    /// The invalidation count and the time at which `stored` and `containers` were read.
    read: Option<(u64, Instant)>,
    /// The snapshot on disk. At first it is the one that an earlier node process wrote.
    written: Option<Arc<Snapshot>>,
    /// The ports on which the proxy listens.
    open: BTreeSet<u16>,
    /// All ports of entry points and the releasable ones, as starting containers know them.
    offered: (BTreeSet<u16>, BTreeSet<u16>),
    /// The ports on which other programs listen.
    held: Vec<Held>,
    holders: Holders,
    announced: Option<ProxyFacts>,
    /// The problems that the journal has, so that each is recorded once.
    reported: BTreeSet<String>,
}

impl Task {
    fn new(context: Context) -> Self {
        let written = context.edge.folder().and_then(proxy::read_snapshot).map(Arc::new);
        Self {
            me: NodeId::new(context.mesh.id()),
            process: Process::new(context.edge.folder().map(Path::to_owned).unwrap_or_default()),
            stored: Stored::default(),
            containers: None,
            read: None,
            open: written.iter().flat_map(|snapshot| ports(&snapshot.entry_points)).collect(),
            written,
            offered: Default::default(),
            held: Vec::new(),
            holders: Holders::default(),
            announced: None,
            reported: BTreeSet::new(),
            context,
        }
    }

    fn watch_containers(&self) {
        let edge = self.context.edge.clone();
        let mesh = self.context.mesh.clone();
        let changed = move |is_container: bool| {
            if is_container {
                edge.invalidate();
            }
            edge.wake();
            !mesh.has_stopped()
        };
        if let Err(error) = self.context.engine.watch_running(Box::new(changed)) {
            let text = format!("failed to watch the containers, so their routes change late: {error}");
            journal::fault("route", Subject::Node(&self.me), &text);
        }
    }

    /// Derives the routes and applies them. Returns `None` if the node is shutting down.
    async fn round(&mut self) -> Option<()> {
        let invalidations = self.context.edge.invalidations();
        let mut error = self.read_sources(invalidations).await?;
        let me = self.me.clone();
        let containers = self.containers.clone().unwrap_or_default();
        let query = self.context.handle.query(move |core, _| core.settled().then(|| Cluster::of(core, &me)));
        // Until the node has its tables and has heard its peers, the proxy keeps its last backends.
        let Some(cluster) = query.await? else { return Some(()) };
        let names = Names::new(&cluster, &containers);
        let all = self.entry_points();
        let plan = plan::derive(&self.stored.routes, &names, &all);
        let failing = self.context.checks.update(&plan.routes, &plan::checked_containers(&plan, &names));
        let pools = plan::pools(&plan, &names, &failing);
        let mut choice = self.choose(&all, &plan, &plan::published(&cluster, &containers));
        let snapshot = self.snapshot(&plan, pools, std::mem::take(&mut choice.open));
        if self.containers.is_some() {
            error = error.or(self.apply(&snapshot, &mut choice.closed).await.err());
        }
        if error.is_none() {
            self.offer(ports(&all).collect(), choice.releasable);
            self.context.certificates.confirm(&snapshot.challenges);
        }
        let pid = self.process.pid();
        let closed = choice.closed;
        self.publish(State { plan, snapshot, pid, error, closed, invalidations });
        self.announce();
        Some(())
    }

    /// Reads the table and the containers if they may have changed. The inner value is a failure.
    async fn read_sources(&mut self, invalidations: u64) -> Option<Option<String>> {
        if self.read.is_some_and(|(seen, at)| seen == invalidations && at.elapsed() < LIST_EVERY) {
            return Some(None);
        }
        self.stored = rows::read(&self.context.mesh).await.ok()?;
        let engine = Arc::clone(&self.context.engine);
        match blocking(move || engine.running()).await {
            Ok(containers) => self.containers = Some(Arc::new(containers)),
            Err(error) => return Some(Some(format!("failed to list the containers: {error}"))),
        }
        self.read = Some((invalidations, Instant::now()));
        Some(None)
    }

    /// Returns all entry points. Unreadable settings leave them as they are, because the defaults
    /// may open more addresses than the operator wants.
    fn entry_points(&self) -> Vec<EntryPoint> {
        match &self.stored.settings {
            Ok(settings) => settings.entry_points(),
            Err(_) => self.written.as_ref().map(|snapshot| snapshot.entry_points.clone()).unwrap_or_default(),
        }
    }

    fn choose(&mut self, all: &[EntryPoint], plan: &Plan, published: &[(HostPort, String)]) -> Choice {
        let all_ports: BTreeSet<u16> = ports(all).collect();
        let present = published.iter().filter(|(own, _)| all_ports.contains(&own.port)).cloned().collect();
        let reserved = self.holders.update(present, Instant::now());
        let choose = |task: &Self| {
            let requested = task.context.engine.requested_ports(&all_ports);
            let users = Users { published, reserved: &reserved, requested: &requested, open: &task.open };
            entry_points::choose(all, &plan.routes, users)
        };
        // Offer a port before reading the requests for it. A container that asks later then waits.
        let releasable = &choose(self).releasable | &self.offered.1;
        self.offer(all_ports.clone(), releasable);
        let mut choice = choose(self);
        choice.open.retain(|open| !choice.releasable.contains(&open.port) || self.offered.1.contains(&open.port));
        choice
    }

    fn offer(&mut self, all: BTreeSet<u16>, releasable: BTreeSet<u16>) {
        let next = (all, releasable);
        if next != self.offered && self.context.engine.offer_ports(&next.0, &next.1).is_ok() {
            self.offered = next;
        }
    }

    /// Returns the snapshot for `plan`. It is the one on disk if nothing has changed.
    fn snapshot(&self, plan: &Plan, pools: Vec<Pool>, entry_points: Vec<EntryPoint>) -> Arc<Snapshot> {
        let before = self.written.clone().unwrap_or_default();
        let (certificates, challenges) = self.context.certificates.for_routes(&plan.routes);
        let next = Snapshot {
            version: routes::snapshot::VERSION,
            generation: before.generation,
            node: plan.node.clone(),
            entry_points,
            routes: plan.routes.clone(),
            pools,
            certificates,
            challenges,
            settings: self.stored.settings.as_ref().map_or_else(|_| before.settings.clone(), |own| own.general()),
        };
        if next == *before {
            return before;
        }
        Arc::new(Snapshot { generation: self.context.clock.unix_ms().max(before.generation + 1), ..next })
    }

    /// Makes the proxy serve `snapshot`, and adds the ports that it could not open to `closed`.
    async fn apply(&mut self, snapshot: &Arc<Snapshot>, closed: &mut BTreeMap<u16, String>) -> Result<(), String> {
        let Some(folder) = self.context.edge.folder().map(Path::to_owned) else { return Ok(()) };
        if snapshot.routes.is_empty() {
            // In the first round, a proxy may run whose snapshot this build cannot read.
            if self.written.take().is_some() || self.context.edge.state().is_none() {
                self.process.stop().await;
            }
            self.open.clear();
            self.process.reap();
            return Ok(());
        }
        if self.written.as_ref().is_none_or(|written| written.generation != snapshot.generation) {
            proxy::write_snapshot(&folder, snapshot).map_err(|error| error.to_string())?;
            self.written = Some(Arc::clone(snapshot));
        }
        let ensured = self.ensure().await;
        if self.process.pid().is_none() {
            return ensured;
        }
        let status: Status = proxy::ask(&folder, Request::Status).await.map_err(|error| error.to_string())?;
        closed.extend(self.closed_listeners(&status).await);
        status.error.map_or(ensured, |error| Err(format!("shoal-edge keeps its previous routes: {error}")))
    }

    async fn ensure(&mut self) -> Result<(), String> {
        let program = self.context.engine.proxy_program().map_err(|error| error.to_string())?;
        let workers = self.stored.settings.as_ref().ok().and_then(|settings| settings.workers);
        self.process.ensure(&Launch { program, workers }).await.map_err(|error| error.to_string())
    }

    /// Returns the reason for each port that the proxy could not open, with the holder's name.
    async fn closed_listeners(&mut self, status: &Status) -> BTreeMap<u16, String> {
        let failed = status.listeners.iter().filter_map(|listener| Some((listener.port, listener.error.as_ref()?)));
        self.open = status.listeners.iter().filter(|each| each.error.is_none()).map(|each| each.port).collect();
        // A listener on one address, even loopback, keeps the proxy from binding all addresses.
        let any = Some(std::net::Ipv4Addr::UNSPECIFIED.into());
        let to_check: Vec<_> =
            failed.clone().map(|(port, _)| HostPort { port, protocol: Protocol::Tcp, address: any }).collect();
        let known = std::mem::take(&mut self.held);
        if !to_check.is_empty() {
            self.held = crate::spawn_blocking(move || listening::held(&to_check, &known)).await.unwrap_or_default();
        }
        let own = format!("({})", status.pid);
        let reason = |(port, error): (u16, &String)| {
            let mut others = self.held.iter().filter(|held| !held.program.is_empty() && !held.program.ends_with(&own));
            match others.find(|held| held.port.port == port) {
                Some(held) => (port, format!("port {port} is held by {}", held.program)),
                None => (port, format!("port {port} is not open: {error}")),
            }
        };
        failed.map(reason).collect()
    }

    /// Publishes the facts about this host's standalone containers that other nodes need.
    fn announce(&mut self) {
        let Context { mesh, handle, edge, .. } = &self.context;
        let facts = edge.state().map(|state| state.plan.facts.clone());
        if self.containers.is_none() || std::mem::replace(&mut self.announced, facts) == self.announced {
            return;
        }
        let mesh = mesh.clone();
        let edge = edge.clone();
        let me = self.me.clone();
        handle.tasks.spawn("facts", async move {
            // Write the newest facts, because these tasks may run in any order.
            let newest = || edge.state().map(|state| state.plan.facts.clone());
            if let Err(error) = facts::change_facts(&mesh, |own| own.proxy = newest()).await {
                journal::fault("facts", Subject::Node(&me), &format!("this node's facts were not written: {error}"));
            }
        });
    }

    fn publish(&mut self, state: State) {
        let Context { edge, engine, traffic, .. } = &self.context;
        let faults = state
            .plan
            .routes
            .iter()
            .filter_map(|route| Some(format!("route {}: {}", route.name, route.fault.as_ref()?)));
        let settings = self.stored.settings.as_ref().err().map(|cause| format!("failed to read the settings: {cause}"));
        let problems: BTreeSet<String> =
            state.error.iter().chain(state.closed.values()).cloned().chain(faults).chain(settings).collect();
        for problem in problems.difference(&self.reported) {
            journal::fault("route", Subject::Node(&self.me), problem);
        }
        self.reported = problems;
        let is_new = edge.state().is_none_or(|before| before.plan.open_endpoints != state.plan.open_endpoints);
        if is_new {
            engine.set_routed(&state.plan.open_endpoints);
        }
        edge.publish(state);
        if is_new {
            traffic.notify_one();
        }
    }
}

fn ports(entry_points: &[EntryPoint]) -> impl Iterator<Item = u16> + '_ {
    entry_points.iter().map(|entry_point| entry_point.port)
}
