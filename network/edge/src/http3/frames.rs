//! Reads and writes the frames of a request stream (RFC 9114, section 7).

use crate::http2::fields::SECTION_BYTES_MAX;
use crate::message::BodyError;
use bytes::{BufMut, Bytes};
use h3::error::Code;
use quinn::{RecvStream, VarInt};

pub(super) const DATA: u64 = 0x0;
const HEADERS: u64 = 0x1;
/// The frame types of control streams and of HTTP/2, which a request stream must not have.
const FORBIDDEN: [u64; 9] = [0x2, 0x3, 0x4, 0x5, 0x6, 0x7, 0x8, 0x9, 0xd];

/// A part of a request stream.
#[derive(Debug)]
pub(super) enum Part {
    /// A whole HEADERS frame, with its type and length.
    Headers(Bytes),
    /// The length of a HEADERS frame is above [`SECTION_BYTES_MAX`].
    HeadersTooLarge,
    Data(Bytes),
    End,
}

/// The receiving half of a stream.
pub(super) trait Source {
    /// Returns at most `max` bytes, or `None` at the end of the stream.
    async fn chunk(&mut self, max: usize) -> std::io::Result<Option<Bytes>>;

    /// Tells the client that the rest of its request is not needed (RFC 9114, section 4.1).
    fn discard(&mut self);
}

impl Source for RecvStream {
    async fn chunk(&mut self, max: usize) -> std::io::Result<Option<Bytes>> {
        Ok(self.read_chunk(max, true).await?.map(|chunk| chunk.bytes))
    }

    fn discard(&mut self) {
        let _ = self.stop(code(Code::H3_NO_ERROR));
    }
}

/// Splits a request stream into parts. It reads no byte before it is needed.
#[derive(Debug)]
pub(super) struct Reader<S: Source = RecvStream> {
    stream: S,
    /// The unread bytes of the current DATA frame.
    data_left: u64,
}

impl<S: Source> Reader<S> {
    pub(super) fn new(stream: S) -> Self {
        Self { stream, data_left: 0 }
    }

    /// Returns the next part. Frames of unknown types are skipped.
    pub(super) async fn next(&mut self) -> Result<Part, BodyError> {
        while self.data_left == 0 {
            let Some(kind) = self.integer().await? else { return Ok(Part::End) };
            let mut length = self.integer().await?.ok_or(BodyError::Malformed)?;
            let mut frame = match kind {
                DATA => {
                    self.data_left = length;
                    continue;
                }
                HEADERS if length > SECTION_BYTES_MAX.into() => return Ok(Part::HeadersTooLarge),
                HEADERS => Some(header(HEADERS, length)),
                _ if FORBIDDEN.contains(&kind) => return Err(BodyError::Malformed),
                _ => None,
            };
            while length > 0 {
                let chunk = self.chunk(length).await?.ok_or(BodyError::Malformed)?;
                length -= chunk.len() as u64;
                if let Some(frame) = &mut frame {
                    frame.extend_from_slice(&chunk);
                }
            }
            if let Some(frame) = frame {
                return Ok(Part::Headers(frame.into()));
            }
        }
        let chunk = self.chunk(self.data_left).await?.ok_or(BodyError::Malformed)?;
        self.data_left -= chunk.len() as u64;
        Ok(Part::Data(chunk))
    }

    /// Reads a variable-length integer (RFC 9000, section 16), or `None` at the end of the stream.
    async fn integer(&mut self) -> Result<Option<u64>, BodyError> {
        let Some(first) = self.chunk(1).await?.and_then(|chunk| chunk.first().copied()) else { return Ok(None) };
        let mut value = u64::from(first & 0x3f);
        let mut left = (1 << (first >> 6)) - 1;
        while left > 0 {
            let chunk = self.chunk(left).await?.ok_or(BodyError::Malformed)?;
            left -= chunk.len() as u64;
            value = chunk.iter().fold(value, |value, byte| value << 8 | u64::from(*byte));
        }
        Ok(Some(value))
    }

    async fn chunk(&mut self, max: u64) -> Result<Option<Bytes>, BodyError> {
        Ok(self.stream.chunk(usize::try_from(max).unwrap_or(usize::MAX)).await?)
    }
}

impl<S: Source> Drop for Reader<S> {
    fn drop(&mut self) {
        self.stream.discard();
    }
}

/// Returns the type and length that start a frame.
pub(super) fn header(kind: u64, length: u64) -> Vec<u8> {
    let mut header = Vec::new();
    for value in [kind, length] {
        let (bytes, prefix) = match value {
            ..0x40 => (1, 0),
            0x40..0x4000 => (2, 1 << 14),
            0x4000..0x4000_0000 => (4, 2 << 30),
            _ => (8, 3 << 62),
        };
        header.put_uint(prefix | value, bytes);
    }
    header
}

/// Converts an error code for `quinn`.
pub(super) fn code(code: Code) -> VarInt {
    VarInt::from_u64(code.value()).unwrap_or(VarInt::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lengths_are_encoded_as_in_the_examples_of_rfc_9000() {
        assert_eq!(header(DATA, 37), [0, 0x25]);
        assert_eq!(header(DATA, 15_293), [0, 0x7b, 0xbd]);
        assert_eq!(header(HEADERS, 494_878_333), [1, 0x9d, 0x7f, 0x3e, 0x7d]);
        assert_eq!(header(DATA, 151_288_809_941_952_652), [0, 0xc2, 0x19, 0x7c, 0x5e, 0xff, 0x14, 0xe8, 0x8c]);
    }
}
