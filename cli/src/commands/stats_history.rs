//! The past resource usage that `stats --since`, `service stats` and `node stats` show.
//!
//! A command names its subjects and a [`Source`] of metrics. This module asks for one [`Panel`]
//! after another, and prints large graphs for one subject or a table of sparklines for several.

use crate::error::Error;
use crate::output::document::{Document, warn};
use crate::remote::caller;
use engine::host::clock;
use observe::report::graph::{Period, Screen};
use observe::report::{Collector, Kind, Source, Subject};
use observe::selector::Selector;
use observe::series::Millis;

/// The length of the period if `--since` is absent.
const PERIOD_DEFAULT: Millis = 3_600_000;
/// Flags that select the period and the metric.
#[derive(Debug, clap::Args)]
#[group(id = "history")]
pub(crate) struct Selection {
    /// Draw graphs from this time on: a timestamp, Unix seconds, or a relative time such as 10m
    #[arg(long, value_name = "TIME")]
    since: Option<String>,
    /// End the graphs at this time; without --since, they show the hour before it
    #[arg(long, value_name = "TIME")]
    until: Option<String>,
    /// Draw the stored series that match a selector, such as 'http_requests_total{code="500"}'
    #[arg(long, value_name = "SELECTOR")]
    metric: Option<Selector>,
    /// Draw the increase per second of the counter that --metric selects
    #[arg(long, requires = "metric")]
    rate: bool,
}

impl Selection {
    /// Returns true if any of the flags is present.
    pub(super) fn is_given(&self) -> bool {
        self.since.is_some() || self.until.is_some() || self.metric.is_some()
    }

    fn no_samples_message(&self) -> &'static str {
        if self.metric.is_some() {
            "no series matches --metric in this period; check its name and labels"
        } else {
            "there are no samples in this period; try an earlier --since"
        }
    }

    fn period(&self) -> Result<Period, Error> {
        let now = kernel::time::now();
        let millis = |nanos: u64| Millis::try_from(nanos / 1_000_000).unwrap_or(Millis::MAX);
        let time = |flag, text| super::log_query::time(flag, text, now).map_err(|error| error.code(2));
        let until = millis(time("until", self.until.as_deref())?.unwrap_or(now));
        let since = time("since", self.since.as_deref())?.map_or_else(|| (until - PERIOD_DEFAULT).max(0), millis);
        if since >= until {
            return Err(Error::new("--since must be earlier than --until, which is the present by default").code(2));
        }
        let zone_offset = clock::local_offset(until.unsigned_abs().saturating_mul(1_000_000)) * 1000;
        Ok(Period { since, until, zone_offset })
    }
}

/// The queries of one command, and the warnings in their answers.
pub(super) struct History<'a> {
    pub(super) collector: Collector<'a, Error>,
    selection: &'a Selection,
    /// The explanation that is printed if there are no samples.
    pub(super) no_samples: &'static str,
}

impl<'a> History<'a> {
    pub(super) fn new(source: Source<'a, Error>, selection: &'a Selection, kind: Kind) -> Result<Self, Error> {
        let collector = Collector::new(source, kind, selection.period()?);
        Ok(Self { collector, selection, no_samples: selection.no_samples_message() })
    }

    /// Prints the history of `subjects`. `are_named` is false if they are all that exist.
    pub(super) fn print(mut self, subjects: Vec<Subject>, are_named: bool, form: &Document) -> Result<(), Error> {
        let screen = Screen::of_stdout(caller::variable);
        let collector = &mut self.collector;
        match self.selection.metric.clone() {
            Some(selector) => {
                collector.add_series(selector, self.selection.rate, are_named.then_some(&subjects[..]))?
            }
            None => collector.add_subjects(subjects, are_named, (!form.is_requested()).then_some(screen))?,
        }
        let report = &collector.report;
        if form.is_requested() {
            form.print(report)?;
        } else {
            print!("{}", collector.draw(screen));
        }
        report.warnings.iter().for_each(warn);
        if !form.is_requested() && report.subjects.iter().all(|subject| subject.metrics.is_empty()) {
            eprintln!("shoal: {}", self.no_samples);
        }
        Ok(())
    }
}
