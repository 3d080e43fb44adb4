//! The quantities that are drawn for containers, services and nodes.

use super::graph::Unit;

/// One quantity: the sum of the series that a selector matches.
#[derive(Debug)]
pub struct Panel {
    /// The name in JSON.
    pub(super) key: &'static str,
    pub(super) title: &'static str,
    pub(super) unit: Unit,
    /// ANSI's code of the graph's colour.
    pub(super) colour: u8,
    pub(super) selector: &'static str,
    /// The series whose sum is subtracted.
    pub(super) minus: Option<&'static str>,
    /// True if the series are counters, of which the increase per second is drawn.
    pub(super) rate: bool,
}

const GREEN: u8 = 32;
const YELLOW: u8 = 33;
const MAGENTA: u8 = 35;
const CYAN: u8 = 36;

/// The panels of a container, or of all containers of a service. A table shows the first ones.
pub const CONTAINER: &[Panel] = &[
    cpu("container_cpu_usage_seconds_total"),
    memory("container_memory_working_set_bytes", None),
    traffic("network_in", "Network in", MAGENTA, "container_network_receive_bytes_total"),
    traffic("network_out", "Network out", MAGENTA, "container_network_transmit_bytes_total"),
    traffic("disk_read", "Disk read", YELLOW, "container_fs_reads_bytes_total"),
    traffic("disk_written", "Disk written", YELLOW, "container_fs_writes_bytes_total"),
];

/// The panels of a host.
pub const NODE: &[Panel] = &[
    cpu(r#"node_cpu_seconds_total{mode!~"idle|iowait|steal"}"#),
    memory("node_memory_MemTotal_bytes", Some("node_memory_MemAvailable_bytes")),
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
    Panel { key: "cpu", title: "CPU", unit: Unit::Percent, colour: CYAN, selector, minus: None, rate: true }
}

const fn memory(selector: &'static str, minus: Option<&'static str>) -> Panel {
    Panel { key: "memory", title: "Memory", unit: Unit::Memory, colour: GREEN, selector, minus, rate: false }
}

const fn traffic(key: &'static str, title: &'static str, colour: u8, selector: &'static str) -> Panel {
    Panel { key, title, unit: Unit::BytesPerSecond, colour, selector, minus: None, rate: true }
}

const fn any(title: &'static str, rate: bool) -> Panel {
    Panel { key: "value", title, unit: Unit::Number, colour: CYAN, selector: "", minus: None, rate }
}
