//! The flags of `run` and `create`, and their conversion to a [`ContainerConfig`].

use crate::error::Error;
use crate::remote::{caller, stored};
use container::{
    Amount, ContainerConfig, DeviceOption, DeviceRate, DeviceRequest, Endpoint, ExtraHost, HealthCheck, Limits,
    LogConfig, MacAddress, Mount, NamespaceMode, NetworkAttachment, NetworkRef, ParseError, PortRange, PublishedRange,
    Resources, SecurityOption, Setting, Signal, UserNamespace,
};
use std::collections::BTreeMap;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::path::{Path, PathBuf};
use std::str::FromStr;
use text::quantity::{QuantityError, parse_bytes, parse_cpus, parse_duration_nanos, parse_limit};

/// Maximum size of an env, label or seccomp file, in bytes.
const FILE_BYTES_MAX: u64 = 4 << 20;

/// Flags that `run`, `create`, `service create` and `service update` have in common.
#[derive(Debug, Default, clap::Args)]
pub(crate) struct Common {
    /// User to run the container as: NAME|ID[:GROUP]
    #[arg(short, long, allow_hyphen_values = true)]
    user: Option<String>,
    /// Working directory inside the container
    #[arg(short, long, value_name = "DIR")]
    workdir: Option<String>,
    /// Umask of the container's processes, in octal [default: 0022]
    #[arg(long, value_name = "MASK", value_parser = ContainerConfig::parse_umask)]
    umask: Option<u32>,
    /// Allocate a pseudo-TTY
    #[arg(short, long)]
    pub(crate) tty: bool,
    /// Run an init process in the container that reaps orphaned processes
    #[arg(long)]
    init: bool,
    /// Make the root file system read-only
    #[arg(long)]
    read_only: bool,
    /// Signal that stops the container
    #[arg(long, value_name = "SIGNAL")]
    stop_signal: Option<Setting<Signal>>,
    /// Log driver: json-file, local, k8s-file, syslog, journald, gelf or none
    #[arg(long, value_name = "DRIVER")]
    log_driver: Option<String>,
    /// Set a log driver option. By default, logs rotate through 5 files of 50 MB; max-size=-1
    /// removes the limit
    #[arg(long, value_name = "KEY=VALUE")]
    log_opt: Vec<String>,
}

impl Common {
    /// Applies the flags that were set to `config`.
    pub(crate) fn apply(&self, config: &mut ContainerConfig) {
        let Self { user, workdir, umask, tty, init, read_only, stop_signal, log_driver, log_opt } = self;
        for (field, given) in [(&mut config.user, user), (&mut config.workdir, workdir)] {
            given.iter().for_each(|given| field.clone_from(given));
        }
        if let Some(signal) = stop_signal {
            config.stop_signal.clone_from(signal);
        }
        config.umask = umask.or(config.umask);
        config.tty |= tty;
        config.init |= init;
        config.read_only |= read_only;
        if let Some(driver) = log_driver.as_ref().filter(|driver| **driver != config.logging.driver) {
            // Log options are specific to a log driver, so discard the old options when the driver
            // changes.
            config.logging = LogConfig { driver: driver.clone(), ..LogConfig::default() };
        }
        config.logging.options.extend(pairs(log_opt));
    }
}

// Keep the groups small: clap needs 1 KiB of stack for each flag of a struct, at every start.
/// Flags of `run` and `create`.
#[derive(Debug, clap::Args)]
pub(crate) struct Flags {
    /// Print usage
    #[arg(long, action = clap::ArgAction::Help)]
    help: Option<bool>,
    /// Assign a name to the container
    #[arg(long)]
    name: Option<String>,
    /// Remove the container and its anonymous volumes when it exits
    #[arg(long)]
    rm: bool,
    /// Keep stdin open
    #[arg(short, long)]
    pub(crate) interactive: bool,
    #[command(flatten)]
    pub(crate) common: Common,
    #[command(flatten)]
    storage: StorageFlags,
    #[command(flatten)]
    net: NetworkFlags,
    #[command(flatten)]
    metadata: MetadataFlags,
    /// Restart policy: no, on-failure[:N], always or unless-stopped
    #[arg(long, value_name = "POLICY")]
    restart: Option<container::RestartPolicy>,
    #[command(flatten)]
    limits: LimitFlags,
    #[command(flatten)]
    security: SecurityFlags,
    /// Override the image's entrypoint (an empty string clears it)
    #[arg(long, value_name = "COMMAND")]
    entrypoint: Option<String>,
    #[command(flatten)]
    pub(crate) creation: CreateOptions,
    /// Platform of the image, such as linux/arm64
    #[arg(long, value_name = "OS/ARCH", env = "DOCKER_DEFAULT_PLATFORM", hide_env_values = true)]
    platform: Option<oci::Platform>,
    #[command(flatten)]
    health: HealthFlags,
    /// Seconds to wait for the container to stop before killing it (-1 waits indefinitely)
    #[arg(long, value_name = "SECONDS", allow_negative_numbers = true, value_parser = clap::value_parser!(i64).range(-1..))]
    stop_timeout: Option<i64>,
    /// Kill the container after it has run for this many seconds
    #[arg(long, value_name = "SECONDS")]
    timeout: Option<u64>,
    /// Treat IMAGE as a host directory with the root file system. DIR:z relabels it for SELinux
    #[arg(long)]
    rootfs: bool,
    /// Image to create the container from
    #[arg(value_name = "IMAGE")]
    pub(crate) image: String,
    /// Command to run in the container, with its arguments
    #[arg(value_name = "COMMAND", trailing_var_arg = true, allow_hyphen_values = true)]
    command: Vec<String>,
}

