//! Publishes the volumes of this node's replicas that lack their data.

use crate::cluster::facts;
use crate::host::traits::{DataLoss, Integrity};
use crate::journal::{self, Subject};
use crate::volumes::homes::{gone_to, integrity};
use crate::volumes::moves::Context;
use scheduler::core::Core;
use scheduler::home;
use service::{MissingData, Ms, NodeId, Slot};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Interval between two checks. Each start of a replica checks its volumes too.
const CHECK_EVERY: Duration = Duration::from_secs(2);
/// Maximum number of published volumes, which keeps the node's facts small.
const PUBLISHED_MAX: usize = 256;

/// A volume or a host folder that services use on this node.
#[derive(Default)]
struct Used {
    /// The start of this node's time as the home. The volumes of global services have none.
    since_ms: Option<Ms>,
    /// True if a service has a standby or backups of it.
    is_protected: bool,
}

/// Keeps `missing_volumes` in this node's facts up to date until the node stops.
pub(crate) async fn follow(context: Context) {
    while check(&context).await.is_some() {
        tokio::time::sleep(CHECK_EVERY).await;
    }
}

/// Returns the volumes to check, by their names on this node.
fn used(core: &Core, me: &NodeId) -> BTreeMap<String, Used> {
    let homes: Vec<_> = core.homes().filter(|row| row.home() == Some(me) && !core.is_being_promoted(row)).collect();
    let slots: BTreeSet<u32> = homes.iter().map(|row| row.slot).collect();
    let mut used: BTreeMap<String, Used> = BTreeMap::new();
    for row in homes {
        used.entry(core.volume_on(&row.volume, me)).or_default().since_ms = Some(row.since_ms);
    }
    for (row, _) in core.services() {
        let is_protected = row.spec.standby.is_some() || row.spec.backup.is_some();
        for volume in home::global_volumes(&row.spec, &row.id) {
            if core.instances_of(&row.id).any(|instance| instance.node == *me) {
                used.entry(core.volume_on(&volume, me)).or_default().is_protected |= is_protected;
            }
        }
        for slot in slots.iter().filter(|_| is_protected) {
            for kept in home::kept(&row.spec, &row.id, &Slot::Number(*slot)) {
                // Neither standbys nor backups copy host folders.
                if let Some(volume) = used.get_mut(&core.volume_on(&kept.volume, me)) {
                    volume.is_protected |= !kept.volume.starts_with('/');
                }
            }
        }
    }
    used
}

/// Returns the loss that is to be published for a volume.
async fn loss(context: &Context, volume: &str, used: &Used, found: Integrity) -> Option<DataLoss> {
    let Some(since_ms) = used.since_ms else { return found.known_loss() };
    let loss = found.loss()?;
    // If the volume has moved away, the replica's next start corrects the outdated home.
    let moved = gone_to(&context.volumes.mesh, &context.volumes.engine, volume, since_ms).await;
    (!matches!(moved, Ok(Some(_)))).then_some(loss)
}

async fn check(context: &Context) -> Option<()> {
    let me = context.me.clone();
    let query = move |core: &Core, _| {
        (used(core, &me), core.nodes().find(|node| node.id == me).map(|node| node.facts.missing_volumes.clone()))
    };
    let (volumes, published) = context.handle.query(query).await?;
    let published = published.unwrap_or_default();
    let engine = &context.volumes.engine;
    let mut missing = BTreeMap::new();
    let mut may_be_empty = BTreeSet::new();
    for (volume, used) in volumes {
        let found = integrity(engine, &volume).await.ok()?;
        match loss(context, &volume, &used, found).await {
            Some(loss) if missing.len() < PUBLISHED_MAX => {
                let since_ms = published.get(&volume).map_or_else(|| context.clock.unix_ms(), |data| data.since_ms);
                let data = MissingData { since_ms, reason: loss.to_string(), has_folder: loss != DataLoss::Absent };
                missing.insert(volume, data);
            }
            // A program may empty its own folder, such as a queue or a cache.
            None if !used.is_protected => _ = may_be_empty.insert(volume),
            _ => {}
        }
    }
    engine.allow_emptying(may_be_empty);
    if missing != published {
        for (volume, data) in missing.iter().filter(|(volume, _)| !published.contains_key(*volume)) {
            let text = format!("its data is missing on this node: {}", data.reason);
            journal::fault("volume", Subject::Volume(volume), &text);
        }
        // The next check repeats a failed write.
        let _ = facts::change_facts(&context.volumes.mesh, |facts| facts.missing_volumes = missing).await;
    }
    Some(())
}
