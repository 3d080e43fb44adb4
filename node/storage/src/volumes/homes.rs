//! Reads and updates the replicated [`VolumeHome`] records that say which node owns the data of
//! each service volume.

use super::VolumeError;
use base::tables::Write;
use base::tables::shared::{VOLUME_HOMES, VOLUME_STANDBYS};
use cluster::worker_calls;
use host::blocking;
use host::traits::{self, Content, Integrity};
use p2p::Mesh;
use p2p::mesh::Error;
use scheduler::home::{self, Claim};
use service::{Ms, NodeId, StandbyOrigin, StandbyRow, VolumeHome};
use std::sync::Arc;

/// Registers this node as the owner of `volume` for replica number `slot`, unless the volume
/// already has an owner. Returns true if this node is the owner, that fact is stored on its disk,
/// and the volume has not lost its data. `name` is `volume` without the variables of the node.
pub async fn claim(
    mesh: &Mesh,
    engine: &Arc<dyn traits::Volumes>,
    volume: &str,
    name: &str,
    slot: u32,
    now: Ms,
) -> Result<bool, VolumeError> {
    let me = NodeId::new(mesh.id());
    let failed = |source| VolumeError::Home { volume: volume.to_owned(), source };
    let before = stored(mesh, &VolumeHome::key(volume, slot)).await?;
    let row = match home::claim(before.clone(), volume, slot, &me, now) {
        Claim::Refused => return Ok(false),
        Claim::Write(row) => row,
        Claim::Held if !is_data_missing(engine, name).await? => return Ok(true),
        Claim::Held => {
            let Some(row) = before.clone() else { return Ok(false) };
            let Some(node) = gone_to(mesh, engine, volume, row.since_ms).await? else { return Ok(false) };
            return replace(before, &VolumeHome { node, ..row }).apply(mesh).await.map(|_| false).map_err(failed);
        }
    };
    if before.is_none() {
        check_share(mesh, volume).await?;
    }
    // The service must not start with stale data.
    set_arrival_aside(mesh, engine, volume, name).await?;
    let others = of_volume(mesh, volume).await?;
    let has_data = if others.iter().any(|home| home.home() == Some(&me)) {
        // The replica would create the volume, and so hide that another replica's data is missing.
        if is_data_missing(engine, name).await? {
            return Err(VolumeError::Missing { volume: name.to_owned() });
        }
        true
    } else {
        // A host folder is prepared by the operator, so only an abandoned one counts as old.
        let is_abandoned =
            |row: &VolumeHome| row.left.contains(&me) || (row.given_up.is_some() && !volume.starts_with('/'));
        let must_be_empty = before.as_ref().is_some_and(is_abandoned);
        let is_given_up = must_be_empty || others.iter().any(|home| home.left.contains(&me));
        // After an earlier loss the claim is still written, so that `volume-missing` reports it.
        prepare_new(Arc::clone(engine), name.to_owned(), must_be_empty, is_given_up).await?
    };
    if worker_calls::is_worker(mesh).await? {
        // A member writes the row. The caller tries again, and then finds its copy.
        worker_calls::ask(mesh, &worker_calls::ClaimHome { volume: volume.to_owned(), slot }).await?;
        return Ok(false);
    }
    match replace(before, &row).claiming(now).apply(mesh).await {
        Ok(_) => Ok(has_data),
        // Another node changed the volume's ownership record first. Return false, so that the
        // caller tries again.
        Err(Error::Changed { .. }) => Ok(false),
        Err(error) => Err(failed(error)),
    }
}

/// Fails if the project that owns `volume` may have no further home. Homes outlast their services.
pub async fn check_share(mesh: &Mesh, volume: &str) -> Result<(), VolumeError> {
    let serve::limiter::Party::Project(project) = base::party::of_name(mesh, Some(volume)).await else {
        return Ok(());
    };
    let rows = VOLUME_HOMES.entries_below(mesh, &project).await?;
    let count = rows.iter().filter(|(id, _)| access::rights::owns(&project, id)).count();
    if count < confinement::REPLICA_VOLUMES_MAX { Ok(()) } else { Err(VolumeError::TooMany { project, count }) }
}

/// Renames the copy of `volume` that a cancelled move has left on this node as `name`.
pub async fn set_arrival_aside(
    mesh: &Mesh,
    engine: &Arc<dyn traits::Volumes>,
    volume: &str,
    name: &str,
) -> Result<(), VolumeError> {
    if !is_named(mesh, volume, &NodeId::new(mesh.id())).await? {
        let engine = Arc::clone(engine);
        let name = name.to_owned();
        blocking(move || engine.discard_arrival(&name, None)).await?;
    }
    Ok(())
}

