//! Tests the moves to less loaded nodes: on request, and after an outage.

use super::*;
use crate::condition::Kind;
use crate::core::rebalance::{MoveState, RebalanceMove};
use service::{RebalanceRow, RebalanceState};

const MINUTE_MS: Ms = 60_000;

fn deploy(sim: &mut Sim, name: &str, replicas: u32, change: impl FnOnce(&mut ServiceSpec)) {
    let mut spec = ServiceSpec { name: name.to_owned(), ..spec("a:1", replicas) };
    change(&mut spec);
    sim.put_service_as(name, spec, 1, None);
}

fn core(sim: &Sim) -> &Core {
    sim.cores.iter().flatten().next().unwrap()
}

fn spread(sim: &Sim) -> Vec<usize> {
    (0..sim.cores.len()).map(|n| sim.on_node(n)).collect()
}

fn set_availability(sim: &mut Sim, nodes: std::ops::Range<usize>, availability: Availability) {
    for n in nodes {
        sim.broadcast(|_| Event::Policy(id(n), Some(NodePolicy { v: 1, availability, ..NodePolicy::default() })));
    }
}

/// Returns a mesh whose services all run on node 0, because the other nodes came later.
fn piled_up(count: usize, seed: u64, services: impl FnOnce(&mut Sim)) -> Sim {
    let mut sim = Sim::new(count, seed);
    set_availability(&mut sim, 1..count, Availability::Pause);
    services(&mut sim);
    sim.run(2 * MINUTE_MS);
    set_availability(&mut sim, 1..count, Availability::Active);
    sim.run(100);
    sim
}

fn request(sim: &mut Sim, state: RebalanceState) {
    let row = RebalanceRow { v: 1, state, started_ms: sim.now, changed_ms: sim.now };
    sim.broadcast(|_| Event::Rebalance(Some(row)));
}

fn is_completed(sim: &Sim) -> bool {
    sim.cores.iter().flatten().all(|core| core.rebalance_request().unwrap().state == RebalanceState::Completed)
}

/// Starts a node again after [`Sim::kill`]. Its containers are gone.
fn revive(sim: &mut Sim, n: usize) {
    let peer = core(sim);
    let mut events = Vec::new();
    for node in peer.nodes() {
        let liveness = if node.id == id(n) { NodeLiveness::Alive } else { node.liveness };
        events.push(Event::Member { node: node.id.clone(), liveness });
        events.push(Event::Facts(node.id.clone(), node.facts.clone()));
    }
    events.extend(peer.services().map(|(row, _)| Event::Service(Box::new(row.clone()))));
    events.extend(peer.instances().map(|row| Event::Instance(Box::new(row.clone()))));
    events.extend([Event::Rebalance(peer.rebalance_request()), Event::ContainersListed, Event::TablesRead]);
    let facts = peer.nodes[&id(n)].facts.clone();
    let mut revived = Core::new(Config { me: id(n), seed: sim.now + n as u64 }, sim.now);
    events.into_iter().for_each(|event| revived.handle(sim.now, event));
    sim.cores[n] = Some(revived);
    sim.broadcast(|_| Event::Member { node: id(n), liveness: NodeLiveness::Alive });
    sim.broadcast(|_| Event::Facts(id(n), facts.clone()));
    sim.run(1_000);
}

/// Runs the mesh, and checks that every replica serves and at most one moves all the time.
fn run_without_a_gap(sim: &mut Sim, for_ms: Ms) {
    for _ in 0..for_ms / 250 {
        sim.run(250);
        let core = core(sim);
        let serving = core.instances().filter(|row| row.works());
        let serving = serving.filter(|row| sim.running.contains_key(&(index(&row.node), row.id.clone())));
        let slots: BTreeSet<_> = serving.map(|row| (&row.service, &row.slot)).collect();
        let wanted: u32 = core.services().filter_map(|(row, _)| row.spec.replicas()).sum();
        assert_eq!(slots.len(), wanted as usize, "at {}", sim.now);
        assert!(sim.running.len() <= slots.len() + 1, "at {}", sim.now);
    }
}

