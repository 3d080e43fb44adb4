//! The conditions of past losses of data. Each lasts until an operator acknowledges it.

use super::Diagnosis;
use crate::condition::{Condition, Kind, SubjectType};
use crate::core::{Cluster, Core};
use access::Message;
use service::{LossRow, Ms};
use text::time::rfc3339;

fn time(at_ms: Ms) -> String {
    format!("{}Z", rfc3339(at_ms.saturating_mul(1_000_000)).get(..19).unwrap_or_default())
}

/// Returns the cause of a loss. Its place of the old data holds only while that node is a member.
fn cause_of(cluster: &Cluster, loss: &LossRow) -> String {
    let Some(keeper) = loss.keeper.as_ref().filter(|keeper| cluster.is_gone(keeper)) else { return loss.cause.clone() };
    let event = loss.cause.split("; ").next().unwrap_or_default();
    let volumes: Vec<&str> = loss.volumes.iter().map(String::as_str).collect();
    format!(
        "{event}; node {} has left the mesh with the old data; on its host, see the volumes whose names begin with {}",
        cluster.name_of(keeper),
        volumes.join(", ")
    )
}

/// Names the copies that earlier moves of a lost volume have left on members.
fn moved_copies(cluster: &Cluster, loss: &LossRow) -> String {
    let is_copy = |name: &&String| name.rsplit_once(".moved-").is_some_and(|(volume, _)| loss.concerns(volume));
    let mut copies = Vec::new();
    for node in cluster.nodes().filter(|node| !cluster.is_gone(&node.id)) {
        let names = node.facts.volumes.iter().flat_map(|all| all.keys());
        copies.extend(names.filter(is_copy).map(|name| format!("{}:{name}", node.name())));
    }
    if copies.is_empty() { String::new() } else { format!("; a move has left older data in {}", copies.join(", ")) }
}

fn describe(cluster: &Cluster, loss: &LossRow) -> Condition {
    let LossRow { name, from_ms, at_ms, .. } = loss;
    let cause = cause_of(cluster, loss);
    let cause = match from_ms {
        Some(from_ms) => {
            format!("the writes from {} to {} are given up: {cause}", time(*from_ms), time(at_ms.saturating_add(999)))
        }
        None => format!("at {}, {cause}{}", time(*at_ms), moved_copies(cluster, loss)),
    };
    let condition = Condition::new(Kind::DataLost, SubjectType::Loss.named(name), &cause);
    // The volumes of one standby copy can belong to several projects.
    let general =
        format!("at {}, several volumes lost writes; `shoal mesh doctor` tells an operator more", time(*at_ms));
    let condition = if loss.volumes.len() > 1 {
        condition.naming(Message::about(&loss.volumes, cause, &general))
    } else {
        condition
    };
    condition.remedy(&format!("recover what you need, then: shoal mesh acknowledge {name}")).since(*at_ms)
}

impl Core {
    /// Returns the losses of data that nobody has acknowledged.
    pub fn losses(&self) -> impl Iterator<Item = &LossRow> {
        self.health.losses.values()
    }

    pub(in crate::core) fn loss_changed(&mut self, name: String, row: Option<Box<LossRow>>) {
        self.cluster.version += 1;
        match row {
            Some(row) => drop(self.health.losses.insert(name, *row)),
            None => drop(self.health.losses.remove(&name)),
        }
    }
}

impl Diagnosis<'_> {
    /// A loss affects no service, because the services work again.
    pub(super) fn examine_losses(&mut self) {
        let core = self.core;
        self.found.extend(core.losses().map(|loss| describe(core, loss)));
    }
}
