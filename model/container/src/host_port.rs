//! The address, number and protocol that a published port occupies on a host.

use crate::Protocol;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::net::{IpAddr, SocketAddr};

/// A port of a host, on one of its addresses or on all of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct HostPort {
    pub port: u16,
    pub protocol: Protocol,
    /// The host's address, or `None` for all addresses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<IpAddr>,
}

impl HostPort {
    /// Creates a port on all addresses of the host.
    #[must_use]
    pub fn any(port: u16, protocol: Protocol) -> Self {
        Self { port, protocol, address: None }
    }

    /// Returns true if a packet could be addressed to both ports. `0.0.0.0` and `::` count as all
    /// addresses.
    #[must_use]
    pub fn overlaps(&self, other: &Self) -> bool {
        let addresses = self.address.zip(other.address);
        let are_distinct = addresses.is_some_and(|(a, b)| a != b && !a.is_unspecified() && !b.is_unspecified());
        (self.port, self.protocol) == (other.port, other.protocol) && !are_distinct
    }
}

impl fmt::Display for HostPort {
    /// Writes `80/tcp` or `127.0.0.1:80/tcp`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.address {
            Some(address) => write!(f, "{}/{}", SocketAddr::new(address, self.port), self.protocol),
            None => write!(f, "{}/{}", self.port, self.protocol),
        }
    }
}
