//! The node process. Each host of a mesh runs one.
//!
//! The process connects the scheduler ([`scheduler::core::Core`]) to the other nodes ([`cluster`]),
//! to the host's containers ([`containers`]) and to the HTTP API ([`api`]). A single task owns the
//! scheduler and receives messages over a bounded channel.
//!
//! Containers keep running if the node process crashes. The process resumes managing them when it
//! restarts.

pub mod adapter;
pub mod api;
mod calls;
pub mod cluster;
pub mod error;
pub mod fleet;
mod health;
pub mod host;
pub mod images;
pub mod instances;
pub mod journal;
pub mod network;
mod process;
mod public;
pub mod routes;
#[cfg(test)]
mod samples;
pub mod secrets;
pub mod services;
pub mod socket;
mod streams;
pub mod volumes;

pub use process::run;

use container::HealthStatus;
use error::HostError;
use journal::Subject;
use p2p::Mesh;
use p2p::supervisor::Spawner;
use scheduler::core::{Action, Core, Event, Note};
use scheduler::workload::Observed;
use service::{Answer, InstanceRow, Ms, NodeFacts, NodeId, Release, Reserve};
use std::collections::{BTreeMap, HashMap};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use thiserror::Error;
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::task::JoinHandle;
use tracing::{Span, debug, info, info_span, warn};

/// Capacity of the scheduler's input channel.
const INPUTS_MAX: usize = 4_096;
/// The scheduler task wakes up at least this often, even if no timer is due. If it ever misses a
/// timer, the work is delayed by at most this long.
const SLEEP_MAX: Duration = Duration::from_secs(1);

/// Options for running a node.
#[derive(Debug, Clone)]
pub struct Options {
    /// The mesh's configuration: folder, name, site, labels, addresses, token.
    pub mesh: p2p::mesh::Config,
    /// The path of the API's unix socket.
    pub socket: PathBuf,
    /// The API's optional TLS listener.
    pub api: Option<ApiListen>,
    /// The resources that services may reserve. Detected from the host if absent.
    pub capacity: Option<container::Amount>,
    /// The generic resources that the node offers, each as `KIND=COUNT` or `KIND=NAME`.
    pub generic_resources: std::collections::BTreeSet<String>,
    /// The settings for ordering certificates. Without them, this node orders none.
    pub acme: Option<routes::certificates::Acme>,
}

/// Settings of the API's TLS listener.
#[derive(Debug, Clone)]
pub struct ApiListen {
    /// The address to listen on, as `IP:PORT`.
    pub address: String,
    /// The directory for the key and certificate.
    pub folder: PathBuf,
    /// Further DNS names under which browsers reach the listener.
    pub names: Vec<String>,
    /// The arguments with which this program serves one command of a remote client.
    pub command_arguments: Vec<std::ffi::OsString>,
}

