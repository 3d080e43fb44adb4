//! Schedules pings to other nodes over the overlay network, and derives each node's reachability
//! ([`Path`]) from the replies. The caller sends and receives the packets.
//!
//! Nodes to which this node routes traffic are pinged about once a second, and all others rarely.
//! After a lost ping, several more are sent in quick succession. The path counts as broken only if
//! those are lost too.

use service::{Ms, NodeId, Path};
use std::collections::{BTreeMap, VecDeque};
use std::net::Ipv4Addr;

/// A ping without a reply after this time is overdue and triggers rapid retries. The value exceeds
/// the round-trip time between most sites.
const LATE_MS: Ms = 300;
/// Interval between pings while a reply is overdue.
const QUICK_MS: Ms = 250;
/// The path to a node counts as broken when no ping has been answered for this long and at least
/// [`LOST_MIN`] replies are overdue.
const SILENT_MS: Ms = 1_000;
const LOST_MIN: usize = 3;
/// A longer timeout, used instead of [`SILENT_MS`] for a node that has never replied, because that
/// node may still be setting up its overlay device.
const SILENT_NEW_MS: Ms = 3_000;
/// Timeout after which MTU-sized packets to a node count as blocked. This timeout and the required
/// number of lost pings are both higher than for small pings, because a busy link drops large
/// packets more often.
const SILENT_FULL_MS: Ms = 2_000;
const LOST_FULL_MIN: usize = 6;
/// On slow links, the timeout for declaring a path broken is extended to this many round-trip
/// times, but to at most `ROUND_TRIPS_MS_MAX`.
const ROUND_TRIPS: Ms = 4;
const ROUND_TRIPS_MS_MAX: Ms = 8_000;
/// Maximum number of unanswered requests remembered for each node and packet size. Answers to older
/// requests are ignored.
const FLYING_MAX: usize = 16;
/// Initial delay before a broken path is probed again. The delay doubles with each retry, up to the
/// maximum returned by `Pace::of`.
const RETRY_MS: Ms = 1_000;
/// If `poll` is called later than requested by more than this, the process is assumed to have been
/// suspended. Ping replies missed during that time do not count as lost.
const STALL_MS: Ms = 200;

/// The priority of monitoring a node, which determines how often it is pinged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Watch {
    /// The local node routes no traffic to the peer's containers, so the peer is pinged rarely.
    Seldom,
    /// The local node routes traffic to the peer's containers, so the peer is pinged often.
    Routed,
    /// The peer's containers receive traffic, but its shoal process is stopped. The peer is pinged
    /// most often, because pings are the only way to notice if its host fails.
    Away,
}

/// A node to probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Target {
    /// IP address of the node's overlay network interface. The kernel answers pings to it even if
    /// shoal is not running.
    pub device: Ipv4Addr,
    /// Address of a container on the node. The container may answer even if a firewall drops
    /// packets to the host itself.
    pub container: Option<Ipv4Addr>,
    /// A number that changes whenever the packets take another way or use another key.
    pub route: u64,
    /// The size of a large ping, in bytes.
    pub mtu: u32,
    /// Determines how often the node is pinged.
    pub watch: Watch,
}

/// An echo request to send.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Probe {
    /// Destination address.
    pub to: Ipv4Addr,
    /// The ICMP sequence number, which the reply echoes.
    pub number: u16,
    /// The size in bytes, if the ping must check that large packets get through.
    pub full: Option<u32>,
}

/// The state of the pings of one size (small or MTU-sized) to one node.
#[derive(Debug, Clone, Default)]
struct Lane {
    /// Sequence numbers and send times of unanswered pings, oldest first. A reply removes its own
    /// entry and all older ones.
    flying: VecDeque<(u16, Ms)>,
    sent_ms: Option<Ms>,
    answered_ms: Option<Ms>,
    round_trip_ms: Ms,
    /// Number of pings sent since the last reply.
    tries: usize,
    broken: bool,
    /// Delay before the next ping while the node is unreachable.
    retry_ms: Ms,
}

impl Lane {
    fn is_late(&self, now: Ms) -> bool {
        self.flying.front().is_some_and(|(_, sent)| sent + LATE_MS <= now)
    }

    fn is_silent(&self, now: Ms, silent_ms: Ms, lost_min: usize) -> bool {
        let silent_ms = (self.round_trip_ms * ROUND_TRIPS).min(ROUND_TRIPS_MS_MAX).max(silent_ms);
        let late = self.flying.iter().filter(|(_, sent)| sent + QUICK_MS <= now).count();
        late >= lost_min && self.flying.front().is_some_and(|(_, sent)| sent + silent_ms <= now)
    }

