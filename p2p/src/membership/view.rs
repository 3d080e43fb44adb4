//! The failure detector. This module does no I/O.
//!
//! Each node sends heartbeats to a few peers, called its observers. An observer that stops
//! receiving them writes a failure report, called a verdict, to the replicated `watch` table. Every
//! node derives the members' liveness from these verdicts. A node that is wrongly reported proves
//! that it is alive by writing a newer version of its row in the `node` table.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::ring::{OBSERVERS, Rings};
use super::{Liveness, Role};
use crate::id::NodeId;
use crate::table::codec::{Reader, put_varint};
use crate::table::row::Body;
use crate::table::tombstone::Horizon;

/// Maximum interval between two checks of the failure detector.
pub const TICK_MS: u64 = 500;
/// Heartbeat interval of a node that is monitored by four peers. A node with fewer monitoring peers
/// uses a proportionally shorter interval, down to [`BEAT_MS_MIN`].
pub const BEAT_MS: u64 = 1_000;
/// Shortest heartbeat interval. A node uses it when only one or two peers monitor it.
pub const BEAT_MS_MIN: u64 = 500;
/// When a peer's heartbeat is overdue by this long, the monitoring node explicitly requests one.
/// The heartbeat may have been lost, or the peer may not know yet that this node monitors it.
pub const ASK_AFTER_MS: u64 = 900;
/// When a peer's heartbeat is overdue by this long, the monitoring node reports the peer as
/// `Suspect`.
pub const SUSPECT_AFTER_MS: u64 = 1_500;
/// When a peer's heartbeat is overdue by this long, the monitoring node reports the peer as
/// `Missing`. The value is chosen so that a peer can freeze for three seconds without triggering
/// this.
pub const MISSING_AFTER_MS: u64 = 3_300;
/// Shorter timeout for reporting a silent peer as `Missing`, used when its host refuses
/// connections. A refused connection shows that the peer's process has exited and is not merely
/// slow.
pub const REFUSED_AFTER_MS: u64 = 2_000;
/// Initial backoff between two failure reports about the same peer. It applies after the peer has
/// denied the first report by announcing that it is alive.
///
/// Without a backoff, one broken connection between two healthy nodes would cause a constant stream
/// of reports and denials. The backoff doubles up to [`REPEAT_MAX_MS`]. It is skipped if another
/// node also reports the peer as failed.
pub const REPEAT_MS: u64 = 2_000;
/// Upper limit of the backoff that starts at [`REPEAT_MS`].
pub const REPEAT_MAX_MS: u64 = 120_000;
/// If the failure detector's timer fires more than this late, the local process is assumed to have
/// been frozen. Heartbeats missed during that time do not count as peer failures.
pub const STALL_MS: u64 = 2 * TICK_MS;

/// If more than this many members are reported as unresponsive at once, [`View::is_crowded`] treats
/// the situation as a mass failure.
const ACCUSED_FEW: usize = 32;

/// A node's self-description, published as its row in the `node` table.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Facts {
    pub name: String,
    /// `true` if the node started using its name only recently. If two nodes have the same name,
    /// the node that has this flag set renames itself.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub name_is_new: bool,
    /// `true` while the node's table may lack rows, because they were lost or are being replaced.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_incomplete: bool,
    /// The node sets this field from its stored row.
    #[serde(default, skip_serializing_if = "Horizon::is_unset")]
    pub horizon: Horizon,
    pub site: String,
    /// The node's public key, as hex.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub key: String,
    /// The node's addresses, best first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<String>,
    /// Labels that the node was started with.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// A random id generated at each process start.
    #[serde(default)]
    pub instance: u64,
    /// The program's version.
    #[serde(default)]
    pub version: String,
    /// The node's level, which tells the options and tables that it knows.
    #[serde(default)]
    pub level: u16,
    /// Unknown fields written by newer versions.
    #[serde(flatten)]
    pub other: serde_json::Map<String, serde_json::Value>,
}

/// The version of a member's row in the `node` table, as (restart counter, sequence number). A
/// failure report names the version that it refers to, so the member can invalidate the report by
/// writing a newer version.
pub type Incarnation = (u64, u64);

/// The status that a node reports for a peer whose heartbeats it monitors.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verdict {
    /// The monitored peer's heartbeats are arriving on time.
    Fine,
    /// The monitored peer's heartbeat is overdue.
    Suspect,
    /// The monitored peer has been silent for longer than a brief pause of its process would
    /// explain.
    Missing,
}

