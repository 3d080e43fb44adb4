//! Translates the body of a `create` request to a [`ContainerConfig`], without any I/O.

use super::mounts::{Mounts, VolumeLabels};
use super::networks::{self, Networks};
use super::security::{self, Security};
use crate::containers::check;
use crate::containers::resources::{self, given, refuse};
use crate::document::container::sent::Sent;
use crate::document::container::settings::RUNTIME;
use crate::document::container::types::{Config, Endpoint, Healthcheck, HostConfig, Resources, Ulimit, Words};
use crate::error::ApiError;
use crate::json::decode;
use container::conversion::{DEFAULT_SHM_BYTES, capability};
use container::{Amount, ContainerConfig, FOREVER, HealthCheck, Limits, LogConfig, Mount, RestartPolicy, Setting};
use engine::EngineError;
use serde::Deserialize;
use serde_json::Value;
use std::collections::BTreeMap;

/// The values of `HostConfig.Runtime` that select the default runtime.
const RUNTIMES: [&str; 4] = ["", RUNTIME, "runc", "io.containerd.runc.v2"];

/// The container that a client asks for.
#[derive(Debug)]
pub(crate) struct Wanted {
    pub(crate) config: ContainerConfig,
    pub(super) sent: Sent,
    /// The anonymous volumes of `Config.Volumes`, which other mounts take precedence over.
    pub(super) volumes: Vec<Mount>,
    pub(super) volume_labels: VolumeLabels,
    /// True if the client cleared the image's entrypoint but wants to keep its command.
    pub(super) needs_image_command: bool,
    /// The initial (rows, columns) of the container's terminal.
    pub(super) terminal_size: Option<(u16, u16)>,
    pub(super) warnings: Vec<String>,
}

