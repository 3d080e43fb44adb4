//! Errors of requests to the mesh.

use crate::id::NodeId;

/// Failure of a request to the mesh.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The mesh task has exited because the node is shutting down.
    #[error("the mesh of this node has stopped")]
    Stopped,
    /// A write to the replicated table was rejected because its key, value or table is not allowed.
    #[error("write {key}: {reason}")]
    Refused { key: String, reason: String },
    /// A conditional write failed because the table row changed after the caller had read it.
    #[error("write {key}: it was changed concurrently; read it again and retry")]
    Changed { key: String },
    /// The node is not known or not a member.
    #[error("node {node}: {reason}")]
    Node {
        /// Name or id of the node.
        node: String,
        reason: String,
    },
    /// A peer could not be called, or did not answer.
    #[error("call {protocol} at {peer}: {reason}")]
    Call { peer: NodeId, protocol: String, reason: String },
    /// The peer received the request, and its handler rejected the request.
    #[error("call {protocol} at {peer}: {reason}")]
    Declined {
        peer: NodeId,
        protocol: String,
        /// The peer's error message.
        reason: String,
    },
    /// A token could not be created, parsed or used.
    #[error("token: {reason}")]
    Token { reason: String },
    /// A file of the mesh could not be read or written.
    #[error("{step} {path}: {reason}")]
    Disk {
        /// Step that failed.
        step: &'static str,
        path: String,
        /// Error of the operating system.
        reason: String,
    },
    /// The node could not start or join.
    #[error("{0}")]
    Start(String),
    /// There is no recorded write conflict with this id.
    #[error("conflict {0}: no such conflict; see `shoal mesh conflicts ls`")]
    NoConflict(String),
}

impl From<Error> for std::io::Error {
    fn from(error: Error) -> Self {
        Self::other(error)
    }
}

/// The error that a protocol handler returns to reject a request. Any error converts into it, so
/// handlers can use `?`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refusal {
    /// The error message sent to the caller.
    pub reason: String,
}

impl Refusal {
    /// Creates a refusal with the given message.
    pub fn new(reason: impl Into<String>) -> Self {
        Self { reason: reason.into() }
    }
}

impl<E: std::error::Error> From<E> for Refusal {
    fn from(error: E) -> Self {
        Self::new(error.to_string())
    }
}
