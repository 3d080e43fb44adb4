//! The state machine of a mesh node. It maintains the replicated table and the member list,
//! broadcasts writes, and syncs with peers to recover missed writes (called "repair").
//!
//! [`Node`] consumes [`Input`]s and emits [`Output`]s. It is deterministic and does no I/O, so the
//! real network task and the simulator drive the same code.

mod audit;
mod catch_up;
pub mod event;
pub mod gossip;
pub mod links;
mod persist;
mod query;
pub mod rng;
pub mod rules;
mod workers;
pub mod write;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::id::NodeId;
use crate::membership::Role;
use crate::membership::view::{Verdict, View};
use crate::node::event::Alarm;
use crate::table::replica::QUARANTINE_MAX;
use crate::table::schema::SavedOn;
use crate::table::tombstone::ClosedPeriod;
use crate::table::{Body, Damage, Key, Position, Replica, Row, Rows, Table, Version, codec, rows};
use crate::wire::Message;
use links::Link;
use write::Pending;

pub use event::{Input, Now, Output, Setup};
pub use rng::Rng;
pub use write::{ACK_MS, OWED_MAX};

/// Average interval between anti-entropy rounds. In each round, a node compares the digest of its
/// replicated table with that of one connected peer.
pub const REPAIR_MS: u64 = 2_000;
/// Time for which outgoing rows are collected into one batch.
pub const BATCH_MS: u64 = 10;
/// Initial delay before a node that received new rows in a table sync starts syncing with further
/// peers to pass the rows on.
///
/// The delay doubles up to [`REPAIR_MS`] while syncs keep finding new rows. This avoids redundant
/// transfers during a large failure, when thousands of rows are already being broadcast.
pub const RIPPLE_MS: u64 = 50;
/// A node starts at most one table sync with a peer per this interval, with bursts of up to
/// [`COMPARES`]. More parallel syncs would only download the same rows repeatedly. A sync that
/// exceeds the limit is postponed.
pub const COMPARE_MS: u64 = 200;
/// Number of table syncs that may start back to back before the [`COMPARE_MS`] rate limit applies.
pub const COMPARES: u64 = 2;
/// Interval at which a node checks whether old deletion markers (tombstones) can be removed from
/// the replicated table.
pub const TOMBSTONES_MS: u64 = 10_000;
/// Delay before disconnecting an evicted peer, so that the eviction notice has time to reach it.
pub const PARTING_MS: u64 = 500;
/// Maximum amount by which this node raises its epoch (restart counter) on a peer's word.
///
/// After this node's disk is restored from a backup, peers remember a slightly higher epoch than
/// the node itself does, and the node catches up. A larger difference than this limit is rejected
/// as invalid.
pub const EPOCH_STEP_MAX: u64 = 1 << 20;
/// Maximum number of times that a process writes its descriptions again. An old disk image needs a
/// few. Two machines with one key would answer each other forever.
const REDESCRIPTIONS_MAX: u32 = 8;
/// Maximum number of alarms that a node keeps. At the limit, the node finds the kind of alarm with
/// the most entries and drops the oldest of them.
pub const ALARMS_MAX: usize = 64;
/// Clock skew to a peer above which an alarm is raised.
pub const CLOCK_ALARM_MS: i64 = 10_000;
/// Number of forced increases of this node's epoch (restart counter) within [`CLONE_WINDOW_MS`]
/// that show that another machine is running with this node's key.
///
/// A node increases its epoch whenever it finds data that another process has published under its
/// id. After a disk is restored from a backup, this happens only once. If it happens repeatedly,
/// the other process must still be running.
pub const CLONE_BUMPS: usize = 3;
/// Time window for detecting that another machine runs with this node's key; see [`CLONE_BUMPS`].
pub const CLONE_WINDOW_MS: u64 = 60_000;
/// Time that a node must be disconnected from all peers before it raises the `alone` alarm. The
/// delay avoids false alarms at startup and during short outages.
pub const ALONE_MS: u64 = 10_000;
/// Time for which a node's name is marked as newly chosen. This is long enough for the node to
/// notice that another member already has the name, and to rename itself.
pub const NAME_NEW_MS: u64 = 12_000;

