//! Applies the counts that autoscaling has chosen, and gathers the facts for its next decision.
//!
//! The count replaces the one in the accepted spec of a service. The service's row stays as the
//! user wrote it.

use super::{Cluster, Core, Known};
use crate::autoscale::{FIRST_COUNT, Facts};
use crate::reconcile::NodeEffect;
use crate::steward::Rank;
use crate::trial::is_withheld;
use service::{InstanceRow, Mode, Ms, Node, NodeId, NodeLiveness, Phase, ScaleRow, Service, ServiceRow, Slot};
use std::collections::{BTreeMap, BTreeSet};

/// The message of an instance that stops because its slot is no longer wanted.
pub const SCALED_DOWN: &str = "the service was scaled down";
/// A node that has been down for this long no longer counts as one whose proxy gets requests.
const FORGET_PROXY_MS: Ms = 300_000;

/// A row of the table `scale`.
#[derive(Debug)]
pub(super) struct Scale {
    row: ScaleRow,
    /// The local time at which this node learned of the count.
    since: Ms,
}

impl Cluster {
    /// Returns the latest decision about an autoscaled service.
    #[must_use]
    pub fn scale(&self, name: &str) -> Option<&ScaleRow> {
        let known = self.services.get(name).filter(|known| known.service.spec.autoscale.is_some())?;
        self.scales.get(name).map(|scale| &scale.row).filter(|row| row.service_id == known.row.id)
    }

    /// Returns the names of the nodes whose proxies may get requests. A proxy outlives its node
    /// process, and a node that seems down to a minority may only be cut off.
    fn proxy_nodes(&self) -> BTreeMap<NodeId, String> {
        let members = || self.trusted().filter(|node| node.liveness != NodeLiveness::Left);
        let is_minority = 2 * members().filter(|node| node.liveness != NodeLiveness::Down).count() < members().count();
        let may_serve = |node: &&Node| {
            let is_recent = self.now.saturating_sub(node.silent_since_ms) < FORGET_PROXY_MS;
            node.liveness != NodeLiveness::Down || node.away || node.answers() || is_recent || is_minority
        };
        members().filter(may_serve).map(|node| (node.id.clone(), node.name().to_owned())).collect()
    }

    /// Returns the accepted spec of `row` with its current count. An unfinished rollout needs one
    /// replica, because it would otherwise pass without a test of the new revision.
    pub(super) fn scaled(&self, row: &ServiceRow, mut service: Service) -> Service {
        if let Some(autoscale) = &service.spec.autoscale {
            let scale = self.scales.get(&row.spec.name).filter(|scale| scale.row.service_id == row.id);
            let count = scale.map(|scale| scale.row.replicas).or_else(|| row.spec.replicas());
            let is_updating = self.rollouts.get(&row.spec.name).is_some_and(|rollout| {
                let is_current = rollout.service_id == row.id && rollout.revision == service.revision;
                is_current && (rollout.state.is_running() || rollout.state.is_paused())
            });
            let count = count.unwrap_or(1).max(u32::from(is_updating));
            service.spec.mode = Mode::Replicated { replicas: autoscale.limit(count) };
        }
        service
    }

    /// Returns the node that holds a request for the service, until a replica has been placed. That
    /// node places the replica itself, so that the request waits for no other node.
    pub(super) fn waker(&self, known: &Known) -> Option<&NodeId> {
        let node = self.scale(&known.row.spec.name)?.woken_by.as_ref()?;
        let is_alive = self.trusted().any(|other| other.id == *node && other.liveness == NodeLiveness::Alive);
        let is_gone = |row: &InstanceRow| matches!(row.phase, Phase::Stopping | Phase::Shutdown);
        (is_alive && self.instances_of(&known.row.id).all(is_gone)).then_some(node)
    }

    /// Returns this node's rank for a service, behind the node that wakes it.
    pub(super) fn rank_after_waker(&self, known: &Known, rank: Rank) -> Rank {
        rank.preferring(self.waker(known), &self.me)
    }
}

