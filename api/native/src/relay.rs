//! Lets a node with the role reader answer requests about services and routes.
//!
//! Such a node does not get their rows, which hold passwords. It passes the request to a member,
//! which answers as it would to a reader's API token.

use super::reply::{Body, Problem};
use super::route::{Op, ROUTES};
use super::{Call, Context, Role, answer};
use crate::error::Cause;
use crate::streams::Peer;
use futures::StreamExt as _;
use http_body_util::{BodyExt as _, BodyStream, Full, Limited, StreamBody};
use hyper::body::{Bytes, Incoming};
use hyper::header::CONTENT_LENGTH;
use hyper::http::request::Parts;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::{TokioIo, TokioTimer};
use p2p::NodeId;
use p2p::membership::{Liveness, Role as MeshRole};
use p2p::mesh::Actor;
use p2p::supervisor::Supervisor;
use serde_json::Value;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;

/// A stream carries HTTP/1.1, as the API's socket does.
const PROTOCOL: &str = "/shoal/reader-api/1";
/// Maximum number of streams that a node serves at once, including watches.
const STREAMS_MAX: usize = 64;
/// Number of members that are tried for one request.
const ATTEMPTS_MAX: usize = 3;
/// Timeout of one attempt. The member may itself wait for other nodes.
const ANSWER_WITHIN: Duration = Duration::from_secs(15);
/// Maximum size of an answer that is parsed here. It fits the list of many thousand nodes.
const DOCUMENT_BYTES_MAX: usize = 16 << 20;

/// Returns true if a reader's own tables are not enough for the operation.
pub(super) fn needs_member(op: Op) -> bool {
    match op {
        Op::Status
        | Op::Health
        | Op::Members
        | Op::Sites
        | Op::Events
        | Op::OpenApi
        | Op::KvList
        | Op::KvGet
        | Op::Metrics
        | Op::NodeMetrics
        | Op::ClusterMetrics
        | Op::ObserveMetrics
        | Op::ObserveLogs
        | Op::ObserveTargets
        | Op::ContainerList
        | Op::ContainerGet
        | Op::ImageList
        | Op::Session
        | Op::Login
        | Op::Logout
        | Op::StandbyCreate => false,
        // The member refuses these. A backup from the reader would silently lack the services.
        Op::Backup | Op::BackupWithKeys => true,
        _ => ROUTES.iter().any(|route| route.op == op && route.role == Role::Reader),
    }
}

/// Starts answering the requests of other nodes, with the role reader.
pub(crate) async fn serve(context: &Arc<Context>, tasks: &mut Supervisor) -> Result<(), p2p::mesh::Error> {
    let mut streams = context.mesh.accept(PROTOCOL).await?;
    let context = Arc::clone(context);
    let permits = Arc::new(Semaphore::new(STREAMS_MAX));
    let spawner = tasks.spawner();
    tasks.spawn("API for readers", async move {
        while let Some((peer, stream)) = streams.recv().await {
            let Ok(permit) = Arc::clone(&permits).try_acquire_owned() else { continue };
            let context = Arc::clone(&context);
            let service = service_fn(move |request| {
                let context = Arc::clone(&context);
                let actor = Actor { who: format!("node {peer}"), from: "the mesh".to_owned() };
                async move { Ok::<_, Infallible>(answer(&context, request, actor, Role::Reader).await) }
            });
            spawner.spawn("API stream", async move {
                let mut builder = hyper::server::conn::http1::Builder::new();
                let _ = builder.timer(TokioTimer::new()).serve_connection(TokioIo::new(Peer(stream)), service).await;
                drop(permit);
            });
        }
    });
    Ok(())
}

/// Passes a request to the nearest member that answers.
pub(super) async fn ask_member(
    context: &Context,
    op: Op,
    call: &Call,
    parts: &Parts,
) -> Result<Response<Body>, Problem> {
    let mut members = context.mesh.members().await?;
    members.retain(|member| member.role >= MeshRole::Member && member.liveness == Liveness::Alive);
    members.sort_by_key(|member| (!member.connected, member.rtt_us));
    let mut cause = "none is alive".to_owned();
    for member in members.into_iter().take(ATTEMPTS_MAX) {
        cause = match tokio::time::timeout(ANSWER_WITHIN, pass(context, member.id, op, call, parts)).await {
            Ok(Ok(response)) => return Ok(response),
            Ok(Err(error)) => format!("{}: {error}", member.name),
            Err(_) => format!("{} did not answer in time", member.name),
        };
    }
    let detail = format!("this node is a reader and failed to ask a member: {cause}; see `shoal mesh members`");
    Err(Problem::new(502, "a peer did not answer", detail))
}

async fn pass(context: &Context, member: NodeId, op: Op, call: &Call, parts: &Parts) -> Result<Response<Body>, Cause> {
    let me = context.mesh.id().to_string();
    let mut uri = parts.uri.to_string();
    if call.part("node") == "self" || call.text("node") == Some("self") {
        uri = uri.replacen("/self", &format!("/{me}"), 1).replacen("node=self", &format!("node={me}"), 1);
    }
    let mut request = Request::builder().method(parts.method.clone()).uri(uri);
    if let Some(id) = &call.last_event_id {
        request = request.header("last-event-id", id);
    }
    let request = request.body(Full::from(call.body.clone()))?;
    let (mut head, body) = send(context, member, request).await?.into_parts();
    if !head.status.is_success() || !matches!(op, Op::NodeList | Op::NodeGet) {
        let frames = BodyStream::new(body).scan((), |(), frame| std::future::ready(frame.ok().map(Ok)));
        return Ok(Response::from_parts(head, StreamBody::new(frames).boxed_unsync()));
    }
    let mut document = parse(body).await?;
    let nodes = match &mut document {
        Value::Array(nodes) => nodes.as_mut_slice(),
        node => std::slice::from_mut(node),
    };
    for node in nodes.iter_mut().filter(|node| node.is_object()) {
        node["is_self"] = (node["id"] == me).into();
    }
    head.headers.remove(CONTENT_LENGTH);
    Ok(Response::from_parts(head, Full::from(document.to_string()).boxed_unsync()))
}

/// Gets a JSON document from the API of another node.
pub(super) async fn get(context: &Context, node: NodeId, path: &str) -> Result<Value, Cause> {
    let request = Request::get(path).body(Full::default())?;
    let response = send(context, node, request).await?;
    parse(response.into_body()).await
}

async fn send(context: &Context, node: NodeId, request: Request<Full<Bytes>>) -> Result<Response<Incoming>, Cause> {
    let stream = context.mesh.open(node, PROTOCOL).await?;
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(Peer(stream))).await?;
    context.handle.tasks.spawn("relayed request", async move { drop(connection.await) });
    Ok(sender.send_request(request).await?)
}

async fn parse(body: Incoming) -> Result<Value, Cause> {
    Ok(serde_json::from_slice(&Limited::new(body, DOCUMENT_BYTES_MAX).collect().await?.to_bytes())?)
}
