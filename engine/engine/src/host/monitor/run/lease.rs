//! The monitor's part in enforcing a lease. See [`crate::host::monitor::guard`].

use super::Monitor;
use crate::container::lease::{ENDED, UNGUARDED};
use crate::host::lease::Lease;
use crate::host::monitor::child::{self, Child, StartError};
use crate::host::monitor::guard::Guard;
use crate::monitor::core::Event;
use std::os::fd::AsFd;

impl Monitor {
    /// Returns true if the container has a lease that no longer lets it start.
    pub(super) fn has_lost_lease(&self) -> bool {
        self.plan.lease.as_deref().is_some_and(|path| !Lease::is_held(path))
    }

    /// Starts the guard of a created container, and then the container's program.
    pub(super) fn start_guarded(&mut self, child: Child) -> Result<Child, StartError> {
        let refused = |message| StartError { code: 125, message };
        let started = Guard::spawn(&self.plan, &child)
            .map_err(|error| refused(format!("failed to start the guard of its lease: {error}")))
            .and_then(|guard| if self.has_lost_lease() { Err(refused(ENDED.to_owned())) } else { Ok(guard) })
            .and_then(|guard| child::run_created(&self.plan).map(|()| self.guard = Some(guard)));
        if started.is_err() {
            kernel::process::pidfd_send_signal(child.handle.as_fd(), libc::SIGKILL).ok();
            child::reap(child.process);
            child::force_delete(&self.plan);
        }
        started.map(|()| child)
    }

    /// Kills the container, because its guard has exited.
    pub(super) fn guard_exited(&mut self) {
        let (Some(guard), Some(child)) = (self.guard.take(), &self.child) else { return };
        guard.replace(child);
        // If the guard has exited because the lease has ended, `dismiss_guard` corrects the reason.
        self.dispatch(Event::Fenced { reason: UNGUARDED });
    }

    /// Ends the guard after the container's last process has exited.
    pub(super) fn dismiss_guard(&mut self) {
        self.guard = None;
        if self.has_lost_lease() {
            self.dispatch(Event::Fenced { reason: ENDED });
        }
    }
}
