//! Turns changes of the replicated tables and of the membership into scheduler events.

use super::{naming, policy};
use crate::Startup;
use crate::handle::Handle;
use base::controller::{Controller, Next};
use base::journal::{self, Subject};
use base::tables::shared::{
    ASSIGNMENTS, INSTANCES, LOSSES, NODE_FACTS, NODE_POLICIES, QUOTAS, REBALANCE, REPORTS, ROLLOUTS, SCALES, SERVICES,
    STACKS, VOLUME_HOMES, VOLUME_STANDBYS, VOTERS,
};
use base::tables::{Damage, Feed, Update};
use p2p::Mesh;
use p2p::membership::{Member, Role};
use p2p::mesh::MemberChange;
use p2p::supervisor::Supervisor;
use p2p::table::{Key, Row, Table, Version, codec};
use scheduler::conflict::LostVersion;
use scheduler::core::Event;
use service::{NodeId, NodeLiveness};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;

/// Capacity of the channel that carries the changes of all tables.
const CHANGES_MAX: usize = 1_024;
/// Interval at which the full member list is re-read, in case a change notification was lost.
const MEMBERS_EVERY: Duration = Duration::from_secs(5);

/// The replicated tables that the scheduler reads, in the order in which they are loaded. Volume
/// locations are loaded before instances, because they restrict where an instance may run.
pub const TABLES: [Table; 16] = [
    Table::ASSIGNMENT,
    Table::NODE_FACTS,
    Table::NODE_POLICY,
    Table::VOLUME_HOME,
    Table::VOLUME_STANDBY,
    Table::LOSS,
    Table::QUOTA,
    Table::SCALE,
    Table::SERVICE,
    Table::CONFLICT,
    Table::ROLLOUT,
    Table::REBALANCE,
    Table::VOTERS,
    Table::INSTANCE,
    Table::NODE_REPORT,
    Table::STACK,
];

/// The keys of the facts of nodes whose role is not known yet. The scheduler must not get these
/// facts, because it trusts every node that it does not know as a worker.
type HeldFacts = BTreeMap<NodeId, Key>;

/// A message from the watcher of one table.
enum Notice {
    Changed(Box<Update>),
    /// All changes from before this request to the barrier were sent.
    Reached(u64),
}

/// The cause of a pass of [`follow`].
enum Wake {
    Member(Option<MemberChange>),
    Table(Table, Notice),
    WatcherExit,
    MembersDue,
}

/// Starts the controllers that feed the scheduler. They end when the mesh stops.
pub(crate) fn start(node: &mut Startup) {
    let Startup { controllers, tasks, mesh, handle, .. } = node;
    let (sender, receiver) = oneshot::channel();
    controllers.spawn(tasks, "table watcher", |controller| follow(controller, mesh.clone(), handle.clone(), sender));
    controllers.spawn(tasks, "table progress", |controller| {
        follow_catch_up(controller, mesh.clone(), handle.clone(), receiver)
    });
}

