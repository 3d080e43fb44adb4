//! cAdvisor's metrics: `container_*` of each container and of the whole host, and `machine_*`.

use super::disks::{self, Disk, Mount};
use super::files::{Files, TICKS_PER_SECOND, VERSION, numbers, processors, value_of};
use super::network;
use engine::container::record::{Record, Status};
use engine::host::cgroup::counters::{BlockDevice, Cpu};
use engine::{Container, Engine, Reading};
use kernel::time::now;
use std::collections::{BTreeMap, BTreeSet};
use text::prometheus::{Exposition, Kind, label_name};
use text::time::Nanos;

/// Maximum size of the names and values of a container's own labels. Each of its some 50 series
/// repeats them, so further labels are left out.
const LABEL_BYTES_MAX: usize = 2048;
/// The labels that tell whose container it is. One that ends in a dot is a prefix.
const OWNER_LABELS: [&str; 8] = [
    "com.docker.compose.",
    "com.docker.stack.namespace",
    "com.docker.swarm.",
    "shoal.instance",
    "shoal.node",
    "shoal.project",
    "shoal.project-id",
    "shoal.service",
];
/// Maximum number of network interfaces of one container. A container can create any number.
const INTERFACES_MAX: usize = 16;

/// The help text of each metric, without the prefix `container_`.
const HELP: &[(&str, &str)] = &[
    ("cpu_cfs_periods_total", "Scheduling periods under a CPU limit."),
    ("cpu_cfs_throttled_periods_total", "Scheduling periods in which the CPU limit was reached."),
    ("cpu_cfs_throttled_seconds_total", "Time that the container waited because of its CPU limit."),
    ("cpu_system_seconds_total", "CPU time in the kernel."),
    ("cpu_usage_seconds_total", "CPU time."),
    ("cpu_user_seconds_total", "CPU time outside the kernel."),
    ("fs_inodes_free", "Free inodes of the file system."),
    ("fs_inodes_total", "Inodes of the file system."),
    ("fs_limit_bytes", "Size of the file system."),
    ("fs_reads_bytes_total", "Bytes that were read from the device."),
    ("fs_reads_total", "Reads from the device."),
    ("fs_usage_bytes", "Used space of the file system."),
    ("fs_writes_bytes_total", "Bytes that were written to the device."),
    ("fs_writes_total", "Writes to the device."),
    ("last_seen", "Time of this measurement since the Unix epoch."),
    ("memory_cache", "Bytes of the file cache."),
    ("memory_failcnt", "Times that the memory limit was reached."),
    ("memory_mapped_file", "Bytes of files that are mapped into memory."),
    ("memory_max_usage_bytes", "Highest memory usage so far."),
    ("memory_rss", "Bytes of anonymous memory."),
    ("memory_swap", "Bytes that are swapped out."),
    ("memory_usage_bytes", "Memory usage, including the file cache."),
    ("memory_working_set_bytes", "Memory usage without the inactive file cache."),
    ("network_receive_bytes_total", "Bytes that were received."),
    ("network_receive_errors_total", "Errors while receiving."),
    ("network_receive_packets_dropped_total", "Received packets that were dropped."),
    ("network_receive_packets_total", "Packets that were received."),
    ("network_transmit_bytes_total", "Bytes that were sent."),
    ("network_transmit_errors_total", "Errors while sending."),
    ("network_transmit_packets_dropped_total", "Packets to send that were dropped."),
    ("network_transmit_packets_total", "Packets that were sent."),
    ("oom_events_total", "Processes that were killed for lack of memory."),
    ("spec_cpu_period", "Length of a scheduling period in microseconds."),
    ("spec_cpu_quota", "Limit on the CPU time in one period, in microseconds."),
    ("spec_cpu_shares", "Weight of the container when processors are busy."),
    ("spec_memory_limit_bytes", "Memory limit, or 0 if there is none."),
    ("spec_memory_reservation_limit_bytes", "Soft memory limit, or 0 if there is none."),
    ("spec_memory_swap_limit_bytes", "Limit on memory and swap together, or 0 if there is none."),
    ("start_time_seconds", "Time of the last start since the Unix epoch."),
    ("tasks_state", "Processes in each state."),
    ("threads", "Threads of the container."),
    ("threads_max", "Limit on threads, or 0 if there is none."),
];

