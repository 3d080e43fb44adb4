//! Checks that every node keeps routing to running containers while a network partition heals.

use p2p::node::Rng;
use scheduler::discovery::table;

use super::{Fault, Profile, STEP_MS, Services};

/// Duration of the partition: long enough for both sides to replace the missing replicas.
const CUT_MS: u64 = 20_000;
/// Time after the partition heals during which the routes are checked.
const OBSERVE_MS: u64 = 25_000;
const REPLICAS: u32 = 4;

impl Services {
    /// Checks that every node's routing table has at least one backend for the service, and that
    /// each backend is a running container (invariant S11).
    ///
    /// # Errors
    /// Returns a description of the violation.
    pub fn every_request_finds_a_container(&self, name: &str) -> Result<(), String> {
        for (at, worker) in self.workers.iter().enumerate() {
            let Some(core) = worker.core.as_ref().filter(|core| core.settled()) else { continue };
            let nodes = core.nodes().map(|node| (node.id.clone(), node)).collect();
            let routes = table::build(core.services().map(|(row, _)| row), core.instances(), &nodes);
            let backends = routes.services.get(name).map(Vec::as_slice).unwrap_or_default();
            for backend in backends {
                let host =
                    self.world.machines.iter().position(|machine| service::NodeId::new(machine.id) == backend.node);
                let container = host.and_then(|host| self.workers[host].containers.get(&backend.instance));
                if !container.is_some_and(|container| container.running) {
                    return Err(format!("S11: n{at} routes {name} to {host:?}, where it does not run"));
                }
            }
            if backends.is_empty() {
                return Err(format!("S11: n{at} routes {name} to no container"));
            }
        }
        Ok(())
    }
}

/// Partitions a mesh at random, heals it, and then checks every node's routes after each step.
///
/// # Errors
/// Returns the violated invariant.
pub fn healed(seed: u64, count: usize) -> Result<(), String> {
    let mut rng = Rng(seed ^ 0x4ea1);
    let mut services = Services::new(seed, count, Profile::LAN, None);
    services.run(4_000);
    services.put_service(rng.index(count), "web", REPLICAS, 64 << 20);
    services.run(10_000);
    services.every_request_finds_a_container("web")?;
    let side = 1 + rng.index(count - 1);
    services.fault(&Fault::Halve((0..side).collect()));
    services.run(CUT_MS);
    services.fault(&Fault::Heal);
    let healed_at = services.world.now_ms();
    while services.world.now_ms() < healed_at + OBSERVE_MS {
        services.run(STEP_MS);
        let late = services.world.now_ms() - healed_at;
        services
            .every_request_finds_a_container("web")
            .map_err(|broken| format!("{broken} ({late} ms after the heal, {side} of {count} had been cut off)"))?;
    }
    services.nothing_runs_twice("web", REPLICAS)
}
