//! The requests between the schedulers of two nodes: run or stop an instance, read its log, and
//! report used ports.

use crate::handle::{Handle, Input};
use base::peers::{self, CallError, Channel, PeerCall};
use container::HostPort;
use host::listening::Held;
use p2p::Mesh;
use scheduler::core::RESERVE_MS_MAX;
use scheduler::workload::{LogPart, LogQuery};
use serve::limiter::Party;
use service::{Answer, NodeId, Release, Reserve};
use std::time::Duration;
use tokio::sync::oneshot;

const CHANNEL: Channel = Channel::among_members("scheduler").also_to_workers();
/// Timeout for asking a node which host ports are in use. It is short because a user is waiting and
/// the result is only a warning.
const HELD_WITHIN: Duration = Duration::from_secs(3);
/// The longest wait for the caller's share before that question. Other admissions wait meanwhile.
const HELD_SLOT_WITHIN: Duration = Duration::from_secs(1);

base::peer_calls! {
    /// Runs an instance. The call ends when the scheduler gives up on it and picks another node.
    /// Otherwise an unreachable node could receive it later and start a duplicate instance.
    #[derive(Debug)]
    pub struct Run { reserve: Box<Reserve> } -> Answer, on CHANNEL.within(Duration::from_millis(RESERVE_MS_MAX));
    /// Stops an instance.
    #[derive(Debug)]
    pub struct Stop { release: Release } -> Answer, on CHANNEL;
    /// Returns the log of the instance `id`. The other fields are those of [`LogQuery`].
    #[derive(Debug, PartialEq)]
    pub struct Logs {
        id: String,
        tail: usize,
        since: Option<u64>,
        #[serde(default)]
        times: bool,
        after: Option<String>,
    } -> LogPart, on CHANNEL;
    /// Announces a push to a repository, which is named without the host of its registry.
    #[derive(Debug, PartialEq)]
    pub struct Pushed { repository: String } -> (), on CHANNEL;
    /// Reports which of these ports are in use by host processes.
    #[derive(Debug, PartialEq)]
    pub struct HeldPorts { ports: Vec<HostPort> } -> Vec<Held>, on CHANNEL.within(HELD_WITHIN);
    /// Reports which of these ports the host's firewall blocks, or cannot protect. The proxy
    /// listens on them if `is_proxy` is set, and otherwise they are published.
    #[derive(Debug, PartialEq)]
    pub struct Firewall { ports: Vec<HostPort>, is_proxy: bool }
        -> Vec<network::Advice>, on CHANNEL.within(HELD_WITHIN);
}

/// Asks this node's scheduler to run an instance.
pub async fn reserve_here(handle: &Handle, reserve: Box<Reserve>) -> Answer {
    let (sender, receiver) = oneshot::channel();
    let _ = handle.inputs.send(Input::Reserve(reserve, sender)).await;
    receiver.await.unwrap_or_else(|_| Answer::Refused("the node is shutting down".to_owned()))
}

/// Asks this node's scheduler to stop an instance.
pub async fn release_here(handle: &Handle, release: Release) -> Answer {
    let (sender, receiver) = oneshot::channel();
    let _ = handle.inputs.send(Input::Release(release, sender)).await;
    receiver.await.unwrap_or_else(|_| Answer::Refused("the node is shutting down".to_owned()))
}

/// Asks a node, possibly this one, to run an instance. If the request fails, returns
/// `Answer::Refused` with the error message.
pub async fn ask_reserve(mesh: &Mesh, handle: &Handle, me: &NodeId, to: &NodeId, reserve: Box<Reserve>) -> Answer {
    if to == me {
        return reserve_here(handle, reserve).await;
    }
    call(mesh, to, &Run { reserve }).await.unwrap_or_else(refused)
}

/// Asks a node, or this one, to stop an instance.
pub async fn ask_release(mesh: &Mesh, handle: &Handle, me: &NodeId, to: &NodeId, release: Release) -> Answer {
    if to == me {
        return release_here(handle, release).await;
    }
    call(mesh, to, &Stop { release }).await.unwrap_or_else(refused)
}

/// Reports a failed request to the scheduler as if the other node had refused it.
fn refused(error: CallError) -> Answer {
    Answer::Refused(error.to_string())
}

/// Fetches an instance's log from its node.
pub async fn ask_logs(mesh: &Mesh, to: &NodeId, id: &str, log_query: LogQuery) -> Result<LogPart, CallError> {
    let LogQuery { tail, since, times, after } = log_query;
    call(mesh, to, &Logs { id: id.to_owned(), tail, since, times, after }).await
}

/// Notifies a node that an image was pushed to a registry. Errors are ignored, because the node's
/// mirrors also check the registry periodically.
pub async fn notify_pushed(mesh: &Mesh, to: &NodeId, repository: &str) {
    let _ = call(mesh, to, &Pushed { repository: repository.to_owned() }).await;
}

/// Asks a node how its host's firewall treats `ports`. Returns `None` if it does not answer.
pub async fn ask_firewall(
    mesh: &Mesh,
    to: &NodeId,
    ports: Vec<HostPort>,
    is_proxy: bool,
) -> Option<Vec<network::Advice>> {
    if *to == NodeId::new(mesh.id()) {
        return Some(advice_here(ports, is_proxy).await);
    }
    ask_about_ports(mesh, to, Firewall { ports, is_proxy }).await.ok().flatten()
}

/// Answers [`Firewall`] for this host.
pub async fn advice_here(ports: Vec<HostPort>, is_proxy: bool) -> Vec<network::Advice> {
    let delivery = if is_proxy { network::host::Delivery::Local } else { network::host::Delivery::Forwarded };
    let ports = Vec::from_iter(ports.into_iter().map(|port| (port, delivery)));
    let find = move || Vec::from_iter(network::host::port_advice(ports));
    host::spawn_blocking(find).await.unwrap_or_default()
}

/// Asks a node within the caller's share. Returns `None` if the node gives no answer.
pub async fn ask_about_ports<C: PeerCall>(mesh: &Mesh, to: &NodeId, call: C) -> Result<Option<C::Reply>, CallError> {
    let peer = to.parse::<p2p::NodeId>()?;
    let slot = tokio::time::timeout(HELD_SLOT_WITHIN, peers::take_slot(CHANNEL, peer)).await;
    let slot = slot.map_err(|_| CallError::Busy)??;
    // The call uses no share at the peer, where a member could make it wait until the timeout.
    let reply = peers::call_as(mesh, Party::Operators, peer, &call).await;
    if !matches!(reply, Err(CallError::Late)) {
        slot.release();
    }
    Ok(reply.ok())
}

async fn call<C: PeerCall>(mesh: &Mesh, to: &NodeId, call: &C) -> Result<C::Reply, CallError> {
    peers::call(mesh, to.parse()?, call).await
}
