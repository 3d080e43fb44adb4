//! The decisions of one route's balancer. Nothing here reads a clock or waits.

use super::breaker::Breaker;
use super::member::{Member, Outcome};
use super::sticky::Pin;
use super::{algorithm, hash};
use http::HeaderValue;
use routes::demand::ServiceDemand;
use routes::snapshot::Backend;
use routes::upstream::{Algorithm, Balancing, Endpoint, Target};
use routes::{Route, Snapshot};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The interval at which the node is told again of a request for a sleeping service. The node
/// process may have been down, or its write may have lost against another.
pub(super) const WAKE_AGAIN: Duration = Duration::from_millis(500);
/// The most backends that one request tries. Each choice compares all backends with those tried.
pub(crate) const ATTEMPTS_MAX: usize = 32;

/// The reason why a request gets no backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Unavailable {
    NoBackend,
    AllTried,
    /// The backends are at their request limit, and the queue is full or the wait was too long.
    QueueFull,
    CircuitOpen,
    /// The service sleeps, and the queue is full or no replica became ready in time.
    Asleep,
}

/// The properties of a request that influence the choice.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Demand {
    /// The hashed key, if the route balances by hash and the request has the key.
    pub(super) key: Option<u64>,
    pub(super) pin: Option<Pin>,
}

/// A place at a backend. It is taken until [`State::release`].
#[derive(Debug)]
pub(super) struct Choice {
    pub(super) backend: Arc<Backend>,
    /// The cookie that the client does not have yet.
    pub(super) cookie: Option<HeaderValue>,
    pub(super) reason: &'static str,
    member: u64,
    started: Instant,
    /// The circuit was open at the start.
    trial: bool,
    /// The number of backends that the request tried before.
    tried: usize,
}

#[derive(Debug, Clone)]
pub(super) struct State {
    settings: Balancing,
    groups: Vec<Group>,
    breaker: Option<Breaker>,
    seed: u64,
    last_id: u64,
    /// The removed backends that still have open requests.
    former: Vec<(Endpoint, Member)>,
    /// The time from which a request wakes the sleeping targets, if there are any.
    wake_at: Option<Instant>,
}

/// A target with its backends.
#[derive(Debug, Clone)]
struct Group {
    target: Target,
    /// The hash of the endpoint.
    token: u64,
    credit: i64,
    members: Vec<Member>,
    /// True if the target has no backend until a request wakes it.
    is_asleep: bool,
    /// The number of requests that the target has got.
    requests: u64,
}

impl State {
    /// Returns a state without backends. `seed` is the source of all its random choices.
    pub(super) fn new(seed: u64) -> Self {
        let settings = Balancing::default();
        Self { settings, groups: Vec::new(), breaker: None, seed, last_id: 0, former: Vec::new(), wake_at: None }
    }

    /// Applies a snapshot. Backends that keep their name and address keep their state.
    pub(super) fn update(&mut self, now: Instant, route: &Route, snapshot: &Snapshot) {
        self.settings = route.upstream.balancing.clone();
        let breaker = self.breaker.take().unwrap_or_else(|| Breaker::closed(now));
        self.breaker = self.settings.circuit_breaker.map(|_| breaker);
        let weights = self.weights();
        let mut old = std::mem::take(&mut self.groups);
        for target in &route.targets {
            let known = old.iter().position(|group| group.target.endpoint == target.endpoint);
            let (credit, requests, members) = known
                .map(|at| old.swap_remove(at))
                .map(|old| (old.credit, old.requests, old.members))
                .unwrap_or_default();
            let token = hash::of(target.endpoint.to_string().as_bytes());
            let mut members = self.merge(now, &target.endpoint, members, snapshot.backends(&target.endpoint));
            for member in &mut members {
                let pin = Pin { target: token, backend: member.token };
                member.cookie = self.settings.sticky.as_ref().and_then(|sticky| pin.set_cookie(&route.name, sticky));
                member.local = member.backend.node == snapshot.node;
            }
            let is_asleep = members.is_empty() && target.weight > 0 && snapshot.wakes(&target.endpoint);
            self.groups.push(Group { target: target.clone(), token, credit, members, is_asleep, requests });
        }
        self.wake_at = self.groups.iter().any(|group| group.is_asleep).then_some(now);
        // Credits that were earned under other weights would distort the new shares.
        if self.weights() != weights {
            for group in &mut self.groups {
                group.credit = 0;
                group.members.iter_mut().for_each(|member| member.credit = 0);
            }
        }
    }

    /// Chooses a backend for a request that has not waited, if the circuit breaker lets it pass.
    pub(super) fn admit(&mut self, now: Instant, demand: Demand, tried: &[SocketAddr]) -> Result<Choice, Unavailable> {
        if let Some((breaker, settings)) = self.breaker.as_mut().zip(self.settings.circuit_breaker)
            && tried.is_empty()
            && !breaker.admit(now, settings)
        {
            return Err(Unavailable::CircuitOpen);
        }
        self.choose(now, demand, tried)
    }

