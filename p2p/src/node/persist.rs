//! Saves accepted rows of the replicated table to disk and notifies watchers. Also garbage-collects
//! tombstones and obsolete failure reports.

use super::{Node, Now, Output, links};
use crate::id::NodeId;
use crate::membership::Liveness;
use crate::membership::view::{Verdict, read_watch};
use crate::table::row::Version;
use crate::table::schema::SavedOn;
use crate::table::tombstone::{self, ClosedPeriod};
use crate::table::{Key, Position, Row, Table, codec, rows};

/// An alarm is raised if an offline member blocks the garbage collection of deletion markers
/// (tombstones) for this many days. A tombstone can be collected only after every member has
/// confirmed that it has the tombstone.
const BLOCKED_DAYS: u64 = 7;
/// The number of collected periods that a node remembers and publishes.
const DROPPED_MAX: usize = 64;
/// The number of periods that are collected at a time, the oldest first. No node therefore gets so
/// far ahead of another that it no longer publishes the digests that the other waits for.
const CLOSING_MAX: usize = DROPPED_MAX / 2;
/// Maximum number of member names in the alarm that reports offline members as blocking the garbage
/// collection of tombstones.
const BLOCKERS_NAMED: usize = 3;
/// Maximum number of obsolete failure reports deleted in one cleanup. The limit avoids a burst of
/// writes after many nodes have failed at once.
const VERDICTS_AT_ONCE: usize = 16;

impl Node {
    /// Handles a newly accepted row: queues it for disk, applies its effects and notifies watchers.
    pub(super) fn stands(&mut self, now: Now, row: &Row) {
        let at = rows::position(&row.key);
        let owner = match row.version {
            Version::Owned { owner, .. } => Some(owner),
            Version::Shared { .. } => None,
        };
        self.unconfirmed.remove(at);
        if self.is_kept(row.key.table, owner) {
            self.unsaved.insert(at, Some(codec::encode(row)));
        } else if row.key.table.is_saved_on(SavedOn::EveryDiskLater) {
            self.unsaved_copies.insert(at);
        }
        self.changes += 1;
        self.recent.push_back((self.changes, at));
        if self.recent.len() > links::RECENT_MAX {
            self.recent.pop_front();
        }
        self.learn(now, row);
        self.out.push_back(Output::Changed(row.clone()));
    }

    /// Returns `true` if a row of `table` that belongs to node `owner` is saved to the local disk.
    ///
    /// Rows without an owner and this node's own rows are saved, except in a few memory-only
    /// tables. Of other nodes' rows, only the `node` and `audit` tables are saved. Audit rows are
    /// included because they could not be fetched again from a node that has been evicted.
    /// [`Node::save_copies`] adds some more with a delay.
    pub(super) fn is_kept(&self, table: Table, owner: Option<NodeId>) -> bool {
        // The stored horizon stays as old as the stored rows, so that a restart replaces them too.
        let is_early = self.is_replacing() && table == Table::NODE && owner == Some(self.setup.id);
        if is_early || table.is_saved_on(SavedOn::NoDisk) {
            return false;
        }
        owner.is_none_or(|owner| owner == self.setup.id || table.is_saved_on(SavedOn::EveryDisk))
    }

    /// Writes all persistent rows to disk again after the disk has recovered from a failure.
    /// `found` lists the database keys that are on disk; those that no longer exist in memory are
    /// deleted. Returns the number of the batch.
    pub fn store_again(&mut self, found: &[Position]) -> u64 {
        let rows = self.replica.rows();
        let is_gone = |at: &Position| rows.packed(*at).is_none() && self.unconfirmed.packed(*at).is_none();
        let gone: Vec<Position> = found.iter().copied().filter(is_gone).collect();
        let kept: Vec<(Position, Option<Vec<u8>>)> = rows
            .all()
            .filter(|(_, packed)| codec::head(packed).is_ok_and(|head| self.is_kept(head.table, head.version.owner())))
            .map(|(at, packed)| (at, Some(packed.to_vec())))
            .collect();
        self.unsaved.extend(gone.into_iter().map(|at| (at, None)));
        self.unsaved.extend(kept);
        self.flush_store();
        self.batch
    }

