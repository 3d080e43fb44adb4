//! The conditions that follow from a service's partition class.

use super::Diagnosis;
use super::services::about;
use crate::condition::{Condition, Kind, Severity};
use crate::core::Known;
use crate::reconcile::NodeEffect;
use service::{InstanceRow, NodeLiveness, PartitionClass, Phase};
use std::time::Duration;
use text::quantity::show_duration;

impl Diagnosis<'_> {
    /// Adds the condition of the service's class to `found`, as the cause of its missing replicas.
    pub(super) fn add_partition(&self, known: &Known, found: &mut Vec<Condition>) {
        let condition = match known.service.spec.partition.class {
            PartitionClass::Available => None,
            PartitionClass::Hold => self.held(known),
            PartitionClass::Majority => self.outvoted(known),
            PartitionClass::Single => self.awaits_lease(known).or_else(|| {
                self.core.current_rollout(known).filter(|rollout| rollout.state.is_running())?;
                self.outvoted(known)
            }),
        };
        let awaits_majority = || {
            self.core.current_rollout(known).filter(|rollout| rollout.state.is_running())?;
            self.outvoted(known).filter(|_| self.core.side.may_be_overruled(known))
        };
        let Some(mut condition) = condition.or_else(awaits_majority) else { return };
        let kinds = [Kind::ReplicaMissing, Kind::ReplicaStarting, Kind::ReplicaNotReady];
        for effect in found.iter_mut().filter(|each| kinds.contains(&each.kind) && each.caused_by.is_none()) {
            condition.severity = condition.severity.max(effect.severity);
            effect.caused_by = Some(condition.key());
        }
        found.push(condition);
    }

    fn held(&self, known: &Known) -> Option<Condition> {
        let spec = &known.service.spec;
        let is_kept = |row: &&InstanceRow| self.core.standing_of(&known.service, row) != NodeEffect::Lost;
        let kept = self.core.instances_of(&known.row.id).filter(|row| !row.phase.ended()).filter(is_kept);
        let mut located = kept.filter_map(|row| Some((row, self.core.nodes.get(&row.node)?)));
        let (row, node) = located.find(|(_, node)| node.liveness == NodeLiveness::Down && !node.away)?;
        let delay = show_duration(Duration::from_millis(spec.replace_after_ms()));
        let cause = format!("{} is unreachable, and the class hold replaces it only after {delay}", self.located(row));
        let remedy = format!("bring {} back, or: shoal service update --hold-for 1s {}", node.name(), spec.name);
        Some(about(known, Kind::ReplicaHeld, &cause).remedy(&remedy).since(node.silent_since_ms))
    }

    fn outvoted(&self, known: &Known) -> Option<Condition> {
        let side = &self.core.side;
        let since = side.minority_since?;
        let effect = match known.service.spec.partition.stop_after_ms {
            _ if known.service.spec.partition.class != PartitionClass::Majority => "its update waits".to_owned(),
            Some(delay_ms) => {
                format!("it starts no instance, and stops all after {}", show_duration(Duration::from_millis(delay_ms)))
            }
            None => "it starts no instance".to_owned(),
        };
        let cause = format!("this side of the mesh has {} of {} voters, so {effect}", side.present, side.voters);
        let remedy =
            "reconnect the nodes that shoal node ls shows as down; if one is gone for good: shoal node rm NODE";
        Some(about(known, Kind::MinoritySide, &cause).remedy(remedy).since(since))
    }

    fn awaits_lease(&self, known: &Known) -> Option<Condition> {
        let is_heard = |row: &&InstanceRow| {
            self.core.nodes.get(&row.node).is_some_and(|node| node.liveness == NodeLiveness::Alive)
        };
        let is_due = |row: &&InstanceRow| row.phase < Phase::Stopping && row.succession.is_none();
        let mut rows = self.core.instances_of(&known.row.id).filter(is_due).filter(is_heard);
        let (row, reason) = rows.find_map(|row| Some((row, row.lease.as_ref()?.waits_for.as_ref()?)))?;
        let is_served = self.core.instances_of(&known.row.id).filter(is_heard).any(InstanceRow::works);
        let cause = format!("{} waits for its lease: {reason}", self.located(row));
        let remedy = "a silent holder's lease runs out by itself; otherwise reconnect the nodes: shoal node ls";
        let severity = if is_served { Severity::Info } else { Severity::Warning };
        Some(about(known, Kind::LeaseAwaited, &cause).severity(severity).remedy(remedy).since(row.created_ms))
    }
}
