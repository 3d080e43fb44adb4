//! Answers one HTTP/3 request.

use super::adapter::{Connection, Pipe, Stream};
use super::frames::{self, Part, Reader};
use crate::activity::Open;
use crate::http2::fields::{self, Refusal};
use crate::http2::interim::Interims;
use crate::message::{Body, BodyError, Client, Handler, Interim, Request, Response, Transfer};
use bytes::Bytes;
use futures::FutureExt;
use futures::stream::{LocalBoxStream, StreamExt};
use h3::error::{Code, StreamError};
use h3::server::{RequestResolver, RequestStream};
use http::{HeaderMap, Method, StatusCode, request};
use http_body::Frame;
use std::cell::{Cell, RefCell};
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

/// A HEADERS frame with status 431, for a request that `h3` has not seen. It holds an empty QPACK
/// prefix and a literal value for entry 24 of the static table, which is `:status`.
const TOO_LARGE: &[u8] = b"\x01\x08\x00\x00\x5f\x09\x03431";
/// The most bytes in one DATA frame. A client must take this much within the time limit.
const DATA_BYTES_MAX: usize = 64 << 10;

/// The state of one request, shared by its task, its body and the handler.
struct Exchange {
    /// Encodes and decodes fields through `pipe`.
    codec: RefCell<RequestStream<Pipe, Bytes>>,
    pipe: Pipe,
    /// Signals that `pipe` holds an informational response.
    has_interim: Notify,
    interims: Interims,
    received: Cell<u64>,
}

/// The reason why a request gets no response from the handler.
enum Abort {
    /// The client cancelled the request, or the connection ended.
    Cancelled,
    Malformed,
    TooLarge,
    TimedOut,
}

/// Reads the request on `stream` and sends its response.
pub(super) async fn answer<H: Handler>(
    resolver: RequestResolver<Connection, Bytes>,
    stream: Stream,
    open: Open,
    client: Rc<Client>,
    handler: Rc<H>,
) {
    let Stream { mut send, receive, pipe } = stream;
    let limits = handler.timeouts();
    let exchanged = async {
        let read = timeout(limits.header, read_request(resolver, Reader::new(receive), pipe, &client));
        let (exchange, request) = read.await.map_err(|_| Abort::TimedOut)??;
        let is_head = request.as_ref().is_ok_and(|request| request.head.method == Method::HEAD);
        let mut response = match request {
            Ok(mut request) => {
                exchange.await_response(&mut send, async { *handler.handle(&mut request).await }).await?
            }
            Err(status) => {
                handler.refused(&client, status);
                Response::status(status)
            }
        };
        fields::prepare_response(&mut response.head, &mut response.body, is_head);
        exchange.send_response(&mut send, response, limits.keep_alive).await;
        Ok(())
    };
    match exchanged.await {
        Ok(()) => {}
        Err(Abort::Cancelled) => {
            open.cancelled(Instant::now());
            let _ = send.reset(frames::code(Code::H3_REQUEST_CANCELLED));
        }
        Err(Abort::Malformed) => {
            open.cancelled(Instant::now());
            handler.refused(&client, StatusCode::BAD_REQUEST);
            let _ = send.reset(frames::code(Code::H3_MESSAGE_ERROR));
        }
        Err(Abort::TimedOut) => {
            handler.refused(&client, StatusCode::REQUEST_TIMEOUT);
            let _ = send.reset(frames::code(Code::H3_REQUEST_INCOMPLETE));
        }
        Err(Abort::TooLarge) => {
            handler.refused(&client, StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE);
            let _ = timeout(limits.header, send.write_all(TOO_LARGE)).await;
        }
    }
    // The request stays open until the client has everything: closing QUIC discards the rest.
    if send.finish().is_ok() {
        let _ = timeout(limits.keep_alive, send.stopped()).await;
    }
}

