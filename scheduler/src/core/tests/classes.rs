//! Single decisions of the partition classes. The simulator in `tests` runs whole histories.

use super::partitions::cut;
use super::*;
use crate::condition::Kind;
use crate::lease::{Earlier, News};
use crate::release::{Stage, Standing};
use service::{PartitionClass, PartitionPolicy};

fn of_class(class: PartitionClass, replicas: u32) -> ServiceSpec {
    ServiceSpec { partition: PartitionPolicy::of(class), ..spec("a:1", replicas) }
}

fn core(sim: &Sim, n: usize) -> &Core {
    sim.cores[n].as_ref().unwrap()
}

fn reports(sim: &Sim, n: usize, kind: Kind) -> bool {
    core(sim, n).service_conditions("web", sim.now).iter().any(|condition| condition.kind == kind)
}

/// Grants the lease to each instance that waits for one.
pub(super) fn grant(sim: &mut Sim, earlier: &Earlier) {
    let waiting = core(sim, 0).instances().filter(|row| row.lease.is_some() && row.phase < Phase::Running);
    for row in waiting.cloned().collect::<Vec<_>>() {
        let news = News::Granted { token: 7, earlier: earlier.clone() };
        sim.at(sim.now, Due::Event(index(&row.node), Box::new(Event::Lease(row.id, news))));
    }
    sim.run(10_000);
}

#[test]
fn nodes_that_join_the_smaller_side_give_it_no_majority() {
    let mut sim = Sim::new(3, 1);
    sim.put_service(of_class(PartitionClass::Majority, 3), 1, None);
    sim.run(15_000);
    cut(&mut sim, 1);
    let member = |n, liveness| Due::Event(0, Box::new(Event::Member { node: id(n), liveness }));
    (3..6).for_each(|n| sim.at(sim.now, member(n, NodeLiveness::Alive)));
    sim.run(60_000);
    assert_eq!((sim.on_node(0), sim.on_node(1) + sim.on_node(2)), (1, 3));
    assert!(reports(&sim, 0, Kind::MinoritySide) && !reports(&sim, 1, Kind::MinoritySide));
    // An eviction is the way out of a majority that is lost for good.
    (1..6).for_each(|n| sim.at(sim.now, member(n, NodeLiveness::Left)));
    sim.run(15_000);
    assert_eq!(sim.on_node(0), 3);
}

#[test]
fn a_single_instance_waits_for_an_unreachable_one_without_a_lease() {
    let mut sim = Sim::new(3, 1);
    sim.put_service(spec("a:1", 3), 1, None);
    sim.run(15_000);
    sim.kill(2);
    sim.put_service(of_class(PartitionClass::Single, 1), 2, Some(spec("a:1", 3)));
    sim.run(30_000);
    grant(&mut sim, &Earlier::default());
    assert!(sim.running.is_empty() && reports(&sim, 0, Kind::LeaseAwaited));
    sim.broadcast(|_| Event::Member { node: id(2), liveness: NodeLiveness::Left });
    sim.run(5_000);
    assert_eq!(sim.running.len(), 1);
}

#[test]
fn an_update_or_a_drain_stops_a_holder_of_the_lease_that_has_counted_as_lost() {
    // Each image is an update, and `None` is a drain.
    for (image, serving) in [(Some("a:2"), 0), (None, 0), (Some("missing"), 1)] {
        let mut sim = Sim::new(3, 1);
        let single = of_class(PartitionClass::Single, 1);
        sim.put_service(single.clone(), 1, None);
        sim.run(15_000);
        grant(&mut sim, &Earlier::default());
        let holder = core(&sim, 0).instances().next().unwrap().node.clone();
        let member = |liveness| Event::Member { node: holder.clone(), liveness };
        let absent = sim.cores[index(&holder)].take();
        sim.broadcast(|_| member(NodeLiveness::Down));
        sim.run(20_000);
        sim.cores[index(&holder)] = absent;
        if let Some(image) = image {
            sim.put_service(ServiceSpec { template: spec(image, 1).template, ..single.clone() }, 2, Some(single));
        } else {
            let policy = NodePolicy { v: 1, availability: Availability::Drain, ..NodePolicy::default() };
            sim.broadcast(|_| Event::Policy(holder.clone(), Some(policy.clone())));
        }
        sim.run(0);
        let absent = sim.cores[index(&holder)].take();
        sim.run(10_000);
        sim.cores[index(&holder)] = absent;
        let other = core(&sim, (index(&holder) + 1) % 3);
        let waiting = other.instances().find(|row| row.node != holder && !row.phase.ended()).unwrap().clone();
        assert_eq!(waiting.succession, None);
        let news = Event::Lease(waiting.id, News::Waiting("it is held".to_owned()));
        sim.at(sim.now, Due::Event(index(&waiting.node), Box::new(news)));
        sim.broadcast(|_| member(NodeLiveness::Alive));
        sim.run(10_000);
        assert_eq!(sim.on_node(index(&holder)), serving, "{image:?}");
    }
}

