//! Decides when a table has caught up with a peer: after a start, after it lost rows on disk, and
//! after its host returned from an old disk image. The table sync fetches the rows.
//!
//! Until then, some rows are *unconfirmed*. This node reads them like any other row, but sends them
//! to nobody, and the first version from a peer replaces them. There are two kinds:
//!
//! - The saved copies of other nodes' rows in some tables. They tell a node that starts alone which
//!   containers ran elsewhere.
//! - The old shared rows of a table that is behind a peer's [`Horizon`]. Their tombstones may be
//!   gone, so those that the peer lacks were deleted.

use std::collections::BTreeSet;

use super::{Node, Now, Output};
use crate::admission::Certificate;
use crate::id::NodeId;
use crate::table::codec::{self, Head};
use crate::table::schema::Rule;
use crate::table::tombstone::{self, Horizon, Replacement};
use crate::table::{Class, Damage, Key, Position, Sum, Table};
use crate::wire::Hello;

/// A table has caught up after it was synced with a peer for this long. In a large and busy mesh,
/// two tables may never be equal.
const SYNCED_MS: u64 = 10_000;

impl Node {
    /// Returns true until this node has compared its table with that of another member since its
    /// start. The only member of a mesh is never behind.
    #[must_use]
    pub fn is_behind(&self) -> bool {
        self.is_behind
    }

    /// Returns the nodes whose containers this node knows only from the copies on its disk.
    #[must_use]
    pub fn remembered(&self) -> BTreeSet<NodeId> {
        self.unconfirmed.table(Table::NODE_FACTS).filter_map(|(_, head)| head.version.owner()).collect()
    }

    /// Returns the damage that has not been repaired yet.
    #[must_use]
    pub fn damage(&self) -> Option<Damage> {
        self.damage
    }

    /// Marks the table as damaged or as complete, and tells the peers.
    pub fn set_damage(&mut self, now: Now, damage: Option<Damage>) {
        if std::mem::replace(&mut self.damage, damage) != damage {
            // The lost rows may have named the members that are gone, so a repair ends the wait.
            self.is_behind &= damage.is_some() || self.is_replacing();
            self.announce_completeness(now);
        }
    }

    /// Returns true from the discovery that the table is behind a horizon until it has caught up.
    pub(super) fn is_replacing(&self) -> bool {
        self.setup.facts.horizon.replacement == Some(Replacement::Pending)
    }

    /// Returns the nodes other than this one that may write to the shared tables.
    fn other_members(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.certified().filter(|node| *node != self.setup.id && !self.is_worker(*node))
    }

    fn announce_completeness(&mut self, now: Now) {
        self.setup.facts.is_incomplete = self.damage.is_some() || self.is_replacing();
        self.write_facts(now);
    }

    /// Returns true if no other node can have written to the shared tables.
    ///
    /// A node that has just joined knows its issuer only from its certificate chain. Later the
    /// chain says nothing, because a table from a backup lacks the eviction of the issuer.
    pub(super) fn is_only_member(&self) -> bool {
        let chain: &[Vec<u8>] = if self.started_empty { &self.setup.chain } else { &[] };
        let chain = chain.iter().filter_map(|bytes| Certificate::from_bytes(bytes).ok());
        let mut known = self.view.peers().keys().copied().chain(chain.map(|certificate| certificate.node()));
        known.all(|node| node == self.setup.id || self.is_worker(node) || self.replica.is_evicted(node))
    }

    /// Returns true if `node` is a member with a complete table.
    fn is_source(&self, node: NodeId) -> bool {
        self.role(node).is_trusted() && self.facts(node).is_some_and(|facts| !facts.is_incomplete)
    }

    /// Ends the wait for an equal table if none can come.
    pub(super) fn review_catch_up(&mut self, now: Now) {
        if self.is_replacing() && self.other_members().next().is_none() {
            self.keep_old_rows(now);
        }
        if !self.is_behind || self.is_replacing() {
            return;
        }
        let mut lasting = self.links.iter().filter(|(_, link)| link.heard_ms >= link.since_ms + SYNCED_MS);
        let has_synced = lasting.any(|(peer, _)| self.is_source(*peer));
        self.is_behind = !has_synced && !self.is_only_member();
    }

