//! Tests that a replica with a volume only ever runs on the node that stores the volume's data.

use super::*;
use crate::volume_wait::VolumeCause;
use container::{Mount, MountKind};
use service::{Absence, AbsenceKind, ServiceChange, VolumeFacts};

pub(super) fn with_volume(image: &str, replicas: u32) -> ServiceSpec {
    let mut spec = spec(image, replicas);
    let source = "data".to_owned();
    let target = "/data".to_owned();
    spec.template.container.mounts = vec![Mount { kind: MountKind::Volume, source, target, ..Mount::default() }];
    spec
}

/// Starts a service with one replica and a volume, and returns the node that runs it.
fn settled(sim: &mut Sim) -> usize {
    sim.put_service(with_volume("a:1", 1), 1, None);
    sim.run(10_000);
    index(&sim.homes["data/0"].node)
}

/// Makes all other nodes see node `n` with the given liveness. The containers on `n` keep running.
fn silence(sim: &mut Sim, n: usize, liveness: NodeLiveness) {
    for other in (0..sim.cores.len()).filter(|other| *other != n) {
        sim.at(sim.now, Due::Event(other, Box::new(Event::Member { node: id(n), liveness })));
    }
}

pub(super) fn restart(sim: &mut Sim, n: usize) {
    let known = sim.cores.iter().flatten().next().unwrap();
    let now = sim.now;
    let mut events: Vec<Event> = Vec::new();
    for node in known.nodes() {
        let liveness = if node.id == id(n) { NodeLiveness::Alive } else { node.liveness };
        events.push(Event::Member { node: node.id.clone(), liveness });
        events.push(Event::Facts(node.id.clone(), node.facts.clone()));
    }
    events.extend(sim.homes.values().map(|home| Event::Home(Box::new(home.clone()))));
    events.extend(known.services().map(|(row, _)| Event::Service(Box::new(row.clone()))));
    events.extend(known.instances().map(|row| Event::Instance(Box::new(row.clone()))));
    let facts = known.nodes().find(|node| node.id == id(n)).unwrap().facts.clone();
    sim.cores[n] = Some(Core::new(Config { me: id(n), seed: now }, now));
    for event in events.into_iter().chain([Event::TablesRead, Event::ContainersListed]) {
        sim.at(now, Due::Event(n, Box::new(event)));
    }
    sim.broadcast(|_| Event::Member { node: id(n), liveness: NodeLiveness::Alive });
    sim.broadcast(|_| Event::Facts(id(n), facts.clone()));
}

fn no_fit(sim: &Sim) -> String {
    let core = sim.cores.iter().flatten().next().unwrap();
    core.no_fit("web").unwrap_or_default()
}

#[test]
fn updates_and_crashes_stay_on_the_node_with_the_data() {
    for seed in 0..20 {
        let mut sim = Sim::new(5, seed);
        let home = settled(&mut sim);
        for round in 2..6 {
            let old = with_volume(&format!("a:{}", round - 1), 1);
            sim.put_service(with_volume(&format!("a:{round}"), 1), round, Some(old));
            sim.run(20_000);
            assert_eq!((sim.on_node(home), sim.running.len()), (1, 1), "seed {seed}, update {round}");
            let (node, instance) = sim.running.keys().next().cloned().unwrap();
            sim.at(sim.now, Due::Ended(node, instance, Some(1)));
            sim.run(20_000);
            assert_eq!((sim.on_node(home), sim.running.len()), (1, 1), "seed {seed}, crash {round}");
        }
    }
}

#[test]
fn slot_waits_for_its_node_and_reports_remedies() {
    for seed in 0..20 {
        let mut sim = Sim::new(3, seed);
        let home = settled(&mut sim);
        sim.kill(home);
        sim.run(60_000);
        assert_eq!(sim.running.len(), 0, "seed {seed}: a second, empty volume");
        let text = no_fit(&sim);
        for word in ["web.1 waits for node", "volume data", "is down", "--force-new-volume web", "backup"] {
            assert!(text.contains(word), "{text}");
        }
        assert!(sim.notes.iter().any(|note| note.kind == "no-fit" && note.message == text), "{:?}", sim.notes);
        restart(&mut sim, home);
        sim.run(20_000);
        assert_eq!((sim.on_node(home), sim.running.len()), (1, 1), "seed {seed}");
        assert_eq!(no_fit(&sim), "");
    }
}