/// Returns a mesh in which nodes 1 and 2 are dead, and node 0 has taken their replicas.
fn in_an_outage(seed: u64, change: impl Fn(&mut ServiceSpec)) -> Sim {
    let mut sim = Sim::new(3, seed);
    for (name, replicas) in [("web", 3), ("a", 1), ("b", 1), ("c", 1)] {
        deploy(&mut sim, name, replicas, &change);
    }
    sim.run(10_000);
    sim.kill(1);
    sim.kill(2);
    sim.run(MINUTE_MS);
    assert_eq!(spread(&sim), [6, 0, 0]);
    sim
}

#[test]
fn only_a_request_moves_replicas_to_new_nodes_and_it_follows_its_plan() {
    let mut sim = piled_up(3, 1, |sim| {
        deploy(sim, "web", 6, |_| {});
        ["a", "b", "c"].into_iter().for_each(|name| deploy(sim, name, 1, |_| {}));
    });
    sim.run(60 * MINUTE_MS);
    assert_eq!((spread(&sim), sim.starts), (vec![9, 0, 0], 9));
    let planned = core(&sim).rebalance_plan().moves;
    request(&mut sim, RebalanceState::Running);
    run_without_a_gap(&mut sim, 2 * MINUTE_MS);
    assert!(!is_completed(&sim), "web moves one replica a minute");
    run_without_a_gap(&mut sim, 4 * MINUTE_MS);
    assert!(is_completed(&sim));
    assert_eq!((spread(&sim), sim.starts), (vec![3, 3, 3], 9 + planned.len()));
    let done = core(&sim).rebalance_plan().moves;
    assert!(done.iter().all(|step| step.state == MoveState::Moved));
    let steps = |moves: Vec<RebalanceMove>| Vec::from_iter(moves.into_iter().map(|it| (it.replica, it.to)));
    assert_eq!(steps(done), steps(planned));
    assert!(sim.cores.iter().flatten().all(|core| core.rebalance.wake.is_none()), "an idle mesh has no timer");
}

#[test]
fn random_meshes_settle_and_a_second_request_moves_nothing() {
    for seed in 0..12 {
        let pick = |what: &str, count: u64| service::random::mix(what, &seed.to_string()) % count;
        let mut sim = piled_up(2 + usize::try_from(pick("nodes", 5)).unwrap(), seed, |sim| {
            for name in ["a", "b", "c", "d"] {
                deploy(sim, name, 1 + u32::try_from(pick(name, 4)).unwrap(), |spec| {
                    spec.rebalance.max_moves_per_min = 30;
                    spec.placement.preferences.extend((name < "c").then(|| "node.site".to_owned()));
                });
            }
        });
        request(&mut sim, RebalanceState::Running);
        run_without_a_gap(&mut sim, 2 * MINUTE_MS);
        assert!(is_completed(&sim), "seed {seed}");
        assert!(core(&sim).rebalance_plan().moves.iter().all(|step| step.to != "n0"), "seed {seed}: a move back");
        for name in ["a", "b"] {
            let sites = core(&sim).instances_of(name).filter(|row| row.works()).map(|row| index(&row.node) % 2);
            let lead: i32 = sites.map(|site| if site == 0 { 1 } else { -1 }).sum();
            assert!(lead.abs() <= 1, "seed {seed}: {name} is not spread over the sites");
        }
        let starts = sim.starts;
        request(&mut sim, RebalanceState::Running);
        sim.run(MINUTE_MS);
        assert!(is_completed(&sim) && sim.starts == starts, "seed {seed}");
    }
}

#[test]
fn no_move_takes_the_capacity_that_a_waiting_service_was_granted() {
    let mut sim = piled_up(2, 1, |sim| {
        deploy(sim, "web", 2, |spec| spec.template.container.resources.reservations.memory_bytes = 1 << 30);
    });
    assert_eq!(core(&sim).rebalance_plan().moves.len(), 1);
    deploy(&mut sim, "db", 1, |spec| {
        spec.priority = "90".parse().unwrap();
        spec.placement.constraints = vec!["node.name==n1".into()];
        spec.template.container.image = "crash:1".to_owned();
        spec.template.container.resources.reservations.memory_bytes = 4 << 30;
    });
    // The database is in its restart delay now.
    sim.run(45_000);
    request(&mut sim, RebalanceState::Running);
    sim.run(10_000);
    let plan = core(&sim).rebalance_plan();
    assert!(is_completed(&sim) && plan.moves.is_empty(), "{plan:?}");
    assert!(plan.stays.iter().any(|stay| stay.service == "web" && stay.reason.contains("short of memory")), "{plan:?}");
}

