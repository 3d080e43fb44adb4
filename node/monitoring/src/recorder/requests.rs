//! Turns readings of the proxy's counters into series. This module does no I/O.
//!
//! The series of a route begin at zero before its first request, and end when it has been idle for
//! a while. They add up the differences between readings, so they continue when the proxy restarts.

use super::labels;
use fleet::scope::ProjectIds;
use observe::metrics::names::PROJECT_ID;
use observe::series::{Millis, Series};
use routes::control::Answers;
use routes::stats::{BackendCounts, Counts, LATENCY_BOUNDS_US, RouteCounts};
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// The version of [`Saved`].
const VERSION: u32 = 1;
/// A route's series end this long after its last request, when `rate(x[5m])` has fallen to zero.
const IDLE_MS: Millis = 300_000;
/// Maximum number of entries in one round. Each has 21 to 24 series.
const ENTRIES_MAX: usize = 2_000;

const CODES: [&str; 5] = ["1xx", "2xx", "3xx", "4xx", "5xx"];
/// The positions in a [`Tally`] that follow the statuses.
const ERRORS: usize = CODES.len();
const LATENCY_SUM: usize = ERRORS + 1;
const BUCKETS: usize = LATENCY_SUM + 1;
const FIELDS: usize = BUCKETS + LATENCY_BOUNDS_US.len() + 1;

/// The stored ones of a route's counters.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Tally([u64; FIELDS]);

