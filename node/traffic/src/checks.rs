//! Runs the active checks of this node's instances and containers.
//!
//! A check comes from `x-mesh.ready` or from a route that leads to the service. Only the node of an
//! instance runs it. The scheduler writes the result into the instance's row, which all proxies,
//! published ports and rolling updates follow. A container of `compose up` has no row, so its
//! result only decides whether this node offers it as a backend.

mod probe;

use base::controller::{self, Controller};
use cluster::Handle;
use container::NetworkRef;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use hyper::header::{HeaderMap, HeaderName, HeaderValue};
use probe::Plan;
use routes::Route;
use routes::declared::Readiness;
use routes::middleware::Middleware;
use routes::route::{Source, TlsMode};
use routes::upstream::{Check, Protocol};
use scheduler::core::{Cluster, Event, NOT_CHECKED};
use serve::limiter::{Limiter, Party, Permit};
use service::{NodeId, Phase};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;
use tracing::info;

/// Maximum number of attempts at a time. Each holds a socket.
const ATTEMPTS_MAX: usize = 256;
/// The part of [`ATTEMPTS_MAX`] that projects cannot use.
const ATTEMPTS_RESERVED: usize = 32;
/// Maximum number of different checks of a project's replica.
const PLANS_MAX: usize = 128;
/// Longest pause after a failed attempt while an instance has never passed. A long interval would
/// otherwise delay every start.
const STARTING_INTERVAL: Duration = Duration::from_millis(500);
/// That pause grows by this much with each attempt, because a request may wait for the instance.
const STARTING_STEP: Duration = Duration::from_millis(10);
/// Longest time between two comparisons of the results with the instances' rows.
const COMPARE_EVERY: Duration = Duration::from_secs(2);

/// A running container or instance that may have checks.
#[derive(Debug, Clone)]
pub(crate) struct Subject {
    /// The id of the container or instance.
    pub(crate) id: String,
    /// The names by which routes may lead to it.
    pub(crate) names: Vec<String>,
    pub(crate) address: IpAddr,
    /// The check of `x-mesh.ready`.
    pub(crate) ready: Option<Check>,
    /// The party whose share the attempts use.
    pub(crate) party: Party,
}

/// A handle to the checks of this node; clones share it.
#[derive(Debug, Clone, Default)]
pub(crate) struct Checks {
    state: Arc<Mutex<State>>,
    wake: Arc<Notify>,
}

#[derive(Debug, Default)]
struct State {
    /// The checks that routes ask for, by the name of their target. `None` until routes are known.
    of_routes: Option<BTreeMap<String, Vec<Arc<Plan>>>>,
    /// The checks of each instance and of each container, by id.
    instances: BTreeMap<String, Vec<Run>>,
    containers: BTreeMap<String, Vec<Run>>,
    attempts: u64,
}

/// The progress of one check on one subject.
#[derive(Debug)]
struct Run {
    plan: Arc<Plan>,
    address: IpAddr,
    party: Party,
    /// The reason why the subject gets no traffic.
    failure: Option<String>,
    /// The numbers of passes and of failures in a row. One of them is 0.
    passes: u32,
    failures: u32,
    has_passed: bool,
    next: Next,
}

#[derive(Debug)]
enum Next {
    At(Instant),
    /// The attempt with this number is under way. Dropping the sender ends it.
    Attempt {
        number: u64,
        _running: oneshot::Sender<()>,
    },
    /// The subject has too many checks, so none runs.
    Never,
}

/// An attempt that may begin.
struct Attempt {
    number: u64,
    plan: Arc<Plan>,
    address: IpAddr,
    outdated: oneshot::Receiver<()>,
    _slot: Permit,
}

impl Attempt {
    /// Returns the number and the result, or `None` if the check was removed meanwhile.
    async fn run(self) -> Option<(u64, Result<(), String>)> {
        let Self { number, plan, address, outdated, _slot } = self;
        tokio::select! {
            result = probe::attempt(&plan, address) => Some((number, result)),
            _ = outdated => None,
        }
    }
}

