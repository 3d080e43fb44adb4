//! `cp`: copies files between the host and a running or stopped container.
//!
//! The kernel resolves each container path inside the container's root, including mounts, in a
//! single system call. Neither symlinks nor concurrent directory swaps can therefore reach a host
//! file. No code from the container is executed or loaded.

pub(super) mod staged;

use super::{Container, Engine, Locked};
use crate::container::copy::{Place, TargetKind, place};
use crate::error::EngineError;
use crate::host::copy::{Merge, Owners, Unpacked};
use crate::host::rootfs::Rootfs;
use container::MountKind;
use image::layer::extract::{Extractor, Options, Whiteouts};
use image::layer::{diff, tar};
use nix::errno::Errno;
use nix::fcntl::{AtFlags, OFlag, openat, readlinkat};
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use nix::sys::stat::{FileStat, Mode, SFlag, fstatat, mkdirat};
use rustix::mount::{MoveMountFlags, OpenTreeFlags, move_mount, open_tree};
use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use text::error::chain;

/// Maximum number of symlinks followed in one path, as in the kernel.
const LINKS_MAX: usize = 40;

/// Options for `cp`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CopyOptions {
    /// Preserve owners and attributes (`-a`). Otherwise copies belong to root in the container and
    /// to the caller on the host.
    pub archive: bool,
    /// Follow the source path if it is a symlink (`-L`).
    pub follow: bool,
    /// In a tar archive of the root directory, start the names with `/`.
    pub absolute_root: bool,
}

/// Options for unpacking a tar archive into a container.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct UnpackOptions {
    /// Replace a directory with a file, or the reverse, instead of failing.
    pub replaces: bool,
    /// Unpack a directory through a symlink to a directory that the container has at its path.
    pub keeps_links: bool,
    /// Give the files to the container's user instead of the owners that the archive names.
    pub as_user: bool,
}

/// The metadata of a file in a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PathStat {
    pub size: i64,
    /// The file type and permissions, as in `stat(2)`.
    pub mode: u32,
    pub modified: text::time::Nanos,
    /// For a symlink, the absolute path in the container to which it finally leads.
    pub link_target: Option<PathBuf>,
}

/// The source or destination of a copy: a root directory (the host's or a container's) and a path
/// to resolve inside it.
struct End<'a> {
    root: &'a Rootfs,
    path: &'a Path,
}

/// A resolved path: its parent directory, its file name and, if it exists, its metadata.
struct ResolvedPath {
    parent: OwnedFd,
    name: OsString,
    stat: Option<FileStat>,
    /// The absolute path, after following a final symlink if that was requested.
    path: PathBuf,
}

impl ResolvedPath {
    fn is(&self, kind: SFlag) -> bool {
        self.stat.is_some_and(|stat| SFlag::from_bits_truncate(stat.st_mode) & SFlag::S_IFMT == kind)
    }

    fn target_kind(&self) -> TargetKind {
        match &self.stat {
            None => TargetKind::Nothing,
            Some(_) if self.is(SFlag::S_IFDIR) => TargetKind::Directory,
            Some(_) => TargetKind::File,
        }
    }

    fn directory(&self) -> io::Result<OwnedFd> {
        let flags = OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_RDONLY | OFlag::O_CLOEXEC;
        Ok(openat(&self.parent, self.name.as_os_str(), flags, Mode::empty())?)
    }
}

