//! `shoal exec`.

use crate::error::Error;
use crate::remote::caller;
use engine::{Engine, EngineError, ExecOptions};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

/// Run a command in a running container
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Run the command in the background
    #[arg(short, long)]
    detach: bool,
    /// Key sequence for detaching from the command
    #[arg(long, value_name = "KEYS", default_value = "ctrl-p,ctrl-q")]
    detach_keys: String,
    /// Set an environment variable
    #[arg(short, long, value_name = "NAME[=VALUE]")]
    env: Vec<String>,
    /// Read environment variables from a file
    #[arg(long, value_name = "FILE")]
    env_file: Vec<PathBuf>,
    /// Keep stdin open
    #[arg(short, long)]
    interactive: bool,
    /// Allocate a pseudo-TTY
    #[arg(short, long)]
    tty: bool,
    /// Give the command all Linux capabilities
    #[arg(long)]
    privileged: bool,
    /// User to run the command as: NAME|ID[:GROUP]
    #[arg(short, long)]
    user: Option<String>,
    /// Working directory inside the container
    #[arg(short, long, value_name = "DIR")]
    workdir: Option<String>,
    /// Container name or ID
    container: String,
    /// Command to run, with its arguments
    #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true)]
    command: Vec<String>,
}

/// Supervise a command that was started through the Docker API
#[derive(Debug, clap::Args)]
pub(crate) struct SuperviseArgs {
    /// ID of the exec instance
    id: String,
}

/// Run a command that a node has received from a client
#[derive(Debug, clap::Args)]
pub(crate) struct RequestArgs {
    /// File with the container and the command, which is removed
    request: PathBuf,
}

/// Reads the container and the options that a node has written to `path`, and removes the file.
pub(super) fn take_request(path: &Path) -> Result<(String, ExecOptions), Error> {
    let bytes = std::fs::read(path).map_err(Error::io("read", path))?;
    let request: (String, ExecOptions) = serde_json::from_slice(&bytes)?;
    std::fs::remove_file(path).map_err(Error::io("remove", path))?;
    Ok(request)
}

pub(crate) fn run_request(engine: &Engine, args: &RequestArgs) -> Result<ExitCode, Error> {
    let (container, options) = take_request(&args.request)?;
    execute(engine, &container, &options)
}

pub(crate) fn supervise(engine: &Engine, args: &SuperviseArgs) -> Result<(), Error> {
    engine.supervise_exec(&args.id)?;
    Ok(())
}

pub(crate) fn run(engine: &Engine, args: Args) -> Result<ExitCode, Error> {
    if args.tty && args.interactive && !args.detach && !engine::stdin_is_terminal() {
        return Err(Error::new("the input device is not a TTY")
            .hint("leave -t out when stdin is a pipe or a file")
            .code(1));
    }
    let mut env = Vec::new();
    for file in &args.env_file {
        env.extend(super::flags::environment(&super::flags::read(file)?, file)?);
    }
    env.extend(args.env.into_iter().map(|entry| caller::assignment(&entry).unwrap_or(entry)));
    let options = ExecOptions {
        args: args.command,
        env,
        workdir: args.workdir.unwrap_or_default(),
        user: args.user.unwrap_or_default(),
        tty: args.tty,
        interactive: args.interactive,
        detach: args.detach,
        privileged: args.privileged,
        detach_keys: engine::container::detach_keys(&args.detach_keys)?,
    };
    execute(engine, &args.container, &options)
}

/// Runs a command in a container and returns the command's exit code.
pub(crate) fn execute(engine: &Engine, container: &str, options: &ExecOptions) -> Result<ExitCode, Error> {
    let code = engine.exec(container, options).map_err(|error| match error {
        EngineError::Start { code, .. } => Error::from(error).code(code),
        other => Error::from(other),
    })?;
    Ok(ExitCode::from(u8::try_from(code & 0xff).unwrap_or(255)))
}
