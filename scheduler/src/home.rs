//! Rules for volume ownership. The node that stores a replica's volume is called the volume's home,
//! and is recorded in a [`VolumeHome`].
//!
//! This module selects the mounts that tie a replica to one node, and decides whether a node may
//! become a volume's home. `core/homes.rs` uses the records for scheduling.

use crate::placeholder::fill_for_slot;
use container::{Mount, MountKind};
use service::{Ms, Node, NodeId, ServiceChange, ServiceSpec, Slot, VolumeHome};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// The variables that stay in the name of a volume until it has a node.
const NODE_VARIABLES: [&str; 4] =
    ["{{.Node.ID}}", "{{.Node.Hostname}}", "{{.Node.Platform.OS}}", "{{.Node.Platform.Architecture}}"];

/// A mount whose data may be stored on one node only, which would tie the replica to that node.
///
/// Whether it does is decided by the node that performs the mount, because only that node can tell
/// if the storage is shared, as with NFS.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PersistentMount<'a> {
    /// The volume's name, or the path of the host folder.
    pub volume: String,
    pub mount: &'a Mount,
}

/// Returns the mounts that may tie a replica to one node: named volumes and writable bind mounts.
/// Returns none for a global service, because each of its replicas is already tied to a node.
#[must_use]
pub fn kept<'a>(spec: &'a ServiceSpec, service_id: &str, slot: &Slot) -> Vec<PersistentMount<'a>> {
    if matches!(slot, Slot::Node(_)) {
        return Vec::new();
    }
    let counts = |mount: &&Mount| match mount.kind {
        MountKind::Volume => !mount.source.is_empty(),
        MountKind::Bind => !mount.read_only,
        MountKind::Tmpfs => false,
    };
    let mounts = spec.template.container.mounts.iter().filter(counts);
    mounts
        .filter_map(|mount| {
            let source = fill_for_slot(&mount.source, spec, service_id, slot)?;
            let volume = match mount.kind {
                // Normalize the path, so that `/srv//data/` and `/srv/data` are tracked as the same
                // volume.
                MountKind::Bind => Path::new(&source).components().collect::<PathBuf>().display().to_string(),
                _ => source,
            };
            Some(PersistentMount { volume, mount })
        })
        .collect()
}

/// Returns the local, named volumes of a global service. They have no homes.
#[must_use]
pub fn global_volumes(spec: &ServiceSpec, service_id: &str) -> BTreeSet<String> {
    if spec.replicas().is_some() {
        return BTreeSet::new();
    }
    let kept = kept(spec, service_id, &Slot::Number(0)).into_iter();
    let local = kept.filter(|kept| kept.mount.kind == MountKind::Volume && kept.mount.driver_options.is_empty());
    // The slot of a global replica is the id of its node.
    let slot = Slot::Node(NodeId::new(NODE_VARIABLES[0]));
    local.filter_map(|kept| fill_for_slot(&kept.mount.source, spec, service_id, &slot)).collect()
}

/// Returns the name that a volume has on a node.
#[must_use]
pub fn name_on(volume: &str, node: &Node) -> String {
    fill_node(volume, [node.id.as_str(), node.name(), &node.facts.os, &node.facts.arch])
}

/// Puts a node's id, name, operating system and architecture into the name of a volume.
#[must_use]
pub fn fill_node(volume: &str, values: [&str; 4]) -> String {
    if !volume.contains("{{") {
        return volume.to_owned();
    }
    NODE_VARIABLES.iter().zip(values).fold(volume.to_owned(), |name, (variable, value)| name.replace(variable, value))
}

/// The result of a node's attempt to claim a volume before starting a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Claim {
    /// This node already owns the volume.
    Held,
    /// The volume has no owner. The node takes ownership by writing this record, and must persist
    /// it before starting the container.
    Write(Box<VolumeHome>),
    /// Another node owns the volume, or the volume is being moved between nodes.
    Refused,
}

/// Decides whether the node `me` owns, or may take ownership of, a replica's volume. `stands` is
/// the existing ownership record, if any.
#[must_use]
pub fn claim(stands: Option<VolumeHome>, volume: &str, slot: u32, me: &NodeId, now: Ms) -> Claim {
    let Some(row) = stands else {
        return Claim::Write(Box::new(VolumeHome {
            v: 1,
            volume: volume.to_owned(),
            slot,
            node: me.clone(),
            moving_to: None,
            is_copying: false,
            needs_no_drain: false,
            move_failure: None,
            left: BTreeSet::new(),
            given_up: None,
            since_ms: now,
            replaced_ms: None,
            moved_from: BTreeMap::new(),
            promotions: None,
            extra: BTreeMap::new(),
        }));
    };
    match row.home() {
        _ if row.is_handing_over() => Claim::Refused,
        Some(home) if home == me => Claim::Held,
        Some(_) => Claim::Refused,
        None => {
            let mut row = VolumeHome { node: me.clone(), given_up: None, since_ms: row.next_since(now), ..row };
            // Remove this node from `left`, the list of nodes that hold an abandoned copy of the
            // volume. Any such copy here is gone, because the scheduler does not place the replica
            // on a node that still has one.
            row.left.remove(me);
            row.replaced_ms = Some(now);
            row.moved_from.clear();
            Claim::Write(Box::new(row))
        }
    }
}

/// Returns a copy of the ownership record `row` in which the current owner's data is marked as
/// abandoned. The replica can then start with a new, empty volume on another node.
///
/// `change` identifies a service update that nodes must have received before they start the
/// replica.
#[must_use]
pub fn give_up(row: &VolumeHome, change: ServiceChange) -> VolumeHome {
    let mut row = VolumeHome { moving_to: None, move_failure: None, given_up: Some(change), ..row.clone() };
    row.left.insert(row.node.clone());
    row
}

