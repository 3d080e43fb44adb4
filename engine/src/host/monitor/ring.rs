//! The monitors of an engine supervise each other in a ring ordered by container id.
//!
//! Each monitor watches the next one and runs `container cleanup` if that monitor is killed. The
//! command takes the container's lock, so duplicate runs are harmless. A monitor holds one
//! descriptor for its successor and wakes only when that one exits or a new one joins between them.

use super::lock;
use crate::container::record::State;
use crate::host::file;
use crate::monitor::Plan;
use crate::monitor::protocol::{Request, SOCKET, VERSION, put_control};
use crate::monitor::ring::{Direction, step};
use crate::process::ProcessId;
use nix::sys::socket::{AddressFamily, MsgFlags, SockFlag, SockType, UnixAddr, connect, send, socket};
use std::fs;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// Delay between a change of neighbours and the next scan, so that many exits cause only one scan.
const SOON: Duration = Duration::from_millis(100);
/// Delay before retrying an unsuccessful cleanup.
const AGAIN: Duration = Duration::from_secs(5);
/// Maximum number of cleanups that one monitor runs at once. Each is a process that stops a
/// container.
const CLEANUPS_MAX: usize = 16;
/// The parent of all run directories, relative to the monitor's working directory.
const ALL: &str = "..";

/// A monitor's progress in joining the ring.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
enum Place {
    /// Its container has not been started yet.
    #[default]
    Outside,
    /// The predecessor has not been notified yet.
    New,
    /// The monitor has joined the ring.
    Member,
}

/// One monitor's part in the ring.
#[derive(Debug, Default)]
pub(super) struct Ring {
    place: Place,
    /// A pidfd of the next monitor.
    next: Option<OwnedFd>,
    cleanups: Vec<Cleanup>,
    /// Time of the next scan.
    pub(super) due: Option<Instant>,
    /// The connection to the monitor before this one, until that one answers.
    told: Option<OwnedFd>,
}

/// A `container cleanup` process for a container whose monitor was killed.
#[derive(Debug)]
struct Cleanup {
    id: String,
    process: ProcessId,
    /// A pidfd of the process; `None` after it has exited.
    handle: Option<OwnedFd>,
    /// Earliest time for a retry.
    again: Instant,
}

/// The state of another monitor, derived from its lock and state files.
#[derive(Debug)]
enum Found {
    /// The monitor is alive; this is its pidfd.
    Alive(OwnedFd),
    /// The monitor died while its container was active.
    Killed,
    /// The monitor exited normally, or is still starting and will announce itself.
    Neither,
}

impl Ring {
    /// Returns descriptors that become readable when the next monitor or a cleanup has ended.
    pub(super) fn handles(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        self.next.iter().chain(self.cleanups.iter().filter_map(|cleanup| cleanup.handle.as_ref())).map(AsFd::as_fd)
    }

