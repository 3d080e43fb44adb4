//! Watches a container's cgroup for out-of-memory events and for its removal.
//!
//! On v1 this uses an eventfd registered through `cgroup.event_control`. On v2 it polls
//! `memory.events`.

use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::os::fd::{AsFd, AsRawFd};
use std::path::PathBuf;
use std::time::Duration;

use nix::poll::{PollFd, PollFlags, PollTimeout};
use nix::sys::eventfd::{EfdFlags, EventFd};

use super::dir::Dir;
use super::layout::Version;
use super::{Cgroup, CgroupError};

/// Maximum duration of one `poll` call on cgroup v2. If the notification that the cgroup became
/// empty is missed, the watcher still notices within this time.
const SLICE: Duration = Duration::from_secs(1);

/// The result of [`OomWatch::wait`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Seen {
    /// The container ran out of memory.
    Oom,
    /// The container's last process exited, or its cgroup was removed.
    Gone,
    /// No event occurred.
    Nothing,
}

/// A watcher for the out-of-memory events of one container.
#[derive(Debug)]
pub struct OomWatch {
    dir: PathBuf,
    source: Source,
}

#[derive(Debug)]
enum Source {
    V1 { event: EventFd, _control: File },
    V2 { memory: File, cgroup: File, kills: u64 },
}

impl OomWatch {
    /// Starts watching `cgroup`.
    pub fn open(cgroup: &Cgroup) -> Result<Self, CgroupError> {
        let Some(location) = cgroup.location_of("memory") else {
            return Err(CgroupError::Unavailable {
                what: "OOM notification".to_owned(),
                reason: "the container has no cgroup for the memory controller".to_owned(),
            });
        };
        let dir = Dir::new(&location.dir);
        let open = |name: &str| {
            let path = dir.file(name);
            File::open(&path).map_err(|cause| CgroupError::Read { path, cause })
        };
        let source = match location.version {
            Version::V1 => {
                let control = open("memory.oom_control")?;
                let event = EventFd::from_value_and_flags(0, EfdFlags::EFD_CLOEXEC | EfdFlags::EFD_NONBLOCK)
                    .map_err(|errno| CgroupError::Read { path: dir.file("memory.oom_control"), cause: errno.into() })?;
                let line = format!("{} {}", event.as_fd().as_raw_fd(), control.as_raw_fd());
                dir.write("cgroup.event_control", &line)?;
                Source::V1 { event, _control: control }
            }
            Version::V2 => {
                let kills = kills(dir)?;
                Source::V2 { memory: open("memory.events")?, cgroup: open("cgroup.events")?, kills }
            }
        };
        Ok(Self { dir: location.dir.clone(), source })
    }

    /// Waits up to `timeout` for an event.
    pub fn wait(&mut self, timeout: Duration) -> Result<Seen, CgroupError> {
        let dir = self.dir.clone();
        let dir = Dir::new(&dir);
        match &mut self.source {
            Source::V1 { event, .. } => {
                let mut fds = [PollFd::new(event.as_fd(), PollFlags::POLLIN)];
                let woken = nix::poll::poll(&mut fds, milliseconds(timeout)).unwrap_or(0) > 0;
                if woken {
                    let _ = event.read();
                }
                // Check that the cgroup still exists, because the kernel signals the eventfd on
                // cgroup removal as well as on OOM.
                if !dir.has("cgroup.event_control") {
                    return Ok(Seen::Gone);
                }
                Ok(if woken { Seen::Oom } else { Seen::Nothing })
            }
            Source::V2 { memory, cgroup, kills: before } => {
                // Read `memory.events` and `cgroup.events` before polling them. `poll` reports any
                // change since the last read, so without these reads an old change would make it
                // return immediately.
                drain(memory);
                drain(cgroup);
                let mut fds =
                    [PollFd::new(memory.as_fd(), PollFlags::POLLPRI), PollFd::new(cgroup.as_fd(), PollFlags::POLLPRI)];
                let _ = nix::poll::poll(&mut fds, milliseconds(timeout.min(SLICE)));
                let now = match kills(dir) {
                    Err(error) if error.is_missing() => return Ok(Seen::Gone),
                    result => result?,
                };
                if now > *before {
                    *before = now;
                    return Ok(Seen::Oom);
                }
                let populated = dir.value_of("cgroup.events", "populated")?;
                Ok(if populated == Some(1) { Seen::Nothing } else { Seen::Gone })
            }
        }
    }
}

fn kills(dir: Dir<'_>) -> Result<u64, CgroupError> {
    let pairs = dir.pairs("memory.events")?;
    Ok(pairs.iter().find(|(key, _)| key == "oom_kill").map_or(0, |(_, count)| *count))
}

fn drain(file: &mut File) {
    let mut buffer = [0; 512];
    let _ = file.seek(SeekFrom::Start(0));
    let _ = file.read(&mut buffer);
}

fn milliseconds(timeout: Duration) -> PollTimeout {
    PollTimeout::try_from(timeout).unwrap_or(PollTimeout::MAX)
}

#[cfg(test)]
mod tests {
    use super::super::fixture::Tree;
    use super::*;

    fn watch(tree: &Tree) -> OomWatch {
        let open = |name: &str| File::open(tree.path(name)).unwrap();
        let source = Source::V2 {
            memory: open("memory.events"),
            cgroup: open("cgroup.events"),
            kills: kills(tree.dir()).unwrap(),
        };
        OomWatch { dir: tree.root().to_owned(), source }
    }

    #[test]
    fn reports_each_oom_kill_once_and_an_empty_cgroup_as_gone() {
        let tree = Tree::new(&[("memory.events", "oom 0\noom_kill 2\n"), ("cgroup.events", "populated 1\nfrozen 0\n")]);
        let mut watch = watch(&tree);
        let short = Duration::from_millis(1);
        assert_eq!(watch.wait(short).unwrap(), Seen::Nothing);
        tree.put("memory.events", "oom 1\noom_kill 3\n");
        assert_eq!(watch.wait(short).unwrap(), Seen::Oom);
        assert_eq!(watch.wait(short).unwrap(), Seen::Nothing);
        tree.put("cgroup.events", "populated 0\nfrozen 0\n");
        assert_eq!(watch.wait(short).unwrap(), Seen::Gone);
        std::fs::remove_file(tree.path("memory.events")).unwrap();
        assert_eq!(watch.wait(short).unwrap(), Seen::Gone);
    }
}
