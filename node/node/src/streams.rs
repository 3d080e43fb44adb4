//! Adapts peer streams, processes and non-blocking file descriptors to tokio's I/O interfaces.

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::pin::Pin;
use std::process::{Command, Stdio};
use std::task::{Context, Poll, ready};
use tokio::io::unix::AsyncFd;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Registers a non-blocking descriptor with tokio for readiness events.
#[expect(deprecated, reason = "the AsyncFd owns the file and never replaces it, as the new API requires")]
pub(crate) fn watched(stream: OwnedFd) -> io::Result<AsyncFd<File>> {
    AsyncFd::new(File::from(stream))
}

/// Starts this program again and returns a socket that is connected to its stdin and stdout.
pub(crate) fn start_shoal(arguments: &[OsString]) -> io::Result<tokio::net::UnixStream> {
    let (ours, theirs) = UnixStream::pair()?;
    let mut child = Command::new("/proc/self/exe")
        .args(arguments)
        .stdin(OwnedFd::from(theirs.try_clone()?))
        .stdout(OwnedFd::from(theirs))
        .stderr(Stdio::null())
        .spawn()?;
    // The callers' limits on streams also bound the number of these threads.
    std::thread::Builder::new().spawn(move || child.wait())?;
    ours.set_nonblocking(true)?;
    tokio::net::UnixStream::from_std(ours)
}

/// Wraps a `futures::io` stream to a peer so that it implements tokio's `AsyncRead` and
/// `AsyncWrite`.
pub(crate) struct Peer<T>(pub(crate) T);

impl<T: futures::io::AsyncRead + Unpin> AsyncRead for Peer<T> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, to: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let count = ready!(futures::io::AsyncRead::poll_read(Pin::new(&mut self.0), cx, to.initialize_unfilled()))?;
        to.advance(count);
        Poll::Ready(Ok(()))
    }
}

impl<T: futures::io::AsyncWrite + Unpin> AsyncWrite for Peer<T> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        futures::io::AsyncWrite::poll_write(Pin::new(&mut self.0), cx, bytes)
    }
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        futures::io::AsyncWrite::poll_flush(Pin::new(&mut self.0), cx)
    }
    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        futures::io::AsyncWrite::poll_close(Pin::new(&mut self.0), cx)
    }
}
