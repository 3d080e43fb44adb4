//! Answers questions about the metrics, logs, containers and images of all nodes.
//!
//! A [`Fleet`] is this host plus, if a node runs, the other members of its mesh. A question is a
//! type that implements `Request`. Each node answers for its own host, and the asking node merges
//! the answers and names the nodes that gave none. The module `requests` lists the questions that
//! a node accepts from its peers.

pub mod backfill;
pub mod containers;
mod error;
pub mod events;
pub mod exposition;
pub mod forwarding;
pub mod history;
pub mod images;
mod link;
pub mod logs;
pub mod metrics;
pub mod networks;
pub mod promql;
pub mod registry;
mod requests;
pub mod rules;
pub mod scope;
pub mod summaries;
pub mod targets;

use base::journal::Journal;
use cluster::naming::is_called;
use cluster::{Handle, Startup};
pub use error::{ErrorKind, FleetError};
use futures::future::BoxFuture;

use futures::StreamExt;
use identity::Identity;
use observe::Host;
use observe::series::Millis;
use p2p::Mesh;
use p2p::membership::{Liveness, Member};
use p2p::mesh::Actor;
use scheduler::condition::report::Symptom;
use scheduler::steward::sort_key;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serve::limiter::{Limiter, Party, Permit};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// Maximum number of nodes that one question is sent to at a time.
const NODES_AT_ONCE: usize = 64;
/// Maximum number of questions to several nodes in progress, because each holds its answers in
/// memory.
const QUESTIONS_MAX: usize = 48;
/// Maximum number of clients that follow logs. They leave some of [`QUESTIONS_MAX`] to the others.
const FOLLOWERS_MAX: usize = 24;
/// Maximum number of queries for graphs in progress. Each holds up to 5 MB of every node's points.
const GRAPHS_MAX: usize = 4;
/// Maximum number of clients' log searches in progress. More would only wait for a thread.
const SEARCHES_MAX: usize = 12;
/// One in this many slots of each kind is reserved for operators.
const RESERVED_ONE_IN: usize = 6;
/// Maximum time that a peer may take for a read, because the other answers wait for it.
const READ_WITHIN: Duration = Duration::from_secs(15);
/// Maximum time that a request waits for its turn before it is refused.
const QUEUE_WITHIN: Duration = Duration::from_secs(20);
/// Maximum number of nodes that warnings name one by one.
const NAMED_MAX: usize = 20;
/// Maximum number of warnings that are taken from one node, and the maximum length of a text from
/// a peer or a client in a warning or in the audit log.
const WARNINGS_MAX: usize = 10;
const TEXT_CHARS_MAX: usize = 500;

/// A question that each node answers for its own host.
pub trait Request: Clone + Serialize + DeserializeOwned + Send + Sync + 'static {
    /// The name of the request in the peer protocol.
    const KIND: &'static str;
    /// True if the request changes the host. The node then gets more time to complete it.
    const CHANGES: bool = false;
    /// True if the caller cannot go on without the answer, and so waits longer for a silent node.
    /// Lists and graphs leave such a node out instead.
    const IS_ESSENTIAL: bool = Self::CHANGES;
    type Answer: Serialize + DeserializeOwned + Send + 'static;

    /// Returns the time after which the caller gives up on a peer, even on one that is working.
    fn deadline(&self) -> Duration {
        if Self::CHANGES { link::REQUEST_WITHIN } else { READ_WITHIN }
    }

    /// Answers for this host. Times in the request and in the answer are by the caller's clock.
    fn answer(self, fleet: &Fleet, caller: Caller) -> impl Future<Output = Result<Self::Answer, FleetError>> + Send;
}

/// The node that sent a request.
#[derive(Debug, Clone, Copy, Default)]
pub struct Caller {
    /// The node's id, or `None` for this process.
    pub peer: Option<p2p::NodeId>,
    /// This host's clock minus the caller's clock.
    pub offset_ms: Millis,
}

/// A class of blocking work. Each class has its own few threads, so that long searches delay
/// neither graphs nor the scheduler.
#[derive(Debug, Clone, Copy)]
pub enum Work {
    /// Reads that take milliseconds.
    Read,
    /// Scans that can take many seconds.
    Search,
    /// Reads of new log lines, which are short but frequent.
    Follow,
    /// Changes, which mostly wait for a container to stop.
    Action,
    /// Evaluations and merges of metrics, which take up to 12 MiB each.
    Metrics,
    /// Writes of samples. On a stalled disk they must not hold the threads for reads.
    Write,
    /// PromQL queries of clients, on this node or another. Each takes up to 120 MB.
    Queries,
    /// PromQL queries of rules, which must not wait for those of clients.
    Rules,
    /// Reads of samples and log lines for forwarding, and writes of its cursors.
    Forward,
}

