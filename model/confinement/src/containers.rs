//! The rules for the options of a container.

use crate::{Reference, Verdict, forbid, require, resolve};
use container::conversion::capability;
use container::{ContainerConfig, Limits, LogConfig, Mount, MountKind, NamespaceMode, Resources, SecurityOption};
use service::{Placeholder, ServiceSpec, walk_placeholders};
use std::net::IpAddr;

/// The beginnings of the sysctls that affect only the container's own namespaces.
const SYSCTLS: [&str; 8] = [
    "net.ipv4.",
    "net.ipv6.",
    "net.unix.",
    "net.core.somaxconn",
    "kernel.shm",
    "kernel.msg",
    "kernel.sem",
    "fs.mqueue.",
];
/// The limits that let a process take the CPU from other containers.
const SCHEDULING_ULIMITS: [&str; 2] = ["rtprio", "nice"];
/// The log drivers that write only into the container's own folder.
const LOG_DRIVERS: [&str; 3] = ["json-file", "local", "none"];
const MOUNT_FLAGS: [&str; 14] = [
    "ro", "rw", "rro", "exec", "noexec", "suid", "nosuid", "nodev", "noatime", "relatime", "private", "rprivate", "z",
    "Z",
];
const TMPFS_SETTINGS: [&str; 5] = ["size", "mode", "uid", "gid", "nr_inodes"];
/// The weight of a container that sets none.
const CPU_SHARES_MAX: u64 = 1024;

pub(crate) fn check(project: &str, spec: &ServiceSpec, container: &ContainerConfig) -> Verdict {
    let ContainerConfig {
        privileged,
        cap_add,
        security_opt,
        seccomp_profile,
        devices,
        device_cgroup_rules,
        device_requests,
        pid,
        ipc,
        uts,
        cgroupns,
        userns,
        oom_score_adj,
        ulimits,
        sysctls,
        dns,
        annotations,
        logging,
        mounts,
        resources,
        // The node checks the image, and `services` the other two.
        image: _,
        labels: _,
        networks: _,
        // `Allowance` bounds this, like every other number.
        stop_grace_ms: _,
        // These have an effect only inside the container, where health checks run too.
        args: _,
        entrypoint: _,
        env: _,
        workdir: _,
        user: _,
        umask: _,
        group_add: _,
        tty: _,
        interactive: _,
        init: _,
        healthcheck: _,
        stop_signal: _,
        hostname: _,
        hosts: _,
        dns_search: _,
        dns_options: _,
        read_only: _,
        shm_size: _,
        cap_drop: _,
        // These stay refused even if services come to support them.
        rootfs,
        name,
        endpoints,
        publish,
        publish_all,
        ip,
        ip6,
        mac,
        links,
        volumes_from,
        secrets,
        cgroup_parent,
        // Services do not support these, and they would be harmless.
        detach: _,
        remove: _,
        restart_policy: _,
        timeout: _,
        network_aliases: _,
        expose: _,
        domainname: _,
        platform: _,
    } = container;
    forbid(&[
        ("privileged", *privileged),
        ("security_opt", seccomp_profile.is_some() || !security_opt.iter().all(|own| restricts(own.value()))),
        ("devices", !devices.is_empty()),
        ("device_cgroup_rules", !device_cgroup_rules.is_empty()),
        ("device_requests", !device_requests.is_empty()),
        ("pid", is_shared(pid)),
        ("ipc", is_shared(ipc)),
        ("uts", is_shared(uts)),
        ("cgroupns", is_shared(cgroupns)),
        ("userns", !userns.is_empty()),
        ("oom_score_adj", oom_score_adj.is_some_and(|score| score < 0)),
        ("rootfs", *rootfs),
        ("container name", !name.is_empty()),
        ("endpoints", !endpoints.is_empty() || ip.is_some() || ip6.is_some() || mac.is_some()),
        ("publish", !publish.is_empty() || *publish_all),
        ("links", !links.is_empty()),
        ("volumes_from", !volumes_from.is_empty()),
        ("secrets", !secrets.is_empty()),
        ("cgroup_parent", !cgroup_parent.is_empty()),
    ])?;
    each("cap_add", cap_add.iter().map(String::as_str), is_default_capability)?;
    let is_harmless = |text: &str| !SCHEDULING_ULIMITS.iter().any(|name| text.starts_with(name));
    each("ulimits", ulimits.iter().map(|limit| limit.as_str()), is_harmless)?;
    each("sysctls", sysctls.keys().map(String::as_str), is_namespaced)?;
    each("dns", dns.iter().map(String::as_str), is_public_address)?;
    // The runtime turns other annotations into properties of systemd units, for example.
    each("annotations", annotations.keys().map(String::as_str), |key| key == container::consul::ANNOTATION)?;
    // The options of these drivers name no path and no address.
    let LogConfig { driver: _, options: _ } = logging;
    each("logging.driver", [logging.driver()], |driver| LOG_DRIVERS.contains(&driver))?;
    check_resources(resources)?;
    mounts.iter().try_for_each(|mount| check_mount(project, spec, mount))
}

/// Refuses the first of `values` that is not allowed.
fn each<'a>(field: &'static str, values: impl IntoIterator<Item = &'a str>, allows: impl Fn(&str) -> bool) -> Verdict {
    values.into_iter().try_for_each(|value| {
        let reason = format_args!("only an operator may use {value:?}; remove it, or ask an operator to deploy it");
        require(allows(value), field, reason)
    })
}

