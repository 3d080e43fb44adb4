//! Builds this node's [`NodeFacts`] (CPUs, memory, architecture) from `/proc` and the options.

pub(crate) mod file_memory;
#[cfg(test)]
pub(crate) mod idle;
pub mod listening;
pub(crate) mod rendered;
pub mod traits;

use super::Options;
use container::Amount;
use service::NodeFacts;
use std::collections::{BTreeMap, BTreeSet};
use text::quantity::CPU_NANOS;

/// The percentage of the host's memory that services may reserve.
const MEMORY_PERCENT: u64 = 90;

/// Returns the description of this host that is published to the mesh. If the CPU count or memory
/// size cannot be read, it is reported as zero, so the scheduler places instances that reserve CPU
/// or memory on other nodes.
#[must_use]
pub fn facts(options: &Options) -> NodeFacts {
    let mesh = &options.mesh;
    NodeFacts {
        v: 1,
        name: mesh.name.clone(),
        site: mesh.site.clone(),
        labels: mesh.labels.clone(),
        os: "linux".to_owned(),
        arch: architecture().to_owned(),
        capacity: options.capacity.unwrap_or_else(capacity),
        version: mesh.version.clone(),
        addresses: mesh.advertise.clone(),
        overlay: None,
        images: BTreeSet::new(),
        networks: None,
        devices: container::DeviceCatalog::default(),
        lacks_user_namespaces: false,
        generic_resources: options.generic_resources.clone(),
        volumes: None,
        missing_volumes: BTreeMap::new(),
        absence: None,
        disk_fault: None,
        table_repair: None,
        host_addresses: BTreeSet::new(),
        bindable_addresses: None,
        lans: BTreeSet::new(),
        tunnel: None,
        floating: BTreeSet::new(),
        proxy: service::ProxyFacts::default(),
        extra: BTreeMap::new(),
    }
}

/// Returns the default capacity for services: all CPUs and 90 % of the memory.
#[must_use]
pub fn capacity() -> Amount {
    let cpus = std::thread::available_parallelism().map_or(0, std::num::NonZero::get);
    Amount {
        cpu_nanos: u64::try_from(cpus).unwrap_or(0).saturating_mul(CPU_NANOS),
        memory_bytes: kernel::machine::memory_bytes() / 100 * MEMORY_PERCENT,
        pids: 0,
    }
}

/// Returns the host name.
pub fn name() -> String {
    let name = kernel::machine::hostname();
    if name.is_empty() { "localhost".to_owned() } else { name }
}

/// Returns the CPU architecture in OCI notation, such as `amd64`.
pub(crate) fn architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}
