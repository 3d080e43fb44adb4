//! Records, removes and promotes the standby copies that this node stores.
//!
//! A promotion is decided by its first home record, or by the [`Ledger`] for a `single` service.
//! All later steps follow from the records, so they are repeated after a crash. The holder's row is
//! deleted last, after the loss is recorded, and the replica does not start before that.

use super::ledger::Ledger;
use super::{Declined, ROUND, me, next_pass, publish, query, replace_home, row_id, shadow_id, stored_row};
use crate::Context;
use crate::operations::installations::Installations;
use base::controller::{Controller, Next, Stage};
use base::journal::{self, Subject};
use base::tables::shared::VOLUME_STANDBYS;
use host::blocking;
use host::error::brief;
use operation::{Call, losses};
use p2p::mesh::Actor;
use scheduler::core::Core;
use scheduler::core::volume_standby::{COPY_MISSING, Promotion, PromotionError, UnfinishedPromotion, promoted};
use service::{Ms, NodeId, StandbyCopy, StandbyOrigins, StandbyRow, VolumeHome};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use storage::volumes::homes::set_arrival_aside;
use storage::volumes::moves::remove_arrival;
use text::time::rfc3339;
use tokio::time::{Instant, timeout};

/// Maximum time for a read or a write of the consensus group.
const LEDGER_WITHIN: Duration = Duration::from_secs(5);
/// Pause of a copy after its step has failed, so that it does not fill the journal.
const RETRY: Duration = Duration::from_secs(5);
/// Interval between two comparisons of the recorded copies with the disk.
const COMPARE_EVERY: Duration = Duration::from_secs(5);

fn boot() -> &'static str {
    kernel::boot::id().unwrap_or_default()
}

fn uptime_ms() -> Ms {
    Ms::try_from(kernel::time::since_boot().as_millis()).unwrap_or(Ms::MAX)
}

/// Returns this node's row for the copy that `peer` sends, if `peer` may replace that copy.
async fn accepted(
    context: &Context,
    peer: &NodeId,
    sent: StandbyRow,
    origins: StandbyOrigins,
) -> Result<StandbyRow, Declined> {
    let node = me(context);
    let home = peer.clone();
    let row = StandbyRow { v: 1, node, home, volumes: sent.volumes, target: None, copy: None, problem: None };
    if row.volumes.is_empty() || row.is_of_home() {
        return Err(Declined::of("the request names no volume of another node"));
    }
    let checked = row.clone();
    query(context, move |core, _| core.check_renewal(&checked, &origins)).await?.map_err(Declined::of)?;
    Ok(row)
}

/// Accepts a renewal, and dates it. The home takes its copy later, so the copy is never older.
pub(super) async fn begin(
    context: &Context,
    peer: &NodeId,
    sent: StandbyRow,
    origins: StandbyOrigins,
) -> Result<StandbyCopy, Declined> {
    let _turn = context.state.standbys.lock().await;
    let row = accepted(context, peer, sent, origins.clone()).await?;
    if make_space(context, &row).await? || stored_row(context, &row).await?.is_none() {
        // The row lets this node find and remove a copy that is never completed.
        publish(context, &row).await?;
    }
    let as_of_ms = context.clock.unix_ms();
    Ok(StandbyCopy { origins, as_of_ms, uptime_ms: uptime_ms(), boot: boot().to_owned(), ..StandbyCopy::default() })
}

/// Removes the volumes of a cancelled move if the next copy of `row` fits only without them.
/// Returns true if this node then has no copy.
async fn make_space(context: &Context, row: &StandbyRow) -> Result<bool, Declined> {
    let volumes = &context.storage.volumes;
    let mut arrived = Vec::new();
    for volume in row.volumes.keys() {
        let status = volumes.status(&row.node, volume, &row.home).await.map_err(Declined::of)?;
        arrived.extend(status.has_arrived.then_some(status));
    }
    let Some(free) = arrived.first().map(|status| status.free_bytes) else { return Ok(false) };
    let needed = super::renewal::bytes_to_send(context, row, &row.node).await?;
    if !makes_space(arrived.iter().map(|status| status.bytes).sum(), needed, free) {
        return Ok(false);
    }
    for volume in row.volumes.keys() {
        remove_arrival(volumes, volume, &row.home).await.map_err(Declined::of)?;
    }
    Ok(stored_copy(context, row, &StandbyCopy::default()).await?.is_none())
}

