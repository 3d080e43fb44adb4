//! Accepts connections within limits.
//!
//! [`http1`] is a complete server. A server that needs more control over its connections calls
//! [`accept`] and [`handshake`] itself.

use crate::limiter::{Limiter, Party, Permit};
use hyper::body::{Body, Incoming};
use hyper::header::{CONNECTION, HeaderValue};
use hyper::{Request, Response};
use hyper_util::rt::{TokioIo, TokioTimer};
use std::collections::HashMap;
use std::convert::Infallible;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::{Arc, OnceLock, Weak};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;

/// The pause after `accept` fails, in which other connections can free their descriptors.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);
/// Maximum time for which a new connection waits until the displaced one has closed.
const DISPLACE_WITHIN: Duration = Duration::from_secs(1);
/// Maximum time for which [`linger`] discards input.
const LINGER: Duration = Duration::from_secs(5);
/// hyper can skip an unread body of this size with one read, and keep the connection.
const SKIPPED_BYTES_MAX: u64 = 4096;

/// A stream that carries bytes in both directions.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// A source of connections.
pub trait Listener: Send {
    /// An accepted connection.
    type Stream: Stream + 'static;
    /// The identity of a client.
    type Peer: Clone + Send + 'static;

    /// Waits for a connection. After an error, the server pauses and tries again.
    fn next(&mut self) -> impl Future<Output = io::Result<(Self::Stream, Self::Peer)>> + Send;

    /// Returns the address to which [`Limits::per_address`] applies.
    fn address(_peer: &Self::Peer) -> Option<IpAddr> {
        None
    }
}

impl Listener for TcpListener {
    type Stream = TcpStream;
    type Peer = SocketAddr;

    async fn next(&mut self) -> io::Result<(TcpStream, SocketAddr)> {
        let (stream, peer) = self.accept().await?;
        stream.set_nodelay(true).ok();
        Ok((stream, peer))
    }

    fn address(peer: &SocketAddr) -> Option<IpAddr> {
        Some(match peer.ip().to_canonical() {
            // A single client usually controls a whole /64.
            IpAddr::V6(address) => IpAddr::V6((address.to_bits() & !u128::from(u64::MAX)).into()),
            address => address,
        })
    }
}

impl Listener for UnixListener {
    type Stream = UnixStream;
    /// The client's user ID.
    type Peer = Option<u32>;

    async fn next(&mut self) -> io::Result<(UnixStream, Option<u32>)> {
        let (stream, _) = self.accept().await?;
        let uid = stream.peer_cred().ok().map(|credentials| credentials.uid());
        Ok((stream, uid))
    }
}

/// The limits of one server.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// Maximum number of open connections.
    pub connections: usize,
    pub when_full: WhenFull,
    /// Maximum number of connections from one IPv4 address or IPv6 /64. Further ones are closed.
    pub per_address: Option<usize>,
    /// Timeout for the TLS handshake, and for the headers of each request.
    pub headers_within: Option<Duration>,
    /// Maximum size of a request's headers, at least 8 KiB. The default is about 400 KiB.
    pub header_bytes: Option<usize>,
}

/// The treatment of a connection that would exceed [`Limits::connections`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WhenFull {
    /// It waits in the listener's backlog.
    Wait,
    /// It is closed at once.
    Close,
    /// An anonymous [`Connection`] is closed instead: the oldest one of the address that has the
    /// most. An address at its own limit loses its own oldest one.
    Displace,
}

impl Limits {
    /// Limits only the number of connections, which suits trusted clients.
    pub const fn new(connections: usize) -> Self {
        Self { connections, when_full: WhenFull::Wait, per_address: None, headers_within: None, header_bytes: None }
    }
}

/// Counts one connection towards the limits until it is dropped.
#[derive(Debug)]
pub struct Slot {
    _total: OwnedSemaphorePermit,
    _address: Option<Arc<()>>,
    connection: Arc<Connection>,
}

impl Slot {
    /// Returns the connection that holds the slot.
    pub fn connection(&self) -> Arc<Connection> {
        Arc::clone(&self.connection)
    }
}

