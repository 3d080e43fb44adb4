//! Handles replication messages from authenticated peers: broadcasts of table rows, anti-entropy
//! syncs and write acknowledgements. Every received row passes through [`Node::absorb`].

use super::links::{AWAITED_ACKS_MAX, EARLY_MAX, MARKS_MAX, Part};
use super::rules::Fit;
use super::{BATCH_MS, COMPARE_MS, COMPARES, Node, Now, OWED_MAX, Output, RIPPLE_MS};
use crate::id::NodeId;
use crate::membership::{Role, ring};
use crate::sync::{self, Extent};
use crate::table::rows::Class;
use crate::table::{Position, Refusal, Sum, codec};
use crate::wire::{BATCH_MAX, Message};

/// After a node receives new rows in a table sync, it syncs with this many random peers to pass
/// them on. This spreads the rows through the cluster without causing a message storm.
pub const RIPPLE_LINKS: usize = 6;
/// Maximum number of recently changed rows sent proactively to a peer that reconnects.
pub const CATCH_UP_MAX: usize = 4_096;
/// Number of candidates that are considered when forwarding a broadcast to another site (such as a
/// datacenter). The broadcast is sent to the first candidate that this node is connected to.
const GATES: usize = 4;

/// The outcome of receiving a row from a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReceiveOutcome {
    /// The row changed the table.
    New,
    /// The table already has this row or a newer one.
    Known,
    /// The row is signed by a node whose certificate has not arrived yet, so it is buffered until
    /// it can be verified.
    Early,
    /// The peer is not allowed to send this row. It is neither stored nor forwarded.
    Ignored,
}

impl Node {
    pub(super) fn message(&mut self, now: Now, peer: NodeId, message: Message) {
        if self.floods(now, peer, &message) {
            return;
        }
        if let Message::Hello(hello) = message {
            self.hello(now, peer, hello);
            return;
        }
        let Some(link) = self.links.get_mut(&peer) else { return };
        if !link.admitted {
            // The peer has not authenticated yet, so buffer its messages for later. Keep only small
            // ones, to bound memory use. The periodic table sync recovers any data dropped here.
            let small = matches!(
                message,
                Message::Beat(_) | Message::Ask | Message::Alive | Message::Stored(_) | Message::Root(..)
            );
            if small && link.early.len() < EARLY_MAX {
                link.early.push(message);
            }
            self.count("unadmitted_messages", 1);
            return;
        }
        link.heard_ms = now.ms;
        let extent = self.extent(peer);
        if let Some((subject, verdict, of)) = self.view.record_message(peer, now.ms) {
            self.say(now, subject, verdict, of);
        }
        match message {
            Message::Beat(beat) => self.beat_arrived(now, peer, beat),
            Message::Ask => self.send_beat(now, peer, true),
            Message::Push { until, ack, rows } => self.pushed(now, peer, until, ack, &rows),
            Message::Stored(ack) => {
                // The peer has stored the rows of one `Push` message. Count a confirmation for the
                // writes in that message only. Earlier messages may have been dropped, so their
                // writes remain unconfirmed.
                let writes =
                    self.links.get_mut(&peer).and_then(|link| link.awaited_acks.remove(&ack)).unwrap_or_default();
                for write in writes {
                    if let Some(pending) = self.writes.get_mut(&write) {
                        pending.confirmed += usize::from(pending.awaited.remove(&peer));
                    }
                }
            }
            Message::Root(global, site) => {
                self.report_to(peer);
                self.root_arrived(now, peer, global, site, extent);
            }
            Message::Sums(sums) => {
                self.report_to(peer);
                let answers = sync::on_sums(self.replica.rows(), &sums, extent);
                self.answer(peer, answers);
                self.compare_sums(now, peer, &sums);
            }
            Message::Spans(spans) => {
                let answers = sync::on_spans(self.replica.rows(), &spans, extent);
                self.forget_offered(now, peer, &answers);
                self.answer(peer, answers);
            }
            Message::Want(wants) => {
                let answers = sync::on_want(self.replica.rows(), &wants, extent);
                self.forget_offered(now, peer, &answers);
                self.answer(peer, answers);
            }
            Message::Rows(rows) => {
                let mut news = false;
                for packed in &rows {
                    news |= self.absorb(now, peer, packed) == Ok(ReceiveOutcome::New);
                }
                if news {
                    self.count("rows_repaired", rows.len() as u64);
                    self.ripple_at.get_or_insert(now.ms + self.ripple_wait);
                }
            }
            Message::Hello(_) | Message::Alive => {}
            Message::Unknown(_) => self.count("unknown_messages", 1),
        }
    }

