//! Stops the containers of a project that is filling a disk of this host or exceeds its quota
//! there, and refuses new ones.

mod deleted;
mod gauge;

use ::engine::{Engine, EngineError};
use access::directory::policy::Policies;
use container::overlay::{PROJECT_ID_LABEL, owner_id};
use gauge::{Amounts, Gauge, Supply, UNCOUNTED};
use host::error::HostError;
use kernel::file::Unsynced;
use kernel::sync::locked;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// Interval of measurements while the free space stays equal, as growth and removals can cancel.
const MEASURE_EVERY: Duration = Duration::from_secs(600);
/// The interval while a reserve is in use, or a project has a quota.
const MEASURE_LOW_EVERY: Duration = Duration::from_secs(5);
/// A measurement that is not urgent waits this many times as long as the last one took.
const REST_FACTOR: u32 = 20;
/// The most names, descriptors and mappings of one project that a measurement reads. Without it, a
/// project that keeps extending its tree would suspend the measurements of all.
const ENTRIES_MAX: u64 = 10_000_000;
/// The file of [`Saved`] in the data directory.
const FILE: &str = "disk-shares.json";
const VERSION: u32 = 1;

/// A file system with volumes or containers.
#[derive(Debug)]
struct Disk {
    /// Its first folder in the data directory. Unlike `device`, this outlasts a reboot.
    name: &'static str,
    device: u64,
    /// The bytes and the inodes.
    supplies: [Supply; 2],
}

/// The gauges of bytes and inodes, by [`Disk::name`].
type Gauges = BTreeMap<String, [Gauge; 2]>;

/// A full disk cannot record a stop. A restarted node derives it again from the earlier gauges.
#[derive(Debug, Serialize, Deserialize)]
struct Saved {
    version: u32,
    gauges: Gauges,
}

/// The places where one project takes space.
#[derive(Debug, Default)]
struct Places {
    folders: Vec<PathBuf>,
    /// The id of each process, and the device of its writable layer.
    processes: Vec<(i32, u64)>,
}

#[derive(Debug, Default)]
pub(super) struct DiskShares {
    measurements: Mutex<Measurements>,
    /// The bytes of the stopped projects. With its own lock, no start waits for a measurement.
    stopped: Mutex<Amounts>,
    /// The quotas in bytes, by the ids of their projects.
    quotas: Mutex<Amounts>,
}

#[derive(Debug, Default)]
struct Measurements {
    gauges: Gauges,
    /// The content of [`FILE`].
    saved: Gauges,
    /// The disks before the last one, which may have missed later changes.
    disks: Vec<Disk>,
    /// The end and the duration of the last one.
    last: Option<(Instant, Duration)>,
    /// The projects that the last one found filling a disk.
    filling: BTreeSet<String>,
    /// The bytes of each project on all disks, by its id.
    totals: Amounts,
}

impl DiskShares {
    /// Fails if the project with this id may neither start a container nor store more. Otherwise
    /// returns its quota in bytes.
    pub(super) fn admit(&self, project_id: &str) -> Result<Option<u64>, HostError> {
        let quota = locked(&self.quotas).get(project_id).copied();
        match (locked(&self.stopped).get(project_id), quota) {
            (None, _) => Ok(quota),
            (Some(&used), Some(quota)) if used > quota => Err(HostError::DiskQuota { used, quota }),
            (Some(_), _) => Err(HostError::DiskShare),
        }
    }

    /// Takes the quotas for the next rounds from `policies`.
    pub(super) fn follow(&self, policies: &Policies) {
        *locked(&self.quotas) = policies.iter().filter_map(|(id, own)| Some((id.clone(), own.disk_bytes?))).collect();
    }

    /// See [`host::traits::Containers::enforce_disk_shares`].
    pub(super) fn enforce(&self, engine: &Engine) -> Result<BTreeSet<String>, EngineError> {
        let mut measurements = locked(&self.measurements);
        let quotas = locked(&self.quotas).clone();
        if measurements.is_due(&disks(engine), !quotas.is_empty()) {
            measurements.filling = measurements.take(engine)?;
        }
        let is_over = |(id, quota): &(String, u64)| measurements.totals.get(id).is_some_and(|total| total > quota);
        let mut stopped = measurements.filling.clone();
        stopped.extend(quotas.into_iter().filter(is_over).map(|(id, _)| id));
        let used = |id: &String| (id.clone(), measurements.totals.get(id).copied().unwrap_or(0));
        *locked(&self.stopped) = stopped.iter().map(used).collect();
        // Each round looks again, because a start may have been admitted before.
        let containers = if stopped.is_empty() { Vec::new() } else { engine.all()?.0 };
        for found in containers {
            // A grace period would be time to fill the rest.
            if found.state.status.is_active()
                && owner_id(&found.record.config).is_some_and(|id| stopped.contains(&id))
                && let Err(error) = engine.kill(found.id(), "9")
            {
                tracing::warn!(
                    "failed to kill {}, whose project exceeds its share of the disk: {error}",
                    found.record.name
                );
            }
        }
        measurements.save(&engine.roots().data.join(FILE));
        Ok(stopped)
    }
}

impl Measurements {
    fn is_due(&self, disks: &[Disk], has_quotas: bool) -> bool {
        let Some((end, duration)) = self.last else { return true };
        let age = end.elapsed();
        let has_rested = age >= duration * REST_FACTOR;
        let wants = |(supply, earlier): (Supply, Supply)| match (supply.differs_from(earlier), supply.is_low()) {
            (true, true) => true,
            (true, false) => has_rested,
            (false, true) => has_rested && age >= MEASURE_LOW_EVERY,
            (false, false) => has_rested && age >= if has_quotas { MEASURE_LOW_EVERY } else { MEASURE_EVERY },
        };
        disks.iter().zip(&self.disks).any(|(now, then)| now.supplies.into_iter().zip(then.supplies).any(wants))
            || disks.len() != self.disks.len()
    }

