//! Runs the parsers on bytes that arrive in pieces, for the fuzz targets.

use super::decode::Decoder;
use super::encode;
use super::parse;
use super::syntax::{LineEnds, Scanner};
use crate::message::Body;
use bytes::{Bytes, BytesMut};
use http::{Method, StatusCode};

/// The framing of one message.
#[derive(Debug, PartialEq, Eq)]
pub struct Message {
    /// The method or the status code.
    pub start: String,
    /// `None` if the input ends before the body does.
    pub body: Option<Vec<u8>>,
}

struct Input<'a> {
    pieces: std::slice::Chunks<'a, u8>,
    buffer: BytesMut,
}

impl Input<'_> {
    fn head(&mut self, ends: LineEnds) -> Option<Bytes> {
        let mut scanner = Scanner::default();
        loop {
            match scanner.take(&mut self.buffer, ends).ok()? {
                Some(head) => return Some(head),
                None => self.buffer.extend_from_slice(self.pieces.next()?),
            }
        }
    }

    /// Reads a body. Returns `None` if it is malformed.
    fn message(&mut self, start: &str, mut decoder: Decoder) -> Option<Message> {
        let mut body = Vec::new();
        while !decoder.is_done() {
            if let Some(frame) = decoder.next(&mut self.buffer).ok()? {
                body.extend(frame.into_data().unwrap_or_default());
            } else {
                let Some(piece) = self.pieces.next() else { break };
                self.buffer.extend_from_slice(piece);
            }
        }
        let is_complete = matches!(decoder, Decoder::Done | Decoder::UntilClose);
        Some(Message { start: start.to_owned(), body: is_complete.then_some(body) })
    }
}

/// Returns the requests of a connection up to the first refused one, and the bytes that a backend
/// gets for the complete ones. Queries are forwarded in their escaped form.
pub fn requests(bytes: &[u8], piece: usize) -> (Vec<Message>, Vec<u8>) {
    let mut input = Input { pieces: bytes.chunks(piece), buffer: BytesMut::new() };
    let mut messages = Vec::new();
    let mut forwarded = Vec::new();
    while let Some(Ok(mut head)) = input.head(LineEnds::CrLf).as_ref().map(parse::request) {
        let Some(message) = input.message(head.parts.method.as_str(), head.decoder) else { break };
        let body = message.body.clone().map(Bytes::from);
        messages.push(message);
        let Some(body) = body else { break };
        head.parts.extensions.clear();
        encode::request_head(&mut forwarded, &head.parts, &[], &Body::Full(body.clone()), None, false);
        forwarded.extend(body);
        if !head.keep_alive {
            break;
        }
    }
    (messages, forwarded)
}

/// Returns the final response to a GET request, unless it is refused or switches protocols.
pub fn response(bytes: &[u8], piece: usize, as_lines: bool) -> Option<Message> {
    let mut input = Input { pieces: bytes.chunks(piece), buffer: BytesMut::new() };
    loop {
        let head = parse::response(&input.head(LineEnds::Any)?, &Method::GET, as_lines)?;
        match head.response.head.status {
            StatusCode::SWITCHING_PROTOCOLS => return None,
            status if status.is_informational() => {}
            status => return input.message(status.as_str(), head.decoder),
        }
    }
}
