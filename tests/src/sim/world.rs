//! The simulated cluster: nodes with disks, an event queue and fault injection. The same seed
//! always produces the same run.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, VecDeque};
use std::sync::Arc;

use p2p::admission::Certificate;
use p2p::id::{ClusterId, NodeId};
use p2p::membership::view::Facts;
use p2p::membership::{Liveness, Role};
use p2p::mesh::Durability;
use p2p::node::{Input, Node, Now, Output, Rng, Setup};
use p2p::table::row::Version;
use p2p::table::{Body, Key, Position, Refusal, Row, Table, codec};
use p2p::wire::{Lane, Message};

use super::net::{Net, Profile};

mod bug;
mod links;

pub use bug::Bug;
pub use links::OVERHEAD;

/// The simulated system time at the start, in Unix milliseconds.
pub const START_UNIX_MS: u64 = 1_800_000_000_000;
/// Duration of a disk commit in µs, as (minimum, maximum jitter).
const COMMIT_US: (u64, u64) = (500, 4_000);
const ROOT: [u8; 32] = [9; 32];

/// A fault or recovery to inject. Machines are identified by index.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Fault {
    /// The process dies; its host closes its connections and refuses dials.
    Kill(usize),
    /// The host loses power without closing its connections.
    PowerOff(usize),
    /// The node process starts and loads its state from the machine's disk.
    Start(usize),
    /// The process pauses for the given number of milliseconds.
    Stall(usize, u64),
    /// Blocks traffic from the first machine to the second.
    CutOneWay(usize, usize),
    /// Partitions these machines from all others.
    Halve(Vec<usize>),
    /// Removes all partitions and one-way blocks.
    Heal,
    /// Sets the machine's clock offset in milliseconds.
    Skew(usize, i64),
    /// Sets the loss rate, in segments per 10,000.
    Loss(u64),
}

#[derive(Debug, Clone)]
enum Event {
    Wake(usize, u64),
    Deliver { from: usize, to: usize, connection: u64, message: Arc<Message> },
    Up { a: usize, b: usize, starts: (u64, u64) },
    Closed { at: usize, peer: usize, connection: u64 },
    Ping { at: usize, peer: usize, connection: u64 },
    DialFailed { at: usize, peer: usize, start: u64, refused: bool },
    Durable { at: usize, start: u64, batch: u64 },
}

#[derive(Debug)]
struct Queued {
    at: u64,
    number: u64,
    event: Event,
}

impl PartialEq for Queued {
    fn eq(&self, other: &Self) -> bool {
        self.number == other.number
    }
}
impl Eq for Queued {}
impl PartialOrd for Queued {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}
impl Ord for Queued {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (self.at, self.number).cmp(&(other.at, other.number))
    }
}

/// The changes of one disk commit, as (database key, encoded row). `None` deletes the row.
type Batch = Vec<(Position, Option<Vec<u8>>)>;

/// One simulated machine.
#[derive(Debug)]
pub struct Machine {
    /// The node state machine; `None` while the process is not running.
    pub node: Option<Node>,
    pub id: NodeId,
    pub site: String,
    /// The encoded rows on the machine's disk.
    pub disk: BTreeMap<Position, Vec<u8>>,
    /// The node's epoch (restart counter) as stored on the machine's disk.
    pub epoch: u64,
    /// The level that the node announces from its next start on.
    pub level: u16,
    host_up: bool,
    start: u64,
    skew_ms: i64,
    stalled_until: u64,
    wake_at: u64,
    links: BTreeMap<usize, u64>,
    store_free_at: u64,
    /// Batches that are not yet committed, oldest first.
    writing: VecDeque<(u64, Batch)>,
}

impl Machine {
    /// Commits the oldest pending batch atomically, as the real store does.
    fn commit(&mut self, bug: Option<Bug>) {
        for (position, packed) in self.writing.pop_front().map(|(_, rows)| rows).unwrap_or_default() {
            let is_tombstone = || packed.as_ref().is_some_and(|row| codec::head(row).is_ok_and(|head| head.deleted));
            if bug == Some(Bug::Resurrects) && is_tombstone() {
                continue;
            }
            match packed {
                Some(packed) => self.disk.insert(position, packed),
                None => self.disk.remove(&position),
            };
        }
    }
}