impl End<'_> {
    /// Returns true if the path refers to a directory's contents, as in `/dir/.`.
    fn is_content(&self) -> bool {
        self.path.as_os_str().as_bytes().ends_with(b"/.") || self.path == Path::new(".")
    }

    /// Returns true if the path's syntax requires a directory, as in `dir/`.
    fn is_directory(&self) -> bool {
        self.path.as_os_str().as_bytes().ends_with(b"/") || self.is_content()
    }

    /// Returns the last path component, or `None` for the root.
    fn name(&self) -> Option<&OsStr> {
        self.path.file_name()
    }

    /// Resolves the path inside the root. With `follow`, a final symlink is followed too.
    fn spot(&self, follow: bool) -> io::Result<ResolvedPath> {
        let flags = OFlag::O_PATH | OFlag::O_DIRECTORY;
        let mut path = Path::new("/").join(self.path);
        for _ in 0..LINKS_MAX {
            let Some(name) = path.file_name().map(OsStr::to_owned) else {
                // The path is `/` or ends in `..`, so it has no file name. Use the directory itself
                // as the parent, and `.` as the name.
                let parent = self.root.file(&path, flags)?;
                let stat = fstatat(&parent, ".", AtFlags::AT_SYMLINK_NOFOLLOW)?;
                return Ok(ResolvedPath { parent, name: ".".into(), stat: Some(stat), path });
            };
            let folder = path.parent().unwrap_or_else(|| Path::new("/")).to_owned();
            let parent = self.root.file(&folder, flags)?;
            let stat = match fstatat(&parent, name.as_os_str(), AtFlags::AT_SYMLINK_NOFOLLOW) {
                Ok(stat) => Some(stat),
                Err(Errno::ENOENT) => None,
                Err(error) => return Err(error.into()),
            };
            let spot = ResolvedPath { parent, name, stat, path };
            if !((follow || self.is_directory()) && spot.is(SFlag::S_IFLNK)) {
                return Ok(spot);
            }
            // The path is a symlink, so continue with its target. A relative target is joined to
            // the link's directory. An absolute target replaces the path, and is resolved inside
            // `self.root` like any other.
            path = folder.join(readlinkat(&spot.parent, spot.name.as_os_str())?);
        }
        Err(Errno::ELOOP.into())
    }
}

/// Copies `from` to `to` and returns the total size of the files in bytes.
fn copy(from: &End<'_>, to: &End<'_>, follow: bool, merge: Merge<'_>) -> io::Result<u64> {
    let refuse = |end: &End<'_>, reason: &str| io::Error::other(format!("{}: {reason}", end.path.display()));
    let of = |end: &End<'_>, error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", end.path.display()));
    let source = from.spot(follow).map_err(|error| of(from, error))?;
    if source.stat.is_none() {
        return Err(of(from, Errno::ENOENT.into()));
    }
    let is_directory = source.is(SFlag::S_IFDIR);
    if from.is_directory() && !is_directory {
        return Err(of(from, Errno::ENOTDIR.into()));
    }
    let target = to.spot(true).map_err(|error| of(to, error))?;
    let content = from.is_content() || from.name().is_none();
    let placed =
        place(is_directory, content, target.target_kind(), to.is_directory()).map_err(|reason| refuse(to, reason))?;
    let copied = match placed {
        Place::Content => merge.content(source.directory()?.as_fd(), target.directory()?.as_fd()),
        Place::Into => {
            let name = from.name().unwrap_or(&source.name);
            merge.entry(source.parent.as_fd(), &source.name, target.directory()?.as_fd(), name)
        }
        Place::As if is_directory => {
            mkdirat(&target.parent, target.name.as_os_str(), Mode::S_IRWXU).map_err(|error| of(to, error.into()))?;
            merge.whole(source.directory()?.as_fd(), target.directory()?.as_fd())
        }
        Place::As => merge.entry(source.parent.as_fd(), &source.name, target.parent.as_fd(), &target.name),
    };
    copied.map_err(|error| of(to, error))
}

impl Engine {
    /// Copies from a container to the host and returns the total size of the files in bytes.
    pub fn copy_out(&self, name: &str, path: &Path, to: &Path, options: CopyOptions) -> Result<u64, EngineError> {
        let step = || EngineError::io(format!("copy from container {name}"));
        let user = nix::unistd::geteuid().as_raw();
        let group = nix::unistd::getegid().as_raw();
        let own = move |_: u32, _: u32| (user, group);
        let to = absolute(to).map_err(EngineError::io("find the working directory"))?;
        if fs::metadata(&to).is_ok_and(|target| !target.is_file() && !target.is_dir()) {
            // Reject a special file such as `/dev/null` as the destination, because the copy would
            // replace it with a regular file.
            return Err(EngineError::Invalid(format!(
                "{} is a device, a pipe or a socket: copy to a file or directory, or use `-` for standard output",
                to.display()
            )));
        }
        self.in_root(name, false, |root, ids| {
            let host = Rootfs::open(Path::new("/"))?;
            // Map host ids back to the ids seen inside the container.
            let inside = move |user: u32, group: u32| ids.inside(user, group);
            let owners: Owners<'_> = if options.archive { &inside } else { &own };
            let merge = Merge { owners, attributes: options.archive, unpacked: None };
            copy(&End { root, path }, &End { root: &host, path: &to }, options.follow, merge)
        })?
        .map_err(step())
    }

