//! The conditions of nodes that follow from membership and from their published facts.

use super::{Diagnosis, listed};
use crate::condition::{Condition, Kind, Severity, SubjectType};
use crate::core::Core;
use crate::core::startup::ALONE_WAIT_MS;
use service::{AbsenceKind, DiskFaultKind, Ms, Node, NodeLiveness};
use std::collections::{BTreeMap, BTreeSet};

/// A table that is behind for this long after the start is a condition.
const BEHIND_MS: Ms = 10_000;

impl Diagnosis<'_> {
    pub(super) fn examine_nodes(&mut self) {
        let members: Vec<&Node> = self.core.nodes().filter(|node| node.liveness != NodeLiveness::Left).collect();
        let is_alone = !members.iter().any(|node| node.id != self.core.me && node.liveness == NodeLiveness::Alive);
        let gets_reports = !self.core.is_worker(&self.core.me);
        for node in &members {
            if let Some(fault) = silence(node, is_alone).or_else(|| disk_fault(self.core, node)) {
                self.node_faults.insert(&node.id, fault.clone());
                self.found.push(fault);
            } else if self.findings_of(node).is_none() && gets_reports {
                self.found.push(unreported(node));
            }
            if node.id == self.core.me && self.core.startup.is_behind && self.now >= self.core.begun + BEHIND_MS {
                self.found.push(behind(self.core, node));
            }
            self.found.extend(table_repair(node));
            self.found.extend(self.core.refused_claim(node).map(|claim| refused_claim(node, &claim)));
        }
        self.found.extend(shared_names(&members));
        self.found.extend(versions(&members));
    }
}

/// Creates a warning about `node`.
pub(super) fn about(node: &Node, kind: Kind, cause: &str) -> Condition {
    Condition::new(kind, SubjectType::Node.named(node.name()), cause)
}

/// Returns the advice for a node that is short of disk space.
pub(super) fn free_space(node: &Node) -> String {
    format!("free space on {}: shoal system df, shoal system prune", node.name())
}

fn silence(node: &Node, is_alone: bool) -> Option<Condition> {
    if node.liveness == NodeLiveness::Alive {
        return None;
    }
    let name = node.name();
    let start = format!("start the node on {name}: shoal mesh up --detach");
    let condition = if node.away {
        about(node, Kind::NodeStopped, &format!("{name} does not answer: its node process was stopped"))
            .remedy(&format!("{start}; if that host has left the mesh, run instead: shoal node rm {name}"))
    } else if node.announces(AbsenceKind::Reboot) {
        about(node, Kind::NodeDown, &format!("{name} does not answer: it announced a reboot"))
            .remedy(&format!("wait for the host, then {start}"))
    } else if is_alone {
        about(node, Kind::NodeDown, &format!("{name} does not answer, and this node reaches no other member"))
            .remedy(&format!("check the network of this host, then {start}"))
    } else {
        about(node, Kind::NodeDown, &format!("{name} does not answer"))
            .remedy(&format!("check its power and network, and {start}; if it is gone for good: shoal node rm {name}"))
    };
    Some(condition.since(node.silent_since_ms))
}

fn disk_fault(core: &Core, node: &Node) -> Option<Condition> {
    let fault = node.disk_fault()?;
    let name = node.name();
    let check = format!("check the disk of {name} (dmesg)");
    let (kind, mut remedy) = match fault.kind {
        DiskFaultKind::Full => (Kind::DiskFull, free_space(node)),
        DiskFaultKind::Stalled => (Kind::DiskFailing, check),
        DiskFaultKind::ReadOnly | DiskFaultKind::Failing => {
            (Kind::DiskFailing, format!("{check}, or move its work: shoal node drain --move-volumes {name}"))
        }
    };
    let mut lost = core.homes().filter(|home| home.node == node.id && core.is_on_failed_disk(home));
    if let Some(home) = lost.find(|home| core.promotion_of(home, core.now).is_ok()) {
        remedy += &format!("; to use a standby, which lacks the last writes: shoal volume failover {}", home.volume);
    }
    let effect = if node.fitness().has_failed() { "hands its work over" } else { "takes no new replicas" };
    let cause = format!("{name} cannot write to its disk and {effect}: {}", fault.message);
    Some(about(node, kind, &cause).remedy(&remedy).since(fault.since_ms))
}