/// Flags for mounts.
#[derive(Debug, clap::Args)]
struct StorageFlags {
    /// Mount a volume or host path: [SOURCE:]TARGET[:OPTIONS]
    #[arg(short, long, value_name = "SPEC", allow_hyphen_values = true, value_parser = reason_only(|text: &str| container::parse_volume(text, &here())))]
    volume: Vec<Mount>,
    /// Add a mount to the container: type=bind|volume|tmpfs,source=…,target=…[,readonly]…
    #[arg(long, value_name = "SPEC", value_parser = reason_only(|text: &str| container::parse_mount(text, &here())))]
    mount: Vec<Mount>,
    /// Mount a tmpfs: TARGET[:OPTIONS]
    #[arg(long, value_name = "SPEC", value_parser = reason_only(container::parse_tmpfs))]
    tmpfs: Vec<Mount>,
    /// Mount the volumes of another container: NAME[:ro]
    #[arg(long, value_name = "NAME")]
    volumes_from: Vec<String>,
    /// Size of /dev/shm
    #[arg(long, value_name = "BYTES", value_parser = parse_bytes)]
    shm_size: Option<u64>,
    /// Mount the host file FILE read-only at /run/secrets/TARGET (default: the file's name)
    #[arg(long, value_name = "FILE[:TARGET]")]
    secret: Vec<String>,
}

/// Flags for networks, ports and names.
#[derive(Debug, clap::Args)]
struct NetworkFlags {
    /// Publish a port: [[IP:]HOST:]CONTAINER[/tcp|udp]
    #[arg(short, long, value_name = "SPEC")]
    publish: Vec<Setting<PublishedRange>>,
    /// Publish all exposed ports on free host ports
    #[arg(short = 'P', long)]
    publish_all: bool,
    /// Expose a port without publishing it
    #[arg(long, value_name = "PORT")]
    expose: Vec<Setting<PortRange>>,
    /// Connect to a network: a network name, bridge, host, none or container:NAME; in rootless mode
    /// also pasta or slirp4netns. Long form: name=NAME[,alias=…][,ip=…][,ip6=…][,mac-address=…]
    /// [,link-local-ip=…][,driver-opt=KEY=VALUE][,gw-priority=…]
    #[arg(long, visible_alias = "net", value_name = "NETWORK", value_parser = reason_only(NetworkAttachment::from_str))]
    network: Vec<NetworkAttachment>,
    /// Add a DNS alias for the container on its network
    #[arg(long, visible_alias = "net-alias", value_name = "NAME")]
    network_alias: Vec<String>,
    /// IPv4 address of the container
    #[arg(long)]
    ip: Option<Ipv4Addr>,
    /// IPv6 address of the container
    #[arg(long)]
    ip6: Option<Ipv6Addr>,
    /// MAC address of the container
    #[arg(long, value_name = "MAC")]
    mac_address: Option<Setting<MacAddress>>,
    /// Host name of the container
    #[arg(short = 'h', long)]
    hostname: Option<String>,
    /// NIS domain name of the container
    #[arg(long)]
    domainname: Option<String>,
    /// Add an entry to the container's /etc/hosts
    #[arg(long, value_name = "NAME:IP")]
    add_host: Vec<Setting<ExtraHost>>,
    /// DNS server for the container to use
    #[arg(long, value_name = "IP")]
    dns: Vec<String>,
    /// Add a DNS search domain
    #[arg(long, value_name = "DOMAIN")]
    dns_search: Vec<String>,
    /// Add a resolver option to the container's /etc/resolv.conf
    #[arg(long, visible_alias = "dns-opt", value_name = "OPTION")]
    dns_option: Vec<String>,
    /// Make another container reachable under an alias: NAME[:ALIAS]
    #[arg(long, value_name = "NAME")]
    link: Vec<String>,
}