/// Forwards changes of the replicated tables and of the mesh membership to the scheduler for as
/// long as the node runs. Sends the full state first, and again whenever change notifications were
/// missed.
async fn follow(mut controller: Controller, mesh: Mesh, handle: Handle, first_progress: oneshot::Sender<Event>) {
    controller.next().await;
    let (sender, mut changes) = mpsc::channel::<(Table, Notice)>(CHANGES_MAX);
    let mut requested = handle.barrier.requested.subscribe();
    // A request from just before the subscription needs an answer too.
    requested.mark_changed();
    let mut reached = BTreeMap::from(TABLES.map(|table| (table, 0)));
    let Ok(mut members) = mesh.watch_members().await else { return };
    let mut known = BTreeMap::new();
    let mut held = HeldFacts::new();
    let mut watchers = Supervisor::default();
    read_members(&mesh, &handle, &mut known).await;
    let Ok(status) = mesh.store_status().await else { return };
    let progress = catch_up(status.is_behind, &status.remembered);
    handle.event(progress.clone()).await;
    let _ = first_progress.send(progress);
    for table in TABLES {
        let Ok((mut feed, signal)) = Feed::open(&mesh, table).await else { return };
        let Ok(rows) = feed.take().await else { return };
        for update in rows {
            apply(&mesh, &handle, &mut held, table, update).await;
        }
        watchers.spawn(&table.to_string(), pass_on(table, feed, signal, requested.clone(), sender.clone()));
    }
    handle.event(Event::TablesRead).await;
    let mut members_at = Instant::now();
    let mut is_first = true;
    loop {
        let pause = members_at.duration_since(Instant::now());
        // A stream of changes must not postpone the reading of the members.
        controller.done(Ok(if pause.is_zero() { Next::After(pause) } else { Next::Within(pause) }));
        let mut wake = Wake::MembersDue;
        let woken = async {
            wake = tokio::select! {
                change = members.recv() => Wake::Member(change),
                Some((table, notice)) = changes.recv() => Wake::Table(table, notice),
                _ = watchers.exited() => Wake::WatcherExit,
            };
        };
        controller.next_or(woken).await;
        match wake {
            Wake::Member(Some(change)) => {
                let node = NodeId::new(change.id);
                if !known.contains_key(&node) {
                    // This member is new to us, and the change notification does not include
                    // its role. Read its entry first, so that the scheduler never trusts a worker.
                    if let Ok(Some(member)) = mesh.member(change.id).await {
                        known.insert(node.clone(), member.epoch);
                        introduce(&handle, member).await;
                    }
                    // The list lacks a member until its certificate arrives, which is announced
                    // as another change.
                    if !known.contains_key(&node) && change.liveness != p2p::membership::Liveness::Left {
                        continue;
                    }
                }
                let word = serde_json::to_value(change.liveness).ok();
                let word = word.as_ref().and_then(|value| value.as_str()).unwrap_or("changed").to_owned();
                journal::note("member", Subject::Node(&node), &word);
                if known.insert(node.clone(), change.epoch).is_some_and(|before| before < change.epoch) {
                    handle.event(Event::Restarted(node.clone())).await;
                }
                handle.event(Event::Member { node, liveness: liveness(change.liveness) }).await;
                release(&mesh, &handle, &mut held, &known).await;
            }
            // The stream of membership changes was closed because we read it too slowly.
            // Subscribe again, and re-read the member list to catch up on the missed changes.
            Wake::Member(None) => {
                let Ok(again) = mesh.watch_members().await else { return };
                members = again;
                read_members(&mesh, &handle, &mut known).await;
            }
            Wake::Table(table, Notice::Changed(update)) => apply(&mesh, &handle, &mut held, table, *update).await,
            Wake::Table(table, Notice::Reached(serial)) => {
                reached.insert(table, serial);
                handle.barrier.reached.send_replace(reached.values().copied().min().unwrap_or(serial));
            }
            // Stop if any table watcher exits, because the scheduler would otherwise keep running
            // on stale data.
            Wake::WatcherExit => return,
            Wake::MembersDue => {
                read_members(&mesh, &handle, &mut known).await;
                release(&mesh, &handle, &mut held, &known).await;
                // Skip the check for duplicate node names on the first tick. Right after startup
                // all members are assumed alive, so a dead member with the same name would cause a
                // needless rename.
                if !std::mem::take(&mut is_first) {
                    naming::keep_apart(&mesh).await;
                }
                if mesh.is_expelled().await.unwrap_or(false) {
                    handle.event(Event::Retire).await;
                }
                members_at = Instant::now() + controller.activity().until_tick(MEMBERS_EVERY);
            }
        }
    }
}

/// Returns the event for the progress of this node's table.
#[must_use]
pub fn catch_up(is_behind: bool, remembered: &BTreeSet<p2p::NodeId>) -> Event {
    Event::CatchUp { is_behind, remembered: remembered.iter().copied().map(NodeId::new).collect() }
}

/// Sends each change of the table's progress, after the rows that have caused it.
async fn follow_catch_up(mut controller: Controller, mesh: Mesh, handle: Handle, first: oneshot::Receiver<Event>) {
    // If the table watcher has exited, the node's error must name that task and not this one.
    let Ok(mut sent) = first.await else { return std::future::pending::<()>().await };
    let Ok(mut store) = mesh.watch_store().await else { return };
    controller.on(store.clone());
    loop {
        controller.next().await;
        let status = store.borrow_and_update().clone();
        let progress = catch_up(status.is_behind, &status.remembered);
        if progress != sent {
            handle.barrier.pass().await;
            handle.event(progress.clone()).await;
            sent = progress;
        }
        controller.done(Ok(Next::OnWake));
    }
}

