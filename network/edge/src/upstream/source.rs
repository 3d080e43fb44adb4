//! The body of a request, limited in size and readable again for another attempt.

use crate::message::{Body, BodyError, Request};
use bytes::Bytes;
use http_body::{Body as _, Frame, SizeHint};
use std::cell::RefCell;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

/// The most bytes of a body that are kept for another attempt. A larger request is sent only once.
const KEPT_BYTES_MAX: u64 = 64 << 10;
/// The most frames that are kept, since each can hold on to a larger buffer.
const KEPT_FRAMES_MAX: usize = 16;

/// Hands out one body for each attempt. `None` stands for an empty body.
pub(super) struct Source(Option<Rc<RefCell<State>>>);

struct State {
    body: Body,
    length: Option<u64>,
    limit: u64,
    read: u64,
    ended: bool,
    /// All data that was read, while another attempt is possible.
    kept: Option<Vec<Bytes>>,
    /// The number of the current attempt. The bodies of earlier attempts fail.
    attempt: u32,
}

impl Source {
    /// Takes the body out of `request`. Fails at once if its declared length is above `limit`.
    pub(super) fn take(request: &mut Request, limit: Option<u64>) -> Result<Self, BodyError> {
        let head = &request.head;
        let body = std::mem::take(&mut request.body);
        if matches!(body, Body::Empty) {
            return Ok(Self(None));
        }
        let declared = || head.headers.get(http::header::CONTENT_LENGTH)?.to_str().ok()?.parse().ok();
        let length = body.size_hint().exact();
        let limit = limit.unwrap_or(u64::MAX);
        if length.or_else(declared).is_some_and(|length| length > limit) {
            return Err(BodyError::TooLarge);
        }
        let state = State { body, length, limit, read: 0, ended: false, kept: Some(Vec::new()), attempt: 0 };
        Ok(Self(Some(Rc::new(RefCell::new(state)))))
    }

    /// Returns true if [`Self::body`] can still deliver the whole body.
    pub(super) fn can_restart(&self) -> bool {
        self.0.as_ref().is_none_or(|state| state.borrow().kept.is_some())
    }

    /// Returns true if the body is known to be small enough for another attempt.
    pub(super) fn is_small(&self) -> bool {
        self.0.as_ref().is_none_or(|state| state.borrow().length.is_some_and(|length| length <= KEPT_BYTES_MAX))
    }

    /// Returns the body from its start.
    pub(super) fn body(&self) -> Body {
        let Some(state) = &self.0 else { return Body::Empty };
        let mut current = state.borrow_mut();
        current.attempt += 1;
        let repeat = current.kept.clone().unwrap_or_default().into_iter();
        Body::stream(Reader { state: state.clone(), attempt: current.attempt, repeat, delivered: 0 })
    }
}

impl Drop for Source {
    fn drop(&mut self) {
        if let Some(state) = &self.0 {
            state.borrow_mut().kept = None;
        }
    }
}

impl State {
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let frame = if self.ended { None } else { ready!(Pin::new(&mut self.body).poll_frame(cx)) };
        match frame.as_ref().map(|frame| frame.as_ref().ok().and_then(Frame::data_ref)) {
            None => self.ended = true,
            // Trailers or an error.
            Some(None) => self.kept = None,
            Some(Some(data)) => {
                self.read += data.len() as u64;
                if self.read > self.limit {
                    self.kept = None;
                    return Poll::Ready(Some(Err(BodyError::TooLarge)));
                }
                self.kept.take_if(|kept| self.read > KEPT_BYTES_MAX || kept.len() == KEPT_FRAMES_MAX);
                if let Some(kept) = &mut self.kept {
                    kept.push(data.clone());
                }
            }
        }
        Poll::Ready(frame)
    }
}

struct Reader {
    state: Rc<RefCell<State>>,
    attempt: u32,
    /// The data that earlier attempts have read.
    repeat: std::vec::IntoIter<Bytes>,
    delivered: u64,
}

impl http_body::Body for Reader {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let this = self.get_mut();
        let mut state = this.state.borrow_mut();
        if state.attempt != this.attempt {
            return Poll::Ready(Some(Err(std::io::Error::other("another attempt has taken the body").into())));
        }
        if let Some(data) = this.repeat.next() {
            this.delivered += data.len() as u64;
            return Poll::Ready(Some(Ok(Frame::data(data))));
        }
        let frame = state.poll(cx);
        this.delivered = state.read;
        frame
    }

    fn is_end_stream(&self) -> bool {
        let state = self.state.borrow();
        state.attempt == self.attempt && self.repeat.len() == 0 && (state.ended || state.body.is_end_stream())
    }

    fn size_hint(&self) -> SizeHint {
        let left = self.state.borrow().length.map(|length| length.saturating_sub(self.delivered));
        left.map_or_else(SizeHint::default, SizeHint::with_exact)
    }
}
