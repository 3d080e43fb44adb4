//! Passes the queries for `*.consul` to the node, which has the catalog.
//!
//! The node names a loopback port in a file that all resolvers read. The file outlasts the node
//! process, so that such queries fail while it is down and do not go to the upstream servers. The
//! resolver appends the client's address to each query, and relays the reply unchanged.

use crate::host::Networks;
use crate::{Error, Step};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

/// The file in `run/networks` that holds the port as text. Its name has the format's version.
const FILE: &str = "consul-1.port";
const SUFFIX: &str = ".consul";

impl Networks {
    /// Sends the containers' queries for `*.consul` to a port of 127.0.0.1, over UDP and TCP. With
    /// `None`, they go to the upstream servers like others.
    pub fn delegate_consul(&self, port: Option<u16>) -> Result<(), Error> {
        let path = self.run.join(FILE);
        let write = |port: u16| {
            std::fs::create_dir_all(&self.run)?;
            super::share(&self.run, &path, port.to_string().as_bytes())
        };
        port.map_or_else(|| kernel::file::remove(&path), write).step(|| format!("write {}", path.display()))
    }
}

/// Returns the node's server if it is responsible for `name`. A resolver runs in `run/networks`.
pub(super) fn server(name: &str) -> Option<SocketAddr> {
    name.strip_suffix(SUFFIX)?;
    Some((Ipv4Addr::LOCALHOST, std::fs::read_to_string(FILE).ok()?.parse().ok()?).into())
}

/// Appends the address of the container that asks. `None` stands for the host.
pub(super) fn wrap(message: &[u8], container: Option<IpAddr>) -> Vec<u8> {
    let address = match container {
        Some(IpAddr::V4(address)) => address.to_ipv6_mapped(),
        Some(IpAddr::V6(address)) => address,
        None => Ipv6Addr::UNSPECIFIED,
    };
    [message, &address.octets()].concat()
}

/// Splits a resolver's message into the query and the address of the container that has sent it.
pub fn unwrap(wrapped: &[u8]) -> Option<(&[u8], Option<IpAddr>)> {
    let (message, address) = wrapped.split_last_chunk::<16>()?;
    Some((message, Some(IpAddr::from(*address).to_canonical()).filter(|address| !address.is_unspecified())))
}
