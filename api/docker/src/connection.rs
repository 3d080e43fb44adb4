//! Runs blocking handlers as routes of axum, and sends their responses on the client's connection.

use crate::context::Context;
use crate::error::ApiError;
use crate::request::{Hangup, Request};
use crate::response::{Content, Headers, Hijacked, JSON, Output, Response};
use crate::version::Version;
use axum::body::Body;
use axum::extract::{Path, Request as HttpRequest};
use axum::response::Response as HttpResponse;
use axum::routing::{MethodFilter, MethodRouter};
use hyper::StatusCode;
use nix::sys::socket::{ControlMessage, MsgFlags, sendmsg};
use std::fs::File;
use std::io::{self, IoSlice, Write};
use std::net::Shutdown;
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use tokio::sync::{Semaphore, mpsc, oneshot, watch};

/// The number of requests that may run at once. Each has a thread, and a client that follows logs
/// or events keeps its thread. Further requests get status 503.
pub(crate) const HANDLERS_MAX: usize = 4096;
/// The number of chunks that may wait for a slow client before the handler blocks.
const QUEUED_CHUNKS_MAX: usize = 2;

/// The headers of every response, besides `Api-Version`.
const HEADERS: [(&str, &str); 3] = [
    ("Docker-Experimental", "false"),
    ("Ostype", "linux"),
    ("Server", concat!("shoal/", env!("CARGO_PKG_VERSION"), " (linux)")),
];

/// A function that answers a request. It runs on a thread of its own and may block.
type Handler = fn(&Context, &mut Request) -> Result<Response, ApiError>;

pub(crate) fn get(handler: Handler) -> MethodRouter {
    on(MethodFilter::GET, handler)
}

pub(crate) fn head(handler: Handler) -> MethodRouter {
    on(MethodFilter::HEAD, handler)
}

pub(crate) fn post(handler: Handler) -> MethodRouter {
    on(MethodFilter::POST, handler)
}

pub(crate) fn put(handler: Handler) -> MethodRouter {
    on(MethodFilter::PUT, handler)
}

pub(crate) fn delete(handler: Handler) -> MethodRouter {
    on(MethodFilter::DELETE, handler)
}

fn on(method: MethodFilter, handler: Handler) -> MethodRouter {
    axum::routing::on(method, move |name: Option<Path<String>>, request: HttpRequest| async move {
        // Unlike docker, axum passes HEAD to the handler of GET, and lets `{name}` match nothing.
        if (method == MethodFilter::GET && request.method() == "HEAD")
            || name.as_ref().is_some_and(|name| name.is_empty())
        {
            return not_found().await;
        }
        answer(handler, name.map_or_else(String::new, |name| name.0), request).await.unwrap_or_else(refusal)
    })
}

/// Answers a request with an unknown path or method.
pub(crate) async fn not_found() -> HttpResponse {
    refusal(ApiError::not_found("page not found"))
}

async fn answer(handler: Handler, name: String, mut request: HttpRequest) -> Result<HttpResponse, ApiError> {
    let connection: Connection = request.extensions_mut().remove().expect("the server adds it to each request");
    let permit = connection.handlers.clone().try_acquire_owned();
    let permit = permit.map_err(|_| ApiError::unavailable(format!("{HANDLERS_MAX} requests are already running")))?;
    let version =
        request.extensions().get().map_or(Ok(Version::NEWEST), |VersionPrefix(text)| Version::accept(text))?;
    let request = Request::new(request, version, name, connection.hangup.clone());
    let (reply, replied) = oneshot::channel();
    tokio::task::spawn_blocking(move || {
        connection.handle(handler, request, reply);
        drop(permit);
    });
    replied.await.map_err(|error| ApiError::internal(&error))
}

fn refusal(error: ApiError) -> HttpResponse {
    http_response(error.status, vec![("Content-Type", JSON.to_owned())], error.body().into())
}

fn http_response(status: StatusCode, headers: Headers, body: Body) -> HttpResponse {
    let head = with_common(headers).fold(HttpResponse::builder(), |head, (name, value)| head.header(name, value));
    head.status(status).body(body).unwrap_or_else(|error| refusal(ApiError::internal(&error)))
}

/// Adds the headers that every response has.
fn with_common(mut headers: Headers) -> impl Iterator<Item = (&'static str, String)> {
    headers.push(("Api-Version", Version::NEWEST.to_string()));
    headers.into_iter().chain(HEADERS.map(|(name, value)| (name, value.to_owned())))
}

