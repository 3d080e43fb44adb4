//! Lists the replicas of services with the volumes that they may keep on a node. The module does
//! no I/O.

use crate::backups::state::SavedNode;
use scheduler::home;
use service::{Service, ServiceRow, Slot, VolumeHome};
use std::collections::{BTreeMap, BTreeSet};

/// The rows of the homes, by volume and slot.
pub(super) type Homes = BTreeMap<(String, u32), VolumeHome>;

#[derive(Debug)]
pub(super) struct Replica {
    /// An index of the services.
    pub(super) service: usize,
    pub(super) slot: u32,
    /// Named volumes and host folders, as the rows of their homes call them.
    pub(super) volumes: BTreeSet<String>,
}

/// Returns the numbered replicas that mount data. A replica that was scaled away counts while it
/// has a volume that no other replica uses.
pub(super) fn all(services: &[(ServiceRow, Service)], homes: &Homes) -> Vec<Replica> {
    let replica = |service: usize, slot| {
        let row = &services[service].0;
        let kept = home::kept(&row.spec, &row.id, &Slot::Number(slot));
        Replica { service, slot, volumes: kept.into_iter().map(|kept| kept.volume).collect() }
    };
    let has_data = |(at, _): &(usize, u32)| !replica(*at, 0).volumes.is_empty();
    let counts =
        services.iter().enumerate().filter_map(|(at, (_, it))| Some((at, it.spec.replicas()?))).filter(has_data);
    let mut all: Vec<Replica> =
        counts.clone().flat_map(|(at, count)| (0..count).map(move |slot| replica(at, slot))).collect();
    let used: BTreeSet<(String, u32)> =
        all.iter().flat_map(|it| it.volumes.iter().map(|name| (name.clone(), it.slot))).collect();
    let spare: BTreeSet<u32> = homes.keys().filter(|key| !used.contains(*key)).map(|(_, slot)| *slot).collect();
    let is_spare = |key: (String, u32)| homes.contains_key(&key) && !used.contains(&key);
    for (at, count) in counts {
        let removed = spare.range(count..).map(|slot| replica(at, *slot));
        all.extend(removed.filter(|it| it.volumes.iter().any(|volume| is_spare((volume.clone(), it.slot)))));
    }
    all
}

/// Returns the name that a volume had on a node of the backup.
pub(super) fn former_name_on(volume: &str, node: &SavedNode) -> String {
    home::fill_node(volume, [node.id.as_str(), &node.name, &node.os, &node.arch])
}
