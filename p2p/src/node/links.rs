//! Manages the connections ("links") to peers: dialling, the `Hello` handshake, heartbeats and rate
//! limits.

use std::collections::BTreeMap;

use super::{CLOCK_ALARM_MS, CLONE_BUMPS, CLONE_WINDOW_MS, EPOCH_STEP_MAX, Node, Now, Output, PARTING_MS};
use crate::admission::{Certificate, check_chain};
use crate::id::NodeId;
use crate::membership::Liveness;
use crate::membership::ring::FULL_MESH_MAX;
use crate::table::row::Version;
use crate::table::{Key, Table, codec, rows};
use crate::wire::{Beat, Hello, Message};

/// First wait after a failed dial; doubles up to [`DIAL_MAX_MS`].
pub const DIAL_MIN_MS: u64 = 500;
/// Maximum delay between dials. It bounds the time to notice that a partition has healed.
pub const DIAL_MAX_MS: u64 = 1_600;
/// When two nodes need a connection, the one with the higher id waits this long before dialling.
/// This keeps them from dialling each other simultaneously.
pub const DIAL_COURTESY_MS: u64 = 1_500;
/// Delay before dialling a peer that is needed only for forwarding broadcasts in a large cluster.
/// The choice of these peers changes whenever a node joins or leaves, so waiting avoids short-lived
/// connections.
pub const SETTLE_MS: u64 = 1_000;
/// If dials to a peer keep failing for this long although the cluster considers it alive, this node
/// concludes that it cannot reach the peer directly.
pub const UNREACHED_MS: u64 = 12_000;
/// The same time after a connection has fallen silent while the other nodes still hear the peer.
const LINK_BROKEN_MS: u64 = 1_000;
/// A new connection is closed if the peer does not send its `Hello` handshake message within this
/// time.
pub const HELLO_MS: u64 = 3_000;
/// The number of times that a known member is greeted again in place of that. It is likely to be
/// busy, and a new connection would add to its work.
const HELLOS_AGAIN_MAX: u8 = 4;
/// A process with a link of this age keeps its key when a clone appears.
const ESTABLISHED_MS: u64 = 10_000;
/// Number of malformed messages after which a peer is disconnected.
pub const BAD_MAX: u32 = 8;
/// Messages per second above which a peer is disconnected. A thousand nodes writing at full rate
/// stay far below this.
pub const FLOOD_MAX: u32 = 20_000;
/// One `Hello` handshake message counts as this many messages towards the rate limit [`FLOOD_MAX`],
/// because verifying its signatures is expensive.
const HELLO_WEIGHT: u32 = 1_000;
/// Number of heartbeats between measurements of round-trip time and clock offset.
pub const MEASURE_EVERY: u64 = 16;
/// A clock offset above this is measured again, also on a link without heartbeats. It is half of
/// the offset that raises a condition.
const OFFSET_USUAL_MS: i64 = 500;
/// Number of recent table changes that a node remembers. When a peer reconnects, the node uses this
/// history to send only the rows that the peer missed.
pub const RECENT_MAX: usize = 8_192;
/// Maximum number of peers for which this node remembers when their copy of the table last matched
/// its own.
pub const MARKS_MAX: usize = 256;

/// The connection to a peer that is reported as failed is closed if nothing has arrived on it for
/// this long.
pub const SILENT_MS: u64 = 3_000;
/// Maximum number of messages buffered per connection until the peer has authenticated with its
/// `Hello` message.
pub const EARLY_MAX: usize = 32;

/// Maximum number of times that a node answers a repeated `Hello` on one connection. The answer is
/// itself a `Hello`, so without a limit two nodes would answer each other forever.
pub const GREETED_MAX: u8 = 3;

/// Maximum number of unacknowledged `Push` messages tracked per connection. Above this limit the
/// oldest is forgotten, so the writes in it may be reported as stored only locally.
pub const AWAITED_ACKS_MAX: usize = 4_096;

