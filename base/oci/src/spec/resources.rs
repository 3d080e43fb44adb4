//! Cgroup resource limits, as defined by "Control groups" in runtime-spec config-linux.md.
//! `update --resources` reads this format too.

use std::collections::BTreeMap;

use super::document::document;

document! {
    /// Limits of one cgroup.
    pub struct LinuxResources {
        /// Device access rules. The last matching rule wins.
        pub devices: Vec<LinuxDeviceCgroup>,
        pub memory: Option<LinuxMemory>,
        /// Limits on CPU time and on the set of usable CPUs.
        pub cpu: Option<LinuxCpu>,
        /// Limit on the number of processes and threads.
        pub pids: Option<LinuxPids>,
        #[serde(rename = "blockIO")]
        pub block_io: Option<LinuxBlockIo>,
        /// Limits on huge page usage, one per page size.
        pub hugepage_limits: Vec<LinuxHugepageLimit>,
        /// Class and priorities of network traffic (v1 only).
        pub network: Option<LinuxNetwork>,
        /// RDMA resource limits, keyed by device name.
        pub rdma: BTreeMap<String, LinuxRdma>,
        /// Raw cgroup v2 settings. Each key is a file name such as `memory.high`, and the value is
        /// written to that file.
        pub unified: BTreeMap<String, String>,
    }
}

document! {
    /// A cgroup rule that allows or denies access to devices.
    pub struct LinuxDeviceCgroup {
        required {
            /// True to allow access, false to deny it.
            pub allow: bool,
        }
        /// `a` (all), `c` or `b`; absent means all.
        #[serde(rename = "type")]
        pub kind: Option<String>,
        /// The major number; absent matches any.
        pub major: Option<i64>,
        /// The minor number; absent matches any.
        pub minor: Option<i64>,
        /// Any combination of `r`, `w` and `m`; absent means all three.
        pub access: Option<String>,
    }
}

document! {
    /// Memory limits, in bytes; -1 is no limit.
    pub struct LinuxMemory {
        /// The hard limit.
        pub limit: Option<i64>,
        /// The soft limit.
        pub reservation: Option<i64>,
        /// Limit on memory plus swap.
        pub swap: Option<i64>,
        /// Kernel memory limit (cgroup v1). Recent kernels ignore it.
        pub kernel: Option<i64>,
        /// Kernel memory of TCP buffers (v1).
        #[serde(rename = "kernelTCP")]
        pub kernel_tcp: Option<i64>,
        /// Swappiness from 0 to 100.
        pub swappiness: Option<u64>,
        /// Disables the OOM killer for the container (cgroup v1).
        #[serde(rename = "disableOOMKiller")]
        pub disable_oom_killer: Option<bool>,
        /// Enables hierarchical memory accounting (cgroup v1).
        pub use_hierarchy: Option<bool>,
        /// Rejects an update that sets the limit below the current usage.
        pub check_before_update: Option<bool>,
    }
}

document! {
    /// CPU limits; times in microseconds.
    pub struct LinuxCpu {
        /// The container's share of CPU time relative to other cgroups.
        pub shares: Option<u64>,
        /// CPU time that the cgroup may use per period, in microseconds. -1 means unlimited.
        pub quota: Option<i64>,
        /// Maximum unused quota that may be carried over to later periods.
        pub burst: Option<u64>,
        /// The length of the period to which `quota` applies, in microseconds.
        pub period: Option<u64>,
        /// Time for real-time tasks in one real-time period (v1).
        pub realtime_runtime: Option<i64>,
        /// The length of a real-time period (v1).
        pub realtime_period: Option<u64>,
        /// The CPUs, as `0-3,7`.
        pub cpus: Option<String>,
        /// The NUMA memory nodes that the container may use (`cpuset.mems`).
        pub mems: Option<String>,
        /// If 1, the cgroup runs at idle priority.
        pub idle: Option<i64>,
    }
}

document! {
    /// Limit on the number of processes and threads in the cgroup.
    pub struct LinuxPids {
        /// Maximum number of tasks. -1 means unlimited, as did 0 before runtime-spec 1.3.
        pub limit: Option<i64>,
    }
}

document! {
    /// Block device weights and throttles.
    pub struct LinuxBlockIo {
        /// The relative share of block I/O time, from 10 to 1000.
        pub weight: Option<u16>,
        /// The I/O weight of the cgroup's own processes relative to its child cgroups. Only cgroup
        /// v1 with the CFQ I/O scheduler supports it.
        pub leaf_weight: Option<u16>,
        /// Weights by device.
        pub weight_device: Vec<LinuxWeightDevice>,
        /// Per-device limits on bytes read per second.
        pub throttle_read_bps_device: Vec<LinuxThrottleDevice>,
        /// Per-device limits on bytes written per second.
        pub throttle_write_bps_device: Vec<LinuxThrottleDevice>,
        /// Per-device limits on read operations per second.
        #[serde(rename = "throttleReadIOPSDevice")]
        pub throttle_read_iops_device: Vec<LinuxThrottleDevice>,
        /// Per-device limits on write operations per second.
        #[serde(rename = "throttleWriteIOPSDevice")]
        pub throttle_write_iops_device: Vec<LinuxThrottleDevice>,
    }
}

document! {
    /// The weight of one device.
    pub struct LinuxWeightDevice {
        pub major: i64,
        pub minor: i64,
        /// The relative share of block I/O time, from 10 to 1000.
        pub weight: Option<u16>,
        /// The I/O weight of the cgroup's own processes relative to its child cgroups. Only cgroup
        /// v1 with the CFQ I/O scheduler supports it.
        pub leaf_weight: Option<u16>,
    }
}

document! {
    /// An I/O rate limit for one block device.
    pub struct LinuxThrottleDevice {
        pub major: i64,
        pub minor: i64,
        /// Bytes or operations per second.
        pub rate: u64,
    }
}

document! {
    /// A limit on the usage of huge pages of one size.
    pub struct LinuxHugepageLimit {
        /// The page size, such as `2MB`.
        pub page_size: String,
        /// The limit in bytes.
        pub limit: u64,
    }
}

document! {
    /// Settings of the cgroup v1 controllers `net_cls` and `net_prio`.
    pub struct LinuxNetwork {
        /// Class id with which the container's packets are tagged (`net_cls.classid`).
        #[serde(rename = "classID")]
        pub class_id: Option<u32>,
        /// Per-interface priorities of the container's traffic (`net_prio.ifpriomap`).
        pub priorities: Vec<LinuxInterfacePriority>,
    }
}

document! {
    /// The priority of traffic on one interface.
    pub struct LinuxInterfacePriority {
        /// The interface.
        pub name: String,
        pub priority: u32,
    }
}

document! {
    /// RDMA resource limits for one device.
    pub struct LinuxRdma {
        /// Maximum number of handles to the RDMA host channel adapter (HCA).
        pub hca_handles: Option<u32>,
        /// Maximum number of objects on the RDMA host channel adapter (HCA).
        pub hca_objects: Option<u32>,
    }
}
