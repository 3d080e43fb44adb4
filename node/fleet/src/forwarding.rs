//! The progress with which this node forwards metrics and logs, and the request for it.

use super::{Caller, Fleet, FleetError, Request, now_ms};
use client::view::ForwardProgress;
use kernel::sync::locked;
use observe::series::Millis;
use scheduler::condition::report::Symptom;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Mutex;

/// A target counts as failing after this many failed attempts in a row.
const FAILURES_MIN: u32 = 3;
/// A loss stays a symptom for this long.
const LOSS_LASTS_MS: Millis = 300_000;

/// The progress with each target, by its name.
#[derive(Debug, Default)]
pub struct Forwarded(Mutex<BTreeMap<String, Progress>>);

/// This node's progress with one target.
#[derive(Debug, Default)]
pub struct Progress {
    /// The target has all data up to this time.
    pub sent_until: Option<Millis>,
    /// True once the target has accepted a request.
    pub has_delivered: bool,
    /// The reason why a part of the data is far behind the rest.
    pub backlog: Option<String>,
    failures: u32,
    failure: Option<Trouble>,
    losses: u64,
    loss: Option<(Millis, Trouble)>,
}

/// The reason why data did not arrive.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Trouble {
    /// A text that readers may see, and that stays equal while the trouble lasts.
    pub cause: String,
    /// The target's own words, or an empty text.
    pub detail: String,
}

impl Forwarded {
    /// Changes the progress with the target `name`.
    pub fn update(&self, name: &str, change: impl FnOnce(&mut Progress)) {
        change(locked(&self.0).entry(name.to_owned()).or_default());
    }

    /// Drops the progress with a removed target.
    pub fn forget(&self, name: &str) {
        locked(&self.0).remove(name);
    }

    /// Returns a symptom for each target that fails, lags or has lost data.
    pub fn symptoms(&self, now: Millis) -> Vec<Symptom> {
        let symptom = |(name, progress): (&String, &Progress)| {
            Some(Symptom::Forward { name: name.clone(), error: progress.problem(now)? })
        };
        locked(&self.0).iter().filter_map(symptom).collect()
    }
}

impl Progress {
    /// Records a failed attempt, and returns the number of failures in a row.
    pub fn fail(&mut self, trouble: Trouble) -> u32 {
        self.failure = Some(trouble);
        self.failures = self.failures.saturating_add(1);
        self.failures
    }

    /// Ends a series of failures.
    pub fn recover(&mut self) {
        self.failure = None;
        self.failures = 0;
    }

    /// Records data that will never arrive.
    pub fn lose(&mut self, trouble: Trouble, now: Millis) {
        self.losses += 1;
        self.loss = Some((now, trouble));
    }

    fn problem(&self, now: Millis) -> Option<String> {
        let failure = self.failure.as_ref().filter(|_| self.failures >= FAILURES_MIN);
        let loss = self.loss.as_ref().filter(|(at, _)| now - at < LOSS_LASTS_MS);
        let waiting = failure.map(|trouble| format!("data is waiting: {}", trouble.cause));
        let dropped = loss.map(|(_, trouble)| format!("data was dropped: {}", trouble.cause));
        waiting.or(dropped).or_else(|| self.backlog.as_ref().map(|cause| format!("data is waiting: {cause}")))
    }

    fn view(&self, now: Millis) -> ForwardProgress {
        ForwardProgress {
            node: String::new(),
            lag_ms: self.sent_until.map_or(0, |until| now.saturating_sub(until).max(0).unsigned_abs()),
            has_delivered: self.has_delivered,
            error: self.failure.as_ref().map(Trouble::text),
            dropped: self.losses,
            last_drop: self.loss.as_ref().map(|(_, trouble)| trouble.text()),
        }
    }
}

impl Trouble {
    /// Shortens and cleans `detail`, which is not trusted.
    pub fn new(cause: &str, detail: impl ToString) -> Self {
        Self { cause: cause.to_owned(), detail: super::plain(detail.to_string().trim()) }
    }

    fn text(&self) -> String {
        if self.detail.is_empty() { self.cause.clone() } else { format!("{}: {}", self.cause, self.detail) }
    }
}

/// Asks for a node's progress with each target, by its name.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Report {}

impl Request for Report {
    const KIND: &'static str = "forwarding";
    type Answer = BTreeMap<String, ForwardProgress>;

    async fn answer(self, fleet: &Fleet, _: Caller) -> Result<Self::Answer, FleetError> {
        let process = fleet.process().ok_or_else(|| FleetError::failed("only a node forwards metrics and logs"))?;
        let all = locked(&process.forwarded.0);
        Ok(all.iter().map(|(name, progress)| (name.clone(), progress.view(now_ms()))).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_failures_and_recent_losses_are_problems_without_the_words_of_the_target() {
        let trouble = || Trouble::new("the target answers 400", "private");
        let mut progress = Progress::default();
        for is_problem in [false, false, true] {
            progress.fail(trouble());
            assert_eq!(progress.problem(0).is_some(), is_problem);
        }
        progress.recover();
        progress.lose(trouble(), 0);
        assert_eq!(progress.problem(1).unwrap(), "data was dropped: the target answers 400");
        assert_eq!(progress.problem(LOSS_LASTS_MS), None);
        progress.backlog = Some("a project is sent last".to_owned());
        assert!(progress.problem(1).unwrap().contains("dropped") && progress.problem(LOSS_LASTS_MS).is_some());
        assert_eq!(progress.view(0).last_drop.unwrap(), "the target answers 400: private");
    }
}
