//! Sends a request over a backend connection and reads the response.

use super::decode::Decoder;
use super::encode::{self, Framing, SendError, Sender};
use super::parse::{self, ResponseHead};
use super::syntax::{LineEnds, Scanner};
use super::wire::Wire;
use crate::login::binds_user;
use crate::message::{Body, BodyError, Interim, Response};
use crate::timer::Timer;
use bytes::Bytes;
use http::{HeaderValue, StatusCode, Version, header};
use http_body::{Frame, SizeHint};
use routes::route::Limits;
use std::any::Any;
use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::{Rc, Weak};
use std::task::{Context, Poll, Waker, ready};
use std::time::{Duration, Instant};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::task::AbortHandle;

/// A stream to a backend, with or without TLS.
pub(crate) trait Transport: AsyncRead + AsyncWrite + Unpin {
    /// Returns the socket below the stream.
    fn socket(&self) -> &TcpStream;

    /// Returns the number of written bytes that the backend has not acknowledged, if it is known.
    fn unacknowledged(&self) -> Option<u64> {
        None
    }

    /// Returns true if a read would certainly have to wait. This is cheaper than polling.
    fn is_quiet(&self) -> bool {
        false
    }
}

/// Keeps connections between their requests.
pub(crate) trait Keeper {
    fn keep(&self, connection: Rc<Connection>);
}

/// A connection to a backend.
pub(crate) struct Connection {
    wire: RefCell<Wire<Box<dyn Transport>>>,
    /// The connection closes after its request if the keeper no longer exists.
    keeper: Option<Weak<dyn Keeper>>,
    timer: RefCell<Timer>,
    /// The progress of `wire`, and the time since which it is unchanged.
    quiet: Cell<Option<(u64, Instant)>>,
    /// Set if the request's body fails after the response has begun.
    upload_error: Cell<Option<BodyError>>,
}

/// The parts of a request that stay the same in each attempt.
#[derive(Clone, Copy)]
pub(crate) struct Call<'a> {
    pub(crate) head: &'a http::request::Parts,
    pub(crate) lines: &'a [u8],
    pub(crate) upgrade: Option<&'a HeaderValue>,
    pub(crate) interim: Option<&'a Rc<dyn Interim>>,
    pub(crate) limits: &'a Limits,
    /// True if the backend is told that no further request follows on this connection.
    pub(crate) close: bool,
    /// True if only this client gets the connection afterwards.
    pub(crate) is_private: bool,
}

/// The reason why a request got no response.
#[derive(Debug)]
pub(crate) enum Failure {
    /// The backend had closed the connection before the request arrived.
    NotReceived,
    /// The connection ended before any byte of a response. The backend may have read the request.
    Unanswered,
    /// The backend began a response and then closed the connection, or it reset the stream.
    Closed,
    Malformed,
    Silent,
    /// The request's body failed.
    Upload(BodyError),
    /// The client closed its direction of the connection, and then the backend closed too.
    ClientClosed,
}

/// A response whose body may still be on the connection.
pub(crate) struct Answer {
    response: Box<Response>,
    /// `None` if the exchange is over, and `response` has its body.
    rest: Option<Box<Rest>>,
}

/// The parts of an exchange that follow the head of the response.
struct Rest {
    download: Download,
    /// The part of the request that has not been sent yet.
    upload: Option<Sender>,
}

impl Connection {
    pub(crate) fn new(stream: Box<dyn Transport>, keeper: Option<Weak<dyn Keeper>>) -> Rc<Self> {
        let wire = RefCell::new(Wire::new(stream));
        let timer = RefCell::default();
        Rc::new(Self { wire, keeper, timer, quiet: Cell::new(None), upload_error: Cell::new(None) })
    }

    /// Returns false if the backend has closed this idle connection or has sent bytes on it. This
    /// makes a system call only if epoll has reported the socket.
    pub(crate) fn is_usable(&self) -> bool {
        let mut wire = self.wire.borrow_mut();
        if wire.stream.is_quiet() {
            return true;
        }
        let read = tokio::task::unconstrained(poll_fn(|cx| wire.poll_fill(cx)));
        std::pin::pin!(read).poll(&mut Context::from_waker(Waker::noop())).is_pending()
    }

    /// Sends a request and waits for the head of the final response. The body of an upgrade
    /// request is not read unless the backend switches protocols.
    pub(crate) fn send(self: Rc<Self>, call: Call<'_>, body: Body) -> impl Future<Output = Result<Answer, Failure>> {
        Pending::new(self, call, body)
    }

