//! The parts that all operations share: the caller, the node's handles, and audited writes.

use super::turns::Turns;
use access::{Caller, Credential, ProjectRole, Rights, Role};
use base::Clock;
use base::journal::Journal;
use base::poll::{self, Attempts};
use base::tables::history::Histories;
use client::endpoint::Endpoint;
use client::permission::{self, Permission};
use client::{Problem, ProblemKind, Request};
use cluster::locks::Locks;
use cluster::{End, Handle, Startup};
use fleet::{Fleet, NodeProcess};
use futures::future::BoxFuture;
use host::traits::Engine;
use p2p::Mesh;
use p2p::mesh::{Actor, Durability, Written};
use p2p::supervisor::Spawner;
use scheduler::core::Core;
use secrets::Secrets;
use service::Ms;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::mpsc;

/// Maximum time that an API write waits for the local disk. After that, the client is told that the
/// outcome is unknown.
///
/// Replication to peers has a separate, much shorter timeout. If only replication times out, the
/// write succeeds and reports its durability as `local`.
const WRITE_WAIT_MS: u64 = 10_000;
/// Maximum time that an operation waits for the effect of its write, once the scheduler has the
/// write. The effect never appears if another write has replaced it.
const VISIBLE_WITHIN: Duration = Duration::from_secs(1);
const VISIBLE_POLL: Duration = Duration::from_millis(5);
/// Requests wait for the repair of a damaged table until this time after the node's start. A
/// member that runs has sent the lost rows by then.
const REPAIR_WITHIN: Duration = Duration::from_secs(10);
const REPAIR_POLL: Duration = Duration::from_millis(100);

/// An operation that needs a running node. `C` is the context of the feature that implements it.
pub trait Operation<C>: Request {
    /// Carries the operation out. Only other operations call this; see [`crate::Operations`].
    fn run(self, context: &Arc<C>, call: &Call) -> impl Future<Output = Result<Self::Response, Problem>> + Send;
}

/// An operation that also works on a host without a node.
///
/// `C` is the feature's context. It is not used, but Rust needs a local type in an implementation.
pub trait FleetOperation<C>: Request {
    /// Carries the operation out. Only other operations call this; see [`crate::Operations`].
    fn run(self, fleet: &Fleet, call: &Call) -> impl Future<Output = Result<Self::Response, Problem>> + Send;
}

/// The caller of an operation.
#[derive(Debug, Clone)]
pub struct Principal {
    /// The name and the address for the audit log.
    pub actor: Actor,
    pub rights: Rights,
    /// `None` for a caller whose connection is the proof, as on the unix socket.
    pub credential: Option<Credential>,
    /// True if the caller holds a session of the web page.
    pub is_page: bool,
}

/// The proof that a caller was authorized. An operation cannot run without one.
#[derive(Debug, Clone)]
pub struct Call {
    pub actor: Actor,
    pub rights: Rights,
    pub credential: Option<Credential>,
    /// Takes the kind and the JSON of each report, if the caller follows the operation's progress.
    pub(crate) progress: Option<mpsc::Sender<(&'static str, String)>>,
    /// True for the steps of a release whose result was checked for its quota and its schedules.
    pub is_checked_release: bool,
    /// True for the services that a restore brings back whatever their quotas are now.
    pub ignores_quotas: bool,
    /// The ports of a release's next steps that all nodes have just reported as free and reachable.
    pub free_ports: Vec<service::Port>,
    /// The names whose projects get the call's audit entries. They begin as those of the request.
    pub objects: Vec<String>,
}

impl Principal {
    /// The name of a caller without credentials. No user can have it.
    const ANONYMOUS: &str = "(anonymous)";
    /// The start of a granted container's name in the audit log. Its actions count as routine,
    /// because it could otherwise push all other entries out of that log.
    pub const CONTAINER: &str = "container ";

    /// Returns an authenticated caller that is not a web page.
    pub fn new(actor: Actor, rights: Rights) -> Self {
        Self { actor, rights, credential: None, is_page: false }
    }

    /// Returns a caller who has presented a password or a token at the address `from`.
    pub fn of(Caller { name, rights, credential }: Caller, from: String) -> Self {
        Self { credential: Some(credential), ..Self::new(Actor { who: name, from }, rights) }
    }

    /// Returns a caller without credentials, who may use only the endpoints for `Anyone`.
    pub fn anonymous(from: String) -> Self {
        Self::new(Actor { who: Self::ANONYMOUS.to_owned(), from }, Rights::default())
    }