/// Traffic and event counters of a simulation.
#[derive(Debug, Default, Clone)]
pub struct Counts {
    /// Messages delivered to the network.
    pub messages: u64,
    /// Bytes sent, including Noise and Yamux overhead.
    pub bytes: u64,
    /// Bytes sent per traffic class (heartbeats, broadcasts, table sync).
    pub lane_bytes: BTreeMap<Lane, u64>,
    /// Rows sent in broadcasts, counting every hop.
    pub payload_sends: u64,
    /// Number of times that the direction of table sync messages changed, that is, a message had a
    /// different sender than the one before. With two machines, this is twice the number of round
    /// trips.
    pub turns: u64,
    /// Events processed.
    pub events: u64,
}

/// A recorded write, kept for the invariant checks.
#[derive(Debug, Clone)]
pub struct Written {
    /// The index of the writing machine.
    pub at: usize,
    /// The row as written.
    pub row: Row,
    /// The acknowledged durability; `None` if the write was not acknowledged.
    pub acked: Option<Durability>,
}

/// A change notification from a node, to be passed to its scheduler.
#[derive(Debug, Clone)]
pub enum NodeChange {
    /// A row was inserted or replaced.
    Row(Row),
    /// A row was removed without leaving a tombstone.
    Gone(Key),
    /// A member's liveness changed.
    LivenessChange(NodeId, Liveness),
}

/// A change in the liveness of machine `subject`, as seen by machine `observer`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Seen {
    pub at_ms: u64,
    pub observer: usize,
    pub subject: usize,
    pub liveness: Liveness,
}

/// A simulated cluster with its network and virtual clock.
#[derive(Debug)]
pub struct World {
    pub machines: Vec<Machine>,
    pub counts: Counts,
    /// Every write made through [`World::put`].
    pub writes: Vec<Written>,
    /// Every change of liveness.
    pub seen: Vec<Seen>,
    /// The injected bug, if any.
    pub bug: Option<Bug>,
    /// Table and membership changes to pass to the simulated schedulers, each with the index of the
    /// machine that saw it. `None` disables their collection.
    pub feed: Option<Vec<(usize, NodeChange)>>,
    /// Alarms by machine.
    pub alarms: Vec<(usize, String)>,
    /// Measures replication delay. For each key id that a test inserts here, records the time in ms
    /// at which each machine first received that row.
    pub arrivals: BTreeMap<String, BTreeMap<usize, u64>>,
    now: u64,
    queue: BinaryHeap<Reverse<Queued>>,
    number: u64,
    connections: u64,
    net: Net,
    rng: Rng,
    index: BTreeMap<NodeId, usize>,
    pending: BTreeMap<(usize, u64), usize>,
    /// The index of the machine that sent the latest table sync message. Used to count round trips.
    last_sync_sender: usize,
    seed: u64,
}

fn accept_all(_: &[u8; 32], _: &[u8], _: &[u8; 64]) -> bool {
    true
}

fn subject(seed: u64, number: usize) -> [u8; 32] {
    *blake3_of(&[&seed.to_be_bytes()[..], &(number as u64).to_be_bytes()].concat())
}

fn blake3_of(bytes: &[u8]) -> Box<[u8; 32]> {
    // Despite the function's name, this is not BLAKE3. Simulated keys need no cryptographic hash,
    // so seed the random generator with an FNV hash and take 32 bytes from it.
    let mut rng = Rng(bytes
        .iter()
        .fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3)));
    let mut out = Box::new([0; 32]);
    for chunk in out.chunks_exact_mut(8) {
        chunk.copy_from_slice(&rng.next_u64().to_be_bytes());
    }
    out
}