/// A connection, which is anonymous until [`Self::assign`] succeeds. Each request of [`http1`] has
/// an `Arc<Connection>` as an extension.
#[derive(Debug, Default)]
pub struct Connection {
    address: Option<IpAddr>,
    /// Unset while the connection is anonymous, and `None` once it is displaced.
    permit: OnceLock<Option<Permit>>,
    displaced: Notify,
}

impl Connection {
    /// Counts the connection towards the share of its first authenticated party, until it closes.
    /// Returns false if that share is used up, or if the connection is already displaced.
    pub fn assign(&self, limiter: &Limiter, party: &Party) -> bool {
        if self.permit.get().is_none()
            && let Some(permit) = limiter.try_acquire(party)
        {
            self.permit.set(Some(permit)).ok();
        }
        matches!(self.permit.get(), Some(Some(_)))
    }

    /// Ends the connection with its requests.
    pub fn close(&self) {
        self.displaced.notify_one();
    }
}

/// The open connections of a server.
struct Slots {
    limits: Limits,
    free: Arc<Semaphore>,
    /// Each connection holds a strong reference to the entry of its address.
    addresses: HashMap<IpAddr, Weak<()>>,
    /// The connections that can be displaced, oldest first.
    anonymous: Vec<Weak<Connection>>,
}

impl Slots {
    fn new(limits: Limits) -> Self {
        let free = Arc::new(Semaphore::new(limits.connections));
        Self { limits, free, addresses: HashMap::new(), anonymous: Vec::new() }
    }

    /// Makes one anonymous connection close, from `only` if given. Returns false if there is none.
    fn displace(&self, only: Option<IpAddr>) -> bool {
        let mut candidates: Vec<_> = self.anonymous.iter().filter_map(Weak::upgrade).collect();
        candidates.retain(|connection| only.is_none() || connection.address == only);
        let mut counts: HashMap<_, usize> = HashMap::new();
        for connection in &candidates {
            *counts.entry(connection.address).or_default() += 1;
        }
        candidates.sort_by_cached_key(|connection| std::cmp::Reverse(counts[&connection.address]));
        let chosen = candidates.iter().find(|connection| connection.permit.set(None).is_ok());
        chosen.inspect(|connection| connection.close()).is_some()
    }

    /// Waits for a connection that the limits allow.
    async fn admit<L: Listener>(&mut self, listener: &mut L) -> (L::Stream, L::Peer, Slot) {
        loop {
            if self.limits.when_full == WhenFull::Wait {
                drop(self.free.acquire().await);
            }
            match listener.next().await {
                Ok((stream, peer)) => {
                    self.anonymous.retain(|entry| entry.upgrade().is_some_and(|open| open.permit.get().is_none()));
                    let address = L::address(&peer);
                    let is_at_limit = self.is_at_limit(address);
                    if is_at_limit && !self.displace(address) {
                        continue;
                    }
                    if self.free.available_permits() == 0 && (is_at_limit || self.displace(None)) {
                        drop(tokio::time::timeout(DISPLACE_WITHIN, self.free.acquire()).await);
                    }
                    if let Some(slot) = self.take(address) {
                        if self.limits.when_full == WhenFull::Displace {
                            self.anonymous.push(Arc::downgrade(&slot.connection));
                        }
                        return (stream, peer, slot);
                    }
                }
                Err(error) => {
                    tracing::warn!("failed to accept a connection: {error}");
                    tokio::time::sleep(ACCEPT_RETRY).await;
                }
            }
        }
    }

    fn is_at_limit(&self, address: Option<IpAddr>) -> bool {
        let open = address.and_then(|address| self.addresses.get(&address)).map(Weak::strong_count);
        open.zip(self.limits.per_address).is_some_and(|(open, limit)| open >= limit)
    }