    /// Returns the time at which the next ping is due. `every` is the normal interval, used while
    /// replies are arriving.
    fn due(&self, every: Ms) -> Ms {
        let Some(sent) = self.sent_ms else { return 0 };
        match self.flying.front() {
            _ if self.broken => sent + self.retry_ms,
            Some((_, first)) => (first + LATE_MS).max(sent + QUICK_MS).min(sent + every),
            None => sent + every,
        }
    }

    fn send(&mut self, now: Ms, number: u16, retry_max: Ms) {
        if self.flying.len() == FLYING_MAX {
            self.flying.pop_front();
        }
        self.flying.push_back((number, now));
        self.sent_ms = Some(now);
        self.tries += 1;
        self.retry_ms = text::backoff::doubled(self.retry_ms, 1, retry_max).max(RETRY_MS);
    }

    /// Forgets the outstanding pings and makes the next one due immediately. A broken path stays
    /// marked as broken until a reply arrives.
    fn again(&mut self) {
        self.flying.clear();
        (self.sent_ms, self.retry_ms) = (None, 0);
    }

    /// Records a ping reply. Returns false if its sequence number matches no outstanding ping.
    fn answered(&mut self, now: Ms, number: u16) -> bool {
        let Some(place) = self.flying.iter().position(|(flying, _)| *flying == number) else { return false };
        self.round_trip_ms = now.saturating_sub(self.flying[place].1);
        self.flying.drain(..=place);
        (self.answered_ms, self.broken, self.retry_ms, self.tries) = (Some(now), false, 0, 0);
        true
    }
}

#[derive(Debug, Clone)]
struct Peer {
    target: Target,
    small: Lane,
    full: Lane,
}

/// The numbers of nodes to be pinged, from which the ping intervals are computed. The intervals
/// grow with these numbers, so that a node's total ping traffic stays constant in a larger mesh.
#[derive(Debug, Clone, Copy)]
struct Pace {
    routed: Ms,
    all: Ms,
}

impl Pace {
    /// Returns two intervals: the normal time between pings, and the maximum retry delay while the
    /// path is broken. `full` selects MTU-sized pings.
    fn of(self, watch: Watch, full: bool) -> (Ms, Ms) {
        match (watch, full) {
            (Watch::Away, false) => (300, 15_000),
            (Watch::Routed, false) => ((self.routed * 250).max(1_000), 4_000),
            (Watch::Routed | Watch::Away, true) => ((self.routed * 7_500).max(15_000), 15_000),
            (Watch::Seldom, false) => ((self.all * 15_000).max(60_000), 60_000),
            (Watch::Seldom, true) => ((self.all * 600_000).max(3_600_000), 600_000),
        }
    }
}

impl Peer {
    fn path(&self) -> Path {
        match (self.small.broken, self.full.broken) {
            (true, _) => Path::Silent,
            (false, true) => Path::SmallOnly,
            (false, false) if self.full.answered_ms.is_some() => Path::Good,
            (false, false) => Path::Unknown,
        }
    }

    /// Returns the times at which the next small ping and the next MTU-sized ping are due.
    ///
    /// MTU-sized pings are sent only while small ones get replies. When an MTU-sized ping is
    /// overdue, small pings are sent more often, to find out whether only large packets are lost.
    fn due(&self, now: Ms, pace: Pace) -> [Ms; 2] {
        let small = pace.of(self.target.watch, false).0;
        let full = pace.of(self.target.watch, true).0;
        let doubt = !self.full.broken && self.full.is_late(now);
        let has_replied = self.small.answered_ms.is_some() && !self.small.broken && !self.small.is_late(now);
        [self.small.due(if doubt { QUICK_MS } else { small }), if has_replied { self.full.due(full) } else { Ms::MAX }]
    }

    fn judge(&mut self, now: Ms) {
        let silent_ms = if self.small.answered_ms.is_some() { SILENT_MS } else { SILENT_NEW_MS };
        if !self.small.broken && self.small.is_silent(now, silent_ms, LOST_MIN) {
            self.small.broken = true;
            self.full.again();
        }
        let has_replied = self.small.answered_ms.is_some_and(|replied_ms| replied_ms + SILENT_MS > now);
        if !self.full.broken && has_replied && self.full.is_silent(now, SILENT_FULL_MS, LOST_FULL_MIN) {
            self.full.broken = true;
        }
    }

