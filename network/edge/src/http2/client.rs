//! Sends requests to a backend over HTTP/2. Many requests share one connection.

use super::body::{self, Outgoing, Polled, SendError, Sending};
use super::counts::FieldCounts;
use super::interim::INTERIM_MAX;
use super::wire::{Role, Wire};
use super::{fields, websocket};
use crate::activity::{Activity, Open};
use crate::http1::FIELDS_MAX;
use crate::message::{Body, BodyError, Interim, Request, Response};
use crate::timer::Timer;
use bytes::Bytes;
use h2::client::{ResponseFuture, SendRequest};
use h2::{Reason, RecvStream};
use http::header::{CONTENT_LENGTH, HOST, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY, TE, UPGRADE};
use http::uri::{Authority, Scheme};
use http::{HeaderValue, Method, StatusCode, Uri};
use http_body::Body as _;
use routes::route::Limits;
use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::task::{AbortHandle, spawn_local};
use tokio::time::Instant;

/// The most requests on one connection, if the backend allows as many.
const STREAMS_MAX: u16 = 128;
/// The most unread bytes of one response body.
const STREAM_WINDOW: u32 = 256 << 10;
/// The connection's window covers all streams, so slow clients cannot stall other responses.
const CONNECTION_WINDOW: u32 = STREAMS_MAX as u32 * STREAM_WINDOW;
/// The memory that unread small frames may use. `h2` ends the connection above it, and its default
/// is too low for a few slow readers of an event stream.
const SMALL_FRAME_BYTES_MAX: usize = 128 << 20;
/// The memory for small frames of one thread's connections to a project. Each new one takes a
/// sixteenth of the rest, and at least [`STREAM_WINDOW`].
const PROJECT_FRAME_BYTES_MAX: usize = 256 << 20;
/// The most bytes of one request that wait inside `h2` for the socket.
const SEND_BUFFER_BYTES: usize = 64 << 10;
/// The time after which a connection without requests closes.
const IDLE_LIMIT: Duration = Duration::from_secs(60);

/// The time that a connection without a handle gets to say goodbye. Its backend may not be reading.
const CLOSE_LIMIT: Duration = Duration::from_secs(2);
/// The longest silence of a backend towards a half-closed client, on a route without a limit for
/// the response. Such a client has usually gone, and HTTP/2 cannot tell the backend.
const HALF_CLOSED_SILENCE_MS: u64 = 30_000;

/// A handle on a connection to a backend. The connection closes when all handles are dropped and
/// all requests have ended, or after [`IDLE_LIMIT`].
#[derive(Debug, Clone)]
pub(crate) struct Connection {
    sender: SendRequest<Bytes>,
    activity: Rc<Activity>,
    counts: FieldCounts,
    frames: Rc<FrameBudget>,
    scheme: Scheme,
}

thread_local! {
    /// The sum of the [`FrameBudget`]s of each project.
    static TAKEN: RefCell<HashMap<String, usize>> = RefCell::default();
}

/// The memory for the unread small frames of a connection. They last as long as its responses.
#[derive(Debug, Default)]
struct FrameBudget {
    project: Option<String>,
    bytes: usize,
}

impl FrameBudget {
    fn take(project: Option<&str>) -> Self {
        let Some(name) = project else { return Self { project: None, bytes: SMALL_FRAME_BYTES_MAX } };
        TAKEN.with_borrow_mut(|all| {
            let taken = all.entry(name.to_owned()).or_default();
            let bytes = (PROJECT_FRAME_BYTES_MAX.saturating_sub(*taken) / 16).max(STREAM_WINDOW as usize);
            *taken += bytes;
            Self { project: Some(name.to_owned()), bytes }
        })
    }
}

impl Drop for FrameBudget {
    fn drop(&mut self) {
        let Some(name) = self.project.take() else { return };
        // The thread may be ending.
        let _ = TAKEN.try_with(|all| {
            let mut all = all.borrow_mut();
            let rest = all.remove(&name).map(|taken| taken - self.bytes).filter(|rest| *rest > 0);
            all.extend(rest.map(|rest| (name, rest)));
        });
    }
}