/// The state machine of one mesh node.
#[derive(Debug, Clone)]
pub struct Node {
    setup: Setup,
    replica: Replica,
    view: View,
    links: BTreeMap<NodeId, Link>,
    tries: BTreeMap<NodeId, links::DialBackoff>,
    marks: BTreeMap<NodeId, u64>,
    recent: VecDeque<(u64, Position)>,
    changes: u64,
    roles: BTreeMap<NodeId, Role>,
    /// The time of issue of each certificate in the table.
    joined_ms: BTreeMap<NodeId, u64>,
    /// Maps the hash of each node name to the first member seen with that name, to detect duplicate
    /// names.
    names: BTreeMap<u64, NodeId>,
    /// The time from which this node's name counts as newly chosen for [`NAME_NEW_MS`]. It is reset
    /// to the current time while the node has no connections, because an isolated node cannot find
    /// out whether another node has the same name.
    named_ms: u64,
    published: BTreeMap<NodeId, Vec<ClosedPeriod>>,
    dropped: BTreeMap<u32, (u64, u64)>,
    /// The offline members that were last reported as blocking the garbage collection of
    /// tombstones. Used to avoid raising the same alarm twice.
    blockers: String,
    rng: Rng,
    out: VecDeque<Output>,
    unsaved: BTreeMap<Position, Option<Vec<u8>>>,
    batch: u64,
    durable: u64,
    is_writable: bool,
    /// Set while rows that were lost from the disk have not been fetched again.
    damage: Option<Damage>,
    /// True if the disk had no shared rows, apart from signed ones.
    started_empty: bool,
    /// See [`Node::is_behind`].
    is_behind: bool,
    /// The rows that are read but never sent. None of their keys is in `replica`.
    unconfirmed: Rows,
    /// The rows of other nodes that [`Node::save_copies`] has yet to save.
    unsaved_copies: BTreeSet<Position>,
    writes: BTreeMap<u64, Pending>,
    next_write: u64,
    next_ack: u64,
    owed: VecDeque<(u64, NodeId, u64)>,
    early: BTreeMap<NodeId, Vec<(NodeId, Vec<u8>)>>,
    /// Total number of rows in the `early` buffer. That buffer holds signed rows that cannot be
    /// verified until their signer's certificate arrives.
    early_rows: usize,
    certified: Vec<NodeId>,
    closing: Option<(u64, Vec<(u32, rows::Sum)>)>,
    /// The system time minus the monotonic time at the last input, in ms.
    boot_unix_ms: i64,
    /// The system time just after it was last set, or 0.
    clock_set_unix_ms: u64,
    beat_at: u64,
    repair_at: u64,
    ripple_at: Option<u64>,
    /// Current delay between receiving new rows in a table sync and syncing with further peers; see
    /// [`RIPPLE_MS`].
    ripple_wait: u64,
    /// State of the rate limiter for table syncs: the time from which a full burst is allowed
    /// again. See [`COMPARE_MS`].
    compare_at: u64,
    /// The last sync that the rate limiter has refused: the time to start it, and the peer.
    postponed: Option<(u64, NodeId)>,
    tombstones_at: u64,
    refute: bool,
    /// The last writes of this process to the tables that describe it.
    descriptions: BTreeMap<Key, Option<Body>>,
    /// True if peers may have the description of an earlier process instead.
    is_misdescribed: bool,
    /// The number of times that [`Node::describe_again`] has written the descriptions.
    redescriptions: u32,
    /// Peers that have been notified of their eviction, each with the time at which to disconnect
    /// it.
    parting: BTreeMap<NodeId, u64>,
    bumps: VecDeque<u64>,
    /// Temporarily banned peers, with the ban's expiry time and reason.
    barred: BTreeMap<NodeId, (u64, &'static str)>,
    expelled: bool,
    /// Set while this node is connected to no peer: (time at which the isolation began, whether the
    /// `alone` alarm has been raised).
    alone: Option<(u64, bool)>,
    /// Time of the most recent new connection.
    met_ms: u64,
    /// This node's reports about failed peers that the last cleanup pass found to be obsolete. The
    /// next pass deletes those that have not changed in the meantime.
    over: Vec<Row>,
    alarms: VecDeque<Alarm>,
    counters: BTreeMap<&'static str, u64>,
    audits: audit::Slots,
}

impl Node {
    /// Creates a node from the table rows stored on its disk. Rows that cannot be decoded are
    /// skipped and reported in an alarm.
    pub fn new(setup: Setup, disk: impl IntoIterator<Item = Vec<u8>>, now: Now) -> Self {
        let mut replica = Replica::new(setup.id, setup.facts.site.clone(), setup.epoch);
        let view = View::new(setup.id, setup.facts.site.clone());
        let mut unread = 0u64;
        let mut unconfirmed = Rows::default();
        let leaf = setup.chain.first().and_then(|bytes| crate::admission::Certificate::from_bytes(bytes).ok());
        let role = leaf.map_or(Role::Worker, |leaf| leaf.role);
        // A worker never sends the copies that it was handed, and a member tells it which are gone.
        let is_copied = |table: Table| table.is_saved_on(SavedOn::EveryDiskLater) && table.is_synced_with(role);
        for packed in disk {
            match codec::head(&packed) {
                Ok(head) if is_copied(head.table) && head.version.owner() != Some(setup.id) => {
                    unconfirmed.merge(&head, &packed);
                }
                _ => unread += u64::from(replica.load(&packed).is_err()),
            }
        }
        let started_empty =
            replica.rows().sums().all(|(class, _)| class.table().is_owned() || class.table().is_signed());
        let rng = Rng(setup.seed ^ setup.id.0);
        let mut node = Self {
            replica,
            view,
            links: BTreeMap::new(),
            tries: BTreeMap::new(),
            marks: BTreeMap::new(),
            recent: VecDeque::new(),
            changes: 0,
            roles: BTreeMap::new(),
            joined_ms: BTreeMap::new(),
            descriptions: BTreeMap::new(),
            is_misdescribed: false,
            redescriptions: 0,
            names: BTreeMap::new(),
            named_ms: now.ms,
            published: BTreeMap::new(),
            dropped: BTreeMap::new(),
            blockers: String::new(),
            rng,
            out: VecDeque::new(),
            unsaved: BTreeMap::new(),
            batch: 0,
            durable: 0,
            is_writable: true,
            damage: None,
            started_empty,
            is_behind: false,
            unconfirmed,
            unsaved_copies: BTreeSet::new(),
            writes: BTreeMap::new(),
            next_write: 0,
            next_ack: 0,
            owed: VecDeque::new(),
            early: BTreeMap::new(),
            early_rows: 0,
            certified: Vec::new(),
            closing: None,
            boot_unix_ms: now.boot_unix_ms(),
            clock_set_unix_ms: 0,
            beat_at: now.ms,
            repair_at: now.ms,
            ripple_at: None,
            ripple_wait: RIPPLE_MS,
            compare_at: 0,
            postponed: None,
            tombstones_at: now.ms,
            refute: false,
            parting: BTreeMap::new(),
            bumps: VecDeque::new(),
            barred: BTreeMap::new(),
            expelled: false,
            alone: None,
            met_ms: 0,
            over: Vec::new(),
            alarms: VecDeque::new(),
            counters: BTreeMap::new(),
            audits: audit::Slots::default(),
            setup,
        };
        for certificate in
            node.setup.chain.iter().filter_map(|bytes| crate::admission::Certificate::from_bytes(bytes).ok())
        {
            node.roles.insert(certificate.node(), certificate.role);
        }
        // Apply revocations first, so that evicted nodes never appear as members.
        for table in [Table::REVOKED, Table::CERTIFICATE, Table::NODE, Table::WATCH, Table::TOMBSTONES] {
            let rows: Vec<Row> = node.replica.rows().table(table).map(|(_, head)| head.to_row()).collect();
            for row in rows {
                node.learn(now, &row);
            }
        }
        node.setup.facts.horizon = node.facts(node.setup.id).map(|facts| facts.horizon).unwrap_or_default();
        node.is_behind = !node.is_only_member();
        node.audits = node.audit_slots();
        if unread > 0 {
            node.alarm(
                now,
                "store",
                format!("{unread} rows on this disk cannot be read; they will be fetched from peers"),
            );
        }
        node.out.retain(|output| matches!(output, Output::Alarm(_) | Output::Expelled(_) | Output::Epoch(_)));
        node.introduce(now);
        node.skip_courtesy(now);
        node.rng.0 ^= now.ms;
        node.repair_at = now.ms + node.rng.below(REPAIR_MS);
        node.flush_store();
        node
    }

