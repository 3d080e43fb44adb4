//! Builds a container's file system: mounts, device nodes, symlinks, masked and read-only paths,
//! and the switch to the new root.
//!
//! This runs in the child's mount namespace while `/` is still the host's root. Mounts are
//! configured while detached and then attached in one call. Paths inside the rootfs are resolved
//! through [`RootDir`].

pub mod cgroup_mount;

use std::ffi::OsString;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, AtFlags, OFlag, readlinkat};
use nix::sys::stat::{Mode, SFlag, makedev, mknodat};
use nix::sys::statfs::{PROC_SUPER_MAGIC, fstatfs};
use nix::sys::statvfs::{FsFlags, fstatvfs};
use nix::unistd::{UnlinkatFlags, fchdir, fchownat, symlinkat, unlinkat};

use self::cgroup_mount::Known;
use super::super::root_dir::{RootDir, is_directory, path_in_rootfs, stat};
use super::super::sys::mount::{self, Attr};
use super::super::unsupported::{self, lacking};
use super::views::Views;
use crate::error::{During, Error, Result};
use crate::namespaces::{Kind, Namespaces};
use crate::plan::Entry;
use crate::plan::devices::Node;
use crate::plan::mount_options::{Propagation, PropagationFlag};
use crate::plan::mounts::{Mount, Source};
use text::path::clean;

/// A container's mount tree during setup.
#[derive(Debug)]
pub struct Tree {
    root_dir: RootDir,
    /// Bind mount sources opened by the parent, indexed like `mounts`.
    sources: Vec<Option<OwnedFd>>,
    /// The host's `/dev/null`, used to mask files.
    null: Option<OwnedFd>,
    /// An empty read-only tmpfs, shared by all masked directories.
    empty: Option<OwnedFd>,
    /// The container's procfs and sysfs mounts, kept open so that paths inside them can be masked
    /// safely.
    views: Views,
    /// The roots of the tmpfs and procfs instances that were created for the container.
    private_roots: Vec<mount::FileId>,
    /// True if mounts made in the container's rootfs would still propagate to the host.
    shared: bool,
    /// Cached information about the host's cgroup mounts.
    cgroups: Known,
    /// The SELinux mount label for file systems that the runtime creates on its own, such as the
    /// tmpfs over masked directories. Mounts from `config.json` already have the label in their
    /// options.
    label: Option<String>,
    /// The path of the root file system on the host.
    rootfs: PathBuf,
    /// True if the container has a user namespace. Bind mounts must then keep the restrictive flags
    /// of their source, such as `ro` and `nosuid`.
    keeps_flags: bool,
}

const RDONLY: Attr = Attr { set: libc::MOUNT_ATTR_RDONLY, clear: 0, propagation: 0 };

/// Starts building the container's mount tree: sets the mount propagation between host and
/// container, and bind-mounts the rootfs on itself. Later steps may change the current directory
/// until [`Tree::enter`] is called.
///
/// `opened` is a bind mount of the rootfs that the parent created. It is used if this process lacks
/// permission to open the rootfs by path.
pub fn begin(
    propagation: Option<Propagation>,
    rootfs: &Path,
    opened: Option<OwnedFd>,
    sources: Vec<Option<OwnedFd>>,
    cgroups: Known,
) -> Result<Tree> {
    let operation = || format!("open the root file system {}", rootfs.display());
    let flags = OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
    let directory = match (nix::fcntl::open(rootfs, flags, Mode::empty()), propagation, opened) {
        (Err(Errno::EACCES), Some(propagation), Some(tree)) => {
            return begin_opened(propagation, tree, sources, cgroups);
        }
        (directory, ..) => directory.during(operation)?,
    };
    let mut shared = false;
    let root = match propagation {
        None => directory,
        Some(propagation) => {
            mount::setattr_path(b"/", propagation.attr(), true).during(|| "set the propagation of /")?;
            if propagation.flag == PropagationFlag::Shared {
                shared = true;
                make_parent_private(rootfs)?;
            }
            let operation = || format!("bind mount {} on itself", rootfs.display());
            let tree = mount::clone_tree(directory.as_fd(), b"", true).during(operation)?;
            mount::attach(tree.as_fd(), directory.as_fd()).during(operation)?;
            tree
        }
    };
    Ok(Tree { shared, ..Tree::of(RootDir::new(root), sources, cgroups) })
}

/// Like [`begin`], but for a rootfs that this process may not open by path. Attaches the detached
/// rootfs mount `tree` on top of `/`. Host paths still resolve afterwards, because mounting over
/// `/` does not change this process's root directory.
fn begin_opened(
    propagation: Propagation,
    tree: OwnedFd,
    sources: Vec<Option<OwnedFd>>,
    cgroups: Known,
) -> Result<Tree> {
    let operation = || "attach the root file system opened by the parent process";
    mount::setattr_path(b"/", propagation.attr(), true).during(|| "set the propagation of /")?;
    let shared = propagation.flag == PropagationFlag::Shared;
    if shared {
        make_parent_private(Path::new("/"))?;
    }
    let flags = OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
    let top = nix::fcntl::open("/", flags, Mode::empty()).during(operation)?;
    mount::attach(tree.as_fd(), top.as_fd()).during(operation)?;
    Ok(Tree { shared, ..Tree::of(RootDir::new(tree), sources, cgroups) })
}

