//! Plans the creation of a container without touching the host.
//!
//! A [`Plan`] holds the namespaces, the ordered setup [`Step`]s and the process settings. It
//! depends only on the container, the host facts and the options. `--plan` prints it.

pub mod capabilities;
pub mod device_rules;
pub mod devices;
pub mod exec;
pub mod landlock;
pub mod mount_options;
pub mod mounts;
pub mod process;
pub mod rlimits;
pub mod schedule;
pub mod seccomp;
pub mod sysctl;

use std::collections::BTreeSet;

use serde::Serialize;

use crate::container::Container;
use crate::error::{Error, Result};
use crate::facts::HostFacts;
use crate::namespaces::{self, linux_of};
use text::path::clean;

/// A setup step that the init process performs before executing the container's program.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Step {
    /// Sets the mount propagation between the host and the new mount namespace.
    HostPropagation(mount_options::Propagation),
    /// Bind-mounts the rootfs on itself, so that it is a mount point.
    Rootfs {
        /// The absolute path on the host.
        path: String,
    },
    /// Creates one mount.
    Mount(Box<mounts::Mount>),
    /// Waits until the parent process has set up the container's cgroup. On cgroup v1, init then
    /// adds itself to that cgroup if the parent has not done so.
    Cgroup {
        /// Create a cgroup namespace afterwards.
        namespace: bool,
    },
    /// Creates one device node.
    Device(devices::Node),
    /// Creates a symlink at `path` that points to `target`.
    Link {
        target: String,
        path: String,
        /// Replace an existing file instead of keeping it.
        replace: bool,
    },
    /// Creates the working directory if it is missing.
    WorkingDirectory(String),
    /// Sets the host name.
    Hostname(String),
    /// Sets the NIS domain name.
    Domainname(String),
    /// Writes one kernel parameter.
    Sysctl {
        /// The parameter name as configured, separated by dots or slashes.
        key: String,
        value: String,
    },
    /// Waits while the parent runs the prestart and createRuntime hooks, then runs the
    /// createContainer hooks in the container's namespaces.
    Hooks,
    /// Allocates the terminal and mounts it on `/dev/console`.
    Console,
    /// Makes the mount on a path read-only.
    ReadonlyMount(String),
    /// Makes one path read-only.
    ReadonlyPath(String),
    /// Masks a path, so that the container cannot see its contents.
    MaskedPath(String),
    /// Makes the mount of the root read-only.
    ReadonlyRoot,
    /// Makes the rootfs the process's root directory.
    Enter(Entry),
    /// Sets the propagation of the container's own root.
    RootPropagation(mount_options::Propagation),
}

impl Step {
    /// Returns a short description for `--debug` output.
    pub fn describe(&self) -> String {
        match self {
            Self::Mount(mount) => mount.describe(),
            Self::Cgroup { .. } => "wait until the process is in its cgroup".to_owned(),
            Self::Hooks => "run the prestart, createRuntime and createContainer hooks".to_owned(),
            Self::HostPropagation(_) => "set the mount propagation of /".to_owned(),
            Self::Rootfs { path } => format!("open the root file system {path}"),
            Self::Device(node) => format!("create the device {}", node.path),
            Self::Link { path, .. } => format!("create the link {path}"),
            Self::WorkingDirectory(path) => format!("create the working directory {path}"),
            Self::Hostname(name) | Self::Domainname(name) => format!("set the name {name}"),
            Self::Sysctl { key, .. } => format!("set the kernel parameter {key}"),
            Self::Console => "create the terminal".to_owned(),
            Self::ReadonlyMount(path) | Self::ReadonlyPath(path) => format!("make {path} read-only"),
            Self::MaskedPath(path) => format!("mask {path}"),
            Self::ReadonlyRoot => "make the root file system read-only".to_owned(),
            Self::Enter(_) => "enter the root file system".to_owned(),
            Self::RootPropagation(_) => "set the propagation of the container's root".to_owned(),
        }
    }
}

/// The method used to switch to the container's root.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Entry {
    /// Uses pivot_root(2) and then unmounts the host's root.
    Pivot,
    /// Moves the rootfs mount over `/` and calls chroot(2). Selected by `--no-pivot` for hosts that
    /// run from a ramdisk, where pivot_root(2) fails.
    Move,
    /// Uses only chroot(2), because the container has no mount namespace of its own.
    Chroot,
}

