//! Gives stored series the labels that dashboards and rule files expect, and derives further series
//! from them. None of this takes space in the store.

use super::gather::Gathered;
use crate::exposition::Facts;
use crate::metrics::names::job_of;
use crate::metrics::track::{Key, label_in};
use crate::metrics::{EXPORTED_NODE, MESH_WIDE, NODE, SUMMARY_OF};
use crate::selector::Selector;
use crate::series::{Labels, Millis, NAME};
use promql::{Input, LabelSet, is_stale};
use std::borrow::Cow;
use std::cell::LazyCell;
use std::collections::HashMap;
use std::sync::LazyLock;

const INSTANCE: &str = "instance";
const JOB: &str = "job";
/// The metric that every sample of a host has.
const CORES: &str = "machine_cpu_cores";
/// The most series into which the time of a host's processors is divided.
const PROCESSORS_MAX: usize = 1024;
/// The length of a container's id.
const ID_BYTES: usize = 64;

/// cAdvisor's names for the labels that docker gives a container. Public dashboards use them.
const SWARM_NODE: &str = "container_label_com_docker_swarm_node_id";
const SWARM_SERVICE: &str = "container_label_com_docker_swarm_service_name";
const STACK: &str = "container_label_com_docker_stack_namespace";
const COMPOSE_PROJECT: &str = "container_label_com_docker_compose_project";
const COMPOSE_SERVICE: &str = "container_label_com_docker_compose_service";
const OF_DOCKER: [&str; 5] = [SWARM_NODE, SWARM_SERVICE, STACK, COMPOSE_PROJECT, COMPOSE_SERVICE];

/// The node whose series are read.
#[derive(Debug, Clone, Default)]
pub struct Origin {
    /// The value of the label `node`.
    pub name: String,
    pub id: String,
    /// This host's clock minus the asking node's.
    pub clock_offset_ms: Millis,
    /// Reads the summaries that this host keeps of the node, in place of this host's own series.
    pub summaries: bool,
}

impl Origin {
    /// Returns the series `up` of a node that does not answer, with one sample.
    pub fn down(&self, time: Millis) -> Input {
        Input { labels: self.labels(&[CORES], &[(NAME, "up")]), samples: vec![(time, 0.0)], downsampled: Vec::new() }
    }

    /// Returns true if the stored series with these parts of a key belongs to the node.
    pub(super) fn owns(&self, parts: &[&str]) -> bool {
        label_in(parts, SUMMARY_OF) == if self.summaries { self.name.as_str() } else { "" }
    }

    /// Returns true if the labels that PromQL sees for a stored series match `selector`.
    pub(super) fn matches(&self, selector: &Selector, parts: &[&str]) -> bool {
        let id = LazyCell::new(|| shown_id(parts));
        selector.matches_with(|label| match label {
            "id" => &**id,
            // Rules tell their series from scraped ones by this label.
            MESH_WIDE => label_in(parts, MESH_WIDE),
            _ => self.label(parts, label),
        })
    }

