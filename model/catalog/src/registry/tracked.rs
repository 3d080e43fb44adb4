//! The state of one check between its results.

use crate::definition::{CheckDefinition, Probe};
use crate::{Check, Status};

/// The shortest interval, as in Consul. A shorter one is raised.
const INTERVAL_MS_MIN: u64 = 1_000;
/// The shortest time after which a critical service is removed, as in Consul.
const DEREGISTER_MS_MIN: u64 = 60_000;
/// The longest output. It is part of a row that all nodes keep.
const OUTPUT_BYTES_MAX: usize = 512;

/// Returns the start of an output, with spaces for its control characters.
pub(crate) fn short_output(output: &str) -> String {
    text::words::printable(&output[..output.floor_char_boundary(OUTPUT_BYTES_MAX)])
}

#[derive(Debug, Clone)]
pub(super) struct Tracked {
    /// Differs between two definitions of a check.
    pub(super) serial: u64,
    /// The time of the next probe or of the expiry. It is absent while a probe runs.
    pub(super) due: Option<u64>,
    status: Status,
    output: String,
    /// The time since which the status has held.
    since: u64,
    /// The numbers of good and of failed results in a row. One of them is 0.
    successes: u32,
    failures: u32,
}

impl Tracked {
    /// A check that replaces one of the same kind keeps its status until the first result.
    pub(super) fn new(check: &CheckDefinition, old: Option<(&CheckDefinition, &Self)>, serial: u64, now: u64) -> Self {
        let due = match check.probe {
            Probe::Maintenance => None,
            Probe::Ttl => Some(now.saturating_add(check.interval_ms)),
            Probe::Http { .. } | Probe::Tcp { .. } | Probe::Grpc { .. } => Some(now),
        };
        match old.filter(|(old, _)| old.probe.kind() == check.probe.kind()) {
            Some((old, state)) if old == check => state.clone(),
            Some((_, state)) => Self { serial, due, successes: 0, failures: 0, ..state.clone() },
            None => Self {
                serial,
                due,
                status: check.initial,
                output: String::new(),
                since: now,
                successes: 0,
                failures: 0,
            },
        }
    }

    pub(super) fn view(&self, check: &CheckDefinition) -> Check {
        Check {
            id: check.id.clone(),
            name: check.name.clone(),
            kind: check.probe.kind().to_owned(),
            status: self.status,
            notes: check.notes.clone(),
            output: self.output.clone(),
            definition: Default::default(),
        }
    }

    /// Returns true if the status has changed.
    pub(super) fn set(&mut self, status: Status, output: &str, now: u64) -> bool {
        self.output = short_output(output);
        let is_changed = std::mem::replace(&mut self.status, status) != status;
        if is_changed {
            self.since = now;
        }
        is_changed
    }

    /// Ends the time of a TTL check's last report. Returns true if the status has changed.
    pub(super) fn expire(&mut self, now: u64) -> bool {
        self.due = None;
        let output = match self.output.as_str() {
            "" => "TTL expired".to_owned(),
            last if last.starts_with("TTL expired") => last.to_owned(),
            last => format!("TTL expired (last output before timeout follows): {last}"),
        };
        self.set(Status::Critical, &output, now)
    }

    /// Counts the result of a probe. Returns true if the status has changed.
    pub(super) fn count(&mut self, check: &CheckDefinition, result: Status, output: &str, now: u64) -> bool {
        self.due = Some(now.saturating_add(check.interval_ms.max(INTERVAL_MS_MIN)));
        let status = if result == Status::Critical {
            self.successes = 0;
            self.failures = self.failures.saturating_add(1);
            let warns = (1..=self.failures).contains(&check.failures_before_warning);
            match self.failures >= check.failures_before_critical {
                true => Some(Status::Critical),
                // A failure must not improve the status.
                false => warns.then_some(self.status.max(Status::Warning)),
            }
        } else {
            self.failures = 0;
            self.successes = self.successes.saturating_add(1);
            (self.successes >= check.successes_before_passing).then_some(result)
        };
        status.is_some_and(|status| self.set(status, output, now))
    }

    /// Returns the time at which the check's service is removed, unless the check recovers.
    pub(super) fn deregistration(&self, check: &CheckDefinition) -> Option<u64> {
        let after = check.deregister_after_ms.filter(|_| self.status == Status::Critical)?;
        Some(self.since.saturating_add(after.max(DEREGISTER_MS_MIN)))
    }
}
