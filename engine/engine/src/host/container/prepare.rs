//! Builds the OCI runtime spec (`config.json`) from a container's record and the host's properties.

use super::security::confinement;
use super::slots::{SHARED_IDS, USER_IDS};
use super::{Container, Engine, ID_GROUP_ANNOTATION};
use crate::container::account;
use crate::container::limits::{device_rule, resources};
use crate::container::mounts;
use crate::container::record::Record;
use crate::container::security::Security;
use crate::container::selinux::Labels;
use crate::error::EngineError;
use crate::host::process;
use crate::host::rootfs::{Program, Rootfs};
use container::conversion::{self, Namespace, Resolved, capability};
use container::{Device, NamespaceMode, UserNamespace};
use network::Mode;
use network::host::netns;
use oci::spec::{LinuxDevice, LinuxDeviceCgroup, LinuxIdMapping, Mount, Spec};
use std::fs;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;

/// The pseudoterminals of a project's container. By default, a host's containers share 3,072.
const TERMINALS_MAX: u32 = 128;

/// The path of the init program inside a container started with `--init`, the same as in docker.
/// The `shoal-monitor` binary is mounted there and acts as the init.
const INIT: &str = "/sbin/docker-init";

/// Number of ids in one `--userns auto` range.
pub(super) const IDS: u32 = 65_536;
/// The first host id for `--userns auto`, above ordinary users and the usual subordinate ranges.
pub(super) const IDS_FIRST: u32 = 0x1000_0000;

/// Maximum number of device nodes when `--device` names a directory.
const DEVICES_MAX: usize = 4096;

/// The rootfs, network namespace and mounts that were set up for a container. Its OCI runtime spec
/// refers to them.
#[derive(Debug, Default)]
pub(super) struct Prepared {
    /// The root file system's path.
    pub(super) rootfs: String,
    /// The network namespace's file; `None` for the host's.
    pub(super) netns: Option<String>,
    /// The container's volumes, bind mounts, tmpfs mounts and generated files such as `/etc/hosts`.
    pub(super) mounts: Vec<Mount>,
    /// SELinux labels; empty on hosts without SELinux.
    pub(super) labels: Labels,
    /// The variables of links. The image's and the user's variables override them.
    pub(super) env: Vec<String>,
}

fn limit_terminals(config: &container::ContainerConfig, spec: &mut Spec) {
    if container::overlay::confined_to(config).is_some() {
        for mount in spec.mounts.iter_mut().filter(|mount| mount.kind.as_deref() == Some("devpts")) {
            mount.options.push(format!("max={TERMINALS_MAX}"));
        }
    }
}

