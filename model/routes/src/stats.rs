//! The proxy's statistics, as the control request `stats` returns them.
//!
//! Counters start at zero when the proxy process starts. Readers ignore unknown fields, because
//! the proxy and the node can have different versions.

mod prometheus;

pub use prometheus::prometheus;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The upper bounds of the latency histogram's buckets, in microseconds. One more bucket counts
/// all longer times.
pub const LATENCY_BOUNDS_US: [u64; 15] = [
    500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000, 2_500_000, 5_000_000,
    10_000_000, 60_000_000,
];

/// The statistics of one proxy, or the sum of several.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(rename = "ProxyStats")]
#[schemars(extend("x-public" = true))]
pub struct Stats {
    /// The name of the node. It is empty in a sum.
    pub node: String,
    pub connections_open: u64,
    pub connections_accepted: u64,
    pub handshakes_failed: u64,
    /// Lines of the access log that were lost, because the disk was full or too slow.
    pub log_lines_dropped: u64,
    /// Requests that were malformed or matched no route.
    pub unrouted: Counts,
    pub routes: Vec<RouteCounts>,
}

/// The statistics of one route.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(extend("x-public" = true))]
pub struct RouteCounts {
    pub name: String,
    /// Includes the requests that reached no backend, and those of former backends.
    pub counts: Counts,
    /// Requests that wait for a backend now.
    pub queued: u64,
    /// The number of proxies whose circuit breaker is open.
    pub circuit_open: u64,
    /// True if a proxy answers 503 because the route has a fault.
    pub faulty: bool,
    /// True if the route only redirects, and so needs no backend.
    pub redirect: bool,
    pub backends: Vec<BackendCounts>,
}

/// The statistics of one backend of a route.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(extend("x-public" = true))]
pub struct BackendCounts {
    pub name: String,
    pub address: String,
    /// The node that runs the backend.
    pub node: String,
    /// The number of proxies that avoid the backend now, because it failed their requests.
    pub ejected: u64,
    pub counts: Counts,
}

/// Counts requests. A connection of a TCP route counts as one request.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(rename = "RequestCounts")]
pub struct Counts {
    /// Requests that are open now.
    pub active: u64,
    /// Finished requests with the statuses 1xx to 5xx.
    pub statuses: [u64; 5],
    /// Bytes of request bodies.
    pub received_bytes: u64,
    /// Bytes of response bodies.
    pub sent_bytes: u64,
    /// Requests that the proxy answered with 5xx because no backend answered or the route has a
    /// fault. For a backend, the attempts that it failed.
    pub errors: u64,
    /// Requests that ended before the response was complete.
    pub aborted: u64,
    /// Attempts after the first one of each request. For a backend, the attempts that it failed and
    /// that another attempt followed.
    pub retries: u64,
    /// Requests by the time until their response began. See [`LATENCY_BOUNDS_US`].
    pub latency: [u64; LATENCY_BOUNDS_US.len() + 1],
    pub latency_sum_us: u64,
}

impl Stats {
    /// Adds up the statistics of several proxies. Routes and backends are sorted by name.
    #[must_use]
    pub fn sum<'a>(all: impl IntoIterator<Item = &'a Self>) -> Self {
        let mut sum = Self::default();
        for stats in all {
            let Self {
                node: _,
                connections_open,
                connections_accepted,
                handshakes_failed,
                log_lines_dropped,
                unrouted,
                routes,
            } = stats;
            add(&mut sum.connections_open, *connections_open);
            add(&mut sum.connections_accepted, *connections_accepted);
            add(&mut sum.handshakes_failed, *handshakes_failed);
            add(&mut sum.log_lines_dropped, *log_lines_dropped);
            sum.unrouted.add(unrouted);
            for route in routes {
                merge(&mut sum.routes, route, |a, b| a.name.cmp(&b.name), RouteCounts::add);
            }
        }
        sum
    }
}

impl RouteCounts {
    fn add(&mut self, other: &Self) {
        let Self { name, counts, queued, circuit_open, faulty, redirect, backends } = other;
        self.faulty |= faulty;
        self.redirect |= redirect;
        self.name.clone_from(name);
        self.counts.add(counts);
        add(&mut self.queued, *queued);
        add(&mut self.circuit_open, *circuit_open);
        for backend in backends {
            merge(
                &mut self.backends,
                backend,
                |a, b| (&a.name, &a.address).cmp(&(&b.name, &b.address)),
                BackendCounts::add,
            );
        }
    }
}