/// The complete plan for creating a container.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Plan {
    /// The namespaces to create and join.
    pub namespaces: namespaces::Namespaces,
    /// The setup steps, in order.
    pub steps: Vec<Step>,
    /// The settings of the container's process.
    pub process: process::Process,
    /// Non-fatal problems found in the configuration.
    pub warnings: Vec<String>,
}

/// The directory inside the container that holds its sd_notify socket.
pub const NOTIFY_FOLDER: &str = "/run/notify";

const NOTIFY_ATTR: u64 = libc::MOUNT_ATTR_NOSUID | libc::MOUNT_ATTR_NODEV | libc::MOUNT_ATTR_NOEXEC;

/// Command-line options that affect a container's setup steps.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Options {
    /// Set by `--no-pivot`: switch to the rootfs without pivot_root(2). See [`Entry::Move`].
    pub no_pivot: bool,
    /// Set by `--no-new-keyring`: the container inherits the caller's session keyring.
    pub no_new_keyring: bool,
}

/// Builds the plan for `container` on the host described by `facts`.
pub fn plan(container: &Container, facts: &HostFacts, options: Options) -> Result<Plan> {
    let mut warnings = Vec::new();
    let spec = &container.spec;
    let linux = linux_of(spec);
    let namespaces = container.namespaces.clone();
    if namespaces.creates(namespaces::Kind::Mount) && !linux.namespaces.iter().any(|one| one.kind == "mount") {
        let text = "the configuration lists no mount namespace: creating one, so the container's mounts are not visible on the host";
        warnings.push(text.to_owned());
    }
    let process = match &spec.process {
        Some(process) => process::compile(process, &mut warnings)?,
        None => return Err(Error::refusal("process", "process property must not be empty")),
    };
    let process = process.with_linux(linux, !options.no_new_keyring)?.with_annotations(&spec.annotations)?;
    let mut steps = Vec::new();
    tree(container, facts, options, &mut steps)?;
    Ok(Plan { namespaces, steps, process, warnings })
}

/// Rejects settings that would modify the host because a configured namespace path refers to the
/// host's own namespace. An example is setting `hostname` while joining the host's UTS namespace.
fn check_own(container: &Container) -> Result<()> {
    let spec = &container.spec;
    let namespaces = &container.namespaces;
    if namespaces.hosts.contains(&namespaces::Kind::Mount) {
        return Err(Error::refusal("linux.namespaces", "the path of the mount namespace is the host's own"));
    }
    if namespaces.hosts.contains(&namespaces::Kind::Uts) {
        for (field, name) in [("hostname", &spec.hostname), ("domainname", &spec.domainname)] {
            if name.as_ref().is_some_and(|name| !name.is_empty()) {
                return Err(Error::refusal(field, format!("unable to set {field} in the host's UTS namespace")));
            }
        }
    }
    let devices = spec.linux.as_ref().is_some_and(|linux| !linux.net_devices.is_empty());
    if devices && namespaces.hosts.contains(&namespaces::Kind::Network) {
        let reason = "unable to move network devices into the host's network namespace";
        return Err(Error::refusal("linux.netDevices", reason));
    }
    Ok(())
}

