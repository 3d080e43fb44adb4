//! The configuration of a container.
//!
//! It comes from the command line, a compose file, a service or the API. The engine stores and
//! applies it, and `inspect` prints it.

use crate::{
    Device, DeviceRate, DeviceRequest, ExtraHost, HealthCheck, LogConfig, MacAddress, Mount, NamespaceMode, NetworkRef,
    ParseError, PortRange, PublishedRange, RestartPolicy, SecurityOption, Setting, SettingError, Signal, Ulimit,
    UserNamespace,
};
use oci::null_is_default;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// Special timeout value that means "wait forever". The command line writes it as `-1`.
pub const FOREVER: u64 = u64::MAX;

/// All settings that a user can give a container. An empty field selects the default of
/// `docker run`.
///
/// The engine stores this type as JSON for each container. Cluster services use the same JSON as
/// the template for their containers. The API schema omits the fields that services do not support.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize, schemars::JsonSchema)]
#[schemars(extend("x-public" = false))]
pub struct ContainerConfig {
    /// The image, as the user wrote it.
    #[schemars(extend("x-public" = true))]
    pub image: String,
    /// If true, `image` is the path of a host directory to use as the root file system
    /// (`--rootfs`).
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(skip)]
    pub rootfs: bool,
    /// Container name (`--name`). If it is empty, the engine generates a name.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(skip)]
    pub name: String,
    /// The command and its arguments, which follow the image name on the command line.
    #[serde(default, skip_serializing_if = "is_default")]
    pub args: Vec<String>,
    /// Overrides the image's entrypoint (`--entrypoint`). An empty list clears it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub entrypoint: Option<Vec<String>>,
    /// Environment variables as `NAME=VALUE` (`-e`, `--env-file`). Later entries override earlier
    /// ones.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(extend("x-public" = "names"))]
    pub env: Vec<String>,
    /// Container labels (`-l`, `--label-file`).
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(extend("x-public" = "names"))]
    pub labels: BTreeMap<String, String>,
    /// OCI annotations (`--annotation`).
    #[serde(default, skip_serializing_if = "is_default")]
    pub annotations: BTreeMap<String, String>,
    /// Working directory (`-w`).
    #[serde(default, deserialize_with = "null_is_default", skip_serializing_if = "is_default")]
    #[schemars(with = "Option<String>")]
    #[schemars(extend("x-public" = true))]
    pub workdir: String,
    /// User name or id, optionally followed by `:group` (`-u`).
    #[serde(default, deserialize_with = "null_is_default", skip_serializing_if = "is_default")]
    #[schemars(with = "Option<String>")]
    #[schemars(extend("x-public" = true))]
    pub user: String,
    /// File mode creation mask (`--umask`). Defaults to 0022. In JSON it is a string of octal
    /// digits.
    #[serde(default, with = "octal", skip_serializing_if = "is_default")]
    #[schemars(with = "Option<String>")]
    #[schemars(extend("x-public" = true))]
    pub umask: Option<u32>,
    /// Supplementary groups (`--group-add`).
    #[serde(default, skip_serializing_if = "is_default")]
    pub group_add: Vec<String>,
    /// Allocates a pseudo-terminal (`-t`).
    #[serde(default, skip_serializing_if = "is_default")]
    pub tty: bool,
    /// Keeps stdin open (`-i`).
    #[serde(default, skip_serializing_if = "is_default")]
    pub interactive: bool,
    /// Starts the container in the background (`-d`).
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(skip)]
    pub detach: bool,
    /// Removes the container when it exits (`--rm`).
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(skip)]
    pub remove: bool,
    /// Runs an init process as PID 1 (`--init`).
    #[serde(default)]
    pub init: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(skip)]
    pub restart_policy: RestartPolicy,
    /// Health check (`--health-*`). Defaults to the image's check; the test `["NONE"]` disables it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub healthcheck: Option<HealthCheck>,
    /// Log driver and its options (`--log-driver`, `--log-opt`).
    #[serde(default, deserialize_with = "null_is_default", skip_serializing_if = "is_default")]
    #[schemars(with = "Option<LogConfig>")]
    pub logging: LogConfig,
    /// Signal that stops the container (`--stop-signal`). Defaults to the image's stop signal, then
    /// to SIGTERM.
    #[serde(default, deserialize_with = "null_is_default", skip_serializing_if = "is_default")]
    #[schemars(with = "Option<String>")]
    #[schemars(extend("x-public" = true))]
    pub stop_signal: Setting<Signal>,
    /// Milliseconds to wait between the stop signal and SIGKILL (`--stop-timeout`). [`FOREVER`]
    /// means that SIGKILL is never sent. Defaults to 10 seconds.
    #[serde(default = "ten_seconds")]
    pub stop_grace_ms: Option<u64>,
    /// Seconds after which the container is killed (`--timeout`); 0 means never.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(skip)]
    pub timeout: u64,

    /// `--network`: `bridge`, `host`, `none`, `container:NAME` or a network's name.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(extend("x-public" = true))]
    #[schemars(with = "Vec<String>")]
    pub networks: Vec<NetworkRef>,
    /// Addresses and aliases for individual networks, keyed by network. They come from
    /// `network connect` or `--network name=…,ip=…`. A network without an entry uses the
    /// container-wide `ip`, `ip6`, `mac` and `network_aliases` fields.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(skip)]
    pub endpoints: BTreeMap<String, Endpoint>,
    /// Additional DNS names (`--network-alias`).
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(skip)]
    pub network_aliases: Vec<String>,
    /// Port mappings (`-p`).
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(skip)]
    pub publish: Vec<Setting<PublishedRange>>,
    /// Publishes all exposed ports (`-P`).
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(skip)]
    pub publish_all: bool,
    /// Additional exposed ports (`--expose`).
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(skip)]
    pub expose: Vec<Setting<PortRange>>,
    /// Static IPv4 address (`--ip`).
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(skip)]
    pub ip: Option<Setting<Ipv4Addr>>,
    /// Static IPv6 address (`--ip6`).
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(skip)]
    pub ip6: Option<Setting<Ipv6Addr>>,
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(skip)]
    pub mac: Option<Setting<MacAddress>>,
    /// Host name of the container (`-h`).
    #[serde(default, deserialize_with = "null_is_default", skip_serializing_if = "is_default")]
    #[schemars(with = "Option<String>")]
    #[schemars(extend("x-public" = true))]
    pub hostname: String,
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(skip)]
    pub domainname: String,
    /// Additional `/etc/hosts` entries as `NAME:ADDRESS` (`--add-host`).
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(with = "Vec<String>")]
    pub hosts: Vec<Setting<ExtraHost>>,
    /// DNS servers (`--dns`).
    #[serde(default, skip_serializing_if = "is_default")]
    pub dns: Vec<String>,
    /// DNS search domains (`--dns-search`).
    #[serde(default, skip_serializing_if = "is_default")]
    pub dns_search: Vec<String>,
    /// Resolver options (`--dns-option`).
    #[serde(default, skip_serializing_if = "is_default")]
    pub dns_options: Vec<String>,
    /// Links to other containers as `NAME:ALIAS` (`--link`).
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(skip)]
    pub links: Vec<String>,

    /// Volumes, bind mounts and tmpfs mounts (`-v`, `--mount`, `--tmpfs`).
    #[serde(default, skip_serializing_if = "is_default")]
    pub mounts: Vec<Mount>,
    /// Containers whose mounts this one inherits (`--volumes-from`).
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(skip)]
    pub volumes_from: Vec<String>,
    /// Mounts the root file system read-only (`--read-only`).
    #[serde(default)]
    pub read_only: bool,
    /// `--shm-size` in bytes; 64 MiB when 0.
    #[serde(default, skip_serializing_if = "is_default")]
    pub shm_size: u64,
    /// `--secret`, as `SOURCE:TARGET`.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(skip)]
    pub secrets: Vec<String>,

    #[serde(default, skip_serializing_if = "is_default")]
    pub privileged: bool,
    /// Capabilities to add (`--cap-add`).
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(extend("x-public" = true))]
    pub cap_add: Vec<String>,
    /// Capabilities to drop (`--cap-drop`).
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(extend("x-public" = true))]
    pub cap_drop: Vec<String>,
    /// Security options (`--security-opt`). The contents of a seccomp profile are in
    /// `seccomp_profile`.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(with = "Vec<String>")]
    pub security_opt: Vec<Setting<SecurityOption>>,
    /// Contents of the file given with `--security-opt seccomp=FILE`, read when the container was
    /// created.
    #[serde(default, skip_serializing_if = "is_default")]
    pub seccomp_profile: Option<String>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub devices: Vec<Device>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub device_cgroup_rules: Vec<String>,
    /// GPUs and other CDI devices (`--gpus`, `--device vendor.com/class=name`).
    #[serde(default, skip_serializing_if = "is_default")]
    pub device_requests: Vec<DeviceRequest>,
    /// Resource limits as `NAME=SOFT[:HARD]` (`--ulimit`).
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(with = "Vec<String>")]
    pub ulimits: Vec<Setting<Ulimit>>,
    /// Namespaced kernel parameters (`--sysctl`).
    #[serde(default, skip_serializing_if = "is_default")]
    pub sysctls: BTreeMap<String, String>,
    /// `--pid`: empty, `host` or `container:NAME`.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(with = "String")]
    pub pid: NamespaceMode,
    /// `--ipc`: empty, `private`, `none`, `host`, `shareable` or `container:NAME`.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(with = "String")]
    pub ipc: NamespaceMode,
    /// `--uts`: empty or `host`.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(with = "String")]
    pub uts: NamespaceMode,
    /// `--userns`: empty, `host`, `auto` or `keep-id`.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(with = "String")]
    pub userns: Setting<UserNamespace>,
    /// `--cgroupns`: empty, `private` or `host`.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(with = "String")]
    pub cgroupns: NamespaceMode,

    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(skip)]
    pub cgroup_parent: String,
    /// Cgroup limits and, for a service, resource reservations.
    #[serde(default)]
    pub resources: Resources,
    #[serde(default, skip_serializing_if = "is_default")]
    pub oom_score_adj: Option<i32>,
    /// Requested platform; empty for the host's platform.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(skip)]
    pub platform: String,
}

