//! Starts, restarts, signals, pauses and removes existing containers.
//!
//! An empty list of `services` selects all enabled services.

use crate::error::Error;
use crate::member::{Member, of_service};
use crate::order;
use crate::session::{OneOffs, Session, Timeout};
use compose::graph::Direction;
use engine::EngineError;
use std::sync::mpsc;

/// Starts the containers of the services and of their dependencies.
pub fn start(session: &Session, services: &[String]) -> Result<(), Error> {
    let graph = session.graph.with_dependencies(services);
    order::settled_members(session, &graph)?;
    let members = session.members_of(&graph, OneOffs::Exclude)?;
    if members.is_empty() && session.members()?.iter().all(Member::is_one_off) {
        return Err(Error::new(format!("no containers for project {:?}", session.name))
            .hint("`shoal compose up -d` creates them"));
    }
    let is_missing = |service: &&str| of_service(&members, service).is_empty() && session.wants_containers(service);
    for service in graph.services().filter(is_missing) {
        session.frontend.warn(&format!(
            "service {service:?} has no container to start; `shoal compose up -d {service}` creates it"
        ));
    }
    order::start(session, &graph, &members)
}

/// Restarts the services and, unless `no_deps` is set, their dependants with `restart: true`.
pub fn restart(session: &Session, services: &[String], no_deps: bool, timeout: Timeout) -> Result<(), Error> {
    let graph = if no_deps { session.graph.only(services) } else { session.graph.with_restarted(services) };
    let graph = graph.restart_order();
    let members = session.members_of(&graph, OneOffs::Exclude)?;
    session.in_order(&graph, Direction::DependenciesFirst, |service| {
        order::await_dependencies(session, &graph, &members, service)?;
        session.each(&of_service(&members, service), |member| session.restart(member, timeout))
    })
}

/// Sends a signal to the active containers of the services, and returns their number.
pub fn kill(session: &Session, services: &[String], signal: &str, remove_orphans: bool) -> Result<usize, Error> {
    let mut members = session.select(services, OneOffs::Include)?;
    if services.is_empty() && session.removes_orphans(remove_orphans) {
        members = session.members()?;
    }
    members.retain(Member::is_active);

    session.each(&members, |member| {
        session.change(member.name(), ["Killing", "Killed"], || match session.engine.kill(member.id(), signal) {
            // The container has exited since it was listed.
            Err(EngineError::State { .. } | EngineError::NoSuchContainer { .. }) => Ok(()),
            other => other,
        })
    })?;
    Ok(members.len())
}

/// Pauses the containers of the services.
pub fn pause(session: &Session, services: &[String]) -> Result<(), Error> {
    let members = active(session, services, OneOffs::Exclude)?;
    session.each(&members, |member| {
        session.change(member.name(), ["Pausing", "Paused"], || session.engine.pause(member.id()))
    })
}

/// Resumes the containers of the services.
pub fn unpause(session: &Session, services: &[String]) -> Result<(), Error> {
    let members = active(session, services, OneOffs::Exclude)?;
    session.each(&members, |member| {
        session.change(member.name(), ["Unpausing", "Unpaused"], || session.engine.unpause(member.id()))
    })
}

/// Returns the stopped replicas of the services. With `stop`, running ones are stopped first.
pub fn removable(session: &Session, services: &[String], stop: bool) -> Result<Vec<Member>, Error> {
    if stop {
        order::stop(session, &session.graph.only(services), None)?;
    }
    let mut members = session.select(services, OneOffs::Exclude)?;
    members.retain(|member| !member.is_active() || stop && session.progress.dry_run);
    Ok(members)
}

/// Removes stopped containers. `volumes` also removes their anonymous volumes.
pub fn remove(session: &Session, members: &[Member], volumes: bool) -> Result<(), Error> {
    session.each(members, |member| {
        session.change(member.name(), ["Removing", "Removed"], || session.engine.remove(member.id(), false, volumes))
    })
}

/// An exit code, and the container that has exited.
pub type Exit = (Result<i32, Error>, Member);

/// Returns a channel that yields each active container of the services with its exit code.
pub fn exits(session: &Session, services: &[String]) -> Result<mpsc::Receiver<Exit>, Error> {
    let members = active(session, services, OneOffs::Include)?;
    if members.is_empty() {
        // The code of an exited container may be that of a run long ago.
        return Err(Error::new(format!("no containers for project {:?}", session.name))
            .hint("the services do not run; `shoal compose ps -a` shows their exit codes"));
    }
    let (sender, exits) = mpsc::sync_channel(members.len());
    for member in members {
        let engine = session.engine.clone();
        let sender = sender.clone();
        std::thread::spawn(move || sender.send((engine.wait(member.id()).map_err(Error::from), member)).ok());
    }
    Ok(exits)
}

fn active(session: &Session, services: &[String], one_offs: OneOffs) -> Result<Vec<Member>, Error> {
    Ok(session.select(services, one_offs)?.into_iter().filter(Member::is_active).collect())
}
