//! Runs scheduled jobs on the production scheduler through clock changes, skew, deaths and
//! partitions.
//!
//! The mesh is a model without heartbeats, so that a year passes in minutes: rows arrive late, a
//! concurrent write replaces a job's row, and the last messages of a killed node are lost. The
//! faults begin when a run is due. [`checks`] holds the promises.

mod checks;
mod faults;

use checks::Record;
pub use checks::Totals;
use container::{Amount, HealthStatus};
use scheduler::core::{Action, Config, Core, Event};
use scheduler::workload::{Observed, RunDetails};
use service::random::Rng;
use service::{
    CatchUp, InstanceRow, Ms, NodeFacts, NodeId, NodeLiveness, Overlap, RolloutRow, Schedule, ServiceRow, ServiceSpec,
};
use std::collections::BTreeMap;

const HOUR: Ms = 3_600_000;
const DAY: Ms = 24 * HOUR;
/// 27 March 2027, the day before the clocks of Europe go forward.
const BEGIN: Ms = 1_806_105_600_000;
const NODES: usize = 3;
const ZONES: [&str; 5] = ["Europe/Berlin", "America/New_York", "Australia/Lord_Howe", "America/Santiago", "UTC"];

/// The size of a simulation.
#[derive(Debug, Clone, Copy)]
pub struct Size {
    pub days: u64,
    pub jobs: usize,
    pub faults: u64,
}

/// Simulates one history, and returns its totals or the first broken promise.
pub fn history(seed: u64, size: Size) -> Result<Totals, String> {
    let mut sim = Sim::new(seed, size);
    let end = BEGIN + size.days * DAY;
    for number in 0..size.faults {
        sim.run_until(BEGIN + 60_000 + number * (size.days * DAY / size.faults));
        if sim.now < end {
            sim.fault();
        }
    }
    sim.run_until(end.max(sim.now) + HOUR);
    let cores = sim.hosts.iter().flat_map(|host| &host.core);
    sim.record.check(&sim.services, cores, end).map_err(|why| format!("seed {seed}: {why}"))
}

#[derive(Default)]
struct Host {
    core: Option<Core>,
    /// The system clock minus the true time.
    skew: i64,
    /// Hosts reach each other if this is equal.
    side: u8,
    /// The number of times that the node process was killed.
    deaths: u32,
    /// The stored rows of the jobs, each with its version.
    rollouts: BTreeMap<String, (u64, RolloutRow)>,
    instances: BTreeMap<String, InstanceRow>,
    containers: BTreeMap<String, Observed>,
    /// The liveness that the scheduler was last told of each node.
    believed: BTreeMap<usize, NodeLiveness>,
}

enum Due {
    /// An action of a node process reaches the other nodes, unless the process dies first.
    Sent {
        from: usize,
        deaths: u32,
        version: u64,
        action: Action,
    },
    Container {
        host: usize,
        id: String,
        seen: Observed,
    },
}

struct Sim {
    now: Ms,
    rng: Rng,
    hosts: Vec<Host>,
    services: Vec<ServiceRow>,
    due: BTreeMap<(Ms, u64), Due>,
    serial: u64,
    /// The sender and the instance id of each unanswered reservation.
    calls: BTreeMap<u64, (usize, String)>,
    /// The number of actions after which the acting node process is killed.
    fuse: Option<u64>,
    record: Record,
}

fn node_id(host: usize) -> NodeId {
    format!("n{host}").into()
}

fn facts(host: usize) -> Event {
    let facts = NodeFacts {
        v: 1,
        name: format!("n{host}"),
        capacity: Amount { cpu_nanos: 4_000_000_000, memory_bytes: 4 << 30, pids: 0 },
        volumes: Some(BTreeMap::new()),
        ..NodeFacts::default()
    };
    Event::Facts(node_id(host), facts)
}