    /// Copies from the host into a container and returns the total size of the files in bytes.
    pub fn copy_in(&self, name: &str, from: &Path, path: &Path, options: CopyOptions) -> Result<u64, EngineError> {
        let step = || EngineError::io(format!("copy to container {name}"));
        let from = absolute(from).map_err(EngineError::io("find the working directory"))?;
        self.in_root(name, true, |root, ids| {
            let host = Rootfs::open(Path::new("/"))?;
            let archive = move |user: u32, group: u32| ids.outside(user, group);
            let own = move |_: u32, _: u32| ids.outside(0, 0);
            let owners: Owners<'_> = if options.archive { &archive } else { &own };
            let merge = Merge { owners, attributes: options.archive, unpacked: None };
            copy(&End { root: &host, path: &from }, &End { root, path }, options.follow, merge)
        })?
        .map_err(step())
    }

    /// Returns the metadata of a file in a container. The inner error is about `path` itself, for
    /// example because it does not exist.
    pub fn stat_path(&self, name: &str, path: &Path) -> Result<io::Result<PathStat>, EngineError> {
        self.in_root(name, false, |root, _| {
            let end = End { root, path };
            let spot = end.spot(false)?;
            let stat = spot.stat.ok_or(Errno::ENOENT)?;
            if end.is_directory() && !spot.is(SFlag::S_IFDIR) {
                return Err(Errno::ENOTDIR.into());
            }
            // If the directory of a symlink's target is missing, report the target as written.
            let written = || readlinkat(&spot.parent, spot.name.as_os_str()).map(|to| spot.path.with_file_name(to));
            let target = || end.spot(true).map(|target| target.path).or_else(|_| written());
            let modified = i128::from(stat.st_mtime) * 1_000_000_000 + i128::from(stat.st_mtime_nsec);
            Ok(PathStat {
                size: stat.st_size,
                mode: stat.st_mode,
                modified: u64::try_from(modified).unwrap_or(0),
                link_target: spot.is(SFlag::S_IFLNK).then(target).transpose()?,
            })
        })
    }

    /// Writes a file or directory of a container to `out` as a tar archive.
    pub fn copy_out_tar(
        &self,
        name: &str,
        path: &Path,
        options: CopyOptions,
        out: impl Write + Send,
    ) -> Result<(), EngineError> {
        let step = || EngineError::io(format!("copy from container {name}"));
        self.in_root(name, false, |root, ids| {
            let from = End { root, path };
            let of = |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", path.display()));
            let spot = from.spot(options.follow).map_err(of)?;
            if spot.stat.is_none() {
                return Err(of(Errno::ENOENT.into()));
            }
            let label = match from.name() {
                // Docker's client expects absolute names in an archive of the root directory.
                None if options.absolute_root && !from.is_content() => OsStr::new("/."),
                Some(name) if !from.is_content() => name,
                _ => OsStr::new("."),
            };
            diff::write_entry(&spot.parent, &spot.name, label.as_bytes(), ids, out).map(|_| ())
        })?
        .map_err(step())
    }

