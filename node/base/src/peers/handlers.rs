//! Answers the calls of one channel.

use super::caller;
use super::declaration::{Channel, PeerCall, Reply, encode, split};
use super::error::CallError;
use super::streams::{read_frame, write_frame};
use super::transport::{PeerStream, Transport};
use futures::future::BoxFuture;
use p2p::NodeId;
use p2p::membership::Role;
use p2p::mesh::{Error, Handler, Refusal};
use std::collections::BTreeMap;
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

/// The time that the caller has to send its request after it has opened a stream.
const REQUEST_WITHIN: Duration = Duration::from_secs(30);

/// A running handler, which returns the bytes of its reply.
type Work<E> = BoxFuture<'static, Result<Vec<u8>, E>>;
/// Parses the JSON of a request, and starts its handler.
type Start<S, E> = Box<dyn Fn(S, NodeId, &[u8]) -> serde_json::Result<Work<E>> + Send + Sync>;

/// The handlers of the calls of one channel. Each gets the state `S`, the caller and the call.
/// Another node gets the text of the error `E`, and this node gets its value.
pub struct Handlers<S, E = Refusal> {
    calls: BTreeMap<&'static str, (Channel, Start<S, E>)>,
}

impl<S, E> Default for Handlers<S, E> {
    fn default() -> Self {
        Self { calls: BTreeMap::new() }
    }
}

impl<S, E> std::fmt::Debug for Handlers<S, E> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_set().entries(self.calls.keys()).finish()
    }
}

impl<S, E> Handlers<S, E>
where
    S: Clone + Send + Sync + 'static,
    E: From<CallError> + Into<Refusal> + Send + 'static,
{
    /// Adds the handler of the call `C`.
    ///
    /// # Panics
    /// If the call has a handler already, or its channel has another name than those before.
    #[must_use]
    pub fn on<C, F>(self, handler: impl Fn(S, NodeId, C) -> F + Send + Sync + 'static) -> Self
    where
        C: PeerCall,
        F: Future<Output = Result<C::Reply, E>> + Send + 'static,
    {
        let start = move |state: S, node: NodeId, json: &[u8]| -> serde_json::Result<Work<E>> {
            let work = Box::pin(handler(state, node, serde_json::from_slice(json)?));
            Ok(Box::pin(async move { work.await?.into_wire().map_err(|error| E::from(CallError::Answer(error))) }))
        };
        self.with(C::NAME, C::CHANNEL, Box::new(start))
    }

    pub(super) fn with(mut self, name: &'static str, channel: Channel, start: Start<S, E>) -> Self {
        assert!(self.calls.values().all(|(other, _)| other.name == channel.name), "{name} has another channel");
        assert!(self.calls.insert(name, (channel, start)).is_none(), "{name} has two handlers");
        self
    }

    /// Starts answering other nodes.
    pub fn serve<T: Transport + Clone>(self, peers: &T, state: S) -> BoxFuture<'_, Result<(), Error>> {
        self.serve_if(peers, move |_| ready(Ok(state.clone())))
    }

    /// Like [`Self::serve`], but `admit` first checks each caller and returns the state.
    pub fn serve_if<T: Transport + Clone, F: Future<Output = Result<S, Refusal>> + Send + 'static>(
        self,
        peers: &T,
        admit: impl Fn(NodeId) -> F + Send + Sync + 'static,
    ) -> BoxFuture<'_, Result<(), Error>> {
        let channel = self.widest();
        let shared = Arc::new((self, peers.clone()));
        let handler: Handler = Arc::new(move |node, request| {
            let shared = Arc::clone(&shared);
            let admitted = admit(node);
            Box::pin(async move {
                let (handlers, peers) = &*shared;
                let role = peers.role(node).await?;
                let state = admitted.await?;
                let work = handlers.start(state, node, role, &request)?;
                work.await.map_err(Into::<Refusal>::into)
            })
        });
        peers.serve(channel, handler)
    }

    /// Calls any node. For this node itself it runs the handler, without a slot or a time limit.
    /// Even then the call passes through JSON, and so loses the fields that serde skips.
    pub fn call<'a, C: PeerCall>(
        &self,
        peers: &'a dyn Transport,
        state: &S,
        node: NodeId,
        call: &C,
    ) -> BoxFuture<'a, Result<C::Reply, E>> {
        let reply = self.send(peers, state, C::CHANNEL, node, encode(call));
        Box::pin(async move { Reply::from_wire(reply.await?).map_err(|error| E::from(CallError::Answer(error))) })
    }

    fn send<'a>(
        &self,
        peers: &'a dyn Transport,
        state: &S,
        channel: Channel,
        node: NodeId,
        request: Vec<u8>,
    ) -> BoxFuture<'a, Result<Vec<u8>, E>> {
        if node != peers.id() {
            return Box::pin(async move { caller::send_in_slot(peers, channel, node, request).await.map_err(E::from) });
        }
        // Even a worker may ask itself anything.
        match self.start(state.clone(), node, Role::Operator, &request) {
            Ok(work) => work,
            Err(error) => Box::pin(ready(Err(E::from(error)))),
        }
    }

    /// Answers one [`call_on_stream`](super::call_on_stream) on a stream from
    /// [`accept`](super::accept). The work ends when the caller closes the stream.
    pub async fn answer_stream(self, state: S, member: NodeId, mut stream: PeerStream) -> Result<(), Refusal> {
        let channel = self.widest();
        assert!(channel.from >= Role::Member, "a worker would pass for a member on {}", channel.name);
        let request = tokio::time::timeout(REQUEST_WITHIN, read_frame(&mut stream, channel)).await??;
        let work = self.start(state, member, Role::Member, &request)?;
        let reply = tokio::select! {
            reply = work => reply.map_err(Into::<Refusal>::into)?,
            _ = stream.read_u8() => return Ok(()),
        };
        write_frame(&mut stream, channel, &reply).await?;
        Ok(stream.shutdown().await?)
    }

    /// Returns the channel that lets the callers and the requests of all calls through.
    fn widest(&self) -> Channel {
        let widen = |all: Channel, own: Channel| Channel {
            from: all.from.min(own.from),
            request_bytes: all.request_bytes.max(own.request_bytes),
            ..all
        };
        self.calls.values().map(|(channel, _)| *channel).reduce(widen).expect("a channel has a call")
    }

    /// Checks a request of a node that has `role`, and starts its handler.
    fn start(&self, state: S, node: NodeId, role: Role, request: &[u8]) -> Result<Work<E>, CallError> {
        let unknown = || CallError::Request("the node does not know this call".to_owned());
        let (name, json) = split(request).ok_or_else(unknown)?;
        let (channel, start) = self.calls.get(name).ok_or_else(unknown)?;
        if role < channel.from {
            return Err(CallError::Request(format!("node {node} is a {role}")));
        }
        if request.len() > channel.request_bytes {
            return Err(CallError::Request(format!("it has more than {} bytes", channel.request_bytes)));
        }
        start(state, node, json).map_err(|error| CallError::Request(error.to_string()))
    }
}

impl<S: Send + Sync + 'static> Handlers<Arc<S>> {
    /// Like [`Self::serve`], but does not keep `state` alive. The mesh owns the handlers.
    pub fn serve_weakly<'a, T: Transport + Clone>(
        self,
        peers: &'a T,
        state: &Arc<S>,
    ) -> BoxFuture<'a, Result<(), Error>> {
        let state = Arc::downgrade(state);
        self.serve_if(peers, move |_| ready(state.upgrade().ok_or_else(|| Refusal::new("the node is shutting down"))))
    }
}