/// Makes the mount that contains `rootfs` private. pivot_root(2) requires this, and it keeps the
/// rootfs mount from propagating to the host.
fn make_parent_private(rootfs: &Path) -> Result<()> {
    let private = Attr { propagation: libc::MS_PRIVATE, ..Attr::default() };
    for path in rootfs.ancestors() {
        match mount::setattr_path(path.as_os_str().as_encoded_bytes(), private, false) {
            // EINVAL means that `path` is not a mount point, so continue with its parent directory.
            Err(Errno::EINVAL) => {}
            answer => return answer.during(|| format!("make the mount on {} private", path.display())),
        }
    }
    Ok(())
}

impl Tree {
    /// Creates a `Tree` for an existing container. The calling process must be inside it.
    pub fn inside(root: OwnedFd, sources: Vec<Option<OwnedFd>>) -> Self {
        Self::of(RootDir::new(root), sources, Known::default())
    }

    fn of(root_dir: RootDir, sources: Vec<Option<OwnedFd>>, cgroups: Known) -> Self {
        Self {
            root_dir,
            sources,
            cgroups,
            null: None,
            empty: None,
            views: Views::default(),
            private_roots: Vec::new(),
            shared: false,
            label: None,
            rootfs: PathBuf::new(),
            keeps_flags: false,
        }
    }

    /// Records the host path of the rootfs and whether the container has a user namespace. Both
    /// affect how bind mounts are created.
    pub fn for_container(self, namespaces: &Namespaces, rootfs: &Path) -> Self {
        Self { keeps_flags: namespaces.has(Kind::User), rootfs: rootfs.to_owned(), ..self }
    }

    /// Sets the SELinux `mountLabel`. Fails if a label is given but the host has no SELinux.
    pub fn labelled(self, label: Option<&String>) -> Result<Self> {
        match label.filter(|label| !label.is_empty()) {
            Some(label) if !selinux_is_there() => Err(lacking(("SELinux", "mountLabel", label))),
            label => Ok(Self { label: label.cloned(), ..self }),
        }
    }

    /// Returns the given mount options, plus a `context` option with the container's SELinux mount
    /// label if it has one.
    pub fn options(&self, own: &[(&str, &str)]) -> Vec<(String, Option<String>)> {
        let label = self.label.as_deref().map(|label| ("context", label));
        own.iter().copied().chain(label).map(|(key, value)| (key.to_owned(), Some(value.to_owned()))).collect()
    }

    /// Returns the cached information about the host's cgroup mounts.
    pub fn cgroups(&mut self) -> &mut Known {
        &mut self.cgroups
    }

    /// Returns the handle that resolves paths inside the rootfs.
    pub fn root_dir(&self) -> &RootDir {
        &self.root_dir
    }

    /// Creates and attaches one mount.
    pub fn mount(&mut self, wanted: &Mount) -> Result<()> {
        let operation = || wanted.describe();
        let detached = match &wanted.source {
            Source::Filesystem { kind, source, options } => self.filesystem(wanted, kind, source, options)?,
            Source::Bind { path, recursive } => match self.sources.get_mut(wanted.index).and_then(Option::take) {
                Some(prepared) => prepared,
                None => self.source(path, *recursive).during(operation)?,
            },
            Source::Existing { options } => return self.remount(wanted, options),
            Source::Cgroup { namespace, unified } => {
                return cgroup_mount::mount(self, wanted, *namespace, *unified);
            }
        };
        self.place(wanted, &detached)?;
        if matches!(&wanted.source, Source::Filesystem { kind, .. } if kind == "tmpfs" || kind == "proc") {
            self.private_roots.extend(mount::file_id(detached.as_fd(), "").ok());
        }
        match &wanted.source {
            Source::Filesystem { kind, .. } if is_kernel_view(kind) => self.views.add(&wanted.destination, detached),
            Source::Bind { .. } if clean(&wanted.destination) == "/proc" => {
                self.views.add(&wanted.destination, detached);
            }
            _ => {}
        }
        Ok(())
    }

    /// Changes an existing mount, but never a file system that the host may use too.
    fn remount(&self, wanted: &Mount, options: &[(String, Option<String>)]) -> Result<()> {
        let operation = || wanted.describe();
        let refuse = |reason: &str| Err(Error::refusal(format!("mounts[{}]", wanted.index), reason));
        // A link in the image could lead to another mount, which would lose its restrictions.
        let target = match self.root_dir.open_plain(&wanted.destination, libc::O_PATH) {
            Err(Errno::ELOOP) => return refuse("remount follows no symbolic link: name the mount point itself"),
            found => found.during(operation)?,
        };
        if self.keeps_flags && wanted.recursive_attr.clear != 0 {
            return refuse("remount cannot clear flags recursively in a user namespace: name each mount");
        }
        if !options.is_empty() {
            if !self.private_roots.contains(&mount::file_id(target.as_fd(), "").during(operation)?) {
                return refuse("remount changes file system options only of the container's own tmpfs or procfs");
            }
            mount::reconfigure(target.as_fd(), options).during(operation)?;
        }
        self.set_attributes(&target, wanted)?;
        if !wanted.recursive_attr.is_empty() {
            mount::setattr(target.as_fd(), wanted.recursive_attr, true).during(operation)?;
        }
        set_propagation(&target, wanted)
    }

