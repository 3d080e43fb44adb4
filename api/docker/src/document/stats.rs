//! Builds docker's document of a container's resource usage.

use engine::host::cgroup::counters::{BlockDevice, Cpu, Memory};
use engine::{Container, Interface, Sample};
use serde_json::{Map, Value, json};
use text::time::rfc3339;

/// Builds the document from the current sample and the one before it. Clients compute the CPU usage
/// from the difference of the two. `now` is `None` for a container that is not running.
pub(crate) fn document(
    container: &Container,
    now: Option<&Sample>,
    before: Option<&Sample>,
    host_memory: u64,
) -> Value {
    let nothing = Sample::default();
    let sample = now.unwrap_or(&nothing);
    let before = before.unwrap_or(&nothing);
    let counters = &sample.counters;
    let mut document = json!({
        "id": container.id(),
        "name": format!("/{}", container.name()),
        "read": rfc3339(sample.time),
        "preread": rfc3339(before.time),
        "cpu_stats": cpu(sample),
        "precpu_stats": cpu(before),
        "blkio_stats": block_io(&counters.devices),
        "memory_stats": {},
        "pids_stats": {},
        "num_procs": 0,
        "storage_stats": {},
    });
    if now.is_none() {
        return document;
    }
    document["memory_stats"] = memory(&counters.memory, host_memory);
    document["pids_stats"]["current"] = counters.pids.into();
    if let Some(limit) = counters.pids_limit {
        document["pids_stats"]["limit"] = limit.into();
    }
    if !sample.interfaces.is_empty() {
        document["networks"] = sample.interfaces.iter().map(interface).collect::<Map<_, _>>().into();
    }
    document
}

fn cpu(sample: &Sample) -> Value {
    let Cpu { total_ns, user_ns, kernel_ns, per_cpu_ns, periods, throttled_periods, throttled_ns } =
        &sample.counters.cpu;
    let mut cpu = json!({
        "cpu_usage": {"total_usage": total_ns, "usage_in_kernelmode": kernel_ns, "usage_in_usermode": user_ns},
        "throttling_data": {"periods": periods, "throttled_periods": throttled_periods, "throttled_time": throttled_ns},
    });
    if !per_cpu_ns.is_empty() {
        cpu["cpu_usage"]["percpu_usage"] = json!(per_cpu_ns);
    }
    if sample.host_cpus > 0 {
        (cpu["system_cpu_usage"], cpu["online_cpus"]) = (sample.host_cpu_ns.into(), sample.host_cpus.into());
    }
    cpu
}

fn memory(memory: &Memory, host_memory: u64) -> Value {
    let Memory { usage, peak, failures, limit, details } = memory;
    let mut memory = json!({"usage": usage, "limit": limit.unwrap_or(u64::MAX).min(host_memory), "stats": details});
    for (key, count) in [("max_usage", *peak), ("failcnt", *failures)].into_iter().filter(|(_, count)| *count > 0) {
        memory[key] = count.into();
    }
    memory
}

fn block_io(devices: &[BlockDevice]) -> Value {
    let list = |counts: fn(&BlockDevice) -> [u64; 2]| -> Vec<Value> {
        let entries = |device: &BlockDevice| {
            let [read, written] = counts(device);
            let entry = |op, value| json!({"major": device.major, "minor": device.minor, "op": op, "value": value});
            [entry("Read", read), entry("Write", written)]
        };
        devices.iter().flat_map(entries).collect()
    };
    json!({
        "io_service_bytes_recursive": list(|device| [device.read_bytes, device.written_bytes]),
        "io_serviced_recursive": list(|device| [device.reads, device.writes]),
        "io_queue_recursive": [],
        "io_service_time_recursive": [],
        "io_wait_time_recursive": [],
        "io_merged_recursive": [],
        "io_time_recursive": [],
        "sectors_recursive": [],
    })
}

fn interface(Interface { name, received, sent }: &Interface) -> (String, Value) {
    let counters = json!({
        "rx_bytes": received.bytes,
        "rx_packets": received.packets,
        "rx_errors": received.errors,
        "rx_dropped": received.dropped,
        "tx_bytes": sent.bytes,
        "tx_packets": sent.packets,
        "tx_errors": sent.errors,
        "tx_dropped": sent.dropped,
    });
    (name.clone(), counters)
}
