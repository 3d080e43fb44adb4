//! The conditions of stacks and projects that exceed their quota, and of preempted replicas.

use super::services::about;
use super::{Diagnosis, listed};
use crate::condition::{Condition, Kind, SubjectType};
use crate::core::Known;
use crate::quota::excess;
use access::Message;
use service::{InstanceRow, Phase, Slot};
use std::collections::{BTreeMap, BTreeSet};

impl Diagnosis<'_> {
    /// Reports the stacks of `services` that ask for more than their quota.
    pub(super) fn examine_quotas(&mut self, services: &BTreeSet<&str>) {
        let core = self.core;
        self.examine_project_quotas(services);
        if core.quotas().is_empty() {
            return;
        }
        let stacks: BTreeSet<&str> = services.iter().filter_map(|name| core.service(name)?.1.spec.stack()).collect();
        for (stack, quota) in stacks.into_iter().filter_map(|stack| core.quotas().get_key_value(stack)) {
            let demands = core.demands(stack);
            let Some(excess) = excess(quota, &demands) else { continue };
            let cause = format!("it exceeds its quota ({excess}), so it cannot grow");
            let remedy = format!("scale a service down, or raise the quota: shoal stack quota set … {stack}");
            let condition =
                Condition::new(Kind::QuotaExceeded, SubjectType::Stack.named(stack), &cause).remedy(&remedy);
            let affects = demands.iter().map(|demand| demand.spec.name.clone()).collect();
            self.found.push(Condition { affects, ..condition });
        }
    }

    /// The subject is the stack with the project's name, which every member of the project sees.
    fn examine_project_quotas(&mut self, services: &BTreeSet<&str>) {
        let core = self.core;
        let projects: BTreeMap<_, _> = services.iter().filter_map(|name| core.project_quota(name)).collect();
        for (project, quota) in projects {
            let demands = core.project_demands(project);
            let Some(excess) = excess(quota, &demands) else { continue };
            let cause = format!("project {project} exceeds its quota ({excess}), so it cannot grow");
            let remedy =
                format!("scale a service down, or have an operator raise the quota: shoal project update … {project}");
            let condition =
                Condition::new(Kind::QuotaExceeded, SubjectType::Stack.named(project), &cause).remedy(&remedy);
            let affects = demands.iter().map(|demand| demand.spec.name.clone()).collect();
            self.found.push(Condition { affects, ..condition });
        }
    }

    /// Reports the replicas that were preempted and have found no other node, because of `no_fit`.
    pub(super) fn preempted(&self, known: &Known, no_fit: &str) -> Option<Condition> {
        let name = &known.row.spec.name;
        let latest: BTreeMap<&Slot, &InstanceRow> =
            self.core.instances_of(&known.row.id).map(|row| (&row.slot, row)).collect();
        let victims = || latest.values().filter(|row| row.phase >= Phase::Stopping && row.preempted_by.is_some());
        let since = victims().map(|row| row.changed_ms).min()?;
        let tasks: Vec<String> = victims().map(|row| row.slot.task_name(name)).collect();
        let winners: BTreeSet<&str> = victims().filter_map(|row| row.preempted_by.as_deref()).collect();
        let cause = Message::from(format!("{} had to stop for ", listed(tasks.iter().map(String::as_str))))
            .and(Message::services(winners))
            .and(format!(", which has a higher priority; {no_fit}"))
            .and(self.core.rivals(known));
        let remedy = format!("it returns when a node has capacity; or: shoal service update --priority N {name}");
        Some(about(known, Kind::Preempted, "").naming(cause).remedy(&remedy).since(since))
    }
}
