//! Parses one service of a compose file.

use super::document::{Key, Node, Value};
use super::{ComposeError, Reader, STACK_LABEL};
use crate::service::{
    EndpointMode, FailureAction, Mode, Port, PortMode, RestartCondition, RestartPolicy, ServiceSpec, UpdateConfig,
    UpdateOrder,
};
use container::{Amount, ContainerConfig, HealthCheck, Limits, LogConfig, Mount, MountKind, Protocol};
use oci::quantity::{parse_bytes, parse_cpus, parse_duration_ms, parse_duration_nanos};
use std::path::{Component, Path, PathBuf};

const SERVICE_KEYS: &[&str] = &[
    "image",
    "command",
    "entrypoint",
    "environment",
    "env_file",
    "ports",
    "volumes",
    "healthcheck",
    "deploy",
    "restart",
    "depends_on",
    "networks",
    "labels",
    "user",
    "working_dir",
    "hostname",
    "init",
    "read_only",
    "stop_grace_period",
    "stop_signal",
    "cap_add",
    "cap_drop",
    "ulimits",
    "sysctls",
    "extra_hosts",
    "tty",
    "logging",
];
const DEPLOY_KEYS: &[&str] = &[
    "mode",
    "replicas",
    "endpoint_mode",
    "resources",
    "placement",
    "update_config",
    "rollback_config",
    "restart_policy",
    "labels",
];

