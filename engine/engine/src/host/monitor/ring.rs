//! Detects killed monitor processes. Each container has one monitor, and the monitors watch each
//! other in a ring ordered by container id.
//!
//! Each monitor holds a pidfd for the next one in the ring. If that monitor is killed, the watcher
//! runs `shoal container cleanup` for its container. Duplicate cleanups are harmless, because the
//! command takes the container's lock. A monitor wakes up only when the next one exits or a new one
//! joins between the two.

use super::lock;
use crate::container::record::State;
use crate::monitor::Plan;
use crate::monitor::protocol::{Request, SOCKET, VERSION, put_control};
use crate::monitor::ring::{Direction, step};
use kernel::file;
use kernel::process::ProcessId;
use nix::sys::socket::{AddressFamily, MsgFlags, SockFlag, SockType, UnixAddr, connect, send, socket};
use std::fs;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// How long to wait after a change in the ring of monitors before searching for the next monitor to
/// watch. The delay lets one search handle many containers that exit together.
const SOON: Duration = Duration::from_millis(100);
/// Delay before retrying an unsuccessful cleanup.
const AGAIN: Duration = Duration::from_secs(5);
/// Maximum number of `shoal container cleanup` processes that one monitor runs at the same time.
const CLEANUPS_MAX: usize = 16;
/// The directory that contains the run directories of all containers. The path is relative to the
/// monitor's working directory, which is its own container's run directory.
const ALL: &str = "..";

/// How far this monitor process is in joining the ring. In the ring, each container's monitor
/// watches the next one in order of container id, to notice if it is killed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
enum Place {
    /// This monitor does not yet take part in the ring of monitors that watch each other, because
    /// its container has not been started.
    #[default]
    Outside,
    /// The monitor is joining, but has not yet asked the previous monitor in the ring to watch it.
    New,
    /// This monitor has joined the ring: it has asked the previous monitor to watch it.
    Member,
}

/// One monitor's part in the ring of monitors. It watches the monitor of the container with the
/// next id, and runs `container cleanup` for that container if its monitor is killed.
#[derive(Debug, Default)]
pub(super) struct Ring {
    place: Place,
    /// A pidfd of the monitor process that this monitor watches: the next one in order of container
    /// id.
    next: Option<OwnedFd>,
    cleanups: Vec<Cleanup>,
    /// The time at which to search again for the next monitor to watch.
    pub(super) due: Option<Instant>,
    /// The connection over which this monitor sent its "watch me" request to the monitor that
    /// precedes it in order of container id. It stays open until the reply arrives.
    notified: Option<OwnedFd>,
}

/// A `container cleanup` process for a container whose monitor was killed.
#[derive(Debug)]
struct Cleanup {
    id: String,
    process: ProcessId,
    /// A pidfd of the process; `None` after it has exited.
    handle: Option<OwnedFd>,
    /// The earliest time at which a failed cleanup may be run again.
    again: Instant,
}

/// The state of another monitor, derived from its lock and state files.
#[derive(Debug)]
enum Found {
    /// The monitor is alive; this is its pidfd.
    Alive(OwnedFd),
    /// The monitor died while its container was active.
    Killed,
    /// The other monitor is neither running normally nor was it killed. It has either exited
    /// cleanly, or is still starting and will send a notification when it is ready to be watched.
    Neither,
}

impl Ring {
    /// Returns pidfds that become readable when the watched monitor or a `container cleanup`
    /// process exits.
    pub(super) fn handles(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        self.next.iter().chain(self.cleanups.iter().filter_map(|cleanup| cleanup.handle.as_ref())).map(AsFd::as_fd)
    }

