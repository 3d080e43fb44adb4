//! The namespaces that a container creates or joins. See runtime-spec config-linux.md,
//! "Namespaces".

use std::sync::LazyLock;

use oci::spec::{Linux, LinuxIdMapping, Spec};
use serde::Serialize;

use crate::error::{Error, Result};

/// A kind of namespace.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    /// User and group ids.
    User,
    Mount,
    /// Process ids.
    Pid,
    Network,
    /// System V IPC and POSIX message queues.
    Ipc,
    /// Host and domain name.
    Uts,
    /// Isolates the view of the cgroup hierarchy.
    Cgroup,
    /// Gives the monotonic and boot-time clocks their own offsets.
    Time,
}

/// One row per kind: (kind, runtime-spec name, `CLONE_NEW*` flag, name in `/proc/PID/ns`).
const KINDS: [(Kind, &str, u64, &str); 8] = [
    (Kind::User, "user", 0x1000_0000, "user"),
    (Kind::Mount, "mount", 0x0002_0000, "mnt"),
    (Kind::Pid, "pid", 0x2000_0000, "pid"),
    (Kind::Network, "network", 0x4000_0000, "net"),
    (Kind::Ipc, "ipc", 0x0800_0000, "ipc"),
    (Kind::Uts, "uts", 0x0400_0000, "uts"),
    (Kind::Cgroup, "cgroup", 0x0200_0000, "cgroup"),
    (Kind::Time, "time", 0x80, "time"),
];

impl Kind {
    /// Returns all kinds, in the order they must be joined.
    pub fn all() -> impl Iterator<Item = Self> {
        KINDS.iter().map(|row| row.0)
    }

    fn row(self) -> &'static (Self, &'static str, u64, &'static str) {
        KINDS.iter().find(|row| row.0 == self).expect("every kind has a row")
    }

    /// Returns the name used in `config.json`.
    pub fn word(self) -> &'static str {
        self.row().1
    }

    /// Returns the `CLONE_NEW*` flag.
    pub fn flag(self) -> u64 {
        self.row().2
    }

    /// Returns the file name in `/proc/PID/ns`.
    pub fn proc_name(self) -> &'static str {
        self.row().3
    }

    fn parse(word: &str) -> Option<Self> {
        KINDS.iter().find(|row| row.1 == word).map(|row| row.0)
    }
}

/// The namespaces of one container.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct Namespaces {
    /// The namespaces to create.
    pub create: Vec<Kind>,
    /// The namespaces to join, with their paths, in join order.
    pub join: Vec<(Kind, String)>,
    /// The uid mappings for a new user namespace.
    pub uid_mappings: Vec<Range>,
    /// The gid mappings for a new user namespace.
    pub gid_mappings: Vec<Range>,
    /// Lines for `/proc/self/timens_offsets` of a new time namespace.
    pub time_offsets: Vec<String>,
    /// The kinds of namespace that the container shares with the host, because their path in `join`
    /// refers to the runtime's own namespace. Empty until `launch::prepare` has inspected the
    /// paths.
    pub hosts: Vec<Kind>,
}

/// A contiguous range of mapped ids: one line of `uid_map` or `gid_map`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, serde::Deserialize)]
pub struct Range {
    /// The first id inside the namespace.
    pub inside: u32,
    /// The first id in the parent namespace.
    pub outside: u32,
    pub count: u32,
}

/// Maximum number of lines that the kernel accepts in `uid_map` or `gid_map`. See
/// user_namespaces(7).
pub const MAP_LINES_MAX: usize = 340;

impl Namespaces {
    /// Validates the namespaces and id mappings of a configuration.
    ///
    /// A mount namespace is added if the container needs mounts but lists none. Mounts in the
    /// host's namespace would outlive the container, and anyone who can write to the rootfs could
    /// redirect them.
    pub fn accept(spec: &Spec) -> Result<Self> {
        let linux = linux_of(spec);
        let mut namespaces = Self::default();
        for (index, namespace) in linux.namespaces.iter().enumerate() {
            let field = format!("linux.namespaces[{index}]");
            let kind = Kind::parse(&namespace.kind)
                .ok_or_else(|| Error::refusal(&field, format!("unknown namespace {:?}", namespace.kind)))?;
            if namespaces.has(kind) {
                return Err(Error::refusal(&field, format!("malformed spec file: duplicated ns {}", kind.word())));
            }
            match namespace.path.as_deref().filter(|path| !path.is_empty()) {
                None => namespaces.create.push(kind),
                Some(path) if path.starts_with('/') => namespaces.join.push((kind, path.to_owned())),
                Some(path) => return Err(Error::refusal(&field, format!("path {path:?} must be absolute"))),
            }
        }
        if !namespaces.has(Kind::Mount) && needs_mounts(spec, linux) {
            namespaces.create.push(Kind::Mount);
        }
        let in_order = |kind| namespaces.join.iter().find(|(joined, _)| *joined == kind).cloned();
        namespaces.join = Kind::all().filter_map(in_order).collect();
        namespaces.uid_mappings = ranges("linux.uidMappings", &linux.uid_mappings)?;
        namespaces.gid_mappings = ranges("linux.gidMappings", &linux.gid_mappings)?;
        namespaces.check_mappings()?;
        namespaces.time_offsets = namespaces.offsets(linux)?;
        Ok(namespaces)
    }

