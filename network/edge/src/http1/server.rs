//! Serves the requests of a client connection, one after the other.

use super::encode::{self, Framing, Sender};
use super::exchange::{Exchange, Interims};
use super::parse::{self, RequestHead};
use super::syntax::{LineEnds, Scanner};
use super::wire::Wire;
use crate::activity::Activity;
use crate::message::{CLIENT_CLOSED, Client, Handler, Interim, OnEnd, Request, Response, Transfer};
use crate::timer::Timer;
use bytes::Bytes;
use http::{Method, StatusCode, Version};
use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker, ready};
use std::time::{Duration, Instant};
use tokio::io::{AsyncRead, AsyncWrite};

/// The time for which input is discarded before closing. Closing with unread input resets the
/// connection, and the client may then lose the response (RFC 9112, section 9.6).
const LINGER: Duration = Duration::from_secs(5);
/// The longest pause in a response to a client that has closed its direction. Such a client has
/// usually gone, but only a write can show that.
const HALF_CLOSED_PAUSE_MAX: Duration = Duration::from_secs(30);

/// Serves one client connection until it ends.
pub(crate) fn serve<S, H>(
    stream: S,
    client: Rc<Client>,
    handler: Rc<H>,
    activity: Rc<Activity>,
) -> impl Future<Output = ()>
where
    S: AsyncRead + AsyncWrite + Unpin + 'static,
    H: Handler,
{
    // The stream moves to the heap first, so that the future does not reserve space for it.
    let wire = Rc::new(RefCell::new(Wire::new(stream)));
    let mut server = Server { wire, client, handler, timer: Timer::default(), has_waited: true };
    async move {
        let mut first = true;
        while let Some(head) = server.read_head(first).await {
            first = false;
            let request = activity.open();
            // Other connections run between pipelined requests. An empty input buffer would not
            // rule those out, since TLS and the kernel have buffers too.
            if !std::mem::take(&mut server.has_waited) {
                tokio::task::yield_now().await;
            }
            // The box keeps the future of an idle connection small. Allocating it first lets the
            // compiler build the future in place, where `Box::pin` copies it.
            let next = Box::into_pin(Box::write(Box::new_uninit(), server.answer(head))).await;
            drop(request);
            match next {
                Next::Request => {}
                Next::Close => return server.close(false).await,
                Next::Linger => return server.close(true).await,
                Next::Abort => return,
            }
        }
        server.close(false).await;
    }
}

struct Server<S, H> {
    wire: Rc<RefCell<Wire<S>>>,
    client: Rc<Client>,
    handler: Rc<H>,
    timer: Timer,
    /// False if the next head has arrived without a wait since the last response.
    has_waited: bool,
}

/// The step after a response.
enum Next {
    Request,
    Close,
    /// Close, but expect more input.
    Linger,
    /// Drop the connection without ending TLS properly, since the response is incomplete.
    Abort,
}

/// The facts about a request that shape its response.
#[derive(Clone, Copy)]
struct RequestTraits {
    head_only: bool,
    modern: bool,
    keep_alive: bool,
    upgrade: bool,
}

/// Calls `Response::on_end` when it is dropped, so also if the connection's task is cancelled.
struct Report(Option<Box<dyn OnEnd>>, Transfer);

