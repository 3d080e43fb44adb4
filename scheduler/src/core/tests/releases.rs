//! Updates, rollbacks and drains that must not stop the last serving replica.

use super::*;
use crate::core::leaving::DrainWait;
use container::{Mount, MountKind};
use service::RolloutFailure;
use service::history::{RevisionOutcome, RollbackError};

fn observer(sim: &Sim) -> &Core {
    sim.cores[0].as_ref().unwrap()
}

fn rollout(sim: &Sim) -> &RolloutRow {
    observer(sim).rollout("web").unwrap()
}

fn serving(spec: ServiceSpec) -> Sim {
    let mut sim = Sim::new(3, 8);
    sim.put_service(spec, 1, None);
    sim.run(20_000);
    sim
}

/// Changes the service as the API does, and runs for 100 s. Returns the lowest number of serving
/// instances in that time.
fn update(sim: &mut Sim, image: &str, change: impl Fn(&mut ServiceSpec)) -> usize {
    let before = observer(sim).service("web").unwrap().0;
    let mut spec = before.spec.clone();
    spec.template.container.image = image.to_owned();
    spec.update_deadline_ms = Some(40_000);
    change(&mut spec);
    let row = before.updated(spec, observer(sim).outcome("web"), sim.now);
    sim.broadcast(|_| Event::Service(Box::new(row.clone())));
    fewest_serving(sim)
}

fn fewest_serving(sim: &mut Sim) -> usize {
    let sample = |_| {
        sim.run(100);
        observer(sim).instances().filter(|row| row.works()).count()
    };
    (0..1_000).map(sample).min().unwrap()
}

/// Drains the node of the serving instance, and returns that instance.
fn drain(sim: &mut Sim) -> InstanceRow {
    let row = observer(sim).instances().find(|row| row.works()).unwrap().clone();
    let policy = NodePolicy { v: 1, availability: Availability::Drain, ..NodePolicy::default() };
    sim.broadcast(|_| Event::Policy(row.node.clone(), Some(policy.clone())));
    row
}

fn with_volume(source: &str) -> ServiceSpec {
    let mut spec = spec("a:1", 1);
    let mount = Mount { kind: MountKind::Volume, source: source.into(), target: "/data".into(), ..Mount::default() };
    spec.template.container.mounts.push(mount);
    spec
}

fn with_host_port() -> ServiceSpec {
    let port = serde_json::json!({"target": 80, "published": 80, "mode": "host"});
    ServiceSpec { ports: vec![serde_json::from_value(port).unwrap()], ..spec("a:1", 1) }
}

#[test]
fn an_update_that_cannot_start_stops_nothing() {
    let global = ServiceSpec { mode: Mode::Global, ..spec("a:1", 1) };
    for first in [spec("a:1", 1), spec("a:1", 3), with_volume("data"), with_host_port(), global] {
        let mut sim = serving(first);
        let before = sim.running.clone();
        for (image, memory_bytes, failure, cause) in [
            ("missing", 0, RolloutFailure::InstanceFailed, "no such image"),
            ("needs-9", 0, RolloutFailure::InstanceFailed, "/srv/data does not exist"),
            ("a:2", 9 << 30, RolloutFailure::NoFit, "short of memory"),
        ] {
            update(&mut sim, image, |spec| spec.template.container.resources.reservations.memory_bytes = memory_bytes);
            assert_eq!(sim.running, before, "{image}");
            assert_eq!((rollout(&sim).state, rollout(&sim).failure), (RolloutState::Paused, Some(failure)));
            assert!(rollout(&sim).message.contains(cause), "{:?}", rollout(&sim));
        }
    }
}

#[test]
fn a_constraint_that_no_node_meets_stops_nothing() {
    for first in [spec("a:1", 1), with_volume("data"), with_volume(""), with_host_port()] {
        let mut sim = serving(first);
        assert_eq!(update(&mut sim, "a:2", |spec| spec.placement.constraints = vec!["node.name==x".into()]), 1);
        assert_eq!(rollout(&sim).failure, Some(RolloutFailure::NoFit));
    }
}