/// The maximum number of threads for each class of [`Work`].
const THREADS: [usize; 9] = [3, 2, 2, 8, 1, 1, 2, 2, 2];

/// This host and, if a node runs, the other members of its mesh. Work that is done through this
/// handle counts towards the share of its party, on every node.
#[derive(Debug, Clone)]
pub struct Fleet(Arc<Shared>, Party);

#[derive(Debug)]
struct Shared {
    host: Option<Arc<Host>>,
    process: Option<NodeProcess>,
    identity: Identity,
    threads: [Limiter; THREADS.len()],
    graphs: Limiter,
    searches: Limiter,
    queries: Limiter,
    questions: Limiter,
    requests: Limiter,
    followers: Limiter,
    quota: std::sync::Mutex<summaries::Quota>,
    evaluations: Mutex<rules::Evaluations>,
    started: std::time::Instant,
    /// The recent start of each worker for which alerts were held, by node id.
    worker_starts: Mutex<BTreeMap<String, u64>>,
}

/// The source of the counters of this node's HTTP proxy.
pub trait ProxyStats: std::fmt::Debug + Send + Sync {
    /// Returns the counters in Prometheus's text format, or `None` if no proxy answers.
    fn page<'a>(&'a self, mesh: &'a Mesh) -> BoxFuture<'a, Option<String>>;
}

/// The parts of a running node that requests use.
#[derive(Debug)]
pub struct NodeProcess {
    pub mesh: Mesh,
    pub handle: Handle,
    proxy: Box<dyn ProxyStats>,
    journal: Arc<Journal>,
    /// The address of the API's TLS listener, if there is one.
    api: Option<SocketAddr>,
    /// The last address that each member gave for its API, by node id.
    known_apis: Mutex<BTreeMap<String, SocketAddr>>,
    pub api_requests: AtomicU64,
    pub api_failures: AtomicU64,
    pub requests: summaries::Requests,
    pub forwarded: forwarding::Forwarded,
    /// The error of each listener of Consul's API that has failed.
    pub consul_errors: Mutex<BTreeMap<String, String>>,
    /// The request handler of the mesh's registry, once the mesh has one.
    pub registry: tokio::sync::OnceCell<Arc<::registry::Registry>>,
    pub claims: registry::Claims,
}

impl NodeProcess {
    pub(crate) fn new(
        mesh: Mesh,
        handle: Handle,
        proxy: Box<dyn ProxyStats>,
        journal: Arc<Journal>,
        api: Option<SocketAddr>,
    ) -> Self {
        let (known_apis, api_requests, api_failures, requests, forwarded, consul_errors, registry) = Default::default();
        Self {
            mesh,
            handle,
            proxy,
            journal,
            api,
            known_apis,
            api_requests,
            api_failures,
            requests,
            forwarded,
            consul_errors,
            registry,
            claims: registry::Claims::default(),
        }
    }
}

/// A node that can be asked.
#[derive(Debug, Clone)]
pub struct Node {
    /// The node's id. Without a mesh, this is the host name.
    pub id: String,
    pub name: String,
    /// The mesh's entry for the node, or `None` for this host.
    pub peer: Option<Member>,
}

/// The answers of several nodes to one request.
#[derive(Debug)]
pub struct Answers<T> {
    /// The answers, ordered by node name.
    pub answers: Vec<(Node, T)>,
    /// The nodes that gave no answer, ordered by name.
    pub failures: Vec<(Node, FleetError)>,
}

impl<T> Answers<T> {
    /// Returns a message for each node that gave no answer.
    pub fn warnings(&self) -> Vec<String> {
        let named = self.failures.iter().take(NAMED_MAX).map(|(node, error)| error.on(&node.name).message);
        let more = self.failures.len().saturating_sub(NAMED_MAX);
        named.chain((more > 0).then(|| format!("{more} more nodes did not answer"))).collect()
    }

    /// Returns an error if no node answered and one of them refused the request as invalid.
    fn refused(&self) -> Result<(), FleetError> {
        let invalid = self.failures.iter().find(|(_, error)| error.kind == ErrorKind::Invalid);
        invalid.filter(|_| self.answers.is_empty()).map_or(Ok(()), |(node, error)| Err(error.on(&node.name)))
    }
}

