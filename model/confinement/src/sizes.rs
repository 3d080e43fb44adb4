//! The bounds for the parts of a spec whose cost exceeds their own size.

use crate::{Verdict, require};
use service::{Placeholder, ServiceSpec, walk_placeholders};
use std::collections::BTreeMap;

/// Maximum size of the labels that placeholders insert into the environment.
const ENV_BYTES_MAX: usize = 64 << 10;
/// The bound for the host name and for all mounts, which every member expands for each replica.
const NAMES_BYTES_MAX: usize = 4 << 10;
/// No valid name of a service is longer.
const NAME_BYTES_MAX: usize = 255;
/// Placement compares two nodes by each preference.
const PREFERENCES_MAX: usize = 16;
/// Each replica renders and follows its own templates.
const TEMPLATES_MAX: usize = 32;
/// The bound for one option of a log driver, and for the attributes that each line repeats.
const LOG_BYTES_MAX: usize = 2 << 10;
/// Maximum number of a job's rare expressions. Each node searches their times when it reads a row.
const RARE_MAX: usize = 4;
/// The search for a rare time takes up to this many times as long as a usual one.
const RARE_POINTS: usize = 100;

/// Checks the attributes of a container's log lines, whose values can come from its image.
pub fn check_log_attributes(attributes: &BTreeMap<String, String>) -> Verdict {
    let bytes: usize = attributes.iter().map(|(name, value)| name.len() + value.len()).sum();
    require(
        bytes <= LOG_BYTES_MAX,
        "logging.options",
        format_args!("tag, labels and env add {bytes} bytes to each line; use at most {LOG_BYTES_MAX}"),
    )
}

/// Returns the scheduler's cost for the times of a job.
#[must_use]
pub fn schedule_points(spec: &ServiceSpec) -> usize {
    expressions(spec).map(|text| if is_rare(text) { RARE_POINTS } else { 1 }).sum()
}

fn expressions(spec: &ServiceSpec) -> impl Iterator<Item = &String> {
    spec.schedule.iter().flat_map(|schedule| &schedule.cron)
}

/// Returns true if the next time of a cron expression can be decades away: it names years, or
/// single weekdays of certain months.
fn is_rare(expression: &str) -> bool {
    let is_set = |field: &str| !matches!(field, "*" | "?");
    let fields: Vec<&str> = expression.split_whitespace().take(7).collect();
    let ([_, _, day, month, weekday] | [_, _, _, day, month, weekday, ..]) = fields[..] else { return false };
    let is_single = weekday.contains(['#', '+', 'L', 'l']) || (is_set(day) && is_set(weekday));
    fields.get(6).copied().is_some_and(is_set) || (is_set(month) && is_single)
}

/// Checks the sizes without expanding a text.
pub(crate) fn check(spec: &ServiceSpec) -> Verdict {
    // Placeholders insert the name too, and this check precedes the spec's validation.
    require(spec.name.len() <= NAME_BYTES_MAX, "name", "it is too long; choose a shorter one")?;
    let container = &spec.template.container;
    let mounts = container.mounts.iter();
    let paths = mounts
        .flat_map(|mount| [&mount.source, &mount.target, &mount.subpath].into_iter().chain(&mount.driver_options));
    let templates = spec.template.files.iter().filter(|file| file.rendering.is_some());
    // The next backup is searched for each replica.
    let is_regular = spec.backup.as_ref().is_none_or(|policy| !is_rare(&policy.schedule));
    require(is_regular, "backup.schedule", "it names years, or single weekdays of certain months; leave these out")?;
    let rare = expressions(spec).filter(|text| is_rare(text));
    let longest_option = container.logging.options.values().map(String::len).max().unwrap_or(0);
    let bytes = "bytes of inserted labels";
    for (field, amount, limit, unit) in [
        ("env", inserted(spec, &container.env), ENV_BYTES_MAX, bytes),
        ("hostname", inserted(spec, [&container.hostname]), NAMES_BYTES_MAX, bytes),
        ("mounts", inserted(spec, paths), NAMES_BYTES_MAX, bytes),
        ("placement.preferences", spec.placement.preferences.len(), PREFERENCES_MAX, "entries"),
        ("configs", templates.count(), TEMPLATES_MAX, "templates"),
        ("logging.options", longest_option, LOG_BYTES_MAX, "bytes in one value"),
        ("schedule.cron", rare.count(), RARE_MAX, "entries with years, or single weekdays of certain months"),
    ] {
        require(amount <= limit, field, format_args!("it has {amount} {unit}; use at most {limit}"))?;
    }
    Ok(())
}

fn inserted<'a>(spec: &ServiceSpec, texts: impl IntoIterator<Item = &'a String>) -> usize {
    let mut bytes = 0_usize;
    for text in texts {
        // An expansion stops at an invalid placeholder too.
        let _ = walk_placeholders(text, |_, placeholder| {
            if let Some(Placeholder::ServiceLabel(key)) = placeholder {
                bytes = bytes.saturating_add(spec.labels.get(key).map_or(0, String::len));
            }
        });
    }
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_expressions_with_distant_times_are_rare() {
        assert!(["0 0 * 2 MON#5", "0 0 0 29 2 +MON", "0 0 0 1 1 * 2090"].into_iter().all(is_rare));
        assert!(!["@yearly", "0 0 * * MON#1", "0 9 * JUL 1-5", "0 0 0 1 1 ? *"].into_iter().any(is_rare));
    }

    #[test]
    fn a_log_tag_is_bounded() {
        for (bytes, fits) in [(100, true), (LOG_BYTES_MAX + 1, false)] {
            let mut spec = ServiceSpec::new("web", "a");
            spec.template.container.logging.options.insert("tag".to_owned(), "a".repeat(bytes));
            assert_eq!(check(&spec).is_ok(), fits);
            assert_eq!(check_log_attributes(&spec.template.container.logging.options).is_ok(), fits);
        }
    }
}
