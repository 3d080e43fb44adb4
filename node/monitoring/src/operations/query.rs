//! Operations for PromQL.

use super::observe::{duration, time};
use crate::Context;
use client::view::{QueryKind, QuerySeries, QueryView};
use client::{Problem, Request as _, request};
use fleet::promql::problem;
use fleet::{Fleet, millis};
use observe::metrics::default_step;
use observe::select::Want;
use observe::series::{Labels, Millis};
use operation::context::given;
use operation::{Call, FleetOperation, Principal};
use promql::{Answer, LabelSet, Number, Range, Value};
use std::time::Duration;

/// The length of a range query that names a step and no start.
const RANGE_DEFAULT_MS: Millis = 3_600_000;
/// Maximum number of selectors in a search for series. Each may have large regular expressions.
const MATCHES_MAX: usize = 32;
/// Maximum number of points in a [`QueryView`]. A thread of the runtime serializes and redacts it,
/// so millions would delay heartbeats.
const POINTS_MAX: usize = 200_000;
/// This many bytes of labels count as one point.
const LABEL_BYTES_PER_POINT: usize = 32;

impl FleetOperation<Context> for request::ObserveQuery {
    async fn run(self, fleet: &Fleet, call: &Call) -> Result<QueryView, Problem> {
        let until = time("until", given(&self.until))?.map_or_else(fleet::now_ms, millis);
        let since = time("since", given(&self.since))?.map(millis);
        let step = duration("step", given(&self.step))?.map(millis);
        let range = if since.is_none() && step.is_none() {
            Range::instant(until)
        } else {
            let since = since.unwrap_or(until - RANGE_DEFAULT_MS);
            let step = step.unwrap_or_else(|| default_step(until - since));
            // The last point shows the end of the range, which is usually the present.
            Range::new(since + (until - since).max(0) % step.max(1), until, step).map_err(problem)?
        };
        let encode = move |answer: Answer| check_size(&answer.value).map(|()| view(answer, range));
        let mut found = fleet.promql_for_client(&fleet.scope(&call.rights)?, self.query, range, None, encode).await??;
        found.warnings.extend(fleet.omission(&call.rights, Vec::new()).await);
        Ok(found)
    }
}

/// Evaluates a query, and passes its answer to `encode` on a thread for blocking work.
pub async fn query<T: Send + 'static>(
    fleet: &Fleet,
    principal: &Principal,
    text: &str,
    range: Range,
    timeout: Option<Duration>,
    encode: impl FnOnce(Answer) -> T + Send + 'static,
) -> Result<T, Problem> {
    principal.check(request::ObserveQuery::ENDPOINT)?;
    fleet.promql_for_client(&fleet.scope(&principal.rights)?, text.to_owned(), range, timeout, encode).await
}

/// Finds the series that match one of `selectors` between two times, or all series if there is
/// no selector. Passes the wanted part of them, and the warnings, to `encode`.
pub async fn find_series<T: Send + 'static>(
    fleet: &Fleet,
    principal: &Principal,
    mut selectors: Vec<String>,
    (since, until): (Millis, Millis),
    want: Want,
    encode: impl FnOnce(Vec<LabelSet>, Vec<String>) -> T + Send + 'static,
) -> Result<T, Problem> {
    principal.check(request::ObserveQuery::ENDPOINT)?;
    if selectors.len() > MATCHES_MAX {
        return Err(Problem::bad_request(format!("the request has more than {MATCHES_MAX} selectors")));
    }
    selectors.extend(selectors.is_empty().then(|| r#"{__name__!=""}"#.to_owned()));
    let selectors = selectors.into_iter().map(|text| (text, since, until)).collect();
    fleet.labels_for_client(&fleet.scope(&principal.rights)?, selectors, want, encode).await
}

fn check_size(value: &Value) -> Result<(), Problem> {
    let of_labels = |labels: &LabelSet| 1 + labels.joined().len() / LABEL_BYTES_PER_POINT;
    let points: usize = match value {
        Value::Scalar(_) | Value::String(_) => 1,
        Value::Vector(all) => all.iter().map(|(labels, _)| of_labels(labels)).sum(),
        Value::Matrix(all) => all.iter().map(|(labels, points)| of_labels(labels) + points.len()).sum(),
    };
    if points > POINTS_MAX {
        let advice = "aggregate the series, choose a larger step, or use /prometheus/api/v1";
        return Err(Problem::refused(format!("the answer has more than {POINTS_MAX} points; {advice}")));
    }
    Ok(())
}

fn view(Answer { value, mut warnings, infos }: Answer, range: Range) -> QueryView {
    let text = |value: f64| Number(value).to_string();
    let one = |labels: Labels, value: String| QuerySeries { labels, samples: vec![(range.end(), value)] };
    let (kind, series) = match value {
        Value::Scalar(value) => (QueryKind::Scalar, vec![one(Labels::new(), text(value))]),
        Value::String(value) => (QueryKind::String, vec![one(Labels::new(), value)]),
        Value::Vector(all) => {
            (QueryKind::Vector, all.into_iter().map(|(labels, value)| one(labels.to_labels(), text(value))).collect())
        }
        Value::Matrix(all) => {
            let series = |(labels, samples): (LabelSet, Vec<(Millis, f64)>)| QuerySeries {
                labels: labels.to_labels(),
                samples: samples.into_iter().map(|(time, value)| (time, text(value))).collect(),
            };
            (QueryKind::Matrix, all.into_iter().map(series).collect())
        }
    };
    warnings.extend(infos);
    QueryView { kind, since_ms: range.start(), until_ms: range.end(), step_ms: range.step(), series, warnings }
}