    /// Unpacks a tar archive into a directory of a container.
    pub fn copy_in_tar(
        &self,
        name: &str,
        input: impl Read,
        path: &Path,
        options: UnpackOptions,
    ) -> Result<u64, EngineError> {
        let container = self.find(name)?;
        let step = || EngineError::io(format!("copy to container {name}"));
        // Unpack into a private staging directory first, then copy that into the container.
        sweep_unlocked(&container.data, DRAFT);
        let draft = container.data.join(format!("{DRAFT}{:016x}", u64::from_be_bytes(kernel::random::bytes())));
        fs::create_dir(&draft).map_err(EngineError::io(format!("create {}", draft.display())))?;
        // Lock the staging directory, because a concurrent `cp` deletes unlocked staging
        // directories as leftovers. If ours is deleted before we lock it, this copy fails with an
        // error.
        let held = File::open(&draft).and_then(|folder| folder.lock().map(|()| folder));
        let _held = held.map_err(EngineError::io(format!("lock {}", draft.display())))?;
        let copied = unpack(&draft, input).and_then(|(folder, implied)| {
            self.in_root(container.id(), true, |root, ids| {
                let to = End { root, path };
                let of = |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", path.display()));
                let spot = to.spot(true).map_err(of)?;
                if spot.target_kind() != TargetKind::Directory {
                    return Err(of(Errno::ENOTDIR.into()));
                }
                let owner = if options.as_user { user_of(&container, root)? } else { None };
                let owners = move |user: u32, group: u32| {
                    let (user, group) = owner.unwrap_or((user, group));
                    ids.outside(user, group)
                };
                let open = |below: &Path| root.file(&spot.path.join(below), OFlag::O_DIRECTORY);
                let unpacked = Unpacked {
                    implied: &implied,
                    open: &open,
                    replaces: options.replaces,
                    keeps_links: options.keeps_links,
                };
                let merge = Merge { owners: &owners, attributes: true, unpacked: Some(unpacked) };
                merge.content(folder.as_fd(), spot.directory()?.as_fd()).map_err(of)
            })?
            .map_err(step())
        });
        // Ignore a failure to remove the staging directory. It is deleted at the latest when the
        // container is removed.
        image::store::remove_tree(&draft).ok();
        copied
    }

    /// Calls `work` with the container's root directory (volumes included) and its id mappings.
    ///
    /// Set `writes` if `work` creates files. On an id-mapped rootfs, the files are then created as
    /// the container's root user, because the kernel refuses to create files for a uid that the
    /// mount does not map.
    fn in_root<T: Send>(
        &self,
        name: &str,
        writes: bool,
        work: impl FnOnce(&Rootfs, &diff::View) -> T + Send,
    ) -> Result<T, EngineError> {
        let container = self.find(name)?;
        let step = || EngineError::io(format!("create files as the owner of container {name}"));
        // A stopped container may get its range of ids only when its root is mounted.
        let work = |root: &Rootfs| {
            let ids = self.owners_view(&container);
            as_owner(if writes { self.mapped_from(&container) } else { 0 }, || work(root, &ids))
        };
        if container.state.status.is_active() && container.state.process.alive() {
            let process = PathBuf::from(format!("/proc/{}", container.state.process.pid));
            // The open namespace keeps the volumes mounted if the container exits during the copy.
            let _mounts = File::open(process.join("ns/mnt"));
            let root = Rootfs::open(&process.join("root"));
            // Check the process again. If it has exited, its PID may have been reused, and we may
            // have opened the root directory of an unrelated process.
            if !container.state.process.is_ending() {
                let root = root.map_err(EngineError::io(format!("open the root of container {name}")))?;
                return work(&root).map_err(step());
            }
        }
        let locked = self.lock(container.id())?;
        // The container is stopped. If `work` only reads, `in_stopped` releases the container's
        // lock once the rootfs is open, so that a slow copy does not block other commands.
        let done = self.in_stopped(locked, writes, work);
        self.release_unused(container.id())?;
        done?.map_err(step())
    }

    /// Calls `work` with the root directory of a stopped container. `work` runs on a temporary
    /// thread with a private mount namespace, so the volumes mounted for it are unmounted when the
    /// thread exits.
    fn in_stopped<T: Send>(
        &self,
        locked: Locked,
        writes: bool,
        work: impl FnOnce(&Rootfs) -> T + Send,
    ) -> Result<T, EngineError> {
        let container = &locked.container;
        fs::create_dir_all(&container.run).map_err(EngineError::io(format!("create {}", container.run.display())))?;
        let path = self.rootfs(container)?;
        let binds = self.binds(container, &path)?;
        let step = || EngineError::io(format!("open the root of container {}", container.name()));
        let owner = self.mapped_from(container);
        if container.state.started == 0 {
            as_owner(owner, || create_directories(&path, container, &binds)).map_err(step())?;
        }
        let userns = (owner > 0).then(|| self.user_namespace(container)).transpose()?;
        let read_only = container.record.config.read_only;
        let failed = step();
        let in_thread = move || {
            let root = view(&path, read_only, &binds, userns.as_ref())?;
            let _until_written = writes.then_some(locked);
            Ok(work(&root))
        };
        on_own_thread(in_thread).map_err(failed)
    }

