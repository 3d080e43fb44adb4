//! Reads the stored series that the selectors of a PromQL query match.
//!
//! One pass over the store serves all selectors whose times overlap. The series come out as the
//! evaluator takes them: with the labels of their node, with a mark where they end, and with the
//! parts that were downsampled. [`merge`] joins the series of several nodes.

mod catalog;
mod gather;
mod sums;
#[cfg(test)]
mod tests;
mod view;

pub use crate::metrics::names::is_sampled;
pub use crate::store::pack::{pack, unpack};
pub use catalog::{can_exist, dead_selectors};
pub use view::Origin;
pub(crate) use view::is_derived;

use crate::Host;
use crate::metrics::names::{PROJECT_ID, is_detail};
use crate::metrics::track::{Key, MAX_INTERVAL, Track, longest_pause};
use crate::metrics::{END_OF_TIME, MESH_WIDE, QueryError, SampleBudget};
use crate::series::{Millis, NAME};
use crate::store::{Filter, Folded, Limits};
use gather::{Gathered, Window};
use promql::{Input, LabelSet, Selection, is_stale};
use serde::{Deserialize, Serialize};
use std::cell::LazyCell;
use std::collections::{BTreeSet, HashMap};
use std::time::Instant;
use view::View;

/// The most memory for the samples that are in no block yet, and for open blocks.
const SCAN_BYTES_MAX: usize = 64 << 20;
/// The end of one copy of a series does not count if another copy had a sample this recently.
const COPY_IS_LIVE: Millis = 60_000;

/// The part of the matching series that a caller wants.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Want {
    Samples,
    /// The series without samples.
    Series,
    /// The names of the labels, each as the name of an otherwise empty series.
    Names,
    /// The values of this label, each as the name of an otherwise empty series.
    Values(String),
}

/// A request for series. Its times are by the asking node's clock.
#[derive(Debug, Clone, Copy)]
pub struct Read<'a> {
    pub selections: &'a [Selection],
    pub want: &'a Want,
    pub origin: &'a Origin,
    /// The present by this host's clock.
    pub now: Millis,
    pub deadline: Instant,
    /// A project with more samples is left out, unless the selectors name their projects.
    pub project_samples: Option<usize>,
}

/// The answer to a [`Read`].
#[derive(Debug, Default, PartialEq)]
pub struct Found {
    /// The series of each selection. They need to pass [`merge`].
    pub series: Vec<Vec<Input>>,
    pub warnings: Vec<String>,
    /// The ids of the projects that were left out, because they have too many series.
    pub omitted: BTreeSet<String>,
}

impl Host {
    /// Reads the series that `read` selects, and takes their size from `budget`.
    ///
    /// # Errors
    /// [`QueryError`] if a limit is exceeded or the store cannot be listed.
    pub fn select(&self, read: Read<'_>, budget: &mut SampleBudget) -> Result<Found, QueryError> {
        let mut found = Found { series: vec![Vec::new(); read.selections.len()], ..Found::default() };
        let views = view::all(read.origin, self.facts());
        let running = LazyCell::new(|| self.running_containers());
        let has_ended = |id: &str| running.as_ref().is_some_and(|running| !running.contains(id));
        for members in overlapping(read.selections) {
            let pass = Pass::new(read, members, &views);
            let Folded { state: gathered, warnings, omitted } = pass.gather(self, budget)?;
            found.warnings.extend(warnings);
            found.omitted.extend(omitted);
            let processors = view::processors(&gathered).unwrap_or_else(|| self.facts().processors);
            let reference = gathered.get(&Key::from_parts(&sums::REFERENCE)).cloned().map(|mut series| {
                series.finish(read.now, || false);
                series.into_input(read.origin.clock_offset_ms).samples
            });
            for (key, mut series) in gathered {
                let parts = key.parts();
                series.finish(read.now, || !is_detail(&parts) && has_ended(view::container_id(&parts)));
                let mut stored = series.into_input(read.origin.clock_offset_ms);
                if let Some(reference) = reference.as_ref().filter(|_| sums::is_sum(&parts)) {
                    sums::interrupt(&mut stored.samples, reference);
                    if stored.samples.is_empty() {
                        continue;
                    }
                }
                pass.present(&parts, stored, processors, budget, &mut found)?;
            }
        }
        for series in &mut found.series {
            // A project that is on only one side of an operator would falsify the result.
            series.retain(|one| found.omitted.is_empty() || !found.omitted.contains(one.labels.get(PROJECT_ID)));
            reduce(series, read.want);
        }
        Ok(found)
    }
}

