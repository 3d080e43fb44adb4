//! The bounds for the numbers that a member submits.
//!
//! The check walks the JSON form and takes the unit from a field's name, so a new field has a bound
//! from the start. The validation of a type may set a closer one.

use crate::{Verdict, require};
use serde_json::Value;
use std::collections::BTreeSet;
use text::quantity::parse_bytes;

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
/// The bound for open files and pending signals, which is the kernel's default for `fs.nr_open`.
const HANDLES_MAX: u64 = 1 << 20;
/// The bound for the bytes of one log file, queue or buffer.
const BUFFER_MAX: u64 = 1 << 30;
/// The shortest interval of all policies applies to a store, whose upkeep makes all backups wait.
const VERIFY_MS_MIN: u64 = 24 * 3_600_000;
/// Each rotation renames all files of a log.
const LOG_FILES_MAX: u64 = 100;
/// Most sysctls are an `int` in the kernel.
const SYSCTL_MAX: u64 = (1 << 31) - 1;
/// The highest number of a CPU in Linux.
const CPU_MAX: u64 = 8191;

/// Returns the smallest and the largest magnitude of a field, apart from 0.
fn bounds(field: &str) -> (u64, u64) {
    match field {
        "stop_grace_ms" => (0, STOP_GRACE_MS_MAX),
        "verify_ms" => (VERIFY_MS_MIN, DURATION_MS_MAX),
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
        Value::Null | Value::Bool(_) => Ok(()),
        Value::String(text) => check_text(path, text),
        Value::Array(items) => {
            // An item of an operator may have moved.
            let kept = BTreeSet::from_iter(before.as_array().into_iter().flatten().map(Value::to_string));
            let mut changed = items.iter().enumerate().filter(|(_, item)| !kept.contains(&item.to_string()));
            changed.try_for_each(|(index, item)| check(path, item, &before[index]))
        }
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

/// Checks the numbers in the texts that reach the kernel or a log driver.
fn check_text(path: &str, text: &str) -> Verdict {
    let Some(field) = path.strip_prefix("spec.template.") else { return Ok(()) };
    let within = |number: &str, min: u64, max: u64| {
        let fits = parse_bytes(number).is_ok_and(|size| (min..=max).contains(&size));
        require(fits, "number", format_args!("{path} has {text:?}; use a decimal value from {min} to {max}"))
    };
    // The kernel also reads hexadecimal numbers, so each word that begins with a digit must parse.
    let all_up_to = |max: u64| {
        let words = text.split(|character: char| !character.is_ascii_alphanumeric());
        let mut numbers = words.filter(|word| word.starts_with(|first: char| first.is_ascii_digit()));
        numbers.try_for_each(|number| within(number, 0, max))
    };
    let (name, value) = text.split_once('=').unwrap_or_default();
    match (field, name) {
        ("ulimits", "nofile" | "sigpending") => value.split(':').try_for_each(|limit| within(limit, 0, HANDLES_MAX)),
        ("ulimits", "msgqueue") => value.split(':').try_for_each(|limit| within(limit, 0, BUFFER_MAX)),
        // Cgroups limit these resources, or they are unlimited by default. So -1 passes.
        ("ulimits", _) => all_up_to(AMOUNT_MAX),
        // A tmpfs and a log take 0 for no limit.
        ("mounts.options", "size") => match value.strip_suffix('%') {
            Some(percent) => within(percent, 1, 100),
            None => within(value, 1, AMOUNT_MAX),
        },
        ("mounts.options", "nr_inodes") => within(value, 1, COUNT_MAX),
        ("mounts.options", _) => all_up_to(bounds(name).1),
        ("logging.options.max-size" | "logging.options.max-buffer-size", _) => within(text, 1024, BUFFER_MAX),
        ("logging.options.max-file", _) => within(text, 1, LOG_FILES_MAX),
        _ if field.starts_with("resources.limits.cpuset_") => all_up_to(CPU_MAX),
        _ if field.starts_with("sysctls.kernel.shm") => all_up_to(AMOUNT_MAX),
        _ if field.starts_with("sysctls.") => all_up_to(SYSCTL_MAX),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shared_store_is_verified_at_most_daily() {
        let fits = |ms: u64| check("spec.backup.verify_ms", &ms.into(), &Value::Null).is_ok();
        assert_eq!([0, 1_000, VERIFY_MS_MIN].map(fits), [true, false, true]);
    }
}
