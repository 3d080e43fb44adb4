//! Alerting and recording rules: their files, their results, and the life of an alert.
//!
//! [`parse`] reads a file. After a node has run a rule's query, [`Rule::alerts`] turns the samples
//! into alerts, and [`lifecycle::plan`] compares them with the stored ones.

mod file;
mod functions;
pub mod lifecycle;
mod template;

pub use file::{CheckSearch, FILE_BYTES_MAX, duration, parse};
pub use template::Queries;

use crate::alert::{ALERTNAME, Alert, Fingerprint};
use lifecycle::{LABEL_BYTES_MAX, label_bytes};
use promql::series::{Labels, Millis, NAME};
use promql::{Number, Query};
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use template::Expander;

/// The name of the rule file that every mesh has.
pub const BUILTIN_NAME: &str = "builtin";
/// The text of that file, unless an operator has replaced it.
pub const BUILTIN: &str = include_str!("rule/builtin.yml");
/// The most alerts that one evaluation of a rule may find. Each is a row on every node.
pub const ALERTS_MAX: usize = 500;

/// One series of an instant query.
pub type Sample = (Labels, f64);

/// Rules that one node evaluates in order, all for the same time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Group {
    pub name: String,
    pub interval_ms: Millis,
    /// The queries ask for a time this far in the past.
    pub query_offset_ms: Millis,
    /// The number of series above which a rule fails, or 0.
    pub limit: usize,
    pub rules: Vec<Rule>,
}

/// An alerting or recording rule.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rule {
    /// A hash of the name and the labels, unique within the group. Alerts therefore outlast a
    /// change of the expression or the annotations.
    pub id: u64,
    /// The name of the alert or of the recorded metric.
    pub name: String,
    pub kind: Kind,
    pub for_ms: Millis,
    pub keep_firing_for_ms: Millis,
    /// The labels of the group and the rule. Those of an alerting rule are templates.
    pub labels: Labels,
    pub annotations: BTreeMap<String, String>,
}

/// The question that a rule asks, and the use of the answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Kind {
    /// Each series is an alert.
    Alert(Query),
    /// More than `above` matching log lines within `within_ms` are one alert.
    Search { query: String, above: u64, within_ms: Millis },
    /// Each series is stored.
    Record(Query),
}

/// The reason why the result of a rule's query cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ResultError {
    #[error("it finds {count} series, more than the limit of {limit}; aggregate them with sum by (…)")]
    TooMany { count: usize, limit: usize },
    #[error("two series have equal labels after the rule's labels are applied")]
    Duplicate,
    #[error("the labels of an alert take more than {LABEL_BYTES_MAX} bytes")]
    LongLabels,
}

/// The result of [`Rule::alerts`].
#[derive(Debug, Default)]
pub struct Expanded {
    pub alerts: Vec<(Fingerprint, Alert)>,
    /// The labels of the first sample that gave no alert, and the reason.
    pub skipped: Option<(Labels, ResultError)>,
}

impl Rule {
    /// Returns the alerts of `samples`, as first seen at `now`. Unlike Prometheus, it skips a
    /// sample whose labels identify no alert, because any scraped program can export one.
    pub fn alerts(&self, samples: &[Sample], now: Millis, queries: &Queries) -> Expanded {
        let label_templates = Expander::new(&self.labels, queries);
        let annotation_templates = Expander::new(&self.annotations, queries);
        let mut alerts = BTreeMap::new();
        let mut skipped = None;
        for sample in samples {
            let mut labels = sample.0.clone();
            labels.remove(NAME);
            labels.extend(label_templates.expand(sample));
            labels.insert(ALERTNAME.to_owned(), self.name.clone());
            labels.retain(|_, value| !value.is_empty());
            if label_bytes(&labels) > LABEL_BYTES_MAX {
                skipped.get_or_insert_with(|| (sample.0.clone(), ResultError::LongLabels));
                continue;
            }
            let annotations = annotation_templates.expand(sample);
            let alert =
                Alert { labels, annotations, active_ms: now, fired_ms: None, value: Number(sample.1).to_string() };
            if let Entry::Vacant(place) = alerts.entry(alert.fingerprint()) {
                place.insert(alert);
            } else {
                skipped.get_or_insert_with(|| (sample.0.clone(), ResultError::Duplicate));
            }
        }
        Expanded { alerts: alerts.into_iter().collect(), skipped }
    }