    /// Returns the socket on which this monitor awaits the reply to its "watch me" request, if one
    /// is pending. The request went to the monitor with the preceding container id.
    pub(super) fn notified(&self) -> Option<BorrowedFd<'_>> {
        self.notified.as_ref().map(AsFd::as_fd)
    }

    /// Closes the connection to the previous monitor in the ring. Call this once its reply has
    /// arrived.
    pub(super) fn answered(&mut self) {
        self.notified = None;
    }

    /// Schedules this monitor to join the ring at the next call of [`Self::refresh`]. The caller
    /// must save `state.json` before then, because other monitors read this monitor's PID from that
    /// file.
    pub(super) fn join(&mut self) {
        if self.place == Place::Outside {
            self.place = Place::New;
            self.due = Some(Instant::now());
        }
    }

    /// Handles a notification that a monitor after this one in the ring has started or exited. This
    /// monitor may then have to watch a different one.
    pub(super) fn joined(&mut self, plan: &Plan) {
        match self.place {
            // Another monitor has asked to be watched, but this monitor cannot watch anyone until
            // its own container has started. Forward the request to the nearest monitor before this
            // one in order of container id.
            Place::Outside => self.notified = walk(&plan.id, Direction::Back).find_map(|id| notify(&id)),
            Place::New | Place::Member => self.changed(),
        }
    }

    /// Schedules a new search for the monitor to watch. Called when the watched monitor or a
    /// cleanup process exits, or when another monitor joins the ring.
    pub(super) fn changed(&mut self) {
        // Drop the pidfd of the watched monitor, because it stays readable forever if that monitor
        // has exited. `refresh` opens it again if the monitor is still alive.
        self.next = None;
        for cleanup in self.cleanups.iter_mut().filter(|cleanup| !cleanup.process.alive()) {
            cleanup.handle = None;
        }
        self.refresh_by(Instant::now() + SOON);
    }

    fn refresh_by(&mut self, time: Instant) {
        self.due = Some(self.due.map_or(time, |due| due.min(time)));
    }

    /// Finds the next live monitor in order of container id and starts watching it. For each
    /// container passed on the way whose monitor was killed, runs `container cleanup`.
    pub(super) fn refresh(&mut self, plan: &Plan) {
        self.due = None;
        self.next = None;
        if self.place == Place::New {
            self.place = Place::Member;
            let mut others = walk(&plan.id, Direction::Back).peekable();
            if others.peek().is_none() {
                // There is nobody to watch either. A later monitor will announce itself.
                return;
            }
            self.notified = others.find_map(|id| notify(&id));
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

    /// Tells the monitor that watches this one to watch another instead, because this one is about
    /// to exit. The caller must keep the returned connection open so that the message can be read.
    pub(super) fn leave(self, plan: &Plan) -> Option<OwnedFd> {
        if self.place == Place::Outside {
            return None;
        }
        walk(&plan.id, Direction::Back).find_map(|id| notify(&id))
    }

    /// Runs `container cleanup` for the container `id`, unless such a process is already running or
    /// failed recently.
    fn start_cleanup(&mut self, id: String) {
        let now = Instant::now();
        if let Some(former) = self.cleanups.iter().position(|cleanup| cleanup.id == id) {
            let Cleanup { handle, again, .. } = &self.cleanups[former];
            if handle.is_some() {
                return;
            }
            if *again > now {
                return self.refresh_by(*again);
            }
            self.cleanups.remove(former);
        }
        if self.cleanups.iter().filter(|cleanup| cleanup.handle.is_some()).count() >= CLEANUPS_MAX {
            // The limit on concurrent `container cleanup` processes is reached. Skip this container
            // for now. It is found again by the search that runs when one of those processes exits.
            return;
        }
        match clean_up(&id) {
            Ok((process, handle)) => {
                self.cleanups.push(Cleanup { id, process, handle: Some(handle), again: now + AGAIN });
            }
            Err(_) => self.refresh_by(now + AGAIN),
        }
    }
}

/// Iterates over the ids of the other containers in ring order, starting with the neighbour of the
/// container `own`.
///
/// The list of run directories is read again for every item, so that it need not be kept in memory.
/// This is cheap because callers usually need only the first item.
fn walk(own: &str, direction: Direction) -> impl Iterator<Item = String> {
    let step = move |last: Option<&String>| {
        let all = fs::read_dir(ALL).into_iter().flatten().flatten();
        step(own, last.map(String::as_str), direction, all.filter_map(|entry| entry.file_name().into_string().ok()))
    };
    std::iter::successors(step(None), move |last| step(Some(last)))
}

fn find(plan: &Plan, id: &str, boot_id: &str) -> Found {
    // Check the monitor's lock before reading its state file. In the opposite order, a monitor that
    // exits normally between the two reads would look as if it had been killed.
    let is_held = lock::is_held(&Path::new(ALL).join(id));
    let state: State = match State::load(&plan.data.with_file_name(id), &Path::new(ALL).join(id)) {
        Ok(state) => state,
        Err(_) => return Found::Neither,
    };
    if !state.status.is_active() || state.boot_id != boot_id {
        return Found::Neither;
    }
    match (state.monitor.open(), is_held) {
        // The other monitor is alive if its process exists and it holds its lock file.
        (Some(handle), true) => Found::Alive(handle),
        (None, true) => Found::Neither,
        (_, false) => Found::Killed,
    }
}

/// Notifies the monitor of container `id` that the ring has changed, without blocking. Returns the
/// connection, or `None` if that monitor is not listening.
fn notify(id: &str) -> Option<OwnedFd> {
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
    // There is no need to wait for this child, because the monitor's main loop reaps it.
    let child = command.args(arguments).current_dir("/").stdin(Stdio::null()).spawn()?;
    let pid = i32::try_from(child.id()).map_err(io::Error::other)?;
    Ok((ProcessId::of(pid).unwrap_or_default(), kernel::process::pidfd_open(pid)?))
}