/// Encodes a report on a peer's liveness for storage in the replicated `watch` table. `of` is the
/// version of the peer's `node` row that the report refers to.
#[must_use]
pub fn watch_body(verdict: Verdict, of: Incarnation) -> Body {
    let mut out = vec![verdict as u8];
    put_varint(&mut out, of.0);
    put_varint(&mut out, of.1);
    Body(out)
}

/// Decodes a liveness report encoded by [`watch_body`]. Returns `None` if it is malformed.
#[must_use]
pub fn read_watch(body: &[u8]) -> Option<(Verdict, Incarnation)> {
    let mut reader = Reader::new(body);
    let verdict = match reader.byte().ok()? {
        0 => Verdict::Fine,
        1 => Verdict::Suspect,
        2 => Verdict::Missing,
        _ => return None,
    };
    Some((verdict, (reader.varint().ok()?, reader.varint().ok()?)))
}

/// The locally known state of one member.
#[derive(Debug, Clone)]
pub struct Peer {
    /// The member's published self-description: name, site, addresses and so on.
    pub facts: Arc<Facts>,
    /// The version of the member's row in the `node` table.
    pub incarnation: Incarnation,
    pub role: Role,
    pub liveness: Liveness,
    /// Time of the last liveness change in Unix milliseconds, by this node's clock.
    pub since_ms: u64,
    votes: BTreeMap<NodeId, (Verdict, Incarnation)>,
    /// The site in whose ring this member is currently listed, or `None` if the member is not in
    /// [`Rings`].
    placed: Option<String>,
}

impl Peer {
    /// Returns `true` if the member should be part of the ring topology. Peers that are down are
    /// left out. So are workers, because they neither forward broadcasts nor monitor heartbeats.
    fn belongs(&self, is_self: bool) -> bool {
        (self.liveness < Liveness::Down || is_self) && self.role.is_trusted()
    }

    fn valid(&self, vote: &(Verdict, Incarnation)) -> bool {
        vote.0 > Verdict::Fine && vote.1 >= self.incarnation
    }

    /// Returns the nodes that currently report this member as suspect or missing, each with its
    /// report.
    pub fn accusers(&self) -> impl Iterator<Item = (NodeId, Verdict)> + '_ {
        self.votes.iter().filter(|(_, vote)| self.valid(vote)).map(|(who, vote)| (*who, vote.0))
    }
}

#[derive(Debug, Clone, Copy)]
struct Watched {
    heard_ms: u64,
    /// The interval at which the monitored peer sends heartbeats.
    beat_ms: u64,
    refused: bool,
    /// The status of the monitored peer that this node last published to the cluster.
    reported: Verdict,
    /// The status of the monitored peer according to the latest local check. It may not be
    /// published yet.
    found: Verdict,
    /// The monitored peer has answered this node's failure report by announcing that it is alive.
    refuted: bool,
    /// The monitored peer has restarted, so the next check resets its heartbeat timeouts.
    renewed: bool,
    /// Backoff for reporting the peer as failed again after it denied a report: (earliest time of
    /// the next report, current delay), both in milliseconds.
    repeat: (u64, u64),
}

impl Watched {
    fn new(heard_ms: u64, beat_ms: u64) -> Self {
        let reported = Verdict::Fine;
        let found = Verdict::Fine;
        Self { heard_ms, beat_ms, refused: false, reported, found, refuted: false, renewed: false, repeat: (0, 0) }
    }

    /// Records that a message arrived from the monitored peer, and resets its timeouts and failure
    /// state. The last published status (`reported`) is kept.
    fn hears(&mut self, now_ms: u64) {
        *self = Self { reported: self.reported, ..Self::new(now_ms, self.beat_ms) };
    }

    /// Returns three timeouts, in milliseconds since the peer's last message: when to request a
    /// heartbeat, when to report the peer as `Suspect`, and when to report it as `Missing`.
    fn limits(&self) -> [u64; 3] {
        let missing = self.beat_ms + MISSING_AFTER_MS;
        let missing = if self.refused { missing.min(REFUSED_AFTER_MS) } else { missing };
        [self.beat_ms + ASK_AFTER_MS, (self.beat_ms + SUSPECT_AFTER_MS).min(missing), missing]
    }
}

/// Returns the heartbeat interval in milliseconds for a node that is monitored by `observers`
/// peers.
#[must_use]
pub fn beat_ms(observers: usize) -> u64 {
    (BEAT_MS * observers as u64 / OBSERVERS as u64).clamp(BEAT_MS_MIN, BEAT_MS)
}

