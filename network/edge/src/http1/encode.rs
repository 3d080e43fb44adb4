//! Writes heads and bodies to a connection.

use super::decode::may_trail;
use super::repair::RawQuery;
use super::syntax;
use super::wire::{HEAD_BYTES_USUAL, Output, Wire};
use crate::message::{Body, BodyError, is_hop_by_hop};
use bytes::Bytes;
use http::header::{self, HeaderMap, HeaderValue};
use http::{Method, StatusCode};
use http_body::Body as _;
use std::cell::RefCell;
use std::io::Write;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::SystemTime;
use tokio::io::{AsyncRead, AsyncWrite};

/// The way in which the recipient finds the end of a body.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Framing {
    /// The message has no body, whatever its `Content-Length` says.
    None,
    Length(u64),
    Chunked,
    /// The sender closes its direction of the connection.
    Close,
}

impl Framing {
    /// Returns the framing for a body of known length, or else `Chunked`.
    pub(super) fn of(headers: &HeaderMap, body: &Body) -> Self {
        let declared = || syntax::length(headers.get(header::CONTENT_LENGTH)?.as_bytes());
        body.size_hint().exact().or_else(declared).map_or(Self::Chunked, Self::Length)
    }
}

/// Writes the head of a request, and returns the framing of its body.
pub(super) fn request_head(
    out: &mut Vec<u8>,
    head: &http::request::Parts,
    lines: &[u8],
    body: &Body,
    upgrade: Option<&HeaderValue>,
    close: bool,
) -> Framing {
    out.reserve(HEAD_BYTES_USUAL);
    out.extend_from_slice(head.method.as_str().as_bytes());
    out.push(b' ');
    out.extend_from_slice(head.uri.path().as_bytes());
    if let Some(query) = head.uri.query() {
        out.push(b'?');
        out.extend_from_slice(head.extensions.get::<RawQuery>().map_or(query.as_bytes(), |raw| &raw.0[..]));
    }
    out.extend_from_slice(b" HTTP/1.1\r\n");
    let seen = fields(out, &head.headers);
    out.extend_from_slice(lines);
    let expects_body = seen.length.is_some() || matches!(head.method, Method::POST | Method::PUT | Method::PATCH);
    let framing = match Framing::of(&head.headers, body) {
        Framing::Length(0) if !expects_body => Framing::None,
        framing => framing,
    };
    framing_field(out, framing);
    if let Some(protocol) = upgrade {
        upgrade_fields(out, protocol);
    } else if close {
        field(out, "connection", b"close");
    } else if seen.te {
        out.extend_from_slice(b"te: trailers\r\nconnection: te\r\n");
    }
    out.extend_from_slice(b"\r\n");
    framing
}

/// Writes the head of a response. `connection` is the value of the field with that name.
pub(super) fn response_head(
    out: &mut Vec<u8>,
    status: StatusCode,
    headers: &HeaderMap,
    lines: &[u8],
    framing: Framing,
    connection: Option<&str>,
) {
    out.reserve(HEAD_BYTES_USUAL);
    out.extend_from_slice(b"HTTP/1.1 ");
    out.extend_from_slice(status.as_str().as_bytes());
    out.push(b' ');
    out.extend_from_slice(status.canonical_reason().unwrap_or_default().as_bytes());
    out.extend_from_slice(b"\r\n");
    out.extend_from_slice(lines);
    let seen = fields(out, headers);
    framing_field(out, framing);
    if !status.is_informational() {
        // The answer to HEAD and status 304 state the length of a body that they do not have.
        if let (Some(length), Framing::None, false) = (seen.length, framing, status == StatusCode::NO_CONTENT) {
            field(out, "content-length", length.as_bytes());
        }
        if !seen.date && lines.is_empty() {
            date(out);
        }
    } else if let (StatusCode::SWITCHING_PROTOCOLS, Some(protocol)) = (status, headers.get(header::UPGRADE)) {
        upgrade_fields(out, protocol);
    }
    if let Some(connection) = connection {
        field(out, "connection", connection.as_bytes());
    }
    out.extend_from_slice(b"\r\n");
}

/// The fields of a head that affect the fields which the encoder adds.
#[derive(Default)]
struct Seen<'a> {
    length: Option<&'a HeaderValue>,
    date: bool,
    te: bool,
}

/// Writes all fields except those about framing and the connection. A middleware that sets one of
/// these can therefore not make the recipient misread the message.
fn fields<'a>(out: &mut Vec<u8>, headers: &'a HeaderMap) -> Seen<'a> {
    let mut seen = Seen::default();
    for (name, value) in headers {
        match name.as_str() {
            "content-length" => seen.length = Some(value),
            "te" => seen.te = true,
            name if is_hop_by_hop(name.as_bytes()) => {}
            name => {
                seen.date |= name == "date";
                field(out, name, value.as_bytes());
            }
        }
    }
    seen
}

fn framing_field(out: &mut Vec<u8>, framing: Framing) {
    match framing {
        Framing::Length(length) => field(out, "content-length", itoa::Buffer::new().format(length).as_bytes()),
        Framing::Chunked => field(out, "transfer-encoding", b"chunked"),
        Framing::None | Framing::Close => {}
    }
}

fn upgrade_fields(out: &mut Vec<u8>, protocol: &HeaderValue) {
    field(out, "upgrade", protocol.as_bytes());
    field(out, "connection", b"Upgrade");
}

