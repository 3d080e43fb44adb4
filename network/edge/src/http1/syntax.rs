//! The rules that heads and trailers share: their limits, their end, and the form of a length.

use crate::message::HEADER_BYTES_MAX;
use bytes::{Buf, Bytes, BytesMut};
use http::StatusCode;

/// The most fields in one head. HAProxy allows 101, and each takes 32 bytes of stack.
pub(crate) const FIELDS_MAX: usize = 256;
pub(super) const BAD: StatusCode = StatusCode::BAD_REQUEST;
pub(super) const TOO_LARGE: StatusCode = StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE;

/// Finds the empty line that ends a head. It looks at each byte once, however the bytes arrive.
#[derive(Debug, Default)]
pub(super) struct Scanner {
    position: usize,
}

/// The line ends that a [`Scanner`] accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LineEnds {
    CrLf,
    /// Also a bare line feed, which simple backends send (RFC 9112, section 2.2).
    Any,
}

impl Scanner {
    /// Removes a complete head from `input`, if there is one.
    pub(super) fn take(&mut self, input: &mut BytesMut, ends: LineEnds) -> Result<Option<Bytes>, StatusCode> {
        // Old clients send an empty line after a body (RFC 9112, section 2.2).
        while input.starts_with(b"\r\n") {
            input.advance(2);
            self.position = 0;
        }
        let window = &input[..input.len().min(HEADER_BYTES_MAX)];
        for feed in memchr::memchr_iter(b'\n', &window[self.position..]).map(|at| at + self.position) {
            let before = &window[..feed];
            if ends == LineEnds::CrLf && !before.ends_with(b"\r") {
                return Err(BAD);
            }
            if before.ends_with(b"\n\r") || before.ends_with(b"\n") {
                self.position = 0;
                let head = if feed + 1 == input.len() { std::mem::take(input) } else { input.split_to(feed + 1) };
                return Ok(Some(head.freeze()));
            }
        }
        self.position = window.len();
        if window.len() == HEADER_BYTES_MAX { Err(TOO_LARGE) } else { Ok(None) }
    }
}

/// Parses the value of `Content-Length`, which has only digits.
pub(super) fn length(value: &[u8]) -> Option<u64> {
    let digit = |sum: u64, byte: &u8| sum.checked_mul(10)?.checked_add(char::from(*byte).to_digit(10)?.into());
    value.iter().try_fold(0, digit).filter(|sum| !value.is_empty() && i64::try_from(*sum).is_ok())
}
