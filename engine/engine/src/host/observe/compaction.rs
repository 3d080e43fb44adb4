//! Starts `shoal system compact` in the background when it is due.
//!
//! The file `data/observe/backlog` holds a [`Backlog`]. It is rewritten in place, which also works
//! on a full disk. The started process inherits a lock on that file as its standard input, so at
//! most one runs at a time. The byte count is updated without the lock: a lost update only delays
//! a compaction.

use super::{FOLDER, background, create_private};
use crate::observe::schedule::Backlog;
use crate::observe::{Settings, Setup};
use kernel::time::now_ms;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::os::unix::process::CommandExt;
use std::process::Child;

const BACKLOG: &str = "backlog";
/// Bytes of handed-over data that start a compaction early. A log file of the default size
/// has more.
const BACKLOG_BYTES_MAX: u64 = 32 << 20;
/// The lowest scheduling priority. The kernel derives the I/O priority from it.
const NICE: i32 = 19;

/// Counts `added` bytes as handed over, and starts a compaction if one is due and none is running.
/// Never blocks. The caller must reap the returned process.
pub(crate) fn start_if_due(setup: &Setup, added: u64) -> Option<Child> {
    let folder = setup.data.join(FOLDER);
    let open = || kernel::file::open_lock(&folder.join(BACKLOG));
    let file = open().or_else(|_| create_private(&folder).and_then(|()| open())).ok()?;
    let time_ms = now_ms();
    let stored = load(&file);
    let mut backlog = stored.unwrap_or(Backlog { since_ms: time_ms, bytes: 0 });
    backlog.bytes = backlog.bytes.saturating_add(added);
    if stored != Some(backlog) {
        save(&file, backlog);
    }
    let is_due = added >= BACKLOG_BYTES_MAX
        || backlog.is_due(time_ms, setup.settings.compaction_period_ms(), bytes_max(&setup.settings));
    if !is_due || !kernel::file::try_lock(&file).ok()? {
        return None;
    }
    save(&file, Backlog { since_ms: time_ms, bytes: 0 });
    let child = background(setup, &["system", "compact"])?.stdin(file).process_group(0).spawn().ok()?;
    rustix::process::setpriority_process(Some(rustix::process::Pid::from_child(&child)), NICE).ok();
    Some(child)
}

/// Waits for a background process in a thread, so that a long-lived caller collects no zombies.
pub(crate) fn reap(child: Option<Child>) {
    if let Some(mut child) = child {
        std::thread::Builder::new().spawn(move || child.wait()).ok();
    }
}

/// Returns true, and resets the count, if much was handed over since the compaction in `folder`
/// (`data/observe`) started.
pub(crate) fn take_backlog(folder: &std::path::Path, settings: &Settings) -> bool {
    let Ok(file) = kernel::file::open_lock(&folder.join(BACKLOG)) else { return false };
    let large = load(&file).filter(|backlog| backlog.bytes >= bytes_max(settings));
    large.map(|backlog| save(&file, Backlog { bytes: 0, ..backlog })).is_some()
}

fn bytes_max(settings: &Settings) -> u64 {
    BACKLOG_BYTES_MAX.min(settings.logs_budget / 4).max(1)
}

fn load(file: &File) -> Option<Backlog> {
    let mut words = [[0; 8]; 3];
    file.read_exact_at(words.as_flattened_mut(), 0).ok()?;
    Backlog::decode(words)
}

fn save(file: &File, backlog: Backlog) {
    file.write_all_at(backlog.encode().as_flattened(), 0).ok();
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;
    use std::os::unix::fs::MetadataExt;

    #[test]
    fn one_compaction_runs_at_a_time_and_a_deleted_root_stays_deleted() {
        let data = std::env::temp_dir().join(format!("shoal-compaction-{}", std::process::id()));
        let shoal = ["sh", "-c", "exec sleep 1000"].map(str::to_owned).to_vec();
        let setup = Setup { data: data.clone(), shoal, ..Setup::default() };
        assert!(start_if_due(&setup, BACKLOG_BYTES_MAX).is_none() && !data.exists());
        fs::create_dir(&data).unwrap();
        assert!(start_if_due(&setup, 1).is_none());
        assert_eq!(fs::metadata(data.join(FOLDER)).unwrap().mode() & 0o777, 0o700);
        let mut first = start_if_due(&setup, BACKLOG_BYTES_MAX).expect("much was handed over");
        let priority = rustix::process::getpriority_process(Some(rustix::process::Pid::from_child(&first)));
        let second = start_if_due(&setup, BACKLOG_BYTES_MAX);
        first.kill().unwrap();
        first.wait().unwrap();
        assert!(second.is_none());
        assert_eq!(priority, Ok(NICE));
        assert_eq!([(); 2].map(|()| take_backlog(&data.join(FOLDER), &setup.settings)), [true, false]);
        fs::remove_dir_all(&data).unwrap();
    }
}
