//! The parts of a starting node that the `start` function of each group takes.

use crate::handle::{Handle, Input};
use crate::options::Options;
use base::Clock;
use base::controller::{Controller, Controllers};
use base::symptoms::Symptoms;
use futures::future::BoxFuture;
use host::traits::Engine;
use kernel::sync::locked;
use p2p::Mesh;
use p2p::supervisor::Supervisor;
use service::NodeId;
use std::sync::{Arc, Mutex};
use tokio::sync::mpsc;

type Deferred = (&'static str, BoxFuture<'static, ()>);

/// Capacity of the scheduler's input channel.
const INPUTS_MAX: usize = 4_096;

/// A node that has joined its mesh, and has not yet announced itself to the other schedulers.
#[expect(missing_debug_implementations, reason = "it consists of handles")]
pub struct Startup {
    pub options: Options,
    pub mesh: Mesh,
    pub me: NodeId,
    pub clock: Clock,
    pub engine: Arc<dyn Engine>,
    pub handle: Handle,
    pub catalog: crate::catalog::Catalogs,
    pub controllers: Controllers,
    pub symptoms: Symptoms,
    /// The tasks that run already.
    pub tasks: Supervisor,
    /// The lock lets the closure for [`Self::control`] borrow the other fields.
    deferred: Mutex<Vec<Deferred>>,
}

impl Startup {
    /// Also returns the receiver of the messages that [`Self::handle`] sends to the scheduler.
    pub fn new(options: Options, mesh: Mesh, engine: Arc<dyn Engine>, clock: Clock) -> (Self, mpsc::Receiver<Input>) {
        let (inputs, receiver) = mpsc::channel(INPUTS_MAX);
        let tasks = Supervisor::default();
        let handle =
            Handle { inputs, tasks: tasks.spawner(), version: Default::default(), barrier: Default::default() };
        let me = NodeId::new(mesh.id());
        (
            Self {
                options,
                mesh,
                me,
                clock,
                engine,
                handle,
                catalog: Default::default(),
                controllers: Controllers::default(),
                symptoms: Symptoms::default(),
                tasks,
                deferred: Mutex::default(),
            },
            receiver,
        )
    }

    /// Adds a long-lived task that needs the scheduler's state or this node's published facts.
    pub fn defer(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        locked(&self.deferred).push((name, Box::pin(task)));
    }

    /// Adds a controller, which starts with the deferred tasks.
    pub fn control<F>(&self, name: &'static str, run: impl FnOnce(Controller) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        self.defer(name, run(self.controllers.add(name)));
    }

    /// Like [`Self::control`], for a controller that needs only the context of its feature.
    pub fn control_with<C, F>(&self, name: &'static str, context: &Arc<C>, run: fn(Controller, Arc<C>) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        self.control(name, |controller| run(controller, Arc::clone(context)));
    }

    /// Spawns the deferred tasks. Call it after the node has announced itself.
    pub fn spawn_deferred(&mut self) {
        for (name, task) in locked(&self.deferred).drain(..) {
            self.tasks.spawn(name, task);
        }
    }
}
