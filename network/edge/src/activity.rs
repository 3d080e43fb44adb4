//! Counts the open and the cancelled requests of a client's connection.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::Instant;

/// The most requests that a client may have open on one connection. Browsers use 100.
pub(crate) const STREAMS_MAX: u16 = 256;
/// The most requests that a client may cancel before their answer within [`CANCEL_PERIOD`]. A
/// cancelled request frees its stream at once, so [`STREAMS_MAX`] does not bound this work. A
/// browser that leaves a page cancels each open request once.
const CANCELS_MAX: u32 = 1000;
const CANCEL_PERIOD: Duration = Duration::from_secs(10);

/// The state of one connection, shared with the tasks of its requests.
#[derive(Debug)]
pub(crate) struct Activity {
    open: Cell<usize>,
    last_end: Cell<Instant>,
    last_traffic: Cell<Instant>,
    cancels: Cell<u32>,
    period_start: Cell<Instant>,
}

/// The way in which a connection is idle, and since when. The least value is closed first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Idle {
    /// It has no request, or only a part of a header.
    Unused(Instant),
    /// It has an open request or tunnel, but no traffic.
    Silent(Instant),
}

/// Counts as one open request until it is dropped.
#[derive(Debug)]
pub(crate) struct Open(Rc<Activity>);

impl Activity {
    pub(crate) fn new() -> Rc<Self> {
        let now = Cell::new(Instant::now());
        Rc::new(Self {
            open: Cell::new(0),
            last_end: now.clone(),
            last_traffic: now.clone(),
            cancels: Cell::new(0),
            period_start: now,
        })
    }

    /// Counts a new request.
    pub(crate) fn open(self: &Rc<Self>) -> Open {
        self.open.set(self.open.get() + 1);
        Open(self.clone())
    }

    /// Records that the connection's task had work to do.
    pub(crate) fn touch(&self) {
        self.last_traffic.set(Instant::now());
    }

    pub(crate) fn idle(&self) -> Idle {
        if self.open.get() == 0 { Idle::Unused(self.last_end.get()) } else { Idle::Silent(self.last_traffic.get()) }
    }

    /// Returns the number of open requests.
    pub(crate) fn count(&self) -> usize {
        self.open.get()
    }

    /// Returns the earliest time at which the connection will have been idle for `limit`.
    pub(crate) fn idle_deadline(&self, limit: Duration) -> Instant {
        if self.open.get() == 0 { self.last_end.get() + limit } else { Instant::now() + limit }
    }

    /// Returns true if the client cancels so many requests that its connection must end.
    pub(crate) fn is_flooded(&self) -> bool {
        self.cancels.get() > CANCELS_MAX
    }
}

impl Open {
    /// Records that the client cancelled the request before its answer.
    pub(crate) fn cancelled(&self, now: Instant) {
        let Activity { cancels, period_start, .. } = &*self.0;
        if now > period_start.get() + CANCEL_PERIOD {
            period_start.set(now);
            cancels.set(0);
        }
        cancels.set(cancels.get().saturating_add(1));
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        self.0.open.set(self.0.open.get() - 1);
        if self.0.open.get() == 0 {
            self.0.last_end.set(Instant::now());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_cancellations_within_one_period_are_a_flood() {
        let activity = Activity::new();
        let start = Instant::now();
        for period in 1..4 {
            (0..CANCELS_MAX).for_each(|_| activity.open().cancelled(start + CANCEL_PERIOD * 2 * period));
            assert!(!activity.is_flooded());
        }
        activity.open().cancelled(start + CANCEL_PERIOD * 6);
        assert!(activity.is_flooded());
        assert_eq!(activity.count(), 0);
    }
}
