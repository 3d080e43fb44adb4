//! Counts requests, bytes and errors.

use ingress::{Route, Snapshot};

/// The counters of the process that belong to no route.
#[derive(Debug, Default)]
pub(crate) struct Totals {
    /// Client connections that are open now.
    pub(crate) connections_open: std::sync::atomic::AtomicU64,
    pub(crate) connections_accepted: std::sync::atomic::AtomicU64,
    pub(crate) handshakes_failed: std::sync::atomic::AtomicU64,
}

/// The counters of one route and its backends, shared by all workers.
#[derive(Debug)]
pub(crate) struct RouteStats {}

impl RouteStats {
    /// Creates the counters, or continues those of the route's `previous` version.
    pub(crate) fn new(_route: &Route, _snapshot: &Snapshot, _previous: Option<&Self>) -> Self {
        Self {}
    }
}
