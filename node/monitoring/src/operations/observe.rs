//! Operations for metrics, logs and the history of tasks.

use crate::Context;
use base::party::party;
use base::poll::Attempts;
use client::parameter::Parameters;
use client::view::{LogsView, MetricsView, TargetGroup, TargetKind, TasksView};
use client::{Problem, Text, request};
use fleet::logs::Follower;
use fleet::targets::{self, PATH_LABEL};
use fleet::{Fleet, Work, exposition, millis};
use futures::StreamExt;
use observe::logs::{Batch, Case, LineId, Search};
use observe::metrics::MetricsQuery;
use observe::selector::Selector;
use observe::series::Millis;
use operation::context::given;
use operation::stream::KEEP_ALIVE;
use operation::{Answer, AnswerStream, Call, Event, FleetOperation, Principal};
use serde::Serialize;
use std::fmt::Display;
use std::str::FromStr;
use text::prometheus::label_name;
use text::time::Nanos;

/// The time range of a graph if the request names no start.
const RANGE_DEFAULT_MS: Millis = 3_600_000;

impl FleetOperation<Context> for request::ObserveMetrics {
    async fn run(self, fleet: &Fleet, call: &Call) -> Result<MetricsView, Problem> {
        let missing = || Problem::bad_request("match= is missing; give a selector such as `node_load1`");
        let text = Some(self.r#match).filter(|text| !text.is_empty());
        let parse = move || parsed::<Selector>("match", text.as_deref());
        let selector = fleet.compute(Work::Read, parse).await??.ok_or_else(missing)?;
        let until = time("until", given(&self.until))?.map_or_else(fleet::now_ms, millis);
        let query = MetricsQuery {
            selector: fleet.scope(&call.rights)?.selector(selector)?,
            since: time("since", given(&self.since))?.map_or_else(|| (until - RANGE_DEFAULT_MS).max(0), millis),
            until,
            step_ms: duration("step", given(&self.step))?.map(millis),
            rate: self.rate,
            aggregate: parsed("aggregate", given(&self.aggregate))?,
            by: list(given(&self.by)),
        };
        let mut answer = fleet::metrics::query(fleet, &party(&call.rights), &query, given(&self.node)).await?;
        answer.warnings.extend(fleet.omission(&call.rights, Vec::new()).await);
        Ok(MetricsView { answer, answered_by: fleet.me().await?.name })
    }
}

impl FleetOperation<Context> for request::ObserveTasks {
    async fn run(self, fleet: &Fleet, _: &Call) -> Result<TasksView, Problem> {
        Ok(fleet::history::tasks(fleet, time("at", given(&self.at))?.map(millis)).await?)
    }
}

impl FleetOperation<Context> for request::ObserveLogs {
    async fn run(self, fleet: &Fleet, call: &Call) -> Result<LogsView, Problem> {
        let _permit = fleet.search_permit(&party(&call.rights)).await?;
        let mut answer = fleet::logs::search(fleet, &search(fleet, &self, call)?, given(&self.node)).await?;
        answer.warnings.extend(fleet.omission(&call.rights, list(given(&self.service))).await);
        Ok(LogsView { answer, answered_by: fleet.me().await?.name })
    }
}

impl FleetOperation<Context> for request::NodeMetrics {
    async fn run(self, fleet: &Fleet, _: &Call) -> Result<Text, Problem> {
        Ok(Text(exposition::of_this_node(fleet).await?))
    }
}

impl FleetOperation<Context> for request::ClusterMetrics {
    async fn run(self, fleet: &Fleet, _: &Call) -> Result<Text, Problem> {
        Ok(Text(exposition::of_all_nodes(fleet).await?))
    }
}

impl Context {
    /// Like [`follow_logs`], and ends the stream with the caller's token.
    pub async fn follow_logs(
        &self,
        principal: &Principal,
        request: &request::ObserveLogs,
        last_id: Option<&str>,
    ) -> Result<AnswerStream, Problem> {
        let events = follow_logs(&self.fleet, principal, request, last_id).await?;
        Ok(events.while_valid(principal, self))
    }
}

/// Lists the targets for Prometheus. `own` is the address at which a host without a node serves
/// its metrics.
pub async fn targets(
    fleet: &Fleet,
    principal: &Principal,
    request: &request::ObserveTargets,
    own: Option<&str>,
) -> Result<Answer<Vec<TargetGroup>>, Problem> {
    principal.authorize(request)?;
    Ok(principal.answer::<request::ObserveTargets>(match request.kind {
        None | Some(TargetKind::Nodes) => targets::nodes(fleet, own).await?,
        Some(TargetKind::Programs) => targets::programs(fleet).await?.into_iter().map(with_parameters).collect(),
    }))
}

/// Streams the result of a search, and then new lines. `last_id` resumes an earlier stream.
pub async fn follow_logs(
    fleet: &Fleet,
    principal: &Principal,
    request: &request::ObserveLogs,
    last_id: Option<&str>,
) -> Result<AnswerStream, Problem> {
    let mut search = search(fleet, request, &principal.authorize(request)?)?;
    let answered_by = fleet.me().await?.name;
    if search.until.is_some() || search.before.is_some() {
        return Err(Problem::bad_request("follow=1 cannot be combined with `until` or `before`"));
    }
    if let Some(id) = last_id {
        search.after = Some(id.parse().map_err(|error| Problem::bad_request(format!("Last-Event-ID: {error}")))?);
        search.limit = observe::logs::LIMIT_MAX;
    }
    // Without a line, the stream resumes from the time at which it began.
    let began = present();
    let resumed = search.after;
    let (mut answer, follower) =
        Follower::start(fleet, &party(&principal.rights), search, given(&request.node)).await?;
    let last = answer.lines.first().map(|line| line.id).or(resumed).unwrap_or(began).min(present());
    let stream = LogStream { follower, last, warnings: answer.warnings.clone() };
    answer.warnings.extend(fleet.omission(&principal.rights, list(given(&request.service))).await);
    let first = event("answer", last, &LogsView { answer, answered_by });
    let events = futures::stream::iter([first]).chain(futures::stream::unfold(stream, LogStream::next));
    Ok(principal.stream::<request::ObserveLogs>(events.boxed()))
}

/// Returns the id that a line of this moment would have. A stream never resumes from a later id,
/// because it would skip the lines until then.
fn present() -> LineId {
    LineId { time: kernel::time::now(), ..LineId::default() }
}

fn search(fleet: &Fleet, request: &request::ObserveLogs, call: &Call) -> Result<Search, Problem> {
    let defaults = Search::default();
    let case = given(&request.case).map(|text| serde_json::from_value::<Case>(text.into()));
    fleet.scope(&call.rights)?.search(Search {
        query: given(&request.q).unwrap_or_default().to_owned(),
        case: case
            .transpose()
            .map_err(|error| Problem::bad_request(format!("case: {error}")))?
            .unwrap_or(defaults.case),
        since: time("since", given(&request.since))?,
        until: time("until", given(&request.until))?,
        before: parsed("before", given(&request.before))?,
        after: parsed("after", given(&request.after))?,
        around: parsed("around", given(&request.around))?,
        before_context: request.before_context.unwrap_or(0),
        after_context: request.after_context.unwrap_or(0),
        services: list(given(&request.service)),
        containers: list(given(&request.container)),
        only_mesh: false,
        project_ids: None,
        limit: request.limit.unwrap_or(defaults.limit),
        buckets: request.buckets.unwrap_or(defaults.buckets),
        count: request.count,
        follow: false,
        timeout_ms: duration("timeout", given(&request.timeout))?
            .map_or(defaults.timeout_ms, |nanos| nanos / 1_000_000),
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
    async fn next(mut self) -> Option<(Event, Self)> {
        let pause = self.follower.pause().await.ok()?;
        let mut reads = Attempts::within(KEEP_ALIVE, pause);
        while reads.again().await {
            let batch: Batch = self.follower.read().await.ok()?;
            if !batch.lines.is_empty() || batch.warnings != self.warnings {
                self.last = batch.lines.last().map_or(self.last, |line| line.id.max(self.last)).min(present());
                self.warnings.clone_from(&batch.warnings);
                let last = self.last;
                return Some((host::spawn_blocking(move || event("lines", last, &batch)).await.ok()?, self));
            }
        }
        Some((Event::KeepAlive, self))
    }
}

fn event(kind: &str, id: LineId, data: &impl Serialize) -> Event {
    let json = serde_json::to_string(data).expect("the value serializes to JSON");
    Event::Data { id: Some(id.to_string()), kind: kind.to_owned(), json }
}

fn parsed<T: FromStr<Err: Display>>(name: &str, text: Option<&str>) -> Result<Option<T>, Problem> {
    text.map(|text| text.parse().map_err(|error| Problem::bad_request(format!("{name}: {error}")))).transpose()
}

fn list(text: Option<&str>) -> Vec<String> {
    text.unwrap_or_default().split(',').filter(|item| !item.is_empty()).map(str::to_owned).collect()
}

pub(super) fn time(name: &str, text: Option<&str>) -> Result<Option<Nanos>, Problem> {
    let invalid = || {
        Problem::bad_request(format!(
            "{name}: expected a duration such as 15m, seconds since 1970, or an RFC 3339 time"
        ))
    };
    text.map(|text| text::time::parse(text, kernel::time::now()).ok_or_else(invalid)).transpose()
}

/// Parses a duration such as `30s`, or a number of seconds.
pub(super) fn duration(name: &str, text: Option<&str>) -> Result<Option<Nanos>, Problem> {
    let parse = |text: &str| {
        let unit = if text.ends_with(|letter: char| letter.is_ascii_digit()) { "s" } else { "" };
        let nanos = text::quantity::parse_duration_nanos(&format!("{text}{unit}"));
        nanos.map_err(|_| Problem::bad_request(format!("{name}: expected a duration such as 30s")))
    };
    text.map(parse).transpose()
}

/// Moves the query of a target's path to labels, because Prometheus would escape the `?`.
fn with_parameters(mut group: TargetGroup) -> TargetGroup {
    let whole = group.labels.get(PATH_LABEL).cloned().unwrap_or_default();
    if let Some((path, query)) = whole.split_once('?') {
        group.labels.insert(PATH_LABEL.to_owned(), path.to_owned());
        let parameters = Parameters::from_query(query).unwrap_or_default().0.into_iter();
        group.labels.extend(parameters.map(|(name, value)| (format!("__param_{}", label_name(&name)), value)));
    }
    group
}
