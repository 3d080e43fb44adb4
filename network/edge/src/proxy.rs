//! Takes a request from its route through the middlewares to a backend.

pub(crate) mod routing;

use crate::access_log::AccessLog;
use crate::clients::Clients;
use crate::config::{ActiveRoute, Config};
use crate::forwarded::{self, Origin, X_REQUEST_ID};
use crate::message::{Client, Handler, Request, Response, Timeouts};
use crate::middleware::{Context, Pending};
use crate::pace::Pace;
use crate::record::{Record, Recorder};
use crate::stats::Totals;
use crate::upstream::Connections;
use http::header::HOST;
use http::{StatusCode, Version};
use routes::expression::Work;
use routes::upstream::Protocol;
use routing::Verdict;
use serve::limiter::Party;
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

/// The state of one worker thread.
#[derive(Debug)]
pub(crate) struct Proxy {
    config: RefCell<Arc<Config>>,
    connections: Connections,
    pace: Rc<Pace>,
    /// The TCP connections of clients.
    pub(crate) clients: Rc<Clients>,
    pub(crate) totals: Arc<Totals>,
    pub(crate) recorder: Rc<Recorder>,
    pub(crate) closing: Cell<bool>,
}

impl Proxy {
    /// Creates the state. The caller is inside the worker's runtime.
    pub(crate) fn new(config: Arc<Config>, totals: Arc<Totals>, log: Arc<AccessLog>) -> Rc<Self> {
        let config = RefCell::new(config);
        let recorder = Recorder::new(totals.clone(), &log);
        Rc::new(Self {
            config,
            connections: Connections::default(),
            pace: Rc::default(),
            clients: Rc::default(),
            totals,
            recorder,
            closing: Cell::new(false),
        })
    }

    pub(crate) fn config(&self) -> Arc<Config> {
        self.config.borrow().clone()
    }

    /// Serves new requests from `config`.
    pub(crate) fn reconfigure(&self, config: Arc<Config>) {
        self.connections.retain(config.pools(), &config.snapshot.routes);
        self.config.replace(config);
    }

    /// Returns the party whose rules the request is matched against.
    fn party_of(&self, request: &Request) -> Party {
        let config = self.config.borrow();
        let position = config.table.first_for(&routing::host_name(&request.head));
        position
            .and_then(|position| config.routes.get(position))
            .map_or(Party::Operators, |active| active.party.clone())
    }

    /// Finds the route for a request that has exhausted its trial.
    async fn decide_in_turn(&self, request: &mut Request, origin: &Origin) -> Verdict {
        let party = self.party_of(request);
        let work = Work::default();
        let task = async { routing::decide(&self.config(), request, origin, &work) };
        let verdict = self.pace.run(&party, &work, task).await;
        verdict.unwrap_or_else(|| Verdict::Answer(None, Box::new(Response::status(StatusCode::TOO_MANY_REQUESTS))))
    }

    /// Starts the record. Also returns true if it has added the forwarding headers.
    fn begin(&self, request: &mut Request) -> (Origin, Box<Record>, bool) {
        let config = self.config.borrow();
        let settings = &config.snapshot.settings;
        let peer = request.client.peer.ip();
        let is_early =
            config.rules_test_forwarding || settings.trusted_proxies.iter().any(|network| network.contains(&peer));
        let origin = if is_early {
            forwarded::apply(&mut request.head, &request.client, &settings.trusted_proxies)
        } else {
            forwarded::remove(&mut request.head.headers);
            Origin::direct(&request.client)
        };
        let record = self.recorder.begin(settings.access_log, request, origin.address);
        (origin, record, is_early)
    }