/// The actions that the caller must take after [`View::tick`].
#[derive(Debug, Default, PartialEq, Eq)]
pub struct TickActions {
    /// Failure reports to publish, as (peer, its status, version of its row in the `node` table).
    pub write: Vec<(NodeId, Verdict, Incarnation)>,
    /// Peers whose heartbeat is overdue and should be requested explicitly.
    pub ask: Vec<NodeId>,
    /// Peers that this node finds `Missing`, even if a backoff delays its report.
    pub missing: Vec<NodeId>,
    /// `true` if the failure detector's timer fired late, for example because the process was
    /// frozen. This node may then have missed heartbeats, so it reports no peer as failed in this
    /// check.
    pub stalled: bool,
}

/// A change in whether a member counts as alive, suspect or down.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LivenessChange {
    pub node: NodeId,
    pub from: Liveness,
    pub to: Liveness,
}

/// The membership as one node sees it.
#[derive(Debug, Clone, Default)]
pub struct View {
    me: NodeId,
    my_site: String,
    peers: BTreeMap<NodeId, Peer>,
    rings: Rings,
    /// Members that may have to be added to or removed from `rings` by the next [`View::refresh`].
    moved: BTreeSet<NodeId>,
    observers: Vec<NodeId>,
    leaves: Vec<NodeId>,
    watched: BTreeMap<NodeId, Watched>,
    due_ms: Option<u64>,
    /// Makes the next heartbeat check due immediately. It is set when a peer refuses a connection,
    /// because a shorter failure timeout then applies to that peer.
    hurry: bool,
    /// Members that some node has reported as unresponsive, but that are not yet declared down.
    ///
    /// Their liveness is recomputed regularly, because it can change without a new report. If the
    /// nodes that monitor a member fail too, fewer reports are needed to declare that member down.
    accused: BTreeSet<NodeId>,
}

impl View {
    /// Creates an empty view for node `me` in `site`.
    #[must_use]
    pub fn new(me: NodeId, site: String) -> Self {
        Self { me, my_site: site, ..Self::default() }
    }

    /// Returns all current members, including those that are down.
    #[must_use]
    pub fn peers(&self) -> &BTreeMap<NodeId, Peer> {
        &self.peers
    }

    /// Returns the ring topology of the cluster. It excludes workers and nodes that are down.
    #[must_use]
    pub fn rings(&self) -> &Rings {
        &self.rings
    }

    /// Returns the peers that monitor this node, that is, the peers to which it sends heartbeats.
    #[must_use]
    pub fn observers(&self) -> &[NodeId] {
        &self.observers
    }

    /// Returns the workers to which this node must forward broadcasts.
    ///
    /// Broadcasts travel along a ring that excludes workers. Each worker therefore gets them from
    /// the nearest node that monitors its heartbeats.
    #[must_use]
    pub fn leaves(&self) -> &[NodeId] {
        &self.leaves
    }

    /// Returns the peers whose heartbeats this node monitors.
    pub fn subjects(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.watched.keys().copied()
    }

    /// Returns a node's liveness, or `None` if it is not a member.
    #[must_use]
    pub fn liveness(&self, node: NodeId) -> Option<Liveness> {
        self.peers.get(&node).map(|peer| peer.liveness)
    }

    /// Returns `true` if the node is a member and not down.
    #[must_use]
    pub fn is_up(&self, node: NodeId) -> bool {
        self.liveness(node).is_some_and(|liveness| liveness < Liveness::Down)
    }

    /// Returns the level that the mesh works at. See [`check_level`](super::check_level).
    #[must_use]
    pub fn level(&self) -> u16 {
        let voices = self.peers.values().filter(|peer| super::level::counts(peer.role));
        voices.map(|peer| peer.facts.level).min().unwrap_or(1)
    }

    /// Adds or updates a member from its published self-description, and returns any change in its
    /// liveness. A newer version (`incarnation`) proves that the member is alive and invalidates
    /// earlier failure reports.
    pub fn set_facts(
        &mut self,
        node: NodeId,
        facts: Facts,
        role: Role,
        incarnation: Incarnation,
        unix_ms: u64,
    ) -> Option<LivenessChange> {
        match self.peers.get_mut(&node) {
            Some(peer) => {
                if peer.facts.site != facts.site || peer.role != role {
                    self.moved.insert(node);
                }
                if incarnation.0 > peer.incarnation.0
                    && let Some(watched) = self.watched.get_mut(&node)
                {
                    (watched.renewed, watched.found) = (true, Verdict::Fine);
                }
                peer.facts = Arc::new(facts);
                peer.role = role;
                // The incarnation falls only after a worker has forgotten a row.
                peer.incarnation = incarnation;
            }
            None => {
                self.moved.insert(node);
                let peer = Peer {
                    facts: Arc::new(facts),
                    incarnation,
                    role,
                    liveness: Liveness::Alive,
                    since_ms: unix_ms,
                    votes: BTreeMap::new(),
                    placed: None,
                };
                self.peers.insert(node, peer);
            }
        }
        self.evaluate(node, unix_ms)
    }