/// The reason why a request got no response.
#[derive(Debug)]
pub(crate) enum Failure {
    /// The backend did not process the request, so it may be sent again.
    Unsent,
    /// The connection ended before any response. The backend may have processed the request.
    Unanswered,
    /// The backend may have processed the request, and then failed.
    Failed,
    /// The backend was silent for too long.
    TimedOut,
    /// The client has closed its direction, and the backend stayed silent.
    ClientClosed,
    /// The request's body failed.
    Body(BodyError),
    /// The request needs something that this connection cannot do, such as an upgrade.
    Unsupported,
}

impl Connection {
    /// Starts HTTP/2 on `stream` and waits for the backend's settings. The caller limits the time.
    pub(crate) async fn handshake<S>(stream: S, is_tls: bool, project: Option<&str>) -> io::Result<Self>
    where
        S: AsyncRead + AsyncWrite + Unpin + 'static,
    {
        let wire = Wire::new(stream, Role::Client);
        let counts = wire.counts();
        let frames = Rc::new(FrameBudget::take(project));
        let mut builder = h2::client::Builder::new();
        builder
            .enable_push(false)
            .initial_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .data_frame_budget(frames.bytes)
            .max_concurrent_reset_streams(STREAMS_MAX.into())
            .max_header_list_size(fields::SECTION_BYTES_MAX)
            .max_send_buffer_size(SEND_BUFFER_BYTES);
        let (sender, mut h2) = builder.handshake(wire.clone()).await.map_err(io::Error::other)?;
        // The answer to a PING follows the backend's settings.
        let mut pings = h2.ping_pong().ok_or(io::ErrorKind::Unsupported)?;
        pings.send_ping(h2::Ping::opaque()).map_err(io::Error::other)?;
        let mut drive = move |cx: &mut Context<'_>| {
            Pin::new(&mut h2).poll(cx).is_ready() || matches!(wire.poll_send(cx), Poll::Ready(Err(_)))
        };
        poll_fn(|cx| match drive(cx) {
            true => Poll::Ready(Err(io::Error::other("the backend did not complete the HTTP/2 handshake"))),
            false => pings.poll_pong(cx).map_err(io::Error::other),
        })
        .await?;
        let activity = Activity::new();
        let watched = activity.clone();
        let mut timer = Timer::default();
        spawn_local(poll_fn(move |cx| {
            let limit = if Rc::strong_count(&watched) == 1 { CLOSE_LIMIT } else { IDLE_LIMIT };
            if drive(cx) { Poll::Ready(()) } else { timer.poll_until(cx, watched.idle_deadline(limit)) }
        }));
        Ok(Self { sender, activity, counts, frames, scheme: if is_tls { Scheme::HTTPS } else { Scheme::HTTP } })
    }

    /// Returns true if the connection has ended or the backend has sent GOAWAY.
    pub(crate) fn is_closed(&self) -> bool {
        matches!(self.sender.clone().poll_ready(&mut Context::from_waker(Waker::noop())), Poll::Ready(Err(_)))
    }

    /// Returns true if another request can start without waiting for a stream.
    pub(crate) fn has_free_stream(&self) -> bool {
        self.activity.count() < self.sender.current_max_send_streams().min(STREAMS_MAX.into())
    }

    /// Returns true if the connection has no request, and the backend allows none.
    pub(crate) fn is_spent(&self) -> bool {
        self.activity.count() == 0 && !self.has_free_stream()
    }

    /// Sends `request` and returns the response as soon as its head arrives. The request keeps its
    /// head, and its body unless that is a stream. The upload continues during the response.
    pub(crate) async fn send(&self, request: &mut Request, limits: &Limits) -> Result<Response, Failure> {
        let head = self.translate(request).ok_or(Failure::Unsupported)?;
        let is_empty = request.body.is_end_stream();
        let (response, stream) = self.sender.clone().send_request(head, is_empty).map_err(|_| Failure::Unsent)?;
        let stream = Sending::new(stream.into());
        let last = Cell::new(Instant::now());
        let counts = self.counts.clone();
        let progress = Rc::new(Progress {
            last,
            stream: stream.clone(),
            counts,
            _frames: self.frames.clone(),
            _open: self.activity.open(),
        });
        let upload = (!is_empty).then(|| match &mut request.body {
            Body::Full(bytes) => Outgoing::new(stream, Body::Full(bytes.clone())),
            body => Outgoing::new(stream, std::mem::take(body)),
        });
        let timer = Timer::default();
        let mut call = Call { response, upload, progress: progress.clone(), timer, interim_left: INTERIM_MAX };
        let response = poll_fn(|cx| call.poll(cx, request, limits)).await;
        let result = response.and_then(|response| call.finish(response, request, limits));
        if matches!(result, Err(Failure::Failed)) {
            progress.refuse();
        }
        result
    }

    /// Builds the head for the backend. A WebSocket handshake becomes an extended CONNECT.
    fn translate(&self, request: &Request) -> Option<http::Request<()>> {
        let mut head = http::Request::new(());
        *head.method_mut() = request.head.method.clone();
        let mut headers = request.head.headers.clone();
        let mut uri = http::uri::Parts::default();
        uri.path_and_query = request.head.uri.path_and_query().cloned();
        uri.authority = headers.remove(HOST).and_then(|host| Authority::try_from(host.as_bytes()).ok());
        uri.scheme = uri.authority.is_some().then(|| self.scheme.clone());
        *head.uri_mut() = Uri::from_parts(uri).ok()?;
        let wants_trailers = headers.contains_key(TE);
        fields::remove_connection_specific(&mut headers);
        if wants_trailers {
            headers.insert(TE, HeaderValue::from_static("trailers"));
        }
        if let Some(protocol) = &request.upgrade {
            let is_websocket = protocol.as_bytes().eq_ignore_ascii_case(websocket::PROTOCOL.as_bytes());
            if !is_websocket || !self.sender.is_extended_connect_protocol_enabled() {
                return None;
            }
            headers.remove(SEC_WEBSOCKET_KEY)?;
            *head.method_mut() = Method::CONNECT;
            head.extensions_mut().insert(h2::ext::Protocol::from_static(websocket::PROTOCOL));
        } else if let Some(length) = request.body.size_hint().exact().filter(|length| *length > 0) {
            headers.entry(CONTENT_LENGTH).or_insert_with(|| length.into());
        }
        *head.headers_mut() = headers;
        Some(head)
    }
}