    fn take(&mut self, address: Option<IpAddr>) -> Option<Slot> {
        let total = Arc::clone(&self.free).try_acquire_owned().ok()?;
        let connection = Arc::new(Connection { address, ..Connection::default() });
        let Some(address) = address.filter(|_| self.limits.per_address.is_some()) else {
            return Some(Slot { _total: total, _address: None, connection });
        };
        self.addresses.retain(|_, entry| entry.strong_count() > 0);
        let entry = self.addresses.get(&address).and_then(Weak::upgrade).unwrap_or_default();
        self.addresses.insert(address, Arc::downgrade(&entry));
        Some(Slot { _total: total, _address: Some(entry), connection })
    }
}

/// Runs `connection` as a task for each client, until `stop` completes. Returns the tasks that are
/// still running. Dropping them, or this future, closes their connections.
pub async fn accept<L: Listener, F: Future<Output = ()> + Send + 'static>(
    mut listener: L,
    limits: Limits,
    stop: impl Future<Output = ()>,
    mut connection: impl FnMut(L::Stream, L::Peer, Slot) -> F,
) -> JoinSet<()> {
    let mut slots = Slots::new(limits);
    let mut tasks = JoinSet::new();
    tokio::pin!(stop);
    loop {
        tokio::select! {
            biased;
            () = &mut stop => return tasks,
            (stream, peer, slot) = slots.admit(&mut listener) => {
                let open = slot.connection();
                let served = Box::pin(connection(stream, peer, slot));
                spawn(&mut tasks, Box::pin(until_closed(open, served)));
            }
        }
    }
}

async fn until_closed(connection: Arc<Connection>, served: BoxFuture<()>) {
    tokio::select! {
        () = served => {}
        () = connection.displaced.notified() => {}
    }
}

/// Adds a task, and removes those that have ended.
fn spawn(tasks: &mut JoinSet<()>, task: BoxFuture<()>) {
    while let Some(outcome) = tasks.try_join_next() {
        if let Err(error) = outcome {
            tracing::error!("failed to serve a connection: {error}");
        }
    }
    tasks.spawn(task);
}

/// Wraps `stream` in TLS if `tls` is given. Returns `None` if the handshake fails or times out.
pub async fn handshake(stream: Box<dyn Stream>, tls: Option<TlsAcceptor>, limits: Limits) -> Option<Box<dyn Stream>> {
    let Some(tls) = tls else { return Some(stream) };
    let timeout = limits.headers_within.unwrap_or(Duration::MAX);
    Some(Box::new(tokio::time::timeout(timeout, tls.accept(stream)).await.ok()?.ok()?))
}

/// Serves HTTP/1 with upgrades until the future is dropped. An upgraded connection counts towards
/// the limits until it closes.
pub async fn http1<L, H, F, B>(listener: L, tls: Option<TlsAcceptor>, limits: Limits, handler: H)
where
    L: Listener,
    H: Fn(Request<Incoming>, L::Peer) -> F + Clone + Send + 'static,
    F: Future<Output = Response<B>> + Send + 'static,
    B: Body<Data: Send, Error: Into<Box<dyn std::error::Error + Send + Sync>>> + Send + 'static,
{
    let connection = move |stream: L::Stream, peer: L::Peer, slot: Slot| {
        let connection = slot.connection();
        let handler = handler.clone();
        // The peer can hold a permit, which must also cover the time of lingering.
        let kept = peer.clone();
        let handler: Handler<B> = Box::new(move |mut request| {
            request.extensions_mut().insert(Arc::clone(&connection));
            let is_large = request.body().size_hint().upper().is_none_or(|bytes| bytes > SKIPPED_BYTES_MAX);
            let response = handler(request, peer.clone());
            Box::pin(async move {
                let mut response = response.await;
                // hyper closes after an unread body without saying so, and would lose the request
                // that the client sends next.
                if is_large && response.status().as_u16() >= 400 {
                    response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
                }
                Ok(response)
            })
        });
        let counted = on_drop(Box::new(stream), Box::new(move |stream| drop((stream, slot))));
        let served = http1_connection(counted, tls.clone(), limits, handler);
        async move {
            served.await;
            drop(kept);
        }
    };
    accept(listener, limits, std::future::pending(), connection).await;
}

/// A boxed handler, so that hyper is compiled once for each type of body and not for each server.
type Handler<B> = Box<dyn Fn(Request<Incoming>) -> BoxFuture<Result<Response<B>, Infallible>> + Send>;
pub(crate) type BoxFuture<T> = Pin<Box<dyn Future<Output = T> + Send>>;

