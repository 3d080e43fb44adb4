//! Tests preemption, fairness between stacks, and quotas.

use super::*;
use crate::condition::Kind;
use service::{Quota, STACK_LABEL};

/// The unit of memory. A node has 32 of them by default.
const UNIT: u64 = 128 << 20;

fn amount(cpus: u64, units: u64) -> Amount {
    Amount { cpu_nanos: cpus * 1_000_000_000, memory_bytes: units * UNIT, pids: 0 }
}

/// Returns a mesh with these capacities, in CPUs and units of memory.
fn mesh(capacities: &[(u64, u64)], seed: u64) -> Sim {
    let mut sim = Sim::new(capacities.len(), seed);
    sim.run(1_000);
    for (n, &(cpus, units)) in capacities.iter().enumerate() {
        let facts = NodeFacts { capacity: amount(cpus, units), ..first(&sim).nodes[&id(n)].facts.clone() };
        sim.broadcast(|_| Event::Facts(id(n), facts.clone()));
    }
    sim.run(1_000);
    sim
}

fn first(sim: &Sim) -> &Core {
    sim.cores.iter().flatten().next().unwrap()
}

/// Returns a service that is alone in its stack, and whose image has its name.
fn sized(name: &str, priority: u8, replicas: u32, cpus: u64, units: u64) -> ServiceSpec {
    let mut spec =
        ServiceSpec { name: name.to_owned(), priority: priority.try_into().unwrap(), ..spec(name, replicas) };
    spec.labels.insert(STACK_LABEL.to_owned(), name.to_owned());
    spec.template.container.resources.reservations = amount(cpus, units);
    spec
}

/// Creates a service. The seed changes its id, and with that its steward.
fn deploy(sim: &mut Sim, seed: u64, spec: ServiceSpec) {
    sim.put_service_as(&format!("{}{seed}", spec.name), spec, 1, None);
}

fn remove(sim: &mut Sim, name: &str) {
    sim.broadcast(|_| Event::ServiceGone(name.to_owned()));
}

fn victims(sim: &Sim) -> Vec<&str> {
    sim.notes.iter().filter(|note| note.kind == "preempted").map(|note| note.subject.as_str()).collect()
}

#[test]
fn a_project_preempts_an_operator_only_above_the_default_priority() {
    let owned = |project: &str, mut spec: ServiceSpec| {
        spec.template.container.labels.insert(service::PROJECT_LABEL.to_owned(), project.to_owned());
        spec
    };
    for (owner, priority, expected) in [("", 50, [1, 0]), ("", 51, [0, 1]), ("shop", 50, [0, 1])] {
        let mut sim = mesh(&[(1, 8), (0, 0), (0, 0)], 0);
        deploy(&mut sim, 0, owned(owner, sized("batch", 10, 1, 1, 0)));
        sim.run(10_000);
        deploy(&mut sim, 0, owned("shop", sized("web", priority, 1, 1, 0)));
        sim.run(30_000);
        assert_eq!([sim.count("batch"), sim.count("web")], expected, "{owner:?}, {priority}");
    }
}

/// Section 4.1 of Ghodsi et al., "Dominant Resource Fairness", NSDI 2011. In the first layout, the
/// other nodes are only stewards.
#[test]
fn waiting_stacks_get_the_shares_of_the_paper_in_any_order_of_arrival() {
    for layout in [[(9, 18), (0, 0), (0, 0)], [(4, 9), (5, 9), (0, 0)], [(4, 5), (4, 5), (1, 8)]] {
        for seed in 0..24 {
            let mut sim = mesh(&layout, seed);
            deploy(&mut sim, seed, sized("blocker", 50, 9, 1, 0));
            sim.run(10_000);
            let mut arrivals = [sized("a", 50, 10, 1, 4), sized("b", 50, 10, 3, 1)];
            arrivals.rotate_left(usize::from(seed % 2 == 1));
            for spec in arrivals {
                deploy(&mut sim, seed, spec);
                sim.run([0, 15, 1_700, 7_000][usize::try_from(seed).unwrap() / 2 % 4]);
            }
            remove(&mut sim, "blocker");
            sim.run(30_000);
            assert_eq!([sim.count("a"), sim.count("b")], [3, 2], "{layout:?}, seed {seed}");
            assert_eq!(sim.starts, 9 + 5, "{layout:?}, seed {seed}");
        }
    }
}

