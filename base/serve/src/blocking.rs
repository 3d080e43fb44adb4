//! The HTTP/1 client for threads that may block. Calling it from an async task panics.

use crate::client::{self, Exchange};
use crate::server::{BoxFuture, Stream};
use http_body_util::{BodyExt as _, Full};
use hyper::body::{Buf as _, Bytes, Incoming};
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use std::fmt;
use std::io::{self, BufRead, Read};
use std::net::TcpStream;
use std::os::unix::net::UnixStream;
use std::sync::OnceLock;
use std::time::Duration;
use tokio::runtime::Runtime;

/// A connected socket of the standard library.
pub trait Socket {
    /// Makes the socket non-blocking and registers it with the current runtime.
    fn register(self) -> io::Result<Box<dyn Stream>>;
}

impl Socket for UnixStream {
    fn register(self) -> io::Result<Box<dyn Stream>> {
        self.set_nonblocking(true)?;
        Ok(Box::new(tokio::net::UnixStream::from_std(self)?))
    }
}

impl Socket for TcpStream {
    fn register(self) -> io::Result<Box<dyn Stream>> {
        self.set_nonblocking(true)?;
        Ok(Box::new(tokio::net::TcpStream::from_std(self)?))
    }
}

/// Sends `request` without adding a `Host` header. Waiting longer than `timeout` for the headers of
/// the response, or for a part of its body, fails with [`io::ErrorKind::TimedOut`].
pub fn send(socket: impl Socket, request: Request<Vec<u8>>, timeout: Option<Duration>) -> io::Result<Response<Body>> {
    let _context = runtime()?.enter();
    send_on(socket.register()?, request, timeout)
}

fn send_on(
    stream: Box<dyn Stream>,
    request: Request<Vec<u8>>,
    timeout: Option<Duration>,
) -> io::Result<Response<Body>> {
    let exchange = runtime()?.block_on(client::start(stream, request.map(Full::from)));
    let Exchange { connection, response } = exchange.map_err(io::Error::other)?;
    let mut driver = Driver { connection: Some(connection), timeout };
    let response = driver.wait(response)?;
    Ok(response.map(|frames| Body { driver, frames, unread: Bytes::new() }))
}

/// Ends HTTP after a response with status 101, and returns the bytes that were read past it.
/// `socket` is a clone of the one given to [`send`], and is made blocking again.
pub fn upgrade(mut response: Response<Body>, socket: &UnixStream) -> io::Result<Vec<u8>> {
    let upgraded = hyper::upgrade::on(&mut response);
    let upgraded = response.body_mut().driver.wait(upgraded)?;
    let parts = upgraded.downcast::<TokioIo<Box<dyn Stream>>>().expect("the client boxes every stream");
    socket.set_nonblocking(false)?;
    Ok(parts.read_buf.into())
}

/// Returns the runtime of all requests. It has no thread of its own. A runtime for each request
/// would take four more descriptors each.
fn runtime() -> io::Result<&'static Runtime> {
    static RUNTIME: OnceLock<Runtime> = OnceLock::new();
    if let Some(runtime) = RUNTIME.get() {
        return Ok(runtime);
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    Ok(RUNTIME.get_or_init(|| runtime))
}

/// Polls a connection while the caller waits for data.
struct Driver {
    /// `None` once the connection has ended. Its errors reach the caller through the response.
    connection: Option<BoxFuture<hyper::Result<()>>>,
    timeout: Option<Duration>,
}

impl Driver {
    fn wait<T>(&mut self, future: impl Future<Output = hyper::Result<T>>) -> io::Result<T> {
        let timeout = self.timeout.unwrap_or(Duration::MAX);
        let mut future = std::pin::pin!(future);
        let both = std::future::poll_fn(|task| {
            self.connection.take_if(|connection| connection.as_mut().poll(task).is_ready());
            future.as_mut().poll(task)
        });
        runtime()?.block_on(async { tokio::time::timeout(timeout, both).await })?.map_err(io::Error::other)
    }
}

/// The body of a response. Dropping it closes the connection.
pub struct Body {
    driver: Driver,
    frames: Incoming,
    unread: Bytes,
}

impl Body {
    /// Sets the timeout of each further read.
    pub fn set_timeout(&mut self, timeout: Option<Duration>) {
        self.driver.timeout = timeout;
    }
}

impl fmt::Debug for Body {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.frames.fmt(f)
    }
}

impl BufRead for Body {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        while self.unread.is_empty()
            && let Some(frame) = self.driver.wait(async { self.frames.frame().await.transpose() })?
        {
            self.unread = frame.into_data().unwrap_or_default();
        }
        Ok(&self.unread)
    }

    fn consume(&mut self, count: usize) {
        self.unread.advance(count);
    }
}

impl Read for Body {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.fill_buf()?.read(buffer)?;
        self.consume(count);
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write as _;

    /// Returns the client's and the server's end of a connection on which `response` is waiting.
    fn answered(response: &str) -> (UnixStream, UnixStream) {
        let (client, mut server) = UnixStream::pair().unwrap();
        write!(server, "HTTP/1.1 {response}").unwrap();
        (client, server)
    }

    #[test]
    fn decodes_chunked_and_fixed_length_bodies() {
        for (response, status, body) in [
            ("200 OK\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n2\r\nde\r\n0\r\n\r\n", 200, "abcde"),
            ("404 Not Found\r\ncontent-length: 2\r\n\r\nokmore", 404, "ok"),
        ] {
            let (client, _server) = answered(response);
            let response = send(client, Request::default(), None).unwrap();
            assert_eq!(response.status(), status);
            assert_eq!(io::read_to_string(response.into_body()).unwrap(), body);
        }
    }

    #[test]
    fn a_stalled_body_times_out_and_closes_when_dropped() {
        let (client, server) = answered("200 OK\r\n\r\n");
        let mut body = send(client, Request::default(), None).unwrap().into_body();
        body.set_timeout(Some(Duration::from_millis(10)));
        assert_eq!(io::read_to_string(body).unwrap_err().kind(), io::ErrorKind::TimedOut);
        assert_eq!(io::read_to_string(server).unwrap(), "GET / HTTP/1.1\r\n\r\n");
    }

    #[test]
    fn an_upgrade_loses_no_bytes() {
        let (mut client, server) = answered("101 Switching Protocols\r\n\r\nearly");
        let response = send(client.try_clone().unwrap(), Request::default(), None).unwrap();
        assert_eq!(upgrade(response, &client).unwrap(), b"early");
        client.write_all(b"raw").unwrap();
        drop(client);
        assert!(io::read_to_string(server).unwrap().ends_with("\r\n\r\nraw"));
    }
}