#[test]
fn start_first_fails_at_once_if_the_limit_for_each_node_leaves_no_place() {
    for (replicas, state) in [(2, RolloutState::Completed), (3, RolloutState::Paused)] {
        let limited = |image| {
            let mut spec = spec(image, replicas);
            spec.placement.max_replicas_per_node = 1;
            spec.update.order = UpdateOrder::StartFirst;
            spec
        };
        let mut sim = serving(limited("a:1"));
        let core = observer(&sim);
        let row = core.service("web").unwrap().0.updated(limited("a:2"), core.outcome("web"), sim.now);
        let predicted = core.lacks_spare_place(&row, &limited("a:2").accept().unwrap(), RolloutState::Updating);
        sim.broadcast(|_| Event::Service(Box::new(row.clone())));
        sim.run(60_000);
        assert_eq!((rollout(&sim).state, sim.running.len()), (state, replicas as usize));
        assert_eq!(predicted.is_some(), state == RolloutState::Paused);
        assert!(rollout(&sim).message.starts_with(&predicted.unwrap_or_default()), "{:?}", rollout(&sim));
    }
}

#[test]
fn start_first_without_free_memory_is_announced() {
    for (replicas, is_announced) in [(5, false), (6, true)] {
        let large = |image| {
            let mut spec = spec(image, replicas);
            spec.template.container.resources.reservations.memory_bytes = 2 << 30;
            spec.update.order = UpdateOrder::StartFirst;
            spec
        };
        let sim = serving(large("a:1"));
        let core = observer(&sim);
        let row = core.service("web").unwrap().0.updated(large("a:2"), core.outcome("web"), sim.now);
        let warning = core.spare_place_warning(&row, &large("a:2").accept().unwrap(), RolloutState::Updating);
        assert_eq!(warning.is_some_and(|text| text.contains("short of memory")), is_announced);
    }
}

#[test]
fn a_successor_takes_over_the_resources_of_its_predecessor() {
    for parallelism in [0, 1, 2] {
        let mut first = spec("a:1", 6);
        first.template.container.resources.reservations.memory_bytes = 2 << 30;
        let mut sim = serving(first);
        update(&mut sim, "a:2", |spec| spec.update.parallelism = parallelism);
        assert_eq!((sim.count("a:2"), rollout(&sim).state), (6, RolloutState::Completed));
    }
}

#[test]
fn an_update_that_arrives_just_before_nodes_return_uses_them() {
    let mut sim = Sim::new(3, 8);
    let others_are =
        |sim: &mut Sim, liveness| (1..3).for_each(|n| sim.broadcast(|_| Event::Member { node: id(n), liveness }));
    others_are(&mut sim, NodeLiveness::Down);
    sim.put_service(spec("a:1", 3), 1, None);
    sim.run(20_000);
    let mut next = spec("a:2", 3);
    next.update.parallelism = 0;
    sim.put_service(next, 2, None);
    sim.run(500);
    others_are(&mut sim, NodeLiveness::Alive);
    sim.run(8_000);
    assert_eq!((sim.count("a:2"), sim.on_node(0)), (3, 1));
}

