//! Validates and applies rows of the mesh's internal tables: certificates, revocations, node
//! descriptions, failure reports and tombstone digests.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use super::links::Link;
use super::{CLONE_BUMPS, EPOCH_STEP_MAX, Node, Now, Output};
use crate::admission::{Certificate, Revocation};
use crate::id::NodeId;
use crate::membership::Role;
use crate::membership::view::{Facts, Verdict, read_watch};
use crate::table::row::Version;
use crate::table::{Key, Refusal, Row, Table, codec, rows, tombstone};
use crate::wire::Message;

/// After garbage-collecting tombstones, a node ignores incoming copies of them for this long.
/// Otherwise peers that have not collected them yet would replicate them back.
const DROPPED_IGNORE_MS: u64 = 3_600_000;

/// Maximum number of certificates and revocations (about 300 bytes each) that are buffered because
/// their signer's certificate has not arrived yet. Any more are dropped and fetched again in a
/// later table sync.
pub const EARLY_SIGNED_MAX: usize = 1_024;

/// The result of validating a received row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fit {
    /// The row may be merged.
    Yes,
    /// The row is valid but does not need to be stored, for example because the table already has
    /// it.
    Ignored,
    /// The certificate of the row's signer has not arrived yet.
    Early(NodeId),
}

/// Derives the version of a certificate or revocation row from its content, so that all nodes write
/// identical rows. Returns `None` for other tables and malformed bodies.
pub(super) fn signed_version(table: Table, body: &[u8]) -> Option<Version> {
    let (issuer, time_ms) = match table {
        Table::CERTIFICATE => Certificate::from_bytes(body).map(|it| (it.issuer, it.issued_ms)).ok()?,
        Table::REVOKED => Revocation::from_bytes(body).map(|it| (it.issuer, it.at_ms)).ok()?,
        _ => return None,
    };
    let print = u64::from_be_bytes(blake3::hash(body).as_bytes()[..8].try_into().expect("eight of 32 bytes"));
    Some(Version::Shared {
        generation: 1,
        time_ms,
        writer: NodeId::of_key(&issuer),
        id: print,
        ancestors: Vec::new(),
        writers: Vec::new(),
    })
}

fn hash_of(name: &str) -> u64 {
    let mut hasher = DefaultHasher::new();
    name.hash(&mut hasher);
    hasher.finish()
}

impl Node {
    /// Looks up a member's certificate in the table.
    pub(super) fn certificate(&self, node: NodeId) -> Option<Certificate> {
        let row = self.replica.rows().get(&Key::global(Table::CERTIFICATE, node.to_string()))?;
        Certificate::from_bytes(&row.body.0).ok()
    }

    /// Checks that a certificate's issuer was allowed to issue it.
    ///
    /// This check accepts an issuer that has been evicted, because certificates that it signed
    /// before the eviction must still replicate. Certificates that it signs afterwards are rejected
    /// in the connection handshake.
    fn may_certify(&self, certificate: &Certificate) -> Result<Fit, Refusal> {
        if crate::id::ClusterId::of_root(&certificate.issuer) == self.setup.cluster {
            return Ok(Fit::Yes);
        }
        let issuer = NodeId::of_key(&certificate.issuer);
        match self.certificate(issuer) {
            None => Ok(Fit::Early(issuer)),
            Some(by) if by.may_issue(certificate) => Ok(Fit::Yes),
            Some(_) => Err(Refusal::Row(codec::RowError::Malformed("certificate: its issuer may not admit; it"))),
        }
    }

    /// Buffers a signed row until its issuer's certificate arrives.
    pub(super) fn keep_early(&mut self, issuer: NodeId, peer: NodeId, packed: &[u8]) {
        self.count("rows_early", 1);
        // Check the limit before creating a map entry for this issuer. Otherwise a malicious peer
        // could grow the map without bound by sending rows from made-up issuers.
        if self.early_rows >= EARLY_SIGNED_MAX {
            return;
        }
        let rows = self.early.entry(issuer).or_default();
        if !rows.iter().any(|(_, row)| row == packed) {
            rows.push((peer, packed.to_vec()));
            self.early_rows += 1;
        }
    }

