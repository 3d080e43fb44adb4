//! Tracks recently failed mirrors, so that only one pull waits for a dead mirror to time out.
//!
//! Processes share failures through `mirrors/HEX` in the image store, where `HEX` is the SHA-256 of
//! the base URL. The file has four lines: `shoal-mirror 1`, the base URL, the Unix time and the
//! reason. Losing it only causes one extra attempt.

use crate::sys;
use kernel::file::{self, Unsynced};
use kernel::sync::locked;
use oci::Digest;
use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

/// Time for which a mirror is skipped after a failure.
pub(super) const SKIPPED_FOR: Duration = Duration::from_secs(5 * 60);
/// The first line of a failure file, with the format version.
const HEADER: &str = "shoal-mirror 1";
/// Maximum length of a failure reason, in characters.
const REASON_MAX: usize = 400;
/// Maximum number of bytes read from a failure file.
const FILE_MAX: u64 = 16 << 10;

/// A failure of a mirror.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Failure {
    /// Seconds since 1970.
    at: u64,
    /// The error, in one line.
    pub(super) reason: String,
}

impl Failure {
    /// Returns how much longer the mirror should be skipped. Returns `None` if the skip period is
    /// over, or if the failure's timestamp is in the future because the clock was set back.
    pub(super) fn left(&self, now: u64) -> Option<Duration> {
        let past = Duration::from_secs(now.checked_sub(self.at)?);
        SKIPPED_FOR.checked_sub(past).filter(|left| !left.is_zero())
    }
}

/// Tracks which registry mirrors have recently failed or responded.
#[derive(Debug, Default)]
pub(super) struct Mirrors {
    folder: Option<PathBuf>,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The last failure of each mirror, if any, keyed by base URL.
    failures: HashMap<String, Option<Failure>>,
    /// Base URLs of mirrors that have responded.
    answered: HashSet<String>,
    /// Base URLs of mirrors whose failure was reported to the user.
    reported: HashSet<String>,
}

impl Mirrors {
    /// Creates a tracker that shares failures with other processes through `folder`.
    pub(super) fn kept_in(folder: PathBuf) -> Self {
        Self { folder: Some(folder), state: Mutex::default() }
    }

    /// Returns the mirror's recent failure and the remaining time to skip it.
    pub(super) fn failure(&self, base: &str) -> Option<(Failure, Duration)> {
        let mut state = self.state();
        let known = state.failures.entry(base.to_owned());
        let failure = known.or_insert_with(|| read(&self.folder.as_ref()?.join(name(base)), base)).clone()?;
        let left = failure.left(now())?;
        Some((failure, left))
    }

    /// Records a failure of the mirror.
    pub(super) fn failed(&self, base: &str, reason: &str) {
        let reason = reason.chars().filter(|c| !c.is_control()).take(REASON_MAX).collect();
        let failure = Failure { at: now(), reason };
        if let Some(folder) = &self.folder {
            // Ignore write errors: the next process will just try the mirror again.
            let _ = write(folder, base, &failure);
        }
        self.state().failures.insert(base.to_owned(), Some(failure));
    }

    /// Records a response from the mirror and clears its failure.
    pub(super) fn answers(&self, base: &str) {
        let mut state = self.state();
        state.answered.insert(base.to_owned());
        if state.failures.insert(base.to_owned(), None).flatten().is_some()
            && let Some(folder) = &self.folder
        {
            let _ = std::fs::remove_file(folder.join(name(base)));
        }
    }

    /// Returns `true` if this client has already received a response from the mirror at URL `base`.
    pub(super) fn has_answered(&self, base: &str) -> bool {
        self.state().answered.contains(base)
    }

    /// Returns `true` if the user should be told that this mirror is being skipped. Only the first
    /// call for each mirror returns `true`, so the message is not repeated.
    pub(super) fn should_report(&self, base: &str) -> bool {
        self.state().reported.insert(base.to_owned())
    }

