//! Writes to each file system of the node, and judges its disk by the results.
//!
//! Times are counted in checks and not read from a clock, so a frozen or starved node process does
//! not take its own pause for that of the disk.

use p2p::mesh::STALL_AFTER;
use rustix::io::Errno;
use service::{DiskFaultKind, NodeFitness};
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::time::timeout;

/// Interval between two checks, and the time for which one check waits for its write.
pub(super) const CHECK_EVERY: Duration = Duration::from_secs(1);
/// Number of checks without a write after which a disk has failed. The snapshot of a virtual
/// machine freezes its disk for a shorter time.
const FAILED_CHECKS: u64 = 30;
/// That number for a stalled file system without one block device, such as btrfs or ZFS, where a
/// busy disk looks like a hung one. After this time the kernel reports a hung task too.
const FAILED_CHECKS_UNCOUNTED: u64 = 120;
/// Number of writes in a row that end a fault. If shared storage returns, no node is then fit while
/// another still counts as failed.
const RECOVERY_CHECKS: u64 = 4;
/// The errors that blame the disk, and not this process or the probe's file.
const DISK_ERRORS: [Errno; 5] = [Errno::ROFS, Errno::IO, Errno::UCLEAN, Errno::NXIO, Errno::NODEV];
/// A file system with less free space is full. A new container and a few commits need this much.
const FREE_BYTES_MIN: u64 = 16 << 20;
const FREE_INODES_MIN: u64 = 64;
/// The file that each check overwrites.
const PROBE_FILE: &str = ".disk-probe";
/// The folder of the volumes in the data directory.
const VOLUMES: &str = "volumes";
/// The folders in the data directory that may be on file systems of their own.
const DATA_FOLDERS: [&str; 3] = [VOLUMES, "containers", "images"];

/// A fault, with its effect on the node.
#[derive(Debug, Clone)]
pub(super) struct Finding {
    pub(super) kind: DiskFaultKind,
    pub(super) message: String,
    pub(super) fitness: NodeFitness,
}

impl Finding {
    /// Creates the finding of a disk that has not failed.
    pub(super) fn new(kind: DiskFaultKind, message: String) -> Self {
        Self { kind, message, fitness: NodeFitness::Impaired }
    }
}

/// The result of one check.
#[derive(Debug)]
enum Outcome {
    Written,
    /// The write has not finished. The value is the number of writes that the device has finished.
    Pending(Option<u64>),
    /// The disk is full, or the write failed for a reason outside the disk.
    Refused(Finding),
    Broken(Finding),
}

/// The checks of one file system.
#[derive(Debug, Default)]
pub(super) struct Probe {
    folder: PathBuf,
    device: u64,
    has_volumes: bool,
    /// The write in progress. A stalled disk therefore holds only one thread.
    running: Option<host::Blocking<Outcome>>,
    finding: Option<Finding>,
    /// True if the last finished write had one of the [`DISK_ERRORS`].
    is_broken: bool,
    /// The value of the last [`Outcome::Pending`].
    device_writes: Option<u64>,
    /// The checks in a row that have waited for the running write.
    pending: u64,
    /// The checks in a row in which the disk has taken no write.
    unwritten: u64,
    /// The checks in a row whose write has succeeded.
    written: u64,
}

impl Probe {
    /// Returns a probe for each file system of the `mesh` folder and of the `data` directory.
    pub(super) fn all(mesh: &Path, data: Option<&Path>) -> Vec<Self> {
        let of_data = data.into_iter().flat_map(|data| DATA_FOLDERS.map(|name| (data.join(name), name == VOLUMES)));
        let mut probes: Vec<Self> = Vec::new();
        for (path, has_volumes) in std::iter::once((mesh.to_owned(), false)).chain(of_data) {
            let found = path.ancestors().find_map(|folder| Some((folder, fs::metadata(folder).ok()?.dev())));
            let Some((folder, device)) = found else { continue };
            match probes.iter_mut().find(|probe| probe.device == device) {
                Some(probe) => probe.has_volumes |= has_volumes,
                None => probes.push(Self { folder: folder.to_owned(), device, has_volumes, ..Self::default() }),
            }
        }
        probes
    }

    pub(super) fn is_idle(&self) -> bool {
        self.running.is_none()
    }

    /// Starts a write unless one runs, and returns the present fault. With `syncs`, the write waits
    /// for the device.
    pub(super) async fn check(&mut self, syncs: bool) -> Option<Finding> {
        let folder = self.folder.clone();
        let was_faulty = self.finding.is_some();
        let work = move || write_to(&folder, was_faulty, syncs || was_faulty);
        let running = self.running.get_or_insert_with(|| host::spawn_blocking(work));
        let outcome = match timeout(CHECK_EVERY, running).await {
            Ok(ended) => {
                self.running = None;
                ended.unwrap_or(Outcome::Written)
            }
            Err(_) => Outcome::Pending(finished_writes(self.device)),
        };
        self.judge(outcome)
    }

    fn judge(&mut self, outcome: Outcome) -> Option<Finding> {
        self.written = if matches!(outcome, Outcome::Written) { self.written + 1 } else { 0 };
        if !matches!(outcome, Outcome::Pending(_)) {
            self.is_broken = matches!(outcome, Outcome::Broken(_));
            self.unwritten = if self.is_broken { self.unwritten + 1 } else { 0 };
            self.pending = 0;
        }
        match outcome {
            Outcome::Written if self.written < RECOVERY_CHECKS => {}
            Outcome::Written => self.finding = None,
            Outcome::Refused(finding) | Outcome::Broken(finding) => self.finding = Some(finding),
            Outcome::Pending(device_writes) => self.wait(device_writes),
        }
        let limit =
            if self.is_broken || self.device_writes.is_some() { FAILED_CHECKS } else { FAILED_CHECKS_UNCOUNTED };
        let fitness = match self.has_volumes {
            _ if self.unwritten < limit => NodeFitness::Impaired,
            true => NodeFitness::VolumesFailed,
            false => NodeFitness::Failed,
        };
        Some(Finding { fitness, ..self.finding.clone()? })
    }

