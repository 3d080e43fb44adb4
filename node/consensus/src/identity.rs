//! The ids of nodes, voters and groups, Raft's types, and the record by which nodes find the group.

use std::collections::BTreeSet;
use std::fmt;
use std::io::Cursor;

use locks::{Command, RequestId};
use serde::{Deserialize, Serialize};

/// The bits of a position that hold the log index. The generation is above them, so that indexes
/// and fencing tokens grow across a recovery.
const INDEX_BITS: u32 = 40;
/// The last generation whose positions a JSON number holds exactly.
pub(crate) const GENERATION_MAX: u32 = 1 << (53 - INDEX_BITS);
/// The number of seats in a record. Five voters that replace five others need ten.
const SEATS_MAX: usize = 32;
/// The number of groups of one generation that a node remembers. Two already stop all writes.
const RIVALS_MAX: usize = 8;

openraft::declare_raft_types!(
    pub(crate) Types:
        D = Proposal,
        R = Option<locks::Outcome>,
        NodeId = Seat,
        Node = openraft::EmptyNode,
);

pub(crate) type LogId = openraft::LogId<Seat>;
pub(crate) type LogEntry = openraft::Entry<Types>;
pub(crate) type Membership = openraft::StoredMembership<Seat, openraft::EmptyNode>;

/// The content of a log entry. Variants are stored by position: append only.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Proposal {
    Client(RequestId, Command),
    /// An expiry, which counts only in the term that decided it. Between that term and a later one
    /// of the same node, another leader may have renewed the lease.
    Expiry {
        term: u64,
        command: Command,
    },
    LiftFence,
}

/// The id of a node in the mesh.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct NodeId(pub u64);

impl fmt::Display for NodeId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{:016x}", self.0)
    }
}

/// A voter as Raft knows it: one log on one node. A node that has lost its log gets a new seat, so
/// it can never vote in the name of the old one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(crate) struct Seat {
    pub(crate) node: NodeId,
    /// Drawn at random when the log is created. For a first voter, it is the nonce of the group.
    pub(crate) log: u64,
}

impl Seat {
    pub(crate) fn new(node: NodeId) -> Self {
        Self { node, log: rand::random() }
    }
}

impl fmt::Display for Seat {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}/{:x}", self.node, self.log)
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(crate) struct GroupId {
    /// Starts at 1. Each recovery raises it.
    pub(crate) generation: u32,
    /// Tells two groups of one generation apart: a hash of the first voters, or random after that.
    pub(crate) nonce: u64,
}

impl GroupId {
    pub(crate) fn new(generation: u32) -> Self {
        Self { generation, nonce: rand::random() }
    }

    /// Returns the index that clients see for the log entry at `index`.
    pub(crate) fn position(self, index: u64) -> u64 {
        (u64::from(self.generation.saturating_sub(1)) << INDEX_BITS).saturating_add(index)
    }
}

/// A committed membership of a group. Its JSON form is a row of the table `consensus`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// Format version, 1.
    v: u32,
    pub(crate) group: GroupId,
    /// See [`crate::machine::Machine::origin`].
    pub(crate) origin: Option<u64>,
    /// The log index of the membership, or 0 for the first voters.
    pub(crate) version: u64,
    pub(crate) voters: BTreeSet<Seat>,
    pub(crate) learners: BTreeSet<Seat>,
}

impl Record {
    pub(crate) fn founding(group: GroupId, voters: BTreeSet<Seat>) -> Self {
        Self { v: 1, group, origin: None, version: 0, voters, learners: BTreeSet::new() }
    }

    /// Returns the record with which `founders` start the first generation.
    pub(crate) fn first(founders: &[NodeId]) -> Self {
        let ids: Vec<_> = founders.iter().flat_map(|node| node.0.to_le_bytes()).collect();
        let mut nonce = [0; 8];
        blake3::Hasher::new().update(&ids).finalize_xof().fill(&mut nonce);
        let nonce = u64::from_le_bytes(nonce);
        let seats = founders.iter().map(|node| Seat { node: *node, log: nonce });
        Self::founding(GroupId { generation: 1, nonce }, seats.collect())
    }

