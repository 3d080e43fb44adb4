//! Validates and compiles the entries of `mounts`. See runtime-spec config.md, "Mounts".

use std::path::Path;

use oci::spec;
use serde::Serialize;

use super::mount_options;
use super::mount_options::{Attr, Propagation};
use crate::container::Container;
use crate::error::{Error, Result};
use crate::namespaces::{self, Kind, Range};
use text::path::clean;

/// The source of a mount.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Source {
    /// A file system.
    Filesystem {
        /// The file system type.
        kind: String,
        /// A device path, or an arbitrary name for virtual file systems.
        source: String,
        /// Options that are passed on to the file system, as (key, optional value), such as
        /// `size=64m`.
        options: Vec<(String, Option<String>)>,
    },
    /// A bind mount of a host path.
    Bind {
        /// The absolute source path.
        path: String,
        /// Include submounts.
        recursive: bool,
    },
    /// The existing mount at the destination, which the option `remount` changes.
    Existing {
        /// New options of its file system.
        options: Vec<(String, Option<String>)>,
    },
    /// The container's cgroup hierarchies, detected at mount time.
    Cgroup {
        /// True if the container has its own cgroup namespace.
        namespace: bool,
        /// Mount only the unified hierarchy (type `cgroup2`).
        unified: bool,
    },
}

/// An id-mapped mount.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct IdMap {
    /// The uid mappings. If empty, the container's mappings are used.
    pub uids: Vec<Range>,
    /// The gid mappings.
    pub gids: Vec<Range>,
    /// Apply to submounts too.
    pub recursive: bool,
}

/// A validated entry of `mounts`.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Mount {
    /// The index in `mounts`.
    pub index: usize,
    /// The mount point inside the container.
    pub destination: String,
    pub source: Source,
    /// The `MOUNT_ATTR_*` flags to set or clear, from options such as `ro` and `nosuid`.
    pub attr: Attr,
    /// True if any option such as `ro` or `nosuid` was given. A bind mount then gets the listed
    /// flags instead of inheriting those of its source.
    pub replaces_source_flags: bool,
    /// Attributes that apply to the mount and all its submounts, from options such as `rro`.
    pub recursive_attr: Attr,
    /// The propagation options such as `rslave`, in the order they are applied.
    pub propagation: Vec<Propagation>,
    /// Fill the tmpfs with the contents of the directory it covers.
    pub copy_up: bool,
    pub idmap: Option<IdMap>,
}

impl Mount {
    /// Creates a mount without options.
    pub fn plain(index: usize, destination: &str, source: Source) -> Self {
        Self {
            index,
            destination: destination.to_owned(),
            source,
            attr: Attr::default(),
            replaces_source_flags: false,
            recursive_attr: Attr::default(),
            propagation: Vec::new(),
            copy_up: false,
            idmap: None,
        }
    }

    /// Returns `true` for a cgroup mount.
    pub fn is_cgroup(&self) -> bool {
        matches!(self.source, Source::Cgroup { .. })
    }

    /// Returns `true` for a bind mount.
    pub fn is_bind(&self) -> bool {
        matches!(self.source, Source::Bind { .. })
    }

    /// Checks the path to which symlinks in the destination lead. The bans of the runtime and of
    /// its callers have judged the written path, so a link must not lead into a guarded tree.
    pub fn check_resolved(&self, resolved: &str) -> Result<()> {
        let written = clean(&self.destination);
        let tree = guarded_tree(&written);
        if tree != Some(written.as_str()) && guarded_tree(resolved).is_none_or(|entered| tree == Some(entered)) {
            return Ok(());
        }
        let reason = format!(
            "{written:?} cannot be mounted because a symbolic link leads it to {resolved:?}: remove the link, or \
             choose another destination"
        );
        Err(Error::refusal(format!("mounts[{}].destination", self.index), reason))
    }

    /// Refuses a remount that could make one of the `guarded` cgroup mounts writable.
    pub(super) fn check_remount(&self, guarded: &[String]) -> Result<()> {
        let own = clean(&self.destination);
        let lifts_below = self.recursive_attr.clear & libc::MOUNT_ATTR_RDONLY != 0;
        let reaches =
            |path: &String| Path::new(&own).starts_with(path) || lifts_below && Path::new(path).starts_with(&own);
        if guarded.iter().any(reaches) {
            let reason = "a rootless container cannot remount the host's cgroups: give it a cgroup namespace";
            return Err(Error::refusal(format!("mounts[{}].options", self.index), reason));
        }
        Ok(())
    }

