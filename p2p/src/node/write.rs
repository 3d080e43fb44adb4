//! Local writes: broadcasts each row and tracks acknowledgements to determine its durability.

use std::collections::BTreeSet;

use super::rules::signed_version;
use super::{Node, Now, Output};
use crate::id::NodeId;
use crate::node::event::Durability;
use crate::table::schema::Rule;
use crate::table::{Body, Key, Refusal, Row, Table, codec};
use crate::wire::Message;

/// Time that a write waits for acknowledgements from two peers. After that, it is reported as
/// stored only locally.
pub const ACK_MS: u64 = 800;
/// Further time that a write waits for any confirmation while the local disk takes no writes.
const UNCONFIRMED_MS: u64 = 8_000;
/// Maximum number of acknowledgements that wait to be sent to peers until the acknowledged rows are
/// on the local disk. Above this limit, the oldest is dropped, and the peer that waits for it may
/// report its write as not replicated.
pub const OWED_MAX: usize = 65_536;

/// A write that is waiting for the local disk or for acknowledgements from peers.
#[derive(Debug, Clone)]
pub(super) struct Pending {
    pub(super) durable_at: u64,
    /// Peers that were asked to acknowledge this write and have not done so yet.
    pub(super) awaited: BTreeSet<NodeId>,
    pub(super) confirmed: usize,
    pub(super) stored: bool,
    pub(super) until_ms: u64,
}

impl Node {
    /// Writes a table row, or deletes it if `body` is `None`. Returns the row and an id that
    /// identifies this write in the later [`Output::Acked`].
    ///
    /// # Errors
    /// See [`Refusal`].
    pub fn put(&mut self, now: Now, key: Key, body: Option<Body>) -> Result<(Row, u64), Refusal> {
        self.put_dated(now, now.unix_ms, key, body)
    }

    /// Like [`Node::put`], but with an explicit timestamp. The later timestamp wins between
    /// concurrent writes, so a write dated 0 always loses.
    ///
    /// # Errors
    /// See [`Refusal`].
    pub fn put_dated(&mut self, now: Now, unix_ms: u64, key: Key, body: Option<Body>) -> Result<(Row, u64), Refusal> {
        if !self.role(self.setup.id).is_trusted() && !key.table.is_owned() && key.table != Table::CERTIFICATE {
            return Err(Refusal::Writer { key: key.to_string(), writer: self.setup.id });
        }
        let description = key.table.has(Rule::DescribesProcess).then(|| (key.clone(), body.clone()));
        let name = self.rng.next_u64();
        let held = self.row(&key);
        let written = key.clone();
        let signed = body.as_ref().filter(|_| held.is_none()).and_then(|body| signed_version(key.table, &body.0));
        let stand = match (signed, body) {
            (Some(version), Some(body)) => self.replica.write_as(key, body, version)?,
            (_, body) => self.replica.write_over(held, key, body, unix_ms, name)?,
        };
        self.descriptions.extend(description);
        self.spread(now, &written, &stand)
    }

    /// Resolves a conflict between concurrent writes; see
    /// [`Replica::settle`](crate::table::replica::Replica::settle).
    ///
    /// # Errors
    /// See [`Refusal`].
    pub fn settle_conflict(
        &mut self,
        now: Now,
        key: Key,
        body: Body,
        lost: Option<&str>,
    ) -> Result<(Row, u64), Refusal> {
        if !self.role(self.setup.id).is_trusted() {
            return Err(Refusal::Writer { key: key.to_string(), writer: self.setup.id });
        }
        let stand = self.replica.settle(key.clone(), body, lost)?;
        self.spread(now, &key, &stand)
    }

