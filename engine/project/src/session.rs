//! The project that a command acts on, and the steps that change one of its containers.

use super::lifecycle::Timeout;
use super::lock::ProjectLock;
use super::member::Member;
use super::order::Launcher;
use super::parallel::Semaphore;
use super::progress::Progress;
use super::source::{Hook, Source};
use crate::commands::Global;
use crate::commands::container::{explain, open, warn};
use crate::error::Error;
use crate::remote::caller;
use compose::graph::{self, Graph};
use compose::labels;
use engine::container::record::Status;
use engine::{Engine, EngineError};
use std::collections::BTreeMap;
use std::io::IsTerminal;
use std::process::{Command, Stdio};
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
pub(super) enum OneOffs {
    Include,
    Exclude,
}

/// A project, with everything that a command needs to act on it.
#[derive(Debug)]
pub(super) struct Session<'a> {
    pub(super) global: &'a Global,
    pub(super) engine: Engine,
    pub(super) name: String,
    /// The compose files, or `None` if the project is known only from its labels.
    pub(super) source: Option<Source>,
    /// The enabled services.
    pub(super) graph: Graph,
    pub(super) progress: Progress,
    /// The time at which waiting for services fails (`--wait-timeout`).
    pub(super) deadline: Option<Instant>,
    /// Replica counts from the command line.
    scale: BTreeMap<String, u32>,
    permits: Semaphore,
    cancelled: AtomicBool,
}

impl<'a> Session<'a> {
    /// Opens a project from its compose files. The profiles of the named `services` are enabled.
    pub(super) fn load(global: &'a Global, services: &[String]) -> Result<Self, Error> {
        Self::of_files(global, Source::load(&global.compose.project, services)?)?.having(services)
    }

    /// Opens a project like [`Self::load`]. As in docker compose, a project name without `--file`
    /// means that no file is read, and that the services are those of the existing containers.
    pub(super) fn open(global: &'a Global, services: &[String]) -> Result<Self, Error> {
        let source = match global.compose.name_without_files()? {
            Some(name) => return Self::of_labels(global, name)?.having(services),
            None => Source::load(&global.compose.project, services),
        };
        // If the compose files cannot be loaded but `COMPOSE_PROJECT_NAME` is set, find the project
        // through the labels of its containers instead.
        let name = caller::variable("COMPOSE_PROJECT_NAME").filter(|name| compose::check_project_name(name).is_ok());
        match (source, name) {
            (Err(_), Some(name)) if global.compose.project.file.is_empty() => Self::of_labels(global, name),
            (source, _) => Self::of_files(global, source?),
        }?
        .having(services)
    }

    /// Opens a project whose compose files have been read.
    pub(super) fn of_files(global: &'a Global, source: Source) -> Result<Self, Error> {
        let (name, graph) = (source.project.name.clone(), source.project.graph());
        Self::new(global, name, Some(source), graph)
    }

    fn of_labels(global: &'a Global, name: String) -> Result<Self, Error> {
        let mut session = Self::new(global, name, None, Graph::default())?;
        let dependencies =
            |member: Member| (member.service.clone(), graph::from_label(member.label(labels::DEPENDS_ON)));
        session.graph = Graph::new(session.members()?.into_iter().map(dependencies).collect());
        Ok(session)
    }

    fn new(global: &'a Global, name: String, source: Option<Source>, graph: Graph) -> Result<Self, Error> {
        let flags = &global.compose;
        Ok(Self {
            global,
            engine: open(global)?,
            name,
            source,
            graph,
            progress: Progress { style: flags.progress, dry_run: flags.dry_run },
            deadline: None,
            scale: BTreeMap::new(),
            permits: Semaphore::new(flags.parallel().unwrap_or(PARALLEL)),
            cancelled: AtomicBool::new(false),
        })
    }

    /// Fails unless the project has all of `services`.
    fn having(self, services: &[String]) -> Result<Self, Error> {
        let Some(missing) = services.iter().find(|service| !self.graph.contains(service)) else { return Ok(self) };
        let known = self.graph.services().collect::<Vec<_>>().join(", ");
        let hint = (!known.is_empty()).then(|| format!("project {} has these services: {known}", self.name));
        Err(Error::new(format!("no such service: {missing}")).maybe_hint(hint))
    }

    /// Overrides the replica counts of services.
    pub(super) fn scaled(mut self, scale: &[(String, u32)]) -> Result<Self, Error> {
        self.scale = scale.iter().cloned().collect();
        self.having(&scale.iter().map(|(service, _)| service.clone()).collect::<Vec<_>>())
    }

    /// Returns the compose files, for commands that cannot work from labels.
    pub(super) fn files(&self) -> Result<&Source, Error> {
        self.source.as_ref().ok_or_else(|| Error::new("this command needs a compose file").hint("name it with -f"))
    }

