//! Checkpoints and restores containers with CRIU.
//!
//! Bind mounts, joined namespaces and stdio pipes are not part of a checkpoint, so they are
//! declared to CRIU as external resources. The names of the stdio streams are stored in
//! `descriptors.json` next to the images.

use std::os::fd::{AsFd, AsRawFd, OwnedFd, RawFd};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use nix::fcntl::{FcntlArg, FdFlag, OFlag, fcntl};
use nix::sys::stat::Mode;
use oci::ContainerId;
use oci::spec::{Spec, Status};

use super::cgroup::Cgroup;
use super::criu::{self, Kind, Message};
use super::launch::{self, Prepared, Request};
use super::stage::parent::Spawned;
use super::state::{self, Directory, Record, Root};
use super::sys::clone::{pidfd_open, unshare};
use super::sys::mount::{self, Attr};
use super::{console, delete, descriptors};
use crate::error::{During, Error, Result};
use crate::namespaces::{Kind as Namespace, Namespaces, outside};
use crate::plan::mounts::Source;
use text::path::clean;

/// Options for `checkpoint` and `restore`. The fields correspond to runc's flags.
#[derive(Debug, Clone, Default)]
pub struct Options {
    pub image_path: PathBuf,
    pub work_path: Option<PathBuf>,
    /// The previous dump's directory, relative to `image_path`.
    pub parent_path: Option<String>,
    pub leave_running: bool,
    pub tcp_established: bool,
    pub tcp_skip_in_flight: bool,
    pub ext_unix_sk: bool,
    pub shell_job: bool,
    pub file_locks: bool,
    pub lazy_pages: bool,
    pub status_fd: Option<RawFd>,
    /// Address and port of CRIU's page server.
    pub page_server: Option<(String, u16)>,
    pub pre_dump: bool,
    /// Set by `--manage-cgroups-mode`.
    pub cgroups: CgroupMode,
    /// Set by `--empty-ns network`.
    pub empty_network: bool,
    pub auto_dedup: bool,
    pub link_remap: bool,
    /// The security profile, as `TYPE:NAME`.
    pub lsm_profile: Option<String>,
    pub lsm_mount_context: Option<String>,
}

/// CRIU's cgroup handling mode (`criu_cg_mode`).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum CgroupMode {
    /// Does not dump or restore cgroups.
    Ignore = 0,
    /// Restores properties only of cgroups that CRIU creates.
    #[default]
    Soft = 3,
    /// Restores all properties.
    Full = 4,
    /// Restores all cgroups from scratch and fails if one already exists.
    Strict = 5,
}

const LOG_LEVEL: i64 = 4;
const DUMP_LOG: &str = "dump.log";
const RESTORE_LOG: &str = "restore.log";

/// The namespace types that CRIU can leave out of a checkpoint when the container joined an
/// existing namespace. Each is paired with the name that identifies it in the checkpoint images.
const EXTERNAL: [(Namespace, &str); 2] = [(Namespace::Network, "extRootNetNS"), (Namespace::Pid, "extRootPidNS")];

fn directory(path: &Path) -> Result<OwnedFd> {
    let flags = OFlag::O_DIRECTORY | OFlag::O_RDONLY | OFlag::O_CLOEXEC;
    nix::fcntl::open(path, flags, Mode::empty()).during(|| format!("open {}", path.display()))
}