#[test]
fn a_release_that_never_becomes_ready_is_rolled_back_to_the_last_healthy_one() {
    for order in [UpdateOrder::StopFirst, UpdateOrder::StartFirst] {
        let mut sim = serving(spec("a:1", 2));
        update(&mut sim, "crash:2", |spec| spec.update.order = order);
        assert!(rollout(&sim).message.contains("exit code 1"), "{:?}", rollout(&sim));
        assert!(update(&mut sim, "unready", |spec| spec.update.failure_action = FailureAction::Rollback) > 0);
        assert_eq!((sim.count("a:1"), rollout(&sim).state), (2, RolloutState::RollbackCompleted));
        assert_eq!(rollout(&sim).failure, Some(RolloutFailure::NotReady));
        let core = observer(&sim);
        assert_eq!(core.outcome("web"), RevisionOutcome::Healthy);
        let target = core.rollback_target(core.service("web").unwrap().0, None);
        assert_eq!(target, Err(RollbackError::AlreadyRestored { number: 1 }));

        // A later change ends the note about the rollback, even if it replaces no instance.
        let has_note = |sim: &Sim| {
            observer(sim)
                .service_conditions("web", sim.now)
                .iter()
                .any(|it| it.kind == crate::condition::Kind::RolledBack)
        };
        assert!(has_note(&sim));
        let row = core.service("web").unwrap().0;
        let labelled = ServiceSpec { labels: [("a".to_owned(), "b".to_owned())].into(), ..row.spec.clone() };
        let row = row.updated(labelled, RevisionOutcome::Healthy, sim.now);
        sim.broadcast(|_| Event::Service(Box::new(row.clone())));
        sim.run(1_000);
        assert!(!has_note(&sim));
    }
}

#[test]
fn the_deadline_applies_to_each_step_and_excludes_the_delay() {
    let mut sim = serving(spec("a:1", 4));
    update(&mut sim, "a:2", |spec| {
        spec.update_deadline_ms = Some(4_000);
        spec.update.delay_ms = 20_000;
    });
    assert_eq!((sim.count("a:2"), sim.starts, rollout(&sim).state), (4, 8, RolloutState::Completed));
}

#[test]
fn changes_during_a_failed_update_keep_the_last_good_replica() {
    for image in ["unready", "crash"] {
        let mut sim = serving(spec("a:1", 2));
        update(&mut sim, image, |_| ());
        let second = format!("{image}:2");
        assert_eq!(update(&mut sim, &second, |spec| spec.update.parallelism = 2), 1);
        assert_eq!(update(&mut sim, &second, |spec| spec.mode = Mode::default()), 1);
        assert_eq!(update(&mut sim, "a:1", |_| ()), 1);
        assert_eq!(sim.slots(), numbers(1));
    }
}

#[test]
fn no_replica_leaves_a_node_whose_labels_are_unreadable() {
    let mut sim = Sim::new(1, 8);
    let labels = [("edge".to_owned(), "1".to_owned())].into();
    let labelled = NodePolicy { v: 1, labels, ..NodePolicy::default() };
    sim.broadcast(|_| Event::Policy(id(0), Some(labelled.clone())));
    let mut global = ServiceSpec { mode: Mode::Global, ..spec("a:1", 1) };
    global.placement.constraints = vec!["node.labels.edge==1".into()];
    sim.put_service(global, 1, None);
    sim.run(20_000);
    let unreadable = NodePolicy { availability: Availability::Pause, is_unreadable: true, ..NodePolicy::default() };
    sim.broadcast(|_| Event::Policy(id(0), Some(unreadable.clone())));
    assert_eq!(fewest_serving(&mut sim), 1);
}

#[test]
fn a_drain_waits_until_the_replacement_is_ready() {
    let mut sim = serving(spec("a:1", 1));
    update(&mut sim, "unready", |spec| spec.update.order = UpdateOrder::StartFirst);
    let row = drain(&mut sim);
    let predicted = observer(&sim).drain_wait(&row);
    assert!(matches!(predicted, Some(DrainWait::UpdateFailed(_))), "{predicted:?}");
    let moves = observer(&sim).moves(&row.node, &BTreeMap::new(), &BTreeSet::new());
    assert!(moves.iter().any(|step| step.awaits_replacement && step.to.is_none() && !step.interrupts_service));
    assert_eq!(fewest_serving(&mut sim), 1);
    assert_eq!(observer(&sim).drain_wait(&row), predicted);
    assert_eq!(update(&mut sim, "a:1", |spec| spec.update.order = UpdateOrder::StopFirst), 1);
    assert_eq!((sim.on_node(index(&row.node)), sim.running.len()), (0, 1));
}

