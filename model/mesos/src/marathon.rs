//! Converts Marathon's apps to services.

mod checks;
mod groups;
mod ports;
mod routes;

use crate::file::{ComposeFile, name_from, push, set};
use crate::input::Field;
use crate::task::{self, seconds};
use groups::App;
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// The fields in which Marathon's API reports the state of an app.
const STATE: [&str; 12] = [
    "deployments",
    "lastTaskFailure",
    "readinessCheckResults",
    "taskStats",
    "tasks",
    "tasksHealthy",
    "tasksRunning",
    "tasksStaged",
    "tasksUnhealthy",
    "version",
    "versionInfo",
    "instancesStats",
];

pub(crate) fn convert(root: &Field<'_>, file: &mut ComposeFile) {
    let apps = groups::apps(root, file);
    for (app, dependencies) in apps.iter().zip(groups::dependencies(&apps)) {
        let mut service = service(app, file);
        for name in dependencies {
            // Marathon waits until a dependency is healthy.
            service["depends_on"][name] = json!({"condition": "service_healthy"});
        }
        file.insert(&app.name, service);
    }
}

fn service(App { field: app, id, name, .. }: &App<'_>, file: &mut ComposeFile) -> Value {
    let mut service = json!({});
    let container = app.get("container");
    let replicas = app.get("instances").integer::<u32>().unwrap_or(1);
    app.ignore(&STATE);
    container.ignore(&["type"]);
    container.get("linuxInfo").omit("not carried over; use the keys security_opt, ipc and shm_size");
    set(&mut service, "deploy.replicas", replicas);
    set(&mut service, "user", app.get("user").text());
    set(&mut service, "tty", app.get("tty").flag().filter(|is_set| *is_set));
    task::container(&container.get("docker"), name, &mut service);
    task::resources(app, &mut service);
    limits(&app.get("resourceLimits"), &mut service);
    task::constraints(&app.get("constraints"), &mut service);
    let volumes = container.get("volumes").items();
    task::volumes(&volumes, name, &mut service, file);
    command(app, &volumes, &mut service, file);
    let ports = ports::convert(app, id, &mut service);
    routes::convert(&app.get("labels"), &ports, &mut service);
    checks::convert(app, &ports, &mut service);
    restarts(app, &mut service);
    updates(&app.get("upgradeStrategy"), replicas, &mut service);
    let roles = "shoal has no roles; use node labels with constraints, and quotas";
    app.omit_unless("acceptedResourceRoles", json!(["*"]), roles);
    app.omit_unless("role", "*", roles);
    app.omit_unless("killSelection", "YOUNGEST_FIRST", "scaling down stops the replicas with the highest numbers");
    app.get("residency").omit("a replica with a volume always waits for its node; `shoal node drain` moves volumes");
    service
}

fn limits(limits: &Field<'_>, service: &mut Value) {
    let is_unlimited = |key: &str| limits.peek()[key] == "unlimited" && limits.get(key).text().is_some();
    if !is_unlimited("cpus") {
        set(service, "deploy.resources.limits.cpus", limits.get("cpus").number().map(|cpus| cpus.to_string()));
    }
    if !is_unlimited("mem") {
        set(service, "deploy.resources.limits.memory", limits.get("mem").number().map(task::mebibytes));
    } else if let Some(Value::Object(limits)) = service.pointer_mut("/deploy/resources/limits") {
        limits.remove("memory");
    }
}