    /// Publishes this node's certificate chain and self-description in the replicated table.
    fn introduce(&mut self, now: Now) {
        self.publish_chain(now, self.setup.chain.clone());
        self.write_facts(now);
    }

    /// Writes the certificates of a verified chain to the replicated table.
    fn publish_chain(&mut self, now: Now, chain: Vec<Vec<u8>>) {
        // Publish the chain from the root downwards, because peers need an issuer's certificate to
        // verify the certificates that it signed.
        for bytes in chain.into_iter().rev() {
            let Ok(certificate) = crate::admission::Certificate::from_bytes(&bytes) else { continue };
            let key = Key::global(Table::CERTIFICATE, certificate.node().to_string());
            let held = self.replica.rows().get(&key);
            // Peers do not let a worker overwrite a certificate. A worker therefore publishes a
            // certificate only if the table does not contain it yet.
            let may = held.is_none() || self.role(self.setup.id).is_trusted();
            if may && held.is_none_or(|row| row.body.0 != bytes) {
                let _ = self.put(now, key, Some(Body(bytes)));
            }
        }
    }

    /// Publishes a new version of this node's self-description. The new version proves that the
    /// node is alive, so it also invalidates earlier failure reports about the node.
    fn write_facts(&mut self, now: Now) {
        let body = Body::json(&self.setup.facts).expect("facts are plain data with text keys");
        let key = Key::owned(Table::NODE, self.setup.id, "");
        if let Err(refusal) = self.put(now, key, Some(body)) {
            self.alarm(now, "node-row", format!("this node's own row cannot be written: {refusal}"));
        }
    }

