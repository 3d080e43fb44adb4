//! The functions that parse numbers and compute with them.

use super::Arguments;
use serde_json::Value;
use text::template::{TemplateError, float};

pub(super) const NAMES: &str =
    "add divide maximum minimum modulo multiply parseBool parseFloat parseInt parseUint subtract";

pub(super) fn call(arguments: &Arguments<'_>) -> Result<Value, TemplateError> {
    if arguments.name.starts_with("parse") {
        let [text] = arguments.texts()?;
        // The message omits the text, because readers see conditions and a variable may be secret.
        return parse(arguments.name, text).ok_or_else(|| arguments.fail("invalid value"));
    }
    // The left operand comes last, so that it can be piped: `10 | divide 2`.
    let [right, left] = arguments.exactly()?;
    compute(arguments, arguments.name, left, right)
}

/// Applies the operation `name`. The result is whole if both operands are.
pub(super) fn compute(
    arguments: &Arguments<'_>,
    name: &str,
    left: &Value,
    right: &Value,
) -> Result<Value, TemplateError> {
    if let Some((left, right)) = left.as_i64().zip(right.as_i64()) {
        let result = match name {
            "add" => left.checked_add(right),
            "subtract" => left.checked_sub(right),
            "multiply" => left.checked_mul(right),
            "divide" => left.checked_div(right),
            "modulo" => left.checked_rem(right),
            "minimum" => Some(left.min(right)),
            _ => Some(left.max(right)),
        };
        return result.map(Value::from).ok_or_else(|| arguments.fail("overflow, or division by zero"));
    }
    let (left, right) = left.as_f64().zip(right.as_f64()).ok_or_else(|| arguments.fail("expected numbers"))?;
    Ok(float::value(match name {
        "add" => left + right,
        "subtract" => left - right,
        "multiply" => left * right,
        "divide" => left / right,
        "modulo" => return Err(arguments.fail("expected whole numbers")),
        "minimum" => left.min(right),
        _ => left.max(right),
    }))
}

/// Parses a text. An empty one gives zero or false.
fn parse(name: &str, text: &str) -> Option<Value> {
    let text = if text.is_empty() { "0" } else { text };
    match name {
        "parseBool" => text::boolean(text).map(Value::from),
        "parseFloat" => text.parse().ok().map(float::value),
        "parseInt" => text.parse::<i64>().ok().map(Value::from),
        _ => text.parse::<u64>().ok().map(Value::from),
    }
}
