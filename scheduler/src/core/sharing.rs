//! Shares the free capacity among the services that wait for it.
//!
//! Each steward hands out all free capacity in the order of [`crate::fairness`], on paper. It then
//! places its own service without the capacity that the others got. Stewards that see the same rows
//! get the same result, so they need no messages. Services that reserve nothing take no part.

use super::homes::Affinity;
use super::{Cluster, Core, Known};
use crate::fairness::{self, Claim, Tenant, add};
use crate::health::{Next, after_end};
use crate::place::{Placer, Used, admit, eligible, score};
use crate::reconcile::NodeEffect;
use crate::rollout;
use access::Message;
use container::Amount;
use service::{InstanceRow, Node, NodeId, NodeLiveness, Phase, ServiceSpec, Slot, UpdateOrder};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::OnceLock;

/// Maximum number of nodes that one round examines, summed over its replicas. It keeps a long queue
/// in a large mesh from occupying the scheduler. The next round continues with the rest.
const EXAMINED_MAX: usize = 16_384;
/// The bounds of the number of replicas in one round.
const TURNS_MIN: usize = 16;
const TURNS_MAX: usize = 1_024;
/// Maximum number of services that a message names.
const NAMES_MAX: usize = 3;

#[derive(Debug, Default)]
pub(super) struct Sharing {
    /// The slots that wait for a node, by service. They include those in a restart delay.
    claims: BTreeMap<String, Vec<Slot>>,
    /// The round for the current rows, computed when it is first needed.
    round: OnceLock<Round>,
    /// The services for which this node is the steward and found no capacity.
    blocked: BTreeSet<String>,
    /// The services with a local instance that starts when others have ended.
    pub(super) awaiting: BTreeSet<String>,
    /// True if an instance has released its resources since the last evaluation.
    pub(super) has_freed: bool,
}

/// The result of handing out the free capacity.
#[derive(Debug, Default)]
struct Round {
    /// The node of each slot that got capacity, by service.
    grants: BTreeMap<String, BTreeMap<Slot, NodeId>>,
    /// True if a slot got no capacity.
    is_short: bool,
}

/// Returns true if the replicas of a service compete for CPU, memory or devices.
pub(super) fn reserves(spec: &ServiceSpec) -> bool {
    let amount = reservation(spec);
    amount.cpu_nanos != 0 || amount.memory_bytes != 0 || reserves_devices(spec)
}

fn reserves_devices(spec: &ServiceSpec) -> bool {
    !spec.template.generic_resources.is_empty() || !spec.template.container.device_requests.is_empty()
}

fn reservation(spec: &ServiceSpec) -> Amount {
    spec.template.container.resources.reservations
}

impl Cluster {
    fn node_for(
        &self,
        known: &Known,
        slot: &Slot,
        affinity: &Affinity,
        used: &BTreeMap<NodeId, Used>,
    ) -> Option<NodeId> {
        let avoid = BTreeSet::new();
        match (affinity, slot) {
            (Affinity::Nowhere(_), _) => None,
            (Affinity::At(node, _), _) | (Affinity::Free(_), Slot::Node(node)) => {
                self.obstacle(known, node, used, &avoid).is_none().then(|| node.clone())
            }
            (Affinity::Free(but), Slot::Number(_) | Slot::Run(_)) => {
                Placer::new(&known.service, &known.row.id, self.nodes(), used, &avoid).place_but(but).ok()
            }
        }
    }
}

impl Sharing {
    /// Records the result of an attempt to place replicas of a service.
    pub(super) fn track_claim(&mut self, cluster: &Cluster, known: &Known, placed: &[Slot], lacks_capacity: bool) {
        let name = &known.row.spec.name;
        if lacks_capacity && reserves(&known.service.spec) && cluster.is_first_for(&known.row.id) {
            // The other nodes keep their timers, so that they do not all act at the same moment.
            self.blocked.insert(name.clone());
        }
        let Self { claims, round, .. } = self;
        if let Some(slots) = claims.get_mut(name) {
            slots.retain(|slot| !placed.contains(slot));
        }
        if let Some(grants) = round.get_mut().and_then(|round| round.grants.get_mut(name)) {
            grants.retain(|slot, _| !placed.contains(slot));
        }
    }
}