impl Engine {
    /// Builds the container's OCI runtime spec.
    pub(super) fn spec(&self, container: &Container, prepared: &Prepared) -> Result<Spec, EngineError> {
        let record = &container.record;
        let config = &container.record.config;
        let root = Rootfs::open(Path::new(&prepared.rootfs))
            .map_err(EngineError::io(format!("open the root file system {}", prepared.rootfs)))?;
        let kept =
            config.user.is_empty() && config.userns.value() == Some(&UserNamespace::KeepId { has_options: false });
        let own = kept.then(kernel::user::rootless).flatten().map(|user| format!("{user}:{}", keep_group(user)));
        let user_text = own.as_deref().unwrap_or_else(|| record.user());
        let read = |path: &str| root.text(path).map_err(EngineError::io(format!("read the image's {path}")));
        let mut account = account::resolve(user_text, &config.group_add, &read("/etc/passwd")?, &read("/etc/group")?)?;
        own_groups(&mut account.user);
        let mode = Mode::parse(&config.networks)?;
        let uts = self.uts(container, &mode)?;
        let host_name = match &mode {
            Mode::Container(name) if uts != Namespace::Host => super::hostname(&self.network_owner(name)?.record),
            _ => super::hostname(record),
        };
        let defaults = [prepared.env.as_slice(), record.defaults.env.as_slice()].concat();
        let mut env = conversion::environment(&defaults, &config.env, &host_name, config.tty);
        if !env.iter().any(|entry| entry.starts_with("HOME=")) {
            env.push(format!("HOME={}", account.home));
        }
        let mut args = record.argv()?;
        if config.init {
            args.splice(0..0, [INIT.to_owned(), "--".to_owned()]);
        }
        let cwd = [&config.workdir, &record.defaults.workdir].into_iter().find(|path| !path.is_empty());
        let mut devices = Vec::new();
        let mut device_rules = Vec::new();
        for device in &config.devices {
            add_device(device, &mut devices, &mut device_rules)?;
        }
        if config.privileged {
            add_device(
                &Device { host: "/dev".into(), container: "/dev".into(), access: "rwm".into() },
                &mut devices,
                &mut Vec::new(),
            )?;
        }
        for rule in &config.device_cgroup_rules {
            device_rules.push(device_rule(rule)?);
        }
        let host = confinement();
        let kernel = host.kernel;
        let security = Security::parse(config, host)?;
        let (uid_mappings, gid_mappings) = self.id_mappings(container)?;
        let mut mounts = prepared.mounts.clone();
        if config.init {
            mounts.push(self.init_mount()?);
        }
        let own_users = is_in_user_namespace() || !uid_mappings.is_empty();
        let resolved = Resolved {
            rootfs: prepared.rootfs.clone(),
            args,
            env,
            cwd: cwd.cloned().unwrap_or_default(),
            user: account.user,
            hostname: host_name,
            seccomp: security.seccomp,
            no_new_privileges: security.no_new_privileges,
            apparmor: security.apparmor,
            selinux_label: prepared.labels.process.clone(),
            mount_label: prepared.labels.files.clone(),
            unmask: security.unmask,
            mask: security.mask,
            network: match &prepared.netns {
                Some(path) => Namespace::Path(path.clone()),
                None => Namespace::Host,
            },
            pid: self.namespace(container, "pid", &config.pid)?,
            ipc: self.namespace(container, "ipc", &config.ipc)?,
            uts,
            cgroup: match &config.cgroupns {
                NamespaceMode::Host => Namespace::Host,
                NamespaceMode::Private => Namespace::Private,
                // Without `--cgroupns`, a privileged container uses the host's cgroup namespace.
                // docker does the same on cgroup v1 hosts.
                NamespaceMode::Unset if config.privileged => Namespace::Host,
                NamespaceMode::Unset => Namespace::Private,
                other => {
                    return Err(EngineError::Invalid(format!(
                        "--cgroupns {:?}: use private or host",
                        other.to_string()
                    )));
                }
            },
            uid_mappings,
            gid_mappings,
            mounts,
            devices,
            device_rules,
            resources: resources(&config.resources.limits, &block_device)?,
            oom_score_adj: config.oom_score_adj.or_else(default_oom_score),
            // In rootless mode without `--cgroup-parent`, leave the cgroup path empty. The OCI
            // runtime then picks a cgroup that the user is allowed to write to.
            cgroups_path: match kernel::user::rootless() {
                Some(_) if config.cgroup_parent.is_empty() => String::new(),
                _ => self.cgroup_of(&container.record),
            },
            kernel,
        };
        let mut spec = conversion::spec(config, &resolved)?;
        if config.privileged || config.cap_add.iter().any(|name| name.eq_ignore_ascii_case("all")) {
            // The container asks for all capabilities (`--privileged` or `--cap-add ALL`). Keep
            // only those in this process's bounding set, because the OCI runtime fails if asked for
            // a capability that it cannot grant.
            let capabilities = spec.process.as_mut().and_then(|process| process.capabilities.as_mut());
            capabilities.into_iter().for_each(within_bound);
        }
        if let Some(linux) = spec.linux.as_mut().filter(|_| own_users) {
            // A container in its own user namespace may not set network sysctls, so shoal set the
            // default ones when it created the network namespace. Remove them from the runtime
            // spec, unless the user gave them with `--sysctl`.
            let given = |name: &String| config.sysctls.contains_key(name);
            linux.sysctl.0.retain(|(name, _)| given(name) || !network::host::netns::DEFAULTS.contains(&name.as_str()));
        }
        if own_users && ids_known("gid_map") == 1 {
            // The group `tty`, which owns the terminals in `/dev/pts`, does not exist.
            spec.mounts.iter_mut().for_each(|mount| mount.options.retain(|option| option != "gid=5"));
        }
        limit_terminals(config, &mut spec);
        self.shared_memory(container, &prepared.labels, &mut spec)?;
        crate::host::cdi::add_devices(&config.device_requests, &mut spec)?;
        conversion::declare_version(&mut spec);
        Ok(spec)
    }