impl World {
    /// Creates a cluster of `count` machines, spread over `sites` sites (datacenters). All machines
    /// are already members, but do not run until [`World::start_all`] is called.
    #[must_use]
    pub fn new(seed: u64, count: usize, sites: usize, profile: Profile) -> Self {
        let mut machines = Vec::new();
        let mut common: Vec<Vec<u8>> = Vec::new();
        for number in 0..count {
            let key = subject(seed, number);
            let id = NodeId::of_key(&key);
            let site = format!("s{}", number % sites.max(1));
            let certificate = Self::certificate(key).to_bytes();
            common.push(codec::encode(&Row {
                key: Key::global(Table::CERTIFICATE, id.to_string()),
                version: Version::Shared {
                    generation: 1,
                    time_ms: START_UNIX_MS,
                    writer: id,
                    id: id.0,
                    ancestors: vec![],
                    writers: vec![],
                },
                deleted: false,
                body: Body(certificate),
            }));
            let facts = Self::facts(number, &site, 1);
            common.push(codec::encode(&Row {
                key: Key::owned(Table::NODE, id, ""),
                version: Version::Owned { owner: id, epoch: 1, seq: 1 },
                deleted: false,
                body: Body::json(&facts).expect("facts are plain data"),
            }));
            machines.push(Machine {
                node: None,
                id,
                site,
                disk: BTreeMap::new(),
                epoch: 0,
                level: 1,
                host_up: true,
                start: 0,
                skew_ms: 0,
                stalled_until: 0,
                wake_at: u64::MAX,
                links: BTreeMap::new(),
                store_free_at: 0,
                writing: VecDeque::new(),
            });
        }
        let disk: BTreeMap<Position, Vec<u8>> = common
            .into_iter()
            .map(|packed| (p2p::table::rows::position(&codec::decode(&packed).expect("just written").key), packed))
            .collect();
        for machine in &mut machines {
            machine.disk = disk.clone();
            // Remove the machine's own entry in the `node` table from its initial disk, because the
            // node writes that entry itself when it first starts.
            machine.disk.remove(&p2p::table::rows::position(&Key::owned(Table::NODE, machine.id, "")));
        }
        let index = machines.iter().enumerate().map(|(at, machine)| (machine.id, at)).collect();
        Self {
            machines,
            counts: Counts::default(),
            writes: Vec::new(),
            seen: Vec::new(),
            bug: None,
            feed: None,
            alarms: Vec::new(),
            arrivals: BTreeMap::new(),
            now: 1_000_000,
            queue: BinaryHeap::new(),
            number: 0,
            connections: 0,
            net: Net::new(profile),
            rng: Rng(seed),
            index,
            pending: BTreeMap::new(),
            last_sync_sender: usize::MAX,
            seed,
        }
    }

    fn certificate(key: [u8; 32]) -> Certificate {
        Certificate {
            cluster: ClusterId::of_root(&ROOT),
            subject: key,
            issuer: ROOT,
            role: Role::Operator,
            token: 0,
            issued_ms: START_UNIX_MS,
            signature: [0; 64],
        }
    }

    fn facts(number: usize, site: &str, start: u64) -> Facts {
        Facts {
            name: format!("n{number}"),
            // A real node sets `name_is_new` on every start and later broadcasts an update that
            // clears it. Leave the flag unset on a machine's first start, so that the simulation
            // begins without those broadcasts, like a cluster that has been running for a long
            // time.
            name_is_new: start > 1,
            is_incomplete: false,
            horizon: Default::default(),
            site: site.to_owned(),
            key: String::new(),
            addresses: Vec::new(),
            labels: BTreeMap::new(),
            instance: start << 32 | number as u64,
            version: String::new(),
            level: 1,
            other: serde_json::Map::new(),
        }
    }

    /// Puts a row on a machine's disk before the machine starts.
    pub fn seed_row(&mut self, at: usize, row: &Row) {
        self.machines[at].disk.insert(p2p::table::rows::position(&row.key), codec::encode(row));
    }

    /// Starts every machine within half a second.
    pub fn start_all(&mut self) {
        for at in 0..self.machines.len() {
            self.fault(&Fault::Start(at));
            let step = 500_000 / self.machines.len() as u64;
            self.run_until_us(self.now + step);
        }
    }

    /// Returns the virtual time in milliseconds.
    #[must_use]
    pub fn now_ms(&self) -> u64 {
        self.now / 1_000
    }

    /// Returns the simulation's random number generator, for use in scenarios.
    pub fn rng(&mut self) -> &mut Rng {
        &mut self.rng
    }

    fn clock(&self, at: usize) -> Now {
        let ms = self.now / 1_000;
        let skewed = i64::try_from(START_UNIX_MS + ms).unwrap_or(i64::MAX) + self.machines[at].skew_ms;
        Now { ms, unix_ms: u64::try_from(skewed).unwrap_or(0) }
    }

    fn push(&mut self, at: u64, event: Event) {
        self.number += 1;
        self.queue.push(Reverse(Queued { at, number: self.number, event }));
    }

    /// Advances the simulation by `ms` virtual milliseconds.
    pub fn run(&mut self, ms: u64) {
        self.run_until_us(self.now + ms * 1_000);
    }