    /// Fails if the caller may not use `endpoint`. Operations check this themselves, but a server
    /// can use it to refuse a request before it reads the body.
    pub fn check(&self, endpoint: &Endpoint) -> Result<(), Problem> {
        let Endpoint { method, path, permission, .. } = endpoint;
        if self.actor.who == Self::ANONYMOUS && *permission != Permission::Anyone {
            return Err(Problem::unauthenticated(format!(
                "{method} {path} needs credentials; use `shoal context login`"
            )));
        }
        if self.is_page && !endpoint.for_page {
            return Err(Problem::forbidden(format!("the web page may not use {method} {path}; use the command line")));
        }
        let needed = match permission {
            _ if permission.admits(&self.rights) => return Ok(()),
            Permission::Project(..) if self.rights.mesh.is_none() && self.rights.projects.is_empty() => {
                "a role in a project, and you have none; ask a project's administrator to add you".to_owned()
            }
            Permission::Project(role, _) if !self.rights.projects.is_empty() => {
                format!("the role {} in a project", permission::role_name(*role))
            }
            _ if permission.is_for_readers() => "a reader or an operator of the whole mesh".to_owned(),
            _ => "an operator".to_owned(),
        };
        Err(Problem::forbidden(format!("{method} {path} needs {needed}")))
    }

    /// Fails unless the caller may use the request's endpoint on the objects that it names.
    pub fn authorize<R: Request>(&self, request: &R) -> Result<Call, Problem> {
        self.authorize_names(R::ENDPOINT, &request.names())
    }

    pub(crate) fn authorize_names(&self, endpoint: &Endpoint, names: &[Option<&str>]) -> Result<Call, Problem> {
        let call = self.admit(endpoint)?;
        endpoint.permission.check_names(&self.rights, names)?;
        Ok(call.about(names.iter().flatten()))
    }

    /// Does the first half of [`Self::authorize`]. The caller must check the request's names.
    pub fn admit(&self, endpoint: &Endpoint) -> Result<Call, Problem> {
        self.check(endpoint)?;
        let Self { actor, rights, credential, is_page: _ } = self.clone();
        Ok(Call {
            actor,
            rights,
            credential,
            progress: None,
            is_checked_release: false,
            ignores_quotas: false,
            free_ports: Vec::new(),
            objects: Vec::new(),
        })
    }
}

impl Call {
    /// Returns the call for an action on the objects `names`, if its request does not declare them.
    pub fn about(&self, names: impl IntoIterator<Item = impl ToString>) -> Self {
        Self { objects: names.into_iter().map(|name| name.to_string()).collect(), ..self.clone() }
    }

    /// Returns the same authorization for the steps of a release that was checked as a whole.
    /// They may exceed the quota, because one service may grow before another shrinks.
    pub fn for_checked_release(&self) -> Self {
        Self { is_checked_release: true, ..self.clone() }
    }

    /// Returns the call of the controller `name`, which the audit log shows as the user.
    pub fn of_controller(name: &str) -> Self {
        let actor = Actor { who: name.to_owned(), from: "node".to_owned() };
        Self {
            actor,
            rights: Rights::of(Role::Operator),
            credential: None,
            progress: None,
            is_checked_release: false,
            ignores_quotas: false,
            free_ports: Vec::new(),
            objects: Vec::new(),
        }
    }

    /// Returns the call of a restore, which brings services back whatever their quotas are now.
    pub fn ignoring_quotas(&self) -> Self {
        Self { ignores_quotas: true, ..self.for_checked_release() }
    }

    /// Fails unless the caller has `role` for the object `name`.
    pub fn require(&self, role: ProjectRole, name: &str) -> Result<(), Problem> {
        permission::require(&self.rights, role, name)
    }

    /// Reduces the result of an operation to the objects that the caller may see.
    pub fn restrict<R: Request>(&self, result: Result<R::Response, Problem>) -> Result<R::Response, Problem> {
        let mut response = result.map_err(|problem| problem.reveal(&self.rights))?;
        match R::ENDPOINT.permission.filter(&self.rights) {
            Some(rights) if !R::restrict(&mut response, &rights) => {
                Err(Problem::not_found("there is no such object in your projects"))
            }
            _ => Ok(response),
        }
    }
}

/// The handles that the operations of every feature use.
pub struct Context {
    pub mesh: Mesh,
    pub handle: Handle,
    pub clock: Clock,
    pub controllers: base::controller::Controllers,
    /// The nodes and service instances, in Consul's terms.
    pub catalog: cluster::catalog::Catalogs,
    /// The consensus group, which holds sessions, locks and compare-and-set keys.
    pub locks: Locks,
    /// This host and the other members, for the operations that also work without a node.
    pub fleet: Fleet,
    /// Prevents two concurrent requests from assigning the same port, address or subnet,
    /// and a network from being removed while a service joins it. Services are looked up in the
    /// scheduler's state, so a request holds this lock until its service has appeared there.
    pub admission: Turns,
    /// Read-locked by each remote command that stops this node, until its client has the result.
    pub stopping_commands: Arc<tokio::sync::RwLock<()>>,
    pub(crate) journal: Arc<Journal>,
    pub(crate) histories: Histories,
    engine: Arc<dyn Engine>,
    secrets: Secrets,
    /// Asks the process to shut down.
    shutdown: mpsc::Sender<End>,
}

impl std::fmt::Debug for Context {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Context").field("node", &self.id()).finish_non_exhaustive()
    }
}

