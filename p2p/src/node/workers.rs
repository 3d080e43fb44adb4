//! The rows that a node with the role `worker` may send, and the copies that it is handed.
//!
//! A worker syncs only the tables of the membership. It gets filtered copies of the handed tables
//! from one member, and sends its rows of the reported tables by broadcast.

use super::rules::signed_version;
use super::{Node, Now};
use crate::id::NodeId;
use crate::membership::Role;
use crate::sync;
use crate::table::{Body, Key, Row, Table, Version, codec};
use crate::wire::Message;

/// Maximum size of the rows in which a worker describes its host.
const FACTS_BYTES_MAX: usize = 128 << 10;
/// Maximum size of the other rows of a worker.
const ROW_BYTES_MAX: usize = 16 << 10;
/// Maximum number of a worker's live rows in `network-member`.
const CONTAINERS_MAX: usize = 4_096;
/// The bound that includes the deleted rows, of which each restart of a replica can leave one.
const CONTAINER_ROWS_MAX: usize = 16_384;
/// No valid tombstone has a larger body.
const TOMBSTONE_BYTES_MAX: usize = 10;
/// The time between two offers of a row that shows that the member lacks it. Before that, a newer
/// version may be on its way.
const OFFERED_MS: std::ops::Range<u64> = 5_000..120_000;

impl Node {
    /// Returns `true` if the worker `peer` may send this row. A worker must not speak for another
    /// node, so the row must be about the worker itself or carry another node's signature.
    pub(super) fn may_worker_send(&self, peer: NodeId, head: &codec::Head<'_>) -> bool {
        let row = head.to_row();
        let is_held = self.row(&row.key).is_some();
        if head.table.is_signed() {
            let signer = row.version.writer();
            // An evicted node still has its key, and could sign the worker a higher role.
            let is_late = self.replica.is_evicted(signer);
            let is_leave = head.table == Table::REVOKED && head.id == signer.to_string();
            // A member that crashes can leave the only copy of a join or an eviction at a worker.
            let is_lost = !is_held && self.roles.get(&signer).is_some_and(|role| role.is_trusted() || is_leave);
            // Any other version than the derived one would let the worker force endless disk
            // writes, by resending the row with ever higher versions.
            let is_derived = Some(row.version) == signed_version(head.table, head.body);
            return (head.id == peer.to_string() || is_lost) && is_derived && !is_late;
        }
        let is_own = head.version.owner() == Some(peer) && row.key.owner() == Some(peer);
        let is_single = head.id == peer.to_string();
        let is_small = head.body.len() <= ROW_BYTES_MAX;
        let is_allowed = || match head.table {
            Table::NODE => is_single && is_small && !head.deleted,
            Table::CAPACITY | Table::TOMBSTONES => is_single && is_small,
            Table::NODE_FACTS | Table::NODE_REPORT => is_single && head.body.len() <= FACTS_BYTES_MAX,
            Table::INSTANCE => {
                let is_assigned = self.get(&Key::global(Table::ASSIGNMENT, head.id)).is_some();
                is_small && !is_single && (is_assigned || (is_held && head.deleted))
            }
            Table::NETWORK_MEMBER if !is_small || (head.deleted && head.body.len() > TOMBSTONE_BYTES_MAX) => false,
            Table::NETWORK_MEMBER if is_held && (head.deleted || self.get(&row.key).is_some()) => true,
            Table::NETWORK_MEMBER => {
                let (live, all) = self.count_rows(head.table, peer);
                (head.deleted || live < CONTAINERS_MAX) && (is_held || all < CONTAINER_ROWS_MAX)
            }
            _ => false,
        };
        is_own && head.site.is_some() == (head.table == Table::CAPACITY) && is_allowed()
    }

    /// Returns the number of an owner's live rows, and of all its rows.
    fn count_rows(&self, table: Table, owner: NodeId) -> (usize, usize) {
        let own = self.replica.rows().table(table).filter(|(_, head)| head.version.owner() == Some(owner));
        own.fold((0, 0), |(live, all), (_, head)| (live + usize::from(!head.deleted), all + 1))
    }

    /// Returns `true` if this node is a worker that keeps rows of `table` without syncing them.
    fn keeps_as_worker(&self, table: Table) -> bool {
        self.role(self.setup.id) == Role::Worker && (table.is_handed() || table.is_reported())
    }

    /// Stores the copy of a row that a member has handed to this worker, or removes the copy if
    /// `body` is `None`. Copies are never passed on.
    pub fn store_copy(&mut self, now: Now, key: Key, body: Option<Body>) {
        let owner = key.owner().filter(|_| key.table.is_owned());
        if !self.keeps_as_worker(key.table) || owner == Some(self.setup.id) {
            return;
        }
        let gone = self.replica.forget(&key);
        let version = match owner {
            Some(owner) => Version::Owned { owner, epoch: 1, seq: 1 },
            None => Version::Shared {
                generation: 1,
                time_ms: 0,
                writer: NodeId(0),
                id: 1,
                ancestors: Vec::new(),
                writers: Vec::new(),
            },
        };
        match body.and_then(|body| self.replica.write_as(key, body, version).ok()) {
            Some(stored) => stored.iter().for_each(|row| self.stands(now, row)),
            None => self.forgotten(gone.into_iter().collect()),
        }
        self.flush_store();
    }

