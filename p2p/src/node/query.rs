//! Read-only queries on a node: members, roles, rows and alarms.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{Node, Setup};
use crate::admission::Revocation;
use crate::id::NodeId;
use crate::membership::view::{Facts, View};
use crate::membership::{Liveness, Member, Role};
use crate::node::event::Alarm;
use crate::table::{Key, Replica, Row, Table, codec};

impl Node {
    /// Returns this node's id.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.setup.id
    }

    /// Returns this node's parameters.
    #[must_use]
    pub fn setup(&self) -> &Setup {
        &self.setup
    }

    /// Returns this node's copy of the replicated table.
    #[must_use]
    pub fn replica(&self) -> &Replica {
        &self.replica
    }

    /// Returns this node's view of the membership.
    #[must_use]
    pub fn view(&self) -> &View {
        &self.view
    }

    /// Returns the connected peers that have presented a valid certificate.
    pub fn linked(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.links.iter().filter(|(_, link)| link.admitted).map(|(peer, _)| *peer)
    }

    /// Returns `true` if `peer` is connected and has presented a valid certificate.
    #[must_use]
    pub fn is_linked(&self, peer: NodeId) -> bool {
        self.links.get(&peer).is_some_and(|link| link.admitted)
    }

    /// Returns `true` if dials to some live member keep failing, as with a NAT or a broken link.
    #[must_use]
    pub fn is_unreached(&self, now: super::Now) -> bool {
        self.tries
            .iter()
            .any(|(peer, tried)| tried.is_lasting(now.ms) && !self.links.contains_key(peer) && self.view.is_up(*peer))
    }

    /// Returns the milliseconds since the last message from `peer`, or 0 if it is not connected.
    #[must_use]
    pub fn silent_for(&self, now: super::Now, peer: NodeId) -> u64 {
        self.links.get(&peer).map_or(0, |link| now.ms.saturating_sub(link.heard_ms))
    }

    /// Returns a member's epoch (restart counter). This is the higher of the value in the
    /// replicated table and the value that the member sent in its handshake.
    #[must_use]
    pub fn epoch_of_member(&self, node: NodeId) -> u64 {
        let row = self.view.peers().get(&node).map_or(0, |peer| peer.incarnation.0);
        self.links.get(&node).map_or(row, |link| row.max(link.epoch))
    }

    /// Returns the alarms, oldest first.
    pub fn alarms(&self) -> impl Iterator<Item = &Alarm> {
        self.alarms.iter()
    }

    /// Returns the metrics counters by name.
    #[must_use]
    pub fn counters(&self) -> &BTreeMap<&'static str, u64> {
        &self.counters
    }

    /// Returns the public key from a member's certificate.
    #[must_use]
    pub fn public_key(&self, node: NodeId) -> Option<[u8; 32]> {
        self.certificate(node).map(|certificate| certificate.subject)
    }

    /// Returns a member's role. Falls back to the least trusted role if the member's certificate
    /// has not arrived yet. The role of a connected peer is always known.
    #[must_use]
    pub fn role(&self, node: NodeId) -> Role {
        self.roles.get(&node).copied().unwrap_or(Role::Worker)
    }

    /// Returns `true` if the node is known to be a worker. Unlike [`Node::role`], this does not
    /// count a node whose certificate has not arrived yet.
    #[must_use]
    pub fn is_worker(&self, node: NodeId) -> bool {
        self.roles.get(&node) == Some(&Role::Worker)
    }

    /// Returns `true` if a user evicted the node. Returns `false` if the node left by itself or is
    /// still a member.
    #[must_use]
    pub fn is_thrown_out(&self, node: NodeId) -> bool {
        let row = self.get(&Key::global(Table::REVOKED, node.to_string()));
        row.and_then(|row| Revocation::from_bytes(&row.body.0).ok()).is_some_and(|revocation| !revocation.left)
    }

    /// Returns `true` if a live member is named `name`. The member whose id is given as `but` is
    /// ignored.
    #[must_use]
    pub fn is_called(&self, name: &str, but: NodeId) -> bool {
        let alive = self.view.peers().iter().filter(|(_, peer)| peer.liveness == Liveness::Alive);
        !name.is_empty() && alive.into_iter().any(|(node, peer)| *node != but && peer.facts.name == name)
    }

    /// Returns `true` if this node has stopped participating in the mesh, because it was evicted or
    /// another machine uses its key.
    #[must_use]
    pub fn is_expelled(&self) -> bool {
        self.expelled
    }

    /// Returns all nodes that have a known certificate and were not evicted.
    pub fn certified(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.roles.keys().copied().filter(|node| !self.replica.is_evicted(*node))
    }

    /// Returns the table row for `key` unless it is missing or deleted. Unlike [`Node::rows`], this
    /// never hides rows owned by a node that is down.
    #[must_use]
    pub fn get(&self, key: &Key) -> Option<Row> {
        self.row(key).filter(|row| !row.deleted)
    }

    /// Returns the row for `key`, even if it is a tombstone or unconfirmed.
    pub(super) fn row(&self, key: &Key) -> Option<Row> {
        self.replica.rows().get(key).or_else(|| self.unconfirmed.get(key))
    }

    /// Returns a table's non-deleted rows whose id starts with `prefix`, in key order. Rows owned
    /// by nodes that are down are omitted, unless `include_down` is set or the table is
    /// `Table::NODE`.
    #[must_use]
    pub fn rows(&self, table: Table, prefix: &str, include_down: bool) -> Vec<Row> {
        let mut rows: Vec<Row> = self
            .replica
            .rows()
            .table(table)
            .chain(self.unconfirmed.table(table))
            .filter(|(_, head)| !head.deleted && head.id.starts_with(prefix))
            .filter(|(_, head)| match head.version {
                codec::VersionHead::Owned(owner, ..) if !include_down && table != Table::NODE => {
                    owner == self.setup.id || self.view.is_up(owner)
                }
                _ => true,
            })
            .map(|(_, head)| head.to_row())
            .collect();
        rows.sort_by(|a, b| a.key.cmp(&b.key));
        rows
    }

    /// Returns every row that this node reads in its encoded form, including tombstones.
    pub fn packed_rows(&self) -> impl Iterator<Item = &[u8]> {
        self.replica.rows().all().chain(self.unconfirmed.all()).map(|(_, packed)| packed)
    }

    pub(super) fn own_rows(&self, table: Table) -> Vec<Row> {
        let me = self.setup.id;
        let mine = |head: &codec::Head<'_>| head.version.owner() == Some(me);
        self.replica.rows().table(table).filter(|(_, head)| mine(head)).map(|(_, head)| head.to_row()).collect()
    }

    /// Returns all members, sorted by id. A member is left out until its certificate has arrived.
    #[must_use]
    pub fn members(&self) -> Vec<Member> {
        self.view.peers().keys().filter_map(|id| self.member(*id)).collect()
    }

    /// Returns the number of [`Self::members`] with this liveness.
    pub(crate) fn count_members(&self, liveness: Liveness) -> usize {
        self.view.peers().iter().filter(|(id, peer)| peer.liveness == liveness && self.roles.contains_key(id)).count()
    }

    /// Returns one of [`Self::members`].
    #[must_use]
    pub fn member(&self, id: NodeId) -> Option<Member> {
        let peer = self.view.peers().get(&id)?;
        let link = self.links.get(&id);
        Some(Member {
            id,
            name: peer.facts.name.clone(),
            name_is_new: peer.facts.name_is_new,
            site: peer.facts.site.clone(),
            role: *self.roles.get(&id)?,
            liveness: peer.liveness,
            addresses: peer.facts.addresses.clone(),
            labels: peer.facts.labels.clone(),
            epoch: self.epoch_of_member(id),
            version: peer.facts.version.clone(),
            level: peer.facts.level,
            joined_ms: self.joined_ms.get(&id).copied().unwrap_or(0),
            is_self: id == self.setup.id,
            connected: link.is_some_and(|link| link.admitted),
            rtt_us: link.and_then(|link| link.rtt_ms).map(|ms| ms * 1000),
            clock_offset_ms: link.and_then(|link| link.offset_ms),
            since_ms: peer.since_ms,
        })
    }

    /// Returns a member's published self-description: name, site, addresses and so on.
    #[must_use]
    pub fn facts(&self, node: NodeId) -> Option<Arc<Facts>> {
        self.view.peers().get(&node).map(|peer| Arc::clone(&peer.facts))
    }
}