/// Lets the context of a feature stand for the [`Context`] in its field `shared`.
#[macro_export]
macro_rules! extend_context {
    ($feature:ty) => {
        impl std::ops::Deref for $feature {
            type Target = std::sync::Arc<$crate::Context>;

            fn deref(&self) -> &Self::Target {
                &self.shared
            }
        }
    };
}

impl Context {
    /// Also returns the receiver of the shutdown that an operation requests.
    pub fn new(
        node: &Startup,
        fleet: Fleet,
        secrets: Secrets,
        locks: Locks,
        journal: Arc<Journal>,
    ) -> (Arc<Self>, mpsc::Receiver<End>) {
        let (shutdown, ended) = mpsc::channel(1);
        let context = Self {
            mesh: node.mesh.clone(),
            handle: node.handle.clone(),
            clock: node.clock,
            controllers: node.controllers.clone(),
            catalog: node.catalog.clone(),
            locks,
            fleet,
            admission: Turns::default(),
            stopping_commands: Arc::default(),
            journal,
            histories: Histories::default(),
            engine: Arc::clone(&node.engine),
            secrets,
            shutdown,
        };
        (Arc::new(context), ended)
    }

    /// Returns this host's container engine. Its methods block.
    pub fn engine(&self) -> Arc<dyn Engine> {
        Arc::clone(&self.engine)
    }

    /// Returns the store of secrets and configs.
    pub fn secrets(&self) -> &Secrets {
        &self.secrets
    }

    /// Fails if this node is a worker and lacks the rows that `endpoint` needs.
    pub async fn check_member(&self, endpoint: &Endpoint) -> Result<(), Problem> {
        if self.needs_member(endpoint).await? {
            return Err(Problem::forbidden("this node is a worker; ask a member"));
        }
        Ok(())
    }

    /// Waits for the repair of a damaged table, if `endpoint` needs all rows.
    pub(crate) async fn await_repair(&self, endpoint: &Endpoint) -> Result<(), Problem> {
        if !endpoint.needs_all_rows {
            return Ok(());
        }
        let mut attempts = Attempts::within(REPAIR_WITHIN.saturating_sub(self.clock.uptime()), REPAIR_POLL);
        while attempts.next().await {
            let store = self.mesh.store_status().await?;
            if !store.is_incomplete {
                if store.damage.is_some() {
                    self.handle.barrier.pass().await;
                }
                return Ok(());
            }
        }
        Err(Problem::refused(
            "this node's table is damaged, and no member has repaired it; start a stopped member, or restore a \
             backup: shoal backup mesh restore FILE, or --from REPOSITORY --key-file FILE",
        ))
    }

    /// Returns true if this node is a worker, and lacks the rows that `endpoint` needs.
    pub async fn needs_member(&self, endpoint: &Endpoint) -> Result<bool, Problem> {
        Ok(endpoint.needs_member && self.mesh.role(self.id()).await? < p2p::membership::Role::Member)
    }

    /// Returns the id of this node.
    pub fn id(&self) -> p2p::NodeId {
        self.mesh.id()
    }

    /// Returns a spawner whose tasks end with the node.
    pub fn tasks(&self) -> &Spawner {
        &self.handle.tasks
    }

    /// Counts a request to an API. Returns the id that the caller supplied, or generates one.
    pub fn request_id(&self, given: Option<&str>) -> String {
        let serial = self.process().api_requests.fetch_add(1, Ordering::Relaxed);
        given.filter(|id| id.len() <= 64).map_or_else(|| format!("{:x}-{serial:x}", self.clock.now()), str::to_owned)
    }

    /// Counts a failed request to an API.
    pub fn count_failure(&self) {
        self.process().api_failures.fetch_add(1, Ordering::Relaxed);
    }