/// The contents of one outgoing `Push` message: the encoded table rows, and the ids of the local
/// writes that wait for the peer to acknowledge the message.
#[derive(Debug, Clone, Default)]
pub struct Part {
    pub(super) rows: Vec<Vec<u8>>,
    pub(super) writes: Vec<u64>,
}

/// The state of an open connection to a peer.
#[derive(Debug, Clone, Default)]
pub struct Link {
    /// `true` once the peer has presented a valid certificate for this cluster.
    pub admitted: bool,
    pub same_site: bool,
    pub(super) since_ms: u64,
    /// The time until which the peer may stay without a certificate.
    hello_until_ms: u64,
    /// See [`HELLOS_AGAIN_MAX`].
    hellos_again: u8,
    pub(super) heard_ms: u64,
    pub(super) instance: u64,
    /// The peer's epoch (restart counter) as sent in the handshake. It can be newer than the value
    /// in the replicated table.
    pub(super) epoch: u64,
    /// Set when a second process connects with this peer's key. Holds the random id of the first
    /// process and the Unix time in milliseconds of the second process's handshake.
    ///
    /// If the first process still sends heartbeats after that time, the peer has not restarted: its
    /// key is in use on two machines.
    pub(super) former: Option<(u64, u64)>,
    /// The value of `same_site` for the first process.
    former_same_site: bool,
    /// The random id of the second process, once the first has proved to be running.
    refused: Option<u64>,
    pub(super) their_ms: Option<(u64, u64)>,
    pub(super) rtt_ms: Option<u64>,
    pub(super) offset_ms: Option<i64>,
    pub(super) pushes: BTreeMap<NodeId, Part>,
    pub(super) push_bytes: usize,
    /// Maps the acknowledgement number of each unacknowledged `Push` message to the ids of the
    /// local writes that it carries.
    pub(super) awaited_acks: BTreeMap<u64, Vec<u64>>,
    pub(super) flush_at: Option<u64>,
    /// The value of the local change counter when this peer was last in sync with this node. After
    /// a reconnect, the rows changed since then are sent to the peer and this field is cleared.
    pub(super) catch_up: Option<u64>,
    /// Messages buffered until the peer's `Hello` handshake arrives. They can overtake the `Hello`
    /// because they travel on other streams.
    pub(super) early: Vec<Message>,
    /// Number of times that this node has answered a repeated `Hello` message on this connection;
    /// see [`GREETED_MAX`].
    greeted: u8,
    /// `true` if this node did not know the peer when it sent its `Hello`, but was still fetching
    /// the table.
    was_unfetched: bool,
    /// `true` once this node, a worker, has sent the peer all its rows.
    pub(super) has_reported: bool,
    /// The checksums of the rows of other nodes that this node, a worker, has offered to the peer
    /// in syncs, each with the time of the first offer.
    pub(super) offered: BTreeMap<u64, u64>,
    bad: u32,
    window_ms: u64,
    window: u32,
}

/// The dial backoff state for one peer.
#[derive(Debug, Clone, Copy, Default)]
pub struct DialBackoff {
    at_ms: u64,
    wait_ms: u64,
    since_ms: u64,
    /// `true` if the last connection fell silent, and no other node missed the peer.
    is_link_broken: bool,
}

impl DialBackoff {
    /// Schedules the first dial for `at_ms`.
    fn first(at_ms: u64, wait_ms: u64) -> Self {
        Self { at_ms, wait_ms, since_ms: at_ms, is_link_broken: false }
    }

    /// Returns `true` if the peer has been dialled at least once.
    fn is_begun(&self) -> bool {
        self.at_ms != self.since_ms
    }

    /// Restarts the timer that measures how long the peer has been unreachable.
    pub(super) fn begin_anew(&mut self, now_ms: u64) {
        (self.since_ms, self.is_link_broken) = (now_ms, false);
    }

    /// Ends the pause after a failed dial, because the peer has new addresses.
    pub(super) fn hasten(&mut self, now_ms: u64) {
        if self.is_begun() {
            self.at_ms = self.at_ms.min(now_ms);
        }
    }

