//! Manages links to peers: dialling, the hello handshake, heartbeats and flood protection.

use std::collections::BTreeMap;

use super::{CLOCK_ALARM_MS, CLONE_BUMPS, CLONE_WINDOW_MS, EPOCH_STEP_MAX, Node, Now, Output, PARTING_MS};
use crate::admission::{Certificate, check_chain};
use crate::id::NodeId;
use crate::membership::ring::FULL_MESH_MAX;
use crate::membership::{Liveness, Role};
use crate::table::row::Version;
use crate::table::{Key, Table, codec, rows};
use crate::wire::{Beat, Hello, Message};

/// First wait after a failed dial; doubles up to [`DIAL_MAX_MS`].
pub const DIAL_MIN_MS: u64 = 500;
/// Maximum delay between dials. It bounds the time to notice that a partition has healed.
pub const DIAL_MAX_MS: u64 = 1_600;
/// Delay before the node with the higher id dials, so that both do not dial at once.
pub const DIAL_COURTESY_MS: u64 = 1_500;
/// Delay before dialling a distant ring peer, because these targets shift with every membership
/// change. It does not apply to observer links or in fully meshed clusters.
pub const SETTLE_MS: u64 = 1_000;
/// Time of failed dials after which a live peer counts as unreachable from this node.
pub const UNREACHED_MS: u64 = 12_000;
/// A link without a hello for this long is closed.
pub const HELLO_MS: u64 = 3_000;
/// Number of malformed messages after which a peer is disconnected.
pub const BAD_MAX: u32 = 8;
/// Messages per second above which a peer is disconnected. A thousand nodes writing at full rate
/// stay far below this.
pub const FLOOD_MAX: u32 = 20_000;
/// Weight of a hello towards [`FLOOD_MAX`]. Hellos are costly because of signature checks.
const HELLO_WEIGHT: u32 = 1_000;
/// Number of heartbeats between measurements of round-trip time and clock offset.
pub const MEASURE_EVERY: u64 = 16;
/// Number of recent changes remembered for peers that reconnect.
pub const RECENT_MAX: usize = 8_192;
/// Maximum number of peers for which this node remembers when both tables last matched.
pub const MARKS_MAX: usize = 256;

/// Silence after which the link to a peer reported as missing is closed.
pub const SILENT_MS: u64 = 3_000;
/// Maximum number of messages buffered per link before the peer's hello arrives.
pub const EARLY_MAX: usize = 32;

/// Maximum number of repeated hellos answered on one link. This prevents an endless exchange.
pub const GREETED_MAX: u8 = 3;

/// Maximum number of unacknowledged pushes per link. The oldest is then abandoned, and its writes
/// may complete with `local` durability.
pub const ASKED_MAX: usize = 4_096;

/// Rows queued for one subtree of a broadcast, and the writes that await their acknowledgement.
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
    pub(super) heard_ms: u64,
    pub(super) instance: u64,
    /// The peer's epoch from its hello, which arrives before its node row.
    pub(super) epoch: u64,
    /// The instance id of the previous process with this key, and the local system time at which a
    /// new process sent its hello.
    pub(super) former: Option<(u64, u64)>,
    pub(super) their_ms: Option<(u64, u64)>,
    pub(super) rtt_ms: Option<u64>,
    pub(super) offset_ms: Option<i64>,
    pub(super) pushes: BTreeMap<NodeId, Part>,
    pub(super) push_bytes: usize,
    /// The ids of the writes in each unacknowledged push, by acknowledgement number.
    pub(super) asked: BTreeMap<u64, Vec<u64>>,
    pub(super) flush_at: Option<u64>,
    /// After a reconnect, the change number at which both tables last matched. It is used once.
    pub(super) catch_up: Option<u64>,
    /// Messages that arrived before the peer's hello, which uses a different stream.
    pub(super) early: Vec<Message>,
    /// Number of repeated hellos answered on this link.
    greeted: u8,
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
}

impl DialBackoff {
    /// Schedules the first dial for `at_ms`.
    fn first(at_ms: u64, wait_ms: u64) -> Self {
        Self { at_ms, wait_ms, since_ms: at_ms }
    }

    /// Returns `true` if the peer has been dialled at least once.
    fn is_begun(&self) -> bool {
        self.at_ms != self.since_ms
    }

