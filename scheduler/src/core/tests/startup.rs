//! Tests of a node that starts and reaches no other.

use super::*;
use crate::core::startup::ALONE_WAIT_MS;
use crate::release::Stage;
use service::stack::{ReleaseStep, StackRelease, StackRow};

/// Restarts node 0 of two without its containers, and stops the process of the other. The disk has
/// the row `service`, and copies of the other's rows.
fn start_alone(sim: &mut Sim, service: ServiceRow) {
    let old = sim.cores[1].take().unwrap();
    sim.running.retain(|(node, _), _| *node == 1);
    sim.cores[0] = Some(Core::new(Config { me: id(0), seed: 2 }, sim.now));
    let mut events = Vec::from([0, 1].map(|n| Event::Member { node: id(n), liveness: NodeLiveness::Alive }));
    events.push(Event::CatchUp { is_behind: true, remembered: [id(1)].into() });
    events.extend(old.nodes().map(|node| Event::Facts(node.id.clone(), node.facts.clone())));
    events.push(Event::Service(Box::new(service)));
    events.extend(old.instances().map(|row| Event::Instance(Box::new(row.clone()))));
    events.extend([Event::TablesRead, Event::ContainersListed]);
    events.push(Event::Member { node: id(1), liveness: NodeLiveness::Down });
    events.into_iter().for_each(|event| sim.broadcast(|_| event.clone()));
}

/// Returns two nodes with the service `web`, and its row.
fn serving(replicas: u32) -> (Sim, ServiceRow) {
    let mut sim = Sim::new(2, 1);
    sim.put_service(spec("a:1", replicas), 1, None);
    sim.run(10_000);
    let row = sim.cores[0].as_ref().unwrap().service("web").unwrap().0.clone();
    (sim, row)
}

#[test]
fn a_service_that_was_removed_does_not_start_while_the_network_is_late() {
    let (mut sim, row) = serving(2);
    start_alone(&mut sim, row);
    sim.run(12_000);
    sim.broadcast(|_| Event::ServiceGone("web".to_owned()));
    sim.broadcast(|_| Event::CatchUp { is_behind: false, remembered: BTreeSet::new() });
    sim.run(10_000);
    assert_eq!(sim.starts, 2);
    assert!(sim.cores[0].as_ref().unwrap().is_current());
}

#[test]
fn a_node_corrects_the_row_in_which_its_clone_has_reported_the_end_of_a_replica() {
    let (mut sim, _) = serving(2);
    let core = sim.cores[0].as_mut().unwrap();
    let own = core.instances().find(|row| row.node == id(0)).unwrap().clone();
    core.handle(sim.now, Event::Instance(Box::new(InstanceRow { phase: Phase::Failed, ..own.clone() })));
    assert!(matches!(core.poll_action(), Some(Action::PutInstance(row)) if *row == own));
}

#[test]
fn the_version_grows_when_time_alone_makes_the_node_current() {
    let mut sim = Sim::new(2, 1);
    while !sim.cores[0].as_ref().unwrap().settled() {
        sim.run(100);
    }
    let core = sim.cores[0].as_mut().unwrap();
    let version = core.version();
    assert!(!core.is_current());
    core.handle(sim.now + 10_000, Event::CheckedServices(Default::default()));
    assert!(core.is_current() && core.version() > version);
}

#[test]
fn the_replicas_of_a_remembered_node_keep_their_slots_while_its_host_answers() {
    let (mut sim, row) = serving(2);
    start_alone(&mut sim, row);
    sim.run(ALONE_WAIT_MS - 1);
    assert_eq!(sim.on_node(0), 0);
    sim.run(5_000);
    sim.broadcast(|_| Event::Path(id(1), Path::Good));
    sim.run(60_000);
    let core = sim.cores[0].as_ref().unwrap();
    assert!(core.settled() && !core.is_current() && core.nodes[&id(1)].away);
    assert_eq!((sim.on_node(0), core.side.present), (1, 1));
    sim.broadcast(|_| Event::Path(id(1), Path::Silent));
    sim.run(10_000);
    assert_eq!(sim.on_node(0), 2);
}

#[test]
fn a_job_waits_for_a_member_or_for_an_operator() {
    for is_changed in [false, true] {
        let (mut sim, mut row) = serving(0);
        row.spec = ServiceSpec { mode: Mode::ReplicatedJob { completions: 1, max_concurrent: 1 }, ..spec("job:1", 0) };
        start_alone(&mut sim, row.clone());
        sim.run(600_000);
        assert_eq!(sim.starts, 0);
        sim.broadcast(|_| match is_changed {
            true => Event::Service(Box::new(row.clone())),
            false => Event::CatchUp { is_behind: false, remembered: BTreeSet::new() },
        });
        sim.run(60_000);
        assert_eq!(sim.starts, 1);
    }
}