fn http1_connection<B>(
    stream: Box<dyn Stream>,
    tls: Option<TlsAcceptor>,
    limits: Limits,
    handler: Handler<B>,
) -> BoxFuture<()>
where
    B: Body<Data: Send, Error: Into<Box<dyn std::error::Error + Send + Sync>>> + Send + 'static,
{
    let mut builder = hyper::server::conn::http1::Builder::new();
    builder.timer(TokioTimer::new()).header_read_timeout(limits.headers_within);
    if let Some(bytes) = limits.header_bytes {
        builder.max_buf_size(bytes);
    }
    Box::pin(async move {
        let Some(stream) = handshake(stream, tls, limits).await else { return };
        let (stream, close) = lingering(stream);
        let service = hyper::service::service_fn(handler);
        let connection: BoxFuture<_> =
            Box::pin(builder.serve_connection(TokioIo::new(stream), service).with_upgrades());
        let outcome = connection.await;
        // hyper itself answers a request that it cannot parse.
        if outcome.err().is_none_or(|error| error.is_parse()) {
            close.await;
        }
    })
}

/// Returns a stream for a server that does not give it back, and a future to await after the last
/// response. That future calls [`linger`], unless an upgrade still uses the stream.
pub fn lingering(stream: Box<dyn Stream>) -> (Box<dyn Stream>, impl Future<Output = ()> + Send) {
    let (sender, mut returned) = oneshot::channel::<Box<dyn Stream>>();
    let close: BoxFuture<()> = Box::pin(async move {
        if let Ok(stream) = returned.try_recv() {
            linger(stream).await;
        }
    });
    (on_drop(stream, Box::new(move |stream| drop(sender.send(stream)))), close)
}

/// Ends the output, and discards input until the client closes too. Closing with unread input
/// resets the connection, so a client that still sends would lose the response (RFC 9112, 9.6).
pub async fn linger(mut stream: Box<dyn Stream>) {
    let discard: BoxFuture<()> = Box::pin(async move {
        stream.shutdown().await.ok();
        tokio::io::copy(&mut stream, &mut tokio::io::sink()).await.ok();
    });
    tokio::time::timeout(LINGER, discard).await.ok();
}

type Release = Box<dyn FnOnce(Box<dyn Stream>) + Send>;

fn on_drop(stream: Box<dyn Stream>, release: Release) -> Box<dyn Stream> {
    Box::new(Guarded { stream, release: Some(release) })
}

/// A stream that is passed to a function when it is dropped.
struct Guarded {
    stream: Box<dyn Stream>,
    release: Option<Release>,
}

impl Drop for Guarded {
    fn drop(&mut self) {
        if let Some(release) = self.release.take() {
            release(std::mem::replace(&mut self.stream, Box::new(tokio::io::empty())));
        }
    }
}

impl AsyncRead for Guarded {
    fn poll_read(mut self: Pin<&mut Self>, task: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(task, buffer)
    }
}

