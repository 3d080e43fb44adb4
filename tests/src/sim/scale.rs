//! Measures what a mesh with ten replicas on each node costs one of its nodes.
//!
//! A complete scheduler on each of 1,000 machines would hold ten million rows. So one real table
//! and scheduler get the rows of the whole mesh, which gives CPU time and memory. The traffic comes
//! from a simulated mesh without those rows, because idle nodes exchange only digests of them.

use scheduler::steward::Rank;
use std::time::Instant;

use super::figures::{resident_bytes, settled};
use super::net::Profile;
use cluster::tables;
use p2p::id::NodeId;
use p2p::table::row::Version;
use p2p::table::{Body, Key, Replica, Row, Table, codec};
use scheduler::condition::report::{Observation, Report};
use scheduler::core::{Action, Config, Core, Event};
use serde_json::{Value, json};
use service::{Mode, NodeLiveness, Phase, ServiceSpec, Slot};

/// The number of replicas on each node, and of each service.
const REPLICAS: u32 = 10;
/// Maximum size of the simulated mesh. Its memory grows with the square of its size.
const MACHINES_MAX: usize = 2_000;
/// The number of replicas over which the cost of one more is averaged.
const ADDED: u32 = 10;
/// The phases in which a node writes the row of a new instance.
const PHASES: [Phase; 4] = [Phase::Reserved, Phase::Preparing, Phase::Starting, Phase::Running];

/// Prints the costs in a mesh of `count` nodes. Call it once in a process, for the memory's sake.
pub fn all(count: usize) {
    let print = |name: &str, value: f64| println!("scale nodes={count} {name}={value:.3}");
    one_node(count, &print);
    if count <= MACHINES_MAX {
        traffic(count, &print);
    } else {
        println!("scale nodes={count}: the traffic of more than {MACHINES_MAX} nodes is not simulated");
    }
}

fn node_id(number: usize) -> NodeId {
    NodeId(number as u64 + 1)
}

fn spec(name: &str, replicas: u32) -> ServiceSpec {
    ServiceSpec { mode: Mode::Replicated { replicas }, ..ServiceSpec::new(name, "registry.example/team/app:1.0") }
}

fn service_row(name: &str, replicas: u32) -> (Key, Value) {
    let spec = spec(name, replicas);
    let row = json!({"v": 1, "id": name, "generation": replicas, "spec": spec, "created_ms": 0, "updated_ms": 0});
    (Key::global(Table::SERVICE, name), row)
}

fn instance_row(service: &str, slot: u32, node: NodeId, phase: Phase) -> (Key, Value) {
    let spec = spec(service, REPLICAS);
    let id = format!("{service:0>20}{slot:05}");
    let row = json!({
        "v": 1, "id": id, "node": node.to_string(), "service": service, "service_id": service,
        "slot": Slot::Number(slot), "revision": spec.revision(), "generation": 1, "phase": phase,
        "image": spec.template.container.image, "container": "c".repeat(64), "addresses": ["10.208.0.2"],
        "created_ms": 0, "changed_ms": 0, "reserved": {},
    });
    (Key::owned(Table::INSTANCE, node, &id), row)
}

/// The table and the scheduler of one node.
struct Probe {
    table: Replica,
    core: Core,
    now: u64,
    writes: u64,
    /// The time spent in the table and the scheduler.
    busy_ms: f64,
}

impl Probe {
    /// Does `work`, and then all that the scheduler has to do. Returns the node that it asked last.
    fn step(&mut self, work: impl FnOnce(&mut Self)) -> Option<service::NodeId> {
        let began = Instant::now();
        work(self);
        self.core.handle(self.now, Event::Tick);
        let mut target = None;
        while let Some(action) = self.core.poll_action() {
            if let Action::Reserve(node, _) = action {
                target = Some(node);
            }
        }
        std::hint::black_box(self.core.poll_timeout());
        self.busy_ms += began.elapsed().as_secs_f64() * 1e3;
        target
    }

    /// Passes a row from a peer through the table to the scheduler.
    fn receive(&mut self, (key, body): (Key, Value)) -> Option<service::NodeId> {
        self.writes += 1;
        let seq = self.writes;
        let shared = Version::Shared {
            generation: seq,
            time_ms: seq,
            writer: node_id(0),
            id: seq,
            ancestors: vec![],
            writers: vec![],
        };
        let version = key.owner().map_or(shared, |owner| Version::Owned { owner, epoch: 1, seq });
        let row = Row { key, version, deleted: false, body: Body::json(&body).expect("the value is JSON") };
        let packed = codec::encode(&row);
        self.step(|probe| {
            probe.table.merge(&packed).expect("the row is valid");
            let event = tables::event(row.key.table, &row).expect("the row is valid");
            probe.core.handle(probe.now, event.expect("the scheduler reads this table"));
        })
    }

