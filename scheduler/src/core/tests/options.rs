//! Services with options that some nodes cannot honour.

use super::*;

/// Makes node `n` announce no features, as release 0.2.0 does. Returns its former facts.
pub(super) fn downgrade(sim: &mut Sim, n: usize) -> NodeFacts {
    sim.run(100);
    let facts = sim.cores[0].as_ref().unwrap().nodes().find(|node| node.id == id(n)).unwrap().facts.clone();
    sim.broadcast(|_| Event::Facts(id(n), NodeFacts { features: BTreeSet::new(), ..facts.clone() }));
    facts
}

fn privileged(mode: Mode) -> ServiceSpec {
    let mut spec = ServiceSpec { mode, ..spec("a:1", 1) };
    spec.template.container.privileged = true;
    spec
}

#[test]
fn a_node_without_a_feature_gets_no_instance() {
    for (mode, count) in [(Mode::Replicated { replicas: 6 }, 6), (Mode::Global, 2)] {
        let mut sim = Sim::new(3, 1);
        downgrade(&mut sim, 1);
        sim.put_service(privileged(mode), 1, None);
        sim.run(20_000);
        assert_eq!((sim.count("a:1"), sim.on_node(1)), (count, 0), "{mode:?}");
    }
}

#[test]
fn a_service_waits_for_an_upgrade_and_names_the_feature() {
    let mut sim = Sim::new(1, 1);
    let facts = downgrade(&mut sim, 0);
    sim.put_service(privileged(Mode::default()), 1, None);
    sim.run(20_000);
    let causes = sim.cores[0].as_ref().unwrap().causes("web", sim.now);
    assert!(causes[0].hopeless && causes[0].text.contains("without the feature container-options"), "{causes:?}");
    sim.broadcast(|_| Event::Facts(id(0), facts.clone()));
    sim.run(5_000);
    assert_eq!(sim.count("a:1"), 1);
}

#[test]
fn replicas_move_to_the_node_that_has_the_host_path_even_without_restarts() {
    for seed in 0..10 {
        let mut sim = Sim::new(4, seed);
        let mut spec = spec("needs-2", 2);
        spec.template.restart.condition = service::RestartCondition::None;
        sim.put_service(spec, 1, None);
        for _ in 0..150 {
            sim.run(100);
            let causes = sim.cores[0].as_ref().unwrap().causes("web", sim.now);
            assert!(causes.iter().all(|cause| !cause.hopeless), "seed {seed}: {causes:?}");
        }
        assert_eq!(sim.on_node(2), 2, "seed {seed}");
    }
}

#[test]
fn an_update_is_not_paused_by_a_node_without_the_host_path() {
    for seed in 0..10 {
        let mut sim = Sim::new(3, seed);
        sim.put_service(spec("a:1", 3), 1, None);
        sim.run(5_000);
        sim.put_service(spec("needs-1", 3), 2, Some(spec("a:1", 3)));
        sim.run(60_000);
        assert_eq!((sim.count("needs-1"), sim.on_node(1)), (3, 3), "seed {seed}");
    }
}

#[test]
fn a_host_path_that_no_node_has_is_a_permanent_failure() {
    for mode in [Mode::default(), Mode::Global] {
        let mut sim = Sim::new(3, 1);
        sim.put_service(ServiceSpec { mode, ..spec("needs-9", 1) }, 1, None);
        sim.run(10_000);
        let causes = sim.cores[0].as_ref().unwrap().causes("web", sim.now);
        assert!(causes[0].hopeless && causes[0].node.is_some(), "{causes:?}");
        assert!(causes[0].text.starts_with("/srv/data does not exist"), "{causes:?}");
    }
}
