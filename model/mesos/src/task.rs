//! Converts the fields that both schedulers pass to Mesos: image, resources, volumes and
//! constraints.

use crate::file::{ComposeFile, image_variable, name_from, push, set};
use crate::input::Field;
use serde_json::{Value, json};
use service::{Constraint, Preference};

/// The path of a task's sandbox in its container. Relative paths of volumes start here.
const SANDBOX: &str = "/mnt/mesos/sandbox";
/// The beginnings of the variables that Mesos and its schedulers give to a task.
const VARIABLES: [&str; 5] = ["MESOS_", "mesos_", "MARATHON_", "CHRONOS_", "LIBPROCESS_"];

/// Docker's flags whose compose key takes one value.
const SINGLE_FLAGS: [(&str, &str); 10] = [
    ("hostname", "hostname"),
    ("user", "user"),
    ("workdir", "working_dir"),
    ("shm-size", "shm_size"),
    ("stop-signal", "stop_signal"),
    ("log-driver", "logging.driver"),
    ("pid", "pid"),
    ("ipc", "ipc"),
    ("init", "init"),
    ("read-only", "read_only"),
];
/// Docker's flags whose compose key takes a list.
const LIST_FLAGS: [(&str, &str); 10] = [
    ("add-host", "extra_hosts"),
    ("cap-add", "cap_add"),
    ("cap-drop", "cap_drop"),
    ("device", "devices"),
    ("dns", "dns"),
    ("dns-search", "dns_search"),
    ("dns-option", "dns_opt"),
    ("group-add", "group_add"),
    ("security-opt", "security_opt"),
    ("tmpfs", "tmpfs"),
];

/// Formats seconds as a duration of a compose file.
pub(crate) fn seconds(count: f64) -> String {
    format!("{count}s")
}

/// Converts the image and Docker's options. `docker` is the object that holds them.
pub(crate) fn container(docker: &Field<'_>, name: &str, service: &mut Value) {
    let image = docker.get("image");
    match image.text() {
        Some(image) => set(service, "image", image),
        None => image.note(format!(
            "shoal runs only containers; put the program into an image, and name that in the variable {}",
            image_variable(name)
        )),
    }
    set(service, "privileged", docker.get("privileged").flag().filter(|is_set| *is_set));
    docker.omit_unless("forcePullImage", false, "shoal looks up a tag at each deploy; deploy again for a newer image");
    for key in ["credential", "pullConfig"] {
        docker.get(key).omit("run `shoal login` on the nodes");
    }
    for entry in docker.get("parameters").items() {
        let flag = entry.get("key").text().unwrap_or_default();
        if parameter(&flag, &entry.get("value").text().unwrap_or_default(), service).is_none() {
            entry.omit(format!("Docker's option --{flag} is not converted; add its compose key by hand"));
        }
    }
}