async fn apply(mesh: &Mesh, handle: &Handle, held: &mut HeldFacts, table: Table, update: Update) {
    match update {
        Update::Written(row) => deliver(mesh, handle, held, table, row).await,
        Update::Removed(key) => forget(mesh, handle, table, &key).await,
    }
}

/// Forwards a table's changes to `changes` until the mesh stops.
async fn pass_on(
    table: Table,
    mut feed: Feed,
    mut signal: watch::Receiver<()>,
    mut requested: watch::Receiver<u64>,
    changes: mpsc::Sender<(Table, Notice)>,
) {
    loop {
        let reached = tokio::select! {
            // The signal closes when the mesh stops, and then the feed fails.
            _ = signal.changed() => None,
            Ok(()) = requested.changed() => Some(Notice::Reached(*requested.borrow_and_update())),
        };
        let Ok(updates) = feed.take().await else { return };
        for notice in updates.into_iter().map(Box::new).map(Notice::Changed).chain(reached) {
            if changes.send((table, notice)).await.is_err() {
                return;
            }
        }
    }
}

async fn read_members(mesh: &Mesh, handle: &Handle, known: &mut BTreeMap<NodeId, u64>) {
    let Ok(members) = mesh.members().await else { return };
    let mut present = BTreeMap::new();
    let live = members.iter().filter(|member| member.connected && member.liveness == p2p::membership::Liveness::Alive);
    let peers = live.filter(|member| member.role != Role::Worker).filter_map(|member| member.clock_offset_ms).collect();
    handle.event(Event::Clocks { unix_ms: kernel::time::now_ms(), peers }).await;
    for member in members {
        let node = NodeId::new(member.id);
        present.insert(node.clone(), member.epoch);
        if known.get(&node).is_some_and(|before| *before < member.epoch) {
            handle.event(Event::Restarted(node)).await;
        }
        introduce(handle, member).await;
    }
    for node in known.keys().filter(|node| !present.contains_key(*node)) {
        handle.event(Event::MemberGone(node.clone())).await;
    }
    *known = present;
}

/// Tells the scheduler the role, the liveness and the name of a member, in that order.
async fn introduce(handle: &Handle, member: Member) {
    let node = NodeId::new(member.id);
    if member.role == Role::Worker {
        handle.event(Event::Worker(node.clone())).await;
    }
    handle.event(Event::Member { node: node.clone(), liveness: liveness(member.liveness) }).await;
    handle.event(Event::MemberName { node, name: member.name }).await;
}

/// Tells the scheduler that a table row was deleted. A node's policy (availability and labels)
/// spans two rows, so for that table both rows are re-read and the combined policy is sent.
async fn forget(mesh: &Mesh, handle: &Handle, table: Table, key: &Key) {
    let event = match table {
        Table::NODE_POLICY => {
            let (node, policy) = policy::read(mesh, &key.id).await;
            Some(Event::Policy(node, policy))
        }
        _ => gone(table, key),
    };
    if let Some(event) = event {
        handle.event(event).await;
    }
}

/// Delivers the held facts of the nodes that are `known` members by now.
async fn release(mesh: &Mesh, handle: &Handle, held: &mut HeldFacts, known: &BTreeMap<NodeId, u64>) {
    let ready: Vec<NodeId> = held.keys().filter(|node| known.contains_key(*node)).cloned().collect();
    for node in ready {
        let Some(key) = held.remove(&node) else { continue };
        if let Ok(Some(row)) = mesh.get(key).await {
            deliver(mesh, handle, held, Table::NODE_FACTS, row).await;
        }
    }
}

