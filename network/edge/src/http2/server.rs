//! Serves HTTP/2 to clients: one task for the connection, and one for each request.

use super::body::{self, Outgoing, Polled, SendError};
use super::counts::FieldCounts;
use super::fields::{self, Refusal};
use super::interim::Interims;
use super::websocket;
use super::wire::{Role, Wire};
use crate::activity::{Activity, Open, STREAMS_MAX};
use crate::message::{Body, BodyError, Client, Handler, Interim, Request, Response, Transfer};
use crate::timer::Timer;
use bytes::Bytes;
use h2::server::SendResponse;
use h2::{Reason, RecvStream};
use http::header::{CONTENT_LENGTH, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY};
use http::{HeaderMap, HeaderValue, Method, StatusCode, request};
use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::{Instant, timeout};

/// The most unread bytes of one request body. It allows 10 MB/s at a round trip of 50 ms.
const STREAM_WINDOW: u32 = 512 << 10;
/// The most unread bytes of all request bodies of a connection.
const CONNECTION_WINDOW: u32 = 4 * STREAM_WINDOW;
/// The most bytes of one response that wait inside `h2` for the socket.
const SEND_BUFFER_BYTES: usize = 64 << 10;
/// The time that a client has to read the last frames of a connection.
const LINGER: Duration = Duration::from_secs(5);

/// Serves one client connection until it ends. The stream starts with the client preface.
pub(crate) async fn serve<S, H>(stream: S, client: Rc<Client>, handler: Rc<H>, activity: Rc<Activity>)
where
    S: AsyncRead + AsyncWrite + Unpin + 'static,
    H: Handler,
{
    let wire = Wire::new(stream, Role::Server);
    let mut handshake = h2::server::Builder::new()
        .initial_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_concurrent_streams(STREAMS_MAX.into())
        .max_pending_accept_reset_streams(STREAMS_MAX.into())
        .max_concurrent_reset_streams(STREAMS_MAX.into())
        .max_header_list_size(fields::SECTION_BYTES_MAX)
        .max_send_buffer_size(SEND_BUFFER_BYTES)
        .enable_connect_protocol()
        .handshake(wire.clone());
    let handshake = poll_fn(|cx| {
        let polled = Pin::new(&mut handshake).poll(cx);
        if polled.is_pending() {
            // A failure to write also fails the handshake's read.
            let _ = wire.poll_send(cx);
        }
        polled
    });
    let Ok(Ok(h2)) = timeout(handler.timeouts().header, handshake).await else { return };
    let timer = Timer::default();
    let mut connection = Connection { h2, wire: wire.clone(), client, handler, activity, timer, phase: Phase::Serving };
    poll_fn(|cx| connection.poll(cx)).await;
    drop(connection);
    let _ = timeout(LINGER, wire.close()).await;
}

struct Connection<S, H> {
    h2: h2::server::Connection<Wire<S>, Bytes>,
    wire: Wire<S>,
    client: Rc<Client>,
    handler: Rc<H>,
    activity: Rc<Activity>,
    timer: Timer,
    phase: Phase,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Serving,
    /// GOAWAY is sent, and the open requests go on.
    Draining,
    /// The connection ends at this time at the latest.
    Ending(Instant),
}