/// Writes the field `Date`, which a proxy must add if it is missing (RFC 9110, section 6.6.1).
pub(super) fn date(out: &mut Vec<u8>) {
    _ = write!(out, "date: {}\r\n", httpdate::HttpDate::from(SystemTime::now()));
}

fn field(out: &mut Vec<u8>, name: &str, text: &[u8]) {
    out.extend_from_slice(name.as_bytes());
    value(out, text);
}

/// Writes the rest of a field after its name.
pub(super) fn value(out: &mut Vec<u8>, value: &[u8]) {
    out.extend_from_slice(b": ");
    out.extend_from_slice(value);
    out.extend_from_slice(b"\r\n");
}

/// The side that made sending a body fail.
#[derive(Debug)]
pub(super) enum SendError {
    Body(BodyError),
    Connection,
}

/// Copies a body to a connection, behind the head that waits in its output.
pub(super) struct Sender {
    /// `None` once all of the body is in the output, or the body has failed.
    body: Option<Body>,
    /// A length counts down.
    framing: Framing,
    error: Option<BodyError>,
    awaits_body: bool,
    /// The bytes of the body so far.
    pub(super) sent: u64,
}

impl Sender {
    pub(super) fn new(body: Body, framing: Framing) -> Self {
        let body = (!matches!(framing, Framing::None | Framing::Length(0))).then_some(body);
        Self { body, framing, error: None, awaits_body: false, sent: 0 }
    }

    /// Moves the frames that are ready into the output. Returns true if the body has to wait.
    ///
    /// `wire` is not borrowed while the body is polled, since the body may read from it.
    pub(super) fn gather<S>(&mut self, wire: &RefCell<Wire<S>>, cx: &mut Context<'_>) -> bool {
        while let Some(body) = self.body.as_mut().filter(|_| wire.borrow().output.has_capacity()) {
            let frame = Pin::new(&mut *body).poll_frame(cx);
            let Poll::Ready(frame) = frame else { return true };
            let last = body.is_end_stream();
            let result = {
                let output = &mut wire.borrow_mut().output;
                match frame.map(|frame| frame.map(http_body::Frame::into_data)) {
                    Some(Ok(Ok(data))) if last => self.data(output, data).and_then(|_| self.end(output, None)),
                    Some(Ok(Ok(data))) => self.data(output, data),
                    Some(Ok(Err(other))) => self.end(output, other.trailers_ref()),
                    Some(Err(error)) => Err(error),
                    None => self.end(output, None),
                }
            };
            if !matches!(result, Ok(Step::More)) {
                (self.body, self.error) = (None, result.err());
            }
        }
        false
    }

    /// Returns true if the last poll stopped for the body, and not for the connection.
    pub(super) fn awaits_body(&self) -> bool {
        self.awaits_body
    }

    /// Removes the error of the body, if it has failed.
    pub(super) fn take_error(&mut self) -> Option<BodyError> {
        self.error.take()
    }

    /// Sends until the body has ended. Data is written as soon as the body has to wait, and the
    /// data before an error is written too.
    pub(super) fn poll<S: AsyncRead + AsyncWrite + Unpin>(
        &mut self,
        wire: &RefCell<Wire<S>>,
        cx: &mut Context<'_>,
    ) -> Poll<Result<(), SendError>> {
        loop {
            self.awaits_body = false;
            let waiting = self.gather(wire, cx);
            ready!(wire.borrow_mut().poll_flush(cx)).map_err(|_| SendError::Connection)?;
            if waiting {
                self.awaits_body = true;
                return Poll::Pending;
            }
            if self.body.is_none() {
                break;
            }
        }
        if let Some(error) = self.error.take() {
            return Poll::Ready(Err(SendError::Body(error)));
        }
        if self.framing == Framing::Close {
            // This fails if the recipient has closed first, and then nothing is lost.
            _ = ready!(wire.borrow_mut().poll_shutdown(cx));
        }
        Poll::Ready(Ok(()))
    }

    fn data(&mut self, output: &mut Output, data: Bytes) -> Result<Step, BodyError> {
        let count = data.len() as u64;
        match &mut self.framing {
            Framing::Length(left) => {
                *left = left.checked_sub(count).ok_or(BodyError::Malformed)?;
                output.push(data);
            }
            // An empty chunk would end the body.
            Framing::Chunked if count == 0 => {}
            Framing::Chunked => {
                output.buffer.reserve(data.len() + 32);
                _ = write!(output.buffer, "{count:x}\r\n");
                output.buffer.extend_from_slice(&data);
                output.buffer.extend_from_slice(b"\r\n");
            }
            Framing::None | Framing::Close => output.push(data),
        }
        self.sent += count;
        Ok(Step::More)
    }

    fn end(&self, output: &mut Output, trailers: Option<&HeaderMap>) -> Result<Step, BodyError> {
        match self.framing {
            Framing::Length(1..) => return Err(BodyError::Malformed),
            Framing::Chunked => {
                output.buffer.extend_from_slice(b"0\r\n");
                for (name, value) in trailers.into_iter().flatten().filter(|(name, _)| may_trail(name)) {
                    field(&mut output.buffer, name.as_str(), value.as_bytes());
                }
                output.buffer.extend_from_slice(b"\r\n");
            }
            Framing::Length(0) | Framing::None | Framing::Close => {}
        }
        Ok(Step::End)
    }
}

enum Step {
    More,
    End,
}
