//! Moves volumes from this node to other nodes.
//!
//! A move is requested by setting a target node in the volume's replicated ownership record,
//! [`VolumeHome`]. This node then copies the data, records the target as the new owner, and finally
//! renames its old local copy. This order ensures that the recorded owner always has the complete
//! volume.
//!
//! Each step is derived from the records and the disk, so a move resumes after a crash. A move that
//! keeps failing ends the drain, so that the replica runs here again.

use super::error::VolumeError;
use super::homes::{gone_to, homes, is_data_missing, is_named};
use super::{COPIED_TO, Copy, Volumes, hold};
use crate::cluster::policy;
use crate::journal::{self, Subject};
use crate::{Clock, Handle, blocking};
use client::view::CopyState;
use p2p::membership::Liveness;
use p2p::table::{Body, Key, Row, Table};
use scheduler::core::Core;
use scheduler::relocate;
use service::{Availability, MoveFailure, NodeId, NodePolicy, VolumeHome};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// Polling interval while volume moves are in progress.
const POLL_EVERY: Duration = Duration::from_millis(500);
/// Delay before retrying a failed step of a volume move.
const AGAIN_AFTER: Duration = Duration::from_secs(5);
/// Number of failed attempts after which a move is given up. The replica is down meanwhile.
const ATTEMPTS_MAX: u32 = 3;
/// How long to wait before cancelling a volume move because this node is not marked as draining.
/// The move request and the drain setting are replicated separately, and the request may arrive
/// first.
const ROWS_WITHIN: Duration = Duration::from_secs(5);
/// The text inserted into the name of a volume's old local copy after the volume has moved to
/// another node, as in `data.moved-2026-12-20`.
const RETIRED: &str = ".moved-";
/// Prefix of a copy operation's id if the copy is part of a volume move.
pub(crate) const MOVE: &str = "move/";

/// The node components used by the tasks that move and check volumes.
#[derive(Clone)]
pub(crate) struct Context {
    pub(crate) handle: Handle,
    pub(crate) volumes: Volumes,
    pub(crate) clock: Clock,
    pub(crate) me: NodeId,
}

/// The ownership records of one local volume, each as a raw table row and in parsed form. There is
/// one record per service replica that uses the volume.
type Homes = Vec<(Row, VolumeHome)>;

/// Returns the id of the copy operation that moves a volume away from the node `source`.
pub(super) fn copy_id(volume: &str, source: &NodeId) -> String {
    format!("{MOVE}{volume}/{source}")
}

/// Watches the replicated table for requests to move volumes off this node and carries them out,
/// until the node stops.
pub(crate) async fn follow(context: Context) {
    let mesh = &context.volumes.mesh;
    let Ok(mut changes) = mesh.watch(Table::VOLUME_HOME).await else { return };
    // Start with `true`, so that the first iteration cleans up any volume move that was interrupted
    // when the node process last exited.
    let mut unsettled = true;
    let mut failures = BTreeMap::new();
    loop {
        let Ok(rows) = mesh.rows_with(Table::VOLUME_HOME, "", true).await else { return };
        let moving = leaving(rows.clone(), &context.me);
        let mut pause = POLL_EVERY;
        for (id, copy) in context.volumes.copies.given_up(&moving.keys().collect()) {
            if !is_named(rows.clone(), &copy.volume, &copy.to) {
                let volumes = context.volumes.clone();
                // Ask the target of the cancelled move to delete its copy. Ignore errors: at worst,
                // an unused volume remains there.
                let discard = async move { drop(volumes.discard(&copy.to, copy.volume, id).await) };
                context.volumes.tasks.spawn("volume discard", discard);
            }
        }
        failures.retain(|volume: &String, _| moving.contains_key(volume));
        for group in groups(&context, &moving).await {
            let Err((volume, error)) = advance(&context, &group).await else { continue };
            journal::fault("volume", Subject::Volume(volume), &format!("failed to move the volume: {error}"));
            pause = AGAIN_AFTER;
            let count = failures.entry(volume.to_owned()).or_insert(0);
            // A failed write may have changed the home of some volumes. The rest must follow.
            *count += u32::from(!matches!(error, VolumeError::Home { .. }));
            if *count >= ATTEMPTS_MAX
                && let Err(error) = give_up(&context, &group, &error).await
            {
                journal::fault("volume", Subject::Volume(volume), &format!("failed to cancel the move: {error}"));
            }
        }
        let is_quiet = !unsettled && moving.is_empty();
        let is_settled = is_quiet || settle(&context, moving.keys().collect()).await;
        if !is_settled {
            pause = AGAIN_AFTER;
        }
        unsettled = !moving.is_empty() || !is_settled;
        let change =
            if unsettled { tokio::time::timeout(pause, changes.recv()).await.ok() } else { Some(changes.recv().await) };
        if matches!(change, Some(None)) {
            // The subscription to table changes was closed because this task fell behind. Subscribe
            // again.
            let Ok(again) = mesh.watch(Table::VOLUME_HOME).await else { return };
            changes = again;
        }
    }
}