    /// Returns `true` if dials have failed for too long and are still being retried.
    pub(super) fn is_lasting(&self, now_ms: u64) -> bool {
        let patience = if self.is_link_broken { LINK_BROKEN_MS } else { UNREACHED_MS };
        now_ms >= self.since_ms + patience && self.at_ms + 2 * DIAL_MAX_MS > now_ms
    }
}

/// Truncates the random id of a node process to the 32 bits that are sent in heartbeats.
fn short(instance: u64) -> u32 {
    u32::try_from(instance & u64::from(u32::MAX)).expect("32 bits are left")
}

impl Node {
    pub(super) fn connected(&mut self, now: Now, peer: NodeId) {
        self.met_ms = now.ms;
        if self.replica.is_evicted(peer) {
            // An evicted peer may not know of its eviction yet, so tell it. Send our `Hello`
            // handshake message first, because the peer ignores messages from nodes that have not
            // authenticated.
            self.say_hello(peer);
            self.notify_evicted(now, peer);
            return;
        }
        if let Some((_, why)) = self.barred.get(&peer).filter(|(until, _)| now.ms < *until) {
            self.out.push_back(Output::Hangup(peer, (*why).to_owned()));
            return;
        }
        let was_unfetched = self.is_replacing() && self.epoch_of(peer) == 0;
        let hello_until_ms = now.ms + HELLO_MS;
        let link = Link { since_ms: now.ms, heard_ms: now.ms, hello_until_ms, was_unfetched, ..Link::default() };
        self.links.insert(peer, link);
        self.say_hello(peer);
    }

    /// Keeps the connection of a peer that has proved a join token's secret until `until_ms`. A
    /// busy host needs longer than [`HELLO_MS`] to store an admission.
    pub(crate) fn await_admission(&mut self, peer: NodeId, until_ms: u64) {
        if let Some(link) = self.links.get_mut(&peer) {
            link.hello_until_ms = link.hello_until_ms.max(until_ms);
        }
    }

    fn say_hello(&mut self, peer: NodeId) {
        let hello = Hello {
            cluster: self.setup.cluster,
            chain: self.setup.chain.clone(),
            instance: self.setup.facts.instance,
            epoch: self.replica.epoch(),
            your_epoch: self.epoch_of(peer),
            site: self.setup.facts.site.clone(),
            collected: self.setup.facts.horizon.collected,
        };
        self.out.push_back(Output::Send(peer, Message::Hello(hello)));
    }

    /// Sends an evicted peer the signed record of its eviction, and schedules the connection to be
    /// closed shortly afterwards.
    pub(super) fn notify_evicted(&mut self, now: Now, peer: NodeId) {
        let key = Key::global(Table::REVOKED, peer.to_string());
        if let Some(packed) = self.replica.rows().packed(rows::position(&key)).map(<[u8]>::to_vec) {
            self.out.push_back(Output::Send(peer, Message::Rows(vec![packed])));
        }
        self.parting.insert(peer, now.ms + PARTING_MS);
    }

    /// Disconnects the evicted peers that were sent their eviction notice at least [`PARTING_MS`]
    /// ago.
    pub(super) fn part(&mut self, now: Now) {
        let due: Vec<NodeId> = self.parting.iter().filter(|(_, at)| now.ms >= **at).map(|(peer, _)| *peer).collect();
        for peer in due {
            self.parting.remove(&peer);
            self.out.push_back(Output::Hangup(peer, "it was evicted or left".into()));
        }
    }

    pub(super) fn disconnected(&mut self, now: Now, peer: NodeId) {
        if self.links.remove(&peer).is_none() {
            return;
        }
        for pending in self.writes.values_mut() {
            pending.awaited.remove(&peer);
        }
        // A closed connection does not prove that the peer is down, so redial immediately.
        self.tries.insert(peer, DialBackoff::first(now.ms, DIAL_MIN_MS));
        self.keep_links(now);
    }

