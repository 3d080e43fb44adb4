//! Fetches series from the other nodes, and the summaries of those that are silent.

use super::{Job, Omission, SAMPLES_MAX};
use crate::metrics::{KEEPERS_QUERIED, SILENT_MAX};
use crate::{Caller, ErrorKind, Fleet, FleetError, Node, Request, Work, now_ms, plain};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use observe::metrics::{NODE, QueryError, SampleBudget};
use observe::select::{self, Found, Origin, Read, Want};
use observe::series::Millis;
use observe::store::omission_warning;
use p2p::membership::Role;
use promql::{Input, Selection};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// Maximum number of selectors in one request. A node compiles their regular expressions.
pub(super) const SELECTIONS_MAX: usize = 100;
/// Maximum time that a node works on a request, whatever the caller allows.
const WORK_WITHIN: Duration = Duration::from_secs(15);
/// A query that ends this close to the present shows a silent node as `up` with the value 0.
const PRESENT_MS: Millis = 60_000;
/// Only one start of a worker in this time holds alerts, so that it cannot renew the hold.
const WORKER_START_EVERY_MS: u64 = 3_600_000;
/// The samples of one project on all nodes, in the second attempt of a query that was too large.
const PROJECT_SAMPLES_MAX: usize = SAMPLES_MAX / 4;
/// A smaller mesh counts as this many nodes, so that a share's labels fit well into one answer.
const SHARES_MIN: usize = 4;
/// Maximum number of projects that a peer can report as left out.
const OMITTED_MAX: usize = 1000;

/// Asks for the series that some selectors match.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Select {
    /// The text of each selector, with its first and its last time.
    selections: Vec<(String, Millis, Millis)>,
    want: Want,
    /// The name and the id of the node whose series are wanted.
    node: (String, String),
    /// Reads the summaries that the asked node keeps of `node`, instead of its own series.
    summaries: bool,
    /// True if a rule waits for the answer, which then does not queue behind those for clients.
    is_for_rule: bool,
    within_ms: u64,
    /// See [`Read::project_samples`].
    project_samples: Option<usize>,
}

/// One node's answer to [`Select`].
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Part {
    /// The result of [`select::pack`] in Base64.
    packed: String,
    /// The number of series and samples, by which the most complete summary is chosen.
    size: usize,
    warnings: Vec<String>,
    /// See [`Found::omitted`].
    #[serde(default)]
    omitted: BTreeSet<String>,
    /// The time for which the node process has run.
    uptime: Option<Duration>,
}

impl Request for Select {
    const KIND: &'static str = "series";
    type Answer = Part;

    fn deadline(&self) -> Duration {
        Duration::from_millis(self.within_ms).min(WORK_WITHIN)
    }

    async fn answer(self, fleet: &Fleet, caller: Caller) -> Result<Part, FleetError> {
        if self.selections.len() > SELECTIONS_MAX {
            return Err(FleetError::invalid(format!("the query has more than {SELECTIONS_MAX} selectors")));
        }
        let deadline = Instant::now() + self.deadline();
        let Self { selections, want, node: (name, id), summaries, is_for_rule, within_ms: _, project_samples } = self;
        let origin = Origin { name, id, clock_offset_ms: caller.offset_ms, summaries };
        let uptime = Some(fleet.0.started.elapsed());
        let work = move |host: &observe::Host| {
            let selections = &super::selections(&selections)?;
            let read = Read { selections, want: &want, origin: &origin, now: now_ms(), deadline, project_samples };
            // One slow node must not fail the whole query.
            let Found { mut series, warnings, omitted } = host
                .select(read, &mut SampleBudget::new(SAMPLES_MAX))
                .map_err(|error| if Instant::now() >= deadline { FleetError::failed(error) } else { error.into() })?;
            series.iter_mut().for_each(select::merge);
            let size = series.iter().flatten().map(|series| 1 + series.samples.len()).sum();
            Ok(Part { packed: STANDARD.encode(select::pack(&series)?), size, warnings, omitted, uptime })
        };
        fleet.blocking(if is_for_rule { Work::Rules } else { Work::Queries }, work).await
    }
}

