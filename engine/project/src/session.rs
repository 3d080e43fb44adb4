//! The project that a command acts on, and the steps that change one of its containers.

use crate::error::Error;
use crate::frontend::{Event, Frontend, Object};
use crate::lock::ProjectLock;
use crate::member::Member;
use crate::parallel::{self, Semaphore};
use crate::progress::Progress;
use crate::source::{Hook, Source};
use compose::graph::{self, Direction, Graph};
use compose::labels;
use engine::container::record::Status;
use engine::{Engine, EngineError};
use std::collections::{BTreeMap, HashSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

/// Default number of containers that are created, started or removed at once. Removing a container
/// can take about 60 file descriptors, and the usual limit is 1024.
const PARALLEL: usize = 12;
/// Maximum number of containers of one service. It keeps a mistyped replica count from exhausting
/// the memory.
const REPLICAS_MAX: u32 = 10_000;

/// Selects whether containers created by `compose run` are included.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OneOffs {
    Include,
    Exclude,
}

/// The seconds that a container gets to stop, or `None` for its service's `stop_grace_period`.
pub type Timeout = Option<i64>;

/// A function that starts a container and returns the engine's warnings.
pub(crate) type Launcher<'a> = &'a (dyn Fn(&Member) -> Result<Vec<String>, EngineError> + Sync);

/// The engine on which projects run, and the settings that all operations share.
#[derive(Debug, Clone)]
pub struct Host {
    pub engine: Engine,
    pub frontend: Arc<dyn Frontend>,
    /// The socket that `use_api_socket` mounts.
    pub api_socket: PathBuf,
    /// If true, steps are reported but not performed.
    pub dry_run: bool,
    /// The maximum number of containers or images to work on at once.
    pub parallel: Option<usize>,
    /// If true, operations include the networks and volumes that no service uses.
    pub all_resources: bool,
}

/// A project, with everything that a command needs to act on it.
#[derive(Debug)]
pub struct Session {
    pub(crate) frontend: Arc<dyn Frontend>,
    pub(crate) api_socket: PathBuf,
    pub(crate) all_resources: bool,
    pub engine: Engine,
    pub name: String,
    /// The compose files, or `None` if the project is known only from its labels.
    pub(crate) source: Option<Source>,
    /// The enabled services.
    pub graph: Graph,
    pub progress: Progress,
    /// The time at which waiting for services fails (`--wait-timeout`).
    pub deadline: Option<Instant>,
    /// Replica counts from the command line.
    scale: BTreeMap<String, u32>,
    permits: Semaphore,
    /// If true, waiting for a container to stop takes a permit too.
    limits_stops: bool,
    cancelled: AtomicBool,
}

impl Session {
    /// Opens a project whose compose files have been read.
    pub fn of_files(source: Source, host: Host) -> Self {
        let session = Self::new(source.project.name.clone(), host);
        Self { graph: source.project.graph(), source: Some(source), ..session }
    }

    /// Opens a project without files. Its services are those of its containers.
    pub fn of_labels(name: String, host: Host) -> Result<Self, Error> {
        let session = Self::new(name, host);
        let services = session
            .members()?
            .into_iter()
            .map(|member| (member.service.clone(), graph::from_label(member.label(labels::DEPENDS_ON))));
        Ok(Self { graph: Graph::new(services.collect()), ..session })
    }

    fn new(name: String, host: Host) -> Self {
        let Host { engine, frontend, api_socket, dry_run, parallel, all_resources } = host;
        Self {
            engine,
            progress: Progress { frontend: frontend.clone(), quiet: false, dry_run },
            frontend,
            api_socket,
            all_resources,
            name,
            source: None,
            graph: Graph::default(),
            deadline: None,
            scale: BTreeMap::new(),
            permits: Semaphore::new(parallel.unwrap_or(PARALLEL)),
            limits_stops: parallel.is_some(),
            cancelled: AtomicBool::new(false),
        }
    }