/// Returns true if `needed` bytes fit after the deletion of `freed` bytes, and not before.
fn makes_space(freed: u64, needed: u64, free: u64) -> bool {
    free < needed && needed <= free.saturating_add(freed)
}

/// Publishes a complete copy.
pub(super) async fn commit(
    context: &Context,
    peer: &NodeId,
    sent: StandbyRow,
    copy: StandbyCopy,
) -> Result<(), Declined> {
    let _turn = context.state.standbys.lock().await;
    let id = shadow_id(&StandbyRow { home: peer.clone(), ..sent.clone() });
    let is_known = stored_row(context, &StandbyRow { home: peer.clone(), ..sent.clone() }).await?.is_some();
    if !is_known {
        context.storage.volumes.drop_shadow(&me(context), &id).await.map_err(Declined::of)?;
        return Err(Declined::of("the copy was promoted or removed meanwhile"));
    }
    let row = accepted(context, peer, sent, copy.origins.clone()).await?;
    let moment_ms = shadow_moment(context, &row).await?;
    if moment_ms.is_none() {
        return Err(Declined::Early("a move has used the copy meanwhile".to_owned()));
    }
    clear_arrivals(context, &row).await?;
    publish(context, &StandbyRow { copy: Some(StandbyCopy { moment_ms, ..copy }), ..row }).await
}

/// Removes the volumes that cancelled moves have left, now that the copy of `row` is complete.
async fn clear_arrivals(context: &Context, row: &StandbyRow) -> Result<(), Declined> {
    let volumes = &context.storage.volumes;
    for volume in row.volumes.keys() {
        let status = volumes.status(&row.node, volume, &row.home).await.map_err(Declined::of)?;
        let name = volume.clone();
        let home = row.home.clone();
        let is_of_other =
            move |own: &StandbyRow| own.home != home && own.copy.is_some() && own.volumes.contains_key(&name);
        if status.has_arrived {
            remove_arrival(volumes, volume, &row.home).await.map_err(Declined::of)?;
        } else if status.is_taken && !query(context, move |core, _| core.own_standby_rows().any(is_of_other)).await? {
            // It would block a promotion, and its source may have forgotten it.
            set_arrival_aside(&context.mesh, &volumes.engine, volume, volume).await.map_err(Declined::of)?;
        }
    }
    Ok(())
}

async fn shadow_moment(context: &Context, row: &StandbyRow) -> Result<Option<Ms>, Declined> {
    let engine = context.engine();
    let id = shadow_id(row);
    blocking(move || engine.shadow_moment(&id)).await.map_err(Declined::of)
}

/// Returns the recorded `copy` of `row` as the disk has it: in a shadow, or in the volumes that the
/// last pass of a move has made of that.
async fn stored_copy(context: &Context, row: &StandbyRow, copy: &StandbyCopy) -> Result<Option<StandbyCopy>, Declined> {
    if let Some(moment_ms) = shadow_moment(context, row).await? {
        return Ok(Some(copy.older_by(copy.moment_ms.unwrap_or(0).saturating_sub(moment_ms))));
    }
    let mut created_ms = Ms::MAX;
    for volume in row.volumes.keys() {
        let status = context.storage.volumes.status(&row.node, volume, &row.home).await.map_err(Declined::of)?;
        let engine = context.engine();
        let name = volume.clone();
        match blocking(move || engine.volume_details(&name)).await.map_err(Declined::of)? {
            Some(details) if status.has_arrived => created_ms = created_ms.min(details.created_ms),
            _ => return Ok(None),
        }
    }
    Ok(Some(copy.older_by(copy.as_of_ms.saturating_sub(created_ms))))
}

/// Returns this node's copies that are not being promoted. A node that has just started may not
/// know yet that a home is back or has lost its data, so it gets none.
fn held(core: &Core) -> Vec<StandbyRow> {
    let unfinished = core.unfinished_promotions();
    let is_held = |row: &&StandbyRow| !row.is_of_home() && unfinished.iter().all(|each| each.row != **row);
    core.own_standby_rows().filter(|row| core.is_current() && is_held(row)).cloned().collect()
}

