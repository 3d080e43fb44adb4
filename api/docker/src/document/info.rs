//! Docker's document about the host and the engine.

use super::container::settings::RUNTIME;
use super::model::{empty, extended, strings};
use bollard_stubs::models::{
    FirewallInfo, IndexInfo, PluginsInfo, RegistryServiceConfig, Runtime, SystemInfo,
    SystemInfoCgroupDriverEnum as CgroupDriver, SystemInfoCgroupVersionEnum as CgroupVersion,
    SystemInfoIsolationEnum as Isolation,
};
use engine::container::record::Status;
use engine::host::{apparmor, cgroup, selinux};
use engine::{Engine, EngineError};
use serde_json::{Value, json};
use std::fs;
use std::path::Path;

/// Returns the JSON of `docker info`, without the member `Swarm`.
pub fn info(engine: &Engine) -> Result<Value, EngineError> {
    let parts = [counts(engine)?, settings(engine), host(), cgroup_features(), registries()];
    let no_commit = json!({"ID": "", "Expected": ""});
    // shoal's own field, the null fields, and those of older API versions.
    let extra = json!({
        "RunRoot": engine.roots().run,
        "Plugins": {"Authorization": null},
        "GenericResources": null,
        "ContainerdCommit": no_commit,
        "RuncCommit": no_commit,
        "InitCommit": no_commit,
        "KernelMemory": false,
        "KernelMemoryTCP": false,
        "BridgeNfIptables": read("/proc/sys/net/bridge/bridge-nf-call-iptables") == "1",
        "BridgeNfIp6tables": read("/proc/sys/net/bridge/bridge-nf-call-ip6tables") == "1",
    });
    Ok(parts.iter().map(|part| json!(part)).fold(extra, extended))
}

fn counts(engine: &Engine) -> Result<SystemInfo, EngineError> {
    let (containers, _) = engine.all()?;
    let count =
        |wanted: &[Status]| containers.iter().filter(|container| wanted.contains(&container.state.status)).count();
    let images = engine.images()?.images();
    let images = images.map_err(|error| EngineError::Image { message: error.to_string(), missing: false })?;
    Ok(SystemInfo {
        containers: containers.len().try_into().ok(),
        containers_running: count(&[Status::Running, Status::Restarting]).try_into().ok(),
        containers_paused: count(&[Status::Paused]).try_into().ok(),
        containers_stopped: count(&[Status::Created, Status::Exited, Status::Dead]).try_into().ok(),
        images: images.iter().map(|image| image.id).collect::<std::collections::BTreeSet<_>>().len().try_into().ok(),
        ..SystemInfo::default()
    })
}

fn settings(engine: &Engine) -> SystemInfo {
    let data = &engine.roots().data;
    let path = engine.runtime().map_or_else(|_| RUNTIME.into(), |path| path.display().to_string());
    SystemInfo {
        id: Some(engine_id(data)),
        server_version: Some(env!("CARGO_PKG_VERSION").into()),
        docker_root_dir: Some(data.display().to_string()),
        driver: Some("overlay2".into()),
        driver_status: empty(),
        logging_driver: Some("json-file".into()),
        plugins: Some(PluginsInfo {
            volume: strings(&["local"]),
            network: strings(&["bridge", "host", "macvlan", "null", "overlay"]),
            authorization: None,
            log: strings(&["gelf", "journald", "json-file", "k8s-file", "local", "syslog"]),
        }),
        runtimes: Some([(RUNTIME.into(), Runtime { path: Some(path), ..Runtime::default() })].into()),
        default_runtime: Some(RUNTIME.into()),
        // Containers keep running while no API server does, which docker calls live restore.
        live_restore_enabled: Some(true),
        security_options: Some(security_options()),
        warnings: strings(&warnings()),
        labels: empty(),
        debug: Some(false),
        experimental_build: Some(false),
        isolation: Some(Isolation::EMPTY),
        init_binary: Some("shoal-monitor".into()),
        cdi_spec_dirs: Some(engine::host::cdi::folders().iter().map(|path| path.display().to_string()).collect()),
        firewall_backend: Some(FirewallInfo { driver: Some("nftables".into()), info: None }),
        nfd: Some(0),
        n_goroutines: Some(0),
        n_events_listener: Some(0),
        ..SystemInfo::default()
    }
}

/// Returns an id in the form of a UUID that stays the same for one data directory on one machine.
#[must_use]
pub fn engine_id(data: &Path) -> String {
    let machine = Some(read("/etc/machine-id")).filter(|id| !id.is_empty());
    let machine = machine.unwrap_or_else(|| read("/proc/sys/kernel/hostname"));
    let hex = oci::Digest::sha256(format!("shoal {machine} {}", data.display()).as_bytes()).hex();
    [0..8, 8..12, 12..16, 16..20, 20..32].map(|range| &hex[range]).join("-")
}

