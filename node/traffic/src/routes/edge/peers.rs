//! Fetches the statistics and the access log of a node's proxy, from this node or another one.

use super::handle::Edge;
use super::{access_log, entry_points, proxy};
use base::peers::{Channel, Handlers, PeerCall};
use futures::future::BoxFuture;
use host::listening::Held;
use p2p::Mesh;
use p2p::mesh::{Error, Refusal};
use routes::control::Request;
use routes::demand::Demand;
use service::InstanceRow;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

pub(crate) use access_log::Part;

const CHANNEL: Channel = Channel::among_members("proxy").within(ANSWER_WITHIN);
/// The longest wait for one node, so that a dead node does not hold up the answers of the others.
const ANSWER_WITHIN: Duration = Duration::from_secs(5);

base::peer_calls! {
    /// Returns the statistics, if a proxy runs.
    pub(crate) struct ReadStats {} -> Option<routes::stats::Stats>, on CHANNEL;
    /// Returns the TCP ports that the proxy does not give up for a service, once they are known.
    struct KeptPorts {} -> Option<Vec<u16>>, on CHANNEL;
    /// Returns the proxy's demand for these services.
    struct ReadDemand { services: BTreeSet<String> } -> Demand, on CHANNEL;
    pub(crate) struct ReadLog { tail: usize, after: Option<String> } -> Part, on CHANNEL;
}

/// Registers the handler for the questions of other nodes.
pub(crate) async fn serve(mesh: &Mesh, edge: &Edge) -> Result<(), Error> {
    handlers().serve(mesh, edge.clone()).await
}

/// Asks a node, possibly this one. The error is a message for the user.
pub(crate) async fn ask<C: PeerCall>(mesh: &Mesh, edge: &Edge, node: &str, call: C) -> Result<C::Reply, String> {
    let peer = node.parse::<p2p::NodeId>().map_err(|error| error.to_string())?;
    handlers().call(mesh, edge, peer, &call).await.map_err(|refusal| refusal.reason)
}

/// Returns the demand for these services at the proxy of `node`, if it answers.
pub async fn demand(mesh: &Mesh, edge: &Edge, node: &str, services: BTreeSet<String>) -> Option<Demand> {
    ask(mesh, edge, node, ReadDemand { services }).await.ok()
}

/// Returns true if the proxy of `node` sends requests to the instance, or does not say so.
pub async fn is_used(mesh: &Mesh, edge: &Edge, node: &str, row: &InstanceRow) -> bool {
    let Some(demand) = demand(mesh, edge, node, [row.service.clone()].into()).await else {
        return edge.folder().is_some();
    };
    let has_address = |own: &routes::demand::ServiceDemand| row.addresses.iter().any(|ip| own.addresses.contains(ip));
    demand.is_provisional || demand.services.get(&row.service).is_some_and(has_address)
}

/// Removes the ports from `held` that the proxy of `node` gives up once a service publishes them.
pub async fn without_released(mesh: &Mesh, edge: &Edge, node: &str, mut held: Vec<Held>) -> Vec<Held> {
    let is_proxy = |held: &Held| held.program.starts_with("shoal-edge (");
    if held.iter().any(is_proxy)
        && let Ok(Some(kept)) = ask(mesh, edge, node, KeptPorts {}).await
    {
        held.retain(|held| {
            !is_proxy(held) || held.port.protocol == container::Protocol::Tcp && kept.contains(&held.port.port)
        });
    }
    held
}

fn folder(edge: &Edge) -> Result<PathBuf, Refusal> {
    Ok(edge.folder().ok_or_else(|| Refusal::new("this node cannot run a proxy"))?.to_owned())
}

fn has_no_routes(edge: &Edge) -> bool {
    edge.state().is_some_and(|state| state.plan.routes.is_empty())
}

fn handlers() -> Handlers<Edge> {
    Handlers::<Edge>::default()
        .on(|edge, _, ReadStats {}| async move {
            let folder = folder(&edge)?;
            Ok(if has_no_routes(&edge) { None } else { proxy::ask(&folder, Request::Stats).await? })
        })
        .on(|edge, _, ReadDemand { services }| async move {
            let folder = folder(&edge)?;
            let mut demand = Demand::default();
            if !has_no_routes(&edge) {
                demand = proxy::ask(&folder, Request::Demand(services.clone())).await?;
            }
            edge.add_signals(&services, &mut demand);
            Ok(demand)
        })
        .on(|edge, _, KeptPorts {}| async move {
            folder(&edge)?;
            Ok(edge.state().map(|state| entry_points::kept(&state.served.snapshot.entry_points, &state.plan.routes)))
        })
        .on(|edge, _, ReadLog { tail, after }| async move {
            let folder = folder(&edge)?;
            let read = host::spawn_blocking(move || access_log::read(&folder, tail, after.as_deref())).await;
            let part = read.unwrap_or_else(|error| Err(error.into()));
            part.map_err(|error| Refusal::new(format!("failed to read the access log: {error}")))
        })
}

impl fleet::ProxyStats for Edge {
    fn page<'a>(&'a self, mesh: &'a Mesh) -> BoxFuture<'a, Option<String>> {
        Box::pin(async move {
            let stats = ask(mesh, self, &mesh.id().to_string(), ReadStats {}).await.ok()??;
            Some(routes::stats::prometheus(&[stats]))
        })
    }
}