/// Compares the recorded copies with the disk.
pub(super) async fn compare(mut controller: Controller, context: Arc<Context>) {
    controller.needs(Stage::Settled);
    controller.on(context.handle.version.subscribe()).batched(COMPARE_EVERY);
    loop {
        controller.next().await;
        let pass = async {
            let rows = query(&context, |core, _| held(core)).await?;
            for row in &rows {
                if let Err(error) = correct(&context, row).await {
                    tracing::warn!("failed to look for a standby copy on the disk: {error}");
                }
            }
            Ok(if rows.is_empty() { Next::OnWake } else { Next::After(COMPARE_EVERY) })
        };
        controller.done(pass.await);
    }
}

/// Corrects a row whose copy is missing from the disk, or older there. Without a home that can send
/// it again, a missing copy keeps its row, because its disk may only be unmounted.
async fn correct(context: &Context, row: &StandbyRow) -> Result<(), Declined> {
    let Some(recorded) = &row.copy else { return Ok(()) };
    // The first look has no turn, because other work must not wait for a hung disk.
    if stored_copy(context, row, recorded).await? == row.copy {
        return Ok(());
    }
    let _turn = context.state.standbys.lock().await;
    let same = row.clone();
    let can_renew = query(context, move |core, _| held(core).contains(&same).then(|| core.can_renew(&same))).await?;
    let copy = stored_copy(context, row, recorded).await?;
    if copy == row.copy || !can_renew.is_some_and(|can_renew| can_renew || copy.is_some()) {
        return Ok(());
    }
    let state = if copy.is_some() { "older than recorded" } else { "gone, or a container has used it" };
    for volume in row.volumes.keys() {
        journal::fault("volume", Subject::Volume(volume), &format!("its standby copy on this node is {state}"));
    }
    publish(context, &StandbyRow { copy, ..row.clone() }).await
}

/// The work that the scheduler's state asks for.
struct Work {
    unfinished: Vec<UnfinishedPromotion>,
    /// This node's copies, each with the automatic promotion that is due.
    copies: Vec<(StandbyRow, Option<Result<Promotion, PromotionError>>)>,
    obsolete: Vec<StandbyRow>,
    has_rows: bool,
}

fn work(core: &Core, now: Ms) -> Work {
    let with_promotion = |row: StandbyRow| {
        let due = core.automatic_promotion(&row, now);
        (row, due)
    };
    Work {
        unfinished: core.unfinished_promotions(),
        copies: held(core).into_iter().map(with_promotion).collect(),
        obsolete: if core.is_current() { core.obsolete_standbys() } else { Vec::new() },
        has_rows: core.own_standby_rows().next().is_some(),
    }
}

/// Looks after this node's copies. A failed step holds up only its own copy.
pub(super) async fn run(mut controller: Controller, context: Arc<Context>) {
    // The time of each recent failure, by the key of the copy.
    let mut failed: BTreeMap<String, Instant> = BTreeMap::new();
    // A starting node may lack the later copies, which show that a promotion has ended.
    controller.needs(Stage::Settled);
    controller.on(context.handle.version.subscribe()).paced(ROUND, 1);
    loop {
        controller.next().await;
        let pass = async {
            let context = &*context;
            let mut turn = context.state.standbys.lock().await;
            let Work { unfinished, copies, obsolete, has_rows } = query(context, work).await?;
            turn.prune(|id| unfinished.iter().any(|each| shadow_id(&each.row) == *id));
            failed.retain(|_, since| since.elapsed() < RETRY);
            let mut results = Vec::new();
            for (row, due) in copies {
                if !failed.contains_key(&row.key()) {
                    results.push((row.key(), promote_if_due(context, row, due).await));
                }
            }
            for promotion in unfinished {
                if !failed.contains_key(&promotion.row.key()) {
                    results.push((promotion.row.key(), finish(context, &mut turn, promotion).await.map(drop)));
                }
            }
            for row in obsolete {
                if !failed.contains_key(&row.key()) && !turn.contains(&shadow_id(&row)) {
                    results.push((row.key(), remove(context, &row).await));
                }
            }
            drop(turn);
            for (key, result) in results {
                if let Err(error) = result {
                    tracing::warn!("failed to update a standby copy: {error}");
                    failed.insert(key, Instant::now());
                }
            }
            Ok(next_pass(has_rows))
        };
        controller.done(pass.await);
    }
}

