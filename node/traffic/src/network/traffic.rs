//! The controller that maintains this node's container networking.
//!
//! It derives the desired configuration from the scheduler's state and the tables, and calls
//! [`Network::route`](host::traits::Network::route) when the configuration changes. The
//! kernel keeps the configuration after the node process exits, so traffic keeps flowing.

use super::addresses::{self, Keeper};
use super::carriers::{Carriers, Own, Ways};
use super::members::{self, Join, Local, Notice, ReplicatedAt};
use super::paths::{self, Targets};
use super::polling::{HostState, POLL_EVERY, poll_host, tend};
use super::rows::Rows;
use super::subnet::{apply_inventory, claim, image_uses};
use super::tunnels::{self, HostRoutes};
pub use super::wanted::endpoints;
use super::wanted::{Inputs, Memory, vni};
use crate::routes::edge::Edge;
use base::Clock;
use base::controller::{Activity, Controller, Failure, Next, Turn};
use base::journal::{self, Subject};
use base::poll::Attempts;
use base::tables::shared::change_facts;
use client::view::TunnelView;
use cluster::{Handle, Options};
use container::HostPort;
use container::overlay::{DEFAULT_RANGE, Overlay, overlap};
use floating::Fitness;
use futures::future::BoxFuture;
use host::blocking;
use host::error::{HostError, brief};
use host::listening::{self, Held};
use host::traits::Engine;
use ipnet::{IpNet, Ipv4Net};
use network::Advice;
use network::host::Reply;
use p2p::Mesh;
use p2p::mesh::STALL_AFTER;
use scheduler::condition::report::Symptom;
use scheduler::core::Core;
use scheduler::discovery::parts::Parts;
use scheduler::discovery::topology::Member;
use scheduler::discovery::traffic::Traffic;
use scheduler::workload::Inventory;
use service::subnets::range;
use service::{Ms, NodeFacts, NodeId, NodeLiveness, OverlayFacts};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, timeout};

/// Debounce delay, so that a burst of scheduler events causes only one update of the kernel's
/// network configuration.
const SETTLE: Duration = Duration::from_millis(10);
/// A stream of changes causes one update in this time, which serves all that have arrived.
const PACE: Duration = Duration::from_millis(100);
/// The number of updates that may follow each other without that pause. One replica needs fewer.
const BURST: u32 = 8;
/// Interval at which all local containers are read, because a killed command reports no change.
const RELOAD_EVERY: Duration = Duration::from_secs(30);
/// Interval of the reviews while the path to a live peer is broken.
const SEARCH_EVERY: Duration = Duration::from_secs(1);
/// While all paths work, each peer lengthens the pause between two reviews by this much. Their
/// cost for each second then does not depend on the size of the mesh.
const CALM_PER_PEER: Duration = Duration::from_millis(250);
/// Each peer beyond the first few lengthens the least pause between two reviews by this much. The
/// peers that join or fail in that time then cause one change of the tunnels, routes and filters.
const REVIEW_PER_PEER: Duration = Duration::from_millis(8);
const FEW_PEERS: usize = 12;

/// The time in which a conflicting address of another node arrives, and the interval of the checks.
const CONFIRM_AFTER: Duration = Duration::from_millis(300);
const CONFIRM_EVERY: Duration = Duration::from_millis(100);

/// The results that operations read.
#[derive(Debug, Default)]
pub(super) struct State {
    pub(super) tunnels: BTreeMap<NodeId, TunnelView>,
    pub(super) applied: Option<Arc<Traffic>>,
    /// True if the node is known to have no overlay network.
    pub(super) has_no_subnet: bool,
    /// The last time at which an instance stopped getting new connections.
    pub(super) withdrawn: Option<Instant>,
    /// True while the engine's list of networks is being written.
    pub(super) is_storing: bool,
    /// The reason why the engine does not know the current networks.
    pub(super) store_error: Option<String>,
}

/// The state and node components used by [`Upkeep`].
pub(super) struct Context {
    pub(super) mesh: Mesh,
    pub(super) options: Arc<Options>,
    pub(super) engine: Arc<dyn Engine>,
    pub(super) handle: Handle,
    pub(super) me: NodeId,
    pub(super) facts: NodeFacts,
    pub(super) clock: Clock,
    /// Tells the connectivity probing task which peers to ping.
    pub(super) targets: watch::Sender<Targets>,
    pub(super) edge: Edge,
    pub(super) state: watch::Sender<State>,
    /// Each says that the [`Rows`] must be read again.
    pub(super) row_signals: Vec<watch::Receiver<()>>,
    pub(super) keeper: Keeper,
}

impl Context {
    fn range(&self) -> Ipv4Net {
        self.facts.overlay.map_or(DEFAULT_RANGE, |own| range(own.subnet))
    }
}