#[test]
fn hold_does_not_keep_the_place_of_a_lost_instance_with_a_lease() {
    let mut sim = Sim::new(3, 1);
    let single = of_class(PartitionClass::Single, 1);
    sim.put_service(single.clone(), 1, None);
    sim.run(15_000);
    grant(&mut sim, &Earlier::default());
    let holder = (0..3).find(|n| sim.on_node(*n) == 1).unwrap();
    sim.kill(holder);
    sim.run(15_000);
    sim.put_service(of_class(PartitionClass::Hold, 1), 2, Some(single));
    sim.run(30_000);
    assert_eq!(sim.running.len(), 1);
}

#[test]
fn a_restarted_node_releases_the_lease_of_a_container_that_has_exited_meanwhile() {
    let mut sim = Sim::new(1, 1);
    sim.put_service(of_class(PartitionClass::Single, 1), 1, None);
    sim.run(15_000);
    grant(&mut sim, &Earlier::default());
    let disk = Disk::of(core(&sim, 0));
    let instance = disk.own[0].id.clone();
    let mut restarted = Core::new(Config { me: id(0), seed: 99 }, sim.now);
    let seen = Observed::Ended { code: Some(1), message: String::new() };
    restarted.handle(sim.now, Event::Container { id: instance.clone(), seen });
    restarted.handle(sim.now, Event::ContainersListed);
    disk.read(&mut restarted, sim.now);
    assert!(actions(&mut restarted).contains(&Action::EndLease { id: instance, is_dead: true }));
}

#[test]
fn a_task_does_not_start_if_an_unseen_instance_may_have_run_it() {
    let mut sim = Sim::new(1, 1);
    let mut job = of_class(PartitionClass::Single, 1);
    job.mode = Mode::ReplicatedJob { completions: 1, max_concurrent: 0 };
    job.template.restart.condition = service::RestartCondition::None;
    sim.put_service(job, 1, None);
    sim.run(15_000);
    grant(&mut sim, &Earlier { instances: vec!["unseen".to_owned()], is_incomplete: false });
    assert_eq!((sim.starts, core(&sim, 0).job_status("web").unwrap().failed), (0, 1));
}

#[test]
fn a_task_that_has_finished_on_a_frozen_node_counts_although_its_lease_has_ended() {
    let mut sim = Sim::new(1, 1);
    let mode = Mode::ReplicatedJob { completions: 1, max_concurrent: 0 };
    sim.put_service(ServiceSpec { mode, ..of_class(PartitionClass::Single, 1) }, 1, None);
    sim.run(15_000);
    grant(&mut sim, &Earlier::default());
    let core = sim.cores[0].as_mut().unwrap();
    let id = core.instances().find(|row| !row.phase.ended()).unwrap().id.clone();
    core.cluster.instances.get_mut(&id).unwrap().health = container::HealthStatus::Starting;
    core.handle(sim.now, Event::Lease(id.clone(), News::Lost));
    while core.poll_action().is_some() {}
    // The signal is overdue by then, but has not been sent.
    let seen = Observed::Ended { code: Some(0), message: String::new() };
    core.handle(sim.now + 5_000, Event::Container { id: id.clone(), seen });
    assert_eq!(core.instance(&id).unwrap().phase, Phase::Complete);
}

