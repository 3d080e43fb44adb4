//! The times at which a holder renews its lock and stops its command.
//!
//! They count from the moment at which the last successful renewal was sent. The leader counts the
//! whole TTL from a later moment, so the command is gone before anybody else gets the lock.

use std::time::Duration;

/// The deadlines of one holder, on the clock of [`kernel::time::since_boot`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Schedule {
    pub(super) ttl: Duration,
    /// The time at which the last successful renewal was sent.
    pub(super) renewed: Duration,
}

impl Schedule {
    /// Renewing early leaves half of the TTL for an election or a restart of the node.
    pub(super) fn renew_at(self) -> Duration {
        self.renewed + self.ttl / 5
    }

    /// Returns the time of SIGTERM.
    pub(super) fn terminate_at(self) -> Duration {
        self.renewed + self.ttl * 3 / 4
    }

    /// Returns the time of SIGKILL for a command that got SIGTERM at `terminated`. The last tenth
    /// of the TTL allows for clock drift and scheduling.
    pub(super) fn kill_at(self, terminated: Duration) -> Duration {
        terminated.min(self.terminate_at()) + self.ttl * 3 / 20
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_late_sigterm_does_not_delay_the_kill() {
        let seconds = Duration::from_secs;
        let schedule = Schedule { ttl: seconds(20), renewed: seconds(100) };
        assert_eq!((schedule.renew_at(), schedule.terminate_at()), (seconds(104), seconds(115)));
        assert_eq!(schedule.kill_at(seconds(105)), seconds(108));
        assert_eq!(schedule.kill_at(seconds(115)), seconds(118));
        assert_eq!(schedule.kill_at(seconds(900)), seconds(118));
    }
}