    /// Removes the whole body if it came with the head. Most do, and then need no stream.
    fn take_complete(&self, decoder: &mut Decoder) -> Option<Body> {
        let input = &mut self.wire.borrow_mut().input;
        match *decoder {
            Decoder::Done => Some(Body::Empty),
            Decoder::Length(length) if length <= input.len() as u64 => {
                Some(Body::Full(decoder.next(input).ok()??.into_data().ok()?))
            }
            _ => None,
        }
    }

    /// Offers the connection to later requests, after a complete response.
    fn release(self: Rc<Self>) {
        // Bytes after the response would be taken for the response to another client's request.
        if self.wire.borrow().input.is_empty()
            && let Some(keeper) = self.keeper.as_ref().and_then(Weak::upgrade)
        {
            keeper.keep(self);
        }
    }

    /// Returns `Ready` once no byte has moved for `limit`.
    fn poll_quiet(&self, timer: &mut Timer, limit: Option<Duration>, cx: &mut Context<'_>) -> Poll<()> {
        let Some(limit) = limit else { return Poll::Pending };
        let progress = self.wire.borrow().progress();
        let since = self.quiet.get().filter(|(then, _)| *then == progress).map_or_else(Instant::now, |(_, at)| at);
        self.quiet.set(Some((progress, since)));
        timer.poll(cx, since, limit)
    }
}

/// Returns true if the client offered each protocol that the backend chose (RFC 9110, section 7.8).
fn is_offered(chosen: &HeaderValue, offer: &HeaderValue) -> bool {
    let offered = |chosen: &[u8]| parse::tokens(offer.as_bytes()).any(|one| one.eq_ignore_ascii_case(chosen));
    parse::tokens(chosen.as_bytes()).all(offered)
}

/// The progress of sending a request.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Sending {
    /// Nothing has been written yet.
    Queued,
    Running,
    Done,
    /// The request is complete, and the client's half-close has been passed on.
    HalfClosed,
    /// A write failed. The backend may still have answered.
    Refused,
}

/// A request that waits for the head of its response.
struct Pending<'a> {
    connection: Rc<Connection>,
    call: Call<'a>,
    upload: Option<Sender>,
    /// The body of an upgrade request.
    tunnel: Option<Body>,
    state: Sending,
    /// False if the request rules out another one on this connection.
    reusable: bool,
    scanner: Scanner,
    /// The connection's counters before this request.
    written_before: u64,
    read_before: u64,
}

impl Future for Pending<'_> {
    type Output = Result<Answer, Failure>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let head = ready!(self.poll_exchange(cx))?;
        Poll::Ready(self.answer(head))
    }
}

impl<'a> Pending<'a> {
    fn new(connection: Rc<Connection>, call: Call<'a>, body: Body) -> Self {
        let (body, tunnel) = if call.upgrade.is_some() { (Body::Empty, Some(body)) } else { (body, None) };
        let mut wire = connection.wire.borrow_mut();
        let framing =
            encode::request_head(&mut wire.output.buffer, call.head, call.lines, &body, call.upgrade, call.close);
        if let Some(interim) = call.interim {
            interim.leave_continue_to_backend();
        }
        let upload = Some(Sender::new(body, framing));
        let scanner = Scanner::default();
        let written_before = wire.written;
        let read_before = wire.read;
        drop(wire);
        let state = Sending::Queued;
        let reusable = call.upgrade.is_none() && (call.is_private || !binds_user(call.head));
        Self { connection, call, upload, tunnel, state, reusable, scanner, written_before, read_before }
    }

    /// Sends the request until the head of the final response has arrived.
    fn poll_exchange(&mut self, cx: &mut Context<'_>) -> Poll<Result<ResponseHead, Failure>> {
        let connection = &*self.connection;
        if let (Sending::Queued, Some(upload)) = (self.state, &mut self.upload) {
            self.state = Sending::Running;
            // A body that is malformed from its start stops the request before the backend sees it.
            upload.gather(&connection.wire, cx);
            if let Some(error) = upload.take_error() {
                return Poll::Ready(Err(Failure::Upload(error)));
            }
        }
        if let Some(Poll::Ready(result)) = self.upload.as_mut().map(|upload| upload.poll(&connection.wire, cx)) {
            self.upload = None;
            self.state = match result {
                Ok(()) => Sending::Done,
                Err(SendError::Connection) => Sending::Refused,
                Err(SendError::Body(error)) => return Poll::Ready(Err(Failure::Upload(error))),
            };
        }
        if let Poll::Ready(result) = self.poll_head(cx) {
            return Poll::Ready(result);
        }
        let connection = &*self.connection;
        if self.state == Sending::Done && self.call.interim.is_some_and(|client| client.is_half_closed()) {
            _ = connection.wire.borrow_mut().poll_shutdown(cx);
            self.state = Sending::HalfClosed;
        }
        let awaits_client = self.upload.as_ref().is_some_and(Sender::awaits_body);
        let limit = if awaits_client { self.call.limits.idle_ms } else { self.call.limits.response_ms };
        ready!(connection.poll_quiet(&mut connection.timer.borrow_mut(), limit.map(Duration::from_millis), cx));
        Poll::Ready(Err(if awaits_client { Failure::Upload(BodyError::TimedOut) } else { Failure::Silent }))
    }

