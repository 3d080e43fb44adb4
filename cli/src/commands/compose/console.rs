//! Connects the `project` crate to the terminal and to the files of the user.

use super::Style;
use crate::commands::build::progress::Mode;
use crate::commands::build::session;
use crate::commands::container::flags;
use crate::commands::image::registry_args::default_pull_options;
use crate::commands::{Global, compose_files};
use crate::error::Error;
use crate::output::prompt::warned;
use crate::remote::{caller, stored};
use builder::host::batch::Job;
use container::ContainerConfig;
use project::{Event, Frontend, Host, Session, Source};
use serde_json::json;
use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;

/// The front end of a command.
#[derive(Debug)]
pub(super) struct Console(pub(super) Global);

impl Console {
    /// Prints a line such as ` Container app-web-1  Started`.
    fn step(&self, id: &str, status: &str) {
        match (self.0.compose.progress, self.0.compose.dry_run) {
            (Style::Quiet, _) => {}
            (Style::Auto | Style::Plain, false) => eprintln!(" {id}  {status}"),
            (Style::Auto | Style::Plain, true) => eprintln!(" DRY-RUN MODE -  {id}  {status}"),
            (Style::Json, false) => eprintln!("{}", json!({"id": id, "status": status})),
            (Style::Json, true) => eprintln!("{}", json!({"dry-run": true, "id": id, "status": status})),
        }
    }
}

impl Frontend for Console {
    fn event(&self, event: Event<'_>) {
        match event {
            Event::Step { object, name, status } => self.step(&format!("{object:?} {name}"), status),
            Event::Warning(text) => eprintln!("WARNING: {text}"),
            Event::Failed(error) => _ = Error::of(error).report(),
            Event::Exited { name, code, restarts: false } => println!("{name} exited with code {code}"),
            Event::Exited { name, code, restarts: true } => println!("{name} exited with code {code} (restarting)"),
            Event::Interrupted => eprintln!("Gracefully Stopping... press Ctrl+C again to force"),
            Event::Aborted => eprintln!("Aborting on container exit..."),
            Event::Watching => eprintln!("Watch enabled"),
            Event::Syncing { service, changes } => {
                eprintln!("Syncing service {service:?} after {changes} changes were detected");
            }
            Event::Restarted { service } => eprintln!("service {service:?} restarted"),
            Event::Rebuilding { services } => {
                eprintln!("Rebuilding service(s) {services:?} after changes were detected...");
            }
            Event::Rebuilt { services } => eprintln!("service(s) {services:?} successfully built"),
            Event::Migrated { kind, name, status } => println!("{status} {kind} {name}"),
        }
    }

    fn confirm(&self, change: &str) -> Result<bool, project::Error> {
        Ok(io::stdin().is_terminal() && warned(change)?)
    }

    fn is_remote(&self) -> bool {
        caller::is_remote()
    }

    fn variables(&self) -> compose::Environment {
        caller::variables()
    }

    fn load(&self, options: &compose::Options) -> Result<compose::Project, project::Error> {
        Ok(compose_files::load_with(options, |project, _| project)?)
    }

    fn mountable(&self, path: &Path) -> io::Result<PathBuf> {
        stored::mountable(path)
    }

    fn seccomp_profile(&self, config: &ContainerConfig, folder: &Path) -> Result<Option<String>, project::Error> {
        Ok(flags::seccomp_profile(&config.security_opt, folder)?)
    }

    fn build(&self, jobs: &[Job], quiet: bool) -> Result<(), project::Error> {
        builder(&self.0, build_mode(&self.0, quiet))?.build(jobs)?;
        Ok(())
    }

    fn shoal(&self) -> io::Result<Command> {
        let mut command = Command::new(std::env::current_exe()?);
        command.args(self.0.local_flags()).stdin(Stdio::null());
        Ok(command)
    }
}

/// Returns the style of a build's progress that matches `--progress`.
pub(super) fn build_mode(global: &Global, quiet: bool) -> Mode {
    match global.compose.progress {
        _ if quiet => Mode::None,
        Style::Auto => Mode::Auto,
        Style::Plain => Mode::Plain,
        Style::Json => Mode::Rawjson,
        Style::Quiet => Mode::None,
    }
}

/// Opens the builder.
pub(crate) fn builder(global: &Global, mode: Mode) -> Result<session::Session, Error> {
    session::Session::new(global, default_pull_options()?, mode, global.compose.parallel())
}

/// Opens the engine, and applies the flags between `compose` and its subcommand.
pub(crate) fn host(global: &Global) -> Result<Host, Error> {
    let engine = crate::commands::container::open(global)?;
    Ok(Host {
        api_socket: crate::commands::system::service::default_path(engine.roots()),
        engine,
        frontend: Arc::new(Console(global.clone())),
        dry_run: global.compose.dry_run,
        parallel: global.compose.parallel(),
        all_resources: global.compose.project.all_resources,
    })
}

/// Reads the compose files. The profiles of the named `services` are enabled.
pub(super) fn source(global: &Global, services: &[String]) -> Result<Source, Error> {
    Ok(Source::load(&global.compose.project.options(services)?, Arc::new(Console(global.clone())))?)
}

/// Opens a project that has been loaded already.
pub(crate) fn of_project(global: &Global, project: compose::Project) -> Result<Session, Error> {
    Ok(Session::of_files(Source::new(project, Arc::new(Console(global.clone()))), host(global)?))
}

/// Opens a project from its compose files. Fails unless it has the named `services`.
pub(super) fn load(global: &Global, services: &[String]) -> Result<Session, Error> {
    Ok(Session::of_files(source(global, services)?, host(global)?).having(services)?)
}

/// Opens a project like [`load`]. As in docker compose, a project name without `--file` means that
/// no file is read, and that the services are those of the existing containers.
pub(super) fn open(global: &Global, services: &[String]) -> Result<Session, Error> {
    if let Some(name) = global.compose.name_without_files()? {
        return Ok(Session::of_labels(name, host(global)?)?.having(services)?);
    }
    // If the compose files cannot be loaded but `COMPOSE_PROJECT_NAME` is set, find the project
    // through the labels of its containers instead.
    let name = caller::variable("COMPOSE_PROJECT_NAME").filter(|name| compose::check_project_name(name).is_ok());
    let session = match (source(global, services), name) {
        (Err(_), Some(name)) if global.compose.project.file.is_empty() => Session::of_labels(name, host(global)?)?,
        (source, _) => Session::of_files(source?, host(global)?),
    };
    Ok(session.having(services)?)
}