    /// Returns a description such as `mount proc on /proc`.
    pub fn describe(&self) -> String {
        match &self.source {
            Source::Filesystem { kind, .. } => format!("mount {kind} on {}", self.destination),
            Source::Bind { path, .. } => format!("bind mount {path} on {}", self.destination),
            Source::Existing { .. } => format!("remount {}", self.destination),
            Source::Cgroup { .. } => format!("mount cgroup on {}", self.destination),
        }
    }
}

/// Returns the tree of kernel files that contains the clean `path`, or `/` for the root itself.
fn guarded_tree(path: &str) -> Option<&'static str> {
    // Ordinary images link `/run/shm` and their log files to these.
    const OPEN: [&str; 3] = ["/dev/shm", "/dev/stdout", "/dev/stderr"];
    let contains = |tree: &&str| Path::new(path).starts_with(tree);
    match path {
        "/" => Some("/"),
        _ if OPEN.iter().any(contains) => None,
        _ => ["/proc", "/sys", "/dev"].into_iter().find(contains),
    }
}

/// File system types that have no backing block device. For these, the `ro` option makes only the
/// container's mount read-only, not the file system itself.
const WITHOUT_DEVICE: [&str; 10] =
    ["proc", "sysfs", "tmpfs", "ramfs", "devpts", "mqueue", "cgroup", "cgroup2", "overlay", "bpf"];

/// File systems that take no SELinux `context` option.
const WITHOUT_LABEL: [&str; 4] = ["proc", "sysfs", "mqueue", "bpf"];

/// Validates one entry of `mounts` in `config.json` and converts it to a [`Mount`]. `index` is the
/// entry's position in the list.
pub fn compile(index: usize, mount: &spec::Mount, container: &Container) -> Result<Mount> {
    let field = format!("mounts[{index}]");
    let options = mount_options::read(mount.options.iter().map(String::as_str));
    let texts = [Some(&mount.destination), mount.source.as_ref(), mount.kind.as_ref()];
    if texts.into_iter().flatten().chain(&mount.options).any(|text| text.contains('\0')) {
        return Err(Error::refusal(field, "contains a NUL character"));
    }
    if mount.destination.is_empty() {
        return Err(Error::refusal(format!("{field}.destination"), "must not be empty"));
    }
    let destination = destination(&mount.destination, &container.rootfs);
    forbid_inside_proc(&field, &destination, mount)?;
    let kind = mount.kind.clone().unwrap_or_default();
    let source = mount.source.clone().unwrap_or_default();
    let bind = options.bind.or_else(|| (kind == "bind").then_some(false));
    let idmap = idmap(&field, mount, options.idmap)?;
    let source = match (bind, kind.as_str()) {
        _ if options.remount => Source::Existing { options: options.filesystem.clone() },
        (Some(recursive), _) => {
            if source.is_empty() {
                return Err(Error::refusal(format!("{field}.source"), "a bind mount needs a source"));
            }
            // A relative bind mount source is resolved against the bundle directory. See "Mounts"
            // in the runtime-spec's config.md.
            Source::Bind { path: container.bundle.join(&source).display().to_string(), recursive }
        }
        (None, "") => {
            return Err(Error::refusal(format!("{field}.type"), "must not be empty unless it is a bind mount"));
        }
        // Mark cgroup mounts specially, so that setup delays them until the container's cgroup
        // namespace exists. If mounted earlier, they would expose the host's cgroups.
        (None, "cgroup" | "cgroup2") => {
            Source::Cgroup { namespace: container.namespaces.is_own(Kind::Cgroup), unified: kind == "cgroup2" }
        }
        (None, _) => filesystem(kind, source, &options, container),
    };
    if idmap.is_some() && !matches!(source, Source::Bind { .. }) {
        return Err(Error::refusal(format!("{field}.options"), "only bind mounts can be id-mapped"));
    }
    if options.copy_up && !matches!(&source, Source::Filesystem { kind, .. } if kind == "tmpfs") {
        return Err(Error::refusal(format!("{field}.options"), "tmpcopyup needs a tmpfs"));
    }
    Ok(Mount {
        index,
        destination,
        source,
        attr: options.attr,
        replaces_source_flags: options.replaces_source_flags,
        recursive_attr: options.recursive_attr,
        propagation: options.propagation,
        copy_up: options.copy_up,
        idmap,
    })
}

