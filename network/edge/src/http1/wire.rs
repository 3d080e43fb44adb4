//! A connection with its unparsed input and its unsent output.

use bytes::{Buf, Bytes, BytesMut};
use std::cell::RefCell;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The most bytes that one read takes. Larger reads save few system calls and cost memory.
const READ_BYTES_MAX: usize = 64 << 10;
/// Data up to this size is copied behind the head, which is cheaper than a vectored write.
const COPY_BYTES_MAX: usize = 8 << 10;
/// No more of a body is gathered for one write once this much waits.
const GATHER_BYTES_MAX: usize = 32 << 10;
/// Most heads fit into this many bytes, so a buffer seldom grows.
pub(super) const HEAD_BYTES_USUAL: usize = 1000;

thread_local! {
    /// All connections of a worker read into this buffer, so a waiting connection needs none.
    static SCRATCH: RefCell<Box<[u8]>> = RefCell::new(vec![0; READ_BYTES_MAX].into());
}

/// A stream with buffers that exist only while they hold data.
pub(super) struct Wire<S> {
    pub(super) stream: S,
    pub(super) input: BytesMut,
    pub(super) output: Output,
    /// The bytes written so far.
    pub(super) written: u64,
    /// The bytes read so far.
    pub(super) read: u64,
}

/// Bytes that wait to be written: `buffer` from `start` on, then `large`.
#[derive(Default)]
pub(super) struct Output {
    pub(super) buffer: Vec<u8>,
    start: usize,
    large: Bytes,
}

impl Output {
    /// Returns true if more may be queued before the next write.
    pub(super) fn has_capacity(&self) -> bool {
        self.large.is_empty() && self.buffer.len() < GATHER_BYTES_MAX
    }

    /// Queues `data`. The caller has checked [`Self::has_capacity`].
    pub(super) fn push(&mut self, data: Bytes) {
        if data.len() <= COPY_BYTES_MAX {
            self.buffer.extend_from_slice(&data);
        } else {
            self.large = data;
        }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> Wire<S> {
    pub(super) fn new(stream: S) -> Self {
        Self { stream, input: BytesMut::new(), output: Output::default(), written: 0, read: 0 }
    }

    /// Appends one read to the input, and returns false at the end of the stream.
    ///
    /// After a read that does not fill the buffer, tokio waits for the next event of epoll. Polling
    /// a quiet connection therefore makes no system call.
    pub(super) fn poll_fill(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<bool>> {
        if self.input.is_empty() {
            self.input = BytesMut::new();
        }
        SCRATCH.with_borrow_mut(|scratch| {
            let mut buffer = ReadBuf::new(scratch);
            ready!(Pin::new(&mut self.stream).poll_read(cx, &mut buffer))?;
            self.input.extend_from_slice(buffer.filled());
            self.read += buffer.filled().len() as u64;
            Poll::Ready(Ok(!buffer.filled().is_empty()))
        })
    }

    /// Writes all of the output.
    pub(super) fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Output { buffer, start, large } = &mut self.output;
        while *start < buffer.len() || !large.is_empty() {
            let stream = Pin::new(&mut self.stream);
            let small = &buffer[*start..];
            let count = ready!(if large.is_empty() {
                stream.poll_write(cx, small)
            } else if small.is_empty() {
                stream.poll_write(cx, large)
            } else {
                stream.poll_write_vectored(cx, &[IoSlice::new(small), IoSlice::new(large)])
            })?;
            if count == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            large.advance(count.saturating_sub(small.len()));
            *start += count.min(small.len());
            self.written += count as u64;
        }
        self.output = Output::default();
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    /// Closes the sending direction.
    pub(super) fn poll_shutdown(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }

    /// Returns a number that grows whenever bytes move in either direction.
    pub(super) fn progress(&self) -> u64 {
        self.read + self.written
    }
}
