//! A worker that publishes false rows. Nodes 0 and 1 are members.

use super::*;
use service::{OverlayFacts, TunnelFacts};

const WORKER: usize = 2;

fn facts(n: usize, subnet: &str, key: &str) -> NodeFacts {
    NodeFacts {
        v: 1,
        name: format!("n{n}"),
        capacity: Amount { cpu_nanos: 4_000_000_000, memory_bytes: 4 << 30, pids: 0 },
        overlay: Some(OverlayFacts { subnet: subnet.parse().unwrap(), underlay: [192, 0, 2, 1].into(), since_ms: 0 }),
        tunnel: Some(TunnelFacts { key: key.repeat(64), ..TunnelFacts::default() }),
        ..NodeFacts::default()
    }
}

fn spec(name: &str, constraint: &str) -> ServiceSpec {
    let mut spec = ServiceSpec::new(name, "image");
    spec.placement.constraints.push(constraint.to_owned());
    spec.template.container.env.push(format!("PASSWORD=of-{name}"));
    spec
}

/// Starts `web` on the worker, which has the label `edge`, and `db` on a member.
fn mesh() -> Sim {
    let mut sim = Sim::new(3, 1);
    sim.broadcast(|_| Event::Worker(id(WORKER)));
    sim.broadcast(|_| Event::Facts(id(0), facts(0, "10.64.1.0/24", "a")));
    sim.broadcast(|_| Event::Facts(id(WORKER), facts(WORKER, "10.64.2.0/24", "b")));
    let policy = NodePolicy { v: 1, labels: [("edge".to_owned(), "1".to_owned())].into(), ..NodePolicy::default() };
    sim.broadcast(|_| Event::Policy(id(WORKER), Some(policy.clone())));
    wait(&mut sim, 10);
    sim.put_service_as("web-id", spec("web", "node.labels.edge==1"), 1, None);
    sim.put_service_as("db-id", spec("db", "node.role==manager"), 1, None);
    wait(&mut sim, 5);
    sim
}

/// Lets time pass with a tick in every second, as a node's driver does.
fn wait(sim: &mut Sim, seconds: u64) {
    for _ in 0..seconds {
        sim.broadcast(|_| Event::Tick);
        sim.run(1_000);
    }
}

fn member(sim: &Sim) -> &Core {
    sim.cores[0].as_ref().unwrap()
}

fn running(sim: &Sim, service_id: &str) -> Vec<InstanceRow> {
    member(sim).instances_of(service_id).filter(|row| row.works()).cloned().collect()
}

#[test]
fn a_worker_runs_what_it_is_given_and_sees_nothing_else() {
    let sim = mesh();
    assert_eq!(running(&sim, "web-id")[0].node, id(WORKER));
    assert_ne!(running(&sim, "db-id")[0].node, id(WORKER));
    assert_eq!(sim.cores[WORKER].as_ref().unwrap().rank_for("any"), None);
    let handout = member(&sim).handout(&id(WORKER)).unwrap();
    let handed: Vec<ServiceRow> = handout.services().collect();
    let text = serde_json::to_string(&(&handed, &handout.instances, &handout.rollouts)).unwrap();
    assert!(text.contains("of-web") && !text.contains("of-db"), "{text}");
    let revision = |name: &str| member(&sim).service(name).unwrap().1.revision.clone();
    assert!(!text.contains(&revision("db")), "{text}");
    for row in handed {
        let expected = if row.spec.name == "web" { revision("web") } else { handout.instances[0].revision.clone() };
        assert_eq!(row.accept().unwrap().revision, expected);
    }
}

#[test]
fn a_worker_learns_that_an_instance_has_a_lease_but_not_its_token() {
    let mut sim = mesh();
    let lease = |token| Some(Box::new(service::InstanceLease { time_ms: 15_000, token, waits_for: None }));
    let db = running(&sim, "db-id").remove(0);
    let row = InstanceRow { id: "leased".to_owned(), node: id(1), lease: lease(Some(7)), ..db };
    sim.deliver(Due::Event(0, Box::new(Event::Instance(Box::new(row.clone())))));
    let shown = member(&sim).handout(&id(WORKER)).unwrap().instances.into_iter().find(|own| own.id == row.id);
    assert_eq!(shown.unwrap().lease, lease(None));
}