impl Checks {
    /// Takes the current routes and local containers. Returns [`Self::failing`].
    pub(crate) fn update(&self, routes: &[Route], containers: &[Subject]) -> BTreeSet<String> {
        let mut state = self.state();
        // The containers that a starting node finds keep their traffic until a check fails.
        let is_first = state.of_routes.is_none();
        let of_routes = plans(routes);
        let mut before = std::mem::take(&mut state.containers);
        for subject in containers {
            let runs = before.remove(&subject.id);
            let failure = runs.as_deref().map_or_else(|| (!is_first).then_some(NOT_CHECKED), failure);
            let failure = failure.map(str::to_owned);
            state.containers.insert(subject.id.clone(), renew(runs, subject, &of_routes, failure.as_deref()));
        }
        state.of_routes = Some(of_routes);
        drop(state);
        self.wake();
        self.failing()
    }

    /// Returns the ids of the containers that must get no traffic.
    pub(crate) fn failing(&self) -> BTreeSet<String> {
        self.state().containers.iter().filter(|(_, runs)| failure(runs).is_some()).map(|(id, _)| id.clone()).collect()
    }

    /// Makes the task compare its results with the rows of this node's instances.
    pub(crate) fn wake(&self) {
        self.wake.notify_one();
    }

    /// Runs the checks for as long as the node runs. Calls `changed` when [`Self::failing`] may
    /// return other containers.
    pub(crate) async fn run(self, mut controller: Controller, handle: Handle, me: NodeId, changed: impl Fn()) {
        let mut attempts = FuturesUnordered::new();
        let slots = Limiter::new(ATTEMPTS_MAX, ATTEMPTS_RESERVED);
        let mut reported = BTreeSet::new();
        let mut compare_at = Instant::now();
        controller.next().await;
        loop {
            if compare_at <= Instant::now() {
                self.compare(&handle, &me, &mut reported).await;
                compare_at = Instant::now() + controller.activity().until_poll(COMPARE_EVERY);
            }
            let (due, next) = self.state().begin(Instant::now(), &slots);
            attempts.extend(due.into_iter().map(Attempt::run));
            let pause = next.map_or(compare_at, |next| next.min(compare_at)).duration_since(Instant::now());
            controller.done(Ok(controller::Next::Within(pause)));
            let mut outcome = None;
            let event = async {
                tokio::select! {
                    Some(ended) = attempts.next() => outcome = ended,
                    () = self.wake.notified() => compare_at = Instant::now(),
                }
            };
            controller.next_or(event).await;
            if outcome.is_some_and(|(number, result)| self.state().finish(number, result, Instant::now())) {
                compare_at = Instant::now();
                changed();
            }
        }
    }

    /// Adapts the checks to the running instances, and tells the scheduler each result that an
    /// instance's row lacks. `reported` is the scheduler's set of checked services.
    async fn compare(&self, handle: &Handle, me: &NodeId, reported: &mut BTreeSet<String>) {
        let me = me.clone();
        let checks = self.clone();
        let Some(instances) = handle.query(move |core, _| running(core, &me, &checks.state())).await else { return };
        let events = self.state().compare(instances, reported);
        for event in events {
            handle.event(event).await;
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("the lock is not poisoned")
    }
}

impl State {
    /// Takes each running instance with the failure in its row, and returns the scheduler's events.
    fn compare(&mut self, instances: Vec<(Subject, Option<String>)>, reported: &mut BTreeSet<String>) -> Vec<Event> {
        let Some(of_routes) = &self.of_routes else { return Vec::new() };
        let mut events = Vec::new();
        let mut before = std::mem::take(&mut self.instances);
        if !reported.iter().eq(of_routes.keys()) {
            *reported = of_routes.keys().cloned().collect();
            events.push(Event::CheckedServices(reported.clone()));
        }
        for (subject, in_row) in instances {
            let runs = renew(before.remove(&subject.id), &subject, of_routes, in_row.as_deref());
            if failure(&runs) != in_row.as_deref() {
                events.push(Event::Checked { id: subject.id.clone(), failure: failure(&runs).map(str::to_owned) });
            }
            self.instances.insert(subject.id, runs);
        }
        events
    }

