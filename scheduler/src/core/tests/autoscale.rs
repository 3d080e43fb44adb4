//! The effect of the counts that autoscaling chooses on the schedulers of a mesh.

use super::*;
use crate::autoscale::Decision;
use service::{Autoscale, Quota, RolloutStrategy, STACK_LABEL, ScaleRow};

pub(super) fn scaled(image: &str) -> ServiceSpec {
    let autoscale = Autoscale { min: 0, max: 5, rps: Some(10), ..Autoscale::default() };
    ServiceSpec { autoscale: Some(autoscale), ..spec(image, 1) }
}

pub(super) fn count(replicas: u32, woken_by: Option<usize>) -> Event {
    let service_id = "sid".to_owned();
    let woken_by = woken_by.map(id);
    let row = ScaleRow { v: 1, service_id, replicas, changed_ms: 0, reason: String::new(), woken_by, hindrance: None };
    Event::Scale("web".to_owned(), Some(row))
}

#[test]
fn the_count_stays_within_the_limits_and_survives_an_update() {
    let mut sim = Sim::new(3, 1);
    sim.put_service(scaled("a:1"), 1, None);
    sim.broadcast(|_| count(u32::MAX, None));
    sim.run(15_000);
    assert_eq!(sim.slots(), numbers(5));
    sim.put_service(scaled("a:2"), 2, Some(scaled("a:1")));
    sim.run(120_000);
    assert_eq!((sim.count("a:2"), sim.slots()), (5, numbers(5)));
    let core = sim.cores[0].as_ref().unwrap();
    assert_eq!(core.service("web").unwrap().0.spec, scaled("a:2"));
    assert!(core.scale_facts("web", true).unwrap().is_steady);
}

#[test]
fn a_row_that_only_records_a_hindrance_starts_no_cooldown() {
    let mut sim = Sim::new(1, 1);
    sim.put_service(scaled("a:1"), 1, None);
    sim.run(15_000);
    let core = sim.cores[0].as_mut().unwrap();
    let hindered = Decision { replicas: 1, reason: String::new(), hindrance: Some(service::Hindrance::NoRoute) };
    let row = core.scale_facts("web", false).unwrap().row_after(hindered, 0);
    let cleared = row.clone().map(|row| ScaleRow { hindrance: None, ..row });
    core.handle(15_000, Event::Scale("web".to_owned(), row));
    assert_eq!(core.scale_facts("web", true).unwrap().since, 0);
    // A node may first see the row after the hindrance has ended.
    core.handle(15_000, Event::Scale("web".to_owned(), None));
    core.handle(15_000, Event::Scale("web".to_owned(), cleared));
    assert_eq!(core.scale_facts("web", true).unwrap().since, 0);
    core.handle(16_000, count(2, None));
    assert_eq!(core.scale_facts("web", true).unwrap().since, 16_000);
}

#[test]
fn a_node_that_learns_the_count_late_keeps_its_new_replica() {
    for seed in 0..10 {
        let mut sim = Sim::new(3, seed);
        sim.put_service(scaled("a:1"), 1, None);
        sim.run(15_000);
        let is_steward = |n: &usize| sim.cores[*n].as_ref().unwrap().is_first_for("sid");
        let steward = (0..3).find(is_steward).unwrap();
        for n in 0..3 {
            sim.at(sim.now + if n == steward { 0 } else { 3_000 }, Due::Event(n, Box::new(count(3, None))));
        }
        sim.run(30_000);
        assert_eq!((sim.slots(), sim.starts), (numbers(3), 3));
    }
}

#[test]
fn the_node_that_holds_a_request_starts_the_replica_at_once_even_while_the_last_one_stops() {
    for (waker, asleep_ms) in (0..3).flat_map(|waker| [(waker, 100), (waker, 10_000)]) {
        let mut sim = Sim::new(3, 1);
        sim.put_service(scaled("a:1"), 1, None);
        sim.run(15_000);
        sim.broadcast(|_| count(0, None));
        sim.run(asleep_ms);
        sim.broadcast(|_| count(1, Some(waker)));
        sim.run(CONTAINER_MS + 2 * LINK_MS);
        assert_eq!(sim.starts, 2);
        sim.run(30_000);
        assert_eq!((sim.slots(), sim.starts), (numbers(1), 2));
        // While the last instance stops, a node without one comes first.
        assert!(sim.on_node(waker) == 1 || asleep_ms == 100);
    }
}

#[test]
fn the_quota_refuses_the_first_count_that_exceeds_it() {
    let mut sim = Sim::new(1, 1);
    let labels = [(STACK_LABEL.to_owned(), "shop".to_owned())].into();
    sim.put_service(ServiceSpec { labels, ..scaled("a:1") }, 1, None);
    sim.run(15_000);
    let core = sim.cores[0].as_mut().unwrap();
    core.quota_changed("shop".to_owned(), Some(Quota { replicas: Some(3), ..Quota::default() }));
    assert_eq!(core.first_refused_count("web", 3), None);
    let (count, refusal) = core.first_refused_count("web", 5).unwrap();
    assert!(count == 4 && refusal.contains("quota for replicas"), "{refusal}");
}

