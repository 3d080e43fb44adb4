//! Predicts the effects of a disruptive command on replicas, volumes and standby copies.

use super::moves::Move;
use super::{Cluster, Core, Known};
use crate::condition::SubjectType;
use crate::disruption::{Departure, Effect, EffectKind, PRIOR_ADVICE};
use crate::home;
use crate::relocate::{self, SlotWithData};
use service::{
    Availability, InstanceRow, LossRow, Ms, Node, NodeId, NodeLiveness, RolloutState, Service, ServiceSpec, Slot,
    VolumeHome,
};
use std::collections::{BTreeMap, BTreeSet};

fn of_service(kind: EffectKind, service: &str, text: &str) -> Effect {
    Effect::new(kind, SubjectType::Service.named(service), text)
}

fn of_volume(kind: EffectKind, volume: &str, text: &str) -> Effect {
    Effect::new(kind, SubjectType::Volume.named(volume), text)
}

/// Returns true if the containers of a node are assumed to run.
pub(super) fn runs_containers(node: &Node) -> bool {
    matches!(node.liveness, NodeLiveness::Alive | NodeLiveness::Suspect) || node.away
}

/// Returns true if a volume without a replica can move to a node.
fn takes_volumes(node: &Node) -> bool {
    node.liveness == NodeLiveness::Alive
        && node.policy.availability == Availability::Active
        && node.facts.absence.is_none()
        && node.disk_fault().is_none()
}

impl Cluster {
    /// Returns the reason why the volumes in `targets` cannot leave `node` with all their writes,
    /// if that node has failed during their move.
    #[must_use]
    pub fn broken_handover(&self, node: &NodeId, targets: &BTreeMap<String, NodeId>) -> Option<String> {
        let name = self.name_of(node);
        let can_send = self.nodes.get(node).is_some_and(|home| {
            let hangs = home.is_stalled() && home.fitness().has_failed();
            matches!(home.liveness, NodeLiveness::Alive | NodeLiveness::Suspect) && !hangs
        });
        self.homes().find_map(|home| {
            let volume = &home.volume;
            let to = targets.get(volume)?;
            if home.node == *to && home.left.contains(node) {
                return Some(format!("the standby of volume {volume} was promoted, and may lack the last writes"));
            }
            let cause = format!(
                "{name} is down, or its disk hangs; the move resumes when it is back, unless a standby takes over first"
            );
            (home.node == *node && !can_send).then(|| format!("failed to move volume {volume}: {cause}"))
        })
    }

    /// Returns the outage of the service whose instances on `node` have the outcomes `moves`.
    fn unavailability(
        &self,
        node: &NodeId,
        departure: Departure,
        moves: &[Move],
        excluded: &BTreeSet<NodeId>,
    ) -> Option<Effect> {
        let first = moves.first()?;
        let known = self.services.get(&first.service).filter(|known| !known.service.spec.mode.is_job())?;
        let serves = |row: &&InstanceRow| row.works() && self.nodes.get(&row.node).is_some_and(runs_containers);
        let serving: Vec<&InstanceRow> = self.instances_of(&known.row.id).filter(serves).collect();
        let is_last =
            !serving.is_empty() && serving.iter().all(|row| row.node == *node || excluded.contains(&row.node));
        let to = moves.iter().find_map(|step| step.to.as_ref());
        let stops_unreplaced = match departure {
            Departure::Drain => false,
            Departure::Reboot => to.is_none(),
            Departure::Stop | Departure::Removal => true,
        };
        if !(moves.iter().any(|step| step.interrupts_service) || (is_last && stops_unreplaced)) {
            return None;
        }
        let name = self.name_of(node);
        let why = first.why.as_deref().unwrap_or_default();
        let (kind, period) = match (to, departure) {
            (Some(to), _) => (EffectKind::Interruption, format!("while it switches to {to}")),
            (None, Departure::Drain) if first.awaits_replacement => {
                (EffectKind::Warning, "while it is replaced".to_owned())
            }
            (None, Departure::Drain) => (EffectKind::Outage, format!("until {name} is active again")),
            (None, Departure::Stop) => {
                (EffectKind::Outage, format!("from the end of its lease until {name} is back: {why}"))
            }
            (None, Departure::Reboot) => (EffectKind::Outage, format!("until {name} is back: {why}")),
            (None, Departure::Removal) => (EffectKind::Outage, format!("without {name}: {why}")),
        };
        Some(of_service(kind, &first.service, &format!("service {} will be unavailable {period}", first.service)))
    }

