//! The names and labels of the series that are stored for containers and for the host.
//!
//! The names are those of cAdvisor and node_exporter. Unlike theirs, the series of rings are sums
//! over all processors, disks and interfaces, so they have no label `cpu`, `device` or `interface`.

use super::MESH_WIDE;
use super::track::label_in;
use crate::series::Labels;
use engine::observe::{ContainerField, Field, HostField};
use std::collections::BTreeMap;

/// The series in which a field of a ring is stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Metric {
    pub name: &'static str,
    /// The name and value of a label that tells several fields of one metric apart.
    pub label: Option<(&'static str, &'static str)>,
    /// The number of the field's units in the smallest stored amount.
    precision: u64,
    /// The number of the smallest stored amounts in the metric's unit.
    scale: u32,
}

impl Metric {
    /// Converts the value of a field to the unit of the metric.
    ///
    /// Times are cut to milliseconds, which is 0.01 % of a processor over ten seconds. Nanoseconds
    /// would add 2.5 bytes of noise to each sample.
    pub fn value(&self, field: u64) -> f64 {
        (field / self.precision) as f64 / f64::from(self.scale)
    }
}

/// Returns the metric of a container's field.
pub fn container_metric(field: ContainerField) -> Metric {
    use ContainerField as F;
    match field {
        F::CpuNs => nanoseconds("container_cpu_usage_seconds_total"),
        F::CpuUserNs => nanoseconds("container_cpu_user_seconds_total"),
        F::CpuSystemNs => nanoseconds("container_cpu_system_seconds_total"),
        F::CpuPeriods => plain("container_cpu_cfs_periods_total"),
        F::CpuThrottledPeriods => plain("container_cpu_cfs_throttled_periods_total"),
        F::CpuThrottledNs => nanoseconds("container_cpu_cfs_throttled_seconds_total"),
        F::MemoryUsage => plain("container_memory_usage_bytes"),
        F::MemoryRss => plain("container_memory_rss"),
        F::MemoryCache => plain("container_memory_cache"),
        F::MemoryWorkingSet => plain("container_memory_working_set_bytes"),
        F::MemoryLimit => plain("container_spec_memory_limit_bytes"),
        F::MemoryPeak => plain("container_memory_max_usage_bytes"),
        F::OomKills => plain("container_oom_events_total"),
        F::Pids => plain("container_threads"),
        F::DiskReadBytes => plain("container_fs_reads_bytes_total"),
        F::DiskWrittenBytes => plain("container_fs_writes_bytes_total"),
        F::DiskReads => plain("container_fs_reads_total"),
        F::DiskWrites => plain("container_fs_writes_total"),
        F::ReceivedBytes => plain("container_network_receive_bytes_total"),
        F::ReceivedPackets => plain("container_network_receive_packets_total"),
        F::ReceivedErrors => plain("container_network_receive_errors_total"),
        F::ReceivedDropped => plain("container_network_receive_packets_dropped_total"),
        F::SentBytes => plain("container_network_transmit_bytes_total"),
        F::SentPackets => plain("container_network_transmit_packets_total"),
        F::SentErrors => plain("container_network_transmit_errors_total"),
        F::SentDropped => plain("container_network_transmit_packets_dropped_total"),
    }
}

/// Returns the metric of a field of the host.
pub fn host_metric(field: HostField) -> Metric {
    use HostField as F;
    let cpu = |mode| Metric { label: Some(("mode", mode)), ..nanoseconds("node_cpu_seconds_total") };
    match field {
        F::CpuUserNs => cpu("user"),
        F::CpuNiceNs => cpu("nice"),
        F::CpuSystemNs => cpu("system"),
        F::CpuIdleNs => cpu("idle"),
        F::CpuIowaitNs => cpu("iowait"),
        F::CpuIrqNs => cpu("irq"),
        F::CpuSoftirqNs => cpu("softirq"),
        F::CpuStealNs => cpu("steal"),
        F::CpuCount => plain("machine_cpu_cores"),
        F::MemoryTotal => plain("node_memory_MemTotal_bytes"),
        F::MemoryFree => plain("node_memory_MemFree_bytes"),
        F::MemoryAvailable => plain("node_memory_MemAvailable_bytes"),
        F::MemoryBuffers => plain("node_memory_Buffers_bytes"),
        F::MemoryCached => plain("node_memory_Cached_bytes"),
        F::SwapTotal => plain("node_memory_SwapTotal_bytes"),
        F::SwapFree => plain("node_memory_SwapFree_bytes"),
        F::Load1 => hundredths("node_load1"),
        F::Load5 => hundredths("node_load5"),
        F::Load15 => hundredths("node_load15"),
        F::FilesystemSize => plain("node_filesystem_size_bytes"),
        F::FilesystemFree => plain("node_filesystem_free_bytes"),
        F::FilesystemAvailable => plain("node_filesystem_avail_bytes"),
        F::DiskReadBytes => plain("node_disk_read_bytes_total"),
        F::DiskWrittenBytes => plain("node_disk_written_bytes_total"),
        F::DiskReads => plain("node_disk_reads_completed_total"),
        F::DiskWrites => plain("node_disk_writes_completed_total"),
        F::ReceivedBytes => plain("node_network_receive_bytes_total"),
        F::ReceivedPackets => plain("node_network_receive_packets_total"),
        F::ReceivedErrors => plain("node_network_receive_errs_total"),
        F::ReceivedDropped => plain("node_network_receive_drop_total"),
        F::SentBytes => plain("node_network_transmit_bytes_total"),
        F::SentPackets => plain("node_network_transmit_packets_total"),
        F::SentErrors => plain("node_network_transmit_errs_total"),
        F::SentDropped => plain("node_network_transmit_drop_total"),
        F::PressureCpuSomeUs => microseconds("node_pressure_cpu_waiting_seconds_total"),
        F::PressureMemorySomeUs => microseconds("node_pressure_memory_waiting_seconds_total"),
        F::PressureMemoryFullUs => microseconds("node_pressure_memory_stalled_seconds_total"),
        F::PressureIoSomeUs => microseconds("node_pressure_io_waiting_seconds_total"),
        F::PressureIoFullUs => microseconds("node_pressure_io_stalled_seconds_total"),
    }
}