/// Converts the command, the environment and the secrets that these use.
fn command(app: &Field<'_>, volumes: &[Field<'_>], service: &mut Value, file: &mut ComposeFile) {
    let secrets = secrets(&app.get("secrets"));
    let mut mount = |reference: &Field<'_>, target: Option<String>, service: &mut Value| {
        let Some(source) = reference.text().and_then(|key| secrets.get(key.as_str())) else {
            reference.note("not carried over: the app declares no such secret");
            return None;
        };
        let target = target.unwrap_or_else(|| format!("/run/secrets/{source}"));
        file.secrets.insert(source.clone());
        push(service, "secrets", json!({"source": source, "target": target}));
        Some(target)
    };
    for volume in volumes.iter().filter(|volume| volume.has("secret")) {
        mount(&volume.get("secret"), volume.get("containerPath").text().map(|path| task::in_sandbox(&path)), service);
    }
    let script = task::script(&app.get("cmd"));
    let mut exports = String::new();
    for (name, value) in app.get("env").entries() {
        if !value.has("secret") {
            service["environment"][name] = value.text().unwrap_or_default().into();
            continue;
        }
        let Some(path) = mount(&value.get("secret"), None, service) else { continue };
        let is_word = name.starts_with(|first: char| !first.is_ascii_digit())
            && name.chars().all(|letter| letter.is_ascii_alphanumeric() || letter == '_');
        if script.is_some() && is_word {
            exports.push_str(&format!("export {name}=\"$(cat {path})\"; "));
        } else {
            value.note(format!("the variable is not set, because secrets are files; let the program read {path}"));
        }
    }
    match script {
        Some(script) => {
            task::shell(&(exports + &script), service);
            app.get("args").omit("not carried over, because the app has a cmd; add the arguments to it");
        }
        None => set(service, "command", app.get("args").texts()),
    }
}

/// Returns the mesh's name for each secret of an app.
fn secrets<'a>(secrets: &Field<'a>) -> BTreeMap<&'a str, String> {
    let convert = |(key, secret): (&'a str, Field<'a>)| {
        let name = name_from(&secret.get("source").text().unwrap_or_else(|| key.to_owned()));
        secret.note(format!("the file lacks its value; store that: shoal secret create {name} FILE"));
        (key, name)
    };
    secrets.entries().into_iter().map(convert).collect()
}

fn restarts(app: &Field<'_>, service: &mut Value) {
    set(service, "deploy.restart_policy.delay", app.get("backoffSeconds").number().map(seconds));
    set(service, "stop_grace_period", app.get("taskKillGracePeriodSeconds").number().map(seconds));
    let backoff = "the restart delay always doubles, up to a minute; only its first value can be set";
    app.omit_unless("backoffFactor", 1.15, backoff);
    // The default was an hour before Marathon 1.7.
    let longest = if app.peek()["maxLaunchDelaySeconds"] == 300 { 300 } else { 3_600 };
    app.omit_unless("maxLaunchDelaySeconds", longest, backoff);
    let unreachable = app.get("unreachableStrategy");
    if unreachable.peek().is_string() {
        return unreachable
            .omit("replicas without volumes are replaced when their node is down; raise x-mesh.lost_after");
    }
    let inactive_after = unreachable.get("inactiveAfterSeconds").number();
    set(service, "x-mesh.lost_after", inactive_after.filter(|time| *time > 0.0).map(seconds));
    unreachable.omit_unless("expungeAfterSeconds", 0, "shoal stops a duplicate when its node returns; nothing to set");
}

/// Converts the shares of replicas that an update may add and that it must keep.
fn updates(strategy: &Field<'_>, replicas: u32, service: &mut Value) {
    let share = |key: &str| strategy.get(key).number().unwrap_or(1.0).min(1.0) * f64::from(replicas);
    let count = |limit: f64| (1..=replicas).take_while(|count| f64::from(*count) <= limit + 1e-9).last().unwrap_or(0);
    let extra = count(share("maximumOverCapacity"));
    let spare = count(f64::from(replicas) - share("minimumHealthCapacity"));
    let entries = |key: &str| service[key].as_array().into_iter().flatten();
    let writes = |mount: &Value| {
        mount["read_only"] != true && (replicas == 1 || (mount["type"] == "volume" && !mount["source"].is_null()))
    };
    let is_exclusive = entries("volumes").any(writes)
        || entries("ports").any(|port| port["mode"] == "host")
        || service["network_mode"] == "host";
    let (order, parallelism) = match (extra, spare) {
        (_, 0) if is_exclusive => {
            strategy.note("an update stops each replica before it replaces it: two would share a port or their data");
            ("stop-first", 1)
        }
        (_, 1..) if is_exclusive || extra == 0 => ("stop-first", spare),
        _ => ("start-first", extra.max(1)),
    };
    set(service, "deploy.update_config", json!({"order": order, "parallelism": parallelism}));
}
