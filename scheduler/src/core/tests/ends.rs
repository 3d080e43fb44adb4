//! Tests of one-off tasks, removed nodes and failure causes.

use super::*;
use service::{FailureKind, RestartCondition};

/// A service whose tasks run once each.
fn once(image: &str, replicas: u32) -> ServiceSpec {
    let mut once = spec(image, replicas);
    once.template.restart.condition = RestartCondition::OnFailure;
    once
}

/// Evicts node `n`: removes it from the member list and deletes its instance records.
pub(super) fn evict(sim: &mut Sim, n: usize) {
    sim.kill(n);
    let rows: Vec<String> =
        sim.cores.iter().flatten().flat_map(|core| core.instances()).map(|row| row.id.clone()).collect();
    for id in rows {
        sim.broadcast(|_| Event::InstanceGone { node: super::id(n), id: id.clone() });
    }
    sim.broadcast(|_| Event::MemberGone(super::id(n)));
}

#[test]
fn a_task_that_ran_once_is_not_run_again_when_its_node_leaves() {
    for seed in 0..10 {
        let mut sim = Sim::new(3, seed);
        sim.put_service(once("job:1", 6), 1, None);
        sim.run(10_000);
        assert_eq!((sim.starts, sim.running.len()), (6, 0));
        assert_eq!(sim.cores[1].as_ref().unwrap().finished("web"), numbers(6).into_iter().collect());
        evict(&mut sim, 0);
        sim.run(20_000);
        assert_eq!(sim.starts, 6, "seed {seed}");
        let core = sim.cores[1].as_ref().unwrap();
        assert_eq!((core.finished("web").len(), core.no_fit("web")), (6, None));
        // Scaling up runs only the added replica. Changing the image afterwards runs all replicas
        // again.
        let mut more = core.service("web").unwrap().0.clone();
        (more.generation, more.spec.mode) = (2, Mode::Replicated { replicas: 7 });
        sim.broadcast(|_| Event::Service(Box::new(more.clone())));
        sim.run(10_000);
        assert_eq!(sim.starts, 7, "seed {seed}");
        sim.put_service(once("job:2", 7), 3, Some(once("job:1", 7)));
        sim.run(60_000);
        assert_eq!(sim.starts, 14, "seed {seed}");
    }
}

#[test]
fn late_facts_do_not_restore_a_removed_node() {
    let mut sim = Sim::new(3, 1);
    sim.put_service(spec("a:1", 3), 1, None);
    sim.run(5_000);
    evict(&mut sim, 2);
    sim.run(1_000);
    let late = NodeFacts { v: 1, ..NodeFacts::default() };
    sim.broadcast(|_| Event::Facts(id(2), late.clone()));
    sim.broadcast(|_| Event::Facts("never named".into(), late.clone()));
    sim.run(LISTEN_FIRST_MS + 1_000);
    assert_eq!(sim.cores[0].as_ref().unwrap().nodes().count(), 2);
    // Let the previously unknown node join the mesh. The scheduler must use the description
    // (`NodeFacts`) that the node sent before it was a member.
    sim.broadcast(|_| Event::Member { node: "never named".into(), liveness: NodeLiveness::Alive });
    sim.run(1_000);
    assert!(sim.cores[0].as_ref().unwrap().nodes().any(|node| node.id == "never named" && node.facts.v == 1));
}

#[test]
fn service_is_placed_after_another_fills_the_reservation_limit() {
    let mut sim = Sim::new(1, 1);
    let row = |name: &str, replicas: u32| {
        let mut spec = spec("a:1", replicas);
        spec.name = name.to_owned();
        ServiceRow {
            v: 1,
            level: service::Level::FIRST,
            id: format!("id-of-{name}"),
            generation: 1,
            spec,
            previous: None,
            history: Default::default(),
            rolled_back: false,
            direct_changes: service::DirectChanges::default(),
            created_ms: 0,
            updated_ms: 0,
            seen_alive: 0,
            settled: BTreeSet::new(),
            extra: BTreeMap::new(),
        }
    };
    sim.run(5_000);
    for row in [row("a", u32::try_from(PENDING_MAX).unwrap()), row("b", 1)] {
        sim.broadcast(|_| Event::Service(Box::new(row.clone())));
    }
    sim.run(2_000);
    assert_eq!(sim.running.len(), PENDING_MAX + 1);
}