    /// Returns the container's bind and volume mounts.
    fn binds(&self, container: &Container, rootfs: &Path) -> Result<Vec<TemporaryBind>, EngineError> {
        let volumes = self.volumes();
        let mut binds = Vec::new();
        for mount in &container.record.config.mounts {
            let source = match mount.kind {
                MountKind::Tmpfs => continue,
                MountKind::Bind => PathBuf::from(&mount.source),
                MountKind::Volume => match volumes.find(&mount.source) {
                    Ok(volume) => {
                        let folder = volumes.prepare(&volume)?;
                        // Do this now, because a start copies the image's files only into a volume
                        // that is still empty.
                        self.fill_volume(container, rootfs, mount, &volume)?;
                        folder
                    }
                    // Skip a volume that has been removed. It is created again when the container
                    // next starts.
                    Err(crate::volume::Error::NotFound { .. }) => continue,
                    Err(error) => return Err(error.into()),
                },
            };
            let part = PathBuf::from(&mount.subpath);
            let place = PathBuf::from(&mount.target);
            let is_own = source.starts_with(&self.roots.data) || source.starts_with(&self.roots.run);
            binds.push(TemporaryBind { source, part, place, read_only: mount.read_only, is_own });
        }
        Ok(binds)
    }
}

/// Runs `work` so that its new files belong to the host id `owner`, unless that is 0.
fn as_owner<T: Send>(owner: u32, work: impl FnOnce() -> T + Send) -> io::Result<T> {
    if owner == 0 {
        return Ok(work());
    }
    on_own_thread(|| kernel::user::make_files_as(owner, owner).map(|()| work()))
}

/// Runs `work` on a new thread whose stack is large enough for a deep tree.
fn on_own_thread<T: Send>(work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().stack_size(crate::WALK_STACK_BYTES).spawn_scoped(scope, work)?;
        thread.join().unwrap_or_else(|_| Err(io::Error::other("a worker thread panicked")))
    })
}

/// Returns the uid and gid of the container's user, or `None` if no user is configured.
fn user_of(container: &Container, root: &Rootfs) -> io::Result<Option<(u32, u32)>> {
    let user = container.record.user();
    if user.is_empty() {
        return Ok(None);
    }
    let account = crate::container::account::resolve(user, &[], &root.text("/etc/passwd")?, &root.text("/etc/group")?);
    account.map(|account| Some((account.user.uid, account.user.gid))).map_err(io::Error::other)
}

/// A bind mount placed on a stopped container's root during a copy.
struct TemporaryBind {
    source: PathBuf,
    /// The subdirectory of `source` to mount. If empty, `source` itself is mounted.
    part: PathBuf,
    place: PathBuf,
    read_only: bool,
    /// True for a source in shoal's directories. A user namespace sees it with mapped owners.
    is_own: bool,
}

/// Creates the working directory and the mount points that a container's first start would create,
/// so that files can be copied there before that start. Ignores errors: a copy to a directory that
/// is still missing fails by itself.
fn create_directories(rootfs: &Path, container: &Container, binds: &[TemporaryBind]) {
    let Ok(root) = Rootfs::open(rootfs) else { return };
    let places = binds.iter().filter(|bind| bind.source.is_dir()).map(|bind| bind.place.as_path());
    for place in places.chain([Path::new(container.record.workdir())]) {
        let mut parent = PathBuf::from("/");
        for name in place.iter().filter(|name| *name != "/") {
            if let Ok(folder) = root.file(&parent, OFlag::O_PATH | OFlag::O_DIRECTORY) {
                mkdirat(&folder, name, Mode::from_bits_truncate(0o755)).ok();
            }
            parent.push(name);
        }
    }
}

