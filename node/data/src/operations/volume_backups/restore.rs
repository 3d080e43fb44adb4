//! Restores a volume on this node, and gives it to the replicas that wait for it.
//!
//! All volumes that a replica has lost come from one snapshot. Their homes change only after the
//! last one is complete, so the replica never starts with a part of its data.

use super::replicas::{self, Replica};
use super::{member, other, snapshots, view};
use crate::Context;
use crate::backups::{Listing, Repository, blames_repository};
use crate::operations::backup_jobs::Job;
use backup::{Action, Error, ErrorKind, Restored, SnapshotInfo};
use base::journal::{self, Subject};
use client::view::{BackupStatus, VolumeRestoreAsk, without_folder};
use client::{Problem, request};
use host::traits::Content;
use operation::{Call, losses};
use service::{LossRow, Ms, NodeId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use storage::operations::homes;

/// One volume to restore.
#[derive(Debug)]
struct Step {
    volume: String,
    name: String,
    /// The labels for a new volume, which store its owner.
    labels: Option<BTreeMap<String, String>>,
    /// The state of the volume before the job.
    found: Content,
    replace: bool,
    /// True once this job has put data into the volume.
    is_written: bool,
    /// The volume that has the replaced data.
    previous: Option<String>,
}

/// Returns the home of the replica that has the volume, or else a node that can run the replica.
pub(super) async fn default_node(context: &Context, volume: &str) -> Result<NodeId, Problem> {
    let me = NodeId::new(context.id());
    let mut replicas = replicas::with(context, volume).await.map_err(Problem::failed)?;
    // The home of another replica's volume of this name cannot take a second one.
    let taken: Vec<NodeId> =
        replicas.iter().filter(|it| !it.has_lost(volume)).filter_map(Replica::home).cloned().collect();
    if replicas.iter().any(|replica| replica.has_lost(volume)) {
        replicas.retain(|replica| replica.has_lost(volume));
    }
    let Some(replica) = replicas.first() else { return replicas::home_of_unused(context, volume).await };
    if replicas.iter().any(|other| other.home() != replica.home()) {
        return Err(replicas::ambiguous(volume));
    }
    let free = replica.suitable.iter().filter(|node| !taken.contains(node)).min_by_key(|node| **node != me);
    Ok(replica.home().or(free).cloned().unwrap_or(me))
}

/// Returns the replicas that the restored volume is for: those that have it here, or else those
/// that have lost it and are not tied to another node.
fn receivers(replicas: &[Replica], volume: &str, me: &NodeId) -> Vec<Replica> {
    let here: Vec<Replica> = replicas.iter().filter(|replica| replica.home() == Some(me)).cloned().collect();
    if !here.is_empty() {
        return here;
    }
    let can_move = |replica: &&Replica| {
        replica.has_lost(volume) && replica.volumes.iter().all(|it| it.is_lost || it.home.is_none())
    };
    replicas.iter().filter(can_move).cloned().collect()
}

/// Returns the index of the snapshot to restore. `snapshots` are sorted, oldest first.
fn select(snapshots: &[&SnapshotInfo], ask: &VolumeRestoreAsk, receivers: &[Replica]) -> Result<usize, Error> {
    let volume = &ask.volume;
    let slot = |snapshot: &SnapshotInfo| snapshot.owner.as_ref().and_then(|owner| owner.slot);
    let fits = |snapshot: &SnapshotInfo| match &ask.snapshot {
        Some(id) => snapshot.id.starts_with(id),
        None => receivers.is_empty() || slot(snapshot).is_none_or(|slot| receivers.iter().any(|it| it.slot == slot)),
    };
    let found: Vec<usize> = (0..snapshots.len()).filter(|at| fits(snapshots[*at])).collect();
    let hint = format!("`shoal backup ls {volume}` lists them");
    let Some(&newest) = found.last() else {
        let id = ask.snapshot.as_ref().map(|id| format!(" {id}")).unwrap_or_default();
        let elsewhere = "a folder or a bucket that no policy names needs an operator's --from";
        return Err(Error::new(
            ErrorKind::NotFound,
            format!("found no snapshot{id} of volume {volume}; {hint}; {elsewhere}"),
        ));
    };
    let is_ambiguous = if ask.snapshot.is_some() {
        found.iter().any(|at| snapshots[*at].id != snapshots[newest].id)
    } else {
        // Replicas on one node share the volume. Others each have their own.
        let is_shared = receivers.iter().any(|replica| replica.home().is_some());
        let slots: BTreeSet<u32> = found.iter().filter_map(|at| slot(snapshots[*at])).collect();
        // Without a slot, a volume of this name on another host is another volume.
        let has_namesake = found.iter().any(|at| snapshots[*at].host != snapshots[newest].host);
        (slots.len() > 1 && !is_shared) || (slot(snapshots[newest]).is_none() && has_namesake)
    };
    if is_ambiguous {
        let message =
            format!("snapshots of several volumes called {volume} match; choose one with --snapshot ID: {hint}");
        return Err(Error::new(ErrorKind::Invalid, message));
    }
    Ok(newest)
}

/// Like [`select`], but takes neither a snapshot with a wrong date, nor one of another host in
/// place of the data of `node`. Also returns a warning.
fn choose(
    snapshots: &[&SnapshotInfo],
    ask: &VolumeRestoreAsk,
    receivers: &[Replica],
    node: &str,
    now_ms: u64,
) -> Result<(usize, Option<String>), Error> {
    if ask.snapshot.is_some() || snapshots.is_empty() {
        return Ok((select(snapshots, ask, receivers)?, None));
    }
    let has_slot = |snapshot: &SnapshotInfo| snapshot.owner.as_ref().is_some_and(|owner| owner.slot.is_some());
    let replaces = ask.replace && ask.name.as_ref().is_none_or(|name| name.is_empty() || *name == ask.volume);
    if receivers.is_empty() && !snapshots.iter().copied().any(has_slot) {
        return backup::choose(snapshots, node, replaces, now_ms);
    }
    let at = select(snapshots, ask, receivers)?;
    snapshots[at].check_date(snapshots, now_ms)?;
    // The snapshots of a replica are its own, wherever it ran.
    if replaces && (receivers.is_empty() || !has_slot(snapshots[at])) {
        snapshots[at].check_host(node)?;
    }
    Ok((at, None))
}

/// Keeps the replicas whose data the snapshot holds. A snapshot of one replica may go to another
/// if only that one waits.
fn narrow(receivers: &mut Vec<Replica>, snapshot: &SnapshotInfo) -> Result<(), Error> {
    if receivers.iter().all(|it| it.slot == receivers[0].slot) || receivers.iter().any(|it| it.home().is_some()) {
        return Ok(());
    }
    let slot = snapshot.owner.as_ref().and_then(|owner| owner.slot);
    receivers.retain(|replica| Some(replica.slot) == slot);
    if receivers.is_empty() {
        return Err(other("several replicas wait for the volume, and the snapshot belongs to none of them"));
    }
    Ok(())
}

/// Fails if a policy has made a newer backup of a receiver than `snapshot`, which is the newest one
/// in the repositories that answered. A folder does not count, because it is lost with its node.
fn check_newest(snapshot: &SnapshotInfo, receivers: &[Replica], known: &[BackupStatus]) -> Result<(), Error> {
    let is_newer = |status: &&BackupStatus| {
        status.last_ms > Some(snapshot.time_ms)
            && !status.target.starts_with('/')
            && receivers.iter().any(|replica| replica.name() == status.replica)
    };
    let Some(status) = known.iter().find(is_newer) else { return Ok(()) };
    let message = format!(
        "the newest backup of {} is in {}, which could not be read; try again later, or accept older data with \
         --snapshot {}",
        status.replica,
        status.copies.iter().map(String::as_str).map(without_folder).collect::<Vec<_>>().join(" and "),
        snapshot.short_id()
    );
    Err(Error::new(ErrorKind::Unreachable, message))
}

/// Fails if `me` would become the new home of a replica that it cannot run.
fn check_suitable(receivers: &[Replica], volume: &str, me: &NodeId) -> Result<(), Error> {
    let unfit = receivers.iter().find(|it| it.home().is_none() && !it.suitable.contains(me));
    let Some(replica) = unfit else { return Ok(()) };
    let message = format!(
        "found no node for volume {volume} that is active and meets the constraints of {}; change them, wait for \
         such a node, or choose one anyway as NODE:{volume}",
        replica.name()
    );
    Err(Error::new(ErrorKind::Invalid, message))
}

/// Lists the volumes to restore, and fails before any of them would replace data unasked.
async fn plan(
    context: &Context,
    ask: &VolumeRestoreAsk,
    name: &str,
    snapshot: &SnapshotInfo,
    receivers: &[Replica],
) -> Result<Vec<Step>, Error> {
    let is_lost = |volume: &str| receivers.iter().any(|replica| replica.has_lost(volume));
    let others = snapshot.volumes.keys().filter(|volume| name == ask.volume && *volume != name && is_lost(volume));
    let mut steps = Vec::new();
    for (volume, name) in others.map(|volume| (volume.as_str(), volume.as_str())).chain([(ask.volume.as_str(), name)]) {
        let lost = receivers.iter().find_map(|replica| replica.lost(name));
        if let Some(held) = lost.filter(|_| !ask.replace) {
            replicas::check_standby(&held.volume, held.standby.as_ref(), snapshot.time_ms)
                .map_err(|message| Error::new(ErrorKind::Invalid, message))?;
        }
        // A volume that is named after its node stays the same volume under the new node's name.
        let labels = snapshot.volumes.get(volume).filter(|_| name == volume).map(|saved| saved.labels.clone());
        let name = lost.map_or(name, |held| held.local.as_str());
        let found = content(context, name).await?;
        if found == Content::Filled && !ask.replace {
            let message = format!(
                "volume {}:{name} has data; replace it with --replace, or restore under another name with --as NAME",
                context.backups.name
            );
            return Err(Error::new(ErrorKind::Exists, message));
        }
        let replace = ask.replace || found == Content::Empty;
        steps.push(Step {
            volume: volume.to_owned(),
            name: name.to_owned(),
            labels,
            found,
            replace,
            is_written: false,
            previous: None,
        });
    }
    Ok(steps)
}

/// Restores all volumes from one copy of the snapshot.
async fn restore(
    context: &Context,
    (repository, snapshot): &(Repository, SnapshotInfo),
    steps: &mut [Step],
    job: &Job,
) -> Result<(), Error> {
    let mut repository = repository.clone();
    for step in steps {
        let action = Action::Restore {
            roots: context.backups.roots()?.into(),
            snapshot: Some(snapshot.id.clone()),
            volume: step.volume.clone(),
            name: step.name.clone(),
            labels: step.labels.clone(),
            replace: step.replace || step.is_written,
        };
        let restored: Restored = context.backups.run(&repository, action, &job.on_event()).await?.try_into()?;
        if let Some(previous) = restored.previous {
            if step.is_written || content(context, &previous).await? == Content::Empty {
                discard(context, &previous).await;
            } else {
                job.note(format!(
                    "the replaced data is now in the volume {}:{previous}, which counts for any disk quota",
                    context.backups.name
                ));
                step.previous = Some(previous);
            }
        }
        step.is_written = true;
        // Only a new volume can be taken back, and the others belong to this one.
        if step.found != Content::Absent {
            repository.ignore_cancel();
        }
    }
    Ok(())
}

async fn content(context: &Context, volume: &str) -> Result<Content, Error> {
    let me = NodeId::new(context.id());
    Ok(context.storage.volumes.status(&me, volume, &me).await.map_err(other)?.content)
}

async fn discard(context: &Context, volume: &str) {
    if let Err(error) = context.storage.volumes.remove(&NodeId::new(context.id()), volume).await {
        tracing::warn!("failed to remove volume {volume} after a restore: {error}");
    }
}

/// Tries each copy in turn, and returns the one that was restored.
async fn restore_any<'a>(
    context: &Context,
    copies: &[&'a (Repository, SnapshotInfo)],
    steps: &mut [Step],
    job: &Job,
) -> Result<&'a (Repository, SnapshotInfo), Error> {
    let mut failure = other("no copy of the snapshot is left");
    for (at, copy) in copies.iter().enumerate() {
        let Err(error) = restore(context, copy, steps, job).await else { return Ok(copy) };
        let message = format!("snapshot {}: {error}", copy.1.short_id());
        failure = Error::new(error.kind, message);
        if !blames_repository(&error) || at + 1 == copies.len() {
            break;
        }
        job.warn(format!("{failure}; trying another copy"));
    }
    for step in steps.iter().filter(|step| step.is_written && step.found == Content::Absent) {
        discard(context, &step.name).await;
    }
    Err(failure)
}