#[test]
fn a_release_does_not_wait_for_added_replicas_that_fit_nowhere() {
    let mut sim = Sim::new(3, 1);
    let mut web = scaled("a:1");
    web.placement.max_replicas_per_node = 1;
    sim.put_service(web, 1, None);
    sim.broadcast(|_| count(5, None));
    sim.run(30_000);
    let stack = serde_json::json!({
        "v": 1, "name": "shop", "current": service::stack::StackRelease::default(), "driver": id(0),
        "steps": {"web": {"generation": 1}},
    });
    let stack = serde_json::from_value(stack).unwrap();
    for core in sim.cores.iter().flatten() {
        assert_eq!(core.standings(&stack, sim.now)["web"].stage, crate::release::Stage::Ready);
    }
}

#[test]
fn a_release_waits_for_a_global_job_that_no_node_may_run() {
    let mut sim = Sim::new(2, 1);
    let mut job = service::ServiceSpec { mode: service::Mode::GlobalJob, ..service::ServiceSpec::new("web", "a:1") };
    job.placement.constraints = vec!["node.labels.absent==yes".to_owned()];
    sim.put_service(job, 1, None);
    sim.run(15_000);
    let stack = serde_json::json!({
        "v": 1, "name": "shop", "current": service::stack::StackRelease::default(), "driver": id(0),
        "steps": {"web": {"generation": 1}},
    });
    let standings = sim.cores[0].as_ref().unwrap().standings(&serde_json::from_value(stack).unwrap(), sim.now);
    assert_eq!(standings["web"].stage, crate::release::Stage::Pending);
}

#[test]
fn blue_green_starts_a_candidate_for_each_current_replica_and_measures_none_of_them() {
    let blue_green = |image| {
        let mut spec = scaled(image);
        spec.rollout.strategy = RolloutStrategy::BlueGreen;
        spec
    };
    let mut sim = Sim::new(3, 1);
    sim.put_service(blue_green("a:1"), 1, None);
    sim.broadcast(|_| count(3, None));
    sim.run(20_000);
    let core = sim.cores[0].as_ref().unwrap();
    let next = core.service("web").unwrap().0.updated(blue_green("a:2"), core.outcome("web"), sim.now);
    sim.broadcast(|_| Event::Service(Box::new(next.clone())));
    sim.run(30_000);
    assert_eq!((sim.count("a:1"), sim.count("a:2")), (3, 3));
    assert_eq!(sim.cores[0].as_ref().unwrap().scale_facts("web", true).unwrap().ready.len(), 3);
}

#[test]
fn a_failed_update_keeps_the_old_replicas_from_sleeping_and_gives_them_its_priority() {
    let mut sim = Sim::new(3, 1);
    sim.put_service(scaled("a:1"), 1, None);
    sim.run(15_000);
    let mut next = ServiceSpec { priority: "10".parse().unwrap(), ..scaled("crash:2") };
    (next.update.order, next.update.failure_action) = (UpdateOrder::StartFirst, FailureAction::Pause);
    sim.put_service(next.clone(), 2, Some(scaled("a:1")));
    sim.run(60_000);
    let core = sim.cores[0].as_ref().unwrap();
    assert_eq!((core.rollout("web").unwrap().state, sim.count("a:1")), (RolloutState::Paused, 1));
    assert!(!core.scale_facts("web", true).unwrap().is_steady);
    assert_eq!(core.fallback(&core.services["web"]).unwrap().service.spec.priority, next.priority);
}

#[test]
fn only_a_new_revision_wakes_a_sleeping_service_and_only_until_its_rollout_ends() {
    for (image, state, replicas) in [("a:2", RolloutState::Completed, 0), ("crash:2", RolloutState::Paused, 1)] {
        let counts = |sim: &Sim| -> Vec<u32> {
            sim.cores.iter().flatten().map(|core| core.scale_facts("web", true).unwrap().replicas).collect()
        };
        let mut sim = Sim::new(3, 1);
        sim.put_service(scaled("a:1"), 1, None);
        sim.run(15_000);
        sim.broadcast(|_| count(0, None));
        sim.put_service(scaled("a:1"), 1, None);
        sim.run(15_000);
        assert_eq!((counts(&sim), sim.starts), (vec![0; 3], 1));
        let mut next = scaled(image);
        next.update.failure_action = FailureAction::Pause;
        sim.put_service(next, 2, Some(scaled("a:1")));
        sim.run(1);
        assert_eq!(counts(&sim), [1; 3]);
        sim.run(60_000);
        assert!(sim.starts > 1);
        assert_eq!(sim.cores[0].as_ref().unwrap().rollout("web").unwrap().state, state);
        assert_eq!(counts(&sim), [replicas; 3]);
    }
}
