//! Reads the settings and rings, samples the host, and keeps the data of removed containers.

use super::{Container, Engine};
use crate::container::record::{Record, State};
use crate::error::EngineError;
use crate::host::observe::kept::{self, DESCRIPTION, REMOVED, ROTATED};
use crate::host::observe::machine::HostSampler;
use crate::host::observe::{FOLDER, HOST_RING, RING, compaction, ring};
use crate::observe::ring::RING_BYTES_MAX;
use crate::observe::schedule::Schedule;
use crate::observe::{ContainerPoint, DESCRIPTION_VERSION, Description, HostPoint, Kept};
use crate::observe::{SETTINGS_TABLE, Settings, Setup};
use kernel::file::{self, FileError, Unsynced};
use kernel::time::now;
use kernel::time::now_ms;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError, SyncSender};
use std::time::{Duration, Instant, SystemTime};
use text::time::Nanos;

/// Maximum number of removed containers whose descriptions outlast a compaction. Each listing
/// reads all of them.
const REMOVED_MAX: usize = 1000;
/// The disk space of a directory and its description.
const DESCRIPTION_DISK_BYTES: u64 = 8 << 10;
/// A directory without a description may be in the making until it has this age.
const UNDESCRIBED_AGE: Duration = Duration::from_secs(60);

/// A thread that samples the host whenever no other process does. It ends when this is dropped.
#[derive(Debug)]
pub struct HostSampling {
    _stop: SyncSender<()>,
}

impl Engine {
    /// Reads `[observe]` from the configuration files.
    pub fn observe_settings(&self) -> Result<Settings, EngineError> {
        let mut settings = Settings::default();
        for path in self.roots.configs() {
            let bytes = match file::read(&path, file::DOCUMENT_BYTES_MAX) {
                Err(error) if error.is_missing() => continue,
                read => read?,
            };
            let invalid = |cause: &str| EngineError::Invalid(format!("failed to read {}: {cause}", path.display()));
            let text = String::from_utf8_lossy(&bytes);
            let file = toml::de::DeTable::parse(&text).map_err(|error| invalid(error.message()))?;
            let table = file.get_ref().get(SETTINGS_TABLE).and_then(|table| table.get_ref().as_table());
            for (key, value) in table.into_iter().flatten() {
                settings.set(key.get_ref(), value.get_ref()).map_err(|error| invalid(&error.to_string()))?;
            }
        }
        Ok(settings)
    }

    /// Returns `data/observe`, the directory of stored metrics and kept logs.
    pub fn observe_folder(&self) -> PathBuf {
        self.roots.data.join(FOLDER)
    }

    /// Returns the recent samples of a running or stopped container, with strictly increasing
    /// times. The list is empty if there are none. For a removed container, see [`Kept::points`].
    pub fn container_points(&self, id: &str) -> Vec<ContainerPoint> {
        let folders = [self.roots.container_run(id), self.roots.container_data(id)];
        folders.iter().find_map(|folder| ring::read(&folder.join(RING))).unwrap_or_default()
    }

    /// Returns the time at which [`Self::container_points`] last changed.
    pub fn container_points_changed(container: &Container) -> Option<SystemTime> {
        [&container.run, &container.data]
            .iter()
            .find_map(|folder| fs::metadata(folder.join(RING)).ok()?.modified().ok())
    }

    /// Returns the recent samples of the host, with strictly increasing times.
    pub fn host_points(&self) -> Vec<HostPoint> {
        ring::read(&self.roots.run.join(HOST_RING)).unwrap_or_default()
    }

    /// Takes part in sampling the host, and in starting `shoal system compact` when it is due, for
    /// as long as the result lives. Does nothing if the settings turn sampling off.
    pub fn sample_host(&self) -> Result<HostSampling, EngineError> {
        let (stop, stopped) = mpsc::sync_channel(0);
        if let Some(setup) = self.observe_setup() {
            let sample = move || {
                let mut sampler = HostSampler::default();
                let mut schedule = Schedule::new(setup.settings.interval_ms, Instant::now());
                let pause = |schedule: &Schedule| schedule.due.saturating_duration_since(Instant::now());
                while stopped.recv_timeout(pause(&schedule)) == Err(RecvTimeoutError::Timeout) {
                    compaction::reap(sampler.tick(&setup, schedule.fire(Instant::now(), now_ms())));
                }
            };
            let thread = std::thread::Builder::new().name("host-sampler".into());
            thread.spawn(sample).map_err(EngineError::io("start the thread that samples the host"))?;
        }
        Ok(HostSampling { _stop: stop })
    }