    /// Fails unless the project has all of `services`.
    pub fn having(self, services: &[String]) -> Result<Self, Error> {
        let Some(missing) = services.iter().find(|service| !self.graph.contains(service)) else { return Ok(self) };
        let known = self.graph.services().collect::<Vec<_>>().join(", ");
        let hint = (!known.is_empty()).then(|| format!("project {} has these services: {known}", self.name));
        Err(Error::new(format!("no such service: {missing}")).maybe_hint(hint))
    }

    /// Overrides the replica counts of services.
    pub fn scaled(mut self, scale: &[(String, u32)]) -> Result<Self, Error> {
        self.scale = scale.iter().cloned().collect();
        self.having(&scale.iter().map(|(service, _)| service.clone()).collect::<Vec<_>>())
    }

    /// Returns the compose files, for commands that cannot work from labels.
    pub fn files(&self) -> Result<&Source, Error> {
        self.source.as_ref().ok_or_else(|| Error::new("this command needs a compose file").hint("name it with -f"))
    }

    /// Returns the named services, with their dependencies unless `no_deps` is set.
    pub fn selection(&self, names: &[String], no_deps: bool) -> Graph {
        if no_deps { self.graph.only(names) } else { self.graph.with_dependencies(names) }
    }

    /// Returns the number of containers that a service should have.
    pub(crate) fn replicas(&self, service: &str) -> Result<u32, Error> {
        let in_file = self.files()?.service(service)?.replicas();
        let count = self.scale.get(service).copied().unwrap_or(in_file);
        if count > REPLICAS_MAX {
            return Err(Error::new(format!("{count} replicas are more than the limit of {REPLICAS_MAX}")));
        }
        Ok(count)
    }

    /// Returns true if the compose file asks for at least one container of `service`.
    pub(crate) fn wants_containers(&self, service: &str) -> bool {
        self.replicas(service).is_ok_and(|count| count > 0)
    }

    /// Returns true if the project has this service, even if its profile is not enabled.
    pub(crate) fn declares(&self, service: &str) -> bool {
        self.source.as_ref().is_none_or(|Source { project, .. }| {
            project.services.contains_key(service) || project.disabled.contains_key(service)
        })
    }

    /// Returns true for a replica of an unknown service, and for an exited one-off container.
    pub(crate) fn is_orphan(&self, member: &Member) -> bool {
        if member.is_one_off() { member.status() == Status::Exited } else { !self.declares(&member.service) }
    }

    /// Returns true if `--remove-orphans` was given (`flag`) or `COMPOSE_REMOVE_ORPHANS` is set.
    pub(crate) fn removes_orphans(&self, flag: bool) -> bool {
        flag || self.is_enabled("COMPOSE_REMOVE_ORPHANS")
    }

    /// Returns true if a boolean variable is set in the environment or in the `.env` file.
    pub(crate) fn is_enabled(&self, variable: &str) -> bool {
        self.variable(variable).is_some_and(|value| ["1", "t", "true", "y"].contains(&value.to_lowercase().as_str()))
    }

    fn variable(&self, name: &str) -> Option<String> {
        self.source.as_ref().map_or_else(
            || self.frontend.variables().remove(name),
            |source| source.project.environment.get(name).cloned(),
        )
    }

    /// Completes `-e NAME` to `NAME=VALUE` if the variable is set.
    pub fn with_value(&self, entry: String) -> String {
        let value = (!entry.contains('=')).then(|| self.variable(&entry)).flatten();
        value.map_or_else(|| entry.clone(), |value| format!("{entry}={value}"))
    }

    /// Returns all containers of the project, including orphans.
    pub fn members(&self) -> Result<Vec<Member>, Error> {
        let mut members = Member::all(&self.engine, &*self.frontend)?;
        members.retain(|member| member.project == self.name);
        Ok(members)
    }