    /// Opens the source of an id-mapped mount, unless the parent has prepared it. The caller must
    /// have the ids of the returned mount mapped before it calls [`Tree::mount`].
    pub fn open_unmapped(&mut self, wanted: &Mount) -> Result<Option<&OwnedFd>> {
        let (Source::Bind { path, recursive }, Some(_)) = (&wanted.source, &wanted.idmap) else { return Ok(None) };
        self.sources.resize_with(self.sources.len().max(wanted.index + 1), || None);
        if self.sources[wanted.index].is_some() {
            return Ok(None);
        }
        self.sources[wanted.index] = Some(self.source(path, *recursive).during(|| wanted.describe())?);
        Ok(self.sources[wanted.index].as_ref())
    }

    /// Returns a detached bind mount of the host path `path`.
    ///
    /// A path inside the rootfs is resolved there, so that the image's symlinks cannot lead to the
    /// host's files.
    fn source(&self, path: &str, recursive: bool) -> nix::Result<OwnedFd> {
        match path_in_rootfs(path, &self.rootfs) {
            Some(inside) => {
                let source = self.root_dir.open(&inside, libc::O_PATH)?;
                mount::clone_tree(source.as_fd(), b"", recursive)
            }
            None => mount::clone_tree(AT_FDCWD, path.as_bytes(), recursive),
        }
    }

    /// Sets the attributes of a detached mount and attaches it at its destination.
    pub fn place(&mut self, wanted: &Mount, detached: &OwnedFd) -> Result<()> {
        let operation = || wanted.describe();
        // Only bind mounts and `tmpcopyup` mounts need their attributes set here. Other mounts
        // already received them from fsmount(2).
        if (wanted.is_bind() || wanted.copy_up) && (wanted.replaces_source_flags || !wanted.attr.is_empty()) {
            self.set_attributes(detached, wanted)?;
        }
        let mut kept = 0;
        if !wanted.recursive_attr.is_empty() {
            let mut attr = wanted.recursive_attr;
            if self.keeps_flags && wanted.is_bind() {
                refuse_lifting_locked_flags(detached, attr, wanted)?;
                kept = attr.clear & LOCKED.iter().fold(0, |all: u64, row| all | row.0);
                attr.clear &= !kept;
            }
            mount::setattr(detached.as_fd(), attr, true).during(operation)?;
        }
        if wanted.is_bind() && clean(&wanted.destination) == "/" {
            self.cover(wanted, detached)?;
            return refuse_kept_flags(detached, kept, wanted);
        }
        let target = self.target(wanted, detached)?;
        mount::attach(detached.as_fd(), target.as_fd()).during(operation)?;
        refuse_kept_flags(detached, kept, wanted)?;
        self.views.cover(&wanted.destination);
        set_propagation(detached, wanted)
    }

    /// Sets the flags of a bind mount. As in runc, the source's `ro`, `nosuid`, `nodev` and
    /// `noexec` flags are cleared unless the mount options repeat them. If the kernel forbids
    /// clearing them, as in a user namespace, only the flags named in the options are changed.
    fn set_attributes(&self, detached: &OwnedFd, wanted: &Mount) -> Result<()> {
        const REPLACED: u64 =
            libc::MOUNT_ATTR_RDONLY | libc::MOUNT_ATTR_NOSUID | libc::MOUNT_ATTR_NODEV | libc::MOUNT_ATTR_NOEXEC;
        let mut requested = wanted.attr;
        if requested.clear & libc::MOUNT_ATTR__ATIME != 0 {
            // If the mount options choose an atime mode, also clear a `nodiratime` flag inherited
            // from the source mount, unless the options set that flag too.
            requested.clear |= libc::MOUNT_ATTR_NODIRATIME & !requested.set;
        }
        let set = |attr: Attr| {
            // The kernel never locks `nosymfollow`, but rejects the attribute before Linux 5.14.
            let clear = attr.clear | libc::MOUNT_ATTR_NOSYMFOLLOW & !attr.set;
            match mount::setattr(detached.as_fd(), Attr { clear, ..attr }, false) {
                Err(Errno::EINVAL) => mount::setattr(detached.as_fd(), attr, false),
                done => done,
            }
        };
        // A container in a user namespace must not lift restrictions such as `ro` or `nosuid` that
        // the host's source mount has. The kernel enforces this only if the container opened the
        // source itself. Here the privileged parent process may have opened it, so the runtime has
        // to do the check.
        if self.keeps_flags {
            refuse_lifting_locked_flags(detached, requested, wanted)?;
            return set(requested).during(|| wanted.describe());
        }
        let all = Attr { clear: requested.clear | REPLACED & !requested.set, ..requested };
        match set(all) {
            Err(Errno::EPERM) => set(requested),
            done => done,
        }
        .during(|| wanted.describe())
    }

