//! Discovers the mounted cgroup hierarchies and this process's cgroup in each.
//!
//! Builds a [`Layout`] from `/proc/self/mountinfo` and `/proc/self/cgroup`. Supports v1 (co-mounted
//! or split), v2, and hybrid hosts, including those with controllers on the unified hierarchy. See
//! cgroups(7).

use std::fs;
use std::io;
use std::path::{Component, Path, PathBuf};

use super::dir::Dir;
use super::error::CgroupError;

/// The v1 controllers whose hierarchies a container joins, in the order of joining. `cpuset` comes
/// first because it needs extra setup: a new cpuset accepts no process until it has CPUs and memory
/// nodes.
const V1_CONTROLLERS: [&str; 15] = [
    "cpuset",
    "devices",
    "memory",
    "cpu",
    "cpuacct",
    "pids",
    "blkio",
    "hugetlb",
    "net_cls",
    "net_prio",
    "perf_event",
    "freezer",
    "rdma",
    "misc",
    "name=systemd",
];

/// Maximum number of bytes read from a procfs file such as mountinfo.
const FILE_BYTES_MAX: u64 = 64 << 20;

/// The interface version of one hierarchy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Version {
    /// A legacy (v1) hierarchy.
    V1,
    /// The unified hierarchy.
    V2,
}

/// The combination of cgroup versions mounted on the host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// No cgroup file system is mounted.
    Absent,
    /// Only v1 hierarchies.
    V1,
    /// Both v1 hierarchies and the unified hierarchy.
    Hybrid,
    /// Only the unified hierarchy.
    V2,
}

/// One mounted hierarchy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Hierarchy {
    pub version: Version,
    /// The controllers. A named v1 hierarchy appears as, for example, `name=systemd`.
    pub controllers: Vec<String>,
    /// The mount point.
    pub mount: PathBuf,
    /// The cgroup directory of the current process.
    pub own: PathBuf,
}

/// All hierarchies a container can be put into.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Layout {
    /// The mounted hierarchies in the order that a process joins them: the v1 hierarchies first,
    /// then the unified (v2) hierarchy.
    pub hierarchies: Vec<Hierarchy>,
}

impl Layout {
    /// Detects the mounted cgroup hierarchies and this process's cgroup in each of them.
    pub fn probe() -> Result<Self, CgroupError> {
        Self::read().map(|(layout, _)| layout)
    }

    /// Detects the mounted cgroup hierarchies. Also returns all cgroup mounts, so that the caller
    /// does not have to read `/proc/self/mountinfo` again.
    pub fn read() -> Result<(Self, Vec<CgroupMount>), CgroupError> {
        Self::read_under(Path::new("/"))
    }

    /// Reads the layout from a test fixture, resolving `proc/self/…` and mount points under `root`.
    pub fn probe_under(root: &Path) -> Result<Self, CgroupError> {
        Self::read_under(root).map(|(layout, _)| layout)
    }

    fn read_under(root: &Path) -> Result<(Self, Vec<CgroupMount>), CgroupError> {
        let mounts = CgroupMount::all(&read(&root.join("proc/self/mountinfo"))?);
        let own = read(&root.join("proc/self/cgroup"))?;
        let mut layout = Self::parse(&mounts, &own);
        for hierarchy in &mut layout.hierarchies {
            if root != Path::new("/") {
                hierarchy.mount = below(root, &hierarchy.mount);
                hierarchy.own = below(root, &hierarchy.own);
            }
            if hierarchy.version == Version::V2 {
                let text = Dir::new(&hierarchy.mount).read_if("cgroup.controllers")?.unwrap_or_default();
                hierarchy.controllers = text.split_ascii_whitespace().map(str::to_owned).collect();
            }
        }
        Ok((layout, mounts))
    }

