//! Builds an OCI runtime [`Spec`] from a container's configuration and the values resolved on the
//! host, using docker's rules and defaults.

pub mod capability;
pub mod seccomp;

use crate::{ContainerConfig, Limits, ParseError, Ulimit};
use oci::spec::{
    Linux, LinuxCapabilities, LinuxCpu, LinuxDevice, LinuxDeviceCgroup, LinuxIdMapping, LinuxNamespace, LinuxResources,
    LinuxSeccomp, Mount, PosixRlimit, Process, Root, Spec, Sysctls, User,
};
use std::collections::BTreeMap;

/// The `PATH` used when neither the image nor the user sets one. Matches docker.
pub const DEFAULT_PATH: &str = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Default size of `/dev/shm` in bytes. Matches docker.
pub const DEFAULT_SHM_BYTES: u64 = 64 << 20;

/// Paths that are masked in a container. Matches docker.
pub const MASKED_PATHS: [&str; 12] = [
    "/proc/asound",
    "/proc/acpi",
    "/proc/interrupts",
    "/proc/kcore",
    "/proc/keys",
    "/proc/latency_stats",
    "/proc/timer_list",
    "/proc/timer_stats",
    "/proc/sched_debug",
    "/proc/scsi",
    "/sys/firmware",
    "/sys/devices/virtual/powercap",
];

/// Paths that are read-only in a container. Matches docker.
pub const READONLY_PATHS: [&str; 5] = ["/proc/bus", "/proc/fs", "/proc/irq", "/proc/sys", "/proc/sysrq-trigger"];

/// The choice between a new namespace and an existing one.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum Namespace {
    /// Create a new namespace.
    #[default]
    Private,
    /// Share the host's namespace.
    Host,
    /// Join the namespace at this path.
    Path(String),
}

/// The seccomp filter to apply.
#[derive(Debug, Clone, PartialEq, Default)]
pub enum Seccomp {
    /// Use [`seccomp::default_profile`].
    #[default]
    Default,
    /// No filter.
    Unconfined,
    /// A profile supplied by the user.
    Profile(LinuxSeccomp),
}

/// Container settings that the engine has resolved on the host, such as numeric ids for user names
/// and paths for networks and volumes.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Resolved {
    /// Path of the root file system.
    pub rootfs: String,
    /// The program and its arguments, as computed by [`argv`].
    pub args: Vec<String>,
    /// Environment variables as `NAME=VALUE`, as computed by [`environment`].
    pub env: Vec<String>,
    /// Working directory; empty for `/`.
    pub cwd: String,
    /// Numeric user and group ids.
    pub user: User,
    /// Host name, either configured or generated.
    pub hostname: String,
    /// System call filter.
    pub seccomp: Seccomp,
    /// Prevents setuid programs from gaining privileges.
    pub no_new_privileges: bool,
    /// AppArmor profile, where the host has AppArmor.
    pub apparmor: Option<String>,
    /// SELinux label of the process, where the host has SELinux.
    pub selinux_label: Option<String>,
    /// SELinux label of the container's mounts.
    pub mount_label: Option<String>,
    /// Default masked and read-only paths (see [`MASKED_PATHS`] and [`READONLY_PATHS`]) that this
    /// container may access normally. `ALL` stands for all of them.
    pub unmask: Vec<String>,
    /// Paths to mask in addition to [`MASKED_PATHS`].
    pub mask: Vec<String>,
    /// Network namespace.
    pub network: Namespace,
    pub pid: Namespace,
    /// Namespace of System V IPC and POSIX message queues.
    pub ipc: Namespace,
    pub uts: Namespace,
    /// Cgroup namespace.
    pub cgroup: Namespace,
    /// User id mappings; empty to use the host's user namespace.
    pub uid_mappings: Vec<LinuxIdMapping>,
    /// Group id mappings; empty to use the host's user namespace.
    pub gid_mappings: Vec<LinuxIdMapping>,
    /// Additional mounts. Each replaces a default mount with the same destination.
    pub mounts: Vec<Mount>,
    /// Devices besides those that every container has.
    pub devices: Vec<LinuxDevice>,
    /// Device cgroup rules for `devices`.
    pub device_rules: Vec<LinuxDeviceCgroup>,
    /// Cgroup limits, with block devices resolved to device numbers. See also [`cpu`].
    pub resources: LinuxResources,
    pub oom_score_adj: Option<i32>,
    /// Path of the cgroup; empty if the runtime chooses.
    pub cgroups_path: String,
    /// Host kernel version, for seccomp rules that require a minimum version.
    pub kernel: (u32, u32),
}