impl Fleet {
    /// Creates a fleet of one host on which no node runs.
    #[must_use]
    pub fn standalone(host: Host) -> Self {
        let identity = Identity::of_host(&host.engine().roots().data);
        Self::new(Some(host), None, identity)
    }

    /// Returns the users and projects of the mesh, or of this host if no node runs.
    pub fn identity(&self) -> &Identity {
        &self.0.identity
    }

    /// Returns the id of the project that owns the name of an object.
    pub fn owner_id(&self, name: &str) -> Option<String> {
        let directory = self.identity().directory();
        directory.owner(name).map(|(_, project)| project.id.clone())
    }

    /// Creates a fleet. `host` is `None` if the node has no container engine, as in tests.
    pub(crate) fn new(host: Option<Host>, process: Option<NodeProcess>, identity: Identity) -> Self {
        // The small classes have no thread to reserve, but their parties take turns.
        let threads = THREADS.map(|count| Limiter::new(count, count / RESERVED_ONE_IN));
        let limiter = |total: usize| Limiter::new(total, total.div_ceil(RESERVED_ONE_IN));
        let shared = Shared {
            host: host.map(Arc::new),
            process,
            identity,
            threads,
            graphs: limiter(GRAPHS_MAX),
            searches: limiter(SEARCHES_MAX),
            queries: limiter(promql::CLIENTS_MAX),
            questions: limiter(QUESTIONS_MAX),
            requests: limiter(requests::REQUESTS_MAX),
            followers: limiter(FOLLOWERS_MAX),
            quota: std::sync::Mutex::default(),
            evaluations: Mutex::default(),
            started: std::time::Instant::now(),
            worker_starts: Mutex::default(),
        };
        Self(Arc::new(shared), Party::Operators)
    }

    /// Returns a handle that works for `party`.
    pub fn for_party(&self, party: Party) -> Self {
        Self(Arc::clone(&self.0), self.charged(party))
    }

    /// Returns the party whose threads and buffers the work of `party` uses. Without projects,
    /// readers can use all of them. Their number of queries and searches stays limited.
    pub fn charged(&self, party: Party) -> Party {
        let is_alone =
            matches!(party, Party::Readers | Party::Unknown) && self.identity().directory().projects.is_empty();
        if is_alone { Party::Operators } else { party }
    }

    fn follower_permit(&self, party: &Party) -> Result<Permit, FleetError> {
        let message = "your share of this node's log streams is used up; close one, or use another node";
        self.0.followers.try_acquire(party).ok_or_else(|| FleetError::new(ErrorKind::Busy, message))
    }

    /// Waits for a client's turn to search logs.
    pub async fn search_permit(&self, party: &Party) -> Result<Permit, FleetError> {
        in_time(self.0.searches.acquire(party)).await
    }

    /// Returns this host. Its methods block, so call them through [`Self::blocking`].
    pub fn host(&self) -> Result<&Arc<Host>, FleetError> {
        self.0.host.as_ref().ok_or_else(|| FleetError::failed("this node has no container engine"))
    }

    /// Returns the running node, or `None` for a standalone host.
    pub fn process(&self) -> Option<&NodeProcess> {
        self.0.process.as_ref()
    }