    fn send(&mut self, now: Ms, number: u16, full: bool, pace: Pace) -> Probe {
        let retry_max = pace.of(self.target.watch, full).1;
        let lane = if full { &mut self.full } else { &mut self.small };
        // While no replies arrive, alternate between pinging the host and one of its containers,
        // because a firewall may drop pings to the host only.
        let container = self.target.container.filter(|_| lane.tries % 2 == 1);
        lane.send(now, number, retry_max);
        Probe { to: container.unwrap_or(self.target.device), number, full: full.then_some(self.target.mtu) }
    }
}

/// Tracks the reachability of all other nodes by scheduling pings to them.
#[derive(Debug, Clone, Default)]
pub struct Prober {
    peers: BTreeMap<NodeId, Peer>,
    number: u16,
    /// Time at which `poll` must be called next. `None` means immediately.
    due_ms: Option<Ms>,
}

impl Prober {
    /// Sets the nodes to probe. A node is probed immediately if its route changed or if its shoal
    /// process is back after a planned stop.
    pub fn update(&mut self, targets: &BTreeMap<NodeId, Target>) {
        self.peers.retain(|node, _| targets.contains_key(node));
        for (node, target) in targets {
            let is_new = !self.peers.contains_key(node);
            let fresh = || Peer { target: *target, small: Lane::default(), full: Lane::default() };
            let peer = self.peers.entry(node.clone()).or_insert_with(fresh);
            let before = std::mem::replace(&mut peer.target, *target);
            let is_back = before.watch == Watch::Away && target.watch != Watch::Away;
            if before.route != target.route || before.mtu != target.mtu || before.device != target.device || is_back {
                peer.small.again();
                peer.full.again();
            } else if before.watch < target.watch && peer.path() != Path::Good {
                // The peer now needs closer monitoring, and its last ping result was not good. That
                // result may be stale because the peer was pinged less often until now, so ping it
                // again immediately.
                peer.small.again();
            }
            if is_new || before != *target {
                self.due_ms = None;
            }
        }
    }

    /// Records a ping reply, given its sender and sequence number. Record all received replies
    /// before calling [`Prober::poll`], or their pings may be counted as lost.
    pub fn answered(&mut self, now: Ms, from: Ipv4Addr, number: u16) {
        let of = |peer: &&mut Peer| peer.target.device == from || peer.target.container == Some(from);
        for peer in self.peers.values_mut().filter(of) {
            if peer.small.answered(now, number) || peer.full.answered(now, number) {
                self.due_ms = None;
            }
        }
    }

    /// Handles a ping received from another node. This shows that the sender is up, so if the path
    /// to it is marked broken, it is probed again immediately.
    pub fn ping_received(&mut self, now: Ms, from: Ipv4Addr) {
        let rested = |lane: &Lane| lane.sent_ms.is_some_and(|sent| sent + RETRY_MS <= now);
        let of = |peer: &&mut Peer| peer.target.device == from && peer.small.broken && rested(&peer.small);
        for peer in self.peers.values_mut().filter(of) {
            peer.small.again();
            self.due_ms = None;
        }
    }

    /// Updates each node's reachability and returns the pings to send now.
    pub fn poll(&mut self, now: Ms) -> Vec<Probe> {
        self.forgive_stall(now);
        let number = |count: usize| Ms::try_from(count).unwrap_or(Ms::MAX);
        let routed = self.peers.values().filter(|peer| peer.target.watch >= Watch::Routed).count();
        let pace = Pace { routed: number(routed), all: number(self.peers.len()) };
        let mut probes = Vec::new();
        let mut next = Ms::MAX;
        for peer in self.peers.values_mut() {
            peer.judge(now);
            for (full, due) in [false, true].into_iter().zip(peer.due(now, pace)) {
                if due <= now {
                    self.number = self.number.wrapping_add(1);
                    probes.push(peer.send(now, self.number, full, pace));
                }
            }
            next = peer.due(now, pace).into_iter().fold(next, Ms::min);
        }
        self.due_ms = Some(next.max(now + 1));
        probes
    }

    /// Returns the time at which to call [`Prober::poll`] next. 0 means immediately.
    #[must_use]
    pub fn poll_timeout(&self) -> Ms {
        self.due_ms.unwrap_or(0)
    }

    /// Returns each probed node with its reachability.
    pub fn paths(&self) -> impl Iterator<Item = (&NodeId, Path)> {
        self.peers.iter().map(|(node, peer)| (node, peer.path()))
    }

