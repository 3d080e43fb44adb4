//! Chooses target nodes for the volumes of a drained node.

use crate::place::filter::NoFit;
use crate::place::{Used, admit};
use service::{Node, NodeId, Service};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use thiserror::Error;

/// The rank of a target's site, whether it has the standby, and its free memory. Greater is better.
type Merit = (Reverse<usize>, bool, u64);

/// A replica whose volumes are stored on the node being drained.
#[derive(Debug, Clone)]
pub struct SlotWithData<'a> {
    pub service: &'a Service,
    /// The service's random id.
    pub service_id: &'a str,
    /// The volumes that the replica mounts.
    pub volumes: BTreeSet<String>,
    /// The node with a standby copy of the volumes. A move there sends only the changes.
    pub standby: Option<&'a NodeId>,
}

/// The error returned when no node can take over a replica and its volumes.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("volume {volumes} cannot move: {source}{}", .refusals.iter().flat_map(|refusal| ["; ", refusal.as_str()]).collect::<String>())]
pub struct RelocateError {
    /// Names of the volumes, separated by commas.
    pub volumes: String,
    /// The reasons why the nodes were rejected.
    pub source: NoFit,
    /// The reasons why nodes that fit the replicas cannot take the volumes.
    pub refusals: Vec<String>,
}

/// Chooses the node to which each volume of a drained node moves.
///
/// Volumes that are mounted by the same replica go to the same node. `refusal` returns the reason
/// why a node cannot take a volume. Bind mounts cannot move, so the volumes of a replica with a
/// writable bind mount stay too.
///
/// # Errors
/// [`RelocateError`] if no node fits. The caller should then move no volume at all.
pub fn plan<'a>(
    tied: &[SlotWithData<'_>],
    nodes: impl Iterator<Item = &'a Node> + Clone,
    used: &mut BTreeMap<NodeId, Used>,
    refusal: impl Fn(&Node, &str) -> Option<String>,
) -> Result<BTreeMap<String, NodeId>, RelocateError> {
    let mut plan = BTreeMap::new();
    for group in groups(tied) {
        let volumes: BTreeSet<&String> = group.iter().flat_map(|slot| &slot.volumes).collect();
        if volumes.iter().any(|volume| volume.starts_with('/')) {
            continue;
        }
        let names: BTreeSet<&str> = group.iter().map(|slot| slot.service.spec.name.as_str()).collect();
        let names = names.into_iter().collect::<Vec<_>>().join(", ");
        let mut no_fit = NoFit::new(&names);
        let mut refusals = Vec::new();
        let mut best: Option<(Merit, &Node)> = None;
        for node in nodes.clone() {
            no_fit.total += 1;
            let has_standby = group.iter().any(|slot| slot.standby == Some(&node.id));
            let site_rank = Reverse(group.iter().map(|slot| slot.service.spec.placement.site_rank(node)).sum());
            match free_memory_after(&group, node, used.get(&node.id)).map(|free| (site_rank, has_standby, free)) {
                Err(obstacle) => no_fit.count(obstacle),
                Ok(merit) => match volumes.iter().find_map(|volume| refusal(node, volume)) {
                    Some(reason) => refusals.push(format!("{}: {reason}", node.name())),
                    None if best.is_none_or(|(largest, _)| merit > largest) => best = Some((merit, node)),
                    None => {}
                },
            }
        }
        let Some((_, node)) = best else {
            let volumes = volumes.into_iter().cloned().collect::<Vec<_>>().join(", ");
            return Err(RelocateError { volumes, source: no_fit, refusals });
        };
        let on_node = used.entry(node.id.clone()).or_default();
        group.iter().for_each(|slot| take(on_node, slot));
        plan.extend(volumes.into_iter().map(|volume| (volume.clone(), node.id.clone())));
    }
    Ok(plan)
}

/// Groups the replicas that share volumes and must therefore move to the same node.
#[must_use]
pub fn groups<'s, 'a>(tied: &'s [SlotWithData<'a>]) -> Vec<Vec<&'s SlotWithData<'a>>> {
    let mut groups: Vec<Vec<&SlotWithData<'_>>> = Vec::new();
    for slot in tied {
        let meets =
            |group: &Vec<&SlotWithData<'_>>| group.iter().any(|other| !other.volumes.is_disjoint(&slot.volumes));
        let (met, mut rest): (Vec<_>, Vec<_>) = groups.into_iter().partition(meets);
        rest.push(met.into_iter().flatten().chain(std::iter::once(slot)).collect());
        groups = rest;
    }
    groups
}

/// Returns the memory that `node` would have left after taking all replicas in `group`, or the
/// reason why it cannot take them.
fn free_memory_after(
    group: &[&SlotWithData<'_>],
    node: &Node,
    used: Option<&Used>,
) -> Result<u64, crate::place::filter::Obstacle> {
    let mut used = used.cloned().unwrap_or_default();
    for slot in group {
        admit(slot.service, slot.service_id, node, &used)?;
        take(&mut used, slot);
    }
    Ok(node.facts.capacity.memory_bytes.saturating_sub(used.amount.memory_bytes))
}

fn take(used: &mut Used, slot: &SlotWithData<'_>) {
    used.add_instance(
        &slot.service.spec.name,
        slot.service_id,
        slot.service.spec.template.container.resources.reservations,
    );
}

#[cfg(test)]
mod tests {
    use super::*;
    use container::Amount;
    use service::{Availability, NodeFacts, ServiceSpec};

    fn node(id: &str, memory: u64) -> Node {
        let capacity = Amount { cpu_nanos: 4_000_000_000, memory_bytes: memory, pids: 0 };
        let facts = NodeFacts { v: 1, name: id.to_owned(), capacity, ..NodeFacts::default() };
        Node { id: id.into(), facts, ..Node::default() }
    }

    #[test]
    fn volumes_used_together_move_to_one_node_without_a_copy() {
        let mut nodes = [node("old", 9), node("a", 7), node("b", 5), node("c", 3)];
        nodes[0].policy.availability = Availability::Drain;
        let service = |name: &str| ServiceSpec::new(name, "i").accept().unwrap();
        let db = service("db");
        let backup = service("backup");
        let web = service("web");
        let tie = |service, service_id, volumes: &[&str]| SlotWithData {
            service,
            service_id,
            volumes: volumes.iter().map(|volume| (*volume).to_owned()).collect(),
            standby: None,
        };
        let tied = [
            tie(&db, "1", &["data", "log"]),
            tie(&web, "2", &["assets"]),
            tie(&backup, "3", &["log", "tapes"]),
            tie(&web, "4", &["cache", "/srv/web"]),
        ];
        let has = |node: &Node, volume: &str| (node.id == "a" && volume == "tapes").then(|| "taken".to_owned());
        let moves = plan(&tied, nodes.iter(), &mut BTreeMap::new(), has).unwrap();
        assert!(!moves.contains_key("cache") && !moves.contains_key("/srv/web"));
        let to = |volume: &str| moves[volume].as_str();
        assert_eq!([to("data"), to("log"), to("tapes"), to("assets")], ["b", "b", "b", "a"]);
        let with_standby = [SlotWithData { standby: Some(&nodes[3].id), ..tied[0].clone() }];
        assert_eq!(plan(&with_standby, nodes.iter(), &mut BTreeMap::new(), has).unwrap()["data"], "c");
        let none = plan(&tied, nodes[..2].iter(), &mut BTreeMap::new(), has).unwrap_err().to_string();
        assert!(none.contains("cannot move") && none.ends_with("1 draining; a: taken"), "{none}");
    }
}
