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
use observe::metrics::{NODE, SampleBudget};
use observe::select::{self, Found, Read, Want};
use observe::series::Millis;
use promql::{Answer, Error, Input, LabelSet, Limits, Query, Range, Selection};
use serve::limiter::Permit;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The title of the problem of a query that took too long.
pub const TIMEOUT: &str = "query timed out";
/// Maximum number of clients' queries that wait for other nodes or for a thread. Each holds its
/// regular expressions and the packed answers. They leave enough of the fleet's questions to rules.
pub(crate) const CLIENTS_MAX: usize = 12;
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
/// The time after its start in which a node brings its containers back and samples them.
const WARM_UP: Duration = Duration::from_secs(300);

/// The result of a query over the mesh.
#[derive(Debug, Clone)]
pub struct Outcome {
    /// The value. Its warnings begin with those about nodes.
    pub answer: Answer,
    /// The names of the nodes whose series may be missing, because they gave no whole answer. These
    /// are values of the label `node`. A node that no selector can match is not asked or listed.
    pub silent: Vec<String>,
    /// The nodes that have just started and may lack the needed samples, each with its start time.
    pub starting: Vec<(String, Millis)>,
    pub omitted: Vec<Omission>,
}

/// A project whose series are left out, because they would make the query fail for all.
#[derive(Debug, Clone)]
pub struct Omission {
    /// The value of the label `node`, or `None` for all nodes.
    pub node: Option<String>,
    pub project_id: String,
    pub cause: String,
}

/// Evaluates a query over the given series of each of its selections.
pub type Run<'a> = &'a dyn Fn(&[Vec<Input>]) -> Result<Answer, Problem>;
/// An answer, and the projects that were left out to get it.
pub type Chosen = Result<(Answer, Vec<Omission>), Problem>;

/// The series to read, and the caller's place in the queues.
#[derive(Debug)]
struct Job {
    selections: Vec<Selection>,
    want: Want,
    is_for_rule: bool,
    deadline: Instant,
}

/// The merged series of all nodes.
struct Data<'a> {
    /// The series of each selection, in the order of their labels.
    series: Vec<Vec<Input>>,
    warnings: Vec<String>,
    silent: Vec<String>,
    uptimes: Vec<(String, Duration)>,
    omitted: Vec<Omission>,
    /// Returns true once the time is up or the caller has left.
    is_over: &'a dyn Fn() -> bool,
}

impl Fleet {
    /// Evaluates a query of the node itself over the series in `scope`. It never waits for clients.
    pub async fn promql(&self, scope: &Scope, query: &Query, range: Range) -> Result<Outcome, Problem> {
        self.promql_with(scope, query, range, with_all).await
    }

    /// Like [`Self::promql`], but `choose` runs the evaluation, and may leave out projects.
    pub async fn promql_with(
        &self,
        scope: &Scope,
        query: &Query,
        range: Range,
        choose: impl FnOnce(&[Vec<Input>], Run<'_>) -> Chosen + Send + 'static,
    ) -> Result<Outcome, Problem> {
        let selections = scope.selections(query.selections(range))?;
        let job = Job { selections, want: Want::Samples, is_for_rule: true, deadline: Instant::now() + RULE_WITHIN };
        let query = query.clone();
        self.for_party(scope.party.clone()).with_series(job, move |data| evaluate(&query, range, data, choose)).await
    }

    /// Evaluates a client's query. `encode` runs on the query's thread, because an answer may have
    /// many megabytes.
    pub async fn promql_for_client<T: Send + 'static>(
        &self,
        scope: &Scope,
        text: String,
        range: Range,
        timeout: Option<Duration>,
        encode: impl FnOnce(Answer) -> T + Send + 'static,
    ) -> Result<T, Problem> {
        let timeout = timeout.unwrap_or(CLIENT_WITHIN).min(CLIENT_WITHIN);
        let (query, deadline, _permit) =
            self.admit(scope, timeout, move || text.parse::<Query>().map_err(problem)).await?;
        let selections = scope.selections(query.selections(range))?;
        let job = Job { selections, want: Want::Samples, is_for_rule: false, deadline };
        self.for_party(scope.party.clone())
            .with_series(job, move |data| Ok(encode(evaluate(&query, range, data, with_all)?.answer)))
            .await
    }

