//! Predicts where a node's instances would go if the node were drained, without changing any state.

use super::Core;
use super::homes::Affinity;
use crate::model::{Availability, InstanceRow, Node, NodeId, Phase, Slot};
use crate::place::Placer;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The predicted effect of a drain on one instance.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Move {
    /// Name of the instance, such as `web.1`.
    pub instance: String,
    /// Name of the node that would take the instance. Among equally suitable nodes the drain may
    /// choose another one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<String>,
    /// The reason why no node would take the instance.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub why: Option<String>,
}

impl Core {
    /// Simulates draining a node and returns the outcome for each of its instances.
    #[must_use]
    pub fn moves(&self, from: &NodeId) -> Vec<Move> {
        let mut nodes: Vec<Node> = self.placeable().cloned().collect();
        for node in nodes.iter_mut().filter(|node| node.id == *from) {
            node.policy.availability = Availability::Drain;
        }
        let (mut used, mut rng, nowhere) = (self.used(), self.rng.clone(), BTreeSet::new());
        let runs = |row: &&InstanceRow| row.node == *from && !row.phase.ended() && row.phase != Phase::Stopping;
        let mut rows: Vec<&InstanceRow> = self.instances().filter(runs).collect();
        rows.sort_by(|a, b| (&a.service, &a.slot).cmp(&(&b.service, &b.slot)));
        let each = rows.into_iter().map(|row| {
            let instance = row.slot.task_name(&row.service);
            let stays_away = |why: String| Move { instance: instance.clone(), to: None, why: Some(why) };
            let known = self.services.get(&row.service).filter(|known| known.row.id == row.service_id);
            let Some(known) = known else { return stays_away("its service was removed".to_owned()) };
            if matches!(row.slot, Slot::Node(_)) {
                return stays_away("its service runs once on each node, and every other node has its own".to_owned());
            }
            match self.affinity(known, &row.slot) {
                Affinity::At(_, volume) => return stays_away(format!("its volume {volume} has its data on this node")),
                Affinity::Nowhere(why) => return stays_away(why),
                Affinity::Free(_) => {}
            }
            let mut placer = Placer::new(&known.service, &known.row.id, nodes.iter(), &used, &nowhere);
            match placer.place(&mut rng) {
                Ok(to) => {
                    used.entry(to.clone()).or_default().add(row);
                    let name = nodes.iter().find(|node| node.id == to).map_or(to.as_str(), Node::name).to_owned();
                    Move { instance, to: Some(name), why: None }
                }
                Err(no_fit) => stays_away(no_fit.to_string()),
            }
        });
        each.collect()
    }
}
