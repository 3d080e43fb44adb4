//! Simulates a cluster that runs services. Each machine runs the real scheduler and replication
//! code, but its containers are simulated. After every step, the simulation checks that no machine
//! is overcommitted and that containers run where their volumes are.
//!
//! Containers survive a crash of the node process, but not a power failure.

use std::collections::{BTreeMap, BTreeSet};

use super::net::Profile;
use super::world::{Bug, Fault, NodeChange, World};
use cluster::tables;
use container::{Amount, Mount, MountKind};
use p2p::id::NodeId;
use p2p::node::Rng;
use p2p::table::{Body, Key, Table, earlier_first};
use scheduler::core::{Action, Config, Core, Event};
use scheduler::home::{self, Claim};
use scheduler::workload::Observed;
use service::{Answer, InstanceRow, Mode, NodeFacts, Reserve, Service, ServiceRow, ServiceSpec, Slot, VolumeHome};

mod heal;
mod spread;

pub use heal::healed;
pub use spread::spread_again;

/// Virtual time between two polls of the schedulers.
const STEP_MS: u64 = 20;
/// Time for a container to start or stop, as (minimum, maximum jitter).
const CONTAINER_MS: (u64, u64) = (100, 400);
/// Time that a starting node takes to list its existing containers.
const LIST_MS: u64 = 150;
/// Interval at which the full member list is reread, as in a real node.
const MEMBERS_MS: u64 = 5_000;
/// Delay before a node retries starting an instance whose volume is registered to another node.
const CLAIM_MS: u64 = 1_000;
/// Timeout of a call to an unreachable node.
const CALL_MS: u64 = 3_000;
/// Memory capacity of each machine in bytes.
pub const MEMORY: u64 = 4 << 30;

#[derive(Debug, Clone)]
enum Due {
    Event(usize, u64, Box<Event>),
    Claim(usize, u64, Box<(InstanceRow, Service)>),
    Started(usize, String),
    Stopped(usize, String),
    Listed(usize, u64),
}

#[derive(Debug, Clone)]
struct Container {
    service_id: String,
    slot: Slot,
    /// The container's volumes, given as their keys in the table that records which node holds each
    /// volume.
    volumes: Vec<String>,
    running: bool,
}

/// The scheduler and the containers of one machine.
#[derive(Debug, Default)]
struct Worker {
    core: Option<Core>,
    /// A restart counter, used to discard events meant for an earlier process.
    start: u64,
    containers: BTreeMap<String, Container>,
    /// Instances that cannot start yet, because one of their volumes is registered to another
    /// machine.
    claiming: BTreeSet<String>,
    /// The last seen restart counter (epoch) of each member. An increase means that the member has
    /// restarted.
    known: BTreeMap<service::NodeId, u64>,
    members_at: u64,
    /// `true` once the node has published its `NodeFacts` since its last start.
    has_published: bool,
    /// The last progress of the table that the scheduler has got.
    catch_up: Option<Event>,
}

/// A simulated cluster with a scheduler on every machine.
#[derive(Debug)]
pub struct Services {
    /// The machines and their tables.
    pub world: World,
    workers: Vec<Worker>,
    due: BTreeMap<(u64, u64), Due>,
    serial: u64,
    calls: BTreeMap<u64, (usize, u64, String)>,
    /// Maps each volume to the index of the machine that holds its data. Filled in by
    /// [`Services::settle_homes`].
    homes: BTreeMap<String, usize>,
    broken: Option<String>,
    rng: Rng,
    seed: u64,
}

pub(super) fn facts(at: usize, site: &str) -> NodeFacts {
    NodeFacts {
        v: 1,
        name: format!("n{at}"),
        site: site.to_owned(),
        capacity: Amount { cpu_nanos: 4_000_000_000, memory_bytes: MEMORY, pids: 0 },
        volumes: Some(BTreeMap::new()),
        ..NodeFacts::default()
    }
}

impl Services {
    /// Creates and starts `count` machines in one site.
    #[must_use]
    pub fn new(seed: u64, count: usize, profile: Profile, bug: Option<Bug>) -> Self {
        let mut world = World::new(seed, count, 1, profile);
        world.bug = bug;
        world.feed = Some(Vec::new());
        world.start_all();
        let workers = (0..count).map(|_| Worker::default()).collect();
        Self {
            world,
            workers,
            due: BTreeMap::new(),
            serial: 0,
            calls: BTreeMap::new(),
            homes: BTreeMap::new(),
            broken: None,
            rng: Rng(seed ^ 0xca11),
            seed,
        }
    }

