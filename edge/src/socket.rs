//! A TCP stream whose usual reads and writes are plain system calls.
//!
//! tokio's own go through glibc, which makes each of them a cancellation point of the thread at the
//! price of two atomic operations. tokio also looks up the socket's readiness before each write.

use rustix::io::Errno;
use rustix::net::{RecvFlags, SendFlags};
use std::io::{self, ErrorKind, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::TcpStream;
use tokio::task::coop;

/// The connection to a client or a backend.
#[derive(Debug)]
pub(crate) struct Socket(pub(crate) TcpStream);

impl AsyncRead for Socket {
    #[inline]
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        // Only tokio can fill memory that is not initialised.
        if buffer.initialized().len() < buffer.capacity() {
            return Pin::new(&mut self.0).poll_read(cx, buffer);
        }
        let (space, mut count) = (buffer.remaining(), 0);
        loop {
            ready!(self.0.poll_read_ready(cx))?;
            let result = self.0.try_io(Interest::READABLE, || {
                (count, _) = rustix::net::recv(&self.0, buffer.initialize_unfilled(), RecvFlags::empty())?;
                // A short read has emptied the socket. This error makes tokio wait for epoll's next
                // event, which saves the read that would fail.
                if (1..space).contains(&count) { Err(ErrorKind::WouldBlock.into()) } else { Ok(()) }
            });
            match result {
                Err(error) if error.kind() != ErrorKind::WouldBlock => return Poll::Ready(Err(error)),
                Err(_) if count == 0 => {}
                _ => break,
            }
        }
        buffer.advance(count);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Socket {
    #[inline]
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        // A task that can always write must still give way to the others.
        let turn = ready!(coop::poll_proceed(cx));
        match rustix::net::send(&self.0, bytes, SendFlags::NOSIGNAL) {
            Err(Errno::AGAIN) => Pin::new(&mut self.0).poll_write(cx, bytes),
            result => {
                turn.made_progress();
                Poll::Ready(Ok(result?))
            }
        }
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write_vectored(cx, parts)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}