    /// Sets up `/dev/shm` according to `--ipc`. With `shareable`, it is a tmpfs on the host that
    /// other containers can bind-mount.
    fn shared_memory(&self, container: &Container, labels: &Labels, spec: &mut Spec) -> Result<(), EngineError> {
        let config = &container.record.config;
        let source = match &config.ipc {
            NamespaceMode::Unset | NamespaceMode::Private | NamespaceMode::Host => return Ok(()),
            NamespaceMode::None => {
                spec.mounts.retain(|mount| mount.destination != "/dev/shm");
                return Ok(());
            }
            NamespaceMode::Shareable => {
                let folder = container.run.join("shm");
                fs::create_dir_all(&folder).map_err(EngineError::io(format!("create {}", folder.display())))?;
                let size = if config.shm_size == 0 { conversion::DEFAULT_SHM_BYTES } else { config.shm_size };
                let flags =
                    nix::mount::MsFlags::MS_NOSUID | nix::mount::MsFlags::MS_NODEV | nix::mount::MsFlags::MS_NOEXEC;
                let label = labels.files.as_ref().map_or_else(String::new, |label| format!(",context=\"{label}\""));
                let options = format!("mode=1777,size={size}{label}");
                nix::mount::mount(Some("shm"), &folder, Some("tmpfs"), flags, Some(options.as_str()))
                    .map_err(std::io::Error::from)
                    .map_err(EngineError::io(format!("mount shared memory at {}", folder.display())))?;
                folder
            }
            NamespaceMode::Container(name) | NamespaceMode::Unknown(name) => {
                let target = self.find(name)?;
                match &target.record.config.ipc {
                    NamespaceMode::Host => Path::new("/dev/shm").to_owned(),
                    NamespaceMode::Shareable => target.run.join("shm"),
                    _ => {
                        return Err(
                            target.state_error("does not share its IPC namespace: start it with --ipc shareable")
                        );
                    }
                }
            }
        };
        if config.mounts.iter().any(|mount| mount.target == "/dev/shm") {
            return Ok(());
        }
        spec.mounts.retain(|mount| mount.destination != "/dev/shm");
        let options = ["bind", "rprivate", "nosuid", "nodev", "noexec"];
        spec.mounts.push(mounts::entry("/dev/shm", "bind", &source.to_string_lossy(), &options));
        Ok(())
    }

    /// Returns the container's cgroup path.
    pub(crate) fn cgroup_of(&self, record: &Record) -> String {
        let parent = &record.config.cgroup_parent;
        if parent.is_empty() {
            format!("{}-{}", self.roots.cgroup(), record.id)
        } else {
            format!("/{}/shoal-{}", parent.trim_matches('/'), record.id)
        }
    }

    /// Resolves a namespace option such as `--pid`. Another container's namespace is pinned with a
    /// bind mount, because a `/proc/PID` path could refer to a different process after PID reuse.
    fn namespace(&self, container: &Container, kind: &str, mode: &NamespaceMode) -> Result<Namespace, EngineError> {
        match mode {
            NamespaceMode::Unset | NamespaceMode::Private | NamespaceMode::Shareable | NamespaceMode::None => {
                Ok(Namespace::Private)
            }
            NamespaceMode::Host => Ok(Namespace::Host),
            NamespaceMode::Container(name) => {
                let target = self.find(name)?;
                let file = container.run.join(format!("ns-{kind}"));
                let hold = || EngineError::io(format!("pin the {kind} namespace of {}", target.name()));
                if !target.state.status.is_active()
                    || !netns::pin_of(target.state.process, kind, &file).map_err(hold())?
                {
                    return Err(target.state_error("is not running: its namespaces cannot be joined"));
                }
                Ok(Namespace::Path(file.to_string_lossy().into_owned()))
            }
            NamespaceMode::Unknown(other) => {
                Err(EngineError::Invalid(format!("--{kind} {other:?}: use host or container:NAME")))
            }
        }
    }