    /// Returns the part of the table that this node exchanges with `peer`.
    fn extent(&self, peer: NodeId) -> Extent {
        Extent {
            same_site: self.links.get(&peer).is_some_and(|link| link.same_site),
            role: self.role(peer).min(self.role(self.setup.id)),
        }
    }

    /// Returns `true` if the role of `node` allows it to have this row.
    pub(super) fn may_hold(&self, node: NodeId, packed: &[u8]) -> bool {
        let role = self.role(node);
        role.is_trusted() || codec::head(packed).is_ok_and(|head| head.table.is_synced_with(role))
    }

    pub(super) fn answer(&mut self, peer: NodeId, answers: Vec<Message>) {
        for answer in answers {
            self.out.push_back(Output::Send(peer, answer));
        }
    }

    /// Merges an encoded row from a peer into the replicated table. If the row is a certificate,
    /// also merges the buffered rows that could not be verified without it.
    pub(super) fn absorb(&mut self, now: Now, peer: NodeId, packed: &[u8]) -> Result<ReceiveOutcome, Refusal> {
        let taken = self.absorb_one(now, peer, packed);
        while let Some(node) = self.certified.pop() {
            let early = self.early.remove(&node).unwrap_or_default();
            self.early_rows -= early.len();
            for (peer, packed) in early {
                // Ignore errors from these previously buffered rows, because the return value
                // describes only the row that the caller passed in. `absorb_one` already reports
                // rejected rows.
                let _ = self.absorb_one(now, peer, &packed);
            }
        }
        taken
    }

    fn absorb_one(&mut self, now: Now, peer: NodeId, packed: &[u8]) -> Result<ReceiveOutcome, Refusal> {
        if !self.may_send(peer, packed) || !self.may_hold(self.setup.id, packed) {
            self.count("rows_ignored", 1);
            return Ok(ReceiveOutcome::Ignored);
        }
        // Skip validation if the table already holds exactly this row, because it was validated
        // when it first arrived.
        if self.replica.rows().holds(packed) {
            return Ok(ReceiveOutcome::Known);
        }
        let taken = match self.admissible(now, packed) {
            Ok(Fit::Yes) => self.replica.merge(packed),
            Ok(Fit::Ignored) => Ok(Vec::new()),
            Ok(Fit::Early(issuer)) => {
                self.keep_early(issuer, peer, packed);
                return Ok(ReceiveOutcome::Early);
            }
            Err(refusal) => Err(refusal),
        };
        match taken {
            Ok(stand) => {
                for row in &stand {
                    self.stands(now, row);
                }
                self.count("merges", 1);
                Ok(if stand.is_empty() { ReceiveOutcome::Known } else { ReceiveOutcome::New })
            }
            Err(refusal) => {
                self.count("rows_refused", 1);
                // It is normal for rows to keep arriving for a while after their writer was
                // evicted, or after a node has changed its site.
                if !matches!(refusal, Refusal::Writer { .. } | Refusal::WrongSite { .. }) {
                    self.alarm(now, "refused-row", format!("node {peer} sent a row that was refused: {refusal}"));
                }
                Err(refusal)
            }
        }
    }