/// An error converting a container configuration to a runtime spec.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ConversionError {
    /// Neither the image nor the user names a program.
    #[error("no command specified: the image has no default command; add one after the image name")]
    NoCommand,
    /// `--cap-add` or `--cap-drop` names a capability that Linux does not have.
    #[error("unknown capability {name:?}")]
    Capability { name: String },
    /// Two options contradict each other. The string is the error message.
    #[error("{0}")]
    Conflict(String),
    /// A value could not be parsed.
    #[error(transparent)]
    Value(#[from] ParseError),
}

/// Returns the program and arguments to run.
///
/// If the user sets an entrypoint, both the image's `ENTRYPOINT` and its `CMD` are ignored. If the
/// user sets only a command, it replaces the image's `CMD`.
pub fn argv(
    image_entrypoint: &[String],
    image_cmd: &[String],
    entrypoint: Option<&[String]>,
    command: &[String],
) -> Result<Vec<String>, ConversionError> {
    let (head, tail) = match entrypoint {
        Some(own) => (own, command),
        None if command.is_empty() => (image_entrypoint, image_cmd),
        None => (image_entrypoint, command),
    };
    let argv: Vec<String> = head.iter().chain(tail).cloned().collect();
    if argv.is_empty() { Err(ConversionError::NoCommand) } else { Ok(argv) }
}

/// Builds the environment from `PATH`, `HOSTNAME`, `TERM`, the image's variables and the user's
/// variables, in that order.
///
/// Later entries override earlier ones. A user entry without `=` unsets the variable.
pub fn environment(image: &[String], user: &[String], hostname: &str, tty: bool) -> Vec<String> {
    let mut env: Vec<String> = vec![DEFAULT_PATH.to_owned(), format!("HOSTNAME={hostname}")];
    if tty {
        env.push("TERM=xterm".to_owned());
    }
    for (at, entry) in image.iter().chain(user).enumerate() {
        let name = entry.split('=').next().unwrap_or_default();
        if at >= image.len() && !entry.contains('=') {
            env.retain(|known| known.split('=').next() != Some(name));
            continue;
        }
        let same = |known: &&mut String| known.split('=').next() == Some(name);
        match env.iter_mut().find(same) {
            Some(known) => known.clone_from(entry),
            None => env.push(entry.clone()),
        }
    }
    env
}

