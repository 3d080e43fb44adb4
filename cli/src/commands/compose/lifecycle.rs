//! `compose start`, `stop`, `restart`, `kill`, `pause`, `unpause`, `rm` and `wait`.

use super::console;
use crate::commands::Global;
use crate::error::Error;
use crate::output::prompt::warned;
use project::{Member, down, lifecycle, order};
use std::process::ExitCode;

/// The services that a command acts on.
#[derive(Debug, clap::Args)]
pub(crate) struct Services {
    /// Service names [default: all services]
    #[arg(value_name = "SERVICE")]
    pub(super) services: Vec<String>,
}

/// The time that containers get to stop.
#[derive(Debug, Clone, Copy, Default, clap::Args)]
pub(crate) struct Timeout {
    /// Seconds to wait before killing a container [default: the service's stop_grace_period]
    #[arg(short, long, value_name = "SECONDS", allow_hyphen_values = true, value_parser = clap::value_parser!(i64).range(-1..))]
    pub(super) timeout: Option<i64>,
}

/// Stop the containers of services without removing them
#[derive(Debug, clap::Args)]
pub(crate) struct Stop {
    #[command(flatten)]
    timeout: Timeout,
    #[command(flatten)]
    names: Services,
}

/// Restart the containers of services
#[derive(Debug, clap::Args)]
pub(crate) struct Restart {
    /// Do not restart services that depend on the named ones with `restart: true`
    #[arg(long)]
    no_deps: bool,
    #[command(flatten)]
    timeout: Timeout,
    #[command(flatten)]
    names: Services,
}

/// Send a signal to the containers of services
#[derive(Debug, clap::Args)]
pub(crate) struct Kill {
    /// Also signal containers of services that are inactive or not in the compose file
    #[arg(long)]
    remove_orphans: bool,
    /// Signal to send
    #[arg(short, long, default_value = "SIGKILL")]
    signal: String,
    #[command(flatten)]
    names: Services,
}

/// Remove the stopped containers of services
#[derive(Debug, clap::Args)]
pub(crate) struct Rm {
    /// Do not prompt for confirmation
    #[arg(short, long)]
    force: bool,
    /// Stop running containers first
    #[arg(short, long)]
    stop: bool,
    /// Also remove the containers' anonymous volumes
    #[arg(short, long)]
    volumes: bool,
    #[command(flatten)]
    names: Services,
}

/// Wait for the running containers of services to exit, and exit with the code of the last one
#[derive(Debug, clap::Args)]
pub(crate) struct Wait {
    /// Remove the project when the first container exits
    #[arg(long)]
    down_project: bool,
    /// Service names
    #[arg(required = true, value_name = "SERVICE")]
    services: Vec<String>,
}

pub(crate) fn start(global: &Global, args: &Services) -> Result<(), Error> {
    lifecycle::start(&console::open(global, &args.services)?, &args.services)?;
    Ok(())
}

pub(crate) fn stop(global: &Global, args: &Stop) -> Result<(), Error> {
    let session = console::open(global, &args.names.services)?;
    order::stop(&session, &session.graph.only(&args.names.services), args.timeout.timeout)?;
    Ok(())
}

pub(crate) fn restart(global: &Global, args: &Restart) -> Result<(), Error> {
    let names = &args.names.services;
    lifecycle::restart(&console::open(global, names)?, names, args.no_deps, args.timeout.timeout)?;
    Ok(())
}

pub(crate) fn kill(global: &Global, args: &Kill) -> Result<(), Error> {
    engine::container::stop::signal(&args.signal)?;
    let names = &args.names.services;
    if lifecycle::kill(&console::open(global, names)?, names, &args.signal, args.remove_orphans)? == 0 {
        eprintln!("no container to kill");
    }
    Ok(())
}

pub(crate) fn pause(global: &Global, args: &Services) -> Result<(), Error> {
    lifecycle::pause(&console::open(global, &args.services)?, &args.services)?;
    Ok(())
}

pub(crate) fn unpause(global: &Global, args: &Services) -> Result<(), Error> {
    lifecycle::unpause(&console::open(global, &args.services)?, &args.services)?;
    Ok(())
}

pub(crate) fn rm(global: &Global, args: &Rm) -> Result<(), Error> {
    let session = console::open(global, &args.names.services)?;
    let members = lifecycle::removable(&session, &args.names.services, args.stop)?;
    if members.is_empty() {
        eprintln!("No stopped containers");
        return Ok(());
    }
    let question = format!("Going to remove {}", members.iter().map(Member::name).collect::<Vec<_>>().join(", "));
    if args.force {
        println!("{question}");
    } else if !warned(&question)? {
        return Ok(());
    }
    lifecycle::remove(&session, &members, args.volumes)?;
    Ok(())
}

pub(crate) fn wait(global: &Global, args: &Wait) -> Result<ExitCode, Error> {
    let session = console::open(global, &args.services)?;

    let mut last = 0;
    for (code, member) in lifecycle::exits(&session, &args.services)? {
        last = code?;
        println!("container \"{}\" exited with status code {last}", member.id());
        if args.down_project {
            down::run(&session, &down::Options { remove_orphans: true, ..down::Options::default() })?;
            break;
        }
    }
    Ok(exit_code(last))
}

/// Converts a container's exit code to the exit code of this process.
pub(super) fn exit_code(code: i32) -> ExitCode {
    ExitCode::from(u8::try_from(code & 0xff).unwrap_or(u8::MAX))
}
