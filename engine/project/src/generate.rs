//! `generate compose`: converts existing containers to a compose file.
//!
//! Also reports the settings that the file cannot express. This module performs no I/O.

use container::{
    ContainerConfig, FOREVER, HealthCheck, Mount, MountKind, PublishedRange, Resources, RestartPolicy, Setting,
};
use engine::container::record::Record;
use serde_json::{Map, Value, json};
use std::time::Duration;
use text::quantity::{parse_bytes, show_cpus, show_duration};

/// Returns the compose document, and a warning for each container with settings that were omitted.
pub fn document(records: &[Record]) -> (Value, Vec<String>) {
    let mut services = Map::new();
    let mut volumes = Map::new();
    let mut left = Vec::new();
    for record in records {
        for mount in record.config.mounts.iter().filter(|mount| mount.kind == MountKind::Volume && !mount.anonymous) {
            volumes.insert(mount.source.clone(), json!({"external": true, "name": mount.source}));
        }
        services.insert(record.name.clone(), literal(service(record)));
        let more = omitted_settings(&record.config);
        if !more.is_empty() {
            left.push(format!("{}: not in the file: {}", record.name, more.join(", ")));
        }
    }
    let mut document = json!({"services": services});
    if !volumes.is_empty() {
        document["volumes"] = volumes.into();
    }
    (document, left)
}

fn service(record: &Record) -> Value {
    // Destructure exhaustively, so that a new field fails to compile until it is handled here.
    let ContainerConfig {
        args,
        entrypoint,
        env,
        labels,
        workdir,
        user,
        umask,
        init,
        restart_policy,
        healthcheck,
        stop_signal,
        stop_grace_ms,
        publish,
        hostname,
        mounts,
        read_only,
        cap_add,
        cap_drop,
        resources,
        // Ignore these two fields, because the compose file uses `record.image` and `record.name`.
        image: _,
        name: _,
        // Ignore `-i` and `-d`, because they only control how `shoal run` attaches to the user's
        // terminal.
        interactive: _,
        detach: _,
        // The remaining fields are not exported; `omitted_settings` reports those that are set.
        rootfs: _,
        annotations: _,
        group_add: _,
        tty: _,
        remove: _,
        logging: _,
        timeout: _,
        networks: _,
        endpoints: _,
        network_aliases: _,
        publish_all: _,
        expose: _,
        ip: _,
        ip6: _,
        mac: _,
        domainname: _,
        hosts: _,
        dns: _,
        dns_search: _,
        dns_options: _,
        links: _,
        volumes_from: _,
        shm_size: _,
        secrets: _,
        privileged: _,
        security_opt: _,
        seccomp_profile: _,
        devices: _,
        device_cgroup_rules: _,
        device_requests: _,
        ulimits: _,
        sysctls: _,
        pid: _,
        ipc: _,
        uts: _,
        userns: _,
        cgroupns: _,
        cgroup_parent: _,
        oom_score_adj: _,
        platform: _,
    } = &record.config;
    let mut out = Map::new();
    let mut put = |key: &str, value: Value| {
        let empty = match &value {
            Value::Null | Value::Bool(false) => true,
            Value::String(text) => text.is_empty(),
            Value::Array(items) => items.is_empty(),
            Value::Object(map) => map.is_empty(),
            _ => false,
        };
        if !empty {
            out.insert(key.to_owned(), value);
        }
    };
    put("image", record.image.clone().into());
    put("command", json!(args));
    put("environment", env.iter().filter(|entry| entry.contains('=')).cloned().collect());
    put("ports", publish.iter().filter(|port| is_everywhere(port)).map(Setting::as_str).collect());
    put("volumes", mounts.iter().map(mount).collect());
    put("healthcheck", healthcheck.as_ref().map_or(Value::Null, health));
    put("labels", json!(labels));
    for (key, text) in [("user", user), ("working_dir", workdir), ("hostname", hostname)] {
        put(key, text.clone().into());
    }
    put("stop_signal", json!(stop_signal));
    put("init", (*init).into());
    put("read_only", (*read_only).into());
    put(
        "stop_grace_period",
        stop_grace_ms.filter(|ms| *ms != FOREVER).map(|ms| show_duration(Duration::from_millis(ms))).into(),
    );
    put("cap_add", json!(cap_add));
    put("cap_drop", json!(cap_drop));
    put("deploy", deploy(resources, restart_policy));
    put("x-mesh", umask.map_or(Value::Null, |mask| json!({"umask": format!("{mask:04o}")})));
    if let Some(entrypoint) = entrypoint {
        // Write the entrypoint even if it is empty. Without the key, the service would fall back to
        // the image's default entrypoint.
        out.insert("entrypoint".into(), json!(entrypoint));
    }
    out.into()
}