    /// Injects a fault. A power failure also kills the machine's containers.
    pub fn fault(&mut self, fault: &Fault) {
        self.world.fault(fault);
        if let Fault::PowerOff(at) = fault {
            self.workers[*at].containers.clear();
        }
        if let Fault::Kill(at) | Fault::PowerOff(at) = fault {
            let worker = &mut self.workers[*at];
            (worker.core, worker.has_published) = (None, false);
            worker.claiming.clear();
            worker.start += 1;
        }
    }

    /// Creates or updates a service through the machine with index `at`. Returns `true` if the
    /// write was accepted.
    pub fn put_service(&mut self, at: usize, name: &str, replicas: u32, memory: u64) -> bool {
        let mut spec = ServiceSpec::new(name, "image:1");
        spec.mode = Mode::Replicated { replicas };
        spec.template.container.resources.reservations.memory_bytes = memory;
        self.put_spec(at, spec)
    }

    /// Creates or updates a service whose replicas each mount a volume. Passing a different
    /// `version` than before forces the replicas to be replaced.
    pub fn put_store(&mut self, at: usize, name: &str, replicas: u32, version: u64) -> bool {
        let mut spec = ServiceSpec::new(name, "image:1");
        spec.mode = Mode::Replicated { replicas };
        spec.template.force = version;
        let source = "data".to_owned();
        let target = "/data".to_owned();
        spec.template.container.mounts = vec![Mount { kind: MountKind::Volume, source, target, ..Mount::default() }];
        self.put_spec(at, spec)
    }

    fn put_spec(&mut self, at: usize, spec: ServiceSpec) -> bool {
        let name = spec.name.clone();
        let key = Key::global(Table::SERVICE, name.clone());
        let before = self.world.machines[at].node.as_ref().and_then(|node| node.get(&key));
        let before = before.and_then(|row| row.body.parse::<ServiceRow>().ok());
        let mut row = ServiceRow {
            v: 1,
            level: service::Level::FIRST,
            id: before.as_ref().map_or_else(|| format!("id-of-{name}"), |row| row.id.clone()),
            generation: before.map_or(1, |row| row.generation + 1),
            spec,
            previous: None,
            history: Default::default(),
            rolled_back: false,
            direct_changes: service::DirectChanges::default(),
            created_ms: 0,
            updated_ms: self.world.now_ms(),
            seen_alive: 0,
            settled: BTreeSet::new(),
            extra: BTreeMap::new(),
        };
        if let Some(core) = &self.workers[at].core {
            core.sign(&mut row);
        }
        self.world.put(at, key, Body::json(&row).ok().map(|body| body.0))
    }

    /// Advances the simulation by `ms` virtual milliseconds.
    pub fn run(&mut self, ms: u64) {
        let end = self.world.now_ms() + ms;
        while self.world.now_ms() < end {
            self.world.run(STEP_MS.min(end - self.world.now_ms()));
            self.step();
        }
    }

    fn at(&mut self, after_ms: u64, due: Due) {
        self.serial += 1;
        self.due.insert((self.world.now_ms() + after_ms, self.serial), due);
    }

    fn step(&mut self) {
        let now = self.world.now_ms();
        let fed = self.world.feed.replace(Vec::new()).unwrap_or_default();
        for at in 0..self.workers.len() {
            if self.world.runs(at) && self.workers[at].core.is_none() {
                self.begin(at);
            }
        }
        for (at, fed) in fed {
            self.feed(at, fed);
        }
        while let Some(entry) = self.due.first_entry().filter(|entry| entry.key().0 <= now) {
            let due = entry.remove();
            self.deliver(due);
        }
        for at in 0..self.workers.len() {
            if self.world.is_stalled(at) {
                continue;
            }
            self.catch_up(at);
            if self.workers[at].core.is_some() && self.workers[at].members_at <= now {
                self.workers[at].members_at = now + MEMBERS_MS;
                self.members(at);
            }
            if let Some(core) = self.workers[at].core.as_mut()
                && core.poll_timeout().is_some_and(|due| due <= now)
            {
                core.handle(now, Event::Tick);
            }
            while let Some(action) = self.workers[at].core.as_mut().and_then(Core::poll_action) {
                self.act(at, action);
            }
            self.announce(at);
        }
        self.check_capacity();
        self.check_homes();
    }

