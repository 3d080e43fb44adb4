//! Runs the middlewares of a route.

use ingress::{Route, Snapshot};

/// The compiled middlewares of one route, shared by all workers.
#[derive(Debug)]
pub(crate) struct Chain {}

impl Chain {
    /// Compiles the middlewares, and takes over the state of the route's `previous` chain.
    pub(crate) fn new(_route: &Route, _snapshot: &Snapshot, _previous: Option<&Self>) -> Self {
        Self {}
    }
}