#[test]
fn failing_replacement_backs_off_without_blocking_other_slots() {
    for order in [UpdateOrder::StartFirst, UpdateOrder::StopFirst] {
        let mut sim = Sim::new(3, 8);
        let old = spec("a:1", 3);
        sim.put_service(old.clone(), 1, None);
        sim.run(10_000);
        let mut new = spec("crash:2", 3);
        new.update.order = order;
        new.update.failure_action = FailureAction::Continue;
        sim.put_service(new, 2, Some(old));
        sim.run(60_000);
        let starts = sim.starts - 3;
        assert!((9..=24).contains(&starts), "{order:?}: {starts} starts of three slots in a minute");
        assert_eq!(sim.count("a:1"), if order == UpdateOrder::StartFirst { 3 } else { 0 }, "{order:?}");
    }
}

#[test]
fn a_crash_loop_counts_all_crashes_and_begins_after_the_starts_of_its_stack() {
    let of_stack = |name: &str, image| {
        let labels = [(service::STACK_LABEL.to_owned(), "shop".to_owned())].into();
        ServiceSpec { name: name.to_owned(), labels, ..spec(image, 1) }
    };
    let cause = |sim: &Sim| sim.cores[0].as_ref().unwrap().causes("web", sim.now).remove(0);
    for has_late_database in [false, true] {
        let mut sim = Sim::new(1, 1);
        sim.run(10_000);
        sim.put_service(of_stack("web", "crash:1"), 1, None);
        sim.run(25_000);
        assert!(!cause(&sim).crash_loop);
        if has_late_database {
            sim.put_service_as("db", of_stack("db", "a:1"), 1, None);
        }
        sim.run(25_000);
        assert_eq!((cause(&sim).count, cause(&sim).crash_loop), (6, !has_late_database));
        sim.run(30_000);
        assert_eq!((cause(&sim).count, cause(&sim).crash_loop), (7, true));
    }
}

#[test]
fn crashes_are_a_loop_even_if_their_restart_delay_never_grows() {
    let is_loop = |sim: &Sim| sim.cores[0].as_ref().unwrap().causes("web", sim.now).iter().any(|it| it.crash_loop);
    for (image, delay_ms) in [("crash:1", 0), ("unready-dying:1", 1_000)] {
        let mut sim = Sim::new(1, 1);
        let mut web = spec(image, 1);
        web.template.restart.delay_ms = delay_ms;
        sim.put_service(web, 1, None);
        sim.run(19_000);
        assert!(!is_loop(&sim), "{image}");
        sim.run(70_000);
        assert!(is_loop(&sim), "{image}");
    }
}

#[test]
fn the_excerpt_of_a_log_has_the_error_before_a_shutdown() {
    let excerpt = |text: &str| crate::core::causes::log_excerpt(&Vec::from_iter(text.lines().map(str::to_owned)));
    assert_eq!(excerpt("up\nFATAL: no key\nHINT: add it\nshut down\n \n").unwrap(), "FATAL: no key … shut down");
    assert_eq!(excerpt("error: first\nerror: second").unwrap(), "error: second");
    assert_eq!(excerpt("one\ntwo").unwrap(), "two");
    assert_eq!(excerpt(" "), None);
}

