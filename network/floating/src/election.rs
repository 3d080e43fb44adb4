//! Decides whether this node holds one address. This module does no I/O and reads no clock.

use container::overlay::Channel;
use std::collections::BTreeMap;

/// A monotonic time in milliseconds.
pub(crate) type Ms = u64;

/// The interval at which [`Election::tick`] must be called.
pub(crate) const TICK_MS: Ms = 50;
const HEARTBEAT_MS: Ms = 100;
/// A peer counts as gone after this long without a heartbeat.
const SILENT_MS: Ms = 220;
/// The same for an address whose holder cannot be probed, where a mistake is not caught.
const SILENT_UNPROBED_MS: Ms = 1_000;
/// The number of unanswered probes, one for each tick, after which an address is free.
const PROBES: u32 = 2;
/// A node that has heard nobody for this long is cut off.
const CUT_OFF_MS: Ms = 1_000;
/// The interval of the probes that check whether this node is cut off.
const WITNESS_MS: Ms = 200;
/// The time after which the kernel removes an address that is not renewed.
pub(crate) const LEASE_SECONDS: u32 = 3;
const RENEW_MS: Ms = 1_000;
/// A machine that answers for this long is no former holder whose lease runs out.
const FOREIGN_MS: Ms = 6_000;
/// The times after a takeover at which the address is announced. Switches and hosts can miss one.
const ANNOUNCE_MS: [Ms; 5] = [0, 50, 100, 1_000, 5_000];
/// The most peers that are remembered. Only five are candidates at a time.
const PEERS_MAX: usize = 32;
/// The version of [`Heartbeat`] on the wire.
const VERSION: u8 = 1;

/// How well a node suits an address, in rising order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fitness {
    /// The node must not hold the address.
    Unfit,
    /// The node holds the address only while no other is fit, because it is drained or stops.
    LastResort,
    Fit,
}

/// The state that a node tells the other candidates.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Heartbeat {
    /// The address's random token. It keeps hosts that do not see the LAN from forging heartbeats.
    pub(crate) token: u128,
    /// The sender's rank, which also identifies it. The highest wins among equally fit nodes.
    pub(crate) rank: u64,
    pub(crate) fitness: Fitness,
    pub(crate) is_holder: bool,
}

impl Heartbeat {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let head = [Channel::HEARTBEATS.tag, VERSION, self.fitness as u8, self.is_holder.into()];
        [&head[..], &self.token.to_be_bytes(), &self.rank.to_be_bytes()].concat()
    }

    pub(crate) fn parse(bytes: &[u8]) -> Option<Self> {
        let (&[_, VERSION, fitness, is_holder], rest) = bytes.split_first_chunk()? else { return None };
        let (token, rank) = rest.split_first_chunk()?;
        Some(Self {
            token: u128::from_be_bytes(*token),
            rank: u64::from_be_bytes(*rank.first_chunk()?),
            fitness: *[Fitness::Unfit, Fitness::LastResort, Fitness::Fit].get(usize::from(fitness))?,
            is_holder: is_holder != 0,
        })
    }
}

/// This node's circumstances at one tick.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Own {
    pub(crate) rank: u64,
    pub(crate) fitness: Fitness,
    /// False if the node may keep the address but not take it.
    pub(crate) is_candidate: bool,
    /// True if the LAN has machines whose silence means that this node is cut off.
    pub(crate) expects_witness: bool,
    /// False in a cloud, where ARP says nothing about the holder.
    pub(crate) can_probe: bool,
    /// True if the holder counts as down, and this side of the mesh may take the address from it.
    pub(crate) is_holder_cut_off: bool,
}

/// A step that the caller must perform.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Action {
    /// Add the address to the interface.
    Take,
    Renew,
    Release,
    /// Tell the LAN that this host has the address.
    Announce,
    /// Ask whether another machine has the address.
    Probe,
    /// Ask the gateway and the other nodes' kernels for a sign of life.
    AskWitnesses,
    /// Send a heartbeat with this fitness and whether this node is the holder.
    Heartbeat(Fitness, bool),
}

/// One node's view of the election for one address.
#[derive(Debug, Default)]
pub(crate) struct Election {
    /// The time of the next renewal, while this node holds the address.
    renew_at: Option<Ms>,
    peers: BTreeMap<u64, (Heartbeat, Ms)>,
    ticked_at: Ms,
    /// The time until which this node only listens, after a start or a stall.
    listen_until: Ms,
    /// The last time that any machine on the LAN was heard.
    contact_at: Ms,
    /// The time at which a holder said that it had released the address.
    released_at: Option<Ms>,
    /// The first and the last time that another machine claimed the address.
    claimed: Option<(Ms, Ms)>,
    unanswered: u32,
    /// True if the LAN may have followed the announcements of a rival.
    has_met_rival: bool,
    announcements: Vec<Ms>,
    heartbeat_at: Ms,
    witness_at: Ms,
}