    /// Notes the rows of other nodes that this worker offers to `peer` in the `answers` of a sync.
    /// Forgets those that it has offered to all linked members, and twice to this one.
    ///
    /// A clone has written such a row, or its owner has lost it. No member takes it from a worker,
    /// so the owner would never replace it, and its version could hide later ones.
    pub(super) fn forget_offered(&mut self, now: Now, peer: NodeId, answers: &[Message]) {
        let me = self.setup.id;
        // The facts may be those of a clone.
        let facts = self.facts(peer).zip(self.links.get(&peer));
        let is_incomplete = facts.is_none_or(|(facts, link)| facts.is_incomplete && facts.instance == link.instance);
        if self.role(me) != Role::Worker || !self.role(peer).is_trusted() || is_incomplete {
            return;
        }
        let members = Vec::from_iter(self.linked().filter(|node| self.role(*node).is_trusted()));
        self.links.values_mut().for_each(|link| link.offered.retain(|_, at| now.ms < *at + OFFERED_MS.end));
        for packed in answers.iter().flat_map(|it| if let Message::Rows(rows) = it { &rows[..] } else { &[] }) {
            let Ok(head) = codec::head(packed) else { continue };
            let Some(owner) = head.version.owner().filter(|owner| *owner != me) else { continue };
            // A single member may be too outdated to know a node. But if it reports the node, the
            // worker needs its version of the row, because the report counts only against that.
            let is_reported = || self.get(&Key::owned(Table::WATCH, peer, &owner.to_string())).is_some();
            let is_kept = head.table == Table::NODE && members.len() == 1 && owner != peer && !is_reported();
            let Some(link) = self.links.get_mut(&peer).filter(|_| !is_kept) else { continue };
            let checksum = codec::checksum(packed);
            let is_repeated = now.ms >= *link.offered.entry(checksum).or_insert(now.ms) + OFFERED_MS.start;
            let links = members.iter().filter_map(|node| self.links.get(node));
            let mut links = links.filter(|link| link.same_site || head.site.is_none());
            if is_repeated && links.all(|link| link.offered.contains_key(&checksum)) {
                self.links.values_mut().for_each(|link| _ = link.offered.remove(&checksum));
                let row = head.to_row();
                let gone = self.replica.forget(&row.key);
                self.forgotten(gone.into_iter().collect());
                if row.key.table == Table::WATCH {
                    self.learn(now, &Row { deleted: true, ..row });
                }
            }
        }
    }

    /// Removes each node from a worker's view whose forgotten row no other version has replaced.
    /// `peer` must have the same rows as this node.
    pub(super) fn forget_unknown_nodes(&mut self, now: Now, peer: NodeId) {
        if self.role(self.setup.id) != Role::Worker || !self.role(peer).is_trusted() {
            return;
        }
        let is_unknown = |node: &NodeId| self.row(&Key::owned(Table::NODE, *node, "")).is_none();
        for node in Vec::from_iter(self.view.peers().keys().copied().filter(is_unknown)) {
            self.forget_names(node);
            if let Some(turned) = self.view.remove(node) {
                self.turned(now, turned);
            }
        }
    }

    /// Sends all reported rows of this worker at the first sync with a member. A member that has
    /// restarted must have them before the worker's facts, or it would replace the replicas.
    pub(super) fn report_to(&mut self, peer: NodeId) {
        let me = self.setup.id;
        let is_wanted = self.role(me) == Role::Worker && self.role(peer).is_trusted();
        let Some(link) = self.links.get_mut(&peer).filter(|link| is_wanted && !link.has_reported) else { return };
        link.has_reported = true;
        let rows = self.replica.rows();
        let all = Table::reported().into_iter().flat_map(|table| rows.table(table));
        let messages = sync::pack(rows, all.filter(|(_, head)| head.version.owner() == Some(me)).map(|(at, _)| at));
        self.answer(peer, messages);
    }

    /// Broadcasts a row of this worker again, because a member has another version. If the worker
    /// has no such row, it is deleted at the members.
    pub fn resend(&mut self, now: Now, key: Key) {
        if !key.table.is_reported() || key.owner() != Some(self.setup.id) {
            return;
        }
        let row: Row = self.replica.rows().get(&key).unwrap_or_else(|| self.replica.own_tombstone(key, now.unix_ms));
        self.broadcast(now, &codec::encode(&row), 0);
    }
}
