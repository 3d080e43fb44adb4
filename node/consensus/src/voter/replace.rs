//! The leader's changes of the membership: growth, and the replacement of voters.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kernel::sync::locked;
use openraft::{ChangeMembers, EmptyNode};
use tokio::time::{Instant, timeout};

use super::plan::{Candidate, Fitness, choose};
use super::{MAJORITY_HEARD_WITHIN, Voter};
use crate::identity::{Membership, Seat, is_majority};
use crate::machine::FIRST_INDEX;
use crate::message::{Reply, Request};
use crate::{Member, NodeId};

/// The silence after which a voter is replaced. A reboot takes less.
const LOST_AFTER: Duration = Duration::from_secs(120);
/// The silence after which a learner is dropped, and another node gets its chance.
const LEARNER_LOST_AFTER: Duration = Duration::from_secs(30);
/// The longest time for which a node is not chosen after it was dismissed, or has failed to join.
const EXCLUDE_FOR: Duration = Duration::from_secs(60);
const ROUND_EVERY: Duration = Duration::from_secs(2);
/// The pause between the steps of a change.
const STEP_EVERY: Duration = Duration::from_millis(100);
/// The time that a node has to create its store.
const JOIN_WITHIN: Duration = Duration::from_secs(5);
/// The time for one round. The next round completes a change that was interrupted.
const ROUND_WITHIN: Duration = Duration::from_secs(20);
/// A learner can vote when it lacks no more entries than this.
const LAG_MAX: u64 = 32;

/// A node that was dismissed, and has not returned since.
#[derive(Debug)]
struct Leaving {
    since: Instant,
    /// The node's epoch when the leader first planned without it.
    epoch: Option<u64>,
    was_down: bool,
}

impl Leaving {
    fn has_returned(&mut self, member: &Member) -> bool {
        self.was_down |= !member.is_alive;
        let has_restarted = *self.epoch.get_or_insert(member.epoch) < member.epoch;
        member.is_alive && (self.was_down || has_restarted)
    }
}

#[derive(Debug, Default)]
pub(super) struct Exclusions {
    leaving: BTreeMap<NodeId, Leaving>,
    /// The time of each node's last failure to join, and the pause until its next chance.
    failed: BTreeMap<NodeId, (Instant, Duration)>,
    /// The time since which this leader has expected answers from each seat.
    expected: BTreeMap<Seat, Instant>,
}

impl Exclusions {
    /// Excludes `node` for twice as long as the last time. The first pause is short, because a
    /// node that is still starting is a member already and cannot answer yet.
    fn note_failure(&mut self, node: NodeId) {
        let pause =
            self.failed.get(&node).map_or(ROUND_EVERY, |(_, pause)| text::backoff::doubled(*pause, 1, EXCLUDE_FOR));
        self.failed.insert(node, (Instant::now(), pause));
    }

    fn is_paused(&self, node: NodeId) -> bool {
        self.failed.get(&node).is_some_and(|(since, pause)| since.elapsed() < *pause)
    }
}

impl Voter {
    /// Plans without `nodes` until they return. Returns true once they have no votes.
    pub(super) fn let_leave(&self, nodes: &[NodeId]) -> bool {
        let since = Instant::now();
        let leaving = nodes.iter().map(|node| (*node, Leaving { since, epoch: None, was_down: false }));
        locked(&self.exclusions).leaving.extend(leaving);
        self.replan.notify_one();
        // The next leader must hear of several nodes too, or it could give them a majority again.
        let needs_successor = nodes.len() > 1 && nodes.contains(&self.seat.node);
        !needs_successor && self.record().voters.iter().all(|seat| !nodes.contains(&seat.node))
    }

    /// Returns the voters that have not answered this leader for `time`.
    pub(crate) fn silent_voters(&self, time: Duration) -> Vec<NodeId> {
        let exclusions = locked(&self.exclusions);
        let voters: Vec<_> = self.membership().voter_ids().collect();
        voters.into_iter().filter(|seat| self.silence(&exclusions, *seat) >= time).map(|seat| seat.node).collect()
    }