impl Election {
    /// Starts an election. `is_holder` is true if the host has the address from an earlier process.
    pub(crate) fn new(now: Ms, is_holder: bool) -> Self {
        let renew_at = is_holder.then_some(now);
        Self { renew_at, ticked_at: now, listen_until: now + SILENT_MS, contact_at: now, ..Self::default() }
    }

    pub(crate) fn is_holder(&self) -> bool {
        self.renew_at.is_some()
    }

    /// Returns true if a machine that sends no heartbeats keeps answering for the address.
    pub(crate) fn is_foreign(&self) -> bool {
        self.claimed.is_some_and(|(first, last)| last - first >= FOREIGN_MS)
    }

    /// Returns true if the sender of a new heartbeat may have held the address beside this node. A
    /// peer that was silent may have heard this node first, and released the address already.
    pub(crate) fn is_rival(&self, heartbeat: Heartbeat) -> bool {
        self.is_holder() && (heartbeat.is_holder || !self.peers.contains_key(&heartbeat.rank))
    }

    /// Records a peer's heartbeat. Returns true if the next tick should not wait.
    pub(crate) fn heard(&mut self, now: Ms, heartbeat: Heartbeat) -> bool {
        self.contact_at = now;
        if self.peers.len() >= PEERS_MAX && !self.peers.contains_key(&heartbeat.rank) {
            return false;
        }
        self.has_met_rival |= self.is_rival(heartbeat);
        let was_holder = self.peers.insert(heartbeat.rank, (heartbeat, now)).is_some_and(|(old, _)| old.is_holder);
        if was_holder && !heartbeat.is_holder {
            self.released_at = Some(now);
        }
        was_holder && !heartbeat.is_holder
    }

    /// Records that a witness has answered.
    pub(crate) fn witnessed(&mut self, now: Ms) {
        self.contact_at = now;
    }

    /// Records that another machine answered for the address, or announced it.
    pub(crate) fn claimed(&mut self, now: Ms) {
        self.claimed = Some((self.claimed.map_or(now, |(first, _)| first), now));
        (self.unanswered, self.contact_at) = (0, now);
    }

    /// Returns the steps that are due. The caller must first record all that it has received.
    pub(crate) fn tick(&mut self, now: Ms, own: Own) -> Vec<Action> {
        let mut actions = Vec::new();
        let silent_ms = if own.can_probe { SILENT_MS } else { SILENT_UNPROBED_MS };
        self.forgive_stall(now, silent_ms, &mut actions);
        self.peers.retain(|_, (_, at)| now < *at + silent_ms);
        let is_cut_off = own.expects_witness && now >= self.contact_at + CUT_OFF_MS;
        let fitness = if is_cut_off { Fitness::Unfit } else { own.fitness };
        if self.is_holder() {
            self.hold(now, fitness, own.rank, &mut actions);
        } else {
            self.compete(now, Own { fitness, ..own }, &mut actions);
        }
        if own.expects_witness && now >= self.witness_at.max(self.contact_at) + WITNESS_MS {
            self.witness_at = now;
            actions.push(Action::AskWitnesses);
        }
        let has_changed = actions.iter().any(|action| matches!(action, Action::Take | Action::Release));
        if has_changed || (now >= self.heartbeat_at && (own.is_candidate || self.is_holder())) {
            // Half a tick early, so that a tick that comes a moment too soon still sends it.
            self.heartbeat_at = now + HEARTBEAT_MS - TICK_MS / 2;
            let limit = match (own.is_candidate || self.is_holder(), own.can_probe && self.peers.is_empty()) {
                (false, _) => Fitness::Unfit,
                // This node hears no peer, so one that hears it may have to take over.
                (true, true) => Fitness::LastResort,
                (true, false) => Fitness::Fit,
            };
            actions.push(Action::Heartbeat(fitness.min(limit), self.is_holder()));
        }
        actions
    }

    /// Keeps a pause of this process from counting as the silence of others.
    fn forgive_stall(&mut self, now: Ms, silent_ms: Ms, actions: &mut Vec<Action>) {
        let pause = now - std::mem::replace(&mut self.ticked_at, now);
        if pause > SILENT_MS {
            (self.listen_until, self.unanswered, self.released_at) = (now + silent_ms, 0, None);
            self.contact_at = now.min(self.contact_at + pause);
        }
        let expired_at = |renew_at| renew_at + Ms::from(LEASE_SECONDS) * 1_000 - RENEW_MS;
        if self.renew_at.take_if(|at| now >= expired_at(*at)).is_some() {
            actions.push(Action::Release);
        }
    }

