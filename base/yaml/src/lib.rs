//! Reads and writes YAML.
//!
//! [`parse`] builds a tree in which every value has its line and column. It follows go-yaml, the
//! parser of docker compose and of CDI, where that differs from YAML 1.2: `0755` is an octal
//! number, `<<` merges mappings, and indentation inside brackets and quotes is not checked.
//! [`from_str`] and [`to_string`] convert between YAML and types that implement serde's traits.

mod node;
mod read;
mod scalar;
mod write;

pub use node::{Node, Place, Value};
pub use read::parse;
pub use write::write;

use serde::Serialize;
use serde::de::DeserializeOwned;

/// An error in a YAML text.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("line {}, column {}: {reason}", place.line, place.column)]
pub struct Error {
    pub place: Place,
    pub reason: String,
}

/// Deserializes the first document of `text`. An empty text counts as `null`.
///
/// # Errors
/// Fails if `text` is not YAML or does not have the shape of `T`. An error of the second kind
/// reports the start of the document as its position.
pub fn from_str<T: DeserializeOwned>(text: &str) -> Result<T, Error> {
    let root = parse("", text)?.into_iter().next().unwrap_or_default();
    serde_json::to_value(&root)
        .and_then(serde_json::from_value)
        .map_err(|error| Error { place: root.place, reason: error.to_string() })
}

/// Converts `value` to a tree that keeps the order of its fields.
///
/// # Errors
/// Fails if `value` cannot be represented as JSON, such as a map whose keys are not strings.
pub fn to_node(value: &impl Serialize) -> serde_json::Result<Node> {
    serde_json::from_str(&serde_json::to_string(value)?)
}

/// Serializes `value` as a YAML document in block style.
///
/// # Errors
/// Fails if `value` cannot be represented as JSON, such as a map whose keys are not strings.
pub fn to_string(value: &impl Serialize) -> serde_json::Result<String> {
    Ok(write(&to_node(value)?))
}

#[cfg(test)]
mod tests;