fn host() -> SystemInfo {
    let release = read("/etc/os-release");
    let field = |key: &str| release.lines().find_map(|line| line.strip_prefix(key)).map(|text| text.trim_matches('"'));
    SystemInfo {
        name: Some(read("/proc/sys/kernel/hostname")),
        kernel_version: Some(kernel_version()),
        operating_system: Some(field("PRETTY_NAME=").unwrap_or("Linux").into()),
        os_version: Some(field("VERSION_ID=").unwrap_or_default().into()),
        os_type: Some("linux".into()),
        architecture: Some(std::env::consts::ARCH.into()),
        ncpu: std::thread::available_parallelism().map_or(1, usize::from).try_into().ok(),
        mem_total: kernel::machine::memory_bytes().try_into().ok(),
        system_time: Some(text::time::rfc3339(kernel::time::now())),
        ipv4_forwarding: Some(read("/proc/sys/net/ipv4/ip_forward") == "1"),
        ..SystemInfo::default()
    }
}

/// Reports the resource limits that the kernel's cgroup controllers can enforce.
fn cgroup_features() -> SystemInfo {
    let unified = fs::read_to_string("/sys/fs/cgroup/cgroup.controllers").ok();
    // With cgroup v1, the given file of the controller proves the feature. The root of cgroup v2
    // has no such files, so there the list of controllers decides.
    let has = |controller: &str, file: &str| match &unified {
        Some(controllers) => controllers.split_whitespace().any(|known| known == controller),
        None => cgroup::hierarchy(controller).is_some_and(|mount| mount.join(file).exists()),
    };
    SystemInfo {
        cgroup_driver: Some(CgroupDriver::CGROUPFS),
        cgroup_version: Some(if unified.is_some() { CgroupVersion::_2 } else { CgroupVersion::_1 }),
        memory_limit: Some(has("memory", "memory.limit_in_bytes")),
        swap_limit: Some(has("memory", "memory.memsw.limit_in_bytes")),
        oom_kill_disable: Some(unified.is_none() && has("memory", "memory.oom_control")),
        cpu_cfs_period: Some(has("cpu", "cpu.cfs_period_us")),
        cpu_cfs_quota: Some(has("cpu", "cpu.cfs_quota_us")),
        cpu_shares: Some(has("cpu", "cpu.shares")),
        cpu_set: Some(has("cpuset", "cpuset.cpus")),
        pids_limit: Some(has("pids", "cgroup.procs")),
        ..SystemInfo::default()
    }
}

fn registries() -> SystemInfo {
    let variable = |name: &str| {
        let value = image::remote::environment(name).or_else(|| image::remote::environment(&name.to_lowercase()));
        hide_password(&value.unwrap_or_default())
    };
    let hub = IndexInfo { name: Some("docker.io".into()), mirrors: empty(), secure: Some(true), official: Some(true) };
    SystemInfo {
        index_server_address: Some("https://index.docker.io/v1/".into()),
        registry_config: Some(RegistryServiceConfig {
            insecure_registry_cidrs: strings(&["127.0.0.0/8", "::1/128"]),
            index_configs: Some([("docker.io".into(), hub)].into()),
            mirrors: empty(),
        }),
        http_proxy: Some(variable("HTTP_PROXY")),
        https_proxy: Some(variable("HTTPS_PROXY")),
        no_proxy: Some(variable("NO_PROXY")),
        ..SystemInfo::default()
    }
}

/// Replaces the user and password in a proxy's address, as docker does.
fn hide_password(address: &str) -> String {
    let Some((before, host)) = address.rsplit_once('@') else { return address.to_owned() };
    let scheme = before.find("://").map_or("", |at| &before[..at + 3]);
    format!("{scheme}xxxxx:xxxxx@{host}")
}

/// Returns the security mechanisms that apply to containers by default.
fn security_options() -> Vec<String> {
    let mut options = vec!["name=seccomp,profile=builtin".to_owned()];
    if let engine::container::apparmor::Default::Loaded(profile) = apparmor::for_containers() {
        options.push(format!("name=apparmor,profile={profile}"));
    }
    options.extend(selinux::is_used().then(|| "name=selinux".to_owned()));
    options.extend(kernel::user::rootless().map(|_| "name=rootless".to_owned()));
    options
}

/// Returns warnings if AppArmor or SELinux is available on the host but not used for containers.
fn warnings() -> Vec<&'static str> {
    [apparmor::for_containers().hint(), selinux::hint()].into_iter().flatten().collect()
}

/// Returns the release of the running kernel, as `uname -r` prints it.
pub fn kernel_version() -> String {
    read("/proc/sys/kernel/osrelease")
}

fn read(path: &str) -> String {
    fs::read_to_string(path).unwrap_or_default().trim().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_password_of_a_proxy_is_hidden() {
        assert_eq!(hide_password("http://me:a@b@proxy:3128"), "http://xxxxx:xxxxx@proxy:3128");
        assert_eq!(hide_password("me:secret@proxy"), "xxxxx:xxxxx@proxy");
        assert_eq!(hide_password("http://proxy"), "http://proxy");
    }
}
