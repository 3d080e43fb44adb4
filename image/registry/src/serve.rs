//! The registry's HTTP and HTTPS server, which passes each request to [`Registry::answer`].
//!
//! It limits connections, closes slow or idle ones, and shuts down gracefully.

use super::api::{CONNECTIONS_MAX, Client, Encrypted, Registry};
use super::stats::Stats;
use super::wakeups::{Socket, repolled};
use futures::FutureExt as _;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use hyper_util::server::graceful::{GracefulShutdown, Watcher};
use serve::{Connection, Limits, Stream, WhenFull};
use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

/// Timeout for the TLS handshake and for request headers.
const HEADERS_WITHIN: Duration = Duration::from_secs(30);
/// Maximum number of connections per IPv4 address or IPv6 /64, so that one client cannot exhaust
/// the server.
const CONNECTIONS_PER_ADDRESS_MAX: usize = CONNECTIONS_MAX / 2;
const LIMITS: Limits = Limits {
    when_full: WhenFull::Displace,
    per_address: Some(CONNECTIONS_PER_ADDRESS_MAX),
    headers_within: Some(HEADERS_WITHIN),
    ..Limits::new(CONNECTIONS_MAX)
};
/// Idle timeout between requests on a connection.
const IDLE_MAX: Duration = Duration::from_secs(90);
/// Time after which a connection is closed if a request is in progress but no data has moved in
/// either direction.
const STALLED_MAX: Duration = Duration::from_secs(1800);
/// Interval and timeout of HTTP/2 keep-alive pings.
const PING_EVERY: Duration = Duration::from_secs(30);
/// Number of bytes that a slow client must read to reset the write timeout, [`UNREAD_MAX`]. Without
/// a minimum, a client could keep a connection open by reading one byte at a time.
const TAKEN_MIN: u64 = 4096;
/// Time after which a client that does not read its response is disconnected.
const UNREAD_MAX: Duration = Duration::from_secs(60);
/// Time allowed for running requests to finish at shutdown.
const GRACE: Duration = Duration::from_secs(5);

/// Reads a certificate chain and its key (PEM) for [`serve`].
pub fn tls(certificate: &Path, key: &Path) -> io::Result<TlsAcceptor> {
    let bad = |path: &Path, error: &dyn std::error::Error| {
        io::Error::new(io::ErrorKind::InvalidData, format!("{}: {}", path.display(), text::error::chain(error)))
    };
    let read = |path: &Path| std::fs::read(path).map_err(|error| bad(path, &error));
    let chain = serve::tls::pem::certificates(&read(certificate)?).map_err(|error| bad(certificate, &error))?;
    let private = serve::tls::pem::private_key(&read(key)?).map_err(|error| bad(key, &error))?;
    let mut config = serve::tls::server_config(chain, private).map_err(|error| bad(certificate, &error))?;
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok(TlsAcceptor::from(Arc::new(config)))
}

/// Serves the registry on `listener` until `stop` completes.
pub async fn serve(
    registry: Arc<Registry>,
    listener: TcpListener,
    tls: Option<TlsAcceptor>,
    stop: impl Future<Output = ()>,
) {
    // The periodic work blocks on the disk, so it must not share a task with the listener.
    let mut upkeep = tokio::task::JoinSet::new();
    let own = Arc::clone(&registry);
    upkeep.spawn(async move { own.maintain().await });
    tokio::select! {
        () = serve_within(Arc::clone(&registry), listener, tls, stop, LIMITS, IDLE_MAX) => {}
        _ = upkeep.join_next() => tracing::error!("fatal: the registry's periodic task exited"),
    }
    registry.flush(GRACE).await;
}