    /// Selects the UTS namespace from `--uts` and the network mode. Sharing another container's
    /// network also shares its host name.
    fn uts(&self, container: &Container, mode: &Mode) -> Result<Namespace, EngineError> {
        let config = &container.record.config;
        match (&config.uts, mode) {
            (NamespaceMode::Host, _) if !config.hostname.is_empty() => {
                Err(EngineError::Invalid("-h and --uts host cannot be used together".to_owned()))
            }
            (NamespaceMode::Host, _) => Ok(Namespace::Host),
            (NamespaceMode::Unset | NamespaceMode::Private, Mode::Container(name)) => {
                self.namespace(container, "uts", &NamespaceMode::Container(name.clone()))
            }
            (NamespaceMode::Unset | NamespaceMode::Private, _) => Ok(Namespace::Private),
            (other, _) => Err(EngineError::Invalid(format!("--uts {:?}: use host or private", other.to_string()))),
        }
    }

    fn init_mount(&self) -> Result<Mount, EngineError> {
        Ok(mounts::entry(INIT, "bind", &self.monitor()?.to_string_lossy(), &["bind", "ro", "nosuid", "nodev"]))
    }

    /// Chooses the exit code for a failed start when the runtime reported no errno: 127 if the
    /// program is missing from the rootfs, 126 if it is not executable, and 125 otherwise.
    pub(super) fn start_code(&self, spec: &Spec) -> u8 {
        let (Some(process), Some(root)) = (&spec.process, &spec.root) else { return 125 };
        let Ok(rootfs) = Rootfs::open(Path::new(&root.path)) else { return 125 };
        let path = process.env.iter().rev().find_map(|entry| entry.strip_prefix("PATH="));
        let program = process.args.first().map_or("", String::as_str);
        match rootfs.program(program, &process.cwd, path.unwrap_or_else(|| &conversion::DEFAULT_PATH[5..])) {
            Program::Executable => 125,
            Program::NotExecutable => 126,
            Program::Missing => 127,
        }
    }

    /// Returns the uid and gid mappings for `--userns`: none for `host`, a private range for
    /// `auto`, or the caller's own id for `keep-id`.
    pub(super) fn id_mappings(
        &self,
        container: &Container,
    ) -> Result<(Vec<LinuxIdMapping>, Vec<LinuxIdMapping>), EngineError> {
        let config = &container.record.config;
        let one = |container_id, host_id, size| LinuxIdMapping { container_id, host_id, size };
        match config.userns.checked()? {
            UserNamespace::Host => Ok((Vec::new(), Vec::new())),
            UserNamespace::KeepId { .. } => {
                let Some(user) = kernel::user::rootless() else {
                    return Err(EngineError::Invalid("--userns keep-id is for users other than root".to_owned()));
                };
                // `--userns keep-id`: give the user the same id inside the container as on the
                // host, and map all other container ids to the user's subordinate ids
                // (`/etc/subuid`). The "host" side of these mappings is shoal's rootless user
                // namespace, where the user has id 0 and the subordinate ids start at 1.
                let keep = |id: u32, known: u32| {
                    let below = id.min(known - 1);
                    let above = known - 1 - below;
                    let ranges = [one(0, 1, below), one(id, 0, 1), one(id + 1, below + 1, above)];
                    ranges.into_iter().filter(|range| range.size > 0).collect::<Vec<_>>()
                };
                let group = keep_group(user);
                let uids = keep(user, ids_known("uid_map"));
                let gids = keep(group, ids_known("gid_map"));
                require_root_id(&uids, "/etc/subuid")?;
                require_root_id(&gids, "/etc/subgid")?;
                Ok((uids, gids))
            }
            UserNamespace::Auto { .. } if kernel::user::rootless().is_some() => {
                Err(EngineError::Invalid("--userns auto needs root: in rootless mode, use keep-id or host".to_owned()))
            }
            UserNamespace::Auto { size } => {
                if size == 0 || size > IDS {
                    return Err(EngineError::Invalid(format!(
                        "--userns {}: size must be from 1 to {IDS}",
                        config.userns
                    )));
                }
                let slot = match config.annotations.get(ID_GROUP_ANNOTATION) {
                    Some(group) => USER_IDS.count + self.claim_shared(container, group)?,
                    None => self.claim(USER_IDS, container)?,
                };
                let start = IDS_FIRST + slot * IDS;
                Ok((vec![one(0, start, size)], vec![one(0, start, size)]))
            }
        }
    }

