//! Keeps the quotas of stacks and projects, and counts the replicas that their services ask for.

use super::{Cluster, Core, Known};
use crate::presence::Presence;
use crate::quota::{self, Demand};
use crate::reconcile::wanted;
use access::directory::{PortRange, covers_port};
use access::rights::owns;
use service::{Overlap, Quota, Service, ServiceError, ServiceSpec};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Debug, Default)]
pub(super) struct Quotas {
    by_stack: BTreeMap<String, Quota>,
    pub(super) by_project: BTreeMap<String, Quota>,
    /// The safeguards that operators have turned off, by the id of the project.
    pub(super) relaxed: BTreeMap<String, Vec<String>>,
    /// The ports that operators have taken from projects, by the name of the project.
    former_ports: BTreeMap<String, Vec<PortRange>>,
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

impl Cluster {
    /// Returns true if an operator has taken `port` from the project that owns the name `service`.
    #[must_use]
    pub fn is_former_port(&self, service: &str, port: u16) -> bool {
        self.quotas.former_ports.iter().any(|(project, lost)| owns(project, service) && covers_port(lost, port))
    }

    /// Returns the quotas, ordered by the name of their stack.
    #[must_use]
    pub fn quotas(&self) -> &BTreeMap<String, Quota> {
        &self.quotas.by_stack
    }

    /// Returns the project that owns `name` with its quota, if it has one.
    pub(super) fn project_quota(&self, name: &str) -> Option<(&String, &Quota)> {
        self.quotas.by_project.iter().find(|(project, _)| owns(project, name))
    }

    fn members_of(&self, stack: &str) -> impl Iterator<Item = &Known> + use<'_> {
        let members =
            self.quotas.members.range((stack.to_owned(), String::new())..(format!("{stack}\0"), String::new()));
        members.filter_map(|(_, name)| self.services.get(name)).map(AsRef::as_ref)
    }
}

impl Core {
    pub(super) fn former_ports_changed(&mut self, ports: BTreeMap<String, Vec<PortRange>>) {
        if ports == self.cluster.quotas.former_ports {
            return;
        }
        self.cluster.quotas.former_ports = ports;
        self.cluster.version += 1;
        for (name, _) in self.cluster.services.iter().filter(|(_, known)| !known.row.spec.ports.is_empty()) {
            self.cluster.changes.record(name);
            self.steward.dirty.insert(name.clone());
        }
    }