    /// Returns the effect on the volume `home`, if `node` has its standby copy.
    fn loss_of_standby(
        &self,
        home: &VolumeHome,
        node: &NodeId,
        departure: Departure,
        excluded: &BTreeSet<NodeId>,
    ) -> Option<Effect> {
        self.standby_of(home).filter(|(holder, _)| holder.node == *node)?;
        let volume = &home.volume;
        let is_compromised = excluded.contains(node);
        let (kind, result) = match departure {
            // The plan of the home names this loss.
            Departure::Removal if is_compromised && excluded.contains(&home.node) => return None,
            Departure::Removal if is_compromised && self.is_data_lost(home) => {
                (EffectKind::Loss, "loses its last copy".to_owned())
            }
            Departure::Removal if self.is_data_lost(home) => (
                EffectKind::Loss,
                format!("loses its last copy{PRIOR_ADVICE}use that copy: shoal volume failover {volume}"),
            ),
            Departure::Removal | Departure::Drain => {
                (EffectKind::Warning, "needs another node for its standby copy".to_owned())
            }
            Departure::Stop | Departure::Reboot => {
                (EffectKind::Detail, format!("has no standby until {} is back", self.name_of(node)))
            }
        };
        Some(of_volume(kind, volume, &format!("volume {volume} {result}")))
    }

    /// Returns the volumes that global services have on a node, without asking it.
    fn global_volumes_on(&self, id: &NodeId) -> Vec<String> {
        let Some(node) = self.nodes.get(id) else { return Vec::new() };
        let is_listed = |volume: &String| node.facts.volumes.as_ref().is_some_and(|all| all.contains_key(volume));
        let mut volumes = Vec::new();
        for (row, _) in self.services() {
            let names = home::global_volumes(&row.spec, &row.id).into_iter().map(|it| home::name_on(&it, node));
            // The list of a worker is not believed.
            let has_run = || self.instances_of(&row.id).any(|it| it.node == *id && it.container.is_some());
            volumes.extend(names.filter(|volume| is_listed(volume) || (node.is_worker && has_run())));
        }
        volumes
    }

    /// Returns the rows that record the losses among `effects`, those of the removal of `node`.
    #[must_use]
    pub fn removal_losses(&self, node: &NodeId, effects: &[Effect], now: Ms) -> Vec<LossRow> {
        let row = |effect: &Effect| {
            let fact = effect.text.split("; ").next().unwrap_or_default();
            let object =
                if effect.subject.of_type == SubjectType::Volume { effect.subject.name.as_str() } else { "_mesh" };
            let cause = format!("{} was removed from the mesh: {fact}; its host keeps the files", self.name_of(node));
            LossRow::new(object, &format!("{node} {fact}"), cause, now)
        };
        effects.iter().filter(|effect| effect.kind == EffectKind::Loss).map(row).collect()
    }

    /// Returns a volume that is on `node` or moves there, and whose loss `effects` do not announce.
    #[must_use]
    pub fn unannounced_volume(&self, node: &NodeId, effects: &[Effect]) -> Option<String> {
        let is_announced = |volume: &str| {
            let subject = SubjectType::Volume.named(&self.volume_on(volume, node));
            effects.iter().any(|effect| effect.kind == EffectKind::Loss && effect.subject == subject)
        };
        // The record of a move outlasts its source, and must not hold the removal up for good.
        let arrives = |home: &VolumeHome| home.moving_to.as_ref() == Some(node) && !self.is_data_lost(home);
        let mut homes = self.homes().filter(|home| home.home().is_some_and(|at| at == node || arrives(home)));
        homes.find(|home| !is_announced(&home.volume)).map(|home| home.volume.clone())
    }

    /// Returns the harm if a service that keeps its standby or its backups stops using a volume.
    /// They would go on with the other volumes, and look healthy.
    fn dropped_volumes(&self, known: &Known, next: &ServiceSpec) -> Vec<Effect> {
        let is_protected = |spec: &ServiceSpec| spec.standby.is_some() || spec.backup.is_some();
        if !is_protected(&known.service.spec) || !is_protected(next) {
            return Vec::new();
        }
        let harm = |row: &VolumeHome| {
            let volume = &row.volume;
            let mounts = home::kept(next, &known.row.id, &Slot::Number(row.slot));
            let is_dropped = !volume.starts_with('/') && mounts.iter().all(|kept| kept.volume != *volume);
            let text = format!(
                "service {} will run without the data of volume {volume}, which stays on {} and gets no standby copy \
                 or backup from it any more",
                next.name,
                self.name_of(row.home()?)
            );
            is_dropped.then(|| of_volume(EffectKind::Outage, volume, &text))
        };
        self.homes_of(&known.service, &known.row.id).into_iter().filter_map(harm).collect()
    }

