//! Reads a rule file in the format of Prometheus, with the added fields of log searches.

use super::{Group, Kind, Rule, template};
use crate::alert::Fingerprint;
use promql::Query;
use promql::series::{Labels, Millis, NAME};
use std::collections::BTreeSet;
use yaml::{Error, Node, Value};

/// The largest rule file. It fits into one row of the table.
pub const FILE_BYTES_MAX: usize = 200 << 10;
/// The most memory that the values of a file take once its aliases are expanded.
const TREE_BYTES_MAX: usize = 4 << 20;
/// Each rule is a query to all nodes in each interval.
const RULES_MAX: usize = 1_000;
const NAME_BYTES_MAX: usize = 256;
/// The most labels or annotations of a rule.
const ENTRIES_MAX: usize = 32;
const INTERVAL_MS: Millis = 60_000;
const INTERVAL_MS_MIN: Millis = 1_000;
const WITHIN_MS: Millis = 300_000;
/// The longest duration, as in Go.
const DURATION_MS_MAX: Millis = i64::MAX / 1_000_000;

/// Returns the reason why a text is not a log query, whose parser is in a later crate.
pub type CheckSearch<'a> = &'a dyn Fn(&str) -> Result<(), String>;

/// Parses a rule file. An empty text has no groups.
///
/// # Errors
/// Returns the first fault with its line and column.
pub fn parse(text: &str, check_search: CheckSearch<'_>) -> Result<Vec<Group>, Error> {
    let start = yaml::Place { line: 1, column: 1, ..yaml::Place::default() };
    let too_large = || {
        let reason = format!("the file is larger than {} KiB; split it", FILE_BYTES_MAX >> 10);
        Error { place: start.clone(), reason }
    };
    if text.len() > FILE_BYTES_MAX {
        return Err(too_large());
    }
    let mut documents = yaml::parse("", text)?.into_iter().filter(|document| document.value != Value::Null);
    let Some(root) = documents.next() else { return Ok(Vec::new()) };
    if let Some(second) = documents.next() {
        return Err(fault(&second, "a rule file has only one YAML document"));
    }
    if root.bytes() > TREE_BYTES_MAX {
        return Err(too_large());
    }
    check_fields(&root, &["groups"])?;
    let mut groups: Vec<Group> = Vec::new();
    let mut count = 0;
    for node in list(&root, "groups")? {
        count += list(node, "rules")?.len().max(1);
        if count > RULES_MAX {
            return Err(fault(node, format!("the file has more than {RULES_MAX} rules; split it")));
        }
        let group = group(node, check_search)?;
        if groups.iter().any(|other| other.name == group.name) {
            return Err(fault(node, format!("another group is called `{}`", group.name)));
        }
        groups.push(group);
    }
    Ok(groups)
}

/// Parses a duration such as `1h30m` or `2w`. Zero needs no unit.
pub fn duration(text: &str) -> Option<Millis> {
    if text == "0" { Some(0) } else { promql::parse_duration(text).filter(|millis| *millis <= DURATION_MS_MAX) }
}

fn group(node: &Node, check_search: CheckSearch<'_>) -> Result<Group, Error> {
    check_fields(node, &["name", "interval", "query_offset", "limit", "labels", "rules"])?;
    let name = name(field(node, "name").ok_or_else(|| fault(node, "the group needs a `name`"))?)?;
    let interval_ms = time(node, "interval")?.filter(|interval| *interval > 0).unwrap_or(INTERVAL_MS);
    if interval_ms < INTERVAL_MS_MIN {
        return Err(fault(field(node, "interval").unwrap_or(node), "`interval` must be at least 1s"));
    }
    let mut ids = BTreeSet::new();
    let mut rules = Vec::new();
    for entry in list(node, "rules")? {
        let mut rule = rule(entry, node, check_search)?;
        while !ids.insert(rule.id) {
            rule.id = rule.id.wrapping_add(1);
        }
        rules.push(rule);
    }
    Ok(Group {
        name,
        interval_ms,
        query_offset_ms: time(node, "query_offset")?.unwrap_or(0),
        limit: limit(node)?,
        rules,
    })
}

