//! The requests between the schedulers of two nodes: run or stop an instance, read its log, and
//! report used ports.

use crate::calls::{self, CallError};
use crate::host::listening::{self, Held};
use crate::instances::worker::Worker;
use crate::{Handle, Input};
use client::view::BY_TIME;
use container::{HostPort, Protocol};
use p2p::Mesh;
use p2p::membership::Role;
use p2p::mesh::{Error, Refusal};
use scheduler::core::RESERVE_MS_MAX;
use scheduler::workload::{LABEL_INSTANCE, LogPart, LogQuery};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use service::{Answer, LIST_MAX, NodeId, Release, Reserve};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;

/// The protocol between schedulers. A request is an [`Ask`] as JSON, and the response is JSON too,
/// such as an [`Answer`] or log lines.
pub const PROTOCOL: &str = "/shoal/scheduler/1";
/// Timeout for asking a node which host ports are in use. It is short because a user is waiting and
/// the result is only a warning.
const HELD_WITHIN: Duration = Duration::from_secs(3);

/// The time for which a worker waits for the rows of a reservation.
const HANDED_WITHIN: Duration = Duration::from_millis(RESERVE_MS_MAX - 1_000);

/// A request from one node's scheduler to another's.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Ask {
    /// Run an instance.
    Reserve(Box<Reserve>),
    /// Stop an instance.
    Release(Release),
    /// Return an instance's log.
    Logs {
        /// The instance id.
        id: String,
        /// Maximum number of lines, counted from the end.
        tail: usize,
        /// Skip lines before this time, in nanoseconds since 1970.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        since: Option<u64>,
        /// Prefix each line with its timestamp and a space.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        times: bool,
        /// The log position at which to resume, or an empty string in the first request. Older
        /// versions omit this field, and expect a plain list of lines in response instead of a
        /// [`LogPart`].
        #[serde(default, skip_serializing_if = "Option::is_none")]
        after: Option<String>,
    },
    /// A notification that an image was pushed to a registry.
    Pushed {
        /// The repository name, without the registry host.
        repository: String,
    },
    /// Report which of these ports are in use by host processes.
    Held {
        /// Ports on all addresses of the host.
        ports: Vec<(u16, Protocol)>,
        /// Ports on one address. Release 0.2.0 ignores them.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        addressed: Vec<HostPort>,
    },
}

impl Ask {
    /// Returns true if a node with the read-only role may send this request. Only log requests are
    /// allowed. Even the query for used ports is denied, because it reveals which programs a host
    /// runs.
    fn is_for_readers(&self) -> bool {
        matches!(self, Self::Logs { .. })
    }
}

/// Registers the handler for scheduler requests from other nodes.
pub(crate) async fn serve(
    mesh: &Mesh,
    handle: &Handle,
    worker: &Worker,
    pushes: &Arc<crate::images::mirror::Pushes>,
) -> Result<(), Error> {
    let is_worker = crate::worker_calls::is_worker(mesh).await?;
    let shared = (handle.clone(), worker.clone(), mesh.clone(), Arc::clone(pushes));
    mesh.serve(
        PROTOCOL,
        Arc::new(move |peer, bytes| {
            let (handle, worker, mesh, pushes) = shared.clone();
            Box::pin(async move {
                let ask: Ask = calls::read(&bytes)?;
                if !ask.is_for_readers() && mesh.role(peer).await? < Role::Member {
                    return Err(Refusal::new(format!("node {peer} may only read")));
                }
                let answer = match ask {
                    Ask::Reserve(reserve) if is_worker && !has_rows(&handle, &reserve).await => {
                        serde_json::to_vec(&Answer::Refused("the worker has not got the service's rows".to_owned()))
                    }
                    Ask::Reserve(reserve) => serde_json::to_vec(&reserve_here(&handle, reserve).await),
                    Ask::Release(release) => serde_json::to_vec(&release_here(&handle, release).await),
                    Ask::Pushed { repository } => {
                        pushes.notify(&repository);
                        serde_json::to_vec(&())
                    }
                    Ask::Held { ports, addressed } => {
                        let ports = ports.into_iter().map(|(port, protocol)| HostPort::any(port, protocol));
                        serde_json::to_vec(&held_here(&worker, ports.chain(addressed).take(LIST_MAX).collect()).await)
                    }
                    Ask::Logs { id, tail, since, times, after } => {
                        let is_older = after.is_none();
                        let after = after.filter(|after| !after.is_empty());
                        let part = worker.logs(&id, LogQuery { tail, since, times, after }).await?;
                        if is_older { serde_json::to_vec(&part.lines) } else { serde_json::to_vec(&part) }
                    }
                };
                Ok(answer?)
            })
        }),
    )
    .await
}

/// Waits until a worker has been handed the rows of a reservation. Returns false if that takes so
/// long that the steward is about to give up.
async fn has_rows(handle: &Handle, reserve: &Reserve) -> bool {
    let reserve = Arc::new(reserve.clone());
    let mut versions = handle.version.subscribe();
    let arrived = async {
        loop {
            let reserve = Arc::clone(&reserve);
            if handle.query(move |core, _| core.has_rows_for(&reserve)).await != Some(false) {
                return;
            }
            let _ = versions.changed().await;
        }
    };
    tokio::time::timeout(HANDED_WITHIN, arrived).await.is_ok()
}

