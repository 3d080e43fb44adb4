//! A node on which tests call operations.

use crate::idle::Idle;
use crate::samples::create;
use access::Role;
use base::Clock;
use base::journal::Journal;
use client::view::BackupStatus;
use client::{Problem, Request, request};
use cluster::{Input, Startup};
use futures::future::{BoxFuture, LocalBoxFuture};
use operation::{BackupReports, Operations, Principal};
use p2p::Mesh;
use p2p::mesh::Actor;
use service::{Level, NodeFacts, ServiceRow, ServiceSpec};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::mpsc;
use traffic::network::Network;

/// A real mesh of one node with its scheduler, and the features up to `services`.
///
/// It runs no containers and no deferred tasks, so a test takes the steps of controllers itself.
/// The tests of a higher feature build its context, and add its operations.
#[expect(missing_debug_implementations, reason = "it consists of handles")]
pub struct Bench {
    pub node: Startup,
    pub operations: Operations,
    pub shared: Arc<operation::Context>,
    pub images: Arc<images::Context>,
    pub storage: Arc<storage::Context>,
    pub traffic: Arc<traffic::Context>,
    pub replicas: Arc<replicas::Context>,
    pub services: Arc<services::Context>,
    pub journal: Arc<Journal>,
    /// Number of events that operations sent directly to the scheduler instead of writing to the
    /// replicated table.
    pub pushed: Arc<AtomicUsize>,
    _folder: tempfile::TempDir,
}

