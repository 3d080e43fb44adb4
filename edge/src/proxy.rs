//! Takes a request from its route through the middlewares to a backend.

mod routing;

use crate::access_log::AccessLog;
use crate::config::{ActiveRoute, Config};
use crate::forwarded::{self, Origin};
use crate::message::{Client, Handler, Request, Response, Timeouts};
use crate::middleware::{Context, Pending};
use crate::stats::Totals;
use crate::upstream::{Attempts, Connections};
use http::StatusCode;
use routing::Verdict;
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

    /// Adds the forwarding headers and finds the route.
    fn admit(&self, request: &mut Request) -> (Origin, Verdict) {
        let config = self.config.borrow();
        let origin = forwarded::apply(&mut request.head, &request.client, &config.snapshot.settings.trusted_proxies);
        let verdict = routing::decide(&config, request, &origin);
        (origin, verdict)
    }

    /// Passes a request through the route's middlewares to a backend, and the response back.
    async fn run_chain(
        &self,
        active: &ActiveRoute,
        mut request: Request,
        origin: &Origin,
        attempts: &mut Attempts,
    ) -> Response {
        let client = request.client.clone();
        let context = Context { client: &client, origin, limits: &active.route.limits, connections: &self.connections };
        let mut pending = Pending::default();
        let mut response = match active.chain.enter(&mut request, &context, &mut pending).await {
            Some(answer) => answer,
            None => self.connections.forward(&active.route, &active.balancer, request, attempts).await,
        };
        pending.leave(&mut response, &context).await;
        response
    }
}

impl Handler for Proxy {
    async fn handle(&self, mut request: Request) -> Response {
        let (origin, verdict) = self.admit(&mut request);
        let mut attempts = Attempts::default();
        match verdict {
            Verdict::Answer(_active, response) => *response,
            Verdict::Pass(active) if active.chain.is_empty() => {
                self.connections.forward(&active.route, &active.balancer, request, &mut attempts).await
            }
            Verdict::Pass(active) => Box::pin(self.run_chain(&active, request, &origin, &mut attempts)).await,
        }
    }

    fn refused(&self, _client: &Rc<Client>, _status: StatusCode) {}

    fn timeouts(&self) -> Timeouts {
        Timeouts::from(&self.config.borrow().snapshot.settings)
    }

    fn is_closing(&self) -> bool {
        self.closing.get()
    }
}