/// Flags for environment variables, labels and annotations.
#[derive(Debug, clap::Args)]
struct MetadataFlags {
    /// Set an environment variable; without =VALUE, copy it from the current environment
    #[arg(short, long, value_name = "NAME[=VALUE]")]
    env: Vec<String>,
    /// Read environment variables from a file
    #[arg(long, value_name = "FILE")]
    env_file: Vec<PathBuf>,
    /// Set a label
    #[arg(short, long, value_name = "KEY[=VALUE]")]
    label: Vec<String>,
    /// Read labels from a file
    #[arg(long, value_name = "FILE")]
    label_file: Vec<PathBuf>,
    /// Set an OCI annotation
    #[arg(long, value_name = "KEY=VALUE")]
    annotation: Vec<String>,
}

/// Flags for resource limits.
#[derive(Debug, clap::Args)]
struct LimitFlags {
    #[command(flatten)]
    updatable: UpdatableLimits,
    /// Memory swappiness of the container, from 0 to 100
    #[arg(long, value_name = "N", allow_hyphen_values = true, value_parser = clap::value_parser!(i64).range(-1..=100))]
    memory_swappiness: Option<i64>,
    /// Disable the OOM killer for the container
    #[arg(long)]
    oom_kill_disable: bool,
    /// Relative block I/O weight for one device: /dev/DEVICE:WEIGHT
    #[arg(long, value_name = "SPEC", value_parser = reason_only(DeviceRate::from_str))]
    blkio_weight_device: Vec<DeviceRate>,
    /// Limit bytes read per second from a device: /dev/DEVICE:RATE
    #[arg(long, value_name = "SPEC", value_parser = reason_only(DeviceRate::from_str))]
    device_read_bps: Vec<DeviceRate>,
    /// Limit bytes written per second to a device: /dev/DEVICE:RATE
    #[arg(long, value_name = "SPEC", value_parser = reason_only(DeviceRate::from_str))]
    device_write_bps: Vec<DeviceRate>,
    /// Limit read operations per second on a device: /dev/DEVICE:RATE
    #[arg(long, value_name = "SPEC", value_parser = reason_only(DeviceRate::from_str))]
    device_read_iops: Vec<DeviceRate>,
    /// Limit write operations per second on a device: /dev/DEVICE:RATE
    #[arg(long, value_name = "SPEC", value_parser = reason_only(DeviceRate::from_str))]
    device_write_iops: Vec<DeviceRate>,
    /// Adjust the OOM killer's preference for the container, from -1000 to 1000
    #[arg(long, value_name = "N", allow_hyphen_values = true)]
    oom_score_adj: Option<i32>,
    /// Parent cgroup of the container
    #[arg(long, value_name = "PATH")]
    cgroup_parent: Option<String>,
}