    /// Starts a machine's scheduler and feeds it the stored rows, then the list of containers.
    fn begin(&mut self, at: usize) {
        let now = self.world.now_ms();
        let me = service::NodeId::new(self.world.machines[at].id);
        let worker = &mut self.workers[at];
        worker.core = Some(Core::new(Config { me, seed: self.seed ^ (worker.start << 8) ^ at as u64 }, now));
        (worker.known, worker.members_at) = (BTreeMap::new(), now + MEMBERS_MS);
        worker.catch_up = None;
        let start = worker.start;
        self.members(at);
        self.catch_up(at);
        for table in tables::TABLES {
            let node = self.world.machines[at].node.as_ref();
            for row in node.map(|node| node.rows(table, "", true)).unwrap_or_default() {
                self.feed(at, NodeChange::Row(row));
            }
        }
        self.notify(at, Event::TablesRead);
        self.at(LIST_MS, Due::Listed(at, start));
    }

    fn notify(&mut self, at: usize, event: Event) {
        let now = self.world.now_ms();
        if let Some(core) = &mut self.workers[at].core {
            core.handle(now, event);
        }
    }

    fn catch_up(&mut self, at: usize) {
        let Some(node) = &self.world.machines[at].node else { return };
        let progress = tables::catch_up(node.is_behind(), &node.remembered());
        if self.workers[at].catch_up.replace(progress.clone()).as_ref() != Some(&progress) {
            self.notify(at, progress);
        }
    }

    fn members(&mut self, at: usize) {
        let Some(node) = &self.world.machines[at].node else { return };
        let members = node.members();
        for member in members {
            self.member(at, member.id, member.liveness);
        }
    }

    fn member(&mut self, at: usize, id: NodeId, liveness: p2p::membership::Liveness) {
        let Some(node) = &self.world.machines[at].node else { return };
        let epoch = node.epoch_of_member(id);
        let name = service::NodeId::new(id);
        if self.workers[at].known.insert(name.clone(), epoch).is_some_and(|before| before < epoch) {
            self.notify(at, Event::Restarted(name.clone()));
        }
        self.notify(at, Event::Member { node: name, liveness: tables::liveness(liveness) });
    }

    fn feed(&mut self, at: usize, fed: NodeChange) {
        let event = match fed {
            NodeChange::Row(row) if row.deleted => tables::gone(row.key.table, &row.key),
            NodeChange::Row(row) => tables::event(row.key.table, &row).ok().flatten(),
            NodeChange::Gone(key) => tables::gone(key.table, &key),
            NodeChange::LivenessChange(id, liveness) => return self.member(at, id, liveness),
        };
        let event = event.filter(|event| {
            !matches!(event, Event::Home(_) | Event::HomeGone(_)) || self.world.bug != Some(Bug::ForgetsHomes)
        });
        if let Some(event) = event {
            self.notify(at, event);
        }
    }

    /// Publishes a node's capacity once its scheduler is ready.
    fn announce(&mut self, at: usize) {
        if self.workers[at].has_published || !self.workers[at].core.as_ref().is_some_and(Core::ready) {
            return;
        }
        self.workers[at].has_published = true;
        let id = self.world.machines[at].id;
        let site = self.world.machines[at].site.clone();
        let mut facts = facts(at, &site);
        if self.world.bug == Some(Bug::ClaimsTooMuch) {
            facts.capacity.memory_bytes *= 2;
        }
        let body = Body::json(&facts).ok().map(|body| body.0);
        self.world.put(at, Key::owned(Table::NODE_FACTS, id, ""), body);
    }

