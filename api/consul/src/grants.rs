//! Serves the API inside each granted container of this host. See [`container::consul`].
//!
//! The sockets close with the node process, so a starting node looks for granted containers.

use crate::auth::{ContainerProject, Policy};
use crate::request::Shared;
use crate::server::{self, Budget, Listener};
use container::consul::ADDRESS;
use engine::{Engine, Grant};
use serve::limiter::Party;
use std::collections::{BTreeSet, HashMap};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{UnixListener, UnixStream};
use tokio::task::JoinSet;
use tokio::time::Instant;
use web::origin::Site;

/// The interval at which failed sockets are opened again, and those of vanished containers closed.
const CHECK_EVERY: Duration = Duration::from_secs(15);
/// The engine sends its message right after it has connected.
const MESSAGE_WITHIN: Duration = Duration::from_secs(2);
const ID_BYTES_MAX: u64 = 128;

/// The server in one container. Dropping it closes the socket and its connections.
struct Server {
    /// The inode of the network namespace. It is not reused while the socket is open.
    namespace: u64,
    _task: JoinSet<()>,
}

/// The state of a container, compared with its server.
enum Found {
    NoGrant,
    Served,
    Opened { grant: Grant, project: Option<ContainerProject>, namespace: u64, socket: std::net::TcpListener },
}

pub(crate) struct Grants {
    engine: Engine,
    shared: Arc<Shared>,
    /// Made for the first granted container.
    budget: Option<Budget>,
    /// By container id.
    servers: HashMap<String, Server>,
    failed: BTreeSet<String>,
}

impl Grants {
    pub(crate) fn new(engine: Engine, shared: Arc<Shared>) -> Self {
        Self { engine, shared, budget: None, servers: HashMap::new(), failed: BTreeSet::new() }
    }

    /// Follows the messages of the engine for as long as the node runs.
    pub(crate) async fn run(mut self, messages: UnixListener) {
        let engine = self.engine.clone();
        for id in tokio::task::spawn_blocking(move || engine.granted()).await.unwrap_or_default() {
            self.update(&id).await;
        }
        let mut next_check = Instant::now() + CHECK_EVERY;
        loop {
            let has_grants = !self.servers.is_empty() || !self.failed.is_empty();
            tokio::select! {
                accepted = messages.accept() => match accepted {
                    Ok((stream, _)) => drop(self.answer(stream).await),
                    Err(_) => tokio::time::sleep(MESSAGE_WITHIN).await,
                },
                () = tokio::time::sleep_until(next_check), if has_grants => {
                    for id in Vec::from_iter(self.servers.keys().chain(&self.failed).cloned()) {
                        self.update(&id).await;
                    }
                    next_check = Instant::now() + CHECK_EVERY;
                }
            }
        }
    }

    async fn answer(&mut self, mut stream: UnixStream) -> io::Result<()> {
        let mut id = String::new();
        tokio::time::timeout(MESSAGE_WITHIN, (&mut stream).take(ID_BYTES_MAX).read_to_string(&mut id)).await??;
        let error = self.update(&id).await;
        stream.write_all(error.unwrap_or_default().as_bytes()).await
    }

    /// Starts or stops the server of a container, and reports and returns a failure.
    async fn update(&mut self, id: &str) -> Option<String> {
        let error = self.try_update(id).await.err();
        let error = error.map(|error| format!("failed to listen on {ADDRESS} in the container {id:.12}: {error}"));
        self.failed.remove(id);
        self.failed.extend(error.is_some().then(|| id.to_owned()));
        self.shared.context.report_consul_listener(id, error.as_deref());
        error
    }

    async fn try_update(&mut self, id: &str) -> io::Result<()> {
        let engine = self.engine.clone();
        let container = id.to_owned();
        let served = self.servers.get(id).map(|server| server.namespace);
        match tokio::task::spawn_blocking(move || find(&engine, &container, served)).await?? {
            Found::NoGrant => drop(self.servers.remove(id)),
            Found::Served => {}
            Found::Opened { grant, project, namespace, socket } => {
                let party = project.as_ref().map_or(Party::Operators, |project| Party::Project(project.name.clone()));
                let listener = Listener::new(socket, self.budget.get_or_insert_with(Budget::new).clone(), party)?;
                let who = format!("{}{}", operation::Principal::CONTAINER, grant.name);
                let owner = catalog::registry::Owner::Container { id: id.to_owned(), netns: grant.netns };
                let policy = Policy { who, access: grant.access, project, owner, names: Site::Loopback };
                let mut task = JoinSet::new();
                task.spawn(listener.serve(None, policy, Arc::clone(&self.shared)));
                self.servers.insert(id.to_owned(), Server { namespace, _task: task });
            }
        }
        Ok(())
    }
}

/// Reads the grant of a container, and opens a socket unless its namespace is `served`.
fn find(engine: &Engine, id: &str, served: Option<u64>) -> io::Result<Found> {
    let Some(grant) = engine.grant(id).map_err(io::Error::other)? else { return Ok(Found::NoGrant) };
    let Some(file) = kernel::file::absent(std::fs::metadata(&grant.netns))? else { return Ok(Found::NoGrant) };
    let namespace = file.ino();
    if served == Some(namespace) {
        return Ok(Found::Served);
    }
    // These are the container's own labels, without those of its image.
    let labels = engine.load(id).map_err(io::Error::other)?.record.config.labels;
    let project = labels.get(service::PROJECT_LABEL).filter(|name| !name.is_empty()).map(|name| ContainerProject {
        name: name.clone(),
        id: labels.get(service::PROJECT_ID_LABEL).cloned().unwrap_or_default(),
    });
    let socket = kernel::netlink::in_namespace(&grant.netns, || server::bind(ADDRESS.into()))??;
    Ok(Found::Opened { grant, project, namespace, socket })
}