/// An error that prevents a node from starting or forces it to exit.
#[derive(Debug, Error)]
pub enum NodeError {
    /// The mesh could not be started or joined.
    #[error("failed to start the node: {0}")]
    Mesh(#[from] p2p::mesh::Error),
    /// The API's socket could not be opened.
    #[error("failed to listen on {path}: {source}")]
    Socket { path: PathBuf, source: std::io::Error },
    /// The API's TLS listener could not be set up.
    #[error(transparent)]
    Api(#[from] api::tls::TlsError),
    /// The keys for secrets could not be loaded.
    #[error(transparent)]
    Secrets(#[from] secrets::SecretError),
    /// The host's metrics and logs could not be opened.
    #[error("failed to open the metrics and logs of this host: {0}")]
    Observe(#[from] engine::EngineError),
    /// A live node of the mesh already has this name.
    #[error(
        "a living node of the mesh is called {name} already; choose another: shoal mesh up --name NAME --join TOKEN"
    )]
    NameTaken { name: String },
    /// A background task exited, although it should run for the lifetime of the node.
    #[error("fatal: {0}")]
    Task(p2p::supervisor::Exit),
    /// Another node process is already listening on the API socket.
    #[error("a node already runs here: {path} answers (stop it with `shoal mesh down`)")]
    Running { path: PathBuf },
}

/// A monotonic millisecond clock. It starts at the current Unix time and is not affected by later
/// changes to the system clock.
#[derive(Debug, Clone, Copy)]
pub struct Clock {
    base_ms: Ms,
    began: Instant,
}

impl Clock {
    /// Starts a clock at the current system time.
    #[must_use]
    pub fn start() -> Self {
        let base = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Self { base_ms: u64::try_from(base.as_millis()).unwrap_or(0), began: Instant::now() }
    }

    /// Returns the system time in ms since 1970, for timestamps shared with other hosts. Unlike
    /// [`Self::now`], this is not monotonic.
    #[must_use]
    pub fn unix_ms(&self) -> Ms {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        u64::try_from(now.as_millis()).unwrap_or(0)
    }

    /// Returns the monotonic time, for measuring intervals on this host.
    #[must_use]
    pub fn now(&self) -> Ms {
        self.base_ms + u64::try_from(self.began.elapsed().as_millis()).unwrap_or(0)
    }
}

/// A closure that reads the scheduler's state on the scheduler task.
type Query = Box<dyn FnOnce(&Core, Ms) + Send>;

/// A message to the scheduler task.
#[expect(clippy::large_enum_variant, reason = "events are by far the commonest input")]
pub(crate) enum Input {
    Event(Event),
    /// A request from a peer or this node to run an instance.
    Reserve(Box<Reserve>, oneshot::Sender<Answer>),
    /// A peer, or this node itself, asks to stop an instance.
    Release(Release, oneshot::Sender<Answer>),
    /// A read-only query of the scheduler's state.
    Query(Query),
}

impl std::fmt::Debug for Input {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Event(_) => "Event",
            Self::Reserve(..) => "Reserve",
            Self::Release(..) => "Release",
            Self::Query(_) => "Query",
        })
    }
}

/// A handle for sending messages to the scheduler task and for spawning background tasks.
#[derive(Debug, Clone)]
pub(crate) struct Handle {
    pub(crate) inputs: mpsc::Sender<Input>,
    pub(crate) tasks: Spawner,
}

impl Handle {
    /// Sends an event to the scheduler. Does nothing if the node is shutting down.
    pub(crate) async fn event(&self, event: Event) {
        let _ = self.inputs.send(Input::Event(event)).await;
    }

    /// Runs a closure on the scheduler's state and returns its result, or `None` if the node is
    /// shutting down.
    pub(crate) async fn query<T: Send + 'static>(
        &self,
        query: impl FnOnce(&Core, Ms) -> T + Send + 'static,
    ) -> Option<T> {
        let (sender, receiver) = oneshot::channel();
        let query = Box::new(move |core: &Core, now: Ms| {
            let _ = sender.send(query(core, now));
        });
        self.inputs.send(Input::Query(query)).await.ok()?;
        receiver.await.ok()
    }
}

/// The kind of shutdown requested through the API.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum End {
    /// The process exits. The node stays a member, and its containers keep serving.
    Down,
    /// The process exits for a reboot once its replicas have moved or stopped. The node stays a
    /// member.
    Reboot,
    /// The node has left the mesh.
    Left,
}

/// The task that owns the scheduler and performs its actions.
struct Driver {
    core: Core,
    clock: Clock,
    me: NodeId,
    handle: Handle,
    writer: cluster::Writer,
    mesh: Mesh,
    worker: instances::worker::Worker,
    calls: HashMap<u64, oneshot::Sender<Answer>>,
    call_serial: u64,
    /// Wakes the task that updates network routing. Notified after each scheduler event that may
    /// change the routes.
    changed: Arc<Notify>,
    /// Woken together with `changed`, to update the backends of HTTP routes.
    edge: routes::edge::Edge,
    /// Set to true once the scheduler has loaded the replicated tables and the list of local
    /// containers.
    ready: tokio::sync::watch::Sender<bool>,
    /// True once the scheduler has had time after startup to synchronize with its peers, as
    /// reported by [`Core::settled`].
    settled: bool,
}