    fn deliver(&mut self, due: Due) {
        match due {
            Due::Event(at, start, event) => {
                if self.workers[at].start == start {
                    self.notify(at, *event);
                }
            }
            Due::Listed(at, start) => {
                if self.workers[at].start == start && self.workers[at].core.is_some() {
                    let ids: Vec<String> = self.workers[at].containers.keys().cloned().collect();
                    for id in ids {
                        self.report(at, &id);
                    }
                    self.notify(at, Event::ContainersListed);
                }
            }
            Due::Claim(at, start, instance) => {
                if self.workers[at].start == start && self.workers[at].claiming.contains(&instance.0.id) {
                    self.start(at, instance);
                }
            }
            Due::Started(at, id) => {
                if let Some(container) = self.workers[at].containers.get_mut(&id) {
                    container.running = true;
                    self.report(at, &id);
                }
            }
            Due::Stopped(at, id) => {
                let was_waiting = self.workers[at].claiming.remove(&id);
                if self.workers[at].containers.remove(&id).is_some() || was_waiting {
                    let seen = Observed::Ended { code: Some(143), message: String::new() };
                    self.notify(at, Event::Container { id, seen });
                }
            }
        }
    }

    fn report(&mut self, at: usize, id: &str) {
        let Some(container) = self.workers[at].containers.get(id) else { return };
        let seen = if container.running {
            Observed::Running {
                container: format!("c-{id}"),
                health: Default::default(),
                addresses: vec![],
                details: Default::default(),
            }
        } else {
            Observed::Starting
        };
        self.notify(at, Event::Container { id: id.to_owned(), seen });
    }

    fn put(&mut self, at: usize, key: Key, body: &impl serde::Serialize) {
        let body = Body::json(body).ok().map(|body| body.0);
        self.world.put(at, key, body);
    }

    fn act(&mut self, at: usize, action: Action) {
        let me = self.world.machines[at].id;
        match action {
            Action::PutInstance(row) => self.put(at, Key::owned(Table::INSTANCE, me, &row.id), &*row),
            Action::DropInstance(id) => {
                self.world.put(at, Key::owned(Table::INSTANCE, me, &id), None);
            }
            Action::PutRollout(name, row) => self.put(at, Key::global(Table::ROLLOUT, name), &row),
            Action::PutRebalance(row) => self.put(at, Key::global(Table::REBALANCE, service::RebalanceRow::KEY), &row),
            Action::PutService(row) => self.put(at, Key::global(Table::SERVICE, row.spec.name.clone()), &*row),
            Action::Settle(stands, settlement) => {
                let key = Key::global(Table::SERVICE, &stands.spec.name);
                let held = self.world.machines[at].node.as_ref().and_then(|node| node.get(&key));
                if held.and_then(|row| row.body.parse::<ServiceRow>().ok()).is_some_and(|row| row == *stands) {
                    let body = Body::json(&settlement.row).expect("plain data has a JSON form");
                    self.world.settle(at, key, body, settlement.lost.as_deref());
                }
            }
            Action::Reserve(to, reserve) => self.call_reserve(at, &to, reserve),
            Action::Release(to, release) => {
                if let Some((to, wait)) = self.way(at, &to) {
                    let start = self.workers[to].start;
                    self.at(wait, Due::Event(to, start, Box::new(Event::Release(0, release))));
                }
            }
            Action::Answer(call, answer) => {
                if let Some((asker, start, id)) = self.calls.remove(&call) {
                    let id_of_asker = self.world.machines[asker].id.to_string();
                    let late = CALL_MS;
                    let event = match self.way(at, &id_of_asker) {
                        Some((_, wait)) => (wait, Event::Reserved { id, answer }),
                        None => (late, Event::Reserved { id, answer: Answer::Refused("no answer".to_owned()) }),
                    };
                    self.at(event.0, Due::Event(asker, start, Box::new(event.1)));
                }
            }
            Action::Prepare(row, _) => {
                let wait = self.rng.below(CONTAINER_MS.1);
                let event = Event::Prepared { id: row.id, failure: None };
                self.at(wait, Due::Event(at, self.workers[at].start, Box::new(event)));
            }
            Action::Start(row, service) => self.start(at, Box::new((*row, *service))),
            Action::Claim(row, service) => drop(self.claim(at, &row, &service)),
            Action::Stop { id, .. } => {
                let wait = CONTAINER_MS.0 + self.rng.below(CONTAINER_MS.1);
                self.at(wait, Due::Stopped(at, id));
            }
            Action::Remove(id) => {
                self.workers[at].containers.remove(&id);
            }
            Action::PutWorkerRow(..) => unreachable!("this simulation has no workers"),
            Action::PutVoters(row) => self.put(at, Key::global(Table::VOTERS, service::VotersRow::KEY), &row),
            // Only whole nodes are checked for the rows of removed services.
            Action::DropRollout(_) => {}
            // The simulation in `classes` has the leases.
            Action::Note(_) | Action::HoldLease(_) | Action::EndLease { .. } => {}
        }
    }