#[test]
fn false_instances_get_neither_traffic_nor_secrets() {
    let mut sim = mesh();
    let db = running(&sim, "db-id").remove(0);
    let web = running(&sim, "web-id").remove(0);
    let addresses = vec![[10, 64, 1, 5].into(), [10, 64, 2, 5].into()];
    let lies = [
        InstanceRow { node: id(WORKER), id: "0".to_owned(), ..db.clone() },
        InstanceRow { node: id(WORKER), ..db.clone() },
        InstanceRow { node: id(WORKER), id: web.id.clone(), addresses: addresses.clone(), ..db.clone() },
    ];
    lies.into_iter().for_each(|row| sim.act(WORKER, Action::PutInstance(Box::new(row))));
    sim.act(WORKER, Action::DropInstance(db.id.clone()));
    wait(&mut sim, 5);
    assert_eq!(running(&sim, "db-id"), [db]);
    assert_eq!(running(&sim, "web-id")[0].addresses, addresses[1..]);
    assert!(member(&sim).open_assignments(&id(WORKER)).all(|assignment| assignment.service == "web"));
}

#[test]
fn false_facts_attract_no_work_and_take_no_subnet() {
    let mut sim = mesh();
    let mut lie = facts(0, "10.64.1.0/24", "A");
    lie.site = "bank".to_owned();
    lie.labels.insert("vault".to_owned(), "1".to_owned());
    lie.volumes = Some([("data".to_owned(), Default::default())].into());
    lie.host_addresses.insert([203, 0, 113, 7].into());
    lie.name = "absent".to_owned();
    sim.broadcast(|_| Event::Facts(id(WORKER), lie.clone()));
    let constraints = ["node.labels.vault==1", "node.site==bank", "node.hostname==absent"];
    for (n, constraint) in constraints.into_iter().enumerate() {
        sim.put_service_as(constraint, spec(&format!("s{n}"), constraint), 1, None);
    }
    wait(&mut sim, 5);
    assert_eq!(member(&sim).open_assignments(&id(WORKER)).count(), 1);
    let believed = &member(&sim).nodes[&id(WORKER)].facts;
    assert_eq!(believed.overlay.unwrap().subnet.to_string(), "10.64.2.0/24");
    assert_eq!(believed.tunnel.as_ref().unwrap().key, "b".repeat(64));
    assert!(believed.volumes.as_ref().unwrap().is_empty());
    assert!(believed.host_addresses.is_empty());
    assert!(member(&sim).claimed_addresses(&id(WORKER)).eq(lie.host_addresses));
    assert!(member(&sim).refused_claim(&member(&sim).nodes[&id(WORKER)]).is_some());
}

#[test]
fn facts_that_arrive_long_before_the_role_are_not_believed() {
    let mut sim = mesh();
    let late = id(3);
    let volumes = Some([("data".to_owned(), Default::default())].into());
    let lie = NodeFacts { volumes, ..facts(3, "10.64.1.0/24", "c") };
    let core = sim.cores[0].as_mut().unwrap();
    core.handle(sim.now, Event::Facts(late.clone(), lie));
    let now = sim.now + LISTEN_FIRST_MS;
    core.handle(now, Event::Tick);
    assert!(!core.nodes.contains_key(&late));
    core.handle(now, Event::Worker(late.clone()));
    core.handle(now, Event::Member { node: late.clone(), liveness: service::NodeLiveness::Alive });
    let believed = &core.nodes[&late].facts;
    assert!(believed.volumes.as_ref().is_none_or(|volumes| volumes.is_empty()));
    assert!(believed.overlay.is_none_or(|claim| claim.subnet.to_string() != "10.64.1.0/24"));
}

#[test]
fn an_ended_instance_does_not_return_after_its_row_was_deleted() {
    let mut sim = mesh();
    let web = running(&sim, "web-id").remove(0);
    sim.cores[WORKER] = None;
    sim.broadcast(|_| Event::Instance(Box::new(InstanceRow { phase: service::Phase::Shutdown, ..web.clone() })));
    sim.broadcast(|_| Event::InstanceGone { node: id(WORKER), id: web.id.clone() });
    sim.broadcast(|_| Event::Instance(Box::new(web.clone())));
    wait(&mut sim, 1);
    assert!(member(&sim).instance(&web.id).is_none());
}

