//! Tests of nodes whose disk takes no writes or has lost rows.

use super::*;
use service::{DiskFault, DiskFaultKind, NodeFitness};

fn publish(sim: &mut Sim, n: usize, fault: Option<(DiskFaultKind, NodeFitness)>) {
    let mut facts = sim.cores[n].as_ref().unwrap().nodes[&id(n)].facts.clone();
    facts.disk_fault = fault.map(|(kind, fitness)| DiskFault { kind, message: String::new(), since_ms: 0, fitness });
    sim.broadcast(|_| Event::Facts(id(n), facts.clone()));
}

fn set_fault(sim: &mut Sim, n: usize, kind: Option<DiskFaultKind>) {
    publish(sim, n, kind.map(|kind| (kind, NodeFitness::Impaired)));
}

/// Gives a node a stalled disk with that effect, or a good disk, and lets the mesh react.
pub(super) fn set_fitness(sim: &mut Sim, n: usize, fitness: NodeFitness) {
    publish(sim, n, (fitness != NodeFitness::Fit).then_some((DiskFaultKind::Stalled, fitness)));
    sim.run(20_000);
}

#[test]
fn a_replica_that_never_starts_on_a_failed_disk_goes_elsewhere() {
    let mut sim = Sim::new(3, 1);
    sim.hung = Some(2);
    sim.put_service(spec("a:1", 3), 1, None);
    sim.run(10_000);
    assert_eq!(sim.count("a:1"), 2);
    set_fitness(&mut sim, 2, NodeFitness::Failed);
    assert_eq!(sim.slots(), numbers(3));
}

#[test]
fn an_update_does_not_wait_for_a_stop_on_a_failed_disk() {
    let mut sim = Sim::new(3, 1);
    sim.put_service(spec("a:1", 3), 1, None);
    sim.run(10_000);
    sim.hung = Some(2);
    sim.put_service(spec("a:2", 3), 2, Some(spec("a:1", 3)));
    sim.run(30_000);
    assert!(sim.count("a:2") < 3);
    set_fitness(&mut sim, 2, NodeFitness::Failed);
    sim.run(30_000);
    assert_eq!(sim.count("a:2"), 3);
    assert_eq!(sim.cores[0].as_ref().unwrap().rollout("web").unwrap().state, RolloutState::Completed);
}

#[test]
fn nothing_stops_if_all_disks_have_failed() {
    let mut sim = Sim::new(3, 1);
    sim.put_service(spec("a:1", 3), 1, None);
    sim.run(10_000);
    for fitness in [NodeFitness::Impaired, NodeFitness::VolumesFailed] {
        (0..3).for_each(|n| set_fitness(&mut sim, n, fitness));
    }
    assert_eq!((sim.starts, sim.slots()), (3, numbers(3)));
}

#[test]
fn a_replica_leaves_a_failed_disk_as_soon_as_another_node_is_fit() {
    let mut sim = Sim::new(2, 1);
    sim.put_service(spec("a:1", 1), 1, None);
    sim.run(10_000);
    let other = usize::from(sim.on_node(0) == 1);
    [other, 1 - other].into_iter().for_each(|n| set_fitness(&mut sim, n, NodeFitness::Failed));
    sim.run(120_000);
    set_fitness(&mut sim, other, NodeFitness::default());
    assert_eq!(sim.on_node(other), 1);
}

#[test]
fn a_replica_whose_exit_a_failed_disk_hides_counts_as_ended() {
    let mut sim = Sim::new(1, 1);
    sim.put_service(spec("a:1", 1), 1, None);
    sim.run(10_000);
    let instance = sim.running.keys().next().unwrap().1.clone();
    let details = crate::workload::RunDetails { has_exited: true, ..Default::default() };
    let health = HealthStatus::Starting;
    let seen = Observed::Running { container: format!("c{instance}"), health, addresses: vec![], details };
    sim.broadcast(|_| Event::Container { id: instance.clone(), seen: seen.clone() });
    let phase = |sim: &Sim| sim.cores[0].as_ref().unwrap().instances[&instance].phase;
    set_fitness(&mut sim, 0, NodeFitness::Impaired);
    assert_eq!(phase(&sim), Phase::Running, "a slow disk still yields the exit code");
    set_fitness(&mut sim, 0, NodeFitness::Failed);
    assert_eq!(phase(&sim), Phase::Failed);
}

#[test]
fn an_update_moves_replicas_off_a_full_disk() {
    let mut sim = Sim::new(3, 1);
    sim.put_service(spec("a:1", 3), 1, None);
    sim.run(10_000);
    set_fault(&mut sim, 2, Some(DiskFaultKind::Full));
    sim.put_service(spec("a:2", 3), 2, Some(spec("a:1", 3)));
    let old = sim.cores[2].as_ref().unwrap().instances().find(|row| row.node == id(2)).unwrap().clone();
    for _ in 0..1_200 {
        sim.run(50);
        assert!(sim.slots().contains(&old.slot), "the replica stopped before its replacement ran");
    }
    assert_eq!((sim.count("a:2"), sim.on_node(2)), (3, 0));
}

#[test]
fn an_update_keeps_a_replica_that_only_a_full_disk_could_replace() {
    let mut sim = Sim::new(1, 1);
    sim.put_service(spec("a:1", 1), 1, None);
    sim.run(10_000);
    set_fault(&mut sim, 0, Some(DiskFaultKind::Full));
    sim.put_service(spec("a:2", 1), 2, Some(spec("a:1", 1)));
    sim.run(20_000);
    assert_eq!(sim.count("a:1"), 1);
    assert!(sim.cores[0].as_ref().unwrap().no_fit("web").unwrap().contains("full disk"));
    set_fault(&mut sim, 0, None);
    sim.run(20_000);
    assert_eq!((sim.count("a:1"), sim.count("a:2")), (0, 1));
}

#[test]
fn a_lost_row_neither_stops_nor_doubles_a_replica_before_the_repair_ends() {
    for has_service in [false, true] {
        let mut sim = Sim::new(1, 1);
        sim.put_service(spec("a:1", 1), 1, None);
        sim.run(10_000);
        let before = sim.cores[0].replace(Core::new(Config { me: id(0), seed: 2 }, sim.now)).unwrap();
        let row = before.instances().next().unwrap();
        let intact = match has_service {
            true => Event::Service(Box::new(before.services().next().unwrap().0.clone())),
            false => Event::Instance(Box::new(row.clone())),
        };
        let facts = Event::Facts(id(0), before.nodes[&id(0)].facts.clone());
        let container = Event::Container { id: row.id.clone(), seen: seen_running(&row.id) };
        for event in [Event::Repairing(true), facts, intact, container, Event::ContainersListed, Event::TablesRead] {
            sim.broadcast(|_| event.clone());
        }
        sim.run(120_000);
        assert_eq!((sim.starts, sim.count("a:1")), (1, 1));
        sim.broadcast(|_| Event::Repairing(false));
        sim.run(30_000);
        assert!(!sim.running.contains_key(&(0, row.id.clone())));
        assert_eq!(sim.count("a:1"), usize::from(has_service));
    }
}

#[test]
fn a_replica_gets_no_new_volume_while_the_table_may_have_lost_its_home() {
    let mut sim = Sim::new(1, 1);
    sim.broadcast(|_| Event::Repairing(true));
    sim.put_service(super::homes::with_volume("a:1", 1), 1, None);
    sim.run(120_000);
    assert_eq!(sim.starts, 0);
    sim.broadcast(|_| Event::Repairing(false));
    sim.run(30_000);
    assert_eq!(sim.starts, 1);
}
