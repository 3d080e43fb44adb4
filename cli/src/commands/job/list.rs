//! `shoal job ls|history|explain|inspect|logs`.

use crate::commands::service::logs::{self, LogOptions};
use crate::error::Error;
use crate::output::conditions;
use crate::output::listing::{Entry, Inspection, Output};
use clap::Args;
use client::view::JobView;
use client::{Client, request};
use scheduler::core::runs::{RunView, ScheduleStatus};
use service::RunId;
use std::process::ExitCode;
use std::time::Duration;
use text::quantity::show_duration;

/// List the runs of a job, oldest first
#[derive(Debug, Args)]
pub(crate) struct History {
    /// Job name or ID
    job: String,
    #[command(flatten)]
    output: Output,
}

/// Explain when a job runs next, and why a run did not start or succeed
#[derive(Debug, Args)]
pub(crate) struct Explain {
    /// Job name or ID
    job: String,
}

/// Show details of jobs
#[derive(Debug, Args)]
pub(crate) struct Inspect {
    /// Job names or IDs
    #[arg(required = true)]
    jobs: Vec<String>,
    #[command(flatten)]
    how: Inspection,
}

/// Show the logs of the runs in a job's history
#[derive(Debug, Args)]
pub(crate) struct Logs {
    /// Job name or ID
    job: String,
    /// Show only this run of `shoal job history`
    #[arg(long, value_name = "ID")]
    run: Option<RunId>,
    #[command(flatten)]
    which: LogOptions,
}

pub(crate) fn ls(client: &Client, output: &Output) -> Result<(), Error> {
    let jobs = client.call(&request::JobList)?;
    let entry = |job: &JobView| {
        let ScheduleStatus { summary, paused: _, next, waiting, runs } = &job.status;
        let last = runs.iter().rfind(|view| !view.run.state.is_open());
        let cells = vec![
            job.name.clone(),
            summary.clone(),
            next.first().or(waiting.as_ref()).cloned().unwrap_or_default(),
            runs.iter().filter(|view| view.run.state.is_open()).count().to_string(),
            last.map(|view| format!("{} {}", view.run.state, view.planned)).unwrap_or_default(),
            conditions::cell(&job.conditions),
        ];
        Entry { id: job.id.clone(), name: job.name.clone(), cells }
    };
    output.print(&["NAME", "SCHEDULE", "NEXT", "ACTIVE", "LAST", "HEALTH"], &jobs, entry)?;
    output.warn(jobs.iter().flat_map(|job| &job.conditions));
    Ok(())
}

pub(crate) fn history(client: &Client, history: &History) -> Result<(), Error> {
    let runs = get(client, &history.job)?.status.runs;
    let entry = |RunView { id, planned, run, node_name, reason }: &RunView| {
        let took = run.ended_ms.zip(run.started_ms).map(|(ended, started)| ended.saturating_sub(started));
        let cells = vec![
            id.to_string(),
            planned.clone(),
            run.state.to_string(),
            took.map(|ms| show_duration(Duration::from_millis(ms))).unwrap_or_default(),
            run.failures.to_string(),
            node_name.clone().unwrap_or_default(),
            reason.clone(),
        ];
        Entry { id: id.to_string(), name: id.to_string(), cells }
    };
    history.output.print(&["RUN", "PLANNED", "STATE", "DURATION", "FAILURES", "NODE", "REASON"], &runs, entry)
}

pub(crate) fn explain(client: &Client, explain: &Explain) -> Result<(), Error> {
    let JobView { name, status, conditions, .. } = get(client, &explain.job)?;
    println!("{name}: {}", status.summary);
    print!("{}", next_times(&status));
    let last = status.runs.iter().rfind(|view| !view.run.state.is_open()).map(|view| view.id);
    for view in status.runs.iter().filter(|view| view.run.state.is_open() || Some(view.id) == last) {
        let separator = if view.reason.is_empty() { "" } else { ": " };
        println!("run {}: {}{separator}{}", view.id, view.run.state, view.reason);
    }
    conditions.iter().for_each(|condition| println!("{}", conditions::block(condition)));
    Ok(())
}

pub(crate) fn inspect(client: &Client, inspect: &Inspect) -> Result<(), Error> {
    let jobs = inspect.jobs.iter().map(|name| get(client, name)).collect::<Result<Vec<_>, _>>()?;
    inspect.how.print(&jobs, |job| serde_json::json!(job))
}

pub(crate) fn logs(client: &Client, logs: &Logs) -> Result<ExitCode, Error> {
    let JobView { name, status, .. } = get(client, &logs.job)?;
    match logs.run {
        None => logs::print(client, &[name], &logs.which),
        Some(id) if status.runs.iter().any(|view| view.id == id) => {
            logs::print_slot(client, &name, id.to_string(), &logs.which)
        }
        Some(id) => {
            let error = Error::new(format!("the history of job {name} has no run {id}"));
            Err(error.hint(format!("list the runs with `shoal job history {name}`")))
        }
    }
}

pub(super) fn get(client: &Client, name: &str) -> Result<JobView, Error> {
    Ok(client.call(&request::JobGet { name: name.to_owned() })?)
}

/// Formats one line for each of a job's next times, or the reason why it has none.
pub(super) fn next_times(status: &ScheduleStatus) -> String {
    status.next.iter().chain(&status.waiting).map(|text| format!("next: {text}\n")).collect()
}