async fn remove(context: &Context, row: &StandbyRow) -> Result<(), Declined> {
    if !row.is_of_home() {
        context.storage.volumes.drop_shadow(&row.node, &shadow_id(row)).await.map_err(Declined::of)?;
    }
    VOLUME_STANDBYS.delete(&row_id(context, row)).apply(&context.mesh).await.map_err(Declined::of)?;
    let key = row.key();
    context.wait_until(move |core| core.own_standby_rows().all(|own| own.key() != key)).await;
    Ok(())
}

/// Promotes a copy automatically, or publishes the reason why not.
async fn promote_if_due(
    context: &Context,
    row: StandbyRow,
    due: Option<Result<Promotion, PromotionError>>,
) -> Result<(), Declined> {
    let problem = match due {
        None => None,
        Some(Err(error)) => Some(error.to_string()),
        Some(Ok(plan)) => {
            let decided = decide(context, &plan, &Call::of_controller("standby").actor, true).await;
            decided.err().map(|error| error.to_string())
        }
    };
    if problem.is_none() && row.problem.is_none() {
        return Ok(());
    }
    // The attempt may have corrected the age of the copy.
    let row = stored_row(context, &row).await?.unwrap_or(row);
    publish(context, &StandbyRow { problem: problem.map(|text| brief(&text)), ..row }).await
}

/// Promotes this node's copy of a volume. Succeeds if that has already happened.
pub(super) async fn promote_by_hand(
    context: &Context,
    volume: String,
    slot: u32,
    actor: Actor,
) -> Result<(), Declined> {
    let mut turn = context.state.standbys.lock().await;
    let node = me(context);
    let name = volume.clone();
    let plan = query(context, move |core, now| match core.home(&volume, slot) {
        Some(home) if home.node == node && home.is_promoted() => Ok(None),
        _ => core.promotion(&volume, Some(slot), now).map(Some),
    });
    let decline = |error: PromotionError| match error.is_undecided() {
        true => Declined::Early(error.to_string()),
        false => Declined::Disputed(error.to_string()),
    };
    if let Some(plan) = plan.await?.map_err(decline)? {
        decide(context, &plan, &actor, false).await?;
        // From now on, a problem in the row is one of the installation.
        publish(context, &StandbyRow { problem: None, ..plan.holder }).await?;
    }
    for promotion in query(context, |core, _| core.unfinished_promotions()).await? {
        if promotion.row.volumes.contains_key(&name) && !finish(context, &mut turn, promotion).await? {
            let text = "the copy is promoted and still being installed; see `shoal volume ls`";
            return Err(Declined::Early(text.to_owned()));
        }
    }
    Ok(())
}

/// Makes this node the home of the volumes in `plan`. With `is_bounded`, only within `max_loss`.
async fn decide(context: &Context, plan: &Promotion, actor: &Actor, is_bounded: bool) -> Result<(), Declined> {
    let node = me(context);
    let id = shadow_id(&plan.holder);
    for volume in &id.volumes {
        if context.storage.volumes.status(&node, volume, &id.source).await.map_err(Declined::of)?.is_taken {
            return Err(Declined::of(format!("its node has another volume {volume}; remove that: shoal volume rm")));
        }
    }
    let stored = stored_copy(context, &plan.holder, &plan.copy).await?;
    let Some(stored) = stored.filter(|_| plan.holder.node == node) else {
        return Err(Declined::of(COPY_MISSING));
    };
    if stored != plan.copy {
        publish(context, &StandbyRow { copy: Some(stored), ..plan.holder.clone() }).await?;
        return Err(Declined::of("the copy is older than recorded, so more writes are lost; repeat the command"));
    }
    let changes = match &plan.lease {
        Some((service, _)) => {
            // Elections can take longer than one call to this node, so the caller asks again.
            let late = |_| Declined::Early("the group for locks does not answer; see `shoal lock status`".to_owned());
            timeout(LEDGER_WITHIN, record(context, service, plan, is_bounded)).await.map_err(late)??
        }
        None if is_bounded => return Err(Declined::of("the service has no lease")),
        None => promote_now(context, plan),
    };
    if changes.iter().any(|(_, after)| after.node != node) {
        for (before, after) in &changes {
            replace_home(context, actor, before, after).await?;
        }
        return Err(Declined::of("another copy was promoted before; see `shoal volume ls`"));
    }
    for (before, after) in &changes {
        replace_home(context, actor, before, after).await?;
        let since = rfc3339(plan.copy.as_of_ms.saturating_mul(1_000_000));
        let text = format!("its standby was promoted by {}; the writes since {since} are given up", actor.who);
        journal::fault("volume", Subject::Volume(&before.volume), &text);
    }
    Ok(())
}