    /// Returns a descriptor that becomes readable when the monitor before this one answers.
    pub(super) fn told(&self) -> Option<BorrowedFd<'_>> {
        self.told.as_ref().map(AsFd::as_fd)
    }

    /// Ends the connection to the monitor before this one.
    pub(super) fn answered(&mut self) {
        self.told = None;
    }

    /// Schedules joining the ring. The saved state must name this monitor before the next scan.
    pub(super) fn join(&mut self) {
        if self.place == Place::Outside {
            self.place = Place::New;
            self.due = Some(Instant::now());
        }
    }

    /// Handles a notification from a monitor that considers this one its predecessor.
    pub(super) fn joined(&mut self, plan: &Plan) {
        match self.place {
            // We are not in the ring yet and may never be, so pass the notification to our
            // predecessor.
            Place::Outside => self.told = walk(&plan.id, Direction::Back).find_map(|id| tell(&id)),
            Place::New | Place::Member => self.changed(),
        }
    }

    /// Schedules a scan after a neighbour or cleanup has exited, or another monitor has joined.
    pub(super) fn changed(&mut self) {
        // Stop polling the successor. The scan finds it again if it is alive.
        self.next = None;
        for cleanup in self.cleanups.iter_mut().filter(|cleanup| !cleanup.process.alive()) {
            cleanup.handle = None;
        }
        self.look_by(Instant::now() + SOON);
    }

    fn look_by(&mut self, time: Instant) {
        self.due = Some(self.due.map_or(time, |due| due.min(time)));
    }

    /// Finds the next live monitor and starts a cleanup for each killed one before it.
    pub(super) fn look(&mut self, plan: &Plan) {
        self.due = None;
        self.next = None;
        if self.place == Place::New {
            self.place = Place::Member;
            self.told = walk(&plan.id, Direction::Back).find_map(|id| tell(&id));
        }
        let boot_id = kernel::boot::id().unwrap_or_default();
        let mut killed = Vec::new();
        for id in walk(&plan.id, Direction::On) {
            match find(plan, &id, boot_id) {
                Found::Alive(handle) => {
                    self.next = Some(handle);
                    break;
                }
                Found::Killed => killed.push(id),
                Found::Neither => {}
            }
        }
        self.cleanups.retain(|cleanup| cleanup.handle.is_some() || killed.contains(&cleanup.id));
        for id in killed {
            self.start_cleanup(id);
        }
    }

    /// Leaves the ring and notifies the predecessor. Keep the returned connection open so that the
    /// message can be read.
    pub(super) fn leave(self, plan: &Plan) -> Option<OwnedFd> {
        if self.place == Place::Outside {
            return None;
        }
        walk(&plan.id, Direction::Back).find_map(|id| tell(&id))
    }

    /// Starts a cleanup, unless one is running or failed recently.
    fn start_cleanup(&mut self, id: String) {
        let now = Instant::now();
        if let Some(former) = self.cleanups.iter().position(|cleanup| cleanup.id == id) {
            let Cleanup { handle, again, .. } = &self.cleanups[former];
            if handle.is_some() {
                return;
            }
            if *again > now {
                return self.look_by(*again);
            }
            self.cleanups.remove(former);
        }
        if self.cleanups.iter().filter(|cleanup| cleanup.handle.is_some()).count() >= CLEANUPS_MAX {
            // The next scan runs when one of the cleanups exits.
            return;
        }
        match clean_up(&id) {
            Ok((process, handle)) => {
                self.cleanups.push(Cleanup { id, process, handle: Some(handle), again: now + AGAIN });
            }
            Err(_) => self.look_by(now + AGAIN),
        }
    }
}

/// Iterates over the other container ids in ring order, starting next to `own`.
///
/// Each step rereads the directory to keep memory use constant. One step is almost always enough.
fn walk(own: &str, direction: Direction) -> impl Iterator<Item = String> {
    let step = move |last: Option<&String>| {
        let all = fs::read_dir(ALL).into_iter().flatten().flatten();
        step(own, last.map(String::as_str), direction, all.filter_map(|entry| entry.file_name().into_string().ok()))
    };
    std::iter::successors(step(None), move |last| step(Some(last)))
}

fn find(plan: &Plan, id: &str, boot_id: &str) -> Found {
    // Check the lock before the state: a monitor saves its final state before it releases the lock.
    let held = lock::held(&Path::new(ALL).join(id));
    let state: State = match State::load(&plan.data.with_file_name(id), &Path::new(ALL).join(id)) {
        Ok(state) => state,
        Err(_) => return Found::Neither,
    };
    if !state.status.is_active() || state.boot_id != boot_id {
        return Found::Neither;
    }
    match (state.monitor.open(), held) {
        // Monitors of older versions have no lock file.
        (Some(handle), Some(true) | None) => Found::Alive(handle),
        (None, Some(true)) => Found::Neither,
        (_, Some(false)) | (None, None) => Found::Killed,
    }
}

/// Notifies a monitor that its neighbours changed, without blocking. Returns `None` if it is not
/// listening.
fn tell(id: &str) -> Option<OwnedFd> {
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    let stream = socket(AddressFamily::Unix, SockType::Stream, flags, None).ok()?;
    connect(stream.as_raw_fd(), &UnixAddr::new(&Path::new(ALL).join(id).join(SOCKET)).ok()?).ok()?;
    let mut words = Vec::new();
    put_control(&mut words, &Request::Hello { version: VERSION });
    put_control(&mut words, &Request::NeighboursChanged);
    send(stream.as_raw_fd(), &words, MsgFlags::MSG_NOSIGNAL).ok()?;
    Some(stream)
}

/// Spawns the cleanup command from the container's `monitor.json`.
fn clean_up(id: &str) -> io::Result<(ProcessId, OwnedFd)> {
    let plan: Plan = file::load(&Path::new(ALL).join(id).join("monitor.json")).map_err(io::Error::other)?;
    let (program, arguments) = plan.cleanup.split_first().ok_or(io::ErrorKind::InvalidData)?;
    let mut command = Command::new(program);
    // The main loop reaps this child along with the orphans.
    let child = command.args(arguments).current_dir("/").stdin(Stdio::null()).spawn()?;
    let pid = i32::try_from(child.id()).map_err(io::Error::other)?;
    Ok((ProcessId::of(pid).unwrap_or_default(), kernel::process::pidfd_open(pid)?))
}
