//! Converts Chronos's jobs to services with `x-mesh.job`.

use crate::file::{ComposeFile, name_from, set};
use crate::input::Field;
use crate::task;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// The fields in which Chronos's API reports the state of a job.
const STATE: [&str; 5] = ["successCount", "errorCount", "errorsSinceLastSuccess", "lastSuccess", "lastError"];
/// The profile of the jobs that must not run. A deploy leaves them out.
const DISABLED: &str = "disabled";
/// Chronos's schedule for a job without one: once, at once.
const ONCE: &str = "R1//PT24H";
/// Chronos's default number of retries.
const RETRIES: u32 = 2;
/// The priority of a job with `highPriority`. The default is 50.
const HIGH_PRIORITY: u8 = 60;

struct Job<'a> {
    field: Field<'a>,
    /// The name in Chronos.
    id: String,
    /// The name of its service.
    name: String,
    parents: Vec<String>,
}

pub(crate) fn convert(root: &Field<'_>, file: &mut ComposeFile) {
    let fields = if root.peek().is_array() { root.items() } else { vec![root.clone()] };
    let jobs: Vec<Job<'_>> = fields.into_iter().filter_map(|field| job(field, file)).collect();
    let names: BTreeMap<&str, &str> = jobs.iter().map(|job| (job.id.as_str(), job.name.as_str())).collect();
    let disabled = disabled(&jobs, &names);
    for job in &jobs {
        let mut service = service(job, file);
        let name_of = |id: &String| names.get(id.as_str()).map_or_else(|| name_from(id), |name| (*name).to_owned());
        set(&mut service, "x-mesh.job.after", job.parents.iter().map(name_of).collect::<Vec<_>>());
        set(&mut service, "profiles", disabled.contains(job.id.as_str()).then(|| json!([DISABLED])));
        file.insert(&job.name, service);
    }
}

fn job<'a>(field: Field<'a>, file: &mut ComposeFile) -> Option<Job<'a>> {
    let Some(id) = field.get("name").text() else {
        field.omit("not carried over: a job needs a name");
        return None;
    };
    let name = file.reserve_name(&id);
    if name != id {
        field.get("name").note(format!("the job is called {name}"));
    }
    Some(Job { parents: field.get("parents").texts(), field, id, name })
}

/// Returns the ids of the jobs that would never run in Chronos, or whose parents are missing.
fn disabled<'a>(jobs: &'a [Job<'_>], names: &BTreeMap<&str, &str>) -> BTreeSet<&'a str> {
    let mut disabled = BTreeSet::new();
    let mut disable = |job: &'a Job<'_>, key: &str, reason: &str| {
        job.field.get(key).note(format!("{reason}, so a deploy leaves it out; to run it, remove its `profiles`"));
        disabled.insert(job.id.as_str());
    };
    for job in jobs {
        if job.field.get("disabled").flag() == Some(true) {
            disable(job, "disabled", "the job is disabled");
        } else if job.field.peek()["schedule"].as_str().is_some_and(|schedule| schedule.starts_with("R0/")) {
            disable(job, "schedule", "the job has no repetition left");
        } else if let Some(parent) = job.parents.iter().find(|parent| !names.contains_key(parent.as_str())) {
            disable(job, "parents", &format!("this file lacks its parent {parent}"));
        }
    }
    let follows = |job: &Job<'_>, disabled: &BTreeSet<&str>| {
        !disabled.contains(job.id.as_str()) && job.parents.iter().any(|parent| disabled.contains(parent.as_str()))
    };
    while let Some(job) = jobs.iter().find(|job| follows(job, &disabled)) {
        job.field.get("parents").note("a deploy leaves it out with its parent; to run both, remove their `profiles`");
        disabled.insert(job.id.as_str());
    }
    disabled
}

