//! The error of a request to a node. It travels in the peer protocol.

use client::{Problem, ProblemKind};
use engine::EngineError;
use serde::{Deserialize, Serialize};
use std::fmt::Display;

/// The reason why a node gave no answer to a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
pub struct FleetError {
    pub kind: ErrorKind,
    pub message: String,
}

/// The class of a [`FleetError`], which decides the HTTP status.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ErrorKind {
    /// The request is malformed or exceeds a limit.
    Invalid,
    NotFound,
    /// The object is in the wrong state, or several objects have the name.
    Conflict,
    /// The node has too many requests in progress.
    Busy,
    /// The node is down, frozen or unreachable. The message is empty or gives the reason.
    Silent,
    /// Any other failure, including the kinds of newer versions.
    #[serde(other)]
    Failed,
}

impl FleetError {
    /// Creates an error of any kind.
    pub fn new(kind: ErrorKind, message: impl Display) -> Self {
        Self { kind, message: message.to_string() }
    }

    /// Creates an error of the kind [`ErrorKind::Failed`].
    pub fn failed(message: impl Display) -> Self {
        Self::new(ErrorKind::Failed, message)
    }

    /// Creates an error of the kind [`ErrorKind::Invalid`].
    pub fn invalid(message: impl Display) -> Self {
        Self::new(ErrorKind::Invalid, message)
    }

    /// Returns the error with a message that names the node.
    pub fn on(&self, node: &str) -> Self {
        let message = match (self.kind, self.message.as_str()) {
            (ErrorKind::Silent, "") => format!("{node} did not answer"),
            (ErrorKind::Silent, reason) => format!("{node} did not answer: {reason}"),
            (_, message) => format!("{node}: {message}"),
        };
        Self { kind: self.kind, message }
    }
}

impl From<p2p::mesh::Error> for FleetError {
    fn from(error: p2p::mesh::Error) -> Self {
        let is_stopped = matches!(error, p2p::mesh::Error::Stopped);
        Self::new(if is_stopped { ErrorKind::Busy } else { ErrorKind::Failed }, error)
    }
}

impl From<EngineError> for FleetError {
    fn from(error: EngineError) -> Self {
        let kind = match error {
            EngineError::NoSuchContainer { .. } => ErrorKind::NotFound,
            EngineError::Ambiguous { .. } | EngineError::State { .. } => ErrorKind::Conflict,
            _ => ErrorKind::Failed,
        };
        Self::new(kind, error)
    }
}

impl From<FleetError> for Problem {
    fn from(FleetError { kind, message }: FleetError) -> Self {
        match kind {
            ErrorKind::Invalid => Self::bad_request(message),
            ErrorKind::NotFound => Self::not_found(message),
            ErrorKind::Conflict => Self::conflict(message),
            ErrorKind::Failed => Self::failed(message),
            ErrorKind::Silent => Self::unreachable(message),
            ErrorKind::Busy => Self::new(ProblemKind::Unavailable, "busy", message),
        }
    }
}
