//! The conditions of a service's replicas and their volumes.
//!
//! A replica that does not serve always gives a condition, also between two of its instances.

use super::services::{about, read_logs};
use super::{Diagnosis, listed};
use crate::condition::{Condition, Kind, Severity, SubjectType};
use crate::core::Known;
use crate::core::causes::{Cause, reason};
use crate::core::leaving::DrainWait;
use crate::core::readiness::awaits_port;
use crate::place::allowed;
use crate::place::filter::Obstacle;
use crate::presence::Presence;
use crate::reconcile::{NodeEffect, wanted_count};
use crate::trial::is_withheld;
use crate::volume_wait::{VolumeCause, VolumeWait};
use access::Message;
use container::HealthStatus;
use service::history::RevisionOutcome;
use service::{FailureKind, InstanceRow, Ms, NodeId, NodeLiveness, Phase, RolloutState, Slot, Succession};
use std::collections::{BTreeMap, BTreeSet};

/// A replica that has been starting for longer counts as not ready.
const STARTING_MS_MAX: Ms = 10_000;

/// The instances of one service that have not ended, sorted by their use to clients.
struct Replicas<'a> {
    known: &'a Known,
    serving: Vec<&'a InstanceRow>,
    /// Instances on live nodes that get no traffic.
    waiting: Vec<&'a InstanceRow>,
    /// Instances on silent nodes.
    lost: Vec<&'a InstanceRow>,
    /// The wanted replicas that have no serving instance.
    missing: BTreeSet<Slot>,
    /// The number of further missing replicas, which have never had an instance.
    unexamined: usize,
}

