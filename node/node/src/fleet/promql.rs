//! Evaluates PromQL over the series of all nodes.
//!
//! The other nodes send the samples that the selectors match, and this node evaluates the whole
//! expression. Rules and clients have separate threads on every node, so dashboards delay no rule.
//!
//! Each series gets the name of the node that stores it as `node` and `instance`, and a `job`. A
//! series that is stored with the label [`observe::metrics::MESH_WIDE`] gets none of them, and its
//! parts on several nodes are merged. Use that label for series that one node writes for the whole
//! mesh, such as recording rules. A sample with the value `promql::STALE` ends a series at once.

mod peers;

pub(crate) use peers::Select;

use super::scope::Scope;
use super::{ErrorKind, Fleet, FleetError, Work, now_ms};
use client::{Problem, ProblemKind};
use observe::metrics::{QueryError, SampleBudget};
use observe::select::{self, Found, Read, Want};
use observe::series::Millis;
use observe::store::SEARCH_ABANDONED;
use promql::{Answer, Error, Input, LabelSet, Limits, Query, Range, Selection};
use serve::limiter::Permit;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The title of the problem of a query that took too long.
pub const TIMEOUT: &str = "query timed out";
/// Maximum number of clients' queries that wait for other nodes or for a thread. Each holds its
/// regular expressions and the packed answers. They leave enough of the fleet's questions to rules.
pub(super) const CLIENTS_MAX: usize = 12;
/// Maximum number of samples that one query loads. They take 80 MB, and are enough for one metric
/// of 100 containers over 100 days.
const SAMPLES_MAX: usize = 5_000_000;
/// Maximum number of values that one evaluation holds besides. They take 40 MB.
const VALUES_MAX: usize = 5_000_000;
/// Maximum duration of a client's query, including the time for which it waits.
const CLIENT_WITHIN: Duration = Duration::from_secs(30);
/// Maximum duration of a rule's query. The other rules of its group wait for it.
const RULE_WITHIN: Duration = Duration::from_secs(10);
/// Maximum number of regular expressions in the selectors of one request, as in one query.
const REGEXES_MAX: usize = 64;

/// The result of a query over the mesh.
#[derive(Debug, Clone)]
pub struct Outcome {
    /// The value. Its warnings begin with those about nodes.
    pub answer: Answer,
    /// The names of the nodes whose series may be missing, because they gave no whole answer. These
    /// are values of the label `node`. A node that no selector can match is not asked or listed.
    pub silent: Vec<String>,
}

/// The series to read, and the caller's place in the queues.
#[derive(Debug)]
struct Job {
    selections: Vec<Selection>,
    want: Want,
    is_for_rule: bool,
    timeout: Duration,
}

/// The merged series of all nodes.
struct Data<'a> {
    /// The series of each selection, in the order of their labels.
    series: Vec<Vec<Input>>,
    warnings: Vec<String>,
    silent: Vec<String>,
    /// Returns true once the time is up or the caller has left.
    is_over: &'a dyn Fn() -> bool,
}

impl Fleet {
    /// Evaluates a query of the node itself, such as a rule. It never waits for clients' queries.
    pub async fn promql(&self, query: &Query, range: Range) -> Result<Outcome, Problem> {
        self.promql_within(&Scope::ALL, query, range).await
    }

    /// Like [`Self::promql`], over the series in `scope`.
    pub(crate) async fn promql_within(&self, scope: &Scope, query: &Query, range: Range) -> Result<Outcome, Problem> {
        let selections = scope.selections(query.selections(range))?;
        let job = Job { selections, want: Want::Samples, is_for_rule: true, timeout: RULE_WITHIN };
        let query = query.clone();
        self.for_party(scope.party.clone()).with_series(job, move |data| evaluate(&query, range, data)).await
    }

