//! Writes statistics in Prometheus's text format, version 0.0.4.

use super::{Counts, LATENCY_BOUNDS_US, RouteCounts, Stats, total};
use std::fmt::{Display, Write as _};
use std::time::Duration;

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
    let mut out = Text::default();
    let (mut routes, mut states, mut backends, mut ejected) = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
    for (name, help, read) in OF_PROCESS {
        let samples = proxies.iter().map(|stats| (label("node", &stats.node), read(stats)));
        out.metric(&format!("edge_{name}"), help, samples);
    }
    for stats in proxies {
        let of_route = |name: &str| format!("{},{}", label("node", &stats.node), label("route", name));
        routes.push((of_route(""), &stats.unrouted));
        for route in &stats.routes {
            let labels = of_route(&route.name);
            for backend in &route.backends {
                let labels =
                    format!("{labels},{},{}", label("backend", &backend.name), label("address", &backend.address));
                ejected.push((labels.clone(), backend.ejected));
                backends.push((labels, &backend.counts));
            }
            states.push((labels.clone(), route));
            routes.push((labels, &route.counts));
        }
    }
    out.requests("route", &routes);
    let of_states = |read: fn(&RouteCounts) -> u64| states.iter().map(move |(labels, route)| (labels, read(route)));
    out.metric("route_requests_queued", "Requests that wait for a backend.", of_states(|route| route.queued));
    out.metric("route_circuit_open", "1 while the circuit breaker is open.", of_states(|route| route.circuit_open));
    out.requests("backend", &backends);
    out.metric("backend_ejected", "1 while the proxy avoids the backend after failures.", ejected);
    out.0
}

#[derive(Default)]
struct Text(String);

impl Text {
    /// Writes all metrics of [`Counts`]. Each row has its labels as text.
    fn requests(&mut self, scope: &str, rows: &[(String, &Counts)]) {
        let by_class = rows.iter().flat_map(|(labels, counts)| {
            (1..).zip(counts.statuses).map(move |(class, count)| (format!("{labels},code=\"{class}xx\""), count))
        });
        self.metric(&format!("{scope}_requests_total"), "Finished requests by the class of their status.", by_class);
        for (name, help, read) in OF_REQUESTS {
            self.metric(&format!("{scope}_{name}"), help, rows.iter().map(|(labels, counts)| (labels, read(counts))));
        }
        let name = format!("{scope}_response_seconds");
        self.head(&name, "Time from a request's header to its response's header.", "histogram");
        for (labels, counts) in rows {
            let bounds = LATENCY_BOUNDS_US.iter().map(|us| seconds(*us).to_string()).chain(["+Inf".to_owned()]);
            for (last, bound) in bounds.enumerate() {
                self.sample(&name, "_bucket", format_args!("{labels},le=\"{bound}\""), total(&counts.latency[..=last]));
            }
            self.sample(&name, "_sum", labels, seconds(counts.latency_sum_us));
            self.sample(&name, "_count", labels, total(&counts.latency));
        }
    }

    /// Writes a counter if the name ends with `_total`, and a gauge otherwise.
    fn metric(&mut self, name: &str, help: &str, samples: impl IntoIterator<Item = (impl Display, u64)>) {
        self.head(name, help, if name.ends_with("_total") { "counter" } else { "gauge" });
        samples.into_iter().for_each(|(labels, value)| self.sample(name, "", labels, value));
    }

    fn head(&mut self, name: &str, help: &str, kind: &str) {
        let _ = writeln!(self.0, "# HELP shoal_{name} {help}\n# TYPE shoal_{name} {kind}");
    }

    fn sample(&mut self, name: &str, suffix: &str, labels: impl Display, value: impl Display) {
        let _ = writeln!(self.0, "shoal_{name}{suffix}{{{labels}}} {value}");
    }
}

fn label(name: &str, value: &str) -> String {
    format!("{name}=\"{}\"", value.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n"))
}

fn seconds(microseconds: u64) -> f64 {
    Duration::from_micros(microseconds).as_secs_f64()
}

#[cfg(test)]
mod tests {
    use super::*;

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
