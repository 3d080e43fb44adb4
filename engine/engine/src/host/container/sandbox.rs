//! Sandboxes, in which a build runs one process after another without a monitor, name or record.
//!
//! A sandbox holds the lock of a container directory that has no record. The rest of the engine
//! therefore treats it as a container that is being created: it is not listed, but its address and
//! volumes are protected. `run/sandboxes/ID` exists until everything is released.
//!
//! A guard process waits for that lock. It releases the sandbox if the builder is killed.

use super::prepare::{Prepared, is_in_user_namespace};
use super::remove::remove_data;
use super::{Container, Engine, lock_file};
use crate::container::record::{Record, State};
use crate::container::selinux::Labels;
use crate::error::EngineError;
use crate::host::cgroup;
use container::{ContainerConfig, DeviceRequest, Limits};
use kernel::random;
use network::Mode;
use nix::fcntl::{Flock, FlockArg};
use oci::spec::{Mount, Spec};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

/// The subdirectory of the run directory that has one directory for each sandbox.
const SANDBOXES: &str = "sandboxes";
/// Maximum number of attempts to lock a new directory, which a concurrent sweep may remove first.
const CLAIMS_MAX: usize = 16;
/// A quarter of the process ids that the kernel has by default.
const PROCESSES_DEFAULT: i64 = 8192;
/// The share of the host's memory that a sandbox may use by default. The rest keeps the host alive.
const MEMORY_PERCENT_DEFAULT: u64 = 90;

/// Fills in the missing limits for processes and memory, where the runtime can set them.
fn add_default_limits(limits: &mut Limits) {
    let can_limit = |controller: &str| !is_in_user_namespace() && cgroup::is_enabled(controller);
    if limits.pids == 0 && can_limit("pids") {
        limits.pids = PROCESSES_DEFAULT;
    }
    if limits.memory_bytes == 0 && limits.memory_swap.is_none_or(|bytes| bytes < 0) && can_limit("memory") {
        limits.memory_bytes = kernel::machine::memory_bytes() / 100 * MEMORY_PERCENT_DEFAULT;
        // Zero leaves swap alone: small hosts need it to build, and some kernels cannot limit it.
        limits.memory_swap = Some(0);
    }
}

/// A network namespace and an id under which processes run. Dropping it releases both.
#[derive(Debug)]
pub struct Sandbox {
    engine: Engine,
    container: Container,
    netns: Option<String>,
    /// The mounts of `/etc/hosts` and `/etc/resolv.conf`.
    files: Vec<Mount>,
    labels: Labels,
    guard: Option<Child>,
    _lock: Flock<File>,
}

/// A process for [`Sandbox::spec`].
#[derive(Debug, Clone)]
pub struct SandboxProcess {
    pub args: Vec<String>,
    /// `PATH` and `HOME` are added if they are missing.
    pub env: Vec<String>,
    pub user: String,
    pub workdir: String,
    pub privileged: bool,
    pub devices: Vec<DeviceRequest>,
    pub mounts: Vec<Mount>,
}

impl Engine {
    /// Creates a sandbox that is not connected yet. `config` has the settings that all its
    /// processes share, such as the network and the limits.
    pub fn sandbox(&self, mut config: ContainerConfig) -> Result<Sandbox, EngineError> {
        add_default_limits(&mut config.resources.limits);
        let step = || EngineError::io("create a sandbox");
        let (id, lock) = self.claim_directory().map_err(step())?;
        // `remove` makes the release of the network quick.
        let container = self.unrecorded(id, ContainerConfig { remove: true, ..config });
        let engine = self.clone();
        let labels = Labels::default();
        let mut sandbox =
            Sandbox { engine, container, netns: None, files: Vec::new(), labels, guard: None, _lock: lock };
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&sandbox.container.run).map_err(step())?;
        // Without a guard, the next sweep releases the sandbox of a killed process.
        sandbox.guard = self.start_guard(sandbox.id());
        Ok(sandbox)
    }

    fn start_guard(&self, id: &str) -> Option<Child> {
        let words = self.own_command().ok()?;
        let mut command = Command::new(words.first()?);
        command.args(&words[1..]).args(["container", "cleanup", id]).process_group(0);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().ok()
    }

    /// Waits until the owner of the sandbox `id` has ended, and releases the sandbox. Returns false
    /// at once if there is no such sandbox.
    pub(super) fn guard_sandbox(&self, id: &str) -> bool {
        let container = self.unrecorded(id.to_owned(), ContainerConfig::default());
        let exists = id.bytes().all(|byte| byte.is_ascii_hexdigit()) && !id.is_empty() && container.run.exists();
        if let Some(Ok(_lock)) = exists.then(|| lock_file(&container.data)) {
            self.release_killed(&container);
            // This unmounts the build's layers and removes its unfinished ones.
            self.images().ok().and_then(|store| image::gc::run(&store, image::gc::Options::default()).ok());
        }
        exists
    }

    fn release_killed(&self, container: &Container) {
        self.volumes().forget(container.id()).ok();
        // The first attempt can collide with a runtime that is still removing its own files.
        self.release_sandbox(container).or_else(|_| self.release_sandbox(container)).ok();
    }

    /// Releases the sandboxes of killed processes. One that cannot be released is left for the
    /// next call.
    pub fn sweep_sandboxes(&self) {
        let entries = fs::read_dir(self.roots.run.join(SANDBOXES)).into_iter().flatten().flatten();
        for id in entries.filter_map(|entry| entry.file_name().into_string().ok()) {
            let container = self.unrecorded(id, ContainerConfig::default());
            let file = fs::create_dir_all(&container.data).and_then(|()| File::create(container.data.join("lock")));
            if let Ok(Ok(_lock)) = file.map(|file| Flock::lock(file, FlockArg::LockExclusiveNonblock)) {
                self.release_killed(&container);
            }
        }
    }

    fn claim_directory(&self) -> io::Result<(String, Flock<File>)> {
        for _ in 0..CLAIMS_MAX {
            let id = random::new_id();
            let data = self.roots.container_data(&id);
            fs::create_dir_all(&data)?;
            match File::create(data.join("lock")).and_then(|_| lock_file(&data)) {
                Ok(lock) if lock.metadata()?.nlink() > 0 => return Ok((id, lock)),
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => {}
            }
        }
        Err(io::Error::other("another process keeps removing its directory"))
    }

    fn unrecorded(&self, id: String, config: ContainerConfig) -> Container {
        let data = self.roots.container_data(&id);
        let run = self.roots.run.join(SANDBOXES).join(&id);
        let name = format!("build-{}", id.get(..12).unwrap_or(&id));
        let record = Box::new(Record { id, name, config, ..Record::default() });
        Container { record, state: State::created(), data, run, monitored: false, abandoned: false }
    }

    fn release_sandbox(&self, container: &Container) -> Result<(), EngineError> {
        self.release_resources(container)?;
        self.release_slots(container);
        remove_data(&container.data)
    }
}