    /// Updates a member's role. This is needed when the member's certificate changes, or arrives
    /// after the member was added to this view.
    pub fn set_role(&mut self, node: NodeId, role: Role) {
        if let Some(peer) = self.peers.get_mut(&node).filter(|peer| peer.role != role) {
            peer.role = role;
            self.moved.insert(node);
        }
    }

    /// Records what node `observer` reports about the liveness of node `subject`.
    ///
    /// Returns any resulting liveness change and a flag. The flag is `true` if the local node
    /// itself is reported as unresponsive and must announce that it is alive.
    pub fn set_watch(
        &mut self,
        observer: NodeId,
        subject: NodeId,
        verdict: Verdict,
        of: Incarnation,
        unix_ms: u64,
    ) -> (Option<LivenessChange>, bool) {
        let Some(peer) = self.peers.get_mut(&subject) else { return (None, false) };
        peer.votes.insert(observer, (verdict, of));
        if subject == self.me {
            return (None, peer.valid(&(verdict, of)));
        }
        (self.evaluate(subject, unix_ms), false)
    }

    /// Removes a node that left or was evicted.
    pub fn remove(&mut self, node: NodeId) -> Option<LivenessChange> {
        let peer = self.peers.remove(&node)?;
        for (id, other) in &mut self.peers {
            if other.votes.remove(&node).is_some() {
                self.accused.insert(*id);
            }
        }
        if let Some(site) = &peer.placed {
            self.rings.place(node, site, false);
        }
        self.accused.remove(&node);
        self.watched.remove(&node);
        self.moved.insert(node);
        Some(LivenessChange { node, from: peer.liveness, to: Liveness::Left })
    }

    /// Records that a message arrived from `node`. If the local node had reported that peer as
    /// unresponsive, returns a `Fine` status that the caller must publish to withdraw the report.
    pub fn record_message(&mut self, node: NodeId, now_ms: u64) -> Option<(NodeId, Verdict, Incarnation)> {
        let watched = self.watched.get_mut(&node)?;
        if watched.found > Verdict::Fine {
            self.accused.insert(node);
        }
        watched.hears(now_ms);
        if watched.reported == Verdict::Fine {
            return None;
        }
        watched.reported = Verdict::Fine;
        Some((node, Verdict::Fine, self.peers.get(&node)?.incarnation))
    }

    /// Records that a node's host refused a connection.
    pub fn refused(&mut self, node: NodeId) {
        if let Some(watched) = self.watched.get_mut(&node) {
            self.hurry |= !watched.refused;
            watched.refused = true;
        }
    }

    /// Returns this node's heartbeat interval.
    #[must_use]
    pub fn beat_ms(&self) -> u64 {
        beat_ms(self.observers.len())
    }

    /// Returns the time at which [`View::tick`] must next be called, or `None` if it must be called
    /// immediately.
    #[must_use]
    pub fn due_ms(&self) -> Option<u64> {
        self.due_ms.filter(|_| !self.hurry)
    }