/// The answers of the other nodes. They stay packed until the query has its turn.
#[derive(Debug, Default)]
pub(super) struct Fetched {
    /// This node, if a selector can match its series.
    pub(super) own: Option<Origin>,
    parts: Vec<(Source, Part)>,
    /// The nodes that are down, frozen or unreachable.
    down: Vec<Origin>,
    pub(super) warnings: Vec<String>,
    /// The names of all nodes whose series are missing.
    pub(super) silent: Vec<String>,
    pub(super) omitted: Vec<Omission>,
    /// The name and the uptime of each node that has answered.
    pub(super) uptimes: Vec<(String, Duration)>,
    /// The limit that each node has got. See [`Read::project_samples`].
    pub(super) project_samples: Option<usize>,
}

/// The node whose series a part may hold.
#[derive(Debug)]
struct Source {
    name: String,
    /// True if the part may also hold series of the whole mesh, and may fail the query by its size.
    is_trusted: bool,
}

/// Asks the other nodes that can have series for `job`. With `limits_projects`, they leave out the
/// projects that have more than their share of the samples.
pub(super) async fn fetch(fleet: &Fleet, job: &Job, limits_projects: bool) -> Result<Fetched, FleetError> {
    let mut fetched = Fetched::default();
    if job.selections.is_empty() {
        return Ok(fetched);
    }
    let nodes = fleet.nodes(None).await?;
    let origin = |node: &Node| Origin { name: node.unique_name(&nodes), id: node.id.clone(), ..Origin::default() };
    let is_needed = |node: &&Node| job.selections.iter().any(|selection| can_match(selection, &origin(node).name));
    let (peers, own): (Vec<&Node>, Vec<&Node>) = nodes.iter().filter(is_needed).partition(|node| node.peer.is_some());
    fetched.own = own.first().map(|node| origin(node));
    fetched.uptimes.extend(own.first().map(|node| (origin(node).name, fleet.0.started.elapsed())));
    let project_samples = limits_projects.then(|| PROJECT_SAMPLES_MAX / (peers.len() + own.len()).max(SHARES_MIN));
    fetched.project_samples = project_samples;
    let timeout = job.deadline.saturating_duration_since(Instant::now());
    if peers.is_empty() {
        return Ok(fetched);
    }
    let request = |node: &Node, summaries| Select {
        selections: job.selections.iter().map(|one| (one.selector.to_string(), one.since, one.until)).collect(),
        want: job.want.clone(),
        node: (origin(node).name, node.id.clone()),
        summaries,
        is_for_rule: job.is_for_rule,
        // The rest of the time is for summaries and for the evaluation.
        within_ms: u64::try_from(timeout.as_millis() / 2).unwrap_or(u64::MAX),
        project_samples,
    };
    let all = fleet.ask_each(peers.into_iter().map(|node| (node.clone(), request(node, false))).collect()).await?;
    let is_over_limit = |(node, error): &&(Node, FleetError)| error.kind == ErrorKind::Invalid && is_member(node);
    if let Some((node, error)) = all.failures.iter().find(is_over_limit) {
        return Err(error.on(&node.name));
    }
    fetched.warnings = all.warnings();
    fetched.silent = all.failures.iter().map(|(node, _)| origin(node).name).collect();

    let down = all.failures.iter().filter(|(_, error)| error.kind == ErrorKind::Silent).map(|(node, _)| node);
    fetched.down = down.clone().map(origin).collect();
    let has_answered = |node: &&Node| !node.is_down() && all.failures.iter().all(|(other, _)| other.id != node.id);
    let living: Vec<Node> = nodes.iter().filter(|_| !fetched.down.is_empty()).filter(has_answered).cloned().collect();
    let mut calls = Vec::new();
    for node in down.take(SILENT_MAX) {
        calls.push(summary(fleet, node, &living, request(node, true)));
    }
    for (node, keeper, part) in futures::future::join_all(calls).await.into_iter().flatten() {
        fetched.warnings.push(format!("the figures of {} come from the summary that {} keeps", node.name, keeper.name));
        fetched.parts.push((Source { name: origin(node).name, is_trusted: false }, part));
    }
    for (node, mut part) in all.answers {
        fetched.warnings.extend(node.warnings(std::mem::take(&mut part.warnings)));
        let worker_since_ms = node.peer.as_ref().filter(|_| !is_member(&node)).map(|worker| {
            let mut starts = kernel::sync::locked(&fleet.0.worker_starts);
            counted_start(&mut starts, &node.id, worker.since_ms, now_ms().unsigned_abs())
        });
        fetched
            .uptimes
            .extend(part.uptime.map(|uptime| (origin(&node).name, credible_uptime(uptime, worker_since_ms))));
        fetched.omit(&origin(&node).name, std::mem::take(&mut part.omitted));
        fetched.parts.push((Source { name: origin(&node).name, is_trusted: is_member(&node) }, part));
    }
    Ok(fetched)
}