/// Keeps this node's published description and its overlay network configuration up to date until
/// the node stops. On a host without an overlay network, only the description is maintained.
pub(super) struct Upkeep {
    context: Context,
    carriers: Carriers,
    data_path: DataPath,
    published: watch::Sender<NodeFacts>,
    notices: mpsc::Receiver<Notice>,
    refreshes: mpsc::Receiver<oneshot::Sender<()>>,
    /// The callers that wait for the next pass.
    waiting: Vec<oneshot::Sender<()>>,
    /// The poll of the host, which advances only between passes.
    polling: Option<BoxFuture<'static, HostState>>,
}

impl Upkeep {
    pub(super) fn new(
        context: Context,
        carriers: Carriers,
        notices: mpsc::Receiver<Notice>,
        refreshes: mpsc::Receiver<oneshot::Sender<()>>,
    ) -> Self {
        let data_path = DataPath { review_at: Some(Instant::now()), ..DataPath::default() };
        let published = watch::Sender::new(context.facts.clone());
        Self { context, carriers, data_path, published, notices, refreshes, waiting: Vec::new(), polling: None }
    }

    /// Runs the passes, and never returns.
    pub(super) async fn run(mut self, mut controller: Controller) {
        let Context { facts, handle, edge, keeper, row_signals, .. } = &self.context;
        controller.batched(SETTLE).paced(PACE, BURST);
        if facts.overlay.is_some() {
            controller.on(handle.version.subscribe()).on(edge.endpoint_changes()).on(keeper.changed.subscribe());
            for signal in row_signals {
                controller.on(signal.clone());
            }
        }
        let activity = controller.activity().clone();
        loop {
            let turn = controller.next_or(self.event(&activity)).await;
            controller.done(self.pass(&turn, &activity).await);
        }
    }

    async fn event(&mut self, activity: &Activity) {
        let Context { engine, mesh, options, .. } = &self.context;
        let range = self.context.range();
        let polling = self.polling.get_or_insert_with(|| {
            Box::pin(poll_host(activity.clone(), Arc::clone(engine), mesh.clone(), Arc::clone(options), range))
        });
        tokio::select! {
            Some(notice) = self.notices.recv() => self.data_path.notice(notice),
            Some(done) = self.refreshes.recv() => self.waiting.push(done),
            state = polling => {
                self.polling = None;
                self.data_path.polled = Some(state);
            }
        }
    }

    async fn pass(&mut self, turn: &Turn, activity: &Activity) -> Result<Next, Failure> {
        let Self { context, carriers, data_path, published, notices, refreshes, waiting, polling: _ } = self;
        data_path.take_poll(context, carriers).await;
        std::iter::from_fn(|| notices.try_recv().ok()).for_each(|notice| data_path.notice(notice));
        waiting.extend(std::iter::from_fn(|| refreshes.try_recv().ok()));
        data_path.read_rows(context).await;
        let own = context.facts.overlay;
        if let Some(own) = own {
            data_path.update(context, carriers, own).await.ok_or(p2p::mesh::Error::Stopped)?;
        } else {
            data_path.routed_on = None;
            context.targets.send_if_modified(|targets| std::mem::take(targets) != Targets::default());
        }
        publish_facts(context, published);
        let symptoms = data_path.symptoms(context, carriers);
        // The polls find the end of a symptom, and repeat a failed repair.
        if !symptoms.is_empty() {
            activity.note();
        }
        turn.report(symptoms);
        let tunnels = carriers.ways.peers.iter().map(|(node, way)| (node.clone(), way.view.clone())).collect();
        context.state.send_replace(State {
            tunnels,
            applied: data_path.applied.clone(),
            has_no_subnet: own.is_none(),
            withdrawn: data_path.withdrawn,
            is_storing: data_path.storing.is_some(),
            store_error: data_path.store_error.clone(),
        });
        for done in waiting.drain(..) {
            let _ = done.send(());
        }
        let search = carriers.is_searching().then_some(SEARCH_EVERY);
        let now = Instant::now();
        data_path.review_at = data_path.review_at.filter(|at| *at <= now).or_else(|| Some(now + search?));
        let confirm = (!data_path.joins.is_empty()).then_some(CONFIRM_EVERY);
        let postponed = data_path.postponed_until.take().map(|at| at - now);
        Ok(confirm.or(postponed).or(search).map_or(Next::OnWake, Next::Within))
    }
}

