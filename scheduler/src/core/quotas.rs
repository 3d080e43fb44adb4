//! Keeps the quotas of stacks, and counts the replicas that their services ask for.

use super::{Core, Known};
use crate::quota::{self, Demand};
use crate::reconcile::wanted;
use service::{Quota, Service, ServiceError, ServiceSpec};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Debug, Default)]
pub(super) struct Quotas {
    by_stack: BTreeMap<String, Quota>,
    /// The stack and the name of each service that is in a stack.
    members: BTreeSet<(String, String)>,
}

impl Quotas {
    pub(super) fn replace_service(&mut self, old: Option<&ServiceSpec>, new: Option<&ServiceSpec>) {
        let member = |spec: &ServiceSpec| Some((spec.stack()?.to_owned(), spec.name.clone()));
        if let Some(old) = old.and_then(member) {
            self.members.remove(&old);
        }
        self.members.extend(new.and_then(member));
    }
}

impl Core {
    /// Returns the quotas, ordered by the name of their stack.
    #[must_use]
    pub fn quotas(&self) -> &BTreeMap<String, Quota> {
        &self.quotas.by_stack
    }

    /// Returns what the services of a stack ask for. A global service counts once for each node
    /// that should run it, and a job with its unfinished tasks that may run at once.
    #[must_use]
    pub fn demands(&self, stack: &str) -> Vec<Demand<'_>> {
        self.members_of(stack)
            .map(|known| Demand { spec: &known.service.spec, replicas: self.replicas_at_once(&known.service) })
            .collect()
    }

    /// Checks that a stack may store the services `changed` and lose those named in `removed`. A
    /// `new_quota` that differs from the stored one must hold all services, not only their growth.
    pub fn check_quota(
        &self,
        stack: &str,
        changed: &[Service],
        removed: &[String],
        new_quota: Option<Quota>,
    ) -> Result<(), ServiceError> {
        let stored = self.quotas().get(stack).copied();
        let Some(limits) = new_quota.or(stored) else { return Ok(()) };
        let before = self.demands(stack);
        let stays = |demand: &&Demand<'_>| {
            !removed.contains(&demand.spec.name) && changed.iter().all(|new| new.spec.name != demand.spec.name)
        };
        let new =
            changed.iter().map(|service| Demand { spec: &service.spec, replicas: self.replicas_at_once(service) });
        let after: Vec<Demand<'_>> = before.iter().filter(stays).copied().chain(new).collect();
        quota::check(stack, &limits, if Some(limits) == stored { &before } else { &[] }, &after)
    }

    /// Returns the number of replicas that may run at once if `service` is the stored spec.
    fn replicas_at_once(&self, service: &Service) -> u64 {
        if let Some(autoscale) = &service.spec.autoscale {
            // A change of an autoscaled service keeps its count, as far as the new limits allow.
            let stored = self.services.get(&service.spec.name).map_or(service, |known| &known.service);
            return autoscale.limit(stored.spec.replicas().unwrap_or(1)).into();
        }
        if service.spec.schedule.is_some() {
            return 1;
        }
        let mode = service.spec.mode;
        let same_run = self.services.get(&service.spec.name).filter(|known| known.service.revision == service.revision);
        let done = same_run.filter(|_| mode.is_job()).map(|known| self.ended_tasks(known)).unwrap_or_default();
        let open = wanted(service, self.placeable()).iter().filter(|slot| !done.contains(slot)).count() as u64;
        mode.max_concurrent().map_or(open, |limit| open.min(limit.into()))
    }

    pub(super) fn quota_changed(&mut self, stack: String, quota: Option<Quota>) {
        let names: Vec<String> = self.members_of(&stack).map(|known| known.row.spec.name.clone()).collect();
        names.iter().for_each(|name| self.touch(name));
        self.quotas.by_stack.remove(&stack);
        self.quotas.by_stack.extend(quota.map(|quota| (stack, quota)));
    }

    fn members_of(&self, stack: &str) -> impl Iterator<Item = &Known> + use<'_> {
        let members =
            self.quotas.members.range((stack.to_owned(), String::new())..(format!("{stack}\0"), String::new()));
        members.filter_map(|(_, name)| self.services.get(name)).map(AsRef::as_ref)
    }
}
