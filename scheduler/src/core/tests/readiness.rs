//! Instances with readiness checks.

use super::*;
use container::HealthStatus;
use routes::declared::Readiness;
use routes::upstream::{Check, Probe};

fn checked(image: &str) -> ServiceSpec {
    let check = Check { probe: Probe::Tcp, port: Some(80), interval_ms: 500, timeout_ms: 500, success: 1, failure: 1 };
    let mut spec = spec(image, 1);
    spec.template.ready = Some(Readiness::Check(check));
    spec.update.order = UpdateOrder::StartFirst;
    spec
}

/// Returns the row of the instance with `image`, as the last node sees it.
fn row(sim: &Sim, image: &str) -> InstanceRow {
    sim.cores.last().unwrap().as_ref().unwrap().instances().find(|row| row.image == image).unwrap().clone()
}

fn report(sim: &mut Sim, image: &str, failure: Option<&str>) {
    let id = row(sim, image).id;
    sim.broadcast(|_| Event::Checked { id: id.clone(), failure: failure.map(str::to_owned) });
    sim.run(60_000);
}

#[test]
fn a_failing_check_stops_traffic_but_not_the_instance() {
    let mut sim = Sim::new(3, 1);
    sim.put_service(checked("a:1"), 1, None);
    sim.run(20_000);
    assert_eq!(row(&sim, "a:1").unready.as_deref(), Some(NOT_CHECKED));
    for failure in [Some("status 503"), None, Some("status 500"), None] {
        report(&mut sim, "a:1", failure);
        assert_eq!((row(&sim, "a:1").works(), sim.starts, sim.count("a:1")), (failure.is_none(), 1, 1));
    }
}

#[test]
fn an_update_waits_for_the_check() {
    let mut sim = Sim::new(3, 1);
    sim.put_service(checked("a:1"), 1, None);
    sim.run(20_000);
    report(&mut sim, "a:1", None);
    sim.put_service(checked("a:2"), 2, Some(checked("a:1")));
    sim.run(60_000);
    assert_eq!((sim.count("a:1"), sim.count("a:2")), (1, 1));
    report(&mut sim, "a:2", None);
    assert_eq!((sim.count("a:1"), sim.count("a:2")), (0, 1));
}

#[test]
fn a_new_instance_waits_for_the_check_of_a_route() {
    let mut sim = Sim::new(1, 1);
    sim.broadcast(|_| Event::CheckedServices(["web".to_owned()].into()));
    sim.put_service(spec("a:1", 1), 1, None);
    sim.run(20_000);
    assert!(!row(&sim, "a:1").works());
}

#[test]
fn a_health_check_that_only_tells_readiness_restarts_nothing() {
    let mut sim = Sim::new(1, 1);
    let mut spec = spec("a:1", 1);
    spec.template.ready = Some(Readiness::Healthcheck);
    sim.put_service(spec, 1, None);
    sim.run(20_000);
    for health in [HealthStatus::Unhealthy, HealthStatus::Healthy] {
        let seen =
            Observed::Running { container: "c".to_owned(), health, addresses: Vec::new(), details: Default::default() };
        let id = row(&sim, "a:1").id;
        sim.broadcast(|_| Event::Container { id: id.clone(), seen: seen.clone() });
        sim.run(60_000);
        assert_eq!((row(&sim, "a:1").works(), sim.starts), (health == HealthStatus::Healthy, 1));
    }
}

#[test]
fn updates_that_never_become_ready_leave_few_instances() {
    let mut sim = Sim::new(2, 1);
    for generation in 1..=8 {
        let previous = (generation > 1).then(|| checked(&format!("a:{}", generation - 1)));
        sim.put_service(checked(&format!("a:{generation}")), generation, previous);
        sim.run(20_000);
    }
    assert_eq!((sim.count("a:8"), sim.running.len()), (1, 3));
}