/// The network configuration that this process has applied, and the state needed to update it.
#[derive(Default)]
struct DataPath {
    applied: Option<Arc<Traffic>>,
    /// The reason why the desired configuration is not applied.
    apply_error: Option<String>,
    /// The reason why the DNS resolver does not run, or packet filters are missing.
    resolver_error: Option<String>,
    /// The reason why the engine does not know the current networks.
    store_error: Option<String>,
    /// The reason why a part of the host's inventory is unknown or out of date.
    inventory_error: Option<String>,
    /// The symptoms that the last update has found in the mesh's state.
    findings: Vec<Symptom>,
    /// Published service ports that are not forwarded, because a process on this host already
    /// listens on them.
    held: Vec<Held>,
    rows: Arc<Rows>,
    /// The last time at which `rows` were up to date.
    rows_at: Option<Instant>,
    /// The networks that the engine knows.
    stored: Option<Vec<Overlay>>,
    /// The unfinished write of those networks. Traffic must follow the mesh while a disk hangs.
    storing: Option<host::Blocking<Result<Vec<Overlay>, HostError>>>,
    memory: Memory,
    /// The time at which all local containers were read, or `None` if that is due.
    reloaded: Option<Instant>,
    /// The ids of the local containers that must be read again.
    stale: BTreeSet<String>,
    withdrawn: Option<Instant>,
    joins: Vec<Join>,
    host_routes: Vec<(IpNet, String)>,
    /// The repairs of the host's network that fail or recur.
    conflicts: Vec<Advice>,
    is_forwarding_off: bool,
    /// The result of a poll that no pass has taken yet.
    polled: Option<HostState>,
    /// The time from which an update reviews the path to each peer.
    review_at: Option<Instant>,
    /// The time of the last review.
    reviewed: Option<Instant>,
    /// Set if the last update has not looked at the peers, because a review was too recent.
    postponed_until: Option<Instant>,
    /// This host's address at the last poll.
    underlay: Option<Ipv4Addr>,
    /// The inputs of the last routing, unless it has left work or another input has changed.
    routed_on: Option<Basis>,
}

/// The inputs of the traffic rules, except for the local containers.
#[derive(PartialEq)]
struct Basis {
    /// The scheduler's [`scheduler::core::Cluster::version`].
    version: u64,
    ways: Arc<Ways>,
    routed: BTreeSet<routes::upstream::Endpoint>,
    /// The ports on which this host's proxy listens at all addresses.
    proxy_ports: BTreeSet<u16>,
    /// The subnets of this host, which the scheduler does not keep for a worker.
    lans: BTreeSet<IpNet>,
}

/// The traffic rules, and the values that are computed with them.
struct Plan {
    traffic: Traffic,
    targets: Targets,
    local: Vec<Arc<Member>>,
}

impl DataPath {
    fn notice(&mut self, notice: Notice) {
        match notice {
            Notice::Changed(container) => {
                self.stale.insert(container);
            }
            Notice::Join(join) => {
                self.stale.insert(join.container.clone());
                self.joins.push(join);
            }
        }
    }

    async fn take_poll(&mut self, context: &mut Context, carriers: &mut Carriers) {
        let Some(state) = self.polled.take() else { return };
        let HostState { unanswered, inventory, underlay, is_forwarding_off, conflicts } = state;
        let calm_for = CALM_PER_PEER * u32::try_from(carriers.seen.len()).unwrap_or(0);
        let is_recent = self.reviewed.is_some_and(|at| at.elapsed() + POLL_EVERY < calm_for);
        let is_unchanged = self.host_routes == inventory.routes && self.underlay == underlay;
        if !is_unchanged {
            carriers.host_routes = HostRoutes::default();
        }
        if !(is_recent && is_unchanged && carriers.is_calm(inventory.has_tunnel)) {
            self.review_at = Some(Instant::now());
        }
        self.underlay = underlay;
        self.conflicts = conflicts;
        self.is_forwarding_off = is_forwarding_off;
        record_error(context, unanswered, &mut self.resolver_error);
        let unlisted = Some(inventory.errors.join("; ")).filter(|text| !text.is_empty());
        record_error(context, unlisted, &mut self.inventory_error);
        self.host_routes.clone_from(&inventory.routes);
        if refresh(context, inventory, underlay).await {
            // This node switched to a new container subnet, which removed the old network with its
            // routes and published ports. Forget what was applied, so that the next update applies
            // everything again.
            (self.applied, self.stored, self.routed_on) = (None, None, None);
        }
    }

    fn symptoms(&self, context: &Context, carriers: &Carriers) -> Vec<Symptom> {
        let parts = || self.applied.iter().flat_map(|applied| applied.parts.iter()).map(|(_, part)| part);
        let has_replicas = parts().any(|part| !part.standing.is_empty());
        let forwarding = (has_replicas && self.is_forwarding_off).then_some("the kernel does not forward packets");
        let errors = [&self.apply_error, &self.resolver_error, &self.store_error, &carriers.error];
        let errors = errors.into_iter().filter_map(Option::as_deref).chain(forwarding);
        let ports = self.held.iter().map(|held| Symptom::PortHeld {
            text: brief(&held.to_string()),
            services: parts()
                .flat_map(|part| &part.ports)
                .filter(|own| own.port == held.port)
                .map(|own| own.service.clone())
                .collect(),
        });
        let errors = errors.map(|error| Symptom::Network { error: brief(error) });
        let conflict = |own: &Advice| Symptom::HostNetwork { cause: brief(&own.cause), remedy: brief(&own.remedy) };
        let errors = errors.chain(self.conflicts.iter().map(conflict));
        let unlisted = self.inventory_error.iter().map(|error| Symptom::Inventory { error: brief(error) });
        errors.chain(unlisted).chain(ports).chain(self.overlaps(context)).chain(self.findings.iter().cloned()).collect()
    }

