//! Tests that the incremental bookkeeping agrees with a full pass, and the spread of many services.

use super::*;
use service::{OverlayFacts, Port, PortMode, image_key};

impl Sim {
    fn change_facts(&mut self, n: usize, change: impl Fn(&mut NodeFacts)) {
        self.run(0);
        let mut facts = self.cores[0].as_ref().unwrap().nodes[&id(n)].facts.clone();
        change(&mut facts);
        self.broadcast(|_| Event::Facts(id(n), facts.clone()));
    }

    /// Creates services with one replica each, with a pause after each.
    fn deploy_many(&mut self, numbers: std::ops::Range<u32>, pause_ms: Option<Ms>) {
        for name in numbers.map(|number| format!("s{number:03}")) {
            self.put_service_as(&name, ServiceSpec { name: name.clone(), ..spec("a:1", 1) }, 1, None);
            pause_ms.into_iter().for_each(|ms| self.run(ms));
        }
    }

    /// Asserts that a pass over all services finds no work that the events and timers have missed.
    fn check_full_pass(&mut self, context: &str) {
        for n in 0..self.cores.len() {
            let Some(core) = &mut self.cores[n] else { continue };
            core.handle(self.now, Event::Tick);
            core.all_dirty();
            // Some waits poll once a second, or every five if no node fits.
            core.steward.dirty.retain(|name| core.steward.watches.get(name).is_none_or(|watch| watch.no_fit.is_none()));
            // A service with an open request is evaluated again when that request ends.
            core.steward.dirty.retain(|name| core.usage.pending.values().all(|pending| pending.service != *name));
            let state = (core.steward.watches.clone(), core.rollouts.clone(), core.instances.clone());
            if core.duties.wakes.next().is_some_and(|at| at <= self.now + 1_000) {
                core.duties.dirty.clear();
            }
            for action in std::iter::from_fn(|| core.poll_action()).collect::<Vec<_>>() {
                let is_repeated = matches!(action, Action::Release(..));
                assert!(is_repeated, "{context}: node{n} has missed {action:?} at {} in {state:#?}", self.now);
                self.act(n, action);
            }
        }
    }
}

/// Asserts that the totals equal those of a count from scratch.
pub(super) fn check_totals(core: &Core) {
    let mut counted: BTreeMap<_, _> =
        core.nodes.keys().map(|node| (node.clone(), core.usage.count_used(&core.cluster, node))).collect();
    counted.retain(|_, used| *used != Used::default());
    let kept = core.usage.used.iter().filter(|(node, _)| core.nodes.contains_key(*node));
    assert_eq!(kept.map(|(node, used)| (node.clone(), used.clone())).collect::<BTreeMap<_, _>>(), counted);
}

fn random_spec(name: &str, below: &mut impl FnMut(usize) -> usize) -> ServiceSpec {
    let image = ["a:1", "a:1", "a:2", "crash", "unready"][below(5)];
    let mut spec = ServiceSpec { name: name.to_owned(), ..spec(image, [0, 1, 1, 2, 4][below(5)]) };
    spec.template.container.resources.reservations.memory_bytes = [0, 1 << 20, 1 << 30][below(3)];
    spec.update.order = [UpdateOrder::StopFirst, UpdateOrder::StartFirst][below(2)];
    let mode = [PortMode::Ingress, PortMode::Ingress, PortMode::Host][below(3)];
    let port = Port { target: 80, published: [80, 81][below(2)], protocol: Default::default(), mode, host_ip: None };
    spec.ports.extend((below(2) == 0).then_some(port));
    spec
}

#[test]
fn a_full_pass_finds_nothing_after_random_events() {
    for seed in 0..40 {
        let mut rng = Rng::new(seed);
        let mut below = |count: usize| usize::try_from(rng.next_u64() % count as u64).unwrap();
        let mut sim = Sim::new(4, seed);
        sim.change_facts(0, |facts| facts.images.extend([image_key("a:1")]));
        for step in 0..60 {
            let name = format!("s{}", below(5));
            let node = 1 + below(3);
            let before = sim.cores[0].as_ref().unwrap().service(&name).map(|(row, _)| row.clone());
            match (below(20), before) {
                (0..=9, None) => sim.put_service_as(&format!("id{step}"), random_spec(&name, &mut below), 1, None),
                (0..=9, Some(row)) => {
                    sim.put_service_as(&row.id, random_spec(&name, &mut below), row.generation + 1, Some(row.spec));
                }
                (10..=11, _) => sim.broadcast(|_| Event::ServiceGone(name.clone())),
                (12..=14, _) => {
                    let availability = [Availability::Drain, Availability::Active][below(2)];
                    let policy = NodePolicy { availability, ..NodePolicy::default() };
                    sim.broadcast(|_| Event::Policy(id(node), Some(policy.clone())));
                }
                (15, _) => sim.kill(node),
                _ => {}
            }
            sim.run([30, 200, 1_100, 6_000, 40_000][below(5)]);
            let context = format!("seed {seed}, step {step}");
            for core in sim.cores.iter_mut().flatten() {
                core.cluster.now = sim.now;
                assert_eq!(core.conditions_of_round(), core.conditions(sim.now).0, "{context}");
            }
            if below(3) == 0 {
                sim.check_full_pass(&context);
            }
        }
    }
}

#[test]
#[should_panic(expected = "has missed")]
fn the_full_pass_notices_a_change_that_marks_no_service() {
    let mut sim = Sim::new(1, 1);
    sim.deploy_many(0..1, Some(5_000));
    sim.cores[0].as_mut().unwrap().cluster.services.clear();
    sim.check_full_pass("");
}