#[test]
fn a_task_does_not_count_as_finished_after_a_stop_that_has_failed() {
    let mut sim = Sim::new(1, 1);
    let mode = Mode::ReplicatedJob { completions: 1, max_concurrent: 0 };
    sim.put_service(ServiceSpec { mode, ..of_class(PartitionClass::Single, 1) }, 1, None);
    sim.run(15_000);
    grant(&mut sim, &Earlier::default());
    let core = sim.cores[0].as_mut().unwrap();
    let id = core.instances().find(|row| !row.phase.ended()).unwrap().id.clone();
    core.handle(sim.now, Event::Lease(id.clone(), News::Lost));
    core.handle(sim.now + 5_000, Event::Tick);
    assert!(std::iter::from_fn(|| core.poll_action()).any(|action| matches!(action, Action::Stop { .. })));
    core.handle(sim.now + 5_001, Event::StopFailed { id: id.clone(), message: "the runtime hangs".to_owned() });
    let seen = Observed::Ended { code: Some(0), message: String::new() };
    core.handle(sim.now + 5_002, Event::Container { id: id.clone(), seen });
    assert_eq!(core.instance(&id).unwrap().phase, Phase::Shutdown);
}

#[test]
fn a_single_replica_with_a_volume_waits_for_its_home() {
    let mut sim = Sim::new(3, 1);
    let partition = PartitionPolicy::of(PartitionClass::Single);
    sim.put_service(ServiceSpec { partition, ..super::homes::with_volume("a:1", 1) }, 1, None);
    sim.run(15_000);
    grant(&mut sim, &Earlier::default());
    let home = index(&sim.homes["data/0"].node);
    sim.kill(home);
    sim.run(60_000);
    let other = (home + 1) % 3;
    assert!(core(&sim, other).instances().count() == 1 && reports(&sim, other, Kind::VolumeUnavailable));
}

#[test]
fn a_smaller_side_fails_neither_an_update_nor_a_release() {
    let mut sim = Sim::new(4, 1);
    let before = of_class(PartitionClass::Majority, 2);
    sim.put_service(before.clone(), 1, None);
    sim.run(15_000);
    let mut spec = ServiceSpec { update_deadline_ms: Some(20_000), ..before.clone() };
    spec.template.container.image = "unready:2".to_owned();
    spec.update.failure_action = FailureAction::Rollback;
    sim.put_service(spec, 2, Some(before));
    sim.run(2_000);
    cut(&mut sim, 2);
    sim.run(120_000);
    for n in 0..4 {
        assert_eq!(core(&sim, n).rollout("web").unwrap().state, RolloutState::Updating);
        let failed = Standing { stage: Stage::Failed, detail: String::new(), deadline_ms: Some(1) };
        let mut standings = BTreeMap::from([("web".to_owned(), failed)]);
        core(&sim, n).suspend_failures(&mut standings);
        assert_eq!((standings["web"].stage, standings["web"].deadline_ms), (Stage::Pending, None));
    }
}

/// Runs `before`, and begins an update to `image` that asks for a rollback if it fails.
fn updating(before: ServiceSpec, image: &str) -> Sim {
    let mut sim = Sim::new(3, 1);
    sim.put_service(before.clone(), 1, None);
    sim.run(15_000);
    grant(&mut sim, &Earlier::default());
    let mut next = ServiceSpec { labels: before.labels.clone(), update_deadline_ms: Some(20_000), ..spec(image, 1) };
    next.update.failure_action = FailureAction::Rollback;
    sim.put_service(next, 2, Some(before));
    sim
}

#[track_caller]
fn assert_not_rolled_back(sim: &Sim, reason: &str) {
    let rollout = core(sim, 0).rollout("web").unwrap();
    assert_eq!((rollout.state, core(sim, 0).service("web").unwrap().0.generation), (RolloutState::Paused, 2));
    assert!(rollout.message.contains(reason), "{}", rollout.message);
}

#[test]
fn only_a_side_with_a_majority_rolls_an_update_back() {
    let mut sim = updating(spec("a:1", 1), "crash:2");
    cut(&mut sim, 1);
    sim.run(30_000);
    assert_not_rolled_back(&sim, "no majority");
    assert_eq!(core(&sim, 1).rollout("web").unwrap().state, RolloutState::RollbackCompleted);
}

#[test]
fn the_pause_of_a_smaller_side_does_not_outlast_the_success_of_the_update() {
    let mut sim = updating(spec("a:1", 1), "a:2");
    sim.run(30_000);
    let failure = Some(service::RolloutFailure::NoMajority);
    let paused = RolloutRow { state: RolloutState::Paused, failure, ..core(&sim, 0).rollout("web").unwrap().clone() };
    sim.broadcast(|_| Event::Rollout("web".to_owned(), paused.clone()));
    sim.run(5_000);
    assert_eq!(core(&sim, 0).rollout("web").unwrap().state, RolloutState::Completed);
}