    /// Validates a row before merging. Checks signatures and permissions, and ignores tombstones
    /// that were already garbage-collected.
    pub(super) fn admissible(&mut self, now: Now, packed: &[u8]) -> Result<Fit, Refusal> {
        let head = codec::head(packed)?;
        let forged = |what: &'static str| Err(Refusal::Row(codec::RowError::Malformed(what)));
        if head.table.is_signed() && self.replica.rows().packed(rows::position(&head.to_row().key)) == Some(packed) {
            // Skip the signature check: an identical row is already stored, and it was verified
            // when it arrived.
            return Ok(Fit::Ignored);
        }
        if let codec::VersionHead::Owned(owner, epoch, _) = head.version
            && owner == self.setup.id
            && epoch > self.replica.epoch().saturating_add(EPOCH_STEP_MAX)
        {
            return forged("epoch of this node's own row");
        }
        // The signature does not cover the row's site or id. With another spelling of the id, an
        // old row would count as new.
        let is_key_of = |node: NodeId| head.site.is_none() && head.id == node.to_string();
        match head.table {
            Table::CERTIFICATE => {
                let Ok(certificate) = Certificate::from_bytes(head.body) else { return forged("certificate") };
                let named = is_key_of(certificate.node());
                let ours = certificate.cluster == self.setup.cluster;
                if head.deleted || !named || !ours || !certificate.is_signed(self.setup.verify) {
                    return forged("certificate");
                }
                // A node id is only a 64-bit hash of the node's public key, so two keys can have
                // the same id. Reject a certificate if its id is already in use with a different
                // key. Otherwise the new key could take over the existing node's identity.
                let held = self.replica.rows().get(&head.to_row().key);
                let held = held.and_then(|row| Certificate::from_bytes(&row.body.0).ok());
                if held.is_some_and(|held| held.subject != certificate.subject) {
                    return forged("certificate: its key has the id of another");
                }
                return self.may_certify(&certificate);
            }
            Table::REVOKED => {
                let Ok(revocation) = Revocation::from_bytes(head.body) else { return forged("revocation") };
                let named = is_key_of(revocation.subject);
                let ours = revocation.cluster == self.setup.cluster;
                if head.deleted || !named || !ours || !revocation.is_signed(self.setup.verify) {
                    return forged("revocation");
                }
                let issuer = NodeId::of_key(&revocation.issuer);
                // A node leaves the cluster by signing its own revocation. Any role may do so, but
                // the signer must have a certificate. Otherwise non-members could fill the table
                // with revocations, which are never deleted.
                let leaves = issuer == revocation.subject;
                return match self.certificate(issuer) {
                    None => Ok(Fit::Early(issuer)),
                    Some(own) if leaves && own.subject == revocation.issuer => Ok(Fit::Yes),
                    Some(by) if by.subject == revocation.issuer && by.role >= Role::Member => Ok(Fit::Yes),
                    Some(_) => forged("revocation: its issuer is a worker; it"),
                };
            }
            Table::NODE if !head.deleted => {
                let Ok(facts) = serde_json::from_slice::<Facts>(head.body) else { return forged("node facts") };
                if facts.site.is_empty() || facts.site.len() > crate::table::row::SITE_MAX || facts.name.len() > 256 {
                    return forged("node facts");
                }
            }
            _ if head.deleted => {
                let period = tombstone::period_of(head.body);
                let deaf = self.dropped.get(&period).is_some_and(|(_, at)| now.ms < at + DROPPED_IGNORE_MS);
                if deaf && self.replica.rows().packed(rows::position(&head.to_row().key)).is_none() {
                    return Ok(Fit::Ignored);
                }
            }
            _ => {}
        }
        Ok(Fit::Yes)
    }

    /// Records the role in a node's certificate, which arrives as a row or in a handshake.
    pub(super) fn learn_role(&mut self, node: NodeId, role: Role) {
        let is_first = self.roles.insert(node, role).is_none();
        // The member's own row came first, and only now does `members` list it.
        if let Some(liveness) = self.view.liveness(node).filter(|_| is_first) {
            self.out.push_back(Output::LivenessChange(node, liveness));
        }
    }

    /// Updates this node's in-memory state, such as members and roles, from a row that was just
    /// added to the replicated table.
    pub(super) fn learn(&mut self, now: Now, row: &Row) {
        if let Version::Owned { owner, epoch, .. } = row.version
            && owner == self.setup.id
            && epoch >= self.replica.epoch()
            && !self.is_mine(row)
        {
            let elsewhere = row.key.table == Table::NODE && self.is_other_instance(row);
            self.bump(now, epoch, elsewhere);
            if self.bumps.len() + 1 == CLONE_BUMPS {
                self.alarm(now, "cloned-key", "another machine seems to use this node's key".into());
            }
        }
        if self.descriptions.get(&row.key).is_some_and(|own| own.as_ref() != (!row.deleted).then_some(&row.body)) {
            self.is_misdescribed = true;
        }
        match row.key.table {
            Table::CERTIFICATE => {
                if let Ok(certificate) = Certificate::from_bytes(&row.body.0) {
                    let node = certificate.node();
                    self.joined_ms.insert(node, certificate.issued_ms);
                    self.learn_role(node, certificate.role);
                    let forbidden = self.replica.set_role(node, certificate.role);
                    self.forgotten(forbidden);
                    self.view.set_role(node, certificate.role);
                    self.certified.push(node);
                }
            }
            Table::REVOKED => {
                if let Ok(revocation) = Revocation::from_bytes(&row.body.0) {
                    self.revoked(now, &revocation);
                }
            }
            Table::NODE => self.node_row(now, row),
            Table::WATCH => {
                let Version::Owned { owner, .. } = row.version else { return };
                if self.is_worker(owner) {
                    return;
                }
                let report = if row.deleted { Some((Verdict::Fine, (0, 0))) } else { read_watch(&row.body.0) };
                let (Ok(subject), Some((verdict, of))) = (row.key.rest().parse(), report) else {
                    // Report the malformed row to the operator, unless it has already been deleted.
                    if !row.deleted {
                        self.quarantine(now, row.key.clone(), "a verdict that cannot be read".into());
                    }
                    return;
                };
                let (turned, refute) = self.view.set_watch(owner, subject, verdict, of, now.unix_ms);
                self.refute |= refute;
                // The observer has closed its end. A worker, which expects no heartbeats, learns
                // only from this report that it must dial again.
                if subject == self.setup.id && verdict == Verdict::Missing {
                    self.drop_silent(now, owner);
                }
                if let Some(turned) = turned {
                    self.turned(now, turned);
                }
            }
            Table::TOMBSTONES => {
                if let Some(owner) = row.key.owner() {
                    self.published.insert(owner, tombstone::published(&row.body.0));
                }
            }
            _ => {}
        }
    }

