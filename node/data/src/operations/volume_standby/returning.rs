//! Confirms that this node is still the home before a replica starts, and renames the volumes for
//! which it no longer is. Also records the loss if another node's claim has won against its own.

use super::ledger::Ledger;
use super::{Declined, ROUND, ReadHomes, ask, next_pass, query, replace_home, within};
use crate::Context;
use base::controller::{Controller, Failure};
use base::journal::{self, Subject};
use base::tables::shared::VOLUME_HOMES;
use futures::StreamExt as _;
use host::blocking;
use operation::{Call, losses};
use p2p::mesh::Resolve;
use p2p::table;
use scheduler::core::volume_standby::{Confirmation, Superseded, supersedes};
use scheduler::core::{Core, Event};
use service::{LIST_MAX, NodeId, StandbyOrigin, VolumeHome};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use storage::volumes::homes::is_older;

/// Maximum time that one node, or the consensus group, may take to answer.
const ANSWER_WITHIN: Duration = Duration::from_secs(3);
/// Number of nodes that are asked at a time.
const ASKED_MAX: usize = 16;

/// A node's version of a home record, and the origin of the newest copy that it knows of.
pub(super) type Version = (VolumeHome, Option<StandbyOrigin>);

/// Keeps this node from using the volumes whose home it no longer is.
pub(super) async fn run(mut controller: Controller, context: Arc<Context>) {
    // The superseded volumes that this process has dealt with.
    let mut done: Vec<Superseded> = Vec::new();
    // Replicas wait for the next pass.
    controller.retry_max(ROUND);
    controller.on(context.handle.version.subscribe()).paced(ROUND, 1);
    controller.on_table(&context.mesh, table::Table::CONFLICT).on_table(&context.mesh, table::Table::VOLUME_HOME);
    loop {
        controller.next().await;
        let pass = async {
            let work = |core: &Core, _| (core.confirmations(), core.superseded_volumes(), core.is_current());
            let (confirmations, mut superseded, is_current) = query(&context, work).await?;
            done.retain(|volume| superseded.contains(volume));
            superseded.retain(|volume| !done.contains(volume));
            let has_restored = restore_promotions(&context).await;
            let recorded = resolve_conflicts(&context).await;
            let has_work = has_restored || !confirmations.is_empty() || !superseded.is_empty();
            futures::future::join_all(confirmations.iter().map(|confirmation| confirm(&context, confirmation))).await;
            for volume in superseded.into_iter().filter(|_| is_current) {
                let engine = context.engine();
                let old = volume.clone();
                match blocking(move || engine.set_aside(&old)).await {
                    Ok(true) => done.push(volume),
                    Ok(false) => {}
                    Err(error) => {
                        let text = format!("failed to rename the old copy on this node: {error}");
                        journal::fault("volume", Subject::Volume(&volume.volume), &text);
                        // The data stays unused under its name. The next node process tries again.
                        done.push(volume);
                    }
                }
            }
            recorded.map(|()| next_pass(has_work))
        };
        controller.done(pass.await);
    }
}

/// Rewrites promotions that an outdated record has overwritten. Returns false if there are none.
async fn restore_promotions(context: &Context) -> bool {
    let records = query(context, |core, _| core.outdated_homes()).await.unwrap_or_default();
    for (outdated, right) in &records {
        // The next pass repeats a failed write.
        let _ = replace_home(context, &Call::of_controller("standby").actor, outdated, right).await;
    }
    !records.is_empty()
}

