//! Moves volumes from this node to other nodes.
//!
//! A move is requested by setting a target node in the volume's replicated ownership record,
//! [`VolumeHome`]. This node copies the data while the replicas run, and then clears `is_copying`,
//! which stops them. It sends the last difference, records the target as the new owner, and finally
//! renames its old local copy. So the recorded owner always has the complete volume.
//!
//! Each step is derived from the records and the disk, so a move resumes after a crash. A move that
//! keeps failing ends the drain, so that the replica runs here again.

mod transfer;

use super::error::VolumeError;
use super::homes::{gone_to, is_data_missing, is_named, is_older, is_standby_here, replace, set_arrival_aside};
use super::{COPIED_TO, Volumes, hold};
use base::Clock;
use base::controller::{Controller, Next, Stage};
use base::journal::{self, Subject};
use base::tables::shared::{NODE_POLICIES, VOLUME_HOMES};
use cluster::{Handle, Startup, policy};
use host::blocking;
use p2p::membership::Liveness;
use scheduler::core::Core;
use scheduler::relocate;
use service::{Availability, MoveFailure, NodeId, NodePolicy, VolumeHome};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};
use transfer::{Phase, Route, Transfers};

/// Bounds of the polling interval while volume moves are in progress. It starts short after each
/// step, because the end of a container must be noticed at once.
const POLL_MIN: Duration = Duration::from_millis(10);
const POLL_MAX: Duration = Duration::from_millis(500);
/// Delay before retrying a failed step of a volume move.
const AGAIN_AFTER: Duration = Duration::from_secs(5);
/// Number of failed attempts after which a move is given up.
const ATTEMPTS_MAX: u32 = 3;
/// How long to wait before cancelling a volume move because this node is not marked as draining.
/// The move request and the drain setting are replicated separately, and the request may arrive
/// first.
const ROWS_WITHIN: Duration = Duration::from_secs(5);
/// Interval between two searches for the volumes that cancelled moves have left on this node.
const SWEEP_EVERY: Duration = Duration::from_secs(10);
/// The text inserted into the name of a volume's old local copy after the volume has moved to
/// another node, as in `data.moved-2026-12-20`.
const RETIRED: &str = ".moved-";
/// Prefix of a copy operation's id if the copy is part of a volume move.
pub const MOVE: &str = "move/";

/// The node components used by the tasks that move and check volumes.
#[derive(Clone)]
pub(crate) struct Context {
    pub(crate) handle: Handle,
    pub(crate) volumes: Volumes,
    pub(crate) clock: Clock,
    pub(crate) me: NodeId,
}

/// The ownership records of one local volume: one per service replica that uses it.
type Homes = Vec<VolumeHome>;
/// The target node and the records of each volume that should move off this node.
type Moving = BTreeMap<String, (NodeId, Homes)>;

/// Returns the id of the copy operation that moves a volume away from the node `source`.
#[must_use]
pub fn copy_id(volume: &str, source: &NodeId) -> String {
    format!("{MOVE}{volume}/{source}")
}

/// Deletes the copy of `volume` that a cancelled move from `source` has left on this node.
pub async fn remove_arrival(volumes: &Volumes, volume: &str, source: &NodeId) -> Result<(), VolumeError> {
    if !is_named(&volumes.mesh, volume, &NodeId::new(volumes.mesh.id())).await? {
        let engine = Arc::clone(&volumes.engine);
        let name = volume.to_owned();
        let copy = copy_id(volume, source);
        blocking(move || engine.discard_arrival(&name, Some(&copy))).await?;
    }
    Ok(())
}

/// Starts moving volumes, and cleaning up after cancelled moves.
pub(super) fn start(node: &mut Startup, context: Context) {
    node.control("arrival sweeper", |controller| sweep_arrivals(controller, context.clone()));
    node.control("volume mover", |controller| move_volumes(controller, context));
}