#[test]
fn a_drain_without_a_target_waits_until_the_node_leaves_the_mesh() {
    for mut first in [spec("a:1", 1), with_host_port(), with_volume("")] {
        first.placement.constraints = vec!["node.name==n1".into()];
        let mut sim = serving(first);
        let row = drain(&mut sim);
        assert!(matches!(observer(&sim).drain_wait(&row), Some(DrainWait::NoFit(_))));
        assert_eq!(fewest_serving(&mut sim), 1);
        assert!(observer(&sim).drain_wait(&row).unwrap().is_blocked());
        sim.at(sim.now, Due::Event(1, Box::new(Event::Retire)));
        sim.run(5_000);
        assert!(sim.running.is_empty());
    }
}

#[test]
fn a_drain_overlaps_replicas_with_host_ports_but_not_writers() {
    for (first, fewest) in [(with_host_port(), 1), (with_volume(""), 0)] {
        let mut sim = serving(first);
        let row = drain(&mut sim);
        assert_eq!(fewest_serving(&mut sim), fewest);
        assert_eq!((sim.on_node(index(&row.node)), sim.running.len()), (0, 1));
    }
}

#[test]
fn exactly_the_updates_with_downtime_are_announced() {
    for first in [spec("a:1", 1), spec("a:1", 2), with_volume("data"), with_host_port()] {
        for (order, parallelism) in
            [(UpdateOrder::StopFirst, 1), (UpdateOrder::StopFirst, 0), (UpdateOrder::StartFirst, 1)]
        {
            let mut sim = serving(first.clone());
            let mut next = first.clone();
            next.template.container.image = "a:2".to_owned();
            next.update.order = order;
            next.update.parallelism = parallelism;
            let warning =
                observer(&sim).downtime_warning(&next.clone().accept().unwrap(), Some(RolloutState::Updating));
            assert_eq!(update(&mut sim, "a:2", |spec| spec.clone_from(&next)) == 0, warning.is_some(), "{next:?}");
        }
    }
}

#[test]
fn an_update_that_must_wait_for_the_node_with_its_data_announces_its_downtime() {
    let sim = serving(with_volume("data"));
    let mut next = with_volume("data");
    next.placement.constraints = vec!["node.labels.tier==app".to_owned()];
    assert_eq!(observer(&sim).downtime_warning(&next.clone().accept().unwrap(), None), None);
    next.template.container.image = "a:2".to_owned();
    let warning = observer(&sim).downtime_warning(&next.accept().unwrap(), Some(RolloutState::Updating)).unwrap();
    assert!(warning.contains("meets its constraints, and then will be unavailable"), "{warning}");
}

/// Starts an update to `a:2`, and returns its first instance once `is_reached` accepts it.
fn update_until(sim: &mut Sim, replicas: u32, is_reached: fn(&InstanceRow) -> bool) -> InstanceRow {
    sim.put_service(spec("a:2", replicas), 2, Some(spec("a:1", replicas)));
    let step = |_| {
        sim.run(5);
        let mut rows = sim.cores.iter().flatten().flat_map(|core| core.instances());
        rows.find(|row| row.image == "a:2" && is_reached(row)).cloned()
    };
    (0..2_000).find_map(step).unwrap()
}

#[test]
fn a_successor_takes_over_although_its_node_was_paused_meanwhile() {
    let mut sim = serving(spec("a:1", 1));
    let successor = update_until(&mut sim, 1, |row| row.succession.is_some());
    let policy = NodePolicy { v: 1, availability: Availability::Pause, ..NodePolicy::default() };
    sim.broadcast(|_| Event::Policy(successor.node.clone(), Some(policy.clone())));
    sim.run(10_000);
    assert_eq!((sim.count("a:1"), sim.count("a:2")), (0, 1));
}