    /// Handles a bind mount whose destination is `/`. The mount covers the rootfs and becomes the
    /// root for all later setup steps.
    fn cover(&mut self, wanted: &Mount, detached: &OwnedFd) -> Result<()> {
        let operation = || wanted.describe();
        if !is_directory(detached.as_fd()).during(operation)? {
            return Err(Error::refusal(
                format!("mounts[{}].source", wanted.index),
                "must be a directory to be mounted on /",
            ));
        }
        if self.shared {
            // Turn off mount propagation to the host first. Otherwise the new mount on `/`, and all
            // later mounts below it, would also appear on the host.
            let private = Attr { propagation: libc::MS_PRIVATE, ..Attr::default() };
            mount::setattr(self.root_dir.root(), private, false).during(operation)?;
            let slave = Attr { propagation: libc::MS_SLAVE, ..Attr::default() };
            mount::setattr(detached.as_fd(), slave, true).during(operation)?;
        }
        mount::attach(detached.as_fd(), self.root_dir.root()).during(operation)?;
        set_propagation(detached, wanted)?;
        self.views.cover("/");
        self.root_dir = RootDir::new(detached.try_clone().during(operation)?);
        Ok(())
    }

    fn filesystem(
        &mut self,
        wanted: &Mount,
        kind: &str,
        source: &str,
        options: &[(String, Option<String>)],
    ) -> Result<OwnedFd> {
        let attr = if wanted.copy_up { 0 } else { wanted.attr.set };
        let mode = self.covered_mode(wanted, kind, options);
        let with_mode = mode.map(|mode| [options, &[("mode".to_owned(), Some(mode))]].concat());
        let made = filesystem(kind, source, with_mode.as_deref().unwrap_or(options), attr);
        match made {
            // If mounting sysfs or mqueue is denied, bind-mount the host's instead. The kernel
            // allows a new sysfs mount only if the container's user namespace owns its network
            // namespace. For mqueue, it must own the IPC namespace.
            Err(Error::Failed { errno: libc::EPERM, .. }) if kind == "sysfs" => self.instead("/sys", wanted),
            Err(Error::Failed { errno: libc::EPERM, .. }) if kind == "mqueue" => self.instead("/dev/mqueue", wanted),
            // Set the SELinux label of mqueue through an xattr. The `context` mount option does not
            // work, because the kernel already created the superblock together with the IPC
            // namespace.
            Ok(detached) if kind == "mqueue" => {
                self.label_root(&detached).during(|| format!("label {}", wanted.destination))?;
                Ok(detached)
            }
            Ok(detached) if wanted.copy_up => {
                let flags = libc::O_RDONLY | libc::O_DIRECTORY;
                if self.root_dir.open(&wanted.destination, flags).is_ok() {
                    let old = self.open_target(wanted, flags)?;
                    super::super::copy_up::copy(&old, &detached)
                        .during(|| format!("copy {} into its tmpfs", wanted.destination))?;
                }
                Ok(detached)
            }
            Err(Error::Failed { operation, errno }) => {
                let operation = format!("{}{}", wanted.describe(), operation);
                Err(Error::Failed { operation, errno })
            }
            made => made,
        }
    }

    /// Sets the container's SELinux label on the root of a mount, if the policy supports labels
    /// there.
    fn label_root(&self, detached: &OwnedFd) -> nix::Result<()> {
        let Some(label) = &self.label else { return Ok(()) };
        let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
        let root = nix::fcntl::openat(detached, ".", flags, Mode::empty())?;
        match mount::set_label(root.as_fd(), label) {
            Err(Errno::EOPNOTSUPP) => Ok(()),
            answer => answer,
        }
    }

    /// For a tmpfs without a `mode` option, returns the mode of the directory it covers, so that a
    /// private directory stays private.
    fn covered_mode(&self, wanted: &Mount, kind: &str, options: &[(String, Option<String>)]) -> Option<String> {
        if kind != "tmpfs" || options.iter().any(|(key, _)| key == "mode") {
            return None;
        }
        let covered = self.root_dir.open(&wanted.destination, libc::O_PATH | libc::O_DIRECTORY).ok()?;
        stat(covered.as_fd()).ok().map(|found| format!("{:o}", found.st_mode & 0o7777))
    }

    fn instead(&self, path: &str, wanted: &Mount) -> Result<OwnedFd> {
        let tree = mount::clone_tree(AT_FDCWD, path.as_bytes(), true).during(|| wanted.describe())?;
        mount::setattr(tree.as_fd(), wanted.attr, true).during(|| wanted.describe())?;
        Ok(tree)
    }

    /// Opens the mount point, creating the directory or file if missing.
    fn target(&self, wanted: &Mount, detached: &OwnedFd) -> Result<OwnedFd> {
        let path = &wanted.destination;
        let operation = || wanted.describe();
        if let Source::Filesystem { kind, .. } = &wanted.source
            && is_kernel_view(kind)
        {
            // Refuse to mount procfs or sysfs through a symlink. A malicious image could make
            // `/proc` a symlink to redirect later writes to it (CVE-2019-18837).
            return match self.root_dir.plain_directory(&clean(path), 0o755) {
                Err(Errno::ELOOP) => Err(Error::refusal(
                    format!("mounts[{}].destination", wanted.index),
                    format!("filesystem {kind:?} must be mounted on ordinary directory, and {path} is a symbolic link"),
                )),
                found => found.during(operation),
            };
        }
        if wanted.is_bind() && super::super::root_dir::is_directory(detached.as_fd()).is_ok_and(|is| !is) {
            self.root_dir.file(path).during(operation)?;
            return self.open_target(wanted, libc::O_PATH);
        }
        if clean(path) == "/proc" {
            let kind = fstatfs(detached).during(operation)?.filesystem_type();
            if kind != PROC_SUPER_MAGIC {
                return Err(Error::refusal(format!("mounts[{}].source", wanted.index), "is not a procfs"));
            }
        }
        self.root_dir.directory(path, 0o755).during(operation)?;
        self.open_target(wanted, libc::O_PATH | libc::O_DIRECTORY)
    }

