//! Renews the standby copies of this node's volumes.

use super::{Ask, Declined, ask, pause, publish, query};
use crate::blocking;
use crate::error::brief;
use crate::operation::Context;
use crate::volumes::VolumeError;
use crate::volumes::fetches::ImageState;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use scheduler::core::Core;
use scheduler::core::volume_standby::{Refusals, Renewal};
use service::{Ms, NodeId, StandbyCopy, StandbyOrigin, StandbyRow};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Maximum number of renewals at a time. Each takes a thread, and one of its holder's transfers.
const RENEWALS_MAX: usize = 4;
/// A failed renewal is repeated after this time, unless the interval is shorter.
const RETRY_MS: Ms = 10_000;
/// Maximum number of nodes that may refuse a copy in one attempt.
const REFUSALS_MAX: usize = 16;

/// The last attempt to renew one copy.
#[derive(Clone, Copy)]
enum Attempt {
    Running,
    Succeeded { began_ms: Ms },
    Failed { ended_ms: Ms },
}

/// Returns the time of the next attempt, or `None` while one runs.
fn due_at(last: Option<&Attempt>, every_ms: Ms) -> Option<Ms> {
    match last {
        None => Some(0),
        Some(Attempt::Running) => None,
        Some(Attempt::Succeeded { began_ms }) => Some(began_ms.saturating_add(every_ms)),
        Some(Attempt::Failed { ended_ms }) => Some(ended_ms + every_ms.min(RETRY_MS)),
    }
}

/// Starts each renewal when it is due, for as long as the node runs.
pub(super) async fn run(context: Arc<Context>) {
    let mut changes = context.handle.version.subscribe();
    let mut attempts: BTreeMap<String, Attempt> = BTreeMap::new();
    let mut running = FuturesUnordered::new();
    let wanted = |core: &Core, _| {
        let is_ready = |renewal: &Renewal| core.settled() && !core.is_in_transit(&renewal.row);
        core.renewals().into_iter().map(|renewal| (is_ready(&renewal), renewal)).collect::<Vec<_>>()
    };
    while let Some(renewals) = context.handle.query(wanted).await {
        let has_work = !renewals.is_empty();
        let is_wanted = |key: &String| renewals.iter().any(|(_, renewal)| renewal.row.key() == *key);
        attempts.retain(|key, attempt| matches!(attempt, Attempt::Running) || is_wanted(key));
        let with_time = |(is_ready, renewal): (bool, Renewal)| {
            let at = due_at(attempts.get(&renewal.row.key()), renewal.every_ms)?;
            (is_ready && at <= context.clock.now()).then_some((at, renewal))
        };
        let mut due: Vec<(Ms, Renewal)> = renewals.into_iter().filter_map(with_time).collect();
        due.sort_by_key(|(at, _)| *at);
        for (_, renewal) in due.into_iter().take(RENEWALS_MAX - running.len()) {
            attempts.insert(renewal.row.key(), Attempt::Running);
            running.push(attempt(&context, renewal));
        }
        tokio::select! {
            Some((key, ended)) = running.next() => drop(attempts.insert(key, ended)),
            () = pause(&mut changes, has_work) => {}
        }
    }
}

/// Renews one copy, and publishes the result in this node's row.
async fn attempt(context: &Arc<Context>, mut renewal: Renewal) -> (String, Attempt) {
    let began_ms = context.clock.now();
    renewal.row.problem = renew(context, &mut renewal).await.err().map(|error| brief(&error.to_string()));
    let is_published = publish(context, &renewal.row).await.is_ok();
    let ended = match is_published && renewal.row.problem.is_none() {
        true => Attempt::Succeeded { began_ms },
        false => Attempt::Failed { ended_ms: context.clock.now() },
    };
    (renewal.row.key(), ended)
}

async fn renew(context: &Arc<Context>, renewal: &mut Renewal) -> Result<(), Declined> {
    let deadline_ms = context.clock.now().saturating_add(renewal.every_ms);
    let origin = local_origin(context, renewal).await.map_err(Declined::of)?;
    let row = renewal.row.clone();
    query(context, move |core, _| core.check_renewal(&row, origin)).await?.map_err(Declined::of)?;
    let (target, mut copy) = begin(context, &mut renewal.row, origin).await?;
    let id = target.clone();
    let name = query(context, move |core, _| core.name_of(&id)).await?;
    let on_target = |error: &dyn std::fmt::Display| Declined::of(format!("{name}: {error}"));

    for image in &renewal.images {
        // This only starts the fetch. The data is copied even if the image is not available.
        let _ = context.volumes.fetch(&target, image).await;
    }
    // The volumes get the new serial first, so that they are never behind their copy.
    copy.origin = StandbyOrigin { serial: origin.serial.saturating_add(1), ..origin };
    let engine = context.worker.engine();
    let row = renewal.row.clone();
    let origin = copy.origin;
    blocking(move || row.volumes.keys().try_for_each(|volume| engine.set_standby_origin(volume, origin)))
        .await
        .map_err(Declined::of)?;
    let volumes = renewal.row.volumes.keys().cloned().collect();
    context.volumes.update_mirror(&volumes, &target).await.map_err(|error| on_target(&error))?;
    ask::<()>(context, &target, Ask::Commit { row: renewal.row.clone(), copy })
        .await
        .map_err(|error| on_target(&error))?;
    for image in &renewal.images {
        fetch(context, &target, image, deadline_ms).await.map_err(|error| on_target(&error))?;
    }
    Ok(())
}