    /// Checks whether a peer has the same shared rows, nodes and instances. The other tables change
    /// too often.
    pub(super) fn compare_sums(&mut self, now: Now, peer: NodeId, sums: &[(u16, Sum)]) {
        if self.damage.is_none() && !self.is_behind {
            return;
        }
        let role = self.role(self.setup.id);
        let matters =
            |table: &Table| table.is_synced_with(role) && (!table.is_owned() || table.has(Rule::AwaitedAtStart));
        let is_equal = |table: Table| {
            let class = Class::of(table, false);
            let theirs = sums.iter().find(|(other, _)| *other == class.0).map(|(_, sum)| *sum);
            self.replica.rows().matches_except_old_tombstones(class, theirs.unwrap_or_default())
        };
        if Table::all().filter(matters).all(is_equal) {
            self.caught_up(now, peer);
        } else if self.is_behind && self.is_source(peer) {
            self.ripple_at.get_or_insert(now.ms + self.ripple_wait);
        }
    }

    /// Records that this node has all rows of `peer`, which counts if that table is complete.
    pub(super) fn caught_up(&mut self, now: Now, peer: NodeId) {
        let is_source = self.is_source(peer);
        // If every member has lost some rows, no better copy exists. A node that lost the whole
        // file cannot tell, because it may not know all members.
        let has_no_source =
            || self.role(peer).is_trusted() && !self.view.peers().keys().any(|node| self.is_source(*node));
        if self.damage.is_some_and(|damage| is_source || (damage == Damage::Rows && has_no_source())) {
            self.set_damage(now, None);
        }
        // Equal tables show that no current member is still to be heard of.
        let collected = self.setup.facts.horizon.collected;
        let waits_too = |node| {
            let horizon = self.facts(node).map(|facts| facts.horizon).unwrap_or_default();
            horizon.replacement == Some(Replacement::Pending) && horizon.collected >= collected
        };
        if self.is_replacing() && self.role(peer).is_trusted() && self.other_members().all(waits_too) {
            self.keep_old_rows(now);
        }
        if !is_source {
            return;
        }
        self.is_behind = false;
        let remembered = self.remembered();
        self.forget_unconfirmed(|owner| owner.is_none_or(|owner| !remembered.contains(&owner)));
        if self.setup.facts.horizon.replacement.take_if(|it| *it == Replacement::Pending).is_some() {
            // One commit deletes the old rows and stores the new horizon.
            self.announce_completeness(now);
        }
    }

    /// Removes the unconfirmed rows whose owner is `doomed`. Shared rows have no owner.
    pub(super) fn forget_unconfirmed(&mut self, doomed: impl Fn(Option<NodeId>) -> bool) {
        let is_doomed = |packed: &[u8]| codec::head(packed).is_ok_and(|head| doomed(head.version.owner()));
        let positions: Vec<Position> =
            self.unconfirmed.all().filter(|(_, packed)| is_doomed(packed)).map(|(at, _)| at).collect();
        let keys = positions.into_iter().filter_map(|at| self.unconfirmed.remove(at)).map(|row| row.key).collect();
        self.forgotten(keys);
    }

    /// Returns true if this table is behind the horizon in a member's `hello`.
    ///
    /// A member that does not know this node has collected without it, and may itself have an old
    /// or a restored table. Its horizon counts only if this node has joined since.
    pub(super) fn is_outdated(&self, hello: &Hello) -> bool {
        let joined_ms = self.certificate(self.setup.id).map_or(0, |certificate| certificate.issued_ms);
        let counts = hello.your_epoch > 0 || tombstone::is_closed(hello.collected, joined_ms);
        counts && hello.collected > self.setup.facts.horizon.agreed
    }

    /// Returns true if the member with the certificate `leaf` may be behind this node's horizon,
    /// and would not count it unless this node knows that member.
    pub(super) fn may_be_outdated(&self, hello: &Hello, leaf: &Certificate) -> bool {
        let collected = self.setup.facts.horizon.collected;
        leaf.role.is_trusted() && hello.collected < collected && !tombstone::is_closed(collected, leaf.issued_ms)
    }