/// Returns `since_ms`, the time of a worker's latest return, or that of a recent one before it.
fn counted_start(starts: &mut BTreeMap<String, u64>, worker: &str, since_ms: u64, now: u64) -> u64 {
    starts.retain(|_, start| now.abs_diff(*start) < WORKER_START_EVERY_MS);
    *starts.entry(worker.to_owned()).or_insert(since_ms)
}

/// Raises the uptime of a worker to the time for which this node has seen it alive. A worker that
/// always claimed a fresh start would keep the alerts of the whole mesh from resolving.
fn credible_uptime(claimed: Duration, worker_since_ms: Option<u64>) -> Duration {
    let seen_ms = worker_since_ms.map_or(0, |since| now_ms().unsigned_abs().saturating_sub(since));
    claimed.max(Duration::from_millis(seen_ms))
}

/// Returns false if the node `name` cannot have a matching series. Any node may have stored a
/// series of the whole mesh, so only the metrics of rings allow to tell.
fn can_match(selection: &Selection, name: &str) -> bool {
    let selector = &selection.selector;
    (selector.allows(NODE, name) && selector.allows("instance", name))
        || !selector.name().is_some_and(select::is_sampled)
}

fn is_member(node: &Node) -> bool {
    node.peer.as_ref().is_none_or(|member| member.role >= Role::Member)
}

/// Returns the most complete summary of `node` and the peer that keeps it.
async fn summary<'a>(
    fleet: &Fleet,
    node: &'a Node,
    living: &[Node],
    request: Select,
) -> Option<(&'a Node, Node, Part)> {
    let all = fleet.ask_all(node.keepers(living, KEEPERS_QUERIED), &request).await.ok()?;
    let best = all.answers.into_iter().filter(|(_, part)| part.size > 0).max_by_key(|(_, part)| part.size);
    best.map(|(keeper, part)| (node, keeper, part))
}

impl Fetched {
    /// Notes the ids of the projects that `node` has left out.
    pub(super) fn omit(&mut self, node: &str, ids: BTreeSet<String>) {
        let ids = Vec::from_iter(ids.into_iter().take(OMITTED_MAX).map(|id| plain(&id)));
        self.warnings.extend(ids.iter().map(|id| format!("{node}: {}", omission_warning(id))));
        let omission =
            |project_id| Omission { node: Some(node.to_owned()), project_id, cause: "too many series".to_owned() };
        self.omitted.extend(ids.into_iter().map(omission));
    }

    /// Adds the fetched series to those of each selection.
    pub(super) fn unpack(
        &mut self,
        job: &Job,
        budget: &mut SampleBudget,
        all: &mut [Vec<Input>],
    ) -> Result<(), QueryError> {
        // The parts that may be dropped come last, so that they cannot use up the others' budget.
        self.parts.sort_by_key(|(source, _)| !source.is_trusted);
        for (source, part) in std::mem::take(&mut self.parts) {
            let mut left = *budget;
            let packed = STANDARD.decode(part.packed).unwrap_or_default();
            let lists = match select::unpack(&packed, all.len(), &mut left) {
                Ok(Some(lists)) => lists,
                Err(error) if source.is_trusted => return Err(error),
                Ok(None) | Err(_) => {
                    self.warnings.push(format!("{}: its series are malformed or too many", source.name));
                    self.silent.push(source.name);
                    continue;
                }
            };
            *budget = left;
            for ((series, mut list), selection) in all.iter_mut().zip(lists).zip(&job.selections) {
                // The sender has merged its copies. Merging thousands here takes quadratic time.
                list.sort_by(|one, other| one.labels.cmp(&other.labels));
                list.dedup_by(|copy, kept| copy.labels == kept.labels);
                series.extend(list.into_iter().filter(|one| source.may_send(one, selection, &job.want)));
            }
        }
        let now = now_ms();
        for (series, selection) in all.iter_mut().zip(&job.selections) {
            if job.want == Want::Samples && selection.until >= now - PRESENT_MS {
                let up = self.down.iter().map(|node| node.down(selection.until.min(now)));
                series.extend(up.filter(|up| matches(selection, up)));
            }
        }
        Ok(())
    }
}

