//! Computes the health conditions of the whole mesh, and records when each begins and ends.
//!
//! Nodes and paths are examined first, then services, then routes. A later condition names an
//! earlier one as its cause if that explains it. The root cause then takes over its severity and
//! its services.

mod findings;
mod losses;
mod nodes;
mod partition;
mod paths;
mod rebalance;
mod replicas;
mod runs;
mod scale;
mod services;
mod sharing;
mod stacks;
mod standby;
mod volumes;

use super::Core;
use crate::condition::report::{FINDINGS_MAX, Finding, Observation, Report, Symptom};
use crate::condition::{Condition, Key, Kind, SubjectType};
use service::{Ms, Node, NodeId, NodeLiveness};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// This node's own findings count as unknown if its checks have not finished for this long.
const OBSERVATION_MS_MAX: Ms = 30_000;
/// A condition becomes an event once it has lasted this long, so that a normal start causes none.
const EVENT_AFTER_MS: Ms = 3_000;
/// Maximum number of names that one text lists.
const NAMES_MAX: usize = 5;

/// The inputs of conditions beside the scheduler's rows, and the conditions of the last round.
#[derive(Debug, Default)]
pub(super) struct Health {
    reports: BTreeMap<NodeId, Report>,
    losses: BTreeMap<String, service::LossRow>,
    observation: Observation,
    observed_ms: Option<Ms>,
    /// True if a report or the observation has changed since the last round.
    has_changed: bool,
    active: BTreeMap<Key, Active>,
}

#[derive(Debug)]
struct Active {
    since_ms: Ms,
    /// The cause with which an event has announced the condition. The event at its end repeats it.
    announced_cause: Option<String>,
}

/// A set of conditions with their consequences, the most severe first.
#[derive(Debug, Clone)]
pub struct Conditions(pub(super) Vec<Condition>);

impl Conditions {
    /// Returns the root causes, and then their consequences.
    pub fn all(&self) -> impl Iterator<Item = &Condition> {
        self.0.iter()
    }

    /// Returns the root causes.
    pub fn roots(&self) -> impl Iterator<Item = &Condition> {
        self.0.iter().filter(|condition| condition.caused_by.is_none())
    }

    /// Returns the root causes that are about the node `name` or the path to it. An expelled node
    /// knows nothing current about any node, so its expulsion applies to all.
    #[must_use]
    pub fn of_node(&self, name: &str) -> Vec<Condition> {
        let subjects = [SubjectType::Node.named(name), SubjectType::Path.named(name)];
        self.roots()
            .filter(|condition| subjects.contains(&condition.subject) || condition.kind == Kind::NodeExpelled)
            .cloned()
            .collect()
    }
}

impl Health {
    pub(super) fn report_changed(&mut self, node: NodeId, report: Option<Report>) {
        let before = self.reports.remove(&node);
        let report = report.map(|mut report| {
            report.findings.truncate(FINDINGS_MAX);
            report
        });
        self.has_changed |= report != before;
        self.reports.extend(report.map(|report| (node, report)));
    }
}

impl Core {
    /// Returns the members that can act for a controller: those that are alive, unless they
    /// report that their start does not finish.
    pub fn acting(&self) -> impl Iterator<Item = &Node> {
        self.trusted().filter(move |node| {
            let mut findings = self.health.reports.get(&node.id).into_iter().flat_map(|report| &report.findings);
            node.liveness == NodeLiveness::Alive && !findings.any(|finding| finding.symptom == Symptom::Unsettled)
        })
    }

    /// Returns the conditions of the whole mesh.
    #[must_use]
    pub fn conditions(&self, now: Ms) -> Conditions {
        Conditions(Diagnosis::run(
            self,
            self.services.keys().chain(&self.unreadable).map(String::as_str).collect(),
            now,
        ))
    }

    /// Like [`Self::conditions`], but examines only the services that had a condition in the last
    /// round or have changed since. It costs little while the mesh is healthy.
    #[must_use]
    pub fn recent_conditions(&self, now: Ms) -> Conditions {
        let due = self.steward.watches.iter().filter(|(_, watch)| watch.examine_at.is_some_and(|at| at <= now));
        let names = due.map(|(name, _)| name).filter(|name| self.services.contains_key(*name));
        Conditions(Diagnosis::run(self, names.chain(&self.unreadable).map(String::as_str).collect(), now))
    }

    /// Returns the conditions that affect one service, each as severe as it is for that service.
    /// The most severe root cause comes first, and consequences come last.
    #[must_use]
    pub fn service_conditions(&self, name: &str, now: Ms) -> Vec<Condition> {
        let mut conditions = Diagnosis::run(self, BTreeSet::from([name]), now);
        conditions.retain(|condition| condition.affects.contains(name));
        conditions
    }

    /// Computes the conditions of the whole mesh, but skips each service that had none in the last
    /// round and has not changed since.
    pub(super) fn conditions_of_round(&mut self) -> Vec<Condition> {
        let now = self.now;
        let examines_all = std::mem::take(&mut self.health.has_changed);
        let mut names = self.cluster.unreadable.clone();
        for (name, watch) in &mut self.steward.watches {
            if examines_all || watch.examine_at.is_some_and(|at| at <= now) || self.steward.dirty.contains(name) {
                let Some(known) = self.cluster.services.get(name) else { continue };
                // A standby copy becomes late without any change.
                let has_standby = known.service.spec.standby.is_some();
                let image_due = Some(services::image_copy_due(known)).filter(|at| *at > now);
                watch.examine_at = has_standby.then_some(now).or(image_due);
                names.insert(name.clone());
            }
        }
        let conditions = Diagnosis::run(self, names.iter().map(String::as_str).collect(), now);
        for name in conditions.iter().flat_map(|condition| &condition.affects) {
            if let Some(watch) = self.steward.watches.get_mut(name) {
                watch.examine_at = Some(now);
            }
        }
        conditions
    }

