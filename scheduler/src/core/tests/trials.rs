//! Canary and blue-green updates, with late rows, crashes, dead nodes and partitions.

use super::partitions::{cut, heal};
use super::*;
use crate::condition::Kind;
use crate::discovery::table;
use crate::trial::meter::{Readings, tests::proxy};
use service::history::RevisionOutcome::Unfinished;
use service::{RolloutFailure, RolloutPolicy, RolloutStrategy};
use std::net::{IpAddr, Ipv4Addr};

const OLD: &str = "a:1";
const NEW: &str = "a:2";
const REPLICAS: usize = 3;
const CANARY_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 0, 9));

fn observer(sim: &Sim) -> &Core {
    sim.cores.iter().flatten().next().unwrap()
}

fn row(sim: &Sim) -> &ServiceRow {
    observer(sim).service("web").unwrap().0
}

fn rollout(sim: &Sim) -> &RolloutRow {
    observer(sim).rollout("web").unwrap()
}

fn steward(sim: &Sim) -> usize {
    sim.cores.iter().position(|core| core.as_ref().is_some_and(|core| core.is_first_for("sid"))).unwrap()
}

fn counts(sim: &Sim) -> [usize; 2] {
    [sim.count(OLD), sim.count(NEW)]
}

fn policy(strategy: RolloutStrategy, auto_promote_ms: Option<u64>) -> RolloutPolicy {
    RolloutPolicy { strategy, auto_promote_ms, ..RolloutPolicy::default() }
}

/// Delivers a row to each node after a random delay of up to two seconds.
fn write(sim: &mut Sim, row: &ServiceRow) {
    let mut rng = Rng::new(sim.serial);
    for n in 0..sim.cores.len() {
        let delay_ms = service::random::mix("delay", &rng.id(0)) % 2_000;
        sim.at(sim.now + delay_ms, Due::Event(n, Box::new(Event::Service(Box::new(row.clone())))));
    }
}

fn change(sim: &mut Sim, edit: impl FnOnce(&mut ServiceSpec)) {
    let mut spec = row(sim).spec.clone();
    edit(&mut spec);
    let next = row(sim).updated(spec, observer(sim).outcome("web"), sim.now);
    write(sim, &next);
}

/// Starts an update of a running service.
fn updating(seed: u64, rollout: RolloutPolicy, image: &str) -> Sim {
    let mut sim = Sim::new(4, seed);
    sim.put_service(ServiceSpec { rollout, update_deadline_ms: Some(30_000), ..spec(OLD, 3) }, 1, None);
    sim.run(20_000);
    change(&mut sim, |spec| spec.template.container.image = image.to_owned());
    sim
}

/// Returns the instances to which a node sends traffic.
fn routed(core: &Core) -> Vec<&InstanceRow> {
    let nodes = core.nodes().map(|node| (node.id.clone(), node)).collect();
    let table = table::build(core.services().map(|(row, _)| row), core.instances(), &nodes);
    table.services.values().flatten().filter_map(|backend| core.instance(&backend.instance)).collect()
}

/// Runs, and returns the images that got traffic. If `is_lossless`, every node must always have a
/// route, and each route must lead to a running container.
fn watch(sim: &mut Sim, for_ms: Ms, is_lossless: bool) -> Vec<String> {
    let mut images = BTreeSet::new();
    for _ in 0..for_ms / 100 {
        sim.run(100);
        for rows in sim.cores.iter().flatten().map(routed) {
            let runs = |row: &&InstanceRow| sim.running.contains_key(&(index(&row.node), row.id.clone()));
            assert!(!is_lossless || (!rows.is_empty() && rows.iter().all(runs)), "at {}: {rows:?}", sim.now);
            images.extend(rows.iter().map(|row| row.image.clone()));
        }
    }
    images.into_iter().collect()
}

fn instance_of(sim: &Sim, image: &str) -> (usize, String) {
    sim.running.iter().find(|(_, own)| *own == image).unwrap().0.clone()
}

/// Reports the counters of the canary to the steward once a second. Each proxy has `counts`.
fn report(sim: &mut Sim, seconds: u64, counts: [u64; 3]) {
    let (n, id) = instance_of(sim, NEW);
    let seen = Observed::Running {
        container: format!("c{id}"),
        health: HealthStatus::None,
        addresses: vec![CANARY_ADDRESS],
        details: Default::default(),
    };
    sim.at(sim.now, Due::Event(n, Box::new(Event::Container { id, seen })));
    for _ in 0..seconds {
        let live = (0..sim.cores.len()).filter(|own| sim.cores[*own].is_some());
        let readings: Readings =
            live.map(|own| (format!("n{own}"), proxy(&format!("n{n}"), CANARY_ADDRESS, counts))).collect();
        sim.at(sim.now, Due::Event(steward(sim), Box::new(Event::ProxiesRead(vec!["web".to_owned()], readings))));
        watch(sim, 1_000, true);
    }
}

