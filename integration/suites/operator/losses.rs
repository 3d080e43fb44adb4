//! Compares the commits that a step has lost with the losses that the mesh states and mails.

use crate::mesh::rig::PATIENCE;
use crate::observe::inbox::Inbox;
use crate::operator::clients::Commit;
use crate::operator::diagnosis::Report;
use crate::operator::stack::{LEASE, MAX_LOSS};
use integration::{Cmd, soon};
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

pub(crate) const RECEIVER: &str = "ops@a.example";
/// The ends of a stated period are rounded to seconds.
const ROUNDING: Duration = Duration::from_secs(2);

/// Reads a time in the form of RFC 3339.
pub(crate) fn parse_time(text: &str) -> SystemTime {
    let seconds = Cmd::new("date").args(["+%s", "-d", text]).ok().trim().parse().expect("`date` prints a number");
    SystemTime::UNIX_EPOCH + Duration::from_secs(seconds)
}

/// A period whose writes are given up.
#[derive(Debug)]
struct Period {
    text: String,
    from: SystemTime,
    until: SystemTime,
}

impl Period {
    /// Finds `the writes from TIME to TIME` in a text.
    fn find(text: &str) -> Option<Self> {
        let words: Vec<&str> = text.split_once("the writes from ")?.1.split(' ').take(3).collect();
        let [from, "to", until] = words[..] else { return None };
        Some(Self { text: words.join(" "), from: parse_time(from), until: parse_time(until) })
    }

    fn covers(&self, commit: &Commit) -> bool {
        commit.acknowledged >= self.from && commit.sent <= self.until
    }
}

/// The losses of one step.
#[derive(Default)]
pub(crate) struct Losses {
    /// The nodes whose faults are a reason to give up their data.
    pub(crate) crashed: BTreeSet<usize>,
    /// The commits that the database lacks.
    pub(crate) commits: Vec<Commit>,
    /// The cause and the period of each `data-lost`, by its name.
    stated: BTreeMap<String, (String, Period)>,
    /// The period that `volume failover` has named.
    accepted: Option<Period>,
    /// The time from which a move that a hint has advised was under way.
    moved: Option<SystemTime>,
}

impl Losses {
    pub(crate) fn count(&self) -> usize {
        self.stated.len()
    }

    pub(crate) fn note(&mut self, reports: &[Report]) {
        for (name, cause) in reports.iter().flat_map(Report::losses) {
            self.stated.entry(name.to_owned()).or_insert_with(|| {
                (cause.to_owned(), Period::find(cause).unwrap_or_else(|| panic!("{name} has no period: {cause}")))
            });
        }
    }

    /// Takes the output of `volume failover`.
    pub(crate) fn note_promotion(&mut self, output: &str) {
        // The output says that a home which is only cut off writes until its lease ends.
        self.accepted = Period::find(output).map(|period| Period { until: period.until + LEASE, ..period });
    }

    pub(crate) fn note_move(&mut self) {
        self.moved = Some(SystemTime::now());
    }

    /// Returns true if each commit is in the period of a loss.
    pub(crate) fn cover(&self, commits: &[Commit]) -> bool {
        commits.iter().all(|commit| self.stated.values().any(|(_, period)| period.covers(commit)))
    }

    /// Waits for a mail about each loss. Call it before the losses are acknowledged.
    pub(crate) fn check_mail(&self, inbox: &Inbox) {
        for (name, (cause, period)) in &self.stated {
            let has_period = |mail: &serde_json::Value| mail["body"].to_string().contains(&period.text);
            let mail = soon(2 * PATIENCE, || inbox.find(RECEIVER, name).into_iter().find(has_period));
            assert!(mail.is_some(), "check 6: no mail names the loss {name}: {cause}");
        }
    }

    /// Checks that each loss has a reason, and is within the bound that was promised for it.
    pub(crate) fn check(&self) {
        for (cause, period) in self.stated.values() {
            let has_crashed = self.crashed.iter().any(|node| cause.contains(&format!("; n{} keeps", node + 1)));
            assert!(has_crashed, "check 4: data is given up, although its node has not failed: {cause}");
            let is_bounded = self.accepted.is_some() || period.until <= period.from + MAX_LOSS + ROUNDING;
            assert!(is_bounded, "check 1: an automatic promotion exceeds `max_loss`: {cause}");
            // A promotion may be decided while the command starts.
            let follows_move = self.moved.is_some_and(|moved| period.until > moved + 2 * ROUNDING);
            assert!(!follows_move, "check 7: the hint advised a move, but data is given up: {cause}");
        }
        if let Some(period) = &self.accepted {
            let more = self.commits.iter().filter(|commit| !period.covers(commit)).count();
            assert_eq!(more, 0, "check 7: `volume failover` has lost commits outside of {}", period.text);
        }
    }
}