/// Returns the volumes that should move off this node, each with its target node and ownership
/// records. Replicas that share a volume move together, even if only one replica's record has a
/// target so far.
fn leaving(rows: Vec<Row>, me: &NodeId) -> BTreeMap<String, (NodeId, Homes)> {
    let here: Homes = homes(rows).filter(|(_, home)| home.home() == Some(me)).collect();
    let mut moving: BTreeMap<String, (NodeId, Homes)> = BTreeMap::new();
    for (_, home) in &here {
        if let Some(to) = &home.moving_to {
            moving.entry(home.volume.clone()).or_insert_with(|| (to.clone(), Vec::new()));
        }
    }
    for (row, home) in here {
        if let Some((_, homes)) = moving.get_mut(&home.volume) {
            homes.push((row, home));
        }
    }
    moving
}

/// Returns true if the ownership records show that the volume has moved from this node to another.
/// Returns false if an operator abandoned this node's copy instead, because that data was never
/// transferred.
fn has_moved(rows: Vec<Row>, volume: &str, me: &NodeId) -> bool {
    let of_it: Vec<VolumeHome> = homes(rows).map(|(_, home)| home).filter(|home| home.volume == volume).collect();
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
async fn groups<'a>(context: &Context, moving: &'a BTreeMap<String, (NodeId, Homes)>) -> Vec<Vec<Departure<'a>>> {
    if moving.is_empty() {
        return Vec::new();
    }
    let me = context.me.clone();
    let query = move |core: &Core, _| -> Vec<BTreeSet<String>> {
        let slots = core.slots_with_data(&me);
        let groups = relocate::groups(&slots);
        groups.iter().map(|group| group.iter().flat_map(|slot| slot.volumes.clone()).collect()).collect()
    };
    let sets = context.handle.query(query).await.unwrap_or_default();
    let mut groups: BTreeMap<Option<usize>, Vec<Departure<'a>>> = BTreeMap::new();
    for (volume, (to, homes)) in moving {
        groups.entry(sets.iter().position(|set| set.contains(volume))).or_default().push(Departure {
            volume,
            to,
            homes,
        });
    }
    groups.into_values().collect()
}

/// Advances the moves of volumes that are used together. Their homes change only when all have
/// been copied, so that a failure does not leave them on two nodes.
async fn advance<'a>(context: &Context, group: &[Departure<'a>]) -> Result<(), (&'a str, VolumeError)> {
    let mut are_copied = true;
    for departure in group {
        are_copied &= step(context, departure).await.map_err(|error| (departure.volume, error))?;
    }
    if are_copied {
        for &Departure { volume, to, homes } in group {
            let now = context.clock.unix_ms();
            write(context, homes, |home| arrived(home, Some(to), now)).await.map_err(|error| (volume, error))?;
            context.volumes.copies.forget(&copy_id(volume, &context.me));
            // `settle` repeats this and reports a failure.
            let _ = retire(context, volume, &name_of(context, to).await).await;
        }
    }
    Ok(())
}