impl BackendCounts {
    fn add(&mut self, other: &Self) {
        let Self { name, address, node, ejected, counts } = other;
        (self.name, self.address, self.node) = (name.clone(), address.clone(), node.clone());
        add(&mut self.ejected, *ejected);
        self.counts.add(counts);
    }
}

impl Counts {
    /// Returns the number of finished requests.
    #[must_use]
    pub fn requests(&self) -> u64 {
        total(&self.statuses)
    }

    /// Returns the position of the latency bucket that contains the given percentile, or `None`
    /// without requests.
    #[must_use]
    pub fn latency_bucket(&self, percentile: u64) -> Option<usize> {
        let rank = total(&self.latency).saturating_mul(percentile).div_ceil(100).max(1);
        (0..self.latency.len()).find(|last| total(&self.latency[..=*last]) >= rank)
    }

    fn add(&mut self, other: &Self) {
        let Self { active, statuses, received_bytes, sent_bytes, errors, aborted, retries, latency, latency_sum_us } =
            other;
        add(&mut self.active, *active);
        add(&mut self.received_bytes, *received_bytes);
        add(&mut self.sent_bytes, *sent_bytes);
        add(&mut self.errors, *errors);
        add(&mut self.aborted, *aborted);
        add(&mut self.retries, *retries);
        add(&mut self.latency_sum_us, *latency_sum_us);
        self.statuses.iter_mut().zip(statuses).for_each(|(sum, count)| add(sum, *count));
        self.latency.iter_mut().zip(latency).for_each(|(sum, count)| add(sum, *count));
    }
}

/// Adds `item` to its entry in the sorted `list`, which is created if it is missing.
fn merge<T: Default>(list: &mut Vec<T>, item: &T, order: fn(&T, &T) -> std::cmp::Ordering, add: fn(&mut T, &T)) {
    let at = list.binary_search_by(|entry| order(entry, item)).unwrap_or_else(|at| {
        list.insert(at, T::default());
        at
    });
    add(&mut list[at], item);
}

/// Adds without overflow, because the numbers come from other nodes.
fn add(sum: &mut u64, count: u64) {
    *sum = sum.saturating_add(count);
}

fn total(counts: &[u64]) -> u64 {
    counts.iter().copied().fold(0, u64::saturating_add)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn proxy(routes: &[&str], answered: u64) -> Stats {
        let counts = Counts { statuses: [0, answered, 0, 0, 0], ..Counts::default() };
        let backend = BackendCounts { name: "web.1".into(), ejected: 1, counts: counts.clone(), ..Default::default() };
        let route = |name: &&str| RouteCounts {
            name: (*name).into(),
            counts: counts.clone(),
            queued: 1,
            circuit_open: 0,
            faulty: false,
            redirect: false,
            backends: vec![backend.clone()],
        };
        Stats { routes: routes.iter().map(route).collect(), ..Stats::default() }
    }

    #[test]
    fn a_sum_joins_routes_and_backends_by_name() {
        let sum = Stats::sum(&[proxy(&["b", "a"], 2), proxy(&["b"], 3), proxy(&["a"], u64::MAX)]);
        let rows: Vec<_> =
            sum.routes.iter().map(|route| (&*route.name, route.counts.requests(), route.queued)).collect();
        assert_eq!(rows, [("a", u64::MAX, 2), ("b", 5, 2)]);
        let [backend] = &sum.routes[1].backends[..] else { panic!("{sum:?}") };
        assert_eq!((backend.ejected, backend.counts.requests()), (2, 5));
    }

    #[test]
    fn a_percentile_lies_in_the_bucket_that_reaches_its_rank() {
        let mut counts = Counts::default();
        assert_eq!(counts.latency_bucket(50), None);
        (counts.latency[2], counts.latency[15]) = (98, 2);
        assert_eq!([50, 98, 99].map(|percentile| counts.latency_bucket(percentile)), [Some(2), Some(2), Some(15)]);
    }
}