impl ContainerConfig {
    /// Returns the names of the fields that are set although cluster services do not support them.
    /// A field is unsupported if the cluster chooses its value or if it depends on one host.
    ///
    /// When you add a field to the struct, list it here as supported or unsupported. It can be
    /// supported if it works on every node. A newly supported field also needs a
    /// `service::Level`, so that no node ignores it.
    pub fn unsupported_in_services(&self) -> Vec<&'static str> {
        let Self {
            // Cluster services support the following fields.
            image: _,
            args: _,
            entrypoint: _,
            env: _,
            labels: _,
            annotations: _,
            workdir: _,
            user: _,
            group_add: _,
            umask: _,
            tty: _,
            init: _,
            healthcheck: _,
            logging: _,
            stop_signal: _,
            stop_grace_ms: _,
            networks: _,
            hostname: _,
            hosts: _,
            dns: _,
            dns_search: _,
            dns_options: _,
            mounts,
            read_only: _,
            shm_size: _,
            cap_add: _,
            cap_drop: _,
            device_requests: _,
            ulimits: _,
            sysctls: _,
            resources: _,
            interactive: _,
            privileged: _,
            security_opt: _,
            seccomp_profile: _,
            devices: _,
            device_cgroup_rules: _,
            uts: _,
            cgroupns: _,
            oom_score_adj: _,
            // Services support the following fields, except for values that refer to another
            // container or to the user ids of one host.
            pid,
            ipc,
            userns,
            // Services support only the aliases.
            endpoints,
            // Services cannot set the following fields, because the cluster chooses their values.
            name,
            detach,
            remove,
            restart_policy,
            timeout,
            network_aliases,
            publish,
            publish_all,
            expose,
            ip,
            ip6,
            mac,
            domainname,
            links,
            platform,
            // Services cannot set the following fields, because they depend on a particular host.
            rootfs,
            volumes_from,
            secrets,
            cgroup_parent,
        } = self;
        let has_only_aliases = |(name, own): (&String, &Endpoint)| {
            let is_joined = self.networks.iter().any(|network| network.name() == Some(name.as_str()));
            is_joined && *own == Endpoint { aliases: own.aliases.clone(), ..Endpoint::default() }
        };
        let fields = [
            ("name", !name.is_empty()),
            ("detach", *detach),
            ("remove", *remove),
            ("restart_policy", *restart_policy != RestartPolicy::No),
            ("timeout", *timeout != 0),
            ("endpoints", !endpoints.iter().all(has_only_aliases)),
            ("network_aliases", !network_aliases.is_empty()),
            ("publish", !publish.is_empty()),
            ("publish_all", *publish_all),
            ("expose", !expose.is_empty()),
            ("ip", ip.is_some()),
            ("ip6", ip6.is_some()),
            ("mac", mac.is_some()),
            ("domainname", !domainname.is_empty()),
            ("links", !links.is_empty()),
            ("platform", !platform.is_empty()),
            ("rootfs", *rootfs),
            ("volumes_from", !volumes_from.is_empty()),
            ("secrets", !secrets.is_empty()),
            ("cgroup_parent", !cgroup_parent.is_empty()),
            ("pid", pid.container().is_some()),
            ("ipc", ipc.container().is_some()),
            ("userns", !matches!(userns.as_str(), "" | "host")),
            ("mounts.anonymous", mounts.iter().any(|mount| mount.anonymous)),
        ];
        fields.into_iter().filter(|(_, is_set)| *is_set).map(|(field, _)| field).collect()
    }

    /// Parses an octal file mode creation mask, as used by `umask(1)`.
    ///
    /// # Errors
    /// Fails if `text` is not octal or is greater than 0777.
    pub fn parse_umask(text: &str) -> Result<u32, ParseError> {
        let mask = u32::from_str_radix(text, 8).ok().filter(|mask| *mask <= 0o777 && !text.starts_with('+'));
        mask.ok_or_else(|| ParseError::new(text, "umask must be octal, from 0 to 0777"))
    }

    /// Returns the valid security options, in the order in which they were given.
    pub fn security_options(&self) -> impl DoubleEndedIterator<Item = &SecurityOption> {
        self.security_opt.iter().filter_map(Setting::value)
    }

    /// Returns the path in the last `--security-opt seccomp=FILE`.
    pub fn seccomp_file(&self) -> Option<&str> {
        self.security_opt.iter().rev().find_map(Setting::seccomp_file)
    }

    /// Returns the names or ids of the containers whose namespaces this one joins.
    pub fn joined_containers_mut(&mut self) -> impl Iterator<Item = &mut String> {
        let networks = self.networks.iter_mut().filter_map(|network| match network {
            NetworkRef::Container(name) => Some(name),
            _ => None,
        });
        networks.chain([&mut self.pid, &mut self.ipc, &mut self.uts].into_iter().filter_map(|mode| match mode {
            NamespaceMode::Container(name) => Some(name),
            _ => None,
        }))
    }

    /// Returns the settings on `network`. The container-wide addresses apply only to the first
    /// network.
    pub fn endpoint(&self, network: &str, is_first: bool) -> Result<Endpoint, SettingError> {
        if let Some(endpoint) = self.endpoints.get(network) {
            return Ok(endpoint.clone());
        }
        let mut endpoint = Endpoint { aliases: self.network_aliases.clone(), ..Endpoint::default() };
        if is_first {
            endpoint.ip = self.ip.as_ref().map(|ip| address("--ip", ip)).transpose()?;
            endpoint.ip6 = self.ip6.as_ref().map(|ip| address("--ip6", ip)).transpose()?;
            endpoint.mac.clone_from(&self.mac);
        }
        Ok(endpoint)
    }

    /// Returns the priority of `network` in the choice of the default route.
    pub fn gw_priority(&self, network: &str) -> i64 {
        self.endpoints.get(network).and_then(|endpoint| endpoint.gw_priority).unwrap_or(0)
    }

    /// Returns the names that the user has chosen for network interfaces.
    pub fn interface_names(&self) -> Vec<String> {
        self.endpoints
            .values()
            .filter_map(|own| own.driver_options.get(crate::INTERFACE_NAME_OPTION))
            .cloned()
            .collect()
    }
}

