//! One node's copy of the table. It validates and merges local writes and rows from peers, and
//! records conflicts between concurrent writes.

use std::collections::{BTreeMap, BTreeSet};

use super::codec::{self, Head, RowError, VersionHead};
use super::row::{ANCESTORS_MAX, Body, KEY_ID_MAX, Key, LastWrite, Row, SITE_MAX, Scope, Table, Version, WRITERS_MAX};
use super::rows::{Merged, Position, Rows, position};
use super::tombstone;
use crate::id::NodeId;
use peers::role::Role;

/// Maximum number of unparsable rows listed in `mesh status`.
pub const QUARANTINE_MAX: usize = 256;

/// The reason a row was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The row could not be decoded.
    #[error(transparent)]
    Row(#[from] RowError),
    /// The owner in the row's version differs from the node named in its key.
    #[error("write {key}: only the node its id starts with may write it")]
    WrongOwner { key: String },
    /// The row's version is of the wrong kind for its table. Tables in which each row has one owner
    /// need [`Version::Owned`], and tables that any member may write need [`Version::Shared`].
    #[error("write {key}: the table {table} does not take this kind of version")]
    WrongKind { key: String, table: String },
    /// The row is meant only for the nodes of another site (such as another datacenter).
    #[error("write {key}: it belongs to another site")]
    WrongSite { key: String },
    /// The node that wrote the row has been evicted, or its role forbids the write.
    #[error("write {key}: node {writer} may not write")]
    Writer { key: String, writer: NodeId },
    /// The key, site or body has an invalid length.
    #[error("write {key}: {what} has {length} bytes, at most {limit} are allowed")]
    Oversize {
        key: String,
        /// The name of the field.
        what: &'static str,
        length: usize,
        /// The maximum length.
        limit: usize,
    },
    /// This build does not know the table. It only stores and forwards such rows for its peers.
    #[error("write {key}: this node does not know the table")]
    UnknownTable { key: String },
    /// The row does not exist.
    #[error("write {key}: it does not exist; another command may have just removed it")]
    Missing { key: String },
    /// The table already has this version of the row, or a later one.
    #[error("write {key}: the table already has this version or a later one")]
    Superseded { key: String },
}

/// One node's copy of the replicated table.
#[derive(Debug, Clone, Default)]
pub struct Replica {
    me: NodeId,
    site: String,
    epoch: u64,
    seq: u64,
    rows: Rows,
    evicted: BTreeSet<NodeId>,
    /// The roles of the nodes that are not trusted.
    untrusted: BTreeMap<NodeId, Role>,
    quarantine: BTreeMap<Position, (Key, String)>,
}

impl Replica {
    /// Creates an empty replica for node `me`.
    #[must_use]
    pub fn new(me: NodeId, site: String, epoch: u64) -> Self {
        Self { me, site, epoch, ..Self::default() }
    }

    /// Returns the stored rows.
    #[must_use]
    pub fn rows(&self) -> &Rows {
        &self.rows
    }

    /// Returns this node's epoch, a counter that increases at each restart.
    #[must_use]
    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Returns the sequence number of this node's latest write to a row that it owns. The numbering
    /// restarts with each epoch (node restart).
    #[must_use]
    pub fn seq(&self) -> u64 {
        self.seq
    }

    /// Raises this node's epoch (restart counter) to `epoch` and resets the write sequence number.
    /// Does nothing unless `epoch` is higher than the current value.
    pub fn enter_epoch(&mut self, epoch: u64) {
        if epoch > self.epoch {
            (self.epoch, self.seq) = (epoch, 0);
        }
    }

    /// Allocates the next version for a row that this node owns.
    fn next_owned(&mut self) -> Version {
        self.seq += 1;
        Version::Owned { owner: self.me, epoch: self.epoch, seq: self.seq }
    }

