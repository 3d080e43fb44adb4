//! Compares the proxy's HTTP/1 framing with hyper's.
//!
//! Either parser may refuse a message that the other accepts. If both accept it, they must agree
//! on its body and on the start of the next message. A disagreement allows request smuggling.

use edge::fuzz::Message;
use futures::executor::block_on;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use std::cell::RefCell;
use std::error::Error;
use std::io;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// Follows each input, so that a disagreement about the end of the last request shows.
const LAST_REQUEST: &[u8] = b"LAST / HTTP/1.1\r\nHost: a\r\n\r\n";

/// More than the proxy accepts in a head and adds to it.
const FIELDS_MAX: usize = 300;

/// Reads `bytes` as the input from a backend if they start like a response, or else from a client.
pub(crate) fn framing(bytes: &[u8]) -> String {
    if bytes.starts_with(b"HTTP/") { response(bytes) } else { requests(&[bytes, LAST_REQUEST].concat()) }
}

fn requests(bytes: &[u8]) -> String {
    let (mut ours, forwarded) = edge::fuzz::requests(bytes, bytes.len());
    assert_eq!(edge::fuzz::requests(bytes, crate::piece(bytes)).0, ours, "the size of reads matters");
    let theirs = hyper_requests(bytes);
    for (ours, theirs) in ours.iter().zip(&theirs) {
        assert_eq!(ours, theirs, "hyper frames the request differently");
    }
    let outcome = format!("requests {} {} {:b}", summary(&ours), summary(&theirs), forwarded.len().next_power_of_two());
    ours.retain(|request| request.body.is_some());
    assert_eq!(ours, hyper_requests(&forwarded), "a backend reads other requests than the proxy");
    outcome
}

fn response(bytes: &[u8]) -> String {
    let ours = edge::fuzz::response(bytes, bytes.len(), false);
    let as_lines = edge::fuzz::response(bytes, crate::piece(bytes), true);
    assert_eq!(as_lines, ours, "the size of reads or the form of the fields matters");
    let theirs = block_on(hyper_response(bytes));
    if ours.is_some() && theirs.is_some() {
        assert_eq!(ours, theirs, "hyper frames the response differently");
    }
    let lines = bytes.split(|byte| *byte == b'\n').count().min(20);
    format!("response {} {} {lines}", summary(ours.as_slice()), summary(theirs.as_slice()))
}

fn summary(messages: &[Message]) -> String {
    let sizes = messages.iter().take(3).map(|message| message.body.as_ref().map(|body| body.len().next_power_of_two()));
    format!("{:?}", sizes.collect::<Vec<_>>())
}

/// Reads a body with hyper. Returns `None` if it is malformed.
async fn message(start: &str, body: Incoming) -> Option<Message> {
    let body = match body.collect().await {
        Ok(body) => Some(body.to_bytes().to_vec()),
        Err(error) if error.source()?.downcast_ref::<io::Error>()?.kind() == io::ErrorKind::UnexpectedEof => None,
        Err(_) => return None,
    };
    Some(Message { start: start.to_owned(), body })
}

fn hyper_requests(bytes: &[u8]) -> Vec<Message> {
    let messages = &RefCell::new(Vec::new());
    let service = hyper::service::service_fn(|request: http::Request<Incoming>| async move {
        let (head, body) = request.into_parts();
        let message = message(head.method.as_str(), body).await.ok_or("malformed body")?;
        messages.borrow_mut().push(message);
        Ok::<_, &'static str>(http::Response::new(String::new()))
    });
    let stream = TokioIo::new(tokio::io::join(bytes, tokio::io::sink()));
    let mut server = hyper::server::conn::http1::Builder::new();
    // An error is a refusal, which ends the list.
    let _ = block_on(server.half_close(true).max_headers(FIELDS_MAX).serve_connection(stream, service));
    messages.take()
}

async fn hyper_response(bytes: &[u8]) -> Option<Message> {
    let (near, mut far) = tokio::io::duplex(bytes.len() + 1024);
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(near)).await.ok()?;
    let client = async move {
        let (head, body) = sender.send_request(http::Request::new(String::new())).await.ok()?.into_parts();
        message(head.status.as_str(), body).await
    };
    let backend = async move {
        far.read_u8().await?;
        far.write_all(bytes).await
    };
    futures::future::join3(client, connection, backend).await.0
}
