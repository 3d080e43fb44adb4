//! The answer of a handler: a complete body, a stream, or the takeover of the connection.

use crate::error::ApiError;
use bytes::Bytes;
use hyper::StatusCode;
use std::io::{self, Write};
use std::os::unix::net::UnixStream;
use tokio::sync::mpsc;

/// A stream sends its buffered bytes once it has this many.
const CHUNK_BYTES: usize = 64 << 10;

/// The media type of JSON bodies.
pub(crate) const JSON: &str = "application/json";

/// The answer of a handler.
pub(crate) struct Response {
    pub(crate) status: StatusCode,
    pub(crate) headers: Headers,
    pub(crate) content: Content,
}

pub(crate) type Headers = Vec<(&'static str, String)>;
type Producer = Box<dyn FnOnce(&mut Output) -> Result<(), ApiError>>;

/// The body of a [`Response`], or the function that takes over its connection.
pub(crate) enum Content {
    Complete(Bytes),
    Stream(Producer),
    Hijack(Box<dyn FnOnce(Hijacked)>),
}

impl Response {
    /// Answers with a status code and no body.
    pub(crate) fn empty(status: StatusCode) -> Self {
        Self { status, headers: Vec::new(), content: Content::Complete(Bytes::new()) }
    }

    /// Answers 204.
    pub(crate) fn no_content() -> Self {
        Self::empty(StatusCode::NO_CONTENT)
    }

    /// Answers 200 with a body.
    pub(crate) fn bytes(media_type: &str, body: impl Into<Bytes>) -> Self {
        Self::with(media_type, Content::Complete(body.into()))
    }

    /// Answers 200 with a line of JSON.
    pub(crate) fn json(value: &impl serde::Serialize) -> Self {
        match serde_json::to_string(value) {
            Ok(text) => Self::bytes(JSON, text + "\n"),
            Err(error) => ApiError::internal(&error).into(),
        }
    }

    /// Sends the headers at once, then runs `produce` on the handler's thread. If `produce` fails,
    /// the connection is cut, so that the client cannot mistake the body for a complete one.
    pub(crate) fn stream(
        media_type: &str,
        produce: impl FnOnce(&mut Output) -> Result<(), ApiError> + 'static,
    ) -> Self {
        Self::with(media_type, Content::Stream(Box::new(produce)))
    }

    /// Sends the headers, then passes the raw connection to `relay` on the handler's thread. The
    /// status is 101 if the client asked for an upgrade, and 200 otherwise.
    pub(crate) fn hijack(media_type: &str, relay: impl FnOnce(Hijacked) + 'static) -> Self {
        Self::with(media_type, Content::Hijack(Box::new(relay)))
    }

    fn with(media_type: &str, content: Content) -> Self {
        Self { status: StatusCode::OK, headers: vec![("Content-Type", media_type.to_owned())], content }
    }

    /// Replaces the status code.
    pub(crate) fn status(mut self, status: StatusCode) -> Self {
        self.status = status;
        self
    }

    /// Adds a header.
    pub(crate) fn header(mut self, name: &'static str, value: impl Into<String>) -> Self {
        self.headers.push((name, value.into()));
        self
    }
}

impl From<ApiError> for Response {
    fn from(error: ApiError) -> Self {
        Self::bytes(JSON, error.body()).status(error.status)
    }
}

/// A connection that no longer carries HTTP. It is closed when the handler returns.
#[derive(Debug)]
pub(crate) struct Hijacked {
    /// The connection, in blocking mode.
    pub(crate) socket: UnixStream,
    /// Bytes that the client sent right behind its request. They precede the socket's data.
    pub(crate) early_input: Bytes,
}

/// The body of a streamed response. Writes are buffered until `flush`. They block while the client
/// does not read, and fail once it has left.
#[derive(Debug)]
pub(crate) struct Output {
    chunks: mpsc::Sender<io::Result<Bytes>>,
    buffer: Vec<u8>,
}

impl Output {
    pub(crate) fn new(chunks: mpsc::Sender<io::Result<Bytes>>) -> Self {
        Self { chunks, buffer: Vec::new() }
    }

    /// Sends one line of JSON at once.
    pub(crate) fn json_line(&mut self, value: &impl serde::Serialize) -> io::Result<()> {
        serde_json::to_writer(&mut self.buffer, value)?;
        self.buffer.push(b'\n');
        self.flush()
    }

    /// Sends the rest of the buffer, and cuts the connection if `outcome` is an error.
    pub(crate) fn finish(mut self, outcome: Result<(), ApiError>) {
        if let (Ok(()), Err(error)) = (self.flush(), outcome) {
            tracing::warn!("a response ended early: {}", error.message);
            self.chunks.blocking_send(Err(io::Error::other(error.message))).ok();
        }
    }
}

impl Write for Output {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = bytes.len().min(CHUNK_BYTES);
        self.buffer.extend_from_slice(&bytes[..count]);
        if self.buffer.len() >= CHUNK_BYTES {
            self.flush()?;
        }
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        let is_open = match self.buffer.is_empty() {
            true => !self.chunks.is_closed(),
            false => self.chunks.blocking_send(Ok(std::mem::take(&mut self.buffer).into())).is_ok(),
        };
        if is_open { Ok(()) } else { Err(io::ErrorKind::BrokenPipe.into()) }
    }
}