    fn epoch_of(&self, node: NodeId) -> u64 {
        match self.replica.rows().get(&Key::owned(Table::NODE, node, "")).map(|row| row.version) {
            Some(Version::Owned { epoch, .. }) => epoch,
            _ => 0,
        }
    }

    pub(super) fn hello(&mut self, now: Now, peer: NodeId, hello: Hello) {
        if self.links.get(&peer).is_none_or(|link| link.refused == Some(hello.instance)) {
            return;
        }
        let refuse = |reason: String| Output::Hangup(peer, reason);
        let chain: Result<Vec<Certificate>, _> =
            hello.chain.iter().map(|bytes| Certificate::from_bytes(bytes)).collect();
        let checked = chain.and_then(|chain| {
            let leaf = check_chain(&chain, self.setup.cluster, self.setup.verify)?.clone();
            if hello.cluster != self.setup.cluster {
                return Err(crate::admission::AdmissionError::ForeignCluster {
                    theirs: hello.cluster,
                    ours: self.setup.cluster,
                });
            }
            if leaf.node() != peer {
                return Err(crate::admission::AdmissionError::NotYours { subject: leaf.node(), peer });
            }
            // An evicted node still has its key and could sign new certificates. Accept a
            // certificate signed by such a node only if the replicated table already contains it.
            for certificate in &chain {
                let issuer = NodeId::of_key(&certificate.issuer);
                if self.replica.is_evicted(certificate.node()) && certificate.node() == peer {
                    return Err(crate::admission::AdmissionError::Revoked(peer));
                }
                if self.replica.is_evicted(issuer) && self.certificate(certificate.node()).as_ref() != Some(certificate)
                {
                    return Err(crate::admission::AdmissionError::IssuerRevoked {
                        subject: certificate.node(),
                        issuer,
                    });
                }
            }
            Ok(leaf)
        });
        let ahead = hello.your_epoch > self.replica.epoch().saturating_add(EPOCH_STEP_MAX);
        let leaf = match checked {
            Ok(_) if ahead || hello.epoch > codec::EPOCH_MAX => {
                let epoch = if ahead { hello.your_epoch } else { hello.epoch };
                let why = format!("node {peer} sent an impossible epoch ({epoch})");
                self.out.push_back(refuse(why.clone()));
                self.alarm(now, "admission", why);
                self.links.remove(&peer);
                return;
            }
            Ok(leaf) => leaf,
            Err(error) => {
                self.out.push_back(refuse(error.to_string()));
                self.alarm(now, "admission", format!("refused {peer}: {error}"));
                self.links.remove(&peer);
                return;
            }
        };
        if self.links.get(&peer).is_some_and(|link| link.was_unfetched) && self.may_be_outdated(&hello, &leaf) {
            self.out.push_back(refuse("this node is still fetching the table".to_owned()));
            self.links.remove(&peer);
            return;
        }
        let Some(link) = self.links.get_mut(&peer) else { return };
        let anew = link.admitted && link.instance != hello.instance;
        // A second `Hello` from the same process means that the peer has reconnected. Send our
        // `Hello` again, because the first may have been lost with the old connection.
        let again = link.admitted && link.instance == hello.instance && link.greeted < GREETED_MAX;
        link.greeted += u8::from(again);
        if anew {
            link.former = Some((link.instance, now.unix_ms));
            link.former_same_site = link.same_site;
        }
        link.admitted = true;
        link.has_reported = false;
        link.offered.clear();
        link.instance = hello.instance;
        link.epoch = hello.epoch;
        link.same_site = hello.site == self.setup.facts.site;
        link.catch_up = self.marks.get(&peer).copied();
        self.tries.remove(&peer);
        self.learn_role(peer, leaf.role);
        // `your_epoch` is this node's restart counter as the peer last saw it. It can exceed our
        // actual counter, for example after our disk was restored from a backup. In that case,
        // raise our counter above it. Ignore the value if the peer is a worker, which could
        // otherwise force a disk write and a broadcast with every handshake.
        if hello.your_epoch > self.replica.epoch() && leaf.role.is_trusted() {
            self.bump(now, hello.your_epoch, false);
        }
        if self.is_outdated(&hello) && leaf.role.min(self.role(self.setup.id)).is_trusted() {
            self.replace_old_rows(now, peer, hello.collected);
            // An old node that takes the horizon from this one must know whom to wait for.
            if self.certificate(peer).is_none() {
                self.publish_chain(now, hello.chain);
            }
        }
        if let Some((subject, verdict, of)) = self.view.record_message(peer, now.ms) {
            self.say(now, subject, verdict, of);
        }
        let early = self.links.get_mut(&peer).map(|link| std::mem::take(&mut link.early)).unwrap_or_default();
        if again {
            self.say_hello(peer);
        }
        self.send_root(peer);
        self.send_beat(now, peer, true);
        if anew {
            // A new process has connected with this peer's key, so request a heartbeat. If the old
            // process replies, this was no restart: two machines are using the same key.
            self.send_linked(peer, Message::Ask);
        }
        for message in early {
            self.message(now, peer, message);
        }
    }

