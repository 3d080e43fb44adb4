//! The monitor's single `poll` call over all its descriptors, with the next timer as the timeout.

use super::streams::STDIN_WAITING_BYTES_MAX;
use super::{CLIENTS_MAX, Monitor};
use crate::host::monitor::connection::Connection;
use nix::poll::PollFlags;
use std::os::fd::{AsFd, BorrowedFd};
use std::time::{Duration, Instant};

impl Monitor {
    /// Blocks until a descriptor is ready or a timer expires.
    pub(super) fn poll(&self) -> Vec<PollSource> {
        let full = self.connections.iter().any(Connection::is_full);
        let stdin_full = self.streams.stdin.len() > STDIN_WAITING_BYTES_MAX;
        let mut list: Vec<(BorrowedFd<'_>, PollFlags, PollSource)> = Vec::with_capacity(self.connections.len() + 8);
        list.push((self.children, PollFlags::POLLIN, PollSource::Children));
        if self.connections.len() < CLIENTS_MAX {
            list.push((self.listener.as_fd(), PollFlags::POLLIN, PollSource::Listener));
        }
        for (at, connection) in self.connections.iter().enumerate() {
            let mut flags = PollFlags::empty();
            flags.set(PollFlags::POLLIN, !(connection.stdin && stdin_full));
            flags.set(PollFlags::POLLOUT, connection.has_output());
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
        list.extend(self.guard.iter().map(|guard| (guard.handle(), PollFlags::POLLIN, PollSource::Guard)));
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
        list.extend(self.filters.handle().map(|handle| (handle, PollFlags::POLLIN, PollSource::Filters)));
        list.extend(self.ring.handles().map(|handle| (handle, PollFlags::POLLIN, PollSource::Neighbours)));
        list.extend(self.ring.notified().map(|handle| (handle, PollFlags::POLLIN, PollSource::Answered)));
        let mut ready = kernel::poll::ready(&list, self.next_timer()).unwrap_or_default();
        ready.sort();
        ready.dedup();
        ready
    }

    /// Returns the time until the earliest timer, or no timeout if there is none.
    fn next_timer(&self) -> Option<Duration> {
        let names = self.child.as_ref().and(self.names.due);
        let remains = self.probe_remains.as_ref().map(|remains| remains.due);
        let oom = self.oom.as_ref().and_then(super::Oom::due);
        let due = [self.core.poll_timeout(), remains, names, oom, self.ring.due, self.sampler.due(), self.backups.due];
        due.into_iter()
            .flatten()
            .chain(self.filters.due())
            .chain(self.connections.iter().filter_map(Connection::due))
            .min()
            .map(|due| due.saturating_duration_since(Instant::now()))
    }
}

/// A source of events. The monitor handles them in this order, so output comes before the exit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum PollSource {
    Guard,
    Listener,
    Client(usize),
    Stdin,
    Stdout,
    Stderr,
    Probe,
    Oom,
    Names,
    Filters,
    Neighbours,
    Answered,
    Exec,
    Exited,
    Children,
}