/// Returns the job with this number. Most times lie in the hours in which the clocks change.
fn job(number: usize) -> ServiceRow {
    let minute = number * 7 % 60;
    let hour = number / 10 % 4;
    let cron = match number % 10 {
        0 => Some(format!("{minute} {hour} * * *")),
        1 if number % 50 == 1 => Some("0 2,14 * * *".to_owned()),
        1 if number % 50 == 11 => Some("@every 7h".to_owned()),
        1 | 2 => Some(format!("{minute} {hour} * * SAT-SUN")),
        3 | 4 => Some(format!("30 {hour} * * 7")),
        5 => Some(format!("5/30 0-3 28 {},10 *", number % 3 + 3)),
        6 => Some(format!("R/2027-03-27T0{hour}:30/P4D")),
        7 | 8 => Some(format!("{minute} {hour} 28,L * *")),
        _ => None,
    };
    let (overlap, catch_up) = match number % 10 {
        4 | 8 => (Overlap::Forbid, CatchUp::Last),
        0 | 5 => (Overlap::Allow, CatchUp::All),
        _ => (Overlap::Queue, CatchUp::All),
    };
    let schedule = Schedule {
        after: cron.is_none().then(|| format!("job{}", number - 7)).into_iter().collect(),
        cron: cron.into_iter().collect(),
        time_zone: ZONES[number / 10 % ZONES.len()].to_owned(),
        overlap,
        catch_up,
        deadline_ms: 0,
        retries: 1,
        history: 5,
    };
    let spec = ServiceSpec::new(&format!("job{number}"), "job");
    let spec = ServiceSpec { mode: Schedule::MODE, schedule: Some(schedule), ..spec };
    let row = serde_json::json!({
        "v": 1, "id": format!("id{number}"), "generation": 1, "spec": spec, "created_ms": BEGIN, "updated_ms": BEGIN,
    });
    serde_json::from_value(row).expect("the row is complete")
}

impl Sim {
    fn new(seed: u64, size: Size) -> Self {
        let mut sim = Self {
            now: BEGIN,
            rng: Rng::new(seed),
            hosts: (0..NODES).map(|_| Host::default()).collect(),
            services: (0..size.jobs).map(job).collect(),
            due: BTreeMap::new(),
            serial: 0,
            calls: BTreeMap::new(),
            fuse: None,
            record: Record::default(),
        };
        for host in 0..NODES {
            sim.hosts[host].skew = sim.between(0, 4_000).cast_signed() - 2_000;
            sim.start(host);
        }
        sim
    }

    fn between(&mut self, low: u64, high: u64) -> u64 {
        low + self.rng.next_u64() % (high - low)
    }

    fn reaches(&self, from: usize, to: usize) -> bool {
        self.hosts[to].core.is_some() && self.hosts[from].side == self.hosts[to].side
    }

    fn handle(&mut self, host: usize, event: Event) {
        if let Some(core) = &mut self.hosts[host].core {
            core.handle(self.now, event);
        }
    }

    fn after(&mut self, delay: Ms, due: Due) {
        self.serial += 1;
        self.due.insert((self.now + delay, self.serial), due);
    }

    /// Starts a node process from its disk. Like a real one, it assumes that all peers are alive.
    fn start(&mut self, host: usize) {
        let mut core = Core::new(Config { me: node_id(host), seed: self.rng.next_u64() }, self.now);
        let own = &mut self.hosts[host];
        own.believed = (0..NODES).map(|peer| (peer, NodeLiveness::Alive)).collect();
        let mut events = vec![Event::Clocks { unix_ms: self.now.saturating_add_signed(own.skew), peers: Vec::new() }];
        for peer in 0..NODES {
            events.extend([Event::Member { node: node_id(peer), liveness: NodeLiveness::Alive }, facts(peer)]);
        }
        events.extend(self.services.iter().map(|row| Event::Service(Box::new(row.clone()))));
        events.extend(own.rollouts.iter().map(|(name, (_, row))| Event::Rollout(name.clone(), row.clone())));
        events.extend(own.instances.values().map(|row| Event::Instance(Box::new(row.clone()))));
        events.push(Event::TablesRead);
        events.extend(own.containers.iter().map(|(id, seen)| Event::Container { id: id.clone(), seen: seen.clone() }));
        events.push(Event::ContainersListed);
        events.into_iter().for_each(|event| core.handle(self.now, event));
        own.core = Some(core);
    }

    fn run_for(&mut self, time: Ms) {
        self.run_until(self.now + time);
    }

    fn run_until(&mut self, end: Ms) {
        loop {
            for host in 0..NODES {
                while let Some(action) = self.hosts[host].core.as_mut().and_then(Core::poll_action) {
                    self.act(host, action);
                }
            }
            let timers: Vec<Option<Ms>> = self.hosts.iter().map(|host| host.core.as_ref()?.poll_timeout()).collect();
            let message = self.due.first_key_value().map(|((at, _), _)| *at);
            let Some(next) = timers.iter().flatten().copied().chain(message).min().filter(|at| *at <= end) else {
                break;
            };
            self.now = self.now.max(next);
            if let Some(entry) = self.due.first_entry().filter(|entry| entry.key().0 <= self.now) {
                let due = entry.remove();
                self.deliver(due);
            }
            for (host, timer) in timers.into_iter().enumerate() {
                if timer.is_some_and(|at| at <= self.now) {
                    self.handle(host, Event::Tick);
                }
            }
        }
        self.now = self.now.max(end);
    }

