//! Flags of `service create` and `service update` for name resolution, devices, privileges and
//! namespaces. Flags that `docker service` lacks are spelled as in `docker run`.

use crate::commands::container::flags::{given, read, reason_only, size};
use crate::error::Error;
use clap::Args;
use container::{
    ContainerConfig, DeviceOption, DeviceRequest, DeviceSelection, Mount, NamespaceMode, SecurityOption, Setting,
};
use service::ServiceSpec;
use std::net::IpAddr;
use std::path::Path;
use std::str::FromStr;
use text::quantity::{parse_bytes, parse_limit};

/// Flags that set a value or add a list entry. Unset flags leave the spec unchanged.
#[derive(Debug, Default, Args)]
pub(crate) struct ContainerFlags {
    /// Add a DNS name for the service on all its networks
    #[arg(long, visible_alias = "network-alias-add", value_name = "NAME")]
    network_alias: Vec<String>,
    /// Add a DNS server for resolving names other than service names
    #[arg(long, visible_alias = "dns-add", value_name = "IP")]
    dns: Vec<IpAddr>,
    /// Add a DNS search domain
    #[arg(long, visible_alias = "dns-search-add", value_name = "DOMAIN")]
    dns_search: Vec<String>,
    /// Add a resolver option to the containers' /etc/resolv.conf
    #[arg(long, visible_alias = "dns-option-add", value_name = "OPTION")]
    dns_option: Vec<String>,
    /// Add an entry to the containers' /etc/hosts
    #[arg(long, visible_alias = "add-host", value_name = "NAME:IP")]
    host_add: Vec<String>,
    /// Add the containers' user to a supplementary group
    #[arg(long, visible_alias = "group-add", value_name = "GROUP")]
    group: Vec<String>,
    /// Mount a tmpfs: TARGET[:OPTIONS]
    #[arg(long, value_name = "SPEC", value_parser = reason_only(container::parse_tmpfs))]
    tmpfs: Vec<Mount>,
    /// Size of /dev/shm
    #[arg(long, value_name = "BYTES", value_parser = parse_bytes)]
    shm_size: Option<u64>,
    /// Add a device of the node to the containers: HOST[:CONTAINER[:rwm]], or a CDI device such as
    /// vendor.com/class=name
    #[arg(long, visible_alias = "device-add", value_name = "SPEC", value_parser = reason_only(DeviceOption::from_str))]
    device: Vec<DeviceOption>,
    /// Give each replica GPUs: a number reserves that many, while `all` or '"device=0,1"' uses
    /// GPUs without reserving them. Replaces the service's earlier GPU request; 0 removes it
    #[arg(long, value_name = "REQUEST", value_parser = reason_only(DeviceRequest::from_str))]
    gpus: Vec<DeviceRequest>,
    /// Add a rule to the cgroup's list of allowed devices: 'TYPE MAJOR:MINOR ACCESS'
    #[arg(long, visible_alias = "device-cgroup-rule-add", value_name = "RULE")]
    device_cgroup_rule: Vec<String>,
    /// Add a Linux capability
    #[arg(long, value_name = "CAPABILITY")]
    cap_add: Vec<String>,
    /// Drop a Linux capability
    #[arg(long, value_name = "CAPABILITY")]
    cap_drop: Vec<String>,
    /// Grant all capabilities and access to all devices, and disable seccomp
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    privileged: Option<bool>,
    /// Set a security option, such as no-new-privileges or seccomp=FILE
    #[arg(long, visible_alias = "security-opt-add", value_name = "OPTION")]
    security_opt: Vec<Setting<SecurityOption>>,
    /// PID namespace to use: private or host
    #[arg(long, value_name = "MODE")]
    pid: Option<NamespaceMode>,
    /// IPC namespace to use: private or host
    #[arg(long, value_name = "MODE")]
    ipc: Option<NamespaceMode>,
    /// UTS (host name) namespace to use: private or host
    #[arg(long, value_name = "MODE")]
    uts: Option<NamespaceMode>,
    /// Cgroup namespace to use: private or host
    #[arg(long, value_name = "MODE")]
    cgroupns: Option<NamespaceMode>,
    /// Adjust the OOM killer's preference for the containers, from -1000 to 1000
    #[arg(long, value_name = "N", allow_hyphen_values = true)]
    oom_score_adj: Option<i32>,
    /// Limit on memory plus swap per replica (-1 for unlimited swap)
    #[arg(long, value_name = "BYTES", allow_hyphen_values = true, value_parser = parse_limit)]
    memory_swap: Option<i64>,
    /// Soft memory limit per replica
    #[arg(long, value_name = "BYTES", value_parser = size)]
    memory_reservation: Option<i64>,
    /// Memory swappiness of the containers, from 0 to 100 (-1 for the node's value)
    #[arg(long, value_name = "N", allow_hyphen_values = true, value_parser = clap::value_parser!(i64).range(-1..=100))]
    memory_swappiness: Option<i64>,
    /// CPU shares (weight relative to other containers)
    #[arg(long, value_name = "N")]
    cpu_shares: Option<u64>,
    /// CPUs the containers may run on, such as 0-2,4
    #[arg(long, value_name = "LIST")]
    cpuset_cpus: Option<String>,
    /// Accepted with a warning; Linux has only one kind of isolation
    #[arg(long, hide = true, value_parser = ["default", "process"])]
    isolation: Option<String>,
    /// Accepted with a warning; services on a shared network reach each other on all ports
    #[arg(long, hide = true)]
    expose: Vec<String>,
    /// Accepted with a warning; services find each other by name
    #[arg(long, hide = true)]
    link: Vec<String>,
}

