//! Starts and stops services in dependency order, and waits for the conditions of `depends_on`.

use crate::error::Error;
use crate::frontend::Object;
use crate::member::{KILLED, Member, of_service};
use crate::session::{Launcher, OneOffs, Session, Timeout};
use compose::graph::{Direction, Graph};
use compose::readiness::{Goal, Observed, Phase, Readiness};
use engine::Container;
use engine::container::record::Status;
use engine::container::stop::STOP_TIMEOUT_S;
use std::time::{Duration, Instant};

/// Shortest and longest pause between two reads of a container's state. The pause is a twentieth of
/// the time waited so far, so polling adds at most 5 % to a wait.
const POLL_MIN: Duration = Duration::from_millis(2);
const POLL_MAX: Duration = Duration::from_millis(100);
/// Time that a container may need to exit after its grace period has ended with SIGKILL.
const KILL_TIME: Duration = Duration::from_secs(2);

/// Starts those of `members` that are not running. Each service waits for its dependencies.
pub fn start(session: &Session, graph: &Graph, members: &[Member]) -> Result<(), Error> {
    start_with(session, graph, members, &|member| session.engine.start(member.id()))
}

/// Like [`start`], but starts each container with `launch`.
pub(crate) fn start_with(
    session: &Session,
    graph: &Graph,
    members: &[Member],
    launch: Launcher<'_>,
) -> Result<(), Error> {
    if members.iter().all(Member::is_up) {
        // There is nothing to start, so the conditions can be checked without a thread per service.
        return graph.services().try_for_each(|service| await_dependencies(session, graph, members, service));
    }
    session.in_order(graph, Direction::DependenciesFirst, |service| {
        let mut stopped = of_service(members, service);
        stopped.retain(|member| !member.is_up());
        let started = await_dependencies(session, graph, members, service)
            .and_then(|()| session.each(&stopped, |member| session.start(member, launch)));
        // If this service fails, cancel the command. Other services could otherwise keep waiting
        // for their dependencies for minutes.
        started.inspect_err(|_| session.cancel())
    })
}

/// Stops the containers of the services in `graph`, dependants before their dependencies.
pub fn stop(session: &Session, graph: &Graph, timeout: Timeout) -> Result<(), Error> {
    let mut members = session.members_of(graph, OneOffs::Exclude)?;
    members.retain(Member::is_active);
    session.in_order(graph, Direction::DependantsFirst, |service| {
        session.each(&of_service(&members, service), |member| session.stop(member, timeout))
    })
}

/// Returns all containers of the project, once the pending stops in `graph` have finished. A stop
/// continues even if the command that began it is interrupted.
pub(crate) fn settled_members(session: &Session, graph: &Graph) -> Result<Vec<Member>, Error> {
    let members = session.members()?;
    let replicas = members.iter().filter(|member| graph.contains(&member.service) && !member.is_one_off());
    let stopping: Vec<&Member> = replicas.filter(|member| member.is_stopping()).collect();
    if stopping.is_empty() || session.progress.dry_run {
        return Ok(members);
    }
    let began = Instant::now();
    for member in stopping {
        await_stop(session, member, began);
    }
    session.members()
}

/// Waits for a container's exit, for at most its grace period since `began`. The limit is needed
/// because a container that has survived `kill -s TERM` has the same state and may never exit.
fn await_stop(session: &Session, member: &Member, began: Instant) {
    let grace_ms = member.container.record.config.stop_grace_ms.filter(|grace| *grace != container::FOREVER);
    let limit = grace_ms.map_or(Duration::from_secs(STOP_TIMEOUT_S), Duration::from_millis) + KILL_TIME;
    let name = member.name();
    session.progress.report(Object::Container, name, "Stopping");
    while session.engine.load(member.id()).ok().and_then(Member::of).is_some_and(|now| now.is_stopping()) {
        if began.elapsed() >= limit {
            session
                .frontend
                .warn(&format!("container {name} was told to stop and may still exit; run `shoal restart {name}`"));
            return;
        }
        std::thread::sleep(POLL_MAX);
    }
    session.progress.report(Object::Container, name, "Stopped");
}

