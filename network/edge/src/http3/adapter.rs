//! Connects `h3` to `quinn`, and keeps the request streams for the proxy.
//!
//! `h3` gets a [`Pipe`] in place of each request stream, and only decodes and encodes HEADERS
//! frames through it. The proxy reads and writes the real stream. It can therefore bound its
//! buffers, pass data on without a copy, and notice at once that a client has cancelled a request.

use super::frames;
use bytes::{BufMut, Bytes};
use futures::stream::{LocalBoxStream, StreamExt};
use h3::error::Code;
use h3::quic::{self, ConnectionErrorIncoming, StreamErrorIncoming, StreamId, WriteBuf};
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

/// The most bytes on one unidirectional stream of a client. Such a stream carries settings and a
/// few bytes of priority for each request.
const CONTROL_BYTES_MAX: usize = 1 << 20;

/// A request stream that `h3` has accepted.
pub(super) struct Stream {
    pub(super) send: quinn::SendStream,
    pub(super) receive: quinn::RecvStream,
    pub(super) pipe: Pipe,
}

/// Holds the stream that `h3` accepted last.
pub(super) type Newest = Rc<Cell<Option<Stream>>>;

/// The QUIC connection as `h3` sees it.
pub(super) struct Connection {
    inner: h3_quinn::Connection,
    quic: quinn::Connection,
    requests: LocalBoxStream<'static, Result<(quinn::SendStream, quinn::RecvStream), quinn::ConnectionError>>,
    newest: Newest,
}

impl Connection {
    pub(super) fn new(quic: quinn::Connection) -> (Self, Newest) {
        let requests = futures::stream::unfold(quic.clone(), |quic| async { Some((quic.accept_bi().await, quic)) });
        let inner = h3_quinn::Connection::new(quic.clone());
        let newest = Newest::default();
        (Self { inner, quic, requests: requests.boxed_local(), newest: newest.clone() }, newest)
    }
}

impl quic::Connection<Bytes> for Connection {
    type RecvStream = Control;
    type OpenStreams = Self;

    fn poll_accept_recv(&mut self, cx: &mut Context<'_>) -> Poll<Result<Control, ConnectionErrorIncoming>> {
        let accepted = quic::Connection::<Bytes>::poll_accept_recv(&mut self.inner, cx);
        accepted.map_ok(|inner| Control { id: quic::RecvStream::recv_id(&inner), inner, received: 0 })
    }

    fn poll_accept_bidi(&mut self, cx: &mut Context<'_>) -> Poll<Result<Pipe, ConnectionErrorIncoming>> {
        // `h3` calls this again without returning a stream only if it refuses that stream.
        if let Some(mut refused) = self.newest.take() {
            let _ = refused.send.reset(frames::code(Code::H3_REQUEST_REJECTED));
        }
        let accepted = ready!(self.requests.poll_next_unpin(cx)).unwrap_or(Err(quinn::ConnectionError::LocallyClosed));
        let (send, receive) = accepted.map_err(|error| ConnectionErrorIncoming::Undefined(Arc::new(error)))?;
        let id = StreamId::try_from(u64::from(send.id()));
        let id = id.map_err(|_| ConnectionErrorIncoming::InternalError("invalid stream id".to_owned()))?;
        let pipe = Pipe { id, state: Rc::default() };
        self.newest.set(Some(Stream { send, receive, pipe: pipe.clone() }));
        Poll::Ready(Ok(pipe))
    }

    fn opener(&self) -> Self {
        Self::new(self.quic.clone()).0
    }
}

impl quic::OpenStreams<Bytes> for Connection {
    type BidiStream = Pipe;
    type SendStream = h3_quinn::SendStream<Bytes>;

    fn poll_open_bidi(&mut self, _: &mut Context<'_>) -> Poll<Result<Pipe, StreamErrorIncoming>> {
        Poll::Ready(Err(StreamErrorIncoming::Unknown("a server opens no request streams".into())))
    }

    fn poll_open_send(&mut self, cx: &mut Context<'_>) -> Poll<Result<Self::SendStream, StreamErrorIncoming>> {
        self.inner.poll_open_send(cx)
    }

    fn close(&mut self, code: Code, reason: &[u8]) {
        self.quic.close(frames::code(code), reason);
    }
}

/// A unidirectional stream of the client, limited to [`CONTROL_BYTES_MAX`].
pub(super) struct Control {
    inner: h3_quinn::RecvStream,
    id: StreamId,
    received: usize,
}

impl quic::RecvStream for Control {
    type Buf = Bytes;

    fn poll_data(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, StreamErrorIncoming>> {
        let data = ready!(self.inner.poll_data(cx))?;
        self.received += data.as_ref().map_or(0, Bytes::len);
        if self.received > CONTROL_BYTES_MAX {
            let connection_error = ConnectionErrorIncoming::InternalError("the control stream is too long".to_owned());
            return Poll::Ready(Err(StreamErrorIncoming::ConnectionErrorIncoming { connection_error }));
        }
        Poll::Ready(Ok(data))
    }

    /// Does nothing: `h3` then drops the stream, which stops it.
    fn stop_sending(&mut self, _: u64) {}

    fn recv_id(&self) -> StreamId {
        self.id
    }
}

/// A request stream in memory. No operation of `h3` on it waits.
#[derive(Clone)]
pub(super) struct Pipe {
    id: StreamId,
    state: Rc<RefCell<PipeState>>,
}

#[derive(Default)]
struct PipeState {
    input: Option<Bytes>,
    output: Vec<u8>,
}

impl Pipe {
    /// Gives `h3` one whole frame. If it reads further, it sees the end of the stream.
    pub(super) fn feed(&self, frame: Bytes) {
        self.state.borrow_mut().input = Some(frame);
    }

    /// Takes the frames that `h3` has written.
    pub(super) fn take_output(&self) -> Vec<u8> {
        std::mem::take(&mut self.state.borrow_mut().output)
    }

    /// Puts back the end of earlier output, which the real stream has not taken yet.
    pub(super) fn put_back(&self, unsent: Vec<u8>) {
        self.state.borrow_mut().output.splice(..0, unsent);
    }
}

impl quic::RecvStream for Pipe {
    type Buf = Bytes;

    fn poll_data(&mut self, _: &mut Context<'_>) -> Poll<Result<Option<Bytes>, StreamErrorIncoming>> {
        Poll::Ready(Ok(self.state.borrow_mut().input.take()))
    }

    fn stop_sending(&mut self, _: u64) {}

    fn recv_id(&self) -> StreamId {
        self.id
    }
}

impl quic::SendStream<Bytes> for Pipe {
    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), StreamErrorIncoming>> {
        Poll::Ready(Ok(()))
    }

    fn send_data<T: Into<WriteBuf<Bytes>>>(&mut self, data: T) -> Result<(), StreamErrorIncoming> {
        self.state.borrow_mut().output.put(data.into());
        Ok(())
    }

    fn poll_finish(&mut self, _: &mut Context<'_>) -> Poll<Result<(), StreamErrorIncoming>> {
        Poll::Ready(Ok(()))
    }

    fn reset(&mut self, _: u64) {}

    fn send_id(&self) -> StreamId {
        self.id
    }
}