fn with_remedy(mut error: Error, receivers: &[Replica], job: &Job) -> Error {
    if error.kind == ErrorKind::InUse && job.member().is_some() {
        // The engine names the container, which may be an operator's.
        error = Error::new(ErrorKind::InUse, "failed to replace the volume: a container or a move is using it");
    }
    let services: BTreeSet<String> = receivers.iter().map(|replica| format!("{}=0", replica.service)).collect();
    match error.kind {
        ErrorKind::InUse if !services.is_empty() => {
            let services = Vec::from_iter(services).join(" ");
            error.message += &format!("; run `shoal service scale {services}`, restore, and scale it up again");
        }
        ErrorKind::Damaged => error.message += "; choose an older snapshot with --snapshot ID",
        _ => {}
    }
    error
}

pub(super) async fn run(context: &Arc<Context>, who: &str, ask: VolumeRestoreAsk, job: &Job) -> Result<(), Error> {
    let me = NodeId::new(context.id());
    let node = &context.backups.name;
    let name = ask.name.as_deref().filter(|name| !name.is_empty()).unwrap_or(&ask.volume);
    if let Some(member) = job.member() {
        member::check_volume(context, member, name).await?;
        let share = member.id_for(name).map(|id| context.engine().check_disk_share(id));
        share.transpose().map_err(|error| Error::new(ErrorKind::Invalid, error.to_string()))?;
    }
    let mut known = context.backups.statuses().await;
    known.retain(|status| status.volumes.contains(&ask.volume));
    let Listing { snapshots: listing, silent, .. } =
        snapshots(context, &ask.from, Some(ask.volume.clone()), job).await?;
    let replicas = replicas::with(context, name).await?;
    let homes = replicas::homes(context, name).await?;
    let mut receivers = receivers(&replicas, name, &me);
    let all: Vec<&SnapshotInfo> = listing.iter().map(|(_, it)| it).collect();
    let (at, warning) = choose(&all, &ask, &receivers, node, context.clock.unix_ms())?;
    if let Some(warning) = warning {
        job.warn(warning);
    }
    let chosen = &listing[at];
    narrow(&mut receivers, &chosen.1)?;
    let is_partial = !silent.is_empty() || job.member().is_some();
    if ask.snapshot.is_none() && ask.from.targets.is_empty() && is_partial {
        check_newest(&chosen.1, &receivers, &known)?;
    }
    let is_copy = |it: &SnapshotInfo| it.id == chosen.1.id || (it.run.is_some() && it.run == chosen.1.run);
    let mut copies: Vec<_> = listing.iter().rev().filter(|(_, snapshot)| is_copy(snapshot)).collect();
    copies.sort_by_key(|(_, snapshot)| snapshot.id != chosen.1.id);
    let mut steps = plan(context, &ask, name, &chosen.1, &receivers).await?;
    if let Some(member) = job.member() {
        for step in &steps {
            member::check_volume(context, member, &step.name).await?;
            member::check_users(context, member, &step.name).await?;
        }
    }
    if ask.node.as_deref().is_none_or(str::is_empty) {
        check_suitable(&receivers, name, &me)?;
    }
    let restored = restore_any(context, &copies, &mut steps, job).await;
    let (repository, snapshot) = restored.map_err(|error| with_remedy(error, &receivers, job))?;
    job.change(|state| {
        state.snapshots.push(view(repository, snapshot, job));
        state.volumes = steps.iter().map(|step| format!("{node}:{}", step.name)).collect();
    });
    for step in &steps {
        let message = format!("restored on {node} from snapshot {} by {who}", snapshot.short_id());
        journal::note("volume", Subject::Volume(&step.name), &message);
        if let Some(loss) = replaced_data(step, &receivers, &me, snapshot.time_ms, context.clock.unix_ms()) {
            let failed = |error: Problem| {
                other(format!("restored {node}:{}, but failed to record the loss: {error}", step.name))
            };
            losses::record(context, &loss).await.map_err(failed)?;
        }
    }
    settle_owners(context, &steps, job).await?;
    let has_other_home = !homes.is_empty() && !homes.contains(&me);
    if receivers.is_empty() && (!replicas.is_empty() || has_other_home) {
        job.warn(format!(
            "no replica uses {node}:{name}, because its home is running; if that node fails: shoal volume adopt {node}:{name}"
        ));
    }
    for replica in &receivers {
        hand_over(context, who, replica, &steps, snapshot.time_ms, job).await?;
    }
    // The data is restored, even if the node is ending and cannot give this advice.
    for loss in losses::open_names(context).await.unwrap_or_default() {
        if loss.rsplit_once('/').is_some_and(|(volume, _)| steps.iter().any(|step| step.name == volume)) {
            job.note(format!("a loss is recorded; recover what you need, then: shoal mesh acknowledge {loss}"));
        }
    }
    // With `--as`, the data is that of another volume.
    let snapshot_ms = (name == ask.volume).then_some(snapshot.time_ms);
    for step in &steps {
        if let Some(warning) = context.backups.record_restore(&me, &step.name, snapshot_ms).await {
            job.warn(warning);
        }
    }
    Ok(())
}