    /// Begins the attempts that are due and get a slot. Also returns the time of the next one.
    fn begin(&mut self, now: Instant, slots: &Limiter) -> (Vec<Attempt>, Option<Instant>) {
        let runs = self.instances.values_mut().chain(self.containers.values_mut()).flatten();
        let mut waiting: Vec<(Instant, &mut Run)> =
            runs.filter_map(|run| if let Next::At(at) = run.next { Some((at, run)) } else { None }).collect();
        waiting.sort_by_key(|(at, _)| *at);
        let mut due = Vec::new();
        let mut busy = BTreeSet::new();
        for (at, run) in waiting {
            if at > now {
                return (due, Some(at));
            }
            if busy.contains(&run.party) {
                continue;
            }
            let Some(slot) = slots.try_acquire(&run.party) else {
                busy.insert(run.party.clone());
                continue;
            };
            self.attempts += 1;
            let number = self.attempts;
            let (running, outdated) = oneshot::channel();
            run.next = Next::Attempt { number, _running: running };
            due.push(Attempt { number, plan: Arc::clone(&run.plan), address: run.address, outdated, _slot: slot });
        }
        (due, None)
    }

    /// Records the result of an attempt. Returns true if the check's verdict changed.
    fn finish(&mut self, number: u64, result: Result<(), String>, now: Instant) -> bool {
        let instances = self.instances.iter_mut().map(|entry| (false, entry));
        for (is_container, (id, runs)) in instances.chain(self.containers.iter_mut().map(|entry| (true, entry))) {
            let is_attempted = |run: &&mut Run| matches!(run.next, Next::Attempt { number: own, .. } if own == number);
            let Some(run) = runs.iter_mut().find(is_attempted) else { continue };
            let before = run.failure.clone();
            run.record(result, now);
            if let (true, None, Some(cause)) = (is_container, &before, &run.failure) {
                info!(container = id, "the container gets no traffic: {cause}");
            }
            return before != run.failure;
        }
        false
    }
}

impl Run {
    fn record(&mut self, result: Result<(), String>, now: Instant) {
        let Check { interval_ms, success, failure, .. } = self.plan.check;
        let mut pause = Duration::from_millis(interval_ms);
        match result {
            Ok(()) => {
                (self.passes, self.failures) = (self.passes.saturating_add(1), 0);
                if self.passes >= success {
                    (self.failure, self.has_passed) = (None, true);
                }
            }
            Err(cause) => {
                (self.passes, self.failures) = (0, self.failures.saturating_add(1));
                if self.failures >= failure {
                    self.failure = Some(cause);
                }
                if !self.has_passed {
                    pause = pause.min(STARTING_INTERVAL).min(STARTING_STEP.saturating_mul(self.failures));
                }
            }
        }
        self.next = Next::At(now + pause);
    }
}

/// Returns the different checks of `routes`, by the name of their target.
fn plans(routes: &[Route]) -> BTreeMap<String, Vec<Arc<Plan>>> {
    let mut plans: BTreeMap<String, Vec<Arc<Plan>>> = BTreeMap::new();
    for route @ Route { upstream, targets, .. } in routes.iter().filter(|route| route.fault.is_none()) {
        let Some(check) = &upstream.check else { continue };
        for endpoint in targets.iter().map(|target| &target.endpoint) {
            // Another port of the instance may speak another protocol, so plain HTTP is assumed.
            let port = check.port.unwrap_or(endpoint.port);
            let (protocol, proxy_protocol, headers) = if port == endpoint.port {
                (upstream.protocol, upstream.proxy_protocol, client_headers(route))
            } else {
                (Protocol::Http, None, HeaderMap::new())
            };
            let plan = Plan { check: check.clone(), port, protocol, proxy_protocol, headers };
            let known = plans.entry(endpoint.service.clone()).or_default();
            if !known.iter().any(|other| **other == plan) {
                known.push(Arc::new(plan));
            }
        }
    }
    plans
}

/// Returns the headers that `route` gives to a client's request. A check from Traefik's labels
/// gets none, as in Traefik.
fn client_headers(route: &Route) -> HeaderMap {
    let mut headers = HeaderMap::new();
    if matches!(route.source, Source::Traefik(_)) {
        return headers;
    }
    let host = route.rule.hosts().into_iter().find(|host| !host.contains(['*', ':'])).unwrap_or_default();
    let scheme = if route.tls.mode == TlsMode::Off { "http" } else { "https" };
    let mut all = vec![("host", host.as_str()), ("x-forwarded-host", host.as_str()), ("x-forwarded-proto", scheme)];
    for middleware in &route.middlewares {
        if let Middleware::Headers(step) = middleware {
            all.extend(step.request.iter().map(|(name, value)| (name.as_str(), value.as_str())));
        }
    }
    all.extend(route.upstream.rewrite_host.then_some(("host", "")));
    for (name, value) in all {
        let (Ok(name), Ok(value)) = (HeaderName::try_from(name), HeaderValue::try_from(value)) else { continue };
        if value.is_empty() {
            headers.remove(name);
        } else {
            headers.insert(name, value);
        }
    }
    // The proxy does not pass on these either.
    for name in ["connection", "content-length", "keep-alive", "te", "transfer-encoding", "upgrade"] {
        headers.remove(name);
    }
    headers
}

/// Returns one run for each distinct check of `subject`. Runs of `before` continue, and new ones
/// start with `failure`.
fn renew(
    before: Option<Vec<Run>>,
    subject: &Subject,
    of_routes: &BTreeMap<String, Vec<Arc<Plan>>>,
    failure: Option<&str>,
) -> Vec<Run> {
    let Subject { id: _, names, address, ready, party } = subject;
    let own = ready.as_ref().and_then(|check| {
        Some(Arc::new(Plan {
            check: check.clone(),
            port: check.port?,
            protocol: Protocol::Http,
            proxy_protocol: None,
            headers: HeaderMap::new(),
        }))
    });
    let new = |plan: &Arc<Plan>, failure: Option<&str>, next| Run {
        plan: Arc::clone(plan),
        address: *address,
        party: party.clone(),
        failure: failure.map(str::to_owned),
        passes: 0,
        failures: 0,
        has_passed: failure.is_none(),
        next,
    };
    let plans = || own.iter().chain(names.iter().filter_map(|name| of_routes.get(name)).flatten());
    if let Some(excess) = plans().nth(PLANS_MAX).filter(|_| *party != Party::Operators) {
        let failure = format!("the service has over {PLANS_MAX} different checks; remove those of some routes");
        return vec![new(excess, Some(&failure), Next::Never)];
    }
    let mut before = before.unwrap_or_default();
    before.retain(|run| !matches!(run.next, Next::Never));
    let mut runs = Vec::<Run>::new();
    for plan in plans() {
        let is_same = |run: &Run| run.plan == *plan && run.address == *address;
        if let Some(index) = before.iter().position(is_same) {
            runs.push(before.swap_remove(index));
        } else if !runs.iter().any(is_same) {
            runs.push(new(plan, failure, Next::At(Instant::now())));
        }
    }
    runs
}

fn failure(runs: &[Run]) -> Option<&str> {
    runs.iter().find_map(|run| run.failure.as_deref())
}

/// Returns the running instances of the node `me` that have a check or a failure, each with the
/// failure in its row.
fn running(cluster: &Cluster, me: &NodeId, state: &State) -> Vec<(Subject, Option<String>)> {
    let rows = cluster.instances().filter(|row| row.node == *me && row.phase == Phase::Running);
    let is_routed = |service| state.of_routes.as_ref().is_some_and(|plans| plans.contains_key(service));
    let rows = rows.filter(|row| row.ready.is_some() || row.unready.is_some() || is_routed(&row.service));
    // The check of a replica without a network must not go to the programs of its host.
    let is_cut_off = |name: &str| {
        cluster.service(name).is_some_and(|(row, _)| {
            let networks = &row.spec.template.container.networks;
            networks.contains(&NetworkRef::None)
                || (row.spec.project().is_some() && !networks.contains(&NetworkRef::Host))
        })
    };
    let rows = rows.filter(|row| !row.addresses.is_empty() || !is_cut_off(&row.service));
    rows.map(|row| {
        // Any other instance without an address uses the host's network.
        let address = row.addresses.iter().copied().min().unwrap_or_else(|| Ipv4Addr::LOCALHOST.into());
        let ready = row.ready.as_ref().and_then(Readiness::check).cloned();
        let project = cluster.service(&row.service).and_then(|(row, _)| row.spec.project());
        let party = project.map_or(Party::Operators, |project| Party::Project(project.to_owned()));
        (Subject { id: row.id.clone(), names: vec![row.service.clone()], address, ready, party }, row.unready.clone())
    })
    .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use routes::upstream::Probe;

    fn subject(id: &str) -> Subject {
        let check = Check { probe: Probe::Tcp, port: Some(80), interval_ms: 9, timeout_ms: 9, success: 2, failure: 3 };
        let address = Ipv4Addr::LOCALHOST.into();
        Subject { id: id.to_owned(), names: Vec::new(), address, ready: Some(check), party: Party::named(id) }
    }

    /// Ends the next attempt of every check with a pass or a failure.
    fn attempt(checks: &Checks, passes: bool) {
        let (due, _) = checks.state().begin(Instant::now() + Duration::from_secs(1), &Limiter::new(8, 0));
        for Attempt { number, .. } in due {
            checks.state().finish(number, if passes { Ok(()) } else { Err("refused".to_owned()) }, Instant::now());
        }
    }

    #[test]
    fn only_results_in_a_row_change_the_verdict() {
        let checks = Checks::default();
        checks.update(&[], &[]);
        let gets_traffic = || checks.update(&[], &[subject("a")]).is_empty();
        assert!(!gets_traffic());
        let verdicts = "+-++--+---++".chars().map(|result| {
            attempt(&checks, result == '+');
            if gets_traffic() { 'y' } else { 'n' }
        });
        assert_eq!(verdicts.collect::<String>(), "nnnyyyyyynny");
    }

    #[test]
    fn a_restarted_node_keeps_the_verdicts_that_it_finds() {
        let checks = Checks::default();
        assert!(checks.update(&[], &[subject("a")]).is_empty());
        let rows = || vec![(subject("b"), None), (subject("c"), Some("refused".to_owned()))];
        let events = || checks.state().compare(rows(), &mut BTreeSet::new());
        assert_eq!(events(), []);
        attempt(&checks, true);
        attempt(&checks, true);
        assert_eq!(events(), [Event::Checked { id: "c".to_owned(), failure: None }]);
    }

    #[test]
    fn silent_replicas_use_only_the_share_of_their_project_until_they_are_gone() {
        let checks = Checks::default();
        let silent = (0..20).map(|number| Subject { id: number.to_string(), ..subject("project:test") });
        checks.update(&[], &Vec::from_iter(silent.chain([subject("project:prod")])));
        let (mut due, _) = checks.state().begin(Instant::now(), &Limiter::new(8, 0));
        assert_eq!(due.len(), 4 + 1);
        checks.update(&[], &[]);
        assert!(due.iter_mut().all(|attempt| attempt.outdated.try_recv() == Err(oneshot::error::TryRecvError::Closed)));
    }

    #[test]
    fn a_replica_of_a_project_with_too_many_checks_gets_no_traffic() {
        let subject = Subject { names: vec!["web".to_owned()], ..subject("project:test") };
        let own = renew(None, &subject, &BTreeMap::new(), None);
        let of_routes = BTreeMap::from([("web".to_owned(), vec![Arc::clone(&own[0].plan); PLANS_MAX])]);
        let refused = renew(Some(own), &subject, &of_routes, None);
        assert!(failure(&refused).unwrap().contains("different checks"));
        assert!(matches!(renew(Some(refused), &subject, &BTreeMap::new(), None)[0].next, Next::At(_)));
    }
}
