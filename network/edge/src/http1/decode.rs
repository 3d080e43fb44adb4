//! Takes a body out of the bytes of a connection (RFC 9112, sections 6 and 7).

use super::repair;
use super::syntax::{FIELDS_MAX, LineEnds, Scanner};
use super::wire::Wire;
use crate::message::{BodyError, is_hop_by_hop};
use bytes::{Buf, Bytes, BytesMut};
use http::{HeaderMap, HeaderName, HeaderValue};
use http_body::{Frame, SizeHint};
use std::io;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite};

/// The longest line with a chunk's size. Signatures in chunk extensions take about 100 bytes.
const SIZE_LINE_BYTES_MAX: usize = 1024;

/// The position in a body.
#[derive(Debug)]
pub(super) enum Decoder {
    /// This many bytes remain, at least one.
    Length(u64),
    ChunkSize,
    /// This many bytes of the chunk remain, at least one.
    ChunkData(u64),
    ChunkEnd,
    Trailers(Scanner),
    UntilClose,
    Done,
    /// The body was malformed or cut off, and the connection cannot be used again.
    Failed,
}

impl Decoder {
    pub(super) fn with_length(length: u64) -> Self {
        if length == 0 { Self::Done } else { Self::Length(length) }
    }

    pub(super) fn is_done(&self) -> bool {
        matches!(self, Self::Done)
    }

    pub(super) fn size_hint(&self) -> SizeHint {
        match self {
            Self::Length(length) => SizeHint::with_exact(*length),
            Self::Done => SizeHint::with_exact(0),
            _ => SizeHint::default(),
        }
    }

    /// Returns the next frame, and reads from the connection if necessary.
    pub(super) fn poll_frame<S: AsyncRead + AsyncWrite + Unpin>(
        &mut self,
        wire: &mut Wire<S>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let error = loop {
            match self.next(&mut wire.input) {
                Ok(Some(frame)) => return Poll::Ready(Some(Ok(frame))),
                Ok(None) if self.is_done() => return Poll::Ready(None),
                Ok(None) => {}
                Err(error) => break error,
            }
            // Many programs close a TLS connection without the alert `close_notify`.
            match ready!(wire.poll_fill(cx)) {
                Ok(true) => {}
                Err(error) if error.kind() != io::ErrorKind::UnexpectedEof => break error.into(),
                _ if matches!(self, Self::UntilClose) => *self = Self::Done,
                _ => break io::Error::from(io::ErrorKind::UnexpectedEof).into(),
            }
        };
        *self = Self::Failed;
        Poll::Ready(Some(Err(error)))
    }

    /// Removes the next frame from `input`. `None` means that the body is done or needs more input.
    pub(super) fn next(&mut self, input: &mut BytesMut) -> Result<Option<Frame<Bytes>>, BodyError> {
        loop {
            match self {
                Self::Failed => return Err(BodyError::Malformed),
                Self::Done => return Ok(None),
                _ if input.is_empty() => return Ok(None),
                Self::UntilClose => return Ok(Some(Frame::data(std::mem::take(input).freeze()))),
                Self::Length(left) => {
                    let data = take(input, left);
                    *self = Self::with_length(*left);
                    return Ok(Some(data));
                }
                Self::ChunkData(left) => {
                    let data = take(input, left);
                    if *left == 0 {
                        *self = Self::ChunkEnd;
                    }
                    return Ok(Some(data));
                }
                Self::ChunkSize => match size_line(input)? {
                    None => return Ok(None),
                    Some(0) => *self = Self::Trailers(Scanner::default()),
                    Some(size) => *self = Self::ChunkData(size),
                },
                Self::ChunkEnd | Self::Trailers(_) if input[..] == *b"\r" => return Ok(None),
                Self::ChunkEnd | Self::Trailers(_) if input.starts_with(b"\r\n") => {
                    input.advance(2);
                    *self = if matches!(self, Self::ChunkEnd) { Self::ChunkSize } else { Self::Done };
                }
                Self::ChunkEnd => return Err(BodyError::Malformed),
                Self::Trailers(scanner) => {
                    let block = scanner.take(input, LineEnds::CrLf).map_err(|_| BodyError::Malformed)?;
                    let Some(block) = block else { return Ok(None) };
                    let trailers = repair::unfold(&block).as_deref().and_then(trailers).ok_or(BodyError::Malformed)?;
                    *self = Self::Done;
                    return Ok(Some(Frame::trailers(trailers)));
                }
            }
        }
    }
}

/// Returns false for the fields that must not come after a body, because a recipient that merges
/// trailers into the head would be misled (RFC 9110, section 6.5.1).
pub(crate) fn may_trail(name: &HeaderName) -> bool {
    let name = name.as_str();
    let checked = matches!(name, "content-length" | "host" | "authorization" | "forwarded" | "x-real-ip");
    !(checked || name.starts_with("x-forwarded-") || is_hop_by_hop(name.as_bytes()))
}

