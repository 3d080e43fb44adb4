//! Chooses the backend for a request.
//!
//! The decisions are in `state`, which takes the time and a random seed as arguments. This file
//! adds the clock, the lock and the queue of waiting requests.

mod algorithm;
mod breaker;
mod hash;
mod member;
mod state;
mod sticky;
#[cfg(test)]
mod tests;

pub(crate) use member::Outcome;
pub(crate) use state::{ATTEMPTS_MAX, Unavailable};

use crate::message::Client;
use crate::{demand, forwarded};
use http::request::Parts;
use kernel::sync::locked;
use routes::demand::ServiceDemand;
use routes::snapshot::Backend;
use routes::upstream::{Algorithm, Endpoint, HashKey};
use routes::{Route, Snapshot};
use state::{Choice, Demand, State, WAKE_AGAIN};
use std::collections::VecDeque;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::oneshot;

/// The default length of the queue. Each waiting request holds its header and a connection.
const QUEUE_LENGTH: u32 = 1_000;
/// The default wait in the queue. Most clients give up soon after.
const QUEUE_MS: u64 = 10_000;
/// The default wait for a sleeping service. It covers the start of a slow program.
const HOLD_MS: u64 = 30_000;

/// The backends of one route and their state, shared by all workers.
#[derive(Debug)]
pub(crate) struct Balancer {
    route: Route,
    cookie_name: Option<String>,
    shared: Arc<Mutex<Shared>>,
}

/// One request's use of a backend. It counts as open until it is dropped.
#[derive(Debug)]
pub(crate) struct Lease {
    choice: Choice,
    shared: Arc<Mutex<Shared>>,
}

/// The state of a balancer at one moment, for the statistics.
#[derive(Debug)]
pub(crate) struct View {
    pub(crate) backends: Vec<BackendView>,
    pub(crate) queued: usize,
    pub(crate) circuit_open: bool,
}

/// The state of one backend at one moment.
#[derive(Debug)]
pub(crate) struct BackendView {
    pub(crate) endpoint: Endpoint,
    pub(crate) backend: Arc<Backend>,
    /// The requests that are open now.
    pub(crate) open: u32,
    pub(crate) ejected: bool,
}

impl Balancer {
    /// Builds the balancer, and takes over the state of the route's `previous` one. Requests that
    /// still use `previous` see the new backends from now on.
    pub(crate) fn new(route: &Route, snapshot: &Snapshot, previous: Option<&Self>) -> Self {
        let shared = match previous.filter(|previous| previous.may_follow(route)) {
            Some(previous) => previous.shared.clone(),
            None => {
                Arc::new(Mutex::new(Shared { state: State::new(rand::random()), queue: VecDeque::new(), ticket: 0 }))
            }
        };
        let mut guard = locked(&shared);
        guard.state.update(Instant::now(), route, snapshot);
        guard.serve_queue();
        drop(guard);
        let cookie_name = route.upstream.balancing.sticky.as_ref().map(|sticky| sticky::name(&route.name, sticky));
        Self { route: route.clone(), cookie_name, shared }
    }

    /// Chooses a backend that is not in `tried`. `head` is `None` for a TCP route.
    pub(crate) async fn pick(
        &self,
        client: &Client,
        head: Option<&Parts>,
        tried: &[SocketAddr],
    ) -> Result<Lease, Unavailable> {
        let demand = self.demand(client, head);
        let now = Instant::now();
        let (waiting, reason) = {
            let mut shared = locked(&self.shared);
            demand::wake(shared.state.due_wakes(now));
            match shared.state.admit(now, demand, tried) {
                Ok(choice) => return Ok(self.lease(choice)),
                Err(reason @ Unavailable::QueueFull) => (self.enqueue(&mut shared, demand, tried), reason),
                // The new replica may get the address of one that was tried.
                Err(reason @ Unavailable::Asleep) => (self.enqueue(&mut shared, demand, &[]), reason),
                Err(reason) => return Err(reason),
            }
        };
        Box::pin(self.wait(waiting.ok_or(reason)?, reason)).await
    }

    /// Adds this route's part to the demand for `service`.
    pub(crate) fn add_demand(&self, service: &str, demand: &mut ServiceDemand) {
        let shared = locked(&self.shared);
        shared.state.add_demand(service, shared.queue.len(), demand);
    }

    /// Returns the backend that this request would get now, and the reason. It changes no state.
    pub(crate) fn preview(
        &self,
        client: &Client,
        head: Option<&Parts>,
    ) -> Result<(Arc<Backend>, &'static str), Unavailable> {
        let mut state = locked(&self.shared).state.clone();
        state.admit(Instant::now(), self.demand(client, head), &[]).map(|choice| (choice.backend, choice.reason))
    }

    /// Returns the current state.
    pub(crate) fn view(&self) -> View {
        let shared = locked(&self.shared);
        let now = Instant::now();
        let backends = shared.state.members().map(|(endpoint, member)| BackendView {
            endpoint: endpoint.clone(),
            backend: member.backend.clone(),
            open: member.open,
            ejected: member.is_ejected(now),
        });
        View { backends: backends.collect(), queued: shared.queue.len(), circuit_open: shared.state.is_circuit_open() }
    }

    /// Returns true if requests that passed this version of the route may go to the backends of
    /// `next`. They must not reach a new service past that service's own rule and middlewares.
    fn may_follow(&self, next: &Route) -> bool {
        let is_known = |endpoint: &Endpoint| self.route.targets.iter().any(|target| target.endpoint == *endpoint);
        next.targets.iter().all(|target| is_known(&target.endpoint))
            || *next == Route { targets: next.targets.clone(), ..self.route.clone() }
    }