/// Returns true if this node has published a standby copy of `volume`. The last pass of a move
/// turns that copy into the volume, which then stands in for it until the next renewal has ended.
pub(super) async fn is_standby_here(mesh: &Mesh, volume: &str) -> Result<bool, Error> {
    let me = NodeId::new(mesh.id());
    let is_copy = |row: StandbyRow| row.node == me && row.copy.is_some() && row.volumes.contains_key(volume);
    // An unreadable row may be that one.
    Ok(VOLUME_STANDBYS
        .entries_below(mesh, "")
        .await?
        .into_iter()
        .any(|(_, entry)| entry.value.ok().flatten().is_none_or(is_copy)))
}

/// Returns the record with this id. Fails if it is unreadable, because it may name any node.
pub async fn stored(mesh: &Mesh, id: &str) -> Result<Option<VolumeHome>, VolumeError> {
    VOLUME_HOMES.entry(mesh, id).await?.value.map_err(|source| VolumeError::Unreadable { key: id.to_owned(), source })
}

/// Returns the write of `home`, which fails unless the stored record is still `before`.
pub fn replace(before: Option<VolumeHome>, home: &VolumeHome) -> Write {
    let id = VolumeHome::key(&home.volume, home.slot);
    VOLUME_HOMES.put(&id, home).only_if(VOLUME_HOMES.when(&id, move |stored| stored == before))
}

async fn prepare_new(
    engine: Arc<dyn traits::Volumes>,
    volume: String,
    must_be_empty: bool,
    is_given_up: bool,
) -> Result<bool, VolumeError> {
    blocking(move || {
        if must_be_empty && engine.volume_status(&volume, "")?.content == Content::Filled {
            return Err(VolumeError::Stale { volume });
        }
        Ok(engine.expect_new_volume(&volume, is_given_up)?)
    })
    .await
}

/// Returns true if a volume that has its home on this node has lost its data.
pub async fn is_data_missing(engine: &Arc<dyn traits::Volumes>, volume: &str) -> Result<bool, VolumeError> {
    Ok(integrity(engine, volume).await?.loss().is_some())
}

/// Returns whether a volume of this node still has its data.
pub async fn integrity(engine: &Arc<dyn traits::Volumes>, volume: &str) -> Result<Integrity, VolumeError> {
    let engine = Arc::clone(engine);
    let volume = volume.to_owned();
    blocking(move || Ok(engine.integrity(&volume))).await
}

/// Returns true if a volume of this node lacks writes that the standby copy from `newest` has. A
/// volume gets its mark before each copy, so the caller must learn of the copy first.
pub async fn is_older(engine: &Arc<dyn traits::Volumes>, volume: &str, newest: Option<StandbyOrigin>) -> bool {
    let engine = Arc::clone(engine);
    let volume = volume.to_owned();
    // An unreadable mark proves nothing. It stops the renewals, which report it.
    newest.is_some() && blocking(move || engine.standby_origin(&volume)).await.is_ok_and(|mark| mark < newest)
}

/// Returns true if any ownership record says that `volume` is stored on `node` or is being moved
/// there. An unreadable record of the volume may say so.
pub(super) async fn is_named(mesh: &Mesh, volume: &str, node: &NodeId) -> Result<bool, Error> {
    let names = |home: VolumeHome| home.node == *node || home.moving_to.as_ref() == Some(node);
    let mut entries = VOLUME_HOMES.entries_below(mesh, &format!("{volume}/")).await?;
    entries.retain(|(id, _)| id.rsplit_once('/').is_some_and(|(name, _)| name == volume));
    Ok(entries.into_iter().any(|(_, entry)| entry.value.ok().flatten().is_none_or(names)))
}

/// Returns the readable records of a volume.
async fn of_volume(mesh: &Mesh, volume: &str) -> Result<Vec<VolumeHome>, Error> {
    let below = VOLUME_HOMES.list_below(mesh, &format!("{volume}/")).await?;
    Ok(below.into_iter().map(|(_, home)| home).filter(|home| home.volume == volume).collect())
}

/// Returns the destination node if this host moved the volume away after the time `since`.
///
/// Callers use this to detect an outdated ownership record. A record can be outdated if both sides
/// of a network partition moved the volume.
pub(crate) async fn gone_to(
    mesh: &Mesh,
    engine: &Arc<dyn traits::Volumes>,
    volume: &str,
    since: u64,
) -> Result<Option<NodeId>, VolumeError> {
    if volume.starts_with('/') {
        return Ok(None);
    }
    let engine = Arc::clone(engine);
    let volume = volume.to_owned();
    let Some((name, _)) = blocking(move || engine.volume_moved_to(&volume)).await?.filter(|(_, at)| *at > since) else {
        return Ok(None);
    };
    let members = mesh.members().await?;
    Ok(members.iter().find(|member| member.name == name).map(|member| NodeId::new(member.id)))
}
