//! Accepts connections, passes their requests to the router, and hands hijacked connections over.

use crate::connection::{Connection, HANDLERS_MAX};
use crate::context::Context;
use crate::endpoints;
use crate::request::Hangup;
use crate::response::Hijacked;
use crate::socket::Socket;
use axum::Router;
use engine::Engine;
use hyper::server::conn::http1;
use hyper::service::{Service as _, service_fn};
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use percent_encoding::AsciiSet;
use serve::Limits;
use std::io;
use std::net::Shutdown;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::sync::{Notify, Semaphore, mpsc, watch};

/// The number of open connections. Further clients wait in the socket's backlog.
const CONNECTIONS_MAX: usize = 16_384;
/// The longest request line that is read ahead. hyper refuses longer URIs.
const REQUEST_LINE_BYTES_MAX: u64 = 64 << 10;

/// A server for the Docker Engine API.
#[derive(Debug)]
pub struct Server {
    socket: Socket,
    context: Arc<Context>,
    router: Router,
    handlers: Arc<Semaphore>,
    /// Every connection holds a receiver of this channel, and so does every running handler. The
    /// server is idle when the channel is closed.
    activity: watch::Sender<()>,
    connected: Notify,
}

impl Server {
    /// Prepares a server on `socket`, and raises the process's limit of open files to the maximum.
    pub fn new(engine: Engine, socket: Socket) -> Self {
        kernel::descriptor::raise_limit(u64::MAX);
        Self {
            socket,
            context: Arc::new(Context::new(engine)),
            router: endpoints::router(),
            handlers: Arc::new(Semaphore::new(HANDLERS_MAX)),
            activity: watch::Sender::new(()),
            connected: Notify::new(),
        }
    }

    /// Serves requests until `stop` completes, or until no client was connected for `idle`.
    /// Handlers that are still running are left to end with the process.
    ///
    /// # Errors
    /// Fails if the async runtime cannot be set up.
    pub fn run(self, idle: Option<Duration>, stop: impl Future<Output = ()>) -> io::Result<()> {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        builder.thread_stack_size(::engine::WALK_STACK_BYTES);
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
        let connection = |stream, socket, slot| {
            self.connected.notify_one();
            let task = self.open(stream, socket);
            async move {
                task.await;
                drop(slot);
            }
        };
        let listener = DuplicatingListener(self.socket.listener()?);
        serve::accept(listener, Limits::new(CONNECTIONS_MAX), self.idle_for(idle), connection).await;
        Ok(())
    }

    async fn idle_for(&self, idle: Option<Duration>) {
        let Some(idle) = idle else { return std::future::pending().await };
        while tokio::time::timeout(idle, self.connected.notified()).await.is_ok() {
            self.activity.closed().await;
        }
    }

    /// Returns the task that serves a new connection.
    fn open(&self, stream: tokio::net::UnixStream, socket: Arc<UnixStream>) -> impl Future<Output = ()> + use<> {
        let (hijacks, mut hijack_requests) = mpsc::channel(1);
        let connection = Connection {
            context: self.context.clone(),
            handlers: self.handlers.clone(),
            hangup: Hangup(socket.clone()),
            hijacks,
            _activity: self.activity.subscribe(),
        };
        let router = TowerToHyperService::new(self.router.clone());
        let service = service_fn(move |mut request| {
            endpoints::normalize(&mut request);
            request.extensions_mut().insert(connection.clone());
            Box::pin(router.call(request))
        });
        let mut builder = http1::Builder::new();
        // Scripts pipe a request into `nc` or `socat`, which stop sending before the answer comes.
        // Some of them also compare header names in docker's spelling.
        builder.half_close(true).title_case_headers(true);
        async move {
            let (reader, writer) = stream.into_split();
            let mut reader = BufReader::new(reader);
            let Ok(line) = escaped_request_line(&mut reader).await else { return };
            let stream = tokio::io::join(io::Cursor::new(line).chain(reader), writer);
            let mut http = builder.serve_connection(TokioIo::new(stream), service);
            // hyper's own upgrades need status 101, but docker also hands over the connection after
            // status 200. The connection is therefore taken apart before hyper writes any response.
            let (handler, is_answered) = tokio::select! {
                outcome = &mut http => (None, outcome.is_ok()),
                handler = hijack_requests.recv() => (handler, false),
            };
            let Some(handler) = handler else {
                if is_answered {
                    let stream: Box<dyn serve::Stream> = Box::new(http.into_parts().io.into_inner());
                    serve::linger(stream).await;
                }
                return drop(socket.shutdown(Shutdown::Both));
            };
            let http1::Parts { io, read_buf, .. } = http.into_parts();
            let (reader, writer) = io.into_inner().into_inner();
            let (_, reader) = reader.into_inner();
            let early_input = [&read_buf[..], reader.buffer()].concat().into();
            if let Ok(Ok(socket)) = reader.into_inner().reunite(writer).map(tokio::net::UnixStream::into_std) {
                handler.send(Hijacked { socket, early_input }).ok();
            }
        }
    }
}

/// Returns each connection with a second descriptor. If there is none left, the server pauses
/// instead of dropping all waiting clients.
struct DuplicatingListener(tokio::net::UnixListener);

impl serve::Listener for DuplicatingListener {
    type Stream = tokio::net::UnixStream;
    type Peer = Arc<UnixStream>;

    async fn next(&mut self) -> io::Result<(tokio::net::UnixStream, Arc<UnixStream>)> {
        let (stream, _) = self.0.accept().await?;
        let duplicate = UnixStream::from(stream.as_fd().try_clone_to_owned()?);
        Ok((stream, Arc::new(duplicate)))
    }
}

/// Reads the first line of a connection and percent-encodes the characters that dockerd accepts in
/// a query but hyper does not. Scripts send them, as in `curl -g '...?filters={"id":["a"]}'`.
async fn escaped_request_line(reader: &mut (impl AsyncBufRead + Unpin)) -> io::Result<Vec<u8>> {
    const REFUSED: &AsciiSet = &AsciiSet::EMPTY.add(b'"').add(b'<').add(b'>');
    let mut line = Vec::new();
    reader.take(REQUEST_LINE_BYTES_MAX).read_until(b'\n', &mut line).await?;
    Ok(percent_encoding::percent_encode(&line, REFUSED).to_string().into_bytes())
}