    pub(super) async fn replace_voters(&self) {
        locked(&self.exclusions).expected.clear();
        // Nobody may learn of a founding that has committed nothing.
        drop(self.storage.progress.applied.subscribe().wait_for(|index| *index > FIRST_INDEX).await);
        loop {
            let round = async {
                let record = self.record();
                self.peers.learn([record.clone()]);
                self.peers.host.publish(record).await;
                self.change(&self.peers.host.members().await?).await
            };
            let is_changing = timeout(ROUND_WITHIN, round).await.is_ok_and(|step| step.is_some());
            drop(timeout(if is_changing { STEP_EVERY } else { ROUND_EVERY }, self.replan.notified()).await);
        }
    }

    /// Takes one step towards the planned membership. Returns `None` if there is none to take.
    async fn change(&self, members: &[Member]) -> Option<()> {
        let membership = self.membership();
        let candidates = self.candidates(&membership, members);
        let plan = choose(&candidates);
        let mut wanted = Vec::new();
        for id in plan.voters.iter().chain(&plan.spare) {
            let fitness = candidates.iter().find(|candidate| candidate.id == *id)?.fitness;
            match self.seat_of(&membership, *id) {
                Some(seat) if fitness != Fitness::Spare => wanted.push(seat),
                _ => return self.add_learner(*id, &membership).await,
            }
        }
        let voters: BTreeSet<_> = wanted.iter().copied().take(plan.voters.len()).collect();
        let current = membership.membership();
        if *current.get_joint_config() != [voters.clone()] {
            let answers = |seat| self.silence(&locked(&self.exclusions), seat) < MAJORITY_HEARD_WITHIN;
            is_majority(&voters, answers).then_some(())?;
            if current.learner_ids().all(|seat| !voters.contains(&seat) || self.has_caught_up(seat)) {
                self.raft.change_membership(ChangeMembers::ReplaceAllVoters(voters), true).await.ok()?;
                let names = crate::host::listed(members, plan.voters);
                tracing::info!("the voters of the group for locks are now {names}");
            }
            return Some(());
        }
        let unwanted: BTreeSet<_> = current.learner_ids().filter(|seat| !wanted.contains(seat)).collect();
        if unwanted.is_empty() {
            return None;
        }
        self.raft.change_membership(ChangeMembers::RemoveNodes(unwanted), false).await.ok().map(drop)
    }

    async fn add_learner(&self, id: NodeId, membership: &Membership) -> Option<()> {
        // Learners that fail one after the other must not pile up.
        let mut stale = self.lost_learners(membership);
        stale.extend(membership.membership().learner_ids().filter(|seat| seat.node == id));
        if !stale.is_empty() {
            return self.raft.change_membership(ChangeMembers::RemoveNodes(stale), false).await.ok().map(drop);
        }
        let request = Request::Join { record: self.record(), since: membership.log_id().map_or(0, |id| id.index) };
        match self.peers.call(id, request, JOIN_WITHIN).await {
            Some(Reply::Seat(seat)) if seat.node == id && membership.nodes().all(|(known, _)| *known != seat) => {
                self.raft.add_learner(seat, EmptyNode {}, false).await.ok()?;
            }
            _ => locked(&self.exclusions).note_failure(id),
        }
        Some(())
    }

    fn lost_learners(&self, membership: &Membership) -> BTreeSet<Seat> {
        let exclusions = locked(&self.exclusions);
        let learners = membership.membership().learner_ids();
        learners.filter(|seat| self.silence(&exclusions, *seat) >= LEARNER_LOST_AFTER).collect()
    }