    /// If this process was suspended, adds the duration of the suspension to the send times of
    /// outstanding pings. Otherwise those pings would time out, and healthy paths would be marked
    /// broken.
    fn forgive_stall(&mut self, now: Ms) {
        let Some(late) = self.due_ms.map(|due| now.saturating_sub(due)).filter(|late| *late > STALL_MS) else { return };
        let lanes = self.peers.values_mut().flat_map(|peer| [&mut peer.small, &mut peer.full]);
        for (_, sent) in lanes.flat_map(|lane| &mut lane.flying) {
            *sent += late;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DEVICE: Ipv4Addr = Ipv4Addr::new(10, 208, 1, 0);
    const CONTAINER: Ipv4Addr = Ipv4Addr::new(10, 208, 1, 2);
    /// The simulated round-trip time.
    const TRIP_MS: Ms = 20;

    fn target(watch: Watch) -> Target {
        Target { device: DEVICE, container: Some(CONTAINER), route: 0, mtu: 1_450, watch }
    }

    fn targets(watch: Watch) -> BTreeMap<NodeId, Target> {
        BTreeMap::from([("b".into(), target(watch))])
    }

    /// Removes and returns the simulated ping replies that have arrived by `now`.
    fn arrived(flying: &mut Vec<(Ms, Probe)>, now: Ms) -> Vec<(Ms, Probe)> {
        flying.extract_if(.., |(at, _)| *at <= now).collect()
    }

    /// A test fixture: a prober with one peer, driven by a simulated clock.
    struct Rig {
        prober: Prober,
        now: Ms,
        sent: usize,
        bytes: usize,
    }

    impl Rig {
        fn new(watch: Watch) -> Self {
            let mut prober = Prober::default();
            prober.update(&targets(watch));
            Self { prober, now: 1_000, sent: 0, bytes: 0 }
        }

        fn path(&self) -> Path {
            self.prober.paths().next().expect("one peer").1
        }

        /// Simulates up to `ms` milliseconds, replying to the pings for which `answers` returns
        /// true. If the path reaches the state `until`, stops early and returns the elapsed time.
        fn run(&mut self, ms: Ms, until: Option<Path>, answers: impl Fn(&Probe) -> bool) -> Option<Ms> {
            let began = self.now;
            let end = self.now + ms;
            let mut flying: Vec<(Ms, Probe)> = Vec::new();
            while self.now < end {
                for (_, probe) in arrived(&mut flying, self.now) {
                    self.prober.answered(self.now, probe.to, probe.number);
                }
                if self.prober.poll_timeout() <= self.now {
                    let probes = self.prober.poll(self.now);
                    self.sent += probes.len();
                    self.bytes +=
                        probes.iter().map(|probe| if probe.full.is_some() { 1_500 } else { 86 }).sum::<usize>();
                    flying.extend(probes.into_iter().filter(&answers).map(|probe| (self.now + TRIP_MS, probe)));
                }
                if until == Some(self.path()) {
                    return Some(self.now - began);
                }
                self.now += 10;
            }
            None
        }
    }

    #[test]
    fn the_first_peer_is_probed_at_once() {
        let mut prober = Prober::default();
        assert!(prober.poll(0).is_empty());
        let address = Ipv4Addr::LOCALHOST;
        let target = Target { device: address, container: None, route: 0, mtu: 1_450, watch: Watch::Routed };
        prober.update(&BTreeMap::from([("peer".into(), target)]));
        assert_eq!(prober.poll_timeout(), 0);
    }

    #[test]
    fn a_closed_port_is_noticed_within_seconds_and_its_opening_too() {
        let mut rig = Rig::new(Watch::Routed);
        assert!(rig.run(1_000, Some(Path::Good), |_| true).is_some_and(|ms| ms <= 100));
        let _ = rig.run(60_000, None, |_| true);
        let noticed = rig.run(10_000, Some(Path::Silent), |_| false).expect("noticed");
        assert!((SILENT_MS..=2_500).contains(&noticed), "{noticed}");
        let _ = rig.run(600_000, None, |_| false);
        let healed = rig.run(10_000, Some(Path::Good), |_| true).expect("healed");
        assert!(healed <= 4_500, "{healed}");
        // If a peer has never answered a ping, the longer timeout `SILENT_NEW_MS` applies before it
        // counts as unreachable.
        let noticed = Rig::new(Watch::Routed).run(10_000, Some(Path::Silent), |_| false).expect("noticed");
        assert!((SILENT_NEW_MS..=4_000).contains(&noticed), "{noticed}");
    }

    #[test]
    fn lost_large_packets_are_told_apart_from_silence() {
        let mut rig = Rig::new(Watch::Routed);
        assert!(rig.run(10_000, Some(Path::SmallOnly), |probe| probe.full.is_none()).is_some_and(|ms| ms <= 4_000));
        assert_eq!(rig.run(60_000, Some(Path::Good), |probe| probe.full.is_none()), None);
        assert!(rig.run(20_000, Some(Path::Good), |_| true).is_some());
        assert!(rig.run(20_000, Some(Path::SmallOnly), |probe| probe.full.is_none()).is_some());
        assert!(rig.run(10_000, Some(Path::Silent), |_| false).is_some());
    }

    #[test]
    fn occasional_loss_and_a_host_firewall_do_not_break_the_path() {
        let mut rig = Rig::new(Watch::Routed);
        let _ = rig.run(1_000, None, |_| true);
        for broken in [Path::Silent, Path::SmallOnly] {
            assert_eq!(rig.run(300_000, Some(broken), |probe| probe.number % 3 != 0), None);
            assert_eq!(rig.run(300_000, Some(broken), |probe| probe.to == CONTAINER), None);
        }
    }

    #[test]
    fn silence_during_a_local_suspend_is_ignored() {
        let mut rig = Rig::new(Watch::Routed);
        let _ = rig.run(5_000, None, |_| true);
        for _ in 0..10 {
            // Send pings that get no reply, then jump 30 s ahead as if this process had been
            // suspended. The missed replies must not mark the peer as unreachable.
            let _ = rig.run(900, None, |_| false);
            assert_ne!(rig.path(), Path::Silent);
            rig.now += 30_000;
            let _ = rig.run(1_000, None, |_| true);
            assert_eq!(rig.path(), Path::Good);
        }
    }

    #[test]
    fn away_node_is_marked_silent_a_second_after_its_kernel_stops_answering() {
        let mut rig = Rig::new(Watch::Routed);
        let _ = rig.run(5_000, None, |_| true);
        rig.prober.update(&targets(Watch::Away));
        assert_eq!(rig.run(60_000, Some(Path::Silent), |_| true), None);
        let noticed = rig.run(10_000, Some(Path::Silent), |_| false).expect("noticed");
        assert!(noticed <= 1_500, "{noticed}");
        // Leave the peer unreachable for an hour, so that the delay between retries grows. When its
        // shoal process comes back, the peer must be pinged immediately anyway.
        let _ = rig.run(3_600_000, None, |_| false);
        rig.prober.update(&targets(Watch::Routed));
        assert!(rig.run(1_000, Some(Path::Good), |_| true).is_some_and(|ms| ms <= 100));
    }

    #[test]
    fn a_path_over_satellites_is_slow_and_not_broken() {
        let mut prober = Prober::default();
        prober.update(&targets(Watch::Routed));
        let mut flying: Vec<(Ms, Probe)> = Vec::new();
        for now in (1_000..120_000).step_by(10) {
            for (_, probe) in arrived(&mut flying, now) {
                prober.answered(now, probe.to, probe.number);
            }
            if prober.poll_timeout() <= now {
                flying.extend(prober.poll(now).into_iter().map(|probe| (now + 1_200, probe)));
            }
            assert_ne!(prober.paths().next().expect("one peer").1, Path::Silent, "{now}");
        }
    }

    #[test]
    fn nodes_without_traffic_cost_next_to_nothing() {
        let mut prober = Prober::default();
        let address = |n: u8, last| Ipv4Addr::new(10, 208, n, last);
        let targets: BTreeMap<NodeId, Target> = (0..49)
            .map(|n| {
                let target = Target { device: address(n, 0), container: None, ..target(Watch::Seldom) };
                (NodeId::new(n), target)
            })
            .collect();
        prober.update(&targets);
        let mut bytes = 0;
        let mut now = 1_000;
        while now < 24 * 3_600_000 {
            for probe in prober.poll(now) {
                // Ignore the first hour as warm-up. Count four packets per probe: our ping and its
                // reply, plus the same pair for the peer's probe of us.
                bytes += if now < 3_600_000 { 0 } else { 4 * if probe.full.is_some() { 1_500 } else { 86 } };
                prober.answered(now, probe.to, probe.number);
            }
            now = prober.poll_timeout().max(now + 1);
        }
        let rate = bytes / (23 * 3_600);
        assert!(rate < 45, "{rate} bytes a second of the 450 that a node of 50 may use");
    }
}
