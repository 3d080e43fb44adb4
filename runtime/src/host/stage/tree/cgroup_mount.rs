//! Implements the `cgroup` mount type, which provides the container's `/sys/fs/cgroup`.
//!
//! A v2 host gets one cgroup2 mount. v1 and hybrid hosts get a tmpfs with one directory per
//! hierarchy.
//!
//! Each mount shows only the container's own cgroup subtree. The runtime normally bind-mounts that
//! subtree from the host, because this is faster than mounting a new cgroup file system. It mounts
//! a new one only if the container has a cgroup namespace and the host's mount is unsuitable, for
//! example read-only.

use std::os::fd::{AsFd, OwnedFd};
use std::path::{Component, Path};

use nix::fcntl::AT_FDCWD;
use nix::sys::stat::{Mode, mkdirat};
use nix::unistd::symlinkat;

use super::{Tree, filesystem};
use crate::error::{During, Error, Result};
use crate::host::cgroup::CgroupMount;
use crate::host::procfs::read_file;
use crate::host::sys::mount::{self, Attr};
use crate::plan::mounts::Mount;

/// A line of `/proc/self/cgroup`: a hierarchy and this process's cgroup in it.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Hierarchy {
    /// The controllers (`cpu,cpuacct`) or the name (`name=systemd`). Empty for the unified
    /// hierarchy.
    controllers: String,
    /// The cgroup of this process, seen from its cgroup namespace.
    path: String,
}

/// Cached procfs contents that are needed to mount `/sys/fs/cgroup`. If a field is `None`, the file
/// is read when it is needed.
#[derive(Debug, Default)]
pub struct Known {
    /// The parent process's cgroup mounts. They are also valid for the child, whose mount namespace
    /// starts as a copy of the parent's.
    pub mounts: Option<Vec<CgroupMount>>,
    /// `/proc/self/cgroup` from before the process got a cgroup namespace of its own.
    pub places: Option<String>,
    /// True if the process has the privileges to bind-mount the host's cgroup directories and to
    /// change the flags of those mounts.
    pub usable: bool,
}

/// Mounts the cgroup file systems in the container, as described by the mount entry `wanted`.
///
/// `namespace` is true if the container has its own cgroup namespace. Only then can a new cgroup
/// file system be mounted instead of a bind mount from the host. If `unified` is true, only the v2
/// hierarchy is mounted.
pub fn mount(tree: &mut Tree, wanted: &Mount, namespace: bool, unified: bool) -> Result<()> {
    let only_unified = unified;
    let known = std::mem::take(tree.cgroups());
    let places = known.places.as_deref().filter(|_| namespace && known.usable).map(hierarchies);
    // Bind-mounting a cgroup needs the cgroup's path on the host. Inside a cgroup namespace,
    // `/proc/self/cgroup` shows every path as `/`. Therefore prefer `places`, which was read from
    // that file before this process entered the namespace.
    let hierarchies = match &places {
        Some(places) => places.clone(),
        None => hierarchies(&read_file("/proc/self/cgroup")?),
    };
    let mounts = match known.mounts {
        Some(mounts) => mounts,
        None => CgroupMount::all(&read_file("/proc/self/mountinfo")?),
    };
    // Separate the v2 hierarchy from the v1 hierarchies. Keep only the v1 hierarchies that are
    // mounted on the host, because `/proc/self/cgroup` also lists unmounted ones.
    let (unified, v1): (Vec<_>, Vec<_>) =
        hierarchies.into_iter().partition(|hierarchy| hierarchy.controllers.is_empty());
    let is_wanted = |one: &Hierarchy| !only_unified && mount_point(&mounts, &one.controllers).is_some();
    let v1: Vec<_> = v1.into_iter().filter(is_wanted).collect();
    if v1.is_empty() {
        let unified = unified.first().ok_or_else(|| Error::HostLack {
            what: "cgroups".into(),
            hint: "leave the cgroup mount out of the configuration".into(),
        })?;
        let view = view(unified, &mounts, wanted, namespace, places.is_some())?;
        tree.place(wanted, &view)?;
        return Ok(());
    }
    let options = tree.options(&[("mode", "755")]);
    let attr = wanted.attr.set & !libc::MOUNT_ATTR_RDONLY | CGROUP_ROOT_FLAGS;
    let base = filesystem("tmpfs", "tmpfs", &options, attr)
        .map_err(|error| Error::Failed { operation: wanted.describe(), errno: error.errno() })?;
    tree.place(&Mount { attr: Attr::default(), recursive_attr: Attr::default(), ..wanted.clone() }, &base)?;
    for hierarchy in v1.iter().chain(&unified) {
        let name = name(&hierarchy.controllers);
        let Ok(view) = view(hierarchy, &mounts, wanted, namespace, places.is_some()) else { continue };
        let operation = || format!("mount cgroup on {}/{name}", wanted.destination);
        mkdirat(&base, name, Mode::from_bits_truncate(0o755)).during(operation)?;
        mount::attach_at(view.as_fd(), base.as_fd(), name).during(operation)?;
        if name.contains(',') {
            for part in name.split(',') {
                symlinkat(name, &base, part).during(operation)?;
            }
        }
    }
    let attr = Attr { set: wanted.attr.set, ..Attr::default() };
    mount::setattr(base.as_fd(), attr, false).during(|| wanted.describe())?;
    Ok(())
}