impl Core {
    /// Forgets the last round. If capacity was freed, marks the services that wait for it.
    pub(super) fn begin_sharing(&mut self) {
        self.sharing.round.take();
        if std::mem::take(&mut self.sharing.has_freed) {
            self.steward.dirty.append(&mut self.sharing.blocked);
            self.duties.dirty.append(&mut self.sharing.awaiting);
        }
    }

    /// Returns true if a replica of at least the same priority may be waiting for the resources of
    /// the local instance `row`.
    #[must_use]
    pub fn is_capacity_wanted(&self, row: &InstanceRow) -> bool {
        let own = self.services.get(&row.service).filter(|own| reserves(&own.service.spec));
        let Some((own, node)) = own.zip(self.nodes.get(&row.node)) else { return false };
        let waits = |(name, slots): (&String, &Vec<Slot>)| {
            self.services.get(name).zip(slots.first()).is_some_and(|(known, slot)| {
                known.service.spec.priority >= own.service.spec.priority
                    && eligible(&known.service, node).is_ok()
                    && self.no_fit_for(known, slot, &self.usage.used, None).is_some()
            })
        };
        self.duties.active_local_instances(&self.cluster).any(|other| other.awaits.contains(&row.id))
            || self.sharing.claims.iter().any(waits)
    }

    /// Records the slots of a changed or removed service that wait for capacity.
    pub(super) fn update_claim(&mut self, name: &str) {
        let known = self.cluster.services.get(name).filter(|known| reserves(&known.service.spec));
        let slots = known.filter(|_| !self.cluster.unreadable.contains(name)).map(|known| self.claimed_slots(known));
        self.sharing.blocked.remove(name);
        // A move of a replica may have computed the round from the earlier claims.
        self.sharing.round.take();
        match slots.filter(|slots| !slots.is_empty()) {
            Some(slots) => self.sharing.claims.insert(name.to_owned(), slots),
            None => self.sharing.claims.remove(name),
        };
    }

    fn claimed_slots(&self, known: &Known) -> Vec<Slot> {
        let service = &known.service;
        let is_current = |row: &InstanceRow| row.revision == service.revision;
        let fills_slot = |row: &&InstanceRow| match (row.phase, self.standing_of(service, row)) {
            (Phase::Stopping, _) => false,
            (phase, _) if phase.ended() => {
                is_current(row) && after_end(&service.spec.restart_policy(), row) == Next::Never
            }
            (_, effect) => effect == NodeEffect::Good || (effect == NodeEffect::Leaving && row.rebalancing),
        };
        let rows = || self.instances_of(&known.row.id).filter(fills_slot);
        let pending = self.usage.pending.values().filter(|pending| pending.service_id == known.row.id);
        let mut filled: BTreeSet<&Slot> = rows().filter(|row| is_current(row)).map(|row| &row.slot).collect();
        filled.extend(pending.map(|pending| &pending.slot));
        let outdated: BTreeSet<&Slot> = rows().map(|row| &row.slot).filter(|slot| !filled.contains(slot)).collect();
        // A start-first update that had to preempt keeps its extra capacity from step to step.
        // Otherwise the victim would return after each step, and be stopped again.
        let keeps_surge = rows().any(|row| is_current(row) && !row.awaits.is_empty())
            && known.row.open_trial().is_none()
            && self.current_rollout(known).is_some_and(|row| {
                row.state.is_running() && rollout::order(service, Some(row)) == UpdateOrder::StartFirst
            });
        filled.extend(outdated.into_iter().skip(keeps_surge.into()));
        // A claim that ends within a round would leave its capacity to services that come later.
        let mut slots = self.open_slots_within(known, TURNS_MAX + 1);
        slots.retain(|slot| !filled.contains(slot) && !self.is_done(known, slot));
        // A replica that no node could ever run does not make the capacity scarce.
        if slots.first().is_some_and(|slot| !matches!(slot, Slot::Node(_)) && !self.can_ever_fit(known, slot)) {
            slots.clear();
        }
        slots
    }

