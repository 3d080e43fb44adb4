//! The conditions of a stack's latest release.

use super::{Diagnosis, listed};
use crate::condition::{Condition, Kind, Severity, SubjectType};
use access::Message;
use service::stack::{MIXED, ReleaseOrigin, ReleaseState, StackRelease, StackRow, WIDER_RELEASE};
use std::collections::BTreeSet;

impl Diagnosis<'_> {
    /// Adds the conditions of all stacks, and names those of `services` that they affect.
    pub(super) fn examine_stacks(&mut self, services: &BTreeSet<&str>) {
        for row in self.core.stacks() {
            let is_waiting = |name: &&str| row.steps.get(*name).is_some_and(|step| step.generation.is_none());
            let failed = row.current.failed_service.as_deref();
            let Some(mut condition) = self.orphaned(row).or_else(|| of_stack(row)) else { continue };
            let affected = services.iter().copied().filter(|name| is_waiting(name) || failed == Some(*name));
            condition.affects = affected.map(str::to_owned).collect();
            self.found.push(condition);
        }
    }

    /// Reports a release with work left that no node of this side may take over.
    fn orphaned(&self, row: &StackRow) -> Option<Condition> {
        let has_work = row.current.staged || row.steps.values().any(|step| step.generation.is_none());
        let is_orphan = row.is_running() && has_work && !self.core.has_live_driver(row);
        let since = self.core.side.minority_since.filter(|_| is_orphan)?;
        let name = &row.name;
        let node = self.core.name_of(&row.driver);
        let cause = format!(
            "release {} waits for its node {node}, because this side of the mesh has no majority to take it over",
            row.current.number
        );
        let remedy = format!("bring {node} back, or continue on this side: shoal stack deploy -c FILE {name}");
        let condition = Condition::new(Kind::Releasing, SubjectType::Stack.named(name), &cause);
        Some(condition.severity(Severity::Warning).remedy(&remedy).since(since))
    }
}

/// Returns the condition of a stack. A release without stages has none, unless it left services
/// unchanged: its services all change at once, and have conditions of their own.
fn of_stack(row: &StackRow) -> Option<Condition> {
    let name = &row.name;
    let number = &row.current.number;
    let about = |kind, cause: &str| {
        Condition::new(kind, SubjectType::Stack.named(name), cause)
            .since(row.current.ended_ms.unwrap_or(row.current.created_ms))
            .remedy(&format!("details: shoal stack history {name}"))
    };
    let quoting = |kind, release: &StackRelease, cause: String| {
        about(kind, "").naming(Message::about(&release.scope, cause, WIDER_RELEASE))
    };
    let waiting = || row.steps.iter().filter(|(_, step)| step.generation.is_none());
    let held = || listed(waiting().map(|(name, _)| name.as_str()));
    let failed = |release: &StackRelease, rest: &str| {
        let StackRelease { number, message, .. } = release;
        let again = if release.origin == ReleaseOrigin::Rotation { "repeat the update" } else { "deploy again" };
        let target = row.past.iter().rfind(|past| past.number < *number && past.state == ReleaseState::Succeeded);
        let target = release.restores.or_else(|| target.map(|past| past.number));
        let back = target.map(|target| format!("; or go back: shoal stack rollback --to {target} {name}"));
        quoting(Kind::ReleaseFailed, release, format!("release {number} failed{rest}: {message}"))
            .since(release.ended_ms.unwrap_or(release.created_ms))
            .remedy(&format!("correct the cause and {again}{}", back.unwrap_or_default()))
    };
    if row.is_mixed && row.current.state == ReleaseState::Succeeded {
        let remedy = format!("choose the version and deploy again: shoal stack deploy --prune -c FILE {name}");
        return Some(about(Kind::ReleaseFailed, MIXED).remedy(&remedy));
    }
    // Neither a rotation nor a change of one service finishes a deploy that has failed.
    let unfinished = row.command().filter(|it| it.state == ReleaseState::Failed && it.staged && it.number < *number);
    if let Some(release) = unfinished.filter(|_| row.undoing().is_none() && row.current.state != ReleaseState::Failed) {
        return Some(failed(release, ""));
    }
    match row.current.state {
        ReleaseState::Running if row.current.staged => {
            let awaited = waiting().flat_map(|(_, step)| step.depends_on.keys());
            let awaited = awaited.filter(|name| row.steps.get(*name).is_some_and(|step| step.generation.is_some()));
            let cause = match listed(awaited.map(String::as_str)) {
                awaited if awaited.is_empty() => format!("release {number} is in progress"),
                awaited => format!("release {number} waits for {awaited} before it changes {}", held()),
            };
            Some(quoting(Kind::Releasing, &row.current, cause).severity(Severity::Info))
        }
        ReleaseState::Failed if waiting().next().is_some() || row.current.staged || row.is_mixed => {
            let rest = waiting().next().map(|_| format!(" before it changed {}", held())).unwrap_or_default();
            Some(failed(&row.current, &rest))
        }
        ReleaseState::Succeeded if row.current.automatic => {
            let release = row.past.last().filter(|it| it.state == ReleaseState::Failed)?;
            let StackRelease { number, message, .. } = release;
            let cause = format!("release {number} failed and was rolled back: {message}");
            Some(quoting(Kind::RolledBack, release, cause).severity(Severity::Info))
        }
        ReleaseState::Running | ReleaseState::Failed | ReleaseState::Succeeded | ReleaseState::Replaced => None,
    }
}