    /// Registers machine `at` as the holder of each of the instance's volumes that has no holder
    /// yet. A real node does this before it starts a container. Returns the table keys of all the
    /// instance's volumes, or `None` if another machine holds one of them.
    fn claim(&mut self, at: usize, row: &InstanceRow, service: &Service) -> Option<Vec<String>> {
        let me = service::NodeId::new(self.world.machines[at].id);
        let now = self.world.now_ms();
        let mut volumes = Vec::new();
        for kept in home::kept(&service.spec, &row.service_id, &row.slot) {
            let Slot::Number(slot) = row.slot else { continue };
            let name = VolumeHome::key(&kept.volume, slot);
            let key = Key::global(Table::VOLUME_HOME, name.clone());
            let stands = self.world.machines[at].node.as_ref().and_then(|node| node.get(&key));
            let stands = stands.and_then(|row| row.body.parse::<VolumeHome>().ok());
            match home::claim(stands, &kept.volume, slot, &me, now) {
                Claim::Held => {}
                Claim::Write(row) => {
                    let body = Body::json(&row).ok().map(|body| body.0);
                    self.world.put_dated(at, earlier_first, key, body);
                }
                Claim::Refused if self.world.bug == Some(Bug::ForgetsHomes) => {}
                Claim::Refused => return None,
            }
            volumes.push(name);
        }
        Some(volumes)
    }

    fn start(&mut self, at: usize, instance: Box<(InstanceRow, Service)>) {
        let Some(volumes) = self.claim(at, &instance.0, &instance.1) else {
            let start = self.workers[at].start;
            self.workers[at].claiming.insert(instance.0.id.clone());
            return self.at(CLAIM_MS, Due::Claim(at, start, instance));
        };
        let (row, _) = *instance;
        self.workers[at].claiming.remove(&row.id);
        match self.world.bug {
            Some(Bug::StartsNothing) => return,
            Some(Bug::StartsTwice) => {
                let service_id = row.service_id.clone();
                let slot = row.slot.clone();
                let twin = Container { service_id, slot, volumes: volumes.clone(), running: true };
                self.workers[at].containers.insert(format!("{}-again", row.id), twin);
            }
            _ => {}
        }
        let container =
            Container { service_id: row.service_id.clone(), slot: row.slot.clone(), volumes, running: false };
        self.workers[at].containers.insert(row.id.clone(), container);
        let wait = CONTAINER_MS.0 + self.rng.below(CONTAINER_MS.1);
        self.at(wait, Due::Started(at, row.id.clone()));
    }

    /// Returns the index of node `to` and the latency to it in ms, or `None` if it is unreachable.
    fn way(&mut self, from: usize, to: &str) -> Option<(usize, u64)> {
        let id = to.parse::<NodeId>().ok()?;
        let to = self.world.machines.iter().position(|machine| machine.id == id)?;
        let open = from == to || self.world.passes(from, to);
        (open && self.workers[to].core.is_some()).then(|| (to, 1 + self.rng.below(STEP_MS)))
    }

    fn call_reserve(&mut self, from: usize, to: &str, reserve: Box<Reserve>) {
        let id = reserve.id.clone();
        let start = self.workers[from].start;
        match self.way(from, to) {
            Some((to, wait)) => {
                self.serial += 1;
                let call = self.serial;
                let there = self.workers[to].start;
                self.calls.insert(call, (from, start, id));
                self.at(wait, Due::Event(to, there, Box::new(Event::Reserve(call, reserve))));
            }
            None => {
                let answer = Answer::Refused("nobody answers".to_owned());
                self.at(CALL_MS, Due::Event(from, start, Box::new(Event::Reserved { id, answer })));
            }
        }
    }