#[test]
fn an_automatic_rollback_to_single_needs_every_node() {
    let mut sim = updating(of_class(PartitionClass::Single, 1), "crash:2");
    sim.broadcast(|_| Event::Member { node: id(3), liveness: NodeLiveness::Down });
    sim.run(60_000);
    assert_not_rolled_back(&sim, "cannot become single");
}

#[test]
fn an_automatic_rollback_keeps_to_the_quota_of_the_stack() {
    let mut before = spec("a:1", 1);
    before.labels.insert(service::STACK_LABEL.to_owned(), "shop".to_owned());
    before.template.container.resources.reservations.memory_bytes = 2 << 30;
    let mut sim = updating(before, "crash:2");
    let quota = service::Quota { memory_bytes: Some(1 << 30), ..service::Quota::default() };
    sim.broadcast(|_| Event::Quota("shop".to_owned(), Some(quota)));
    sim.run(60_000);
    assert_not_rolled_back(&sim, "would exceed its quota");
}

#[test]
fn an_automatic_rollback_keeps_the_project_or_says_why_it_cannot() {
    let confined = |image: &str| {
        let mut spec = spec(image, 1);
        spec.template.container.networks.push(container::NetworkRef::None);
        spec
    };
    for (before, is_allowed) in [(confined("a:1"), true), (spec("a:1", 1), false)] {
        let mut sim = Sim::new(3, 1);
        sim.put_service(before.clone(), 1, None);
        sim.run(15_000);
        let mut next = confined("crash:2");
        next.update.failure_action = FailureAction::Rollback;
        confinement::adopt("web", &mut next);
        sim.put_service(next, 2, Some(before));
        sim.run(60_000);
        assert_eq!(core(&sim, 0).service("web").unwrap().0.spec.project(), Some("web"));
        if is_allowed {
            assert_eq!(core(&sim, 0).rollout("web").unwrap().state, RolloutState::RollbackCompleted);
        } else {
            assert_not_rolled_back(&sim, "breaks the rules of project web (networks");
        }
    }
}

/// Runs three replicas of `before`, and then an update that fails and adds the project's label.
fn fail_to_confine(sim: &mut Sim, mut before: ServiceSpec, action: FailureAction) {
    let mut next = spec("crash:2", 3);
    for spec in [&mut before, &mut next] {
        spec.template.container.networks.push(container::NetworkRef::None);
    }
    sim.put_service(before.clone(), 1, None);
    sim.run(15_000);
    next.update.order = service::UpdateOrder::StartFirst;
    next.update.failure_action = action;
    confinement::adopt("web", &mut next);
    sim.put_service(next, 2, Some(before));
    sim.run(60_000);
}

#[test]
fn a_lost_replica_returns_while_an_update_that_confines_it_is_paused() {
    let mut sim = Sim::new(3, 1);
    fail_to_confine(&mut sim, spec("a:1", 3), FailureAction::Pause);
    assert_eq!(core(&sim, 0).rollout("web").unwrap().state, RolloutState::Paused);
    sim.kill(2);
    sim.run(60_000);
    assert_eq!(sim.count("a:1"), 3);
    let core = core(&sim, 0);
    let known = &core.services["web"];
    let fallback = core.fallback(known).unwrap();
    assert_eq!([0, 3].map(|slot| core.may_fall_back(known, &fallback, &Slot::Number(slot))), [true, false]);
}

#[test]
fn an_automatic_rollback_keeps_to_the_safeguards_of_the_project() {
    let mut sim = Sim::new(3, 1);
    let mut before = spec("a:1", 3);
    before.template.container.cap_add.push("NET_RAW".to_owned());
    fail_to_confine(&mut sim, before, FailureAction::Rollback);
    assert_not_rolled_back(&sim, "remove NET_RAW");
    let relaxed = vec![access::directory::policy::NO_RAW_SOCKETS.to_owned()];
    assert_eq!(crate::rollout::project_obstacle(&core(&sim, 0).services["web"].row, relaxed), None);
}