/// Sorts series by their labels, and joins those with equal labels.
pub fn merge(series: &mut Vec<Input>) {
    series.sort_by(|one, other| one.labels.cmp(&other.labels));
    series.dedup_by(|copy, kept| {
        let is_copy = copy.labels == kept.labels;
        if is_copy {
            let mut samples: Vec<_> = without_false_ends(kept, copy).chain(without_false_ends(copy, kept)).collect();
            samples.sort_by_key(|&(time, value)| (time, is_stale(value)));
            samples.dedup_by_key(|(time, _)| *time);
            kept.samples = samples;
            let end = |series: &Input| series.downsampled.last().map(|part| part.until);
            if end(copy) > end(kept) {
                kept.downsampled = std::mem::take(&mut copy.downsampled);
            }
        }
        is_copy
    });
}

/// Returns the samples of `own`, without the ends at which `other` continues.
fn without_false_ends(own: &Input, other: &Input) -> impl Iterator<Item = (Millis, f64)> {
    let continues = |time: Millis| {
        let before = &other.samples[..other.samples.partition_point(|sample| sample.0 <= time)];
        // A former writer's copy just stops, and must not keep a series alive that has ended since.
        before.len() < other.samples.len()
            && before.last().is_some_and(|&(last, value)| time - last <= COPY_IS_LIVE && !is_stale(value))
    };
    own.samples.iter().copied().filter(move |&(time, value)| !is_stale(value) || !continues(time))
}

/// Replaces series by the names or values of their labels, if only those are wanted.
fn reduce(series: &mut Vec<Input>, want: &Want) {
    let labels = series.iter().map(|series| &series.labels);
    let words: BTreeSet<&str> = match want {
        Want::Samples | Want::Series => return,
        Want::Names => labels.flat_map(LabelSet::iter).map(|(name, _)| name).collect(),
        Want::Values(label) => labels.map(|labels| labels.get(label)).filter(|value| !value.is_empty()).collect(),
    };
    *series = words.into_iter().map(|word| Input { labels: LabelSet::from_joined(word), ..Input::default() }).collect();
}

/// Groups the selections whose times overlap, each with its number. An offset of a week then does
/// not make a query read the whole week.
fn overlapping(selections: &[Selection]) -> Vec<Vec<(usize, &Selection)>> {
    let mut sorted: Vec<_> = selections.iter().enumerate().collect();
    sorted.sort_by_key(|(_, selection)| selection.since);
    let mut groups: Vec<Vec<_>> = Vec::new();
    let mut end = Millis::MIN;
    for (number, selection) in sorted {
        match groups.last_mut().filter(|_| selection.since <= end) {
            Some(group) => group.push((number, selection)),
            None => groups.push(vec![(number, selection)]),
        }
        end = end.max(selection.until);
    }
    groups
}

/// One pass over the store.
struct Pass<'a> {
    read: Read<'a>,
    members: Vec<(usize, &'a Selection)>,
    /// The views whose names a selection allows, with the times of these selections.
    views: Vec<(&'a View<'a>, Window)>,
    /// The times at which [`sums::REFERENCE`] is needed.
    reference: Option<Window>,
}