impl Reader<'_> {
    pub(super) fn service(&mut self, key: &Key, node: &Node) -> Result<ServiceSpec, ComposeError> {
        let path = format!("services.{}", key.text);
        let mut spec = ServiceSpec::new(&format!("{}_{}", self.stack, key.text), "");
        let name = key.text.as_str();
        // Parse `env_file` and `restart` before all other keys, so that `environment` and
        // `deploy.restart_policy` can override them.
        for (key, node) in self.map(node)? {
            match key.text.as_str() {
                "env_file" => spec.template.container.env = self.env_files(node, &path)?,
                "restart" => spec.template.restart = self.parsed(node, restart)?,
                _ => {}
            }
        }
        for (key, node) in self.map(node)? {
            // List every field of `ContainerConfig`, so that a new field causes a compile error
            // here until somebody decides which compose key sets it.
            let ContainerConfig {
                image,
                args,
                entrypoint,
                env,
                labels,
                workdir,
                user,
                tty,
                init,
                healthcheck,
                logging,
                stop_signal,
                stop_grace_ms,
                networks,
                hostname,
                hosts,
                mounts,
                read_only,
                cap_add,
                cap_drop,
                ulimits,
                sysctls,
                // These fields are set when the `deploy` and `x-mesh` keys are parsed.
                resources: _,
                umask: _,
                // No compose key sets these fields.
                annotations: _,
                group_add: _,
                dns: _,
                dns_search: _,
                dns_options: _,
                shm_size: _,
                // Services do not support the remaining fields; see `unsupported_in_services`.
                rootfs: _,
                name: _,
                interactive: _,
                detach: _,
                remove: _,
                restart_policy: _,
                timeout: _,
                endpoints: _,
                network_aliases: _,
                publish: _,
                publish_all: _,
                expose: _,
                ip: _,
                ip6: _,
                mac: _,
                domainname: _,
                links: _,
                volumes_from: _,
                secrets: _,
                privileged: _,
                security_opt: _,
                seccomp_profile: _,
                devices: _,
                device_cgroup_rules: _,
                device_requests: _,
                pid: _,
                ipc: _,
                uts: _,
                userns: _,
                cgroupns: _,
                cgroup_parent: _,
                oom_score_adj: _,
                platform: _,
            } = &mut spec.template.container;
            match key.text.as_str() {
                "env_file" | "restart" => {}
                "image" => *image = self.text(node)?,
                "command" => *args = self.command(node)?,
                "entrypoint" => *entrypoint = Some(self.command(node)?),
                "environment" => {
                    let name = |entry: &str| entry.split('=').next().unwrap_or_default().to_owned();
                    let own = self.environment(node)?;
                    env.retain(|entry| !own.iter().any(|other| name(other) == name(entry)));
                    env.extend(own);
                }
                "networks" => *networks = self.service_networks(name, node)?,
                "depends_on" => {
                    let text = "depends_on does not delay the start: a service is restarted until it works";
                    self.warn(key.place, text);
                }
                "labels" => *labels = self.labels(node)?,
                "user" => *user = self.text(node)?,
                "working_dir" => *workdir = self.text(node)?,
                "hostname" => *hostname = self.text(node)?,
                "init" => *init = self.boolean(node)?,
                "read_only" => *read_only = self.boolean(node)?,
                "stop_grace_period" => *stop_grace_ms = Some(self.parsed(node, parse_duration_ms)?),
                "stop_signal" => *stop_signal = self.text(node)?,
                "cap_add" => *cap_add = self.texts(node)?,
                "cap_drop" => *cap_drop = self.texts(node)?,
                "ulimits" => *ulimits = self.ulimits(node, &path)?,
                "sysctls" => *sysctls = self.labels(node)?,
                "extra_hosts" => *hosts = self.hosts(node)?,
                "tty" => *tty = self.boolean(node)?,
                "logging" => *logging = self.logging(node, &path)?,
                "healthcheck" => *healthcheck = Some(self.healthcheck(node, &path)?),
                "ports" => {
                    for node in self.list(node)? {
                        spec.ports.extend(self.ports(node, &path)?);
                    }
                }
                "volumes" => {
                    for node in self.list(node)? {
                        mounts.push(self.mount(node, &path)?);
                    }
                }
                "deploy" => self.deploy(node, &format!("{path}.deploy"), &mut spec)?,
                // `x-mesh` is our extension and is parsed strictly. Other extensions are ignored.
                "x-mesh" => self.mesh(node, &format!("{path}.x-mesh"), &mut spec)?,
                extension if extension.starts_with("x-") => {}
                _ => return Err(self.unknown(key, &path, SERVICE_KEYS)),
            }
        }
        if spec.template.container.image.is_empty() {
            return Err(self.fail(key.place, format!("{path} has no image")));
        }
        spec.labels.insert(STACK_LABEL.to_owned(), self.stack.clone());
        spec.template.container.labels.insert(STACK_LABEL.to_owned(), self.stack.clone());
        spec.clone()
            .accept_new()
            .map_err(|error| self.fail(key.place, format!("{path}.{}: {}", error.field, error.reason)))?;
        if let Some(warning) = spec.order_warning() {
            self.warn(key.place, &warning);
        }
        Ok(spec)
    }

    /// Parses `x-mesh`, which holds the settings that Compose has no keys for.
    fn mesh(&self, node: &Node, path: &str, spec: &mut ServiceSpec) -> Result<(), ComposeError> {
        for (key, node) in self.map(node)? {
            match key.text.as_str() {
                "lost_after" => spec.lost_after_ms = self.parsed(node, parse_duration_ms)?,
                "partition" if self.text(node)? == "available" => {}
                "partition" => {
                    let text = self.text(node)?;
                    return Err(self.fail(node.place, format!("{text:?} is not supported; use available")));
                }
                "umask" => spec.template.container.umask = Some(self.parsed(node, ContainerConfig::parse_umask)?),
                _ => return Err(self.unknown(key, path, &["lost_after", "partition", "umask"])),
            }
        }
        Ok(())
    }

    /// Parses a command given as a list of arguments, or as a string with shell quoting.
    fn command(&self, node: &Node) -> Result<Vec<String>, ComposeError> {
        match &node.value {
            Value::Text(_) => self.parsed(node, split),
            _ => self.texts(node),
        }
    }

    fn environment(&self, node: &Node) -> Result<Vec<String>, ComposeError> {
        let pairs = self.pairs(node)?.into_iter();
        Ok(pairs
            .filter_map(|(key, value)| {
                let value = value.or_else(|| (self.environment)(&key))?;
                Some(format!("{key}={value}"))
            })
            .collect())
    }

    fn labels(&self, node: &Node) -> Result<std::collections::BTreeMap<String, String>, ComposeError> {
        Ok(self.pairs(node)?.into_iter().map(|(key, value)| (key, value.unwrap_or_default())).collect())
    }

    fn logging(&self, node: &Node, path: &str) -> Result<LogConfig, ComposeError> {
        let mut logging = LogConfig::default();
        for (key, node) in self.map(node)? {
            match key.text.as_str() {
                "driver" => logging.driver = self.text(node)?,
                "options" => logging.options = self.labels(node)?,
                _ => return Err(self.unknown(key, &format!("{path}.logging"), &["driver", "options"])),
            }
        }
        Ok(logging)
    }

    /// Parses `NAME: LIMIT` and `NAME: {soft: N, hard: N}` entries.
    fn ulimits(&self, node: &Node, path: &str) -> Result<Vec<String>, ComposeError> {
        let mut limits = Vec::new();
        for (name, node) in self.map(node)? {
            let Value::Map(entries) = &node.value else {
                limits.push(format!("{}={}", name.text, self.number::<i64>(node)?));
                continue;
            };
            let (mut soft, mut hard) = (None, None);
            for (key, node) in entries {
                match key.text.as_str() {
                    "soft" => soft = Some(self.number::<i64>(node)?),
                    "hard" => hard = Some(self.number::<i64>(node)?),
                    _ => return Err(self.unknown(key, &format!("{path}.ulimits.{}", name.text), &["soft", "hard"])),
                }
            }
            let (Some(soft), Some(hard)) = (soft, hard) else {
                return Err(self.fail(node.place, "soft and hard are both needed"));
            };
            limits.push(format!("{}={soft}:{hard}", name.text));
        }
        Ok(limits)
    }

    /// Parses `extra_hosts`: a `NAME: IP` mapping, or a list of `NAME:IP` or `NAME=IP`.
    fn hosts(&self, node: &Node) -> Result<Vec<String>, ComposeError> {
        if let Value::Map(entries) = &node.value {
            return entries.iter().map(|(name, node)| Ok(format!("{}:{}", name.text, self.text(node)?))).collect();
        }
        Ok(self.texts(node)?.into_iter().map(|entry| entry.replacen('=', ":", 1)).collect())
    }

    fn healthcheck(&self, node: &Node, path: &str) -> Result<HealthCheck, ComposeError> {
        let mut check = HealthCheck {
            test: Vec::new(),
            interval: 30_000_000_000,
            timeout: 30_000_000_000,
            retries: 3,
            start_period: 0,
            start_interval: 0,
        };
        for (key, node) in self.map(node)? {
            match key.text.as_str() {
                "test" => {
                    check.test = match &node.value {
                        Value::Text(_) => vec!["CMD-SHELL".to_owned(), self.text(node)?],
                        _ => self.texts(node)?,
                    }
                }
                "disable" if self.boolean(node)? => check.test = vec!["NONE".to_owned()],
                "disable" => {}
                "interval" => check.interval = self.parsed(node, parse_duration_nanos)?,
                "timeout" => check.timeout = self.parsed(node, parse_duration_nanos)?,
                "retries" => check.retries = self.number(node)?,
                "start_period" => check.start_period = self.parsed(node, parse_duration_nanos)?,
                "start_interval" => check.start_interval = self.parsed(node, parse_duration_nanos)?,
                _ => {
                    let known = ["test", "disable", "interval", "timeout", "retries", "start_period", "start_interval"];
                    return Err(self.unknown(key, &format!("{path}.healthcheck"), &known));
                }
            }
        }
        Ok(check)
    }

    /// Parses one `ports` entry: `[PUBLISHED:]TARGET[/PROTOCOL]` with optional ranges, or the long
    /// form.
    fn ports(&self, node: &Node, path: &str) -> Result<Vec<Port>, ComposeError> {
        if let Value::Map(entries) = &node.value {
            let mut port = Port::new(0, 0);
            for (key, node) in entries {
                match key.text.as_str() {
                    "target" => port.target = self.number(node)?,
                    "published" => port.published = self.number(node)?,
                    "protocol" => port.protocol = self.parsed(node, protocol)?,
                    "mode" => {
                        port.mode = match self.text(node)?.as_str() {
                            "ingress" => PortMode::Ingress,
                            "host" => PortMode::Host,
                            other => {
                                return Err(self.fail(node.place, format!("{other:?} is neither ingress nor host")));
                            }
                        }
                    }
                    // These keys are purely informational.
                    "name" | "app_protocol" => drop(self.text(node)?),
                    _ => {
                        let known = ["target", "published", "protocol", "mode", "name", "app_protocol"];
                        return Err(self.unknown(key, &format!("{path}.ports"), &known));
                    }
                }
            }
            return Ok(vec![port]);
        }
        self.parsed(node, short_ports)
    }

    fn mount(&self, node: &Node, path: &str) -> Result<Mount, ComposeError> {
        let mut mount = Mount::default();
        if let Value::Map(entries) = &node.value {
            for (key, node) in entries {
                match key.text.as_str() {
                    "type" => {
                        let text = self.text(node)?;
                        let unknown = |_| self.fail(node.place, format!("{text:?} is not volume, bind or tmpfs"));
                        mount.kind = text.parse().map_err(unknown)?;
                    }
                    "source" => mount.source = self.text(node)?,
                    "target" => mount.target = self.text(node)?,
                    "read_only" => mount.read_only = self.boolean(node)?,
                    "tmpfs" => {
                        for (key, node) in self.map(node)? {
                            match key.text.as_str() {
                                "size" => mount.tmpfs_bytes = Some(self.parsed(node, parse_bytes)?),
                                _ => return Err(self.unknown(key, &format!("{path}.volumes.tmpfs"), &["size"])),
                            }
                        }
                    }
                    _ => {
                        let known = ["type", "source", "target", "read_only", "tmpfs"];
                        return Err(self.unknown(key, &format!("{path}.volumes"), &known));
                    }
                }
            }
        } else {
            let text = self.text(node)?;
            let parts: Vec<&str> = text.split(':').collect();
            let (source, target, options) = match parts.as_slice() {
                [target] => ("", *target, ""),
                [source, target] => (*source, *target, ""),
                [source, target, options] => (*source, *target, *options),
                _ => return Err(self.fail(node.place, format!("{text:?} is not SOURCE:TARGET[:ro]"))),
            };
            for option in options.split(',').filter(|option| !option.is_empty()) {
                match option {
                    "rw" => {}
                    "ro" => mount.read_only = true,
                    other => {
                        return Err(self.fail(node.place, format!("option {other:?}: only ro and rw are supported")));
                    }
                }
            }
            if source.starts_with(['/', '.', '~']) {
                mount.kind = MountKind::Bind;
            }
            source.clone_into(&mut mount.source);
            target.clone_into(&mut mount.target);
        }
        self.settle_source(&mut mount, node)?;
        Ok(mount)
    }

    /// Resolves the source of a mount. A bind mount's path is made absolute, and a volume's key in
    /// the compose file is replaced with the volume's real name.
    fn settle_source(&self, mount: &mut Mount, node: &Node) -> Result<(), ComposeError> {
        match mount.kind {
            MountKind::Bind if mount.source.starts_with('~') => {
                Err(self.fail(node.place, "~ can differ from node to node: use an absolute path"))
            }
            MountKind::Bind => {
                mount.source = joined(self.folder, &mount.source);
                Ok(())
            }
            MountKind::Volume if !mount.source.is_empty() => {
                let name = self.volumes.get(&mount.source).ok_or_else(|| {
                    self.fail(
                        node.place,
                        format!("volume {0} is not declared: add `volumes: {{{0}: {{}}}}`", mount.source),
                    )
                })?;
                mount.source.clone_from(name);
                Ok(())
            }
            _ => Ok(()),
        }
    }

    fn deploy(&self, node: &Node, path: &str, spec: &mut ServiceSpec) -> Result<(), ComposeError> {
        let (mut global, mut replicas) = (false, None);
        for (key, node) in self.map(node)? {
            match key.text.as_str() {
                "mode" => {
                    global = match self.text(node)?.as_str() {
                        "replicated" => false,
                        "global" => true,
                        other => return Err(self.fail(node.place, format!("mode {other} is not supported"))),
                    }
                }
                "replicas" => replicas = Some((self.number::<u32>(node)?, node.place)),
                "labels" => spec.labels.extend(self.labels(node)?),
                "endpoint_mode" => {
                    spec.endpoint_mode = match self.text(node)?.as_str() {
                        "vip" => EndpointMode::Vip,
                        "dnsrr" => EndpointMode::Dnsrr,
                        other => return Err(self.fail(node.place, format!("{other:?} is neither vip nor dnsrr"))),
                    }
                }
                "resources" => self.resources(node, &format!("{path}.resources"), spec)?,
                "placement" => self.placement(node, &format!("{path}.placement"), spec)?,
                "update_config" => self.update(node, &format!("{path}.update_config"), &mut spec.update)?,
                "rollback_config" => self.update(node, &format!("{path}.rollback_config"), &mut spec.rollback)?,
                "restart_policy" => self.restart(node, &format!("{path}.restart_policy"), spec)?,
                _ => return Err(self.unknown(key, path, DEPLOY_KEYS)),
            }
        }
        spec.mode = match (global, replicas) {
            (true, None) => Mode::Global,
            (true, Some((_, place))) => return Err(self.fail(place, "a global service cannot set replicas")),
            (false, replicas) => Mode::Replicated { replicas: replicas.map_or(1, |(replicas, _)| replicas) },
        };
        Ok(())
    }

    fn resources(&self, node: &Node, path: &str, spec: &mut ServiceSpec) -> Result<(), ComposeError> {
        for (key, node) in self.map(node)? {
            let amount = self.amount(node, &format!("{path}.{}", key.text));
            let resources = &mut spec.template.container.resources;
            match key.text.as_str() {
                "reservations" => resources.reservations = amount?,
                "limits" => {
                    let Amount { cpu_nanos, memory_bytes, pids } = amount?;
                    let pids = i64::try_from(pids).unwrap_or(i64::MAX);
                    resources.limits = Limits { cpu_nanos, memory_bytes, pids, ..Limits::default() };
                }
                _ => return Err(self.unknown(key, path, &["reservations", "limits"])),
            }
        }
        Ok(())
    }

    fn amount(&self, node: &Node, path: &str) -> Result<Amount, ComposeError> {
        let mut amount = Amount::default();
        for (key, node) in self.map(node)? {
            match key.text.as_str() {
                "cpus" => amount.cpu_nanos = self.parsed(node, parse_cpus)?,
                "memory" => amount.memory_bytes = self.parsed(node, parse_bytes)?,
                "pids" if path.ends_with("limits") => amount.pids = self.number(node)?,
                _ => return Err(self.unknown(key, path, &["cpus", "memory", "pids"])),
            }
        }
        Ok(amount)
    }

    fn placement(&self, node: &Node, path: &str, spec: &mut ServiceSpec) -> Result<(), ComposeError> {
        for (key, node) in self.map(node)? {
            match key.text.as_str() {
                "constraints" => {
                    for node in self.list(node)? {
                        let text = self.text(node)?;
                        self.parsed(node, str::parse::<crate::service::Constraint>)?;
                        spec.placement.constraints.push(text);
                    }
                }
                "preferences" => {
                    for node in self.list(node)? {
                        for (key, node) in self.map(node)? {
                            if key.text != "spread" {
                                return Err(self.unknown(key, &format!("{path}.preferences"), &["spread"]));
                            }
                            let text = self.text(node)?;
                            self.parsed(node, str::parse::<crate::service::Preference>)?;
                            spec.placement.preferences.push(text);
                        }
                    }
                }
                "max_replicas_per_node" => spec.placement.max_replicas_per_node = self.number(node)?,
                _ => return Err(self.unknown(key, path, &["constraints", "preferences", "max_replicas_per_node"])),
            }
        }
        Ok(())
    }

    fn update(&self, node: &Node, path: &str, config: &mut UpdateConfig) -> Result<(), ComposeError> {
        for (key, node) in self.map(node)? {
            match key.text.as_str() {
                "parallelism" => config.parallelism = self.number(node)?,
                "delay" => config.delay_ms = self.parsed(node, parse_duration_ms)?,
                "monitor" => config.monitor_ms = self.parsed(node, parse_duration_ms)?,
                "max_failure_ratio" => config.max_failure_ratio = self.number(node)?,
                "order" => {
                    config.order = match self.text(node)?.as_str() {
                        "stop-first" => UpdateOrder::StopFirst,
                        "start-first" => UpdateOrder::StartFirst,
                        other => {
                            return Err(
                                self.fail(node.place, format!("{other:?} is neither stop-first nor start-first"))
                            );
                        }
                    }
                }
                "failure_action" => {
                    config.failure_action = match self.text(node)?.as_str() {
                        "pause" => FailureAction::Pause,
                        "continue" => FailureAction::Continue,
                        "rollback" => FailureAction::Rollback,
                        other => {
                            return Err(self.fail(node.place, format!("{other:?} is not pause, continue or rollback")));
                        }
                    }
                }
                _ => {
                    let known = ["parallelism", "delay", "monitor", "max_failure_ratio", "order", "failure_action"];
                    return Err(self.unknown(key, path, &known));
                }
            }
        }
        Ok(())
    }

    fn restart(&self, node: &Node, path: &str, spec: &mut ServiceSpec) -> Result<(), ComposeError> {
        let policy = &mut spec.template.restart;
        *policy = RestartPolicy::default();
        for (key, node) in self.map(node)? {
            match key.text.as_str() {
                "condition" => {
                    policy.condition = match self.text(node)?.as_str() {
                        "none" => RestartCondition::None,
                        "on-failure" => RestartCondition::OnFailure,
                        "any" => RestartCondition::Any,
                        other => return Err(self.fail(node.place, format!("{other:?} is not none, on-failure or any"))),
                    }
                }
                "delay" => policy.delay_ms = self.parsed(node, parse_duration_ms)?,
                "max_attempts" => policy.max_attempts = self.number(node)?,
                "window" => policy.window_ms = self.parsed(node, parse_duration_ms)?,
                _ => return Err(self.unknown(key, path, &["condition", "delay", "max_attempts", "window"])),
            }
        }
        Ok(())
    }
}

