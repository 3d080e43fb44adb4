//! The group's state for operators: the status, the reason of a failure, and health problems.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::BoxFuture;
use kernel::sync::locked;
use locks::limits::{MAX_BYTES, MAX_KEYS, MAX_SESSIONS};
use locks::{GroupStatus, State, VoterRole, VoterStatus};
use tokio::time::{Instant, sleep};

use super::Group;
use super::Node;
use crate::host::listed;
use crate::identity::{Seat, is_majority};
use crate::message::{ANSWER_WITHIN, ELECTIONS_WITHIN, Report};
use crate::{Error, Member, NodeId, Record};

/// The time for which failing requests share one diagnosis.
const DIAGNOSIS_FOR: Duration = Duration::from_secs(1);
/// The time without a leader, or without a voter, that is a problem. An election takes less.
const TROUBLE_AFTER: Duration = Duration::from_secs(8);
/// The share of a limit of the store, in percent, from which it is reported.
const FULL_PERCENT: usize = 90;

/// A problem that this node has to report.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Trouble {
    Split(String),
    NoMajority(String),
    Disk(String),
    VoterMissing(String),
    StoreFull(String),
}

/// The state of the group after a request has found no leader.
#[derive(Debug, Clone)]
pub(crate) struct Diagnosis {
    /// The cause for the user, with the next command.
    pub(crate) reason: String,
    has_majority: bool,
}

impl Group {
    /// Asks the voters for their state. It works without a majority.
    pub async fn status(&self) -> Result<GroupStatus, Error> {
        let node = &self.0;
        match node.exists().await {
            Ok(true) => Ok(node.status().await),
            Ok(false) => Ok(GroupStatus::default()),
            Err(Error::Unavailable { reason, .. }) => {
                Ok(GroupStatus { problem: Some(reason), ..GroupStatus::default() })
            }
            Err(error) => Err(error),
        }
    }

    /// Returns the current problems without calling another node.
    pub async fn troubles(&self) -> Vec<Trouble> {
        let node = &self.0;
        let mut troubles: Vec<_> = locked(&node.fault).clone().map(Trouble::Disk).into_iter().collect();
        let known = node.peers.known.borrow().all();
        let voter = node.voter().filter(|voter| voter.has_vote());
        let record = match &known[..] {
            [] => return troubles,
            [record] => record,
            _ => {
                troubles.push(Trouble::Split(split(&known, &node.members().await)));
                return troubles;
            }
        };
        let members = node.members().await;
        let is_present = |seat: Seat| match &voter {
            _ if seat.node != node.me => members.iter().any(|member| member.id == seat.node && member.is_alive),
            voter => voter.as_ref().is_some_and(|voter| voter.seat == seat),
        };
        // If no voter is left to report, the oldest live member does.
        let is_reporter = members.iter().find(|member| member.is_alive).is_some_and(|member| member.id == node.me);
        let is_leaderless = match &voter {
            Some(voter) => voter.leaderless_for() > TROUBLE_AFTER,
            None => is_reporter && !is_majority(&record.voters, is_present),
        };
        if is_leaderless {
            let reports = BTreeMap::from_iter(node.report().await.map(|report| (node.me, report)));
            let text = rolled_back(record, node.learnt_index(), &members, &reports);
            troubles.push(Trouble::NoMajority(text.unwrap_or_else(|| no_leader(record, &members, is_present))));
        }
        if let Some(voter) = voter.filter(|voter| voter.leader() == Some(node.me)) {
            let silent = voter.silent_voters(TROUBLE_AFTER);
            if !silent.is_empty() {
                let silent = listed(&members, silent);
                let text = format!(
                    "the group for locks works without all voters: {}; missing: {silent}",
                    voters(record, &members)
                );
                troubles.push(Trouble::VoterMissing(text));
            }
            troubles.extend(nearly_full(&voter.storage.replica.read().state).map(Trouble::StoreFull));
        }
        troubles
    }
}

impl Node {
    /// Waits for a request that needs the leader: for [`ANSWER_WITHIN`], or [`ELECTIONS_WITHIN`]
    /// while a majority answers. Fails with the reason if the time is over or there is no result.
    pub(crate) async fn wait_for_leader<T>(
        self: &Arc<Self>,
        request: impl Future<Output = Option<T>>,
    ) -> Result<T, String> {
        let deadline = Instant::now() + ELECTIONS_WITHIN;
        let give_up = async {
            sleep(ANSWER_WITHIN).await;
            loop {
                let Diagnosis { reason, has_majority } = self.diagnose().await;
                if !has_majority || Instant::now() >= deadline {
                    return reason;
                }
                sleep(DIAGNOSIS_FOR).await;
            }
        };
        let result = tokio::select! {
            result = request => result,
            reason = give_up => return Err(reason),
        };
        match result {
            Some(result) => Ok(result),
            None => Err(self.diagnose().await.reason),
        }
    }