    /// Returns `used` plus the capacity that goes to other services before `known`, if there is
    /// any.
    pub(super) fn used_with_grants(
        &self,
        known: &Known,
        used: &BTreeMap<NodeId, Used>,
    ) -> Option<BTreeMap<NodeId, Used>> {
        let ahead = self.ahead_of(known, used);
        let mut used = (!ahead.is_empty()).then(|| used.clone())?;
        for (other, grants) in ahead {
            for node in grants.values().filter_map(|node| self.nodes.get(node)) {
                // The instance is not counted, because the forecast does that for spreading.
                let on_node = used.entry(node.id.clone()).or_default();
                add(&mut on_node.amount, reservation(&other.service.spec));
                on_node.reserve_devices(&other.service, node);
            }
        }
        Some(used)
    }

    /// Returns the reason why a slot waits although a node has capacity for it.
    pub(super) fn held_back(&self, known: &Known, slot: &Slot) -> Option<String> {
        self.no_fit_for(known, slot, &self.used_with_grants(known, &self.usage.used)?, None)?;
        let name = &known.row.spec.name;
        Some(format!("{name} waits its turn: the free capacity goes first to a higher priority or a smaller share"))
    }

    /// Names the services that get free capacity before `known`, as the end of a sentence.
    pub(super) fn rivals(&self, known: &Known) -> Message {
        let ahead = self.ahead_of(known, &self.usage.used);
        if ahead.is_empty() {
            return Message::default();
        }
        let names = ahead.iter().take(NAMES_MAX).map(|(other, _)| &other.row.spec.name);
        Message::from("; ahead of it: ").and(Message::services(names))
    }

    /// Returns the other services whose capacity `known` must leave alone.
    fn ahead_of(&self, known: &Known, used: &BTreeMap<NodeId, Used>) -> Vec<(&Known, &BTreeMap<Slot, NodeId>)> {
        let spec = &known.service.spec;
        let nothing = Used::default();
        let has_rival = reserves(spec) && self.sharing.claims.keys().any(|name| *name != spec.name);
        let fits =
            |node: &Node| admit(&known.service, &known.row.id, node, used.get(&node.id).unwrap_or(&nothing)).is_ok();
        if !has_rival || !self.nodes().any(fits) {
            return Vec::new();
        }
        let round = self.sharing.round.get_or_init(|| self.round());
        let others = round.grants.iter().filter(|(name, grants)| **name != spec.name && !grants.is_empty());
        let others = others.filter_map(|(name, grants)| Some((self.services.get(name)?.as_ref(), grants)));
        let goes_first =
            |other: &ServiceSpec| other.priority > spec.priority || (round.is_short && other.priority == spec.priority);
        others.filter(|(other, _)| goes_first(&other.service.spec)).collect()
    }