/// Adds the series of one container, or of the whole host.
struct Writer<'a> {
    page: &'a mut Exposition,
    labels: Vec<(&'a str, &'a str)>,
}

/// Adds `machine_*`, and the sums of the host, which have the label `id="/"`.
pub(super) fn machine(files: &Files, mounts: &[Mount], page: &mut Exposition) {
    let [stat, memory] = ["proc/stat", "proc/meminfo"].map(|path| files.text(path).unwrap_or_default());
    let versions: [(&str, &str); 3] = [
        ("cadvisorVersion", VERSION),
        ("kernelVersion", &files.kernel("osrelease")),
        ("osVersion", &files.os_release("PRETTY_NAME")),
    ];
    page.add("cadvisor_version_info", "1, with the versions of shoal and the system in the labels.", &versions, 1.0);
    page.add("machine_cpu_cores", "Logical processors.", &[], processors(&stat).count() as f64);
    for (name, help, key) in [("memory", "Size of the memory.", "MemTotal"), ("swap", "Size of swap.", "SwapTotal")] {
        if let Some(size) = value_of(&memory, key) {
            page.add(&format!("machine_{name}_bytes"), help, &[], size * 1024.0);
        }
    }
    let mut out = Writer { page, labels: vec![("id", "/")] };
    out.add("last_seen", whole_seconds(now()));
    out.host_usage(&stat, &memory);
    for (name, columns) in network::interfaces(files).unwrap_or_default() {
        if let (Some(received), Some(sent)) = (columns.first_chunk(), columns.get(8..).and_then(<[f64]>::first_chunk))
            && is_external(&name)
        {
            out.interface(&name, *received, *sent);
        }
    }
    for disk in disks::disks(files).unwrap_or_default().iter().filter(|disk| disk.is_reported()) {
        if let Some(&[reads, _, read_bytes, _, writes, _, written_bytes]) = disk.values.first_chunk() {
            out.disk(&format!("/dev/{}", disk.name), [reads, read_bytes, writes, written_bytes]);
        }
    }
    out.filesystems(mounts);
}

/// Adds the series of each container that has processes. Any other keeps only its OOM kills, so
/// that an alert sees the kill that ended it.
pub(super) fn containers(engine: &Engine, files: &Files, containers: &[Container], page: &mut Exposition) {
    let disks = disks::disks(files).unwrap_or_default();
    for container in containers {
        let state = &container.state;
        let earlier_kills = container.state.earlier_oom_kills;
        let reading = matches!(state.status, Status::Running | Status::Paused).then(|| engine.reading(container));
        // The counters of a container that has just exited read as zero, which looks like a reset.
        let has_just_exited = reading.is_some() && !state.process.alive();
        if has_just_exited || (reading.is_none() && earlier_kills == 0) {
            continue;
        }
        let labels = labels(&container.record);
        let mut out = Writer { page, labels: labels.iter().map(|(k, v)| (k.as_str(), v.as_str())).collect() };
        let Some(reading) = reading else {
            out.add("oom_events_total", earlier_kills as f64);
            continue;
        };
        out.add("last_seen", whole_seconds(now()));
        out.add("start_time_seconds", whole_seconds(container.state.started));
        if reading.has_cgroup {
            out.cpu(&reading.counters.cpu);
            out.memory(&reading);
            out.add("oom_events_total", earlier_kills.saturating_add(reading.oom_kills) as f64);
            out.limits(&reading);
            out.tasks(&reading);
            reading.counters.devices.iter().for_each(|device| out.block_device(device, &disks));
        }
        for interface in reading.interfaces.iter().take(INTERFACES_MAX) {
            let [received, sent] = [interface.received, interface.sent]
                .map(|traffic| [traffic.bytes, traffic.packets, traffic.errors, traffic.dropped].map(|n| n as f64));
            out.interface(&interface.name, received, sent);
        }
    }
}

