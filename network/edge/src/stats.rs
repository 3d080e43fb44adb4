//! Counts requests, bytes and errors. `record` feeds the counters, and `report` reads them.

use crate::access_log::line::Names;
use crate::clients::Streams;
use crate::message::Transfer;
use routes::snapshot::Backend;
use routes::stats::{Counts, LATENCY_BOUNDS_US};
use routes::{Route, Snapshot};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// The counters of the process that belong to no route.
#[derive(Debug, Default)]
pub(crate) struct Totals {
    /// Client connections that are open now.
    pub(crate) connections_open: AtomicU64,
    pub(crate) connections_accepted: AtomicU64,
    pub(crate) handshakes_failed: AtomicU64,
    /// Requests that were malformed or matched no route.
    pub(crate) unrouted: Counters,
    pub(crate) streams: Arc<Streams>,
}

/// Counts one connection as open until it is dropped. A replaced process exits when none is open.
pub(crate) struct OpenConnection(Arc<Totals>);

impl OpenConnection {
    pub(crate) fn new(totals: Arc<Totals>) -> Self {
        totals.connections_accepted.fetch_add(1, Relaxed);
        totals.connections_open.fetch_add(1, Relaxed);
        Self(totals)
    }
}

impl Drop for OpenConnection {
    fn drop(&mut self) {
        self.0.connections_open.fetch_sub(1, Relaxed);
    }
}

/// The counters of one route and its backends, shared by all workers.
#[derive(Debug, Clone)]
pub(crate) struct RouteStats(Arc<OfRoute>);

#[derive(Debug)]
struct OfRoute {
    counters: Arc<Counters>,
    names: Names,
    /// Sorted by address.
    backends: Vec<BackendStats>,
}

/// The counters of one backend of a route.
#[derive(Debug)]
pub(crate) struct BackendStats {
    pub(crate) backend: Backend,
    pub(crate) counters: Arc<Counters>,
    /// The route and the backend, as the access log names them.
    pub(crate) names: Names,
}

/// The atomic form of [`Counts`].
#[derive(Debug, Default)]
pub(crate) struct Counters {
    pub(crate) active: AtomicU64,
    statuses: [AtomicU64; 5],
    received_bytes: AtomicU64,
    sent_bytes: AtomicU64,
    pub(crate) errors: AtomicU64,
    aborted: AtomicU64,
    pub(crate) retries: AtomicU64,
    latency: [AtomicU64; LATENCY_BOUNDS_US.len() + 1],
    latency_sum_us: AtomicU64,
}

/// The numbers of one finished request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Sample {
    pub(crate) status: u16,
    pub(crate) transfer: Transfer,
    /// The time until the response began.
    pub(crate) latency_us: u64,
    pub(crate) retries: u8,
    /// True if no backend answered.
    pub(crate) failed: bool,
}

impl RouteStats {
    /// Creates the counters, or continues those of the route's `previous` version. A backend keeps
    /// its counters while its name and address stay the same.
    pub(crate) fn new(route: &Route, snapshot: &Snapshot, previous: Option<&Self>) -> Self {
        let continued = |backend: &Backend| {
            let old =
                previous.and_then(|old| old.backend(backend.address)).filter(|old| old.backend.name == backend.name);
            BackendStats {
                backend: backend.clone(),
                counters: old.map_or_else(Arc::default, |old| old.counters.clone()),
                names: Names::new(&route.name, Some(backend)),
            }
        };
        let backends = route.targets.iter().flat_map(|target| snapshot.backends(&target.endpoint));
        let mut backends: Vec<BackendStats> = backends.map(continued).collect();
        backends.sort_by_key(|stats| stats.backend.address);
        backends.dedup_by_key(|stats| stats.backend.address);
        let counters = previous.map_or_else(Arc::default, |old| old.0.counters.clone());
        Self(Arc::new(OfRoute { counters, names: Names::new(&route.name, None), backends }))
    }

    pub(crate) fn counters(&self) -> &Counters {
        &self.0.counters
    }

    /// Returns the route as the access log names it.
    pub(crate) fn names(&self) -> &Names {
        &self.0.names
    }

    pub(crate) fn backends(&self) -> &[BackendStats] {
        &self.0.backends
    }

    pub(crate) fn backend(&self, address: SocketAddr) -> Option<&BackendStats> {
        let all = self.backends();
        all.binary_search_by_key(&address, |stats| stats.backend.address).ok().map(|at| &all[at])
    }
}

impl Counters {
    /// Counts a finished request.
    #[inline(never)]
    pub(crate) fn count(&self, sample: &Sample) {
        let Sample { status, transfer: Transfer { received, sent, complete }, latency_us, retries, failed } = *sample;
        // A status outside 100 to 599 counts as 5xx (RFC 9110, section 15).
        add(&self.statuses[usize::from(status / 100).clamp(1, 5) - 1], 1);
        add(&self.latency[LATENCY_BOUNDS_US.iter().take_while(|bound| latency_us > **bound).count()], 1);
        add(&self.latency_sum_us, latency_us);
        add(&self.received_bytes, received);
        add(&self.sent_bytes, sent);
        add(&self.errors, failed.into());
        add(&self.aborted, (!complete).into());
        add(&self.retries, retries.into());
    }

    pub(crate) fn read(&self) -> Counts {
        let Self { active, statuses, received_bytes, sent_bytes, errors, aborted, retries, latency, latency_sum_us } =
            self;
        let get = |counter: &AtomicU64| counter.load(Relaxed);
        Counts {
            active: get(active),
            statuses: statuses.each_ref().map(get),
            received_bytes: get(received_bytes),
            sent_bytes: get(sent_bytes),
            errors: get(errors),
            aborted: get(aborted),
            retries: get(retries),
            latency: latency.each_ref().map(get),
            latency_sum_us: get(latency_sum_us),
        }
    }
}

/// Skips the atomic operation for a zero, which is the usual value of most counters.
fn add(counter: &AtomicU64, count: u64) {
    if count > 0 {
        counter.fetch_add(count, Relaxed);
    }
}
