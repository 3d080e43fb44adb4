//! The error of an operation of a node.

use access::{Message, Rights};
use std::fmt::Display;

/// The reason why an operation failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{detail}")]
pub struct Problem {
    pub kind: ProblemKind,
    /// A few words that are the same for all errors with this cause.
    pub title: &'static str,
    /// The message for the user.
    pub detail: String,
    /// The part of `detail` that names other objects. `detail` has it without the names until
    /// [`Self::reveal`], and so can be quoted and stored.
    pub message: Option<Message>,
}

/// The class of a [`Problem`]. The number is its status code in the HTTP API.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u16)]
pub enum ProblemKind {
    /// The request is malformed.
    BadRequest = 400,
    /// The caller has no valid credential.
    Unauthenticated = 401,
    /// The caller may not make the request.
    Forbidden = 403,
    /// The object does not exist.
    NotFound = 404,
    /// The path takes other methods.
    WrongMethod = 405,
    /// The object exists already, is in use, or was changed meanwhile.
    Conflict = 409,
    /// The body has another media type.
    UnsupportedType = 415,
    /// The request is well-formed, but invalid.
    Refused = 422,
    /// Preparations are under way; the caller should repeat the request.
    TooEarly = 425,
    /// The backup has encrypted keys.
    NeedsPassphrase = 428,
    /// The caller has made too many attempts, and must wait.
    TooMany = 429,
    /// This node failed.
    Failed = 500,
    /// Another node or process did not answer.
    Unreachable = 502,
    /// This node cannot answer at the moment.
    Unavailable = 503,
}

/// An API error in RFC 9457 "Problem Details" format.
#[derive(Debug, Clone, serde::Serialize, schemars::JsonSchema)]
#[schemars(rename = "Problem")]
pub struct ProblemDocument {
    #[serde(rename = "type")]
    kind: &'static str,
    title: &'static str,
    status: u16,
    detail: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    instance: Option<String>,
}

impl Problem {
    /// Returns the error as the HTTP API sends it.
    pub fn document(self, request_id: Option<&str>) -> ProblemDocument {
        let instance = request_id.map(|id| format!("urn:shoal:request:{id}"));
        ProblemDocument {
            kind: "about:blank",
            title: self.title,
            status: self.kind as u16,
            detail: self.detail,
            instance,
        }
    }

    /// Creates an error with a title of its own.
    pub fn new(kind: ProblemKind, title: &'static str, detail: impl Display) -> Self {
        Self { kind, title, detail: detail.to_string(), message: None }
    }

    /// Creates an error that names other objects. `create` is a function like [`Self::conflict`].
    pub fn naming(create: impl FnOnce(String) -> Self, message: Message) -> Self {
        let problem = create(message.anonymous());
        Self { message: Some(message), ..problem }
    }

    /// Adds the names that a caller with `rights` may see to `detail`.
    pub fn reveal(mut self, rights: &Rights) -> Self {
        if let Some(message) = self.message.take() {
            self.detail = self.detail.replacen(&message.anonymous(), &message.render(rights), 1);
        }
        self
    }

    /// Creates an error of the kind [`ProblemKind::BadRequest`].
    pub fn bad_request(detail: impl Display) -> Self {
        Self::new(ProblemKind::BadRequest, "bad request", detail)
    }

    /// Creates an error of the kind [`ProblemKind::Unauthenticated`].
    pub fn unauthenticated(detail: impl Display) -> Self {
        Self::new(ProblemKind::Unauthenticated, "not authorised", detail)
    }

    /// Creates an error of the kind [`ProblemKind::Forbidden`].
    pub fn forbidden(detail: impl Display) -> Self {
        Self::new(ProblemKind::Forbidden, "not allowed", detail)
    }

    /// Creates an error of the kind [`ProblemKind::NotFound`].
    pub fn not_found(detail: impl Display) -> Self {
        Self::new(ProblemKind::NotFound, "not found", detail)
    }

    /// Creates an error of the kind [`ProblemKind::Conflict`].
    pub fn conflict(detail: impl Display) -> Self {
        Self::new(ProblemKind::Conflict, "conflict", detail)
    }

    /// Creates an error of the kind [`ProblemKind::Refused`].
    pub fn refused(detail: impl Display) -> Self {
        Self::new(ProblemKind::Refused, "refused", detail)
    }

    /// Creates an error of the kind [`ProblemKind::Failed`].
    pub fn failed(detail: impl Display) -> Self {
        Self::new(ProblemKind::Failed, "failed", detail)
    }

    /// Creates an error of the kind [`ProblemKind::Unreachable`].
    pub fn unreachable(detail: impl Display) -> Self {
        Self::new(ProblemKind::Unreachable, "a peer did not answer", detail)
    }

    /// Creates the error of a node that is shutting down.
    pub fn ending() -> Self {
        Self::new(ProblemKind::Unavailable, "shutting down", "the node is shutting down; try another node")
    }
}

impl From<peers::error::Error> for Problem {
    fn from(error: peers::error::Error) -> Self {
        use peers::error::Error;
        match error {
            Error::Stopped => Self::ending(),
            Error::Refused { .. } | Error::Token { .. } | Error::Declined { .. } => Self::refused(error),
            Error::Changed { .. } => Self::conflict(error),
            Error::Node { .. } | Error::NoConflict(_) => Self::not_found(error),
            Error::Call { .. } => Self::unreachable(error),
            Error::Disk { .. } | Error::Start(_) => Self::failed(error),
        }
    }
}
