//! Benchmarks the scheduler's placement of containers on nodes. It measures placements per CPU
//! second, and how often a node rejects a placement because the scheduler's capacity data was
//! stale.

use std::collections::{BTreeMap, BTreeSet};

use container::Amount;
use p2p::node::Rng;
use scheduler::place::{Placer, Used, check_resources};
use service::{Node, NodeFacts, NodeId, Service, ServiceSpec};

use super::figures::{cpu_seconds, figure};

/// Number of service instances that fit into the memory of each simulated host.
const CAPACITY: u64 = 10;
const INSTANCE: u64 = 1 << 30;
/// Number of schedulers that place instances concurrently. They all use the same snapshot of node
/// usage, which is refreshed once per second.
const STEWARDS: u64 = 50;
/// Simulated duration in seconds.
const SECONDS: u64 = 40;

fn nodes(count: usize) -> Vec<Node> {
    let node = |n: usize| Node {
        id: format!("{n:016x}").into(),
        facts: NodeFacts {
            v: 1,
            name: format!("n{n}"),
            capacity: Amount { cpu_nanos: 64_000_000_000, memory_bytes: CAPACITY * INSTANCE, pids: 0 },
            ..NodeFacts::default()
        },
        ..Node::default()
    };
    (0..count).map(node).collect()
}

fn service(name: &str) -> Service {
    let mut spec = ServiceSpec::new(name, "a:1");
    spec.template.container.resources.reservations.memory_bytes = INSTANCE;
    spec.accept().expect("a plain service")
}

/// Runs both benchmarks with `count` nodes and prints the results.
pub fn all(count: usize) {
    let nodes = nodes(count);
    let web = service("web");
    let nobody = BTreeSet::new();
    let nothing = BTreeMap::new();
    let mut placer = Placer::new(&web, "web", nodes.iter(), &nothing, &nobody);
    let began = cpu_seconds();
    let mut placed = 0u32;
    while placer.place().is_ok() {
        placed += 1;
    }
    let took = (cpu_seconds() - began).max(0.001);
    let name = format!("g9_placements_a_cpu_second_{count}");
    figure(&name, f64::from(placed) / took, Some(("nomad-published", 3_750.0)), 30_000.0, false);
    let refused = refusals(&nodes, &web);
    figure(&format!("g10_refusals_a_placement_{count}"), refused, Some(("arg-max", 1.0)), 0.02, true);
}

/// Returns how often, on average, an instance is rejected by a full host before it is placed. The
/// hosts stay 90 % full, because one instance exits for each one placed. The schedulers see updated
/// usage only once per second.
fn refusals(nodes: &[Node], web: &Service) -> f64 {
    let mut chance = Rng(7);
    let mut used: BTreeMap<NodeId, Used> = nodes.iter().map(|node| (node.id.clone(), Used::default())).collect();
    let mut running: Vec<usize> = Vec::new();
    let change = |used: &mut BTreeMap<NodeId, Used>, node: &Node, more: bool| {
        let amount = &mut used.get_mut(&node.id).expect("every node is there").amount.memory_bytes;
        *amount = if more { *amount + INSTANCE } else { *amount - INSTANCE };
    };
    while running.len() as u64 * 10 < nodes.len() as u64 * CAPACITY * 9 {
        let at = chance.index(nodes.len());
        if used[&nodes[at].id].amount.memory_bytes < CAPACITY * INSTANCE {
            change(&mut used, &nodes[at], true);
            running.push(at);
        }
    }
    let mut refused = 0u32;
    let mut wanted = 0u32;
    for second in 0..SECONDS {
        let view = used.clone();
        for steward in 0..STEWARDS {
            let ended = running.swap_remove(chance.index(running.len()));
            change(&mut used, &nodes[ended], false);
            let nobody = BTreeSet::new();
            let mut placer = Placer::new(web, &format!("{second}-{steward}"), nodes.iter(), &view, &nobody);
            wanted += 1;
            while let Ok(chosen) = placer.place() {
                let at = nodes.iter().position(|node| node.id == chosen).expect("one of them");
                if check_resources(web, "web", &nodes[at], &used[&chosen]).is_ok() {
                    change(&mut used, &nodes[at], true);
                    running.push(at);
                    break;
                }
                refused += 1;
            }
        }
    }
    f64::from(refused) / f64::from(wanted)
}
