//! The `linux` section of `config.json`, as defined in the runtime-spec's config-linux.md.

use std::collections::BTreeMap;

use super::document::document;
use super::resources::LinuxResources;
use super::seccomp::LinuxSeccomp;
use super::sysctls::Sysctls;

document! {
    /// The Linux-specific settings of a container: namespaces, resource limits, devices and
    /// security restrictions.
    pub struct Linux {
        /// User id mappings of the user namespace.
        pub uid_mappings: Vec<LinuxIdMapping>,
        /// Group id mappings of the user namespace.
        pub gid_mappings: Vec<LinuxIdMapping>,
        /// Offsets of the time namespace, by clock (`monotonic`, `boottime`).
        pub time_offsets: BTreeMap<String, LinuxTimeOffset>,
        /// Kernel parameters of the container's namespaces.
        pub sysctl: Sysctls,
        /// Limits of the cgroup.
        pub resources: Option<LinuxResources>,
        /// Path of the container's cgroup.
        pub cgroups_path: Option<String>,
        /// Namespaces to create or to join.
        pub namespaces: Vec<LinuxNamespace>,
        /// Device nodes to create.
        pub devices: Vec<LinuxDevice>,
        /// Network interfaces to move into the container, by their name on the host.
        pub net_devices: BTreeMap<String, LinuxNetDevice>,
        /// The system call filter.
        pub seccomp: Option<LinuxSeccomp>,
        /// Mount propagation of the root file system: `shared`, `slave`, `private` or `unbindable`,
        /// or a recursive form such as `rshared`.
        pub rootfs_propagation: Option<String>,
        /// Paths that must not be readable.
        pub masked_paths: Vec<String>,
        /// Paths that must not be writable.
        pub readonly_paths: Vec<String>,
        /// The SELinux context of the mounts.
        pub mount_label: Option<String>,
        /// CPU cache and memory bandwidth limits, through Intel Resource Director Technology (RDT).
        pub intel_rdt: Option<LinuxIntelRdt>,
        /// The NUMA memory policy of the container's process. See set_mempolicy(2).
        pub memory_policy: Option<LinuxMemoryPolicy>,
        /// The execution domain of the container's process, which can make it appear as 32-bit. See
        /// personality(2).
        pub personality: Option<LinuxPersonality>,
    }
}

document! {
    /// A mapping of a range of container ids to host ids.
    pub struct LinuxIdMapping {
        /// The first id in the container.
        #[serde(rename = "containerID")]
        pub container_id: u32,
        /// The first id on the host.
        #[serde(rename = "hostID")]
        pub host_id: u32,
        /// Number of ids in the range.
        pub size: u32,
    }
}

document! {
    /// The offset of one clock.
    pub struct LinuxTimeOffset {
        /// Whole seconds, may be negative.
        pub secs: i64,
        /// Nanoseconds added to `secs`.
        pub nanosecs: u32,
    }
}

document! {
    /// One namespace.
    pub struct LinuxNamespace {
        /// `pid`, `network`, `mount`, `ipc`, `uts`, `user`, `cgroup` or `time`.
        #[serde(rename = "type")]
        pub kind: String,
        /// The namespace file to join; absent means a new one.
        pub path: Option<String>,
    }
}

document! {
    /// One device node.
    pub struct LinuxDevice {
        /// Path inside the container.
        pub path: String,
        /// Device type: `c` (character), `b` (block), `u` (unbuffered) or `p` (FIFO).
        #[serde(rename = "type")]
        pub kind: String,
        /// The major number; unused for FIFOs.
        pub major: Option<i64>,
        /// The minor number; unused for FIFOs.
        pub minor: Option<i64>,
        /// Permissions.
        pub file_mode: Option<u32>,
        /// Owner inside the container.
        pub uid: Option<u32>,
        /// Group inside the container.
        pub gid: Option<u32>,
    }
}

document! {
    /// A network interface to move into the container.
    pub struct LinuxNetDevice {
        /// Interface name inside the container. Defaults to the name on the host.
        pub name: Option<String>,
    }
}

document! {
    /// Cache and memory bandwidth allocation through resctrl.
    pub struct LinuxIntelRdt {
        /// Name of the Intel RDT class of service (CLOS), which is a directory in the resctrl file
        /// system.
        #[serde(rename = "closID")]
        pub clos_id: Option<String>,
        /// Lines to write to the resctrl `schemata` file.
        pub schemata: Vec<String>,
        /// The L3 cache allocation, as a line for the resctrl `schemata` file.
        pub l3_cache_schema: Option<String>,
        /// The memory bandwidth allocation, as a line for the resctrl `schemata` file.
        pub mem_bw_schema: Option<String>,
        /// Creates a resctrl monitoring group.
        pub enable_monitoring: bool,
        /// Enables cache monitoring (before runtime-spec 1.3).
        #[serde(rename = "enableCMT")]
        pub enable_cmt: bool,
        /// Enables memory bandwidth monitoring (before runtime-spec 1.3).
        #[serde(rename = "enableMBM")]
        pub enable_mbm: bool,
    }
}

document! {
    /// NUMA memory policy.
    pub struct LinuxMemoryPolicy {
        /// The policy mode, such as `MPOL_INTERLEAVE`.
        pub mode: String,
        /// The NUMA nodes, as a list such as `0-1,3`.
        pub nodes: String,
        /// Mode flags, such as `MPOL_F_STATIC_NODES`.
        pub flags: Vec<String>,
    }
}

document! {
    /// The execution domain of the container's process, which can make it appear as 32-bit. See
    /// personality(2).
    pub struct LinuxPersonality {
        /// `LINUX` or `LINUX32`.
        pub domain: String,
        /// Additional personality flags. The runtime-spec currently defines none.
        pub flags: Vec<String>,
    }
}
