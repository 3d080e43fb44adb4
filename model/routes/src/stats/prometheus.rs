//! Writes statistics in Prometheus's text format, version 0.0.4.

use super::{Counts, LATENCY_BOUNDS_US, Stats};
use std::time::Duration;
use text::prometheus::Exposition;

/// A metric: its name without prefix, its help text, and the function that reads its value.
type Metric<T> = (&'static str, &'static str, fn(&T) -> u64);

const OF_PROCESS: &[Metric<Stats>] = &[
    ("connections_open", "Client connections that are open.", |stats| stats.connections_open),
    ("connections_total", "Client connections that were accepted.", |stats| stats.connections_accepted),
    ("tls_handshake_errors_total", "TLS handshakes that failed.", |stats| stats.handshakes_failed),
    ("access_log_dropped_lines_total", "Lines of the access log that were lost.", |stats| stats.log_lines_dropped),
];

const OF_REQUESTS: &[Metric<Counts>] = &[
    ("requests_active", "Requests that are open.", |counts| counts.active),
    ("received_bytes_total", "Bytes of request bodies.", |counts| counts.received_bytes),
    ("sent_bytes_total", "Bytes of response bodies.", |counts| counts.sent_bytes),
    ("errors_total", "Requests that no backend answered.", |counts| counts.errors),
    ("aborted_total", "Requests that ended before the response was complete.", |counts| counts.aborted),
    ("retries_total", "Attempts after the first one of each request.", |counts| counts.retries),
];

/// Returns the metrics of the given proxies. Each sample has the label `node`.
#[must_use]
pub fn prometheus(proxies: &[Stats]) -> String {
    let mut page = Exposition::default();
    for stats in proxies {
        let node = ("node", stats.node.as_str());
        for (name, help, read) in OF_PROCESS {
            page.add(&format!("shoal_edge_{name}"), help, &[node], read(stats) as f64);
        }
        add_requests(&mut page, "route", &[node], &stats.unrouted);
        for route in &stats.routes {
            let labels = [node, ("route", &route.name)];
            add_requests(&mut page, "route", &labels, &route.counts);
            page.add("shoal_route_requests_queued", "Requests that wait for a backend.", &labels, route.queued as f64);
            let help = "1 while the circuit breaker is open.";
            page.add("shoal_route_circuit_open", help, &labels, route.circuit_open as f64);
            for backend in &route.backends {
                let labels = [node, ("route", &route.name), ("backend", &backend.name), ("address", &backend.address)];
                add_requests(&mut page, "backend", &labels, &backend.counts);
                let help = "1 while the proxy avoids the backend after failures.";
                page.add("shoal_backend_ejected", help, &labels, backend.ejected as f64);
            }
        }
    }
    page.to_string()
}

fn add_requests(page: &mut Exposition, scope: &str, labels: &[(&str, &str)], counts: &Counts) {
    for (class, count) in (1..).zip(counts.statuses) {
        let code = format!("{class}xx");
        let labels = [labels, &[("code", code.as_str())]].concat();
        let help = "Finished requests by the class of their status.";
        page.add(&format!("shoal_{scope}_requests_total"), help, &labels, count as f64);
    }
    for (name, help, read) in OF_REQUESTS {
        page.add(&format!("shoal_{scope}_{name}"), help, labels, read(counts) as f64);
    }
    let bounds = LATENCY_BOUNDS_US.iter().copied().map(seconds).chain([f64::INFINITY]);
    let buckets: Vec<_> = bounds.zip(counts.latency).collect();
    let name = format!("shoal_{scope}_response_seconds");
    let help = "Time from a request's header to its response's header.";
    page.add_histogram(&name, help, labels, &buckets, seconds(counts.latency_sum_us));
}

fn seconds(microseconds: u64) -> f64 {
    Duration::from_micros(microseconds).as_secs_f64()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stats::RouteCounts;

    #[test]
    fn buckets_are_cumulative_and_labels_are_escaped() {
        let mut route = RouteCounts { name: "a\"\\\n".into(), ..RouteCounts::default() };
        (route.counts.latency[0], route.counts.latency[2], route.counts.latency[15]) = (1, 2, 4);
        let text = prometheus(&[Stats { node: "n".into(), routes: vec![route], ..Stats::default() }]);
        for (bound, count) in [("0.0005", 1), ("0.001", 1), ("0.0025", 3), ("60", 3), ("+Inf", 7)] {
            let line =
                format!(r#"shoal_route_response_seconds_bucket{{node="n",route="a\"\\\n",le="{bound}"}} {count}"#);
            assert!(text.lines().any(|found| found == line), "{line} is missing in\n{text}");
        }
    }
}
