//! Checks this node's HTTP proxy, the backends of its routes, and the statuses that clients get.

use crate::routes::certificates::Certificates;
use crate::routes::edge::{Edge, State, proxy};
use client::view::{CertificateState, CertificateView};
use cluster::Startup;
use host::error::brief;
use routes::Route;
use routes::control::{Answers, Request};
use scheduler::condition::report::Symptom;
use service::Ms;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

/// The proxy counts as frozen if it takes longer to send its statistics.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);
/// Older answers of a route are ignored.
const WINDOW_MS: Ms = 60_000;
/// Once a route has given this many answers, those of earlier rounds are ignored.
const ANSWERS_ENOUGH: u64 = 20;
/// Fewer failed answers say nothing about a route.
const FAILURES_MIN: u64 = 5;
/// Maximum number of services that one symptom names, which keeps the published row small.
const SERVICES_MAX: usize = 256;

/// Lets each round of the health task check the proxy, the routes and the certificates.
pub(super) fn report(node: &Startup, edge: &Edge, certificates: &Certificates) {
    let monitor = Arc::new(tokio::sync::Mutex::new(Monitor::default()));
    node.symptoms.add_async(&(monitor, edge.clone(), node.clock), |(monitor, edge, clock)| async move {
        monitor.lock().await.check(&edge, clock.now()).await
    });
    node.symptoms.add(certificates, |all| all.loaded().into_iter().filter_map(certificate).collect());
}

fn certificate(view: CertificateView) -> Option<Symptom> {
    let expired = (view.state == CertificateState::Expired).then_some("it has expired");
    let error = brief(view.error.as_deref().or(expired)?);
    Some(Symptom::Certificate { name: view.name, error, is_usable: view.state == CertificateState::Valid })
}

/// The recent counters of each route, by its name.
#[derive(Debug, Default)]
struct Monitor(BTreeMap<String, Window>);

impl Monitor {
    /// Returns the symptoms of the proxy and its routes.
    async fn check(&mut self, edge: &Edge, now: Ms) -> Vec<Symptom> {
        let before = std::mem::take(&mut self.0);
        let (Some(state), Some(folder)) = (edge.state(), edge.folder()) else { return Vec::new() };
        let routes = &state.plan.routes;
        if routes.is_empty() {
            return Vec::new();
        }
        let mut error = state.error.clone();
        match tokio::time::timeout(ANSWER_WITHIN, proxy::ask(folder, Request::Answers)).await {
            Ok(Ok(answers)) => self.record(before, answers, now),
            Ok(Err(_)) | Err(_) => error = error.or_else(|| Some("it does not answer".to_owned())),
        }
        let failure = error.map(|error| Symptom::Proxy { error: brief(&error), services: services(routes) });
        let ports =
            state.closed.values().map(|text| Symptom::PortHeld { text: brief(text), services: services(routes) });
        let of_routes = routes.iter().filter_map(|route| self.check_route(route, &state));
        failure.into_iter().chain(ports).chain(of_routes).collect()
    }

    fn record(&mut self, mut before: BTreeMap<String, Window>, answers: Vec<Answers>, now: Ms) {
        for Answers { route, statuses } in answers {
            let mut window = before.remove(&route).unwrap_or_default();
            window.push(Sample { at: now, answers: statuses.iter().sum(), failures: statuses[4] });
            self.0.insert(route, window);
        }
    }

    fn check_route(&self, route: &Route, state: &State) -> Option<Symptom> {
        let name = || route.name.clone();
        if let Some(fault) = &route.fault {
            return Some(Symptom::RouteInvalid { route: name(), fault: brief(fault), services: services([route]) });
        }
        let mut targets = route.targets.iter().filter(|target| target.weight > 0);
        let is_empty =
            |endpoint| state.served.pool(endpoint).is_none_or(|pool| pool.backends.is_empty() && !pool.wakes);
        if let Some(target) = targets.find(|target| is_empty(&target.endpoint)) {
            return Some(Symptom::RouteNoBackend { route: name(), target: target.endpoint.service.clone() });
        }
        self.0
            .get(&route.name)?
            .is_failing()
            .then(|| Symptom::RouteErrors { route: name(), services: services([route]) })
    }
}

/// Returns the names of the targets of `routes`.
fn services<'a>(routes: impl IntoIterator<Item = &'a Route>) -> BTreeSet<String> {
    let targets = routes.into_iter().flat_map(|route| &route.targets);
    let names: BTreeSet<&String> = targets.map(|target| &target.endpoint.service).collect();
    scheduler::fair::take(Vec::from_iter(names.into_iter().cloned()), SERVICES_MAX, String::clone).into_iter().collect()
}

/// The counters of one route at one time.
#[derive(Debug, Clone, Copy)]
struct Sample {
    at: Ms,
    answers: u64,
    /// Answers with a status of 500 or more.
    failures: u64,
}

/// The samples that span a route's recent answers, oldest first.
#[derive(Debug, Default)]
struct Window(VecDeque<Sample>);

impl Window {
    fn push(&mut self, sample: Sample) {
        // The counters of a new route, and those of a restarted proxy, begin at zero.
        if self.0.back().is_none_or(|last| sample.answers < last.answers) {
            self.0 = VecDeque::from([Sample { answers: 0, failures: 0, ..sample }]);
        }
        self.0.push_back(sample);
        let suffices = |start: &Sample| {
            sample.answers - start.answers >= ANSWERS_ENOUGH || sample.at.saturating_sub(start.at) >= WINDOW_MS
        };
        while self.0.get(1).is_some_and(suffices) {
            self.0.pop_front();
        }
    }

    /// Returns true if at least a quarter of the recent answers failed.
    fn is_failing(&self) -> bool {
        let (Some(first), Some(last)) = (self.0.front(), self.0.back()) else { return false };
        let failures = last.failures.saturating_sub(first.failures);
        failures >= FAILURES_MIN && failures.saturating_mul(4) >= last.answers - first.answers
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_route_fails_until_it_answers_well_or_a_minute_passes() {
        let mut window = Window::default();
        let mut is_failing = |at, answers, failures| {
            window.push(Sample { at, answers, failures });
            window.is_failing()
        };
        assert!(!is_failing(0, 1_000, 10));
        assert!(is_failing(2_000, 1_030, 20));
        assert!(!is_failing(4_000, 1_060, 20));
        assert!(!is_failing(6_000, 4, 4), "the proxy has restarted, and four answers say nothing");
        assert!(is_failing(8_000, 6, 6));
        assert!(is_failing(30_000, 6, 6));
        assert!(!is_failing(70_000, 6, 6));
    }
}
