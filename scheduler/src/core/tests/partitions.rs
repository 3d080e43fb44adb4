//! Tests that every replica stays reachable through network partitions and planned node stops.

use super::*;
use crate::discovery::table;
use service::AbsenceKind;

/// Delay between successive nodes learning that a partition has healed.
const NEWS_MS: Ms = 250;

/// Tells every node that the nodes on the other side of the partition have the given `liveness`.
/// Nodes with an index below `at` form one side. Node `n` is told after `n * later_ms`.
fn verdicts(sim: &mut Sim, at: usize, liveness: NodeLiveness, later_ms: Ms) {
    let count = sim.cores.len();
    for n in 0..count {
        let when = sim.now + later_ms * n as Ms;
        for other in (0..count).filter(|other| (*other < at) != (n < at)) {
            sim.at(when, Due::Event(n, Box::new(Event::Member { node: id(other), liveness })));
        }
    }
}

/// Partitions the nodes with an index below `at` from the rest, and runs until both sides have
/// replaced their lost instances.
pub(super) fn cut(sim: &mut Sim, at: usize) {
    sim.reachable = Box::new(move |a, b| (a < at) == (b < at));
    verdicts(sim, at, NodeLiveness::Down, 0);
    sim.run(10_000);
}

/// Heals the partition. Each node receives the other side's instance records before it learns that
/// the other side is alive.
pub(super) fn heal(sim: &mut Sim, at: usize) {
    sim.reachable = Box::new(|_, _| true);
    let own = |(n, core): (usize, &Option<Core>)| -> Vec<InstanceRow> {
        core.iter().flat_map(|core| core.instances()).filter(|row| row.node == id(n)).cloned().collect()
    };
    let rows: Vec<InstanceRow> = sim.cores.iter().enumerate().flat_map(own).collect();
    for row in rows {
        sim.broadcast(|_| Event::Instance(Box::new(row.clone())));
    }
    verdicts(sim, at, NodeLiveness::Alive, NEWS_MS);
}

/// Returns the replica slots for which node `n` has a route to a running container.
fn routed(sim: &Sim, n: usize) -> BTreeSet<Slot> {
    let core = sim.cores[n].as_ref().unwrap();
    let nodes = core.nodes().map(|node| (node.id.clone(), node)).collect();
    let table = table::build(core.services().map(|(row, _)| row), core.instances(), &nodes);
    let runs = |backend: &&table::Backend| sim.running.contains_key(&(index(&backend.node), backend.instance.clone()));
    let backends = table.services.values().flatten().filter(runs);
    backends.filter_map(|backend| Some(core.instances.get(&backend.instance)?.slot.clone())).collect()
}

#[test]
fn after_a_heal_every_slot_has_a_routed_replica_on_every_node_all_the_time() {
    for seed in 0..20 {
        let mut sim = Sim::new(5, seed);
        sim.put_service(spec("a:1", 4), 1, None);
        sim.run(10_000);
        let at = 1 + usize::try_from(seed).unwrap() % 4;
        cut(&mut sim, at);
        heal(&mut sim, at);
        for _ in 0..600 {
            sim.run(20);
            for n in 0..5 {
                let routed: Vec<Slot> = routed(&sim, n).into_iter().collect();
                assert_eq!(routed, numbers(4), "seed {seed}, node {n}, at {}", sim.now);
            }
        }
        assert_eq!(sim.slots(), numbers(4), "seed {seed}");
    }
}

/// Simulates a planned stop of the shoal process on node `n`. The node's containers keep running,
/// and its host still answers probes.
pub(super) fn stop_process(sim: &mut Sim, n: usize, kind: AbsenceKind) -> Core {
    let facts = sim.cores[n].as_ref().unwrap().nodes().find(|node| node.id == id(n)).unwrap().facts.clone();
    let absence = Some(service::Absence { kind, since_ms: sim.now });
    sim.broadcast(|_| Event::Facts(id(n), NodeFacts { absence, ..facts.clone() }));
    sim.run(500);
    let core = sim.cores[n].take().unwrap();
    sim.broadcast(|_| Event::Member { node: id(n), liveness: NodeLiveness::Suspect });
    sim.run(1_000);
    sim.broadcast(|_| Event::Member { node: id(n), liveness: NodeLiveness::Down });
    sim.broadcast(|_| Event::Path(id(n), Path::Good));
    core
}

/// Simulates restarting the shoal process on node `n`. The process takes over the containers that
/// kept running.
fn start_process(sim: &mut Sim, n: usize, mut core: Core) {
    let facts = core.nodes().find(|node| node.id == id(n)).unwrap().facts.clone();
    let facts = NodeFacts { absence: None, ..facts };
    core.handle(sim.now, Event::Facts(id(n), facts.clone()));
    sim.cores[n] = Some(core);
    sim.broadcast(|_| Event::Restarted(id(n)));
    sim.broadcast(|_| Event::Facts(id(n), facts.clone()));
    sim.run(300);
    sim.broadcast(|_| Event::Member { node: id(n), liveness: NodeLiveness::Alive });
}

#[test]
fn a_node_whose_process_stops_as_announced_keeps_its_replicas_and_their_connections() {
    for seed in 0..10 {
        let mut sim = Sim::new(3, seed);
        sim.put_service(spec("a:1", 6), 1, None);
        sim.run(10_000);
        let starts = sim.starts;
        let core = stop_process(&mut sim, 2, AbsenceKind::Process);
        let everywhere = |sim: &mut Sim, nodes: usize, for_ms: Ms| {
            for _ in 0..for_ms / 50 {
                sim.run(50);
                for n in 0..nodes {
                    assert_eq!(routed(sim, n).len(), 6, "seed {seed}, node {n}, at {}", sim.now);
                }
            }
        };
        everywhere(&mut sim, 2, 60_000);
        start_process(&mut sim, 2, core);
        everywhere(&mut sim, 3, 10_000);
        assert_eq!(sim.starts, starts, "seed {seed}: nothing was replaced");
    }
}