    fn state(&self) -> MutexGuard<'_, State> {
        locked(&self.state)
    }
}

fn name(base: &str) -> String {
    Digest::sha256(base.as_bytes()).hex()
}

fn now() -> u64 {
    kernel::time::now_ms() / 1_000
}

fn read(path: &Path, base: &str) -> Option<Failure> {
    use std::io::Read as _;
    let mut text = String::new();
    std::fs::File::open(path).ok()?.take(FILE_MAX).read_to_string(&mut text).ok()?;
    let mut lines = text.strip_suffix('\n')?.split('\n');
    if lines.next()? != HEADER || lines.next()? != base {
        return None;
    }
    Some(Failure { at: lines.next()?.parse().ok()?, reason: lines.next()?.to_owned() })
}

fn write(folder: &Path, base: &str, failure: &Failure) -> std::io::Result<()> {
    sys::create_dirs(folder)?;
    // Remove expired failure files and leftover temporary files.
    for entry in std::fs::read_dir(folder)?.flatten() {
        let age = entry.metadata().and_then(|metadata| metadata.modified()).ok().and_then(|at| at.elapsed().ok());
        if age.is_some_and(|age| age > SKIPPED_FOR) {
            let _ = std::fs::remove_file(entry.path());
        }
    }
    let text = format!("{HEADER}\n{base}\n{}\n{}\n", failure.at, failure.reason);
    file::replace_unsynced(&folder.join(name(base)), text.as_bytes(), Unsynced::Dispensable)
}

#[cfg(test)]
mod tests {
    use super::*;

    const BASE: &str = "https://m.example/v2";

    #[test]
    fn failures_are_shared_until_they_expire_or_the_mirror_responds() {
        let dir = tempfile::tempdir().unwrap();
        let folder = dir.path().join("mirrors");
        let open = || Mirrors::kept_in(folder.clone());
        assert!(open().failure(BASE).is_none());
        open().failed(BASE, "connection\nrefused");
        let (failure, left) = open().failure(BASE).unwrap();
        assert_eq!(failure.reason, "connectionrefused");
        assert!(left > SKIPPED_FOR - Duration::from_secs(60));
        assert!(open().failure("https://other.example/v2").is_none());
        let at = |seconds: u64| failure.left(failure.at + seconds);
        assert_eq!((at(299), at(300)), (Some(Duration::from_secs(1)), None));
        assert_eq!(failure.left(failure.at - 1), None, "a clock that was set back");
        let other = open();
        assert!(other.failure(BASE).is_some());
        other.answers(BASE);
        assert!(other.failure(BASE).is_none() && open().failure(BASE).is_none());
    }

    #[test]
    fn corrupt_or_unwritable_failure_files_are_tolerated() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(name(BASE));
        let now = now();
        let torn = format!("{HEADER}\n{BASE}\n{now}");
        let newer = format!("shoal-mirror 2\n{BASE}\n{now}\nx\n");
        for text in ["", "\u{0}", &torn, &newer, &format!("{HEADER}\nhttps://other\n{now}\nx\n")] {
            std::fs::write(&path, text).unwrap();
            assert!(Mirrors::kept_in(dir.path().to_owned()).failure(BASE).is_none(), "{text:?}");
        }
        let mirrors = Mirrors::kept_in(path.join("below a file"));
        mirrors.failed(BASE, "x");
        assert!(mirrors.failure(BASE).is_some(), "the failure is still kept in memory");
    }

    #[test]
    fn many_writers_leave_one_whole_file() {
        let dir = tempfile::tempdir().unwrap();
        std::thread::scope(|scope| {
            for thread in 0..8 {
                let mirrors = Mirrors::kept_in(dir.path().to_owned());
                scope.spawn(move || (0..20).for_each(|n| mirrors.failed(BASE, &"x".repeat(thread * n))));
            }
        });
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
        assert!(Mirrors::kept_in(dir.path().to_owned()).failure(BASE).is_some());
    }
}