/// Flags always set on the tmpfs that holds the hierarchies. It contains only directories and
/// symlinks.
const CGROUP_ROOT_FLAGS: u64 = libc::MOUNT_ATTR_NOSUID | libc::MOUNT_ATTR_NODEV | libc::MOUNT_ATTR_NOEXEC;

/// Creates a mount of the container's cgroup in one hierarchy, without attaching it anywhere yet.
/// The mount gets the attributes of `wanted`.
///
/// `namespace` is true if the container has a cgroup namespace. `outside` is true if
/// `hierarchy.path` was read before entering that namespace, and is therefore a host path.
fn view(
    hierarchy: &Hierarchy,
    mounts: &[CgroupMount],
    wanted: &Mount,
    namespace: bool,
    outside: bool,
) -> Result<OwnedFd> {
    // Mount a new cgroup file system only if the container has a cgroup namespace. Without one, the
    // mount would expose all of the host's cgroups.
    if namespace {
        if let Some(bound) = outside.then(|| bound(hierarchy, mounts, wanted)).flatten() {
            return Ok(bound);
        }
        let option = |word: &str| match word.split_once('=') {
            Some((key, value)) => vec![("none".to_owned(), None), (key.to_owned(), Some(value.to_owned()))],
            None => vec![(word.to_owned(), None)],
        };
        let fresh = if hierarchy.controllers.is_empty() {
            filesystem("cgroup2", "cgroup", &[], wanted.attr.set)
        } else {
            let options: Vec<_> = hierarchy.controllers.split(',').flat_map(option).collect();
            filesystem("cgroup", "cgroup", &options, wanted.attr.set)
        };
        if let Ok(fresh) = fresh {
            return Ok(fresh);
        }
    }
    let lack = |what: &str| Error::HostLack {
        what: format!("{what} of the cgroup hierarchy {:?}", hierarchy.controllers),
        hint: "mount it below /sys/fs/cgroup".into(),
    };
    let CgroupMount { root, point, .. } = mount_point(mounts, &hierarchy.controllers).ok_or_else(|| lack("a mount"))?;
    let own = own_part(root, &hierarchy.path, namespace && !outside)
        .ok_or_else(|| lack("a mount limited to the container's part"))?;
    let source = if own.is_empty() { point.clone() } else { format!("{}/{own}", point.trim_end_matches('/')) };
    let view = mount::clone_tree(AT_FDCWD, source.as_bytes(), false).during(|| format!("bind mount {source}"))?;
    mount::setattr(view.as_fd(), wanted.attr, false).during(|| format!("bind mount {source}"))?;
    if own.is_empty() && !namespace {
        // The container has no cgroup of its own in this hierarchy, so this mount exposes the
        // host's cgroups. Make it read-only so that the container cannot change them.
        mount::setattr(view.as_fd(), Attr { set: libc::MOUNT_ATTR_RDONLY, ..Attr::default() }, false)
            .during(|| format!("make {source} read-only"))?;
    }
    Ok(view)
}

