//! Waits for a container's lock with a timeout. Errors name the process that holds it.
//!
//! A hook that runs a command on its own container would deadlock with the lock holder. This case
//! is detected and fails early.

use std::path::Path;
use std::time::{Duration, Instant};

use nix::errno::Errno;

use super::super::procfs::read_file;
use crate::error::Error;

/// Timeout for acquiring the lock.
pub(super) const WAIT: Duration = Duration::from_secs(10);

/// The time after which `delete --force` assumes that the holder of the lock hangs.
pub(super) const FORCED_WAIT: Duration = Duration::from_secs(3);

/// The longest pause between two attempts.
const PAUSE_MAX: Duration = Duration::from_millis(20);

/// Maximum number of ancestor processes to compare with the lock holder.
const ANCESTORS_MAX: usize = 64;

/// The reason why the lock could not be acquired.
#[derive(Debug)]
pub(super) enum Refused {
    /// Locking itself failed.
    Failed(Errno),
    /// An ancestor of this process holds the lock, as when a hook runs a command on its own
    /// container. Waiting would deadlock. Holds the ancestor's pid.
    Ancestor(i32),
    /// The wait timed out. Holds the pid of the lock holder, if known.
    TimedOut(Option<i32>),
}

impl Refused {
    /// Converts this to a user-facing error. `path` is the locked directory.
    pub(super) fn into_error(self, path: &Path) -> Error {
        match self {
            Self::Failed(errno) => Error::Failed { operation: format!("lock {}", path.display()), errno: errno as i32 },
            Self::Ancestor(pid) => Error::state(format!(
                "the container is in use by process {pid}, which has started this command and waits for it; \
                 try again after that process exits"
            )),
            Self::TimedOut(pid) => {
                let who = pid.map_or_else(|| "another command".into(), |pid| format!("process {pid}"));
                Error::state(format!("the container is in use by {who}; try again after it exits, or kill it"))
            }
        }
    }
}

/// Retries `attempt` while it returns `EWOULDBLOCK`, until the timeout. `inode` identifies the
/// locked file, to look up its holder.
pub(super) fn wait_for<T>(
    inode: impl Fn() -> u64,
    time: Duration,
    mut attempt: impl FnMut() -> nix::Result<T>,
) -> Result<T, Refused> {
    let mut deadline = None;
    let mut pause = Duration::from_micros(200);
    loop {
        match attempt() {
            Ok(locked) => return Ok(locked),
            Err(Errno::EINTR) => continue,
            Err(Errno::EWOULDBLOCK) => {}
            Err(errno) => return Err(Refused::Failed(errno)),
        }
        let now = Instant::now();
        let end = *deadline.get_or_insert(now + time);
        // Find out which process holds the lock only after several retries or at the deadline. This
        // means reading `/proc/locks`, and the lock is usually released sooner.
        if pause >= PAUSE_MAX || now >= end {
            let holder = holder(inode());
            if let Some(pid) = holder.filter(|pid| is_ancestor(*pid)) {
                return Err(Refused::Ancestor(pid));
            }
            if now >= end {
                return Err(Refused::TimedOut(holder));
            }
        }
        std::thread::sleep(pause);
        pause = text::backoff::doubled(pause, 1, PAUSE_MAX);
    }
}

/// Returns the pid that holds a flock(2) on `inode`, according to `/proc/locks`.
fn holder(inode: u64) -> Option<i32> {
    let suffix = format!(":{inode}");
    read_file("/proc/locks").ok()?.lines().find_map(|line| {
        let mut fields = line.split_ascii_whitespace();
        // A line for a held lock looks like `1: FLOCK ADVISORY WRITE 1234 00:1a:5678 0 EOF`. Lines
        // for waiting processes have `->` as their second field and are skipped.
        (fields.nth(1)? == "FLOCK").then_some(())?;
        let pid = fields.nth(2)?.parse::<i32>().ok()?;
        fields.next()?.ends_with(&suffix).then_some(pid)
    })
}

/// Returns `true` if `pid` is this process or one of its ancestors.
fn is_ancestor(pid: i32) -> bool {
    let mut here = i32::try_from(std::process::id()).unwrap_or(0);
    for _ in 0..ANCESTORS_MAX {
        if here == pid {
            return true;
        }
        match parent_of(here) {
            Some(parent) if parent > 0 => here = parent,
            _ => return false,
        }
    }
    false
}

fn parent_of(pid: i32) -> Option<i32> {
    let text = read_file(&format!("/proc/{pid}/stat")).ok()?;
    // In `/proc/PID/stat`, the parent's pid is the second field after the process name, which ends
    // at the last `)`.
    text[text.rfind(')')? + 1..].split_ascii_whitespace().nth(1)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lock_that_stays_taken_is_given_up_at_the_deadline() {
        let mut attempts = 0;
        let refused = wait_for(
            || 0,
            Duration::from_millis(30),
            || {
                attempts += 1;
                Err::<(), _>(Errno::EWOULDBLOCK)
            },
        );
        assert!(matches!(refused, Err(Refused::TimedOut(None))), "{refused:?}");
        assert!(attempts > 1);
    }

    #[test]
    fn a_lock_that_becomes_free_is_taken_and_another_failure_ends_the_waiting() {
        let mut left = 3;
        let taken = wait_for(
            || 0,
            Duration::from_secs(5),
            || {
                left -= 1;
                if left > 0 { Err(Errno::EWOULDBLOCK) } else { Ok(left) }
            },
        );
        assert!(matches!(taken, Ok(0)), "{taken:?}");
        let refused = wait_for(|| 0, Duration::from_secs(5), || Err::<(), _>(Errno::ENOLCK));
        assert!(matches!(refused, Err(Refused::Failed(Errno::ENOLCK))), "{refused:?}");
    }

    #[test]
    fn ancestors_of_this_process_are_recognized() {
        let own = i32::try_from(std::process::id()).unwrap();
        assert!(is_ancestor(own));
        assert!(is_ancestor(parent_of(own).unwrap()));
        assert!(!is_ancestor(i32::MAX));
    }

    #[test]
    fn the_holder_of_a_lock_is_found_by_the_inode() {
        let path = std::env::temp_dir().join(format!("shoal-lock-{}", std::process::id()));
        let file = std::fs::File::create(&path).unwrap();
        let inode = nix::sys::stat::fstat(&file).unwrap().st_ino;
        file.lock().unwrap();
        assert_eq!(holder(inode), i32::try_from(std::process::id()).ok());
        std::fs::remove_file(path).unwrap();
    }
}