    /// Chooses a backend. [`Unavailable::QueueFull`] means that the request has to wait.
    pub(super) fn choose(&mut self, now: Instant, demand: Demand, tried: &[SocketAddr]) -> Result<Choice, Unavailable> {
        if tried.len() >= ATTEMPTS_MAX {
            return Err(Unavailable::AllTried);
        }
        let limit = self.limit();
        let pinned = demand.pin.and_then(|pin| self.pinned(now, pin, tried));
        let (group, position, reason) = match pinned {
            Some((group, position)) if self.groups[group].members[position].open < limit => {
                (group, position, "sticky cookie")
            }
            Some(_) => return Err(Unavailable::QueueFull),
            None => self.balance(now, demand, tried)?,
        };
        let trial = self.is_circuit_open();
        self.groups[group].requests += u64::from(tried.is_empty());
        let member = &mut self.groups[group].members[position];
        member.open += 1;
        let cookie = if pinned.is_some() { None } else { member.cookie.clone() };
        let backend = member.backend.clone();
        Ok(Choice { backend, cookie, reason, member: member.id, started: now, trial, tried: tried.len() })
    }

    pub(super) fn report(&mut self, now: Instant, choice: &Choice, outcome: Outcome) {
        let may_eject = self.may_eject(now, outcome);
        let measures = self.settings.algorithm == Algorithm::Latency;
        if let Some(member) = self.member(choice) {
            match outcome {
                Outcome::Answered(_) => member.record_answer(now),
                Outcome::Unreachable | Outcome::Failed => member.record_failure(now, may_eject),
            }
            if measures {
                member.record_latency(now, now.saturating_duration_since(choice.started), outcome.is_failure());
            }
        }
        // A refused connection is no failed request while another backend can take the request.
        let continues = outcome == Outcome::Unreachable && choice.tried + 1 < self.serving().take(ATTEMPTS_MAX).count();
        if let Some((breaker, settings)) = self.breaker.as_mut().zip(self.settings.circuit_breaker)
            && !continues
        {
            breaker.record(now, settings, choice.trial, outcome.is_failure());
        }
    }

    pub(super) fn release(&mut self, choice: &Choice) {
        if let Some(member) = self.member(choice) {
            member.open = member.open.saturating_sub(1);
        } else {
            self.former.retain_mut(|(_, member)| {
                member.open -= u32::from(member.id == choice.member);
                member.open > 0
            });
        }
    }

    /// Returns the sleeping services that a request must wake now.
    pub(super) fn due_wakes(&mut self, now: Instant) -> Vec<String> {
        if self.wake_at.is_none_or(|at| at > now) {
            return Vec::new();
        }
        self.wake_at = Some(now + WAKE_AGAIN);
        self.groups.iter().filter(|group| group.is_asleep).map(|group| group.target.endpoint.service.clone()).collect()
    }

    /// Adds this route's part to the demand for `service`. `queued` requests wait for a backend.
    pub(super) fn add_demand(&self, service: &str, queued: usize, demand: &mut ServiceDemand) {
        for group in self.groups.iter().filter(|group| group.target.endpoint.service == service) {
            demand.requests += group.requests;
            demand.open += queued as u64;
        }
        let all = self.members().chain(self.former.iter().map(|(endpoint, member)| (endpoint, member)));
        for (_, member) in all.filter(|(endpoint, _)| endpoint.service == service) {
            demand.open += u64::from(member.open);
            demand.addresses.insert(member.backend.address.ip());
        }
    }

    /// Returns the pin that leads to the backend at `address`, unless its target has the weight 0.
    pub(super) fn pin_of(&self, address: SocketAddr) -> Option<Pin> {
        self.groups.iter().filter(|group| group.target.weight > 0).find_map(|group| {
            let member = group.members.iter().find(|member| member.backend.address == address)?;
            Some(Pin { target: group.token, backend: member.token })
        })
    }

    pub(super) fn has_free_place(&self) -> bool {
        self.members().any(|(_, member)| member.open < self.limit())
    }

    pub(super) fn is_circuit_open(&self) -> bool {
        self.breaker.as_ref().is_some_and(Breaker::is_open)
    }

    pub(super) fn members(&self) -> impl Iterator<Item = (&Endpoint, &Member)> {
        self.groups.iter().flat_map(|group| group.members.iter().map(|member| (&group.target.endpoint, member)))
    }

    /// Returns the members for `backends`. The first backends of a target skip slow start.
    fn merge(&mut self, now: Instant, endpoint: &Endpoint, mut old: Vec<Member>, backends: &[Backend]) -> Vec<Member> {
        let warming_since = (!old.is_empty()).then_some(now);
        let member = |backend: &Backend| {
            let is_same = |old: &Member| old.backend.address == backend.address && old.backend.name == backend.name;
            let Some(position) = old.iter().position(is_same) else {
                self.last_id += 1;
                return Member::new(self.last_id, Arc::new(backend.clone()), warming_since);
            };
            let mut member = old.swap_remove(position);
            if *member.backend != *backend {
                member.backend = Arc::new(backend.clone());
            }
            member
        };
        let members = backends.iter().map(member).collect();
        self.former.extend(old.into_iter().filter(|member| member.open > 0).map(|member| (endpoint.clone(), member)));
        members
    }

