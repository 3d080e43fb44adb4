//! The streams on which members call each other's API, with the rights of a reader's token.

use super::context::{Context, Principal};
use access::{Rights, Role};
use base::peers::{self, Channel};
use futures::StreamExt as _;
use host::error::Cause;
use http_body_util::{BodyExt as _, Full, Limited};
use p2p::NodeId;
use p2p::mesh::Actor;
use serde_json::Value;

/// A stream carries HTTP/1.1, as the API's socket does.
const CHANNEL: Channel = Channel::among_members("member-api");
/// Maximum size of an answer that is parsed here. It fits the revocations of many thousand nodes.
const DOCUMENT_BYTES_MAX: usize = 16 << 20;

/// The streams that other members open.
struct Streams(peers::Incoming);

impl serve::Listener for Streams {
    type Stream = peers::PeerStream;
    type Peer = Principal;

    async fn next(&mut self) -> std::io::Result<(peers::PeerStream, Principal)> {
        // The channel closes with the mesh, whose end stops the node.
        let Some((node, stream)) = self.0.next().await else { return std::future::pending().await };
        let actor = Actor { who: format!("node {node}"), from: "the mesh".to_owned() };
        Ok((stream, Principal::new(actor, Rights::of(Role::Reader))))
    }
}

/// Starts accepting the streams of other members.
pub async fn listen(context: &Context) -> Result<impl serve::Listener<Peer = Principal> + use<>, p2p::mesh::Error> {
    peers::accept(&context.mesh, CHANNEL).await.map(Streams)
}

/// Sends a request to the API of another member, and reads the answer as JSON.
pub async fn call(context: &Context, node: NodeId, request: &impl client::Request) -> Result<Value, Cause> {
    let request = request.to_http()?.map(Full::from);
    let stream = peers::open(&context.mesh, CHANNEL, node).await?;
    let body = serve::client::send(stream, request).await?.into_body();
    Ok(serde_json::from_slice(&Limited::new(body, DOCUMENT_BYTES_MAX).collect().await?.to_bytes())?)
}