fn whole_seconds(time: Nanos) -> f64 {
    (time / 1_000_000_000) as f64
}

/// Returns false for loopback and for the host's end of container networks. Their traffic does not
/// leave the host, or is counted again on another interface.
fn is_external(interface: &str) -> bool {
    let is_veth = interface.strip_prefix("ve").is_some_and(|rest| rest.chars().all(|c| c.is_ascii_hexdigit()));
    interface != "lo" && !is_veth && !["sh-", "shoal", "veth", "docker"].iter().any(|own| interface.starts_with(own))
}

/// Returns true for a key such as `shoal-project`, which anybody may set, but which would get the
/// name of a protected label.
fn is_lookalike(key: &str) -> bool {
    let name = label_name(key);
    ["com.docker.compose.", "com.docker.stack.", "com.docker.swarm.", "shoal."]
        .iter()
        .any(|start| name.starts_with(&label_name(start)) && !key.starts_with(start))
}

/// Returns the labels of all series of a container.
fn labels(record: &Record) -> BTreeMap<String, String> {
    let own = &record.config.labels;
    // Dashboards select by the labels of docker, so those come first, and an image cannot set them.
    let is_reserved = |key: &str| ["com_docker_", "shoal_"].iter().any(|start| label_name(key).starts_with(start));
    let (mut reserved, others): (Vec<_>, Vec<_>) = own.iter().partition(|(key, _)| is_reserved(key));
    reserved.retain(|(key, _)| !is_lookalike(key));
    // Project members can set some reserved labels, which must not displace those of the owner.
    reserved.sort_by_key(|(key, value)| {
        let is_owner =
            OWNER_LABELS.iter().any(|own| key.as_str() == *own || (own.ends_with('.') && key.starts_with(own)));
        (!is_owner, key.len() + value.len())
    });
    let of_image = record.defaults.labels.iter().filter(|(key, _)| !is_reserved(key));
    let given = reserved.into_iter().chain(others).chain(of_image).map(|(key, value)| (key.as_str(), value));
    let mut labels = BTreeMap::from(
        [("id", format!("/docker/{}", record.id)), ("name", record.name.clone()), ("image", record.image.clone())]
            .map(|(name, value)| (name.to_owned(), value)),
    );
    let mut bytes_left = LABEL_BYTES_MAX;
    // The labels of HTTP routes can hold password hashes, and this page needs no token on loopback.
    for (key, value) in given.filter(|(key, _)| !key.to_lowercase().starts_with("traefik.")) {
        let name = format!("container_label_{}", label_name(key));
        if let Some(rest) = bytes_left.checked_sub(name.len() + value.len()) {
            bytes_left = rest;
            labels.entry(name).or_insert_with(|| value.clone());
        }
    }
    labels
}