impl Bench {
    /// Starts the node `n1`.
    pub fn start() -> LocalBoxFuture<'static, Self> {
        // The box has the future compiled here, and not once more for each test program.
        Box::pin(Self::start_with(Clock::start(), Level::OWN))
    }

    /// Starts a node that reads `clock` and announces `level`.
    pub async fn start_with(clock: Clock, level: Level) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let mut options = crate::setup::options(folder.path());
        options.mesh.level = level.0;
        let mesh = Mesh::start(options.mesh.clone()).await.unwrap();
        let (mut node, inputs) = Startup::new(options, mesh, Arc::new(Idle::default()), clock);
        let facts = NodeFacts { v: 1, name: "n1".to_owned(), ..NodeFacts::default() };
        let secrets = secrets::start(&mut node).await.unwrap();
        let identity = cluster::accounts::start(&mut node).await.unwrap();
        let routes = traffic::routes::start(&mut node, secrets.clone(), identity.clone()).await.unwrap();
        let pushes = images::start(&mut node, secrets.clone(), Arc::default());
        let locks = cluster::locks::start(&mut node).await.unwrap();
        let templates = replicas::templates::Templates::start(&node, locks.clone()).await.unwrap();
        let registry = images::registry::start(&mut node).await.unwrap();
        let transfers = images::transfers::Transfers::start(&mut node, registry.clone()).await.unwrap();
        let runner =
            replicas::instances::start(&mut node, facts.clone(), secrets.clone(), templates, &pushes, transfers);
        let runner = runner.await.unwrap();
        let volumes = storage::volumes::start(&mut node, runner.fetches()).await.unwrap();
        let journal = Arc::new(Journal::new(clock));
        let edge = routes.edge;
        let fleet =
            fleet::start(&mut node, None, Box::new(edge.clone()), None, identity, Arc::clone(&journal)).await.unwrap();
        let writer = cluster::start(&mut node);
        services::start(&mut node, inputs, &facts, runner.clone(), edge.clone(), Network::detached(), &writer)
            .await
            .unwrap();

        // Only operations get the channel that counts.
        let (counting, pushed) = count_events(node.handle.inputs.clone());
        let direct = std::mem::replace(&mut node.handle.inputs, counting);
        let (shared, _) = operation::Context::new(&node, fleet.clone(), secrets, locks, Arc::clone(&journal));
        node.handle.inputs = direct;

        let images = Arc::new(images::Context { shared: Arc::clone(&shared), registry, pushes });
        let storage = Arc::new(storage::Context {
            shared: Arc::clone(&shared),
            volumes,
            backups: Arc::new(NoBackups),
            state: Default::default(),
        });
        let traffic = Arc::new(traffic::Context {
            shared: Arc::clone(&shared),
            edge,
            certificates: routes.certificates,
            network: Network::detached(),
        });
        let replicas = Arc::new(replicas::Context { shared: Arc::clone(&shared), runner });
        let services = Arc::new(services::Context {
            shared: Arc::clone(&shared),
            images: Arc::clone(&images),
            storage: Arc::clone(&storage),
            traffic: Arc::clone(&traffic),
            replicas: Arc::clone(&replicas),
            backups: Arc::new(NoBackups),
            state: Default::default(),
        });
        let mut operations = Operations::new(fleet);
        operation::serve_fleet(&mut operations);
        operation::serve(&mut operations, &shared);
        images::operations::serve(&mut operations, &images);
        storage::operations::serve(&mut operations, &storage);
        traffic::operations::serve(&mut operations, &traffic);
        replicas::operations::serve(&mut operations, &replicas);
        services::operations::serve(&mut operations, &services);
        Self {
            node,
            operations,
            shared,
            images,
            storage,
            traffic,
            replicas,
            services,
            journal,
            pushed,
            _folder: folder,
        }
    }

    /// Runs an operation as the operator `me`.
    pub async fn call<R: Request>(&self, request: R) -> Result<R::Response, Problem> {
        self.call_as(&operator("me"), request).await
    }

    /// Runs an operation, and returns the part of its response that `principal` may see.
    pub async fn call_as<R: Request>(&self, principal: &Principal, request: R) -> Result<R::Response, Problem> {
        // Unoptimized, a long test with these large futures would overflow its thread's stack.
        Box::pin(self.operations.answer(principal, request)).await?.into_value()
    }

    /// Returns a service as the scheduler sees it.
    pub async fn shown(&self, name: &str) -> Option<ServiceRow> {
        let name = name.to_owned();
        self.shared.handle.query(move |core, _| core.service(&name).map(|(row, _)| row.clone())).await.unwrap()
    }

    /// Waits until `what` holds, and panics after 20 s.
    pub async fn eventually(&self, what: impl AsyncFn() -> bool) {
        let wait = async {
            while !what().await {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(20), wait).await.expect("the condition holds within 20 s");
    }

    /// Creates the service `web`, starts a one-off task of it, and returns the spec of the task.
    pub async fn start_task(&self, service: ServiceSpec) -> ServiceSpec {
        self.call(create(service)).await.unwrap();
        let start = request::TaskStart { name: "web".to_owned(), body: client::view::TaskCreate::default() };
        self.call(start).await.unwrap().service.spec
    }
}

/// Returns a channel that leads to `scheduler`, and the number of events that have passed it.
fn count_events(scheduler: mpsc::Sender<Input>) -> (mpsc::Sender<Input>, Arc<AtomicUsize>) {
    let (sender, mut received) = mpsc::channel::<Input>(1_024);
    let count = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&count);
    tokio::spawn(async move {
        while let Some(input) = received.recv().await {
            counted.fetch_add(usize::from(matches!(input, Input::Event(_))), Ordering::Relaxed);
            let _ = scheduler.send(input).await;
        }
    });
    (sender, count)
}

/// Returns an operator of the whole mesh.
pub fn operator(who: &str) -> Principal {
    Principal::new(Actor { who: who.to_owned(), from: "here".to_owned() }, access::Rights::of(Role::Operator))
}

/// The reports of a node that makes no backups.
#[derive(Debug)]
pub struct NoBackups;

impl BackupReports for NoBackups {
    fn statuses(&self) -> BoxFuture<'_, Option<Vec<BackupStatus>>> {
        Box::pin(async { Some(Vec::new()) })
    }

    fn shown_statuses(&self) -> BoxFuture<'_, Vec<BackupStatus>> {
        Box::pin(async { Vec::new() })
    }

    fn store_warning<'a>(&'a self, _: &'a ServiceSpec) -> BoxFuture<'a, Option<String>> {
        Box::pin(async { None })
    }
}