    /// Matches the contents of `/proc/self/cgroup` with `mounts`. The unified hierarchy's
    /// controller list stays empty, because neither source contains it.
    fn parse(mounts: &[CgroupMount], own: &str) -> Self {
        let mut v1: [Option<Hierarchy>; V1_CONTROLLERS.len()] = Default::default();
        let mut unified = None;
        for line in own.lines() {
            let mut parts = line.splitn(3, ':');
            let (Some(_), Some(names), Some(path)) = (parts.next(), parts.next(), parts.next()) else { continue };
            let controllers: Vec<&str> = names.split(',').filter(|name| !name.is_empty()).collect();
            if controllers.is_empty() {
                unified = best(mounts, names).map(|mount| mount.hierarchy(Vec::new(), path));
                continue;
            }
            let rank = |name: &&str| V1_CONTROLLERS.iter().position(|known| known == name);
            let Some(rank) = controllers.iter().filter_map(rank).min() else { continue };
            if let Some(mount) = best(mounts, names) {
                v1[rank] = Some(mount.hierarchy(controllers.iter().map(|name| (*name).to_owned()).collect(), path));
            }
        }
        Self { hierarchies: v1.into_iter().flatten().chain(unified).collect() }
    }

    /// Returns the combination of cgroup versions that is mounted.
    pub fn mode(&self) -> Mode {
        let v2 = self.unified().is_some();
        match (self.hierarchies.len(), v2) {
            (0, _) => Mode::Absent,
            (1, true) => Mode::V2,
            (_, true) => Mode::Hybrid,
            (_, false) => Mode::V1,
        }
    }

    /// Returns the unified (v2) hierarchy, if mounted.
    pub fn unified(&self) -> Option<&Hierarchy> {
        self.hierarchies.iter().find(|hierarchy| hierarchy.version == Version::V2)
    }
}

/// A mount of a cgroup hierarchy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CgroupMount {
    /// The cgroup at the root of the mount.
    pub root: String,
    /// The mount point.
    pub point: String,
    /// True if both the mount and its file system are writable.
    pub writable: bool,
    /// The file system's options, which name the controllers of a v1 hierarchy.
    options: Vec<String>,
    v2: bool,
}

impl CgroupMount {
    /// Returns the cgroup mounts in the contents of a mountinfo file.
    pub fn all(mountinfo: &str) -> Vec<Self> {
        mountinfo.lines().filter(|line| line.contains(" - cgroup")).filter_map(Self::parse).collect()
    }

    /// Returns `true` if this is a mount of the hierarchy with the comma-separated `controllers`.
    /// An empty list stands for the unified hierarchy, as in `/proc/self/cgroup`.
    pub fn serves(&self, controllers: &str) -> bool {
        if self.v2 || controllers.is_empty() {
            return self.v2 && controllers.is_empty();
        }
        let mut names = controllers.as_bytes().split(|byte| *byte == b',');
        names.all(|name| self.options.iter().any(|option| option.as_bytes() == name))
    }

    /// Parses a mountinfo line if it describes a cgroup mount. The format, from
    /// proc_pid_mountinfo(5):
    /// `36 31 0:33 ROOT POINT rw,relatime [optional…] - TYPE SOURCE SUPER_OPTIONS`
    fn parse(line: &str) -> Option<Self> {
        let mut fields = line.split(' ');
        let root = fields.nth(3)?;
        let point = fields.next()?;
        let flags = fields.next()?;
        fields.find(|field| *field == "-")?;
        let kind = fields.next().filter(|kind| matches!(*kind, "cgroup" | "cgroup2"))?;
        let options: Vec<String> = fields.nth(1).unwrap_or_default().split(',').map(str::to_owned).collect();
        let writable = flags.split(',').any(|flag| flag == "rw") && options.iter().any(|option| option == "rw");
        Some(Self { root: root.to_owned(), point: unescape(point), writable, options, v2: kind == "cgroup2" })
    }

    fn hierarchy(&self, controllers: Vec<String>, own: &str) -> Hierarchy {
        let mount = PathBuf::from(&self.point);
        Hierarchy {
            version: if self.v2 { Version::V2 } else { Version::V1 },
            controllers,
            own: below(&mount, inside(&self.root, own)),
            mount,
        }
    }
}