#[test]
fn a_node_that_stops_unannounced_or_whose_kernel_falls_silent_is_down() {
    let mut sim = Sim::new(3, 4);
    sim.put_service(spec("a:1", 6), 1, None);
    sim.run(10_000);
    stop_process(&mut sim, 2, AbsenceKind::Process);
    sim.run(20_000);
    sim.broadcast(|_| Event::Path(id(2), Path::Silent));
    sim.running.retain(|(node, _), _| *node != 2);
    sim.run(2_000);
    assert_eq!(sim.slots(), numbers(6));
    // If a node's shoal process dies unannounced, its replicas are replaced even though the host
    // still answers probes.
    sim.cores[1] = None;
    sim.broadcast(|_| Event::Path(id(1), Path::Good));
    sim.broadcast(|_| Event::Member { node: id(1), liveness: NodeLiveness::Down });
    sim.run(2_000);
    assert_eq!(sim.on_node(0), 6);
}

#[test]
fn an_update_goes_on_without_a_node_that_is_away() {
    for seed in 0..10 {
        let mut sim = Sim::new(3, seed);
        let old = spec("a:1", 3);
        sim.put_service(old.clone(), 1, None);
        sim.run(10_000);
        let core = stop_process(&mut sim, 2, AbsenceKind::Process);
        sim.put_service(spec("a:2", 3), 2, Some(old));
        sim.run(30_000);
        assert_eq!(sim.count("a:2"), 3, "seed {seed}");
        let table = routed(&sim, 0);
        assert_eq!(table.len(), 3);
        let core0 = sim.cores[0].as_ref().unwrap();
        assert_eq!(core0.rollout("web").unwrap().state, RolloutState::Completed, "seed {seed}");
        start_process(&mut sim, 2, core);
        let row = sim.cores[0].as_ref().unwrap().service("web").unwrap().0.clone();
        sim.broadcast(|_| Event::Service(Box::new(row.clone())));
        let rows: Vec<InstanceRow> = sim.cores[0].as_ref().unwrap().instances().cloned().collect();
        for row in rows {
            sim.broadcast(|_| Event::Instance(Box::new(row.clone())));
        }
        sim.run(30_000);
        assert_eq!((sim.count("a:1"), sim.count("a:2")), (0, 3), "seed {seed}");
    }
}

#[test]
fn before_a_reboot_replicas_move_without_a_gap() {
    let mut sim = Sim::new(3, 6);
    sim.put_service(spec("a:1", 6), 1, None);
    sim.run(10_000);
    let facts = sim.cores[2].as_ref().unwrap().nodes().find(|node| node.id == id(2)).unwrap().facts.clone();
    let absence = Some(service::Absence { kind: AbsenceKind::Reboot, since_ms: sim.now });
    sim.broadcast(|_| Event::Facts(id(2), NodeFacts { absence, ..facts.clone() }));
    for _ in 0..200 {
        sim.run(50);
        assert!((0..3).all(|n| routed(&sim, n).len() == 6), "at {}", sim.now);
    }
    assert_eq!((sim.on_node(2), sim.slots()), (0, numbers(6)));
}

#[test]
fn majority_deploy_wins_after_a_partition_and_is_rebalanced() {
    for seed in 0..10 {
        let mut sim = Sim::new(5, seed);
        sim.put_service(spec("old", 5), 1, None);
        sim.run(10_000);
        cut(&mut sim, 4);
        // Edit the service on both sides of the partition. Give the isolated node's version the
        // higher generation, as if it had been edited twice. The replicated table prefers the
        // higher generation, so it initially picks that version.
        let version = |sim: &Sim, n: usize, image: &str, generation| {
            let core = sim.cores[n].as_ref().unwrap();
            let mut row = core.service("web").unwrap().0.clone();
            (row.spec, row.generation, row.updated_ms) = (spec(image, 5), generation, sim.now + generation);
            core.sign(&mut row);
            row
        };
        let deploy = version(&sim, 0, "deploy", 2);
        let alone = version(&sim, 4, "alone", 3);
        assert_eq!((deploy.seen_alive, alone.seen_alive), (4, 1));
        for n in 0..5 {
            let row = if n < 4 { &deploy } else { &alone };
            sim.at(sim.now, Due::Event(n, Box::new(Event::Service(Box::new(row.clone())))));
        }
        sim.run(60_000);
        assert_eq!((sim.count("deploy"), sim.count("alone")), (5, 5), "seed {seed}");
        heal(&mut sim, 4);
        let lost = crate::conflict::LostVersion {
            id: "c".to_owned(),
            service: "web".to_owned(),
            row: Some(Box::new(deploy)),
            writer: id(0),
            at_ms: 1,
        };
        sim.broadcast(|_| Event::Service(Box::new(alone.clone())));
        sim.broadcast(|_| Event::Conflict(Box::new(lost.clone())));
        sim.run(90_000);
        assert_eq!((sim.count("deploy"), sim.count("alone")), (5, 0), "seed {seed}");
        assert!((0..5).all(|n| sim.on_node(n) <= 2), "seed {seed}: {:?}", sim.running.keys());
        let row = sim.cores[4].as_ref().unwrap().service("web").unwrap().0;
        assert_eq!(row.generation, 4, "seed {seed}: settled once");
        assert_eq!(sim.cores[4].as_ref().unwrap().conflicts("web").count(), 1, "until somebody acknowledges it");
    }
}