/// Flags for privileges, devices and namespaces.
#[derive(Debug, clap::Args)]
struct SecurityFlags {
    /// Add the container's user to a supplementary group
    #[arg(long, value_name = "GROUP")]
    group_add: Vec<String>,
    /// Add a Linux capability (ALL adds every capability)
    #[arg(long, value_name = "CAP")]
    cap_add: Vec<String>,
    /// Drop a Linux capability (ALL drops every capability)
    #[arg(long, value_name = "CAP")]
    cap_drop: Vec<String>,
    /// Grant all capabilities and access to all devices, and disable seccomp
    #[arg(long)]
    privileged: bool,
    /// Add a host device to the container: HOST[:CONTAINER[:rwm]], or a CDI device such as
    /// vendor.com/class=name
    #[arg(long, value_name = "SPEC", value_parser = reason_only(DeviceOption::from_str))]
    device: Vec<DeviceOption>,
    /// Add GPUs that a CDI file describes: all, a count, or '"device=0,1"'
    #[arg(long, value_name = "REQUEST", value_parser = reason_only(DeviceRequest::from_str))]
    gpus: Vec<DeviceRequest>,
    /// Add a rule to the cgroup's list of allowed devices: 'TYPE MAJOR:MINOR ACCESS'
    #[arg(long, value_name = "RULE")]
    device_cgroup_rule: Vec<String>,
    /// Set a security option: seccomp=FILE|unconfined, no-new-privileges, apparmor=PROFILE,
    /// label=OPTION, systempaths=unconfined, mask=PATH or unmask=PATH
    #[arg(long, value_name = "OPTION")]
    security_opt: Vec<Setting<SecurityOption>>,
    /// Set a ulimit: NAME=SOFT[:HARD]
    #[arg(long, value_name = "SPEC", value_parser = reason_only(container::Ulimit::from_str))]
    ulimit: Vec<container::Ulimit>,
    /// Set a kernel parameter in the container
    #[arg(long, value_name = "NAME=VALUE")]
    sysctl: Vec<String>,
    /// PID namespace to use: host or container:NAME
    #[arg(long, value_name = "MODE")]
    pid: Option<NamespaceMode>,
    /// IPC namespace to use: private, host, shareable or container:NAME
    #[arg(long, value_name = "MODE")]
    ipc: Option<NamespaceMode>,
    /// UTS (host name) namespace to use: private or host
    #[arg(long, value_name = "MODE")]
    uts: Option<NamespaceMode>,
    /// User namespace to use: host, auto or keep-id
    #[arg(long, value_name = "MODE")]
    userns: Option<Setting<UserNamespace>>,
    /// Cgroup namespace to use: private or host
    #[arg(long, value_name = "MODE")]
    cgroupns: Option<NamespaceMode>,
}

/// The resource limits that `update` can also change.
#[derive(Debug, clap::Args)]
pub(crate) struct UpdatableLimits {
    /// Memory limit, such as 512m
    #[arg(short, long, value_name = "BYTES", value_parser = parse_bytes)]
    memory: Option<u64>,
    /// Limit on memory plus swap (-1 for unlimited swap)
    #[arg(long, value_name = "BYTES", allow_hyphen_values = true, value_parser = parse_limit)]
    memory_swap: Option<i64>,
    /// Soft memory limit
    #[arg(long, value_name = "BYTES", value_parser = size)]
    memory_reservation: Option<i64>,
    /// Maximum number of CPUs to use, such as 1.5
    #[arg(long, value_name = "N", value_parser = parse_cpus)]
    cpus: Option<u64>,
    /// CPU shares (weight relative to other containers)
    #[arg(short = 'c', long, value_name = "N")]
    cpu_shares: Option<u64>,
    /// Length of the CPU scheduling period, in microseconds
    #[arg(long, value_name = "US")]
    cpu_period: Option<u64>,
    /// CPU time allowed per scheduling period, in microseconds
    #[arg(long, value_name = "US", allow_hyphen_values = true)]
    cpu_quota: Option<i64>,
    /// CPUs the container may run on, such as 0-2,4
    #[arg(long, value_name = "LIST")]
    cpuset_cpus: Option<String>,
    /// NUMA memory nodes the container may use, such as 0-1
    #[arg(long, value_name = "LIST")]
    cpuset_mems: Option<String>,
    /// Maximum number of processes (-1 for unlimited)
    #[arg(long, value_name = "N", allow_hyphen_values = true)]
    pids_limit: Option<i64>,
    /// Relative block I/O weight, from 10 to 1000
    #[arg(long, value_name = "N")]
    blkio_weight: Option<u16>,
}

impl UpdatableLimits {
    /// Sets the limits that were given.
    pub(crate) fn apply(&self, limits: &mut Limits) {
        // As in docker, a value of 0 leaves the limit unchanged.
        limits.memory_bytes = given(self.memory).unwrap_or(limits.memory_bytes);
        limits.memory_swap = given(self.memory_swap).or(limits.memory_swap);
        limits.memory_reservation = given(self.memory_reservation).or(limits.memory_reservation);
        limits.cpu_nanos = given(self.cpus).unwrap_or(limits.cpu_nanos);
        limits.cpu_shares = given(self.cpu_shares).or(limits.cpu_shares);
        limits.cpu_period = given(self.cpu_period).or(limits.cpu_period);
        limits.cpu_quota = given(self.cpu_quota).or(limits.cpu_quota);
        limits.pids = self.pids_limit.map_or(limits.pids, pids);
        limits.blkio_weight = given(self.blkio_weight).or(limits.blkio_weight);
        if let Some(cpus) = &self.cpuset_cpus {
            limits.cpuset_cpus.clone_from(cpus);
        }
        if let Some(mems) = &self.cpuset_mems {
            limits.cpuset_mems.clone_from(mems);
        }
    }
}