/// The state that both directions of a request share.
struct Progress {
    /// The time at which data last moved in either direction.
    last: Cell<Instant>,
    stream: Sending,
    counts: FieldCounts,
    _frames: Rc<FrameBudget>,
    _open: Open,
}

impl Progress {
    /// Returns true if the next head of the stream, with these fields beside `:status`, is valid.
    fn accepts(&self, headers: &http::HeaderMap) -> bool {
        let is_whole = self.counts.confirm(self.stream.borrow().stream_id(), headers.len() + 1);
        is_whole && headers.len() <= FIELDS_MAX && fields::are_valid(headers)
    }

    /// Resets the stream for a malformed response, unless it has ended already.
    fn refuse(&self) {
        self.stream.borrow_mut().send_reset(Reason::PROTOCOL_ERROR);
    }

    fn poll_upload(&self, upload: &mut Outgoing, cx: &mut Context<'_>) -> Poll<Result<(), SendError>> {
        let before = upload.sent;
        let polled = upload.poll(cx);
        if polled.is_ready() || upload.sent != before {
            self.last.set(Instant::now());
        }
        if let Poll::Ready(Err(SendError::Body(_))) = polled {
            upload.reset(Reason::CANCEL);
        }
        polled
    }

    /// Returns `Ready` when no data has moved for `limit_ms`.
    fn poll_stalled(&self, timer: &mut Timer, cx: &mut Context<'_>, limit_ms: Option<u64>) -> Poll<()> {
        let deadline = limit_ms.and_then(|ms| self.last.get().checked_add(Duration::from_millis(ms)));
        deadline.map_or(Poll::Pending, |deadline| timer.poll_until(cx, deadline))
    }
}

/// A request that waits for the head of its response.
struct Call {
    response: ResponseFuture,
    upload: Option<Outgoing>,
    progress: Rc<Progress>,
    timer: Timer,
    interim_left: u8,
}