    /// Raises this node's epoch (restart counter) above `seen`, the epoch that a peer has recorded
    /// for this node.
    ///
    /// A peer can have a higher value if this node's disk was restored from a backup, or if another
    /// machine uses the same key.
    pub(super) fn bump(&mut self, now: Now, seen: u64, elsewhere: bool) {
        while self.bumps.front().is_some_and(|at| at + CLONE_WINDOW_MS < now.ms) {
            self.bumps.pop_front();
        }
        if elsewhere {
            self.bumps.push_back(now.ms);
        }
        // Both processes count alike, so the new one gives up first.
        let limit = if self.is_established(now) { 2 * CLONE_BUMPS } else { CLONE_BUMPS };
        if self.bumps.len() >= limit {
            self.yield_key(now);
            return;
        }
        let epoch = seen + 1;
        self.replica.enter_epoch(epoch);
        self.out.push_back(Output::Epoch(epoch));
        // A worker is never sent the earlier rows that its members have.
        self.is_misdescribed = true;
        self.refute = true;
    }

    /// Returns the peers whose key is in use twice, each with the random id of the later process.
    pub(crate) fn clones(&self) -> impl Iterator<Item = (NodeId, u64)> {
        self.links.iter().filter_map(|(peer, link)| Some((*peer, link.refused?)))
    }

    /// Withdraws a new process that a member has refused. In a large mesh, a clone can be the first
    /// to reach some peers, so an established process stays.
    pub(super) fn key_in_use(&mut self, now: Now, peer: NodeId) {
        if self.role(peer).is_trusted() && !self.replica.is_evicted(peer) && !self.is_established(now) {
            self.yield_key(now);
        }
    }

    fn is_established(&self, now: Now) -> bool {
        self.links.values().any(|link| link.admitted && now.ms >= link.since_ms + ESTABLISHED_MS)
    }

    fn yield_key(&mut self, now: Now) {
        let why = "this node's key is in use on another machine at the same time; switch the copy off, and if this is the original, restart its node (`shoal mesh down`, `shoal mesh up`)";
        self.expel(now, "cloned-key", why.to_owned());
    }

