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
pub(crate) struct Socket {
    pub(crate) stream: TcpStream,
    /// True while a write waits for epoll. A full socket takes a few more bytes long before epoll
    /// reports it, and a timeout would count these as progress.
    is_full: bool,
}

impl Socket {
    pub(crate) fn new(stream: TcpStream) -> Self {
        Self { stream, is_full: false }
    }
}

impl AsyncRead for Socket {
    #[inline]
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        // Only tokio can fill memory that is not initialised.
        if buffer.initialized().len() < buffer.capacity() {
            return Pin::new(&mut self.stream).poll_read(cx, buffer);
        }
        let (space, mut count) = (buffer.remaining(), 0);
        loop {
            ready!(self.stream.poll_read_ready(cx))?;
            let result = self.stream.try_io(Interest::READABLE, || {
                (count, _) = rustix::net::recv(&self.stream, buffer.initialize_unfilled(), RecvFlags::empty())?;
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
        if !self.is_full {
            // A task that can always write must still give way to the others.
            let turn = ready!(coop::poll_proceed(cx));
            let sent = rustix::net::send(&self.stream, bytes, SendFlags::NOSIGNAL);
            if sent != Err(Errno::AGAIN) {
                turn.made_progress();
                return Poll::Ready(Ok(sent?));
            }
        }
        let written = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.is_full = written.is_pending();
        written
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, parts)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Read;

    #[test]
    fn a_full_socket_is_not_written_before_epoll_reports_it() {
        // Nothing runs this runtime, so it never asks epoll.
        let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build().unwrap();
        let _entered = runtime.enter();
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let stream = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        stream.set_nonblocking(true).unwrap();
        let mut socket = Socket::new(TcpStream::from_std(stream).unwrap());
        let mut write =
            || Pin::new(&mut socket).poll_write(&mut Context::from_waker(std::task::Waker::noop()), &[0; 4096]);
        let mut sent = 0;
        while let Poll::Ready(count) = write() {
            sent += count.unwrap();
        }
        listener.accept().unwrap().0.read_exact(&mut vec![0; sent]).unwrap();
        assert!(write().is_pending());
    }
}