impl ContainerFlags {
    /// Applies the flags that were set to `spec`, and warns about those that have no effect.
    pub(crate) fn apply(&self, spec: &mut ServiceSpec) -> Result<(), Error> {
        self.warnings().for_each(|warning| eprintln!("WARNING: {warning}"));
        add(&mut spec.aliases, &self.network_alias);
        let config = &mut spec.template.container;
        add(&mut config.dns, &self.dns);
        add(&mut config.dns_search, &self.dns_search);
        add(&mut config.dns_options, &self.dns_option);
        add(&mut config.hosts, &self.host_add);
        add(&mut config.group_add, &self.group);
        self.tmpfs.iter().for_each(|mount| put(&mut config.mounts, mount.clone(), |mount| mount.target.clone()));
        set(&mut config.shm_size, self.shm_size);
        set(&mut config.oom_score_adj, self.oom_score_adj.map(|score| given(Some(score))));
        let limits = &mut config.resources.limits;
        set(&mut limits.memory_swap, self.memory_swap.map(|bytes| given(Some(bytes))));
        set(&mut limits.memory_reservation, self.memory_reservation.map(|bytes| given(Some(bytes))));
        set(&mut limits.memory_swappiness, self.memory_swappiness.map(|share| u64::try_from(share).ok()));
        set(&mut limits.cpu_shares, self.cpu_shares.map(|shares| given(Some(shares))));
        set(&mut limits.cpuset_cpus, self.cpuset_cpus.clone());
        self.apply_host_access(config)
    }

    fn apply_host_access(&self, config: &mut ContainerConfig) -> Result<(), Error> {
        if !self.gpus.is_empty() {
            let requested = self.gpus.iter().filter(|request| request.selection != DeviceSelection::Count(0));
            config.device_requests.retain(DeviceRequest::is_named);
            config.device_requests.splice(0..0, requested.cloned());
        }
        for device in self.device.iter().cloned() {
            match device {
                DeviceOption::Path(device) => put(&mut config.devices, device, |device| device.container.clone()),
                DeviceOption::Cdi(request) => put(&mut config.device_requests, request, Clone::clone),
            }
        }
        add(&mut config.device_cgroup_rules, &self.device_cgroup_rule);
        // As in docker, adding a capability cancels an earlier drop, and the other way round.
        config.cap_drop.retain(|name| !self.cap_add.contains(name));
        config.cap_add.retain(|name| !self.cap_drop.contains(name));
        add(&mut config.cap_add, &self.cap_add);
        add(&mut config.cap_drop, &self.cap_drop);
        set(&mut config.privileged, self.privileged);
        set(&mut config.pid, self.pid.clone());
        set(&mut config.ipc, self.ipc.clone());
        set(&mut config.uts, self.uts.clone());
        set(&mut config.cgroupns, self.cgroupns.clone());
        add(&mut config.security_opt, &self.security_opt);
        if let Some(file) = self.security_opt.iter().rev().find_map(Setting::seccomp_file) {
            config.seccomp_profile = Some(read(Path::new(file))?);
        }
        Ok(())
    }

    fn warnings(&self) -> impl Iterator<Item = &'static str> {
        let all = [
            (self.isolation.is_some(), "--isolation has no effect on Linux"),
            (!self.expose.is_empty(), "--expose has no effect: all ports are open to services on a shared network"),
            (!self.link.is_empty(), "--link has no effect: services find each other by name or --network-alias"),
        ];
        all.into_iter().filter_map(|(is_given, text)| is_given.then_some(text))
    }
}