    pub(super) fn beat_arrived(&mut self, now: Now, peer: NodeId, beat: Beat) {
        let Some(link) = self.links.get_mut(&peer) else { return };
        // Detect a key that is in use on two machines. `link.former` is set if a second process has
        // connected with this peer's key, which normally just means that the peer restarted. A
        // heartbeat from the first process could have been delayed in transit. It proves that the
        // first process still runs only if it echoes a timestamp that we sent after the second
        // process connected.
        let lives = |(former, since): (u64, u64)| beat.instance == short(former) && beat.echo_ms >= since;
        if let Some((first, _)) = link.former.take_if(|former| beat.echo_ms > 0 && lives(*former)) {
            link.refused = Some(std::mem::replace(&mut link.instance, first));
            link.same_site = link.former_same_site;
            link.epoch = beat.epoch.min(codec::EPOCH_MAX);
            let why = format!("the key of node {peer} is in use on two machines at once; the later one is refused");
            self.alarm(now, "cloned-key", why);
            return;
        }
        // The handshake can be that of a clone that has gone. An answer to a later question counts.
        if beat.echo_ms > 0 && link.former.is_none_or(|(_, since)| beat.echo_ms >= since) {
            link.epoch = beat.epoch.min(codec::EPOCH_MAX);
        }
        if beat.sent_ms > 0 {
            link.their_ms = Some((beat.sent_ms, now.ms));
        }
        // The echo of a time from before a jump forward would count the jump as the round trip.
        if beat.echo_ms >= self.clock_set_unix_ms.max(1) && beat.sent_ms > 0 {
            let rtt = now.unix_ms.saturating_sub(beat.echo_ms).saturating_sub(beat.held_ms);
            // Estimate the round-trip time as the minimum of recent samples, because queueing can
            // only make a sample too high.
            link.rtt_ms = Some(link.rtt_ms.map_or(rtt, |old| rtt.min(old + old / 16 + 1)));
            let offset = i64::try_from(beat.sent_ms + rtt / 2).unwrap_or(i64::MAX)
                - i64::try_from(now.unix_ms).unwrap_or(i64::MAX);
            link.offset_ms = Some(offset);
            if offset.abs() > CLOCK_ALARM_MS {
                let far = offset.unsigned_abs() / 10_000 * 10;
                self.alarm(now, "clock", format!("the clock of node {peer} differs by about {far} s; synchronise the clocks, because timestamps decide between concurrent writes"));
            }
        }
    }

    /// Shifts the offsets of the peers' clocks if this host's clock has been set. Links without
    /// heartbeats would keep the old offsets, by which the scheduler would start jobs early.
    pub(super) fn follow_clock(&mut self, now: Now) {
        let before = std::mem::replace(&mut self.boot_unix_ms, now.boot_unix_ms());
        let step = self.boot_unix_ms.saturating_sub(before);
        if step.saturating_abs() > OFFSET_USUAL_MS {
            self.clock_set_unix_ms = now.unix_ms;
            for offset in self.links.values_mut().filter_map(|link| link.offset_ms.as_mut()) {
                *offset = offset.saturating_sub(step);
            }
            // The peers' clocks may have been set too.
            self.ask_doubtful(now);
        }
    }

    pub(super) fn beat(&mut self, now: Now) {
        self.beat_at = now.ms + self.view.beat_ms();
        let beats = self.counters.entry("beats").or_default();
        *beats += 1;
        let measure = *beats % MEASURE_EVERY < 2;
        let begins_period = beats.is_multiple_of(MEASURE_EVERY);
        let observers = self.view.observers().to_vec();
        if begins_period {
            self.ask_doubtful(now);
        }
        // Peers accept any message as a heartbeat. If the periodic table sync is due soon, save a
        // message: pick one peer, and send it the sync request in place of its heartbeat. One time
        // in four, leave the sync to its regular timer. The timer chooses among all connected
        // peers, including those that receive no heartbeats from this node.
        let due = !measure && now.ms + self.view.beat_ms() / 2 >= self.repair_at && self.rng.below(4) > 0;
        let checked = due.then(|| self.rng.index(observers.len().max(1)));
        let checked = checked.and_then(|at| observers.get(at).copied()).filter(|peer| self.is_linked(*peer));
        for peer in observers {
            if Some(peer) == checked {
                self.send_root(peer);
                self.repair_at = self.next_repair(now);
            } else {
                self.send_beat(now, peer, measure);
            }
        }
        // Close the connections whose peer has not presented a certificate within the handshake
        // timeout.
        let silent: Vec<NodeId> = self
            .links
            .iter()
            .filter(|(_, link)| !link.admitted && now.ms > link.hello_until_ms)
            .map(|(peer, _)| *peer)
            .collect();
        for peer in silent {
            let is_member = self.roles.contains_key(&peer);
            if let Some(link) =
                self.links.get_mut(&peer).filter(|link| is_member && link.hellos_again < HELLOS_AGAIN_MAX)
            {
                link.hellos_again += 1;
                link.hello_until_ms = now.ms + HELLO_MS;
                self.say_hello(peer);
                continue;
            }
            self.links.remove(&peer);
            self.out.push_back(Output::Hangup(peer, "it showed no certificate in time".into()));
        }
    }

