//! The streams on which members call each other's API, with the rights of a reader's token.

use super::context::{Context, Principal};
use crate::error::Cause;
use crate::streams::Peer;
use access::{Rights, Role};
use http_body_util::{BodyExt as _, Full, Limited};
use p2p::NodeId;
use p2p::mesh::Actor;
use serde_json::Value;
use tokio::sync::mpsc;

/// A stream carries HTTP/1.1, as the API's socket does.
const PROTOCOL: &str = "/shoal/member-api/1";
/// Maximum size of an answer that is parsed here. It fits the revocations of many thousand nodes.
const DOCUMENT_BYTES_MAX: usize = 16 << 20;

/// The streams that other members open.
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

/// Starts accepting the streams of other members.
pub async fn listen(context: &Context) -> Result<impl serve::Listener<Peer = Principal> + use<>, p2p::mesh::Error> {
    context.mesh.accept(PROTOCOL).await.map(Streams)
}

/// Sends a request to the API of another member, and reads the answer as JSON.
pub(super) async fn call(context: &Context, node: NodeId, request: &impl client::Request) -> Result<Value, Cause> {
    let request = request.to_http()?.map(Full::from);
    let body = serve::client::send(Peer(context.mesh.open(node, PROTOCOL).await?), request).await?.into_body();
    Ok(serde_json::from_slice(&Limited::new(body, DOCUMENT_BYTES_MAX).collect().await?.to_bytes())?)
}
