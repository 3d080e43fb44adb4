//! The configuration of a tunnel, and the control messages of `shoal-tunnel`.

use crate::key::{PublicKey, SecretKey};
use container::overlay::Slot;
use ipnet::Ipv4Net;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::SocketAddrV4;

/// The version of [`Request`].
pub(crate) const VERSION: u32 = 1;
/// The name of the control socket in the tunnel's folder.
pub(crate) const SOCKET: &str = "tunnel.sock";
/// The interval of keep-alive packets in seconds. Most NAT devices forget a flow after 30 or more.
pub(crate) const KEEPALIVE_SECONDS: u16 = 25;

/// The desired state of this node's tunnel.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Config {
    pub key: SecretKey,
    /// The subnet of this node's containers, from which its addresses are derived.
    pub subnet: Ipv4Net,
    /// The VXLAN network identifier of the mesh.
    pub vni: u32,
    /// The peers. No two may have the same subnet or key.
    pub peers: Vec<Peer>,
}

/// Another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Peer {
    pub key: PublicKey,
    /// The subnet of the peer's containers.
    pub subnet: Ipv4Net,
    /// The address to send to while the tunnel knows none. WireGuard replaces it with the source of
    /// each authentic packet.
    pub endpoint: Option<SocketAddrV4>,
    /// True if `endpoint` must replace the address that the tunnel knows.
    pub is_redirected: bool,
    /// True if a NAT device or a firewall on the way may forget an idle flow.
    pub needs_keepalive: bool,
}

/// The address to which the tunnel currently sends, for each peer that has one.
pub type Endpoints = BTreeMap<Slot, SocketAddrV4>;

impl Peer {
    /// Returns the endpoint to use if the tunnel has `known`.
    pub(crate) fn endpoint(&self, known: Option<SocketAddrV4>) -> Option<SocketAddrV4> {
        self.endpoint.filter(|_| self.is_redirected).or(known).or(self.endpoint)
    }
}

/// One line of JSON on the control socket. The answer is [`Endpoints`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Request {
    pub(crate) version: u32,
    pub(crate) config: Config,
}