/// Flags of `service update` that remove list entries.
#[derive(Debug, Default, Args)]
pub(crate) struct Removals {
    /// Remove an additional DNS name of the service
    #[arg(long, value_name = "NAME")]
    network_alias_rm: Vec<String>,
    /// Remove a DNS server
    #[arg(long, value_name = "IP")]
    dns_rm: Vec<String>,
    /// Remove a DNS search domain
    #[arg(long, value_name = "DOMAIN")]
    dns_search_rm: Vec<String>,
    /// Remove a resolver option
    #[arg(long, value_name = "OPTION")]
    dns_option_rm: Vec<String>,
    /// Remove entries from the containers' /etc/hosts
    #[arg(long, value_name = "NAME[:IP]")]
    host_rm: Vec<String>,
    /// Remove a supplementary group
    #[arg(long, value_name = "GROUP")]
    group_rm: Vec<String>,
    /// Remove a device by its path on the node or in the container, or by its CDI name
    #[arg(long, value_name = "PATH")]
    device_rm: Vec<String>,
    /// Remove a rule from the cgroup's list of allowed devices
    #[arg(long, value_name = "RULE")]
    device_cgroup_rule_rm: Vec<String>,
    /// Remove a security option
    #[arg(long, value_name = "NAME[=VALUE]")]
    security_opt_rm: Vec<String>,
    /// Remove a kernel parameter
    #[arg(long, value_name = "NAME")]
    sysctl_rm: Vec<String>,
    /// Remove a ulimit
    #[arg(long, value_name = "NAME")]
    ulimit_rm: Vec<String>,
}

impl Removals {
    /// Removes the named entries from `spec`.
    pub(crate) fn apply(&self, spec: &mut ServiceSpec) {
        let config = &mut spec.template.container;
        for (list, gone) in [
            (&mut spec.aliases, &self.network_alias_rm),
            (&mut config.dns, &self.dns_rm),
            (&mut config.dns_search, &self.dns_search_rm),
            (&mut config.dns_options, &self.dns_option_rm),
            (&mut config.group_add, &self.group_rm),
            (&mut config.device_cgroup_rules, &self.device_cgroup_rule_rm),
        ] {
            list.retain(|entry| !gone.contains(entry));
        }
        config.hosts.retain(|entry| !is_named(entry.as_str(), &self.host_rm));
        config.security_opt.retain(|entry| !is_named(entry.as_str(), &self.security_opt_rm));
        config.ulimits.retain(|entry| !is_named(entry.as_str(), &self.ulimit_rm));
        config
            .devices
            .retain(|device| !self.device_rm.iter().any(|path| [&device.host, &device.container].contains(&path)));
        config.device_requests.retain_mut(|request| match (request.is_named(), &mut request.selection) {
            (true, DeviceSelection::Ids(names)) => {
                names.retain(|name| !self.device_rm.contains(name));
                !names.is_empty()
            }
            _ => true,
        });
        config.sysctls.retain(|name, _| !self.sysctl_rm.iter().any(|text| text.split('=').next() == Some(name)));
        if config.seccomp_file().is_none() {
            config.seccomp_profile = None;
        }
    }
}

/// Returns true if `names` has the whole entry or its key.
fn is_named(entry: &str, names: &[String]) -> bool {
    names.iter().any(|name| entry == name || entry.split([':', '=']).next() == Some(name))
}

/// Appends the entries that `list` does not have yet.
pub(super) fn add<T: From<String> + Clone + PartialEq>(list: &mut Vec<T>, entries: &[impl ToString]) {
    entries.iter().for_each(|entry| put(list, entry.to_string().into(), Clone::clone));
}

/// Replaces the entry that has the same key, or appends `entry` if there is none. The order is
/// preserved, because a reordered list counts as a change to the service and would restart every
/// instance.
pub(super) fn put<T, K: PartialEq>(list: &mut Vec<T>, entry: T, key: impl Fn(&T) -> K) {
    match list.iter_mut().find(|old| key(old) == key(&entry)) {
        Some(old) => *old = entry,
        None => list.push(entry),
    }
}

/// Overwrites `field` if a flag gave a value.
pub(super) fn set<T>(field: &mut T, value: Option<T>) {
    if let Some(value) = value {
        *field = value;
    }
}
