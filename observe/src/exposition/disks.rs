//! node_exporter's metrics of block devices and file systems.

use super::files::{Files, numbers};
use engine::Roots;
use kernel::sync::locked;
use nix::sys::statvfs::statvfs;
use regex::Regex;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::mpsc::{Receiver, RecvTimeoutError, TryRecvError, sync_channel};
use std::sync::{LazyLock, Mutex};
use std::time::{Duration, Instant};
use text::prometheus::Exposition;

/// Maximum number of file systems that are reported. Each is measured by a thread of its own.
const MOUNTS_MAX: usize = 256;
/// Time after which a file system counts as hanging, such as NFS whose server is down.
const ANSWER_WITHIN: Duration = Duration::from_millis(500);

/// The size of the unit in which `/proc/diskstats` counts, whatever the device's own.
const SECTOR_BYTES: f64 = 512.0;

/// The columns of `/proc/diskstats` after the name: metric, factor and help text.
const DISK_COLUMNS: [(&str, f64, &str); 17] = [
    ("reads_completed_total", 1.0, "Reads that were completed."),
    ("reads_merged_total", 1.0, "Reads that were merged with an adjacent one."),
    ("read_bytes_total", SECTOR_BYTES, "Bytes that were read."),
    ("read_time_seconds_total", 0.001, "Sum of the durations of all reads."),
    ("writes_completed_total", 1.0, "Writes that were completed."),
    ("writes_merged_total", 1.0, "Writes that were merged with an adjacent one."),
    ("written_bytes_total", SECTOR_BYTES, "Bytes that were written."),
    ("write_time_seconds_total", 0.001, "Sum of the durations of all writes."),
    ("io_now", 1.0, "Operations in progress."),
    ("io_time_seconds_total", 0.001, "Time in which the device was busy."),
    ("io_time_weighted_seconds_total", 0.001, "Busy time, multiplied by the operations in progress."),
    ("discards_completed_total", 1.0, "Discards that were completed."),
    ("discards_merged_total", 1.0, "Discards that were merged with an adjacent one."),
    ("discarded_sectors_total", 1.0, "Sectors that were discarded."),
    ("discard_time_seconds_total", 0.001, "Sum of the durations of all discards."),
    ("flush_requests_total", 1.0, "Flushes that were completed."),
    ("flush_requests_time_seconds_total", 0.001, "Sum of the durations of all flushes."),
];

/// Types of file systems that hold no data or never change.
const IGNORED_TYPES: &str = "autofs binfmt_misc bpf cgroup cgroup2 configfs debugfs devpts devtmpfs erofs fusectl \
    hugetlbfs iso9660 mqueue nsfs overlay proc procfs pstore rpc_pipefs securityfs selinuxfs squashfs sysfs tracefs";
/// Directories whose mounts belong to the kernel or to single containers and services.
const IGNORED_FOLDERS: [&str; 7] =
    ["/dev", "/proc", "/sys", "/run/credentials", "/run/netns", "/var/lib/docker/overlay2", "/var/lib/containers"];

/// A line of `/proc/diskstats`.
#[derive(Debug)]
pub(super) struct Disk {
    /// The major and the minor device number.
    pub(super) number: (u64, u64),
    pub(super) name: String,
    /// The values of [`DISK_COLUMNS`], in bytes and seconds.
    pub(super) values: Vec<f64>,
}

/// A mounted file system.
#[derive(Debug, PartialEq)]
pub(super) struct Mount {
    pub(super) device: String,
    point: String,
    kind: String,
    is_read_only: bool,
    /// `None` if the file system failed or did not answer.
    pub(super) space: Option<Space>,
}

/// The size of a file system and its free part, in bytes and in inodes.
#[derive(Debug, Clone, Copy, PartialEq, Default)]
pub(super) struct Space {
    pub(super) size: f64,
    pub(super) free: f64,
    /// The free bytes that users other than root may take.
    available: f64,
    pub(super) files: f64,
    pub(super) free_files: f64,
}

impl Disk {
    /// Returns false for partitions, whose I/O their disk counts too, and for virtual drives.
    pub(super) fn is_reported(&self) -> bool {
        const IGNORED: &str = r"^(ram|loop|fd|([hsv]|xv)d[a-z]+|(nvme[0-9]+n|mmcblk)[0-9]+p)[0-9]+$";
        static PATTERN: LazyLock<Regex> = LazyLock::new(|| Regex::new(IGNORED).expect("the pattern is valid"));
        !PATTERN.is_match(&self.name)
    }
}

