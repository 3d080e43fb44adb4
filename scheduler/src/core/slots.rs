//! Chooses the slots that the scheduler examines, so that its work grows with the instances that
//! exist, and not with the number of replicas that a spec asks for.
//!
//! A slot is blank if it has no instance, request, result or volume. Blank slots are alike and are
//! filled in order, so the first ones stand for the rest.

use super::{Cluster, Core, Known, PENDING_MAX};
use crate::reconcile::{wanted, wanted_count};
use service::{Service, Slot};
use std::collections::BTreeSet;

/// Maximum number of blank slots that are examined. It exceeds the requests of one round, so the
/// steward notices that another round must follow.
pub(super) const BLANK_MAX: usize = PENDING_MAX + 1;

impl Cluster {
    /// Returns the numbers of the replicas whose volumes may have a home.
    pub(super) fn numbers_with_homes(&self, service: &Service) -> BTreeSet<u32> {
        match service.spec.replicas().filter(|_| !service.spec.template.container.mounts.is_empty()) {
            None => BTreeSet::new(),
            Some(replicas) if replicas as usize <= self.homes.len() => (0..replicas).collect(),
            Some(replicas) => self.homes().map(|row| row.slot).filter(|number| *number < replicas).collect(),
        }
    }
}

impl Core {
    /// Returns the wanted slots in order, with only the first [`BLANK_MAX`] blank ones.
    pub(super) fn examined_slots(&self, known: &Known) -> Vec<Slot> {
        self.wanted_slots(known, BLANK_MAX)
    }

    /// Returns the wanted slots in order, with only the first `blank_max` blank ones.
    pub(super) fn wanted_slots(&self, known: &Known, blank_max: usize) -> Vec<Slot> {
        let service = &known.service;
        let is_large = wanted_count(service, self.nodes()) > blank_max;
        let Some(replicas) = service.spec.replicas().filter(|_| is_large) else {
            return wanted(service, self.nodes());
        };
        let mut slots = if service.spec.mode.is_job() { self.ended_tasks(known) } else { BTreeSet::new() };
        slots.extend(self.done(known).into_iter().flatten().cloned());
        slots.extend(self.instances_of(&known.row.id).map(|row| row.slot.clone()));
        let pending = self.usage.pending.values().filter(|pending| pending.service_id == known.row.id);
        slots.extend(pending.map(|pending| pending.slot.clone()));
        slots.extend(self.numbers_with_homes(service).into_iter().map(Slot::Number));
        slots.retain(|slot| slot.belongs_to(service.spec.mode));
        let blank = (0..replicas).map(Slot::Number).filter(|slot| !slots.contains(slot));
        let mut examined: Vec<Slot> = blank.take(blank_max).collect();
        examined.extend(slots);
        examined.sort();
        examined
    }
}
