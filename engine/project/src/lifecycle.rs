//! `compose start`, `stop`, `restart`, `kill`, `pause`, `unpause`, `rm` and `wait`.

use super::member::{Member, of_service};
use super::session::{OneOffs, Session};
use super::{down, order, parallel};
use crate::commands::Global;
use crate::commands::container::prune::confirmed;
use crate::commands::container::{explain, warn};
use crate::error::Error;
use compose::graph::Direction;
use engine::EngineError;
use std::process::ExitCode;
use std::sync::mpsc;

/// The exit code that stands for a container that never ran: 128 + SIGKILL.
pub(super) const KILLED: i32 = 137;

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

pub(crate) fn start(global: &Global, args: &Services) -> Result<ExitCode, Error> {
    let session = Session::open(global, &args.services)?;
    let graph = session.graph.with_dependencies(&args.services);
    order::settled_members(&session, &graph)?;
    let members = session.members_of(&graph, OneOffs::Exclude)?;
    if members.is_empty() && session.members()?.iter().all(Member::is_one_off) {
        return Err(session.no_containers());
    }
    let is_missing = |service: &&str| of_service(&members, service).is_empty() && session.wants_containers(service);
    for service in graph.services().filter(is_missing) {
        warn(&[format!("service {service:?} has no container to start; `shoal compose up -d {service}` creates it")]);
    }
    order::start(&session, &graph, &members, &|member| session.engine.start(member.id()))?;
    Ok(ExitCode::SUCCESS)
}

pub(crate) fn stop(global: &Global, args: &Stop) -> Result<ExitCode, Error> {
    let session = Session::open(global, &args.names.services)?;
    order::stop(&session, &session.graph.only(&args.names.services), args.timeout)?;
    Ok(ExitCode::SUCCESS)
}

pub(crate) fn restart(global: &Global, args: &Restart) -> Result<ExitCode, Error> {
    let names = &args.names.services;
    let session = Session::open(global, names)?;
    let graph = if args.no_deps { session.graph.only(names) } else { session.graph.with_restarted(names) };
    let graph = graph.restart_order();
    let members = session.members_of(&graph, OneOffs::Exclude)?;
    parallel::in_order(&graph, Direction::DependenciesFirst, |service| {
        order::await_dependencies(&session, &graph, &members, service)?;
        parallel::each(&of_service(&members, service), |member| session.restart(member, args.timeout))
    })?;
    Ok(ExitCode::SUCCESS)
}

pub(crate) fn kill(global: &Global, args: &Kill) -> Result<ExitCode, Error> {
    engine::container::stop::signal(&args.signal).map_err(explain)?;
    let session = Session::open(global, &args.names.services)?;
    let mut members = session.select(&args.names.services, OneOffs::Include)?;
    if args.names.services.is_empty() && session.removes_orphans(args.remove_orphans) {
        members = session.members()?;
    }
    members.retain(Member::is_active);
    if members.is_empty() {
        eprintln!("no container to kill");
    }
    parallel::each(&members, |member| {
        session.change(member.name(), ["Killing", "Killed"], || match session.engine.kill(member.id(), &args.signal) {
            // The container has exited since it was listed.
            Err(EngineError::State { .. } | EngineError::NoSuchContainer { .. }) => Ok(()),
            other => other,
        })
    })?;
    Ok(ExitCode::SUCCESS)
}

pub(crate) fn pause(global: &Global, args: &Services) -> Result<ExitCode, Error> {
    switch(global, args, ["Pausing", "Paused"], engine::Engine::pause)
}

pub(crate) fn unpause(global: &Global, args: &Services) -> Result<ExitCode, Error> {
    switch(global, args, ["Unpausing", "Unpaused"], engine::Engine::unpause)
}

/// Applies `action` to the selected containers that are running or paused.
fn switch(
    global: &Global,
    args: &Services,
    words: [&str; 2],
    action: fn(&engine::Engine, &str) -> Result<(), EngineError>,
) -> Result<ExitCode, Error> {
    let session = Session::open(global, &args.services)?;
    let mut members = session.select(&args.services, OneOffs::Exclude)?;
    members.retain(Member::is_active);
    parallel::each(&members, |member| session.change(member.name(), words, || action(&session.engine, member.id())))?;
    Ok(ExitCode::SUCCESS)
}

pub(crate) fn rm(global: &Global, args: &Rm) -> Result<ExitCode, Error> {
    let session = Session::open(global, &args.names.services)?;
    if args.stop {
        order::stop(&session, &session.graph.only(&args.names.services), Timeout::default())?;
    }
    let mut members = session.select(&args.names.services, OneOffs::Exclude)?;
    members.retain(|member| !member.is_active() || args.stop && session.progress.dry_run);
    if members.is_empty() {
        eprintln!("No stopped containers");
        return Ok(ExitCode::SUCCESS);
    }
    let question = format!("Going to remove {}", members.iter().map(Member::name).collect::<Vec<_>>().join(", "));
    if args.force {
        println!("{question}");
    } else if !confirmed(&question)? {
        return Ok(ExitCode::SUCCESS);
    }
    parallel::each(&members, |member| {
        session
            .change(member.name(), ["Removing", "Removed"], || session.engine.remove(member.id(), false, args.volumes))
    })?;
    Ok(ExitCode::SUCCESS)
}

pub(crate) fn wait(global: &Global, args: &Wait) -> Result<ExitCode, Error> {
    let session = Session::open(global, &args.services)?;
    let mut members = session.select(&args.services, OneOffs::Include)?;
    members.retain(Member::is_active);
    if members.is_empty() {
        // The code of an exited container may be that of a run long ago.
        return Err(Error::new(format!("no containers for project {:?}", session.name))
            .hint("the services do not run; `shoal compose ps -a` shows their exit codes"));
    }
    let (sender, exits) = mpsc::sync_channel(members.len());
    for member in members {
        let (engine, sender) = (session.engine.clone(), sender.clone());
        std::thread::spawn(move || sender.send((engine.wait(member.id()).map_err(explain), member)).ok());
    }
    drop(sender);
    let mut last = 0;
    for (code, member) in exits {
        last = code?;
        println!("container \"{}\" exited with status code {last}", member.id());
        if args.down_project {
            down::remove_project(&session, &down::Args::with_orphans())?;
            break;
        }
    }
    Ok(exit_code(last))
}

/// Converts a container's exit code to the exit code of this process.
pub(super) fn exit_code(code: i32) -> ExitCode {
    ExitCode::from(u8::try_from(code & 0xff).unwrap_or(u8::MAX))
}
