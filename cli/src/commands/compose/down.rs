//! `compose down`.

use super::lifecycle::Timeout;
use super::member::{Member, of_service};
use super::session::Session;
use super::{images, parallel, resources};
use crate::commands::Global;
use crate::commands::engine::warn;
use crate::error::Error;
use compose::graph::Direction;
use std::process::ExitCode;

/// Stop and remove the containers and networks of the project
#[derive(Debug, Default, clap::Args)]
pub(crate) struct Args {
    /// Also remove containers of services that are not in the compose file, and those of `compose
    /// run`
    #[arg(long)]
    remove_orphans: bool,
    /// Also remove images: all, or only those of services without an `image` key (local)
    #[arg(long, value_name = "TYPE", value_parser = ["local", "all"])]
    rmi: Option<String>,
    /// Also remove the project's named volumes and the containers' anonymous volumes
    #[arg(short, long, alias = "volume")]
    volumes: bool,
    #[command(flatten)]
    timeout: Timeout,
    /// Service names [default: all services]
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
}

impl Args {
    /// Returns the arguments of `down --remove-orphans`.
    pub(super) fn with_orphans() -> Self {
        Self { remove_orphans: true, ..Self::default() }
    }
}

pub(crate) fn run(global: &Global, args: &Args) -> Result<ExitCode, Error> {
    remove_project(&Session::open(global, &args.services)?, args)?;
    Ok(ExitCode::SUCCESS)
}

/// Removes the containers, dependants first, and then the networks, volumes and images.
pub(super) fn remove_project(session: &Session<'_>, args: &Args) -> Result<(), Error> {
    let _lock = session.lock()?;
    let graph = session.graph.only(&args.services);
    let all = session.members()?;
    let is_extra = |member: &Member| member.is_one_off() || !session.declares(&member.service);
    let (extra, members): (Vec<Member>, Vec<Member>) = all.iter().cloned().partition(is_extra);
    let remove = |member: &Member| session.stop_and_remove(member, args.timeout, args.volumes);
    if session.removes_orphans(args.remove_orphans) {
        parallel::each(&extra, remove)?;
    }
    parallel::in_order(&graph, Direction::DependantsFirst, |service| {
        parallel::each(&of_service(&members, service), |member| remove(member))
    })?;
    let only = (!args.services.is_empty()).then_some(&graph);
    let mut count = all.len() + resources::remove_networks(session, only)?;
    if args.volumes {
        count += resources::remove_volumes(session, only)?;
    }
    match &args.rmi {
        Some(kind) => images::remove(session, &graph, &members, kind == "all")?,
        None if count == 0 && session.source.is_none() => {
            warn(&[format!("No resource found to remove for project {:?}.", session.name)]);
        }
        None => {}
    }
    Ok(())
}