/// Returns true for the metrics of rings. Such a series always has its own node's label.
pub fn is_sampled(name: &str) -> bool {
    let of_containers = ContainerField::ALL.iter().map(|&field| container_metric(field));
    of_containers.chain(HostField::ALL.iter().map(|&field| host_metric(field))).any(|metric| metric.name == name)
}

/// The label of a series with the id of the mesh's project whose members may read it.
pub const PROJECT_ID: &str = "shoal_project_id";

/// Returns the labels of all series of a container whose own labels are `own`: `id`, `name`,
/// `image`, and where they apply `service`, `slot`, `stack`, `project` and [`PROJECT_ID`].
pub fn container_labels(id: &str, name: &str, image: &str, own: &BTreeMap<String, String>) -> Labels {
    let label = |key: &str| own.get(key).map(String::as_str);
    // The container of an instance is named SERVICE.SLOT.INSTANCE.
    let slot = || {
        let rest = name.strip_prefix(label("shoal.service")?)?.strip_suffix(label("shoal.instance")?)?;
        rest.strip_prefix('.')?.strip_suffix('.')
    };
    let labels = [
        ("id", Some(id)),
        ("name", Some(name)),
        ("image", Some(image)),
        ("service", label("shoal.service").or_else(|| label("com.docker.compose.service"))),
        ("slot", slot().or_else(|| label("com.docker.compose.container-number"))),
        ("stack", label("com.docker.stack.namespace")),
        // A replica inherits this label from an image that compose has built.
        ("project", label("com.docker.compose.project").filter(|_| label("shoal.service").is_none())),
        (PROJECT_ID, label(container::overlay::PROJECT_ID_LABEL)),
    ];
    let present = labels.into_iter().filter_map(|(name, value)| Some((name, value.filter(|value| !value.is_empty())?)));
    present
        .map(|(name, value)| (name.to_owned(), value[..value.floor_char_boundary(MAX_VALUE_BYTES)].to_owned()))
        .collect()
}

/// The beginnings of the names that shoal stores itself. A program's metric of such a name gets the
/// prefix `exported_`, so that it cannot falsify the graphs of containers and nodes.
pub const RESERVED_METRICS: [&str; 4] = ["container_", "machine_", "node_", "shoal_"];

/// Returns true if no scrape stores a metric of this name.
pub(crate) fn is_reserved(metric: &str) -> bool {
    RESERVED_METRICS.iter().any(|start| metric.starts_with(start))
}

/// Returns the label `job` that queries give a metric with a reserved name, or the empty text.
pub(crate) fn job_of(metric: &str) -> &'static str {
    match metric.split_once('_') {
        Some(("container", _)) => "cadvisor",
        Some(("node" | "machine", _)) => "node",
        Some(("shoal", _)) => "shoal",
        _ => "",
    }
}

/// The label with which the details of the host are stored. The series of its ring have no job.
pub(crate) const DETAIL_LABEL: (&str, &str) = ("job", "node");

/// Returns true for the parts of the key of a detail. A program's series has an id, and an imported
/// one has an instance.
pub(crate) fn is_detail(parts: &[&str]) -> bool {
    label_in(parts, DETAIL_LABEL.0) == DETAIL_LABEL.1
        && ["id", "instance", MESH_WIDE].iter().all(|label| label_in(parts, label).is_empty())
}

/// The longest value of a container's label that is stored. Every series repeats it in memory.
const MAX_VALUE_BYTES: usize = 512;

fn plain(name: &'static str) -> Metric {
    Metric { name, label: None, precision: 1, scale: 1 }
}

fn hundredths(name: &'static str) -> Metric {
    Metric { scale: 100, ..plain(name) }
}

fn microseconds(name: &'static str) -> Metric {
    Metric { precision: 1000, scale: 1000, ..plain(name) }
}

fn nanoseconds(name: &'static str) -> Metric {
    Metric { precision: 1_000_000, scale: 1000, ..plain(name) }
}