    fn run_until_us(&mut self, until: u64) {
        while self.queue.peek().is_some_and(|Reverse(next)| next.at <= until) {
            let Some(Reverse(next)) = self.queue.pop() else { break };
            self.now = self.now.max(next.at);
            self.counts.events += 1;
            self.event(next.event);
        }
        self.now = self.now.max(until);
    }

    /// Runs until `done` returns `true`, checking every 10 ms. Returns the elapsed milliseconds, or
    /// `None` after `ms`.
    pub fn run_until(&mut self, ms: u64, mut done: impl FnMut(&Self) -> bool) -> Option<u64> {
        let start = self.now_ms();
        while self.now_ms() < start + ms {
            if done(self) {
                return Some(self.now_ms() - start);
            }
            self.run(10);
        }
        done(self).then(|| self.now_ms() - start)
    }

    fn same_site(&self, a: usize, b: usize) -> bool {
        self.machines[a].site == self.machines[b].site
    }

    fn event(&mut self, event: Event) {
        let busy = match &event {
            Event::Wake(at, _)
            | Event::DialFailed { at, .. }
            | Event::Durable { at, .. }
            | Event::Closed { at, .. }
            | Event::Ping { at, .. } => *at,
            Event::Deliver { to, .. } => *to,
            Event::Up { a, .. } => *a,
        };
        let stalled = self.machines[busy].stalled_until;
        if stalled > self.now && self.machines[busy].node.is_some() {
            self.push(stalled, event);
            return;
        }
        match event {
            Event::Wake(at, start) => {
                if self.machines[at].start == start && self.machines[at].wake_at <= self.now {
                    self.machines[at].wake_at = u64::MAX;
                    self.handle(at, Input::Tick);
                }
            }
            Event::Deliver { from, to, connection, message } => {
                if self.machines[to].links.get(&from) == Some(&connection) {
                    let id = self.machines[from].id;
                    let mut message = Arc::unwrap_or_clone(message);
                    if let (Some(bug), Message::Push { rows, .. } | Message::Rows(rows)) = (self.bug, &mut message) {
                        let own = self.machines[to].id;
                        rows.retain(|packed| bug.takes(to, own, packed));
                    }
                    if let (Some(Bug::IgnoresHorizon), Message::Hello(hello)) = (self.bug, &mut message) {
                        hello.collected = 0;
                    }
                    self.handle(to, Input::Message(id, message));
                } else {
                    self.end(from, to, connection);
                }
            }
            Event::Up { a, b, starts } => self.connect(a, b, starts),
            Event::Closed { at, peer, connection } => {
                if self.machines[at].links.get(&peer) == Some(&connection) {
                    self.machines[at].links.remove(&peer);
                    let id = self.machines[peer].id;
                    self.handle(at, Input::Disconnected(id));
                }
            }
            Event::Ping { at, peer, connection } => {
                if self.machines[at].links.get(&peer) == Some(&connection) {
                    self.end(at, peer, connection);
                }
            }
            Event::DialFailed { at, peer, start, refused } => {
                if self.machines[at].start == start {
                    let peer = self.machines[peer].id;
                    self.handle(at, Input::DialFailed { peer, refused });
                }
            }
            Event::Durable { at, start, batch } => {
                if self.machines[at].start == start {
                    self.machines[at].commit(self.bug);
                    self.handle(at, Input::Durable(batch));
                }
            }
        }
    }

    fn handle(&mut self, at: usize, input: Input) {
        let now = self.clock(at);
        if let Some(node) = &mut self.machines[at].node {
            node.handle(now, input);
            self.drain(at);
        }
    }

