//! Tests of nodes whose disk takes no writes or has lost rows.

use super::*;
use service::{DiskFault, DiskFaultKind};

fn set_fault(sim: &mut Sim, n: usize, kind: Option<DiskFaultKind>) {
    let mut facts = sim.cores[n].as_ref().unwrap().nodes[&id(n)].facts.clone();
    facts.disk_fault = kind.map(|kind| DiskFault { kind, message: String::new(), since_ms: 0 });
    sim.broadcast(|_| Event::Facts(id(n), facts.clone()));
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