    /// Stores a local write and broadcasts it to the peers.
    ///
    /// `stand` lists the rows that the write changed, starting with the written row itself. All of
    /// them are stored and applied locally, but only the first is broadcast.
    fn spread(&mut self, now: Now, key: &Key, stand: &[Row]) -> Result<(Row, u64), Refusal> {
        let Some(row) = stand.first().cloned() else {
            return Err(Refusal::Superseded { key: key.to_string() });
        };
        self.next_write += 1;
        let write = self.next_write;
        let awaited = self.broadcast(now, &codec::encode(&row), write);
        for row in stand {
            self.stands(now, row);
        }
        let batch = self.batch + 1;
        let awaited = awaited.into_iter().collect();
        let pending = Pending { durable_at: batch, awaited, confirmed: 0, stored: false, until_ms: now.ms + ACK_MS };
        self.writes.insert(write, pending);
        self.flush_store();
        Ok((row, write))
    }

    /// Tells the peers that this node is leaving, by broadcasting its self-signed revocation. The
    /// revocation is not applied locally, because that would close the connections before the peers
    /// receive it.
    pub fn announce_leave(&mut self, now: Now, revocation: Body) {
        let Some(version) = signed_version(Table::REVOKED, &revocation.0) else { return };
        let key = Key::global(Table::REVOKED, self.setup.id.to_string());
        self.broadcast(now, &codec::encode(&Row { key, version, deleted: false, body: revocation }), 0);
        self.flush_pushes(Now { ms: u64::MAX, ..now });
    }

    /// Writes an audit row that records an action, its actor and its origin.
    pub fn audit(&mut self, now: Now, who: &str, from: &str, what: &str) {
        self.audit_for(now, who, from, what, &[]);
    }

    /// Writes an audit row with the ids of the `projects` whose objects the action touches.
    pub fn audit_for(&mut self, now: Now, who: &str, from: &str, what: &str, projects: &[String]) {
        let slot = self.audits.assign(who);
        let key = Key::owned(Table::AUDIT, self.setup.id, &format!("{slot:04}"));
        let what: String = what.chars().take(512).collect();
        let body =
            serde_json::json!({ "at_ms": now.unix_ms, "who": who, "from": from, "what": what, "projects": projects });
        if let Ok(body) = Body::json(&body) {
            let _ = self.put(now, key, Some(body));
        }
    }

    /// Returns the ids of the local writes that no disk has confirmed yet, in ascending order.
    pub fn unconfirmed_writes(&self) -> impl DoubleEndedIterator<Item = u64> + '_ {
        self.writes.iter().filter(|(_, pending)| !pending.stored).map(|(write, _)| *write)
    }

    /// Sends acknowledgements for peers' rows that have reached the local disk, and completes the
    /// local writes that have been replicated or have timed out.
    pub(super) fn settle(&mut self, now: Now) {
        while let Some((batch, peer, ack)) = self.owed.front().copied() {
            if batch > self.durable {
                break;
            }
            self.owed.pop_front();
            self.send_linked(peer, Message::Stored(ack));
        }
        if self.writes.is_empty() {
            return;
        }
        // Workers store no copies for others.
        let members = self.view.peers().keys().filter(|node| !self.is_worker(**node)).count();
        // A write counts as replicated once two peers have confirmed it, or one peer in a two-node
        // cluster. Require at least one confirmation, so that a cluster with a single node never
        // reports a write as replicated.
        let need = 2.min(members.saturating_sub(1)).max(1);
        let reachable = self.linked().filter(|peer| !self.is_worker(*peer)).count();
        let durable = self.durable;
        let mut done = Vec::new();
        for (write, pending) in &mut self.writes {
            pending.stored |= pending.durable_at <= durable;
            if !pending.stored {
                if !self.is_writable && pending.confirmed > 0 {
                    done.push((*write, Some(Durability::Remote)));
                } else if !self.is_writable && now.ms >= pending.until_ms + UNCONFIRMED_MS {
                    done.push((*write, None));
                }
            } else if pending.confirmed >= need {
                done.push((*write, Some(Durability::Replicated)));
            } else if (reachable < need && pending.awaited.is_empty()) || now.ms >= pending.until_ms {
                done.push((*write, Some(Durability::Local)));
            }
        }
        for (write, durability) in done {
            self.writes.remove(&write);
            self.out.push_back(
                durability.map_or(Output::Unconfirmed(write), |durability| Output::Acked(write, durability)),
            );
        }
    }
}
