//! Compares the prediction of a failure with the result of that failure in the simulation.

use super::homes::with_volume;
use super::*;
use crate::failure::{Failure, Impact, ImpactKind};
use service::{PartitionClass, PartitionPolicy};

pub(super) fn predict(sim: &Sim, lost: &[usize], lock_voters: &[usize]) -> Vec<Impact> {
    let failure = Failure {
        lost: lost.iter().map(|n| id(*n)).collect(),
        lock_voters: lock_voters.iter().map(|n| id(*n)).collect(),
        names_no_registry: |image| image.starts_with("localhost/"),
    };
    sim.cores[0].as_ref().unwrap().failure_impacts(&failure, sim.now)
}

/// Returns a settled mesh of 2 to 5 nodes, and its services. The image of each is its name.
fn generate(seed: u64) -> (Sim, Vec<String>) {
    let mut rng = Rng::new(seed);
    let mut below = |limit: u32| u32::try_from(rng.next_u64() % u64::from(limit)).unwrap();
    let nodes = 2 + below(4);
    let mut sim = Sim::new(nodes as usize, seed);
    let mut names = Vec::new();
    for number in 0..8 {
        let name = format!("s{number}");
        let mut spec = ServiceSpec { name: name.clone(), ..spec(&name, 1 + below(3)) };
        match (number, below(6)) {
            // Only these two compete for memory, so the order of the stewards does not matter.
            (0 | 1, _) => {
                spec.mode = Mode::Replicated { replicas: 1 + below(2 * nodes) };
                spec.priority = (10 * number).try_into().unwrap();
                spec.template.container.resources.reservations.memory_bytes = 1 << 30;
            }
            (_, 0) => spec.mode = Mode::Global,
            (_, 1) => spec.partition = PartitionPolicy::of(PartitionClass::Majority),
            (_, 2) => spec.placement.max_replicas_per_node = 1,
            (_, 3) => {
                spec.template.container.mounts = with_volume("", 1).template.container.mounts;
                spec.template.container.mounts[0].source.clone_from(&name);
            }
            _ => {}
        }
        if number > 1 && below(3) == 0 {
            spec.placement.constraints = vec![format!("node.site==dc{}", below(2))];
        }
        sim.put_service_as(&name, spec, 1, None);
        names.push(name);
    }
    sim.run(30_000);
    (sim, names)
}

#[test]
fn the_loss_of_each_host_and_site_ends_as_predicted() {
    let mut kinds = BTreeSet::new();
    for seed in 0..12 {
        let count = generate(seed).0.cores.len();
        let sites = (0..2).map(|site| (0..count).filter(|n| n % 2 == site).collect());
        for lost in (0..count).map(|n| vec![n]).chain(sites) {
            let (mut sim, names) = generate(seed);
            let impacts = predict(&sim, &lost, &[]);
            let before: Vec<usize> = names.iter().map(|name| sim.count(name)).collect();
            lost.iter().for_each(|n| sim.kill(*n));
            let survivors: Vec<usize> = names.iter().map(|name| sim.count(name)).collect();
            sim.run(60_000);
            for (at, name) in names.iter().enumerate() {
                let core = sim.cores.iter().flatten().next().unwrap();
                let is_global = core.service(name).unwrap().0.spec.mode == Mode::Global;
                let after = sim.count(name);
                let result = match after {
                    _ if before[at] == 0 => None,
                    0 => Some((ImpactKind::Down, 0)),
                    _ if survivors[at] == 0 => Some((ImpactKind::Interrupted, after)),
                    _ => (after < before[at] && !is_global).then_some((ImpactKind::Reduced, after)),
                };
                let predicted = impacts.iter().find(|impact| impact.subject.name == *name);
                let predicted = predicted.map(|impact| (impact.kind, impact.replicas));
                assert_eq!(predicted, result, "seed {seed}, {name} without {lost:?}: {impacts:#?}");
                kinds.extend(result.map(|(kind, _)| kind));
            }
        }
    }
    assert_eq!(kinds.len(), 3, "{kinds:?}");
}

#[test]
fn an_image_without_a_registry_is_lost_with_its_holders() {
    for (image, kind) in [("localhost/a:1", ImpactKind::Down), ("a:1", ImpactKind::Interrupted)] {
        let mut sim = Sim::new(2, 1);
        sim.put_service(spec(image, 1), 1, None);
        sim.run(10_000);
        let n = sim.running.keys().next().unwrap().0;
        let mut facts = sim.cores[0].as_ref().unwrap().nodes[&id(n)].facts.clone();
        facts.images.insert(service::image_key(image));
        sim.broadcast(|_| Event::Facts(id(n), facts.clone()));
        sim.run(1);
        assert_eq!(predict(&sim, &[n], &[])[0].kind, kind, "{image}");
    }
}

#[test]
fn a_standby_is_advised_only_if_the_service_can_have_one() {
    let mut pinned = with_volume("a:1", 1);
    pinned.placement.constraints = vec!["node.name==n1".to_owned()];
    let mut with_path = with_volume("a:1", 1);
    with_path.template.container.mounts[0].kind = container::MountKind::Bind;
    with_path.template.container.mounts[0].source = "/srv".to_owned();
    let cases = [(with_volume("a:1", 1), "--standby-max-loss 2m web"), (pinned, "constraints"), (with_path, "but")];
    for (spec, advice) in cases {
        let mut sim = Sim::new(2, 1);
        sim.put_service(spec, 1, None);
        sim.run(10_000);
        let remedy = predict(&sim, &[sim.running.keys().next().unwrap().0], &[]).remove(0).remedy.unwrap();
        assert!(remedy.contains(advice), "{remedy}");
    }
}

#[test]
fn workers_start_no_replica_without_a_member() {
    let mut sim = Sim::new(2, 1);
    let mut desired = spec("a:1", 1);
    desired.placement.constraints = vec!["node.name==n0".to_owned()];
    sim.put_service(desired, 1, None);
    sim.run(10_000);
    sim.broadcast(|_| Event::Worker(id(1)));
    sim.run(1);
    assert!(predict(&sim, &[0], &[])[0].cause.contains("no member"));
}
