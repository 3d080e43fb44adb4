//! The simulated network, with per-site latency, packet loss and partitions.
//!
//! Connections are reliable and ordered like TCP, so a lost segment delays all data behind it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use p2p::node::Rng;

/// The latency and packet loss of a simulated network.
#[derive(Debug, Clone, Copy)]
pub struct Profile {
    /// One-way latency within a site in µs, as (minimum, maximum jitter).
    pub near_us: (u64, u64),
    /// One-way latency between sites in µs, as (minimum, maximum jitter).
    pub far_us: (u64, u64),
    /// Lost segments per 10,000.
    pub loss: u64,
}

impl Profile {
    /// The latencies of a single data centre.
    pub const LAN: Self = Self { near_us: (150, 300), far_us: (150, 300), loss: 0 };
    /// The latencies of several data centres, with round trips of up to 300 ms between them.
    pub const WAN: Self = Self { near_us: (150, 300), far_us: (20_000, 130_000), loss: 0 };
}

/// TCP's initial retransmission timeout in µs.
const RTO_US: u64 = 200_000;
/// Bytes per TCP segment. Segments are lost independently.
const SEGMENT: u64 = 1_400;
/// Number of past network partitions that are remembered, to simulate TCP connections that are
/// still stalled after a partition has ended.
const HEALED_MAX: usize = 4;

/// A partition between one set of machines and all others.
#[derive(Debug, Clone)]
struct Halves {
    one: Arc<BTreeSet<usize>>,
    since: u64,
}

impl Halves {
    fn part(&self, from: usize, to: usize) -> bool {
        self.one.contains(&from) != self.one.contains(&to)
    }
}

/// The state of the network.
#[derive(Debug)]
pub struct Net {
    profile: Profile,
    cuts: BTreeSet<(usize, usize)>,
    cut_since: BTreeMap<(usize, usize), u64>,
    halves: Vec<Halves>,
    /// Network partitions that have ended, each with its end time. Connections that were cut by one
    /// stay stalled until TCP's next retransmission.
    healed: Vec<(Halves, u64)>,
    arrived: BTreeMap<(usize, usize), u64>,
    stuck_until: BTreeMap<(usize, usize), u64>,
}

impl Net {
    /// Creates a network without partitions.
    #[must_use]
    pub fn new(profile: Profile) -> Self {
        Self {
            profile,
            cuts: BTreeSet::new(),
            cut_since: BTreeMap::new(),
            halves: Vec::new(),
            healed: Vec::new(),
            arrived: BTreeMap::new(),
            stuck_until: BTreeMap::new(),
        }
    }

    /// Sets the loss rate, in segments per 10,000.
    pub fn set_loss(&mut self, loss: u64) {
        self.profile.loss = loss;
    }

    /// Blocks traffic from `from` to `to`, in that direction only.
    pub fn cut(&mut self, now: u64, from: usize, to: usize) {
        if self.cuts.insert((from, to)) {
            self.cut_since.insert((from, to), now);
        }
    }

    /// Partitions the machines in `one` from all others.
    pub fn halve(&mut self, now: u64, one: BTreeSet<usize>) {
        self.halves.push(Halves { one: Arc::new(one), since: now });
    }

    /// Removes all partitions. Affected connections stall until TCP's next retransmission, which
    /// can take as long as the partition lasted.
    pub fn heal(&mut self, now: u64, rng: &mut Rng) {
        let halves = std::mem::take(&mut self.halves);
        self.stuck_until.retain(|(from, to), _| !halves.iter().any(|halves| halves.part(*from, *to)));
        for pair in std::mem::take(&mut self.cuts) {
            let since = self.cut_since.remove(&pair).unwrap_or(now);
            self.stuck_until.insert(pair, now + rng.below(now - since + 1));
        }
        self.healed.extend(halves.into_iter().map(|halves| (halves, now)));
        // `healed` lists past partitions, so that TCP connections that crossed one can stay stalled
        // for a while after it ends. Keep only the latest `HEALED_MAX` entries. Assume that any
        // connection stalled by an older partition has been closed by now.
        let old = self.healed.len().saturating_sub(HEALED_MAX);
        self.healed.drain(..old);
    }

    /// Returns the time until which an existing connection stalls after a healed partition.
    fn stuck(&mut self, from: usize, to: usize, rng: &mut Rng) -> u64 {
        if let Some(until) = self.stuck_until.get(&(from, to)) {
            return *until;
        }
        let mut until = 0;
        for (halves, at) in self.healed.iter().filter(|(halves, _)| halves.part(from, to)) {
            until = until.max(at + rng.below(at - halves.since + 1));
        }
        self.stuck_until.insert((from, to), until);
        until
    }

    /// Returns `true` if traffic can flow from `from` to `to`.
    #[must_use]
    pub fn passes(&self, from: usize, to: usize) -> bool {
        !self.cuts.contains(&(from, to)) && !self.halves.iter().any(|halves| halves.part(from, to))
    }

    /// Resets the simulated TCP delays between two machines, so that a new connection does not
    /// inherit them from the previous one.
    pub fn fresh(&mut self, a: usize, b: usize) {
        for pair in [(a, b), (b, a)] {
            self.arrived.remove(&pair);
            self.stuck_until.insert(pair, 0);
        }
    }

    /// Returns a random one-way latency in µs, excluding queueing.
    pub fn latency(&self, same_site: bool, rng: &mut Rng) -> u64 {
        let (least, spread) = if same_site { self.profile.near_us } else { self.profile.far_us };
        least + rng.below(spread)
    }

    /// Returns the arrival time of `bytes` sent now, or `None` if the path is blocked.
    pub fn arrival(
        &mut self,
        now: u64,
        from: usize,
        to: usize,
        bytes: u64,
        same_site: bool,
        rng: &mut Rng,
    ) -> Option<u64> {
        if !self.passes(from, to) {
            return None;
        }
        let mut at = now + self.latency(same_site, rng);
        for _ in 0..bytes.div_ceil(SEGMENT) {
            let mut wait = RTO_US;
            while self.profile.loss > 0 && rng.below(10_000) < self.profile.loss {
                at += wait;
                wait *= 2;
            }
        }
        let stuck = self.stuck(from, to, rng);
        let last = self.arrived.entry((from, to)).or_default();
        at = at.max(*last).max(stuck);
        *last = at;
        Some(at)
    }
}
