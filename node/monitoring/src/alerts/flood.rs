//! Keeps a rule working for all others while the series of one project would make it fail.

use super::rows::OBJECT_LABELS;
use access::directory::Directory;
use alerts::rule::Sample;
use client::Problem;
use fleet::promql::{Chosen, Omission, Run, TIMEOUT};
use observe::metrics::NODE;
use observe::metrics::names::PROJECT_ID;
use promql::{Answer, Input, LabelSet, Value};
use std::collections::BTreeSet;

/// The label `job` of a host's own series.
const HOST_JOB: &str = "node";
/// The most series of one query.
pub(super) const SERIES_MAX: usize = 10_000;
/// The most bytes in the label values of the series that a rule over projects records without one.
const UNOWNED_BYTES_MAX: usize = 1 << 20;

/// Evaluates a rule's query with `run`. If that fails, or `check` refuses the answer, leaves out
/// the projects that cause it. Of those that fail only together, the largest is left out.
pub(super) fn isolate(
    series: &[Vec<Input>],
    run: Run<'_>,
    check: impl Fn(&Answer) -> Result<(), Problem>,
    directory: &Directory,
) -> Chosen {
    let checked = |series: &[Vec<Input>]| run(series).and_then(|answer| check(&answer).map(|()| answer));
    let failure = match checked(series) {
        Ok(answer) => return Ok((answer, Vec::new())),
        Err(failure) => failure,
    };
    let owners = Vec::from_iter(series.iter().flatten().map(|one| project_id(&one.labels, directory)));
    let of = |ids: &[Option<&str>]| {
        let mut is_wanted = owners.iter().map(|owner| ids.contains(owner));
        let part = |all: &Vec<Input>| Vec::from_iter(all.iter().filter(|_| is_wanted.next() == Some(true)).cloned());
        Vec::from_iter(series.iter().map(part))
    };
    let mut kept = vec![None];
    let mut answer = checked(&of(&kept)).map_err(|_| failure)?;
    let mut projects = Vec::from_iter(BTreeSet::from_iter(owners.iter().copied().filter(Option::is_some)));
    projects.sort_by_cached_key(|id| {
        let own = of(&[*id]);
        let results = match run(&own).map(|answer| answer.value) {
            Ok(Value::Vector(samples)) => size(&samples),
            _ => usize::MAX,
        };
        (results, own.iter().flatten().count())
    });
    let mut omitted = Vec::new();
    let mut groups = vec![projects.as_slice()];
    while let Some(group) = groups.pop().filter(|group| !group.is_empty()) {
        let tried = [kept.as_slice(), group].concat();
        match (checked(&of(&tried)), group) {
            (Ok(larger), _) => (answer, kept) = (larger, tried),
            (Err(problem), _) if problem.title == TIMEOUT => return Err(problem),
            (Err(problem), [Some(id)]) => {
                omitted.push(Omission { node: None, project_id: (*id).to_owned(), cause: problem.detail });
            }
            (Err(_), _) => groups.extend(group.chunks(group.len().div_ceil(2)).rev()),
        }
    }
    Ok((answer, omitted))
}

/// Returns the size of results in series. Long labels count as their share of their own limit.
fn size(samples: &[(LabelSet, f64)]) -> usize {
    let unowned = samples.iter().filter(|(labels, _)| labels.get(PROJECT_ID).is_empty());
    let bytes: usize = unowned.flat_map(|(labels, _)| labels.iter()).map(|(_, value)| value.len()).sum();
    samples.len().max(bytes / (UNOWNED_BYTES_MAX / SERIES_MAX))
}

/// Fails if a recording rule would store too much outside the files and shares of projects.
pub(super) fn check_unowned(samples: &[Sample]) -> Result<(), Problem> {
    let unowned = samples.iter().filter(|(labels, _)| !labels.contains_key(PROJECT_ID));
    if unowned.flat_map(|(labels, _)| labels.values()).map(String::len).sum::<usize>() <= UNOWNED_BYTES_MAX {
        return Ok(());
    }
    let limit = UNOWNED_BYTES_MAX >> 20;
    Err(Problem::refused(format!("its results without the label {PROJECT_ID} have more than {limit} MiB of labels")))
}

/// Returns true if an alert may depend on series that its query has left out. It must then not end.
pub(super) fn hides(omitted: &[Omission], labels: &LabelSet, directory: &Directory) -> bool {
    let owner = project_id(labels, directory);
    // A program can give `route` and `volume` a meaning of its own.
    let has_subject = labels.get("job") == HOST_JOB || !labels.get("service").is_empty();
    let is_aggregate = owner.is_none() && !has_subject;
    let mut of_node = omitted
        .iter()
        .filter(|omission| omission.node.as_deref().is_none_or(|node| ["", node].contains(&labels.get(NODE))));
    of_node.any(|omission| is_aggregate || owner == Some(omission.project_id.as_str()))
}

