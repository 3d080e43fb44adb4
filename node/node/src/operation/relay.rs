//! The streams on which nodes call each other's API, always with the role reader.

use super::context::{Context, Principal};
use crate::error::Cause;
use crate::streams::Peer;
use access::{Rights, Role};
use client::Problem;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::Incoming;
use p2p::NodeId;
use p2p::membership::{Liveness, Member, Role as MeshRole};
use p2p::mesh::Actor;
use serde_json::Value;
use tokio::sync::mpsc;

/// A stream carries HTTP/1.1, as the API's socket does.
const PROTOCOL: &str = "/shoal/reader-api/1";
/// Maximum size of an answer that is parsed here. It fits the list of many thousand nodes.
const DOCUMENT_BYTES_MAX: usize = 16 << 20;

/// The streams that other nodes open.
struct Streams<S>(mpsc::Receiver<(NodeId, S)>);

impl<S: Send + 'static> serve::Listener for Streams<S>
where
    Peer<S>: serve::Stream,
{
    type Stream = Peer<S>;
    type Peer = Principal;

    async fn next(&mut self) -> std::io::Result<(Peer<S>, Principal)> {
        // The channel closes with the mesh, whose end stops the node.
        let Some((node, stream)) = self.0.recv().await else { return std::future::pending().await };
        let actor = Actor { who: format!("node {node}"), from: "the mesh".to_owned() };
        Ok((Peer(stream), Principal::new(actor, Rights::of(Role::Reader))))
    }
}

/// Starts accepting the streams of other nodes.
pub async fn listen(context: &Context) -> Result<impl serve::Listener<Peer = Principal> + use<>, p2p::mesh::Error> {
    context.mesh.accept(PROTOCOL).await.map(Streams)
}

/// Returns the members that can answer in place of a reader, the nearest first.
pub async fn members(context: &Context) -> Result<Vec<Member>, Problem> {
    if crate::worker_calls::is_worker(&context.mesh).await? {
        return Err(Problem::forbidden("this node is a worker; ask a member"));
    }
    let mut members = context.mesh.members().await?;
    members.retain(|member| member.role >= MeshRole::Member && member.liveness == Liveness::Alive);
    members.sort_by_key(|member| (!member.connected, member.rtt_us));
    Ok(members)
}

/// Sends a request to the API of another node.
pub async fn send(
    context: &Context,
    node: NodeId,
    request: hyper::Request<Vec<u8>>,
) -> Result<hyper::Response<Incoming>, Cause> {
    Ok(serve::client::send(Peer(context.mesh.open(node, PROTOCOL).await?), request.map(Full::from)).await?)
}

/// Reads the answer of another node as JSON.
pub async fn parse(body: Incoming) -> Result<Value, Cause> {
    Ok(serde_json::from_slice(&Limited::new(body, DOCUMENT_BYTES_MAX).collect().await?.to_bytes())?)
}

pub(super) async fn call(context: &Context, node: NodeId, request: &impl client::Request) -> Result<Value, Cause> {
    parse(send(context, node, request.to_http()?).await?.into_body()).await
}
