//! Decides which informational responses a client of HTTP/2 or HTTP/3 gets.

use super::fields;
use http::header::{CONTENT_LENGTH, EXPECT};
use http::{HeaderMap, StatusCode};
use std::cell::Cell;

/// The most informational responses for one request. They are not subject to flow control.
pub(super) const INTERIM_MAX: u8 = 16;

/// The informational responses that one request may still get.
pub(crate) struct Interims {
    left: Cell<u8>,
    /// The client waits for `100 Continue`.
    owes_continue: Cell<bool>,
}

impl Interims {
    pub(crate) fn new() -> Self {
        Self { left: Cell::new(INTERIM_MAX), owes_continue: Cell::new(false) }
    }

    /// Allows one `100 Continue`, if the `headers` of a request with a body ask for it.
    pub(crate) fn note_expectation(&self, headers: &HeaderMap) {
        let expectation = headers.get(EXPECT);
        self.owes_continue.set(expectation.is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"100-continue")));
    }

    /// Returns the response to send, or `None` if the client must not get it.
    pub(crate) fn admit(&self, status: StatusCode, mut headers: HeaderMap) -> Option<http::Response<()>> {
        let is_wanted = match status {
            StatusCode::CONTINUE => self.owes_continue.take(),
            StatusCode::SWITCHING_PROTOCOLS => false,
            _ => status.is_informational(),
        };
        self.left.set(self.left.get().checked_sub(1).filter(|_| is_wanted)?);
        fields::remove_connection_specific(&mut headers);
        headers.remove(CONTENT_LENGTH);
        let mut response = http::Response::new(());
        *response.status_mut() = status;
        *response.headers_mut() = headers;
        Some(response)
    }

    /// Admits nothing more, because the final response begins.
    pub(crate) fn close(&self) {
        self.left.set(0);
    }
}