impl<S: AsyncRead + AsyncWrite + Unpin, H: Handler> Connection<S, H> {
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        loop {
            while let Poll::Ready(accepted) = self.h2.poll_accept(cx) {
                let Some(Ok((request, respond))) = accepted else { return Poll::Ready(()) };
                self.start(request, respond);
            }
            if let Poll::Ready(Err(_)) = self.wire.poll_send(cx) {
                return Poll::Ready(());
            }
            match self.phase {
                Phase::Ending(deadline) => return self.timer.poll_until(cx, deadline),
                _ if self.activity.is_flooded() => self.end(Reason::ENHANCE_YOUR_CALM),
                Phase::Serving if self.handler.is_closing() => {
                    self.h2.graceful_shutdown();
                    self.phase = Phase::Draining;
                }
                Phase::Serving | Phase::Draining => ready!(self.poll_time_limits(cx)),
            }
        }
    }

    fn start(&self, request: http::Request<RecvStream>, respond: SendResponse<Bytes>) {
        let exchange = Rc::new(Exchange {
            respond: RefCell::new(respond),
            open: self.activity.open(),
            interims: Interims::new(),
            counts: self.wire.counts(),
            received: Cell::new(0),
        });
        tokio::task::spawn_local(answer(exchange, request, self.client.clone(), self.handler.clone()));
    }

    /// Begins to end the connection if it is idle or a header is overdue.
    fn poll_time_limits(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let limits = self.handler.timeouts();
        if let Some(since) = self.wire.incomplete_since() {
            ready!(self.timer.poll_until(cx, since + limits.header));
            // No other frame may interrupt a field block, so the whole connection is stuck.
            self.handler.refused(&self.client, StatusCode::REQUEST_TIMEOUT);
            self.end(Reason::ENHANCE_YOUR_CALM);
        } else {
            ready!(self.timer.poll_until(cx, self.activity.idle_deadline(limits.keep_alive)));
            if self.activity.count() == 0 {
                self.end(Reason::NO_ERROR);
            }
        }
        Poll::Ready(())
    }

    fn end(&mut self, reason: Reason) {
        self.h2.abrupt_shutdown(reason);
        self.phase = Phase::Ending(Instant::now() + LINGER);
    }
}

/// The state of one request, shared by its task, its body and the handler.
struct Exchange {
    respond: RefCell<SendResponse<Bytes>>,
    open: Open,
    interims: Interims,
    counts: FieldCounts,
    received: Cell<u64>,
}

async fn answer<H: Handler>(
    exchange: Rc<Exchange>,
    request: http::Request<RecvStream>,
    client: Rc<Client>,
    handler: Rc<H>,
) {
    let (mut head, stream) = request.into_parts();
    let is_head = head.method == Method::HEAD;
    let (response, is_tunnel) = match admit(&mut head) {
        Ok(key) => {
            let mut request = exchange.request(head, stream, client, key.is_some());
            let Some(response) = exchange.unless_reset(pin!(async { *handler.handle(&mut request).await })).await
            else {
                return exchange.open.cancelled(Instant::now());
            };
            match key {
                Some(key) => answer_websocket(response, &key),
                None => (response, false),
            }
        }
        Err(Refusal::Status(status)) => {
            handler.refused(&client, status);
            (Response::status(status), false)
        }
        Err(Refusal::Malformed) => {
            handler.refused(&client, StatusCode::BAD_REQUEST);
            return exchange.respond.borrow_mut().send_reset(Reason::PROTOCOL_ERROR);
        }
    };
    let Response { mut head, mut body, lines: _, on_end } = response;
    fields::prepare_response(&mut head, &mut body, is_head);
    if is_tunnel {
        head.headers.remove(CONTENT_LENGTH);
    }
    let (sent, complete) = exchange.send_response(head, body, handler.timeouts().keep_alive).await;
    if let Some(on_end) = on_end {
        on_end.end(Transfer { received: exchange.received.get(), sent, complete });
    }
}

/// Normalises a request. An extended CONNECT (RFC 8441) becomes the GET of a WebSocket handshake,
/// and its new key is returned.
fn admit(head: &mut request::Parts) -> Result<Option<HeaderValue>, Refusal> {
    let key = match head.extensions.remove::<h2::ext::Protocol>() {
        None => None,
        Some(protocol) if protocol.as_str().eq_ignore_ascii_case(websocket::PROTOCOL) => {
            let key = websocket::new_key();
            head.method = Method::GET;
            head.headers.insert(SEC_WEBSOCKET_KEY, key.clone());
            head.headers.remove(CONTENT_LENGTH);
            Some(key)
        }
        Some(_) => return Err(Refusal::Status(StatusCode::NOT_IMPLEMENTED)),
    };
    fields::normalise_request(head).map(|()| key)
}