    pub(crate) fn diagnose(self: &Arc<Self>) -> BoxFuture<'_, Diagnosis> {
        Box::pin(async move {
            let mut last = self.diagnosis.lock().await;
            if let Some((_, diagnosis)) = last.as_ref().filter(|(at, _)| at.elapsed() < DIAGNOSIS_FOR) {
                return diagnosis.clone();
            }
            let late =
                || "the leader of the group for locks did not answer in time; see `shoal lock status`".to_owned();
            let GroupStatus { voters, problem, .. } = self.status().await;
            let count = |role| voters.iter().filter(|voter| voter.role == role).count();
            let has_majority = count(VoterRole::Leader) + count(VoterRole::Follower) > count(VoterRole::Missing);
            let diagnosis = Diagnosis { reason: problem.unwrap_or_else(late), has_majority };
            *last = Some((Instant::now(), diagnosis.clone()));
            diagnosis
        })
    }

    async fn status(self: &Arc<Self>) -> GroupStatus {
        let mut reports = BTreeMap::new();
        let mut probed = Vec::new();
        // The first answers may name voters that this node did not know.
        for _ in 0..2 {
            let known = self.peers.known.borrow().all();
            let seats = known.iter().flat_map(Record::seats);
            let nodes: Vec<_> = seats.map(|seat| seat.node).filter(|node| !probed.contains(node)).collect();
            reports.extend(self.probe_all(&nodes).collect::<Vec<_>>().await);
            probed.extend(nodes);
        }
        let members = self.members().await;
        let known = self.peers.known.borrow().clone();
        match known.only() {
            Some(record) => describe(record, self.learnt_index(), &members, &reports),
            None => {
                let problem = format!("{}; run `shoal lock recover`", split(&known.all(), &members));
                GroupStatus { generation: known.generation(), problem: Some(problem), ..GroupStatus::default() }
            }
        }
    }
}

fn describe(record: &Record, learnt: u64, members: &[Member], reports: &BTreeMap<NodeId, Report>) -> GroupStatus {
    let report_of = |seat: Seat| reports.get(&seat.node).filter(|report| report.seat == Some(seat));
    let is_present = |seat| report_of(seat).is_some();
    let leader = record.seats().find(|seat| report_of(*seat).is_some_and(|report| report.leader == Some(seat.node)));
    // A leader notices the loss of its majority only after seconds.
    let leader = leader.filter(|_| is_majority(&record.voters, is_present));
    let best = record.seats().filter_map(report_of).max_by_key(|report| report.applied);
    let status_of = |seat: Seat| VoterStatus {
        id: seat.node.to_string(),
        name: listed(members, [seat.node]),
        site: members
            .iter()
            .find(|member| member.id == seat.node)
            .map(|member| member.site.clone())
            .unwrap_or_default(),
        role: match seat {
            _ if !is_present(seat) => VoterRole::Missing,
            _ if leader == Some(seat) => VoterRole::Leader,
            _ if record.voters.contains(&seat) => VoterRole::Follower,
            _ => VoterRole::Learner,
        },
        lag: report_of(seat).zip(best).map(|(own, best)| best.applied - own.applied),
    };
    let seats = record.seats().filter(|seat| record.voters.contains(seat) || is_present(*seat));
    let mut voters: Vec<_> = seats.map(status_of).collect();
    voters.sort_by(|one, other| one.name.cmp(&other.name));
    let remedy = if is_majority(&record.voters, is_present) {
        "try again, and see `shoal lock status`"
    } else {
        "bring them back, or if they are lost for good, run `shoal lock recover`"
    };
    let problem = match rolled_back(record, best.map_or(0, |best| best.applied).max(learnt), members, reports) {
        Some(text) => format!("{text}; run `shoal lock recover`"),
        None => format!("{}; {remedy}", no_leader(record, members, is_present)),
    };
    GroupStatus {
        generation: record.group.generation,
        leader: leader.map(|seat| listed(members, [seat.node])),
        voters,
        fence_seconds: best.and_then(|best| best.fence).map(|fence| fence.as_secs()),
        problem: leader.is_none().then_some(problem),
    }
}

/// Names the voters whose logs end before `record` or before the index `committed`, if they are a
/// majority. A majority has stored both, so one of these logs has lost entries.
fn rolled_back(
    record: &Record,
    committed: u64,
    members: &[Member],
    reports: &BTreeMap<NodeId, Report>,
) -> Option<String> {
    let is_outdated = |seat: Seat| {
        let log = reports.get(&seat.node).filter(|report| report.seat == Some(seat)).and_then(|report| report.log);
        log.is_some_and(|(group, end)| group == record.group && end.index < record.version.max(committed))
    };
    let outdated = record.voters.iter().filter(|seat| is_outdated(**seat)).map(|seat| seat.node);
    let text = format!(
        "the group for locks has no leader: the log of {} has lost entries, as after a return to an old disk image",
        listed(members, outdated)
    );
    (2 * record.voters.iter().filter(|seat| is_outdated(**seat)).count() > record.voters.len()).then_some(text)
}

fn no_leader(record: &Record, members: &[Member], is_present: impl Fn(Seat) -> bool) -> String {
    let lack = if is_majority(&record.voters, &is_present) { "leader" } else { "majority" };
    let missing: Vec<_> = record.voters.iter().filter(|seat| !is_present(**seat)).map(|seat| seat.node).collect();
    let missing = if missing.is_empty() { String::new() } else { format!("; missing: {}", listed(members, missing)) };
    format!("the group for locks has no {lack}: {}{missing}", voters(record, members))
}

fn voters(record: &Record, members: &[Member]) -> String {
    format!("its voters are {}", listed(members, record.voters.iter().map(|seat| seat.node)))
}

fn split(records: &[Record], members: &[Member]) -> String {
    let group = |record: &Record| format!("one on {}", listed(members, record.voters.iter().map(|seat| seat.node)));
    let groups: Vec<_> = records.iter().map(group).collect();
    format!("there are {} groups for locks, so none is used: {}", groups.len(), groups.join("; "))
}

fn nearly_full(state: &State) -> Option<String> {
    let uses = [
        (state.bytes(), MAX_BYTES, "bytes"),
        (state.key_count(), MAX_KEYS, "keys"),
        (state.sessions().len(), MAX_SESSIONS, "sessions"),
        (state.locks().len(), MAX_SESSIONS, "locks"),
    ];
    let (_, limit, unit) = uses.into_iter().find(|(used, limit, _)| *used >= limit / 100 * FULL_PERCENT)?;
    Some(format!("the consistent store holds over {FULL_PERCENT} % of its limit of {limit} {unit}"))
}