/// Carries out the requests to move volumes off this node.
async fn move_volumes(mut controller: Controller, context: Context) {
    let mut moves = Moves::default();
    // The requests of the last pass, and the time of their last change or finished transfer.
    let mut last_change: Option<(Moving, Instant)> = None;
    // True if no volume is held for a move. An earlier process may have left some.
    let mut is_clean = false;
    // A move may have been cancelled or finished while this node was down.
    controller.needs(Stage::Settled);
    controller.on_record(&context.volumes.mesh, &VOLUME_HOMES);
    // The replicas are stopped during the last steps of a move.
    let mut ended = moves.transfers.ended.subscribe();
    controller.on(ended.clone()).batched(Duration::ZERO);
    loop {
        controller.next().await;
        let pass = async {
            let moving = leaving(VOLUME_HOMES.values(&context.volumes.mesh).await?, &context.me);
            discard_given_up(&context, &moving);
            moves.advance_all(&context, &moving).await;
            let is_settled = (is_clean && moving.is_empty()) || settle(&context, &moving).await;
            is_clean = is_settled && moving.is_empty();
            let has_ended = ended.borrow_and_update().has_changed();
            last_change.take_if(|(before, _)| has_ended || *before != moving);
            let (_, changed) = last_change.get_or_insert_with(|| (moving, Instant::now()));
            let pause = if is_settled { (changed.elapsed() / 20).clamp(POLL_MIN, POLL_MAX) } else { AGAIN_AFTER };
            Ok(if is_clean { Next::OnWake } else { Next::Within(pause) })
        };
        controller.done(pass.await);
    }
}

/// Returns true if no container may start with a moving volume.
fn is_held(homes: &Homes) -> bool {
    homes.iter().any(VolumeHome::is_handing_over)
}

/// Asks the targets of cancelled moves to delete the volumes that have already arrived.
fn discard_given_up(context: &Context, moving: &Moving) {
    for (id, copy) in context.volumes.copies.given_up(&moving.keys().collect()) {
        let volumes = context.volumes.clone();
        context.volumes.tasks.spawn("volume discard", async move {
            // Ignore errors: at worst, an unused volume remains there.
            if !is_named(&volumes.mesh, &copy.volume, &copy.to).await.unwrap_or(true) {
                drop(volumes.discard(&copy.to, copy.volume, id).await);
            }
        });
    }
}

/// Renames the volumes that cancelled moves have left on this node. A source that has died asks for
/// no deletion.
async fn sweep_arrivals(mut controller: Controller, context: Context) {
    // Two passes must find a volume, because it can arrive before the record of its move.
    let mut found: BTreeSet<String> = BTreeSet::new();
    loop {
        controller.next().await;
        let pass = async {
            let Volumes { mesh, engine, .. } = &context.volumes;
            let before = std::mem::take(&mut found);
            let foreign = context.handle.query(|core, _| core.foreign_volumes()).await.unwrap_or_default();
            let host = Arc::clone(engine);
            let is_local = move |volume: &String| !volume.starts_with('/') && host.has_volume(volume).unwrap_or(false);
            found = host::spawn_blocking(move || BTreeSet::from_iter(foreign.into_iter().filter(is_local))).await?;
            for volume in &found & &before {
                if is_standby_here(mesh, &volume).await? {
                    continue;
                }
                if let Err(error) = set_arrival_aside(mesh, engine, &volume, &volume).await {
                    tracing::warn!("failed to rename the unused copy of volume {volume}: {error}");
                }
            }
            Ok(if found.is_empty() { Next::Every(SWEEP_EVERY) } else { Next::After(SWEEP_EVERY) })
        };
        controller.done(pass.await);
    }
}

/// The state of the moves that is not in the table.
#[derive(Default)]
struct Moves {
    transfers: Transfers,
    /// The number of failed attempts of each move, and the time of the last one.
    failures: BTreeMap<Route, (u32, Instant)>,
    /// The time since which this node has had moves without being drained.
    undrained_since: Option<Instant>,
}