/// Joins `path` to `folder` and resolves `.` and `..` lexically, so that the result is the same on
/// every node.
pub(super) fn joined(folder: &Path, path: &str) -> String {
    let mut whole = PathBuf::new();
    for part in folder.join(path).components() {
        match part {
            Component::CurDir => {}
            Component::ParentDir => drop(whole.pop()),
            part => whole.push(part),
        }
    }
    whole.display().to_string()
}

/// The error hint for a port that is bound to a specific host address.
pub(super) const EVERY_ADDRESS: &str =
    "every node listens on all its addresses; omit the address and restrict access with a firewall";

/// Parses `restart`, the short form of `deploy.restart_policy`.
fn restart(text: &str) -> Result<RestartPolicy, String> {
    let (condition, max_attempts) = match text.split_once(':').unwrap_or((text, "0")) {
        ("no", "0") => (RestartCondition::None, 0),
        ("always" | "unless-stopped", "0") => (RestartCondition::Any, 0),
        ("on-failure", count) => {
            (RestartCondition::OnFailure, count.parse().map_err(|_| format!("{count:?} is not a valid count"))?)
        }
        _ => return Err(format!("{text:?} is not no, always, unless-stopped or on-failure[:COUNT]")),
    };
    Ok(RestartPolicy { condition, max_attempts, ..RestartPolicy::default() })
}

