//! Publishes the volumes that have their home on this node but lack their data.

use crate::cluster::facts;
use crate::journal::{self, Subject};
use crate::volumes::homes::{gone_to, is_data_missing};
use crate::volumes::moves::Context;
use scheduler::core::Core;
use service::Ms;
use std::collections::BTreeMap;
use std::time::Duration;

/// Interval between two checks. Each start of a replica checks its volumes too.
const CHECK_EVERY: Duration = Duration::from_secs(2);
/// Maximum number of published volumes, which keeps the node's facts small.
const PUBLISHED_MAX: usize = 256;

/// Keeps `missing_volumes` in this node's facts up to date until the node stops.
pub(crate) async fn follow(context: Context) {
    while check(&context).await.is_some() {
        tokio::time::sleep(CHECK_EVERY).await;
    }
}

async fn check(context: &Context) -> Option<()> {
    let me = context.me.clone();
    let query = move |core: &Core, _| {
        let homes = core.homes().filter(|row| row.home() == Some(&me) && !core.is_being_promoted(row));
        let homes: BTreeMap<String, Ms> = homes.map(|row| (row.volume.clone(), row.since_ms)).collect();
        (homes, core.nodes().find(|node| node.id == me).map(|node| node.facts.missing_volumes.clone()))
    };
    let (homes, published) = context.handle.query(query).await?;
    let published = published.unwrap_or_default();
    let mesh = &context.volumes.mesh;
    let mut missing = BTreeMap::new();
    for (volume, since_ms) in homes {
        // If the volume has moved away, the replica's next start corrects the outdated home.
        if is_data_missing(&context.volumes.engine, &volume).await.ok()?
            && missing.len() < PUBLISHED_MAX
            && !matches!(gone_to(mesh, &context.volumes.engine, &volume, since_ms).await, Ok(Some(_)))
        {
            let noticed_ms = published.get(&volume).copied().unwrap_or_else(|| context.clock.unix_ms());
            missing.insert(volume, noticed_ms);
        }
    }
    if missing != published {
        for volume in missing.keys().filter(|volume| !published.contains_key(*volume)) {
            journal::fault("volume", Subject::Volume(volume), "its data is missing on this node");
        }
        // The next check repeats a failed write.
        let _ = facts::change_facts(mesh, |facts| facts.missing_volumes = missing).await;
    }
    Some(())
}
