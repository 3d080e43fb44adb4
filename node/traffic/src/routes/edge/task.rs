//! The controller that keeps the proxy's snapshot current and the proxy running.

use super::absent::Reservations;
use super::cluster::{Changes, Follower};
use super::entry_points::{self, Choice, Holders, Users};
use super::handle::{Edge, State};
use super::names::{Names, standalone};
use super::plan::{self, Plan};
use super::proxy::{self, Launch, Process};
use super::rows::{self, Stored};
use super::served::{Served, Stamps, stamps};
use crate::checks::Checks;
use crate::routes::certificates::Certificates;
use access::directory::Directory;
use base::Clock;
use base::controller::{Controller, Failure, Next, Stage};
use base::journal::{self, Subject};
use base::tables::shared::{MEMBERS, OVERLAYS, change_facts};
use base::tables::{Table, split_owned_id};
use cluster::Handle;
use container::{HostPort, Protocol};
use futures::FutureExt as _;
use host::blocking;
use host::listening::{self, Held};
use host::traits::{LocalContainer, Proxy};
use identity::Identity;
use ipnet::IpNet;
use p2p::Mesh;
use p2p::mesh::Error;
use routes::Snapshot;
use routes::control::{Request, Status};
use routes::snapshot::EntryPoint;
use scheduler::core::Cluster;
use service::{MemberRow, NodeId, ProxyFacts};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// A burst of changes within this time causes one round.
const SETTLE: Duration = Duration::from_millis(5);
/// After a round that derived all routes, the next one waits this long for each route. A deploy of
/// many services is then applied in batches.
const PAUSE_PER_ROUTE: Duration = Duration::from_micros(100);
/// The least time between two rounds while there is no route, and so no request can be misdirected.
const PAUSE_WITHOUT_ROUTES: Duration = Duration::from_millis(100);
/// The interval of rounds without a cause. They notice a new binary, changed projects and nodes
/// that turned silent.
const ROUND_EVERY: Duration = Duration::from_secs(2);
/// That interval while there is no proxy, no route and no project.
const IDLE_ROUND_EVERY: Duration = Duration::from_secs(10);
/// The containers are listed this often without an event, in case one was lost.
const LIST_EVERY: Duration = Duration::from_secs(10);

/// The node components that [`Task`] uses.
pub(crate) struct Context {
    pub(crate) edge: Edge,
    pub(crate) mesh: Mesh,
    pub(crate) engine: Arc<dyn Proxy>,
    pub(crate) handle: Handle,
    pub(crate) certificates: Certificates,
    pub(crate) checks: Checks,
    pub(crate) identity: Identity,
    pub(crate) clock: Clock,
}

/// Returns [`Snapshot::owners`]. It leaves out the replicas of unknown services.
fn owners(cluster: &Cluster, mut containers: Vec<(NodeId, MemberRow)>) -> BTreeMap<IpAddr, Option<String>> {
    let mut owners = BTreeMap::new();
    // The last claim to an address wins: a member's over a worker's, and then the oldest.
    containers.sort_by_cached_key(|(node, row)| (cluster.is_trusted(node), std::cmp::Reverse(row.since_ms)));
    for (_, row) in containers {
        let project = match row.instance.as_deref().map(|id| cluster.service(&cluster.instance(id)?.service)) {
            Some(Some((service, _))) => service.spec.project(),
            Some(None) => continue,
            None => None,
        };
        let further = row.networks.values().flat_map(container::overlay::Membership::addresses);
        owners.extend(row.addresses.iter().copied().chain(further).map(|ip| (ip, project.map(str::to_owned))));
    }
    owners
}

/// The events of the engine that no round has handled yet.
#[derive(Default)]
struct Events {
    /// Any event may be a starting container's request for a port.
    any: AtomicBool,
    of_containers: AtomicBool,
}

