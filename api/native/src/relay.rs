//! Lets a node with the role reader answer requests about services and routes.
//!
//! Such a node does not get their rows, which hold passwords. It passes the request to a member,
//! which answers as it would to a reader's API token.

use crate::call::Call;
use crate::reply::{self, Answer};
use axum::body::Body;
use client::{Problem, request};
use hyper::header::CONTENT_LENGTH;
use hyper::{Request, Response};
use node::error::Cause;
use node::operation::{Context, relay};
use p2p::NodeId;
use serde_json::Value;
use std::time::Duration;

/// Number of members that are tried for one request.
const ATTEMPTS_MAX: usize = 3;
/// Timeout of one attempt. The member may itself wait for other nodes.
const ANSWER_WITHIN: Duration = Duration::from_secs(15);

/// Passes a request to the nearest member that answers.
pub(crate) async fn ask_member(context: &Context, call: &Call) -> Answer {
    let members = relay::members(context).await?;
    let mut cause = "none is alive".to_owned();
    for member in members.into_iter().take(ATTEMPTS_MAX) {
        cause = match tokio::time::timeout(ANSWER_WITHIN, pass(context, member.id, call)).await {
            Ok(Ok(response)) => return Ok(response),
            Ok(Err(error)) => format!("{}: {error}", member.name),
            Err(_) => format!("{} did not answer in time", member.name),
        };
    }
    let detail = format!("this node is a reader and failed to ask a member: {cause}; see `shoal mesh members`");
    Err(Problem::unreachable(detail))
}

async fn pass(context: &Context, member: NodeId, call: &Call) -> Result<Response<Body>, Cause> {
    let me = context.id().to_string();
    let mut uri = call.parts.uri.to_string();
    if call.input.path.get("node") == Some("self") || call.input.query.get("node") == Some("self") {
        uri = uri.replacen("/self", &format!("/{me}"), 1).replacen("node=self", &format!("node={me}"), 1);
    }
    let mut request = Request::builder().method(call.parts.method.clone()).uri(uri);
    if let Some(id) = call.last_event_id() {
        request = request.header("last-event-id", id);
    }
    let request = request.body(call.input.body.clone())?;
    let (mut head, body) = relay::send(context, member, request).await?.into_parts();
    if !head.status.is_success() || !(call.endpoint.is::<request::NodeList>() || call.endpoint.is::<request::NodeGet>())
    {
        return Ok(Response::from_parts(head, reply::forwarded(body)));
    }
    let mut document = relay::parse(body).await?;
    let nodes = match &mut document {
        Value::Array(nodes) => nodes.as_mut_slice(),
        node => std::slice::from_mut(node),
    };
    for node in nodes.iter_mut().filter(|node| node.is_object()) {
        node["is_self"] = (node["id"] == me).into();
    }
    head.headers.remove(CONTENT_LENGTH);
    Ok(Response::from_parts(head, document.to_string().into()))
}