/// Reads the head of a request. The inner error is the status with which the proxy refuses it.
async fn read_request(
    resolver: RequestResolver<Connection, Bytes>,
    mut reader: Reader,
    pipe: Pipe,
    client: &Rc<Client>,
) -> Result<(Rc<Exchange>, Result<Request, StatusCode>), Abort> {
    match reader.next().await {
        Ok(Part::Headers(frame)) => pipe.feed(frame),
        Ok(Part::HeadersTooLarge) => return Err(Abort::TooLarge),
        Ok(Part::Data(_) | Part::End) | Err(BodyError::Malformed) => return Err(Abort::Malformed),
        Err(_) => return Err(Abort::Cancelled),
    }
    let (request, codec) = resolver.resolve_request().await.map_err(|error| match error {
        StreamError::HeaderTooBig { .. } => Abort::TooLarge,
        _ => Abort::Malformed,
    })?;
    let (mut head, ()) = request.into_parts();
    let exchange = Rc::new(Exchange {
        codec: RefCell::new(codec),
        pipe,
        has_interim: Notify::new(),
        interims: Interims::new(),
        received: Cell::new(0),
    });
    match fields::normalise_request(&mut head) {
        Ok(()) => {}
        Err(Refusal::Status(status)) => return Ok((exchange, Err(status))),
        Err(Refusal::Malformed) => return Err(Abort::Malformed),
    }
    let body = request_body(&mut head, reader, &exchange).await?;
    let request = Request {
        head,
        body,
        client: client.clone(),
        upgrade: None,
        interim: Some(exchange.clone()),
        lines: Vec::new(),
    };
    Ok((exchange, Ok(request)))
}

/// Returns the body. QUIC may deliver the end of a stream after its head, so this waits for it if a
/// body is unlikely. The backend would otherwise get a chunked GET.
async fn request_body(head: &mut request::Parts, reader: Reader, exchange: &Rc<Exchange>) -> Result<Body, Abort> {
    let length = fields::content_length(&mut head.headers).map_err(|_| Abort::Malformed)?;
    let upload = Upload { reader, length, exchange: exchange.clone(), has_trailers: false };
    let next = |mut upload: Upload| async { Ok(upload.next().await?.map(|frame| (frame, upload))) };
    let mut frames = futures::stream::try_unfold(upload, next).fuse().boxed_local();
    let is_unlikely = length.map_or(matches!(head.method, Method::GET | Method::HEAD), |length| length == 0);
    let first = if is_unlikely { Some(frames.next().await) } else { frames.next().now_or_never() };
    let first = match first {
        Some(None) => return Ok(Body::Empty),
        Some(Some(Err(BodyError::Malformed))) => return Err(Abort::Malformed),
        Some(Some(Err(_))) => return Err(Abort::Cancelled),
        Some(Some(Ok(frame))) => Some(frame),
        None => None,
    };
    exchange.interims.note_expectation(&head.headers);
    Ok(Body::stream(RequestBody { first, frames, exchange: exchange.clone() }))
}

impl Exchange {
    /// Awaits the handler. Meanwhile it sends informational responses and watches the stream.
    async fn await_response(
        &self,
        send: &mut quinn::SendStream,
        response: impl Future<Output = Response>,
    ) -> Result<Response, Abort> {
        let mut response = pin!(response);
        let mut stopped = pin!(send.stopped());
        let mut unsent = Vec::new();
        loop {
            tokio::select! {
                biased;
                _ = &mut stopped => return Err(Abort::Cancelled),
                response = &mut response => {
                    self.interims.close();
                    self.pipe.put_back(unsent);
                    return Ok(response);
                }
                () = self.has_interim.notified() => unsent.append(&mut self.pipe.take_output()),
                Ok(written) = send.write(&unsent), if !unsent.is_empty() => drop(unsent.drain(..written)),
            }
        }
    }