    fn present_members(&self) -> impl Iterator<Item = &Node> {
        self.trusted().filter(|node| !self.is_gone(&node.id))
    }

    /// Warns if `next` newly relies on a failover that a mesh of two cannot always make.
    fn single_voter_warning(&self, next: &Service) -> Option<String> {
        let spec = &next.spec;
        let is_known =
            |(row, _): (&service::ServiceRow, &Service)| row.spec.is_single() && row.spec.standby == spec.standby;
        let is_new = spec.is_single() && !self.service(&spec.name).is_some_and(is_known);
        (is_new && self.present_members().count() == 2).then(|| {
            format!(
                "a mesh of two has one voter for locks; if that node fails, service {} stops on either node, and \
                 starts again only when the voter is back or after `shoal lock recover`; add a third member",
                spec.name
            )
        })
    }

    /// Warns if too few nodes answer to confirm the home of a volume with a standby.
    fn unconfirmed_warning(&self, known: &Known) -> Option<String> {
        let is_alive = |node: &&Node| node.liveness == NodeLiveness::Alive;
        if 2 * self.present_members().filter(is_alive).count() > self.present_members().count() {
            return None;
        }
        self.homes_of(&known.service, &known.row.id).into_iter().find_map(|home| {
            let holder = self.nodes.get(&self.standby_of(home)?.0.node).filter(|holder| !is_alive(holder))?;
            Some(format!(
                "service {} keeps its running instance until {} answers, which has the standby of volume {}",
                known.row.spec.name,
                holder.name(),
                home.volume
            ))
        })
    }

    /// Returns the effects of removing the services `names` together.
    #[must_use]
    pub fn removal_effects(&self, names: &[String]) -> Vec<Effect> {
        let mut effects: Vec<Effect> = names.iter().flat_map(|name| self.own_removal_effects(name)).collect();
        for (row, _) in self.services().filter(|(row, _)| !names.contains(&row.spec.name)) {
            let name = &row.spec.name;
            let mut after = row.spec.schedule.iter().flat_map(|schedule| &schedule.after);
            if let Some(other) = after.find(|other| names.contains(other)) {
                let text = format!(
                    "job {name} runs after {other}, and will not start without it; give it another trigger with \
                     `shoal job update`, or remove it with `shoal job rm {name}`"
                );
                effects.push(of_service(EffectKind::Outage, name, &text));
            }
        }
        effects
    }

    fn own_removal_effects(&self, name: &str) -> Vec<Effect> {
        let Some(known) = self.services.get(name) else { return Vec::new() };
        let mut effects = Vec::new();
        for row in self.instances_of(&known.row.id).filter(|row| !row.phase.ended()) {
            let text = format!("{} would stop on {}", row.slot.task_name(name), self.name_of(&row.node));
            effects.push(of_service(EffectKind::Detail, name, &text));
        }
        for home in self.homes_of(&known.service, &known.row.id).into_iter().filter(|home| home.home().is_some()) {
            let volume = &home.volume;
            let text = format!("volume {volume} stays on {}", self.name_of(&home.node));
            effects.push(of_volume(EffectKind::Detail, volume, &text));
        }
        effects.extend(ended_copies(&known.service.spec, None));
        effects
    }
}