impl Moves {
    async fn advance_all(&mut self, context: &Context, moving: &Moving) {
        let groups = groups(context, moving).await;
        self.transfers.keep_only(context, &groups.keys().cloned().collect());
        self.failures.retain(|route, _| groups.contains_key(route));
        let is_undrained = !groups.is_empty() && !is_draining(context, &context.me).await;
        self.undrained_since = is_undrained.then(|| self.undrained_since.unwrap_or_else(Instant::now));
        for (route, group) in &groups {
            if !group.iter().all(|departure| is_held(departure.homes)) {
                self.transfers.undo_final(route);
            }
            if self.failures.get(route).is_some_and(|(_, at)| at.elapsed() < AGAIN_AFTER) {
                continue;
            }
            let Err(error) = self.advance(context, route, group).await else { continue };
            let subject = || Subject::Volume(group[0].volume);
            journal::fault("volume", subject(), &format!("failed to move the volume: {error}"));
            // A failed write may have changed the home of some volumes. The rest must follow.
            let is_counted = !matches!(error, VolumeError::Home { .. });
            let count = self.failures.get(route).map_or(0, |(count, _)| *count) + u32::from(is_counted);
            self.failures.insert(route.clone(), (count, Instant::now()));
            if count >= ATTEMPTS_MAX
                && let Err(error) = give_up(context, group, &error).await
            {
                journal::fault("volume", subject(), &format!("failed to cancel the move: {error}"));
            }
        }
    }

    /// Advances the move of volumes that are used together. Their homes change only when all have
    /// arrived, so that a failure does not leave them on two nodes.
    async fn advance(&mut self, context: &Context, route: &Route, group: &[Departure<'_>]) -> Result<(), VolumeError> {
        let rows = || group.iter().flat_map(|departure| departure.homes);
        let is_stopping = rows().any(VolumeHome::is_handing_over);
        for departure in group {
            if !is_here(context, departure).await? {
                return Ok(());
            }
        }
        let needs_drain = !rows().any(|home| home.moving_to.is_some() && home.needs_no_drain);
        if let Some(since) = self.undrained_since.filter(|_| needs_drain) {
            return if since.elapsed() < ROWS_WITHIN { Ok(()) } else { cancel(context, group).await };
        }
        let target = name_of_living(context, &route.to).await?;
        if is_draining(context, &route.to).await {
            return Err(VolumeError::TargetDrained);
        }
        if rows().any(|home| home.moving_to.is_some() && home.is_copying) {
            if is_stopping || self.transfers.poll(context, route, Phase::Copy)? {
                for departure in group {
                    write(context, departure.homes, |home| VolumeHome { is_copying: false, ..home.clone() }).await?;
                }
            }
            return Ok(());
        }
        if let Some(reason) = hold_all(context, route, &target).await? {
            self.transfers.undo_final(route);
            drop(transfer::show(context, route, 0, Some(reason)));
        } else if self.transfers.poll(context, route, Phase::Final)? {
            hand_over(context, group, &target).await?;
        }
        Ok(())
    }
}

/// Returns the volumes that should move off this node, each with its target node and ownership
/// records. Replicas that share a volume move together, even if only one replica's record has a
/// target so far.
fn leaving(all: Vec<VolumeHome>, me: &NodeId) -> Moving {
    let here: Homes = all.into_iter().filter(|home| home.home() == Some(me)).collect();
    let mut moving = Moving::new();
    for home in &here {
        if let Some(to) = &home.moving_to {
            moving.entry(home.volume.clone()).or_insert_with(|| (to.clone(), Vec::new()));
        }
    }
    for home in here {
        if let Some((_, homes)) = moving.get_mut(&home.volume) {
            homes.push(home);
        }
    }
    moving
}

/// Returns true if the ownership records show that the volume has moved from this node to another.
/// Returns false if an operator abandoned this node's copy instead, because that data was never
/// transferred.
fn has_moved(all: Vec<VolumeHome>, volume: &str, me: &NodeId) -> bool {
    let of_it: Vec<VolumeHome> = all.into_iter().filter(|home| home.volume == volume).collect();
    let is_here = |home: &VolumeHome| home.node == *me || home.left.contains(me);
    !of_it.iter().any(is_here) && of_it.iter().any(|home| home.home().is_some())
}

/// A volume that is moving off this node.
struct Departure<'a> {
    volume: &'a str,
    to: &'a NodeId,
    homes: &'a Homes,
}