    /// Performs a node's pending outputs and schedules its next tick.
    fn drain(&mut self, at: usize) {
        while let Some(output) = self.machines[at].node.as_mut().and_then(Node::poll_output) {
            match output {
                Output::Send(to, message) => self.send(at, to, message),
                Output::Dial(peer, _) => self.dial(at, peer),
                Output::Hangup(peer, _) => {
                    if let Some(peer) = self.index.get(&peer).copied() {
                        self.hang_up(at, peer);
                    }
                }
                Output::Store(batch, rows) => {
                    let took = COMMIT_US.0 + self.rng.below(COMMIT_US.1);
                    let machine = &mut self.machines[at];
                    machine.store_free_at = machine.store_free_at.max(self.now) + took;
                    machine.writing.push_back((batch, rows));
                    let due = machine.store_free_at;
                    let start = machine.start;
                    self.push(due, Event::Durable { at, start, batch });
                }
                Output::Epoch(epoch) => self.machines[at].epoch = self.machines[at].epoch.max(epoch),
                Output::Changed(row) => {
                    if let Some(arrivals) = self.arrivals.get_mut(&row.key.id) {
                        arrivals.entry(at).or_insert(self.now / 1_000);
                    }
                    self.notify(at, || NodeChange::Row(row));
                }
                Output::Gone(key) => self.notify(at, || NodeChange::Gone(key)),
                Output::LivenessChange(node, liveness) => {
                    self.notify(at, || NodeChange::LivenessChange(node, liveness));
                    if let Some(subject) = self.index.get(&node).copied() {
                        self.seen.push(Seen { at_ms: self.now / 1_000, observer: at, subject, liveness });
                    }
                }
                Output::Unconfirmed(write) => drop(self.pending.remove(&(at, write))),
                Output::Acked(write, durability) => {
                    if let Some(index) = self.pending.remove(&(at, write)) {
                        self.writes[index].acked = Some(durability);
                    }
                }
                Output::Alarm(alarm) => self.alarms.push((at, format!("{}: {}", alarm.kind, alarm.text))),
                Output::Expelled(why) => self.alarms.push((at, format!("expelled: {why}"))),
            }
        }
        let machine = &mut self.machines[at];
        let Some(node) = &machine.node else { return };
        let due = (node.poll_timeout() * 1_000).max(self.now + 100);
        if due < machine.wake_at {
            machine.wake_at = due;
            let start = machine.start;
            self.push(due, Event::Wake(at, start));
        }
    }

    fn notify(&mut self, at: usize, fed: impl FnOnce() -> NodeChange) {
        if let Some(feed) = &mut self.feed {
            feed.push((at, fed()));
        }
    }

    /// Injects a fault at the current time.
    pub fn fault(&mut self, fault: &Fault) {
        match fault {
            Fault::Kill(at) | Fault::PowerOff(at) => {
                let is_host_up = matches!(fault, Fault::Kill(_));
                // Commit a random number of the pending write batches before the crash. In a real
                // crash, data can have reached the disk even though the write was never confirmed.
                let arrived = self.rng.index(self.machines[*at].writing.len() + 1);
                let machine = &mut self.machines[*at];
                (0..arrived).for_each(|_| machine.commit(self.bug));
                machine.writing.clear();
                machine.node = None;
                machine.start += 1;
                machine.host_up = is_host_up;
                machine.wake_at = u64::MAX;
                machine.stalled_until = 0;
                let links = std::mem::take(&mut machine.links);
                self.pending.retain(|(owner, _), _| owner != at);
                for (peer, connection) in links {
                    self.end(peer, *at, connection);
                }
            }
            Fault::Start(at) => self.start(*at),
            Fault::Stall(at, ms) => self.machines[*at].stalled_until = self.now + ms * 1_000,
            Fault::CutOneWay(from, to) => self.net.cut(self.now, *from, *to),
            Fault::Halve(half) => {
                self.net.halve(self.now, half.iter().copied().collect());
            }
            Fault::Heal => self.net.heal(self.now, &mut self.rng),
            Fault::Skew(at, ms) => self.machines[*at].skew_ms = *ms,
            Fault::Loss(loss) => self.net.set_loss(*loss),
        }
    }

    fn start(&mut self, at: usize) {
        if self.machines[at].node.is_some() {
            return;
        }
        let number = at;
        let machine = &mut self.machines[at];
        machine.host_up = true;
        machine.start += 1;
        machine.epoch += 1;
        machine.store_free_at = self.now;
        let key = subject(self.seed, number);
        let setup = Setup {
            id: machine.id,
            cluster: ClusterId::of_root(&ROOT),
            chain: vec![Self::certificate(key).to_bytes()],
            facts: Facts { level: machine.level, ..Self::facts(number, &machine.site, machine.epoch) },
            epoch: machine.epoch,
            verify: accept_all,
            seed: self.seed ^ machine.start,
        };
        let bug = self.bug;
        let whole = |packed: &&Vec<u8>| bug.is_none_or(|bug| bug.keeps(packed));
        let mut rows: Vec<Vec<u8>> = machine.disk.values().filter(whole).cloned().collect();
        if bug == Some(Bug::ForgesOwner) && at == 0 {
            let nobody = NodeId(1);
            rows.push(codec::encode(&Row {
                key: Key::owned(Table::AUDIT, nobody, "forged"),
                version: Version::Owned { owner: nobody, epoch: 1, seq: 1 },
                deleted: false,
                body: Body(vec![1]),
            }));
        }
        let now = self.clock(at);
        self.machines[at].node = Some(Node::new(setup, rows, now));
        self.drain(at);
        self.handle(at, Input::Tick);
    }