/// The timing of a health check, for containers and services.
#[derive(Debug, Default, PartialEq, clap::Args)]
pub(crate) struct HealthTiming {
    /// Time between health checks
    #[arg(long, value_name = "DURATION", value_parser = parse_duration_nanos)]
    health_interval: Option<u64>,
    /// Maximum time one health check may take
    #[arg(long, value_name = "DURATION", value_parser = parse_duration_nanos)]
    health_timeout: Option<u64>,
    /// Consecutive failed health checks before the container is marked unhealthy
    #[arg(long, value_name = "N")]
    health_retries: Option<u32>,
    /// Startup period during which failed health checks are not counted
    #[arg(long, value_name = "DURATION", value_parser = parse_duration_nanos)]
    health_start_period: Option<u64>,
    /// Time between health checks during the startup period
    #[arg(long, value_name = "DURATION", value_parser = parse_duration_nanos)]
    health_start_interval: Option<u64>,
}

impl HealthTiming {
    /// Sets the values that were given.
    pub(crate) fn apply(&self, check: &mut HealthCheck) {
        check.interval = self.health_interval.unwrap_or(check.interval);
        check.timeout = self.health_timeout.unwrap_or(check.timeout);
        check.retries = self.health_retries.unwrap_or(check.retries);
        check.start_period = self.health_start_period.unwrap_or(check.start_period);
        check.start_interval = self.health_start_interval.unwrap_or(check.start_interval);
    }
}

/// Creation options that are not part of the container's configuration.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct CreateOptions {
    /// When to pull the image
    #[arg(long, value_name = "WHEN", default_value = "missing", value_parser = ["always", "missing", "never"])]
    pub(crate) pull: String,
    /// Do not print progress while pulling the image
    #[arg(short, long)]
    pub(crate) quiet: bool,
    /// Write the container ID to this file, which must not exist yet
    #[arg(long, value_name = "FILE")]
    pub(crate) cidfile: Option<PathBuf>,
    /// Replace an existing container with the same name
    #[arg(long)]
    pub(crate) replace: bool,
}

/// Flags for the health check.
#[derive(Debug, clap::Args)]
struct HealthFlags {
    /// Shell command that checks the container's health
    #[arg(long, value_name = "COMMAND")]
    health_cmd: Option<String>,
    #[command(flatten)]
    timing: HealthTiming,
    /// Disable the image's health check
    #[arg(long)]
    no_healthcheck: bool,
}

impl Flags {
    /// Returns the network names and the endpoint settings for each network. As in docker, flags
    /// such as `--ip` apply to the first network.
    fn endpoints(&self) -> Result<(Vec<NetworkRef>, BTreeMap<String, Endpoint>), Error> {
        let mut endpoints = BTreeMap::new();
        for (at, network) in self.net.network.iter().enumerate() {
            let Some(mut own) = network.endpoint.clone() else { continue };
            let first = at == 0;
            let twice = [
                ("--network-alias", "alias", !self.net.network_alias.is_empty() && !own.aliases.is_empty()),
                ("--ip", "ip", self.net.ip.is_some() && own.ip.is_some()),
                ("--ip6", "ip6", self.net.ip6.is_some() && own.ip6.is_some()),
                ("--mac-address", "mac-address", self.net.mac_address.is_some() && own.mac.is_some()),
            ];
            if let Some((flag, key, _)) = twice.iter().find(|(_, _, given)| first && *given) {
                return Err(Error::new(format!("{flag} and {key}= of --network exclude each other")).code(125));
            }
            if first {
                own.ip = own.ip.or(self.net.ip);
                own.ip6 = own.ip6.or(self.net.ip6);
                own.mac = own.mac.or_else(|| self.net.mac_address.clone());
                own.aliases.extend(self.net.network_alias.iter().cloned());
            }
            endpoints.insert(network.name.clone(), own);
        }
        Ok((self.net.network.iter().map(|network| NetworkRef::from(&network.name)).collect(), endpoints))
    }

