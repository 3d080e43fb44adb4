//! The endpoints for metrics, logs and the history of tasks, and the dispatch of all operations
//! that need only a [`Fleet`].

use super::reply::{Body, Problem, events, json};
use super::route::Op;
use super::{Call, containers, images, prometheus};
use crate::fleet::containers::Verb;
use crate::fleet::logs::Follower;
use crate::fleet::{self, Fleet, millis};
use client::view::{LogsView, MetricsView};
use futures::StreamExt;
use hyper::Response;
use observe::logs::{Batch, Case, LineId, Search};
use observe::metrics::MetricsQuery;
use observe::series::Millis;
use serde::Serialize;
use std::fmt::Display;
use std::str::FromStr;
use std::time::{Duration, Instant};
use text::time::Nanos;

type Answer = Result<Response<Body>, Problem>;

/// The time range of a graph if the request names no start.
const RANGE_DEFAULT_MS: Millis = 3_600_000;
/// Interval between keep-alive comments, which detect dead connections.
const KEEP_ALIVE: Duration = Duration::from_secs(15);

/// Serves an operation that works with and without a node. Returns `None` for other operations.
///
/// The caller has checked the role and the names of the query parameters, and redacts the response.
pub(super) async fn dispatch(fleet: &Fleet, op: Op, call: &Call) -> Option<Answer> {
    Some(match op {
        Op::ObserveMetrics => metrics(fleet, call).await,
        Op::ObserveLogs => logs(fleet, call).await,
        Op::ObserveTasks => tasks(fleet, call).await,
        Op::NodeMetrics => prometheus::node(fleet).await,
        Op::ClusterMetrics => prometheus::cluster(fleet).await,
        Op::ObserveTargets => prometheus::targets(fleet, call, None).await,
        Op::ContainerList => containers::list(fleet, call).await,
        Op::ContainerGet => containers::get(fleet, call).await,
        Op::ContainerStart => containers::change(fleet, call, Verb::Start).await,
        Op::ContainerStop => containers::change(fleet, call, Verb::Stop).await,
        Op::ContainerRestart => containers::change(fleet, call, Verb::Restart).await,
        Op::ImageList => images::list(fleet, call).await,
        Op::ImageRemove => images::remove(fleet, call).await,
        _ => return None,
    })
}

async fn metrics(fleet: &Fleet, call: &Call) -> Answer {
    let missing = || Problem::bad_request("match= is missing; give a selector such as `node_load1`");
    let selector = parsed(call, "match")?.ok_or_else(missing)?;
    let until = time(call, "until")?.map_or_else(fleet::now_ms, millis);
    let query = MetricsQuery {
        selector,
        since: time(call, "since")?.map_or_else(|| (until - RANGE_DEFAULT_MS).max(0), millis),
        until,
        step_ms: duration(call, "step")?.map(millis),
        rate: call.flag("rate"),
        aggregate: parsed(call, "aggregate")?,
        by: list(call, "by"),
    };
    let answer = fleet::metrics::query(fleet, &query, call.text("node")).await?;
    large_json(MetricsView { answer, answered_by: fleet.me().await?.name }).await
}

async fn tasks(fleet: &Fleet, call: &Call) -> Answer {
    large_json(fleet::history::tasks(fleet, time(call, "at")?.map(millis)).await?).await
}

async fn logs(fleet: &Fleet, call: &Call) -> Answer {
    let (mut search, answered_by) = (search(call)?, fleet.me().await?.name);
    if !call.flag("follow") {
        let answer = fleet::logs::search(fleet, &search, call.text("node")).await?;
        return large_json(LogsView { answer, answered_by }).await;
    }
    if search.until.is_some() || search.before.is_some() {
        return Err(Problem::bad_request("follow=1 cannot be combined with `until` or `before`"));
    }
    if let Some(id) = &call.last_event_id {
        search.after = Some(id.parse().map_err(|error| Problem::bad_request(format!("Last-Event-ID: {error}")))?);
        search.limit = observe::logs::LIMIT_MAX;
    }
    // Without a line, the stream resumes from the time at which it began.
    let began = present();
    let resumed = search.after;
    let (answer, follower) = Follower::start(fleet, search, call.text("node")).await?;
    let last = answer.lines.first().map(|line| line.id).or(resumed).unwrap_or(began).min(present());
    let stream = LogStream { follower, last, warnings: answer.warnings.clone() };
    let first = event("answer", last, &LogsView { answer, answered_by });
    Ok(events(futures::stream::iter([first]).chain(futures::stream::unfold(stream, LogStream::next))))
}

