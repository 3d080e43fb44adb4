//! Asks the nodes for the counters of their containers and proxies.

use crate::calls;
use crate::fleet::Work;
use crate::operation::context::Context;
use crate::routes::edge::peers;
use futures::future::{join, join_all};
use p2p::mesh::{Error, Handler, Refusal};
use routes::demand::Demand;
use scheduler::autoscale::{Counters, Facts, ProxyCounters, Round};
use service::NodeId;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// A request is a JSON list of instance ids, and the response maps them to their [`Counters`].
const PROTOCOL: &str = "/shoal/counters/1";
/// The longest wait for a node. A later answer would distort the rates.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);

/// Registers the handler for the questions of other nodes.
pub(super) async fn serve(context: &Arc<Context>) -> Result<(), Error> {
    let weak = Arc::downgrade(context);
    let handler: Handler = Arc::new(move |_, bytes| {
        let context = weak.upgrade();
        Box::pin(async move {
            let context = context.ok_or_else(|| Refusal::new("the node is shutting down"))?;
            Ok(serde_json::to_vec(&read(&context, calls::read(&bytes)?).await)?)
        })
    });
    context.mesh.serve(PROTOCOL, handler).await
}

/// Measures `services` with at most two questions for each node.
pub(super) async fn all(context: &Context, services: &BTreeMap<String, Facts>) -> BTreeMap<String, Round> {
    let mut instances: BTreeMap<&NodeId, BTreeSet<String>> = BTreeMap::new();
    let mut routed: BTreeMap<&NodeId, BTreeSet<String>> = BTreeMap::new();
    for (name, facts) in services {
        for (id, node) in facts.measured() {
            instances.entry(node).or_default().insert(id.clone());
        }
        for node in facts.proxies.keys().filter(|_| facts.counts_requests()) {
            routed.entry(node).or_default().insert(name.clone());
        }
    }
    let containers = instances.into_iter().map(|(node, ids)| in_time(node, containers(context, node, ids)));
    let proxies = routed.into_iter().map(|(node, names)| {
        in_time(node, async {
            peers::ask::<Demand>(&context.mesh, &context.edge, node, peers::Ask::Demand(names)).await.ok()
        })
    });
    let (containers, proxies) = join(join_all(containers), join_all(proxies)).await;
    let containers: BTreeMap<_, _> = containers.into_iter().flatten().collect();
    let round = |(name, facts): (&String, &Facts)| {
        // Only its own node speaks for an instance.
        let instances = facts.measured().filter_map(|(id, node)| Some((id.clone(), *containers.get(node)?.get(id)?)));
        let proxies = proxies.iter().flatten().map(|(node, demand)| (node.clone(), of_service(demand, name)));
        (name.clone(), Round { instances: instances.collect(), proxies: proxies.collect() })
    };
    services.iter().map(round).collect()
}

async fn in_time<T>(node: &NodeId, answer: impl Future<Output = Option<T>>) -> Option<(NodeId, T)> {
    Some((node.clone(), tokio::time::timeout(ANSWER_WITHIN, answer).await.ok()??))
}

fn of_service(demand: &Demand, service: &str) -> ProxyCounters {
    let (requests, open) = demand.services.get(service).map_or((0, 0), |own| (own.requests, own.open));
    ProxyCounters { pid: demand.pid, requests, open }
}

async fn containers(context: &Context, node: &NodeId, ids: BTreeSet<String>) -> Option<BTreeMap<String, Counters>> {
    let peer = node.parse::<p2p::NodeId>().ok()?;
    if peer == context.id() {
        return Some(read(context, ids).await);
    }
    calls::call(&context.mesh, peer, PROTOCOL, &ids).await.ok()
}

/// Reads the cgroups of local instances. It omits those that it cannot read.
async fn read(context: &Context, ids: BTreeSet<String>) -> BTreeMap<String, Counters> {
    let containers: Vec<_> = ids.into_iter().filter_map(|id| Some((context.worker.container(&id)?, id))).collect();
    let work = move |host: &observe::Host| {
        let read = |(container, id): (String, String)| {
            let reading = host.engine().reading(&host.engine().load(&container).ok()?);
            let memory = &reading.counters.memory;
            let cache = ["total_inactive_file", "inactive_file"].iter().find_map(|key| memory.details.get(*key));
            let memory_bytes = memory.usage.saturating_sub(cache.copied().unwrap_or(0));
            reading.has_cgroup.then_some((id, Counters { cpu_ns: reading.counters.cpu.total_ns, memory_bytes }))
        };
        Ok(containers.into_iter().filter_map(read).collect())
    };
    context.fleet.blocking(Work::Read, work).await.unwrap_or_default()
}
