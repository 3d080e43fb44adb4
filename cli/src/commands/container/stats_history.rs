//! `shoal stats --since`: draws the past of containers from this host's store, without a node.

use crate::commands::Global;
use crate::commands::stats_history::{History, Selection};
use crate::error::Error;
use crate::output::document::Document;
use engine::observe::Description;
use engine::{Container, Engine, EngineError, Filter, Roots};
use observe::metrics::MetricsQuery;
use observe::report::{Kind, SHORT_ID, Subject, panel};
use std::collections::BTreeMap;
use text::time::Nanos;

const CONTAINERS: Kind = Kind { heading: "NAME", label: "id", panels: panel::CONTAINER };

/// A run that is shorter than this may end before its first sample.
const BRIEF: Nanos = 1_000_000_000;

pub(super) fn run(
    global: &Global,
    names: &[String],
    selection: &Selection,
    format: Option<&str>,
    no_trunc: bool,
) -> Result<(), Error> {
    if format.is_some_and(|format| format.starts_with("table ")) {
        return Err(Error::new("the columns of a table with graphs cannot be chosen")
            .hint("use --format json")
            .code(2));
    }
    let host = observe::Host::open(&Roots::from_option(global.root.as_deref())?)?;
    let source = |query: &MetricsQuery| Ok(host.metrics(query)?);
    let mut history = History::new(&source, selection, CONTAINERS)?;
    let known = known(host.engine(), &mut history)?;
    let found = names.iter().map(|name| named(host.engine(), &known, name)).collect::<Result<Vec<_>, _>>()?.concat();
    if !found.is_empty() && found.iter().all(|container| container.was_brief) {
        history.no_samples = "there are no samples: a container that ends within half a second is not sampled";
    }
    let mut subjects = match names {
        [] => known.iter().map(|container| subject(&[container])).collect(),
        [_] => vec![subject(&found.iter().collect::<Vec<_>>())],
        _ => found.iter().map(|container| subject(&[container])).collect(),
    };
    if !no_trunc {
        subjects.iter_mut().for_each(|subject| subject.id.truncate(subject.id.floor_char_boundary(SHORT_ID)));
    }
    history.print(subjects, !names.is_empty(), &Document::of_format(format.filter(|format| *format != "table")))
}

/// A container that exists or has samples.
#[derive(Debug, Clone)]
struct Known {
    id: String,
    name: String,
    status: String,
    was_brief: bool,
}

impl Known {
    fn of(container: &Container) -> Self {
        Self {
            id: container.id().to_owned(),
            name: container.name().to_owned(),
            status: status(container),
            was_brief: is_brief(container.state.started, container.state.finished),
        }
    }

    fn removed(Description { id, name, started, finished, .. }: Description) -> Self {
        Self { id, name, status: "removed".to_owned(), was_brief: is_brief(started, finished) }
    }
}

fn is_brief(started: Nanos, finished: Nanos) -> bool {
    started > 0 && finished.checked_sub(started).is_some_and(|length| length < BRIEF)
}

fn status(container: &Container) -> String {
    match container.state.status.as_str() {
        "exited" if container.state.oom_killed => "out of memory".to_owned(),
        "exited" => format!("exited {}", container.state.exit_code),
        other => other.to_owned(),
    }
}

/// Returns the containers that run or have samples in the period. They are ordered by name, and
/// those of one name by the time of their last sample.
fn known(engine: &Engine, history: &mut History<'_>) -> Result<Vec<Known>, Error> {
    let mut sampled = history.collector.sampled(&["id", "name"])?;
    // A renamed container has samples under several names, of which the last one counts.
    sampled.sort_by_key(|(_, last)| *last);
    let mut all = BTreeMap::new();
    for (mut labels, last) in sampled {
        let [id, name] = ["id", "name"].map(|label| labels.remove(label).unwrap_or_default());
        all.insert(id.clone(), (Known { id, name, status: "removed".to_owned(), was_brief: false }, last));
    }
    for container in engine.list(true, None, &Filter::default())?.containers {
        if container.state.status.is_active() || all.contains_key(container.id()) {
            all.insert(container.id().to_owned(), (Known::of(&container), i64::MAX));
        }
    }
    let mut all: Vec<(Known, i64)> = all.into_values().collect();
    all.sort_by(|(one, first), (other, second)| (&one.name, first).cmp(&(&other.name, second)));
    Ok(all.into_iter().map(|(container, _)| container).collect())
}

/// Returns all containers that had the name `word`, or else the one whose id starts with it.
fn named(engine: &Engine, known: &[Known], word: &str) -> Result<Vec<Known>, Error> {
    let having = |test: &dyn Fn(&Known) -> bool| known.iter().filter(|one| test(one)).cloned().collect::<Vec<_>>();
    let of_name = having(&|container| container.name == word);
    if !of_name.is_empty() {
        return Ok(of_name);
    }
    match (engine.find(word), having(&|container| !word.is_empty() && container.id.starts_with(word))) {
        (Ok(container), _) => Ok(vec![Known::of(&container)]),
        (Err(_), of_id) if of_id.len() == 1 => Ok(of_id),
        (Err(_), of_id) if of_id.len() > 1 => {
            Err(Error::new(format!("the ids of several containers start with {word}")))
        }
        (Err(error @ EngineError::NoSuchContainer { .. }), _) => {
            let is_meant = |one: &Description| one.name == word || (word.len() >= SHORT_ID && one.id.starts_with(word));
            let removed = engine.removed().into_iter().map(|kept| kept.description).filter(is_meant);
            let last = removed.max_by_key(|one| one.removed).map(|one| vec![Known::removed(one)]);
            last.ok_or_else(|| {
                Error::from(error)
                    .hint("a removed container is found if it ran for half a second after the time of --since")
            })
        }
        (Err(error), _) => Err(Error::from(error)),
    }
}

/// Joins containers that had the same name one after another. The last one describes the subject.
fn subject(containers: &[&Known]) -> Subject {
    let keys = containers.iter().map(|container| container.id.clone()).collect();
    let Some(Known { id, name, status, was_brief: _ }) = containers.last().copied().cloned() else {
        return Subject::default();
    };
    Subject { name, id, status, keys, ..Subject::default() }
}
