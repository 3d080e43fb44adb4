//! Takes a request from its route through the middlewares to a backend.

use crate::access_log::AccessLog;
use crate::config::Config;
use crate::message::{Client, Handler, Request, Response, Timeouts};
use crate::stats::Totals;
use crate::upstream::{Attempts, Connections};
use http::StatusCode;
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;

/// The state of one worker thread.
#[derive(Debug)]
pub(crate) struct Proxy {
    config: RefCell<Arc<Config>>,
    connections: Connections,
    pub(crate) totals: Arc<Totals>,
    log: Arc<AccessLog>,
    pub(crate) closing: Cell<bool>,
}

impl Proxy {
    /// Creates the state. The caller is inside the worker's `LocalSet`.
    pub(crate) fn new(config: Arc<Config>, totals: Arc<Totals>, log: Arc<AccessLog>) -> Rc<Self> {
        let config = RefCell::new(config);
        Rc::new(Self { config, connections: Connections::default(), totals, log, closing: Cell::new(false) })
    }

    pub(crate) fn config(&self) -> Arc<Config> {
        self.config.borrow().clone()
    }

    /// Serves new requests from `config`.
    pub(crate) fn reconfigure(&self, config: Arc<Config>) {
        self.connections.retain(&config.snapshot);
        self.config.replace(config);
    }
}

impl Handler for Proxy {
    async fn handle(&self, request: Request) -> Response {
        let Some(active) = self.config().routes.first().cloned() else {
            return Response::status(StatusCode::NOT_FOUND);
        };
        self.connections.forward(&active.route, &active.balancer, request, &mut Attempts::default()).await
    }

    fn refused(&self, _client: &Rc<Client>, _status: StatusCode) {}

    fn timeouts(&self) -> Timeouts {
        Timeouts::from(&self.config.borrow().snapshot.settings)
    }

    fn is_closing(&self) -> bool {
        self.closing.get()
    }
}
