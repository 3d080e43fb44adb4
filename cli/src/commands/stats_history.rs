//! The past resource usage that `stats --since`, `service stats` and `node stats` show.
//!
//! A command names its subjects and a [`Source`] of metrics. This module asks for one [`Panel`]
//! after another, and prints large graphs for one subject or a table of sparklines for several.

pub(super) mod panel;
mod report;
mod text;

pub(super) use report::Subject;
pub(super) use text::SHORT_ID;

use crate::commands::route::output::{Document, warn};
use crate::error::Error;
use crate::output::graph::{Period, Screen};
use crate::remote::caller;
use engine::host::clock;
use observe::metrics::{Aggregate, MetricsAnswer, MetricsQuery};
use observe::selector::{Operator, Selector};
use observe::series::{Labels, Millis, NAME, Series};
use panel::Panel;
use report::{Curve, Report};
use std::process::ExitCode;

/// The length of the period if `--since` is absent.
const PERIOD_DEFAULT: Millis = 3_600_000;
/// The most points of a sparkline. With more, the answer for 1,000 containers would be cut.
const TABLE_POINTS: Millis = 120;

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
        let selector = self.metric.as_ref().map(Selector::to_string).unwrap_or_default();
        if ["shoal_route_", "shoal_backend_"].iter().any(|prefix| selector.contains(prefix)) {
            "the metrics of routes are not stored; `shoal route stats` shows their current values"
        } else if self.metric.is_some() {
            "no series matches --metric in this period; check its name and labels"
        } else {
            "there are no samples in this period; try an earlier --since"
        }
    }

    fn period(&self) -> Result<Period, Error> {
        let now = kernel::time::now();
        let millis = |nanos: u64| Millis::try_from(nanos / 1_000_000).unwrap_or(Millis::MAX);
        let time = |flag: &str, text: &str| {
            clock::parse_local(text, now).map(millis).ok_or_else(|| {
                Error::new(format!("invalid value for --{flag}: {text:?} is not a valid time"))
                    .hint("use 2026-01-02T15:04:05, unix seconds, or a duration such as 10m")
                    .code(2)
            })
        };
        let until = self.until.as_ref().map_or_else(|| Ok(millis(now)), |text| time("until", text))?;
        let since =
            self.since.as_ref().map_or_else(|| Ok((until - PERIOD_DEFAULT).max(0)), |text| time("since", text))?;
        if since >= until {
            return Err(Error::new("--since must be earlier than --until, which is the present by default").code(2));
        }
        let zone_offset = clock::local_offset(until.unsigned_abs().saturating_mul(1_000_000)) * 1000;
        Ok(Period { since, until, zone_offset })
    }
}

/// A function that answers queries, from this host's store or through a node.
pub(super) type Source<'a> = &'a dyn Fn(&MetricsQuery) -> Result<MetricsAnswer, Error>;

/// A kind of subject.
#[derive(Debug)]
pub(super) struct Kind {
    /// The heading of the table's first column.
    pub(super) heading: &'static str,
    /// The label whose values are the [`Subject::keys`].
    pub(super) label: &'static str,
    pub(super) panels: &'static [Panel],
}

/// The queries of one command, and the warnings in their answers.
pub(super) struct History<'a> {
    source: Source<'a>,
    selection: &'a Selection,
    kind: &'static Kind,
    report: Report,
    /// The explanation that is printed if there are no samples.
    pub(super) no_samples: &'static str,
}

impl<'a> History<'a> {
    pub(super) fn new(source: Source<'a>, selection: &'a Selection, kind: &'static Kind) -> Result<Self, Error> {
        Ok(Self {
            source,
            selection,
            kind,
            report: Report::new(selection.period()?),
            no_samples: selection.no_samples_message(),
        })
    }

    /// Returns the labels `by` of the subjects that have samples in the period, each with the time
    /// of its last sample.
    pub(super) fn sampled(&mut self, by: &[&str]) -> Result<Vec<(Labels, Millis)>, Error> {
        let selector =
            self.kind.panels[0].selector.parse::<Selector>()?.and(self.kind.label, Operator::NotEqual, "")?;
        let by = by.iter().map(|label| (*label).to_owned()).collect();
        let found = self.ask(MetricsQuery { aggregate: Some(Aggregate::Max), by, ..self.query(selector, false) })?;
        Ok(found.into_iter().filter_map(|series| Some((series.labels, series.samples.last()?.0))).collect())
    }

    /// Prints the history of `subjects`. `are_named` is false if they are all that exist.
    pub(super) fn print(mut self, subjects: Vec<Subject>, are_named: bool, form: &Document) -> Result<ExitCode, Error> {
        let keys: Vec<String> = subjects.iter().flat_map(|subject| &subject.keys).map(|key| literal(key)).collect();
        let filter = are_named.then(|| keys.join("|"));
        let screen = Screen::of_stdout(caller::variable);
        let (heading, panels) = match self.selection.metric.clone() {
            Some(selector) => {
                self.add_series(selector, filter.as_deref())?;
                ("SERIES", if self.selection.rate { panel::RATE } else { panel::VALUE })
            }
            None => {
                let is_table = subjects.len() != 1 && !form.is_asked();
                let panels = if is_table { text::table_panels(self.kind.panels, screen) } else { self.kind.panels };
                self.report.subjects = subjects;
                panels.iter().try_for_each(|panel| self.add_panel(panel, filter.as_deref()))?;
                (self.kind.heading, panels)
            }
        };
        let report = &self.report;
        match report.subjects.as_slice() {
            _ if form.is_asked() => form.print(report)?,
            [subject] => print!("{}", text::graphs(report, subject, panels, screen)),
            _ => print!("{}", text::table(report, heading, panels, screen)),
        }
        report.warnings.iter().for_each(warn);
        if !form.is_asked() && report.subjects.iter().all(|subject| subject.metrics.is_empty()) {
            eprintln!("shoal: {}", self.no_samples);
        }
        Ok(ExitCode::SUCCESS)
    }