/// Creates and opens a directory for CRIU's output. Fails if a symlink could redirect that output.
///
/// The container's root may own it: Podman gives that user the bundle, which is its work path.
fn output_directory(path: &Path, container_root: Option<u32>) -> Result<OwnedFd> {
    let created = std::fs::DirBuilder::new().recursive(true).mode(0o700).create(path);
    created.during(|| format!("create {}", path.display()))?;
    let open = directory(path)?;
    let operation = || format!("examine {}", path.display());
    let refuse = |cause: &str| {
        let advice = "use a new directory, or for a restore a new --work-path";
        Error::state(format!("cannot let CRIU write to {}: {cause}; {advice}", path.display()))
    };
    let found = super::root_dir::stat(open.as_fd()).during(operation)?;
    let is_own = found.st_uid == nix::unistd::geteuid().as_raw() || Some(found.st_uid) == container_root;
    if !is_own || found.st_mode & 0o022 != 0 {
        return Err(refuse("another user can change it"));
    }
    for entry in std::fs::read_dir(format!("/proc/self/fd/{}", open.as_raw_fd())).during(operation)? {
        let entry = entry.during(operation)?;
        // CRIU itself links `parent` to the previous dump.
        if entry.file_type().during(operation)?.is_symlink() && entry.file_name() != "parent" {
            return Err(refuse("it contains a symbolic link"));
        }
    }
    Ok(open)
}

impl Options {
    /// Encodes the CRIU options shared by dump and restore.
    fn message(&self, log: &str, images: &OwnedFd, work: &OwnedFd) -> Message {
        let mut options = Message::default();
        options
            .number(1, images.as_raw_fd().into())
            .flag(4, self.ext_unix_sk)
            .flag(5, self.tcp_established)
            .flag(7, self.shell_job)
            .flag(8, self.file_locks)
            .number(9, LOG_LEVEL)
            .text(10, log)
            .flag(12, true)
            .flag(16, self.auto_dedup)
            .number(17, work.as_raw_fd().into())
            .flag(18, self.link_remap)
            .flag(24, true)
            .number(34, self.cgroups as i64)
            .flag(46, self.tcp_skip_in_flight)
            .flag(48, self.lazy_pages)
            .flag(50, true);
        if self.empty_network {
            options.number(38, Namespace::Network.flag().cast_signed());
        }
        if let Some((address, port)) = &self.page_server {
            let mut server = Message::default();
            server.text(1, address).number(2, i64::from(*port));
            options.message(11, &server);
        }
        for (field, text) in [(14, &self.parent_path), (53, &self.lsm_profile), (63, &self.lsm_mount_context)] {
            if let Some(text) = text {
                options.text(field, text);
            }
        }
        options
    }

    /// Returns the checkpoint image directory, whose size is monitored to detect that CRIU has
    /// hung. Returns `None` with `--lazy-pages`, which turns that detection off. A lazy dump
    /// can legitimately sit idle while it waits for page requests.
    fn watched(&self) -> Option<&Path> {
        (!self.lazy_pages).then_some(&*self.image_path)
    }

    fn work_path(&self) -> &Path {
        self.work_path.as_deref().unwrap_or(&self.image_path)
    }
}

fn external_mount(options: &mut Message, inside: &str, outside: &str) {
    let mut pair = Message::default();
    pair.text(1, inside).text(2, outside);
    options.message(23, &pair);
}