#[test]
fn a_service_without_a_volume_is_replaced_as_before() {
    let mut sim = Sim::new(3, 1);
    sim.put_service(spec("a:1", 1), 1, None);
    sim.run(10_000);
    let (node, _) = sim.running.keys().next().cloned().unwrap();
    sim.kill(node);
    sim.run(5_000);
    assert_eq!(sim.running.len(), 1);
}

#[test]
fn the_home_outlives_the_service() {
    for seed in 0..20 {
        let mut sim = Sim::new(5, seed);
        sim.put_service(with_volume("a:1", 3), 1, None);
        sim.run(10_000);
        let of = |sim: &Sim| -> BTreeMap<Slot, usize> {
            let slot =
                |(n, id): &(usize, String)| sim.cores[*n].as_ref()?.instances.get(id).map(|row| row.slot.clone());
            sim.running.keys().filter_map(|key| Some((slot(key)?, key.0))).collect()
        };
        let before = of(&sim);
        assert_eq!(before.len(), 3);
        sim.broadcast(|_| Event::ServiceGone("web".to_owned()));
        sim.run(10_000);
        assert!(sim.running.is_empty());
        sim.put_service(with_volume("a:1", 3), 1, None);
        sim.run(10_000);
        assert_eq!(of(&sim), before, "seed {seed}");
    }
}

#[test]
fn recreated_service_waits_for_the_old_instance_to_release_the_volume() {
    for (seed, name) in (0..20).flat_map(|seed| [(seed, "web"), (seed, "renamed")]) {
        let mut sim = Sim::new(3, seed);
        let home = settled(&mut sim);
        let old = sim.running.keys().next().cloned().unwrap();
        // Remove the service and recreate it immediately, while the old container is still running.
        sim.broadcast(|_| Event::ServiceGone("web".to_owned()));
        sim.put_service_as("sid2", ServiceSpec { name: name.to_owned(), ..with_volume("a:1", 1) }, 1, None);
        for _ in 0..300 {
            sim.run(100);
            let others = sim.running.keys().filter(|key| **key != old).count();
            assert!(!sim.running.contains_key(&old) || others == 0, "seed {seed}: two write to one volume");
        }
        assert_eq!(
            (sim.on_node(home), sim.running.len(), sim.running.contains_key(&old)),
            (1, 1, false),
            "seed {seed}"
        );
    }
}

#[test]
fn a_volume_is_not_given_up_while_the_kernel_of_its_node_answers() {
    let mut sim = Sim::new(3, 7);
    let home = settled(&mut sim);
    sim.cores[home] = None;
    sim.broadcast(|_| Event::Path(id(home), service::Path::Good));
    sim.broadcast(|_| Event::Member { node: id(home), liveness: NodeLiveness::Down });
    sim.run(30_000);
    let text = no_fit(&sim);
    assert!(text.contains("shoal mesh up") && !text.contains("force-new-volume"), "{text}");
    let away = |sim: &Sim| sim.cores.iter().flatten().next().unwrap().homes_away("web").count();
    assert_eq!(away(&sim), 0);
    sim.broadcast(|_| Event::Path(id(home), service::Path::Silent));
    sim.run(1_000);
    assert_eq!(away(&sim), 1);
}

#[test]
fn slots_that_share_a_volume_wait_until_it_has_moved_for_all() {
    let mut sim = Sim::new(3, 3);
    let home = settled(&mut sim);
    let next = (home + 1) % 3;
    let row = sim.homes["data/0"].clone();
    sim.put_home(VolumeHome { moving_to: Some(id(next)), ..row.clone() });
    sim.put_service(with_volume("a:1", 2), 2, Some(with_volume("a:1", 1)));
    sim.run(30_000);
    assert!(sim.running.is_empty(), "the new slot would make the volume where its data is about to arrive");
    sim.put_home(VolumeHome { node: id(next), ..row });
    sim.run(20_000);
    assert_eq!(sim.running.len(), 2);
}

#[test]
fn a_drained_home_stops_the_slot_which_starts_there_again() {
    let mut sim = Sim::new(3, 2);
    let home = settled(&mut sim);
    let policy = |availability| NodePolicy { v: 1, availability, ..NodePolicy::default() };
    sim.broadcast(|_| Event::Policy(id(home), Some(policy(Availability::Drain))));
    sim.run(60_000);
    assert!(sim.running.is_empty());
    assert!(no_fit(&sim).contains("draining") && no_fit(&sim).contains("--move-volumes"), "{}", no_fit(&sim));
    sim.broadcast(|_| Event::Policy(id(home), Some(policy(Availability::Active))));
    sim.run(10_000);
    assert_eq!((sim.on_node(home), sim.running.len()), (1, 1));
}