#[test]
fn an_update_keeps_the_last_survivor_of_a_host_failure() {
    let mut sim = serving(spec("a:1", 2));
    let successor = update_until(&mut sim, 2, |_| true);
    let other = index(&observer(&sim).instances().find(|row| row.slot != successor.slot).unwrap().node);
    sim.kill(other);
    for _ in 0..2_000 {
        sim.run(50);
        let mut rows = sim.cores.iter().flatten().next().unwrap().instances();
        assert!(rows.any(|row| row.works() && row.node != id(other)), "nothing serves at {}", sim.now);
    }
    assert_eq!(sim.count("a:2"), 2);
}

#[test]
fn a_reboot_does_not_fail_an_update_and_a_crash_does() {
    for (code, state) in [(None, RolloutState::Completed), (Some(3), RolloutState::Paused)] {
        let mut sim = serving(spec("a:1", 2));
        let row = update_until(&mut sim, 2, InstanceRow::works);
        let log = Event::LastLog { id: row.id.clone(), line: "no such table".to_owned() };
        sim.at(sim.now, Due::Event(index(&row.node), Box::new(log)));
        sim.at(sim.now, Due::Ended(index(&row.node), row.id, code));
        sim.run(100_000);
        assert_eq!(rollout(&sim).state, state);
        assert_eq!(rollout(&sim).message.ends_with("exit code 3; last log line: no such table"), code.is_some());
    }
}

/// dockerd 28.5.2 starts the failed revision instead, and so loses its last working replica.
#[test]
fn a_paused_update_restarts_old_replicas_with_the_old_revision() {
    for order in [UpdateOrder::StopFirst, UpdateOrder::StartFirst] {
        for image in ["crash", "unready", "missing"] {
            let mut sim = serving(spec("a:1", 3));
            update(&mut sim, image, |spec| spec.update.order = order);
            let before = sim.count("a:1");
            for _ in 0..2 {
                let old: Vec<_> =
                    observer(&sim).instances().filter(|row| row.works() && row.image == "a:1").cloned().collect();
                for row in old {
                    sim.at(sim.now, Due::Ended(index(&row.node), row.id, Some(1)));
                }
                sim.run(20_000);
                assert_eq!(sim.count("a:1"), before, "{order:?} {image}");
            }
            sim.kill(1);
            sim.run(60_000);
            assert_eq!((sim.count("a:1"), rollout(&sim).state), (before, RolloutState::Paused), "{order:?} {image}");
            update(&mut sim, "a:2", |_| ());
            assert_eq!((sim.count("a:1"), sim.count("a:2")), (0, 3));
        }
    }
}

#[test]
fn a_node_that_has_just_started_knows_that_a_restarted_replica_is_healthy() {
    let mut sim = serving(spec("a:1", 1));
    let row = observer(&sim).instances().find(|row| row.works()).unwrap().clone();
    sim.at(sim.now, Due::Ended(index(&row.node), row.id, Some(1)));
    sim.run(30_000);
    let core = sim.cores[0].as_mut().unwrap();
    core.handle(sim.now, Event::Tick);
    core.cluster.works_since.values_mut().for_each(|since| *since = sim.now);
    assert_eq!(core.outcome("web"), RevisionOutcome::Healthy);
}

#[test]
fn a_reboot_or_a_kill_does_not_count_against_a_revision() {
    for code in [None, Some(137)] {
        let mut sim = serving(spec("a:1", 1));
        let row = observer(&sim).instances().find(|row| row.works()).unwrap().clone();
        sim.at(sim.now, Due::Ended(index(&row.node), row.id, code));
        for second in 0..30 {
            sim.run(1_000);
            assert_eq!(observer(&sim).outcome("web"), RevisionOutcome::Healthy, "{code:?}, after {second} s");
        }
    }
}

#[test]
fn repeated_kills_count_against_a_revision() {
    for run_ms in [8_000, 14_000] {
        let mut sim = serving(spec("a:1", 1));
        for _ in 0..2 {
            sim.run(run_ms);
            let row = observer(&sim).instances().find(|row| row.works()).unwrap().clone();
            sim.at(sim.now, Due::Ended(index(&row.node), row.id, Some(137)));
        }
        sim.run(1_000);
        assert_eq!(observer(&sim).outcome("web"), RevisionOutcome::Failed, "{run_ms}");
    }
}