/// Returns `true` if the `-p` value `port` has no host IP address, so it binds to all addresses.
///
/// Only these ports are written to the compose file, because `stack deploy` cannot bind a port to
/// one address. Writing `127.0.0.1:80:80` as `80:80` would expose a private port to the network.
fn is_everywhere(port: &Setting<PublishedRange>) -> bool {
    port.value().is_some_and(|port| port.host_ip.is_none())
}

fn mount(mount: &Mount) -> Value {
    let mut value = json!({"type": mount.kind.name(), "target": mount.target});
    if mount.kind != MountKind::Tmpfs && !mount.anonymous {
        value["source"] = mount.source.clone().into();
    }
    if mount.read_only {
        value["read_only"] = true.into();
    }
    if let Some(bytes) = mount.tmpfs_bytes.or_else(|| mount.options.iter().find_map(|option| size(mount, option))) {
        value["tmpfs"] = json!({"size": format!("{bytes}b")});
    }
    value
}

/// Returns the size in bytes if `option` is the `size=` option of a tmpfs mount.
fn size(mount: &Mount, option: &str) -> Option<u64> {
    let text = option.strip_prefix("size=").filter(|_| mount.kind == MountKind::Tmpfs)?;
    parse_bytes(text).ok()
}

fn health(check: &HealthCheck) -> Value {
    if check.test == ["NONE"] {
        return json!({"disable": true});
    }
    let mut out = Map::new();
    if !check.test.is_empty() {
        out.insert("test".into(), json!(check.test));
    }
    for (key, nanos) in [
        ("interval", check.interval),
        ("timeout", check.timeout),
        ("start_period", check.start_period),
        ("start_interval", check.start_interval),
    ] {
        if nanos > 0 {
            out.insert(key.into(), show_duration(Duration::from_nanos(nanos)).into());
        }
    }
    if check.retries > 0 {
        out.insert("retries".into(), check.retries.into());
    }
    out.into()
}

fn deploy(resources: &Resources, restart_policy: &RestartPolicy) -> Value {
    let limits = &resources.limits;
    let mut out = Map::new();
    let mut maxima = Map::new();
    if let Some(nanos) = Some(limits.cpu_nanos).filter(|nanos| *nanos > 0) {
        maxima.insert("cpus".into(), show_cpus(nanos).into());
    }
    if let Some(bytes) = Some(limits.memory_bytes).filter(|bytes| *bytes > 0) {
        maxima.insert("memory".into(), format!("{bytes}b").into());
    }
    if let Some(count) = Some(limits.pids).filter(|count| *count > 0) {
        maxima.insert("pids".into(), count.into());
    }
    if !maxima.is_empty() {
        out.insert("resources".into(), json!({"limits": maxima}));
    }
    let policy = match restart_policy {
        // Write "none" explicitly, because `stack deploy` restarts containers if no policy is
        // given.
        RestartPolicy::No => json!({"condition": "none"}),
        RestartPolicy::OnFailure { max: 0 } => json!({"condition": "on-failure"}),
        RestartPolicy::OnFailure { max } => json!({"condition": "on-failure", "max_attempts": max}),
        RestartPolicy::Always | RestartPolicy::UnlessStopped => json!({"condition": "any"}),
    };
    out.insert("restart_policy".into(), policy);
    out.into()
}

/// Returns the settings that the compose file omits, as flags or field names.
fn omitted_settings(config: &ContainerConfig) -> Vec<String> {
    let mut rest = config.clone();
    let none = ContainerConfig::default();
    for (own, empty) in [
        (&mut rest.image, &none.image),
        (&mut rest.name, &none.name),
        (&mut rest.workdir, &none.workdir),
        (&mut rest.user, &none.user),
        (&mut rest.hostname, &none.hostname),
    ] {
        own.clone_from(empty);
    }
    for list in [&mut rest.args, &mut rest.cap_add, &mut rest.cap_drop] {
        list.clear();
    }
    rest.labels.clear();
    rest.stop_signal = Setting::default();
    (rest.entrypoint, rest.healthcheck, rest.umask) = (None, None, None);
    rest.stop_grace_ms.take_if(|ms| *ms != FOREVER);
    let ports = std::mem::take(&mut rest.publish).into_iter().filter(|port| !is_everywhere(port));
    let unset = std::mem::take(&mut rest.env).into_iter().filter(|entry| !entry.contains('='));
    let mut omitted: Vec<String> =
        ports.map(|port| format!("-p {port}")).chain(unset.map(|name| format!("-e {name}"))).collect();
    for mut mount in std::mem::take(&mut rest.mounts) {
        let known = mount.clone();
        mount.options.retain(|option| size(&known, option).is_none());
        let written = Mount {
            options: Vec::new(),
            no_copy: false,
            subpath: String::new(),
            driver: String::new(),
            driver_options: Vec::new(),
            ..known
        };
        omitted.extend(differing(&mount, &written).map(|name| format!("{name} of {}", mount.target)));
    }
    (rest.init, rest.read_only, rest.detach, rest.interactive) = (false, false, false, false);
    rest.restart_policy = RestartPolicy::No;
    let limits = &mut rest.resources.limits;
    (limits.cpu_nanos, limits.memory_bytes, limits.pids) = (0, 0, 0);
    omitted.extend(differing(&rest, &none));
    omitted
}