/// Waits until the dependencies of `service` meet their conditions. An optional dependency that
/// fails causes only a warning.
pub(crate) fn await_dependencies(
    session: &Session,
    graph: &Graph,
    members: &[Member],
    service: &str,
) -> Result<(), Error> {
    let awaited: Vec<_> = graph
        .dependencies(service)
        .filter_map(|(name, dependency)| Some((name, Goal::of(dependency.condition)?, dependency.required)))
        .collect();
    session.each(&awaited, |(name, goal, required)| {
        let replicas = of_service(members, name);
        let reached = match replicas.is_empty() && session.wants_containers(name) {
            true => Err(Error::new("it has no container").hint(format!("`shoal compose up -d {name}` creates it"))),
            false => await_goal(session, &replicas, *goal),
        };
        match (reached, required) {
            (Ok(()), _) => Ok(()),
            (Err(error), true) => {
                session.cancel();
                Err(error.context(format!("dependency {name:?} failed to start")))
            }
            (Err(error), false) => {
                session.frontend.warn(&format!("optional dependency {name:?} failed to start: {error}"));
                Ok(())
            }
        }
    })
}

/// Waits until every service of `graph` is running, healthy or complete (`up --wait`).
pub fn await_project(session: &Session, graph: &Graph, members: &[Member]) -> Result<(), Error> {
    session.each(&graph.services().collect::<Vec<_>>(), |service| {
        let goal = if graph.is_awaited_to_complete(service) { Goal::Completed } else { Goal::RunningOrHealthy };
        await_goal(session, &of_service(members, service), goal).inspect_err(|_| session.cancel())
    })
}

/// Waits until all `members` have reached `goal`. Returns early, without an error, if the command
/// is cancelled.
fn await_goal(session: &Session, members: &[&Member], goal: Goal) -> Result<(), Error> {
    let reached = if goal == Goal::Completed { "Exited" } else { "Healthy" };
    for member in members {
        let report = |status| session.progress.report(Object::Container, member.name(), status);
        report("Waiting");
        if session.progress.dry_run || poll(session, member, goal).inspect_err(|_| report("Error"))? {
            report(reached);
        }
    }
    Ok(())
}

/// Returns true once the container has reached `goal`, or false if the command was cancelled.
fn poll(session: &Session, member: &Member, goal: Goal) -> Result<bool, Error> {
    let began = Instant::now();
    let failed = |reason: &str| {
        Error::new(format!("container {} {reason}", member.name()))
            .hint(format!("`shoal logs {}` shows its output", member.name()))
    };
    while !session.is_cancelled() {
        match goal.check(&observe(&session.engine.load(member.id())?)) {
            Readiness::Reached => return Ok(true),
            Readiness::Failed(reason) => return Err(failed(&reason.to_string())),
            Readiness::Pending if session.deadline.is_some_and(|end| Instant::now() >= end) => {
                return Err(failed("did not become ready within --wait-timeout"));
            }
            Readiness::Pending => std::thread::sleep((began.elapsed() / 20).clamp(POLL_MIN, POLL_MAX)),
        }
    }
    Ok(false)
}

fn observe(container: &Container) -> Observed {
    let state = &container.state;
    let phase = match state.status {
        Status::Created | Status::Paused => Phase::Idle,
        Status::Running => Phase::Running(Duration::from_nanos(kernel::time::now().saturating_sub(state.started))),
        Status::Restarting => Phase::Restarting(state.restart_count),
        // A container that is removed before its first start has not completed.
        Status::Dead | Status::Removing if state.started == 0 => Phase::Exited(KILLED),
        Status::Exited | Status::Dead | Status::Removing => Phase::Exited(state.exit_code),
    };
    Observed { phase, health: state.health.as_ref().map(|health| health.status) }
}
