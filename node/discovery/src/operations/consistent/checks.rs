//! Ties Consul's sessions to the checks in the catalog.

use crate::Context;
use access::ProjectRole;
use base::controller::{Controller, Next};
use catalog::{Catalog, Status};
use client::Problem;
use cluster::locks::Consistency;
use locks::{Command, SessionConfig, SessionId, State};
use operation::Principal;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The interval at which the leader compares the sessions with the catalog.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// The time for which a session that is new to the leader may fail. Its check may have reached the
/// node that created the session, but not yet the leader.
const NEW_FOR: Duration = Duration::from_secs(10);

/// Returns the reason, in Consul's words, why the check does not support a session.
fn failure(catalog: &Catalog, node: &str, id: &str) -> Option<String> {
    let Some(node) = catalog.node(node) else { return Some("Missing node registration".to_owned()) };
    let of_instances =
        || catalog.instances_on(&node.name).into_iter().flat_map(|one| &one.checks).find(|check| check.id == id);
    match node.checks.iter().find(|check| check.id == id).or_else(of_instances) {
        None => Some(format!("Missing check '{id}' registration")),
        Some(check) => (check.status == Status::Critical).then(|| format!("Check '{id}' is in critical state")),
    }
}

impl Context {
    /// Puts a new session on this node unless it names one, and fails if one of its checks does.
    /// The session of a project's member gets a name that the project owns.
    pub async fn bind_session(&self, caller: &Principal, mut config: SessionConfig) -> Result<SessionConfig, Problem> {
        let rights = &caller.rights;
        let directory = self.fleet.identity().directory();
        let user = caller.credential.as_ref().and_then(|credential| directory.user_of(&credential.subject));
        let first = user.and_then(|user| directory.first_project(user));
        let writable = rights.projects.iter().filter(|(_, role)| **role >= ProjectRole::Developer);
        let project = writable.map(|(project, _)| project).min_by_key(|project| Some(project.as_str()) != first);
        if let Some(project) = project.filter(|_| !rights.allows(ProjectRole::Developer, &config.name)) {
            config.name = confinement::own_name(project, &config.name);
            config.name.truncate(config.name.floor_char_boundary(locks::limits::MAX_NAME));
        }
        if config.node.is_empty() {
            config.node = self.fleet.me().await?.name;
            if config.checks().next().is_none() {
                return Ok(config);
            }
        }
        let catalog = cluster::catalog::seen_by(self.catalog.fresh().await?, rights);
        catalog.node(&config.node).ok_or_else(|| Problem::refused("Missing node registration"))?;
        let reason = config.checks().find_map(|check| failure(&catalog, &config.node, check));
        reason.map_or(Ok(config), |reason| Err(Problem::refused(reason)))
    }
}

/// The time from which a failed check ends each session.
#[derive(Debug, Default)]
struct Judge(HashMap<SessionId, Instant>);

impl Judge {
    /// Takes each session with whether it fails, and returns those that must end.
    fn condemn(&mut self, sessions: impl Iterator<Item = (SessionId, bool)>, now: Instant) -> Vec<SessionId> {
        let known = std::mem::take(&mut self.0);
        let mut ended = Vec::new();
        for (id, fails) in sessions {
            let from = if fails { known.get(&id).copied().unwrap_or(now + NEW_FOR) } else { now };
            self.0.insert(id, from);
            ended.extend((fails && now >= from).then_some(id));
        }
        ended
    }
}

/// Ends the sessions whose checks fail, on the leader of the group.
pub(crate) async fn check_sessions(mut controller: Controller, context: Arc<Context>) {
    let mut judge = Judge::default();
    loop {
        controller.next_or(context.locks.until_leader()).await;
        let pass = async {
            if !context.locks.is_leader() {
                judge = Judge::default();
                return Ok(Next::OnWake);
            }
            // A failure is repeated in the next pass, and the group reports its own problems.
            let _ = end_failed(&context, &mut judge).await;
            Ok(Next::After(LOOK_EVERY))
        };
        controller.done(pass.await);
    }
}

async fn end_failed(context: &Context, judge: &mut Judge) -> Option<()> {
    let has_checks = |state: &State| state.sessions().any(|session| session.config.checks().next().is_some());
    context.locks.read(Consistency::Stale, has_checks).await.ok()?.then_some(())?;
    let catalog = context.catalog.current().await.ok()?;
    let condemn = |state: &State| {
        let mut results = HashMap::new();
        let sessions = state.sessions().map(|session| {
            let node = session.config.node.as_str();
            let fails =
                |check| *results.entry((node, check)).or_insert_with(|| failure(&catalog, node, check).is_some());
            (session.id, session.config.checks().any(fails))
        });
        judge.condemn(sessions, Instant::now())
    };
    for id in context.locks.read(Consistency::Stale, condemn).await.ok()? {
        context.locks.is_leader().then_some(())?;
        context.locks.apply(Command::DestroySession(id)).await.ok()?;
        tracing::info!("ended the session {id}, because its node is down or one of its checks has failed");
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_session_that_was_never_seen_passing_gets_time() {
        let [old, new] = [1, 2].map(|byte| SessionId([byte; 16]));
        let now = Instant::now();
        let mut judge = Judge::default();
        assert_eq!(judge.condemn([(old, false), (new, true)].into_iter(), now), []);
        assert_eq!(judge.condemn([(old, true), (new, true)].into_iter(), now + LOOK_EVERY), [old]);
        assert_eq!(judge.condemn([(new, true)].into_iter(), now + NEW_FOR), [new]);
    }
}
