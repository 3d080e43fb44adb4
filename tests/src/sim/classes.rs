//! Runs the partition classes on the production scheduler, lease holder and lock state.
//!
//! The mesh is a model in which rows and verdicts arrive late. [`leases`] models the consensus
//! group and the guards, [`faults`] drives a history, and [`checks`] holds the promises.

mod checks;
mod faults;
mod leases;

pub use faults::history;

use scheduler::core::{Action, Config, Core, Event};
use scheduler::workload::Observed;
use service::random::Rng;
use service::{InstanceRow, Ms, NodeId, NodeLiveness, ServiceRow};
use std::collections::BTreeMap;

const NODES: usize = 5;
const STEP_MS: Ms = 50;
/// 1 January 2027.
const BEGIN: Ms = 1_798_761_600_000;
/// The silence after which a peer is suspect, and the longest after which it is down.
const SUSPECT_MS: Ms = 1_500;
const DOWN_MS_MAX: Ms = 5_000;

/// A planted fault that check S1 must find.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Defect {
    /// Only the node process stops a container whose lease has ended.
    NoGuard,
    /// The clocks differ in their rates by up to 60 %.
    Drift,
}

#[derive(Default)]
struct Host {
    process: Option<Process>,
    is_frozen: bool,
    /// Hosts reach each other if this is equal.
    side: u8,
    /// The milliseconds that its clock counts in 100 seconds.
    rate: u64,
    /// Number of starts of the node process.
    starts: u64,
    /// Each row with its version, as the event that it causes.
    rows: BTreeMap<String, (u64, Event)>,
    /// Grows with each change of `rows`.
    changes: u64,
    containers: BTreeMap<String, Container>,
    /// The end of each lease, by the host's clock.
    guards: BTreeMap<String, Ms>,
}

struct Process {
    core: Core,
    holders: BTreeMap<String, leases::Held>,
    peers: [Peer; NODES],
    inbox: Vec<(Ms, Event)>,
}

#[derive(Clone, Copy, Default)]
struct Peer {
    heard_at: Ms,
    liveness: Option<NodeLiveness>,
    starts: u64,
    /// The peer's `changes` at the last comparison of rows.
    changes: u64,
}

struct Container {
    row: InstanceRow,
    /// The time and the report of its coming end.
    end: Option<(Ms, Observed)>,
    state: Observed,
    is_reported: bool,
}

impl Container {
    fn runs(&self) -> bool {
        matches!(self.state, Observed::Running { .. })
    }

    fn end_by(&mut self, at: Ms, seen: Observed) {
        if self.end.as_ref().is_none_or(|(planned, _)| at < *planned) {
            self.end = Some((at, seen));
        }
    }
}

struct Sim {
    now: Ms,
    rng: Rng,
    defect: Option<Defect>,
    hosts: Vec<Host>,
    group: leases::Group,
    serial: u64,
    /// The sender and the instance id of each unanswered reservation.
    calls: BTreeMap<u64, (usize, String)>,
    record: checks::Record,
}

fn node_id(host: usize) -> NodeId {
    format!("n{host}").into()
}

fn exited(code: i32) -> Observed {
    Observed::Ended { code: Some(code), message: String::new() }
}

impl Sim {
    fn below(&mut self, limit: u64) -> u64 {
        self.rng.next_u64() % limit
    }

    fn is_awake(&self, host: usize) -> bool {
        self.hosts[host].process.is_some() && !self.hosts[host].is_frozen
    }

    fn reaches(&self, from: usize, to: usize) -> bool {
        self.is_awake(to) && self.hosts[from].side == self.hosts[to].side
    }

    fn handle(&mut self, host: usize, event: Event) {
        if let Some(process) = &mut self.hosts[host].process {
            process.core.handle(self.now, event);
        }
    }

    fn write(&mut self, host: usize, key: String, event: Event) {
        self.serial += 1;
        self.hosts[host].rows.insert(key, (self.serial, event.clone()));
        self.hosts[host].changes += 1;
        self.handle(host, event);
    }