async fn deliver(mesh: &Mesh, handle: &Handle, held: &mut HeldFacts, table: Table, row: Row) {
    if table == Table::NODE_POLICY {
        // A node's availability and labels are stored in two separate rows. When either one
        // changes, `forget` re-reads both and sends the combined result to the scheduler.
        return forget(mesh, handle, table, &row.key).await;
    }
    // A worker could publish its facts before it appears in the member list.
    if let Some(owner) = row.key.owner().filter(|_| table == Table::NODE_FACTS)
        && !mesh.role(owner).await.is_ok_and(Role::is_trusted)
    {
        if !mesh.is_worker(owner).await.unwrap_or(false) {
            held.insert(NodeId::new(owner), row.key);
            return;
        }
        handle.event(Event::Worker(NodeId::new(owner))).await;
    }
    match event(table, &row) {
        Ok(Some(event)) => handle.event(event).await,
        Ok(None) => {}
        Err(reason) => {
            if table == Table::SERVICE {
                handle.event(Event::ServiceUnclear(row.key.id.clone())).await;
            } else if table == Table::STACK {
                // An earlier version of the row would show a release that may have ended.
                handle.event(Event::Stack(row.key.id.clone(), None)).await;
            }
            let _ = mesh.quarantine_row(&row, reason.to_string()).await;
        }
    }
}

/// Converts a row of a replicated table into a scheduler event, or returns `None` if the row needs
/// no event.
///
/// # Errors
/// [`Damage`] if the row is invalid and should be quarantined.
pub fn event(table: Table, row: &Row) -> Result<Option<Event>, Damage> {
    let owner = || row.key.owner().map(NodeId::new).unwrap_or_default();
    Ok(Some(match table {
        Table::NODE_FACTS => Event::Facts(owner(), NODE_FACTS.parse(row)?),
        Table::NODE_REPORT => Event::Report(owner(), Some(REPORTS.parse(row)?)),
        Table::NODE_POLICY => match policy::subject(&row.key.id) {
            (node, false) => Event::Policy(node.into(), Some(NODE_POLICIES.parse(row)?)),
            // This row holds only a node's labels. Return no event, because the scheduler's event
            // for a node's settings must also include its availability, which is stored in a
            // separate row.
            (_, true) => return Ok(None),
        },
        Table::SERVICE => Event::Service(Box::new(SERVICES.parse(row)?)),
        Table::VOLUME_HOME => Event::Home(Box::new(VOLUME_HOMES.parse(row)?)),
        Table::VOLUME_STANDBY => {
            Event::VolumeStandby(owner(), row.key.rest().to_owned(), Some(Box::new(VOLUME_STANDBYS.parse(row)?)))
        }
        Table::LOSS => Event::Loss(row.key.id.clone(), Some(Box::new(LOSSES.parse(row)?))),
        Table::CONFLICT => match lost_version(row)? {
            Some(version) => Event::Conflict(Box::new(version)),
            None => Event::OtherConflict(row.key.id.clone()),
        },
        Table::ASSIGNMENT => Event::WorkerRow(row.key.id.clone(), Some(Box::new(ASSIGNMENTS.parse(row)?))),
        Table::SCALE => Event::Scale(row.key.id.clone(), Some(SCALES.parse(row)?)),
        Table::QUOTA => Event::Quota(row.key.id.clone(), Some(QUOTAS.parse(row)?.quota)),
        Table::ROLLOUT => Event::Rollout(row.key.id.clone(), ROLLOUTS.parse(row)?),
        Table::INSTANCE => Event::Instance(Box::new(INSTANCES.parse(row)?)),
        _ if STACKS.id(&row.key).is_some() => Event::Stack(row.key.id.clone(), Some(Box::new(STACKS.parse(row)?))),
        _ if REBALANCE.id(&row.key).is_some() => Event::Rebalance(Some(REBALANCE.parse(row)?)),
        _ if VOTERS.id(&row.key).is_some() => Event::Voters(Some(VOTERS.parse(row)?)),
        _ => return Ok(None),
    }))
}