impl Source {
    /// Returns false for a series that was not asked for, or that poses as another node's.
    fn may_send(&self, series: &Input, selection: &Selection, want: &Want) -> bool {
        let is_own = series.labels.get(NODE) == self.name;
        let is_allowed = is_own || (self.is_trusted && !select::is_sampled(series.labels.name()));
        matches!(want, Want::Names | Want::Values(_)) || (is_allowed && matches(selection, series))
    }
}

fn matches(selection: &Selection, series: &Input) -> bool {
    selection.selector.matches_with(|label| series.labels.get(label))
}

#[cfg(test)]
mod tests {
    use super::*;
    use promql::LabelSet;

    fn selection(selector: &str) -> Selection {
        Selection { selector: selector.parse().unwrap(), since: 0, until: 0 }
    }

    #[test]
    fn a_node_is_left_out_only_if_it_cannot_have_the_series() {
        assert!(!can_match(&selection(r#"node_load1{node="n2"}"#), "n1"));
        assert!(!can_match(&selection(r#"node_load1{instance=~"n[23]"}"#), "n1"));
        assert!(can_match(&selection(r#"node:load:sum{node="n2"}"#), "n1"));
    }

    #[test]
    fn a_peer_cannot_pose_as_another_and_a_worker_cannot_speak_for_the_mesh_or_fail_a_query() {
        let sent = ["node_load1\0node\0n2", "node_load1\0node\0n3", "rule:sum", "rule:sum", "unasked\0node\0n2"];
        let sent = sent.map(|text| Input { labels: LabelSet::from_joined(text), ..Input::default() }).to_vec();
        let selections = vec![selection(r#"{__name__=~"node_.*|rule:.*"}"#)];
        let job = Job { selections, want: Want::Samples, is_for_rule: false, deadline: Instant::now() };
        let unpack = |is_trusted, samples| {
            let packed = STANDARD.encode(select::pack(std::slice::from_ref(&sent)).unwrap());
            let part = (Source { name: "n2".into(), is_trusted }, Part { packed, ..Part::default() });
            let mut fetched = Fetched { parts: vec![part], ..Fetched::default() };
            let mut all = [Vec::new()];
            fetched.unpack(&job, &mut SampleBudget::new(samples), &mut all).ok()?;
            Some((all[0].iter().map(|series| series.labels.to_string()).collect::<Vec<_>>().join(" "), fetched.silent))
        };
        assert_eq!(unpack(true, 100), Some((r#"node_load1{node="n2"} rule:sum"#.into(), vec![])));
        assert_eq!(unpack(false, 100), Some((r#"node_load1{node="n2"}"#.into(), vec![])));
        assert_eq!(unpack(true, 10), None);
        assert_eq!(unpack(false, 10), Some((String::new(), vec!["n2".into()])));
    }

    #[test]
    fn a_worker_cannot_claim_a_fresh_start_for_ever() {
        let since = now_ms().unsigned_abs() - 3_600_000;
        assert!(credible_uptime(Duration::ZERO, Some(since)) > crate::promql::WARM_UP);
        assert_eq!(credible_uptime(Duration::ZERO, None), Duration::ZERO);
    }

    #[test]
    fn a_worker_that_keeps_returning_counts_as_started_once_an_hour() {
        let mut starts = BTreeMap::new();
        let counted = [0, 240_000, 480_000, 3_600_000].map(|now| counted_start(&mut starts, "w", now, now));
        assert_eq!(counted, [0, 0, 0, 3_600_000]);
    }
}
