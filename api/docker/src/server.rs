//! Accepts connections, and passes requests from hyper to the handlers' threads.

use crate::context::Context;
use crate::endpoints::ROUTES;
use crate::error::ApiError;
use crate::request::{Hangup, Request};
use crate::response::{Content, Hijacked, Output, Response};
use crate::router::{self, Handler};
use crate::socket::Socket;
use crate::version::{self, Version};
use bytes::Bytes;
use engine::Engine;
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::{StatusCode, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::socket::{ControlMessage, MsgFlags, sendmsg};
use percent_encoding::AsciiSet;
use std::fs::File;
use std::io::{self, IoSlice, Write};
use std::net::Shutdown;
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::net::UnixStream;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::sync::{Semaphore, mpsc, oneshot, watch};

/// The number of requests that may run at once. Each has a thread, and a client that follows logs
/// or events keeps its thread. Further requests get status 503.
const HANDLERS_MAX: usize = 4096;
/// The number of open connections. Further clients wait in the socket's backlog.
const CONNECTIONS_MAX: usize = 16_384;
/// The number of chunks that may wait for a slow client before the handler blocks.
const QUEUED_CHUNKS_MAX: usize = 2;
/// The pause after `accept` fails, for example because the process has no free descriptor.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);
/// The longest request line that is read ahead. hyper refuses longer URIs.
const REQUEST_LINE_BYTES_MAX: u64 = 64 << 10;

type HttpResponse = hyper::Response<BoxBody<Bytes, io::Error>>;

/// A server for the Docker Engine API.
#[derive(Debug)]
pub struct Server {
    socket: Socket,
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    context: Context,
    handlers: Arc<Semaphore>,
    /// Every connection holds a receiver of this channel, and so does every running handler. The
    /// server is idle when the channel is closed.
    activity: watch::Sender<()>,
}

impl Server {
    /// Prepares a server on `socket`, and raises the process's limit of open files to the maximum.
    pub fn new(engine: Engine, socket: Socket) -> Self {
        if let Ok((_, hard)) = getrlimit(Resource::RLIMIT_NOFILE) {
            setrlimit(Resource::RLIMIT_NOFILE, hard, hard).ok();
        }
        let handlers = Arc::new(Semaphore::new(HANDLERS_MAX));
        Self {
            socket,
            shared: Arc::new(Shared { context: Context::new(engine), handlers, activity: watch::Sender::new(()) }),
        }
    }

    /// Serves requests until `stop` completes, or until no client was connected for `idle`.
    /// Handlers that are still running are left to end with the process.
    ///
    /// # Errors
    /// Fails if the async runtime cannot be set up.
    pub fn run(self, idle: Option<Duration>, stop: impl Future<Output = ()>) -> io::Result<()> {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let runtime = builder.enable_all().max_blocking_threads(HANDLERS_MAX).thread_name("docker-api").build()?;
        let outcome = runtime.block_on(async {
            tokio::select! {
                outcome = self.accept(idle) => outcome,
                () = stop => Ok(()),
            }
        });
        runtime.shutdown_background();
        outcome
    }

    async fn accept(&self, idle: Option<Duration>) -> io::Result<()> {
        let listener = self.socket.listener()?;
        let connections = Arc::new(Semaphore::new(CONNECTIONS_MAX));
        loop {
            let slot = connections.clone().acquire_owned().await.map_err(io::Error::other)?;
            let accepted = tokio::select! {
                biased;
                accepted = listener.accept() => accepted,
                () = self.idle_for(idle) => return Ok(()),
            };
            match accepted.and_then(|(stream, _)| Connection::open(stream, self.shared.clone())) {
                Ok(served) => drop(tokio::spawn(async move {
                    served.await;
                    drop(slot);
                })),
                Err(error) => {
                    tracing::warn!("failed to accept a connection to the Docker API: {error}");
                    tokio::time::sleep(ACCEPT_RETRY).await;
                }
            }
        }
    }

    async fn idle_for(&self, idle: Option<Duration>) {
        let Some(idle) = idle else { return std::future::pending().await };
        self.shared.activity.closed().await;
        tokio::time::sleep(idle).await;
    }
}

/// The state of one connection, which its requests share.
#[derive(Clone)]
struct Connection {
    shared: Arc<Shared>,
    hangup: Hangup,
    /// A handler sends a channel here to take the connection away from hyper.
    hijacks: mpsc::Sender<oneshot::Sender<Hijacked>>,
    _activity: watch::Receiver<()>,
}

impl Connection {
    /// Returns the task that serves a new connection.
    fn open(stream: tokio::net::UnixStream, shared: Arc<Shared>) -> io::Result<impl Future<Output = ()>> {
        let socket = Arc::new(UnixStream::from(stream.as_fd().try_clone_to_owned()?));
        let (hijacks, mut hijack_requests) = mpsc::channel(1);
        let activity = shared.activity.subscribe();
        let connection = Self { shared, hangup: Hangup(socket.clone()), hijacks, _activity: activity };
        let service = service_fn(move |request| Box::pin(connection.clone().answer(request)));
        let mut builder = http1::Builder::new();
        // Scripts pipe a request into `nc` or `socat`, which stop sending before the answer comes.
        // Some of them also compare header names in docker's spelling.
        builder.half_close(true).title_case_headers(true);
        Ok(async move {
            let (reader, writer) = stream.into_split();
            let mut reader = BufReader::new(reader);
            let Ok(line) = escaped_request_line(&mut reader).await else { return };
            let stream = tokio::io::join(io::Cursor::new(line).chain(reader), writer);
            let mut http = builder.serve_connection(TokioIo::new(stream), service);
            // hyper's own upgrades need status 101, but docker also hands over the connection after
            // status 200. The connection is therefore taken apart before hyper writes any response.
            let handler = tokio::select! {
                _ = &mut http => None,
                handler = hijack_requests.recv() => handler,
            };
            let Some(handler) = handler else { return drop(socket.shutdown(Shutdown::Both)) };
            let http1::Parts { io, read_buf, .. } = http.into_parts();
            let (reader, writer) = io.into_inner().into_inner();
            let (_, reader) = reader.into_inner();
            let early_input = [&read_buf[..], reader.buffer()].concat().into();
            if let Ok(Ok(socket)) = reader.into_inner().reunite(writer).map(tokio::net::UnixStream::into_std) {
                handler.send(Hijacked { socket, early_input }).ok();
            }
        })
    }

    async fn answer(self, request: hyper::Request<Incoming>) -> io::Result<HttpResponse> {
        let (reply, replied) = oneshot::channel();
        let permit = self.shared.handlers.clone().try_acquire_owned();
        let permit = permit.map_err(|_| ApiError::unavailable(format!("{HANDLERS_MAX} requests are already running")));
        match permit.and_then(|permit| Ok((permit, self.route(request)?))) {
            Ok((permit, (handler, request))) => drop(tokio::task::spawn_blocking(move || {
                self.handle(handler, request, reply);
                drop(permit);
            })),
            Err(error) => self.send(error.into(), false, reply),
        }
        replied.await.map_err(io::Error::other)
    }

    fn route(&self, request: hyper::Request<Incoming>) -> Result<(Handler, Request), ApiError> {
        let path = percent_encoding::percent_decode_str(request.uri().path()).decode_utf8_lossy().into_owned();
        // Some clients join a base that ends in a slash with a path that begins with one.
        let path = path.replace("//", "/");
        tracing::debug!(method = %request.method(), path, "request");
        let (version, path) = version::split_prefix(&path);
        let found = router::find(ROUTES, request.method().as_str(), path);
        let (handler, name) = found.ok_or_else(|| ApiError::not_found("page not found"))?;
        let version = version.map_or(Ok(Version::NEWEST), Version::accept)?;
        Ok((handler, Request::new(request, version, name.to_owned(), self.hangup.clone())))
    }

    /// Runs a handler and sends its response. Blocks until the response is complete.
    fn handle(&self, handler: Handler, mut request: Request, reply: oneshot::Sender<HttpResponse>) {
        let outcome = catch_unwind(AssertUnwindSafe(|| handler(&self.shared.context, &mut request)));
        let response = outcome.unwrap_or_else(|_| Err(panicked())).unwrap_or_else(|error| {
            tracing::debug!(status = error.status.as_u16(), "{}", error.message);
            error.into()
        });
        self.send(response, request.header("upgrade").is_some(), reply);
    }

    fn send(&self, response: Response, wants_upgrade: bool, reply: oneshot::Sender<HttpResponse>) {
        let Response { status, mut headers, content } = response;
        headers.extend([
            ("Api-Version", Version::NEWEST.to_string()),
            ("Docker-Experimental", "false".to_owned()),
            ("Ostype", "linux".to_owned()),
            ("Server", format!("shoal/{} (linux)", env!("CARGO_PKG_VERSION"))),
        ]);
        let send = |reply: oneshot::Sender<HttpResponse>, body| {
            let head = headers.iter().fold(hyper::Response::builder(), |head, (name, value)| head.header(*name, value));
            head.status(status).body(body).is_ok_and(|response| reply.send(response).is_ok())
        };
        match content {
            Content::Complete(bytes) => drop(send(reply, Full::new(bytes).map_err(|never| match never {}).boxed())),
            Content::Stream(produce) => {
                let (chunks, mut queue) = mpsc::channel::<io::Result<Bytes>>(QUEUED_CHUNKS_MAX);
                let frames = futures::stream::poll_fn(move |task| queue.poll_recv(task).map_ok(Frame::data));
                if send(reply, StreamBody::new(frames).boxed()) {
                    let mut output = Output::new(chunks);
                    let outcome = catch_unwind(AssertUnwindSafe(|| produce(&mut output)));
                    output.finish(outcome.unwrap_or_else(|_| Err(panicked())));
                }
            }
            Content::Hijack(relay) => {
                if let Ok(connection) = self.hijack(&headers, wants_upgrade) {
                    relay(connection);
                }
                self.hangup.0.shutdown(Shutdown::Both).ok();
            }
        }
    }

    /// Takes the connection away from hyper and writes the head of the response.
    fn hijack(&self, headers: &[(&str, String)], wants_upgrade: bool) -> io::Result<Hijacked> {
        let (sender, receiver) = oneshot::channel();
        self.hijacks.blocking_send(sender).map_err(|_| io::ErrorKind::BrokenPipe)?;
        let connection = receiver.blocking_recv().map_err(io::Error::other)?;
        let status = if wants_upgrade { "101 UPGRADED\r\nConnection: Upgrade\r\nUpgrade: tcp" } else { "200 OK" };
        let headers: String = headers.iter().map(|(name, value)| format!("{name}: {value}\r\n")).collect();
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

/// Reads the first line of a connection and percent-encodes the characters that dockerd accepts in
/// a query but hyper does not. Scripts send them, as in `curl -g '...?filters={"id":["a"]}'`.
async fn escaped_request_line(reader: &mut (impl AsyncBufRead + Unpin)) -> io::Result<Vec<u8>> {
    const REFUSED: &AsciiSet = &AsciiSet::EMPTY.add(b'"').add(b'<').add(b'>');
    let mut line = Vec::new();
    reader.take(REQUEST_LINE_BYTES_MAX).read_until(b'\n', &mut line).await?;
    Ok(percent_encoding::percent_encode(&line, REFUSED).to_string().into_bytes())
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
