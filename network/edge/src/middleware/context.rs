//! The types and helpers that all middlewares use.

use crate::forwarded::{self, Origin};
use crate::message::{Body, Client, Request, Response, is_hop_by_hop};
use crate::pace::Pace;
use crate::upstream::{Connections, Trust};
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode, Uri};
use routes::expression::{Expression, Work};
use routes::route::Limits;
use std::cell::Cell;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

/// The longest wait for the answer of an authentication server or a service with error pages.
const FETCH_TIMEOUT: Duration = Duration::from_secs(30);

/// The surroundings of one request.
pub(crate) struct Context<'a> {
    pub(crate) client: &'a Rc<Client>,
    pub(crate) origin: &'a Origin,
    pub(crate) limits: &'a Limits,
    pub(crate) connections: &'a Connections,
    pub(crate) work: &'a Work,
    pub(crate) pace: &'a Rc<Pace>,
    /// The owner of the route, if projects share the proxy.
    pub(crate) party: Option<&'a serve::limiter::Party>,
    /// True if a project owns the route, and not an operator.
    pub(crate) is_of_project: bool,
    /// The name of the user whose password was right.
    pub(crate) user: Cell<Option<HeaderValue>>,
}

impl Context<'_> {
    /// Sends a request to one of `addresses`, starting with a random one.
    pub(super) async fn fetch(
        &self,
        mut addresses: Vec<SocketAddr>,
        tls: Option<(&str, &Trust)>,
        method: http::Method,
        uri: Uri,
        headers: HeaderMap,
        body: Body,
    ) -> Result<Response, &'static str> {
        if !addresses.is_empty() {
            let first = rand::random_range(0..addresses.len());
            addresses.rotate_left(first);
        }
        let (mut head, ()) = http::Request::new(()).into_parts();
        (head.method, head.uri, head.headers) = (method, uri, headers);
        let request =
            Request { head, body, client: self.client.clone(), upgrade: None, interim: None, lines: Vec::new() };
        let answer = tokio::time::timeout(FETCH_TIMEOUT, self.connections.fetch(&addresses, tls, request)).await;
        answer.unwrap_or(Err("no answer in time"))
    }
}

/// The answer of a middleware that does not pass the request on.
pub(super) struct Refusal(pub(super) Box<Response>);

impl Refusal {
    pub(super) fn with(mut self, name: HeaderName, value: HeaderValue) -> Self {
        self.0.head.headers.insert(name, value);
        self
    }
}

impl From<StatusCode> for Refusal {
    fn from(status: StatusCode) -> Self {
        Self(Box::new(Response::status(status)))
    }
}

/// A setting that cannot be used.
#[derive(Debug, thiserror::Error)]
#[error("invalid {kind} `{text}`")]
pub(super) struct Invalid {
    kind: &'static str,
    text: String,
}

impl Invalid {
    pub(super) fn new(kind: &'static str, text: &str) -> Self {
        Self { kind, text: text.to_owned() }
    }
}

pub(super) fn regex(text: &str) -> Result<Expression, Invalid> {
    Expression::new(text).map_err(|_| Invalid::new("regular expression", text))
}

pub(super) fn header_name(text: &str) -> Result<HeaderName, Invalid> {
    HeaderName::try_from(text).map_err(|_| Invalid::new("header name", text))
}

pub(super) fn header_value(text: &str) -> Result<HeaderValue, Invalid> {
    HeaderValue::try_from(text).map_err(|_| Invalid::new("header value", text))
}

/// Returns true for headers that delimit a message or belong to one connection. A middleware that
/// set them would make the receiver misread the message.
pub(super) fn is_framing(name: &HeaderName) -> bool {
    name == http::header::CONTENT_LENGTH || is_hop_by_hop(name.as_str().as_bytes())
}

/// Removes a request header together with its spellings with `_`.
pub(super) fn remove_with_aliases(headers: &mut HeaderMap, name: &HeaderName) {
    forwarded::remove_if(headers, |other| forwarded::is_alias(name.as_str(), other));
}

/// Refuses a request whose `work` is exhausted, because a middleware may have missed a match.
pub(super) fn within(work: &Work) -> Result<(), Refusal> {
    if work.is_exhausted() { Err(StatusCode::URI_TOO_LONG.into()) } else { Ok(()) }
}

/// Returns the steps of [`Work`] for reading all headers once.
pub(super) fn steps(headers: &HeaderMap) -> usize {
    headers.iter().map(|(name, value)| 1 + (name.as_str().len() + value.len()) / 4).sum()
}

/// Returns the text of a header, or an empty string.
pub(super) fn text(headers: &HeaderMap, name: HeaderName) -> &str {
    headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

/// Returns the items of a header that is a comma-separated list.
pub(super) fn items(headers: &HeaderMap, name: HeaderName) -> impl Iterator<Item = &str> {
    let lines = headers.get_all(name).into_iter().filter_map(|line| line.to_str().ok());
    lines.flat_map(|line| line.split(',')).map(str::trim)
}

/// Adds `name` to `Vary` unless it is there.
pub(super) fn add_vary(headers: &mut HeaderMap, name: &'static str) {
    if !items(headers, http::header::VARY).any(|item| item.eq_ignore_ascii_case(name)) {
        headers.append(http::header::VARY, HeaderValue::from_static(name));
    }
}

/// Returns a content type in lower case and without parameters.
pub(super) fn media_type(content_type: &str) -> String {
    content_type.split(';').next().unwrap_or_default().trim().to_ascii_lowercase()
}

/// Returns true if the response has no body, or one whose parts must not be delayed: a tunnel,
/// server-sent events or gRPC.
pub(super) fn must_pass_unchanged(response: &Response) -> bool {
    let media_type = media_type(text(&response.head.headers, CONTENT_TYPE));
    matches!(response.head.status.as_u16(), 101 | 204 | 205 | 304)
        || media_type == "text/event-stream"
        || media_type.starts_with("application/grpc")
}

/// Returns the length of a body, if it is known in advance.
pub(super) fn known_length(headers: &HeaderMap, body: &Body) -> Option<u64> {
    text(headers, http::header::CONTENT_LENGTH).parse().ok().or_else(|| http_body::Body::size_hint(body).exact())
}