    /// Builds the container's configuration, reading the files and environment variables that the
    /// flags refer to.
    pub(crate) fn config(self) -> Result<ContainerConfig, Error> {
        let (networks, endpoints) = self.endpoints()?;
        let mounts = self.storage.volume.into_iter().chain(self.storage.mount).chain(self.storage.tmpfs).collect();
        let mut env = Vec::new();
        for file in &self.metadata.env_file {
            env.extend(environment(&read(file)?, file)?);
        }
        for entry in self.metadata.env {
            if entry.is_empty() || entry.starts_with('=') {
                return Err(Error::new(format!("-e {entry:?}: NAME=VALUE is needed")).code(125));
            }
            env.push(caller::assignment(&entry).unwrap_or(entry));
        }
        let mut labels = BTreeMap::new();
        for file in &self.metadata.label_file {
            labels.extend(lines(&read(file)?).map(pair));
        }
        labels.extend(pairs(&self.metadata.label));
        let test = match (&self.health.health_cmd, self.health.no_healthcheck) {
            (Some(_), true) => return Err(Error::new("--no-healthcheck and --health-cmd exclude each other").code(125)),
            (_, true) => vec!["NONE".to_owned()],
            (Some(line), _) => vec!["CMD-SHELL".to_owned(), line.clone()],
            (None, _) => Vec::new(),
        };
        let mut health = HealthCheck { test, ..HealthCheck::default() };
        self.health.timing.apply(&mut health);
        let seccomp_profile = seccomp_profile(&self.security.security_opt, Path::new(""))?;
        let (devices, cdi_devices) = DeviceOption::split(self.security.device);
        let mut limits = Limits {
            memory_swappiness: self.limits.memory_swappiness.and_then(|share| u64::try_from(share).ok()),
            oom_kill_disable: self.limits.oom_kill_disable,
            weights: self.limits.blkio_weight_device,
            read_bps: self.limits.device_read_bps,
            write_bps: self.limits.device_write_bps,
            read_iops: self.limits.device_read_iops,
            write_iops: self.limits.device_write_iops,
            ..Limits::default()
        };
        self.limits.updatable.apply(&mut limits);
        let mut common = ContainerConfig::default();
        self.common.apply(&mut common);
        Ok(ContainerConfig {
            image: if self.rootfs {
                std::path::absolute(&self.image)?.to_string_lossy().into_owned()
            } else {
                self.image
            },
            rootfs: self.rootfs,
            name: self.name.unwrap_or_default(),
            args: self.command,
            entrypoint: self.entrypoint.map(|text| if text.is_empty() { Vec::new() } else { vec![text] }),
            env,
            labels,
            annotations: pairs(&self.metadata.annotation).collect(),
            workdir: common.workdir,
            user: common.user,
            umask: common.umask,
            group_add: self.security.group_add,
            tty: common.tty,
            interactive: self.interactive,
            detach: false,
            remove: self.rm,
            init: common.init,
            restart_policy: self.restart.unwrap_or_default(),
            healthcheck: (health != HealthCheck::default()).then_some(health),
            logging: common.logging,
            stop_signal: common.stop_signal,
            stop_grace_ms: self.stop_timeout.map(|seconds| {
                u64::try_from(seconds).map_or(container::FOREVER, |seconds| seconds.saturating_mul(1000))
            }),
            timeout: self.timeout.unwrap_or(0),
            networks,
            endpoints,
            network_aliases: self.net.network_alias,
            publish: self.net.publish,
            publish_all: self.net.publish_all,
            expose: self.net.expose,
            ip: self.net.ip.map(Setting::new),
            ip6: self.net.ip6.map(Setting::new),
            mac: self.net.mac_address,
            hostname: self.net.hostname.unwrap_or_default(),
            domainname: self.net.domainname.unwrap_or_default(),
            hosts: self.net.add_host,
            dns: self.net.dns,
            dns_search: self.net.dns_search,
            dns_options: self.net.dns_option,
            links: self.net.link,
            mounts,
            volumes_from: self.storage.volumes_from,
            read_only: common.read_only,
            shm_size: self.storage.shm_size.unwrap_or(0),
            secrets: self.storage.secret.iter().map(|text| secret(text)).collect::<Result<_, _>>()?,
            privileged: self.security.privileged,
            cap_add: split_commas(&self.security.cap_add),
            cap_drop: split_commas(&self.security.cap_drop),
            security_opt: self.security.security_opt,
            seccomp_profile,
            devices,
            device_requests: [self.security.gpus, cdi_devices].concat(),
            device_cgroup_rules: self.security.device_cgroup_rule,
            ulimits: self.security.ulimit.into_iter().map(Setting::new).collect(),
            sysctls: pairs(&self.security.sysctl).collect(),
            pid: self.security.pid.unwrap_or_default(),
            ipc: self.security.ipc.unwrap_or_default(),
            uts: self.security.uts.unwrap_or_default(),
            userns: self.security.userns.unwrap_or_default(),
            cgroupns: self.security.cgroupns.unwrap_or_default(),
            cgroup_parent: self.limits.cgroup_parent.unwrap_or_default(),
            resources: Resources { reservations: Amount::default(), limits },
            oom_score_adj: self.limits.oom_score_adj,
            platform: self.platform.map(|platform| platform.to_string()).unwrap_or_default(),
        })
    }
}