    fn round(&self) -> Round {
        let claims = self.sharing.claims.iter().filter(|(_, slots)| !slots.is_empty());
        let mut waiting: Vec<(&Known, &[Slot])> =
            claims.filter_map(|(name, slots)| Some((self.services.get(name)?.as_ref(), &slots[..]))).collect();
        // A replica that waits for its project's quota would never use its grant.
        waiting.retain_mut(|(known, slots)| {
            *slots = &slots[..slots.len().min(self.instances_within_quota(&known.service.spec, true))];
            !slots.is_empty()
        });
        let mut round = Round::default();
        if self.has_ample_capacity(&waiting) {
            return round;
        }
        let mut capacity = Amount::default();
        for node in self.nodes().filter(|node| node.liveness == NodeLiveness::Alive) {
            add(&mut capacity, node.facts.capacity);
        }
        let mut held: BTreeMap<Tenant<'_>, Amount> = BTreeMap::new();
        for known in self.services.values() {
            add(held.entry(Tenant::of(&known.service.spec)).or_default(), self.held_by(known));
        }
        let claims = waiting.iter().map(|(known, _)| {
            let spec = &known.service.spec;
            Claim {
                tenant: Tenant::of(spec),
                priority: spec.priority,
                amount: reservation(spec),
                held: self.held_by(known),
            }
        });
        let claims = claims.collect();
        // The capacity of stopping instances is handed out too. Otherwise small replicas would take
        // each piece as it becomes free, and a large one would never get its turn.
        let mut used_now = self.usage.used.clone();
        let mut used_soon = self.usage.used.clone();
        for row in self.instances().filter(|row| row.phase == Phase::Stopping) {
            let on_node = used_soon.entry(row.node.clone()).or_default();
            on_node.remove_instance(&row.service_id, row.reserved);
            on_node.devices.retain(|device| !row.devices.contains(device));
        }
        let turns = (EXAMINED_MAX / self.nodes.len().max(1)).clamp(TURNS_MIN, TURNS_MAX);
        fairness::take_turns(capacity, held, claims, turns, |index| {
            let (known, slots) = &mut waiting[index];
            while let Some(slot) = slots.split_off_first() {
                let affinity = self.affinity(known, slot);
                let now = self.node_for(known, slot, &affinity, &used_now);
                if let Some(node) = now.or_else(|| self.node_for(known, slot, &affinity, &used_soon)) {
                    self.plan_instance(known, &node, &mut used_now);
                    self.plan_instance(known, &node, &mut used_soon);
                    round.grants.entry(known.row.spec.name.clone()).or_default().insert(slot.clone(), node);
                    return true;
                }
                round.is_short = true;
                // The other slots fit no better, unless this one is tied to a node.
                if matches!((&affinity, slot), (Affinity::Free(_), Slot::Number(_) | Slot::Run(_))) {
                    break;
                }
            }
            false
        });
        round.is_short |= waiting.iter().any(|(_, slots)| !slots.is_empty());
        round
    }

    /// Returns true if all waiting replicas and one more fit in any order. This quick test assumes
    /// that each is as large as the largest, and fails for replicas that are tied to a node.
    fn has_ample_capacity(&self, waiting: &[(&Known, &[Slot])]) -> bool {
        let needed = waiting.iter().map(|(_, slots)| slots.len() as u64).sum::<u64>() + 1;
        let amounts = || waiting.iter().map(|(known, _)| reservation(&known.service.spec));
        let cpu_nanos = amounts().map(|amount| amount.cpu_nanos).max().unwrap_or(0);
        let memory_bytes = amounts().map(|amount| amount.memory_bytes).max().unwrap_or(0);
        let places_on = |node: &Node| {
            let used = self.usage.used.get(&node.id).map(|used| used.amount).unwrap_or_default();
            let free = score::free(&node.facts.capacity, &used);
            let counts = [free.cpu_nanos.checked_div(cpu_nanos), free.memory_bytes.checked_div(memory_bytes)];
            counts.into_iter().flatten().fold(needed, u64::min)
        };
        waiting.iter().all(|(known, slots)| {
            let spec = &known.service.spec;
            let is_tied =
                |slot: &Slot| matches!(slot, Slot::Node(_)) || !crate::home::kept(spec, &known.row.id, slot).is_empty();
            let mut places = 0;
            !reserves_devices(spec)
                && !slots.first().is_some_and(is_tied)
                && self.nodes().filter(|node| eligible(&known.service, node).is_ok()).any(|node| {
                    places += places_on(node);
                    places >= needed
                })
        })
    }

    /// Returns the reservations of a service, without those of its lost and stopping instances.
    fn held_by(&self, known: &Known) -> Amount {
        let live = self.instances_of(&known.row.id).filter(|row| row.phase < Phase::Stopping);
        let live = live.filter(|row| self.standing_of(&known.service, row) != NodeEffect::Lost);
        let pending = self.usage.pending.values().filter(|pending| pending.service_id == known.row.id);
        let mut total = Amount::default();
        live.map(|row| row.reserved)
            .chain(pending.map(|pending| pending.amount))
            .for_each(|each| add(&mut total, each));
        total
    }
}
