//! The quantities that are drawn for containers, services and nodes.

use super::graph::Unit;

pub(super) type Combine = fn(f64, f64) -> f64;

/// One quantity: the sum of the series that a selector matches.
#[derive(Debug, Clone, Copy)]
pub struct Panel {
    /// The name in JSON.
    pub(super) key: &'static str,
    pub(super) title: &'static str,
    pub(super) unit: Unit,
    /// ANSI's code of the graph's colour.
    pub(super) colour: u8,
    pub(super) selector: &'static str,
    /// The selector of a second sum, and the function that combines the two.
    pub(super) second: Option<(&'static str, Combine)>,
    /// True if the series are counters, of which the increase per second is drawn.
    pub(super) rate: bool,
}

const RED: u8 = 31;
const GREEN: u8 = 32;
const YELLOW: u8 = 33;
const MAGENTA: u8 = 35;
const CYAN: u8 = 36;

/// The panels of a container. A table shows the first ones.
pub const CONTAINER: &[Panel] = &[
    cpu("container_cpu_usage_seconds_total"),
    memory("container_memory_working_set_bytes"),
    traffic("network_in", "Network in", MAGENTA, "container_network_receive_bytes_total"),
    traffic("network_out", "Network out", MAGENTA, "container_network_transmit_bytes_total"),
    traffic("disk_read", "Disk read", YELLOW, "container_fs_reads_bytes_total"),
    traffic("disk_written", "Disk written", YELLOW, "container_fs_writes_bytes_total"),
];

/// The panels of a service: its containers, the requests of its routes, and its replicas.
pub const SERVICE: &[Panel] = &[
    CONTAINER[0],
    CONTAINER[1],
    count("requests", "Requests a second", CYAN, "shoal_route_requests_total", true),
    count("errors", "Errors (5xx) a second", RED, r#"shoal_route_requests_total{code="5xx"}"#, true),
    Panel {
        unit: Unit::Seconds,
        second: Some(("shoal_route_response_seconds_count", |sum, count| sum / count)),
        ..count("latency", "Mean latency", YELLOW, "shoal_route_response_seconds_sum", true)
    },
    count("replicas_ready", "Replicas ready", GREEN, "shoal_service_replicas_ready", false),
    Panel {
        second: Some(("shoal_service_replicas_ready", |wanted, ready| (wanted - ready).max(0.0))),
        ..count("replicas_missing", "Replicas missing", RED, "shoal_service_replicas_wanted", false)
    },
    CONTAINER[2],
    CONTAINER[3],
    CONTAINER[4],
    CONTAINER[5],
];

/// The panels of a host.
pub const NODE: &[Panel] = &[
    cpu(r#"node_cpu_seconds_total{mode!~"idle|iowait|steal"}"#),
    Panel {
        second: Some(("node_memory_MemAvailable_bytes", |total, available| total - available)),
        ..memory("node_memory_MemTotal_bytes")
    },
    traffic("network_in", "Network in", MAGENTA, "node_network_receive_bytes_total"),
    traffic("network_out", "Network out", MAGENTA, "node_network_transmit_bytes_total"),
    traffic("disk_read", "Disk read", YELLOW, "node_disk_read_bytes_total"),
    traffic("disk_written", "Disk written", YELLOW, "node_disk_written_bytes_total"),
];

/// The panel of `--metric`. The flag gives the selector.
pub(super) const VALUE: &[Panel] = &[any("Value", false)];
/// The panel of `--metric` with `--rate`.
pub(super) const RATE: &[Panel] = &[any("Per second", true)];

const fn cpu(selector: &'static str) -> Panel {
    Panel { key: "cpu", title: "CPU", unit: Unit::Percent, colour: CYAN, selector, second: None, rate: true }
}

const fn memory(selector: &'static str) -> Panel {
    Panel { key: "memory", title: "Memory", unit: Unit::Memory, colour: GREEN, selector, second: None, rate: false }
}

const fn traffic(key: &'static str, title: &'static str, colour: u8, selector: &'static str) -> Panel {
    Panel { key, title, unit: Unit::BytesPerSecond, colour, selector, second: None, rate: true }
}

const fn any(title: &'static str, rate: bool) -> Panel {
    count("value", title, CYAN, "", rate)
}

const fn count(key: &'static str, title: &'static str, colour: u8, selector: &'static str, rate: bool) -> Panel {
    Panel { key, title, unit: Unit::Number, colour, selector, second: None, rate }
}