/// Checkpoints a container, then deletes it unless `leave_running` or `pre_dump` is set. Returns
/// non-fatal cleanup errors.
pub fn checkpoint(root: &Root, id: &ContainerId, options: &Options) -> Result<Vec<Error>> {
    let lock = root.open(id)?;
    let record = lock.record()?;
    match state::status(root, &record) {
        Status::Running | Status::Paused => {}
        status => {
            let reason = format!("Container cannot be checkpointed in {} state", status.as_str());
            return Err(Error::state(reason));
        }
    }
    let spec = lock.config()?;
    let namespaces = Namespaces::accept(&spec)?;
    let images = output_directory(&options.image_path, None)?;
    let work = output_directory(options.work_path(), outside(&namespaces.uid_mappings, 0))?;
    let mut message = options.message(DUMP_LOG, &images, &work);
    message
        .number(2, record.pid.into())
        .flag(3, options.leave_running || options.pre_dump)
        .text(13, &record.rootfs)
        .flag(15, options.pre_dump || options.parent_path.is_some());
    for mount in spec.mounts.iter().filter(|mount| is_bind(mount)) {
        let destination = clean(&mount.destination);
        external_mount(&mut message, &destination, &destination);
    }
    if let Some(cgroup) = &record.cgroup {
        for (inside, _) in cgroup_binds(&spec, &Cgroup::open(cgroup)?) {
            external_mount(&mut message, &inside, &inside);
        }
    }
    let linux = crate::namespaces::linux_of(&spec);
    for path in &linux.masked_paths {
        let seen = std::fs::metadata(format!("/proc/{}/root{path}", record.pid));
        if seen.is_ok_and(|seen| !seen.is_dir()) {
            external_mount(&mut message, path, "/dev/null");
        }
    }
    for (kind, name, path) in external_namespaces(&namespaces) {
        let found = std::fs::metadata(&path).during(|| format!("examine {path}"))?;
        let inode = std::os::unix::fs::MetadataExt::ino(&found);
        message.text(37, &format!("{}[{inode}]:{name}", kind.proc_name()));
    }
    if !options.pre_dump {
        let streams: Vec<String> = (0..3).map(|number| stream(record.pid, number)).collect();
        descriptors::save(images.as_fd(), &streams)?;
    }
    let kind = if options.pre_dump { Kind::PreDump } else { Kind::Dump };
    let inherit = [images.as_raw_fd(), work.as_raw_fd()];
    let mut status = options.status_fd.map(status_descriptor).transpose()?;
    criu::ask(kind, &message, &inherit, &options.work_path().join(DUMP_LOG), options.watched(), |answer, _| {
        // The caller waits for a zero byte or for the end of the pipe before it fetches pages.
        match status.take_if(|_| answer.notification == "status-ready") {
            Some(fd) => nix::unistd::write(fd, &[0]).map(drop).during(|| "write to --status-fd"),
            None => Ok(()),
        }
    })?;
    if options.leave_running || options.pre_dump {
        return Ok(Vec::new());
    }
    delete::destroy(lock, &record)
}

/// Takes the descriptor of `--status-fd`, and keeps CRIU from inheriting it.
fn status_descriptor(number: RawFd) -> Result<OwnedFd> {
    if !super::sys::process::is_inherited(number) {
        return Err(Error::state(format!("--status-fd {number} is not open: pass the write end of a pipe")));
    }
    let fd = super::sys::open::adopt(number).during(|| "take --status-fd")?;
    fcntl(&fd, FcntlArg::F_SETFD(FdFlag::FD_CLOEXEC)).during(|| "take --status-fd")?;
    Ok(fd)
}

/// Returns the destinations and sources of the bind mounts that make up a `cgroup` mount. In a
/// cgroup namespace there are none, because CRIU mounts the hierarchies itself.
fn cgroup_binds(spec: &Spec, cgroup: &Cgroup) -> Vec<(String, String)> {
    let mut binds = Vec::new();
    if crate::namespaces::linux_of(spec).namespaces.iter().any(|namespace| namespace.kind == "cgroup") {
        return binds;
    }
    for mount in spec.mounts.iter().filter(|mount| mount.kind.as_deref() == Some("cgroup")) {
        for location in cgroup.locations() {
            let name = location.mount.file_name().filter(|_| !cgroup.is_pure_v2()).unwrap_or_default();
            let inside = clean(&format!("{}/{}", mount.destination, name.display()));
            binds.push((inside, location.dir.display().to_string()));
        }
    }
    binds
}

fn is_bind(mount: &oci::spec::Mount) -> bool {
    mount.kind.as_deref() == Some("bind") || mount.options.iter().any(|word| word == "bind" || word == "rbind")
}

fn external_namespaces(namespaces: &Namespaces) -> Vec<(Namespace, &'static str, String)> {
    let external = |(kind, path): &(Namespace, String)| {
        let (_, name) = EXTERNAL.iter().find(|row| row.0 == *kind)?;
        Some((*kind, *name, path.clone()))
    };
    namespaces.join.iter().filter_map(external).collect()
}