#[test]
fn nothing_runs_while_the_data_is_moved_and_then_it_runs_at_the_new_home() {
    let mut sim = Sim::new(3, 3);
    let home = settled(&mut sim);
    let next = (home + 1) % 3;
    let row = sim.homes["data/0"].clone();
    sim.put_home(VolumeHome { moving_to: Some(id(next)), ..row.clone() });
    sim.run(30_000);
    assert!(sim.running.is_empty());
    assert!(no_fit(&sim).contains("being moved"), "{}", no_fit(&sim));
    sim.put_home(VolumeHome { node: id(next), ..row });
    sim.run(10_000);
    assert_eq!((sim.on_node(next), sim.running.len()), (1, 1));
}

#[test]
fn a_replica_runs_and_restarts_on_its_drained_home_until_the_first_copy_has_ended() {
    let mut sim = Sim::new(3, 3);
    let home = settled(&mut sim);
    let next = (home + 1) % 3;
    let row = sim.homes["data/0"].clone();
    let first = format!("{:?}", sim.running);
    sim.put_home(VolumeHome { moving_to: Some(id(next)), is_copying: true, ..row.clone() });
    sim.run(100);
    let drain = NodePolicy { v: 1, availability: Availability::Drain, ..NodePolicy::default() };
    sim.broadcast(|_| Event::Policy(id(home), Some(drain.clone())));
    sim.run(60_000);
    assert_eq!(format!("{:?}", sim.running), first);
    sim.put_service(with_volume("a:2", 1), 2, Some(with_volume("a:1", 1)));
    sim.run(60_000);
    assert!(sim.on_node(home) == 1 && format!("{:?}", sim.running) != first);
    sim.put_home(VolumeHome { moving_to: Some(id(next)), ..row.clone() });
    sim.run(900);
    assert!(sim.running.is_empty(), "the only replica does not wait for the routes");
    sim.put_home(VolumeHome { node: id(next), ..row });
    sim.run(10_000);
    assert_eq!((sim.on_node(next), sim.running.len()), (1, 1));
}

#[test]
fn given_up_data_is_not_used_when_its_node_returns() {
    let mut sim = Sim::new(3, 4);
    let home = settled(&mut sim);
    // Partition the node that stores the volume from the others. Its replica keeps running.
    sim.reachable = Box::new(move |from, to| from != home && to != home);
    silence(&mut sim, home, NodeLiveness::Down);
    sim.run(20_000);
    assert_eq!(sim.running.len(), 1);
    let change = ServiceChange { service_id: "sid".to_owned(), generation: 1 };
    let free = crate::home::give_up(&sim.homes["data/0"], change);
    sim.homes.insert("data/0".to_owned(), free.clone());
    for n in (0..3).filter(|n| *n != home) {
        sim.at(sim.now, Due::Event(n, Box::new(Event::Home(Box::new(free.clone())))));
    }
    sim.run(10_000);
    let next = index(&sim.homes["data/0"].node);
    assert!(next != home && sim.on_node(next) == 1);
    sim.reachable = Box::new(|_, _| true);
    silence(&mut sim, home, NodeLiveness::Alive);
    let row = sim.homes["data/0"].clone();
    sim.put_home(row);
    sim.run(20_000);
    assert_eq!((sim.on_node(home), sim.on_node(next), sim.running.len()), (0, 1, 1));
    assert!(sim.notes.iter().any(|note| note.kind == "volume" && note.message.contains("its data here stays")));
}

#[test]
fn a_volume_is_foreign_only_while_its_home_is_alive_and_keeps_it() {
    let mut sim = Sim::new(3, 6);
    let home = settled(&mut sim);
    let target = (home + 1) % 3;
    // An idle core reads the clock only with an event, as after each query in a node.
    sim.broadcast(|_| Event::Tick);
    sim.run(1);
    let foreign = |sim: &Sim, n: usize| sim.cores[n].as_ref().unwrap().foreign_volumes().len();
    assert_eq!((foreign(&sim, home), foreign(&sim, target)), (0, 1));
    let row = sim.homes["data/0"].clone();
    sim.put_home(VolumeHome { moving_to: Some(id(target)), is_copying: true, ..row.clone() });
    sim.run(1_000);
    assert_eq!(foreign(&sim, target), 0);
    sim.put_home(row);
    sim.run(1_000);
    assert_eq!(foreign(&sim, target), 1);
    sim.kill(home);
    sim.run(20_000);
    assert_eq!(foreign(&sim, target), 0);
}