    /// Returns the removed containers that left a sample or a log line, last removed first.
    pub fn removed(&self) -> Vec<Kept> {
        let mut all: Vec<_> = self.kept_folders(REMOVED).filter_map(|folder| load(folder).ok()).collect();
        all.sort_by_key(|kept| std::cmp::Reverse(kept.description.removed));
        all
    }

    /// Returns at least those of [`Self::removed`] that were removed after `time`, in any order.
    pub fn removed_since(&self, time: SystemTime) -> Vec<Kept> {
        let is_new = |path: &PathBuf| fs::metadata(path).and_then(|meta| meta.modified()).is_ok_and(|at| at >= time);
        if !is_new(&self.removed_folder()) {
            return Vec::new();
        }
        self.kept_folders(REMOVED).filter(is_new).filter_map(|folder| load(folder).ok()).collect()
    }

    /// Returns the directory that has an entry for each of [`Self::removed`].
    pub fn removed_folder(&self) -> PathBuf {
        self.observe_folder().join(REMOVED)
    }

    /// Returns the containers with log files that rotation has handed over. These files are older
    /// than the container's other log files. The container may have been renamed or removed since.
    pub fn rotated_logs(&self) -> Vec<Kept> {
        self.kept_folders(ROTATED).filter_map(|folder| load(folder).ok()).collect()
    }

    /// Deletes the directories of removed containers that were removed before `oldest` or are too
    /// many, and unused directories of rotated logs. Call this after archiving their files.
    pub fn expire_kept(&self, oldest: Nanos) {
        for (at, kept) in self.removed().into_iter().enumerate() {
            let is_archived = || kept.log_files().is_empty() && !kept.ring_file().exists();
            if kept.description.removed < oldest || (at >= REMOVED_MAX && is_archived()) {
                fs::remove_dir_all(&kept.folder).ok();
            }
        }
        for kept in self.rotated_logs() {
            let Description { id, lost_until, .. } = &kept.description;
            let is_written = kept.current_file().is_some() || self.roots.container_data(id).exists();
            if *lost_until <= oldest && kept.log_files().is_empty() && !is_written {
                fs::remove_dir_all(&kept.folder).ok();
            }
        }
        // A crash or a power failure can leave a directory without a readable description.
        for folder in self.kept_folders(REMOVED).chain(self.kept_folders(ROTATED)) {
            let age = fs::metadata(&folder).and_then(|meta| meta.modified()).ok().and_then(|time| time.elapsed().ok());
            if age > Some(UNDESCRIBED_AGE) && load(folder.clone()).is_err_and(|error| is_damage(&error)) {
                fs::remove_dir_all(&folder).ok();
            }
        }
    }

    /// Returns true if so much was handed over during a compaction that it should run again. No
    /// other one can start meanwhile, and the next trigger may be far away.
    pub fn take_backlog(&self, settings: &Settings) -> bool {
        compaction::take_backlog(&self.observe_folder(), settings)
    }

    /// Deletes the directories of removed containers and rotated logs. Returns the bytes freed. A
    /// file that is handed over at the same time may stay.
    pub fn prune_kept(&self) -> Result<u64, EngineError> {
        let mut bytes = 0;
        for folder in self.kept_folders(REMOVED).chain(self.kept_folders(ROTATED)) {
            bytes += file::folder_bytes(&folder);
            if let Err(error) = fs::remove_dir_all(&folder)
                && !matches!(error.kind(), ErrorKind::NotFound | ErrorKind::DirectoryNotEmpty)
            {
                return Err(EngineError::io(format!("delete {}", folder.display()))(error));
            }
        }
        Ok(bytes)
    }

    fn kept_folders(&self, kind: &str) -> impl Iterator<Item = PathBuf> + use<> {
        fs::read_dir(self.observe_folder().join(kind)).into_iter().flatten().flatten().map(|entry| entry.path())
    }

    /// Returns the setup for recording, or `None` if it is turned off. Invalid settings turn it
    /// off too: they must not keep a container from starting, and every command reports them.
    pub fn observe_setup(&self) -> Option<Setup> {
        let settings = self.observe_settings().ok().filter(|settings| settings.enabled)?;
        let data = self.roots.data.clone();
        let run = self.roots.run.clone();
        Some(Setup { settings, data, run, shoal: self.own_command().ok()? })
    }

    /// Copies the ring of an exited container from its run directory to its data directory.
    pub(super) fn save_ring(container: &Container) {
        if let Ok(bytes) = file::read(&container.run.join(RING), RING_BYTES_MAX) {
            kernel::file::replace_unsynced(&container.data.join(RING), &bytes, Unsynced::Dispensable).ok();
        }
    }