    /// Begins to replace the shared rows whose tombstones `peer` may have collected. Younger rows
    /// are merged as after a partition, unless their date is still to come. This precedes the first
    /// row that is sent to `peer`.
    pub(super) fn replace_old_rows(&mut self, now: Now, peer: NodeId, collected: u32) {
        let is_old = |head: &Head<'_>| {
            let is_shared = head.version.owner().is_none() && head.site.is_none() && !head.table.is_signed();
            let written_ms = tombstone::written_ms(head);
            is_shared && (!tombstone::is_closed(collected, written_ms) || written_ms > now.unix_ms + tombstone::DAY_MS)
        };
        let mut keys: Vec<Key> = Vec::new();
        for (_, packed) in self.replica.rows().all() {
            if let Some(head) = codec::head(packed).ok().filter(is_old) {
                self.unconfirmed.merge(&head, packed);
                keys.push(head.to_row().key);
            }
        }
        for key in &keys {
            self.replica.forget(key);
        }
        if !keys.is_empty() {
            let text = "this node's table was older than the deletions that the mesh remembers, as after a return to \
                        an old disk image; it takes the rows of the other members, and drops those that they lack";
            self.alarm(now, "outdated", text.to_owned());
        }
        // The other peers may be as old as this node was, and must learn of its new horizon.
        let others: Vec<NodeId> = self.links.keys().copied().filter(|other| *other != peer).collect();
        for other in others {
            self.out.push_back(Output::Hangup(other, "this node replaces its outdated rows".to_owned()));
            self.disconnected(now, other);
        }
        self.is_behind = true;
        self.setup.facts.horizon = Horizon { agreed: collected, collected, replacement: Some(Replacement::Pending) };
        self.announce_completeness(now);
    }

    /// Keeps the old rows if the member `node` has found that nobody can replace them. The old
    /// tables then merge as after a partition.
    pub(super) fn follow_abandonment(&mut self, now: Now, node: NodeId) {
        let abandoned = Some(Replacement::Abandoned(self.setup.facts.horizon.collected));
        // A member that has collected again has a current table, whatever it once abandoned.
        let horizon = self.facts(node).map(|facts| facts.horizon).unwrap_or_default();
        let has_abandoned = horizon.replacement == abandoned && horizon.collected == 0;
        if self.is_replacing() && self.role(node).is_trusted() && has_abandoned {
            self.keep_old_rows(now);
        }
    }

    /// Ends a replacement for which no member with a current table is left.
    fn keep_old_rows(&mut self, now: Now) {
        let old = self.unconfirmed.clone();
        for (at, packed) in old.all() {
            let is_shared = codec::head(packed).is_ok_and(|head| head.version.owner().is_none());
            if is_shared && self.replica.load(packed).is_ok() {
                self.unconfirmed.remove(at);
            }
        }
        // The horizon stays agreed, so that no peer makes this node begin again.
        let Horizon { agreed, collected, .. } = self.setup.facts.horizon;
        self.setup.facts.horizon =
            Horizon { agreed, collected: 0, replacement: Some(Replacement::Abandoned(collected)) };
        self.announce_completeness(now);
        // The peers must keep their rows before they get these.
        self.flush_pushes(Now { ms: u64::MAX, ..now });
        if self.unconfirmed.all().count() < old.all().count() {
            let text = "no member with a current table is left, so this node keeps the rows of its old disk image; \
                        objects that were removed since then are back";
            self.alarm(now, "outdated", text.to_owned());
        }
    }

    /// Saves the copies of other nodes' rows that have changed since the last call.
    pub fn save_copies(&mut self) {
        for at in std::mem::take(&mut self.unsaved_copies) {
            let rows = self.replica.rows();
            let is_live = rows.head(at).is_some_and(|head| !head.deleted);
            self.unsaved.insert(at, rows.packed(at).filter(|_| is_live).map(<[u8]>::to_vec));
        }
        self.flush_store();
    }
}