    /// Returns a symptom for each subnet of the mesh that overlaps a route of this host.
    fn overlaps(&self, context: &Context) -> impl Iterator<Item = Symptom> {
        let own =
            self.rows.overlays.iter().flat_map(|overlay| {
                overlay.subnets.iter().map(|own| (own.subnet, format!("network {}", overlay.name)))
            });
        let range = context.facts.overlay.map(|_| (context.range().into(), "the mesh's range".to_owned()));
        let routes = range.into_iter().chain(own).filter_map(|(subnet, what)| {
            let overlapping = self.host_routes.iter().filter(|(route, _)| overlap(route, &subnet));
            let (route, interface) = overlapping.max_by_key(|(route, _)| route.prefix_len())?;
            let text = brief(&format!("the route to {route} on {interface} overlaps {what}, {subnet}"));
            Some(Symptom::Overlap { text, is_wider: route.prefix_len() < subnet.prefix_len() })
        });
        routes.chain(self.rows.clashes.iter().map(|text| Symptom::Overlap { text: brief(text), is_wider: false }))
    }

    /// Reads the tables if they have changed, and passes the networks to the engine.
    async fn read_rows(&mut self, context: &mut Context) {
        let mut is_stale = self.rows_at.replace(Instant::now()).is_none();
        for signal in &mut context.row_signals {
            is_stale |= signal.borrow_and_update().has_changed();
        }
        if is_stale && let Ok(rows) = Rows::read(&context.mesh).await {
            self.rows = Arc::new(rows);
            self.routed_on = None;
        }
        while self.stored.as_ref() != Some(&self.rows.overlays) {
            self.stored = None;
            let limit = if self.storing.is_some() { Duration::ZERO } else { STALL_AFTER };
            let engine = Arc::clone(&context.engine);
            let rows = Arc::clone(&self.rows);
            let write = move || engine.set_overlays(Some(&rows.overlays)).map(|()| rows.overlays.clone());
            let running = self.storing.get_or_insert_with(|| host::spawn_blocking(write));
            let Ok(ended) = timeout(limit, running).await else {
                let error = "the disk has not finished writing the list of networks".to_owned();
                return record_error(context, Some(error), &mut self.store_error);
            };
            self.storing = None;
            let written = ended.unwrap_or_else(|error| Err(error.into()));
            record_error(context, written.as_ref().err().map(ToString::to_string), &mut self.store_error);
            let Ok(overlays) = written else { return };
            self.stored = Some(overlays);
        }
    }

    fn inputs(&self, context: &Context, carriers: &Carriers) -> Inputs {
        Inputs {
            me: context.me.clone(),
            cluster: context.mesh.cluster().to_string(),
            range: context.range(),
            rows: Arc::clone(&self.rows),
            ways: Arc::clone(&carriers.ways),
        }
    }

