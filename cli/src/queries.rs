//! Converts the queries of `observe` to requests.

use client::request::{ObserveLogs, ObserveMetrics};
use observe::logs::Search;
use observe::metrics::MetricsQuery;
use observe::series::Millis;
use text::time::Nanos;

/// Returns the request for a search on all nodes, or only on `node`.
pub(crate) fn logs(search: &Search, node: Option<&str>) -> ObserveLogs {
    let Search {
        query,
        case,
        since,
        until,
        before,
        after,
        around,
        before_context,
        after_context,
        services,
        containers,
        // The node derives these two from the caller's rights.
        only_mesh: _,
        project_ids: _,
        limit,
        buckets,
        count,
        follow,
        timeout_ms,
    } = search;
    let seconds = |time: Nanos| format!("{}.{:09}", time / 1_000_000_000, time % 1_000_000_000);
    ObserveLogs {
        q: non_empty(query),
        case: serde_json::json!(case).as_str().map(str::to_owned),
        since: since.map(seconds),
        until: until.map(seconds),
        before: before.map(String::from),
        after: after.map(String::from),
        around: around.map(String::from),
        before_context: Some(*before_context).filter(|lines| *lines > 0),
        after_context: Some(*after_context).filter(|lines| *lines > 0),
        service: non_empty(&services.join(",")),
        container: non_empty(&containers.join(",")),
        node: node.and_then(non_empty),
        limit: Some(*limit),
        buckets: Some(*buckets),
        count: *count,
        follow: *follow,
        timeout: Some(format!("{timeout_ms}ms")),
    }
}

/// Returns the request for a query on all nodes.
pub(crate) fn metrics(query: &MetricsQuery) -> ObserveMetrics {
    let MetricsQuery { selector, since, until, step_ms: _, rate, aggregate, by } = query;
    let seconds = |time: Millis| format!("{}.{:03}", time / 1000, time % 1000);
    ObserveMetrics {
        r#match: selector.to_string(),
        since: Some(seconds(*since)),
        until: Some(seconds(*until)),
        step: Some(format!("{}ms", query.step())),
        rate: *rate,
        aggregate: serde_json::json!(aggregate).as_str().map(str::to_owned),
        by: non_empty(&by.join(",")),
        node: None,
    }
}

fn non_empty(text: &str) -> Option<String> {
    (!text.is_empty()).then(|| text.to_owned())
}