    /// Reads heads until the final one, and passes the informational ones on.
    fn poll_head(&mut self, cx: &mut Context<'_>) -> Poll<Result<ResponseHead, Failure>> {
        let mut wire = self.connection.wire.borrow_mut();
        loop {
            while let Some(head) = self.scanner.take(&mut wire.input, LineEnds::Any).map_err(|_| Failure::Malformed)? {
                let Call { head: request, lines, .. } = self.call;
                let as_lines = !lines.is_empty() && request.version <= Version::HTTP_11;
                let head = parse::response(&head, &request.method, as_lines).ok_or(Failure::Malformed)?;
                let status = head.response.head.status;
                if !status.is_informational() || status == StatusCode::SWITCHING_PROTOCOLS {
                    return Poll::Ready(Ok(head));
                }
                if let Some(interim) = self.call.interim {
                    interim.send(status, head.response.head.headers);
                }
            }
            let result = ready!(wire.poll_fill(cx));
            if !matches!(result, Ok(true)) {
                return Poll::Ready(Err(self.explain_end(&wire, result.is_ok())));
            }
        }
    }

    /// Adds the body to the final head, or else the means to read it.
    fn answer(&mut self, head: ResponseHead) -> Result<Answer, Failure> {
        let ResponseHead { mut response, mut decoder, keep_alive, upgrade } = head;
        let call = self.call;
        let is_sent = self.state == Sending::Done;
        let connection = self.connection.clone();
        let reusable = self.reusable && is_sent && keep_alive;
        if self.upload.is_none()
            && let Some(body) = connection.take_complete(&mut decoder)
        {
            response.body = body;
            if reusable {
                connection.release();
            }
            return Ok(Answer { response, rest: None });
        }
        let switched = response.head.status == StatusCode::SWITCHING_PROTOCOLS;
        if switched {
            let protocol = upgrade.filter(|chosen| call.upgrade.is_some_and(|offer| is_offered(chosen, offer)));
            response.head.headers.insert(header::UPGRADE, protocol.ok_or(Failure::Malformed)?);
            self.upload = self.tunnel.take().map(|body| Sender::new(body, Framing::Close));
        }
        let download = Download {
            reusable,
            client: call.interim.filter(|_| !switched && is_sent).cloned(),
            upload_outlives: switched || response.head.status.is_success(),
            idle: call.limits.idle_ms.map(Duration::from_millis),
            connection: Some(connection),
            decoder,
            upload: None,
            guard: None,
        };
        Ok(Answer { response, rest: Some(Box::new(Rest { download, upload: self.upload.take() })) })
    }

    /// Classifies a connection that ended before the response, with a FIN or with a reset.
    ///
    /// A FIN acknowledges all bytes that its sender has received. If it leaves the whole request
    /// unacknowledged, the backend closed before the request arrived. A reset proves nothing.
    #[cold]
    fn explain_end(&self, wire: &Wire<Box<dyn Transport>>, by_fin: bool) -> Failure {
        let written = wire.written - self.written_before;
        let lost = || by_fin && wire.stream.unacknowledged().is_some_and(|count| count >= written);
        if self.state == Sending::HalfClosed {
            Failure::ClientClosed
        } else if wire.read != self.read_before {
            Failure::Closed
        } else if written == 0 || lost() {
            Failure::NotReceived
        } else {
            Failure::Unanswered
        }
    }
}

impl Answer {
    pub(crate) fn head(&mut self) -> &mut http::response::Parts {
        &mut self.response.head
    }