    /// Runs `work` on the scheduler's task. Returns `None` if the node is shutting down.
    async fn query<T: Send + 'static>(
        &mut self,
        context: &Context,
        carriers: &Carriers,
        work: impl FnOnce(&Core, &Inputs, &mut Memory) -> T + Send + 'static,
    ) -> Option<T> {
        let inputs = self.inputs(context, carriers);
        let mut memory = std::mem::take(&mut self.memory);
        let (result, memory) = context.handle.query(move |core, _| (work(core, &inputs, &mut memory), memory)).await?;
        self.memory = memory;
        Some(result)
    }

    /// Reads the local containers that may have changed, and returns their former entries.
    async fn reload(&mut self, context: &Context, published: &[&Member]) -> Result<Local, HostError> {
        let recent = self.reloaded.take().filter(|at| at.elapsed() < RELOAD_EVERY);
        let stale = std::mem::take(&mut self.stale);
        let before = match recent.map(|_| stale) {
            Some(only) if only.is_empty() => Local::default(),
            only => {
                self.routed_on = None;
                self.memory.local.reload(&context.engine, only, published, context.clock.unix_ms()).await?
            }
        };
        self.reloaded = Some(recent.unwrap_or_else(Instant::now));
        Ok(before)
    }

    /// Computes the desired network configuration and applies it if it has changed. Returns `None`
    /// if the node is shutting down.
    async fn update(&mut self, context: &mut Context, carriers: &mut Carriers, own: OverlayFacts) -> Option<()> {
        self.joins.retain(|join| !join.reply.is_closed());
        // After a restart, apply nothing until the scheduler has synchronized with its peers, so
        // that the routes already in the kernel keep working.
        let Some(routes) = context.edge.state() else { return Some(()) };
        if !self.review_paths(context, carriers, own).await? {
            return Some(());
        }
        let rows = Arc::clone(&self.rows);
        let published: Vec<&Member> =
            rows.members.iter().map(|own| &**own).filter(|own| own.node == context.me).collect();
        let before = match self.reload(context, &published).await {
            Ok(before) => before,
            Err(error) => {
                // Without the list, the firewall would put all containers on one network.
                record_error(
                    context,
                    Some(format!("the data path could not be changed: {error}")),
                    &mut self.apply_error,
                );
                return Some(());
            }
        };
        let version = *context.handle.version.borrow();
        let open = routes.served.snapshot.entry_points.iter().filter(|own| own.address.is_none()).map(|own| own.port);
        let proxy_ports = open.filter(|port| routes.pid.is_some() && !routes.closed.contains_key(port)).collect();
        let basis = Basis {
            version,
            ways: Arc::clone(&carriers.ways),
            routed: routes.plan.open_endpoints.clone(),
            proxy_ports,
            lans: context.facts.lans.clone(),
        };
        let now = context.clock.now();
        let review = move |core: &Core, inputs: &Inputs, _: &mut Memory| review_mesh(core, inputs, own, now);
        let (addresses, findings) = self.query(context, carriers, review).await?;
        self.findings = findings;
        self.findings.extend(super::subnet::lack_of_ipv4(&context.mesh, &context.facts).await);
        if self.routed_on.as_ref() != Some(&basis) {
            let is_done = self.route(context, carriers, own, &basis, &published, before).await?;
            self.routed_on = is_done.then_some(basis);
        }
        context.facts.tunnel = Some(carriers.facts(context.options.is_lan_trusted));
        self.keep_addresses(context, addresses, self.apply_error.is_some() || carriers.error.is_some());
        Some(())
    }

    /// Admits the waiting containers, and applies the traffic rules. `before` has the old entries
    /// of local containers. Returns false if this must be repeated even though no input changes.
    async fn route(
        &mut self,
        context: &Context,
        carriers: &Carriers,
        own: OverlayFacts,
        basis: &Basis,
        published: &[&Member],
        mut before: Local,
    ) -> Option<bool> {
        let has_joins = !self.joins.is_empty();
        let mut replies = Vec::new();
        for mut join in std::mem::take(&mut self.joins) {
            join.former.get_or_insert_with(|| before.take(&join.container));
            let reply = match &join.offer {
                Some((offered, _)) => Reply::Granted(offered.clone()),
                None => self.admit(context, carriers, &mut join).await?,
            };
            if matches!(reply, Reply::Refused(_)) {
                // The engine takes the request back, which must not take effect meanwhile.
                self.memory.local.restore(&join.container, join.former.take().unwrap_or_default());
            }
            replies.push((join, reply));
        }
        let routed = basis.routed.clone();
        let plan = move |core: &Core, inputs: &Inputs, memory: &mut Memory| plan(core, inputs, memory, own, &routed);
        let Plan { mut traffic, targets, mut local } = self.query(context, carriers, plan).await?;
        let displaced: Vec<_> = traffic.parts.iter().flat_map(|(_, part)| part.displaced.clone()).collect();
        let has_displaced = !displaced.is_empty();
        self.check_ports(context, &traffic.parts).await;
        traffic.frame.held = self.held.iter().map(|held| held.port).collect();
        if traffic.frame.isolation.is_needed {
            traffic.frame.isolation.egress.proxy_ports.clone_from(&basis.proxy_ports);
            traffic.frame.isolation.egress.lans.extend(&basis.lans);
            traffic.parts.add_hosts(&traffic.frame.isolation.egress);
        }
        // A failed attempt may have left a part of its state behind.
        if self.apply_error.is_some() || self.applied.as_deref() != Some(&traffic) {
            self.apply(context, traffic).await;
        }
        if let Some(error) = &self.apply_error {
            replies.iter_mut().for_each(|(_, reply)| *reply = Reply::Refused(error.clone()));
        }
        let replicated_at = ReplicatedAt::default();
        let replies = self.confirm(replies, displaced, &replicated_at);
        // The older offer wins. One that is published late must not beat a confirmed one.
        let is_new = |join: &&Join| join.offer.as_ref().is_some_and(|(_, at)| Arc::ptr_eq(at, &replicated_at));
        let has_offers = self.joins.iter().any(|join| is_new(&join));
        for join in self.joins.iter().filter(is_new) {
            self.memory.local.date(&join.container, context.clock.unix_ms(), &mut local);
        }
        let replicated_at = has_offers.then_some(replicated_at);
        let has_written =
            members::publish(&context.mesh, &context.handle, published, &local, replies, replicated_at).await;
        context.targets.send_if_modified(|known| std::mem::replace(known, targets) != *known);
        Some(!has_joins && !has_displaced && !has_written && self.held.is_empty() && self.apply_error.is_none())
    }

    /// Reviews the ways to the peers if that is due. Returns false until the scheduler has settled.
    async fn review_paths(&mut self, context: &Context, carriers: &mut Carriers, own: OverlayFacts) -> Option<bool> {
        let may_be_plain =
            context.options.is_lan_trusted && !self.rows.overlays.iter().any(Overlay::demands_encryption);
        let pause = review_pause(carriers.seen.values().map(|peer| peer.is_plain), may_be_plain);
        self.postponed_until = self.reviewed.map(|at| at + pause).filter(|at| *at > Instant::now());
        if self.postponed_until.is_some() {
            return Some(true);
        }
        let me = context.me.clone();
        let query = move |core: &Core, _| core.settled().then(|| tunnels::seen(core, &me, own, may_be_plain));
        let Some(mut seen) = context.handle.query(query).await? else { return Some(false) };
        // A clone has the tunnel key of its original, so its packets would divert the answers.
        if context.mesh.is_expelled().await.unwrap_or(false) {
            seen.clear();
        }
        let vni = vni(&context.mesh.cluster().to_string());
        let has_changed = std::mem::replace(&mut carriers.seen, seen) != carriers.seen;
        let has_rotated = carriers.rotate(&self.rows.rotation, context.clock.unix_ms());
        if has_rotated {
            journal::note("traffic", Subject::Node(&context.me), "the tunnel has a new key");
        }
        if self.review_at.take_if(|at| *at <= Instant::now()).is_some() || has_changed || has_rotated {
            let now = context.clock.now();
            let remotes = context.mesh.remotes().await.unwrap_or_default();
            self.reviewed = Some(Instant::now());
            let Carriers { tunnels: known, seen, host_routes, .. } = carriers;
            host_routes.begin(own.underlay);
            *known = tunnels::review(known, seen, &remotes, host_routes, now);
            let Context { engine, me: id, facts, .. } = context;
            carriers.review(&Own { engine, id, subnet: own.subnet, vni, lans: &facts.lans, now }).await;
            context.edge.set_lan_workers(&carriers.lan_workers);
        }
        Some(true)
    }

    /// Decides on the request of a container, and records its addresses.
    async fn admit(&mut self, context: &Context, carriers: &Carriers, join: &mut Join) -> Option<Reply> {
        let container = join.container.as_str();
        if let Some(member) = self.memory.local.get_mut(container) {
            let own = &mut member.attachment.overlays;
            *own = join.requested.get_or_insert_with(|| own.clone()).clone();
        }
        let id = container.to_owned();
        let decision =
            self.query(context, carriers, move |core, inputs, memory| inputs.admit(core, memory, &id)).await?;
        let Some((decision, member)) = decision.zip(self.memory.local.get_mut(container)) else {
            return Some(Reply::Refused(format!("the node does not find the container {container}")));
        };
        let granted = match decision {
            Ok(granted) => {
                member.attachment.overlays.clone_from(&granted);
                let engine = Arc::clone(&context.engine);
                let member = member.clone();
                blocking(move || engine.record_member(&member))
                    .await
                    .map(|()| granted)
                    .map_err(|error| error.to_string())
            }
            Err(refusal) => Err(refusal.to_string()),
        };
        Some(granted.map_or_else(Reply::Refused, Reply::Granted))
    }

    /// Returns the replies that are final. Another node may have chosen the same address in a
    /// subnet, so it is only an offer until other nodes have known it for a moment. The container
    /// that loses tries again. New offers wait for `replicated_at`.
    fn confirm(
        &mut self,
        replies: Vec<(Join, Reply)>,
        mut displaced: Vec<(String, IpAddr)>,
        replicated_at: &ReplicatedAt,
    ) -> Vec<(Join, Reply)> {
        let mut done = Vec::new();
        let rows_at = self.rows_at;
        let is_confirmed = |at: &ReplicatedAt| at.get().is_some_and(|at| Some(*at + CONFIRM_AFTER) <= rows_at);
        for (mut join, reply) in replies {
            let name = self.memory.local.name(&join.container);
            let has_lost = displaced.extract_if(.., |(loser, _)| Some(&*loser) == name).count() > 0;
            if let Reply::Granted(granted) = &reply
                && granted.values().any(|own| own.addresses().next().is_some())
                && (has_lost
                    || !is_confirmed(&join.offer.get_or_insert_with(|| (granted.clone(), Arc::clone(replicated_at))).1))
            {
                join.offer.take_if(|_| has_lost);
                self.joins.push(join);
            } else {
                done.push((join, reply));
            }
        }
        self.findings.extend(displaced.iter().map(|(name, address)| Symptom::Network {
            error: brief(&format!("an older container has the address {address} of {name}, which must be restarted")),
        }));
        done
    }

    /// Passes the floating addresses to the keeper, and records which of them this node holds.
    fn keep_addresses(&mut self, context: &mut Context, mut addresses: Vec<floating::Address>, is_failing: bool) {
        addresses.iter_mut().filter(|_| is_failing).for_each(|address| address.fitness = Fitness::LastResort);
        let states = context.keeper.configure(addresses);
        let held: BTreeSet<_> = states.iter().filter(|(_, state)| state.is_holder).map(|(ip, _)| *ip).collect();
        for ip in held.symmetric_difference(&context.facts.floating) {
            let text =
                format!("this node {} the address {ip}", if held.contains(ip) { "holds" } else { "has released" });
            journal::note("address", Subject::Node(&context.me), &text);
        }
        context.facts.floating = held;
        for (ip, state) in states {
            self.findings.extend(state.fault.map(|fault| Symptom::Address { ip, error: brief(&fault) }));
            self.findings.extend(state.unheard.map(|host| Symptom::HolderUnheard { ip, host: host.into() }));
        }
    }

    /// Finds the newly published ports that a host process already listens on. Otherwise a service
    /// that publishes port 22 could lock users out of SSH. Forwarded ports are not checked again.
    async fn check_ports(&mut self, context: &Context, parts: &Parts) {
        let ports = |parts: &Parts| -> BTreeSet<HostPort> {
            parts.iter().flat_map(|(_, part)| &part.ports).map(|own| own.port).collect()
        };
        let none = Parts::default();
        let before = self.applied.as_ref().map_or(&none, |applied| &applied.parts);
        let [old, new] = [before.without(parts), parts.without(before)].each_ref().map(ports);
        let is_published =
            |port: &HostPort| parts.iter().flat_map(|(_, part)| &part.ports).any(|own| own.port == *port);
        let held = self.held.iter().map(|held| held.port).filter(is_published);
        let unchecked = Vec::from_iter(new.difference(&old).copied().chain(held).collect::<BTreeSet<_>>());
        let known = self.held.clone();
        let found = match unchecked.is_empty() {
            true => Vec::new(),
            false => host::spawn_blocking(move || listening::unavailable(&unchecked, &known)).await.unwrap_or_default(),
        };
        for port in found.iter().filter(|port| !self.held.contains(port)) {
            let text = format!("{port} on this host, so this node does not forward it to the service");
            journal::fault("port", Subject::Node(&context.me), &text);
        }
        self.held = found;
    }

    async fn apply(&mut self, context: &Context, next: Traffic) {
        let engine = Arc::clone(&context.engine);
        let next = Arc::new(next);
        let traffic = Arc::clone(&next);
        match blocking(move || engine.route(&traffic)).await {
            Ok(()) => {
                sweep(context);
                self.apply_error = None;
                let Some(before) = self.applied.replace(Arc::clone(&next)) else {
                    return record_error(context, tend(&context.engine).await, &mut self.resolver_error);
                };
                let ready = |one: &Traffic, other: &Traffic| -> BTreeSet<IpAddr> {
                    one.parts.without(&other.parts).iter().flat_map(|(_, part)| part.ready.clone()).collect()
                };
                if !ready(&before, &next).is_subset(&ready(&next, &before)) {
                    self.withdrawn = Some(Instant::now());
                }
            }
            Err(error) => {
                let text = format!("the data path could not be changed: {error}");
                record_error(context, Some(text), &mut self.apply_error);
            }
        }
    }
}