    /// Opens an existing mount point, unless symlinks lead it to a forbidden place.
    fn open_target(&self, wanted: &Mount, flags: i32) -> Result<OwnedFd> {
        let operation = || wanted.describe();
        match self.root_dir.open_plain(&wanted.destination, flags) {
            Err(Errno::ELOOP) => {}
            found => return found.during(operation),
        }
        let resolved = self.root_dir.resolve(&wanted.destination).during(operation)?;
        wanted.check_resolved(&resolved)?;
        self.root_dir.open_plain(&resolved, flags).during(operation)
    }

    /// Creates a device node.
    pub fn device(&mut self, node: &Node) -> Result<()> {
        let operation = || format!("create the device {}", node.path);
        // Always create a FIFO with mknod, even if devices are bind-mounted from the host, because
        // creating a FIFO needs no privileges.
        if node.bind && node.kind != libc::S_IFIFO {
            return self.bind_device(node).during(operation);
        }
        let number = makedev(node.major, node.minor);
        let kind = SFlag::from_bits_truncate(node.kind);
        let mode = Mode::from_bits_truncate(node.mode);
        let (parent, name) = self.root_dir.parent(&node.path).during(operation)?;
        match mknodat(&parent, name, kind, mode, number) {
            Ok(()) => {}
            Err(Errno::EEXIST) => {
                let found = nix::sys::stat::fstatat(&parent, name, AtFlags::AT_SYMLINK_NOFOLLOW).during(operation)?;
                if found.st_mode & libc::S_IFMT == node.kind && (found.st_rdev == number || node.kind == libc::S_IFIFO)
                {
                    return Ok(());
                }
                unlinkat(&parent, name, UnlinkatFlags::NoRemoveDir).during(operation)?;
                mknodat(&parent, name, kind, mode, number).during(operation)?;
            }
            // Without CAP_MKNOD, for example when nested in a container, bind the host's node
            // instead.
            Err(Errno::EPERM) if node.kind != libc::S_IFIFO => return self.bind_device(node).during(operation),
            Err(errno) => return Err(errno).during(operation),
        }
        if (node.uid, node.gid) != (0, 0) {
            let uid = nix::unistd::Uid::from_raw(node.uid);
            let gid = nix::unistd::Gid::from_raw(node.gid);
            fchownat(&parent, name, Some(uid), Some(gid), AtFlags::AT_SYMLINK_NOFOLLOW).during(operation)?;
        }
        Ok(())
    }

    fn bind_device(&mut self, node: &Node) -> nix::Result<()> {
        let detached = mount::clone_tree(AT_FDCWD, node.path.as_bytes(), false)?;
        let found = stat(detached.as_fd())?;
        if found.st_mode & libc::S_IFMT != node.kind || found.st_rdev != makedev(node.major, node.minor) {
            return Err(Errno::ENODEV);
        }
        let target = self.root_dir.file(&node.path)?;
        mount::attach(detached.as_fd(), target.as_fd())
    }

    /// Creates a symlink.
    pub fn link(&mut self, target: &str, path: &str, replace: bool) -> Result<()> {
        let operation = || format!("create the link {path}");
        let (parent, name) = self.root_dir.parent(path).during(operation)?;
        match symlinkat(target, &parent, name) {
            Err(Errno::EEXIST) if replace && readlinkat(&parent, name).is_ok_and(|there| there == target) => Ok(()),
            Err(Errno::EEXIST) if replace => {
                unlinkat(&parent, name, UnlinkatFlags::NoRemoveDir).during(operation)?;
                symlinkat(target, &parent, name).during(operation)
            }
            Err(Errno::EEXIST) => Ok(()),
            made => made.during(operation),
        }
    }

    /// Creates the working directory if it is missing.
    pub fn working_directory(&self, path: &str) -> Result<()> {
        if path == "/" {
            return Ok(());
        }
        self.root_dir.directory(path, 0o755).map(drop).during(|| format!("create the working directory {path}"))
    }

    /// Opens `path`, or returns `None` if it does not exist.
    fn there(&mut self, path: &str) -> nix::Result<Option<OwnedFd>> {
        match self.views.open(path).unwrap_or_else(|| self.root_dir.open(path, libc::O_PATH)) {
            Err(Errno::ENOENT | Errno::ENOTDIR) => Ok(None),
            found => found.map(Some),
        }
    }