/// Resolves the conflicts in which a record that this node wrote has lost. A lost claim is a loss
/// of data. There is nothing to choose if a promotion has replaced the record, or if it is back.
async fn resolve_conflicts(context: &Context) -> Result<(), Failure> {
    for conflict in context.mesh.conflicts().await? {
        let is_own = matches!(conflict.lost.version, table::Version::Shared { writer, .. } if writer == context.id());
        let Some(lost) = VOLUME_HOMES.parse(&conflict.lost).ok().filter(|_| is_own) else { continue };
        let now = context.clock.unix_ms();
        let current = conflict.stands.as_ref().and_then(|row| VOLUME_HOMES.parse(row).ok());
        let is_settled = current.is_some_and(|current| current == lost || supersedes(&current, &lost));
        let loss = context.query(move |core, _| core.lost_claim(&lost, now)).await?;
        if let Some(loss) = &loss {
            losses::record(context, loss).await?;
        }
        if is_settled || loss.is_some() {
            let actor = Call::of_controller("standby").actor;
            context.mesh.resolve_conflict(&conflict.id, Resolve::KeepCurrent, actor).await?;
        }
    }
    Ok(())
}

/// Returns this node's home records with the given keys.
pub(super) async fn homes(context: &Context, keys: Vec<String>) -> Result<Vec<Version>, Declined> {
    // A promotion that is under way ends first.
    let _turn = context.state.standbys.lock().await;
    let mut homes = Vec::new();
    for key in keys.into_iter().take(LIST_MAX) {
        let entry = VOLUME_HOMES.entry(&context.mesh, &key).await.map_err(Declined::of)?;
        homes.extend(entry.value.map_err(Declined::of)?);
    }
    let read = move |core: &Core, _| -> Vec<Version> {
        // The scheduler still knows a promotion that the asking node's record has just overwritten.
        let known = homes.iter().filter_map(|home| core.home(&home.volume, home.slot));
        homes.iter().chain(known).map(|home| (home.clone(), core.newest_origin(home))).collect()
    };
    query(context, read).await
}

/// Lets the instance start if no promotion has replaced this node, and no copy is newer than its
/// volumes. Otherwise the instance ends as soon as the new rows arrive.
async fn confirm(context: &Arc<Context>, confirmation: &Confirmation) {
    if peers_agree(context, confirmation).await
        && within(ANSWER_WITHIN, ledger_agrees(context, confirmation)).await == Ok(true)
    {
        context.handle.event(Event::HomeConfirmed(confirmation.instance.clone())).await;
    }
}

async fn peers_agree(context: &Arc<Context>, confirmation: &Confirmation) -> bool {
    let keys: Vec<String> = confirmation.homes.iter().map(|home| VolumeHome::key(&home.volume, home.slot)).collect();
    let question = |peer: NodeId| {
        let request = ReadHomes { keys: keys.clone() };
        async move { (within(ANSWER_WITHIN, ask(context, &peer, request)).await, peer) }
    };
    // The holders come first, so that none of them is passed over for quicker nodes.
    let mut answers = futures::stream::iter(confirmation.peers.clone()).map(question).buffered(ASKED_MAX);
    let mut agreed = BTreeSet::new();
    while let Some((answer, peer)) = answers.next().await {
        let Ok(theirs) = answer else { continue };
        for (later, newest) in &theirs {
            for mine in confirmation.homes.iter().filter(|mine| mine.volume == later.volume) {
                // A peer that has missed a move still knows the copy of the earlier home.
                let newest = newest.filter(|newest| newest.since_ms >= mine.since_ms);
                if supersedes(later, mine) || is_older(&context.storage.volumes.engine, &mine.volume, newest).await {
                    return false;
                }
            }
        }
        agreed.insert(peer);
        if !confirmation.holders.is_empty() && confirmation.holders.is_subset(&agreed) {
            break;
        }
    }
    confirmation.is_enough(&agreed)
}

async fn ledger_agrees(context: &Context, confirmation: &Confirmation) -> Result<bool, Declined> {
    let Some(service) = &confirmation.single else { return Ok(true) };
    let ledger = Ledger::read(context, service).await?;
    let replacements = ledger.replacements(&confirmation.homes);
    if replacements.is_empty() {
        return ledger.record_start(context, &confirmation.instance).await.map(|()| true);
    }
    // The holder has failed after it recorded its promotion.
    for (before, after) in &replacements {
        replace_home(context, &Call::of_controller("standby").actor, before, after).await?;
    }
    Ok(false)
}