    /// Runs `work` on one of the threads of its class.
    pub async fn blocking<T: Send + 'static>(
        &self,
        class: Work,
        work: impl FnOnce(&Host) -> Result<T, FleetError> + Send + 'static,
    ) -> Result<T, FleetError> {
        let host = Arc::clone(self.host()?);
        self.compute(class, move || work(&host)).await?
    }

    /// Like [`Self::blocking`], for work that does not need the host.
    pub async fn compute<T: Send + 'static>(
        &self,
        class: Work,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, FleetError> {
        let permit = in_time(self.0.threads[class as usize].acquire(&self.1)).await?;
        // The thread holds the permit, because it goes on if the client disconnects.
        host::spawn_blocking(move || (work(), permit).0).await.map_err(FleetError::failed)
    }

    /// Runs short `work` of an API, such as compiling patterns, on a thread of `party`'s share.
    pub async fn compute_for<T: Send + 'static>(
        &self,
        party: Party,
        work: impl FnOnce() -> Result<T, client::Problem> + Send + 'static,
    ) -> Result<T, client::Problem> {
        self.for_party(party).compute(Work::Read, work).await?
    }

    /// Returns this host as a node.
    pub async fn me(&self) -> Result<Node, FleetError> {
        Ok(self.nodes(Some("self")).await?.remove(0))
    }

    /// Returns all nodes ordered by name, or the one node that `wanted` names. Nodes that are down
    /// are included.
    pub async fn nodes(&self, wanted: Option<&str>) -> Result<Vec<Node>, FleetError> {
        let mut nodes = match self.process() {
            Some(process) => {
                let members = process.mesh.members().await?.into_iter();
                members.filter(|member| member.is_self || member.liveness != Liveness::Left).map(Node::of).collect()
            }
            None => vec![Node::standalone()],
        };
        nodes.sort_by(|one, other| one.name.cmp(&other.name));
        let Some(wanted) = wanted.filter(|wanted| !wanted.is_empty()) else { return Ok(nodes) };
        // `self` always means this node, even if another node has that name.
        nodes.retain(
            |node| if wanted == "self" { node.peer.is_none() } else { is_called(&node.id, &node.name, wanted) },
        );
        cluster::naming::prefer(&mut nodes, |node| node.id == wanted);
        if let Some(process) = self.process().filter(|_| nodes.len() > 1)
            && let Some(id) = cluster::naming::keeper(&process.mesh.members().await?, wanted)
        {
            nodes.retain(|node| node.name != wanted || node.id == id);
        }
        match nodes.len() {
            1 => Ok(nodes),
            0 => Err(FleetError::new(ErrorKind::NotFound, format!("no node {wanted}; `shoal node ls` lists them"))),
            count => {
                Err(FleetError::new(ErrorKind::Conflict, format!("{count} nodes are called {wanted}; give the id")))
            }
        }
    }

    /// Asks one node, possibly this one. [`FleetError::on`] adds the node's name to an error.
    pub async fn ask<R: Request>(&self, node: &Node, request: &R) -> Result<R::Answer, FleetError> {
        self.ask_within(node, request, &link::Budget::default()).await
    }

    /// Asks several nodes at once. A silent node delays the result by a few seconds at most, or by
    /// ten if the request is essential.
    pub async fn ask_all<R: Request>(&self, nodes: Vec<Node>, request: &R) -> Result<Answers<R::Answer>, FleetError> {
        self.ask_each(nodes.into_iter().map(|node| (node, request.clone())).collect()).await
    }

    /// Like [`Self::ask_all`], but sends each node its own request.
    pub(crate) async fn ask_each<R: Request>(
        &self,
        requests: Vec<(Node, R)>,
    ) -> Result<Answers<R::Answer>, FleetError> {
        let _permit = in_time(self.0.questions.acquire(&self.1)).await?;
        let budget = link::Budget::default();
        let mut calls = Vec::new();
        for (node, request) in requests {
            let budget = &budget;
            calls.push(async move { (self.ask_within(&node, &request, budget).await, node) });
        }
        let mut results: Vec<_> = futures::stream::iter(calls).buffer_unordered(NODES_AT_ONCE).collect().await;
        results.sort_by(|(_, one), (_, other)| one.name.cmp(&other.name));
        let mut all = Answers { answers: Vec::new(), failures: Vec::new() };
        for (result, node) in results {
            match result {
                Ok(answer) => all.answers.push((node, answer)),
                Err(error) => all.failures.push((node, error)),
            }
        }
        Ok(all)
    }

    async fn ask_within<R: Request>(
        &self,
        node: &Node,
        request: &R,
        budget: &link::Budget,
    ) -> Result<R::Answer, FleetError> {
        match node.peer.as_ref().zip(self.process()) {
            None => request.clone().answer(self, Caller::default()).await,
            Some(_) if node.is_down() => Err(FleetError::new(ErrorKind::Silent, "it is down")),
            Some((peer, process)) => link::ask(&process.mesh, peer, &self.1, request, budget).await,
        }
    }

    /// Records an action before it is carried out: in the mesh's audit log or, without a node, in
    /// the engine's events.
    pub async fn audit(&self, actor: &Actor, what: String) -> Result<(), FleetError> {
        self.audit_about(actor, what, &[]).await
    }

    /// Like [`Self::audit`]. The entry belongs to the projects that own the names `objects` now.
    pub fn audit_about<'a>(
        &'a self,
        actor: &'a Actor,
        what: String,
        objects: &'a [String],
    ) -> BoxFuture<'a, Result<(), FleetError>> {
        Box::pin(async move {
            let what = plain(&what);
            if let Some(process) = self.process() {
                let directory = self.identity().directory();
                let id =
                    |name: &String| directory.owner(name).map(|(_, project)| project.id.clone()).unwrap_or_default();
                let mut projects: Vec<String> = objects.iter().map(id).collect();
                projects.sort_unstable();
                projects.dedup();
                return Ok(process.mesh.audit_for(actor.clone(), what, projects).await?);
            }
            let attributes = BTreeMap::from([("who".into(), actor.who.clone()), ("from".into(), actor.from.clone())]);
            let record = move |host: &Host| {
                host.engine().happened("audit", "request", &what, attributes);
                Ok(())
            };
            self.blocking(Work::Action, record).await
        })
    }
}