#[test]
fn abandoned_volume_waits_for_the_matching_service_update() {
    let mut sim = Sim::new(3, 6);
    let home = settled(&mut sim);
    sim.kill(home);
    sim.run(20_000);
    let next = (home + 1) % 3;
    let change = ServiceChange { service_id: "sid".to_owned(), generation: 2 };
    let free = crate::home::give_up(&sim.homes["data/0"], change);
    sim.put_home(free);
    sim.run(20_000);
    assert!(sim.running.is_empty(), "the constraint has not arrived");
    let mut pinned = with_volume("a:1", 1);
    pinned.placement.constraints = vec![format!("node.name==n{next}")];
    sim.put_service(pinned, 2, None);
    sim.run(10_000);
    assert_eq!((sim.on_node(next), sim.running.len()), (1, 1));
}

#[test]
fn volume_is_not_abandoned_when_only_the_node_process_is_stopped() {
    let mut sim = Sim::new(3, 7);
    let home = settled(&mut sim);
    let known = sim.cores[(home + 1) % 3].as_ref().unwrap();
    let mut facts = known.nodes().find(|node| node.id == id(home)).unwrap().facts.clone();
    facts.absence = Some(Absence { kind: AbsenceKind::Process, since_ms: 0 });
    sim.cores[home] = None;
    sim.broadcast(|_| Event::Facts(id(home), facts.clone()));
    sim.broadcast(|_| Event::Path(id(home), service::Path::Good));
    sim.broadcast(|_| Event::Member { node: id(home), liveness: NodeLiveness::Down });
    sim.run(10_000);
    // Update the service. The shoal process on the volume's node is stopped, so the old replica
    // keeps running there.
    sim.put_service(with_volume("a:2", 1), 2, Some(with_volume("a:1", 1)));
    sim.run(30_000);
    let text = no_fit(&sim);
    assert!(text.contains("shoal mesh up") && !text.contains("force-new-volume"), "{text}");
    assert_eq!(sim.cores.iter().flatten().next().unwrap().homes_away("web").count(), 0);
}

#[test]
fn replica_on_the_volume_home_survives_a_partition() {
    for seed in 0..20 {
        let mut sim = Sim::new(4, seed);
        // Both sides of the partition create the service at the same time.
        sim.reachable = Box::new(|from, to| (from < 2) == (to < 2));
        for n in 0..4 {
            for other in (0..4).filter(|other| (*other < 2) != (n < 2)) {
                let event = Event::Member { node: id(other), liveness: NodeLiveness::Down };
                sim.at(0, Due::Event(n, Box::new(event)));
            }
        }
        sim.run(5_000);
        sim.put_service(with_volume("a:1", 1), 1, None);
        sim.run(10_000);
        // In this simulation, all nodes share one map of volume owners, even across the partition.
        // Only the side that claimed the volume first could therefore take it.
        assert!(sim.running.len() <= 2);
        sim.reachable = Box::new(|_, _| true);
        sim.broadcast(|_| Event::Member { node: id(0), liveness: NodeLiveness::Alive });
        (1..4).for_each(|n| sim.broadcast(|_| Event::Member { node: id(n), liveness: NodeLiveness::Alive }));
        let rows: Vec<InstanceRow> =
            sim.cores.iter().flatten().flat_map(|core| core.instances().cloned().collect::<Vec<_>>()).collect();
        rows.iter().for_each(|row| sim.broadcast(|_| Event::Instance(Box::new(row.clone()))));
        sim.run(20_000);
        let home = index(&sim.homes["data/0"].node);
        assert_eq!((sim.on_node(home), sim.running.len()), (1, 1), "seed {seed}");
    }
}