    /// Adds the forwarding headers, starts the record and finds the route.
    async fn admit(&self, request: &mut Request) -> (Origin, Box<Record>, Verdict) {
        // A proxy in front may send the requests of several users over one connection.
        let is_login = crate::login::binds_user(&request.head)
            && !forwarded::is_relayed(
                &request.head,
                &request.client,
                &self.config.borrow().snapshot.settings.trusted_proxies,
            );
        let (origin, mut record, mut is_early) = self.begin(request);
        let work = Work::trial();
        let mut verdict = self.pace.measure(
            &work,
            request,
            |request| self.party_of(request),
            |request| routing::decide(&self.config.borrow(), request, &origin, &work),
        );
        if work.is_exhausted() {
            // A rule that arrives during the wait may test these headers.
            if !std::mem::replace(&mut is_early, true) {
                forwarded::insert(&mut request.head.headers, &request.client);
            }
            verdict = Box::pin(self.decide_in_turn(request, &origin)).await;
        }
        let config = self.config.borrow();
        if !is_early
            && let Verdict::Pass(active) = &verdict
            && is_direct(active)
            && let Some(host) = request.head.headers.get(HOST)
        {
            let (lines, id) = forwarded::lines(&request.client, host.as_bytes());
            record.request_id(&lines[id]);
            request.lines = lines;
        } else {
            if !is_early {
                forwarded::insert(&mut request.head.headers, &request.client);
            }
            if let Some(id) = request.head.headers.get(X_REQUEST_ID) {
                record.request_id(id.as_bytes());
            }
        }
        if let Verdict::Pass(active) | Verdict::Answer(Some(active), _) = &verdict {
            record.route(&active.stats);
        }
        if is_login
            && let Verdict::Pass(active) = &verdict
            && active.route.upstream.ntlm
        {
            request.client.login.begin(&active.route.name);
        }
        let mut is_refused = false;
        if let Verdict::Pass(active) = &verdict
            && !config.snapshot.projects.is_empty()
        {
            record.share = self.totals.streams.admit_request(&config.snapshot, origin.address, &active.party);
            is_refused = record.share.is_none();
        }
        if matches!(verdict, Verdict::Pass(_)) && matches!(request.head.version, Version::HTTP_2 | Version::HTTP_3) {
            let connections = usize::try_from(self.totals.connections_open.load(Relaxed)).unwrap_or(usize::MAX);
            if let Some(percent) = self.totals.streams.excess_percent(&config.snapshot, origin.address, connections) {
                self.clients.close_unused(percent);
            }
            record.stream = self.totals.streams.admit(&config.snapshot, origin.address, connections);
            is_refused |= record.stream.is_none();
        }
        if is_refused {
            record.attempts.error = Some("the client or the project has too many open requests");
            let refusal = Box::new(Response::status(StatusCode::TOO_MANY_REQUESTS));
            return (origin, record, Verdict::Answer(None, refusal));
        }
        (origin, record, verdict)
    }

    /// Passes a request through the route's middlewares to a backend, and the response back.
    async fn run_chain(
        &self,
        active: &ActiveRoute,
        request: &mut Request,
        origin: &Origin,
        record: &mut Record,
    ) -> Box<Response> {
        let client = request.client.clone();
        let work = Work::trial();
        let has_projects = !self.config.borrow().snapshot.projects.is_empty();
        let context = Context {
            is_of_project: active.project.is_some(),
            work: &work,
            pace: &self.pace,
            party: has_projects.then_some(&active.party),
            client: &client,
            origin,
            limits: &active.route.limits,
            connections: &self.connections,
            user: Cell::new(None),
        };
        let mut pending = Pending::default();
        let answer = self.pace.run(&active.party, &work, active.chain.enter(request, &context, &mut pending)).await;
        let answer = answer.unwrap_or_else(|| Some(Box::new(Response::status(StatusCode::TOO_MANY_REQUESTS))));
        if let Some(user) = context.user.take() {
            record.user(&String::from_utf8_lossy(user.as_bytes()));
        }
        let mut response = match answer {
            Some(answer) => answer,
            None => {
                self.connections
                    .forward(&active.route, active.project.as_deref(), &active.balancer, request, &mut record.attempts)
                    .await
            }
        };
        pending.leave(&mut response, &context).await;
        response
    }
}

/// Returns true if only the HTTP/1.1 encoder reads the headers of the route's requests.
fn is_direct(active: &ActiveRoute) -> bool {
    active.chain.is_empty() && active.route.upstream.protocol == Protocol::Http
}

impl Handler for Proxy {
    async fn handle(&self, request: &mut Request) -> Box<Response> {
        let (origin, mut record, verdict) = self.admit(request).await;
        let tls_port = request.client.tls.as_ref().map(|_| request.client.port);
        let mut response = match verdict {
            Verdict::Answer(_, response) => {
                if response.head.status == StatusCode::SERVICE_UNAVAILABLE {
                    record.attempts.error = Some("the route has a fault");
                }
                response
            }
            Verdict::Pass(active) if active.chain.is_empty() => {
                self.connections
                    .forward(&active.route, active.project.as_deref(), &active.balancer, request, &mut record.attempts)
                    .await
            }
            Verdict::Pass(active) => Box::pin(self.run_chain(&active, request, &origin, &mut record)).await,
        };
        if let Some(alt_svc) = tls_port.and_then(|port| self.config.borrow().alt_svc(port).cloned()) {
            response.head.headers.entry(http::header::ALT_SVC).or_insert(alt_svc);
        }
        record.finish(&mut response);
        response
    }

    fn refused(&self, client: &Rc<Client>, status: StatusCode) {
        self.recorder.refused(self.config.borrow().snapshot.settings.access_log, client, status);
    }

    fn timeouts(&self) -> Timeouts {
        Timeouts::from(&self.config.borrow().snapshot.settings)
    }

    fn is_closing(&self) -> bool {
        self.closing.get()
    }
}
