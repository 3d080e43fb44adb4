//! Compares two JSON documents, and two versions of a service, field by field.

use crate::spec::ServiceSpec;
use serde_json::{Map, Value};
use std::collections::BTreeSet;
use text::words::one_line;

/// Maximum number of fields that [`describe`] lists.
const FIELDS_MAX: usize = 20;
/// Maximum length of a value or a path that it shows.
const SHOWN_CHARS_MAX: usize = 120;
/// The length of `@sha256:` and the first digits of a digest.
const SHORT_DIGEST_CHARS: usize = 20;

/// One field with two values. A field that is absent on one side is null there.
#[derive(Debug, PartialEq)]
pub struct Difference<'a> {
    /// The way to the field, such as `value.ports[1].target`.
    pub path: String,
    pub old: &'a Value,
    pub new: &'a Value,
}

/// Returns the innermost fields in which two values differ. `path` names the values themselves.
#[must_use]
pub fn differences<'a>(path: &str, old: &'a Value, new: &'a Value) -> Vec<Difference<'a>> {
    if old == new {
        return Vec::new();
    }
    let keys: BTreeSet<&String> = [old, new].into_iter().filter_map(Value::as_object).flat_map(Map::keys).collect();
    if !keys.is_empty() && [old, new].iter().all(|value| value.is_object() || value.is_null()) {
        return keys.into_iter().flat_map(|key| differences(&format!("{path}.{key}"), &old[key], &new[key])).collect();
    }
    if let (Value::Array(one), Value::Array(other)) = (old, new) {
        let positions = 0..one.len().max(other.len());
        return positions.flat_map(|at| differences(&format!("{path}[{at}]"), &old[at], &new[at])).collect();
    }
    vec![Difference { path: path.to_owned(), old, new }]
}

/// Returns one line for each field that an update changes, such as `image: a:1 -> a:2`. It hides
/// the values of variables and the settings of routes, because CI jobs keep such lines in logs.
#[must_use]
pub fn describe(before: &ServiceSpec, after: &ServiceSpec) -> Vec<String> {
    let [before, after] = [before, after].map(document);
    let found = differences("", &before, &after);
    let mut lines = Vec::from_iter(found.iter().take(FIELDS_MAX).map(line));
    lines.extend((found.len() > FIELDS_MAX).then(|| format!("and {} more fields", found.len() - FIELDS_MAX)));
    lines
}

/// Returns `spec` as JSON, with variables, files and routes by name instead of by position.
fn document(spec: &ServiceSpec) -> Value {
    let mut document = serde_json::to_value(spec).unwrap_or_default();
    let variables = spec.template.container.env.iter().map(|entry| {
        let (name, _) = entry.split_once('=').unwrap_or((entry, ""));
        (name.to_owned(), Value::from(entry.as_str()))
    });
    document["template"]["env"] = Value::Object(variables.collect());
    let mut files = Map::new();
    for file in &spec.template.files {
        let uses = files.entry(file.source.clone()).or_insert_with(|| Value::from(""));
        *uses = Value::from(format!("{}{file:?}", uses.as_str().unwrap_or_default()));
    }
    document["template"]["files"] = Value::Object(files);
    let routes = spec.routes.iter().map(|route| (route.rule.to_string(), serde_json::json!(route)));
    document["routes"] = Value::Object(routes.map(|(rule, route)| (rule, route.to_string().into())).collect());
    document
}

fn line(Difference { path, old, new }: &Difference<'_>) -> String {
    let path = one_line(path.strip_prefix(".template.").unwrap_or_else(|| &path[1..]), SHOWN_CHARS_MAX);
    if ["env.", "files.", "routes."].iter().any(|prefix| path.starts_with(prefix)) {
        let change = match (old.is_null(), new.is_null()) {
            (true, _) => "added",
            (_, true) => "removed",
            _ => "changed",
        };
        return format!("{path}: {change}");
    }
    let shown = |value: &Value| match value {
        Value::Null => "none".to_owned(),
        Value::String(image) if path == "image" => short_image(image),
        Value::String(text) => one_line(text, SHOWN_CHARS_MAX),
        other => one_line(&other.to_string(), SHOWN_CHARS_MAX),
    };
    format!("{path}: {} -> {}", shown(old), shown(new))
}

/// Returns the name of an image with only the first digits of its digest.
#[must_use]
pub fn short_image(image: &str) -> String {
    let end = image.find('@').map_or(image.len(), |at| at + SHORT_DIGEST_CHARS);
    one_line(image.get(..end).unwrap_or(image), SHOWN_CHARS_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_update_names_its_fields_but_not_the_values_of_variables() {
        let spec = |digit: &str, env: [&str; 3], replicas| {
            let mut spec = ServiceSpec::new("web", &format!("a:1@sha256:{}", digit.repeat(64)));
            spec.template.container.env = env.map(str::to_owned).to_vec();
            ServiceSpec { mode: crate::Mode::Replicated { replicas }, ..spec }
        };
        let before = spec("0", ["GONE=1", "KEPT=1", "PASSWORD=old"], 1);
        let after = spec("1", ["KEPT=1", "NEW=1", "PASSWORD=new"], 2);
        let mut lines = describe(&before, &after);
        lines.sort();
        let expected = [
            "env.GONE: removed",
            "env.NEW: added",
            "env.PASSWORD: changed",
            "image: a:1@sha256:000000000000 -> a:1@sha256:111111111111",
            "mode.replicated.replicas: 1 -> 2",
        ];
        assert_eq!(lines, expected);
        assert!(describe(&before, &before).is_empty());
    }
}