    /// Evaluates a client's query. `encode` runs on the query's thread, because an answer may have
    /// many megabytes.
    pub(crate) async fn promql_for_client<T: Send + 'static>(
        &self,
        scope: &Scope,
        text: String,
        range: Range,
        timeout: Option<Duration>,
        encode: impl FnOnce(Answer) -> T + Send + 'static,
    ) -> Result<T, Problem> {
        let timeout = timeout.unwrap_or(CLIENT_WITHIN).min(CLIENT_WITHIN);
        let (query, timeout, _permit) =
            self.admit(scope, timeout, move || text.parse::<Query>().map_err(problem)).await?;
        let selections = scope.selections(query.selections(range))?;
        let job = Job { selections, want: Want::Samples, is_for_rule: false, timeout };
        self.for_party(scope.party.clone())
            .with_series(job, move |data| Ok(encode(evaluate(&query, range, data)?.answer)))
            .await
    }

    /// Passes the sorted labels of the selected series, and the warnings, to `encode`.
    pub(crate) async fn labels_for_client<T: Send + 'static>(
        &self,
        scope: &Scope,
        selectors: Vec<(String, Millis, Millis)>,
        want: Want,
        encode: impl FnOnce(Vec<LabelSet>, Vec<String>) -> T + Send + 'static,
    ) -> Result<T, Problem> {
        let finish = move |data: Data<'_>| {
            let mut labels: Vec<LabelSet> = data.series.into_iter().flatten().map(|series| series.labels).collect();
            labels.sort();
            labels.dedup();
            Ok(encode(labels, data.warnings))
        };
        let parse = move || selections(&selectors).map_err(Problem::bad_request);
        let (selections, timeout, _permit) = self.admit(scope, CLIENT_WITHIN, parse).await?;
        let selections = scope.selections(selections)?;
        self.for_party(scope.party.clone())
            .with_series(Job { selections, want, is_for_rule: false, timeout }, finish)
            .await
    }

    /// Waits for a client's turn, and then runs `parse` on another thread. Regular expressions take
    /// time and megabytes, so a waiting request holds only its text. Also returns the time left.
    async fn admit<T: Send + 'static>(
        &self,
        scope: &Scope,
        timeout: Duration,
        parse: impl FnOnce() -> Result<T, Problem> + Send + 'static,
    ) -> Result<(T, Duration, Permit), Problem> {
        let started = Instant::now();
        let permit = tokio::time::timeout(timeout, self.0.queries.acquire(&scope.party)).await;
        let permit = permit.map_err(|_| problem(Error::Timeout))?;
        // The thread holds the permit, because it goes on if the client disconnects.
        let (parsed, permit) = crate::spawn_blocking(move || (parse(), permit)).await.map_err(Problem::failed)?;
        Ok((parsed?, timeout.saturating_sub(started.elapsed()), permit))
    }

    /// Calls `finish` with the series of all nodes. This host's are read last, so that a query
    /// holds few samples while it waits.
    async fn with_series<T: Send + 'static>(
        &self,
        job: Job,
        finish: impl FnOnce(Data<'_>) -> Result<T, Problem> + Send + 'static,
    ) -> Result<T, Problem> {
        if job.selections.len() > peers::SELECTIONS_MAX {
            return Err(Problem::bad_request(format!("the query has more than {} selectors", peers::SELECTIONS_MAX)));
        }
        let deadline = Instant::now() + job.timeout;
        let class = if job.is_for_rule { Work::Rules } else { Work::Queries };
        let host = self.0.host.clone();
        let caller = Arc::new(());
        let waiting = Arc::downgrade(&caller);
        let run = async {
            let mut fetched = peers::fetch(self, &job).await.map_err(of_fleet)?;
            let work = move || {
                let mut budget = SampleBudget::new(SAMPLES_MAX);
                let mut series = vec![Vec::new(); job.selections.len()];
                if let Some((host, origin)) = host.zip(fetched.own.take()) {
                    let read =
                        Read { selections: &job.selections, want: &job.want, origin: &origin, now: now_ms(), deadline };
                    let Found { series: own, warnings } = host.select(read, &mut budget).map_err(of_store)?;
                    fetched.warnings.extend(warnings.iter().map(|warning| format!("{}: {warning}", origin.name)));
                    series = own;
                }
                fetched.unpack(&job, &mut budget, &mut series).map_err(of_store)?;
                series.iter_mut().for_each(select::merge);
                let is_over = &|| waiting.strong_count() == 0 || Instant::now() >= deadline;
                finish(Data { series, warnings: fetched.warnings, silent: fetched.silent, is_over })
            };
            self.compute(class, work).await.map_err(of_fleet)?
        };
        let result = tokio::time::timeout_at(deadline.into(), run).await;
        drop(caller);
        match result {
            Ok(result) if result.is_ok() || Instant::now() < deadline => result,
            _ => Err(problem(Error::Timeout)),
        }
    }
}

