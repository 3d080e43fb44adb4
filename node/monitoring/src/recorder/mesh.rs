//! The series that describe the whole mesh: replicas, jobs, mirrors, nodes and certificates.
//!
//! Two nodes store them, so they continue and keep their history when one dies. Queries join the
//! copies by the label [`MESH_WIDE`]. All are gauges, because two copies of a counter would differ.

use super::labels;
use base::controller::{Stage, Turn};
use client::view::BackupStatus;
use fleet::scope::project_ids;
use fleet::{Fleet, FleetError, NodeProcess, Work};
use images::mirror;
use observe::Host;
use observe::metrics::names::PROJECT_ID;
use observe::metrics::{MESH_WIDE, NODE};
use observe::series::{Labels, Millis, NAME, Series};
use operation::BackupReports;
use promql::LOOKBACK;
use scheduler::condition::Severity;
use scheduler::core::{Cluster, Core};
use scheduler::reconcile::{NodeEffect, wanted_count};
use service::mirror::{Policy, State};
use service::{InstanceRow, Ms, NodeLiveness, Run, RunLog, RunState, Service, ServiceRow};
use std::collections::BTreeMap;
use tracing::debug;
use traffic::routes::certificates::Certificates;

/// The subject by which the nodes are ranked.
const SUBJECT: &str = "mesh series";
/// Number of nodes that store the series.
const WRITERS: usize = 2;
/// The pattern for the names of the series. Those of rules have the label [`MESH_WIDE`] too.
pub(super) const METRICS: &str = "shoal_(conditions|node_up|(backup|certificate|job|mirror|service|volume)_[a-z_]+)";

/// The current value of one series.
#[derive(Debug)]
pub(super) struct Gauge {
    metric: &'static str,
    labels: Vec<(&'static str, String)>,
    value: f64,
}

impl Gauge {
    fn new(metric: &'static str, labels: &[(&'static str, &str)], value: f64) -> Self {
        Self { metric, labels: labels.iter().map(|(name, value)| (*name, (*value).to_owned())).collect(), value }
    }

    fn stored_labels(&self) -> Labels {
        labels(self.metric, self.labels.iter().map(|(name, value)| (*name, value.as_str())).chain([(MESH_WIDE, "1")]))
    }
}

/// The series in this node's store that have not ended, each with the time of its last sample.
///
/// Queries use a sample for [`LOOKBACK`], so a removed service would count for that long without a
/// stale marker. Each node ends the series that it has stored, also after a restart or a change of
/// rank, because the nodes that store them then may never have seen those series.
#[derive(Debug, Default)]
pub(super) struct Open(BTreeMap<Labels, Millis>);

impl Open {
    /// Reads the series that an earlier process has left. Those that cannot be read just expire.
    pub(super) async fn load(fleet: &Fleet, now: Millis) -> Self {
        let read = move |host: &Host| {
            let selector = format!("{{{NAME}=~'{METRICS}',{MESH_WIDE}='1'}}");
            let selector = selector.parse().map_err(FleetError::failed)?;
            host.samples(&selector, now - LOOKBACK, now).map_err(FleetError::failed)
        };
        let stored = fleet.blocking(Work::Read, read).await;
        let stored = stored.inspect_err(|error| debug!("failed to read the series of the mesh: {error}"));
        let open = stored.unwrap_or_default().into_iter().filter_map(|Series { labels, samples }| {
            let (time, value) = samples.into_iter().max_by_key(|(time, _)| *time)?;
            (!promql::is_stale(value)).then_some((labels, time))
        });
        Self(open.collect())
    }

    /// Returns true if a query may still use one of the series.
    pub(super) fn is_in_use(&mut self, now: Millis) -> bool {
        self.0.retain(|_, time| now - *time < LOOKBACK);
        !self.0.is_empty()
    }

    /// Returns the samples to store: a stale marker for each open series that `gauges` lack, and
    /// on a writer the gauges too.
    pub(super) fn samples(&mut self, gauges: Vec<Gauge>, is_writer: bool, now: Millis) -> Vec<Series> {
        let mut values = BTreeMap::from_iter(gauges.iter().map(|gauge| (gauge.stored_labels(), gauge.value)));
        let ended = self.0.extract_if(.., |labels, _| !values.contains_key(labels));
        let ended = Vec::from_iter(ended.map(|(labels, _)| (labels, promql::STALE)));
        if !is_writer {
            values.clear();
        }
        self.0.extend(values.keys().map(|labels| (labels.clone(), now)));
        values.into_iter().chain(ended).map(|(labels, value)| Series { labels, samples: vec![(now, value)] }).collect()
    }
}