pub(super) fn disks(files: &Files) -> Option<Vec<Disk>> {
    let disk = |line: &str| {
        let mut words = line.split_whitespace();
        let number = (words.next()?.parse().ok()?, words.next()?.parse().ok()?);
        let values = numbers(line).skip(2).zip(DISK_COLUMNS).map(|(value, (_, factor, _))| value * factor);
        Some(Disk { number, name: words.next()?.to_owned(), values: values.collect() })
    };
    Some(files.text("proc/diskstats")?.lines().filter_map(disk).collect())
}

pub(super) fn diskstats(files: &Files, page: &mut Exposition) -> Option<()> {
    for disk in disks(files)?.iter().filter(|disk| disk.is_reported()) {
        for ((name, _, help), value) in DISK_COLUMNS.iter().zip(&disk.values) {
            page.add(&format!("node_disk_{name}"), help, &[("device", &disk.name)], *value);
        }
    }
    Some(())
}

pub(super) fn filesystems(mounts: &[Mount], page: &mut Exposition) {
    for mount in mounts {
        let labels: [(&str, &str); 3] =
            [("device", &mount.device), ("fstype", &mount.kind), ("mountpoint", &mount.point)];
        let mut add = |name, help, value| page.add(&format!("node_filesystem_{name}"), help, &labels, value);
        add("device_error", "1 if the file system failed or did not answer.", f64::from(mount.space.is_none()));
        add("readonly", "1 if the file system is mounted read-only.", f64::from(mount.is_read_only));
        if let Some(Space { size, free, available, files, free_files }) = mount.space {
            add("size_bytes", "Size of the file system.", size);
            add("free_bytes", "Free space.", free);
            add("avail_bytes", "Free space for users other than root.", available);
            add("files", "Inodes of the file system.", files);
            add("files_free", "Free inodes.", free_files);
        }
    }
}

/// Lists and measures the host's file systems, without those of containers.
pub(super) fn mounts(files: &Files, roots: &Roots) -> Option<Vec<Mount>> {
    // A thread that hangs in the kernel belongs to the process, so this state does too.
    static PROBES: Mutex<Probes> = Mutex::new(Probes { hanging: BTreeMap::new() });
    let mut mounts = parse_mounts(&files.text("proc/self/mounts")?, roots);
    locked(&PROBES).measure(&mut mounts, space, ANSWER_WITHIN);
    Some(mounts)
}

/// Returns node_exporter's labels for the file system that holds the data directory.
pub(super) fn labels_of_data(files: &Files, roots: &Roots) -> Option<BTreeMap<String, String>> {
    let data = roots.data.canonicalize().ok()?;
    let mounts = parse_mounts(&files.text("proc/self/mounts")?, roots).into_iter();
    let mount = mounts.filter(|mount| data.starts_with(&mount.point)).max_by_key(|mount| mount.point.len())?;
    let labels = [("device", mount.device), ("fstype", mount.kind), ("mountpoint", mount.point)];
    Some(labels.map(|(name, value)| (name.to_owned(), value)).into())
}

fn parse_mounts(text: &str, roots: &Roots) -> Vec<Mount> {
    let mount = |line: &str| {
        let mut words = line.split(' ').map(unescape);
        let device = words.next()?;
        let point = words.next()?;
        let kind = words.next()?;
        Some(Mount { device, point, kind, is_read_only: words.next()?.split(',').any(|o| o == "ro"), space: None })
    };
    let is_reported = |mount: &Mount| {
        let point = Path::new(&mount.point);
        let is_of_containers = |root: &Path| point.strip_prefix(root).is_ok_and(|rest| rest.iter().count() > 1);
        IGNORED_TYPES.split(' ').all(|kind| kind != mount.kind)
            && !IGNORED_FOLDERS.iter().any(|folder| point.starts_with(folder))
            && !is_of_containers(&roots.run)
            && !is_of_containers(&roots.data)
    };
    // A later mount hides an earlier one on the same directory.
    let visible: BTreeMap<_, _> = text.lines().filter_map(mount).map(|mount| (mount.point.clone(), mount)).collect();
    visible.into_values().filter(is_reported).take(MOUNTS_MAX).collect()
}