/// The unchecked version with which a request's path began.
#[derive(Clone)]
pub(crate) struct VersionPrefix(pub(crate) String);

/// The state of one connection. Each of its requests carries it as an extension.
#[derive(Clone)]
pub(crate) struct Connection {
    pub(crate) context: Arc<Context>,
    /// The server's [`HANDLERS_MAX`] permits.
    pub(crate) handlers: Arc<Semaphore>,
    pub(crate) hangup: Hangup,
    /// A handler sends a channel here to take the connection away from hyper.
    pub(crate) hijacks: mpsc::Sender<oneshot::Sender<Hijacked>>,
    /// Keeps the server from counting as idle.
    pub(crate) _activity: watch::Receiver<()>,
}

impl Connection {
    /// Runs a handler and sends its response. Blocks until the response is complete.
    fn handle(&self, handler: Handler, mut request: Request, reply: oneshot::Sender<HttpResponse>) {
        let outcome = catch_unwind(AssertUnwindSafe(|| handler(&self.context, &mut request)));
        let Response { status, headers, content } =
            outcome.unwrap_or_else(|_| Err(panicked())).unwrap_or_else(|error| {
                tracing::debug!(status = error.status.as_u16(), "{}", error.message);
                error.into()
            });
        match content {
            Content::Complete(bytes) => drop(reply.send(http_response(status, headers, bytes.into()))),
            Content::Stream(produce) => {
                let (chunks, mut queue) = mpsc::channel(QUEUED_CHUNKS_MAX);
                let mut output = Output::new(chunks);
                let body = Body::from_stream(futures::stream::poll_fn(move |task| queue.poll_recv(task)));
                if reply.send(http_response(status, headers, body)).is_ok() {
                    let outcome = catch_unwind(AssertUnwindSafe(|| produce(&mut output)));
                    output.finish(outcome.unwrap_or_else(|_| Err(panicked())));
                }
            }
            Content::Hijack(relay) => {
                if let Ok(connection) = self.hijack(headers, request.header("upgrade").is_some()) {
                    relay(connection);
                }
                self.hangup.0.shutdown(Shutdown::Both).ok();
            }
        }
    }

    /// Takes the connection away from hyper and writes the head of the response.
    fn hijack(&self, headers: Headers, wants_upgrade: bool) -> io::Result<Hijacked> {
        let (sender, receiver) = oneshot::channel();
        self.hijacks.blocking_send(sender).map_err(|_| io::ErrorKind::BrokenPipe)?;
        let connection = receiver.blocking_recv().map_err(io::Error::other)?;
        let status = if wants_upgrade { "101 UPGRADED\r\nConnection: Upgrade\r\nUpgrade: tcp" } else { "200 OK" };
        let headers: String = with_common(headers).map(|(name, value)| format!("{name}: {value}\r\n")).collect();
        connection.socket.set_nonblocking(false)?;
        write_separately(&connection.socket, format!("HTTP/1.1 {status}\r\n{headers}\r\n").as_bytes())?;
        Ok(connection)
    }
}

/// Writes `head` so that the read that returns its end returns nothing that is written later.
///
/// Python's docker library reads the headers through a buffer and the output from the raw socket.
/// It loses any output that arrives together with the headers. The kernel ends a read at a message
/// that carries a descriptor (see unix(7)), and closes the descriptor if the reader does not ask
/// for it.
fn write_separately(mut socket: &UnixStream, head: &[u8]) -> io::Result<()> {
    let sent = File::open("/dev/null").ok().and_then(|null| {
        let control = [ControlMessage::ScmRights(&[null.as_raw_fd()])];
        sendmsg::<()>(socket.as_raw_fd(), &[IoSlice::new(head)], &control, MsgFlags::MSG_NOSIGNAL, None).ok()
    });
    socket.write_all(&head[sent.unwrap_or(0)..])
}

fn panicked() -> ApiError {
    ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, "the handler panicked; the log of shoal has the details")
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Read;

    #[test]
    fn a_late_reader_gets_the_head_without_the_output() {
        let (mut server, mut client) = UnixStream::pair().expect("a socket pair");
        write_separately(&server, b"head").expect("the client is connected");
        server.write_all(b"output").expect("the client is connected");
        let mut buffer = [0; 64];
        for expected in ["head", "output"] {
            let count = client.read(&mut buffer).expect("the data has arrived");
            assert_eq!(&buffer[..count], expected.as_bytes());
        }
    }
}