/// Returns the first mount of the hierarchy with `controllers`, preferring one under
/// `/sys/fs/cgroup`.
fn best<'a>(mounts: &'a [CgroupMount], controllers: &str) -> Option<&'a CgroupMount> {
    let mut fitting = mounts.iter().filter(|mount| mount.serves(controllers));
    fitting.clone().find(|mount| mount.point.starts_with("/sys/fs/cgroup")).or_else(|| fitting.next())
}

/// Returns this process's cgroup path (`own`) relative to the cgroup at the top of the mount
/// (`root`). Returns an empty path if `own` is not under `root`.
///
/// This matters in a container without a cgroup namespace. There, `/proc/self/cgroup` shows the
/// full host path, but only the container's own subtree is mounted.
fn inside<'a>(root: &str, own: &'a str) -> &'a Path {
    let relative = Path::new(own).strip_prefix(root).unwrap_or_else(|_| Path::new(""));
    let climbs = relative.components().any(|component| component == Component::ParentDir);
    if climbs { Path::new("") } else { relative }
}

/// Joins `path` to `root`, treating an absolute `path` as relative.
pub(super) fn below(root: &Path, path: &Path) -> PathBuf {
    let relative = path.strip_prefix("/").unwrap_or(path);
    if relative.as_os_str().is_empty() { root.to_owned() } else { root.join(relative) }
}

/// Decodes mountinfo's octal escapes for space, tab, newline and backslash.
fn unescape(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(at) = rest.find('\\') {
        out.push_str(&rest[..at]);
        let code = rest.get(at + 1..at + 4).and_then(|digits| u8::from_str_radix(digits, 8).ok());
        match code {
            Some(byte) => {
                out.push(char::from(byte));
                rest = &rest[at + 4..];
            }
            None => {
                out.push('\\');
                rest = &rest[at + 1..];
            }
        }
    }
    out.push_str(rest);
    out
}

fn read(path: &Path) -> Result<String, CgroupError> {
    fs::File::open(path).and_then(whole).map_err(|cause| CgroupError::Read { path: path.to_owned(), cause })
}