/// The state of the controller. The proxy keeps running after the node has stopped.
pub(crate) struct Task {
    context: Context,
    me: NodeId,
    process: Process,
    /// True if the proxy has exited since the last round.
    has_exited: bool,
    route_changes: watch::Receiver<()>,
    certificate_changes: watch::Receiver<()>,
    overlay_changes: watch::Receiver<()>,
    stored: Stored,
    directory: Arc<Directory>,
    /// The subnets that operators have given to the networks of projects.
    project_subnets: Vec<IpNet>,
    /// See [`Snapshot::owners`].
    owners: BTreeMap<IpAddr, Option<String>>,
    /// The time from which `owners` may change again.
    owners_due: Instant,
    /// The changes of containers since `owners` was complete.
    owner_changes: watch::Receiver<()>,
    /// The local containers, or `None` until the engine has listed them once.
    containers: Option<Vec<LocalContainer>>,
    /// The invalidation count at which `stored` was read.
    read: Option<u64>,
    /// The time at which `containers` was read, unless they have changed since.
    listed: Option<Instant>,
    events: Arc<Events>,
    follower: Follower,
    /// True if the plan and the snapshot must be derived again.
    is_outdated: bool,
    /// The ids of the containers that fail an active check.
    failing: BTreeSet<String>,
    /// The time from which a round talks to the proxy even if nothing has changed.
    due: Instant,
    /// The least time until the next round.
    pause: Option<Duration>,
    /// The files on disk. At first they are those that an earlier node process wrote.
    written: Option<Served>,
    stamps: Stamps,
    /// The ports on which the proxy listens.
    open: BTreeSet<u16>,
    /// All ports of entry points and the releasable ones, as starting containers know them.
    offered: (BTreeSet<u16>, BTreeSet<u16>),
    /// The ports on which other programs listen.
    held: Vec<Held>,
    holders: Holders,
    /// The proxy's process id and its local backends, as starting containers know them.
    backends: (u32, BTreeSet<IpAddr>),
    reservations: Reservations,
    announced: Option<ProxyFacts>,
    /// The problems that the journal has, so that each is recorded once.
    reported: BTreeSet<String>,
}

impl Task {
    /// Runs the passes, and never returns.
    pub(crate) async fn run(mut self, mut controller: Controller) {
        // Until the node has its tables and has heard its peers, the proxy keeps its last backends.
        controller.needs(Stage::Settled);
        self.watch_containers();
        controller.on(self.route_changes.clone()).on(self.certificate_changes.clone()).batched(Duration::ZERO);
        loop {
            controller.next_or(self.event()).await;
            controller.done(self.pass().await);
        }
    }

    async fn event(&mut self) {
        let woken = self.context.edge.woken(self.pause).map(Some);
        tokio::select! {
            _ = base::poll::burst(SETTLE, woken) => {}
            () = self.process.ended() => self.has_exited = true,
        }
    }

    async fn pass(&mut self) -> Result<Next, Failure> {
        self.pause = None;
        if std::mem::take(&mut self.has_exited) {
            // Restart from the snapshot on disk at once. The round reports a failure.
            let _ = self.ensure().await;
            self.due = Instant::now();
        }
        self.round().await?;
        if self.context.edge.state().is_some_and(|state| state.plan.routes.is_empty()) {
            self.pause = Some(PAUSE_WITHOUT_ROUTES);
        }
        Ok(Next::Within(self.due.duration_since(Instant::now())))
    }

    pub(crate) async fn new(context: Context) -> Result<Self, Error> {
        let route_changes = context.mesh.signal(Table::ROUTE, Box::new(|_| true)).await?;
        let overlay_changes = OVERLAYS.signal(&context.mesh).await?;
        let mut owner_changes = MEMBERS.signal(&context.mesh).await?;
        owner_changes.mark_changed();
        let written = context.edge.folder().and_then(Served::read);
        Ok(Self {
            me: NodeId::new(context.mesh.id()),
            process: Process::new(context.edge.folder().map(Path::to_owned).unwrap_or_default()),
            has_exited: false,
            route_changes,
            certificate_changes: context.certificates.changes(),
            overlay_changes,
            stored: Stored::default(),
            directory: Arc::default(),
            project_subnets: Vec::new(),
            owners: BTreeMap::new(),
            owners_due: Instant::now(),
            owner_changes,
            containers: None,
            read: None,
            listed: None,
            events: Arc::default(),
            follower: Follower::default(),
            is_outdated: true,
            failing: BTreeSet::new(),
            due: Instant::now(),
            pause: None,
            open: written.iter().flat_map(|served| ports(&served.snapshot.entry_points)).collect(),
            written,
            stamps: context.edge.folder().map(stamps).unwrap_or_default(),
            offered: Default::default(),
            held: Vec::new(),
            holders: Holders::default(),
            backends: Default::default(),
            reservations: Reservations::default(),
            announced: None,
            reported: BTreeSet::new(),
            context,
        })
    }