/// Maps a limit of 0 to `None`, because docker treats 0 as "not set".
pub(crate) fn given<T: Default + PartialEq>(limit: Option<T>) -> Option<T> {
    limit.filter(|limit| *limit != T::default())
}

/// Normalizes `--pids-limit`: zero and negative values become -1 (unlimited).
fn pids(limit: i64) -> i64 {
    if limit > 0 { limit } else { -1 }
}

/// Wraps the parse function `read` for use as a clap value parser. Errors are reduced to their
/// `reason` text, because clap's own message already includes the flag and the invalid value.
pub(crate) fn reason_only<T>(
    read: impl Fn(&str) -> Result<T, ParseError> + Clone + Send + Sync + 'static,
) -> impl Fn(&str) -> Result<T, String> + Clone + Send + Sync + 'static {
    move |text| read(text).map_err(|error| error.reason)
}

/// Returns the directory against which relative mount paths are resolved.
pub(crate) fn here() -> PathBuf {
    caller::directory().unwrap_or_default()
}

/// Reads the file of the last `seccomp=FILE` among security options. A relative path starts at
/// `folder`.
pub(crate) fn seccomp_profile(options: &[Setting<SecurityOption>], folder: &Path) -> Result<Option<String>, Error> {
    let last = options.iter().rev().find_map(Setting::seccomp_file);
    last.map(|file| read(&folder.join(file))).transpose()
}

/// Parses a byte size as `i64`, the type that the OCI runtime specification uses.
pub(crate) fn size(text: &str) -> Result<i64, QuantityError> {
    parse_bytes(text)?.try_into().map_err(|_| QuantityError::Bytes)
}

/// Splits each `KEY=VALUE` string into a pair. A bare key gets an empty value.
pub(crate) fn pairs(texts: &[String]) -> impl Iterator<Item = (String, String)> + '_ {
    texts.iter().map(|text| pair(text))
}

/// Splits `KEY=VALUE`; without `=` the value is empty.
pub(crate) fn pair(text: &str) -> (String, String) {
    let (key, value) = text.split_once('=').unwrap_or((text, ""));
    (key.to_owned(), value.to_owned())
}

fn split_commas(texts: &[String]) -> Vec<String> {
    texts.iter().flat_map(|text| text.split(',')).filter(|text| !text.is_empty()).map(str::to_owned).collect()
}

/// Makes the source path of a secret absolute, so that the container can be started from any
/// directory.
fn secret(text: &str) -> Result<String, Error> {
    let (source, target) = text.split_once(':').unwrap_or((text, ""));
    let failed = |error| Error::from(error).context(format!("--secret {text:?}")).code(125);
    let mounted = stored::mountable(Path::new(source)).map_err(failed)?;
    // The copy of a remote client's file has another name, so it cannot supply the default target.
    let name = Path::new(source).file_name().and_then(|name| name.to_str()).filter(|_| caller::is_remote());
    Ok(format!("{}:{}", mounted.to_string_lossy(), name.filter(|_| target.is_empty()).unwrap_or(target)))
}

pub(crate) fn read(path: &Path) -> Result<String, Error> {
    let bytes = caller::read(path, FILE_BYTES_MAX).map_err(|error| Error::from(error).code(125))?;
    String::from_utf8(bytes).map_err(|_| Error::new(format!("read {}: it is not UTF-8", path.display())).code(125))
}

fn lines(text: &str) -> impl Iterator<Item = &str> {
    text.trim_start_matches('\u{feff}')
        .lines()
        .map(str::trim_start)
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
}