#[test]
fn an_instance_names_its_wait_for_the_table_only_while_that_lasts() {
    let mut sim = Sim::new(2, 1);
    sim.hung = Some(0);
    sim.put_service(spec("a:1", 2), 1, None);
    sim.run(5_000);
    let row = sim.cores[0].as_ref().unwrap().service("web").unwrap().0.clone();
    start_alone(&mut sim, row);
    let waits = |sim: &Sim| sim.cores[0].as_ref().unwrap().instances().any(|row| row.message.contains("its table"));
    sim.run(5_000);
    assert!(waits(&sim));
    sim.run(ALONE_WAIT_MS);
    assert!(!waits(&sim));
}

fn explanation(sim: &Sim) -> String {
    let conditions = sim.cores[0].as_ref().unwrap().service_conditions("web", sim.now);
    conditions.into_iter().map(|condition| condition.cause).collect::<Vec<_>>().join("\n")
}

#[test]
fn a_replica_that_is_not_placed_or_not_started_names_its_wait() {
    let mut sim = Sim::new(1, 1);
    sim.reachable = Box::new(|_, _| false);
    sim.hung = Some(0);
    sim.put_service(spec("a:1", 1), 1, None);
    sim.run(1_000);
    assert!(explanation(&sim).ends_with("n0 has yet to take it"), "{}", explanation(&sim));
    sim.run(RESERVE_MS_MAX);
    assert!(explanation(&sim).ends_with("n0 refused it: the request timed out"), "{}", explanation(&sim));

    sim.reachable = Box::new(|_, _| true);
    sim.run(10_000);
    let instance = sim.cores[0].as_ref().unwrap().instances().next().unwrap().id.clone();
    sim.broadcast(|_| Event::StartWaits { id: instance.clone(), awaited: "its secrets".to_owned() });
    sim.run(1);
    assert!(explanation(&sim).ends_with("on n0 waits for its secrets"), "{}", explanation(&sim));
    sim.broadcast(|_| Event::Container { id: instance.clone(), seen: Observed::Starting });
    sim.run(1);
    assert!(explanation(&sim).ends_with("is being started"), "{}", explanation(&sim));
}

#[test]
fn a_job_that_ran_on_a_lost_node_blocks_no_deploy_and_starts_with_its_step() {
    let mut sim = Sim::new(2, 1);
    let paused = NodePolicy { v: 1, availability: Availability::Pause, ..NodePolicy::default() };
    sim.broadcast(|_| Event::Policy(id(0), Some(paused.clone())));
    let mode = Mode::ReplicatedJob { completions: 1, max_concurrent: 1 };
    sim.put_service(ServiceSpec { mode, ..spec("a:1", 0) }, 1, None);
    sim.run(10_000);
    assert_eq!(sim.on_node(1), 1);
    let row = sim.cores[0].as_ref().unwrap().service("web").unwrap().0.clone();
    start_alone(&mut sim, row);
    sim.run(ALONE_WAIT_MS + 5_000);
    sim.broadcast(|_| Event::Path(id(1), Path::Silent));
    sim.run(600_000);
    sim.broadcast(|_| Event::Tick);
    sim.run(1);

    let mut stack = StackRow::new("shop", StackRelease::default(), id(0));
    stack.steps.insert("web".to_owned(), ReleaseStep { generation: Some(1), ..ReleaseStep::default() });
    let standings = sim.cores[0].as_ref().unwrap().standings(&stack, sim.now);
    assert_eq!((standings["web"].stage, sim.on_node(0)), (Stage::Pending, 0));
    sim.broadcast(|_| Event::Stack("shop".to_owned(), Some(Box::new(stack.clone()))));
    sim.run(60_000);
    assert_eq!(sim.on_node(0), 1);
}

#[test]
fn an_instance_ends_if_a_power_cut_has_left_its_container_unstarted() {
    for phase in [Phase::Running, Phase::Stopping] {
        let (sim, service) = serving(2);
        let old = sim.cores[0].as_ref().unwrap();
        let row = InstanceRow { phase, ..old.instances().find(|row| row.node == id(0)).unwrap().clone() };
        let mut core = Core::new(Config { me: id(0), seed: 2 }, sim.now);
        let events = [
            Event::Member { node: id(0), liveness: NodeLiveness::Alive },
            Event::Service(Box::new(service)),
            Event::Instance(Box::new(row.clone())),
            Event::TablesRead,
            Event::Container { id: row.id.clone(), seen: Observed::Starting },
            Event::ContainersListed,
            Event::Tick,
        ];
        events.into_iter().for_each(|event| core.handle(sim.now, event));
        while core.poll_action().is_some() {}
        assert!(core.instance(&row.id).unwrap().phase.ended(), "{phase:?}");
    }
}
