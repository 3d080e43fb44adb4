//! Answers the control requests `stats`, `answers`, `metrics` and `explain`.

mod explain;

pub(crate) use explain::explain;

use crate::access_log::AccessLog;
use crate::balance::{BackendView, View};
use crate::config::{ActiveRoute, Config};
use crate::stats::{BackendStats, Totals};
use routes::control::Answers;
use routes::stats::{BackendCounts, Counts, RouteCounts, Stats};
use std::collections::HashMap;
use std::sync::atomic::Ordering::Relaxed;

/// Reads the counters of the process and of the `wanted` routes.
pub(crate) fn stats(config: &Config, totals: &Totals, log: &AccessLog, wanted: impl Fn(&str) -> bool) -> Stats {
    let Totals { connections_open, connections_accepted, handshakes_failed, unrouted, streams: _ } = totals;
    let routes = config.routes.iter().filter(|active| wanted(&active.route.name));
    Stats {
        node: config.snapshot.node.clone(),
        connections_open: connections_open.load(Relaxed),
        connections_accepted: connections_accepted.load(Relaxed),
        handshakes_failed: handshakes_failed.load(Relaxed),
        log_lines_dropped: log.dropped(),
        unrouted: unrouted.read(),
        routes: routes.map(|active| route_counts(active)).collect(),
    }
}

/// Reads the statuses of the routes that have given an answer.
pub(crate) fn answers(config: &Config) -> Vec<Answers> {
    let all = config.routes.iter().map(|active| (&active.route.name, active.stats.counters().read().statuses));
    let used = all.filter(|(_, statuses)| *statuses != [0; 5]);
    used.map(|(route, statuses)| Answers { route: route.clone(), statuses }).collect()
}

/// Returns the counters in Prometheus's text format.
pub(crate) fn metrics(config: &Config, totals: &Totals, log: &AccessLog) -> String {
    routes::stats::prometheus(&[stats(config, totals, log, |_| true)])
}

fn route_counts(active: &ActiveRoute) -> RouteCounts {
    let View { backends: states, queued, circuit_open } = active.balancer.view();
    let mut by_address: HashMap<_, Vec<&BackendView>> = HashMap::new();
    for state in &states {
        by_address.entry(state.backend.address).or_default().push(state);
    }
    let of_backend = |BackendStats { backend, counters, names: _ }: &BackendStats| {
        let states = || by_address.get(&backend.address).into_iter().flatten();
        BackendCounts {
            name: backend.name.clone(),
            address: backend.address.to_string(),
            node: backend.node.clone(),
            ejected: states().any(|state| state.ejected).into(),
            counts: Counts { active: states().map(|state| u64::from(state.open)).sum(), ..counters.read() },
        }
    };
    RouteCounts {
        name: active.route.name.clone(),
        counts: active.stats.counters().read(),
        queued: queued as u64,
        circuit_open: circuit_open.into(),
        faulty: active.route.fault.is_some() || active.chain.fault().is_some(),
        redirect: active.route.is_redirect(),
        backends: active.stats.backends().iter().map(of_backend).collect(),
    }
}
