//! Asks the nodes for the counters of their containers and proxies, and evaluates expressions.

use crate::Context;
use access::Role;
use base::peers::{Channel, Handlers};
use cluster::catalog::rights_of_container;
use fleet::scope::Scope;
use fleet::{Work, now_ms};
use futures::StreamExt;
use futures::future::{join_all, join3};
use p2p::mesh::Error;
use promql::{Query, Range, Value};
use routes::demand::Demand;
use scheduler::autoscale::{Counters, Facts, ProxyCounters, QueryResult, Round};
use scheduler::core::Core;
use service::NodeId;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use traffic::routes::edge::peers;

base::peer_calls! {
    /// Returns the counters of the instances with these ids.
    struct ReadCounters { ids: BTreeSet<String> }
        -> BTreeMap<String, Counters>, on Channel::among_members("counters").also_to_workers();
}

/// The longest wait for a node. A later answer would distort the rates.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);
/// The longest wait for a PromQL expression, which delays the other expressions of its project.
const QUERY_WITHIN: Duration = Duration::from_secs(10);
/// Maximum number of a project's expressions in progress. Each holds its samples in memory.
const QUERIES_AT_ONCE: usize = 4;

/// Registers the handler for the questions of other nodes.
pub(crate) async fn serve(context: &Arc<Context>) -> Result<(), Error> {
    let handlers = Handlers::<Arc<Context>>::default()
        .on(|context, _, ReadCounters { ids }| async move { Ok(read(&context, ids).await) });
    handlers.serve_weakly(&context.mesh, context).await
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
    let proxies = routed
        .into_iter()
        .map(|(node, names)| in_time(node, peers::demand(&context.mesh, &context.traffic.edge, node, names)));
    let (containers, proxies, queries) =
        join3(join_all(containers), join_all(proxies), queries(context, services)).await;
    let containers: BTreeMap<_, _> = containers.into_iter().flatten().collect();
    let round = |(name, facts): (&String, &Facts)| {
        // Only its own node speaks for an instance.
        let instances = facts.measured().filter_map(|(id, node)| Some((id.clone(), *containers.get(node)?.get(id)?)));
        let proxies = proxies.iter().flatten().map(|(node, demand)| (node.clone(), of_service(demand, name)));
        let query = queries.get(name).cloned();
        (name.clone(), Round { instances: instances.collect(), proxies: proxies.collect(), query })
    };
    services.iter().map(round).collect()
}

/// Evaluates the expressions of the services that have one.
async fn queries(context: &Context, services: &BTreeMap<String, Facts>) -> BTreeMap<String, QueryResult> {
    let mut all = Vec::new();
    for (name, facts) in services {
        let Some(text) = facts.settings.query.clone() else { continue };
        all.push(async move {
            let result = tokio::time::timeout(QUERY_WITHIN, evaluate(context, name, text)).await;
            let result = result.unwrap_or_else(|_| Err(format!("it takes more than {QUERY_WITHIN:?}")));
            (name.clone(), result.unwrap_or_else(|error| QueryResult { values: Err(error), silent: Vec::new() }))
        });
    }
    futures::stream::iter(all).buffer_unordered(QUERIES_AT_ONCE).collect().await
}

async fn evaluate(context: &Context, service: &str, text: String) -> Result<QueryResult, String> {
    let service = service.to_owned();
    let owner = move |core: &Core, _| {
        let spec = &core.service(&service)?.0.spec;
        Some((rights_of_container(spec.project(), Role::Reader), Vec::from_iter(spec.project_id().map(str::to_owned))))
    };
    let (rights, ids) = context.handle.query(owner).await.flatten().unwrap_or_default();
    let scope =
        Scope::of(&rights, ids).map_err(|_| "the id of its project is unknown; deploy the service again".to_owned())?;
    let query = host::spawn_blocking(move || text.parse::<Query>()).await.map_err(|error| error.to_string())?;
    let query = query.map_err(|error| error.to_string())?;
    let outcome = context.fleet.promql(&scope, &query, Range::instant(now_ms())).await;
    let outcome = outcome.map_err(|problem| problem.detail)?;
    let values = match outcome.answer.value {
        Value::Scalar(value) => Ok(vec![value]),
        Value::Vector(series) => Ok(series.into_iter().map(|(_, value)| value).collect()),
        Value::Matrix(_) | Value::String(_) => Err("its result is not a number".to_owned()),
    };
    // No service may shrink because a node has left out a project.
    let silent =
        outcome.silent.into_iter().chain(outcome.omitted.into_iter().filter_map(|omission| omission.node)).collect();
    Ok(QueryResult { values, silent })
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
    base::peers::call(&context.mesh, peer, &ReadCounters { ids }).await.ok()
}

/// Reads the cgroups of local instances. It omits those that it cannot read.
async fn read(context: &Context, ids: BTreeSet<String>) -> BTreeMap<String, Counters> {
    let containers: Vec<_> =
        ids.into_iter().filter_map(|id| Some((context.replicas.runner.container(&id)?, id))).collect();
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