    /// Restarts the timer that measures how long the peer has been unreachable.
    pub(super) fn begin_anew(&mut self, now_ms: u64) {
        self.since_ms = now_ms;
    }

    /// Returns `true` if dials have failed for [`UNREACHED_MS`] and are still being retried.
    pub(super) fn is_lasting(&self, now_ms: u64) -> bool {
        now_ms >= self.since_ms + UNREACHED_MS && self.at_ms + 2 * DIAL_MAX_MS > now_ms
    }
}

/// Truncates an instance id to the 32 bits that heartbeats carry.
fn short(instance: u64) -> u32 {
    u32::try_from(instance & u64::from(u32::MAX)).expect("32 bits are left")
}

impl Node {
    pub(super) fn connected(&mut self, now: Now, peer: NodeId) {
        self.met_ms = now.ms;
        if self.replica.is_evicted(peer) {
            // The peer may not know that it was evicted. Send a hello first, so that it accepts the
            // revocation.
            self.say_hello(peer);
            self.tell_evicted(now, peer);
            return;
        }
        if let Some((_, why)) = self.barred.get(&peer).filter(|(until, _)| now.ms < *until) {
            self.out.push_back(Output::Hangup(peer, (*why).to_owned()));
            return;
        }
        self.links.insert(peer, Link { since_ms: now.ms, heard_ms: now.ms, ..Link::default() });
        self.say_hello(peer);
    }

    fn say_hello(&mut self, peer: NodeId) {
        let hello = Hello {
            cluster: self.setup.cluster,
            chain: self.setup.chain.clone(),
            instance: self.setup.facts.instance,
            epoch: self.replica.epoch(),
            your_epoch: self.epoch_of(peer),
            site: self.setup.facts.site.clone(),
            level: self.setup.facts.level,
        };
        self.out.push_back(Output::Send(peer, Message::Hello(hello)));
    }

    /// Sends an evicted peer its revocation and schedules the disconnect.
    pub(super) fn tell_evicted(&mut self, now: Now, peer: NodeId) {
        let key = Key::global(Table::REVOKED, peer.to_string());
        if let Some(packed) = self.replica.rows().packed(rows::position(&key)).map(<[u8]>::to_vec) {
            self.out.push_back(Output::Send(peer, Message::Rows(vec![packed])));
        }
        self.parting.insert(peer, now.ms + PARTING_MS);
    }

    /// Disconnects evicted peers whose [`PARTING_MS`] delay has expired.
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
        if !self.links.contains_key(&peer) {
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
            // Accept a certificate from an evicted issuer only if it is already in the table.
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
                let why = format!("node {peer} sent an impossible epoch ({})", hello.your_epoch);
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
        let Some(link) = self.links.get_mut(&peer) else { return };
        let anew = link.admitted && link.instance != hello.instance;
        // The peer reconnected and may have missed our hello on the old connection: answer again.
        let again = link.admitted && link.instance == hello.instance && link.greeted < GREETED_MAX;
        link.greeted += u8::from(again);
        if anew {
            link.former = Some((link.instance, now.unix_ms));
        }
        link.admitted = true;
        link.instance = hello.instance;
        link.epoch = hello.epoch;
        link.same_site = hello.site == self.setup.facts.site;
        link.catch_up = self.marks.get(&peer).copied();
        self.tries.remove(&peer);
        self.roles.insert(peer, leaf.role);
        // Raising the epoch costs a disk write and a broadcast, so readers may not trigger it.
        if hello.your_epoch > self.replica.epoch() && leaf.role > Role::Reader {
            self.bump(now, hello.your_epoch, false);
        }
        if let Some((subject, verdict, of)) = self.view.heard(peer, now.ms) {
            self.say(now, subject, verdict, of);
        }
        let early = self.links.get_mut(&peer).map(|link| std::mem::take(&mut link.early)).unwrap_or_default();
        if again {
            self.say_hello(peer);
        }
        self.send_root(peer);
        self.send_beat(now, peer, true);
        if anew {
            // If the previous process still replies, two machines are using this key.
            self.send_linked(peer, Message::Ask);
        }
        for message in early {
            self.message(now, peer, message);
        }
    }

