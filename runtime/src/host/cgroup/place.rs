//! Resolves `cgroupsPath` to one directory per hierarchy, without I/O.
//!
//! An absolute path starts at the mount point (runtime-spec config-linux.md, "Cgroups Path"). As in
//! runc, a relative path starts at the caller's cgroup on v1. On v2 it starts at that cgroup's
//! parent, because a cgroup with processes cannot enable controllers for its children.

use std::path::{Component, Path, PathBuf};

use super::error::CgroupError;
use super::layout::{Hierarchy, Layout, Mode, Version, below};

/// Maximum path length in bytes, chosen so that mount point plus path fit in `PATH_MAX`.
const PATH_BYTES_MAX: usize = 3072;

/// A container's cgroup directory in one hierarchy.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Location {
    pub version: Version,
    /// The controllers attached to this hierarchy.
    pub controllers: Vec<String>,
    pub dir: PathBuf,
    /// The hierarchy's mount point, an ancestor of `dir`.
    pub mount: PathBuf,
    /// True if the runtime created the directory and must therefore remove it.
    pub made: bool,
}

impl Location {
    fn new(hierarchy: &Hierarchy, dir: PathBuf) -> Self {
        let controllers = hierarchy.controllers.clone();
        Self { version: hierarchy.version, controllers, dir, mount: hierarchy.mount.clone(), made: false }
    }

    /// Returns `true` if this hierarchy has `controller`.
    pub fn has(&self, controller: &str) -> bool {
        self.controllers.iter().any(|name| name == controller)
    }
}

/// A validated `cgroupsPath` without `..` components.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct CgroupsPath {
    pub(super) absolute: bool,
    pub(super) inner: PathBuf,
}

impl CgroupsPath {
    /// Parses `cgroupsPath`, defaulting to the container id if it is absent or empty.
    pub(super) fn parse(path: Option<&str>, id: &str) -> Result<Self, CgroupError> {
        let text = path.filter(|path| !path.is_empty()).unwrap_or(id);
        let inner = relative(text)?;
        if inner.as_os_str().is_empty() {
            return Err(refused(text, "it names the root of the hierarchy, which belongs to the host"));
        }
        Ok(Self { absolute: text.starts_with('/'), inner })
    }

    pub(super) fn dir(&self, hierarchy: &Hierarchy, mode: Mode) -> PathBuf {
        if self.absolute {
            return hierarchy.mount.join(&self.inner);
        }
        match (hierarchy.version, mode) {
            (Version::V2, Mode::V2) if hierarchy.own != hierarchy.mount => {
                hierarchy.own.parent().unwrap_or(&hierarchy.mount).join(&self.inner)
            }
            _ => hierarchy.own.join(&self.inner),
        }
    }
}

/// Normalizes a path to a relative one. Rejects `..`, so that a bundle cannot escape the hierarchy.
pub(super) fn relative(text: &str) -> Result<PathBuf, CgroupError> {
    if text.len() > PATH_BYTES_MAX {
        return Err(refused(&text.chars().take(64).collect::<String>(), "it is too long"));
    }
    if text.contains(['\0', '\n']) {
        return Err(refused(text, "it contains a control character"));
    }
    let mut inner = PathBuf::new();
    for component in Path::new(text).components() {
        match component {
            Component::Normal(name) => inner.push(name),
            Component::RootDir | Component::CurDir => {}
            Component::ParentDir | Component::Prefix(_) => return Err(refused(text, "'..' is not allowed in it")),
        }
    }
    Ok(inner)
}

/// Returns a container's cgroup directory in each hierarchy, for the case where the runtime creates
/// cgroups itself instead of through systemd.
pub(super) fn locations(layout: &Layout, path: &CgroupsPath) -> Vec<Location> {
    layout.hierarchies.iter().map(|hierarchy| Location::new(hierarchy, path.dir(hierarchy, layout.mode()))).collect()
}

/// Returns the cgroup directories of a container that systemd manages. `unit_path` is the path of
/// its systemd unit, which is the same in every hierarchy.
pub(super) fn unit_locations(layout: &Layout, unit_path: &Path) -> Vec<Location> {
    layout.hierarchies.iter().map(|hierarchy| Location::new(hierarchy, below(&hierarchy.mount, unit_path))).collect()
}

pub(super) fn refused(path: &str, reason: &'static str) -> CgroupError {
    CgroupError::Path { path: path.to_owned(), reason }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hierarchy(version: Version, own: &str) -> Hierarchy {
        Hierarchy { version, controllers: Vec::new(), mount: "/cg".into(), own: own.into() }
    }

    #[test]
    fn an_absolute_path_counts_from_the_mount_and_a_relative_one_from_our_own_cgroup() {
        let absolute = CgroupsPath::parse(Some("/pods//./a"), "id").unwrap();
        assert_eq!(absolute.dir(&hierarchy(Version::V1, "/cg/me"), Mode::V1), Path::new("/cg/pods/a"));
        let relative = CgroupsPath::parse(Some("pods/a"), "id").unwrap();
        assert_eq!(relative.dir(&hierarchy(Version::V1, "/cg/me"), Mode::V1), Path::new("/cg/me/pods/a"));
        assert_eq!(relative.dir(&hierarchy(Version::V2, "/cg/x/me"), Mode::Hybrid), Path::new("/cg/x/me/pods/a"));
    }

    #[test]
    fn on_pure_v2_a_relative_path_is_a_sibling_of_ours_and_never_above_the_mount() {
        let id = CgroupsPath::parse(None, "c1").unwrap();
        assert_eq!(id.dir(&hierarchy(Version::V2, "/cg/x/me"), Mode::V2), Path::new("/cg/x/c1"));
        assert_eq!(id.dir(&hierarchy(Version::V2, "/cg"), Mode::V2), Path::new("/cg/c1"));
    }

    #[test]
    fn an_empty_path_means_the_id() {
        assert_eq!(CgroupsPath::parse(Some(""), "c1").unwrap().inner, Path::new("c1"));
    }

    #[test]
    fn parent_components_the_root_and_overlong_paths_are_rejected() {
        for path in ["a/../x", "/a/b/..", "/", "a\nb", &"x/".repeat(4000)] {
            assert!(CgroupsPath::parse(Some(path), "id").is_err(), "{path:.20}");
        }
    }
}