/// Advances the copy of one volume. Returns true if the target has all of it.
async fn step(context: &Context, departure: &Departure<'_>) -> Result<bool, VolumeError> {
    let &Departure { volume, to, homes } = departure;
    let Volumes { mesh, engine, copies, .. } = &context.volumes;
    let id = copy_id(volume, &context.me);
    let waits = format!("wait/{volume}");
    let host = Arc::clone(engine);
    let name = volume.to_owned();
    if !blocking(move || host.has_volume(&name)).await? || is_data_missing(engine, volume).await? {
        let since = homes.iter().map(|(_, home)| home.since_ms).max().unwrap_or(0);
        let node = gone_to(mesh, engine, volume, since).await?;
        let node = node.ok_or_else(|| VolumeError::Missing { volume: volume.to_owned() })?;
        let now = context.clock.unix_ms();
        return write(context, homes, |home| arrived(home, Some(&node), now)).await.map(|()| false);
    }
    if !is_draining(context).await {
        tokio::time::sleep(ROWS_WITHIN).await;
        if !is_draining(context).await {
            copies.forget(&waits);
            journal::note("volume", Subject::Volume(volume), "its data stays on this node");
            return write(context, homes, |home| arrived(home, None, 0)).await.map(|()| false);
        }
    }
    let members = mesh.members().await?;
    let target = members.iter().find(|member| NodeId::new(member.id) == *to);
    let target = target.filter(|member| matches!(member.liveness, Liveness::Alive | Liveness::Suspect));
    let target = target.ok_or(VolumeError::TargetDown)?;
    let waits_for = match copies.is_read(volume).await {
        true => Some("waits until another copy of it has finished"),
        false => hold(engine, volume, Some(&target.name)).await?.then_some("waits until its containers have stopped"),
    };
    if let Some(why) = waits_for {
        // Cancel any transfer that has already started, because the data may still change.
        copies.forget(&id);
        let problem = Some(why.to_owned());
        copies.waits(&waits, CopyState { volume: volume.to_owned(), to: to.clone(), problem, ..CopyState::default() });
        return Ok(false);
    }
    copies.forget(&waits);
    let copy = Copy { id: id.clone(), volume: volume.to_owned(), to: to.clone(), new: volume.to_owned(), moves: true };
    match copies.ask(&context.volumes, copy)? {
        // This transfer belongs to an earlier move. The next call starts one to the right node.
        state if state.to != *to => {
            copies.forget(&id);
            Ok(false)
        }
        CopyState { ended: true, problem: Some(problem), .. } => {
            copies.forget(&id);
            Err(VolumeError::Copy { problem })
        }
        CopyState { ended, .. } => Ok(ended),
    }
}

async fn is_draining(context: &Context) -> bool {
    let (_, policy) = policy::read(&context.volumes.mesh, &context.me).await;
    policy.is_some_and(|policy| policy.availability == Availability::Drain)
}

async fn name_of(context: &Context, node: &NodeId) -> String {
    let id = node.clone();
    context.handle.query(move |core, _| core.name_of(&id)).await.unwrap_or_else(|| node.to_string())
}