fn unescape(word: &str) -> String {
    word.replace("\\040", " ").replace("\\011", "\t").replace("\\012", "\n").replace("\\134", "\\")
}

fn space(point: &str) -> Option<Space> {
    let found = statvfs(point).ok()?;
    let bytes = |blocks| blocks as f64 * found.fragment_size() as f64;
    Some(Space {
        size: bytes(found.blocks()),
        free: bytes(found.blocks_free()),
        available: bytes(found.blocks_available()),
        files: found.files() as f64,
        free_files: found.files_free() as f64,
    })
}

/// Measures file systems on other threads, because `statvfs(3)` can block without end.
#[derive(Debug, Default)]
struct Probes {
    /// The threads that missed their deadline, by mount point. Such a file system gets no second
    /// thread until the first has returned.
    hanging: BTreeMap<String, Receiver<Option<Space>>>,
}

impl Probes {
    fn measure(&mut self, mounts: &mut [Mount], probe: fn(&str) -> Option<Space>, within: Duration) {
        self.hanging.retain(|_, answer| answer.try_recv() == Err(TryRecvError::Empty));
        let start = |mount: &Mount| {
            let (sender, answer) = sync_channel(1);
            let point = mount.point.clone();
            let thread = std::thread::Builder::new().name("statvfs".to_owned()).stack_size(128 << 10);
            thread.spawn(move || sender.send(probe(&point))).ok().map(|_| answer)
        };
        let ready = mounts.iter_mut().filter(|mount| !self.hanging.contains_key(&mount.point));
        let started: Vec<_> =
            ready.take(MOUNTS_MAX - self.hanging.len()).filter_map(|mount| Some((start(mount)?, mount))).collect();
        let deadline = Instant::now() + within;
        for (answer, mount) in started {
            match answer.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
                Ok(space) => mount.space = space,
                Err(RecvTimeoutError::Timeout) => drop(self.hanging.insert(mount.point.clone(), answer)),
                Err(RecvTimeoutError::Disconnected) => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Vec<Mount> {
        parse_mounts(text, &Roots::below(Path::new("/s")))
    }

    #[test]
    fn hidden_mounts_and_those_of_containers_are_left_out() {
        let text = "old / ext4 rw\n/dev/a / xfs ro,noatime\nproc /p proc rw\nt /dev/shm tmpfs rw\n\
                    t /s/run/containers/1/shm tmpfs rw\n/dev/b /s/data/volumes ext4 rw\nn:/ /x\\040y nfs rw,errors=remount-ro";
        let mounts = parse(text);
        let found: Vec<_> = mounts.iter().map(|m| (m.device.as_str(), m.point.as_str(), m.is_read_only)).collect();
        assert_eq!(found, [("/dev/a", "/", true), ("/dev/b", "/s/data/volumes", false), ("n:/", "/x y", false)]);
    }

    #[test]
    fn a_hanging_file_system_is_reported_and_gets_no_second_thread() {
        fn hang(_: &str) -> Option<Space> {
            loop {
                std::thread::park();
            }
        }
        let mut probes = Probes::default();
        let mut mounts = parse("n:/ /nfs nfs rw");
        probes.measure(&mut mounts, hang, Duration::from_millis(10));
        mounts.extend(parse("/dev/a / xfs rw"));
        probes.measure(&mut mounts, |_| Some(Space::default()), Duration::from_secs(600));
        let mut page = Exposition::default();
        filesystems(&mounts, &mut page);
        let text = page.to_string();
        assert!(text.contains("device_error{device=\"n:/\",fstype=\"nfs\",mountpoint=\"/nfs\"} 1\n"), "{text}");
        assert!(text.contains("device_error{device=\"/dev/a\",fstype=\"xfs\",mountpoint=\"/\"} 0\n"), "{text}");
    }

    #[test]
    fn partitions_are_not_reported() {
        let is_reported = |name: &str| Disk { number: (0, 0), name: name.to_owned(), values: Vec::new() }.is_reported();
        assert!(["sda", "nvme0n1", "dm-0", "md1", "mmcblk0"].into_iter().all(is_reported));
        assert!(!["sda1", "xvda2", "nvme0n1p1", "loop3"].into_iter().any(is_reported));
    }
}