/// Tells all nodes that node `n` has these volumes. `None` simulates a node that has failed to
/// list them.
fn publish_volumes(sim: &mut Sim, n: usize, volumes: Option<&[&str]>) {
    let known = sim.cores.iter().flatten().next().unwrap();
    let facts = known.nodes().find(|node| node.id == id(n)).unwrap().facts.clone();
    let of = |names: &[&str]| names.iter().map(|name| ((*name).to_owned(), VolumeFacts::default())).collect();
    let facts = NodeFacts { volumes: volumes.map(of), ..facts };
    sim.broadcast(|_| Event::Facts(id(n), facts.clone()));
}

#[test]
fn a_node_that_has_not_listed_its_volumes_gets_no_slot_with_a_volume() {
    for seed in 0..20 {
        let mut sim = Sim::new(3, seed);
        sim.run(1_000);
        (0..2).for_each(|n| publish_volumes(&mut sim, n, None));
        assert_eq!(settled(&mut sim), 2, "seed {seed}");
    }
}

#[test]
fn the_node_of_a_running_replica_becomes_the_home_if_none_is_recorded() {
    let mut sim = Sim::new(3, 5);
    let home = settled(&mut sim);
    // The replica is running, but the location of its volume is not recorded.
    let instances: Vec<(usize, String)> = sim.running.keys().cloned().collect();
    sim.homes.clear();
    restart(&mut sim, home);
    let seen = |id: &str| Observed::Running {
        container: format!("c{id}"),
        health: Default::default(),
        addresses: vec![],
        details: Default::default(),
    };
    for (n, id) in &instances {
        // Pass the container's state to the scheduler directly instead of queueing it. It must
        // arrive before the `ContainersListed` event, which `restart` has already queued.
        let event = Event::Container { id: id.clone(), seen: seen(id) };
        sim.cores[*n].as_mut().unwrap().handle(sim.now, event);
    }
    sim.broadcast(|_| Event::HomeGone("data/0".to_owned()));
    sim.run(10_000);
    assert_eq!(sim.homes.get("data/0").map(|row| index(&row.node)), Some(home));
    assert_eq!((sim.on_node(home), sim.running.len()), (1, 1));
}

#[test]
fn operator_must_choose_between_several_copies_of_a_volume() {
    for seed in 0..10 {
        let mut sim = Sim::new(4, seed);
        sim.run(1_000);
        [0, 2].into_iter().for_each(|n| publish_volumes(&mut sim, n, Some(&["data"])));
        sim.put_service(with_volume("a:1", 1), 1, None);
        sim.run(20_000);
        assert!(sim.running.is_empty());
        let text = no_fit(&sim);
        assert!(text.contains("several nodes have a volume data with data: n0, n2"), "{text}");
        assert_eq!(sim.cores[0].as_ref().unwrap().disputed(), ["data"]);
        let mut pinned = with_volume("a:1", 1);
        pinned.placement.constraints = vec!["node.name==n2".to_owned()];
        sim.put_service(pinned, 2, None);
        sim.run(10_000);
        assert_eq!((sim.on_node(2), sim.homes["data/0"].node.as_str()), (1, "node2"));
        // If there is only one copy of a volume, it is used automatically.
        let mut sim = Sim::new(4, seed);
        sim.run(1_000);
        publish_volumes(&mut sim, 3, Some(&["data"]));
        assert_eq!(settled(&mut sim), 3, "seed {seed}");
    }
}

fn any_core(sim: &Sim) -> &Core {
    sim.cores.iter().flatten().next().unwrap()
}

#[test]
fn a_replica_waits_while_its_home_lacks_the_data() {
    let mut sim = Sim::new(3, 1);
    let home = settled(&mut sim);
    let facts = any_core(&sim).nodes[&id(home)].facts.clone();
    let data = service::MissingData { since_ms: 7, reason: "its folder was emptied".to_owned(), has_folder: true };
    let missing = NodeFacts { missing_volumes: [("data".to_owned(), data)].into(), ..facts.clone() };
    sim.broadcast(|_| Event::Facts(id(home), missing.clone()));
    sim.run(5_000);
    let conditions = any_core(&sim).service_conditions("web", sim.now);
    let is_named =
        |it: &crate::condition::Condition| it.cause.contains("emptied") && it.remedy.contains("volume adopt");
    assert!(conditions.iter().any(is_named), "{conditions:?}");
    let (node, instance) = sim.running.keys().next().cloned().expect("a running replica keeps its mount");
    sim.at(sim.now, Due::Ended(node, instance, Some(1)));
    sim.run(30_000);
    assert!(sim.running.is_empty());
    let waits = any_core(&sim).volume_waits("web");
    assert!(matches!(&waits[0].cause, VolumeCause::DataMissing { data, .. } if data.since_ms == 7));
    sim.broadcast(|_| Event::Facts(id(home), facts.clone()));
    sim.run(10_000);
    assert_eq!((sim.on_node(home), any_core(&sim).volume_waits("web").len()), (1, 0));
}