impl<'a> Pass<'a> {
    fn new(read: Read<'a>, members: Vec<(usize, &'a Selection)>, views: &'a [View<'a>]) -> Self {
        let mut pass = Self { read, members, views: Vec::new(), reference: None };
        let wanted = |view: &'a View<'a>| Some((view, pass.window(|one| one.selector.allows(NAME, view.name))?));
        pass.views = views.iter().filter_map(wanted).collect();
        let of_sums = pass.window(|one| sums::names().any(|name| read.origin.matches(&one.selector, &[name])));
        pass.reference = of_sums.map(|window| Window { since: window.since - longest_pause(MAX_INTERVAL), ..window });
        pass
    }

    /// Returns the times, by this host's clock, that include all selections that pass `test`.
    fn window(&self, test: impl Fn(&Selection) -> bool) -> Option<Window> {
        let local = |time: Millis| time.saturating_add(self.read.origin.clock_offset_ms).clamp(-1, END_OF_TIME);
        let chosen = self.members.iter().map(|(_, selection)| selection).filter(|selection| test(selection));
        chosen
            .map(|selection| Window { since: local(selection.since), until: local(selection.until) })
            .reduce(Window::union)
    }

    /// Returns the times at which the stored series with these parts of a key is needed.
    fn window_of(&self, parts: &[&str]) -> Option<Window> {
        let origin = self.read.origin;
        let own = self.window(|selection| origin.matches(&selection.selector, parts));
        let of_views = self.views.iter().filter(|(view, _)| view.reads(parts[0])).map(|(_, window)| *window);
        let of_sums = self.reference.filter(|_| parts == sums::REFERENCE);
        of_views.chain(own).chain(of_sums).reduce(Window::union).filter(|_| origin.owns(parts))
    }

    fn gather(&self, host: &Host, budget: &mut SampleBudget) -> Result<Folded<HashMap<Key, Gathered>>, QueryError> {
        let Some(Window { since, until }) = self.window(|_| true) else { return Ok(Folded::default()) };
        let selectors = || self.members.iter().map(|(_, selection)| &selection.selector);
        let scraped = Vec::from_iter(selectors().filter(|selector| crate::scrape::may_select(selector)));
        let needs_values = *self.read.want == Want::Samples;
        let wanted = Filter {
            programs: &|id| {
                !self.read.origin.summaries && scraped.iter().any(|selector| selector.allows(PROJECT_ID, id))
            },
            project: &|id| !self.read.origin.summaries && selectors().any(|selector| selector.allows(PROJECT_ID, id)),
            reads_summaries: self.read.origin.summaries,
            metric: &|name| {
                selectors().any(|selector| selector.allows(NAME, name))
                    || self.views.iter().any(|(view, _)| view.reads(name))
                    || (self.reference.is_some() && name == sums::REFERENCE[0])
            },
            series: &|parts| self.window_of(parts).is_some(),
            needs_values,
        };
        let interval = host.interval();
        let add = |(all, left): &mut (HashMap<Key, Gathered>, SampleBudget), track: &Track, is_downsampled| {
            if let Some(series) = all.get_mut(&track.key) {
                let count = if needs_values { series.add(track, is_downsampled, interval) } else { 0 };
                return left.take(count).map(|()| count);
            }
            let parts = track.key.parts();
            let Some(window) = self.window_of(&parts) else { return Ok(0) };
            let before = left.used();
            let has_ends = self.read.origin.summaries || !view::container_id(&parts).is_empty() || is_detail(&parts);
            let mut series = Gathered::new(window, has_ends);
            let count = if needs_values { series.add(track, is_downsampled, interval) } else { 0 };
            if count > 0 || window.overlaps(track) {
                left.take_series(track.key.text().len(), count)?;
                all.insert(track.key.clone(), series);
            }
            Ok(left.used() - before)
        };
        let time = self.read.deadline.saturating_duration_since(Instant::now());
        // Each selection can get a copy of every series.
        let project_samples = self.read.project_samples.map_or(usize::MAX, |all| all / self.read.selections.len());
        let limits = Limits { memory: SCAN_BYTES_MAX, time, project_samples, ..Limits::QUERY };
        let Folded { state: (state, left), warnings, omitted } =
            host.fold(wanted, (since, until), limits, || (HashMap::new(), *budget), add)?;
        *budget = left;
        Ok(Folded { state, warnings, omitted })
    }

    /// Adds a stored series, and those that are derived from it, to the selections that match.
    fn present(
        &self,
        parts: &[&str],
        stored: Input,
        processors: usize,
        budget: &mut SampleBudget,
        found: &mut Found,
    ) -> Result<(), QueryError> {
        let mut is_replaced = false;
        for (view, _) in self.views.iter().filter(|(view, _)| view.applies_to(parts)) {
            is_replaced |= view.name == parts[0];
            let derived = view.derive(&stored, processors);
            for labels in view.labels(self.read.origin, parts, processors) {
                for number in self.matching(&labels) {
                    budget.take_series(labels.joined().len(), derived.samples.len())?;
                    found.series[number].push(Input { labels: labels.clone(), ..derived.clone() });
                }
            }
        }
        // Only a selector that demands the mark of the whole mesh gets series with it.
        for (number, one) in &self.members {
            if !one.selector.allows(MESH_WIDE, "") && self.read.origin.matches(&one.selector, parts) {
                let labels = self.read.origin.labels(parts, &[(MESH_WIDE, "1")]);
                budget.take_series(0, stored.samples.len())?;
                found.series[*number].push(Input { labels, ..stored.clone() });
            }
        }
        let labels = self.read.origin.labels(parts, &[]);
        let numbers: Vec<usize> = self.matching(&labels).filter(|_| !is_replaced).collect();
        let Some((&last, others)) = numbers.split_last() else { return Ok(()) };
        let stored = Input { labels, ..stored };
        for &number in others {
            budget.take_series(0, stored.samples.len())?;
            found.series[number].push(stored.clone());
        }
        found.series[last].push(stored);
        Ok(())
    }

    fn matching(&self, labels: &LabelSet) -> impl Iterator<Item = usize> {
        let matching = self.members.iter().filter(|(_, one)| one.selector.matches_with(|label| labels.get(label)));
        matching.map(|(number, _)| *number)
    }
}