async fn serve_within(
    registry: Arc<Registry>,
    listener: TcpListener,
    tls: Option<TlsAcceptor>,
    stop: impl Future<Output = ()>,
    limits: Limits,
    idle: Duration,
) {
    let graceful = GracefulShutdown::new();
    let timeouts = Timeouts { first_within: limits.headers_within.unwrap_or(idle), idle };
    let open = serve::accept(listener, limits, stop, |stream, peer: SocketAddr, slot| {
        let handshake = serve::handshake(Box::new(Socket::new(stream)), tls.clone(), limits);
        let registry = Arc::clone(&registry);
        let watcher = graceful.watcher();
        let client = (Client(peer.ip().to_canonical()), tls.is_some().then_some(Encrypted), slot.connection());
        async move {
            if let Some(stream) = handshake.await {
                connection(registry, stream, client, watcher, timeouts).await;
            }
            drop(slot);
        }
    });
    let _open = open.await;
    let _ = tokio::time::timeout(GRACE, graceful.shutdown()).await;
}

/// The times for which a connection may have no request.
#[derive(Debug, Clone, Copy)]
struct Timeouts {
    /// Before the first request.
    first_within: Duration,
    /// Between requests.
    idle: Duration,
}

fn connection(
    registry: Arc<Registry>,
    stream: Box<dyn Stream>,
    (client, encrypted, open): (Client, Option<Encrypted>, Arc<Connection>),
    watcher: Watcher,
    timeouts: Timeouts,
) -> impl Future<Output = ()> + Send {
    let activity = Arc::new(Activity::new());
    let (stream, close) = serve::lingering(stream);
    let stream = Watched::new(stream, Arc::clone(&activity), registry.stats());
    let seen = Arc::clone(&activity);
    let service = hyper::service::service_fn(move |mut request: hyper::Request<hyper::body::Incoming>| {
        let registry = Arc::clone(&registry);
        let running = Running::begin(&seen);
        request.extensions_mut().insert(client);
        request.extensions_mut().insert(Arc::clone(&open));
        if let Some(encrypted) = encrypted {
            request.extensions_mut().insert(encrypted);
        }
        async move {
            let (parts, body) = registry.answer(request).await.into_parts();
            // Store the `running` guard in the response body. The request then counts as active,
            // and the connection as not idle, until the body has been sent and dropped.
            Ok::<_, Infallible>(hyper::Response::from_parts(parts, TrackedBody { body, _running: running }))
        }
    });
    let mut builder = auto::Builder::new(TokioExecutor::new());
    builder.http1().timer(TokioTimer::new()).header_read_timeout(timeouts.first_within);
    builder
        .http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(128)
        .keep_alive_interval(PING_EVERY)
        .keep_alive_timeout(PING_EVERY);
    let connection = builder.serve_connection(TokioIo::new(stream), service).into_owned();
    let connection = repolled(watcher.watch(connection).map(|outcome| outcome.is_ok()).boxed());
    async move {
        let is_answered = tokio::select! {
            is_answered = connection => is_answered,
            () = activity.over(timeouts) => false,
        };
        if is_answered {
            close.await;
        }
    }
}

/// Tracks a connection's activity to enforce timeouts.
#[derive(Debug)]
struct Activity(Mutex<ActivityState>);

#[derive(Debug)]
struct ActivityState {
    /// Number of requests in progress.
    running: usize,
    /// Set once the first request has started.
    any: bool,
    /// The time the last request finished, or the connection was opened.
    since: Instant,
    /// The time of the last read or write.
    moved: Instant,
    /// Set while output is waiting for the client to read it.
    unread: bool,
}

impl Activity {
    fn new() -> Self {
        let now = Instant::now();
        Self(Mutex::new(ActivityState { running: 0, any: false, since: now, moved: now, unread: false }))
    }

    fn state(&self) -> MutexGuard<'_, ActivityState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Completes when the connection has been idle or stalled for too long.
    async fn over(&self, timeouts: Timeouts) {
        loop {
            let left = {
                let state = self.state();
                let (since, max) = match (state.running > 0, state.any) {
                    (true, _) => (state.moved, STALLED_MAX),
                    (false, _) if state.unread => (state.moved, UNREAD_MAX),
                    (false, true) => (state.since, timeouts.idle),
                    (false, false) => (state.since, timeouts.first_within),
                };
                max.saturating_sub(since.elapsed()).min(timeouts.first_within)
            };
            if left.is_zero() {
                return;
            }
            tokio::time::sleep(left).await;
        }
    }
}

