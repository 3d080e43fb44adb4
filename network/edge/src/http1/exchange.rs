//! The state that the server of a client connection shares with the handler of one request.

use super::decode::Decoder;
use super::encode::{self, Framing};
use super::wire::Wire;
use crate::message::{Body, BodyError, Interim};
use bytes::Bytes;
use http::{HeaderMap, StatusCode};
use http_body::{Frame, SizeHint};
use std::cell::{Cell, RefCell};
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker, ready};
use tokio::io::{AsyncRead, AsyncWrite};

/// One request on a client connection.
pub(super) struct Exchange<S> {
    wire: Rc<RefCell<Wire<S>>>,
    decoder: RefCell<Decoder>,
    reader: Cell<Reader>,
    interims: Cell<Interims>,
    half_closed: Cell<bool>,
    tunnel: Cell<bool>,
    pub(super) received: Cell<u64>,
    /// The server's task. The body may be read by another task.
    server: Waker,
    /// The task that polled the body of an upgrade request before the switch.
    early_reader: Cell<Option<Waker>>,
}

/// The state of the request's [`Body`].
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reader {
    /// The request has no body, or the handler has dropped it.
    Absent,
    /// The body is a tunnel, and yields nothing before the backend has agreed to it.
    AwaitingSwitch,
    Active,
}

/// The informational responses that the client can take.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Interims {
    /// The client speaks HTTP/1.0, or the final response has begun.
    None,
    /// The client waits for status 100, and gets it when the body is first read.
    ContinueOnRead,
    /// The client waits for status 100 from the backend.
    ContinueFromBackend,
    /// All but status 100.
    Others,
}

impl<S: AsyncRead + AsyncWrite + Unpin + 'static> Exchange<S> {
    pub(super) fn new(wire: Rc<RefCell<Wire<S>>>, decoder: Decoder, interims: Interims, server: Waker) -> Rc<Self> {
        Rc::new(Self {
            wire,
            decoder: RefCell::new(decoder),
            reader: Cell::new(Reader::Absent),
            interims: Cell::new(interims),
            half_closed: Cell::new(false),
            tunnel: Cell::new(false),
            received: Cell::new(0),
            server,
            early_reader: Cell::new(None),
        })
    }

    /// Returns the body of the request.
    pub(super) fn body(self: &Rc<Self>, upgrade: bool) -> Body {
        if !upgrade && self.is_read() {
            return Body::Empty;
        }
        self.reader.set(if upgrade { Reader::AwaitingSwitch } else { Reader::Active });
        Body::stream(RequestBody(self.clone()))
    }

    /// Returns true if the whole request has been taken from the connection.
    pub(super) fn is_read(&self) -> bool {
        self.decoder.borrow().is_done()
    }

    /// Returns true while the handler still reads the body.
    pub(super) fn is_being_read(&self) -> bool {
        self.reader.get() == Reader::Active && !matches!(*self.decoder.borrow(), Decoder::Done | Decoder::Failed)
    }

    /// Ends the informational responses. If the handler has dropped the body, skips the part that
    /// has arrived, so that a small refused request does not cost the connection.
    pub(super) fn begin_response(&self) {
        self.interims.set(Interims::None);
        if self.reader.get() == Reader::Absent {
            let mut decoder = self.decoder.borrow_mut();
            let mut wire = self.wire.borrow_mut();
            while let Ok(Some(_)) = decoder.next(&mut wire.input) {}
        }
    }

    /// Turns the rest of the connection into the request's body.
    pub(super) fn switch(&self) {
        self.tunnel.set(true);
        self.decoder.replace(Decoder::UntilClose);
        if self.reader.get() == Reader::AwaitingSwitch {
            self.reader.set(Reader::Active);
        }
        if let Some(reader) = self.early_reader.take() {
            reader.wake();
        }
    }

    pub(super) fn is_tunnel(&self) -> bool {
        self.tunnel.get()
    }

    /// Notices a client that closes or resets the connection while it waits for the response.
    pub(super) fn watch(&self, cx: &mut Context<'_>) -> io::Result<()> {
        let mut wire = self.wire.borrow_mut();
        // Input that waits is a pipelined request. Not reading past it bounds the buffer.
        if self.is_read()
            && !self.is_tunnel()
            && wire.input.is_empty()
            && !self.half_closed.get()
            && let Poll::Ready(open) = wire.poll_fill(cx)
        {
            self.half_closed.set(!open?);
        }
        Ok(())
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> Interim for Exchange<S> {
    fn send(&self, status: StatusCode, headers: HeaderMap) {
        match (self.interims.get(), status) {
            (Interims::None, _) | (Interims::Others, StatusCode::CONTINUE) => return,
            (_, StatusCode::CONTINUE) => self.interims.set(Interims::Others),
            _ if !self.wire.borrow().output.has_capacity() => return,
            _ => {}
        }
        encode::response_head(&mut self.wire.borrow_mut().output.buffer, status, &headers, &[], Framing::None, None);
        self.server.wake_by_ref();
    }

    fn leave_continue_to_backend(&self) {
        if self.interims.get() == Interims::ContinueOnRead {
            self.interims.set(Interims::ContinueFromBackend);
        }
    }

    fn is_half_closed(&self) -> bool {
        self.half_closed.get()
    }
}

struct RequestBody<S>(Rc<Exchange<S>>);

impl<S: AsyncRead + AsyncWrite + Unpin> http_body::Body for RequestBody<S> {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let exchange = &self.0;
        if exchange.reader.get() == Reader::AwaitingSwitch {
            exchange.early_reader.set(Some(cx.waker().clone()));
            return Poll::Pending;
        }
        if exchange.interims.get() == Interims::ContinueOnRead {
            exchange.send(StatusCode::CONTINUE, HeaderMap::new());
        }
        let mut decoder = exchange.decoder.borrow_mut();
        let frame = ready!(decoder.poll_frame(&mut exchange.wire.borrow_mut(), cx));
        if let Some(data) = frame.as_ref().and_then(|frame| frame.as_ref().ok()?.data_ref()) {
            exchange.received.update(|received| received + data.len() as u64);
        }
        if matches!(*decoder, Decoder::Done | Decoder::Failed) && !exchange.server.will_wake(cx.waker()) {
            exchange.server.wake_by_ref();
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.0.reader.get() == Reader::Active && self.0.decoder.borrow().is_done()
    }

    fn size_hint(&self) -> SizeHint {
        if self.0.reader.get() == Reader::Active { self.0.decoder.borrow().size_hint() } else { SizeHint::default() }
    }
}

impl<S> Drop for RequestBody<S> {
    fn drop(&mut self) {
        self.0.reader.set(Reader::Absent);
        if !self.0.decoder.borrow().is_done() {
            self.0.server.wake_by_ref();
        }
    }
}