async fn reserve_here(handle: &Handle, reserve: Box<Reserve>) -> Answer {
    let (sender, receiver) = oneshot::channel();
    let _ = handle.inputs.send(Input::Reserve(reserve, sender)).await;
    receiver.await.unwrap_or_else(|_| Answer::Refused("the node is shutting down".to_owned()))
}

async fn release_here(handle: &Handle, release: Release) -> Answer {
    let (sender, receiver) = oneshot::channel();
    let _ = handle.inputs.send(Input::Release(release, sender)).await;
    receiver.await.unwrap_or_else(|_| Answer::Refused("the node is shutting down".to_owned()))
}

/// Asks a node, possibly this one, to run an instance. If the request fails, returns
/// `Answer::Refused` with the error message.
pub(crate) async fn ask_reserve(
    mesh: &Mesh,
    handle: &Handle,
    me: &NodeId,
    to: &NodeId,
    reserve: Box<Reserve>,
) -> Answer {
    if to == me {
        return reserve_here(handle, reserve).await;
    }
    // Cancel the request when the scheduler gives up on it and picks another node. Otherwise an
    // unreachable node could receive the request later and start a duplicate instance.
    let within = Duration::from_millis(RESERVE_MS_MAX);
    let ask = Ask::Reserve(reserve);
    let answer = tokio::time::timeout(within, call(mesh, to, &ask)).await;
    answer.unwrap_or(Err(CallError::Late)).unwrap_or_else(refused)
}

/// Asks a node, or this one, to stop an instance.
pub(crate) async fn ask_release(mesh: &Mesh, handle: &Handle, me: &NodeId, to: &NodeId, release: Release) -> Answer {
    if to == me {
        return release_here(handle, release).await;
    }
    call(mesh, to, &Ask::Release(release)).await.unwrap_or_else(refused)
}

/// Reports a failed request to the scheduler as if the other node had refused it.
fn refused(error: CallError) -> Answer {
    Answer::Refused(error.to_string())
}

/// Fetches an instance's log from its node.
pub(crate) async fn ask_logs(mesh: &Mesh, to: &NodeId, id: &str, log_query: LogQuery) -> Result<LogPart, CallError> {
    /// The response to a log request. Nodes that run an older version return only the lines,
    /// without a position to resume from.
    #[derive(Deserialize)]
    #[serde(untagged)]
    enum Answered {
        Part(LogPart),
        Lines(Vec<String>),
    }
    let LogQuery { tail, since, times, after } = log_query;
    // Older nodes do not support log positions, so the client passes a timestamp in `after` for
    // them. Send that timestamp as `since`.
    let since = after.as_ref().and_then(|after| after.strip_prefix(BY_TIME)?.parse().ok()).or(since);
    let ask = Ask::Logs { id: id.to_owned(), tail, since, times, after: Some(after.unwrap_or_default()) };
    match call(mesh, to, &ask).await? {
        Answered::Part(part) => Ok(part),
        Answered::Lines(lines) => Ok(LogPart { lines, ..LogPart::default() }),
    }
}

/// Notifies a node that an image was pushed to a registry. Errors are ignored, because the node's
/// mirrors also check the registry periodically.
pub(crate) async fn notify_pushed(mesh: &Mesh, to: &NodeId, repository: &str) {
    let _ = call::<()>(mesh, to, &Ask::Pushed { repository: repository.to_owned() }).await;
}

/// Asks a node, possibly this one, which of `ports` are already in use by processes on its host.
/// Returns an empty list if the request fails.
pub(crate) async fn ask_held(mesh: &Mesh, worker: &Worker, to: &NodeId, ports: &[HostPort]) -> Vec<Held> {
    if *to == NodeId::new(mesh.id()) {
        return held_here(worker, ports.to_vec()).await;
    }
    let (addressed, ports): (Vec<HostPort>, Vec<HostPort>) = ports.iter().partition(|port| port.address.is_some());
    let ask = Ask::Held { ports: ports.iter().map(|port| (port.port, port.protocol)).collect(), addressed };
    let answer = tokio::time::timeout(HELD_WITHIN, call(mesh, to, &ask)).await;
    answer.ok().and_then(Result::ok).unwrap_or_default()
}

async fn held_here(worker: &Worker, ports: Vec<HostPort>) -> Vec<Held> {
    let engine = worker.engine();
    let find = move || {
        let mut held = listening::unavailable(&ports, &[]);
        for container in
            engine.running().unwrap_or_default().iter().filter(|own| !own.labels.contains_key(LABEL_INSTANCE))
        {
            for port in ports.iter().filter(|port| container.published.iter().any(|own| own.overlaps(port))) {
                held.retain(|other| other.port != *port);
                held.push(Held { port: *port, program: format!("container {}", container.name), is_published: true });
            }
        }
        held
    };
    tokio::task::spawn_blocking(find).await.unwrap_or_default()
}

async fn call<T: DeserializeOwned>(mesh: &Mesh, to: &NodeId, ask: &Ask) -> Result<T, CallError> {
    calls::call(mesh, to.parse()?, PROTOCOL, ask).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn readers_cannot_query_host_ports() {
        let logs = Ask::Logs { id: String::new(), tail: 1, since: None, times: false, after: None };
        assert!(logs.is_for_readers());
        assert!(!Ask::Held { ports: vec![(22, Protocol::Tcp)], addressed: Vec::new() }.is_for_readers());
    }
}