    fn act(&mut self, host: usize, action: Action) {
        self.serial += 1;
        let version = self.serial;
        let own = &mut self.hosts[host];
        match &action {
            Action::PutInstance(row) => drop(own.instances.insert(row.id.clone(), (**row).clone())),
            Action::DropInstance(id) => drop(own.instances.remove(id)),
            Action::Remove(id) => drop(own.containers.remove(id)),
            Action::PutRollout(name, row) => {
                own.rollouts.insert(name.clone(), (version, row.clone()));
                self.record.written(name, row);
            }
            Action::Start(row, _) => self.start_container(host, row),
            Action::Stop { id, .. } => {
                let seen = Observed::Ended { code: Some(143), message: String::new() };
                self.after(50, Due::Container { host, id: id.clone(), seen });
            }
            _ => {}
        }
        if !matches!(action, Action::Start(..) | Action::Stop { .. } | Action::Remove(_) | Action::Note(_)) {
            // Each node has its own latency, so its messages keep their order.
            let deaths = self.hosts[host].deaths;
            self.after(10 + 60 * host as u64, Due::Sent { from: host, deaths, version, action });
        }
        self.fuse = self.fuse.map(|left| left - 1);
        if self.fuse.take_if(|left| *left == 0).is_some() {
            self.kill(host);
        }
    }

    fn start_container(&mut self, host: usize, row: &InstanceRow) {
        let id = row.id.clone();
        self.record.started(row, self.now);
        let container = format!("c{id}");
        let seen = Observed::Running {
            container,
            health: HealthStatus::None,
            addresses: Vec::new(),
            details: RunDetails::default(),
        };
        self.hosts[host].containers.insert(id.clone(), seen.clone());
        self.after(100, Due::Container { host, id: id.clone(), seen });
        let fails = row.attempt == 0 && self.between(0, 10) == 0;
        let longest = if self.between(0, 10) == 0 { 120_000 } else { 2_000 };
        let time = self.between(200, longest);
        let seen = Observed::Ended { code: Some(fails.into()), message: String::new() };
        self.after(time, Due::Container { host, id, seen });
    }

    fn deliver(&mut self, due: Due) {
        match due {
            Due::Container { host, id, seen } => {
                let Some(state @ Observed::Running { .. }) = self.hosts[host].containers.get_mut(&id) else { return };
                state.clone_from(&seen);
                if matches!(seen, Observed::Ended { code: Some(0), .. }) {
                    self.record.succeeded(&id);
                }
                self.handle(host, Event::Container { id, seen });
            }
            Due::Sent { from, deaths, version, action } if self.hosts[from].deaths == deaths => {
                let reached: Vec<usize> = (0..NODES).filter(|to| self.reaches(from, *to)).collect();
                reached.into_iter().for_each(|to| self.receive(from, to, version, &action));
            }
            Due::Sent { .. } => {}
        }
    }

    fn receive(&mut self, from: usize, to: usize, version: u64, action: &Action) {
        let own = &mut self.hosts[to];
        let event = match action {
            Action::PutInstance(row) if from != to => {
                own.instances.insert(row.id.clone(), (**row).clone());
                Event::Instance(row.clone())
            }
            Action::DropInstance(id) if from != to => {
                own.instances.remove(id);
                Event::InstanceGone { node: node_id(from), id: id.clone() }
            }
            Action::PutRollout(name, row) if own.rollouts.get(name).is_none_or(|(stored, _)| *stored < version) => {
                own.rollouts.insert(name.clone(), (version, row.clone()));
                Event::Rollout(name.clone(), row.clone())
            }
            Action::Reserve(node, reserve) if *node == node_id(to) => {
                self.calls.insert(version, (from, reserve.id.clone()));
                Event::Reserve(version, reserve.clone())
            }
            Action::Answer(call, answer) if self.calls.get(call).is_some_and(|(asker, _)| *asker == to) => {
                let Some((_, id)) = self.calls.remove(call) else { return };
                Event::Reserved { id, answer: answer.clone() }
            }
            _ => return,
        };
        self.handle(to, event);
    }
}