impl Node {
    /// Returns true for a peer that the mesh has declared down.
    pub fn is_down(&self) -> bool {
        self.peer.as_ref().is_some_and(|member| member.liveness == Liveness::Down)
    }

    /// Returns the warnings that this node sent, bounded and with its name.
    pub fn warnings(&self, sent: Vec<String>) -> Vec<String> {
        sent.iter().take(WARNINGS_MAX).map(|warning| format!("{}: {}", self.name, plain(warning))).collect()
    }

    /// Returns the first `count` of `nodes` in the order in which they keep this node's summaries,
    /// which is by rendezvous hashing.
    fn keepers(&self, nodes: &[Self], count: usize) -> Vec<Self> {
        let others = nodes.iter().filter(|node| node.id != self.id);
        let others = Vec::from_iter(others.map(|node| (service::NodeId::from(node.id.as_str()), node)));
        let mut others = Vec::from_iter(&others);
        others.sort_by_cached_key(|(id, _)| sort_key(&self.id, id));
        others.into_iter().take(count).map(|(_, node)| (*node).clone()).collect()
    }

    /// Returns the node's name, or its id if another of `nodes` has that name too.
    fn unique_name(&self, nodes: &[Self]) -> String {
        let is_shared = nodes.iter().any(|other| other.name == self.name && other.id != self.id);
        if is_shared { self.id.clone() } else { self.name.clone() }
    }

    fn of(member: Member) -> Self {
        let id = member.id.to_string();
        let name = if member.name.is_empty() { id.clone() } else { member.name.clone() };
        Self { id, name, peer: (!member.is_self).then_some(member) }
    }

    fn standalone() -> Self {
        let name = host::name();
        Self { id: name.clone(), name, peer: None }
    }
}

/// Shortens an untrusted text and replaces its control characters.
fn plain(text: &str) -> String {
    scheduler::condition::one_line(text, TEXT_CHARS_MAX)
}

/// Returns the system time.
pub fn now_ms() -> Millis {
    millis(kernel::time::now())
}

/// Converts a time of the engine.
pub fn millis(time: text::time::Nanos) -> Millis {
    Millis::try_from(time / 1_000_000).unwrap_or(Millis::MAX)
}

/// Waits for a permit, for at most [`QUEUE_WITHIN`].
async fn in_time<T>(permit: impl Future<Output = T>) -> Result<T, FleetError> {
    let busy = || FleetError::new(ErrorKind::Busy, "too many queries are in progress; try again");
    tokio::time::timeout(QUEUE_WITHIN, permit).await.map_err(|_| busy())
}

/// Starts answering other nodes, and recording samples and history. `api` is the address of the
/// API's TLS listener.
pub async fn start(
    node: &mut Startup,
    host: Option<Host>,
    proxy: Box<dyn ProxyStats>,
    api: Option<SocketAddr>,
    identity: Identity,
    journal: Arc<Journal>,
) -> Result<Fleet, p2p::mesh::Error> {
    let process = NodeProcess::new(node.mesh.clone(), node.handle.clone(), proxy, journal, api);
    let fleet = Fleet::new(host, Some(process), identity);
    requests::serve(&fleet, &node.mesh, &mut node.tasks).await?;
    node.symptoms.add(&fleet, symptoms);
    if let Ok(host) = fleet.host() {
        node.tasks.spawner().spawn("metrics backfill", backfill::run(fleet.clone()));
        node.control("summaries", |controller| summaries::Sender::new(fleet.clone()).run(controller));
        node.control("task history", |controller| {
            history::run(controller, node.handle.clone(), host.task_history_folder())
        });
    }
    Ok(fleet)
}

/// Returns the failures of forwarding and of Consul's API.
fn symptoms(fleet: &Fleet) -> Vec<Symptom> {
    let Some(process) = fleet.process() else { return Vec::new() };
    let mut symptoms = process.forwarded.symptoms(now_ms());
    let error = kernel::sync::locked(&process.consul_errors).values().next().cloned();
    symptoms.extend(error.map(|error| Symptom::ConsulApi { error }));
    symptoms
}
