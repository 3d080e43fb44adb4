//! Publishes the volumes of this node's replicas that lack their data.

use crate::volumes::homes::{gone_to, integrity, is_older};
use crate::volumes::moves::Context;
use base::controller::{Controller, Failure, Next};
use base::journal::{self, Subject};
use base::tables::shared::change_facts;
use container::{Mount, MountKind};
use host::traits::{DataLoss, Integrity};
use scheduler::core::{Cluster, Core};
use scheduler::home;
use scheduler::placeholder::fill_for_slot;
use service::{MissingData, Ms, NodeId, ServiceSpec, Slot, StandbyOrigin};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Interval between two checks. Each start of a replica checks its volumes too.
const CHECK_EVERY: Duration = Duration::from_secs(2);
/// Maximum size of the published volumes as JSON. Members ignore a worker's facts above 128 KiB.
const PUBLISHED_BYTES_MAX: usize = 32 << 10;

/// A volume or a host folder that services use on this node.
#[derive(Default)]
struct Used {
    /// The start of this node's time as the home. The volumes of global services have none.
    since_ms: Option<Ms>,
    /// True if a service has a standby or backups of it.
    is_protected: bool,
    /// The origin of its newest standby copy.
    newest: Option<StandbyOrigin>,
}

/// Keeps `missing_volumes` in this node's facts up to date.
pub(super) async fn run(mut controller: Controller, context: Context) {
    controller.retry_max(CHECK_EVERY).on(context.handle.version.subscribe()).paced(CHECK_EVERY, 1);
    loop {
        controller.next().await;
        controller.done(check(&context).await);
    }
}

/// Returns the volumes to check, by their names on this node.
fn used(cluster: &Cluster, me: &NodeId) -> BTreeMap<String, Used> {
    let homes: Vec<_> =
        cluster.homes().filter(|row| row.home() == Some(me) && !cluster.is_being_promoted(row)).collect();
    let numbers: BTreeSet<u32> = homes.iter().map(|row| row.slot).collect();
    let mut used: BTreeMap<String, Used> = BTreeMap::new();
    for row in homes {
        let volume = used.entry(cluster.volume_on(&row.volume, me)).or_default();
        volume.since_ms = Some(row.since_ms);
        volume.newest = volume.newest.max(cluster.newest_origin(row));
    }
    for (row, _) in cluster.services() {
        for volume in home::global_volumes(&row.spec, &row.id) {
            if cluster.instances_of(&row.id).any(|instance| instance.node == *me) {
                used.entry(cluster.volume_on(&volume, me)).or_default();
            }
        }
    }
    for (row, _) in cluster.services().filter(|(row, _)| row.spec.standby.is_some() || row.spec.backup.is_some()) {
        let slots: Vec<Slot> = match row.spec.replicas() {
            Some(_) => numbers.iter().copied().map(Slot::Number).collect(),
            None => vec![Slot::Node(me.clone())],
        };
        for name in slots.iter().flat_map(|slot| copied(&row.spec, &row.id, slot)) {
            used.entry(cluster.volume_on(&name, me)).and_modify(|volume| volume.is_protected = true);
        }
    }
    used
}

/// Returns the volumes of a replica that its standby or its backups copy.
fn copied(spec: &ServiceSpec, service_id: &str, slot: &Slot) -> Vec<String> {
    let all = &spec.template.container.mounts;
    let mounts: Vec<&Mount> = match (&spec.standby, &spec.backup) {
        (Some(_), _) => all.iter().filter(|mount| mount.kind == MountKind::Volume).collect(),
        (None, Some(policy)) => policy.mounts(all).collect(),
        (None, None) => Vec::new(),
    };
    mounts.into_iter().filter_map(|mount| fill_for_slot(&mount.source, spec, service_id, slot)).collect()
}

/// Returns the loss that is to be published for a volume.
async fn loss(context: &Context, volume: &str, used: &Used, found: Integrity) -> Option<DataLoss> {
    let Some(since_ms) = used.since_ms else { return found.known_loss() };
    let is_older = is_older(&context.volumes.engine, volume, used.newest).await;
    let loss = match found {
        Integrity::Intact if is_older => DataLoss::Older,
        Integrity::Pending if is_older => DataLoss::Absent,
        found => found.loss()?,
    };
    // If the volume has moved away, the replica's next start corrects the outdated home.
    let moved = gone_to(&context.volumes.mesh, &context.volumes.engine, volume, since_ms).await;
    (!matches!(moved, Ok(Some(_)))).then_some(loss)
}

async fn check(context: &Context) -> Result<Next, Failure> {
    let me = context.me.clone();
    let query = move |core: &Core, _| {
        (used(core, &me), core.nodes().find(|node| node.id == me).map(|node| node.facts.missing_volumes.clone()))
    };
    let (volumes, published) = context.handle.query(query).await.ok_or(p2p::mesh::Error::Stopped)?;
    let published = published.unwrap_or_default();
    let is_idle = volumes.is_empty() && published.is_empty();
    let engine = &context.volumes.engine;
    let mut missing: Vec<(String, MissingData)> = Vec::new();
    let mut may_be_empty = BTreeSet::new();
    for (volume, used) in volumes {
        let found = integrity(engine, &volume).await?;
        match loss(context, &volume, &used, found).await {
            Some(loss) => {
                let since_ms = published.get(&volume).map_or_else(|| context.clock.unix_ms(), |data| data.since_ms);
                let data = MissingData { since_ms, reason: loss.to_string(), has_folder: loss != DataLoss::Absent };
                missing.push((volume, data));
            }
            // A program may empty its own folder, such as a queue or a cache.
            None if !used.is_protected => _ = may_be_empty.insert(volume),
            _ => {}
        }
    }
    engine.allow_emptying(may_be_empty);
    let bytes = |entry: &_| serde_json::to_vec(entry).map_or(0, |json| json.len());
    let missing =
        BTreeMap::from_iter(scheduler::fair::fit(missing, PUBLISHED_BYTES_MAX, |(volume, _)| volume.clone(), bytes));
    if missing != published {
        for (volume, data) in missing.iter().filter(|(volume, _)| !published.contains_key(*volume)) {
            let text = format!("its data is missing on this node: {}", data.reason);
            journal::fault("volume", Subject::Volume(volume), &text);
        }
        // The next check repeats a failed write.
        let _ = change_facts(&context.volumes.mesh, |facts| facts.missing_volumes = missing).await;
    }
    Ok(if is_idle { Next::OnWake } else { Next::Every(CHECK_EVERY) })
}

#[cfg(test)]
mod tests {
    use super::*;
    use service::{BackupPolicy, StandbyPolicy};

    #[test]
    fn a_volume_that_the_backups_leave_out_is_not_protected() {
        let mut spec = ServiceSpec::new("db", "a");
        let mount = |name: &str| Mount {
            kind: MountKind::Volume,
            source: name.to_owned(),
            target: format!("/{name}"),
            ..Mount::default()
        };
        spec.template.container.mounts = vec![mount("data"), mount("cache")];
        spec.backup = Some(BackupPolicy { volumes: vec!["/data".to_owned()], ..BackupPolicy::default() });
        assert_eq!(copied(&spec, "sid", &Slot::Number(0)), ["data"]);
        spec.standby = Some(StandbyPolicy { every_ms: 5_000, max_loss_ms: None });
        assert_eq!(copied(&spec, "sid", &Slot::Number(0)), ["data", "cache"]);
    }
}