    /// Returns what the services of a stack ask for. A global service counts once for each node
    /// that should run it, and a job with its unfinished tasks that may run at once.
    #[must_use]
    pub fn demands(&self, stack: &str) -> Vec<Demand<'_>> {
        self.members_of(stack).map(|known| self.demand(&known.service)).collect()
    }

    /// Returns what the services and jobs of a project ask for.
    pub fn project_demands(&self, project: &str) -> Vec<Demand<'_>> {
        let services = self.services().filter(|(row, _)| owns(project, &row.spec.name));
        services.map(|(_, service)| self.demand(service)).collect()
    }

    /// Checks that a project may store the services `changed` and lose those named in `removed`.
    pub fn check_project_quota(
        &self,
        (project, limits): (&str, &Quota),
        changed: &[Service],
        removed: &[String],
    ) -> Result<(), ServiceError> {
        let before = self.project_demands(project);
        let after = self.demands_after(&before, changed, removed);
        quota::check(&format!("project {project}"), limits, &before, &after)
    }

    /// Returns the number of further instances of `spec` that its project may have. Specs do not
    /// show instances that stop, await their replacement, or run an earlier revision.
    pub(super) fn instances_within_quota(&self, spec: &ServiceSpec, counts_requests: bool) -> usize {
        let Some((project, limits)) = self.project_quota(&spec.name) else { return usize::MAX };
        let is_ready = |node| self.nodes.get(node).map(Presence::of) == Some(Presence::Ready);
        let rows =
            self.instances().filter(|row| !row.phase.ended() && owns(project, &row.service) && is_ready(&row.node));
        let requests = self.usage.pending.values().filter(|own| counts_requests && owns(project, &own.service));
        let held = rows.map(|row| row.reserved).chain(requests.map(|own| own.amount));
        quota::instances_within(limits, held, spec.template.container.resources.reservations)
    }

    /// Returns the reason if a service gets no instance because of those that its project has.
    pub(super) fn quota_wait(&self, known: &Known) -> Option<String> {
        let fallback = self.fallback(known);
        let mut specs =
            [Some(&known.service.spec), fallback.as_ref().map(|own| &own.service.spec)].into_iter().flatten();
        specs.any(|spec| self.instances_within_quota(spec, false) == 0).then(|| quota::INSTANCES_EXCEEDED.to_owned())
    }

    fn demand<'a>(&self, service: &'a Service) -> Demand<'a> {
        Demand { spec: &service.spec, replicas: self.replicas_at_once(service) }
    }

    fn demands_after<'a>(&self, before: &[Demand<'a>], changed: &'a [Service], removed: &[String]) -> Vec<Demand<'a>> {
        let stays = |demand: &&Demand<'_>| {
            !removed.contains(&demand.spec.name) && changed.iter().all(|new| new.spec.name != demand.spec.name)
        };
        before.iter().filter(stays).copied().chain(changed.iter().map(|service| self.demand(service))).collect()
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
        let after = self.demands_after(&before, changed, removed);
        quota::check(&format!("stack {stack}"), &limits, if Some(limits) == stored { &before } else { &[] }, &after)
    }

    /// Returns the number of runs that the quotas let a scheduled job have at once. Its first run
    /// was counted when the job was stored.
    pub(super) fn runs_within_quotas(&self, spec: &ServiceSpec) -> usize {
        if spec.schedule.as_ref().is_none_or(|schedule| schedule.overlap != Overlap::Allow) {
            return 1;
        }
        let of_stack = spec.stack().and_then(|stack| Some((self.quotas().get(stack)?, self.demands(stack))));
        let of_project =
            self.project_quota(&spec.name).map(|(project, limits)| (limits, self.project_demands(project)));
        let quotas = of_stack.into_iter().chain(of_project);
        let fitting = quotas.map(|(limits, demands)| quota::replicas_within(limits, &demands, spec)).min();
        fitting.and_then(|count| usize::try_from(count.max(1)).ok()).unwrap_or(usize::MAX)
    }

    /// Returns the number of replicas that may run at once if `service` is the stored spec.
    pub(super) fn replicas_at_once(&self, service: &Service) -> u64 {
        if let Some(autoscale) = &service.spec.autoscale {
            // A change of an autoscaled service keeps its count, as far as the new limits allow.
            let stored = self.services.get(&service.spec.name).map_or(service, |known| &known.service);
            return autoscale.limit(stored.spec.replicas().unwrap_or(1)).into();
        }
        if service.spec.schedule.is_some() {
            let known = self.services.get(&service.spec.name);
            let runs = known.map_or(0, |known| self.active_runs(known).len().max(self.occupied_runs(known)));
            return runs.max(1) as u64;
        }
        let mode = service.spec.mode;
        let same_run = self.services.get(&service.spec.name).filter(|known| known.service.revision == service.revision);
        let done = same_run.filter(|_| mode.is_job()).map(|known| self.ended_tasks(known)).unwrap_or_default();
        let open = match mode.replicas() {
            Some(replicas) => u64::from(replicas) - done.iter().filter(|slot| slot.belongs_to(mode)).count() as u64,
            None => wanted(service, self.nodes()).iter().filter(|slot| !done.contains(slot)).count() as u64,
        };
        mode.max_concurrent().map_or(open, |limit| open.min(limit.into()))
    }

    pub(super) fn quota_changed(&mut self, stack: String, quota: Option<Quota>) {
        let names: Vec<String> = self.members_of(&stack).map(|known| known.row.spec.name.clone()).collect();
        names.iter().for_each(|name| self.touch(name));
        self.cluster.quotas.by_stack.remove(&stack);
        self.cluster.quotas.by_stack.extend(quota.map(|quota| (stack, quota)));
    }

    pub(super) fn project_quotas_changed(&mut self, quotas: BTreeMap<String, Quota>) {
        let before = std::mem::replace(&mut self.cluster.quotas.by_project, quotas);
        let is_limited =
            |name: &&String| before.keys().chain(self.cluster.quotas.by_project.keys()).any(|own| owns(own, name));
        let names: Vec<String> = self.services().map(|(row, _)| &row.spec.name).filter(is_limited).cloned().collect();
        names.iter().for_each(|name| self.touch(name));
    }
}
