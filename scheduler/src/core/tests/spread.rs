//! Tests the spread of different services, the handover after a power cut, and copies of images.

use super::*;
use service::image_key;

fn deploy(sim: &mut Sim, name: &str, replicas: u32, memory_bytes: u64) {
    let mut spec = ServiceSpec { name: name.to_owned(), ..spec("a:1", replicas) };
    spec.template.container.resources.reservations.memory_bytes = memory_bytes;
    sim.put_service_as(name, spec, 1, None);
}

fn give_image(sim: &mut Sim, n: usize) {
    sim.run(1_000);
    let mut facts = sim.cores[n].as_ref().unwrap().nodes[&id(n)].facts.clone();
    facts.images.insert(image_key("docker.io/library/a:1"));
    sim.broadcast(|_| Event::Facts(id(n), facts.clone()));
    sim.run(100);
}

fn spread(sim: &Sim) -> [usize; 3] {
    [0, 1, 2].map(|n| sim.on_node(n))
}

/// Returns a mesh in which node 0 has started all replicas alone, and the others have just arrived.
fn after_a_power_cut() -> Sim {
    let mut sim = Sim::new(3, 1);
    let is_late =
        |due: &Due| matches!(due, Due::Event(_, event) if matches!(&**event, Event::Facts(node, _) if *node != id(0)));
    let (late, early): (BTreeMap<_, _>, _) =
        std::mem::take(&mut sim.due).into_iter().partition(|(_, due)| is_late(due));
    sim.due = early;
    for (name, replicas) in [("web", 3), ("a", 1), ("b", 1), ("c", 1)] {
        deploy(&mut sim, name, replicas, 0);
    }
    sim.run(60_000);
    assert_eq!(spread(&sim), [6, 0, 0]);
    late.into_values().for_each(|due| sim.deliver(due));
    sim
}

#[test]
fn a_lost_node_makes_the_others_examine_only_its_services() {
    let mut sim = Sim::new(3, 1);
    (0..9).for_each(|n| deploy(&mut sim, &format!("s{n}"), 1, 0));
    sim.run(120_000);
    let core = sim.cores[0].as_mut().unwrap();
    let there = BTreeSet::from_iter(core.instances().filter(|row| row.node == id(2)).map(|row| row.service.clone()));
    core.handle(sim.now, Event::Member { node: id(2), liveness: NodeLiveness::Down });
    assert_eq!((there.len(), &core.steward.dirty), (3, &there));
}

#[test]
fn services_that_are_placed_at_once_spread_evenly() {
    for seed in 0..24 {
        let mut sim = Sim::new(3, seed);
        give_image(&mut sim, 0);
        for number in 0..6 {
            deploy(&mut sim, &format!("s{seed}-{number}"), 1, (seed % 2) << 20);
            sim.run(seed % 3 * 15);
        }
        sim.run(10_000);
        assert_eq!(spread(&sim), [2, 2, 2], "seed {seed}");
        sim.kill(2);
        sim.run(60_000);
        assert_eq!(spread(&sim), [3, 3, 0], "seed {seed}");
    }
}

#[test]
fn an_update_of_many_services_does_not_gather_them_on_the_node_with_the_image() {
    for order in [UpdateOrder::StopFirst, UpdateOrder::StartFirst] {
        let mut sim = Sim::new(3, 1);
        give_image(&mut sim, 0);
        for (generation, image) in [(1, "a:0"), (2, "a:1")] {
            for name in (0..9).map(|number| format!("s{number}")) {
                let mut spec = ServiceSpec { name: name.clone(), ..spec(image, 1) };
                spec.update.order = order;
                sim.put_service_as(&name, spec, generation, None);
            }
            sim.run(60_000);
        }
        assert_eq!(sim.count("a:1"), 9);
        assert!(spread(&sim).iter().all(|count| (2..=4).contains(count)), "{order:?}: {:?}", spread(&sim));
    }
}

#[test]
fn an_update_keeps_the_replicas_of_a_service_spread() {
    for order in [UpdateOrder::StopFirst, UpdateOrder::StartFirst] {
        for (seed, parallelism) in (0..12).zip([1, 2, 0].into_iter().cycle()) {
            let mut sim = Sim::new(3, seed);
            for (generation, image) in [(1, "a:0"), (2, "a:1")] {
                let mut spec = spec(image, 3);
                spec.update.order = order;
                spec.update.parallelism = parallelism;
                sim.put_service_as(&format!("s{seed}"), spec, generation, None);
                sim.run(60_000);
            }
            assert_eq!((sim.count("a:1"), spread(&sim)), (3, [1, 1, 1]), "{order:?}, seed {seed}");
        }
    }
}

#[test]
fn a_replica_that_keeps_failing_tries_every_node() {
    let mut sim = Sim::new(3, 1);
    sim.put_service(spec("crash", 1), 1, None);
    sim.run(300_000);
    let nodes: BTreeSet<_> = sim.cores[0].as_ref().unwrap().instances().map(|row| &row.node).collect();
    assert_eq!(nodes.len(), 3);
}

#[test]
fn the_first_node_after_a_power_cut_hands_replicas_over_without_a_gap() {
    let mut sim = after_a_power_cut();
    for _ in 0..6_000 {
        sim.run(100);
        assert!(sim.cores[0].as_ref().unwrap().instances().filter(|row| row.works()).count() >= 6);
    }
    assert_eq!((spread(&sim), sim.starts), ([2, 2, 2], 10));
}

#[test]
fn a_replica_stays_if_no_late_node_takes_it() {
    let mut sim = after_a_power_cut();
    sim.cores[1..].fill_with(|| None);
    sim.run(40 * 60_000);
    assert_eq!((spread(&sim), sim.starts), ([6, 0, 0], 6));
    assert!(sim.cores[0].as_ref().unwrap().instances().all(|row| !row.rebalancing));
}

#[test]
fn an_image_is_copied_whenever_one_live_node_has_it() {
    let ranks = |sim: &Sim| -> BTreeSet<usize> {
        sim.cores.iter().flatten().flat_map(|core| core.images_to_copy().into_values()).map(|rank| rank.0).collect()
    };
    let mut sim = Sim::new(3, 1);
    deploy(&mut sim, "web", 1, 0);
    give_image(&mut sim, 0);
    assert_eq!(ranks(&sim), BTreeSet::from([0, 1]));
    give_image(&mut sim, 1);
    assert_eq!(ranks(&sim), BTreeSet::new());
    sim.kill(0);
    sim.run(100);
    assert_eq!(ranks(&sim), BTreeSet::from([0]));
}