/// Gives a member's restored volumes to its project. An operator's restore gives nothing away.
async fn settle_owners(context: &Context, steps: &[Step], job: &Job) -> Result<(), Error> {
    let me = NodeId::new(context.id());
    for Step { name, .. } in steps {
        if let Some(id) = job.member().and_then(|member| member.id_for(name)) {
            context.storage.volumes.give(&me, name, id).await.map_err(other)?;
        } else if let Some(id) = context.fleet.owner_id(name) {
            let owner = context.storage.volumes.owner(&me, name).await.map_err(other)?;
            if let Err(error) = storage::volumes::check_owner(name, owner, &id) {
                job.warn(error.to_string());
            }
        }
    }
    Ok(())
}

/// Describes the writes that a step has given up, if it has replaced the intact data of a replica.
fn replaced_data(step: &Step, receivers: &[Replica], me: &NodeId, from_ms: Ms, now: Ms) -> Option<LossRow> {
    let previous = step.previous.as_ref()?;
    receivers.iter().flat_map(|replica| &replica.volumes).find(|held| held.local == step.name && !held.is_lost)?;
    Some(losses::of_replacement(me, &step.name, previous, from_ms, now))
}

/// Makes this node the home of the restored volumes that the replica had lost.
async fn hand_over(
    context: &Arc<Context>,
    who: &str,
    replica: &Replica,
    steps: &[Step],
    as_of_ms: Ms,
    job: &Job,
) -> Result<(), Error> {
    let node = &context.backups.name;
    let name = replica.name();
    let (restored, rest): (Vec<_>, Vec<_>) =
        replica.volumes.iter().partition(|held| steps.iter().any(|step| step.name == held.local));
    for volume in restored.iter().filter(|held| held.is_lost).map(|held| &held.local) {
        let replica = Some(u64::from(replica.slot) + 1);
        let adopt =
            request::HomeAdopt { volume: volume.clone(), node: None, replica, force: true, may_be_empty: false };
        let adopted = homes::adopt(&context.storage, &Call::of_controller(who), adopt, Some(as_of_ms)).await;
        adopted
            .map_err(|error| other(format!("restored {node}:{volume}, but failed to give it to {name}: {error}")))?;
    }
    for held in &rest {
        job.warn(match held.is_lost {
            true => format!(
                "{name} still waits for {}, which was not restored; restore it too, or start without it: shoal service \
                 update --force-new-volume {}",
                held.volume, replica.service
            ),
            false => format!("{} of {name} was not restored, and keeps its present data", held.volume),
        });
    }
    if restored.iter().any(|held| held.is_lost) && !rest.iter().any(|held| held.is_lost) {
        match replica.suitable.contains(&NodeId::new(context.id())) {
            true => job.note(format!("{name} starts on {node} with the restored data, unless it is scaled down")),
            false => job.warn(format!("{name} cannot run on {node}; see `shoal service explain {}`", replica.service)),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::operations::volume_backups::replicas::Held;

    fn replica(slot: u32, home: Option<&str>) -> Replica {
        let held = Held {
            volume: "data".to_owned(),
            local: "data".to_owned(),
            home: home.map(NodeId::from),
            is_lost: home.is_none(),
            standby: None,
        };
        Replica {
            service: "db".to_owned(),
            project_id: None,
            slot,
            policy: None,
            volumes: vec![held],
            suitable: Vec::new(),
        }
    }

    fn snapshot(id: &str, slot: u32) -> SnapshotInfo {
        SnapshotInfo { id: id.to_owned(), owner: Some(replica(slot, None).owner()), ..SnapshotInfo::default() }
    }

    #[test]
    fn a_replica_does_not_get_the_namesake_of_its_volume() {
        let own = SnapshotInfo { host: "n1".to_owned(), ..snapshot("a", 0) };
        let pick = |host: &str| {
            let stray = SnapshotInfo { host: host.to_owned(), ..SnapshotInfo::default() };
            select(&[&own, &stray], &VolumeRestoreAsk::default(), &[replica(0, None)]).ok()
        };
        assert_eq!((pick("n1"), pick("n2")), (Some(1), None));
    }

    #[test]
    fn only_a_replica_has_its_data_replaced_by_the_snapshot_of_another_node() {
        let of_replica = SnapshotInfo { host: "n2".to_owned(), ..snapshot("a", 0) };
        let of_container = SnapshotInfo { owner: None, ..of_replica.clone() };
        let ahead = SnapshotInfo { time_ms: u64::MAX, ..of_replica.clone() };
        let ask = VolumeRestoreAsk { replace: true, ..VolumeRestoreAsk::default() };
        let passes =
            |snapshot: &SnapshotInfo, receivers: &[Replica]| choose(&[snapshot], &ask, receivers, "n1", 0).is_ok();
        let here = [replica(0, Some("n1"))];
        assert!(passes(&of_replica, &here) && !passes(&of_container, &here));
        assert!(choose(&[&of_replica, &ahead], &ask, &here, "n1", 0).is_err());
        assert!(!passes(&of_replica, &[]) && !passes(&of_container, &[]));
    }

    #[test]
    fn an_older_snapshot_does_not_stand_in_for_an_unreachable_one() {
        let passes = |target: &str, last_ms: u64, slot| {
            let status = serde_json::json!({
                "service": "db", "stack": "", "replica": "db.1", "node": "n1", "volumes": ["data"], "target": target,
                "last_ms": last_ms, "duration_ms": 0, "frozen_ms": 0, "bytes": 0, "copies": [], "is_overdue": false,
                "failures": 0,
            });
            check_newest(&snapshot("a", 0), &[replica(slot, None)], &[serde_json::from_value(status).unwrap()]).is_ok()
        };
        assert!(!passes("mesh", 1, 0));
        assert!(passes("mesh", 0, 0) && passes("mesh", 1, 1) && passes("/mnt", 1, 0));
    }

    #[test]
    fn replacing_the_intact_data_of_a_replica_is_a_loss() {
        let me = NodeId::from("n1");
        let name = "data".to_owned();
        let previous = Some("data.replaced-1".to_owned());
        let step = Step {
            volume: name.clone(),
            name,
            labels: None,
            found: Content::Filled,
            replace: true,
            is_written: true,
            previous,
        };
        let loss = |receivers: &[Replica]| replaced_data(&step, receivers, &me, 1, 2);
        let recorded = loss(&[replica(0, Some("n1"))]).unwrap();
        assert!(recorded.is_kept_in(&me, "data.replaced-1"));
        assert!(recorded.concerns("data") && !recorded.concerns("log"), "the retention keeps the earlier snapshots");
        assert_eq!([loss(&[]), loss(&[replica(0, None)])], [None, None], "an adoption records the second one");
    }

    #[test]
    fn a_new_home_must_be_able_to_run_the_replica() {
        let passes = |replica: Replica| check_suitable(&[replica], "data", &NodeId::from("n1")).is_ok();
        assert!(!passes(replica(0, None)));
        assert!(passes(Replica { suitable: vec![NodeId::from("n1")], ..replica(0, None) }));
        assert!(passes(replica(0, Some("n1"))));
    }

    #[test]
    fn a_replica_gets_only_its_own_snapshot() {
        let all = [snapshot("a1", 0), snapshot("a2", 0), snapshot("b1", 1)];
        let pick = |id: Option<&str>, replicas: &[Replica], node: &str| {
            let ask = VolumeRestoreAsk { snapshot: id.map(str::to_owned), ..VolumeRestoreAsk::default() };
            let mut receivers = receivers(replicas, "data", &node.into());
            let found = &all[select(&all.each_ref(), &ask, &receivers).ok()?];
            narrow(&mut receivers, found).ok()?;
            Some((found.id.as_str(), receivers.iter().map(|replica| replica.slot).collect::<Vec<_>>()))
        };
        let one_lost = [replica(0, None), replica(1, Some("n2"))];
        assert_eq!(pick(None, &one_lost, "n3"), Some(("a2", vec![0])));
        assert_eq!(pick(None, &one_lost, "n2"), Some(("b1", vec![1])));
        assert_eq!(pick(Some("a"), &one_lost, "n3"), None, "the id is ambiguous");
        let both_lost = [replica(0, None), replica(1, None)];
        assert_eq!(pick(None, &both_lost, "n3"), None);
        assert_eq!(pick(Some("a1"), &both_lost, "n3"), Some(("a1", vec![0])));
        assert_eq!(pick(None, &[], "n3"), None);
    }
}
