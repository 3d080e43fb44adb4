//! The recorded state of a mesh, and the difference between two states. This module does no I/O.

use client::view::{Deployment, NodeState, Task};
use scheduler::core::Core;
use serde::{Deserialize, Serialize};
use service::{InstanceRow, Node, NodeLiveness};
use std::collections::BTreeMap;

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
        let services = core.services().map(|(row, service)| Deployment {
            id: row.id.clone(),
            generation: row.generation,
            at_ms: row.updated_ms,
            revision: service.revision.clone(),
            image: row.spec.template.container.image.clone(),
            replicas: row.spec.mode.replicas(),
            rolled_back: row.rolled_back,
        });
        let nodes = core.nodes().filter(|node| node.liveness != NodeLiveness::Left);
        Self {
            nodes: nodes.map(|node| (node.id.to_string(), node_state(node))).collect(),
            tasks: core.instances().map(|row| (row.id.clone(), task(row))).collect(),
            services: services.map(|deployment| (deployment.id.clone(), deployment)).collect(),
        }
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