/// Returns the error that a rule shows if its queries have left out projects.
pub(super) fn report(omitted: &[Omission], directory: &Directory) -> Result<(), Problem> {
    let ids = Vec::from_iter(BTreeSet::from_iter(omitted.iter().map(|omission| omission.project_id.as_str())));
    let Some(Omission { cause, .. }) = omitted.first() else { return Ok(()) };
    let project = |id: &&str| directory.projects.iter().find(|(_, project)| project.id == *id);
    let names = Vec::from_iter(ids.iter().map(|id| project(id).map_or("a removed one", |(name, _)| name.as_str())));
    Err(Problem::refused(format!(
        "it leaves out projects ({}), which {PROJECT_ID}!~\"{}\" in each selector would skip: {cause}",
        names.join(", "),
        ids.join("|")
    )))
}

fn project_id<'a>(labels: &'a LabelSet, directory: &'a Directory) -> Option<&'a str> {
    let value = |label: &str| Some(labels.get(label)).filter(|value| !value.is_empty());
    value(PROJECT_ID).or_else(|| Some(directory.owner(OBJECT_LABELS.into_iter().find_map(value)?)?.1.id.as_str()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the number of results, of which five are allowed, and the omitted projects.
    fn isolated(query: &str, counts: &[(&str, usize)]) -> Option<(usize, String)> {
        let query: promql::Query = query.parse().unwrap();
        let mut series = Vec::new();
        for &(id, count) in counts {
            let labels = |number: usize| LabelSet::from_joined("m").with(PROJECT_ID, id).with("n", &number.to_string());
            series.extend((0..count).map(|at| Input {
                labels: labels(at),
                samples: vec![(0, 1.0)],
                ..Input::default()
            }));
        }
        let limits = promql::Limits { samples: 10_000, is_over: &|| false };
        let run =
            |series: &[Vec<Input>]| query.evaluate(series, promql::Range::instant(0), limits).map_err(Problem::refused);
        let count = |answer: &Answer| if let Value::Vector(all) = &answer.value { all.len() } else { 0 };
        let check = |answer: &Answer| if count(answer) > 5 { Err(Problem::refused("too many")) } else { Ok(()) };
        let (answer, omitted) = isolate(&[series], &run, check, &Directory::default()).ok()?;
        Some((count(&answer), omitted.into_iter().map(|omission| omission.project_id).collect()))
    }

    #[test]
    fn only_the_projects_that_make_a_rule_fail_are_left_out() {
        let counts = [("", 1), ("a", 4), ("b", 1), ("c", 2), ("d", 1)];
        assert_eq!(isolated("sum(m)", &counts), Some((1, String::new())));
        assert_eq!(isolated("m", &counts), Some((5, "a".to_owned())));
        assert_eq!(isolated("m / on (shoal_project_id) m", &counts), Some((3, "ca".to_owned())));
        assert_eq!(isolated("m", &[("", 6), ("a", 1)]), None);
    }

    #[test]
    fn an_omitted_project_keeps_only_the_alerts_that_may_depend_on_it() {
        let mut directory = Directory::default();
        directory.projects.entry("shop".to_owned()).or_default().id = "1".to_owned();
        let omitted = [Omission { node: Some("n1".to_owned()), project_id: "1".to_owned(), cause: String::new() }];
        let stays = |(label, value)| hides(&omitted, &LabelSet::default().with(label, value), &directory);
        assert_eq!([(PROJECT_ID, "1"), ("service", "shop_a"), (NODE, "n1"), ("route", "/api")].map(stays), [true; 4]);
        assert_eq!([(PROJECT_ID, "2"), ("service", "web"), (NODE, "n2"), ("job", "node")].map(stays), [false; 4]);
        assert!(report(&omitted, &directory).unwrap_err().detail.contains("(shop)"));
    }

    #[test]
    fn only_recorded_series_without_a_project_are_limited_in_size() {
        let labels = LabelSet::default().with("path", &"x".repeat(1000));
        let fits = |id| check_unowned(&vec![(labels.with(PROJECT_ID, id).to_labels(), 1.0); 2000]).is_ok();
        assert_eq!(["", "1"].map(fits), [false, true]);
        assert!(size(&vec![(labels, 1.0); 1000]) > size(&vec![(LabelSet::default(), 1.0); 2000]));
    }
}
