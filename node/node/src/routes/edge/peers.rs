//! Fetches the statistics and the access log of a node's proxy, from this node or another one.

use super::handle::Edge;
use super::{access_log, entry_points, proxy};
use crate::calls;
use crate::host::listening::Held;
use p2p::Mesh;
use p2p::mesh::{Error, Refusal};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use service::InstanceRow;
use std::sync::Arc;
use std::time::Duration;

pub(crate) use access_log::Part;

/// A request is an [`Ask`] as JSON, and the response is JSON too. Every member may ask.
const PROTOCOL: &str = "/shoal/proxy/1";
/// The longest wait for one node, so that a dead node does not hold up the answers of the others.
pub(crate) const ANSWER_WITHIN: Duration = Duration::from_secs(5);

/// A question about a node's proxy.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Ask {
    /// Answered with the statistics, or with `null` if no proxy runs.
    Stats,
    /// Answered with the TCP ports that the proxy does not give up for a service.
    KeptPorts,
    /// Answered with the [`routes::demand::Demand`] for these services.
    Demand(std::collections::BTreeSet<String>),
    /// Answered with a [`Part`].
    Log { tail: usize, after: Option<String> },
}

/// Registers the handler for the questions of other nodes.
pub(crate) async fn serve(mesh: &Mesh, edge: &Edge) -> Result<(), Error> {
    let edge = edge.clone();
    let handler: p2p::mesh::Handler = Arc::new(move |_, bytes| {
        let edge = edge.clone();
        Box::pin(async move {
            let answer = answer(&edge, calls::read(&bytes)?).await.map_err(Refusal::new)?;
            Ok(serde_json::to_vec(&answer)?)
        })
    });
    mesh.serve(PROTOCOL, handler).await
}

/// Asks a node, possibly this one. The error is a message for the user.
pub(crate) async fn ask<T: DeserializeOwned>(mesh: &Mesh, edge: &Edge, node: &str, ask: Ask) -> Result<T, String> {
    let peer = node.parse::<p2p::NodeId>().map_err(|error| error.to_string())?;
    if peer == mesh.id() {
        return serde_json::from_value(answer(edge, ask).await?).map_err(|error| error.to_string());
    }
    let answer = tokio::time::timeout(ANSWER_WITHIN, calls::call(mesh, peer, PROTOCOL, &ask)).await;
    answer.unwrap_or(Err(calls::CallError::Late)).map_err(|error| error.to_string())
}

/// Returns true if the proxy of `node` sends requests to the instance, or does not say so.
pub(crate) async fn is_used(mesh: &Mesh, edge: &Edge, node: &str, row: &InstanceRow) -> bool {
    let question = Ask::Demand([row.service.clone()].into());
    let Ok(demand) = ask::<routes::demand::Demand>(mesh, edge, node, question).await else {
        return edge.folder().is_some();
    };
    let has_address = |own: &routes::demand::ServiceDemand| row.addresses.iter().any(|ip| own.addresses.contains(ip));
    demand.is_provisional || demand.services.get(&row.service).is_some_and(has_address)
}

/// Removes the ports from `held` that the proxy of `node` gives up once a service publishes them.
pub(crate) async fn without_released(mesh: &Mesh, edge: &Edge, node: &str, mut held: Vec<Held>) -> Vec<Held> {
    let is_proxy = |held: &Held| held.program.starts_with("shoal-edge (");
    if held.iter().any(is_proxy)
        && let Ok(kept) = ask::<Vec<u16>>(mesh, edge, node, Ask::KeptPorts).await
    {
        held.retain(|held| {
            !is_proxy(held) || held.port.protocol == container::Protocol::Tcp && kept.contains(&held.port.port)
        });
    }
    held
}

async fn answer(edge: &Edge, ask: Ask) -> Result<Value, String> {
    let folder = edge.folder().ok_or("this node cannot run a proxy")?.to_owned();
    match ask {
        Ask::Stats if edge.state().is_some_and(|state| state.plan.routes.is_empty()) => Ok(Value::Null),
        Ask::Stats => proxy::ask(&folder, routes::control::Request::Stats).await.map_err(|error| error.to_string()),
        Ask::Demand(services) => {
            let mut demand = routes::demand::Demand::default();
            if !edge.state().is_some_and(|state| state.plan.routes.is_empty()) {
                let request = routes::control::Request::Demand(services.clone());
                demand = proxy::ask(&folder, request).await.map_err(|error| error.to_string())?;
            }
            edge.add_signals(&services, &mut demand);
            Ok(serde_json::to_value(demand).expect("the value serializes to JSON"))
        }
        Ask::KeptPorts => Ok(edge
            .state()
            .map(|state| entry_points::kept(&state.served.snapshot.entry_points, &state.plan.routes))
            .into()),
        Ask::Log { tail, after } => {
            let read = crate::spawn_blocking(move || access_log::read(&folder, tail, after.as_deref())).await;
            let part = read.unwrap_or_else(|error| Err(error.into()));
            let part = part.map_err(|error| format!("failed to read the access log: {error}"))?;
            Ok(serde_json::to_value(part).expect("the value serializes to JSON"))
        }
    }
}