/// Builds the OCI runtime spec.
///
/// The configuration is destructured in full, so that an unhandled new field fails to compile.
///
/// # Errors
/// If there is no program to run, if a capability, a limit or a kernel parameter is unknown, or if
/// two options contradict each other.
pub fn spec(config: &ContainerConfig, resolved: &Resolved) -> Result<Spec, ConversionError> {
    let ContainerConfig {
        tty,
        domainname,
        read_only,
        shm_size,
        privileged,
        cap_add,
        cap_drop,
        ulimits,
        sysctls,
        annotations,
        umask,
        // The following fields are ignored here, because the engine has already translated them
        // into the values in `resolved`.
        image: _,
        rootfs: _,
        args: _,
        entrypoint: _,
        env: _,
        workdir: _,
        user: _,
        group_add: _,
        init: _,
        networks: _,
        endpoints: _,
        hostname: _,
        hosts: _,
        dns: _,
        dns_search: _,
        dns_options: _,
        links: _,
        mounts: _,
        volumes_from: _,
        secrets: _,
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
        resources: _,
        oom_score_adj: _,
        // The following fields are not part of the OCI spec. The engine and the container's monitor
        // process implement them.
        name: _,
        labels: _,
        interactive: _,
        detach: _,
        remove: _,
        restart_policy: _,
        healthcheck: _,
        logging: _,
        stop_signal: _,
        stop_grace_ms: _,
        timeout: _,
        network_aliases: _,
        publish: _,
        publish_all: _,
        expose: _,
        ip: _,
        ip6: _,
        mac: _,
        platform: _,
    } = config;
    let capabilities = capability::effective(*privileged, cap_add, cap_drop)?;
    let root_like = resolved.user.uid == 0;
    let empty_unless_root = if root_like { capabilities.clone() } else { Vec::new() };
    let process = Process {
        terminal: *tty,
        user: User { umask: *umask, ..resolved.user.clone() },
        args: resolved.args.clone(),
        env: resolved.env.clone(),
        cwd: if resolved.cwd.is_empty() { "/".to_owned() } else { resolved.cwd.clone() },
        capabilities: Some(LinuxCapabilities {
            bounding: capabilities.clone(),
            effective: empty_unless_root.clone(),
            permitted: empty_unless_root,
            inheritable: Vec::new(),
            ambient: Vec::new(),
        }),
        rlimits: ulimits.iter().map(|limit| limit.checked().map(rlimit)).collect::<Result<_, _>>()?,
        no_new_privileges: resolved.no_new_privileges,
        apparmor_profile: resolved.apparmor.clone(),
        selinux_label: resolved.selinux_label.clone(),
        oom_score_adj: resolved.oom_score_adj,
        ..Process::default()
    };
    if process.args.is_empty() {
        return Err(ConversionError::NoCommand);
    }
    let own_uts = |name: &String| (resolved.uts == Namespace::Private && !name.is_empty()).then(|| name.clone());
    let unmask_all = *privileged || resolved.unmask.iter().any(|path| path.eq_ignore_ascii_case("all"));
    let unless_unmasked = |paths: &[&str]| -> Vec<String> {
        let closed = |path: &&&str| !unmask_all && !resolved.unmask.iter().any(|open| open == **path);
        paths.iter().filter(closed).map(|path| (*path).to_owned()).collect()
    };
    let mut masked_paths = unless_unmasked(&MASKED_PATHS);
    masked_paths.extend(resolved.mask.iter().cloned());
    let linux = Linux {
        uid_mappings: resolved.uid_mappings.clone(),
        gid_mappings: resolved.gid_mappings.clone(),
        sysctl: sysctl(sysctls, *privileged, resolved)?,
        resources: Some(LinuxResources {
            devices: device_rules(*privileged, &resolved.device_rules),
            ..resolved.resources.clone()
        }),
        cgroups_path: (!resolved.cgroups_path.is_empty()).then(|| resolved.cgroups_path.clone()),
        namespaces: namespaces(resolved),
        devices: resolved.devices.clone(),
        seccomp: match &resolved.seccomp {
            _ if *privileged => None,
            Seccomp::Unconfined => None,
            Seccomp::Profile(profile) => Some(profile.clone()),
            Seccomp::Default => Some(seccomp::default_profile(&capabilities, resolved.kernel)),
        },
        masked_paths,
        readonly_paths: unless_unmasked(&READONLY_PATHS),
        mount_label: resolved.mount_label.clone(),
        ..Linux::default()
    };
    let mut spec = Spec {
        process: Some(process),
        root: Some(Root { path: resolved.rootfs.clone(), readonly: *read_only }),
        hostname: own_uts(&resolved.hostname),
        domainname: own_uts(domainname),
        mounts: mounts(*privileged, *shm_size, resolved),
        annotations: annotations.clone(),
        linux: Some(linux),
        ..Spec::default()
    };
    declare_version(&mut spec);
    Ok(spec)
}

/// Sets the oldest version of the specification that covers a result of [`spec`], because a runtime
/// may refuse versions that are newer than itself. Call it again after adding mounts or hooks.
pub fn declare_version(spec: &mut Spec) {
    let mut options = spec.mounts.iter().flat_map(|mount| &mount.options);
    let version = if spec.hooks.as_ref().is_some_and(|hooks| !hooks.poststart.is_empty()) {
        // Older versions only log the failure of such a hook.
        "1.3.0"
    } else if options.any(|option| matches!(option.split('=').next(), Some("idmap" | "ridmap"))) {
        "1.2.0"
    } else {
        // It has seccomp's error numbers, `domainname`, `rro` and the id mappings of mounts.
        "1.1.0"
    };
    spec.oci_version = version.to_owned();
}

fn rlimit(limit: Ulimit) -> PosixRlimit {
    PosixRlimit {
        kind: format!("RLIMIT_{}", limit.name.to_ascii_uppercase()),
        soft: u64::try_from(limit.soft).unwrap_or(u64::MAX),
        hard: u64::try_from(limit.hard).unwrap_or(u64::MAX),
    }
}

