//! Streams between nodes, and the calls that take too long or are too large for one message.

use super::caller::{Pending, parsed};
use super::declaration::{Channel, PeerCall, encode};
use super::error::CallError;
use super::transport::{Incoming, PeerStream, Transport};
use futures::StreamExt as _;
use futures::future::BoxFuture;
use p2p::NodeId;
use p2p::membership::Role;
use p2p::mesh::Error;
use p2p::supervisor::Spawner;
use std::io;
use std::sync::Arc;
use text::frame;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::Semaphore;

/// Opens a stream to another node.
pub fn open(peers: &dyn Transport, channel: Channel, node: NodeId) -> Pending<'_, PeerStream> {
    Box::pin(async move { peers.open(channel, node).await.map_err(CallError::Mesh) })
}

/// Returns the streams that nodes with the channel's role open, for a server that limits their
/// number itself.
pub async fn accept(peers: &(impl Transport + Clone), channel: Channel) -> Result<Incoming, Error> {
    let streams = peers.accept(channel).await?;
    Ok(of_role(Arc::new(peers.clone()), channel.from, streams))
}

fn of_role(peers: Arc<dyn Transport>, least: Role, streams: Incoming) -> Incoming {
    Box::pin(streams.filter(move |(node, _)| {
        let node = *node;
        let peers = Arc::clone(&peers);
        async move { peers.role(node).await.is_ok_and(|role| role >= least) }
    }))
}

/// Returns the task that runs `handler` for each of `streams`. While `at_once` handlers run, it
/// closes further streams without a reply.
pub fn serve_streams<F: Future<Output = ()> + Send + 'static>(
    mut streams: Incoming,
    at_once: usize,
    tasks: Spawner,
    handler: impl Fn(NodeId, PeerStream) -> F + Send + 'static,
) -> BoxFuture<'static, ()> {
    let permits = Arc::new(Semaphore::new(at_once));
    Box::pin(async move {
        while let Some((node, stream)) = streams.next().await {
            if let Ok(permit) = Arc::clone(&permits).try_acquire_owned() {
                let work = Box::pin(handler(node, stream));
                tasks.spawn("peer stream", async move {
                    work.await;
                    drop(permit);
                });
            }
        }
    })
}

/// Sends a call once, on a stream of its own, and waits without a time limit. Dropping the future
/// ends the work on the other node. The limit of the request's size also applies to the reply.
pub fn call_on_stream<'a, C: PeerCall>(peers: &'a dyn Transport, node: NodeId, call: &C) -> Pending<'a, C::Reply> {
    parsed(exchange(peers, C::CHANNEL, node, encode(call)))
}

fn exchange(peers: &dyn Transport, channel: Channel, node: NodeId, request: Vec<u8>) -> Pending<'_, Vec<u8>> {
    Box::pin(async move {
        let mut stream = peers.open(channel, node).await?;
        write_frame(&mut stream, channel, &request).await.map_err(CallError::Stream)?;
        read_frame(&mut stream, channel).await.map_err(CallError::Stream)
    })
}

/// Writes one frame, within the channel's limit of a request.
pub async fn write_frame(stream: &mut PeerStream, channel: Channel, body: &[u8]) -> io::Result<()> {
    stream.write_all(&frame::encode(0, body, channel.request_bytes).map_err(io::Error::other)?).await?;
    stream.flush().await
}

/// Reads a frame of [`write_frame`].
pub async fn read_frame(stream: &mut PeerStream, channel: Channel) -> io::Result<Vec<u8>> {
    let mut head = frame::Head::default();
    stream.read_exact(&mut head).await.map_err(|_| io::Error::other("it closed the connection"))?;
    let (_, length) = frame::parse(head, channel.request_bytes).map_err(io::Error::other)?;
    let mut body = vec![0; length];
    stream.read_exact(&mut body).await?;
    Ok(body)
}