    /// Loads an encoded row from this node's own disk. Unlike [`Replica::merge`], this skips the
    /// permission checks.
    ///
    /// # Errors
    /// Fails if the row cannot be decoded.
    pub fn load(&mut self, packed: &[u8]) -> Result<(), RowError> {
        let head = codec::head(packed)?;
        self.rows.merge(&head, packed);
        Ok(())
    }

    /// Writes (`Some`) or deletes (`None`) a row and returns the rows that changed. `id` is a
    /// random identifier for this write.
    ///
    /// # Errors
    /// See [`Refusal`].
    pub fn write(&mut self, key: Key, body: Option<Body>, unix_ms: u64, id: u64) -> Result<Vec<Row>, Refusal> {
        self.write_over(self.rows.get(&key), key, body, unix_ms, id)
    }

    /// Like [`Replica::write`], but succeeds the row `held`, which need not be in this replica.
    ///
    /// # Errors
    /// See [`Refusal`].
    pub fn write_over(
        &mut self,
        held: Option<Row>,
        key: Key,
        body: Option<Body>,
        unix_ms: u64,
        id: u64,
    ) -> Result<Vec<Row>, Refusal> {
        self.check_local(&key, body.as_ref())?;
        if body.is_none() && held.as_ref().is_none_or(|row| row.deleted) {
            return Err(Refusal::Missing { key: key.to_string() });
        }
        let version = if key.table.is_owned() {
            self.next_owned()
        } else {
            shared_after(held.as_ref().map(|row| &row.version), unix_ms, self.me, id)
        };
        let deleted = body.is_none();
        let body = body.unwrap_or_else(|| tombstone::body(key.table, tombstone::deleted_ms(held.as_ref(), unix_ms)));
        self.merge(&codec::encode(&Row { key, version, deleted, body }))
    }

    /// Like [`Replica::write`], but with a version supplied by the caller.
    ///
    /// # Errors
    /// See [`Refusal`].
    pub fn write_as(&mut self, key: Key, body: Body, version: Version) -> Result<Vec<Row>, Refusal> {
        self.check_local(&key, Some(&body))?;
        self.merge(&codec::encode(&Row { key, version, deleted: false, body }))
    }

    /// Resolves a conflict between concurrent writes to `key` by writing `body`.
    ///
    /// To build on the write that won the conflict, pass `None` for `lost`. To build on the write
    /// that lost, pass the id of the conflict. The previous winner is then saved in the `conflict`
    /// table.
    ///
    /// The new version is computed deterministically, so several nodes can apply the same
    /// resolution without causing a new conflict.
    ///
    /// # Errors
    /// Returns [`Refusal::Missing`] if the row or the conflict does not exist. See [`Refusal`] for
    /// other errors.
    pub fn settle(&mut self, key: Key, body: Body, lost: Option<&str>) -> Result<Vec<Row>, Refusal> {
        let missing = || Refusal::Missing { key: key.to_string() };
        let stands = self.rows.get(&key).filter(|row| !row.deleted).ok_or_else(missing)?;
        let over = match lost {
            None => stands.clone(),
            Some(id) => {
                let conflict = Key { scope: key.scope.clone(), table: Table::CONFLICT, id: id.to_owned() };
                let kept = self.rows.get(&conflict).filter(|row| !row.deleted).ok_or_else(missing)?;
                codec::decode(&kept.body.0)?
            }
        };
        let (
            Version::Shared { generation: stood, time_ms: stood_ms, id: stood_id, .. },
            Version::Shared { generation, time_ms, writer, id: parent, ancestors, writers },
        ) = (stands.version, over.version)
        else {
            return Err(missing());
        };
        let named = codec::checksum(&[&parent.to_be_bytes()[..], &stood_id.to_be_bytes(), b"settled"].concat());
        let version = Version::Shared {
            generation: generation.max(stood).saturating_add(1).min(codec::COUNT_MAX),
            time_ms: time_ms.max(stood_ms),
            writer,
            id: named,
            ancestors: std::iter::once(parent).chain(ancestors).take(ANCESTORS_MAX).collect(),
            writers: with_write(LastWrite { writer, generation, time_ms }, &writers),
        };
        self.write_as(key, body, version)
    }