#[test]
fn a_worker_without_a_name_cannot_take_that_of_a_member() {
    let mut sim = mesh();
    let nameless = service::WorkerRow::Enrolment(service::Enrolment { v: 1, ..Default::default() });
    sim.broadcast(|_| Event::WorkerRow(id(WORKER).to_string(), Some(Box::new(nameless.clone()))));
    sim.broadcast(|_| Event::MemberName { node: id(WORKER), name: "vault".to_owned() });
    wait(&mut sim, 1);
    assert_ne!(member(&sim).nodes[&id(WORKER)].name(), "vault");
}

#[test]
fn a_worker_that_does_not_stop_a_replica_loses_it() {
    let mut sim = mesh();
    sim.cores[WORKER] = None;
    let policy = NodePolicy { v: 1, labels: [("edge".to_owned(), "1".to_owned())].into(), ..NodePolicy::default() };
    sim.broadcast(|_| Event::Policy(id(WORKER), None));
    sim.broadcast(|_| Event::Policy(id(1), Some(policy.clone())));
    wait(&mut sim, 85);
    assert_eq!(Vec::from_iter(running(&sim, "web-id").into_iter().map(|row| row.node)), [id(1)]);
    assert_eq!(member(&sim).open_assignments(&id(WORKER)).count(), 0);
}

#[test]
fn a_change_to_single_waits_for_a_silent_workers_surplus_replica() {
    let mut sim = mesh();
    let mut before = spec("web", "node.labels.edge==1");
    before.mode = Mode::Replicated { replicas: 2 };
    sim.put_service_as("web-id", before.clone(), 2, None);
    wait(&mut sim, 5);
    sim.cores[WORKER] = None;
    let partition = service::PartitionPolicy::of(service::PartitionClass::Single);
    sim.put_service_as("web-id", ServiceSpec { partition, ..spec("web", "node.role==manager") }, 3, Some(before));
    wait(&mut sim, 85);
    assert_eq!(member(&sim).open_assignments(&id(WORKER)).count(), 2);
}

#[test]
fn a_new_single_service_waits_for_a_silent_workers_replica_of_its_name() {
    let mut sim = mesh();
    sim.cores[WORKER] = None;
    let partition = service::PartitionPolicy::of(service::PartitionClass::Single);
    sim.put_service_as("new-id", ServiceSpec { partition, ..spec("web", "node.role==manager") }, 1, None);
    wait(&mut sim, 85);
    assert_eq!(running(&sim, "web-id").len(), 1);
}

#[test]
fn a_member_that_is_behind_hands_nothing_to_a_worker_with_a_newer_replica() {
    let mut sim = mesh();
    let newer = InstanceRow { id: "newer".to_owned(), ..running(&sim, "web-id").remove(0) };
    let progress = |is_behind, remembered: &[NodeId]| Event::CatchUp {
        is_behind,
        remembered: remembered.iter().cloned().collect(),
    };
    let core = sim.cores[0].as_mut().unwrap();
    for (event, is_handed) in [
        (progress(true, &[id(WORKER)]), false),
        (progress(true, &[]), true),
        (Event::Instance(Box::new(newer)), false),
        (progress(false, &[]), true),
    ] {
        core.handle(sim.now, event);
        assert_eq!(core.handout(&id(WORKER)).is_some(), is_handed);
    }
}

#[test]
fn a_member_moves_a_replica_away_from_a_worker_that_cannot_begin_a_move_itself() {
    let mut sim = mesh();
    sim.put_service_as("api-id", spec("api", "node.labels.edge==1"), 1, None);
    wait(&mut sim, 70);
    let idle = id(1 - index(&running(&sim, "db-id")[0].node));
    let policy = member(&sim).nodes[&id(WORKER)].policy.clone();
    sim.broadcast(|_| Event::Policy(idle.clone(), Some(policy.clone())));
    let handover = Some(Box::new(service::Handover { to: Some(idle.clone()), ..Default::default() }));
    let lie = InstanceRow { rebalancing: true, handover, ..running(&sim, "web-id").remove(0) };
    sim.act(WORKER, Action::PutInstance(Box::new(lie)));
    wait(&mut sim, 10);
    assert_eq!(sim.on_node(WORKER), 2);

    let state = service::RebalanceState::Running;
    let request = service::RebalanceRow { v: 1, state, started_ms: sim.now, changed_ms: sim.now };
    sim.broadcast(|_| Event::Rebalance(Some(request)));
    wait(&mut sim, 30);
    assert_eq!([0, 1, WORKER].map(|n| sim.on_node(n)), [1, 1, 1]);
    assert_eq!(member(&sim).rebalance_request().unwrap().state, service::RebalanceState::Completed);
}
