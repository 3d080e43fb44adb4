//! `shoal query`: evaluates PromQL over all nodes, or over this host if no node runs.

use crate::commands::Global;
use crate::commands::connection::{HostFlag, roots};
use crate::error::Error;
use crate::output::document::{Document, warn};
use crate::output::table::aligned;
use crate::remote::caller;
use access::Role;
use client::request::ObserveQuery;
use client::view::{QueryKind, QuerySeries, QueryView};
use engine::host::clock;
use observe::report::graph::{Period, Screen};
use observe::report::{SHORT_ID, draw_series};
use observe::series::{NAME, Series};
use operation::Principal;
use p2p::mesh::Actor;
use std::collections::BTreeSet;
use text::words::printable;

/// Evaluate a PromQL expression over the metrics of all nodes
///
/// Prints the current values as a table. With --since or --step, draws a graph of each series.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The expression, such as 'sum by (service) (rate(container_cpu_usage_seconds_total[1m]))'
    #[arg(allow_hyphen_values = true)]
    expression: String,
    /// Draw graphs from this time on: a timestamp, Unix seconds, or a relative time such as 1h
    #[arg(long, value_name = "TIME")]
    since: Option<String>,
    /// Evaluate at this time, or end the graphs at it [default: now]
    #[arg(long, visible_alias = "time", value_name = "TIME")]
    until: Option<String>,
    /// Distance between the points of the graphs; without --since, they show one hour
    #[arg(long, value_name = "DURATION")]
    step: Option<String>,
    #[command(flatten)]
    document: Document,
    #[command(flatten)]
    at: HostFlag,
}

pub(crate) fn run(global: &Global, args: &Args) -> Result<(), Error> {
    let now = kernel::time::now();
    // The user's time zone applies, not the node's.
    let time = |flag, text: &Option<String>| -> Result<Option<String>, Error> {
        let time = super::log_query::time(flag, text.as_deref(), now).map_err(|error| error.code(2))?;
        Ok(time.map(text::time::rfc3339))
    };
    let request = ObserveQuery {
        query: args.expression.clone(),
        since: time("since", &args.since)?,
        until: time("until", &args.until)?,
        step: args.step.clone(),
    };
    let view = ask(global, &args.at, request)?;
    if args.document.is_requested() {
        args.document.print(&view)?;
    } else if view.series.is_empty() {
        eprintln!("shoal: the result is empty; `shoal query 'count by (__name__) ({{__name__!=\"\"}})'` lists metrics");
    } else {
        print!("{}", show(&view));
    }
    view.warnings.iter().for_each(warn);
    Ok(())
}

fn ask(global: &Global, at: &HostFlag, request: ObserveQuery) -> Result<QueryView, Error> {
    let client = at.client(global)?;
    if !at.is_here() || client.connect().is_ok() {
        return Ok(client.call(&request)?);
    }
    if client.has_socket() {
        warn("the node on this host does not answer, so the result is only about this host");
    }
    let operations = node::host_operations(observe::Host::open(&roots(global)?)?);
    let principal = Principal::new(Actor::default(), access::Rights::of(Role::Operator));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build()?;
    let answer = runtime.block_on(operations.answer(&principal, request));
    answer.and_then(operation::Answer::into_value).map_err(|problem| Error::new(problem.detail))
}

fn show(view: &QueryView) -> String {
    let Some(step) = view.step_ms else {
        return match view.kind {
            QueryKind::Scalar | QueryKind::String => {
                let values = view.series.iter().flat_map(|series| &series.samples);
                values.map(|(_, value)| printable(value) + "\n").collect()
            }
            QueryKind::Vector | QueryKind::Matrix => aligned(&table(view)),
        };
    };
    let drawable = |series: &QuerySeries| {
        let samples = series.samples.iter().filter_map(|(time, value)| Some((*time, value.parse::<f64>().ok()?)));
        let labels = series.labels.iter().map(|(name, value)| (printable(name), printable(value))).collect();
        // A point describes the step that ends at its time.
        let samples = samples.filter(|(_, value)| value.is_finite()).map(|(time, value)| (time - step, value));
        Series { labels, samples: samples.collect() }
    };
    let zone_offset = clock::local_offset(view.until_ms.unsigned_abs().saturating_mul(1_000_000)) * 1000;
    let period = Period { since: view.since_ms, until: view.until_ms, zone_offset };
    draw_series(view.series.iter().map(drawable).collect(), period, step, Screen::of_stdout(caller::variable))
}

/// Returns a column for each label, and a row for each sample. The column `instance` is left out if
/// it only repeats `node`, and so are docker's long labels beside `service`.
fn table(view: &QueryView) -> Vec<Vec<String>> {
    let is_repeated = view.series.iter().all(|series| series.labels.get("instance") == series.labels.get("node"));
    let labels: BTreeSet<&String> = view.series.iter().flat_map(|series| series.labels.keys()).collect();
    let labels: Vec<&String> = labels.into_iter().filter(|label| !is_repeated || *label != "instance").collect();
    let has_service = labels.iter().any(|label| *label == "service");
    let is_needless = |label: &str| has_service && label.starts_with("container_label_com_docker_");
    let labels: Vec<&String> = labels.into_iter().filter(|label| !is_needless(label)).collect();
    let has_times = view.kind == QueryKind::Matrix;
    let heading = |label: &&String| if *label == NAME { "METRIC".to_owned() } else { printable(label).to_uppercase() };
    let others = has_times.then_some("TIME").into_iter().chain(["VALUE"]).map(str::to_owned);
    let mut rows = vec![labels.iter().map(heading).chain(others).collect()];
    for series in &view.series {
        let cell = |label: &&String| match series.labels.get(*label) {
            Some(id) if *label == "id" && id.trim_start_matches("/docker/").len() == 64 => {
                printable(id).chars().take(id.len() - 64 + SHORT_ID).collect()
            }
            value => value.map_or_else(|| "-".to_owned(), |value| printable(value)),
        };
        for (time, value) in &series.samples {
            let time =
                has_times.then(|| text::time::timestamp(time.unsigned_abs().saturating_mul(1_000_000)).to_string());
            rows.push(labels.iter().map(cell).chain(time).chain([printable(value)]).collect());
        }
    }
    rows
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_table_has_a_column_for_each_label() {
        let view = serde_json::json!({
            "kind": "vector", "since_ms": 0, "until_ms": 0, "step_ms": null, "warnings": [],
            "series": [
                {"labels": {"__name__": "m", "id": "a".repeat(64), "node": "n1", "instance": "n1"}, "samples": [[0, "1"]]},
                {"labels": {"__name__": "m", "code": "5\n"}, "samples": [[0, "NaN"]]},
            ],
        });
        let expected = [
            ["METRIC", "CODE", "ID", "NODE", "VALUE"],
            ["m", "-", "aaaaaaaaaaaa", "n1", "1"],
            ["m", "5 ", "-", "-", "NaN"],
        ];
        assert_eq!(table(&serde_json::from_value(view).unwrap()), expected);
    }
}