    fn check_local(&self, key: &Key, body: Option<&Body>) -> Result<(), Refusal> {
        let over = |what, length, limit| Refusal::Oversize { key: key.to_string(), what, length, limit };
        if key.id.is_empty() || key.id.len() > KEY_ID_MAX {
            return Err(over("key", key.id.len(), KEY_ID_MAX));
        }
        if let Scope::Site(site) = &key.scope
            && (site.is_empty() || site.len() > SITE_MAX)
        {
            return Err(over("site", site.len(), SITE_MAX));
        }
        if let Some(body) = body
            && body.0.len() > key.table.body_max()
        {
            return Err(over("body", body.0.len(), key.table.body_max()));
        }
        if key.table.schema().is_none() {
            return Err(Refusal::UnknownTable { key: key.to_string() });
        }
        Ok(())
    }

    /// Merges an encoded row into the table and returns the rows that changed. The given row comes
    /// first if it was stored. It is followed by any conflict records that the merge created or
    /// deleted.
    ///
    /// # Errors
    /// See [`Refusal`]. The table is unchanged on error.
    pub fn merge(&mut self, packed: &[u8]) -> Result<Vec<Row>, Refusal> {
        let head = codec::head(packed)?;
        self.check(&head)?;
        let mut stand = Vec::new();
        let (at, merged) = self.rows.merge(&head, packed);
        let loser = match merged {
            Merged::Unchanged => return Ok(stand),
            Merged::Replaced => None,
            Merged::Won(loser) => Some(loser),
            Merged::Lost => Some(packed.into()),
        };
        if !matches!(self.rows.packed(at), Some(held) if held != packed) {
            self.quarantine.remove(&at);
            // Push the merged row before any conflict records, because callers expect it to be
            // first in the returned list.
            stand.push(head.to_row());
            self.drop_false_conflicts(at, &head, &mut stand);
        }
        if let Some(loser) = loser {
            self.record_conflict(at, &loser, &mut stand);
        }
        Ok(stand)
    }

    /// Checks that a row is meant for this node's site, has the right kind of version for its
    /// table, and was written by a node that is allowed to write it.
    fn check(&self, head: &Head<'_>) -> Result<(), Refusal> {
        let key = || head.to_row().key.to_string();
        if head.site.is_some_and(|site| site != self.site) {
            return Err(Refusal::WrongSite { key: key() });
        }
        let (owned, writer) = match head.version {
            VersionHead::Owned(owner, ..) => (true, owner),
            VersionHead::Shared(_, _, writer, ..) => (false, writer),
        };
        if head.table.schema().is_some() && head.table.is_owned() != owned {
            return Err(Refusal::WrongKind { key: key(), table: head.table.to_string() });
        }
        if owned && head.key_owner() != Some(writer) {
            return Err(Refusal::WrongOwner { key: key() });
        }
        // A worker may write only rows that describe itself. Otherwise it could, for example,
        // register a service and receive that service's traffic.
        // Signed rows are exempt from this rule, because the node must be able to leave the cluster
        // by publishing a signed revocation.
        let may_write = |role: &Role| head.table.is_signed() || (owned && head.table.takes_own_rows_of(*role));
        let is_forbidden = !self.untrusted.get(&writer).is_none_or(may_write);
        // Reject a row that is owned by an evicted node. Keep that node's audit log rows, because
        // operators may still need them. Shared rows have no owner, so they stay valid even if an
        // evicted node wrote them.
        if (owned && head.table != Table::AUDIT && self.evicted.contains(&writer)) || is_forbidden {
            return Err(Refusal::Writer { key: key(), writer });
        }
        Ok(())
    }

    /// Returns the key in the `conflict` table for a write that lost against a concurrent write.
    /// `at` identifies the affected row, and `id` is the id of the losing write.
    fn conflict_key(at: Position, site: Option<&str>, id: u64) -> Key {
        let name = format!("{at:032x}-{id:016x}");
        site.map_or_else(
            || Key::global(Table::CONFLICT, name.clone()),
            |site| Key::site(site, Table::CONFLICT, name.clone()),
        )
    }