#[test]
fn stacks_that_arrive_together_get_the_shares_of_the_paper() {
    for seed in 0..12 {
        let mut sim = mesh(&[(4, 9), (5, 9), (0, 0)], seed);
        deploy(&mut sim, seed, sized("a", 50, 4, 1, 4));
        deploy(&mut sim, seed, sized("b", 50, 3, 3, 1));
        sim.run(30_000);
        assert_eq!([sim.count("a"), sim.count("b")], [3, 2], "seed {seed}");
    }
}

#[test]
fn a_stack_that_came_first_keeps_its_replicas_and_reaches_its_share_as_they_end() {
    for (early, late, at_first) in [("a", "b", [4, 1]), ("b", "a", [0, 3])] {
        for seed in 0..6 {
            let mut sim = mesh(&[(9, 18), (0, 0), (0, 0)], seed);
            for name in [early, late] {
                deploy(&mut sim, seed, if name == "a" { sized("a", 50, 10, 1, 4) } else { sized("b", 50, 10, 3, 1) });
                sim.run(30_000);
            }
            assert_eq!([sim.count("a"), sim.count("b")], at_first, "{early} first, seed {seed}");
            let (node, id) = sim.running.iter().find(|(_, image)| *image == early).unwrap().0.clone();
            sim.at(sim.now, Due::Ended(node, id, Some(0)));
            sim.run(30_000);
            assert_eq!([sim.count("a"), sim.count("b")], [3, 2], "{early} first, seed {seed}");
            assert!(victims(&sim).is_empty());
        }
    }
}

#[test]
fn a_replica_that_fits_nowhere_blocks_and_preempts_nobody() {
    let mut sim = mesh(&[(4, 4), (4, 4)], 1);
    deploy(&mut sim, 1, sized("fixed", 100, 2, 0, 2));
    sim.run(10_000);
    deploy(&mut sim, 1, sized("huge", 90, 1, 0, 5));
    deploy(&mut sim, 1, sized("large", 90, 1, 0, 3));
    deploy(&mut sim, 1, sized("small", 10, 4, 0, 1));
    sim.run(60_000);
    assert_eq!((sim.count("small"), victims(&sim).len()), (4, 0));
}

#[test]
fn replicas_that_wait_for_a_quota_claim_no_capacity() {
    let mut sim = mesh(&[(8, 8)], 1);
    // A project may have three times as many instances as its quota.
    let quota = Quota { replicas: Some(1), ..Quota::default() };
    sim.broadcast(|_| Event::ProjectQuotas([("shop".to_owned(), quota)].into()));
    for spec in [sized("shop", 80, 8, 1, 0), sized("bank", 50, 5, 1, 0)] {
        deploy(&mut sim, 1, spec);
        sim.run(30_000);
    }
    assert_eq!([sim.count("shop"), sim.count("bank")], [3, 5]);
}

#[test]
fn the_lowest_replicas_stop_say_for_whom_and_return() {
    for seed in 0..12 {
        let mut sim = mesh(&[(4, 4), (4, 4), (4, 4)], seed);
        deploy(&mut sim, seed, sized("mid", 40, 3, 0, 2));
        sim.run(10_000);
        deploy(&mut sim, seed, sized("low", 10, 3, 0, 2));
        sim.run(10_000);
        deploy(&mut sim, seed, sized("urgent", 80, 2, 0, 2));
        sim.run(900);
        assert_eq!((sim.count("low"), sim.count("urgent")), (3, 0), "the victims run until their routes are gone");
        assert_eq!(first(&sim).instances().filter(|row| row.works()).count(), 4);
        sim.run(60_000);
        assert_eq!(["mid", "low", "urgent"].map(|name| sim.count(name)), [3, 1, 2], "seed {seed}");
        assert_eq!(victims(&sim), ["low", "low"], "seed {seed}");
        let conditions = first(&sim).service_conditions("low", sim.now);
        let condition = conditions.iter().find(|condition| condition.kind == Kind::Preempted).unwrap();
        assert!(condition.cause.contains("had to stop for urgent"), "{}", condition.cause);
        remove(&mut sim, "urgent");
        sim.run(2_000);
        assert_eq!(sim.count("low"), 3, "seed {seed}");
    }
}