    /// Asks for a heartbeat if a peer's clock was wrong, or its epoch is ahead of its row. Only
    /// some links carry heartbeats, so the others would keep those values for ever.
    fn ask_doubtful(&mut self, now: Now) {
        let mut peers = Vec::new();
        for (peer, link) in &mut self.links {
            let is_ahead = self.view.peers().get(peer).is_some_and(|known| link.epoch > known.incarnation.0);
            if is_ahead || link.offset_ms.is_some_and(|offset| offset.abs() > OFFSET_USUAL_MS) {
                link.their_ms = None;
                peers.push(*peer);
            }
        }
        for peer in peers {
            self.send_beat(now, peer, true);
            self.send_linked(peer, Message::Ask);
        }
    }

    pub(super) fn send_beat(&mut self, now: Now, peer: NodeId, measure: bool) {
        let epoch = self.replica.epoch();
        let seq = self.view.peers().get(&self.setup.id).map_or(0, |me| me.incarnation.1);
        let Some(link) = self.links.get(&peer).filter(|link| link.admitted) else { return };
        if !measure && link.rtt_ms.is_some() {
            self.out.push_back(Output::Send(peer, Message::Alive));
            return;
        }
        let instance = short(self.setup.facts.instance);
        let mut beat = Beat { instance, epoch, seq, sent_ms: now.unix_ms, ..Beat::default() };
        if let Some((theirs, at)) = link.their_ms {
            beat.echo_ms = theirs;
            beat.held_ms = now.ms.saturating_sub(at);
        }
        self.out.push_back(Output::Send(peer, Message::Beat(beat)));
    }

    pub(super) fn send_linked(&mut self, peer: NodeId, message: Message) {
        if self.is_linked(peer) {
            self.out.push_back(Output::Send(peer, message));
        }
    }

    pub(super) fn bad(&mut self, now: Now, peer: NodeId, reason: &str) {
        self.count("bad_messages", 1);
        self.alarm(now, "bad-message", format!("node {peer} sent {reason}"));
        let Some(link) = self.links.get_mut(&peer) else { return };
        link.bad += 1;
        if link.bad >= BAD_MAX {
            self.links.remove(&peer);
            self.out.push_back(Output::Hangup(peer, format!("it sent malformed messages: {reason}")));
        }
    }

    /// Disconnects a peer and bans it for a minute.
    fn bar(&mut self, now: Now, peer: NodeId, why: &'static str) {
        self.links.remove(&peer);
        self.tries.insert(peer, DialBackoff::first(now.ms + CLONE_WINDOW_MS, DIAL_MAX_MS));
        if self.barred.len() >= MARKS_MAX {
            self.barred.pop_first();
        }
        self.barred.insert(peer, (now.ms + CLONE_WINDOW_MS, why));
        self.out.push_back(Output::Hangup(peer, why.to_owned()));
    }

    /// Counts a message against the rate limit. If it is exceeded, bans the peer and returns
    /// `true`.
    pub(super) fn floods(&mut self, now: Now, peer: NodeId, message: &Message) -> bool {
        let Some(link) = self.links.get_mut(&peer) else { return false };
        if now.ms >= link.window_ms + 1_000 {
            (link.window_ms, link.window) = (now.ms, 0);
        }
        link.window += if matches!(message, Message::Hello(_)) { HELLO_WEIGHT } else { 1 };
        if link.window <= FLOOD_MAX {
            return false;
        }
        self.alarm(
            now,
            "flood",
            format!("node {peer} sends more than {FLOOD_MAX} messages a second; banned for a minute"),
        );
        self.bar(now, peer, "it sent too many messages");
        true
    }

