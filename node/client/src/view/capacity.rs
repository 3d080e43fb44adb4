//! The measured resources of hosts and sites.

use container::Amount;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A host's total and free resources, stored in [`Table::CAPACITY`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct HostCapacity {
    /// Format version, 1.
    pub v: u32,
    /// CPU architecture in OCI notation, such as `amd64`.
    #[serde(default)]
    pub arch: String,
    /// Number of available CPUs.
    #[serde(default)]
    pub cpus: u32,
    /// CPU utilization in thousandths, averaged over about 30 seconds.
    #[serde(default)]
    pub cpu_busy: u64,
    /// Total memory, in bytes.
    #[serde(default)]
    pub memory_bytes: u64,
    /// Available memory, in bytes.
    #[serde(default)]
    pub memory_free_bytes: u64,
    /// Size of the file system that holds the data directory, in bytes.
    #[serde(default)]
    pub disk_bytes: u64,
    /// Free space on the data directory's file system, in bytes.
    #[serde(default)]
    pub disk_free_bytes: u64,
    /// TCP ports that programs of the host listen on, in order.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<u16>,
    /// Unknown fields written by a newer version, preserved unchanged.
    #[serde(flatten)]
    pub extra: BTreeMap<String, serde_json::Value>,
}

/// The total and free resources of a site's hosts.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "SiteCapacity")]
#[schemars(extend("x-public" = true))]
pub struct Summary {
    /// The site's name.
    pub site: String,
    /// Number of hosts included in the summary.
    pub nodes: usize,
    /// Total number of CPUs.
    pub cpus: u64,
    /// Average CPU utilization, in thousandths.
    pub cpu_busy: u64,
    /// Total memory, in bytes.
    pub memory_bytes: u64,
    /// Total available memory, in bytes.
    pub memory_free_bytes: u64,
    /// The most memory available on any single host, in bytes.
    #[serde(rename = "memory_free_most_bytes")]
    pub memory_free_max_bytes: u64,
    /// Total size of the file systems that hold the data directories, in bytes.
    pub disk_bytes: u64,
    /// Total free disk space, in bytes.
    pub disk_free_bytes: u64,
}

impl Summary {
    /// Adds up the measurements of a site's hosts.
    #[must_use]
    pub fn of<'a>(site: &str, hosts: impl Iterator<Item = &'a HostCapacity>) -> Self {
        let mut sum = Self { site: site.to_owned(), ..Self::default() };
        let mut busy = 0u64;
        for host in hosts {
            let cpus = u64::from(host.cpus);
            sum.nodes += 1;
            sum.cpus += cpus;
            busy = busy.saturating_add(cpus.saturating_mul(host.cpu_busy));
            sum.memory_bytes = sum.memory_bytes.saturating_add(host.memory_bytes);
            sum.memory_free_bytes = sum.memory_free_bytes.saturating_add(host.memory_free_bytes);
            sum.memory_free_max_bytes = sum.memory_free_max_bytes.max(host.memory_free_bytes);
            sum.disk_bytes = sum.disk_bytes.saturating_add(host.disk_bytes);
            sum.disk_free_bytes = sum.disk_free_bytes.saturating_add(host.disk_free_bytes);
        }
        sum.cpu_busy = busy.checked_div(sum.cpus).unwrap_or(0);
        sum
    }
}

/// A site and its current status.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct SiteView {
    /// The site's name.
    pub name: String,
    /// True if the node that serves this API request belongs to this site.
    pub is_own: bool,
    /// Number of members.
    pub members: usize,
    /// Number of live members.
    pub alive: usize,
    /// Median round-trip time from the node that serves this API request to the site's members, in
    /// µs.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub rtt_us: Option<u64>,
    /// The CPU and memory that services may reserve on the site's nodes that are not down.
    pub capacity: Amount,
    /// The part of `capacity` that instances have reserved. A worker does not know it.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub reserved: Option<Amount>,
    /// The measured resources of the site's hosts. Only the nodes of the site know them.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub summary: Option<Summary>,
}