    /// Makes the mount at `path` read-only. Call this after creating everything inside it.
    pub fn readonly_mount(&mut self, path: &str) -> Result<()> {
        let operation = || format!("make the mount on {path} read-only");
        let root = self.root_dir.open(path, libc::O_PATH | libc::O_DIRECTORY).during(operation)?;
        mount::setattr(root.as_fd(), RDONLY, false).during(operation)?;
        Ok(())
    }

    /// Makes one path read-only.
    pub fn readonly_path(&mut self, path: &str) -> Result<()> {
        let operation = || format!("make {path} read-only");
        // A second mount on top would hide a procfs or sysfs from the final check.
        if let Some(root) = self.views.root_at(path) {
            return mount::setattr(root.as_fd(), RDONLY, false).during(operation);
        }
        let Some(target) = self.there(path).during(operation)? else { return Ok(()) };
        let detached = mount::clone_tree(target.as_fd(), b"", true).during(operation)?;
        mount::setattr(detached.as_fd(), RDONLY, false).during(operation)?;
        mount::attach(detached.as_fd(), target.as_fd()).during(operation)?;
        self.views.cover(path);
        Ok(())
    }

    /// Masks a path by mounting an empty tmpfs over a directory, or `/dev/null` over a file.
    pub fn masked_path(&mut self, path: &str) -> Result<()> {
        let operation = || format!("mask {path}");
        let Some(target) = self.there(path).during(operation)? else { return Ok(()) };
        self.views.cover(path);
        let cover = if is_directory(target.as_fd()).during(operation)? {
            match &self.empty {
                Some(first) => mount::clone_tree(first.as_fd(), b"", false).during(operation)?,
                None => {
                    let options = self.options(&[("nr_blocks", "1"), ("nr_inodes", "1")]);
                    let first = filesystem("tmpfs", "tmpfs", &options, libc::MOUNT_ATTR_RDONLY)?;
                    mount::attach(first.as_fd(), target.as_fd()).during(operation)?;
                    self.empty = Some(first);
                    return Ok(());
                }
            }
        } else {
            let null = mount::clone_tree(self.null().during(operation)?.as_fd(), b"", false).during(operation)?;
            // Otherwise root in the container could change the mode and owner of the host's device.
            mount::setattr(null.as_fd(), RDONLY, false).during(operation)?;
            null
        };
        mount::attach(cover.as_fd(), target.as_fd()).during(operation)?;
        Ok(())
    }

    /// Opens the host's `/dev/null` for masking files and verifies that it is the null device. The
    /// container's `/dev/null` is not used, because an attacker could replace it with a symlink
    /// (CVE-2025-31133).
    fn null(&mut self) -> nix::Result<&OwnedFd> {
        if self.null.is_none() {
            let flags = OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
            let null = nix::fcntl::open("/dev/null", flags, Mode::empty())?;
            let found = stat(null.as_fd())?;
            if found.st_mode & libc::S_IFMT != libc::S_IFCHR || found.st_rdev != makedev(1, 3) {
                return Err(Errno::ENODEV);
            }
            self.null = Some(null);
        }
        Ok(self.null.as_ref().expect("set above"))
    }

    /// Makes the mount of the root read-only.
    pub fn readonly_root(&self) -> Result<()> {
        mount::setattr(self.root_dir.root(), RDONLY, false).during(|| "make the root file system read-only")
    }

    /// Switches the root and the current directory to the rootfs.
    pub fn enter(&mut self, entry: Entry) -> Result<()> {
        self.views.check(&self.root_dir)?;
        self.views = Views::default();
        self.null = None;
        self.empty = None;
        match entry {
            Entry::Pivot => {
                let flags = OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
                let old = self.shared.then(|| nix::fcntl::open("/", flags, Mode::empty()));
                let old = old.transpose().during(|| "open the host's root")?;
                fchdir(self.root_dir.root()).during(|| "enter the root file system")?;
                nix::unistd::pivot_root(".", ".").during(|| "pivot_root")?;
                if let Some(old) = old {
                    // Make the old root a slave before unmounting it. Otherwise the unmount would
                    // propagate to the host and remove the host's own mounts.
                    let slave = Attr { propagation: libc::MS_SLAVE, ..Attr::default() };
                    mount::setattr(old.as_fd(), slave, true).during(|| "stop propagation to the host's mounts")?;
                }
                nix::mount::umount2(".", nix::mount::MntFlags::MNT_DETACH).during(|| "unmount the host's root")?;
                nix::unistd::chdir("/").during(|| "enter /")
            }
            Entry::Move => {
                let flags = OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
                let slash = nix::fcntl::open("/", flags, Mode::empty()).during(|| "open the host's root")?;
                self.unmount_host_views()?;
                mount::attach(self.root_dir.root(), slash.as_fd()).during(|| "move the root file system over /")?;
                self.chroot()
            }
            Entry::Chroot => self.chroot(),
        }
    }

