//! Version 2 of Alertmanager's API, for amtool and for programs that post alerts.

use super::{Form, respond};
use crate::backend::Backend;
use crate::call::Call;
use crate::reply::Answer;
use alerts::notify::{Matcher, Ms, Notice, Operator, all_match, rfc3339};
use base::party::party;
use client::payload::JSON;
use client::view::{FiringView, SilenceAsk, SilenceView};
use client::{Problem, ProblemKind, request};
use kernel::time::now_ms;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// The release of Alertmanager whose API this follows. amtool compares it with its own.
const VERSION: &str = "0.33.1";
/// The most `filter` parameters of one request. Each may be a regular expression.
const FILTERS_MAX: usize = 16;
/// The time for applying the filters to all alerts.
const FILTERED_WITHIN: Duration = Duration::from_secs(2);
/// The life that the API reports for an alert of shoal's own rules, which has no end.
const VALID_MS: Ms = 300_000;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct PostedAlert {
    labels: BTreeMap<String, String>,
    annotations: Option<BTreeMap<String, String>>,
    starts_at: Option<String>,
    ends_at: Option<String>,
    #[serde(rename = "generatorURL")]
    generator_url: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct PostedSilence {
    id: Option<String>,
    matchers: Vec<PostedMatcher>,
    starts_at: Option<String>,
    ends_at: Option<String>,
    created_by: Option<String>,
    comment: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct PostedMatcher {
    name: String,
    value: String,
    #[serde(default)]
    is_regex: bool,
    is_equal: Option<bool>,
}

pub(super) async fn status(_: Backend, _: Call) -> Answer {
    let version = json!({"version": VERSION, "branch": "shoal", "revision": "", "buildUser": "", "buildDate": "", "goVersion": ""});
    let cluster = json!({"status": "disabled", "peers": []});
    ok(&json!({"cluster": cluster, "config": {"original": ""}, "uptime": rfc3339(now_ms()), "versionInfo": version}))
}

pub(super) async fn receivers(backend: Backend, call: Call) -> Answer {
    let views = run(&backend, &call, request::ReceiverList).await?;
    ok(&views.iter().map(|view| json!({"name": view.receiver.name})).collect())
}

pub(super) async fn alerts(backend: Backend, call: Call) -> Answer {
    ok(&selected(&backend, &call).await?.0.iter().map(alert).collect())
}

pub(super) async fn groups(backend: Backend, call: Call) -> Answer {
    let (views, wanted) = selected(&backend, &call).await?;
    let mut groups = Vec::new();
    for receiver in run(&backend, &call, request::ReceiverList).await?.into_iter().map(|view| view.receiver) {
        let mut members: BTreeMap<_, Vec<Value>> = BTreeMap::new();
        let is_wanted = is_wanted(wanted.as_ref(), &receiver.name);
        for view in views.iter().filter(|view| is_wanted && view.receivers.contains(&receiver.name)) {
            members.entry(receiver.route.group_of(&view.alert.labels)).or_default().push(alert(view));
        }
        let group = |(labels, alerts)| json!({"labels": labels, "receiver": {"name": receiver.name}, "alerts": alerts});
        groups.extend(members.into_iter().map(group));
    }
    ok(&groups.into())
}

pub(super) async fn post_alerts(backend: Backend, call: Call) -> Answer {
    let notice = |PostedAlert { labels, annotations, starts_at, ends_at, generator_url }| {
        Ok(Notice {
            labels,
            annotations: annotations.unwrap_or_default(),
            starts_ms: time(starts_at)?.unwrap_or(0),
            ends_ms: time(ends_at)?,
            generator_url: generator_url.unwrap_or_default(),
        })
    };
    let body = body::<Vec<PostedAlert>>(&call)?.into_iter().map(notice).collect::<Result<_, Problem>>()?;
    run(&backend, &call, request::AlertsPost { body }).await?;
    Ok(respond(200, ""))
}

pub(super) async fn silences(backend: Backend, call: Call) -> Answer {
    let form = Form::of_query(&call)?;
    let filters = backend.fleet().compute_for(party(&call.principal.rights), move || filters(&form)).await?;
    let mut views = run(&backend, &call, request::SilenceList).await?;
    views.retain(|view| filters.iter().all(|filter| view.silence.matchers.contains(filter)));
    ok(&views.iter().map(silence_document).collect())
}

pub(super) async fn silence(backend: Backend, call: Call) -> Answer {
    let id = call.input.path.get("id").unwrap_or_default();
    let views = run(&backend, &call, request::SilenceList).await?;
    let view = views.iter().find(|view| view.silence.id == id);
    ok(&silence_document(view.ok_or_else(|| Problem::not_found(format!("no silence {id}")))?))
}

pub(super) async fn post_silence(backend: Backend, call: Call) -> Answer {
    let PostedSilence { id, matchers, starts_at, ends_at, created_by, comment } = body(&call)?;
    let matcher = |PostedMatcher { name, value, is_regex, is_equal }| {
        let operator = match (is_regex, is_equal.unwrap_or(true)) {
            (false, true) => Operator::Equal,
            (false, false) => Operator::NotEqual,
            (true, true) => Operator::Matches,
            (true, false) => Operator::NotMatches,
        };
        Matcher::new(&name, operator, &value)
    };
    // The operation refuses so many, and the rest need not be compiled.
    let compile =
        move || Matcher::bounded(matchers.into_iter().take(FILTERS_MAX + 1).map(matcher)).map_err(Problem::bad_request);
    let matchers = backend.fleet().compute_for(party(&call.principal.rights), compile).await?;
    let body = SilenceAsk {
        id: id.filter(|id| !id.is_empty()),
        matchers,
        starts_ms: time(starts_at)?,
        ends_ms: time(ends_at)?,
        duration_ms: None,
        created_by,
        comment: comment.unwrap_or_default(),
    };
    ok(&json!({"silenceID": run(&backend, &call, request::SilenceAdd { body }).await?.silence.id}))
}

pub(super) async fn expire_silence(backend: Backend, call: Call) -> Answer {
    run(&backend, &call, request::SilenceExpire { id: call.input.path.parse("id")? }).await?;
    Ok(respond(200, ""))
}

/// Runs an operation, and leaves out what a reader may not see.
async fn run<R: client::Request>(backend: &Backend, call: &Call, request: R) -> Result<R::Response, Problem> {
    let answer =
        backend.node(call)?.operations.answer(&call.principal, request).await.map_err(|problem| {
            match problem.kind {
                ProblemKind::Refused => Problem::bad_request(problem),
                _ => problem,
            }
        })?;
    answer.into_value()
}

/// Returns the alerts that the query selects, and its condition on the name of a receiver.
async fn selected(backend: &Backend, call: &Call) -> Result<(Vec<FiringView>, Option<Matcher>), Problem> {
    let form = Form::of_query(call)?;
    let views = run(backend, call, request::FiringList).await?;
    backend.fleet().compute_for(party(&call.principal.rights), move || select(&form, views)).await
}

fn select(form: &Form, mut views: Vec<FiringView>) -> Result<(Vec<FiringView>, Option<Matcher>), Problem> {
    let filters = filters(form)?;
    let wanted = form.get("receiver").map(|pattern| Matcher::new("receiver", Operator::Matches, pattern));
    let wanted = Matcher::bounded(wanted.into_iter()).map_err(Problem::bad_request)?.pop();
    let shows = |name| form.get(name) != Some("false");
    let began = Instant::now();
    views.retain(|view| {
        let is_silenced = !view.silenced_by.is_empty();
        let is_inhibited = !view.inhibited_by.is_empty();
        (shows("active") || is_silenced || is_inhibited)
            && (shows("silenced") || !is_silenced)
            && (shows("inhibited") || !is_inhibited)
            && began.elapsed() < FILTERED_WITHIN
            && all_match(&filters, &view.alert.labels)
            && (wanted.is_none() || view.receivers.iter().any(|name| is_wanted(wanted.as_ref(), name)))
    });
    if began.elapsed() >= FILTERED_WITHIN {
        return Err(Problem::bad_request("the filters take too long; use simpler regular expressions"));
    }
    Ok((views, wanted))
}

fn is_wanted(wanted: Option<&Matcher>, receiver: &str) -> bool {
    wanted.is_none_or(|wanted| wanted.matches(&[("receiver".to_owned(), receiver.to_owned())].into()))
}

fn filters(form: &Form) -> Result<Vec<Matcher>, Problem> {
    if form.all("filter").count() > FILTERS_MAX {
        return Err(Problem::bad_request(format!("at most {FILTERS_MAX} filters are allowed")));
    }
    Matcher::bounded(form.all("filter").map(|text| text.parse())).map_err(Problem::bad_request)
}

fn alert(FiringView { alert, fingerprint, receivers, silenced_by, inhibited_by, posted: _ }: &FiringView) -> Value {
    let state = if silenced_by.is_empty() && inhibited_by.is_empty() { "active" } else { "suppressed" };
    json!({
        "labels": alert.labels,
        "annotations": super::without_logs(&alert.annotations),
        "startsAt": rfc3339(alert.starts_ms),
        "updatedAt": rfc3339(alert.starts_ms),
        "endsAt": rfc3339(alert.ends_ms.unwrap_or_else(|| now_ms() + VALID_MS)),
        "generatorURL": alert.generator_url,
        "fingerprint": fingerprint,
        "receivers": receivers.iter().map(|name| json!({"name": name})).collect::<Value>(),
        "status": {"state": state, "silencedBy": silenced_by, "inhibitedBy": inhibited_by, "mutedBy": []},
    })
}

fn silence_document(SilenceView { silence, state, alerts: _ }: &SilenceView) -> Value {
    let matcher = |matcher: &Matcher| {
        let (name, operator, value) = matcher.parts();
        let is_regex = matches!(operator, Operator::Matches | Operator::NotMatches);
        let is_equal = matches!(operator, Operator::Equal | Operator::Matches);
        json!({"name": name, "value": value, "isRegex": is_regex, "isEqual": is_equal})
    };
    json!({
        "id": silence.id,
        "status": {"state": state},
        "matchers": silence.matchers.iter().map(matcher).collect::<Value>(),
        "startsAt": rfc3339(silence.starts_ms),
        "endsAt": rfc3339(silence.ends_ms),
        "updatedAt": rfc3339(silence.updated_ms),
        "createdBy": silence.created_by,
        "comment": silence.comment,
    })
}

/// Parses the JSON of a change. A form on another site cannot send this type.
fn body<T: DeserializeOwned>(call: &Call) -> Result<T, Problem> {
    if !call.header("content-type").is_some_and(|kind| kind.starts_with(JSON)) {
        let detail = "send `Content-Type: application/json`";
        return Err(Problem::new(ProblemKind::UnsupportedType, "unsupported type", detail));
    }
    crate::call::parse_apart(&call.input.body, || serde_json::from_slice(&call.input.body))
        .map_err(|error| Problem::bad_request(format!("invalid body: {error}")))
}

/// Parses a time. Go sends the year 1 for a time that is not set.
fn time(text: Option<String>) -> Result<Option<Ms>, Problem> {
    let Some(text) = text.filter(|text| !text.is_empty() && !text.starts_with("0001-")) else { return Ok(None) };
    let nanos = text::time::parse(&text, 0).filter(|_| text.contains('T'));
    let nanos = nanos.ok_or_else(|| Problem::bad_request(format!("{text:?} is no RFC 3339 time from 1970 to 2553")))?;
    Ok(Some(nanos / 1_000_000))
}

fn ok(document: &Value) -> Answer {
    Ok(respond(200, document.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_alert_lacks_its_log_lines() {
        let annotations = ["logs", "summary"].map(|name| (name.to_owned(), "text; last log line: x".to_owned())).into();
        let notice =
            Notice { labels: BTreeMap::new(), annotations, starts_ms: 0, ends_ms: None, generator_url: String::new() };
        let (fingerprint, posted, receivers, silenced_by, inhibited_by) = Default::default();
        let view = FiringView { alert: notice, fingerprint, posted, receivers, silenced_by, inhibited_by };
        assert_eq!(alert(&view)["annotations"], json!({"summary": "text"}));
    }
}