/// A guard that marks a request as running until dropped.
struct Running(Arc<Activity>);

impl Running {
    fn begin(activity: &Arc<Activity>) -> Self {
        let mut state = activity.state();
        state.running += 1;
        state.any = true;
        state.moved = Instant::now();
        Self(Arc::clone(activity))
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let mut state = self.0.state();
        state.running -= 1;
        state.since = Instant::now();
    }
}

/// A response body that keeps its request marked as running.
struct TrackedBody<B> {
    body: B,
    _running: Running,
}

impl<B: hyper::body::Body + Unpin> hyper::body::Body for TrackedBody<B> {
    type Data = B::Data;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<hyper::body::Frame<B::Data>, B::Error>>> {
        Pin::new(&mut self.body).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> hyper::body::SizeHint {
        self.body.size_hint()
    }
}

/// A stream that records activity and times out writes if the peer reads too slowly.
struct Watched<S> {
    stream: S,
    activity: Arc<Activity>,
    stats: Arc<Stats>,
    /// Set while writes are blocked because the client reads too slowly. Holds the timer that ends
    /// the connection, and the number of bytes written since the timer started.
    waits: Option<(Pin<Box<tokio::time::Sleep>>, u64)>,
}

impl<S: Unpin> Watched<S> {
    fn new(stream: S, activity: Arc<Activity>, stats: Arc<Stats>) -> Self {
        Self { stream, activity, stats, waits: None }
    }

