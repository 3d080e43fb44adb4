//! The answers and errors of Consul's API.

use bytes::Bytes;
use client::{Problem, ProblemKind};
use http_body_util::Full;
use hyper::Response;
use hyper::header::{CONTENT_TYPE, HeaderName, HeaderValue, X_CONTENT_TYPE_OPTIONS};
use serde::Serialize;
use std::fmt::Display;

const JSON: &str = "application/json";
pub(crate) const TEXT: &str = "text/plain; charset=utf-8";

/// The result of a handler.
pub(crate) type Answer = Result<Reply, Error>;

/// A response. Clones share the body.
#[derive(Debug, Clone)]
pub(crate) struct Reply {
    pub(crate) status: u16,
    pub(crate) body: Bytes,
    media_type: Option<&'static str>,
    /// The value of `X-Consul-Index`.
    pub(crate) index: Option<u64>,
    headers: Vec<(&'static str, HeaderValue)>,
}

impl Reply {
    /// Keeps `reservation` for as long as the body exists.
    pub(crate) fn counted(self, reservation: serve::unsent::Reservation) -> Self {
        Self { body: reservation.attach(self.body), ..self }
    }

    /// Creates a response without a body.
    pub(crate) fn empty(status: u16) -> Self {
        Self { status, body: Bytes::new(), media_type: None, index: None, headers: Vec::new() }
    }

    /// Creates a successful response with a body of any type.
    pub(crate) fn bytes(media_type: &'static str, body: impl Into<Bytes>) -> Self {
        Self { body: body.into(), media_type: Some(media_type), ..Self::empty(200) }
    }

    /// Creates a successful response. [`crate::request::Request::json`] also honours `?pretty`.
    pub(crate) fn json(value: &impl Serialize, is_pretty: bool) -> Self {
        let mut body = Vec::new();
        let written = if is_pretty {
            let format = serde_json::ser::PrettyFormatter::with_indent(b"    ");
            let written = value.serialize(&mut serde_json::Serializer::with_formatter(&mut body, format));
            body.push(b'\n');
            written
        } else {
            serde_json::to_writer(&mut body, value)
        };
        written.map_or_else(|error| Error::new(500, error).into(), |()| Self::bytes(JSON, body))
    }

    pub(crate) fn with_status(self, status: u16) -> Self {
        Self { status, ..self }
    }

    /// Adds the headers of a blocking query. Clients need an index of at least 1.
    pub(crate) fn with_index(self, index: u64) -> Self {
        Self { index: Some(index.max(1)), ..self }
    }

    /// Sets a header, whose name must be in lower case. It replaces a default of the same name.
    pub(crate) fn with_header(mut self, name: &'static str, value: impl Display) -> Self {
        self.headers.extend(HeaderValue::try_from(value.to_string()).ok().map(|value| (name, value)));
        self
    }

    pub(crate) fn into_response(self) -> Response<Full<Bytes>> {
        let Self { status, body, media_type, index, headers: own } = self;
        let mut response = Response::new(Full::new(body));
        *response.status_mut() = status.try_into().unwrap_or(hyper::StatusCode::INTERNAL_SERVER_ERROR);
        let headers = response.headers_mut();
        if let Some(media_type) = media_type {
            headers.insert(CONTENT_TYPE, HeaderValue::from_static(media_type));
            // A raw value of a key must not become a page or a script.
            headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
        }
        if let Some(index) = index {
            headers.insert(const { HeaderName::from_static("x-consul-index") }, index.into());
            headers.insert(const { HeaderName::from_static("x-consul-knownleader") }, HeaderValue::from_static("true"));
            headers.insert(const { HeaderName::from_static("x-consul-lastcontact") }, HeaderValue::from_static("0"));
        }
        for (name, value) in own {
            headers.insert(name, value);
        }
        response
    }
}

/// A failure, which Consul sends as plain text.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub(crate) struct Error {
    pub(crate) status: u16,
    pub(crate) text: String,
}

impl Error {
    pub(crate) fn new(status: u16, text: impl Display) -> Self {
        Self { status, text: text.to_string() }
    }

    pub(crate) fn bad_request(text: impl Display) -> Self {
        Self::new(400, text)
    }

    /// Creates the error for a part of Consul's API that shoal lacks.
    pub(crate) fn unsupported(what: impl Display) -> Self {
        Self::new(501, format!("shoal does not implement {what}; see docs/reference/consul.md"))
    }

    /// Creates the error for a caller without the right. Clients look for its first words.
    pub(crate) fn denied(reason: impl Display) -> Self {
        Self::new(403, format!("Permission denied: {reason}"))
    }

    /// Creates the error for an invalid token. Clients look for its first words.
    pub(crate) fn unknown_token() -> Self {
        Self::new(403, "ACL not found: the token is not known, was revoked or has expired")
    }
}

impl From<Problem> for Error {
    fn from(problem: Problem) -> Self {
        match problem.kind {
            ProblemKind::Unauthenticated => Self::unknown_token(),
            ProblemKind::Forbidden => Self::denied(problem),
            ProblemKind::Refused => Self::bad_request(problem),
            // Consul's clients retry after a 500.
            ProblemKind::TooEarly | ProblemKind::Unreachable | ProblemKind::Unavailable => Self::new(500, problem),
            kind => Self::new(kind as u16, problem),
        }
    }
}

impl From<Error> for Reply {
    fn from(error: Error) -> Self {
        Self::bytes(TEXT, error.text).with_status(error.status)
    }
}