    /// Returns the value of one of [`OF_DOCKER`] for a series of a container.
    fn label_of_docker<'a>(&'a self, parts: &[&'a str], label: &str) -> &'a str {
        let [service, project] = ["service", "project"].map(|label| label_in(parts, label));
        let is_instance = project.is_empty() && !service.is_empty();
        match label {
            SWARM_NODE if is_instance => &self.id,
            SWARM_SERVICE if is_instance => service,
            STACK => label_in(parts, "stack"),
            COMPOSE_PROJECT => project,
            COMPOSE_SERVICE if !is_instance => service,
            _ => "",
        }
    }

    /// Returns the value that PromQL sees for a label of a stored series, other than `id`.
    fn label<'a>(&'a self, parts: &[&'a str], label: &str) -> &'a str {
        let stored = |label| label_in(parts, label);
        match label {
            MESH_WIDE | SUMMARY_OF => return "",
            _ if OF_DOCKER.contains(&label) && is_of_container(parts) => return self.label_of_docker(parts, label),
            NODE | EXPORTED_NODE | INSTANCE | JOB if stored(MESH_WIDE).is_empty() => {}
            _ => return stored(label),
        }
        let job = job_of(parts[0]);
        let is_program = job.is_empty() && !container_id(parts).is_empty();
        let first = |values: [&'a str; 3]| values.into_iter().find(|value| !value.is_empty()).unwrap_or_default();
        match label {
            NODE => &self.name,
            EXPORTED_NODE if stored(NODE) != self.name => first([stored(NODE), stored(label), ""]),
            INSTANCE if is_program => first([stored(label), stored("name"), &self.name]),
            INSTANCE => first([stored(label), &self.name, ""]),
            JOB if is_program => first([stored(label), stored("service"), stored("name")]),
            JOB => first([stored(label), job, ""]),
            _ => stored(label),
        }
    }

    /// Returns the labels that PromQL sees for a stored series. `changes` replace or add labels.
    pub(super) fn labels(&self, parts: &[&str], changes: &[(&str, &str)]) -> LabelSet {
        let stored = parts[1..].chunks_exact(2).map(|pair| (pair[0], pair[1]));
        let special = [NODE, EXPORTED_NODE, INSTANCE, JOB, MESH_WIDE, SUMMARY_OF];
        let special = special.map(|label| (label, self.label(parts, label)));
        let id = shown_id(parts);
        let of_docker =
            is_of_container(parts).then(|| OF_DOCKER.map(|label| (label, self.label_of_docker(parts, label))));
        let derived = special.into_iter().chain([("id", &*id)]).chain(of_docker.into_iter().flatten());
        let mut pairs: Vec<(&str, &str)> = changes.iter().copied().chain(derived).chain(stored).collect();
        pairs.sort_by_key(|(label, _)| *label);
        pairs.dedup_by_key(|(label, _)| *label);
        let mut text = String::with_capacity(pairs.iter().map(|(label, value)| label.len() + value.len() + 2).sum());
        text.push_str(changes.iter().find(|(label, _)| *label == NAME).map_or(parts[0], |(_, name)| name));
        for (label, value) in pairs.into_iter().filter(|(label, value)| *label != NAME && !value.is_empty()) {
            text.extend(["\0", label, "\0", value]);
        }
        LabelSet::from_joined(&text)
    }
}

/// Returns true for a metric that queries compute from another one.
pub(crate) fn is_derived(name: &str) -> bool {
    static NAMES: LazyLock<Vec<&str>> = LazyLock::new(|| {
        let name = |view: View<'_>| (view.name != view.from).then_some(view.name);
        all(&Origin::default(), &Facts::default()).into_iter().filter_map(name).collect()
    });
    NAMES.contains(&name)
}

/// Returns the id of the container that a stored series describes, or the empty text. The result
/// of a recording rule may keep the label, but does not end with the container.
pub(super) fn container_id<'a>(parts: &[&'a str]) -> &'a str {
    if label_in(parts, MESH_WIDE).is_empty() { label_in(parts, "id") } else { "" }
}

/// Returns true for a series that shoal measured of a container. One that was imported from
/// cAdvisor has a path as its id, and docker's labels already.
fn is_of_container(parts: &[&str]) -> bool {
    let is_bare = |id: &str| id.len() == ID_BYTES && !id.starts_with('/');
    parts[0].starts_with("container_") && is_bare(container_id(parts))
}

/// Returns the value of the label `id`. For a container's usage it is a path, as on `/metrics`.
fn shown_id<'a>(parts: &[&'a str]) -> Cow<'a, str> {
    let id = label_in(parts, "id");
    if is_of_container(parts) { ["/docker/", id].concat().into() } else { id.into() }
}

/// Series that are derived from the stored series of one metric.
#[derive(Debug)]
pub(super) struct View<'a> {
    /// The name of the derived series. If it equals `from`, they replace the stored ones.
    pub(super) name: &'static str,
    from: &'static str,
    labels: Vec<(&'a str, &'a str)>,
    value: Value,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Value {
    Stored,
    /// An equal share for each processor. The store has only the sum, but `avg` and `count` over
    /// the label `cpu` are the usual way to compute a host's usage.
    Share,
    One,
    /// The time of the sample in seconds.
    Time,
    /// This time in seconds, in the samples after it.
    Since(f64),
}

