//! Finds the replicas that a volume belongs to, whether they run or not.

use super::other;
use crate::Context;
use backup::{Error, Owner};
use client::Problem;
use host::traits::Content;
use scheduler::core::Core;
use scheduler::home;
use service::{Availability, BackupPolicy, Ms, Node, NodeId, NodeLiveness, Slot, VolumeHome};
use std::collections::BTreeSet;

/// A replica that has, or once had, a home for a volume.
#[derive(Debug, Clone)]
pub(super) struct Replica {
    pub(super) service: String,
    pub(super) project_id: Option<String>,
    /// Counted from 0.
    pub(super) slot: u32,
    pub(super) policy: Option<BackupPolicy>,
    /// All of its volumes and host folders that have a record.
    pub(super) volumes: Vec<Held>,
    /// The nodes that could run it.
    pub(super) suitable: Vec<NodeId>,
}

#[derive(Debug, Clone)]
pub(super) struct Held {
    /// The name at its recorded home.
    pub(super) volume: String,
    /// The name on this node. It differs only if the name has a variable of the node.
    pub(super) local: String,
    /// The volume's home, unless that node is dead or the copy was abandoned.
    pub(super) home: Option<NodeId>,
    /// True if the volume has no living home, or the home lacks the data.
    pub(super) is_lost: bool,
    /// The node name and the time of the standby copy, if the volume is lost.
    pub(super) standby: Option<(String, Option<Ms>)>,
}

impl Held {
    /// Returns true if `name` is the volume, or would replace it on this node.
    fn is_called(&self, name: &str) -> bool {
        self.volume == name || (self.is_lost && self.local == name)
    }
}

impl Replica {
    pub(super) fn name(&self) -> String {
        format!("{}.{}", self.service, u64::from(self.slot) + 1)
    }

    /// Returns the owner of a snapshot that an operator's command makes.
    pub(super) fn owner(&self) -> Owner {
        Owner { service: self.service.clone(), slot: Some(self.slot), is_manual: true, project_id: None }
    }

    pub(super) fn has_lost(&self, volume: &str) -> bool {
        self.lost(volume).is_some()
    }

    pub(super) fn lost(&self, volume: &str) -> Option<&Held> {
        self.volumes.iter().find(|held| held.is_lost && held.is_called(volume))
    }

    /// Returns the living node that is the home of any of its volumes.
    pub(super) fn home(&self) -> Option<&NodeId> {
        self.volumes.iter().find_map(|held| held.home.as_ref())
    }
}

pub(super) async fn with(context: &Context, volume: &str) -> Result<Vec<Replica>, Error> {
    let volume = volume.to_owned();
    let me = NodeId::new(context.id());
    context.query(move |core, _| find(core, &volume, &me)).await.map_err(other)
}

/// Returns the living homes of a volume, also if its service was removed. A new service with that
/// volume runs there again.
pub(super) async fn homes(context: &Context, volume: &str) -> Result<BTreeSet<NodeId>, Error> {
    let volume = volume.to_owned();
    let me = NodeId::new(context.id());
    let query = move |core: &Core, _| {
        let all = core.homes().map(|row| held(core, row, &me));
        all.filter(|held| held.volume == volume).filter_map(|held| held.home).collect()
    };
    context.query(query).await.map_err(other)
}

/// Returns the home of a volume that no service has, or this node if it has none. Fails if the name
/// could also mean another volume, such as that of a container on this node.
pub(super) async fn home_of_unused(context: &Context, volume: &str) -> Result<NodeId, Problem> {
    let me = NodeId::new(context.id());
    let homes = homes(context, volume).await.map_err(Problem::failed)?;
    let Some(home) = homes.first().filter(|_| !homes.contains(&me)) else { return Ok(me) };
    let here = context.storage.volumes.status(&me, volume, &me).await.map_err(Problem::failed)?.content;
    if homes.len() > 1 || here != Content::Absent { Err(ambiguous(volume)) } else { Ok(home.clone()) }
}

/// Returns the refusal of a name that stands for the volumes of several nodes.
pub(super) fn ambiguous(volume: &str) -> Problem {
    Problem::conflict(format!(
        "several nodes have a volume {volume}; name one as NODE:{volume} (`shoal volume ls` lists them)"
    ))
}

fn find(core: &Core, volume: &str, me: &NodeId) -> Vec<Replica> {
    let mut replicas = Vec::new();
    for record in core.homes().filter(|row| held(core, row, me).is_called(volume)) {
        let slot = record.slot;
        for (row, service) in core.services() {
            let kept = home::kept(&row.spec, &row.id, &Slot::Number(slot));
            if !kept.iter().any(|kept| kept.volume == record.volume) {
                continue;
            }
            let suits = |node: &&Node| {
                node.liveness == NodeLiveness::Alive
                    && node.policy.availability == Availability::Active
                    && !node.fitness().has_failed()
                    && core.is_trusted(&node.id)
                    && service.constraints.iter().all(|constraint| constraint.holds(node))
            };
            replicas.push(Replica {
                service: row.spec.name.clone(),
                project_id: row.spec.project_id().map(str::to_owned),
                slot,
                policy: row.spec.backup.clone(),
                volumes: kept.iter().filter_map(|kept| Some(held(core, core.home(&kept.volume, slot)?, me))).collect(),
                suitable: core.nodes().filter(suits).map(|node| node.id.clone()).collect(),
            });
        }
    }
    replicas
}

fn held(core: &Core, row: &VolumeHome, me: &NodeId) -> Held {
    let is_lost = row.home().is_none() || core.is_data_lost(row);
    let can_restore = |node: &Node| node.liveness == NodeLiveness::Alive && !node.fitness().has_failed();
    let is_alive = |id: &NodeId| core.nodes().any(|node| node.id == *id && can_restore(node));
    Held {
        volume: core.volume_on(&row.volume, &row.node),
        local: core.volume_on(&row.volume, me),
        home: row.home().filter(|id| !is_lost || is_alive(id)).cloned(),
        is_lost,
        standby: core.remaining_copy(row),
    }
}

/// Fails if a restore of data from `snapshot_ms` would replace a newer `standby` copy of `volume`.
pub(crate) fn check_standby(
    volume: &str,
    standby: Option<&(String, Option<Ms>)>,
    snapshot_ms: Ms,
) -> Result<(), String> {
    match standby {
        Some((node, Some(as_of_ms))) if *as_of_ms > snapshot_ms => Err(format!(
            "the standby of {volume} on {node} is newer than the snapshot, and the restored data would replace it; \
             use it with `shoal volume failover {volume}`, or give it up with --replace"
        )),
        Some((node, None)) => Err(format!(
            "this node reaches neither {node} nor a majority, so the standby of {volume} there may be newer than the \
             snapshot; repeat the command when {node} answers, or give that standby up with --replace"
        )),
        _ => Ok(()),
    }
}
