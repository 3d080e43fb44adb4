//! The bounds for the parts of a spec whose cost exceeds their own size.

use crate::{Verdict, require};
use container::{Mount, MountKind};
use service::{Placeholder, STACK_LABEL, ServiceSpec, walk_placeholders};
use std::collections::BTreeMap;

/// The beginning of the labels that name the service's own ports in DNS.
pub(crate) const SRV_LABEL: &str = "shoal.srv.";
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

/// Maximum number of a service's volumes. Each can take a place in the host's table of mounts.
const VOLUMES_MAX: usize = 32;
/// Maximum number of a project's volumes, where each replica's counts. Every member has their rows.
pub const REPLICA_VOLUMES_MAX: usize = 4_096;
/// Maximum number of variables and labels `SERVICE_*`. The catalog reads them for each replica.
const CATALOG_SETTINGS_MAX: usize = 256;

/// A cost that a service has on every member, and its limit for all services of a project.
#[derive(Debug, Clone, Copy)]
pub struct Share {
    /// The field that a refusal names.
    field: &'static str,
    /// The unit in the plural, for messages.
    pub unit: &'static str,
    pub cost: fn(&ServiceSpec) -> usize,
    pub limit: usize,
}

/// The costs that are products of several fields, and so exceed the size of a spec.
pub const SHARES: [Share; 4] = [
    Share { field: "schedule.cron", unit: "points of schedules", cost: schedule_points, limit: 2_500 },
    Share { field: "mounts", unit: "volumes in all replicas", cost: replica_volumes, limit: REPLICA_VOLUMES_MAX },
    Share { field: "networks", unit: "names and ports in all networks", cost: dns_records, limit: 20_000 },
    // Each choice of networks has its own packet filters, of about 1.5 KB for each network.
    Share {
        field: "networks",
        unit: "networks in all services",
        cost: |spec| spec.template.overlays.len(),
        limit: 2_500,
    },
];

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
fn schedule_points(spec: &ServiceSpec) -> usize {
    expressions(spec).map(|text| if is_rare(text) { RARE_POINTS } else { 1 }).sum()
}

fn replica_volumes(spec: &ServiceSpec) -> usize {
    let replicas = spec.replicas().max(spec.autoscale.as_ref().map(|autoscale| autoscale.max)).unwrap_or(1);
    named_volumes(spec).count().saturating_mul(replicas.max(1) as usize)
}

fn named_volumes(spec: &ServiceSpec) -> impl Iterator<Item = &Mount> {
    volumes(spec).filter(|mount| !mount.source.is_empty())
}

fn volumes(spec: &ServiceSpec) -> impl Iterator<Item = &Mount> {
    spec.template.container.mounts.iter().filter(|mount| mount.kind == MountKind::Volume)
}

/// Each network has its own zone, with all names and ports of the service.
fn dns_records(spec: &ServiceSpec) -> usize {
    let common = 1 + spec.aliases.len() + spec.ports.len() + named_ports(spec).count();
    spec.template.overlays.values().map(|own| common + own.aliases.len()).sum()
}

fn named_ports(spec: &ServiceSpec) -> impl Iterator<Item = &String> {
    label_keys(spec).filter(|key| key.starts_with(SRV_LABEL))
}

fn label_keys(spec: &ServiceSpec) -> impl Iterator<Item = &String> {
    spec.labels.keys().chain(spec.template.container.labels.keys())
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
    let stacks = [&spec.labels, &container.labels].into_iter().filter_map(|labels| labels.get(STACK_LABEL));
    let longest_label = named_ports(spec).chain(stacks).map(String::len).max().unwrap_or(0);
    let longest_volume = named_volumes(spec).map(|mount| mount.source.len()).max().unwrap_or(0);
    let settings = label_keys(spec).chain(&container.env).filter(|name| name.starts_with("SERVICE_"));
    let bytes = "bytes of inserted labels";
    let shares = SHARES.map(|share| (share.field, (share.cost)(spec), share.limit, share.unit));
    for (field, amount, limit, unit) in [
        ("env", inserted(spec, &container.env), ENV_BYTES_MAX, bytes),
        ("hostname", inserted(spec, [&container.hostname]), NAMES_BYTES_MAX, bytes),
        ("mounts", inserted(spec, paths), NAMES_BYTES_MAX, bytes),
        ("placement.preferences", spec.placement.preferences.len(), PREFERENCES_MAX, "entries"),
        ("configs", templates.count(), TEMPLATES_MAX, "templates"),
        ("logging.options", longest_option, LOG_BYTES_MAX, "bytes in one value"),
        ("schedule.cron", rare.count(), RARE_MAX, "entries with years, or single weekdays of certain months"),
        ("labels", longest_label, NAME_BYTES_MAX, "bytes in the name of a stack or a port"),
        ("labels", settings.count(), CATALOG_SETTINGS_MAX, "variables and labels that begin with SERVICE_"),
        ("mounts", longest_volume, NAME_BYTES_MAX, "bytes in the name of a volume"),
        ("mounts", volumes(spec).count(), VOLUMES_MAX, "volumes"),
    ]
    .into_iter()
    .chain(shares)
    {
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

    #[test]
    fn products_of_fields_are_bounded() {
        use serde_json::{Value, json};
        let refusal = |fields: Value| {
            let mut spec = json!(ServiceSpec::new("web", "a"));
            for (pointer, value) in fields.as_object().unwrap() {
                *pointer.split('.').fold(&mut spec, |parent, key| &mut parent[key]) = value.clone();
            }
            check(&serde_json::from_value(spec).unwrap()).err().map(|refusal| refusal.to_string()).unwrap_or_default()
        };
        let mounts = |count: usize| vec![json!({"kind": "volume", "source": "a", "target": "/a"}); count];
        let networks = Value::from_iter((0..64).map(|number| (format!("n{number}"), json!({}))));
        let long = "a".repeat(256);
        let scaled = |replicas: u32| json!(service::Mode::Replicated { replicas });
        assert_eq!(refusal(json!({"template.mounts": mounts(2), "mode": scaled(2_048)})), "");
        for (fields, expected) in [
            (json!({"template.mounts": mounts(2), "mode": scaled(2_049)}), "volumes in all replicas"),
            (json!({"template.mounts": mounts(33)}), "33 volumes"),
            (json!({"template.overlays": networks, "aliases": vec!["a"; 400]}), "in all networks"),
            (json!({"labels": {STACK_LABEL: long}}), "name of a stack"),
            (json!({"labels": {format!("{SRV_LABEL}{long}"): "80"}}), "or a port"),
            (json!({"template.env": vec!["SERVICE_A=1"; 257]}), "SERVICE_"),
        ] {
            assert!(refusal(fields).contains(expected), "{expected}");
        }
    }
}
