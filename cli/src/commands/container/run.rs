//! `shoal run`: creates, starts and attaches to a container, or runs an OCI bundle.

use super::attach::finish;
use super::create::create;
use super::flags::Flags;
use super::open;
use crate::commands::Global;
use crate::error::Error;
use crate::output::warn;
use engine::{AttachOptions, Engine, EngineError, Launch};
use kernel::process::DeferredSignals;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, ExitCode};

/// Create and start a container
#[derive(Debug, clap::Args)]
#[command(disable_help_flag = true)]
pub(crate) struct Args {
    /// Run the container in the background and print its ID
    #[arg(short, long)]
    detach: bool,
    /// Attach only this stream (can be repeated)
    #[arg(short, long, value_name = "STREAM", value_parser = ["stdin", "stdout", "stderr"], ignore_case = true)]
    attach: Vec<String>,
    /// Key sequence for detaching from the container
    #[arg(long, value_name = "KEYS", default_value = "ctrl-p,ctrl-q")]
    detach_keys: String,
    /// Forward received signals to the container
    #[arg(long, value_name = "BOOL", default_value_t = true, action = clap::ArgAction::Set, num_args = 0..=1, default_missing_value = "true")]
    sig_proxy: bool,
    /// Run the OCI bundle in this directory; the IMAGE argument is then used as the container ID
    #[arg(long, value_name = "DIR")]
    bundle: Option<PathBuf>,
    #[command(flatten)]
    flags: Flags,
}

pub(crate) fn run(global: &Global, args: Args) -> Result<ExitCode, Error> {
    let engine = open(global)?;
    if let Some(bundle) = &args.bundle {
        let mut command = Command::new(engine.runtime().map_err(|error| Error::from(error).code(125))?);
        command.arg("--root").arg(engine.roots().runtime()).arg("run").arg("--bundle").arg(bundle);
        if args.detach {
            command.arg("--detach");
        }
        std::fs::create_dir_all(engine.roots().runtime())?;
        return Err(Error::from(command.arg(&args.flags.image).exec()).code(125));
    }
    let keys = engine::container::detach_keys(&args.detach_keys).map_err(|error| Error::from(error).code(125))?;
    if args.detach && !args.attach.is_empty() {
        return Err(Error::new("-d and --attach exclude each other").code(125));
    }
    let interactive = args.flags.interactive;
    let tty = args.flags.common.tty;
    if !args.detach && interactive && tty && !engine::stdin_is_terminal() {
        return Err(Error::new("the input device is not a TTY")
            .hint("leave -t out when stdin is a pipe or a file")
            .code(125));
    }
    let how = args.flags.creation.clone();
    let mut config = args.flags.config().map_err(|error| error.code(125))?;
    config.detach = args.detach;
    let wants =
        |stream: &str| args.attach.is_empty() || args.attach.iter().any(|name| name.eq_ignore_ascii_case(stream));
    let stdin = if args.attach.is_empty() { interactive } else { interactive && wants("stdin") };
    let (made, signals) = create(global, &engine, &config, &how, Engine::create_to_start)?;
    if args.detach {
        return detached(&engine, &made.id, config.remove);
    }
    let mut streams = engine::own_streams(stdin, tty);
    (streams.stdout, streams.stderr) = (wants("stdout"), wants("stderr"));
    let launch = match engine.start_attached(&made.id, streams) {
        Ok(launch) => launch,
        Err(error) => return failed(&engine, &made.id, config.remove, error),
    };
    let launch = unless_interrupted(&engine, launch, signals)?;
    warn(&launch.warnings);
    let options = AttachOptions { stdin, tty, signals: args.sig_proxy, detach_keys: keys };
    finish(&engine, launch, &options)
}

/// Removes a `--rm` container if a signal arrived during its start. The signal then ends this
/// process.
pub(crate) fn unless_interrupted(
    engine: &Engine,
    launch: Launch,
    signals: Option<DeferredSignals>,
) -> Result<Launch, Error> {
    let Some(_signals) = signals.filter(DeferredSignals::is_pending) else { return Ok(launch) };
    drop(launch.client);
    match engine.remove(launch.container.id(), true, true) {
        Ok(()) | Err(EngineError::NoSuchContainer { .. }) => {}
        Err(error) => _ = Error::from(error).report(),
    }
    Err(Error::new("interrupted").code(130))
}

/// Starts a new container in the background and prints its id. `remove` is true for `--rm`.
pub(crate) fn detached(engine: &Engine, id: &str, remove: bool) -> Result<ExitCode, Error> {
    let started = engine.start(id).map(|warnings| warn(&warnings));
    println!("{id}");
    started.map(|()| ExitCode::SUCCESS).or_else(|error| failed(engine, id, remove, error))
}

/// Returns the error for a failed start, after removing the container if `--rm` was given.
pub(crate) fn failed(engine: &Engine, id: &str, remove: bool, error: EngineError) -> Result<ExitCode, Error> {
    let code = match &error {
        EngineError::Start { code, .. } => *code,
        _ => 125,
    };
    if remove && let Err(also) = engine.remove(id, true, true) {
        Error::from(also).report();
    }
    Err(Error::from(error).code(code))
}
