//! The recorded state of a mesh, and the difference between two states. This module does no I/O.

use client::view::{Deployment, NodeState, Task};
use scheduler::core::{Cluster, Core, Cursor};
use serde::{Deserialize, Serialize};
use service::{InstanceRow, Node, NodeLiveness, Service, ServiceRow};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum length of a task's message. The history needs only its beginning.
const MESSAGE_CHARS_MAX: usize = 200;

/// The nodes, instances and services of a mesh, each by its id.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct State {
    pub(super) nodes: BTreeMap<String, NodeState>,
    pub(super) tasks: BTreeMap<String, Task>,
    pub(super) services: BTreeMap<String, Deployment>,
}

/// Changed entries by id. `None` stands for a removed entry.
pub(super) type Changed<T> = BTreeMap<String, Option<T>>;

/// The difference between two states.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Changes {
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    nodes: Changed<NodeState>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    tasks: Changed<Task>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) services: Changed<Deployment>,
}

impl State {
    /// Returns the state that the scheduler sees.
    pub(super) fn of(core: &Core) -> Self {
        Self {
            nodes: nodes(core),
            tasks: core.instances().map(|row| (row.id.clone(), task(row))).collect(),
            services: core.services().map(deployment).map(|deployment| (deployment.id.clone(), deployment)).collect(),
        }
    }

    /// Returns the changes that turn this state, which the scheduler had at `cursor`, into the
    /// current one.
    pub(super) fn changes(&self, core: &Core, cursor: &mut Cursor) -> Changes {
        let Some(names) = core.changed_services(cursor) else { return Self::of(core).since(self) };
        let mut changes = Changes { nodes: difference(&self.nodes, &nodes(core)), ..Changes::default() };
        if names.is_empty() {
            return changes;
        }
        let tasks = names.iter().flat_map(|name| core.instances_named(name)).map(task);
        let new = tasks.filter(|task| self.tasks.get(&task.id) != Some(task));
        changes.tasks.extend(new.map(|task| (task.id.clone(), Some(task))));
        let named = self.tasks.values().filter(|task| names.contains(task.service.as_str()));
        changes
            .tasks
            .extend(named.filter(|task| core.instance(&task.id).is_none()).map(|task| (task.id.clone(), None)));
        let services = names.iter().filter_map(|name| core.service(name)).map(deployment);
        let new = services.filter(|service| self.services.get(&service.id) != Some(service));
        changes.services.extend(new.map(|service| (service.id.clone(), Some(service))));
        // A name that has no service, or a new one, may have had another service before.
        if names.iter().any(|name| core.service(name).is_none_or(|(row, _)| !self.services.contains_key(&row.id))) {
            let ids: BTreeSet<&String> = core.services().map(|(row, _)| &row.id).collect();
            changes.services.extend(self.services.keys().filter(|id| !ids.contains(id)).map(|id| (id.clone(), None)));
        }
        changes
    }

    /// Returns the changes that turn `before` into this state.
    pub(super) fn since(&self, before: &Self) -> Changes {
        Changes {
            nodes: difference(&before.nodes, &self.nodes),
            tasks: difference(&before.tasks, &self.tasks),
            services: difference(&before.services, &self.services),
        }
    }

    pub(super) fn apply(&mut self, Changes { nodes, tasks, services }: Changes) {
        update(&mut self.nodes, nodes);
        update(&mut self.tasks, tasks);
        update(&mut self.services, services);
    }
}

fn difference<T: Clone + PartialEq>(before: &BTreeMap<String, T>, after: &BTreeMap<String, T>) -> Changed<T> {
    let gone = before.keys().filter(|id| !after.contains_key(*id)).map(|id| (id.clone(), None));
    let new = after.iter().filter(|(id, entry)| before.get(*id) != Some(entry));
    gone.chain(new.map(|(id, entry)| (id.clone(), Some(entry.clone())))).collect()
}

fn update<T>(entries: &mut BTreeMap<String, T>, changed: Changed<T>) {
    for (id, entry) in changed {
        match entry {
            Some(entry) => entries.insert(id, entry),
            None => entries.remove(&id),
        };
    }
}

pub(super) fn deployment((row, service): (&ServiceRow, &Service)) -> Deployment {
    Deployment {
        id: row.id.clone(),
        generation: row.generation,
        at_ms: row.updated_ms,
        revision: service.revision.clone(),
        image: row.spec.template.container.image.clone(),
        replicas: row.spec.mode.replicas(),
        rolled_back: row.rolled_back,
    }
}

fn nodes(cluster: &Cluster) -> BTreeMap<String, NodeState> {
    let nodes = cluster.nodes().filter(|node| node.liveness != NodeLiveness::Left);
    nodes.map(|node| (node.id.to_string(), node_state(node))).collect()
}

fn node_state(node: &Node) -> NodeState {
    NodeState {
        id: node.id.to_string(),
        name: node.name().to_owned(),
        site: node.facts.site.clone(),
        liveness: node.liveness,
        availability: node.policy.availability,
    }
}

fn task(row: &InstanceRow) -> Task {
    Task {
        id: row.id.clone(),
        name: row.slot.task_name(&row.service),
        service: row.service.clone(),
        node_id: row.node.to_string(),
        phase: row.phase,
        health: row.health,
        revision: row.revision.clone(),
        image: row.image.clone(),
        container: row.container.clone(),
        exit_code: row.exit_code,
        message: row.message.chars().take(MESSAGE_CHARS_MAX).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_changes_add_up_to_the_whole_state() {
        for seed in 0..40 {
            let mut state = State::default();
            let mut cursor = Cursor::default();
            testnode::churn::run(seed, |core| {
                let changes = state.changes(core, &mut cursor);
                assert_eq!(changes, State::of(core).since(&state), "seed {seed}");
                state.apply(changes);
            });
        }
    }
}
