//! Builds HTTP responses: documents, event streams, upgrades and RFC 9457 problem details.

use crate::call::Call;
use axum::body::Body;
use client::payload::{EVENTS, Payload};
use client::{Binary, Problem};
use futures::StreamExt as _;
use http_body_util::BodyDataStream;
use hyper::Response;
use hyper::body::Incoming;
use hyper::header::{CACHE_CONTROL, CONNECTION, CONTENT_TYPE, HeaderValue, UPGRADE};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use operation::{AnswerStream, Connection, Event};
use p2p::supervisor::Spawner;
use std::convert::Infallible;

/// The result of handling a request.
pub(crate) type Answer = Result<Response<Body>, Problem>;

/// Builds a response with the status 200.
pub(crate) fn ok<T: Payload>(payload: &T) -> Response<Body> {
    with_status(200, payload)
}

pub(crate) fn with_status<T: Payload>(status: u16, payload: &T) -> Response<Body> {
    build(status, T::MEDIA_TYPE, payload.to_bytes().into())
}

/// Builds the response to an operation.
pub(crate) fn answer<T: operation::AnyResponse + ?Sized>(status: u16, answer: operation::Answer<T>) -> Response<Body> {
    build(status, answer.content_type(), answer.into_bytes().into())
}

pub(crate) fn problem(problem: Problem, request_id: &str) -> Response<Body> {
    let status = problem.kind as u16;
    let bytes = serde_json::to_vec(&problem.document(Some(request_id))).expect("the value serializes to JSON");
    build(status, "application/problem+json", bytes.into())
}

/// Builds a stream of server-sent events, each in a frame of its own.
pub(crate) fn events(events: AnswerStream) -> Response<Body> {
    let texts = events.map(|event| match event {
        Event::Data { id: Some(id), kind, json } => format!("id: {id}\nevent: {kind}\ndata: {json}\n\n"),
        Event::Data { id: None, kind, json } => format!("event: {kind}\ndata: {json}\n\n"),
        Event::Listening(id) => format!(": listening\nid: {id}\n\n"),
        Event::KeepAlive => ": still here\n\n".to_owned(),
    });
    let mut response = build(200, EVENTS, Body::from_stream(texts.map(Ok::<_, Infallible>)));
    response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}

/// Upgrades a request to the protocol of its endpoint, and joins it with `connection`.
pub(crate) fn upgrade(mut call: Call, tasks: &Spawner, connection: Connection) -> Answer {
    let protocol = call.endpoint.protocol.expect("the endpoint declares its protocol");
    let upgrade = call.parts.extensions.remove::<OnUpgrade>().ok_or_else(|| {
        Problem::bad_request(format!(
            "this endpoint requires the headers `Connection: upgrade` and `Upgrade: {protocol}`"
        ))
    })?;
    let Connection { mut stream, server, revoked } = connection;
    let spawner = tasks.clone();
    tasks.spawn("API stream", async move {
        let Ok(mut caller) = upgrade.await.map(TokioIo::new) else { return };
        spawner.spawn("API stream", server);
        tokio::select! {
            _ = tokio::io::copy_bidirectional(&mut caller, &mut stream) => {}
            () = revoked => {}
        }
    });
    let mut response = with_status(101, &Binary(Vec::new()));
    response.headers_mut().insert(CONNECTION, HeaderValue::from_static("upgrade"));
    response.headers_mut().insert(UPGRADE, HeaderValue::from_static(protocol));
    Ok(response)
}

/// Passes on the body of another node. A broken stream ends cleanly, so that the client reconnects.
pub(crate) fn forwarded(body: Incoming) -> Body {
    Body::from_stream(BodyDataStream::new(body).take_while(|data| std::future::ready(data.is_ok())))
}

pub(crate) fn build(status: u16, kind: &'static str, body: Body) -> Response<Body> {
    Response::builder().status(status).header(CONTENT_TYPE, kind).body(body).expect("the status and headers are valid")
}