    /// Saves a write that lost against a concurrent write in the `conflict` table. The record is
    /// computed deterministically, so all nodes that detect the conflict store the same row.
    fn record_conflict(&mut self, at: Position, loser: &[u8], stand: &mut Vec<Row>) {
        let head = codec::head(loser).expect("it was read before it was merged");
        let VersionHead::Shared(_, time_ms, writer, id, ..) = head.version else { return };
        if !head.table.keeps_losers() {
            return;
        }
        let named = codec::checksum(&[&id.to_be_bytes()[..], b"conflict"].concat());
        let row = Row {
            key: Self::conflict_key(at, head.site, id),
            version: Version::Shared {
                generation: 1,
                time_ms,
                writer,
                id: named,
                ancestors: Vec::new(),
                writers: Vec::new(),
            },
            deleted: false,
            body: Body(loser.to_vec()),
        };
        let packed = codec::encode(&row);
        // Parsing cannot fail, because the body size limit of conflict records
        // (`CONFLICT_BODY_MAX`) is large enough to hold any encoded row.
        let Ok(head) = codec::head(&packed) else { return };
        if matches!(self.rows.merge(&head, &packed).1, Merged::Replaced) {
            stand.push(row);
        }
    }

    /// Deletes the records of conflicts that the new row `head` resolves. A conflict is resolved if
    /// `head` lists the losing write among the writes that it replaces, because the writer of
    /// `head` then knew of the losing write.
    fn drop_false_conflicts(&mut self, at: Position, head: &Head<'_>, stand: &mut Vec<Row>) {
        let class = super::rows::Class::of(Table::CONFLICT, head.site.is_some());
        let VersionHead::Shared(_, time_ms, writer, _, ancestors, _) = head.version else { return };
        if self.rows.sum(class).count == 0 || !head.table.keeps_losers() {
            return;
        }
        for chunk in ancestors.chunks_exact(8) {
            let id = u64::from_be_bytes(chunk.try_into().expect("chunks of eight"));
            let key = Self::conflict_key(at, head.site, id);
            let Some(held) = self.rows.get(&key).filter(|row| !row.deleted) else { continue };
            let Version::Shared { id: held_id, .. } = held.version else { continue };
            // Delete the conflict record by writing a tombstone. Every node does this
            // independently, so derive the tombstone's write id from the record's id instead of
            // choosing it at random. All nodes then write an identical tombstone.
            let version = shared_after(Some(&held.version), time_ms, writer, held_id.wrapping_add(1));
            let row = Row { key, version, deleted: true, body: tombstone::body(Table::CONFLICT, time_ms) };
            let packed = codec::encode(&row);
            self.rows.merge(&codec::head(&packed).expect("it was just written"), &packed);
            stand.push(row);
        }
    }

    /// Permanently evicts a node and removes its owned rows, except audit rows. Returns the removed
    /// keys.
    pub fn evict(&mut self, node: NodeId) -> Vec<Key> {
        if !self.evicted.insert(node) {
            return Vec::new();
        }
        self.remove_owned(node, |table| table != Table::AUDIT)
    }

    /// Returns `true` if the node was evicted.
    #[must_use]
    pub fn is_evicted(&self, node: NodeId) -> bool {
        self.evicted.contains(&node)
    }

    /// Returns the evicted nodes.
    #[must_use]
    pub fn evicted(&self) -> &BTreeSet<NodeId> {
        &self.evicted
    }

    /// Records the role of a node. Removes the node's rows from the tables that this role may not
    /// write, and returns their keys.
    pub fn set_role(&mut self, node: NodeId, role: Role) -> Vec<Key> {
        if role.is_trusted() {
            self.untrusted.remove(&node);
            return Vec::new();
        }
        if self.untrusted.insert(node, role) == Some(role) {
            return Vec::new();
        }
        self.remove_owned(node, |table| !table.takes_own_rows_of(role))
    }