    /// Saves changed gauges. The disk monitor reports a failing disk, and the next round retries.
    fn save(&mut self, path: &Path) {
        if self.gauges != self.saved {
            let saved = Saved { version: VERSION, gauges: self.gauges.clone() };
            if kernel::file::save_unsynced(path, &saved, Unsynced::OldSuffices).is_ok() {
                self.saved = saved.gauges;
            }
        }
    }

    /// Measures all projects, and returns the ids of those above their share.
    fn take(&mut self, engine: &Engine) -> Result<BTreeSet<String>, EngineError> {
        if self.last.is_none()
            && let Ok(Saved { version: VERSION, gauges }) = kernel::file::load(&engine.roots().data.join(FILE))
        {
            self.saved.clone_from(&gauges);
            self.gauges = gauges;
        }
        let start = Instant::now();
        let before = disks(engine);
        let stored: Vec<_> = places(engine)?.into_iter().map(|(id, own)| (id, own.measure())).collect();
        let total = |own: &BTreeMap<u64, [u64; 2]>| own.values().map(|used| used[0]).fold(0, u64::saturating_add);
        self.totals = stored.iter().map(|(id, own)| (id.clone(), total(own))).collect();
        self.disks = before;
        self.last = Some((Instant::now(), start.elapsed()));
        let mut found = BTreeSet::new();
        // The free space is read last, so that no baseline includes a part of the reserve.
        for disk in disks(engine) {
            for (index, gauge) in self.gauges.entry(disk.name.to_owned()).or_default().iter_mut().enumerate() {
                let amounts: Amounts =
                    stored.iter().filter_map(|(id, own)| Some((id.clone(), own.get(&disk.device)?[index]))).collect();
                found.extend(gauge.judge(disk.supplies[index], amounts));
            }
        }
        // A node without projects writes no file.
        self.gauges.retain(|_, own| own[0] != Gauge::default());
        Ok(found)
    }
}

impl Places {
    /// Returns the bytes and the inodes on each device.
    fn measure(&self) -> BTreeMap<u64, [u64; 2]> {
        let mut budget = ENTRIES_MAX;
        let mut sums = BTreeMap::<u64, [u64; 2]>::new();
        let mut add = |disk: u64, used: [u64; 2]| {
            for (sum, amount) in sums.entry(disk).or_default().iter_mut().zip(used) {
                *sum = sum.saturating_add(amount);
            }
        };
        // In this order, a file that is deleted meanwhile does not count twice.
        let mut files = deleted::Files::new();
        let of_host = deleted::other_devices("self");
        for &(pid, layer) in &self.processes {
            deleted::collect(pid, layer, &of_host, &mut budget, &mut files);
        }
        for ((disk, _), bytes) in files {
            add(disk, [bytes, 1]);
        }
        for folder in &self.folders {
            let Some(disk) = device(folder) else { continue };
            add(disk, image::store::bytes_and_inodes(folder, &mut budget));
        }
        if budget == 0 {
            sums.values_mut().for_each(|sum| sum.fill(UNCOUNTED));
        }
        sums
    }
}

fn device(path: &Path) -> Option<u64> {
    std::fs::metadata(path).ok().map(|found| found.dev())
}

/// Reads the file systems of volumes and containers. The disk monitor reports an unreadable one.
fn disks(engine: &Engine) -> Vec<Disk> {
    let read = |name: &'static str| {
        let path = engine.roots().data.join(name);
        let folder = path.ancestors().find(|folder| folder.exists())?;
        let disk = rustix::fs::statvfs(folder).ok()?;
        let [bytes, inodes] = image::store::reserve::of(&disk);
        let bytes = Supply { free: disk.f_bavail.saturating_mul(disk.f_frsize), reserve: bytes };
        let inodes = Supply { free: disk.f_favail, reserve: inodes };
        Some(Disk { name, device: device(folder)?, supplies: [bytes, inodes] })
    };
    let mut found: Vec<_> = ["volumes", "containers"].into_iter().filter_map(read).collect();
    found.dedup_by_key(|disk| disk.device);
    found
}

/// Lists the containers, volumes and shadows of each project, by its id.
fn places(engine: &Engine) -> Result<BTreeMap<String, Places>, EngineError> {
    let volumes = engine.volumes();
    let mut places = BTreeMap::<String, Places>::new();
    for (id, folder) in super::volumes::project_shadows(&volumes) {
        places.entry(id).or_default().folders.push(folder);
    }
    let mut owners = BTreeMap::new();
    for found in engine.all()?.0 {
        let Some(id) = owner_id(&found.record.config) else { continue };
        owners.insert(found.id().to_owned(), id.clone());
        let own = places.entry(id).or_default();
        if let Some(layer) = device(&found.data).filter(|_| found.state.status.is_active()) {
            own.processes.extend(engine.processes(&found).into_iter().map(|pid| (pid, layer)));
        }
        own.folders.push(found.data);
    }
    for volume in volumes.list_mounted()?.into_iter().filter(|volume| volume.options.is_empty()) {
        // An anonymous volume has no label.
        if let Some(id) = volume.labels.get(PROJECT_ID_LABEL).or_else(|| owners.get(&volume.maker)) {
            // Imports and copies from an image are staged beside the content.
            let folder = volumes.path(&volume).parent().map(Path::to_owned);
            places.entry(id.clone()).or_default().folders.extend(folder);
        }
    }
    Ok(places)
}
