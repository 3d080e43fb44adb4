//! Helpers for remote procedure calls between nodes, with JSON requests and responses.

use crate::request_slots::{CallSlot, current_party};
use p2p::Mesh;
use p2p::id::IdError;
use p2p::mesh::{self, Refusal};
use serde::Serialize;
use serde::de::DeserializeOwned;
use thiserror::Error;

/// The advice for a user whose command needs a node that does not answer.
pub(crate) const SILENCE_HINT: &str = "if `shoal node ls` shows the node as down, try again when it is back";

/// Failure of a call to another node.
#[derive(Debug, Error)]
pub(crate) enum CallError {
    /// The node id is malformed.
    #[error(transparent)]
    Id(#[from] IdError),
    /// The request could not be delivered, or the other node rejected it.
    #[error(transparent)]
    Mesh(#[from] mesh::Error),
    /// The answer is not the expected JSON.
    #[error("invalid response: {0}")]
    Answer(serde_json::Error),
    /// The call timed out.
    #[error("no answer in time")]
    Late,
    #[error("your share of the calls to that node is in use; try again")]
    Busy,
    #[error("no member is reachable")]
    NoMember,
}

impl CallError {
    /// Returns true if the other node did not answer, as opposed to refusing the call.
    pub(crate) fn is_silence(&self) -> bool {
        matches!(self, Self::Late | Self::Mesh(mesh::Error::Call { .. }))
    }

    /// Returns the cause for a message that names the node itself.
    pub(crate) fn reason(&self) -> String {
        match self {
            Self::Mesh(error) => reason(error),
            _ => self.to_string(),
        }
    }
}

/// Returns the text of `error` without the protocol and the node's id, which tell a user nothing.
pub(crate) fn reason(error: &mesh::Error) -> String {
    match error {
        mesh::Error::Call { reason, .. } | mesh::Error::Declined { reason, .. } => reason.clone(),
        _ => error.to_string(),
    }
}

/// Sends a JSON request to another node and parses the JSON response.
pub(crate) async fn call<T: DeserializeOwned>(
    mesh: &Mesh,
    peer: p2p::NodeId,
    protocol: &str,
    ask: &impl Serialize,
) -> Result<T, CallError> {
    let slot = CallSlot::take(format!("{peer}{protocol}")).await.ok_or(CallError::Busy)?;
    call_in(slot, mesh, peer, protocol, ask).await
}

/// Like [`call`], with a slot that the caller has taken.
pub(crate) async fn call_in<T: DeserializeOwned>(
    slot: CallSlot,
    mesh: &Mesh,
    peer: p2p::NodeId,
    protocol: &str,
    ask: &impl Serialize,
) -> Result<T, CallError> {
    let bytes = serde_json::to_vec(ask).expect("the value serializes to JSON");
    let answer = mesh.call_for(current_party(), peer, protocol, bytes).await;
    slot.release();
    serde_json::from_slice(&answer?).map_err(CallError::Answer)
}

/// Parses a JSON request from another node.
pub(crate) fn read<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Refusal> {
    serde_json::from_slice(bytes).map_err(|error| Refusal::new(format!("invalid request: {error}")))
}
