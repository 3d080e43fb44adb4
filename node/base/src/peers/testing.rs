//! A network in memory, and the test that every declared call gets.

use super::caller::send_in_slot;
use super::declaration::Channel;
use super::error::CallError;
use super::handlers::Handlers;
use super::transport::{Incoming, PeerStream, Transport};
use futures::StreamExt as _;
use futures::channel::mpsc;
use futures::future::BoxFuture;
use kernel::sync::locked;
use p2p::NodeId;
use p2p::membership::Role;
use p2p::mesh::{Error, Handler};
use serve::limiter::Party;
use std::collections::BTreeMap;
use std::future::{pending, ready};
use std::sync::{Arc, Mutex};

const ROLES: [Role; 3] = [Role::Worker, Role::Member, Role::Operator];
/// The bytes that a stream buffers in each direction.
const BUFFER_BYTES: usize = 64 << 10;

#[derive(Default)]
struct Network {
    roles: BTreeMap<NodeId, Role>,
    handlers: BTreeMap<(NodeId, &'static str), Handler>,
    listeners: BTreeMap<(NodeId, &'static str), mpsc::Sender<(NodeId, PeerStream)>>,
}

/// A node that lets every caller through. It is silent on the channels that it does not serve.
#[derive(Clone)]
struct Node {
    id: NodeId,
    network: Arc<Mutex<Network>>,
}

impl Node {
    fn pair(roles: [Role; 2]) -> [Self; 2] {
        let ids = [NodeId(1), NodeId(2)];
        let network =
            Arc::new(Mutex::new(Network { roles: ids.into_iter().zip(roles).collect(), ..Network::default() }));
        ids.map(|id| Self { id, network: Arc::clone(&network) })
    }

    async fn reach(&self, channel: Channel, peer: NodeId) -> Result<(), Error> {
        match self.role(peer).await? {
            role if role >= channel.to => Ok(()),
            role => Err(Error::Call { peer, protocol: channel.name.to_owned(), reason: format!("it is a {role}") }),
        }
    }
}

impl Transport for Node {
    fn id(&self) -> NodeId {
        self.id
    }

    fn role(&self, node: NodeId) -> BoxFuture<'_, Result<Role, Error>> {
        Box::pin(ready(Ok(locked(&self.network).roles.get(&node).copied().unwrap_or(Role::Worker))))
    }

    fn call(
        &self,
        channel: Channel,
        _: Party,
        peer: NodeId,
        request: Vec<u8>,
    ) -> BoxFuture<'_, Result<Vec<u8>, Error>> {
        let handler = locked(&self.network).handlers.get(&(peer, channel.name)).cloned();
        Box::pin(async move {
            self.reach(channel, peer).await?;
            let Some(handler) = handler else { return pending().await };
            let reply = handler(self.id, request).await;
            reply.map_err(|refusal| Error::Declined { peer, protocol: channel.name.to_owned(), reason: refusal.reason })
        })
    }

    fn serve(&self, channel: Channel, handler: Handler) -> BoxFuture<'_, Result<(), Error>> {
        locked(&self.network).handlers.insert((self.id, channel.name), handler);
        Box::pin(ready(Ok(())))
    }

    fn open(&self, channel: Channel, peer: NodeId) -> BoxFuture<'_, Result<PeerStream, Error>> {
        let listener = locked(&self.network).listeners.get(&(peer, channel.name)).cloned();
        Box::pin(async move {
            self.reach(channel, peer).await?;
            let (near, far) = tokio::io::duplex(BUFFER_BYTES);
            let closed =
                || Error::Call { peer, protocol: channel.name.to_owned(), reason: "it closed the stream".to_owned() };
            listener.ok_or_else(closed)?.try_send((self.id, Box::new(far) as PeerStream)).map_err(|_| closed())?;
            Ok(Box::new(near) as PeerStream)
        })
    }

    fn accept(&self, channel: Channel) -> BoxFuture<'_, Result<Incoming, Error>> {
        let (sender, streams) = mpsc::channel(1);
        locked(&self.network).listeners.insert((self.id, channel.name), sender);
        Box::pin(ready(Ok(streams.boxed())))
    }
}