#[test]
fn missing_data_stays_a_condition_while_its_service_is_scaled_to_zero() {
    let mut sim = Sim::new(3, 1);
    let home = settled(&mut sim);
    let data = service::MissingData { since_ms: 7, reason: "its folder was emptied".to_owned(), has_folder: true };
    let mut facts = any_core(&sim).nodes[&id(home)].facts.clone();
    facts.missing_volumes.insert("data".to_owned(), data);
    sim.broadcast(|_| Event::Facts(id(home), facts.clone()));
    sim.put_service(with_volume("a:1", 0), 2, None);
    sim.run(10_000);
    let conditions = any_core(&sim).service_conditions("web", sim.now);
    assert!(conditions.iter().any(|it| it.is_problem() && it.cause.contains("emptied")), "{conditions:?}");
}

#[test]
fn a_copy_of_a_lost_volume_is_used_only_when_it_is_adopted() {
    let mut sim = Sim::new(2, 1);
    let home = settled(&mut sim);
    let other = 1 - home;
    publish_volumes(&mut sim, other, Some(&["data"]));
    sim.kill(home);
    sim.broadcast(|_| Event::MemberGone(id(home)));
    sim.run(30_000);
    assert!(no_fit(&sim).contains(&format!("shoal volume adopt n{other}:data")), "{}", no_fit(&sim));
    let change = ServiceChange { service_id: "sid".to_owned(), generation: 1 };
    sim.put_home(crate::home::give_up(&sim.homes["data/0"], change));
    sim.run(30_000);
    assert!(sim.running.is_empty() && no_fit(&sim).contains("old data"), "{}", no_fit(&sim));
    sim.put_home(crate::home::adopt(&sim.homes["data/0"], &id(other), 1));
    sim.run(10_000);
    assert_eq!(sim.on_node(other), 1);
}

#[test]
fn drain_preview_tells_whether_the_last_replica_stops() {
    for (spec, interrupts) in [(with_volume("a:1", 1), true), (with_volume("a:1", 2), false), (spec("a:1", 1), false)] {
        let mut sim = Sim::new(3, 1);
        sim.put_service(spec, 1, None);
        sim.run(10_000);
        let (node, _) = sim.running.keys().next().unwrap();
        assert_eq!(
            any_core(&sim).moves(&id(*node), &BTreeMap::new(), &BTreeSet::new())[0].interrupts_service,
            interrupts
        );
    }
}

#[test]
fn a_claim_that_has_lost_is_a_loss_once_its_node_has_data() {
    let mut sim = Sim::new(3, 1);
    let loser = (settled(&mut sim) + 1) % 3;
    let row = sim.homes["data/0"].clone();
    let lost = VolumeHome { node: id(loser), since_ms: row.since_ms + 1, ..row.clone() };
    let loss = |sim: &Sim, lost: &VolumeHome| any_core(sim).lost_claim(lost, sim.now);
    assert_eq!(loss(&sim, &lost), None);
    publish_volumes(&mut sim, loser, Some(&["data"]));
    sim.run(1);
    assert!(loss(&sim, &lost).unwrap().is_kept_in(&id(loser), "data"));
    assert_eq!([loss(&sim, &row), loss(&sim, &crate::home::moved(&row, &id(loser), 0))], [None, None]);
    sim.put_home(crate::home::moved(&lost, &row.node, 0));
    sim.run(1);
    assert_eq!(loss(&sim, &lost), None, "the home has got that data by a move");
}

#[test]
fn an_update_fails_at_a_replica_whose_data_is_known_to_be_missing() {
    let mut sim = Sim::new(3, 1);
    let home = settled(&mut sim);
    let data = service::MissingData { since_ms: 7, reason: "its folder was emptied".to_owned(), has_folder: true };
    let mut facts = any_core(&sim).nodes[&id(home)].facts.clone();
    facts.missing_volumes.insert("data".to_owned(), data);
    sim.broadcast(|_| Event::Facts(id(home), facts.clone()));
    sim.put_service(with_volume("a:2", 1), 2, Some(with_volume("a:1", 1)));
    sim.run(7_000);
    let rollout = any_core(&sim).rollout("web").unwrap();
    assert!(rollout.state == RolloutState::Paused && rollout.message.contains("emptied"), "{rollout:?}");
    assert_eq!(sim.count("a:1"), 1);
}