#[test]
fn each_service_that_stays_has_a_reason() {
    let mut sim = piled_up(2, 1, |sim| {
        let source = "data".to_owned();
        let mount =
            container::Mount { kind: container::MountKind::Volume, source, target: "/d".into(), ..Default::default() };
        deploy(sim, "data", 1, |spec| spec.template.container.mounts.push(mount));
        deploy(sim, "off", 2, |spec| spec.rebalance.max_moves_per_min = 0);
        deploy(sim, "once", 2, |spec| spec.template.restart.condition = service::RestartCondition::None);
        deploy(sim, "sick", 2, |spec| spec.template.container.image = "unready".to_owned());
        deploy(sim, "tied", 2, |spec| spec.placement.constraints.push("node.name == n0".to_owned()));
    });
    request(&mut sim, RebalanceState::Running);
    sim.run(MINUTE_MS);
    assert!(is_completed(&sim) && spread(&sim) == [9, 0]);
    let stays = core(&sim).rebalance_plan().stays;
    let words = ["volume", "max_moves_per_min", "restart policy", "healthy", "n1 cannot take"];
    assert!(stays.len() == 5 && stays.iter().zip(words).all(|(stay, word)| stay.reason.contains(word)), "{stays:?}");
}

#[test]
fn a_failed_move_keeps_the_replica_and_is_retried_only_on_request() {
    let mut sim = piled_up(2, 1, |sim| deploy(sim, "web", 4, |spec| spec.template.container.image = "needs-0".into()));
    for round in 1..=2 {
        request(&mut sim, RebalanceState::Running);
        run_without_a_gap(&mut sim, 3 * MINUTE_MS);
        assert!(is_completed(&sim) && spread(&sim) == [4, 0]);
        assert_eq!(sim.notes.iter().filter(|note| note.message.contains("moves to")).count(), round);
        let conditions = core(&sim).service_conditions("web", sim.now);
        assert!(conditions.iter().any(|each| each.kind == Kind::RebalanceFailed && each.cause.contains("/srv/data")));
    }
}

#[test]
fn a_move_survives_a_stop_and_the_death_of_either_node_at_any_moment() {
    for (delay_ms, victim) in (0..2_400).step_by(200).flat_map(|ms| [None, Some(0), Some(1)].map(|n| (ms, n))) {
        let mut sim = piled_up(3, delay_ms, |sim| deploy(sim, "web", 4, |_| {}));
        request(&mut sim, RebalanceState::Running);
        sim.run(delay_ms);
        match victim {
            Some(n) => sim.kill(n),
            None => {
                request(&mut sim, RebalanceState::Stopped);
                run_without_a_gap(&mut sim, 20_000);
            }
        }
        sim.run(5 * MINUTE_MS);
        assert_eq!(sim.slots(), numbers(4), "{victim:?} after {delay_ms} ms");
        match victim {
            Some(_) => {
                assert!(is_completed(&sim) && spread(&sim).iter().all(|count| *count <= 2), "{victim:?} {delay_ms}")
            }
            None => assert!(sim.starts <= 5, "after {delay_ms} ms"),
        }
    }
}