    /// Adds the curve of `panel` to each subject that has samples.
    fn add_panel(&mut self, panel: &Panel, filter: Option<&str>) -> Result<(), Error> {
        let (label, is_one) = (self.kind.label, self.report.subjects.len() == 1);
        // A single subject may have several keys, whose series the store then adds.
        let by = if is_one && filter.is_some() { Vec::new() } else { vec![label.to_owned()] };
        let mut sums = |selector: &str| {
            let query = self.query(self.narrowed(selector.parse()?, filter)?, is_one);
            self.ask(MetricsQuery { rate: panel.rate, aggregate: Some(Aggregate::Sum), by: by.clone(), ..query })
        };
        let (whole, parts) = (sums(panel.selector)?, panel.minus.map(&mut sums).transpose()?);
        for subject in &mut self.report.subjects {
            let is_own = |series: &&Series| {
                by.is_empty() || series.labels.get(label).is_some_and(|key| subject.keys.contains(key))
            };
            let own = |all: &[Series]| all.iter().find(is_own).map(|series| series.samples.clone()).unwrap_or_default();
            let samples = match &parts {
                Some(parts) => report::difference(&own(&whole), &own(parts)),
                None => own(&whole),
            };
            subject.metrics.extend(Curve::new(samples).map(|curve| (panel.key, curve)));
        }
        Ok(())
    }

    /// Makes each series that matches `selector` a subject.
    fn add_series(&mut self, selector: Selector, filter: Option<&str>) -> Result<(), Error> {
        let selector = if filter.is_some() { self.narrowed(selector, filter)? } else { selector };
        let found = self.ask(MetricsQuery { rate: self.selection.rate, ..self.query(selector, true) })?;
        for (name, Series { labels, samples }) in series_names(&found).into_iter().zip(found) {
            let metrics = Curve::new(samples).map(|curve| (panel::VALUE[0].key, curve)).into_iter().collect();
            self.report.subjects.push(Subject { name, labels, metrics, ..Subject::default() });
        }
        Ok(())
    }

    fn narrowed(&self, selector: Selector, filter: Option<&str>) -> Result<Selector, Error> {
        Ok(selector.and(self.kind.label, Operator::Matches, filter.unwrap_or(".+"))?)
    }

    fn query(&self, selector: Selector, is_detailed: bool) -> MetricsQuery {
        let query = MetricsQuery::new(selector, self.report.period.since, self.report.period.until);
        let step = query.step();
        let factor = if is_detailed { 1 } else { (self.report.period.length() - 1) / (step * TABLE_POINTS) + 1 };
        MetricsQuery { step_ms: Some(step * factor), ..query }
    }

    fn ask(&mut self, query: MetricsQuery) -> Result<Vec<Series>, Error> {
        let MetricsAnswer { series, step_ms, warnings } = (self.source)(&query)?;
        self.report.step_ms = step_ms;
        self.report.warnings.extend(warnings);
        Ok(series)
    }
}

/// Returns a regular expression that matches only `text`.
fn literal(text: &str) -> String {
    let escape = |letter: char| r"\.+*?()|[]{}^$".contains(letter).then_some('\\').into_iter().chain([letter]);
    text.chars().flat_map(escape).collect()
}

/// Names each series by the labels in which the series differ. A container's `id` and `image` are
/// left out if the other labels tell the series apart.
fn series_names(all: &[Series]) -> Vec<String> {
    let differs = |label: &String| all.iter().any(|series| series.labels.get(label) != all[0].labels.get(label));
    let varying: std::collections::BTreeSet<&String> = all.iter().flat_map(|series| series.labels.keys()).collect();
    let varying: Vec<&String> = varying.into_iter().filter(|label| all.len() == 1 || differs(label)).collect();
    let names = |hidden: &[&str]| -> Vec<String> {
        let name = |series: &Series| {
            let shown =
                series.labels.iter().filter(|(label, _)| varying.contains(label) && !hidden.contains(&label.as_str()));
            let words = shown.map(|(label, value)| match label.as_str() {
                NAME => value.clone(),
                "id" => format!("id={value:.12}"),
                _ => format!("{label}={value}"),
            });
            words.collect::<Vec<_>>().join(" ")
        };
        all.iter().map(name).collect()
    };
    let short = names(&["id", "image"]);
    let distinct: std::collections::BTreeSet<&String> = short.iter().collect();
    if distinct.len() == short.len() { short } else { names(&[]) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn series_are_named_by_the_labels_that_differ() {
        let series = |id: &str, code: &str| {
            let labels = [(NAME, "requests"), ("id", id), ("name", "web"), ("code", code)];
            Series { labels: labels.map(|(label, value)| (label.to_owned(), value.to_owned())).into(), samples: vec![] }
        };
        assert_eq!(series_names(&[series("a", "200")]), ["requests code=200 name=web"]);
        assert_eq!(series_names(&[series("a", "200"), series("b", "500")]), ["code=200", "code=500"]);
        assert_eq!(series_names(&[series("a", "200"), series("b", "200")]), ["id=a", "id=b"]);
    }

    #[test]
    fn a_name_matches_only_itself() {
        let selector = Selector::metric("up").and("node", Operator::Matches, &literal("n.1(a|b)")).unwrap();
        assert!(selector.allows("node", "n.1(a|b)") && !selector.allows("node", "n-1a"));
    }
}