    fn watch_containers(&self) {
        let edge = self.context.edge.clone();
        let mesh = self.context.mesh.clone();
        let events = Arc::clone(&self.events);
        let changed = move |is_container: bool| {
            events.of_containers.fetch_or(is_container, Ordering::SeqCst);
            events.any.store(true, Ordering::SeqCst);
            edge.wake();
            !mesh.has_stopped()
        };
        self.context.engine.watch_running(Box::new(changed));
    }

    /// Brings the proxy up to date.
    async fn round(&mut self) -> Result<(), Error> {
        let invalidations = self.context.edge.invalidations();
        let is_due = self.events.any.swap(false, Ordering::SeqCst) || Instant::now() >= self.due;
        let mut error = self.read_sources(invalidations).await?;
        let all = self.entry_points();
        let changes = self.follow_cluster(&all).await?;
        if let Some(state) = self.context.edge.state() {
            self.reservations.update(&self.follower, &state.plan, &self.context.engine);
        }
        self.update_owners().await?;
        self.is_outdated |= changes.affects_plan || self.context.checks.failing() != self.failing;
        let before = self.context.edge.state().filter(|_| !self.is_outdated);
        if !is_due && before.as_ref().is_some_and(|state| state.served.endpoints(&changes.backends).next().is_none()) {
            return Ok(());
        }
        self.due = Instant::now() + ROUND_EVERY;
        let plan = before.as_ref().map_or_else(|| self.derive(&all), |state| Arc::clone(&state.plan));
        let mut choice = self.choose(&all, &plan);
        let patched = before.and_then(|state| self.patch(&state.served, &changes.backends, &choice.open));
        let served = patched.unwrap_or_else(|| self.snapshot(&plan, std::mem::take(&mut choice.open)));
        if self.containers.is_some() {
            error = error.or(self.apply(&served, &mut choice.closed).await.err());
        }
        if error.is_none() {
            self.offer(ports(&all).collect(), choice.releasable);
            self.context.certificates.confirm(&served.snapshot.challenges);
        }
        let pid = self.process.pid();
        if let Some(next) = pid.map(|pid| (pid, served.local_backends()))
            && next != self.backends
            && self.context.engine.set_backends(next.0, &next.1).is_ok()
        {
            self.backends = next;
        }
        if pid.is_none() && error.is_none() && plan.routes.is_empty() && self.directory.projects.is_empty() {
            self.due = Instant::now() + IDLE_ROUND_EVERY;
        }
        let closed = choice.closed;
        self.publish(State { plan, served, pid, error, closed, invalidations });
        self.announce();
        Ok(())
    }

    /// Reads the table and the containers if they may have changed. The inner value is a failure.
    async fn read_sources(&mut self, invalidations: u64) -> Result<Option<String>, Error> {
        self.is_outdated |= self.certificate_changes.borrow_and_update().has_changed();
        let has_new_rows = self.route_changes.borrow_and_update().has_changed();
        if self.read.replace(invalidations) != Some(invalidations) || has_new_rows {
            self.stored = rows::read(&self.context.mesh).await?;
            self.is_outdated = true;
            self.listed = None;
        }
        let before = std::mem::replace(&mut self.directory, self.context.identity.directory());
        self.is_outdated |= !Arc::ptr_eq(&before, &self.directory) && before.projects != self.directory.projects;
        let has_new_overlays = self.overlay_changes.borrow_and_update().has_changed();
        if !self.directory.projects.is_empty() && (has_new_overlays || !Arc::ptr_eq(&before, &self.directory)) {
            let all = OVERLAYS.values(&self.context.mesh).await?;
            let overlays = all.into_iter().filter(|overlay| self.directory.owner(&overlay.name).is_some());
            let subnets: Vec<IpNet> = overlays.flat_map(|overlay| overlay.subnets).map(|own| own.subnet).collect();
            self.is_outdated |= subnets != self.project_subnets;
            self.project_subnets = subnets;
        }
        let has_events = self.events.of_containers.swap(false, Ordering::SeqCst);
        self.listed = self.listed.filter(|at| !has_events && at.elapsed() < LIST_EVERY);
        if self.listed.is_some() {
            return Ok(None);
        }
        let engine = Arc::clone(&self.context.engine);
        let containers = match blocking(move || engine.running()).await {
            Ok(containers) => containers,
            Err(error) => return Ok(Some(format!("failed to list the containers: {error}"))),
        };
        self.is_outdated |= self.containers.as_ref().is_none_or(|old| standalone(old).ne(standalone(&containers)));
        self.containers = Some(containers);
        self.listed = Some(Instant::now());
        Ok(None)
    }

