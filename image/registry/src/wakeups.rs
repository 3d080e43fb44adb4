//! Stops an upload from waking idle threads.
//!
//! While one worker thread hashes a body, another one sleeps in `epoll_wait`. Without the wrappers
//! in this module, the sleeper is woken by every TCP segment that arrives and by every frame that
//! hyper hands over, and finds nothing to do. In a virtual machine, that costs up to a second of
//! CPU time per GB.

use futures::task::AtomicWaker;
use std::io::{self, Read as _};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::task::{Context, Poll, Wake, Waker, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

/// Number of bytes read without waiting after which the client counts as faster than the server.
const BACKLOG_BYTES: usize = 256 << 10;
/// Maximum number of polls before other tasks get a turn. One poll hashes for up to a millisecond.
const POLLS_MAX: usize = 8;

/// A TCP stream that leaves `epoll` while its client sends faster than the server reads.
#[derive(Debug)]
pub(super) struct Socket {
    mode: Mode,
    /// Number of bytes read since the last write, or the last read that had to wait.
    backlog: usize,
    /// Set while a write waits. Leaving `epoll` would lose its wake-up.
    is_write_blocked: bool,
}

#[derive(Debug)]
enum Mode {
    Registered(TcpStream),
    /// A non-blocking socket that `epoll` does not watch.
    Unregistered(std::net::TcpStream),
    /// A change of mode failed, which closed the socket.
    Closed,
}

impl Socket {
    pub(super) fn new(stream: TcpStream) -> Self {
        Self { mode: Mode::Registered(stream), backlog: 0, is_write_blocked: false }
    }

    /// Returns the stream, after adding it to `epoll` if necessary.
    fn registered(&mut self) -> io::Result<Pin<&mut TcpStream>> {
        self.mode = match std::mem::replace(&mut self.mode, Mode::Closed) {
            Mode::Unregistered(stream) => Mode::Registered(TcpStream::from_std(stream)?),
            other => other,
        };
        match &mut self.mode {
            Mode::Registered(stream) => Ok(Pin::new(stream)),
            Mode::Unregistered(_) | Mode::Closed => Err(io::ErrorKind::NotConnected.into()),
        }
    }

    fn unregister(&mut self) -> io::Result<()> {
        self.mode = match std::mem::replace(&mut self.mode, Mode::Closed) {
            Mode::Registered(stream) => Mode::Unregistered(stream.into_std()?),
            other => other,
        };
        Ok(())
    }

    fn write<T>(&mut self, write: impl FnOnce(Pin<&mut TcpStream>) -> Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        let written = write(self.registered()?);
        (self.backlog, self.is_write_blocked) = (0, written.is_pending());
        written
    }
}

impl AsyncRead for Socket {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.backlog >= BACKLOG_BYTES && !this.is_write_blocked {
            this.unregister()?;
        }
        if let Mode::Unregistered(stream) = &mut this.mode {
            let turn = ready!(tokio::task::coop::poll_proceed(context));
            match stream.read(buffer.initialize_unfilled()) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => this.backlog = 0,
                read => {
                    turn.made_progress();
                    return Poll::Ready(read.map(|count| buffer.advance(count)));
                }
            }
        }
        let before = buffer.filled().len();
        let read = this.registered()?.poll_read(context, buffer);
        this.backlog = if read.is_ready() { this.backlog.saturating_add(buffer.filled().len() - before) } else { 0 };
        read
    }
}

impl AsyncWrite for Socket {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.write(|stream| stream.poll_write(context, bytes))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.write(|stream| stream.poll_write_vectored(context, bytes))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    /// Does nothing, because a TCP stream has no buffer of its own.
    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.write(|stream| stream.poll_shutdown(context))
    }
}

/// Runs `future`, and polls it again at once if it wakes itself. tokio would put the task at the
/// end of its queue instead, and wake another thread to steal it.
pub(super) async fn repolled<F: Future>(future: F) -> F::Output {
    let relay = Arc::new(Relay::default());
    let waker = Waker::from(Arc::clone(&relay));
    let mut future = pin!(future);
    std::future::poll_fn(|context| {
        relay.task.register(context.waker());
        for _ in 0..POLLS_MAX {
            relay.state.swap(POLLING, Ordering::AcqRel);
            if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
                return Poll::Ready(output);
            }
            if relay.state.compare_exchange(POLLING, IDLE, Ordering::AcqRel, Ordering::Acquire).is_ok() {
                return Poll::Pending;
            }
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await
}

const IDLE: u8 = 0;
const POLLING: u8 = 1;
/// The future was woken, and another poll is certain to follow.
const WOKEN: u8 = 2;

/// A waker that passes a wake-up on to the task only between polls.
#[derive(Default)]
struct Relay {
    state: AtomicU8,
    task: AtomicWaker,
}

impl Wake for Relay {
    fn wake(self: Arc<Self>) {
        if self.state.swap(WOKEN, Ordering::AcqRel) == IDLE {
            self.task.wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write as _;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    #[test]
    fn a_socket_that_left_epoll_still_waits_for_input_and_writes() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let mut client = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (server, _) = listener.accept().unwrap();
        server.set_nonblocking(true).unwrap();
        let exchange = async {
            let mut socket = Socket::new(TcpStream::from_std(server).unwrap());
            for is_answered in [false, true] {
                socket.backlog = BACKLOG_BYTES;
                client.write_all(b"a").unwrap();
                let Mode::Registered(stream) = &socket.mode else { panic!("{socket:?}") };
                stream.peek(&mut [0]).await.unwrap();
                assert_eq!(socket.read_u8().await.unwrap(), b'a');
                assert!(matches!(socket.mode, Mode::Unregistered(_)));
                if is_answered {
                    socket.write_all(b"c").await.unwrap();
                } else {
                    let (read, ()) = tokio::join!(biased; socket.read_u8(), async { client.write_all(b"b").unwrap() });
                    assert_eq!(read.unwrap(), b'b');
                }
            }
        };
        image::remote::block_on(repolled(exchange)).unwrap();
        assert_eq!(io::read_to_string(client).unwrap(), "c");
    }

    #[test]
    fn a_future_that_wakes_itself_is_polled_again_but_lets_other_tasks_run() {
        let polls = std::cell::Cell::new(0);
        let restless = std::future::poll_fn(|context| {
            polls.set(polls.get() + 1);
            context.waker().wake_by_ref();
            Poll::<()>::Pending
        });
        let task = Arc::new(Relay::default());
        let waker = Waker::from(Arc::clone(&task));
        assert!(pin!(repolled(restless)).poll(&mut Context::from_waker(&waker)).is_pending());
        assert_eq!((polls.get(), task.state.load(Ordering::Acquire)), (POLLS_MAX, WOKEN));
    }
}