    fn pushed(&mut self, now: Now, peer: NodeId, until: NodeId, ack: u64, rows: &[Vec<u8>]) {
        let me = self.setup.id;
        let arc = self.view.rings().arc(&self.setup.facts.site, me, until);
        let mut parts = match self.role(me) {
            // A worker forwards nothing, because its peers would ignore these rows.
            Role::Worker => Vec::new(),
            Role::Member | Role::Operator => {
                ring::split(&arc, until, self.view.rings().fan(), |node| self.is_linked(node))
            }
        };
        parts.extend(self.leaves(peer));
        let is_worker = self.is_worker(peer);
        let mut whole = true;
        for packed in rows {
            let taken = self.absorb(now, peer, packed);
            whole &= matches!(taken, Ok(ReceiveOutcome::New | ReceiveOutcome::Known));
            // Decide whether to forward the row to other peers. If the sender is a worker, forward
            // the row only if this node has just validated and stored it. The other peers would
            // apply this node's permissions to a forwarded row, so an unchecked row would let the
            // sender bypass the limits of its role.
            let goes_on = match taken {
                Ok(ReceiveOutcome::New) => true,
                Ok(ReceiveOutcome::Known | ReceiveOutcome::Early) => !is_worker,
                Ok(ReceiveOutcome::Ignored) | Err(_) => false,
            };
            if !goes_on {
                continue;
            }
            for (child, until) in &parts {
                self.queue_push(now, *child, *until, packed.clone(), 0);
            }
        }
        // If the sender asked for an acknowledgement and all its rows were accepted, queue the
        // acknowledgement. It is sent once the rows are on disk.
        if ack > 0 && whole {
            let batch = self.batch + u64::from(!self.unsaved.is_empty());
            if self.owed.len() >= OWED_MAX {
                self.owed.pop_front();
            }
            self.owed.push_back((batch, peer, ack));
        }
    }

    /// Returns `true` if `peer` is allowed to send this table row.
    ///
    /// Members may send any row. For workers, see [`Node::may_worker_send`].
    fn may_send(&self, peer: NodeId, packed: &[u8]) -> bool {
        !self.is_worker(peer) || codec::head(packed).is_ok_and(|head| self.may_worker_send(peer, &head))
    }

    /// Returns the connected workers to which this node forwards broadcasts, except `but`.
    fn leaves(&self, but: NodeId) -> Vec<(NodeId, NodeId)> {
        let leaves = self.view.leaves().iter().copied();
        leaves.filter(|leaf| *leaf != but && self.is_linked(*leaf)).map(|leaf| (leaf, leaf)).collect()
    }

    /// Broadcasts a locally written row. Returns the peers that are asked to acknowledge it.
    pub(super) fn broadcast(&mut self, now: Now, packed: &[u8], ack: u64) -> Vec<NodeId> {
        let me = self.setup.id;
        let sited = codec::head(packed).is_ok_and(|head| head.site.is_some());
        let site = self.setup.facts.site.clone();
        let arc = self.view.rings().arc(&site, me, me);
        let mut parts = ring::split(&arc, me, self.view.rings().fan(), |node| self.is_linked(node));
        if !sited {
            let rings = self.view.rings();
            for other in rings.sites().filter(|other| **other != site) {
                let gate = rings.gates(other, me).take(GATES).find(|gate| self.is_linked(*gate));
                parts.extend(gate.map(|gate| (gate, gate)));
            }
        }
        parts.extend(self.leaves(me));
        parts.retain(|(child, _)| self.may_hold(*child, packed));
        // Number of peers asked to acknowledge the write. Only two acknowledgements are needed, but
        // some peers may be slow or down.
        const ACKS_WANTED: usize = 4;
        let children = parts.iter().map(|(child, _)| *child).filter(|child| self.role(*child) != Role::Worker);
        let confirming: Vec<NodeId> = children.take(ACKS_WANTED).collect();
        for (child, until) in parts {
            self.queue_push(now, child, until, packed.to_vec(), if confirming.contains(&child) { ack } else { 0 });
        }
        confirming
    }

    fn queue_push(&mut self, now: Now, child: NodeId, until: NodeId, packed: Vec<u8>, ack: u64) {
        let Some(link) = self.links.get(&child).filter(|_| self.may_hold(child, packed.as_slice())) else { return };
        // A member also serves the workers of sites that have no member.
        if !link.same_site && codec::head(&packed).is_ok_and(|head| head.site.is_some()) {
            return;
        }
        let bytes = packed.len() + 8;
        // Send the rows already queued for this peer first, because adding this row could make the
        // message exceed the maximum frame size.
        if link.push_bytes > 0 && link.push_bytes + bytes > BATCH_MAX {
            self.flush_link(child);
        }
        let Some(link) = self.links.get_mut(&child) else { return };
        link.push_bytes += bytes;
        let part = link.pushes.entry(until).or_default();
        part.rows.push(packed);
        if ack > 0 {
            part.writes.push(ack);
        }
        link.flush_at.get_or_insert(now.ms + BATCH_MS);
        if link.push_bytes >= BATCH_MAX {
            self.flush_link(child);
        }
        self.count("payload_sends", 1);
    }