#[test]
fn cause_is_reported_once_with_a_count_until_resolved() {
    let mut sim = Sim::new(3, 1);
    let causes = |sim: &Sim| sim.cores[0].as_ref().unwrap().causes("web", sim.now);
    sim.put_service(spec("crash:1", 3), 1, None);
    sim.run(10_000);
    let crash = causes(&sim);
    assert_eq!(crash.len(), 1, "{crash:?}");
    assert!(crash[0].text == "exit code 1" && crash[0].count > 3 && !crash[0].hopeless, "{crash:?}");
    // Update to a working image. The failures of the previous image must no longer be reported.
    sim.put_service(spec("a:1", 3), 2, Some(spec("crash:1", 3)));
    sim.run(30_000);
    assert_eq!(causes(&sim), []);
    // Make the service request more memory than any node has. This must be reported as a permanent
    // problem, and must be listed before the earlier crashes.
    let mut large = spec("crash:2", 3);
    sim.put_service(large.clone(), 3, None);
    sim.run(10_000);
    large.template.container.resources.reservations.memory_bytes = 5 << 30;
    large.template.container.image = "a:1".to_owned();
    sim.put_service(large, 4, None);
    sim.run(60_000);
    let none = causes(&sim);
    assert!(none[0].text.contains("short of memory (need 5G") && none[0].hopeless, "{none:?}");
    // Now each node can hold one replica, but the fourth does not fit. This is not a permanent
    // problem, because memory may be freed later.
    let mut full = spec("a:2", 4);
    full.template.container.resources.reservations.memory_bytes = 3 << 30;
    sim.put_service(full, 5, None);
    sim.run(60_000);
    let none = causes(&sim);
    assert!(none[0].text.contains("short of memory (need 3G") && !none[0].hopeless && none[0].count == 1, "{none:?}");
}

#[test]
fn no_fit_is_reported_even_after_earlier_failures() {
    let mut sim = Sim::new(1, 1);
    sim.put_service(spec("crash:1", 1), 1, None);
    sim.run(3_000);
    let drain = NodePolicy { v: 1, availability: Availability::Drain, ..NodePolicy::default() };
    sim.broadcast(|_| Event::Policy(id(0), Some(drain.clone())));
    sim.run(60_000);
    let core = sim.cores[0].as_ref().unwrap();
    assert_eq!(core.no_fit("web").as_deref(), Some("0/1 nodes fit web: 1 draining"));
    let causes = core.causes("web", sim.now);
    assert_eq!(
        causes.iter().map(|cause| cause.text.as_str()).collect::<Vec<_>>(),
        ["0/1 nodes fit web: 1 draining", "exit code 1"]
    );
    assert!(causes.iter().all(|cause| !cause.hopeless), "reactivating the node would help: {causes:?}");
}

#[test]
fn permanent_failures_are_distinguished_from_transient_ones() {
    let mut sim = Sim::new(2, 1);
    sim.put_service(spec("a:1", 1), 1, None);
    sim.run(2_000);
    let fail = |sim: &mut Sim, seen: Observed| {
        let (n, instance) = sim.running.keys().next().cloned().expect("one runs");
        sim.running.clear();
        let now = sim.now;
        sim.cores[n].as_mut().unwrap().handle(now, Event::Container { id: instance, seen });
        sim.run(200);
        sim.cores[0].as_ref().unwrap().causes("web", sim.now)
    };
    let seen = Observed::NoImage { kind: None, message: "connection refused".to_owned() };
    assert!(!fail(&mut sim, seen)[0].hopeless, "a registry that does not answer may do so later");
    sim.run(10_000);
    // Only one of the two nodes has been denied access by the registry so far. The failure must not
    // count as permanent, because the other node may have valid credentials.
    let denied = || Observed::NoImage { kind: Some(FailureKind::RefusedLogin), message: "denied".to_owned() };
    assert!(!fail(&mut sim, denied())[0].hopeless);
    sim.run(30_000);
    let seen = Observed::NoImage { kind: Some(FailureKind::MissingImage), message: "no such tag".to_owned() };
    assert!(fail(&mut sim, seen)[0].hopeless);
    sim.run(30_000);
    let causes = fail(&mut sim, Observed::Ended { code: Some(127), message: String::new() });
    assert!(causes[0].hopeless && causes[0].text.contains("a program is missing"), "{causes:?}");
}