/// Groups the moving volumes that replicas use together.
async fn groups<'a>(context: &Context, moving: &'a Moving) -> BTreeMap<Route, Vec<Departure<'a>>> {
    if moving.is_empty() {
        return BTreeMap::new();
    }
    let me = context.me.clone();
    let query = move |core: &Core, _| -> Vec<BTreeSet<String>> {
        let slots = core.slots_with_data(&me);
        let groups = relocate::groups(&slots);
        groups.iter().map(|group| group.iter().flat_map(|slot| slot.volumes.clone()).collect()).collect()
    };
    let sets = context.handle.query(query).await.unwrap_or_default();
    let mut groups: BTreeMap<_, Vec<Departure<'a>>> = BTreeMap::new();
    for (volume, (to, homes)) in moving {
        let set = sets.iter().position(|set| set.contains(volume));
        groups.entry((set, to)).or_default().push(Departure { volume, to, homes });
    }
    let with_route = |((_, to), group): ((_, &NodeId), Vec<Departure<'a>>)| {
        (Route { volumes: group.iter().map(|departure| departure.volume.to_owned()).collect(), to: to.clone() }, group)
    };
    groups.into_iter().map(with_route).collect()
}

/// Returns true if this node has the volume's data. If the data has moved already, corrects the
/// outdated records instead.
async fn is_here(context: &Context, departure: &Departure<'_>) -> Result<bool, VolumeError> {
    let &Departure { volume, homes, .. } = departure;
    let Volumes { mesh, engine, .. } = &context.volumes;
    let host = Arc::clone(engine);
    let name = volume.to_owned();
    let records = homes.clone();
    let newest = move |core: &Core, _| records.iter().filter_map(|home| core.newest_origin(home)).max();
    let newest = context.handle.query(newest).await.flatten();
    if blocking(move || host.has_volume(&name)).await?
        && !is_data_missing(engine, volume).await?
        && !is_older(engine, volume, newest).await
    {
        return Ok(true);
    }
    let since = homes.iter().map(|home| home.since_ms).max().unwrap_or(0);
    let node = gone_to(mesh, engine, volume, since).await?;
    let node = node.ok_or_else(|| VolumeError::Missing { volume: volume.to_owned() })?;
    let now = context.clock.unix_ms();
    write(context, homes, |home| arrived(home, Some(&node), now)).await.map(|()| false)
}

async fn cancel(context: &Context, group: &[Departure<'_>]) -> Result<(), VolumeError> {
    for &Departure { volume, homes, .. } in group {
        journal::note("volume", Subject::Volume(volume), "its data stays on this node");
        write(context, homes, |home| arrived(home, None, 0)).await?;
    }
    Ok(())
}

async fn name_of_living(context: &Context, node: &NodeId) -> Result<String, VolumeError> {
    let member = context.volumes.mesh.members().await?.into_iter().find(|member| NodeId::new(member.id) == *node);
    let member = member.filter(|member| matches!(member.liveness, Liveness::Alive | Liveness::Suspect));
    Ok(member.ok_or(VolumeError::TargetDown)?.name)
}

/// Keeps new containers from using the volumes. Returns the reason why their data may still change.
async fn hold_all(context: &Context, route: &Route, target: &str) -> Result<Option<&'static str>, VolumeError> {
    let Volumes { engine, copies, .. } = &context.volumes;
    let mut reason = None;
    for volume in &route.volumes {
        if copies.is_read(volume).await {
            reason = Some("waits until another copy of it has finished");
        } else if hold(engine, volume, Some(target)).await? {
            reason = Some("waits until its containers have stopped");
        }
    }
    Ok(reason)
}