/// Returns the id that a line of this moment would have. A stream never resumes from a later id,
/// because it would skip the lines until then.
fn present() -> LineId {
    let mut id = LineId::default();
    id.time = kernel::time::now();
    id
}

fn search(call: &Call) -> Result<Search, Problem> {
    let defaults = Search::default();
    let case = call.text("case").map(|text| serde_json::from_value::<Case>(text.into()));
    Ok(Search {
        query: call.text("q").unwrap_or_default().to_owned(),
        case: case
            .transpose()
            .map_err(|error| Problem::bad_request(format!("case: {error}")))?
            .unwrap_or(defaults.case),
        since: time(call, "since")?,
        until: time(call, "until")?,
        before: parsed(call, "before")?,
        after: parsed(call, "after")?,
        services: list(call, "service"),
        containers: list(call, "container"),
        limit: parsed(call, "limit")?.unwrap_or(defaults.limit),
        buckets: parsed(call, "buckets")?.unwrap_or(defaults.buckets),
        count: call.flag("count"),
        follow: false,
        timeout_ms: duration(call, "timeout")?.map_or(defaults.timeout_ms, |nanos| nanos / 1_000_000),
    })
}

/// The events after the first one for a client that follows the logs.
struct LogStream {
    follower: Follower,
    /// The newest line so far.
    last: LineId,
    /// The warnings of the previous event.
    warnings: Vec<String>,
}

impl LogStream {
    /// Waits for new lines or changed warnings. After an error the stream ends, and the client
    /// resumes it.
    async fn next(mut self) -> Option<(String, Self)> {
        let began = Instant::now();
        while began.elapsed() < KEEP_ALIVE {
            let batch: Batch = self.follower.next().await.ok()?;
            if !batch.lines.is_empty() || batch.warnings != self.warnings {
                self.last = batch.lines.last().map_or(self.last, |line| line.id.max(self.last)).min(present());
                self.warnings.clone_from(&batch.warnings);
                let last = self.last;
                return Some((crate::spawn_blocking(move || event("lines", last, &batch)).await.ok()?, self));
            }
        }
        Some((": still here\n\n".to_owned(), self))
    }
}

fn event(kind: &str, id: LineId, data: &impl Serialize) -> String {
    let data = serde_json::to_string(data).expect("the value serializes to JSON");
    format!("id: {id}\nevent: {kind}\ndata: {data}\n\n")
}

/// Builds a JSON response that may have megabytes, away from the threads of the runtime.
async fn large_json(value: impl Serialize + Send + 'static) -> Answer {
    crate::spawn_blocking(move || json(200, &value)).await.map_err(|_| Problem::ending())
}

fn parsed<T: FromStr<Err: Display>>(call: &Call, name: &str) -> Result<Option<T>, Problem> {
    call.text(name)
        .map(|text| text.parse().map_err(|error| Problem::bad_request(format!("{name}: {error}"))))
        .transpose()
}

fn list(call: &Call, name: &str) -> Vec<String> {
    call.text(name).unwrap_or_default().split(',').filter(|item| !item.is_empty()).map(str::to_owned).collect()
}

fn time(call: &Call, name: &str) -> Result<Option<Nanos>, Problem> {
    let invalid = || {
        Problem::bad_request(format!(
            "{name}: expected a duration such as 15m, seconds since 1970, or an RFC 3339 time"
        ))
    };
    call.text(name).map(|text| text::time::parse(text, kernel::time::now()).ok_or_else(invalid)).transpose()
}

/// Parses a duration such as `30s`, or a number of seconds.
fn duration(call: &Call, name: &str) -> Result<Option<Nanos>, Problem> {
    let parse = |text: &str| {
        let unit = if text.ends_with(|letter: char| letter.is_ascii_digit()) { "s" } else { "" };
        let nanos = text::quantity::parse_duration_nanos(&format!("{text}{unit}"));
        nanos.map_err(|_| Problem::bad_request(format!("{name}: expected a duration such as 30s")))
    };
    call.text(name).map(parse).transpose()
}
