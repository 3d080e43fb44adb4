//! The byte stream below `h2`. It collects writes, and follows the headers of received frames.
//!
//! `h2` writes each larger DATA frame on its own. Collecting them saves a system call and a TLS
//! record for each response that is ready at the same time as another.

use super::counts::FieldCounts;
use std::cell::RefCell;
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Instant;

/// The amount of collected output at which further writes wait. It holds four full frames.
const OUTPUT_BYTES_MAX: usize = 64 << 10;
/// The length of the fixed text that starts a client's preface (RFC 9113, section 3.4).
const CLIENT_MAGIC_BYTES: usize = 24;

const FRAME_HEADER_BYTES: usize = 9;
const HEADERS: u8 = 0x1;
const SETTINGS: u8 = 0x4;
const CONTINUATION: u8 = 0x9;
const ACK: u8 = 0x1;
const END_HEADERS: u8 = 0x4;
const PADDED: u8 = 0x8;
const PRIORITY: u8 = 0x20;
/// The setting ENABLE_PUSH with the value 1.
const PUSH_ENABLED: [u8; 6] = [0, 2, 0, 0, 0, 1];
/// GOAWAY with PROTOCOL_ERROR, from an end that has accepted no stream.
const GOAWAY: &[u8] = b"\0\0\x08\x07\0\0\0\0\0\0\0\0\0\0\0\0\x01";

/// The part that the proxy has on a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    Server,
    Client,
}

/// A shared handle on a connection. `h2` owns one, and the task that polls `h2` owns another and
/// calls [`Wire::poll_send`] after each poll.
pub(super) struct Wire<S>(Rc<RefCell<State<S>>>);

struct State<S> {
    stream: S,
    output: Vec<u8>,
    written: usize,
    needs_flush: bool,
    frames: Frames,
}

impl<S> Clone for Wire<S> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> Wire<S> {
    pub(super) fn new(stream: S, role: Role) -> Self {
        let frames = Frames::new(role);
        Self(Rc::new(RefCell::new(State { stream, output: Vec::new(), written: 0, needs_flush: false, frames })))
    }

    /// Returns the counts of all received field blocks, except for the heads of requests.
    pub(super) fn counts(&self) -> FieldCounts {
        self.0.borrow().frames.counts.clone()
    }

    /// Writes the collected output.
    pub(super) fn poll_send(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.0.borrow_mut().poll_send(cx)
    }

    /// Returns the time at which the peer began a preface or a field block that is incomplete.
    pub(super) fn incomplete_since(&self) -> Option<Instant> {
        self.0.borrow().frames.incomplete_since
    }

    /// Sends the rest, and discards input until the peer closes too. Closing a socket with unread
    /// input would reset the connection, and the peer could lose the last frames.
    pub(super) async fn close(&self) -> io::Result<()> {
        std::future::poll_fn(|cx| Pin::new(&mut self.clone()).poll_shutdown(cx)).await?;
        std::future::poll_fn(|cx| {
            let mut scratch = [0; 4096];
            loop {
                let mut input = ReadBuf::new(&mut scratch);
                ready!(Pin::new(&mut self.0.borrow_mut().stream).poll_read(cx, &mut input))?;
                if input.filled().is_empty() {
                    return Poll::Ready(Ok(()));
                }
            }
        })
        .await
    }
}