    /// Moves the ring and the logs of a container that is being removed to `data/observe/removed`.
    pub(super) fn keep_removed(&self, container: &Container, state: &State) {
        let ring = container.data.join(RING);
        let ring_bytes = fs::metadata(&ring).map_or(0, |meta| meta.len());
        let mut logs = crate::host::log::own_files(&container.record.config.logging, &container.data);
        if ring_bytes == 0 && logs.is_empty() {
            return;
        }
        let Some(setup) = self.observe_setup() else { return };
        if !setup.settings.keep_removed_logs {
            logs.clear();
            fs::remove_dir_all(self.observe_folder().join(ROTATED).join(container.id())).ok();
        }
        let folder = self.removed_folder().join(container.id());
        let bytes = hand_over(&setup, &folder, description(&container.record, state), &ring, &logs);
        compaction::reap(compaction::start_if_due(&setup, bytes));
    }
}

/// Moves a ring and log files, given with their sizes, into `folder`. Files that do not fit are
/// deleted, and the description records the loss of lines. Returns the bytes handed over.
fn hand_over(setup: &Setup, folder: &Path, mut description: Description, ring: &Path, logs: &[(PathBuf, u64)]) -> u64 {
    if logs.is_empty() && !ring.exists() {
        return 0;
    }
    // Deleting comes first, because it frees the space for the description.
    if !kept::has_space(&setup.data, logs.iter().map(|(_, bytes)| bytes).sum(), setup.settings.logs_budget) {
        for (log, bytes) in logs {
            fs::remove_file(log).ok();
            description.lost_until = if *bytes > 0 { description.removed } else { description.lost_until };
        }
    }
    if kept::is_almost_full(&setup.data) {
        fs::remove_file(ring).ok();
    }
    if !kept::describe(folder, &description) {
        return 0;
    }
    let mut total = DESCRIPTION_DISK_BYTES + fs::metadata(ring).map_or(0, |meta| meta.len());
    fs::rename(ring, folder.join(RING)).ok();
    for (number, (log, bytes)) in (description.removed..).zip(logs) {
        total += fs::rename(log, kept::log_name(folder, number)).map_or(0, |()| *bytes);
    }
    total
}

fn description(record: &Record, state: &State) -> Description {
    Description {
        version: DESCRIPTION_VERSION,
        id: record.id.clone(),
        name: record.name.clone(),
        image: record.image.clone(),
        labels: record.config.labels.clone(),
        log_driver: record.config.logging.driver().to_owned(),
        lost_until: 0,
        created: record.created,
        started: state.started,
        finished: state.finished,
        removed: now(),
        exit_code: state.exit_code,
        oom_killed: state.oom_killed,
        restart_count: state.restart_count,
    }
}

fn load(folder: PathBuf) -> Result<Kept, FileError> {
    let path = folder.join(DESCRIPTION);
    let description: Description = file::load(&path)?;
    if description.version != DESCRIPTION_VERSION || folder.file_name() != Some(Path::new(&description.id).as_os_str())
    {
        return Err(FileError::io("read", &path)(std::io::Error::other("unknown version or wrong id")));
    }
    Ok(Kept { description, folder })
}

fn is_damage(error: &FileError) -> bool {
    error.is_missing() || matches!(error, FileError::Malformed { .. })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_removal_without_space_keeps_the_description_and_records_the_loss() {
        let data = std::env::temp_dir().join(format!("shoal-hand-over-{}", std::process::id()));
        fs::create_dir_all(&data).unwrap();
        let mut setup = Setup { data: data.clone(), ..Setup::default() };
        setup.settings.logs_budget = 1 << 20;
        let mut record = Record::default();
        record.defaults.labels.insert("shoal.service".into(), "db".into());
        let [_, second] = ["a", "b"].map(|id| {
            let log = data.join("log");
            let folder = data.join(FOLDER).join(REMOVED).join(id);
            fs::File::create(&log).unwrap().set_len(2 << 20).unwrap();
            let about = Description { id: id.into(), exit_code: 3, ..description(&record, &State::default()) };
            hand_over(&setup, &folder, about, &data.join(RING), &[(log, 2 << 20)]);
            load(folder).unwrap()
        });
        assert!(second.log_files().is_empty() && second.description.lost_until > 0);
        assert_eq!((second.description.exit_code, second.description.labels.len()), (3, 0));
        fs::remove_dir_all(&data).unwrap();
    }
}