    /// Returns the named services, with their dependencies unless `no_deps` is set.
    pub(super) fn selection(&self, names: &[String], no_deps: bool) -> Graph {
        if no_deps { self.graph.only(names) } else { self.graph.with_dependencies(names) }
    }

    /// Returns the number of containers that a service should have.
    pub(super) fn replicas(&self, service: &str) -> Result<u32, Error> {
        let in_file = self.files()?.service(service)?.replicas();
        let count = self.scale.get(service).copied().unwrap_or(in_file);
        if count > REPLICAS_MAX {
            return Err(Error::new(format!("{count} replicas are more than the limit of {REPLICAS_MAX}")));
        }
        Ok(count)
    }

    /// Returns true if the compose file asks for at least one container of `service`.
    pub(super) fn wants_containers(&self, service: &str) -> bool {
        self.replicas(service).is_ok_and(|count| count > 0)
    }

    /// Returns true if the project has this service, even if its profile is not enabled.
    pub(super) fn declares(&self, service: &str) -> bool {
        self.source.as_ref().is_none_or(|Source { project }| {
            project.services.contains_key(service) || project.disabled.contains_key(service)
        })
    }

    /// Returns false if the service has `attach: false`.
    pub(super) fn attaches(&self, service: &str) -> bool {
        !self.files().and_then(|source| source.service(service)).is_ok_and(|service| service.attach == Some(false))
    }

    /// Returns true for a replica of an unknown service, and for an exited one-off container.
    pub(super) fn is_orphan(&self, member: &Member) -> bool {
        if member.is_one_off() { member.status() == Status::Exited } else { !self.declares(&member.service) }
    }

    /// Returns true if `--remove-orphans` was given (`flag`) or `COMPOSE_REMOVE_ORPHANS` is set.
    pub(super) fn removes_orphans(&self, flag: bool) -> bool {
        flag || self.is_enabled("COMPOSE_REMOVE_ORPHANS")
    }

    /// Returns true if a boolean variable is set in the environment or in the `.env` file.
    pub(super) fn is_enabled(&self, variable: &str) -> bool {
        self.variable(variable).is_some_and(|value| ["1", "t", "true", "y"].contains(&value.to_lowercase().as_str()))
    }

    fn variable(&self, name: &str) -> Option<String> {
        self.source
            .as_ref()
            .map_or_else(|| caller::variable(name), |source| source.project.environment.get(name).cloned())
    }

    /// Completes `-e NAME` to `NAME=VALUE` if the variable is set.
    pub(super) fn with_value(&self, entry: String) -> String {
        let value = (!entry.contains('=')).then(|| self.variable(&entry)).flatten();
        value.map_or_else(|| entry.clone(), |value| format!("{entry}={value}"))
    }

    /// Returns true if stdout may contain colours.
    pub(super) fn has_colours(&self) -> bool {
        match self.global.compose.ansi.as_str() {
            "auto" => std::io::stdout().is_terminal() && std::env::var_os("NO_COLOR").is_none_or(|set| set.is_empty()),
            other => other == "always",
        }
    }

    /// Returns all containers of the project, including orphans.
    pub(super) fn members(&self) -> Result<Vec<Member>, Error> {
        let mut members = Member::all(&self.engine)?;
        members.retain(|member| member.project == self.name);
        Ok(members)
    }

    /// Returns the containers of the services in `graph`.
    pub(super) fn members_of(&self, graph: &Graph, one_offs: OneOffs) -> Result<Vec<Member>, Error> {
        let mut members = self.members()?;
        members
            .retain(|member| graph.contains(&member.service) && (one_offs == OneOffs::Include || !member.is_one_off()));
        Ok(members)
    }

    /// Returns the containers of the named services, or of all enabled services if none is named.
    pub(super) fn select(&self, services: &[String], one_offs: OneOffs) -> Result<Vec<Member>, Error> {
        self.members_of(&self.graph.only(services), one_offs)
    }

    /// Returns the running replica of `service` with the number `index`, or else its first one.
    pub(super) fn running(&self, service: &str, index: Option<u32>) -> Result<Member, Error> {
        let mut members = self.select(&[service.to_owned()], OneOffs::Include)?.into_iter();
        members.find(|member| member.is_active() && (index.is_none() || member.number == index)).ok_or_else(|| {
            let replica = index.map(|index| format!(" container #{index}")).unwrap_or_default();
            Error::new(format!("service {service:?} is not running{replica}"))
                .hint("`shoal compose ps -a` lists its containers")
        })
    }

    /// Returns the error for a command that found no container to act on.
    pub(super) fn no_containers(&self) -> Error {
        Error::new(format!("no containers for project {:?}", self.name)).hint("`shoal compose up -d` creates them")
    }