    pub(super) fn forgotten(&mut self, keys: Vec<Key>) {
        for key in keys {
            self.unsaved.insert(rows::position(&key), None);
            self.out.push_back(Output::Gone(key));
        }
    }

    pub(super) fn flush_store(&mut self) {
        // Skip the disk write if there are no rows to save, unless a pending write is waiting for
        // the next batch. Such a write completes only when the disk confirms that batch, so the
        // batch must be sent even if it is empty.
        if self.unsaved.is_empty() && self.writes.values().all(|pending| pending.durable_at <= self.batch) {
            return;
        }
        self.batch += 1;
        let rows = std::mem::take(&mut self.unsaved).into_iter().collect();
        self.out.push_back(Output::Store(self.batch, rows));
    }

    /// Garbage-collects tombstones, grouped by the period of the deletion. This node publishes a
    /// digest of its tombstones for each past period. It drops a period's tombstones once all
    /// members have published the same digest, and those of a day once all have also agreed on it.
    pub(super) fn forget_tombstones(&mut self, now: Now) {
        self.reopen_disputed();
        let held: Vec<(u32, rows::Sum)> = self.replica.rows().closed_periods(now.unix_ms).take(CLOSING_MAX).collect();
        // Publish the digest of a period's tombstones (deletion markers) only after those
        // tombstones are saved on the local disk. The digest allows peers to discard their copies.
        // If it were published earlier and this node crashed, no copy of the tombstones would
        // remain, and the deleted rows would reappear from this node's disk.
        let batch = self.batch + u64::from(!self.unsaved.is_empty());
        let safe = self.closing.take().filter(|(batch, _)| *batch <= self.durable).map(|(_, periods)| periods);
        let closed: Vec<(u32, rows::Sum)> = held
            .iter()
            .copied()
            .filter(|period| safe.as_ref().is_some_and(|periods| periods.contains(period)))
            .collect();
        self.closing = Some((batch, held.clone()));
        let mine: Vec<ClosedPeriod> = closed
            .iter()
            .map(|(period, sum)| ClosedPeriod { period: *period, print: sum.print, dropped: false })
            .chain(
                self.dropped
                    .iter()
                    .filter(|(period, _)| held.iter().all(|(other, _)| other != *period))
                    .map(|(period, (print, _))| ClosedPeriod { period: *period, print: *print, dropped: true }),
            )
            .collect();
        let me = self.setup.id;
        let waits = safe.is_none() && !held.is_empty();
        if !waits && self.published.get(&me).map_or(!mine.is_empty(), |old| *old != mine) {
            let body = tombstone::publish(&mine);
            let _ = self.put(now, Key::owned(Table::TOMBSTONES, me, ""), Some(body));
        }
        self.name_blockers(now, &held);
        let mut horizon = self.setup.facts.horizon;
        for (period, sum) in closed {
            let mut others = self.view.peers().keys().filter(|node| **node != me);
            let is_confirmed = others.all(|node| self.has_confirmed(*node, period, sum));
            let day = if tombstone::is_day(period) && self.role(me).is_trusted() { period } else { 0 };
            if is_confirmed {
                horizon.agreed = horizon.agreed.max(day);
            }
            if (is_confirmed && self.have_all_agreed(day)) || self.may_follow_members(period) {
                horizon.collected = horizon.collected.max(day);
                let keys = self.replica.drop_tombstones(period);
                self.count("tombstones_dropped", keys.len() as u64);
                self.forgotten(keys);
                self.dropped.insert(period, (sum.print, now.ms));
                let first = self.dropped.iter().min_by_key(|(_, (_, at))| *at).map(|(period, _)| *period);
                if let Some(first) = first.filter(|_| self.dropped.len() > DROPPED_MAX) {
                    self.dropped.remove(&first);
                }
            }
        }
        if std::mem::replace(&mut self.setup.facts.horizon, horizon) != horizon {
            self.write_facts(now);
        }
    }

    /// Returns `true` if every member has published that it agrees on `day`.
    fn have_all_agreed(&self, day: u32) -> bool {
        self.view.peers().iter().all(|(node, peer)| self.is_worker(*node) || peer.facts.horizon.agreed >= day)
    }

