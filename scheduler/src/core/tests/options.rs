//! Services with options that some nodes cannot honour.

use super::*;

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
