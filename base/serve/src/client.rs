//! An HTTP/1 client that sends one request on a connection that the caller has opened.

use crate::server::{BoxFuture, Stream};
use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncReadExt as _, ReadBuf};

/// Maximum size of a response's headers, as in the proxy.
const HEADER_BYTES_MAX: usize = 64 << 10;

/// Sends `request` without adding a `Host` header. The connection closes when the response is
/// dropped, unless it was upgraded.
pub async fn send(stream: impl Stream + 'static, request: Request<Full<Bytes>>) -> hyper::Result<Response<Incoming>> {
    let Exchange { connection, response } = start(Box::new(stream), request).await?;
    tokio::spawn(connection);
    response.await
}

/// A request in progress.
pub(crate) struct Exchange {
    /// Reads and writes the stream. The response and its body advance only while this is polled.
    pub(crate) connection: BoxFuture<hyper::Result<()>>,
    pub(crate) response: BoxFuture<hyper::Result<Response<Incoming>>>,
}

pub(crate) async fn start(stream: Box<dyn Stream>, request: Request<Full<Bytes>>) -> hyper::Result<Exchange> {
    let (reader, writer) = tokio::io::split(stream);
    let stream: Box<dyn Stream> = Box::new(tokio::io::join(YieldOnce::default().chain(reader), writer));
    let mut builder = hyper::client::conn::http1::Builder::new();
    // The proxy accepts these from backends, so checks and scrapes must accept them too.
    builder.allow_obsolete_multiline_headers_in_responses(true).allow_spaces_after_header_name_in_responses(true);
    let (mut sender, connection) = builder.max_buf_size(HEADER_BYTES_MAX).handshake(TokioIo::new(stream)).await?;
    Ok(Exchange { connection: Box::pin(connection.with_upgrades()), response: Box::pin(sender.send_request(request)) })
}

/// An empty reader that delays the first read until hyper has taken the request.
///
/// hyper reads before it writes, and fails if it finds data. Servers such as `nc -l <response`
/// answer without waiting for the request.
#[derive(Default)]
struct YieldOnce {
    has_yielded: bool,
}

impl AsyncRead for YieldOnce {
    fn poll_read(mut self: Pin<&mut Self>, task: &mut Context<'_>, _: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if std::mem::replace(&mut self.has_yielded, true) {
            return Poll::Ready(Ok(()));
        }
        task.waker().wake_by_ref();
        Poll::Pending
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::AsyncWriteExt as _;

    #[tokio::test]
    async fn a_server_may_answer_before_the_request() {
        let (client, mut server) = tokio::io::duplex(1024);
        server.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await.unwrap();
        assert_eq!(send(client, Request::default()).await.unwrap().status(), 204);
    }
}