    fn hold(&mut self, now: Ms, fitness: Fitness, rank: u64, actions: &mut Vec<Action>) {
        let peers = || self.peers.values().map(|(peer, _)| peer);
        let rival = peers().filter(|peer| peer.is_holder).map(|peer| (peer.fitness, peer.rank)).max();
        // Two holders that hear each other decide by rank. Otherwise the later claim wins.
        let was_displaced = self.claimed.take().is_some() && rival.is_none() && self.announcements.is_empty();
        let has_better = peers().any(|peer| peer.fitness > fitness) || rival > Some((fitness, rank));
        if fitness == Fitness::Unfit || has_better || was_displaced {
            (self.renew_at, self.unanswered, self.released_at) = (None, 0, None);
            return actions.push(Action::Release);
        }
        if std::mem::take(&mut self.has_met_rival) {
            self.announcements = ANNOUNCE_MS.map(|delay| now + delay).to_vec();
        }
        if self.renew_at.is_some_and(|at| now >= at) {
            self.renew_at = Some(now + RENEW_MS);
            actions.push(Action::Renew);
        }
        if self.announcements.first().is_some_and(|at| now >= *at) {
            self.announcements.remove(0);
            actions.push(Action::Announce);
        }
    }

    fn compete(&mut self, now: Ms, own: Own, actions: &mut Vec<Action>) {
        // A less fit holder releases the address when it hears this node, but it may hear nothing.
        let may_challenge = own.can_probe && own.is_holder_cut_off;
        let yields = |(peer, _): &(Heartbeat, Ms)| match peer.is_holder {
            true => !may_challenge || peer.fitness >= own.fitness,
            false => (peer.fitness, peer.rank) > (own.fitness, own.rank),
        };
        if !own.is_candidate || own.fitness == Fitness::Unfit || self.peers.values().any(yields) {
            (self.unanswered, self.claimed) = (0, None);
            return;
        }
        let was_released = self.released_at.take().is_some_and(|at| now < at + SILENT_MS);
        let is_free =
            if own.can_probe { self.unanswered >= PROBES } else { now >= self.listen_until + SILENT_UNPROBED_MS };
        if was_released || (is_free && now >= self.listen_until) {
            (self.renew_at, self.claimed) = (Some(now + RENEW_MS), None);
            self.announcements = ANNOUNCE_MS[1..].iter().map(|delay| now + delay).collect();
            actions.extend([Action::Take, Action::Announce]);
        } else if own.can_probe {
            self.unanswered += 1;
            actions.push(Action::Probe);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Node {
        election: Election,
        own: Own,
        /// The time until which its kernel has the address.
        lease_until: Ms,
        is_running: bool,
        is_plugged: bool,
    }

    /// Three nodes on a switch. The last has the highest rank.
    struct Lan {
        now: Ms,
        nodes: Vec<Node>,
        has_foreign_owner: bool,
    }

    impl Lan {
        fn new() -> Self {
            let node = |rank| Node {
                election: Election::new(0, false),
                own: Own {
                    rank,
                    fitness: Fitness::Fit,
                    is_candidate: true,
                    expects_witness: true,
                    can_probe: true,
                    is_holder_cut_off: false,
                },
                lease_until: 0,
                is_running: true,
                is_plugged: true,
            };
            Self { now: 0, nodes: (0..3).map(node).collect(), has_foreign_owner: false }
        }

        fn settled() -> Self {
            let mut lan = Self::new();
            lan.run(10_000);
            assert_eq!(lan.holders(), [2]);
            lan
        }

        fn holders(&self) -> Vec<usize> {
            (0..3).filter(|at| self.nodes[*at].lease_until > self.now).collect()
        }

        fn reachable_holders(&self) -> usize {
            self.holders().into_iter().filter(|at| self.nodes[*at].is_plugged).count()
        }

        /// Returns the time for which clients found no holder. There must never be two.
        fn run(&mut self, duration: Ms) -> Ms {
            let mut outage = 0;
            for _ in 0..duration / TICK_MS {
                self.now += TICK_MS;
                (0..3).for_each(|at| self.tick(at));
                assert!(self.reachable_holders() <= 1, "at {}", self.now);
                outage += if self.reachable_holders() == 0 { TICK_MS } else { 0 };
            }
            outage
        }

        fn tick(&mut self, at: usize) {
            let now = self.now;
            let Node { own, is_running, is_plugged, .. } = &self.nodes[at];
            let own = *own;
            let is_plugged = *is_plugged;
            for action in if *is_running { self.nodes[at].election.tick(now, own) } else { Vec::new() } {
                match action {
                    Action::Take | Action::Renew => self.nodes[at].lease_until = now + 3_000,
                    Action::Release => self.nodes[at].lease_until = 0,
                    _ if !is_plugged => {}
                    Action::Probe if self.has_foreign_owner || self.reachable_holders() > 0 => {
                        self.nodes[at].election.claimed(now);
                    }
                    Action::AskWitnesses => self.nodes[at].election.witnessed(now),
                    Action::Heartbeat(fitness, is_holder) => {
                        let bytes = Heartbeat { token: 1, rank: own.rank, fitness, is_holder }.encode();
                        let hears = |node: &&mut Node| node.own.rank != own.rank && node.is_plugged && node.is_running;
                        for node in self.nodes.iter_mut().filter(hears) {
                            node.election.heard(now, Heartbeat::parse(&bytes).unwrap());
                        }
                    }
                    Action::Probe | Action::Announce => {}
                }
            }
        }
    }

    #[test]
    fn a_holder_that_is_cut_off_is_replaced_and_gives_the_address_up() {
        let mut lan = Lan::settled();
        lan.nodes[2].is_plugged = false;
        assert!(lan.run(2_000) <= 350);
        assert_eq!(lan.holders(), [1]);
        lan.nodes[2].is_plugged = true;
        assert_eq!((lan.run(5_000), lan.holders()), (0, vec![1]), "the address does not move back");
    }

    #[test]
    fn a_stalled_holder_is_replaced_only_after_its_lease() {
        let mut lan = Lan::settled();
        for (pause, holder) in [(1_500, 2), (5_000, 1)] {
            lan.nodes[2].is_running = false;
            assert!(lan.run(pause) <= 150);
            lan.nodes[2].is_running = true;
            assert_eq!((lan.run(3_000), lan.holders()), (0, vec![holder]));
        }
    }

    #[test]
    fn a_drained_holder_hands_over_unless_it_is_the_last() {
        let mut lan = Lan::settled();
        for (drained, holder) in [(2, 1), (1, 0), (0, 0)] {
            lan.nodes[drained].own.fitness = Fitness::LastResort;
            assert!(lan.run(1_000) <= TICK_MS);
            assert_eq!(lan.holders(), [holder]);
        }
    }

    #[test]
    fn nobody_takes_the_address_of_another_machine() {
        let mut lan = Lan { has_foreign_owner: true, ..Lan::new() };
        assert_eq!(lan.run(10_000), 10_000);
        assert!(lan.nodes[2].election.is_foreign());
        lan.has_foreign_owner = false;
        assert!(lan.run(1_000) <= 150 && !lan.nodes[2].election.is_foreign());
    }

    #[test]
    fn a_holder_that_sends_but_hears_nothing_is_challenged_if_it_is_cut_off_and_can_be_displaced() {
        let is_taken = |is_holder_cut_off, can_probe| {
            let own =
                |rank| Own { rank, expects_witness: false, is_holder_cut_off, can_probe, ..Lan::new().nodes[0].own };
            let [mut holder, mut other] = [true, false].map(|is_holder| Election::new(0, is_holder));
            (1..100).map(|tick| tick * TICK_MS).any(|now| {
                for action in holder.tick(now, own(2)) {
                    if let Action::Heartbeat(fitness, is_holder) = action {
                        other.heard(now, Heartbeat { token: 1, rank: 2, fitness, is_holder });
                    }
                }
                other.tick(now, own(1)).contains(&Action::Take)
            })
        };
        assert_eq!([is_taken(true, true), is_taken(false, true), is_taken(true, false)], [true, false, false]);
    }

    #[test]
    fn a_holder_announces_again_when_a_silent_peer_returns() {
        let own = Own { rank: 3, ..Lan::new().nodes[0].own };
        let mut election = Election::new(0, true);
        assert!(!election.tick(50, own).contains(&Action::Announce));
        election.heard(60, Heartbeat { token: 1, rank: 2, fitness: Fitness::Fit, is_holder: false });
        assert!(election.tick(100, own).contains(&Action::Announce));
    }

    #[test]
    fn of_two_holders_the_higher_rank_stays_and_announces() {
        let own = |rank| Own { rank, ..Lan::new().nodes[0].own };
        for (rank, expected) in [(1, Action::Release), (3, Action::Announce)] {
            let mut election = Election::new(0, true);
            election.heard(10, Heartbeat { token: 1, rank: 2, fitness: Fitness::Fit, is_holder: true });
            assert!(election.tick(50, own(rank)).contains(&expected));
        }
    }
}