/// Appends the setup steps to `steps`, in the order they are applied.
fn tree(container: &Container, facts: &HostFacts, options: Options, steps: &mut Vec<Step>) -> Result<()> {
    let spec = &container.spec;
    let linux = linux_of(spec);
    let namespaces = &container.namespaces;
    let private = namespaces.has(namespaces::Kind::Mount);
    check_own(container)?;
    let root_propagation = match &linux.rootfs_propagation {
        Some(word) if !word.is_empty() => Some(mount_options::Propagation::parse(word).ok_or_else(|| {
            Error::refusal(
                "linux.rootfsPropagation",
                format!("{word:?} is not one of shared, slave, private, unbindable"),
            )
        })?),
        _ => None,
    };
    if private {
        let default = mount_options::Propagation { flag: mount_options::PropagationFlag::Slave, recursive: true };
        let mut host = root_propagation.unwrap_or(default);
        if host.flag == mount_options::PropagationFlag::Unbindable {
            // An unbindable mount cannot be bind-mounted, but setup still has to bind-mount the
            // rootfs. Use private propagation for now. The last setup step makes the container's
            // root unbindable.
            host.flag = mount_options::PropagationFlag::Private;
        }
        steps.push(Step::HostPropagation(mount_options::Propagation { recursive: true, ..host }));
        steps.push(Step::Rootfs { path: container.rootfs.display().to_string() });
    }

    let cgroup_namespace = namespaces.creates(namespaces::Kind::Cgroup);
    let mut in_cgroup = false;
    let mut readonly_dev = None;
    let mut guarded: Vec<String> = Vec::new();
    for (index, mount) in spec.mounts.iter().enumerate() {
        let mut mount = mounts::compile(index, mount, container)?;
        if facts.rootless && matches!(mount.source, mounts::Source::Cgroup { namespace: false, .. }) {
            // Mount the cgroup file system read-only. Without a cgroup namespace, a rootless
            // container could otherwise write to the user's cgroups on the host (CVE-2023-25809).
            mount.attr.set |= libc::MOUNT_ATTR_RDONLY;
            guarded.push(clean(&mount.destination));
        }
        if matches!(mount.source, mounts::Source::Existing { .. }) {
            mount.check_remount(&guarded)?;
            if clean(&mount.destination) == "/dev" {
                readonly_dev = None;
            }
        }
        if clean(&mount.destination) == "/dev" && !mount.is_bind() && mount.attr.set & libc::MOUNT_ATTR_RDONLY != 0 {
            // Keep /dev writable until the device nodes, symlinks and console exist.
            mount.attr.set &= !libc::MOUNT_ATTR_RDONLY;
            readonly_dev = Some(mount.destination.clone());
        }
        // Join the cgroup before the first mount that depends on it. A cgroup mount must show the
        // container's own cgroup, and files that `tmpcopyup` copies into a tmpfs must count against
        // the container's memory limit. An id-mapped mount may need an answer from the parent,
        // which reports the cgroup first.
        if (mount.is_cgroup() || mount.copy_up || mount.idmap.is_some()) && !in_cgroup {
            in_cgroup = true;
            steps.push(Step::Cgroup { namespace: cgroup_namespace });
        }
        steps.push(Step::Mount(Box::new(mount)));
    }
    if let Some(path) = facts.notify_socket.as_ref().filter(|_| private) {
        let source = mounts::Source::Bind { path: path.clone(), recursive: false };
        let mut mount = mounts::Mount::plain(spec.mounts.len(), NOTIFY_FOLDER, source);
        // Mount the sd_notify directory read-only. The container can still send to the socket, but
        // cannot create or replace files there.
        mount.attr.set |= libc::MOUNT_ATTR_RDONLY | NOTIFY_ATTR;
        steps.push(Step::Mount(Box::new(mount)));
    }
    if private {
        devices::steps(container, facts, steps)?;
    }
    if let Some(process) = &spec.process {
        steps.push(Step::WorkingDirectory(process.cwd.clone()));
    }
    if let Some(name) = spec.hostname.as_ref().filter(|name| !name.is_empty()) {
        steps.push(Step::Hostname(name.clone()));
    }
    if let Some(name) = spec.domainname.as_ref().filter(|name| !name.is_empty()) {
        steps.push(Step::Domainname(name.clone()));
    }
    // A sysctl may name a network device, which the parent moves before it reports the cgroup.
    if !linux.net_devices.is_empty() && !in_cgroup {
        in_cgroup = true;
        steps.push(Step::Cgroup { namespace: cgroup_namespace });
    }
    for (key, value) in &linux.sysctl.0 {
        sysctl::check(key, namespaces)?;
        steps.push(Step::Sysctl { key: key.clone(), value: value.clone() });
    }
    // Join the cgroup now if no mount needed it earlier. The process must be in its cgroup before
    // any hook runs and before the seccomp filter is installed.
    if !in_cgroup {
        steps.push(Step::Cgroup { namespace: cgroup_namespace });
    }
    steps.push(Step::Hooks);
    if spec.process.as_ref().is_some_and(|process| process.terminal) {
        steps.push(Step::Console);
    }
    steps.extend(readonly_dev.map(Step::ReadonlyMount));
    for path in &linux.readonly_paths {
        steps.push(Step::ReadonlyPath(path.clone()));
    }
    let mut masked = BTreeSet::new();
    for path in &linux.masked_paths {
        if masked.insert(path.as_str()) {
            steps.push(Step::MaskedPath(path.clone()));
        }
    }
    if spec.root.as_ref().is_some_and(|root| root.readonly) {
        steps.push(Step::ReadonlyRoot);
    }
    steps.push(Step::Enter(match (private, options.no_pivot) {
        (false, _) => Entry::Chroot,
        (true, true) => Entry::Move,
        (true, false) => Entry::Pivot,
    }));
    if let Some(propagation) = root_propagation {
        steps.push(Step::RootPropagation(propagation));
    }
    Ok(())
}

#[cfg(test)]
mod tests;