    /// Writes the descriptions of this process again. After a return to an old disk image, the rows
    /// written since that image have a higher epoch than the first rows of this process.
    fn describe_again(&mut self, now: Now) {
        if self.redescriptions < REDESCRIPTIONS_MAX {
            self.redescriptions += 1;
            for (key, body) in self.descriptions.clone() {
                // Each of these writes has succeeded before, so only a second deletion fails.
                let _ = self.put(now, key, body);
            }
        }
    }

    /// Renames this node. The explanation `why` is shown to the operator as an alarm.
    pub fn rename(&mut self, now: Now, name: &str, why: &str) {
        name.clone_into(&mut self.setup.facts.name);
        (self.setup.facts.name_is_new, self.named_ms) = (true, now.ms);
        self.write_facts(now);
        self.alarm(now, "name", why.to_owned());
        self.flush_store();
    }

    /// Marks this node's name as established once the node has used it for [`NAME_NEW_MS`] while
    /// connected to the cluster.
    fn settle_name(&mut self, now: Now) {
        if self.alone.is_some() {
            self.named_ms = now.ms;
        }
        if self.setup.facts.name_is_new && now.ms >= self.named_ms + NAME_NEW_MS {
            self.setup.facts.name_is_new = false;
            self.write_facts(now);
        }
    }

    /// Raises the `alone` alarm when this node has had no peer connection for [`ALONE_MS`], and
    /// clears the alarm when a peer connects.
    fn check_isolation(&mut self, now: Now) {
        let others = self.view.peers().len().saturating_sub(1);
        if others == 0 || self.links.values().any(|link| link.admitted) {
            if let Some((_, has_warned)) = self.alone.take() {
                // This node has just reconnected after being cut off from all peers. Dials that
                // failed in that time do not show a problem with any particular peer, so reset the
                // timers that measure how long each peer has been unreachable.
                self.tries.values_mut().for_each(|tried| tried.begin_anew(now.ms));
                if has_warned {
                    self.alarms.retain(|alarm| alarm.kind != "alone");
                }
            }
            return;
        }
        let (since, has_warned) = *self.alone.get_or_insert((now.ms, false));
        if !has_warned && now.ms >= since + ALONE_MS {
            self.alone = Some((since, true));
            let why = if self.met_ms >= since {
                "is linked with this node, though some answer and close the connection at once: its key is in use on another machine too, or it was evicted; `shoal mesh status` on one of them shows which"
            } else {
                "can be reached: this host's network is down, or all others are"
            };
            let text = format!("no other member {why}; writes stay on this node until a member is reachable");
            self.alarm(now, "alone", text);
        }
    }

