//! Keeps a project from holding on to the ports and locks that an operator takes from it.

use crate::Context;
use access::directory::{PortRange, covers_port};
use access::rights::owns;
use client::Problem;
use cluster::locks::{Consistency, problem};
use locks::{Command, LockKind, State};
use operation::accounts::{current, refused};
use routes::Route;
use routes::route::Source;
use scheduler::core::Core;
use std::collections::BTreeSet;
use traffic::routes::edge::rows;

/// Ends the locks of commands and the sessions whose names `project` owns.
pub(super) async fn end_locks(context: &Context, project: &str) -> Result<(), Problem> {
    let list = |state: &State| -> Vec<Command> {
        let locks = state.locks().filter(|(name, _)| name.kind == LockKind::Command && owns(project, &name.name));
        let breaks = locks.map(|(name, lock)| Command::Break { name: name.clone(), token: lock.token, at_once: true });
        let sessions = state.sessions().filter(|session| owns(project, &session.config.name));
        breaks.chain(sessions.map(|session| Command::DestroySession(session.id))).collect()
    };
    let commands = context.locks.read(Consistency::Linearizable, list).await.map_err(problem)?;
    for command in commands {
        context.discovery.commit(command).await?;
    }
    Ok(())
}

/// Fails if a service or a route of `project` uses one of its ports that `kept` lacks.
pub(super) async fn check_ports(context: &Context, project: &str, kept: &[PortRange]) -> Result<(), Problem> {
    let before = current(&context.fleet).await?.project(project).map_err(refused)?.ports.clone();
    let name = project.to_owned();
    let query = move |core: &Core, _| {
        let mut used: BTreeSet<(u16, String)> = BTreeSet::new();
        for (row, _) in core.services().filter(|(row, _)| owns(&name, &row.spec.name)) {
            used.extend(row.spec.ports.iter().map(|port| (port.published, format!("service {}", row.spec.name))));
        }
        used
    };
    let mut used = context.query(query).await?;
    let entry_points = rows::read_settings(&context.mesh).await?.entry_points();
    let starting = || Problem::conflict("this node has not loaded its routes yet; try again");
    let state = context.traffic.edge.refresh().await.or_else(|| context.traffic.edge.state()).ok_or_else(starting)?;
    let is_own = |route: &&Route| match &route.source {
        Source::Command => owns(project, &route.name),
        Source::Compose(owner) | Source::Traefik(owner) => owns(project, owner),
    };
    // A route without entry points is on those that all projects share.
    for route in state.plan.routes.iter().filter(is_own).filter(|route| !route.entry_points.is_empty()) {
        used.extend(route.ports(&entry_points).into_iter().map(|port| (port, format!("route {}", route.name))));
    }
    used.retain(|(port, _)| covers_port(&before, *port) && !covers_port(kept, *port));
    if used.is_empty() {
        return Ok(());
    }
    let users: Vec<String> =
        used.iter().take(super::NAMED_MAX).map(|(port, user)| format!("{user} uses {port}")).collect();
    Err(Problem::conflict(format!(
        "failed to take ports from project {project}: {}; first run `shoal service update --publish-rm` or `shoal \
         route rm`",
        users.join(", ")
    )))
}