impl Driver {
    async fn run(mut self, mut inputs: mpsc::Receiver<Input>) {
        loop {
            while let Some(action) = self.core.poll_action() {
                self.act(action).await;
            }
            self.tell();
            let now = self.clock.now();
            let sleep = self.core.poll_timeout().map_or(SLEEP_MAX, |at| Duration::from_millis(at.saturating_sub(now)));
            tokio::select! {
                input = inputs.recv() => match input {
                    Some(input) => {
                        self.take(input);
                        // Take all queued inputs now, so that the scheduler plans once for the
                        // whole batch instead of once per input.
                        while let Ok(input) = inputs.try_recv() {
                            self.take(input);
                        }
                    }
                    None => return,
                },
                () = tokio::time::sleep(sleep.min(SLEEP_MAX)) => self.core.handle(self.clock.now(), Event::Tick),
            }
        }
    }

    /// Wakes waiting tasks at two points during startup: when the scheduler has loaded its local
    /// state (`ready`), and when it has had time to synchronize with peers (`settled`).
    fn tell(&mut self) {
        if self.core.ready() && !*self.ready.borrow() {
            self.ready.send_replace(true);
        }
        if self.core.settled() && !self.settled {
            self.settled = true;
            self.changed.notify_one();
            self.edge.wake();
        }
    }

    fn take(&mut self, input: Input) {
        let now = self.clock.now();
        match input {
            Input::Event(event) => {
                if let Event::Container { id, seen } | Event::Prepared { id, failure: Some(seen) } = &event {
                    self.span(id).in_scope(|| tell(seen));
                }
                let tells =
                    !matches!(event, Event::Tick | Event::Reserved { .. } | Event::Report(..) | Event::Observation(_));
                let note = services::events::describe(&self.core, &event, now);
                self.core.handle(now, event);
                if let Some(note) = note {
                    self.note(&note);
                }
                if tells {
                    self.changed.notify_one();
                    self.edge.wake();
                }
            }
            Input::Reserve(reserve, answer) => {
                let call = self.call(answer);
                self.core.handle(now, Event::Reserve(call, reserve));
            }
            Input::Release(release, answer) => {
                let call = self.call(answer);
                self.core.handle(now, Event::Release(call, release));
            }
            Input::Query(query) => query(&self.core, now),
        }
    }

    fn call(&mut self, answer: oneshot::Sender<Answer>) -> u64 {
        self.call_serial += 1;
        self.calls.insert(self.call_serial, answer);
        self.call_serial
    }

    /// Returns the tracing span for an instance id.
    fn span(&self, id: &str) -> Span {
        self.core.instance(id).map_or_else(|| info_span!("instance", id), instance_span)
    }

    /// Records one of the scheduler's explanatory messages (a [`Note`]) in the event journal.
    fn note(&self, note: &Note) {
        let name = &note.subject;
        let subject = match self.core.service(name) {
            Some((_, service)) => Subject::Service(name, Some(&service.revision)),
            None if name.parse::<p2p::NodeId>().is_ok() || name == "mesh" => Subject::Node(name),
            None if self.core.nodes().any(|node| node.name() == name) => Subject::Node(name),
            None => Subject::Service(name, None),
        };
        journal::note(note.kind, subject, &note.message);
    }