    fn member(&mut self, number: usize, liveness: NodeLiveness) {
        self.core.handle(self.now, Event::Member { node: service::NodeId::new(node_id(number)), liveness });
    }

    /// Lets time pass, with the periodic inputs of a real node.
    fn rest(&mut self, seconds: u64, count: usize) {
        for second in 1..=seconds {
            self.now += 1_000;
            self.step(|probe| {
                if second % 2 == 0 {
                    probe.core.handle(probe.now, Event::Observation(Observation::default()));
                }
                if second % 5 == 0 {
                    (0..count).for_each(|number| probe.member(number, NodeLiveness::Alive));
                }
            });
        }
    }

    fn take_ms(&mut self) -> f64 {
        std::mem::take(&mut self.busy_ms)
    }
}

fn one_node(count: usize, print: &impl Fn(&str, f64)) {
    let before = resident_bytes();
    // The node runs no replica itself, so that it needs no simulated containers.
    let me = service::NodeId::new(node_id(count));
    let core = Core::new(Config { me: me.clone(), seed: 1 }, 0);
    let table = Replica::new(node_id(count), "s".into(), 1);
    let mut probe = Probe { table, core, now: 0, writes: 0, busy_ms: 0.0 };
    for number in 0..=count {
        probe.member(number, NodeLiveness::Alive);
        let facts = json!(super::services::facts(number, "s"));
        probe.receive((Key::owned(Table::NODE_FACTS, node_id(number), ""), facts));
        let report = Report { v: 1, epoch: 1, findings: Vec::new() };
        probe.receive((Key::owned(Table::NODE_REPORT, node_id(number), ""), json!(report)));
    }
    // This node is the steward of the first service, and not of the second.
    let ids: Vec<_> = probe.core.nodes().map(|node| node.id.clone()).collect();
    let is_mine = |name: &String| scheduler::steward::rank(name, &me, ids.iter()) == Some(Rank::FIRST);
    let mine = (0..).map(|number| format!("m{number}")).find(is_mine);
    let others = (0..).map(|number| format!("s{number}")).filter(|name| !is_mine(name));
    let names: Vec<String> = mine.into_iter().chain(others).take(count).collect();
    for (number, name) in names.iter().enumerate() {
        probe.receive(service_row(name, REPLICAS));
        for slot in 0..REPLICAS {
            probe.receive(instance_row(name, slot, node_id((number + slot as usize) % count), Phase::Running));
        }
    }
    probe
        .step(|probe| [Event::TablesRead, Event::ContainersListed].into_iter().for_each(|it| probe.core.handle(0, it)));
    probe.rest(5, count);
    print("start_cpu_ms", probe.take_ms());
    probe.rest(180, count);
    print("memory_mb", resident_bytes().saturating_sub(before) as f64 / 1e6);
    probe.take_ms();
    probe.rest(60, count);
    print("rest_cpu_ms_a_second", probe.take_ms() / 60.0);

    for (name, figure) in [(&names[1], "replica_cpu_ms"), (&names[0], "replica_cpu_ms_as_steward")] {
        for slot in REPLICAS..REPLICAS + ADDED {
            let target = probe.receive(service_row(name, slot + 1));
            assert_eq!(target.is_some(), is_mine(name), "only the steward places the replica");
            for phase in PHASES {
                probe.receive(instance_row(name, slot, node_id(slot as usize % count), phase));
            }
        }
        print(figure, probe.take_ms() / f64::from(ADDED));
    }

    for liveness in [NodeLiveness::Suspect, NodeLiveness::Down] {
        probe.step(|probe| probe.member(0, liveness));
    }
    probe.rest(2, 0);
    print("lost_node_cpu_ms", probe.take_ms());
}

/// Prints the messages that a node sends. It receives as many on average.
fn traffic(count: usize, print: &impl Fn(&str, f64)) {
    const SECONDS: u32 = 2 * ADDED;
    let mut world = settled(7, count, 1, Profile::LAN);
    let mut measure = |is_busy: bool| {
        let before = world.counts.clone();
        for slot in 0..ADDED {
            let at = world.rng().index(count);
            let owner = world.machines[at].id;
            let instances = PHASES.map(|phase| instance_row("web", slot, owner, phase));
            for (key, body) in std::iter::once(service_row("web", slot + 1)).chain(instances) {
                assert!(!is_busy || world.put(at, key, Some(body.to_string().into_bytes())));
                world.run(100);
            }
            world.run(1_500);
        }
        let each = |total: u64| total as f64 / count as f64;
        (each(world.counts.messages - before.messages), each(world.counts.bytes - before.bytes))
    };
    let rest = measure(false);
    let busy = measure(true);
    print("rest_messages_a_second", rest.0 / f64::from(SECONDS));
    print("rest_bytes_a_second", rest.1 / f64::from(SECONDS));
    print("replica_messages", (busy.0 - rest.0) / f64::from(ADDED));
    print("replica_bytes", (busy.1 - rest.1) / f64::from(ADDED));
}