#[test]
fn drain_preview_predicts_moves() {
    let mut sim = Sim::new(3, 1);
    let mut desired = spec("a:1", 3);
    desired.template.container.resources.reservations.memory_bytes = 3 << 30;
    sim.put_service(desired, 1, None);
    sim.run(5_000);
    let moves = |sim: &Sim| sim.cores[0].as_ref().unwrap().moves(&id(1), &BTreeMap::new(), &BTreeSet::new());
    let [one] = &moves(&sim)[..] else { panic!("one runs there: {:?}", moves(&sim)) };
    assert_eq!(
        one.why.as_deref(),
        Some("0/3 nodes fit web: 2 short of memory (need 3GiB, best free 1GiB), 1 draining")
    );
    // The other nodes have capacity for only one more replica. If a node with two replicas is
    // drained, only one of them can move.
    let mut small = spec("a:2", 6);
    small.template.container.resources.reservations.memory_bytes = 2 << 30;
    sim.put_service(small, 2, Some(spec("a:1", 3)));
    sim.run(60_000);
    assert_eq!(sim.slots().len(), 6);
    let mut less = spec("a:2", 5);
    less.template.container.resources.reservations.memory_bytes = 2 << 30;
    sim.put_service(less, 3, None);
    sim.run(10_000);
    let of: Vec<_> =
        (0..3).map(|n| sim.cores[0].as_ref().unwrap().moves(&id(n), &BTreeMap::new(), &BTreeSet::new())).collect();
    for moves in of.iter().filter(|moves| moves.len() == 2) {
        let places: Vec<bool> = moves.iter().map(|step| step.to.is_some()).collect();
        assert_eq!(places, [true, false], "{moves:?}");
    }
}

#[test]
fn a_reservation_that_overtakes_its_service_row_is_started() {
    for (changed, slot) in [(spec("web:2", 1), 0), (spec("web:1", 2), 1)] {
        let mut sim = Sim::new(1, 1);
        sim.put_service(spec("web:1", 1), 1, None);
        sim.run(5_000);
        let stored = sim.cores[0].as_ref().unwrap().service("web").unwrap().0.clone();
        let service = ServiceRow { generation: 2, spec: changed, ..stored };
        let reserve = Reserve {
            id: "early".to_owned(),
            slot: Slot::Number(slot),
            attempt: 0,
            is_successor: false,
            preempt: false,
            service,
        };
        sim.broadcast(|_| Event::Reserve(0, Box::new(reserve.clone())));
        sim.run(1_000);
        let early = sim.cores[0].as_ref().unwrap().instances().find(|row| row.id == "early").unwrap().clone();
        assert_eq!((sim.starts, early.message.as_str()), (2, ""), "slot {slot}");
    }
}

#[test]
fn the_row_of_an_instance_cuts_a_long_error() {
    let mut sim = Sim::new(1, 1);
    sim.put_service(spec("a:1", 1), 1, None);
    sim.run(5_000);
    let core = sim.cores[0].as_mut().unwrap();
    let id = core.instances().next().unwrap().id.clone();
    let seen = crate::workload::Observed::Ended { code: Some(1), message: "é".repeat(10_000) };
    core.handle(sim.now, Event::Container { id: id.clone(), seen });
    assert!((1_000..5_000).contains(&core.instance(&id).unwrap().message.len()));
}

#[test]
fn an_ended_container_goes_with_a_row_that_an_old_disk_has_brought_back() {
    let mut sim = Sim::new(1, 1);
    sim.put_service(once("job:1", 1), 1, None);
    sim.run(10_000);
    let core = sim.cores[0].as_mut().unwrap();
    let instance = core.instances().next().unwrap().id.clone();
    core.handle(sim.now, Event::InstanceGone { node: id(0), id: instance.clone() });
    assert!(actions(core).iter().any(|action| matches!(action, Action::Remove(own) if *own == instance)));
}
