//! `compose exec` and `compose cp`: commands that reach into the containers of a service.

use super::console;
use crate::commands::Global;
use crate::commands::container::copy::{self, End};
use crate::commands::container::exec;
use crate::error::Error;
use engine::{CopyOptions, ExecOptions};
use project::{Object, OneOffs};
use std::io::IsTerminal;
use std::process::ExitCode;

/// Flags of `exec` and `run` that control the standard streams.
#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct Terminal {
    /// Do not allocate a pseudo-TTY [default: allocate one if stdin and stdout are terminals]
    #[arg(short = 'T', long, alias = "no-TTY", value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    no_tty: Option<bool>,
    /// Allocate a pseudo-TTY if stdin is a terminal, even if stdout is not
    #[arg(short, long, conflicts_with = "no_tty")]
    tty: bool,
    /// Keep stdin open
    #[arg(short, long, value_name = "BOOL", default_value_t = true, action = clap::ArgAction::Set, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub(super) interactive: bool,
}

impl Terminal {
    /// Returns true if the command gets a pseudo-TTY.
    pub(super) fn has_tty(self) -> bool {
        let is_wanted = self.no_tty.map_or_else(|| self.tty || std::io::stdout().is_terminal(), |no_tty| !no_tty);
        is_wanted && (engine::stdin_is_terminal() || !self.interactive)
    }
}

/// Run a command in a running container of a service
#[derive(Debug, clap::Args)]
pub(crate) struct Exec {
    /// Run the command in the background
    #[arg(short, long)]
    detach: bool,
    /// Set an environment variable
    #[arg(short, long, value_name = "NAME[=VALUE]")]
    env: Vec<String>,
    /// Number of the replica [default: the lowest that is running]
    #[arg(long, value_name = "N")]
    index: Option<u32>,
    /// Give the command all Linux capabilities
    #[arg(long)]
    privileged: bool,
    /// User to run the command as: NAME|ID[:GROUP]
    #[arg(short, long)]
    user: Option<String>,
    /// Working directory inside the container
    #[arg(short, long, value_name = "DIR")]
    workdir: Option<String>,
    #[command(flatten)]
    terminal: Terminal,
    /// Service name
    service: String,
    /// Command to run, with its arguments
    #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true)]
    command: Vec<String>,
}

/// Copy files between the containers of a service and this host
#[derive(Debug, clap::Args)]
pub(crate) struct Cp {
    /// Include containers created by `compose run`
    #[arg(long)]
    all: bool,
    /// Preserve file ownership and attributes
    #[arg(short, long)]
    archive: bool,
    /// Follow the source path if it is a symbolic link
    #[arg(short = 'L', long)]
    follow_link: bool,
    /// Number of the replica [default: copy to all replicas, or from the first]
    #[arg(long, value_name = "N")]
    index: Option<u32>,
    /// Source: SERVICE:PATH, a local path, or `-` to read a tar archive from stdin
    source: String,
    /// Destination: SERVICE:PATH, a local path, or `-` to write a tar archive to stdout
    destination: String,
}

/// The key sequence that detaches from `exec` and `run`.
pub(super) fn detach_keys() -> Result<Vec<u8>, Error> {
    engine::container::detach_keys("ctrl-p,ctrl-q").map_err(Error::from)
}

pub(crate) fn exec(global: &Global, args: Exec) -> Result<ExitCode, Error> {
    let Exec { detach, env, index, privileged, user, workdir, terminal, service, command } = args;
    let session = console::open(global, std::slice::from_ref(&service))?;
    let member = session.running(&service, index)?;
    if session.progress.dry_run {
        session.progress.report(Object::Container, member.name(), &format!("Executing {}", command.join(" ")));
        return Ok(ExitCode::SUCCESS);
    }
    let options = ExecOptions {
        args: command,
        env: env.into_iter().map(|entry| session.with_value(entry)).collect(),
        workdir: workdir.unwrap_or_default(),
        user: user.unwrap_or_default(),
        tty: terminal.has_tty(),
        interactive: terminal.interactive,
        detach,
        privileged,
        detach_keys: detach_keys()?,
    };
    exec::execute(&session.engine, member.id(), &options)
}

pub(crate) fn cp(global: &Global, args: &Cp) -> Result<(), Error> {
    let source = End::parse(&args.source);
    let destination = End::parse(&args.destination);
    let service = match (source, destination) {
        (End::Container(..), End::Container(..)) => {
            return Err(
                Error::new("copying between services is not supported").hint("copy the files to this host first")
            );
        }
        (End::Container(service, _), _) | (_, End::Container(service, _)) => [service.to_owned()],
        _ => {
            return Err(
                Error::new("the source or the destination must be in a service").hint("write it as SERVICE:PATH")
            );
        }
    };
    let session = console::open(global, &service)?;
    let mut members = session.select(&service, if args.all { OneOffs::Include } else { OneOffs::Exclude })?;
    members.retain(|member| args.index.is_none() || member.number == args.index);
    match (source, members.len()) {
        (_, 0) => return Err(Error::new(format!("no container found for service {:?}", service[0]))),
        (End::Container(..), _) => members.truncate(1),
        (End::Stream, 2..) => {
            return Err(Error::new("stdin can be copied to only one container").hint("choose a replica with --index"));
        }
        _ => {}
    }
    let options = CopyOptions { archive: args.archive, follow: args.follow_link, absolute_root: false };
    for member in &members {
        let from = source.in_container(member.id());
        let to = destination.in_container(member.id());
        let transfer = || copy::transfer(&session.engine, from, to, options).map(drop);
        session.progress.step(Object::Container, member.name(), ["Copying", "Copied"], transfer)?;
    }
    Ok(())
}