impl Call {
    fn poll(
        &mut self,
        cx: &mut Context<'_>,
        request: &Request,
        limits: &Limits,
    ) -> Poll<Result<http::Response<RecvStream>, Failure>> {
        // The bytes of a tunnel wait until the backend has accepted it.
        let is_tunnel = request.upgrade.is_some();
        if let Some(upload) = self.upload.as_mut().filter(|_| !is_tunnel) {
            match self.progress.poll_upload(upload, cx) {
                Poll::Ready(Err(SendError::Body(error))) => return Poll::Ready(Err(Failure::Body(error))),
                // A backend may answer early and reset the stream (RFC 9113, section 8.1).
                Poll::Ready(Ok(()) | Err(SendError::Reset)) => self.upload = None,
                Poll::Pending => {}
            }
        }
        if self.poll_interim(cx, request.interim.as_deref())?.is_ready()
            && let Poll::Ready(response) = Pin::new(&mut self.response).poll(cx)
        {
            return Poll::Ready(response.map_err(|error| failure(&error, self.interim_left < INTERIM_MAX)));
        }
        let waits_for_client = !is_tunnel && self.upload.as_ref().is_some_and(|upload| !upload.is_blocked());
        let (limit_ms, failure) = match waits_for_client {
            true => (limits.idle_ms, Failure::Body(BodyError::TimedOut)),
            false
                if limits.response_ms.is_none()
                    && request.interim.as_ref().is_some_and(|client| client.is_half_closed()) =>
            {
                (Some(HALF_CLOSED_SILENCE_MS), Failure::ClientClosed)
            }
            false => (limits.response_ms, Failure::TimedOut),
        };
        self.progress.poll_stalled(&mut self.timer, cx, limit_ms).map(|()| Err(failure))
    }

    /// Passes on informational responses. Returns `Ready` when no more can follow.
    fn poll_interim(&mut self, cx: &mut Context<'_>, client: Option<&dyn Interim>) -> Poll<Result<(), Failure>> {
        while let Some(response) = ready!(self.response.poll_informational(cx)) {
            let (head, ()) = response.map_err(|error| failure(&error, self.interim_left < INTERIM_MAX))?.into_parts();
            self.interim_left = self.interim_left.checked_sub(1).ok_or(Failure::Failed)?;
            if head.status == StatusCode::SWITCHING_PROTOCOLS || !self.progress.accepts(&head.headers) {
                return Poll::Ready(Err(Failure::Failed));
            }
            if let Some(client) = client {
                client.send(head.status, head.headers);
            }
        }
        Poll::Ready(Ok(()))
    }

    /// Checks the response, and moves an unfinished upload to a task of its own.
    fn finish(
        self,
        response: http::Response<RecvStream>,
        request: &Request,
        limits: &Limits,
    ) -> Result<Response, Failure> {
        let Self { upload, progress, timer, .. } = self;
        let (mut head, stream) = response.into_parts();
        if !progress.accepts(&head.headers) || fields::content_length(&mut head.headers).is_err() {
            return Err(Failure::Failed);
        }
        head.headers.remove(TE);
        let is_tunnel = request.upgrade.is_some() && head.status.is_success();
        if is_tunnel {
            head.status = StatusCode::SWITCHING_PROTOCOLS;
            head.headers.remove(CONTENT_LENGTH);
            head.headers.insert(UPGRADE, HeaderValue::from_static(websocket::PROTOCOL));
            let key = request.head.headers.get(SEC_WEBSOCKET_KEY).ok_or(Failure::Failed)?;
            head.headers.insert(SEC_WEBSOCKET_ACCEPT, websocket::accept(key));
        } else if stream.is_end_stream() {
            return Ok(Response { head, body: Body::Empty, lines: Vec::new(), on_end: None });
        }
        progress.last.set(Instant::now());
        let idle_ms = limits.idle_ms;
        let upload = upload.filter(|_| is_tunnel || request.upgrade.is_none());
        let upload = upload.map(|upload| spawn_upload(upload, progress.clone(), idle_ms));
        let body = Body::stream(ResponseBody { stream, progress, timer, idle_ms, upload, is_tunnel });
        Ok(Response { head, body, lines: Vec::new(), on_end: None })
    }
}

