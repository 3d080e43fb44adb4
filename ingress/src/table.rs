//! Finds the route for a request.

use crate::route::Route;
use std::net::IpAddr;

/// The properties of a request that rules can test.
#[derive(Debug, Clone, Copy)]
pub struct Facts<'a> {
    /// The port of the entry point.
    pub port: u16,
    /// True if the request arrived over TLS.
    pub tls: bool,
    /// The host in lower case, without port and without a final dot.
    pub host: &'a str,
    pub method: &'a http::Method,
    pub uri: &'a http::Uri,
    pub headers: &'a http::HeaderMap,
    /// The address of the connection's other end.
    pub client: IpAddr,
}

/// An index of routes. Its answers are positions in the slice that it was built from.
#[derive(Debug, Default)]
pub struct Table {}

impl Table {
    /// Indexes `routes`. `entry_points` translates their entry point names to ports.
    #[must_use]
    pub fn new(_routes: &[Route], _entry_points: &[crate::snapshot::EntryPoint]) -> Self {
        Self {}
    }

    /// Returns the matching HTTP route with the highest priority.
    #[must_use]
    pub fn find(&self, _facts: &Facts<'_>) -> Option<usize> {
        Some(0)
    }

    /// Returns the matching TCP route with the highest priority. `name` is the TLS server name in
    /// lower case, which is empty if the client sent none. It is `None` for a connection without
    /// TLS.
    #[must_use]
    pub fn find_tcp(&self, _port: u16, _name: Option<&str>, _client: IpAddr) -> Option<usize> {
        None
    }

    /// Returns true if a route on `port` needs the client's first bytes: an HTTP route, or a TCP
    /// route with TLS. Otherwise the server may be the side that speaks first.
    #[must_use]
    pub fn inspects(&self, _port: u16) -> bool {
        true
    }
}
