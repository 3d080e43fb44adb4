//! Accepts the incoming streams of peer calls, with a queue for each protocol. libp2p negotiates
//! only [`wire::CALL`], and the first frame of a stream names the queue.
//!
//! `libp2p_stream` queues one incoming stream for each protocol and drops the next, so it loses
//! requests that arrive together. It still opens the outgoing streams.

use std::collections::HashMap;
use std::convert::Infallible;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll};

use futures::future::BoxFuture;
use libp2p::core::Endpoint;
use libp2p::core::transport::PortUse;
use libp2p::core::upgrade::{DeniedUpgrade, InboundUpgrade, UpgradeInfo};
use libp2p::swarm::handler::ConnectionEvent;
use libp2p::swarm::{
    ConnectionDenied, ConnectionHandler, ConnectionHandlerEvent, ConnectionId, FromSwarm, NetworkBehaviour,
    SubstreamProtocol, ToSwarm,
};
use libp2p::{Multiaddr, PeerId, Stream, StreamProtocol};
use tokio::sync::mpsc;

use super::lanes::read_frame;
use crate::wire;

/// Maximum number of queued streams of one protocol. The acceptor never waits, so the queue only
/// has to hold one burst. Further streams are dropped.
const QUEUE_MAX: usize = 256;
/// Maximum length of the name of a queue. A stranger can send one too.
const NAME_BYTES_MAX: usize = 64;

type Queues = HashMap<Vec<u8>, mpsc::Sender<(PeerId, Stream)>>;

/// The libp2p behaviour that holds the queues.
#[derive(Debug, Clone, Default)]
pub struct Inbound(Arc<Mutex<Queues>>);

impl Inbound {
    /// Accepts `protocol` until the receiver is dropped. Returns `None` if it is accepted already.
    pub(crate) fn accept(&self, protocol: &str) -> Option<mpsc::Receiver<(PeerId, Stream)>> {
        let mut queues = self.queues();
        if queues.contains_key(protocol.as_bytes()) {
            return None;
        }
        let (sender, receiver) = mpsc::channel(QUEUE_MAX);
        queues.insert(protocol.as_bytes().to_vec(), sender);
        Some(receiver)
    }

    fn queues(&self) -> MutexGuard<'_, Queues> {
        let mut queues = self.0.lock().expect("the lock is not poisoned");
        queues.retain(|_, queue| !queue.is_closed());
        queues
    }
}

impl NetworkBehaviour for Inbound {
    type ConnectionHandler = Acceptor;
    type ToSwarm = Infallible;

    fn handle_established_inbound_connection(
        &mut self,
        _: ConnectionId,
        peer: PeerId,
        _: &Multiaddr,
        _: &Multiaddr,
    ) -> Result<Acceptor, ConnectionDenied> {
        Ok(Acceptor { peer, inbound: self.clone() })
    }

    fn handle_established_outbound_connection(
        &mut self,
        _: ConnectionId,
        peer: PeerId,
        _: &Multiaddr,
        _: Endpoint,
        _: PortUse,
    ) -> Result<Acceptor, ConnectionDenied> {
        Ok(Acceptor { peer, inbound: self.clone() })
    }

    fn on_swarm_event(&mut self, _: FromSwarm<'_>) {}

    fn on_connection_handler_event(&mut self, _: PeerId, _: ConnectionId, _: Infallible) {}

    fn poll(&mut self, _: &mut Context<'_>) -> Poll<ToSwarm<Infallible, Infallible>> {
        Poll::Pending
    }
}

/// The handler of one connection. It is also the upgrade that queues a negotiated stream.
#[derive(Debug, Clone)]
pub struct Acceptor {
    peer: PeerId,
    inbound: Inbound,
}

impl UpgradeInfo for Acceptor {
    type Info = StreamProtocol;
    type InfoIter = [StreamProtocol; 1];

    fn protocol_info(&self) -> [StreamProtocol; 1] {
        [StreamProtocol::new(wire::CALL)]
    }
}

impl InboundUpgrade<Stream> for Acceptor {
    type Output = ();
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<(), Infallible>>;

    /// libp2p limits the time and the number of unfinished upgrades of each connection.
    fn upgrade_inbound(self, mut stream: Stream, _: StreamProtocol) -> Self::Future {
        Box::pin(async move {
            let Ok(Some(name)) = read_frame(&mut stream, NAME_BYTES_MAX).await else { return Ok(()) };
            if let Some(queue) = self.inbound.queues().get(&name) {
                let _ = queue.try_send((self.peer, stream));
            }
            Ok(())
        })
    }
}

impl ConnectionHandler for Acceptor {
    type FromBehaviour = Infallible;
    type ToBehaviour = Infallible;
    type InboundProtocol = Self;
    type OutboundProtocol = DeniedUpgrade;
    type InboundOpenInfo = ();
    type OutboundOpenInfo = ();

    fn listen_protocol(&self) -> SubstreamProtocol<Self> {
        SubstreamProtocol::new(self.clone(), ())
    }

    fn poll(&mut self, _: &mut Context<'_>) -> Poll<ConnectionHandlerEvent<DeniedUpgrade, (), Infallible>> {
        Poll::Pending
    }

    fn on_behaviour_event(&mut self, _: Infallible) {}

    fn on_connection_event(&mut self, _: ConnectionEvent<'_, Self, DeniedUpgrade>) {}
}
