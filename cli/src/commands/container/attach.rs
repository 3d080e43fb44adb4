//! `shoal attach` and `shoal start`.

use super::each;
use crate::error::Error;
use crate::output::warn;
use engine::{AttachEnd, AttachOptions, Engine, Launch};
use std::process::ExitCode;

/// Attach the terminal to a running container
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Do not attach stdin
    #[arg(long)]
    no_stdin: bool,
    /// Key sequence for detaching from the container
    #[arg(long, value_name = "KEYS", default_value = "ctrl-p,ctrl-q")]
    detach_keys: String,
    /// Forward received signals to the container
    #[arg(long, value_name = "BOOL", default_value_t = true, action = clap::ArgAction::Set, num_args = 0..=1, default_missing_value = "true")]
    sig_proxy: bool,
    /// Container name or ID
    container: String,
}

/// Start containers
#[derive(Debug, clap::Args)]
pub(crate) struct StartArgs {
    /// Attach to the container's output and forward signals
    #[arg(short, long)]
    attach: bool,
    /// Attach the container's stdin
    #[arg(short, long)]
    interactive: bool,
    /// Key sequence for detaching from the container
    #[arg(long, value_name = "KEYS", default_value = "ctrl-p,ctrl-q")]
    detach_keys: String,
    /// Names or IDs of the containers to start
    #[arg(required = true)]
    containers: Vec<String>,
}

pub(crate) fn run(engine: &Engine, args: &Args) -> Result<ExitCode, Error> {
    let container = engine.find(&args.container)?;
    let config = &container.record.config;
    let stdin = config.interactive && !args.no_stdin;
    if container.state.status == engine::container::record::Status::Paused {
        return Err(Error::new(format!("container {} is paused: unpause it first", args.container)));
    }
    if stdin && config.tty && !engine::stdin_is_terminal() {
        return Err(Error::new("the input device is not a TTY").hint("use --no-stdin"));
    }
    let detach_keys = engine::container::detach_keys(&args.detach_keys)?;
    let launch = engine.attach(container.id(), engine::own_streams(stdin, config.tty))?;
    let options = AttachOptions { stdin, tty: config.tty, signals: args.sig_proxy, detach_keys };
    finish_foreign(engine, launch, &options)
}

pub(crate) fn start(engine: &Engine, args: &StartArgs) -> Result<ExitCode, Error> {
    if !args.attach && !args.interactive {
        return each(&args.containers, |name| {
            warn(&engine.start(name)?);
            Ok(Some(name.to_owned()))
        });
    }
    let [name] = &args.containers[..] else {
        return Err(Error::new("you cannot start and attach multiple containers at once"));
    };
    let detach_keys = engine::container::detach_keys(&args.detach_keys)?;
    let container = engine.find(name)?;
    let active = container.state.status.is_active();
    let config = container.record.config;
    let stdin = args.interactive && config.interactive;
    if active {
        // If the container is already running, just attach to it, as `docker start --attach` does.
        let launch = engine.attach(name, engine::own_streams(stdin, config.tty))?;
        return finish_foreign(engine, launch, &AttachOptions { stdin, tty: config.tty, signals: true, detach_keys });
    }
    let launch = engine.start_attached(name, engine::own_streams(stdin, config.tty)).map_err(|error| match error {
        engine::EngineError::Start { code, .. } => Error::from(error).code(code),
        other => Error::from(other),
    })?;
    warn(&launch.warnings);
    finish(engine, launch, &AttachOptions { stdin, tty: config.tty, signals: true, detach_keys })
}

/// Proxies the container's I/O until the container exits or the user detaches. If the container
/// exited and will not be restarted, also releases its resources.
pub(crate) fn finish(engine: &Engine, mut launch: Launch, options: &AttachOptions) -> Result<ExitCode, Error> {
    let end = engine::proxy(&mut launch.client, options)?;
    let has_ended = matches!(end, AttachEnd::Exited { last: true, .. } | AttachEnd::Lost);
    let code = exit_code(engine, &launch, end);
    if has_ended {
        clean_up(engine, launch);
    }
    code
}

/// Handles an unexpected disconnect from the container's monitor.
///
/// Returns the exit code if the monitor recorded one. If the monitor was killed, cleans up the
/// container and returns an error.
fn lost(engine: &Engine, launch: &Launch) -> Result<i32, Error> {
    let id = launch.container.id();
    let name = launch.container.name();
    match engine.load(id) {
        Ok(now) if now.abandoned => engine.cleanup(id).map_err(|error| Error::from(error).code(125))?,
        Ok(now) if !now.state.status.is_active() && now.state.error.is_empty() => return Ok(now.state.exit_code),
        // Nothing to do here: another shoal process has already cleaned up the container.
        _ => {}
    }
    let follows = match engine.load(id) {
        Ok(now) if now.monitored => "it was started again",
        Ok(_) => "it was stopped",
        Err(_) => "it was stopped and removed",
    };
    let message =
        format!("the monitor of {name} was killed; its exit code and the end of its output are lost: {follows}");
    Err(Error::new(message).code(125))
}

fn clean_up(engine: &Engine, launch: Launch) {
    if let Err(error) = engine.after_end(launch) {
        Error::from(error).report();
    }
}

fn finish_foreign(engine: &Engine, mut launch: Launch, options: &AttachOptions) -> Result<ExitCode, Error> {
    let end = engine::proxy(&mut launch.client, options)?;
    exit_code(engine, &launch, end)
}

/// Returns the command's exit code, and records the event for a detach.
fn exit_code(engine: &Engine, launch: &Launch, end: AttachEnd) -> Result<ExitCode, Error> {
    let code = match end {
        AttachEnd::Exited { code, .. } => code,
        AttachEnd::Detached => {
            engine.event(&launch.container.record, "detach", &[]);
            0
        }
        AttachEnd::Lost => lost(engine, launch)?,
    };
    Ok(ExitCode::from(u8::try_from(code & 0xff).unwrap_or(255)))
}
