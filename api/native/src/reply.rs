//! Builds HTTP responses: JSON, raw bytes, event streams and RFC 9457 problem details.

use crate::fleet::{ErrorKind, FleetError};
use crate::secrets::SecretError;
use crate::volumes::VolumeError;
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::Response;
use hyper::body::{Bytes, Frame};
use serde::Serialize;
use std::convert::Infallible;

/// The body type of all responses.
pub(crate) type Body = http_body_util::combinators::UnsyncBoxBody<Bytes, Infallible>;

/// An API error in RFC 9457 "Problem Details" format.
#[derive(Debug, Clone, Serialize, schemars::JsonSchema)]
pub(crate) struct Problem {
    #[serde(rename = "type")]
    kind: &'static str,
    title: &'static str,
    status: u16,
    pub(super) detail: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    instance: Option<String>,
}

impl Problem {
    pub(crate) fn new(status: u16, title: &'static str, detail: impl Into<String>) -> Self {
        Self { kind: "about:blank", title, status, detail: detail.into(), instance: None }
    }

    /// Returns the error for a request body with unknown fields.
    pub(crate) fn unknown_fields(fields: &[String]) -> Self {
        Self::new(422, "refused", format!("unknown field `{}`", fields.join("`, `")))
    }

    pub(crate) fn bad_request(detail: impl Into<String>) -> Self {
        Self::new(400, "bad request", detail)
    }

    pub(crate) fn not_found(detail: impl Into<String>) -> Self {
        Self::new(404, "not found", detail)
    }

    pub(crate) fn conflict(detail: impl Into<String>) -> Self {
        Self::new(409, "conflict", detail)
    }

    pub(crate) fn ending() -> Self {
        Self::new(503, "shutting down", "the node is shutting down; try another node")
    }

    pub(crate) fn detail(&self) -> &str {
        &self.detail
    }

    pub(crate) fn is_conflict(&self) -> bool {
        self.status == 409
    }

    /// Converts the error of a volume operation on `node`.
    pub(crate) fn of_volumes(node: &str, error: &VolumeError) -> Self {
        let detail = format!("{node}: {error}");
        match error.is_silence() {
            true => Self::new(502, "a peer did not answer", detail),
            false => Self::new(422, "refused", detail),
        }
    }

    pub(crate) fn response(mut self, id: &str) -> Response<Body> {
        self.instance = Some(format!("urn:shoal:request:{id}"));
        let bytes = serde_json::to_vec(&self).expect("the value serializes to JSON");
        build(self.status, "application/problem+json", bytes)
    }
}

impl From<p2p::mesh::Error> for Problem {
    fn from(error: p2p::mesh::Error) -> Self {
        use p2p::mesh::Error;
        let detail = error.to_string();
        match error {
            Error::Stopped => Self::ending(),
            Error::Refused { .. } | Error::Token { .. } | Error::Declined { .. } => Self::new(422, "refused", detail),
            Error::Changed { .. } => Self::conflict(detail),
            Error::Node { .. } | Error::NoConflict(_) => Self::not_found(detail),
            Error::Call { .. } => Self::new(502, "a peer did not answer", detail),
            Error::Disk { .. } | Error::Start(_) => Self::new(500, "failed", detail),
        }
    }
}

impl From<FleetError> for Problem {
    fn from(FleetError { kind, message }: FleetError) -> Self {
        match kind {
            ErrorKind::Invalid => Self::bad_request(message),
            ErrorKind::Forbidden => Self::new(403, "not allowed", message),
            ErrorKind::NotFound => Self::not_found(message),
            ErrorKind::Conflict => Self::conflict(message),
            ErrorKind::Unsupported => Self::new(422, "refused", message),
            ErrorKind::Failed => Self::new(500, "failed", message),
            ErrorKind::Silent => Self::new(502, "a peer did not answer", message),
            ErrorKind::Busy => Self::new(503, "busy", message),
        }
    }
}

impl From<SecretError> for Problem {
    fn from(error: SecretError) -> Self {
        let detail = error.to_string();
        match error {
            SecretError::Mesh(error) => error.into(),
            SecretError::NotFound { .. } => Self::not_found(detail),
            SecretError::Exists { .. } | SecretError::Ambiguous { .. } => Self::conflict(detail),
            SecretError::Reader => Self::new(403, "not allowed", detail),
            SecretError::NoPassphrase => Self::new(428, "passphrase required", detail),
            SecretError::ReadKeys { .. } | SecretError::WriteKeys { .. } => Self::new(500, "failed", detail),
            SecretError::Name(_)
            | SecretError::Render(_)
            | SecretError::TooLarge { .. }
            | SecretError::NoVersion { .. }
            | SecretError::NoKey { .. }
            | SecretError::Damaged { .. }
            | SecretError::TooManyKeys { .. }
            | SecretError::EmptyPassphrase
            | SecretError::WrongPassphrase
            | SecretError::BackupFormat => Self::new(422, "refused", detail),
        }
    }
}

/// Builds a JSON response.
pub(crate) fn json(status: u16, value: &impl Serialize) -> Response<Body> {
    let bytes = serde_json::to_vec(value).expect("the value serializes to JSON");
    build(status, "application/json", bytes)
}

/// Builds a response with the given content type and body.
pub(crate) fn build(status: u16, kind: &'static str, bytes: Vec<u8>) -> Response<Body> {
    let body = Full::new(Bytes::from(bytes)).boxed_unsync();
    let response = Response::builder().status(status).header("content-type", kind);
    response.body(body).expect("the status and headers are valid")
}

/// Builds a streaming response of server-sent events.
pub(crate) fn events(stream: impl futures::Stream<Item = String> + Send + 'static) -> Response<Body> {
    use futures::StreamExt;
    let frames = stream.map(|text| Ok::<_, Infallible>(Frame::data(Bytes::from(text))));
    let body = StreamBody::new(frames).boxed_unsync();
    let response = Response::builder().status(200).header("content-type", "text/event-stream");
    response.header("cache-control", "no-store").body(body).expect("the status and headers are valid")
}