    /// Returns `true` if the container creates or joins a namespace of this kind.
    pub fn has(&self, kind: Kind) -> bool {
        self.creates(kind) || self.joins(kind)
    }

    /// Returns `true` if the container's namespace of this kind differs from the host's.
    pub fn is_own(&self, kind: Kind) -> bool {
        self.has(kind) && !self.hosts.contains(&kind)
    }

    /// Returns `true` if the container creates a namespace of this kind.
    pub fn creates(&self, kind: Kind) -> bool {
        self.create.contains(&kind)
    }

    /// Returns `true` if the container joins an existing namespace of this kind.
    pub fn joins(&self, kind: Kind) -> bool {
        self.join.iter().any(|(other, _)| *other == kind)
    }

    /// Returns `true` if init must be forked from an intermediate process. This is the case when
    /// the container joins an existing user namespace. The intermediate process joins it first, so
    /// that the container's new namespaces are owned by that user namespace.
    pub fn intermediate(&self) -> bool {
        self.joins(Kind::User)
    }

    fn check_mappings(&self) -> Result<()> {
        let mapped = !self.uid_mappings.is_empty() || !self.gid_mappings.is_empty();
        if mapped && !self.has(Kind::User) {
            return Err(Error::refusal(
                "linux.uidMappings",
                "user namespace mappings specified, but user namespace isn't enabled in the config",
            ));
        }
        let complete = !self.uid_mappings.is_empty() && !self.gid_mappings.is_empty();
        if self.creates(Kind::User) && !complete {
            return Err(Error::refusal("linux.uidMappings", "a new user namespace needs uidMappings and gidMappings"));
        }
        Ok(())
    }

    fn offsets(&self, linux: &Linux) -> Result<Vec<String>> {
        if !linux.time_offsets.is_empty() && !self.creates(Kind::Time) {
            return Err(Error::refusal("linux.timeOffsets", "time namespace offsets need a new time namespace"));
        }
        let line = |(clock, offset): (&String, &oci::spec::LinuxTimeOffset)| match clock.as_str() {
            "monotonic" | "boottime" => Ok(format!("{clock} {} {}\n", offset.secs, offset.nanosecs)),
            _ => Err(Error::refusal("linux.timeOffsets", format!("{clock:?} is neither monotonic nor boottime"))),
        };
        linux.time_offsets.iter().map(line).collect()
    }
}

fn needs_mounts(spec: &Spec, linux: &Linux) -> bool {
    let propagates = linux.rootfs_propagation.as_ref().is_some_and(|word| !word.is_empty());
    let readonly = spec.root.as_ref().is_some_and(|root| root.readonly);
    let terminal = spec.process.as_ref().is_some_and(|process| process.terminal);
    !spec.mounts.is_empty() || propagates || readonly || terminal
}

/// Validates a list of uid or gid mappings and converts it to [`Range`]s. `field` names the list in
/// error messages.
pub fn ranges(field: &str, mappings: &[LinuxIdMapping]) -> Result<Vec<Range>> {
    if mappings.len() > MAP_LINES_MAX {
        let reason = format!("{} mappings, the kernel takes at most {MAP_LINES_MAX}", mappings.len());
        return Err(Error::refusal(field, reason));
    }
    let range = |(index, mapping): (usize, &LinuxIdMapping)| {
        let fits = |first: u32| first.checked_add(mapping.size).is_some();
        if mapping.size == 0 || !fits(mapping.container_id) || !fits(mapping.host_id) {
            let reason = "the range is empty or exceeds the highest id (4294967294)";
            return Err(Error::refusal(format!("{field}[{index}]"), reason));
        }
        Ok(Range { inside: mapping.container_id, outside: mapping.host_id, count: mapping.size })
    };
    mappings.iter().enumerate().map(range).collect()
}

/// Maps an id inside the namespace to the id outside. Returns `None` if it is unmapped.
pub fn outside(ranges: &[Range], inside: u32) -> Option<u32> {
    ranges.iter().find_map(|range| {
        let offset = inside.checked_sub(range.inside).filter(|offset| *offset < range.count)?;
        Some(range.outside + offset)
    })
}

/// Returns the `linux` section, or an empty one. It is borrowed because a seccomp profile makes a
/// copy cost hundreds of allocations.
pub(crate) fn linux_of(spec: &Spec) -> &Linux {
    static EMPTY: LazyLock<Linux> = LazyLock::new(Default::default);
    spec.linux.as_ref().unwrap_or_else(|| &EMPTY)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mappings_are_limited_to_the_kernels_number() {
        let mapping = |id: u32| LinuxIdMapping { container_id: id, host_id: id, size: 1 };
        let mappings: Vec<_> = (0..).map(mapping).take(MAP_LINES_MAX + 1).collect();
        assert!(ranges("linux.uidMappings", &mappings[1..]).is_ok());
        assert!(ranges("linux.uidMappings", &mappings).is_err());
    }
}
