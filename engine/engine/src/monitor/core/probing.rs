//! Schedules health probes and enforces their timeout. [`crate::container::health`] evaluates the
//! results.

use super::{ClientId, Core, Now, RunState};
use crate::container::health::{Entry, timeout_ns};
use crate::monitor::core::{Action, Durable};
use crate::monitor::protocol::Reply;
use std::time::{Duration, Instant};

/// The exit code recorded for a timed-out probe, as in docker.
const TIMED_OUT: i32 = -1;

/// The probe state of a running or paused container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Probing {
    /// The next health probe is due at this time. If the container is paused then, the probe starts
    /// when it is resumed.
    Waiting(Instant),
    /// A probe is running and times out at this instant.
    Running(Instant),
    /// The container was paused while a health probe was running. The value is the remainder of the
    /// probe's timeout.
    Frozen(Duration),
    /// A probe timed out and was killed, but has not exited yet.
    Killed,
}

impl Probing {
    /// Schedules the next probe `pause` nanoseconds from now.
    pub(super) fn next(now: Instant, pause: u64) -> Self {
        Self::Waiting(now + Duration::from_nanos(pause))
    }

    /// Returns the time at which a probe must next be started or killed.
    pub(super) fn due(&self, is_paused: bool) -> Option<Instant> {
        match self {
            Self::Waiting(due) => Some(*due).filter(|_| !is_paused),
            Self::Running(deadline) => Some(*deadline),
            Self::Frozen(_) | Self::Killed => None,
        }
    }

    /// Suspends or resumes a running probe's timeout as the container is paused or resumed.
    pub(super) fn freeze(&mut self, now: Instant, is_frozen: bool) {
        *self = match *self {
            Self::Running(deadline) if is_frozen => Self::Frozen(deadline.saturating_duration_since(now)),
            Self::Frozen(left) if !is_frozen => Self::Running(now + left),
            other => other,
        }
    }
}

impl Core {
    /// Starts a probe that is due, or kills one that has taken too long.
    pub(super) fn probe(&mut self, now: Now) {
        let is_frozen = self.is_frozen();
        let (RunState::Alive(run), Some(check)) = (&mut self.life, &self.config.health) else { return };
        let Some(probing) = &mut run.probing else { return };
        if probing.due(is_frozen).is_none_or(|due| due > now.clock) {
            return;
        }
        match probing {
            Probing::Waiting(_) => {
                *probing = Probing::Running(now.clock + Duration::from_nanos(timeout_ns(check)));
                self.actions.push_back(Action::StartProbe);
            }
            Probing::Running(_) => {
                *probing = Probing::Killed;
                self.actions.push_back(Action::KillProbe);
            }
            Probing::Frozen(_) | Probing::Killed => {}
        }
    }

    pub(super) fn probe_requested(&mut self, now: Now, client: ClientId) {
        if self.config.health.is_none() {
            return self.reply(client, Reply::Refused { message: "this container has no health check".into() });
        }
        if !self.probe_clients.contains(&client) {
            self.probe_clients.push(client);
        }
        // Make the next health probe due immediately. If one is already running, the client
        // receives the result of that probe instead.
        if let RunState::Alive(run) = &mut self.life
            && let Some(probing @ Probing::Waiting(_)) = &mut run.probing
        {
            *probing = Probing::Waiting(now.clock);
        }
    }

    pub(super) fn probe_ended(&mut self, now: Now, id: Option<String>, mut entry: Entry) {
        let (RunState::Alive(run), Some(check)) = (&mut self.life, &self.config.health) else { return };
        let Some(probing) = &mut run.probing else { return };
        if *probing == Probing::Killed {
            entry.exit_code = TIMED_OUT;
            entry.output = format!("Health check exceeded timeout ({}ms)", timeout_ns(check) / 1_000_000);
        }
        let age = u64::try_from(now.clock.saturating_duration_since(run.since).as_nanos()).unwrap_or(u64::MAX);
        let health = self.state.health.get_or_insert_default();
        let is_changed = health.record(check, entry.clone(), age);
        *probing = Probing::next(now.clock, health.pause(check, age));
        let verdict = health.status.as_str();
        if let Some(id) = id {
            self.emit("exec_die", &[("execID", id), ("exitCode", entry.exit_code.to_string())]);
        }
        self.save(Durable::No);
        if is_changed {
            self.emit(&format!("health_status: {verdict}"), &[]);
        }
        for waiter in std::mem::take(&mut self.probe_clients) {
            self.reply(waiter, Reply::Probed { entry: entry.clone() });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn probe_timeout_is_suspended_while_paused() {
        let start = Instant::now();
        let after = |seconds| start + Duration::from_secs(seconds);
        let mut probing = Probing::Running(after(2));
        probing.freeze(after(1), true);
        probing.freeze(after(50), true);
        assert_eq!((probing, probing.due(true)), (Probing::Frozen(Duration::from_secs(1)), None));
        probing.freeze(after(100), false);
        assert_eq!((probing, probing.due(false)), (Probing::Running(after(101)), Some(after(101))));
    }
}
