//! Renews the standby copies of this node's volumes.

use super::{Begin, Commit, Declined, ROUND, ask, publish, query};
use crate::Context;
use base::controller::{Controller, Failure, Next, Stage};
use base::poll::Attempts;
use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use host::blocking;
use host::error::brief;
use scheduler::core::volume_standby::{Refusals, Renewal};
use scheduler::core::{Cluster, Core};
use serve::limiter::{Limiter, Party, Permit};
use service::{Ms, NodeId, Slot, StandbyCopy, StandbyOrigins, StandbyRow};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use storage::volumes::VolumeError;
use storage::volumes::fetches::ImageState;

/// Maximum number of renewals at a time. Each takes a thread, and one of its holder's transfers.
const RENEWALS_MAX: usize = 4;
/// The part of [`RENEWALS_MAX`] that the volumes of projects cannot use.
const RENEWALS_RESERVED: usize = 1;
/// A renewal that has failed or whose copy is lost is repeated after this time at the latest.
const RETRY_MS: Ms = 10_000;
/// Maximum number of nodes that may refuse a copy in one attempt.
const REFUSALS_MAX: usize = 16;

/// The last attempt to renew one copy.
enum Attempt {
    Running { volumes: BTreeSet<String> },
    Succeeded { began_ms: Ms },
    Failed { ended_ms: Ms },
}

impl Attempt {
    /// Returns true while it copies one of the volumes in `row`. That may be for another row, if a
    /// volume has joined or left the replica. Two such attempts would mix their serial numbers.
    fn occupies(&self, row: &StandbyRow) -> bool {
        matches!(self, Self::Running { volumes } if volumes.iter().any(|volume| row.volumes.contains_key(volume)))
    }
}

/// Returns the time of the next attempt, or `None` while one runs.
fn due_at(last: Option<&Attempt>, every_ms: Ms) -> Option<Ms> {
    match last {
        None => Some(0),
        Some(Attempt::Running { .. }) => None,
        Some(Attempt::Succeeded { began_ms }) => Some(began_ms.saturating_add(every_ms)),
        Some(Attempt::Failed { ended_ms }) => Some(ended_ms + every_ms.min(RETRY_MS)),
    }
}

/// Starts each renewal when it is due.
pub(super) struct Renewals {
    context: Arc<Context>,
    attempts: BTreeMap<String, Attempt>,
    slots: Limiter,
    running: FuturesUnordered<BoxFuture<'static, (String, Attempt)>>,
}

impl Renewals {
    pub(super) fn new(context: &Arc<Context>) -> Self {
        let slots = Limiter::new(RENEWALS_MAX, RENEWALS_RESERVED);
        Self { context: Arc::clone(context), attempts: BTreeMap::new(), slots, running: FuturesUnordered::new() }
    }

    /// Runs the passes, and never returns.
    pub(super) async fn run(mut self, mut controller: Controller) {
        controller.needs(Stage::Settled);
        controller.on(self.context.handle.version.subscribe()).batched(ROUND);
        loop {
            controller.next_or(self.event()).await;
            controller.done(self.pass().await);
        }
    }

    async fn event(&mut self) {
        // Drives the attempts. The end of one frees a slot, for which the next may be waiting.
        match self.running.next().await {
            Some((key, ended)) => drop(self.attempts.insert(key, ended)),
            None => std::future::pending().await,
        }
    }

