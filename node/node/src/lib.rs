//! The node process. Each host of a mesh runs one.
//!
//! The process connects the scheduler ([`scheduler::core::Core`]) to the other nodes ([`cluster`]),
//! to the host's containers ([`instances`]) and to the APIs ([`operation`]). A single task owns the
//! scheduler and receives messages over a bounded channel.
//!
//! Containers keep running if the node process crashes. The process resumes managing them when it
//! restarts.

// The futures of operations nest deeply.
#![recursion_limit = "256"]

mod accounts;
pub mod adapter;
mod alerts;
mod backups;
pub mod catalog;
mod catalog_tasks;
pub mod cluster;
mod consul_dns;
pub mod error;
pub mod fleet;
mod forward;
mod health;
pub mod host;
pub mod images;
pub mod instances;
mod intake;
pub mod journal;
mod keyed_locks;
mod leave;
pub mod locks;
pub mod network;
mod notifications;
pub mod operation;
mod outbound;
mod party;
mod probe;
mod process;
mod project_policies;
mod recorder;
mod registrations;
mod registry;
pub mod routes;
#[cfg(test)]
mod samples;
pub mod secrets;
pub mod services;
mod startup;
mod streams;
mod templates;
pub mod volumes;
mod worker_addresses;
mod worker_calls;
mod workers;

pub use self::alerts::files::parse as parse_rules;
pub use base::request_slots;
pub use leave::{ForgetError, forget_mesh};
pub use process::Process;

use error::HostError;
use p2p::supervisor::Spawner;
use scheduler::core::{Core, Event};
use service::{Answer, Ms, NodeFacts, Release, Reserve};
use std::collections::BTreeMap;
use std::path::PathBuf;
use thiserror::Error;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tracing::Span;

/// Options for running a node.
#[derive(Debug, Clone)]
pub struct Options {
    /// The mesh's configuration: folder, name, site, labels, addresses, token.
    pub mesh: p2p::mesh::Config,
    /// The path of the API's unix socket.
    pub socket: PathBuf,

    /// The resources that services may reserve. Detected from the host if absent.
    pub capacity: Option<container::Amount>,
    /// The generic resources that the node offers, each as `KIND=COUNT` or `KIND=NAME`.
    pub generic_resources: std::collections::BTreeSet<String>,
    /// The IPv4 range of a new mesh. A node that joins one takes the range of its members.
    pub range: Option<ipnet::Ipv4Net>,
    /// True if traffic to the nodes of this site that say so too needs no encryption.
    pub is_lan_trusted: bool,
    /// The settings for ordering certificates. Without them, this node orders none.
    pub acme: Option<routes::certificates::Acme>,
    /// The address on which the node accepts GELF messages, over UDP and TCP.
    pub gelf: Option<std::net::SocketAddr>,
    /// The URL of `--consul`. With one, the node registers its containers as Registrator would.
    pub consul_url: Option<String>,
    /// The address on which the node answers the queries of hosts for `*.consul`.
    pub consul_dns: Option<std::net::SocketAddr>,
}

/// An error that prevents a node from starting or forces it to exit.
#[derive(Debug, Error)]
pub enum NodeError {
    /// The mesh could not be started or joined.
    #[error("failed to start the node: {0}")]
    Mesh(#[from] p2p::mesh::Error),

    /// The host may still have credentials of an earlier mesh, which a new one would make valid.
    #[error(
        "failed to end the passwords and tokens of an earlier mesh, so this host has entered no mesh: {0}; \
         correct that, and repeat the command"
    )]
    Accounts(identity::StoreError),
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
}

/// A monotonic millisecond clock. It starts at the current Unix time and is not affected by later
/// changes to the system clock. It follows tokio's clock, which a test can pause.
#[derive(Debug, Clone, Copy)]
pub struct Clock {
    base_ms: Ms,
    began: Instant,
}

impl Clock {
    /// Starts a clock at the current system time.
    #[must_use]
    pub fn start() -> Self {
        Self { base_ms: kernel::time::now_ms(), began: Instant::now() }
    }

