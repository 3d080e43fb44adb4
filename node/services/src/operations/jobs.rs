//! Operations for scheduled jobs. The operations for services create, change and remove them.

use crate::Context;
use base::tables::shared::ROLLOUTS;
use client::view::{Done, JobView};
use client::{Problem, request};
use operation::context::durability_name;
use operation::ownership::lookup;
use operation::{Call, Operation};
use scheduler::core::runs::RunView;
use scheduler::core::{Cluster, Core};
use scheduler::schedule::{request_run, set_paused};
use service::{Ms, RunLog, Schedule, ServiceRow};
use std::sync::Arc;

impl Operation<Context> for request::JobList {
    async fn run(self, context: &Arc<Context>, _: &Call) -> Result<Vec<JobView>, Problem> {
        let query = |core: &Core, now| core.services().filter_map(|(row, _)| view(core, row, now)).collect();
        let mut views: Vec<JobView> = context.query(query).await?;
        for runs in views.iter_mut().map(|view| &mut view.status.runs) {
            let last = runs.iter().rfind(|each| !each.run.state.is_open()).map(|each| each.id);
            runs.retain(|each| each.run.state.is_open() || Some(each.id) == last);
        }
        Ok(views)
    }
}

impl Operation<Context> for request::JobGet {
    async fn run(self, context: &Arc<Context>, _: &Call) -> Result<JobView, Problem> {
        let query =
            move |core: &Core, now| view(core, find(core, &self.name)?.0, now).ok_or_else(|| no_job(&self.name));
        context.query(query).await?
    }
}

impl Operation<Context> for request::JobRun {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<RunView, Problem> {
        check_start(context, call, &self.name).await?;
        let (Done { subject: name, .. }, id) = change_log(context, call, self.name, "run", |schedule, log, now| {
            request_run(schedule, log, now).map_err(|busy| busy.to_string())
        })
        .await?;
        let view = context.query(move |core, _| core.run_view(&name, id)).await?;
        view.ok_or_else(|| Problem::conflict(format!("run {id} was requested, but this node does not list it")))
    }
}

impl Operation<Context> for request::JobPause {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<Done, Problem> {
        pause(context, call, self.name, true).await
    }
}

impl Operation<Context> for request::JobResume {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<Done, Problem> {
        check_start(context, call, &self.name).await?;
        pause(context, call, self.name, false).await
    }
}

/// Fails unless the caller may make a job run.
async fn check_start(context: &Context, call: &Call, name: &str) -> Result<(), Problem> {
    let name = name.to_owned();
    let spec = context.query(move |core, _| find(core, &name).map(|(row, _)| row.spec.clone())).await??;
    operation::confine::check_confined(call, &spec)
}

async fn pause(context: &Context, call: &Call, name: String, paused: bool) -> Result<Done, Problem> {
    let change = move |_: &Schedule, log: &mut RunLog, now| {
        set_paused(log, paused, now);
        Ok(())
    };
    Ok(change_log(context, call, name, if paused { "pause" } else { "resume" }, change).await?.0)
}

/// Stores a changed log of a job. The write needs no condition, because the schedulers merge all
/// versions.
async fn change_log<T: Send + 'static>(
    context: &Context,
    call: &Call,
    wanted: String,
    verb: &'static str,
    change: impl FnOnce(&Schedule, &mut RunLog, Ms) -> Result<T, String> + Send + 'static,
) -> Result<(Done, T), Problem> {
    let query = move |core: &Core, now: Ms| {
        let (row, schedule) = find(core, &wanted)?;
        let name = row.spec.name.clone();
        let mut log = core.run_log(&name).ok_or_else(|| no_job(&name))?.clone();
        let result = change(schedule, &mut log, core.mesh_time(now)).map_err(|reason| {
            Problem::conflict(format!("failed to {verb} job {name}: {reason}; see `shoal job history {name}`"))
        })?;
        let row = core.run_row(&name, log).ok_or_else(|| no_job(&name))?;
        Ok::<_, Problem>((name, row, result))
    };
    let (name, row, result) = context.query(query).await??;
    context.audit(&call.about([&name]), &format!("{verb} job {name}")).await?;
    let written = context.apply(ROLLOUTS.put(&name, &row)).await?;
    let subject = name.clone();
    let log = row.runs.unwrap_or_default();
    let has_arrived = move |known: &RunLog| {
        known.cursor >= log.cursor && log.runs.keys().all(|id| known.runs.contains_key(id) || known.has_forgotten(*id))
    };
    context.wait_until(move |core| core.run_log(&name).is_none_or(&has_arrived)).await;
    Ok((Done { subject, durability: Some(durability_name(written.durability)), count: None }, result))
}

fn find<'a>(cluster: &'a Cluster, wanted: &str) -> Result<(&'a ServiceRow, &'a Schedule), Problem> {
    let (row, _) = lookup(cluster, wanted).map_err(|_| no_job(wanted))?;
    Ok((row, row.spec.schedule.as_ref().ok_or_else(|| no_job(wanted))?))
}

fn no_job(name: &str) -> Problem {
    Problem::not_found(format!("no scheduled job {name}; `shoal job ls` lists them"))
}

fn view(core: &Core, row: &ServiceRow, now: Ms) -> Option<JobView> {
    let name = &row.spec.name;
    Some(JobView {
        schedule: row.spec.schedule.clone()?,
        id: row.id.clone(),
        name: name.clone(),
        image: row.spec.template.container.image.clone(),
        status: core.schedule_status(name, now)?,
        conditions: core.service_conditions(name, now),
    })
}