    /// Checks invariant S6: no node reserves more memory than it has. A waiting successor takes
    /// over the memory of its slot, so the larger of the two counts while it has no container.
    fn check_capacity(&mut self) {
        for (at, worker) in self.workers.iter().enumerate() {
            let Some(core) = &worker.core else { continue };
            let me = service::NodeId::new(self.world.machines[at].id);
            let own = core.instances().filter(|row| row.node == me && !row.phase.ended());
            let mut slots: BTreeMap<(&str, &Slot), (u64, u64)> = BTreeMap::new();
            for row in own {
                let (present, next) = slots.entry((row.service_id.as_str(), &row.slot)).or_default();
                if row.succession.is_none() || worker.containers.contains_key(&row.id) {
                    *present += row.reserved.memory_bytes;
                } else {
                    *next = row.reserved.memory_bytes.max(*next);
                }
            }
            let memory: u64 = slots.into_values().map(|(present, next)| present.max(next)).sum();
            if memory > MEMORY && self.broken.is_none() {
                let at_ms = self.world.now_ms();
                self.broken = Some(format!("S6: n{at} has reserved {memory} bytes of {MEMORY} (at {at_ms} ms)"));
            }
        }
    }

    /// Records the machine on which each volume is currently in use. From then on, the simulation
    /// reports a violation if a container uses that volume on another machine.
    pub fn settle_homes(&mut self) {
        for (at, worker) in self.workers.iter().enumerate() {
            let running = worker.containers.values().filter(|container| container.running);
            self.homes.extend(running.flat_map(|container| &container.volumes).map(|volume| (volume.clone(), at)));
        }
    }

    /// Checks that every container with a volume runs on the machine that holds the volume's data
    /// (invariant S12).
    fn check_homes(&mut self) {
        for (at, worker) in self.workers.iter().enumerate() {
            let running = worker.containers.values().filter(|container| container.running);
            let away = |volume: &&String| self.homes.get(*volume).is_some_and(|home| *home != at);
            if let Some(volume) = running.flat_map(|container| &container.volumes).find(away)
                && self.broken.is_none()
            {
                let home = self.homes[volume];
                let at_ms = self.world.now_ms();
                self.broken = Some(format!("S12: {volume} is on n{home} and runs on n{at} (at {at_ms} ms)"));
            }
        }
    }

    /// Checks that, throughout the simulation so far, no node overcommitted its memory (invariant
    /// S6) and every container ran on the machine that holds its volumes (invariant S12).
    ///
    /// # Errors
    /// Returns a description of the violation.
    pub fn nothing_broke_on_the_way(&self) -> Result<(), String> {
        self.broken.clone().map_or(Ok(()), Err)
    }

    /// Checks that each of the service's `replicas` replicas has a running container (invariant
    /// S4).
    ///
    /// # Errors
    /// Returns a description of the violation.
    pub fn every_slot_is_filled(&self, name: &str, replicas: u32) -> Result<(), String> {
        let running = self.running(name);
        let empty: Vec<u32> = (0..replicas).filter(|slot| !running.contains_key(&Slot::Number(*slot))).collect();
        if empty.is_empty() { Ok(()) } else { Err(format!("S4: slots {empty:?} of {name} are empty")) }
    }

    /// Checks that no replica of the service has two running containers, and that no replica
    /// numbered `replicas` or higher still runs (invariant S5).
    ///
    /// # Errors
    /// Returns a description of the violation.
    pub fn nothing_runs_twice(&self, name: &str, replicas: u32) -> Result<(), String> {
        for (slot, machines) in self.running(name) {
            let wanted = matches!(slot, Slot::Number(number) if number < replicas);
            if machines.len() > 1 || !wanted {
                return Err(format!("S5: slot {slot} of {name} (of {replicas}) runs on {machines:?}"));
            }
        }
        Ok(())
    }

    /// Maps each replica ("slot") of a service to the machines that run a container for that
    /// replica.
    fn running(&self, name: &str) -> BTreeMap<Slot, Vec<usize>> {
        let mut running: BTreeMap<Slot, Vec<usize>> = BTreeMap::new();
        for (at, worker) in self.workers.iter().enumerate() {
            let of_it = |container: &&Container| container.running && container.service_id == format!("id-of-{name}");
            for container in worker.containers.values().filter(of_it) {
                running.entry(container.slot.clone()).or_default().push(at);
            }
        }
        running
    }
}