/// Ends this node's drain and records the cause, so that the replicas start here again.
async fn give_up(context: &Context, group: &[Departure<'_>], cause: &VolumeError) -> Result<(), VolumeError> {
    let mesh = &context.volumes.mesh;
    let key = policy::availability_key(&context.me);
    let policy = mesh.get(key.clone()).await?.and_then(|row| row.body.parse::<NodePolicy>().ok());
    if let Some(policy) = policy.filter(|policy| policy.availability == Availability::Drain) {
        let active = NodePolicy { availability: Availability::Active, ..policy };
        mesh.put(key, Body::json(&active).expect("the value serializes to JSON")).await?;
    }
    for &Departure { volume, to, homes } in group {
        let to = name_of(context, to).await;
        let failure = MoveFailure { to, message: cause.to_string(), at_ms: context.clock.unix_ms() };
        write(context, homes, |home| VolumeHome {
            moving_to: None,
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
    let rows = mesh.rows_with(Table::VOLUME_HOME, "", true).await?;
    let engine = Arc::clone(engine);
    let name = volume.to_owned();
    let to = to.to_owned();
    if !has_moved(rows, volume, &context.me) {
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
    for (row, home) in homes {
        let home = change(home);
        let key = row.key.clone();
        let before = row.clone();
        let body = Body::json(&home).expect("the value serializes to JSON");
        let stands = move |get: &dyn Fn(&Key) -> Option<Row>| get(&before.key).as_ref() == Some(&before);
        let written = context.volumes.mesh.put_if(None, key, body, stands).await;
        written.map_err(|source| VolumeError::Home { volume: home.volume, source })?;
    }
    Ok(())
}

/// Returns the volume's ownership record updated for a completed move to node `to`, or for a
/// cancelled move if `to` is `None`.
fn arrived(home: &VolumeHome, to: Option<&NodeId>, now: u64) -> VolumeHome {
    let mut home = VolumeHome { moving_to: None, ..home.clone() };
    if let Some(to) = to {
        (home.node, home.since_ms) = (to.clone(), now);
        home.left.remove(to);
    }
    home
}

/// Cleans up volumes that are still locked although no transfer is in progress, for example after a
/// crash. Each one is unlocked, or renamed if its move had completed. Returns false if any cleanup
/// failed.
async fn settle(context: &Context, moving: BTreeSet<&String>) -> bool {
    let Volumes { engine, copies, .. } = &context.volumes;
    let host = Arc::clone(engine);
    let Ok(held) = blocking(move || host.held_volumes()).await else { return false };
    let held: Vec<_> = held.into_iter().filter(|(volume, _)| !moving.contains(volume)).collect();
    if held.is_empty() {
        return true;
    }
    let mut is_settled = true;
    for (volume, to) in held {
        if copies.is_read(&volume).await {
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
    use p2p::table::Version;

    fn row(volume: &str, slot: u32, node: &str, to: Option<&str>) -> Row {
        let home =
            serde_json::json!({"v": 1, "volume": volume, "slot": slot, "node": node, "moving_to": to, "since_ms": 1});
        Row {
            key: Key::global(Table::VOLUME_HOME, VolumeHome::key(volume, slot)),
            version: Version::Shared { generation: 1, time_ms: 1, writer: p2p::NodeId(1), id: 1, ancestors: vec![] },
            deleted: false,
            body: Body::json(&home).unwrap(),
        }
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
        let done = arrived(&homes[0].1, Some(to), 9);
        assert_eq!((done.node.as_str(), done.moving_to, done.since_ms), ("n2", None, 9));
        let stays = arrived(&homes[0].1, None, 9);
        assert_eq!((stays.node.as_str(), stays.moving_to, stays.since_ms), ("me", None, 1));
    }

    #[test]
    fn volume_has_moved_when_its_rows_name_only_other_nodes() {
        let moved = |rows: &[Row]| has_moved(rows.to_vec(), "data", &"me".into());
        let there = row("data", 0, "n2", None);
        assert!(moved(std::slice::from_ref(&there)));
        assert!(!moved(&[there, row("data", 1, "me", None)]), "another slot has its data here");
        assert!(moved(&[row("data", 0, "n3", None)]), "the volume moved on to a third node");
        assert!(!moved(&[row("logs", 0, "n2", None)]) && !moved(&[]));
        let mut given_up = row("data", 0, "n3", None);
        given_up.body = Body::json(
            &serde_json::json!({"v": 1, "volume": "data", "slot": 0, "node": "n3", "left": ["me"], "since_ms": 1}),
        )
        .unwrap();
        assert!(!moved(&[given_up]), "it may be the only copy");
    }
}