    /// Accepts the tombstones of a dropped period again if a member holds another set of them. That
    /// member can drop its set only once all have it.
    fn reopen_disputed(&mut self) {
        let is_member = |node: NodeId| self.role(node).min(self.role(self.setup.id)).is_trusted();
        let published = self.published.iter().filter(|(node, _)| is_member(**node)).flat_map(|(_, periods)| periods);
        let is_disputed = |closed: &&ClosedPeriod| {
            !closed.dropped && self.dropped.get(&closed.period).is_some_and(|(print, _)| *print != closed.print)
        };
        let disputed: Vec<u32> = published.filter(is_disputed).map(|closed| closed.period).collect();
        self.dropped.retain(|period, _| !disputed.contains(period));
    }

    /// Returns `true` if `node` has all the tombstones of `period`, or does not need them.
    fn has_confirmed(&self, node: NodeId, period: u32, all: rows::Sum) -> bool {
        // A worker cannot bring a deleted row back, because nobody takes others' rows from it.
        let is_waived = self.is_worker(node) && self.role(self.setup.id).is_trusted();
        let published = self.published.get(&node).map(Vec::as_slice);
        is_waived || tombstone::may_drop(period, all.print, std::iter::once(published))
    }

    /// Returns `true` if this node is a worker and a member has dropped the tombstones of
    /// `period`. It cannot check the digests of members, which also cover the private tables.
    fn may_follow_members(&self, period: u32) -> bool {
        let of_members = self.published.iter().filter(|(node, _)| self.role(**node).is_trusted());
        !self.role(self.setup.id).is_trusted()
            && of_members.flat_map(|(_, periods)| periods).any(|closed| closed.period == period && closed.dropped)
    }

    /// Deletes this node's failure reports about peers that have recovered or left. A report is
    /// deleted once two consecutive calls find it obsolete. Without this cleanup, a row would
    /// remain for every pair of nodes that ever lost contact.
    pub(super) fn forget_verdicts(&mut self, now: Now) {
        let is_over = |row: &Row| {
            let subject = row.key.rest().parse().ok();
            let gone = subject.is_none_or(|subject| !self.view.peers().contains_key(&subject));
            let fine = read_watch(&row.body.0).is_some_and(|(verdict, _)| verdict == Verdict::Fine);
            !row.deleted && (fine || gone)
        };
        let over: Vec<Row> = self.own_rows(Table::WATCH).into_iter().filter(is_over).take(VERDICTS_AT_ONCE).collect();
        for row in std::mem::replace(&mut self.over, over.clone()) {
            if over.contains(&row) {
                let _ = self.put(now, row.key, None);
            }
        }
    }

    /// Raises an alarm if old tombstones cannot be garbage-collected because offline members have
    /// not confirmed them. The alarm names those members, so that an operator can decide whether to
    /// evict them.
    fn name_blockers(&mut self, now: Now, held: &[(u32, rows::Sum)]) {
        // A day is closed two days after it began.
        let long_ago = now.unix_ms.saturating_sub((BLOCKED_DAYS - 2) * tombstone::DAY_MS);
        let old: Vec<(u32, rows::Sum)> =
            held.iter().copied().filter(|(period, _)| tombstone::is_closed(*period, long_ago)).collect();
        let waits = |node: &NodeId| old.iter().any(|(period, sum)| !self.has_confirmed(*node, *period, *sum));
        let blockers: Vec<String> = self
            .view
            .peers()
            .iter()
            .filter(|(node, peer)| peer.liveness == Liveness::Down && waits(node))
            .map(|(node, peer)| format!("{} ({node})", peer.facts.name))
            .take(BLOCKERS_NAMED)
            .collect();
        let names = if old.is_empty() { String::new() } else { blockers.join(", ") };
        if self.blockers == names {
            return;
        }
        self.blockers.clone_from(&names);
        if !names.is_empty() {
            let text = format!(
                "old deletions are kept because {names} has not confirmed them and is down; evict it if it does not come back"
            );
            self.alarm(now, "tombstones", text);
        }
    }
}