    /// Returns the system time in ms since 1970, for timestamps shared with other hosts. Unlike
    /// [`Self::now`], this is not monotonic.
    #[must_use]
    pub fn unix_ms(&self) -> Ms {
        kernel::time::now_ms()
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

/// A handle for sending messages to the scheduler task and for spawning background tasks.
#[derive(Debug, Clone)]
pub(crate) struct Handle {
    pub(crate) inputs: mpsc::Sender<Input>,
    pub(crate) tasks: Spawner,
    /// Publishes [`scheduler::core::Cluster::version`], so that a task can wait for a change.
    pub(crate) version: watch::Sender<u64>,
    pub(crate) barrier: cluster::tables::Barrier,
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
        let permit = request_slots::query_slot().await;
        let (sender, receiver) = oneshot::channel();
        let query = Box::new(move |core: &Core, now: Ms| {
            let _permit = permit;
            let _ = sender.send(query(core, now));
        });
        self.inputs.send(Input::Query(query)).await.ok()?;
        receiver.await.ok()
    }
}

/// The kind of shutdown that the API or a signal has requested.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum End {
    /// The process exits. The node stays a member, and its containers keep serving.
    Down,
    /// The process exits for a reboot once its replicas have moved or stopped. The node stays a
    /// member.
    Reboot,
    /// Like `Reboot`, but the host already shuts down, and no command has handed anything over.
    Shutdown,
    /// The node has left the mesh.
    Left,
}

/// Runs blocking work on the blocking thread pool, inside the current tracing span. The thread
/// keeps the slots of the current API request.
pub(crate) fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    let span = Span::current();
    let slots = request_slots::RequestSlots::current();
    let unwanted = slots.unwanted.clone().unwrap_or_default();
    let work = move || image::store::reserve::cancellable(unwanted, work);
    tokio::task::spawn_blocking(move || (span.in_scope(work), slots).0)
}

/// Runs a blocking engine call with [`spawn_blocking`], converting a panic into an error.
pub(crate) async fn blocking<T: Send + 'static, E: From<HostError> + Send + 'static>(
    work: impl FnOnce() -> Result<T, E> + Send + 'static,
) -> Result<T, E> {
    spawn_blocking(work).await.unwrap_or_else(|error| Err(HostError::from(error).into()))
}

/// Runs a transfer on a runtime of its own. The node's runtime may shut down first, and its timers
/// would then panic.
pub(crate) fn block_on<T>(transfer: impl Future<Output = T>) -> Result<T, HostError> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .thread_stack_size(::engine::WALK_STACK_BYTES)
        .enable_all()
        .build();
    let runtime = runtime.map_err(HostError::of)?;
    let result = runtime.block_on(transfer);
    // Do not wait for a name lookup that has timed out.
    runtime.shutdown_background();
    Ok(result)
}

/// Returns a node's own labels with the operators' additions and removals applied.
#[must_use]
pub fn merged_labels(facts: &NodeFacts, policy: &service::NodePolicy) -> BTreeMap<String, String> {
    let mut labels = facts.labels.clone();
    labels.retain(|key, _| !policy.hidden_labels.contains(key));
    labels.extend(policy.labels.clone());
    labels
}

#[cfg(test)]
mod tests {
    use base::request_slots::RequestSlots;
    use serve::limiter::{Limiter, Party};
    use std::sync::Arc;
    use std::sync::atomic::AtomicBool;

    #[tokio::test]
    async fn a_thread_keeps_the_slot_of_its_ended_request() {
        let limiter = Limiter::new(2, 0);
        let party = Party::named("project:test");
        let mut slots = RequestSlots::default();
        slots.add(&limiter, &party).await.unwrap();
        let (release, released) = std::sync::mpsc::channel::<()>();
        slots.hold(async move { drop(crate::spawn_blocking(move || released.recv())) }).await;
        assert!(limiter.try_acquire(&party).is_none());
        assert!(limiter.try_acquire(&Party::named("project:prod")).is_some());
        drop(release);
        RequestSlots::default().add(&limiter, &party).await.unwrap();
    }

    #[tokio::test]
    async fn the_threads_of_an_unwanted_fetch_read_no_layer() {
        let unpack = || {
            let folder = tempfile::tempdir().unwrap();
            let store = image::Store::open(&folder.path().join("images")).unwrap().leased();
            let blob = store.put("application/vnd.oci.image.layer.v1.tar", &[0; 1024]).unwrap();
            let store = store.within_share("shop", Default::default(), Default::default());
            let form = image::store::layers::Form::Directory;
            let layer = store.ensure_layer(&blob, &blob.digest, form, &image::progress::Silent);
            layer.err().map(|error| text::error::chain(&error)).unwrap_or_default()
        };
        let slots = RequestSlots::default().until(&Arc::new(AtomicBool::new(true)));
        let refusal = slots.hold(async { crate::spawn_blocking(unpack).await.unwrap() }).await;
        assert!(refusal.contains("no replica needs it"), "{refusal}");
    }
}