    fn demand(&self, client: &Client, head: Option<&Parts>) -> Demand {
        let key = match &self.route.upstream.balancing.algorithm {
            Algorithm::Hash(key) => hash_key(key, client, head),
            Algorithm::RoundRobin | Algorithm::LeastConn | Algorithm::Latency => None,
        };
        let cookie = self.cookie_name.as_ref().zip(head).and_then(|(name, head)| sticky::find(&head.headers, name));
        let login = client
            .login
            .binding(&self.route.name)
            .and_then(|binding| locked(&self.shared).state.pin_of(binding.backend?));
        Demand { key, pin: login.or_else(|| cookie.and_then(sticky::Pin::parse)) }
    }

    fn lease(&self, choice: Choice) -> Lease {
        Lease { choice, shared: self.shared.clone() }
    }

    #[cold]
    fn enqueue(&self, shared: &mut Shared, demand: Demand, tried: &[SocketAddr]) -> Option<Waiting<'_>> {
        if shared.queue.len() >= self.route.upstream.balancing.queue_length.unwrap_or(QUEUE_LENGTH) as usize {
            return None;
        }
        let (sender, receiver) = oneshot::channel();
        shared.ticket += 1;
        shared.queue.push_back(Waiter { ticket: shared.ticket, demand, tried: tried.to_vec(), sender });
        Some(Waiting { shared: &self.shared, ticket: shared.ticket, receiver })
    }

    /// Waits for a place at a backend. `reason` is the cause of the wait, and the error after it.
    async fn wait(&self, mut waiting: Waiting<'_>, reason: Unavailable) -> Result<Lease, Unavailable> {
        let default_ms = if reason == Unavailable::Asleep { HOLD_MS } else { QUEUE_MS };
        let limit = Duration::from_millis(self.route.upstream.balancing.queue_ms.unwrap_or(default_ms));
        let answer = async {
            loop {
                if let Ok(answer) = tokio::time::timeout(WAKE_AGAIN, &mut waiting.receiver).await {
                    return answer;
                }
                demand::wake(locked(&self.shared).state.due_wakes(Instant::now()));
            }
        };
        match tokio::time::timeout(limit, answer).await {
            Ok(Ok(answer)) => answer.map(|choice| self.lease(choice)),
            Ok(Err(_)) | Err(_) => Err(reason),
        }
    }
}

impl Lease {
    pub(crate) fn backend(&self) -> &Arc<Backend> {
        &self.choice.backend
    }

    /// Feeds the result of the attempt into latency, ejection and the circuit breaker.
    pub(crate) fn report(&self, outcome: Outcome) {
        let now = Instant::now();
        locked(&self.shared).state.report(now, &self.choice, outcome);
    }

    /// Adds the sticky cookie to a response, if the route has one and the client needs it.
    pub(crate) fn add_cookie(&self, headers: &mut http::HeaderMap) {
        if let Some(cookie) = &self.choice.cookie {
            // A full map only costs the client its cookie.
            let _ = headers.try_append(http::header::SET_COOKIE, cookie.clone());
        }
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        locked(&self.shared).release(&self.choice);
    }
}

#[derive(Debug)]
struct Shared {
    state: State,
    /// Ordered by ticket, which is the order of arrival.
    queue: VecDeque<Waiter>,
    ticket: u64,
}

/// A request in the queue.
#[derive(Debug)]
struct Waiter {
    ticket: u64,
    demand: Demand,
    tried: Vec<SocketAddr>,
    sender: oneshot::Sender<Result<Choice, Unavailable>>,
}

impl Shared {
    fn release(&mut self, choice: &Choice) {
        self.state.release(choice);
        if !self.queue.is_empty() {
            self.serve_queue();
        }
    }

    /// Gives free places to the oldest requests that can use them.
    fn serve_queue(&mut self) {
        let mut position = 0;
        while let Some(waiter) = self.queue.get(position) {
            let answer = self.state.choose(Instant::now(), waiter.demand, &waiter.tried);
            if matches!(answer, Err(Unavailable::QueueFull | Unavailable::Asleep)) {
                if !self.state.has_free_place() {
                    return;
                }
                position += 1;
            } else if let Some(waiter) = self.queue.remove(position)
                && let Err(Ok(choice)) = waiter.sender.send(answer)
            {
                self.state.release(&choice);
            }
        }
    }
}

/// The waiting side of a [`Waiter`]. Dropping it leaves the queue and returns an unused place.
struct Waiting<'a> {
    shared: &'a Mutex<Shared>,
    ticket: u64,
    receiver: oneshot::Receiver<Result<Choice, Unavailable>>,
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        let mut shared = locked(self.shared);
        if let Ok(position) = shared.queue.binary_search_by_key(&self.ticket, |waiter| waiter.ticket) {
            shared.queue.remove(position);
        } else if let Ok(Ok(choice)) = self.receiver.try_recv() {
            shared.release(&choice);
        }
    }
}

/// Hashes the part of the request that `key` names. Returns `None` if the request lacks it.
fn hash_key(key: &HashKey, client: &Client, head: Option<&Parts>) -> Option<u64> {
    Some(match key {
        HashKey::Address => match head.map_or_else(|| client.peer.ip(), |head| forwarded::client_address(client, head))
        {
            IpAddr::V4(address) => hash::of(&address.octets()),
            IpAddr::V6(address) => hash::of(&address.octets()),
        },
        HashKey::Path => hash::of(head?.uri.path().as_bytes()),
        HashKey::Header(name) => hash::of(head?.headers.get(name.as_str())?.as_bytes()),
        HashKey::Cookie(name) => hash::of(sticky::find(&head?.headers, name)?),
    })
}