    /// Returns the first host id of the container's `--userns auto` range, or 0 if it has none.
    pub(super) fn first_id(&self, container: &Container) -> u32 {
        let shared = || SHARED_IDS.of(container).map(|slot| USER_IDS.count + slot);
        USER_IDS.of(container).or_else(shared).map_or(0, |slot| IDS_FIRST + slot * IDS)
    }

    /// Returns the host id of the container's root user if the container uses id-mapped mounts, and
    /// 0 otherwise.
    pub(super) fn mapped_from(&self, container: &Container) -> u32 {
        if kernel::user::rootless().is_some() || self.is_shifted(container) { 0 } else { self.first_id(container) }
    }
}

/// Returns the default `oom_score_adj` for a container. The monitor process lowers its own score to
/// avoid the OOM killer, and the container must not inherit that score. Returns `None` in rootless
/// mode, where the monitor cannot lower its score.
fn default_oom_score() -> Option<i32> {
    kernel::user::rootless().map_or_else(process::default_oom_score, |_| None)
}

/// In rootless mode, removes the primary group from the supplementary groups, because `setgroups`
/// may be denied.
pub(super) fn own_groups(user: &mut oci::spec::User) {
    if kernel::user::rootless().is_some() {
        let own = user.gid;
        user.additional_gids.retain(|group| *group != own);
    }
}

/// Removes the capabilities that are not in this process's bounding set.
pub(super) fn within_bound(capabilities: &mut oci::spec::LinuxCapabilities) {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let bound = status.lines().find_map(|line| line.strip_prefix("CapBnd:"));
    let Some(bound) = bound.and_then(|text| u64::from_str_radix(text.trim(), 16).ok()) else { return };
    let held = |name: &String| capability::number(name).is_none_or(|number| bound & (1 << number) != 0);
    for list in [
        &mut capabilities.bounding,
        &mut capabilities.effective,
        &mut capabilities.permitted,
        &mut capabilities.inheritable,
        &mut capabilities.ambient,
    ] {
        list.retain(held);
    }
}

/// Returns the number of ids in this process's `uid_map` or `gid_map`, at least 1.
pub(super) fn ids_known(map: &str) -> u32 {
    // A kernel without user namespaces has no such file, and knows all ids.
    let Ok(text) = fs::read_to_string(format!("/proc/self/{map}")) else { return u32::MAX };
    let sizes = text.lines().filter_map(|line| line.split_whitespace().nth(2)?.parse::<u32>().ok());
    sizes.fold(0, u32::saturating_add).max(1)
}

/// Returns true in rootless mode, and for the root user of a container with a user namespace.
pub(super) fn is_in_user_namespace() -> bool {
    static IS_INSIDE: std::sync::OnceLock<bool> = std::sync::OnceLock::new();
    *IS_INSIDE.get_or_init(|| kernel::user::rootless().is_some() || ids_known("uid_map") < u32::MAX)
}

/// Returns the host gid that is mapped to gid 0 in this namespace, falling back to `user`.
fn keep_group(user: u32) -> u32 {
    let text = fs::read_to_string("/proc/self/gid_map").unwrap_or_default();
    text.split_whitespace().nth(1).and_then(|word| word.parse().ok()).unwrap_or(user)
}