/// Moves this thread to a new mount namespace, creates the container's mounts there and opens its
/// root.
fn view(rootfs: &Path, read_only: bool, binds: &[TemporaryBind], userns: Option<&File>) -> io::Result<Rootfs> {
    unshare(CloneFlags::CLONE_NEWNS)?;
    let none = None::<&str>;
    mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none)?;
    if read_only {
        mount(Some(rootfs), rootfs, none, MsFlags::MS_BIND, none)?;
        mount(none, rootfs, none, MsFlags::MS_REMOUNT | MsFlags::MS_BIND | MsFlags::MS_RDONLY, none)?;
    }
    let root = Rootfs::open(rootfs)?;
    for TemporaryBind { source, part, place, read_only, is_own } in binds {
        let open = || root.file(place, OFlag::O_PATH);
        // Skip this mount if its mount point is missing, as that of a single file is before the
        // container's first start.
        let Ok(place) = open() else { continue };
        let path = |fd: &OwnedFd| format!("/proc/self/fd/{}", fd.as_raw_fd());
        let held = match part.as_os_str().is_empty() {
            true => None,
            false => Some(Rootfs::open(source)?.file(part, OFlag::O_PATH | OFlag::O_DIRECTORY)?),
        };
        let source = held.as_ref().map_or_else(|| source.clone(), |held| PathBuf::from(path(held)));
        if let Some(userns) = userns.filter(|_| *is_own) {
            let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::AT_RECURSIVE;
            let tree = open_tree(rustix::fs::CWD, &source, flags)?;
            kernel::mount::set_idmap(tree.as_fd(), userns.as_fd(), false)?;
            let flags = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | MoveMountFlags::MOVE_MOUNT_T_EMPTY_PATH;
            move_mount(&tree, "", &place, "", flags)?;
        } else {
            mount(Some(source.as_path()), path(&place).as_str(), none, MsFlags::MS_BIND | MsFlags::MS_REC, none)?;
        }
        if *read_only {
            let flags = MsFlags::MS_REMOUNT | MsFlags::MS_BIND | MsFlags::MS_RDONLY;
            mount(none, path(&open()?).as_str(), none, flags, none)?;
        }
    }
    Ok(root)
}

/// Name prefix of the tar staging directories in the container's data directory.
const DRAFT: &str = "cp-";

/// Removes the directories `prefix*` in `folder` that killed commands left. A running command holds
/// a lock on its directory.
pub(super) fn sweep_unlocked(folder: &Path, prefix: &str) {
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        if entry.file_name().as_encoded_bytes().starts_with(prefix.as_bytes())
            && let Ok(left) = File::open(entry.path())
            && left.try_lock().is_ok()
        {
            // Ignore errors, because a concurrent `cp` may be removing the same directory.
            image::store::remove_tree(&entry.path()).ok();
        }
    }
}

/// Unpacks a tar archive into the staging directory `draft`. Returns the open staging directory and
/// the inode numbers of implicitly created directories (parents that the archive does not list).
fn unpack(draft: &Path, input: impl Read) -> Result<(File, BTreeSet<u64>), EngineError> {
    let step = || EngineError::io("unpack the tar archive");
    let folder = File::open(draft).map_err(step())?;
    let into: OwnedFd = folder.try_clone().map_err(step())?.into();
    let options = Options { whiteouts: Whiteouts::Keep, owners: nix::unistd::geteuid().is_root() };
    let mut reader = tar::Reader::new(input);
    let mut extractor = Extractor::new(into, options);
    extractor.layer(&mut reader).map_err(|error| step()(io::Error::other(chain(&error))))?;
    Ok((folder, extractor.implied_inodes()))
}