fn disturb(sim: &mut Sim, seed: u64) {
    match seed / 4 % 6 {
        0 => sim.kill(steward(sim)),
        1 => sim.kill(instance_of(sim, NEW).0),
        2 => sim.kill(instance_of(sim, OLD).0),
        3 => {
            let (n, id) = instance_of(sim, OLD);
            sim.at(sim.now, Due::Ended(n, id, Some(1)));
        }
        4 => {
            let node = id(instance_of(sim, OLD).0);
            let policy = NodePolicy { v: 1, availability: Availability::Drain, ..NodePolicy::default() };
            sim.broadcast(|_| Event::Policy(node.clone(), Some(policy.clone())));
        }
        _ => {
            cut(sim, 2);
            heal(sim, 2);
        }
    }
}

#[test]
fn an_update_waits_through_faults_and_ends_without_a_gap() {
    for seed in 0..48 {
        let is_canary = seed % 2 == 0;
        let is_aborted = seed % 4 >= 2;
        let strategy = if is_canary { RolloutStrategy::Canary } else { RolloutStrategy::BlueGreen };
        let waiting = [REPLICAS, if is_canary { 1 } else { REPLICAS }];
        let served: &[&str] = if is_canary { &[OLD, NEW] } else { &[OLD] };
        let mut sim = updating(seed, policy(strategy, None), NEW);
        assert_eq!(watch(&mut sim, 45_000, true), served, "seed {seed}");
        assert!(counts(&sim) == waiting && observer(&sim).awaits_promotion("web"), "seed {seed}");

        disturb(&mut sim, seed);
        assert_eq!(watch(&mut sim, 45_000, false), served, "seed {seed}");
        assert_eq!(counts(&sim), waiting, "seed {seed}");
        assert!(observer(&sim).awaits_promotion("web"), "seed {seed}: {:?}", rollout(&sim));

        let next = if is_aborted { rolled_back(observer(&sim)) } else { row(&sim).promoted(sim.now).unwrap() };
        write(&mut sim, &next);
        watch(&mut sim, 2_000, true);
        let after = watch(&mut sim, 30_000, true);
        if is_aborted {
            assert_eq!((after, counts(&sim)), (vec![OLD.to_owned()], [REPLICAS, 0]), "seed {seed}");
            assert_eq!(rollout(&sim).state, RolloutState::RollbackCompleted, "seed {seed}");
        } else {
            assert!(is_canary || after == [NEW], "seed {seed}");
            assert_eq!((counts(&sim), rollout(&sim).state), ([0, REPLICAS], RolloutState::Completed), "seed {seed}");
        }
    }
}

#[test]
fn an_automatic_promotion_survives_the_steward() {
    for seed in 0..10 {
        let mut sim = updating(seed, policy(RolloutStrategy::BlueGreen, Some(20_000)), NEW);
        assert_eq!(watch(&mut sim, 20_000, true), [OLD]);
        sim.kill(steward(&sim));
        sim.run(60_000);
        assert_eq!((counts(&sim), rollout(&sim).state), ([0, REPLICAS], RolloutState::Completed), "seed {seed}");
    }
}

#[test]
fn a_canary_is_promoted_only_with_enough_good_answers() {
    let mut sim = updating(1, policy(RolloutStrategy::Canary, Some(5_000)), NEW);
    sim.run(60_000);
    report(&mut sim, 3, [10, 0, 0]);
    let conditions = observer(&sim).service_conditions("web", sim.now);
    assert_eq!(conditions[0].kind, Kind::PromotionBlocked);
    assert!(conditions[0].cause.contains("fewer than 50 requests"), "{conditions:?}");
    assert_eq!(counts(&sim), [REPLICAS, 1]);
    report(&mut sim, 30, [20, 1, 0]);
    assert_eq!((counts(&sim), rollout(&sim).state), ([0, REPLICAS], RolloutState::Completed));
}

