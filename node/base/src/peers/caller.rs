//! Sends calls to other nodes. Dropping a future cancels a call that is not yet delivered.

use super::declaration::{Channel, PeerCall, Reply, encode};
use super::error::CallError;
use super::transport::Transport;
use crate::request_slots::{CallSlot, current_party};
use futures::future::{BoxFuture, join_all};
use p2p::NodeId;
use serve::limiter::Party;
use tokio::time::timeout;

/// A call in progress.
pub(super) type Pending<'a, R> = BoxFuture<'a, Result<R, CallError>>;

/// Calls another node. The call uses the shares of the current request's party on both nodes.
pub fn call<'a, C: PeerCall>(peers: &'a dyn Transport, node: NodeId, call: &C) -> Pending<'a, C::Reply> {
    parsed(send_in_slot(peers, C::CHANNEL, node, encode(call)))
}

/// Calls other nodes at once. Returns the reply or the failure of each, in the order of `nodes`.
pub fn call_all<'a, C: PeerCall>(
    peers: &'a dyn Transport,
    nodes: impl IntoIterator<Item = NodeId>,
    request: &C,
) -> BoxFuture<'a, Vec<Result<C::Reply, CallError>>> {
    Box::pin(join_all(nodes.into_iter().map(|node| call(peers, node, request))))
}

/// Like [`call`], but uses the share of `party` on the other node, and no slot on this one.
pub fn call_as<'a, C: PeerCall>(
    peers: &'a dyn Transport,
    party: Party,
    node: NodeId,
    call: &C,
) -> Pending<'a, C::Reply> {
    parsed(send(peers, C::CHANNEL, party, node, encode(call)))
}

fn send(peers: &dyn Transport, channel: Channel, party: Party, node: NodeId, request: Vec<u8>) -> Pending<'_, Vec<u8>> {
    Box::pin(async move {
        let reply = timeout(channel.within, peers.call(channel, party, node, request)).await;
        reply.map_err(|_| CallError::Late)?.map_err(CallError::Mesh)
    })
}

/// Waits for the slot that [`call`] would take on this node.
pub async fn take_slot(channel: Channel, node: NodeId) -> Result<CallSlot, CallError> {
    CallSlot::take(format!("{node}{}", channel.name)).await.ok_or(CallError::Busy)
}

pub(super) fn send_in_slot(
    peers: &dyn Transport,
    channel: Channel,
    node: NodeId,
    request: Vec<u8>,
) -> Pending<'_, Vec<u8>> {
    let exchange = async move {
        let slot = take_slot(channel, node).await?;
        let reply = peers.call(channel, current_party(), node, request).await;
        slot.release();
        reply.map_err(CallError::Mesh)
    };
    Box::pin(async move { timeout(channel.within, exchange).await.map_err(|_| CallError::Late)? })
}

pub(super) fn parsed<R: Reply>(reply: Pending<'_, Vec<u8>>) -> Pending<'_, R> {
    Box::pin(async move { R::from_wire(reply.await?).map_err(CallError::Answer) })
}