    /// Removes the host's procfs and sysfs mounts from the container's mount namespace.
    ///
    /// This is needed with `--no-pivot`, where the host's mounts stay in the namespace. As long as
    /// an unmasked procfs or sysfs is present, the kernel lets a nested user namespace mount a new
    /// one. That would bypass the container's masked and read-only paths.
    fn unmount_host_views(&self) -> Result<()> {
        let mounts = super::super::procfs::read_file("/proc/self/mountinfo")?;
        let rootfs = std::fs::read_link(format!("/proc/self/fd/{}", self.root_dir.root().as_raw_fd()));
        let rootfs = rootfs.during(|| "find the root file system among the mounts")?;
        for path in kernel_views(&mounts, &rootfs).iter().rev() {
            let operation = || format!("unmount the host's {}", path.display());
            let bytes = path.as_os_str().as_encoded_bytes();
            let private = Attr { propagation: libc::MS_PRIVATE, ..Attr::default() };
            match mount::setattr_path(bytes, private, false) {
                // Skip a mount that is no longer reachable, because another mount covers it or its
                // parent was already unmounted.
                Err(Errno::EINVAL | Errno::ENOENT) => continue,
                answer => answer.during(operation)?,
            }
            let flags = nix::mount::MntFlags::MNT_DETACH | nix::mount::MntFlags::UMOUNT_NOFOLLOW;
            match nix::mount::umount2(path, flags) {
                // The kernel does not let a user namespace unmount a mount that it inherited. Hide
                // the mount under an empty tmpfs instead.
                Err(Errno::EINVAL | Errno::EPERM) => {
                    let empty = filesystem("tmpfs", "tmpfs", &[], libc::MOUNT_ATTR_RDONLY)?;
                    let flags = OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
                    let target = nix::fcntl::open(path, flags, Mode::empty()).during(operation)?;
                    mount::attach(empty.as_fd(), target.as_fd()).during(operation)?;
                }
                answer => answer.during(operation)?,
            }
        }
        Ok(())
    }

    fn chroot(&self) -> Result<()> {
        fchdir(self.root_dir.root()).during(|| "enter the root file system")?;
        nix::unistd::chroot(".").during(|| "chroot")?;
        nix::unistd::chdir("/").during(|| "enter /")
    }
}

/// The flags of a host's mount that a container in a user namespace must not clear.
const LOCKED: [(u64, FsFlags, &str); 4] = [
    (libc::MOUNT_ATTR_RDONLY, FsFlags::ST_RDONLY, "ro"),
    (libc::MOUNT_ATTR_NOSUID, FsFlags::ST_NOSUID, "nosuid"),
    (libc::MOUNT_ATTR_NODEV, FsFlags::ST_NODEV, "nodev"),
    (libc::MOUNT_ATTR_NOEXEC, FsFlags::ST_NOEXEC, "noexec"),
];

/// Detaches the mount and fails if a mount below it has one of the flags `kept`, which its options
/// ask to clear. The kernel lists those mounts only once they are attached.
fn refuse_kept_flags(attached: &OwnedFd, kept: u64, wanted: &Mount) -> Result<()> {
    if kept == 0 {
        return Ok(());
    }
    let top = mount::file_id(attached.as_fd(), "").during(|| wanted.describe())?.mount.to_string();
    let mountinfo = super::super::procfs::read_file("/proc/self/mountinfo")?;
    let options = options_below(&mountinfo, &top);
    let Some((_, _, word)) = LOCKED.into_iter().find(|row| kept & row.0 != 0 && options.contains(&row.2)) else {
        return Ok(());
    };
    let link = format!("/proc/self/fd/{}", attached.as_raw_fd());
    // Without private propagation, the unmount could reach the host's mounts.
    let private = Attr { propagation: libc::MS_PRIVATE, ..Attr::default() };
    let _ = mount::setattr(attached.as_fd(), private, true)
        .and_then(|()| nix::mount::umount2(link.as_str(), nix::mount::MntFlags::MNT_DETACH));
    let operation =
        format!("{}: a mount below the source is {word}, which a user namespace cannot change", wanted.describe());
    Err(Error::Failed { operation, errno: libc::EPERM })
}

/// Returns the options of all mounts below the one with the id `top`.
fn options_below<'a>(mountinfo: &'a str, top: &'a str) -> Vec<&'a str> {
    let mut rows: Vec<Vec<&str>> = mountinfo.lines().map(|line| line.split(' ').collect()).collect();
    let mut parents = vec![top];
    let mut options = Vec::new();
    while let Some(parent) = parents.pop() {
        for row in rows.extract_if(.., |row| row.len() > 5 && row[1] == parent) {
            parents.push(row[0]);
            options.extend(row[5].split(','));
        }
    }
    options
}

/// Fails if `requested` would clear `ro`, `nosuid`, `nodev` or `noexec` on the mount's source, or
/// would change its atime mode. A container in a user namespace must not change these flags.
fn refuse_lifting_locked_flags(source: &OwnedFd, requested: Attr, wanted: &Mount) -> Result<()> {
    let has = fstatvfs(source).during(|| wanted.describe())?.flags();
    let lifted = LOCKED.iter().find(|(attr, flag, _)| requested.clear & attr != 0 && has.contains(*flag));
    let access_time = match has {
        has if has.contains(FsFlags::ST_NOATIME) => (libc::MOUNT_ATTR_NOATIME, "noatime"),
        has if has.contains(FsFlags::ST_RELATIME) => (libc::MOUNT_ATTR_RELATIME, "relatime"),
        _ => (libc::MOUNT_ATTR_STRICTATIME, "strictatime"),
    };
    let names_time = requested.clear & libc::MOUNT_ATTR__ATIME != 0;
    let other_time = names_time && requested.set & libc::MOUNT_ATTR__ATIME != access_time.0;
    let Some(word) = lifted.map(|row| row.2).or_else(|| other_time.then_some(access_time.1)) else { return Ok(()) };
    let operation =
        format!("{}: the source is mounted {word}, which a user namespace cannot change", wanted.describe());
    Err(Error::Failed { operation, errno: libc::EPERM })
}

