//! The failures of calls between nodes.

use p2p::id::IdError;
use p2p::mesh;
use thiserror::Error;

/// The advice for a user whose command needs a node that does not answer.
pub const SILENCE_HINT: &str = "if `shoal node ls` shows the node as down, try again when it is back";

/// Failure of a call to another node.
#[derive(Debug, Error)]
pub enum CallError {
    /// The node id is malformed.
    #[error(transparent)]
    Id(#[from] IdError),
    /// The request could not be delivered, or the other node rejected it.
    #[error(transparent)]
    Mesh(#[from] mesh::Error),
    /// The answer is not the expected JSON.
    #[error("invalid response: {0}")]
    Answer(serde_json::Error),
    /// The stream of a long call broke.
    #[error(transparent)]
    Stream(std::io::Error),
    /// The request fits none of the calls that the node answers.
    #[error("invalid request: {0}")]
    Request(String),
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
    pub fn is_silence(&self) -> bool {
        matches!(self, Self::Late | Self::Stream(_) | Self::Mesh(mesh::Error::Call { .. }))
    }

    /// Returns the cause for a message that names the node itself.
    pub fn reason(&self) -> String {
        match self {
            // The protocol and the node's id tell a user nothing.
            Self::Mesh(mesh::Error::Call { reason, .. } | mesh::Error::Declined { reason, .. }) => reason.clone(),
            _ => self.to_string(),
        }
    }
}