    /// Returns a tombstone for a row of this node, without storing it.
    pub fn own_tombstone(&mut self, key: Key, unix_ms: u64) -> Row {
        Row { version: self.next_owned(), deleted: true, body: tombstone::body(key.table, unix_ms), key }
    }

    /// Removes a node's owned rows from the selected tables, without leaving tombstones.
    fn remove_owned(&mut self, node: NodeId, doomed: impl Fn(Table) -> bool) -> Vec<Key> {
        let doomed: Vec<Position> = self
            .rows
            .all()
            .filter(|(_, packed)| {
                let head = codec::head(packed).expect("stored rows were validated on insertion");
                head.version.owner() == Some(node) && doomed(head.table)
            })
            .map(|(at, _)| at)
            .collect();
        doomed.into_iter().filter_map(|at| self.rows.remove(at)).map(|row| row.key).collect()
    }

    /// Removes a row without leaving a tombstone. Returns its key if it existed.
    pub fn forget(&mut self, key: &Key) -> Option<Key> {
        self.rows.remove(position(key)).map(|row| row.key)
    }

    /// Garbage-collects the tombstones written in `period`, and returns their keys.
    pub fn drop_tombstones(&mut self, period: u32) -> Vec<Key> {
        self.rows.tombstones_of(period).into_iter().filter_map(|at| self.rows.remove(at)).map(|row| row.key).collect()
    }

    /// Marks a row as unparsable until it is next written.
    pub fn quarantine(&mut self, key: Key, reason: String) {
        if self.quarantine.len() >= QUARANTINE_MAX {
            self.quarantine.pop_first();
        }
        self.quarantine.insert(position(&key), (key, reason));
    }

    /// Returns the keys of the unparsable rows, each with the reason.
    pub fn quarantined(&self) -> impl Iterator<Item = &(Key, String)> {
        self.quarantine.values()
    }
}

/// Returns the version for a new write to a multi-writer row. `held` is the row's current version,
/// if the row exists.
fn shared_after(held: Option<&Version>, unix_ms: u64, writer: NodeId, id: u64) -> Version {
    match held {
        Some(Version::Shared { generation, time_ms, writer: former, id: parent, ancestors, writers }) => {
            Version::Shared {
                // Increment the row's write counter, but not beyond the largest value that the
                // decoder accepts. The row stays writable at that limit, because a new write also
                // wins by listing the write that it replaces in `ancestors`.
                generation: generation.saturating_add(1).min(codec::COUNT_MAX),
                // Use the later of the current time and the replaced row's timestamp, so that
                // timestamps do not go backwards. Ignore the old timestamp if it is more than a day
                // ahead, because it then came from a wrong clock.
                time_ms: unix_ms.max(if *time_ms <= unix_ms.saturating_add(tombstone::DAY_MS) { *time_ms } else { 0 }),
                writer,
                id,
                ancestors: std::iter::once(*parent).chain(ancestors.iter().copied()).take(ANCESTORS_MAX).collect(),
                writers: with_write(LastWrite { writer: *former, generation: *generation, time_ms: *time_ms }, writers),
            }
        }
        _ => {
            Version::Shared { generation: 1, time_ms: unix_ms, writer, id, ancestors: Vec::new(), writers: Vec::new() }
        }
    }
}

/// Returns the list of `writers` after `write`.
fn with_write(write: LastWrite, writers: &[LastWrite]) -> Vec<LastWrite> {
    let (own, others): (Vec<LastWrite>, _) = writers.iter().partition(|last| last.writer == write.writer);
    // A claim is dated far in the future, so a later write can have an earlier time.
    let time_ms = own.iter().map(|last| last.time_ms).fold(write.time_ms, u64::max);
    std::iter::once(LastWrite { time_ms, ..write }).chain(others).take(WRITERS_MAX).collect()
}

#[cfg(test)]
mod tests;