    async fn act(&mut self, action: Action) {
        match action {
            Action::PutInstance(row) => self.writer.put_instance(&row).await,
            Action::DropInstance(id) => self.writer.drop_instance(&self.me, &id).await,
            Action::PutRollout(name, row) => {
                debug!(service = name, revision = row.revision, generation = row.generation, "rollout written");
                self.writer.put_rollout(&name, &row).await;
            }
            Action::PutService(row) => self.writer.put_service(&row).await,
            Action::Settle(stands, settlement) => {
                let mesh = self.mesh.clone();
                let settle = async move { cluster::settle(&mesh, &stands, *settlement).await };
                self.handle.tasks.spawn("conflict", settle);
            }
            Action::Reserve(to, reserve) => {
                let (mesh, handle, me) = (self.mesh.clone(), self.handle.clone(), self.me.clone());
                self.handle.tasks.spawn("reservation", async move {
                    let id = reserve.id.clone();
                    let answer = cluster::ask_reserve(&mesh, &handle, &me, &to, reserve).await;
                    handle.event(Event::Reserved { id, answer }).await;
                });
            }
            Action::Release(to, release) => {
                let (mesh, handle, me) = (self.mesh.clone(), self.handle.clone(), self.me.clone());
                let release = async move { drop(cluster::ask_release(&mesh, &handle, &me, &to, release).await) };
                self.handle.tasks.spawn("release", release);
            }
            Action::Answer(call, answer) => {
                if let Some(sender) = self.calls.remove(&call) {
                    let _ = sender.send(answer);
                }
            }
            // Call the worker inside the instance's tracing span. The worker saves the span and
            // uses it for all later log lines about this instance.
            Action::Start(row, service) => instance_span(&row).in_scope(|| self.worker.start(*row, *service)),
            Action::Prepare(row, service) => instance_span(&row).in_scope(|| self.worker.prepare(*row, *service)),
            Action::Claim(row, service) => instance_span(&row).in_scope(|| self.worker.claim(*row, *service)),
            Action::Stop { id, grace_ms } => self.span(&id).in_scope(|| self.worker.stop(id, grace_ms)),
            Action::Remove(id) => self.span(&id).in_scope(|| self.worker.remove(id)),
            Action::Note(note) => self.note(&note),
        }
    }
}

/// Returns the tracing span for an instance. The span has `service` and `revision` fields, so that
/// users can search the logs of all nodes for one deployment.
fn instance_span(row: &InstanceRow) -> Span {
    let instance = row.slot.task_name(&row.service);
    info_span!("instance", service = row.service, revision = row.revision, instance, id = row.id)
}

/// Logs a change of container state.
fn tell(seen: &Observed) {
    match seen {
        Observed::Preparing => info!("fetching the image"),
        Observed::Starting => info!("starting"),
        Observed::Running { container, health, .. } => match health {
            HealthStatus::Starting => info!(container, "runs, not healthy yet"),
            HealthStatus::Unhealthy => warn!(container, "runs, and is unhealthy"),
            HealthStatus::None | HealthStatus::Healthy => info!(container, "runs"),
        },
        Observed::NoImage { message, .. } => warn!("failed to get the image: {message}"),
        Observed::NoSource { path } => warn!("failed to start: {path} does not exist on this host"),
        Observed::Ended { code: Some(0), .. } => info!("ended"),
        Observed::Ended { code: Some(code), message } => warn!(code, "ended: {message}"),
        Observed::Ended { code: None, message } => info!("ended: {message}"),
    }
}

/// Runs blocking work on the blocking thread pool, inside the current tracing span.
pub(crate) fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    let span = Span::current();
    tokio::task::spawn_blocking(move || span.in_scope(work))
}

/// Runs a blocking engine call with [`spawn_blocking`], converting a panic into an error.
pub(crate) async fn blocking<T: Send + 'static, E: From<HostError> + Send + 'static>(
    work: impl FnOnce() -> Result<T, E> + Send + 'static,
) -> Result<T, E> {
    spawn_blocking(work).await.unwrap_or_else(|error| Err(HostError::from(error).into()))
}

/// Returns a node's own labels with the operators' additions and removals applied.
#[must_use]
pub fn merged_labels(facts: &NodeFacts, policy: &service::NodePolicy) -> BTreeMap<String, String> {
    let mut labels = facts.labels.clone();
    labels.retain(|key, _| !policy.hidden_labels.contains(key));
    labels.extend(policy.labels.clone());
    labels
}