    /// Sets or clears the error of one listener of Consul's API, which becomes a health condition.
    pub fn report_consul_listener(&self, listener: &str, error: Option<&str>) {
        let mut errors = kernel::sync::locked(&self.process().consul_errors);
        errors.remove(listener);
        errors.extend(error.map(|error| (listener.to_owned(), host::error::brief(error))));
    }

    /// Returns the parts of this node that the fleet's requests use.
    pub fn process(&self) -> &NodeProcess {
        self.fleet.process().expect("the fleet of a node has its process")
    }

    /// Shuts the node down after a short delay, so that the current response can be sent.
    pub fn end(&self, end: End) {
        let Ok(permit) = self.shutdown.clone().try_reserve_owned() else { return };
        self.tasks().spawn("end", async move {
            tokio::time::sleep(Duration::from_millis(100)).await;
            permit.send(end);
        });
    }

    /// Runs a closure on the scheduler's state.
    pub async fn query<T: Send + 'static>(
        &self,
        query: impl FnOnce(&Core, Ms) -> T + Send + 'static,
    ) -> Result<T, Problem> {
        self.handle.query(query).await.ok_or_else(Problem::ending)
    }

    /// Waits until the scheduler has this node's writes so far, and then up to [`VISIBLE_WITHIN`]
    /// until `condition` holds for its state.
    pub async fn wait_until(&self, condition: impl Fn(&Core) -> bool + Clone + Send + 'static) {
        self.wait_within(VISIBLE_WITHIN, condition).await;
    }

    /// Waits until the scheduler has this node's writes, then up to `limit` for `condition`.
    pub async fn wait_within(&self, limit: Duration, condition: impl Fn(&Core) -> bool + Clone + Send + 'static) {
        self.handle.barrier.pass().await;
        let mut attempts = Attempts::within(limit, VISIBLE_POLL);
        while attempts.next().await {
            let condition = condition.clone();
            if self.handle.query(move |core, _| condition(core)).await != Some(false) {
                return;
            }
        }
    }

    /// Fails if a member has a level below `needed`, and would misread `subject`.
    pub async fn require_level(&self, needed: service::Level, subject: &str) -> Result<(), Problem> {
        let checked = p2p::membership::check_level(&self.mesh.members().await?, needed.0);
        checked.map_err(|error| Problem::refused(format!("{subject}: {error}")))
    }

    /// Records an action that writes no row in the audit log.
    pub async fn audit(&self, call: &Call, action: &str) -> Result<(), Problem> {
        Ok(self.fleet.audit_about(&call.actor, action.to_owned(), &call.objects).await?)
    }

    /// Applies a caller's write or deletion, with its audit entry.
    pub fn write<'a>(&'a self, call: &'a Call, write: base::tables::Write) -> BoxFuture<'a, Result<Written, Problem>> {
        Box::pin(async move {
            if !write.is_deletion() {
                super::deleted_rows::check_new_row(&self.mesh, &call.rights, write.key()).await?;
            }
            self.apply(write.by(call.actor.clone())).await
        })
    }

    /// Applies a write through [`Self::confirm`], and adds no audit entry.
    pub async fn apply(&self, write: base::tables::Write) -> Result<Written, Problem> {
        let mesh = self.mesh.clone();
        self.confirm(Box::pin(async move { write.apply(&mesh).await })).await
    }

    /// Runs a write in its own task, so that it continues if the client disconnects. Fails if the
    /// local disk does not confirm it in time.
    pub async fn confirm(
        &self,
        write: BoxFuture<'static, Result<Written, p2p::mesh::Error>>,
    ) -> Result<Written, Problem> {
        let task = self.tasks().run("API write", write);
        let Some(written) = poll::while_awake(Duration::from_millis(WRITE_WAIT_MS), task).await else {
            let detail = format!(
                "this node's disk has not confirmed the write within {WRITE_WAIT_MS} ms; it may still succeed, so \
                 check before retrying"
            );
            return Err(Problem::new(ProblemKind::Unavailable, "the disk is slow", detail));
        };
        Ok(written.map_err(|_| Problem::ending())??)
    }
}

/// Returns an optional argument, unless it is empty.
pub fn given(text: &Option<String>) -> Option<&str> {
    text.as_deref().filter(|text| !text.is_empty())
}

/// Returns the API name of a durability level.
pub fn durability_name(durability: Durability) -> String {
    match durability {
        Durability::Replicated => "replicated",
        Durability::Local => "local",
        Durability::Remote => "remote",
    }
    .to_owned()
}