impl<S: AsyncWrite + Unpin> State<S> {
    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.written < self.output.len() {
            match ready!(Pin::new(&mut self.stream).poll_write(cx, &self.output[self.written..]))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                count => self.written += count,
            }
        }
        // An idle connection keeps no buffer.
        (self.output, self.written) = (Vec::new(), 0);
        if self.needs_flush {
            ready!(Pin::new(&mut self.stream).poll_flush(cx))?;
            self.needs_flush = false;
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for Wire<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let mut state = self.0.borrow_mut();
        let start = buf.filled().len();
        ready!(Pin::new(&mut state.stream).poll_read(cx, buf))?;
        let followed = state.frames.follow(&buf.filled()[start..]);
        if followed.is_err() {
            buf.set_filled(start);
            // `h2` takes the error for a broken socket, and sends nothing more.
            state.output.extend_from_slice(GOAWAY);
            state.needs_flush = true;
            let _ = state.poll_send(cx);
        }
        Poll::Ready(followed)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Wire<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[io::IoSlice::new(buf)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let mut state = self.0.borrow_mut();
        if state.output.len() >= OUTPUT_BYTES_MAX {
            ready!(state.poll_send(cx))?;
        }
        let count = bufs.iter().map(|buf| buf.len()).sum();
        state.output.reserve(count);
        bufs.iter().for_each(|buf| state.output.extend_from_slice(buf));
        state.needs_flush = true;
        Poll::Ready(Ok(count))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    /// Does nothing, because `h2` flushes after each frame.
    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut state = self.0.borrow_mut();
        ready!(state.poll_send(cx))?;
        Pin::new(&mut state.stream).poll_shutdown(cx)
    }
}

/// Finds the frame boundaries in the input, for the things that `h2` does not check: the first
/// frame must be SETTINGS, a server must not enable push, a field block must not take too long,
/// and [`FieldCounts`].
#[derive(Debug)]
struct Frames {
    /// The bytes until the next frame header.
    skip: usize,
    header: [u8; FRAME_HEADER_BYTES],
    header_len: usize,
    is_first: bool,
    /// The current frame completes the preface or a field block.
    completes: bool,
    incomplete_since: Option<Instant>,
    role: Role,
    /// The highest stream that a client has opened.
    highest: u32,
    /// The current frame's payload so far, if it is needed.
    payload: Option<Vec<u8>>,
    /// The field block so far, if it is counted. `h2` ends the connection if it grows too large.
    block: Option<Vec<u8>>,
    counts: FieldCounts,
}

impl Frames {
    fn new(role: Role) -> Self {
        let incomplete_since = Some(Instant::now());
        Self {
            skip: if role == Role::Server { CLIENT_MAGIC_BYTES } else { 0 },
            header: [0; FRAME_HEADER_BYTES],
            header_len: 0,
            is_first: true,
            completes: false,
            incomplete_since,
            role,
            highest: 0,
            payload: None,
            block: None,
            counts: FieldCounts::default(),
        }
    }

    fn follow(&mut self, mut input: &[u8]) -> io::Result<()> {
        let mut is_incomplete = self.incomplete_since.is_some();
        loop {
            let skipped = self.skip.min(input.len());
            if let Some(payload) = &mut self.payload {
                payload.extend_from_slice(&input[..skipped]);
            }
            (self.skip, input) = (self.skip - skipped, &input[skipped..]);
            if let Some(payload) = self.payload.take_if(|_| self.skip == 0) {
                self.end_frame(&payload)?;
            }
            if self.skip == 0 && std::mem::take(&mut self.completes) {
                (is_incomplete, self.incomplete_since) = (false, None);
            }
            if input.is_empty() {
                break;
            }
            let (part, rest) = input.split_at(input.len().min(FRAME_HEADER_BYTES - self.header_len));
            self.header[self.header_len..][..part.len()].copy_from_slice(part);
            (self.header_len, input) = (self.header_len + part.len(), rest);
            if self.header_len == FRAME_HEADER_BYTES {
                is_incomplete |= self.start_frame()?;
            }
        }
        if is_incomplete {
            self.incomplete_since.get_or_insert_with(Instant::now);
        }
        Ok(())
    }

