//! The monitor's single `poll` call over all its descriptors, with the next timer as the timeout.

use super::streams::STDIN_WAITING_BYTES_MAX;
use super::{CLIENTS_MAX, Monitor};
use crate::host::monitor::connection::Connection;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use std::os::fd::{AsFd, BorrowedFd};
use std::time::Instant;

impl Monitor {
    /// Blocks until a descriptor is ready or a timer expires.
    pub(super) fn poll(&self) -> Ready {
        let full = self.connections.iter().any(Connection::is_full);
        let stdin_full = self.streams.stdin.len() > STDIN_WAITING_BYTES_MAX;
        let mut list: Vec<(BorrowedFd<'_>, PollFlags, PollSource)> = Vec::with_capacity(self.connections.len() + 8);
        list.push((self.children, PollFlags::POLLIN, PollSource::Children));
        if self.connections.len() < CLIENTS_MAX {
            list.push((self.listener.as_fd(), PollFlags::POLLIN, PollSource::Listener));
        }
        for (at, connection) in self.connections.iter().enumerate() {
            let mut flags = PollFlags::empty();
            if !(connection.stdin && stdin_full) {
                flags |= PollFlags::POLLIN;
            }
            if connection.has_output() {
                flags |= PollFlags::POLLOUT;
            }
            list.push((connection.stream.as_fd(), flags, PollSource::Client(at)));
        }
        if let Some(child) = &self.child {
            list.push((child.handle.as_fd(), PollFlags::POLLIN, PollSource::Exited));
            if let (Some(stdin), true) = (&child.io.stdin, !self.streams.stdin.is_empty()) {
                list.push((stdin.as_fd(), PollFlags::POLLOUT, PollSource::Stdin));
            }
            for (end, which) in [(&child.io.stdout, PollSource::Stdout), (&child.io.stderr, PollSource::Stderr)] {
                if let (Some(end), false) = (end, full) {
                    list.push((end.as_fd(), PollFlags::POLLIN, which));
                }
            }
        }
        if let Some(oom) = &self.oom {
            list.push((oom.as_fd(), PollFlags::POLLIN, PollSource::Oom));
        }
        if let Some(probe) = &self.probe {
            list.push((probe.handle.as_fd(), PollFlags::POLLIN, PollSource::Probe));
            list.push((probe.output.as_fd(), PollFlags::POLLIN, PollSource::Probe));
        }
        list.extend(self.execs.handles().map(|handle| (handle, PollFlags::POLLIN, PollSource::Exec)));
        if self.child.is_some() {
            list.extend(self.names.handles().map(|handle| (handle, PollFlags::POLLIN, PollSource::Names)));
        }
        list.extend(self.ring.handles().map(|handle| (handle, PollFlags::POLLIN, PollSource::Neighbours)));
        list.extend(self.ring.notified().map(|handle| (handle, PollFlags::POLLIN, PollSource::Answered)));
        let mut polled: Vec<PollFd<'_>> = list.iter().map(|(fd, flags, _)| PollFd::new(*fd, *flags)).collect();
        let mut ready = Ready::default();
        if poll(&mut polled, self.next_timer()).is_err() {
            return ready;
        }
        for (polled, (_, _, which)) in polled.iter().zip(&list) {
            if !polled.any().unwrap_or(false) {
                continue;
            }
            match which {
                PollSource::Listener => ready.listener = true,
                PollSource::Client(at) => ready.clients.push(*at),
                PollSource::Stdin => ready.stdin = true,
                PollSource::Stdout => ready.stdout = true,
                PollSource::Stderr => ready.stderr = true,
                PollSource::Exited => ready.exited = true,
                PollSource::Probe => ready.probe = true,
                PollSource::Oom => ready.oom = true,
                PollSource::Names => ready.names = true,
                PollSource::Neighbours => ready.neighbours = true,
                PollSource::Answered => ready.answered = true,
                PollSource::Exec => ready.execs = true,
                PollSource::Children => ready.children = true,
            }
        }
        ready
    }

    /// Returns the time until the earliest timer, or no timeout if there is none.
    fn next_timer(&self) -> PollTimeout {
        let names = self.child.as_ref().and(self.names.due);
        let remains = self.probe_remains.as_ref().map(|remains| remains.due);
        let due = [self.core.poll_timeout(), remains, names, self.ring.due, self.sampler.due()];
        let due = due.into_iter().flatten().min();
        match due {
            None => PollTimeout::NONE,
            Some(due) => {
                let left = due.saturating_duration_since(Instant::now()).as_millis() + 1;
                i32::try_from(left).ok().and_then(|left| PollTimeout::try_from(left).ok()).unwrap_or(PollTimeout::MAX)
            }
        }
    }
}

/// The event sources that `poll` reported as ready.
#[derive(Debug, Default)]
pub(super) struct Ready {
    pub(super) listener: bool,
    pub(super) clients: Vec<usize>,
    pub(super) stdin: bool,
    pub(super) stdout: bool,
    pub(super) stderr: bool,
    pub(super) exited: bool,
    pub(super) probe: bool,
    pub(super) oom: bool,
    pub(super) names: bool,
    pub(super) neighbours: bool,
    pub(super) answered: bool,
    pub(super) execs: bool,
    pub(super) children: bool,
}

#[derive(Debug, Clone, Copy)]
enum PollSource {
    Listener,
    Client(usize),
    Stdin,
    Stdout,
    Stderr,
    Exited,
    Probe,
    Oom,
    Names,
    Neighbours,
    Answered,
    Exec,
    Children,
}
