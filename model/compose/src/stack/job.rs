//! Translates `x-mesh.job`, the schedule of a job.

use super::Keys;
use crate::model::{Job, Nanos, Project, Service};
use service::{CatchUp, Mode, Overlap, Schedule, ServiceSpec};
use std::collections::BTreeMap;

const OVERLAPS: [(&str, Overlap); 4] =
    [("forbid", Overlap::Forbid), ("queue", Overlap::Queue), ("allow", Overlap::Allow), ("replace", Overlap::Replace)];
const CATCH_UPS: [(&str, CatchUp); 3] = [("last", CatchUp::Last), ("none", CatchUp::None), ("all", CatchUp::All)];

pub(super) fn apply(project: &Project, name: &str, service: &Service, spec: &mut ServiceSpec, keys: &mut Keys<'_>) {
    let Some(job) = job_of(service) else { return };
    let Job { cron, time_zone, after, overlap, catch_up, deadline, retries, history, extensions: _, origin } = job;
    if !matches!(spec.mode, Mode::Replicated { replicas: 1 } | Schedule::MODE) {
        keys.fail("deploy", "a scheduled job has one task: remove `mode` and `replicas`");
    }
    let keys = &mut keys.below("x-mesh.job", origin);
    let defaults = Schedule::default();
    let schedule = Schedule {
        cron: cron.clone(),
        time_zone: if time_zone.is_empty() { defaults.time_zone } else { time_zone.clone() },
        after: after.iter().map(|other| format!("{}_{other}", project.name)).collect(),
        overlap: keys.choose("overlap", overlap, &OVERLAPS),
        catch_up: keys.choose("catch_up", catch_up, &CATCH_UPS),
        deadline_ms: deadline.map_or(0, Nanos::millis),
        retries: *retries,
        history: history.unwrap_or(defaults.history),
    };
    check_predecessors(project, name, job, keys);
    match schedule.check() {
        Ok(()) => (spec.mode, spec.schedule) = (Schedule::MODE, Some(schedule)),
        Err((field, reason)) => keys.fail(field.trim_start_matches("schedule."), reason),
    }
}

fn job_of(service: &Service) -> Option<&Job> {
    service.mesh.as_ref()?.job.as_ref()
}

fn check_predecessors(project: &Project, name: &str, job: &Job, keys: &mut Keys<'_>) {
    if job.after.is_empty() {
        return;
    }
    let edges = |job: &Job| Schedule { after: job.after.clone(), ..Schedule::default() };
    let jobs = project.services.iter().filter_map(|(name, service)| Some((name.as_str(), edges(job_of(service)?))));
    let jobs: BTreeMap<&str, Schedule> = jobs.collect();
    for other in job.after.iter().filter(|other| !jobs.contains_key(other.as_str())) {
        keys.fail("after", format!("{other} is not a service of this file with x-mesh.job"));
    }
    let own = edges(job);
    if let Some(cycle) = own.cycle(name, |other| jobs.get(other)) {
        keys.fail("after", format!("the jobs would wait for each other: {}", cycle.join(" after ")));
    }
}