fn plan(
    core: &Core,
    inputs: &Inputs,
    memory: &mut Memory,
    own: OverlayFacts,
    routed: &BTreeSet<routes::upstream::Endpoint>,
) -> Plan {
    let mut members = inputs.members(core, memory);
    let traffic = inputs.traffic(core, memory, &members, routed);
    let targets = paths::targets(core, own.subnet, &inputs.ways, &members);
    members.retain(|member| member.node == inputs.me);
    Plan { traffic, targets, local: members }
}

/// Returns the floating addresses, and the symptoms that the mesh's state shows.
fn review_mesh(core: &Core, inputs: &Inputs, own: OverlayFacts, now: Ms) -> (Vec<floating::Address>, Vec<Symptom>) {
    let Inputs { me, rows, range, .. } = inputs;
    let alive = core.trusted().filter(|node| node.liveness == NodeLiveness::Alive);
    let mut outside =
        alive.filter_map(|node| Some((node, node.facts.overlay.filter(|claim| !range.contains(&claim.subnet))?)));
    let error = outside.find(|(_, claim)| claim.since_ms < own.since_ms).map(|(node, claim)| {
        format!(
            "this node uses the range {range}, but {} has {}; leave the mesh and join again",
            node.name(),
            claim.subnet
        )
    });
    let errors = error.iter().map(|error| Symptom::Network { error: brief(error) });
    let findings = errors.chain(addresses::symptoms(core, &rows.addresses)).collect();
    (addresses::plan(core, me, &rows.addresses, now), findings)
}

