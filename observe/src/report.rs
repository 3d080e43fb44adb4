//! Reports on the past resource usage of containers, services and nodes, as data and as text.

mod data;
pub mod graph;
mod layout;
pub mod panel;

pub use data::{Curve, Report, Subject};
pub use layout::SHORT_ID;

use crate::metrics::{Aggregate, MetricsAnswer, MetricsQuery};
use crate::selector::{Operator, Selector, SelectorError};
use crate::series::{Labels, Millis, NAME, Series};
use graph::{Period, Screen};
use panel::Panel;

/// The most points of a sparkline. With more, the answer for 1,000 containers would be cut.
const TABLE_POINTS: Millis = 120;

/// A function that answers queries, from this host's store or through a node.
pub type Source<'a, E> = &'a dyn Fn(&MetricsQuery) -> Result<MetricsAnswer, E>;

/// A kind of subject.
#[derive(Debug, Clone, Copy)]
pub struct Kind {
    /// The heading of the table's first column.
    pub heading: &'static str,
    /// The label whose values are the [`Subject::keys`].
    pub label: &'static str,
    pub panels: &'static [Panel],
}

/// Fills a [`Report`] with the answers of a [`Source`].
#[expect(missing_debug_implementations, reason = "the source is a closure")]
pub struct Collector<'a, E> {
    source: Source<'a, E>,
    kind: Kind,
    pub report: Report,
}

impl<'a, E: From<SelectorError>> Collector<'a, E> {
    /// Begins an empty report.
    pub fn new(source: Source<'a, E>, kind: Kind, period: Period) -> Self {
        Self { source, kind, report: Report::new(period) }
    }

    /// Returns the labels `by` of the subjects that have samples in the period, each with the time
    /// of its last sample.
    pub fn sampled(&mut self, by: &[&str]) -> Result<Vec<(Labels, Millis)>, E> {
        let selector =
            self.kind.panels[0].selector.parse::<Selector>()?.and(self.kind.label, Operator::NotEqual, "")?;
        let by = by.iter().map(|label| (*label).to_owned()).collect();
        let found = self.fetch(MetricsQuery { aggregate: Some(Aggregate::Max), by, ..self.query(selector, false) })?;
        Ok(found.into_iter().filter_map(|series| Some((series.labels, series.samples.last()?.0))).collect())
    }

    /// Adds `subjects` with their curves. `are_named` is false if they are all that exist. With a
    /// `screen`, a table gets only the panels that fit it.
    pub fn add_subjects(&mut self, subjects: Vec<Subject>, are_named: bool, screen: Option<Screen>) -> Result<(), E> {
        let filter = are_named.then(|| pattern(&subjects));
        if let Some(screen) = screen.filter(|_| subjects.len() != 1) {
            self.kind.panels = layout::table_panels(self.kind.panels, screen);
        }
        self.report.subjects = subjects;
        self.kind.panels.iter().try_for_each(|panel| self.add_panel(panel, filter.as_deref()))
    }

    /// Makes each series that matches `selector` a subject. `owners` limits them to the series of
    /// these subjects.
    pub fn add_series(&mut self, selector: Selector, rate: bool, owners: Option<&[Subject]>) -> Result<(), E> {
        self.kind.heading = "SERIES";
        self.kind.panels = if rate { panel::RATE } else { panel::VALUE };
        let selector = match owners {
            Some(owners) => self.narrowed(selector, Some(&pattern(owners)))?,
            None => selector,
        };
        let found = self.fetch(MetricsQuery { rate, ..self.query(selector, true) })?;
        self.report.subjects.extend(subjects(found));
        Ok(())
    }

    /// Draws graphs for a single subject, and a table for several.
    pub fn draw(&self, screen: Screen) -> String {
        draw(&self.report, self.kind.heading, self.kind.panels, screen)
    }

    /// Adds the curve of `panel` to each subject that has samples.
    fn add_panel(&mut self, panel: &Panel, filter: Option<&str>) -> Result<(), E> {
        let label = self.kind.label;
        let is_one = self.report.subjects.len() == 1;
        // A single subject may have several keys, whose series the store then adds.
        let by = if is_one && filter.is_some() { Vec::new() } else { vec![label.to_owned()] };
        let mut sums = |selector: &str| {
            let query = self.query(self.narrowed(selector.parse()?, filter)?, is_one);
            self.fetch(MetricsQuery { rate: panel.rate, aggregate: Some(Aggregate::Sum), by: by.clone(), ..query })
        };
        let first = sums(panel.selector)?;
        let second = match panel.second.filter(|_| !first.is_empty()) {
            Some((selector, combine)) => Some((sums(selector)?, combine)),
            None => None,
        };
        for subject in &mut self.report.subjects {
            let is_own = |series: &&Series| {
                by.is_empty() || series.labels.get(label).is_some_and(|key| subject.keys.contains(key))
            };
            let own = |all: &[Series]| all.iter().find(is_own).map(|series| series.samples.clone()).unwrap_or_default();
            let samples = match &second {
                Some((second, combine)) => data::combined(&own(&first), &own(second), *combine),
                None => own(&first),
            };
            subject.metrics.extend(Curve::new(samples).map(|curve| (panel.key, curve)));
        }
        Ok(())
    }

    fn narrowed(&self, selector: Selector, filter: Option<&str>) -> Result<Selector, E> {
        Ok(selector.and(self.kind.label, Operator::Matches, filter.unwrap_or(".+"))?)
    }

    fn query(&self, selector: Selector, is_detailed: bool) -> MetricsQuery {
        let query = MetricsQuery::new(selector, self.report.period.since, self.report.period.until);
        let step = query.step();
        let factor = if is_detailed { 1 } else { (self.report.period.length() - 1) / (step * TABLE_POINTS) + 1 };
        MetricsQuery { step_ms: Some(step * factor), ..query }
    }

    fn fetch(&mut self, query: MetricsQuery) -> Result<Vec<Series>, E> {
        let MetricsAnswer { series, step_ms, warnings } = (self.source)(&query)?;
        self.report.step_ms = step_ms;
        self.report.warnings.extend(warnings);
        Ok(series)
    }
}

/// Draws series whose points are `step_ms` apart: a graph for one, and a table for several.
pub fn draw_series(series: Vec<Series>, period: Period, step_ms: Millis, screen: Screen) -> String {
    let report = Report { step_ms, subjects: subjects(series).collect(), ..Report::new(period) };
    draw(&report, "SERIES", panel::VALUE, screen)
}

fn draw(report: &Report, heading: &str, panels: &[Panel], screen: Screen) -> String {
    match report.subjects.as_slice() {
        [subject] => layout::graphs(report, subject, panels, screen),
        _ => layout::table(report, heading, panels, screen),
    }
}

/// Makes each series a subject.
fn subjects(series: Vec<Series>) -> impl Iterator<Item = Subject> {
    series_names(&series).into_iter().zip(series).map(|(name, Series { labels, samples })| {
        let metrics = Curve::new(samples).map(|curve| (panel::VALUE[0].key, curve)).into_iter().collect();
        Subject { name, labels, metrics, ..Subject::default() }
    })
}

/// Returns a regular expression that matches the keys of `subjects`.
fn pattern(subjects: &[Subject]) -> String {
    subjects.iter().flat_map(|subject| &subject.keys).map(|key| literal(key)).collect::<Vec<_>>().join("|")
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