fn service(Job { field: job, name, parents, .. }: &Job<'_>, file: &mut ComposeFile) -> Value {
    let mut service = json!({});
    let container = job.get("container");
    job.ignore(&STATE);
    container.ignore(&["type"]);
    task::container(&container, name, &mut service);
    task::resources(job, &mut service);
    task::constraints(&job.get("constraints"), &mut service);
    task::volumes(&container.get("volumes").items(), name, &mut service, file);
    let is_on_host = container.get("network").text().is_some_and(|mode| mode.eq_ignore_ascii_case("host"));
    set(&mut service, "network_mode", is_on_host.then_some("host"));
    for key in ["networkName", "networkInfos"] {
        container.get(key).omit("all jobs of the file share the stack's network; add `networks` for another");
    }
    command(job, &mut service);
    set(&mut service, "user", job.get("runAsUser").text());
    for (key, label) in [("description", "description"), ("owner", "owner"), ("ownerName", "owner-name")] {
        set(&mut service, &format!("deploy.labels.{label}"), job.get(key).text());
    }
    if job.get("owner").is_set() {
        job.get("owner").note("it is only a label: shoal sends no mail; watch the health conditions instead");
    }
    set(
        &mut service,
        "x-mesh.priority",
        job.get("highPriority").flag().filter(|is_set| *is_set).map(|_| HIGH_PRIORITY),
    );
    set(&mut service, "x-mesh.job", rules(job, parents.is_empty()));
    job.omit_unless("async", false, "a run ends when its container exits; let the command wait for the work");
    job.omit_unless("softError", false, "only a success starts the jobs after it; let the command exit with 0");
    for key in ["dataProcessingJobType", "dataJob"] {
        job.omit_unless(key, false, "shoal does not count processed items; log the progress instead");
    }
    for key in ["executorFlags", "taskInfoData"] {
        job.get(key).omit("shoal has no executors; pass the data as an argument or a variable");
    }
    service
}

fn command(job: &Field<'_>, service: &mut Value) {
    for variable in job.get("environmentVariables").items() {
        match variable.get("name").text() {
            Some(name) => service["environment"][name] = variable.get("value").text().unwrap_or_default().into(),
            None => variable.omit("not carried over: a variable needs a name"),
        }
    }
    let arguments = job.get("arguments");
    if job.get("shell").flag() == Some(false) || !job.get("command").is_set() {
        // Mesos passes both to the image's entrypoint.
        set(service, "command", job.get("command").text().into_iter().chain(arguments.texts()).collect::<Vec<_>>());
    } else if let Some(script) = task::script(&job.get("command")) {
        task::shell(&script, service);
        arguments.omit("not carried over: Mesos ignores them for a shell command; add them to the command");
    }
}

/// Returns the keys of `x-mesh.job`, except `after`.
fn rules(job: &Field<'_>, is_timed: bool) -> Value {
    let mut rules = json!({"retries": job.get("retries").integer().unwrap_or(RETRIES)});
    set(&mut rules, "overlap", job.get("concurrent").flag().filter(|is_set| *is_set).map(|_| "allow"));
    if !is_timed {
        job.ignore(&["epsilon"]);
        return rules;
    }
    let zone = job.get("scheduleTimeZone").text();
    let schedule = job.get("schedule").text().map(|text| if zone.is_some() { without_offset(&text) } else { text });
    let mut times: Vec<String> = schedule.into_iter().chain(job.get("cron").text()).collect();
    if times.is_empty() {
        job.note("it has no schedule, so it runs once after the deploy, as in Chronos; `shoal job run` repeats it");
        times.push(ONCE.to_owned());
    }
    set(&mut rules, "cron", times);
    set(&mut rules, "time_zone", zone);
    let epsilon = job.get("epsilon");
    // shoal always starts a run that is up to a minute late.
    match epsilon.text().as_deref() {
        Some("PT60S" | "PT1M") => set(&mut rules, "catch_up", "none"),
        Some(text) if is_under_a_minute(text) => {
            set(&mut rules, "catch_up", "none");
            epsilon.note("a run may start up to a minute late; let the command check the time if that matters");
        }
        Some(_) => {
            set(&mut rules, "catch_up", "last");
            epsilon.note("the last missed run starts however late it is; to skip it, set `catch_up: none`");
        }
        None => {}
    }
    rules
}

fn is_under_a_minute(period: &str) -> bool {
    let seconds = period.strip_prefix("PT").and_then(|rest| rest.strip_suffix('S')?.parse::<f64>().ok());
    seconds.is_some_and(|seconds| seconds < 60.0)
}

/// Removes the offset from the start of a repetition. With a time zone, Chronos ignores it.
fn without_offset(schedule: &str) -> String {
    let [count, start, period] = schedule.split('/').collect::<Vec<_>>()[..] else { return schedule.to_owned() };
    let Some((date, time)) = start.split_once('T').filter(|_| count.starts_with('R')) else {
        return schedule.to_owned();
    };
    format!("{count}/{date}T{}/{period}", time.split(['Z', '+', '-']).next().unwrap_or(time))
}
