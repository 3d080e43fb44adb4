//! Rules for [`VolumeHome`] rows: selects the mounts that tie a slot to one node, and decides
//! whether a node may claim a volume. Pure; `core/homes.rs` derives from these rows the nodes on
//! which a slot may run.

use crate::model::{Ms, NodeId, ServiceChange, Slot, VolumeHome};
use crate::placeholder::fill_for_slot;
use crate::service::ServiceSpec;
use container::{Mount, MountKind};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// A mount whose data may exist on one node only. Only the node itself can tell: a volume on NFS,
/// for example, is not tied to a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PersistentMount<'a> {
    /// The volume's name, or the path of the host folder.
    pub volume: String,
    pub mount: &'a Mount,
}

/// Returns the mounts of a slot that may have a home: named volumes and writable host folders. The
/// slot of a global service has none, since it belongs to its node anyway.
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
                // `/srv//data/` and `/srv/data` share one row.
                MountKind::Bind => Path::new(&source).components().collect::<PathBuf>().display().to_string(),
                _ => source,
            };
            Some(PersistentMount { volume, mount })
        })
        .collect()
}

/// The result of a node's attempt to claim a volume before starting a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Claim {
    /// The node is the volume's home.
    Held,
    /// The volume has no home. The node becomes its home by writing this row, which must be on disk
    /// before the container starts.
    Write(Box<VolumeHome>),
    /// Another node is the home, or the data is being moved.
    Refused,
}

/// Decides whether a node is, or may become, the home of a slot's volume. `stands` is the current
/// row.
#[must_use]
pub fn claim(stands: Option<VolumeHome>, volume: &str, slot: u32, me: &NodeId, now: Ms) -> Claim {
    let Some(row) = stands else {
        return Claim::Write(Box::new(VolumeHome {
            v: 1,
            volume: volume.to_owned(),
            slot,
            node: me.clone(),
            moving_to: None,
            left: BTreeSet::new(),
            given_up: None,
            since_ms: now,
            extra: BTreeMap::new(),
        }));
    };
    match row.home() {
        _ if row.moving_to.is_some() => Claim::Refused,
        Some(home) if home == me => Claim::Held,
        Some(_) => Claim::Refused,
        None => {
            let mut row = VolumeHome { node: me.clone(), given_up: None, since_ms: now, ..row };
            // If this node's copy was given up, it has been removed since: otherwise the slot would
            // not have been placed here.
            row.left.remove(me);
            Claim::Write(Box::new(row))
        }
    }
}

/// Returns the row after the data on the current home was given up, so that the slot starts with a
/// new volume on another node. Nodes that do not know `change` yet do not start the slot.
#[must_use]
pub fn give_up(row: &VolumeHome, change: ServiceChange) -> VolumeHome {
    let mut row = VolumeHome { moving_to: None, given_up: Some(change), ..row.clone() };
    row.left.insert(row.node.clone());
    row
}

/// Returns the row after a volume was removed from a node; `None` if nothing in it is needed any
/// more.
#[must_use]
pub fn without(row: &VolumeHome, node: &NodeId) -> Option<VolumeHome> {
    let mut row = row.clone();
    let was_home = row.home() == Some(node);
    row.left.remove(node);
    if !was_home && row.node != *node {
        return Some(row);
    }
    // The slot has no home now. `left` still lists the copies on other nodes that were given up.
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
        assert!(kept(&spec, "sid", &Slot::Node("n".to_owned())).is_empty());
    }

    #[test]
    fn the_first_node_becomes_the_home_and_no_other_takes_it() {
        let (a, b) = ("a".to_owned(), "b".to_owned());
        let Claim::Write(row) = claim(None, "data", 0, &a, 5) else { panic!("an unclaimed volume can be claimed") };
        assert_eq!(claim(Some(*row.clone()), "data", 0, &a, 6), Claim::Held);
        assert_eq!(claim(Some(*row.clone()), "data", 0, &b, 6), Claim::Refused);
        let mut moving = *row.clone();
        moving.moving_to = Some(b.clone());
        assert_eq!(claim(Some(moving), "data", 0, &a, 6), Claim::Refused);
        // After `a` gives up its copy, `b` becomes the home, and `left` still lists `a`.
        let free = give_up(&row, change());
        assert_eq!(free.home(), None);
        let Claim::Write(next) = claim(Some(free), "data", 0, &b, 7) else { panic!("it has no home") };
        assert_eq!((next.home(), next.left.contains(&a), next.since_ms), (Some(&b), true, 7));
    }

    #[test]
    fn a_removed_volume_has_no_home() {
        let (a, b) = ("a".to_owned(), "b".to_owned());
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