fn restricts(option: Option<&SecurityOption>) -> bool {
    match option {
        Some(SecurityOption::NoNewPrivileges(_) | SecurityOption::SeccompDefault) => true,
        None
        | Some(
            SecurityOption::SeccompUnconfined
            | SecurityOption::SeccompFile(_)
            | SecurityOption::AppArmorUnconfined
            | SecurityOption::AppArmor(_)
            | SecurityOption::Label(_)
            | SecurityOption::UnmaskAll
            | SecurityOption::Unmask(_)
            | SecurityOption::Mask(_),
        ) => false,
    }
}

fn is_shared(mode: &NamespaceMode) -> bool {
    match mode {
        NamespaceMode::Unset | NamespaceMode::Private | NamespaceMode::None | NamespaceMode::Shareable => false,
        NamespaceMode::Host | NamespaceMode::Container(_) | NamespaceMode::Unknown(_) => true,
    }
}

/// A file may drop all capabilities, and then add some of the default ones again.
fn is_default_capability(name: &str) -> bool {
    let name = name.to_ascii_uppercase();
    capability::DEFAULT.iter().any(|own| *own == name || own.strip_prefix("CAP_") == Some(&name))
}

fn is_namespaced(key: &str) -> bool {
    let is_word = |part: &str| !part.is_empty() && part.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_');
    // The name of an algorithm makes the kernel load a module.
    // The timers of neighbour entries decide how long they occupy the host's table.
    let affects_host = key.contains("congestion") || key.contains(".neigh.");
    SYSCTLS.iter().any(|start| key.starts_with(start)) && key.split('.').all(is_word) && !affects_host
}

/// The resolver asks a container's DNS servers from the host, which reaches all containers. So this
/// must refuse every block that the filter of a project's outgoing traffic drops.
pub fn is_public_address(text: &str) -> bool {
    text.parse::<IpAddr>().is_ok_and(|address| container::overlay::is_public(address.into()))
}

fn check_resources(Resources { reservations: _, limits }: &Resources) -> Verdict {
    let Limits {
        oom_kill_disable,
        cpu_shares,
        blkio_weight,
        weights,
        read_bps,
        write_bps,
        read_iops,
        write_iops,
        cpu_period,
        cpu_quota,
        // These only limit the container.
        cpu_nanos,
        memory_bytes: _,
        pids: _,
        memory_swap: _,
        memory_reservation: _,
        memory_swappiness: _,
        cpuset_cpus: _,
        cpuset_mems: _,
    } = limits;
    let names_device = [weights, read_bps, write_bps, read_iops, write_iops].iter().any(|list| !list.is_empty());
    forbid(&[
        ("oom_kill_disable", *oom_kill_disable),
        ("cpu_shares", cpu_shares.is_some_and(|shares| shares > CPU_SHARES_MAX)),
        ("cpu_quota", *cpu_nanos != 0 && (cpu_period.is_some() || cpu_quota.is_some())),
        ("blkio_config", blkio_weight.is_some() || names_device),
    ])
}

fn check_mount(project: &str, spec: &ServiceSpec, mount: &Mount) -> Verdict {
    let Mount {
        kind,
        source,
        target,
        options,
        driver,
        driver_options,
        // The engine resolves this path inside the volume.
        subpath: _,
        read_only: _,
        tmpfs_bytes: _,
        no_copy: _,
        create_source: _,
        anonymous: _,
    } = mount;
    match kind {
        MountKind::Bind => {
            let reason = format_args!("only an operator may mount {source:?} of a host; use a volume or a config");
            require(false, "mounts", reason)?;
        }
        MountKind::Tmpfs => require(source.is_empty(), "mounts", "a tmpfs cannot have a source")?,
        MountKind::Volume if source.is_empty() => {}
        MountKind::Volume => {
            let name = volume_name(spec, source).unwrap_or_default();
            require(!name.is_empty(), "mounts", format_args!("{source:?} is not the name of a volume"))?;
            resolve(project, Reference::Volume, &name)?;
        }
    }
    forbid(&[("mounts.driver", !["", "local"].contains(&driver.as_str()))])?;
    forbid(&[("mounts.driver_options", !driver_options.is_empty())])?;
    each("mounts.target", [target.as_str()], is_plain_target)?;
    each("mounts.options", options.iter().map(String::as_str), |option| match option.split_once('=') {
        None => MOUNT_FLAGS.contains(&option),
        Some((key, value)) => {
            TMPFS_SETTINGS.contains(&key) && value.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'%')
        }
    })
}

/// Returns a volume's name, with a letter for each variable that the node chooses.
fn volume_name(spec: &ServiceSpec, source: &str) -> Option<String> {
    let mut name = String::new();
    let walked = walk_placeholders(source, |literal, placeholder| {
        name.push_str(literal);
        match placeholder {
            None => {}
            Some(Placeholder::ServiceName) => name.push_str(&spec.name),
            Some(Placeholder::TaskName) => name.extend([&spec.name, ".x"]),
            Some(Placeholder::ServiceLabel(key)) => name.extend(spec.labels.get(key).map(String::as_str)),
            Some(
                Placeholder::ServiceId
                | Placeholder::NodeId
                | Placeholder::NodeHostname
                | Placeholder::NodeOs
                | Placeholder::NodeArchitecture
                | Placeholder::TaskId
                | Placeholder::TaskSlot,
            ) => name.push('X'),
        }
    });
    let is_name = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte));
    (walked.is_ok() && is_name).then_some(name)
}

/// Returns false for a path that could cover one of the kernel's file systems.
pub(crate) fn is_plain_target(path: &str) -> bool {
    let parts: Vec<&str> = path.split('/').filter(|part| !matches!(*part, "" | ".")).collect();
    let is_outside = matches!(parts[..], ["dev", "shm", ..]) || !matches!(parts[..], [] | ["proc" | "sys" | "dev", ..]);
    is_outside && !parts.contains(&"..") && !path.contains("{{")
}