/// Reads a procfs file until EOF. A short read does not imply EOF, because procfs ends a read early
/// when the next line does not fit in its buffer.
fn whole(file: impl io::Read) -> io::Result<String> {
    // Start with a fixed 8 KiB buffer, because procfs reports a size of 0 for its files.
    let mut bytes = Vec::with_capacity(8 * 1024);
    io::Read::read_to_end(&mut io::Read::take(file, FILE_BYTES_MAX), &mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(mountinfo: &str, own: &str) -> Layout {
        Layout::parse(&CgroupMount::all(mountinfo), own)
    }

    fn mountinfo(lines: &[&str]) -> String {
        lines.join("\n")
    }

    /// A reader that imitates procfs: each read returns as many whole lines as fit.
    struct Lines(Vec<String>);

    impl io::Read for Lines {
        fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
            let mut length = 0;
            while self.0.first().is_some_and(|line| length + line.len() <= buffer.len().min(4096)) {
                let line = self.0.remove(0);
                buffer[length..length + line.len()].copy_from_slice(line.as_bytes());
                length += line.len();
            }
            Ok(length)
        }
    }

    #[test]
    fn a_long_line_does_not_truncate_mountinfo() {
        let long = format!("31 23 0:28 / /mnt rw - overlay overlay lowerdir={}\n", "/l".repeat(1900));
        let lines = vec![
            "30 23 0:27 / / rw - tmpfs tmpfs rw\n".to_owned(),
            long,
            "32 23 0:29 / /c rw - cgroup2 c rw\n".to_owned(),
        ];
        assert!(whole(Lines(lines.clone())).expect("it is read") == lines.concat(), "the table is cut off");
    }

    #[test]
    fn a_split_hybrid_host_is_read_as_it_is() {
        let mounts = mountinfo(&[
            "31 23 0:28 / /sys/fs/cgroup rw,relatime - tmpfs tmpfs rw,mode=755",
            "32 31 0:29 / /sys/fs/cgroup/cpu rw,relatime - cgroup cgroup rw,cpu",
            "33 31 0:30 / /sys/fs/cgroup/cpuacct rw,relatime - cgroup cgroup rw,cpuacct",
            "35 31 0:32 / /sys/fs/cgroup/memory rw,relatime - cgroup cgroup rw,memory",
            "40 31 0:37 / /sys/fs/cgroup/systemd rw,relatime - cgroup cgroup rw,name=systemd",
            "41 31 0:38 / /sys/fs/cgroup/unified rw,relatime shared:3 - cgroup2 cgroup2 rw",
        ]);
        let own = "9:name=systemd:/\n4:memory:/process/47a0\n2:cpuacct:/\n1:cpu:/\n0::/\n";
        let layout = parse(&mounts, own);
        assert_eq!(layout.mode(), Mode::Hybrid);
        let names: Vec<String> = layout.hierarchies.iter().map(|found| found.controllers.join(",")).collect();
        assert_eq!(names, ["memory", "cpu", "cpuacct", "name=systemd", ""]);
        assert_eq!(layout.hierarchies[0].own, Path::new("/sys/fs/cgroup/memory/process/47a0"));
    }

    #[test]
    fn a_co_mount_is_one_hierarchy() {
        let mounts = "33 24 0:29 / /sys/fs/cgroup/cpu,cpuacct rw - cgroup cgroup rw,cpu,cpuacct\n\
                      34 24 0:30 / /sys/fs/cgroup/net_cls,net_prio rw - cgroup cgroup rw,net_cls,net_prio\n";
        let layout = parse(mounts, "4:net_cls,net_prio:/\n3:cpu,cpuacct:/user\n");
        assert_eq!(layout.mode(), Mode::V1);
        assert_eq!(layout.hierarchies[0].controllers, ["cpu", "cpuacct"]);
        assert_eq!(layout.hierarchies[0].own, Path::new("/sys/fs/cgroup/cpu,cpuacct/user"));
    }

    #[test]
    fn a_pure_v2_host_has_one_hierarchy() {
        let layout =
            parse("30 23 0:26 / /sys/fs/cgroup rw shared:4 - cgroup2 cgroup2 rw,nsdelegate\n", "0::/user.slice\n");
        assert_eq!(layout.mode(), Mode::V2);
        assert_eq!(layout.hierarchies[0].own, Path::new("/sys/fs/cgroup/user.slice"));
    }

    #[test]
    fn a_mount_that_starts_deeper_hides_the_hosts_part_of_the_path() {
        let mounts = "33 24 0:29 /docker/abc /sys/fs/cgroup/memory rw - cgroup cgroup rw,memory\n";
        let layout = parse(mounts, "3:memory:/docker/abc/sub\n");
        assert_eq!(layout.hierarchies[0].own, Path::new("/sys/fs/cgroup/memory/sub"));
        let outside = parse(mounts, "3:memory:/elsewhere\n");
        assert_eq!(outside.hierarchies[0].own, Path::new("/sys/fs/cgroup/memory"));
    }

    #[test]
    fn a_process_above_its_cgroup_namespace_stays_inside_the_mount() {
        let mounts = "33 24 0:29 / /sys/fs/cgroup rw - cgroup2 cgroup rw\n";
        let layout = parse(mounts, "0::/../outside\n");
        assert_eq!(layout.hierarchies[0].own, Path::new("/sys/fs/cgroup"));
    }

    #[test]
    fn an_unmounted_controller_and_garbage_lines_are_skipped() {
        let layout = parse("garbage\n1 2 3 - cgroup\n", "x\n5:pids:/\n:::\n");
        assert_eq!(layout.mode(), Mode::Absent);
    }

    #[test]
    fn an_escaped_mount_point_is_decoded() {
        assert_eq!(unescape("/a\\040b\\x\\134"), "/a b\\x\\");
    }
}
