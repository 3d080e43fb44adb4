//! Checks the schedule of a job against the time and the other jobs.

use crate::Context;
use access::Message;
use client::Problem;
use operation::Call;
use scheduler::core::Core;
use service::{Ms, Schedule, ServiceError, ServiceRow, ServiceSpec};
use std::collections::BTreeMap;

/// Fails if the new triggers of a job can never fire. Returns a warning for each missing
/// predecessor, because a stack creates its jobs in any order.
pub(super) async fn check(
    context: &Context,
    call: &Call,
    spec: &ServiceSpec,
    before: Option<&ServiceRow>,
) -> Result<Vec<String>, Problem> {
    let Some(schedule) = new_triggers(spec, before).cloned() else { return Ok(Vec::new()) };
    let name = spec.name.clone();
    let created_ms = before.map(|row| row.created_ms);
    // A release was checked as a whole. It passes through a cycle if it reverses two jobs.
    let is_release = call.is_checked_release;
    let query = move |core: &Core, now: Ms| {
        let others = |other: &str| core.service(other).filter(|_| !is_release).map(|(row, _)| &row.spec);
        check_triggers(&name, &schedule, created_ms, core.mesh_time(now), others)?;
        let is_stack =
            |other: &str| name.split_once('_').is_some_and(|(stack, _)| other.starts_with(&name[..=stack.len()]));
        let missing = schedule.after.iter().filter(|other| core.service(other).is_none() && !is_stack(other));
        Ok(missing.map(|other| format!("job {name} runs after {other}, which does not exist")).collect())
    };
    context.query(query).await?
}

/// Fails if the new triggers of one of `specs` can never fire once all of them are written.
pub(crate) async fn check_release(context: &Context, specs: Vec<ServiceSpec>) -> Result<(), Problem> {
    let query = move |core: &Core, now: Ms| {
        let planned: BTreeMap<&str, &ServiceSpec> = specs.iter().map(|spec| (spec.name.as_str(), spec)).collect();
        let others = |other: &str| planned.get(other).copied().or_else(|| Some(&core.service(other)?.0.spec));
        specs.iter().try_for_each(|spec| {
            let before = core.service(&spec.name).map(|(row, _)| row);
            let Some(schedule) = new_triggers(spec, before) else { return Ok(()) };
            check_triggers(&spec.name, schedule, before.map(|row| row.created_ms), core.mesh_time(now), others)
        })
    };
    context.query(query).await?
}

/// Returns the schedule of `spec`, unless `before` has its triggers already.
fn new_triggers<'a>(spec: &'a ServiceSpec, before: Option<&ServiceRow>) -> Option<&'a Schedule> {
    let old = before.and_then(|row| row.spec.schedule.as_ref());
    spec.schedule.as_ref().filter(|schedule| old.is_none_or(|old| !old.has_triggers_of(schedule)))
}

fn check_triggers<'a>(
    name: &'a str,
    schedule: &'a Schedule,
    created_ms: Option<Ms>,
    now: Ms,
    others: impl Fn(&str) -> Option<&'a ServiceSpec>,
) -> Result<(), Problem> {
    let refuse = |field: &str, reason: String| {
        Problem::refused(ServiceError { service: name.to_owned(), field: field.to_owned(), reason })
    };
    let fires = schedule.timetable(created_ms.unwrap_or(now)).and_then(|timetable| timetable.check_fires(now));
    fires.map_err(|error| refuse(error.field(), error.to_string()))?;
    if let Some(cycle) = schedule.cycle(name, |other| others(other)?.schedule.as_ref()) {
        let names = Message::about(&cycle, format!(": {}", cycle.join(" after ")), "");
        let message = Message::from("the jobs would wait for each other").and(names);
        return Err(Problem::naming(|reason| refuse("schedule.after", reason), message));
    }
    let plain = schedule.after.iter().find(|other| others(other).is_some_and(|spec| spec.schedule.is_none()));
    plain.map_or(Ok(()), |other| Err(refuse("schedule.after", format!("{other} is not a scheduled job"))))
}
