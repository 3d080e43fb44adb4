//! Limits incoming connections from peers that are not known members ("strangers").
//!
//! Once its handshake completes, a member's connection no longer counts against any limit.

use std::collections::HashMap;
use std::convert::Infallible;
use std::net::IpAddr;
use std::task::{Context, Poll};

use libp2p::core::Endpoint;
use libp2p::core::transport::PortUse;
use libp2p::multiaddr::Protocol;
use libp2p::swarm::{
    ConnectionDenied, ConnectionId, FromSwarm, NetworkBehaviour, THandler, THandlerInEvent, THandlerOutEvent, ToSwarm,
    dummy,
};
use libp2p::{Multiaddr, PeerId};

use super::node_of;
use super::stream_limits::Admitted;

/// Maximum number of incoming connections that have not completed the transport handshake. Each
/// holds a file descriptor and a few KB for up to ten seconds. The value is a quarter of the usual
/// limit of 1,024 open files.
pub const HANDSHAKES_MAX: usize = 256;
/// Maximum number of unfinished handshakes from one IP address. The value allows a whole rack of
/// machines behind one NAT to join at once.
pub const HANDSHAKES_PER_HOST_MAX: usize = 64;
/// Maximum number of established connections from peers that are not known cluster members. Such a
/// connection is closed if the peer does not authenticate within three seconds.
pub const STRANGERS_MAX: usize = 128;
/// Maximum number of established connections from non-members at one IP address.
pub const STRANGERS_OF_ONE_MAX: usize = STRANGERS_MAX / 2;