/// Applies the propagation options to an attached mount.
fn set_propagation(attached: &OwnedFd, wanted: &Mount) -> Result<()> {
    wanted.propagation.iter().try_for_each(|propagation| {
        mount::setattr(attached.as_fd(), propagation.attr(), propagation.recursive)
            .during(|| format!("set the propagation of {}", wanted.destination))
    })
}

/// Returns `true` for procfs and sysfs, which expose kernel state.
fn is_kernel_view(kind: &str) -> bool {
    matches!(kind, "proc" | "sysfs")
}

/// Mount points of procfs and sysfs outside of `rootfs`, in the order of `mountinfo`.
fn kernel_views(mountinfo: &str, rootfs: &Path) -> Vec<PathBuf> {
    let view = |line: &str| {
        let (before, after) = line.split_once(" - ")?;
        matches!(after.split(' ').next()?, "proc" | "sysfs").then_some(())?;
        let point = PathBuf::from(OsString::from_vec(unescaped(before.split(' ').nth(4)?)));
        (!point.starts_with(rootfs)).then_some(point)
    };
    mountinfo.lines().filter_map(view).collect()
}

/// Decodes mountinfo's octal escapes, such as `\040` for a space.
fn unescaped(text: &str) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.as_bytes();
    while let Some((first, more)) = rest.split_first() {
        let digits = more.get(..3).and_then(|digits| std::str::from_utf8(digits).ok());
        match digits.filter(|_| *first == b'\\').and_then(|digits| u8::from_str_radix(digits, 8).ok()) {
            Some(byte) => (bytes.push(byte), rest = &more[3..]),
            None => (bytes.push(*first), rest = more),
        };
    }
    bytes
}

/// Creates a file system and returns it as a detached mount.
pub fn filesystem(kind: &str, source: &str, options: &[(String, Option<String>)], attr: u64) -> Result<OwnedFd> {
    let context = mount::fsopen(kind).map_err(|errno| unsupported::filesystem(errno, kind))?;
    let made = (|| {
        if !source.is_empty() {
            mount::fsconfig_set(context.as_fd(), "source", Some(source))
                .map_err(|errno| (errno, " (source)".into()))?;
        }
        for (key, value) in options {
            mount::fsconfig_set(context.as_fd(), key, value.as_deref())
                .map_err(|errno| (errno, format!(" (option {key})")))?;
        }
        mount::fsmount(context.as_fd(), attr).map_err(|errno| (errno, String::new()))
    })();
    made.map_err(|(errno, place)| {
        let message = mount::fs_message(context.as_fd()).map(|text| format!(" ({text})")).unwrap_or_default();
        Error::Failed { operation: format!("{place}{message}"), errno: errno as i32 }
    })
}

/// Returns `true` if selinuxfs is mounted at `/sys/fs/selinux`.
fn selinux_is_there() -> bool {
    std::fs::exists("/sys/fs/selinux/enforce").unwrap_or(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_host_procfs_and_sysfs_mounts_are_listed() {
        let info = "20 1 0:19 / /sys rw - sysfs sysfs rw\n21 1 0:20 / /proc rw,nosuid shared:5 - proc proc rw\n\
                    22 1 0:21 / /my\\040proc rw - proc proc rw\n23 1 0:22 / /b/rootfs/proc rw - proc proc rw\n\
                    24 1 0:23 / /dev rw - devtmpfs d rw\n";
        let found = kernel_views(info, Path::new("/b/rootfs"));
        assert_eq!(found, ["/sys", "/proc", "/my proc"].map(PathBuf::from));
    }

    #[test]
    fn a_link_resolves_inside_the_root_and_takes_no_procfs_or_sysfs() {
        let base = std::env::temp_dir().join(format!("shoal-tree-{}", std::process::id()));
        std::fs::create_dir_all(base.join("marker")).expect("writable");
        std::os::unix::fs::symlink("/marker", base.join("link")).expect("free");
        let open = || OwnedFd::from(std::fs::File::open(&base).expect("it is there"));
        let mut tree = Tree::inside(open(), Vec::new());
        tree.link("target", "/link/made", false).expect("made");
        assert!(base.join("marker/made").is_symlink());
        assert_eq!(tree.root_dir.plain_file("/link").err(), Some(Errno::ELOOP));
        for kind in ["proc", "sysfs", "tmpfs"] {
            let is_allowed = |path: &str| {
                let source = Source::Filesystem { kind: kind.to_owned(), source: String::new(), options: Vec::new() };
                tree.target(&Mount::plain(0, path, source), &open()).is_ok()
            };
            assert_eq!(["/marker", "/link"].map(is_allowed), [true, kind == "tmpfs"], "{kind}");
        }
        std::fs::remove_dir_all(&base).expect("ours");
    }
}