#[test]
fn nothing_is_preempted_for_an_equal_priority_or_while_there_is_capacity() {
    let mut sim = mesh(&[(4, 4), (4, 4)], 1);
    for spec in [sized("low", 10, 1, 0, 4), sized("high", 80, 1, 0, 4), sized("peer", 10, 1, 0, 4)] {
        deploy(&mut sim, 1, spec);
        sim.run(20_000);
    }
    // The capacity of a stopping instance is enough too.
    remove(&mut sim, "high");
    sim.run(100);
    deploy(&mut sim, 1, sized("next", 80, 1, 0, 4));
    sim.run(20_000);
    assert_eq!(["low", "peer", "next"].map(|name| sim.count(name)), [1, 0, 1]);
    assert!(victims(&sim).is_empty());
}

#[test]
fn a_preemptor_that_keeps_crashing_keeps_its_capacity() {
    for seed in 0..6 {
        let mut sim = mesh(&[(4, 4), (4, 4)], seed);
        deploy(&mut sim, seed, sized("low", 10, 2, 0, 4));
        sim.run(10_000);
        deploy(&mut sim, seed, sized("crash", 80, 1, 0, 4));
        sim.run(300_000);
        assert_eq!((sim.count("low"), victims(&sim).len()), (1, 1), "seed {seed}");
        let reason = first(&sim).no_fit("low").unwrap();
        assert!(reason.starts_with("low waits its turn") && !reason.contains("crash"), "{reason}");
        let conditions = first(&sim).service_conditions("low", sim.now);
        let named = conditions.iter().find(|condition| condition.cause.contains("ahead of it: crash")).unwrap();
        assert!(!named.anonymous_cause().contains("crash"), "{named:?}");
    }
}

#[test]
fn a_failover_preempts_and_the_victim_preempts_a_still_lower_one() {
    for seed in 0..6 {
        let mut sim = mesh(&[(4, 4), (4, 4), (2, 2)], seed);
        for spec in [sized("top", 90, 1, 0, 4), sized("mid", 50, 1, 0, 2), sized("low", 10, 4, 0, 1)] {
            deploy(&mut sim, seed, spec);
            sim.run(10_000);
        }
        let (node, _) = sim.running.iter().find(|(_, image)| *image == "top").unwrap().0.clone();
        sim.kill(node);
        sim.run(60_000);
        assert_eq!(["top", "mid", "low"].map(|name| sim.count(name)), [1, 1, 0], "seed {seed}");
    }
}

#[test]
fn an_update_preempts_once_in_either_order() {
    for (order, units, left) in [(UpdateOrder::StartFirst, 2, 2), (UpdateOrder::StopFirst, 3, 0)] {
        let mut sim = mesh(&[(9, 10)], 1);
        deploy(&mut sim, 1, sized("high", 80, 3, 0, 2));
        deploy(&mut sim, 1, sized("low", 10, 2, 0, 2));
        sim.run(10_000);
        let mut next = sized("high", 80, 3, 0, units);
        (next.template.container.image, next.update.order) = ("next".to_owned(), order);
        sim.put_service_as("high1", next, 2, None);
        sim.run(120_000);
        assert_eq!((sim.count("next"), sim.count("low")), (3, left), "{order:?}");
        assert_eq!(victims(&sim).len(), if left == 2 { 1 } else { 2 }, "{order:?}");
    }
}

#[test]
fn the_chosen_node_refuses_a_preemption_that_its_own_state_does_not_allow() {
    let mut sim = mesh(&[(4, 4)], 1);
    deploy(&mut sim, 1, sized("low", 10, 1, 0, 2));
    deploy(&mut sim, 1, sized("peer", 80, 1, 0, 2));
    deploy(&mut sim, 1, sized("late", 80, 0, 0, 3));
    sim.run(10_000);
    let service = first(&sim).service("late").unwrap().0.clone();
    let reserve =
        Reserve { id: "x".into(), slot: Slot::Number(0), attempt: 0, is_successor: false, preempt: true, service };
    sim.broadcast(|_| Event::Reserve(0, Box::new(reserve.clone())));
    sim.run(10_000);
    assert!(victims(&sim).is_empty() && first(&sim).instance("x").is_none());
}

#[test]
fn a_request_that_brings_a_higher_priority_preempts_no_replica_of_its_own_service() {
    let mut sim = mesh(&[(4, 4)], 1);
    deploy(&mut sim, 1, sized("web", 10, 1, 0, 4));
    sim.run(10_000);
    let raised = sized("web", 80, 2, 0, 4).accept().unwrap();
    assert!(first(&sim).local_victims(&raised, "web1", |_| false).is_empty());
}

