//! Docker's document about the host and the engine.

use engine::container::record::Status;
use engine::host::{apparmor, cgroup, roots, selinux};
use engine::{Engine, EngineError};
use serde_json::{Map, Value, json};
use std::fs;
use std::path::Path;

/// The name under which the document lists shoal's OCI runtime.
const RUNTIME: &str = "shoal-runtime";

/// Returns the JSON of `docker info`, without the member `Swarm`.
pub fn info(engine: &Engine) -> Result<Value, EngineError> {
    let parts = [counts(engine)?, settings(engine), host(), cgroup_features(), registries()];
    let members = parts.into_iter().filter_map(|part| if let Value::Object(part) = part { Some(part) } else { None });
    Ok(members.flatten().collect::<Map<_, _>>().into())
}

fn counts(engine: &Engine) -> Result<Value, EngineError> {
    let (containers, _) = engine.all()?;
    let count =
        |wanted: &[Status]| containers.iter().filter(|container| wanted.contains(&container.state.status)).count();
    let images = engine.images()?.images();
    let images = images.map_err(|error| EngineError::Image { message: error.to_string(), missing: false })?;
    Ok(json!({
        "Containers": containers.len(),
        "ContainersRunning": count(&[Status::Running, Status::Restarting]),
        "ContainersPaused": count(&[Status::Paused]),
        "ContainersStopped": count(&[Status::Created, Status::Exited, Status::Dead]),
        "Images": images.iter().map(|image| image.id).collect::<std::collections::BTreeSet<_>>().len(),
    }))
}

fn settings(engine: &Engine) -> Value {
    let roots = engine.roots();
    let no_commit = json!({"ID": "", "Expected": ""});
    json!({
        "ID": engine_id(&roots.data),
        "ServerVersion": env!("CARGO_PKG_VERSION"),
        "DockerRootDir": roots.data,
        "RunRoot": roots.run,
        "Driver": "overlay2",
        "DriverStatus": [],
        "LoggingDriver": "json-file",
        "Plugins": {
            "Volume": ["local"],
            "Network": ["bridge", "host", "macvlan", "null"],
            "Authorization": null,
            "Log": ["journald", "json-file", "k8s-file", "local", "syslog"],
        },
        "Runtimes": {RUNTIME: {"path": engine.runtime().unwrap_or_else(|_| RUNTIME.into())}},
        "DefaultRuntime": RUNTIME,
        // Containers keep running while no API server does, which docker calls live restore.
        "LiveRestoreEnabled": true,
        "SecurityOptions": security_options(),
        "Warnings": warnings(),
        "Labels": [],
        "Debug": false,
        "ExperimentalBuild": false,
        "GenericResources": null,
        "Isolation": "",
        "InitBinary": "shoal-monitor",
        "CDISpecDirs": engine::host::cdi::folders().iter().map(|path| path.to_string_lossy()).collect::<Vec<_>>(),
        "FirewallBackend": {"Driver": "nftables"},
        "ContainerdCommit": no_commit,
        "RuncCommit": no_commit,
        "InitCommit": no_commit,
        "NFd": 0,
        "NGoroutines": 0,
        "NEventsListener": 0,
    })
}

/// Returns an id in the form of a UUID that stays the same for one data directory on one machine.
#[must_use]
pub fn engine_id(data: &Path) -> String {
    let machine = Some(read("/etc/machine-id")).filter(|id| !id.is_empty());
    let machine = machine.unwrap_or_else(|| read("/proc/sys/kernel/hostname"));
    let hex = oci::Digest::sha256(format!("shoal {machine} {}", data.display()).as_bytes()).hex();
    [0..8, 8..12, 12..16, 16..20, 20..32].map(|range| &hex[range]).join("-")
}

fn host() -> Value {
    let release = read("/etc/os-release");
    let field = |key: &str| release.lines().find_map(|line| line.strip_prefix(key)).map(|text| text.trim_matches('"'));
    json!({
        "Name": read("/proc/sys/kernel/hostname"),
        "KernelVersion": kernel_version(),
        "OperatingSystem": field("PRETTY_NAME=").unwrap_or("Linux"),
        "OSVersion": field("VERSION_ID=").unwrap_or_default(),
        "OSType": "linux",
        "Architecture": std::env::consts::ARCH,
        "NCPU": std::thread::available_parallelism().map_or(1, usize::from),
        "MemTotal": kernel::machine::memory_bytes(),
        "SystemTime": text::time::rfc3339(kernel::time::now()),
        "IPv4Forwarding": read("/proc/sys/net/ipv4/ip_forward") == "1",
        "BridgeNfIptables": read("/proc/sys/net/bridge/bridge-nf-call-iptables") == "1",
        "BridgeNfIp6tables": read("/proc/sys/net/bridge/bridge-nf-call-ip6tables") == "1",
    })
}

/// Reports the resource limits that the kernel's cgroup controllers can enforce.
fn cgroup_features() -> Value {
    let unified = fs::read_to_string("/sys/fs/cgroup/cgroup.controllers").ok();
    // With cgroup v1, the given file of the controller proves the feature. The root of cgroup v2
    // has no such files, so there the list of controllers decides.
    let has = |controller: &str, file: &str| match &unified {
        Some(controllers) => controllers.split_whitespace().any(|known| known == controller),
        None => cgroup::hierarchy(controller).is_some_and(|mount| mount.join(file).exists()),
    };
    json!({
        "CgroupDriver": "cgroupfs",
        "CgroupVersion": if unified.is_some() { "2" } else { "1" },
        "MemoryLimit": has("memory", "memory.limit_in_bytes"),
        "SwapLimit": has("memory", "memory.memsw.limit_in_bytes"),
        "OomKillDisable": unified.is_none() && has("memory", "memory.oom_control"),
        "KernelMemory": false,
        "KernelMemoryTCP": false,
        "CpuCfsPeriod": has("cpu", "cpu.cfs_period_us"),
        "CpuCfsQuota": has("cpu", "cpu.cfs_quota_us"),
        "CPUShares": has("cpu", "cpu.shares"),
        "CPUSet": has("cpuset", "cpuset.cpus"),
        "PidsLimit": has("pids", "cgroup.procs"),
    })
}

fn registries() -> Value {
    let variable = |name: &str| {
        let value = image::remote::environment(name).or_else(|| image::remote::environment(&name.to_lowercase()));
        hide_password(&value.unwrap_or_default())
    };
    json!({
        "IndexServerAddress": "https://index.docker.io/v1/",
        "RegistryConfig": {
            "InsecureRegistryCIDRs": ["127.0.0.0/8", "::1/128"],
            "IndexConfigs": {"docker.io": {"Name": "docker.io", "Mirrors": [], "Secure": true, "Official": true}},
            "Mirrors": [],
        },
        "HttpProxy": variable("HTTP_PROXY"),
        "HttpsProxy": variable("HTTPS_PROXY"),
        "NoProxy": variable("NO_PROXY"),
    })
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
    options.extend(roots::rootless().map(|_| "name=rootless".to_owned()));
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