#[test]
fn repeated_news_of_a_node_causes_no_work() {
    let mut sim = Sim::new(3, 1);
    sim.deploy_many(0..3, Some(60_000));
    let version = sim.cores[0].as_ref().unwrap().version();
    sim.broadcast(|_| Event::Member { node: id(1), liveness: NodeLiveness::Alive });
    sim.change_facts(1, |_| {});
    sim.run(1_000);
    assert_eq!(sim.cores[0].as_ref().unwrap().version(), version);
}

#[test]
fn four_hundred_services_spread_evenly_also_after_a_failover() {
    for pause_ms in [None, Some(3), Some(250)] {
        let mut sim = Sim::new(3, 1);
        sim.run(1_000);
        sim.deploy_many(0..400, pause_ms);
        sim.run(1_000);
        let counts = |sim: &Sim| [0, 1, 2].map(|n| sim.on_node(n));
        assert!(counts(&sim).iter().all(|count| *count <= 140), "{pause_ms:?}: {:?}", counts(&sim));
        assert_eq!(sim.count("a:1"), 400);
        sim.kill(2);
        sim.run(1_000);
        assert!(counts(&sim).iter().all(|count| *count <= 210), "{pause_ms:?}: {:?}", counts(&sim));
        assert_eq!(sim.count("a:1"), 400);
    }
}

#[test]
fn a_node_takes_no_more_replicas_than_its_subnet_holds() {
    let mut sim = Sim::new(1, 1);
    let subnet = "10.208.0.0/24".parse().unwrap();
    let overlay = OverlayFacts { subnet, underlay: [192, 0, 2, 1].into(), since_ms: 0 };
    sim.change_facts(0, |facts| facts.overlay = Some(overlay));
    sim.put_service(spec("a:1", 251), 1, None);
    sim.run(10_000);
    let reason = "0/1 nodes fit web: 1 have no free address (a node's subnet holds 250 replicas)";
    assert_eq!(sim.cores[0].as_ref().unwrap().no_fit("web").unwrap(), reason);
    assert!(sim.notes.iter().all(|note| note.message == reason), "{:?}", sim.notes);
    let mut on_host = ServiceSpec { name: "agent".to_owned(), ..spec("a:1", 1) };
    on_host.template.container.networks = vec![container::NetworkRef::Host];
    sim.put_service_as("agent", on_host, 1, None);
    sim.run(10_000);
    assert_eq!(sim.count("a:1"), 251);
}

#[test]
fn one_project_leaves_the_last_addresses_to_others() {
    let mut sim = Sim::new(1, 1);
    let subnet = "10.208.0.0/27".parse().unwrap();
    let overlay = OverlayFacts { subnet, underlay: [192, 0, 2, 1].into(), since_ms: 0 };
    sim.change_facts(0, |facts| facts.overlay = Some(overlay));
    for (project, name, replicas, total) in
        [("shop", "shop_a", 26, 23), ("shop", "shop_b", 1, 23), ("shops", "shops_a", 2, 25)]
    {
        let mut own = ServiceSpec { name: name.to_owned(), ..spec("a:1", replicas) };
        own.template.container.labels.insert(service::PROJECT_LABEL.to_owned(), project.to_owned());
        sim.put_service_as(name, own, 1, None);
        sim.run(10_000);
        assert_eq!(sim.count("a:1"), total, "{name}");
    }
    let reason = "0/1 nodes fit shop_b: 1 keep their last 3 addresses for other projects";
    assert_eq!(sim.cores[0].as_ref().unwrap().no_fit("shop_b").unwrap(), reason);
}

#[test]
fn a_large_deploy_does_not_delay_a_failover() {
    let mut sim = Sim::new(2, 1);
    sim.put_service(spec("a:1", 2), 1, None);
    sim.run(5_000);
    sim.kill(1);
    sim.run(400);
    // From here on, no request is answered.
    let core = sim.cores[0].as_mut().unwrap();
    let mut deploy = core.service("web").unwrap().0.clone();
    deploy.id = "other".to_owned();
    deploy.spec = ServiceSpec { name: "large".to_owned(), ..spec("a:1", 1_000) };
    core.handle(sim.now, Event::Service(Box::new(deploy)));
    while core.poll_action().is_some() {}
    assert_eq!(core.usage.pending.len(), PENDING_MAX);
    core.handle(sim.now + 200, Event::Tick);
    while core.poll_action().is_some() {}
    assert_eq!(core.usage.pending.values().filter(|pending| pending.service == "web").count(), 1);
    assert_eq!(core.usage.pending.len(), PENDING_MAX + 1);
}

#[test]
fn a_project_leaves_requests_to_other_projects_and_to_operators() {
    let mut sim = Sim::new(1, 1);
    sim.put_service(spec("a:1", 1), 1, None);
    sim.run(5_000);
    // From here on, no request is answered.
    let core = sim.cores[0].as_mut().unwrap();
    for (name, project, requests) in [("a_1", "a", 112), ("a_2", "a", 0), ("b_1", "b", 56), ("own", "", 88)] {
        let mut deploy = core.service("web").unwrap().0.clone();
        deploy.id = name.to_owned();
        deploy.spec = ServiceSpec { name: name.to_owned(), ..spec("a:1", 1_000) };
        deploy.spec.template.container.labels.insert(service::PROJECT_LABEL.to_owned(), project.to_owned());
        core.handle(sim.now, Event::Service(Box::new(deploy)));
        while core.poll_action().is_some() {}
        assert_eq!(core.usage.pending.values().filter(|pending| pending.service == name).count(), requests, "{name}");
    }
}