fn rule(node: &Node, group: &Node, check_search: CheckSearch<'_>) -> Result<Rule, Error> {
    const OF_ALERTS: [&str; 6] = ["alert", "record", "for", "keep_firing_for", "labels", "annotations"];
    let named = |key: &str| field(node, key).filter(|name| name.text() != Some(""));
    let (name, kind) = match (named("alert"), named("record"), field(node, "search")) {
        (Some(alert), None, None) => {
            check_fields(node, &[&OF_ALERTS[..], &["expr"]].concat())?;
            (name(alert)?, Kind::Alert(expression(node)?))
        }
        (Some(alert), None, Some(search)) => {
            check_fields(node, &[&OF_ALERTS[..], &["search", "above", "within"]].concat())?;
            let query = scalar(search)?;
            check_search(&query).map_err(|reason| fault(search, reason))?;
            let within_ms = time(node, "within")?.unwrap_or(WITHIN_MS);
            if within_ms == 0 {
                return Err(fault(field(node, "within").unwrap_or(node), "`within` must be greater than zero"));
            }
            (name(alert)?, Kind::Search { query, above: count(node, "above")?, within_ms })
        }
        (None, Some(record), _) => {
            // Generators write an alert's fields into every rule. Prometheus accepts empty ones.
            let mut known = vec!["record", "alert", "expr", "labels"];
            for key in ["for", "keep_firing_for"] {
                known.extend((time(node, key)?.unwrap_or(0) == 0).then_some(key));
            }
            known.extend(entries(node, "annotations", false)?.is_empty().then_some("annotations"));
            check_fields(node, &known)?;
            let name = name(record)?;
            if name.contains(['{', '}']) {
                return Err(fault(record, "`record` is the name of a metric; put labels into `labels`"));
            }
            (name, Kind::Record(expression(node)?))
        }
        (Some(_), Some(record), _) => return Err(fault(record, "a rule has either `alert` or `record`")),
        (None, None, _) => return Err(fault(node, "the rule needs `alert` or `record`")),
    };
    let has_templates = !matches!(kind, Kind::Record(_));
    let mut labels = entries(group, "labels", has_templates)?;
    labels.extend(entries(node, "labels", has_templates)?);
    Ok(Rule {
        id: text::hash::fnv64(name.bytes().chain(Fingerprint::of_alertmanager(&labels).0.to_be_bytes())),
        name,
        kind,
        for_ms: time(node, "for")?.unwrap_or(0),
        keep_firing_for_ms: time(node, "keep_firing_for")?.unwrap_or(0),
        labels,
        annotations: entries(node, "annotations", has_templates)?,
    })
}

fn expression(rule: &Node) -> Result<Query, Error> {
    let node = field(rule, "expr").ok_or_else(|| fault(rule, "the rule needs `expr`"))?;
    let query: Query = scalar(node)?.parse().map_err(|error: promql::Error| fault(node, error.to_string()))?;
    match query.kind() {
        promql::Kind::Scalar | promql::Kind::Vector => Ok(query),
        promql::Kind::Matrix | promql::Kind::String => Err(fault(node, "`expr` must be an instant vector or a scalar")),
    }
}

/// Reads the labels or the annotations of `parent`.
fn entries(parent: &Node, key: &str, has_templates: bool) -> Result<Labels, Error> {
    let Some(node) = field(parent, key) else { return Ok(Labels::new()) };
    let Value::Map(pairs) = &node.value else { return Err(fault(node, format!("`{key}` must be a mapping"))) };
    if pairs.len() > ENTRIES_MAX {
        return Err(fault(node, format!("`{key}` has more than {ENTRIES_MAX} entries")));
    }
    let entry = |(label, value): &(Node, Node)| {
        let name = name(label)?;
        if name == NAME && key == "labels" {
            return Err(fault(label, "a rule cannot set `__name__`"));
        }
        let text = scalar(value)?;
        if has_templates {
            template::parse(&text).map_err(|error| fault(value, error.to_string()))?;
        }
        Ok((name, text))
    };
    pairs.iter().map(entry).collect()
}

fn check_fields(node: &Node, known: &[&str]) -> Result<(), Error> {
    let expected = || format!("expected a mapping with {}", known.join(", "));
    let Value::Map(pairs) = &node.value else { return Err(fault(node, expected())) };
    for (key, _) in pairs {
        let word = key.text().unwrap_or_default();
        if !known.contains(&word) {
            let near = text::words::closest(word, known.iter().copied(), 2);
            let advice = near.map_or_else(expected, |near| format!("did you mean `{near}`?"));
            return Err(fault(key, format!("unknown field `{word}`; {advice}")));
        }
    }
    Ok(())
}

/// Returns the value of a field, unless it is absent or null.
fn field<'a>(parent: &'a Node, key: &str) -> Option<&'a Node> {
    parent.get(key).filter(|node| node.value != Value::Null)
}

fn list<'a>(parent: &'a Node, key: &str) -> Result<Vec<&'a Node>, Error> {
    match field(parent, key) {
        None => Ok(Vec::new()),
        Some(Node { value: Value::List(items), .. }) => {
            Ok(items.iter().filter(|item| item.value != Value::Null).collect())
        }
        Some(node) => Err(fault(node, format!("`{key}` must be a list"))),
    }
}

fn name(node: &Node) -> Result<String, Error> {
    let name = scalar(node)?;
    let is_valid = (1..=NAME_BYTES_MAX).contains(&name.len());
    if is_valid { Ok(name) } else { Err(fault(node, format!("a name must have 1 to {NAME_BYTES_MAX} bytes"))) }
}

fn time(parent: &Node, key: &str) -> Result<Option<Millis>, Error> {
    let parse = |node| {
        duration(&scalar(node)?).ok_or_else(|| fault(node, format!("`{key}` must be a duration such as 30s or 1h30m")))
    };
    field(parent, key).map(parse).transpose()
}

/// Reads the `limit` of a group. As in Prometheus, a negative one means none.
#[expect(clippy::cast_possible_truncation, reason = "Prometheus drops the fraction too")]
fn limit(group: &Node) -> Result<usize, Error> {
    let Some(node) = field(group, "limit") else { return Ok(0) };
    scalar(node)?.parse::<f64>().map(|limit| limit as usize).map_err(|_| fault(node, "`limit` must be a number"))
}

