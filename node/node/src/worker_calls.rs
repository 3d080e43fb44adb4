//! The requests with which a worker gets its work from a member. See [`crate::workers`].

use crate::calls::CallError;
use p2p::Mesh;
use p2p::membership::{Liveness, Role};
use p2p::mesh::Error;
use serde::{Deserialize, Serialize};
use service::FileRef;
use std::collections::BTreeSet;

/// The protocol. A request is an [`Ask`] as JSON.
pub(crate) const PROTOCOL: &str = "/shoal/worker/1";
/// The number of members that get one request, one after the other.
const MEMBERS_MAX: usize = 3;

/// A request of a worker.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Ask {
    /// Return the changes to the copies that have these fingerprints. Without changes, the member
    /// waits a few seconds for one if `waits` is set.
    Rows { held: BTreeSet<u64>, waits: bool },
    /// Return the value of a secret or a config of an assigned instance.
    File(FileRef),
    /// Record the worker as the home of a volume of an assigned instance.
    Home { volume: String, slot: u32 },
    /// Return whether the member's proxy still sends requests to an instance of the worker.
    Used { instance: String },
    /// Record the loss of the worker's volumes, because it is about to leave.
    Leave,
}

/// Returns true if this node is a worker.
pub(crate) async fn is_worker(mesh: &Mesh) -> Result<bool, Error> {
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
pub(crate) async fn ask(mesh: &Mesh, ask: &Ask) -> Result<Vec<u8>, CallError> {
    let bytes = serde_json::to_vec(ask).expect("the value serializes to JSON");
    let mut failure = CallError::NoMember;
    for member in members(mesh).await? {
        match mesh.call(member, PROTOCOL, bytes.clone()).await {
            Ok(answer) => return Ok(answer),
            Err(error) => failure = error.into(),
        }
    }
    Err(failure)
}