#[test]
fn only_a_passing_verdict_recommends_the_promotion() {
    for auto_promote_ms in [None, Some(3_600_000)] {
        let mut sim = updating(1, policy(RolloutStrategy::Canary, auto_promote_ms), NEW);
        let remedy = |sim: &Sim| {
            let conditions = observer(sim).service_conditions("web", sim.now);
            conditions.iter().find(|each| each.kind == Kind::AwaitingPromotion).map(|each| each.remedy.clone())
        };
        let step = |_| {
            sim.run(100);
            remedy(&sim)
        };
        let first = (0..300).find_map(step).unwrap();
        assert!(first.starts_with("do not promote it untested"), "{first}");
        report(&mut sim, 3, [20, 0, 0]);
        assert!(remedy(&sim).unwrap().starts_with("finish it: shoal service promote web"));
    }
}

#[test]
fn a_canary_with_too_many_errors_is_reverted() {
    let mut sim = updating(1, policy(RolloutStrategy::Canary, None), NEW);
    sim.run(20_000);
    let old: Vec<_> = sim.running.iter().filter(|(_, image)| *image == OLD).map(|own| own.0.clone()).collect();
    report(&mut sim, 20, [18, 1, 1]);
    let RolloutRow { state, failure, message, .. } = rollout(&sim);
    assert_eq!((*state, *failure), (RolloutState::RollbackCompleted, Some(RolloutFailure::ErrorRatio)));
    assert_eq!(message, "the canary failed 8 of 80 requests (10.0 %); the limit is 5.0 %");
    assert!(sim.running.keys().eq(&old));
}

#[test]
fn candidates_that_fail_pause_the_update_and_a_later_one_replaces_them() {
    for image in ["crash", "unready", "missing"] {
        let mut sim = updating(2, policy(RolloutStrategy::BlueGreen, Some(1_000)), image);
        assert_eq!(watch(&mut sim, 60_000, true), [OLD]);
        assert_eq!((rollout(&sim).state, sim.count(OLD)), (RolloutState::Paused, REPLICAS), "{image}");
        change(&mut sim, |spec| spec.template.container.image = NEW.to_owned());
        assert_eq!(watch(&mut sim, 60_000, true), [OLD, NEW]);
        assert_eq!((sim.count(NEW), sim.running.len()), (REPLICAS, REPLICAS), "{image}");
    }
}

#[test]
fn a_promotion_survives_a_concurrent_change() {
    let mut sim = updating(3, policy(RolloutStrategy::BlueGreen, None), NEW);
    sim.run(20_000);
    let mut scaled = row(&sim).updated(ServiceSpec { mode: Mode::default(), ..row(&sim).spec.clone() }, Unfinished, 1);
    let mut promoted = row(&sim).promoted(2).unwrap();
    observer(&sim).sign(&mut scaled);
    observer(&sim).sign(&mut promoted);
    let row = Some(Box::new(promoted));
    let lost = LostVersion { id: "c".to_owned(), service: "web".to_owned(), row, writer: id(1), at_ms: 2 };
    let settled = crate::conflict::settle(&scaled, [lost].iter(), 4).unwrap().row;
    assert_eq!((settled.spec.replicas(), settled.open_trial()), (Some(1), None));
}

#[test]
fn scaling_during_the_wait_adds_old_replicas() {
    let mut sim = updating(3, policy(RolloutStrategy::Canary, None), NEW);
    sim.run(20_000);
    for (replicas, expected) in [(5, [5, 1]), (0, [0, 0]), (2, [2, 1])] {
        change(&mut sim, |spec| spec.mode = Mode::Replicated { replicas });
        sim.run(20_000);
        assert_eq!(counts(&sim), expected);
        assert!(observer(&sim).awaits_promotion("web"));
    }
}

#[test]
fn blue_green_doubles_the_current_count_of_an_autoscaled_service() {
    let mut sim = Sim::new(4, 1);
    let rollout = policy(RolloutStrategy::BlueGreen, None);
    sim.put_service(ServiceSpec { rollout, ..super::autoscale::scaled(OLD) }, 1, None);
    sim.broadcast(|_| super::autoscale::count(3, None));
    sim.run(20_000);
    change(&mut sim, |spec| spec.template.container.image = NEW.to_owned());
    sim.run(30_000);
    assert_eq!(counts(&sim), [3, 3]);
    sim.broadcast(|_| super::autoscale::count(4, None));
    sim.run(30_000);
    assert_eq!(counts(&sim), [4, 4]);
    assert!(observer(&sim).awaits_promotion("web"));
}