impl Diagnosis<'_> {
    pub(super) fn of_replicas(&self, known: &Known) -> Vec<Condition> {
        if let Some(schedule) = &known.service.spec.schedule {
            return self.of_runs(known, schedule);
        }
        let replicas = self.replicas(known);
        let mut found = self.obstacles(&replicas);
        if known.service.spec.mode.is_job() {
            found.extend(self.failed_job(known));
            let has_no_task = known.service.spec.mode == service::Mode::GlobalJob
                && self.core.finished(&known.row.spec.name).is_empty();
            found.extend(self.without_node(known).filter(|_| has_no_task));
            return found;
        }
        found.extend(self.lost(&replicas));
        found.extend(self.waiting(&replicas));
        // An instance that has vanished with its host does not explain the wait for the next one.
        let is_past = |each: &Condition| {
            let mut vanished = self.core.instances_of(&known.row.id).filter(|row| row.has_vanished());
            each.kind == Kind::ReplicaFailing && vanished.any(|row| each.cause.ends_with(&reason(row)))
        };
        if !found.iter().any(|each| each.is_problem() && !is_past(each)) {
            found.extend(self.due(&replicas));
        }
        if replicas.serving.is_empty() && !replicas.missing.is_empty() {
            found.iter_mut().filter(|each| each.is_problem()).for_each(|each| each.severity = Severity::Critical);
        }
        found.extend(replicas.serving.iter().find_map(|row| self.not_listening(known, row)));
        found.extend(self.without_node(known));
        if let Some(constraint) = known.service.constraints.iter().find(|constraint| constraint.is_too_costly()) {
            let cause = format!("no new instance can be placed, because {constraint} is too large to evaluate");
            let remedy = "shorten the regular expressions (shoal service update --constraint-rm, --constraint-add)";
            found.push(about(known, Kind::ConstraintViolated, &cause).remedy(remedy));
        }
        found.extend(self.failed_moves(&replicas));
        found.extend(self.fallback_site(known, &replicas.serving));
        let by_node: BTreeMap<&NodeId, &InstanceRow> = replicas.serving.iter().map(|row| (&row.node, *row)).collect();
        for row in by_node.values() {
            found.extend(self.impaired(known, row));
            found.extend(self.unreachable(&replicas, row));
            found.extend(self.misplaced(known, row));
        }
        found
    }

    fn replicas<'a>(&'a self, known: &'a Known) -> Replicas<'a> {
        let wanted: BTreeSet<Slot> = self.core.examined_slots(known).into_iter().collect();
        let unexamined = wanted_count(&known.service, self.core.nodes()) - wanted.len();
        let missing = &wanted - &self.core.finished(&known.row.spec.name);
        let mut replicas =
            Replicas { known, serving: Vec::new(), waiting: Vec::new(), lost: Vec::new(), missing, unexamined };
        for row in self.core.instances_of(&known.row.id).filter(|row| !row.phase.ended()) {
            match self.core.nodes.get(&row.node).map(Presence::of) {
                Some(Presence::Ready | Presence::Away) if row.works() && is_withheld(&known.row, row) => {}
                Some(Presence::Ready | Presence::Away) if row.works() => {
                    replicas.missing.remove(&row.slot);
                    replicas.serving.push(row);
                }
                Some(Presence::Ready) => replicas.waiting.push(row),
                _ => replicas.lost.push(row),
            }
        }
        replicas
    }

    /// Reports the reasons why replicas are not placed or keep failing.
    fn obstacles(&self, replicas: &Replicas<'_>) -> Vec<Condition> {
        let known = replicas.known;
        let name = &known.row.spec.name;
        let is_settled = |row: &&InstanceRow| row.revision == known.service.revision && row.attempt == 0;
        if replicas.missing.is_empty() && replicas.serving.iter().all(is_settled) {
            return Vec::new();
        }
        let waits = self.core.volume_waits(name);
        let mut found: Vec<Condition> = waits.iter().map(|wait| self.volume(wait)).collect();
        for cause in self.core.causes(name, self.now) {
            match cause.node {
                _ if !waits.is_empty() && (cause.node.is_none() || waits.len() >= replicas.missing.len()) => {}
                None => {
                    found.push(self.preempted(known, &cause.text).unwrap_or_else(|| self.unschedulable(known, &cause)))
                }
                Some(_) => found.push(self.failure(known, &cause)),
            }
        }
        found
    }

    pub(super) fn volume(&self, wait: &VolumeWait) -> Condition {
        let (kind, since_ms) = match &wait.cause {
            VolumeCause::DataMissing { data, .. } => (Kind::VolumeMissing, data.since_ms),
            VolumeCause::HomeGone { .. } => (Kind::VolumeMissing, self.now),
            VolumeCause::Moving { .. } => (Kind::VolumeMoving, self.now),
            _ => (Kind::VolumeUnavailable, self.now),
        };
        // Missing data stays missing when its node has recovered, so it is a root cause too.
        let fault = wait.home().and_then(|home| self.node_faults.get(home)).filter(|_| kind != Kind::VolumeMissing);
        Condition::new(kind, SubjectType::Volume.named(&wait.volume), &wait.problem())
            .remedy(&wait.remedy())
            .since(since_ms)
            .caused_by(fault)
    }

    /// Reports the drains that were given up. A failed handover needs no condition, because its
    /// command has reported it and the operator has asked for no lasting change.
    fn failed_moves(&self, replicas: &Replicas<'_>) -> Vec<Condition> {
        let mut found = Vec::new();
        for row in &replicas.serving {
            let Slot::Number(slot) = row.slot else { continue };
            for kept in crate::home::kept(&replicas.known.service.spec, &row.service_id, &row.slot) {
                let home = self.core.home(&kept.volume, slot).filter(|home| !home.needs_no_drain);
                let Some(failure) = home.and_then(|home| home.move_failure.as_ref()) else { continue };
                let cause = format!("its move to {} failed: {}", self.core.name_of(&failure.to), failure.message);
                let node = self.core.name_of(&row.node);
                let remedy = format!(
                    "try again: shoal node drain --move-volumes {node}; or keep it: shoal node activate {node}"
                );
                let condition = Condition::new(Kind::MoveFailed, SubjectType::Volume.named(&kept.volume), &cause);
                found.push(condition.remedy(&remedy).since(failure.at_ms));
            }
        }
        found
    }

    fn unschedulable(&self, known: &Known, cause: &Cause) -> Condition {
        let fault = self.fault_of_allowed_node(known).filter(|_| !cause.hopeless);
        let remedy =
            fault.map_or("add or activate a node, free resources, or loosen the constraints", |root| &root.remedy);
        let message = Message::from(cause.text.as_str()).and(self.core.rivals(known));
        about(known, Kind::Unschedulable, "").naming(message).remedy(remedy).caused_by(fault)
    }

    /// Reports a global service that no node can run. It wants no replica, so none is missing.
    fn without_node(&self, known: &Known) -> Option<Condition> {
        let is_unplaced =
            known.service.spec.replicas().is_none() && wanted_count(&known.service, self.core.nodes()) == 0;
        is_unplaced.then(|| {
            about(known, Kind::Unschedulable, "no live and active node meets its constraints")
                .remedy("add or activate a node, or loosen the constraints")
                .caused_by(self.fault_of_allowed_node(known))
        })
    }

    fn fault_of_allowed_node(&self, known: &Known) -> Option<&Condition> {
        let mut nodes = self.core.nodes().filter(|node| allowed(&known.service, node).is_ok());
        nodes.find_map(|node| self.node_faults.get(&node.id))
    }

    fn failure(&self, known: &Known, cause: &Cause) -> Condition {
        let ended = self.core.instances_of(&known.row.id).filter(|row| row.phase.ended() && reason(row) == cause.text);
        let last = ended.max_by_key(|row| row.changed_ms);
        let condition = match last.filter(|row| row.no_image) {
            Some(row) if row.failure == Some(FailureKind::RefusedByPolicy) => {
                about(known, Kind::ImageUnavailable, &cause.to_string())
                    .remedy("sign the image, or have an operator correct the node's policy.json")
            }
            Some(_) if known.service.spec.project().is_some() => {
                about(known, Kind::ImageUnavailable, &cause.to_string()).remedy(
                    "check the image's name, or: shoal push IMAGE; a private outside registry needs an operator",
                )
            }
            Some(_) => about(known, Kind::ImageUnavailable, &cause.to_string())
                .remedy("check the image's name and the nodes' shoal login, or load it on one node: shoal load"),
            None if last.is_some_and(InstanceRow::has_vanished) => {
                about(known, Kind::ReplicaFailing, &cause.to_string())
            }
            None => about(known, Kind::ReplicaFailing, &cause.to_string()).remedy(&read_logs(known)),
        };
        let fault = last.and_then(|row| self.node_faults.get(&row.node).filter(|fault| is_disk_fault(fault)));
        let remedy = format!("{}{}", condition.remedy, self.rollback_advice(known).unwrap_or_default());
        condition.remedy(&remedy).since(self.now.saturating_sub(cause.age_ms)).caused_by(fault)
    }

    /// Advises a rollback if the revision has never worked, although its update has completed. That
    /// happens to a service that was updated while it had no replicas.
    fn rollback_advice(&self, known: &Known) -> Option<String> {
        let name = &known.row.spec.name;
        self.core.current_rollout(known).filter(|rollout| rollout.state == RolloutState::Completed)?;
        let is_untried = self.core.outcome(name) == RevisionOutcome::Failed && known.row.rollback_target(None).is_ok();
        is_untried.then(|| format!("; or go back: shoal service rollback {name}"))
    }

    fn failed_job(&self, known: &Known) -> Option<Condition> {
        let name = &known.row.spec.name;
        let job = self.core.job_status(name).filter(|job| job.failed > 0)?;
        let cause = format!("{} of its {} tasks failed", job.failed, job.total);
        // A forced update would run the job of a failed release outside any release.
        let advice = match known.row.spec.stack().filter(|_| !known.row.spec.is_one_off()) {
            Some(stack) => format!("deploy the corrected stack: shoal stack deploy -c FILE {stack}"),
            None => format!("run it again: shoal service update --force {name}"),
        };
        let remedy = format!("{}; {advice}", read_logs(known));
        Some(about(known, Kind::JobFailed, &cause).remedy(&remedy))
    }

    /// Reports the replicas that ran on a silent node and have no serving replacement yet.
    fn lost(&self, replicas: &Replicas<'_>) -> Vec<Condition> {
        let mut by_node: BTreeMap<&NodeId, BTreeSet<Slot>> = BTreeMap::new();
        for row in replicas.lost.iter().filter(|row| replicas.missing.contains(&row.slot)) {
            by_node.entry(&row.node).or_default().insert(row.slot.clone());
        }
        let conditions = by_node.into_iter().filter_map(|(node, slots)| {
            let fault = self.node_faults.get(node)?;
            let cause = format!(
                "{} ran on {}, and no replacement serves yet",
                tasks(replicas.known, &slots),
                fault.subject.name
            );
            Some(about(replicas.known, Kind::ReplicaMissing, &cause).caused_by(Some(fault)))
        });
        conditions.collect()
    }

    /// Reports the missing replicas if nothing keeps them from starting. Their next instance is
    /// then due, or their node has yet to say whether the last one still runs.
    fn due(&self, replicas: &Replicas<'_>) -> Option<Condition> {
        let known = replicas.known;
        let slot = replicas.missing.first()?;
        let has_returned = |row: &InstanceRow| {
            row.slot == *slot && self.core.nodes.get(&row.node).is_some_and(|node| node.liveness == NodeLiveness::Alive)
        };
        let homes = self.core.homes_of_slot(known, slot);
        let task = slot.task_name(&known.row.spec.name);
        let cause =
            match (replicas.lost.iter().find(|row| has_returned(row)), homes.iter().find_map(|home| home.home())) {
                (Some(row), _) => {
                    format!("{} waits for its node, which has just returned, to report it", self.located(row))
                }
                (None, Some(home)) => {
                    format!(
                        "{task} waits for {}, which has its data, to accept a new instance",
                        self.core.name_of(home)
                    )
                }
                (None, None) => format!("{task} waits for a node to accept a new instance"),
            };
        let more = if replicas.missing.len() > 1 {
            format!(" ({} more too)", replicas.missing.len() + replicas.unexamined - 1)
        } else {
            String::new()
        };
        let wait = self.core.placement_wait(known).map_or_else(String::new, |wait| format!("; {wait}"));
        let condition = about(known, Kind::ReplicaStarting, &format!("{cause}{more}{wait}"));
        Some(condition.remedy("wait a moment; if this lasts, shoal mesh events has the refusals of the nodes"))
    }

    /// Reports the instances that get no traffic. Those that wait for one reason share a condition.
    fn waiting(&self, replicas: &Replicas<'_>) -> Vec<Condition> {
        let known = replicas.known;
        let is_needed = |row: &InstanceRow| replicas.missing.contains(&row.slot);
        let mut by_reason: BTreeMap<String, Vec<&InstanceRow>> = BTreeMap::new();
        for row in replicas.waiting.iter().filter(|row| is_needed(row) || row.phase != Phase::Stopping) {
            by_reason.entry(waits_for(known, row)).or_default().push(row);
        }
        let conditions = by_reason.into_iter().map(|(reason, rows)| {
            let oldest = rows[0];
            let more = if rows.len() > 1 { format!(" ({} more too)", rows.len() - 1) } else { String::new() };
            let is_late = matches!(oldest.phase, Phase::Preparing | Phase::Running)
                && self.now.saturating_sub(oldest.changed_ms) > STARTING_MS_MAX;
            let cause = format!("{} {reason}{more}", self.located(oldest));
            let lost = replicas.lost.iter().filter(|lost| !is_late && lost.slot == oldest.slot);
            let fault = std::iter::once(&oldest).chain(lost).find_map(|row| self.node_faults.get(&row.node));
            let condition = match is_late {
                _ if awaits_port(oldest) => about(known, Kind::ReplicaNotReady, &cause)
                    .remedy("if that port is wrong, correct the route or published port that names it: shoal route ls"),
                true if oldest.phase == Phase::Preparing => about(known, Kind::ReplicaNotReady, &cause),
                true => about(known, Kind::ReplicaNotReady, &cause).remedy(&read_logs(known)),
                false if rows.iter().any(|row| is_needed(row)) => about(known, Kind::ReplicaStarting, &cause),
                false => about(known, Kind::ReplicaStarting, &cause).severity(Severity::Info),
            };
            condition.caused_by(fault)
        });
        conditions.collect()
    }

    /// Reports an instance that counts as ready, but to which no client can connect.
    fn not_listening(&self, known: &Known, row: &InstanceRow) -> Option<Condition> {
        let spec = &known.service.spec;
        let has_overlay = self.core.nodes.get(&row.node)?.facts.overlay.is_some();
        let (problem, remedy) = if row.refuses_connections(spec) {
            ("listens on none of its ports", "let it listen on 0.0.0.0, or publish the port that it uses".to_owned())
        } else if has_overlay && row.addresses.is_empty() && spec.template.container.networks.is_empty() {
            ("is connected to no network", format!("replace it: shoal service restart {}", spec.name))
        } else {
            return None;
        };
        let condition = about(known, Kind::ReplicaNotListening, &format!("{} {problem}", self.located(row)));
        Some(condition.severity(Severity::Critical).remedy(&remedy))
    }

    /// Reports a serving instance whose node cannot write, or whose node process is stopped.
    fn impaired(&self, known: &Known, row: &InstanceRow) -> Option<Condition> {
        let fault = self.node_faults.get(&row.node)?;
        let has_data = !crate::home::kept(&known.service.spec, &row.service_id, &row.slot).is_empty();
        let (severity, effect) = match is_disk_fault(fault) {
            true if has_data => (Severity::Critical, "may be unable to write its data"),
            true => (Severity::Warning, "may be unable to write files and logs"),
            false => (Severity::Unknown, "gets traffic, but nothing checks or restarts it"),
        };
        let condition = about(known, Kind::ReplicaImpaired, &format!("{} {effect}", self.located(row)));
        let lost = self.core.lost_volumes(&known.row.spec.name).into_iter().find(|wait| wait.slot == row.slot);
        let remedy = lost.map_or_else(|| fault.remedy.clone(), |wait| wait.remedy());
        Some(condition.severity(severity).remedy(&remedy).caused_by(Some(fault)))
    }

    /// Reports a serving instance that some nodes cannot reach. Their clients fail if they reach no
    /// other instance either.
    fn unreachable(&self, replicas: &Replicas<'_>, row: &InstanceRow) -> Vec<Condition> {
        let mut by_path: BTreeMap<_, (&Condition, Vec<&NodeId>)> = BTreeMap::new();
        for (from, path) in self.cut_off.get(&row.node).into_iter().flatten() {
            by_path.entry(path.key()).or_insert_with(|| (path, Vec::new())).1.push(from);
        }
        let reaches_none = |from: &&NodeId| {
            replicas.serving.iter().all(|other| self.cut_off.get(&other.node).is_some_and(|all| all.contains_key(from)))
        };
        let conditions = by_path.into_values().map(|(path, sources)| {
            let (severity, verb) = match path.kind {
                Kind::PathUnknown => (Severity::Unknown, "may be"),
                _ if sources.iter().any(reaches_none) => (Severity::Critical, "is"),
                _ => (Severity::Warning, "is"),
            };
            let names = listed(sources.iter().map(|from| self.core.nodes[*from].name()));
            let cause = format!("{} {verb} unreachable from {names}", self.located(row));
            about(replicas.known, Kind::ReplicaUnreachable, &cause).severity(severity).caused_by(Some(path))
        });
        conditions.collect()
    }

    /// Reports a serving instance that stays on a node which it should leave.
    fn misplaced(&self, known: &Known, row: &InstanceRow) -> Option<Condition> {
        let node = self.core.nodes.get(&row.node).filter(|node| node.liveness == NodeLiveness::Alive)?;
        if row.rebalancing || self.core.standing_of(&known.service, row) != NodeEffect::Leaving {
            return None;
        }
        let name = node.name();
        let wait = self.core.drain_wait(row);
        if let Err(Obstacle::Constraint(constraint)) = allowed(&known.service, node) {
            let why = wait.map_or_else(String::new, |wait| format!("; {wait}"));
            let cause = format!("{} still runs, although {name} does not meet {constraint}{why}", self.located(row));
            let remedy = "label a node (shoal node update --label-add), or drop the constraint (shoal service update \
                          --constraint-rm)";
            return Some(about(known, Kind::ConstraintViolated, &cause).remedy(remedy));
        }
        let cause = format!("{} cannot leave its node: {}", self.located(row), wait.filter(DrainWait::is_blocked)?);
        if node.fitness().has_failed() {
            let condition = about(known, Kind::DrainBlocked, &cause).remedy("remove that cause, or repair the disk");
            return Some(condition.caused_by(self.node_faults.get(&node.id)));
        }
        Some(
            about(known, Kind::DrainBlocked, &cause)
                .remedy(&format!("remove that cause, or: shoal node activate {name}")),
        )
    }
}