fn protocol(text: &str) -> Result<Protocol, String> {
    match text {
        "tcp" => Ok(Protocol::Tcp),
        "udp" => Ok(Protocol::Udp),
        other => Err(format!("{other:?} is neither tcp nor udp")),
    }
}

fn short_ports(text: &str) -> Result<Vec<Port>, String> {
    let (ports, name) = text.split_once('/').unwrap_or((text, "tcp"));
    let protocol = protocol(name)?;
    if ports.starts_with('[') || ports.split(':').count() > 2 {
        return Err(format!("{text:?}: {EVERY_ADDRESS}"));
    }
    let bad = || format!("{text:?} is not [PUBLISHED:]TARGET[/PROTOCOL]");
    let range = |text: &str| -> Result<(u16, u16), String> {
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        let (first, last) = (first.parse().map_err(|_| bad())?, last.parse().map_err(|_| bad())?);
        if first <= last { Ok((first, last)) } else { Err(bad()) }
    };
    let (published, target) = match ports.split_once(':') {
        Some((published, target)) => (Some(range(published)?), range(target)?),
        None => (None, range(ports)?),
    };
    if published.is_some_and(|published| published.1 - published.0 != target.1 - target.0) {
        return Err(format!("{text:?}: the two ranges differ in length"));
    }
    Ok((0..=target.1 - target.0)
        .map(|step| Port {
            host_ip: None,
            target: target.0 + step,
            published: published.map_or(0, |published| published.0 + step),
            protocol,
            mode: PortMode::Ingress,
        })
        .collect())
}