    pub(crate) fn of(group: GroupId, origin: Option<u64>, membership: &Membership) -> Self {
        let version = membership.log_id().map_or(0, |id| id.index);
        let learners = membership.membership().learner_ids().collect();
        Self { v: 1, group, origin, version, voters: membership.voter_ids().collect(), learners }
    }

    /// Returns the key of the record's row. Each group's id has its own, so that two cannot hide.
    pub fn key(&self) -> String {
        format!("{}-{:016x}", self.group.generation, self.group.nonce)
    }

    /// Returns true if `self` is `other`, or a later record of the same group.
    pub fn covers(&self, other: &Self) -> bool {
        let is_later = match (self.origin, other.origin) {
            (Some(_), None) => true,
            (own, theirs) => own == theirs && self.version >= other.version,
        };
        self.is_valid() && self.group == other.group && is_later
    }

    /// Returns false for a record of another format, or one that no group can have written.
    pub fn is_valid(&self) -> bool {
        self.v == 1
            && (1..=GENERATION_MAX).contains(&self.group.generation)
            && !self.voters.is_empty()
            && self.voters.len() + self.learners.len() <= SEATS_MAX
    }

    pub(crate) fn seats(&self) -> impl Iterator<Item = Seat> {
        self.voters.iter().chain(&self.learners).copied()
    }
}

/// The latest records of the latest generation that a node has heard of.
#[derive(Debug, Clone, Default)]
pub(crate) struct Known(Vec<Record>);

impl Known {
    /// Returns true if the record was news.
    pub(crate) fn add(&mut self, record: Record) -> bool {
        let is_old = record.group.generation < self.generation();
        if is_old || !record.is_valid() || self.0.iter().any(|known| known.covers(&record)) {
            return false;
        }
        self.0.retain(|known| known.group.generation == record.group.generation && !record.covers(known));
        self.0.push(record);
        self.0.sort_by_key(|known| known.group);
        self.0.len() <= RIVALS_MAX || self.0.pop().is_none()
    }

    /// Returns 0 if no group is known.
    pub(crate) fn generation(&self) -> u32 {
        self.0.first().map_or(0, |known| known.group.generation)
    }

    pub(crate) fn get(&self, group: GroupId) -> Option<&Record> {
        self.0.iter().find(|known| known.group == group)
    }

    /// Returns the group, unless there is none or there are several.
    pub(crate) fn only(&self) -> Option<&Record> {
        self.0.first().filter(|_| self.0.len() == 1)
    }

    pub(crate) fn all(&self) -> Vec<Record> {
        self.0.clone()
    }

    /// Returns the nodes that have a seat.
    pub(crate) fn nodes(&self) -> BTreeSet<NodeId> {
        self.0.iter().flat_map(Record::seats).map(|seat| seat.node).collect()
    }
}

/// Returns true if the seats that pass `test` are a majority of `voters`.
pub(crate) fn is_majority(voters: &BTreeSet<Seat>, test: impl Fn(Seat) -> bool) -> bool {
    voters.iter().filter(|seat| test(**seat)).count() * 2 > voters.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(generation: u32, nonce: u64, version: u64) -> Record {
        Record { version, ..Record::founding(GroupId { generation, nonce }, [Seat::default()].into()) }
    }

    #[test]
    fn a_later_generation_replaces_all_rivals_and_invalid_records_are_ignored() {
        let mut known = Known::default();
        assert!(known.add(record(1, 7, 5)));
        assert!(!known.add(record(1, 7, 4)));
        assert!(known.add(record(1, 8, 0)));
        assert_eq!(known.only(), None);
        assert!(known.add(record(2, 1, 0)));
        assert!(!known.add(record(1, 7, 9)));
        assert!(!known.add(record(u32::MAX, 1, 0)));
        assert!(!known.add(Record { v: 2, ..record(3, 1, 0) }));
        assert_eq!(known.only(), Some(&record(2, 1, 0)));
    }

    #[test]
    fn positions_grow_across_generations_and_fit_a_json_number() {
        let last = (1 << INDEX_BITS) - 1;
        assert!(GroupId::new(1).position(last) < GroupId::new(2).position(1));
        assert!(GroupId::new(GENERATION_MAX).position(last) < 1 << 53);
    }
}
