//! Moves bodies between HTTP/2 streams and [`Body`], with flow control in both directions.

use super::counts::FieldCounts;
use super::fields;
use crate::http1::may_trail;
use crate::message::{Body, BodyError};
use bytes::Bytes;
use h2::{Reason, RecvStream, SendStream};
use http_body::{Body as _, Frame};
use std::cell::RefCell;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

/// The result of polling a body.
pub(super) type Polled = Poll<Option<Result<Frame<Bytes>, BodyError>>>;

/// The sending half of a stream. The receiving half needs it too, to reset the stream.
pub(super) type Sending = Rc<RefCell<SendStream<Bytes>>>;

/// Returns the next data or the trailers of `stream`. The peer's window opens only here, so a slow
/// reader slows down the sender.
pub(super) fn poll_receive(stream: &mut RecvStream, counts: &FieldCounts, cx: &mut Context<'_>) -> Polled {
    if let Some(data) = ready!(stream.poll_data(cx)) {
        let data = data.map_err(body_error)?;
        // This fails only for more bytes than were received.
        let _ = stream.flow_control().release_capacity(data.len());
        return Poll::Ready(Some(Ok(Frame::data(data))));
    }
    let trailers = ready!(stream.poll_trailers(cx)).map_err(body_error)?;
    let check = |trailers: http::HeaderMap| {
        let is_valid = counts.confirm(stream.stream_id(), trailers.len()) && fields::are_valid(&trailers);
        if is_valid { Ok(Frame::trailers(trailers)) } else { Err(BodyError::Malformed) }
    };
    Poll::Ready(trailers.map(check))
}

fn body_error(error: h2::Error) -> BodyError {
    if error.is_library() && error.reason() == Some(Reason::PROTOCOL_ERROR) {
        BodyError::Malformed
    } else {
        BodyError::Io(std::io::Error::other(error))
    }
}

/// A body on its way into a stream. It reads more only when the peer's window has taken the rest.
pub(super) struct Outgoing {
    stream: Sending,
    body: Body,
    waiting: Bytes,
    /// The bytes of the body that the stream has taken.
    pub(super) sent: u64,
}

/// The reason why a body was not sent to its end.
#[derive(Debug)]
pub(super) enum SendError {
    /// The peer reset the stream, or the connection ended.
    Reset,
    Body(BodyError),
}

impl From<h2::Error> for SendError {
    fn from(_: h2::Error) -> Self {
        Self::Reset
    }
}

impl Outgoing {
    pub(super) fn new(stream: Sending, body: Body) -> Self {
        Self { stream, body, waiting: Bytes::new(), sent: 0 }
    }

    /// Returns true if data waits for the peer's window.
    pub(super) fn is_blocked(&self) -> bool {
        !self.waiting.is_empty()
    }

    pub(super) fn reset(&mut self, reason: Reason) {
        self.stream.borrow_mut().send_reset(reason);
    }

    /// Sends as much as possible. Returns `Ready` at the end of the body.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), SendError>> {
        loop {
            let is_done = if self.is_blocked() { ready!(self.poll_write(cx))? } else { ready!(self.poll_read(cx))? };
            if is_done {
                return Poll::Ready(Ok(()));
            }
        }
    }

    /// Takes the next frame from the body. Returns true if that ended the stream.
    fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<Result<bool, SendError>> {
        let Poll::Ready(frame) = Pin::new(&mut self.body).poll_frame(cx) else {
            return self.stream.borrow_mut().poll_reset(cx).map(|_| Err(SendError::Reset));
        };
        let mut stream = self.stream.borrow_mut();
        match frame.transpose().map_err(SendError::Body)?.map(Frame::into_data) {
            Some(Ok(data)) => {
                stream.reserve_capacity(data.len());
                self.waiting = data;
                return Poll::Ready(Ok(false));
            }
            Some(Err(frame)) => {
                let mut trailers = frame.into_trailers().unwrap_or_default();
                fields::remove_connection_specific(&mut trailers);
                let misleading: Vec<_> = trailers.keys().filter(|name| !may_trail(name)).cloned().collect();
                for name in misleading {
                    trailers.remove(name);
                }
                stream.send_trailers(trailers)?;
            }
            None => stream.send_data(Bytes::new(), true)?,
        }
        Poll::Ready(Ok(true))
    }

    /// Sends the part of the waiting data that fits. Returns true if that ended the stream.
    fn poll_write(&mut self, cx: &mut Context<'_>) -> Poll<Result<bool, SendError>> {
        let mut stream = self.stream.borrow_mut();
        let capacity = match stream.capacity() {
            0 => ready!(stream.poll_capacity(cx)).ok_or(SendError::Reset)??,
            capacity => capacity,
        };
        let part = self.waiting.split_to(capacity.min(self.waiting.len()));
        let is_last = self.waiting.is_empty() && self.body.is_end_stream();
        self.sent += part.len() as u64;
        stream.send_data(part, is_last)?;
        Poll::Ready(Ok(is_last))
    }
}