fn count(parent: &Node, key: &str) -> Result<u64, Error> {
    let Some(node) = field(parent, key) else { return Ok(0) };
    scalar(node)?.parse().map_err(|_| fault(node, format!("`{key}` must be a whole number of at least 0")))
}

fn scalar(node: &Node) -> Result<String, Error> {
    Ok(match &node.value {
        Value::Null => String::new(),
        Value::Bool(value) => value.to_string(),
        Value::Int(value) => value.to_string(),
        Value::Octal(value) => format!("0{value:o}"),
        Value::Float(value) => format!("{value:?}"),
        Value::Text(text) => text.clone(),
        Value::List(_) | Value::Map(_) => return Err(fault(node, "expected a text; put a template in quotes")),
    })
}

fn fault(node: &Node, reason: impl Into<String>) -> Error {
    Error { place: node.place.clone(), reason: reason.into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(rules: &str) -> Result<Vec<Group>, Error> {
        let check = |query: &str| if query.contains('(') { Err("unclosed".to_owned()) } else { Ok(()) };
        parse(&format!("groups:\n- name: g\n  rules:\n  - {}\n", rules.replace('\n', "\n    ")), &check)
    }

    #[test]
    fn a_fault_is_reported_with_its_line() {
        for (rule, line, reason) in [
            ("alert: A\nexpr: up ==", 5, "invalid query"),
            ("alert: A\nexpr: up[5m]", 5, "instant vector"),
            ("alert: A\nexpr: up\nfor: 5", 6, "duration"),
            ("alert: A\nexpr: up\nlabel: {}", 6, "did you mean `labels`"),
            ("alert: A\nexpr: up\nannotations:\n  a: '{{ $label.x }}'", 7, "undefined variable"),
            ("alert: A\nexpr: up\nlabels:\n  a: '{{ nope }}'", 7, "not defined"),
            ("alert: A\nexpr: up\nlabels: {__name__: b}", 6, "__name__"),
            ("alert: A\nsearch: (", 5, "unclosed"),
            ("alert: A\nsearch: a\nexpr: up", 6, "unknown field `expr`"),
            ("alert: A\nsearch: a\nabove: -1", 6, "whole number"),
            ("record: a\nexpr: up\nfor: 1m", 6, "unknown field `for`"),
            ("record: a{b='c'}\nexpr: up", 4, "name of a metric"),
            ("alert: A", 4, "needs `expr`"),
            ("expr: up", 4, "needs `alert` or `record`"),
        ] {
            let error = read(rule).unwrap_err();
            assert!(error.place.line == line && error.reason.contains(reason), "{rule}: {error}");
        }
        for text in ["groups: [{name: a}, {name: a}]", "groups: []\n---\ngroups: []", "groups: 1", "- a"] {
            assert!(parse(text, &|_| Ok(())).is_err(), "{text}");
        }
    }

    #[test]
    fn a_rule_keeps_its_id_while_its_name_and_labels_stay() {
        let id = |rule| read(rule).unwrap()[0].rules[0].id;
        assert_eq!(id("alert: A\nexpr: up"), id("alert: A\nexpr: 1\nfor: 1w"));
        assert_ne!(id("alert: A\nexpr: up"), id("alert: A\nexpr: up\nlabels: {a: 1}"));
        let twins = parse("groups: [{name: g, rules: [&a {alert: A, expr: up}, *a]}]", &|_| Ok(())).unwrap();
        assert_ne!(twins[0].rules[0].id, twins[0].rules[1].id);
        assert_eq!(parse("# nothing\n", &|_| Ok(())), Ok(Vec::new()));
    }

    #[test]
    fn a_recording_rule_may_have_the_fields_of_an_alert_only_if_they_are_empty() {
        let record = |field: &str| read(&format!("record: a\nexpr: up\n{field}"));
        for empty in ["for: 0m", "keep_firing_for: 0s", "annotations: {}", "annotations:"] {
            assert_eq!(record(empty), record(""), "{empty}");
        }
        for used in ["for: 1m", "keep_firing_for: 1m", "annotations: {a: b}"] {
            assert!(record(used).is_err(), "{used}");
        }
    }

    #[test]
    fn durations_are_those_of_prometheus() {
        assert_eq!(["0", "1m30s", "2w", "1s5ms"].map(duration), [0, 90_000, 1_209_600_000, 1_005].map(Some));
        assert_eq!(["", "5", "s", "1.5h", "1s1m", "-1s", "999y"].map(duration), [None; 7]);
    }

    #[test]
    fn the_empty_values_of_generated_files_are_accepted() {
        let rules = "~, {alert: A, record: '', expr: up, annotations: {__name__: a}}, {alert: '', record: a, expr: up}";
        let groups = parse(&format!("groups: [~, {{name: g, limit: -1, rules: [{rules}]}}]"), &|_| Ok(())).unwrap();
        assert_eq!((groups[0].limit, groups[0].rules.len()), (0, 2));
    }
}