/// Returns true if this node is one of those that store the series.
pub(super) fn is_writer(turn: &Turn) -> bool {
    turn.rank(SUBJECT).is_some_and(|rank| rank.0 < WRITERS)
}

/// Returns true on the one node that forwards these series to other systems.
pub(crate) fn sends_copies(cluster: &Cluster) -> bool {
    cluster.is_first_for(SUBJECT)
}

/// Returns the current values, or `None` if they cannot be read. For a few seconds after its start,
/// a node takes all members for alive, and so has no values.
pub(super) async fn gauges(
    process: &NodeProcess,
    certificates: &Certificates,
    backups: &dyn BackupReports,
    turn: &Turn,
    now: Millis,
) -> Option<Vec<Gauge>> {
    (turn.stage() >= Stage::KnowsLiveness).then_some(())?;
    let query = |core: &Core, now| (of_scheduler(core, now), project_ids(core));
    let (mut gauges, owners) = process.handle.query(query).await?;
    let states = mirror::read_states(&process.mesh).await.ok()?;
    for policy in mirror::POLICIES.values(&process.mesh).await.ok()? {
        let delay = mirror_delay(&policy, states.iter().map(|(_, state)| state), now.unsigned_abs());
        gauges.push(Gauge::new("shoal_mirror_delay_seconds", &[("mirror", &policy.name)], seconds(delay)));
    }
    gauges.extend(backups.statuses().await?.iter().flat_map(of_backup));
    for gauge in &mut gauges {
        let service = gauge.labels.iter().find(|(label, _)| *label == "service");
        let id = service.and_then(|(_, name)| owners.get(name)).cloned();
        gauge.labels.extend(id.map(|id| (PROJECT_ID, id)));
    }
    let mut ends = certificates.loaded();
    // Of two certificates with one name and different origins, the later end counts.
    ends.sort_by(|one, other| (&one.name, other.not_after_ms).cmp(&(&other.name, one.not_after_ms)));
    ends.dedup_by(|one, other| one.name == other.name);
    for (name, end) in ends.iter().filter_map(|view| Some((&view.name, view.not_after_ms?))) {
        gauges.push(Gauge::new("shoal_certificate_expiry_timestamp_seconds", &[("certificate", name)], seconds(end)));
    }
    Some(gauges)
}

fn of_scheduler(core: &Core, now: Ms) -> Vec<Gauge> {
    let mut gauges: Vec<Gauge> = core.services().flat_map(|(row, service)| of_service(core, row, service)).collect();
    for node in core.nodes().filter(|node| node.liveness != NodeLiveness::Left) {
        let is_up = node.liveness != NodeLiveness::Down;
        gauges.push(Gauge::new("shoal_node_up", &[(NODE, node.name())], is_up.into()));
    }
    for (home, (_, copy)) in core.homes().filter_map(|home| Some((home, core.standby_of(home)?))) {
        let labels = [("volume", home.volume.as_str()), ("slot", &(u64::from(home.slot) + 1).to_string())];
        let age = seconds(now.saturating_sub(copy.as_of_ms));
        gauges.push(Gauge::new("shoal_volume_standby_age_seconds", &labels, age));
    }
    let conditions = core.recent_conditions(now);
    for severity in [Severity::Info, Severity::Warning, Severity::Unknown, Severity::Critical] {
        let count = conditions.roots().filter(|condition| condition.severity == severity).count();
        gauges.push(Gauge::new("shoal_conditions", &[("severity", &severity.to_string())], count as f64));
    }
    gauges
}

fn of_service(core: &Core, row: &ServiceRow, service: &Service) -> Vec<Gauge> {
    let name = row.spec.name.as_str();
    let labels = [("service", name), ("stack", row.spec.stack().unwrap_or_default())];
    if let Some(log) = core.run_log(name) {
        return of_runs(log).map(|(metric, value)| Gauge::new(metric, &labels, value)).collect();
    }
    if let Some(job) = core.job_status(name) {
        let open = job.total.saturating_sub(job.completed + job.failed);
        let tasks =
            |(state, count)| Gauge::new("shoal_job_tasks", &[labels[0], labels[1], ("state", state)], count as f64);
        return [("completed", job.completed), ("failed", job.failed), ("open", open)].map(tasks).into();
    }
    let is_ready =
        |instance: &&InstanceRow| instance.works() && core.standing_of(service, instance) != NodeEffect::Lost;
    vec![
        Gauge::new("shoal_service_replicas_wanted", &labels, wanted_count(service, core.nodes()) as f64),
        Gauge::new("shoal_service_replicas_ready", &labels, core.instances_of(&row.id).filter(is_ready).count() as f64),
    ]
}

