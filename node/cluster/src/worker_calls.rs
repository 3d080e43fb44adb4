//! The requests with which a worker gets its work from a member. See `members::workers`.

use base::peers::{self, Bytes, CallError, Channel, PeerCall};
use p2p::Mesh;
use p2p::membership::{Liveness, Role};
use p2p::mesh::Error;
use serve::limiter::Party;
use service::FileRef;
use std::time::Duration;

/// The channel on which workers call members.
pub const CHANNEL: Channel = Channel::among_members("worker").also_from_workers();
/// The longest wait for the proxy of one member, so that a dead one does not hold up the others.
const USED_WITHIN: Duration = Duration::from_secs(5);
/// The number of members that get one request, one after the other.
const MEMBERS_MAX: usize = 3;

base::peer_calls! {
    /// Returns the value of a secret or config of an assigned instance.
    #[derive(Debug)]
    pub struct ReadFile { file: FileRef } -> Bytes, on CHANNEL;
    /// Records the worker as the home of a volume of an assigned instance.
    #[derive(Debug)]
    pub struct ClaimHome { volume: String, slot: u32 } -> (), on CHANNEL;
    /// Returns whether the member's proxy still sends requests to an instance of the worker.
    #[derive(Debug)]
    pub struct IsUsed { instance: String } -> bool, on CHANNEL.within(USED_WITHIN);
    /// Records the loss of the worker's volumes, because it is about to leave.
    #[derive(Debug)]
    pub struct Leave {} -> (), on CHANNEL;
}

/// Returns true if this node is a worker.
pub async fn is_worker(mesh: &Mesh) -> Result<bool, Error> {
    Ok(mesh.role(mesh.id()).await? == Role::Worker)
}

/// Returns the live members, those that are connected first. The order is stable, so that a worker
/// does not alternate between two states of the table.
pub(crate) async fn members(mesh: &Mesh) -> Result<Vec<p2p::NodeId>, Error> {
    let mut members = mesh.members().await?;
    members.retain(|member| member.role.is_trusted() && member.liveness == Liveness::Alive);
    members.sort_by_key(|member| (!member.connected, member.id.0 ^ mesh.id().0));
    Ok(members.into_iter().take(MEMBERS_MAX).map(|member| member.id).collect())
}

/// Returns the answer of the first member that grants the request, or the last failure.
pub async fn ask<C: PeerCall>(mesh: &Mesh, call: &C) -> Result<C::Reply, CallError> {
    let mut failure = CallError::NoMember;
    for member in members(mesh).await? {
        match peers::call_as(mesh, Party::Operators, member, call).await {
            Ok(answer) => return Ok(answer),
            Err(error) => failure = error,
        }
    }
    Err(failure)
}
