//! Decides which health conditions are alerts. This module does no I/O.
//!
//! Every node notes when each problem began, so the next evaluator needs no pending rows, and a
//! normal deployment writes none.

use super::members::{Members, Silence};
use access::directory::Project;
use alerts::alert::{ALERTNAME, NODE, SEVERITY, annotation};
use alerts::rule::lifecycle::Records;
use alerts::{Alert, Fingerprint};
use observe::metrics::names::PROJECT_ID;
use promql::series::{Labels, Millis};
use scheduler::condition::{Condition, Kind, Severity, SubjectType, one_line};
use std::cmp::Reverse;
use std::collections::BTreeMap;

const SECOND: Millis = 1_000;
const MINUTE: Millis = 60 * SECOND;
/// Nodes that went silent within this time of each other probably share a cause.
const TOGETHER_MS: u64 = 15_000;
/// For this long after a node has gone silent, routes and paths may still show its last errors.
const AFTERMATH_MS: Millis = 2 * MINUTE;
/// The most services that an alert names.
const AFFECTS_MAX: usize = 20;
const LABEL_CHARS_MAX: usize = 256;
const CRITICAL: &str = "critical";

/// A condition with the facts that its alert needs from the scheduler.
#[derive(Debug, Clone)]
pub(super) struct Problem {
    pub(super) condition: Condition,
    /// The stack of the service that the condition is about.
    pub(super) stack: Option<String>,
    /// The id of the project that has the service, route or loss.
    pub(super) project_id: Option<String>,
    pub(super) culprit: Option<Culprit>,
}

/// The instance whose output explains a problem.
#[derive(Debug, Clone)]
pub(super) struct Culprit {
    pub(super) node: String,
    pub(super) container: String,
    pub(super) exit_code: Option<i32>,
    /// True if it ended with its host, which says nothing about its program.
    pub(super) has_vanished: bool,
}

/// The time since which each alert's problem has been a root cause without a break.
#[derive(Debug, Default)]
pub(super) struct Onsets(BTreeMap<Fingerprint, Millis>);

impl Problem {
    /// Returns the identity of the alert: the hash of its labels without the severity.
    pub(super) fn id(&self) -> Fingerprint {
        Fingerprint::of(&self.labels())
    }

    /// Gives the problem of a route or a loss to `owner`, the project that has its name. A loss
    /// from before the project's creation stays with the operators.
    pub(super) fn assign(&mut self, owner: &Project) {
        let is_own = match self.condition.subject.of_type {
            SubjectType::Route => true,
            SubjectType::Loss => self.condition.since_ms >= owner.created_ms,
            _ => false,
        };
        if is_own {
            self.project_id = Some(owner.id.clone());
        }
    }

    fn labels(&self) -> Labels {
        let Condition { kind, subject, .. } = &self.condition;
        let mut labels = Labels::from([(ALERTNAME.to_owned(), alert_name(*kind))]);
        let label = match subject.of_type {
            SubjectType::Mesh => None,
            SubjectType::Path => Some(NODE.to_owned()),
            other => Some(other.to_string()),
        };
        labels.extend(label.map(|label| (label, one_line(&subject.name, LABEL_CHARS_MAX))));
        labels.extend(self.stack.clone().map(|stack| ("stack".to_owned(), stack)));
        labels.extend(self.project_id.clone().map(|id| (PROJECT_ID.to_owned(), id)));
        labels
    }

    fn is_root(&self) -> bool {
        self.condition.is_problem() && self.condition.caused_by.is_none()
    }

    fn alert(&self, is_critical: bool, active_ms: Millis) -> Alert {
        let Condition { subject, cause, remedy, affects, .. } = &self.condition;
        let mut labels = self.labels();
        labels.insert(SEVERITY.to_owned(), if is_critical { CRITICAL } else { "warning" }.to_owned());
        let is_named = subject.of_type == SubjectType::Node && cause.starts_with(&subject.name);
        let others = affects.iter().filter(|name| subject.of_type != SubjectType::Service || **name != subject.name);
        let exit_code = self.culprit.as_ref().and_then(|culprit| culprit.exit_code);
        let annotations = [
            (annotation::SUMMARY, if is_named { cause.clone() } else { format!("{subject}: {cause}") }),
            (annotation::AFFECTS, listed(others)),
            (annotation::EXIT_CODE, exit_code.map(|code| code.to_string()).unwrap_or_default()),
            (annotation::NEXT, remedy.clone()),
        ];
        let annotations = annotations.into_iter().filter(|(_, text)| !text.is_empty());
        let annotations = annotations.map(|(name, text)| (name.to_owned(), text)).collect();
        Alert { labels, annotations, active_ms, fired_ms: None, value: "1".to_owned() }
    }
}

