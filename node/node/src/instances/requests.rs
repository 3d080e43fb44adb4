//! The requests between the schedulers of two nodes: run or stop an instance, read its log, and
//! report used ports.

use crate::calls::{self, CallError};
use crate::host::listening::{self, Held};
use crate::instances::worker::Worker;
use crate::request_slots::{CallSlot, RequestSlots};
use crate::{Handle, Input};
use container::HostPort;
use p2p::Mesh;
use p2p::mesh::Error;
use scheduler::core::RESERVE_MS_MAX;
use scheduler::workload::{LABEL_INSTANCE, LogPart, LogQuery};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use service::{Answer, LIST_MAX, NodeId, Release, Reserve};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;

/// The protocol between schedulers. A request is an [`Ask`] as JSON, and the response is JSON too,
/// such as an [`Answer`] or a [`LogPart`].
pub const PROTOCOL: &str = "/shoal/scheduler/1";
/// Timeout for asking a node which host ports are in use. It is short because a user is waiting and
/// the result is only a warning.
const HELD_WITHIN: Duration = Duration::from_secs(3);
/// The longest wait for the caller's share before that question. Other admissions wait meanwhile.
const HELD_SLOT_WITHIN: Duration = Duration::from_secs(1);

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
        /// The log position at which to resume.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        after: Option<String>,
    },
    /// A notification that an image was pushed to a registry.
    Pushed {
        /// The repository name, without the registry host.
        repository: String,
    },
    /// Report which of these ports are in use by host processes.
    Held { ports: Vec<HostPort> },
    /// Report which of these ports the host's firewall blocks, or cannot protect.
    Firewall {
        ports: Vec<HostPort>,
        /// True if the proxy listens on the ports, and false if they are published.
        #[serde(default)]
        is_proxy: bool,
    },
}

/// Registers the handler for scheduler requests from other nodes.
pub(crate) async fn serve(
    mesh: &Mesh,
    handle: &Handle,
    worker: &Worker,
    pushes: &Arc<crate::images::mirror::Pushes>,
) -> Result<(), Error> {
    let is_worker = crate::worker_calls::is_worker(mesh).await?;
    let shared = (handle.clone(), worker.clone(), Arc::clone(pushes));
    mesh.serve(
        PROTOCOL,
        Arc::new(move |_, bytes| {
            let (handle, worker, pushes) = shared.clone();
            Box::pin(async move {
                let ask: Ask = calls::read(&bytes)?;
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
                    Ask::Held { mut ports } => {
                        ports.truncate(LIST_MAX);
                        serde_json::to_vec(&held_here(&worker, ports).await)
                    }
                    Ask::Firewall { mut ports, is_proxy } => {
                        ports.truncate(LIST_MAX);
                        serde_json::to_vec(&advice_here(ports, is_proxy).await)
                    }
                    Ask::Logs { id, tail, since, times, after } => {
                        serde_json::to_vec(&worker.logs(&id, LogQuery { tail, since, times, after }).await?)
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
    let LogQuery { tail, since, times, after } = log_query;
    call(mesh, to, &Ask::Logs { id: id.to_owned(), tail, since, times, after }).await
}

/// Notifies a node that an image was pushed to a registry. Errors are ignored, because the node's
/// mirrors also check the registry periodically.
pub(crate) async fn notify_pushed(mesh: &Mesh, to: &NodeId, repository: &str) {
    let _ = call::<()>(mesh, to, &Ask::Pushed { repository: repository.to_owned() }).await;
}

/// Asks a node, possibly this one, which of `ports` are already in use by processes on its host.
/// Returns `None` if the node does not answer. Fails if the caller's share of the calls is in use,
/// because a member could otherwise skip the check at will.
pub(crate) async fn ask_held(
    mesh: &Mesh,
    worker: &Worker,
    to: &NodeId,
    ports: &[HostPort],
) -> Result<Option<Vec<Held>>, CallError> {
    if *to == NodeId::new(mesh.id()) {
        return Ok(Some(held_here(worker, ports.to_vec()).await));
    }
    ask_about_ports(mesh, to, Ask::Held { ports: ports.to_vec() }).await
}

/// Asks a node how its host's firewall treats `ports`. Returns `None` if it does not answer.
pub(crate) async fn ask_firewall(
    mesh: &Mesh,
    to: &NodeId,
    ports: Vec<HostPort>,
    is_proxy: bool,
) -> Option<Vec<network::Advice>> {
    if *to == NodeId::new(mesh.id()) {
        return Some(advice_here(ports, is_proxy).await);
    }
    ask_about_ports(mesh, to, Ask::Firewall { ports, is_proxy }).await.ok().flatten()
}

async fn advice_here(ports: Vec<HostPort>, is_proxy: bool) -> Vec<network::Advice> {
    let delivery = if is_proxy { network::host::Delivery::Local } else { network::host::Delivery::Forwarded };
    let ports = Vec::from_iter(ports.into_iter().map(|port| (port, delivery)));
    let find = move || Vec::from_iter(network::host::port_advice(ports));
    crate::spawn_blocking(find).await.unwrap_or_default()
}

async fn ask_about_ports<T: serde::de::DeserializeOwned>(
    mesh: &Mesh,
    to: &NodeId,
    ask: Ask,
) -> Result<Option<T>, CallError> {
    let peer = to.parse::<p2p::NodeId>()?;
    let slot = tokio::time::timeout(HELD_SLOT_WITHIN, CallSlot::take(format!("{peer}{PROTOCOL}"))).await;
    let slot = slot.ok().flatten().ok_or(CallError::Busy)?;
    // The call uses no share at the peer, where a member could make it wait until the timeout.
    let request = RequestSlots::default().hold(calls::call_in(slot, mesh, peer, PROTOCOL, &ask));
    Ok(tokio::time::timeout(HELD_WITHIN, request).await.ok().and_then(Result::ok))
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
    crate::spawn_blocking(find).await.unwrap_or_default()
}

async fn call<T: DeserializeOwned>(mesh: &Mesh, to: &NodeId, ask: &Ask) -> Result<T, CallError> {
    calls::call(mesh, to.parse()?, PROTOCOL, ask).await
}