impl AsyncWrite for Guarded {
    fn poll_write(mut self: Pin<&mut Self>, task: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(task, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        task: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(task, parts)
    }

    /// Otherwise hyper copies each body into a buffer that the connection keeps.
    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, task: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(task)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, task: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(task)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use http_body_util::Full;
    use tokio::io::AsyncReadExt as _;

    #[tokio::test]
    async fn waiting_clients_do_not_delay_the_stop() {
        struct Flood;
        impl Listener for Flood {
            type Stream = tokio::io::Empty;
            type Peer = ();

            async fn next(&mut self) -> io::Result<(tokio::io::Empty, ())> {
                Ok((tokio::io::empty(), ()))
            }
        }
        let tasks = accept(Flood, Limits::new(1), async {}, |_, (), slot| async move { drop(slot) }).await;
        assert!(tasks.is_empty());
    }

    #[test]
    fn slots_are_limited_in_total_and_by_address() {
        let limits = Limits { per_address: Some(1), ..Limits::new(3) };
        let mut slots = Slots::new(limits);
        let mut take = |peer: &str| {
            let address = TcpListener::address(&peer.parse().unwrap());
            if slots.is_at_limit(address) { None } else { slots.take(address) }
        };
        let first = [take("10.0.0.1:1").unwrap(), take("[fd00::1]:1").unwrap()];
        assert!(take("[::ffff:10.0.0.1]:2").is_none());
        assert!(take("[fd00::2]:1").is_none());
        let _last = take("10.0.0.2:1").unwrap();
        assert!(take("10.0.0.3:1").is_none());
        drop(first);
        assert!(take("10.0.0.1:1").is_some());
        assert_eq!(slots.addresses.len(), 2);
    }

    #[tokio::test]
    async fn an_upgraded_connection_keeps_its_slot() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (upgrades, mut upgraded) = tokio::sync::mpsc::unbounded_channel();
        let limits = Limits { when_full: WhenFull::Close, ..Limits::new(1) };
        tokio::spawn(http1(listener, None, limits, move |request, _| {
            upgrades.send(hyper::upgrade::on(request)).unwrap();
            async { Response::builder().status(101).body(String::new()).unwrap() }
        }));
        let upgrade = async || {
            let request = Request::get("/").header("upgrade", "test").body(Full::default()).unwrap();
            crate::client::send(TcpStream::connect(address).await.unwrap(), request).await
        };
        let _response = upgrade().await.unwrap();
        let stream = upgraded.recv().await.unwrap().await.unwrap();
        assert!(upgrade().await.is_err());
        drop(stream);
        assert_eq!(upgrade().await.unwrap().status(), 101);
    }

    #[tokio::test]
    async fn a_new_connection_displaces_the_oldest_anonymous_one() {
        check_displacement(Limits::new(3)).await;
        check_displacement(Limits { per_address: Some(3), ..Limits::new(9) }).await;
    }

    async fn check_displacement(limits: Limits) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let limiter = Limiter::new(4, 0);
        let limits = Limits { when_full: WhenFull::Displace, ..limits };
        tokio::spawn(http1(listener, None, limits, move |request, _| {
            let is_assigned = request.extensions().get::<Arc<Connection>>().unwrap().assign(&limiter, &Party::Readers);
            async move { Response::new(is_assigned.to_string()) }
        }));
        let connect = async || TcpStream::connect(address).await.unwrap();
        let answers = async |stream: &mut TcpStream, body: &str| {
            stream.write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
            let mut reply = Vec::new();
            while !reply.ends_with(b"true") && !reply.ends_with(b"false") {
                reply.push(stream.read_u8().await.unwrap());
            }
            assert!(reply.ends_with(body.as_bytes()));
        };
        let mut known = connect().await;
        answers(&mut known, "true").await;
        let [mut oldest, mut idle, mut new] = [connect().await, connect().await, connect().await];
        answers(&mut new, "true").await;
        answers(&mut known, "true").await;
        answers(&mut idle, "false").await;
        assert!(oldest.read_u8().await.is_err());
    }

    #[tokio::test]
    async fn a_client_that_is_still_sending_gets_the_refusal() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        tokio::spawn(http1(listener, None, Limits::new(1), |_, _| async {
            Response::builder().status(413).body(String::new()).unwrap()
        }));
        client.write_all(b"PUT / HTTP/1.1\r\nContent-Length: 16000000\r\n\r\n").await.unwrap();
        client.write_all(&vec![0; 16_000_000]).await.unwrap();
        let mut reply = String::new();
        client.read_to_string(&mut reply).await.unwrap();
        assert!(reply.starts_with("HTTP/1.1 413") && reply.contains("connection: close"), "{reply}");
    }

    #[tokio::test]
    async fn a_silent_client_is_disconnected() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let limits = Limits { headers_within: Some(Duration::from_millis(20)), ..Limits::new(1) };
        tokio::spawn(http1(listener, None, limits, |_, _| async { Response::new(String::new()) }));
        tokio::time::timeout(Duration::from_secs(20), client.read_to_end(&mut Vec::new())).await.unwrap().unwrap();
    }
}
