//! `compose run`: a one-off container of a service.

use super::console;
use super::exec::{Terminal, detach_keys};
use super::images::Pull;
use crate::commands::container::attach::finish;
use crate::commands::container::flags;
use crate::commands::container::run::{detached, failed, unless_interrupted};
use crate::commands::{Global, compose_files};
use crate::error::Error;
use crate::output::warn;
use crate::remote::caller;
use compose::labels;
use container::{ContainerConfig, MountKind, RestartPolicy};
use engine::AttachOptions;
use kernel::process::DeferredSignals;
use project::converge::Options;
use project::{Hook, Member, Session};
use std::path::PathBuf;
use std::process::ExitCode;

/// Run a one-off command in a new container of a service
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Do not start the services that this one depends on
    #[arg(long)]
    no_deps: bool,
    /// Do not print progress
    #[arg(short, long)]
    quiet: bool,
    /// Remove containers of services that are not in the compose file
    #[arg(long)]
    remove_orphans: bool,
    #[command(flatten)]
    pull: Pull,
    #[command(flatten)]
    overrides: Overrides,
    /// Service name
    service: String,
    /// Command to run, with its arguments [default: the service's command]
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    command: Vec<String>,
}

/// Flags that override the settings of the service.
#[derive(Debug, clap::Args)]
struct Overrides {
    /// Add a Linux capability
    #[arg(long, value_name = "CAPABILITY")]
    cap_add: Vec<String>,
    /// Drop a Linux capability
    #[arg(long, value_name = "CAPABILITY")]
    cap_drop: Vec<String>,
    /// Run the container in the background and print its ID
    #[arg(short, long)]
    detach: bool,
    /// Override the entrypoint; the value is split into words as in a shell
    #[arg(long, value_name = "COMMAND")]
    entrypoint: Option<String>,
    /// Set an environment variable
    #[arg(short, long, value_name = "NAME[=VALUE]")]
    env: Vec<String>,
    /// Read environment variables from a file
    #[arg(long, value_name = "FILE")]
    env_from_file: Vec<PathBuf>,
    /// Set a label on the container
    #[arg(short, long, value_name = "KEY=VALUE")]
    label: Vec<String>,
    /// Name of the container [default: PROJECT-SERVICE-run-RANDOM]
    #[arg(long)]
    name: Option<String>,
    /// Publish a port of the container on the host
    #[arg(short, long, value_name = "[IP:][HOST:]CONTAINER[/PROTOCOL]")]
    publish: Vec<String>,
    /// Remove the container when it exits
    #[arg(long)]
    rm: bool,
    /// Publish the ports of the service
    #[arg(short = 'P', long, conflicts_with = "publish")]
    service_ports: bool,
    /// Make the container reachable under the service's name and network aliases
    #[arg(long)]
    use_aliases: bool,
    /// User to run the command as: NAME|ID[:GROUP]
    #[arg(short, long)]
    user: Option<String>,
    /// Mount a volume or a host path
    #[arg(short, long, value_name = "[SOURCE:]TARGET[:OPTIONS]")]
    volume: Vec<String>,
    /// Working directory inside the container
    #[arg(short, long, value_name = "DIR")]
    workdir: Option<String>,
    #[command(flatten)]
    terminal: Terminal,
}

pub(crate) fn run(global: &Global, args: &Args) -> Result<ExitCode, Error> {
    let service = std::slice::from_ref(&args.service);
    let mut session = console::load(global, service)?;
    session.progress.quiet = args.quiet;

    let options = Options { remove_orphans: args.remove_orphans, pull: args.pull.options(), ..Options::default() };
    let configure = |config| Ok(args.overrides.apply(&session, config, &args.command)?);
    let (member, signals) = project::one_off::create(&session, &args.service, args.no_deps, &options, &configure)?;
    if session.progress.dry_run { Ok(ExitCode::SUCCESS) } else { start(&session, &member, signals) }
}

/// Starts the container and, unless it is detached, relays its streams until it exits.
fn start(session: &Session, member: &Member, signals: Option<DeferredSignals>) -> Result<ExitCode, Error> {
    let engine = &session.engine;
    let config = &member.container.record.config;
    if config.detach {
        let code = detached(engine, member.id(), config.remove)?;
        drop(signals);
        session.run_hooks(member, Hook::PostStart)?;
        return Ok(code);
    }
    let options =
        AttachOptions { stdin: config.interactive, tty: config.tty, signals: true, detach_keys: detach_keys()? };
    let launch = match engine.start_attached(member.id(), engine::own_streams(options.stdin, options.tty)) {
        Ok(launch) => launch,
        Err(error) => return failed(engine, member.id(), config.remove, error),
    };
    let launch = unless_interrupted(engine, launch, signals)?;
    warn(&launch.warnings);
    // A short command may have exited before its hooks could run, so a failure is only a warning.
    if let Err(error) = session.run_hooks(member, Hook::PostStart) {
        warn(&[error.to_string()]);
    }
    finish(engine, launch, &options)
}

impl Overrides {
    fn apply(
        &self,
        session: &Session,
        mut config: ContainerConfig,
        command: &[String],
    ) -> Result<ContainerConfig, Error> {
        let project = &session.files()?.project;
        config.cap_add.retain(|capability| !self.cap_drop.contains(capability));
        config.cap_drop.retain(|capability| !self.cap_add.contains(capability));
        config.cap_add.extend_from_slice(&self.cap_add);
        config.cap_drop.extend_from_slice(&self.cap_drop);
        (config.detach, config.remove, config.restart_policy) = (self.detach, self.rm, RestartPolicy::No);
        (config.interactive, config.tty) = (self.terminal.interactive, self.terminal.has_tty());
        if let Some(entrypoint) = &self.entrypoint {
            config.entrypoint = Some(
                compose::split_command(entrypoint).map_err(|reason| Error::new(format!("--entrypoint: {reason}")))?,
            );
        }
        if self.entrypoint.is_some() || !command.is_empty() {
            config.args = command.to_vec();
        }
        for file in &self.env_from_file {
            let mut report = compose::Report::default();
            let variables = project.variables_of(&file.to_string_lossy(), &flags::read(file)?, &mut report);
            config.env.extend(
                compose_files::finish(&report, Some(variables))?.iter().map(|(name, value)| format!("{name}={value}")),
            );
        }
        config.env.extend(self.env.iter().map(|entry| session.with_value(entry.clone())));
        for (key, value) in self.label.iter().map(|text| text.split_once('=').unwrap_or((text, ""))) {
            if !(key.starts_with(labels::PREFIX) && config.labels.contains_key(key)) {
                config.labels.insert(key.to_owned(), value.to_owned());
            }
        }
        if !self.service_ports {
            config.publish = self.publish.iter().map(Into::into).collect();
        }
        if !self.use_aliases {
            config.network_aliases.clear();
            config.endpoints.values_mut().for_each(|endpoint| endpoint.aliases.clear());
        }
        for (field, value) in
            [(&mut config.name, &self.name), (&mut config.user, &self.user), (&mut config.workdir, &self.workdir)]
        {
            value.iter().for_each(|value| field.clone_from(value));
        }
        for text in &self.volume {
            let mut mount = container::parse_volume(text, &caller::directory()?)?;
            if let Some(declared) = project.volumes.get(&mount.source).filter(|_| mount.kind == MountKind::Volume) {
                mount.source.clone_from(&declared.name);
            }
            config.mounts.retain(|own| own.target != mount.target);
            config.mounts.push(mount);
        }
        Ok(config)
    }
}
