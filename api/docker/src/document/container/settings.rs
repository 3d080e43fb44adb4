//! Translates a container's record to docker's `Config` and `HostConfig`.

use super::mounts::Requested;
use super::types::{self, Config, Healthcheck, HostConfig, PortBinding, Resources, Set, Words};
use container::conversion::{DEFAULT_SHM_BYTES, MASKED_PATHS, READONLY_PATHS, environment};
use container::{
    ContainerConfig, DeviceRate, DeviceSelection, FOREVER, HealthCheck, Limits, NamespaceMode, PublishedRange,
    RestartPolicy, SecurityOption, Setting, Ulimit,
};
use engine::container::record::Record;
use serde::Serialize;
use serde_json::json;
use std::collections::BTreeMap;

/// The name under which docker's documents show shoal's OCI runtime.
pub(crate) const RUNTIME: &str = "shoal-runtime";

/// Builds `Config`, in which the user's settings are merged with the image's.
pub(super) fn config(record: &Record) -> Config {
    let config = &record.config;
    let image = &record.defaults;
    let (entrypoint, command) = record.command();
    let anonymous = config.mounts.iter().filter(|mount| mount.anonymous).map(|mount| &mount.target);
    let volumes = set(anonymous.chain(&image.volumes).cloned());
    let is_attached = !config.detach;
    Config {
        hostname: engine::host::container::hostname(record),
        domainname: config.domainname.clone(),
        user: record.user().to_owned(),
        attach_stdin: config.interactive && is_attached,
        attach_stdout: is_attached,
        attach_stderr: is_attached,
        exposed_ports: set(record.exposed().into_iter().map(|(port, protocol)| format!("{port}/{protocol}"))),
        tty: config.tty,
        open_stdin: config.interactive,
        stdin_once: config.interactive && is_attached,
        env: variables(record),
        cmd: (!command.is_empty()).then(|| Words(command.to_vec())),
        healthcheck: record.health().map(healthcheck),
        image: record.image.clone(),
        volumes: (!volumes.is_empty()).then_some(volumes),
        working_dir: record.workdir().to_owned(),
        // An empty list tells that the user cleared the image's entrypoint.
        entrypoint: (config.entrypoint.is_some() || !entrypoint.is_empty()).then(|| Words(entrypoint.to_vec())),
        network_disabled: false,
        mac_address: config.mac.clone().unwrap_or_default().to_string(),
        on_build: (),
        labels: record.labels(),
        stop_signal: record.stop_signal().to_string(),
        stop_timeout: config.stop_grace_ms.map(|ms| if ms == FOREVER { -1 } else { ms.div_ceil(1000).cast_signed() }),
        umask: format!("{:04o}", config.umask.unwrap_or(0o022)),
    }
}

fn set(keys: impl Iterator<Item = String>) -> Set {
    keys.map(|key| (key, json!({}))).collect()
}

/// Returns the environment, followed by the bare names of the variables that the user has unset.
fn variables(record: &Record) -> Vec<String> {
    let mut env = environment(&record.defaults.env, &record.config.env, "", false);
    env.retain(|entry| entry != "HOSTNAME=");
    for name in record.config.env.iter().filter(|entry| !entry.contains('=')) {
        if !env.iter().any(|entry| entry.split('=').next() == Some(name)) {
            env.push(name.clone());
        }
    }
    env
}

/// Converts a health check to docker's `HealthConfig`.
pub(crate) fn healthcheck(check: HealthCheck) -> Healthcheck {
    let HealthCheck { test, interval, timeout, retries, start_period, start_interval } = check;
    Healthcheck { test, interval, timeout, start_period, start_interval, retries }
}

/// The JSON object `HostConfig`.
#[derive(Debug, Serialize)]
pub(super) struct HostSettings {
    #[serde(flatten)]
    config: HostConfig,
    #[serde(flatten)]
    resources: Resources,
}

