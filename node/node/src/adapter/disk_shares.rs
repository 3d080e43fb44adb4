//! Stops the containers of a project that is filling a disk of this host, and refuses new ones.

mod gauge;

use crate::error::HostError;
use ::engine::{Engine, EngineError};
use container::overlay::{PROJECT_ID_LABEL, owner_id};
use gauge::{Amounts, Gauge, Supply};
use kernel::sync::locked;
use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// The reserve is a tenth of a disk, up to this size. Half of it lasts a fast writer for seconds.
const RESERVE_BYTES_MAX: u64 = 8 << 30;
/// The inodes that ext4 has for [`RESERVE_BYTES_MAX`].
const RESERVE_INODES_MAX: u64 = 1 << 19;
/// Interval of measurements while the free space stays equal, as growth and removals can cancel.
const MEASURE_EVERY: Duration = Duration::from_secs(600);
/// The interval while a reserve is in use.
const MEASURE_LOW_EVERY: Duration = Duration::from_secs(5);
/// A measurement that is not urgent waits this many times as long as the last one took.
const REST_FACTOR: u32 = 20;

/// The bytes and the inodes of each file system, by its device number.
type ByDisk<T> = BTreeMap<u64, [T; 2]>;

#[derive(Debug, Default)]
pub(super) struct DiskShares {
    measurements: Mutex<Measurements>,
    /// The ids of the stopped projects. With its own lock, no start waits for a measurement.
    stopped: Mutex<BTreeSet<String>>,
}

#[derive(Debug, Default)]
struct Measurements {
    gauges: ByDisk<Gauge>,
    /// The end and the duration of the last one.
    last: Option<(Instant, Duration)>,
}

impl DiskShares {
    /// Fails if the project with this id may start no container.
    pub(super) fn admit(&self, project_id: &str) -> Result<(), HostError> {
        if locked(&self.stopped).contains(project_id) { Err(HostError::DiskShare) } else { Ok(()) }
    }

    /// See [`crate::host::traits::Containers::enforce_disk_shares`].
    pub(super) fn enforce(&self, engine: &Engine) -> Result<BTreeSet<String>, EngineError> {
        let mut measurements = locked(&self.measurements);
        if measurements.is_due(&supplies(engine)) {
            let found = measurements.take(engine)?;
            *locked(&self.stopped) = found;
        }
        let stopped = locked(&self.stopped).clone();
        // Each round looks again, because a start may have been admitted before.
        let containers = if stopped.is_empty() { Vec::new() } else { engine.all()?.0 };
        for found in containers {
            // A grace period would be time to fill the rest.
            if found.state.status.is_active()
                && owner_id(&found.record.config).is_some_and(|id| stopped.contains(&id))
                && let Err(error) = engine.kill(found.id(), "9")
            {
                tracing::warn!("failed to kill {}, whose project fills the disk: {error}", found.record.name);
            }
        }
        Ok(stopped)
    }
}

impl Measurements {
    fn is_due(&self, supplies: &ByDisk<Supply>) -> bool {
        let Some((end, duration)) = self.last else { return true };
        let age = end.elapsed();
        let has_rested = age >= duration * REST_FACTOR;
        let wants = |(gauge, supply): (&Gauge, &Supply)| match (gauge.is_stale(*supply), supply.is_low()) {
            (true, true) => true,
            (true, false) => has_rested,
            (false, true) => has_rested && age >= MEASURE_LOW_EVERY,
            (false, false) => has_rested && age >= MEASURE_EVERY,
        };
        supplies.iter().any(|(disk, own)| self.gauges.get(disk).is_none_or(|gauges| gauges.iter().zip(own).any(wants)))
    }

    /// Measures all projects, and returns the ids of those above their share.
    fn take(&mut self, engine: &Engine) -> Result<BTreeSet<String>, EngineError> {
        let start = Instant::now();
        let mut stored: ByDisk<Amounts> = BTreeMap::new();
        for (id, folder) in folders(engine)? {
            let Some(disk) = device(&folder) else { continue };
            let used = image::store::bytes_and_inodes(&folder);
            for (amounts, amount) in stored.entry(disk).or_default().iter_mut().zip(used) {
                *amounts.entry(id.clone()).or_default() += amount;
            }
        }
        self.last = Some((Instant::now(), start.elapsed()));
        let mut found = BTreeSet::new();
        // The free space is read last, so that no baseline includes a part of the reserve.
        for (disk, own) in supplies(engine) {
            let gauges = self.gauges.entry(disk).or_default().iter_mut();
            for ((gauge, supply), amounts) in gauges.zip(own).zip(stored.remove(&disk).unwrap_or_default()) {
                found.extend(gauge.judge(supply, amounts));
            }
        }
        Ok(found)
    }
}

fn device(path: &Path) -> Option<u64> {
    std::fs::metadata(path).ok().map(|found| found.dev())
}

/// Reads the file systems of volumes and containers. The disk monitor reports an unreadable one.
fn supplies(engine: &Engine) -> ByDisk<Supply> {
    let read = |name: &str| {
        let path = engine.roots().data.join(name);
        let folder = path.ancestors().find(|folder| folder.exists())?;
        let disk = rustix::fs::statvfs(folder).ok()?;
        let [free, size] = [disk.f_bavail, disk.f_blocks].map(|blocks| blocks.saturating_mul(disk.f_frsize));
        let bytes = Supply { free, reserve: RESERVE_BYTES_MAX.min(size / 10) };
        let inodes = Supply { free: disk.f_favail, reserve: RESERVE_INODES_MAX.min(disk.f_files / 10) };
        Some((device(folder)?, [bytes, inodes]))
    };
    ["volumes", "containers"].into_iter().filter_map(read).collect()
}

/// Lists the folders of the projects' containers, volumes and mirrors, each with its project's id.
fn folders(engine: &Engine) -> Result<Vec<(String, PathBuf)>, EngineError> {
    let volumes = engine.volumes();
    let mut folders = super::volumes::project_mirrors(&volumes);
    let mut owners = BTreeMap::new();
    for found in engine.all()?.0 {
        let Some(id) = owner_id(&found.record.config) else { continue };
        owners.insert(found.id().to_owned(), id.clone());
        folders.push((id, found.data));
    }
    for volume in volumes.list()?.into_iter().filter(|volume| volume.options.is_empty()) {
        // An anonymous volume has no label.
        let owner = volume.labels.get(PROJECT_ID_LABEL).or_else(|| owners.get(&volume.maker));
        folders.extend(owner.map(|id| (id.clone(), volumes.path(&volume))));
    }
    Ok(folders)
}