    fn write_service(&mut self, host: usize, mut row: ServiceRow) {
        row.set_version();
        self.write(host, format!("service/{}", row.spec.name), Event::Service(Box::new(row)));
    }

    /// Starts a node process from its disk. Like a real one, it assumes that all peers are alive.
    fn start(&mut self, host: usize) {
        let core = Core::new(Config { me: node_id(host), seed: self.rng.next_u64() }, self.now);
        let liveness = NodeLiveness::Alive;
        let peers = std::array::from_fn(|peer| Peer {
            heard_at: self.now,
            liveness: Some(liveness),
            starts: self.hosts[peer].starts,
            changes: 0,
        });
        let own = &mut self.hosts[host];
        own.starts += 1;
        own.process = Some(Process { core, holders: BTreeMap::new(), peers, inbox: Vec::new() });
        let mut events = vec![Event::Clocks { unix_ms: self.now, peers: Vec::new() }];
        events.extend((0..NODES).map(|peer| Event::Member { node: node_id(peer), liveness }));
        events.extend(own.rows.values().map(|(_, event)| event.clone()));
        events.push(Event::TablesRead);
        events.extend(
            own.containers.iter().map(|(id, each)| Event::Container { id: id.clone(), seen: each.state.clone() }),
        );
        events.push(Event::ContainersListed);
        events.into_iter().for_each(|event| self.handle(host, event));
        self.write(host, format!("facts/{host}"), Event::Facts(node_id(host), super::services::facts(host, "site")));
    }

    fn run(&mut self, time: Ms) {
        for _ in 0..time / STEP_MS {
            self.now += STEP_MS;
            self.step_group();
            for host in 0..NODES {
                self.step_containers(host);
                if self.is_awake(host) {
                    (0..NODES).filter(|peer| *peer != host).for_each(|peer| self.listen(host, peer));
                    self.step_holders(host);
                    self.step_core(host);
                }
            }
        }
    }

    fn step_containers(&mut self, host: usize) {
        self.step_guards(host);
        for container in self.hosts[host].containers.values_mut().filter(|each| each.runs()) {
            if let Some((_, seen)) = container.end.take_if(|(at, _)| *at <= self.now) {
                self.record.ended(&container.row, &seen);
                container.state = seen;
                container.is_reported = false;
            }
        }
    }

    /// Updates what `host` believes of `peer`, and now and then fetches its rows.
    fn listen(&mut self, host: usize, peer: usize) {
        let is_heard = self.reaches(host, peer);
        let is_slow = self.below(3) > 0;
        let Host { starts, changes, .. } = self.hosts[peer];
        let Some(process) = &mut self.hosts[host].process else { return };
        let known = &mut process.peers[peer];
        if is_heard {
            known.heard_at = self.now;
        }
        let down_ms = DOWN_MS_MAX - 400 * ((host + 2 * peer) % NODES) as Ms;
        let liveness = match self.now - known.heard_at {
            0 => NodeLiveness::Alive,
            silence if silence >= down_ms => NodeLiveness::Down,
            SUSPECT_MS.. => NodeLiveness::Suspect,
            _ => known.liveness.unwrap_or(NodeLiveness::Alive),
        };
        if is_heard && std::mem::replace(&mut known.starts, starts) != starts {
            process.core.handle(self.now, Event::Restarted(node_id(peer)));
        }
        if known.liveness.replace(liveness) != Some(liveness) {
            process.core.handle(self.now, Event::Member { node: node_id(peer), liveness });
        }
        if !is_heard || is_slow || std::mem::replace(&mut known.changes, changes) == changes {
            return;
        }
        let own = &self.hosts[host].rows;
        let rows = self.hosts[peer].rows.iter();
        let newer = rows.filter(|(key, (version, _))| own.get(*key).is_none_or(|(held, _)| held < version));
        for (key, (version, event)) in newer.map(|(key, row)| (key.clone(), row.clone())).collect::<Vec<_>>() {
            self.hosts[host].rows.insert(key, (version, event.clone()));
            self.hosts[host].changes += 1;
            self.handle(host, event);
        }
    }