    /// Returns a one-line summary of the time, traffic and node counters.
    #[must_use]
    pub fn summary(&self) -> String {
        let nodes = || self.machines.iter().filter_map(|machine| machine.node.as_ref());
        let mut counters: BTreeMap<&str, u64> = BTreeMap::new();
        for (name, count) in nodes().flat_map(Node::counters) {
            *counters.entry(name).or_default() += count;
        }
        let rows = nodes().map(|node| node.replica().rows().len()).max().unwrap_or(0);
        let Counts { messages, lane_bytes, .. } = &self.counts;
        format!(
            "{} ms: {} run, {rows} rows, {messages} messages, bytes {lane_bytes:?}, {counters:?}",
            self.now_ms(),
            nodes().count()
        )
    }

    /// Returns the machine with this node id.
    #[must_use]
    pub fn machine_of(&self, id: NodeId) -> Option<&Machine> {
        self.index.get(&id).map(|at| &self.machines[*at])
    }

    /// Returns `true` if the machine's process is running.
    #[must_use]
    pub fn runs(&self, at: usize) -> bool {
        self.machines[at].node.is_some()
    }

    /// Returns `true` if the machine's process is paused.
    #[must_use]
    pub fn is_stalled(&self, at: usize) -> bool {
        self.machines[at].stalled_until > self.now
    }

    /// Writes (`Some`) or deletes (`None`) a row on a machine. Returns `true` if it was accepted.
    pub fn put(&mut self, at: usize, key: Key, body: Option<Vec<u8>>) -> bool {
        self.put_dated(at, |unix_ms| unix_ms, key, body)
    }

    /// Like [`World::put`], but with a custom timestamp. The function `claimed` maps the machine's
    /// current Unix time in milliseconds to the timestamp of the write.
    pub fn put_dated(&mut self, at: usize, claimed: fn(u64) -> u64, key: Key, body: Option<Vec<u8>>) -> bool {
        let now = self.clock(at);
        let Some(node) = &mut self.machines[at].node else { return false };
        let written = node.put_dated(now, claimed(now.unix_ms), key, body.map(Body));
        self.written(at, written)
    }

    /// Resolves a write conflict on the machine with index `at`; see [`Node::settle_conflict`].
    /// Returns `true` if the node accepted the write.
    pub fn settle(&mut self, at: usize, key: Key, body: Body, lost: Option<&str>) -> bool {
        let now = self.clock(at);
        let Some(node) = &mut self.machines[at].node else { return false };
        let written = node.settle_conflict(now, key, body, lost);
        self.written(at, written)
    }

    fn written(&mut self, at: usize, written: Result<(Row, u64), Refusal>) -> bool {
        let Ok((row, write)) = written else { return false };
        self.writes.push(Written { at, row: row.clone(), acked: None });
        self.pending.insert((at, write), self.writes.len() - 1);
        if let Some(arrivals) = self.arrivals.get_mut(&row.key.id) {
            arrivals.insert(at, self.now / 1_000);
        }
        self.drain(at);
        true
    }

    /// Returns `true` if all running machines hold the same cluster-wide table rows, as determined
    /// by comparing digests.
    #[must_use]
    pub fn is_converged(&self) -> bool {
        let mut roots =
            self.machines.iter().filter_map(|machine| machine.node.as_ref()).map(|node| node.replica().rows().root().0);
        let Some(first) = roots.next() else { return true };
        roots.all(|root| root == first)
    }

    /// Returns `true` if every running machine sees the running ones as alive and the rest as down.
    #[must_use]
    pub fn agrees_on_liveness(&self) -> bool {
        self.machines.iter().filter_map(|machine| machine.node.as_ref()).all(|node| {
            self.machines.iter().all(|other| {
                other.id == node.id()
                    || node.view().liveness(other.id)
                        == Some(if other.node.is_some() { Liveness::Alive } else { Liveness::Down })
            })
        })
    }
}