    /// Reads a complete frame header. Returns true if the frame starts a field block.
    fn start_frame(&mut self) -> io::Result<bool> {
        let [high, middle, low, kind, flags, ..] = self.header;
        self.header_len = 0;
        self.skip = usize::from(high) << 16 | usize::from(middle) << 8 | usize::from(low);
        let is_first = std::mem::take(&mut self.is_first);
        if is_first && (kind != SETTINGS || flags & ACK != 0) {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "the first HTTP/2 frame is not SETTINGS"));
        }
        self.completes = is_first || matches!(kind, HEADERS | CONTINUATION) && flags & END_HEADERS != 0;
        if kind == HEADERS {
            self.block = (self.role == Role::Client || self.stream() <= self.highest).then(Vec::new);
            self.highest = self.highest.max(self.stream());
        }
        let is_needed = match kind {
            HEADERS | CONTINUATION => self.block.is_some(),
            SETTINGS => self.role == Role::Client,
            _ => false,
        };
        self.payload = is_needed.then(Vec::new);
        Ok(kind == HEADERS)
    }

    /// Reads a payload that [`Self::start_frame`] has asked for.
    fn end_frame(&mut self, payload: &[u8]) -> io::Result<()> {
        let [_, _, _, kind, flags, ..] = self.header;
        if kind == SETTINGS && payload.as_chunks().0.contains(&PUSH_ENABLED) {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "the HTTP/2 server has enabled push"));
        }
        if let Some(block) = self.block.as_mut().filter(|_| kind != SETTINGS) {
            // `h2` ends the connection if the frame is too short for its flags.
            block.extend_from_slice(if kind == HEADERS {
                fragment(flags, payload).unwrap_or_default()
            } else {
                payload
            });
        }
        if let Some(block) = self.block.take_if(|_| self.completes) {
            self.counts.record(self.stream(), &block);
        }
        Ok(())
    }

    /// Returns the stream of the current frame.
    fn stream(&self) -> u32 {
        let [.., first, second, third, fourth] = self.header;
        u32::from_be_bytes([first & 0x7f, second, third, fourth])
    }
}

/// Returns the payload of a HEADERS frame without padding and priority (RFC 9113, section 6.2).
fn fragment(flags: u8, mut payload: &[u8]) -> Option<&[u8]> {
    let padding = if flags & PADDED == 0 { 0 } else { *payload.split_off_first()? };
    payload.get(if flags & PRIORITY == 0 { 0 } else { 5 }..payload.len().checked_sub(padding.into())?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(kind: u8, flags: u8, length: u8) -> Vec<u8> {
        [vec![0, 0, length, kind, flags, 0, 0, 0, 1], vec![HEADERS; length.into()]].concat()
    }

    #[test]
    fn a_field_block_is_incomplete_until_its_last_byte_however_the_input_is_split() {
        let start = [vec![b'P'; CLIENT_MAGIC_BYTES], frame(SETTINGS, 0, 6), frame(0, 0, 20)].concat();
        let block = [frame(HEADERS, 0, 5), frame(CONTINUATION, END_HEADERS, 3)].concat();
        for size in 1..60 {
            let mut frames = Frames::new(Role::Server);
            let mut is_incomplete_after = |input: &[u8]| {
                input.chunks(size).for_each(|chunk| frames.follow(chunk).unwrap());
                frames.incomplete_since.is_some()
            };
            assert!(is_incomplete_after(&start[..30]));
            assert!(!is_incomplete_after(&start[30..]));
            assert!(is_incomplete_after(&block[..block.len() - 1]));
            assert!(!is_incomplete_after(&[0]));
        }
    }

    #[test]
    fn the_fields_of_a_padded_block_are_counted_however_the_input_is_split() {
        let headers = [&[0, 0, 10, HEADERS, PADDED | PRIORITY, 0, 0, 0, 1][..], b"\x02\0\0\0\0\0\x88\x01\0\0"].concat();
        let input = [frame(SETTINGS, 0, 0), headers, frame(CONTINUATION, END_HEADERS, 2)].concat();
        for (size, delivered) in (1..50).flat_map(|size| [(size, 1), (size, 2)]) {
            let mut frames = Frames::new(Role::Client);
            input.chunks(size).for_each(|chunk| frames.follow(chunk).unwrap());
            assert_eq!(frames.counts.confirm(1_u32, delivered), delivered == 2);
        }
    }

    #[test]
    fn the_first_frame_must_be_settings() {
        assert!(Frames::new(Role::Client).follow(&frame(HEADERS, END_HEADERS, 1)).is_err());
        assert!(Frames::new(Role::Client).follow(&frame(SETTINGS, ACK, 0)).is_err());
    }
}
