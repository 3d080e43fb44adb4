//! Prometheus's lists of rules and alerts. Readers may see all of their content.

use super::{Form, success};
use crate::backend::Backend;
use crate::call::Call;
use crate::reply::Answer;
use alerts::Alert;
use client::view::{RuleGroupView, RuleKind, RuleView};
use client::{Problem, request};
use serde_json::{Value, json};

pub(super) async fn alerts(backend: Backend, call: Call) -> Answer {
    let views = match &backend {
        Backend::Node(node) => node.operations.answer(&call.principal, request::AlertList).await?.into_value()?,
        Backend::Host { .. } => Vec::new(),
    };
    Ok(success(&json!({"alerts": views.iter().map(|view| alert(&view.alert)).collect::<Value>()})))
}

pub(super) async fn rules(backend: Backend, call: Call) -> Answer {
    let form = Form::of_query(&call)?;
    let wants_records = match form.get("type") {
        None => None,
        Some(kind @ ("alert" | "record")) => Some(kind == "record"),
        Some(_) => return Err(Problem::bad_request("`type` must be `alert` or `record`")),
    };
    let files = match &backend {
        Backend::Node(node) => node.operations.answer(&call.principal, request::RuleFileList).await?.into_value()?,
        Backend::Host { .. } => Vec::new(),
    };
    let allows = |parameter, name: &str| form.get(parameter).is_none() || form.all(parameter).any(|each| each == name);
    let mut groups = Vec::new();
    for file in files.into_iter().filter(|file| allows("file[]", &file.name)) {
        for mut view in file.groups.into_iter().filter(|group| allows("rule_group[]", &group.name)) {
            view.rules.retain(|rule| wants_records.is_none_or(|wanted| wanted == (rule.kind == RuleKind::Record)));
            view.rules.retain(|rule| allows("rule_name[]", &rule.name));
            let has_alerts = form.get("exclude_alerts") != Some("true");
            groups.extend((!view.rules.is_empty()).then(|| group(&file.name, &view, has_alerts)));
        }
    }
    Ok(success(&json!({"groups": groups})))
}

fn group(file: &str, group: &RuleGroupView, has_alerts: bool) -> Value {
    let evaluations = || group.rules.iter().filter_map(|rule| rule.evaluation.as_ref());
    json!({
        "name": group.name,
        "file": file,
        "interval": seconds(group.interval_ms),
        "limit": group.limit,
        "evaluationTime": evaluations().map(|last| seconds(last.took_ms)).fold(0.0, |sum, took| sum + took),
        "lastEvaluation": time(evaluations().map(|last| last.at_ms).max().unwrap_or(0)),
        "rules": group.rules.iter().map(|view| rule(view, has_alerts)).collect::<Value>(),
    })
}

fn rule(rule: &RuleView, has_alerts: bool) -> Value {
    let last = rule.evaluation.as_ref();
    let error = last.and_then(|last| last.error.as_ref());
    let mut document = json!({
        "type": if rule.kind == RuleKind::Record { "recording" } else { "alerting" },
        "name": rule.name,
        "query": rule.query,
        "labels": rule.labels,
        "health": last.map_or("unknown", |_| if error.is_some() { "err" } else { "ok" }),
        "evaluationTime": seconds(last.map_or(0, |last| last.took_ms)),
        "lastEvaluation": time(last.map_or(0, |last| last.at_ms)),
    });
    if let Some(error) = error {
        document["lastError"] = json!(error);
    }
    if rule.kind != RuleKind::Record {
        document["state"] =
            rule.alerts.iter().map(Alert::state).max().map_or_else(|| json!("inactive"), |state| json!(state));
        document["duration"] = json!(seconds(rule.for_ms));
        document["keepFiringFor"] = json!(seconds(rule.keep_firing_for_ms));
        document["annotations"] = json!(rule.annotations);
        document["alerts"] = rule.alerts.iter().filter(|_| has_alerts).map(alert).collect();
    }
    document
}

fn alert(alert: &Alert) -> Value {
    json!({
        "labels": alert.labels,
        "annotations": super::without_logs(&alert.annotations),
        "state": alert.state(),
        "activeAt": time(alert.active_ms),
        "value": alert.value,
    })
}

fn seconds(millis: i64) -> f64 {
    millis as f64 / 1e3
}

fn time(millis: i64) -> String {
    text::time::rfc3339(millis.max(0).unsigned_abs().saturating_mul(1_000_000))
}
