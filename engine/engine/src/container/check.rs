//! Validation of a container's configuration, without I/O.

use crate::error::EngineError;
use container::{ContainerConfig, Endpoint, Limits, NamespaceMode};
use network::{Mode, usernet};
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::{Component, Path};

/// The processors of a host.
#[derive(Debug, Clone)]
pub(crate) struct Processors {
    /// Number of processors that this process may use.
    pub(crate) count: usize,
    /// The online processors, as a list such as `0-3`.
    pub(crate) online: String,
}

/// Rejects limits that conflict with each other or are out of range for this host. `host` is called
/// only for a limit on processors.
pub(crate) fn limits(limits: &Limits, host: impl Fn() -> Processors) -> Result<(), EngineError> {
    let invalid = |text: &str| Err(EngineError::Invalid(text.to_owned()));
    let signed = |value: u64| i64::try_from(value).unwrap_or(i64::MAX);
    if let Some(memory) = (limits.memory_bytes > 0).then(|| signed(limits.memory_bytes)) {
        if memory < 512 * 1024 {
            return invalid("-m: the memory limit must be at least 512k");
        }
        if limits.memory_reservation.is_some_and(|reservation| reservation > memory) {
            return invalid("--memory-reservation is above --memory");
        }
        if limits.memory_swap.is_some_and(|swap| swap > 0 && swap < memory) {
            return invalid("--memory-swap counts memory and swap together: it cannot be below --memory");
        }
    } else if limits.memory_swap.is_some_and(|swap| swap > 0) {
        return invalid("--memory-swap needs --memory");
    }
    if limits.cpu_nanos != 0 {
        let cpus = host().count;
        let nanos_max = u64::try_from(cpus).unwrap_or(u64::MAX).saturating_mul(1_000_000_000);
        if !(10_000_000..=nanos_max).contains(&limits.cpu_nanos) {
            return Err(EngineError::Invalid(format!(
                "--cpus: must be from 0.01 to {cpus}, as this host has {cpus} CPUs"
            )));
        }
    }
    if let Some(wanted) = last_cpu(&limits.cpuset_cpus)
        && let Some(online) = last_cpu(host().online.trim())
        && wanted > online
    {
        return Err(EngineError::Invalid(format!(
            "--cpuset-cpus {}: this host has the processors 0 to {online}",
            limits.cpuset_cpus
        )));
    }
    if limits.cpu_nanos != 0 && (limits.cpu_quota.is_some() || limits.cpu_period.is_some()) {
        return invalid("--cpus and --cpu-period/--cpu-quota cannot be used together");
    }
    Ok(())
}

/// Returns the highest CPU number in a list such as `0-2,7`, or `None` if it contains no number.
fn last_cpu(list: &str) -> Option<u32> {
    list.split([',', '-']).map(|number| number.trim().parse().ok()).max().flatten()
}

/// Rejects options that set the container's address or network aliases. Call this for network
/// modes, such as `host`, in which the container has no address of its own.
fn reject_address_options(config: &ContainerConfig) -> Result<(), EngineError> {
    let any_endpoint = |given: fn(&Endpoint) -> bool| config.endpoints.values().any(given);
    let given = [
        ("--ip", config.ip.is_some() || any_endpoint(|endpoint| endpoint.ip.is_some())),
        ("--ip6", config.ip6.is_some() || any_endpoint(|endpoint| endpoint.ip6.is_some())),
        ("--mac-address", config.mac.is_some() || any_endpoint(|endpoint| endpoint.mac.is_some())),
        ("link-local-ip=", any_endpoint(|endpoint| !endpoint.link_local.is_empty())),
        ("driver-opt=", any_endpoint(|endpoint| !endpoint.driver_options.is_empty())),
        ("alias=", any_endpoint(|endpoint| !endpoint.aliases.is_empty())),
    ];
    match given.iter().find(|(_, given)| *given) {
        None => Ok(()),
        Some((flag, _)) => Err(EngineError::Invalid(format!(
            "{flag} needs a network that assigns addresses: use --network {}, or one from `network create`",
            network::DEFAULT
        ))),
    }
}