    async fn pass(&mut self) -> Result<Next, Failure> {
        let Self { context, attempts, slots, running } = self;
        let wanted = |core: &Core, _| -> Vec<(bool, Renewal)> {
            core.renewals().into_iter().map(|renewal| (!core.is_in_transit(&renewal.row), renewal)).collect()
        };
        let renewals = query(context, wanted).await?;
        let has_work = !renewals.is_empty();
        // A move may use the copy up, so the next one is due as soon as that is cancelled.
        let is_wanted =
            |key: &String| renewals.iter().any(|(is_ready, renewal)| *is_ready && renewal.row.key() == *key);
        attempts.retain(|key, attempt| matches!(attempt, Attempt::Running { .. }) || is_wanted(key));
        let with_time = |(is_ready, renewal): (bool, Renewal)| {
            let every_ms = if renewal.is_urgent { renewal.every_ms.min(RETRY_MS) } else { renewal.every_ms };
            let at = due_at(attempts.get(&renewal.row.key()), every_ms)?;
            let is_free = !attempts.values().any(|attempt| attempt.occupies(&renewal.row));
            (is_ready && is_free && at <= context.clock.now()).then_some((at, renewal))
        };
        let mut due: Vec<(Ms, Renewal)> = renewals.into_iter().filter_map(with_time).collect();
        due.sort_by_key(|(at, _)| *at);
        for (_, renewal) in due {
            let project_id = renewal.row.volumes.keys().find_map(|volume| context.fleet.owner_id(volume));
            let party = project_id.map_or(Party::Operators, Party::Project);
            let Some(slot) = slots.try_acquire(&party) else { continue };
            let volumes = renewal.row.volumes.keys().cloned().collect();
            let key = renewal.row.key();
            attempts.insert(key.clone(), Attempt::Running { volumes });
            let work = attempt(Arc::clone(context), renewal, party, slot);
            running.push(Box::pin(async move { (key, work.await) }));
        }
        Ok(if has_work { Next::Within(ROUND) } else { Next::OnWake })
    }
}

/// Renews one copy, and publishes the result in this node's row.
async fn attempt(context: Arc<Context>, mut renewal: Renewal, party: Party, _slot: Permit) -> Attempt {
    let began_ms = context.clock.now();
    renewal.row.problem = match renew(&context, &mut renewal, &party).await {
        Ok(()) => None,
        Err(Declined::Early(_)) => return Attempt::Failed { ended_ms: context.clock.now() },
        Err(error) => Some(brief(&error.to_string())),
    };
    let is_published = publish(&context, &renewal.row).await.is_ok();
    match is_published && renewal.row.problem.is_none() {
        true => Attempt::Succeeded { began_ms },
        false => Attempt::Failed { ended_ms: context.clock.now() },
    }
}

async fn renew(context: &Arc<Context>, renewal: &mut Renewal, party: &Party) -> Result<(), Declined> {
    let deadline_ms = context.clock.now().saturating_add(renewal.every_ms);
    let own = renewal.row.clone();
    let confined = query(context, move |core, _| volumes_of_projects(core, &own)).await?;
    storage::volumes::refuse_host_data(context.engine(), confined).await.map_err(Declined::of)?;
    let origins = local_origins(context, renewal).await.map_err(Declined::of)?;
    let origins = origins.ok_or_else(|| Declined::Early("the replica has not created its volumes yet".to_owned()))?;
    let row = renewal.row.clone();
    let offered = origins.clone();
    query(context, move |core, _| core.check_renewal(&row, &offered)).await?.map_err(Declined::of)?;
    let (target, mut copy) = begin(context, &mut renewal.row, &origins).await?;
    let id = target.clone();
    let name = query(context, move |core, _| core.name_of(&id)).await?;
    let on_target = |error: &dyn std::fmt::Display| Declined::of(format!("{name}: {error}"));

    for image in &renewal.images {
        // This only starts the fetch. The data is copied even if the image is not available.
        let _ = context.storage.volumes.fetch(&target, image).await;
    }
    // The volumes get the new serial first, so that they are never behind their copy.
    copy.origins = origins;
    copy.origins.values_mut().for_each(|origin| origin.serial = origin.serial.saturating_add(1));
    let engine = context.engine();
    let origins = copy.origins.clone();
    blocking(move || origins.iter().try_for_each(|(volume, origin)| engine.set_standby_origin(volume, *origin)))
        .await
        .map_err(Declined::of)?;
    let volumes = renewal.row.volumes.keys().cloned().collect();
    context.storage.volumes.update_shadow(&volumes, &target, party).await.map_err(|error| on_target(&error))?;
    let committed = ask(context, &target, Commit { row: renewal.row.clone(), copy }).await;
    committed.map_err(|error| if let Declined::Early(_) = error { error } else { on_target(&error) })?;
    for image in &renewal.images {
        fetch(context, &target, image, deadline_ms).await.map_err(|error| on_target(&error))?;
    }
    Ok(())
}