/// Returns each home record with its successor. The stated loss ends now, so a lease must have
/// ended before.
fn promote_now(context: &Context, plan: &Promotion) -> Vec<(VolumeHome, VolumeHome)> {
    let now = context.clock.unix_ms();
    plan.homes.iter().map(|home| (home.clone(), promoted(home, &me(context), now))).collect()
}

/// Records a promotion in the consensus group once the lease is free. Returns the changes of the
/// home records, which are those of an earlier attempt if that was recorded, and none if an
/// automatic promotion is no longer due.
async fn record(
    context: &Context,
    service: &str,
    plan: &Promotion,
    is_bounded: bool,
) -> Result<Vec<(VolumeHome, VolumeHome)>, Declined> {
    let ledger = Ledger::read(context, service).await?;
    let recorded = ledger.replacements(&plan.homes);
    if !recorded.is_empty() {
        return Ok(recorded);
    }
    // The clock is read after the lease was seen free, so every lost write came before.
    if is_bounded {
        // The group may have answered only because the home is back.
        let row = plan.holder.clone();
        let Some(fresh) = query(context, move |core, now| core.automatic_promotion(&row, now)).await? else {
            return Ok(Vec::new());
        };
        let fresh = fresh.map_err(Declined::of)?;
        if fresh.homes != plan.homes {
            return Ok(Vec::new());
        }
        fresh.check_loss(boot(), uptime_ms()).map_err(Declined::of)?;
    }
    if let Some(holder) = &ledger.lease_holder {
        return Err(Declined::Early(format!("{holder} still has the lease, and the promotion waits for its end")));
    }
    let changes = promote_now(context, plan);
    ledger.record_promotion(context, changes.iter().map(|(_, after)| after.clone()).collect()).await?;
    Ok(changes)
}

/// Turns a promoted copy into volumes. Returns false while that goes on in the background.
async fn finish(
    context: &Context,
    installations: &mut Installations,
    promotion: UnfinishedPromotion,
) -> Result<bool, Declined> {
    let UnfinishedPromotion { row, older, unchanged, loss } = promotion;
    let actor = Call::of_controller("standby").actor;
    for home in &unchanged {
        replace_home(context, &actor, home, &promoted(home, &row.node, context.clock.unix_ms())).await?;
    }
    for row in &older {
        remove(context, row).await?;
    }
    let id = shadow_id(&row);
    let install = {
        let volumes = context.storage.volumes.clone();
        let row = row.clone();
        async move {
            volumes.cut_off(&row.home);
            volumes.install_shadow(&row.node, &shadow_id(&row)).await
        }
    };
    let Some(installed) = installations.outcome(&id, install).await else { return Ok(false) };
    if let Err(error) = installed.map_err(Declined::of) {
        publish(context, &StandbyRow { problem: Some(brief(&error.to_string())), ..row }).await?;
        return Err(error);
    }
    losses::record(context, &loss).await.map_err(Declined::of)?;
    remove(context, &row).await.map(|()| true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_only_copy_is_deleted_neither_without_need_nor_in_vain() {
        assert_eq!([50, 51, 110, 111].map(|needed| makes_space(60, needed, 50)), [false, true, true, false]);
    }
}