/// Returns the names of the fields that differ between two values.
fn differing<T: serde::Serialize>(here: &T, there: &T) -> impl Iterator<Item = String> {
    let here = json!(here);
    let there = json!(there);
    let fields = here.as_object().cloned().unwrap_or_default().into_iter();
    fields.filter(move |(name, value)| there[name.as_str()] != *value).map(|(name, _)| name)
}

/// Escapes `$` as `$$` in all string values to prevent compose variable interpolation.
fn literal(value: Value) -> Value {
    match value {
        Value::String(text) => text.replace('$', "$$").into(),
        Value::Array(items) => items.into_iter().map(literal).collect(),
        Value::Object(map) => map.into_iter().map(|(key, value)| (key, literal(value))).collect(),
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use container::{Limits, parse_mount, parse_tmpfs, parse_volume};

    #[test]
    fn generated_file_is_accepted_by_stack_deploy() {
        let config = ContainerConfig {
            args: vec!["sh".into(), "-c".into(), "echo $HOME".into()],
            env: vec!["A=$1".into()],
            publish: vec!["8080:80".into()],
            mounts: vec![
                parse_volume("data:/data:ro", "/".as_ref()).unwrap(),
                parse_volume("/srv:/srv", "/".as_ref()).unwrap(),
                parse_tmpfs("/t:size=1m").unwrap(),
            ],
            entrypoint: Some(Vec::new()),
            healthcheck: Some(HealthCheck {
                test: vec!["CMD".into(), "true".into()],
                interval: 5_000_000_000,
                ..HealthCheck::default()
            }),
            restart_policy: RestartPolicy::OnFailure { max: 3 },
            stop_grace_ms: Some(5000),
            umask: Some(0o027),
            resources: Resources {
                limits: Limits { memory_bytes: 64 << 20, cpu_nanos: 1_500_000_000, ..Limits::default() },
                ..Resources::default()
            },
            privileged: true,
            ..ContainerConfig::default()
        };
        let record = Record { name: "web".into(), image: "nginx:1".into(), config, ..Record::default() };
        let (document, left) = document(&[record]);
        assert_eq!(left, ["web: not in the file: privileged"]);
        assert_eq!(document["services"]["web"]["x-mesh"], json!({"umask": "0027"}));
        let text = yaml::to_string(&document).unwrap();
        let options = compose::Options { current_dir: "/shop".into(), files: vec!["f".into()], ..Default::default() };
        let read = |path: &std::path::Path| {
            if path.ends_with("f") { Ok(text.clone()) } else { Err(std::io::ErrorKind::NotFound.into()) }
        };
        let mut report = compose::Report::default();
        let project = compose::load(&options, &read, &mut report).unwrap();
        let shown = format!("{:?}", project.container("web", &project.services["web"], 1, &mut report));
        assert_eq!(report, compose::Report::default(), "{text}");
        for part in [
            "nginx:1",
            "echo $HOME",
            "A=$1",
            "8080",
            "/srv",
            "/data",
            "1500000000",
            "67108864",
            "tmpfs_bytes: Some(1048576)",
            "entrypoint: Some([])",
            "umask: Some(23)",
        ] {
            assert!(shown.contains(part), "{part}: {shown}");
        }
    }

    #[test]
    fn unsupported_settings_are_omitted_and_reported() {
        let config = ContainerConfig {
            env: vec!["PATH".into()],
            publish: vec!["127.0.0.1:8080:80".into(), "[::1]:81:81".into(), "82:82".into()],
            mounts: vec![
                parse_mount("type=volume,src=data,dst=/data,volume-subpath=a", "/".as_ref()).unwrap(),
                parse_volume("/srv:/srv:rshared", "/".as_ref()).unwrap(),
                parse_tmpfs("/t:size=1m,mode=700").unwrap(),
            ],
            stop_grace_ms: Some(FOREVER),
            ..ContainerConfig::default()
        };
        let record = Record { name: "web".into(), image: "nginx:1".into(), config, ..Record::default() };
        let (document, left) = document(&[record]);
        let left = left.join("").replace("web: not in the file: ", "");
        let wanted = [
            "-p 127.0.0.1:8080:80",
            "-p [::1]:81:81",
            "-e PATH",
            "subpath of /data",
            "options of /srv",
            "options of /t",
            "stop_grace_ms",
        ];
        assert_eq!(left.split(", ").collect::<Vec<_>>(), wanted);
        assert_eq!(document["services"]["web"]["ports"], json!(["82:82"]));
    }
}
