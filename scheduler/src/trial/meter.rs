//! Sums the requests of a service's canaries over all proxies, and judges their share of failures.
//!
//! The counters come from peers, and start again whenever a proxy restarts or a backend is renamed.
//! The meter therefore adds up their increases, and never overflows.

use routes::stats::{BackendCounts, Stats};
use service::{ErrorLimit, Ms};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::{IpAddr, SocketAddr};

/// Older requests count only while the newer ones are too few. Otherwise hours of good answers
/// would hide a canary that has begun to fail.
const WINDOW_MS: Ms = 60_000;
/// Counters that were read longer ago permit no promotion.
const FRESH_MS: Ms = 15_000;
/// The most counters that are followed for one service, which bounds what peers can make it store.
const COUNTERS_MAX: usize = 100_000;

/// The statistics of each node's proxy by the node's name, or `None` if it did not answer.
pub type Readings = BTreeMap<String, Option<Stats>>;

/// An instance whose requests are counted.
#[derive(Debug, Clone, Copy)]
pub struct Canary<'a> {
    /// The name of its node.
    pub node: &'a str,
    pub addresses: &'a [IpAddr],
}

/// The judgement of the canaries.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    /// They are within the limit, or there is none.
    Passing,
    /// They exceed the limit. The text has the figures.
    Failing(String),
    /// The figures are too few or incomplete. The text has no numbers that change.
    Unknown(String),
}

/// The recent requests of one revision's canaries.
#[derive(Debug, Clone, Default)]
pub struct Meter {
    /// The last value of each counter, by the proxy's node.
    counters: BTreeMap<String, BTreeMap<Counter, Tally>>,
    /// The increases, oldest first, by the canary's node.
    samples: BTreeMap<String, VecDeque<(Ms, Tally)>>,
    /// The first node whose proxy did not answer in the last round.
    silent: Option<String>,
    read_at: Option<Ms>,
}

/// The names of a route and its backend, and the backend's address.
type Counter = (String, String, String);

#[derive(Debug, Clone, Copy, Default)]
struct Tally {
    requests: u64,
    failures: u64,
}

impl Meter {
    /// Adds one round of readings.
    pub fn record(&mut self, now: Ms, readings: &Readings, canaries: &[Canary<'_>], limit: ErrorLimit) {
        self.read_at = Some(now);
        self.silent = readings.iter().find(|(_, stats)| stats.is_none()).map(|(node, _)| node.clone());
        let mut increases: BTreeMap<&str, Tally> = BTreeMap::new();
        let mut remaining = COUNTERS_MAX;
        for (proxy, stats) in readings {
            let Some(stats) = stats else { continue };
            let counters = self.counters.entry(proxy.clone()).or_default();
            let before = std::mem::take(counters);
            let backends = stats.routes.iter().flat_map(|route| route.backends.iter().map(move |own| (route, own)));
            let own = backends.filter(|(_, backend)| canaries.iter().any(|canary| canary.is(backend)));
            for (route, backend) in own.take(remaining) {
                let counter = (route.name.clone(), backend.name.clone(), backend.address.clone());
                let tally = Tally::of(backend);
                let sum = increases.entry(&backend.node).or_default();
                *sum = sum.plus(tally.since(before.get(&counter).copied().unwrap_or_default()));
                counters.insert(counter, tally);
            }
            remaining -= counters.len();
        }
        for (node, increase) in increases.into_iter().filter(|(_, increase)| increase.requests > 0) {
            self.samples.entry(node.to_owned()).or_default().push_back((now, increase));
        }
        // The requests that a dead host fails say nothing about the program.
        let answering: BTreeSet<&String> = readings.iter().filter(|(_, own)| own.is_some()).map(|own| own.0).collect();
        self.samples.retain(|node, _| answering.contains(node));
        self.forget(now, limit);
    }

    /// Compares the recent requests with `limit`.
    #[must_use]
    pub fn verdict(&self, now: Ms, limit: ErrorLimit) -> Verdict {
        let Tally { requests, failures } = self.total();
        let ErrorLimit { max_ratio, min_requests } = limit;
        let is_enough = requests >= u64::from(min_requests);
        let ratio = failures as f32 / requests.max(1) as f32;
        if is_enough && ratio > max_ratio {
            let share = ratio * 100.0;
            let allowed = max_ratio * 100.0;
            Verdict::Failing(format!(
                "the canary failed {failures} of {requests} requests ({share:.1} %); the limit is {allowed:.1} %"
            ))
        } else if self.read_at.is_none_or(|at| now.saturating_sub(at) > FRESH_MS) {
            Verdict::Unknown("the counters of the proxies have not been read".to_owned())
        } else if let Some(node) = &self.silent {
            Verdict::Unknown(format!("the proxy of {node} does not report its counters"))
        } else if is_enough {
            Verdict::Passing
        } else {
            Verdict::Unknown(format!("HTTP routes have sent the canary fewer than {min_requests} requests"))
        }
    }

    fn total(&self) -> Tally {
        self.samples.values().flatten().fold(Tally::default(), |sum, (_, tally)| sum.plus(*tally))
    }

    /// Drops the samples from before the window, as far as enough requests remain.
    fn forget(&mut self, now: Ms, limit: ErrorLimit) {
        let mut remaining = self.total().requests;
        while let Some(samples) =
            self.samples.values_mut().filter(|own| !own.is_empty()).min_by_key(|own| own.front().map(|own| own.0))
        {
            let (at, oldest) = samples[0];
            remaining = remaining.saturating_sub(oldest.requests);
            if now.saturating_sub(at) <= WINDOW_MS || remaining < u64::from(limit.min_requests) {
                return;
            }
            samples.pop_front();
        }
    }
}

impl Canary<'_> {
    fn is(&self, backend: &BackendCounts) -> bool {
        let has_address = |address: SocketAddr| self.addresses.contains(&address.ip());
        backend.node == self.node && backend.address.parse().is_ok_and(has_address)
    }
}