    /// Checks whether the heartbeat of any peer that this node monitors is overdue.
    pub fn tick(&mut self, now_ms: u64) -> TickActions {
        let late = self.due_ms.map_or(0, |due| now_ms.saturating_sub(due));
        self.due_ms = Some(now_ms + TICK_MS);
        self.hurry = false;
        self.refresh(now_ms);
        let mut judgement = TickActions { stalled: late > STALL_MS, ..TickActions::default() };
        if judgement.stalled {
            // This process was frozen and may have missed heartbeats. Restart every peer's timeout
            // and ask each peer for a new heartbeat.
            for (node, watched) in &mut self.watched {
                watched.hears(now_ms);
                judgement.ask.push(*node);
            }
            return judgement;
        }
        let mut due_ms = now_ms + TICK_MS;
        let is_crowded = self.is_crowded();
        for (node, watched) in &mut self.watched {
            if watched.renewed {
                watched.hears(now_ms);
            }
            let silent = now_ms.saturating_sub(watched.heard_ms);
            let [ask, suspect, missing] = watched.limits();
            let verdict = if silent >= missing {
                Verdict::Missing
            } else if silent >= suspect {
                Verdict::Suspect
            } else {
                Verdict::Fine
            };
            if silent >= ask {
                judgement.ask.push(*node);
            }
            if verdict == Verdict::Missing {
                judgement.missing.push(*node);
            }
            if std::mem::replace(&mut watched.found, verdict) != verdict {
                self.accused.insert(*node);
            }
            if std::mem::take(&mut watched.refuted) {
                let wait = text::backoff::doubled(watched.repeat.1, 1, REPEAT_MAX_MS).max(REPEAT_MS);
                watched.repeat = (now_ms + wait, wait);
            }
            // Publish a report if the peer's status is worse than the last one that we published.
            // During a mass failure (`is_crowded`), reduce traffic by not publishing the
            // intermediate status `Suspect`.
            if verdict > watched.reported
                && !(is_crowded && verdict == Verdict::Suspect)
                && let Some(peer) = self.peers.get(node)
                && (now_ms >= watched.repeat.0 || peer.accusers().any(|(who, _)| who != self.me))
            {
                watched.reported = verdict;
                judgement.write.push((*node, verdict, peer.incarnation));
            }
            // Schedule the next check for the moment at which this peer would become `Suspect` or
            // `Missing`.
            let next = [suspect, missing].into_iter().find(|limit| *limit > silent);
            due_ms = due_ms.min(next.map_or(u64::MAX, |limit| watched.heard_ms + limit));
        }
        self.due_ms = Some(due_ms);
        judgement
    }

    /// Records that the peer `node` has denied our failure report by announcing that it is alive.
    /// If the peer still sends us no heartbeats, we can then report it again.
    fn mark_refuted(&mut self, node: NodeId) {
        if let Some(watched) = self.watched.get_mut(&node).filter(|watched| watched.reported > Verdict::Fine) {
            (watched.reported, watched.refuted) = (Verdict::Fine, true);
        }
    }

    /// Returns `true` if this node monitors the peer `node` and that peer's heartbeat is overdue.
    #[must_use]
    pub fn misses(&self, node: NodeId) -> bool {
        self.watched.get(&node).is_some_and(|watched| watched.found > Verdict::Fine)
    }

    /// Applies pending membership and liveness changes to the ring topology, and recomputes which
    /// nodes monitor each other. Returns `false` if no changes were pending.
    pub fn refresh(&mut self, now_ms: u64) -> bool {
        if self.moved.is_empty() {
            return false;
        }
        for node in std::mem::take(&mut self.moved) {
            let Some(peer) = self.peers.get_mut(&node) else { continue };
            let site = peer.belongs(node == self.me).then(|| peer.facts.site.clone());
            if peer.placed == site {
                continue;
            }
            if let Some(before) = std::mem::replace(&mut peer.placed, site) {
                self.rings.place(node, &before, false);
            }
            if let Some(site) = &peer.placed {
                self.rings.place(node, site, true);
            }
        }
        self.observers = self.rings.observers(self.me, &self.my_site);
        let mut watched = BTreeMap::new();
        self.leaves.clear();
        let reach = self.rings.reach(self.me, &self.my_site);
        for (node, peer) in &self.peers {
            if !reach.covers(*node, || peer.facts.site == self.my_site) {
                continue;
            }
            let observers = self.rings.observers(*node, &peer.facts.site);
            if !peer.role.is_trusted() && peer.liveness < Liveness::Down && observers.first() == Some(&self.me) {
                self.leaves.push(*node);
            }
            if *node != self.me && observers.contains(&self.me) {
                let beat_ms = beat_ms(observers.len());
                let before = self.watched.get(node).copied().unwrap_or_else(|| Watched::new(now_ms, beat_ms));
                watched.insert(*node, Watched { beat_ms, ..before });
            }
        }
        self.watched = watched;
        true
    }

    /// Recomputes a member's liveness from the failure reports about it, and returns the change, if
    /// any.
    fn evaluate(&mut self, node: NodeId, unix_ms: u64) -> Option<LivenessChange> {
        let peer = self.peers.get(&node)?;
        let before = peer.liveness;
        if node == self.me {
            return None;
        }
        let accusers: Vec<(NodeId, Verdict)> = peer.accusers().collect();
        let misses = self.misses(node);
        let after = if accusers.is_empty() {
            if misses { Liveness::Suspect } else { Liveness::Alive }
        } else if before == Liveness::Down {
            Liveness::Down
        } else {
            let observers = self.rings.observers(node, &peer.facts.site);
            if self.is_lost(&observers, &accusers) {
                Liveness::Down
            } else if misses || self.is_suspect(&observers, &accusers) {
                Liveness::Suspect
            } else {
                Liveness::Alive
            }
        };
        if after == Liveness::Down || (accusers.is_empty() && !misses) {
            self.accused.remove(&node);
        } else {
            self.accused.insert(node);
        }
        if accusers.iter().all(|(who, _)| *who != self.me) {
            self.mark_refuted(node);
        }
        if after == before {
            return None;
        }
        let peer = self.peers.get_mut(&node)?;
        (peer.liveness, peer.since_ms) = (after, unix_ms);
        if (before == Liveness::Down) != (after == Liveness::Down) {
            self.moved.insert(node);
        }
        Some(LivenessChange { node, from: before, to: after })
    }