/// Parses a docker env file.
///
/// Values extend to the end of the line, and quotes are not interpreted. A bare `NAME` takes its
/// value from the current environment.
pub(crate) fn environment(text: &str, file: &Path) -> Result<Vec<String>, Error> {
    let mut env = Vec::new();
    for (number, line) in text.trim_start_matches('\u{feff}').lines().enumerate() {
        let line = line.trim_start();
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let name = line.split('=').next().unwrap_or_default();
        if name.is_empty() || name.contains(char::is_whitespace) {
            let place = format!("{}:{}", file.display(), number + 1);
            return Err(Error::new(format!("{place}: {name:?} is not a valid variable name")).code(125));
        }
        env.extend(caller::assignment(line));
    }
    Ok(env)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the flags of a command, each with its short and long names and aliases.
    fn flags(verb: &str) -> Vec<Vec<String>> {
        let definition = crate::definition();
        let verb = definition.find_subcommand(verb).expect("the command should exist");
        let spellings = |arg: &clap::Arg| {
            let long =
                arg.get_long_and_visible_aliases().unwrap_or_default().into_iter().map(|long| format!("--{long}"));
            let short = arg.get_short_and_visible_aliases().unwrap_or_default().into_iter();
            short.map(|short| format!("-{short}")).chain(long).collect::<Vec<_>>()
        };
        verb.get_arguments().map(spellings).filter(|names| !names.is_empty()).collect()
    }

    #[test]
    fn every_flag_of_run_has_a_case_that_uses_it() {
        let suites = concat!(env!("CARGO_MANIFEST_DIR"), "/../integration/suites");
        let table = std::fs::read_to_string(format!("{suites}/engine/flags.tsv")).expect("the table exists");
        let rows: Vec<(&str, &str)> = table.lines().filter_map(|line| line.split_once('\t')).collect();
        for spellings in flags("run") {
            let is_named = |flags: &str| flags.split(' ').any(|flag| spellings.iter().any(|name| name == flag));
            let row = rows.iter().find(|(flags, _)| is_named(flags));
            let (_, case) = row.unwrap_or_else(|| panic!("{spellings:?} is not in {suites}/engine/flags.tsv"));
            let (module, name) = case.split_once("::").expect("MODULE::TEST");
            let text = ["engine/", ""].iter().find_map(|folder| {
                let text = std::fs::read_to_string(format!("{suites}/{folder}{module}.rs")).ok()?;
                text.contains(&format!("fn {name}()")).then_some(text)
            });
            let text = text.unwrap_or_else(|| panic!("{module}: there is no case {name:?}"));
            let (_, body) = text.split_once(&format!("fn {name}()")).expect("it is there");
            let body = body.split("\n}\n").next().expect("a body");
            let words: Vec<&str> = body.split([' ', '"', '\'', '=']).collect();
            let uses = |spelling: &String| match spelling.strip_prefix("--") {
                Some(_) => words.contains(&spelling.as_str()),
                // A short flag may be grouped with others, as in `-it`, so look for its letter in
                // each group of short flags.
                None => words.iter().any(|word| {
                    let cluster =
                        word.strip_prefix('-').filter(|letters| letters.bytes().all(|byte| byte.is_ascii_alphabetic()));
                    cluster.is_some_and(|letters| letters.contains(&spelling[1..]))
                }),
            };
            assert!(spellings.iter().any(uses), "{module}: {name} does not use {spellings:?}");
        }
        assert!(flags("create").iter().all(|flag| flags("run").contains(flag)), "create has no flag of its own");
    }

    #[test]
    fn invalid_value_error_names_the_flag() {
        let definition = crate::definition();
        for line in [
            "--memory 1x",
            "--memory-swap -2",
            "--cpus two",
            "--shm-size big",
            "--health-interval 5",
            "--ulimit nofile",
            "--device fuse",
            "--device-read-bps sda:1",
            "--volume a:b:c:d",
            "--mount type=magic,dst=/x",
            "--tmpfs x",
            "--network name=",
            "--ip here",
            "--memory-swappiness 101",
            "--restart sometimes",
            "--stop-timeout -2",
        ] {
            let (flag, value) = line.split_once(' ').expect("two words");
            let words = ["shoal", "run", flag, value, "image"];
            let message = definition.clone().try_get_matches_from(words).expect_err(line).to_string();
            assert!(message.contains(&format!("'{flag} <")) && message.contains(&format!("'{value}'")), "{message}");
            assert!(!message.contains(&format!("{value:?}")), "the value is printed twice: {message}");
        }
    }

    #[test]
    fn env_files_keep_values_as_they_are() {
        let text = "\u{feff}# c\nA=1 # not a comment\n\n  B='q'\nSHOAL_NO_SUCH_VARIABLE\n";
        assert_eq!(environment(text, Path::new("f")).unwrap(), ["A=1 # not a comment", "B='q'"]);
        assert!(environment("a b=1", Path::new("f")).is_err());
        assert!(environment("=1", Path::new("f")).is_err());
    }
}