/// Parses selectors, each with its first and its last time.
fn selections(texts: &[(String, Millis, Millis)]) -> Result<Vec<Selection>, FleetError> {
    let mut regexes = 0;
    let mut budget = promql::selector::REGEX_BUDGET;
    let mut all = Vec::new();
    for (text, since, until) in texts {
        let selection = Selection { selector: text.parse().map_err(FleetError::failed)?, since: *since, until: *until };
        regexes += selection.selector.regexes();
        if regexes > REGEXES_MAX {
            return Err(FleetError::failed(format!("the selectors have more than {REGEXES_MAX} regular expressions")));
        }
        budget.spend(selection.selector.cost()).map_err(FleetError::failed)?;
        all.push(selection);
    }
    Ok(all)
}

fn evaluate(query: &Query, range: Range, data: Data<'_>) -> Result<Outcome, Problem> {
    let Data { series, warnings, mut silent, is_over } = data;
    // No alert may end, and no service shrink, because a node has left out a project.
    let of_nodes = warnings.iter().filter_map(|warning| warning.split_once(": "));
    silent.extend(of_nodes.filter(|(_, text)| text.starts_with(SEARCH_ABANDONED)).map(|(node, _)| node.to_owned()));
    let mut answer = query.evaluate(&series, range, Limits { samples: VALUES_MAX, is_over }).map_err(problem)?;
    answer.warnings.splice(..0, warnings);
    Ok(Outcome { answer, silent })
}

/// Converts an error to the problem that has Prometheus's status for it.
pub fn problem(error: Error) -> Problem {
    match error {
        Error::Invalid { .. } | Error::Unsupported { .. } => Problem::bad_request(error),
        Error::Execution { .. } | Error::TooManySamples { .. } => Problem::refused(error),
        Error::Timeout => Problem::new(ProblemKind::Unavailable, TIMEOUT, error),
    }
}

fn of_store(error: QueryError) -> Problem {
    of_fleet(error.into())
}

fn of_fleet(error: FleetError) -> Problem {
    match error.kind {
        ErrorKind::Invalid => Problem::refused(error),
        ErrorKind::Busy => Problem::new(ProblemKind::Unavailable, "busy", error),
        _ => Problem::failed(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn clients_that_take_all_their_threads_time_out_and_delay_no_rule() {
        let fleet = Fleet::new(None, None, identity::Identity::of_host("/nonexistent".as_ref()));
        let threads = &fleet.0.threads[Work::Queries as usize];
        let _taken = Vec::from_iter(std::iter::from_fn(|| threads.try_acquire(&fleet.1)));
        let query: Query = "1+1".parse().unwrap();
        let range = Range::instant(0);
        assert_eq!(fleet.promql(&query, range).await.unwrap().answer.value, promql::Value::Scalar(2.0));
        let late =
            fleet.promql_for_client(&Scope::ALL, "1+1".into(), range, Some(Duration::from_millis(1)), drop).await;
        assert_eq!(late.unwrap_err().title, TIMEOUT);
    }

    #[tokio::test]
    async fn a_waiting_query_is_not_parsed() {
        let fleet = Fleet::new(None, None, identity::Identity::of_host("/nonexistent".as_ref()));
        let _taken = [(); CLIENTS_MAX].map(|()| fleet.0.queries.try_acquire(&Scope::ALL.party).unwrap());
        let late =
            fleet.promql_for_client(&Scope::ALL, "sum(".into(), Range::instant(0), Some(Duration::ZERO), drop).await;
        assert_eq!(late.unwrap_err().title, TIMEOUT);
    }

    #[test]
    fn the_selectors_of_a_request_share_a_limit_of_regular_expressions() {
        let texts = vec![(r#"m{a=~"[ab]+c"}"#.to_owned(), 0, 0); REGEXES_MAX + 1];
        assert!(selections(&texts).is_err() && selections(&texts[1..]).is_ok());
    }

    #[test]
    fn a_node_that_has_left_out_a_project_counts_as_silent() {
        let warnings = vec!["n1: a file is damaged".to_owned(), format!("n2: {SEARCH_ABANDONED}")];
        let data = Data { series: Vec::new(), warnings, silent: Vec::new(), is_over: &|| false };
        assert_eq!(evaluate(&"1".parse().unwrap(), Range::instant(0), data).unwrap().silent, ["n2"]);
    }
}