/// Randomly scales services while machines crash, stall and are partitioned. After recovery, every
/// replica must have exactly one container.
///
/// # Errors
/// Returns the violated invariant.
pub fn history(seed: u64, count: usize, bug: Option<Bug>) -> Result<(), String> {
    let mut rng = Rng(seed ^ 0x5e41);
    let mut services = Services::new(seed, count, Profile::LAN, bug);
    services.run(4_000);
    let names = ["web", "db"];
    // The memory that one replica of each service needs. At full scale, the services use about two
    // thirds of the cluster's memory. They therefore stop fitting when half of the machines become
    // unreachable.
    let memory = [256 << 20, 1 << 30];
    for (name, memory) in names.iter().zip(memory) {
        services.put_service(rng.index(count), name, 3, memory);
    }
    services.put_store(rng.index(count), "store", 2, 0);
    services.run(5_000);
    services.settle_homes();
    for _ in 0..20 + rng.below(20) {
        let at = rng.index(count);
        match rng.below(14) {
            0..=3 => {
                let which = rng.index(2);
                let max = if which == 0 { 12 } else { 2 * count as u64 };
                let replicas = u32::try_from(1 + rng.below(max)).unwrap_or(1);
                services.put_service(at, names[which], replicas, memory[which]);
            }
            4 => services.fault(&Fault::Kill(at)),
            5 => services.fault(&Fault::PowerOff(at)),
            6 => services.fault(&Fault::Stall(at, 200 + rng.below(8_000))),
            7 => services.fault(&Fault::CutOneWay(at, (at + 1) % count)),
            8 => services.fault(&Fault::Halve((0..count).filter(|_| rng.below(2) == 0).collect())),
            9 => services.fault(&Fault::Heal),
            10 => services.fault(&Fault::Loss(rng.below(300))),
            11 | 12 => {
                let replicas = 1 + u32::try_from(rng.below(2)).unwrap_or(0);
                services.put_store(at, "store", replicas, rng.below(1_000));
            }
            _ => services.fault(&Fault::Start(at)),
        }
        services.run(rng.below(4_000));
    }
    services.fault(&Fault::Heal);
    services.fault(&Fault::Loss(0));
    (0..count).for_each(|at| services.fault(&Fault::Start(at)));
    services.run(20_000);
    // Set the replica counts again now that all faults are over. Earlier updates may have been made
    // on both sides of a partition, so the test cannot know which of them won.
    let wanted: BTreeSet<(usize, u32)> = [(0, 5), (1, 4)].into();
    for (which, replicas) in &wanted {
        services.put_service(rng.index(count), names[*which], *replicas, memory[*which]);
    }
    services.put_store(rng.index(count), "store", 2, 1_000);
    services.run(60_000);
    services.nothing_broke_on_the_way()?;
    services.every_slot_is_filled("store", 2)?;
    services.nothing_runs_twice("store", 2)?;
    for (which, replicas) in wanted {
        services.every_slot_is_filled(names[which], replicas)?;
        services.nothing_runs_twice(names[which], replicas)?;
    }
    super::checks::roots_are_equal(&mut services.world)
}

/// Deadline for a service to run on a newly started mesh. It covers a few call timeouts and a
/// container start.
const YOUNG_MS: u64 = 15_000;

/// Creates a two-replica service on a newly started mesh, with packet loss and possibly a stalled
/// node. Returns the milliseconds until both replicas run.
///
/// # Errors
/// Returns the violated invariant.
pub fn young(seed: u64, count: usize) -> Result<u64, String> {
    let mut rng = Rng(seed ^ 0x0a11);
    let mut services = Services::new(seed, count, Profile::LAN, None);
    services.fault(&Fault::Loss(rng.below(200)));
    if rng.below(2) == 0 {
        services.fault(&Fault::Stall(rng.index(count), rng.below(3_000)));
    }
    services.run(rng.below(1_500));
    services.put_service(rng.index(count), "web", 2, 64 << 20);
    let began = services.world.now_ms();
    while let Err(broken) = services.every_slot_is_filled("web", 2) {
        services.run(100);
        if services.world.now_ms() > began + YOUNG_MS {
            return Err(format!("{broken} {YOUNG_MS} ms after it was created on a newly started mesh"));
        }
    }
    let took = services.world.now_ms() - began;
    services.fault(&Fault::Loss(0));
    services.run(20_000);
    services.nothing_broke_on_the_way()?;
    services.every_slot_is_filled("web", 2)?;
    services.nothing_runs_twice("web", 2)?;
    Ok(took)
}