/// Makes a path absolute, preserving a trailing `/` or `/.`, which matters to `cp`.
fn absolute(path: &Path) -> io::Result<PathBuf> {
    if path.is_absolute() {
        return Ok(path.to_owned());
    }
    Ok(std::env::current_dir()?.join(path))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Creates a container root and a host directory, with symlinks that try to escape the root.
    fn scratch(name: &str) -> PathBuf {
        let scratch = std::env::temp_dir().join(format!("shoal-cp-{}-{name}", std::process::id()));
        fs::create_dir_all(scratch.join("root/tmp")).unwrap();
        fs::create_dir_all(scratch.join("host")).unwrap();
        fs::write(scratch.join("host/secret"), "secret").unwrap();
        std::os::unix::fs::symlink(scratch.join("host"), scratch.join("root/out")).unwrap();
        std::os::unix::fs::symlink("../../../../../../../../etc", scratch.join("root/up")).unwrap();
        scratch
    }

    fn to(scratch: &Path, path: &str, source: &Path) -> io::Result<u64> {
        let root = Rootfs::open(&scratch.join("root")).unwrap();
        let host = Rootfs::open(Path::new("/")).unwrap();
        let merge = Merge { owners: &|user, group| (user, group), attributes: false, unpacked: None };
        copy(&End { root: &host, path: source }, &End { root: &root, path: Path::new(path) }, false, merge)
    }

    #[test]
    fn symlinks_cannot_escape_the_container() {
        let scratch = scratch("links");
        let source = scratch.join("given");
        fs::write(&source, "given").unwrap();
        // `/out` is an absolute symlink and `/up` a symlink through `..`. Both must resolve inside
        // the container's root, where their targets do not exist, so the copies fail.
        assert!(to(&scratch, "/out/file", &source).is_err());
        assert!(to(&scratch, "/up/file", &source).is_err());
        assert!(!scratch.join("host/file").exists());
        fs::create_dir(scratch.join("root/etc")).unwrap();
        to(&scratch, "/up/file", &source).unwrap();
        assert_eq!(fs::read_to_string(scratch.join("root/etc/file")).unwrap(), "given");
        // A destination symlink is followed inside the root, and its target is replaced.
        std::os::unix::fs::symlink("/etc/file", scratch.join("root/tmp/link")).unwrap();
        fs::write(&source, "again").unwrap();
        to(&scratch, "/tmp/link", &source).unwrap();
        assert_eq!(fs::read_to_string(scratch.join("root/etc/file")).unwrap(), "again");
        assert!(scratch.join("root/tmp/link").is_symlink());
        fs::remove_dir_all(scratch).unwrap();
    }

    #[test]
    fn trees_are_merged_and_type_conflicts_fail() {
        let scratch = scratch("merge");
        let source = scratch.join("tree");
        fs::create_dir_all(source.join("sub")).unwrap();
        fs::write(source.join("sub/file"), "new").unwrap();
        fs::hard_link(source.join("sub/file"), source.join("twin")).unwrap();
        std::os::unix::fs::symlink("sub", source.join("link")).unwrap();
        to(&scratch, "/tmp/tree", &source).unwrap();
        let copied = scratch.join("root/tmp/tree");
        assert_eq!(fs::read_to_string(copied.join("twin")).unwrap(), "new");
        assert!(copied.join("link").is_symlink());
        // Copy the directory again, merging it with the existing copy. Then copy `source/.`, which
        // must copy only the directory's contents.
        to(&scratch, "/tmp", &source).unwrap();
        to(&scratch, "/tmp", &source.join(".")).unwrap();
        assert!(!copied.join("tree").exists() && scratch.join("root/tmp/twin").exists());
        // Copying a file over a directory fails, as does copying a directory over a symlink.
        fs::remove_file(scratch.join("root/tmp/twin")).unwrap();
        fs::create_dir(scratch.join("root/tmp/twin")).unwrap();
        assert!(to(&scratch, "/tmp", &source.join(".")).is_err());
        fs::remove_dir(scratch.join("root/tmp/twin")).unwrap();
        fs::remove_dir_all(scratch.join("root/tmp/sub")).unwrap();
        std::os::unix::fs::symlink(scratch.join("host"), scratch.join("root/tmp/sub")).unwrap();
        assert!(to(&scratch, "/tmp", &source.join(".")).is_err());
        assert!(!scratch.join("host/file").exists());
        fs::remove_dir_all(scratch).unwrap();
    }
}