fn namespaces(resolved: &Resolved) -> Vec<LinuxNamespace> {
    let mut namespaces = vec![LinuxNamespace { kind: "mount".to_owned(), path: None }];
    for (kind, choice) in [
        ("network", &resolved.network),
        ("pid", &resolved.pid),
        ("ipc", &resolved.ipc),
        ("uts", &resolved.uts),
        ("cgroup", &resolved.cgroup),
    ] {
        match choice {
            Namespace::Private => namespaces.push(LinuxNamespace { kind: kind.to_owned(), path: None }),
            Namespace::Path(path) => {
                namespaces.push(LinuxNamespace { kind: kind.to_owned(), path: Some(path.clone()) })
            }
            Namespace::Host => {}
        }
    }
    if !resolved.uid_mappings.is_empty() {
        namespaces.push(LinuxNamespace { kind: "user".to_owned(), path: None });
    }
    namespaces
}

/// Returns the sysctls to set. Rejects those that would affect the host.
fn sysctl(
    requested: &BTreeMap<String, String>,
    privileged: bool,
    resolved: &Resolved,
) -> Result<Sysctls, ConversionError> {
    let mut all = BTreeMap::new();
    if !privileged && resolved.network == Namespace::Private || matches!(resolved.network, Namespace::Path(_)) {
        // Like docker, allow binding low ports and pinging without a capability.
        all.insert("net.ipv4.ip_unprivileged_port_start".to_owned(), "0".to_owned());
        if resolved.uid_mappings.is_empty() {
            all.insert("net.ipv4.ping_group_range".to_owned(), "0 2147483647".to_owned());
        }
    }
    for (name, value) in requested {
        let refuse = |why: &str| ConversionError::Conflict(format!("sysctl {name}: {why}"));
        let ipc = ["kernel.msgmax", "kernel.msgmnb", "kernel.msgmni", "kernel.sem", "kernel.shmall", "kernel.shmmax"];
        let is_ipc = ipc.contains(&name.as_str())
            || matches!(name.as_str(), "kernel.shmmni" | "kernel.shm_rmid_forced")
            || name.starts_with("fs.mqueue.");
        match () {
            () if is_ipc && resolved.ipc == Namespace::Host => return Err(refuse("not allowed with --ipc host")),
            () if name.starts_with("net.") && resolved.network == Namespace::Host => {
                return Err(refuse("not allowed with --network host"));
            }
            () if is_ipc || name.starts_with("net.") => {}
            () => return Err(refuse("this kernel parameter is not namespaced")),
        }
        all.insert(name.clone(), value.clone());
    }
    let mut all = Vec::from_iter(all);
    all.sort_by_key(|(name, value)| sysctl_rank(name, value));
    Ok(Sysctls(all))
}

/// Orders sysctls so that each takes effect. Docker's API and compose files give them no order.
fn sysctl_rank(name: &str, value: &str) -> u8 {
    match name {
        // This port, at first 1024, must never lie above the start of `ip_local_port_range`.
        "net.ipv4.ip_unprivileged_port_start" if value.trim().parse::<u16>().is_ok_and(|port| port > 1024) => 4,
        "net.ipv4.ip_unprivileged_port_start" => 0,
        // A general setting overwrites the more specific ones.
        "net.ipv4.ip_forward" | "net.ipv4.conf.all.forwarding" => 0,
        _ if name.contains(".conf.all.") => 1,
        _ if name.contains(".default.") => 2,
        _ => 3,
    }
}

/// Returns the cgroup's CPU settings. `--cpus` is converted to a quota per 100 ms period.
///
/// # Errors
/// Fails if `--cpus` is combined with `--cpu-period` or `--cpu-quota`.
pub fn cpu(limits: &Limits) -> Result<LinuxCpu, ConversionError> {
    const PERIOD_US: i64 = 100_000;
    let text = |text: &String| (!text.is_empty()).then(|| text.clone());
    let mut cpu = LinuxCpu {
        shares: limits.cpu_shares,
        quota: limits.cpu_quota,
        period: limits.cpu_period,
        cpus: text(&limits.cpuset_cpus),
        mems: text(&limits.cpuset_mems),
        ..LinuxCpu::default()
    };
    if limits.cpu_nanos > 0 {
        if cpu.quota.is_some() || cpu.period.is_some() {
            return Err(ConversionError::Conflict(
                "--cpus and --cpu-period/--cpu-quota cannot be used together".to_owned(),
            ));
        }
        let nanos = i64::try_from(limits.cpu_nanos).unwrap_or(i64::MAX);
        cpu.period = Some(PERIOD_US.unsigned_abs());
        cpu.quota = Some((nanos / (1_000_000_000 / PERIOD_US)).max(1000));
    }
    Ok(cpu)
}