/// The services to which a route leads.
#[derive(Debug)]
pub(super) enum Targets<'a> {
    /// The name is empty for a redirect.
    One(&'a str),
    /// The service of each backend, by the backend's address.
    Several(BTreeMap<String, &'a str>),
}

/// The requests of all routes of one proxy.
#[derive(Debug, Default)]
pub(super) struct Ledger {
    /// The last reading of each route that has ever answered.
    readings: BTreeMap<String, Reading>,
    /// The routes that are not idle.
    active: BTreeMap<String, Account>,
    owners: ProjectIds,
}

/// The readings whose requests are stored. The next node process continues from them.
#[derive(Serialize, Deserialize)]
struct Saved {
    v: u32,
    time: Millis,
    readings: BTreeMap<String, Reading>,
    owners: ProjectIds,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
struct Reading {
    route: Tally,
    /// By address and name, with a space between them.
    backends: BTreeMap<String, Tally>,
}

/// The requests of one route since it was last idle.
#[derive(Debug, Default)]
struct Account {
    used_at: Millis,
    all: Tally,
    services: BTreeMap<String, Tally>,
    /// The tallies of the previous round. The empty name has the requests that reached no service.
    stored: BTreeMap<String, Tally>,
}

/// The requests of one route to one service, in one round.
#[derive(Debug)]
pub(super) struct Entry {
    route: String,
    service: String,
    project_id: String,
    before: Option<Tally>,
    tally: Tally,
}

impl Ledger {
    /// Returns a ledger that ignores the requests in `routes`, which an earlier process has stored.
    pub(super) fn after(routes: &[RouteCounts]) -> Self {
        let readings = routes.iter().map(|route| (route.name.clone(), Reading::of(route))).collect();
        Self { readings, active: BTreeMap::new(), owners: ProjectIds::new() }
    }

    /// Reads the result of [`Self::save`], with its time.
    pub(super) fn restore(bytes: &[u8]) -> Option<(Self, Millis)> {
        let Saved { v, time, readings, owners } = serde_json::from_slice::<Saved>(bytes).ok()?;
        (v == VERSION).then(|| (Self { readings, active: BTreeMap::new(), owners }, time))
    }

    /// Encodes the readings after the round at `time`.
    pub(super) fn save(&self, time: Millis) -> Vec<u8> {
        let saved = Saved { v: VERSION, time, readings: self.readings.clone(), owners: self.owners.clone() };
        serde_json::to_vec(&saved).expect("the value serializes to JSON")
    }

    /// Sets the owners of the services. The counters of a route start at zero when one of its
    /// services changes its owner, so that a project inherits no requests.
    pub(super) fn set_owners(&mut self, owners: ProjectIds) {
        self.active.retain(|_, account| account.services.keys().all(|name| self.owners.get(name) == owners.get(name)));
        self.owners = owners;
    }

    /// Takes the list of all routes that have ever answered, and returns those with new requests.
    pub(super) fn changed(&mut self, answers: Vec<Answers>) -> BTreeSet<String> {
        let mut all: BTreeMap<_, _> = answers.into_iter().map(|each| (each.route, each.statuses)).collect();
        self.readings.retain(|route, _| all.contains_key(route));
        all.retain(|route, statuses| self.readings.get(route).is_none_or(|old| old.route.statuses() != *statuses));
        all.into_keys().collect()
    }

    /// Counts the requests that `route` has had since its last reading.
    pub(super) fn add(&mut self, route: &RouteCounts, targets: &Targets<'_>, now: Millis) {
        let reading = Reading::of(route);
        let before = self.readings.remove(&route.name).unwrap_or_default();
        let new = reading.route.since(before.route);
        if new != Tally::default() {
            let account = self.active.entry(route.name.clone()).or_default();
            account.used_at = now;
            account.all.add(new);
            let mut count = |service: &str, new| account.services.entry(service.to_owned()).or_default().add(new);
            match targets {
                Targets::One("") => {}
                Targets::One(service) => count(service, new),
                Targets::Several(services) => {
                    for (key, tally) in &reading.backends {
                        if let Some(service) = key.split_once(' ').and_then(|(address, _)| services.get(address)) {
                            count(service, tally.since(before.backends.get(key).copied().unwrap_or_default()));
                        }
                    }
                }
            }
        }
        self.readings.insert(route.name.clone(), reading);
    }

    /// Returns the entries to store in this round, the busiest first.
    pub(super) fn take(&mut self, now: Millis) -> Vec<Entry> {
        self.active.retain(|_, account| now.saturating_sub(account.used_at) <= IDLE_MS);
        let mut entries = Vec::new();
        for (route, account) in &mut self.active {
            let rest = Some((String::new(), account.rest())).filter(|(_, rest)| rest.requests() > 0);
            for (service, tally) in account.services.clone().into_iter().chain(rest) {
                let before = account.stored.insert(service.clone(), tally);
                let project_id = self.owners.get(&service).cloned().unwrap_or_default();
                entries.push(Entry { route: route.clone(), service, project_id, before, tally });
            }
        }
        // The coarse order changes rarely, and each change makes the store write all labels again.
        entries.sort_by_key(|entry| Reverse(entry.tally.requests().checked_ilog10()));
        scheduler::fair::take(entries, ENTRIES_MAX, |entry| entry.project_id.clone())
    }
}

impl Default for Targets<'_> {
    fn default() -> Self {
        Self::One("")
    }
}

impl Reading {
    fn of(route: &RouteCounts) -> Self {
        // A backend's errors are failed attempts, of which most are retried.
        let of_backend = |BackendCounts { name, address, counts, .. }: &BackendCounts| {
            (format!("{address} {name}"), Tally::of(&Counts { errors: 0, ..counts.clone() }))
        };
        Self { route: Tally::of(&route.counts), backends: route.backends.iter().map(of_backend).collect() }
    }
}

impl Account {
    /// Returns the requests that reached no service. The proxy's counters are not read at one
    /// instant, so the plain difference could fall.
    fn rest(&self) -> Tally {
        let stored = self.stored.get("").copied().unwrap_or_default();
        Tally(std::array::from_fn(|at| {
            let rest = self.services.values().fold(self.all.0[at], |rest, tally| rest.saturating_sub(tally.0[at]));
            rest.max(stored.0[at])
        }))
    }
}

impl Entry {
    /// Returns the samples for `now`. A new series also gets a zero for the `previous` round.
    pub(super) fn series(&self, previous: Millis, now: Millis) -> Vec<Series> {
        let series = |metric, label: (&str, &str), is_new: bool, value: f64| Series {
            labels: labels(
                metric,
                [("route", &*self.route), ("service", &*self.service), (PROJECT_ID, &*self.project_id), label],
            ),
            samples: is_new.then_some((previous, 0.0)).into_iter().chain([(now, value)]).collect(),
        };
        let Tally(tally) = &self.tally;
        let is_new = self.before.is_none();
        let mut all = Vec::new();
        for (at, code) in CODES.into_iter().enumerate() {
            let is_stored = |tally: Tally| matches!(code, "2xx" | "5xx") || tally.0[at] > 0;
            if is_stored(self.tally) {
                let is_new = !self.before.is_some_and(is_stored);
                all.push(series("shoal_route_requests_total", ("code", code), is_new, tally[at] as f64));
            }
        }
        let bounds = LATENCY_BOUNDS_US.iter().map(|bound| seconds(*bound).to_string()).chain(["+Inf".to_owned()]);
        let mut count = 0u64;
        for (bound, requests) in bounds.zip(&tally[BUCKETS..]) {
            count = count.saturating_add(*requests);
            all.push(series("shoal_route_response_seconds_bucket", ("le", &bound), is_new, count as f64));
        }
        for (metric, value) in [
            ("shoal_route_response_seconds_count", count as f64),
            ("shoal_route_response_seconds_sum", seconds(tally[LATENCY_SUM])),
            ("shoal_route_errors_total", tally[ERRORS] as f64),
        ] {
            all.push(series(metric, ("", ""), is_new, value));
        }
        all
    }
}

impl Tally {
    fn of(counts: &Counts) -> Self {
        let mut fields = [0; FIELDS];
        fields[..ERRORS].copy_from_slice(&counts.statuses);
        fields[ERRORS] = counts.errors;
        fields[LATENCY_SUM] = counts.latency_sum_us;
        fields[BUCKETS..].copy_from_slice(&counts.latency);
        Self(fields)
    }

    fn statuses(&self) -> &[u64] {
        &self.0[..ERRORS]
    }

    fn requests(&self) -> u64 {
        self.statuses().iter().copied().fold(0, u64::saturating_add)
    }

    /// Returns the increase since `before`. If any counter fell, all have started again at zero.
    fn since(self, before: Self) -> Self {
        let is_reset = self.0.iter().zip(before.0).any(|(now, before)| *now < before);
        if is_reset { self } else { Self(std::array::from_fn(|at| self.0[at] - before.0[at])) }
    }

    fn add(&mut self, more: Self) {
        self.0.iter_mut().zip(more.0).for_each(|(sum, more)| *sum = sum.saturating_add(more));
    }
}

fn seconds(microseconds: u64) -> f64 {
    microseconds as f64 / 1e6
}

#[cfg(test)]
mod tests {
    use super::*;
    use observe::selector::Selector;

    const WEB: Targets<'static> = Targets::One("web");

    fn counts(statuses: [u64; 5]) -> Counts {
        let mut counts = Counts { statuses, ..Counts::default() };
        counts.latency[1] = counts.requests();
        counts
    }

    fn route(statuses: [u64; 5]) -> RouteCounts {
        RouteCounts { name: "shop".to_owned(), counts: counts(statuses), ..RouteCounts::default() }
    }

    /// Ends the round at `now`, and returns a function that finds the samples for a selector.
    fn round(ledger: &mut Ledger, now: Millis) -> impl Fn(&str) -> Vec<(Millis, f64)> + use<> {
        let all: Vec<Series> = ledger.take(now).iter().flat_map(|entry| entry.series(now - 10, now)).collect();
        move |selector| {
            let selector: Selector = selector.parse().unwrap();
            let found = all.iter().filter(|series| selector.matches(&series.labels));
            found.flat_map(|series| series.samples.clone()).collect()
        }
    }

    #[test]
    fn series_start_at_zero_and_continue_when_the_proxy_restarts() {
        let mut ledger = Ledger::after(&[route([0, 7, 0, 0, 0])]);
        assert!(ledger.take(0).is_empty());
        ledger.add(&route([0, 7, 0, 0, 82]), &WEB, 10);
        let first = round(&mut ledger, 10);
        assert_eq!(first(r#"{code="5xx",service="web",route="shop"}"#), [(0, 0.0), (10, 82.0)]);
        assert_eq!(first(r#"{code=~"2xx|4xx"}"#), [(0, 0.0), (10, 0.0)]);
        assert_eq!(first(r#"{le=~"0.0005|0.001|.Inf"}"#), [0.0, 82.0, 82.0].map(|v| [(0, 0.0), (10, v)]).concat());
        ledger.add(&route([0, 0, 0, 1, 3]), &WEB, 20);
        let second = round(&mut ledger, 20);
        assert_eq!(second(r#"{code="5xx"}"#), [(20, 85.0)]);
        assert_eq!(second(r#"{code="4xx"}"#), [(10, 0.0), (20, 1.0)]);
    }

    #[test]
    fn a_project_inherits_no_requests() {
        let mut ledger = Ledger::default();
        for (id, total, own) in [("old", 5, 5.0), ("new", 7, 2.0)] {
            ledger.set_owners([("web".to_owned(), id.to_owned())].into());
            ledger.add(&route([0, total, 0, 0, 0]), &WEB, 10);
            let found = round(&mut ledger, 10);
            assert_eq!(found(&format!(r#"{{code="2xx",shoal_project_id="{id}"}}"#)), [(0, 0.0), (10, own)]);
        }
    }

    #[test]
    fn an_idle_route_is_neither_read_nor_stored() {
        let answers = |statuses| vec![Answers { route: "shop".to_owned(), statuses }];
        let mut ledger = Ledger::default();
        ledger.add(&route([0, 5, 0, 0, 0]), &WEB, 0);
        assert!(ledger.changed(answers([0, 5, 0, 0, 0])).is_empty());
        assert_eq!((ledger.take(IDLE_MS).len(), ledger.take(IDLE_MS + 1).len()), (1, 0));
        assert_eq!(ledger.changed(answers([0, 6, 0, 0, 0])).len(), 1);
        ledger.add(&route([0, 6, 0, 0, 0]), &WEB, 1_000_010);
        assert_eq!(round(&mut ledger, 1_000_010)(r#"{code="2xx"}"#), [(1_000_000, 0.0), (1_000_010, 1.0)]);
        assert!(ledger.changed(Vec::new()).is_empty() && ledger.readings.is_empty());
    }

    #[test]
    fn the_requests_of_a_weighted_route_are_split_among_its_services() {
        let backend = |address: &str, statuses| BackendCounts {
            address: address.to_owned(),
            counts: counts(statuses),
            ..BackendCounts::default()
        };
        let backends = vec![backend("a", [0, 9, 0, 0, 0]), backend("b", [0, 0, 0, 0, 2])];
        let targets = Targets::Several([("a".to_owned(), "old"), ("b".to_owned(), "new")].into());
        let mut ledger = Ledger::default();
        ledger.add(&RouteCounts { backends, ..route([0, 9, 0, 0, 3]) }, &targets, 10);
        let found = round(&mut ledger, 10);
        let errors = ["old", "new", ""].map(|service| found(&format!(r#"{{code="5xx",service="{service}"}}"#))[1].1);
        assert_eq!(errors, [0.0, 2.0, 1.0]);
    }

    #[test]
    fn the_next_process_counts_the_requests_since_the_last_round() {
        let (mut ledger, time) = Ledger::restore(&Ledger::after(&[route([0, 7, 0, 0, 0])]).save(5)).unwrap();
        ledger.add(&route([0, 9, 0, 0, 0]), &WEB, 15);
        assert_eq!(round(&mut ledger, 15)(r#"{code="2xx"}"#), [(time, 0.0), (15, 2.0)]);
    }
}