impl Core {
    /// Returns the volumes that move to the nodes of their standby copies before `node` departs.
    ///
    /// A node that will return hands over only the replicas that ask for an automatic failover, and
    /// none that a drain has left on it.
    #[must_use]
    pub fn volume_handovers(&self, node: &NodeId, departure: Departure) -> BTreeMap<String, NodeId> {
        let is_removal = departure == Departure::Removal;
        let can_send = |home: &&Node| {
            matches!(home.liveness, NodeLiveness::Alive | NodeLiveness::Suspect)
                && (is_removal || home.policy.availability != Availability::Drain)
        };
        let mut targets = BTreeMap::new();
        if self.nodes.get(node).filter(can_send).is_none() {
            return targets;
        }
        let is_wanted = |slot: &SlotWithData<'_>| {
            slot.service.spec.standby.is_some_and(|standby| is_removal || standby.max_loss_ms.is_some())
        };
        // After a failed update, the replica would start on the target with the failed revision.
        let is_stuck = |slot: &SlotWithData<'_>| {
            let name = &slot.service.spec.name;
            self.is_paused(name) || self.homes_away(name).any(|home| home.node == *node)
        };
        let slots = self.slots_with_data(node);
        let mut used = self.usage.used.clone();
        for group in relocate::groups(&slots) {
            let group: Vec<SlotWithData<'_>> = group.into_iter().cloned().collect();
            if group.iter().any(is_wanted) && !group.iter().any(is_stuck) {
                let holder = group.iter().find_map(|slot| self.nodes.get(slot.standby?));
                targets.extend(relocate::plan(&group, holder.into_iter(), &mut used, |_, _| None).unwrap_or_default());
            }
        }
        // A service that is scaled down keeps its volumes and their standby copies.
        let is_idle = |home: &&VolumeHome| slots.iter().all(|slot| !slot.volumes.contains(&home.volume));
        for home in self.homes().filter(|home| is_removal && home.home() == Some(node)).filter(is_idle) {
            let holder = self.standby_of(home).and_then(|(row, _)| self.nodes.get(&row.node));
            if let Some(holder) = holder.filter(|holder| takes_volumes(holder) && !self.is_data_lost(home)) {
                targets.insert(home.volume.clone(), holder.id.clone());
            }
        }
        targets
    }

    /// Returns the effects of the departure of `node`, apart from [`Self::volume_losses`].
    /// `targets` maps the volumes that move first to their new nodes. Nothing counts on the nodes
    /// in `excluded`, which depart too. They include `node` if it is compromised.
    #[must_use]
    pub fn departure_effects(
        &self,
        node: &NodeId,
        departure: Departure,
        targets: &BTreeMap<String, NodeId>,
        excluded: &BTreeSet<NodeId>,
    ) -> Vec<Effect> {
        let handover = |(volume, to): (&String, &NodeId)| {
            let text = format!("volume {volume} moves to {}, with all its writes", self.name_of(to));
            of_volume(EffectKind::Handover, volume, &text)
        };
        let mut effects: Vec<Effect> = targets.iter().map(handover).collect();
        // Without its node process, nothing renews the lease of a `single` instance.
        let is_affected = |service: &str| {
            departure != Departure::Stop || self.service(service).is_some_and(|(row, _)| row.spec.is_single())
        };
        if self.nodes.get(node).is_some_and(runs_containers)
            && self.instances().any(|row| row.node == *node && is_affected(&row.service))
        {
            let mut moves = self.moves(node, targets, excluded);
            moves.retain(|step| is_affected(&step.service));
            effects.extend(moves.iter().map(|step| fate(step, departure)));
            let services = moves.chunk_by(|one, other| one.service == other.service);
            effects.extend(services.filter_map(|same| self.unavailability(node, departure, same, excluded)));
        }
        effects.extend(self.homes().filter_map(|home| self.loss_of_standby(home, node, departure, excluded)));
        if departure == Departure::Reboot {
            effects.extend(self.loss_of_majority(node, excluded));
        }
        effects.dedup();
        effects
    }

    /// Returns the outages of the services that stop without a majority, if that needs `node`.
    fn loss_of_majority(&self, node: &NodeId, excluded: &BTreeSet<NodeId>) -> Vec<Effect> {
        let others = self.side.present.saturating_sub(1 + excluded.len());
        let is_needed = others > 0 && 2 * others <= self.side.voters && 2 * self.side.present > self.side.voters;
        if !is_needed || !self.is_trusted(node) {
            return Vec::new();
        }
        let stopping = self.services().filter(|(row, _)| row.spec.partition.stop_after_ms.is_some());
        let outage = |name: &str| {
            let text = format!("service {name} will be unavailable until the mesh has a majority again");
            of_service(EffectKind::Outage, name, &text)
        };
        stopping.map(|(row, _)| outage(&row.spec.name)).collect()
    }

    /// Returns the losses of data if `node` is removed. `listed` are the needed volumes that the
    /// node itself lists, and `targets` the volumes that move first. If the node is compromised,
    /// `compromised` has it and the nodes that are evicted with it.
    #[must_use]
    pub fn volume_losses(
        &self,
        node: &NodeId,
        mut listed: BTreeSet<String>,
        targets: &BTreeMap<String, NodeId>,
        compromised: &BTreeSet<NodeId>,
    ) -> Vec<Effect> {
        let name = self.name_of(node);
        let alive = self.nodes.get(node).filter(|it| it.liveness == NodeLiveness::Alive && compromised.is_empty());
        let slots = self.slots_with_data(node);
        let others = Vec::from_iter(self.trusted().filter(|it| it.id != *node && it.liveness == NodeLiveness::Alive));
        let moves = relocate::plan(&slots, others.into_iter(), &mut self.usage.used.clone(), |_, _| None);
        let advice = |volume: &String| {
            let Some(alive) = alive else { return String::new() };
            let export = match volume.starts_with('/') {
                true => String::new(),
                false => format!(
                    "; its host keeps the files, so to save them, run there: shoal volume export -o FILE {volume}"
                ),
            };
            if alive.facts.missing_volumes.contains_key(volume) {
                format!("; its data is already missing there{PRIOR_ADVICE}see: shoal mesh doctor")
            } else if moves.as_ref().is_ok_and(|moves| moves.contains_key(volume)) {
                format!("{export}{PRIOR_ADVICE}you can move it: shoal node drain --move-volumes {name}")
            } else {
                export
            }
        };
        let homes = self.homes().filter(|home| home.home() == Some(node));
        let homes: BTreeMap<String, &VolumeHome> =
            homes.map(|home| (self.volume_on(&home.volume, node), home)).collect();
        listed.extend(homes.keys().cloned().chain(self.global_volumes_on(node)));
        let loss = |volume: &String| {
            let text = match homes.get(volume).and_then(|home| self.standby_of(home)).map(|(row, _)| &row.node) {
                Some(holder) if compromised.contains(holder) => {
                    format!("volume {volume} is lost with {name}, and its standby copy with {}", self.name_of(holder))
                }
                Some(holder) => {
                    format!("volume {volume} loses the data since its standby copy on {}", self.name_of(holder))
                }
                None => format!("volume {volume} has its only data on {name}, and is lost to the mesh"),
            };
            of_volume(EffectKind::Loss, volume, &(text + &advice(volume)))
        };
        listed.iter().filter(|volume| !targets.contains_key(*volume)).map(loss).collect()
    }

    /// Returns the losses of volumes in a removal of `node` that has no plan, except the open ones.
    #[must_use]
    pub fn unrecorded_losses(&self, node: &NodeId, now: Ms) -> Vec<LossRow> {
        let effects = self.volume_losses(node, BTreeSet::new(), &BTreeMap::new(), &BTreeSet::new());
        let mut losses = self.removal_losses(node, &effects, now);
        losses.retain(|loss| self.losses().all(|open| open.name != loss.name));
        losses
    }

    /// Returns the effects of creating the service `next`, or of changing a service to it. `state`
    /// is the first state of the change's rollout, if it starts one.
    #[must_use]
    pub fn change_effects(&self, next: &Service, state: Option<RolloutState>) -> Vec<Effect> {
        let name = &next.spec.name;
        let known = self.services.get(name);
        let unconfirmed = known.filter(|_| state.is_some() && next.spec.standby.is_some());
        let texts = [
            (EffectKind::Warning, self.single_voter_warning(next)),
            (EffectKind::Wait, unconfirmed.and_then(|known| self.unconfirmed_warning(known))),
            (EffectKind::Interruption, self.downtime_warning(next, state)),
        ];
        let mut effects: Vec<Effect> =
            texts.into_iter().filter_map(|(kind, text)| Some(of_service(kind, name, &text?))).collect();
        if let Some(known) = known {
            effects.extend(ended_copies(&known.service.spec, Some(&next.spec)));
            effects.extend(self.dropped_volumes(known, &next.spec));
        }
        effects
    }
}