    /// Passes the sorted labels of the selected series, and the warnings, to `encode`.
    pub async fn labels_for_client<T: Send + 'static>(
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
        let (selections, deadline, _permit) = self.admit(scope, CLIENT_WITHIN, parse).await?;
        let selections = scope.selections(selections)?;
        self.for_party(scope.party.clone())
            .with_series(Job { selections, want, is_for_rule: false, deadline }, finish)
            .await
    }

    /// Waits for a client's turn, and then runs `parse` on another thread. Regular expressions take
    /// time and megabytes, so a waiting request holds only its text. Also returns the deadline.
    async fn admit<T: Send + 'static>(
        &self,
        scope: &Scope,
        timeout: Duration,
        parse: impl FnOnce() -> Result<T, Problem> + Send + 'static,
    ) -> Result<(T, Instant, Permit), Problem> {
        let deadline = Instant::now() + timeout;
        let permit = tokio::time::timeout(timeout, self.0.queries.acquire(&scope.party)).await;
        let permit = permit.map_err(|_| problem(Error::Timeout))?;
        // The thread holds the permit, because it goes on if the client disconnects.
        let (parsed, permit) = host::spawn_blocking(move || (parse(), permit)).await.map_err(Problem::failed)?;
        Ok((parsed?, deadline, permit))
    }

    /// Calls `finish` with the series of all nodes. This host's are read last, so that a query
    /// holds few samples while it waits.
    ///
    /// If they are too many for a rule or a list, it tries again without the largest projects. A
    /// client's query for values fails instead, because its author can narrow it.
    async fn with_series<T: Send + 'static>(
        &self,
        job: Job,
        mut finish: impl FnOnce(Data<'_>) -> Result<T, Problem> + Send + 'static,
    ) -> Result<T, Problem> {
        if job.selections.len() > peers::SELECTIONS_MAX {
            return Err(Problem::bad_request(format!("the query has more than {} selectors", peers::SELECTIONS_MAX)));
        }
        let deadline = job.deadline;
        let class = if job.is_for_rule { Work::Rules } else { Work::Queries };
        let may_retry = job.is_for_rule || job.want != Want::Samples;
        let job = Arc::new(job);
        let caller = Arc::new(());
        let run = async {
            let mut is_retry = false;
            loop {
                let fetched = peers::fetch(self, &job, is_retry).await;
                let job = Arc::clone(&job);
                let host = self.0.host.clone();
                let waiting = Arc::downgrade(&caller);
                let work = move || {
                    let is_over = &|| waiting.strong_count() == 0 || Instant::now() >= deadline;
                    match fetched.and_then(|fetched| load(host.as_deref(), &job, fetched, is_over)) {
                        Ok(data) => Ok(finish(data)),
                        Err(error) => Err((error, finish)),
                    }
                };
                match self.compute(class, work).await.map_err(of_fleet)? {
                    Ok(result) => return result,
                    Err((error, unused)) if error.kind == ErrorKind::Invalid && may_retry && !is_retry => {
                        finish = unused
                    }
                    Err((error, _)) => return Err(of_fleet(error)),
                }
                is_retry = true;
            }
        };
        let result = tokio::time::timeout_at(deadline.into(), run).await;
        drop(caller);
        match result {
            Ok(result) if result.is_ok() || Instant::now() < deadline => result,
            _ => Err(problem(Error::Timeout)),
        }
    }
}