/// Returns the place of the local data in its history. Fails if a volume has lost its data.
async fn local_origin(context: &Context, renewal: &Renewal) -> Result<StandbyOrigin, VolumeError> {
    let engine = context.worker.engine();
    let volumes = renewal.row.volumes.clone();
    let first = StandbyOrigin { since_ms: renewal.since_ms, serial: 0 };
    blocking(move || {
        let mut origins = Vec::new();
        for volume in volumes.into_keys() {
            if engine.is_data_missing(&volume) || !engine.has_volume(&volume)? {
                return Err(VolumeError::Missing { volume });
            }
            origins.push(engine.standby_origin(&volume)?.filter(|stored| stored.since_ms >= first.since_ms));
        }
        let origins = origins.into_iter().map(|stored| stored.unwrap_or(first));
        Ok(origins.min_by_key(|origin| (origin.since_ms, origin.serial)).unwrap_or(first))
    })
    .await
}

/// Finds a node that accepts the copy.
async fn begin(
    context: &Arc<Context>,
    row: &mut StandbyRow,
    origin: StandbyOrigin,
) -> Result<(NodeId, StandbyCopy), Declined> {
    let mut refusals = Refusals::new();
    loop {
        let current = row.clone();
        let refused = refusals.clone();
        let chosen = query(context, move |core, now| core.standby_target(&current, &refused, now)).await?;
        let target = chosen.map_err(Declined::of)?;
        let has_copy = row.target.as_ref() == Some(&target) && row.problem.is_none();
        let begun = match has_copy {
            true => Ok(()),
            false => check_space(context, row, &target).await,
        };
        let begun = match begun {
            Ok(()) => {
                // After a reboot, this row tells the home which node to ask about a promotion.
                row.target = Some(target.clone());
                publish(context, row).await?;
                ask(context, &target, Ask::Begin { row: row.clone(), origin }).await
            }
            Err(declined) => Err(declined),
        };
        match begun {
            Err(Declined::Unsuitable(reason)) if refusals.len() < REFUSALS_MAX => drop(refusals.insert(target, reason)),
            other => return other.map(|copy| (target, copy)),
        }
    }
}

/// Fails if `target` has no space for the part of the volumes that it lacks.
async fn check_space(context: &Context, row: &StandbyRow, target: &NodeId) -> Result<(), Declined> {
    let mirrors = context.volumes.mirrors(target).await.map_err(Declined::of)?;
    let stored = mirrors.iter().find(|mirror| mirror.id == super::mirror_id(row)).map_or(0, |mirror| mirror.bytes);
    let mut bytes = 0u64;
    for volume in row.volumes.keys() {
        let status = context.volumes.status(&row.home, volume, &row.home).await.map_err(Declined::of)?;
        bytes = bytes.saturating_add(status.bytes);
    }
    let free = context.volumes.status(target, "", &row.home).await.map_err(Declined::of)?.free_bytes;
    let [needed, shown] = [bytes, free].map(text::quantity::show_total);
    match bytes.saturating_sub(stored) <= free {
        true => Ok(()),
        false => Err(Declined::Unsuitable(format!("its disk has space for {shown}, not for {needed}"))),
    }
}

/// Has `target` fetch an image. Waits for the result until the next renewal is due.
async fn fetch(context: &Context, target: &NodeId, image: &str, deadline_ms: Ms) -> Result<(), Declined> {
    loop {
        match context.volumes.fetch(target, image).await.map_err(Declined::of)? {
            ImageState::Failed(cause) => {
                return Err(Declined::of(format!("failed to fetch the image {image}: {cause}")));
            }
            ImageState::Fetching if context.clock.now() < deadline_ms => tokio::time::sleep(super::ROUND).await,
            ImageState::Fetching | ImageState::Present => return Ok(()),
        }
    }
}
