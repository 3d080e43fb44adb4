//! The file `monitor.lock` in a container's run directory. It is locked for as long as a monitor
//! process supervises the container.
//!
//! The command that starts the container takes the lock and passes the descriptor to the monitor.
//! The lock is therefore already held while the monitor starts up, even if that command is killed.
//!
//! It is an open file description lock (`fcntl_locking(2)`). Such locks are inherited by child
//! processes and can be tested without acquiring them, so a check by `ps` never interferes with a
//! starting container.

use std::fs::File;
use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

const LOCK: &str = "monitor.lock";
/// Polling interval while waiting for the lock to be released.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Tries to take the monitor lock in `run`. Returns `None` if it is already held.
pub fn take(run: &Path) -> io::Result<Option<File>> {
    let file = kernel::file::open_lock(&run.join(LOCK))?;
    Ok(kernel::file::try_lock(&file)?.then_some(file))
}

/// Returns true if a monitor holds the lock in the run directory `run`, or if the check fails:
/// callers clean up after a container whose lock is free.
pub fn is_held(run: &Path) -> bool {
    match File::open(run.join(LOCK)) {
        Ok(file) => kernel::file::is_locked(&file).unwrap_or(true),
        Err(error) => !kernel::file::is_missing(&error),
    }
}

/// Waits for the lock to be released. Returns false on timeout.
pub fn await_free(run: &Path, timeout: Duration) -> bool {
    let deadline = Instant::now() + timeout;
    while is_held(run) {
        if Instant::now() >= deadline {
            return false;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lock_is_exclusive_and_released_with_its_last_descriptor() {
        let scratch = std::env::temp_dir().join(format!("shoal-monitor-lock-{}", std::process::id()));
        std::fs::create_dir_all(&scratch).unwrap();
        assert!(!is_held(&scratch));
        let first = take(&scratch).unwrap().expect("free");
        let inherited = first.try_clone().unwrap();
        assert!(is_held(&scratch));
        assert!(take(&scratch).unwrap().is_none());
        drop(first);
        assert!(is_held(&scratch), "the copy keeps it");
        assert!(!await_free(&scratch, Duration::from_millis(5)));
        drop(inherited);
        assert!(!is_held(&scratch));
        assert!(await_free(&scratch, Duration::ZERO) && take(&scratch).unwrap().is_some());
        std::fs::remove_file(scratch.join(LOCK)).unwrap();
        std::os::unix::fs::symlink(LOCK, scratch.join(LOCK)).unwrap();
        assert!(is_held(&scratch), "a lock that cannot be opened may be held");
        std::fs::remove_dir_all(&scratch).unwrap();
    }
}
