//! The table of `shoal route stats`: a row for each route, followed by a row for each backend.

use crate::output::table::aligned_to;
use routes::stats::{BackendCounts, Counts, LATENCY_BOUNDS_US, RouteCounts, Stats};
use std::time::Duration;
use text::quantity::show_size;

const HEADINGS: [&str; 18] = [
    "ROUTE/BACKEND",
    "NODE",
    "STATUS",
    "QUEUED",
    "ACTIVE",
    "REQUESTS",
    "REQ/S",
    "2XX",
    "3XX",
    "4XX",
    "5XX",
    "ERRORS",
    "RETRIES",
    "ABORTED",
    "IN",
    "OUT",
    "AVERAGE",
    "P99",
];
/// The position of `REQ/S`, which needs two samples.
const RATE_COLUMN: usize = 6;

/// Formats the summed statistics of all proxies. `earlier` holds a previous sum and its age.
pub(super) fn table(sum: &Stats, proxies: usize, earlier: Option<(&Stats, Duration)>) -> String {
    let rate = |now: &Counts, before: Option<&Counts>| {
        let rate = |(before, (_, age)): (&Counts, (_, Duration))| {
            format!("{:.0}", now.requests().saturating_sub(before.requests()) as f64 / age.as_secs_f64())
        };
        before.zip(earlier).map_or_else(|| "-".to_owned(), rate)
    };
    let mut rows = vec![HEADINGS.map(str::to_owned).to_vec()];
    for route in &sum.routes {
        let before = earlier.and_then(|(stats, _)| stats.routes.iter().find(|old| old.name == route.name));
        let start = [route.name.clone(), String::new(), route_status(route, proxies), route.queued.to_string()];
        rows.push(row(start, &route.counts, rate(&route.counts, before.map(|old| &old.counts))));
        for backend in &route.backends {
            let before = before.and_then(|old| old.backends.iter().find(|old| old.address == backend.address));
            let start =
                [format!("  {}", backend.name), backend.node.clone(), backend_status(backend, proxies), String::new()];
            rows.push(row(start, &backend.counts, rate(&backend.counts, before.map(|old| &old.counts))));
        }
    }
    if sum.unrouted.requests() > 0 {
        let start = ["(no route)", "", "", ""].map(str::to_owned);
        rows.push(row(start, &sum.unrouted, rate(&sum.unrouted, earlier.map(|(stats, _)| &stats.unrouted))));
    }
    if earlier.is_none() {
        rows.iter_mut().for_each(|row| drop(row.remove(RATE_COLUMN)));
    }
    format!("{}\n\n{}", summary(sum, proxies), aligned_to(0, &rows))
}

fn summary(sum: &Stats, proxies: usize) -> String {
    let Stats { connections_open: open, connections_accepted: accepted, handshakes_failed, log_lines_dropped, .. } =
        sum;
    let lost = if *log_lines_dropped > 0 { format!("   Lost log lines: {log_lines_dropped}") } else { String::new() };
    format!(
        "Nodes: {proxies}   Connections: {open} open, {accepted} in total   Failed TLS handshakes: {handshakes_failed}{lost}"
    )
}

fn route_status(route: &RouteCounts, proxies: usize) -> String {
    let up = route.backends.iter().filter(|backend| backend.ejected < proxies as u64).count();
    match (route.circuit_open, route.backends.len()) {
        _ if route.faulty => "faulty (503)".to_owned(),
        (0, 0) if route.redirect => "redirect".to_owned(),
        (0, 0) => "no backend".to_owned(),
        (0, all) => format!("{up}/{all} up"),
        (open, _) => format!("circuit open on {open}/{proxies}"),
    }
}

fn backend_status(backend: &BackendCounts, proxies: usize) -> String {
    if backend.ejected == 0 { "up".to_owned() } else { format!("ejected on {}/{proxies}", backend.ejected) }
}

fn row(start: [String; 4], counts: &Counts, rate: String) -> Vec<String> {
    let Counts { active, statuses, received_bytes, sent_bytes, errors, aborted, retries, latency: _, latency_sum_us } =
        counts;
    let mut row = start.to_vec();
    row.extend([active.to_string(), counts.requests().to_string(), rate]);
    row.extend(statuses[1..].iter().chain([errors, retries, aborted]).map(u64::to_string));
    row.extend([show_size(*received_bytes), show_size(*sent_bytes)]);
    row.push(latency_sum_us.checked_div(counts.requests()).map_or_else(|| "-".to_owned(), time));
    row.push(counts.latency_bucket(99).map_or_else(|| "-".to_owned(), bound));
    row
}

/// Describes the times in a bucket of the latency histogram.
fn bound(bucket: usize) -> String {
    let [.., longest] = LATENCY_BOUNDS_US;
    LATENCY_BOUNDS_US.get(bucket).map_or_else(|| format!(">{}", time(longest)), |us| format!("<{}", time(*us)))
}

fn time(microseconds: u64) -> String {
    let (tenths, unit) =
        if microseconds < 1_000_000 { (microseconds / 100, "ms") } else { (microseconds / 100_000, "s") };
    format!("{}{unit}", tenths as f64 / 10.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stats(requests: u64) -> Stats {
        let mut counts =
            Counts { statuses: [0, requests, 0, 0, 0], latency_sum_us: requests * 1_250, ..Counts::default() };
        (counts.latency[2], counts.sent_bytes) = (requests, requests * 100);
        let backend = |name: &str, ejected, counts| BackendCounts {
            name: name.into(),
            address: name.into(),
            node: "n1".into(),
            ejected,
            counts,
        };
        let backends = vec![backend("web.1", 0, counts.clone()), backend("web.2", 2, Counts::default())];
        Stats {
            routes: vec![RouteCounts { name: "shop".into(), counts, backends, ..RouteCounts::default() }],
            ..Stats::default()
        }
    }

    #[test]
    fn a_route_is_followed_by_its_backends() {
        let text = table(&stats(30), 2, Some((&stats(10), Duration::from_secs(2))));
        let rows: Vec<String> =
            text.lines().skip(3).map(|line| line.split_whitespace().collect::<Vec<_>>().join(" ")).collect();
        let expected = [
            "shop 1/2 up 0 0 30 10 30 0 0 0 0 0 0 0B 3kB 1.2ms <2.5ms",
            "web.1 n1 up 0 30 10 30 0 0 0 0 0 0 0B 3kB 1.2ms <2.5ms",
            "web.2 n1 ejected on 2/2 0 0 0 0 0 0 0 0 0 0 0B 0B - -",
        ];
        assert_eq!(rows, expected);
        assert!(!table(&stats(30), 2, None).contains("REQ/S"));
    }
}