    /// Counts a check whose write has not finished.
    fn wait(&mut self, device_writes: Option<u64>) {
        // The device counts failed writes too.
        let is_busy = std::mem::replace(&mut self.device_writes, device_writes) != device_writes && !self.is_broken;
        self.unwritten = if is_busy { 0 } else { self.unwritten + 1 };
        self.pending += 1;
        if self.pending >= STALL_AFTER.as_secs() {
            let message =
                format!("a write to {} has not finished for {} s", self.folder.display(), STALL_AFTER.as_secs());
            self.finding = Some(Finding::new(DiskFaultKind::Stalled, message));
        }
    }
}

/// Returns the number of writes that a block device has finished. Reads only the kernel's memory.
fn finished_writes(device: u64) -> Option<u64> {
    let path = format!("/sys/dev/block/{}:{}/stat", rustix::fs::major(device), rustix::fs::minor(device));
    fs::read_to_string(path).ok()?.split_whitespace().nth(4)?.parse().ok()
}

/// Checks the free space of `folder`, and writes to it.
fn write_to(folder: &Path, was_faulty: bool, syncs: bool) -> Outcome {
    if let Some(resource) = shortage(folder, was_faulty) {
        let message = format!("{} has almost no free {resource}", folder.display());
        return Outcome::Refused(Finding::new(DiskFaultKind::Full, message));
    }
    let path = folder.join(PROBE_FILE);
    let Err(error) = overwrite(&path, syncs) else { return Outcome::Written };
    let kind = match error.kind() {
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded => DiskFaultKind::Full,
        ErrorKind::ReadOnlyFilesystem => DiskFaultKind::ReadOnly,
        _ => DiskFaultKind::Failing,
    };
    let finding = Finding::new(kind, format!("failed to write {}: {error}", path.display()));
    match Errno::from_io_error(&error).is_some_and(|errno| DISK_ERRORS.contains(&errno)) {
        true => Outcome::Broken(finding),
        false => Outcome::Refused(finding),
    }
}

/// Returns the resource of which the file system of `folder` has too little.
fn shortage(folder: &Path, was_faulty: bool) -> Option<&'static str> {
    let space = rustix::fs::statvfs(folder).ok()?;
    let bytes = |blocks: u64| blocks.saturating_mul(space.f_frsize);
    if is_short(bytes(space.f_bavail), bytes(space.f_blocks), FREE_BYTES_MIN, was_faulty) {
        return Some("space");
    }
    is_short(space.f_favail, space.f_files, FREE_INODES_MIN, was_faulty).then_some("inodes")
}

/// Returns true if less than `minimum` is free, or less than a tenth of a tiny file system. A fault
/// ends only at twice that amount, so that it does not come and go.
fn is_short(free: u64, total: u64, minimum: u64, was_faulty: bool) -> bool {
    free < minimum.min(total / 10) * if was_faulty { 2 } else { 1 }
}

fn overwrite(path: &Path, syncs: bool) -> io::Result<()> {
    let mut file = File::options().write(true).create(true).truncate(false).open(path)?;
    file.write_all(b"\n")?;
    if syncs { file.sync_data() } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the node's fitness after `count` checks.
    fn after(probe: &mut Probe, count: u64, outcome: impl Fn(u64) -> Outcome) -> NodeFitness {
        let mut fitness = NodeFitness::Fit;
        for number in 0..count {
            fitness = probe.judge(outcome(number)).map_or(NodeFitness::Fit, |finding| finding.fitness);
        }
        fitness
    }

    #[test]
    fn a_hung_disk_fails_and_a_busy_one_does_not() {
        let mut probe = Probe { has_volumes: true, ..Probe::default() };
        assert_eq!(after(&mut probe, 5, |_| Outcome::Pending(Some(7))), NodeFitness::Fit);
        assert_eq!(after(&mut probe, 600, |number| Outcome::Pending(Some(number / 20))), NodeFitness::Impaired);
        assert_eq!(after(&mut probe, 31, |_| Outcome::Pending(Some(99))), NodeFitness::VolumesFailed);
        assert_eq!(after(&mut probe, 1, |_| Outcome::Written), NodeFitness::Impaired);
        assert_eq!(after(&mut probe, 3, |_| Outcome::Written), NodeFitness::Fit);

        let mut uncounted = Probe::default();
        assert_eq!(after(&mut uncounted, 119, |_| Outcome::Pending(None)), NodeFitness::Impaired);
        assert_eq!(after(&mut uncounted, 1, |_| Outcome::Pending(None)), NodeFitness::Failed);
    }

    #[test]
    fn only_errors_of_the_disk_make_it_fail_even_if_they_are_slow() {
        let finding = || Finding::new(DiskFaultKind::Failing, String::new());
        let mut probe = Probe::default();
        assert_eq!(after(&mut probe, 600, |_| Outcome::Refused(finding())), NodeFitness::Impaired);
        let slow = |number: u64| {
            if number.is_multiple_of(10) { Outcome::Broken(finding()) } else { Outcome::Pending(Some(number)) }
        };
        assert_eq!(after(&mut probe, 30, slow), NodeFitness::Failed);
    }

    #[test]
    fn folders_on_one_file_system_share_a_probe() {
        let data = tempfile::tempdir().unwrap();
        let probes = Probe::all(&data.path().join("mesh"), Some(data.path()));
        assert!(matches!(&probes[..], [probe] if probe.has_volumes), "{probes:?}");
    }
}