    /// Makes the first dial of each known peer due at once. A starting node cannot wait to be
    /// dialled, because its peers pause between their attempts.
    pub(super) fn skip_courtesy(&mut self, now: Now) {
        let peers = self.view.peers().keys().filter(|peer| **peer != self.setup.id);
        self.tries = peers.map(|peer| (*peer, DialBackoff::first(now.ms, DIAL_MIN_MS))).collect();
    }

    /// Dials the peers to which this node should be connected but is not.
    pub(super) fn keep_links(&mut self, now: Now) {
        let me = self.setup.id;
        let mut near: Vec<NodeId> = self.view.subjects().chain(self.view.observers().iter().copied()).collect();
        near.sort_unstable();
        let mut wanted = self.view.rings().links(me, &self.setup.facts.site, |peer| self.is_linked(peer));
        wanted.extend(&near);
        wanted.sort_unstable();
        wanted.dedup();
        let is_small = self.view.rings().len() <= FULL_MESH_MAX;
        self.tries.retain(|peer, next| next.is_begun() || wanted.binary_search(peer).is_ok());
        for peer in wanted {
            if peer == me || self.links.contains_key(&peer) || self.replica.is_evicted(peer) {
                continue;
            }
            let courtesy = if me > peer { DIAL_COURTESY_MS } else { 0 };
            let settles = if is_small || near.binary_search(&peer).is_ok() { 0 } else { SETTLE_MS };
            let next =
                *self.tries.entry(peer).or_insert_with(|| DialBackoff::first(now.ms + courtesy + settles, DIAL_MIN_MS));
            if now.ms < next.at_ms {
                continue;
            }
            let jitter = self.rng.below(next.wait_ms / 4 + 1);
            let wait_ms = text::backoff::doubled(next.wait_ms, 1, DIAL_MAX_MS);
            self.tries.insert(peer, DialBackoff { at_ms: now.ms + next.wait_ms + jitter, wait_ms, ..next });
            let addresses = self.facts(peer).map(|facts| facts.addresses.clone()).unwrap_or_default();
            self.count("dials", 1);
            self.out.push_back(Output::Dial(peer, addresses));
        }
        if self.tries.len() > 4 * MARKS_MAX {
            self.tries.retain(|_, next| next.at_ms + CLONE_WINDOW_MS > now.ms);
        }
    }

    /// Closes the connection to `peer` if it has been silent for too long, so that a new one is
    /// dialled. After a network partition, the old connection could take minutes to recover because
    /// of TCP's retransmission backoff.
    pub(super) fn drop_silent(&mut self, now: Now, peer: NodeId) {
        let silent = self.links.get(&peer).is_some_and(|link| now.ms > link.heard_ms + SILENT_MS);
        if silent {
            self.out.push_back(Output::Hangup(peer, "it has been silent for too long".into()));
            self.disconnected(now, peer);
            if let Some((tried, known)) = self.tries.get_mut(&peer).zip(self.view.peers().get(&peer)) {
                tried.is_link_broken = known.accusers().all(|(who, _)| who == self.setup.id);
            }
        }
    }

    /// Reports a change in a member's liveness, and updates the connection and dial state for that
    /// member.
    pub(super) fn turned(&mut self, now: Now, turned: crate::membership::view::LivenessChange) {
        self.out.push_back(Output::LivenessChange(turned.node, turned.to));
        match turned.to {
            Liveness::Down => {
                self.count("downs", 1);
                self.drop_silent(now, turned.node);
            }
            Liveness::Alive if turned.from == Liveness::Down => self.count("returns", 1),
            _ => {}
        }
        if turned.from == Liveness::Down
            && let Some(tried) = self.tries.get_mut(&turned.node)
        {
            // The peer is back after being down. Reset the timer that measures how long our
            // connection attempts to it have been failing. Otherwise the attempts that failed while
            // it was down would suggest that a live peer is unreachable, for example because of
            // NAT.
            tried.begin_anew(now.ms);
        }
    }
}