impl Writer<'_> {
    fn add(&mut self, name: &str, value: f64) {
        self.add_with(name, ("", ""), value);
    }

    fn add_with(&mut self, name: &str, label: (&str, &str), value: f64) {
        let help = HELP.iter().find(|(known, _)| *known == name).map_or("", |(_, help)| help);
        let is_counter = name == "memory_failcnt" || (name.ends_with("_total") && name != "fs_inodes_total");
        let kind = if is_counter { Kind::Counter } else { Kind::Gauge };
        self.page.add_as(kind, &format!("container_{name}"), help, &[&self.labels[..], &[label]].concat(), value);
    }

    /// Adds the host's usage from `/proc`, because the root of cgroup v2 has no memory counters.
    fn host_usage(&mut self, stat: &str, memory: &str) -> Option<()> {
        let seconds: Vec<f64> = numbers(stat.lines().next()?).map(|ticks| ticks / TICKS_PER_SECOND).collect();
        let &[user, nice, system, _idle, _iowait, irq, softirq] = seconds.first_chunk()?;
        self.cpu_times(user + nice + system + irq + softirq, user + nice, system + irq + softirq);
        self.add("start_time_seconds", value_of(stat, "btime")?);
        let bytes = |key| value_of(memory, key).map(|size| size * 1024.0);
        let usage = bytes("MemTotal")? - bytes("MemFree")?;
        self.add("memory_usage_bytes", usage);
        self.add("memory_working_set_bytes", (usage - bytes("Inactive(file)")?).max(0.0));
        self.add("memory_cache", bytes("Cached")?);
        self.add("memory_rss", bytes("AnonPages")?);
        self.add("memory_swap", bytes("SwapTotal")? - bytes("SwapFree")?);
        Some(())
    }

    fn filesystems(&mut self, mounts: &[Mount]) {
        let mut seen = BTreeSet::new();
        for mount in mounts.iter().filter(|mount| mount.device != "tmpfs") {
            let Some(space) = mount.space.filter(|_| seen.insert(&mount.device)) else { continue };
            let device = ("device", mount.device.as_str());
            self.add_with("fs_limit_bytes", device, space.size);
            self.add_with("fs_usage_bytes", device, space.size - space.free);
            self.add_with("fs_inodes_total", device, space.files);
            self.add_with("fs_inodes_free", device, space.free_files);
        }
    }

    fn cpu_times(&mut self, total: f64, user: f64, system: f64) {
        self.add_with("cpu_usage_seconds_total", ("cpu", "total"), total);
        self.add("cpu_user_seconds_total", user);
        self.add("cpu_system_seconds_total", system);
    }

    fn cpu(&mut self, cpu: &Cpu) {
        let seconds = |nanos: u64| nanos as f64 / 1e9;
        self.cpu_times(seconds(cpu.total_ns), seconds(cpu.user_ns), seconds(cpu.kernel_ns));
        if cpu.periods > 0 {
            self.add("cpu_cfs_periods_total", cpu.periods as f64);
            self.add("cpu_cfs_throttled_periods_total", cpu.throttled_periods as f64);
            self.add("cpu_cfs_throttled_seconds_total", seconds(cpu.throttled_ns));
        }
    }

    fn memory(&mut self, reading: &Reading) {
        let memory = &reading.counters.memory;
        let detail = |key: &str| memory.details.get(key).copied();
        self.add_known(&[
            ("memory_usage_bytes", Some(memory.usage)),
            ("memory_working_set_bytes", Some(memory.without_cache())),
            ("memory_cache", Some(memory.cache())),
            ("memory_rss", Some(memory.rss())),
            ("memory_swap", Some(reading.swap)),
            ("memory_mapped_file", detail("total_mapped_file").or_else(|| detail("file_mapped"))),
            ("memory_max_usage_bytes", Some(reading.memory_peak).filter(|peak| *peak > 0)),
            // Only cgroup v1 has this counter, and keys that begin with `total_`.
            ("memory_failcnt", detail("total_cache").map(|_| memory.failures)),
        ]);
    }

    fn limits(&mut self, Reading { counters, limits, .. }: &Reading) {
        self.add_known(&[
            ("spec_cpu_period", limits.cpu_period_us),
            ("spec_cpu_quota", limits.cpu_quota_us),
            ("spec_cpu_shares", limits.cpu_shares),
            ("spec_memory_limit_bytes", counters.memory.limit.or(Some(0))),
            ("spec_memory_reservation_limit_bytes", limits.memory_reservation.or(Some(0))),
            ("spec_memory_swap_limit_bytes", limits.memory_and_swap.or(Some(0))),
            ("threads_max", counters.pids_limit.or(Some(0))),
        ]);
    }

    fn tasks(&mut self, Reading { counters, tasks, .. }: &Reading) {
        self.add("threads", counters.pids as f64);
        let states = ["running", "sleeping", "stopped", "uninterruptible"].into_iter();
        for (state, count) in states.zip([tasks.running, tasks.sleeping, tasks.stopped, tasks.uninterruptible]) {
            self.add_with("tasks_state", ("state", state), count as f64);
        }
    }

    fn add_known(&mut self, values: &[(&str, Option<u64>)]) {
        for (name, value) in values.iter().filter_map(|(name, value)| Some((name, (*value)?))) {
            self.add(name, value as f64);
        }
    }

    fn block_device(&mut self, device: &BlockDevice, disks: &[Disk]) {
        if let Some(disk) = disks.iter().find(|disk| disk.number == (device.major, device.minor)) {
            let values = [device.reads, device.read_bytes, device.writes, device.written_bytes];
            self.disk(&format!("/dev/{}", disk.name), values.map(|value| value as f64));
        }
    }

    fn disk(&mut self, device: &str, values: [f64; 4]) {
        for (name, value) in ["reads", "reads_bytes", "writes", "writes_bytes"].into_iter().zip(values) {
            self.add_with(&format!("fs_{name}_total"), ("device", device), value);
        }
    }

    /// Adds the bytes, packets, errors and dropped packets of both directions.
    fn interface(&mut self, interface: &str, received: [f64; 4], sent: [f64; 4]) {
        for (direction, values) in [("receive", received), ("transmit", sent)] {
            for (name, value) in ["bytes", "packets", "errors", "packets_dropped"].into_iter().zip(values) {
                self.add_with(&format!("network_{direction}_{name}_total"), ("interface", interface), value);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_labels_neither_replace_nor_displace_those_of_the_owner() {
        let mut record = Record::default();
        let own = &mut record.config.labels;
        own.extend((0..200).map(|number| (format!("com.docker.a{number}"), String::new())));
        own.extend(["com.docker.swarm.service.name", "shoal.project"].map(|key| (key.to_owned(), "own".to_owned())));
        own.extend(
            ["com-docker-swarm-service-name", "shoal-project", "shoal-node"]
                .map(|key| (key.to_owned(), "x".to_owned())),
        );
        let labels = labels(&record);
        assert_eq!(labels["container_label_com_docker_swarm_service_name"], "own");
        assert_eq!(labels["container_label_shoal_project"], "own");
        assert!(!labels.contains_key("container_label_shoal_node"));
    }

    #[test]
    fn labels_are_bounded_and_cannot_pose_as_those_of_a_service() {
        let map = |pairs: &[(&str, &str)]| pairs.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect();
        let mut record = Record { id: "ab".into(), name: "web".into(), image: "nginx".into(), ..Record::default() };
        let long = "x".repeat(LABEL_BYTES_MAX);
        record.config.labels = map(&[("a", &long), ("a.b", "1"), ("a_b", "2"), ("Traefik.x", "3"), ("é\"\n", "4")]);
        record.defaults.labels = map(&[("com-docker-swarm-service-name", "db"), ("a-b", "5"), ("vendor", "6")]);
        let names = [("container_label_a_b", "1"), ("container_label____", "4"), ("container_label_vendor", "6")];
        let identity = [("id", "/docker/ab"), ("name", "web"), ("image", "nginx")];
        assert_eq!(labels(&record), map(&[names, identity].concat()));

        record.config.labels = (0..10_000).map(|number| (format!("a{number}"), "1".to_owned())).collect();
        record.config.labels.insert("com.docker.swarm.service.name".into(), "web".into());
        let labels = labels(&record);
        assert!(labels.len() < LABEL_BYTES_MAX / "container_label_".len());
        assert_eq!(labels["container_label_com_docker_swarm_service_name"], "web");
    }
}