/// Translates the answer to a WebSocket handshake. Returns true with it if the tunnel is open.
fn answer_websocket(mut response: Response, key: &HeaderValue) -> (Response, bool) {
    let is_switching = response.head.status == StatusCode::SWITCHING_PROTOCOLS;
    if is_switching && response.head.headers.remove(SEC_WEBSOCKET_ACCEPT) == Some(websocket::accept(key)) {
        response.head.status = StatusCode::OK;
        return (response, true);
    }
    // The client would take any 2xx for an open tunnel.
    if is_switching || response.head.status.is_success() {
        response = Response { on_end: response.on_end, ..Response::status(StatusCode::BAD_GATEWAY) };
    }
    (response, false)
}

impl Exchange {
    fn request(
        self: &Rc<Self>,
        head: request::Parts,
        stream: RecvStream,
        client: Rc<Client>,
        is_tunnel: bool,
    ) -> Request {
        let body = if stream.is_end_stream() {
            Body::Empty
        } else {
            self.interims.note_expectation(&head.headers);
            Body::stream(RequestBody { stream, exchange: self.clone() })
        };
        let upgrade = is_tunnel.then(|| HeaderValue::from_static(websocket::PROTOCOL));
        Request { head, body, client, upgrade, interim: Some(self.clone()), lines: Vec::new() }
    }

    /// Awaits `future`, or returns `None` as soon as the stream is reset.
    async fn unless_reset<F: Future>(&self, mut future: Pin<&mut F>) -> Option<F::Output> {
        poll_fn(|cx| {
            if self.respond.borrow_mut().poll_reset(cx).is_ready() {
                return Poll::Ready(None);
            }
            future.as_mut().poll(cx).map(Some)
        })
        .await
    }

    /// Sends the response, and gives up if the client takes no data for `stall_limit`. Returns the
    /// number of body bytes sent, and whether that was all.
    async fn send_response(&self, head: http::response::Parts, body: Body, stall_limit: Duration) -> (u64, bool) {
        self.interims.close();
        let is_empty = http_body::Body::is_end_stream(&body);
        let sent = self.respond.borrow_mut().send_response(http::Response::from_parts(head, ()), is_empty);
        let mut outgoing = match sent {
            Ok(stream) if !is_empty => Outgoing::new(Rc::new(stream.into()), body),
            sent => return (0, sent.is_ok()),
        };
        let mut timer = Timer::default();
        let mut stall = None;
        let result = poll_fn(|cx| {
            let polled = outgoing.poll(cx);
            if polled.is_ready() || !outgoing.is_blocked() {
                stall = None;
                return polled;
            }
            stall.take_if(|(sent, _)| *sent != outgoing.sent);
            let (_, since) = *stall.get_or_insert_with(|| (outgoing.sent, Instant::now()));
            timer.poll_until(cx, since + stall_limit).map(|()| Err(SendError::Body(BodyError::TimedOut)))
        })
        .await;
        if let Err(SendError::Body(_)) = result {
            outgoing.reset(Reason::INTERNAL_ERROR);
        }
        (outgoing.sent, result.is_ok())
    }
}

impl Interim for Exchange {
    fn send(&self, status: StatusCode, headers: HeaderMap) {
        if let Some(response) = self.interims.admit(status, headers) {
            // The request's task notices a stream that is reset.
            let _ = self.respond.borrow_mut().send_informational(response);
        }
    }
}

struct RequestBody {
    stream: RecvStream,
    exchange: Rc<Exchange>,
}

impl http_body::Body for RequestBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled {
        let Self { stream, exchange } = self.get_mut();
        exchange.send(StatusCode::CONTINUE, HeaderMap::new());
        let frame = ready!(body::poll_receive(stream, &exchange.counts, cx));
        match &frame {
            Some(Ok(frame)) => exchange.received.update(|sum| sum + frame.data_ref().map_or(0, Bytes::len) as u64),
            Some(Err(BodyError::Malformed)) => exchange.respond.borrow_mut().send_reset(Reason::PROTOCOL_ERROR),
            Some(Err(_)) | None => {}
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.stream.is_end_stream()
    }
}
