//! Hands over the files of removed containers and rotated logs by renaming them.
//!
//! A log file is named `NUMBER.log`, and a higher number means later lines. Nothing is handed over
//! while the disk is almost full, or while too much waits for a compaction.

use super::{FOLDER, RING, compaction, create_private, machine, ring};
use crate::observe::{ContainerPoint, Description, Kept, Setup};
use kernel::file::{self, Unsynced};
use kernel::time::now;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// The directory of removed containers in `data/observe`.
pub(crate) const REMOVED: &str = "removed";
/// The directory of rotated logs in `data/observe`.
pub(crate) const ROTATED: &str = "rotated";
/// The name of the file that holds a [`Description`].
pub(crate) const DESCRIPTION: &str = "container.json";

/// Maximum number of rotated files of one container that wait for a compaction. It bounds the work
/// of a monitor whose container has a tiny `max-size`.
const ROTATED_FILES_MAX: usize = 64;
/// Maximum size of those files: two of the default size, and one that is being archived.
const ROTATED_BYTES_MAX: u64 = 160 << 20;
/// A smaller file counts as this size, so that a compaction starts before there are too many.
const ROTATED_COUNTED_BYTES_MIN: u64 = 1 << 20;
/// A container may always hand over this much, because measuring all waiting files takes time.
const UNMEASURED_BYTES: u64 = 1 << 20;
/// Time for which a monitor deletes rotated files after it has reached a limit.
const PAUSE_NS: u64 = 1_000_000_000;
/// A disk is almost full if less than this, and less than a twentieth of its size, is available.
const RESERVE_BYTES: u64 = 1 << 30;

impl Kept {
    /// Returns the log files that are not archived yet, oldest first. Each has a unique name. Their
    /// format is that of [`Description::log_driver`].
    pub fn log_files(&self) -> Vec<PathBuf> {
        let mut files = log_files(&self.folder);
        files.sort();
        files
    }

    /// Returns the path of the ring file. It is missing if there is no sample left to archive.
    pub fn ring_file(&self) -> PathBuf {
        self.folder.join(RING)
    }

    /// Returns the samples that are not archived yet, with strictly increasing times.
    pub fn points(&self) -> Vec<ContainerPoint> {
        ring::read(&self.ring_file()).unwrap_or_default()
    }
}

/// Takes the log files that one container's rotation would delete.
#[derive(Debug)]
pub(crate) struct RotatedLogs {
    setup: Setup,
    description: Description,
    paused_until: Option<Instant>,
    /// True if a node writes the log, and no container's monitor.
    is_external: bool,
}

impl RotatedLogs {
    pub(crate) fn new(setup: Setup, description: Description) -> Self {
        Self { setup, description, paused_until: None, is_external: false }
    }

    /// Takes the files of a log that no container writes.
    pub(crate) fn external(setup: Setup, description: Description) -> Self {
        Self { is_external: true, ..Self::new(setup, description) }
    }

    /// Moves a log file away. Returns false if it is missing or a limit is reached.
    pub(crate) fn take(&mut self, log: &Path) -> bool {
        if self.paused_until.is_some_and(|until| Instant::now() < until) {
            return false;
        }
        let Ok(bytes) = fs::metadata(log).map(|meta| meta.len()) else { return false };
        let folder = self.setup.data.join(FOLDER).join(ROTATED).join(&self.description.id);
        let waiting = log_files(&folder);
        let total = bytes + waiting.iter().filter_map(|file| Some(fs::metadata(file).ok()?.len())).sum::<u64>();
        let budget = self.setup.settings.logs_budget;
        // Rotation leaves half to the last lines of removed containers. Requests and GELF messages,
        // which strangers can cause, leave another quarter to the rotation of containers.
        let share = if self.is_external { budget / 4 } else { budget / 2 };
        let fits = waiting.len() < ROTATED_FILES_MAX
            && total <= budget
            && (waiting.is_empty() || total <= ROTATED_BYTES_MAX)
            && has_space(&self.setup.data, total, share);
        let is_taken = fits
            && ((!waiting.is_empty() && folder.join(DESCRIPTION).exists()) || self.describe(&folder))
            && fs::rename(log, log_name(&folder, next_number(&waiting))).is_ok();
        if !is_taken {
            self.paused_until = Some(Instant::now() + Duration::from_nanos(PAUSE_NS));
            self.description.lost_until = now().saturating_add(PAUSE_NS);
            self.describe(&folder);
        }
        let counted = if is_taken { bytes.max(ROTATED_COUNTED_BYTES_MIN) } else { 0 };
        let started = compaction::start_if_due(&self.setup, counted);
        // A monitor reaps a compaction process like every child, but a node does not.
        compaction::reap(started.filter(|_| self.is_external));
        is_taken
    }

    /// Saves the description, and keeps a gap that an earlier monitor has recorded.
    pub(crate) fn describe(&mut self, folder: &Path) -> bool {
        if let Ok(stored) = file::load::<Description>(&folder.join(DESCRIPTION)) {
            self.description.lost_until = self.description.lost_until.max(stored.lost_until);
        }
        describe(folder, &self.description)
    }
}

