//! The parts of a starting node that the `start` function of each group takes.

use crate::host::traits::Engine;
use crate::{Clock, Handle, Input, Options};
use base::controller::{Controller, Controllers};
use base::symptoms::Symptoms;
use futures::future::BoxFuture;
use p2p::Mesh;
use p2p::supervisor::Supervisor;
use service::NodeId;
use std::sync::Arc;
use tokio::sync::mpsc;

/// Capacity of the scheduler's input channel.
const INPUTS_MAX: usize = 4_096;

/// A node that has joined its mesh, and has not yet announced itself to the other schedulers.
pub(crate) struct Startup {
    pub(crate) options: Options,
    pub(crate) mesh: Mesh,
    pub(crate) me: NodeId,
    pub(crate) clock: Clock,
    pub(crate) engine: Arc<dyn Engine>,
    pub(crate) handle: Handle,
    pub(crate) catalog: crate::catalog::Catalogs,
    pub(crate) controllers: Controllers,
    pub(crate) symptoms: Symptoms,
    /// The tasks that run already.
    pub(crate) tasks: Supervisor,
    deferred: Vec<(&'static str, BoxFuture<'static, ()>)>,
}

impl Startup {
    /// Also returns the receiver of the messages that [`Self::handle`] sends to the scheduler.
    pub(crate) fn new(
        options: Options,
        mesh: Mesh,
        engine: Arc<dyn Engine>,
        clock: Clock,
    ) -> (Self, mpsc::Receiver<Input>) {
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
                deferred: Vec::new(),
            },
            receiver,
        )
    }

    /// Adds a long-lived task that needs the scheduler's state or this node's published facts.
    pub(crate) fn defer(&mut self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        self.deferred.push((name, Box::pin(task)));
    }

    /// Adds a controller, which starts with the deferred tasks.
    pub(crate) fn control<C: Controller>(&mut self, controller: C) {
        self.deferred.push((C::NAME, self.controllers.drive(controller)));
    }

    /// Spawns the deferred tasks. Call it after the node has announced itself.
    pub(crate) fn spawn_deferred(&mut self) {
        for (name, task) in self.deferred.drain(..) {
            self.tasks.spawn(name, task);
        }
    }
}