/// Returns docker's default device cgroup rules, followed by the container's additional rules
/// (`own`). A privileged container gets a single rule that allows all devices.
fn device_rules(privileged: bool, own: &[LinuxDeviceCgroup]) -> Vec<LinuxDeviceCgroup> {
    let access = Some("rwm".to_owned());
    if privileged {
        return vec![LinuxDeviceCgroup { allow: true, access, ..LinuxDeviceCgroup::default() }];
    }
    let allow = |kind: &str, major: Option<i64>, minor: Option<i64>, access: &str| LinuxDeviceCgroup {
        allow: true,
        kind: Some(kind.to_owned()),
        major,
        minor,
        access: Some(access.to_owned()),
    };
    let mut rules = vec![
        LinuxDeviceCgroup { allow: false, access, ..LinuxDeviceCgroup::default() },
        // Allow `mknod` for any device, but reads and writes only for the devices listed below.
        allow("c", None, None, "m"),
        allow("b", None, None, "m"),
    ];
    for (major, minor) in [(1, 3), (1, 5), (1, 7), (1, 8), (1, 9), (5, 0), (5, 1), (5, 2)] {
        rules.push(allow("c", Some(major), Some(minor), "rwm"));
    }
    rules.push(allow("c", Some(136), None, "rwm"));
    rules.extend(own.iter().cloned());
    rules
}

/// Returns docker's default mounts followed by the user's mounts. The user's mounts are sorted by
/// path depth, so that a mount on `/a` does not hide a mount on `/a/b`.
fn mounts(privileged: bool, shm_size: u64, resolved: &Resolved) -> Vec<Mount> {
    let mount = |destination: &str, kind: &str, source: &str, options: &[&str]| Mount {
        destination: destination.to_owned(),
        kind: Some(kind.to_owned()),
        source: Some(source.to_owned()),
        options: options.iter().map(|option| (*option).to_owned()).collect(),
        ..Mount::default()
    };
    let sys = if privileged { "rw" } else { "ro" };
    let shm = if shm_size == 0 { DEFAULT_SHM_BYTES } else { shm_size };
    let mut all = vec![
        mount("/proc", "proc", "proc", &["nosuid", "noexec", "nodev"]),
        mount("/dev", "tmpfs", "tmpfs", &["nosuid", "strictatime", "mode=755", "size=65536k"]),
        mount(
            "/dev/pts",
            "devpts",
            "devpts",
            &["nosuid", "noexec", "newinstance", "ptmxmode=0666", "mode=0620", "gid=5"],
        ),
        mount("/sys", "sysfs", "sysfs", &["nosuid", "noexec", "nodev", sys]),
        mount("/sys/fs/cgroup", "cgroup", "cgroup", &[sys, "nosuid", "noexec", "nodev"]),
        mount("/dev/mqueue", "mqueue", "mqueue", &["nosuid", "noexec", "nodev"]),
    ];
    match &resolved.ipc {
        Namespace::Host => all.push(mount("/dev/shm", "bind", "/dev/shm", &["rbind"])),
        _ => all.push(mount(
            "/dev/shm",
            "tmpfs",
            "shm",
            &["nosuid", "noexec", "nodev", "mode=1777", &format!("size={shm}")],
        )),
    }
    if resolved.network == Namespace::Host && !resolved.uid_mappings.is_empty() {
        // Bind-mount the host's `/sys`, because the kernel does not let a user namespace mount a
        // new sysfs while it shares the host's network namespace.
        all.retain(|mount| mount.destination != "/sys");
        all.insert(1, mount("/sys", "bind", "/sys", &["rbind", "nosuid", "noexec", "nodev", "ro"]));
    }
    if resolved.pid == Namespace::Host && !resolved.uid_mappings.is_empty() {
        all.retain(|mount| mount.destination != "/proc");
        all.insert(0, mount("/proc", "bind", "/proc", &["rbind", "nosuid", "noexec", "nodev"]));
    }
    let same = |one: &str, other: &str| one.trim_end_matches('/') == other.trim_end_matches('/');
    all.retain(|default| !resolved.mounts.iter().any(|own| same(&own.destination, &default.destination)));
    let mut own = resolved.mounts.clone();
    own.sort_by_key(|mount| mount.destination.trim_end_matches('/').matches('/').count());
    all.extend(own);
    all
}

#[cfg(test)]
mod tests;
