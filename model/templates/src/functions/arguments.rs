//! The arguments of a call, with their conversions.

use super::Effort;
use crate::OUTPUT_BYTES_MAX;
use serde_json::{Map, Value};
use std::fmt::Display;
use text::template::{MAP_BYTES, TemplateError};

/// Maximum memory of the maps that one call creates. The engine counts them only afterwards.
pub(super) const MAPS_BYTES_MAX: usize = 64 << 20;
/// Maximum size of the arguments of one call after escaping.
const ESCAPED_BYTES_MAX: usize = 2 * OUTPUT_BYTES_MAX;

/// A call of the function `name`.
pub(crate) struct Arguments<'a> {
    pub(crate) name: &'a str,
    pub(crate) values: Vec<Value>,
    pub(crate) effort: &'a Effort,
}

impl Arguments<'_> {
    pub(crate) fn fail(&self, reason: impl Display) -> TemplateError {
        TemplateError(format!("{}: {reason}", self.name))
    }

    /// Returns the arguments if there are exactly `N`.
    pub(super) fn exactly<const N: usize>(&self) -> Result<&[Value; N], TemplateError> {
        let wrong = |_| self.fail(format!("expected {N} arguments, found {}", self.values.len()));
        self.values.as_slice().try_into().map_err(wrong)
    }

    /// Returns the arguments if they are exactly `N` texts.
    pub(crate) fn texts<const N: usize>(&self) -> Result<[&str; N], TemplateError> {
        let mut texts = [""; N];
        for (text, value) in texts.iter_mut().zip(self.exactly::<N>()?) {
            *text = self.text(value)?;
        }
        Ok(texts)
    }

    pub(super) fn text<'v>(&self, value: &'v Value) -> Result<&'v str, TemplateError> {
        value.as_str().ok_or_else(|| self.fail("expected a text"))
    }

    /// Converts a list. The results of a missing map key count as empty lists.
    pub(super) fn list<'v>(&self, value: &'v Value) -> Result<&'v [Value], TemplateError> {
        match value {
            Value::Array(items) => Ok(items),
            _ if value.is_null() || value == "" => Ok(&[]),
            _ => Err(self.fail("expected a list")),
        }
    }

    pub(super) fn map<'v>(&self, value: &'v Value) -> Result<&'v Map<String, Value>, TemplateError> {
        value.as_object().ok_or_else(|| self.fail("expected a map"))
    }

    /// Converts a whole number, which may also be a text or the result of `parseJSON`.
    pub(super) fn integer(&self, value: &Value) -> Result<i64, TemplateError> {
        let text = value.as_str().map(str::to_owned).or_else(|| Some(value.as_f64()?.to_string()));
        value.as_i64().or_else(|| text?.parse().ok()).ok_or_else(|| self.fail("expected a whole number"))
    }

    /// Fails if the arguments are too large for a function or an error message to escape them.
    pub(crate) fn check_escaped(&self) -> Result<(), TemplateError> {
        let bytes: usize = self.values.iter().map(escaped_bytes).sum();
        if bytes > ESCAPED_BYTES_MAX { Err(self.fail("the arguments are too large")) } else { Ok(()) }
    }

    /// Fails if `count` new maps or lists take too much memory.
    pub(super) fn check_maps(&self, count: usize) -> Result<(), TemplateError> {
        if count > MAPS_BYTES_MAX / MAP_BYTES { Err(self.fail("the result is too large")) } else { Ok(()) }
    }

    /// Fails if a result would hold `count` pieces of `bytes` each, and that is too large.
    pub(super) fn check_size(&self, count: usize, bytes: usize) -> Result<(), TemplateError> {
        if count.saturating_mul(bytes) > OUTPUT_BYTES_MAX { Err(self.fail("the result is too large")) } else { Ok(()) }
    }
}

/// Estimates the size of the texts and numbers in `value` as JSON, as HTML or in quotes.
fn escaped_bytes(value: &Value) -> usize {
    let of_byte = |byte: u8| -> usize {
        match byte {
            b'\n' | b'\t' | b'\\' => 2,
            _ if byte.is_ascii_control() || matches!(byte, b'"' | b'\'' | b'&' | b'<' | b'>') => 6,
            _ if byte.is_ascii() => 1,
            _ => 3,
        }
    };
    let of_text = |text: &str| -> usize { text.bytes().map(of_byte).sum() };
    match value {
        Value::String(text) => of_text(text),
        Value::Array(items) => items.iter().map(escaped_bytes).sum(),
        Value::Object(map) => map.iter().map(|(key, item)| of_text(key) + escaped_bytes(item)).sum(),
        // JSON prints all digits of such a number.
        Value::Number(number) if number.is_f64() => number.as_f64().unwrap_or(0.0).to_string().len(),
        Value::Null | Value::Bool(_) | Value::Number(_) => 0,
    }
}
