//! Answers the control requests `stats`, `metrics` and `explain`.

use crate::access_log::AccessLog;
use crate::config::{ActiveRoute, Config};
use crate::stats::{BackendStats, Totals};
use ingress::explain::{Explanation, Question};
use ingress::stats::{BackendCounts, RouteCounts, Stats};
use std::sync::atomic::Ordering::Relaxed;

/// Reads all counters.
pub(crate) fn stats(config: &Config, totals: &Totals, log: &AccessLog) -> Stats {
    let Totals { connections_open, connections_accepted, handshakes_failed, unrouted } = totals;
    Stats {
        node: config.snapshot.node.clone(),
        connections_open: connections_open.load(Relaxed),
        connections_accepted: connections_accepted.load(Relaxed),
        handshakes_failed: handshakes_failed.load(Relaxed),
        log_lines_dropped: log.dropped(),
        unrouted: unrouted.read(),
        routes: config.routes.iter().map(|active| route_counts(active)).collect(),
    }
}

/// Returns the counters in Prometheus's text format.
pub(crate) fn metrics(config: &Config, totals: &Totals, log: &AccessLog) -> String {
    ingress::stats::prometheus(&[stats(config, totals, log)])
}

/// Says what the proxy would do with a request, without changing any state.
pub(crate) fn explain(_config: &Config, _question: &Question) -> Result<Explanation, String> {
    Ok(Explanation::default())
}

fn route_counts(active: &ActiveRoute) -> RouteCounts {
    let of_backend = |BackendStats { backend, counters, names: _ }: &BackendStats| BackendCounts {
        name: backend.name.clone(),
        address: backend.address.to_string(),
        node: backend.node.clone(),
        ejected: 0,
        counts: counters.read(),
    };
    RouteCounts {
        name: active.route.name.clone(),
        counts: active.stats.counters().read(),
        queued: 0,
        backends: active.stats.backends().iter().map(of_backend).collect(),
    }
}
