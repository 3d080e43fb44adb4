//! Removes the containers, networks, volumes and images of a project.

use crate::error::Error;
use crate::member::{Member, of_service};
use crate::session::{Session, Timeout};
use crate::{images, resources};
use compose::graph::{Direction, Graph};

/// The options of [`run`].
#[derive(Debug, Default)]
pub struct Options<'a> {
    /// The selected services, or none for all.
    pub services: &'a [String],
    pub remove_orphans: bool,
    /// If true, named and anonymous volumes are removed too.
    pub volumes: bool,
    pub images: Option<RemoveImages>,
    pub timeout: Timeout,
}

/// Selects the images that are removed with a project.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RemoveImages {
    /// The images of services without an `image` key.
    Local,
    All,
}

/// Removes the containers, dependants first, and then the networks, volumes and images of the
/// selected services. Those that only inactive profiles use, or no service at all, stay.
pub fn run(session: &Session, options: &Options<'_>) -> Result<(), Error> {
    let _lock = session.lock()?;
    let all = session.members()?;
    let removes_orphans = session.removes_orphans(options.remove_orphans);
    // Without a compose file, only a replica shows that a service is still part of the project.
    let is_unknown =
        |service: &str| session.source.is_none() && of_service(&all, service).into_iter().all(Member::is_one_off);
    let unknown = session.graph.services().filter(|service| is_unknown(service));
    let graph = unknown.fold(session.graph.only(options.services), Graph::without);
    let (members, mut orphans): (Vec<Member>, Vec<Member>) = all
        .iter()
        .filter(|member| removes_orphans || !member.is_one_off())
        .cloned()
        .partition(|member| graph.contains(&member.service));
    orphans.retain(|member| removes_orphans && session.is_orphan(member));
    // `--volumes` covers only the selected services, so orphans leave their anonymous volumes.
    session.each(&orphans, |member| session.stop_and_remove(member, options.timeout, false))?;
    session.in_order(&graph, Direction::DependantsFirst, |service| {
        let remove = |member: &&Member| session.stop_and_remove(member, options.timeout, options.volumes);
        session.each(&of_service(&members, service), remove)
    })?;
    let takes_all = match session.source {
        Some(_) => session.all_resources,
        None => options.services.is_empty(),
    };
    let only = (!takes_all).then_some(&graph);
    let mut count = all.len() + resources::remove_networks(session, only)?;
    if options.volumes {
        count += resources::remove_volumes(session, only)?;
    }
    match options.images {
        Some(kind) => {
            let is_orphan = |service: &str| !session.declares(service) || is_unknown(service);
            let selects = |service: &str| graph.contains(service) || removes_orphans && is_orphan(service);
            let mut names = images::names(session, &graph, &members, kind == RemoveImages::All)?;
            names.extend(images::built(session, selects)?);
            images::remove(session, &names)?;
        }
        None if count == 0 && session.source.is_none() => {
            session.frontend.warn(&format!("No resource found to remove for project {:?}.", session.name));
        }
        None => {}
    }
    Ok(())
}