/// Mount attributes that a bind mount inherits from the host's cgroup mount. They are cleared
/// unless the configuration requests them.
const INHERITED: u64 = libc::MOUNT_ATTR_RDONLY
    | libc::MOUNT_ATTR_NOSUID
    | libc::MOUNT_ATTR_NODEV
    | libc::MOUNT_ATTR_NOEXEC
    | libc::MOUNT_ATTR_NODIRATIME
    | libc::MOUNT_ATTR_NOSYMFOLLOW;

/// Returns a detached bind mount of this process's cgroup directory. It has the attributes in
/// `wanted` instead of those of the host's mount. Returns `None` if the host's mount is read-only
/// or cannot be bind-mounted.
fn bound(hierarchy: &Hierarchy, mounts: &[CgroupMount], wanted: &Mount) -> Option<OwnedFd> {
    let found = mount_point(mounts, &hierarchy.controllers).filter(|found| found.writable)?;
    let own = Path::new(&hierarchy.path).strip_prefix(&found.root).ok()?;
    if own.components().any(|part| !matches!(part, Component::Normal(_))) {
        return None;
    }
    let source = Path::new(&found.point).join(own);
    let set = wanted.attr.set;
    let clear = INHERITED & !set | libc::MOUNT_ATTR__ATIME;
    mount::clone_with(source.as_os_str().as_encoded_bytes(), Attr { set, clear, propagation: libc::MS_PRIVATE }).ok()
}

/// Returns the cgroup `path` relative to `root`, the cgroup at the top of a mount. Returns `None`
/// if `path` is outside that mount.
///
/// Inside a cgroup namespace (`namespace`), both must be `/`. Any other root, such as `/..`, means
/// that the mount would expose cgroups outside the container.
fn own_part<'a>(root: &str, path: &'a str, namespace: bool) -> Option<&'a str> {
    if namespace {
        return (root == "/" && path == "/").then_some("");
    }
    let below = path.strip_prefix(root.trim_end_matches('/'))?;
    (below.is_empty() || below.starts_with('/')).then(|| below.trim_start_matches('/'))
}

/// Returns the name of the directory under `/sys/fs/cgroup` for the hierarchy with these
/// controllers.
fn name(controllers: &str) -> &str {
    match controllers.strip_prefix("name=") {
        Some(name) => name,
        None if controllers.is_empty() => "unified",
        None => controllers,
    }
}

fn hierarchies(text: &str) -> Vec<Hierarchy> {
    let line = |line: &str| {
        let mut fields = line.splitn(3, ':').skip(1);
        Some(Hierarchy { controllers: fields.next()?.to_owned(), path: fields.next()?.to_owned() })
    };
    text.lines().filter_map(line).collect()
}

/// Finds the mount of the hierarchy with the given controllers.
fn mount_point<'a>(mounts: &'a [CgroupMount], controllers: &str) -> Option<&'a CgroupMount> {
    mounts.iter().find(|mount| mount.serves(controllers))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fallback_never_shows_more_than_the_containers_part() {
        assert_eq!(own_part("/", "/a/b", false), Some("a/b"));
        assert_eq!(own_part("/a", "/a/b", false), Some("b"));
        assert_eq!(own_part("/doc", "/docker/x", false), None);
        assert_eq!(own_part("/..", "/", true), None, "the whole hierarchy, seen from a namespace");
        assert_eq!(own_part("/../other", "/", true), None);
        assert_eq!(own_part("/", "/", true), Some(""));
    }

    #[test]
    fn hierarchies_and_their_mounts_are_found() {
        let found = hierarchies("4:cpu,cpuacct:/a\n1:name=systemd:/b\n0::/c\n");
        assert_eq!(found[0], Hierarchy { controllers: "cpu,cpuacct".into(), path: "/a".into() });
        assert_eq!((name("name=systemd"), name(""), name("pids")), ("systemd", "unified", "pids"));
        let info = "30 25 0:26 / /sys/fs/cgroup/cpu,cpuacct rw - cgroup cgroup rw,cpu,cpuacct\n31 25 0:27 /x /u ro - cgroup2 c rw\n";
        let mounts = CgroupMount::all(info);
        let at = |names| mount_point(&mounts, names).map(|found| (&*found.root, &*found.point, found.writable));
        assert_eq!(at("cpu,cpuacct"), Some(("/", "/sys/fs/cgroup/cpu,cpuacct", true)));
        assert_eq!(at(""), Some(("/x", "/u", false)));
        assert_eq!(at("memory"), None);
    }
}