impl Drop for Report {
    fn drop(&mut self) {
        if let Some(on_end) = self.0.take() {
            on_end.end(self.1);
        }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin + 'static, H: Handler> Server<S, H> {
    /// Waits for the next head, or the status that refuses it. `None` ends the connection.
    fn read_head(&mut self, first: bool) -> impl Future<Output = Option<Result<Bytes, StatusCode>>> {
        let mut scanner = Scanner::default();
        let mut begun = first;
        let mut since = None;
        poll_fn(move |cx| {
            let mut wire = self.wire.borrow_mut();
            loop {
                if !wire.input.is_empty() {
                    if let Some(head) = scanner.take(&mut wire.input, LineEnds::CrLf).transpose() {
                        return Poll::Ready(Some(head));
                    }
                    if !begun && !wire.input.is_empty() {
                        (begun, since) = (true, None);
                    }
                }
                match wire.poll_fill(cx) {
                    Poll::Ready(Ok(true)) => {}
                    Poll::Ready(_) => return Poll::Ready(None),
                    Poll::Pending => break,
                }
            }
            self.has_waited = true;
            let timeouts = self.handler.timeouts();
            let limit = if begun { timeouts.header } else { timeouts.keep_alive };
            ready!(self.timer.poll(cx, *since.get_or_insert_with(Instant::now), limit));
            Poll::Ready(begun.then_some(Err(StatusCode::REQUEST_TIMEOUT)))
        })
    }

    async fn answer(&mut self, head: Result<Bytes, StatusCode>) -> Next {
        let waker = poll_fn(|cx| Poll::Ready(cx.waker().clone())).await;
        let (exchange, traits, response) = {
            let mut opened = head.and_then(|head| self.open(&head, waker));
            let (request, exchange, traits) = match &mut opened {
                Ok(opened) => opened,
                Err(status) => return self.refuse(*status),
            };
            let mut handling = pin!(self.handler.handle(request));
            let response = poll_fn(|cx| self.poll_handler(exchange, cx, |cx| handling.as_mut().poll(cx))).await;
            (exchange.clone(), *traits, response)
        };
        match response {
            Some(response) => self.respond(&exchange, traits, response).await,
            None => Next::Abort,
        }
    }

    /// Parses a head, and starts the exchange that the task of `waker` serves.
    fn open(&self, head: &Bytes, waker: Waker) -> Result<(Request, Rc<Exchange<S>>, RequestTraits), StatusCode> {
        let RequestHead { parts, decoder, keep_alive, upgrade, expects_continue } = parse::request(head)?;
        let modern = parts.version == Version::HTTP_11;
        let traits =
            RequestTraits { head_only: parts.method == Method::HEAD, modern, keep_alive, upgrade: upgrade.is_some() };
        let interims = match (modern, expects_continue) {
            (false, _) => Interims::None,
            (true, false) => Interims::Others,
            (true, true) => Interims::ContinueOnRead,
        };
        let exchange = Exchange::new(self.wire.clone(), decoder, interims, waker);
        let body = exchange.body(traits.upgrade);
        let client = self.client.clone();
        let request =
            Request { head: parts, body, client, upgrade, interim: Some(exchange.clone()), lines: Vec::new() };
        Ok((request, exchange, traits))
    }

    /// Polls the handler and sends its informational responses. `None` means that the client left.
    fn poll_handler(
        &self,
        exchange: &Exchange<S>,
        cx: &mut Context<'_>,
        mut poll: impl FnMut(&mut Context<'_>) -> Poll<Box<Response>>,
    ) -> Poll<Option<Box<Response>>> {
        loop {
            if let Poll::Ready(response) = poll(cx) {
                return Poll::Ready(Some(response));
            }
            let was_half_closed = exchange.is_half_closed();
            if exchange.watch(cx).is_err() || matches!(self.wire.borrow_mut().poll_flush(cx), Poll::Ready(Err(_))) {
                return Poll::Ready(None);
            }
            if exchange.is_half_closed() == was_half_closed {
                return Poll::Pending;
            }
        }
    }

    /// Queues the answer to a request that cannot be parsed. Closing the connection sends it.
    #[cold]
    fn refuse(&self, status: StatusCode) -> Next {
        self.handler.refused(&self.client, status);
        let Response { head, body, lines, on_end: _ } = Response::status(status);
        let framing = Framing::of(&head.headers, &body);
        let headers = &head.headers;
        let wire = &self.wire;
        encode::response_head(&mut wire.borrow_mut().output.buffer, status, headers, &lines, framing, Some("close"));
        Sender::new(body, framing).gather(&self.wire, &mut Context::from_waker(Waker::noop()));
        Next::Linger
    }

    async fn respond(&mut self, exchange: &Exchange<S>, traits: RequestTraits, mut response: Box<Response>) -> Next {
        let mut report = Report(response.on_end.take(), Transfer::default());
        if exchange.is_half_closed() && response.head.status == CLIENT_CLOSED {
            return Next::Abort;
        }
        let (mut sender, keep_alive) = self.begin(exchange, traits, &mut response);
        drop(response);
        let mut quiet = None;
        let complete = poll_fn(|cx| self.poll_send(exchange, &mut sender, &mut quiet, cx)).await;
        // A tunnel or an upload can go on after the response. Its reader has the time limit.
        poll_fn(|_| if complete && exchange.is_being_read() { Poll::Pending } else { Poll::Ready(()) }).await;
        report.1 = Transfer { received: exchange.received.get(), sent: sender.sent, complete };
        if !complete {
            Next::Abort
        } else if keep_alive {
            Next::Request
        } else if exchange.is_read() && !traits.keep_alive && self.wire.borrow().input.is_empty() {
            Next::Close
        } else {
            Next::Linger
        }
    }

    /// Queues the head of the response. Returns the sender of its body, and whether the connection
    /// takes another request.
    fn begin(&self, exchange: &Exchange<S>, traits: RequestTraits, response: &mut Response) -> (Sender, bool) {
        let switches = traits.upgrade && response.head.status == StatusCode::SWITCHING_PROTOCOLS;
        if response.head.status.is_informational() && !switches {
            *response = Response::status(StatusCode::BAD_GATEWAY);
        }
        let body = std::mem::take(&mut response.body);
        let Response { head, body: _, lines, on_end: _ } = &*response;
        exchange.begin_response();
        let framing = match Framing::of(&head.headers, &body) {
            _ if switches => Framing::Close,
            _ if traits.head_only || parse::forbids_body(head.status) => Framing::None,
            Framing::Chunked if !traits.modern => Framing::Close,
            framing => framing,
        };
        let keep_alive =
            traits.keep_alive && framing != Framing::Close && exchange.is_read() && !self.handler.is_closing();
        let connection = match (keep_alive, traits.modern) {
            (true, false) => Some("keep-alive"),
            (false, _) if !switches => Some("close"),
            _ => None,
        };
        let output = &mut self.wire.borrow_mut().output;
        encode::response_head(&mut output.buffer, head.status, &head.headers, lines, framing, connection);
        if switches {
            exchange.switch();
        }
        (Sender::new(body, framing), keep_alive)
    }

    /// Sends the response, and returns true if it is complete. `quiet` holds the connection's
    /// progress and the time since which it is unchanged.
    fn poll_send(
        &mut self,
        exchange: &Exchange<S>,
        sender: &mut Sender,
        quiet: &mut Option<(u64, Instant)>,
        cx: &mut Context<'_>,
    ) -> Poll<bool> {
        loop {
            if let Poll::Ready(result) = sender.poll(&self.wire, cx) {
                return Poll::Ready(result.is_ok());
            }
            let was_half_closed = exchange.is_half_closed();
            if exchange.watch(cx).is_err() {
                return Poll::Ready(false);
            }
            if exchange.is_half_closed() == was_half_closed {
                break;
            }
        }
        let wire = self.wire.borrow();
        let limit = if !sender.awaits_body() {
            // The client does not read. The body is not polled then, so its own limit cannot act.
            self.handler.timeouts().keep_alive
        } else if exchange.is_half_closed() && !exchange.is_tunnel() {
            HALF_CLOSED_PAUSE_MAX
        } else {
            return Poll::Pending;
        };
        quiet.take_if(|(progress, _)| *progress != wire.progress());
        let (_, since) = *quiet.get_or_insert_with(|| (wire.progress(), Instant::now()));
        self.timer.poll(cx, since, limit).map(|()| false)
    }

    /// Sends the remaining output and closes the sending direction. With `linger`, it then discards
    /// input until the client closes too.
    fn close(&mut self, linger: bool) -> impl Future<Output = ()> {
        let since = Instant::now();
        let mut shut = false;
        poll_fn(move |cx| {
            let mut wire = self.wire.borrow_mut();
            let mut poll = || -> Poll<std::io::Result<()>> {
                if !shut {
                    ready!(wire.poll_flush(cx))?;
                    ready!(wire.poll_shutdown(cx))?;
                    shut = true;
                }
                while linger && since.elapsed() < LINGER && ready!(wire.poll_fill(cx))? {
                    wire.input.clear();
                }
                Poll::Ready(Ok(()))
            };
            if poll().is_ready() { Poll::Ready(()) } else { self.timer.poll(cx, since, LINGER) }
        })
    }
}
