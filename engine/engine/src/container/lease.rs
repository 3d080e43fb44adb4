//! The rules of a lease: a deadline after which a container must not run.
//!
//! A container with the label [`LABEL`] runs only while the lease of that name lasts. Times are
//! those of [`kernel::time::since_boot`]. The leases of a host are in [`crate::host::lease`].

use std::time::Duration;

/// The container label that names its lease. An image cannot set it.
pub const LABEL: &str = "shoal.lease";
/// The error in the state of a container that was ended, or not started, because of its lease.
pub const ENDED: &str = "its lease has ended";
/// The error in the state of a container that was killed because nothing enforced its lease.
pub const UNGUARDED: &str = "the guard of its lease was killed";

/// The last moments of a lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Term {
    /// The time at which the containers are killed.
    pub end: Duration,
    /// The containers get their stop signal this long before the end.
    pub notice: Duration,
}

/// The state of a lease at one time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    /// Containers may start and run.
    Held { until: Duration },
    /// Containers are asked to stop, and none may start. An extension is still possible.
    Ending { until: Duration },
    /// Containers are killed. The lease never leaves this phase.
    Ended,
}

impl Term {
    /// Returns the phase at the time `now`.
    pub fn phase(self, now: Duration) -> Phase {
        let warning = self.end.saturating_sub(self.notice);
        if now < warning {
            Phase::Held { until: warning }
        } else if now < self.end {
            Phase::Ending { until: self.end }
        } else {
            Phase::Ended
        }
    }

    /// Returns the end after an extension to `until`, or `None` if the lease has already ended. An
    /// extension that arrives out of order does not shorten the lease.
    pub fn extended(self, now: Duration, until: Duration) -> Option<Duration> {
        (self.phase(now) != Phase::Ended).then(|| self.end.max(until))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TERM: Term = Term { end: at(10), notice: at(2) };

    const fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[test]
    fn notice_comes_before_the_end() {
        assert_eq!(TERM.phase(at(7)), Phase::Held { until: at(8) });
        assert_eq!(TERM.phase(at(8)), Phase::Ending { until: at(10) });
        assert_eq!(TERM.phase(at(10)), Phase::Ended);
        assert_eq!(Term { notice: at(60), ..TERM }.phase(at(0)), Phase::Ending { until: at(10) });
    }

    #[test]
    fn an_extension_neither_revives_nor_shortens() {
        assert_eq!(TERM.extended(at(9), at(20)), Some(at(20)));
        assert_eq!(TERM.extended(at(1), at(5)), Some(at(10)));
        assert_eq!(TERM.extended(at(10), at(20)), None);
    }
}