/// Returns a mount point as an absolute path in the container. As in runc, it may be written with
/// the host path of the root file system in front.
fn destination(written: &str, rootfs: &Path) -> String {
    match Path::new(&clean(written)).strip_prefix(rootfs) {
        Ok(inside) => format!("/{}", inside.display()),
        Err(_) => format!("/{}", written.trim_start_matches('/')),
    }
}

fn filesystem(kind: String, source: String, options: &mount_options::Options, container: &Container) -> Source {
    let mut own = options.filesystem.clone();
    let device = !WITHOUT_DEVICE.contains(&kind.as_str());
    if device && options.attr.set & libc::MOUNT_ATTR_RDONLY != 0 {
        own.push(("ro".to_owned(), None));
    }
    let label = container.spec.linux.as_ref().and_then(|linux| linux.mount_label.as_ref());
    if let Some(label) = label.filter(|label| !label.is_empty() && !WITHOUT_LABEL.contains(&kind.as_str())) {
        own.push(("context".to_owned(), Some(label.clone())));
    }
    Source::Filesystem { kind, source, options: own }
}

fn idmap(field: &str, mount: &spec::Mount, requested: Option<bool>) -> Result<Option<IdMap>> {
    let uids = namespaces::ranges(&format!("{field}.uidMappings"), &mount.uid_mappings)?;
    let gids = namespaces::ranges(&format!("{field}.gidMappings"), &mount.gid_mappings)?;
    if uids.is_empty() != gids.is_empty() {
        return Err(Error::refusal(field, "an id-mapped mount needs both uidMappings and gidMappings"));
    }
    if requested.is_none() && uids.is_empty() {
        return Ok(None);
    }
    Ok(Some(IdMap { uids, gids, recursive: requested.unwrap_or(false) }))
}

/// The procfs files that a container may mount over. Other mounts inside `/proc` are rejected, but
/// tools such as lxcfs and podman rely on replacing these files.
const PROC_MAY_BE_COVERED: [&str; 12] = [
    "/proc/cpuinfo",
    "/proc/diskstats",
    "/proc/meminfo",
    "/proc/stat",
    "/proc/swaps",
    "/proc/uptime",
    "/proc/loadavg",
    "/proc/slabinfo",
    "/proc/net/dev",
    "/proc/sys/kernel/ns_last_pid",
    "/proc/sys/crypto/fips_enabled",
    "/proc/version",
];

/// Rejects mounts on or inside `/proc`, except procfs itself and a few harmless files. Such a mount
/// could capture the runtime's writes to `/proc/self/attr` or `/proc/sys` (CVE-2019-16884,
/// CVE-2019-19921).
fn forbid_inside_proc(field: &str, destination: &str, mount: &spec::Mount) -> Result<()> {
    let clean = clean(destination);
    let is_bind =
        mount.kind.as_deref() == Some("bind") || mount.options.iter().any(|word| word == "bind" || word == "rbind");
    if clean == "/" && !is_bind {
        return Err(Error::refusal(format!("{field}.destination"), "is the root itself"));
    }
    let fake = clean == "/proc" && mount.kind.as_deref() != Some("proc") && !is_bind_of_proc(mount);
    let inside = clean.starts_with("/proc/") && !PROC_MAY_BE_COVERED.contains(&clean.as_str());
    if fake || inside {
        let reason = format!("{clean:?} cannot be mounted because it is inside /proc, and is not a procfs");
        return Err(Error::refusal(format!("{field}.destination"), reason));
    }
    Ok(())
}

/// Returns `true` if `mount` is a bind mount of the host's `/proc`, which containers use when they
/// share the host's pid namespace. That the source really is procfs is checked later, at mount
/// time.
fn is_bind_of_proc(mount: &spec::Mount) -> bool {
    mount.source.as_deref() == Some("/proc") && mount.options.iter().any(|word| word == "bind" || word == "rbind")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_may_stay_in_a_guarded_tree_but_not_enter_one() {
        let is_allowed = |written: &str, resolved: &str| {
            let source = Source::Bind { path: "/marker".to_owned(), recursive: false };
            Mount::plain(0, written, source).check_resolved(resolved).is_ok()
        };
        assert!(is_allowed("/proc/net/dev", "/proc/1/net/dev"));
        assert!(is_allowed("/link", "/process"));
        assert!(!is_allowed("/link", "/proc/marker"));
        assert!(!is_allowed("/dev", "/marker"));
    }
}