    /// Returns `true` if there are enough failure reports to declare a member down.
    ///
    /// `observers` are the nodes that monitor the member's heartbeats. Three of them must report
    /// the member as `Missing`. If fewer than three are alive, reports from all the live ones
    /// suffice.
    fn is_lost(&self, observers: &[NodeId], accusers: &[(NodeId, Verdict)]) -> bool {
        let says =
            |observer: &NodeId| accusers.iter().any(|(who, verdict)| who == observer && *verdict == Verdict::Missing);
        let votes = observers.iter().filter(|observer| says(observer)).count();
        votes >= 3 || (votes > 0 && observers.iter().filter(|observer| self.counts(**observer)).all(says))
    }

    /// Returns `true` if a decision on whether a peer has failed should wait for the report of
    /// `observer`, one of the nodes that monitor the peer.
    ///
    /// A monitoring node is not waited for if it is itself reported as unresponsive. During a
    /// network partition, its report would never arrive.
    fn counts(&self, observer: NodeId) -> bool {
        observer == self.me || (self.liveness(observer) == Some(Liveness::Alive) && !self.accused.contains(&observer))
    }

    /// Returns `true` if a member is reported as unresponsive by the local node, or by a majority
    /// of the live nodes that monitor it. The majority rule prevents one broken connection from
    /// making the whole cluster avoid the member.
    fn is_suspect(&self, observers: &[NodeId], accusers: &[(NodeId, Verdict)]) -> bool {
        let says = |observer: &NodeId| accusers.iter().any(|(who, _)| who == observer);
        if says(&self.me) {
            return true;
        }
        let say = observers.iter().filter(|observer| says(observer)).count();
        let do_not = observers.iter().filter(|observer| !says(observer) && self.counts(**observer)).count();
        say > do_not
    }

    /// Returns `true` if many members are reported as unresponsive at once. The caller should then
    /// re-evaluate their liveness only once per timer tick, because doing so after every change
    /// would take quadratic time.
    #[must_use]
    pub fn is_crowded(&self) -> bool {
        self.accused.len() > ACCUSED_FEW
    }

