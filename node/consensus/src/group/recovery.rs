//! The recovery from a majority that is lost for good, and from two groups.
//!
//! The node with the most advanced log founds the next generation as its only voter. A voter that
//! hears of a later generation retires, and comes back only with an empty log.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use locks::limits::MAX_LOCK_DELAY;
use locks::{Command, RecoveredGroup, State};

use super::Group;
use super::Node;
use super::local::Turn;
use crate::host::listed;
use crate::identity::{GENERATION_MAX, GroupId, Seat, is_majority};
use crate::machine::{FIRST_INDEX, Machine};
use crate::message::{CHUNK_BYTES, Refounded, Reply, Report, Request};
use crate::store::{Part, Standing, Store, StoreError};
use crate::voter::LocalError;
use crate::{Error, NodeId, Record};

/// The shortest fence. The copy may lack the latest leases, whose lifetimes are therefore unknown.
const FENCE_MIN: Duration = Duration::from_secs(60);
/// The time that a node has for its report. A slow voter must not pass as a lost one.
const REPORT_WITHIN: Duration = Duration::from_secs(4);
/// The time that the chosen node has to rewrite its store.
const REFOUND_WITHIN: Duration = Duration::from_secs(10);
/// The number of nodes that are asked at once.
const PROBES_MAX: usize = 64;

/// The operator's choices for [`Group::recover`].
#[derive(Debug, Clone, Copy, Default)]
pub struct RecoveryOptions {
    /// The time for which no lock is granted, instead of the longest lifetime of a lease.
    pub wait: Option<Duration>,
    /// Continue from an outdated copy, or from nothing, if no current one is reachable.
    pub accept_loss: bool,
}

impl Group {
    /// Starts the next generation from the most advanced reachable copy.
    pub async fn recover(&self, options: RecoveryOptions) -> Result<RecoveredGroup, Error> {
        let node = &self.0;
        if !node.exists().await? {
            return Err(Error::Refused("there is no group to recover; the first write forms it".to_owned()));
        }
        let members = node.members().await;
        let alive: Vec<_> = members.iter().filter(|member| member.is_alive).map(|member| member.id).collect();
        let reports = node.survey(&alive).await;
        let known = node.peers.known.borrow().clone();
        let learnt = node.learnt_index();
        if known.only().is_some_and(|record| has_majority(record, learnt, &reports)) {
            let reason = "a majority of the voters answers or has a leader, so the group needs no recovery; see `shoal lock status`";
            return Err(Error::Refused(reason.to_owned()));
        }
        let best = reports.iter().filter_map(|(id, report)| {
            let (group, end) = report.log?;
            // The terms of two groups cannot be compared.
            let term = known.only().map(|_| end.leader_id);
            Some(((group.generation, term, end.index), *id))
        });
        let best = best.max();
        let is_current = |((generation, _, index), _): &((u32, _, u64), NodeId)| {
            *generation == known.generation()
                && *index >= learnt
                && reports.values().any(|report| report.seat.is_some() && report.log.is_some())
        };
        if !best.as_ref().is_some_and(is_current) && !options.accept_loss {
            let loss = if best.is_some() { "continues from an outdated copy" } else { "starts without any key" };
            return Err(Error::Refused(format!(
                "no voter with a current copy answers; bring one back, or run `shoal lock recover --accept-loss`, \
                 which {loss}"
            )));
        }
        if known.generation() >= GENERATION_MAX {
            return Err(Error::Refused(format!("a mesh can be recovered {GENERATION_MAX} times")));
        }
        let source = best.map_or(node.me, |(_, source)| source);
        let request = Request::Refound { generation: known.generation() + 1, fence: options.wait };
        let Some(Reply::Refounded(refounded)) = node.call(source, request, REFOUND_WITHIN).await else {
            let source = listed(&members, [source]);
            let reason = format!("{source} has not confirmed the recovery; check with `shoal lock status`");
            return Err(Error::Unavailable { reason, may_have_happened: true });
        };
        let Refounded { record, keys, ended, fence } = refounded;
        let generation = record.group.generation;
        node.peers.learn([record]);
        node.survey(&reports.keys().copied().collect::<Vec<_>>()).await;
        let voters = known.all().into_iter().flat_map(|record| record.voters);
        let lost = voters.filter(|seat| !reports.contains_key(&seat.node));
        let lost = lost.map(|seat| listed(&members, [seat.node])).collect();
        let source = listed(&members, [source]);
        Ok(RecoveredGroup { generation, source, keys, ended, fence_seconds: fence.as_secs(), lost })
    }
}