fn behind(core: &Core, node: &Node) -> Condition {
    let is_unserved = |other: &&Node| other.liveness == NodeLiveness::Alive && core.may_be_older_than(&other.id);
    let unserved = listed(core.nodes().filter(is_unserved).map(Node::name));
    let mut cause = format!(
        "{} has not compared its table with another member since its start: it starts services only after {} s, and \
         runs no job, mirror or retention",
        node.name(),
        ALONE_WAIT_MS / 1_000
    );
    if !unserved.is_empty() && !core.is_worker(&node.id) {
        cause += &format!("; it gives no work to {unserved}, whose replicas may be newer than its table");
    }
    about(node, Kind::NodeAlone, &cause).remedy(
        "start another member; if all others are gone for good: shoal node rm NAME; to run a scheduled job \
         anyway: shoal job resume NAME",
    )
}

fn table_repair(node: &Node) -> Option<Condition> {
    let repair = node.facts.table_repair.as_ref().filter(|_| node.liveness == NodeLiveness::Alive)?;
    let condition = about(node, Kind::TableDamaged, &repair.message).since(repair.since_ms);
    Some(match repair.repaired_ms {
        Some(_) => condition
            .severity(Severity::Info)
            .remedy(&format!("the table is repaired; check the disk of {} (dmesg)", node.name())),
        None => condition
            .severity(Severity::Unknown)
            .remedy("start a stopped member, or restore a backup: shoal backup mesh restore FILE"),
    })
}

/// The worker chooses its claim, so the remedy must not name the node that has the subnet.
fn refused_claim(node: &Node, claim: &str) -> Condition {
    let remedy = format!(
        "remove its containers, then let it leave and join again; if you did not change it: shoal node rm --force {}",
        node.id
    );
    let name = node.name();
    about(node, Kind::WorkerRefused, &format!("the worker {name} claims {claim}, which the members do not accept"))
        .remedy(&remedy)
}

fn unreported(node: &Node) -> Condition {
    let name = node.name();
    let cause = format!("{name} has not reported its health: it is starting or hangs");
    about(node, Kind::NodeUnknown, &cause)
        .severity(Severity::Unknown)
        .remedy(&format!("wait a moment; if this lasts, restart the node on {name}"))
}

fn shared_names(members: &[&Node]) -> Vec<Condition> {
    let mut by_name: BTreeMap<&str, Vec<&Node>> = BTreeMap::new();
    for node in members {
        by_name.entry(node.name()).or_default().push(node);
    }
    by_name
        .into_values()
        .filter(|nodes| nodes.len() > 1)
        .map(|nodes| {
            let ids = listed(nodes.iter().map(|node| node.id.as_str()));
            about(nodes[0], Kind::NameShared, &format!("the nodes {ids} share this name"))
                .remedy("rename one: shoal mesh up --name NAME; if one is gone for good: shoal node rm ID")
        })
        .collect()
}

fn versions(members: &[&Node]) -> Option<Condition> {
    let versions: BTreeSet<&str> =
        members.iter().map(|node| node.facts.version.as_str()).filter(|version| !version.is_empty()).collect();
    (versions.len() > 1).then(|| {
        let cause = format!("several versions run: {}", listed(versions));
        Condition::new(Kind::VersionsDiffer, SubjectType::Mesh.named("mesh"), &cause)
            .remedy("upgrade the older hosts one by one; shoal node ls shows each version")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refused_claim_advises_to_remove_only_the_worker() {
        let worker = Node { id: "w".into(), ..Node::default() };
        let text = format!("{:?}", refused_claim(&worker, "the subnet 10.208.7.0/24"));
        assert!(text.contains("node rm --force w") && text.matches("node rm").count() == 1, "{text}");
    }
}