/// Makes the target the home of volumes that have arrived there.
async fn hand_over(context: &Context, group: &[Departure<'_>], target: &str) -> Result<(), VolumeError> {
    let now = context.clock.unix_ms();
    for &Departure { volume, to, homes } in group {
        write(context, homes, |home| arrived(home, Some(to), now)).await?;
        context.volumes.copies.forget(&copy_id(volume, &context.me));
    }
    for departure in group {
        // `settle` repeats this and reports a failure.
        let _ = retire(context, departure.volume, target).await;
    }
    Ok(())
}

async fn is_draining(context: &Context, node: &NodeId) -> bool {
    let (_, policy) = policy::read(&context.volumes.mesh, node).await;
    policy.is_some_and(|policy| policy.availability == Availability::Drain)
}

async fn name_of(context: &Context, node: &NodeId) -> String {
    let id = node.clone();
    context.handle.query(move |core, _| core.name_of(&id)).await.unwrap_or_else(|| node.to_string())
}

/// Ends this node's drain and records the cause, so that the replicas start here again.
async fn give_up(context: &Context, group: &[Departure<'_>], cause: &VolumeError) -> Result<(), VolumeError> {
    let mesh = &context.volumes.mesh;
    let policy = NODE_POLICIES.get(mesh, &context.me).await?;
    if let Some(policy) = policy.filter(|policy| policy.availability == Availability::Drain) {
        let active = NodePolicy { availability: Availability::Active, ..policy };
        NODE_POLICIES.put(&context.me, &active).apply(mesh).await?;
    }
    for &Departure { volume, to, homes } in group {
        let to = name_of(context, to).await;
        let failure = MoveFailure { to, message: cause.to_string(), at_ms: context.clock.unix_ms() };
        write(context, homes, |home| VolumeHome {
            moving_to: None,
            is_copying: false,
            move_failure: Some(failure.clone()),
            ..home.clone()
        })
        .await?;
        journal::fault("volume", Subject::Volume(volume), "gave up the move and made this node active again");
    }
    Ok(())
}

/// Renames this node's old copy of a volume that has moved to node `to`. If the replicated table
/// does not show the move as complete, unlocks the volume for local containers instead.
async fn retire(context: &Context, volume: &str, to: &str) -> Result<(), VolumeError> {
    let Volumes { mesh, engine, .. } = &context.volumes;
    let engine = Arc::clone(engine);
    let name = volume.to_owned();
    let to = to.to_owned();
    if !has_moved(VOLUME_HOMES.values(mesh).await?, volume, &context.me) {
        return Ok(blocking(move || engine.hold_volume(&name, None)).await.map(drop)?);
    }
    let kept = blocking(move || engine.retire_volume(&name, &to)).await?;
    journal::note("volume", Subject::Volume(volume), &format!("its data has moved; the old copy here is {kept}"));
    Ok(())
}

/// Applies `change` to a volume's ownership records, unless they have changed since they were read.
async fn write(
    context: &Context,
    homes: &Homes,
    change: impl Fn(&VolumeHome) -> VolumeHome,
) -> Result<(), VolumeError> {
    for before in homes {
        let home = change(before);
        let written = replace(Some(before.clone()), &home).apply(&context.volumes.mesh).await;
        written.map_err(|source| VolumeError::Home { volume: home.volume, source })?;
    }
    Ok(())
}

/// Returns the volume's ownership record updated for a completed move to node `to`, or for a
/// cancelled move if `to` is `None`.
fn arrived(home: &VolumeHome, to: Option<&NodeId>, now: u64) -> VolumeHome {
    match to {
        Some(to) => scheduler::home::moved(home, to, now),
        None => VolumeHome { moving_to: None, is_copying: false, ..home.clone() },
    }
}

/// Cleans up volumes that are still locked although no transfer is in progress, for example after a
/// crash. Each one is unlocked, or renamed if its move had completed. Returns false if any cleanup
/// failed.
async fn settle(context: &Context, moving: &Moving) -> bool {
    let Volumes { engine, copies, .. } = &context.volumes;
    let host = Arc::clone(engine);
    let Ok(held) = blocking(move || host.held_volumes()).await else { return false };
    let mut is_settled = true;
    for (volume, to) in held {
        if moving.get(&volume).is_some_and(|(_, homes)| is_held(homes)) || copies.is_read(&volume).await {
            continue;
        }
        let settled = if to.starts_with(COPIED_TO) {
            // This volume was locked for a copy, and a crash interrupted that copy. Copying does
            // not modify the source volume, so it only needs to be unlocked.
            hold(engine, &volume, None).await.map(drop).map_err(VolumeError::from)
        } else if volume.contains(RETIRED) {
            let engine = Arc::clone(engine);
            let name = volume.clone();
            blocking(move || engine.retire_volume(&name, &to)).await.map(drop).map_err(VolumeError::from)
        } else {
            retire(context, &volume, &to).await
        };
        if let Err(why) = settled {
            journal::fault(
                "volume",
                Subject::Volume(&volume),
                &format!("failed to release the volume, so containers cannot use it: {why}"),
            );
            is_settled = false;
        }
    }
    is_settled
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(volume: &str, slot: u32, node: &str, to: Option<&str>) -> VolumeHome {
        let home =
            serde_json::json!({"v": 1, "volume": volume, "slot": slot, "node": node, "moving_to": to, "since_ms": 1});
        serde_json::from_value(home).unwrap()
    }

    #[test]
    fn all_slots_of_a_volume_move_together_and_only_from_their_home() {
        let rows = vec![
            row("data", 0, "me", Some("n2")),
            row("data", 1, "me", None),
            row("data", 2, "n3", Some("n2")),
            row("logs", 0, "me", None),
        ];
        let moving = leaving(rows, &"me".into());
        assert_eq!(moving.keys().collect::<Vec<_>>(), ["data"]);
        let (to, homes) = &moving["data"];
        assert_eq!((to.as_str(), homes.len()), ("n2", 2));
        let done = arrived(&homes[0], Some(to), 9);
        assert_eq!((done.node.as_str(), done.moving_to, done.since_ms), ("n2", None, 9));
        let stays = arrived(&homes[0], None, 9);
        assert_eq!((stays.node.as_str(), stays.moving_to, stays.since_ms), ("me", None, 1));
    }

    #[tokio::test]
    async fn an_unreadable_record_may_name_this_node() {
        let folder = tempfile::tempdir().unwrap();
        let node = testnode::bare_node(folder.path()).await;
        replace(None, &row("data", 0, "n2", None)).apply(&node.mesh).await.unwrap();
        assert!(!is_named(&node.mesh, "data", &node.me).await.unwrap());
        node.mesh.put(VOLUME_HOMES.key("data/0"), b"{}".to_vec()).await.unwrap();
        assert!(is_named(&node.mesh, "data", &node.me).await.unwrap());
    }

    #[test]
    fn volume_has_moved_when_its_rows_name_only_other_nodes() {
        let moved = |rows: &[VolumeHome]| has_moved(rows.to_vec(), "data", &"me".into());
        let there = row("data", 0, "n2", None);
        assert!(moved(std::slice::from_ref(&there)));
        assert!(!moved(&[there, row("data", 1, "me", None)]), "another slot has its data here");
        assert!(moved(&[row("data", 0, "n3", None)]), "the volume moved on to a third node");
        assert!(!moved(&[row("logs", 0, "n2", None)]) && !moved(&[]));
        let mut given_up = row("data", 0, "n3", None);
        given_up.left.extend([NodeId::from("me")]);
        assert!(!moved(&[given_up]), "it may be the only copy");
    }
}
