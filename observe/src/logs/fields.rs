//! The fields of lines that are JSON objects.

use super::readable::{visible, without_sequences};
use serde_json::Value;
use std::borrow::Cow;
use std::collections::BTreeMap;
use telemetry::line::Line;

/// Limits of the fields that are listed with a line. A query can test all fields.
const FIELDS_MAX: usize = 64;
const KEY_BYTES_MAX: usize = 128;

/// Parses a line if it is a JSON object.
pub(super) fn parse(text: &[u8]) -> Option<Value> {
    text.trim_ascii_start().starts_with(b"{").then(|| serde_json::from_slice(text).ok()).flatten()
}

/// Tests the field `key`, or each of its elements if it is an array. A dot in `key` is part of a
/// name or leads into an object. Returns `None` if there is no such field.
pub(super) fn test(json: &Value, key: &str, accepts: &dyn Fn(&str) -> bool) -> Option<bool> {
    match json {
        Value::Array(items) => items.iter().filter_map(|item| test(item, key, accepts)).max(),
        Value::Object(object) => {
            let nested =
                key.match_indices('.').filter_map(|(at, _)| test(object.get(&key[..at])?, &key[at + 1..], accepts));
            let own = object.get(key).map(|value| match value {
                Value::Array(items) => items.iter().any(|item| accepts(&text(item))),
                value => accepts(&text(value)),
            });
            nested.chain(own).max()
        }
        _ => None,
    }
}

/// Sets the fields of a line from its text.
pub fn with_fields(line: Line) -> Line {
    Line { fields: list(&line.text), ..line }
}

/// Returns the fields of a line, with dots between nested keys.
fn list(line: &str) -> BTreeMap<String, String> {
    let mut fields = BTreeMap::new();
    if let Some(json) = parse(&visible(line.as_bytes())) {
        flatten("", &json, &mut fields);
    }
    fields
}

fn flatten(prefix: &str, json: &Value, fields: &mut BTreeMap<String, String>) {
    for (name, value) in json.as_object().into_iter().flatten() {
        if fields.len() == FIELDS_MAX || prefix.len() + name.len() > KEY_BYTES_MAX {
            continue;
        }
        if value.is_object() {
            flatten(&format!("{prefix}{name}."), value, fields);
        } else {
            fields.insert(format!("{prefix}{name}"), text(value).into_owned());
        }
    }
}

/// Returns a string without its quotes and colours, and any other value as JSON.
fn text(value: &Value) -> Cow<'_, str> {
    value.as_str().map_or_else(|| value.to_string().into(), without_sequences)
}