/// Warns of the copies that end if a service changes to `next`, or is removed.
fn ended_copies(spec: &ServiceSpec, next: Option<&ServiceSpec>) -> Vec<Effect> {
    let name = &spec.name;
    let copies = [
        ("standby copies", spec.standby.is_some() && next.is_none_or(|next| next.standby.is_none())),
        ("scheduled backups", spec.backup.is_some() && next.is_none_or(|next| next.backup.is_none())),
    ];
    let warning = |copies: &str| of_service(EffectKind::Warning, name, &format!("the {copies} of service {name} end"));
    copies.into_iter().filter(|(_, end)| *end).map(|(copies, _)| warning(copies)).collect()
}

/// Describes the outcome for one instance.
fn fate(step: &Move, departure: Departure) -> Effect {
    let instance = &step.instance;
    let why = step.why.as_deref().unwrap_or_default();
    let (kind, text) = match (&step.to, step.awaits_replacement, departure) {
        (Some(to), true, Departure::Drain | Departure::Reboot) => {
            (EffectKind::Detail, format!("{instance} moves to {to}"))
        }
        (Some(to), ..) => (EffectKind::Detail, format!("{instance} stops, then starts on {to}")),
        (None, true, Departure::Drain) => {
            (EffectKind::Wait, format!("{instance} keeps running here until it is replaced: {why}"))
        }
        (None, ..) => (EffectKind::Detail, format!("{instance} stops, and starts nowhere else: {why}")),
    };
    of_service(kind, &step.service, &text)
}
