//! `shoal job create|update|run|pause|resume|rm`.

use super::list::{get, next_times};
use crate::commands::Global;
use crate::commands::service::change::{RmFlags, remove};
use crate::commands::service::create::Create as ServiceFlags;
use crate::error::Error;
use crate::output::listing::{Form, print_document};
use crate::output::{each, warn};
use clap::Args;
use clap::builder::{PossibleValuesParser, TypedValueParser as _};
use client::logs::POLL_INTERVAL;
use client::{Client, request};
use service::{CatchUp, Mode, Overlap, RunState, Schedule};
use text::quantity::parse_duration_ms;

/// The flags of `service create` that mean nothing for a scheduled job.
const NOT_FOR_JOBS: [&str; 11] = [
    "mode",
    "replicas",
    "max_concurrent",
    "global",
    "restart_condition",
    "restart_max_attempts",
    "restart_window",
    "wait",
    "wait_timeout",
    "detach",
    "quiet",
];
/// The prefixes of further such flags.
const PREFIXES_NOT_FOR_JOBS: [&str; 9] =
    ["update-", "rollback-", "rollout", "canary", "auto", "scale-", "rebalance", "depends-", "backup"];

/// Create a job that runs on a schedule or after other jobs
#[derive(Debug, Args)]
#[group(skip)]
#[command(mut_args = hide_if_not_for_jobs)]
pub(crate) struct Create {
    #[command(flatten)]
    schedule: ScheduleFlags,
    #[command(flatten)]
    service: ServiceFlags,
}

/// Change the schedule of a job; `shoal service update` changes its container
#[derive(Debug, Args)]
pub(crate) struct Update {
    #[command(flatten)]
    schedule: ScheduleFlags,
    /// Job name or ID
    job: String,
}

/// Run a job now, also if it is paused
#[derive(Debug, Args)]
pub(crate) struct Run {
    /// Wait until the run has ended, and fail unless it succeeded
    #[arg(long)]
    wait: bool,
    /// Job name or ID
    job: String,
}

#[derive(Debug, Args)]
pub(crate) struct Names {
    /// Job names or IDs
    #[arg(required = true)]
    jobs: Vec<String>,
}

/// Remove jobs, and stop their runs
#[derive(Debug, Args)]
pub(crate) struct Rm {
    #[command(flatten)]
    names: Names,
    #[command(flatten)]
    flags: RmFlags,
}

#[derive(Debug, Args)]
struct ScheduleFlags {
    /// Run at these times: cron ('0 3 * * *', @daily), '@every 5s' or an ISO 8601 repetition
    /// (R/2027-01-01T03:00:00Z/P1D); repeatable
    #[arg(long, value_name = "EXPRESSION", conflicts_with = "after")]
    schedule: Vec<String>,
    /// Time zone of the schedule, such as Europe/Berlin [default: UTC]
    #[arg(long, value_name = "ZONE")]
    time_zone: Option<String>,
    /// Run whenever this job has succeeded; repeat it to wait for several jobs
    #[arg(long, value_name = "JOB")]
    after: Vec<String>,
    /// Treatment of a run that is due while an earlier one has not ended [default: forbid]
    #[arg(long, value_name = "POLICY", value_parser =
        PossibleValuesParser::new(["forbid", "queue", "allow", "replace"]).try_map(|word| word.parse::<Overlap>()))]
    overlap: Option<Overlap>,
    /// Runs to make up for after the mesh was down [default: last]
    #[arg(long, value_name = "POLICY", value_parser =
        PossibleValuesParser::new(["none", "last", "all"]).try_map(|word| word.parse::<CatchUp>()))]
    catch_up: Option<CatchUp>,
    /// Stop a run that has not ended after this time, retries included (0s for no limit)
    #[arg(long, value_name = "DURATION", value_parser = parse_duration_ms)]
    deadline: Option<u64>,
    /// Number of further attempts after a run has failed [default: 0]
    #[arg(long, value_name = "N")]
    retries: Option<u32>,
    /// Number of ended runs whose results and logs are kept, from 5 to 200 [default: 20]
    #[arg(long, value_name = "N")]
    history: Option<u32>,
}