impl Onsets {
    /// Takes the problems of one round.
    pub(super) fn update(&mut self, problems: &[Problem], now: Millis) {
        let before = std::mem::take(&mut self.0);
        for id in problems.iter().filter(|problem| problem.is_root()).map(Problem::id) {
            self.0.insert(id, before.get(&id).map_or(now, |since| now.min(*since)));
        }
    }

    /// Returns the alerts of the problems that have lasted long enough, those of nodes first. A
    /// stored alert stays while its problem exists at all, even as the consequence of another.
    pub(super) fn alerts(
        &self,
        problems: &[Problem],
        members: &Members,
        stored: &Records,
        now: Millis,
    ) -> Vec<(Fingerprint, Alert)> {
        let cut_off = cut_off(problems, members);
        let mut found: BTreeMap<Fingerprint, Alert> = BTreeMap::new();
        let mut lingering = BTreeMap::new();
        for problem in problems.iter().filter(|problem| problem.condition.is_problem()) {
            let id = problem.id();
            let old = stored.get(&id).map(|record| &record.alert);
            let Condition { kind, subject, severity, .. } = &problem.condition;
            let is_cut_off = *kind == Kind::NodeDown && cut_off.contains(&&subject.name);
            let since = self.0.get(&id).copied().filter(|_| problem.is_root() && !is_cut_off);
            let delay = since.and_then(|_| delay(problem, problems, members, now));
            match since.zip(delay) {
                Some((since, delay)) if now - since >= delay => {
                    // A change of severity is a new alert for receivers, so it only ever rises.
                    let was_critical = old.is_some_and(|old| old.label(SEVERITY) == CRITICAL);
                    let is_critical = was_critical || *severity == Severity::Critical || *kind == Kind::NodeDown;
                    found.entry(id).or_insert_with(|| problem.alert(is_critical, since));
                }
                _ => lingering.extend(old.map(|old| (id, old.clone()))),
            }
        }
        lingering.extend(found);
        lingering.extend(partition(&cut_off, members, now));
        let mut alerts: Vec<(Fingerprint, Alert)> = lingering.into_iter().collect();
        alerts.sort_by_key(|(_, alert)| Reverse(alert.labels.contains_key(NODE)));
        alerts
    }
}

/// Restates an outage that a node, a path or a volume causes as a problem of each service itself.
/// The members of a project see no alerts about those three.
pub(super) fn outages(condition: &Condition) -> Vec<Condition> {
    let root = condition.caused_by.as_ref().map(|root| root.subject.of_type);
    let is_hidden = match condition.subject.of_type {
        SubjectType::Service => matches!(root, Some(SubjectType::Node | SubjectType::Path)),
        _ => matches!(condition.kind, Kind::VolumeUnavailable | Kind::VolumeMissing),
    };
    if !is_hidden || condition.severity != Severity::Critical {
        return Vec::new();
    }
    let restated = |service: &String| Condition {
        kind: Kind::ReplicaMissing,
        subject: SubjectType::Service.named(service),
        caused_by: None,
        ..condition.clone()
    };
    condition.affects.iter().map(restated).collect()
}

/// Returns the name of the alert. Kinds that replace each other during one outage share a name.
fn alert_name(kind: Kind) -> String {
    match kind {
        Kind::NodeStopped => alert_name(Kind::NodeDown),
        Kind::ImageUnavailable
        | Kind::ReplicaFailing
        | Kind::Unschedulable
        | Kind::Preempted
        | Kind::ReplicaNotReady
        | Kind::ReplicaStarting
        | Kind::ReplicaMissing => "ServiceDegraded".to_owned(),
        _ => kind.to_string().split('-').flat_map(|word| [word[..1].to_uppercase(), word[1..].to_owned()]).collect(),
    }
}