/// Builds `HostConfig`. The exhaustive destructuring ensures that no new field is overlooked.
pub(super) fn host_config(record: &Record) -> HostSettings {
    let ContainerConfig {
        annotations,
        group_add,
        remove,
        init,
        restart_policy,
        logging,
        publish,
        publish_all,
        hosts,
        dns,
        dns_search,
        dns_options,
        links,
        mounts,
        volumes_from,
        read_only,
        shm_size,
        privileged,
        cap_add,
        cap_drop,
        security_opt,
        seccomp_profile,
        devices,
        device_cgroup_rules,
        device_requests,
        ulimits,
        sysctls,
        pid,
        ipc,
        uts,
        userns,
        cgroupns,
        cgroup_parent,
        oom_score_adj,
        resources,
        // Other functions report these fields.
        networks: _,
        image: _,
        name: _,
        args: _,
        entrypoint: _,
        env: _,
        labels: _,
        workdir: _,
        user: _,
        umask: _,
        tty: _,
        interactive: _,
        detach: _,
        healthcheck: _,
        stop_signal: _,
        stop_grace_ms: _,
        endpoints: _,
        network_aliases: _,
        expose: _,
        ip: _,
        ip6: _,
        mac: _,
        hostname: _,
        domainname: _,
        // Docker has no field for these.
        platform: _,
        rootfs: _,
        timeout: _,
        secrets: _,
    } = record.config.clone();
    let Requested { binds, mounts, tmpfs } = Requested::of(&mounts);
    let is_unmasked = security_opt.iter().any(|option| option.value() == Some(&SecurityOption::UnmaskAll));
    let paths = |paths: &[&str]| {
        let paths = paths.iter().filter(|_| !is_unmasked).map(|path| (*path).to_owned());
        (!privileged).then(|| paths.collect())
    };
    let config = HostConfig {
        binds,
        container_id_file: String::new(),
        log_config: types::LogConfig { r#type: logging.driver().to_owned(), config: logging.options },
        network_mode: network_mode(record),
        port_bindings: bindings(&publish),
        restart_policy: restart(restart_policy),
        auto_remove: remove,
        volume_driver: String::new(),
        volumes_from,
        console_size: vec![0, 0],
        annotations,
        cap_add: Words(cap_add),
        cap_drop: Words(cap_drop),
        cgroupns_mode: cgroupns.or(if privileged { NamespaceMode::Host } else { NamespaceMode::Private }).to_string(),
        dns,
        dns_options,
        dns_search,
        extra_hosts: hosts.iter().map(ToString::to_string).collect(),
        group_add,
        ipc_mode: ipc.or(NamespaceMode::Private).to_string(),
        cgroup: String::new(),
        links: links.iter().map(|text| link(text, &record.name)).collect(),
        oom_score_adj: oom_score_adj.unwrap_or(0),
        pid_mode: pid.to_string(),
        privileged,
        publish_all_ports: publish_all,
        readonly_rootfs: read_only,
        security_opt: security_opt.iter().map(|option| inline(option, seccomp_profile.as_deref())).collect(),
        storage_opt: BTreeMap::new(),
        tmpfs,
        uts_mode: uts.to_string(),
        userns_mode: userns.to_string(),
        shm_size: if shm_size == 0 { DEFAULT_SHM_BYTES } else { shm_size },
        sysctls,
        runtime: RUNTIME.to_owned(),
        isolation: String::new(),
        mounts,
        masked_paths: paths(&MASKED_PATHS),
        readonly_paths: paths(&READONLY_PATHS),
        init: Some(init),
        cgroup_parent,
        devices: devices.into_iter().map(device).collect(),
        device_cgroup_rules,
        device_requests: (!device_requests.is_empty()).then(|| device_requests.iter().map(device_request).collect()),
        ulimits: ulimits.iter().filter_map(Setting::value).cloned().map(ulimit).collect(),
    };
    HostSettings { config, resources: limits(resources.limits) }
}

/// Returns `HostConfig.NetworkMode`: the first network, or a mode such as `host`.
pub(super) fn network_mode(record: &Record) -> String {
    record.config.networks.first().map_or_else(|| network::DEFAULT.to_owned(), ToString::to_string)
}

fn limits(limits: Limits) -> Resources {
    let Limits {
        cpu_nanos,
        memory_bytes,
        pids,
        memory_swap,
        memory_reservation,
        memory_swappiness,
        oom_kill_disable,
        cpu_shares,
        cpu_period,
        cpu_quota,
        cpuset_cpus,
        cpuset_mems,
        blkio_weight,
        weights,
        read_bps,
        write_bps,
        read_iops,
        write_iops,
    } = limits;
    let rate = |DeviceRate { path, rate }| types::DeviceRate { path, rate };
    let weight = |DeviceRate { path, rate }| types::DeviceWeight { path, weight: rate };
    Resources {
        cpu_shares: cpu_shares.unwrap_or(0),
        memory: memory_bytes,
        nano_cpus: cpu_nanos,
        blkio_weight: blkio_weight.unwrap_or(0),
        blkio_weight_device: weights.into_iter().map(weight).collect(),
        blkio_device_read_bps: read_bps.into_iter().map(rate).collect(),
        blkio_device_write_bps: write_bps.into_iter().map(rate).collect(),
        blkio_device_read_iops: read_iops.into_iter().map(rate).collect(),
        blkio_device_write_iops: write_iops.into_iter().map(rate).collect(),
        cpu_period: cpu_period.unwrap_or(0),
        cpu_quota: cpu_quota.unwrap_or(0),
        cpu_realtime_period: 0,
        cpu_realtime_runtime: 0,
        cpuset_cpus,
        cpuset_mems,
        kernel_memory: 0,
        kernel_memory_tcp: 0,
        memory_reservation: memory_reservation.unwrap_or(0),
        memory_swap: memory_swap.unwrap_or_else(|| memory_bytes.saturating_mul(2).try_into().unwrap_or(i64::MAX)),
        memory_swappiness: memory_swappiness.map(u64::cast_signed),
        oom_kill_disable: Some(oom_kill_disable),
        pids_limit: Some(pids).filter(|pids| *pids > 0),
        cpu_count: 0,
        cpu_percent: 0,
        io_maximum_iops: 0,
        io_maximum_bandwidth: 0,
    }
}

/// Returns the port bindings requested with `-p`, keyed by container port.
fn bindings(publish: &[Setting<PublishedRange>]) -> BTreeMap<String, Vec<PortBinding>> {
    let mut bindings = BTreeMap::<_, Vec<_>>::new();
    for port in publish.iter().filter_map(Setting::value).flat_map(|range| range.mappings()) {
        let host_ip = port.host_ip.map(|address| address.to_string()).unwrap_or_default();
        let host_port = match port.host_ports {
            None => String::new(),
            Some((low, high)) if low == high => low.to_string(),
            Some((low, high)) => format!("{low}-{high}"),
        };
        let key = format!("{}/{}", port.container_port, port.protocol);
        bindings.entry(key).or_default().push(PortBinding { host_ip, host_port });
    }
    bindings
}

fn restart(policy: RestartPolicy) -> types::RestartPolicy {
    let maximum_retry_count = if let RestartPolicy::OnFailure { max } = policy { max } else { 0 };
    types::RestartPolicy { name: policy.name().to_owned(), maximum_retry_count }
}

/// Writes the link `NAME[:ALIAS]` of the container `own` as docker does: `/NAME:/OWN/ALIAS`.
fn link(text: &str, own: &str) -> String {
    let (name, alias) = text.split_once(':').unwrap_or((text, text));
    format!("/{name}:/{own}/{alias}")
}

/// Replaces the path in the security option `seccomp=FILE` with the profile, as docker does.
fn inline(option: &Setting<SecurityOption>, profile: Option<&str>) -> String {
    option.seccomp_file().and(profile).map_or_else(|| option.to_string(), |profile| format!("seccomp={profile}"))
}

pub(crate) fn device(container::Device { host, container, access }: container::Device) -> types::Device {
    types::Device { path_on_host: host, path_in_container: container, cgroup_permissions: access }
}

/// Converts a limit to docker's `Ulimit`.
pub(crate) fn ulimit(Ulimit { name, soft, hard }: Ulimit) -> types::Ulimit {
    types::Ulimit { name, soft, hard }
}

/// Converts a request for devices to docker's `DeviceRequest`.
pub(crate) fn device_request(request: &container::DeviceRequest) -> types::DeviceRequest {
    let container::DeviceRequest { driver, selection, capabilities } = request.clone();
    let (count, device_ids) = match selection {
        DeviceSelection::All => (-1, None),
        DeviceSelection::Count(count) => (i64::from(count), None),
        DeviceSelection::Ids(ids) => (0, Some(ids)),
    };
    let capabilities = (!capabilities.is_empty()).then(|| vec![capabilities]);
    types::DeviceRequest { driver, count, device_ids, capabilities, options: BTreeMap::new() }
}