/// Tries a call from and to each role, with an oversized request and against a silent peer. Its
/// handler accepts everything. The clock must be paused.
///
/// # Panics
/// If a request gets further than `channel` allows, or the caller waits longer.
pub async fn check_call(name: &'static str, channel: Channel) {
    let request = format!("{name} {{}}").into_bytes();
    for from in ROLES {
        for to in ROLES {
            let [caller, callee] = Node::pair([from, to]);
            let send = |request: Vec<u8>| send_in_slot(&caller, channel, callee.id, request);
            let silence = tokio::time::timeout(2 * channel.within, send(request.clone())).await;
            let silence = silence.expect("the caller gives up");
            assert!(silence.as_ref().is_err_and(CallError::is_silence), "{name} to a silent {to}");

            let handlers =
                Handlers::<()>::default().with(name, channel, Box::new(|(), _, _| Ok(Box::pin(ready(Ok(Vec::new()))))));
            handlers.serve(&callee, ()).await.expect("the channel is free");
            let is_allowed = from >= channel.from && to >= channel.to;
            assert_eq!(send(request.clone()).await.is_ok(), is_allowed, "{name} from a {from} to a {to}");

            let mut oversized = vec![0; channel.request_bytes + 1];
            oversized[..request.len()].copy_from_slice(&request);
            assert!(send(oversized).await.is_err(), "an oversized {name} from a {from}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peers::{Bytes, accept, call, call_all, call_on_stream, open, serve_streams};
    use p2p::supervisor::Spawner;

    const CHANNEL: Channel = Channel::among_members("test");

    crate::peer_calls! {
        struct Add { number: u8 } -> u8, on CHANNEL;
        struct Raw {} -> Bytes, on CHANNEL.also_from_workers();
    }

    fn handlers() -> Handlers<u8> {
        Handlers::<u8>::default()
            .on(|own, _, Add { number }| async move { Ok(own + number) })
            .on(|own, _, Raw {}| async move { Ok(Bytes(vec![own])) })
    }

    #[tokio::test(start_paused = true)]
    async fn a_call_for_workers_opens_no_other_call_of_its_channel() {
        let [worker, member] = Node::pair([Role::Worker, Role::Member]);
        handlers().serve(&member, 1).await.unwrap();
        assert_eq!(call(&worker, member.id, &Raw {}).await.unwrap().0, [1]);
        let refusal = call(&worker, member.id, &Add { number: 2 }).await.unwrap_err();
        assert!(!refusal.is_silence() && refusal.reason().contains("is a worker"), "{refusal}");
        assert_eq!(handlers().call(&worker, &5, worker.id, &Add { number: 2 }).await, Ok(7));
        let replies = call_all(&worker, [NodeId(9), member.id], &Raw {}).await;
        assert!(matches!(replies[..], [Err(_), Ok(_)]));
    }

    #[tokio::test(start_paused = true)]
    async fn streams_are_for_members_and_limited() {
        for (role, is_full, expected) in
            [(Role::Member, false, Some(3)), (Role::Member, true, None), (Role::Worker, false, None)]
        {
            let [caller, callee] = Node::pair([role, Role::Member]);
            let streams = accept(&callee, CHANNEL).await.unwrap();
            tokio::spawn(serve_streams(streams, 1, Spawner::default(), |node, stream| async move {
                let handlers = Handlers::<u8>::default().on(|own, _, Add { number }| async move { Ok(own + number) });
                let _ = handlers.answer_stream(1, node, stream).await;
            }));
            let _idle = if is_full { open(&caller, CHANNEL, callee.id).await.ok() } else { None };
            assert_eq!(call_on_stream(&caller, callee.id, &Add { number: 2 }).await.ok(), expected);
        }
    }
}