impl Tally {
    /// The status 5xx includes the proxy's own 502 and 504. An attempt that was retried has none.
    fn of(backend: &BackendCounts) -> Self {
        let counts = &backend.counts;
        let requests = counts.statuses.iter().fold(counts.retries, |sum, count| sum.saturating_add(*count));
        Self { requests, failures: counts.statuses[4].saturating_add(counts.retries) }
    }

    fn plus(self, other: Self) -> Self {
        Self {
            requests: self.requests.saturating_add(other.requests),
            failures: self.failures.saturating_add(other.failures),
        }
    }

    /// Returns the increase. A counter that has fallen has started again at zero.
    fn since(self, before: Self) -> Self {
        match self.requests.checked_sub(before.requests).zip(self.failures.checked_sub(before.failures)) {
            Some((requests, failures)) if failures <= requests => Self { requests, failures },
            _ => self,
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use routes::stats::{Counts, RouteCounts};

    const LIMIT: ErrorLimit = ErrorLimit { max_ratio: 0.1, min_requests: 20 };
    const ADDRESS: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 1));

    /// Returns the statistics of a proxy with one backend.
    pub(crate) fn proxy(node: &str, address: IpAddr, [good, bad, retries]: [u64; 3]) -> Option<Stats> {
        let counts = Counts { statuses: [0, good, 0, 0, bad], retries, ..Counts::default() };
        let address = SocketAddr::new(address, 80).to_string();
        let backends = vec![BackendCounts { node: node.to_owned(), address, counts, ..BackendCounts::default() }];
        Some(Stats { routes: vec![RouteCounts { backends, ..RouteCounts::default() }], ..Stats::default() })
    }

    /// Records the counters of the proxies on `a` and `b`. The canary runs on `a`.
    fn read(meter: &mut Meter, now: Ms, counts: [Option<[u64; 3]>; 2]) -> Verdict {
        let stats = counts.map(|counts| proxy("a", ADDRESS, counts?));
        let readings = ["a", "b"].map(str::to_owned).into_iter().zip(stats).collect();
        meter.record(now, &readings, &[Canary { node: "a", addresses: &[ADDRESS] }], LIMIT);
        meter.verdict(now, LIMIT)
    }

    #[test]
    fn failures_and_retries_of_all_proxies_count_from_the_minimum_on() {
        let mut meter = Meter::default();
        assert!(matches!(read(&mut meter, 0, [Some([0, 2, 0]), Some([9, 0, 0])]), Verdict::Unknown(_)));
        let text = "the canary failed 3 of 20 requests (15.0 %); the limit is 10.0 %";
        assert_eq!(read(&mut meter, 1, [Some([8, 2, 0]), Some([9, 0, 1])]), Verdict::Failing(text.to_owned()));
    }

    #[test]
    fn missing_or_old_figures_never_pass() {
        let mut meter = Meter::default();
        assert!(matches!(meter.verdict(0, LIMIT), Verdict::Unknown(_)));
        assert!(matches!(read(&mut meter, 0, [Some([99, 0, 0]), None]), Verdict::Unknown(_)));
        assert_eq!(read(&mut meter, 1, [Some([99, 0, 0]), Some([0; 3])]), Verdict::Passing);
        assert!(matches!(meter.verdict(2 * FRESH_MS, LIMIT), Verdict::Unknown(_)));
    }

    #[test]
    fn the_death_of_its_host_does_not_count_against_a_canary() {
        let mut meter = Meter::default();
        assert!(matches!(read(&mut meter, 0, [None, Some([10, 0, 90])]), Verdict::Unknown(_)));
        assert_eq!(read(&mut meter, 1, [Some([20, 0, 0]), Some([10, 0, 90])]), Verdict::Passing);
    }

    #[test]
    fn neither_a_good_past_nor_a_restarted_proxy_hides_failures() {
        let mut meter = Meter::default();
        assert_eq!(read(&mut meter, 0, [Some([9_000, 0, 0]), Some([0; 3])]), Verdict::Passing);
        assert!(matches!(read(&mut meter, 2 * WINDOW_MS, [Some([15, 5, 0]), Some([0; 3])]), Verdict::Failing(_)));
        read(&mut meter, 3 * WINDOW_MS, [Some([u64::MAX; 3]); 2]);
    }
}