/// Returns the link target of a process's file descriptor, such as `pipe:[123]`.
fn stream(pid: i32, number: u32) -> String {
    let link = std::fs::read_link(format!("/proc/{pid}/fd/{number}"));
    link.map(|path| path.display().to_string()).unwrap_or_default()
}

/// A restored container.
#[derive(Debug)]
pub struct Restored {
    /// The locked state directory.
    pub directory: Directory,
    pub record: Record,
    /// The container's init process, a child of the current process.
    pub spawned: Spawned,
    /// Warnings about parts of the configuration that could not be applied.
    pub warnings: Vec<String>,
}

/// Restores a container from a checkpoint.
pub fn restore(
    request: &Request,
    prepared: &Prepared,
    terminal: Option<OwnedFd>,
    options: &Options,
) -> Result<Restored> {
    let console = launch::console_for(prepared.plan.process.terminal, request.console_socket.as_deref(), terminal)?;
    let mut record = launch::record_of(prepared);
    // Call `bind_rootfs` before opening the image and work directories, because it enters a new
    // mount namespace. CRIU creates a mount in one of these directories, and that fails if the
    // descriptor was opened in another mount namespace.
    bind_rootfs(Path::new(&record.rootfs))?;
    let images = directory(&options.image_path)?;
    let work = output_directory(options.work_path(), outside(&prepared.container.namespaces.uid_mappings, 0))?;
    let directory = request.root.create(&request.id)?;
    let mut warnings = Vec::new();
    let made = rebuild(prepared, console, options, [&images, &work], &directory, &mut record, &mut warnings);
    let made = made.and_then(|spawned| {
        if let Some(path) = &request.pid_file {
            launch::write_pid_file(path, spawned.pid)?;
        }
        Ok(spawned)
    });
    match made {
        Ok(spawned) => Ok(Restored { directory, record, spawned, warnings }),
        Err(error) => {
            // Roll back the failed restore. Ignore a rollback error, because the restore error is
            // the one to report. `delete --force` can remove whatever is left.
            let _ = delete::roll_back(directory, &record);
            Err(error)
        }
    }
}

fn rebuild(
    prepared: &Prepared,
    console: Option<OwnedFd>,
    options: &Options,
    [images, work]: [&OwnedFd; 2],
    directory: &Directory,
    record: &mut Record,
    warnings: &mut Vec<String>,
) -> Result<Spawned> {
    let spec = &prepared.container.spec;
    directory.save_config(&prepared.config)?;
    let mut cgroup = prepared.cgroup.clone();
    record.cgroup = Some(cgroup.planned_state());
    directory.save(record)?;
    if let Err(refused) = cgroup.create() {
        record.cgroup = None;
        return Err(refused.into());
    }
    record.cgroup = Some(cgroup.state());
    directory.save(record)?;
    let mut message = options.message(RESTORE_LOG, images, work);
    message.text(13, &record.rootfs).flag(26, true);
    for location in cgroup.locations() {
        let mut place = Message::default();
        let names = location.controllers.join(",");
        if !names.is_empty() {
            place.text(1, &names);
        }
        let inside = location.dir.strip_prefix(&location.mount).unwrap_or(&location.dir);
        place.text(2, &format!("/{}", inside.display()));
        message.message(25, &place);
    }
    let mut inherit = vec![images.as_raw_fd(), work.as_raw_fd()];
    for (inside, dir) in cgroup_binds(spec, &cgroup) {
        external_mount(&mut message, &inside, &dir);
    }
    external_sources(prepared, spec, &mut message);
    let mut kept = Vec::new();
    for (_, name, path) in external_namespaces(&prepared.container.namespaces) {
        let flags = OFlag::O_RDONLY | OFlag::O_CLOEXEC;
        let fd = nix::fcntl::open(path.as_str(), flags, Mode::empty()).during(|| format!("open {path}"))?;
        inherit_as(&mut message, name, fd.as_raw_fd());
        inherit.push(fd.as_raw_fd());
        kept.push(fd);
    }
    let streams = descriptors::load(images.as_fd());
    for (number, stream) in (0..3).zip(&streams).filter(|(_, stream)| stream.starts_with("pipe:")) {
        inherit_as(&mut message, stream, number);
    }
    let log = options.work_path().join(RESTORE_LOG);
    let answer = criu::ask(Kind::Restore, &message, &inherit, &log, Some(&options.image_path), |answer, fd| {
        match (&console, fd) {
            (Some(socket), Some(master)) if answer.notification == "orphan-pts-master" => {
                console::send(socket.as_fd(), &master)
            }
            _ => Ok(()),
        }
    })?;
    record.pid = answer.pid;
    record.start_time = kernel::process::ProcessId::of(answer.pid).map_or(0, |init| init.start);
    let pidfd = pidfd_open(answer.pid).during(|| "open the restored process")?;
    directory.save(record)?;
    let resources = spec.linux.as_ref().and_then(|linux| linux.resources.clone()).unwrap_or_default();
    warnings.extend(cgroup.apply(&resources)?);
    Ok(Spawned { pid: answer.pid, pidfd })
}