/// Closes connections to containers that no longer exist. This runs in a background task, because
/// it can be slow and must not delay route updates.
fn sweep(context: &Context) {
    let engine = Arc::clone(&context.engine);
    let me = context.me.clone();
    context.handle.tasks.spawn("connection sweep", async move {
        if let Err(error) = blocking(move || engine.sweep()).await {
            let fault = format!("failed to close connections to removed containers: {error}");
            journal::fault("traffic", Subject::Node(&me), &fault);
        }
    });
}

/// Replaces `last` with `error`, and writes a new error into the journal.
fn record_error(context: &Context, error: Option<String>, last: &mut Option<String>) {
    if let Some(text) = error.as_ref().filter(|_| error != *last) {
        journal::fault("traffic", Subject::Node(&context.me), text);
    }
    *last = error;
}

/// Updates this node's description with its images, networks, volumes and addresses.
/// Also switches to a new container subnet if another node claimed the current one first. Returns
/// true if the subnet changed.
async fn refresh(context: &mut Context, inventory: Inventory, underlay: Option<Ipv4Addr>) -> bool {
    let uses = image_uses(&context.handle, &inventory).await;
    apply_inventory(&mut context.facts, inventory, uses);
    measure_disputed(context).await;
    let mut moved = false;
    if let Some(own) = context.facts.overlay {
        if let Some(address) = underlay.filter(|address| *address != own.underlay) {
            context.facts.overlay = Some(OverlayFacts { underlay: address, ..own });
        }
        moved = resolve_subnet_conflict(context, own).await;
    }
    moved
}

