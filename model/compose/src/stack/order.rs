//! Translates `depends_on`, which orders the services of a release.

use super::Keys;
use crate::model::{self, Condition, Project, Service};
use service::stack::{Dependencies, Dependency, Milestone};
use service::{Mode, RestartCondition, ServiceSpec};

/// Returns the services that `service` waits for, under their names in the stack.
pub(super) fn dependencies(project: &Project, service: &Service, keys: &mut Keys<'_>) -> Dependencies {
    let mut dependencies = Dependencies::new();
    for (name, entry) in declared(service).filter(|(name, _)| project.services.contains_key(*name)) {
        if entry.restart {
            let mut keys = keys.below(&format!("depends_on.{name}"), &entry.origin);
            keys.warn("restart", "has no effect in a stack: only a change of this service replaces its instances");
        }
        let condition = match entry.condition.unwrap_or_default() {
            Condition::Started => Milestone::Started,
            Condition::Healthy => Milestone::Healthy,
            Condition::CompletedSuccessfully => Milestone::Completed,
        };
        let is_scheduled = project.services[name].mesh.as_ref().is_some_and(|mesh| mesh.job.is_some());
        if condition == Milestone::Completed && is_scheduled {
            let reason = format!("{name} has a schedule, so it never completes; a job can follow it with `after`");
            keys.below(&format!("depends_on.{name}"), &entry.origin).fail("condition", reason);
        }
        let dependency = Dependency { condition, optional: !entry.is_required() };
        dependencies.insert(format!("{}_{name}", project.name), dependency);
    }
    dependencies
}

/// Makes the service `name` a job if another one waits for it to complete. As on one host, it is
/// not restarted unless the file asks for that.
pub(super) fn make_job(project: &Project, name: &str, service: &Service, spec: &mut ServiceSpec) {
    let mut entries = project.services.values().filter_map(|other| other.depends_on.get(name));
    if !entries.any(|entry| entry.condition == Some(Condition::CompletedSuccessfully)) {
        return;
    }
    spec.mode = match spec.mode {
        Mode::Replicated { replicas } => Mode::ReplicatedJob { completions: replicas, max_concurrent: 0 },
        Mode::Global | Mode::GlobalJob => Mode::GlobalJob,
        job @ Mode::ReplicatedJob { .. } => job,
    };
    if service.restart.is_empty() && service.deploy.as_ref().is_none_or(|deploy| deploy.restart_policy.is_none()) {
        spec.template.restart.condition = RestartCondition::None;
    }
}

/// Returns the entries of `depends_on` without those that `links` implies.
fn declared(service: &Service) -> impl Iterator<Item = (&String, &model::Dependency)> {
    let links = service.origin.has("links").then(|| service.origin.of("links"));
    service.depends_on.iter().filter(move |(_, entry)| Some(&entry.origin.place) != links)
}