/// Returns the time for which a condition must last, or `None` if it is no alert yet.
fn delay(problem: &Problem, all: &[Problem], members: &Members, now: Millis) -> Option<Millis> {
    let Problem { condition, culprit, .. } = problem;
    let others = || all.iter().map(|problem| &problem.condition);
    let is_updating = || others().any(|other| other.kind == Kind::Updating && other.subject == condition.subject);
    let is_recent_death = |other: &Condition| {
        other.kind == Kind::NodeDown
            && members.silent.contains_key(&other.subject.name)
            && now.saturating_sub_unsigned(other.since_ms) < AFTERMATH_MS
    };
    Some(match condition.kind {
        Kind::NodeDown | Kind::NodeStopped => match members.silent.get(&condition.subject.name)? {
            Silence::Suspect => return None,
            Silence::Down => 0,
            Silence::Planned => 3 * MINUTE,
        },
        Kind::RouteErrors
        | Kind::RouteNoBackend
        | Kind::PathBroken
        | Kind::PathUnknown
        | Kind::PromotionBlocked
        | Kind::MirrorFailing
            if others().any(is_recent_death) =>
        {
            return None;
        }
        Kind::JobFailed | Kind::UpdateFailed | Kind::ReleaseFailed | Kind::OutOfMemory => 0,
        Kind::BackupFailed | Kind::BackupDamaged | Kind::DataLost => 0,
        // The replicas of a host that returns are about to start again.
        Kind::ReplicaFailing if culprit.as_ref().is_some_and(|culprit| culprit.has_vanished) => 2 * MINUTE,
        Kind::ReplicaFailing => 5 * SECOND,
        Kind::ReplicaStarting | Kind::ReplicaNotReady | Kind::ReplicaMissing
            if condition.severity != Severity::Critical && is_updating() =>
        {
            15 * MINUTE
        }
        Kind::ReplicaStarting
        | Kind::ReplicaNotReady
        | Kind::ReplicaMissing
        | Kind::ReplicaNotListening
        | Kind::NodeUnknown
        | Kind::BackupOverdue
        | Kind::RuleFailing => 2 * MINUTE,
        Kind::VolumeMoving | Kind::MetricsMissing | Kind::ScalingLimited => 15 * MINUTE,
        Kind::VersionsDiffer | Kind::RecoveryKeyUnsaved => 60 * MINUTE,
        _ => 30 * SECOND,
    })
}

/// Returns the nodes that went silent together, if they are several and at least as many as those
/// that answer. The fault is then more likely in the network of this node.
fn cut_off<'a>(problems: &'a [Problem], members: &Members) -> Vec<&'a String> {
    let is_unplanned = |name| members.silent.get(name).is_some_and(|silence| *silence != Silence::Planned);
    let conditions = problems.iter().map(|problem| &problem.condition);
    let down = conditions.filter(|condition| condition.kind == Kind::NodeDown && is_unplanned(&condition.subject.name));
    let latest = down.clone().map(|condition| condition.since_ms).max().unwrap_or(0);
    let together = down.filter(|condition| latest - condition.since_ms <= TOGETHER_MS);
    let names: Vec<&String> = together.map(|condition| &condition.subject.name).collect();
    if names.len() >= (members.names.len() - members.silent.len()).max(2) { names } else { Vec::new() }
}

fn partition(cut_off: &[&String], members: &Members, now: Millis) -> Option<(Fingerprint, Alert)> {
    cut_off.iter().find(|name| members.silent[**name] == Silence::Down)?;
    let reached = listed(members.names.iter().filter(|name| !members.silent.contains_key(*name)));
    let summary = format!("{} stopped answering together, as seen from {reached}", listed(cut_off.iter().copied()));
    let next = format!("check the network of {reached}, and the power of the others; details: shoal mesh status");
    let labels = [(ALERTNAME, "PartitionSuspected"), (SEVERITY, CRITICAL)];
    let alert = Alert {
        labels: labels.map(|(name, value)| (name.to_owned(), value.to_owned())).into(),
        annotations: [(annotation::SUMMARY.to_owned(), summary), (annotation::NEXT.to_owned(), next)].into(),
        active_ms: now,
        fired_ms: None,
        value: "1".to_owned(),
    };
    Some((alert.fingerprint(), alert))
}

fn listed<'a>(names: impl Iterator<Item = &'a String>) -> String {
    let names: Vec<&str> = names.map(String::as_str).collect();
    match names.split_at_checked(AFFECTS_MAX) {
        Some((first, rest)) if !rest.is_empty() => format!("{} and {} more", first.join(", "), rest.len()),
        _ => names.join(", "),
    }
}

#[cfg(test)]
mod tests;