#[test]
fn only_a_waiting_replica_of_at_least_its_priority_wants_the_capacity_of_an_instance() {
    let mut sim = mesh(&[(4, 4)], 1);
    for (name, priority, is_wanted) in [("web", 50, false), ("low", 10, false), ("peer", 50, true)] {
        deploy(&mut sim, 1, sized(name, priority, 1, 0, 4));
        sim.run(10_000);
        let row = first(&sim).instances_named("web").next().unwrap();
        assert_eq!(first(&sim).is_capacity_wanted(row), is_wanted, "{name}");
    }
}

#[test]
fn a_quota_counts_global_services_and_unfinished_tasks_and_reports_an_excess() {
    let mut sim = mesh(&[(4, 4), (4, 4), (4, 4)], 1);
    let in_shop = |name: &str, mode| {
        let labels = BTreeMap::from([(STACK_LABEL.to_owned(), "shop".to_owned())]);
        ServiceSpec { labels, mode, ..sized(name, 50, 0, 0, 0) }
    };
    let passes =
        |sim: &Sim, spec: ServiceSpec| first(sim).check_quota("shop", &[spec.accept().unwrap()], &[], None).is_ok();
    let tasks = |max_concurrent| in_shop("job", Mode::ReplicatedJob { completions: 9, max_concurrent });
    let web = |replicas| in_shop("web", Mode::Replicated { replicas });
    sim.broadcast(|_| Event::Quota("shop".to_owned(), Some(Quota { replicas: Some(5), ..Quota::default() })));
    deploy(&mut sim, 1, in_shop("agent", Mode::Global));
    sim.run(10_000);
    assert!(passes(&sim, tasks(2)) && !passes(&sim, tasks(3)));
    deploy(&mut sim, 1, tasks(2));
    sim.run(60_000);
    assert!(passes(&sim, web(2)) && !passes(&sim, web(3)), "a finished job counts for nothing");

    // Two nodes have accepted one service each.
    deploy(&mut sim, 1, web(2));
    deploy(&mut sim, 1, in_shop("api", Mode::Replicated { replicas: 2 }));
    sim.run(10_000);
    assert_eq!(sim.running.len(), 7);
    let conditions = first(&sim).service_conditions("web", sim.now);
    assert_eq!(conditions[0].cause, "it exceeds its quota (replicas: 7 of 5), so it cannot grow");
    assert!(passes(&sim, web(1)) && !passes(&sim, web(3)));
}

#[test]
fn many_replicas_that_fit_nowhere_let_the_scheduler_rest() {
    let mut sim = mesh(&[(1, 8)], 0);
    deploy(&mut sim, 0, sized("huge", 50, 300, 2, 0));
    sim.run(10_000);
    let mut wakes = std::collections::BTreeSet::new();
    for _ in 0..20 {
        sim.run(100);
        wakes.insert(first(&sim).steward.wakes.next().expect("the steward tries again"));
    }
    assert!(wakes.len() <= 2, "{wakes:?}");
}

#[test]
fn the_examined_slots_do_not_grow_with_the_replicas_that_fit_nowhere() {
    let job = service::Mode::ReplicatedJob { completions: 10_000, max_concurrent: 5_000 };
    for (mode, waiting) in [(service::Mode::Replicated { replicas: 10_000 }, 9_998), (job, 4_998)] {
        let mut sim = mesh(&[(2, 8)], 0);
        deploy(&mut sim, 0, ServiceSpec { mode, ..sized("huge", 50, 1, 1, 0) });
        sim.run(10_000);
        let core = first(&sim);
        assert_eq!(core.steward.watches["huge"].missing_since.len(), crate::core::slots::BLANK_MAX);
        assert_eq!(core.causes("huge", core.now)[0].count, waiting);
        assert_eq!(core.job_status("huge").map(|job| job.total), mode.is_job().then_some(10_000));
    }
}

#[test]
fn the_unexamined_replicas_of_a_service_go_before_a_lower_priority() {
    let mut sim = mesh(&[(280, 8)], 0);
    deploy(&mut sim, 0, sized("blocker", 90, 1, 280, 0));
    sim.run(10_000);
    deploy(&mut sim, 0, sized("batch", 10, 10, 1, 0));
    deploy(&mut sim, 0, sized("web", 80, 280, 1, 0));
    sim.run(1_000);
    remove(&mut sim, "blocker");
    sim.run(10_000);
    assert_eq!(sim.count("web"), 280);
    assert!(!victims(&sim).contains(&"batch"));
}