/// Returns the metrics of a scheduled job. A run that never ran, or was replaced, has no result.
fn of_runs(log: &RunLog) -> impl Iterator<Item = (&'static str, f64)> + use<> {
    let latest = |states: &[RunState]| {
        log.runs.values().filter(|run| states.contains(&run.state)).max_by_key(|run| run.ended_ms)
    };
    let last = latest(&[RunState::Succeeded, RunState::Failed, RunState::TimedOut]);
    let end = |run: &Run| run.ended_ms.map(seconds);
    let duration = |run: &Run| Some(seconds(run.ended_ms?.saturating_sub(run.started_ms?)));
    let values = [
        ("shoal_job_last_run_success", last.map(|run| f64::from(run.state == RunState::Succeeded))),
        ("shoal_job_last_run_duration_seconds", last.and_then(duration)),
        ("shoal_job_last_run_timestamp_seconds", last.and_then(end)),
        ("shoal_job_last_success_timestamp_seconds", latest(&[RunState::Succeeded]).and_then(end)),
    ];
    values.into_iter().filter_map(|(metric, value)| Some((metric, value?)))
}

fn of_backup(backup: &BackupStatus) -> impl Iterator<Item = Gauge> {
    let BackupStatus { service, stack, replica, target, .. } = backup;
    let labels = [("service", &**service), ("stack", stack), ("replica", replica), ("target", target)];
    let of_last = |value: f64| backup.last_ms.map(|_| value);
    let values = [
        ("shoal_backup_last_success_timestamp_seconds", backup.last_ms.map(seconds)),
        ("shoal_backup_last_duration_seconds", of_last(seconds(backup.duration_ms))),
        ("shoal_backup_last_frozen_seconds", of_last(seconds(backup.frozen_ms))),
        ("shoal_backup_last_size_bytes", of_last(backup.bytes as f64)),
        ("shoal_backup_copies", Some(backup.copies.len() as f64)),
        ("shoal_backup_failures", Some(backup.failures.into())),
    ];
    values.into_iter().filter_map(move |(metric, value)| Some(Gauge::new(metric, &labels, value?)))
}

/// Returns the time since the start of the last complete run, or else since the mirror was added.
fn mirror_delay<'a>(policy: &Policy, states: impl Iterator<Item = &'a State>, now: Ms) -> Ms {
    let successes = states.filter(|state| state.policy_id == policy.id).map(|state| state.succeeded_ms);
    now.saturating_sub(successes.fold(policy.created_ms, Ms::max))
}

fn seconds(time: Ms) -> f64 {
    time as f64 / 1e3
}

#[cfg(test)]
mod tests {
    use super::*;
    use service::RunId;

    #[test]
    fn a_node_that_no_longer_writes_still_ends_its_series() {
        let mut open = Open::default();
        let mut round = |services: &[&str], is_writer| {
            let gauges = services.iter().map(|name| Gauge::new("replicas", &[("service", name)], 1.0));
            let series = open.samples(gauges.collect(), is_writer, 0);
            let mark = |series: &Series| if promql::is_stale(series.samples[0].1) { "-" } else { "+" };
            String::from_iter(series.iter().flat_map(|series| [mark(series), &series.labels["service"]]))
        };
        assert_eq!(round(&["a", "b", "c"], true), "+a+b+c");
        assert_eq!(round(&["a", "b"], true), "+a+b-c");
        assert_eq!(round(&["a", "d"], false), "-b");
        assert_eq!(round(&["a"], false), "");
        assert!(open.is_in_use(LOOKBACK - 1) && !open.is_in_use(LOOKBACK));
    }

    #[test]
    fn a_job_shows_its_last_result_and_its_last_success() {
        let run = |state, at: Ms| {
            (RunId::at(at), Run { state, started_ms: Some(at), ended_ms: Some(at + 1_500), ..Run::default() })
        };
        assert_eq!(of_runs(&RunLog::default()).count(), 0);
        let runs = [run(RunState::Succeeded, 1_000), run(RunState::TimedOut, 5_000), run(RunState::Skipped, 9_000)];
        let values = of_runs(&RunLog { runs: runs.into(), ..RunLog::default() }).map(|(_, value)| value);
        assert_eq!(values.collect::<Vec<_>>(), [0.0, 1.5, 6.5, 2.5]);
    }

    #[test]
    fn the_delay_of_a_mirror_counts_from_the_last_success_on_any_node() {
        let policy = Policy { id: "p".to_owned(), created_ms: 100, ..Policy::default() };
        let state = |id: &str, succeeded_ms| State { policy_id: id.to_owned(), succeeded_ms, ..State::default() };
        assert_eq!(mirror_delay(&policy, [state("p", 0)].iter(), 1_000), 900);
        assert_eq!(mirror_delay(&policy, [state("p", 300), state("p", 600), state("q", 900)].iter(), 1_000), 400);
    }
}