    /// Stores this node's findings, and emits an event for each root cause that began or ended.
    pub(super) fn observed(&mut self, observation: Observation) {
        self.health.has_changed |= self.health.observation != observation;
        self.health.observation = observation;
        self.health.observed_ms = Some(self.now);
        let conditions = self.conditions_of_round();
        let mut before = std::mem::take(&mut self.health.active);
        for condition in conditions {
            let key = condition.key();
            if self.health.active.contains_key(&key) {
                continue;
            }
            let mut announced_cause = before.remove(&key).and_then(|active| active.announced_cause);
            let has_lasted = self.now >= condition.since_ms + EVENT_AFTER_MS;
            let is_due = has_lasted && condition.caused_by.is_none() && self.settled();
            if is_due && announced_cause.is_none() {
                let Condition { severity, kind, .. } = &condition;
                let cause = condition.anonymous_cause();
                self.note("condition", &event_subject(&key), format!("{severity} {kind}: {cause}"));
                announced_cause = Some(cause);
            }
            let active = Active { since_ms: condition.since_ms, announced_cause };
            self.health.active.insert(key, active);
        }
        for (key, active) in before {
            let Some(cause) = active.announced_cause else { continue };
            self.note("condition", &event_subject(&key), format!("resolved {} (was: {cause})", key.kind));
        }
    }
}

/// One computation of conditions.
struct Diagnosis<'a> {
    core: &'a Core,
    now: Ms,
    found: Vec<Condition>,
    /// For each node that is silent or cannot write, the condition that says so.
    node_faults: BTreeMap<&'a NodeId, Condition>,
    /// For each node, the nodes that cannot reach its containers, and the condition of each path.
    cut_off: BTreeMap<&'a NodeId, BTreeMap<&'a NodeId, Condition>>,
}

impl<'a> Diagnosis<'a> {
    fn run(core: &'a Core, services: BTreeSet<&str>, now: Ms) -> Vec<Condition> {
        let mut diagnosis =
            Self { core, now, found: Vec::new(), node_faults: BTreeMap::new(), cut_off: BTreeMap::new() };
        if let Some(expulsion) = diagnosis.own_expulsion() {
            // This node's rows no longer say anything about the mesh.
            return vec![Condition { affects: services.into_iter().map(str::to_owned).collect(), ..expulsion }];
        }
        diagnosis.examine_nodes();
        diagnosis.examine_paths();
        diagnosis.examine_quotas(&services);
        diagnosis.examine_stacks(&services);
        for name in services {
            diagnosis.examine_service(name);
        }
        diagnosis.examine_findings();
        diagnosis.examine_losses();
        diagnosis.found.extend(core.other_conflicts());
        diagnosis.finish()
    }

    /// Returns the current findings of a node, or `None` if they are not known.
    fn findings_of(&self, node: &Node) -> Option<&'a [Finding]> {
        let health = &self.core.health;
        if node.id == self.core.me {
            let is_fresh = health.observed_ms.is_some_and(|at| self.now < at + OBSERVATION_MS_MAX);
            return is_fresh.then_some(&health.observation.findings);
        }
        let report = health.reports.get(&node.id)?;
        let is_current = health.observation.epochs.get(&node.id).is_none_or(|epoch| report.epoch >= *epoch);
        (is_current && node.liveness == NodeLiveness::Alive).then_some(&report.findings)
    }

    /// Returns the current findings of all nodes, each with its observer.
    fn findings(&self) -> Vec<(&'a Node, &'a Finding)> {
        let of_node = |node| self.findings_of(node).into_iter().flatten().map(move |finding| (node, finding));
        self.core.nodes().flat_map(of_node).collect()
    }

    /// Dates the conditions, adds each consequence to its root cause, and sorts them.
    fn finish(mut self) -> Vec<Condition> {
        let mut consequences: BTreeMap<Key, Vec<Condition>> = BTreeMap::new();
        for condition in &mut self.found {
            let first_seen = self.core.health.active.get(&condition.key()).map_or(self.now, |active| active.since_ms);
            condition.since_ms = condition.since_ms.min(first_seen);
            if let Some(root) = &condition.caused_by {
                consequences.entry(root.clone()).or_default().push(condition.clone());
            }
        }
        for root in self.found.iter_mut().filter(|condition| condition.caused_by.is_none()) {
            for consequence in consequences.remove(&root.key()).unwrap_or_default() {
                root.severity = root.severity.max(consequence.severity);
                root.affects.extend(consequence.affects);
            }
        }
        self.found.sort_by_key(|each| (each.caused_by.is_some(), Reverse(each.severity), each.key()));
        self.found
    }
}

/// Returns the subject of a condition's events. A project's members see those with its names, so
/// the objects that no project can own get their type as a prefix.
fn event_subject(key: &Key) -> String {
    use crate::condition::SubjectType::{Forward, Mirror, Receiver, Rule};
    match key.subject.of_type {
        Forward | Mirror | Receiver | Rule => key.subject.to_string(),
        _ => key.subject.name.clone(),
    }
}

/// Lists distinct names in order, such as `n1, n2, n3, n4, n5 and 2 more`.
fn listed<'a>(names: impl IntoIterator<Item = &'a str>) -> String {
    let names: Vec<&str> = names.into_iter().collect::<BTreeSet<_>>().into_iter().collect();
    match names.split_at_checked(NAMES_MAX) {
        Some((first, rest)) if !rest.is_empty() => format!("{} and {} more", first.join(", "), rest.len()),
        _ => names.join(", "),
    }
}
