//! Runs the queries of public Grafana dashboards against a Prometheus, as Grafana would.

use integration::Host;
use serde_json::Value;
use std::cmp::Reverse;
use std::collections::BTreeSet;

const QUERIES: &str = include_str!("dashboards/queries.txt");
const NAMES_OF_1860: &str = include_str!("dashboards/1860.txt");

/// Returns the `node_*` names that dashboard 1860 reads.
pub(crate) fn names_of_1860() -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for line in NAMES_OF_1860.lines().filter(|line| !line.starts_with('#')) {
        match line.split_once(' ') {
            Some((prefix, rest)) => names.extend(rest.split(' ').map(|name| format!("node_{prefix}_{name}"))),
            None => names.extend([format!("node_{line}")]),
        }
    }
    names
}

/// Returns the queries without a result, each with its dashboard and panel. `url` is the data
/// source as `host` reaches it.
pub(crate) fn empty_queries(host: &Host, url: &str) -> Vec<String> {
    let mut places = Vec::new();
    let mut queries = Vec::new();
    let mut edits = Vec::<(String, String)>::new();
    let mut dashboard = "";
    let mut panel = "";
    for line in QUERIES.lines() {
        let edit = |text: &str| edits.iter().fold(text.to_owned(), |text, (old, new)| text.replace(old, new));
        match line.split_once(' ').unwrap_or(("#", "")) {
            ("#", _) => {}
            ("dashboard", name) => (dashboard, edits) = (name, Vec::new()),
            ("panel", name) => panel = name,
            ("", query) if !machine_has(query) => {}
            ("", query) => {
                places.push(format!("{dashboard}, panel {panel}"));
                queries.push(edit(query));
            }
            ("replace", pair) => edits.extend(pair.split_once(' ').map(|(old, new)| (old.into(), new.into()))),
            (name, definition) => {
                edits.push((name.to_owned(), variable(host, url, &edit(definition))));
                // `$node` must not replace the beginning of `$node_id`.
                edits.sort_by_key(|(old, _)| Reverse(old.len()));
            }
        }
    }
    assert!(queries.len() > 150, "only {} queries were read", queries.len());
    let results = ask(host, url, &queries);
    let all = places.iter().zip(&queries).zip(results);
    let empty = all.filter(|(_, result)| result.is_empty() || result.get(1).is_some_and(|scalar| scalar == "NaN"));
    empty.map(|((place, query), _)| format!("{place}: {query}")).collect()
}

/// Returns the series that each instant query finds. An error counts as no series.
pub(crate) fn ask(host: &Host, url: &str, queries: &[impl AsRef<str>]) -> Vec<Vec<Value>> {
    let request = |query: &str| {
        let query = query.replace('\\', "\\\\").replace('"', "\\\"");
        format!("url = {url}/api/v1/query\ndata-urlencode = \"query={query}\"\nwrite-out = \"\\n\"\n")
    };
    let requests: Vec<String> = queries.iter().map(|query| request(query.as_ref())).collect();
    let answers = host.cmd("curl").args(["-s", "--config", "-"]).input(requests.join("next\n")).run().stdout;
    let result = |line: &str| serde_json::from_str::<Value>(line).ok()?["data"]["result"].as_array().cloned();
    let mut results: Vec<_> = answers.lines().map(|line| result(line).unwrap_or_default()).collect();
    results.resize(queries.len(), Vec::new());
    results
}

/// Returns the value of a variable: `is VALUE`, `first QUERY` or `all QUERY`.
fn variable(host: &Host, url: &str, definition: &str) -> String {
    let (choice, call) = definition.split_once(' ').expect("a variable has a definition");
    let Some((function, arguments)) = call.strip_suffix(')').and_then(|call| call.split_once('(')) else {
        return call.to_owned();
    };
    let (query, label) = match (function, arguments.rsplit_once(',')) {
        ("label_values", Some((query, label))) => (query, label.trim()),
        ("label_values", None) => ("up", arguments),
        // The only `query_result` of these dashboards asks for a mount point.
        _ => (arguments, "mountpoint"),
    };
    let series = ask(host, url, &[query]).remove(0);
    let values: BTreeSet<&str> = series.iter().filter_map(|series| series["metric"][label].as_str()).collect();
    values.into_iter().take(if choice == "first" { 1 } else { usize::MAX }).collect::<Vec<_>>().join("|")
}

/// Returns false if the query needs a disk with an ext4 root file system, and this machine has
/// another. The dashboards name that type.
fn machine_has(query: &str) -> bool {
    let mounts = std::fs::read_to_string("/proc/self/mounts").expect("/proc is mounted");
    let has_disk = mounts.lines().any(|line| line.starts_with("/dev/") && line.contains(" / ext4 "));
    has_disk || !["node_filesystem_", "node_disk_", "container_fs_"].iter().any(|name| query.contains(name))
}