/// Validates a container's configuration and returns warnings to show to the user. Pass
/// `is_rootless = true` when shoal runs rootless (as an unprivileged user).
pub(crate) fn config(
    config: &ContainerConfig,
    host: impl Fn() -> Processors,
    is_rootless: bool,
) -> Result<Vec<String>, EngineError> {
    let invalid = |text: &str| Err(EngineError::Invalid(text.to_owned()));
    config.logging.check()?;
    container::consul::ConsulAccess::of(config).map_err(|error| EngineError::Invalid(error.to_string()))?;
    if config.remove && config.restart_policy != container::RestartPolicy::No {
        return invalid("--rm and --restart cannot be used together");
    }
    limits(&config.resources.limits, host)?;
    if config.oom_score_adj.is_some_and(|score| !(-1000..=1000).contains(&score)) {
        return invalid("--oom-score-adj: must be from -1000 to 1000");
    }
    if !config.workdir.is_empty() && !config.workdir.starts_with('/') {
        return Err(EngineError::Invalid(format!("the working directory {:?} is not absolute", config.workdir)));
    }
    if let Some(check) = &config.healthcheck {
        let times = [
            ("--health-interval", check.interval),
            ("--health-timeout", check.timeout),
            ("--health-start-period", check.start_period),
            ("--health-start-interval", check.start_interval),
        ];
        if let Some((flag, _)) = times.iter().find(|(_, time)| (1..1_000_000).contains(time)) {
            return Err(EngineError::Invalid(format!("{flag} cannot be less than 1ms")));
        }
    }
    for limit in &config.ulimits {
        limit.checked()?;
    }
    for mac in config.endpoints.values().filter_map(|endpoint| endpoint.mac.as_ref()).chain(&config.mac) {
        mac.checked()?;
    }
    config.endpoints.values().try_for_each(|endpoint| container::InterfaceSettings::of(endpoint).map(drop))?;
    if config.hostname.len() > 64 {
        return invalid("-h: a host name has at most 64 characters");
    }
    let mode = Mode::parse(&config.networks)?;
    if !matches!(mode, Mode::Networks(_)) || usernet::wanted(&config.networks, is_rootless)?.is_some() {
        reject_address_options(config)?;
    }
    if matches!(mode, Mode::Container(_)) && !(config.hostname.is_empty() && config.hosts.is_empty()) {
        return invalid("-h and --add-host cannot be used with --network container:NAME");
    }
    if matches!(mode, Mode::Container(_)) {
        let given = [
            ("-p", !config.publish.is_empty() || config.publish_all),
            ("--dns", !config.dns.is_empty()),
            ("--mac-address", config.mac.is_some()),
        ];
        if let Some((flag, _)) = given.iter().find(|(_, given)| *given) {
            return Err(EngineError::Invalid(format!("{flag} cannot be used with --network container:NAME")));
        }
    }
    for ports in &config.publish {
        ports.checked().map_err(|error| EngineError::Invalid(format!("-p {ports}: {error}")))?;
    }
    for ports in &config.expose {
        ports.checked().map_err(|error| EngineError::Invalid(format!("--expose {ports}: {error}")))?;
    }
    for entry in &config.hosts {
        entry.checked()?;
    }
    for text in &config.dns {
        if text.parse::<IpAddr>().is_err() {
            return Err(EngineError::Invalid(format!("--dns {text:?}: expected an IP address")));
        }
    }
    let mut targets = BTreeSet::new();
    for mount in &config.mounts {
        if !targets.insert(mount.target.trim_end_matches('/')) {
            return Err(EngineError::Invalid(format!("duplicate mount point: {}", mount.target)));
        }
    }
    let mut warnings = config.logging.warnings();
    let publishes = !config.publish.is_empty() || config.publish_all;
    if publishes && matches!(mode, Mode::Host | Mode::None) {
        let name = if mode == Mode::Host { "host" } else { "none" };
        warnings.push(format!("published ports are discarded when using {name} network mode"));
    }
    if !config.links.is_empty() && matches!(mode, Mode::Host | Mode::Container(_)) {
        return invalid("--link cannot be used with --network host or --network container:NAME");
    }
    Ok(warnings)
}

/// Rejects namespace modes other than the host's and a private one.
pub(crate) fn namespaces(config: &ContainerConfig) -> Result<(), EngineError> {
    let modes = [("pid", &config.pid), ("ipc", &config.ipc), ("uts", &config.uts), ("cgroupns", &config.cgroupns)];
    for (kind, mode) in modes {
        let is_supported = match mode {
            NamespaceMode::Unset | NamespaceMode::Host | NamespaceMode::Private => true,
            NamespaceMode::Shareable | NamespaceMode::None => kind == "ipc",
            NamespaceMode::Container(_) | NamespaceMode::Unknown(_) => false,
        };
        if !is_supported {
            return Err(EngineError::Invalid(format!("--{kind} {:?}: use host or private", mode.to_string())));
        }
    }
    Ok(())
}

/// Validates the path of a directory inside a volume.
pub(crate) fn subpath(text: &str) -> Result<&Path, EngineError> {
    let path = Path::new(text);
    if !path.components().all(|part| matches!(part, Component::Normal(_))) {
        return Err(EngineError::Invalid(format!("volume-subpath {text:?} must be a relative path inside the volume")));
    }
    Ok(path)
}