    fn step_core(&mut self, host: usize) {
        let Host { process: Some(process), containers, .. } = &mut self.hosts[host] else { return };
        for (id, container) in containers.iter_mut().filter(|(_, each)| !each.is_reported) {
            container.is_reported = true;
            process.core.handle(self.now, Event::Container { id: id.clone(), seen: container.state.clone() });
        }
        for (_, event) in process.inbox.extract_if(.., |(at, _)| *at <= self.now) {
            process.core.handle(self.now, event);
        }
        if process.core.poll_timeout().is_some_and(|at| at <= self.now) {
            process.core.handle(self.now, Event::Tick);
        }
        while let Some(action) = self.hosts[host].process.as_mut().and_then(|process| process.core.poll_action()) {
            self.act(host, action);
        }
    }

    fn send(&mut self, from: usize, to: usize, event: Event) {
        let at = self.now + self.below(200);
        if self.reaches(from, to)
            && let Some(process) = &mut self.hosts[to].process
        {
            process.inbox.push((at, event));
        }
    }

    fn act(&mut self, host: usize, action: Action) {
        let index = |node: &NodeId| (0..NODES).find(|host| node_id(*host) == *node).unwrap_or_default();
        match action {
            Action::PutInstance(row) => self.write(host, format!("instance/{}", row.id), Event::Instance(row)),
            Action::DropInstance(id) => {
                self.write(host, format!("instance/{id}"), Event::InstanceGone { node: node_id(host), id });
            }
            Action::PutRollout(name, row) => self.write(host, format!("rollout/{name}"), Event::Rollout(name, row)),
            Action::PutWorkerRow(..) => unreachable!("this simulation has no workers"),
            Action::PutVoters(row) => self.write(host, "voters".to_owned(), Event::Voters(Some(row))),
            Action::PutService(row) => self.write_service(host, *row),
            Action::Reserve(to, reserve) => {
                self.serial += 1;
                self.calls.insert(self.serial, (host, reserve.id.clone()));
                self.send(host, index(&to), Event::Reserve(self.serial, reserve));
            }
            Action::Release(to, release) => self.send(host, index(&to), Event::Release(0, release)),
            Action::Answer(call, answer) => {
                if let Some((asker, id)) = self.calls.remove(&call) {
                    self.send(host, asker, Event::Reserved { id, answer });
                }
            }
            Action::Prepare(row, _) => self.send(host, host, Event::Prepared { id: row.id, failure: None }),
            Action::Start(row, _) => self.start_container(host, *row),
            Action::Stop { id, .. } => {
                let at = self.now + self.below(1_000);
                match self.hosts[host].containers.get_mut(&id) {
                    Some(container) => container.end_by(at, exited(143)),
                    None => self.handle(host, Event::Container { id, seen: exited(143) }),
                }
            }
            Action::Remove(id) => drop(self.hosts[host].containers.remove(&id)),
            Action::HoldLease(need) => self.hold_lease(host, *need),
            Action::EndLease { id, is_dead } => self.end_lease(host, &id, is_dead),
            Action::Claim(..) | Action::Note(_) | Action::PutRebalance(_) | Action::Settle(..) => {}
        }
    }

    fn start_container(&mut self, host: usize, row: InstanceRow) {
        let id = row.id.clone();
        if self.has_lapsed(host, &row) {
            return self.handle(host, Event::Container { id, seen: leases::fenced() });
        }
        self.check_start(host, &row);
        let state = Observed::Running {
            container: format!("c{id}"),
            health: Default::default(),
            addresses: Vec::new(),
            details: Default::default(),
        };
        let end = (row.service == checks::CRON).then(|| (self.now + self.below(8_000), exited(0)));
        self.hosts[host].containers.insert(id, Container { row, end, state, is_reported: false });
    }
}