    fn flush_link(&mut self, peer: NodeId) {
        let Some(link) = self.links.get_mut(&peer) else { return };
        link.flush_at = None;
        link.push_bytes = 0;
        for (until, Part { rows, writes }) in std::mem::take(&mut link.pushes) {
            let mut ack = 0;
            if !writes.is_empty() {
                self.next_ack += 1;
                ack = self.next_ack;
                if link.awaited_acks.len() >= AWAITED_ACKS_MAX {
                    link.awaited_acks.pop_first();
                }
                link.awaited_acks.insert(ack, writes);
            }
            self.out.push_back(Output::Send(peer, Message::Push { until, ack, rows }));
        }
    }

    pub(super) fn flush_pushes(&mut self, now: Now) {
        let due: Vec<NodeId> = self
            .links
            .iter()
            .filter(|(_, link)| link.flush_at.is_some_and(|at| now.ms >= at))
            .map(|(peer, _)| *peer)
            .collect();
        for peer in due {
            self.flush_link(peer);
        }
    }

    pub(super) fn send_root(&mut self, peer: NodeId) {
        // A peer does not answer a digest that equals its own, but a node that is behind or
        // damaged needs to hear that. An empty digest always gets the peer's sums.
        let root = match (self.is_behind || self.damage.is_some()) && self.role(peer).is_trusted() {
            true => Message::Root(Sum::default(), Sum::default()),
            false => sync::root(self.replica.rows(), self.extent(peer)),
        };
        self.count("repair_rounds", 1);
        self.send_linked(peer, root);
    }

    pub(super) fn ripple(&mut self) {
        let mut linked: Vec<NodeId> = self.linked().collect();
        for _ in 0..RIPPLE_LINKS {
            if linked.is_empty() {
                break;
            }
            let peer = linked.swap_remove(self.rng.index(linked.len()));
            self.send_root(peer);
        }
    }

    fn root_arrived(&mut self, now: Now, peer: NodeId, global: Sum, site: Sum, extent: Extent) {
        let Some(sums) = sync::on_root(self.replica.rows(), global, site, extent) else {
            let changes = self.changes;
            if self.marks.len() >= MARKS_MAX && !self.marks.contains_key(&peer) {
                self.marks.pop_first();
            }
            self.marks.insert(peer, changes);
            if let Some(link) = self.links.get_mut(&peer) {
                link.catch_up = None;
                link.offered.clear();
            }
            self.ripple_wait = RIPPLE_MS;
            self.forget_unknown_nodes(now, peer);
            self.caught_up(now, peer);
            return;
        };
        let free_at = self.compare_at.saturating_sub((COMPARES - 1) * COMPARE_MS);
        if now.ms < free_at {
            // One postponed sync must not become several, or a busy mesh would keep itself busy.
            self.postponed = Some((free_at, peer));
            return;
        }
        self.compare_at = self.compare_at.max(now.ms) + COMPARE_MS;
        // A peer that has just reconnected usually lacks only the rows that changed since it was
        // last in sync with this node. Send those rows directly, then start a new table sync to
        // find any remaining differences.
        let since = self.links.get_mut(&peer).and_then(|link| link.catch_up.take());
        if let Some(since) = since
            && let Some(positions) = self.changed_since(since)
        {
            let answers =
                sync::pack(self.replica.rows(), positions.into_iter().filter(|at| extent.covers(Class::at(*at))));
            self.answer(peer, answers);
            self.send_root(peer);
            let _ = now;
            return;
        }
        self.out.push_back(Output::Send(peer, sums));
    }

    /// Returns the table positions of the rows that changed after the local change counter had the
    /// value `since`. Returns `None` if the change history does not go back that far, or if more
    /// than [`CATCH_UP_MAX`] rows changed.
    fn changed_since(&self, since: u64) -> Option<Vec<Position>> {
        let oldest = self.recent.front().map_or(self.changes + 1, |(change, _)| *change);
        if since + 1 < oldest {
            return None;
        }
        let mut positions: Vec<Position> =
            self.recent.iter().filter(|(change, _)| *change > since).map(|(_, at)| *at).collect();
        positions.sort_unstable();
        positions.dedup();
        (positions.len() <= CATCH_UP_MAX).then_some(positions)
    }
}