    /// Returns the slots that this node's stored audit entries occupy.
    fn audit_slots(&self) -> audit::Slots {
        let order = |row: &Row| match row.version {
            Version::Owned { epoch, seq, .. } => (epoch, seq),
            Version::Shared { .. } => (0, 0),
        };
        let mut rows = self.own_rows(Table::AUDIT);
        rows.sort_by_key(order);
        let mut slots = audit::Slots::default();
        for row in rows {
            let Ok(slot) = row.key.rest().parse::<usize>() else { continue };
            let body: serde_json::Value = row.body.parse().unwrap_or_default();
            slots.occupy(slot, body["who"].as_str().unwrap_or_default());
        }
        slots
    }

    /// Marks a row as unparsable and raises an alarm.
    pub fn quarantine(&mut self, now: Now, key: Key, reason: String) {
        // The list is bounded, and a worker must not push the rows of members out of it.
        let is_of_worker = key.table.is_owned() && key.owner().is_some_and(|owner| self.is_worker(owner));
        if is_of_worker && self.replica.quarantined().count() >= QUARANTINE_MAX / 2 {
            return;
        }
        self.alarm(
            now,
            "quarantine",
            format!("row {key} is not understood ({reason}); its writer runs another version or has a fault"),
        );
        self.replica.quarantine(key, reason);
    }

    /// Returns the next I/O action that the caller must perform for this state machine, if any.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.out.pop_front()
    }

    /// Returns the deadline for the next call of [`Node::handle`] with [`Input::Tick`].
    #[must_use]
    pub fn poll_timeout(&self) -> u64 {
        let flush = self.links.values().filter_map(|link| link.flush_at).min();
        // Ignore the deadlines of writes that are not on the local disk yet. Such writes cannot
        // time out, so waking up for them would cause a busy loop.
        let write = self.writes.values().filter(|pending| pending.stored).map(|pending| pending.until_ms).min();
        let parting = self.parting.values().min().copied();
        [
            Some(self.view.due_ms().unwrap_or(0)),
            flush,
            write,
            parting,
            self.ripple_at,
            self.postponed.map(|(at, _)| at),
            Some(self.repair_at),
            Some(self.beat_at),
        ]
        .into_iter()
        .flatten()
        .min()
        .unwrap_or(0)
    }

    /// Processes one input. Collect the resulting actions with [`Node::poll_output`].
    pub fn handle(&mut self, now: Now, input: Input) {
        if self.expelled {
            return;
        }
        self.follow_clock(now);
        match input {
            Input::Tick => self.tick(now),
            Input::Connected(peer) => self.connected(now, peer),
            Input::Disconnected(peer) => self.disconnected(now, peer),
            Input::DialFailed { peer, refused } => {
                if refused {
                    self.view.refused(peer);
                }
            }
            Input::Message(peer, message) => self.message(now, peer, message),
            Input::Bad(peer, reason) => self.bad(now, peer, &reason),
            Input::KeyInUse(peer) => self.key_in_use(now, peer),
            Input::Durable(batch) => self.durable = self.durable.max(batch),
            Input::Writable(is_writable) => self.is_writable = is_writable,
            Input::Addresses(addresses) => {
                if self.setup.facts.addresses != addresses {
                    self.setup.facts.addresses = addresses;
                    self.write_facts(now);
                }
            }
        }
        if std::mem::take(&mut self.is_misdescribed) {
            self.describe_again(now);
        }
        // If the input changed the membership, update the rings along which broadcasts are
        // forwarded. Doing so now ensures that the next broadcast reaches a member that has just
        // joined.
        if self.view.refresh(now.ms) {
            if !self.view.is_crowded() {
                self.reconsider(now);
            }
            self.keep_links(now);
        }
        self.settle(now);
        self.flush_store();
    }