fn spawn_upload(mut upload: Outgoing, progress: Rc<Progress>, idle_ms: Option<u64>) -> AbortHandle {
    let mut timer = Timer::default();
    let task = poll_fn(move |cx| match progress.poll_upload(&mut upload, cx) {
        Poll::Ready(_) => Poll::Ready(()),
        Poll::Pending => progress.poll_stalled(&mut timer, cx, idle_ms).map(|()| upload.reset(Reason::CANCEL)),
    });
    spawn_local(task).abort_handle()
}

/// Classifies an error before the response. REFUSED_STREAM and a GOAWAY with a lower stream number
/// guarantee that the request was not processed (RFC 9113, section 8.7). A GOAWAY with an error
/// code does not count, because the request may be the cause of the error.
fn failure(error: &h2::Error, had_interim: bool) -> Failure {
    let guarantee = if error.is_go_away() { Reason::NO_ERROR } else { Reason::REFUSED_STREAM };
    if error.is_remote() && error.reason() == Some(guarantee) {
        Failure::Unsent
    } else if error.is_io() && !had_interim {
        Failure::Unanswered
    } else {
        Failure::Failed
    }
}

struct ResponseBody {
    stream: RecvStream,
    progress: Rc<Progress>,
    timer: Timer,
    idle_ms: Option<u64>,
    upload: Option<AbortHandle>,
    is_tunnel: bool,
}

impl http_body::Body for ResponseBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled {
        let Self { stream, progress, timer, idle_ms, .. } = self.get_mut();
        let polled = body::poll_receive(stream, &progress.counts, cx);
        if matches!(polled, Poll::Ready(Some(Err(BodyError::Malformed)))) {
            progress.refuse();
        }
        if polled.is_pending() {
            return progress.poll_stalled(timer, cx, *idle_ms).map(|()| Some(Err(BodyError::TimedOut)));
        }
        progress.last.set(Instant::now());
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.stream.is_end_stream()
    }
}

impl Drop for ResponseBody {
    fn drop(&mut self) {
        let is_half_closed = self.is_tunnel && self.stream.is_end_stream();
        if let Some(upload) = self.upload.as_ref().filter(|_| !is_half_closed) {
            upload.abort();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::Client;

    struct HalfClosed;

    impl Interim for HalfClosed {
        fn send(&self, _: StatusCode, _: http::HeaderMap) {}

        fn is_half_closed(&self) -> bool {
            true
        }
    }

    #[tokio::test]
    async fn a_half_closed_client_does_not_wait_for_a_silent_backend_without_end() {
        let (near, _far) = tokio::io::duplex(1024);
        let (mut sender, _connection) = h2::client::handshake(near).await.unwrap();
        let head = http::Request::get("http://a/").body(()).unwrap();
        let (response, stream) = sender.send_request(head.clone(), true).unwrap();
        let last = Cell::new(Instant::now() - Duration::from_secs(30));
        let stream = Sending::new(stream.into());
        let counts = FieldCounts::default();
        let progress =
            Rc::new(Progress { last, stream, counts, _frames: Rc::default(), _open: Activity::new().open() });
        let mut call = Call { response, upload: None, progress, timer: Timer::default(), interim_left: 0 };
        let peer = ([127, 0, 0, 1], 1).into();
        let client = Rc::new(Client { peer, local: peer, port: 80, tls: None, login: Default::default() });
        let head = head.into_parts().0;
        let interim = Rc::new(HalfClosed);
        let request =
            Request { head, body: Body::Empty, client, upgrade: None, interim: Some(interim), lines: Vec::new() };
        let limits = Limits { response_ms: None, ..Limits::default() };
        let waiting = poll_fn(|cx| call.poll(cx, &request, &limits));
        assert!(tokio::time::timeout(Duration::from_secs(5), waiting).await.unwrap().is_err());
    }

    #[test]
    fn the_connections_of_a_project_share_the_memory_for_small_frames() {
        let held = Vec::from_iter((0..1000).map(|_| FrameBudget::take(Some("a"))));
        let sum: usize = held.iter().map(|own| own.bytes).sum();
        assert!(sum <= PROJECT_FRAME_BYTES_MAX + held.len() * STREAM_WINDOW as usize);
        let first = held[0].bytes;
        assert_eq!(FrameBudget::take(Some("b")).bytes, first);
        drop(held);
        assert_eq!(FrameBudget::take(Some("a")).bytes, first);
    }
}