#[test]
fn replicas_fail_over_to_their_second_site_and_return() {
    let mut sim = Sim::new(3, 1);
    let sites = |names: [&str; 2]| names.map(str::to_owned).to_vec();
    let fallback = |sim: &Sim, name| {
        core(sim).service_conditions(name, sim.now).into_iter().find(|each| each.kind == Kind::FallbackSite)
    };
    // Only node 1 is at dc1.
    deploy(&mut sim, "web", 2, |spec| spec.placement.sites = sites(["dc1", "dc0"]));
    sim.run(MINUTE_MS);
    request(&mut sim, RebalanceState::Running);
    sim.run(3 * MINUTE_MS);
    assert!(spread(&sim) == [0, 2, 0] && fallback(&sim, "web").is_none());

    sim.kill(1);
    sim.run(MINUTE_MS);
    assert_eq!(spread(&sim), [1, 0, 1]);
    assert!(!fallback(&sim, "web").unwrap().is_problem());
    revive(&mut sim, 1);
    assert!(fallback(&sim, "web").unwrap().remedy.ends_with("shoal mesh rebalance"));
    sim.run(10 * MINUTE_MS);
    assert!(spread(&sim) == [0, 2, 0] && fallback(&sim, "web").is_none());

    deploy(&mut sim, "typo", 1, |spec| spec.placement.sites = sites(["dc7", "dc0"]));
    sim.run(MINUTE_MS);
    assert!(fallback(&sim, "typo").is_some_and(|each| each.is_problem() && each.remedy.contains("mesh sites")));
}

#[test]
fn replicas_spread_again_once_the_nodes_are_back_for_a_while() {
    for (seed, gap_ms) in [(1, 0), (2, 3_000), (3, 90_000), (4, 20 * MINUTE_MS)] {
        let mut sim = in_an_outage(seed, |_| {});
        revive(&mut sim, 1);
        sim.run(gap_ms.min(4 * MINUTE_MS));
        assert_eq!(spread(&sim), [6, 0, 0]);
        sim.run(gap_ms.saturating_sub(4 * MINUTE_MS));
        revive(&mut sim, 2);
        run_without_a_gap(&mut sim, 10 * MINUTE_MS);
        assert_eq!(spread(&sim), [2, 2, 2], "seed {seed}");
        assert!(core(&sim).instances().filter(|row| row.works()).all(|row| row.handover.is_none()), "seed {seed}");
        assert!(sim.cores.iter().flatten().all(|core| core.rebalance.wake.is_none()));
    }
}

#[test]
fn an_automatic_move_resumes_once_its_suspected_target_has_waited_again() {
    let mut sim = in_an_outage(1, |spec| {
        spec.rebalance.after_ms = 5_000;
        spec.rebalance.max_moves_per_min = 60;
    });
    revive(&mut sim, 1);
    let has_begun = (0..MINUTE_MS).any(|_| {
        sim.run(1);
        core(&sim).instances().any(|row| row.rebalancing)
    });
    assert!(has_begun);
    let source = sim.cores[0].as_mut().unwrap();
    // The source examines its move now, before the replacement can be ready.
    source.rebalance.has_changed = true;
    source.handle(sim.now, Event::Member { node: id(1), liveness: NodeLiveness::Suspect });
    sim.run(1_500);
    assert!(sim.notes.iter().any(|note| note.message.contains("its move was cancelled")));
    sim.broadcast(|_| Event::Member { node: id(1), liveness: NodeLiveness::Alive });
    sim.run(50_000);
    assert!(sim.on_node(1) > 1, "{:?}", spread(&sim));
}

#[test]
fn a_node_that_keeps_failing_gets_nothing() {
    let mut sim = in_an_outage(1, |_| {});
    let starts = sim.starts;
    for _ in 0..5 {
        revive(&mut sim, 1);
        sim.run(4 * MINUTE_MS);
        sim.kill(1);
        sim.run(10_000);
    }
    assert_eq!(sim.starts, starts);
}

#[test]
fn automatic_moves_can_be_switched_off_or_stopped() {
    for is_stopped in [false, true] {
        let mut sim = in_an_outage(1, |spec| spec.rebalance.auto = is_stopped);
        revive(&mut sim, 1);
        if is_stopped {
            request(&mut sim, RebalanceState::Stopped);
        }
        sim.run(30 * MINUTE_MS);
        assert_eq!(spread(&sim), [6, 0, 0]);
        request(&mut sim, RebalanceState::Running);
        sim.run(5 * MINUTE_MS);
        assert_eq!(spread(&sim), [3, 3, 0]);
    }
}