fn parameter(flag: &str, value: &str, service: &mut Value) -> Option<()> {
    let key_in = |flags: &[(&str, &'static str)]| flags.iter().find(|(known, _)| *known == flag).map(|(_, key)| *key);
    let (name, assigned) = value.split_once('=').unwrap_or((value, ""));
    match (flag, key_in(&SINGLE_FLAGS), key_in(&LIST_FLAGS)) {
        ("init" | "read-only", Some(key), _) => set(service, key, value != "false"),
        (_, Some(key), _) => set(service, key, value),
        (_, _, Some(key)) => push(service, key, value),
        ("entrypoint", ..) => set(service, "entrypoint", json!([value])),
        ("env", ..) if value.contains('=') => service["environment"][name] = assigned.into(),
        ("label", ..) => service["labels"][name] = assigned.into(),
        ("sysctl", ..) => service["sysctls"][name] = assigned.into(),
        ("log-opt", ..) => service["logging"]["options"][name] = assigned.into(),
        ("ulimit", ..) => {
            let (soft, hard) = assigned.split_once(':').unwrap_or((assigned, assigned));
            service["ulimits"][name] = json!({"soft": soft.parse::<i64>().ok()?, "hard": hard.parse::<i64>().ok()?});
        }
        _ => return None,
    }
    Some(())
}

/// Runs `script` in a shell that replaces the image's entrypoint, as Mesos does.
pub(crate) fn shell(script: &str, service: &mut Value) {
    set(service, "entrypoint", json!(["/bin/sh", "-c"]));
    set(service, "command", json!([script]));
}

/// Returns a shell command, and reports the variables in it that only Mesos sets.
pub(crate) fn script(field: &Field<'_>) -> Option<String> {
    let script = field.text()?;
    let names = script.split('$').skip(1).map(|rest| rest.trim_start_matches('{'));
    let names = names.filter_map(|rest| rest.split(|letter: char| !letter.is_alphanumeric() && letter != '_').next());
    let mut missing: Vec<&str> =
        names.filter(|name| *name == "HOST" || VARIABLES.iter().any(|prefix| name.starts_with(prefix))).collect();
    missing.sort_unstable();
    missing.dedup();
    if !missing.is_empty() {
        field
            .note(format!("shoal does not set {}; add that to `environment`, or edit the command", missing.join(", ")));
    }
    Some(script)
}

/// Converts the resources, and reports the fields that concern only Mesos.
pub(crate) fn resources(task: &Field<'_>, service: &mut Value) {
    let amount = |key: &str| task.get(key).number().filter(|amount| *amount > 0.0);
    set(service, "deploy.resources.reservations.cpus", amount("cpus").map(|cpus| cpus.to_string()));
    // Mesos kills a task that exceeds its memory, but lets it use idle CPUs.
    let memory = amount("mem").map(mebibytes);
    set(service, "deploy.resources.reservations.memory", memory.clone());
    set(service, "deploy.resources.limits.memory", memory);
    if let Some(count) = task.get("gpus").integer::<u32>().filter(|count| *count > 0) {
        push(service, "deploy.resources.reservations.devices", json!({"capabilities": ["gpu"], "count": count}));
    }
    task.omit_unless("disk", 0, "shoal reserves no disk space; watch the condition disk-low instead");
    for key in ["fetch", "uris", "storeUrls"] {
        task.get(key).omit("shoal downloads no files; put them into the image or a config, or run `shoal login`");
    }
    task.omit_unless("executor", "//cmd", "shoal has no executors; run the program as the container's command");
}

pub(crate) fn mebibytes(amount: f64) -> String {
    format!("{}M", amount.ceil())
}

/// Converts the volumes of a container, except those that hold a secret.
pub(crate) fn volumes(volumes: &[Field<'_>], name: &str, service: &mut Value, file: &mut ComposeFile) {
    // A persistent volume lies in the sandbox. A second entry may mount it elsewhere.
    let is_mounted_as = |path: &str, key: &str| volumes.iter().any(|other| other.peek()[key] == path);
    let is_persistent =
        |path: &str| volumes.iter().any(|other| other.has("persistent") && other.peek()["containerPath"] == path);
    for volume in volumes.iter().filter(|volume| !volume.has("secret")) {
        let Some(path) = volume.get("containerPath").text() else {
            volume.omit("not carried over: a volume needs a containerPath");
            continue;
        };
        let read_only = volume.get("mode").text().is_some_and(|mode| mode.eq_ignore_ascii_case("ro"));
        let own = |path: &str| name_from(&format!("{name}-{path}"));
        let (kind, source) = match volume.get("hostPath").text() {
            Some(source) if source.starts_with('/') => ("bind", Some(source)),
            Some(source) if is_persistent(&source) => ("volume", Some(own(&source))),
            Some(_) => {
                volume.omit("there is no sandbox; put the file into the image or a config");
                continue;
            }
            None if volume.has("persistent") => {
                volume
                    .get("persistent")
                    .omit("each replica gets an empty volume without a size limit; copy the data in");
                if is_mounted_as(&path, "hostPath") {
                    continue;
                }
                ("volume", Some(own(&path)))
            }
            None if volume.has("external") => {
                let source =
                    volume.get("external").get("name").text().map_or_else(|| own(&path), |name| name_from(&name));
                volume.get("external").omit(format!(
                    "shoal has no volume plugins, so {source} is a local volume; copy the data in, or give it \
                     driver_opts for NFS"
                ));
                ("volume", Some(source))
            }
            None => ("volume", None),
        };
        file.volumes.extend(source.clone().filter(|_| kind == "volume"));
        let mut mount = json!({"type": kind, "target": in_sandbox(&path)});
        set(&mut mount, "source", source);
        set(&mut mount, "read_only", read_only.then_some(true));
        push(service, "volumes", mount);
    }
}

/// Returns the absolute form of a path in the container.
pub(crate) fn in_sandbox(path: &str) -> String {
    if path.starts_with('/') { path.to_owned() } else { format!("{SANDBOX}/{path}") }
}

/// Converts entries of the form `[FIELD, OPERATOR, VALUE]`.
pub(crate) fn constraints(constraints: &Field<'_>, service: &mut Value) {
    for entry in constraints.items() {
        let words = entry.texts();
        let (attribute, operator, value) = match &words[..] {
            [attribute, operator] => (attribute, operator, ""),
            [attribute, operator, value] => (attribute, operator, value.as_str()),
            _ => {
                entry.omit("not carried over: expected [FIELD, OPERATOR] or [FIELD, OPERATOR, VALUE]");
                continue;
            }
        };
        let label = attribute.trim_start_matches('@');
        let field = match attribute.as_str() {
            "hostname" | "@hostname" => "node.hostname".to_owned(),
            "@zone" => "node.site".to_owned(),
            _ => format!("node.labels.{label}"),
        };
        match constraint(&field, &operator.to_ascii_uppercase(), value, service) {
            Err(advice) => entry.note(advice),
            Ok(()) if field.starts_with("node.labels.") => {
                entry.note(format!("label the nodes: shoal node update --label-add {label}=VALUE NODE"));
            }
            Ok(()) => {}
        }
    }
}

fn constraint(field: &str, operator: &str, value: &str, service: &mut Value) -> Result<(), String> {
    let text = match operator {
        "UNIQUE" | "MAX_PER" if field == "node.hostname" => {
            let limit =
                if operator == "UNIQUE" { Some(1) } else { value.parse::<u32>().ok().filter(|limit| *limit > 0) };
            let limit = limit.ok_or("not carried over: MAX_PER needs a number above 0")?;
            set(service, "deploy.placement.max_replicas_per_node", limit);
            return Ok(());
        }
        "UNIQUE" | "MAX_PER" | "GROUP_BY" => {
            field.parse::<Preference>().map_err(|error| format!("not carried over: {error}"))?;
            push(service, "deploy.placement.preferences", json!({"spread": field}));
            let advice = format!("the replicas spread evenly over {field}, without a limit; set it on the nodes");
            return if operator == "GROUP_BY" { Ok(()) } else { Err(advice) };
        }
        "CLUSTER" if value.is_empty() => return Err(format!("not carried over: add the constraint {field} == VALUE")),
        "CLUSTER" | "IS" | "EQUALS" => format!("{field} == {value}"),
        // Both schedulers match the whole value.
        "LIKE" => format!("{field} =~ ^(?:{value})$"),
        "UNLIKE" => format!("{field} !~ ^(?:{value})$"),
        _ => return Err(format!("not carried over: unknown operator {operator}; write the constraint by hand")),
    };
    text.parse::<Constraint>().map_err(|error| format!("not carried over: {error}; write the constraint by hand"))?;
    push(service, "deploy.placement.constraints", text);
    Ok(())
}
