//! The conditions of volumes that have lost their data, whether or not a replica waits for them.

use super::Diagnosis;
use crate::condition::{Condition, Kind, Severity, SubjectType};
use crate::core::Known;
use crate::home;
use crate::volume_wait::{VolumeCause, VolumeWait};
use service::{MissingData, Node, NodeLiveness, Phase, Slot, VolumeHome};

/// Describes a volume with which a container may still run.
fn missing(node: &Node, volume: &str, data: &MissingData, recover: &str, give_up: &str) -> Condition {
    let cause = format!("its data is missing on node {}: {}", node.name(), data.reason);
    let condition = Condition::new(Kind::VolumeMissing, SubjectType::Volume.named(volume), &cause);
    let remedy = format!("{recover}; if the data is not needed: {give_up}");
    condition.severity(Severity::Critical).remedy(&remedy).since(data.since_ms)
}

fn adopt(node: &Node, volume: &str) -> String {
    let flag = if volume.starts_with('/') { "" } else { " (with --may-be-empty if its program empties it)" };
    format!("shoal volume adopt {}:{volume}{flag}", node.name())
}

fn restore(node: &Node, volume: &str) -> String {
    match volume.starts_with('/') {
        true => "put a backup in its place".to_owned(),
        false => format!("restore a backup (`shoal backup restore --replace {}:{volume}`)", node.name()),
    }
}

/// Describes the volume of `row` if it lacks its data on `node`, and its service is scaled to zero.
fn without_replica(known: &Known, node: &Node, row: &VolumeHome) -> Option<Condition> {
    if known.service.spec.replicas() != Some(0) || row.home() != Some(&node.id) {
        return None;
    }
    let volume = home::name_on(&row.volume, node);
    let data = node.facts.missing_volumes.get(&volume)?;
    let spec = &known.row.spec;
    if home::kept(spec, &known.row.id, &Slot::Number(row.slot)).iter().all(|kept| kept.volume != row.volume) {
        return None;
    }
    let promote = spec.standby.map(|_| format!("use the standby (`shoal volume failover {volume}`), "));
    let recover = format!("mount its disk, {}or {}", promote.unwrap_or_default(), restore(node, &volume));
    let give_up = match data.has_folder {
        true => adopt(node, &volume),
        false => format!("scale the service up, then: shoal service update --force-new-volume {}", spec.name),
    };
    Some(missing(node, &volume, data, &recover, &give_up).severity(Severity::Warning))
}

impl Diagnosis<'_> {
    /// Adds a condition for each volume of a service that lacks its data, unless `found` has one.
    pub(super) fn add_missing_data(&self, known: &Known, found: &mut Vec<Condition>) {
        let lacks_data = |node: &&Node| node.liveness == NodeLiveness::Alive && !node.facts.missing_volumes.is_empty();
        for node in self.core.nodes().filter(lacks_data) {
            let waits = self.core.lost_volumes(&known.row.spec.name);
            let here = waits.iter().filter(|wait| wait.home() == Some(&node.id));
            let unused = self.core.homes().filter_map(|row| without_replica(known, node, row));
            for new in here.filter_map(|wait| self.at_home(known, node, wait)).chain(unused) {
                if found.iter().all(|each| each.key() != new.key()) {
                    found.push(new);
                }
            }
            for volume in home::global_volumes(&known.row.spec, &known.row.id) {
                let volume = home::name_on(&volume, node);
                let Some(data) = node.facts.missing_volumes.get(&volume) else { continue };
                let recover = format!("mount its disk, or {}", restore(node, &volume));
                found.push(missing(node, &volume, data, &recover, &adopt(node, &volume)));
            }
        }
    }

    fn at_home(&self, known: &Known, node: &Node, wait: &VolumeWait) -> Option<Condition> {
        let VolumeWait { service, slot, volume, cause, standby } = wait;
        let VolumeCause::DataMissing { data, .. } = cause else { return None };
        if !self.core.instances_of(&known.row.id).any(|row| row.slot == *slot && row.phase == Phase::Running) {
            return Some(self.volume(wait));
        }
        let promote = standby.as_ref().map(|_| format!("use the standby (`shoal volume failover {volume}`), "));
        let recover = format!(
            "run `shoal service scale {service}=0`; then mount the disk, {}or {}; then scale it up again",
            promote.unwrap_or_default(),
            restore(node, volume)
        );
        let give_up = match data.has_folder {
            true => adopt(node, volume),
            false => format!("shoal service update --force-new-volume {service}"),
        };
        Some(missing(node, volume, data, &recover, &give_up))
    }
}