    /// Sends the response, and gives up if the client takes no data for `stall_limit`.
    async fn send_response(&self, send: &mut quinn::SendStream, response: Response, stall_limit: Duration) {
        let Response { head, mut body, lines: _, on_end } = response;
        let mut sent = 0;
        let stopped = send.stopped();
        let sending = async {
            self.codec.borrow_mut().send_response(http::Response::from_parts(head, ())).now_or_never()?.ok()?;
            write(send, &mut [self.pipe.take_output().into()], stall_limit).await?;
            while let Some(frame) = body.frame().await {
                match frame.ok()?.into_data() {
                    Ok(mut data) => {
                        while !data.is_empty() {
                            let part = data.split_to(data.len().min(DATA_BYTES_MAX));
                            let length = part.len() as u64;
                            write(send, &mut [frames::header(frames::DATA, length).into(), part], stall_limit).await?;
                            sent += length;
                        }
                    }
                    Err(frame) => {
                        let mut trailers = frame.into_trailers().ok()?;
                        fields::remove_connection_specific(&mut trailers);
                        self.codec.borrow_mut().send_trailers(trailers).now_or_never()?.ok()?;
                        return write(send, &mut [self.pipe.take_output().into()], stall_limit).await;
                    }
                }
            }
            Some(())
        };
        let complete = tokio::select! {
            biased;
            sent = sending => sent.is_some(),
            _ = stopped => false,
        };
        if !complete {
            let _ = send.reset(frames::code(Code::H3_INTERNAL_ERROR));
        }
        if let Some(on_end) = on_end {
            on_end.end(Transfer { received: self.received.get(), sent, complete });
        }
    }
}

async fn write(send: &mut quinn::SendStream, chunks: &mut [Bytes], limit: Duration) -> Option<()> {
    timeout(limit, send.write_all_chunks(chunks)).await.ok()?.ok()
}

impl Interim for Exchange {
    fn send(&self, status: StatusCode, headers: HeaderMap) {
        if let Some(response) = self.interims.admit(status, headers) {
            // A response that is too large for the client is dropped.
            let _ = self.codec.borrow_mut().send_response(response).now_or_never();
            self.has_interim.notify_one();
        }
    }
}

/// Reads a request's body, and checks it against `Content-Length` (RFC 9114, section 4.1.2).
struct Upload {
    reader: Reader,
    length: Option<u64>,
    exchange: Rc<Exchange>,
    has_trailers: bool,
}

impl Upload {
    async fn next(&mut self) -> Result<Option<Frame<Bytes>>, BodyError> {
        let part = self.reader.next().await?;
        let Exchange { codec, pipe, received, .. } = &*self.exchange;
        let is_whole = self.length.is_none_or(|length| length == received.get());
        match part {
            Part::End if is_whole => Ok(None),
            Part::Data(data) if !self.has_trailers => {
                received.update(|sum| sum + data.len() as u64);
                let fits = self.length.is_none_or(|length| received.get() <= length);
                fits.then(|| Some(Frame::data(data))).ok_or(BodyError::Malformed)
            }
            Part::Headers(frame) if is_whole && !self.has_trailers => {
                self.has_trailers = true;
                pipe.feed(frame);
                let trailers = codec.borrow_mut().recv_trailers().now_or_never().and_then(Result::ok).flatten();
                Ok(Some(Frame::trailers(trailers.filter(fields::are_valid).ok_or(BodyError::Malformed)?)))
            }
            Part::End | Part::Data(_) | Part::Headers(_) | Part::HeadersTooLarge => Err(BodyError::Malformed),
        }
    }
}

struct RequestBody {
    first: Option<Frame<Bytes>>,
    frames: LocalBoxStream<'static, Result<Frame<Bytes>, BodyError>>,
    exchange: Rc<Exchange>,
}

impl http_body::Body for RequestBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        self.exchange.send(StatusCode::CONTINUE, HeaderMap::new());
        match self.first.take() {
            Some(frame) => Poll::Ready(Some(Ok(frame))),
            None => self.frames.poll_next_unpin(cx),
        }
    }
}