fn take(input: &mut BytesMut, left: &mut u64) -> Frame<Bytes> {
    let data = match usize::try_from(*left) {
        Ok(count) if count < input.len() => input.split_to(count),
        _ => std::mem::take(input),
    };
    *left -= data.len() as u64;
    Frame::data(data.freeze())
}

/// Removes a line with a chunk's size from `input`. Chunk extensions are dropped.
fn size_line(input: &mut BytesMut) -> Result<Option<u64>, BodyError> {
    let Some(feed) = memchr::memchr(b'\n', &input[..input.len().min(SIZE_LINE_BYTES_MAX)]) else {
        return if input.len() < SIZE_LINE_BYTES_MAX { Ok(None) } else { Err(BodyError::Malformed) };
    };
    let size = input[..feed].strip_suffix(b"\r").and_then(chunk_size).ok_or(BodyError::Malformed)?;
    input.advance(feed + 1);
    Ok(Some(size))
}

fn chunk_size(line: &[u8]) -> Option<u64> {
    let (digits, rest) = line.split_at(line.iter().take_while(|byte| byte.is_ascii_hexdigit()).count());
    let printable = rest.iter().all(|byte| *byte == b'\t' || !byte.is_ascii_control());
    if !(printable && matches!(rest.trim_ascii_start(), [] | [b';', ..])) {
        return None;
    }
    i64::from_str_radix(str::from_utf8(digits).ok()?, 16).ok()?.try_into().ok()
}

fn trailers(block: &[u8]) -> Option<HeaderMap> {
    let mut slots = vec![httparse::EMPTY_HEADER; FIELDS_MAX];
    let httparse::Status::Complete((_, fields)) = httparse::parse_headers(block, &mut slots).ok()? else {
        return None;
    };
    let mut trailers = HeaderMap::new();
    for field in fields {
        let name = HeaderName::from_bytes(field.name.as_bytes()).ok()?;
        if may_trail(&name) {
            trailers.try_append(name, HeaderValue::from_bytes(field.value).ok()?).ok()?;
        }
    }
    Some(trailers)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// Decodes a chunked body that arrives in pieces. Returns data, trailers and the unused input.
    fn decode(bytes: &[u8], piece: usize) -> Option<(Vec<u8>, HeaderMap, BytesMut)> {
        let mut decoder = Decoder::ChunkSize;
        let mut input = BytesMut::new();
        let mut data = Vec::new();
        let mut trailers = HeaderMap::new();
        for piece in bytes.chunks(piece) {
            input.extend_from_slice(piece);
            while let Some(frame) = decoder.next(&mut input).ok()? {
                match frame.into_data() {
                    Ok(bytes) => data.extend_from_slice(&bytes),
                    Err(frame) => trailers = frame.into_trailers().unwrap(),
                }
            }
        }
        decoder.is_done().then_some((data, trailers, input))
    }

    #[test]
    fn chunks_and_trailers_are_decoded_however_they_arrive() {
        let body = b"3;a=b\r\none\r\n00A\r\n0123456789\r\n0\r\nSum: 1\r\nHost: other\r\n\r\nnext";
        for piece in 1..=body.len() {
            let (data, trailers, rest) = decode(body, piece).unwrap();
            assert_eq!((&data[..], &rest[..]), (&b"one0123456789"[..], &b"next"[..]));
            assert_eq!((trailers.len(), trailers["sum"].as_bytes()), (1, &b"1"[..]));
        }
    }

    #[test]
    fn a_chunk_size_is_hexadecimal_digits_and_fits_63_bits() {
        for line in ["", "x", "+1", "-1", "0x1", " 1", "1\r", "1 2", "1;\r", "8000000000000000", "10000000000000001"] {
            assert_eq!(chunk_size(line.as_bytes()), None, "{line:?}");
        }
    }

    #[test]
    fn each_line_of_a_chunked_body_ends_with_cr_lf() {
        for body in ["1\na\r\n0\r\n\r\n", "1\r\na\n0\r\n\r\n", "1\r\nab\r\n0\r\n\r\n", "0\r\n\n", "0\r\na: b\n\r\n"] {
            assert!(decode(body.as_bytes(), 64).is_none(), "{body:?}");
        }
    }

    proptest! {
        #[test]
        fn the_result_does_not_depend_on_the_size_of_reads(body in "([012a;: ]|\r\n|\r\n|\r|\n){0,16}") {
            prop_assert_eq!(decode(body.as_bytes(), 1), decode(body.as_bytes(), 64));
        }
    }
}
