//! Helpers for the types of `bollard_stubs`, which follow the newest Docker Engine API.
//!
//! Those types omit every `None`, and lack the fields of older versions and some that dockerd
//! sends. [`extended`] adds such fields. A [`Value`] also sorts the keys of their hash maps.

use bollard_stubs::models::ObjectVersion;
use serde_json::Value;
use std::collections::{BTreeMap, HashMap};

/// Nanoseconds in a millisecond.
pub(crate) const MS: u64 = 1_000_000;

/// Formats a time, given in milliseconds since 1970, as RFC 3339.
pub fn time(ms: u64) -> String {
    text::time::rfc3339(ms.saturating_mul(MS))
}

/// Returns `document` with the members of `extra`, at any depth.
pub(crate) fn extended(mut document: Value, extra: Value) -> Value {
    let Value::Object(members) = extra else { return extra };
    if document.is_null() {
        return members.into();
    }
    for (name, value) in members {
        document[&name] = extended(document[&name].take(), value);
    }
    document
}

/// Returns the field `Version` of one of Swarm's objects.
pub(crate) fn version(index: u64) -> Option<ObjectVersion> {
    Some(ObjectVersion { index: Some(index) })
}

pub(crate) fn labels(labels: &BTreeMap<String, String>) -> Option<HashMap<String, String>> {
    Some(labels.clone().into_iter().collect())
}

pub(crate) fn strings(texts: &[&str]) -> Option<Vec<String>> {
    Some(texts.iter().copied().map(String::from).collect())
}

/// Returns a field that is sent as an empty object, list or string.
pub(crate) fn empty<T: Default>() -> Option<T> {
    Some(T::default())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn nulls_and_empty_objects_are_added_beside_existing_members() {
        let document = extended(json!({"A": {"B": 1}}), json!({"A": {"C": null}, "D": {}}));
        assert_eq!(document, json!({"A": {"B": 1, "C": null}, "D": {}}));
    }
}