/// Returns all views. A summary lacks those that need `facts`, which describe this host.
pub(super) fn all<'a>(origin: &'a Origin, facts: &'a Facts) -> Vec<View<'a>> {
    let view = |name, from, labels, value| View { name, from, labels, value };
    let pairs = |labels: &'a Labels| labels.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
    let mut views = vec![
        view("container_last_seen", "container_cpu_usage_seconds_total", Vec::new(), Value::Time),
        view("node_cpu_seconds_total", "node_cpu_seconds_total", Vec::new(), Value::Share),
        view(
            "node_meta",
            CORES,
            vec![
                ("node_id", origin.id.as_str()),
                ("node_name", origin.name.as_str()),
                (SWARM_NODE, origin.id.as_str()),
            ],
            Value::One,
        ),
        view("node_time_seconds", CORES, Vec::new(), Value::Time),
        view("up", CORES, Vec::new(), Value::One),
    ];
    if !origin.summaries {
        views.push(view("node_uname_info", CORES, pairs(&facts.uname), Value::One));
        views.push(view("node_exporter_build_info", CORES, pairs(&facts.build), Value::One));
        views.push(view("node_boot_time_seconds", CORES, Vec::new(), Value::Since(facts.boot_seconds)));
        views.push(view("shoal_data_filesystem_info", CORES, pairs(&facts.filesystem), Value::One));
        for name in ["node_filesystem_size_bytes", "node_filesystem_free_bytes", "node_filesystem_avail_bytes"] {
            views.push(view(name, name, pairs(&facts.filesystem), Value::Stored));
        }
    }
    views
}

/// Returns the number of processors that the gathered series show last.
#[expect(clippy::cast_possible_truncation, reason = "the range of the value is checked first")]
pub(super) fn processors(gathered: &HashMap<Key, Gathered>) -> Option<usize> {
    let (_, cores) = gathered.iter().find(|(key, _)| key.split().next() == Some(CORES) && is_of_ring(&key.parts()))?;
    let mut counts = cores.samples.iter().map(|(_, count)| *count);
    counts.rfind(|count| (1.0..=PROCESSORS_MAX as f64).contains(count)).map(|count| count as usize)
}

/// Returns false for a series of a host that has labels of its own, such as an imported one.
fn is_of_ring(parts: &[&str]) -> bool {
    parts[1..].iter().step_by(2).all(|label| ["mode", SUMMARY_OF].contains(label))
}

impl View<'_> {
    /// Returns true if the view needs the stored series of this metric.
    pub(super) fn reads(&self, metric: &str) -> bool {
        metric == self.from || (self.value == Value::Share && metric == CORES)
    }

    pub(super) fn applies_to(&self, parts: &[&str]) -> bool {
        parts[0] == self.from && (self.from.starts_with("container_") || is_of_ring(parts))
    }

    /// Returns the labels of each series that is derived from a stored one.
    pub(super) fn labels(&self, origin: &Origin, parts: &[&str], processors: usize) -> Vec<LabelSet> {
        let with = |cpu: &str| origin.labels(parts, &[&[(NAME, self.name), ("cpu", cpu)], &self.labels[..]].concat());
        match self.value {
            Value::Share => (0..processors).map(|cpu| with(&cpu.to_string())).collect(),
            _ => vec![with(label_in(parts, "cpu"))],
        }
    }

    /// Returns the samples that all those series have.
    pub(super) fn derive(&self, stored: &Input, processors: usize) -> Input {
        let sample = |&(time, value): &(Millis, f64)| {
            let seconds = time as f64 / 1e3;
            let value = match self.value {
                _ if is_stale(value) => value,
                Value::Stored => value,
                Value::Share => value / processors as f64,
                Value::One => 1.0,
                Value::Time => seconds,
                Value::Since(start) => Some(start).filter(|start| *start <= seconds)?,
            };
            Some((time, value))
        };
        let samples = stored.samples.iter().filter_map(sample).collect();
        Input { samples, downsampled: stored.downsampled.clone(), ..Input::default() }
    }
}