    fn tick(&mut self, now: Now) {
        if self.view.due_ms().is_none_or(|due| now.ms >= due) {
            let judgement = self.view.tick(now.ms);
            if judgement.stalled {
                self.count("stalls", 1);
            }
            for subject in judgement.missing {
                self.drop_silent(now, subject);
            }
            for (subject, verdict, of) in judgement.write {
                self.say(now, subject, verdict, of);
            }
            for subject in judgement.ask {
                self.send_linked(subject, Message::Ask);
            }
            if std::mem::take(&mut self.refute) {
                self.write_facts(now);
            }
            self.reconsider(now);
            self.keep_links(now);
        }
        if now.ms >= self.beat_at {
            self.beat(now);
        }
        self.flush_pushes(now);
        if now.ms >= self.repair_at {
            self.repair_at = self.next_repair(now);
            let linked: Vec<NodeId> = self.linked().collect();
            if !linked.is_empty() {
                let peer = linked[self.rng.index(linked.len())];
                self.send_root(peer);
            }
        }
        if self.ripple_at.is_some_and(|at| now.ms >= at) {
            self.ripple_at = None;
            self.ripple_wait = text::backoff::doubled(self.ripple_wait, 1, REPAIR_MS);
            self.ripple();
        }
        if let Some((_, peer)) = self.postponed.take_if(|(at, _)| now.ms >= *at) {
            self.send_root(peer);
        }
        self.part(now);
        self.check_isolation(now);
        self.review_catch_up(now);
        if now.ms >= self.tombstones_at {
            self.tombstones_at = now.ms + TOMBSTONES_MS;
            self.forget_tombstones(now);
            self.forget_verdicts(now);
            self.settle_name(now);
            self.save_copies();
        }
    }

    /// Returns the time of the next periodic table sync with a peer, with random jitter.
    fn next_repair(&mut self, now: Now) -> u64 {
        now.ms + REPAIR_MS * 3 / 4 + self.rng.below(REPAIR_MS / 2)
    }

    /// Publishes this node's report on the liveness of the monitored peer `subject`.
    fn say(&mut self, now: Now, subject: NodeId, verdict: Verdict, of: (u64, u64)) {
        let key = Key::owned(Table::WATCH, self.setup.id, &subject.to_string());
        // If the peer is fine again, delete the report (`body` is `None`). Storing a `Fine` report
        // would leave a row that has to be cleaned up later.
        let body = (verdict > Verdict::Fine).then(|| crate::membership::view::watch_body(verdict, of));
        let _ = self.put(now, key, body);
        self.count("verdicts", 1);
    }

    fn reconsider(&mut self, now: Now) {
        for turned in self.view.reconsider(now.unix_ms) {
            self.turned(now, turned);
        }
    }

    fn alarm(&mut self, now: Now, kind: &str, text: String) {
        // Suppress identical alarms for a minute.
        if self.alarms.iter().rev().any(|old| old.kind == kind && old.text == text && old.at_ms + 60_000 > now.unix_ms)
        {
            return;
        }
        if self.alarms.len() >= ALARMS_MAX {
            // To stay within the limit, find the most frequent kind of alarm and drop its oldest
            // entry. Dropping the oldest alarm of any kind would let an attacker push out important
            // alarms by triggering many harmless ones, such as rejected connections.
            let alike = |alarm: &Alarm| self.alarms.iter().filter(|other| other.kind == alarm.kind).count();
            let highest = self.alarms.iter().map(alike).max();
            let oldest = self.alarms.iter().position(|alarm| Some(alike(alarm)) == highest);
            if let Some(at) = oldest {
                self.alarms.remove(at);
            }
        }
        let alarm = Alarm { at_ms: now.unix_ms, kind: kind.to_owned(), text };
        self.alarms.push_back(alarm.clone());
        self.out.push_back(Output::Alarm(alarm));
        self.count("alarms", 1);
    }

    fn count(&mut self, name: &'static str, by: u64) {
        *self.counters.entry(name).or_default() += by;
    }

    fn expel(&mut self, now: Now, kind: &str, why: String) {
        self.alarm(now, kind, why.clone());
        self.withdraw(why);
    }

    fn withdraw(&mut self, why: String) {
        let peers: Vec<NodeId> = self.links.keys().copied().collect();
        for peer in peers {
            self.out.push_back(Output::Hangup(peer, why.clone()));
        }
        self.links.clear();
        self.expelled = true;
        self.out.push_back(Output::Expelled(why));
    }
}

#[cfg(test)]
mod tests;