/// Switches to a new container subnet if another node claimed the current one first. Returns true
/// if it switched.
async fn resolve_subnet_conflict(context: &mut Context, own: OverlayFacts) -> bool {
    let me = context.me.clone();
    let query = move |core: &Core, _| {
        core.nodes()
            .filter(|node| node.id != me)
            .filter_map(|node| Some((&node.id, node.facts.overlay.as_ref()?)))
            .filter(|(_, other)| other.subnet == own.subnet)
            // The members never accept a worker's claim to a subnet that is taken.
            .any(|(id, other)| core.is_worker(&me) || (other.since_ms, id) < (own.since_ms, &me))
    };
    if context.handle.query(query).await != Some(true) {
        return false;
    }
    let engine = Arc::clone(&context.engine);
    if blocking(move || engine.unroute()).await.is_err() {
        let text =
            format!("subnet {} was claimed first by another node: drain this node so that it can switch", own.subnet);
        journal::fault("traffic", Subject::Node(&context.me), &text);
        return false;
    }
    let Context { mesh, options, engine, me, facts, .. } = context;
    claim(mesh, options, engine, me, facts).await;
    true
}

/// Measures the size of each local volume that also exists on other nodes and has no recorded
/// owner. The sizes help an operator decide which copy to keep.
async fn measure_disputed(context: &mut Context) {
    let disputed = context.handle.query(|core, _| core.disputed()).await.unwrap_or_default();
    for name in disputed {
        let Some(facts) = context.facts.volumes.as_mut().and_then(|volumes| volumes.get_mut(&name)) else { continue };
        if facts.bytes.is_some() {
            continue;
        }
        let engine = Arc::clone(&context.engine);
        if let Ok(measured) = blocking(move || engine.measure(&name)).await {
            *facts = measured;
        }
    }
}

/// Publishes this node's description in a background task, unless it equals `published`. A failed
/// write is repeated until the task of a newer description takes over.
fn publish_facts(context: &Context, published: &watch::Sender<NodeFacts>) {
    if *published.borrow() == context.facts {
        return;
    }
    published.send_replace(context.facts.clone());
    let mesh = context.mesh.clone();
    let me = context.me.clone();
    let latest = published.subscribe();
    context.handle.tasks.spawn("facts", async move {
        let change = |facts: &mut NodeFacts| {
            // Tasks can run in any order, so each writes the latest description.
            let current = latest.borrow().clone();
            // Keep the fields that other tasks write, because our copies may be out of date.
            let absence = facts.absence;
            let name = std::mem::take(&mut facts.name);
            *facts = NodeFacts {
                absence,
                name,
                missing_volumes: std::mem::take(&mut facts.missing_volumes),
                proxy: std::mem::take(&mut facts.proxy),
                disk_fault: facts.disk_fault.take(),
                table_repair: facts.table_repair.take(),
                ..current
            };
        };
        let mut attempts = Attempts::unlimited(POLL_EVERY);
        while let Err(error) = change_facts(&mesh, change).await {
            cluster::facts::report_unwritten(&me, &error);
            if !attempts.again().await || latest.has_changed().unwrap_or(true) {
                break;
            }
        }
    });
}

/// Returns the least pause between two reviews. `are_plain` has an item for each peer. A network
/// that demands encryption must not be set up over plain tunnels, so it does not wait.
fn review_pause(mut are_plain: impl ExactSizeIterator<Item = bool>, may_be_plain: bool) -> Duration {
    let pause = REVIEW_PER_PEER * u32::try_from(are_plain.len().saturating_sub(FEW_PEERS)).unwrap_or(0);
    if !may_be_plain && are_plain.any(|is_plain| is_plain) { Duration::ZERO } else { pause }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reviews_of_many_peers_are_paced_unless_a_plain_tunnel_must_be_encrypted() {
        let pause = |peers, is_plain, may_be_plain| review_pause(std::iter::repeat_n(is_plain, peers), may_be_plain);
        assert_eq!(pause(12, false, false), Duration::ZERO);
        assert_eq!(pause(112, false, false), Duration::from_millis(800));
        assert_eq!(pause(112, true, true), Duration::from_millis(800));
        assert_eq!(pause(112, true, false), Duration::ZERO);
    }
}
