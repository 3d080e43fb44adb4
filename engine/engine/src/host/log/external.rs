//! Logs that no container writes, such as the requests of a route.
//!
//! Such a log has the `json-file` format and lives in its directory of rotated logs. Its full files
//! are handed over like a container's, so the archive's age limit and budget apply to them.

use crate::host::observe::FOLDER;
use crate::host::observe::kept::{self, DESCRIPTION, ROTATED, RotatedLogs};
use crate::log::{Entry, Stream};
use crate::observe::{Description, Kept, Setup};
use kernel::file::absent;
use kernel::time::now_ms;
use std::fs::{self, File, Metadata};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::PathBuf;
use text::time::Nanos;

/// The name of the file that is being written.
const CURRENT: &str = "current";
/// The size at which a file is handed over. It is small, because a host may have many such logs.
const FILE_BYTES: u64 = 2 << 20;
/// A file is handed over when a new day begins, or when it has not grown for a day.
const DAY_SECONDS: i64 = 86_400;

/// Appends to a log that no container writes. It keeps no file open.
#[derive(Debug)]
pub struct ExternalLog {
    data: PathBuf,
    folder: PathBuf,
    rotated: RotatedLogs,
    /// The time of the last record that this value wrote.
    latest: Option<Nanos>,
}

impl ExternalLog {
    /// Describes the log. Its directory is created with the first line.
    pub fn new(setup: Setup, description: Description) -> Self {
        let data = setup.data.clone();
        let folder = data.join(FOLDER).join(ROTATED).join(&description.id);
        Self { data, folder, rotated: RotatedLogs::external(setup, description), latest: None }
    }

    /// Appends entries, each with its line feed. Their times are raised where necessary, so that a
    /// file is in order.
    pub fn append(&mut self, entries: &[Entry]) -> io::Result<()> {
        if kept::is_almost_full(&self.data) {
            return Err(io::Error::new(io::ErrorKind::StorageFull, "the disk is almost full"));
        }
        if !self.folder.join(DESCRIPTION).exists() && !self.rotated.describe(&self.folder) {
            return Err(io::Error::other(format!("failed to create {}", self.folder.display())));
        }
        let lock = File::open(&self.folder)?;
        lock.lock()?;
        let path = self.folder.join(CURRENT);
        let now = kernel::time::now();
        let old = absent(fs::metadata(&path))?;
        let mut latest = old.as_ref().map_or(0, |old| self.latest.unwrap_or_else(|| modified(old)));
        let is_set_back = latest > now;
        if old.is_some_and(|old| old.len() >= FILE_BYTES || old.mtime() / DAY_SECONDS != today() || is_set_back) {
            if !self.rotated.take(&path) {
                fs::remove_file(&path)?;
            }
            latest = if is_set_back { 0 } else { latest };
        }
        let mut records = Vec::new();
        for Entry { stream, time, text, after_gap: _ } in entries {
            latest = latest.max(now.min(*time));
            encode(*stream, latest, text, &mut records);
        }
        self.latest = Some(latest);
        let mut file = File::options().create(true).append(true).mode(0o600).open(&path)?;
        let length = file.metadata()?.len();
        // Half a record would spoil the next one.
        file.write_all(&records).inspect_err(|_| drop(file.set_len(length)))
    }
}

fn encode(stream: Stream, time: Nanos, text: &[u8], records: &mut Vec<u8>) {
    let time = text::time::rfc3339(time);
    for piece in crate::log::pieces(text) {
        super::json_file::encode(piece, stream, "", &time, records);
    }
}

fn modified(file: &Metadata) -> Nanos {
    Nanos::try_from(file.mtime().saturating_mul(1_000_000_000).saturating_add(file.mtime_nsec())).unwrap_or(0)
}

fn today() -> i64 {
    (now_ms() / 1000).cast_signed() / DAY_SECONDS
}

impl Kept {
    /// Returns the file that an [`ExternalLog`] appends to, if there is one.
    pub fn current_file(&self) -> Option<PathBuf> {
        Some(self.folder.join(CURRENT)).filter(|path| path.exists())
    }

    /// Hands the file of an [`ExternalLog`] over for archiving if it has not grown for a day.
    pub fn retire_if_idle(&self, now: Nanos) -> io::Result<()> {
        let Some(path) = self.current_file() else { return Ok(()) };
        let lock = File::open(&self.folder)?;
        lock.lock()?;
        if now.saturating_sub(modified(&fs::metadata(&path)?)) / 1_000_000_000 >= DAY_SECONDS.cast_unsigned() {
            fs::rename(path, kept::log_name(&self.folder, kept::next_number(&self.log_files())))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::{Duration, Instant};

    fn setup(name: &str) -> Setup {
        let data = std::env::temp_dir().join(format!("shoal-external-{name}-{}", std::process::id()));
        fs::create_dir_all(&data).unwrap();
        Setup { data, ..Setup::default() }
    }

    /// Makes the log `id` rotate a file of this size.
    fn rotate(setup: &Setup, id: &str, bytes: u64) {
        let mut log = ExternalLog::new(setup.clone(), Description { id: id.into(), ..Description::default() });
        log.append(&[]).unwrap();
        File::create(log.folder.join(CURRENT)).unwrap().set_len(bytes).unwrap();
        log.append(&[]).unwrap();
    }

    #[test]
    fn a_flood_leaves_space_for_the_rotated_files_of_containers() {
        let mut setup = setup("flood");
        setup.settings.logs_budget = 16 * FILE_BYTES;
        if !kept::is_almost_full(&setup.data) {
            (0..20).for_each(|sender| rotate(&setup, &sender.to_string(), FILE_BYTES));
            let full = setup.data.join("full");
            File::create(&full).unwrap().set_len(FILE_BYTES).unwrap();
            let container = Description { id: "container".into(), ..Description::default() };
            assert!(RotatedLogs::new(setup.clone(), container).take(&full));
        }
        fs::remove_dir_all(&setup.data).unwrap();
    }

    #[test]
    fn a_compaction_leaves_no_zombie() {
        let mut setup = setup("zombie");
        let noted = setup.data.join("process");
        setup.shoal = vec!["sh".into(), "-c".into(), format!("ln -s /proc/$$ '{}'", noted.display())];
        if !kept::is_almost_full(&setup.data) {
            rotate(&setup, "sender", 32 << 20);
            let deadline = Instant::now() + Duration::from_secs(60);
            while !fs::read_link(&noted).is_ok_and(|process| !process.exists()) {
                assert!(Instant::now() < deadline, "the process was not started or not reaped");
                std::thread::sleep(Duration::from_millis(10));
            }
        }
        fs::remove_dir_all(&setup.data).unwrap();
    }
}
