//! Reads the samples of a span of time, and encodes them as requests for remote write.

use super::remote_write::Requests;
use fleet::now_ms;
use observe::Host;
use observe::metrics::{NODE, QueryError, SampleBudget};
use observe::select::{self, Origin, Read, Want};
use observe::series::{Millis, Series};
use promql::{Input, LabelSet, Selection};
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// Maximum number of samples in a window. They take 32 MB until they are encoded. One round of a
/// host with 2,000 containers fits.
const SAMPLES_MAX: usize = 2_000_000;
/// A project with more samples in a window is sent apart from the others.
const PROJECT_SAMPLES_MAX: usize = SAMPLES_MAX / 8;
/// Maximum time for reading a window.
const READ_WITHIN: Duration = Duration::from_secs(20);

/// The requests for one window. Equal samples give equal requests.
pub(super) struct Window {
    pub(super) own: Vec<Vec<u8>>,
    /// The series of the whole mesh. After a change of their writer, the target may have them.
    pub(super) shared: Vec<Vec<u8>>,
    /// The reason why samples are missing.
    pub(super) warning: Option<String>,
    /// The ids of the projects that are too large to be part of it.
    pub(super) omitted: BTreeSet<String>,
}

/// The nodes that store a series.
#[derive(Debug, PartialEq, Eq)]
enum Writers {
    This,
    /// One node at a time, such as the one that evaluates a recording rule.
    One,
    /// Two nodes, of which one sends it.
    Two,
}

impl Window {
    /// Reads the samples of `selections` that are later than `after`. The series that two nodes
    /// store begin after `copies_after`, and are left out without it.
    pub(super) fn read(
        host: &Host,
        origin: &Origin,
        selections: &[Selection],
        after: Millis,
        copies_after: Option<Millis>,
    ) -> Result<Self, QueryError> {
        let deadline = Instant::now() + READ_WITHIN;
        let read = Read {
            selections,
            want: &Want::Samples,
            origin,
            now: now_ms(),
            deadline,
            project_samples: Some(PROJECT_SAMPLES_MAX),
        };
        let mut found = host.select(read, &mut SampleBudget::new(SAMPLES_MAX))?;
        let warning = found.warnings.pop();
        let mut all = Vec::from_iter(found.series.into_iter().flatten());
        select::merge(&mut all);
        let mut own = Requests::default();
        let mut shared = Requests::default();
        let mut copies = Vec::new();
        for Input { labels, mut samples, .. } in all {
            let requests = match writers(&labels, &origin.name) {
                Writers::This => &mut own,
                Writers::One => &mut shared,
                Writers::Two => {
                    samples.retain(|(time, _)| copies_after.is_some_and(|after| *time > after));
                    copies.push(Series { labels: labels.to_labels(), samples });
                    continue;
                }
            };
            samples.retain(|(time, _)| *time > after);
            requests.add(Series { labels: labels.to_labels(), samples });
        }
        Ok(Self {
            own: own.finish(),
            shared: [shared.finish(), by_time(&copies)].concat(),
            warning,
            omitted: found.omitted,
        })
    }
}

/// Encodes the samples of each time apart. Prometheus refuses a whole request if the other writer
/// has sent a later sample, and that must not take new samples with it.
fn by_time(series: &[Series]) -> Vec<Vec<u8>> {
    let mut rounds: BTreeMap<Millis, Vec<(&Series, f64)>> = BTreeMap::new();
    for one in series {
        for (time, value) in &one.samples {
            rounds.entry(*time).or_default().push((one, *value));
        }
    }
    let mut bodies = Vec::new();
    for (time, round) in rounds {
        let mut requests = Requests::default();
        for (one, value) in round {
            requests.add(Series { labels: one.labels.clone(), samples: vec![(time, value)] });
        }
        bodies.extend(requests.finish());
    }
    bodies
}

/// A node's own series have its name and an `instance`. The result of a rule may keep both, but by
/// convention has a colon in its name.
fn writers(labels: &LabelSet, node: &str) -> Writers {
    let is_own = labels.get(NODE) == node && !labels.get("instance").is_empty();
    match labels.name() {
        name if name.contains(':') => Writers::One,
        _ if is_own => Writers::This,
        name if name.starts_with("shoal_") => Writers::Two,
        _ => Writers::One,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_series_of_the_mesh_are_told_from_those_of_this_node() {
        for (labels, expected) in [
            ("shoal_route_errors_total instance n1 node n1", Writers::This),
            ("shoal_node_up node n1", Writers::Two),
            ("node:load instance n1 node n1", Writers::One),
            ("errors service web", Writers::One),
        ] {
            assert_eq!(writers(&LabelSet::from_joined(&labels.replace(' ', "\0")), "n1"), expected);
        }
    }
}
