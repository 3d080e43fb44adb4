//! The bounds for the numbers that a member submits.
//!
//! The check walks the JSON form and takes the unit from a field's name, so a new field has a bound
//! from the start. The validation of a type may set a closer one.

use crate::{Verdict, require};
use serde_json::Value;

/// The longest time for which a member's container can delay its preemption or its removal.
pub const STOP_GRACE_MS_MAX: u64 = 120_000;
/// Each check costs the node a process or a connection.
const INTERVAL_MS_MIN: u64 = 100;
/// A year, which still fits into 64 bits as nanoseconds after today.
const DURATION_MS_MAX: u64 = 366 * 86_400_000;
/// The bound for bytes and billionths of a CPU. The sum for all replicas fits into 64 bits.
const AMOUNT_MAX: u64 = 1 << 44;
/// The sum of a few such numbers fits into 32 bits, and the product of two into 64.
const COUNT_MAX: u64 = 1_000_000_000;

/// Returns the smallest and the largest magnitude of a field, apart from 0.
fn bounds(field: &str) -> (u64, u64) {
    match field {
        "stop_grace_ms" => (0, STOP_GRACE_MS_MAX),
        "uid" | "gid" | "priority" => (0, u64::from(u32::MAX - 1)),
        "cpu_nanos" | "shm_size" | "memory_swap" | "memory_reservation" | "query_target" => (0, AMOUNT_MAX),
        _ if field.ends_with("_bytes") => (0, AMOUNT_MAX),
        _ if field.ends_with("interval_ms") => (INTERVAL_MS_MIN, DURATION_MS_MAX),
        _ if field.ends_with("_ms") => (0, DURATION_MS_MAX),
        _ => (0, COUNT_MAX),
    }
}

/// Checks the numbers in `value` that differ from those in `before`. `path` names the value.
pub(crate) fn check(path: &str, value: &Value, before: &Value) -> Verdict {
    match value {
        _ if value == before => Ok(()),
        Value::Null | Value::Bool(_) | Value::String(_) => Ok(()),
        Value::Array(items) => items.iter().enumerate().try_for_each(|(index, item)| check(path, item, &before[index])),
        Value::Object(fields) => {
            fields.iter().try_for_each(|(name, field)| check(&format!("{path}.{name}"), field, &before[name]))
        }
        Value::Number(number) => {
            let (min, max) = bounds(path.rsplit_once('.').map_or(path, |(_, field)| field));
            let fits =
                number.as_f64().is_some_and(|size| size == 0.0 || (min as f64..=max as f64).contains(&size.abs()));
            require(fits, "number", format_args!("{path} is {number}; use a value from {min} to {max}"))
        }
    }
}