    /// Returns the series that a recording rule stores for `samples`.
    ///
    /// # Errors
    /// [`ResultError`] if two get equal labels.
    pub fn records(&self, mut samples: Vec<Sample>) -> Result<Vec<Sample>, ResultError> {
        for (labels, _) in &mut samples {
            labels.extend(self.labels.clone());
            labels.insert(NAME.to_owned(), self.name.clone());
            labels.retain(|_, value| !value.is_empty());
        }
        let distinct: BTreeSet<&Labels> = samples.iter().map(|(labels, _)| labels).collect();
        if distinct.len() < samples.len() { Err(ResultError::Duplicate) } else { Ok(samples) }
    }
}

/// Returns the sample of the metric `ALERTS` for an alert.
pub fn alerts_sample(alert: &Alert) -> Sample {
    let mut labels = alert.labels.clone();
    labels.insert(NAME.to_owned(), "ALERTS".to_owned());
    labels.insert("alertstate".to_owned(), alert.state().to_string());
    (labels, 1.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rule(text: &str) -> Rule {
        let text = format!("groups: [{{name: g, labels: {{team: a, tier: b}}, rules: [{text}]}}]");
        parse(&text, &|_| Ok(())).unwrap().remove(0).rules.remove(0)
    }

    fn sample(node: &str) -> Sample {
        (Labels::from([(NAME.into(), "up".into()), ("node".into(), node.into())]), 0.0)
    }

    #[test]
    fn an_alert_has_the_labels_of_its_series_group_and_rule() {
        let rule = rule("{alert: Down, expr: up, labels: {tier: '{{ $labels.node }}', empty: '{{ $labels.x }}'}}");
        let alerts = rule.alerts(&[sample("n1")], 5, &Queries::default()).alerts;
        let labels = serde_json::json!(alerts[0].1.labels);
        assert_eq!(labels, serde_json::json!({"alertname": "Down", "node": "n1", "team": "a", "tier": "n1"}));
        assert_eq!(alerts[0].1.value, "0");
    }

    #[test]
    fn equal_or_long_labels_are_reported_and_spare_the_other_alerts() {
        let samples = [sample("n1"), sample("n2")];
        let alerts = |text| {
            let Expanded { alerts, skipped } = rule(text).alerts(&samples, 0, &Queries::default());
            (alerts.len(), skipped.unwrap().1)
        };
        assert_eq!(alerts("{alert: A, expr: up, labels: {node: x}}"), (1, ResultError::Duplicate));
        let long =
            r#"{alert: A, expr: up, labels: {a: '{{ if eq $labels.node "n1" }}{{ printf "%4096d" 1 }}{{ end }}'}}"#;
        assert_eq!(alerts(long), (1, ResultError::LongLabels));
        let records = |text| rule(text).records(samples.to_vec());
        assert_eq!(records("{record: a, expr: up, labels: {node: ''}}"), Err(ResultError::Duplicate));
        assert_eq!(records("{record: 'a:b', expr: up}").unwrap()[1].0[NAME], "a:b");
    }

    /// Returns an hour of samples of a mesh in which everything is wrong, with the labels that the
    /// store gives them. Each series has a first value and an increase for every 10 s.
    fn bad_hour() -> Vec<promql::Input> {
        let host = "instance=n1 job=node node=n1";
        let disk = "instance=n1 job=node node=n1 device=/dev/a fstype=ext4 mountpoint=/";
        let container = "instance=n1 job=cadvisor node=n1 id=/docker/1 image=a name=db";
        let route = |code| format!("instance=n1 job=shoal node=n1 route=shop service=web code={code}");
        let good = route("2xx");
        let bad = route("5xx");
        let series = [
            ("node_memory_MemAvailable_bytes", host, 10.0, 0.0),
            ("node_memory_MemTotal_bytes", host, 100.0, 0.0),
            ("node_pressure_memory_waiting_seconds_total", host, 0.0, 3.0),
            ("node_load5", host, 9.0, 0.0),
            ("machine_cpu_cores", host, 4.0, 0.0),
            ("node_filesystem_avail_bytes", disk, 1_000.0, -1.0),
            ("node_filesystem_size_bytes", disk, 2_000.0, 0.0),
            ("shoal_data_filesystem_info", disk, 1.0, 0.0),
            ("shoal_route_requests_total", good.as_str(), 0.0, 9.0),
            ("shoal_route_requests_total", bad.as_str(), 0.0, 1.0),
            ("container_oom_events_total", container, 0.0, 1.0),
            ("container_memory_working_set_bytes", container, 95.0, 0.0),
            ("container_spec_memory_limit_bytes", container, 100.0, 0.0),
            ("container_cpu_cfs_throttled_periods_total", container, 0.0, 60.0),
            ("container_cpu_cfs_periods_total", container, 0.0, 100.0),
            ("shoal_certificate_expiry_timestamp_seconds", "certificate=shop", 86_400.0, 0.0),
        ];
        let input = |(name, labels, first, step): (&str, &str, f64, f64)| {
            let pairs = labels.split(' ').filter_map(|pair| pair.split_once('=')).chain([(NAME, name)]);
            let labels: Labels = pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
            let samples = (0..=360).map(|at: i32| (Millis::from(at) * 10_000, step.mul_add(at.into(), first)));
            promql::Input { labels: (&labels).into(), samples: samples.collect(), downsampled: Vec::new() }
        };
        series.map(input).into()
    }

    #[test]
    fn every_built_in_rule_can_fire() {
        let range = promql::Range::instant(3_600_000);
        let select = |selection: &promql::Selection| -> Vec<promql::Input> {
            bad_hour().into_iter().filter(|series| selection.selector.matches(&series.labels.to_labels())).collect()
        };
        for rule in parse(BUILTIN, &|_| Ok(())).unwrap().iter().flat_map(|group| &group.rules) {
            let Kind::Alert(query) = &rule.kind else { panic!("{} is no alerting rule", rule.name) };
            let data: Vec<_> = query.selections(range).iter().map(select).collect();
            let limits = promql::Limits { samples: 100_000, is_over: &|| false };
            let value = query.evaluate(&data, range, limits).unwrap().value;
            assert!(matches!(&value, promql::Value::Vector(found) if found.len() == 1), "{}: {value:?}", rule.name);
        }
    }

    #[test]
    fn the_built_in_rules_are_valid_and_their_templates_expand() {
        for rule in parse(BUILTIN, &|_| Ok(())).unwrap().iter().flat_map(|group| &group.rules) {
            let alert = rule.alerts(&[sample("n1")], 0, &Queries::default()).alerts.remove(0).1;
            assert!(alert.labels.contains_key("severity") && alert.annotations.contains_key("next"), "{alert:?}");
            assert!(alert.annotations.values().all(|text| !text.contains("<error")), "{alert:?}");
        }
    }

    #[test]
    fn the_rule_for_routes_omits_the_errors_that_the_condition_reports() {
        let groups = parse(BUILTIN, &|_| Ok(())).unwrap();
        let Kind::Alert(query) = &groups[1].rules[0].kind else { panic!("RouteErrorRate has moved") };
        let range = promql::Range::instant(3_600_000);
        // Every answer fails: six a minute, or too few for the condition.
        for (factor, alerts) in [(1.0, 0), (0.5, 1)] {
            let mut errors = bad_hour();
            errors.retain(|series| series.labels.get("code") == "5xx");
            errors[0].samples.iter_mut().for_each(|(_, value)| *value *= factor);
            let data = vec![errors; query.selections(range).len()];
            let limits = promql::Limits { samples: 100_000, is_over: &|| false };
            let value = query.evaluate(&data, range, limits).unwrap().value;
            assert!(matches!(&value, promql::Value::Vector(found) if found.len() == alerts), "{value:?}");
        }
    }
}
