//! `compose down`.

use super::lifecycle::Timeout;
use super::member::{Member, of_service};
use super::session::Session;
use super::{images, parallel, resources};
use crate::commands::Global;
use crate::commands::container::warn;
use crate::error::Error;
use compose::graph::{Direction, Graph};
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
    /// Also remove the named and anonymous volumes of the selected services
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

/// Removes the containers, dependants first, and then the networks, volumes and images of the
/// selected services. Those that only inactive profiles use, or no service at all, stay.
pub(super) fn remove_project(session: &Session<'_>, args: &Args) -> Result<(), Error> {
    let _lock = session.lock()?;
    let all = session.members()?;
    let removes_orphans = session.removes_orphans(args.remove_orphans);
    // Without a compose file, only a replica shows that a service is still part of the project.
    let is_unknown =
        |service: &str| session.source.is_none() && of_service(&all, service).into_iter().all(Member::is_one_off);
    let unknown = session.graph.services().filter(|service| is_unknown(service));
    let graph = unknown.fold(session.graph.only(&args.services), Graph::without);
    let (members, mut orphans): (Vec<Member>, Vec<Member>) = all
        .iter()
        .filter(|member| removes_orphans || !member.is_one_off())
        .cloned()
        .partition(|member| graph.contains(&member.service));
    orphans.retain(|member| removes_orphans && session.is_orphan(member));
    // `--volumes` covers only the selected services, so orphans leave their anonymous volumes.
    parallel::each(&orphans, |member| session.stop_and_remove(member, args.timeout, false))?;
    parallel::in_order(&graph, Direction::DependantsFirst, |service| {
        let remove = |member: &&Member| session.stop_and_remove(member, args.timeout, args.volumes);
        parallel::each(&of_service(&members, service), remove)
    })?;
    let takes_all = match session.source {
        Some(_) => session.global.compose.project.all_resources,
        None => args.services.is_empty(),
    };
    let only = (!takes_all).then_some(&graph);
    let mut count = all.len() + resources::remove_networks(session, only)?;
    if args.volumes {
        count += resources::remove_volumes(session, only)?;
    }
    match &args.rmi {
        Some(kind) => {
            let is_orphan = |service: &str| !session.declares(service) || is_unknown(service);
            let selects = |service: &str| graph.contains(service) || removes_orphans && is_orphan(service);
            let mut names = images::names(session, &graph, &members, kind == "all")?;
            names.extend(images::built(session, selects)?);
            images::remove(session, &names)?;
        }
        None if count == 0 && session.source.is_none() => {
            warn(&[format!("No resource found to remove for project {:?}.", session.name)]);
        }
        None => {}
    }
    Ok(())
}