    /// Returns the response. `guard` is dropped when the backend has finished with the request.
    pub(crate) fn into_response(self, guard: impl Any) -> Box<Response> {
        let Self { mut response, rest } = self;
        if let Some(rest) = rest {
            let Rest { mut download, upload } = *rest;
            let guard: Rc<dyn Any> = Rc::new(guard);
            if let Some((sender, connection)) = upload.zip(download.connection.clone()) {
                let task = tokio::task::spawn_local(finish_upload(connection, sender, download.idle, guard.clone()));
                download.upload = Some(AbortOnDrop(Some(task.abort_handle())));
            }
            download.guard = Some(guard);
            response.body = download.take_if_complete().unwrap_or_else(|| Body::stream(download));
        }
        response
    }
}

/// The body of a response.
struct Download {
    /// `None` once the body has ended.
    connection: Option<Rc<Connection>>,
    decoder: Decoder,
    reusable: bool,
    idle: Option<Duration>,
    /// The client, until its half-close has been passed on.
    client: Option<Rc<dyn Interim>>,
    upload: Option<AbortOnDrop>,
    /// True if the upload goes on after a complete response.
    upload_outlives: bool,
    guard: Option<Rc<dyn Any>>,
}

struct AbortOnDrop(Option<AbortHandle>);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        if let Some(task) = &self.0 {
            task.abort();
        }
    }
}

/// Sends the rest of a request, or the client's direction of a tunnel. The two directions need
/// separate tasks, since a client that does not read must still be able to send.
async fn finish_upload(connection: Rc<Connection>, mut sender: Sender, idle: Option<Duration>, _guard: Rc<dyn Any>) {
    let mut timer = Timer::default();
    let result = poll_fn(|cx| match sender.poll(&connection.wire, cx) {
        Poll::Pending => {
            connection.poll_quiet(&mut timer, idle, cx).map(|()| Err(SendError::Body(BodyError::TimedOut)))
        }
        ready => ready,
    });
    if let Err(SendError::Body(error)) = result.await {
        connection.upload_error.set(Some(error));
        // This tells the backend, and wakes the reader of the response.
        _ = socket2::SockRef::from(connection.wire.borrow().stream.socket()).shutdown(std::net::Shutdown::Both);
    }
}

impl Download {
    /// Returns the whole body if it came with the head.
    fn take_if_complete(&mut self) -> Option<Body> {
        let body = self.connection.as_ref()?.take_complete(&mut self.decoder)?;
        self.finish();
        Some(body)
    }

    /// Releases the connection after a complete response.
    fn finish(&mut self) {
        if let Some(mut upload) = self.upload.take().filter(|_| self.upload_outlives) {
            upload.0 = None;
        }
        self.guard = None;
        if let Some(connection) = self.connection.take().filter(|_| self.reusable) {
            connection.release();
        }
    }
}

impl http_body::Body for Download {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let this = self.get_mut();
        let Some(connection) = &this.connection else { return Poll::Ready(None) };
        if let Some(error) = connection.upload_error.take() {
            this.decoder = Decoder::Failed;
            return Poll::Ready(Some(Err(error)));
        }
        let frame = this.decoder.poll_frame(&mut connection.wire.borrow_mut(), cx);
        if frame.is_pending() {
            if this.client.take_if(|client| client.is_half_closed()).is_some() {
                _ = connection.wire.borrow_mut().poll_shutdown(cx);
                this.reusable = false;
            }
            ready!(connection.poll_quiet(&mut connection.timer.borrow_mut(), this.idle, cx));
            return Poll::Ready(Some(Err(BodyError::TimedOut)));
        }
        if this.decoder.is_done() {
            this.finish();
        }
        frame
    }

    fn is_end_stream(&self) -> bool {
        self.connection.is_none()
    }

    fn size_hint(&self) -> SizeHint {
        self.decoder.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::AsyncReadExt;
    use tokio::net::TcpListener;

    /// Sends a request to a backend that closes the connection, and returns the failure.
    async fn failure(reads_request: bool) -> Failure {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let backend = Some(listener.accept().await.unwrap().0).filter(|_| reads_request);
        let (head, ()) = http::Request::new(()).into_parts();
        let call = Call {
            head: &head,
            lines: &[],
            upgrade: None,
            interim: None,
            limits: &Limits::default(),
            close: false,
            is_private: false,
        };
        let read = async move {
            if let Some(mut backend) = backend {
                assert_ne!(backend.read(&mut [0; 1024]).await.unwrap(), 0);
            }
        };
        tokio::join!(Connection::new(Box::new(stream), None).send(call, Body::Empty), read).0.err().unwrap()
    }

    #[tokio::test]
    async fn a_close_before_the_request_is_told_from_a_close_after_it() {
        assert!(matches!(failure(false).await, Failure::NotReceived));
        assert!(matches!(failure(true).await, Failure::Unanswered));
    }
}