fn external_sources(prepared: &Prepared, spec: &Spec, message: &mut Message) {
    for step in &prepared.plan.steps {
        let crate::plan::Step::Mount(mount) = step else { continue };
        if let Source::Bind { path, .. } = &mount.source {
            external_mount(message, &clean(&mount.destination), path);
        }
    }
    // A masked file is hidden by a bind mount of `/dev/null`, which the checkpoint records as an
    // external mount named `/dev/null`. Tell CRIU to restore such mounts from the host's
    // `/dev/null`.
    if spec.linux.iter().any(|linux| !linux.masked_paths.is_empty()) {
        external_mount(message, "/dev/null", "/dev/null");
    }
}

fn inherit_as(options: &mut Message, name: &str, fd: RawFd) {
    let mut pair = Message::default();
    pair.text(1, name).number(2, fd.into());
    options.message(27, &pair);
}

/// Bind-mounts the rootfs on itself, because CRIU requires a mount point. Uses a new mount
/// namespace, so the mount disappears when this process exits.
fn bind_rootfs(rootfs: &Path) -> Result<()> {
    let operation = || format!("bind mount {} on itself", rootfs.display());
    unshare(Namespace::Mount.flag()).during(operation)?;
    let slave = Attr { propagation: libc::MS_SLAVE, ..Attr::default() };
    mount::setattr_path(b"/", slave, true).during(operation)?;
    let none: Option<&str> = None;
    let flags = nix::mount::MsFlags::MS_BIND | nix::mount::MsFlags::MS_REC;
    nix::mount::mount(Some(rootfs), rootfs, none, flags, none).during(operation)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::{PermissionsExt, symlink};

    #[test]
    fn output_goes_only_to_a_closed_directory_without_links() {
        let path = std::env::temp_dir().join(format!("shoal-criu-output-{}", std::process::id()));
        output_directory(&path, None).expect("it is new");
        symlink("marker", path.join("parent")).expect("free");
        for (mode, is_accepted) in [(0o1777, false), (0o755, true)] {
            std::fs::set_permissions(&path, std::fs::Permissions::from_mode(mode)).expect("ours");
            assert_eq!(output_directory(&path, None).is_ok(), is_accepted);
        }
        if nix::unistd::geteuid().is_root() {
            let bundle = path.join("bundle");
            output_directory(&bundle, None).expect("it is new");
            std::os::unix::fs::chown(&bundle, Some(7), None).expect("root may");
            let accepted = [None, Some(8), Some(7)].map(|root| output_directory(&bundle, root).is_ok());
            assert_eq!(accepted, [false, false, true]);
        }
        symlink("marker", path.join("link")).expect("free");
        assert!(output_directory(&path, None).is_err());
        std::fs::remove_dir_all(&path).expect("ours");
    }
}