    /// Returns `true` if the running process could have written this row: the row has the current
    /// epoch (restart counter) and a sequence number that was already used.
    fn is_mine(&self, row: &Row) -> bool {
        match row.version {
            Version::Owned { epoch, seq, .. } => epoch == self.replica.epoch() && seq <= self.replica.seq(),
            Version::Shared { .. } => false,
        }
    }

    fn is_other_instance(&self, row: &Row) -> bool {
        row.body.parse::<Facts>().is_ok_and(|facts| facts.instance != self.setup.facts.instance)
    }

    fn node_row(&mut self, now: Now, row: &Row) {
        let (Some(node), Version::Owned { epoch, seq, .. }) = (row.key.owner(), &row.version) else { return };
        if row.deleted {
            if let Some(turned) = self.view.remove(node) {
                self.turned(now, turned);
            }
            return;
        }
        let Ok(facts) = row.body.parse::<Facts>() else { return };
        // If this row shows that the peer has restarted, our connection may still point at its old
        // process: a host that loses power does not close its TCP connections. Send a probe now, so
        // that a dead connection is detected before real data is sent over it.
        let is_former = |link: &Link| *epoch > link.epoch && facts.instance != link.instance;
        if self.links.get(&node).is_some_and(is_former) {
            self.send_linked(node, Message::Ask);
        }
        if self.facts(node).is_some_and(|known| known.addresses != facts.addresses)
            && let Some(tried) = self.tries.get_mut(&node)
        {
            tried.hasten(now.ms);
        }
        let role = self.role(node);
        self.named(now, node, &facts.name);
        if self.view.liveness(node).is_none() && node != self.setup.id {
            self.out.push_back(Output::LivenessChange(node, crate::membership::Liveness::Alive));
        }
        if let Some(turned) = self.view.set_facts(node, facts, role, (*epoch, *seq), now.unix_ms) {
            self.turned(now, turned);
        }
        self.follow_abandonment(now, node);
    }

    /// Records a member's name, and raises an alarm if another member has the same name. Duplicates
    /// do not affect replication, which uses node ids, but they make CLI commands that take a node
    /// name ambiguous.
    fn named(&mut self, now: Now, node: NodeId, name: &str) {
        if self.facts(node).is_some_and(|facts| facts.name != name) {
            self.forget_names(node);
        }
        let hash = hash_of(name);
        let first = *self.names.entry(hash).or_insert(node);
        if first == node {
            return;
        }
        if self.facts(first).is_some_and(|facts| facts.name == name) {
            if self.facts(node).is_none_or(|facts| facts.name != name) {
                let text = format!(
                    "{first} and {node} are both called {name}: the node that took the name later will rename itself once it is running; until then, refer to them by id"
                );
                self.alarm(now, "name", text);
            }
        } else {
            self.names.insert(hash, node);
        }
    }

    /// Removes a renamed or departed node from the index of node names, and clears the
    /// duplicate-name alarms that mention it.
    pub(super) fn forget_names(&mut self, node: NodeId) {
        if let Some(name) = self.facts(node).map(|facts| facts.name.clone())
            && self.names.get(&hash_of(&name)) == Some(&node)
        {
            self.names.remove(&hash_of(&name));
            let next = self.view.peers().iter().find(|(other, peer)| **other != node && peer.facts.name == name);
            self.names.extend(next.map(|(next, _)| (hash_of(&name), *next)));
        }
        let id = node.to_string();
        self.alarms.retain(|alarm| alarm.kind != "name" || !alarm.text.contains(&id));
    }

    fn revoked(&mut self, now: Now, revocation: &Revocation) {
        let subject = revocation.subject;
        if subject == self.setup.id {
            if revocation.left && NodeId::of_key(&revocation.issuer) == subject {
                self.withdraw("this node has left the cluster".to_owned());
            } else {
                self.expel(now, "evicted", "this node was evicted from the cluster".to_owned());
            }
            return;
        }
        self.forget_names(subject);
        let gone = self.replica.evict(subject);
        self.forgotten(gone);
        self.forget_unconfirmed(|owner| owner == Some(subject));
        self.published.remove(&subject);
        if let Some(turned) = self.view.remove(subject) {
            self.turned(now, turned);
        }
        if self.links.remove(&subject).is_some() {
            self.notify_evicted(now, subject);
        }
    }
}