    /// Returns the containers of the services in `graph`.
    pub(crate) fn members_of(&self, graph: &Graph, one_offs: OneOffs) -> Result<Vec<Member>, Error> {
        let mut members = self.members()?;
        members
            .retain(|member| graph.contains(&member.service) && (one_offs == OneOffs::Include || !member.is_one_off()));
        Ok(members)
    }

    /// Returns the containers of the named services, or of all enabled services if none is named.
    pub fn select(&self, services: &[String], one_offs: OneOffs) -> Result<Vec<Member>, Error> {
        self.members_of(&self.graph.only(services), one_offs)
    }

    /// Returns the running replica of `service` with the number `index`, or else its first one.
    pub fn running(&self, service: &str, index: Option<u32>) -> Result<Member, Error> {
        let mut members = self.select(&[service.to_owned()], OneOffs::Include)?.into_iter();
        members.find(|member| member.is_active() && (index.is_none() || member.number == index)).ok_or_else(|| {
            let replica = index.map(|index| format!(" container #{index}")).unwrap_or_default();
            Error::new(format!("service {service:?} is not running{replica}"))
                .hint("`shoal compose ps -a` lists its containers")
        })
    }

    /// Waits until no other command is changing the project.
    pub(crate) fn lock(&self) -> Result<ProjectLock, Error> {
        ProjectLock::take(&self.engine.roots().run, &self.name)
    }