/// Decodes the overwritten version of a service from a write conflict record. Returns `None` if the
/// conflict is not about a service.
fn lost_version(row: &Row) -> Result<Option<LostVersion>, Damage> {
    let lost = codec::decode(&row.body.0)?;
    let (Table::SERVICE, Version::Shared { time_ms, writer, .. }) = (lost.key.table, &lost.version) else {
        return Ok(None);
    };
    let service = if lost.deleted { None } else { SERVICES.parse(&lost).ok().map(Box::new) };
    Ok(Some(LostVersion {
        id: row.key.id.clone(),
        service: lost.key.id,
        row: service,
        writer: NodeId::new(writer),
        at_ms: *time_ms,
    }))
}

/// Returns the scheduler event for a deleted row, if there is one.
#[must_use]
pub fn gone(table: Table, key: &Key) -> Option<Event> {
    match table {
        Table::NODE_POLICY => {
            let (node, labels) = policy::subject(&key.id);
            (!labels).then(|| Event::Policy(node.into(), None))
        }
        Table::NODE_REPORT => Some(Event::Report(NodeId::new(key.owner()?), None)),
        Table::SERVICE => Some(Event::ServiceGone(key.id.clone())),
        Table::CONFLICT => Some(Event::ConflictGone(key.id.clone())),
        Table::ASSIGNMENT => Some(Event::WorkerRow(key.id.clone(), None)),
        Table::SCALE => Some(Event::Scale(key.id.clone(), None)),
        Table::QUOTA => Some(Event::Quota(key.id.clone(), None)),
        Table::ROLLOUT => Some(Event::RolloutGone(key.id.clone())),
        Table::STACK => Some(Event::Stack(key.id.clone(), None)),
        Table::REBALANCE if key.id == service::RebalanceRow::KEY => Some(Event::Rebalance(None)),
        Table::VOTERS if key.id == service::VotersRow::KEY => Some(Event::Voters(None)),
        Table::LOSS => Some(Event::Loss(key.id.clone(), None)),
        Table::VOLUME_HOME => Some(Event::HomeGone(key.id.clone())),
        Table::VOLUME_STANDBY => Some(Event::VolumeStandby(NodeId::new(key.owner()?), key.rest().to_owned(), None)),
        Table::INSTANCE => Some(Event::InstanceGone { node: NodeId::new(key.owner()?), id: key.rest().to_owned() }),
        _ => None,
    }
}

/// Converts the membership's liveness into the scheduler's type.
#[must_use]
pub fn liveness(liveness: p2p::membership::Liveness) -> NodeLiveness {
    match liveness {
        p2p::membership::Liveness::Alive => NodeLiveness::Alive,
        p2p::membership::Liveness::Suspect => NodeLiveness::Suspect,
        p2p::membership::Liveness::Down => NodeLiveness::Down,
        p2p::membership::Liveness::Left => NodeLiveness::Left,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::handle::Input;

    #[tokio::test]
    async fn facts_wait_for_the_role_of_their_node() {
        let folder = tempfile::tempdir().unwrap();
        let mesh = &Mesh::start(testnode::options(folder.path()).mesh).await.unwrap();
        let (inputs, mut received) = mpsc::channel(8);
        let tasks = Supervisor::default();
        let handle =
            Handle { inputs, tasks: tasks.spawner(), version: Default::default(), barrier: Default::default() };
        let own_key = Key::owned(Table::NODE_FACTS, mesh.id(), "");
        let write = NODE_FACTS.put(&mesh.id().to_string(), &service::NodeFacts::default());
        let facts = write.apply(mesh).await.unwrap().row;

        let stranger = p2p::NodeId(1);
        let key = Key::owned(Table::NODE_FACTS, stranger, "");
        let mut held = HeldFacts::new();
        deliver(mesh, &handle, &mut held, Table::NODE_FACTS, Row { key, ..facts }).await;
        assert!(received.try_recv().is_err(), "the facts of a node without a role are held back");

        // The member stands in for a node whose role arrived after its facts.
        let member = NodeId::new(mesh.id());
        held.insert(member.clone(), own_key);
        release(mesh, &handle, &mut held, &BTreeMap::from([(member.clone(), 1)])).await;
        assert!(matches!(received.try_recv(), Ok(Input::Event(Event::Facts(node, _))) if node == member));
        assert!(received.try_recv().is_err());
        assert_eq!(held.into_keys().collect::<Vec<_>>(), [NodeId::new(stranger)]);
    }
}