/// Returns true if the voters that have answered can elect a leader. `learnt` is an index that
/// is known to be committed.
fn has_majority(record: &Record, learnt: u64, reports: &BTreeMap<NodeId, Report>) -> bool {
    // The longest log may be that of a leader which has just given up its vote. It does not
    // campaign, and votes for no shorter log.
    let can_win = |candidate: &Report| {
        let supports = |seat: Seat| {
            reports.get(&seat.node).is_some_and(|report| report.seat == Some(seat) && report.log <= candidate.log)
        };
        candidate.voters.iter().flatten().any(|seat| Some(*seat) == candidate.seat)
            && candidate.voters.iter().all(|voters| is_majority(voters, supports))
    };
    let active = reports.values().filter(|report| report.seat.is_some());
    let mut current = active.filter(|report| report.log.is_some_and(|(group, _)| group == record.group));
    // A voter on an old disk image lacks entries that a learner has applied, and does not campaign.
    let committed = current.clone().map(|report| report.applied.max(learnt)).max();
    let is_complete = |report: &Report| report.log.map(|(_, end)| end.index) >= committed;
    current.any(|report| report.leader.is_some() || is_complete(report) && can_win(report))
}

impl Node {
    /// Asks `nodes` and all known voters for their reports.
    async fn survey(self: &Arc<Self>, nodes: &[NodeId]) -> BTreeMap<NodeId, Report> {
        let known = self.peers.known.borrow().all();
        let mut nodes = nodes.to_vec();
        nodes.extend(known.iter().flat_map(Record::seats).map(|seat| seat.node));
        nodes.sort_unstable();
        nodes.dedup();
        let probes: Vec<_> = nodes.into_iter().map(|node| self.probe(node, REPORT_WITHIN)).collect();
        futures::stream::iter(probes).buffer_unordered(PROBES_MAX).filter_map(std::future::ready).collect().await
    }

    pub(crate) async fn on_refound(self: &Arc<Self>, generation: u32, fence: Option<Duration>) -> Option<Reply> {
        self.with_seat(move |turn| Box::pin(turn.refound(generation, fence))).await?.map(Reply::Refounded)
    }
}

impl Turn {
    async fn refound(&mut self, generation: u32, wait: Option<Duration>) -> Result<Option<Refounded>, LocalError> {
        if generation != self.node.peers.known.borrow().generation() + 1 || generation > GENERATION_MAX {
            return Ok(None);
        }
        self.stop_voter().await;
        let mut former = Machine::default();
        if let Some((store, standing)) = self.open() {
            former = replay(&store, standing.record().group).await?;
        }
        let seat = Seat::new(self.node.me);
        let record = Record::founding(GroupId::new(generation), [seat].into());
        let fence =
            wait.unwrap_or_else(|| longest_lease(&former.state).max(former.fence.unwrap_or_default()).max(FENCE_MIN));
        let ended = end_leases(&mut former.state, record.group.position(FIRST_INDEX));
        let keys = former.state.key_count();
        let machine = Machine::founding(&record, former.state, Some(fence));
        self.reset(Standing { seat, part: Part::Active { record: record.clone(), since: 0 } }, Some(machine)).await?;
        self.node.peers.learn([record.clone()]);
        self.reconcile().await?;
        Ok(Some(Refounded { record, keys, ended, fence }))
    }
}

/// Applies the whole log. The lost leader may have acknowledged entries that this voter never saw
/// committed.
async fn replay(store: &Store, group: GroupId) -> Result<Machine, StoreError> {
    let mut machine = store.machine(group).await?;
    loop {
        let entries = store.entries(machine.index() + 1..u64::MAX, CHUNK_BYTES).await?;
        if entries.is_empty() {
            return Ok(machine);
        }
        for entry in entries {
            machine.apply(entry);
        }
    }
}

/// Returns the time after which the holders of all sessions and locks have stopped.
fn longest_lease(state: &State) -> Duration {
    let sessions = state.sessions().map(|session| {
        let config = &session.config;
        config.ttl.unwrap_or_default().saturating_mul(2).saturating_add(config.lock_delay.min(MAX_LOCK_DELAY))
    });
    sessions.chain(state.locks().map(|(_, lock)| lock.claim.ttl)).max().unwrap_or_default()
}

/// Ends all sessions and locks, and returns their number.
fn end_leases(state: &mut State, position: u64) -> usize {
    let sessions = state.sessions().map(|session| Command::DestroySession(session.id));
    let locks =
        state.locks().map(|(name, lock)| Command::Break { name: name.clone(), token: lock.token, at_once: true });
    let commands: Vec<_> = sessions.chain(locks).collect();
    let count = commands.len();
    for command in commands {
        state.apply(position, command);
    }
    count
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::LogId;

    #[test]
    fn a_handover_that_only_the_former_voter_has_logged_needs_a_recovery() {
        let [old, new] = [1, 2].map(|node| Seat::new(NodeId(node)));
        let record = Record::founding(GroupId::new(1), [old, new].into());
        let report = |seat: Seat, index, voters: &[Seat]| {
            let log = Some((record.group, LogId { index, ..LogId::default() }));
            let voters = voters.iter().map(|seat| [*seat].into()).collect();
            (seat.node, Report { seat: Some(seat), log, voters, ..Report::default() })
        };
        assert!(!has_majority(&record, 0, &[report(old, 6, &[new]), report(new, 5, &[old, new])].into()));
        assert!(has_majority(&record, 0, &[report(old, 6, &[new]), report(new, 6, &[new])].into()));
    }
}