    /// Makes pending starts and waits return without doing anything.
    pub(crate) fn cancel(&self) {
        self.cancelled.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_cancelled(&self) -> bool {
        self.cancelled.load(Ordering::Relaxed)
    }

    /// Calls `work` for all items at once. An error does not stop the work on other items.
    pub(crate) fn each<T: Sync>(
        &self,
        items: &[T],
        work: impl Fn(&T) -> Result<(), Error> + Sync,
    ) -> Result<(), Error> {
        self.last_of(parallel::each(items.len(), &|index| work(&items[index])))
    }

    /// Calls `work` for the services of `graph`; see [`parallel::in_order`].
    pub(crate) fn in_order(
        &self,
        graph: &Graph,
        direction: Direction,
        work: impl Fn(&str) -> Result<(), Error> + Sync,
    ) -> Result<(), Error> {
        self.last_of(parallel::in_order(graph, direction, &work))
    }

    /// Reports all distinct errors but the last, and returns the last.
    fn last_of(&self, mut errors: Vec<Error>) -> Result<(), Error> {
        let mut seen = HashSet::new();
        errors.retain(|error| seen.insert(format!("{error:?}")));
        let last = errors.pop();
        errors.iter().for_each(|error| self.frontend.event(Event::Failed(error)));
        last.map_or(Ok(()), Err)
    }

    /// Runs `action` within the limit of `--parallel`.
    pub(crate) fn limited<T>(&self, action: impl FnOnce() -> T) -> T {
        self.permits.with(action)
    }

    /// Runs `action` on the container `name` and reports progress. `words` are the statuses
    /// before and after it, such as `Starting` and `Started`.
    pub(crate) fn change(
        &self,
        name: &str,
        words: [&str; 2],
        action: impl FnOnce() -> Result<(), EngineError>,
    ) -> Result<(), Error> {
        self.progress.step(Object::Container, name, words, || self.limited(action)).map_err(Error::from)
    }

    /// Starts a container and runs its `post_start` hooks.
    pub(crate) fn start(&self, member: &Member, launch: Launcher<'_>) -> Result<(), Error> {
        if self.is_cancelled() {
            return Ok(());
        }
        let start = || {
            self.change(member.name(), ["Starting", "Started"], || {
                launch(member).map(|notes| notes.iter().for_each(|note| self.frontend.warn(note)))
            })
            .map_err(|error| error.context(format!("failed to start container {}", member.name())))
        };
        if self.progress.dry_run || self.hooks(member, Hook::PostStart).is_empty() {
            return start();
        }
        // Two commands may try to start this container at once, and its hooks must run only once.
        // So check and start it under the project lock, and skip the hooks if it already runs.
        let lock = self.lock()?;
        if self.engine.load(member.id())?.state.status == Status::Running {
            return Ok(());
        }
        start()?;
        drop(lock);
        self.run_hooks(member, Hook::PostStart)
    }

    /// Restarts a container, with its hooks.
    pub(crate) fn restart(&self, member: &Member, timeout: Timeout) -> Result<(), Error> {
        self.run_pre_stop(member);
        self.progress.step(Object::Container, member.name(), ["Restarting", "Started"], || {
            self.waiting(|| self.engine.restart(member.id(), None, timeout))
                .map(|notes| notes.iter().for_each(|note| self.frontend.warn(note)))
                .map_err(Error::from)
        })?;
        self.run_hooks(member, Hook::PostStart)
    }

    /// Runs the `pre_stop` hooks of a container and stops it.
    pub(crate) fn stop(&self, member: &Member, timeout: Timeout) -> Result<(), Error> {
        self.progress
            .step(Object::Container, member.name(), ["Stopping", "Stopped"], || self.stop_silently(member, timeout))
    }

    /// Like [`Self::stop`], but reports no progress.
    pub(crate) fn stop_silently(&self, member: &Member, timeout: Timeout) -> Result<(), Error> {
        self.run_pre_stop(member);
        unless_gone(self.waiting(|| self.engine.stop(member.id(), None, timeout))).map_err(Error::from)
    }

    /// Stops and removes a container. `volumes` also removes its anonymous volumes.
    pub(crate) fn stop_and_remove(&self, member: &Member, timeout: Timeout, volumes: bool) -> Result<(), Error> {
        if member.is_active() {
            self.stop(member, timeout)?;
        }
        self.change(member.name(), ["Removing", "Removed"], || {
            unless_gone(self.engine.remove(member.id(), true, volumes))
        })
    }

    /// Runs an action that waits for a container to exit. The default limit on parallel actions
    /// does not apply, because containers would then be stopped in batches, and their grace periods
    /// would add up. An explicit `--parallel` does apply.
    fn waiting<T>(&self, action: impl FnOnce() -> T) -> T {
        if self.limits_stops { self.limited(action) } else { action() }
    }

    /// Runs the `pre_stop` hooks. A failure is reported, but must not keep the container running.
    fn run_pre_stop(&self, member: &Member) {
        if member.status() == Status::Running
            && !member.is_one_off()
            && let Err(error) = self.run_hooks(member, Hook::PreStop)
        {
            self.frontend.warn(&error.to_string());
        }
    }

    fn hooks(&self, member: &Member, hook: Hook) -> Vec<Vec<String>> {
        self.source.as_ref().map(|source| source.hooks(&member.service, hook, member.id())).unwrap_or_default()
    }

    /// Runs each hook as `shoal exec`. Its output is shown only if it fails.
    pub fn run_hooks(&self, member: &Member, hook: Hook) -> Result<(), Error> {
        for arguments in self.hooks(member, hook).iter().filter(|_| !self.progress.dry_run) {
            let output = self.frontend.shoal()?.arg("exec").args(arguments).output()?;
            if !output.status.success() {
                let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).trim().to_owned();
                let reason =
                    if text.is_empty() { output.status.to_string() } else { format!("{}: {text}", output.status) };
                return Err(Error::new(format!(
                    "failed to run the {} hook of {}: {reason}",
                    hook.key(),
                    member.name()
                )));
            }
        }
        Ok(())
    }
}

/// Turns a "no such container" error into success. If another command has already removed the
/// container, there is nothing left to stop or remove.
pub(crate) fn unless_gone(result: Result<(), EngineError>) -> Result<(), EngineError> {
    match result {
        Err(EngineError::NoSuchContainer { .. }) => Ok(()),
        other => other,
    }
}
