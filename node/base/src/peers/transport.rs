//! The network below the calls between nodes.

use super::declaration::Channel;
use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use p2p::membership::Role;
use p2p::mesh::{Error, Handler};
use p2p::{Mesh, NodeId};
use serve::limiter::Party;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// A stream to another node.
pub type PeerStream = Box<dyn serve::Stream>;
/// The streams that other nodes open. It ends with the mesh.
pub type Incoming = BoxStream<'static, (NodeId, PeerStream)>;

/// Carries bytes between authenticated nodes. [`Mesh`] is the real one, and documents the methods.
///
/// It sends nothing to a node whose role is too low for the channel. Only the transport can check
/// that, because the role of a new node comes with its handshake.
pub trait Transport: Send + Sync + 'static {
    /// Returns the id of this node.
    fn id(&self) -> NodeId;
    /// Returns the role of a node. An unknown node counts as a worker.
    fn role(&self, node: NodeId) -> BoxFuture<'_, Result<Role, Error>>;
    /// Sends a request that uses the share of `party`, and returns the reply.
    fn call(
        &self,
        channel: Channel,
        party: Party,
        node: NodeId,
        request: Vec<u8>,
    ) -> BoxFuture<'_, Result<Vec<u8>, Error>>;
    /// Passes the requests of a channel to `handler`.
    fn serve(&self, channel: Channel, handler: Handler) -> BoxFuture<'_, Result<(), Error>>;
    /// Opens a stream.
    fn open(&self, channel: Channel, node: NodeId) -> BoxFuture<'_, Result<PeerStream, Error>>;
    /// Starts accepting the streams of a channel.
    fn accept(&self, channel: Channel) -> BoxFuture<'_, Result<Incoming, Error>>;
}

impl Transport for Mesh {
    fn id(&self) -> NodeId {
        Self::id(self)
    }

    fn role(&self, node: NodeId) -> BoxFuture<'_, Result<Role, Error>> {
        Box::pin(Self::role(self, node))
    }

    fn call(
        &self,
        channel: Channel,
        party: Party,
        node: NodeId,
        request: Vec<u8>,
    ) -> BoxFuture<'_, Result<Vec<u8>, Error>> {
        Box::pin(self.call_for(party, node, channel.to, channel.name, request))
    }

    fn serve(&self, channel: Channel, handler: Handler) -> BoxFuture<'_, Result<(), Error>> {
        match channel.from {
            Role::Worker => Box::pin(self.serve_workers_too(channel.name, handler)),
            Role::Member | Role::Operator => Box::pin(Self::serve(self, channel.name, handler)),
        }
    }

    fn open(&self, channel: Channel, node: NodeId) -> BoxFuture<'_, Result<PeerStream, Error>> {
        Box::pin(async move {
            let stream = match channel.writes_early {
                true => self.open_early(node, channel.to, channel.name).await?,
                false => Self::open(self, node, channel.to, channel.name).await?,
            };
            Ok(adapt(stream, channel.writes_early))
        })
    }

    fn accept(&self, channel: Channel) -> BoxFuture<'_, Result<Incoming, Error>> {
        Box::pin(async move {
            let mut streams = Self::accept(self, channel.name, channel.from).await?;
            let streams = futures::stream::poll_fn(move |cx| streams.poll_recv(cx));
            Ok(streams.map(|(node, stream)| (node, adapt(stream, false))).boxed())
        })
    }
}

fn adapt(stream: impl futures::AsyncRead + futures::AsyncWrite + Send + Unpin + 'static, is_early: bool) -> PeerStream {
    Box::new(Peer { stream, is_early })
}

/// Wraps a `futures::io` stream to a peer so that it implements tokio's `AsyncRead` and
/// `AsyncWrite`.
struct Peer<T> {
    stream: T,
    /// True until the byte with which the peer accepts the stream has been read.
    is_early: bool,
}

impl<T: futures::io::AsyncRead + Unpin> AsyncRead for Peer<T> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, to: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.is_early {
            ready!(futures::io::AsyncRead::poll_read(Pin::new(&mut self.stream), cx, &mut [0]))?;
            self.is_early = false;
        }
        let count =
            ready!(futures::io::AsyncRead::poll_read(Pin::new(&mut self.stream), cx, to.initialize_unfilled()))?;
        to.advance(count);
        Poll::Ready(Ok(()))
    }
}

impl<T: futures::io::AsyncWrite + Unpin> AsyncWrite for Peer<T> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        futures::io::AsyncWrite::poll_write(Pin::new(&mut self.stream), cx, bytes)
    }
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        futures::io::AsyncWrite::poll_flush(Pin::new(&mut self.stream), cx)
    }
    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        futures::io::AsyncWrite::poll_close(Pin::new(&mut self.stream), cx)
    }
}
