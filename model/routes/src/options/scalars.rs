//! Reads option values leniently, because a variable in a compose file always yields a text.

use serde::de::Error as _;
use serde::{Deserialize, Deserializer};
use serde_json::Value;
use std::fmt::Display;
use std::str::FromStr;

/// Reads a text, number or boolean as a `T`.
pub(super) fn one<'de, D: Deserializer<'de>, T: FromStr<Err: Display>>(from: D) -> Result<Option<T>, D::Error> {
    let Some(value) = Option::<Value>::deserialize(from)? else { return Ok(None) };
    let text = text::<D>(value)?;
    text.parse().map(Some).map_err(|error| D::Error::custom(format!("invalid value `{text}`: {error}")))
}

/// Reads a boolean.
pub(super) fn flag<'de, D: Deserializer<'de>>(from: D) -> Result<bool, D::Error> {
    one(from).map(Option::unwrap_or_default)
}

/// Reads a list or a single value.
pub(super) fn list<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<String>, D::Error> {
    match Value::deserialize(from)? {
        Value::Null => Ok(Vec::new()),
        Value::Array(values) => values.into_iter().map(text::<D>).collect(),
        value => Ok(vec![text::<D>(value)?]),
    }
}

fn text<'de, D: Deserializer<'de>>(value: Value) -> Result<String, D::Error> {
    match value {
        Value::String(text) => Ok(text),
        Value::Bool(_) | Value::Number(_) => Ok(value.to_string()),
        Value::Null | Value::Array(_) | Value::Object(_) => {
            Err(D::Error::custom(format!("expected a text or a number, found {value}")))
        }
    }
}