impl ScheduleFlags {
    fn apply(self, client: &Client, old: Schedule) -> Result<Schedule, Error> {
        let Self { schedule: cron, time_zone, after, overlap, catch_up, deadline, retries, history } = self;
        let after = after.iter().map(|name| Ok(get(client, name)?.name)).collect::<Result<Vec<_>, Error>>()?;
        let (cron, after) = if cron.is_empty() && after.is_empty() { (old.cron, old.after) } else { (cron, after) };
        if cron.is_empty() && after.is_empty() {
            return Err(Error::new("a job needs --schedule or --after").code(2));
        }
        Ok(Schedule {
            cron,
            time_zone: time_zone.unwrap_or(old.time_zone),
            after,
            overlap: overlap.unwrap_or(old.overlap),
            catch_up: catch_up.unwrap_or(old.catch_up),
            deadline_ms: deadline.unwrap_or(old.deadline_ms),
            retries: retries.unwrap_or(old.retries),
            history: history.unwrap_or(old.history),
        })
    }
}

/// Creates a job, and prints its id and its next times.
pub(crate) fn create(global: &Global, create: Create) -> Result<(), Error> {
    let (_, view) = create.service.submit(global, |client, spec| {
        if !matches!(spec.mode, Mode::Replicated { replicas: 1 } | Schedule::MODE) {
            return Err(Error::new("a scheduled job has one task, so it takes no --mode or --replicas").code(2));
        }
        spec.mode = Schedule::MODE;
        spec.schedule = Some(create.schedule.apply(client, Schedule::default())?);
        Ok(())
    })?;
    let spec = &view.service.spec;
    let Some(status) = &view.schedule else {
        // A dry run stores no job that the node could describe.
        let timetable = spec.schedule.as_ref().and_then(|schedule| schedule.timetable(view.service.created_ms).ok());
        if let Some(timetable) = timetable {
            timetable.times(view.service.created_ms).take(3).for_each(|at| eprintln!("next: {}", timetable.show(at)));
        }
        return print_document(Form::Json, spec);
    };
    println!("{}", view.service.id);
    print!("{}", next_times(status));
    Ok(())
}

/// Changes a schedule, and prints the next times.
pub(crate) fn update(client: &Client, update: Update) -> Result<(), Error> {
    let name = get(client, &update.job)?.name;
    let row = client.call(&request::ServiceGet { name: name.clone() })?.service;
    let mut body = row.spec;
    body.schedule = Some(update.schedule.apply(client, body.schedule.take().unwrap_or_default())?);
    let generation = Some(row.generation);
    let view = client.call(&request::ServiceUpdate { name, generation, dry_run: false, resolve: None, body })?;
    warn(&view.warnings);
    println!("{}", view.service.spec.name);
    view.schedule.iter().for_each(|status| print!("{}", next_times(status)));
    Ok(())
}

/// Requests a run, and prints its id.
pub(crate) fn run(client: &Client, run: &Run) -> Result<(), Error> {
    let name = &run.job;
    let mut view = client.call(&request::JobRun { name: name.clone() })?;
    let id = view.id;
    println!("{id}");
    if !run.wait {
        return Ok(());
    }
    while view.run.state.is_open() {
        std::thread::sleep(POLL_INTERVAL);
        let found = get(client, name)?.status.runs.into_iter().find(|each| each.id == id);
        view = found.ok_or_else(|| Error::new(format!("run {id} has left the history of job {name}")))?;
    }
    if view.run.state == RunState::Succeeded {
        return Ok(());
    }
    let error = Error::new(format!("run {id} of job {name}: {}: {}", view.run.state, view.reason));
    Err(error.hint(format!("read its output: shoal job logs --run {id} {name}")))
}

pub(crate) fn pause(client: &Client, names: &Names) -> Result<(), Error> {
    each(&names.jobs, |name| Ok(client.call(&request::JobPause { name: name.to_owned() })?.subject))
}

pub(crate) fn resume(client: &Client, names: &Names) -> Result<(), Error> {
    each(&names.jobs, |name| Ok(client.call(&request::JobResume { name: name.to_owned() })?.subject))
}

pub(crate) fn rm(client: &Client, Rm { names, flags }: &Rm) -> Result<(), Error> {
    each(&names.jobs, |name| remove(client, &get(client, name)?.name, &names.jobs, flags))
}

fn hide_if_not_for_jobs(arg: clap::Arg) -> clap::Arg {
    let long = arg.get_long().unwrap_or_default();
    let has_prefix = PREFIXES_NOT_FOR_JOBS.iter().any(|prefix| long.starts_with(prefix));
    if has_prefix || NOT_FOR_JOBS.contains(&arg.get_id().as_str()) { arg.hide(true) } else { arg }
}