/// The error for a connection that exceeds a limit.
#[derive(Debug, thiserror::Error)]
#[error("too many connections from unknown peers ({0})")]
struct TooMany(&'static str);

/// A libp2p behaviour that denies connections from unknown peers above the limits.
#[derive(Debug)]
pub struct UnknownPeerLimits {
    admitted: Admitted,
    handshakes: HashMap<ConnectionId, Option<IpAddr>>,
    strangers: HashMap<ConnectionId, (PeerId, Option<IpAddr>)>,
}

impl UnknownPeerLimits {
    /// Creates the behaviour. `admitted` identifies the members.
    pub(crate) fn new(admitted: Admitted) -> Self {
        Self { admitted, handshakes: HashMap::new(), strangers: HashMap::new() }
    }

    fn is_member(&self, peer: &PeerId) -> bool {
        let standing = self.admitted.read().expect("the lock is not poisoned");
        node_of(peer).is_some_and(|(node, _)| standing.certified.contains(&node) || standing.linked.contains_key(&node))
    }
}

/// Returns the IP of an address, or `None` for relayed and DNS addresses.
fn host(address: &Multiaddr) -> Option<IpAddr> {
    match address.iter().next() {
        _ if super::address::is_circuit(address) => None,
        Some(Protocol::Ip4(ip)) => Some(ip.into()),
        Some(Protocol::Ip6(ip)) => Some(ip.into()),
        _ => None,
    }
}

impl NetworkBehaviour for UnknownPeerLimits {
    type ConnectionHandler = dummy::ConnectionHandler;
    type ToSwarm = Infallible;

    fn handle_pending_inbound_connection(
        &mut self,
        connection: ConnectionId,
        _: &Multiaddr,
        remote: &Multiaddr,
    ) -> Result<(), ConnectionDenied> {
        let host = host(remote);
        if self.handshakes.len() >= HANDSHAKES_MAX {
            return Err(ConnectionDenied::new(TooMany("pending handshakes in total")));
        }
        if host.is_some() && self.handshakes.values().filter(|other| **other == host).count() >= HANDSHAKES_PER_HOST_MAX
        {
            return Err(ConnectionDenied::new(TooMany("pending handshakes from one host")));
        }
        self.handshakes.insert(connection, host);
        Ok(())
    }

    fn handle_established_inbound_connection(
        &mut self,
        connection: ConnectionId,
        peer: PeerId,
        _: &Multiaddr,
        remote: &Multiaddr,
    ) -> Result<THandler<Self>, ConnectionDenied> {
        self.handshakes.remove(&connection);
        if !self.is_member(&peer) {
            // Stop counting peers that have become members since they connected.
            if self.strangers.len() >= STRANGERS_OF_ONE_MAX {
                let mut strangers = std::mem::take(&mut self.strangers);
                strangers.retain(|_, (peer, _)| !self.is_member(peer));
                self.strangers = strangers;
            }
            if self.strangers.len() >= STRANGERS_MAX {
                return Err(ConnectionDenied::new(TooMany("without a certificate")));
            }
            let host = host(remote);
            let of_one = self.strangers.values().filter(|(_, other)| host.is_some() && *other == host).count();
            if of_one >= STRANGERS_OF_ONE_MAX {
                return Err(ConnectionDenied::new(TooMany("without a certificate, from one host")));
            }
            self.strangers.insert(connection, (peer, host));
        }
        Ok(dummy::ConnectionHandler)
    }

    fn handle_established_outbound_connection(
        &mut self,
        _: ConnectionId,
        _: PeerId,
        _: &Multiaddr,
        _: Endpoint,
        _: PortUse,
    ) -> Result<THandler<Self>, ConnectionDenied> {
        // Outgoing connections are not limited.
        Ok(dummy::ConnectionHandler)
    }

    fn on_swarm_event(&mut self, event: FromSwarm<'_>) {
        match event {
            FromSwarm::ConnectionClosed(closed) => {
                self.strangers.remove(&closed.connection_id);
            }
            FromSwarm::ListenFailure(failed) => {
                self.handshakes.remove(&failed.connection_id);
                self.strangers.remove(&failed.connection_id);
            }
            _ => {}
        }
    }

    fn on_connection_handler_event(&mut self, _: PeerId, _: ConnectionId, event: THandlerOutEvent<Self>) {
        match event {}
    }

    fn poll(&mut self, _: &mut Context<'_>) -> Poll<ToSwarm<Self::ToSwarm, THandlerInEvent<Self>>> {
        Poll::Pending
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::Role;

    fn from(host: usize) -> Multiaddr {
        format!("/ip4/10.0.{}.{}/tcp/9", host / 250, host % 250 + 1).parse().unwrap()
    }

    fn key() -> PeerId {
        libp2p::identity::Keypair::generate_ed25519().public().to_peer_id()
    }

    #[test]
    fn per_host_and_total_limits_apply_only_to_strangers() {
        let admitted = Admitted::default();
        let mut strangers = UnknownPeerLimits::new(Admitted::clone(&admitted));
        let here = from(999);
        let mut number = 0;
        let mut come = |strangers: &mut UnknownPeerLimits, host: usize| {
            number += 1;
            let connection = ConnectionId::new_unchecked(number);
            strangers.handle_pending_inbound_connection(connection, &here, &from(host)).ok().map(|()| connection)
        };
        let held: Vec<ConnectionId> = (0..HANDSHAKES_PER_HOST_MAX).filter_map(|_| come(&mut strangers, 1)).collect();
        assert_eq!(held.len(), HANDSHAKES_PER_HOST_MAX);
        assert!(come(&mut strangers, 1).is_none(), "that host has its share");
        let mut others = 0;
        while come(&mut strangers, 2 + others).is_some() {
            others += 1;
        }
        assert_eq!(HANDSHAKES_PER_HOST_MAX + others, HANDSHAKES_MAX);

        // Complete the pending handshakes. From then on, the connections count against a different
        // limit: the one on established connections from non-members.
        let enter_from = |strangers: &mut UnknownPeerLimits, connection: ConnectionId, peer: PeerId, host: usize| {
            strangers.handle_established_inbound_connection(connection, peer, &here, &from(host)).is_ok()
        };
        assert!(held.iter().all(|connection| enter_from(&mut strangers, *connection, key(), 1)));
        assert!(come(&mut strangers, 1).is_some(), "completed handshakes free their slots");
        let next = ConnectionId::new_unchecked(9_999);
        assert!(!enter_from(&mut strangers, next, key(), 1), "that host has its share of these, too");
        let enter = |strangers: &mut UnknownPeerLimits, connection, peer| enter_from(strangers, connection, peer, 2);
        for number in 0..STRANGERS_MAX - held.len() {
            assert!(enter(&mut strangers, ConnectionId::new_unchecked(10_000 + number), key()));
        }
        assert!(!enter(&mut strangers, ConnectionId::new_unchecked(20_000), key()));
        let member = key();
        let (node, _) = node_of(&member).unwrap();
        admitted.write().unwrap().linked.insert(node, Role::Member);
        let of_second = strangers.strangers.values().find(|(_, host)| *host == self::host(&from(2))).unwrap().0;
        let turned = node_of(&of_second).unwrap().0;
        admitted.write().unwrap().certified.insert(turned);
        assert!(enter(&mut strangers, ConnectionId::new_unchecked(20_001), key()), "one of them is a member now");
        assert!(!enter(&mut strangers, ConnectionId::new_unchecked(20_002), key()));
        assert!((0..300).all(|n| enter(&mut strangers, ConnectionId::new_unchecked(30_000 + n), member)));
    }

    #[test]
    fn any_number_of_nodes_can_join_from_one_address() {
        let admitted = Admitted::default();
        let mut limits = UnknownPeerLimits::new(Admitted::clone(&admitted));
        for number in 0..=STRANGERS_MAX {
            let connection = ConnectionId::new_unchecked(number);
            let peer = key();
            assert!(limits.handle_established_inbound_connection(connection, peer, &from(0), &from(1)).is_ok());
            admitted.write().unwrap().certified.insert(node_of(&peer).unwrap().0);
        }
    }
}