    /// Raises this node's epoch above one seen by a peer. This happens after a disk restore, or
    /// when another machine uses the same key.
    pub(super) fn bump(&mut self, now: Now, seen: u64, elsewhere: bool) {
        while self.bumps.front().is_some_and(|at| at + CLONE_WINDOW_MS < now.ms) {
            self.bumps.pop_front();
        }
        if elsewhere {
            self.bumps.push_back(now.ms);
        }
        if self.bumps.len() >= CLONE_BUMPS {
            let why = "this node's key is in use on another machine at the same time; give one of them a new identity (remove its mesh folder and join again) and evict this one";
            self.expel(now, "cloned-key", why.to_owned());
            return;
        }
        let epoch = seen + 1;
        self.replica.enter_epoch(epoch);
        self.out.push_back(Output::Epoch(epoch));
        self.refute = true;
    }

    pub(super) fn beat_arrived(&mut self, now: Now, peer: NodeId, beat: Beat) {
        let Some(link) = self.links.get_mut(&peer) else { return };
        // A heartbeat from the previous process may just be delayed. It proves that process alive
        // only if it echoes a timestamp that we sent after the new one connected.
        let lives = |(former, since): (u64, u64)| beat.instance == short(former) && beat.echo_ms >= since;
        if beat.echo_ms > 0 && link.former.is_some_and(lives) {
            let why = format!(
                "the key of node {peer} is in use on two machines at once; refused on both; evict it and join again with a new identity"
            );
            self.alarm(now, "cloned-key", why.clone());
            self.bar(now, peer, "its key is in use on two machines");
            return;
        }
        if beat.sent_ms > 0 {
            link.their_ms = Some((beat.sent_ms, now.ms));
        }
        if beat.echo_ms > 0 && beat.sent_ms > 0 {
            let rtt = now.unix_ms.saturating_sub(beat.echo_ms).saturating_sub(beat.held_ms);
            // Track the minimum of recent samples, because queueing only adds delay.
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

    pub(super) fn beat(&mut self, now: Now) {
        self.beat_at = now.ms + self.view.beat_ms();
        let beats = self.counters.entry("beats").or_default();
        *beats += 1;
        let measure = *beats % MEASURE_EVERY < 2;
        let observers = self.view.observers().to_vec();
        // Any message counts as a heartbeat, so most repair rounds replace one to save traffic. The
        // remaining rounds pick a random link, so that distant peers are compared too.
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
        // Close links on which the peer has not presented a certificate in time.
        let silent: Vec<NodeId> = self
            .links
            .iter()
            .filter(|(_, link)| !link.admitted && now.ms > link.since_ms + HELLO_MS)
            .map(|(peer, _)| *peer)
            .collect();
        for peer in silent {
            self.links.remove(&peer);
            self.out.push_back(Output::Hangup(peer, "it showed no certificate in time".into()));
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

    /// Dials the peers to which this node should have a link but has none.
    pub(super) fn keep_links(&mut self, now: Now) {
        let me = self.setup.id;
        let mut near: Vec<NodeId> = self.view.subjects().chain(self.view.observers().iter().copied()).collect();
        near.sort_unstable();
        let mut wanted = self.view.rings().links(me, &self.setup.facts.site);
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
            let wait_ms = (next.wait_ms * 2).min(DIAL_MAX_MS);
            self.tries.insert(peer, DialBackoff { at_ms: now.ms + next.wait_ms + jitter, wait_ms, ..next });
            let addresses = self.facts(peer).map(|facts| facts.addresses.clone()).unwrap_or_default();
            self.count("dials", 1);
            self.out.push_back(Output::Dial(peer, addresses));
        }
        if self.tries.len() > 4 * MARKS_MAX {
            self.tries.retain(|_, next| next.at_ms + CLONE_WINDOW_MS > now.ms);
        }
    }

    /// Closes a link that has been silent too long. After a partition, TCP's retransmission backoff
    /// could take minutes to recover it.
    pub(super) fn drop_silent(&mut self, now: Now, peer: NodeId) {
        let silent = self.links.get(&peer).is_some_and(|link| now.ms > link.heard_ms + SILENT_MS);
        if silent {
            self.out.push_back(Output::Hangup(peer, "it has been silent for too long".into()));
            self.disconnected(now, peer);
        }
    }

    /// Reports a liveness change and updates the link state accordingly.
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
            // The peer was down, so earlier failed dials do not indicate a reachability problem.
            tried.begin_anew(now.ms);
        }
    }
}