    fn weights(&self) -> Vec<(u64, u32, u32)> {
        let weights = |group: &Group, member: &Member| (member.id, group.target.weight, member.backend.weight);
        self.groups.iter().flat_map(|group| group.members.iter().map(move |member| weights(group, member))).collect()
    }

    fn limit(&self) -> u32 {
        self.settings.max_requests.filter(|&limit| limit > 0).unwrap_or(u32::MAX)
    }

    fn member(&mut self, choice: &Choice) -> Option<&mut Member> {
        self.groups.iter_mut().flat_map(|group| &mut group.members).find(|member| member.id == choice.member)
    }

    /// Returns the members that take new clients.
    fn serving(&self) -> impl Iterator<Item = &Member> {
        let groups = self.groups.iter().filter(|group| group.target.weight > 0);
        groups.flat_map(|group| &group.members).filter(|member| member.backend.weight > 0)
    }

    /// One backend always stays. Failures that a request can provoke eject at most half of them.
    fn may_eject(&self, now: Instant, outcome: Outcome) -> bool {
        let remaining = || self.serving().filter(|member| !member.is_ejected(now)).count().saturating_sub(1);
        match outcome {
            Outcome::Answered(_) => false,
            Outcome::Unreachable => remaining() > 0,
            Outcome::Failed => 2 * remaining() >= self.serving().count(),
        }
    }

    /// Finds the backend that a cookie names, if it is usable. Its weight does not matter.
    fn pinned(&self, now: Instant, pin: Pin, tried: &[SocketAddr]) -> Option<(usize, usize)> {
        let group = self.groups.iter().position(|group| group.token == pin.target)?;
        let is_pinned = |member: &Member| {
            member.token == pin.backend && !member.is_ejected(now) && !tried.contains(&member.backend.address)
        };
        Some((group, self.groups[group].members.iter().position(is_pinned)?))
    }

    /// Chooses a target, and then one of its backends.
    fn balance(
        &mut self,
        now: Instant,
        demand: Demand,
        tried: &[SocketAddr],
    ) -> Result<(usize, usize, &'static str), Unavailable> {
        let is_untried = |member: &Member| !tried.contains(&member.backend.address);
        // Ejected backends are the last resort: a request tries them before it fails.
        let healthy = self.serving().any(|member| is_untried(member) && !member.is_ejected(now));
        if !healthy && !self.serving().any(is_untried) {
            if self.wake_at.is_some() && self.serving().next().is_none() {
                return Err(Unavailable::Asleep);
            }
            return Err(if tried.is_empty() { Unavailable::NoBackend } else { Unavailable::AllTried });
        }
        let limit = self.limit();
        let slow_start_ms = self.settings.slow_start_ms;
        let is_usable = |member: &Member| {
            member.backend.weight > 0
                && member.open < limit
                && is_untried(member)
                && !(healthy && member.is_ejected(now))
        };
        let group = self.choose_group(demand, is_usable).ok_or(Unavailable::QueueFull)?;
        let members = &mut self.groups[group].members;
        let local = self.settings.local_first && members.iter().any(|member| member.local && is_usable(member));
        let weight = |member: &Member| {
            if is_usable(member) && (member.local || !local) { member.weight(now, slow_start_ms) } else { 0 }
        };
        let (position, reason) = match (&self.settings.algorithm, demand.key) {
            (Algorithm::Hash(_), Some(key)) => (algorithm::bounded_hash(members, weight, key), "consistent hash"),
            (Algorithm::RoundRobin | Algorithm::Hash(_), _) => {
                (algorithm::round_robin(members, weight, |member| &mut member.credit), "round robin")
            }
            (Algorithm::LeastConn, _) => (algorithm::least_connections(members, weight), "least connections"),
            (Algorithm::Latency, _) => {
                (algorithm::two_choices(members, weight, now, &mut self.seed), "the faster of two random backends")
            }
        };
        Ok((group, position.ok_or(Unavailable::QueueFull)?, reason))
    }

    /// A client whose backend has gone stays with its target, unless that target has weight 0.
    fn choose_group(&mut self, demand: Demand, is_usable: impl Fn(&Member) -> bool) -> Option<usize> {
        let weight = |group: &Group| if group.members.iter().any(&is_usable) { group.target.weight.into() } else { 0 };
        let is_pinned = |group: &Group| demand.pin.is_some_and(|pin| pin.target == group.token) && weight(group) > 0;
        self.groups.iter().position(is_pinned).or_else(|| match demand.key {
            Some(key) => algorithm::rendezvous(self.groups.iter().map(|group| (group.token, weight(group))), key),
            None => algorithm::round_robin(&mut self.groups, weight, |group| &mut group.credit),
        })
    }
}