fn address<T: Copy>(flag: &'static str, setting: &Setting<T>) -> Result<T, SettingError> {
    setting.value().copied().ok_or_else(|| SettingError::new(flag, setting.as_str(), "not an address"))
}

/// Settings of a container on one network.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Endpoint {
    pub ip: Option<Ipv4Addr>,
    pub ip6: Option<Ipv6Addr>,
    pub aliases: Vec<String>,
    /// Links to other containers, as `NAME[:ALIAS]`. Only this container resolves the aliases.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub links: Vec<String>,
    pub mac: Option<Setting<MacAddress>>,
    /// Further, link-local addresses of the interface.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub link_local: Vec<IpAddr>,
    /// Options of the network's driver; see [`crate::InterfaceSettings`].
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub driver_options: BTreeMap<String, String>,
    /// The network with the highest priority provides the default route. The default is 0.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub gw_priority: Option<i64>,
}

/// Resource limits and reservations of a container.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct Resources {
    /// Resources reserved on a node before a service instance starts there. Standalone containers
    /// have no reservations.
    #[serde(default)]
    pub reservations: Amount,
    /// Upper limits on the container's resource usage.
    #[serde(default)]
    pub limits: Limits,
}

/// A quantity of node resources.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct Amount {
    /// CPU in billionths of a core.
    #[serde(default)]
    pub cpu_nanos: u64,
    /// Bytes of memory.
    #[serde(default)]
    pub memory_bytes: u64,
    /// Number of processes. This field has no effect in a reservation.
    #[serde(default)]
    pub pids: u64,
}

