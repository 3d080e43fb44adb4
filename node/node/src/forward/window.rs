//! Reads the samples of a span of time, and encodes them as requests for remote write.

use super::remote_write::Requests;
use crate::fleet::now_ms;
use observe::Host;
use observe::metrics::names::PROJECT_ID;
use observe::metrics::{NODE, QueryError, SampleBudget};
use observe::select::{self, Origin, Read, Want};
use observe::selector::{Operator, Selector};
use observe::series::{Millis, Series};
use promql::{Input, LabelSet, Selection};
use std::time::{Duration, Instant};

/// Maximum number of samples in a window. They take 32 MB until they are encoded. One round of a
/// host with 2,000 containers fits.
const SAMPLES_MAX: usize = 2_000_000;
/// Maximum time for reading a window.
const READ_WITHIN: Duration = Duration::from_secs(20);

/// The requests for one window. Equal samples give equal requests.
pub(super) struct Window {
    pub(super) own: Vec<Vec<u8>>,
    /// The series of the whole mesh. After a change of their writer, the target may have them.
    pub(super) shared: Vec<Vec<u8>>,
    /// The reason why samples are missing.
    pub(super) warning: Option<String>,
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
    /// Reads the samples of `selection` that are later than `after`.
    pub(super) fn read(
        host: &Host,
        origin: &Origin,
        selection: Selection,
        after: Millis,
        sends_copies: bool,
    ) -> Result<Self, QueryError> {
        let deadline = Instant::now() + READ_WITHIN;
        let read = Read { selections: &[selection], want: &Want::Samples, origin, now: now_ms(), deadline };
        let mut found = host.select(read, &mut SampleBudget::new(SAMPLES_MAX))?;
        if found.warnings.iter().any(|warning| warning.starts_with(observe::store::SEARCH_ABANDONED)) {
            // A shorter window, or one for each project, loses nothing.
            let exceeded = "searches too many series of a project".to_owned();
            return Err(QueryError::Limit { exceeded, advice: "narrow the selector" });
        }
        let mut all = found.series.pop().unwrap_or_default();
        select::merge(&mut all);
        let mut own = Requests::default();
        let mut shared = Requests::default();
        for Input { labels, mut samples, .. } in all {
            let requests = match writers(&labels, &origin.name) {
                Writers::This => &mut own,
                Writers::Two if !sends_copies => continue,
                Writers::One | Writers::Two => &mut shared,
            };
            samples.retain(|(time, _)| *time > after);
            requests.add(Series { labels: labels.to_labels(), samples });
        }
        Ok(Self { own: own.finish(), shared: shared.finish(), warning: found.warnings.pop() })
    }

    /// Reads in parts a window that is too large and cannot be shorter. It leaves out each project
    /// that exceeds a limit alone. `projects` has their names and ids.
    pub(super) fn read_in_parts(
        selector: &Selector,
        projects: &[(String, String)],
        read: impl Fn(Selector) -> Result<Self, QueryError>,
    ) -> Result<Self, QueryError> {
        let mut window = read(selector.clone().with(PROJECT_ID, ""))?;
        let mut add = |part: Option<Selector>| match part.map(&read) {
            None | Some(Err(QueryError::Limit { .. })) => Ok(false),
            Some(Err(error)) => Err(error),
            Some(Ok(Self { own, shared, warning })) => {
                window.own.extend(own);
                window.shared.extend(shared);
                window.warning = window.warning.take().or(warning);
                Ok(true)
            }
        };
        let ids = |group: &[(String, String)]| Vec::from_iter(group.iter().map(|(_, id)| id.as_str())).join("|");
        let mut lost = Vec::new();
        if !add(selector.clone().and(PROJECT_ID, Operator::NotMatches, &format!("|{}", ids(projects))).ok())? {
            lost.push("those that were removed");
        }
        // Each read passes over all recent samples, so halve the group instead of trying each one.
        let mut groups = vec![projects];
        while let Some(group) = groups.pop() {
            let part = match group {
                [] => continue,
                [(_, id)] => Some(selector.clone().with(PROJECT_ID, id)),
                _ => selector.clone().and(PROJECT_ID, Operator::Matches, &ids(group)).ok(),
            };
            match (add(part)?, group) {
                (true, _) => {}
                (false, [(name, _)]) => lost.push(name.as_str()),
                (false, _) => groups.extend(group.chunks(group.len().div_ceil(2))),
            }
        }
        if !lost.is_empty() {
            window.warning = Some(format!("these projects have too many series: {}", lost.join(", ")));
        }
        Ok(window)
    }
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

    #[test]
    fn a_project_with_too_many_series_loses_only_its_own() {
        let projects = ["a", "b", "c", "d", "e"].map(|name| (format!("team-{name}"), name.to_owned()));
        let stored = [("", 6), ("a", 6), ("b", 11), ("c", 6), ("d", 1), ("e", 1), ("removed", 6)];
        let read = |selector: Selector| {
            let found = stored.iter().filter(|(id, _)| selector.allows(PROJECT_ID, id));
            if found.clone().map(|(_, size)| size).sum::<usize>() > 10 {
                return Err(QueryError::Limit { exceeded: String::new(), advice: "" });
            }
            Ok(Window { own: found.map(|(id, _)| id.as_bytes().to_vec()).collect(), shared: Vec::new(), warning: None })
        };
        let mut window = Window::read_in_parts(&Selector::default(), &projects, read).unwrap();
        window.own.sort();
        assert_eq!(window.own, ["", "a", "c", "d", "e", "removed"].map(str::as_bytes));
        assert_eq!(window.warning.unwrap(), "these projects have too many series: team-b");
    }
}