/// Splits a line into arguments as a shell does, honouring quotes and backslash escapes.
fn split(text: &str) -> Result<Vec<String>, String> {
    let mut out = Vec::new();
    let mut word: Option<String> = None;
    let mut quote = None;
    let mut chars = text.chars().peekable();
    while let Some(c) = chars.next() {
        // Inside double quotes, a backslash escapes only the characters that are special there.
        let escapes = match quote {
            None => true,
            Some('"') => matches!(chars.peek(), Some('"' | '\\' | '$' | '`')),
            Some(_) => false,
        };
        match c {
            '\\' if escapes => word.get_or_insert_default().extend(chars.next()),
            c if quote == Some(c) => quote = None,
            '"' | '\'' if quote.is_none() => {
                quote = Some(c);
                word.get_or_insert_default();
            }
            c if c.is_whitespace() && quote.is_none() => out.extend(word.take()),
            c => word.get_or_insert_default().push(c),
        }
    }
    if let Some(quote) = quote {
        return Err(format!("{text:?}: a {quote} is not closed"));
    }
    out.extend(word);
    Ok(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_service_key_is_documented() {
        let manual = include_str!("../../../docs/compose.md");
        for key in SERVICE_KEYS.iter().chain(DEPLOY_KEYS) {
            assert!(manual.contains(&format!("`{key}`")), "docs/compose.md does not name {key}");
        }
    }

    #[test]
    fn a_line_is_split_as_a_shell_does() {
        for (line, words) in [
            ("serve --port 80", vec!["serve", "--port", "80"]),
            (r#"sh -c 'echo "a b"; exit 1'"#, vec!["sh", "-c", r#"echo "a b"; exit 1"#]),
            (r#"a\ b "c\"d" "\n" '' e"f"g"#, vec!["a b", "c\"d", "\\n", "", "efg"]),
            ("  ", vec![]),
        ] {
            assert_eq!(split(line).unwrap(), words, "{line}");
        }
        assert!(split("sh -c 'x").unwrap_err().contains("not closed"));
    }
}