/// Creates the directory `data/observe/KIND/ID` with its description. Returns false on failure.
pub(crate) fn describe(folder: &Path, description: &Description) -> bool {
    if create_private(folder).is_err() {
        // Create the parents, but not the data directory, which someone may have deleted.
        for depth in [2, 1, 0] {
            folder.ancestors().nth(depth).map(create_private);
        }
    }
    let is_saved =
        file::save_unsynced(&folder.join(DESCRIPTION), &description.bounded(), Unsynced::Dispensable).is_ok();
    if !is_saved {
        fs::remove_dir(folder).ok();
    }
    is_saved
}

/// Returns true if a container may have `bytes` of logs waiting for a compaction: the disk has
/// space, and the logs that wait on the whole host take at most `limit` bytes so far.
pub(crate) fn has_space(data: &Path, bytes: u64, limit: u64) -> bool {
    !is_almost_full(data) && (bytes < UNMEASURED_BYTES || waiting_bytes(data) <= limit)
}

fn waiting_bytes(data: &Path) -> u64 {
    let kinds = [ROTATED, REMOVED].into_iter().filter_map(|kind| fs::read_dir(data.join(FOLDER).join(kind)).ok());
    let files = kinds.flatten().flatten().flat_map(|entry| log_files(&entry.path()));
    files.filter_map(|file| Some(fs::metadata(file).ok()?.len())).sum()
}

/// Returns true if the file system of `data` has too little space to keep anything.
pub(crate) fn is_almost_full(data: &Path) -> bool {
    machine::space(data).is_none_or(|[size, _, available]| available < RESERVE_BYTES.min(size / 20))
}

/// Returns the path of the handed-over log file with this number.
pub(crate) fn log_name(folder: &Path, number: u64) -> PathBuf {
    folder.join(format!("{number:020}.log"))
}

/// Returns the current time, or a higher number if the clock was set back.
pub(crate) fn next_number(waiting: &[PathBuf]) -> u64 {
    let last = waiting.iter().filter_map(|file| file.file_stem()?.to_str()?.parse::<u64>().ok()).max();
    now().max(last.unwrap_or(0).saturating_add(1))
}

fn log_files(folder: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    let mut files: Vec<_> = entries.map(|entry| entry.path()).collect();
    files.retain(|file| file.extension().is_some_and(|ending| ending == "log"));
    files
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rotated_files_are_taken_in_order_up_to_the_limits() {
        let data = std::env::temp_dir().join(format!("shoal-rotated-{}", std::process::id()));
        fs::create_dir_all(&data).unwrap();
        let take = |id: &str, logs_budget: u64| {
            let mut setup = Setup { data: data.clone(), ..Setup::default() };
            setup.settings.logs_budget = logs_budget;
            let mut logs = RotatedLogs::new(setup, Description { id: id.into(), ..Description::default() });
            for number in 100..200 {
                fs::write(data.join("full"), number.to_string()).unwrap();
                assert_eq!(logs.take(&data.join("full")), !data.join("full").exists());
            }
            let folder = data.join("observe/rotated").join(id);
            let description: Description = file::load(&folder.join(DESCRIPTION)).unwrap();
            assert!(description.lost_until > 0);
            let files = Kept { description, folder }.log_files();
            files.iter().map(|file| fs::read_to_string(file).unwrap()).collect::<Vec<_>>()
        };
        if !is_almost_full(&data) {
            assert_eq!(take("a", 10), ["100", "101", "102"]);
            assert_eq!(take("b", 1 << 30).len(), ROTATED_FILES_MAX);
        }
        fs::remove_dir_all(&data).unwrap();
    }

    #[test]
    fn a_description_keeps_few_labels_and_those_of_its_owner_first() {
        let folder = std::env::temp_dir().join(format!("shoal-labels-{}", std::process::id()));
        let labels = (0..500).map(|number| (format!("a{number}"), "b".repeat(number))).collect();
        let mut description = Description { labels, ..Description::default() };
        description.labels.insert("shoal.project-id".into(), "p".repeat(200));
        assert!(describe(&folder, &description));
        assert!(fs::metadata(folder.join(DESCRIPTION)).unwrap().len() <= 4096);
        let stored: Description = file::load(&folder.join(DESCRIPTION)).unwrap();
        assert!(stored.labels.contains_key("shoal.project-id") && stored.labels.contains_key("a0"));
        fs::remove_dir_all(&folder).unwrap();
    }

    #[test]
    fn all_containers_share_a_limit_and_a_gap_outlasts_the_monitor() {
        use std::os::unix::fs::MetadataExt;
        let data = std::env::temp_dir().join(format!("shoal-waiting-{}", std::process::id()));
        fs::create_dir_all(&data).unwrap();
        let take = |id: &str| {
            let mut setup = Setup { data: data.clone(), ..Setup::default() };
            setup.settings.logs_budget = 6 << 20;
            fs::File::create(data.join("full")).unwrap().set_len(2 << 20).unwrap();
            RotatedLogs::new(setup, Description { id: id.into(), ..Description::default() }).take(&data.join("full"))
        };
        if !is_almost_full(&data) {
            assert_eq!(["a", "b", "c"].map(take), [true, true, false]);
            fs::remove_dir_all(data.join("observe/rotated/a")).unwrap();
            assert!(take("c"));
            let stored: Description = file::load(&data.join("observe/rotated/c").join(DESCRIPTION)).unwrap();
            assert!(stored.lost_until > 0);
            assert_eq!(fs::metadata(data.join(FOLDER)).unwrap().mode() & 0o777, 0o700);
        }
        fs::remove_dir_all(&data).unwrap();
    }
}
