//! The messages to the scheduler's task and to the process.

use base::request_slots;
use p2p::supervisor::Spawner;
use scheduler::core::{Core, Event};
use service::{Answer, Ms, Release, Reserve};
use tokio::sync::{mpsc, oneshot, watch};

/// A closure that reads the scheduler's state on the scheduler task.
type Query = Box<dyn FnOnce(&Core, Ms) + Send>;

/// A message to the scheduler task.
#[expect(clippy::large_enum_variant, reason = "events are by far the commonest input")]
#[expect(missing_debug_implementations, reason = "a query is a closure")]
pub enum Input {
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
pub struct Handle {
    pub inputs: mpsc::Sender<Input>,
    pub tasks: Spawner,
    /// Publishes [`scheduler::core::Cluster::version`], so that a task can wait for a change.
    pub version: watch::Sender<u64>,
    pub barrier: Barrier,
}

impl Handle {
    /// Sends an event to the scheduler. Does nothing if the node is shutting down.
    pub async fn event(&self, event: Event) {
        let _ = self.inputs.send(Input::Event(event)).await;
    }

    /// Runs a closure on the scheduler's state and returns its result, or `None` if the node is
    /// shutting down.
    pub async fn query<T: Send + 'static>(&self, query: impl FnOnce(&Core, Ms) -> T + Send + 'static) -> Option<T> {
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

/// Lets a task wait until the table changes so far are in the scheduler's queue. A later query then
/// sees them.
#[derive(Debug, Clone, Default)]
pub struct Barrier {
    /// The serial number of the latest request.
    pub(crate) requested: watch::Sender<u64>,
    /// The latest request that the changes of all tables have reached.
    pub(crate) reached: watch::Sender<u64>,
}

impl Barrier {
    /// Waits for the changes that the mesh has announced so far. Returns at once if no task follows
    /// the tables.
    pub async fn pass(&self) {
        let mut serial = 0;
        self.requested.send_modify(|requested| {
            *requested += 1;
            serial = *requested;
        });
        let mut reached = self.reached.subscribe();
        let is_reached = async { reached.wait_for(|reached| *reached >= serial).await.is_ok() };
        tokio::select! {
            _ = is_reached => {}
            () = self.requested.closed() => {}
        }
    }
}

/// The kind of shutdown that the API or a signal has requested.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum End {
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