/// The fields that the body has besides those of [`Config`].
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Nested {
    host_config: Value,
    networking_config: NetworkingConfig,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct NetworkingConfig {
    endpoints_config: BTreeMap<String, Endpoint>,
}

impl Wanted {
    /// Reads a request's body and its query parameters `name` and `platform`.
    pub(crate) fn parse(body: Value, name: Option<&str>, platform: Option<&str>) -> Result<Self, ApiError> {
        let Nested { host_config, networking_config } = decode(body.clone())?;
        let config = decode(body)?;
        let host = decode(host_config.clone())?;
        let limits = decode(host_config)?;
        validate(&config, &host)?;
        let mut wanted = translate(config, host, &limits, networking_config.endpoints_config)?;
        wanted.config.name = name.map_or(Ok(""), check::name)?.to_owned();
        if let Some(platform) = platform {
            let invalid = |error| ApiError::bad_request(format!("invalid platform {platform:?}: {error}"));
            wanted.config.platform = platform.parse::<oci::Platform>().map_err(invalid)?.to_string();
        }
        Ok(wanted)
    }
}

/// Rejects unsupported settings, and mistakes that the engine would notice only at the start.
fn validate(config: &Config, host: &HostConfig) -> Result<(), ApiError> {
    if config.image.is_empty() {
        return Err(ApiError::bad_request("Config cannot be empty in order to create a container"));
    }
    if let Some(entry) = config.env.iter().find(|entry| entry.is_empty() || entry.starts_with('=')) {
        return Err(ApiError::bad_request(format!("invalid environment variable: {entry}")));
    }
    if !config.stop_signal.is_empty() {
        check::signal(&config.stop_signal)?;
    }
    if !RUNTIMES.contains(&host.runtime.as_str()) {
        return Err(ApiError::bad_request(format!("Unknown runtime specified {}", host.runtime)));
    }
    if host.auto_remove && resources::restart_policy(&host.restart_policy)? != RestartPolicy::No {
        return Err(ApiError::bad_request("can't create 'AutoRemove' container with restart policy"));
    }
    capability::effective(false, &host.cap_add.0, &host.cap_drop.0).map_err(EngineError::from)?;
    refuse(&[
        ("Cgroup", !host.cgroup.is_empty()),
        ("StorageOpt", !host.storage_opt.is_empty()),
        ("Isolation", !host.isolation.is_empty() && !host.isolation.eq_ignore_ascii_case("default")),
    ])
}

fn translate(
    config: Config,
    host: HostConfig,
    wanted_limits: &Resources,
    endpoints: BTreeMap<String, Endpoint>,
) -> Result<Wanted, ApiError> {
    let sent = Sent::new(&config, &host);
    let Config {
        hostname,
        domainname,
        user,
        attach_stdin,
        attach_stdout,
        attach_stderr,
        exposed_ports,
        tty,
        open_stdin,
        stdin_once,
        env,
        cmd,
        healthcheck,
        image,
        volumes,
        working_dir,
        entrypoint,
        network_disabled,
        mac_address,
        on_build: (),
        labels,
        stop_signal,
        stop_timeout,
        umask,
    } = config;
    let HostConfig {
        binds,
        log_config,
        network_mode,
        port_bindings,
        restart_policy,
        auto_remove,
        volume_driver,
        volumes_from,
        annotations,
        cap_add,
        cap_drop,
        cgroupns_mode,
        dns,
        dns_options,
        dns_search,
        extra_hosts,
        group_add,
        ipc_mode,
        links,
        oom_score_adj,
        pid_mode,
        privileged,
        publish_all_ports,
        readonly_rootfs,
        security_opt,
        tmpfs,
        uts_mode,
        userns_mode,
        shm_size,
        sysctls,
        mounts,
        masked_paths,
        readonly_paths,
        init,
        cgroup_parent,
        devices,
        device_cgroup_rules,
        device_requests,
        ulimits,
        // `validate` accepts only the default of these fields.
        cgroup: _,
        storage_opt: _,
        runtime: _,
        isolation: _,
        // The client writes the id file.
        container_id_file: _,
        console_size,
    } = host;
    let Mounts { mounts, volumes, volume_labels } =
        Mounts::parse(&binds, mounts, &tmpfs, &volumes.unwrap_or_default(), &volume_driver)?;
    let Networks { networks, endpoints, mac, links } = match network_disabled {
        true => Networks::parse("none", BTreeMap::new(), String::new(), links)?,
        false => Networks::parse(&network_mode, endpoints, mac_address, links)?,
    };
    let Security { security_opt, seccomp_profile } = Security::parse(security_opt, masked_paths, readonly_paths)?;
    let warnings = resources::check(wanted_limits)?;
    let mut limits = Limits::default();
    resources::apply(wanted_limits, &mut limits);
    let args = cmd.unwrap_or_default().0;
    let entrypoint = entrypoint.map(|Words(words)| words);
    // In docker, the entrypoint `[]` keeps the image's command, and `[""]` drops it.
    let needs_image_command = args.is_empty() && entrypoint.as_ref().is_some_and(Vec::is_empty);
    let umask = given(umask).map(|text| ContainerConfig::parse_umask(&text)).transpose().map_err(EngineError::from)?;
    let config = ContainerConfig {
        image,
        rootfs: false,
        name: String::new(),
        args,
        entrypoint: entrypoint.map(|words| if words == [""] { Vec::new() } else { words }),
        // A name without `=` unsets the variable. It never takes a value from this process.
        env,
        labels,
        annotations,
        workdir: working_dir,
        user,
        umask: umask.filter(|umask| *umask != 0o022),
        group_add,
        tty,
        interactive: open_stdin,
        // The engine closes stdin after its first client unless the container is detached.
        detach: if open_stdin { !stdin_once } else { !(attach_stdin || attach_stdout || attach_stderr) },
        remove: auto_remove,
        init: init.unwrap_or(false),
        restart_policy: resources::restart_policy(&restart_policy)?,
        healthcheck: healthcheck.map(health_check).transpose()?.and_then(given),
        logging: LogConfig { driver: log_config.r#type, options: log_config.config },
        stop_signal: stop_signal.into(),
        stop_grace_ms: stop_timeout.map(|seconds| u64::try_from(seconds).map_or(FOREVER, |s| s.saturating_mul(1000))),
        timeout: 0,
        networks,
        endpoints,
        network_aliases: Vec::new(),
        publish: networks::publish(port_bindings)?,
        publish_all: publish_all_ports,
        expose: exposed_ports.into_iter().map(|(port, _)| port.into()).collect(),
        ip: None,
        ip6: None,
        mac,
        hostname,
        domainname,
        hosts: extra_hosts.iter().map(Into::into).collect(),
        dns,
        dns_search,
        dns_options,
        links,
        mounts,
        volumes_from,
        read_only: readonly_rootfs,
        shm_size: if shm_size == DEFAULT_SHM_BYTES { 0 } else { shm_size },
        secrets: Vec::new(),
        privileged,
        cap_add: cap_add.0,
        cap_drop: cap_drop.0,
        security_opt,
        seccomp_profile,
        devices: devices.into_iter().map(security::device).collect::<Result<_, _>>()?,
        device_cgroup_rules,
        device_requests: device_requests.into_iter().flatten().map(security::request).collect::<Result<_, _>>()?,
        ulimits: ulimits.into_iter().map(ulimit).collect(),
        sysctls,
        pid: pid_mode.into(),
        ipc: ipc_mode.into(),
        uts: uts_mode.into(),
        userns: userns_mode.into(),
        cgroupns: cgroupns_mode.into(),
        cgroup_parent,
        resources: container::Resources { reservations: Amount::default(), limits },
        oom_score_adj: given(oom_score_adj),
        platform: String::new(),
    };
    let terminal_size = crate::streams::console_size(&console_size).filter(|_| config.tty);
    Ok(Wanted { config, sent, volumes, volume_labels, needs_image_command, terminal_size, warnings })
}

/// Translates a health check.
pub(crate) fn health_check(check: Healthcheck) -> Result<HealthCheck, ApiError> {
    let Healthcheck { test, interval, timeout, start_period, start_interval, retries } = check;
    let check = HealthCheck { test, interval, timeout, retries, start_period, start_interval };
    if check.test.first().is_some_and(|kind| kind != "NONE") && check.argv(&[]).is_none() {
        return Err(ApiError::bad_request(
            r#"Healthcheck.Test must be ["NONE"], ["CMD", PROGRAM, ...] or ["CMD-SHELL", COMMAND]"#,
        ));
    }
    Ok(check)
}

/// Translates a limit. It passes through the parser of `--ulimit`, which validates it.
pub(crate) fn ulimit(Ulimit { name, soft, hard }: Ulimit) -> Setting<container::Ulimit> {
    container::Ulimit { name, soft, hard }.to_string().into()
}
