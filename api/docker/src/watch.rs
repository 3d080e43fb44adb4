//! Wakes handlers when a file in a directory changes.
//!
//! All handlers share one `inotify(7)` instance, because the kernel allows a user only 128 of them.
//! A thread reads that instance and signals the eventfd of each handler that watches the directory.

use crate::request::Hangup;
use kernel::sync::locked;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify, WatchDescriptor};
use std::collections::HashMap;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::AsFd;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

/// The longest pause of a handler that must also notice changes that write no file, such as the
/// death of a container's monitor.
pub(crate) const RECHECK: Duration = Duration::from_secs(1);
/// The polling interval if the kernel refuses another watch.
const FALLBACK: Duration = Duration::from_millis(100);

/// The process's inotify instance and its users. `None` until the first watch is created.
static SHARED: Mutex<Option<Shared>> = Mutex::new(None);

struct Shared {
    inotify: Arc<Inotify>,
    /// The eventfds to signal for each watched directory.
    watchers: HashMap<WatchDescriptor, Vec<Arc<File>>>,
}

fn shared() -> MutexGuard<'static, Option<Shared>> {
    locked(&SHARED)
}

/// One handler's watch on a directory.
#[derive(Debug)]
pub(crate) struct Watch {
    /// The directory's watch and this handler's eventfd, or `None` if the handler has to poll.
    registered: Option<(WatchDescriptor, Arc<File>)>,
}

impl Watch {
    /// Starts watching `directory`. Later changes end the next [`Watch::wait`].
    pub(crate) fn new(directory: &Path) -> Self {
        Self { registered: register(directory).ok() }
    }

    /// Blocks until a file changes or `timeout` expires. Returns false if the client has left.
    pub(crate) fn wait(&self, hangup: &Hangup, timeout: Option<Duration>) -> bool {
        let Some((_, signal)) = &self.registered else {
            return !hangup.wait(timeout.map_or(FALLBACK, |timeout| timeout.min(FALLBACK)));
        };
        // `poll` counts whole milliseconds. Round up, so that it does not return before a deadline.
        let rounded = |timeout: Duration| PollTimeout::try_from(timeout.as_millis() + 1).unwrap_or(PollTimeout::MAX);
        let mut polled = [hangup.poll_fd(), PollFd::new(signal.as_fd(), PollFlags::POLLIN)];
        poll(&mut polled, timeout.map_or(PollTimeout::NONE, rounded)).ok();
        signal.as_ref().read_exact(&mut [0; 8]).ok();
        polled[0].any() == Some(false)
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        let mut shared = shared();
        let (Some((directory, signal)), Some(shared)) = (&self.registered, shared.as_mut()) else { return };
        let watchers = shared.watchers.entry(*directory).or_default();
        watchers.retain(|other| !Arc::ptr_eq(other, signal));
        if watchers.is_empty() {
            shared.watchers.remove(directory);
            // This fails if the directory was deleted, which has removed its watch already.
            shared.inotify.rm_watch(*directory).ok();
        }
    }
}

fn register(directory: &Path) -> io::Result<(WatchDescriptor, Arc<File>)> {
    let signal = Arc::new(File::from(kernel::descriptor::event_counter()?));
    let mut slot = shared();
    let shared = match &mut *slot {
        Some(shared) => shared,
        None => {
            let inotify = Arc::new(Inotify::init(InitFlags::IN_CLOEXEC)?);
            let reader = inotify.clone();
            std::thread::Builder::new().name("docker-watch".to_owned()).spawn(move || dispatch(&reader))?;
            slot.insert(Shared { inotify, watchers: HashMap::new() })
        }
    };
    let changes =
        AddWatchFlags::IN_MODIFY | AddWatchFlags::IN_CREATE | AddWatchFlags::IN_MOVED_TO | AddWatchFlags::IN_DELETE;
    let watched = shared.inotify.add_watch(directory, changes)?;
    shared.watchers.entry(watched).or_default().push(signal.clone());
    Ok((watched, signal))
}

/// Signals the watchers of each directory that changes. Runs until the process exits.
fn dispatch(inotify: &Inotify) {
    loop {
        let events = match inotify.read_events() {
            Ok(events) => events,
            Err(nix::Error::EINTR) => continue,
            Err(error) => return tracing::error!("failed to read inotify events: {error}"),
        };
        let is_overflow = events.iter().any(|event| event.mask.contains(AddWatchFlags::IN_Q_OVERFLOW));
        for (directory, watchers) in shared().iter().flat_map(|shared| &shared.watchers) {
            if is_overflow || events.iter().any(|event| event.wd == *directory) {
                for signal in watchers {
                    signal.as_ref().write_all(&1u64.to_ne_bytes()).ok();
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::net::UnixStream;

    #[test]
    fn one_change_wakes_more_watchers_than_there_are_inotify_instances() {
        let directory = tempfile::tempdir().unwrap();
        let (client, server) = UnixStream::pair().unwrap();
        let hangup = Hangup(Arc::new(server));
        let mut watches: Vec<Watch> = (0..200).map(|_| Watch::new(directory.path())).collect();
        watches.pop();
        std::fs::write(directory.path().join("file"), "").unwrap();
        assert!(watches.iter().all(|watch| watch.wait(&hangup, None)));
        drop(client);
        assert!(!watches[0].wait(&hangup, None));
    }
}