    /// Takes over the scheduler's changes.
    async fn follow_cluster(&mut self, all: &[EntryPoint]) -> Result<Changes, Error> {
        let me = self.me.clone();
        let ports = ports(all).collect();
        let confirmed = cluster::worker_addresses::read(&self.context.mesh).await?;
        self.follower.confirmed = confirmed.into_iter().filter_map(|(node, own)| Some((node, own.host?))).collect();
        self.follower.direct.clear();
        if !self.follower.confirmed.is_empty() {
            let remotes = self.context.mesh.remotes().await?;
            let all = remotes.into_iter().map(|(node, address)| (NodeId::new(node), address.to_canonical()));
            self.follower.direct = all.filter(|(node, _)| self.follower.confirmed.contains_key(node)).collect();
        }
        self.follower.direct.extend(self.context.edge.lan_workers());
        let mut follower = std::mem::take(&mut self.follower);
        let query = self.context.handle.query(move |core, _| (follower.update(core, &me, ports), follower));
        let (changes, follower) = query.await.ok_or(Error::Stopped)?;
        self.follower = follower;
        if changes.affects_checks {
            self.context.checks.wake();
        }
        Ok(changes)
    }

    /// Finds the projects of the containers. Changes are batched, because each costs a snapshot.
    async fn update_owners(&mut self) -> Result<(), Error> {
        if self.directory.projects.is_empty() || self.written.is_none() {
            self.owners.clear();
            self.owner_changes.mark_changed();
        } else if Instant::now() >= self.owners_due && self.owner_changes.borrow_and_update().has_changed() {
            self.owners_due = Instant::now() + ROUND_EVERY;
            let published = MEMBERS.list(&self.context.mesh).await?;
            let parsed = published.into_iter().filter_map(|(id, row)| Some((NodeId::new(split_owned_id(&id)?.0), row)));
            let containers: Vec<_> = parsed.collect();
            let addresses: Vec<_> = containers.iter().flat_map(|(_, row)| row.addresses.iter().copied()).collect();
            let next =
                self.context.handle.query(move |core, _| owners(core, containers)).await.ok_or(Error::Stopped)?;
            if !addresses.iter().all(|address| next.contains_key(address)) {
                self.owner_changes.mark_changed();
            }
            self.is_outdated |= next != self.owners;
            self.owners = next;
        }
        Ok(())
    }