    fn watched<T>(
        &mut self,
        context: &mut Context<'_>,
        write: impl FnOnce(Pin<&mut S>, &mut Context<'_>) -> Poll<io::Result<T>>,
        bytes: impl FnOnce(&T) -> Option<usize>,
    ) -> Poll<io::Result<T>> {
        let written = write(Pin::new(&mut self.stream), context);
        let mut state = self.activity.state();
        match &written {
            Poll::Ready(Ok(value)) => {
                // A write, flush or shutdown has completed. `self.waits` holds the timeout that
                // starts when a write blocks because the client is not reading. Cancel that timeout
                // once the client has read `TAKEN_MIN` bytes since it started, or when a flush or
                // shutdown completes (`bytes` returns `None`).
                state.moved = Instant::now();
                let count = bytes(value);
                self.stats.sent_bytes.fetch_add(count.unwrap_or(0) as u64, Ordering::Relaxed);
                match (count, &mut self.waits) {
                    (Some(count), Some((_, taken))) if *taken + (count as u64) < TAKEN_MIN => *taken += count as u64,
                    _ => {
                        self.waits = None;
                        state.unread = false;
                    }
                }
                written
            }
            Poll::Ready(Err(_)) => written,
            Poll::Pending => {
                state.unread = true;
                let (waits, _) = self.waits.get_or_insert_with(|| (Box::pin(tokio::time::sleep(UNREAD_MAX)), 0));
                waits.as_mut().poll(context).map(|()| Err(io::ErrorKind::TimedOut.into()))
            }
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Watched<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let read = Pin::new(&mut self.stream).poll_read(context, buffer);
        if buffer.filled().len() > before {
            self.stats.received_bytes.fetch_add((buffer.filled().len() - before) as u64, Ordering::Relaxed);
            self.activity.state().moved = Instant::now();
        }
        read
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Watched<S> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.watched(context, |stream, context| stream.poll_write(context, bytes), |count| Some(*count))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.watched(context, |stream, context| stream.poll_write_vectored(context, bytes), |count| Some(*count))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.watched(context, |stream, context| stream.poll_flush(context), |()| None)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.watched(context, |stream, context| stream.poll_shutdown(context), |()| None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::scratch;
    use image::repositories::Storage;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpStream;

    /// Starts a server that allows eight connections, at most six per address.
    async fn server(dir: &Path, store: image::Store) -> std::net::SocketAddr {
        let storage = Storage::open(&dir.join("registry"), Arc::new(store)).unwrap();
        let registry = Arc::new(Registry::new(storage, None, false));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let limits = Limits { per_address: Some(6), headers_within: Some(Duration::from_secs(2)), ..Limits::new(8) };
        tokio::spawn(serve_within(registry, listener, None, std::future::pending(), limits, Duration::from_secs(3)));
        address
    }

    /// Returns `true` if the server closes the connection within 20 seconds.
    async fn is_closed(stream: &mut TcpStream) -> bool {
        let mut rest = Vec::new();
        tokio::time::timeout(Duration::from_secs(20), stream.read_to_end(&mut rest)).await.is_ok()
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn idle_connections_are_closed_and_others_are_served() {
        let (dir, store) = scratch();
        let address = server(dir.path(), store).await;
        let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
        // Open five connections that each send only a prefix and then go silent: nothing, half the
        // HTTP/2 preface, the whole preface, the preface plus a SETTINGS frame, and half an
        // HTTP/1.1 request line.
        let settings = [&preface[..], &[0, 0, 0, 4, 0, 0, 0, 0, 0]].concat();
        let begins: [&[u8]; 5] = [b"", &preface[..10], preface, &settings, b"GET /v2/ HT"];
        let mut sitting = Vec::new();
        for begin in begins {
            let mut stream = TcpStream::connect(address).await.unwrap();
            stream.write_all(begin).await.unwrap();
            sitting.push(stream);
        }
        let mut honest = TcpStream::connect(address).await.unwrap();
        honest.write_all(b"GET /v2/ HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
        let mut answer = [0; 12];
        honest.read_exact(&mut answer).await.unwrap();
        assert_eq!(&answer, b"HTTP/1.1 200");
        // A seventh connection exceeds the per-address limit, though not the total limit.
        assert!(is_closed(&mut TcpStream::connect(address).await.unwrap()).await);
        for (number, stream) in sitting.iter_mut().enumerate() {
            assert!(is_closed(stream).await, "connection {number} stays open");
        }
        assert!(is_closed(&mut honest).await, "an idle keep-alive connection must be closed");
        // New connections must be served again, because the closed ones no longer count towards the
        // connection limits.
        for _ in 0..20 {
            let mut stream = TcpStream::connect(address).await.unwrap();
            stream.write_all(b"GET /v2/ HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n").await.unwrap();
            let mut answer = Vec::new();
            stream.read_to_end(&mut answer).await.unwrap();
            assert!(answer.starts_with(b"HTTP/1.1 200"));
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn two_addresses_keep_out_no_third_and_close_no_connection_of_an_account() {
        let (dir, store) = scratch();
        let file = dir.path().join("htpasswd");
        std::fs::write(&file, format!("test:{}\n", bcrypt::hash("test", 4).unwrap())).unwrap();
        let storage = Storage::open(&dir.path().join("registry"), Arc::new(store)).unwrap();
        let registry = Arc::new(Registry::new(storage, Some(crate::users::Users::open(&file).unwrap()), false));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let limits = Limits { connections: 4, per_address: Some(2), ..LIMITS };
        tokio::spawn(serve_within(registry, listener, None, std::future::pending(), limits, IDLE_MAX));
        let connect = async |last: u8| {
            let socket = tokio::net::TcpSocket::new_v4().unwrap();
            socket.bind(SocketAddr::from(([127, 0, 0, last], 0))).unwrap();
            socket.connect(address).await.unwrap()
        };
        let log_in = async |stream: &mut TcpStream| {
            let request = b"GET /v2/ HTTP/1.1\r\nhost: x\r\nauthorization: Basic dGVzdDp0ZXN0\r\n\r\n";
            stream.write_all(request).await.unwrap();
            let mut answer = Vec::new();
            while !answer.ends_with(b"}") {
                answer.push(tokio::time::timeout(HEADERS_WITHIN / 2, stream.read_u8()).await.unwrap().unwrap());
            }
            assert!(answer.starts_with(b"HTTP/1.1 200"));
        };
        let mut known = connect(2).await;
        log_in(&mut known).await;
        let mut silent = [connect(2).await, connect(3).await, connect(3).await];
        log_in(&mut connect(4).await).await;
        assert!(is_closed(&mut silent[1]).await);
        log_in(&mut known).await;
    }
}