/// Resource limits of a container. An absent or zero value means no limit, or the kernel's default.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default)]
#[schemars(extend("x-public" = true))]
pub struct Limits {
    /// CPU limit in billionths of a core (`--cpus`).
    pub cpu_nanos: u64,
    /// Memory limit in bytes (`-m`).
    pub memory_bytes: u64,
    /// Maximum number of processes (`--pids-limit`); -1 removes an existing limit.
    pub pids: i64,
    /// Limit on memory plus swap, in bytes (`--memory-swap`). -1 means unlimited.
    #[serde(skip_serializing_if = "is_default")]
    pub memory_swap: Option<i64>,
    /// `--memory-reservation` in bytes.
    #[serde(skip_serializing_if = "is_default")]
    pub memory_reservation: Option<i64>,
    #[serde(skip_serializing_if = "is_default")]
    pub memory_swappiness: Option<u64>,
    #[serde(skip_serializing_if = "is_default")]
    pub oom_kill_disable: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub cpu_shares: Option<u64>,
    /// `--cpu-period` in µs.
    #[serde(skip_serializing_if = "is_default")]
    pub cpu_period: Option<u64>,
    /// `--cpu-quota` in µs.
    #[serde(skip_serializing_if = "is_default")]
    pub cpu_quota: Option<i64>,
    #[serde(skip_serializing_if = "is_default")]
    pub cpuset_cpus: String,
    #[serde(skip_serializing_if = "is_default")]
    pub cpuset_mems: String,
    #[serde(skip_serializing_if = "is_default")]
    pub blkio_weight: Option<u16>,
    /// Per-device I/O weights (`--blkio-weight-device`). Each entry holds its weight in
    /// [`DeviceRate::rate`].
    #[serde(skip_serializing_if = "is_default")]
    pub weights: Vec<DeviceRate>,
    #[serde(skip_serializing_if = "is_default")]
    pub read_bps: Vec<DeviceRate>,
    #[serde(skip_serializing_if = "is_default")]
    pub write_bps: Vec<DeviceRate>,
    #[serde(skip_serializing_if = "is_default")]
    pub read_iops: Vec<DeviceRate>,
    #[serde(skip_serializing_if = "is_default")]
    pub write_iops: Vec<DeviceRate>,
}

/// Returns true if `value` is its type's default. Serde uses this to omit such fields from the
/// JSON.
fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Returns the default stop grace period of a service, in milliseconds.
#[expect(clippy::unnecessary_wraps, reason = "serde needs the field's type")]
fn ten_seconds() -> Option<u64> {
    Some(10_000)
}

/// Serializes the umask as a string of octal digits.
mod octal {
    use super::ContainerConfig;
    use serde::{Deserialize, Deserializer, Serializer, de::Error};

    #[expect(clippy::ref_option, reason = "serde's signature")]
    pub(super) fn serialize<S: Serializer>(mask: &Option<u32>, output: S) -> Result<S::Ok, S::Error> {
        match mask {
            Some(mask) => output.collect_str(&format_args!("{mask:04o}")),
            None => output.serialize_none(),
        }
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(input: D) -> Result<Option<u32>, D::Error> {
        let text: Option<String> = Option::deserialize(input)?;
        text.map(|text| ContainerConfig::parse_umask(&text).map_err(D::Error::custom)).transpose()
    }
}