    fn names(&self) -> Names<'_> {
        let names = Names::new(&self.follower.cluster, self.containers.as_deref().unwrap_or_default());
        Names { own_ports: self.context.edge.own_ports(), directory: Some(&*self.directory), ..names }
    }

    /// Derives the routes, and gives them to the checks.
    fn derive(&mut self, all: &[EntryPoint]) -> Arc<Plan> {
        let names = self.names();
        let mut stored = self.stored.routes.clone();
        let mut notes = Vec::new();
        for route in &mut stored {
            if let Some(origin) = self.stored.origins.get(&route.name) {
                notes.extend(plan::apply_origin(route, origin, &names, all));
            }
        }
        let mut plan = plan::derive(&stored, &names, all);
        plan.notes.extend(notes);
        plan.has_projects = !self.directory.projects.is_empty();
        let range = self.follower.cluster.members.range;
        let six = service::subnets::subnet6(&self.context.mesh.cluster().to_string(), range);
        plan.ranges = vec![IpNet::V4(range), container::overlay::range_of(six.addr().into())];
        let routes = if self.follower.cluster.members.is_worker { &self.stored.routes } else { &plan.routes };
        self.failing = self.context.checks.update(routes, &plan::checked_containers(&plan, &names));
        self.is_outdated = false;
        self.pause =
            u32::try_from(plan.routes.len()).ok().filter(|count| *count > 0).map(|count| PAUSE_PER_ROUTE * count);
        Arc::new(plan)
    }

    /// Returns all entry points. Unreadable settings leave them as they are, because the defaults
    /// may open more addresses than the operator wants.
    fn entry_points(&self) -> Vec<EntryPoint> {
        match &self.stored.settings {
            Ok(settings) => settings.entry_points(),
            Err(_) => self.written.as_ref().map(|served| served.snapshot.entry_points.clone()).unwrap_or_default(),
        }
    }

    fn choose(&mut self, all: &[EntryPoint], plan: &Plan) -> Choice {
        let all_ports: BTreeSet<u16> = ports(all).collect();
        let containers = self.containers.as_deref().unwrap_or_default();
        let published = &plan::published(&self.follower.cluster, containers, &all_ports);
        let reserved = self.holders.update(published.clone(), Instant::now().into_std());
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

    /// Returns `before` with the current backends of `services`, if a patch can express the change.
    fn patch(&self, before: &Served, services: &BTreeSet<String>, entry_points: &[EntryPoint]) -> Option<Served> {
        let names = self.names();
        let next =
            before.patched(before.endpoints(services).map(|endpoint| plan::pool(endpoint, &names, &self.failing)))?;
        (next.snapshot.entry_points == entry_points).then_some(next)
    }

    /// Returns the whole snapshot for `plan`. It is the one on disk if nothing has changed.
    fn snapshot(&self, plan: &Plan, entry_points: Vec<EntryPoint>) -> Served {
        let written = self.written.clone().unwrap_or_default();
        let before = &written.snapshot;
        let (certificates, challenges) = self.context.certificates.for_routes(&plan.routes);
        let mut routes = plan.routes.clone();
        let mut container_ranges: Vec<IpNet> = Vec::new();
        if plan.has_projects {
            container_ranges.extend(plan.ranges.iter().chain(&self.project_subnets));
            plan::exclude_containers(&mut routes, &container_ranges);
        }
        let next = Snapshot {
            version: routes::snapshot::VERSION,
            generation: before.generation,
            node: plan.node.clone(),
            entry_points,
            routes,
            projects: self.follower.cluster.services.values().filter_map(|service| service.project.clone()).collect(),
            container_ranges,
            owners: self.owners.clone(),
            pools: plan::pools(plan, &self.names(), &self.failing),
            certificates,
            challenges,
            settings: self.stored.settings.as_ref().map_or_else(|_| before.settings.clone(), |own| own.general()),
        };
        if next == **before && !written.has_patch() {
            return written;
        }
        Served::new(Snapshot { generation: self.context.clock.unix_ms().max(before.generation + 1), ..next })
    }

    /// Gives `served` to the proxy, and adds the ports that it could not open to `closed`.
    async fn apply(&mut self, served: &Served, closed: &mut BTreeMap<u16, String>) -> Result<(), String> {
        let Some(folder) = self.context.edge.folder().map(Path::to_owned) else { return Ok(()) };
        if served.snapshot.routes.is_empty() {
            // In the first round, a proxy may run whose snapshot this build cannot read.
            if self.written.take().is_some() || self.context.edge.state().is_none() {
                self.process.stop().await;
            }
            self.open.clear();
            self.process.reap();
            return Ok(());
        }
        self.stamps = served.write(&folder, self.written.as_ref(), self.stamps).map_err(|error| error.to_string())?;
        self.written = Some(served.clone());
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
            self.held = host::spawn_blocking(move || listening::held(&to_check, &known)).await.unwrap_or_default();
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
            let newest = || edge.state().map(|state| state.plan.facts.clone()).unwrap_or_default();
            if let Err(error) = change_facts(&mesh, |own| own.proxy = newest()).await {
                cluster::facts::report_unwritten(&me, &error);
            }
        });
    }

    fn publish(&mut self, state: State) {
        let Context { edge, engine, .. } = &self.context;
        let faults = state.plan.routes.iter().filter_map(|route| {
            let problem = route.fault.clone().or_else(|| state.plan.narrowing(route))?;
            Some(format!("route {}: {problem}", route.name))
        });
        let settings = self.stored.settings.as_ref().err().map(|cause| format!("failed to read the settings: {cause}"));
        let problems: BTreeSet<String> =
            state.error.iter().chain(state.closed.values()).cloned().chain(faults).chain(settings).collect();
        for problem in problems.difference(&self.reported) {
            journal::fault("route", Subject::Node(&self.me), problem);
        }
        self.reported = problems;
        let differs =
            |old: &Arc<Plan>| !Arc::ptr_eq(old, &state.plan) && old.open_endpoints != state.plan.open_endpoints;
        let is_new = edge.state().is_none_or(|before| differs(&before.plan));
        if is_new {
            engine.set_routed(&state.plan.open_endpoints);
        }
        edge.publish(state, is_new);
    }
}

fn ports(entry_points: &[EntryPoint]) -> impl Iterator<Item = u16> + '_ {
    entry_points.iter().map(|entry_point| entry_point.port)
}