    fn candidates<'a>(&self, membership: &Membership, members: &'a [Member]) -> Vec<Candidate<'a>> {
        let seats: BTreeSet<_> = membership.nodes().map(|(seat, _)| *seat).collect();
        let mut exclusions = locked(&self.exclusions);
        exclusions.leaving.retain(|node, leaving| {
            let member = members.iter().find(|member| member.id == *node);
            leaving.since.elapsed() < EXCLUDE_FOR && !member.is_some_and(|member| leaving.has_returned(member))
        });
        exclusions.failed.retain(|_, (since, pause)| since.elapsed() < *pause + EXCLUDE_FOR);
        exclusions.expected.retain(|seat, _| seats.contains(seat));
        locked(&self.contacts.answers).retain(|seat, _| seats.contains(seat));
        locked(&self.contacts.acknowledged).retain(|seat, _| seats.contains(seat));
        locked(&self.contacts.gone).retain(|seat| seats.contains(seat));
        for seat in &seats {
            exclusions.expected.entry(*seat).or_insert_with(Instant::now);
        }
        let mut candidates = Vec::new();
        for member in members {
            let fitness = self.fitness(&mut exclusions, membership, member);
            candidates.extend(fitness.map(|fitness| Candidate::of(member, fitness)));
        }
        // A voter that still answers was not removed: this node has yet to hear of its admission.
        for seat in membership.voter_ids().filter(|seat| members.iter().all(|member| member.id != seat.node)) {
            if self.silence(&exclusions, seat) < MAJORITY_HEARD_WITHIN {
                candidates.push(Candidate { id: seat.node, site: "", fitness: Fitness::Voter });
            }
        }
        // If all nodes are dismissed, the earlier ones may vote again, because they may still run.
        if candidates.iter().all(|candidate| exclusions.leaving.contains_key(&candidate.id)) {
            let last = exclusions.leaving.values().map(|leaving| leaving.since).max();
            exclusions.leaving.retain(|_, leaving| Some(leaving.since) == last);
        }
        candidates.retain(|candidate| !exclusions.leaving.contains_key(&candidate.id));
        candidates
    }

    fn fitness(&self, exclusions: &mut Exclusions, membership: &Membership, member: &Member) -> Option<Fitness> {
        let has_vote = membership.voter_ids().any(|seat| seat.node == member.id);
        let seat = self.seat_of(membership, member.id).filter(|seat| !self.is_gone(*seat));
        let Some(seat) = seat else {
            let is_spare = member.is_alive && !exclusions.is_paused(member.id);
            return if is_spare { Some(Fitness::Spare) } else { has_vote.then_some(Fitness::Lost) };
        };
        let silence = self.silence(exclusions, seat);
        if membership.voter_ids().all(|voter| voter != seat) {
            if silence < LEARNER_LOST_AFTER {
                return Some(Fitness::Learner);
            }
            // A node that is down may have its chance as soon as it is back.
            if member.is_alive {
                exclusions.failed.insert(member.id, (Instant::now(), EXCLUDE_FOR));
            }
            return None;
        }
        Some(match silence {
            _ if seat == self.seat => Fitness::Leader,
            _ if silence < MAJORITY_HEARD_WITHIN => Fitness::Voter,
            _ if silence < LOST_AFTER => Fitness::Absent,
            _ => Fitness::Lost,
        })
    }

    /// Returns a node's seat. While it replaces its own lost seat, the new one counts.
    fn seat_of(&self, membership: &Membership, node: NodeId) -> Option<Seat> {
        let seats = membership.nodes().map(|(seat, _)| *seat).filter(|seat| seat.node == node);
        seats.min_by_key(|seat| (self.is_gone(*seat), self.contacts.silence(*seat).unwrap_or(Duration::MAX)))
    }

    fn is_gone(&self, seat: Seat) -> bool {
        locked(&self.contacts.gone).contains(&seat)
    }

    fn silence(&self, exclusions: &Exclusions, seat: Seat) -> Duration {
        let expected = exclusions.expected.get(&seat).filter(|_| seat != self.seat);
        let expected = expected.map_or(Duration::ZERO, Instant::elapsed);
        self.contacts.silence(seat).map_or(expected, |silence| silence.min(expected))
    }

    fn has_caught_up(&self, seat: Seat) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        let matched = metrics.replication.as_ref().and_then(|matched| *matched.get(&seat)?);
        let last = metrics.last_log_index.unwrap_or(0);
        seat == self.seat || matched.is_some_and(|matched| matched.index.saturating_add(LAG_MAX) >= last)
    }
}
