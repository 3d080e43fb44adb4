//! Prometheus's HTTP API for queries. `docs/reference/promql.md` lists the differences.

mod json;
mod parameters;

use super::{Form, respond, success};
use crate::backend::Backend;
use crate::call::Call;
use crate::reply::Answer;
use client::{Problem, request};
use fleet::promql::problem;
use observe::select::Want;
use observe::series::{Millis, NAME};
use parameters::{duration, label_name, limit, now, time};
use promql::{LabelSet, Range, Value};
use serde_json::json;
use std::collections::HashMap;
use std::time::Duration;
use text::prometheus::{Line, parse};

/// The version of Prometheus whose answers the tests compare with ours. Grafana chooses its
/// requests by it.
const VERSION: &str = "3.5.0";
/// The metadata lists the metrics that had samples this recently.
const METADATA_RANGE_MS: Millis = 3_600_000;

pub(super) async fn query(backend: Backend, call: Call) -> Answer {
    let form = Form::of_query_and_body(&call)?;
    let range = Range::instant(time(&form, "time")?.unwrap_or_else(now));
    evaluate(&backend, &call, &form, range).await
}

pub(super) async fn query_range(backend: Backend, call: Call) -> Answer {
    let form = Form::of_query_and_body(&call)?;
    let start = time(&form, "start")?.ok_or_else(|| missing("start"))?;
    let end = time(&form, "end")?.ok_or_else(|| missing("end"))?;
    let step = duration(&form, "step")?.ok_or_else(|| missing("step"))?;
    evaluate(&backend, &call, &form, Range::new(start, end, step).map_err(problem)?).await
}

async fn evaluate(backend: &Backend, call: &Call, form: &Form, range: Range) -> Answer {
    let text = form.get("query").ok_or_else(|| missing("query"))?;
    let lookback = duration(form, "lookback_delta")?.filter(|lookback| *lookback > 0);
    let range = lookback.map_or(range, |lookback| range.with_lookback(lookback));
    let timeout = duration(form, "timeout")?.map(|timeout| Duration::from_millis(timeout.max(0).unsigned_abs()));
    let limit = limit(form)?;
    let party = backend.party(call);
    let encode = move |answer| json::answer(answer, range.end(), limit, party);
    Ok(respond(200, monitoring::query(backend.fleet(), &call.principal, text, range, timeout, encode).await??))
}

pub(super) async fn series(backend: Backend, call: Call) -> Answer {
    let form = Form::of_query_and_body(&call)?;
    form.get("match[]").ok_or_else(|| missing("match[]"))?;
    find(&backend, &call, &form, Want::Series).await
}

pub(super) async fn labels(backend: Backend, call: Call) -> Answer {
    find(&backend, &call, &Form::of_query_and_body(&call)?, Want::Names).await
}

pub(super) async fn label_values(backend: Backend, call: Call) -> Answer {
    let name = label_name(call.input.path.get("name").unwrap_or_default());
    find(&backend, &call, &Form::of_query(&call)?, Want::Values(name)).await
}

async fn find(backend: &Backend, call: &Call, form: &Form, want: Want) -> Answer {
    let selectors = form.all("match[]").map(str::to_owned).collect();
    let range = (time(form, "start")?.unwrap_or(0), time(form, "end")?.unwrap_or(Millis::MAX));
    let limit = limit(form)?;
    let are_words = want != Want::Series;
    let party = backend.party(call);
    let encode = move |found, warnings| json::list(found, are_words, warnings, limit, party);
    Ok(respond(200, monitoring::find_series(backend.fleet(), &call.principal, selectors, range, want, encode).await??))
}

/// Describes the stored metrics with the types and help texts that `/metrics` has for them.
pub(super) async fn metadata(backend: Backend, call: Call) -> Answer {
    let form = Form::of_query(&call)?;
    let only = form.get("metric").map(str::to_owned);
    // A negative limit means none.
    let limit = form.get("limit").and_then(|limit| limit.parse().ok()).unwrap_or(usize::MAX);
    // A project member may not read the host's page, and gets the names without help texts.
    let page = match call.principal.rights.mesh {
        Some(_) => backend.operations().answer(&call.principal, request::NodeMetrics).await?.into_value()?.0,
        None => String::new(),
    };
    let party = backend.party(&call);
    let encode = move |names: Vec<LabelSet>, warnings: Vec<String>| {
        let names = names.iter().map(LabelSet::name).filter(|name| only.as_ref().is_none_or(|only| only == name));
        json::object(describe(names.take(limit), &page), &warnings, party).map(|json| respond(200, json))
    };
    let range = (now() - METADATA_RANGE_MS, Millis::MAX);
    monitoring::find_series(backend.fleet(), &call.principal, Vec::new(), range, Want::Values(NAME.to_owned()), encode)
        .await?
}

fn describe<'a>(
    names: impl Iterator<Item = &'a str>,
    page: &str,
) -> impl Iterator<Item = (&'a str, serde_json::Value)> {
    let mut helps = HashMap::new();
    let mut kinds = HashMap::new();
    for line in parse(page).flatten() {
        match line {
            Line::Help { name, text } => helps.insert(name, text),
            Line::Type { name, kind } => kinds.insert(name, kind),
            Line::Sample(_) => None,
        };
    }
    let entry = move |name: &'a str| {
        let by_name = ["_total", "_count", "_sum", "_bucket"].iter().any(|end| name.ends_with(end));
        let kind = kinds.get(name).copied().unwrap_or(if by_name { "counter" } else { "unknown" });
        let help = helps.get(name).copied().unwrap_or_default();
        (name, json!([{"type": kind, "help": help, "unit": ""}]))
    };
    names.map(entry)
}

/// Lists each current series `up` as a target: the nodes, and the programs that they scrape.
pub(super) async fn targets(backend: Backend, call: Call) -> Answer {
    let is_wanted = Form::of_query(&call)?.get("state") != Some("dropped");
    let party = backend.party(&call);
    let encode = move |answer: promql::Answer| match answer.value {
        Value::Vector(all) if is_wanted => json::targets(&all, &answer.warnings, party),
        _ => json::targets(&[], &[], party),
    };
    Ok(respond(
        200,
        monitoring::query(backend.fleet(), &call.principal, "up", Range::instant(now()), None, encode).await??,
    ))
}

/// No exemplars are stored.
pub(super) async fn exemplars(_: Backend, _: Call) -> Answer {
    Ok(success(&json!([])))
}

/// Grafana takes a server for Mimir if this answer has `features`.
pub(super) async fn build_info(_: Backend, _: Call) -> Answer {
    let revision = concat!("shoal-", env!("CARGO_PKG_VERSION"));
    let data = json!({
        "version": VERSION, "revision": revision, "branch": "", "buildUser": "", "buildDate": "", "goVersion": "",
    });
    Ok(success(&data))
}

/// Answers the checks of health, and the request for the page of rules by which Grafana before 8.5
/// recognises Prometheus.
pub(super) async fn ready(_: Backend, _: Call) -> Answer {
    Ok(crate::reply::build(200, "text/plain; charset=utf-8", "shoal is ready.\n".into()))
}

fn missing(name: &str) -> Problem {
    Problem::bad_request(format!("invalid parameter \"{name}\": it is missing"))
}