/// Returns a copy of `row` that names `node` as the home. The former home's copy is abandoned.
#[must_use]
pub fn adopt(row: &VolumeHome, node: &NodeId, now: Ms) -> VolumeHome {
    let since_ms = row.next_since(now);
    let mut row = VolumeHome { moving_to: None, move_failure: None, given_up: None, since_ms, ..row.clone() };
    row.left.insert(std::mem::replace(&mut row.node, node.clone()));
    row.left.remove(node);
    row.moved_from.clear();
    row
}

/// Returns a copy of `row` after its data has moved to `node`.
#[must_use]
pub fn moved(row: &VolumeHome, node: &NodeId, now: Ms) -> VolumeHome {
    let since_ms = row.next_since(now);
    let mut next = VolumeHome { node: node.clone(), moving_to: None, is_copying: false, since_ms, ..row.clone() };
    next.left.remove(node);
    next.moved_from.insert(row.node.clone(), row.since_ms);
    next
}

/// Returns the volume's ownership record as it should be after `node` deleted its copy of the
/// volume. Returns `None` if no copy is left to track, so the record can be deleted.
#[must_use]
pub fn without(row: &VolumeHome, node: &NodeId) -> Option<VolumeHome> {
    let mut row = row.clone();
    let was_home = row.home() == Some(node);
    row.left.remove(node);
    if !was_home && row.node != *node {
        return Some(row);
    }
    // The volume now has no owner. If no node holds an abandoned copy either (`left` is empty),
    // return `None`. Otherwise keep the record and set `row.node` to a node from `left`, because
    // that is how a record expresses "no owner".
    let given_up = row.left.first()?.clone();
    row.node = given_up;
    Some(row)
}

#[cfg(test)]
mod tests {
    use super::*;
    fn mount(kind: MountKind, source: &str, read_only: bool) -> Mount {
        let target = format!("/{}", source.replace(['{', '}', '.', '/'], ""));
        Mount { kind, source: source.to_owned(), target, read_only, ..Mount::default() }
    }

    fn change() -> ServiceChange {
        ServiceChange { service_id: "sid".to_owned(), generation: 2 }
    }

    #[test]
    fn the_record_keeps_the_time_at_which_a_new_volume_replaced_the_data() {
        let claimed = |stands, node: &str, now| match claim(stands, "data", 0, &node.into(), now) {
            Claim::Write(row) => *row,
            other => panic!("{other:?}"),
        };
        let first = claimed(None, "a", 1);
        assert_eq!(first.replaced_ms, None);
        let second = claimed(Some(give_up(&first, change())), "b", 5);
        assert_eq!(moved(&second, &"c".into(), 9).replaced_ms, Some(5));
    }

    #[test]
    fn named_volumes_and_writable_folders_are_kept() {
        let mut spec = ServiceSpec::new("db", "a");
        spec.template.container.mounts = vec![
            mount(MountKind::Volume, "data", false),
            mount(MountKind::Volume, "assets", true),
            mount(MountKind::Volume, "", false),
            mount(MountKind::Volume, "of-{{.Task.ID}}", false),
            mount(MountKind::Volume, "log-{{.Service.Name}}-{{.Task.Slot}}", false),
            mount(MountKind::Bind, "/srv//data/", false),
            mount(MountKind::Bind, "/etc/app", true),
            mount(MountKind::Tmpfs, "", false),
        ];
        let volumes: Vec<String> = kept(&spec, "sid", &Slot::Number(1)).into_iter().map(|kept| kept.volume).collect();
        assert_eq!(volumes, ["data", "assets", "log-db-2", "/srv/data"]);
        assert!(kept(&spec, "sid", &Slot::Node("n".into())).is_empty());
    }

    #[test]
    fn the_first_node_becomes_the_home_and_no_other_takes_it() {
        let a = NodeId::from("a");
        let b = NodeId::from("b");
        let Claim::Write(row) = claim(None, "data", 0, &a, 5) else { panic!("an unclaimed volume can be claimed") };
        assert_eq!(claim(Some(*row.clone()), "data", 0, &a, 6), Claim::Held);
        assert_eq!(claim(Some(*row.clone()), "data", 0, &b, 6), Claim::Refused);
        let mut moving = *row.clone();
        moving.moving_to = Some(b.clone());
        assert_eq!(claim(Some(moving), "data", 0, &a, 6), Claim::Refused);
        // After the copy on node `a` is abandoned, node `b` can claim the volume. The record still
        // lists `a` as holding an abandoned copy.
        let free = give_up(&row, change());
        assert_eq!(free.home(), None);
        let Claim::Write(next) = claim(Some(free), "data", 0, &b, 7) else { panic!("it has no home") };
        assert_eq!((next.home(), next.left.contains(&a), next.since_ms), (Some(&b), true, 7));
    }

    #[test]
    fn a_removed_volume_has_no_home() {
        let a = NodeId::from("a");
        let b = NodeId::from("b");
        let Claim::Write(row) = claim(None, "data", 0, &a, 5) else { panic!("an unclaimed volume can be claimed") };
        assert_eq!(without(&row, &a), None);
        assert_eq!(without(&row, &b).as_ref(), Some(&*row));
        let Claim::Write(next) = claim(Some(give_up(&row, change())), "data", 0, &b, 7) else {
            panic!("it has no home")
        };
        let removed = without(&next, &b).expect("the copy on a is remembered");
        assert_eq!((removed.home(), removed.left.len()), (None, 1));
        assert_eq!(without(&next, &a).expect("b has it").left.len(), 0);
        assert_eq!(without(&removed, &a), None);
    }
}