impl Core {
    /// Returns `None` unless the service is autoscaled. `is_routed` tells if a route leads to it.
    #[must_use]
    pub fn scale_facts(&self, name: &str, is_routed: bool) -> Option<Facts> {
        let known = self.services.get(name).filter(|_| !self.unreadable.contains(name))?;
        let spec = &known.service.spec;
        let settings = spec.autoscale.as_ref()?;
        let replicas = spec.replicas()?;
        let serves = |row: &&InstanceRow| row.works() && self.standing_of(&known.service, row) != NodeEffect::Lost;
        // The memory of blue-green candidates is no load. Each step would add more of it.
        let has_traffic = |row: &&InstanceRow| !is_withheld(&known.row, row);
        let ready: Vec<&InstanceRow> = self.instances_of(&known.row.id).filter(serves).filter(has_traffic).collect();
        let filled: BTreeSet<&Slot> = ready.iter().map(|row| &row.slot).collect();
        let is_full = (0..replicas).all(|number| filled.contains(&Slot::Number(number)));
        // After a failed update, a removed replica would return with the failed revision.
        let rollout = self.current_rollout(known);
        let is_updating = rollout.is_some_and(|rollout| rollout.state.is_running() || rollout.state.is_paused());
        Some(Facts {
            service_id: known.row.id.clone(),
            settings: settings.clone(),
            cpu_target: settings.cpu_target(spec),
            memory_target: settings.memory_target(spec),
            replicas,
            row: self.scale(name).cloned(),
            since: self.scales.get(name).map_or(0, |scale| scale.since),
            ready: ready.iter().map(|row| (row.id.clone(), row.node.clone())).collect(),
            // Replicas that fit nowhere hide no load, and only a lower count ends their wait.
            is_steady: !is_updating && (is_full || (!ready.is_empty() && self.no_fit(name).is_some())),
            proxies: self.proxy_nodes(),
            is_routed,
        })
    }

    /// Returns the lowest count above the service's current one, up to `wanted`, that the quota of
    /// its stack or its project refuses, and the reason.
    #[must_use]
    pub fn first_refused_count(&self, name: &str, wanted: u32) -> Option<(u32, String)> {
        let known = self.services.get(name)?;
        let stack = known.service.spec.stack();
        let project = self.project_quota(name).map(|(project, quota)| (project.as_str(), quota));
        let refusal = |replicas| {
            let mut service = known.service.clone();
            service.spec.autoscale = None;
            service.spec.mode = Mode::Replicated { replicas };
            let changed = [service];
            let of_stack = stack.and_then(|stack| self.check_quota(stack, &changed, &[], None).err());
            let error = of_stack.or_else(|| self.check_project_quota(project?, &changed, &[]).err())?;
            Some((replicas, error.reason))
        };
        refusal(wanted)?;
        let counts: Vec<u32> = (known.service.spec.replicas()? + 1..=wanted).collect();
        refusal(*counts.get(counts.partition_point(|count| refusal(*count).is_none()))?)
    }

    pub(super) fn scale_changed(&mut self, name: String, row: Option<ScaleRow>) {
        let before = self.cluster.scales.remove(&name);
        if let Some(row) = row {
            // A row that only records a hindrance has changed no count, so it starts no cooldown.
            let changed_at = if row.reason == FIRST_COUNT { 0 } else { self.now };
            let same = before.filter(|old| old.row.replicas == row.replicas && old.row.service_id == row.service_id);
            self.cluster.scales.insert(name.clone(), Scale { row, since: same.map_or(changed_at, |old| old.since) });
        }
        if let Some(known) = self.cluster.services.get(&name).filter(|known| known.service.spec.autoscale.is_some()) {
            let Known { row, service } = Known::clone(known);
            let service = self.scaled(&row, service);
            self.replace_service(&name, Some(Known { row, service }));
            self.touch(&name);
        }
    }

    /// Wakes a sleeping service whose rollout has begun, or ends that wake after the rollout.
    pub(super) fn rescale_for_rollout(&mut self, name: &str) {
        let Some(known) = self.cluster.services.get(name).filter(|known| known.service.spec.autoscale.is_some()) else {
            return;
        };
        let service = self.scaled(&known.row, known.service.clone());
        if service.spec.mode != known.service.spec.mode {
            let row = known.row.clone();
            self.replace_service(name, Some(Known { row, service }));
        }
    }
}

/// Returns true if `row` may belong to a count that has not reached this node yet.
pub(super) fn may_precede_scale(known: &Known, row: &InstanceRow) -> bool {
    let spec = &known.service.spec;
    spec.autoscale.is_some() && !row.slot.belongs_to(spec.mode)
}