    /// Recomputes the liveness of all members that are reported as unresponsive, and returns the
    /// changes. The result can change without a new report if the nodes that monitor a member fail
    /// or are replaced.
    pub fn reconsider(&mut self, unix_ms: u64) -> Vec<LivenessChange> {
        let accused: Vec<NodeId> = self.accused.iter().copied().collect();
        accused.into_iter().filter_map(|node| self.evaluate(node, unix_ms)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn facts(site: &str) -> Facts {
        Facts {
            name: "n".into(),
            name_is_new: false,
            is_incomplete: false,
            horizon: Default::default(),
            site: site.into(),
            key: String::new(),
            addresses: vec![],
            labels: BTreeMap::new(),
            instance: 0,
            version: String::new(),
            level: 1,
            other: serde_json::Map::new(),
        }
    }

    fn view(nodes: u64) -> View {
        let mut view = View::new(NodeId(0), "a".into());
        for n in 0..nodes {
            view.set_facts(NodeId(n), facts("a"), Role::Member, (1, 1), 0);
        }
        view.tick(0);
        view
    }

    #[test]
    fn silence_leads_to_suspect_then_missing_and_a_heartbeat_clears_it() {
        // The timeouts depend on the heartbeat interval, which is 500 ms in a cluster of two or
        // three nodes and 1 s in a cluster of five.
        for (nodes, verdicts) in [
            (2, [(2_000, Verdict::Suspect), (3_800, Verdict::Missing)]),
            (3, [(2_000, Verdict::Suspect), (3_800, Verdict::Missing)]),
            (5, [(2_500, Verdict::Suspect), (4_300, Verdict::Missing)]),
        ] {
            let mut view = view(nodes);
            assert_eq!(view.beat_ms(), if nodes == 5 { 1_000 } else { 500 });
            let mut reported = Vec::new();
            let mut now = 0;
            while now < 6_000 {
                now = view.due_ms().unwrap();
                let written = view.tick(now).write.into_iter().filter(|(node, ..)| *node == NodeId(1));
                reported.extend(written.map(|(_, verdict, _)| (now, verdict)));
            }
            assert_eq!(reported, verdicts, "{nodes} nodes");
        }
        let mut view = view(2);
        let now = 9_000;
        view.tick(TICK_MS);
        view.watched.get_mut(&NodeId(1)).unwrap().reported = Verdict::Missing;
        assert_eq!(view.record_message(NodeId(1), now), Some((NodeId(1), Verdict::Fine, (1, 1))));
        assert_eq!(view.record_message(NodeId(1), now), None);
    }

    #[test]
    fn a_stalled_node_issues_no_verdicts() {
        let mut view = view(2);
        view.tick(TICK_MS);
        let judgement = view.tick(TICK_MS + 9_000);
        assert!(judgement.stalled && judgement.write.is_empty());
        assert_eq!(judgement.ask, [NodeId(1)]);
    }

    #[test]
    fn a_refused_dial_shortens_the_wait() {
        let mut view = view(2);
        view.refused(NodeId(1));
        assert_eq!(view.due_ms(), None, "a tick is due immediately");
        view.tick(0);
        let at = loop {
            let now = view.due_ms().unwrap();
            if view.tick(now).write.iter().any(|(_, verdict, _)| *verdict == Verdict::Missing) {
                break now;
            }
        };
        assert_eq!(at, REFUSED_AFTER_MS);
    }

    #[test]
    fn three_of_four_observers_or_all_live_ones_make_it_down_and_a_newer_row_refutes() {
        let mut view = view(9);
        let subject = NodeId(5);
        let observers = view.rings().observers(subject, "a");
        let mut turned = None;
        for (n, observer) in observers.iter().take(3).enumerate() {
            // Before this iteration's report, at most two of the peer's four monitoring nodes have
            // reported it as failed. That is no majority, so the peer must still be `Alive`. If one
            // of those reports came from the local node (node 0), the peer must be `Suspect`
            // instead, because a node always trusts its own report.
            let own = observers[..n].contains(&NodeId(0));
            assert_eq!(view.liveness(subject), Some(if own { Liveness::Suspect } else { Liveness::Alive }));
            turned = view.set_watch(*observer, subject, Verdict::Missing, (1, 1), 9).0.or(turned);
        }
        assert_eq!(turned.unwrap().to, Liveness::Down);
        view.set_watch(observers[3], subject, Verdict::Missing, (0, 9), 9);
        let back = view.set_facts(subject, facts("a"), Role::Member, (1, 2), 10).unwrap();
        assert_eq!((back.from, back.to), (Liveness::Down, Liveness::Alive));
    }

    #[test]
    fn the_last_node_decides_alone() {
        let mut view = view(3);
        view.set_watch(NodeId(0), NodeId(1), Verdict::Missing, (1, 1), 5);
        assert_eq!(view.liveness(NodeId(1)), Some(Liveness::Suspect), "the third may still see it");
        view.set_watch(NodeId(0), NodeId(2), Verdict::Missing, (1, 1), 5);
        view.reconsider(6);
        assert_eq!((view.liveness(NodeId(1)), view.liveness(NodeId(2))), (Some(Liveness::Down), Some(Liveness::Down)));
    }

    #[test]
    fn a_minority_of_observers_makes_nobody_suspect_to_the_others() {
        let mut view = view(4);
        // Nodes 2 and 3 cannot reach each other, but this node reaches both.
        view.set_watch(NodeId(3), NodeId(2), Verdict::Missing, (1, 1), 5);
        view.set_watch(NodeId(2), NodeId(3), Verdict::Missing, (1, 1), 5);
        view.reconsider(6);
        assert_eq!(
            (view.liveness(NodeId(2)), view.liveness(NodeId(3))),
            (Some(Liveness::Alive), Some(Liveness::Alive))
        );
        // A single report from the local node (node 0) is enough to mark a member as suspect in the
        // local view.
        view.set_watch(NodeId(0), NodeId(2), Verdict::Suspect, (1, 1), 7);
        assert_eq!(view.liveness(NodeId(2)), Some(Liveness::Suspect));
    }

    #[test]
    fn refuted_verdicts_are_repeated_with_backoff() {
        let mut view = view(3);
        let subject = NodeId(1);
        let third = NodeId(2);
        let mut now = 0;
        let mut reported = Vec::new();
        let mut seq = 1;
        while now < 600_000 {
            now = view.due_ms().unwrap();
            view.record_message(third, now);
            for (node, verdict, of) in view.tick(now).write {
                assert_eq!(node, subject);
                view.set_watch(NodeId(0), node, verdict, of, now);
                // Simulate the peer denying our failure report: it publishes a newer version of its
                // self-description, which proves that it is alive.
                seq += 1;
                view.set_facts(subject, facts("a"), Role::Member, (1, seq), now);
                reported.push(now);
            }
            view.reconsider(now);
            let expected = if reported.is_empty() { Liveness::Alive } else { Liveness::Suspect };
            assert_eq!(
                view.liveness(subject),
                Some(expected),
                "at {now}: must stay suspect locally after a refutation"
            );
        }
        assert!((5..=14).contains(&reported.len()), "{reported:?}");
        // Once a second node also reports the peer as missing, the local node repeats its own
        // report without waiting for the backoff.
        view.set_watch(third, subject, Verdict::Missing, (1, seq), now);
        let now = view.due_ms().unwrap();
        let write = view.tick(now).write;
        assert_eq!(write, [(subject, Verdict::Missing, (1, seq))]);
        assert_eq!(view.set_watch(NodeId(0), subject, Verdict::Missing, (1, seq), now).0.unwrap().to, Liveness::Down);
        // When the peer restarts, it counts as alive immediately and its heartbeat timeouts are
        // reset.
        assert_eq!(view.set_facts(subject, facts("a"), Role::Member, (2, 1), now).unwrap().to, Liveness::Alive);
        view.record_message(third, now);
        assert!(view.tick(now + 10).write.is_empty());
        view.reconsider(now);
        assert_eq!(view.liveness(subject), Some(Liveness::Alive));
    }

    #[test]
    fn in_a_partition_two_of_four_observers_suffice() {
        let mut view = view(9);
        let subject = NodeId(5);
        let observers = view.rings().observers(subject, "a");
        // Simulate a partition: two of the nodes that monitor `subject` stay reachable, and the
        // rest are themselves reported as missing.
        let here: Vec<NodeId> = observers.iter().copied().filter(|node| *node != NodeId(0)).take(2).collect();
        for node in observers.iter().filter(|node| !here.contains(node) && **node != NodeId(0)) {
            view.set_watch(NodeId(0), *node, Verdict::Missing, (1, 1), 5);
        }
        for node in here {
            view.set_watch(node, subject, Verdict::Missing, (1, 1), 6);
        }
        view.set_watch(NodeId(0), subject, Verdict::Missing, (1, 1), 6);
        view.reconsider(7);
        assert_eq!(view.liveness(subject), Some(Liveness::Down));
    }

    #[test]
    fn workers_are_observed_and_observe_nobody() {
        let mut view = view(4);
        view.set_role(NodeId(3), Role::Worker);
        view.tick(10);
        assert_eq!(view.rings().len(), 3);
        assert!(
            view.rings().observers(NodeId(3), "a").len() == 3
                && !view.rings().observers(NodeId(1), "a").contains(&NodeId(3))
        );
        assert_eq!(view.leaves().contains(&NodeId(3)), view.rings().observers(NodeId(3), "a")[0] == NodeId(0));
    }

    #[test]
    fn a_verdict_about_this_node_must_be_refuted() {
        let mut view = view(3);
        assert!(view.set_watch(NodeId(1), NodeId(0), Verdict::Suspect, (1, 1), 5).1);
        assert!(!view.set_watch(NodeId(1), NodeId(0), Verdict::Suspect, (0, 9), 5).1, "of an earlier incarnation");
    }

    #[test]
    fn watch_rows_read_back() {
        let body = watch_body(Verdict::Missing, (3, 700));
        assert_eq!(read_watch(&body.0), Some((Verdict::Missing, (3, 700))));
        assert_eq!(read_watch(&[9, 1, 1]), None);
        assert_eq!(read_watch(&[]), None);
    }

    proptest::proptest! {
        #[test]
        fn parsing_arbitrary_row_bodies_never_panics(bytes in proptest::collection::vec(proptest::num::u8::ANY, 0..80)) {
            if let Some((verdict, of)) = read_watch(&bytes) {
                proptest::prop_assert_eq!(read_watch(&watch_body(verdict, of).0), Some((verdict, of)));
            }
            let _ = serde_json::from_slice::<Facts>(&bytes);
            let _ = crate::table::tombstone::published(&bytes);
            let _ = crate::table::tombstone::period_of(&bytes);
        }
    }
}