impl Sandbox {
    /// Returns the id under which the sandbox uses volumes and the runtime.
    pub fn id(&self) -> &str {
        self.container.id()
    }

    /// Returns a private directory that is removed with the sandbox.
    pub fn directory(&self) -> &Path {
        &self.container.run
    }

    /// Sets up the network and writes `hosts` and `resolv.conf`. Returns warnings.
    pub fn connect(&mut self) -> Result<Vec<String>, EngineError> {
        let engine = &self.engine;
        let container = &self.container;
        let mut warnings = Vec::new();
        engine.claim_categories(container)?;
        let labels = engine.labels(container)?;
        // The files that a process writes become a layer, which every container must read.
        self.labels = Labels { files: labels.shared(), ..labels };
        let mode = Mode::parse(&container.record.config.networks)?;
        self.netns = engine.connect(container, &mode, &mut warnings)?;
        self.files = engine.generated_files(container, &mode, &engine.attachments(container), &[])?;
        self.files.retain(|mount| mount.destination != "/etc/hostname");
        self.files.iter_mut().for_each(|mount| mount.options.push("ro".to_owned()));
        engine.label_own(&self.labels, &self.files)?;
        Ok(warnings)
    }

    /// Returns the SELinux label for the files of the sandbox, if the host has SELinux.
    pub fn file_label(&self) -> Option<&str> {
        self.labels.files.as_deref()
    }

    /// Returns true if overlay mounts need `userxattr`, as they do in a user namespace.
    pub fn needs_userxattr(&self) -> bool {
        is_in_user_namespace()
    }

    /// Builds the runtime spec of a process. Users are looked up in `rootfs`.
    pub fn spec(&self, process: SandboxProcess, rootfs: &Path) -> Result<Spec, EngineError> {
        let SandboxProcess { args, env, user, workdir, privileged, devices, mut mounts } = process;
        let has_hostname = env.iter().any(|entry| entry.starts_with("HOSTNAME="));
        let shared = self.container.record.config.clone();
        let mut config = ContainerConfig { args, env, user, workdir, privileged, device_requests: devices, ..shared };
        config.annotations.insert("shoal.transient".to_owned(), "true".to_owned());
        let is_free = |file: &&Mount| mounts.iter().all(|mount| mount.destination != file.destination);
        let files: Vec<Mount> = self.files.iter().filter(is_free).cloned().collect();
        mounts.extend(files);
        let process = self.labels.process.clone().filter(|_| !privileged);
        let labels = Labels { process, files: self.labels.files.clone() };
        let rootfs = rootfs.to_string_lossy().into_owned();
        let prepared = Prepared { rootfs, netns: self.netns.clone(), mounts, labels, env: Vec::new() };
        let mut spec = self.engine.spec(&self.engine.unrecorded(self.id().to_owned(), config), &prepared)?;
        if let Some(process) = spec.process.as_mut().filter(|_| !has_hostname) {
            process.env.retain(|entry| !entry.starts_with("HOSTNAME="));
        }
        Ok(spec)
    }

    /// Returns the command that runs the bundle in the foreground, and logs to `log` as JSON.
    /// SIGTERM makes it kill the process.
    pub fn command(&self, runtime: &Path, bundle: &Path, log: &Path) -> Command {
        let mut command = Command::new(runtime);
        command.arg("--root").arg(self.runtime_root()).arg("--log").arg(log).args(["--log-format", "json"]);
        command.args(["run", "--bundle"]).arg(bundle).arg(self.id()).env_remove("NOTIFY_SOCKET");
        command
    }

    /// Kills the processes and removes the cgroup that a killed runtime left behind.
    pub fn settle(&self) -> Result<(), EngineError> {
        if self.runtime_root().join(self.id()).exists() { self.engine.runtime_delete(self.id()) } else { Ok(()) }
    }

    fn runtime_root(&self) -> PathBuf {
        self.engine.roots.runtime()
    }
}

impl Drop for Sandbox {
    fn drop(&mut self) {
        // After a failure, the next sweep tries again.
        self.engine.release_sandbox(&self.container).ok();
        if let Some(guard) = &mut self.guard {
            guard.kill().ok();
            guard.wait().ok();
        }
    }
}