fn is_disk_fault(fault: &Condition) -> bool {
    matches!(fault.kind, Kind::DiskFull | Kind::DiskFailing)
}

/// Lists replicas by their names, such as `web.1, web.2`.
fn tasks(known: &Known, slots: &BTreeSet<Slot>) -> String {
    let names: Vec<String> = slots.iter().map(|slot| slot.task_name(&known.row.spec.name)).collect();
    listed(names.iter().map(String::as_str))
}

/// Describes why an instance on a live node gets no traffic.
fn waits_for(known: &Known, row: &InstanceRow) -> String {
    let has_check = known.service.spec.template.container.healthcheck.is_some();
    let mut templates = known.service.spec.template.files.iter().filter_map(|file| file.rendering.as_ref());
    let checks_config = templates.any(|rendering| !rendering.check.is_empty());
    let text = match (row.phase, &row.unready, row.health) {
        (Phase::Stopping, ..) => return format!("is stopping: {}", row.message),
        (Phase::Running, ..) if row.paused => "is paused; `shoal unpause` there resumes it",
        (Phase::Running, ..) if awaits_port(row) => return row.message.clone(),
        (Phase::Running, Some(cause), _) => return format!("has not passed its readiness check: {cause}"),
        (Phase::Running, None, HealthStatus::Starting) if checks_config => {
            "is still starting, or its config has not passed its check"
        }
        (Phase::Running, None, HealthStatus::Starting)
            if has_check && !row.refuses_connections(&known.service.spec) =>
        {
            "has not passed its health check yet"
        }
        (Phase::Running, None, HealthStatus::Starting) => "does not listen on its ports yet",
        (Phase::Running, ..) => "fails its health check",
        (Phase::Preparing, ..) if row.succession == Some(Succession::Prepared) => "waits for the old instance to stop",
        _ if row.lease.is_some() && row.fencing_token().is_none() && row.succession.is_none() => "waits for its lease",
        _ if !row.message.is_empty() => return row.message.clone(),
        // A worker does not learn the images of other nodes.
        (Phase::Preparing, ..) if row.image.is_empty() => "is fetching its image",
        (Phase::Preparing, ..) => return format!("is fetching the image {}", row.image),
        (Phase::Starting, ..) => "is being started",
        _ if !row.awaits.is_empty() => "waits for the instances that it preempts to stop",
        _ => "waits for its node to start it",
    };
    text.to_owned()
}