/// Returns the volumes in `row` that only the services of projects mount.
fn volumes_of_projects(cluster: &Cluster, row: &StandbyRow) -> Vec<String> {
    let mut volumes = row.volumes.clone();
    for (user, _) in cluster.services().filter(|(user, _)| user.spec.project().is_none()) {
        volumes.retain(|volume, slot| {
            scheduler::home::kept(&user.spec, &user.id, &Slot::Number(*slot)).iter().all(|kept| kept.volume != *volume)
        });
    }
    volumes.into_keys().collect()
}

/// Returns the place of each local volume in its history, or `None` if one is still to be created.
/// Fails if a volume has lost its data.
async fn local_origins(context: &Context, renewal: &Renewal) -> Result<Option<StandbyOrigins>, VolumeError> {
    let engine = context.engine();
    let mut origins = renewal.first.clone();
    blocking(move || {
        for (volume, origin) in &mut origins {
            if volume.contains("{{") {
                return Err(VolumeError::NamedAfterNode { volume: volume.clone() });
            }
            if engine.is_data_missing(volume) {
                return Err(VolumeError::Missing { volume: volume.clone() });
            }
            if !engine.has_volume(volume)? {
                return Ok(None);
            }
            // A mark from an earlier time as the home is less than the first origin.
            *origin = engine.standby_origin(volume)?.unwrap_or_default().max(*origin);
        }
        Ok(Some(origins))
    })
    .await
}

/// Finds a node that accepts the copy.
async fn begin(
    context: &Arc<Context>,
    row: &mut StandbyRow,
    origins: &StandbyOrigins,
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
                ask(context, &target, Begin { row: row.clone(), origins: origins.clone() }).await
            }
            Err(declined) => Err(declined),
        };
        match begun {
            Err(Declined::Unsuitable(reason)) if refusals.len() < REFUSALS_MAX => drop(refusals.insert(target, reason)),
            other => return other.map(|copy| (target, copy)),
        }
    }
}

/// Returns the size of the part of the volumes that the shadow on `target` lacks.
pub(super) async fn bytes_to_send(context: &Context, row: &StandbyRow, target: &NodeId) -> Result<u64, Declined> {
    let shadows = context.storage.volumes.shadows(target).await.map_err(Declined::of)?;
    let stored = shadows.iter().find(|shadow| shadow.id == super::shadow_id(row)).map_or(0, |shadow| shadow.bytes);
    let mut bytes = 0u64;
    for volume in row.volumes.keys() {
        let status = context.storage.volumes.status(&row.home, volume, &row.home).await.map_err(Declined::of)?;
        bytes = bytes.saturating_add(status.bytes);
    }
    Ok(bytes.saturating_sub(stored))
}

/// Fails if `target` has no space for the part of the volumes that it lacks.
async fn check_space(context: &Context, row: &StandbyRow, target: &NodeId) -> Result<(), Declined> {
    let bytes = bytes_to_send(context, row, target).await?;
    let mut free = context.storage.volumes.status(target, "", &row.home).await.map_err(Declined::of)?.free_bytes;
    for volume in row.volumes.keys() {
        // If necessary, the target deletes the volume that a cancelled move has left.
        let there = context.storage.volumes.status(target, volume, &row.home).await.map_err(Declined::of)?;
        free = free.saturating_add(if there.has_arrived { there.bytes } else { 0 });
    }
    let [needed, shown] = [bytes, free].map(text::quantity::show_total);
    match bytes <= free {
        true => Ok(()),
        false => Err(Declined::Unsuitable(format!("its disk has space for {shown}, not for {needed}"))),
    }
}

/// Has `target` fetch an image. Waits for the result until the next renewal is due.
async fn fetch(context: &Context, target: &NodeId, image: &str, deadline_ms: Ms) -> Result<(), Declined> {
    let mut attempts = Attempts::within(Duration::from_millis(deadline_ms.saturating_sub(context.clock.now())), ROUND);
    loop {
        match context.storage.volumes.fetch(target, image).await.map_err(Declined::of)? {
            ImageState::Failed(cause) => {
                return Err(Declined::of(format!("failed to fetch the image {image}: {cause}")));
            }
            ImageState::Fetching if attempts.again().await => {}
            ImageState::Fetching | ImageState::Present => return Ok(()),
        }
    }
}