/// Reads the series of this host, and merges them with those of the other nodes.
fn load<'a>(
    host: Option<&observe::Host>,
    job: &Job,
    mut fetched: peers::Fetched,
    is_over: &'a dyn Fn() -> bool,
) -> Result<Data<'a>, FleetError> {
    let Job { ref selections, ref want, deadline, .. } = *job;
    let mut budget = SampleBudget::new(SAMPLES_MAX);
    let mut series = vec![Vec::new(); selections.len()];
    if let Some((host, origin)) = host.zip(fetched.own.take()) {
        let project_samples = fetched.project_samples;
        let read = Read { selections, want, origin: &origin, now: now_ms(), deadline, project_samples };
        let Found { series: own, warnings, omitted } = host.select(read, &mut budget)?;
        fetched.warnings.extend(warnings.iter().map(|warning| format!("{}: {warning}", origin.name)));
        fetched.omit(&origin.name, omitted);
        series = own;
    }
    fetched.unpack(job, &mut budget, &mut series)?;
    series.iter_mut().for_each(select::merge);
    Ok(Data {
        series,
        warnings: fetched.warnings,
        silent: fetched.silent,
        uptimes: fetched.uptimes,
        omitted: fetched.omitted,
        is_over,
    })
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

fn with_all(series: &[Vec<Input>], run: Run<'_>) -> Chosen {
    Ok((run(series)?, Vec::new()))
}

fn evaluate(
    query: &Query,
    range: Range,
    data: Data<'_>,
    choose: impl FnOnce(&[Vec<Input>], Run<'_>) -> Chosen,
) -> Result<Outcome, Problem> {
    let Data { series, warnings, silent, uptimes, mut omitted, is_over } = data;
    let limits = Limits { samples: VALUES_MAX, is_over };
    let (mut answer, more) = choose(&series, &|series| query.evaluate(series, range, limits).map_err(problem))?;
    omitted.extend(more);
    answer.warnings.splice(..0, warnings);
    let starting = uptimes.into_iter().filter(|(node, uptime)| lacks_samples(query, range, &series, node, *uptime));
    let starting = starting.map(|(node, uptime)| (node, now_ms() - millis(uptime))).collect();
    Ok(Outcome { answer, silent, starting, omitted })
}

/// Returns true if `node` has just started, and either a range of the query reaches back beyond
/// that start, or a selector finds no current sample of it.
fn lacks_samples(query: &Query, range: Range, series: &[Vec<Input>], node: &str, uptime: Duration) -> bool {
    if uptime >= WARM_UP {
        return false;
    }
    let spans_start = |selection: &Selection| selection.until.saturating_sub(selection.since) > millis(uptime);
    let is_current = |one: &Input| {
        [node, ""].contains(&one.labels.get(NODE))
            && one.samples.last().is_some_and(|(_, value)| !promql::is_stale(*value))
    };
    // A bracket in the value of a label only delays the end of an alert.
    (query.text().contains('[') && query.selections(range).iter().any(spans_start))
        || series.iter().any(|selected| !selected.iter().any(is_current))
}

fn millis(duration: Duration) -> Millis {
    Millis::try_from(duration.as_millis()).unwrap_or(Millis::MAX)
}

/// Converts an error to the problem that has Prometheus's status for it.
pub fn problem(error: Error) -> Problem {
    match error {
        Error::Invalid { .. } | Error::Unsupported { .. } => Problem::bad_request(error),
        Error::Execution { .. } | Error::TooManySamples { .. } => Problem::refused(error),
        Error::Timeout => Problem::new(ProblemKind::Unavailable, TIMEOUT, error),
    }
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
        assert_eq!(fleet.promql(&Scope::ALL, &query, range).await.unwrap().answer.value, promql::Value::Scalar(2.0));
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
    fn a_node_that_has_just_started_lacks_samples_until_it_has_filled_the_range() {
        let labels = LabelSet::from_joined("m\0node\0n1");
        let series = [vec![Input { labels, samples: vec![(0, 1.0)], ..Input::default() }]];
        let lacks = |query: &str, node: &str, seconds| {
            lacks_samples(&query.parse().unwrap(), Range::instant(0), &series, node, Duration::from_secs(seconds))
        };
        assert!(lacks("rate(m[1m])", "n1", 10) && !lacks("rate(m[1m])", "n1", 70));
        assert!(lacks("m", "n2", 10) && !lacks("m", "n2", 300) && !lacks("m", "n1", 10));
    }
}