    /// Waits until no other command is changing the project.
    pub(super) fn lock(&self) -> Result<ProjectLock, Error> {
        ProjectLock::take(&self.engine.roots().run, &self.name)
    }

    /// Makes pending starts and waits return without doing anything.
    pub(super) fn cancel(&self) {
        self.cancelled.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_cancelled(&self) -> bool {
        self.cancelled.load(Ordering::Relaxed)
    }

    /// Runs `action` within the limit of `--parallel`.
    pub(super) fn limited<T>(&self, action: impl FnOnce() -> T) -> T {
        self.permits.with(action)
    }

    /// Runs `action` on the container `name` and prints progress. `words` are the statuses to print
    /// before and after it, such as `Starting` and `Started`.
    pub(super) fn change(
        &self,
        name: &str,
        words: [&str; 2],
        action: impl FnOnce() -> Result<(), EngineError>,
    ) -> Result<(), Error> {
        self.progress.step("Container", name, words, || self.limited(action)).map_err(explain)
    }

    /// Starts a container and runs its `post_start` hooks.
    pub(super) fn start(&self, member: &Member, launch: Launcher<'_>) -> Result<(), Error> {
        if self.is_cancelled() {
            return Ok(());
        }
        let start = || {
            self.change(member.name(), ["Starting", "Started"], || launch(member).map(|notes| warn(&notes)))
                .map_err(|error| error.context(format!("failed to start container {}", member.name())))
        };
        if self.progress.dry_run || self.hooks(member, Hook::PostStart).is_empty() {
            return start();
        }
        // Two commands may try to start this container at once, and its hooks must run only once.
        // So check and start it under the project lock, and skip the hooks if it already runs.
        let lock = self.lock()?;
        if self.engine.load(member.id()).map_err(explain)?.state.status == Status::Running {
            return Ok(());
        }
        start()?;
        drop(lock);
        self.run_hooks(member, Hook::PostStart)
    }

    /// Restarts a container, with its hooks.
    pub(super) fn restart(&self, member: &Member, timeout: Timeout) -> Result<(), Error> {
        self.run_pre_stop(member);
        self.progress.step("Container", member.name(), ["Restarting", "Started"], || {
            self.waiting(|| self.engine.restart(member.id(), None, timeout.timeout))
                .map(|notes| warn(&notes))
                .map_err(explain)
        })?;
        self.run_hooks(member, Hook::PostStart)
    }

    /// Runs the `pre_stop` hooks of a container and stops it.
    pub(super) fn stop(&self, member: &Member, timeout: Timeout) -> Result<(), Error> {
        self.progress.step("Container", member.name(), ["Stopping", "Stopped"], || self.stop_silently(member, timeout))
    }

    /// Like [`Self::stop`], but reports no progress.
    pub(super) fn stop_silently(&self, member: &Member, timeout: Timeout) -> Result<(), Error> {
        self.run_pre_stop(member);
        unless_gone(self.waiting(|| self.engine.stop(member.id(), None, timeout.timeout))).map_err(explain)
    }

    /// Stops and removes a container. `volumes` also removes its anonymous volumes.
    pub(super) fn stop_and_remove(&self, member: &Member, timeout: Timeout, volumes: bool) -> Result<(), Error> {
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
        if self.global.compose.parallel().is_some() { self.limited(action) } else { action() }
    }

    /// Runs the `pre_stop` hooks. A failure is reported, but must not keep the container running.
    fn run_pre_stop(&self, member: &Member) {
        if member.status() == Status::Running
            && !member.is_one_off()
            && let Err(error) = self.run_hooks(member, Hook::PreStop)
        {
            warn(&[error.message().to_owned()]);
        }
    }

    fn hooks(&self, member: &Member, hook: Hook) -> Vec<Vec<String>> {
        self.source.as_ref().map(|source| source.hooks(&member.service, hook, member.id())).unwrap_or_default()
    }

    /// Runs each hook as `shoal exec`. Its output is shown only if it fails.
    pub(super) fn run_hooks(&self, member: &Member, hook: Hook) -> Result<(), Error> {
        for arguments in self.hooks(member, hook).iter().filter(|_| !self.progress.dry_run) {
            let output = self.shoal()?.arg("exec").args(arguments).output()?;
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

    /// Returns a command that runs this program with the same state directory.
    pub(super) fn shoal(&self) -> Result<Command, Error> {
        let mut command = Command::new(std::env::current_exe()?);
        command.args(self.global.local_flags()).stdin(Stdio::null());
        Ok(command)
    }
}

/// Turns a "no such container" error into success. If another command has already removed the
/// container, there is nothing left to stop or remove.
pub(super) fn unless_gone(result: Result<(), EngineError>) -> Result<(), EngineError> {
    match result {
        Err(EngineError::NoSuchContainer { .. }) => Ok(()),
        other => other,
    }
}