#[test]
fn a_failed_update_without_a_healthy_revision_says_why_it_is_not_rolled_back() {
    let mut sim = serving(spec("a:1", 1));
    let mut crashing = spec("crash:2", 1);
    crashing.update.failure_action = FailureAction::Rollback;
    let row = observer(&sim).service("web").unwrap().0.updated(crashing, RevisionOutcome::Failed, sim.now);
    sim.broadcast(|_| Event::Service(Box::new(row.clone())));
    sim.run(100_000);
    let RolloutRow { state, message, .. } = rollout(&sim);
    assert_eq!(*state, RolloutState::Paused);
    assert!(message.starts_with("not rolled back, because none of its earlier revisions was healthy"), "{message}");
}

/// Begins the update of a replica that fills the only node.
fn update_of_a_full_node() -> Sim {
    let large = |image| {
        let mut large = spec(image, 1);
        large.template.container.resources.reservations.memory_bytes = 4 << 30;
        large.update.order = UpdateOrder::StopFirst;
        large
    };
    let mut sim = Sim::new(1, 1);
    sim.put_service(large("a:1"), 1, None);
    sim.run(10_000);
    sim.put_service(large("a:2"), 2, Some(large("a:1")));
    sim
}

#[test]
fn a_successor_waits_for_a_predecessor_on_its_node_that_counts_as_lost() {
    let mut sim = update_of_a_full_node();
    let waits = |sim: &Sim| observer(sim).instances().any(|row| row.succession == Some(service::Succession::Prepared));
    assert!((0..1_000).any(|_| {
        sim.run(20);
        waits(&sim)
    }));
    sim.hung = Some(0);
    sim.cores[0].as_mut().unwrap().cluster.nodes.get_mut(&id(0)).unwrap().away = true;
    sim.run(3_000);
    assert!(waits(&sim));
}

#[test]
fn a_full_node_counts_a_successor_and_its_predecessor_once() {
    let mut sim = update_of_a_full_node();
    let mut has_overlapped = false;
    for _ in 0..1_000 {
        sim.run(20);
        let core = sim.cores[0].as_ref().unwrap();
        has_overlapped |= core.instances().filter(|row| !row.phase.ended()).count() == 2;
        assert_eq!(core.instances().filter(|row| core.holds_resources(row)).count(), 1);
        assert!(sim.running.len() <= 1);
    }
    assert!(has_overlapped && sim.count("a:2") == 1);
}

#[test]
fn a_release_fails_if_its_change_has_lost_a_conflict_with_a_different_one() {
    for (image, writer, has_failed) in [("a:2", 0, true), ("a:1", 0, false), ("a:2", 1, false)] {
        let mut sim = Sim::new(2, 1);
        sim.put_service(service::ServiceSpec::new("web", "a:1"), 1, None);
        sim.run(15_000);
        let mut row = Box::new(sim.cores[0].as_ref().unwrap().service("web").unwrap().0.clone());
        row.spec.template.container.image = image.to_owned();
        let service = "web".to_owned();
        let lost =
            crate::conflict::LostVersion { id: "c".into(), service, row: Some(row), writer: id(writer), at_ms: 1 };
        sim.broadcast(|_| Event::Conflict(Box::new(lost.clone())));
        sim.run(15_000);
        let stack = serde_json::json!({
            "v": 1, "name": "shop", "current": service::stack::StackRelease::default(), "driver": id(0),
            "steps": {"web": {"generation": 1}},
        });
        let standings = sim.cores[0].as_ref().unwrap().standings(&serde_json::from_value(stack).unwrap(), sim.now);
        assert_eq!(standings["web"].stage == crate::release::Stage::Failed, has_failed, "{image} of {writer}");
    }
}