/// Adds a device, or all devices under a directory, together with cgroup rules that allow access.
fn add_device(
    device: &Device,
    devices: &mut Vec<LinuxDevice>,
    rules: &mut Vec<LinuxDeviceCgroup>,
) -> Result<(), EngineError> {
    let whole = Path::new(&device.host);
    let meta =
        fs::metadata(whole).map_err(|error| EngineError::Invalid(format!("--device {}: {error}", device.host)))?;
    if meta.is_dir() {
        let mut entries: Vec<_> = fs::read_dir(whole)
            .map_err(EngineError::io(format!("read {}", device.host)))?
            .flatten()
            .map(|entry| entry.path())
            .collect();
        entries.sort();
        for path in entries {
            let skip = ["pts", "shm", "mqueue", "console", "fd", "stdin", "stdout", "stderr", "ptmx"];
            let Some(name) = path.file_name().and_then(|name| name.to_str()) else { continue };
            // Use `symlink_metadata` so that symlinks are skipped. They could point to devices
            // outside the directory given with `--device`.
            let Ok(meta) = fs::symlink_metadata(&path) else { continue };
            let kind = meta.file_type();
            if skip.contains(&name) || !(kind.is_dir() || kind.is_char_device() || kind.is_block_device()) {
                continue;
            }
            if devices.len() >= DEVICES_MAX {
                return Err(EngineError::Invalid(format!("--device {}: more than {DEVICES_MAX} devices", device.host)));
            }
            let container = format!("{}/{name}", device.container.trim_end_matches('/'));
            add_device(
                &Device { host: path.to_string_lossy().into_owned(), container, access: device.access.clone() },
                devices,
                rules,
            )?;
        }
        return Ok(());
    }
    let kind = match meta.file_type() {
        kind if kind.is_char_device() => "c",
        kind if kind.is_block_device() => "b",
        _ => return Err(EngineError::Invalid(format!("--device {}: not a device", device.host))),
    };
    let major = i64::from(libc::major(meta.rdev()));
    let minor = i64::from(libc::minor(meta.rdev()));
    devices.push(LinuxDevice {
        path: device.container.clone(),
        kind: kind.to_owned(),
        major: Some(major),
        minor: Some(minor),
        file_mode: Some(meta.mode() & 0o7777),
        uid: Some(meta.uid()),
        gid: Some(meta.gid()),
    });
    rules.push(LinuxDeviceCgroup {
        allow: true,
        kind: Some(kind.to_owned()),
        major: Some(major),
        minor: Some(minor),
        access: Some(device.access.clone()),
    });
    Ok(())
}

/// Returns the major and minor number of a host block device.
pub(super) fn block_device(path: &str) -> Result<(i64, i64), EngineError> {
    let meta = fs::metadata(path).map_err(|error| EngineError::Invalid(format!("{path}: {error}")))?;
    if !meta.file_type().is_block_device() {
        return Err(EngineError::Invalid(format!("{path}: not a block device")));
    }
    Ok((i64::from(libc::major(meta.rdev())), i64::from(libc::minor(meta.rdev()))))
}

/// Fails unless `keep-id` maps the id 0, with which the runtime sets up a container.
fn require_root_id(mappings: &[LinuxIdMapping], file: &str) -> Result<(), EngineError> {
    if mappings.iter().any(|range| range.container_id == 0) {
        return Ok(());
    }
    Err(EngineError::Invalid(format!(
        "--userns keep-id needs subordinate ids, and shoal has none: add a range for your user to {file} and \
         install newuidmap and newgidmap, or use --userns host"
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keep_id_without_subordinate_ids_names_the_remedy() {
        let check =
            |container_id| require_root_id(&[LinuxIdMapping { container_id, host_id: 0, size: 1 }], "/etc/subuid");
        check(0).unwrap();
        assert!(check(1000).unwrap_err().to_string().contains("/etc/subuid"));
    }
}