#[test]
fn a_loss_names_the_copy_that_a_move_has_left() {
    let mut sim = Sim::new(2, 1);
    sim.run(10_000);
    let mut facts = sim.cores[0].as_ref().unwrap().nodes().find(|node| node.id == id(1)).unwrap().facts.clone();
    let names = ["data.moved-2026-12-30", "other.moved-2026-12-30"];
    facts.volumes = Some(names.map(|name| (name.to_owned(), VolumeFacts { bytes: None, changed: None })).into());
    let loss = service::LossRow::new("data", "event", "its node was removed".to_owned(), 1);
    sim.broadcast(|_| Event::Facts(id(1), facts.clone()));
    sim.broadcast(|_| Event::Loss(loss.name.clone(), Some(Box::new(loss.clone()))));
    sim.run(2_000);
    let conditions = sim.cores[0].as_ref().unwrap().conditions(sim.now);
    let cause = &conditions.roots().find(|each| each.kind == crate::condition::Kind::DataLost).unwrap().cause;
    assert!(cause.ends_with(":data.moved-2026-12-30") && !cause.contains("other"), "{cause}");
}

#[test]
fn a_new_shared_volume_suits_the_constraints_of_all_its_services() {
    for (seed, offset) in (0..5).flat_map(|seed| [(seed, 1), (seed, 2)]) {
        let mut sim = Sim::new(3, seed);
        let home = settled(&mut sim);
        let mut other = ServiceSpec { name: "other".to_owned(), ..with_volume("a:1", 1) };
        other.placement.constraints = vec![format!("node.name!=n{}", (home + offset) % 3)];
        sim.put_service_as("sid2", other, 1, None);
        sim.run(10_000);
        sim.kill(home);
        sim.run(20_000);
        let change = ServiceChange { service_id: "sid".to_owned(), generation: 1 };
        sim.put_home(crate::home::give_up(&sim.homes["data/0"], change));
        sim.run(30_000);
        assert_eq!(sim.on_node((home + 3 - offset) % 3), 2, "seed {seed}, offset {offset}");
    }
}

#[test]
fn an_update_without_a_place_waits_and_is_judged_by_its_first_instance() {
    for (image, end) in [("a:2", RolloutState::Completed), ("missing", RolloutState::Paused)] {
        let mut sim = Sim::new(3, 6);
        let home = settled(&mut sim);
        sim.kill(home);
        sim.run(20_000);
        let next = ServiceSpec { update_deadline_ms: Some(8_000), ..with_volume(image, 1) };
        sim.put_service(next, 2, Some(with_volume("a:1", 1)));
        let state = |sim: &Sim| sim.cores.iter().flatten().next().unwrap().rollout("web").unwrap().state;
        sim.run(60_000);
        assert_eq!(state(&sim), RolloutState::Updating, "{image}");
        sim.put_home(crate::home::adopt(&sim.homes["data/0"], &id((home + 1) % 3), sim.now));
        sim.run(60_000);
        assert_eq!(state(&sim), end, "{image}");
    }
}

#[test]
fn a_new_shared_volume_waits_for_the_update_of_the_service_that_gave_it_up() {
    for offset in [1, 2] {
        let mut sim = Sim::new(3, 6);
        let home = settled(&mut sim);
        sim.put_service_as("sid2", ServiceSpec { name: "other".to_owned(), ..with_volume("a:1", 1) }, 1, None);
        sim.run(10_000);
        sim.kill(home);
        sim.run(20_000);
        let change = ServiceChange { service_id: "sid".to_owned(), generation: 2 };
        sim.put_home(crate::home::give_up(&sim.homes["data/0"], change));
        sim.run(20_000);
        assert!(sim.running.is_empty(), "the constraint has not arrived");
        let next = (home + offset) % 3;
        let mut pinned = with_volume("a:1", 1);
        pinned.placement.constraints = vec![format!("node.name==n{next}")];
        sim.put_service(pinned, 2, None);
        sim.run(20_000);
        assert_eq!((sim.on_node(next), sim.running.len()), (2, 2));
    }
}
